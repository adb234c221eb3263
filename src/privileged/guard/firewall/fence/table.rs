//! The fence's `nf_tables` table: its sets and rules, and the requests that change it.
//!
//! Each VIP of this node has a number in the table. All its addresses are blocked or open together.
//!
//! ```text
//!   vips4, vips6   each address with the chain of its VIP: `vip0`, `vip1`, …
//!   held           the VIPs that this node holds. The guard renews them. If it is dead, they expire after the leases,
//!                  and with them the fence.
//!   open           those of the `held` that are not blocked. Beacons renew them.
//! ```
//!
//! A VIP can have a second element in `open`, its *extension*, which only the guard writes. The
//! fence is open while either one lasts. So the guard never replaces the time of a beacon by a
//! shorter one.
//!
//! The rules drop
//!
//! ```text
//!   outgoing   packets from a held VIP, and ARP or ND packets that claim one, unless it is in `open`
//!              ARP or ND replies that claim a held VIP for a MAC address other than that of its interface
//!   incoming   packets to a held VIP, unless it is in `open`
//! ```
//!
//! VIPs that this node does not hold pass, because it may forward packets to the holder. Packets of
//! an open VIP pass on all interfaces: they can come through a router, a port of a bridge, or the
//! parent of a VLAN.

use std::net::IpAddr;
use std::time::Duration;

use crate::netlink::nf_tables::{
    self, EGRESS, Family, INGRESS, MapKeyType, NftBatch, TYPE_MARK, TableName, VERDICTS,
    expiring_element, hook_device_list, jump_map_element, set_element,
};
use crate::netlink::renewal::{RenewableSet, add_renewable_set};
use crate::netlink::rule::{Header, Meta, NftRule};
use crate::netlink::uapi::*;
use crate::netlink::{Attributes, IpVersion, octets};
use chinthe_model::Mac;
use chinthe_model::timing::Timing;
use chinthe_wire::beacon;
use chinthe_wire::seal::MAX_DATAGRAM;

/// The family `netdev` lets the fence see all packets of an interface, ARP included.
pub(super) const FAMILY: Family = Family::Netdev;

/// The maximum number of interfaces that one nftables base chain hooks into. The kernel accepts
/// less than `NFT_NETDEVICE_MAX`, which is 256.
const MAX_INTERFACES: usize = 250;

/// The bit that turns a VIP's number into the key of its *extension*. The fence lets a VIP's
/// packets pass while the nftables set `open` has either key. The guard writes the extension to let
/// them pass for longer than the last advertisement allows.
const EXTENSION: u32 = 1 << 31;

/// The shortest time between two renewals of the nftables set `held`, which has the VIPs that this
/// node holds. The lifetime of its elements includes this time, so they still outlast the
/// addresses. Renewals are rare because each VIP needs a packet of its own. But the set is renewed
/// with every second renewal of the addresses, so that a delayed packet stays within
/// `RULE_RENEWAL_TOLERANCE`.
pub(super) const HELD_RENEWAL: Duration = Duration::from_millis(900);

const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
const UDP_HEADER: usize = 8;
const NEIGHBOUR_ADVERTISEMENT: [u8; 1] = [136];
/// The type and the length (in units of eight bytes) of the ND option with the target's MAC
/// address.
const TARGET_LINK_ADDRESS: [u8; 2] = [2, 1];

/// The addresses, interface and state of one VIP, from which [`FenceTable::build_installation`]
/// builds the fence's rules for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FencedVip {
    pub(crate) addresses: Vec<IpAddr>,
    /// The name of the VIP's interface, padded with zeros. The fence lets the VIP's packets pass
    /// only while this node's multicast advertisements leave through that interface.
    pub(crate) interface: [u8; 16],
    /// The MAC address of the VIP's interface.
    pub(crate) mac: Mac,
    /// How long the fence lets the VIP's packets pass without another multicast advertisement
    /// (beacon) of this node. `None` if this node doesn't hold the VIP, which then needs no fence.
    pub(crate) open_for: Option<Duration>,
    /// The fence drops none of this VIP's packets even while it is closed, because this node's
    /// multicast advertisements don't leave the interface. The first advertisement that leaves
    /// opens the fence.
    pub(crate) is_suspended: bool,
}

