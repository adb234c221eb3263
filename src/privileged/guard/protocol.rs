//! The orders of the daemon. The guard answers with [`Report`](chinthe_election::guard::Report)s.
//!
//! Both processes run the same program, so the format has no versions. Orders are carried out one
//! after the other.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::launcher::scope::{Scope, ScopeEntry};
use chinthe_config::{Route, ServedPorts, SharedPort, TUNNEL};
use chinthe_election::guard::{ConnectionShares, GuardVip, VipOrder};
use chinthe_model::timing::{SLOWEST, Timing};
use chinthe_model::{ConnectionList, Mac, VipId};
use chinthe_wire::seal::Sealer;

/// The configuration of a guard, which the daemon sends as its first order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardConfig {
    /// The VIPs of this node.
    pub vips: Vec<GuardVip>,
    /// The configured routes that the guard adds and removes together with their VIP.
    pub routes: Vec<(VipId, Route)>,
    /// Routes that the previous guard may have added, and that the configuration no longer has.
    /// This guard removes them.
    pub former_routes: Vec<Route>,
    /// Addresses that the previous guard had on another interface, or for a VIP that a reload has
    /// removed. This guard removes them.
    pub former_addresses: Vec<IpAddr>,
    /// The ports of services with `share_port`, which need firewall rules.
    pub shared_ports: Vec<SharedPort>,
    /// The ports whose clients are spread over the nodes.
    pub spread_ports: Vec<ServedPorts>,
    /// The ports at which this node accepts new clients of a VIP whose address it has without
    /// holding the VIP.
    pub served_ports: Vec<ServedPorts>,
    /// The node's own address: the source of ARP probes and resignations.
    pub address: IpAddr,
    /// The instance number, which distinguishes several daemons in one network namespace.
    pub instance: u8,
    /// The times that limit a hung node: how long the fence lets a VIP's packets pass after a
    /// multicast advertisement, and how long addresses and nftables rules last without a renewal.
    pub timing: Timing,
    /// Encrypts and authenticates the resignations, with which the guard gives up the VIPs when the
    /// daemon is dead.
    pub sealer: Sealer,
}

impl GuardConfig {
    /// Fails unless the launcher's configuration names everything that the guard would add to the
    /// kernel. Later orders refer only to these VIPs. Former routes and addresses need no check,
    /// because the guard removes only those that a guard has added.
    pub(super) fn check_against_scope(&self, scope: &Scope) -> Result<(), String> {
        if self.timing.interval > SLOWEST.interval
            || self.timing.hang_timeout > SLOWEST.hang_timeout
        {
            return Err("no configuration has such long leases".into());
        }
        for vip in &self.vips {
            let tunnel = vip.is_routed.then_some(TUNNEL);
            for interface in tunnel.into_iter().chain([vip.interface.as_str()]) {
                scope.require_all_allowed([ScopeEntry::Interface(interface.into())])?;
                scope.require_all_allowed(
                    vip.addresses
                        .iter()
                        .map(|address| ScopeEntry::VipOnInterface(*address, interface.into())),
                )?;
            }
            scope.require_all_allowed(
                vip.subnets
                    .iter()
                    .map(|(address, prefix)| ScopeEntry::Subnet(*address, *prefix)),
            )?;
        }
        scope.require_all_allowed(
            self.routes
                .iter()
                .map(|(_, route)| ScopeEntry::Route(*route)),
        )?;
        scope.require_all_allowed(
            self.shared_ports
                .iter()
                .copied()
                .map(ScopeEntry::SharedPort),
        )?;
        scope.require_all_allowed(
            self.spread_ports
                .iter()
                .copied()
                .map(ScopeEntry::SpreadPorts),
        )
    }
}

