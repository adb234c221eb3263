//! Which backends of a service get new clients, and whose connections are closed.
//!
//! Clients go to one *group* of backends at a time, and to a backup only while no earlier backend counts
//! as up. `single` has the pool for `balance = "single"`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::{Backend, Endpoint};
use crate::model::{
    AdminState, BackendAddress, Balance, EndpointId, EndpointState, MemberId, Pool, PoolTarget,
    ServiceSettings, Verdict,
};

/// The placeholder address of a backend whose DNS name is not resolved yet.
const UNRESOLVED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The groups of backends that get clients together, in the order of their use: first all
/// regular backends, and then each backup on its own.
fn groups_in_failover_order(backends: &[Backend]) -> impl Iterator<Item = Vec<&Backend>> {
    let (backups, others): (Vec<_>, Vec<_>) = backends
        .iter()
        .partition(|backend| backend.settings().is_backup);
    std::iter::once(others).chain(backups.into_iter().map(|backup| vec![backup]))
}

/// Builds the pool: the backends that get the service's new clients. These are the regular
/// backends if one of them is up or unchecked, and otherwise the first such backup. A backend
/// that a failed connection has ejected still counts as up. Otherwise one client would go to a
/// backup and stay there, and a database would have two writers.
pub(super) fn build_pool(backends: &[Backend], settings: &ServiceSettings) -> Pool {
    let balance = settings.balance;
    let mut groups = groups_in_failover_order(backends);
    let chosen = groups
        .by_ref()
        .map(|group| build_pool_from_backends(&group, settings))
        .find(|pool| !pool.targets.is_empty() || !pool.fallback.is_empty() || pool.has_unchecked)
        .unwrap_or_default();
    let in_use = || chosen.targets.iter().chain(&chosen.fallback);
    let has_returned =
        settings.closes_when_backend_returns && in_use().any(|target| !target.is_unchecked);
    let later = groups.flatten().map(Backend::id);
    let replaced = if has_returned {
        later.collect()
    } else {
        BTreeSet::new()
    };
    let mut ready = backends
        .iter()
        .filter(|backend| backend.admin_state() == AdminState::Ready)
        .peekable();
    // When a UDP backend's port is closed, only one session per second gets the ICMP error,
    // which ejects the address. So the other sessions leave an ejected address too, if there is
    // another one.
    let is_ejected = |endpoint: &Endpoint| {
        endpoint.verdict() == Verdict::Up && !endpoint.is_up_and_not_ejected()
    };
    let leaves_ejected =
        settings.is_udp && !balance.keeps_backend_until_marked_down() && !chosen.targets.is_empty();
    // A map is built much faster from a list than entry by entry.
    let mut endpoints = Vec::new();
    let mut avoided = BTreeSet::new();
    for backend in backends {
        for endpoint in backend.endpoints() {
            let is_lost = backend.admin_state().max(endpoint.admin) == AdminState::Maint
                || endpoint.verdict() == Verdict::Down
                || leaves_ejected && is_ejected(endpoint);
            let state = match (is_lost, replaced.contains(&backend.id())) {
                (false, false) => EndpointState::Alive,
                (true, false) => EndpointState::Lost,
                (_, true) => EndpointState::Replaced,
            };
            let id = endpoint
                .address()
                .map(|address| EndpointId::new(address, backend.id()));
            endpoints.extend(id.zip(Some(state)));
            if endpoint.needs_report_of_next_connect() {
                avoided.extend(id);
            }
        }
    }
    Pool {
        balance,
        verdict_time: time_to_mark_backends_down(backends, &chosen),
        endpoints: endpoints.into_iter().collect(),
        avoided,
        is_down: ready.peek().is_some() && ready.all(|backend| backend.verdict() == Verdict::Down),
        closes_lost: settings.closes_when_backend_down,
        ..chosen
    }
}

/// Calculates [`Pool::verdict_time`]: how long the health checks may need to mark the backends
/// in use as down, or zero if no backend could replace them. Even a backend that is down counts
/// as a possible replacement, because a database replica fails its check until it is promoted.
pub(super) fn time_to_mark_backends_down(backends: &[Backend], pool: &Pool) -> Duration {
    let targets = pool.selectable_targets(pool.balance.keeps_backend_until_marked_down());
    let mut in_use: Vec<_> = targets.map(|target| target.backend).collect();
    in_use.dedup();
    in_use.sort_unstable();
    let (used, others): (Vec<_>, Vec<_>) = backends
        .iter()
        .partition(|backend| in_use.binary_search(&backend.id()).is_ok());
    let may_replace =
        |backend: &&Backend| backend.admin_state() == AdminState::Ready && backend.weight() > 0;
    // A sticky client uses one target, so each other one can replace it.
    let has_next_target = pool.balance.is_sticky() && pool.targets.len() + pool.fallback.len() > 1;
    if !has_next_target && !others.iter().any(may_replace) {
        return Duration::ZERO;
    }
    let times = used.iter().map(|backend| backend.settings().verdict_time);
    times.max().unwrap_or_default()
}

