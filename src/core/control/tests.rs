//! Reloads and new daemons, on a node without peers.

mod addresses;
mod client_orders;
mod commands;
mod draining;
mod groups;
mod limits;
mod notify;
mod overrides;
mod peers;
mod roster;
mod timing;
mod writer;

use std::net::{Ipv4Addr, SocketAddr};

use super::*;
use crate::GuardInput;
use crate::HealthInput;
use crate::NodeInput;
use crate::PeerInput;
use crate::VipInput;
use crate::model::*;
use crate::services::Backend;
use chinthe_election::guard::VipOrder;
use chinthe_election::members::MemberState;
use std::net::IpAddr;
use std::time::Duration;

const VIP: VipId = VipId(1);
const WEB: ServiceId = ServiceId(1);

fn backend(name: &str) -> BackendId {
    BackendId(name.bytes().fold(0, |id, byte| id << 8 | u64::from(byte)))
}

fn check(name: &str) -> CheckId {
    CheckId(backend(name).0)
}

fn address(host: u8) -> SocketAddr {
    ([192, 0, 2, host], 80).into()
}

fn backend_settings(name: &str) -> BackendSettings {
    BackendSettings {
        id: backend(name),
        name: name.into(),
        address: BackendAddress::Fixed(address(1)),
        check_interval: Duration::from_secs(2),
        rise: 2,
        fall: 3,
        slow_start: Duration::ZERO,
        has_agent: false,
        weight: 1,
        ..BackendSettings::default()
    }
}

/// A VIP that tracks one service with weight 2 and each check with weight -10.
fn settings(priority: u8, backends: &[&str], checks: &[&str]) -> Settings {
    let weight = |weight| Weight {
        weight,
        reverse: false,
    };
    let mut track = vec![(Tracked::Service(WEB), weight(2))];
    track.extend(
        checks
            .iter()
            .map(|name| (Tracked::Check(check(name)), weight(-10))),
    );
    Settings {
        me: MemberId(1),
        name: "ha1".into(),
        address: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
        version: String::new(),
        sync_timeout: Duration::ZERO,
        kept_override_ends: 500,
        config: [0; 8],
        voters: None,
        hang_timeout: Duration::from_millis(250),
        witness: false,
        small_cluster_peers: 10,
        named_nodes: Vec::new(),
        disabled_backends: Vec::new(),
        expected_peers: 0,
        vips: vec![VipSettings {
            id: VIP,
            name: "vi_1".into(),
            addresses: vec![address(100).ip()],
            base_priority: priority,
            advertisement_interval: Duration::from_millis(100),
            dead_interval: None,
            preempt_policy: PreemptPolicy::default(),
            probe_method: ProbeMethod::Arp,
            leader: None,
            has_notify: false,
            notify_timeout: Duration::from_secs(60),
            follows_primary: false,
            drain_timeout: None,
            is_all_active: false,
            spreads_by_source: false,
            path_check: None,
            highest_priority: 0,
            checks_spreading: false,
            services: vec![crate::ServiceId(1)],
            local_ports: Vec::new(),
            is_routed: false,
            track,
        }],
        services: vec![ServiceSettings {
            id: WEB,
            name: "web".into(),
            backends: backends.iter().map(|name| backend_settings(name)).collect(),
            ..ServiceSettings::default()
        }],
        checks: checks
            .iter()
            .map(|name| CheckSettings {
                id: check(name),
                rise: 1,
                fall: 1,
            })
            .collect(),
    }
}

/// The file in which the service is disabled. It has this backend.
fn disabled(backend: &str) -> Settings {
    let mut file = settings(100, &[], &[]);
    file.services.clear();
    file.vips[0].services.clear();
    file.vips[0].track.clear();
    file.disabled_backends = vec![("web".into(), backend.into())];
    file
}

/// A node without peers, whose guard does at once what it is asked to do.
struct TestNode {
    core: Core,
    now: Time,
    /// The outputs since the last reload.
    outputs: Vec<Output>,
    /// Whether a beacon went with the last advertisement.
    has_sent_beacon: bool,
}

