//! The rules of the ring: a node passes a packet of a connection that it doesn't have to the next
//! node.
//!
//! So connections continue on the old holder after a planned move, and it doesn't matter which of
//! several serving nodes a packet reaches. The answers leave each node directly. On a node that
//! doesn't hold the VIP it is *hidden*: the kernel has the addresses on the loopback interface.
//!
//! ```text
//!             packets ┌──────┐ unknown ┌──────┐ unknown ┌──────┐
//!   client ─────────> │ node │ ──────> │ node │ ──────> │ node │ ──┐
//!      ^              └──────┘         └──┬───┘         └──────┘   │ full circle: a SYN cookie, or a reset
//!      └──────────── answers ─────────────┘    to the first node <─┘
//! ```
//!
//! The TTL counts the steps. It is in [`TTL_RANGE`], which no ordinary client's packet has:
//! operating systems begin with 64, 128 or 255. A stranger can choose any TTL, so it can only
//! shorten a packet's way: each node lowers a TTL that is above the one of a full circle.
//!
//! No other machine may learn that a draining node has an IPv4 address. So the kernel drops its ARP
//! replies for it, and its own ARP requests name another sender. It drops neighbour advertisements
//! for an IPv6 address, too.
//!
//! The rules keep no state about connections: they ask the kernel for the packet's socket. The
//! expression `socket` also finds listeners, so they use `tproxy`. It looks for the connection
//! first, then for a listener at an address of its choice, and fails unless the socket has
//! `IP_TRANSPARENT`. The proxy's sockets have that option, and so has the [decoy](tproxy_decoy_address), a
//! listener that gets no packet:
//!
//! | the packet belongs to | `tproxy` to an unused port | `tproxy` to the decoy |
//! |---|---|---|
//! | a connection of the proxy | succeeds | succeeds |
//! | a connection of another program | fails | fails |
//! | no connection | fails | succeeds |
//!
//! Packets for a listener of the proxy are passed on before conntrack. All others wait until after
//! DNAT: Docker's connections, for example, have no socket here.
//!
//! With `forward = "kernel"` the new holder knows all connections except those that began just
//! before the move. The forwarder's rules mark their packets, and the old holder forwards these
//! until the connection is replicated.
//!
//! Packets and copies still arrive for a moment after the addresses are gone. A node with
//! `ip_forward = 1` would send them back to the network, and an ICMP error or redirect to the
//! client. So the rules stay a little longer, and drop these packets.
//!
//! A node passes a packet on as a copy. The copies pass the host's output chains without conntrack,
//! so a firewall can drop them. The rules record whether copies are made, and whether any leave.
//!
//! The next node gets a copy on the VIP's interface, where its firewall may admit more than on the
//! interface of the original. So the rules record the interfaces on which the host's firewall
//! admits clients of a VIP, in the set `admitted`. From any other interface they pass on only TCP
//! segments whose source has a route through it.
//!
//! A node in the ring would answer its own path checks, so the rules send these out. The kernel
//! would refuse the replies, because their source is one of its own addresses. They get in as
//! copies through the loopback interface, which firewalls admit. So the rules copy only packets
//! with the addresses and ports of a running check, as a stateful firewall would. Those are in the
//! set `checks`, which only packets of this host can fill.
//!
//! With `br_netfilter`, frames that only cross a bridge of the node pass these chains, and look
//! like its own. Only their destination MAC address shows the difference. They pass the host's
//! conntrack and NAT, too: see [`add_bridge_chains`].
//!
//! While the ring is *in doubt*, because it has just changed or one of its nodes is silent, the
//! node sends no reset in reply to an unknown segment. Such a reset has no ACK flag (RFC 9293
//! section 3.10.7.1), unlike a refusal or an abort. The rule for that comes after SNAT, so it also
//! covers a container behind a published port.
//!
//! Some kernels refuse the rules that pass packets on, for example in a user namespace. Then the
//! tables are *reduced*: they only hide the addresses, and hold those resets back.
//!
//! There are tables for ARP, IPv4 and IPv6, each with a [spare table](TableName::spare_table_name)
//! that has the same rules. If the guard dies, they stop applying after some seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use crate::clock::now;
use crate::guard::kernel::LOOPBACK;
use crate::launcher::decoy::{UNUSED_PORT, tproxy_decoy_address};
use crate::netlink::keeper::{NftTableKeeper, TableGroup};
use crate::netlink::nf_tables::{
    Family, INPUT, NftBatch, OUTPUT, Operation, POSTROUTING, PREROUTING, TYPE_INTERFACE_NAME,
    TYPE_MAC, TYPE_PROTOCOL, TableName, encode_as_one_transaction, map_element, parse_element_keys,
    set_element, set_elements_dump_request,
};
use crate::netlink::renewal::expire_rules_unless_renewed;
use crate::netlink::requests::PendingReply;
use crate::netlink::rule::{Ct, Header, Meta, NftRule, SOURCE_PORT, padded_interface_name};
use crate::netlink::{Attributes, IpVersion, octets};
use chinthe_config::{ServedPorts, TUNNEL, Transport};
use chinthe_core::Mac;
use chinthe_core::guard::{Guard, GuardEvent, OptionalKernelFeature, Ring};
use chinthe_wire::{path_check, spread_check};