/// Builds the requests for the fence's nftables table. `nft list table netdev NAME` shows the
/// table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FenceTable {
    pub(super) name: TableName,
    pub(super) timing: Timing,
}

impl FenceTable {
    /// Builds the batch that replaces the fence's whole nftables table, with hooks on `interfaces`.
    /// A VIP's number in the table is its index in `vips`.
    pub(super) fn build_installation(&self, vips: &[FencedVip], interfaces: &[String]) -> NftBatch {
        let mut batch = NftBatch::replacement(
            FAMILY,
            &self.name,
            "the fence: blocks a held VIP if chinthe hangs, to prevent split brain",
        );
        for version in IpVersion::ALL {
            batch.add_set(
                &version.name_with_version_suffix("vips"),
                version.address,
                Some(VERDICTS),
            );
        }
        add_renewable_set(&mut batch, "held", self.held_set().lifetime);
        batch.add_dynamic_set("open", (TYPE_MARK, 4), None);
        batch.add_chain(
            "beacons",
            "each heartbeat of the daemon keeps its held VIPs open",
        );
        batch.add_chain(
            "outgoing",
            "heartbeats, packets from a VIP, and ARP or ND packets that claim one",
        );
        batch.add_chain("incoming", "packets to a VIP");
        for (number, vip) in (0..).zip(vips) {
            for open in [number, number | EXTENSION] {
                batch.add_rule(
                    "beacons",
                    &rule_keeping_fence_open_on_beacon(
                        number,
                        open,
                        vip,
                        self.timing.fence_open_time(),
                    ),
                );
            }
            add_fence_chains_for_vip(&mut batch, number, vip);
            if let Some(open_for) = vip.open_for {
                self.add_vips_to_held_and_open_sets(&mut batch, &[(number, open_for)]);
            }
        }
        batch.add_elements(
            "vips4",
            jump_elements_by_address(vips, IpAddr::is_ipv4, "vip"),
        );
        batch.add_elements(
            "vips6",
            jump_elements_by_address(vips, IpAddr::is_ipv6, "vip"),
        );
        batch.add_rule("outgoing", &match_last_beacon_datagram().jump("beacons"));
        for version in IpVersion::ALL {
            let source = version.load_source(version.match_netdev_packet());
            batch.add_rule(
                "outgoing",
                &source.apply_verdict_map(&version.name_with_version_suffix("vips")),
            );
        }
        // Find the claimed address: the sender's address of an ARP packet at offset 14 (RFC 826),
        // and the target of a neighbour advertisement at offset 8 (RFC 4861 section 4.4).
        let claims = [
            (
                match_arp().load(Header::Network, 14, 4, 0),
                4,
                jump_elements_by_address(vips, IpAddr::is_ipv4, "claim"),
            ),
            (
                match_neighbour_advertisement().load(Header::Transport, 8, 16, 0),
                16,
                jump_elements_by_address(vips, IpAddr::is_ipv6, "claim"),
            ),
        ];
        for (address, length, jumps) in claims.into_iter().filter(|(_, _, jumps)| !jumps.is_empty())
        {
            let map = batch.add_anonymous_map(MapKeyType::Bytes(length), VERDICTS, &jumps);
            batch.add_rule("outgoing", &address.apply_anonymous_verdict_map(map));
        }
        // Only incoming IP packets are filtered. ARP packets always pass, because the guard has to
        // see which other machines claim a VIP.
        for version in IpVersion::ALL {
            let target = version.load_destination(version.match_netdev_packet());
            batch.add_rule(
                "incoming",
                &target.apply_verdict_map(&version.name_with_version_suffix("vips")),
            );
        }
        for (number, interfaces) in interfaces.chunks(MAX_INTERFACES).enumerate() {
            add_interface_base_chain(
                &mut batch,
                &format!("egress{number}"),
                EGRESS,
                interfaces,
                "outgoing",
            );
            add_interface_base_chain(
                &mut batch,
                &format!("ingress{number}"),
                INGRESS,
                interfaces,
                "incoming",
            );
        }
        batch
    }

