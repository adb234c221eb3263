//! The search for problems, on the node `ha1` of a pair.

use std::collections::BTreeMap;
use std::time::Duration;

use super::publisher::StatusPublisher;
use crate::exchange::wall_clock_unix_ms;
use crate::observe::{add_outages_to_status, all_problems, build_status};
use crate::reporter::example;
use crate::status::{
    self, Incidents, MemberValues, Outage, Problem, ProblemKind, ProblemText, Snapshot, Status,
    TrafficWatch, VipFacts, can_judge_cluster_health, find_problems,
};
use crate::telemetry::VERSION;
use chinthe_config as config;
use chinthe_config::Node;
use chinthe_core::{
    AdminState, Advertisement, CheckFailure, CommandFailure, Core, HealthInput, Incarnation, Input,
    LastLines, LastSeen, LinkState, Mac, MemberState, Message, NodeInput, Override, OverrideStamp,
    OverrideTarget, OverrideValue, PathInput, PeerInput, ResolvedAddress, Time, Verdict,
    VipAdvertisement, VipInput, VipState, ideal_guard_reply,
};
use chinthe_proxy::Counters;
use chinthe_wire::seal::Reject;
use chinthe_wire::{backend_id, check_id, member_id, service_id, vip_id};

const FILE: &str = "
[cluster]
name = 'myweb'
[cluster.nodes]
ha1 = '192.168.56.21'
ha2 = '192.168.56.22'
[[vip]]
name = 'vi_1'
address = '192.168.56.69'
interface = 'eth1'
priority = { ha1 = 101, ha2 = 100 }
[[service]]
name = 'myweb'
listen = ['0.0.0.0:80']
path_check = false
[[service.backend]]
name = 'web1'
address = '192.168.56.11:80'
[[service.backend]]
name = 'web2'
address = '192.168.56.12:80'
";
const INTERVAL: Duration = Duration::from_millis(100);

/// The state of `ha1`, and what `ha2` advertises to it; `None` while that node is silent.
struct Pair {
    core: Core,
    publisher: StatusPublisher,
    own: Snapshot,
    other: Option<Advertisement>,
    sequence: u64,
    traffic: TrafficWatch,
    silences: chinthe_core::Silences,
    counters: Counters,
}

impl Pair {
    /// Two healthy nodes, with [`FILE`] after these replacements. `ha1` holds the VIP.
    fn with(replacements: &[(&str, &str)]) -> Self {
        let file = replacements
            .iter()
            .fold(FILE.to_owned(), |file, (old, new)| file.replace(old, new));
        let (config, identity, core) = example::started(&file);
        let vip = vip_id("vi_1");
        let other = Advertisement {
            name: "ha2".into(),
            interval: INTERVAL,
            hang_timeout: Duration::from_secs(2),
            guard_runs: true,
            broadcast_sequence: Some(1),
            vips: vec![VipAdvertisement {
                vip,
                state: VipState::Backup,
                effective_priority: 100,
                ..VipAdvertisement::default()
            }],
            last_seen: vec![LastSeen {
                member: member_id("ha1"),
                address: identity.address,
                age: Duration::ZERO,
            }],
            ..Advertisement::default()
        };
        let facts = VipFacts {
            since: jiff::Timestamp::UNIX_EPOCH,
            holder_since: jiff::Timestamp::UNIX_EPOCH,
            is_present: true,
            knows_subnet: true,
            foreign_address: None,
        };
        let own = Snapshot {
            local_connections: BTreeMap::new(),
            core: StatusPublisher::default().observe_later(&core, Time::ZERO),
            node: Node {
                config: config.into(),
                identity,
                digest: config::hex(&[0; 8]),
            },
            others: MemberValues::default(),
            cluster_started: 0,
            incidents: Incidents::default(),
            vips: [(vip, facts)].into(),
            problems: Vec::new(),
            forwarding: None,
            fence_missing: None,
            secret_ids: Vec::new(),
            started_at: Time::ZERO,
            is_stopping: false,
            is_inheriting: false,
            silent: std::sync::Arc::default(),
            now: Time::ZERO,
        };
        let mut pair = Self {
            core,
            publisher: StatusPublisher::default(),
            own,
            other: Some(other),
            sequence: 0,
            traffic: TrafficWatch::default(),
            silences: chinthe_core::Silences::default(),
            counters: Counters::default(),
        };
        pair.set_link(LinkState::Up);
        pair.handle(Input::Vip(vip, VipInput::Gateway { answers: None }));
        pair.handle(Input::Health(HealthInput::Listening {
            service: service_id("myweb"),
            listening: true,
        }));
        pair.handle(Input::Node(NodeInput::Synced));
        pair.check(1, None);
        pair.check(2, None);
        pair.run_for(2);
        pair
    }

    fn new() -> Self {
        let pair = Self::with(&[]);
        assert_eq!(pair.messages(), [""; 0]);
        pair
    }

    fn handle(&mut self, input: Input) {
        let (core, now) = (&mut self.core, &self.own.now);
        core.handle(input, *now);
        while let Some(output) = core.poll_output() {
            if let Some(input) = ideal_guard_reply(&output) {
                core.handle(input, *now);
            }
        }
        self.own.core = self.publisher.observe_later(core, *now);
    }

    fn run_for(&mut self, seconds: u64) {
        for step in 0..seconds * 200 {
            self.own.now = self.own.now + INTERVAL / 20;
            self.handle(Input::Node(NodeInput::Synced));
            if step % 20 == 19
                && let Some(other) = self.other.clone()
            {
                self.sequence += 1;
                let message = Message::Advertisement(Advertisement {
                    sequence: self.sequence,
                    wall_clock: wall_clock_unix_ms(),
                    ..other
                });
                self.handle(Input::Peer(PeerInput::Received {
                    from: member_id("ha2"),
                    address: [192, 168, 56, 22].into(),
                    incarnation: Incarnation::default(),
                    message,
                    age: Duration::ZERO,
                }));
            }
        }
    }

    /// The status that a command gets for `SERVICE/BACKEND`.
    fn status_of_backend(&self, name: &str) -> Status {
        let (others, now) = (BTreeMap::new(), self.own.now);
        build_status(&self.own, &self.counters, &others, &[], Some(name), now)
    }

    fn other(&mut self) -> &mut Advertisement {
        self.other.as_mut().expect("it runs")
    }

    fn set_link(&mut self, state: LinkState) {
        self.handle(Input::Vip(
            vip_id("vi_1"),
            VipInput::Link {
                state,
                mac: Mac([2; 6]),
            },
        ));
    }

    /// Repeats the result of a backend's health check five times. By default that makes it the verdict.
    fn check(&mut self, number: u8, failure: Option<&CheckFailure>) {
        let backend = backend_id("myweb", &format!("web{number}"));
        let address = Some(([192, 168, 56, 10 + number], 80).into());
        for _ in 0..5 {
            self.handle(Input::Health(HealthInput::HealthChecked {
                age: std::time::Duration::ZERO,
                backend,
                address,
                failure: failure.cloned(),
                is_extra: false,
            }));
        }
    }

