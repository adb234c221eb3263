//! The sentences for a command that the core refuses, and for the overrides that an end leaves.

use crate::setup::Node;
use chinthe_config::Failure;
use chinthe_core::{CommandRefusal, Core, OverrideCommand, OverrideTarget, TargetedOverride};
use chinthe_report::admin::{OverrideEntry, OverrideRefused, target_text};
use chinthe_report::observe::override_entry;
use chinthe_report::status::list;

/// A message names this many overrides. The status has all.
const MAX_NAMED: usize = 10;

pub(super) fn describe_refusal(
    refusal: &CommandRefusal,
    command: &OverrideCommand,
    core: &Core,
    node: &Node,
) -> OverrideRefused {
    let shown = |(target, entry): &TargetedOverride| {
        override_entry((target, entry), core.roster(), &node.identity)
    };
    let reason = match refusal {
        CommandRefusal::TooMany => return too_many(&command.target),
        CommandRefusal::Shortens(existing) => {
            format!(
                "this would shorten an override. {}",
                describe(&shown(existing))
            )
        }
        CommandRefusal::EndsMaintenance(existing) => format!(
            "this would turn a maintenance into a drain. {}",
            describe(&shown(existing))
        ),
        CommandRefusal::OnlyOtherOwners(others) => format!(
            "the owner `{}` has no override to end there. {}",
            command.owner,
            describe_all(&others.iter().map(shown).collect::<Vec<_>>())
        ),
        CommandRefusal::WideBlock(shortest) => format!(
            "the network of {} is wider than /{shortest}",
            target_text(&command.target)
        ),
        CommandRefusal::TooFewServers {
            service,
            left,
            needed,
            ..
        } => format!(
            "this would leave `{service}` with {left} usable server{}, and its `min_backends` is {needed}",
            if *left == 1 { "" } else { "s" }
        ),
    };
    OverrideRefused::Harmful {
        reason,
        may_pass: matches!(
            refusal,
            CommandRefusal::TooFewServers { may_pass: true, .. }
        ),
    }
}

pub(super) const fn too_many(target: &OverrideTarget) -> OverrideRefused {
    if target.is_client() {
        OverrideRefused::TooManyBlocks
    } else {
        OverrideRefused::TooMany
    }
}

/// The warning after a `ready` or `unblock`, if some of the `overrides` of its target still keep that out.
pub(super) fn warn_of_remaining(
    command: &OverrideCommand,
    overrides: &[OverrideEntry],
) -> Option<Failure> {
    let is_end = (command.values.iter()).any(|one| one.is_default() && one.kind().has_owner());
    let remaining = overrides.iter().filter(|entry| entry.keeps_out());
    let remaining: Vec<_> = remaining.cloned().collect();
    (is_end && !remaining.is_empty()).then(|| {
        Failure::new(
            format!(
                "other owners' overrides remain. {}",
                describe_all(&remaining)
            ),
            "each owner ends its own; `--force` ends all",
        )
    })
}

fn describe_all(entries: &[OverrideEntry]) -> String {
    let mut sentences: Vec<_> = entries.iter().take(MAX_NAMED).map(describe).collect();
    if entries.len() > MAX_NAMED {
        sentences.push(format!("`chinthe status` has all {}", entries.len()));
    }
    sentences.join(". ")
}

fn describe(entry: &OverrideEntry) -> String {
    format!(
        "`{}` has {} {}{}, set at {:.0} by {} on `{}`{}",
        target_text(&entry.target),
        if entry.target.is_client() {
            "a block".into()
        } else {
            entry.setting.to_string()
        },
        (entry.expires).map_or_else(|| "without an end".into(), |at| format!("until {at:.0}")),
        list(
            " from the owner ",
            entry.owner.iter().map(|one| format!("`{one}`")),
            ""
        ),
        entry.since,
        entry.author.as_deref().unwrap_or("an operator"),
        entry.by,
        list(": ", &entry.reason, ""),
    )
}
