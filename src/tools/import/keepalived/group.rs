//! `vrrp_sync_group`: instances that move together.

use std::collections::BTreeMap;

use super::file::{Instance, KeepalivedFile, TrackedScript};
use super::{instance, script};
use crate::input::line::Line;
use crate::input::report::Report;
use crate::input::report::Severity::{LeftOut, Note};
use crate::input::words::valid_name;

/// Puts instances into a group. The first one gets what the group itself tracks and runs.
pub(super) fn read(block: &Line, node: &mut KeepalivedFile, report: &mut Report) {
    let lists = block
        .children()
        .iter()
        .filter(|statement| statement.keyword() == "group");
    let mut lines = Vec::new();
    for name in lists
        .flat_map(Line::children)
        .flat_map(|entry| &entry.words)
    {
        match node
            .instances
            .iter()
            .find(|instance| instance.name == name.text)
        {
            // An instance with several interfaces has become several ones with the same line.
            Some(instance) => lines.push(instance.line),
            None => report.left_out(
                block.number,
                format!("`{}`: there is no such instance", name.text),
            ),
        }
    }
    let mut members: Vec<&mut Instance> = node
        .instances
        .iter_mut()
        .filter(|instance| lines.contains(&instance.line))
        .collect();
    for member in &mut members {
        member.group = Some(valid_name(block.argument()));
    }
    let has_weight = |tracked: &TrackedScript| {
        let script = node
            .scripts
            .iter()
            .find(|script| script.name == tracked.name);
        tracked
            .weight
            .or(script.map(|script| script.weight))
            .is_some_and(|weight| weight.weight != 0)
    };
    let allows_weights = |line: &Line| {
        matches!(
            line.keyword(),
            "sync_group_tracking_weight" | "global_tracking"
        )
    };
    let differs = lines.len() > 1
        && !block.children().iter().any(allows_weights)
        && members
            .iter()
            .flat_map(|member| &member.tracked_scripts)
            .any(has_weight);
    let Some(first) = members.first_mut() else {
        return;
    };
    let (severity, difference) = if differs {
        (LeftOut, "; keepalived ignores them in a group")
    } else {
        (Note, "")
    };
    block.remark(
        severity,
        &format!("all weights count, for the whole group{difference}"),
        report,
    );
    for statement in block.children() {
        match statement.keyword() {
            "group" => {}
            keyword if instance::TRACK.contains(&keyword) => {
                first.tracked_scripts.extend(instance::read_track(
                    statement,
                    &mut node.scripts,
                    report,
                ));
            }
            keyword if first.notify.contains_key(keyword) => {
                let reason = format!("instance {} has such a command, too", first.name);
                statement.remark(LeftOut, &reason, report);
            }
            keyword if script::NOTIFY.contains(&keyword) => {
                first.notify.extend(script::read_notify(statement, report));
                if keyword == "notify" {
                    let reason = format!(
                        "it gets `INSTANCE {}` instead of the group's name",
                        first.name
                    );
                    statement.remark(LeftOut, &reason, report);
                }
            }
            _ => {
                let table = &[
                    (
                        Note,
                        "not needed",
                        "sync_group_tracking_weight global_tracking",
                    ),
                    (LeftOut, "not supported", "smtp_alert track_bfd notify_*"),
                ];
                statement.report_unconverted(table, report);
            }
        }
    }
}

/// Gives the instances of each group the rules of the first one, which tracks everything for them.
pub(super) fn align(node: &mut KeepalivedFile, report: &mut Report) {
    let mut firsts: BTreeMap<String, &mut Instance> = BTreeMap::new();
    for instance in &mut node.instances {
        let Some(group) = instance.group.clone() else {
            continue;
        };
        let line = instance.line;
        let name = &instance.name;
        if instance.priority == u8::MAX {
            instance.priority -= 1;
            report.note(
                line,
                format!("instance {name}: the highest priority in a group is 254"),
            );
        }
        let Some(first) = firsts.get_mut(&group) else {
            firsts.insert(group, instance);
            continue;
        };
        let rules = (first.priority, first.preempt, first.preempt_delay);
        if rules != (instance.priority, instance.preempt, instance.preempt_delay) {
            report.left_out(
                line,
                format!(
                    "instance {name}: the group uses priority and preemption of {}",
                    first.name
                ),
            );
            (instance.priority, instance.preempt, instance.preempt_delay) = rules;
        }
        for tracked in instance.tracked_scripts.drain(..) {
            match first
                .tracked_scripts
                .iter()
                .find(|known| known.name == tracked.name)
            {
                None => first.tracked_scripts.push(tracked),
                Some(known) if known.weight == tracked.weight => {}
                Some(known) => report.left_out(
                    tracked.line,
                    format!(
                        "`{}`: the group uses the weight of line {}",
                        known.name, known.line
                    ),
                ),
            }
        }
    }
}
