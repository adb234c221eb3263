//! The measurements of a [`Trial`] on this host. The daemon takes them for a reload and an upgrade.
//! `doctor` and `apply` take them in their own process, because their file needn't be the daemon's.

use std::net::SocketAddr;

use super::addresses::probe_new_vip_addresses_during;
use crate::setup::errors::out_of_resources_at_start_error;
use crate::setup::ports::{PortUse, TriedPort, probe_configured_ports, probe_port};
use crate::setup::validation::{self, NodeStateAtValidation};
use chinthe_config::{AddressSource, Config, Failure, Identity, OwnPorts, Transport, interfaces};
use chinthe_core::TrialResults;
use chinthe_privileged::probes::{addresses_with_closed_connections, addresses_with_connections};
use chinthe_reload::{
    Baseline, Forecast, IN_USE_FOR, KernelConnections, Measurements, Ports, Trial,
};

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

/// Runs the new and changed checks with the privileges of the calling thread. Blocks for up to 12 s.
/// A backend with `register` is tried at the addresses that it has on the running node.
pub fn run_checks(trial: Trial<'_>, baseline: Option<&Baseline>) -> Result<TrialResults, Failure> {
    let (mut services, checks) = trial.checks_to_run();
    for service in &mut services {
        service.backends.retain_mut(|backend| {
            let AddressSource::Registered(rules) = &backend.address else {
                return true;
            };
            let Some(present) = baseline.and_then(|one| one.registered.get(&backend.id)) else {
                return false;
            };
            let admitted = present.iter().copied().filter(|one| rules.admits(*one));
            backend.address = AddressSource::List(admitted.collect());
            true
        });
    }
    chinthe_health::trial::run(&services, checks, OwnPorts::new(trial.config))
        .map_err(|error| out_of_resources_at_start_error(&error))
}

/// Runs the checks, probes the new addresses of VIPs, and predicts from the results what the new
/// configuration would change on the running node (`baseline`). Blocks for up to 12 s.
pub fn run_trial(trial: Trial<'_>, baseline: &Baseline) -> Result<Forecast, Failure> {
    let (checks, used_addresses) =
        probe_new_vip_addresses_during(trial, baseline, || run_checks(trial, Some(baseline)));
    let measured = Measurements {
        checks: checks?,
        used_addresses,
        ..measure_host(trial, baseline)
    };
    Ok(trial.forecast(baseline, &measured))
}

/// The measurements that send no packet and run no command.
pub fn measure_host(trial: Trial<'_>, baseline: &Baseline) -> Measurements {
    Measurements {
        interfaces: interfaces::list(),
        connections: read_kernel_connections(trial.removes_address(baseline)),
        ..Measurements::default()
    }
}

pub(super) fn read_kernel_connections(is_needed: bool) -> KernelConnections {
    if !is_needed {
        return KernelConnections::default();
    }
    KernelConnections {
        open: addresses_with_connections().unwrap_or_default(),
        closed: addresses_with_closed_connections(IN_USE_FOR).unwrap_or_default(),
    }
}
