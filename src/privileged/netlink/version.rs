//! The differences between IPv4 and IPv6 in firewall rules.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::nf_tables::{TYPE_IPV4, TYPE_IPV6, TYPE_PORT, set_element};
use super::rule::{Ct, DESTINATION_PORT, Header, Meta, NftRule};
use super::{Attributes, octets};
use chinthe_config::ServedPorts;

/// Where the IPv4 header has its checksum.
const IPV4_CHECKSUM: u32 = 10;

/// What differs between the packets of IPv4 and IPv6.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IpVersion {
    /// The netfilter protocol family of this IP version, as [`Meta::Family`] loads it.
    pub(crate) family: u8,
    pub(crate) ether_type: [u8; 2],
    /// The nftables type of an address, and its length in bytes.
    pub(crate) address: (u32, u32),
    pub(crate) source_offset: u32,
    pub(crate) destination_offset: u32,
    pub(crate) protocol_offset: u32,
    ttl_offset: u32,
    /// The conntrack key for the address that the client connected to, before DNAT.
    pub(crate) original_destination: Ct,
    /// The protocol number of ICMP.
    pub(crate) icmp: u8,
    /// The first bytes of the ICMP message "packet too big".
    pub(crate) too_big: &'static [u8],
    /// The type of the ICMP message "redirect".
    pub(crate) redirect: u8,
    /// The type of the ICMP message "echo reply".
    pub(crate) echo_reply: u8,
}

impl IpVersion {
    #[rustfmt::skip]
    pub(crate) const IPV4: Self = Self {
        family: 2, ether_type: [0x08, 0x00], address: (TYPE_IPV4, 4),
        source_offset: 12, destination_offset: 16, protocol_offset: 9, ttl_offset: 8,
        original_destination: Ct::Destination4,
        icmp: 1, too_big: &[3, 4], redirect: 5, echo_reply: 0,
    };
    #[rustfmt::skip]
    pub(crate) const IPV6: Self = Self {
        family: 10, ether_type: [0x86, 0xdd], address: (TYPE_IPV6, 16),
        source_offset: 8, destination_offset: 24, protocol_offset: 6, ttl_offset: 7,
        original_destination: Ct::Destination6,
        icmp: 58, too_big: &[2], redirect: 137, echo_reply: 129,
    };
    pub(crate) const ALL: [Self; 2] = [Self::IPV4, Self::IPV6];

    pub(crate) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() {
            Self::IPV4
        } else {
            Self::IPV6
        }
    }

    pub(crate) fn is_ipv4(self) -> bool {
        self.address.0 == TYPE_IPV4
    }

    pub(crate) fn any_address(self) -> IpAddr {
        if self.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        }
    }

    pub(crate) fn is_version_of(self, address: IpAddr) -> bool {
        address.is_ipv4() == self.is_ipv4()
    }

    /// `name` with the suffix 4 or 6, for a set or a chain in a table that has both IP versions.
    pub(crate) fn name_with_version_suffix(self, name: &str) -> String {
        format!("{name}{}", if self.is_ipv4() { 4 } else { 6 })
    }

    /// The addresses of this version as elements of a set.
    pub(crate) fn address_set_elements(
        self,
        addresses: impl Iterator<Item = IpAddr>,
    ) -> impl Iterator<Item = Attributes> {
        addresses
            .filter(move |address| self.is_version_of(*address))
            .map(|address| set_element(&octets(address)))
    }

    /// The nftables type and the length of an address with a port. nft(8) encodes a concatenation
    /// of types with six bits for each part.
    pub(crate) fn address_and_port_key_type(self) -> (u32, u32) {
        (self.address.0 << 6 | TYPE_PORT, self.address.1 + 4)
    }

    /// The nftables type and the length of a connection's key: two addresses with their ports.
    pub(crate) fn connection_key_type(self) -> (u32, u32) {
        let (kind, length) = self.address_and_port_key_type();
        (kind << 12 | kind, 2 * length)
    }

    /// The number of the first free register after an address was loaded into register 0.
    pub(crate) fn register_after_address(self) -> u32 {
        self.address.1 / 4
    }

    /// A rule that matches packets of this IP version, in a table of the family `inet`.
    pub(crate) fn match_inet_packet(self) -> NftRule {
        NftRule::new().meta_is(Meta::Family, &[self.family])
    }

    /// A rule that matches packets of this IP version, in a table of the family `netdev`.
    pub(crate) fn match_netdev_packet(self) -> NftRule {
        NftRule::new().meta_is(Meta::EtherType, &self.ether_type)
    }

    /// Extends `rule` to load the packet's source address into the first registers.
    pub(crate) fn load_source(self, rule: NftRule) -> NftRule {
        rule.load(Header::Network, self.source_offset, self.address.1, 0)
    }

    /// Extends `rule` to load the packet's destination address into the first registers.
    pub(crate) fn load_destination(self, rule: NftRule) -> NftRule {
        rule.load(Header::Network, self.destination_offset, self.address.1, 0)
    }

    /// Continues if the packet is for one of these ports, at their address if they have one.
    pub(crate) fn only_to_ports(self, rule: NftRule, ports: &ServedPorts) -> NftRule {
        let rule = rule.port_is_within(DESTINATION_PORT, ports);
        match ports.first.ip() {
            any if any.is_unspecified() => rule,
            address => rule.bytes_are(Header::Network, self.destination_offset, &octets(address)),
        }
    }

    /// Loads the source address and port into the registers from number `register` on.
    pub(crate) fn load_source_and_port(self, rule: NftRule, register: u32) -> NftRule {
        rule.load(
            Header::Network,
            self.source_offset,
            self.address.1,
            register,
        )
        .load(
            Header::Transport,
            0,
            2,
            register + self.register_after_address(),
        )
    }

    /// Loads the destination address and port into the registers from number `register` on.
    pub(crate) fn load_destination_and_port(self, rule: NftRule, register: u32) -> NftRule {
        rule.load(
            Header::Network,
            self.destination_offset,
            self.address.1,
            register,
        )
        .load(
            Header::Transport,
            2,
            2,
            register + self.register_after_address(),
        )
    }

    /// Extends `rule` to load the packet's source and then its destination, each with its port, as
    /// a set key of the type [`connection_key_type`](Self::connection_key_type).
    pub(crate) fn load_connection(self, rule: NftRule) -> NftRule {
        self.load_destination_and_port(
            self.load_source_and_port(rule, 0),
            self.register_after_address() + 1,
        )
    }

    /// Continues if the packet has this number of bytes behind an IP header without options.
    pub(crate) fn payload_length_is(self, rule: NftRule, length: u16) -> NftRule {
        // The length field of IPv4 includes the header.
        let (offset, header) = if self.is_ipv4() { (2, 20) } else { (4, 0) };
        rule.bytes_are(Header::Network, offset, &(header + length).to_be_bytes())
    }

    /// Extends `rule` to load the packet's TTL or hop limit into the first register.
    pub(crate) fn load_ttl(self, rule: NftRule) -> NftRule {
        rule.load(Header::Network, self.ttl_offset, 1, 0)
    }

    pub(crate) fn set_ttl(self, rule: NftRule, ttl: u8) -> NftRule {
        let rule = rule.load_bytes(&[ttl]);
        if self.is_ipv4() {
            rule.store_with_checksum(Header::Network, self.ttl_offset, 1, IPV4_CHECKSUM)
        } else {
            rule.write_loaded_bytes_to_packet(Header::Network, self.ttl_offset, 1)
        }
    }
}
