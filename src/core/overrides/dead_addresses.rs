//! `register.forget_after`: the removal of addresses whose servers have gone without a command.
//!
//! Each node publishes the addresses that have been down for that long. An address is removed when all
//! running nodes name it. Its time counts only while another address of the backend passes its checks,
//! so an outage of the whole backend removes nothing, also when the first server returns.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::local::NodeState;
use crate::model::{BackendAddress, MemberId, OverrideStamp, OverrideTarget, Time};

const INTERVAL: Duration = Duration::from_millis(500);
/// A node publishes this many addresses, so that they fit into one value of gossip. The next ones
/// follow when these are removed.
const MAX_REPORTED: usize = 150;

/// An address is known by the stamp of its row, so a repeated `add` begins its time again.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DeadAddresses {
    down_since: Vec<(OverrideStamp, Time)>,
    #[serde(skip)]
    overdue: BTreeMap<OverrideStamp, OverrideTarget>,
    #[serde(skip)]
    pub(super) reported: BTreeMap<MemberId, Option<BTreeSet<OverrideStamp>>>,
    #[serde(skip)]
    update_at: Time,
}

impl DeadAddresses {
    /// What this node publishes.
    pub(super) fn stamps(&self) -> BTreeSet<OverrideStamp> {
        self.overdue.keys().copied().take(MAX_REPORTED).collect()
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.down_since.is_empty()).then_some(self.update_at)
    }

    pub(super) fn is_update_due(&self, now: Time) -> bool {
        now >= self.update_at
    }

    /// Follows the health checks, and returns the addresses to remove.
    pub(super) fn update(&mut self, node: &NodeState, now: Time) -> Vec<OverrideTarget> {
        self.update_at = now + INTERVAL;
        self.reported
            .retain(|id, _| node.members.get(*id).is_some());
        self.find_overdue(node, now);
        // The silent nodes may be the other side of a partition, and reach these servers. If both halves
        // removed the addresses that they don't reach, none would be left.
        if !node.is_on_larger_side_of_partition(now) {
            return Vec::new();
        }
        let running: Vec<_> = node.members.alive_or_suspect(now).collect();
        let is_dead_everywhere = |stamp: &OverrideStamp| {
            let is_named = |report: &Option<BTreeSet<_>>| {
                report.as_ref().is_none_or(|all| all.contains(stamp))
            };
            (running.iter()).all(|(id, _)| self.reported.get(id).is_some_and(is_named))
        };
        let dead = self
            .overdue
            .iter()
            .filter(|(stamp, _)| is_dead_everywhere(stamp));
        dead.map(|(_, target)| target.clone()).collect()
    }

    fn find_overdue(&mut self, node: &NodeState, now: Time) {
        let before: BTreeMap<_, _> = self.down_since.drain(..).collect();
        self.overdue.clear();
        for service in &node.services {
            for backend in service.backends() {
                let BackendAddress::Registered(rules) = &backend.settings().address else {
                    continue;
                };
                let Some(limit) = rules.forget_after.filter(|_| backend.has_passing_address())
                else {
                    continue;
                };
                for (address, row) in node.overrides.registered(service.name(), backend.name()) {
                    let Some(failing_for) = backend.time_of_failures(address) else {
                        continue;
                    };
                    let since = before.get(&row.stamp).copied().unwrap_or(now);
                    self.down_since.push((row.stamp, since));
                    if now.since(since).min(failing_for) >= limit {
                        let target = OverrideTarget::Address {
                            service: service.name().into(),
                            backend: backend.name().into(),
                            address,
                        };
                        self.overdue.insert(row.stamp, target);
                    }
                }
            }
        }
    }
}
