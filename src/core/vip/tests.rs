//! A core with one other node and a guard that carries out every order at once.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use crate::model::{
    Advertisement, Cause, Incarnation, LastSeen, LinkState, Mac, MemberId, Message, PreemptPolicy,
    ProbeMethod, Resignation, Settings, Time, Transfers, VipAdvertisement, VipId, VipSettings,
    VipState,
};
use crate::output::Output;
use crate::{
    AttemptFailure, Core, Input, MemberState, NodeInput, PeerInput, VipInput, ideal_guard_reply,
};
use chinthe_election::guard::VipOrder;

const VIP: VipId = VipId(1);
const INTERVAL: Duration = Duration::from_millis(100);
const STEP: Duration = Duration::from_micros(500);
const ME: MemberId = MemberId(1);
const OTHER: MemberId = MemberId(2);
/// This node's MAC address, between a lower and a higher one.
const MAC: Mac = Mac([2, 0, 0, 0, 0, 2]);
const LOWER_MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);
const HIGHER_MAC: Mac = Mac([2, 0, 0, 0, 0, 3]);

fn address(member: MemberId) -> IpAddr {
    Ipv4Addr::from_bits(0x0a00_0000 + member.0 as u32).into()
}

struct TestNode {
    core: Core,
    now: Time,
    /// The other node's entry for the VIP, which it advertises at every interval; `None` if it is
    /// silent.
    other: Option<VipAdvertisement>,
    sequence: u64,
    /// The machines that probe the address whenever this node does.
    probed_by: Vec<Mac>,
    /// The machine that answers each probe, and whether it answers ICMP echo requests, too.
    answered_by: Option<(Mac, bool)>,
    /// For each probe so far: whether it was a broadcast.
    probes: Vec<bool>,
    /// How often the core has ordered an announcement.
    announcements: usize,
    has_address: bool,
}

impl TestNode {
    fn new(other: Option<VipAdvertisement>) -> Self {
        let vip = VipSettings {
            id: VIP,
            name: "web".into(),
            addresses: Vec::new(),
            base_priority: 100,
            advertisement_interval: INTERVAL,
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
            track: Vec::new(),
        };
        let settings = Settings {
            me: ME,
            name: "me".into(),
            address: address(ME),
            version: String::new(),
            sync_timeout: Duration::ZERO,
            kept_override_ends: 500,
            config: [0; 8],
            voters: None,
            hang_timeout: Duration::from_millis(250),
            witness: false,
            expected_peers: 1,
            small_cluster_peers: 10,
            named_nodes: Vec::new(),
            disabled_backends: Vec::new(),
            vips: vec![vip],
            services: Vec::new(),
            checks: Vec::new(),
        };
        let now = Time::from_nanos(1_000_000_000);
        let core = Core::new(settings, now);
        let mut node = Self {
            core,
            now,
            other,
            sequence: 0,
            probed_by: Vec::new(),
            answered_by: None,
            probes: Vec::new(),
            announcements: 0,
            has_address: false,
        };
        node.handle(Input::Vip(
            VIP,
            VipInput::Link {
                state: LinkState::Up,
                mac: MAC,
            },
        ));
        node
    }

    fn handle(&mut self, input: Input) {
        self.core.record(input, self.now);
        self.decide();
    }

    fn decide(&mut self) {
        self.core.decide(self.now);
        while let Some(output) = self.core.poll_output() {
            let announces = matches!(output, Output::Order(_, VipOrder::Announce { .. }));
            self.announcements += usize::from(announces);
            let answer = match ideal_guard_reply(&output) {
                Some(Input::Vip(vip, VipInput::AddressProbed { requested_at, .. })) => Input::Vip(
                    vip,
                    VipInput::AddressProbed {
                        requested_at,
                        competitors: self.probed_by.clone(),
                    },
                ),
                Some(answer) => {
                    self.has_address = matches!(answer, Input::Vip(_, VipInput::Held { .. }));
                    answer
                }
                None => continue,
            };
            self.core.handle(answer, self.now);
            if let Output::Order(vip, VipOrder::Probe(target, _)) = output {
                self.probes.push(target.is_broadcast);
                let reply = self
                    .answered_by
                    .map(|(mac, by_ip)| Input::Vip(vip, VipInput::AddressAnswered { mac, by_ip }));
                if let Some(reply) = reply {
                    self.core.handle(reply, self.now);
                }
            }
        }
    }

    fn advertise(&mut self) {
        if let Some(advertisement) = self.next_advertisement() {
            self.handle(advertisement);
        }
    }

