//! Open connections at a planned move of a VIP: the old holder keeps them until they end.
//!
//! The clients' packets reach the new holder. It does not have these connections, and passes their packets on. The answers leave
//! the old holder directly. Meanwhile the VIP is *draining* on the old holder: its kernel has the addresses on the loopback interface.
//!
//! ```text
//!             packets ┌────────────┐ those of unknown connections ┌────────────────────────┐
//!   client ─────────> │ new holder │ ───────────────────────────> │ old holder, VIP on `lo`│
//!      ^              └────────────┘                              └───────────┬────────────┘
//!      └───────────────────────────────── answers ────────────────────────────┘
//! ```
//!
//! No other machine may learn that the old holder still has an IPv4 address. So the kernel drops its ARP replies for it, and
//! its own ARP requests name another sender. IPv6 addresses of the loopback interface are not announced anyway.
//!
//! After several moves a VIP can have several old holders. Each gets a copy of the packet, and those without the connection drop it.
//! A very low time to live marks the copies, so that none is passed on twice.
//!
//! The rules recognize the proxy's sockets by the option `IP_TRANSPARENT`, which `Launcher::bind` sets.
//!
//! With `forward = "kernel"` the new holder knows all connections except those that began just before the move. The forwarder's rules mark
//! their packets, and the old holder forwards these until the connection is replicated.
//!
//! Packets and copies still arrive for a moment after the addresses are gone. A node with `ip_forward = 1` would send them back to the
//! network, and an ICMP error or redirect to the client. So the rules stay a little longer, and drop these packets.
//!
//! The copies pass the host's output chains without connection tracking, so a firewall can drop them. The rules record whether
//! copies are made, and whether any leave.
//!
//! There are tables for ARP, IPv4 and IPv6, each with a [spare table](TableName::spare) that has the same rules. If the guard dies, their
//! elements expire after some seconds.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::netlink::NETFILTER;

use super::address::LOOPBACK;
use super::requests::{PendingAnswer, Requests};
use crate::netlink::nf_tables::{
    Batch, Family, Key, NFT_SET_EVAL, NFT_SET_TIMEOUT, Operation, TYPE_INTEGER, TYPE_INTERFACE_NAME,
    TYPE_IPV4, TYPE_IPV6, TableName, element, encode_together, keys, list_elements, pair,
};
use crate::netlink::rule::{Header, Meta, Rule, Verdict, interface_name};
use crate::netlink::{Answer, Attributes, adopt_socket, octets};
use chinthe_core::Mac;
use chinthe_core::guard::OldHolders;

/// The kernel's hooks: before the search for a route, and ARP from this machine.
const ARRIVAL: u32 = 0;
const ARP_OUTPUT: u32 = 1;
/// The last hook of an IP packet, and a priority after those of firewalls.
const DEPARTURE: (u32, i32) = (4, 1000);
/// Before connection tracking, which would follow connections that are not this node's.
const BEFORE_TRACKING: i32 = -310;
/// After the forwarder's rules have marked unknown packets, and before they choose a backend.
const AFTER_TRACKING: i32 = -140;
/// After the forwarder's rules have given their packets another target.
const AFTER_TRANSLATION: i32 = -90;

/// The families of the tables.
pub(super) const FAMILIES: [Family; 3] = [Family::Arp, Family::Ipv4, Family::Ipv6];

const ARP_REPLY: [u8; 2] = [0, 2];
/// Where an ARP packet has the sender's IP address (RFC 826).
const ARP_SENDER: u32 = 14;
const TCP: [u8; 1] = [6];
/// Where the TCP header has its flags.
const TCP_FLAGS: u32 = 13;
const SYN: [u8; 1] = [0x02];

/// The time to live with which a copy arrives if it is the only one. A node without the connection answers with a reset.
const ONLY_COPY: u8 = 2;
/// The time to live of one of several copies. A node without the connection drops it.
const ONE_OF_SEVERAL: u8 = 1;
/// The time to live of a copy of a service with `forward = "kernel"`. A node without the connection drops it.
const TO_FORWARD: u8 = 3;
/// The time to live with which that copy continues to the client or the backend.
const USUAL_TTL: u8 = 64;
/// One of these bits is set in the time to live of a client's own packet.
const NOT_A_COPY: [u8; 1] = [0xfc];
/// The kernel's search for a connection also tries a listener. It gets this TCP port for that, where it finds none.
const UNUSED_PORT: u16 = 7780;

/// The content of the rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Moves {
    /// The IPv4 addresses that drain here, each with the sender that ARP requests name instead.
    pub(super) draining: Vec<(Ipv4Addr, Ipv4Addr)>,
    pub(super) addresses: Vec<MovedAddress>,
}

