//! The rank, by which all nodes order the candidates for a VIP.

use std::net::IpAddr;

use crate::members::{Advertising, Members};
use crate::model::{Time, VipAdvertisement, VipId};

/// The rank of a candidate for a VIP. Ranks are compared field by field, and the higher one wins.
/// Each node advertises its own rank, so all nodes have the same order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    pub(crate) is_pinned: bool,
    /// The node hasn't failed the path checks, and no other node is known to serve clients better.
    pub(crate) is_fit: bool,
    pub(crate) effective_priority: u8,
    pub(crate) position: u16,
    /// The higher address wins a tie (RFC 9568 section 6.4.3).
    pub(crate) address: IpAddr,
}

impl Rank {
    pub(crate) fn of((_, member, vip): &Advertising<'_>) -> Self {
        Self::advertised(vip, member.address())
    }

    /// The rank that the node with this address advertises for a VIP.
    pub fn advertised(vip: &VipAdvertisement, address: IpAddr) -> Self {
        Self {
            is_pinned: vip.pinned,
            is_fit: vip.path_failure.is_none() && !vip.is_worse,
            effective_priority: vip.effective_priority,
            position: vip.position,
            address,
        }
    }

    /// Whether two ranks differ only in the tie-breakers, position and address. The policy doesn't
    /// move a VIP for those.
    pub(super) fn ties_with(self, other: Self) -> bool {
        let merit = |rank: Self| (rank.is_pinned, rank.is_fit, rank.effective_priority);
        merit(self) == merit(other)
    }
}

/// The other node that holds a VIP and is alive. Of several, the one with the highest rank.
pub(crate) fn holder(members: &Members, vip: VipId, now: Time) -> Option<Advertising<'_>> {
    members
        .holders(vip)
        .filter(|(_, member, _)| member.is_alive(now))
        .max_by_key(Rank::of)
}