    /// A pair with the further service `db`, which has a backend `web1`, too.
    fn with_two_services() -> Self {
        let other = "[[service]]\nname = 'db'\nlisten = ['0.0.0.0:81']\n\
                     [[service.backend]]\nname = 'web1'\naddress = '192.168.56.13:80'\n[[service]]";
        Self::with(&[("[[service]]", other)])
    }

    /// A pair whose backend `web1` has a name, and a check that tests the role.
    fn with_name() -> Self {
        let name = "'web.test:80'\ncheck = { type = 'http', tests_role = true }";
        let mut pair = Self::with(&[("'192.168.56.11:80'", name)]);
        pair.resolve(&["10.0.0.1:80"]);
        pair.check_address("10.0.0.1:80", None);
        pair.run_for(2);
        pair
    }

    fn resolve(&mut self, addresses: &[&str]) {
        let resolved = addresses.iter().map(|address| ResolvedAddress {
            priority: 0,
            address: address.parse().unwrap(),
            share: 1,
        });
        self.handle(Input::Health(HealthInput::Resolved {
            backend: backend_id("myweb", "web1"),
            name: "web.test:80".into(),
            addresses: resolved.collect(),
            failure: None,
        }));
    }

    /// Like [`check`](Self::check), for an address of the name of `web1`.
    fn check_address(&mut self, address: &str, failure: Option<&CheckFailure>) {
        for _ in 0..5 {
            self.handle(Input::Health(HealthInput::HealthChecked {
                age: std::time::Duration::ZERO,
                backend: backend_id("myweb", "web1"),
                address: address.parse().ok(),
                failure: failure.cloned(),
                is_extra: false,
            }));
        }
    }

    fn set(&mut self, backend: &str, value: OverrideValue) {
        let backend = backend.into();
        self.set_override(OverrideTarget::Everywhere { backend }, value);
    }

    fn set_node(&mut self, node: &str, admin: AdminState) {
        let target = OverrideTarget::Node { node: node.into() };
        self.set_override(target, OverrideValue::State(admin));
    }

    fn set_override(&mut self, target: OverrideTarget, value: OverrideValue) {
        let stamp: OverrideStamp = self.core.overrides().next_stamp(0, member_id("ha1"));
        let entry = Override::new(value, stamp);
        self.handle(Input::Override { target, entry });
    }

    fn found(&self) -> Vec<Problem> {
        find_problems(&self.own, &self.traffic, &self.counters)
    }

    fn problems(&self) -> Vec<ProblemText> {
        self.found()
            .iter()
            .map(|problem| problem.describe("ha1"))
            .collect()
    }

    /// Simulates traffic for `seconds`. In each second the backend leaves `unanswered` connections
    /// without a reply, and sends `bytes`.
    fn relay(&mut self, backend: &str, seconds: u64, unanswered: u64, bytes: u64) {
        let id = backend_id("myweb", backend);
        let mut backends = self.core.services()[0].backends().iter();
        let backend = backends.find(|backend| backend.id() == id).unwrap();
        let endpoint = (backend.endpoints()[0].address().unwrap(), id).into();
        for _ in 0..seconds {
            let evidence = chinthe_core::ReplyEvidence {
                has_replied: bytes > 0,
                unanswered: if bytes > 0 { 0 } else { unanswered },
            };
            self.run_for(1);
            let now = self.own.now;
            self.traffic.update(&self.counters, now);
            (self.silences).update(&[(endpoint, evidence)], BTreeMap::new(), now);
            self.own.silent = self.silences.silent(now).into();
        }
    }

    /// Lets a client connect to a backend. Like the proxy, it reports a success only if the pool asks
    /// for that. The health check that follows a failure passes.
    fn connect(&mut self, number: u8, succeeds: bool) {
        let backend = backend_id("myweb", &format!("web{number}"));
        let address = ([192, 168, 56, 10 + number], 80).into();
        let pool = self.core.services().pool(service_id("myweb")).unwrap();
        if !succeeds {
            self.handle(Input::Health(HealthInput::ConnectFailed {
                backend,
                address,
            }));
            self.check(number, None);
        } else if pool.avoided.contains(&(address, backend).into()) {
            self.handle(Input::Health(HealthInput::ConnectSucceeded {
                backend,
                address,
            }));
        }
    }

    /// Lets two connections fill an address of `web1`.
    fn fill(&mut self, address: &str) {
        let web1 = backend_id("myweb", "web1");
        self.counters.backends.entry(web1).or_default().active += 2;
        let endpoint = (address.parse().unwrap(), web1).into();
        self.counters.full_endpoints.insert(endpoint);
    }

    fn first_line(&self) -> String {
        build_status(
            &self.own,
            &self.counters,
            &BTreeMap::new(),
            &self.found(),
            None,
            self.own.now,
        )
        .verdict()
        .1
    }

    fn messages(&self) -> Vec<String> {
        self.problems()
            .into_iter()
            .map(|problem| problem.message)
            .collect()
    }

    fn kinds(&self) -> Vec<&'static str> {
        self.problems()
            .iter()
            .map(|problem| problem.kind.as_str())
            .collect()
    }
}

#[test]
fn dead_backends_without_a_health_check_stay_an_outage_between_rare_clients() {
    let unchecked = (
        "path_check = false",
        "path_check = false\ncheck.type = 'none'",
    );
    let mut pair = Pair::with(&[unchecked]);
    let connect = |pair: &mut Pair, succeeds: bool| {
        pair.connect(1, succeeds);
        pair.connect(2, succeeds);
        pair.relay("web1", 30, 0, 0);
        pair.kinds().contains(&"service_without_backend")
    };
    let results = [false, false, true, false, false];
    let is_reported = results.map(|succeeds| connect(&mut pair, succeeds));
    assert_eq!(is_reported, [false, true, false, false, true]);
    pair.relay("web1", 35, 0, 0);
    assert_eq!(pair.kinds(), [""; 0], "no client fails any more");
}

#[test]
fn a_backend_refuses_after_ten_seconds_of_failed_connects_at_a_port_that_its_check_does_not_test() {
    let refusing = |check: &str| {
        let mut pair = Pair::with(&[("path_check", &format!("{check}\npath_check"))]);
        for _ in 0..2 {
            pair.connect(1, false);
            assert_eq!(pair.kinds(), [""; 0], "less than 10 s");
            pair.run_for(5);
        }
        pair.connect(1, false);
        pair
    };
    assert_eq!(refusing("").kinds(), [""; 0], "the check reaches the port");
    let repairs: [fn(&mut Pair); 3] = [
        |pair| pair.connect(1, true),
        |pair| pair.run_for(61),
        |pair| {
            pair.check(1, Some(&CheckFailure::Refused));
            pair.check(1, None);
        },
    ];
    for repair in repairs {
        let mut pair = refusing("check.port = 8008");
        assert_eq!(pair.kinds(), ["backend_refuses"]);
        repair(&mut pair);
        assert_eq!(pair.kinds(), [""; 0]);
    }
}

