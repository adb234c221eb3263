//! The repetitions of failed `notify` commands.

use super::*;
use crate::notify::NotifySchedule;

/// The commands that are due now run, and fail. Returns whether any was due.
fn fail_due_commands(schedule: &mut NotifySchedule, node: &TestNode) -> bool {
    let core = &node.core;
    let due = schedule.take_due_repetitions(core.node(), core.vips(), core.members(), node.now);
    for run in &due {
        assert!(schedule.record_result(&run.transition, true, node.now));
    }
    !due.is_empty()
}

#[test]
fn failed_commands_wait_longer_each_time_but_not_after_a_reload() {
    let mut settings = settings(101, &["web1"], &[]);
    settings.vips[0].has_notify = true;
    let mut node = TestNode::holding(settings);
    let transition = node.outputs.iter().rev().find_map(|output| match output {
        Output::Transition(transition) => Some(transition),
        _ => None,
    });
    let mut schedule = NotifySchedule::default();
    schedule.record_transition(transition.unwrap());
    schedule.record_result(transition.unwrap(), true, node.now);

    let seconds_with_run = |schedule: &mut NotifySchedule, node: &mut TestNode| {
        let has_run = |_: &u32| {
            node.now = node.now + Duration::from_secs(1);
            fail_due_commands(schedule, node)
        };
        (1..=10).filter(has_run).collect::<Vec<_>>()
    };
    assert_eq!(seconds_with_run(&mut schedule, &mut node), [1, 3, 7]);
    schedule.retry_failed_commands_now(node.now);
    assert!(fail_due_commands(&mut schedule, &node));
    assert_eq!(seconds_with_run(&mut schedule, &mut node), [1, 3, 7]);
}
