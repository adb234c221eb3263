//! Numbers of open connections that all workers change.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use crate::model::reply_times::SharedReplyTimes;
use crate::model::unanswered::SharedUnansweredStreak;
use chinthe_model::{BackendShare, PoolTarget};

/// A number of connections over all workers, such as those of one service.
#[derive(Debug, Default)]
pub(crate) struct Load(AtomicUsize);

impl Load {
    pub(crate) fn open(&self) -> usize {
        self.0.load(SeqCst)
    }

    pub(crate) fn add_one(&self) {
        self.0.fetch_add(1, SeqCst);
    }

    /// Counts one more connection. False if another worker has changed the number from `open`.
    pub(crate) fn add_one_to(&self, open: usize) -> bool {
        self.0
            .compare_exchange(open, open + 1, SeqCst, SeqCst)
            .is_ok()
    }

    /// Counts one more connection. False if there are `limit` already.
    pub(crate) fn add_one_below(&self, limit: usize) -> bool {
        let next = |open| (open < limit).then_some(open + 1);
        self.0.fetch_update(SeqCst, SeqCst, next).is_ok()
    }

    /// Returns the number before the change.
    pub(crate) fn remove_one(&self) -> usize {
        self.0.fetch_sub(1, SeqCst)
    }
}

/// The connections to one address of a backend, and this proxy's [`BackendShare`] of it.
#[derive(Debug)]
pub(crate) struct TargetLoad {
    pub(crate) connections: Load,
    /// The connections that were established.
    pub(crate) total: Load,
    pub(crate) unanswered_streak: SharedUnansweredStreak,
    pub(crate) reply_times: SharedReplyTimes,
    places: AtomicUsize,
    elsewhere: AtomicUsize,
    draining: AtomicUsize,
}

/// A proxy that gets no shares has each limit to itself.
impl Default for TargetLoad {
    fn default() -> Self {
        Self {
            connections: Load::default(),
            total: Load::default(),
            unanswered_streak: SharedUnansweredStreak::default(),
            reply_times: SharedReplyTimes::default(),
            places: usize::MAX.into(),
            elsewhere: 0.into(),
            draining: 0.into(),
        }
    }
}

impl TargetLoad {
    pub(crate) fn open(&self) -> usize {
        self.connections.open()
    }

    /// Returns whether the share has grown.
    pub(crate) fn set_share(&self, share: BackendShare) -> bool {
        self.elsewhere.store(share.elsewhere as usize, Relaxed);
        self.draining.store(share.draining as usize, Relaxed);
        self.places.swap(share.places as usize, SeqCst) < share.places as usize
    }

    /// See [`BackendShare::draining`].
    pub(crate) fn draining(&self) -> usize {
        self.draining.load(Relaxed)
    }

    /// Whether this proxy may open no further connection to the target while it has `open` ones.
    pub(crate) fn is_full(&self, target: &PoolTarget, open: usize) -> bool {
        let limit = target.max_connections;
        limit.is_some_and(|limit| open >= limit.min(self.places.load(SeqCst)))
    }

    /// Whether this proxy has more connections to the target than its share.
    pub(crate) fn exceeds_share(&self, target: &PoolTarget) -> bool {
        target.max_connections.is_some() && self.open() > self.places.load(SeqCst)
    }

    /// Whether all proxies together have reached the target's limit.
    pub(crate) fn is_full_in_cluster(&self, target: &PoolTarget) -> bool {
        let open = self.open().saturating_add(self.elsewhere.load(Relaxed));
        target.max_connections.is_some_and(|limit| open >= limit)
    }

    /// Counts one more connection. False if another worker has changed the number from `open`, or
    /// if the target is full.
    pub(crate) fn add_one_to(&self, target: &PoolTarget, open: usize) -> bool {
        if !self.connections.add_one_to(open) {
            return false;
        }
        // The share is read last. So the count that follows a smaller share misses no connection.
        let is_full = self.is_full(target, open);
        if is_full {
            self.connections.remove_one();
        }
        !is_full
    }
}

/// Counts a connection towards the limit of its target until it is dropped.
#[derive(Debug)]
pub(crate) struct BackendPermit(pub(crate) Option<Arc<TargetLoad>>);

impl BackendPermit {
    /// The open connections of the target, this one included.
    pub(crate) fn open(&self) -> usize {
        self.0.as_ref().map_or(0, |load| load.open())
    }

    /// Leaves the connection counted. [`Load::remove_one`] has to follow.
    pub(crate) fn keep(mut self) -> Arc<TargetLoad> {
        self.0.take().unwrap_or_default()
    }
}

impl Drop for BackendPermit {
    fn drop(&mut self) {
        if let Some(load) = &self.0 {
            load.connections.remove_one();
        }
    }
}
