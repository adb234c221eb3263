//! Predicts what a new configuration file would do to each service and VIP of one node, from the
//! results of a trial run of its checks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::baseline::{Baseline, RunningBackend, RunningService};
use super::forecast::{Finding, Forecast, Outlook, sorted_services_and_vips};
use super::ports::listen_addresses_overlap;
use chinthe_config::interfaces::Interface;
use chinthe_config::{
    Announce, Backend, Check, CheckKind, Config, Failure, Service, Track, Transport, Vip,
    duration_text, is_name_covered, list,
};
use chinthe_model::{
    BackendId, Balance, CheckFailure, CheckResult, CommandFailure, Mac, PriorityContribution,
    ServiceId, TRIAL_TIME_LIMIT, Tracked, TrialResults, Verdict, Weight,
};

const BACKEND_HINT: &str = "compare `check` and `address` with what the backends serve";
const NAME_HINT: &str = "check the name, and that the first server in /etc/resolv.conf answers: clients would fail until a slow lookup has ended";
const CHECK_HINT: &str =
    "look at the check; a command runs as the daemon's user, without privileges";
const TRACK_HINT: &str =
    "correct what the VIP tracks; with a `weight` other than 0, a failure only lowers the priority";
const LISTEN_HINT: &str = "if that is not intended, correct `listen` or the VIP's address; `0.0.0.0` covers only IPv4, and `[::]` only IPv6";

/// A machine outside the cluster that uses an address which the new configuration file adds to a
/// VIP.
#[derive(Debug, Clone, Copy)]
pub struct ForeignAddressOwner {
    /// The machine's MAC address.
    pub mac: Mac,
    /// Whether the machine has replied to the probe. If not, only an old entry of the neighbour
    /// table names it.
    pub has_replied: bool,
}

/// The addresses that a file adds to its VIPs, and that other machines use.
pub type UsedAddresses = BTreeMap<IpAddr, ForeignAddressOwner>;

/// The predicted state of one service's backends after a reload with the new file.
#[derive(Default)]
struct PredictedBackends {
    has_usable: bool,
    /// The backends that the file makes unusable, each with the reason.
    failures: Vec<String>,
    /// Whether at least one backend has a real fault. A server that replies but has another role,
    /// such as a database replica, doesn't count.
    has_fault: bool,
}

struct ReloadPredictor<'a> {
    config: &'a Config,
    baseline: &'a Baseline,
    results: &'a TrialResults,
    interfaces: &'a [Interface],
    backends: BTreeMap<ServiceId, PredictedBackends>,
    /// See [`Clients::moves`](super::Clients::moves).
    moves: BTreeSet<(ServiceId, ServiceId)>,
}

pub(super) fn predict_reload_effects(
    config: &Config,
    baseline: &Baseline,
    results: &TrialResults,
    used: &UsedAddresses,
    interfaces: &[Interface],
) -> Forecast {
    if config.cluster.is_witness(&baseline.node) {
        return Forecast::default();
    }
    let running = baseline.backends.iter().copied().collect();
    let backends = config.services.iter().map(|service| {
        (
            service.id,
            predict_backends(service, config, baseline, &running, results),
        )
    });
    let prediction = ReloadPredictor {
        config,
        baseline,
        results,
        interfaces,
        backends: backends.collect(),
        moves: baseline.clients.moves(config),
    };
    // A node holds all VIPs of a group or none.
    let unfit = config.vips.iter().filter(|vip| !prediction.can_hold(vip));
    let unfit_groups: BTreeSet<_> = unfit.map(Vip::elected_as).collect();

    let (services, vips) = sorted_services_and_vips(config);
    let of_services = services
        .iter()
        .map(|service| prediction.predict_service(service, &unfit_groups));
    let of_vips = vips
        .iter()
        .map(|vip| prediction.predict_vip(vip, &unfit_groups, used));

    let mut forecast = Forecast::default();
    for (subject, (outlook, failure)) in of_services.chain(of_vips).enumerate() {
        forecast.set_outlook(subject, outlook);
        forecast.findings.extend(failure.map(|failure| Finding {
            subject: Some(subject),
            failure,
        }));
    }
    // The status and the log show only the first error.
    let mut findings = std::mem::take(&mut forecast.findings);
    findings.sort_by_key(|finding| forecast.outlook(finding.subject?));
    let warnings = prediction.collect_warnings(used).into_iter();
    let warnings = warnings.chain(warn_of_ended_weights(config, baseline));
    findings.extend(warnings.map(|failure| Finding {
        subject: None,
        failure,
    }));
    Forecast {
        findings,
        ..forecast
    }
}

