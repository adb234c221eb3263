//! Keeps the [`tunnel`] between the nodes: its interface, its peers and its firewall rules.
//!
//! The interface outlasts a guard that is killed, so the next one finds the routes announced.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use async_trait::async_trait;

use crate::clock::now;
use crate::guard::interfaces::Interfaces;
use crate::guard::kernel::tunnel::{self, tunnel_mac};
use crate::guard::kernel::{Kernel, RtnetlinkBatch};
use crate::guard::nft_tables::GuardNftTables;
use crate::guard::part::{FollowUp, Part, Shared};
use crate::guard::protocol::GuardConfig;
use crate::guard::reporter::Reporter;
use crate::netlink::nf_tables::{self, Family, INPUT, OUTPUT, PREROUTING, TableName};
use crate::netlink::rule::{Header, Meta, NftRule, padded_interface_name};
use crate::netlink::{IpVersion, octets};
use chinthe_config::TUNNEL;
use chinthe_election::guard::{OptionalKernelFeature, Report};
use chinthe_model::Time;

/// How long the guard waits before it tries again, after the kernel has refused a change of the
/// tunnel.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The priority of the tunnel's nftables chains. They run before those of firewalls.
const PRIORITY: i32 = -320;
/// The TCP MSS for a 1500-byte packet in the tunnel, if both the inner and the outer IP header are
/// IPv4. Each IPv6 header takes 20 bytes more.
const SEGMENT_SIZE: u16 = 1410;
/// The types of `ICMPv6` that the guard's probes need: echo reply (RFC 4443), neighbour
/// solicitation and advertisement (RFC 4861).
const PROBE_TYPES: [u8; 3] = [129, 135, 136];
/// All IPv6 addresses from this one on are link-local or multicast.
const FIRST_LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0);

/// Maintains the VXLAN tunnel between the nodes. It exists only if a VIP has `announce = "route"`.
pub(crate) struct VxlanTunnel {
    reporter: Reporter,
    /// The addresses of the VIPs with `announce = "route"`.
    vips: Vec<IpAddr>,
    /// The addresses of the other nodes, which are the tunnel's remote ends. `None` until the
    /// daemon has sent them; until then the peers of an earlier guard stay in the kernel.
    peers: Option<BTreeSet<IpAddr>>,
    /// The index of the tunnel interface, and the peers that were added to it.
    installed: (u32, BTreeSet<IpAddr>),
    /// When to try again after the kernel has refused a change of the tunnel.
    retry_at: Option<Time>,
}

impl VxlanTunnel {
    /// Creates the tunnel interface if it is needed and missing, or removes one that the
    /// configuration no longer needs.
    pub(crate) async fn open(
        config: &GuardConfig,
        kernel: &Kernel,
        tables: &mut GuardNftTables,
        reporter: Reporter,
    ) -> Self {
        let routed = config.vips.iter().filter(|vip| vip.is_routed);
        let vips: Vec<IpAddr> = routed
            .flat_map(|vip| vip.addresses.iter().copied())
            .collect();
        let mut tunnel = Self {
            reporter,
            vips,
            peers: None,
            installed: Default::default(),
            retry_at: None,
        };
        let link = tunnel
            .reporter
            .await_with_heartbeats(kernel.link(TUNNEL))
            .await
            .ok()
            .flatten();
        let is_own = link
            .as_ref()
            .is_some_and(|link| link.mac == tunnel_mac(config.address));
        let mut batch = RtnetlinkBatch::default();
        if !tunnel.vips.is_empty() && !is_own {
            tunnel.recreate_interface(config.address, tables, &mut batch);
        } else if tunnel.vips.is_empty() && is_own && !config.former_addresses.is_empty() {
            tunnel::remove_tunnel_interface(&mut batch);
        }
        // Remove the tunnel's firewall rules only if its interface is gone or is being removed. An
        // interface that stays still needs their protection.
        if tunnel.vips.is_empty() && (link.is_none() || !batch.is_empty()) {
            tunnel.set_tunnel_firewall_rules(None, tables);
        }
        tunnel.apply_or_schedule_retry(batch, kernel).await;
        tunnel
    }