    pub(super) fn held_set(&self) -> RenewableSet<'_> {
        RenewableSet {
            family: FAMILY,
            table: &self.name,
            name: "held",
            lifetime: self.timing.firewall_rule_lifetime() + HELD_RENEWAL,
        }
    }

    /// Builds the batch that removes the fence's nftables table, whether it exists or not.
    pub(super) fn build_removal(&self) -> NftBatch {
        NftBatch::removal(FAMILY, &self.name)
    }

    /// Builds the batch that adds VIPs to the fence's set `held`, and lets the packets of each one
    /// pass for its given time. VIPs are given by their number in the table.
    pub(crate) fn build_unblocking_of_vips(&self, vips: &[(u32, Duration)]) -> NftBatch {
        // Remove the VIPs from both sets first, because adding an existing element does not renew
        // its timeout.
        let numbers: Vec<u32> = vips.iter().map(|(vip, _)| *vip).collect();
        let mut batch = self.build_removal_from_held_set(&numbers);
        remove_vips_from_set(&mut batch, "open", &normal_and_extension_set_keys(&numbers));
        self.add_vips_to_held_and_open_sets(&mut batch, vips);
        batch
    }

    /// Builds the batch that lets each VIP's packets pass the fence for at least its given time. It
    /// replaces the VIP's second element in the set `open`, which only the guard writes.
    pub(crate) fn build_unblocked_time_extension(&self, vips: &[(u32, Duration)]) -> NftBatch {
        let mut batch = NftBatch::new(FAMILY, &self.name);
        remove_vips_from_set(
            &mut batch,
            "open",
            &vips
                .iter()
                .map(|(vip, _)| vip | EXTENSION)
                .collect::<Vec<_>>(),
        );
        let lasting = vips.iter().filter(|(_, time)| !time.is_zero());
        batch.add_elements(
            "open",
            lasting.map(|(vip, time)| expiring_element(vip | EXTENSION, *time)),
        );
        batch
    }

    fn add_vips_to_held_and_open_sets(&self, batch: &mut NftBatch, vips: &[(u32, Duration)]) {
        let held = vips
            .iter()
            .map(|(vip, _)| expiring_element(*vip, self.held_set().lifetime));
        batch.add_elements("held", held);
        // Set the element's timeout to at least a beacon's time, and only its expiration to `time`.
        // A beacon changes only the expiration, and nft can't load a saved ruleset in which that
        // exceeds the timeout.
        let open = vips
            .iter()
            .filter(|(_, time)| !time.is_zero())
            .map(|(vip, time)| {
                expiring_element(*vip, self.timing.fence_open_time().max(*time)).duration(
                    NFTA_SET_ELEM_EXPIRATION,
                    *time.max(&Duration::from_millis(1)),
                )
            });
        batch.add_elements("open", open);
    }

    /// Builds the batch that closes the fence for these VIPs: the kernel drops their packets while
    /// they are in the set `held`.
    pub(crate) fn build_blocking_of_vips(&self, vips: &[u32]) -> NftBatch {
        let mut batch = NftBatch::new(FAMILY, &self.name);
        remove_vips_from_set(&mut batch, "open", &normal_and_extension_set_keys(vips));
        batch
    }

    /// Builds the batch that restarts the timeouts of these VIPs in the fence's set `held`. It
    /// doesn't change whether their packets pass.
    pub(super) fn build_held_set_renewal(&self, vips: &[u32]) -> NftBatch {
        let mut batch = NftBatch::new(FAMILY, &self.name);
        remove_vips_from_set(&mut batch, "held", vips);
        self.add_vips_to_held_and_open_sets(
            &mut batch,
            &vips
                .iter()
                .map(|vip| (*vip, Duration::ZERO))
                .collect::<Vec<_>>(),
        );
        batch
    }

    /// Builds the batch that stops filtering the packets of VIPs that this node does not hold any
    /// more.
    pub(super) fn build_removal_from_held_set(&self, vips: &[u32]) -> NftBatch {
        let mut batch = NftBatch::new(FAMILY, &self.name);
        // Leave the VIPs in `open`. Otherwise a packet could find its VIP in `held` before the
        // change, miss it in `open` after the change, and be dropped.
        remove_vips_from_set(&mut batch, "held", vips);
        batch
    }

    /// A netlink request for the VIPs whose packets the fence lets pass.
    /// [`parse_vips_unblocked_by_fence`] reads the reply.
    pub(super) fn unblocked_vips_request(&self) -> Vec<u8> {
        nf_tables::set_elements_dump_request(FAMILY, &self.name, "open")
    }
}

