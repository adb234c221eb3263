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
//! There are tables for ARP, IPv4 and IPv6. If the guard dies, their elements expire after some seconds.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use rustix::net::netlink::NETFILTER;

use super::address::LOOPBACK;
use super::protocol::OldHolders;
use super::requests::{PendingAnswer, Requests};
use crate::core::Mac;
use crate::netlink::nf_tables::{Batch, Family, Operation, element};
use crate::netlink::rule::{Header, Meta, Rule, Verdict};
use crate::netlink::{Attributes, octets};

/// How long the kernel follows the rules without a renewal.
const LIFETIME: Duration = Duration::from_secs(5);

const NFT_SET_TIMEOUT: u32 = 0x10;
/// The numbers that nft(8) uses for the types of elements. It needs them to show the sets.
const TYPE_IPV4: u32 = 7;
const TYPE_IPV6: u32 = 8;
const TYPE_INTERFACE: u32 = 20;

/// The kernel's hooks: before the search for a route, and ARP from this machine.
const ARRIVAL: u32 = 0;
const ARP_OUTPUT: u32 = 1;
/// Before connection tracking, which would follow connections that are not this node's.
const BEFORE_TRACKING: i32 = -310;
/// After the forwarder's rules have marked unknown packets, and before they choose a backend.
const AFTER_TRACKING: i32 = -140;

const ARP_REPLY: [u8; 2] = [0, 2];
/// Where an ARP packet has the sender's IP address (RFC 826).
const ARP_SENDER: u32 = 14;
const TCP: [u8; 1] = [6];
/// Where the TCP header has its flags.
const TCP_FLAGS: u32 = 13;
const SYN: [u8; 1] = [0x02];

/// The time to live with which a copy arrives if it is the only one. A node without the connection answers with a reset.
const ONLY_COPY: u8 = 2;
/// The same for one of several copies. A node without the connection drops it.
const ONE_OF_SEVERAL: u8 = 1;
/// The same for a packet of a service with `forward = "kernel"`. A node without the connection drops it.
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

/// An address of a VIP that drains, here or on other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MovedAddress {
    pub(super) vip: IpAddr,
    pub(super) old_holders: OldHolders,
    /// The number of the VIP's interface on this node.
    pub(super) interface: u32,
}

/// The rules in the kernel.
pub(super) struct MoveRules {
    table: String,
    requests: Requests,
    /// `None` if the state of the kernel is unknown.
    installed: Option<Moves>,
}

impl MoveRules {
    /// Opens the connection to the kernel. `instance` tells apart the daemons in one network namespace.
    pub(super) fn open(instance: u8) -> io::Result<Self> {
        let table = if instance <= 1 { "chinthe".to_owned() } else { format!("chinthe{instance}") };
        Ok(Self { table, requests: Requests::start("moves", Some(NETFILTER))?, installed: None })
    }

    /// Fails if the kernel lacks something that the rules need. Runs at the start, because loading modules would delay a takeover.
    pub(super) async fn try_out(&mut self) -> io::Result<()> {
        let nowhere = Ipv4Addr::UNSPECIFIED;
        let old_holders = OldHolders::new(&[Mac::default(); 2]);
        let addresses = [nowhere.into(), Ipv6Addr::UNSPECIFIED.into()];
        let example = Moves {
            draining: vec![(nowhere, nowhere)],
            addresses: addresses.map(|vip| MovedAddress { vip, old_holders, interface: LOOPBACK }).into(),
        };
        self.replace(example).await?;
        self.replace(Moves::default()).await
    }

    /// Replaces the rules if they have changed. The kernel follows them when this returns.
    pub(super) async fn replace(&mut self, moves: Moves) -> io::Result<()> {
        if self.installed.as_ref() == Some(&moves) {
            return Ok(());
        }
        self.installed = None;
        let [arp, ipv4, ipv6] = self.send(&moves);
        let (arp, ipv4, ipv6) = (arp.wait().await, ipv4.wait().await, ipv6.wait().await);
        // A kernel without a family refuses the removal of its table, which does no harm.
        if !moves.draining.is_empty() {
            arp?.accepted()?;
        }
        if moves.addresses.iter().any(|moved| moved.vip.is_ipv4()) {
            ipv4?.accepted()?;
        }
        // The example of `try_out` also has to pass on a kernel without IPv6.
        if moves.addresses.iter().any(|moved| moved.vip.is_ipv6() && !moved.vip.is_unspecified()) {
            ipv6?.accepted()?;
        }
        self.installed = Some(moves);
        Ok(())
    }

    /// Keeps the rules in force, and adapts them. Does not wait for the kernel.
    pub(super) fn renew(&mut self, moves: Moves) {
        if self.installed.as_ref() != Some(&moves) || moves != Moves::default() {
            self.send(&moves);
            self.installed = Some(moves);
        }
    }

    /// Replaces the tables that are needed, and removes the others.
    fn send(&self, moves: &Moves) -> [PendingAnswer; 3] {
        let tables = [
            arp_table(&self.table, &moves.draining),
            ip_table(&self.table, Family::Ipv4, moves),
            ip_table(&self.table, Family::Ipv6, moves),
        ];
        tables.map(|batch| self.requests.send(batch.encode()))
    }
}

