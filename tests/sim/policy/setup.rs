//! The configuration of a cluster, and the parts of its surroundings that never change.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use chinthe_core::{
    BackendAddress, BackendSettings, CheckSettings, NamedNode, PathCheckSettings, PreemptPolicy,
    ProbeMethod, ServiceId, ServiceSettings, Settings, Tracked, VipSettings,
};

use super::chance::{CHECK_TIMEOUT, Chance};
use super::{milliseconds, seconds};
use crate::world::machine::{
    address, backend_address, backend_id, backend_name, check_id, member, node_name, vip_address,
    vip_id, vip_name, weight_of,
};
use crate::world::random::Random;

/// The number of backends of each service.
pub(super) const BACKENDS: usize = 2;
/// The priority of an address owner.
pub(super) const OWNER: u8 = 255;
const FIRST_PORT: u16 = 8000;

/// Nodes, VIPs, ports and checks are given by their indexes, also in all printed texts.
pub(super) struct Setup {
    pub(super) nodes: usize,
    /// The advertisement interval. Most seeds have a long one, because they then run faster.
    pub(super) interval: Duration,
    pub(super) groups: Vec<Group>,
    pub(super) ports: Vec<Port>,
    pub(super) checks: Vec<Schedule>,
    pub(super) health_check: Schedule,
    pub(super) firewall: Firewall,
    pub(super) has_clients: bool,
    /// Only weighted checks fail, and no option delays a move. keepalived can do the same.
    pub(super) is_plain_vrrp: bool,
    /// The checks have `passes_on = "one"`.
    pub(super) follows_primary: bool,
    pub(super) notify_timeout: Duration,
    /// `None` if no backend is ever unreliable.
    pub(super) chance: Option<Chance>,
    /// For each node: how much longer its messages take, in each direction.
    pub(super) latencies: Vec<Duration>,
}

/// The VIPs of a group, or a single VIP.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) vips: Vec<usize>,
    /// The base priority of each node.
    pub(super) priorities: Vec<u8>,
    pub(super) preempt: bool,
    /// The `preempt_delay` of each node.
    pub(super) preempt_delays: Vec<Duration>,
    pub(super) is_damped: bool,
    /// The tracked checks and services, with their weights.
    pub(super) track: Vec<(Indicator, i16)>,
}

/// Something that passes or fails on each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Indicator {
    Check(usize),
    /// The service at this port has a usable backend.
    Service(usize),
    /// The firewall admits this port.
    Port(usize),
    /// The local program listens at this port.
    Listener(usize),
    Gateway,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Port {
    /// `None` for a service that listens at all addresses, and so belongs to all VIPs.
    pub(super) vip: Option<usize>,
    pub(super) server: Server,
}

/// What listens at a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Server {
    Proxy,
    /// A local program that listens at all addresses.
    Program,
    /// A local program that binds only the VIP, which it can do only on the holder.
    BindsVip,
    /// A local program that `notify` starts on the holder. It listens after this time.
    Notified(Duration),
}

/// What the firewalls of all nodes admit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Firewall {
    Everything,
    OnlyVips,
    OnlyClients,
}

/// The times of a tracked check or of a health check.
#[derive(Debug, Clone, Copy)]
pub(super) struct Schedule {
    pub(super) interval: Duration,
    /// The longest duration of a run that passes, and of one that fails.
    pub(super) pass_time: Duration,
    pub(super) fail_time: Duration,
    pub(super) rise: u32,
    pub(super) fall: u32,
}

impl Schedule {
    fn draw(random: &mut Random) -> Self {
        Self {
            interval: seconds(random.pick(&[2, 5, 5])),
            pass_time: milliseconds(random.pick(&[2, 20, 500])),
            fail_time: milliseconds(random.pick(&[2, 20, 2000])),
            rise: random.pick(&[1, 2, 3]),
            fall: random.pick(&[1, 2, 3]),
        }
    }

