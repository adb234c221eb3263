//! The overrides that a node exchanges with version 0.7.0 during a rolling upgrade, as keys `adm/N`.
//!
//! That version reads 256 keys of a member, applies 100 overrides, and confirms none.

use std::cmp::Reverse;
use std::time::Duration;

use super::{Values, is_valid_override};
use crate::cluster::clock_offsets::ClusterClocks;
use crate::cluster::gossip_keys::encoding::to_ascii_json;
use chinthe_core::{Override, OverrideTarget, OverrideValue, Overrides, Time};
use chinthe_peers::gossip::STATE;

pub(super) const ENTRY: &str = "adm/";
const MAX_OVERRIDES_IN_0_7: usize = 100;
/// Version 0.7.0 gets only the oldest weights, so that it has room for a drain.
pub(crate) const MAX_WEIGHTS_IN_0_7: usize = 80;

/// Whether these are the values of a running node of version 0.7.0.
pub(crate) fn has_version_0_7(values: &Values) -> bool {
    values.get(STATE).is_some_and(|state| state == "up")
}

pub(crate) fn is_known_to_0_7(target: &OverrideTarget) -> bool {
    !matches!(
        target,
        OverrideTarget::Address { .. } | OverrideTarget::Client { .. }
    )
}

/// The overrides in force, and then the latest ends.
pub(super) fn select(
    overrides: &Overrides,
    now: Time,
) -> impl Iterator<Item = (&OverrideTarget, &Override)> {
    let mut entries: Vec<_> = overrides.iter().collect();
    entries.retain(|(target, _)| is_known_to_0_7(target));
    entries.sort_by_key(|(_, entry)| entry.stamp);
    let mut weights = 0;
    entries.retain(|(_, entry)| {
        let is_weight = matches!(entry.value, OverrideValue::Weight(_)) && entry.is_in_force(now);
        weights += usize::from(is_weight);
        !is_weight || weights <= MAX_WEIGHTS_IN_0_7
    });
    entries.sort_by_key(|(_, entry)| (!entry.is_in_force(now), Reverse(entry.stamp)));
    entries.into_iter().take(MAX_OVERRIDES_IN_0_7)
}

pub(super) fn encode(target: &OverrideTarget, entry: &Override) -> String {
    let plain = Override {
        expires_unix_ms: entry.expires_unix_ms,
        ..Override::new(entry.value, entry.stamp)
    };
    to_ascii_json(&(target, plain))
}

pub(super) fn parse(value: &str, clocks: ClusterClocks<'_>) -> Option<(OverrideTarget, Override)> {
    let (target, mut entry): (_, Override) = serde_json::from_str(value).ok()?;
    // The expiry is a time on the wall clock of the node where the operator set the override.
    let ahead = clocks.ahead.get(&entry.stamp.writer);
    let wall = clocks
        .wall
        .saturating_add_signed(ahead.copied().unwrap_or(0));
    if let Some(at) = entry.expires_unix_ms {
        entry.expires_at = Some(clocks.now + Duration::from_millis(at.saturating_sub(wall)));
        entry.is_expiry_estimated = ahead.is_none();
    }
    is_valid_override(&target, &entry).then_some((target, entry))
}
