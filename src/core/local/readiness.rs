//! The readiness of this node: whether it may hold VIPs. It may not before it can serve clients,
//! nor while it is isolated.
//!
//! A node becomes ready when all of this is true:
//!
//! * The proxy listens, and every backend has had a health check.
//! * The membership has settled: all configured peers have been seen (any peer if none is
//!   configured), or one second has passed.
//! * The state that the cluster had before this node started has arrived, or the wait for it is
//!   over.
//! * The holders' forwarded connections have arrived (`transfers`).
//!
//! A node that loses all peers and all backends at nearly the same time is isolated: its own
//! network has probably failed although the link is up. It is ready again when that has ended and a
//! new sweep of health checks, which covers every backend, is complete.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::timing::Timing;
use crate::model::{Cause, Time};

/// How long a node waits for peers that it has not seen, unless three advertisement intervals are
/// longer.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The longest time after its start for which a node leaves vacant VIPs to better nodes that are
/// still starting, as when a whole cluster starts.
const LONGEST_START: Duration = Duration::from_secs(10);
/// If a node loses all peers and all backends within this time, it assumes a common cause: its own
/// network. The time is long because health checks need some time to fail.
const ISOLATION_WINDOW: Duration = Duration::from_secs(10);

/// The state from which follows whether this node is ready to hold VIPs: it has finished its start,
/// can serve clients, and isn't isolated.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Readiness {
    /// The number of configured peers. A reload that changes it doesn't make the node wait for
    /// peers again.
    #[serde(skip)]
    expected_peers: usize,
    /// The start of the cluster is over when no node has appeared or become ready for this time.
    #[serde(skip)]
    start_pause: Duration,
    /// When the node stops waiting for peers that it has not seen.
    settles_at: Time,
    settled: bool,
    /// Until when the cluster counts as starting. Each node that appears or becomes ready extends
    /// this time, up to `start_limit`.
    start_ends_at: Time,
    start_limit: Time,
    /// The highest value so far of the number of peers seen plus the number of ready nodes. When it
    /// grows, the cluster is still starting, and `start_ends_at` is extended.
    start_progress: usize,
    /// When the node stops waiting for the peers' gossip state.
    sync_ends_at: Time,
    synced: bool,
    /// All waits of the node's start are over. A later bulk sync of forwarded connections doesn't
    /// make the node unready again.
    has_started: bool,
    ready: bool,
    isolated: bool,
    peers_lost_at: Option<Time>,
    backends_lost_at: Option<Time>,
    /// This node has reached a backend at some time since its start. Only then can it count as
    /// having lost all backends.
    had_backends: bool,
}

/// The facts from which a node's readiness follows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadinessFacts {
    /// All services accept connections.
    pub(crate) listening: bool,
    /// Every backend has had a health check since the present sweep began. A sweep begins at the
    /// start, and when the node's network has failed or returned.
    pub(crate) sweep_complete: bool,
    /// The kernel-forwarded connections of a holder have not all arrived yet.
    pub(crate) is_receiving: bool,
    /// The number of other nodes of which this node has an advertisement.
    pub(crate) peers_seen: usize,
    /// The number of peers that can hold a VIP.
    pub(crate) peers_ready: usize,
    /// This node has received advertisements of other nodes, and none of those nodes is responsive
    /// now.
    pub(crate) peers_gone: bool,
    /// All peers are gone, and at least one disappeared without resigning.
    pub(crate) peers_lost: bool,
    /// This node reaches at least one backend, or no backend is configured.
    pub(crate) backends_reached: bool,
    /// At least one backend is down, or ejected after a failed connect. Backends that operators
    /// have taken out of use don't count.
    pub(crate) backends_failed: bool,
}

impl Readiness {
    /// The readiness of a node that starts `now`. It waits up to `sync_timeout` for the cluster's
    /// state.
    pub(crate) fn new(
        expected_peers: usize,
        timing: Timing,
        sync_timeout: Duration,
        now: Time,
    ) -> Self {
        let settles_at = now + SETTLE_TIME.max(timing.interval * 3);
        let mut readiness = Self {
            settles_at,
            start_ends_at: settles_at,
            start_limit: now + LONGEST_START,
            sync_ends_at: now + sync_timeout,
            synced: sync_timeout.is_zero(),
            ..Self::default()
        };
        readiness.reload(expected_peers, timing);
        readiness.record_start_progress(now);
        readiness
    }

