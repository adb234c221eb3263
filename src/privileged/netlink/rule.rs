//! Firewall rules as `nf_tables` expressions. They run in order, and a comparison that fails ends
//! the rule.

use std::net::SocketAddr;
use std::time::Duration;

use super::uapi::*;
use super::{Attributes, IpVersion, octets};
use chinthe_config::ServedPorts;

/// The name template for an anonymous map. The kernel fills in a number.
pub(super) const ANONYMOUS_MAP: &str = "__map%d";

/// A map that the next rule of its batch uses. The kernel removes it with that rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AnonymousMap(pub(super) u32);

/// The packet header from which an offset counts. The values are the kernel's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Header {
    /// The Ethernet header.
    Link = 0,
    /// The ARP or IP header.
    Network = 1,
    /// The header of TCP, UDP or ICMP.
    Transport = 2,
}

/// A property of a packet that the `meta` expression loads. The values are the kernel's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Meta {
    EtherType = 1,
    /// The packet's protocol family: 2 for IPv4, 10 for IPv6.
    Family = 15,
    /// The number of the protocol above IP.
    IpProtocol = 16,
    /// The [name](padded_interface_name) of the interface through which the packet has arrived.
    InputInterface = 6,
    /// The [name](padded_interface_name) of the interface through which the packet leaves.
    OutputInterface = 7,
    /// The packet mark, a number that rules can change. It does not leave the machine.
    Mark = 3,
    /// The hardware type of the input interface, such as Ethernet.
    InputType = 8,
    /// Whether the frame is for this machine, for all, or for another one.
    PacketType = 19,
    /// The user of the packet's socket. A half-open connection has that of its listener, and one in
    /// `TIME_WAIT` has none.
    SocketUser = 10,
}

/// The name of an interface, padded with zeros as rules compare it. Rules use names instead of
/// indexes, because nft(8) could not load a saved listing with an index before the interface
/// exists.
pub(crate) fn padded_interface_name(name: &str) -> [u8; 16] {
    std::array::from_fn(|at| name.as_bytes().get(at).copied().unwrap_or(0))
}

/// A bit of a packet's mark: the packet continues a forwarded connection that this node does not
/// know. The forwarder's rules set it, and the guard's rules pass such a packet on after a planned
/// move.
const UNKNOWN_CONNECTION: u32 = 1 << 29;

/// A property of a packet's conntrack entry that the `ct` expression loads. The values are the
/// kernel's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ct {
    /// Whether the packet begins, continues or contradicts a connection, as a bit mask.
    State = 0,
    /// One byte: 0 for a packet from the client, 1 for one to the client.
    Direction = 1,
    /// The entry's status bits, such as assured or DNAT.
    Status = 2,
    /// The conntrack mark, a number that rules can change.
    Mark = 3,
    /// The kinds of conntrack events that the kernel sends, as a bit mask.
    Events = 18,
    /// The IPv4 address that the client connected to.
    Destination4 = 20,
    /// The IPv6 address that the client connected to.
    Destination6 = 22,
    /// The port that the client connected to.
    DestinationPort = 12,
}

impl Ct {
    /// Whether the value differs between the two directions of a connection.
    const fn has_direction(self) -> bool {
        !matches!(
            self,
            Self::State | Self::Direction | Self::Status | Self::Mark | Self::Events
        )
    }
}

/// The lowest source port that SNAT assigns. Without an explicit range, the kernel would map a
/// client's port below 1024 to one of only a few hundred ports.
pub(crate) const FIRST_SOURCE_PORT: u16 = 1024;

