//! One run of each type of health check.

pub(super) mod agent;
pub(super) mod probe;
pub(super) mod protocols;
pub(super) mod steps;
