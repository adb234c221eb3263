//! What this host's firewall does to the ports and forwarded backends that a new file adds.

use std::collections::BTreeSet;
use std::path::Path;

use super::firewall::{self, forwarding};
use super::{Case, Finding, Level};
use chinthe_config::{Config, ErrorReport, Failure, Forward, Service};
use chinthe_privileged::launcher::privileges::User;
use chinthe_reload::{Baseline, FirewallEffects};
use chinthe_report::admin::{AdminServer, fetch_status, fetch_status_of};
use chinthe_report::status;

/// The result of [`examine_additions`].
pub(crate) struct Additions {
    /// The errors, warnings and notes.
    pub(crate) findings: Vec<Finding>,
    pub(crate) effects: FirewallEffects,
}

/// A service before the reload.
struct RunningService<'a> {
    name: &'a str,
    is_forwarded: bool,
    ports: BTreeSet<u16>,
    backends: BTreeSet<String>,
}

impl<'a> From<&'a status::Service> for RunningService<'a> {
    fn from(service: &'a status::Service) -> Self {
        let ports = service.listen.iter().flat_map(|at| at.ports.clone());
        let backends = service.backends.iter().map(|one| one.address.clone());
        Self {
            name: &service.name,
            is_forwarded: service.is_forwarded,
            ports: ports.collect(),
            backends: backends.collect(),
        }
    }
}

impl<'a> From<&'a Service> for RunningService<'a> {
    fn from(service: &'a Service) -> Self {
        let backends = service.backends.iter().map(|one| one.address.to_string());
        Self {
            name: &service.name,
            is_forwarded: service.forward == Forward::Kernel,
            ports: service
                .listen
                .iter()
                .map(std::net::SocketAddr::port)
                .collect(),
            backends: backends.collect(),
        }
    }
}

/// Examines the firewall for what `config` has, and the daemon at `server` has not yet.
pub(crate) fn examine_additions(
    file: &Path,
    config: Config,
    server: &AdminServer,
    baseline: &Baseline,
) -> Result<Additions, ErrorReport> {
    let mut before = fetch_status_of(server, "")?;
    // Only the backends of forwarded services concern the firewall.
    if before.services.iter().any(|service| service.is_forwarded) {
        before = fetch_status(server)?;
    }
    let case = Case::without_daemon(file, config, Some(&before.node))?;
    let running = before
        .services
        .iter()
        .map(RunningService::from)
        .collect::<Vec<_>>();
    let forwarded = case.config.forwarded_services();
    let added = forwarded
        .filter(|service| has_additions(service, &running))
        .collect::<Vec<_>>();
    let mut findings = forwarding::check_firewall(&case, &added);
    findings.extend(firewall::check_additions(&case, &before, baseline));
    findings.retain(|finding| finding.level >= Level::Note);
    let effects = effects(&case, &running);
    Ok(Additions { findings, effects })
}

/// The effects of a change from `running` to `new` on the node called `node`. Only the reading of
/// the rules has privileges, and not the lookup of the backends' names.
pub(crate) fn find_firewall_effects(
    file: &Path,
    running: &Config,
    new: Config,
    node: Option<&str>,
) -> Result<FirewallEffects, Failure> {
    let ruleset = firewall::ruleset::Ruleset::read();
    let user = User::find(running.user.as_deref());
    let find = || {
        let case = Case {
            ruleset: ruleset.into(),
            ..Case::without_daemon(file, new, node)?
        };
        let running = running
            .services
            .iter()
            .map(RunningService::from)
            .collect::<Vec<_>>();
        Ok(effects(&case, &running))
    };
    user.and_then(|user| user.run_unprivileged(find))
        .map_err(|error| Failure::without_hint(format!("can't run without privileges: {error}")))?
}

fn effects(case: &Case, running: &[RunningService<'_>]) -> FirewallEffects {
    let is_blocked = |service: &&Service| {
        let known = running.iter().find(|known| known.name == service.name);
        known.is_some_and(|known| match service.forward {
            Forward::Kernel => {
                has_additions(service, running) && forwarding::drops_all_clients(case, service)
            }
            Forward::Proxy => known.is_forwarded && firewall::drops_all_clients(case, service),
        })
    };
    let is_opened = |service: &&Service| {
        let mut closed_now = (*service).clone();
        // A port that is open already stays so with a further backend.
        if let Some(part) = forwarded_part(service, running)
            && (part == **service || forwarding::bypasses_source_limit(case, &part))
        {
            closed_now.listen.retain(|at| !part.listen.contains(at));
        }
        !closed_now.listen.is_empty() && forwarding::bypasses_source_limit(case, &closed_now)
    };
    let blocked = case.config.services.iter().filter(is_blocked);
    let opened = case.config.forwarded_services().filter(is_opened);
    FirewallEffects {
        blocked: blocked.map(|service| service.id).collect(),
        opened: opened.map(|service| service.id).collect(),
    }
}

/// Whether the kernel doesn't forward all ports of the service to all its backends yet.
fn has_additions(service: &Service, running: &[RunningService<'_>]) -> bool {
    forwarded_part(service, running).as_ref() != Some(service)
}

/// The service with only those ports and backends that the kernel forwards already.
fn forwarded_part(service: &Service, running: &[RunningService<'_>]) -> Option<Service> {
    let mut forwarded = running.iter().filter(|known| known.is_forwarded);
    let known = forwarded.find(|known| known.name == service.name)?;
    let mut part = service.clone();
    part.listen.retain(|at| known.ports.contains(&at.port()));
    part.backends
        .retain(|backend| known.backends.contains(&backend.address.to_string()));
    Some(part)
}