    /// The longest time between two results.
    pub(super) fn period(self) -> Duration {
        self.interval + self.pass_time.max(self.fail_time)
    }

    /// The longest time from a change to its verdict, and one more run that confirms it.
    pub(super) fn detection_time(self) -> Duration {
        self.period() * (self.rise.max(self.fall) + 1)
    }
}

impl Indicator {
    pub(super) fn is_check(self) -> bool {
        matches!(self, Self::Check(_))
    }
}

impl Port {
    /// Whether the port has no listener at the nodes' own addresses.
    pub(super) fn is_only_at_vip(self) -> bool {
        self.vip.is_some() && matches!(self.server, Server::Proxy | Server::BindsVip)
    }

    pub(super) fn belongs_to(self, vip: usize) -> bool {
        self.vip.is_none_or(|own| own == vip)
    }
}

pub(super) fn port_number(port: usize) -> u16 {
    FIRST_PORT + port as u16
}

pub(super) fn port_index(number: u16) -> usize {
    (number - FIRST_PORT).into()
}

pub(super) fn service_id(port: usize) -> ServiceId {
    ServiceId(port as u64 + 1)
}

/// The indexes of the backends of the service at a port.
pub(super) fn backends_of(port: usize) -> std::ops::Range<usize> {
    port * BACKENDS..(port + 1) * BACKENDS
}

impl Setup {
    pub(super) fn draw(random: &mut Random) -> Self {
        use Firewall::{Everything, OnlyClients, OnlyVips};
        let is_plain_vrrp = random.per_mille(100);
        let checks = random.below(3).max(is_plain_vrrp.into());
        let interval = if random.per_mille(5) {
            100
        } else {
            random.pick(&[1000, 3000, 3000])
        };
        let has_firewall = !is_plain_vrrp && random.per_mille(200);
        let nodes = random.pick(&[2, 2, 2, 3, 3, 3, 4]);
        let mut setup = Self {
            nodes,
            chance: None,
            notify_timeout: seconds(30),
            follows_primary: false,
            latencies: vec![Duration::ZERO; nodes],
            interval: milliseconds(interval),
            groups: Vec::new(),
            ports: Vec::new(),
            checks: (0..checks).map(|_| Schedule::draw(random)).collect(),
            health_check: Schedule::draw(random),
            firewall: if has_firewall {
                random.pick(&[OnlyVips, OnlyClients])
            } else {
                Everything
            },
            has_clients: random.coin(),
            is_plain_vrrp,
        };
        let layouts: [&[&[usize]]; 7] = [
            &[&[0]],
            &[&[0]],
            &[&[0]],
            &[&[0], &[1]],
            &[&[0], &[1]],
            &[&[0, 1]],
            &[&[0, 1], &[2]],
        ];
        if random.per_mille(300) {
            setup.ports.push(Port {
                vip: None,
                server: Server::Proxy,
            });
        }
        for vips in random.pick(&layouts) {
            for vip in *vips {
                setup.draw_ports(*vip, random);
            }
            setup.draw_group(vips, random);
        }
        setup
    }

    /// Lets backends be unreliable in some set-ups, and delays differ between the nodes.
    pub(super) fn draw_irregularities(&mut self, random: &mut Random) {
        if self.is_plain_vrrp {
            return;
        }
        if self.services().next().is_some() && random.per_mille(700) {
            self.chance = Some(Chance::draw(random));
            self.has_clients |= random.per_mille(800);
            self.health_check.fail_time = CHECK_TIMEOUT;
        }
        if random.per_mille(300) {
            for delay in self
                .groups
                .iter_mut()
                .flat_map(|group| &mut group.preempt_delays)
            {
                *delay = seconds(random.pick(&[0, 10, 90]));
            }
        }
        if random.per_mille(300) {
            self.latencies.fill_with(|| random.up_to(milliseconds(5)));
        }
    }

