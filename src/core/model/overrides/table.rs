//! The table of all overrides, and how two nodes' tables become equal.
//!
//! The end of an override is an entry too, such as `ready`. The table keeps only the latest of these
//! ends, so a node that was off for long can have an override whose end no other node has any more.
//! The [`OverrideHistory`] tells such an override from one that the others have never received.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use ipnet::IpNet;

use super::{
    AdminState, ConfiguredBackend, Override, OverrideHistory, OverrideKind, OverrideStamp,
    OverrideTarget, OverrideValue, Owner,
};
use crate::model::{MAX_CLUSTER_ADDRESSES, MemberId, ServiceSettings, Time};

/// How many overrides of backends can apply at a time, and how many blocks. Those of nodes and VIPs
/// don't count.
pub const MAX_OVERRIDES: usize = 1000;
/// The bound of the table's memory. One half is for blocks. Each half has room for the overrides of
/// both sides of a partition, and for the ends.
pub const MAX_TABLE_ENTRIES: usize = 6000;
/// This many entries of a full half are left for nodes and VIPs.
const RESERVED_ENTRIES: usize = 300;
/// The bound of the registered addresses, with room for both sides of a partition and for the ends.
const MAX_ADDRESS_ROWS: usize = 2 * MAX_CLUSTER_ADDRESSES + 1000;
/// How many of the latest rows without room a table remembers.
const REMEMBERED_REFUSALS: usize = 1000;

/// The state and the weight that operators have set for single addresses of a backend.
pub type AddressOverrides = BTreeMap<SocketAddr, (AdminState, Option<u16>)>;

type Key = (OverrideTarget, OverrideKind, Option<Owner>);

/// All operator overrides (drains, maintenance, weights, moves of VIPs and blocks), one for each
/// target, kind and owner. An entry for a backend in one service is always later than its owner's
/// entry for all services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overrides {
    entries: BTreeMap<Key, Override>,
    /// The rows of the kind `Registered`. They are many, so they are apart, and copies share them.
    addresses: Arc<BTreeMap<Key, Override>>,
    /// The rows for which the table had no room. Its history has seen them, but they don't apply.
    refused: BTreeSet<OverrideStamp>,
    pub(crate) history: OverrideHistory,
    /// The latest drain of a node whose drains don't apply for now.
    pub(crate) suspended: Option<OverrideStamp>,
    /// The backends with an override in force. Each node has its own list.
    pub(crate) configured: Vec<ConfiguredBackend>,
}

/// The backends that the entries of [`Overrides`] name.
#[derive(Default)]
pub struct NamedBackends<'a> {
    of_services: BTreeMap<&'a str, BTreeSet<&'a str>>,
    everywhere: BTreeSet<&'a str>,
}

impl NamedBackends<'_> {
    /// Returns the test whether an entry names a backend of this service.
    pub fn in_service(&self, service: &str) -> impl Fn(&str) -> bool + use<'_> {
        let own = self.of_services.get(service);
        move |name| self.everywhere.contains(name) || own.is_some_and(|own| own.contains(name))
    }
}

/// The changes.
impl Overrides {
    /// Stores an override. Returns `false` if it changes nothing: it is known, replaced or ended
    /// already, or the table is full.
    pub fn insert_if_newer(&mut self, target: OverrideTarget, entry: Override) -> bool {
        let kind = entry.value.kind();
        let key = (target, kind, entry.owner.clone());
        let own = self.rows_of(kind).get(&key);
        if let Some(known) = own.filter(|known| known.stamp == entry.stamp) {
            // Only an entry with an expiry can be completed, and an address has none.
            return known.is_expiry_estimated
                && (self.entries.get_mut(&key)).is_some_and(|known| known.complete_from(&entry));
        }
        let for_all = self.for_all_services(&key).filter(|_| key.0.is_backend());
        let is_replaced = own
            .or(for_all)
            .is_some_and(|known| known.stamp > entry.stamp);
        if is_replaced || self.history.has_evicted(entry.stamp) {
            return false;
        }
        if own.is_none() && self.is_full_for(&key) {
            self.refused.insert(entry.stamp);
            if self.refused.len() > REMEMBERED_REFUSALS {
                self.refused.pop_first();
            }
            return false;
        }
        self.refused.remove(&entry.stamp);
        if matches!(key.0, OverrideTarget::Everywhere { .. }) {
            self.entries.retain(|(other, other_kind, owner), earlier| {
                !(key.0.includes(other)
                    && (*other_kind, owner) == (kind, &key.2)
                    && earlier.stamp < entry.stamp)
            });
        }
        self.rows_of_mut(kind).insert(key, entry);
        true
    }