impl TestNode {
    /// A node that holds its VIP. Its backends are up, and its checks succeed.
    fn holding(settings: Settings) -> Self {
        let backends = settings.services[0].backends.clone();
        let checks = settings.checks.clone();
        let mut node = Self {
            core: Core::new(settings, Time::ZERO),
            now: Time::ZERO,
            outputs: Vec::new(),
            has_sent_beacon: false,
        };
        node.handle(Input::Guard(GuardInput::Incarnation(Incarnation([1; 16]))));
        node.handle(Input::Health(HealthInput::Listening {
            service: WEB,
            listening: true,
        }));
        node.handle(Input::Vip(
            VIP,
            VipInput::Link {
                state: LinkState::Up,
                mac: Mac([2; 6]),
            },
        ));
        node.handle(Input::Vip(VIP, VipInput::Gateway { answers: None }));
        for backend in backends {
            node.check_backend(&backend.name, true);
        }
        for check in checks {
            node.handle(Input::Health(HealthInput::CommandChecked {
                age: std::time::Duration::ZERO,
                is_extra: false,
                check: check.id,
                failure: None,
            }));
        }
        node.run_for(Duration::from_secs(5));
        assert_eq!(node.core.vips()[0].state(), VipState::Active);
        node
    }

    fn handle(&mut self, input: Input) {
        self.core.handle(input, self.now);
        self.carry_out_outputs();
    }

    fn reload(&mut self, settings: Settings) {
        self.outputs.clear();
        self.core.reload(settings, self.now);
        self.core.decide(self.now);
        self.carry_out_outputs();
    }

    /// Answers the core's orders as an ideal guard would. As in the daemon, one decision follows
    /// all answers that arrive together.
    fn carry_out_outputs(&mut self) {
        let outputs: Vec<Output> = std::iter::from_fn(|| self.core.poll_output()).collect();
        let answers: Vec<Input> = outputs.iter().filter_map(ideal_guard_reply).collect();
        let is_advertisement = |output: &Output| matches!(output, Output::Advertise(_));
        if outputs.iter().any(is_advertisement) {
            self.has_sent_beacon = self.core.confirm_beacon_may_be_sent(self.now);
        }
        self.outputs.extend(outputs);
        if !answers.is_empty() {
            for answer in answers {
                self.core.record(answer, self.now);
            }
            self.core.decide(self.now);
            self.carry_out_outputs();
        }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = self
                .core
                .next_deadline(self.now)
                .max(self.now + Duration::from_millis(1));
            self.core.decide(self.now);
            self.carry_out_outputs();
        }
    }

    /// Jumps beyond the time for which the cluster keeps the rows of a removed backend.
    fn pass_two_hours(&mut self) {
        self.run_for(Duration::from_secs(1));
        self.now = self.now + Duration::from_secs(2 * 3600);
        self.run_for(Duration::from_secs(5));
    }

    fn check_backend(&mut self, name: &str, success: bool) {
        self.check_address(name, 1, success);
    }

    fn check_address(&mut self, name: &str, host: u8, success: bool) {
        self.handle(Input::Health(HealthInput::HealthChecked {
            age: std::time::Duration::ZERO,
            backend: backend(name),
            address: Some(address(host)),
            failure: (!success).then_some(crate::CheckFailure::Refused),
            is_extra: false,
        }));
    }

    fn verdicts(&self) -> Vec<Verdict> {
        self.core.services()[0]
            .backends()
            .iter()
            .map(Backend::verdict)
            .collect()
    }

    fn priority(&self) -> u8 {
        self.core.vips()[0].candidacy().effective_priority
    }

    /// Whether the node holds the VIP and has not released it since the last reload.
    fn has_kept_vip(&self) -> bool {
        self.core.vips()[0].state() == VipState::Active
            && !self
                .outputs
                .iter()
                .any(|output| matches!(output, Output::Order(_, VipOrder::Release { .. })))
    }
}

#[test]
fn a_reload_of_the_same_settings_changes_nothing() {
    let same = || settings(101, &["web1", "web2"], &["disk"]);
    let mut node = TestNode::holding(same());
    let term = node.core.vips()[0].term();
    let priority = node.priority();
    for _ in 0..3 {
        node.reload(same());
        node.run_for(Duration::from_secs(1));
        assert!(node.has_kept_vip() && node.core.node().is_ready);
    }
    assert_eq!(
        (node.core.vips()[0].term(), node.priority()),
        (term, priority)
    );
    assert_eq!(node.verdicts(), [Verdict::Up; 2]);
}