/// The kernel's number for the first 32-bit nftables register. Longer values use the following
/// registers as well.
const NFT_REG32_00: u32 = 8;
const NFT_REG_VERDICT: u32 = 0;
pub(super) const NF_DROP: u32 = 0;
const NF_ACCEPT: u32 = 1;
const NFT_JUMP: i32 = -3;
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_NEQ: u32 = 1;
const NFT_CMP_LTE: u32 = 3;
const NFT_CMP_GTE: u32 = 5;
const NFTA_FIB_F_SADDR: u32 = 1;
const NFTA_FIB_F_IIF: u32 = 1 << 3;
const NFT_FIB_RESULT_OIF: u32 = 1;
const NFTA_FIB_F_DADDR: u32 = 2;
const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
/// The route type of this machine's own addresses.
const RTN_LOCAL: u32 = 2;
const NFT_SOCKET_TRANSPARENT: u32 = 0;
const NFT_SOCKET_MARK: u32 = 1;
const NFT_PAYLOAD_CSUM_INET: u32 = 1;
/// Where the headers of TCP and UDP have their ports.
pub(crate) const SOURCE_PORT: u32 = 0;
pub(super) const DESTINATION_PORT: u32 = 2;
/// Where the UDP header has its checksum.
const UDP_CHECKSUM: u32 = 6;
/// Where the TCP header has its flags.
const TCP_FLAGS: u32 = 13;
const SYN: [u8; 1] = [0x02];
const RST: [u8; 1] = [0x04];
const ACK_OR_RST: [u8; 1] = [0x14];
const ACK_OR_SYN: [u8; 1] = [0x12];
const SYN_OR_RST: [u8; 1] = [0x06];
/// The kind of the TCP option "maximum segment size" (RFC 9293 section 3.2).
const SEGMENT_SIZE: u8 = 2;
const NFT_EXTHDR_OP_TCPOPT: u32 = 1;
const NFT_NG_INCREMENTAL: u32 = 0;
const NFT_NAT_SNAT: u32 = 0;
const NFT_NAT_DNAT: u32 = 1;
const IP_CT_DIR_ORIGINAL: u8 = 0;
const NFT_REJECT_ICMP_UNREACH: u32 = 0;
const NFT_REJECT_TCP_RST: u32 = 1;
const NFT_LOOKUP_F_INV: u32 = 1;
const NFT_DYNSET_OP_UPDATE: u32 = 1;
const NF_NAT_RANGE_PROTO_SPECIFIED: u32 = 1 << 1;
const NF_NAT_RANGE_PROTO_RANDOM_FULLY: u32 = 1 << 4;

/// A builder for an nftables rule. Each method appends expressions. A method that "continues if" is
/// a condition: the rule ends there for other packets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NftRule {
    pub(super) expressions: Attributes,
    pub(super) comment: Option<&'static str>,
}

impl NftRule {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Continues if a property of the packet equals `value`.
    pub(crate) fn meta_is(self, key: Meta, value: &[u8]) -> Self {
        self.load_meta(key, 0).equals(value)
    }

    /// Continues if the protocol above IP has this number.
    pub(crate) fn protocol_is(self, protocol: u8) -> Self {
        self.meta_is(Meta::IpProtocol, &[protocol])
    }

    pub(crate) fn destination_port_is(self, port: u16) -> Self {
        self.bytes_are(Header::Transport, DESTINATION_PORT, &port.to_be_bytes())
    }

    /// Continues if the port at `offset` is one of `ports`.
    pub(crate) fn port_is_within(self, offset: u32, ports: &ServedPorts) -> Self {
        self.load(Header::Transport, offset, 2, 0)
            .within(&ports.first.port().to_be_bytes(), &ports.last.to_be_bytes())
    }

    /// Copies a property of the packet into the register with this number.
    pub(crate) fn load_meta(self, what: Meta, register: u32) -> Self {
        let load = [
            (NFTA_META_KEY, what as u32),
            (NFTA_META_DREG, NFT_REG32_00 + register),
        ];
        self.expression("meta", &Attributes::from_numbers(&load))
    }

    /// Sets the bit [`UNKNOWN_CONNECTION`] in the packet's mark: the packet continues a forwarded
    /// connection for which this node has no conntrack entry.
    pub(crate) fn mark_as_unknown_connection(self) -> Self {
        let store = Attributes::from_numbers(&[
            (NFTA_META_KEY, Meta::Mark as u32),
            (NFTA_META_SREG, NFT_REG32_00),
        ]);
        self.load_meta(Meta::Mark, 0)
            .set_bits(UNKNOWN_CONNECTION)
            .expression("meta", &store)
    }

    /// Continues if the packet's mark has the bit [`UNKNOWN_CONNECTION`]: it continues a forwarded
    /// connection for which this node has no conntrack entry.
    pub(crate) fn only_marked_unknown_connection(self) -> Self {
        self.load_meta(Meta::Mark, 0)
            .has_any(&UNKNOWN_CONNECTION.to_ne_bytes())
    }

    /// Continues if the packet has the bytes `value` at `offset` in `header`.
    pub(crate) fn bytes_are(self, header: Header, offset: u32, value: &[u8]) -> Self {
        self.load(header, offset, value.len() as u32, 0)
            .equals(value)
    }

