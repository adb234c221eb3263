//! The virtual switch, its machines, and the observation of ARP and ND.

pub(super) mod arp;
pub(super) mod arp_monitor;
pub(super) mod discovery;
pub(super) mod machine;
pub(super) mod net;
