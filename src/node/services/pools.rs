//! Where the proxy sends new connections. That follows from the state of the core and the
//! configured weights.

use std::net::{Ipv4Addr, SocketAddr};

use chinthe_config::{self as config, Balance, Config, HealthCheckKind, Transport};
use chinthe_core::{AdminState, Backend, Core, Endpoint, Service, Verdict};
use chinthe_proxy::{Pool, Pools, Target};

/// The pools of all services.
pub(crate) fn pools(core: &Core, config: &Config) -> Pools {
    let services = core.services().iter().zip(&config.services);
    services
        .map(|(service, configured)| (service.id(), pool(service, configured)))
        .collect()
}

/// Backends that get clients at the same time.
type Group<'s> = Vec<(&'s Backend, &'s config::Backend)>;

/// All backends that are no backups, and then each backup on its own, in the file's order.
fn groups<'s>(
    service: &'s Service,
    configured: &'s config::Service,
) -> impl Iterator<Item = Group<'s>> {
    let backends = service.backends().iter().zip(&configured.backends);
    let (backups, others): (Group<'_>, Group<'_>) =
        backends.partition(|(_, configured)| configured.backup);
    std::iter::once(others).chain(backups.into_iter().map(|backup| vec![backup]))
}

/// Uses the first group with a backend that is up or unchecked. An ejected backend is still up: a
/// client that went to a backup after one failed connection would stay there, and a database would
/// have two writers.
fn pool(service: &Service, configured: &config::Service) -> Pool {
    let mut groups = groups(service, configured);
    let chosen = groups
        .by_ref()
        .map(|group| pool_of(&group, configured.balance))
        .find(|pool| !pool.targets.is_empty() || !pool.fallback.is_empty() || pool.has_unchecked)
        .unwrap_or_default();
    let in_use = || chosen.targets.iter().chain(&chosen.fallback);
    let has_returned =
        configured.close_when_backend_returns && in_use().any(|target| !target.is_unchecked);
    let replaced = groups
        .flatten()
        .filter(|_| has_returned)
        .flat_map(|(backup, _)| backup.endpoints());
    // One server can be both a backup and another backend, with different checks.
    let replaced = replaced
        .filter_map(Endpoint::address)
        .filter(|address| in_use().all(|target| target.address != *address));
    let closing = service
        .backends()
        .iter()
        .filter(|_| configured.close_when_backend_down);
    let down = closing.flat_map(|backend| {
        let is_in_maintenance = backend.admin() == AdminState::Maint;
        backend
            .endpoints()
            .iter()
            .filter(move |endpoint| is_in_maintenance || endpoint.verdict() == Verdict::Down)
    });
    let mut ready = service
        .backends()
        .iter()
        .filter(|backend| backend.admin() == AdminState::Ready)
        .peekable();
    let checked = service
        .backends()
        .iter()
        .filter(|backend| backend.admin() != AdminState::Maint);
    // Only one session per second learns of a closed port. The others leave an ejected address too,
    // if there is another one.
    let is_ejected =
        |endpoint: &Endpoint| endpoint.verdict() == Verdict::Up && !endpoint.is_reached();
    let leaves_ejected = configured.transport == Transport::Udp
        && configured.balance != Balance::First
        && !chosen.targets.is_empty();
    let is_lost = |endpoint: &Endpoint| {
        endpoint.verdict() == Verdict::Down || leaves_ejected && is_ejected(endpoint)
    };
    let alive = checked
        .flat_map(Backend::endpoints)
        .filter(|endpoint| !is_lost(endpoint));
    Pool {
        balance: configured.balance,
        alive: alive.filter_map(Endpoint::address).collect(),
        is_down: ready.peek().is_some() && ready.all(|backend| backend.verdict() == Verdict::Down),
        closed: down.filter_map(Endpoint::address).chain(replaced).collect(),
        closes_lost: configured.close_when_backend_down,
        ..chosen
    }
}