/// The netfilter hook for ARP packets that this machine sends (`NF_ARP_OUT`).
const ARP_OUTPUT: u32 = 1;
/// A chain priority that runs after the chains of firewalls.
const AFTER_FIREWALL: i32 = 1000;
/// A chain priority that runs before conntrack, so that conntrack doesn't track connections that
/// belong to another node.
const BEFORE_CONNTRACK: i32 = -310;
/// A chain priority that runs right after conntrack.
const FIRST_AFTER_CONNTRACK: i32 = -195;
/// A chain priority that runs after the forwarder's rules have marked unknown packets, and before
/// they choose a backend.
const AFTER_CONNTRACK: i32 = -140;
/// A chain priority that runs after the forwarder's rules have applied DNAT.
const AFTER_DNAT: i32 = -90;

/// The nftables families that have a table of the ring, whose rules pass packets on to other nodes.
const FAMILIES: [Family; 3] = [Family::Arp, Family::Ipv4, Family::Ipv6];

/// The bits of [`Ct::Status`] for SNAT and DNAT.
const IPS_NAT_MASK: u32 = 0x30;
/// Where an ARP packet has the sender's IP address (RFC 826).
const ARP_SENDER: u32 = 14;
const NEIGHBOUR_ADVERTISEMENT: [u8; 1] = [136];

/// The TTL of a packet that has made a full circle of the ring, in which each node passes packets
/// of unknown connections to the next one. A packet with n hops left has this TTL plus n.
const LAST_TTL: u8 = 136;
/// The lowest and the highest TTL that mark a packet as being passed from node to node in the ring.
/// The range begins below [`LAST_TTL`] because, if the route to the next node is missing, a copy
/// can take the default route, where routers decrement its TTL too. If it then looked like a
/// client's packet, it would circle forever.
pub(crate) const TTL_RANGE: ([u8; 1], [u8; 1]) =
    ([129], [initial_ttl_for_ring_hops(Ring::MAX_STEPS)]);
/// How long the ring's rules admit replies to a path check, with which this node tests whether a
/// VIP's port is reachable. The check waits for 0.4 s at most.
const CHECK_LIFETIME: Duration = Duration::from_secs(1);
/// How long an interface stays in the set `admitted` after the host's firewall has admitted a VIP's
/// client on it.
const ADMISSION_LIFETIME: Duration = Duration::from_secs(600);
/// The length of a UDP header in bytes.
const UDP_HEADER: u32 = 8;

/// The TTL that the first node gives a packet which may be passed from node to node `steps` times.
/// Each hop lowers it by one.
pub(crate) const fn initial_ttl_for_ring_hops(steps: u8) -> u8 {
    LAST_TTL.saturating_add(steps)
}

/// The state from which the ring's nftables tables are built. Their rules pass packets of unknown
/// connections to the next node, and hide the addresses of VIPs that this node doesn't hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RingRuleInputs {
    /// The IPv4 addresses of VIPs that this node has without holding them, each with the sender
    /// address that replaces it in ARP requests.
    pub(crate) draining: Vec<(Ipv4Addr, Ipv4Addr)>,
    pub(crate) addresses: Vec<RingAddress>,
    /// The ports of services and `local_ports`, at which this node accepts new clients even for a
    /// VIP that it doesn't hold. Empty unless an address has `is_closed`.
    pub(crate) served_ports: Vec<ServedPorts>,
    /// The MAC addresses of all interfaces of this machine.
    pub(crate) own_macs: BTreeSet<Mac>,
    /// The kernel refuses the rules that pass packets on to other nodes. So the tables only hide
    /// addresses and suppress resets.
    pub(crate) is_reduced: bool,
    /// The host uses conntrack. Otherwise no rule may read it, which would switch it on.
    pub(crate) has_conntrack: bool,
    /// The host has a bridge, and so probably containers or virtual machines.
    pub(crate) has_bridge: bool,
}

/// An address of a VIP that needs the ring's rules: this node passes its packets on to another
/// node, has the address without holding the VIP, or has just removed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RingAddress {
    pub(crate) vip: IpAddr,
    pub(crate) ring: Ring,
    /// This node has the address without holding the VIP, so it must not answer ARP or ND for it.
    pub(crate) is_hidden: bool,
    /// This node accepts new clients only at [`RingRuleInputs::served_ports`].
    pub(crate) is_closed: bool,
    /// The index of the VIP's interface on this node.
    pub(crate) interface: u32,
    pub(crate) interface_name: [u8; 16],
}

/// VIP addresses with their interface indexes, grouped by the MAC address of the node that their
/// packets are passed on to, and by the number of hops in a full circle of the nodes.
type AddressesByNextNode = BTreeMap<(Mac, u8), Vec<(IpAddr, u32)>>;

impl RingRuleInputs {
    /// A state whose tables contain all kinds of rules and match no packet, to test whether the
    /// kernel accepts them.
    fn example_with_all_rules() -> Self {
        let nowhere = Ipv4Addr::UNSPECIFIED;
        let ring = Ring {
            next: Some(Mac::default()),
            steps: 2,
            is_in_doubt: true,
        };
        let addresses = [nowhere.into(), Ipv6Addr::UNSPECIFIED.into()];
        Self {
            draining: vec![(nowhere, nowhere)],
            addresses: addresses
                .map(|vip| RingAddress {
                    vip,
                    ring,
                    is_hidden: true,
                    is_closed: false,
                    interface: LOOPBACK,
                    interface_name: padded_interface_name("lo"),
                })
                .into(),
            ..Self::default()
        }
    }

    fn addresses_of_family(&self, family: Family) -> impl Iterator<Item = &RingAddress> {
        self.addresses
            .iter()
            .filter(move |address| address.vip.is_ipv6() == (family == Family::Ipv6))
    }

