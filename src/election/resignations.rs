//! Resignations on their way to other members: each one is resent until the member acknowledges it.

use std::time::Duration;

use crate::members::Members;
use chinthe_model::{MemberId, Resignation, Time};

/// The time from the first sending of a resignation to the second. It doubles with each further
/// attempt.
const FIRST_RETRY: Duration = Duration::from_millis(10);
/// A resignation is sent at most this often. By the last attempt, after about five seconds, the
/// advertisements have shown that the hold has ended.
const MAX_ATTEMPTS: u32 = 10;
/// The most unacknowledged resignation messages that are kept for resending: enough for 500 VIPs
/// and 32 members. The oldest ones are dropped first.
const CAPACITY: usize = 16_384;

/// This node's resignations (messages that it has released a VIP) that members have not
/// acknowledged yet, and that are therefore resent.
#[derive(Debug, Clone, Default)]
pub struct ResignationOutbox {
    messages: Vec<Pending>,
    /// The id of the last resignation that this node has sent.
    pub last_id: u32,
}

#[derive(Debug, Clone)]
struct Pending {
    to: MemberId,
    resignation: Resignation,
    attempts: u32,
    send_at: Time,
}

impl ResignationOutbox {
    /// Gives a resignation its id, and queues it for all members. That includes silent ones: a
    /// holder that receives nothing can still have their votes (R11 of `PROTOCOL.md`).
    pub fn queue_for_all_members(&mut self, resignation: Resignation, members: &Members) {
        self.last_id = self.last_id.wrapping_add(1);
        // A resignation also ends all earlier terms, so it replaces the queued ones for the same
        // VIP.
        self.messages
            .retain(|message| message.resignation.vip != resignation.vip);
        let numbered = Resignation {
            id: self.last_id,
            ..resignation
        };
        for (to, _) in members.iter() {
            self.push(to, numbered);
        }
    }

    /// Queues a resignation for one member. Its first sending is due at once.
    fn push(&mut self, to: MemberId, resignation: Resignation) {
        if self.messages.len() >= CAPACITY {
            self.messages.remove(0);
        }
        self.messages.push(Pending {
            to,
            resignation,
            attempts: 0,
            send_at: Time::ZERO,
        });
    }

    /// Removes the resignation with this `id` that member `from` has acknowledged, and returns it.
    /// `None` if it isn't queued.
    pub fn acknowledge(&mut self, from: MemberId, id: u32) -> Option<Resignation> {
        let is_acknowledged =
            |message: &Pending| (message.to, message.resignation.id) == (from, id);
        let position = self.messages.iter().position(is_acknowledged)?;
        Some(self.messages.remove(position).resignation)
    }

    /// Returns the resignations to send now, each with its recipient, and schedules their next
    /// attempts.
    pub fn take_due(&mut self, now: Time) -> Vec<(MemberId, Resignation)> {
        let mut due = Vec::new();
        self.messages.retain_mut(|message| {
            if now < message.send_at {
                return true;
            }
            due.push((message.to, message.resignation));
            message.send_at = now + FIRST_RETRY * 2u32.pow(message.attempts);
            message.attempts += 1;
            message.attempts < MAX_ATTEMPTS
        });
        due
    }

    /// When the next resignation has to be sent or resent. `None` if none is queued.
    pub fn deadline(&self) -> Option<Time> {
        self.messages.iter().map(|message| message.send_at).min()
    }

    /// The members that have not acknowledged all of this node's resignations yet, once for each
    /// queued message.
    pub fn recipients(&self) -> impl Iterator<Item = MemberId> {
        self.messages.iter().map(|message| message.to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_model::VipId;

    const PEER: MemberId = MemberId(2);
    const RESIGNATION: Resignation = Resignation {
        id: 7,
        vip: VipId(1),
        term: 1,
        successor: None,
    };

    #[test]
    fn a_message_is_resent_at_growing_intervals_until_it_is_acknowledged() {
        let mut outbox = ResignationOutbox::default();
        let mut now = Time::ZERO;
        outbox.push(PEER, RESIGNATION);
        let mut intervals = Vec::new();
        for _ in 0..4 {
            assert_eq!(outbox.take_due(now), [(PEER, RESIGNATION)]);
            let next = outbox.deadline().expect("it is resent");
            intervals.push(next.since(now).as_millis());
            assert!(outbox.take_due(next - Duration::from_nanos(1)).is_empty());
            now = next;
        }
        assert_eq!(intervals, [10, 20, 40, 80]);
        outbox.acknowledge(MemberId(3), 7);
        outbox.acknowledge(PEER, 6);
        assert!(
            outbox.recipients().eq([PEER]),
            "another member or another message was acknowledged"
        );
        outbox.acknowledge(PEER, 7);
        assert_eq!(outbox.recipients().count(), 0);
    }

    #[test]
    fn a_message_to_a_dead_member_is_given_up() {
        let mut outbox = ResignationOutbox::default();
        outbox.push(PEER, RESIGNATION);
        let mut attempts = 0;
        while let Some(at) = outbox.deadline() {
            attempts += outbox.take_due(at).len();
        }
        assert_eq!(attempts, MAX_ATTEMPTS as usize);
    }
}
