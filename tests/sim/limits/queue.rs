//! One ideal queue, with which the cluster's queues are compared. It sees only when the clients have
//! arrived, for how long they keep a connection, and when the cluster has served them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use chinthe_core::Time;

use super::QUEUE_TIMEOUT;

/// All clients, in the order of their arrival.
#[derive(Default)]
pub(super) struct Visits(Vec<Visit>);

struct Visit {
    arrived_at: Time,
    duration: Duration,
    served_at: Option<Time>,
}

/// How long a client has waited. `None` if it was turned away.
#[derive(Debug, Clone, Copy)]
pub(super) struct Waits {
    pub(super) real: Option<Duration>,
    pub(super) ideal: Option<Duration>,
}

impl Visits {
    /// Returns the client's number.
    pub(super) fn record_arrival(&mut self, arrived_at: Time, duration: Duration) -> usize {
        self.0.push(Visit {
            arrived_at,
            duration,
            served_at: None,
        });
        self.0.len() - 1
    }

    pub(super) fn record_service(&mut self, number: usize, now: Time) {
        self.0[number].served_at = Some(now);
    }

    /// The waits of each client, here and in one queue in front of `limit` places.
    pub(super) fn compare(&self, limit: usize) -> Vec<Waits> {
        let mut free_at = BinaryHeap::from(vec![Reverse(Time::ZERO); limit]);
        let compare = |visit: &Visit| {
            let mut place = free_at.peek_mut().expect("a limit is 1 at least");
            let ideal = Some(place.0.since(visit.arrived_at)).filter(|wait| *wait < QUEUE_TIMEOUT);
            if let Some(wait) = ideal {
                place.0 = visit.arrived_at + wait + visit.duration;
            }
            let real = visit.served_at.map(|at| at.since(visit.arrived_at));
            Waits { real, ideal }
        };
        self.0.iter().map(compare).collect()
    }
}
