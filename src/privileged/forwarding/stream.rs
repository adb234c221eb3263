//! Changes of connections on their way to another node: each arrives once and in order, although
//! datagrams get lost.
//!
//! The recipient chooses the id of a stream. The sender numbers its messages, and sends up to 64
//! before the first one has to be confirmed. `Next` confirms all messages before its number.
//!
//! ```text
//!   recipient                               sender
//!     │ ── Start { stream } ──────────────> │  the stream begins with a bulk sync
//!     │ <─ Changes { stream, number: 0 } ── │
//!     │ <─ Changes { stream, number: 1 } ── │
//!     │ ── Next { stream, number: 2 } ────> │  the first two have arrived
//! ```
//!
//! The recipient repeats its last message while nothing arrives. A sender that was started again
//! answers `Unknown`. Then the recipient starts a stream with another id, so that messages of the
//! old one, which may still arrive, can't get into it.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use super::protocol::{ConnectionChange, ReplicationMessage};

/// The maximum number of connection changes in one replication message, so that it fits into an
/// Ethernet frame.
const MAX_CHANGES: usize = 18;
/// The send window: how many messages can be unconfirmed at the same time.
const WINDOW: u64 = 64;
/// The retransmission timeout: a message that is not confirmed after this time was probably lost.
const REPEAT_AFTER: Duration = Duration::from_millis(10);
/// A peer doesn't count as up to date while a message to it has been unconfirmed for longer than
/// this.
const MAX_DELAY: Duration = Duration::from_millis(100);
/// How often the recipient of a replication stream repeats its last `Start` or `Next` while nothing
/// arrives.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of unsent changes in a replication stream, beside those of the bulk sync.
/// With more, the recipient [is too far behind](ReplicationSender::is_recipient_too_far_behind).
const MAX_WAITING: usize = 1_000_000;

/// The sending end of a replication stream.
pub(super) struct ReplicationSender {
    pub(super) stream: u64,
    /// The sequence number that the stream's next new message gets.
    next: u64,
    waiting: VecDeque<ConnectionChange>,
    max_waiting: usize,
    /// Messages that are not confirmed, and when they were first sent.
    sent: BTreeMap<u64, (Vec<ConnectionChange>, Instant)>,
    repeated_at: Option<Instant>,
    /// The number of unconfirmed changes up to the end of the latest bulk sync.
    bulk_sync_left: usize,
    /// The round-trip time of the message that was last confirmed.
    delay: Duration,
}

impl ReplicationSender {
    pub(super) fn new(stream: u64, changes: Vec<ConnectionChange>) -> Self {
        let max_waiting = changes.len() + MAX_WAITING;
        Self {
            stream,
            next: 0,
            bulk_sync_left: changes.len(),
            waiting: changes.into(),
            max_waiting,
            sent: BTreeMap::new(),
            repeated_at: None,
            delay: Duration::ZERO,
        }
    }

    pub(super) fn add(&mut self, change: ConnectionChange) {
        self.waiting.push_back(change);
    }

    pub(super) fn add_bulk_sync(&mut self, changes: &[ConnectionChange]) {
        self.waiting.extend(changes.iter().cloned());
        self.bulk_sync_left = self.unconfirmed_change_count();
        self.max_waiting = changes.len() + MAX_WAITING;
    }

    /// Whether the recipient is so far behind that the sender has to drop the replication stream.
    /// The recipient then starts another.
    pub(super) fn is_recipient_too_far_behind(&self) -> bool {
        self.waiting.len() > self.max_waiting
    }

    /// Handles the recipient's confirmation that it has all messages before `number`. Returns
    /// whether a bulk sync has made progress.
    pub(super) fn handle_confirmation(&mut self, number: u64, now: Instant) -> bool {
        let before = self.bulk_sync_left;
        let unconfirmed = self.sent.split_off(&number);
        // Go from the newest message to the oldest, so that `delay` ends up as the longest wait.
        for (changes, sent_at) in std::mem::replace(&mut self.sent, unconfirmed)
            .into_values()
            .rev()
        {
            self.bulk_sync_left = self.bulk_sync_left.saturating_sub(changes.len());
            self.delay = now.duration_since(sent_at);
            self.repeated_at = None;
        }
        self.bulk_sync_left < before
    }

