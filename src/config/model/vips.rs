//! `[[vip]]`: virtual IPs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use chinthe_model::{
    CheckId, PathCheckSettings, Placement, PreemptPolicy, ProbeMethod, ServiceId, Tracked, VipId,
    VipSettings, Weight,
};
use chinthe_wire::vip_id;

use super::checks::{Check, CheckKind};
use super::limits::ADDRESS_OWNER;
use super::per_node::PerNode;
use super::ports::includes;
use super::routes::Route;
use super::services::Service;
use super::vrrp::Vrrp;
use super::words::{Active, Announce, SpreadBy};

/// The interface that has the VIPs with `announce = "route"`. It is a tunnel between the nodes.
pub const TUNNEL: &str = "chinthe0";

/// `[[vip]]`: one or more addresses that move together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vip {
    /// The hash of the name.
    pub id: VipId,
    /// The name in logs, metrics and commands.
    pub name: String,
    /// At least one.
    pub addresses: Vec<VipAddress>,
    /// The network interface; [`TUNNEL`] for a route. If the file has none, [`crate::interfaces`]
    /// finds it on the host.
    pub interface: PerNode<String>,
    /// Which nodes serve clients.
    pub active: Active,
    /// With [`Active::All`]: what selects the node of a new connection.
    pub spread_by: SpreadBy,
    /// How clients find it.
    pub announce: Announce,
    /// With [`Active::All`]: whether a node checks that the holder's packets arrive.
    pub checks_spreading: bool,
    /// The base priority: 1 to 254, or 255 for the address owner.
    pub priority: PerNode<u8>,
    /// How often each node sends its state.
    pub advertisement_interval: Duration,
    /// How long the other nodes wait for a silent holder; `None` for 1.5 advertisement intervals.
    pub dead_interval: Option<Duration>,
    /// Whether a node replaces a running holder of lower priority.
    pub preempt: PerNode<bool>,
    /// How long a node has to be better than a working holder before it does.
    pub preempt_delay: PerNode<Duration>,
    /// Whether repeated failbacks are delayed.
    pub preempt_damping: bool,
    /// Which of several nodes with equal priority holds the VIP.
    pub placement: Placement,
    /// How a node makes sure that a silent holder's address is free.
    pub probe: ProbeMethod,
    /// Services and checks that change the priority.
    pub track: Vec<Track>,
    /// The name of the VIP whose holder holds the whole `group`; it can be this one. `None` without
    /// a group.
    pub leader: Option<String>,
    /// The services that listen on one of the addresses.
    pub services: Vec<ServiceId>,
    /// The TCP ports of local programs that may serve on several nodes at once.
    pub local_ports: BTreeSet<u16>,
    /// Whether other nodes connect to `local_ports` as clients do.
    pub path_check: bool,
    /// The tracked checks that stand for the VIP's local program: those of a port in `local_ports`,
    /// and without a service also those of another local port or of a process.
    pub program_checks: Vec<CheckId>,
    /// A check of the VIP or of one of its services has `passes_on = "one"`, so one node at a time can serve.
    pub follows_primary: bool,
    /// How long the connections at `local_ports` continue after a planned move.
    pub drain_timeout: Option<Duration>,
    /// The routes that come and go with the addresses.
    pub routes: Vec<Route>,
    /// The commands that run when its state changes.
    pub notify: Notify,
    /// keepalived's virtual router for the same addresses.
    pub vrrp: Option<Vrrp>,
}