fn warn_of_ended_weights(config: &Config, baseline: &Baseline) -> Option<Failure> {
    let ended = config.services.iter().flat_map(|service| {
        let backends = service.backends.iter();
        let ended = backends.filter(|backend| baseline.ends_weight_override(backend));
        ended.map(|backend| format!("`{}/{}`", service.name, backend.name))
    });
    let ended: Vec<_> = ended.collect();
    (!ended.is_empty()).then(|| {
        Failure::new(
            format!(
                "the new weight in the file ends the override of {}",
                ended.join(", ")
            ),
            "`chinthe weight` sets it again after the reload",
        )
    })
}

fn predict_backends(
    service: &Service,
    config: &Config,
    baseline: &Baseline,
    running: &BTreeMap<BackendId, RunningBackend>,
    results: &TrialResults,
) -> PredictedBackends {
    let mut sum = PredictedBackends::default();
    let of = |backend: &Backend| running.get(&backend.id);
    // While the file has a working writer's name, no other server is meant to get its clients.
    let is_single = service.balance == Balance::Single;
    let has_standby = (service.backends.iter().filter_map(of)).any(|old| old.is_standby);
    let is_writer = |old: &RunningBackend| has_standby && !old.is_standby && old.is_usable;
    let keeps_writer = is_single && service.backends.iter().filter_map(of).any(is_writer);
    for backend in &service.backends {
        let name = &backend.name;
        let old = of(backend);
        if old.is_some_and(|old| !old.is_ready || is_single && old.is_stale)
            || keeps_writer && !old.is_some_and(is_writer)
        {
            continue;
        }
        let kept = old.filter(|_| !baseline.ends_weight_override(backend));
        if kept.and_then(|old| old.weight).unwrap_or(backend.weight) == 0 {
            if old.is_some_and(|old| old.is_usable) {
                sum.failures.push(format!("`{name}`: weight 0"));
            }
            continue;
        }
        match results.backends.get(&backend.id) {
            Some(Some(Err(failure))) => {
                sum.has_fault |= !backend.check.shows_other_role(failure);
                sum.failures
                    .push(format!("`{name}` ({}): {failure}", backend.address));
            }
            Some(_) if is_backend_the_running_proxy(backend, service, config, baseline) => {
                sum.has_fault = true;
                sum.failures.push(format!(
                    "`{name}` ({}): only chinthe itself listens there",
                    backend.address
                ));
            }
            Some(_) => sum.has_usable = true,
            None => sum.has_usable |= old.is_some_and(|old| !old.is_down),
        }
    }
    sum
}

/// Whether the health check of `backend` has reached the running proxy of a node instead of a
/// server. That happens at the service's own port of a VIP, where connections would go in a
/// circle. It also happens at a port that the new file leaves to a local program (`share_port`).
fn is_backend_the_running_proxy(
    backend: &Backend,
    service: &Service,
    config: &Config,
    baseline: &Baseline,
) -> bool {
    let Some(address) = backend.address.known() else {
        return false;
    };
    let mut listen = service.listen.iter();
    if listen.any(|at| listen_addresses_overlap(*at, address))
        && config
            .vips
            .iter()
            .flat_map(Vip::ips)
            .any(|ip| ip == address.ip())
    {
        return true;
    }
    let mut nodes = config.cluster.nodes.iter();
    let is_witness = nodes.any(|(name, ip)| *ip == address.ip() && config.cluster.is_witness(name));
    let mut shared_ports = service.shared_ports.iter();
    let mut running_ports = baseline.running.ports.iter();
    config.cluster.has_node_at(address.ip())
        && !is_witness
        && shared_ports.any(|shared| shared.address.port() == address.port())
        && running_ports.any(|(transport, at)| {
            *transport == service.transport && listen_addresses_overlap(*at, address)
        })
}

