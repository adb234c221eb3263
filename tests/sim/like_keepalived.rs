//! Which node holds the VIP: the same results as with keepalived 2.2.7, except where keepalived
//! ends with two holders.

use std::time::Duration;

use crate::cluster::{Cluster, Node};

/// Two started nodes with priorities 101 and 100 and one check each.
fn pair(weight: i16) -> Cluster {
    let mut cluster = Cluster::new(&[Node::new(101, &[weight]), Node::new(100, &[weight])]);
    cluster.start_all();
    cluster
}

/// Started nodes without checks.
fn plain(priorities: &[u8]) -> Cluster {
    let nodes: Vec<Node> = priorities
        .iter()
        .map(|priority| Node::new(*priority, &[]))
        .collect();
    let mut cluster = Cluster::new(&nodes);
    cluster.start_all();
    cluster
}

/// At no time did two nodes of one network hold the VIP.
#[track_caller]
fn assert_one_holder(cluster: &Cluster) {
    assert_eq!(
        cluster.longest_double(),
        Duration::ZERO,
        "two nodes held the VIP"
    );
    assert_eq!(cluster.violations(), []);
}

#[test]
fn a_positive_weight_is_added_while_the_check_succeeds() {
    let mut c = pair(2);
    assert_eq!(c.checks(&[true, true]).holder(), Some(1));
    assert_eq!(c.priority(1), Some(103));
    assert_eq!(c.check(1, 0, false).holder(), Some(2));
    assert_eq!((c.priority(1), c.priority(2)), (Some(101), Some(102)));
    assert_eq!(c.check(2, 0, false).holder(), Some(1));
    assert_eq!((c.priority(1), c.priority(2)), (Some(101), Some(100)));
    assert_eq!(c.check(2, 0, true).holder(), Some(2));
    assert_eq!(c.priority(2), Some(102));
    assert_eq!(c.check(1, 0, true).holder(), Some(1));
    assert_eq!(c.priority(1), Some(103));
    assert_eq!(c.check(2, 0, false).holder(), Some(1));
    assert_eq!(c.priority(1), Some(103));
    assert_one_holder(&c);
}

#[test]
fn a_check_without_a_result_adds_nothing() {
    let mut c = pair(2);
    assert_eq!(c.holder(), Some(1));
    assert_eq!((c.priority(1), c.priority(2)), (Some(101), Some(100)));
    assert_one_holder(&c);
}

#[test]
fn a_node_that_does_not_preempt_leaves_the_vip_to_a_living_holder() {
    let mut c = Cluster::new(&[Node::new(101, &[2]), Node::new(100, &[2]).nopreempt()]);
    c.start_all().checks(&[true, true]);
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.check(1, 0, false).holder(), Some(1));
    assert_eq!(c.priority(1), Some(101));
    assert_eq!(c.stop(1).holder(), Some(2));
    assert_eq!(c.priority(2), Some(102));
    assert_eq!(c.start(1).check(1, 0, false).holder(), Some(2));
    assert_eq!(
        c.check(1, 0, true).holder(),
        Some(1),
        "the first node preempts"
    );
    assert_eq!(c.priority(1), Some(103));
    assert_one_holder(&c);
}

#[test]
fn the_holder_keeps_the_vip_if_no_node_preempts() {
    let mut c = Cluster::new(&[
        Node::new(101, &[2]).nopreempt(),
        Node::new(100, &[2]).nopreempt(),
    ]);
    assert_eq!(c.start(2).check(2, 0, true).holder(), Some(2));
    assert_eq!(c.start(1).check(1, 0, true).holder(), Some(2));
    assert_eq!(c.priority(2), Some(102));
    assert_one_holder(&c);
}

#[test]
fn a_negative_weight_is_subtracted_while_the_check_fails() {
    let mut c = pair(-2);
    assert_eq!(c.checks(&[true, true]).holder(), Some(1));
    assert_eq!(c.priority(1), Some(101));
    assert_eq!(c.check(1, 0, false).holder(), Some(2));
    assert_eq!((c.priority(1), c.priority(2)), (Some(99), Some(100)));
    assert_eq!(c.check(2, 0, false).holder(), Some(1));
    assert_eq!((c.priority(1), c.priority(2)), (Some(99), Some(98)));
    assert_one_holder(&c);
}