fn pool_of(backends: &[(&Backend, &config::Backend)], balance: Balance) -> Pool {
    let mut targets = Vec::new();
    let mut fallback = Vec::new();
    let mut has_unchecked = false;
    for (backend, configured) in backends {
        let id = backend.id();
        let weight = backend.weight().unwrap_or(configured.weight);
        if weight > 0 {
            has_unchecked |= backend.is_unchecked();
            let target = |address| Target {
                max_connections: configured.max_connections,
                proxy_header: configured.proxy_header,
                ..Target::new(id, address, weight)
            };
            let parts = match (&configured.check.kind, &configured.address) {
                // There is no check to wait for. The first clients take their turns in the file's
                // order.
                (HealthCheckKind::None, config::Endpoint::Address(address))
                    if backend.is_unchecked() =>
                {
                    vec![(*address, 1.0, false)]
                }
                _ => parts(backend, balance),
            };
            for (address, part, is_unchecked) in parts {
                has_unchecked |= is_unchecked;
                targets.push((
                    Target {
                        is_unchecked,
                        ..target(address)
                    },
                    part * f64::from(weight),
                ));
            }
            if balance != Balance::First {
                fallback.extend(backend.last_resorts().into_iter().map(target));
            }
        }
    }
    Pool {
        targets: with_whole_weights(&targets),
        fallback,
        has_unchecked,
        ..Pool::default()
    }
}