impl ReloadPredictor<'_> {
    fn predict_service(
        &self,
        service: &Service,
        unfit_groups: &BTreeSet<&str>,
    ) -> (Outlook, Option<Failure>) {
        let name = &service.name;
        let backends = &self.backends[&service.id];
        let failures = list("", backends.failures.iter().cloned(), "; ");
        if backends.has_usable {
            let is_fit = |vip: &Vip| !unfit_groups.contains(vip.elected_as());
            let outlook = if self.config.gets_clients(service.id, is_fit) {
                Outlook::Serves
            } else {
                Outlook::Idle
            };
            let message = format!("some backends of `{name}` fail their check: {failures}");
            return (
                outlook,
                backends
                    .has_fault
                    .then(|| Failure::new(message, BACKEND_HINT)),
            );
        }
        let is_served = self.is_service_served_now(service);
        if backends.failures.is_empty() && !is_served {
            return (Outlook::Idle, None);
        }
        let stays_here = |vip: &Vip| {
            let is_tracked = vip
                .track
                .iter()
                .any(|track| track.what == Tracked::Service(service.id));
            !is_tracked && self.is_held_here(vip)
        };
        let outlook = if !is_served {
            Outlook::Idle
        } else if self.config.vips_of(service.id).any(stays_here) {
            Outlook::Breaks
        } else {
            Outlook::Loses
        };
        let failure = if backends.failures.is_empty() {
            let message = format!("the file removes the last usable backend of `{name}`");
            Failure::new(message, "`chinthe status` lists the backends")
        } else {
            let message = format!("no backend of `{name}` is usable with the new file: {failures}");
            let is_unresolved = |backend: &chinthe_config::Backend| {
                self.results.backends.get(&backend.id) == Some(&Some(Err(CheckFailure::Resolve)))
            };
            let has_name = service.backends.iter().any(is_unresolved);
            Failure::new(message, if has_name { NAME_HINT } else { BACKEND_HINT })
        };
        (outlook, Some(failure))
    }

    fn predict_vip(
        &self,
        vip: &Vip,
        unfit_groups: &BTreeSet<&str>,
        used: &UsedAddresses,
    ) -> (Outlook, Option<Failure>) {
        let name = &vip.name;
        if let Some(failure) =
            find_address_conflict(vip, used, true).or_else(|| self.find_lost_listeners(vip))
        {
            return (Outlook::Breaks, Some(failure));
        }
        if !unfit_groups.contains(vip.elected_as()) {
            return (Outlook::Serves, None);
        }
        let mut group = self
            .config
            .vips
            .iter()
            .filter(|other| other.elected_as() == vip.elected_as());
        let is_held_here = group.any(|vip| self.is_held_here(vip));
        let unmet = vip.track.iter().find(|track| {
            self.makes_node_ineligible(track) && !self.has_only_removed_backends(track)
        });
        let (reason, hint) = match (unmet, self.interface_without_link(vip)) {
            (Some(track), _) => (self.describe_track_failure(track), TRACK_HINT),
            (None, Some(interface)) => (
                format!("`{interface}` is down, or has no carrier"),
                "`ip link` lists the interfaces",
            ),
            (None, None) => return (Outlook::Idle, None),
        };
        let failure = Failure::new(
            format!("the node can't hold `{name}` with the new file: {reason}"),
            hint,
        );
        if is_held_here {
            return (Outlook::Loses, Some(failure));
        }
        let is_eligible = self
            .baseline
            .running_vips_replaced_by(vip)
            .all(|old| old.is_eligible);
        (Outlook::Idle, is_eligible.then_some(failure))
    }

    fn interface_without_link<'v>(&self, vip: &'v Vip) -> Option<&'v String> {
        let name = vip.interface.on(&self.baseline.node)?;
        let interface = self
            .interfaces
            .iter()
            .find(|interface| interface.name == *name)?;
        (vip.announce == Announce::Arp && !interface.has_carrier).then_some(name)
    }

    /// Whether this node serves the clients of the new file's `service` already now: a healthy
    /// running service has the same id, has one of its clients, or listens at one of its addresses under
    /// another name.
    fn is_service_served_now(&self, service: &Service) -> bool {
        let has_its_clients = |old: &RunningService| {
            old.id == service.id
                || self.moves.contains(&(old.id, service.id))
                || old.transport == service.transport
                    && old.server_names == service.server_names
                    && old.listen.iter().any(|at| listens_at(service, *at))
        };
        self.baseline
            .services
            .iter()
            .any(|old| old.is_served && has_its_clients(old))
    }

    fn is_held_here(&self, vip: &Vip) -> bool {
        self.baseline
            .running_vips_replaced_by(vip)
            .any(|old| old.is_held_here)
    }

    fn can_hold(&self, vip: &Vip) -> bool {
        let is_excluded = self
            .baseline
            .running_vips_replaced_by(vip)
            .any(|old| old.is_excluded);
        !is_excluded
            && self.interface_without_link(vip).is_none()
            && !vip
                .track
                .iter()
                .any(|track| self.makes_node_ineligible(track))
    }

    /// Whether a tracked service or check would make this node ineligible for the VIP with the new
    /// file.
    fn makes_node_ineligible(&self, track: &Track) -> bool {
        let result = self.predict_tracked_result(track.what);
        let weight = Weight {
            weight: track.weight,
            reverse: track.reverse,
        };
        result.verdict != Verdict::Unknown
            && weight.contribution_for_result(result) == PriorityContribution::Ineligible
    }

    /// Whether a tracked service works now, and would fail only because the new file removes its
    /// usable backends, not because one fails a check.
    fn has_only_removed_backends(&self, track: &Track) -> bool {
        let mut services = self.config.services.iter();
        let service = services.find(|service| track.what == Tracked::Service(service.id));
        !track.reverse
            && service.is_some_and(|service| {
                self.is_service_served_now(service)
                    && self.backends[&service.id].failures.is_empty()
            })
    }

    fn predict_tracked_result(&self, tracked: Tracked) -> CheckResult {
        let id = match tracked {
            Tracked::Service(id) => {
                return self
                    .backends
                    .get(&id)
                    .map(|backends| backends.has_usable)
                    .into();
            }
            Tracked::Check(id) => id,
        };
        match self.results.checks.get(&id) {
            Some(Some(Err(CommandFailure::Number(number)))) => CheckResult {
                verdict: Verdict::Down,
                number: Some(*number),
            },
            Some(result) => result.as_ref().map(Result::is_ok).into(),
            None => {
                let running = self.baseline.checks.iter().find(|(old, ..)| *old == id);
                running
                    .map(|&(_, verdict, number)| CheckResult { verdict, number })
                    .unwrap_or_default()
            }
        }
    }

    /// Why a tracked service or check makes this node ineligible.
    fn describe_track_failure(&self, track: &Track) -> String {
        let name = &track.name;
        match track.what {
            _ if track.reverse => format!("`{name}` is healthy, and is tracked with `reverse`"),
            Tracked::Service(_) => format!("service `{name}` has no usable backend"),
            Tracked::Check(id) => match self.results.checks.get(&id) {
                Some(Some(Err(failure))) => format!("check `{name}` fails: {failure}"),
                _ => format!("check `{name}` fails"),
            },
        }
    }

    /// The services that this node serves now and that the new file keeps, each as a pair of the
    /// running service and its new configuration.
    fn services_kept_by_new_config(&self) -> impl Iterator<Item = (&RunningService, &Service)> {
        let served = self.baseline.services.iter().filter(|old| old.is_served);
        served.filter_map(|old| {
            Some((
                old,
                self.config.services.iter().find(|new| new.id == old.id)?,
            ))
        })
    }

    /// The error to report if a service that gets clients at this VIP now would listen at no VIP
    /// with the new file. That happens if the VIP's address or the service's `listen` changes, and
    /// the two no longer match.
    fn find_lost_listeners(&self, vip: &Vip) -> Option<Failure> {
        let old_vip = self.baseline.running_vips_replaced_by(vip).next()?;
        let has_new_address = vip.ips().any(|ip| !old_vip.addresses.contains(&ip));
        let (_, service) = self.services_kept_by_new_config().find(|(old, new)| {
            let had_clients = client_facing_addresses(old, &old_vip.addresses)
                .next()
                .is_some();
            let has_new_listener = new.listen.iter().any(|at| !old.listen.contains(at));
            let has_other_vip = self.config.vips_of(new.id).next().is_some();
            let is_replaced = old.listen.iter().any(|at| {
                let mut addresses = vip.ips().map(|ip| SocketAddr::new(ip, at.port()));
                vip.local_ports.contains(&at.port())
                    || addresses.any(|address| self.has_listener_at(old.transport, address))
            });
            had_clients && (has_new_address || has_new_listener) && !has_other_vip && !is_replaced
        })?;
        let message = format!(
            "`{}` listens at no address of `{}` with the new file",
            service.name, vip.name
        );
        Some(Failure::new(message, LISTEN_HINT))
    }

    /// Whether a service of the new file listens at this address.
    fn has_listener_at(&self, transport: Transport, address: SocketAddr) -> bool {
        let mut services = self.config.services.iter();
        services.any(|service| service.transport == transport && listens_at(service, address))
    }

    /// The warnings about the new file that never make a reload fail, such as a check without a
    /// result or a removed VIP address.
    fn collect_warnings(&self, used: &UsedAddresses) -> Vec<Failure> {
        let config = self.config;
        let mut warnings: Vec<_> = config
            .checks
            .iter()
            .filter_map(|check| self.warning_for_check(check))
            .collect();
        warnings.extend(
            config
                .vips
                .iter()
                .filter_map(|vip| find_address_conflict(vip, used, false)),
        );
        for service in &config.services {
            if service
                .backends
                .iter()
                .any(|backend| self.results.backends.get(&backend.id) == Some(&None))
            {
                warnings.push(check_without_result_warning(&format!(
                    "the health check of `{}`",
                    service.name
                )));
            }
        }
        let served = self.baseline.services.iter().filter(|old| old.is_served);
        warnings.extend(served.filter_map(|old| lost_names_warning(old, config)));
        if config.cluster.needs_majority && self.baseline.running.voters.is_none() {
            warnings.push(Failure::new(
                format!(
                    "turning the quorum on leaves the VIPs without a holder for about {}, until the nodes vote",
                    duration_text(config.cluster.hang_timeout)
                ),
                "choose a quiet time, because proxied connections can end",
            ));
        }
        warnings.extend(
            config
                .services
                .iter()
                .filter_map(|service| self.unknown_listen_address_warning(service)),
        );
        let kept_vips = self
            .baseline
            .vips
            .iter()
            .filter(|old| config.vips.iter().any(|vip| vip.id == old.id));
        let old_addresses = kept_vips.flat_map(|old| old.addresses.iter().copied());
        let new_addresses = BTreeSet::from_iter(config.vip_addresses());
        let (kept, removed): (Vec<_>, Vec<_>) =
            old_addresses.partition(|ip| new_addresses.contains(ip));
        if !removed.is_empty() {
            let addresses = list("", removed.iter().map(ToString::to_string), ", ");
            warnings.push(Failure::new(
                format!("with the new file, no VIP has {addresses}"),
                "if clients still use an old address, keep it in `addresses`",
            ));
        }
        for (old, new) in self.services_kept_by_new_config() {
            if old.listen == new.listen && old.transport == new.transport {
                continue;
            }
            let is_closed = |at: &SocketAddr| !self.has_listener_at(old.transport, *at);
            if let Some(closed) = client_facing_addresses(old, &kept).find(is_closed) {
                let message = format!(
                    "with the new file, `{}` no longer serves the clients of {closed}/{}",
                    new.name,
                    old.transport.as_str()
                );
                warnings.push(Failure::new(message, LISTEN_HINT));
            }
        }
        warnings
    }

    /// The warning for a new `listen` address that belongs neither to a VIP or node in the file nor
    /// to this host. It is no error: the proxy can bind any address, and another program may add it
    /// later.
    fn unknown_listen_address_warning(&self, service: &Service) -> Option<Failure> {
        let is_known = |ip: IpAddr| {
            let mut own = self
                .interfaces
                .iter()
                .flat_map(|interface| &interface.addresses);
            let mut running = self.baseline.services.iter().flat_map(|old| &old.listen);
            self.config.knows_listen_address(ip)
                || own.any(|address| address.addr() == ip)
                || running.any(|address| address.ip() == ip)
        };
        let address = service.listen.iter().find(|at| !is_known(at.ip()))?;
        let message = format!(
            "`{}` listens at {address}, which is neither a VIP nor an address of the node",
            service.name
        );
        Some(Failure::new(
            message,
            "check `listen` for a typing error; ignore this if another program adds the address later",
        ))
    }

    fn warning_for_check(&self, check: &Check) -> Option<Failure> {
        let name = &check.name;
        match self.results.checks.get(&check.id)? {
            Some(Ok(())) => None,
            Some(Err(failure)) => Some(Failure::new(
                format!("check `{name}` fails: {failure}"),
                CHECK_HINT,
            )),
            None if matches!(check.kind, CheckKind::File(_)) => None,
            None => Some(check_without_result_warning(&format!("check `{name}`"))),
        }
    }
}

