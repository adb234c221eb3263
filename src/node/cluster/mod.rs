//! What this node exchanges with other machines apart from the election: gossip with the members,
//! and VRRP with keepalived during a migration.

pub(crate) mod adoption;
pub(crate) mod clock_offsets;
pub(crate) mod connections;
pub(crate) mod events;
pub(crate) mod link;
pub(crate) mod problems;
pub(crate) mod roster;