/// The addresses of a backend, each with its part of the weight and whether it is unchecked.
///
/// With `first` and `source` each client belongs to one address. Unchecked addresses keep their
/// places there, so that the order of the checks' results changes nothing. With `first` an ejected
/// address keeps its place, too.
fn parts(backend: &Backend, balance: Balance) -> Vec<(SocketAddr, f64, bool)> {
    let keeps_places =
        matches!(balance, Balance::First | Balance::Source) && backend.admin() == AdminState::Ready;
    let is_unchecked = |endpoint: &Endpoint| keeps_places && endpoint.verdict() == Verdict::Unknown;
    let mut checked = backend.targets();
    let endpoints = backend.endpoints().iter();
    if balance == Balance::First {
        checked.extend(
            backend
                .last_resorts()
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
        let address = endpoint
            .address()
            .unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
        match checked.iter().find(|(known, _)| *known == address) {
            Some((_, part)) => Some((address, part * (checked.len() as f64 / all), false)),
            None => is_unchecked(endpoint).then_some((address, 1.0 / all, true)),
        }
    };
    endpoints.filter_map(part).collect()
}

/// The proxy distributes connections by whole numbers.
fn with_whole_weights(targets: &[(Target, f64)]) -> Vec<Target> {
    /// Has many divisors, so that a backend with two to six addresses gets exactly as many
    /// connections as one with one address.
    const LARGEST: f64 = 240.0;
    let largest = targets
        .iter()
        .map(|(.., weight)| *weight)
        .fold(0.0, f64::max);
    let is_whole = targets.iter().all(|(.., weight)| weight.fract() == 0.0);
    let scale = if is_whole { 1.0 } else { LARGEST / largest };
    let target = |(target, weight): &(Target, f64)| Target {
        weight: (weight * scale).round().max(1.0) as u16,
        ..*target
    };
    targets.iter().map(target).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::setup::example;
    use chinthe_core::{Input, Output, ResolvedAddress, Time};

    fn address(host: u8) -> SocketAddr {
        ([192, 0, 2, host], 80).into()
    }

    /// The weights of the only service's targets, by the last byte of their addresses.
    fn weights(core: &Core, config: &Config) -> Vec<(u8, u16)> {
        let pools = pools(core, config);
        let targets = pools.values().flat_map(|pool| &pool.targets);
        let host = |address: SocketAddr| address.to_string().split(['.', ':']).nth(3)?.parse().ok();
        targets
            .map(|target| {
                (
                    host(target.address).expect("an IPv4 address"),
                    target.weight,
                )
            })
            .collect()
    }

    #[test]
    fn one_backup_is_used_while_all_other_backends_are_down() {
        let backend = |host: u8, backup| {
            format!(
                "[[service.backend]]\nname = 'b{host}'\naddress = '192.0.2.{host}:80'\nbackup = {backup}\n"
            )
        };
        let service = "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n";
        let text = [
            service,
            &backend(1, true),
            &backend(2, false),
            &backend(3, true),
        ]
        .concat();
        let (config, _, mut core) = example::started(&text);
        let mut check = |host: u8, success| {
            let backend = core.services()[0].backends()[usize::from(host) - 1].id();
            let address = Some(address(host));
            core.handle(
                Input::HealthChecked {
                    backend,
                    address,
                    success,
                },
                Time::ZERO,
            );
            weights(&core, &config)
        };
        check(1, true);
        assert_eq!(check(3, true), [], "the other backend may be up");
        assert_eq!(check(2, false), [(1, 1)]);
        for _ in 0..3 {
            check(1, false);
        }
        assert_eq!(check(1, false), [(3, 1)]);
        check(2, true);
        assert_eq!(check(2, true), [(2, 1)]);
    }

    /// A service with these options, whose three backends are up. The last two have the options in
    /// `later`.
    fn three_backends(options: &str, later: &str) -> (Config, Core) {
        let (config, _, mut core) = example::started(&format!(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'db'\nlisten = ['127.0.0.1:80']\n\
             check = {{ rise = 1, fall = 1 }}\n{options}\n\
             backend = [{{ name = 'one', address = '192.0.2.1:80' }}, \
             {{ name = 'two', address = '192.0.2.2:80' {later} }}, \
             {{ name = 'three', address = '192.0.2.3:80' {later} }}]"
        ));
        for host in [1, 2, 3] {
            check(&mut core, host, true);
        }
        (config, core)
    }

    fn check(core: &mut Core, host: u8, success: bool) {
        let backend = core.services()[0].backends()[usize::from(host) - 1].id();
        core.handle(
            Input::HealthChecked {
                backend,
                address: Some(address(host)),
                success,
            },
            Time::ZERO,
        );
    }

    fn eject(core: &mut Core, host: u8) {
        let backend = core.services()[0].backends()[usize::from(host) - 1].id();
        core.handle(
            Input::ConnectFailed {
                backend,
                address: address(host),
            },
            Time::ZERO,
        );
    }

    /// The addresses that the proxy may give a new client.
    fn offered(core: &Core, config: &Config) -> Vec<SocketAddr> {
        let pool = pool(&core.services()[0], &config.services[0]);
        pool.targets
            .iter()
            .chain(&pool.fallback)
            .map(|target| target.address)
            .collect()
    }

    #[test]
    fn a_backup_gets_no_client_while_an_ejected_backend_before_it_is_up() {
        let (config, mut core) = three_backends("", ", backup = true");
        for host in [1, 2] {
            eject(&mut core, host);
            assert_eq!(offered(&core, &config), [address(host)]);
            check(&mut core, host, false);
            assert_eq!(offered(&core, &config), [address(host + 1)]);
        }
    }

    #[test]
    fn with_first_an_ejected_backend_keeps_its_place() {
        let (config, mut core) = three_backends("balance = 'first'", "");
        eject(&mut core, 1);
        assert_eq!(offered(&core, &config), [1, 2, 3].map(address));
        check(&mut core, 1, false);
        assert_eq!(offered(&core, &config), [2, 3].map(address));
    }

    #[test]
    fn connections_to_a_backend_that_is_down_are_closed_if_the_service_asks_for_it() {
        for (option, closed) in [("keep", vec![]), ("close", vec![address(1)])] {
            let (config, _, mut core) = example::started(&format!(
                "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n\
                 when_backend_down = '{option}'\n\
                 [[service.backend]]\nname = 'one'\naddress = '192.0.2.1:80'\n\
                 [[service.backend]]\nname = 'two'\naddress = '192.0.2.2:80'\n"
            ));
            for (index, host, success) in [(0, 1, false), (1, 2, true)] {
                let backend = core.services()[0].backends()[index].id();
                let address = Some(address(host));
                core.handle(
                    Input::HealthChecked {
                        backend,
                        address,
                        success,
                    },
                    Time::ZERO,
                );
            }
            let pools = pools(&core, &config);
            assert_eq!(
                pools.into_values().next().map(|pool| pool.closed),
                Some(closed),
                "{option}"
            );
        }
    }

    #[test]
    fn connections_to_a_backup_are_closed_when_a_backend_before_it_returns() {
        let (config, _, mut core) = example::started(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'db'\nlisten = ['127.0.0.1:80']\n\
             when_backend_returns = 'close'\ncheck = { rise = 1, fall = 1 }\n\
             backend = [{ name = 'one', address = '192.0.2.1:80' }, \
             { name = 'two', address = '192.0.2.2:80', backup = true }, \
             { name = 'three', address = '192.0.2.3:80', backup = true }]",
        );
        for (host, success, closed) in [
            (3, true, &[][..]),
            (2, false, &[]),
            (1, false, &[]),
            (2, true, &[3]),
            (1, true, &[2, 3]),
            (1, false, &[3]),
        ] {
            let backend = core.services()[0].backends()[usize::from(host) - 1].id();
            core.handle(
                Input::HealthChecked {
                    backend,
                    address: Some(address(host)),
                    success,
                },
                Time::ZERO,
            );
            let found: Vec<_> = pools(&core, &config)
                .into_values()
                .flat_map(|pool| pool.closed)
                .collect();
            assert_eq!(
                found,
                closed.iter().copied().map(address).collect::<Vec<_>>(),
                "{host} {success}"
            );
        }
    }

    #[test]
    fn with_first_and_source_unchecked_backends_keep_their_places() {
        for (balance, expected) in [
            ("first", &[true, true, false][..]),
            ("source", &[true, true, false]),
            ("leastconn", &[false]),
        ] {
            let (config, _, mut core) = example::started(&format!(
                "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n\
                 balance = '{balance}'\nbackend = [{{ name = 'one', address = '192.0.2.1:80' }}, \
                 {{ name = 'two', address = 'two.example:80' }}, {{ name = 'three', address = '192.0.2.3:80' }}]"
            ));
            let backend = core.services()[0].backends()[2].id();
            let address = Some(address(3));
            core.handle(
                Input::HealthChecked {
                    backend,
                    address,
                    success: true,
                },
                Time::ZERO,
            );
            let targets = pools(&core, &config)
                .into_values()
                .flat_map(|pool| pool.targets);
            assert_eq!(
                targets
                    .map(|target| target.is_unchecked)
                    .collect::<Vec<_>>(),
                expected,
                "{balance}"
            );
        }
    }

    #[test]
    fn backends_without_a_check_all_get_the_first_clients() {
        let (config, _, mut core) = example::started(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n\
             check = { type = 'none' }\n\
             backend = [{ name = 'one', address = '192.0.2.1:80' }, { name = 'two', address = '192.0.2.2:80' }]",
        );
        let backend = core.services()[0].backends()[1].id();
        let address = Some(address(2));
        core.handle(
            Input::HealthChecked {
                backend,
                address,
                success: true,
            },
            Time::ZERO,
        );
        assert_eq!(weights(&core, &config), [(1, 1), (2, 1)]);
    }

    #[test]
    fn the_addresses_of_a_name_share_the_weight_of_their_backend() {
        let (config, _, mut core) = example::started(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n\
             [[service.backend]]\nname = 'one'\naddress = '192.0.2.1:80'\nweight = 2\n\
             [[service.backend]]\nname = 'many'\naddress = 'many.example:80'\n\
             [[service.backend]]\nname = 'none'\naddress = '192.0.2.9:80'\nweight = 0\n",
        );
        let [one, many, none] = [0, 1, 2].map(|index| core.services()[0].backends()[index].id());
        let mut check = |backend, host| {
            let address = Some(address(host));
            core.handle(
                Input::HealthChecked {
                    backend,
                    address,
                    success: true,
                },
                Time::ZERO,
            );
        };
        check(one, 1);
        check(none, 9);
        assert_eq!(weights(&core, &config), [(1, 2)]);
        let resolved = |host| ResolvedAddress {
            priority: 0,
            address: address(host),
            share: 1,
        };
        let name = "many.example:80".into();
        let addresses = vec![resolved(2), resolved(3), resolved(4)];
        core.handle(
            Input::Resolved {
                backend: many,
                name,
                addresses,
            },
            Time::ZERO,
        );
        for host in [2, 3, 4] {
            let address = Some(address(host));
            core.handle(
                Input::HealthChecked {
                    backend: many,
                    address,
                    success: true,
                },
                Time::ZERO,
            );
        }
        assert_eq!(
            weights(&core, &config),
            [(1, 240), (2, 40), (3, 40), (4, 40)]
        );
    }

    #[test]
    fn the_share_of_a_backend_that_is_up_again_grows_during_its_slow_start() {
        let (config, _, mut core) = example::started(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n\
             check = { rise = 1, fall = 1, slow_start = '9s' }\n\
             [[service.backend]]\nname = 'one'\naddress = '192.0.2.1:80'\n\
             [[service.backend]]\nname = 'two'\naddress = '192.0.2.2:80'\n",
        );
        let [one, two] = [0, 1].map(|index| core.services()[0].backends()[index].id());
        for (backend, host, success) in [
            (one, 1, true),
            (two, 2, true),
            (two, 2, false),
            (two, 2, true),
        ] {
            let address = Some(address(host));
            core.handle(
                Input::HealthChecked {
                    backend,
                    address,
                    success,
                },
                Time::ZERO,
            );
        }
        while core.poll_output().is_some() {}
        let mut now = Time::ZERO;
        let mut shares = vec![weights(&core, &config)];
        while now < Time::ZERO + Duration::from_secs(9) {
            now = core.next_deadline(now);
            core.decide(now);
            while let Some(output) = core.poll_output() {
                if output == Output::PoolsChanged {
                    shares.push(weights(&core, &config));
                }
            }
        }
        assert_eq!((&shares[0], shares.len()), (&vec![(1, 240), (2, 24)], 10));
        assert_eq!(shares[9], [(1, 1), (2, 1)]);
    }
}