#[test]
fn a_new_priority_applies_at_once_and_the_holder_keeps_the_vip() {
    let mut node = TestNode::holding(settings(101, &["web1"], &[]));
    node.reload(settings(90, &["web1"], &[]));
    assert_eq!(node.priority(), 92);
    node.run_for(Duration::from_secs(1));
    assert!(node.has_kept_vip());
}

#[test]
fn a_vip_whose_addresses_are_all_replaced_is_released_and_acquired_with_probes() {
    let mut settings = settings(101, &["web1"], &[]);
    let mut node = TestNode::holding(settings.clone());
    settings.vips[0].addresses = vec![address(101).ip()];
    node.reload(settings);
    node.run_for(Duration::from_secs(1));
    let mut steps: Vec<&str> = (node.outputs.iter())
        .filter_map(|output| match output {
            Output::Transition(transition) => Some(transition.cause.as_str()),
            Output::Order(_, VipOrder::Probe(..)) => Some("probe"),
            _ => None,
        })
        .collect();
    steps.dedup();
    assert_eq!(steps, ["addresses_replaced", "probe", "vacant"]);
}

#[test]
fn backends_keep_their_health_and_new_ones_are_unknown() {
    let mut node = TestNode::holding(settings(101, &["web1", "web2"], &[]));
    (0..3).for_each(|_| node.check_backend("web1", false));
    node.reload(settings(101, &["web3", "web2", "web1"], &[]));
    assert_eq!(
        node.verdicts(),
        [Verdict::Unknown, Verdict::Up, Verdict::Down]
    );
    assert!(node.core.node().is_ready, "a complete sweep stays complete");
    assert!(node.has_kept_vip());
    node.check_backend("web3", true);
    assert_eq!(node.verdicts()[0], Verdict::Up);
    node.check_backend("web1", true);
    assert_eq!(node.verdicts()[2], Verdict::Down, "one success of two");
}

#[test]
fn the_health_of_a_backend_with_a_new_address_is_unknown() {
    let mut node = TestNode::holding(settings(101, &["web1", "web2"], &[]));
    let mut moved = settings(101, &["web1", "web2"], &[]);
    moved.services[0].backends[1].address = BackendAddress::Fixed(address(2));
    node.reload(moved);
    assert_eq!(node.verdicts(), [Verdict::Up, Verdict::Unknown]);
}

#[test]
fn a_service_with_only_new_backends_stays_healthy_until_they_have_been_checked() {
    let mut node = TestNode::holding(settings(101, &["web1"], &[]));
    node.reload(settings(101, &["web2", "web3"], &[]));
    assert_eq!(node.priority(), 103);
    node.check_backend("web2", false);
    assert_eq!(node.priority(), 103, "the other one may be up");
    node.check_backend("web3", false);
    assert_eq!(node.priority(), 101);
}

#[test]
fn services_keep_their_state_and_a_new_one_does_not_affect_the_vip() {
    let mut node = TestNode::holding(settings(101, &["web1"], &[]));
    let mut with_mail = settings(101, &["web1"], &[]);
    let mail = backend_settings("mail1");
    with_mail.services.insert(
        0,
        ServiceSettings {
            id: ServiceId(2),
            name: "mail".into(),
            backends: vec![mail],
            ..ServiceSettings::default()
        },
    );
    node.reload(with_mail);
    assert!(node.has_kept_vip() && node.core.node().is_ready);
    assert_eq!((node.priority(), node.core.services().len()), (103, 2));
    assert_eq!(
        node.verdicts(),
        [Verdict::Unknown],
        "the backend of the new service"
    );
    assert_eq!(node.core.services()[1].backends()[0].verdict(), Verdict::Up);
    node.reload(settings(101, &["web1"], &[]));
    assert!(node.has_kept_vip());
    assert_eq!((node.priority(), node.verdicts()), (103, vec![Verdict::Up]));
}

#[test]
fn an_incomplete_sweep_waits_for_new_backends_too() {
    let mut core = Core::new(settings(101, &["web1", "web2"], &[]), Time::ZERO);
    let checked = Input::Health(HealthInput::HealthChecked {
        age: std::time::Duration::ZERO,
        backend: backend("web1"),
        address: Some(address(1)),
        failure: None,
        is_extra: false,
    });
    core.handle(checked, Time::ZERO);
    core.reload(settings(101, &["web1", "web3"], &[]), Time::ZERO);
    assert!(!core.services()[0].is_sweep_complete());
}