    pub(super) fn has_no_check(&self) -> bool {
        self.chance.is_some_and(|chance| chance.has_no_check)
    }

    fn draw_ports(&mut self, vip: usize, random: &mut Random) {
        use Server::{BindsVip, Notified, Program, Proxy};
        for _ in self.ports_of(&[vip]).count()..random.pick(&[1, 1, 2]) {
            let notified = Notified(seconds(random.pick(&[1, 15])));
            let server =
                random.pick(&[Proxy, Proxy, Program, Program, Program, BindsVip, notified]);
            self.ports.push(Port {
                vip: Some(vip),
                server,
            });
        }
    }

    fn draw_group(&mut self, vips: &[usize], random: &mut Random) {
        let has_options = !self.is_plain_vrrp;
        let mut priorities: Vec<u8> = (0..self.nodes)
            .map(|_| random.pick(&[100, 100, 101, 110, 150]))
            .collect();
        if random.per_mille(50) {
            priorities[random.below(self.nodes)] = OWNER;
        }
        let checks = (0..self.checks.len()).map(Indicator::Check);
        let services = self.ports_of(vips).filter(|port| self.is_service(*port));
        let mut track = Vec::new();
        for indicator in checks.chain(services.map(Indicator::Service)) {
            if has_options && random.per_mille(150) {
                track.push((indicator, 0));
            } else if random.per_mille(700) {
                track.push((indicator, random.pick(&[-60, -60, -20, -5, 2, 60])));
            }
        }
        let delay = if has_options {
            random.pick(&[0, 0, 0, 10, 90])
        } else {
            0
        };
        self.groups.push(Group {
            vips: vips.to_vec(),
            priorities,
            preempt: random.per_mille(850),
            preempt_delays: vec![seconds(delay); self.nodes],
            is_damped: has_options && random.per_mille(800),
            track,
        });
    }

    pub(super) fn vips(&self) -> usize {
        self.groups.iter().map(|group| group.vips.len()).sum()
    }

    /// The ports that belong to any of these VIPs.
    pub(super) fn ports_of(&self, vips: &[usize]) -> impl Iterator<Item = usize> {
        (0..self.ports.len())
            .filter(|port| vips.iter().any(|vip| self.ports[*port].belongs_to(*vip)))
    }

    /// Whether a path check or a client shows that a port of a holder is open.
    pub(super) fn shows_open_ports(&self) -> bool {
        self.has_clients || self.firewall != Firewall::OnlyClients
    }

    pub(super) fn is_service(&self, port: usize) -> bool {
        self.ports[port].server == Server::Proxy
    }

    /// The ports of all services.
    pub(super) fn services(&self) -> impl Iterator<Item = usize> {
        (0..self.ports.len()).filter(|port| self.is_service(*port))
    }

    pub(super) fn has_notify(&self, vips: &[usize]) -> bool {
        self.ports_of(vips)
            .any(|port| matches!(self.ports[port].server, Server::Notified(_)))
    }

    /// The core's settings. An old file differs only in its digest.
    pub(super) fn settings(&self, node: usize, has_old_file: bool) -> Settings {
        let vips = self.groups.iter().flat_map(|group| {
            group
                .vips
                .iter()
                .map(move |vip| self.vip_settings(node, group, *vip))
        });
        let checks = self
            .checks
            .iter()
            .enumerate()
            .map(|(check, schedule)| CheckSettings {
                id: check_id(check),
                rise: schedule.rise,
                fall: schedule.fall,
            });
        Settings {
            me: member(node),
            name: node_name(node),
            address: address(node),
            version: String::new(),
            sync_timeout: Duration::ZERO,
            kept_override_ends: 500,
            config: [has_old_file.into(); 8],
            voters: None,
            hang_timeout: seconds(2),
            witness: false,
            named_nodes: (0..self.nodes)
                .map(address)
                .map(NamedNode::SeedAddress)
                .collect(),
            expected_peers: self.nodes - 1,
            small_cluster_peers: self.nodes,
            vips: vips.collect(),
            services: self
                .services()
                .map(|port| self.service_settings(port))
                .collect(),
            disabled_backends: Vec::new(),
            checks: checks.collect(),
        }
    }

