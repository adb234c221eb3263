//! A command's way through a restart, on `ha1` with a virtual clock.

use super::*;
use crate::StoredOverrides;

fn node() -> TestNode {
    TestNode::holding(settings(100, &["a"], &[]))
}

fn target() -> OverrideTarget {
    OverrideTarget::Everywhere {
        backend: "a".into(),
    }
}

impl TestNode {
    fn command(&mut self, wall_clock: u64, lasting: Option<Duration>) -> OverrideStamp {
        let stamp = self.core.overrides().next_stamp(wall_clock, MemberId(1));
        let entry = Override {
            expires_at: lasting.map(|lasting| self.now + lasting),
            ..Override::new(OverrideValue::State(AdminState::Drain), stamp)
        };
        let target = target();
        self.handle(Input::Command { target, entry });
        stamp
    }

    fn count_expiries(&self) -> usize {
        let is_expiry = |output: &&Output| matches!(output, Output::OverrideExpired { .. });
        self.outputs.iter().filter(is_expiry).count()
    }
}

#[test]
fn a_restart_and_an_upgrade_keep_the_history_without_a_command_that_the_disk_has_missed() {
    let mut node = node();
    let stored = node.command(100, None);
    let disk = StoredOverrides::new(node.core.overrides(), node.now, 100);
    let missed = node.command(200, None);
    node.core = Core::new(settings(100, &["a"], &[]), node.now);
    node.core.load_overrides(disk, node.now, 300);
    let later = node.command(300, None);
    let saved = node.core.save(node.now);
    let mut upgraded = Core::new(settings(100, &["a"], &[]), node.now);
    upgraded.restore(&saved, Vec::new(), node.now);
    for core in [&node.core, &upgraded] {
        let seen = [stored, missed, later].map(|stamp| core.overrides().history().has_seen(stamp));
        assert_eq!(seen, [true, false, true]);
    }
}

#[test]
fn the_end_of_a_timed_override_is_reported_once_and_only_if_it_was_in_force_here() {
    let mut node = node();
    node.command(100, Some(Duration::ZERO));
    node.command(200, Some(Duration::from_secs(1)));
    node.command(300, Some(Duration::from_secs(2)));
    node.run_for(Duration::from_millis(1900));
    assert_eq!(node.count_expiries(), 0);
    node.run_for(Duration::from_millis(200));
    node.core.reload(settings(100, &["a"], &[]), node.now);
    node.run_for(Duration::from_secs(1));
    assert_eq!(node.count_expiries(), 1);
}

#[test]
fn a_row_that_replaces_another_one_counts_as_a_new_command() {
    let mut node = node();
    node.command(100, None);
    let second = node.command(200, None);
    let is_reported = |output: &Output| matches!(output, Output::OverridesChanged { command } if *command == Some(second));
    assert!(node.outputs.iter().any(is_reported));
}
