//! The start of the programs that `notify` runs on a new holder.
//!
//! Until such a program listens, its path checks fail. A repeated command could restart the program,
//! and a move would stop it, so that a slow one would never serve.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::faults::VipIndicators;
use super::ports::PortState;
use crate::local::Context;
use crate::model::{Time, VipId};

/// How long the path checks can still report a failure after a program has begun to listen.
const OUTDATED_CHECKS_TIME: Duration = Duration::from_secs(2);

/// The progress of the programs that `notify` starts on a new holder: the ports at which they don't
/// listen yet.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct NotifyProgramStart {
    /// The addresses of `local_ports` at which no program has listened since this node got the VIP.
    awaited: BTreeSet<SocketAddr>,
    /// The VIPs whose latest `notify` command has failed.
    failed_commands: BTreeSet<VipId>,
    /// A port that isn't waiting for its program to start fails the path checks.
    has_other_failure: bool,
    /// Until when a failed path check may date from before the last started program began to
    /// listen.
    checks_outdated_until: Time,
}

impl NotifyProgramStart {
    /// The state when this node has just got the VIP: it waits for a program at each of the
    /// `local_ports` that has no listener. Without `notify` it waits for none.
    pub(super) fn at_start_of_hold(indicators: &VipIndicators, context: &Context<'_>) -> Self {
        let mut start = Self::default();
        for port in &indicators.ports {
            if indicators.has_notify && PortState::on_this_node(port, context).lacks_listener {
                start.awaited.insert(port.address);
            }
        }
        start
    }

    /// Reads this holder's listeners and path checks. Returns whether a program that was still
    /// starting has begun to listen.
    pub(super) fn update(&mut self, indicators: &VipIndicators, context: &Context<'_>) -> bool {
        let before = std::mem::take(&mut self.awaited);
        self.has_other_failure = false;
        for port in &indicators.ports {
            if before.contains(&port.address)
                && PortState::on_this_node(port, context).lacks_listener
            {
                self.awaited.insert(port.address);
            } else if context
                .node
                .paths
                .is_own_port_failing_without_clients(port.id)
            {
                self.has_other_failure = true;
            }
        }
        let has_opened = self.awaited.len() < before.len();
        if has_opened {
            self.checks_outdated_until = context.now + OUTDATED_CHECKS_TIME;
        }
        has_opened
    }

    pub(super) fn record_notify_result(&mut self, vip: VipId, has_failed: bool) {
        if has_failed {
            self.failed_commands.insert(vip);
        } else {
            self.failed_commands.remove(&vip);
        }
    }

    /// Whether the holder's only failure is a program that hasn't begun to listen since the node
    /// got the VIP. False after a failed `notify` command, because that starts no program.
    pub(super) fn is_starting(&self) -> bool {
        !self.awaited.is_empty() && !self.has_other_failure && self.failed_commands.is_empty()
    }

    /// Whether a program is still starting or has only just begun to listen. Failed path checks are
    /// then no reason to repeat a `notify` command that has succeeded.
    pub(super) fn explains_failed_path_checks(&self, now: Time) -> bool {
        self.is_starting() || now < self.checks_outdated_until
    }
}
