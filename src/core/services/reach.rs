//! The backends that a node has *lost*, and the part of a service that it still reaches.
//!
//! A backend is lost on a node when all its checks there have failed for 15 s, while another running
//! node is steady for it. The node still serves with its other backends, so no extra checks hurry this.
//!
//! The health views show which backends are down on only some nodes. A node that is steady for such a
//! backend advertises that. So the advertisements of nodes that agree have nothing about backends.

use std::time::Duration;

use super::{Backend, Service};
use crate::members::Members;
use crate::model::{AdminState, BackendSet, CheckFailure, MemberId, Time, Verdict};

/// How long all checks of a backend have to fail on one node, and pass on another, for a loss.
pub(super) const LOSS_TIME: Duration = Duration::from_secs(15);

/// How many of a service's backends a node reaches. Only those count that would get clients on some node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reach {
    /// The backends that count, including the lost ones. It may be 0 if none is lost.
    pub total: u32,
    /// The backends that the node has lost; `total` at most.
    pub lost: u32,
}

/// The other running nodes, whose views and advertisements decide about this node's losses.
#[derive(Clone, Copy)]
pub(crate) struct Peers<'a> {
    pub(crate) members: &'a Members,
    /// This node's configuration file. A position in a list of backends has a meaning only with it.
    pub(crate) file: [u8; 8],
    pub(crate) now: Time,
}

impl Peers<'_> {
    /// Whether another running node has this verdict on a backend.
    fn has_view(self, backend: &Backend, verdict: Verdict) -> bool {
        let mut running = self.members.alive_or_suspect(self.now);
        running.any(|(id, _)| backend.views().get(id) == verdict)
    }

    /// Whether another running node advertises that it is steady for the backend at `position`.
    fn has_steady_node(self, service: &Service, position: usize) -> bool {
        self.members.alive_or_suspect(self.now).any(|(_, member)| {
            let theirs = member.advertisement();
            let steady = &theirs.extension.steady_backends;
            theirs.config == self.file && steady.contains(service.id, position)
        })
    }

    /// Whether a member advertises that it has lost the backend at `position`.
    pub(crate) fn has_lost(self, member: MemberId, service: &Service, position: usize) -> bool {
        self.members.get(member).is_some_and(|member| {
            let theirs = member.advertisement();
            let lost = &theirs.extension.lost_backends;
            theirs.config == self.file && lost.contains(service.id, position)
        })
    }
}

/// What this node derives from its differences to the other nodes about one service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Losses {
    pub(super) reach: Reach,
    /// A backend that counts is down only here, and its checks haven't failed for [`LOSS_TIME`] yet.
    pub(super) is_pending: bool,
}

impl Service {
    /// Decides which backends are lost on this node. Returns whether anything has changed.
    pub(super) fn update_losses(&mut self, peers: Peers<'_>) -> bool {
        let before = std::mem::take(&mut self.losses);
        if self.tally.disputed == 0 && self.tally.lost == 0 {
            return self.losses != before;
        }
        let mut has_changed = false;
        for position in 0..self.backends.len() {
            let is_lost = self.is_lost(position, peers);
            if is_lost != self.backends[position].is_lost {
                self.change_backend(position, |backend| backend.is_lost = is_lost);
                has_changed = true;
            }
        }
        let is_lost = |position: usize| self.backends[position].is_lost;
        let counted = self.counted_backends(is_lost, peers);
        let is_pending = counted.iter().any(|position| {
            let backend = &self.backends[*position];
            !backend.is_lost && backend.fails_checks() && !backend.has_failed_for(LOSS_TIME)
        });
        self.losses = Losses {
            reach: count_lost(&counted, is_lost),
            is_pending,
        };
        has_changed || self.losses != before
    }