    /// Continues if bytes of the packet differ from the value.
    pub(crate) fn bytes_are_not(self, header: Header, offset: u32, value: &[u8]) -> Self {
        self.load(header, offset, value.len() as u32, 0)
            .differs_from(value)
    }

    /// Continues if the loaded value differs from `value`.
    pub(crate) fn differs_from(self, value: &[u8]) -> Self {
        self.compare_with(NFT_CMP_NEQ, value)
    }

    /// Copies bytes of the packet into the registers from number `register` on.
    pub(crate) fn load(self, header: Header, offset: u32, length: u32, register: u32) -> Self {
        let load = payload_attributes(header, offset, length)
            .number(NFTA_PAYLOAD_DREG, NFT_REG32_00 + register);
        self.expression("payload", &load)
    }

    /// Overwrites `length` bytes of the packet, at `offset` in `header`, with the value that the
    /// rule has loaded into its first register.
    pub(crate) fn write_loaded_bytes_to_packet(
        self,
        header: Header,
        offset: u32,
        length: u32,
    ) -> Self {
        self.expression(
            "payload",
            &payload_attributes(header, offset, length).number(NFTA_PAYLOAD_SREG, NFT_REG32_00),
        )
    }

    /// Replaces bytes of a header by the loaded ones, and corrects its checksum, which is at
    /// `checksum`. `offset` has to be even.
    pub(crate) fn store_with_checksum(
        self,
        header: Header,
        offset: u32,
        length: u32,
        checksum: u32,
    ) -> Self {
        let store = payload_attributes(header, offset, length)
            .number(NFTA_PAYLOAD_SREG, NFT_REG32_00)
            .number(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET)
            .number(NFTA_PAYLOAD_CSUM_OFFSET, checksum);
        self.expression("payload", &store)
    }

    /// Continues if the packet is for a connection or a listener of any program.
    pub(crate) fn only_to_socket(self) -> Self {
        self.load_socket(NFT_SOCKET_TRANSPARENT).at_least(&[0])
    }

    /// Continues if the packet is for a connection or a listener with the option `IP_TRANSPARENT`.
    pub(crate) fn only_to_transparent_socket(self) -> Self {
        self.load_socket(NFT_SOCKET_TRANSPARENT).equals(&[1])
    }

    /// Continues if the packet is for a connection with `IP_TRANSPARENT`, also a half-open or ended
    /// one. The expression `tproxy` looks for the connection first, and then for a listener at
    /// `unused_port` instead of the packet's port. `family` is that of [`Meta::Family`].
    pub(crate) fn only_to_transparent_connection(self, family: u32, unused_port: u16) -> Self {
        let lookup = Attributes::from_numbers(&[
            (NFTA_TPROXY_FAMILY, family),
            (NFTA_TPROXY_REG_PORT, NFT_REG32_00),
        ]);
        self.only_tcp()
            .load_bytes(&unused_port.to_be_bytes())
            .expression("tproxy", &lookup)
    }

    /// Gives the packet to its connection, or else to the listener at `address`, if that socket has
    /// `IP_TRANSPARENT`. The packet stays as it is.
    pub(crate) fn tproxy_to(self, address: SocketAddr) -> Self {
        // Put the port into register 4, because an IPv6 address takes the registers 0 to 3.
        let port = 4;
        let family = IpVersion::of(address.ip()).family.into();
        let listener = Attributes::new()
            .number(NFTA_TPROXY_FAMILY, family)
            .number(NFTA_TPROXY_REG_ADDR, NFT_REG32_00)
            .number(NFTA_TPROXY_REG_PORT, NFT_REG32_00 + port);
        self.load_bytes(&octets(address.ip()))
            .load_bytes_at(&address.port().to_be_bytes(), port)
            .expression("tproxy", &listener)
    }

    /// Replaces the source port of a UDP packet, and corrects the checksum.
    pub(crate) fn set_udp_source_port(self, port: u16) -> Self {
        self.load_bytes(&port.to_be_bytes()).store_with_checksum(
            Header::Transport,
            0,
            2,
            UDP_CHECKSUM,
        )
    }

    /// Continues unless the packet's connection is half-open or in `TIME_WAIT`. The kernel refuses
    /// to load the mark of those.
    pub(crate) fn only_to_full_socket(self) -> Self {
        // The comparison is always true; only the load can fail. It is there because nft(8) would
        // not list the expression without one.
        self.load_socket(NFT_SOCKET_MARK).at_least(&[0; 4])
    }

