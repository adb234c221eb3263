//! The effect of the operators' overrides on this node: when they are applied, and when one ends.

mod client_orders;
mod dead_addresses;
mod file_changes;
mod orphans;
mod restored;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub use self::restored::RestoredOverrides;

use self::client_orders::{ClosingTimes, client_orders};
use self::dead_addresses::DeadAddresses;
use self::orphans::{ARRIVAL_DELAY, KnownTargets, OrphanedOverrides};
use crate::local::NodeState;
use crate::model::{
    ConfiguredBackend, MemberId, Override, OverrideHistory, OverrideKind, OverrideStamp,
    OverrideTarget, Overrides, StoredOverrides, Time,
};
use crate::output::{Effects, Output};
use crate::vip::{Surroundings, Vips};

/// A node reports this many overrides whose target it lacks, so that they fit into one value of
/// gossip. The next ones follow when these have ended.
const MAX_REPORTED_ORPHANS: usize = 150;

/// Applies the overrides in [`NodeState`] to the node, its backends and its VIPs.
#[derive(Debug, Clone, Default)]
pub(crate) struct OverrideSchedule {
    /// When the overrides have to be applied next: at once after a change, or when one expires.
    apply_at: Option<Time>,
    /// The timed overrides that were in force when the overrides were last applied.
    timers: BTreeSet<OverrideStamp>,
    closing: ClosingTimes,
    orphans: OrphanedOverrides,
    dead: DeadAddresses,
    restored: RestoredOverrides,
    /// The time of the first override that an operator has set on this daemon.
    first_command: Option<u64>,
    /// How often the overrides have been applied.
    pub(crate) applications: u64,
}

/// What a new daemon inherits besides the overrides themselves.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedOverrideSchedule {
    history: OverrideHistory,
    restored: RestoredOverrides,
    restored_orphans: BTreeSet<OverrideStamp>,
    closing: ClosingTimes,
    dead_addresses: DeadAddresses,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    backends: Vec<ConfiguredBackend>,
}

/// The overrides at one moment, as plain values for reports.
#[derive(Debug, Clone)]
pub struct OverrideObservation {
    /// The overrides that operators have set on any node.
    pub all: Overrides,
    /// The targets of overrides that this node has neither in its file nor in its roster.
    pub unknown_targets: BTreeSet<OverrideTarget>,
    /// What is still uncertain about the overrides from this node's disk.
    pub restored: RestoredOverrides,
}

impl OverrideSchedule {
    /// Records an override that an operator has set on this node.
    pub(crate) fn record_command(
        &mut self,
        target: OverrideTarget,
        entry: Override,
        node: &mut NodeState,
        effects: &mut Effects,
    ) {
        let stamp = entry.stamp;
        if self.record(target, entry, node, effects) {
            let first = *self.first_command.get_or_insert(stamp.milliseconds);
            node.overrides.history.record_seen(first, stamp);
        }
    }

    /// Records an override, unless a later one for the same setting is known. Returns whether the table
    /// has changed.
    pub(crate) fn record(
        &mut self,
        target: OverrideTarget,
        entry: Override,
        node: &mut NodeState,
        effects: &mut Effects,
    ) -> bool {
        effects.wake_all_vips();
        let stamp = entry.stamp;
        let is_known = (node.overrides.entries_of(&target, entry.value.kind()))
            .any(|(_, known)| known.stamp == stamp);
        let is_new = !entry.is_tombstone() && !is_known;
        let has_changed = node.overrides.insert_if_newer(target, entry);
        if has_changed {
            self.make_due();
            effects.push(Output::OverridesChanged {
                command: is_new.then_some(stamp),
            });
        }
        has_changed
    }

    /// Records that all entries of a member's table have arrived, which have these `stamps`.
    pub(crate) fn record_table(
        &mut self,
        history: &OverrideHistory,
        stamps: &BTreeSet<OverrideStamp>,
        node: &mut NodeState,
        effects: &mut Effects,
    ) {
        if node.overrides.merge_history(history, stamps) {
            self.make_due();
            effects.push(Output::OverridesChanged { command: None });
        }
    }