    fn vip_settings(&self, node: usize, group: &Group, vip: usize) -> VipSettings {
        let (services, programs): (Vec<_>, Vec<_>) = self
            .ports_of(&[vip])
            .partition(|port| self.is_service(*port));
        let local_ports: Vec<u16> = programs.into_iter().map(port_number).collect();
        let listen = local_ports.iter().map(|port| ([0; 4], *port).into());
        let track = group.track.iter().map(|(indicator, weight)| {
            let tracked = match *indicator {
                Indicator::Check(check) => Tracked::Check(check_id(check)),
                Indicator::Service(port) => Tracked::Service(service_id(port)),
                Indicator::Port(_) | Indicator::Listener(_) | Indicator::Gateway => {
                    unreachable!("a VIP can't track {indicator:?}")
                }
            };
            (tracked, weight_of(*weight, false))
        });
        VipSettings {
            id: vip_id(vip),
            name: vip_name(vip),
            addresses: vec![vip_address(vip)],
            base_priority: group.priorities[node],
            highest_priority: group.priorities.iter().copied().fold(0, u8::max),
            advertisement_interval: self.interval,
            dead_interval: None,
            preempt_policy: PreemptPolicy {
                preempt: group.preempt,
                preempt_delay: group.preempt_delays[node],
                damped: group.is_damped,
                ..PreemptPolicy::default()
            },
            probe_method: ProbeMethod::Arp,
            track: track.collect(),
            leader: (group.vips.len() > 1).then(|| vip_id(group.vips[0])),
            has_notify: self.has_notify(&[vip]),
            services: services.into_iter().map(service_id).collect(),
            path_check: path_check(listen.collect()),
            local_ports,
            drain_timeout: None,
            follows_primary: self.follows_primary,
            notify_timeout: self.notify_timeout,
            is_all_active: false,
            checks_spreading: false,
            spreads_by_source: false,
            is_routed: false,
        }
    }

    fn service_settings(&self, port: usize) -> ServiceSettings {
        let ip = self.ports[port].vip.map_or([0; 4].into(), vip_address);
        let backends = backends_of(port).map(|backend| BackendSettings {
            id: backend_id(backend),
            name: backend_name(backend),
            address: BackendAddress::Fixed(backend_address(backend)),
            check_interval: self.health_check.period(),
            rise: self.health_check.rise,
            fall: self.health_check.fall,
            weight: 1,
            has_no_check: self.has_no_check(),
            has_indirect_check: self.has_no_check(),
            ..BackendSettings::default()
        });
        ServiceSettings {
            id: service_id(port),
            name: format!("service{port}"),
            backends: backends.collect(),
            drain_timeout: None,
            path_check: path_check(vec![(ip, port_number(port)).into()]),
            ..ServiceSettings::default()
        }
    }
}

fn path_check(listen: Vec<SocketAddr>) -> Option<PathCheckSettings> {
    (!listen.is_empty()).then(|| PathCheckSettings {
        listeners: listen.clone(),
        listen,
        is_forwarded: false,
    })
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            interval,
            firewall,
            has_clients,
            ..
        } = self;
        writeln!(
            f,
            "interval {interval:?}, firewall admits {firewall:?}, clients: {has_clients}"
        )?;
        for group in &self.groups {
            writeln!(f, "{group:?}")?;
        }
        writeln!(f, "ports: {:?}", self.ports)?;
        writeln!(f, "{:?}, latencies: {:?}", self.chance, self.latencies)?;
        writeln!(f, "checks: {:?}", self.checks)?;
        writeln!(f, "backends: {:?}", self.health_check)
    }
}