#[test]
fn checks_keep_their_verdicts() {
    let mut node = TestNode::holding(settings(101, &["web1"], &["disk", "link"]));
    node.handle(Input::Health(HealthInput::CommandChecked {
        age: std::time::Duration::ZERO,
        is_extra: false,
        check: check("link"),
        failure: Some(crate::CommandFailure::Number(1)),
    }));
    assert_eq!(node.priority(), 93);
    node.reload(settings(101, &["web1"], &["link", "new", "disk"]));
    let verdicts =
        ["link", "new", "disk"].map(|name| node.core.services().check_result(check(name)).verdict);
    assert_eq!(verdicts, [Verdict::Down, Verdict::Unknown, Verdict::Up]);
    assert_eq!(node.priority(), 93);
    node.reload(settings(101, &["web1"], &["disk"]));
    assert_eq!(node.priority(), 103);
}

#[test]
fn a_new_check_releases_no_vip_before_its_first_result() {
    let mut node = TestNode::holding(settings(101, &["web1"], &[]));
    for _ in 0..2 {
        let mut tracked = settings(101, &["web1"], &["disk"]);
        tracked.vips[0].track[1].1.weight = 0;
        node.reload(tracked);
        node.run_for(Duration::from_secs(1));
        assert!(node.has_kept_vip());
    }
    node.handle(Input::Health(HealthInput::CommandChecked {
        age: std::time::Duration::ZERO,
        is_extra: false,
        check: check("disk"),
        failure: Some(crate::CommandFailure::Number(1)),
    }));
    assert!(!node.has_kept_vip());
}

#[test]
fn the_link_of_another_vip_does_not_matter() {
    let mut two = settings(101, &["web1"], &[]);
    let other = VipSettings {
        id: VipId(2),
        name: "vi_2".into(),
        ..two.vips[0].clone()
    };
    two.vips.push(other);
    let mut node = TestNode::holding(two);
    for state in [LinkState::Up, LinkState::Down, LinkState::Up] {
        node.handle(Input::Vip(
            VipId(2),
            VipInput::Link {
                state,
                mac: Mac([3; 6]),
            },
        ));
        assert!(
            node.has_kept_vip() && node.core.node().is_ready,
            "{state:?}"
        );
    }
}

#[test]
fn a_holder_keeps_its_connections_through_each_kind_of_network_pause() {
    let link = |vip, state| {
        Input::Vip(
            vip,
            VipInput::Link {
                state,
                mac: Mac([2; 6]),
            },
        )
    };
    let removal = Input::Vip(
        VIP,
        VipInput::HoldLost {
            cause: Cause::AddressRemoved,
        },
    );
    for inputs in [
        vec![link(VIP, LinkState::Down)],
        vec![link(VIP, LinkState::WithoutAddress)],
        vec![link(VIP, LinkState::AddressRefused)],
        vec![removal, link(VIP, LinkState::WithoutAddress)],
        vec![link(VipId(2), LinkState::WithoutAddress)],
    ] {
        let mut group = settings(101, &["web1"], &[]);
        group.vips[0].leader = Some(VIP);
        group.vips.push(VipSettings {
            id: VipId(2),
            name: "vi_2".into(),
            ..group.vips[0].clone()
        });
        let mut node = TestNode::holding(group);
        let description = format!("{inputs:?}");
        for input in inputs {
            node.handle(input);
        }
        assert!(
            node.core.vips()[0].is_in_packet_passing_ring(),
            "{description}"
        );
    }
}

#[test]
fn a_backend_after_its_maintenance_does_not_make_the_node_wait() {
    let mut node = TestNode::holding(settings(101, &["web1", "web2"], &[]));
    let set = |state, milliseconds| Input::Override {
        target: OverrideTarget::Backend {
            service: "web".into(),
            backend: "web1".into(),
        },
        entry: Override::new(
            OverrideValue::State(state),
            OverrideStamp {
                milliseconds,
                writer: MemberId(1),
            },
        ),
    };
    node.handle(set(AdminState::Maint, 1));
    for state in [LinkState::Down, LinkState::Up] {
        node.handle(Input::Vip(
            VIP,
            VipInput::Link {
                state,
                mac: Mac([2; 6]),
            },
        ));
    }
    node.check_backend("web2", true);
    assert!(node.core.node().is_ready);
    node.handle(set(AdminState::Ready, 2));
    assert!(node.core.node().is_ready);
}