/// An address of a VIP that drains, here or on other nodes, or that has just left this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MovedAddress {
    pub(super) vip: IpAddr,
    pub(super) old_holders: OldHolders,
    /// The number of the VIP's interface on this node.
    pub(super) interface: u32,
    pub(super) interface_name: [u8; 16],
}

impl Moves {
    /// An example with all kinds of rules, which matches no packet.
    fn example() -> Self {
        let nowhere = Ipv4Addr::UNSPECIFIED;
        let old_holders = OldHolders::new(&[Mac::default(); 2]);
        let addresses = [nowhere.into(), Ipv6Addr::UNSPECIFIED.into()];
        Self {
            draining: vec![(nowhere, nowhere)],
            addresses: addresses
                .map(|vip| MovedAddress {
                    vip,
                    old_holders,
                    interface: LOOPBACK,
                    interface_name: interface_name("lo"),
                })
                .into(),
        }
    }

    fn addresses_in(&self, family: Family) -> impl Iterator<Item = &MovedAddress> {
        self.addresses.iter().filter(move |moved| moved.vip.is_ipv6() == (family == Family::Ipv6))
    }

    fn has_table(&self, family: Family) -> bool {
        if family == Family::Arp {
            !self.draining.is_empty()
        } else {
            self.addresses_in(family).next().is_some()
        }
    }

    /// Whether the moves need the table of this family. A kernel without a family also refuses the removal of its table, and the
    /// [`example`](Self::example) has to pass on a kernel without IPv6.
    fn needs_table(&self, family: Family) -> bool {
        if family == Family::Ipv6 {
            self.addresses_in(family).any(|moved| !moved.vip.is_unspecified())
        } else {
            self.has_table(family)
        }
    }

    /// Rewrites the table of a family, or removes it if it is not needed.
    fn table(&self, name: &TableName, family: Family, lifetime: Duration) -> Batch {
        match family {
            _ if !self.has_table(family) => Batch::removal(family, name),
            Family::Arp => arp_table(name, &self.draining, lifetime),
            _ => ip_table(name, family, self, lifetime),
        }
    }
}

/// The rules in the kernel.
pub(super) struct MoveRules {
    table: TableName,
    /// How long the rules apply without a renewal.
    lifetime: Duration,
    requests: Requests,
    /// `None` if the state of the kernel is unknown.
    installed: Option<Moves>,
    /// The answers to renewals that the kernel has not finished, or that were not read yet.
    renewals: Vec<PendingAnswer>,
    /// The requests for the sets `copied` and `sent` that were not read yet.
    listings: Vec<(Family, [PendingAnswer; 2])>,
    /// For IPv4 and IPv6: the number of renewals that found copies, since the last one that found a sent copy.
    misses: [u32; 2],
    /// False if [`try_out`](Self::try_out) has failed.
    is_supported: bool,
}

impl MoveRules {
    /// Opens the connection to the kernel. `spare_owner` is the socket for the spare tables.
    pub(super) fn open(
        table: TableName,
        lifetime: Duration,
        spare_owner: Option<OwnedFd>,
    ) -> io::Result<Self> {
        let spare_owner = spare_owner.and_then(|socket| adopt_socket(socket).ok());
        let requests = Requests::start_with_spare("moves", Some(NETFILTER), spare_owner)?;
        Ok(Self {
            table,
            lifetime,
            requests,
            installed: None,
            renewals: Vec::new(),
            listings: Vec::new(),
            misses: [0; 2],
            is_supported: true,
        })
    }

    /// The port that the kernel names in its reports of these rules' own changes.
    pub(super) fn port(&self) -> u32 {
        self.requests.port()
    }

    /// Checks whether the kernel has all that the rules need. Runs at the start, because loading modules would delay a takeover.
    /// The rules for `moves` are in force meanwhile and afterwards.
    pub(super) async fn try_out(&mut self, moves: Moves) -> io::Result<()> {
        let mut example = Moves::example();
        example.addresses.extend(&moves.addresses);
        let result = self.replace(example).await;
        self.is_supported = result.is_ok();
        result.and(self.replace(if self.is_supported { moves } else { Moves::default() }).await)
    }

    pub(super) fn is_supported(&self) -> bool {
        self.is_supported
    }