    /// The other node advertises its state, and what it has received from this node.
    fn next_advertisement(&mut self) -> Option<Input> {
        let vip = self.other?;
        self.sequence += 1;
        let last_seen = LastSeen {
            member: ME,
            address: address(ME),
            age: Duration::ZERO,
        };
        let advertisement = Advertisement {
            sequence: self.sequence,
            broadcast_sequence: Some(self.sequence),
            interval: INTERVAL,
            guard_runs: true,
            hang_timeout: Duration::from_millis(250),
            vips: vec![vip],
            last_seen: vec![last_seen],
            ..Advertisement::default()
        };
        let message = Message::Advertisement(advertisement);
        let incarnation = Incarnation::default();
        Some(Input::Peer(PeerInput::Received {
            from: OTHER,
            address: address(OTHER),
            incarnation,
            message,
            age: Duration::ZERO,
        }))
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            if self
                .now
                .as_nanos()
                .is_multiple_of(INTERVAL.as_nanos() as u64)
            {
                self.advertise();
            }
            if self.core.next_deadline(self.now) <= self.now {
                self.decide();
            }
            self.now = self.now + STEP;
        }
    }

    /// Runs until this node holds the VIP, for 10 s at most, and returns the time that has passed.
    fn time_until_active(&mut self) -> Duration {
        let start = self.now;
        while self.state() != VipState::Active && self.now.since(start) < Duration::from_secs(10) {
            self.run_for(STEP);
        }
        self.now.since(start)
    }

    fn state(&self) -> VipState {
        self.core.vips()[0].state()
    }

    /// The other node's guard resigns because its daemon hangs.
    fn receive_guard_resignation(&mut self) {
        let resignation = Resignation {
            id: 0,
            vip: VIP,
            term: 1,
            successor: None,
        };
        self.handle(Input::Peer(PeerInput::GuardResigned {
            of: OTHER,
            resignation,
        }));
    }
}

fn on_other_node(state: VipState, term: u32) -> VipAdvertisement {
    VipAdvertisement {
        vip: VIP,
        state,
        effective_priority: 50,
        term,
        mac: LOWER_MAC,
        ..VipAdvertisement::default()
    }
}

/// How long a node needs for a free VIP while these machines probe its address.
fn time_beside(other: Option<VipAdvertisement>, probed_by: &[Mac]) -> Duration {
    let mut node = TestNode::new(other);
    node.probed_by = probed_by.to_vec();
    node.time_until_active()
}

/// A backup whose holder has just sent its last advertisement. It has measured that no packets are
/// lost.
fn after_last_advertisement() -> TestNode {
    let mut node = TestNode::new(Some(on_other_node(VipState::Active, 1)));
    node.run_for(INTERVAL * 30 + STEP);
    node.other = None;
    node
}

#[test]
fn a_silent_holder_gets_11_probes_of_which_the_last_3_are_broadcasts_and_one_that_resigned_gets_only_those()
 {
    let mut node = after_last_advertisement();
    node.time_until_active();
    assert_eq!(node.probes, [&[false; 8][..], &[true; 3]].concat());
    let mut node = after_last_advertisement();
    node.receive_guard_resignation();
    node.time_until_active();
    assert_eq!(node.probes, [true; 3]);
}

#[test]
fn packet_loss_of_25_percent_needs_12_more_probes() {
    let mut node = TestNode::new(Some(on_other_node(VipState::Active, 1)));
    for _ in 0..60 {
        node.sequence += 1;
        node.run_for(INTERVAL * 3);
    }
    node.other = None;
    node.time_until_active();
    assert_eq!(node.probes.len(), 23);
}

#[test]
fn replies_delay_a_takeover_for_one_address_lifetime_and_for_ever_only_with_icmp() {
    let time = |mut node: TestNode, mac, by_ip| {
        node.answered_by = Some((mac, by_ip));
        node.time_until_active().as_secs()
    };
    let lifetime = TestNode::new(None)
        .core
        .node()
        .timing
        .max_address_lifetime()
        .as_secs();
    assert_eq!(time(after_last_advertisement(), LOWER_MAC, false), lifetime);
    assert_eq!(time(after_last_advertisement(), LOWER_MAC, true), 10);
    assert_eq!(
        time(after_last_advertisement(), HIGHER_MAC, true),
        0,
        "a stranger is not the known holder"
    );
    assert_eq!(
        time(TestNode::new(None), HIGHER_MAC, true),
        10,
        "without a known holder, a stranger counts"
    );
    let mut node = after_last_advertisement();
    node.receive_guard_resignation();
    assert_eq!(
        time(node, LOWER_MAC, true),
        0,
        "an address owner answers after its resignation"
    );
}