#[test]
fn operator_overrides_still_apply_after_a_reload_also_to_new_names() {
    let mut node = TestNode::holding(settings(101, &["web1", "web2"], &[]));
    let drain = |backend: &str, milliseconds| Input::Override {
        target: OverrideTarget::Backend {
            service: "web".into(),
            backend: backend.into(),
        },
        entry: Override::new(
            OverrideValue::State(AdminState::Drain),
            OverrideStamp {
                milliseconds,
                writer: MemberId(1),
            },
        ),
    };
    node.handle(drain("web2", 1));
    node.handle(drain("web3", 2));
    node.reload(settings(101, &["web3", "web2"], &[]));
    let states: Vec<_> = node.core.services()[0]
        .backends()
        .iter()
        .map(Backend::admin_state)
        .collect();
    assert_eq!(states, [AdminState::Drain; 2]);
}

/// The settings of the node that has written the files in `saved/`. It is the only voter, and so
/// has a majority alone.
fn saved_settings() -> Settings {
    Settings {
        voters: Some(Voters::from_iter([MemberId(1)])),
        ..settings(101, &["web1", "web2"], &["disk"])
    }
}

/// A holder with a failed backend and a failed check.
fn old_daemon() -> TestNode {
    let mut old = TestNode::holding(saved_settings());
    (0..3).for_each(|_| old.check_backend("web2", false));
    old.handle(Input::Health(HealthInput::FileChecked {
        check: check("disk"),
        number: 1,
    }));
    old
}

fn new_daemon(json: &str, settings: Settings, now: Time) -> TestNode {
    // The new daemon has started a second before it gets the old one's state.
    let mut core = Core::new(settings, now - Duration::from_secs(1));
    core.restore(
        &serde_json::from_str(json).expect("a saved state"),
        Vec::new(),
        now,
    );
    assert!(
        core.vips()[0].candidacy().effective_priority > 1,
        "its first advertisement has its priority"
    );
    let mut node = TestNode {
        core,
        now,
        outputs: Vec::new(),
        has_sent_beacon: false,
    };
    node.carry_out_outputs();
    node.run_for(Duration::from_secs(2));
    let is_transition = |output: &Output| matches!(output, Output::Transition(_));
    assert!(
        node.has_kept_vip() && !node.outputs.iter().any(is_transition),
        "{:?}",
        node.outputs
    );
    node
}

#[test]
fn a_new_daemon_keeps_the_vip_and_all_results_and_applies_its_own_settings() {
    let mut old = old_daemon();
    let json = serde_json::to_string_pretty(&old.core.save(old.now)).expect("JSON has all types");
    // A release stores this output in `tests/versions`.
    println!("{json}");
    let changed = Settings {
        voters: Some(Voters::from_iter([MemberId(1)])),
        ..settings(50, &["web3", "web2", "web1"], &["disk"])
    };
    let new = new_daemon(&json, changed, old.now);
    assert_eq!(
        new.verdicts(),
        [Verdict::Unknown, Verdict::Down, Verdict::Up]
    );
    assert_eq!(
        (new.priority(), new.core.vips()[0].term()),
        (42, old.core.vips()[0].term())
    );
}

/// The JSON pointers of the values in `old` that `new` doesn't have.
fn lost_values(path: &str, old: &serde_json::Value, new: &serde_json::Value) -> Vec<String> {
    let below =
        |key: &dyn ToString, old| lost_values(&format!("{path}/{}", key.to_string()), old, new);
    match old {
        serde_json::Value::Object(fields) => fields
            .iter()
            .flat_map(|(key, old)| below(key, old))
            .collect(),
        serde_json::Value::Array(items) => items
            .iter()
            .enumerate()
            .flat_map(|(n, old)| below(&n, old))
            .collect(),
        value if new.pointer(path) == Some(value) => Vec::new(),
        _lost => vec![path.to_owned()],
    }
}

/// A field that was renamed would silently get its default. `#[serde(rename)]` keeps the old name.
#[test]
fn the_saved_state_of_each_version_is_read_without_loss() {
    for json in [
        include_str!("../../../tests/versions/0.7.0/saved.json"),
        include_str!("../../../tests/versions/0.8.0/saved.json"),
        include_str!("../../../tests/versions/0.9.0/saved.json"),
    ] {
        let state: SavedState = serde_json::from_str(json).expect("a saved state");
        let old = json.parse().expect("JSON");
        let read = serde_json::to_value(state).expect("JSON has all types");
        assert_eq!(lost_values("", &old, &read), [""; 0]);
        let new = new_daemon(json, saved_settings(), Time::ZERO + Duration::from_secs(5));
        assert_eq!(
            (new.verdicts(), new.priority()),
            (vec![Verdict::Up, Verdict::Down], 93)
        );
    }
}