fn check_without_result_warning(check: &str) -> Failure {
    let message = format!(
        "{check} had no result in the trial, which waits {} s at most",
        TRIAL_TIME_LIMIT.as_secs()
    );
    Failure::new(
        message,
        "`chinthe status` shows its result after the reload",
    )
}

fn find_address_conflict(vip: &Vip, used: &UsedAddresses, has_replied: bool) -> Option<Failure> {
    let mut owners = vip.ips().filter_map(|ip| used.get_key_value(&ip));
    let (ip, owner) = owners.find(|(_, owner)| owner.has_replied == has_replied)?;
    let mac = owner.mac;
    let verb = if has_replied { "is" } else { "was recently" };
    Some(Failure::new(
        format!(
            "{ip} of `{}` {verb} used by a machine outside the cluster, {mac}",
            vip.name
        ),
        "choose an address that is free; to take it over from keepalived, set `vrrp`",
    ))
}

/// The warning for the server names of `old` that the file gives to no service, also without clients.
fn lost_names_warning(old: &RunningService, config: &Config) -> Option<Failure> {
    let successors = || {
        let services = config.services.iter();
        services.filter(|new| old.listen.iter().any(|at| listens_at(new, *at)))
    };
    let is_kept = |name: &str| {
        successors().any(|new| {
            let mut entries = new.server_names.iter();
            new.id == old.id && new.server_names.is_empty()
                || entries.any(|entry| is_name_covered(name, entry))
        })
    };
    let lost = old.server_names.iter().filter(|name| !is_kept(name));
    let lost: Vec<_> = lost.map(|name| format!("`{name}`")).collect();
    (!lost.is_empty()).then(|| {
        Failure::new(
            format!("with the new file, no service has {}", list("", lost, ", ")),
            "check `server_names` and `enabled` for a typing error",
        )
    })
}