    fn load_socket(self, key: u32) -> Self {
        let load =
            Attributes::from_numbers(&[(NFTA_SOCKET_KEY, key), (NFTA_SOCKET_DREG, NFT_REG32_00)]);
        self.expression("socket", &load)
    }

    /// Continues if the socket that has sent the packet, or that an earlier expression has found,
    /// belongs to a program or is half-open.
    pub(crate) fn only_to_socket_of_program(self) -> Self {
        self.load_meta(Meta::SocketUser, 0).differs_from(&[0xff; 4])
    }

    /// Continues if the packet is TCP with the flag SYN.
    pub(crate) fn only_syn(self) -> Self {
        self.only_tcp().load_tcp_flags().has_any(&SYN)
    }

    /// Continues if a bit mask of the packet's conntrack entry has one of these bits.
    pub(crate) fn ct_has(self, key: Ct, bits: u32) -> Self {
        self.load_ct(key, 0).has_any(&bits.to_ne_bytes())
    }

    /// Continues if the packet is TCP with the flag ACK or RST, which all packets of a connection
    /// have except the first SYN.
    pub(crate) fn only_tcp_with_ack_or_rst(self) -> Self {
        self.only_tcp().load_tcp_flags().has_any(&ACK_OR_RST)
    }

    /// Continues if the packet is TCP, and neither opens nor resets a connection.
    pub(crate) fn only_tcp_without_syn_or_rst(self) -> Self {
        self.only_tcp().load_tcp_flags().has_none(&SYN_OR_RST)
    }

    /// Continues if the packet is TCP with the flag SYN and without ACK.
    pub(crate) fn only_first_syn(self) -> Self {
        self.only_tcp()
            .load_tcp_flags()
            .mask_and_xor(&ACK_OR_SYN, &[0])
            .equals(&SYN)
    }

    /// Continues if the packet is TCP with the flag RST and without ACK.
    pub(crate) fn only_reset_without_ack(self) -> Self {
        self.only_tcp()
            .load_tcp_flags()
            .mask_and_xor(&ACK_OR_RST, &[0])
            .equals(&RST)
    }

    /// Loads the flags of a TCP packet.
    pub(crate) fn load_tcp_flags(self) -> Self {
        self.load(Header::Transport, TCP_FLAGS, 1, 0)
    }

    pub(crate) fn only_tcp(self) -> Self {
        self.protocol_is(libc::IPPROTO_TCP as u8)
    }

    pub(crate) fn only_udp(self) -> Self {
        self.protocol_is(libc::IPPROTO_UDP as u8)
    }

    /// Lowers the maximum segment size that a TCP packet announces.
    pub(crate) fn limit_segment_size(self, size: u16) -> Self {
        let option = Attributes::from_numbers(&[
            (NFTA_EXTHDR_OP, NFT_EXTHDR_OP_TCPOPT),
            (NFTA_EXTHDR_SREG, NFT_REG32_00),
        ])
        .bytes(NFTA_EXTHDR_TYPE, &[SEGMENT_SIZE])
        .number(NFTA_EXTHDR_OFFSET, 2)
        .number(NFTA_EXTHDR_LEN, 2);
        self.load_bytes(&size.to_be_bytes())
            .expression("exthdr", &option)
    }

    /// Replaces `length` loaded bytes by their hash, a number below `count`.
    pub(crate) fn hash(self, length: u32, count: u32, seed: u32) -> Self {
        let registers = Attributes::from_numbers(&[
            (NFTA_HASH_SREG, NFT_REG32_00),
            (NFTA_HASH_DREG, NFT_REG32_00),
        ]);
        let hash = [
            (NFTA_HASH_LEN, length),
            (NFTA_HASH_MODULUS, count),
            (NFTA_HASH_SEED, seed),
        ];
        self.expression("hash", &registers.append(&Attributes::from_numbers(&hash)))
    }

    /// Sends the frame out of the interface whose index is loaded.
    pub(crate) fn send_out_of_loaded_interface(self) -> Self {
        self.expression(
            "fwd",
            &Attributes::new().number(NFTA_FWD_SREG_DEV, NFT_REG32_00),
        )
    }