#[test]
fn beside_an_unreadable_version_a_node_takes_no_vip_and_gives_none_up() {
    let run_beside_other_version = |node: &mut TestNode| {
        for _ in 0..50 {
            node.handle(Input::Node(NodeInput::OtherVersion));
            node.run_for(Duration::from_millis(100));
        }
    };
    let mut node = TestNode::holding(saved_settings());
    run_beside_other_version(&mut node);
    assert!(node.has_kept_vip());

    let vip = node.core.vips()[0].id();
    let cause = Cause::HoldExpired;
    node.handle(Input::Vip(vip, VipInput::HoldLost { cause }));
    run_beside_other_version(&mut node);
    assert_eq!(
        node.core
            .vips()
            .get(vip)
            .and_then(VipInstance::ineligibility),
        Some(Cause::OtherVersion)
    );
    assert_eq!(node.core.vips()[0].state(), VipState::Initialize);
    node.run_for(Duration::from_secs(3));
    assert_eq!(node.core.vips()[0].state(), VipState::Active);
}

#[test]
fn an_emptied_queue_of_outputs_keeps_little_memory() {
    let mut core = Core::new(saved_settings(), Time::ZERO);
    for _ in 0..10_000 {
        core.effects
            .push(Output::OverridesChanged { command: None });
    }
    assert!(std::iter::from_fn(|| core.poll_output()).count() >= 10_000);
    assert!(core.effects.outputs.capacity() < 1000);
}

#[test]
fn a_saved_state_can_lack_fields_and_have_unknown_ones() {
    let json = r#"{"later":1,"vips":{"1":{"later":{},"election":{},"candidate":{"reach":{"loss":{}}}}},"readiness":{},
        "votes":{"addresses":{"192.0.2.1":{"promise":{},"request":{},"received":{"2":{}}}}},
        "services":{"list":[{"backends":[{"settings":{},"endpoints":[{"health":{},"advice":{}}]}]}]}}"#;
    let mut core = Core::new(saved_settings(), Time::ZERO);
    core.restore(
        &serde_json::from_str(json).expect("a saved state"),
        Vec::new(),
        Time::ZERO,
    );
    assert_eq!(core.services()[0].backends().len(), 2);
}

/// Counts the instructions that `work` executes inside [`counted`], for each of the two sizes. For
/// that, the test named `test` runs itself again under valgrind. Returns `None` in that inner run,
/// and if valgrind is missing.
#[allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "valgrind counts in another process"
)]
fn count_instructions(test: &str, sizes: [u32; 2], work: impl Fn(u32)) -> Option<[u64; 2]> {
    const SIZE: &str = "CHINTHE_COUNTED_SIZE";
    if let Ok(size) = std::env::var(SIZE) {
        work(size.parse().unwrap());
        return None;
    }
    let count = |size: u32| {
        let output = std::process::Command::new("valgrind")
            .args([
                "--tool=callgrind",
                "--callgrind-out-file=/dev/null",
                "--toggle-collect=*::counted",
            ])
            .arg(std::env::current_exe().unwrap())
            .args(["--include-ignored", test])
            .env(SIZE, size.to_string())
            .output()
            .ok()?;
        let report = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{report}");
        let count = report
            .lines()
            .find_map(|line| line.split_once("Collected :"))
            .expect("a count")
            .1;
        Some(count.trim().parse::<u64>().unwrap())
    };
    let [Some(few), Some(many)] = sizes.map(count) else {
        std::io::Write::write_all(
            &mut std::io::stderr(),
            b"skipped: valgrind is not installed\n",
        )
        .unwrap();
        return None;
    };
    assert!(few > 0);
    Some([few, many])
}

/// Handles each input in a round of its own. Valgrind counts the instructions of this function.
#[inline(never)]
fn counted(node: &mut TestNode, inputs: Vec<Input>) {
    for input in inputs {
        node.handle(input);
        std::hint::black_box(node.core.next_deadline(node.now));
    }
}

