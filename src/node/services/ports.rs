//! The state of this node's own ports: which are full, and where local programs listen.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use chinthe_config::{Check, Config, Transport};
use chinthe_core::paths::addresses_at;
use chinthe_core::{ListenerState, ServiceId, Time};
use chinthe_privileged::probes::TcpListenerState;
use chinthe_report::status::{Problem, local_port_name};

/// A port counts as full for this long after it was seen so. A program that accepts slowly frees a
/// place now and then, and a path check needs 1.8 s to fail.
const FULL_TIME: Duration = Duration::from_millis(2500);
/// The most ports whose state an advertisement has.
const MAX_STATES: usize = 64;

/// The measurements from which the states follow.
pub(super) struct Sample {
    /// Empty if the kernel can't list them.
    pub(super) listeners: Vec<TcpListenerState>,
    /// The result of `Proxy::loads`.
    pub(super) loads: BTreeMap<ServiceId, (u64, bool)>,
    /// The forwarded services that have a backend with few source ports.
    pub(super) crowded: BTreeSet<ServiceId>,
    /// The forwarded services that the host's firewall keeps from a backend.
    pub(super) blocked: BTreeSet<ServiceId>,
}

#[derive(Default)]
pub(super) struct Ports {
    /// When each port was last full.
    full_at: BTreeMap<u16, Time>,
    /// When the accept queue of a service or of a local port was last full, by its name.
    overflowed_at: BTreeMap<String, Time>,
    /// The services whose clients wait at a limit, and that have accepted none since the last sample.
    stalled: BTreeSet<String>,
    loads: BTreeMap<ServiceId, (u64, bool)>,
}

impl Ports {
    /// Takes a sample, and returns the states that this node advertises.
    pub(super) fn update(
        &mut self,
        sample: Sample,
        config: &Config,
        now: Time,
    ) -> BTreeMap<u16, ListenerState> {
        self.full_at.retain(|_, at| now.since(*at) < FULL_TIME);
        self.overflowed_at
            .retain(|_, at| now.since(*at) < FULL_TIME);
        self.sample_services(&sample, config, now);
        let blocked = config
            .services
            .iter()
            .filter(|service| sample.blocked.contains(&service.id));
        let blocked = blocked.flat_map(|service| &service.listen);
        let mut states: BTreeMap<_, _> = blocked
            .map(|at| (at.port(), ListenerState::Blocked))
            .collect();
        for vip in config.vips.iter().filter(|_| !sample.listeners.is_empty()) {
            let checked = [
                vip.ips().find(IpAddr::is_ipv4),
                vip.ips().find(IpAddr::is_ipv6),
            ];
            let checks = config
                .checks
                .iter()
                .filter(|check| vip.program_checks.contains(&check.id));
            for port in checks.filter_map(Check::local_port) {
                let only_at_vip = ListenerState::OnlyAtVip;
                if vip
                    .ips()
                    .any(|ip| local_state(&sample.listeners, ip, port) == Some(only_at_vip))
                {
                    states.entry(port).or_insert(only_at_vip);
                }
            }
            for &port in &vip.local_ports {
                let state = checked
                    .iter()
                    .flatten()
                    .filter_map(|ip| local_state(&sample.listeners, *ip, port))
                    .max();
                if state == Some(ListenerState::Full) {
                    self.full_at.insert(port, now);
                    self.overflowed_at.insert(local_port_name(port), now);
                }
                states.extend(
                    state
                        .max(states.get(&port).copied())
                        .map(|state| (port, state)),
                );
            }
        }
        self.loads = sample.loads;
        states.retain(|port, _| !self.full_at.contains_key(port));
        let full = self.full_at.keys().map(|port| (*port, ListenerState::Full));
        full.chain(states).take(MAX_STATES).collect()
    }

    fn sample_services(&mut self, sample: &Sample, config: &Config, now: Time) {
        let full: Vec<_> = sample
            .listeners
            .iter()
            .filter(|listener| listener.is_full)
            .collect();
        self.stalled.clear();
        for service in config
            .services
            .iter()
            .filter(|service| service.transport == Transport::Tcp)
        {
            let overflows = full
                .iter()
                .any(|listener| service.listeners.contains(&listener.address));
            if overflows {
                self.overflowed_at.insert(service.name.clone(), now);
            }
            let load = sample.loads.get(&service.id);
            let is_at_limit = matches!(load, Some((_, true)));
            if is_at_limit && load == self.loads.get(&service.id) {
                self.stalled.insert(service.name.clone());
            }
            if overflows || is_at_limit || sample.crowded.contains(&service.id) {
                self.full_at
                    .extend(service.listen.iter().map(|at| (at.port(), now)));
            }
        }
    }

    /// The services and local ports whose new clients get no reply, because they are full.
    pub(super) fn problems(&self) -> impl Iterator<Item = Problem> {
        let names: BTreeSet<_> = self
            .overflowed_at
            .keys()
            .chain(&self.stalled)
            .cloned()
            .collect();
        names
            .into_iter()
            .map(|service| Problem::PortFull { service })
    }
}

/// The state of a local port at an address of its VIP; `None` if it is the usual one.
fn local_state(listeners: &[TcpListenerState], vip: IpAddr, port: u16) -> Option<ListenerState> {
    let serves = |listener: &&TcpListenerState| {
        addresses_at(vip, &[listener.address]).any(|at| at.port() == port)
    };
    let serving: Vec<_> = listeners.iter().filter(serves).collect();
    if serving.is_empty() {
        Some(ListenerState::Missing)
    } else if serving.iter().any(|listener| listener.is_full) {
        Some(ListenerState::Full)
    } else {
        serving
            .iter()
            .all(|listener| listener.address.ip() == vip)
            .then_some(ListenerState::OnlyAtVip)
    }
}