/// The table that keeps other machines from learning that this one has a VIP.
fn arp_table(table: &str, draining: &[(Ipv4Addr, Ipv4Addr)]) -> Batch {
    if draining.is_empty() {
        return Batch::removal(Family::Arp, table);
    }
    let mut batch = Batch::rewrite(Family::Arp, table);
    batch.add_set("draining", NFT_SET_TIMEOUT, (TYPE_IPV4, 4), Some((TYPE_IPV4, 4)));
    let elements = draining.iter().map(|(vip, sender)| pair(&vip.octets(), &sender.octets()));
    batch.change_elements(Operation::AddElements, "draining", &elements.collect::<Vec<_>>());
    batch.add_base_chain("output", "filter", &place(ARP_OUTPUT, 0));
    let reply = Rule::new().bytes_are(Header::Network, 6, &ARP_REPLY);
    let sender = |rule: Rule| rule.load(Header::Network, ARP_SENDER, 4, 0).look_up("draining");
    batch.add_rule("output", &sender(reply).verdict(Verdict::Drop));
    batch.add_rule("output", &sender(Rule::new()).store(Header::Network, ARP_SENDER, 4));
    batch
}

/// The table that passes packets on to the old holders of VIPs.
fn ip_table(table: &str, family: Family, moves: &Moves) -> Batch {
    let is_ipv6 = family == Family::Ipv6;
    let addresses = || moves.addresses.iter().filter(|moved| moved.vip.is_ipv6() == is_ipv6);
    let Some(most_copies) = addresses().map(|moved| moved.old_holders.macs().count()).max() else {
        return Batch::removal(family, table);
    };
    let (family_number, kind, length, target_offset, ttl_offset) =
        if is_ipv6 { (10, TYPE_IPV6, 16, 24, 7) } else { (2, TYPE_IPV4, 4, 16, 8) };
    let target = || Rule::new().load(Header::Network, target_offset, length, 0);
    let tcp = || Rule::new().meta_is(Meta::IpProtocol, &TCP);
    // The kernel subtracts one when it sends a copy.
    let mark = |rule: Rule, ttl: u8| rule.load_bytes(&[ttl + 1]).store(Header::Network, ttl_offset, 1);
    let old_holder = |copy: usize| format!("old_holder{copy}");
    let from_client =
        || target().look_up(&old_holder(0)).load(Header::Network, ttl_offset, 1, 0).has_any(&NOT_A_COPY);

    let mut batch = Batch::rewrite(family, table);
    batch.add_set("moved", NFT_SET_TIMEOUT, (kind, length), None);
    let elements: Vec<_> =
        addresses().map(|moved| element(&octets(moved.vip)).duration(4, LIFETIME)).collect();
    batch.change_elements(Operation::AddElements, "moved", &elements);
    for copy in 0..most_copies.max(2) {
        let hops: Vec<_> = addresses().filter_map(|moved| moved.old_holder(copy)).collect();
        let hop = (kind << 6 | TYPE_INTERFACE, length + 4);
        batch.add_set(&old_holder(copy), NFT_SET_TIMEOUT, (kind, length), Some(hop));
        batch.change_elements(Operation::AddElements, &old_holder(copy), &hops);
    }

    batch.add_chain("copy");
    for copy in 0..most_copies {
        batch.add_rule("copy", &target().look_up(&old_holder(copy)).copy_to_neighbour(length / 4));
    }

    batch.add_chain("pass_on");
    batch.add_rule("pass_on", &mark(Rule::new(), ONLY_COPY));
    batch.add_rule("pass_on", &mark(target().look_up(&old_holder(1)), ONE_OF_SEVERAL));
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

    batch.add_base_chain("arrival", "filter", &place(ARRIVAL, BEFORE_TRACKING));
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

    batch.add_base_chain("forwarded", "filter", &place(ARRIVAL, AFTER_TRACKING));
    batch
        .add_rule("forwarded", &target().in_set("moved").only_if_unknown().verdict(Verdict::Jump("unknown")));
    let known = to_forward().load_bytes(&[USUAL_TTL]);
    let known = if is_ipv6 {
        known.store(Header::Network, ttl_offset, 1)
    } else {
        known.store_with_checksum(ttl_offset, 1)
    };
    batch.add_rule("forwarded", &known);
    batch
}

impl MovedAddress {
    /// The element of a map that leads to one of the old holders, if there are that many.
    fn old_holder(&self, index: usize) -> Option<Attributes> {
        let mut hop = octets(next_hop(self.vip, self.old_holders.macs().nth(index)?));
        hop.extend(self.interface.to_ne_bytes());
        Some(pair(&octets(self.vip), &hop))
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

fn place(hook: u32, priority: i32) -> Attributes {
    Attributes::new().number(1, hook).number(2, priority.cast_unsigned())
}

/// An element of a map, which expires.
fn pair(key: &[u8], value: &[u8]) -> Attributes {
    element(key).nested(2, &Attributes::new().bytes(1, value)).duration(4, LIFETIME)
}
