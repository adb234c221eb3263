//! The table of overrides in gossip: a key `ov/N` for each entry, and a summary.
//!
//! Gossip can deliver a large table in parts. The summary has a digest of all entries, by which a
//! reader knows that it has the whole table. Only then does the summary's history count.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::encoding::{parse_json_value, to_escaped_json, values_with_prefix};
use crate::cluster::clock_offsets::ClusterClocks;
use chinthe_core::{
    Input, MemberId, Override, OverrideHistory, OverrideKind, OverrideStamp, OverrideTarget,
    OverrideValue, Overrides, PortableOverride, Time,
};
use chinthe_report::admin::{
    MAX_DURATION, MAX_REASON, parse_backend, parse_client, parse_node, parse_vip, target_text,
};
use chinthe_wire::text_hash;

const ENTRY: &str = "ov/";
const SUMMARY: &str = "ovs";

/// The end of the year 9999, in milliseconds since the epoch. An override with a later timestamp is
/// ignored, because no newer override could ever replace it.
const LATEST_STAMP: u64 = 253_402_300_799_999;

type Values = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
struct Summary {
    /// The sum of the hashes of all values `ov/N`.
    digest: u64,
    history: OverrideHistory,
}

/// The overrides that this node has published.
#[derive(Default)]
pub(crate) struct OverridePublisher {
    table: Slots,
}

/// The published entries, each with the number N of its key. An entry keeps its number, so that gossip
/// sends only the one that has changed.
#[derive(Default)]
struct Slots(BTreeMap<(OverrideTarget, OverrideKind), Slot>);

struct Slot {
    number: usize,
    entry: Override,
    hash: u64,
}

impl OverridePublisher {
    /// The keys that have changed since the last call, with their values. `wall_clock` is the same
    /// moment as `now`.
    pub(crate) fn changes(
        &mut self,
        overrides: &Overrides,
        now: Time,
        wall_clock: u64,
    ) -> Vec<(String, String)> {
        let mut values = self.table.assign(ENTRY, overrides.iter(), |target, entry| {
            to_escaped_json(&PortableOverride::new(target, entry, now, wall_clock))
        });
        let summary = Summary {
            digest: (self.table.0.values()).fold(0, |sum, slot| slot.hash.wrapping_add(sum)),
            history: overrides.history().clone(),
        };
        values.push((SUMMARY.to_owned(), to_escaped_json(&summary)));
        values
    }

    /// Makes the next [`changes`](Self::changes) include the timed overrides, whose values refer to the
    /// wall clock.
    pub(crate) fn handle_clock_step(&mut self) {
        for slot in self.table.0.values_mut() {
            slot.entry.expires_at = None;
        }
    }
}

impl Slots {
    /// Replaces the entries. Returns the keys that change, with an empty value for each free one.
    fn assign<'a>(
        &mut self,
        prefix: &str,
        entries: impl Iterator<Item = (&'a OverrideTarget, &'a Override)>,
        encode: impl Fn(&OverrideTarget, &Override) -> String,
    ) -> Vec<(String, String)> {
        let mut before = std::mem::take(&mut self.0);
        let mut changed = Vec::new();
        for (target, entry) in entries {
            let id = (target.clone(), entry.value.kind());
            match before.get(&id) {
                Some(slot) if slot.entry == *entry => self.0.extend(before.remove_entry(&id)),
                _ => changed.push((id, entry.clone())),
            }
        }
        let mut values: BTreeMap<_, _> =
            (before.values().map(|slot| (slot.number, String::new()))).collect();
        let mut used: Vec<usize> = self.0.values().map(|slot| slot.number).collect();
        used.sort_unstable();
        let free = (0..).filter(|number| used.binary_search(number).is_err());
        for ((id, entry), number) in changed.into_iter().zip(free) {
            let value = encode(&id.0, &entry);
            let hash = text_hash(&value);
            values.insert(number, value);
            self.0.insert(
                id,
                Slot {
                    number,
                    entry,
                    hash,
                },
            );
        }
        let values = values.into_iter();
        values
            .map(|(number, value)| (format!("{prefix}{number}"), value))
            .collect()
    }
}