    pub(crate) fn reload(&mut self, expected_peers: usize, timing: Timing) {
        self.expected_peers = expected_peers;
        self.start_pause = SETTLE_TIME.max(timing.hang_timeout);
    }

    fn record_start_progress(&mut self, now: Time) {
        self.start_ends_at = self
            .start_ends_at
            .max((now + self.start_pause).min(self.start_limit));
    }

    /// Records that the peers' gossip state has arrived.
    pub(crate) fn record_gossip_synced(&mut self) {
        self.synced = true;
    }

    /// Whether the peers' gossip state, such as operator overrides, has arrived since this node's
    /// start, or the wait for it is over.
    pub(crate) fn is_gossip_synced(&self) -> bool {
        self.synced
    }

    /// Updates whether this node is ready to hold VIPs. Returns `true` if the node has just become
    /// isolated, that is, has lost all peers and all backends. All backends then have to be checked
    /// again.
    pub(crate) fn update(&mut self, facts: &ReadinessFacts, now: Time) -> bool {
        // The node stops waiting for peers when it has seen all configured ones. If none is
        // configured, any peer is enough, unless all that it has seen are already gone.
        let all_seen = facts.peers_seen >= self.expected_peers.max(1);
        let only_gone = self.expected_peers == 0 && facts.peers_gone;
        self.settled |= now >= self.settles_at || (all_seen && !only_gone);

        let progress = facts.peers_seen + facts.peers_ready + usize::from(self.ready);
        if self.has_just_started(now) && progress > self.start_progress {
            self.start_progress = progress;
            self.record_start_progress(now);
        }

        // Dead peers can't send the cluster's state. If the holder dies while this node waits for
        // it, this node has to take over.
        let no_source = self.settled && facts.peers_gone && facts.peers_seen >= self.expected_peers;
        self.synced |= now >= self.sync_ends_at || no_source;

        self.had_backends |= facts.backends_reached;
        let backends_lost = self.had_backends && facts.backends_failed && !facts.backends_reached;
        update_lost_at(&mut self.peers_lost_at, facts.peers_lost, now);
        update_lost_at(&mut self.backends_lost_at, backends_lost, now);
        let was_isolated = self.isolated;
        self.isolated = match (self.peers_lost_at, self.backends_lost_at) {
            (Some(peers), Some(backends)) => {
                was_isolated || are_losses_nearly_simultaneous(peers, backends)
            }
            (None, _) | (_, None) => false,
        };

        if was_isolated && !self.isolated {
            // The other nodes may have been isolated, too. So treat the return like a start of the
            // cluster, in which nodes wait for better ones.
            self.start_ends_at = now + self.start_pause;
        }

        self.has_started |= self.settled && self.synced && facts.listening && !facts.is_receiving;
        self.ready = self.has_started && !self.isolated && facts.listening && facts.sweep_complete;
        self.isolated && !was_isolated
    }

    /// Why this node may not hold VIPs; `None` if it may.
    pub(crate) fn ineligibility(&self) -> Option<Cause> {
        if self.isolated {
            Some(Cause::Isolated)
        } else if self.ready {
            None
        } else {
            Some(Cause::Ineligible)
        }
    }

    /// Whether this node has just started, and other nodes may still be starting together with it.
    pub(crate) fn has_just_started(&self, now: Time) -> bool {
        now < self.start_ends_at
    }

    /// Whether this node has just started, or is isolated from all peers and backends. The return
    /// of an isolated node's network counts as a start.
    pub(crate) fn is_starting_or_isolated(&self, now: Time) -> bool {
        self.has_just_started(now) || self.isolated
    }

    /// Whether this node has lost all peers, and did so within [`ISOLATION_WINDOW`] of `time`.
    pub(crate) fn has_lost_peers_around(&self, time: Time) -> bool {
        self.peers_lost_at
            .is_some_and(|lost_at| are_losses_nearly_simultaneous(lost_at, time))
    }

