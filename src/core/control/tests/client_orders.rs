//! Blocks and `--close-after`, on `ha1` with a virtual clock.

use super::*;

const MINUTE: Duration = Duration::from_secs(60);
const DRAIN: OverrideValue = OverrideValue::State(AdminState::Drain);

fn node() -> TestNode {
    TestNode::holding(settings(100, &["a", "b"], &[]))
}

pub(super) fn client(service: Option<&str>) -> OverrideTarget {
    OverrideTarget::Client {
        network: "192.0.2.0/24".parse().unwrap(),
        service: service.map(Into::into),
    }
}

fn backend_a() -> OverrideTarget {
    OverrideTarget::Everywhere {
        backend: "a".into(),
    }
}

impl TestNode {
    fn order(
        &mut self,
        target: OverrideTarget,
        value: OverrideValue,
        change: impl FnOnce(&mut Override),
    ) {
        let mut entry = Override::new(value, self.core.overrides().next_stamp(1, MemberId(1)));
        change(&mut entry);
        self.handle(Input::Command { target, entry });
    }

    pub(super) fn is_blocked(&self) -> [bool; 2] {
        let blocks = &self.core.services().client_orders().blocks;
        [WEB, ServiceId(2)].map(|service| blocks.iter().any(|block| block.applies_to(service)))
    }

    fn closing_after(&mut self, milliseconds: u64) -> Vec<(BackendId, Option<SocketAddr>, u8)> {
        self.run_for(Duration::from_millis(milliseconds));
        let closing = self.core.services().client_orders().closing.iter();
        closing
            .map(|((backend, address), steps)| (*backend, *address, *steps))
            .collect()
    }
}

#[test]
fn a_block_for_all_services_outlasts_a_later_timed_one_for_a_single_service() {
    let mut node = node();
    node.order(client(None), OverrideValue::Blocked(true), |_| {});
    let (in_web, expires_at) = (client(Some("web")), Some(node.now + MINUTE));
    node.order(in_web, OverrideValue::Blocked(true), |entry| {
        entry.expires_at = expires_at;
    });
    node.run_for(MINUTE * 2);
    assert_eq!(node.is_blocked(), [true; 2]);
}

#[test]
fn a_block_ends_at_its_time_or_with_its_service() {
    let mut node = node();
    let expires_at = Some(node.now + MINUTE);
    node.order(client(None), OverrideValue::Blocked(true), |entry| {
        entry.expires_at = expires_at;
    });
    node.run_for(MINUTE / 2);
    assert_eq!(node.is_blocked(), [true; 2]);
    node.outputs.clear();
    node.run_for(MINUTE / 2);
    assert_eq!(node.is_blocked(), [false; 2]);
    assert!(node.outputs.contains(&Output::PoolsChanged));

    for service in ["web", "removed"] {
        node.order(client(Some(service)), OverrideValue::Blocked(true), |_| {});
    }
    node.run_for(MINUTE);
    let in_force = node
        .core
        .overrides()
        .iter()
        .filter(|(_, entry)| entry.is_in_force(node.now));
    assert!(
        in_force
            .map(|(target, _)| target)
            .eq([&client(Some("web"))])
    );
}

#[test]
fn connections_are_closed_in_steps_after_their_time_also_by_a_new_daemon() {
    let mut node = node();
    node.order(backend_a(), DRAIN, |entry| entry.close_after = Some(MINUTE));
    assert_eq!(node.closing_after(30_000), []);
    let saved = node.core.save(node.now);
    let overrides = node.core.overrides().iter().map(|(target, entry)| {
        let (target, entry) = (target.clone(), entry.clone());
        (Input::Override { target, entry }, node.now)
    });
    let overrides = overrides.collect();
    node.core = Core::new(settings(100, &["a", "b"], &[]), node.now);
    node.core.restore(&saved, overrides, node.now);
    assert_eq!(node.closing_after(29_900), []);
    assert_eq!(node.closing_after(200), [(backend("a"), None, 1)]);
    assert_eq!(node.closing_after(1400), [(backend("a"), None, 8)]);
    assert_eq!(
        node.closing_after(5000),
        [(backend("a"), None, CLOSING_STEPS)]
    );
}

#[test]
fn ready_stops_the_closing_and_an_address_is_closed_alone() {
    let mut node = node();
    node.order(backend_a(), DRAIN, |entry| {
        entry.close_after = Some(Duration::ZERO);
    });
    assert_eq!(node.closing_after(100), [(backend("a"), None, 1)]);
    let (service, name) = (String::from("web"), String::from("a"));
    let in_web = OverrideTarget::Backend {
        service: service.clone(),
        backend: name,
    };
    node.order(in_web, OverrideValue::State(AdminState::Ready), |_| {});
    assert_eq!(node.closing_after(0), []);
    let target = OverrideTarget::Address {
        service,
        backend: "b".into(),
        address: address(7),
    };
    node.order(target, DRAIN, |entry| {
        entry.close_after = Some(Duration::ZERO);
    });
    assert_eq!(
        node.closing_after(100),
        [(backend("b"), Some(address(7)), 1)]
    );
}