/// Whether the VIP's `holder` sends clients to other backends than this node would, for example
/// to a backup instead of the primary. Only for a service that allows one writer, which is one
/// that closes connections both when a backend goes down and when one returns. `false` while
/// either node lacks a verdict.
pub(crate) fn holder_uses_other_backends(
    backends: &[Backend],
    settings: &ServiceSettings,
    holder: MemberId,
) -> bool {
    if settings.balance == Balance::Single
        || !(settings.closes_when_backend_down && settings.closes_when_backend_returns)
    {
        return false;
    }
    let group_in_use = |verdict: &dyn Fn(&Backend) -> Verdict| {
        let has = |group: &[&Backend], wanted| {
            group.iter().any(|backend| {
                backend.admin_state() == AdminState::Ready && verdict(backend) == wanted
            })
        };
        let mut groups = groups_in_failover_order(backends).enumerate();
        let (index, group) =
            groups.find(|(_, group)| has(group, Verdict::Up) || has(group, Verdict::Unknown))?;
        has(&group, Verdict::Up).then_some(index)
    };
    let own = group_in_use(&Backend::verdict);
    let theirs = group_in_use(&|backend| backend.member_verdicts().get(holder));
    own.zip(theirs).is_some_and(|(own, theirs)| own != theirs)
}

pub(super) fn build_pool_from_backends(backends: &[&Backend], service: &ServiceSettings) -> Pool {
    let balance = service.balance;
    let instances = if balance.needs_client_address() {
        number_endpoints_per_ip(backends)
    } else {
        BTreeMap::new()
    };
    let mut targets = Vec::new();
    let mut fallback = Vec::new();
    let mut has_unchecked = false;
    for backend in backends.iter().filter(|backend| backend.weight() > 0) {
        let settings = backend.settings();
        has_unchecked |= backend.awaits_first_health_check();
        let target = |address| PoolTarget {
            instance: instances
                .get(&EndpointId::new(address, settings.id))
                .copied()
                .unwrap_or(0),
            max_connections: backend.max_connections(address),
            proxy_header: settings.proxy_header,
            ..PoolTarget::new(settings.id, address, backend.weight())
        };
        let parts = match settings.address {
            // The backend has no health check to wait for. Use it at once, so that the first
            // clients go to the backends in the file's order.
            BackendAddress::Fixed(address)
                if settings.has_no_check && backend.awaits_first_health_check() =>
            {
                vec![WeightedAddress {
                    address,
                    fraction: 1.0,
                    is_unchecked: false,
                }]
            }
            _ if balance.needs_client_address() => {
                split_weight_for_source_hash(backend, service.is_udp)
            }
            _ => split_weight_among_addresses(backend, balance),
        };
        let mut last_resorts = backend.last_resort_addresses();
        if !last_resorts.is_empty() {
            let used: BTreeSet<_> = parts.iter().map(|part| part.address).collect();
            last_resorts.retain(|address| !used.contains(address));
        }
        fallback.extend(last_resorts.into_iter().map(target));
        for part in parts {
            has_unchecked |= part.is_unchecked;
            targets.push((
                PoolTarget {
                    is_unchecked: part.is_unchecked,
                    ..target(part.address)
                },
                part.fraction * f64::from(backend.weight()),
            ));
        }
    }
    Pool {
        balance,
        targets: scale_weights_to_integers(&targets, backends, balance),
        fallback,
        has_unchecked,
        ..Pool::default()
    }
}

/// An address of a backend, with its fraction of the backend's weight.
struct WeightedAddress {
    address: SocketAddr,
    fraction: f64,
    is_unchecked: bool,
}

/// Divides a backend's weight among its addresses.
///
/// With `balance = "first"` unchecked addresses stay in the list, so that it doesn't matter which
/// check ends first. An ejected address stays, too.
fn split_weight_among_addresses(backend: &Backend, balance: Balance) -> Vec<WeightedAddress> {
    let keeps_places = balance.is_sticky() && backend.admin_state() == AdminState::Ready;
    let is_unchecked = |endpoint: &Endpoint| {
        keeps_places && endpoint.verdict() == Verdict::Unknown && endpoint.may_get_clients()
    };
    let mut checked: BTreeMap<_, _> = backend.weighted_addresses().into_iter().collect();
    let endpoints = backend.endpoints().iter();
    if balance.keeps_backend_until_marked_down() {
        checked.extend(
            backend
                .last_resort_addresses()
                .into_iter()
                .map(|address| (address, 1.0)),
        );
    }
    let all = (checked.len()
        + endpoints
            .clone()
            .filter(|endpoint| is_unchecked(endpoint))
            .count()) as f64;
    let part = |endpoint: &Endpoint| {
        let address = endpoint.address().unwrap_or(UNRESOLVED);
        match checked.get(&address) {
            Some(part) => Some(WeightedAddress {
                address,
                fraction: part * (checked.len() as f64 / all),
                is_unchecked: false,
            }),
            None => is_unchecked(endpoint).then_some(WeightedAddress {
                address,
                fraction: 1.0 / all,
                is_unchecked: true,
            }),
        }
    };
    endpoints.filter_map(part).collect()
}