    /// When the readiness may change without any other event.
    pub(crate) fn deadline(&self) -> Option<Time> {
        let settles_at = (!self.settled).then_some(self.settles_at);
        let sync_ends_at = (!self.synced).then_some(self.sync_ends_at);
        settles_at.into_iter().chain(sync_ends_at).min()
    }
}

fn are_losses_nearly_simultaneous(loss: Time, other_loss: Time) -> bool {
    loss.since(other_loss).max(other_loss.since(loss)) <= ISOLATION_WINDOW
}

/// Sets `lost_at` when a loss begins, keeps it while the loss lasts, and clears it afterwards.
fn update_lost_at(lost_at: &mut Option<Time>, is_lost: bool, now: Time) {
    *lost_at = is_lost.then(|| lost_at.unwrap_or(now));
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMING: Timing = Timing {
        interval: Duration::from_millis(100),
        hang_timeout: Duration::from_secs(2),
    };

    /// The facts of a healthy node with one peer.
    const HEALTHY: ReadinessFacts = ReadinessFacts {
        listening: true,
        sweep_complete: true,
        is_receiving: false,
        peers_seen: 1,
        peers_ready: 1,
        peers_gone: false,
        peers_lost: false,
        backends_reached: true,
        backends_failed: false,
    };

    fn at(milliseconds: u64) -> Time {
        Time::from_nanos(milliseconds * 1_000_000)
    }

    fn node(expected_peers: usize, sync_timeout: Duration) -> Readiness {
        Readiness::new(expected_peers, TIMING, sync_timeout, at(0))
    }

    #[test]
    fn a_node_is_ready_once_it_listens_and_has_checked_its_backends_and_seen_its_peers() {
        for facts in [
            ReadinessFacts {
                listening: false,
                ..HEALTHY
            },
            ReadinessFacts {
                sweep_complete: false,
                ..HEALTHY
            },
            ReadinessFacts {
                peers_seen: 0,
                ..HEALTHY
            },
        ] {
            let mut readiness = node(1, Duration::ZERO);
            readiness.update(&facts, at(10));
            assert_eq!(
                readiness.ineligibility(),
                Some(Cause::Ineligible),
                "{facts:?}"
            );
            readiness.update(&HEALTHY, at(20));
            assert_eq!(readiness.ineligibility(), None);
        }
    }

    #[test]
    fn a_node_without_peers_is_ready_after_one_second() {
        for expected_peers in [0, 1] {
            let alone = ReadinessFacts {
                peers_seen: 0,
                ..HEALTHY
            };
            let mut readiness = node(expected_peers, Duration::ZERO);
            readiness.update(&alone, at(999));
            assert!(readiness.ineligibility().is_some());
            assert_eq!(readiness.deadline(), Some(at(1000)));
            readiness.update(&alone, at(1000));
            assert_eq!(readiness.ineligibility(), None);
        }
    }

    #[test]
    fn without_configured_peers_a_node_is_ready_once_any_peer_has_been_seen() {
        let mut readiness = node(0, Duration::ZERO);
        readiness.update(
            &ReadinessFacts {
                peers_seen: 0,
                ..HEALTHY
            },
            at(10),
        );
        assert!(readiness.ineligibility().is_some());
        readiness.update(&HEALTHY, at(20));
        assert_eq!(readiness.ineligibility(), None);
    }

    #[test]
    fn without_configured_peers_a_peer_that_is_already_gone_does_not_settle_the_membership() {
        let mut readiness = node(0, Duration::from_secs(1));
        readiness.update(
            &ReadinessFacts {
                peers_gone: true,
                ..HEALTHY
            },
            at(10),
        );
        assert!(readiness.ineligibility().is_some());
        readiness.update(&HEALTHY, at(20));
        assert!(
            readiness.ineligibility().is_some(),
            "the new peer has the cluster's state"
        );
        readiness.record_gossip_synced();
        readiness.update(&HEALTHY, at(30));
        assert_eq!(readiness.ineligibility(), None);
    }

    #[test]
    fn a_node_that_loses_all_peers_and_backends_at_once_is_not_ready_until_a_new_sweep_is_complete()
    {
        let mut readiness = node(1, Duration::ZERO);
        readiness.update(&HEALTHY, at(0));
        let no_peers = ReadinessFacts {
            peers_gone: true,
            peers_lost: true,
            ..HEALTHY
        };
        readiness.update(&no_peers, at(1000));
        assert_eq!(
            readiness.ineligibility(),
            None,
            "the peers alone may have died"
        );
        let isolated = ReadinessFacts {
            backends_reached: false,
            backends_failed: true,
            ..no_peers
        };
        assert!(readiness.update(&isolated, at(6000)));
        assert_eq!(readiness.ineligibility(), Some(Cause::Isolated));
        readiness.update(
            &ReadinessFacts {
                sweep_complete: false,
                ..HEALTHY
            },
            at(7000),
        );
        assert_eq!(
            readiness.ineligibility(),
            Some(Cause::Ineligible),
            "the new sweep is not complete"
        );
        readiness.update(&HEALTHY, at(8000));
        assert_eq!(readiness.ineligibility(), None);
    }

    #[test]
    fn the_end_of_an_isolation_counts_as_a_start() {
        let mut readiness = node(1, Duration::ZERO);
        readiness.update(&HEALTHY, at(0));
        let no_peers = ReadinessFacts {
            peers_gone: true,
            peers_lost: true,
            peers_ready: 0,
            ..HEALTHY
        };
        readiness.update(
            &ReadinessFacts {
                backends_reached: false,
                backends_failed: true,
                ..no_peers
            },
            at(20_000),
        );
        readiness.update(
            &ReadinessFacts {
                peers_ready: 0,
                ..HEALTHY
            },
            at(30_000),
        );
        assert!(readiness.has_just_started(at(31_999)) && !readiness.has_just_started(at(32_000)));
    }

    #[test]
    fn a_node_that_loses_its_backends_long_after_its_peers_stays_ready() {
        let mut readiness = node(1, Duration::ZERO);
        readiness.update(&HEALTHY, at(0));
        let no_peers = ReadinessFacts {
            peers_gone: true,
            peers_lost: true,
            ..HEALTHY
        };
        readiness.update(&no_peers, at(1000));
        readiness.update(
            &ReadinessFacts {
                backends_reached: false,
                backends_failed: true,
                ..no_peers
            },
            at(20_000),
        );
        assert_eq!(readiness.ineligibility(), None);
    }

    #[test]
    fn backends_in_maintenance_are_not_lost() {
        let mut readiness = node(1, Duration::ZERO);
        readiness.update(&HEALTHY, at(0));
        // In maintenance there are no health checks: the backends are neither reached nor failed.
        let facts = ReadinessFacts {
            peers_gone: true,
            peers_lost: true,
            backends_reached: false,
            ..HEALTHY
        };
        assert!(!readiness.update(&facts, at(1000)));
        assert_eq!(readiness.ineligibility(), None);
    }

    #[test]
    fn a_node_waits_for_the_state_of_the_cluster_for_a_limited_time() {
        let timeout = Duration::from_secs(2);
        let mut readiness = node(1, timeout);
        readiness.update(&HEALTHY, at(100));
        assert!(readiness.ineligibility().is_some());
        readiness.record_gossip_synced();
        readiness.update(&HEALTHY, at(200));
        assert_eq!(readiness.ineligibility(), None);

        let mut readiness = node(1, timeout);
        readiness.update(&HEALTHY, at(100));
        assert_eq!(readiness.deadline(), Some(at(2000)));
        readiness.update(&HEALTHY, at(2000));
        assert_eq!(readiness.ineligibility(), None);
    }

    #[test]
    fn a_node_does_not_wait_for_the_state_of_the_cluster_when_all_peers_are_gone() {
        let timeout = Duration::from_secs(2);
        let gone = ReadinessFacts {
            peers_gone: true,
            ..HEALTHY
        };
        let mut readiness = node(1, timeout);
        readiness.update(&HEALTHY, at(100));
        assert!(readiness.ineligibility().is_some());
        readiness.update(&gone, at(200));
        assert_eq!(readiness.ineligibility(), None);

        let mut readiness = node(2, timeout);
        readiness.update(&gone, at(1500));
        assert!(
            readiness.ineligibility().is_some(),
            "the second peer may be alive"
        );
        readiness.update(&gone, at(2000));
        assert_eq!(readiness.ineligibility(), None);
    }
}