    /// Sends a copy of the packet, with unchanged addresses, to the neighbour whose address is
    /// loaded. `interface` is the register with the index of the interface to that neighbour.
    pub(crate) fn dup_to_neighbour(self, interface: u32) -> Self {
        let next_hop = [
            (NFTA_DUP_SREG_ADDR, NFT_REG32_00),
            (NFTA_DUP_SREG_DEV, NFT_REG32_00 + interface),
        ];
        self.expression("dup", &Attributes::from_numbers(&next_hop))
    }

    /// Sends a copy of the packet, with the same addresses, along the route to the loaded address.
    pub(crate) fn dup_towards_loaded_address(self) -> Self {
        self.expression(
            "dup",
            &Attributes::new().number(NFTA_DUP_SREG_ADDR, NFT_REG32_00),
        )
    }

    /// Copies a property of the conntrack entry into the registers from number `register` on.
    pub(crate) fn load_ct(self, what: Ct, register: u32) -> Self {
        let load = Attributes::from_numbers(&[
            (NFTA_CT_DREG, NFT_REG32_00 + register),
            (NFTA_CT_KEY, what as u32),
        ]);
        let load = if what.has_direction() {
            load.bytes(NFTA_CT_DIRECTION, &[IP_CT_DIR_ORIGINAL])
        } else {
            load
        };
        self.expression("ct", &load)
    }

    /// Continues if a property of the conntrack entry equals `value`.
    pub(crate) fn ct_is(self, what: Ct, value: &[u8]) -> Self {
        self.load_ct(what, 0).equals(value)
    }

    /// Continues if the loaded value is at least `value`. Both are compared in network byte order.
    pub(crate) fn at_least(self, value: &[u8]) -> Self {
        self.compare_with(NFT_CMP_GTE, value)
    }

    /// Continues if the loaded value is from `first` to `last`.
    pub(crate) fn within(self, first: &[u8], last: &[u8]) -> Self {
        if first == last {
            self.equals(first)
        } else {
            self.at_least(first).compare_with(NFT_CMP_LTE, last)
        }
    }

    /// Continues if the loaded value is below `first` or above `last`.
    pub(crate) fn outside(self, first: &[u8], last: &[u8]) -> Self {
        let range = Attributes::from_numbers(&[
            (NFTA_RANGE_SREG, NFT_REG32_00),
            (NFTA_RANGE_OP, NFT_CMP_NEQ),
        ])
        .nested(NFTA_RANGE_FROM_DATA, &data_value_attribute(first))
        .nested(NFTA_RANGE_TO_DATA, &data_value_attribute(last));
        self.expression("range", &range)
    }

    /// Continues if at least one bit of the mask is set in the loaded value.
    pub(crate) fn has_any(self, mask: &[u8]) -> Self {
        self.compare_masked_with_zero(mask, NFT_CMP_NEQ)
    }

    /// Continues if the loaded bytes have all bits of `mask`.
    pub(crate) fn has_all(self, mask: &[u8]) -> Self {
        self.mask_and_xor(mask, &vec![0; mask.len()]).equals(mask)
    }

    /// Continues if no bit of the mask is set in the loaded value.
    pub(crate) fn has_none(self, mask: &[u8]) -> Self {
        self.compare_masked_with_zero(mask, NFT_CMP_EQ)
    }

    fn compare_masked_with_zero(self, mask: &[u8], comparison: u32) -> Self {
        let zeros = vec![0; mask.len()];
        self.mask_and_xor(mask, &zeros)
            .compare_with(comparison, &zeros)
    }

    /// Replaces the loaded value by `(value & mask) ^ flip`.
    fn mask_and_xor(self, mask: &[u8], flip: &[u8]) -> Self {
        let change = Attributes::from_numbers(&[
            (NFTA_BITWISE_SREG, NFT_REG32_00),
            (NFTA_BITWISE_DREG, NFT_REG32_00),
        ])
        .number(NFTA_BITWISE_LEN, mask.len() as u32)
        .nested(NFTA_BITWISE_MASK, &data_value_attribute(mask))
        .nested(NFTA_BITWISE_XOR, &data_value_attribute(flip));
        self.expression("bitwise", &change)
    }

    /// Sets these bits in the conntrack mark of the packet's connection.
    pub(crate) fn set_ct_mark_bits(self, bits: u32) -> Self {
        self.load_ct(Ct::Mark, 0).set_bits(bits).set_ct(Ct::Mark)
    }

