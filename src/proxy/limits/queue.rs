//! A first-in, first-out queue for the waiting clients of all workers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::load::Load;
use crate::model::ticket::Ticket;
use chinthe_model::Time;

/// The clients that wait for a place, grouped by their demand `D`: the places that they can use.
/// A client whose demand can't be met delays no client with another demand.
///
/// A worker calls [`serve`](Self::serve) after it has joined the queue, and after it has freed a
/// place while the queue is not empty. The counts are sequentially consistent, so one of the two
/// calls sees both the client and the place.
#[derive(Debug)]
pub(crate) struct Queue<D> {
    tickets: Mutex<BTreeMap<D, BTreeSet<Ticket>>>,
    /// The number of tickets, which can be read without the lock.
    length: Load,
}

impl<D> Default for Queue<D> {
    fn default() -> Self {
        Self {
            tickets: Mutex::default(),
            length: Load::default(),
        }
    }
}

impl<D: Ord> Queue<D> {
    pub(crate) fn is_empty(&self) -> bool {
        self.length.open() == 0
    }

    /// Calls `visit` with each demand, its number of tickets, and the arrival of the oldest one.
    pub(crate) fn count(&self, mut visit: impl FnMut(&D, usize, Time)) {
        for (demand, group) in self.lock().iter() {
            if let Some(oldest) = group.first() {
                visit(demand, group.len(), oldest.arrived_at);
            }
        }
    }

    pub(crate) fn join(&self, ticket: Ticket, demand: D) {
        let mut tickets = self.lock();
        if tickets.entry(demand).or_default().insert(ticket) {
            self.length.add_one();
        }
    }

    /// Removes a ticket. False if it has been served already.
    pub(crate) fn leave(&self, ticket: Ticket, demand: &D) -> bool {
        let was_waiting = remove(&mut self.lock(), ticket, demand);
        if was_waiting {
            self.length.remove_one();
        }
        was_waiting
    }

    /// Changes the demand of a ticket that still waits. It keeps its position.
    pub(crate) fn change_demand(&self, ticket: Ticket, old: &D, new: D) {
        let mut tickets = self.lock();
        if remove(&mut tickets, ticket, old) {
            tickets.entry(new).or_default().insert(ticket);
        }
    }

    /// Removes the tickets for which `take_place` finds a place, the oldest first. Returns them
    /// with their places.
    pub(crate) fn serve<P>(&self, mut take_place: impl FnMut(&D) -> Option<P>) -> Vec<(Ticket, P)> {
        let mut tickets = self.lock();
        let mut groups: BinaryHeap<_> = tickets
            .iter_mut()
            .filter_map(|(demand, group)| Some((Reverse(*group.first()?), demand, group)))
            .collect();
        let mut served = Vec::new();
        while let Some((Reverse(oldest), demand, group)) = groups.pop() {
            let Some(place) = take_place(demand) else {
                continue;
            };
            served.push((oldest, place));
            group.pop_first();
            self.length.remove_one();
            if let Some(&next) = group.first() {
                groups.push((Reverse(next), demand, group));
            }
        }
        tickets.retain(|_, group| !group.is_empty());
        served
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<D, BTreeSet<Ticket>>> {
        self.tickets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The arrival of the first client that has got no place, since the last one that got a place.
/// See [`BackendLoad::longest_wait`](chinthe_model::BackendLoad::longest_wait).
#[derive(Debug)]
pub(crate) struct FirstUnplaced(AtomicU64);

impl Default for FirstUnplaced {
    fn default() -> Self {
        Self(Self::NONE.into())
    }
}

impl FirstUnplaced {
    const NONE: u64 = u64::MAX;

    pub(crate) fn record(&self, arrived_at: Time) {
        self.0.fetch_min(arrived_at.as_nanos(), Relaxed);
    }

    pub(crate) fn clear(&self) {
        // A write for each connection would take the cache line from the other workers.
        if self.get().is_some() {
            self.0.store(Self::NONE, Relaxed);
        }
    }

    pub(crate) fn get(&self) -> Option<Time> {
        let nanos = self.0.load(Relaxed);
        (nanos != Self::NONE).then(|| Time::from_nanos(nanos))
    }
}

/// Returns whether the ticket was there. The next [`Queue::serve`] removes an empty group.
fn remove<D: Ord>(tickets: &mut BTreeMap<D, BTreeSet<Ticket>>, ticket: Ticket, demand: &D) -> bool {
    tickets
        .get_mut(demand)
        .is_some_and(|group| group.remove(&ticket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_clients_whose_demands_can_be_met_get_the_places() {
        let queue = Queue::default();
        for (tag, demand) in (0..).zip(["full", "b", "a", "full", "b", "a"]) {
            queue.join(
                Ticket {
                    arrived_at: Time::ZERO,
                    worker: 0,
                    tag,
                    slot: 0,
                },
                demand,
            );
        }
        let mut places = 0..3;
        let served = queue.serve(|demand| (*demand != "full").then(|| places.next())?);
        let tags: Vec<u32> = served.iter().map(|(ticket, _)| ticket.tag).collect();
        assert_eq!(tags, [1, 2, 4]);
    }
}
