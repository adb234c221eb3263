//! `[[check]]`: a command, a server, a process, an interface or a file that VIPs can track.

use std::path::PathBuf;
use std::time::Duration;

use chinthe_model::CheckId;

use super::health_check::HealthCheck;

/// `[[check]]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// The hash of the name.
    pub id: CheckId,
    /// The name that `track` refers to.
    pub name: String,
    /// What is checked.
    pub kind: CheckKind,
    /// From the end of one run to the start of the next.
    pub interval: Duration,
    /// The longest run.
    pub timeout: Duration,
    /// Successes in a row after which the check succeeds again.
    pub rise: u32,
    /// Failures in a row after which the check fails.
    pub fall: u32,
    /// Whether the check is meant to succeed on one node only.
    pub passes_on_one: bool,
}

impl Check {
    /// The port to which the check connects, if that is on the node itself.
    pub fn local_port(&self) -> Option<u16> {
        let CheckKind::Server(server) = &self.kind else {
            return None;
        };
        if server.address.is_none_or(|ip| ip.is_loopback()) {
            server.port
        } else {
            None
        }
    }
}

/// What a `[[check]]` checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckKind {
    /// Program and arguments; never empty. Succeeds with exit status 0.
    Command(Vec<String>),
    /// Succeeds as this health check of a backend does. Its times and counts are not used.
    Server(Box<HealthCheck>),
    /// Succeeds while a process has this name.
    Process(String),
    /// Succeeds while this interface is up and has a carrier.
    Interface(String),
    /// The number in this file multiplies the weight. Succeeds while it is 0.
    File(PathBuf),
}