    fn rows_of(&self, kind: OverrideKind) -> &BTreeMap<Key, Override> {
        match kind {
            OverrideKind::Registered => &self.addresses,
            _ => &self.entries,
        }
    }

    fn rows_of_mut(&mut self, kind: OverrideKind) -> &mut BTreeMap<Key, Override> {
        match kind {
            OverrideKind::Registered => Arc::make_mut(&mut self.addresses),
            _ => &mut self.entries,
        }
    }

    fn keyed_rows(&self) -> impl Iterator<Item = (&Key, &Override)> {
        self.entries.iter().chain(&*self.addresses)
    }

    fn remove_rows(&mut self, keys: &[Key]) {
        for key in keys {
            self.rows_of_mut(key.1).remove(key);
        }
    }

    fn is_full_for(&self, (target, kind, _): &Key) -> bool {
        if *kind == OverrideKind::Registered {
            return self.addresses.len() >= MAX_ADDRESS_ROWS;
        }
        let room = MAX_TABLE_ENTRIES / 2 - usize::from(target.is_backend()) * RESERVED_ENTRIES;
        let same_half = self
            .entries
            .keys()
            .filter(|(other, ..)| other.is_client() == target.is_client());
        self.entries.len() >= room && same_half.count() >= room
    }

    /// Takes over the `history` of another node's table, and removes the overrides whose ends that
    /// node has evicted. `stamps` are those of all its entries, which have to be inserted before.
    /// Returns whether anything has changed.
    pub(crate) fn merge_history(
        &mut self,
        history: &OverrideHistory,
        stamps: &BTreeSet<OverrideStamp>,
    ) -> bool {
        let ended = self.keyed_rows().filter(|(_, entry)| {
            history.has_evicted(entry.stamp) && !stamps.contains(&entry.stamp)
        });
        let ended: Vec<_> = ended.map(|(key, _)| key.clone()).collect();
        self.remove_rows(&ended);
        let before = self.history.clone();
        self.history.merge(history);
        !ended.is_empty() || before != self.history
    }

    /// Removes the entries without an effect, except for the latest `kept` ones. Returns whether
    /// there were more.
    pub(crate) fn evict_obsolete(&mut self, kept: usize, now: Time) -> bool {
        // An eviction ends an override on all nodes, so it must not rest on this node's wall clock
        // alone. It waits for the stamp of a command from after the override's end.
        let last_command = self.history.latest();
        let may_last = |entry: &Override| {
            entry.is_expiry_estimated && entry.expires_unix_ms > Some(last_command)
        };
        let obsolete = self
            .keyed_rows()
            .filter(|(key, entry)| !may_last(entry) && !self.has_effect(key, entry, now));
        let mut obsolete: Vec<_> = obsolete.map(|(key, entry)| (entry.stamp, key)).collect();
        obsolete.sort_unstable();
        obsolete.truncate(obsolete.len().saturating_sub(kept));
        let Some(&(latest, _)) = obsolete.last() else {
            return false;
        };

        let keys: Vec<_> = obsolete.into_iter().map(|(_, key)| key.clone()).collect();
        self.history.record_eviction(latest);
        self.remove_rows(&keys);
        true
    }

    /// Whether an entry is in force, or makes one service an exception from an override for all.
    fn has_effect(&self, key: &Key, entry: &Override, now: Time) -> bool {
        let is_exception =
            |all: &Override| all.is_in_force(now) && entry.is_exception_from(all, &key.0);
        entry.is_in_force(now) || self.for_all_services(key).is_some_and(is_exception)
    }

    /// The same owner's entry for all services, if `key` is for a single one.
    fn for_all_services(&self, (target, kind, owner): &Key) -> Option<&Override> {
        (self.entries).get(&(target.in_all_services()?, *kind, owner.clone()))
    }
}

/// The questions before an operator's command.
impl Overrides {
    /// The logical time for a new operator override. It is later than that of all known overrides,
    /// even if the wall clock was set back. `wall_clock` is in milliseconds since the Unix epoch.
    pub fn next_stamp(&self, wall_clock: u64, writer: MemberId) -> OverrideStamp {
        let stamps = self.rows().map(|(_, entry)| entry.stamp.milliseconds);
        let latest = stamps.fold(self.history.latest(), u64::max);
        OverrideStamp {
            milliseconds: wall_clock.max(latest.saturating_add(1)),
            writer,
        }
    }

