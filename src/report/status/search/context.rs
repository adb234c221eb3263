//! The state of one search for problems.

use crate::status::problems::Problem;
use crate::status::snapshot::Snapshot;
use crate::status::traffic::TrafficWatch;
use chinthe_proxy::Counters;

/// What a search reads, and what it has found so far.
pub(super) struct Search<'a> {
    pub(super) snapshot: &'a Snapshot,
    pub(super) traffic: &'a TrafficWatch,
    pub(super) counters: &'a Counters,
    pub(super) found: Vec<Problem>,
}