/// Adds the chains of a VIP: one for packets from and to it, and one for ARP and ND packets that
/// claim it.
fn add_fence_chains_for_vip(batch: &mut NftBatch, number: u32, vip: &FencedVip) {
    let packets = format!("vip{number}");
    let claims = format!("claim{number}");
    let if_held = |rule: NftRule| rule.load_constant_as_set_key(number).in_set("held");
    batch.add_chain(&packets, "drop if held, but not open");
    let if_closed = if_held(NftRule::new())
        .not_in_set("open")
        .load_constant_as_set_key(number | EXTENSION)
        .not_in_set("open");
    if !vip.is_suspended {
        batch.add_rule(
            &packets,
            &if_closed
                .drop()
                .with_comment("the mark expressions are constants: the VIP's number"),
        );
    }
    batch.add_chain(&claims, "only with the MAC address of the VIP's interface");
    batch.add_rule(&claims, &NftRule::new().jump(&packets));
    if vip.addresses.iter().any(IpAddr::is_ipv4) {
        // A request has to pass: the kernel asks with the VIP as the sender on each interface that a
        // packet from the VIP leaves.
        let reply = match_arp().bytes_are(Header::Network, 6, &libc::ARPOP_REPLY.to_be_bytes());
        let for_another_mac = reply.bytes_are_not(Header::Network, 8, &vip.mac.0);
        batch.add_rule(&claims, &if_held(for_another_mac).drop());
    }
    if vip.addresses.iter().any(IpAddr::is_ipv6) {
        let with_mac =
            match_neighbour_advertisement().bytes_are(Header::Transport, 24, &TARGET_LINK_ADDRESS);
        let for_another_mac = with_mac.bytes_are_not(Header::Transport, 26, &vip.mac.0);
        batch.add_rule(&claims, &if_held(for_another_mac).drop());
    }
}

/// The elements of a verdict map that jumps from each VIP address of one IP version to that VIP's
/// chain, which is called `chain` plus the VIP's number.
fn jump_elements_by_address(
    vips: &[FencedVip],
    is_version: fn(&IpAddr) -> bool,
    chain: &str,
) -> Vec<Attributes> {
    let addresses = vips
        .iter()
        .enumerate()
        .flat_map(|(number, vip)| vip.addresses.iter().map(move |address| (number, address)));
    let jump = |(number, address): (usize, &IpAddr)| {
        jump_map_element(&octets(*address), &format!("{chain}{number}"))
    };
    addresses
        .filter(|(_, address)| is_version(address))
        .map(jump)
        .collect()
}

fn normal_and_extension_set_keys(vips: &[u32]) -> Vec<u32> {
    vips.iter()
        .flat_map(|vip| [*vip, vip | EXTENSION])
        .collect()
}