#[test]
fn one_unanswered_check_of_each_backend_in_use_is_no_outage_but_two_are() {
    let backup = ("name = 'web2'", "name = 'web2'\nbackup = true");
    let first = ("path_check", "balance = 'first'\npath_check");
    for (edits, in_use) in [(&[][..], &[1, 2][..]), (&[backup], &[1]), (&[first], &[1])] {
        let mut pair = Pair::with(edits);
        for expected in [&[][..], &["service_without_backend"]] {
            for number in in_use {
                pair.handle(Input::Health(HealthInput::HealthChecked {
                    age: Duration::ZERO,
                    backend: backend_id("myweb", &format!("web{number}")),
                    address: Some(([192, 168, 56, 10 + number], 80).into()),
                    failure: Some(CheckFailure::Timeout),
                    is_extra: false,
                }));
            }
            assert_eq!(pair.kinds(), expected, "{edits:?}");
        }
    }
}

#[test]
fn a_primary_that_fails_only_its_health_check_is_no_outage() {
    let backup = ("name = 'web2'", "name = 'web2'\nbackup = true");
    for (option, failure) in [
        ("type = 'http'", CheckFailure::Status(503)),
        ("port = 8008", CheckFailure::Refused),
    ] {
        let check = format!("check = {{ {option}, fall = 10 }}\npath_check");
        let mut pair = Pair::with(&[backup, ("path_check", &check)]);
        pair.check(1, Some(&failure));
        assert_eq!(pair.kinds(), [""; 0], "{option}");
        pair.check(1, Some(&failure));
        assert_eq!(pair.kinds(), ["backend_down"], "{option}");
    }
}

#[test]
fn a_failing_primary_is_an_outage_until_its_backup_gets_the_clients() {
    let mut pair = Pair::with(&[("name = 'web2'", "name = 'web2'\nbackup = true")]);
    let backend = backend_id("myweb", "web1");
    let address = ([192, 168, 56, 11], 80).into();
    pair.handle(Input::Health(HealthInput::ConnectFailed {
        backend,
        address,
    }));
    assert_eq!(pair.kinds(), [""; 0], "one client's failure proves little");
    pair.handle(Input::Health(HealthInput::HealthChecked {
        age: Duration::ZERO,
        backend,
        address: Some(address),
        failure: Some(CheckFailure::Timeout),
        is_extra: true,
    }));
    assert_eq!(pair.kinds(), ["service_without_backend"]);
    pair.check(1, Some(&CheckFailure::Timeout));
    assert_eq!(pair.kinds(), ["backend_down"]);
}

#[test]
fn the_wait_for_the_first_check_of_a_returning_primary_is_no_outage() {
    let mut pair = Pair::with(&[("name = 'web2'", "name = 'web2'\nbackup = true")]);
    pair.set("web1", OverrideValue::State(AdminState::Maint));
    pair.set("web1", OverrideValue::State(AdminState::Ready));
    assert_eq!(pair.kinds(), [""; 0]);
    let pool = pair.core.services().pool(service_id("myweb"));
    assert!(pool.is_some_and(|pool| pool.has_unchecked));
}

#[test]
fn a_stopping_node_is_not_said_to_wait_for_anything() {
    let mut pair = Pair::new();
    pair.handle(Input::Node(NodeInput::Shutdown));
    pair.own.is_stopping = true;
    assert_eq!(
        pair.problems()[0].message,
        "`ha1` is not ready, because it is shutting down"
    );
}

#[test]
fn problems_are_sorted_by_urgency() {
    let mut pair = Pair::new();
    pair.check(1, Some(&CheckFailure::Refused));
    pair.other = None;
    pair.handle(Input::Node(NodeInput::Shutdown));
    pair.run_for(3);
    assert_eq!(
        pair.kinds(),
        [
            "node_not_ready",
            "vip_without_holder",
            "member_lost",
            "backend_down"
        ]
    );
}

#[test]
fn a_vip_without_a_holder_has_the_reasons() {
    let mut pair = Pair::new();
    pair.other().vips.clear();
    pair.run_for(1);
    pair.set_link(LinkState::WithoutAddress);
    let messages = pair.messages();
    let reason = "its interface `eth1` has lost its own addresses";
    assert!(
        messages.contains(&format!("no node holds `vi_1`; `ha1`: {reason}")),
        "{messages:?}"
    );
    assert!(
        messages.contains(&format!("`ha1` can't hold `vi_1`: {reason}")),
        "{messages:?}"
    );

    pair.set_link(LinkState::Up);
    pair.set_node("ha1", AdminState::Drain);
    let kinds: Vec<_> = pair.found().iter().map(Problem::kind).collect();
    assert!(
        !kinds.contains(&ProblemKind::InterfaceUnusable),
        "{kinds:?}"
    );
}

#[test]
fn a_backend_that_is_down_has_the_reason_and_the_node_if_others_reach_it() {
    let mut pair = Pair::new();
    pair.handle(Input::Health(HealthInput::HealthViews {
        member: member_id("ha2"),
        service: service_id("myweb"),
        verdicts: vec![Verdict::Up; 2],
    }));
    pair.check(1, Some(&CheckFailure::Refused));
    assert_eq!(
        pair.messages(),
        ["`myweb/web1` (192.168.56.11:80) is down for `ha1`: it refuses connections"]
    );
    pair.check(1, Some(&CheckFailure::Status(503)));
    assert_eq!(
        pair.messages(),
        ["`myweb/web1` (192.168.56.11:80) is down for `ha1`: HTTP status 503"]
    );
}

#[test]
fn a_backend_that_fails_its_check_is_a_note_only_with_another_role_while_another_one_serves() {
    let replica = Some(&CheckFailure::Status(503));
    let mut pair = Pair::new();
    pair.check(1, replica);
    assert_eq!(pair.kinds(), ["backend_down"]);
    let mut pair = Pair::with(&[(
        "path_check = false",
        "path_check = false\ncheck = { type = 'http', tests_role = true }",
    )]);
    pair.check(1, replica);
    assert_eq!(pair.kinds(), ["backend_unavailable"]);
    pair.check(2, replica);
    assert_eq!(
        pair.kinds(),
        ["service_without_backend", "backend_down", "backend_down"]
    );
    let hint = &pair.problems()[1].hint;
    assert!(hint.starts_with("no usable backend has the role"), "{hint}");
}

#[test]
fn a_command_that_reports_no_reply_shows_no_other_role() {
    for (status, kind) in [(123, "backend_unavailable"), (124, "backend_down")] {
        let check = "check = { type = 'exec', command = ['/bin/true'], tests_role = true }";
        let with_check = format!("path_check = false\n{check}");
        let mut pair = Pair::with(&[("path_check = false", &with_check)]);
        let failure =
            chinthe_core::CommandFailure::Status(status, chinthe_core::LastLines::default());
        pair.check(1, Some(&CheckFailure::Command(failure)));
        assert_eq!(pair.kinds(), [kind]);
    }
}

