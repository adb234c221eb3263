//! Combines the files of several nodes into one cluster with its VIPs.

pub(crate) mod cluster;
pub(crate) mod dead_interval;
pub(crate) mod vips;