    /// Clears these bits in the conntrack mark of the packet's connection.
    pub(crate) fn clear_ct_mark_bits(self, bits: u32) -> Self {
        self.load_ct(Ct::Mark, 0)
            .mask_and_xor(&(!bits).to_ne_bytes(), &[0; 4])
            .set_ct(Ct::Mark)
    }

    fn set_bits(self, bits: u32) -> Self {
        self.mask_and_xor(&(!bits).to_ne_bytes(), &bits.to_ne_bytes())
    }

    /// Lets the kernel send only these kinds of conntrack events for the connection.
    pub(crate) fn limit_conntrack_events(self, events: u32) -> Self {
        // Load `events` as a counter with only one value instead of as a constant. nft(8) lists a
        // constant by the names of its bits, and can't parse the name `mark`.
        self.load_counter(events, 1).set_ct(Ct::Events)
    }

    fn set_ct(self, what: Ct) -> Self {
        self.expression(
            "ct",
            &Attributes::from_numbers(&[(NFTA_CT_KEY, what as u32), (NFTA_CT_SREG, NFT_REG32_00)]),
        )
    }

    /// Exempts the packet from conntrack, and so from NAT. Unlike a `ct` expression, this does not
    /// switch conntrack on for the host.
    pub(crate) fn untracked(self) -> Self {
        self.expression("notrack", &Attributes::new())
    }

    /// Loads a round-robin counter: 0, 1, … `count` - 1, and then 0 again.
    pub(crate) fn load_round_robin_counter(self, count: u32) -> Self {
        self.load_counter(0, count)
    }

    fn load_counter(self, first: u32, count: u32) -> Self {
        let counter = Attributes::from_numbers(&[
            (NFTA_NG_DREG, NFT_REG32_00),
            (NFTA_NG_TYPE, NFT_NG_INCREMENTAL),
        ]);
        self.expression(
            "numgen",
            &counter
                .number(NFTA_NG_OFFSET, first)
                .number(NFTA_NG_MODULUS, count),
        )
    }

    /// Continues if the packet is for one of this machine's own addresses.
    pub(crate) fn only_to_this_host(self) -> Self {
        self.load_fib_result(NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR)
            .equals(&RTN_LOCAL.to_ne_bytes())
    }

    /// Continues if the packet is for none of this machine's own addresses.
    pub(crate) fn only_to_another_host(self) -> Self {
        self.load_fib_result(NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR)
            .differs_from(&RTN_LOCAL.to_ne_bytes())
    }

    /// Continues if no route to the packet's source leads through its input interface (RFC 3704
    /// section 2.2).
    pub(crate) fn only_without_reverse_path(self) -> Self {
        self.load_fib_result(NFT_FIB_RESULT_OIF, NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF)
            .equals(&[0; 4])
    }

    fn load_fib_result(self, result: u32, flags: u32) -> Self {
        let load = [
            (NFTA_FIB_RESULT, result),
            (NFTA_FIB_FLAGS, flags),
            (NFTA_FIB_DREG, NFT_REG32_00),
        ];
        self.expression("fib", &Attributes::from_numbers(&load))
    }

    /// Applies SNAT to the loaded address. The source port is kept if it is free and at least
    /// [`FIRST_SOURCE_PORT`], unless `is_random`.
    pub(crate) fn snat(self, version: IpVersion, is_random: bool) -> Self {
        // Put the port range into the registers 4 and 5, because an IPv6 address takes the
        // registers 0 to 3.
        let first = 4;
        let last = 5;
        let flags = if is_random {
            NF_NAT_RANGE_PROTO_RANDOM_FULLY
        } else {
            0
        };
        let ports = nat_attributes(NFT_NAT_SNAT, version)
            .number(NFTA_NAT_REG_PROTO_MIN, NFT_REG32_00 + first)
            .number(NFTA_NAT_REG_PROTO_MAX, NFT_REG32_00 + last);
        self.load_bytes_at(&FIRST_SOURCE_PORT.to_be_bytes(), first)
            .load_bytes_at(&u16::MAX.to_be_bytes(), last)
            .expression(
                "nat",
                &ports.number(NFTA_NAT_FLAGS, flags | NF_NAT_RANGE_PROTO_SPECIFIED),
            )
    }