impl Vip {
    /// The VIP's addresses, without their prefix lengths.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().map(|address| address.ip)
    }

    /// The name of the VIP whose election decides where this one is: its own, or that of its
    /// group's leader.
    pub fn elected_as(&self) -> &str {
        self.leader.as_deref().unwrap_or(&self.name)
    }

    /// Whether a listener at this address gets clients of the VIP.
    pub fn is_served_at(&self, listen: IpAddr) -> bool {
        self.ips().any(|ip| includes(listen, ip))
    }

    /// The addresses at which no service listens, although the VIP is meant for services: it tracks
    /// one, or has one at another address. Empty for a VIP with `local_ports`.
    pub fn addresses_without_listener(&self, services: &[Service]) -> Vec<IpAddr> {
        let tracks_service = self
            .track
            .iter()
            .any(|track| matches!(track.what, Tracked::Service(_)));
        if !self.local_ports.is_empty() || !tracks_service && self.services.is_empty() {
            return Vec::new();
        }
        let has_listener = |ip: IpAddr| {
            let mut listen = services.iter().flat_map(|service| &service.listen);
            listen.any(|at| includes(at.ip(), ip))
        };
        self.ips().filter(|ip| !has_listener(*ip)).collect()
    }

    /// Whether any node has the priority of the address owner.
    pub(crate) fn has_address_owner(&self) -> bool {
        self.priority
            .nodes
            .values()
            .chain(&self.priority.default)
            .any(|priority| *priority == ADDRESS_OWNER)
    }

    /// What the core of `node` needs.
    pub fn settings(&self, node: &str) -> VipSettings {
        let track = self.track.iter().map(|track| {
            (
                track.what,
                Weight {
                    weight: track.weight,
                    reverse: track.reverse,
                },
            )
        });
        VipSettings {
            id: self.id,
            name: self.name.clone(),
            addresses: self.ips().collect(),
            base_priority: self.priority.value_on(node),
            highest_priority: self.priority.nodes.values().copied().max().unwrap_or(0),
            advertisement_interval: self.advertisement_interval,
            dead_interval: self.dead_interval,
            preempt_policy: PreemptPolicy {
                preempt: self.preempt.value_on(node),
                preempt_delay: self.preempt_delay.value_on(node),
                damped: self.preempt_damping,
                placement: self.placement,
            },
            probe_method: self.probe,
            track: track.collect(),
            leader: self.leader.as_deref().map(vip_id),
            follows_primary: self.follows_primary,
            has_notify: !self.notify.is_empty(),
            notify_timeout: self.notify.timeout,
            services: self.services.clone(),
            path_check: self.path_check_settings(),
            local_ports: self.local_ports.iter().copied().collect(),
            drain_timeout: self.drain_timeout,
            is_all_active: self.active == Active::All,
            spreads_by_source: self.spread_by == SpreadBy::Source,
            checks_spreading: self.checks_spreading,
            is_routed: self.announce == Announce::Route,
        }
    }

    /// `local_ports` as a service that listens at all addresses of the VIP's IP versions. `None`
    /// without such ports, or with `path_check = false`.
    pub fn path_check_settings(&self) -> Option<PathCheckSettings> {
        let versions: BTreeSet<IpAddr> = self.ips().map(chinthe_wire::any_address).collect();
        let with_ports = |any| self.local_ports.iter().map(move |port| (any, *port).into());
        let listen: Vec<_> = versions.into_iter().flat_map(with_ports).collect();
        (self.path_check && !listen.is_empty()).then(|| PathCheckSettings {
            listeners: listen.clone(),
            listen,
            is_forwarded: false,
        })
    }

    /// Whether a check connects to one of `local_ports` on the node itself.
    pub fn has_port_of(&self, check: &Check) -> bool {
        check
            .local_port()
            .is_some_and(|port| self.local_ports.contains(&port))
    }

    /// The value of [`follows_primary`](Self::follows_primary).
    pub(crate) fn has_check_of_primary(&self, checks: &[Check], services: &[Service]) -> bool {
        let tracks = |what| self.track.iter().any(|track| track.what == what);
        let mut used = services.iter().filter(|service| {
            tracks(Tracked::Service(service.id))
                || service.listen.iter().any(|at| self.is_served_at(at.ip()))
        });
        used.any(|service| {
            service
                .backends
                .iter()
                .any(|backend| backend.check.passes_on_one)
        }) || checks
            .iter()
            .any(|check| check.passes_on_one && tracks(Tracked::Check(check.id)))
    }

    /// Selects the checks for [`program_checks`](Self::program_checks).
    pub(crate) fn find_program_checks(&self, checks: &[Check]) -> Vec<CheckId> {
        let of_program = checks.iter().filter(|check| {
            let tracks = |track: &Track| track.what == Tracked::Check(check.id) && !track.reverse;
            let is_local =
                check.local_port().is_some() || matches!(check.kind, CheckKind::Process(_));
            self.track.iter().any(tracks)
                && (self.has_port_of(check) || is_local && self.services.is_empty())
        });
        of_program.map(|check| check.id).collect()
    }
}

/// `vip.notify` and the options that begin with `notify_`. A command that is not set is empty.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Notify {
    /// `notify`
    pub always: Vec<String>,
    /// `notify_master`
    pub master: Vec<String>,
    /// `notify_backup`
    pub backup: Vec<String>,
    /// `notify_fault`
    pub fault: Vec<String>,
    /// `notify_stop`
    pub stop: Vec<String>,
    /// The longest run of each command.
    pub timeout: Duration,
}

impl Notify {
    /// Whether no command is set.
    pub fn is_empty(&self) -> bool {
        [
            &self.always,
            &self.master,
            &self.backup,
            &self.fault,
            &self.stop,
        ]
        .into_iter()
        .all(Vec::is_empty)
    }
}

/// One address of a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VipAddress {
    /// The address, which the holder has as /32 or /128.
    pub ip: IpAddr,
    /// The prefix length in the file, if any.
    pub prefix: Option<u8>,
}

impl VipAddress {
    /// The address with its prefix length, if that describes a subnet with more than one address.
    pub fn subnet(&self) -> Option<(IpAddr, u8)> {
        let longest = if self.ip.is_ipv4() { 32 } else { 128 };
        Some((self.ip, self.prefix.filter(|prefix| *prefix < longest)?))
    }
}

/// One entry of `vip.track`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Track {
    /// What is tracked.
    pub what: Tracked,
    /// The name of the service or check.
    pub name: String,
    /// Above 0: added while healthy. Below 0: subtracted while not healthy. 0: required.
    pub weight: i16,
    /// Swaps healthy and not healthy.
    pub reverse: bool,
}
