//! The operators' overrides in the status and in the API.

use jiff::Timestamp;
use strum::VariantArray;

use super::members::timestamp_from_unix_ms;
use crate::admin::{OverrideEntry, OverrideList, OverrideSetting, target_text};
use crate::status::{self, Snapshot, member_name};
use chinthe_config::{Identity, duration_text};
use chinthe_core::{
    Core, Override, OverrideKind, OverrideTarget, OverrideValue, Overrides, Roster, Time,
};

/// The overrides that have an effect, or whose target only another node's file has.
pub(super) fn override_statuses(snapshot: &Snapshot) -> Vec<status::Override> {
    let Snapshot {
        core, node, now, ..
    } = snapshot;
    let all = &core.overrides.all;
    let mut in_force: Vec<_> = all
        .iter()
        .filter(|(_, entry)| entry.is_in_force(*now))
        .collect();
    in_force.retain(|(target, entry)| match target {
        _ if core.overrides.unknown_targets.contains(*target) => true,
        OverrideTarget::Everywhere { backend } => {
            let exceptions = all.services_excepted_from(target, entry);
            exceptions.is_empty()
                || node.config.services.iter().any(|service| {
                    service.backends.iter().any(|known| known.name == *backend)
                        && !exceptions.contains(&service.name.as_str())
                })
        }
        OverrideTarget::Vip { vip } => node
            .config
            .vips
            .iter()
            .any(|known| known.elected_as() == vip),
        OverrideTarget::Backend { .. }
        | OverrideTarget::Address { .. }
        | OverrideTarget::Client { .. }
        | OverrideTarget::Node { .. } => true,
        OverrideTarget::Writer { .. } => false,
    });
    let entries = in_force.into_iter();
    entries
        .map(|found| {
            let mut shown =
                override_status(override_entry(found, &core.cluster.roster, &node.identity));
            if shown.is_block {
                shown.setting += &status::list(
                    ", except in ",
                    all.services_excepted_from(found.0, found.1),
                    ", ",
                );
            }
            shown
        })
        .collect()
}

/// The document of `/api/v1/administration`: every operator override that has not expired.
pub fn list_overrides(
    overrides: &Overrides,
    roster: &Roster,
    identity: &Identity,
    now: Time,
) -> OverrideList {
    list_unexpired(overrides.iter(), roster, identity, now)
}

/// The overrides that apply to `target`, for the reply to a command. For a kind without any, the list has
/// the latest end.
pub fn overrides_of_target(
    core: &Core,
    identity: &Identity,
    target: &OverrideTarget,
    is_registration: bool,
    now: Time,
) -> OverrideList {
    let (overrides, roster) = (core.overrides(), core.roster());
    let of_kind = |kind: &OverrideKind| {
        let mut applying = overrides.applying_in(&core.settings().services, target, *kind, now);
        if applying.is_empty() {
            let latest = overrides.latest(target, *kind);
            applying.extend(latest.filter(|(_, entry)| entry.value.is_default()));
        }
        applying
    };
    let kinds = OverrideKind::VARIANTS
        .iter()
        .filter(|kind| is_registration || **kind != OverrideKind::Registered);
    let mut found: Vec<_> = kinds.flat_map(of_kind).collect();
    // The reply to `add` and `remove` has only the overrides that matter to that server.
    found.retain(|(_, entry)| {
        !is_registration || entry.is_in_force(now) || entry.value.kind() == OverrideKind::Registered
    });
    found.sort_by_key(|(target, _)| *target);
    list_unexpired(found.into_iter(), roster, identity, now)
}

fn list_unexpired<'a>(
    overrides: impl Iterator<Item = (&'a OverrideTarget, &'a Override)>,
    roster: &Roster,
    identity: &Identity,
    now: Time,
) -> OverrideList {
    let unexpired = overrides.filter(|(_, entry)| {
        !entry.is_tombstone() && entry.expires_at.is_none_or(|ends| now < ends)
    });
    let entries = unexpired.map(|found| override_entry(found, roster, identity));
    OverrideList {
        entries: entries.collect(),
    }
}

/// An override with names instead of ids.
pub fn override_entry(
    (target, entry): (&OverrideTarget, &Override),
    roster: &Roster,
    identity: &Identity,
) -> OverrideEntry {
    let text = |text: &String| (!text.is_empty()).then(|| text.clone());
    OverrideEntry {
        target: target.clone(),
        setting: match entry.value {
            OverrideValue::State(state) => OverrideSetting::State(state),
            OverrideValue::Weight(weight) => OverrideSetting::Weight(weight),
            OverrideValue::Holder(holder) => {
                OverrideSetting::Holder(holder.map(|id| member_name(roster, identity, id)))
            }
            OverrideValue::Blocked(blocked) => OverrideSetting::Blocked(blocked),
            OverrideValue::Registered(is_added) => OverrideSetting::Registered(is_added),
            OverrideValue::Writer(choice) => OverrideSetting::Writer(choice.is_some()),
            OverrideValue::Stale(_) => OverrideSetting::Writer(false),
        },
        // Another node's clock can be so wrong that the time is out of range.
        since: timestamp_from_unix_ms(entry.stamp.milliseconds).unwrap_or(Timestamp::MAX),
        expires: entry
            .expires_unix_ms
            .map(|ms| timestamp_from_unix_ms(ms).unwrap_or(Timestamp::MAX)),
        close_after: entry.close_after.map(duration_text),
        by: member_name(roster, identity, entry.stamp.writer),
        owner: entry.owner.as_ref().map(ToString::to_string),
        author: text(&entry.author),
        reason: text(&entry.reason),
    }
}

fn override_status(entry: OverrideEntry) -> status::Override {
    let setting = match &entry.setting {
        OverrideSetting::Holder(Some(node)) => format!("moved to {node}"),
        _ => entry.setting_text(),
    };
    status::Override {
        target: target_text(&entry.target),
        is_block: entry.target.is_client(),
        service: entry.target.service().map(str::to_owned),
        setting,
        until: entry.expires,
        by: entry.by,
        owner: entry.owner,
        author: entry.author,
        reason: entry.reason,
    }
}