    /// Replaces the rules if they have changed. The kernel follows them when this returns.
    pub(super) async fn replace(&mut self, moves: Moves) -> io::Result<()> {
        if self.installed.as_ref() == Some(&moves) {
            return Ok(());
        }
        self.renewals.clear();
        let answer = self.send(&moves);
        self.installed = None;
        if let Some(answer) = answer
            && answer.wait().await.and_then(Answer::accepted).is_err()
        {
            for family in FAMILIES {
                let replacement = self
                    .requests
                    .send(moves.table(&self.table, family, self.lifetime).after_removal().encode());
                if moves.needs_table(family) {
                    replacement.wait().await?.accepted()?;
                }
            }
        }
        self.installed = Some(moves);
        Ok(())
    }

    /// Keeps the rules in force, and adapts them. Does not wait for the kernel.
    pub(super) fn renew(&mut self, moves: Moves) {
        for family in [Family::Ipv4, Family::Ipv6] {
            // The renewal empties both sets.
            if moves.addresses_in(family).any(|moved| moved.old_holders.macs().next().is_some()) {
                let list = |set| self.requests.send(list_elements(family, &self.table, set));
                self.listings.push((family, ["copied", "sent"].map(list)));
            }
        }
        let answer = self.send(&moves);
        self.renewals.extend(answer);
        self.installed = Some(moves);
    }

    /// Whether the kernel has refused a renewal since the last call.
    pub(super) fn has_refused_renewal(&mut self) -> bool {
        let mut is_refused = false;
        self.renewals.retain_mut(|renewal| {
            renewal.take().map(|answer| is_refused |= answer.and_then(Answer::accepted).is_err()).is_none()
        });
        is_refused
    }

    /// Whether a renewal since the last call has found that the host's firewall drops the copies for old holders.
    pub(super) fn has_dropped_copies(&mut self) -> bool {
        let before = self.misses;
        let has_elements = |answer: io::Result<Answer>| {
            Some(answer.and_then(Answer::accepted).ok()?.iter().any(|part| keys(part).next().is_some()))
        };
        self.listings.retain_mut(|(family, [copied, sent])| {
            let misses = &mut self.misses[usize::from(*family == Family::Ipv6)];
            // The kernel answers in the order of the requests.
            let Some(sent) = sent.take() else { return true };
            match (copied.take().and_then(has_elements), has_elements(sent)) {
                (_, Some(true)) => *misses = 0,
                (Some(true), Some(false)) => *misses = misses.saturating_add(1),
                _ => {}
            }
            false
        });
        // One miss can be a copy that was on its way while the sets were emptied.
        self.misses.into_iter().zip(before).any(|(misses, before)| misses > before.max(1))
    }

    /// Lets the next change write all tables, because the kernel may have other ones.
    pub(super) fn mark_as_unknown(&mut self) {
        self.installed = None;
    }

    /// Waits until the kernel has carried out all requests.
    pub(super) async fn finish(&self) {
        // The requests are carried out in their order, and this one changes nothing.
        let _ = self.requests.send(list_elements(Family::Arp, &self.table, "draining")).wait().await;
    }

    /// Removes the tables of the forwarder. Does not wait for the kernel.
    pub(super) fn remove_forwarding(&self) {
        for table in [&self.table, &self.table.spare()] {
            self.requests.send(Batch::removal(Family::Inet, table).encode());
        }
    }

    /// Rewrites the tables that are needed, and removes the others. Returns the answer that matters, if there is one.
    fn send(&self, moves: &Moves) -> Option<PendingAnswer> {
        let installed = self.installed.as_ref();
        let changed = FAMILIES
            .into_iter()
            .filter(|family| moves.has_table(*family) || installed.is_none_or(|old| old.has_table(*family)));
        // The kernel may lack the other families, so each of them gets a request of its own.
        let (needed, others): (Vec<Family>, Vec<Family>) = changed.partition(|family| {
            moves.needs_table(*family) || installed.is_some_and(|old| old.needs_table(*family))
        });
        let send = |table: &TableName, families: &[Family]| {
            let tables: Vec<Batch> =
                families.iter().map(|family| moves.table(table, *family, self.lifetime)).collect();
            (!tables.is_empty()).then(|| self.requests.send_on(table.is_spare(), encode_together(&tables)))
        };
        let answer = send(&self.table, &needed);
        // The rules work without spare tables, which an old kernel refuses.
        let spare = self.table.spare();
        send(&spare, &needed);
        for family in others {
            send(&self.table, &[family]);
            send(&spare, &[family]);
        }
        answer
    }
}

