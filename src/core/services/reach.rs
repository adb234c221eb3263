//! The backends that a node has *lost*, and the part of a service that it still reaches.
//!
//! A backend is lost on a node when all its checks there have failed for 15 s, while another
//! running node is *steady* for it: no check of it has failed or been late there for five minutes.
//! The node still serves with its other backends, so no extra checks hurry this.
//!
//! The health views show which backends are down on only some nodes. A node that is steady for such a
//! backend advertises that, and so does one that remembers a loss from before the other node's
//! restart. So the advertisements of nodes that agree have nothing about backends.

use std::time::Duration;

use super::{Backend, Service};
use crate::model::{AdminState, BackendReach, BackendSet, CheckFailure, MemberId, Time, Verdict};
use chinthe_election::members::Members;

/// How long all health checks of a backend have to fail on one node, and pass on another, before
/// the backend counts as lost on the first node. That can lower its priority.
pub(super) const LOSS_TIME: Duration = Duration::from_secs(15);

/// For how many nodes a loss is remembered, before those that are gone are forgotten.
const MOST_REMEMBERED: usize = 64;

/// The other running nodes. Their verdicts and advertisements show which backends are down only on
/// this node.
#[derive(Clone, Copy)]
pub(crate) struct Peers<'a> {
    pub(crate) members: &'a Members,
    /// The hash of this node's configuration file. Nodes advertise backends by their position in
    /// the file, so only the lists of nodes with the same file can be read.
    pub(crate) file: [u8; 8],
    pub(crate) now: Time,
}

impl<'a> Peers<'a> {
    /// Whether another running node has this verdict on a backend.
    fn has_node_with_verdict(self, backend: &Backend, verdict: Verdict) -> bool {
        let mut running = self.members.alive_or_suspect(self.now);
        running.any(|(id, _)| backend.member_verdicts().get(id) == verdict)
    }

    /// Whether another running node advertises that its health checks of the backend at `position`
    /// pass reliably: none has failed or been late for five minutes, or since its start.
    fn has_node_with_steady_checks(self, service: &Service, position: usize) -> bool {
        self.members.alive_or_suspect(self.now).any(|(_, member)| {
            let theirs = member.advertisement();
            let steady = &theirs.extension.steady_backends;
            theirs.config == self.file && steady.contains(service.id, position)
        })
    }

    /// Whether `member` advertises that it has lost the backend at `position`: the backend's health
    /// checks keep failing there while they pass on another node.
    pub(crate) fn has_member_lost_backend(
        self,
        member: MemberId,
        service: &Service,
        position: usize,
    ) -> bool {
        (self.lost_backends_of(member)).is_some_and(|lost| lost.contains(service.id, position))
    }

    /// The backends that `member` advertises as lost. `None` if it has another file.
    pub(super) fn lost_backends_of(self, member: MemberId) -> Option<&'a BackendSet> {
        let theirs = self.members.get(member)?.advertisement();
        (theirs.config == self.file).then_some(&theirs.extension.lost_backends)
    }
}

/// The summary of a service's backends that are down on this node but up on another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct BackendLosses {
    pub(super) reach: BackendReach,
    /// A backend that would get clients on another node is down here, but its checks haven't failed
    /// for [`LOSS_TIME`] yet.
    pub(super) is_pending: bool,
}

impl Service {
    /// Decides which of the service's backends this node has *lost*: those whose health checks have
    /// failed here for 15 s while they pass on another node. Returns whether anything has changed.
    pub(super) fn update_lost_backends(&mut self, peers: Peers<'_>) -> bool {
        let before = std::mem::take(&mut self.losses);
        if self.tally.disputed == 0 && self.tally.lost == 0 {
            return self.losses != before;
        }
        let mut has_changed = false;
        for position in 0..self.backends.len() {
            self.remember_losses_of_members(position, peers);
            let is_lost = self.should_count_as_lost(position, peers);
            if is_lost != self.backends[position].is_lost {
                self.change_backend(position, |backend| backend.is_lost = is_lost);
                has_changed = true;
            }
        }
        let is_lost = |position: usize| self.backends[position].is_lost;
        let counted = self.backends_in_use_on_any_node(is_lost, peers);
        let is_pending = counted.iter().any(|position| {
            let backend = &self.backends[*position];
            !backend.is_lost && backend.fails_checks() && !backend.has_failed_for(LOSS_TIME)
        });
        self.losses = BackendLosses {
            reach: count_lost_backends(&counted, is_lost),
            is_pending,
        };
        has_changed || self.losses != before
    }

    fn remember_losses_of_members(&mut self, position: usize, peers: Peers<'_>) {
        let backend = &self.backends[position];
        let is_new = |&(id, verdict): &(MemberId, Verdict)| {
            verdict == Verdict::Down
                && !backend.lost_by.contains(&id)
                && peers.has_member_lost_backend(id, self, position)
        };
        let new = backend.member_verdicts().iter().find(is_new);
        if let Some((id, _)) = new {
            self.change_backend(position, |backend| {
                if backend.lost_by.len() >= MOST_REMEMBERED {
                    backend
                        .lost_by
                        .retain(|id| peers.members.get(*id).is_some());
                }
                backend.lost_by.insert(id);
            });
        }
    }

