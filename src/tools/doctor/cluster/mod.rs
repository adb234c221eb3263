//! The checks that ask the daemon, the other nodes and the backends.

pub(super) mod backends;
pub(super) mod beacons;
pub(super) mod daemon;
pub(super) mod names;
pub(super) mod peers;
pub(super) mod vips;
pub(super) mod vrrp;
