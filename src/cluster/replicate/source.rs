//! How one other node's table compares with this node's, and when to fetch from it.
//!
//! | the other node | the next fetch |
//! |---|---|
//! | has shown that it has more, by a question or by a push with a gap | now |
//! | publishes another fingerprint, whose rows this node has not fetched | now |
//! | publishes another fingerprint, although this node has fetched its rows | after [`RETRY_INTERVAL`] |
//! | publishes this node's fingerprint, or none | none |
//!
//! Only one fetch from a node runs at a time, and [`FAILURE_PAUSE`] follows a failed one.

use std::time::Duration;

use chinthe_core::Time;

/// The pause after a failed fetch.
const FAILURE_PAUSE: Duration = Duration::from_millis(500);
/// A fetch is repeated at this interval while it has changed neither table, and they still differ.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A difference is a problem if neither table has changed for this time.
const LASTING_DIFFERENCE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Default)]
pub(super) struct Source {
    /// The fingerprint that the node publishes.
    published: Option<u64>,
    /// The published fingerprint whose rows this node has.
    covered: Option<u64>,
    /// This node's fingerprint and the published one if they differ, and since when both are unchanged.
    difference: Option<((u64, u64), Time)>,
    fetching: Option<Fetch>,
    /// When the last fetch ended.
    pub(super) tried_at: Time,
    has_failed: bool,
    /// The node has rows that this one lacks, whatever its fingerprint is.
    pub(super) has_more: bool,
}

/// What the source had when a running fetch began.
#[derive(Debug, Clone, Copy, Default)]
struct Fetch {
    began_at: Time,
    published: Option<u64>,
    had_more: bool,
}

impl Source {
    pub(super) fn compare(&mut self, own: u64, published: Option<u64>, now: Time) {
        self.published = published;
        let pair = published
            .filter(|theirs| *theirs != own)
            .map(|theirs| (own, theirs));
        if self.difference.map(|(known, _)| known) != pair {
            self.difference = pair.map(|pair| (pair, now));
        }
        if published == Some(own) {
            self.covered = published;
        }
    }

    pub(super) fn is_equal(&self) -> bool {
        self.published.is_some() && self.difference.is_none()
    }

    /// Whether this node has ever had all rows of the other.
    pub(super) fn has_been_covered(&self) -> bool {
        self.covered.is_some()
    }

    /// `None` if there is nothing to fetch.
    pub(super) fn fetch_at(&self) -> Option<Time> {
        if self.fetching.is_some() {
            return None;
        }
        let earliest = if self.has_failed {
            self.tried_at + FAILURE_PAUSE
        } else {
            Time::ZERO
        };
        match self.difference {
            _ if self.has_more => Some(earliest),
            Some(_) if self.covered != self.published => Some(earliest),
            Some((_, since)) => Some(since.max(self.tried_at) + RETRY_INTERVAL),
            None => None,
        }
    }

    pub(super) fn fetching_since(&self) -> Option<Time> {
        self.fetching.map(|fetch| fetch.began_at)
    }

    pub(super) fn begin_fetch(&mut self, now: Time) {
        self.fetching = Some(Fetch {
            began_at: now,
            published: self.published,
            had_more: std::mem::take(&mut self.has_more),
        });
    }

    pub(super) fn end_fetch(&mut self, is_whole: bool, now: Time) {
        let fetch = self.fetching.take().unwrap_or_default();
        (self.tried_at, self.has_failed) = (now, !is_whole);
        if is_whole {
            self.covered = fetch.published.or(self.covered);
        } else {
            self.has_more |= fetch.had_more;
        }
    }

    /// The fetches every [`RETRY_INTERVAL`] let the caller notice this without a deadline of its own.
    pub(super) fn keeps_differing(&self, becomes_equal: bool, now: Time) -> bool {
        let lasts = |(_, since): (_, Time)| now.since(since) >= LASTING_DIFFERENCE;
        self.difference.is_some_and(lasts) && (becomes_equal || self.has_failed)
    }
}
