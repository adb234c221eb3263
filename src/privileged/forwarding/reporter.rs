//! The forwarder's reports to the daemon: messages for other nodes, its state, and heartbeats.

use std::time::{Duration, Instant};

use crate::launcher::channel::{Channel, encode};
use crate::netlink::forward_rules::{self, DroppingChain};

use super::protocol::{ForwarderReport, ForwarderState, ForwardingObstacle};
use super::reconciler::ConntrackReconciler;

/// The shortest time between two state reports that differ only in their counters.
const COUNT_INTERVAL: Duration = Duration::from_millis(500);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two samples of clients. A reload can replace the forwarder at any time, so
/// the first client of a quiet frontend is reported at once.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// How often the open connections are sampled.
const OPEN_SAMPLE_INTERVAL: Duration = Duration::from_secs(30);
/// So many clients fit into a packet.
const CLIENTS_PER_REPORT: usize = 1024;
/// How often the host's firewall is read.
const FIREWALL_INTERVAL: Duration = Duration::from_secs(2);

/// What the forwarder has last reported to the daemon, and when the next reports are due.
pub(super) struct Reporter {
    unconfined: Option<String>,
    /// The dropping forward chains of the host's firewall, as last sent in a
    /// [`ForwarderReport::Firewall`].
    firewall: Option<Vec<DroppingChain>>,
    read_firewall_at: Instant,
    last_state: Option<(ForwarderState, Instant)>,
    heartbeat_at: Instant,
    sample_at: Instant,
    sample_open_at: Instant,
}

impl Reporter {
    pub(super) fn new(unconfined: Option<String>, now: Instant) -> Self {
        Self {
            unconfined,
            firewall: None,
            read_firewall_at: now,
            last_state: None,
            heartbeat_at: now,
            sample_at: now,
            sample_open_at: now,
        }
    }

    /// Sends the reports that are due. `missing`: why the kernel does not forward.
    pub(super) fn send_due_reports(
        &mut self,
        channel: &Channel,
        reconciler: &mut ConntrackReconciler,
        missing: Option<&ForwardingObstacle>,
        now: Instant,
    ) {
        let overridden = reconciler.frontend_with_foreign_nat();
        let counted_revision = reconciler.counted_revision();
        let replica = &mut reconciler.replica;
        for (to, message) in replica.take_due_messages(now) {
            // If the daemon's socket is full, the message is lost, and the stream retransmits it.
            let _ = encode(&message)
                .and_then(|message| channel.queue_message(&ForwarderReport::Send { to, message }));
        }
        let state = ForwarderState {
            missing: missing.cloned(),
            unconfined: self.unconfined.clone(),
            overridden,
            transfers: replica.bulk_sync_state(now),
            delay: replica.replication_delay(now),
            unconfirmed: replica.unconfirmed_change_count() as u64,
            counts: replica.counts_by_backend(),
            counted_revision,
        };
        if self.is_state_report_due(&state, now)
            && channel
                .queue_message(&ForwarderReport::State(state.clone()))
                .is_ok()
        {
            replica.reset_new_connection_counts();
            self.last_state = Some((
                ForwarderState {
                    counts: replica.counts_by_backend(),
                    ..state
                },
                now,
            ));
        }
        if now >= self.sample_open_at {
            self.sample_open_at = now + OPEN_SAMPLE_INTERVAL;
            replica.sample_open_connections();
        }
        if now >= self.sample_at {
            for clients in replica.take_sample().chunks(CLIENTS_PER_REPORT) {
                self.sample_at = now + SAMPLE_INTERVAL;
                // If the daemon's socket is full, later connections take the place of these.
                let _ = channel.queue_message(&ForwarderReport::Clients(clients.to_vec()));
            }
        }
        if now >= self.heartbeat_at && channel.queue_message(&ForwarderReport::Heartbeat).is_ok() {
            self.heartbeat_at = now + HEARTBEAT_INTERVAL;
        }
        if now >= self.read_firewall_at {
            self.read_firewall_at = now + FIREWALL_INTERVAL;
            self.send_firewall_chains_if_changed(channel);
        }
        let _ = channel.flush();
    }

    fn send_firewall_chains_if_changed(&mut self, channel: &Channel) {
        // Reading the chains fails while another program replaces them. The next interval tries
        // again.
        let Ok(chains) = forward_rules::dropping_forward_chains() else {
            return;
        };
        if self.firewall.as_ref() != Some(&chains)
            && channel
                .queue_message(&ForwarderReport::Firewall(chains.clone()))
                .is_ok()
        {
            self.firewall = Some(chains);
        }
    }

    /// Whether `state` has to be reported now. A change for which the election or a command
    /// waits is reported at once, other changes after `COUNT_INTERVAL`.
    fn is_state_report_due(&self, state: &ForwarderState, now: Instant) -> bool {
        self.last_state.as_ref().is_none_or(|(last, sent_at)| {
            let is_urgent = last.missing != state.missing
                || last.counted_revision != state.counted_revision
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
    fn a_change_for_the_election_or_a_command_is_reported_at_once_and_new_numbers_later() {
        let now = Instant::now();
        let last = ForwarderState::default();
        let mut reporter = Reporter::new(None, now);
        assert!(reporter.is_state_report_due(&last, now));
        reporter.last_state = Some((last.clone(), now));
        let mut synced = last.clone();
        synced.transfers.received.insert([192, 0, 2, 22].into());
        let failed = ForwarderState {
            missing: Some(ForwardingObstacle::forwarder_still_starting()),
            ..last.clone()
        };
        let counted = ForwarderState {
            unconfirmed: 1,
            ..last.clone()
        };
        let complete = ForwarderState {
            counted_revision: Some(1),
            ..last.clone()
        };
        let states = [&last, &synced, &failed, &complete, &counted];
        let due_at = |at| states.map(|state| reporter.is_state_report_due(state, at));
        assert_eq!(due_at(now), [false, true, true, true, false]);
        assert_eq!(
            due_at(now + COUNT_INTERVAL),
            [false, true, true, true, true]
        );
    }
}
