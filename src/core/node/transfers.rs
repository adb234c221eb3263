//! Open connections, as far as the election and the advertisements depend on them.
//!
//! With `forward = "kernel"` every node has copies of all connections. A node that starts or
//! returns gets them in a *transfer*. If it took a VIP during the transfer, it would reset
//! connections. So:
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

use crate::event::Transfers;
use crate::members::{Member, Members};
use crate::model::{Time, VipState};

/// Transfers without progress for this long are given up.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The waits for transfers.
#[derive(Debug, Clone, Default)]
pub(crate) struct TransferWait {
    /// `None` without a service that the kernel forwards.
    transfers: Option<Transfers>,
    /// The members with an incomplete transfer in either direction.
    pending: BTreeSet<IpAddr>,
    /// When the wait for them ends; `None` if it has ended.
    ends_at: Option<Time>,
    /// Those of `pending` for which the wait has ended. The transfers of others don't start it
    /// again.
    given_up: BTreeSet<IpAddr>,
}

impl TransferWait {
    pub(crate) fn record(&mut self, transfers: Option<Transfers>, now: Time) {
        let progress =
            |transfers: &Option<Transfers>| transfers.as_ref().map(|transfers| transfers.progress);
        if progress(&transfers) != progress(&self.transfers) {
            self.ends_at = Some(now + STALL_TIMEOUT);
        }
        self.transfers = transfers;
    }

    pub(crate) fn update(&mut self, members: &Members, now: Time) {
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

    /// Whether this node still waits for the connections of a holder.
    pub(crate) fn is_receiving(&self, members: &Members, now: Time) -> bool {
        let Some(transfers) = &self.transfers else {
            return false;
        };
        members.alive_or_suspect(now).any(|(_, member)| {
            let is_holder = member
                .advertisement()
                .vips
                .iter()
                .any(|vip| vip.state == VipState::Active);
            is_holder && self.is_waiting_for(member, &transfers.received)
        })
    }

    /// Whether a member still has to confirm this node's connections.
    pub(crate) fn is_sending_to(&self, member: &Member) -> bool {
        self.transfers
            .as_ref()
            .is_some_and(|transfers| self.is_waiting_for(member, &transfers.confirmed))
    }

    fn is_waiting_for(&self, member: &Member, complete: &BTreeSet<IpAddr>) -> bool {
        !complete.contains(&member.address()) && !self.given_up.contains(&member.address())
    }
}