/// Divides a backend's weight among its addresses, like [`split_weight_among_addresses`], but for
/// `balance = "source"`.
///
/// An address keeps its clients while it is unchecked, or ejected by a failed connection. Only UDP
/// leaves an ejected one, because most sessions don't get the ICMP error. An address that is down
/// doesn't pass its fraction on to the others: they would draw clients from healthy servers.
fn split_weight_for_source_hash(backend: &Backend, is_udp: bool) -> Vec<WeightedAddress> {
    let has_clients = |endpoint: &&Endpoint| match endpoint.verdict() {
        _ if backend.admin_state() != AdminState::Ready => false,
        Verdict::Up if is_udp => endpoint.is_usable(),
        Verdict::Up | Verdict::Unknown => endpoint.may_get_clients(),
        Verdict::Down => false,
    };
    let endpoints = backend.endpoints().iter();
    let priorities = endpoints
        .clone()
        .filter(has_clients)
        .map(|endpoint| endpoint.priority);
    let best = priorities.min();
    let preferred = endpoints.filter(|endpoint| Some(endpoint.priority) == best);
    let fraction = backend.divide_weight(preferred.clone());
    let part = |endpoint: &Endpoint| {
        let address = endpoint.address().unwrap_or(UNRESOLVED);
        WeightedAddress {
            address,
            fraction: fraction(endpoint),
            is_unchecked: endpoint.verdict() == Verdict::Unknown,
        }
    };
    preferred.filter(has_clients).map(part).collect()
}

/// Numbers the backend addresses that share an IP address, from 0; see [`PoolTarget::instance`].
/// Those that are down count too, so that the others keep their numbers.
fn number_endpoints_per_ip(backends: &[&Backend]) -> BTreeMap<EndpointId, u16> {
    let mut counts = BTreeMap::<IpAddr, u16>::new();
    let mut instances = BTreeMap::new();
    for backend in backends {
        for address in backend.endpoints().iter().filter_map(Endpoint::address) {
            let count = counts.entry(address.ip()).or_default();
            instances.insert(EndpointId::new(address, backend.id()), *count);
            *count = count.saturating_add(1);
        }
    }
    instances
}