/// The table that keeps other machines from learning that this one has a VIP.
fn arp_table(table: &TableName, draining: &[(Ipv4Addr, Ipv4Addr)], lifetime: Duration) -> Batch {
    let mut batch = Batch::rewrite(Family::Arp, table);
    let address = (TYPE_IPV4, 4);
    add_set(
        &mut batch,
        lifetime,
        "draining",
        address,
        None,
        draining.iter().map(|(vip, _)| element(&vip.octets())),
    );
    let senders = draining.iter().map(|(vip, sender)| pair(&vip.octets(), &sender.octets()));
    add_set(&mut batch, lifetime, "senders", address, Some(address), senders);
    batch.add_base_chain("output", "filter", &batch.hook(ARP_OUTPUT, 0));
    let reply = Rule::new().bytes_are(Header::Network, 6, &ARP_REPLY);
    let sender = |rule: Rule| rule.load(Header::Network, ARP_SENDER, 4, 0);
    batch.add_rule("output", &sender(reply).in_set("draining").verdict(Verdict::Drop));
    batch.add_rule("output", &sender(Rule::new()).look_up("senders").store(Header::Network, ARP_SENDER, 4));
    batch
}

/// The table that passes packets on to the old holders of VIPs.
fn ip_table(table: &TableName, family: Family, moves: &Moves, lifetime: Duration) -> Batch {
    let is_ipv6 = family == Family::Ipv6;
    let addresses = || moves.addresses_in(family);
    let most_copies = addresses().map(|moved| moved.old_holders.macs().count()).max().unwrap_or(0);
    let (family_number, kind, length, target_offset, ttl_offset) =
        if is_ipv6 { (10, TYPE_IPV6, 16, 24, 7) } else { (2, TYPE_IPV4, 4, 16, 8) };
    let target = || Rule::new().load(Header::Network, target_offset, length, 0);
    let tcp = || Rule::new().meta_is(Meta::IpProtocol, &TCP);
    // The kernel subtracts one when it sends a copy.
    let mark = |rule: Rule, ttl: u8| rule.load_bytes(&[ttl + 1]).store(Header::Network, ttl_offset, 1);
    let from_client =
        || target().in_set("passed_on").load(Header::Network, ttl_offset, 1, 0).has_any(&NOT_A_COPY);

    let mut batch = Batch::rewrite(family, table);
    let address = (kind, length);
    for (name, old_holders) in [("moved", 0), ("passed_on", 1), ("passed_to_several", 2)] {
        let vips = addresses().filter(|moved| moved.old_holders.macs().count() >= old_holders);
        add_set(&mut batch, lifetime, name, address, None, vips.map(|moved| element(&octets(moved.vip))));
    }
    let places = addresses().map(|moved| element(&[&octets(moved.vip)[..], &moved.interface_name].concat()));
    add_set(&mut batch, lifetime, "places", (kind << 6 | TYPE_INTERFACE_NAME, length + 16), None, places);

    for set in ["sent", "copied"] {
        batch.add_set(set, NFT_SET_TIMEOUT | NFT_SET_EVAL, address, None);
    }
    batch.add_base_chain("departure", "filter", &batch.hook(DEPARTURE.0, DEPARTURE.1));
    let copy = target().in_set("passed_on").load(Header::Network, ttl_offset, 1, 0).has_none(&NOT_A_COPY);
    let sent = copy.load(Header::Network, target_offset, length, 0).renew_in("sent", lifetime);
    batch.add_rule("departure", &sent);

    batch.add_chain("copy");
    batch.add_rule("copy", &target().renew_in("copied", lifetime));
    // The register behind an address.
    let interface = length / 4;
    let interfaces: Vec<_> =
        addresses().map(|moved| pair(&octets(moved.vip), &moved.interface.to_ne_bytes())).collect();
    for copy in 0..most_copies {
        let name = format!("old_holder{copy}");
        add_set(
            &mut batch,
            lifetime,
            &name,
            address,
            Some(address),
            addresses().filter_map(|moved| moved.old_holder(copy)),
        );
        let hop = target().look_up(&name).load(Header::Network, target_offset, length, interface);
        // In a map with a name, nft(8) would show the interfaces' names, which it can't read before they exist.
        let interfaces = batch.add_anonymous_map(Key::Address(kind, length), (TYPE_INTEGER, 4), &interfaces);
        batch.add_rule("copy", &hop.look_up_in(interfaces, interface).copy_to_neighbour(interface));
    }

    batch.add_chain("pass_on");
    batch.add_rule("pass_on", &mark(Rule::new(), ONLY_COPY));
    batch.add_rule("pass_on", &mark(target().in_set("passed_to_several"), ONE_OF_SEVERAL));
    batch.add_rule("pass_on", &Rule::new().verdict(Verdict::Jump("copy")));
    batch.add_rule("pass_on", &Rule::new().verdict(Verdict::Drop));

    batch.add_chain("keep");
    batch.add_rule("keep", &Rule::new().only_to_full_socket().verdict(Verdict::Accept));
    // The socket here may be in TIME_WAIT, while the client uses the same port for a newer connection on an old holder.
    batch.add_rule("keep", &mark(from_client(), ONE_OF_SEVERAL).verdict(Verdict::Jump("copy")));
    batch.add_rule("keep", &Rule::new().verdict(Verdict::Accept));

    batch.add_chain("classify");
    let has_connection = tcp().only_to_transparent_connection(family_number, UNUSED_PORT);
    batch.add_rule("classify", &has_connection.verdict(Verdict::Jump("keep")));
    let for_another_node = Rule::new().bytes_are(Header::Network, ttl_offset, &[ONE_OF_SEVERAL]);
    batch.add_rule("classify", &for_another_node.verdict(Verdict::Drop));
    // This node has no such connection, so a transparent socket is the listener of a proxied service.
    batch.add_rule("classify", &from_client().only_to_transparent_socket().verdict(Verdict::Jump("pass_on")));

    batch.add_base_chain("arrival", "filter", &batch.hook(ARRIVAL, BEFORE_TRACKING));
    // A packet with SYN begins a connection, which belongs to this node.
    let to_vip = target().in_set("moved").meta_is(Meta::IpProtocol, &TCP);
    batch.add_rule(
        "arrival",
        &to_vip.load(Header::Transport, TCP_FLAGS, 1, 0).has_none(&SYN).verdict(Verdict::Jump("classify")),
    );

    batch.add_chain("unknown");
    batch.add_rule("unknown", &mark(from_client(), TO_FORWARD).verdict(Verdict::Jump("copy")));
    // Drops the original, which has the changed time to live, too.
    let original = Rule::new().bytes_are(Header::Network, ttl_offset, &[TO_FORWARD + 1]);
    batch.add_rule("unknown", &original.verdict(Verdict::Drop));
    let to_forward = || target().in_set("moved").bytes_are(Header::Network, ttl_offset, &[TO_FORWARD]);
    batch.add_rule("unknown", &to_forward().verdict(Verdict::Drop));

    batch.add_base_chain("forwarded", "filter", &batch.hook(ARRIVAL, AFTER_TRACKING));
    batch
        .add_rule("forwarded", &target().in_set("moved").only_if_unknown().verdict(Verdict::Jump("unknown")));
    let known = to_forward().load_bytes(&[USUAL_TTL]);
    let known = if is_ipv6 {
        known.store(Header::Network, ttl_offset, 1)
    } else {
        known.store_with_checksum(ttl_offset, 1)
    };
    batch.add_rule("forwarded", &known);

    // Packets from other networks pass: this node may be their router.
    batch.add_base_chain("late", "filter", &batch.hook(ARRIVAL, AFTER_TRANSLATION));
    let from_its_network = target().load_meta(Meta::InputInterface, interface).in_set("places");
    batch.add_rule("late", &from_its_network.only_to_another_host().verdict(Verdict::Drop));
    batch
}