    pub(crate) fn set_peers(
        &mut self,
        node: IpAddr,
        peers: impl Iterator<Item = IpAddr>,
        tables: &mut GuardNftTables,
    ) {
        self.peers = Some(
            peers
                .filter(|peer| *peer != node && peer.is_ipv4() == node.is_ipv4())
                .collect(),
        );
        if !self.vips.is_empty() {
            self.set_tunnel_firewall_rules(Some(node), tables);
        }
    }

    /// Makes the tunnel in the kernel what it should be: present, up, and with all peers. Returns
    /// whether the interface has changed.
    async fn reconcile(&mut self, interfaces: &Interfaces, tables: &mut GuardNftTables) -> bool {
        if self.vips.is_empty() || self.retry_at.is_some_and(|at| now() < at) {
            return false;
        }
        let interface = interfaces
            .all
            .iter()
            .find(|interface| interface.name == TUNNEL);
        let link = interface
            .and_then(|interface| interface.open.as_ref())
            .map(|open| &open.link);
        let mut batch = RtnetlinkBatch::default();
        // Recreate the interface if it is missing or has another MAC address. The MAC address is
        // derived from the node's address, which may have changed.
        let Some(link) = link.filter(|link| link.mac == tunnel_mac(interfaces.node)) else {
            self.recreate_interface(interfaces.node, tables, &mut batch);
            return self
                .apply_or_schedule_retry(batch, &interfaces.kernel)
                .await;
        };
        // Add all peers again: a new interface has none, and after a refusal some may be missing.
        if self.installed.0 != link.index || self.retry_at.is_some() {
            self.installed = (link.index, BTreeSet::new());
        }
        if let Some(peers) = self
            .peers
            .as_ref()
            .filter(|peers| **peers != self.installed.1)
        {
            let before = std::mem::replace(&mut self.installed.1, peers.clone());
            before
                .difference(peers)
                .for_each(|peer| tunnel::remove_tunnel_peer(&mut batch, link.index, *peer));
            peers
                .difference(&before)
                .for_each(|peer| tunnel::add_tunnel_peer(&mut batch, link.index, *peer));
        }
        if !link.up {
            tunnel::bring_tunnel_up(&mut batch);
        }
        (!batch.is_empty() || self.retry_at.is_some())
            && self
                .apply_or_schedule_retry(batch, &interfaces.kernel)
                .await
            && !link.up
    }

    pub(crate) async fn remove(&self, kernel: &Kernel) {
        if !self.vips.is_empty() {
            let mut batch = RtnetlinkBatch::default();
            tunnel::remove_tunnel_interface(&mut batch);
            kernel.apply(batch).await;
        }
    }

    fn recreate_interface(
        &self,
        node: IpAddr,
        tables: &mut GuardNftTables,
        batch: &mut RtnetlinkBatch,
    ) {
        self.set_tunnel_firewall_rules(Some(node), tables);
        tunnel::remove_tunnel_interface(batch);
        tunnel::create_tunnel_interface(batch, node);
        tunnel::bring_tunnel_up(batch);
    }

    /// Writes the nftables table that protects the tunnel, and its spare copy that survives
    /// `nft flush ruleset`. `node` is this node's address; `None` removes both tables.
    fn set_tunnel_firewall_rules(&self, node: Option<IpAddr>, tables: &mut GuardNftTables) {
        let peers: Vec<IpAddr> = self.peers.iter().flatten().copied().collect();
        let content = |name: &TableName| match node {
            Some(node) => vec![build_tunnel_table(name, node, &peers, &self.vips)],
            None => vec![nf_tables::NftBatch::removal(Family::Inet, name)],
        };
        let name = tables.table_name(OptionalKernelFeature::TunnelRules);
        tables.keeper.set_tables_and_spare_copies(
            OptionalKernelFeature::TunnelRules,
            &name,
            content,
        );
    }

    /// Applies changes to the tunnel, and schedules a retry if the kernel refuses one. Returns
    /// whether it has accepted all.
    async fn apply_or_schedule_retry(&mut self, batch: RtnetlinkBatch, kernel: &Kernel) -> bool {
        let refused = self
            .reporter
            .await_with_heartbeats(kernel.apply(batch))
            .await
            .into_values()
            .next();
        if refused.is_some() != self.retry_at.is_some() {
            let reason = refused
                .as_ref()
                .map(|error| format!("the tunnel {TUNNEL}: {error}"));
            self.reporter
                .queue_report(&Report::Rejected(OptionalKernelFeature::Tunnel, reason));
        }
        self.retry_at = refused.map(|_| now() + RETRY_INTERVAL);
        self.retry_at.is_none()
    }
}

