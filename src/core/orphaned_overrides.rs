//! The end of operator overrides whose target is gone.
//!
//! An override is *orphaned* on a node whose file lacks its backend, service or VIP, or whose roster
//! lacks its node. It ends when it is orphaned on each node that has run since then. So one node with
//! another file ends none, even while the others restart, and a node that was dead before delays nothing.
//!
//! Silent nodes may be the other side of a partition. So overrides end only while more nodes run than
//! are silent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::local::NodeState;
use crate::members::NodeRecord;
use crate::model::{MemberId, Override, OverrideTarget, Stamp, Time};
use crate::vip::VipInstance;

/// An override can arrive before the advertisements of the nodes that have its target. So an override
/// that no reload of this node has orphaned lasts at least this long.
pub(crate) const ARRIVAL_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Default)]
pub(crate) struct Orphans {
    own: BTreeMap<Stamp, Orphan>,
    /// The overrides that are orphaned on each member.
    pub(crate) reported: BTreeMap<MemberId, BTreeSet<Stamp>>,
}

#[derive(Debug, Clone)]
struct Orphan {
    target: OverrideTarget,
    entry: Override,
    earliest_end: Time,
    /// The nodes that had the target when they last ran.
    kept_by: BTreeSet<MemberId>,
}

impl Orphans {
    pub(crate) fn stamps(&self) -> impl Iterator<Item = Stamp> {
        self.own.keys().copied()
    }

    /// Finds the orphans after a change of the overrides, the file or the roster. New ones last until
    /// `earliest_end` at least.
    pub(crate) fn find(&mut self, node: &NodeState, vips: &[VipInstance], earliest_end: Time) {
        self.reported
            .retain(|id, _| node.members.get(*id).is_some());
        let mut before = std::mem::take(&mut self.own);
        for (target, entry) in node.overrides.iter() {
            if entry.is_tombstone() || has_target(node, vips, target) {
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

    /// Returns the overrides that end those whose target no node has.
    pub(crate) fn find_ends(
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
            orphan
                .kept_by
                .retain(|id| node.roster.get(*id).is_some_and(NodeRecord::is_expected));
            if orphan.kept_by.is_empty() && now >= orphan.earliest_end && is_larger_side(node, now)
            {
                ends.push((orphan.target.clone(), orphan.entry.end()));
            }
        }
        ends
    }
}

fn is_larger_side(node: &NodeState, now: Time) -> bool {
    let running = 1 + node.members.alive_or_suspect(now).count();
    let silent = node.roster.expected().filter(|record| record.is_dead());
    running > silent.count()
}

/// Whether this node's file has the backend or VIP, or its roster the node.
pub(crate) fn has_target(node: &NodeState, vips: &[VipInstance], target: &OverrideTarget) -> bool {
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
