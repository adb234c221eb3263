//! The rank, by which all nodes order the candidates for a VIP.

use std::cmp::{Ordering, Reverse};
use std::net::IpAddr;

use crate::members::{MemberWithVipEntry, Members};
use chinthe_model::{ADDRESS_OWNER, Time, VipAdvertisement, VipId};

/// The rank of a candidate for a VIP. Ranks are compared field by field, and the higher one wins.
/// Each node advertises its own rank, so all nodes have the same order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// The VIP is in a group, and the node holds the group's first VIP (its leader), which the
    /// other VIPs follow.
    pub is_pinned: bool,
    /// The node has priority 255, so its kernel always answers for the address.
    pub is_owner: bool,
    /// How many of its own tests the node fails.
    pub faults: Reverse<u8>,
    /// The node's configuration file is older than that of the VIP's last holder, which lowers its
    /// rank.
    pub has_older_file: Reverse<bool>,
    /// The configured priority with the weights of all that the VIP tracks.
    pub effective_priority: u8,
    /// An operator has moved the VIP to the node.
    pub is_destination: bool,
    /// The tie-breaker of `placement = "spread"`.
    pub position: u16,
    /// The higher address wins a tie (RFC 9568 section 6.4.3).
    pub address: IpAddr,
}

impl Rank {
    /// The rank that a member advertises.
    pub fn of_member(other: &MemberWithVipEntry<'_>) -> Self {
        Self::from_advertisement(other.vip, other.member.address())
    }

    /// The rank that the node with this address advertises for a VIP.
    pub fn from_advertisement(vip: &VipAdvertisement, address: IpAddr) -> Self {
        Self {
            is_pinned: vip.pinned,
            is_owner: vip.effective_priority == ADDRESS_OWNER,
            faults: Reverse(vip.fitness.total_fault_count()),
            has_older_file: Reverse(vip.fitness.has_older_file),
            effective_priority: vip.effective_priority,
            is_destination: vip.fitness.is_destination,
            position: vip.position,
            address,
        }
    }

    /// Compares two ranks without the two tie-breakers: the position for `placement = "spread"`,
    /// and the IP address. A holder wins a tie before these two count.
    pub fn compare_without_tie_breakers(self, other: Self) -> Ordering {
        let tied = Self {
            position: other.position,
            address: other.address,
            ..self
        };
        tied.cmp(&other)
    }

    /// Whether this rank has fewer faults, whatever its other fields say.
    pub fn has_fewer_faults_than(self, other: Self) -> bool {
        self.faults.0 < other.faults.0
    }

    /// This backup's rank for a comparison with the holder. Fewer faults don't put it ahead of the
    /// holder if it fails a tracked check that the holder passes (`fails_check`). That check may
    /// tell the primary database from a replica.
    #[must_use]
    pub fn without_fault_lead_if_check_fails(mut self, holder: Self, fails_check: bool) -> Self {
        if fails_check && self.has_fewer_faults_than(holder) {
            self.faults = holder.faults;
        }
        self
    }
}

/// The other node that holds a VIP and is alive. Of several, the one with the highest rank.
pub fn best_living_holder(
    members: &Members,
    vip: VipId,
    now: Time,
) -> Option<MemberWithVipEntry<'_>> {
    members
        .holders(vip)
        .filter(|other| other.member.is_alive(now))
        .max_by_key(Rank::of_member)
}
