//! What a node does at once, and what it waits for.

use super::*;

impl TestNode {
    /// Whether `change` makes the node send an advertisement to all, before the next one is due.
    fn advertises_at_once(&mut self, change: impl FnOnce(&mut Self)) -> bool {
        let has_advertised = |node: &mut Self| {
            let mut outputs = node.outputs.drain(..);
            outputs.any(|output| matches!(output, Output::Advertise(_)))
        };
        self.outputs.clear();
        while !has_advertised(self) {
            self.run_for(Duration::from_millis(1));
        }
        change(self);
        has_advertised(self)
    }
}

#[test]
fn a_holder_replies_at_once_only_to_the_first_advertisement_of_another_holder() {
    let mut node = TestNode::holding(settings(101, &["web1"], &[]));
    let junior_holder = VipAdvertisement {
        vip: VIP,
        state: VipState::Active,
        effective_priority: 1,
        mac: Mac([4; 6]),
        ..VipAdvertisement::default()
    };
    let is_reply = |output: &Output| match output {
        Output::Send { message, .. } => matches!(message, Message::Advertisement(_)),
        _ => false,
    };
    let replies = [(); 3].map(|()| {
        node.outputs.clear();
        node.receive_from(2, 2, |sent| sent.vips = vec![junior_holder]);
        node.outputs.iter().any(is_reply)
    });
    assert_eq!(replies, [true, false, false]);
}

#[test]
fn a_node_that_another_one_has_seen_gets_an_advertisement_at_once() {
    let mut node = TestNode::holding(settings(101, &["web1"], &[]));
    node.receive_from(2, 2, |_| ());
    let third = LastSeen {
        member: MemberId(3),
        address: address(3).ip(),
        age: Duration::ZERO,
    };
    let learn = |node: &mut TestNode| node.receive_from(2, 2, |sent| sent.last_seen = vec![third]);
    assert!(node.advertises_at_once(learn));
    assert!(!node.advertises_at_once(learn));
}

#[test]
fn the_drain_of_a_backend_is_advertised_at_once() {
    let mut node = TestNode::holding(settings(101, &["web1", "web2"], &[]));
    assert!(node.advertises_at_once(|node| {
        node.handle(Input::Override {
            target: OverrideTarget::Backend {
                service: "web".into(),
                backend: "web2".into(),
            },
            entry: Override::new(
                OverrideValue::State(AdminState::Drain),
                OverrideStamp {
                    milliseconds: 1,
                    writer: MemberId(1),
                },
            ),
        });
    }));
}

#[test]
fn a_slow_start_has_a_deadline_for_each_step_until_the_share_is_whole() {
    let mut settings = settings(101, &["web1"], &[]);
    settings.services[0].backends[0].slow_start = Duration::from_secs(2);
    let mut node = TestNode::holding(settings);
    for success in [false, false, false, true, true] {
        node.check_backend("web1", success);
    }
    let share = |node: &TestNode| node.core.services()[0].backends()[0].weighted_addresses()[0].1;
    assert!(share(&node) < 0.5);
    while let Some(at) = node.core.node.services.next_slow_start_step_at() {
        let before = share(&node);
        node.run_for(at.since(node.now));
        assert_eq!(node.now, at);
        assert!(share(&node) > before);
    }
    assert!(share(&node) > 0.999);
}

#[test]
fn a_holder_without_backends_stays_eligible_until_other_nodes_can_have_noticed_the_same() {
    let mut settings = settings(101, &["web1"], &[]);
    settings.vips[0].track[0].1.weight = 0;
    let mut node = TestNode::holding(settings);
    (0..3).for_each(|_| node.check_backend("web1", false));
    // The backend is checked every 2 s.
    node.run_for(Duration::from_secs(2));
    assert!(node.core.vips()[0].candidacy().eligible);
    node.run_for(Duration::from_secs(3));
    assert!(!node.core.vips()[0].candidacy().eligible);
}

#[test]
fn a_check_runs_once_more_when_another_node_gets_another_result() {
    let mut node = TestNode::holding(settings(101, &["web1"], &["disk"]));
    // The ages are in microseconds, and the advertisements are 1 ms apart.
    for age in [0, 1000, 2000] {
        let failed = IndicatorReport {
            id: Indicator::Check(check("disk")).id(),
            verdict: Verdict::Down,
            number: None,
            age,
            run_age: Some(age),
        };
        node.receive_from(2, 2, |sent| sent.indicators = vec![failed]);
    }
    let runs = node.outputs.iter().filter_map(|output| match output {
        Output::RunCheck { check } => Some(*check),
        _ => None,
    });
    assert_eq!(runs.collect::<Vec<_>>(), [check("disk")]);
}

#[test]
fn a_node_gets_a_share_of_the_clients_only_two_intervals_after_it_has_joined_the_ring() {
    let mut settings = settings(101, &["web1"], &[]);
    settings.vips[0].is_all_active = true;
    let mut node = TestNode::holding(settings);
    let holder = VipAdvertisement {
        vip: VIP,
        state: VipState::Active,
        effective_priority: 200,
        held_for: Duration::from_secs(600),
        mac: Mac([4; 6]),
        ..VipAdvertisement::default()
    };
    let mut run_until = |state, is_done: fn(&VipInstance) -> bool| {
        let (began_at, mac) = (node.now, Mac([2; 6]));
        node.handle(Input::Vip(VIP, VipInput::Link { state, mac }));
        while !is_done(&node.core.vips()[0]) {
            assert!(node.now.since(began_at) < Duration::from_secs(60));
            node.receive_from(2, 2, |sent| sent.vips = vec![holder]);
            node.check_backend("web1", true);
            let connections = 0;
            node.handle(Input::Vip(
                VIP,
                VipInput::ConnectionsCounted { connections },
            ));
        }
        node.now.since(began_at)
    };
    run_until(LinkState::Up, |vip| vip.state() == VipState::Backup);
    run_until(LinkState::Down, |vip| !vip.is_in_packet_passing_ring());
    run_until(LinkState::Up, VipInstance::is_in_packet_passing_ring);
    let waited = run_until(LinkState::Up, VipInstance::gets_clients);
    assert!((199..210).contains(&waited.as_millis()), "{waited:?}");
}
