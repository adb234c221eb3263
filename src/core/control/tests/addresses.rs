//! `forget_after`, for addresses that commands have added.

use std::sync::Arc;

use super::commands::command;
use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn server(host: u8) -> OverrideTarget {
    OverrideTarget::Address {
        service: "web".into(),
        backend: "pool".into(),
        address: address(host),
    }
}

/// A node whose backend `pool` has the servers 1 and 2, and forgets one after 5 s.
fn node() -> TestNode {
    let mut file = settings(100, &["pool"], &[]);
    let mut node = TestNode::holding(file.clone());
    file.services[0].backends[0].address = BackendAddress::Registered(Arc::new(Registration {
        from: vec!["192.0.2.0/24".parse().unwrap()],
        port: None,
        forget_after: Some(5 * SECOND),
    }));
    node.reload(file);
    for host in [1, 2] {
        let add = command("ci", server(host), OverrideValue::Registered(true));
        node.give(&add).unwrap();
    }
    node
}

impl TestNode {
    /// Runs for so many seconds, in which these servers are `up`. Returns how many the backend has then.
    fn count_servers_after(&mut self, seconds: u32, up: &[u8]) -> usize {
        for _ in 0..seconds {
            for host in [1, 2] {
                self.check_address("pool", host, up.contains(&host));
            }
            self.run_for(SECOND);
        }
        self.core.overrides().registered("web", "pool").count()
    }
}

#[test]
fn the_time_of_a_dead_server_counts_only_beside_a_healthy_one_and_outside_maintenance() {
    let mut node = node();
    assert_eq!(node.count_servers_after(20, &[]), 2);
    assert_eq!(node.count_servers_after(3, &[1]), 2);
    assert_eq!(node.count_servers_after(7, &[1]), 1);

    let mut node = self::node();
    node.count_servers_after(3, &[1, 2]);
    let maint = OverrideValue::State(AdminState::Maint);
    node.give(&command("ci", server(2), maint)).unwrap();
    assert_eq!(node.count_servers_after(20, &[1]), 2);
}

#[test]
fn one_half_of_a_split_cluster_forgets_no_server() {
    let mut node = node();
    node.receive_from(2, 2, |_| {});
    assert_eq!(node.count_servers_after(30, &[1]), 2);
}

#[test]
fn an_added_server_is_down_until_its_first_check_and_so_keeps_no_client_waiting() {
    for up in [&[1][..], &[]] {
        let mut node = node();
        node.count_servers_after(3, up);
        let add = command("ci", server(3), OverrideValue::Registered(true));
        node.give(&add).unwrap();
        let pool = &node.core.services()[0].backends()[0];
        assert_eq!(pool.endpoints()[2].verdict(), Verdict::Down, "{up:?}");
    }
}

#[test]
fn a_group_that_has_lost_its_addresses_no_longer_awaits_its_first_one() {
    let mut node = node();
    for host in [1, 2] {
        let remove = command("ci", server(host), OverrideValue::Registered(false));
        node.give(&remove).unwrap();
    }
    let pool = &node.core.services()[0].backends()[0];
    assert!(pool.is_group() && pool.endpoints().is_empty() && !pool.awaits_first_address());
}

#[test]
fn a_disabled_service_keeps_its_servers_and_a_listed_address_its_maintenance() {
    let mut node = node();
    node.reload(disabled("pool"));
    node.pass_two_hours();
    assert_eq!(node.core.overrides().registered("web", "pool").count(), 2);

    let mut file = settings(100, &["pool"], &[]);
    let mut node = TestNode::holding(file.clone());
    file.services[0].backends[0].address = BackendAddress::List([address(1), address(2)].into());
    node.reload(file);
    let maint = OverrideValue::State(AdminState::Maint);
    node.give(&command("ci", server(2), maint).forced())
        .unwrap();
    node.pass_two_hours();
    let rows = node.core.overrides().iter();
    assert_eq!(rows.filter(|(_, row)| row.value == maint).count(), 1);
}