#[async_trait(?Send)]
impl Part for VxlanTunnel {
    async fn work(&mut self, shared: &mut Shared) -> FollowUp {
        if self.reconcile(&shared.interfaces, &mut shared.tables).await {
            FollowUp::ReadAllInterfaces
        } else {
            FollowUp::None
        }
    }

    fn deadline(&self, _: &Shared) -> Option<Time> {
        self.retry_at
    }
}

/// Builds the tunnel's nftables table. It admits only VXLAN packets from a peer to this node's own
/// address, with a packet for a VIP inside. The destination matters because a stranger can forge a
/// peer's address, but often reaches only the VIP. The table also clamps the MSS, so that clients'
/// segments fit the tunnel.
fn build_tunnel_table(
    name: &TableName,
    node: IpAddr,
    peers: &[IpAddr],
    vips: &[IpAddr],
) -> nf_tables::NftBatch {
    let mut batch = nf_tables::NftBatch::rewrite_of_rules(
        Family::Inet,
        name,
        "announce = route: protects the VXLAN tunnel between the nodes",
    );
    batch.add_chain("outer", "only from another node to this node's own address");
    batch.add_chain("inner", "only packets for a VIP, and IPv6 probes of a VIP");
    batch.add_filter_chain("input", INPUT, PRIORITY, "packets to the tunnel's port");
    batch.add_filter_chain(
        "prerouting",
        PREROUTING,
        PRIORITY,
        "packets out of the tunnel",
    );
    batch.add_filter_chain(
        "output",
        OUTPUT,
        PRIORITY,
        "MSS clamping: clients' segments have to fit the tunnel",
    );
    let to_port = NftRule::new()
        .only_udp()
        .destination_port_is(chinthe_wire::tunnel::PORT);
    batch.add_rule("input", &to_port.jump("outer"));
    let from_tunnel = NftRule::new().meta_is(Meta::InputInterface, &padded_interface_name(TUNNEL));
    batch.add_rule("prerouting", &from_tunnel.jump("inner"));

    let own = IpVersion::of(node);
    batch.add_non_expiring_set(
        &own.name_with_version_suffix("peers"),
        own.address,
        own.address_set_elements(peers.iter().copied()),
    );
    let to_node =
        own.match_inet_packet()
            .bytes_are(Header::Network, own.destination_offset, &octets(node));
    batch.add_rule(
        "outer",
        &own.load_source(to_node)
            .in_set(&own.name_with_version_suffix("peers"))
            .accept(),
    );
    batch.add_rule("outer", &NftRule::new().drop());

    for version in IpVersion::ALL {
        let set = version.name_with_version_suffix("vips");
        batch.add_non_expiring_set(
            &set,
            version.address,
            version.address_set_elements(vips.iter().copied()),
        );
        batch.add_rule(
            "inner",
            &version
                .load_destination(version.match_inet_packet())
                .in_set(&set)
                .accept(),
        );

        let size = SEGMENT_SIZE - 20 * (u16::from(!version.is_ipv4()) + u16::from(node.is_ipv6()));
        let from_vip = version
            .load_source(version.match_inet_packet())
            .in_set(&set);
        batch.add_rule("output", &from_vip.only_syn().limit_segment_size(size));
    }
    let ipv6 = IpVersion::IPV6;
    let on_link = ipv6
        .load_destination(ipv6.match_inet_packet())
        .at_least(&FIRST_LINK_LOCAL.octets())
        .protocol_is(ipv6.icmp);
    for kind in PROBE_TYPES {
        batch.add_rule(
            "inner",
            &on_link
                .clone()
                .bytes_are(Header::Transport, 0, &[kind])
                .accept(),
        );
    }
    // Drop everything else, beacons included. The fence needs those to leave through the tunnel,
    // but they must not arrive, because their source is not a node's address.
    batch.add_rule("inner", &NftRule::new().drop());
    batch
}