/// A message from the daemon to the guard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "orders are encoded one by one")]
pub enum Order {
    /// The first order, with the guard's configuration. The guard replies with `Started` or
    /// `Refused`.
    Start(GuardConfig),
    /// Set this node's own address, and the addresses of the other nodes. If the daemon dies, the
    /// guard sends them the resignations that give up its VIPs.
    SetPeers(IpAddr, Vec<SocketAddr>),
    /// The cluster's secrets have changed: use this sealer from now on to encrypt and authenticate
    /// the guard's messages to other nodes.
    SetSealer(Sealer),
    /// The MAC addresses of the cluster's nodes, so that the guard can distinguish them from other
    /// machines on the networks.
    SetNodes(BTreeSet<Mac>),
    /// Replace [`GuardConfig::served_ports`], after a reload.
    SetServedPorts(Vec<ServedPorts>),
    /// Whether a service has `forward = "kernel"`. If not, the guard removes the rules for such
    /// services.
    SetForwarding(bool),
    /// Set the nodes' shares of a VIP's new connections, by which the rules spread the clients.
    SetShares(VipId, ConnectionShares),
    /// Try to reach the machine with this address on the VIP's network, because another node
    /// reaches it.
    TryNeighbour(VipId, IpAddr),
    /// The id of the daemon's user, by which the guard recognizes the proxy's sockets.
    SetDaemonUser(u32),
    /// Send a SYN-ACK to each of these clients of a dead node. Their replies cause resets, so that
    /// they don't wait for a timeout. The guard sends the SYN-ACKs only from a VIP that it holds,
    /// and at a limited rate.
    ResetClients(ConnectionList),
    /// Reply with `Report::Waiting`, to show that the guard doesn't hang.
    RequestHeartbeat,
    /// Reply with `Report::DroppingChains`: the chains of the host's firewall that drop packets.
    ListDroppingChains,
    /// Start or stop recording at which `local_ports` of the VIPs clients complete a TCP handshake.
    /// The reply is `Report::ServedPorts`.
    WatchClients(bool),
    /// An order for one VIP.
    Vip(VipId, VipOrder),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launcher::channel::Channel;
    use chinthe_config as config;
    use chinthe_election::guard::{InheritedHold, InheritedVip, Ring};
    use chinthe_model::{Incarnation, MemberId, Time};
    use chinthe_wire::seal::{self, Keyring};

    #[test]
    fn the_largest_configuration_fits_into_a_packet() {
        let vips = config::MAX_VIPS;
        let addresses = config::MAX_VIP_ADDRESSES;
        let address = IpAddr::from([0xff; 16]);
        let vip = GuardVip {
            id: VipId(u64::MAX),
            addresses: vec![address; addresses / vips],
            subnets: vec![(address, 64); addresses / vips],
            is_owner: false,
            interface: "x".repeat(15),
            is_routed: false,
            is_all_active: false,
            local_ports: [].into(),
            inherited: InheritedVip {
                hold: Some(InheritedHold {
                    until: Time::from_nanos(u64::MAX),
                    fence_closes_at: Time::from_nanos(u64::MAX),
                    term: u32::MAX,
                }),
                is_hidden: false,
                ring: Ring {
                    next: Some(Mac::default()),
                    steps: Ring::MAX_STEPS,
                    is_in_doubt: false,
                    shares_new_clients: false,
                },
                peer: Some(Mac::default()),
                routed_until: Some(Time::from_nanos(u64::MAX)),
            },
        };
        let route = Route {
            to: address,
            prefix: 128,
            via: Some(address),
            metric: Some(u32::MAX),
            source: address,
        };
        let keyring = Keyring::new(&[7; 32], "c");
        let config = GuardConfig {
            vips: vec![vip; vips],
            routes: vec![(VipId(u64::MAX), route); config::MAX_ROUTES],
            former_routes: vec![route; config::MAX_ROUTES],
            former_addresses: vec![address; addresses],
            shared_ports: vec![
                SharedPort {
                    transport: config::Transport::Udp,
                    address: (address, u16::MAX).into()
                };
                config::MAX_SHARED_PORTS
            ],
            served_ports: Vec::new(),
            spread_ports: vec![
                ServedPorts {
                    transport: config::Transport::Udp,
                    first: (address, u16::MAX).into(),
                    last: u16::MAX
                };
                config::MAX_SPREAD_PORTS
            ],
            address,
            instance: 1,
            timing: chinthe_model::timing::SLOWEST,
            sealer: keyring.sealer(seal::Channel::Guard, MemberId(1), Incarnation::default()),
        };
        let (daemon, _guard) = Channel::pair().expect("a socket pair");
        daemon.send(&Order::Start(config), None).expect("it fits");
    }
}