/// Adds the changes to `batch` that remove these VIPs' numbers from an nftables set, whether they
/// are in it or not.
fn remove_vips_from_set(batch: &mut NftBatch, set: &str, vips: &[u32]) {
    // Add the elements first, because the kernel refuses to remove one that does not exist.
    batch.add_elements(
        set,
        vips.iter()
            .map(|vip| expiring_element(*vip, Duration::from_secs(1))),
    );
    let keys: Vec<Attributes> = vips
        .iter()
        .map(|vip| set_element(&vip.to_ne_bytes()))
        .collect();
    batch.remove_elements(set, &keys);
}

/// Adds a chain that sees all packets of some interfaces, and passes them to the chain `target`.
fn add_interface_base_chain(
    batch: &mut NftBatch,
    chain: &str,
    hook: u32,
    interfaces: &[String],
    target: &str,
) {
    let hook = batch
        .hook(hook, 0)
        .nested(NFTA_HOOK_DEVS, &hook_device_list(interfaces));
    batch.add_base_chain(chain, "filter", &hook, "all interfaces");
    batch.add_rule(chain, &NftRule::new().jump(target));
}

/// Parses the kernel's reply to [`FenceTable::unblocked_vips_request`] into the numbers of the VIPs
/// whose packets the fence lets pass.
pub(super) fn parse_vips_unblocked_by_fence(reply: &[Vec<u8>]) -> impl Iterator<Item = u32> {
    let keys = reply
        .iter()
        .flat_map(|part| nf_tables::parse_element_keys(part));
    keys.filter_map(|key| Some(u32::from_ne_bytes(*key.first_chunk()?) & !EXTENSION))
}

/// A rule that matches the last datagram of a beacon, which is the holder's multicast
/// advertisement. Only that datagram is shorter than the full length. A beacon with many VIPs has
/// many datagrams, and each would otherwise pass the rules of all VIPs.
fn match_last_beacon_datagram() -> NftRule {
    let full_length = (MAX_DATAGRAM + UDP_HEADER) as u16;
    let ports = beacon::PORT.to_be_bytes().repeat(2);
    IpVersion::IPV4
        .match_netdev_packet()
        .only_udp()
        .bytes_are(
            Header::Network,
            IpVersion::IPV4.destination_offset,
            &beacon::GROUP.octets(),
        )
        .bytes_are(Header::Transport, 0, &ports)
        .bytes_are_not(Header::Transport, 4, &full_length.to_be_bytes())
}

fn match_arp() -> NftRule {
    NftRule::new().meta_is(Meta::EtherType, &ETHERTYPE_ARP)
}

fn match_neighbour_advertisement() -> NftRule {
    let icmp = IpVersion::IPV6
        .match_netdev_packet()
        .protocol_is(IpVersion::IPV6.icmp);
    icmp.bytes_are(Header::Transport, 0, &NEIGHBOUR_ADVERTISEMENT)
}

/// A rule that lets a held VIP's packets pass for another `timeout` when a beacon (multicast
/// advertisement) leaves through its interface. It renews the VIP's `number` in the set `open`, but
/// only while that set has the key given as `open`. So a beacon never reopens a fence that blocks
/// the VIP.
fn rule_keeping_fence_open_on_beacon(
    number: u32,
    open: u32,
    vip: &FencedVip,
    timeout: Duration,
) -> NftRule {
    // Test the set `open` first. Half of these rules are for extensions, which most VIPs don't
    // have, so they end at their first test.
    let mut rule = NftRule::new();
    if !vip.is_suspended {
        rule = rule.load_constant_as_set_key(open).in_set("open");
    }
    rule.meta_is(Meta::OutputInterface, &vip.interface)
        .load_constant_as_set_key(number)
        .in_set("held")
        .load_constant_as_set_key(number)
        .add_or_renew_in_set("open", timeout)
}
