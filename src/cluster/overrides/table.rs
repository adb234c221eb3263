//! The overrides as a replicated table. The core has the rule for merging, so this is a copy of the
//! core's table, and a merge yields inputs for the core.
//!
//! The entries are divided into buckets by their target, and the summary has a hash for each bucket. So
//! a command costs a 256th of the table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::validity::{is_valid_history, is_valid_override};
use crate::replicate::{Merged, Table};
use chinthe_core::{
    Input, MemberId, Override, OverrideHistory, OverrideStamp, OverrideTarget, Overrides,
    PortableOverride, Time, splitmix64,
};
use chinthe_wire::text_hash;

type Bucket = u8;

/// The rows say how long each timed override has left, so no wall clock matters.
const NO_WALL_CLOCK: u64 = 0;

#[derive(Debug, Clone, Default)]
pub(crate) struct OverrideTable {
    overrides: Arc<Overrides>,
    /// The bucket of each entry, in their order.
    buckets: Vec<Bucket>,
    /// The sum of the entries' hashes, for each bucket that has entries.
    hashes: BTreeMap<Bucket, u64>,
    /// What the merges have yielded.
    pub(crate) inputs: Vec<Input>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct OverrideRows {
    /// The buckets that differ.
    buckets: BTreeSet<Bucket>,
    /// All entries of these buckets.
    overrides: Vec<PortableOverride>,
    history: OverrideHistory,
}

impl OverrideTable {
    /// Takes over the core's present table.
    pub(crate) fn replace(&mut self, overrides: &Arc<Overrides>) {
        if Arc::ptr_eq(&self.overrides, overrides) {
            return;
        }
        self.overrides = Arc::clone(overrides);
        (self.buckets, self.hashes) = Default::default();
        for (target, entry) in overrides.rows() {
            let of_target = hash_of_target(target);
            // An exact expiry replaces an estimated one, so these two have to differ.
            let parts = [
                entry.stamp.milliseconds,
                entry.stamp.writer.0,
                entry.is_expiry_estimated.into(),
                (entry.owner.as_ref()).map_or(0, |owner| text_hash(&owner.to_string())),
            ];
            let bucket = of_target as Bucket;
            let sum = self.hashes.entry(bucket).or_default();
            *sum = sum.wrapping_add(parts.into_iter().fold(of_target, mix));
            self.buckets.push(bucket);
        }
    }

    /// Whether the core applies this command, or a later one that replaces it.
    pub(crate) fn applies(&self, command: OverrideStamp) -> bool {
        self.overrides.has_taken(command)
    }

    pub(crate) fn history(&self) -> &OverrideHistory {
        self.overrides.history()
    }

    fn entries_where(
        &self,
        is_selected: impl Fn(&Bucket) -> bool,
    ) -> impl Iterator<Item = (&OverrideTarget, &Override)> {
        let entries = self.buckets.iter().zip(self.overrides.rows());
        entries.filter_map(move |(bucket, entry)| is_selected(bucket).then_some(entry))
    }
}

/// Each command has all rows hashed again, and most are addresses. So those take a short way.
fn hash_of_target(target: &OverrideTarget) -> u64 {
    let OverrideTarget::Address {
        service,
        backend,
        address,
    } = target
    else {
        return text_hash(&serde_json::to_string(target).unwrap_or_default());
    };
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let names = service.bytes().chain([b'/']).chain(backend.bytes());
    let numbers = [(ip >> 64) as u64, ip as u64, address.port().into()];
    names.map(u64::from).chain(numbers).fold(0, mix)
}

fn mix(hash: u64, part: u64) -> u64 {
    splitmix64(hash ^ part)
}

impl Table for OverrideTable {
    type Summary = BTreeMap<Bucket, u64>;
    type Rows = OverrideRows;

    const SETTLING_TIME: Duration = Duration::ZERO;
    const BECOMES_EQUAL: bool = true;

    fn fingerprint(&self) -> u64 {
        let hashes = self.hashes.values().copied();
        hashes.fold(self.history().evicted_before(), mix)
    }

    fn summary(&self) -> Self::Summary {
        self.hashes.clone()
    }

    fn rows_missing_from(&self, summary: &Self::Summary, now: Time) -> OverrideRows {
        let differs = |bucket: &Bucket| self.hashes.get(bucket) != summary.get(bucket);
        let copy = |(target, entry)| PortableOverride::new(target, entry, now, NO_WALL_CLOCK);
        OverrideRows {
            buckets: (0..=Bucket::MAX).filter(differs).collect(),
            overrides: self.entries_where(differs).map(copy).collect(),
            history: self.history().clone(),
        }
    }

    fn merge(&mut self, _: MemberId, rows: OverrideRows, made: RangeInclusive<Time>) -> Merged {
        if !is_valid_history(&rows.history) {
            return Merged::Incomplete;
        }
        // The other node has the entries of the equal buckets, too.
        let shared = self.entries_where(|bucket| !rows.buckets.contains(bucket));
        let mut stamps: BTreeSet<_> = shared.map(|(_, entry)| entry.stamp).collect();
        for copy in rows.overrides {
            if is_valid_override(&copy.target, &copy.entry) {
                stamps.insert(copy.entry.stamp);
                let (target, entry) = copy.resume(*made.end(), NO_WALL_CLOCK, true);
                self.inputs.push(Input::Override { target, entry });
            }
        }
        let history = rows.history;
        self.inputs.push(Input::OverrideTable { history, stamps });
        Merged::Whole
    }
}