    /// Whether no more than [`MAX_OVERRIDES`] apply after `owner` has made these `changes`, whose targets
    /// are of the same kind as `target`. An end and a change of an override in force always have room.
    pub(super) fn has_room_for<'a>(
        &self,
        target: &OverrideTarget,
        changes: impl Iterator<Item = (&'a OverrideTarget, OverrideValue)>,
        owner: &Owner,
        now: Time,
    ) -> bool {
        let in_force = |key: &Key| {
            (key.0.is_backend(), key.0.is_client()) == (target.is_backend(), target.is_client())
                && self
                    .entries
                    .get(key)
                    .is_some_and(|one| one.is_in_force(now))
        };
        let is_added = |(target, value): &(&OverrideTarget, OverrideValue)| {
            let owner = value.kind().has_owner().then(|| owner.clone());
            !value.is_default()
                && value.kind() != OverrideKind::Registered
                && !in_force(&((*target).clone(), value.kind(), owner))
        };
        let added = changes.filter(is_added).count();
        let counted = self.entries.keys().filter(|key| in_force(key));
        let is_limited = target.is_backend() || target.is_client();
        !is_limited || added == 0 || counted.count() + added <= MAX_OVERRIDES
    }
}

/// What applies.
impl Overrides {
    /// The entries of all owners with exactly this target, also the ends and the expired ones.
    pub(crate) fn entries_of(
        &self,
        target: &OverrideTarget,
        kind: OverrideKind,
    ) -> impl Iterator<Item = (&OverrideTarget, &Override)> + use<'_> {
        let first = (target.clone(), kind, None);
        let entries = self.rows_of(kind).range(&first..);
        entries
            .take_while(move |(key, _)| (&key.0, key.1) == (&first.0, kind))
            .map(|(key, entry)| (&key.0, entry))
    }

    /// The entries for single services that `target` includes, if it is for all services.
    fn entries_within(
        &self,
        target: &OverrideTarget,
        kind: OverrideKind,
    ) -> Vec<(&OverrideTarget, &Override)> {
        // The entries of a network follow each other, and there can be a thousand networks.
        let (first, are_adjacent) = match target {
            _ if !target.is_for_all_services() => return Vec::new(),
            OverrideTarget::Client { .. } => (Included((target.clone(), kind, None)), true),
            _ => (Unbounded, false),
        };
        let entries = self.entries.range((first, Unbounded));
        entries
            .map(|(key, entry)| (&key.0, entry))
            .take_while(|(other, _)| !are_adjacent || *other == target || target.includes(other))
            .filter(|(other, entry)| target.includes(other) && entry.value.kind() == kind)
            .collect()
    }

    /// The overrides in force that apply to `target`, at least in one service.
    pub fn applying(
        &self,
        target: &OverrideTarget,
        kind: OverrideKind,
        now: Time,
    ) -> Vec<(&OverrideTarget, &Override)> {
        let mut found: Vec<_> = self.entries_of(target, kind).collect();
        if let Some(for_all) = target.in_all_services() {
            found.extend(self.entries_of(&for_all, kind).filter(|(_, all)| {
                let own = self.entries.get(&(target.clone(), kind, all.owner.clone()));
                !own.is_some_and(|own| own.is_exception_from(all, target))
            }));
        }
        found.extend(self.entries_within(target, kind));
        found.retain(|(_, entry)| entry.is_in_force(now));
        found
    }

    /// Like [`applying`](Self::applying), but without an override for `*/BACKEND` that has been replaced
    /// in each of the `services` with that backend.
    pub fn applying_in(
        &self,
        services: &[ServiceSettings],
        target: &OverrideTarget,
        kind: OverrideKind,
        now: Time,
    ) -> Vec<(&OverrideTarget, &Override)> {
        let mut found = self.applying(target, kind, now);
        found.retain(|(target, entry)| {
            let OverrideTarget::Everywhere { backend } = target else {
                return true;
            };
            let exceptions = self.services_excepted_from(target, entry);
            exceptions.is_empty()
                || services.iter().any(|service| {
                    !exceptions.contains(&service.name.as_str())
                        && service.backends.iter().any(|one| one.name == *backend)
                })
        });
        found
    }

    /// The latest entry for `target`, or for the same in all services. It may be an end, or expired.
    pub fn latest(
        &self,
        target: &OverrideTarget,
        kind: OverrideKind,
    ) -> Option<(&OverrideTarget, &Override)> {
        let targets = [Some(target.clone()), target.in_all_services()];
        let entries = (targets.iter().flatten()).flat_map(|one| self.entries_of(one, kind));
        entries.max_by_key(|(_, entry)| entry.stamp)
    }

    /// The services in which `entry` doesn't apply, although its `target` is for all services.
    pub fn services_excepted_from(&self, target: &OverrideTarget, entry: &Override) -> Vec<&str> {
        let within = self.entries_within(target, entry.value.kind()).into_iter();
        let exceptions = within.filter(|(single, own)| own.is_exception_from(entry, single));
        let services = exceptions.filter_map(|(single, _)| match single {
            OverrideTarget::Client { service, .. } => service.as_deref(),
            OverrideTarget::Backend { service, .. } => Some(service.as_str()),
            _ => None,
        });
        services.collect()
    }

    /// The blocks in force for any of the clients from `network`: in `service`, or with `None` in any.
    pub fn blocks_overlapping<'a>(
        &'a self,
        network: IpNet,
        service: Option<&'a str>,
        now: Time,
    ) -> impl Iterator<Item = &'a OverrideTarget> {
        let overlapping = self.iter().filter(move |(target, entry)| {
            let OverrideTarget::Client {
                network: blocked,
                service: own,
            } = target
            else {
                return false;
            };
            let decides_in = |name: &str| match own {
                Some(own) => own == name,
                None => !self.services_excepted_from(target, entry).contains(&name),
            };
            entry.is_in_force(now)
                && (blocked.contains(&network) || network.contains(blocked))
                && service.is_none_or(decides_in)
        });
        overlapping.map(|(target, _)| target)
    }

    /// The value of a kind that has no owners.
    fn value_in_force(
        &self,
        target: &OverrideTarget,
        kind: OverrideKind,
        now: Time,
    ) -> Option<OverrideValue> {
        let applying = self.applying(target, kind, now);
        applying.first().map(|(_, entry)| entry.value)
    }

    /// The strictest state that an owner has set.
    fn admin_state(&self, target: &OverrideTarget, now: Time) -> AdminState {
        let applying = self.applying(target, OverrideKind::State, now);
        let states = applying.iter().map(|(_, entry)| match entry.value {
            OverrideValue::State(state) => state,
            _ => AdminState::Ready,
        });
        states.max().unwrap_or_default()
    }

    /// The state and the weight that operators have set for a backend.
    pub fn backend_state_and_weight(
        &self,
        service: &str,
        backend: &str,
        now: Time,
    ) -> (AdminState, Option<u16>) {
        let target = OverrideTarget::Backend {
            service: service.into(),
            backend: backend.into(),
        };
        let weight = match self.value_in_force(&target, OverrideKind::Weight, now) {
            Some(OverrideValue::Weight(weight)) => weight,
            _none => None,
        };
        (self.admin_state(&target, now), weight)
    }

    /// The backends with an entry. The many others need no lookup.
    pub fn named_backends(&self) -> NamedBackends<'_> {
        let mut named = NamedBackends::default();
        for (target, ..) in self.entries.keys() {
            match target {
                OverrideTarget::Backend { service, backend }
                | OverrideTarget::Address {
                    service, backend, ..
                } => named
                    .of_services
                    .entry(service)
                    .or_default()
                    .insert(backend),
                OverrideTarget::Everywhere { backend } => named.everywhere.insert(backend),
                _ => continue,
            };
        }
        named
    }

    /// The addresses that commands have added to a backend, in ascending order, each with its row.
    pub fn registered<'a>(
        &'a self,
        service: &'a str,
        backend: &'a str,
    ) -> impl Iterator<Item = (SocketAddr, &'a Override)> {
        let rows = rows_of_addresses(&self.addresses, service, backend);
        rows.filter(|(_, entry)| !entry.value.is_default())
    }

    /// The drains, maintenances and weights in force that end when the address `target` is removed.
    pub fn ending_with(
        &self,
        target: &OverrideTarget,
        now: Time,
    ) -> Vec<(&OverrideTarget, &Override)> {
        let kinds = [OverrideKind::State, OverrideKind::Weight].into_iter();
        kinds
            .flat_map(|kind| self.applying(target, kind, now))
            .collect()
    }

    /// The overrides in force for the addresses of a backend.
    pub fn of_addresses(&self, service: &str, backend: &str, now: Time) -> AddressOverrides {
        let own = rows_of_addresses(&self.entries, service, backend);
        let mut overrides = AddressOverrides::new();
        for (address, entry) in own.filter(|(_, entry)| entry.is_in_force(now)) {
            let (state, weight) = overrides.entry(address).or_default();
            match entry.value {
                OverrideValue::State(value) => *state = value.max(*state),
                OverrideValue::Weight(value) => *weight = value,
                OverrideValue::Holder(_)
                | OverrideValue::Blocked(_)
                | OverrideValue::Registered(_)
                | OverrideValue::Writer(_)
                | OverrideValue::Stale(_) => {}
            }
        }
        overrides
    }

    /// The state that operators have set for the node with this name; `Ready` if there is none.
    pub fn node_state(&self, node: &str, now: Time) -> AdminState {
        if self.suspended.is_some() && self.suspended == self.latest_drain_of_node(node, now) {
            return AdminState::Ready;
        }
        self.admin_state(&OverrideTarget::Node { node: node.into() }, now)
    }

    /// The latest drain or maintenance in force of the node with this name, even if it is suspended.
    pub(crate) fn latest_drain_of_node(&self, node: &str, now: Time) -> Option<OverrideStamp> {
        let target = OverrideTarget::Node { node: node.into() };
        let drains = self.applying(&target, OverrideKind::State, now);
        drains.iter().map(|(_, entry)| entry.stamp).max()
    }

    /// The node to which an operator has moved the VIP with this name; `None` if no such move is in
    /// effect.
    pub fn pinned_holder(&self, vip: &str, now: Time) -> Option<MemberId> {
        let target = OverrideTarget::Vip { vip: vip.into() };
        match self.value_in_force(&target, OverrideKind::Holder, now) {
            Some(OverrideValue::Holder(holder)) => holder,
            _none => None,
        }
    }

    /// The logical time of an operator's latest move of a VIP, even if that move has ended. It
    /// distinguishes a repeated move from the earlier one.
    pub(crate) fn latest_move_stamp(&self, vip: &str) -> Option<OverrideStamp> {
        let target = OverrideTarget::Vip { vip: vip.into() };
        let (_, entry) = self.latest(&target, OverrideKind::Holder)?;
        Some(entry.stamp)
    }

    /// All overrides, including expired ones.
    pub fn iter(&self) -> impl Iterator<Item = (&OverrideTarget, &Override)> {
        self.entries
            .iter()
            .map(|((target, ..), entry)| (target, entry))
            .filter(|(target, _)| !target.is_of_writer())
    }

    /// The choices of writers and the stale marks, which are the last entries.
    pub(super) fn writer_rows(&self) -> impl Iterator<Item = (&OverrideTarget, &Override)> {
        let first = (
            OverrideTarget::of_writer("", None),
            OverrideKind::State,
            None,
        );
        let rows = self.entries.range(first..);
        rows.map(|((target, ..), entry)| (target, entry))
    }

    /// All that the nodes replicate and store: the overrides, the writers, and the registered addresses.
    pub fn rows(&self) -> impl Iterator<Item = (&OverrideTarget, &Override)> {
        self.keyed_rows()
            .map(|((target, ..), entry)| (target, entry))
    }

    /// Whether the table has the row with this stamp, or has had it until a later one replaced it.
    pub fn has_taken(&self, stamp: OverrideStamp) -> bool {
        self.history.has_seen(stamp) && !self.refused.contains(&stamp)
    }

    /// Which overrides this table has ever had.
    pub fn history(&self) -> &OverrideHistory {
        &self.history
    }

    /// When the next override expires.
    pub fn deadline(&self, now: Time) -> Option<Time> {
        self.entries
            .values()
            .filter_map(|entry| entry.expires_at)
            .filter(|at| *at > now)
            .min()
    }
}

/// The `rows` for single addresses of one backend.
fn rows_of_addresses<'a>(
    rows: &'a BTreeMap<Key, Override>,
    service: &'a str,
    backend: &'a str,
) -> impl Iterator<Item = (SocketAddr, &'a Override)> {
    let first = OverrideTarget::Address {
        service: service.into(),
        backend: backend.into(),
        address: (Ipv4Addr::UNSPECIFIED, 0).into(),
    };
    let rows = rows.range((first, OverrideKind::State, None)..);
    rows.map_while(move |((target, ..), entry)| match target {
        OverrideTarget::Address {
            service: of,
            backend: name,
            address,
        } if of == service && name == backend => Some((*address, entry)),
        _ => None,
    })
}
