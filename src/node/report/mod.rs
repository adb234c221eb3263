//! What the node reports: status, problems, explanations, takeovers.

pub(crate) mod explanation;
pub(crate) mod failovers;
pub(crate) mod forecast;
pub(crate) mod incidents;
pub(crate) mod problem_watch;
pub(crate) mod problems;
pub(crate) mod publisher;
pub(crate) mod snapshot;
pub(crate) mod systemd;
pub(crate) mod throttle;
