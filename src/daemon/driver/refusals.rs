//! The sentences for a command that the core refuses, and for the overrides that an end leaves.

use crate::setup::Node;
use chinthe_config::Failure;
use chinthe_core::{
    CommandRefusal, Core, MAX_CLUSTER_ADDRESSES, MAX_GROUP_ADDRESSES, OverrideCommand,
    OverrideTarget, OverrideValue, SwitchRefusal, TargetedOverride, Time,
};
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
        CommandRefusal::GroupIsFull => {
            return OverrideRefused::NotAdmitted(format!(
                "the backend has the maximum number of addresses, {MAX_GROUP_ADDRESSES}; remove one, or use another backend"
            ));
        }
        CommandRefusal::TooManyAddresses => {
            return OverrideRefused::NotAdmitted(format!(
                "the backends have the maximum number of addresses, {MAX_CLUSTER_ADDRESSES} in all; remove one"
            ));
        }
        CommandRefusal::Switch(why) => return refuse_switch(*why, &command.target),
        CommandRefusal::DrainsWriter { service, backend } => {
            return OverrideRefused::Impossible {
                reason: format!(
                    "`{service}/{backend}` is the writer, and its open connections would stay beside those of the next one; first run `chinthe switch {service}/BACKEND` with another backend"
                ),
                may_pass: false,
            };
        }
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
            "this would leave `{service}` with {}, and its `min_backends` is {needed}",
            servers_text(*left)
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

fn refuse_switch(why: SwitchRefusal, target: &OverrideTarget) -> OverrideRefused {
    let cause = match why {
        SwitchRefusal::NotSingle => "its service doesn't have `balance = \"single\"`",
        SwitchRefusal::NoMajority => "this node has no majority",
        SwitchRefusal::Starting => "this node is still starting",
        SwitchRefusal::OutOfService => {
            "it is drained, is in maintenance or has the weight 0; `chinthe ready` and `chinthe weight` end that"
        }
        SwitchRefusal::Unchecked => "it is not up yet",
        SwitchRefusal::Down => "it doesn't pass its health check; `chinthe status` has the reason",
    };
    OverrideRefused::Impossible {
        reason: format!("`{}` can't become the writer: {cause}", target_text(target)),
        may_pass: matches!(why, SwitchRefusal::Starting | SwitchRefusal::Unchecked),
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

/// The warnings before a `remove`, which nothing refuses, because that server is going anyway.
pub(super) fn warn_of_removal(
    command: &OverrideCommand,
    core: &Core,
    node: &Node,
    now: Time,
) -> Vec<Failure> {
    let mut warnings = Vec::new();
    if command.values != [OverrideValue::Registered(false)] {
        return warnings;
    }
    if let OverrideTarget::Address {
        service,
        backend,
        address,
    } = &command.target
        && (core.overrides().registered(service, backend)).all(|(known, _)| known != *address)
    {
        warnings.push(Failure::new(
            format!("`{service}/{backend}` did not have {address}"),
            "it was removed before, or has another group or address; `chinthe status` lists them",
        ));
    }
    if let Err(CommandRefusal::TooFewServers {
        service,
        left,
        needed,
        ..
    }) = core.check_min_backends(command, now)
    {
        warnings.push(Failure::new(
            format!(
                "`{service}` has {} left, and its `min_backends` is {needed}",
                servers_text(left)
            ),
            "add another server; `chinthe status` shows those that are not usable",
        ));
    }
    let mut ending = core.overrides().ending_with(&command.target, now);
    ending.retain(|(_, entry)| {
        entry
            .owner
            .as_ref()
            .is_some_and(|owner| *owner != command.owner)
    });
    let shown = |found| override_entry(found, core.roster(), &node.identity);
    let foreign: Vec<_> = ending.into_iter().map(shown).collect();
    if !foreign.is_empty() {
        warnings.push(Failure::new(
            format!(
                "other owners' overrides end with the address. {}",
                describe_all(&foreign)
            ),
            "if the address is added again, it gets clients",
        ));
    }
    warnings
}

fn servers_text(count: usize) -> String {
    format!("{count} usable server{}", if count == 1 { "" } else { "s" })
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