fn listens_at(service: &Service, address: SocketAddr) -> bool {
    service
        .listen
        .iter()
        .any(|at| listen_addresses_overlap(*at, address))
}

/// The addresses with ports at which clients reach a running service through these VIP addresses.
fn client_facing_addresses(
    service: &RunningService,
    ips: &[IpAddr],
) -> impl Iterator<Item = SocketAddr> {
    service.listen.iter().flat_map(move |at| {
        let addresses = ips.iter().map(|ip| SocketAddr::new(*ip, at.port()));
        addresses.filter(|address| listen_addresses_overlap(*at, *address))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trial::firewall::FirewallEffects;
    use Outlook::{Breaks, Idle, Loses, Serves};

    const TRACKED: &str = "track = [{ service = 'web' }]";
    const WEIGHTED: &str = "track = [{ service = 'web', weight = 20 }]";
    const UNTRACKED: &str = "";

    /// A node that serves a service with one backend at a VIP. `track` is a line of the VIP's table.
    fn serving(track: &str, is_holder: bool) -> (Config, Baseline) {
        let text = format!(
            "[cluster]\nname = 'a'\nseeds = []\n\
             [[vip]]\nname = 'vi_1'\naddress = '192.0.2.69'\ninterface = 'eth1'\n{track}\n\
             [[service]]\nname = 'web'\nlisten = ['192.0.2.69:80']\n\
             backend = [{{ name = 'one', address = '192.0.2.1:80' }}]\n"
        );
        let (config, _) = chinthe_config::parse(&text, "test").unwrap();
        let mut baseline = Baseline::serving(&config);
        baseline.vips[0].is_held_here = is_holder;
        (config, baseline)
    }

    /// The outlooks of that service and of its VIP. `passes` is the trial's result for the backend.
    fn outlooks(track: &str, is_holder: bool, passes: bool) -> [Outlook; 2] {
        let (config, baseline) = serving(track, is_holder);
        let result = passes.then_some(()).ok_or(CheckFailure::Refused);
        let results = TrialResults {
            backends: [(config.services[0].backends[0].id, Some(result))].into(),
            ..TrialResults::default()
        };
        let used = UsedAddresses::new();
        let forecast = predict_reload_effects(&config, &baseline, &results, &used, &[]);
        [0, 1].map(|subject| forecast.outlook(subject).unwrap())
    }

    #[test]
    fn a_node_can_hold_a_vip_whose_tracked_service_passes_the_trial() {
        for track in [TRACKED, WEIGHTED] {
            assert_eq!(outlooks(track, true, true), [Serves, Serves], "{track}");
        }
    }

    #[test]
    fn a_tracked_service_that_fails_the_trial_costs_the_vip_unless_it_has_a_weight() {
        assert_eq!(outlooks(TRACKED, true, false), [Loses, Loses]);
        assert_eq!(outlooks(TRACKED, false, false), [Loses, Idle]);
        assert_eq!(outlooks(WEIGHTED, true, false), [Loses, Serves]);
    }

    #[test]
    fn a_service_that_fails_the_trial_breaks_on_the_holder_of_a_vip_that_does_not_track_it() {
        assert_eq!(outlooks(UNTRACKED, true, false), [Breaks, Serves]);
        assert_eq!(outlooks(UNTRACKED, false, false), [Loses, Serves]);
    }

    /// The outlook of the service `name` in the `new` file, whose backends `failing` fail the trial.
    fn outlook_of(name: &str, new: &str, baseline: &Baseline, failing: &str) -> Outlook {
        let (config, _) = chinthe_config::parse(new, "test").unwrap();
        let backends = config.services.iter().flat_map(|one| &one.backends);
        let failed = backends.filter(|one| one.name == failing);
        let results = TrialResults {
            backends: (failed.map(|one| (one.id, Some(Err(CheckFailure::Refused))))).collect(),
            ..TrialResults::default()
        };
        let forecast = predict_reload_effects(&config, baseline, &results, &BTreeMap::new(), &[]);
        let (services, _) = sorted_services_and_vips(&config);
        let subject = services.iter().position(|one| one.name == name);
        forecast.outlook(subject.unwrap()).unwrap()
    }

    const HEAD: &str = "[cluster]\nname = 'a'\nseeds = []\n\
        [[vip]]\nname = 'v'\naddress = '192.0.2.69'\ninterface = 'eth1'\n\
        [[service]]\nname = 'old'\nlisten = ['192.0.2.69:443']\n\
        backend = [{ name = 'one', address = '192.0.2.1:1' }, { name = 'two', address = '192.0.2.2:1' }]\n";

    #[test]
    fn a_new_service_without_a_working_backend_breaks_only_if_it_takes_present_clients() {
        let (running, _) = chinthe_config::parse(HEAD, "test").unwrap();
        let new = format!(
            "{HEAD}[[service]]\nname = 'new'\nlisten = ['192.0.2.69:443']\nserver_names = ['a.org']\n\
             backend = [{{ name = 'dead', address = '192.0.2.3:1' }}]"
        );
        for (name, outlook) in [("a.org", Breaks), ("b.org", Idle)] {
            let client = chinthe_config::SampledClient {
                transport: Transport::Tcp,
                frontend: ([192, 0, 2, 69], 443).into(),
                server_name: Some(chinthe_config::RequestedName::new(name, "")),
                address: [10, 0, 0, 1].into(),
                proxy: None,
                was_blocked: false,
            };
            let mut baseline = Baseline::serving(&running);
            let losses = crate::LastLosses::default();
            baseline.clients = crate::Clients::describe(vec![client], &running, &[], losses);
            assert_eq!(outlook_of("new", &new, &baseline, "dead"), outlook);
        }
    }

    #[test]
    fn neither_a_standby_nor_a_stale_server_makes_up_for_a_mistyped_writer() {
        let file = format!("{HEAD}balance = 'single'");
        let (running, _) = chinthe_config::parse(&file, "test").unwrap();
        let baseline = |is_stale| {
            let backends = running.services[0].backends.iter().map(|one| {
                let is_standby = one.name == "two";
                let state = RunningBackend {
                    is_down: false,
                    is_usable: true,
                    is_ready: true,
                    is_standby,
                    is_stale: is_standby && is_stale,
                    weight: None,
                };
                (one.id, state)
            });
            Baseline {
                backends: backends.collect(),
                ..Baseline::serving(&running)
            }
        };
        assert_eq!(outlook_of("old", &file, &baseline(false), "one"), Breaks);
        assert_eq!(outlook_of("old", &file, &baseline(false), "two"), Serves);
        let removed = file.replace("{ name = 'one', address = '192.0.2.1:1' }, ", "");
        assert_eq!(outlook_of("old", &removed, &baseline(false), ""), Serves);
        assert_eq!(outlook_of("old", &removed, &baseline(true), ""), Breaks);
    }

    #[test]
    fn a_firewall_that_would_block_a_service_counts_only_on_a_node_that_serves_it_now() {
        for (is_served, outlook) in [(true, Loses), (false, Idle)] {
            let (config, mut baseline) = serving(UNTRACKED, true);
            baseline.services[0].is_served = is_served;
            let effects = FirewallEffects {
                blocked: vec![config.services[0].id],
                opened: Vec::new(),
            };
            let mut forecast = Forecast::default();
            forecast.add_firewall_effects(&config, &baseline, &effects);
            assert_eq!(forecast.outlook(0), Some(outlook));
            assert_eq!(forecast.findings.len(), usize::from(is_served));
        }
    }
}
