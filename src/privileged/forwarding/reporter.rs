//! The forwarder's reports to the daemon: messages for other nodes, its state, and heartbeats.

use std::time::{Duration, Instant};

use crate::launcher::channel::{Channel, encode};

use super::protocol::{ForwarderReport, ForwarderState, Missing};
use super::reconciler::Reconciler;

/// The shortest time between two states that differ only in their numbers.
const COUNT_INTERVAL: Duration = Duration::from_millis(500);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// What the daemon has received so far.
pub(super) struct Reporter {
    /// See [`ForwarderState::dropping_chains`].
    dropping_chains: Vec<String>,
    last_state: Option<(ForwarderState, Instant)>,
    heartbeat_at: Instant,
}

impl Reporter {
    pub(super) fn new(dropping_chains: Vec<String>, now: Instant) -> Self {
        Self {
            dropping_chains,
            last_state: None,
            heartbeat_at: now,
        }
    }

    /// Sends the reports that are due. `missing`: why the kernel does not forward.
    pub(super) fn send(
        &mut self,
        channel: &Channel,
        reconciler: &mut Reconciler,
        missing: Option<&Missing>,
        now: Instant,
    ) {
        let overridden = reconciler.overridden();
        let replica = &mut reconciler.replica;
        for (to, message) in replica.due_messages(now) {
            // If the daemon is slow, the message is lost and repeated.
            let _ = encode(&message)
                .and_then(|message| channel.add(&ForwarderReport::Send { to, message }));
        }
        let state = ForwarderState {
            missing: missing.cloned(),
            dropping_chains: self.dropping_chains.clone(),
            overridden,
            transfers: replica.bulk_syncs(now),
            delay: replica.delay(now),
            unconfirmed: replica.unconfirmed() as u64,
            counts: replica.counts(),
        };
        if self.is_due(&state, now) && channel.add(&ForwarderReport::State(state.clone())).is_ok() {
            replica.restart_counts();
            self.last_state = Some((
                ForwarderState {
                    counts: replica.counts(),
                    ..state
                },
                now,
            ));
        }
        if now >= self.heartbeat_at && channel.add(&ForwarderReport::Heartbeat).is_ok() {
            self.heartbeat_at = now + HEARTBEAT_INTERVAL;
        }
        let _ = channel.flush();
    }

    /// A change that affects the election is due at once.
    fn is_due(&self, state: &ForwarderState, now: Instant) -> bool {
        self.last_state.as_ref().is_none_or(|(last, sent_at)| {
            let is_urgent = last.missing != state.missing
                || last.transfers.received != state.transfers.received
                || last.transfers.confirmed != state.transfers.confirmed;
            is_urgent || (last != state && now.duration_since(*sent_at) >= COUNT_INTERVAL)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_for_the_election_is_reported_at_once_and_new_numbers_later() {
        let now = Instant::now();
        let last = ForwarderState::default();
        let mut reporter = Reporter::new(Vec::new(), now);
        assert!(reporter.is_due(&last, now));
        reporter.last_state = Some((last.clone(), now));
        let mut synced = last.clone();
        synced.transfers.received.insert([192, 0, 2, 22].into());
        let failed = ForwarderState {
            missing: Some(Missing::starting()),
            ..last.clone()
        };
        let counted = ForwarderState {
            unconfirmed: 1,
            ..last.clone()
        };
        let due_at =
            |at| [&last, &synced, &failed, &counted].map(|state| reporter.is_due(state, at));
        assert_eq!(due_at(now), [false, true, true, false]);
        assert_eq!(due_at(now + COUNT_INTERVAL), [false, true, true, true]);
    }
}