    /// Applies DNAT to the loaded address, and to the port in the register after it.
    pub(crate) fn dnat(self, version: IpVersion) -> Self {
        let port = NFT_REG32_00 + version.register_after_address();
        self.expression(
            "nat",
            &nat_attributes(NFT_NAT_DNAT, version).number(NFTA_NAT_REG_PROTO_MIN, port),
        )
    }

    /// DNAT to the packet's own destination. Later NAT chains then leave the connection alone.
    pub(crate) fn dnat_to_same_destination(self, version: IpVersion) -> Self {
        version
            .load_destination(self)
            .expression("nat", &nat_attributes(NFT_NAT_DNAT, version))
    }

    /// Loads a constant `number` as the key for a set of the type `mark`. nft(8) has no syntax for
    /// a constant key, so this loads the packet's mark and overwrites all its bits in the register.
    pub(crate) fn load_constant_as_set_key(self, number: u32) -> Self {
        self.load_meta(Meta::Mark, 0)
            .mask_and_xor(&[0; 4], &number.to_ne_bytes())
    }

    /// Loads a constant of up to 16 bytes into the rule's first registers.
    pub(crate) fn load_bytes(self, bytes: &[u8]) -> Self {
        self.load_bytes_at(bytes, 0)
    }

    fn load_bytes_at(self, bytes: &[u8], register: u32) -> Self {
        self.immediate(NFT_REG32_00 + register, &data_value_attribute(bytes))
    }

    /// Continues if the loaded value is in a map, and loads what the map has for it.
    pub(crate) fn look_up_in_named_map(self, map: &str) -> Self {
        self.lookup_expression(named_set(map), NFT_REG32_00, NFT_REG32_00)
    }

    /// Looks the registers from number `register` on up in a map that is a part of this rule, and
    /// loads the result there.
    pub(crate) fn look_up_in_anonymous_map(self, map: AnonymousMap, register: u32) -> Self {
        let register = NFT_REG32_00 + register;
        self.lookup_expression(
            named_set(ANONYMOUS_MAP).number(NFTA_LOOKUP_SET_ID, map.0),
            register,
            register,
        )
    }

    /// Follows the verdict that a map has for the loaded value, if there is one.
    pub(crate) fn apply_verdict_map(self, map: &str) -> Self {
        self.lookup_expression(named_set(map), NFT_REG32_00, NFT_REG_VERDICT)
    }

    /// Follows the verdict for the loaded value in a map that is a part of this rule, if there is
    /// one.
    pub(crate) fn apply_anonymous_verdict_map(self, map: AnonymousMap) -> Self {
        self.lookup_expression(
            named_set(ANONYMOUS_MAP).number(NFTA_LOOKUP_SET_ID, map.0),
            NFT_REG32_00,
            NFT_REG_VERDICT,
        )
    }

    fn lookup_expression(self, map: Attributes, key: u32, result: u32) -> Self {
        self.expression(
            "lookup",
            &map.number(NFTA_LOOKUP_SREG, key)
                .number(NFTA_LOOKUP_DREG, result),
        )
    }

    /// Continues if the loaded value is in a set. Linux 6.1 refuses this for a map.
    pub(crate) fn in_set(self, set: &str) -> Self {
        self.expression(
            "lookup",
            &named_set(set).number(NFTA_LOOKUP_SREG, NFT_REG32_00),
        )
    }

    /// Continues if the loaded value is not in a set.
    pub(crate) fn not_in_set(self, set: &str) -> Self {
        let lookup = named_set(set).number(NFTA_LOOKUP_SREG, NFT_REG32_00);
        self.expression(
            "lookup",
            &lookup.number(NFTA_LOOKUP_FLAGS, NFT_LOOKUP_F_INV),
        )
    }

    /// Adds the loaded value to a set, or resets its remaining lifetime to `lifetime`.
    pub(crate) fn add_or_renew_in_set(self, set: &str, lifetime: Duration) -> Self {
        let update = Attributes::new()
            .name(NFTA_DYNSET_SET_NAME, set)
            .number(NFTA_DYNSET_OP, NFT_DYNSET_OP_UPDATE)
            .number(NFTA_DYNSET_SREG_KEY, NFT_REG32_00)
            .duration(NFTA_DYNSET_TIMEOUT, lifetime);
        self.expression("dynset", &update)
    }

    /// Skips the other rules of this base chain. Other base chains, such as a firewall's, still
    /// apply.
    pub(crate) fn accept(self) -> Self {
        self.immediate(NFT_REG_VERDICT, &verdict(NF_ACCEPT, &Attributes::new()))
    }

