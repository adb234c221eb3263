//! What *replicate* needs from a table.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use chinthe_core::{MemberId, Time};

/// A table with its rule for merging. That rule has to give the same result in any order, also with
/// repeated rows, and has to bound the table's size.
pub trait Table {
    /// Describes the rows that a node has, in a few kilobytes.
    type Summary: Serialize + DeserializeOwned;
    /// Some rows on their way to another node.
    type Rows: Serialize + DeserializeOwned;

    /// A new fingerprint is published when it has lasted for this time. Each publication makes all nodes
    /// read the directory, so a table that pushes its rows can afford to wait.
    const SETTLING_TIME: Duration;
    /// Whether two tables are equal after each has merged the other. If not, a difference that outlasts
    /// a fetch is no problem.
    const BECOMES_EQUAL: bool;

    /// Equal on two nodes if they have no rows for each other. It is read often, so it has to be cheap.
    fn fingerprint(&self) -> u64;

    /// This node's side of a fetch.
    fn summary(&self) -> Self::Summary;

    /// The rows that a node with this `summary` may lack.
    fn rows_missing_from(&self, summary: &Self::Summary, now: Time) -> Self::Rows;

    /// Merges rows that the node `from` has read at some time in `made`, on this node's clock. That is
    /// close to the range's end, unless they have waited in a queue.
    fn merge(&mut self, from: MemberId, rows: Self::Rows, made: RangeInclusive<Time>) -> Merged;

    /// Whether [`take_news`](Self::take_news) has rows.
    fn has_news(&self) -> bool {
        false
    }

    /// The next of this node's own new rows, which all nodes get at once, without a reply. They have to
    /// fit into one message of 64 KiB.
    fn take_news(&mut self, _now: Time) -> Option<Self::Rows> {
        None
    }
}

/// The result of [`Table::merge`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Merged {
    /// The table has taken the rows, or didn't need them.
    Whole,
    /// The table can't take the rows, for example because earlier ones are missing. A fetch follows.
    Incomplete,
}

/// The table without rows, for a node that writes no events.
impl Table for () {
    type Summary = ();
    type Rows = ();

    const SETTLING_TIME: Duration = Duration::ZERO;
    const BECOMES_EQUAL: bool = true;

    fn fingerprint(&self) -> u64 {
        0
    }

    fn summary(&self) {}

    fn rows_missing_from(&self, (): &(), _: Time) {}

    fn merge(&mut self, _: MemberId, (): (), _: RangeInclusive<Time>) -> Merged {
        Merged::Whole
    }
}
