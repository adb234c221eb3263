//! The automatic end of operator overrides (drain, maint, move) whose backend, VIP or node is gone.
//!
//! An override is *orphaned* on a node whose file lacks its backend, service or VIP, or whose
//! roster lacks its node. It ends when it is orphaned on each node that has run since then. So one
//! node with another file ends none, even while the others restart, and a node that was dead before
//! delays nothing.
//!
//! Silent nodes may be the other side of a partition. So overrides end only while more nodes run
//! than are silent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::local::NodeState;
use crate::members::NodeRecord;
use crate::model::{MemberId, Override, OverrideStamp, OverrideTarget, Time};
use crate::vip::VipInstance;

/// The least time for which an operator override with an unknown target is kept, unless a reload of
/// this node has removed the target. An override can arrive before the advertisements of the nodes
/// that have its target.
pub(crate) const ARRIVAL_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Default)]
pub(crate) struct OrphanedOverrides {
    own: BTreeMap<OverrideStamp, Orphan>,
    /// For each member, the stamps of the operator overrides whose target it doesn't have, as it
    /// reports them by gossip.
    pub(crate) reported: BTreeMap<MemberId, BTreeSet<OverrideStamp>>,
}

#[derive(Debug, Clone)]
struct Orphan {
    target: OverrideTarget,
    entry: Override,
    earliest_end: Time,
    /// The other nodes that had the override's target when they last ran. The override doesn't end
    /// while there is one.
    kept_by: BTreeSet<MemberId>,
}

impl OrphanedOverrides {
    pub(crate) fn stamps(&self) -> impl Iterator<Item = OverrideStamp> {
        self.own.keys().copied()
    }

    /// Rebuilds the list of the operator overrides whose target this node doesn't have. Call this
    /// after a change of the overrides, the configuration or the roster. A newly listed override
    /// lasts until `earliest_end` at least.
    pub(crate) fn refresh(&mut self, node: &NodeState, vips: &[VipInstance], earliest_end: Time) {
        self.reported
            .retain(|id, _| node.members.get(*id).is_some());
        let mut before = std::mem::take(&mut self.own);
        for (target, entry) in node.overrides.iter() {
            if entry.is_tombstone() || is_target_known(node, vips, target) {
                continue;
            }
            let orphan = before.remove(&entry.stamp).unwrap_or_else(|| Orphan {
                target: target.clone(),
                entry: *entry,
                earliest_end,
                kept_by: BTreeSet::new(),
            });
            self.own.insert(entry.stamp, orphan);
        }
    }

    /// Returns a tombstone (an entry that ends an override) for each operator override whose target
    /// no node has any more.
    pub(crate) fn tombstones_to_apply(
        &mut self,
        node: &NodeState,
        now: Time,
    ) -> Vec<(OverrideTarget, Override)> {
        let mut ends = Vec::new();
        for (stamp, orphan) in &mut self.own {
            let is_in_file = !matches!(orphan.target, OverrideTarget::Node { .. });
            for (id, member) in node.members.alive_or_suspect(now) {
                // The digest arrives sooner than gossip, and so before the operator's next reload.
                let has_same_file = member.advertisement().config == node.settings.config;
                let is_reported = self
                    .reported
                    .get(&id)
                    .is_some_and(|stamps| stamps.contains(stamp));
                if is_reported || is_in_file && has_same_file {
                    orphan.kept_by.remove(&id);
                } else {
                    orphan.kept_by.insert(id);
                }
            }
            orphan.kept_by.retain(|id| {
                node.roster
                    .get(*id)
                    .is_some_and(NodeRecord::is_expected_to_run)
            });
            if orphan.kept_by.is_empty()
                && now >= orphan.earliest_end
                && is_on_larger_side_of_partition(node, now)
            {
                ends.push((orphan.target.clone(), orphan.entry.to_tombstone()));
            }
        }
        ends
    }
}

fn is_on_larger_side_of_partition(node: &NodeState, now: Time) -> bool {
    let running = 1 + node.members.alive_or_suspect(now).count();
    let silent = node
        .roster
        .nodes_expected_to_run()
        .filter(|record| record.is_dead());
    running > silent.count()
}

/// Whether this node knows the target of an operator override: a backend or VIP in its
/// configuration, or a node in its roster of the cluster's nodes.
pub(crate) fn is_target_known(
    node: &NodeState,
    vips: &[VipInstance],
    target: &OverrideTarget,
) -> bool {
    let settings = &node.settings;
    let enabled = settings.services.iter().flat_map(|service| {
        service
            .backends
            .iter()
            .map(|backend| (&*service.name, &*backend.name))
    });
    let disabled = settings.disabled_backends.iter();
    let mut backends = enabled.chain(disabled.map(|(service, backend)| (&**service, &**backend)));
    match target {
        OverrideTarget::Backend { service, backend } => {
            backends.any(|names| names == (service, backend))
        }
        OverrideTarget::Everywhere { backend } => backends.any(|(_, name)| name == backend),
        OverrideTarget::Vip { vip } => vips.iter().any(|known| known.name() == vip),
        OverrideTarget::Node { node: name } => {
            *name == settings.name || node.roster.names().any(|known| known == name)
        }
    }
}