    fn needs_table(&self, family: Family) -> bool {
        if family == Family::Arp {
            !self.draining.is_empty()
        } else {
            self.addresses_of_family(family).next().is_some()
        }
    }

    /// Groups the addresses whose packets are passed on, by the next node and the number of hops in
    /// a full circle. Only a change of this result needs new nftables rules; everything else is in
    /// sets.
    fn group_by_next_node(&self, family: Family) -> AddressesByNextNode {
        let mut rings = AddressesByNextNode::new();
        for address in self.addresses_of_family(family) {
            if let Some(next) = address.ring.next {
                rings
                    .entry((next, address.ring.steps))
                    .or_default()
                    .push((address.vip, address.interface));
            }
        }
        rings
    }

    /// Builds the batch that writes the ring's table of a family, or removes it if it is not
    /// needed. What changes often, such as `is_in_doubt`, is in sets, so that it needs no new rules.
    fn build_table(&self, name: &TableName, family: Family, lifetime: Duration) -> NftBatch {
        if !self.needs_table(family) {
            return NftBatch::removal(family, name);
        }
        if family == Family::Arp {
            return build_arp_hiding_table(name, self, lifetime);
        }
        let version = IpVersion::ALL[usize::from(family == Family::Ipv6)];
        let rings = self.group_by_next_node(family);
        let comment = "the ring: packets of a VIP's connections go on to the node that has them";
        let mut batch = NftBatch::rewrite_of_rules(family, name, comment);
        expire_rules_unless_renewed(&mut batch, lifetime);
        add_ring_address_sets(
            &mut batch,
            version,
            &self.addresses_of_family(family).collect::<Vec<_>>(),
            &rings,
        );
        let macs = self.own_macs.iter().map(|mac| set_element(&mac.0));
        batch.add_non_expiring_set("own_macs", (TYPE_MAC, 6), macs);
        add_reply_suppression_chains(&mut batch, version);
        if !self.is_reduced {
            add_holder_only_port_chains(&mut batch, version, &self.served_ports);
            add_copy_to_next_node_chain(&mut batch, version, &rings, lifetime);
            add_path_check_chains(&mut batch, version);
            add_keep_or_pass_on_chains(&mut batch, version);
            add_base_chains(&mut batch, version, self.has_conntrack, lifetime);
            let proxied = match_destination_in_set(version, "moved")
                .only_tcp_with_ack_or_rst()
                .jump("classify")
                .with_comment("a new connection stays on this node");
            if self.has_conntrack && self.has_bridge {
                add_bridge_chains(&mut batch, version, proxied);
            } else {
                batch.add_rule("prerouting", &proxied);
            }
        }
        batch
    }
}

/// An IPv4 nftables table with all kinds of rules that the ring needs to pass packets on to other
/// nodes. It serves to probe the kernel's features, and matches no packet.
pub(crate) fn example_ring_table(name: &TableName) -> NftBatch {
    RingRuleInputs::example_with_all_rules().build_table(name, Family::Ipv4, CHECK_LIFETIME)
}

/// Builds a batch that tests whether the kernel supports the ring's rules: it adds a table with all
/// kinds of them, and removes it in the same transaction.
fn build_ring_rules_dry_run(family: Family) -> NftBatch {
    let name = TableName::new("chinthe_dry_run");
    let mut batch =
        RingRuleInputs::example_with_all_rules().build_table(&name, family, CHECK_LIFETIME);
    batch.add(Operation::RemoveTable, &Attributes::new());
    batch
}

/// Installs and renews the ring's nftables tables, which send copies of the packets of unknown
/// connections to the next node. Also checks that these copies leave the host.
pub(crate) struct RingRules {
    table: TableName,
    /// How long the ring's nftables rules apply without a renewal.
    lifetime: Duration,
    /// The state from which the ring's nftables tables were last built.
    installed: Option<RingRuleInputs>,
    /// The pending dumps of the sets `copied` and `sent`, which show whether copies of packets were
    /// made and whether any left the host.
    dumps: Vec<(Family, [PendingReply; 2])>,
    /// The kernel's pending reply to [`start_dry_run`](Self::start_dry_run), which shows whether it
    /// supports the ring's rules. `None` once it is read.
    dry_run: Option<PendingReply>,
    /// The dry run has shown that the kernel refuses the rules that pass packets on.
    pub(crate) is_reduced: bool,
}

impl RingRules {
    pub(crate) fn new(table: TableName, lifetime: Duration) -> Self {
        Self {
            table,
            lifetime,
            installed: None,
            dumps: Vec::new(),
            dry_run: None,
            is_reduced: false,
        }
    }

    /// Starts a dry run of the ring's rules, to see whether the kernel supports them.
    /// Does not wait. It runs at the guard's start, because loading the modules later would delay a
    /// takeover.
    pub(crate) fn start_dry_run(&mut self, keeper: &NftTableKeeper) {
        // Try IPv6 separately and ignore the result: a kernel without IPv6 can still drain the IPv4
        // addresses.
        keeper
            .requests
            .send(build_ring_rules_dry_run(Family::Ipv6).encode());
        let needed =
            encode_as_one_transaction(&[Family::Arp, Family::Ipv4].map(build_ring_rules_dry_run));
        self.dry_run = Some(keeper.requests.send(needed));
    }