/// Reads the overrides of one member. It remembers what it has read, so that a change costs little
/// also in a large table.
#[derive(Debug, Clone, Default)]
pub(crate) struct OverrideReader {
    values: Arc<Values>,
    /// The offset of the member's clock was known, so the expiry times are exact.
    knew_clock: bool,
    /// The hash of each value `ov/N`, and its stamp if it is valid.
    entries: BTreeMap<String, (u64, Option<OverrideStamp>)>,
    is_whole: bool,
    /// The whole table has arrived at some time.
    pub(crate) has_been_whole: bool,
}

impl OverrideReader {
    /// The inputs for the core that follow from what has changed in the `values` of `member`.
    pub(crate) fn read(
        &mut self,
        member: MemberId,
        values: &Arc<Values>,
        clocks: ClusterClocks<'_>,
    ) -> Vec<Input> {
        let ahead = clocks.ahead.get(&member).copied();
        if ahead.is_some() && !self.knew_clock {
            *self = Self {
                knew_clock: true,
                ..Self::default()
            };
        }
        let has_same_table = self.is_whole && self.values.get(SUMMARY) == values.get(SUMMARY);
        if has_same_table || Arc::ptr_eq(&self.values, values) {
            return Vec::new();
        }
        let before = std::mem::replace(&mut self.values, Arc::clone(values));
        let is_changed = |key: &String, value: &String| before.get(key) != Some(value);
        let mut overrides = Vec::new();
        let wall_clock = clocks.wall.saturating_add_signed(ahead.unwrap_or(0));
        self.entries
            .retain(|key, _| values.get(key).is_some_and(|value| !value.is_empty()));
        for (key, value) in values_with_prefix(values, ENTRY) {
            if is_changed(key, value) {
                let parsed = (serde_json::from_str::<PortableOverride>(value).ok())
                    .filter(|copy| is_valid_override(&copy.target, &copy.entry));
                let stamp = parsed.as_ref().map(|copy| copy.entry.stamp);
                self.entries.insert(key.clone(), (text_hash(value), stamp));
                overrides.extend(
                    parsed.map(|copy| copy.resume(clocks.now, wall_clock, ahead.is_some())),
                );
            }
        }
        let overrides = overrides.into_iter();
        let inputs = overrides.map(|(target, entry)| Input::Override { target, entry });
        inputs.chain(self.whole_table(member)).collect()
    }

    fn whole_table(&mut self, member: MemberId) -> Option<Input> {
        let digest = (self.entries.values()).fold(0, |sum, (hash, _)| hash.wrapping_add(sum));
        let summary = parse_json_value::<Summary>(&self.values, SUMMARY)
            .filter(|summary| summary.digest == digest && is_valid_history(&summary.history));
        self.is_whole = summary.is_some();
        self.has_been_whole |= self.is_whole;
        Some(Input::OverrideTable {
            member,
            history: summary?.history,
            stamps: self
                .entries
                .values()
                .filter_map(|(_, stamp)| *stamp)
                .collect(),
        })
    }
}

/// Whether a newer override can follow all that this history has seen.
pub(crate) fn is_valid_history(history: &OverrideHistory) -> bool {
    history.latest() < LATEST_STAMP
}

/// Whether an operator could have set this override: the target's name is valid, the value suits that
/// kind of target, and timestamp and texts are in range.
pub(crate) fn is_valid_override(target: &OverrideTarget, entry: &Override) -> bool {
    let parsed = match (target, entry.value) {
        (OverrideTarget::Vip { vip }, OverrideValue::Holder(_)) => parse_vip(vip).ok(),
        (OverrideTarget::Node { node }, OverrideValue::State(_)) => parse_node(node).ok(),
        (OverrideTarget::Client { network, service }, OverrideValue::Blocked(_)) => {
            parse_client(&network.to_string(), service.as_deref()).ok()
        }
        (_, OverrideValue::State(_) | OverrideValue::Weight(None | Some(..=256))) => {
            parse_backend(&target_text(target)).ok()
        }
        _ => None,
    };
    parsed.as_ref() == Some(target)
        && entry.stamp.milliseconds < LATEST_STAMP
        && entry.close_after.is_none_or(|time| time <= MAX_DURATION)
        && entry.author.len().max(entry.reason.len()) <= MAX_REASON
}

#[cfg(test)]
mod tests;
