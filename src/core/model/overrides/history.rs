//! Which overrides a table has ever had: the version vector of an observed-remove set.
//!
//! It has a range of stamps for each daemon that has taken commands, not one time for each node. A node
//! can lose its last command in a power cut after another node has got it. Its next daemon must not
//! claim to have had that command, because the other node would then remove it as ended.

use serde::{Deserialize, Serialize};

use super::OverrideStamp;
use crate::model::MemberId;

/// Beyond this many ranges, the oldest ones are joined.
const MAX_RANGES: usize = 150;

/// Which overrides a table has ever had. All times are those of stamps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverrideHistory {
    /// A writer with a first and a last time, in ascending order. The table has had all overrides in
    /// these ranges, or later ones that replace them.
    seen: Vec<(MemberId, u64, u64)>,
    /// All ends that a node has evicted are from before this time. A later override is never removed.
    evicted_before: u64,
}

impl OverrideHistory {
    /// Whether the table has had this override, or a later one that replaces it.
    pub fn has_seen(&self, stamp: OverrideStamp) -> bool {
        self.seen.iter().any(|(writer, first, last)| {
            *writer == stamp.writer && (*first..=*last).contains(&stamp.milliseconds)
        })
    }

    /// Whether this override has ended, given that the table lacks it.
    pub(super) fn has_evicted(&self, stamp: OverrideStamp) -> bool {
        stamp.milliseconds < self.evicted_before && self.has_seen(stamp)
    }

    /// All ends that any node has evicted are from before this time.
    pub fn evicted_before(&self) -> u64 {
        self.evicted_before
    }

    /// The latest time in the history.
    pub fn latest(&self) -> u64 {
        let lasts = self.seen.iter().map(|(_, _, last)| *last);
        lasts.fold(self.evicted_before.saturating_sub(1), u64::max)
    }

    /// Records that the table has had all overrides of one writer from the time `first` up to `last`.
    pub(crate) fn record_seen(&mut self, first: u64, last: OverrideStamp) {
        self.seen.push((last.writer, first, last.milliseconds));
        self.join_ranges();
    }

    pub(super) fn record_eviction(&mut self, stamp: OverrideStamp) {
        self.evicted_before = self
            .evicted_before
            .max(stamp.milliseconds.saturating_add(1));
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.seen.extend(other.seen.iter().take(MAX_RANGES));
        self.evicted_before = self.evicted_before.max(other.evicted_before);
        self.join_ranges();
    }

    fn join_ranges(&mut self) {
        self.seen.sort_unstable();
        self.seen.dedup_by(|next, range| {
            let overlaps = next.0 == range.0 && next.1 <= range.2;
            if overlaps {
                range.2 = range.2.max(next.2);
            }
            overlaps
        });
        while self.seen.len() > MAX_RANGES {
            let oldest = (0..self.seen.len()).min_by_key(|index| self.seen[*index].2);
            let index = oldest.expect("there are ranges");
            let (writer, first, _) = self.seen.remove(index);
            if let Some(next) = self.seen.get_mut(index).filter(|next| next.0 == writer) {
                next.1 = first;
            }
        }
    }
}