#[test]
fn a_failed_check_with_weight_0_makes_the_node_ineligible() {
    let mut c = pair(0);
    assert_eq!(c.checks(&[true, true]).holder(), Some(1));
    assert_eq!(c.check(1, 0, false).holder(), Some(2));
    assert_eq!(c.check(2, 0, false).holder(), None);
    assert_eq!(c.check(1, 0, true).holder(), Some(1));
    assert_eq!(c.priority(1), Some(101));
    assert_one_holder(&c);
}

#[test]
fn a_recovered_node_that_does_not_preempt_stays_a_backup() {
    let mut c = Cluster::new(&[
        Node::new(101, &[0]).nopreempt(),
        Node::new(100, &[0]).nopreempt(),
    ]);
    c.start_all().checks(&[true, true]);
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.check(1, 0, false).holder(), Some(2));
    assert_eq!(c.check(1, 0, true).holder(), Some(2));
    assert_one_holder(&c);
}

#[test]
fn of_two_equal_nodes_the_holder_keeps_the_vip_also_after_a_split() {
    let mut c = Cluster::new(&[Node::new(100, &[]), Node::new(100, &[])]);
    assert_eq!(c.start(1).holder(), Some(1));
    assert_eq!(c.start(2).holder(), Some(1));
    c.separate(&[2]).run(Duration::from_secs(3));
    assert_eq!(
        c.holders(),
        [1, 2],
        "without a quorum each side has a holder"
    );
    assert_eq!(c.reconnect().holder(), Some(1));
}

#[test]
fn after_a_split_the_node_with_the_higher_priority_keeps_the_vip() {
    let mut c = plain(&[101, 100]);
    assert_eq!(c.holder(), Some(1));
    c.separate(&[2]).run(Duration::from_secs(3));
    assert_eq!(c.reconnect().holder(), Some(1));
}

#[test]
fn one_of_two_equal_backups_takes_over_and_keeps_the_vip() {
    let node = Node::new(100, &[2]);
    let mut c = Cluster::new(&[node.clone(), node.clone(), node]);
    c.start(3).check(3, 0, true).run(Duration::from_secs(3));
    c.start(1).start(2).check(1, 0, true).check(2, 0, true);
    assert_eq!(c.holder(), Some(3));
    let next = c.check(3, 0, false).holder().expect("there is a holder");
    assert!(next == 1 || next == 2);
    assert_eq!(c.priority(next), Some(102));
    assert_eq!(c.check(3, 0, true).holder(), Some(next));
    assert_one_holder(&c);
}

#[test]
fn the_effective_priority_is_at_most_254() {
    let mut c = Cluster::new(&[Node::new(250, &[100]), Node::new(253, &[100])]);
    c.start(1).check(1, 0, true).run(Duration::from_secs(3));
    assert_eq!(c.start(2).check(2, 0, true).holder(), Some(1));
    assert_eq!((c.priority(1), c.priority(2)), (Some(254), Some(254)));
    assert_eq!(c.checks(&[false, false]).holder(), Some(2));
    assert_eq!(c.priority(2), Some(253));
    assert_one_holder(&c);
}

#[test]
fn the_effective_priority_is_at_least_1_but_intermediate_sums_are_not_limited() {
    let mut c = Cluster::new(&[Node::new(100, &[-80, -80]), Node::new(50, &[-80, -80])]);
    c.start_all()
        .checks(&[true, true])
        .check(1, 1, true)
        .check(2, 1, true);
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.check(1, 0, false).check(1, 1, false).holder(), Some(2));
    assert_eq!(c.priority(1), Some(1));
    assert_eq!(c.power_off(2).holder(), Some(1));
    assert_eq!(c.priority(1), Some(1));
    assert_eq!(c.check(1, 0, true).holder(), Some(1));
    assert_eq!(c.priority(1), Some(20));
    c.check(1, 1, true).run(Duration::from_secs(1));
    assert_eq!(c.priority(1), Some(100));
    assert_one_holder(&c);
}

