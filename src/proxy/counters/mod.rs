//! Counters of connections and bytes. Each worker has its own; a reader adds them up.

pub(crate) mod by_variant;
pub(crate) mod totals;
pub(crate) mod worker;
