//! The automatic end of operator overrides (drain, maint, move) whose backend, VIP or node is gone.
//!
//! An override is *orphaned* on a node whose file lacks its backend, service or VIP, or whose
//! roster lacks its node. It ends when it is orphaned on each node that has run since then. So one
//! node with another file ends none, even while the others restart, and a node that was dead before
//! delays nothing.
//!
//! Silent nodes may be the other side of a partition. So overrides end only while more nodes run
//! than are silent.
//!
//! After a start of all nodes, no running node remembers the nodes that are still off. So an override
//! from the disk waits until all configured nodes run, and only a node that has had another one in its
//! roster ends the override of that one.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::local::NodeState;
use crate::model::{
    BackendAddress, MemberId, Override, OverrideKind, OverrideStamp, OverrideTarget, Time,
};
use crate::services::{Backend, Service};
use crate::vip::VipInstance;
use chinthe_election::members::NodeRecord;

/// The least time for which an operator override with an unknown target is kept, unless a reload of
/// this node has removed the target. An override can arrive before the advertisements of the nodes
/// that have its target.
pub(super) const ARRIVAL_DELAY: Duration = Duration::from_secs(3);
/// The drain, the maintenance, the stale mark and the registered addresses of a removed backend are kept for
/// this time, because the removal may be undone. The same applies to the writer of a removed service.
const UNDO_TIME: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Default)]
pub(super) struct OrphanedOverrides {
    own: BTreeMap<OverrideStamp, Orphan>,
    /// For each member, the stamps of the operator overrides whose target it doesn't have, as it
    /// reports them by gossip.
    pub(super) reported: BTreeMap<MemberId, BTreeSet<OverrideStamp>>,
    /// The overrides from the disk that may belong to a node that is still off. This node neither ends
    /// nor reports them.
    pub(super) restored: BTreeSet<OverrideStamp>,
    /// The overrides of nodes that have been in the roster.
    of_known_nodes: BTreeSet<OverrideStamp>,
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
    pub(super) fn stamps(&self) -> impl Iterator<Item = OverrideStamp> {
        let stamps = self.own.keys().copied();
        stamps.filter(|stamp| !self.restored.contains(stamp))
    }

    /// Rebuilds the list of the operator overrides whose target this node doesn't have. Call this
    /// after a change of the overrides, the configuration or the roster. A newly listed override
    /// lasts until `earliest_end` at least, and the drain of a backend for [`UNDO_TIME`] more.
    pub(super) fn refresh(&mut self, node: &NodeState, vips: &[VipInstance], earliest_end: Time) {
        self.reported
            .retain(|id, _| node.members.get(*id).is_some());
        let mut before = std::mem::take(&mut self.own);
        let known = KnownTargets::new(node, vips);
        let were_known = std::mem::take(&mut self.of_known_nodes);
        for (target, entry) in node.overrides.rows() {
            let is_known = known.contains(target, entry);
            if matches!(target, OverrideTarget::Node { .. })
                && (is_known || were_known.contains(&entry.stamp))
            {
                self.of_known_nodes.insert(entry.stamp);
            }
            if entry.is_tombstone() || is_known {
                continue;
            }
            let may_return = target.is_of_writer() && known.may_return(target)
                || target.is_backend()
                    && matches!(
                        entry.value.kind(),
                        OverrideKind::State | OverrideKind::Registered
                    )
                    && entry.is_in_force(earliest_end);
            let earliest_end = earliest_end + UNDO_TIME * u32::from(may_return);
            let orphan = before.remove(&entry.stamp).unwrap_or_else(|| Orphan {
                target: target.clone(),
                entry: entry.clone(),
                earliest_end,
                kept_by: BTreeSet::new(),
            });
            self.own.insert(entry.stamp, orphan);
        }
        self.restored.retain(|stamp| self.own.contains_key(stamp));
    }

    /// Returns a tombstone (an entry that ends an override) for each operator override whose target
    /// no node has any more.
    pub(super) fn tombstones_to_apply(
        &mut self,
        node: &NodeState,
        now: Time,
    ) -> Vec<(OverrideTarget, Override)> {
        let mut ends = Vec::new();
        for (stamp, orphan) in &mut self.own {
            let is_in_file = !matches!(orphan.target, OverrideTarget::Node { .. });
            if node.readiness.is_gossip_synced() && node.do_all_peers_run(now) {
                self.restored.remove(stamp);
            }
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
                && !self.restored.contains(stamp)
                && (is_in_file || self.of_known_nodes.contains(stamp))
                && (now >= orphan.earliest_end || node.overrides.has_heir(&orphan.entry))
                && node.is_on_larger_side_of_partition(now)
            {
                ends.push((orphan.target.clone(), orphan.entry.to_tombstone()));
            }
        }
        ends
    }
}

