//! The other nodes as plain values, for reports.

use std::net::IpAddr;

use super::{MemberState, Members};
use chinthe_model::{Advertisement, MemberId, Time};

/// Another node at one moment.
#[derive(Debug, Clone)]
pub struct MemberObservation {
    /// The member's id.
    pub id: MemberId,
    /// The address from which the member sends.
    pub address: IpAddr,
    /// Whether the member runs.
    pub state: MemberState,
    /// The member's newest advertisement.
    pub advertisement: Advertisement,
    /// When that advertisement arrived.
    pub advertised_at: Time,
    /// When that advertisement or a repetition of it last arrived.
    pub last_seen_at: Time,
    /// The member's multicast arrives here, and its unicast doesn't.
    pub is_only_multicast: bool,
    /// The member runs, or is stopping and lets its connections end.
    pub may_have_connections: bool,
}

impl MemberObservation {
    /// The member's name.
    pub fn name(&self) -> &str {
        &self.advertisement.name
    }

    /// Whether the member has neither left nor been silent for long enough to count as dead.
    pub fn is_running(&self) -> bool {
        self.state <= MemberState::Suspect
    }
}

impl Members {
    /// Describes each member, in the order of the ids.
    pub fn observe(&self, now: Time) -> Vec<MemberObservation> {
        let members = self.iter().map(|(id, member)| MemberObservation {
            id,
            address: member.address,
            state: member.state(now),
            advertisement: member.advertisement.clone(),
            advertised_at: member.advertised_at,
            last_seen_at: member.last_seen_at,
            is_only_multicast: member.is_responsive(now) && member.is_received_only_by_multicast(),
            may_have_connections: member.may_have_connections(now),
        });
        members.collect()
    }
}
