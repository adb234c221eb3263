//! The connections that one address of a backend has left without a reply since its last byte.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use chinthe_core::EndpointId;

pub(crate) type UnansweredStreaks = BTreeMap<EndpointId, Arc<SharedUnansweredStreak>>;

/// TCP connections in a row that have sent a server something, and have got no byte from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UnansweredStreak {
    /// How many earlier streaks the server has ended by sending data on any connection.
    pub number: u64,
    /// The length of this streak.
    pub connections: u64,
}

/// An [`UnansweredStreak`] that all workers share. While the server replies, they only read it.
#[derive(Debug, Default)]
pub(crate) struct SharedUnansweredStreak {
    number: AtomicU64,
    connections: AtomicU64,
}

impl SharedUnansweredStreak {
    pub(crate) fn add_one(&self) {
        self.connections.fetch_add(1, Relaxed);
    }

    pub(crate) fn end(&self) {
        if self.connections.load(Relaxed) > 0 {
            self.connections.store(0, Relaxed);
            self.number.fetch_add(1, Relaxed);
        }
    }

    /// The current streak of unanswered connections; `None` if it is empty.
    pub(crate) fn get(&self) -> Option<UnansweredStreak> {
        let connections = self.connections.load(Relaxed);
        let number = self.number.load(Relaxed);
        (connections > 0).then_some(UnansweredStreak {
            number,
            connections,
        })
    }
}
