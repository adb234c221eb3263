//! A client in the VIPs' network: its ARP entry for one VIP, which decides to which machine it
//! sends.

use std::time::Duration;

use chinthe_core::Time;

use crate::world::random::Random;

/// The average age at which an entry has to be confirmed.
const REACHABLE_TIME: Duration = Duration::from_secs(30);
/// Time between two requests without a reply.
const RETRY: Duration = Duration::from_secs(1);
/// The number of unicast requests to the known machine. Then the client broadcasts.
const UNICAST_REQUESTS: u32 = 3;
/// For this long after an update a reply from another machine does not change the entry. An
/// announcement does.
const LOCK_TIME: Duration = Duration::from_secs(1);

/// A client's ARP entry for one VIP.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    /// The machine that it takes for the holder, and when that was last confirmed.
    entry: Option<(usize, Time)>,
    confirm_after: Duration,
    requests: u32,
    request_at: Time,
    /// The last machine whose announcement has arrived.
    announced_by: Option<usize>,
}

/// An ARP request of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    Broadcast,
    Unicast(usize),
}

impl Client {
    pub(crate) fn new(random: &mut Random) -> Self {
        // Like the kernel: between half and one and a half times the average.
        let confirm_after = random.between(REACHABLE_TIME / 2, REACHABLE_TIME * 3 / 2);
        Self {
            entry: None,
            confirm_after,
            requests: 0,
            request_at: Time::ZERO,
            announced_by: None,
        }
    }

    /// The machine to which it sends.
    pub(crate) fn holder(&self) -> Option<usize> {
        self.entry.map(|(machine, _)| machine)
    }

    /// Whether the last announcement that has arrived was this machine's.
    pub(crate) fn has_announcement_of(&self, machine: usize) -> bool {
        self.announced_by == Some(machine)
    }

    /// Handles a gratuitous ARP packet. It updates an entry, but creates none.
    pub(crate) fn receive_announcement(&mut self, from: usize, now: Time) {
        self.announced_by = Some(from);
        if self.entry.is_some() {
            self.update(from, now);
        }
    }

    pub(crate) fn receive_reply(&mut self, from: usize, now: Time) {
        let is_locked = self
            .entry
            .is_some_and(|(known, at)| known != from && now.since(at) < LOCK_TIME);
        if !is_locked {
            self.update(from, now);
        }
    }

    /// The request that is due now, if there is one.
    pub(crate) fn next_request(&mut self, now: Time) -> Option<Request> {
        if now < self.request_at
            || self
                .entry
                .is_some_and(|(_, at)| now.since(at) < self.confirm_after)
        {
            return None;
        }
        self.request_at = now + RETRY;
        self.requests += 1;
        match self.entry {
            Some((machine, _)) if self.requests <= UNICAST_REQUESTS => {
                Some(Request::Unicast(machine))
            }
            Some(_) | None => {
                self.entry = None;
                Some(Request::Broadcast)
            }
        }
    }

    fn update(&mut self, machine: usize, now: Time) {
        self.entry = Some((machine, now));
        self.requests = 0;
    }
}
