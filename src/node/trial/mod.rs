//! The trial of a configuration file on a host: can the node run with it, and would clients still be
//! served?
//!
//! | part | where | used by |
//! |---|---|---|
//! | the file alone | `chinthe_config::load` | `check`, and all below |
//! | files, voters, interfaces, ports | `setup/validation.rs` | start, and all below |
//! | one run of the checks, and probes of new addresses | [`ConfigTrial::run_checks`], [`ConfigTrial::run_and_forecast`] | reload, upgrade, `apply`, `doctor` |
//! | the addresses and ports that the file removes although clients use them, and an `allow` that refuses all clients | `cutoff.rs` | reload, upgrade, `apply`, `doctor` |
//! | the backends that would lose an override by a new name | `renaming.rs` | the same |
//! | the firewall, which a privileged process has to read | `firewall.rs` | reload, upgrade, `apply` |
//!
//! [`judge_forecasts`] gives the verdict for all of them. A reload and an upgrade run the trial in the
//! daemon, which also asks the nodes that don't reload for their clients. `doctor` and `apply` run it
//! in their own process, because their file needn't be the daemon's. They get the [`Baseline`] from
//! the daemon. The reload of `apply` then doesn't run the checks again.

mod addresses;
mod baseline;
mod client_history;
mod cutoff;
mod firewall;
mod forecast;
mod renaming;
mod server_names;
mod verdict;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use self::addresses::UsedAddresses;
use crate::setup::errors::out_of_resources_at_start_error;
use crate::setup::ports::{Ports, probe_configured_ports, probe_port};
use crate::setup::validation::{self, NodeStateAtValidation};
use chinthe_config::{
    Backend, Config, Failure, HealthCheck, HealthCheckKind, Identity, Transport, interfaces,
};
use chinthe_core::TrialResults;

pub use self::addresses::{AddressUse, probe_address, probe_discard_port};
pub use self::baseline::Baseline;
pub(crate) use self::client_history::ClientHistory;
pub(crate) use self::cutoff::{find_clients, find_cutoffs, list_removals};
pub use self::firewall::FirewallEffects;
pub(crate) use self::firewall::FirewallTrial;
pub use self::verdict::judge_forecasts;
pub use crate::cluster::reload_messages::{ExpectedNode, ReloadForecast};
pub use crate::setup::ports::{PortState, PortUse, TriedPort};

/// Fails if this host would refuse `config` at a start, or in a reload if there is a `baseline` of
/// the running node. Also reads the TLS files that `config` names into it. The cluster's
/// secret is not checked, because the daemon's environment can name another file for it.
pub fn validate_config_on_host(
    config: &mut Config,
    identity: &Identity,
    baseline: Option<&Baseline>,
) -> Result<(), Failure> {
    let has_new_address = baseline.is_some_and(|baseline| baseline.address != identity.address);
    if has_new_address {
        // Any port shows whether the host has the address.
        chinthe_peers::bind(SocketAddr::new(identity.address, 0))?;
    }
    let before = baseline.map_or(NodeStateAtValidation::Stopped, |baseline| {
        NodeStateAtValidation::Running(&baseline.running)
    });
    validation::check_config_against_host(config, identity, before, chinthe_config::files::open)?;
    if rustix::process::geteuid().is_root() {
        validation::check_congestion_control(config)?;
        validation::find_user(config)?;
    }
    Ok(())
}

/// Tests whether each port that a node with `config` needs can be bound. Returns each port with its
/// state or the error of the bind. `baseline` has the ports that the running node has open itself.
pub fn try_binding_ports<'a>(
    config: &'a Config,
    identity: &Identity,
    baseline: Option<&Baseline>,
) -> Vec<TriedPort<'a>> {
    let peers_at = |ip| SocketAddr::new(ip, chinthe_peers::PORT);
    let own_peers: Ports = baseline
        .iter()
        .map(|baseline| (Transport::Udp, peers_at(baseline.address)))
        .collect();
    let own_admin = baseline.map_or(&[][..], |baseline| &baseline.running.admin_ports);
    let own_services = baseline
        .map(|baseline| &baseline.running.ports - &baseline.missing_ports)
        .unwrap_or_default();
    let peers = peers_at(identity.address);
    let mut ports = vec![TriedPort {
        purpose: PortUse::Peers,
        address: peers,
        state: probe_port(Transport::Udp, peers, &own_peers),
    }];
    ports.extend(probe_configured_ports(
        config,
        identity.address,
        &own_services,
        own_admin,
    ));
    ports
}

/// A dry run of a new configuration against other programs and machines: it runs the health checks
/// and `[[check]]`s once, and probes new VIP addresses for conflicts.
#[derive(Debug, Clone, Copy)]
pub struct ConfigTrial<'a> {
    /// The new configuration that the trial tests.
    pub config: &'a Config,
    /// The running configuration. The trial skips the checks that are the same in it. With `None`
    /// it runs all checks.
    pub running: Option<&'a Config>,
}

impl ConfigTrial<'_> {
    /// Runs the new and changed checks with the privileges of the calling thread. Blocks for up to 12 s.
    pub fn run_checks(self) -> Result<TrialResults, Failure> {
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
        chinthe_health::trial::run(&services, checks)
            .map_err(|error| out_of_resources_at_start_error(&error))
    }

    /// Runs the checks, probes the new addresses of VIPs, and predicts from the results what the
    /// new configuration would change on the running node (`baseline`). Blocks for up to 12 s.
    pub fn run_and_forecast(self, baseline: &Baseline) -> Result<ReloadForecast, Failure> {
        let (results, used) =
            addresses::probe_new_vip_addresses_during(self.config, baseline, || self.run_checks());
        Ok(self.build_forecast(baseline, &results?, &used))
    }

    /// Predicts what the new configuration would change on the running node (`baseline`), from
    /// existing `results` of [`run_checks`](Self::run_checks). Probes no addresses.
    pub fn forecast_from_results(
        self,
        baseline: &Baseline,
        results: &TrialResults,
    ) -> ReloadForecast {
        self.build_forecast(baseline, results, &UsedAddresses::new())
    }

    fn build_forecast(
        self,
        baseline: &Baseline,
        results: &TrialResults,
        used: &UsedAddresses,
    ) -> ReloadForecast {
        let Self { config, running } = self;
        let mut forecast =
            forecast::predict_reload_effects(config, baseline, results, used, &interfaces::list());
        let removals = list_removals(config, running, baseline);
        let clients = find_clients(&removals, baseline);
        find_cutoffs(config, &removals, &baseline.node, &clients)
            .chain(renaming::find_lost_override(config, baseline))
            .chain(renaming::find_lost_block(config, baseline))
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