    /// Whether the kernel has accepted the ring's nftables rules in the dry run. `None` until it
    /// has replied, and after the result was returned once.
    pub(crate) fn take_dry_run_result(&mut self) -> Option<io::Result<()>> {
        let result = self.dry_run.as_mut()?.take_if_ready()?;
        self.dry_run = None;
        self.is_reduced = result.is_err();
        Some(result.map(drop))
    }

    /// Builds the ring's nftables tables from `tables`, and lets `keeper` write them to the kernel.
    /// Returns false if the kernel has them already.
    pub(crate) fn install_if_changed(
        &mut self,
        tables: RingRuleInputs,
        keeper: &mut NftTableKeeper,
    ) -> bool {
        let is_refused = keeper
            .last_refusal(TableGroup::Main(OptionalKernelFeature::Ring))
            .is_some();
        let is_needed = FAMILIES
            .into_iter()
            .any(|family| tables.needs_table(family));
        // Unchanged rules are written again only if the kernel has refused them and they are
        // needed.
        if self.installed.as_ref() == Some(&tables) && !(is_refused && is_needed) {
            return false;
        }
        keeper.set_tables_and_spare_copies(OptionalKernelFeature::Ring, &self.table, |name| {
            FAMILIES
                .map(|family| tables.build_table(name, family, self.lifetime))
                .into()
        });
        self.installed = Some(tables);
        true
    }

    /// Renews the lifetime of the ring's tables, and updates the rules to `tables`. Does
    /// not wait for the kernel.
    pub(crate) fn renew_and_query_passed_on_packets(
        &mut self,
        tables: RingRuleInputs,
        keeper: &mut NftTableKeeper,
    ) {
        for family in [Family::Ipv4, Family::Ipv6] {
            if tables
                .addresses_of_family(family)
                .any(|address| address.ring.next.is_some())
            {
                let dump = |set| {
                    keeper
                        .requests
                        .send(set_elements_dump_request(family, &self.table, set))
                };
                self.dumps.push((family, ["copied", "sent"].map(dump)));
            }
        }
        if !self.install_if_changed(tables, keeper) {
            keeper.renew_table_lifetimes(OptionalKernelFeature::Ring);
        }
    }

    /// Reads the finished dumps of the nftables sets `copied` and `sent`, and reports to the
    /// guard's state machine whether the packets that were copied for the next node have left the
    /// host.
    pub(crate) fn report_if_passed_on_packets_went_out(&mut self, guard: &mut Guard) {
        let has_elements = |reply: io::Result<Vec<Vec<u8>>>| {
            Some(
                reply
                    .ok()?
                    .iter()
                    .any(|part| parse_element_keys(part).next().is_some()),
            )
        };
        self.dumps.retain_mut(|(family, [copied, sent])| {
            // `sent` was requested last, and the kernel answers in order. So when it has arrived,
            // both have.
            let Some(sent) = sent.take_if_ready() else {
                return true;
            };
            let has_copied = copied.take_if_ready().and_then(has_elements) == Some(true);
            if let Some(have_left) = has_elements(sent).filter(|left| *left || has_copied) {
                let is_ipv6 = *family == Family::Ipv6;
                guard.handle(GuardEvent::PassedOn { is_ipv6, have_left }, now());
            }
            false
        });
    }
}

/// Builds the ARP table that keeps other machines from learning that this node has the address of a
/// VIP which it doesn't hold.
fn build_arp_hiding_table(
    table: &TableName,
    tables: &RingRuleInputs,
    lifetime: Duration,
) -> NftBatch {
    let draining = &tables.draining;
    let mut batch = NftBatch::rewrite_of_rules(
        Family::Arp,
        table,
        "hides a VIP that this node has without holding it",
    );
    expire_rules_unless_renewed(&mut batch, lifetime);
    let address = IpVersion::IPV4.address;
    let vips = draining.iter().map(|(vip, _)| set_element(&vip.octets()));
    batch.add_non_expiring_set("draining", address, vips);
    let senders = draining
        .iter()
        .map(|(vip, sender)| map_element(&vip.octets(), &sender.octets()));
    batch.add_set("senders", address, Some(address));
    batch.add_elements("senders", senders);
    batch.add_filter_chain(
        "output",
        ARP_OUTPUT,
        0,
        "no ARP reply for the VIP, and no request from it",
    );
    let reply = NftRule::new().bytes_are(Header::Network, 6, &libc::ARPOP_REPLY.to_be_bytes());
    let sender = |rule: NftRule| rule.load(Header::Network, ARP_SENDER, 4, 0);
    batch.add_rule("output", &sender(reply).in_set("draining").drop());
    let request = if tables.is_reduced {
        // Reduced rules can't rewrite the sender, so they drop the request. The kernel repeats it
        // with another sender when the VIP is gone.
        sender(NftRule::new()).in_set("draining").drop()
    } else {
        sender(NftRule::new())
            .look_up_in_named_map("senders")
            .write_loaded_bytes_to_packet(Header::Network, ARP_SENDER, 4)
    };
    batch.add_rule("output", &request);
    batch
}

/// A rule that matches packets whose destination address is in `set`.
fn match_destination_in_set(version: IpVersion, set: &str) -> NftRule {
    version.load_destination(NftRule::new()).in_set(set)
}

/// A rule that matches Ethernet frames for another machine, which only cross a bridge of this one.
fn match_bridged_frame_for_other_host() -> NftRule {
    let ethernet = NftRule::new().meta_is(Meta::InputType, &libc::ARPHRD_ETHER.to_ne_bytes());
    ethernet.load(Header::Link, 0, 6, 0).not_in_set("own_macs")
}