    pub(crate) fn drop(self) -> Self {
        self.immediate(NFT_REG_VERDICT, &verdict(NF_DROP, &Attributes::new()))
    }

    /// Drops a TCP packet, and replies with a reset. In prerouting that needs Linux 5.9.
    pub(crate) fn reject(self) -> Self {
        self.expression(
            "reject",
            &Attributes::from_numbers(&[(NFTA_REJECT_TYPE, NFT_REJECT_TCP_RST)]),
        )
    }

    /// Drops a packet, and replies with "port unreachable" (RFC 792, RFC 4443 section 3.1).
    pub(crate) fn reject_by_icmp(self, version: IpVersion) -> Self {
        let code = if version.is_ipv4() { 3 } else { 4 };
        let reject = Attributes::from_numbers(&[(NFTA_REJECT_TYPE, NFT_REJECT_ICMP_UNREACH)]);
        self.expression("reject", &reject.bytes(NFTA_REJECT_ICMP_CODE, &[code]))
    }

    pub(crate) fn jump(self, chain: &str) -> Self {
        self.immediate(NFT_REG_VERDICT, &jump_to(chain))
    }

    /// Adds a comment to a rule that would surprise an operator. nft(8) lists it, and can read back
    /// at most 127 bytes.
    pub(crate) fn with_comment(self, comment: &'static str) -> Self {
        Self {
            comment: Some(comment),
            ..self
        }
    }

    fn immediate(self, register: u32, data: &Attributes) -> Self {
        let load = Attributes::new()
            .number(NFTA_IMMEDIATE_DREG, register)
            .nested(NFTA_IMMEDIATE_DATA, data);
        self.expression("immediate", &load)
    }

    fn equals(self, value: &[u8]) -> Self {
        self.compare_with(NFT_CMP_EQ, value)
    }

    fn compare_with(self, comparison: u32, bytes: &[u8]) -> Self {
        let compare =
            Attributes::from_numbers(&[(NFTA_CMP_SREG, NFT_REG32_00), (NFTA_CMP_OP, comparison)]);
        self.expression(
            "cmp",
            &compare.nested(NFTA_CMP_DATA, &data_value_attribute(bytes)),
        )
    }

    fn expression(self, name: &str, data: &Attributes) -> Self {
        let expression = Attributes::new()
            .name(NFTA_EXPR_NAME, name)
            .nested(NFTA_EXPR_DATA, data);
        Self {
            expressions: self.expressions.nested(NFTA_LIST_ELEM, &expression),
            ..self
        }
    }
}

/// The attributes of an nftables `payload` expression that select `length` bytes at `offset` in
/// `header`.
fn payload_attributes(header: Header, offset: u32, length: u32) -> Attributes {
    let position = Attributes::from_numbers(&[
        (NFTA_PAYLOAD_BASE, header as u32),
        (NFTA_PAYLOAD_OFFSET, offset),
    ]);
    position.number(NFTA_PAYLOAD_LEN, length)
}

/// The attributes of an nftables `nat` expression that translates to the address in the first
/// register. `kind` selects SNAT or DNAT.
fn nat_attributes(kind: u32, version: IpVersion) -> Attributes {
    let nat = Attributes::from_numbers(&[
        (NFTA_NAT_TYPE, kind),
        (NFTA_NAT_FAMILY, version.family.into()),
    ]);
    nat.number(NFTA_NAT_REG_ADDR_MIN, NFT_REG32_00)
}

fn named_set(name: &str) -> Attributes {
    Attributes::new().name(NFTA_LOOKUP_SET, name)
}

/// Encodes `bytes` as a constant for an nftables rule or set.
pub(super) fn data_value_attribute(bytes: &[u8]) -> Attributes {
    Attributes::new().bytes(NFTA_DATA_VALUE, bytes)
}

/// The `jump` verdict: evaluation continues in `chain`, and then returns to the next rule.
pub(super) fn jump_to(chain: &str) -> Attributes {
    verdict(
        NFT_JUMP.cast_unsigned(),
        &Attributes::new().name(NFTA_VERDICT_CHAIN, chain),
    )
}

fn verdict(code: u32, details: &Attributes) -> Attributes {
    Attributes::new().nested(
        NFTA_DATA_VERDICT,
        &details.clone().number(NFTA_VERDICT_CODE, code),
    )
}