    /// Whether the recipient has all connections but the very latest ones.
    pub(super) fn is_up_to_date(&self, now: Instant) -> bool {
        self.bulk_sync_left == 0
            && self.waiting.is_empty()
            && self.oldest_unconfirmed_age(now) < MAX_DELAY
    }

    /// The replication delay: the last round-trip time, or the age of the oldest unconfirmed
    /// message if that is longer.
    pub(super) fn replication_delay(&self, now: Instant) -> Duration {
        self.delay.max(self.oldest_unconfirmed_age(now))
    }

    fn oldest_unconfirmed_age(&self, now: Instant) -> Duration {
        self.sent
            .values()
            .next()
            .map_or(Duration::ZERO, |(_, sent_at)| now.duration_since(*sent_at))
    }

    /// How many changes the recipient has not confirmed.
    pub(super) fn unconfirmed_change_count(&self) -> usize {
        self.waiting.len()
            + self
                .sent
                .values()
                .map(|(changes, _)| changes.len())
                .sum::<usize>()
    }

    /// The messages to send now: a retransmission if one is due, and new messages as far as the
    /// window allows.
    pub(super) fn take_due_messages(&mut self, now: Instant) -> Vec<ReplicationMessage> {
        let mut due = Vec::new();
        // Retransmit only the oldest unconfirmed message. The later ones have probably arrived, and
        // the recipient keeps them.
        if let Some((number, (changes, sent_at))) = self.sent.first_key_value()
            && now.duration_since(*sent_at) >= REPEAT_AFTER
            && self
                .repeated_at
                .is_none_or(|at| now.duration_since(at) >= REPEAT_AFTER)
        {
            self.repeated_at = Some(now);
            due.push((*number, changes.clone()));
        }
        let first = self.sent.keys().next().copied().unwrap_or(self.next);
        while !self.waiting.is_empty() && self.next - first < WINDOW {
            let changes: Vec<ConnectionChange> = self
                .waiting
                .drain(..self.waiting.len().min(MAX_CHANGES))
                .collect();
            self.sent.insert(self.next, (changes.clone(), now));
            due.push((self.next, changes));
            self.next += 1;
        }
        due.into_iter()
            .map(|(number, changes)| ReplicationMessage::Changes {
                stream: self.stream,
                number,
                changes,
            })
            .collect()
    }
}

/// The receiving end of a replication stream.
pub(super) struct ReplicationReceiver {
    stream: u64,
    /// Whether any message of this stream has arrived.
    has_begun: bool,
    next: u64,
    /// Messages that have arrived out of order, by number. They wait until the gap before them is
    /// filled.
    early: BTreeMap<u64, Vec<ConnectionChange>>,
    /// When this end last sent `Start` or `Next`.
    sent_at: Option<Instant>,
    /// A message has arrived since the last confirmation was sent.
    has_received: bool,
}

impl ReplicationReceiver {
    /// Begins to receive a stream. Its id `stream` has to be random, so that it differs from the
    /// ids that this node used before a restart.
    pub(super) fn new(stream: u64) -> Self {
        Self {
            stream,
            has_begun: false,
            next: 0,
            early: BTreeMap::new(),
            sent_at: None,
            has_received: false,
        }
    }

    /// Handles the sender's `Unknown`: if that is about the current stream, starts one with a new
    /// id.
    pub(super) fn restart_if_unknown_to_sender(&mut self, unknown: u64) {
        if unknown == self.stream {
            *self = Self::new(unknown.wrapping_add(1));
        }
    }

    /// Makes the next confirmation due at once.
    pub(super) fn make_confirmation_due(&mut self) {
        self.sent_at = None;
    }

    /// Stores a message, and returns the changes that can now be applied in order.
    pub(super) fn receive(
        &mut self,
        stream: u64,
        number: u64,
        changes: Vec<ConnectionChange>,
    ) -> Vec<ConnectionChange> {
        if stream != self.stream {
            return Vec::new();
        }
        self.has_begun = true;
        self.has_received = true;
        if (self.next..self.next.saturating_add(WINDOW)).contains(&number) {
            self.early.insert(number, changes);
        }
        let mut ready = Vec::new();
        while let Some(changes) = self.early.remove(&self.next) {
            ready.extend(changes);
            self.next += 1;
        }
        ready
    }

