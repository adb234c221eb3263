//! Numbers of open connections that all workers change.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

/// A number of connections over all workers, such as those to one address of a backend.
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

/// Counts a connection towards the limit of its target until it is dropped.
#[derive(Debug)]
pub(crate) struct BackendPermit(pub(crate) Option<Arc<Load>>);

impl BackendPermit {
    /// The open connections of the target, this one included.
    pub(crate) fn open(&self) -> usize {
        self.0.as_ref().map_or(0, |load| load.open())
    }

    /// Leaves the connection counted. [`Load::remove_one`] has to follow.
    pub(crate) fn keep(mut self) -> Arc<Load> {
        self.0.take().unwrap_or_default()
    }
}

impl Drop for BackendPermit {
    fn drop(&mut self) {
        if let Some(load) = &self.0 {
            load.remove_one();
        }
    }
}