#[test]
fn an_observation_shares_the_backends_of_the_one_before_until_anything_about_them_changes() {
    type Change = fn(&mut Pair);
    let changes: [(&str, Change); 7] = [
        ("a verdict", |pair| {
            pair.check(1, Some(&CheckFailure::Refused));
        }),
        ("an override", |pair| {
            pair.set("web2", OverrideValue::Weight(Some(5)));
        }),
        ("a view", |pair| {
            pair.handle(Input::Health(HealthInput::HealthViews {
                member: member_id("ha2"),
                service: service_id("myweb"),
                verdicts: vec![Verdict::Up, Verdict::Down],
            }));
        }),
        ("a loss on the other node", |pair| {
            let file = pair.core.build_extra_advertisement(pair.own.now).config;
            let other = pair.other();
            other.config = file;
            (other.extension.lost_backends).insert(service_id("myweb"), 0);
            pair.run_for(1);
        }),
        ("its death", |pair| {
            pair.other = None;
            pair.run_for(20);
        }),
        ("a failed connect", |pair| pair.connect(2, false)),
        ("its end", |pair| {
            pair.own.now = pair.own.now + Duration::from_secs(7200);
            pair.run_for(1);
        }),
    ];
    let mut pair = Pair::new();
    let backends = |pair: &Pair| pair.own.core.services[0].backends.clone();
    let first = backends(&pair);
    pair.run_for(1);
    assert!(std::sync::Arc::ptr_eq(&first, &backends(&pair)));
    for (name, change) in changes {
        let before = format!("{:?}", backends(&pair));
        change(&mut pair);
        let fresh = pair.core.observe(pair.own.now).services;
        assert_eq!(
            format!("{:?}", pair.own.core.services),
            format!("{fresh:?}"),
            "{name}"
        );
        assert_ne!(format!("{:?}", backends(&pair)), before, "{name}");
    }
}

#[test]
fn the_lost_backends_of_a_node_count_only_if_it_has_the_same_file() {
    let mut pair = Pair::new();
    let own_file = pair.core.build_extra_advertisement(pair.own.now).config;
    (pair.other().extension.lost_backends).insert(service_id("myweb"), 0);
    for (file, expected) in [([9; 8], 0), (own_file, 1)] {
        pair.other().config = file;
        pair.run_for(1);
        let backend = &pair.own.core.services[0].backends[0];
        assert_eq!(backend.lost_on.len(), expected);
    }
}

#[test]
fn an_override_leaves_the_pools_of_other_services_as_they_are() {
    let mut pair = Pair::with_two_services();
    let mut before = pair.core.services().pools();
    for state in [AdminState::Drain, AdminState::Ready] {
        let (service, backend) = ("myweb".into(), "web1".into());
        let target = OverrideTarget::Backend { service, backend };
        pair.set_override(target, OverrideValue::State(state));
        let after = pair.core.services().pools();
        let (db, web) = (service_id("db"), service_id("myweb"));
        assert!(std::sync::Arc::ptr_eq(&before[&db], &after[&db]));
        assert_ne!(before[&web], after[&web]);
        before = after;
    }
}

#[test]
fn the_status_of_one_backend_has_only_the_services_that_its_name_selects() {
    let pair = Pair::with_two_services();
    let services = |name| pair.status_of_backend(name).services.len();
    let names = ["*/web2", "*/web1", "db/web1", "db/web2", "", "*/web3"];
    assert_eq!(names.map(services), [1, 2, 1, 0, 2, 0]);
}

#[test]
fn only_a_snapshot_with_news_or_after_a_second_starts_a_search() {
    let mut publisher = StatusPublisher::default();
    let mut receiver = publisher.subscribe();
    let mut wakes = |publisher: &mut StatusPublisher, milliseconds| {
        let now = Time::ZERO + Duration::from_millis(milliseconds);
        assert!(publisher.is_snapshot_due(now));
        let snapshot = Snapshot {
            now,
            ..Pair::new().own
        };
        let metrics = crate::telemetry::Metrics::new(&snapshot.node.config, "");
        publisher.publish(super::publisher::Published {
            snapshot,
            metrics: metrics.into(),
        });
        assert!(!publisher.is_snapshot_due(now));
        let has_changed = receiver.has_changed().unwrap();
        let latest = receiver.borrow_and_update();
        assert_eq!(latest.as_ref().unwrap().snapshot.now, now);
        has_changed
    };
    assert!(wakes(&mut publisher, 5000));
    let (request, mut answer) = tokio::sync::oneshot::channel();
    publisher.request_snapshot(request);
    assert!(!wakes(&mut publisher, 5900));
    assert_eq!(answer.try_recv(), Ok(()));
    // Requests don't put the next search off.
    assert!(wakes(&mut publisher, 6100));
    publisher.record_news();
    assert!(wakes(&mut publisher, 6101));
}