#[test]
fn an_address_owner_ignores_all_weights_but_0() {
    let mut c = Cluster::new(&[Node::new(255, &[-50]), Node::new(100, &[])]);
    c.start_all().check(1, 0, true);
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.check(1, 0, false).holder(), Some(1));
    assert_eq!(c.priority(1), Some(255));
    assert_one_holder(&c);

    let mut c = Cluster::new(&[Node::new(255, &[0]), Node::new(100, &[])]);
    c.start_all().check(1, 0, true);
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.check(1, 0, false).holder(), Some(2));
    assert_eq!(c.check(1, 0, true).holder(), Some(1));
    assert_eq!(c.priority(1), Some(255));
    assert_one_holder(&c);
}

#[test]
fn a_node_is_ineligible_until_its_check_with_weight_0_has_a_result() {
    let mut c = Cluster::new(&[Node::new(101, &[0]), Node::new(100, &[])]);
    assert_eq!(c.start_all().holder(), Some(2));
    assert_eq!(c.priority(2), Some(100));
    assert_eq!(c.check(1, 0, true).holder(), Some(1));
    assert_eq!(c.priority(1), Some(101));
    assert_one_holder(&c);
}

#[test]
fn the_first_success_raises_the_priority_and_only_the_last_of_fall_failures_lowers_it() {
    let mut c = Cluster::new(&[
        Node::new(101, &[5]).rise_fall(3, 3),
        Node::new(100, &[5]).rise_fall(3, 3),
    ]);
    assert_eq!(c.start_all().checks(&[true, true]).holder(), Some(1));
    assert_eq!(c.priority(1), Some(106));
    for _ in 0..2 {
        assert_eq!(c.check(1, 0, false).holder(), Some(1));
        assert_eq!(c.priority(1), Some(106));
    }
    assert_eq!(c.check(1, 0, false).holder(), Some(2));
    assert_eq!((c.priority(1), c.priority(2)), (Some(101), Some(105)));
    assert_one_holder(&c);
}

#[test]
fn a_reversed_check_changes_the_sign_of_its_weight() {
    let reversed = |weight| {
        let nodes = [
            Node::new(101, &[weight]).reversed(),
            Node::new(100, &[weight]).reversed(),
        ];
        let mut cluster = Cluster::new(&nodes);
        cluster.start_all();
        cluster
    };
    let mut c = reversed(5);
    assert_eq!(c.checks(&[true, true]).holder(), Some(1));
    assert_eq!((c.priority(1), c.priority(2)), (Some(96), Some(95)));
    assert_eq!(c.check(1, 0, false).holder(), Some(1));
    assert_eq!(c.priority(1), Some(101));
    let mut c = reversed(-5);
    assert_eq!(c.checks(&[true, false]).holder(), Some(2));
    assert_eq!(c.priority(2), Some(105));
    let mut c = reversed(0);
    assert_eq!(c.checks(&[true, false]).holder(), Some(2));
    assert_eq!(c.priority(2), Some(100));
    assert_one_holder(&c);
}

#[test]
fn of_five_nodes_the_eligible_one_with_the_highest_priority_holds_the_vip() {
    let nodes: Vec<Node> = (101..=105)
        .rev()
        .map(|priority| Node::new(priority, &[10]))
        .collect();
    let mut c = Cluster::new(&nodes);
    assert_eq!(c.start_all().checks(&[true; 5]).holder(), Some(1));
    assert_eq!(c.priority(1), Some(115));
    assert_eq!(c.check(1, 0, false).holder(), Some(2));
    assert_eq!(c.priority(2), Some(114));
    assert_eq!(c.check(2, 0, false).holder(), Some(3));
    assert_eq!(c.priority(3), Some(113));
    assert_eq!(c.checks(&[false; 5]).holder(), Some(1));
    assert_eq!(c.priority(1), Some(105));
    assert_eq!(c.check(5, 0, true).holder(), Some(5));
    assert_eq!(c.priority(5), Some(111));
    assert_eq!(c.stop(5).holder(), Some(1));
    assert_eq!(c.priority(1), Some(105));
    assert_one_holder(&c);
}

#[test]
fn a_stopping_holder_hands_the_vip_to_the_second_best_node() {
    let mut c = plain(&[103, 102, 101]);
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.stop(1).holder(), Some(2));
    assert_one_holder(&c);
}