/// Scales fractional weights to integers, which the proxy needs.
fn scale_weights_to_integers(
    targets: &[(PoolTarget, f64)],
    backends: &[&Backend],
    balance: Balance,
) -> Vec<PoolTarget> {
    /// The usual largest weight after scaling. 240 has many divisors, so that a backend with two to six
    /// addresses gets exactly as many connections as one with one address.
    const LARGEST: f64 = 240.0;
    /// Rounding changes a weight of this size by 2 % at most.
    const SMALLEST: f64 = 24.0;
    let weights = || targets.iter().map(|(_, weight)| *weight);
    let scale = if balance.needs_client_address() {
        // A scale that depends on the other targets would round differently when one of them fails, and
        // move clients between healthy servers. A configured weight is 256 at most, so the result fits.
        let has_large_group = backends
            .iter()
            .any(|one| one.endpoints().len() as f64 > SMALLEST);
        let heaviest = backends.iter().map(|one| {
            let own = one
                .endpoints()
                .iter()
                .filter_map(|endpoint| endpoint.weight);
            own.fold(one.weight(), u16::max)
        });
        let spare = 256 / heaviest.fold(1, u16::max);
        LARGEST * f64::from(if has_large_group { spare } else { 1 })
    } else if weights().all(|weight| weight.fract() == 0.0) {
        1.0
    } else {
        // The addresses of a large group have small weights beside a single server. The sum of the
        // weights is the length of the proxy's cycle, so their mean stays at `LARGEST`.
        let (smallest, largest) = (
            weights().fold(f64::MAX, f64::min),
            weights().fold(0.0, f64::max),
        );
        let mean = weights().sum::<f64>() / targets.len() as f64;
        (SMALLEST / smallest)
            .min(LARGEST / mean)
            .min(f64::from(u16::MAX) / largest)
            .max(LARGEST / largest)
    };
    let target = |(target, weight): &(PoolTarget, f64)| PoolTarget {
        weight: (weight * scale).round().max(1.0) as u16,
        ..*target
    };
    targets.iter().map(target).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::BackendId;
    use crate::model::{BackendSettings, Time};
    use crate::services::{CheckRun, Service};

    #[test]
    fn a_holder_has_another_writer_if_its_first_backend_that_is_up_is_another_one() {
        use Verdict::{Down, Unknown, Up};
        let me = MemberId(1);
        let holder = MemberId(2);
        let address = ([192, 0, 2, 1], 80).into();
        let ids = [1, 2, 3].map(BackendId);
        let backend = |id| BackendSettings {
            id,
            is_backup: id != ids[0],
            address: BackendAddress::Fixed(address),
            ..BackendSettings::default()
        };
        let several = ServiceSettings {
            backends: ids.map(backend).into(),
            ..ServiceSettings::default()
        };
        let one = ServiceSettings {
            closes_when_backend_down: true,
            closes_when_backend_returns: true,
            ..several.clone()
        };
        for (settings, verdicts, expected) in [
            (&one, [Up, Up, Up], true),
            (&one, [Down, Down, Up], true),
            (&one, [Down, Up, Down], false),
            (&one, [Unknown, Up, Up], false),
            (&one, [Down, Down, Down], false),
            (&several, [Up, Up, Up], false),
        ] {
            let mut service = Service::new(settings);
            for (position, success) in [false, true, true].into_iter().enumerate() {
                let run = CheckRun::regular(Some(address), success, Time::ZERO);
                service.record_check(position, &run, me);
            }
            service.record_member_verdicts(holder, &verdicts);
            assert_eq!(
                holder_uses_other_backends(service.backends(), settings, holder),
                expected,
                "{verdicts:?}"
            );
        }
    }

    /// A service with one backend for each of the `weights`. All are up.
    fn healthy_service(balance: Balance, weights: &[u16]) -> (ServiceSettings, Service) {
        let address = |position: usize| SocketAddr::from(([192, 0, 2, position as u8], 80));
        let backend = |(position, weight): (usize, &u16)| BackendSettings {
            id: BackendId(position as u64),
            address: BackendAddress::Fixed(address(position)),
            weight: *weight,
            verdict_time: Duration::from_secs(6),
            ..BackendSettings::default()
        };
        let settings = ServiceSettings {
            balance,
            backends: weights.iter().enumerate().map(backend).collect(),
            ..ServiceSettings::default()
        };
        let mut service = Service::new(&settings);
        for position in 0..weights.len() {
            let run = CheckRun::regular(Some(address(position)), true, Time::ZERO);
            service.record_check(position, &run, MemberId(1));
        }
        (settings, service)
    }

    #[test]
    fn only_the_address_in_maint_is_lost() {
        let me = MemberId(1);
        let addresses = [1, 2].map(|host| SocketAddr::from(([192, 0, 2, host], 80)));
        let backend = BackendSettings {
            address: BackendAddress::Name("pool:80".into()),
            ..BackendSettings::default()
        };
        let settings = ServiceSettings {
            backends: vec![backend],
            ..ServiceSettings::default()
        };
        let mut service = Service::new(&settings);
        let backend = &mut std::sync::Arc::make_mut(&mut service.backends)[0];
        let resolved = addresses.map(|address| crate::model::ResolvedAddress {
            address,
            priority: 0,
            share: 1,
        });
        backend.apply_resolved_addresses("pool:80", &resolved, me);
        backend.apply_address_overrides([(addresses[0], (AdminState::Maint, None))].into(), me);
        let states: Vec<_> = service
            .build_pool(&settings)
            .endpoints
            .into_values()
            .collect();
        assert_eq!(states, [EndpointState::Lost, EndpointState::Alive]);
    }

    #[test]
    fn the_targets_have_the_weights_of_their_backends() {
        for (balance, expected) in [(Balance::RoundRobin, [1, 3]), (Balance::Source, [240, 720])] {
            let (settings, service) = healthy_service(balance, &[1, 3]);
            let targets = service.build_pool(&settings).targets;
            let weights: Vec<_> = targets.iter().map(|target| target.weight).collect();
            assert_eq!(weights, expected, "{balance:?}");
        }
    }

    #[test]
    fn a_sticky_client_waits_for_the_health_check_only_if_there_is_another_backend() {
        let verdict_time = |weights| {
            let (settings, service) = healthy_service(Balance::Source, weights);
            service.build_pool(&settings).verdict_time
        };
        assert_eq!(verdict_time(&[1]), Duration::ZERO);
        assert_eq!(verdict_time(&[1, 1]), Duration::from_secs(6));
    }
}