#[test]
fn the_status_of_one_backend_has_another_one_only_if_that_is_usable() {
    let mut pair = Pair::new();
    let names = |pair: &Pair, name| {
        let status = pair.status_of_backend(name);
        let backends = status.services[0].backends.iter();
        backends
            .map(|backend| backend.name.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(&pair, "myweb/web2"), ["web1", "web2"]);
    assert_eq!(names(&pair, ""), [""; 0]);
    for _ in 0..3 {
        pair.check(1, Some(&CheckFailure::Refused));
    }
    assert_eq!(names(&pair, "myweb/web2"), ["web2"]);
}

#[test]
fn a_reply_that_fails_a_check_for_one_node_shows_another_role() {
    let check = "check = { type = 'http', passes_on = 'one' }\npath_check";
    for (failure, has_other_role) in [
        (CheckFailure::Status(503), true),
        (CheckFailure::Refused, false),
    ] {
        let mut pair = Pair::with(&[("path_check", check)]);
        pair.check(1, Some(&failure));
        let status = build_status(
            &pair.own,
            &pair.counters,
            &BTreeMap::new(),
            &[],
            None,
            pair.own.now,
        );
        assert_eq!(
            status.services[0].backends[0].has_other_role,
            has_other_role
        );
    }
}

#[test]
fn a_dead_server_behind_a_name_is_a_problem_and_a_new_one_or_a_replica_is_not() {
    let mut pair = Pair::with_name();
    pair.resolve(&["10.0.0.1:80", "10.0.0.2:80"]);
    assert_eq!(pair.kinds(), [""; 0]);
    pair.check_address("10.0.0.2:80", Some(&CheckFailure::Status(503)));
    assert_eq!(pair.kinds(), [""; 0]);
    pair.check_address("10.0.0.2:80", Some(&CheckFailure::Refused));
    assert_eq!(
        pair.messages(),
        ["10.0.0.2:80 of `myweb/web1` is down for `ha1`: it refuses connections"]
    );
    pair.set("web1", OverrideValue::State(AdminState::Drain));
    assert_eq!(pair.kinds(), ["drained"]);
    pair.set("web1", OverrideValue::State(AdminState::Ready));
    for address in ["10.0.0.1:80", "10.0.0.2:80"] {
        pair.check_address(address, Some(&CheckFailure::Refused));
    }
    assert_eq!(pair.kinds(), ["backend_down"]);
}

#[test]
fn a_silent_server_behind_a_name_is_a_problem_while_the_other_one_replies() {
    let mut pair = Pair::with_name();
    pair.resolve(&["10.0.0.1:80", "10.0.0.2:80"]);
    for address in ["10.0.0.1:80", "10.0.0.2:80"] {
        pair.check_address(address, None);
    }
    pair.relay("web1", 12, 1, 0);
    assert_eq!(
        pair.messages(),
        ["`myweb/web1` at 10.0.0.1:80 has sent no reply to its last 10 clients"]
    );
}

#[test]
fn an_address_family_that_has_never_been_up_is_no_problem() {
    let six = "[2001:db8::1]:80";
    for failure in [CheckFailure::Refused, CheckFailure::Unreachable] {
        let mut pair = Pair::with_name();
        pair.resolve(&["10.0.0.1:80", six]);
        pair.check_address(six, Some(&failure));
        assert_eq!(pair.kinds(), [""; 0]);
        pair.check_address(six, None);
        pair.check_address(six, Some(&failure));
        assert_eq!(pair.kinds(), ["backend_down"]);
    }
}

#[test]
fn a_delayed_hand_back_is_a_note_if_the_node_would_get_the_vip() {
    let mut pair = Pair::new();
    pair.run_for(20);
    // `ha2` gets the VIP again and again, and never keeps it.
    for _ in 0..5 {
        let term = pair.core.vips()[0].term();
        let vip = &mut pair.other().vips[0];
        vip.reported_holder = Some(chinthe_core::Holder {
            member: member_id("ha1"),
            term,
        });
        vip.effective_priority = 104;
        vip.fitness.preempts = true;
        pair.run_for(3);
    }
    assert_eq!(
        pair.messages(),
        ["`vi_1` does not return to `ha2` yet: `ha2` has lost it repeatedly"]
    );
    assert!(!pair.problems()[0].kind.degrades());
    pair.other().vips[0].effective_priority = 90;
    pair.run_for(1);
    assert_eq!(pair.problems(), []);
}

#[test]
fn a_priority_for_a_name_that_no_node_has_is_a_note_if_a_member_has_none() {
    let unknown = |names| {
        Pair::with(&[
            ("ha2 = 100", names),
            (
                "[cluster.nodes]\nha1 = '192.168.56.21'\nha2 = '192.168.56.22'",
                "seeds = ['192.168.56.22']",
            ),
        ])
        .messages()
    };
    assert_eq!(
        unknown("backup = 100"),
        ["no node is called `backup`, so its entry in `priority` of `vi_1` has no effect"]
    );
    assert_eq!(
        unknown("ha2 = 100, ha9 = 99"),
        [""; 0],
        "that node may come later"
    );
}

const THIRD_NODE: (&str, &str) = ("[[vip]]", "ha3 = '192.168.56.23'\n[[vip]]");

#[test]
fn a_missing_majority_is_a_problem() {
    let mut pair = Pair::with(&[
        THIRD_NODE,
        ("[cluster.nodes]", "quorum = 'majority'\n[cluster.nodes]"),
    ]);
    pair.other().voters = pair
        .core
        .quorum()
        .expect("it is configured")
        .voters()
        .clone();
    pair.run_for(1);
    let message = "no majority: 1 of 3 nodes are present, 2 are needed to hold a VIP".to_owned();
    assert!(!pair.kinds().contains(&"no_majority"));
    pair.other = None;
    pair.run_for(3);
    assert!(pair.messages().contains(&message), "{:?}", pair.messages());
}

#[test]
fn a_stop_and_a_drain_are_notes_and_only_the_missing_spare_is_a_problem() {
    let mut pair = Pair::new();
    pair.other().leaving = true;
    pair.run_for(1);
    for admin in [AdminState::Maint, AdminState::Drain] {
        pair.set("web1", OverrideValue::State(admin));
        pair.check(1, Some(&CheckFailure::Refused));
        assert_eq!(pair.kinds(), ["no_spare", "node_stopped", "drained"]);
    }
}

#[test]
fn a_new_node_does_not_know_the_cluster_before_a_missing_node_is_reported() {
    assert!(can_judge_cluster_health(&Pair::new().own));
    let mut pair = Pair::with(&[THIRD_NODE]);
    pair.run_for(3);
    assert_eq!(
        pair.own.now.since(Time::ZERO),
        ProblemKind::MemberMissing.delay()
    );
    assert!(!can_judge_cluster_health(&pair.own));
    pair.run_for(5);
    assert!(can_judge_cluster_health(&pair.own));
}

#[test]
fn a_service_without_a_usable_backend_has_the_reason_for_each() {
    let mut pair = Pair::new();
    pair.set("web1", OverrideValue::State(AdminState::Drain));
    pair.set("web2", OverrideValue::Weight(Some(0)));
    assert_eq!(
        pair.messages(),
        [
            "no backend of `myweb` is usable: `web1` is drained, `web2` has the weight 0",
            "taken out of service by an operator (drain or maint): `myweb/web1`"
        ]
    );
    pair.set("web2", OverrideValue::State(AdminState::Maint));
    assert_eq!(
        pair.messages(),
        [
            "no backend of `myweb` is usable: `web1` is drained, `web2` is in maintenance",
            "taken out of service by an operator (drain or maint): `myweb/web1`, `myweb/web2`"
        ]
    );
    let backends = &FILE[FILE.find("[[service.backend]]").expect("it has some")..];
    assert_eq!(
        Pair::with(&[(backends, "")]).messages(),
        ["no backend of `myweb` is usable: it has none"]
    );
}

#[test]
fn a_check_that_fails_is_a_problem_unless_it_is_tracked_in_reverse() {
    let messages = |reverse: bool| {
        let check = format!(
            "track = [{{ check = 'disk', weight = -1, reverse = {reverse} }}]\n[[check]]\nname = 'disk'\ncommand = ['/bin/false']\n[[service]]"
        );
        let mut pair = Pair::with(&[("[[service]]", &check)]);
        pair.handle(Input::Health(HealthInput::CommandChecked {
            age: std::time::Duration::ZERO,
            is_extra: false,
            check: check_id("disk"),
            failure: Some(CommandFailure::Status(1, LastLines::default())),
        }));
        pair.run_for(2);
        pair.messages()
    };
    assert_eq!(
        messages(false),
        ["check `disk` fails on `ha1`: exit status 1"]
    );
    assert_eq!(messages(true), [""; 0]);
}

#[test]
fn a_missing_node_is_reported_once_with_the_reason_if_there_is_one() {
    let mut pair = Pair::with(&[THIRD_NODE]);
    pair.run_for(3);
    assert_eq!(
        pair.messages(),
        [
            "`ha3` (192.168.56.23) is missing: the configuration names this node, but no message arrives from it"
        ]
    );
    for (reject, expected) in [
        (
            Reject::Key,
            "`ha1` refuses the messages of `ha3` (192.168.56.23): it has another secret",
        ),
        (
            Reject::Cluster,
            "`ha1` refuses the messages of `ha3` (192.168.56.23): its `cluster.name` differs",
        ),
        (
            Reject::Own,
            "`ha3` (192.168.56.23) has the same name as `ha1`: they refuse each other's messages",
        ),
    ] {
        for at in [Time::ZERO, pair.own.now] {
            pair.own.incidents.record_rejected_datagram(
                ([192, 168, 56, 23], 7780).into(),
                reject,
                at,
            );
        }
        assert_eq!(pair.messages(), [expected]);
    }
}

#[test]
fn clocks_that_differ_by_minutes_are_a_problem() {
    assert!(Problem::of_clock("ha2", Duration::from_secs(4)).is_none());
    let problem = Problem::of_clock("ha2", Duration::from_secs(301)).unwrap();
    assert_eq!(
        problem.describe("ha1").message,
        "the clocks of `ha1` and `ha2` differ by 5 min"
    );
}

#[test]
fn two_holders_are_a_problem() {
    let mut pair = Pair::new();
    pair.other().vips[0].state = VipState::Active;
    pair.run_for(1);
    assert_eq!(pair.messages(), ["several nodes hold `vi_1`: `ha1`, `ha2`"]);
}

#[test]
fn a_control_loop_hangs_if_its_latest_snapshot_is_too_old() {
    let own = Pair::new().own;
    let after =
        |milliseconds| all_problems(&own, &[], own.now + Duration::from_millis(milliseconds));
    assert_eq!(after(1200), []);
    assert_eq!(
        after(2900)[0].message,
        "the control loop of `ha1` has not run for 3 s"
    );
}

#[test]
fn a_client_reads_the_whole_status_from_the_json() {
    let mut pair = Pair::with(&[THIRD_NODE]);
    pair.check(1, Some(&CheckFailure::Refused));
    let mut counters = Counters {
        workers: 2,
        ..Counters::default()
    };
    counters
        .services
        .entry(service_id("myweb"))
        .or_default()
        .rejected[1] = 3;
    counters
        .backends
        .entry(backend_id("myweb", "web2"))
        .or_default()
        .connect_failures[2] = 4;
    let mut status = build_status(
        &pair.own,
        &counters,
        &BTreeMap::new(),
        &pair.found(),
        None,
        pair.own.now,
    );
    let json = serde_json::to_string(&status).expect("JSON has all types");
    // A client gets one wording of a reason.
    for backend in &mut status.services[0].backends {
        backend.reason = (backend.reason.take()).map(|reason| reason.to_string().into());
    }
    assert_eq!(
        serde_json::from_str::<Status>(&json).expect("it is a status"),
        status
    );
}

#[test]
fn a_backend_is_silent_after_ten_clients_in_ten_seconds_and_until_its_next_byte() {
    let mut pair = Pair::new();
    pair.relay("web1", 1, 500, 0);
    pair.relay("web1", 20, 0, 0);
    assert_eq!(pair.kinds(), [""; 0], "one burst");
    pair.relay("web1", 20, 5, 1);
    assert_eq!(pair.kinds(), [""; 0], "other clients get replies");
    for _ in 0..9 {
        pair.relay("web1", 1, 1, 0);
        pair.relay("web1", 2, 0, 0);
    }
    assert_eq!(pair.kinds(), [""; 0], "nine clients");
    pair.relay("web1", 1, 1, 0);
    assert_eq!(pair.kinds(), ["backend_refuses"]);
    assert_eq!(pair.first_line(), "`ha1` holds `vi_1`. There is 1 problem.");
    pair.relay("web2", 11, 1, 0);
    assert_eq!(
        pair.first_line(),
        "`myweb` is down: no backend replies to the clients."
    );
    pair.relay("web1", 1, 0, 1);
    assert_eq!(
        pair.messages(),
        ["`myweb/web2` has sent no reply to its last 10 clients"]
    );
}

#[test]
fn a_backend_is_not_silent_if_it_never_replies_or_gets_no_clients_any_more() {
    let mut pair = Pair::with(&[("path_check = false", "path_check = false\nreplies = false")]);
    pair.relay("web1", 11, 1, 0);
    assert_eq!(pair.kinds(), [""; 0]);

    let mut pair = Pair::new();
    pair.relay("web1", 11, 1, 0);
    pair.set("web1", OverrideValue::State(AdminState::Drain));
    pair.relay("web1", 1, 0, 0);
    assert_eq!(pair.kinds(), ["drained"]);
    pair.relay("web2", 11, 1, 0);
    assert_eq!(
        pair.kinds(),
        ["service_without_backend", "backend_refuses", "drained"]
    );
    pair.relay("web2", 60, 0, 0);
    assert!(!pair.kinds().contains(&"backend_refuses"));
}

#[test]
fn a_full_backend_that_has_turned_a_client_away_is_a_problem_until_a_place_is_free() {
    let mut pair = Pair::with(&[
        ("name = 'web1'", "name = 'web1'\nmax_connections = 2"),
        (
            "path_check = false",
            "path_check = false\nbalance = 'source'",
        ),
    ]);
    let web1 = backend_id("myweb", "web1");
    pair.fill("192.168.56.11:80");
    pair.relay("web1", 1, 0, 0);
    assert_eq!(pair.kinds(), [""; 0]);
    let Snapshot { incidents, now, .. } = &mut pair.own;
    incidents.record_client_without_place(service_id("myweb"), *now);
    pair.relay("web1", 30, 0, 0);
    assert_eq!(pair.kinds(), ["connection_limit"]);
    assert_eq!(
        pair.messages(),
        [
            "`myweb` has turned a client away: `web1` has as many connections as its `max_connections` allows"
        ]
    );
    assert_eq!(pair.first_line(), "`ha1` holds `vi_1`. There is 1 problem.");
    pair.counters.backends.entry(web1).or_default().connections += 1;
    pair.relay("web1", 1, 0, 0);
    assert_eq!(pair.kinds(), [""; 0]);
}

#[test]
fn a_backend_with_a_name_is_full_only_if_all_its_addresses_are() {
    let addresses = ["10.0.0.1:80", "10.0.0.2:80"];
    let is_reported = [1, 2].map(|full| {
        let mut pair = Pair::with(&[
            ("'192.168.56.11:80'", "'web.test:80'\nmax_connections = 2"),
            ("name = 'web2'", "name = 'web2'\nbackup = true"),
        ]);
        pair.resolve(&addresses);
        for address in addresses {
            pair.check_address(address, None);
        }
        for address in &addresses[..full] {
            pair.fill(address);
        }
        pair.relay("web1", 5, 0, 0);
        let Snapshot { incidents, now, .. } = &mut pair.own;
        incidents.record_client_without_place(service_id("myweb"), *now);
        pair.relay("web1", 10, 0, 0);
        pair.kinds().contains(&"connection_limit")
    });
    assert_eq!(is_reported, [false, true]);
}

/// Whether a client that times out in the queue of a full backend is still a problem 10 s later.
fn keeps_reporting_full_backend(replacement: (&str, &str), change: impl FnOnce(&mut Pair)) -> bool {
    let mut pair = Pair::with(&[
        ("name = 'web1'", "name = 'web1'\nmax_connections = 2"),
        ("name = 'web2'", "name = 'web2'\nbackup = true"),
        replacement,
    ]);
    pair.fill("192.168.56.11:80");
    change(&mut pair);
    pair.relay("web1", 5, 0, 0);
    let Snapshot { incidents, now, .. } = &mut pair.own;
    incidents.record_client_without_place(service_id("myweb"), *now);
    pair.relay("web1", 10, 0, 0);
    pair.kinds().contains(&"connection_limit")
}

#[test]
fn a_full_backend_is_no_problem_of_a_node_whose_clients_have_moved_away() {
    let drain = |pair: &mut Pair| pair.set_node("ha1", AdminState::Drain);
    for (listen, stays) in [("0.0.0.0:80", false), ("127.0.0.1:80", true)] {
        let is_reported = keeps_reporting_full_backend(("0.0.0.0:80", listen), drain);
        assert_eq!(is_reported, stays, "{listen}");
    }
}

#[test]
fn a_full_backend_is_no_problem_of_a_holder_without_a_share() {
    for is_other_better in [false, true] {
        let active = ("interface =", "active = 'all'\ninterface =");
        let is_reported = keeps_reporting_full_backend(active, |pair| {
            let other = &mut pair.other().vips[0];
            other.in_ring = true;
            other.serves = true;
            other.is_full = !is_other_better;
            pair.handle(Input::Path(PathInput::Host(
                chinthe_core::path_checks::Host {
                    full_vips: [vip_id("vi_1")].into(),
                    ..Default::default()
                },
            )));
        });
        assert_eq!(is_reported, !is_other_better);
    }
}

#[test]
fn a_full_backend_stays_a_problem_at_a_vip_that_does_not_track_its_service() {
    let with_tracking_vip = "[[vip]]
        name = 'elsewhere'
        address = '192.168.56.70'
        interface = 'eth2'
        track = [{ service = 'myweb' }]
        [[service]]";
    let replacement = ("[[service]]", with_tracking_vip);
    assert!(keeps_reporting_full_backend(replacement, |_| {}));
}

#[test]
fn a_service_is_near_its_limit_until_it_reaches_it() {
    let mut pair = Pair::with(&[("path_check", "max_connections = 2\npath_check")]);
    let id = service_id("myweb");
    pair.counters.services.entry(id).or_default().active = 2;
    assert_eq!(pair.kinds(), ["limit_near"]);
    pair.own.problems.push(Problem::ConnectionLimit {
        service: "myweb".into(),
        main_source: None,
        is_own_limit: true,
        full_backends: None,
    });
    assert_eq!(pair.kinds(), ["connection_limit"]);
}

#[test]
fn a_backend_that_got_no_client_is_not_blamed() {
    let mut pair = Pair::with(&[("name = 'web2'", "name = 'web2'\nbackup = true")]);
    pair.connect(1, false);
    let Snapshot { incidents, now, .. } = &mut pair.own;
    incidents.record_unserved_client(service_id("myweb"), *now);
    assert_eq!(
        pair.messages(),
        [
            "no backend of `myweb` is usable: `web1` does not accept connections, `web2` was not tried"
        ]
    );
    assert_eq!(
        pair.first_line(),
        "`myweb` is down: there is no usable backend."
    );
}

#[test]
fn a_port_is_closed_only_if_all_nodes_that_check_it_say_so() {
    use crate::status::{CheckedPath, PathError, PathFault};
    let pair = Pair::new();
    let mut status = build_status(
        &pair.own,
        &pair.counters,
        &BTreeMap::new(),
        &[],
        None,
        pair.own.now,
    );
    status.vips[0].path_checks =
        [("ha2".into(), Verdict::Down), ("ha3".into(), Verdict::Down)].into();
    let fails = |service: &str, error| Problem::PathFails {
        fault: PathFault::Check {
            service: service.into(),
            address: ([192, 168, 56, 69], 80).into(),
            path: CheckedPath::Vip {
                vip: "vi_1".into(),
                member: "ha1".into(),
            },
            error,
        },
    };
    let config = &pair.own.node.config;
    let outage = |problems: &[(&str, &Problem)]| {
        let mut status = status.clone();
        add_outages_to_status(&mut status, config, problems);
        status.services[0].outage
    };
    for (error, expected) in [
        (PathError::Silent, Some(Outage::PortClosed)),
        (PathError::NoBackend, Some(Outage::NoBackend)),
        (PathError::Lossy, None),
    ] {
        let (own, other) = (fails("myweb", error), fails("db", error));
        assert_eq!(outage(&[("ha2", &own), ("ha3", &other)]), None);
        assert_eq!(outage(&[("ha2", &own), ("ha3", &own)]), expected);
    }
}

#[test]
fn each_member_is_shown_with_its_own_facts() {
    let mut pair = Pair::with(&[
        THIRD_NODE,
        (
            "[cluster.nodes]",
            "quorum = 'majority'\nwitness = ['ha2']\n[cluster.nodes]",
        ),
        ("ha2 = 100", "ha3 = 100"),
    ]);
    pair.other().version = "9.9.9".into();
    pair.other().config = [0x11; 8];
    pair.own.secret_ids = vec![1];
    pair.own.others.secret_ids.insert("ha2".into(), vec![2]);
    pair.set_node("ha1", AdminState::Drain);
    pair.run_for(1);
    let status = build_status(
        &pair.own,
        &pair.counters,
        &BTreeMap::new(),
        &[],
        None,
        pair.own.now,
    );
    let own = status::Member {
        name: "ha1".into(),
        address: "192.168.56.21".into(),
        state: MemberState::Alive,
        version: VERSION.into(),
        config: "00".repeat(8),
        own: true,
        witness: false,
        admin: Some(AdminState::Drain),
        secret_ids: vec![1],
        last_seen: None,
    };
    let other = status::Member {
        name: "ha2".into(),
        address: "192.168.56.22".into(),
        state: MemberState::Alive,
        version: "9.9.9".into(),
        config: "11".repeat(8),
        own: false,
        witness: true,
        admin: Some(AdminState::Ready),
        secret_ids: vec![2],
        last_seen: Some(status.members[1].last_seen.expect("it runs")),
    };
    assert_eq!(status.members, [own, other]);
}

#[test]
fn a_failed_check_is_no_problem_while_its_own_node_is_in_drain_or_maint() {
    let check = "[[check]]\nname = 'disk'\ncommand = ['/bin/false']\n[[service]]";
    let mut pair = Pair::with(&[("[[service]]", check)]);
    pair.handle(Input::Health(HealthInput::CommandChecked {
        age: Duration::ZERO,
        is_extra: false,
        check: check_id("disk"),
        failure: Some(CommandFailure::Status(1, LastLines::default())),
    }));
    for (node, admin, is_problem) in [
        ("ha1", AdminState::Drain, false),
        ("ha1", AdminState::Maint, false),
        ("ha1", AdminState::Ready, true),
        ("ha2", AdminState::Drain, true),
    ] {
        pair.set_node(node, admin);
        assert_eq!(
            pair.kinds().contains(&"check_fails"),
            is_problem,
            "{node} {admin:?}"
        );
    }
}

#[test]
fn an_outage_counts_each_vip_of_the_service_and_no_other_vip_node_or_service() {
    let vip = |number| {
        format!(
            "[[vip]]\nname = 'vi_{number}'\naddress = '192.168.56.{number}'\ninterface = 'eth1'\n"
        )
    };
    let file = FILE.replace("'0.0.0.0:80'", "'192.168.56.69:80', '192.168.56.2:80'");
    let (config, ..) = example::started(&[file, vip(2), vip(3)].concat());
    // `haN` holds `vi_N`.
    let outage = |vacant: &[u8], problems: &[(&str, &Problem)]| {
        let vips = [1, 2, 3].map(|number| status::Vip {
            name: format!("vi_{number}"),
            holder: (!vacant.contains(&number)).then(|| format!("ha{number}")),
            ..status::Vip::default()
        });
        let mut status = Status {
            vips: vips.into(),
            services: vec![status::Service {
                name: "myweb".into(),
                enabled: true,
                ..status::Service::default()
            }],
            ..Status::default()
        };
        add_outages_to_status(&mut status, &config, problems);
        status.services[0].outage
    };
    let problems = |service: &str| {
        [
            Problem::ServiceWithoutBackend {
                service: service.into(),
                backends: status::Excerpt::default(),
                is_silent: false,
            },
            Problem::ServiceWithoutBackend {
                service: service.into(),
                backends: status::Excerpt::default(),
                is_silent: true,
            },
            Problem::PortFull {
                service: service.into(),
            },
        ]
    };
    let causes = [Outage::NoBackend, Outage::SilentBackends, Outage::Full];
    for (number, is_used) in [(1, true), (2, true), (3, false)] {
        let node = format!("ha{number}");
        let outages = |service| problems(service).map(|problem| outage(&[], &[(&node, &problem)]));
        let vacancy = Problem::VipWithoutHolder {
            vip: format!("vi_{number}"),
            reasons: status::Excerpt::default(),
            is_address_answered: false,
        };
        assert_eq!(outage(&[number], &[]), None, "{node}, during a move");
        assert_eq!(
            outage(&[number], &[(&node, &vacancy)]),
            is_used.then_some(Outage::NoHolder),
            "{node}"
        );
        let other = number % 3 + 1;
        assert_eq!(
            outage(&[other, number], &[(&node, &vacancy)]),
            is_used.then_some(Outage::NoHolder),
            "{node}, while `vi_{other}` moves"
        );
        assert_eq!(
            outages("myweb"),
            causes.map(|cause| is_used.then_some(cause)),
            "{node}"
        );
        assert_eq!(outages("db"), [None; 3], "{node}");
    }
}

#[test]
fn a_backend_without_a_check_is_not_said_to_fail_one() {
    let mut pair = Pair::with(&[(
        "path_check = false",
        "path_check = false\ncheck = { type = 'none' }",
    )]);
    pair.set("web2", OverrideValue::State(AdminState::Drain));
    pair.handle(Input::Health(HealthInput::HealthChecked {
        age: Duration::ZERO,
        backend: backend_id("myweb", "web1"),
        address: Some(([192, 168, 56, 11], 80).into()),
        failure: Some(CheckFailure::Refused),
        is_extra: false,
    }));
    let message = &pair.messages()[0];
    assert!(
        message.contains("`web1` does not accept connections"),
        "{message}"
    );
}

#[test]
fn a_shortage_counts_for_ten_seconds() {
    let mut pair = Pair::new();
    let counts = [(0, 1), (2, 1), (2, 9), (2, 1)].map(|(shortages, seconds)| {
        pair.run_for(seconds);
        pair.counters.shortages = shortages;
        pair.traffic.update(&pair.counters, pair.own.now);
        pair.found().len()
    });
    assert_eq!(counts, [0, 1, 1, 0]);
}

#[test]
fn a_service_is_overloaded_while_its_full_backends_keep_turning_clients_away() {
    let mut pair = Pair::with(&[
        ("name = 'web1'", "name = 'web1'\nmax_connections = 2"),
        ("name = 'web2'", "name = 'web2'\nbackup = true"),
    ]);
    let is_overloaded = [(); 4].map(|()| {
        pair.fill("192.168.56.11:80");
        let Snapshot { incidents, now, .. } = &mut pair.own;
        incidents.record_client_without_place(service_id("myweb"), *now);
        pair.relay("web1", 6, 0, 0);
        pair.first_line().starts_with("`myweb` is overloaded")
    });
    assert_eq!(is_overloaded, [false, false, true, true]);
    assert_eq!(pair.kinds(), ["connection_limit"]);
    pair.counters.full_endpoints.clear();
    pair.relay("web1", 5, 0, 0);
    assert_eq!(pair.kinds(), [""; 0]);
}

#[test]
fn a_backend_is_near_its_limit_above_80_percent_unless_first_has_a_later_one_with_room() {
    for (balance, open, is_near) in [
        ("roundrobin", [8, 0], false),
        ("roundrobin", [9, 0], true),
        ("first", [10, 8], false),
        ("first", [10, 9], true),
    ] {
        let mut pair = Pair::with(&[
            ("name = 'web", "max_connections = 10\nname = 'web"),
            ("path_check", &format!("balance = '{balance}'\npath_check")),
        ]);
        let load = |(number, open): (u8, u32)| {
            let address = ([192, 168, 56, 10 + number], 80).into();
            let backend = backend_id("myweb", &format!("web{number}"));
            let load = chinthe_core::BackendLoad {
                open,
                ..Default::default()
            };
            ((address, backend).into(), load)
        };
        pair.handle(Input::BackendLoads((1..).zip(open).map(load).collect()));
        pair.run_for(1);
        let expected = is_near.then_some("limit_near");
        assert_eq!(pair.kinds(), expected.as_slice(), "{balance} {open:?}");
    }
}