/// What an override can name on this node: the backends and VIPs in its configuration, and the nodes
/// in its roster.
pub(super) struct KnownTargets<'a> {
    node: &'a NodeState,
    vips: &'a [VipInstance],
    /// The name of each backend that an override names, with that of its service. Built at the first
    /// question about a backend.
    backends: OnceCell<BTreeSet<(&'a str, &'a str)>>,
    /// The backends with `addresses` or `register`, by the names of service and backend.
    groups: OnceCell<BTreeMap<(&'a str, &'a str), &'a Backend>>,
}

impl<'a> KnownTargets<'a> {
    pub(super) fn new(node: &'a NodeState, vips: &'a [VipInstance]) -> Self {
        Self {
            node,
            vips,
            backends: OnceCell::new(),
            groups: OnceCell::new(),
        }
    }

    /// Whether the node has the target of one of its rows.
    pub(super) fn contains(&self, target: &OverrideTarget, entry: &Override) -> bool {
        let OverrideTarget::Address {
            service,
            backend,
            address,
        } = target
        else {
            return self.has_target(target);
        };
        // An end has no effect, and makes way for later ones by itself.
        if entry.value.is_default() {
            return true;
        }
        let group = self.groups().get(&(&**service, &**backend));
        let is_present = group.map(|group| group.has_endpoint(Some(*address)));
        if entry.value.kind() != OverrideKind::Registered {
            return is_present.unwrap_or_else(|| self.has_target(target));
        }
        match group.map(|group| &group.settings().address) {
            Some(BackendAddress::Registered(rules)) => rules.admits(*address),
            // A witness has no services, and a disabled one keeps its servers.
            _ => {
                let settings = &self.node.settings;
                let mut disabled = settings.disabled_backends.iter();
                settings.witness || disabled.any(|(of, name)| (of, name) == (service, backend))
            }
        }
    }

    fn groups(&self) -> &BTreeMap<(&'a str, &'a str), &'a Backend> {
        self.groups.get_or_init(|| {
            let mut groups = BTreeMap::new();
            for service in &self.node.services {
                for backend in service.backends() {
                    if let BackendAddress::List(_) | BackendAddress::Registered(_) =
                        backend.settings().address
                    {
                        groups.insert((service.name(), backend.name()), backend);
                    }
                }
            }
            groups
        })
    }

    fn service(&self, name: &str) -> Option<&Service> {
        self.node.services.iter().find(|one| one.name() == name)
    }

    /// Whether a row about a writer may apply again. It doesn't once the service has used other servers.
    fn may_return(&self, target: &OverrideTarget) -> bool {
        let service = target.service().and_then(|name| self.service(name));
        service.is_none_or(Service::is_single)
    }

    fn has_target(&self, target: &OverrideTarget) -> bool {
        let NodeState {
            settings, roster, ..
        } = self.node;
        match target {
            // An address can return to its name, for example after a restart of its server.
            OverrideTarget::Backend { service, backend }
            | OverrideTarget::Address {
                service, backend, ..
            } => self.backends().contains(&(backend, service)),
            OverrideTarget::Everywhere { backend } => {
                let next = self.backends().range((&**backend, "")..).next();
                next.is_some_and(|(name, _)| name == backend)
            }
            OverrideTarget::Client { service, .. } => service.as_ref().is_none_or(|name| {
                let disabled = settings
                    .disabled_backends
                    .iter()
                    .map(|(service, _)| service);
                let mut services = settings
                    .services
                    .iter()
                    .map(|one| &one.name)
                    .chain(disabled);
                services.any(|known| known == name)
            }),
            OverrideTarget::Writer { service, server } => {
                let mut disabled = settings.disabled_backends.iter();
                self.service(service).map_or_else(
                    || disabled.any(|(of, _)| of == service),
                    |own| own.is_single() && server.is_none_or(|at| own.backend_at(at).is_some()),
                )
            }
            OverrideTarget::Vip { vip } => self.vips.iter().any(|known| known.name() == vip),
            OverrideTarget::Node { node: name } => {
                *name == settings.name || roster.names().any(|known| known == name)
            }
        }
    }

    fn backends(&self) -> &BTreeSet<(&'a str, &'a str)> {
        self.backends.get_or_init(|| {
            let settings = &self.node.settings;
            let named = self.node.overrides.named_backends();
            let enabled = settings.services.iter().flat_map(|service| {
                let is_named = named.in_service(&service.name);
                let all = service.backends.iter().map(|backend| &*backend.name);
                (all.filter(move |name| is_named(name))).map(|name| (name, &*service.name))
            });
            let disabled = settings.disabled_backends.iter();
            let disabled = disabled.map(|(service, backend)| (&**backend, &**service));
            enabled.chain(disabled).collect()
        })
    }
}
