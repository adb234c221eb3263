//! The results of health checks, of DNS lookups and of agent checks.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::Verdict;

/// An address that the lookup of a backend's name has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ResolvedAddress {
    /// The SRV priority (RFC 2782); the lowest number is the best. An address gets connections only
    /// while no address with a better priority is reachable.
    pub priority: u16,
    /// The IP address and port at which the backend listens.
    pub address: SocketAddr,
    /// The address's part of the backend's connections, relative to the other addresses (SRV
    /// weight). At least 1.
    pub share: u16,
}

/// The latest report of an agent: a program beside the backend that tells the load balancer how
/// much load to send (HAProxy's `agent-check`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentAdvice {
    /// The agent reports this address of the backend as down. That counts even if its health checks
    /// succeed.
    pub is_down: bool,
    /// The percentage of its normal share of new connections that this address of the backend gets.
    /// 0 for none.
    pub percent: u16,
    /// The connection limit that the agent has set, which replaces the configured one. 0 for no
    /// limit.
    pub max_connections: Option<u32>,
}

impl Default for AgentAdvice {
    fn default() -> Self {
        Self {
            is_down: false,
            percent: 100,
            max_connections: None,
        }
    }
}

/// A backend's health (up, down or unknown) before and after a change. A change that only affects
/// which of the backend's addresses get clients is reported, too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerdictChange {
    /// The backend's health before the change.
    pub from: Verdict,
    /// The backend's health after the change. It equals `from` if the change only affects which of
    /// the backend's addresses get clients.
    pub to: Verdict,
}
