//! The pools that the core chooses, for configurations as operators write them.

use std::net::SocketAddr;
use std::time::Duration;

use crate::setup::example;
use chinthe_config::{Config, core_settings};
use chinthe_core::{
    AdminState, AgentAdvice, BackendLoads, Core, EndpointId, HealthInput, Input, MemberId, Output,
    Override, OverrideStamp, OverrideTarget, OverrideValue, ResolvedAddress, Time,
};

fn address(host: u8) -> SocketAddr {
    ([192, 0, 2, host], 80).into()
}

/// The weights of the only service's targets, by the last byte of their addresses.
fn weights(core: &Core, config: &Config) -> Vec<(u8, u16)> {
    let pools = core.services().pools();
    let targets = pools[&config.services[0].id].targets.iter();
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
    let service =
        "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n";
    let text = [
        service,
        &backend(1, true),
        &backend(2, false),
        &backend(3, true),
    ]
    .concat();
    let (config, _, mut core) = example::started(&text);
    let mut check = |host: u8, success: bool| {
        let backend = core.services()[0].backends()[usize::from(host) - 1].id();
        let address = Some(address(host));
        core.handle(
            Input::Health(HealthInput::HealthChecked {
                age: Duration::ZERO,
                backend,
                address,
                failure: (!success).then_some(chinthe_core::CheckFailure::Refused),
                is_extra: false,
            }),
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
        Input::Health(HealthInput::HealthChecked {
            age: Duration::ZERO,
            backend,
            address: Some(address(host)),
            failure: (!success).then_some(chinthe_core::CheckFailure::Refused),
            is_extra: false,
        }),
        Time::ZERO,
    );
}

fn eject(core: &mut Core, host: u8) {
    let backend = core.services()[0].backends()[usize::from(host) - 1].id();
    core.handle(
        Input::Health(HealthInput::ConnectFailed {
            backend,
            address: address(host),
        }),
        Time::ZERO,
    );
}

/// The addresses that the proxy may give a new client.
fn offered(core: &Core, config: &Config) -> Vec<SocketAddr> {
    let pool = &core.services().pools()[&config.services[0].id];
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
fn a_sticky_client_waits_for_the_verdict_also_if_all_backends_have_limits() {
    for balance in ["first", "source"] {
        let (_, mut core) =
            three_backends(&format!("balance = '{balance}'"), ", max_connections = 9");
        check(&mut core, 1, false);
        assert!(
            core.services()
                .pools()
                .values()
                .all(|pool| !pool.verdict_time.is_zero())
        );
    }
}

#[test]
fn with_source_the_failure_of_one_server_changes_no_other_target() {
    let (config, _, mut core) = example::started(
        "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n\
         balance = 'source'\ncheck = { fall = 1 }\n\
         backend = [{ name = 'many', address = 'many.example:80', weight = 7 }, \
         { name = 'one', address = '192.0.2.1:80' }]",
    );
    let [many, one] = [0, 1].map(|index| config.services[0].backends[index].id);
    let resolved = |host| ResolvedAddress {
        priority: 0,
        address: address(host),
        share: 1,
    };
    let lookup = Input::Health(HealthInput::Resolved {
        failure: None,
        backend: many,
        name: "many.example:80".into(),
        addresses: [1, 2, 3].map(resolved).into(),
    });
    let result = |backend, host, failure| {
        Input::Health(HealthInput::HealthChecked {
            age: Duration::ZERO,
            backend,
            address: Some(address(host)),
            failure,
            is_extra: false,
        })
    };
    let mut targets_after = |input| {
        core.handle(input, Time::ZERO);
        core.services().pools()[&config.services[0].id]
            .targets
            .clone()
    };
    targets_after(lookup);
    for host in [1, 2, 3] {
        targets_after(result(many, host, None));
    }
    let healthy = targets_after(result(one, 1, None));
    let instances: Vec<_> = healthy.iter().map(|target| target.instance).collect();
    assert_eq!(instances, [0, 0, 0, 1]);
    assert_eq!(
        targets_after(Input::Health(HealthInput::ConnectFailed {
            backend: many,
            address: address(1)
        })),
        healthy
    );
    let refused = Some(chinthe_core::CheckFailure::Refused);
    assert_eq!(targets_after(result(many, 1, refused)), healthy[1..]);
}

/// The addresses of the endpoints whose connections are closed.
fn closed_addresses(core: &Core) -> Vec<SocketAddr> {
    let pool = core
        .services()
        .pools()
        .into_values()
        .next()
        .expect("a service");
    let closed = pool
        .endpoints
        .iter()
        .filter(|(_, state)| pool.closes_connections_in(**state));
    closed.map(|(endpoint, _)| endpoint.address).collect()
}

#[test]
fn two_backends_at_one_address_have_their_own_connections() {
    for (results, expected) in [
        ([true, false], [false, true]),
        ([false, true], [true, false]),
        ([true, true], [false, true]),
    ] {
        let (config, _, mut core) = example::started(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'db'\nlisten = ['127.0.0.1:80']\n\
             when_backend_down = 'close'\nwhen_backend_returns = 'close'\n\
             backend = [{ name = 'replica', address = '192.0.2.1:80' }, \
             { name = 'primary', address = '192.0.2.1:80', backup = true, check = { port = 81 } }]",
        );
        let backends = [0, 1].map(|index| config.services[0].backends[index].id);
        for (backend, success) in backends.into_iter().zip(results) {
            let address = Some(address(1));
            let failure = (!success).then_some(chinthe_core::CheckFailure::Refused);
            core.handle(
                Input::Health(HealthInput::HealthChecked {
                    age: Duration::ZERO,
                    backend,
                    address,
                    failure,
                    is_extra: false,
                }),
                Time::ZERO,
            );
        }
        let pool = &core.services().pools()[&config.services[0].id];
        let closes = |host, backend| {
            pool.closes_connections_in(pool.endpoint_state(EndpointId::new(address(host), backend)))
        };
        assert_eq!(backends.map(|backend| closes(1, backend)), expected);
        let removed = chinthe_core::BackendId(1);
        assert!(
            !closes(1, removed),
            "a renamed backend keeps its connections"
        );
        assert!(closes(2, removed), "no check watches a removed server");
    }
}

#[test]
fn connections_to_a_backend_that_is_down_are_closed_if_the_service_asks_for_it() {
    for (option, closed) in [("keep", vec![]), ("close", vec![address(1)])] {
        let (_config, _, mut core) = example::started(&format!(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n\
                 when_backend_down = '{option}'\n\
                 [[service.backend]]\nname = 'one'\naddress = '192.0.2.1:80'\n\
                 [[service.backend]]\nname = 'two'\naddress = '192.0.2.2:80'\n"
        ));
        for (index, host, success) in [(0, 1, false), (1, 2, true)] {
            let backend = core.services()[0].backends()[index].id();
            let address = Some(address(host));
            core.handle(
                Input::Health(HealthInput::HealthChecked {
                    age: Duration::ZERO,
                    backend,
                    address,
                    failure: (!success).then_some(chinthe_core::CheckFailure::Refused),
                    is_extra: false,
                }),
                Time::ZERO,
            );
        }
        assert_eq!(closed_addresses(&core), closed, "{option}");
    }
}

#[test]
fn connections_to_a_backup_are_closed_when_a_backend_before_it_returns() {
    let (_config, _, mut core) = example::started(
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
            Input::Health(HealthInput::HealthChecked {
                age: Duration::ZERO,
                backend,
                address: Some(address(host)),
                failure: (!success).then_some(chinthe_core::CheckFailure::Refused),
                is_extra: false,
            }),
            Time::ZERO,
        );
        assert_eq!(
            closed_addresses(&core),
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
        let (_config, _, mut core) = example::started(&format!(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n\
                 balance = '{balance}'\nbackend = [{{ name = 'one', address = '192.0.2.1:80' }}, \
                 {{ name = 'two', address = 'two.example:80' }}, {{ name = 'three', address = '192.0.2.3:80' }}]"
        ));
        let backend = core.services()[0].backends()[2].id();
        let address = Some(address(3));
        core.handle(
            Input::Health(HealthInput::HealthChecked {
                age: Duration::ZERO,
                backend,
                address,
                failure: None,
                is_extra: false,
            }),
            Time::ZERO,
        );
        let targets = core
            .services()
            .pools()
            .into_values()
            .flat_map(|pool| pool.targets.clone());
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
        Input::Health(HealthInput::HealthChecked {
            age: Duration::ZERO,
            backend,
            address,
            failure: None,
            is_extra: false,
        }),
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
            Input::Health(HealthInput::HealthChecked {
                age: Duration::ZERO,
                backend,
                address,
                failure: None,
                is_extra: false,
            }),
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
        Input::Health(HealthInput::Resolved {
            failure: None,
            backend: many,
            name,
            addresses,
        }),
        Time::ZERO,
    );
    for host in [2, 3, 4] {
        let address = Some(address(host));
        core.handle(
            Input::Health(HealthInput::HealthChecked {
                age: Duration::ZERO,
                backend: many,
                address,
                failure: None,
                is_extra: false,
            }),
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
            Input::Health(HealthInput::HealthChecked {
                age: Duration::ZERO,
                backend,
                address,
                failure: (!success).then_some(chinthe_core::CheckFailure::Refused),
                is_extra: false,
            }),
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

/// A node without peers, and a service with one backend and these options.
fn file_with_one_backend(name: &str, options: &str) -> String {
    format!(
        "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = '{name}'\nlisten = ['127.0.0.1:80']\n\
         {options}\nbackend = [{{ name = 'one', address = '192.0.2.1:80' }}]"
    )
}

/// Runs the core beside a proxy without clients, and returns the time afterwards.
fn run_for(core: &mut Core, mut now: Time, duration: Duration) -> Time {
    let end = now + duration;
    while now < end {
        now = core.next_deadline(now).max(now + Duration::from_millis(1));
        core.decide(now);
        while let Some(output) = core.poll_output() {
            if output == Output::CountBackendLoads {
                core.record(Input::BackendLoads(BackendLoads::new()), now);
            }
        }
    }
    now
}

#[test]
fn a_node_gets_its_share_of_a_limit_that_only_an_agent_sets() {
    let file = file_with_one_backend("db", "check = { agent_port = 9200 }");
    let (config, _, mut core) = example::started(&file);
    let service = config.services[0].id;
    let backend = config.services[0].backends[0].id;
    let listens = HealthInput::Listening {
        service,
        listening: true,
    };
    core.handle(Input::Health(listens), Time::ZERO);
    check(&mut core, 1, true);
    let mut now = Time::ZERO;
    for limit in [None, Some(5), Some(2)] {
        let report = HealthInput::AgentReported {
            backend,
            address: address(1),
            advice: AgentAdvice {
                max_connections: limit,
                ..AgentAdvice::default()
            },
            failure: None,
        };
        core.handle(Input::Health(report), now);
        now = run_for(&mut core, now, Duration::from_secs(3));
        // The proxy would open no connection to a target that has a limit but no share.
        let target = &core.services().pools()[&service].targets[0];
        let share = core
            .backend_shares()
            .get(&EndpointId::new(address(1), backend));
        assert_eq!(target.max_connections, limit.map(|limit| limit as usize));
        assert_eq!(share.map(|share| share.places), limit);
    }
}

#[test]
fn a_drain_outlasts_a_time_with_its_service_disabled_but_not_the_removal_of_the_service() {
    let file = file_with_one_backend("db", "");
    for (meanwhile, expected) in [
        (
            file_with_one_backend("db", "enabled = false"),
            AdminState::Drain,
        ),
        (file_with_one_backend("other", ""), AdminState::Ready),
    ] {
        let (_, identity, mut core) = example::started(&file);
        let target = OverrideTarget::Backend {
            service: "db".into(),
            backend: "one".into(),
        };
        let entry = Override::new(
            OverrideValue::State(AdminState::Drain),
            OverrideStamp {
                milliseconds: 1,
                writer: MemberId(1),
            },
        );
        core.handle(Input::Override { target, entry }, Time::ZERO);
        let mut now = Time::ZERO;
        for next in [&meanwhile, &file] {
            let (config, ..) = example::started(next);
            core.reload(core_settings(&config, &identity, &[0; 32]), now);
            // The drain of a removed backend stays for an hour.
            let later = now + Duration::from_secs(3600);
            now = run_for(&mut core, later, Duration::from_secs(10));
        }
        let backend = &core.services()[0].backends()[0];
        assert_eq!(backend.admin_state(), expected, "{meanwhile}");
    }
}

#[test]
fn a_reload_replaces_a_pool_that_the_proxy_already_has() {
    let file = file_with_one_backend("db", "");
    let (config, identity, mut core) = example::started(&file);
    check(&mut core, 1, true);
    assert_eq!(weights(&core, &config), [(1, 1)]);
    let (next, ..) = example::started(&file_with_one_backend("db", "balance = 'leastconn'"));
    core.reload(core_settings(&next, &identity, &[0; 32]), Time::ZERO);
    let pool = &core.services().pools()[&config.services[0].id];
    assert_eq!(pool.balance, next.services[0].balance);
}

#[test]
fn a_timed_weight_leaves_the_checks_alone_and_ends_also_if_its_entry_is_forgotten_at_once() {
    let (config, identity, mut core) = example::started(&file_with_one_backend("db", ""));
    let mut settings = core_settings(&config, &identity, &[0; 32]);
    settings.kept_override_ends = 0;
    core.reload(settings, Time::ZERO);
    let target = OverrideTarget::Backend {
        service: "db".into(),
        backend: "one".into(),
    };
    let stamp = OverrideStamp {
        milliseconds: 1,
        writer: MemberId(1),
    };
    let entry = Override {
        expires_unix_ms: Some(5000),
        expires_at: Some(Time::ZERO + Duration::from_secs(5)),
        ..Override::new(OverrideValue::Weight(Some(7)), stamp)
    };
    let weight = |core: &Core| core.observe(Time::ZERO).services[0].backends[0].weight;
    core.handle(Input::Override { target, entry }, Time::ZERO);
    assert_eq!(weight(&core), 7);
    let mut outputs = std::iter::from_fn(|| core.poll_output());
    assert!(!outputs.any(|output| matches!(output, Output::PauseHealthChecks { .. })));
    run_for(&mut core, Time::ZERO, Duration::from_secs(10));
    assert_eq!(weight(&core), 1);
}