/// A rule that keeps the packets of connections with NAT on this node, such as those of its
/// containers. Their sources are not translated yet, so no socket on any node fits them.
fn accept_natted_connections() -> NftRule {
    let translated = NftRule::new().ct_has(Ct::Status, IPS_NAT_MASK);
    translated
        .accept()
        .with_comment("this node translates the connection")
}

/// Continues `rule` for a packet from another machine, which has not arrived on `lo`.
fn only_not_from_loopback(rule: NftRule) -> NftRule {
    rule.load_meta(Meta::InputInterface, 0)
        .differs_from(&padded_interface_name("lo"))
}

/// Loads the packet's destination address and input interface, as a key for the sets `places` and
/// `admitted`.
fn load_destination_and_interface(version: IpVersion, rule: NftRule) -> NftRule {
    version
        .load_destination(rule)
        .load_meta(Meta::InputInterface, version.register_after_address())
}

/// Continues `rule` for a packet from an interface that the host's firewall may block: not the
/// VIP's own interface, and none on which the firewall has admitted a client of the VIP.
fn only_from_unadmitted_interface(version: IpVersion, rule: NftRule) -> NftRule {
    let elsewhere =
        load_destination_and_interface(version, only_not_from_loopback(rule)).not_in_set("places");
    load_destination_and_interface(version, elsewhere).not_in_set("admitted")
}

/// Continues `rule` for a packet whose TTL shows that the nodes are passing it around their ring,
/// and that it has not made a full circle yet.
fn only_with_ring_hops_left(version: IpVersion, rule: NftRule) -> NftRule {
    version.load_ttl(rule).within(&[LAST_TTL + 1], &TTL_RANGE.1)
}

/// Adds the chains that decide whether a packet stays on this node or is passed on to the next node
/// of the ring.
fn add_keep_or_pass_on_chains(batch: &mut NftBatch, version: IpVersion) {
    let is_back = |rule| {
        version
            .load_ttl(rule)
            .within(&TTL_RANGE.0, &[LAST_TTL])
            .with_comment("after a full circle")
    };
    let copy = NftRule::new().jump("copy");
    let pass_on = NftRule::new().jump("pass_on");
    let connection =
        NftRule::new().only_to_transparent_connection(version.family.into(), UNUSED_PORT);
    let keep = connection
        .jump("keep")
        .with_comment("tproxy only looks for a connection of the proxy");

    batch.add_chain(
        "pass_on",
        "copy to the next node and drop; without a next node, a client's packet stays",
    );
    batch.add_rules(
        "pass_on",
        &[
            copy.clone(),
            only_with_ring_hops_left(version, NftRule::new()).drop(),
        ],
    );

    batch.add_chain(
        "keep",
        "all but TIME_WAIT: the client may use that port again on another node",
    );
    let established = NftRule::new()
        .only_to_full_socket()
        .accept()
        .with_comment("an established connection");
    let half_open = NftRule::new()
        .only_to_socket_of_program()
        .accept()
        .with_comment("a half-open connection");
    batch.add_rules("keep", &[established.clone(), half_open]);

    batch.add_chain(
        "classify",
        "pass on the packets of proxied connections that this node doesn't have",
    );
    let doubted = is_back(match_destination_in_set(version, "doubted"))
        .drop()
        .with_comment("the ring has just changed: no reset yet");
    let listener = NftRule::new()
        .only_to_transparent_socket()
        .jump("pass_on")
        .with_comment("a listener of the proxy");
    batch.add_rules(
        "classify",
        &[
            keep.clone(),
            doubted,
            is_back(NftRule::new()).accept(),
            listener,
        ],
    );

    batch.add_chain(
        "share",
        "a packet that may be for any node stays, and the next one gets a copy",
    );
    let done = version
        .set_ttl(NftRule::new(), LAST_TTL)
        .accept()
        .with_comment("no second copy by the spare table");
    batch.add_rules("share", &[is_back(NftRule::new()).accept(), copy, done]);

    batch.add_chain(
        "unknown",
        "TCP repeats a packet that no node has a conntrack entry for",
    );
    batch.add_rules(
        "unknown",
        &[is_back(NftRule::new()).drop(), pass_on.clone()],
    );

    batch.add_chain(
        "unclaimed",
        "pass on the packets of connections that no program on this node has",
    );
    let to_decoy = NftRule::new()
        .only_tcp()
        .tproxy_to(tproxy_decoy_address(version));
    let rules = [
        keep,
        to_decoy
            .jump("pass_on")
            .with_comment("tproxy finds this listener only if there is no connection"),
        established,
        NftRule::new()
            .only_to_socket()
            .jump("share")
            .with_comment("half-open or in TIME_WAIT, which look alike"),
        pass_on,
    ];
    batch.add_rules("unclaimed", &rules);
}