#[test]
#[ignore = "it takes long without optimization: tests/run --long"]
fn the_instructions_for_a_health_result_do_not_grow_with_the_number_of_backends() {
    let work = |backends| {
        let names: Vec<String> = (0..backends).map(|number| format!("b{number}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let backend = backend(names[names.len() - 1]);
        let address = Some(address(1));
        // The results cover a single failure, a change of the verdict to down and back, and
        // repetitions that change nothing.
        let results = [false, false, false, false, true, true, true, true];
        let inputs = results.map(|success| {
            Input::Health(HealthInput::HealthChecked {
                age: std::time::Duration::ZERO,
                backend,
                address,
                failure: (!success).then_some(crate::CheckFailure::Refused),
                is_extra: false,
            })
        });
        counted(
            &mut TestNode::holding(settings(100, &names, &[])),
            inputs.into(),
        );
    };
    let Some([few, many]) = count_instructions("for_a_health_result", [10, 2000], work) else {
        return;
    };
    // The limit is tight enough: a single pass over the backends for each result would add more
    // than 100,000 instructions.
    assert!(
        many < few + 30_000,
        "{few} instructions with 10 backends, {many} with 2,000"
    );
}

/// A node that holds this many VIPs.
fn holder_of(vips: u32) -> TestNode {
    let mut settings = settings(100, &["web1"], &[]);
    let first = settings.vips[0].clone();
    settings.vips.extend((2..=vips).map(|id| VipSettings {
        id: VipId(u64::from(id)),
        ..first.clone()
    }));
    let mut node = TestNode::holding(Settings {
        hang_timeout: Duration::from_secs(2),
        ..settings
    });
    for vip in (2..=vips).map(|id| VipId(u64::from(id))) {
        node.core.record(
            Input::Vip(
                vip,
                VipInput::Link {
                    state: LinkState::Up,
                    mac: Mac([2; 6]),
                },
            ),
            node.now,
        );
        node.core.record(
            Input::Vip(vip, VipInput::Gateway { answers: None }),
            node.now,
        );
    }
    node.run_for(Duration::from_secs(1));
    assert!(node.core.vips().iter().all(VipInstance::is_holding));
    node
}

#[test]
#[ignore = "it takes long without optimization: tests/run --long"]
fn the_instructions_for_a_renewed_hold_do_not_grow_with_the_number_of_vips() {
    let work = |vips| {
        let mut node = holder_of(vips);
        let until = node.core.vips()[0].hold_expires_at().unwrap();
        counted(
            &mut node,
            vec![Input::Vip(VIP, VipInput::Held { until }); 8],
        );
    };
    let Some([few, many]) = count_instructions("for_a_renewed_hold", [1, 250], work) else {
        return;
    };
    assert!(
        many < few + 30_000,
        "{few} instructions with one VIP, {many} with 250"
    );
}

/// An advertisement of a backup for all VIPs of `node`. It has priority 60 for the first `raised`
/// of them, and 50 for the rest.
fn advertisement_of_backup(node: &TestNode, raised: usize) -> Input {
    let entry = |(index, vip): (usize, &VipInstance)| VipAdvertisement {
        vip: vip.id(),
        state: VipState::Backup,
        effective_priority: if index < raised { 60 } else { 50 },
        ..VipAdvertisement::default()
    };
    let message = Message::Advertisement(Advertisement {
        sequence: node.now.as_nanos(),
        interval: Duration::from_millis(100),
        vips: node.core.vips().iter().enumerate().map(entry).collect(),
        ..Advertisement::default()
    });
    let from = MemberId(2);
    let address = address(2).ip();
    let incarnation = Incarnation::default();
    Input::Peer(PeerInput::Received {
        from,
        address,
        incarnation,
        message,
        age: Duration::ZERO,
    })
}

#[test]
fn a_recorded_resignation_of_a_guard_is_no_sign_that_its_daemon_is_dead() {
    for (term, expected) in [(0, MemberState::Alive), (1, MemberState::Dead)] {
        let mut node = TestNode::holding(settings(100, &["a"], &[]));
        node.handle(advertisement_of_backup(&node, 0));
        let resignation = Resignation {
            id: 0,
            vip: VIP,
            term,
            successor: None,
        };
        let of = MemberId(2);
        node.handle(Input::Peer(PeerInput::GuardResigned { of, resignation }));
        let member = node.core.members().get(of).expect("it has advertised");
        assert_eq!(member.state(node.now), expected, "term {term}");
    }
}

#[test]
fn an_advertisement_decides_the_vips_that_have_changed_and_a_tick_those_that_are_due() {
    let mut node = holder_of(250);
    // Lets an interval pass, and returns the number of decisions about VIPs.
    let mut interval = |raised| {
        let before = node.core.vips().decision_count();
        node.handle(advertisement_of_backup(&node, raised));
        node.run_for(Duration::from_millis(100));
        node.core.vips().decision_count() - before
    };
    // The first advertisement of a new member makes the core decide all VIPs. After that, each one
    // is decided once a second.
    assert!(interval(0) >= 250);
    (0..50).for_each(|_| _ = interval(0));
    let at_rest: Vec<u64> = (0..30).map(|_| interval(0)).collect();
    assert_eq!(at_rest.iter().sum::<u64>(), 3 * 250, "{at_rest:?}");
    assert!((0..10).any(|_| interval(0) == 250));
    // Three changed VIPs are decided twice, for the advertisement and at the next tick. After that
    // they rest again.
    assert_eq!([interval(3), interval(3)], [2 * 3, 0]);
}

#[test]
fn the_guard_has_the_addresses_of_a_vip_from_its_confirmation_until_their_release() {
    use chinthe_election::guard::{Report, VipReport};
    let node = TestNode::holding(settings(101, &["web1"], &[]));
    let mut supervisor = supervisor::Supervisor::new(node.core.node.timing);
    let held = VipReport::Held {
        term: node.core.vips()[0].term(),
        until: node.now,
    };
    for (report, expected) in [(held, true), (VipReport::Released, false)] {
        supervisor.handle_report(&Report::Vip(VIP, report), node.core.vips());
        assert_eq!(supervisor.guard_has_addresses_of(VIP), expected);
    }
}

#[test]
fn a_node_that_is_no_candidate_announces_its_stop_at_once() {
    let mut node = TestNode::holding(settings(101, &["web1"], &[]));
    node.handle(Input::Vip(
        VIP,
        VipInput::Link {
            state: LinkState::Down,
            mac: Mac([2; 6]),
        },
    ));
    node.run_for(Duration::from_secs(1));
    node.outputs.clear();
    node.handle(Input::Node(NodeInput::Shutdown));
    let is_leaving = |output: &Output| matches!(output, Output::Advertise(sent) if sent.leaving);
    assert!(node.outputs.iter().any(is_leaving));
}

/// A node that holds a VIP with `active = "all"`.
fn holder_in_ring() -> TestNode {
    let mut settings = settings(101, &["web1"], &[]);
    settings.vips[0].is_all_active = true;
    let node = TestNode::holding(settings);
    assert!(node.has_sent_beacon);
    node
}

#[test]
fn a_holder_in_a_ring_sends_no_beacon_after_a_pause_in_which_its_fence_has_closed() {
    let mut node = holder_in_ring();
    let decided_at = node.now + Duration::from_millis(100);
    node.core.decide(decided_at);
    assert!(
        !node
            .core
            .confirm_beacon_may_be_sent(decided_at + Duration::from_secs(1))
    );
}

#[test]
fn a_former_holder_in_a_ring_sends_beacons_again_only_after_its_fence_has_closed() {
    let mut node = holder_in_ring();
    let senior_holder = VipAdvertisement {
        vip: VIP,
        state: VipState::Active,
        effective_priority: 200,
        held_for: Duration::from_secs(3600),
        mac: Mac([4; 6]),
        in_ring: true,
        ..VipAdvertisement::default()
    };
    let mut beacons = Vec::new();
    for _ in 0..100 {
        node.receive_from(2, 2, |sent| sent.vips = vec![senior_holder]);
        node.run_for(Duration::from_millis(10));
        beacons.push((node.core.vips()[0].state(), node.has_sent_beacon));
    }
    beacons.retain(|(state, _)| *state != VipState::Active);
    beacons.dedup();
    assert_eq!(
        beacons,
        [(VipState::Backup, false), (VipState::Backup, true)]
    );
}

#[test]
fn a_vip_that_is_removed_and_added_again_uses_no_term_twice() {
    let with_vip = settings(100, &["a"], &[]);
    let mut node = TestNode::holding(with_vip.clone());
    let last_term = node.core.vips()[0].term();
    node.reload(Settings {
        vips: Vec::new(),
        ..with_vip.clone()
    });
    node.reload(with_vip);
    assert_eq!(node.core.vips()[0].term(), last_term);
}
