//! The waits for the bulk sync of kernel-forwarded connections.
//!
//! With `forward = "kernel"` every node has replicas of all connections. A node that starts or
//! returns gets them in a bulk sync, here called a *transfer*. If it took a VIP during the
//! transfer, it would reset connections. So:
//!
//! * A starting node is not ready until it has the connections of all holders.
//! * A holder hands a VIP only to a node that has confirmed its connections, unless the holder
//!   stops or fails.
//!
//! Both waits end when no transfer makes progress for 5 s: the other node may have a configuration
//! without such a service.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::model::{Time, Transfers, VipState};
use chinthe_election::members::{Member, Members};

/// A node stops waiting for the bulk syncs of forwarded connections when none has made progress for
/// this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks the bulk syncs of forwarded connections that this node waits for, before it becomes ready
/// or hands a VIP over.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConnectionSyncWait {
    /// The latest state of the bulk syncs; `None` without a service that the kernel forwards.
    transfers: Option<Transfers>,
    /// The addresses of the members whose bulk sync of forwarded connections with this node is
    /// incomplete in either direction.
    pending: BTreeSet<IpAddr>,
    /// When this node stops waiting for the incomplete bulk syncs, unless one makes progress;
    /// `None` if it doesn't wait.
    ends_at: Option<Time>,
    /// The members whose bulk sync has stalled, so that this node has stopped waiting for it.
    /// Progress of other members' syncs doesn't make it wait for these again.
    given_up: BTreeSet<IpAddr>,
}

impl ConnectionSyncWait {
    pub(crate) fn record_sync_state(&mut self, transfers: Option<Transfers>, now: Time) {
        let progress =
            |transfers: &Option<Transfers>| transfers.as_ref().map(|transfers| transfers.progress);
        if progress(&transfers) != progress(&self.transfers) {
            self.ends_at = Some(now + STALL_TIMEOUT);
        }
        self.transfers = transfers;
    }

    pub(crate) fn update_pending_members(&mut self, members: &Members, now: Time) {
        let Some(Transfers {
            received,
            confirmed,
            ..
        }) = &self.transfers
        else {
            return;
        };
        let peers = members
            .alive_or_suspect(now)
            .map(|(_, member)| member.address());
        let pending: BTreeSet<IpAddr> = peers
            .filter(|peer| !received.contains(peer) || !confirmed.contains(peer))
            .collect();
        if !pending.is_subset(&self.pending) {
            self.ends_at = Some(now + STALL_TIMEOUT);
        }
        if self.ends_at.take_if(|at| now >= *at).is_some() {
            self.given_up.clone_from(&pending);
        }
        self.given_up.retain(|peer| pending.contains(peer));
        self.pending = pending;
    }

    /// Whether this node still waits for the bulk sync of the kernel-forwarded connections of a
    /// node that holds a VIP.
    pub(crate) fn awaits_connections_of_holder(&self, members: &Members, now: Time) -> bool {
        let Some(transfers) = &self.transfers else {
            return false;
        };
        members.alive_or_suspect(now).any(|(_, member)| {
            let is_holder = member.advertisement().has_vip_in_state(VipState::Active);
            is_holder && self.is_waiting_for(member, &transfers.received)
        })
    }

    /// Whether a member still has to confirm that it has received this node's forwarded
    /// connections.
    pub(crate) fn awaits_confirmation_from(&self, member: &Member) -> bool {
        self.transfers
            .as_ref()
            .is_some_and(|transfers| self.is_waiting_for(member, &transfers.confirmed))
    }

    fn is_waiting_for(&self, member: &Member, complete: &BTreeSet<IpAddr>) -> bool {
        !complete.contains(&member.address()) && !self.given_up.contains(&member.address())
    }
}