    /// Fills the empty table of a starting node from its disk.
    pub(crate) fn load(
        &mut self,
        stored: StoredOverrides,
        node: &mut NodeState,
        now: Time,
        wall_clock: u64,
    ) {
        for copy in stored.overrides {
            let (target, entry) = copy.resume(now, wall_clock, false);
            node.overrides.insert_if_newer(target, entry);
        }
        node.overrides.history = stored.history;
        node.overrides.configured = stored.backends;
        let in_force = node
            .overrides
            .rows()
            .filter(|(_, entry)| entry.is_in_force(now));
        self.orphans.restored = in_force.map(|(_, entry)| entry.stamp).collect();
        self.restored = RestoredOverrides::new(node, stored.stored_unix_ms, now);
        self.make_due();
    }

    /// Records that the overrides of the running nodes have arrived.
    pub(crate) fn record_sync(&mut self) {
        self.restored.stored_unix_ms = None;
    }

    pub(crate) fn save(&self, node: &NodeState) -> SavedOverrideSchedule {
        SavedOverrideSchedule {
            history: node.overrides.history.clone(),
            restored_orphans: self.orphans.restored.clone(),
            restored: self.restored,
            closing: self.closing.clone(),
            dead_addresses: self.dead.clone(),
            backends: node.overrides.configured.clone(),
        }
    }

    /// Continues from the old daemon's state. Its overrides have to be recorded before.
    pub(crate) fn restore(&mut self, saved: &SavedOverrideSchedule, node: &mut NodeState) {
        let stamps = node
            .overrides
            .rows()
            .map(|(_, entry)| entry.stamp)
            .collect();
        node.overrides.merge_history(&saved.history, &stamps);
        node.overrides.configured.clone_from(&saved.backends);
        self.restored = saved.restored;
        self.closing.clone_from(&saved.closing);
        self.dead.clone_from(&saved.dead_addresses);
        self.orphans.restored.clone_from(&saved.restored_orphans);
    }

    /// Records the overrides whose targets `member` doesn't have.
    pub(crate) fn record_orphans_of(&mut self, member: MemberId, stamps: BTreeSet<OverrideStamp>) {
        self.orphans.reported.insert(member, stamps);
    }

    /// Records the addresses that `member` would forget.
    pub(crate) fn record_dead_addresses_of(
        &mut self,
        member: MemberId,
        stamps: Option<BTreeSet<OverrideStamp>>,
    ) {
        self.dead.reported.insert(member, stamps);
    }

    /// Records that the roster has changed, which has the nodes that an override can name.
    pub(crate) fn record_roster_change(&mut self, node: &NodeState, vips: &Vips, now: Time) {
        self.orphans.refresh(node, vips, now + ARRIVAL_DELAY);
    }

    /// Applies the overrides again: some may name backends or VIPs that a reload has added.
    pub(crate) fn reload(&mut self, vips: &mut Vips, around: &mut Surroundings<'_>) {
        self.orphans.refresh(around.node, vips, around.now);
        self.make_due();
        self.apply_if_due(vips, around);
    }

    /// Whether the table has rows that the backends don't follow yet.
    pub(crate) fn has_unapplied_rows(&self) -> bool {
        self.apply_at == Some(Time::ZERO)
    }

    pub(crate) fn make_due(&mut self) {
        self.apply_at = Some(Time::ZERO);
    }

    /// Ends each override whose target no node has any more. Returns whether there was one.
    pub(crate) fn end_orphans(&mut self, around: &mut Surroundings<'_>) -> bool {
        let tombstones = self.orphans.tombstones_to_apply(around.node, around.now);
        let has_ended = !tombstones.is_empty();
        for (target, entry) in tombstones {
            self.record(target, entry, around.node, around.effects);
        }
        has_ended
    }