#[test]
fn a_draining_node_that_gets_replies_for_the_stale_time_ends_its_draining_and_can_see_that_they_are_forged()
 {
    let mut node = TestNode::new(Some(on_other_node(VipState::Active, 1)));
    node.core.vips.first_mut().candidate.settings.is_all_active = true;
    node.run_for(INTERVAL * 30 + STEP);
    node.other = None;
    node.answered_by = Some((LOWER_MAC, true));
    node.run_for(node.core.node().timing.max_stale_address_time());
    assert!(node.core.vips()[0].has_addresses_hidden_from_arp());
    node.run_for(INTERVAL * 5);
    assert!(!node.core.vips()[0].has_addresses_hidden_from_arp());
    node.answered_by = Some((LOWER_MAC, false));
    assert_eq!(
        node.time_until_active().as_secs(),
        node.core.node().timing.max_address_lifetime().as_secs()
    );
}

#[test]
fn only_the_confirmation_of_the_latest_probe_counts() {
    let mut node = after_last_advertisement();
    for _ in 0..4000 {
        node.now = node.now + STEP;
        node.core.handle(
            Input::Vip(
                VIP,
                VipInput::AddressProbed {
                    requested_at: Time::ZERO,
                    competitors: Vec::new(),
                },
            ),
            node.now,
        );
    }
    let mut outputs = std::iter::from_fn(|| node.core.poll_output());
    assert!(!outputs.any(|output| matches!(output, Output::Order(_, VipOrder::Hold { .. }))));
}

#[test]
fn probes_from_lower_mac_addresses_delay_a_node_for_one_address_lifetime() {
    let time = |probed_by| time_beside(None, probed_by);
    let alone = time(&[]);
    assert_eq!(time(&[HIGHER_MAC]), alone);
    let forged: Vec<Mac> = (0..16).map(|last| Mac([0, 0, 0, 0, 0, last])).collect();
    let lifetime = TestNode::new(None)
        .core
        .node()
        .timing
        .max_address_lifetime();
    for delayed in [time(&[HIGHER_MAC, LOWER_MAC]), time(&forged)] {
        assert!(
            (lifetime..lifetime + INTERVAL).contains(&delayed.saturating_sub(alone)),
            "{delayed:?}"
        );
    }
}

#[test]
fn probes_of_a_member_that_sends_messages_delay_nothing() {
    let time = |probed_by| time_beside(Some(on_other_node(VipState::Backup, 0)), probed_by);
    assert_eq!(time(&[LOWER_MAC]), time(&[]));
}

#[test]
fn an_address_that_another_program_removes_comes_back_at_once() {
    let mut node = TestNode::new(None);
    node.time_until_active();
    for removal in 1..=3 {
        node.has_address = false;
        node.handle(Input::Vip(
            VIP,
            VipInput::HoldLost {
                cause: Cause::AddressRemoved,
            },
        ));
        node.run_for(STEP * 12);
        assert_eq!(
            node.has_address,
            removal < 3,
            "the third removal within ten seconds is not the last one"
        );
    }
    node.run_for(Duration::from_secs(25));
    assert_eq!(node.state(), VipState::Initialize);
    node.run_for(Duration::from_secs(10));
    assert!(node.has_address);
}

#[test]
fn a_removed_address_stays_away_if_another_node_holds_the_vip_by_now() {
    let mut node = TestNode::new(None);
    node.time_until_active();
    node.has_address = false;
    node.core.record(
        Input::Vip(
            VIP,
            VipInput::HoldLost {
                cause: Cause::AddressRemoved,
            },
        ),
        node.now,
    );
    node.other = Some(on_other_node(VipState::Active, 2));
    node.advertise();
    node.run_for(INTERVAL);
    assert!(!node.has_address);
    assert_eq!(node.core.holders().of(VIP, node.now), Some(OTHER));
}

#[test]
fn a_late_copy_of_a_guard_s_resignation_does_not_hide_a_daemon_that_works_again() {
    let mut node = TestNode::new(Some(on_other_node(VipState::Active, 1)));
    node.run_for(INTERVAL * 5);
    node.receive_guard_resignation();
    assert!(
        !node
            .core
            .members()
            .get(OTHER)
            .expect("a member")
            .is_alive(node.now)
    );
    node.other = Some(on_other_node(VipState::Backup, 1));
    node.advertise();
    node.receive_guard_resignation();
    assert!(
        node.core
            .members()
            .get(OTHER)
            .expect("a member")
            .is_alive(node.now)
    );
}

#[test]
fn a_holder_defends_its_address_against_a_silent_member_only_after_the_time_for_an_advertisement() {
    let mut node = after_last_advertisement();
    node.run_for(Duration::from_secs(3));
    let answered_by = |mac| Input::Vip(VIP, VipInput::AddressAnswered { mac, by_ip: true });
    node.handle(answered_by(LOWER_MAC));
    node.run_for(INTERVAL);
    assert_eq!((node.state(), node.announcements), (VipState::Active, 0));
    node.run_for(INTERVAL);
    assert_eq!(node.announcements, 1);
    node.handle(answered_by(HIGHER_MAC));
    assert_eq!(node.announcements, 2, "a stranger gets no such time");
}

