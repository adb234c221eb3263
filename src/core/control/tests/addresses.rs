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