    /// Removes each registered address that is dead for all running nodes, with its overrides.
    pub(crate) fn forget_dead_addresses(&mut self, around: &mut Surroundings<'_>) {
        if !self.dead.is_update_due(around.now) {
            return;
        }
        let published = self.dead.stamps();
        for target in self.dead.update(around.node, around.now) {
            let table = &around.node.overrides;
            let rows = table.entries_of(&target, OverrideKind::Registered);
            let rows = rows.chain(table.ending_with(&target, around.now));
            let ends: Vec<_> = rows.map(|(_, entry)| entry.to_tombstone()).collect();
            for end in ends {
                self.record(target.clone(), end, around.node, around.effects);
            }
            around.effects.push(Output::AddressForgotten { target });
        }
        around.effects.revision += u64::from(published != self.dead.stamps());
    }

    /// Applies the overrides, if one of them is new or has expired.
    pub(crate) fn apply_if_due(&mut self, vips: &mut Vips, around: &mut Surroundings<'_>) {
        let now = around.now;
        let node = &mut *around.node;
        self.restored.update(node, vips, now);
        let suspended = std::mem::replace(&mut node.overrides.suspended, self.restored.own_drain);
        if suspended == self.restored.own_drain && self.apply_at.is_none_or(|at| now < at) {
            return;
        }
        self.applications += 1;
        self.follow_file(node, now, around.effects);
        self.report_expired(&node.overrides, now, around.effects);
        if (node.overrides).evict_obsolete(node.settings.kept_override_ends, now) {
            around
                .effects
                .push(Output::OverridesChanged { command: None });
        }
        self.closing.update(&node.overrides, now);
        let deadlines = [node.overrides.deadline(now), self.closing.deadline(now)];
        self.apply_at = deadlines.into_iter().flatten().min();
        let orders = client_orders(&node.overrides, &self.closing, &node.settings.services, now);
        node.services.set_client_orders(orders, around.effects);
        around.effects.wake_all_vips();
        node.apply_overrides(now, around.effects);
        // The backends have their addresses by now.
        self.orphans.refresh(node, vips, now + ARRIVAL_DELAY);
        vips.apply_moves(&node.context(now));
    }

    fn follow_file(&mut self, node: &mut NodeState, now: Time, effects: &mut Effects) {
        let (has_changed, ended) =
            file_changes::follow_file(&mut node.overrides, &node.settings.services, now);
        if has_changed {
            effects.push(Output::OverridesChanged { command: None });
        }
        for (target, entry) in ended {
            if self.record(target.clone(), entry.to_tombstone(), node, effects) {
                let (value, owner) = (entry.value, entry.owner);
                effects.push(Output::OverrideEndedByFile {
                    target,
                    value,
                    owner,
                });
            }
        }
    }

    fn report_expired(&mut self, overrides: &Overrides, now: Time, effects: &mut Effects) {
        let before = std::mem::take(&mut self.timers);
        for (target, entry) in overrides.iter() {
            if entry.is_in_force(now) {
                self.timers.extend(entry.expires_at.map(|_| entry.stamp));
            } else if before.contains(&entry.stamp) {
                effects.push(Output::OverrideExpired {
                    target: target.clone(),
                    value: entry.value,
                    owner: entry.owner.clone(),
                });
                effects.push(Output::OverridesChanged { command: None });
            }
        }
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.apply_at.into_iter().chain(self.dead.deadline()).min()
    }

    pub(crate) fn dead_addresses(&self) -> BTreeSet<OverrideStamp> {
        self.dead.stamps()
    }

    /// The overrides in force whose target this node doesn't have.
    pub(crate) fn orphans(&self) -> BTreeSet<OverrideStamp> {
        self.orphans.stamps().take(MAX_REPORTED_ORPHANS).collect()
    }

    pub(crate) fn observe(&self, node: &NodeState, vips: &Vips) -> OverrideObservation {
        let known = KnownTargets::new(node, vips);
        let in_force = node
            .overrides
            .iter()
            .filter(|(_, entry)| !entry.is_tombstone());
        let unknown = in_force.filter(|(target, entry)| !known.contains(target, entry));
        OverrideObservation {
            all: node.overrides.clone(),
            restored: self.restored,
            unknown_targets: unknown.map(|(target, _)| target.clone()).collect(),
        }
    }
}