#[test]
fn a_silent_holder_counts_as_the_holder_only_until_it_is_replaced() {
    let mut node = TestNode::new(Some(on_other_node(VipState::Active, 1)));
    let state = |node: &TestNode| {
        node.core
            .members()
            .get(OTHER)
            .expect("a member")
            .state(node.now)
    };
    node.run_for(INTERVAL * 5);
    node.other = None;
    node.run_for(INTERVAL / 2 + STEP * 2);
    assert_eq!(
        (state(&node), node.core.holders().of(VIP, node.now)),
        (MemberState::Suspect, Some(OTHER))
    );
    node.time_until_active();
    node.handle(Input::Vip(
        VIP,
        VipInput::Link {
            state: LinkState::Down,
            mac: MAC,
        },
    ));
    assert_eq!(
        (state(&node), node.core.holders().of(VIP, node.now)),
        (MemberState::Suspect, None)
    );
}

/// An upgrade passes the measured packet loss on. Without it the new daemon would need many more
/// probes, and a worse candidate would be faster.
#[test]
fn a_new_daemon_replaces_a_silent_holder_as_fast_as_the_old_one() {
    let time = |is_replaced: bool| {
        let mut node = TestNode::new(Some(on_other_node(VipState::Active, 1)));
        node.run_for(INTERVAL * 30);
        if is_replaced {
            let last = node.next_advertisement().expect("it advertises");
            node.handle(last.clone());
            let state = node.core.save(node.now);
            let state = serde_json::to_string(&state).and_then(|json| serde_json::from_str(&json));
            node.core = TestNode::new(None).core;
            node.core.restore(
                &state.expect("a saved state"),
                vec![(last, node.now)],
                node.now,
            );
        }
        node.run_for(INTERVAL * 3);
        node.other = None;
        node.time_until_active()
    };
    assert_eq!(time(true), time(false));
}

#[test]
fn a_vip_that_has_had_no_holder_waits_for_a_starting_node_only_if_that_is_better() {
    let time_beside_starting = |effective_priority| {
        let other = VipAdvertisement {
            starting: true,
            effective_priority,
            ..on_other_node(VipState::Initialize, 0)
        };
        time_beside(Some(other), &[])
    };
    let (worse, better) = (time_beside_starting(50), time_beside_starting(200));
    assert!(worse + INTERVAL * 5 < better, "{worse:?}, {better:?}");
}

#[test]
fn a_starting_node_is_a_candidate_only_when_it_has_the_forwarded_connections_of_the_holder() {
    let mut node = TestNode::new(Some(on_other_node(VipState::Active, 1)));
    let mut transfers = Transfers::default();
    node.handle(Input::Node(NodeInput::Transfers(Some(transfers.clone()))));
    node.run_for(Duration::from_secs(4));
    assert_eq!(node.state(), VipState::Initialize);
    transfers.received.insert(address(OTHER));
    node.handle(Input::Node(NodeInput::Transfers(Some(transfers))));
    node.run_for(INTERVAL);
    assert_eq!(node.state(), VipState::Backup);
}

/// The first failed attempt of a lone node, whose guard answers as `reply` says.
fn first_failure(reply: impl Fn(&Output) -> Option<Input>) -> Option<AttemptFailure> {
    let TestNode {
        mut core, mut now, ..
    } = TestNode::new(None);
    let end = now + Duration::from_secs(10);
    while now < end {
        now = now + STEP;
        core.decide(now);
        while let Some(output) = core.poll_output() {
            if let Output::AttemptFailed { vip: VIP, failure } = output {
                return Some(failure);
            }
            if let Some(input) = reply(&output) {
                core.handle(input, now);
            }
        }
    }
    None
}

#[test]
fn each_kind_of_failed_attempt_is_reported_with_its_reason() {
    let with_reply_to_hold = |reply: Option<Input>| {
        first_failure(|output| match output {
            Output::Order(_, VipOrder::Hold { .. }) => reply.clone(),
            _ => ideal_guard_reply(output),
        })
    };
    let cause = Cause::AddressRefused;
    assert_eq!(first_failure(ideal_guard_reply), None);
    assert_eq!(
        first_failure(|_| None),
        Some(AttemptFailure::ProbeUnconfirmed)
    );
    assert_eq!(
        with_reply_to_hold(None),
        Some(AttemptFailure::HoldUnconfirmed)
    );
    assert_eq!(
        with_reply_to_hold(Some(Input::Vip(VIP, VipInput::HoldLost { cause }))),
        Some(AttemptFailure::HoldEnded(cause))
    );
}