#[test]
fn the_weights_of_several_checks_are_added() {
    let mut c = Cluster::new(&[Node::new(101, &[2, -20]), Node::new(100, &[2, -20])]);
    c.start_all()
        .check(1, 0, true)
        .check(1, 1, true)
        .check(2, 0, true)
        .check(2, 1, true);
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.priority(1), Some(103));
    assert_eq!(
        c.check(1, 0, false).holder(),
        Some(2),
        "the first check fails"
    );
    assert_eq!((c.priority(1), c.priority(2)), (Some(101), Some(102)));
    assert_eq!(c.check(1, 1, false).holder(), Some(2), "both checks fail");
    assert_eq!(
        c.check(1, 0, true).holder(),
        Some(2),
        "the second check fails"
    );
    assert_eq!(c.priority(1), Some(83));
    assert_one_holder(&c);
}

#[test]
fn the_holder_keeps_the_vip_if_weights_make_another_node_equal() {
    let mut c = Cluster::new(&[Node::new(100, &[5]), Node::new(105, &[5])]);
    c.start(1).check(1, 0, true).run(Duration::from_secs(3));
    assert_eq!(c.start(2).check(2, 0, false).holder(), Some(1));
    assert_eq!((c.priority(1), c.priority(2)), (Some(105), Some(105)));
    assert_one_holder(&c);
}

#[test]
fn a_check_that_fails_from_the_start_counts_as_failed() {
    let mut c = Cluster::new(&[Node::new(101, &[2]), Node::new(90, &[2])]);
    c.start_all().checks(&[false, true]);
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.priority(1), Some(101));
    c.check(1, 0, true).run(Duration::from_secs(1));
    assert_eq!(c.priority(1), Some(103));
    c.check(1, 0, false).run(Duration::from_secs(1));
    assert_eq!(c.priority(1), Some(101));

    let mut c = Cluster::new(&[Node::new(101, &[-5]), Node::new(90, &[-5])]);
    c.start_all().checks(&[false, true]);
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.priority(1), Some(96));
    assert_eq!(c.check(1, 0, true).holder(), Some(1));
    assert_eq!(c.priority(1), Some(101));
    assert_one_holder(&c);
}

#[test]
fn a_holder_that_loses_its_link_is_replaced_and_gets_the_vip_back() {
    let mut c = plain(&[101, 100]);
    assert_eq!(c.holder(), Some(1));
    c.set_link(1, false).run(Duration::from_secs(4));
    assert_eq!(c.holders(), [2]);
    assert_eq!(c.priority(2), Some(100));
    assert_eq!(c.set_link(1, true).holder(), Some(1));
    assert_one_holder(&c);
}

#[test]
fn the_preempt_delay_applies_only_while_there_is_a_holder() {
    let delay = Duration::from_secs(6);
    let nodes = [Node::new(101, &[]), Node::new(100, &[])];
    let mut c = Cluster::with_preempt_delay(&nodes, delay);
    assert_eq!(c.start_all().holder(), Some(1));
    assert_eq!(c.power_off(1).holder(), Some(2));
    assert_eq!(c.start(1).holder(), Some(2), "4 s after its return");
    assert_eq!(c.holder(), Some(1), "8 s after its return");
    assert_eq!(c.priority(1), Some(101));
    assert_one_holder(&c);

    let mut c = Cluster::with_preempt_delay(&nodes, delay * 5);
    assert_eq!(c.start_all().holder(), Some(1));
    assert_eq!(c.power_off(1).holder(), Some(2));
    assert_eq!(c.start(1).holder(), Some(2));
    c.freeze(2).run(Duration::from_secs(4));
    assert_eq!(c.holders(), [1], "the holder is gone");
    assert_one_holder(&c);
}

#[test]
fn a_killed_node_is_replaced_when_its_kernel_no_longer_answers() {
    let mut c = plain(&[101, 100]);
    assert_eq!(c.holder(), Some(1));
    c.kill(1).run(Duration::from_millis(1500));
    assert_eq!(c.holders(), [1], "its kernel still answers");
    assert_eq!(c.holder(), Some(2));
    assert_eq!(c.priority(2), Some(100));
    assert_eq!(c.start(1).holder(), Some(1));
    assert_one_holder(&c);
}