/// Adds the ring's base chains, which hook into prerouting and input.
fn add_base_chains(
    batch: &mut NftBatch,
    version: IpVersion,
    has_conntrack: bool,
    lifetime: Duration,
) {
    let in_ring = match_destination_in_set(version, "passed_on");
    let own_check = version.load_ttl(
        in_ring
            .clone()
            .meta_is(Meta::InputInterface, &padded_interface_name("lo")),
    );
    let own_check = own_check.within(&[path_check::HOP_LIMIT], &[path_check::HOP_LIMIT_TO_NEXT]);
    let too_big = (0..).zip(version.too_big).fold(
        in_ring.clone().protocol_is(version.icmp),
        |rule, (at, byte)| rule.bytes_are(Header::Transport, at, &[*byte]),
    );
    batch.add_filter_chain(
        "prerouting",
        PREROUTING,
        BEFORE_CONNTRACK,
        "before conntrack: proxied connections",
    );
    let crossing = match_bridged_frame_for_other_host()
        .accept()
        .with_comment("the frame only crosses a bridge of this node");
    let rules = [
        crossing.clone(),
        own_check.jump("own_check"),
        only_not_from_loopback(version.load_source(NftRule::new()).in_set("passed_on"))
            .jump("check_reply"),
        only_not_from_loopback(in_ring.clone().only_syn()).jump("returned_check"),
        only_not_from_loopback(in_ring.clone().only_udp()).jump("returned_check"),
        only_from_unadmitted_interface(version, too_big.clone())
            .accept()
            .with_comment("only for this node: its firewall may block this interface"),
        too_big
            .clone()
            .jump("share")
            .with_comment("'packet too big' can reach any node"),
    ];
    batch.add_rules("prerouting", &rules);

    batch.add_filter_chain(
        "forwarded",
        PREROUTING,
        AFTER_CONNTRACK,
        "connections of forward = kernel",
    );
    let unknown = match_destination_in_set(version, "moved")
        .only_marked_unknown_connection()
        .jump("unknown");
    batch.add_rules(
        "forwarded",
        &[
            crossing.clone(),
            unknown.with_comment("the table inet chinthe has set the mark"),
        ],
    );

    // Match only packets that arrive on the VIP's own interface, as those of the ring do. Packets
    // from other networks are left alone, because this node may be their router.
    let on_its_interface = load_destination_and_interface(version, NftRule::new()).in_set("places");
    let from_client = version
        .load_ttl(in_ring.clone())
        .outside(&TTL_RANGE.0, &TTL_RANGE.1);
    batch.add_filter_chain(
        "late",
        PREROUTING,
        AFTER_DNAT,
        "after DNAT: packets that no service has taken",
    );
    let rules = [
        crossing,
        only_with_ring_hops_left(version, on_its_interface.clone())
            .only_tcp_with_ack_or_rst()
            .jump("unclaimed"),
        on_its_interface
            .only_to_another_host()
            .drop()
            .with_comment("the VIP has just left: no ICMP error or redirect"),
        from_client
            .only_tcp_with_ack_or_rst()
            .only_to_this_host()
            .jump("unclaimed"),
    ];
    if has_conntrack {
        batch.add_rule("late", &accept_natted_connections());
    }
    batch.add_rules("late", &rules);

    batch.add_filter_chain(
        "input",
        INPUT,
        AFTER_FIREWALL,
        "records where the host's firewall admits clients",
    );
    for admitted in [in_ring.clone().only_syn(), too_big] {
        batch.add_rule(
            "input",
            &load_destination_and_interface(version, admitted)
                .add_or_renew_in_set("admitted", ADMISSION_LIFETIME),
        );
    }

    let sent = version
        .load_destination(version.load_ttl(in_ring).within(&TTL_RANGE.0, &TTL_RANGE.1))
        .add_or_renew_in_set("sent", lifetime);
    batch.add_rule(
        "postrouting",
        &sent.with_comment("shows that the firewall lets the copies out"),
    );
}

/// Adds the chains for a bridge whose guests are clients of the VIP. Only a host that already uses
/// conntrack gets them, because they would switch it on. `proxied` is the rule for the proxy's
/// connections.
///
/// The replies of another node to a guest cross the bridge. A stateful firewall drops them unless
/// conntrack has also seen the guest's packets, so these are passed on only after conntrack. And
/// Docker's DNAT takes every frame for a local address, which a hidden VIP is.
fn add_bridge_chains(batch: &mut NftBatch, version: IpVersion, proxied: NftRule) {
    batch.add_filter_chain(
        "tracked",
        PREROUTING,
        FIRST_AFTER_CONNTRACK,
        "after conntrack: proxied connections",
    );
    batch.add_rules(
        "tracked",
        &[
            match_bridged_frame_for_other_host().accept(),
            accept_natted_connections(),
            proxied,
        ],
    );
    let hook = batch.hook(PREROUTING, FIRST_AFTER_CONNTRACK);
    batch.add_base_chain(
        "guests",
        "nat",
        &hook,
        "no DNAT for frames that cross to the holder",
    );
    let to_holder = version
        .load_destination(match_bridged_frame_for_other_host())
        .in_set("hidden");
    batch.add_rule("guests", &to_holder.dnat_to_same_destination(version));
}

/// Adds the chains that suppress replies of this node: TCP resets while another node may have the
/// connection, and echo replies and neighbour advertisements for a VIP that it doesn't hold.
fn add_reply_suppression_chains(batch: &mut NftBatch, version: IpVersion) {
    batch.add_filter_chain(
        "postrouting",
        POSTROUTING,
        AFTER_FIREWALL,
        "after the host's firewall",
    );
    let reset = version
        .load_source(NftRule::new().only_reset_without_ack())
        .in_set("doubted");
    batch.add_rule(
        "postrouting",
        &reset
            .drop()
            .with_comment("a silent node may have this connection"),
    );

    batch.add_filter_chain(
        "output",
        OUTPUT,
        AFTER_FIREWALL,
        "hides a VIP that this node has without holding it",
    );
    let from_hidden = version
        .load_source(NftRule::new())
        .in_set("hidden")
        .protocol_is(version.icmp);
    let echo_reply = from_hidden
        .clone()
        .bytes_are(Header::Transport, 0, &[version.echo_reply]);
    let on_link = version.load_source(echo_reply).in_set("on_link");
    let to_network = on_link
        .load_meta(Meta::OutputInterface, 0)
        .differs_from(&padded_interface_name("lo"));
    batch.add_rule(
        "output",
        &to_network
            .drop()
            .with_comment("other nodes would take this one for a holder"),
    );
    if !version.is_ipv4() {
        let advertisement = from_hidden.bytes_are(Header::Transport, 0, &NEIGHBOUR_ADVERTISEMENT);
        batch.add_rule(
            "output",
            &advertisement
                .drop()
                .with_comment("only the holder answers for the VIP"),
        );
    }
}