    /// Whether the backend at `position` has to count as lost on this node. That begins when its
    /// health checks have failed here for 15 s while they pass reliably on another node. It ends
    /// only when they pass here. A restart of the backend doesn't repair the way to it.
    fn should_count_as_lost(&self, position: usize, peers: Peers<'_>) -> bool {
        let backend = &self.backends[position];
        if backend.is_lost {
            return backend.fails_checks() || backend.verdict() == Verdict::Unknown;
        }
        // Views can be missing, because a reload drops them.
        let is_down_for_all = peers.has_node_with_verdict(backend, Verdict::Down)
            && !peers.has_node_with_verdict(backend, Verdict::Up);
        if backend.verdict() != Verdict::Down || is_down_for_all {
            return false;
        }
        backend.has_failed_for(LOSS_TIME)
            && !self.fails_test_that_peers_do_not_run(backend)
            && peers.has_node_with_steady_checks(self, position)
    }

    /// Whether a backend's checks fail at a port that only the node with the clients tests. Their
    /// success on another node then shows nothing.
    fn fails_test_that_peers_do_not_run(&self, backend: &Backend) -> bool {
        let settings = backend.settings();
        let is_refused = backend.failure() == Some(&CheckFailure::Refused);
        // A client that finds a UDP port closed fails its node's checks of any type.
        settings.has_no_check || self.is_udp && settings.has_indirect_check && is_refused
    }

    /// The positions of the backends that would get clients on some node: the regular backends that
    /// are up on any node, or else the first such `backup`. So a node that has lost all regular
    /// backends gains no priority by reaching a backup.
    fn backends_in_use_on_any_node(
        &self,
        is_lost: impl Fn(usize) -> bool,
        peers: Peers<'_>,
    ) -> Vec<usize> {
        let mut counted = Vec::new();
        let mut first_backup = None;
        for (position, backend) in self.backends.iter().enumerate() {
            let is_in_service = backend.admin_state() == AdminState::Ready
                && backend.weight() > 0
                && !backend.is_standby
                && !backend.is_drained_by_agent();
            let is_up_somewhere = backend.verdict() == Verdict::Up
                || is_lost(position)
                || peers.has_node_with_verdict(backend, Verdict::Up);
            if !is_in_service || !is_up_somewhere {
                continue;
            }
            if backend.settings().is_backup {
                first_backup.get_or_insert(position);
                continue;
            }
            counted.push(position);
            if self.balance.keeps_backend_until_marked_down()
                && backend.settings().max_connections.is_none()
            {
                // With `balance = "first"` this backend takes all further clients.
                break;
            }
        }
        if counted.is_empty() {
            counted.extend(first_backup);
        }
        counted
    }

    /// How many of the service's backends would get clients on some node, and how many of these
    /// fail their checks on this node but not on another, as of the last update.
    pub(crate) fn backend_reach(&self) -> BackendReach {
        self.losses.reach
    }

    /// How many of the service's backends would get clients on some node, and how many of these
    /// `member` advertises as lost, because their checks fail there but not on another node.
    pub(crate) fn backend_reach_of(&self, member: MemberId, peers: Peers<'_>) -> BackendReach {
        let is_lost = |position| peers.has_member_lost_backend(member, self, position);
        count_lost_backends(&self.backends_in_use_on_any_node(is_lost, peers), is_lost)
    }

    /// Whether a backend is down on this node and up on another, but for less than the 15 s after
    /// which that lowers this node's priority.
    pub(crate) fn has_backend_newly_down_only_here(&self) -> bool {
        self.losses.is_pending
    }

    /// Adds the backends to `set` whose health checks keep failing on this node while they pass on
    /// another.
    pub(super) fn collect_lost_backends(&self, set: &mut BackendSet) {
        if self.tally.lost == 0 {
            return;
        }
        for (position, backend) in self.backends.iter().enumerate() {
            if backend.is_lost {
                set.insert(self.id, position);
            }
        }
    }

    /// Adds the backends to `set` that are down on another node, while their health checks have
    /// passed here for 15 s and none has failed or been late lately. A backend that the other node
    /// has lost, and has not reached since, only has to be usable here.
    pub(super) fn collect_steady_backends(&self, set: &mut BackendSet, peers: Peers<'_>) {
        if self.tally.disputed == 0 {
            return;
        }
        for (position, backend) in self.backends.iter().enumerate() {
            // A node is steady from its start, so its checks also have to cover the time of the loss.
            let is_steady = backend.has_steady_checks(peers.now)
                && backend.has_passed_since(peers.now - LOSS_TIME);
            let is_down_on = |id: &MemberId| backend.member_verdicts().get(*id) == Verdict::Down;
            if peers.has_node_with_verdict(backend, Verdict::Down)
                && backend.is_usable()
                && (is_steady || backend.lost_by.iter().any(is_down_on))
            {
                set.insert(self.id, position);
            }
        }
    }
}

/// Counts the backends at the positions in `counted`, and those among them for which `is_lost` is
/// true.
fn count_lost_backends(counted: &[usize], is_lost: impl Fn(usize) -> bool) -> BackendReach {
    let lost = counted.iter().filter(|position| is_lost(**position));
    BackendReach {
        total: counted.len() as u32,
        lost: lost.count() as u32,
    }
}