/// Adds a set or a map whose elements expire.
fn add_set(
    batch: &mut Batch,
    lifetime: Duration,
    name: &str,
    key: (u32, u32),
    value: Option<(u32, u32)>,
    elements: impl Iterator<Item = Attributes>,
) {
    batch.add_set(name, NFT_SET_TIMEOUT, key, value);
    let elements: Vec<_> = elements.map(|element| element.duration(4, lifetime)).collect();
    batch.change_elements(Operation::AddElements, name, &elements);
}

impl MovedAddress {
    /// The element of a map that leads to one of the old holders, if there are that many.
    fn old_holder(&self, index: usize) -> Option<Attributes> {
        let hop = next_hop(self.vip, self.old_holders.macs().nth(index)?);
        Some(pair(&octets(self.vip), &octets(hop)))
    }
}

/// An address of the IP version of `vip` that stands for a machine. The rules need one, and the machine may have none on the VIP's
/// network. It is reserved (RFC 1112 section 4) or link-local (RFC 4291 appendix A), and never appears in a packet.
pub(super) fn next_hop(vip: IpAddr, Mac(mac): Mac) -> IpAddr {
    match vip {
        IpAddr::V4(_) => [254, mac[0] ^ mac[3], mac[1] ^ mac[4], mac[2] ^ mac[5]].into(),
        IpAddr::V6(_) => {
            [0xfe, 0x80, 0, 0, 0, 0, 0, 0, mac[0] ^ 2, mac[1], mac[2], 0xff, 0xfe, mac[3], mac[4], mac[5]]
                .into()
        }
    }
}