/// Adds the chains that keep new clients away from the programs that may serve only on a VIP's
/// holder, while this node has the VIP's address without holding it. Such clients run on the node
/// or in its containers, or have a stale entry in their ARP cache. The chains run before DNAT, so
/// they also cover the published ports of containers.
fn add_holder_only_port_chains(batch: &mut NftBatch, version: IpVersion, served: &[ServedPorts]) {
    batch.add_chain("served", "the ports of services, and local_ports");
    for ports in served
        .iter()
        .filter(|ports| version.is_version_of(ports.first.ip()))
    {
        let transport = NftRule::new().protocol_is(ports.transport.number());
        batch.add_rule(
            "served",
            &version.only_to_ports(transport.clone(), ports).accept(),
        );
        if ports.transport == Transport::Udp {
            let from_vip = version.load_source(transport).in_set("closed");
            let reply = from_vip.port_is_within(SOURCE_PORT, ports).accept();
            batch.add_rule(
                "served",
                &reply.with_comment("a reply to a client on this node"),
            );
        }
    }
    let datagram = version
        .load_destination(match_destination_in_set(version, "closed").only_udp())
        .in_set("on_link");
    let clients = [
        match_destination_in_set(version, "closed").only_first_syn(),
        datagram,
    ];
    let served = NftRule::new().jump("served");
    // The rules outlast the addresses by a moment, in which own clients reach the holder again.
    let local = NftRule::new().only_to_this_host();
    let refusals = [
        local.clone().only_tcp().reject(),
        local.reject_by_icmp(version),
    ];
    let stale = [
        version
            .load_destination(NftRule::new())
            .not_in_set("on_link"),
        load_destination_and_interface(version, NftRule::new()).in_set("places"),
    ];
    let stale = stale.map(|rule| {
        rule.drop()
            .with_comment("the next attempt reaches the holder")
    });
    let comment = "only the holder serves the other ports";
    batch.add_chain("closed", comment);
    // With `br_netfilter`, the replies of the spread check get here before their own rule.
    let check = NftRule::new()
        .only_udp()
        .destination_port_is(spread_check::PORT);
    batch.add_rules(
        "closed",
        &[
            match_bridged_frame_for_other_host().accept(),
            check.accept(),
            served.clone(),
        ],
    );
    batch.add_rules("closed", &stale);
    batch.add_chain("own_closed", comment);
    batch.add_rule("own_closed", &served);
    for (base, hook, closed) in [
        ("clients", PREROUTING, "closed"),
        ("own_clients", OUTPUT, "own_closed"),
    ] {
        batch.add_rules(closed, &refusals);
        batch.add_filter_chain(base, hook, AFTER_CONNTRACK, "new clients of a hidden VIP");
        batch.add_rules(base, &clients.clone().map(|client| client.jump(closed)));
    }
}

/// Adds the chains that send this node's path checks out although it has the VIP's address itself,
/// and let their replies in.
fn add_path_check_chains(batch: &mut NftBatch, version: IpVersion) {
    let (kind, length) = version.connection_key_type();
    let key = (kind << 6 | TYPE_PROTOCOL, length + 4);
    batch.add_dynamic_set("checks", key, None);
    // A key of the set `checks` has the address and port of the check's socket, then those of the
    // service, then the protocol. In a reply, source and destination are swapped.

    let reply = version.load_source_and_port(
        version.load_destination_and_port(NftRule::new(), 0),
        length / 8,
    );
    let with_protocol = |ends: NftRule| ends.load_meta(Meta::IpProtocol, length / 4);
    let deliver = |ends| {
        let running = with_protocol(ends).in_set("checks").only_to_this_host();
        version
            .load_destination(running)
            .dup_towards_loaded_address()
            .drop()
    };

    let with_ttl = |ttl| version.load_ttl(NftRule::new()).within(&[ttl], &[ttl]);
    let far_away = octets(spread_check::foreign_address(version.any_address()));
    batch.add_chain(
        "own_check",
        "this node's path check has to leave, although the VIP is a local address",
    );
    let rules = [
        with_protocol(version.load_connection(NftRule::new()))
            .add_or_renew_in_set("checks", CHECK_LIFETIME),
        with_ttl(path_check::HOP_LIMIT_TO_NEXT).jump("copy"),
        with_ttl(path_check::HOP_LIMIT)
            .load_bytes(&far_away)
            .dup_towards_loaded_address()
            .with_comment("along the default route"),
        NftRule::new().drop(),
    ];
    batch.add_rules("own_check", &rules);

    batch.add_chain(
        "check_reply",
        "a reply to a running check has a local source, so it enters through lo",
    );
    batch.add_rule("check_reply", &deliver(reply));

    // Admit only a SYN or the exact datagram of a UDP path check, so that a stranger who guesses a
    // check's port gets nothing else to the service. A SYN alone opens no connection, and the proxy
    // itself answers that datagram. The TTL has to be below that of a new check, or the copy would
    // be sent out again.
    let returned = version
        .load_ttl(NftRule::new())
        .outside(&[path_check::HOP_LIMIT], &[u8::MAX]);
    let udp_length = UDP_HEADER as u16 + path_check::QUESTION.len() as u16;
    let datagram = returned.clone().only_udp();
    let datagram = datagram.bytes_are(Header::Transport, 4, &udp_length.to_be_bytes());
    // Compare the payload in pieces, because one nftables comparison takes at most 16 bytes.
    let parts = (UDP_HEADER..)
        .step_by(16)
        .zip(path_check::QUESTION.chunks(16));
    let datagram = parts.fold(datagram, |rule, (offset, part)| {
        rule.bytes_are(Header::Transport, offset, part)
    });
    batch.add_chain(
        "returned_check",
        "the router has sent a running check back to this node",
    );
    for check in [returned.only_syn(), datagram] {
        batch.add_rule("returned_check", &deliver(version.load_connection(check)));
    }
}