    /// The message that confirms what has arrived, if it is time for one.
    pub(super) fn take_due_confirmation(&mut self, now: Instant) -> Option<ReplicationMessage> {
        let is_due = self.has_received
            || self
                .sent_at
                .is_none_or(|at| now.duration_since(at) >= CONFIRM_INTERVAL);
        is_due.then(|| {
            self.sent_at = Some(now);
            self.has_received = false;
            if self.has_begun {
                ReplicationMessage::Next {
                    stream: self.stream,
                    number: self.next,
                }
            } else {
                ReplicationMessage::Start {
                    stream: self.stream,
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use proptest::prelude::*;

    use super::*;
    use crate::forwarding::ConnectionKey;

    fn change(port: u16) -> ConnectionChange {
        let client = SocketAddr::from(([192, 0, 2, 1], port));
        ConnectionChange::Closed(ConnectionKey {
            client,
            frontend: client,
        })
    }

    #[test]
    fn a_recipient_is_behind_while_changes_wait_for_room_in_the_window() {
        let mut outgoing = ReplicationSender::new(1, Vec::new());
        let now = Instant::now();
        (0..2000).for_each(|port| outgoing.add(change(port)));
        outgoing.take_due_messages(now);
        assert!(!outgoing.is_up_to_date(now));
        outgoing.handle_confirmation(WINDOW, now);
        outgoing.take_due_messages(now);
        assert!(outgoing.is_up_to_date(now));
    }

    /// Passes messages between the two ends until all changes have arrived. `arrives` decides for
    /// each datagram.
    fn exchange(
        changes: &[ConnectionChange],
        (outgoing, incoming): (&mut ReplicationSender, &mut ReplicationReceiver),
        mut arrives: impl FnMut() -> bool,
    ) -> Vec<ConnectionChange> {
        let mut received = Vec::new();
        let mut now = Instant::now();
        for change in changes {
            outgoing.add(change.clone());
        }
        for _ in 0..100_000 {
            if outgoing.unconfirmed_change_count() == 0 {
                break;
            }
            now += Duration::from_millis(1);
            let mut messages = outgoing.take_due_messages(now);
            // Reorder the datagrams: the last one overtakes the others.
            let count = messages.len();
            messages.rotate_right(count.min(1));
            for message in messages {
                if let ReplicationMessage::Changes {
                    stream,
                    number,
                    changes,
                } = message
                    && arrives()
                {
                    received.extend(incoming.receive(stream, number, changes));
                }
            }
            if let Some(ReplicationMessage::Next { number, .. }) =
                incoming.take_due_confirmation(now)
                && arrives()
            {
                outgoing.handle_confirmation(number, now);
            }
        }
        received
    }

    proptest! {
        #[test]
        fn all_changes_arrive_once_and_in_order_although_datagrams_get_lost(
            count in 0u16..3000,
            lost in prop::collection::vec(prop::bool::weighted(0.2), 50),
        ) {
            let changes: Vec<ConnectionChange> = (0..count).map(change).collect();
            let mut lost = lost.into_iter().chain([false]).cycle();
            let mut outgoing = ReplicationSender::new(7, Vec::new());
            let mut incoming = ReplicationReceiver::new(7);
            let received = exchange(&changes, (&mut outgoing, &mut incoming), || !lost.next().unwrap());
            prop_assert_eq!(received, changes);
        }
    }

    #[test]
    fn messages_of_a_sender_that_has_died_do_not_get_into_the_next_stream() {
        let mut incoming = ReplicationReceiver::new(7);
        let now = Instant::now();
        assert_eq!(
            incoming.take_due_confirmation(now),
            Some(ReplicationMessage::Start { stream: 7 })
        );
        // The first message is lost, and the sender dies.
        assert_eq!(incoming.receive(7, 1, vec![change(1)]), []);
        assert_eq!(
            incoming.take_due_confirmation(now),
            Some(ReplicationMessage::Next {
                stream: 7,
                number: 0
            })
        );
        incoming.restart_if_unknown_to_sender(7);
        assert_eq!(
            incoming.take_due_confirmation(now),
            Some(ReplicationMessage::Start { stream: 8 })
        );
        assert_eq!(incoming.receive(7, 0, vec![change(1)]), []);
        assert_eq!(incoming.receive(8, 0, vec![change(2)]), [change(2)]);
        assert_eq!(
            incoming.take_due_confirmation(now),
            Some(ReplicationMessage::Next {
                stream: 8,
                number: 1
            })
        );
    }
}