#[test]
fn a_holder_whose_guard_is_killed_keeps_the_vip() {
    let mut c = plain(&[101, 100]);
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.kill_guard(1).holder(), Some(1));
    assert_one_holder(&c);
}

#[test]
fn a_frozen_holder_is_replaced_and_gets_the_vip_back_when_it_continues() {
    let mut c = plain(&[101, 100]);
    assert_eq!(c.holder(), Some(1));
    c.freeze(1).run(Duration::from_secs(4));
    assert_eq!(c.holders(), [2]);
    assert_eq!(c.thaw(1).holder(), Some(1));
    assert_one_holder(&c);
}

#[test]
fn a_holder_hands_the_vip_over_before_it_stops() {
    let mut c = plain(&[101, 100]);
    assert_eq!(c.holder(), Some(1));
    c.stop(1);
    assert_eq!(c.holders(), [2]);
    assert_eq!(c.priority(2), Some(100));
    assert_one_holder(&c);
}

#[test]
fn a_reload_of_the_same_configuration_moves_nothing() {
    let mut c = pair(2);
    assert_eq!(c.checks(&[true, true]).holder(), Some(1));
    let term = c.term(1);
    for _ in 0..10 {
        c.reload(1, &Node::new(101, &[2]))
            .run(Duration::from_millis(30));
        assert_eq!((c.holders(), c.priority(1)), (vec![1], Some(103)));
    }
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.term(1), term, "there was no election");
    assert_one_holder(&c);
}

#[test]
fn a_holder_that_reloads_with_a_lower_priority_hands_the_vip_over_at_once() {
    let mut c = pair(2);
    assert_eq!(c.checks(&[true, true]).holder(), Some(1));
    c.reload(1, &Node::new(90, &[2]))
        .run(Duration::from_millis(10));
    assert_eq!(c.holders(), [2]);
    assert_eq!((c.priority(1), c.priority(2)), (Some(92), Some(102)));
    assert_eq!(c.reload(1, &Node::new(101, &[2])).holder(), Some(1));
    assert_one_holder(&c);
}

#[test]
fn a_reload_can_forbid_and_allow_preemption() {
    let mut c = pair(2);
    c.checks(&[true, true])
        .reload(1, &Node::new(101, &[2]).nopreempt());
    assert_eq!(c.check(1, 0, false).holder(), Some(2));
    assert_eq!(c.check(1, 0, true).holder(), Some(2));
    assert_eq!(c.reload(1, &Node::new(101, &[2])).holder(), Some(1));
    assert_one_holder(&c);
}

#[test]
fn an_address_that_another_program_removes_is_added_again() {
    let mut c = plain(&[101, 100]);
    assert_eq!(c.holder(), Some(1));
    assert_eq!(c.remove_address(1).holder(), Some(1));
    assert_eq!(c.priority(1), Some(101));
    assert_one_holder(&c);
}

#[test]
fn a_machine_without_power_is_replaced_within_250_ms() {
    let mut c = plain(&[101, 100, 99]);
    assert_eq!(c.holder(), Some(1));
    c.power_off(1).run(Duration::from_millis(250));
    assert_eq!(c.holders(), [2]);
    assert_eq!(c.start(1).holder(), Some(1), "it gets the VIP back");
    assert_one_holder(&c);
}

#[test]
fn a_dead_daemon_is_replaced_within_10_ms_because_its_guard_resigns() {
    let mut c = plain(&[101, 100, 99]);
    assert_eq!(c.holder(), Some(1));
    c.kill_daemon(1).run(Duration::from_millis(10));
    assert_eq!(c.holders(), [2]);
    assert_eq!(c.holder(), Some(2));
    assert_one_holder(&c);
}

#[test]
fn a_planned_hand_over_takes_at_most_10_ms() {
    let mut c = pair(2);
    assert_eq!(c.checks(&[true, true]).holder(), Some(1));
    c.check(1, 0, false).run(Duration::from_millis(10));
    assert_eq!(c.holders(), [2]);
    assert_one_holder(&c);
}