fn add_ring_address_sets(
    batch: &mut NftBatch,
    version: IpVersion,
    addresses: &[&RingAddress],
    rings: &AddressesByNextNode,
) {
    let mut add = |name, has: fn(&RingAddress) -> bool| {
        let vips = version.address_set_elements(
            addresses
                .iter()
                .filter(|address| has(address))
                .map(|address| address.vip),
        );
        batch.add_non_expiring_set(name, version.address, vips);
    };
    add("moved", |_| true);
    add("passed_on", |address| address.ring.next.is_some());
    add("doubted", |address| address.ring.is_in_doubt);
    add("hidden", |address| address.is_hidden);
    add("closed", |address| address.is_closed);
    add("on_link", |address| {
        address.interface_name != padded_interface_name(TUNNEL)
    });
    let (kind, length) = version.address;
    let place = (kind << 6 | TYPE_INTERFACE_NAME, length + 16);
    batch.add_dynamic_set("admitted", place, None);
    let places = addresses
        .iter()
        .map(|address| set_element(&[&octets(address.vip)[..], &address.interface_name].concat()));
    batch.add_non_expiring_set("places", place, places);
    for set in ["sent", "copied"] {
        batch.add_dynamic_set(set, version.address, None);
    }
    for (number, addresses) in rings.values().enumerate() {
        let vips = version.address_set_elements(addresses.iter().map(|(vip, _)| *vip));
        batch.add_non_expiring_set(&format!("ring{number}"), version.address, vips);
    }
}

/// Adds the chain `copy`, which sends a copy of the packet to the next node. The kernel subtracts
/// one from its TTL.
fn add_copy_to_next_node_chain(
    batch: &mut NftBatch,
    version: IpVersion,
    rings: &AddressesByNextNode,
    lifetime: Duration,
) {
    batch.add_chain(
        "copy",
        "send a copy to the next node of the ring; the TTL counts the steps",
    );
    let broadcast = NftRule::new()
        .load_meta(Meta::PacketType, 0)
        .differs_from(&[libc::PACKET_HOST]);
    batch.add_rule(
        "copy",
        &broadcast
            .drop()
            .with_comment("each node would start a circle"),
    );
    let forged =
        only_from_unadmitted_interface(version, NftRule::new()).only_without_reverse_path();
    batch.add_rule(
        "copy",
        &forged
            .drop()
            .with_comment("a forged source from another network"),
    );
    for (number, (&(next, steps), addresses)) in rings.iter().enumerate() {
        let to_vip = || match_destination_in_set(version, &format!("ring{number}"));
        let from_client = version
            .load_ttl(to_vip())
            .outside(&TTL_RANGE.0, &[initial_ttl_for_ring_hops(steps)]);
        batch.add_rule(
            "copy",
            &version
                .set_ttl(from_client, initial_ttl_for_ring_hops(steps))
                .with_comment("one full circle at most"),
        );

        let interfaces = batch.add_interface_map(version, addresses.iter().copied());
        let interface = version.register_after_address();
        let counted = version
            .load_destination(to_vip())
            .add_or_renew_in_set("copied", lifetime);
        let hop = counted.load_bytes(&octets(synthetic_next_hop_address(addresses[0].0, next)));
        let hop = hop.load(
            Header::Network,
            version.destination_offset,
            version.address.1,
            interface,
        );
        let copy = hop
            .look_up_in_anonymous_map(interfaces, interface)
            .dup_to_neighbour(interface);
        batch.add_rule(
            "copy",
            &copy.with_comment(
                "the address stands for the next node's MAC address: see ip neighbour",
            ),
        );
    }
}

/// A made-up next-hop address for the machine with this MAC address, of the same IP version as
/// `vip`. The `dup` expression needs an IP address, and the machine may have none on the VIP's
/// network. The address is reserved (RFC 1112 section 4) or link-local (RFC 4291 appendix A), and
/// never appears in a packet.
pub(crate) fn synthetic_next_hop_address(
    vip: IpAddr,
    Mac([m0, m1, m2, m3, m4, m5]): Mac,
) -> IpAddr {
    match vip {
        IpAddr::V4(_) => [254, m0 ^ m3, m1 ^ m4, m2 ^ m5].into(),
        IpAddr::V6(_) => [
            0xfe,
            0x80,
            0,
            0,
            0,
            0,
            0,
            0,
            m0 ^ 2,
            m1,
            m2,
            0xff,
            0xfe,
            m3,
            m4,
            m5,
        ]
        .into(),
    }
}
