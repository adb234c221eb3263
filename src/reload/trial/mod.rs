//! The trial of a configuration file: would the clients still be served?
//!
//! ```text
//!   new file ──┐   on each node                          for all nodes
//!   Baseline ──┼──> Trial::forecast ──> Forecast ──> judge_forecasts ──> warnings, or errors
//!   Measurements
//! ```
//!
//! A [`Baseline`] describes the running node. A [`Trial`] names what has to be measured, and the
//! caller measures it. The forecast has two kinds of harm:
//!
//! * An *outage*: no node would serve a service or a VIP that is served now. Another node may take
//!   over, so only all forecasts together show an outage. `prediction` and `firewall` find a node's part.
//! * A *cutoff*: the file itself harms present clients, or ends an operator's override. One node
//!   that has a cutoff is enough. `clients` passes the node's `sample` through the file's `routing`, and
//!   `renaming` finds the lost overrides.
//!
//! `--force` accepts both. It doesn't accept an unsafe change of the voters, which `voters` refuses.

mod baseline;
mod clients;
mod firewall;
mod forecast;
mod ports;
mod prediction;
mod renaming;
mod routing;
mod sample;
mod verdict;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use chinthe_config::interfaces::Interface;
use chinthe_config::{
    Announce, Backend, Check, Config, HealthCheck, HealthCheckKind, Service, Transport, Vip,
};
use chinthe_model::{ProbeMethod, TrialResults};

pub use self::baseline::{
    Baseline, ExpectedNode, RunningBackend, RunningNodeFacts, RunningService, RunningVip,
};
pub use self::clients::{Clients, KernelConnections, LastLosses, RoutingChange};
pub use self::firewall::FirewallEffects;
pub use self::forecast::{Finding, Forecast};
pub use self::ports::{Ports, listen_addresses_overlap};
pub use self::prediction::{ForeignAddressOwner, UsedAddresses};
pub use self::sample::{ClientSample, IN_USE_FOR};
pub use self::verdict::judge_forecasts;
pub use self::voters::RunningVoters;

/// The most new VIP addresses that a trial probes. Each takes a thread, and one of the 1,024 entries
/// of the neighbour table.
const MAX_PROBED: usize = 128;

/// The trial of one file on one node.
#[derive(Debug, Clone, Copy)]
pub struct Trial<'a> {
    /// The new configuration.
    pub config: &'a Config,
    /// The running configuration. The trial skips the checks that are the same in it. With `None`
    /// it has all checks.
    pub running: Option<&'a Config>,
}

/// What the caller has measured for a [`Trial`]. What is left empty causes no finding.
#[derive(Debug, Default)]
pub struct Measurements {
    /// The results of [`Trial::checks_to_run`].
    pub checks: TrialResults,
    /// The results of [`Trial::addresses_to_probe`].
    pub used_addresses: UsedAddresses,
    /// The host's network interfaces.
    pub interfaces: Vec<Interface>,
    /// The host's connections, if [`Trial::removes_address`].
    pub connections: KernelConnections,
}

impl Trial<'_> {
    /// The services with only those backends whose health check is new, and the new `[[check]]`s.
    pub fn checks_to_run(self) -> (Vec<Service>, Vec<Check>) {
        let running_services = self.running.iter().flat_map(|running| &running.services);
        let known: BTreeMap<_, _> = running_services
            .flat_map(|service| &service.backends)
            .map(|backend| (backend.id, backend))
            .collect();
        let mut services = self.config.services.clone();
        for service in &mut services {
            service.backends.retain(|new| {
                !known
                    .get(&new.id)
                    .is_some_and(|old| has_same_check(old, new))
            });
            for new in &mut service.backends {
                let has_unchecked_port = known
                    .get(&new.id)
                    .is_some_and(|old| has_unchecked_new_port(old, new));
                if has_unchecked_port && service.transport == Transport::Tcp && !service.keep_port {
                    new.check = Arc::new(HealthCheck {
                        timeout: new.check.timeout,
                        ..HealthCheck::default()
                    });
                }
            }
        }
        let mut checks = self.config.checks.clone();
        if let Some(running) = self.running {
            checks.retain(|check| !running.checks.contains(check));
        }
        (services, checks)
    }

    /// The VIP addresses that the file adds, and that no other machine may have.
    pub fn addresses_to_probe(self, baseline: &Baseline) -> Vec<IpAddr> {
        let running = baseline.vips.iter().flat_map(|vip| &vip.addresses);
        let running: BTreeSet<_> = running.collect();
        // With `vrrp` keepalived is meant to have the address. With `probe = "none"` the network
        // itself may answer for each address.
        let vips = self.config.vips.iter().filter(|vip| {
            vip.vrrp.is_none() && vip.announce == Announce::Arp && vip.probe == ProbeMethod::Arp
        });
        let added = vips.flat_map(Vip::ips).filter(|ip| !running.contains(ip));
        added.take(MAX_PROBED).collect()
    }

    /// Whether the file changes where the kernel forwards clients to. The forecast then also needs
    /// [`Forecast::add_firewall_effects`].
    pub fn concerns_firewall(self) -> bool {
        let forwarded = |config: &Config| {
            let targets = config.forwarded_services().map(|service| {
                let backends = service.backends.iter().map(|one| one.address.clone());
                (service.listen.clone(), backends.collect::<Vec<_>>())
            });
            targets.collect::<Vec<_>>()
        };
        self.running.map(forwarded).unwrap_or_default() != forwarded(self.config)
    }

    /// Whether the file takes a VIP's address from the running node. Only then does the forecast need the
    /// kernel's connections, whose reading takes long on a busy node.
    pub fn removes_address(self, baseline: &Baseline) -> bool {
        let kept = BTreeSet::from_iter(self.config.vip_addresses());
        let mut running = baseline.vips.iter().flat_map(|vip| &vip.addresses);
        running.any(|ip| !kept.contains(ip))
    }

    /// Predicts what the file would change on the running node.
    pub fn forecast(self, baseline: &Baseline, measured: &Measurements) -> Forecast {
        let mut forecast = prediction::predict_reload_effects(
            self.config,
            baseline,
            &measured.checks,
            &measured.used_addresses,
            &measured.interfaces,
        );
        (baseline.clients).judge(
            &measured.connections,
            self.config,
            &baseline.node,
            &mut forecast,
        );
        renaming::find_lost_override(self.config, baseline)
            .into_iter()
            .chain(renaming::find_lost_block(self.config, baseline))
            .for_each(|failure| forecast.add_cutoff(failure));
        forecast
    }
}

fn has_same_check(old: &Backend, new: &Backend) -> bool {
    old.address == new.address && old.family == new.family && old.check == new.check
}

/// Whether only the port of a backend changes, and its health check doesn't use that port. Then
/// only a TCP check of the port can show a typing error.
fn has_unchecked_new_port(old: &Backend, new: &Backend) -> bool {
    let ignores_port = new.check.port.is_some() || new.check.kind == HealthCheckKind::None;
    ignores_port
        && old.check == new.check
        && old.family == new.family
        && old.address.host() == new.address.host()
}
