//! Tables with a row for each rule of `POLICY.md`. Each row changes a healthy pair, and names the
//! result on one of its nodes. `tests/sim/policy` plays the rules together.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::{Candidate, Decision, VipIndicators, decide_hand_over};
use crate::local::NodeState;
use crate::model::*;
use crate::output::Effects;
use crate::path_checks::{ClientActivity, OwnRole};
use crate::services::CheckRun;

const ME: MemberId = MemberId(1);
const PEER: MemberId = MemberId(2);
const VIP: VipId = VipId(1);
const WEB: ServiceId = ServiceId(1);
const BACKEND: BackendId = BackendId(1);
/// The service has these further backends in the rows about lost backends.
const SECOND: BackendId = BackendId(2);
const THIRD: BackendId = BackendId(3);
const CHECK: CheckId = CheckId(1);
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 69)), 80);
const HOLD: Holder = Holder {
    member: ME,
    term: 1,
};

const GATEWAY: Indicator = Indicator::Gateway(VIP);
const LISTENER: Indicator = Indicator::Listener(ADDRESS);
const PORT: Indicator = Indicator::Port(None, ADDRESS);
const SERVICE: Indicator = Indicator::Service(WEB);
const TRACKED: Indicator = Indicator::Check(CHECK);

/// The rule, the change of a healthy pair, and the expected result.
type Row<T> = (&'static str, fn(&mut Pair), T);

/// This node, which is the holder with priority 120, and the advertisement of a backup with 110. A
/// tracked check adds 20 of these points. The VIP has a service and a local port.
struct Pair {
    node: NodeState,
    own: Candidate,
    peer: Advertisement,
    /// A third node that sends the same advertisements as the peer.
    twin: Option<MemberId>,
    is_holder: bool,
    now: Time,
}

fn vip_settings() -> VipSettings {
    let weight = Weight {
        weight: 20,
        reverse: false,
    };
    VipSettings {
        id: VIP,
        name: "vi_1".into(),
        addresses: vec![ADDRESS.ip()],
        base_priority: 100,
        highest_priority: 100,
        advertisement_interval: Duration::from_millis(100),
        dead_interval: None,
        preempt_policy: PreemptPolicy::default(),
        probe_method: ProbeMethod::Arp,
        track: vec![(Tracked::Check(CHECK), weight)],
        leader: None,
        has_notify: false,
        notify_timeout: Duration::from_secs(60),
        follows_primary: false,
        services: vec![WEB],
        local_ports: vec![ADDRESS.port()],
        path_check: Some(PathCheckSettings {
            listen: vec![wildcard(ADDRESS)],
            listeners: vec![wildcard(ADDRESS)],
            is_forwarded: false,
        }),
        drain_timeout: Some(Duration::ZERO),
        is_all_active: false,
        checks_spreading: false,
        spreads_by_source: false,
        is_routed: false,
    }
}

fn settings() -> Settings {
    let backend = BackendSettings {
        id: BACKEND,
        address: BackendAddress::Fixed(ADDRESS),
        rise: 1,
        fall: 1,
        weight: 1,
        ..BackendSettings::default()
    };
    Settings {
        me: ME,
        name: "ha1".into(),
        address: [192, 0, 2, 1].into(),
        version: String::new(),
        sync_timeout: Duration::ZERO,
        kept_override_ends: 500,
        config: [0; 8],
        voters: None,
        hang_timeout: Duration::from_secs(2),
        witness: false,
        named_nodes: Vec::new(),
        expected_peers: 1,
        small_cluster_peers: 10,
        vips: vec![vip_settings()],
        services: vec![ServiceSettings {
            id: WEB,
            backends: vec![backend],
            ..ServiceSettings::default()
        }],
        disabled_backends: Vec::new(),
        checks: vec![CheckSettings {
            id: CHECK,
            rise: 1,
            fall: 1,
        }],
    }
}

impl Pair {
    fn healthy() -> Self {
        let now = Time::ZERO + Duration::from_secs(5000);
        let backup = VipAdvertisement {
            vip: VIP,
            state: VipState::Backup,
            effective_priority: 110,
            reported_holder: Some(HOLD),
            has_answered: true,
            fitness: Fitness {
                preempts: true,
                ..Fitness::default()
            },
            ..VipAdvertisement::default()
        };
        let mut pair = Self {
            node: NodeState::new(settings(), now).0,
            own: Candidate::new(vip_settings()),
            peer: Advertisement {
                interval: Duration::from_millis(100),
                hang_timeout: Duration::from_secs(2),
                guard_runs: true,
                vips: vec![backup],
                ..Advertisement::default()
            },
            twin: None,
            is_holder: true,
            now,
        };
        pair.configure(|_| ());
        pair.own.link = Some(LinkState::Up);
        pair.own.reaches_gateway = Some(true);
        let service = pair.node.services[0].id();
        pair.node
            .services
            .get_mut(service)
            .unwrap()
            .set_listening(true);
        pair.peer.abilities.closed_ports = Some([].into());
        pair.peer.findings.closed_ports = vec![(ME, Some([].into()))];
        pair.check_backend(true);
        pair.run_check(true);
        pair.wait(30_000);
        pair
    }

    fn configure(&mut self, change: fn(&mut VipSettings)) {
        change(&mut self.own.settings);
        let vips = [&self.own.settings].into_iter();
        let indicators = VipIndicators::by_group(vips, &[]).remove(&VIP).unwrap();
        let all = indicators.faults.values().copied().chain([TRACKED]);
        self.node.results.set_indicators(all, self.now);
        self.own.set_indicators(indicators);
    }

    /// Runs a round every 100 ms, in which the peer's advertisement arrives.
    fn wait(&mut self, milliseconds: u32) {
        for _ in 0..milliseconds / 100 {
            self.now = self.now + Duration::from_millis(100);
            let Self { node, own, now, .. } = self;
            let (now, effects) = (*now, &mut Effects::default());
            self.peer.sequence += 1;
            let (address, peer) = ([192, 0, 2, 2].into(), self.peer.clone());
            let incarnation = Incarnation::default();
            if let Some(twin) = self.twin {
                let address = [192, 0, 2, 3].into();
                node.members
                    .record_advertisement(twin, address, incarnation, peer.clone(), now);
            }
            node.members
                .record_advertisement(PEER, address, incarnation, peer, now);
            node.update_services(now, effects);
            node.update_readiness(now, effects);
            let role = OwnRole {
                me: ME,
                is_eligible: true,
                is_measurable: true,
                has_forwarded_services: false,
            };
            node.paths
                .update_advertised_results(role, &node.members, now);
            let (term, state) = if self.is_holder {
                (Some(HOLD.term), VipState::Active)
            } else {
                (None, VipState::Backup)
            };
            for sample in own.measure_indicators(term, &node.context(now)) {
                node.results.record(sample, now);
            }
            node.results
                .update(true, &node.services, &node.members, now, effects);
            own.update(state, self.is_holder, &node.context(now));
        }
    }

    fn backup(&mut self) -> &mut VipAdvertisement {
        &mut self.peer.vips[0]
    }

    /// The peer has had this result for long, and has confirmed it just now.
    fn peer_reports(&mut self, indicator: Indicator, verdict: Verdict) -> &mut IndicatorReport {
        let reports = &mut self.peer.indicators;
        let id = indicator.id();
        let at = reports.partition_point(|report| report.id < id);
        let report = IndicatorReport {
            id,
            verdict,
            number: None,
            age: u32::MAX,
            run_age: Some(0),
        };
        reports.insert(at, report);
        &mut reports[at]
    }

    fn check_backend(&mut self, passes: bool) {
        self.check(BACKEND, passes);
    }

    fn check(&mut self, backend: BackendId, passes: bool) {
        let run = CheckRun {
            address: Some(ADDRESS),
            failure: (!passes).then_some(&CheckFailure::Refused),
            time: self.now..self.now,
            is_extra: false,
        };
        let services = &mut self.node.services;
        services.record_health_check(backend, &run, &mut Effects::default());
    }

    fn run_check(&mut self, passes: bool) {
        let (services, effects) = (&mut self.node.services, &mut Effects::default());
        let failure = (!passes).then_some(CommandFailure::Number(1));
        services.record_check_result(CHECK, failure, None, effects);
        services.record_check_run(CHECK, passes, self.now, effects);
    }

    /// Only this node's gateway is silent, and that has lasted long enough for a proof.
    fn lose_gateway(&mut self) {
        self.own.reaches_gateway = Some(false);
        self.peer_reports(GATEWAY, Verdict::Up);
        self.wait(3000);
    }

    fn lose_backend(&mut self) {
        self.check_backend(false);
        self.peer_reports(SERVICE, Verdict::Up);
    }

    /// The VIP tracks the service with weight 20 instead of the check. It has three backends, which
    /// both nodes reach.
    fn track_service(&mut self, change: fn(&mut ServiceSettings)) {
        let mut settings = settings();
        let service = &mut settings.services[0];
        for id in [SECOND, THIRD] {
            let first = service.backends[0].clone();
            service.backends.push(BackendSettings { id, ..first });
        }
        change(service);
        self.node.reload(settings, self.now);
        self.configure(|vip| vip.track[0].0 = Tracked::Service(WEB));
        for backend in [BACKEND, SECOND, THIRD] {
            self.check(backend, true);
        }
        self.peer_sees([Verdict::Up; 3]);
    }

    /// The peer has these verdicts on the backends, and is steady for those that are up.
    fn peer_sees(&mut self, verdicts: [Verdict; 3]) {
        let services = &mut self.node.services;
        services.record_member_verdicts(PEER, WEB, &verdicts, &mut Effects::default());
        let mut steady = BackendSet::default();
        for position in (0..3).filter(|position| verdicts[*position] == Verdict::Up) {
            steady.insert(WEB, position);
        }
        self.peer.extension.steady_backends = steady;
    }

    /// Two checks of a backend fail on this node, with this distance.
    fn fail_for(&mut self, backend: BackendId, milliseconds: u32) {
        self.check(backend, false);
        self.wait(milliseconds);
        self.check(backend, false);
        self.wait(100);
    }

    /// This node loses one of the three backends of a tracked service.
    fn lose(&mut self, backend: BackendId, change: fn(&mut ServiceSettings)) {
        self.track_service(change);
        self.fail_for(backend, 15_000);
    }

    fn fail_check(&mut self) {
        self.run_check(false);
        self.peer_reports(TRACKED, Verdict::Up);
    }

    fn set_listener(&mut self, state: ListenerState) {
        let listeners = &mut self.node.paths.host.listeners.0;
        listeners.insert(wildcard(ADDRESS), state);
    }

    /// The peer finds the port closed at this node's own address.
    fn close_port(&mut self) {
        let port = self.own.indicators.ports[0].own_id.unwrap();
        self.peer.findings.closed_ports = vec![(ME, Some([port].into()))];
    }

    fn close_port_on_both(&mut self) {
        self.close_port();
        self.peer.abilities.closed_ports = self.peer.findings.closed_ports[0].1.clone();
    }

    /// The peer's path checks through the VIP get no answer.
    fn fail_through_vip(&mut self) {
        self.backup().path = Verdict::Down;
        self.peer.findings.failed_checks = vec![(ME, self.own.indicators.ports[0].id)];
    }

    fn mark_peer(&mut self) {
        self.backup().is_marked = true;
        self.backup().fitness.faults_from_marks = 1;
    }

    fn become_backup(&mut self) {
        self.is_holder = false;
        self.backup().state = VipState::Active;
        self.peer.findings.failed_checks.clear();
        self.wait(100);
    }

    fn become_holder(&mut self) {
        self.is_holder = true;
        self.backup().state = VipState::Backup;
        self.own.begin_hold(&self.node.context(self.now));
    }

    fn begin_hold_with_notify(&mut self) {
        self.configure(|vip| vip.has_notify = true);
        self.become_holder();
    }

    fn order_move(&mut self, to: MemberId) {
        let stamp = OverrideStamp {
            milliseconds: 1,
            writer: ME,
        };
        let context = self.node.context(self.now);
        self.own
            .record_operator_move(Some(to), Some(stamp), &context);
        self.backup().fitness.is_destination = to == PEER;
    }

    /// The peer runs another file. The last of `reloads` is the newest file, and 0 is this node's.
    fn give_peer_other_file(&mut self, reloads: &[u8]) {
        self.peer.config = [1; 8];
        for (file, generation) in reloads.iter().zip(1..) {
            let file = [*file; 8];
            self.node
                .files
                .merge_generations(&[FileGeneration { file, generation }]);
            self.peer.extension.newest_generation = generation;
        }
    }
}

/// Applies the change of each row, lets 200 ms pass, and compares what `read` returns.
fn assert_rows<T: PartialEq + std::fmt::Debug>(read: fn(&Pair) -> T, rows: &[Row<T>]) {
    let mut wrong = Vec::new();
    for (rule, change, expected) in rows {
        let mut pair = Pair::healthy();
        change(&mut pair);
        pair.wait(200);
        let found = read(&pair);
        if found != *expected {
            wrong.push(format!("{rule}: {found:?} instead of {expected:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
#[rustfmt::skip]
fn a_candidate_counts_its_faults_and_weights() {
    let read = |pair: &Pair| (pair.own.fitness.faults, pair.own.priority());
    assert_rows(read, &[
        ("a healthy node", |_| (), (0, 120)),
        ("a silent gateway", Pair::lose_gateway, (1, 120)),
        ("no gateway", |pair| pair.own.reaches_gateway = None, (0, 120)),
        ("no default route with one holder", |pair| pair.node.paths.host.without_default_route.extend([ADDRESS.ip()]), (0, 120)),
        ("no default route with active = all", |pair| {
            pair.configure(|vip| vip.is_all_active = true);
            pair.node.paths.host.without_default_route.extend([ADDRESS.ip()]);
        }, (1, 120)),
        ("no usable backend", Pair::lose_backend, (1, 120)),
        ("a failed connect", |pair| pair.node.services.eject_after_failed_connect(BACKEND, ADDRESS, pair.now, &mut Effects::default()), (1, 120)),
        ("late is not failed", |pair| pair.node.services.record_overdue_connect(BACKEND, ADDRESS, &mut Effects::default()), (0, 120)),
        ("a connected client outweighs a failed one", |pair| {
            pair.node.services.eject_after_failed_connect(BACKEND, ADDRESS, pair.now, &mut Effects::default());
            pair.node.services.record_successful_connect(BACKEND, ADDRESS, pair.now, &mut Effects::default());
        }, (0, 120)),
        ("a tracked check changes only the priority", Pair::fail_check, (0, 100)),
        ("it is a fault where a router spreads the clients", |pair| {
            pair.configure(|vip| (vip.is_all_active, vip.is_routed) = (true, true));
            pair.fail_check();
        }, (1, 100)),
        ("a move gives the highest base priority, 254 at most", |pair| {
            pair.backup().fitness.base_priority = 255;
            pair.order_move(ME);
        }, (0, 254)),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_lost_backend_costs_its_part_of_the_weight() {
    use Verdict::{Down, Unknown, Up};
    fn lose_first(pair: &mut Pair) {
        pair.lose(BACKEND, |_| ());
    }
    fn two_backups(service: &mut ServiceSettings) {
        service.backends[1].is_backup = true;
        service.backends[2].is_backup = true;
    }
    fn drain_first(pair: &mut Pair) {
        let target = OverrideTarget::Everywhere { backend: "first".into() };
        let stamp = OverrideStamp { milliseconds: 1, writer: ME };
        let entry = Override::new(OverrideValue::State(AdminState::Drain), stamp);
        pair.node.overrides.insert_if_newer(target, entry);
        pair.node.services.apply_overrides(&pair.node.overrides, pair.now, &mut Effects::default());
    }
    assert_rows(|pair| pair.own.priority(), &[
        ("one of three is lost", lose_first, 114),
        ("not before 15 s", |pair| { pair.track_service(|_| ()); pair.fail_for(BACKEND, 14_900); pair.wait(5000); }, 120),
        ("not before fall checks", |pair| {
            pair.track_service(|service| (service.backends[0].rise, service.backends[0].fall) = (2, 3));
            pair.fail_for(BACKEND, 100);
            pair.check(BACKEND, false);
            pair.check(BACKEND, true);
            pair.fail_for(BACKEND, 15_000);
        }, 120),
        ("all checks have to fail", |pair| {
            pair.track_service(|service| service.backends[0].rise = 2);
            pair.fail_for(BACKEND, 10_000);
            pair.check(BACKEND, true);
            pair.fail_for(BACKEND, 10_000);
        }, 120),
        ("the other node is unsteady", |pair| {
            pair.track_service(|_| ());
            pair.peer.extension.steady_backends = BackendSet::default();
            pair.fail_for(BACKEND, 15_000);
        }, 120),
        ("it becomes so later", |pair| { lose_first(pair); pair.peer.extension.steady_backends = BackendSet::default(); }, 114),
        ("it has another file", |pair| { pair.give_peer_other_file(&[]); lose_first(pair); }, 120),
        ("its views are missing after a reload", |pair| { lose_first(pair); pair.peer_sees([Unknown; 3]); }, 114),
        ("the backend is up again", |pair| { lose_first(pair); pair.check(BACKEND, true); }, 120),
        ("it is down for the other node, too", |pair| { lose_first(pair); pair.peer_sees([Down, Up, Up]); }, 114),
        ("it has no check", |pair| pair.lose(BACKEND, |service| service.backends[0].has_no_check = true), 120),
        ("only this node tests its UDP port", |pair| pair.lose(BACKEND, |service| (service.is_udp, service.backends[0].has_indirect_check) = (true, true)), 120),
        ("another one is down everywhere", |pair| { lose_first(pair); pair.check(THIRD, false); pair.peer_sees([Up, Up, Down]); }, 110),
        ("the lost one is drained", |pair| { pair.lose(BACKEND, |service| service.backends[0].name = "first".into()); drain_first(pair); }, 120),
        ("it has the weight 0", |pair| pair.lose(BACKEND, |service| service.backends[0].weight = 0), 120),
        ("it is an unneeded backup", |pair| pair.lose(SECOND, two_backups), 120),
        ("only this node uses a backup", |pair| pair.lose(BACKEND, two_backups), 100),
        ("all use a backup, and this node has lost the first", |pair| {
            pair.lose(SECOND, two_backups);
            pair.check(BACKEND, false);
            pair.peer_sees([Down, Up, Up]);
        }, 100),
        ("balance = first, and the first is lost", |pair| pair.lose(BACKEND, |service| service.balance = Balance::First), 100),
        ("or the second", |pair| pair.lose(SECOND, |service| service.balance = Balance::First), 120),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_node_advertises_that_it_is_steady_for_a_backend_that_is_down_elsewhere() {
    use Verdict::{Down, Up};
    fn differ(pair: &mut Pair) {
        pair.track_service(|_| ());
        pair.peer_sees([Up, Down, Up]);
    }
    fn fail_once(pair: &mut Pair) {
        differ(pair);
        pair.check(SECOND, false);
        pair.check(SECOND, true);
    }
    let read = |pair: &Pair| {
        let steady = pair.node.services.steady_backends(pair.node.peers(pair.now));
        (0..3).filter(|position| steady.contains(WEB, *position)).collect::<Vec<_>>()
    };
    assert_rows(read, &[
        ("the nodes agree", |pair| { pair.track_service(|_| ()); pair.wait(15_000); }, vec![]),
        ("they differ", |pair| { differ(pair); pair.wait(15_000); }, vec![1]),
        ("its checks began less than 15 s ago", |pair| { differ(pair); pair.wait(14_000); }, vec![]),
        ("a check has failed", |pair| { fail_once(pair); pair.wait(299_000); }, vec![]),
        ("five minutes ago", |pair| { fail_once(pair); pair.wait(300_000); }, vec![1]),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_backup_gets_no_failback_while_a_loss_may_still_cost_it_its_lead() {
    fn fail_on_backup(pair: &mut Pair, milliseconds: u32) {
        pair.track_service(|_| ());
        pair.become_backup();
        pair.fail_for(BACKEND, milliseconds);
    }
    assert_rows(|pair| pair.own.fitness.not_ready, &[
        ("a backend is down only here", |pair| fail_on_backup(pair, 14_000), Some(Reason::BackendsUnconfirmed)),
        ("for 15 s", |pair| fail_on_backup(pair, 15_000), None),
        ("the lead exceeds the weight", |pair| { pair.backup().effective_priority = 99; fail_on_backup(pair, 14_000); }, None),
        ("it is down everywhere", |pair| { fail_on_backup(pair, 14_000); pair.peer_sees([Verdict::Down, Verdict::Up, Verdict::Up]); }, None),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_backup_ranks_lower_with_an_older_file_than_the_last_holder() {
    let read = |pair: &Pair| pair.own.fitness.has_older_file;
    assert_rows(read, &[
        ("older", |pair| { pair.give_peer_other_file(&[0, 1]); pair.become_backup(); }, true),
        ("newer", |pair| { pair.give_peer_other_file(&[1, 0]); pair.become_backup(); }, false),
        ("of unknown age", |pair| { pair.give_peer_other_file(&[1]); pair.become_backup(); }, false),
        ("the holder itself", |pair| pair.give_peer_other_file(&[0, 1]), false),
        ("the destination of a move", |pair| { pair.give_peer_other_file(&[0, 1]); pair.become_backup(); pair.order_move(ME); }, false),
    ]);
}

#[test]
#[rustfmt::skip]
fn listeners_and_ports_pass_fail_or_are_unknown() {
    use Verdict::{Down, Unknown, Up};
    let read = |pair: &Pair| [LISTENER, PORT].map(|one| pair.node.results.get(one.id(), pair.now).result.verdict);
    assert_rows(read, &[
        ("a healthy node", |_| (), [Up, Up]),
        ("no listener on the holder", |pair| pair.set_listener(ListenerState::Missing), [Down, Up]),
        ("no listener on a backup", |pair| { pair.set_listener(ListenerState::Missing); pair.become_backup(); }, [Down, Up]),
        ("no listener on a backup with notify", |pair| {
            pair.configure(|vip| vip.has_notify = true);
            pair.set_listener(ListenerState::Missing);
            pair.become_backup();
        }, [Unknown, Up]),
        ("the holder's program binds only the VIP", |pair| {
            pair.peer.extension.listeners.0.insert(wildcard(ADDRESS), ListenerState::OnlyAtVip);
            pair.set_listener(ListenerState::Missing);
            pair.become_backup();
        }, [Unknown, Up]),
        ("closed on a backup", |pair| { pair.close_port(); pair.become_backup(); }, [Up, Down]),
        ("closed at all own addresses", |pair| { pair.close_port_on_both(); pair.become_backup(); }, [Up, Unknown]),
        ("closed on a holder, but open through the VIP", Pair::close_port, [Up, Unknown]),
        ("closed on a holder, also through the VIP", |pair| { pair.close_port(); pair.fail_through_vip(); pair.wait(500); }, [Up, Down]),
        ("a full accept queue", |pair| { pair.close_port(); pair.set_listener(ListenerState::Full); pair.become_backup(); }, [Up, Up]),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_holder_is_marked_after_its_grace_until_something_shows_a_repair() {
    fn fail(pair: &mut Pair, milliseconds: u32) {
        pair.fail_through_vip();
        pair.wait(milliseconds);
    }
    fn start_program(pair: &mut Pair) {
        pair.set_listener(ListenerState::Missing);
        pair.begin_hold_with_notify();
    }
    // Whether the node is marked, and whether `notify` would be repeated.
    let read = |pair: &Pair| (pair.own.path.has_ports_that_failed_as_holder(), pair.own.path.needs_repeated_notify(pair.now));
    assert_rows(read, &[
        ("during the grace", |pair| fail(pair, 200), (false, true)),
        ("after 0.5 s", |pair| fail(pair, 500), (true, true)),
        ("clients arrive at the port", |pair| {
            fail(pair, 100);
            let served = [pair.own.indicators.ports[0].id].into();
            pair.node.paths.record_clients(&ClientActivity { served, ..ClientActivity::default() }, pair.now);
            pair.backup().path_may_serve = true;
            pair.wait(1000);
        }, (false, true)),
        ("no check has ever passed a firewall", |pair| {
            (pair.own.path.has_answered, pair.backup().has_answered) = (false, false);
            pair.close_port_on_both();
            fail(pair, 1000);
        }, (false, true)),
        ("a backup keeps the mark", |pair| { fail(pair, 1000); pair.become_backup(); }, (true, false)),
        ("the listener opens", |pair| {
            pair.set_listener(ListenerState::Missing);
            fail(pair, 1000);
            pair.become_backup();
            pair.node.paths.host.listeners.0.clear();
        }, (false, false)),
        ("another fault of only this node ends", |pair| {
            pair.lose_gateway();
            fail(pair, 1000);
            pair.become_backup();
            pair.own.reaches_gateway = Some(true);
        }, (false, false)),
        ("a move tries the node again", |pair| { fail(pair, 1000); pair.become_backup(); pair.order_move(ME); }, (false, false)),
        ("notify has 30 s at first", |pair| { pair.begin_hold_with_notify(); fail(pair, 29_000); }, (false, true)),
        ("and 1.5 s after an answer", |pair| {
            pair.begin_hold_with_notify();
            pair.backup().path = Verdict::Up;
            pair.wait(100);
            fail(pair, 1500);
        }, (true, true)),
        ("a program is left to start", |pair| { start_program(pair); fail(pair, 59_000); }, (false, false)),
        ("for notify_timeout", |pair| { start_program(pair); fail(pair, 60_000); }, (true, false)),
        ("not after a failed command", |pair| { start_program(pair); pair.own.path.record_notify_result(VIP, true); fail(pair, 30_000); }, (true, true)),
        ("the checks are older than the listener", |pair| {
            start_program(pair);
            fail(pair, 45_000);
            pair.node.paths.host.listeners.0.clear();
        }, (false, false)),
        ("the listener has existed during this hold", |pair| {
            pair.begin_hold_with_notify();
            pair.set_listener(ListenerState::Missing);
            fail(pair, 30_000);
        }, (true, true)),
    ]);
}

#[test]
#[rustfmt::skip]
fn an_indicator_counts_against_the_holder_only_with_a_proof() {
    fn lose_backend_beside_unsteady_node(pair: &mut Pair) {
        pair.lose_backend();
        pair.peer.extension.unsteady_services = vec![SERVICE.id()];
    }
    // The proven failure, and whether a proof is awaited.
    let read = |pair: &Pair| {
        let comparison = pair.own.compare_with(pair.node.members.get(PEER).unwrap(), &pair.node.context(pair.now));
        (comparison.first_proven_failure(), comparison.has_unconfirmed_own_failure())
    };
    assert_rows(read, &[
        ("both results are confirmed", Pair::fail_check, (Some(TRACKED), false)),
        ("the other node's run began earlier", |pair| {
            pair.run_check(false);
            pair.peer_reports(TRACKED, Verdict::Up).run_age = Some(1_000_000);
        }, (None, true)),
        ("this node's run began earlier", |pair| { pair.run_check(false); pair.peer_reports(TRACKED, Verdict::Up).age = 0; }, (None, true)),
        ("both nodes fail", |pair| { pair.run_check(false); pair.peer_reports(TRACKED, Verdict::Down); }, (None, false)),
        ("the other node has no result", |pair| { pair.check_backend(false); pair.peer_reports(SERVICE, Verdict::Unknown); }, (None, false)),
        ("a gateway has been silent for less than 2.5 s", |pair| {
            pair.own.reaches_gateway = Some(false);
            pair.peer_reports(GATEWAY, Verdict::Up);
            pair.wait(2000);
        }, (None, true)),
        ("and for longer", Pair::lose_gateway, (Some(GATEWAY), false)),
        ("a steady node reaches the backends", Pair::lose_backend, (Some(SERVICE), false)),
        ("its check began in the first 40 ms", |pair| {
            pair.check_backend(false);
            pair.peer_reports(SERVICE, Verdict::Up).run_age = Some(70_000);
        }, (None, true)),
        ("an unsteady node reaches them", |pair| { lose_backend_beside_unsteady_node(pair); pair.wait(59_000); }, (None, true)),
        ("for a minute", |pair| { lose_backend_beside_unsteady_node(pair); pair.wait(60_000); }, (Some(SERVICE), false)),
    ]);
}

fn read_decision(pair: &Pair) -> Result<Cause, Option<Reason>> {
    let held_for = Duration::from_secs(30);
    match decide_hand_over(
        &pair.own,
        HOLD.term,
        held_for,
        None,
        &pair.node.context(pair.now),
    ) {
        Decision::HandOver(_, cause) => Ok(cause),
        Decision::Keep(refusal) => Err(refusal.map(|refusal| refusal.reason)),
        Decision::Ask(refusal) => Err(Some(refusal.reason)),
    }
}

#[test]
#[rustfmt::skip]
fn a_failing_holder_leaves_at_once() {
    fn fail_try(pair: &mut Pair) {
        pair.fail_through_vip();
        pair.wait(1000);
        pair.become_backup();
        pair.become_holder();
        pair.peer_reports(GATEWAY, Verdict::Down);
        pair.fail_through_vip();
        pair.wait(1000);
    }
    assert_rows(read_decision, &[
        ("a healthy holder", |_| (), Err(None)),
        ("the holder isn't eligible", |pair| pair.own.link = Some(LinkState::Down), Ok(Cause::LinkDown)),
        ("fewer faults come before the priority", Pair::lose_gateway, Ok(Cause::GatewaySilent)),
        ("a failed check lowers the priority", Pair::fail_check, Ok(Cause::Priority)),
        ("preempt = false stops that", |pair| { pair.backup().fitness.preempts = false; pair.fail_check(); }, Err(None)),
        ("but no move for a fault", |pair| { pair.backup().fitness.preempts = false; pair.lose_gateway(); }, Ok(Cause::GatewaySilent)),
        ("priority 255 is always first", |pair| { pair.configure(|vip| vip.base_priority = 255); pair.lose_gateway(); }, Err(None)),
        ("fewer faults move no VIP to a replica", |pair| { pair.peer_reports(TRACKED, Verdict::Down); pair.lose_gateway(); }, Err(None)),
        ("fewer faults keep a VIP", |pair| { pair.peer_reports(GATEWAY, Verdict::Down); pair.fail_check(); }, Err(None)),
        ("but not on a replica", |pair| {
            pair.configure(|vip| vip.follows_primary = true);
            pair.peer_reports(GATEWAY, Verdict::Down);
            pair.fail_check();
        }, Ok(Cause::Priority)),
        ("an older file stops no escape", |pair| { pair.backup().fitness.has_older_file = true; pair.fail_check(); }, Ok(Cause::Priority)),
        ("a successor receives the holder", |pair| { pair.backup().reported_holder = None; pair.lose_gateway(); }, Err(Some(Reason::HolderNotReceived))),
        ("and has results", |pair| {
            pair.backup().fitness.not_ready = Some(Reason::PortUnchecked);
            pair.lose_gateway();
        }, Err(Some(Reason::PortUnchecked))),
        ("a marked node gets one try", |pair| { pair.mark_peer(); pair.fail_check(); }, Ok(Cause::Priority)),
        ("the next try waits", |pair| {
            pair.mark_peer();
            pair.fail_check();
            pair.wait(200);
            pair.own.record_hand_over(PEER, &pair.node.context(pair.now));
        }, Err(Some(Reason::FailedTry))),
        ("a failed try ends despite the other node's fault", fail_try, Ok(Cause::PathFailed)),
        ("unless that has served no clients", |pair| { fail_try(pair); pair.mark_peer(); }, Err(None)),
        ("a speculative move", |pair| { pair.fail_through_vip(); pair.wait(500); }, Ok(Cause::PathFailed)),
        ("not while a port may serve", |pair| { pair.backup().path_may_serve = true; pair.fail_through_vip(); pair.wait(500); }, Err(None)),
        ("not to a node with another fault", |pair| { pair.peer_reports(GATEWAY, Verdict::Down); pair.fail_through_vip(); pair.wait(500); }, Err(None)),
    ]);
}

#[test]
#[rustfmt::skip]
fn a_working_holder_fails_back_slowly() {
    fn promote(pair: &mut Pair) {
        pair.backup().effective_priority = 121;
    }
    fn delay(pair: &mut Pair) {
        promote(pair);
        pair.backup().fitness.preempt_delay = Duration::from_secs(20);
    }
    fn lose_backend(pair: &mut Pair) {
        pair.backup().effective_priority = 119;
        pair.lose(BACKEND, |_| ());
    }
    fn lose_four_times(pair: &mut Pair) {
        promote(pair);
        for _ in 0..4 {
            pair.become_backup();
            pair.become_holder();
            pair.wait(100);
        }
    }
    assert_rows(read_decision, &[
        ("a better node", promote, Ok(Cause::Priority)),
        ("the holder wins a tie", |pair| pair.backup().effective_priority = 120, Err(None)),
        ("unless an operator has ordered a move", |pair| { pair.backup().effective_priority = 120; pair.order_move(PEER); }, Ok(Cause::Moved)),
        ("preempt = false", |pair| { promote(pair); pair.backup().fitness.preempts = false; }, Err(None)),
        ("during preempt_delay", |pair| { delay(pair); pair.wait(19_000); }, Err(Some(Reason::PreemptDelay))),
        ("after it", |pair| { delay(pair); pair.wait(20_000); }, Ok(Cause::Priority)),
        ("a move doesn't wait", |pair| { delay(pair); pair.order_move(PEER); }, Ok(Cause::Moved)),
        ("after 10 s a move is a failback", |pair| { delay(pair); pair.order_move(PEER); pair.wait(10_000); }, Err(Some(Reason::PreemptDelay))),
        ("the back-off", lose_four_times, Err(Some(Reason::BackOff))),
        ("a drain ends its count", |pair| { lose_four_times(pair); pair.backup().ineligibility = Some(Cause::Drain); pair.wait(100); pair.backup().ineligibility = None; }, Ok(Cause::Priority)),
        ("the holder has lost a backend", lose_backend, Ok(Cause::Priority)),
        ("that waits for preempt_delay", |pair| { pair.backup().fitness.preempt_delay = Duration::from_secs(20); lose_backend(pair); }, Err(Some(Reason::PreemptDelay))),
        ("and for no proof while both have a fault", |pair| {
            pair.own.reaches_gateway = Some(false);
            pair.peer_reports(GATEWAY, Verdict::Down);
            lose_backend(pair);
        }, Ok(Cause::Priority)),
        ("a mark", |pair| { promote(pair); pair.mark_peer(); }, Err(None)),
        ("a newer file", |pair| { promote(pair); pair.give_peer_other_file(&[0, 1]); }, Ok(Cause::Priority)),
        ("a newer file gives no advantage", |pair| pair.give_peer_other_file(&[0, 1]), Err(None)),
        ("an older file", |pair| { promote(pair); pair.give_peer_other_file(&[1, 0]); }, Err(None)),
        ("a file of unknown age", |pair| { promote(pair); pair.give_peer_other_file(&[]); }, Err(None)),
    ]);
}

#[test]
fn a_failback_is_listed_as_delayed_only_for_a_better_node() {
    let delayed = |priority| {
        let mut pair = Pair::healthy();
        pair.backup().effective_priority = priority;
        pair.backup().fitness.preempt_delay = Duration::from_secs(600);
        pair.wait(100);
        let context = pair.node.context(pair.now);
        let delays = pair.own.delayed_failbacks(&context);
        delays
            .map(|delay| (delay.member, delay.reason))
            .collect::<Vec<_>>()
    };
    assert_eq!(delayed(121), [(PEER, Reason::PreemptDelay)]);
    assert_eq!(delayed(119), []);
}

#[test]
fn a_marked_node_is_tried_again_later_if_more_nodes_are_tried_before_it() {
    let rounds_until_move = |twin: Option<MemberId>| {
        let mut pair = Pair::healthy();
        pair.twin = twin;
        pair.mark_peer();
        pair.wait(30_000);
        for member in twin.into_iter().chain([PEER]) {
            pair.own.back_off.record_hand_over(member, pair.now);
        }
        pair.fail_through_vip();
        let moves = |_: &u32| {
            pair.wait(100);
            read_decision(&pair).is_ok()
        };
        (0..3000).find(moves).expect("the VIP moves")
    };
    assert!(rounds_until_move(Some(MemberId(3))) > rounds_until_move(None));
}