    /// Whether the backend at `position` is lost on this node from now on.
    fn is_lost(&self, position: usize, peers: Peers<'_>) -> bool {
        let backend = &self.backends[position];
        if backend.verdict() != Verdict::Down {
            return false;
        }
        if peers.has_view(backend, Verdict::Down) && !peers.has_view(backend, Verdict::Up) {
            // The backend is down for the others, too. Missing views end no loss: a reload drops them.
            return false;
        }
        if backend.is_lost {
            // One late check on the other node must not bring the VIP back.
            return true;
        }
        backend.has_failed_for(LOSS_TIME)
            && !self.is_tested_only_here(backend)
            && peers.has_steady_node(self, position)
    }

    /// Whether a backend's checks fail at a port that only the node with the clients tests. Their
    /// success on another node then shows nothing.
    fn is_tested_only_here(&self, backend: &Backend) -> bool {
        let settings = backend.settings();
        let is_refused = backend.failure() == Some(&CheckFailure::Refused);
        // A client that finds a UDP port closed fails its node's checks of any type.
        settings.has_no_check || self.is_udp && settings.has_indirect_check && is_refused
    }

    /// The positions of the backends that would get clients on some node: those of the first group that
    /// any node reaches. So a node that has lost that whole group gains nothing by a `backup`.
    fn counted_backends(&self, is_lost: impl Fn(usize) -> bool, peers: Peers<'_>) -> Vec<usize> {
        let mut counted = Vec::new();
        let mut first_backup = None;
        for (position, backend) in self.backends.iter().enumerate() {
            let is_in_service = backend.admin() == AdminState::Ready
                && backend.weight() > 0
                && !backend.is_drained_by_agent();
            let is_up_somewhere = backend.verdict() == Verdict::Up
                || is_lost(position)
                || peers.has_view(backend, Verdict::Up);
            if !is_in_service || !is_up_somewhere {
                continue;
            }
            if backend.settings().is_backup {
                first_backup.get_or_insert(position);
                continue;
            }
            counted.push(position);
            if self.balance.waits_for_verdict() && backend.settings().max_connections.is_none() {
                // With `balance = "first"` this backend takes all further clients.
                break;
            }
        }
        if counted.is_empty() {
            counted.extend(first_backup);
        }
        counted
    }

    /// The part of the service that this node reaches, as of the last decision.
    pub(crate) fn reach(&self) -> Reach {
        self.losses.reach
    }

    /// The part of the service that another node reaches, by its advertisement.
    pub(crate) fn reach_of(&self, member: MemberId, peers: Peers<'_>) -> Reach {
        let is_lost = |position| peers.has_lost(member, self, position);
        count_lost(&self.counted_backends(is_lost, peers), is_lost)
    }

    /// Whether a backend is down only on this node, and may count as lost in a few seconds.
    pub(crate) fn has_pending_loss(&self) -> bool {
        self.losses.is_pending
    }

    /// Adds the backends that this node has lost to a set.
    pub(super) fn collect_lost(&self, set: &mut BackendSet) {
        if self.tally.lost == 0 {
            return;
        }
        for (position, backend) in self.backends.iter().enumerate() {
            if backend.is_lost {
                set.insert(self.id, position);
            }
        }
    }

    /// Adds the backends to a set that are down on another node, while this one is steady for them.
    pub(super) fn collect_steady(&self, set: &mut BackendSet, peers: Peers<'_>) {
        if self.tally.disputed == 0 {
            return;
        }
        for (position, backend) in self.backends.iter().enumerate() {
            // A node is steady from its start, so its checks also have to cover the time of the loss.
            if peers.has_view(backend, Verdict::Down)
                && backend.is_usable()
                && backend.is_steady(peers.now)
                && backend.has_passed_since(peers.now - LOSS_TIME)
            {
                set.insert(self.id, position);
            }
        }
    }
}

/// The reach of a node, from the positions of the backends that count.
fn count_lost(counted: &[usize], is_lost: impl Fn(usize) -> bool) -> Reach {
    let lost = counted.iter().filter(|position| is_lost(**position));
    Reach {
        total: counted.len() as u32,
        lost: lost.count() as u32,
    }
}
