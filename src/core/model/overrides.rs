//! Operator overrides: drained or paused backends and nodes, weights, and VIPs that are pinned to a
//! node.
//!
//! Every node stores all overrides and passes them on, so they survive as long as one node runs. Of
//! two overrides for the same target and kind the one with the later stamp applies, also if it
//! arrives first. So all nodes that have received the same overrides agree. Overrides don't affect
//! health.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr, VariantArray};

use crate::model::{MemberId, Time};

/// The maximum number of overrides. All of them have to fit into a node's gossip state with its
/// other values, and a peer must not be able to fill the memory.
pub const MAX_OVERRIDES: usize = 100;

/// All operator overrides (drains, maintenance, weights and moves of VIPs), one for each target and
/// kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overrides {
    entries: BTreeMap<(OverrideTarget, OverrideKind), Override>,
}

/// The backend, node or VIP to which an operator override applies, by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs, reason = "all fields are names")]
pub enum OverrideTarget {
    /// One backend of one service.
    Backend { service: String, backend: String },
    /// The backends with this name in all services.
    Everywhere { backend: String },
    /// The node with this name.
    Node { node: String },
    /// The VIP with this name.
    Vip { vip: String },
}

impl OverrideTarget {
    /// Whether both targets name the same backend, one of them in all services and the other one in
    /// a single service.
    fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Backend { backend, .. }, Self::Everywhere { backend: name })
            | (Self::Everywhere { backend: name }, Self::Backend { backend, .. }) => {
                backend == name
            }
            _ => false,
        }
    }
}

/// The property that an operator override changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OverrideKind {
    /// The state of a backend or node.
    State,
    /// The weight of a backend.
    Weight,
    /// The holder of a VIP.
    Holder,
}

/// The value that an operator override sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverrideValue {
    /// The state of a backend or node.
    State(AdminState),
    /// The weight of a backend, 0 to 256. `None` restores the configured weight.
    Weight(Option<u16>),
    /// The node that holds the VIP whenever it can. `None` restores the normal election.
    Holder(Option<MemberId>),
}

impl OverrideValue {
    /// Whether the value restores the normal behaviour, and so only ends an earlier operator
    /// override.
    pub const fn is_default(self) -> bool {
        matches!(
            self,
            Self::State(AdminState::Ready) | Self::Weight(None) | Self::Holder(None)
        )
    }

    /// The property that this value overrides: state, weight or holder.
    pub const fn kind(self) -> OverrideKind {
        match self {
            Self::State(_) => OverrideKind::State,
            Self::Weight(_) => OverrideKind::Weight,
            Self::Holder(_) => OverrideKind::Holder,
        }
    }
}

/// The state that operators set for a backend or node.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Default,
    Serialize,
    Deserialize,
    IntoStaticStr,
    VariantArray,
    EnumString,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum AdminState {
    /// The normal state: the backend or node is in use while it is healthy.
    #[default]
    Ready,
    /// A backend gets no new connections, a node holds no VIP. Open connections and health checks
    /// continue.
    Drain,
    /// Maintenance: a backend gets no new connections and a node holds no VIP, as with `Drain`. In
    /// addition, a backend's health checks stop.
    Maint,
}

impl AdminState {
    /// The state's name in the status and in commands.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The logical time of an override. Of two overrides for the same target and kind, the one with the
/// later stamp applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OverrideStamp {
    /// Milliseconds since the Unix epoch, but always later than all stamps that the writing node
    /// had stored.
    pub milliseconds: u64,
    /// The node that received the override from the operator. It breaks a tie between equal times.
    pub writer: MemberId,
}

/// A setting that an operator has made at run time, such as a drain, a weight or the move of a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Override {
    /// The state, weight or holder that the operator has set.
    pub value: OverrideValue,
    /// When and where the override was made.
    pub stamp: OverrideStamp,
    /// When the override expires, in milliseconds since the Unix epoch. Nodes that receive the
    /// override later calculate `expires_at` from it.
    pub expires_unix_ms: Option<u64>,
    /// When the override expires on this node's monotonic clock, which does not jump when the wall
    /// clock is set.
    #[serde(skip)]
    pub expires_at: Option<Time>,
}

impl Override {
    /// The tombstone that ends this override: an entry with the default value and a slightly later
    /// stamp. All nodes derive the same tombstone, and each later command of an operator replaces
    /// it.
    pub(crate) fn to_tombstone(self) -> Self {
        let value = match self.value.kind() {
            OverrideKind::State => OverrideValue::State(AdminState::Ready),
            OverrideKind::Weight => OverrideValue::Weight(None),
            OverrideKind::Holder => OverrideValue::Holder(None),
        };
        let stamp = OverrideStamp {
            milliseconds: self.stamp.milliseconds.saturating_add(1),
            writer: OverrideStamp::NO_WRITER,
        };
        Self {
            value,
            stamp,
            expires_unix_ms: None,
            expires_at: None,
        }
    }

    /// Whether the entry is a tombstone: it was not set by an operator, and only ends an override
    /// whose backend, node or VIP no longer exists.
    pub fn is_tombstone(&self) -> bool {
        self.stamp.writer == OverrideStamp::NO_WRITER && self.value.is_default()
    }
}

impl OverrideStamp {
    /// The `writer` of a tombstone, which no operator has set. It is the lowest id, so an
    /// operator's override with the same time wins.
    const NO_WRITER: MemberId = MemberId(0);
}

/// The table of operator overrides, such as drains and moves, has no room for another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverridesFull;

impl Overrides {
    /// Stores an override. Returns `false` if the same or a later one is stored already. Fails if
    /// the table is full and no stored override can be dropped.
    pub fn insert_if_newer(
        &mut self,
        target: OverrideTarget,
        entry: Override,
    ) -> Result<bool, OverridesFull> {
        let key = (target, entry.value.kind());
        match self.entries.get(&key) {
            Some(known) if known.stamp >= entry.stamp => return Ok(false),
            None if self.entries.len() >= MAX_OVERRIDES => {
                self.evict_oldest_obsolete(entry.stamp)?;
            }
            Some(_) | None => {}
        }
        self.entries.insert(key, entry);
        Ok(true)
    }

    /// Makes room in the full table: removes the oldest override that no longer changes anything,
    /// if it is older than `stamp`. All nodes remove the same one. Fails if there is none.
    fn evict_oldest_obsolete(&mut self, stamp: OverrideStamp) -> Result<(), OverridesFull> {
        let is_over = |entry: &Override| {
            entry.value.is_default()
                || entry
                    .expires_unix_ms
                    .is_some_and(|at| at <= stamp.milliseconds)
        };
        // A backend's override for one service cancels an earlier one for all services, and the
        // other way round. Without the later override the earlier one would apply again, so it has
        // to stay.
        let hides_another = |target: &OverrideTarget, entry: &Override| {
            self.entries.iter().any(|((other, kind), earlier)| {
                *kind == entry.value.kind() && earlier.stamp < entry.stamp && target.overlaps(other)
            })
        };
        let removable = self.entries.iter().filter(|((target, _), entry)| {
            entry.stamp < stamp && is_over(entry) && !hides_another(target, entry)
        });
        let oldest = removable
            .min_by_key(|(_, entry)| entry.stamp)
            .map(|(key, _)| key.clone());
        self.entries.remove(&oldest.ok_or(OverridesFull)?);
        Ok(())
    }

    /// The logical time for a new operator override. It is later than that of all stored overrides,
    /// even if the wall clock was set back. `wall_clock` is in milliseconds since the Unix epoch.
    pub fn next_stamp(&self, wall_clock: u64, writer: MemberId) -> OverrideStamp {
        let latest = self
            .entries
            .values()
            .map(|entry| entry.stamp.milliseconds)
            .max()
            .unwrap_or(0);
        OverrideStamp {
            milliseconds: wall_clock.max(latest.saturating_add(1)),
            writer,
        }
    }

    /// The state and the weight that operators have set for a backend. Of an override for this
    /// service and one for all services, the later one counts.
    pub fn backend_state_and_weight(
        &self,
        service: &str,
        backend: &str,
        now: Time,
    ) -> (AdminState, Option<u16>) {
        let targets = [
            OverrideTarget::Backend {
                service: service.into(),
                backend: backend.into(),
            },
            OverrideTarget::Everywhere {
                backend: backend.into(),
            },
        ];
        let weight = match self.latest_unexpired_value(&targets, OverrideKind::Weight, now) {
            Some(OverrideValue::Weight(weight)) => weight,
            _none => None,
        };
        (self.latest_admin_state(&targets, now), weight)
    }

    /// The state that operators have set for the node with this name; `Ready` if there is none.
    pub fn node_state(&self, node: &str, now: Time) -> AdminState {
        self.latest_admin_state(&[OverrideTarget::Node { node: node.into() }], now)
    }

    /// The node to which an operator has moved the VIP with this name; `None` if no such move is in
    /// effect.
    pub fn pinned_holder(&self, vip: &str, now: Time) -> Option<MemberId> {
        match self.latest_unexpired_value(
            &[OverrideTarget::Vip { vip: vip.into() }],
            OverrideKind::Holder,
            now,
        ) {
            Some(OverrideValue::Holder(holder)) => holder,
            _none => None,
        }
    }

    /// The logical time of an operator's latest move of a VIP, even if that move has ended. It
    /// distinguishes a repeated move from the earlier one.
    pub(crate) fn latest_move_stamp(&self, vip: &str) -> Option<OverrideStamp> {
        let target = OverrideTarget::Vip { vip: vip.into() };
        let entry = self.entries.get(&(target, OverrideKind::Holder))?;
        Some(entry.stamp)
    }

    /// All overrides, including expired ones.
    pub fn iter(&self) -> impl Iterator<Item = (&OverrideTarget, &Override)> {
        self.entries
            .iter()
            .map(|((target, _), entry)| (target, entry))
    }

    /// When the next override expires.
    pub fn deadline(&self, now: Time) -> Option<Time> {
        self.entries
            .values()
            .filter_map(|entry| entry.expires_at)
            .filter(|at| *at > now)
            .min()
    }

    fn latest_admin_state(&self, targets: &[OverrideTarget], now: Time) -> AdminState {
        match self.latest_unexpired_value(targets, OverrideKind::State, now) {
            Some(OverrideValue::State(state)) => state,
            _none => AdminState::Ready,
        }
    }

    /// The value of the latest override for any of these targets, unless it has expired. An expired
    /// override still replaces the earlier ones, so it stays stored.
    fn latest_unexpired_value(
        &self,
        targets: &[OverrideTarget],
        kind: OverrideKind,
        now: Time,
    ) -> Option<OverrideValue> {
        let entries = targets
            .iter()
            .filter_map(|target| self.entries.get(&(target.clone(), kind)));
        let latest = entries.max_by_key(|entry| entry.stamp)?;
        latest
            .expires_at
            .is_none_or(|at| now < at)
            .then_some(latest.value)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    fn web1() -> OverrideTarget {
        OverrideTarget::Backend {
            service: "myweb".into(),
            backend: "web1".into(),
        }
    }

    fn set_state(state: AdminState, milliseconds: u64, writer: u64) -> Override {
        Override {
            value: OverrideValue::State(state),
            stamp: OverrideStamp {
                milliseconds,
                writer: MemberId(writer),
            },
            expires_unix_ms: None,
            expires_at: None,
        }
    }

    /// The state of `web1` after these overrides, in this order.
    fn state_after(entries: &[Override]) -> AdminState {
        let mut overrides = Overrides::default();
        for entry in entries {
            overrides
                .insert_if_newer(web1(), *entry)
                .expect("there is room");
        }
        state_of_web1(&overrides)
    }

    fn state_of_web1(overrides: &Overrides) -> AdminState {
        overrides
            .backend_state_and_weight("myweb", "web1", Time::ZERO)
            .0
    }

    #[test]
    fn the_override_with_the_latest_stamp_applies_in_any_order_of_arrival() {
        let early = set_state(AdminState::Drain, 1, 9);
        let late = set_state(AdminState::Ready, 2, 1);
        assert_eq!(state_after(&[early, late]), AdminState::Ready);
        assert_eq!(state_after(&[late, early]), AdminState::Ready);
    }

    #[test]
    fn of_two_simultaneous_overrides_all_nodes_apply_the_same_one() {
        let a = set_state(AdminState::Drain, 5, 1);
        let b = set_state(AdminState::Ready, 5, 2);
        assert_eq!(state_after(&[a, b]), AdminState::Ready);
        assert_eq!(state_after(&[b, a]), AdminState::Ready);
    }

    #[test]
    fn an_expired_override_restores_the_default() {
        let mut overrides = Overrides::default();
        let end = Time::ZERO + Duration::from_secs(60);
        let drain = Override {
            expires_at: Some(end),
            ..set_state(AdminState::Drain, 1, 1)
        };
        overrides
            .insert_if_newer(web1(), drain)
            .expect("there is room");
        assert_eq!(state_of_web1(&overrides), AdminState::Drain);
        assert_eq!(overrides.deadline(Time::ZERO), Some(end));
        assert_eq!(
            overrides.backend_state_and_weight("myweb", "web1", end).0,
            AdminState::Ready
        );
        assert_eq!(overrides.deadline(end), None);
    }

    #[test]
    fn the_later_of_an_override_for_one_service_and_one_for_all_services_applies() {
        let mut overrides = Overrides::default();
        let everywhere = OverrideTarget::Everywhere {
            backend: "web1".into(),
        };
        overrides
            .insert_if_newer(everywhere.clone(), set_state(AdminState::Maint, 1, 1))
            .expect("there is room");
        assert_eq!(state_of_web1(&overrides), AdminState::Maint);
        overrides
            .insert_if_newer(web1(), set_state(AdminState::Ready, 2, 1))
            .expect("there is room");
        assert_eq!(state_of_web1(&overrides), AdminState::Ready);
        assert_eq!(
            overrides
                .backend_state_and_weight("other", "web1", Time::ZERO)
                .0,
            AdminState::Maint
        );
        overrides
            .insert_if_newer(everywhere, set_state(AdminState::Drain, 3, 1))
            .expect("there is room");
        assert_eq!(state_of_web1(&overrides), AdminState::Drain);
    }

    #[test]
    fn a_new_stamp_is_later_than_all_known_ones_even_if_the_clock_was_set_back() {
        let mut overrides = Overrides::default();
        overrides
            .insert_if_newer(web1(), set_state(AdminState::Drain, 1_000_000, 1))
            .expect("there is room");
        assert_eq!(overrides.next_stamp(5, MemberId(2)).milliseconds, 1_000_001);
        assert_eq!(
            overrides.next_stamp(2_000_000, MemberId(2)).milliseconds,
            2_000_000
        );
    }

    #[test]
    fn overrides_above_the_limit_are_refused() {
        let mut overrides = Overrides::default();
        for n in 0..MAX_OVERRIDES {
            let target = OverrideTarget::Node {
                node: format!("n{n}"),
            };
            overrides
                .insert_if_newer(target, set_state(AdminState::Drain, 1, 1))
                .expect("there is room");
        }
        assert_eq!(
            overrides.insert_if_newer(web1(), set_state(AdminState::Drain, 2, 1)),
            Err(OverridesFull)
        );
    }

    #[test]
    fn a_new_override_takes_the_place_of_the_oldest_one_without_an_effect() {
        let node = |n: usize| OverrideTarget::Node {
            node: format!("n{n}"),
        };
        let everywhere = OverrideTarget::Everywhere {
            backend: "web1".into(),
        };
        let mut overrides = Overrides::default();
        overrides
            .insert_if_newer(everywhere, set_state(AdminState::Drain, 1, 1))
            .expect("there is room");
        // This override restores the default, but still has an effect: it cancels the drain for all
        // services.
        overrides
            .insert_if_newer(web1(), set_state(AdminState::Ready, 2, 1))
            .expect("there is room");
        let expired = Override {
            expires_unix_ms: Some(10),
            ..set_state(AdminState::Drain, 3, 1)
        };
        overrides
            .insert_if_newer(node(0), expired)
            .expect("there is room");
        for n in 1..MAX_OVERRIDES - 2 {
            let state = if n == 1 {
                AdminState::Ready
            } else {
                AdminState::Drain
            };
            overrides
                .insert_if_newer(node(n), set_state(state, 3 + n as u64, 1))
                .expect("there is room");
        }
        let stored =
            |overrides: &Overrides, n| overrides.iter().any(|(target, _)| *target == node(n));
        assert_eq!(
            overrides.insert_if_newer(node(1000), set_state(AdminState::Drain, 3, 0)),
            Err(OverridesFull)
        );
        assert_eq!(
            overrides.insert_if_newer(node(1001), set_state(AdminState::Drain, 20_000, 1)),
            Ok(true)
        );
        assert!(!stored(&overrides, 0) && stored(&overrides, 1));
        assert_eq!(
            overrides.insert_if_newer(node(1002), set_state(AdminState::Drain, 20_001, 1)),
            Ok(true)
        );
        assert!(!stored(&overrides, 1));
        assert_eq!(
            overrides.insert_if_newer(node(1003), set_state(AdminState::Drain, 20_002, 1)),
            Err(OverridesFull)
        );
        assert_eq!(state_of_web1(&overrides), AdminState::Ready);
    }

    proptest! {
        #[test]
        fn nodes_that_have_received_the_same_overrides_agree(
            parameters in prop::collection::vec((0u64..4, 0u64..3, 0usize..3), 0..12),
            start in any::<prop::sample::Index>(),
        ) {
            // Every stamp is unique, because a writer never uses one twice.
            let entries: Vec<Override> = parameters
                .iter()
                .enumerate()
                .map(|(n, (ms, writer, state))| set_state(AdminState::VARIANTS[*state], ms * 100 + n as u64, *writer))
                .collect();
            let mut rotated = entries.clone();
            if !rotated.is_empty() {
                rotated.rotate_left(start.index(entries.len()));
            }
            let [mut one, mut other] = [Overrides::default(), Overrides::default()];
            for (entry, rotated) in entries.into_iter().zip(rotated) {
                one.insert_if_newer(web1(), entry).expect("there is room");
                other.insert_if_newer(web1(), rotated).expect("there is room");
            }
            prop_assert_eq!(one, other);
        }
    }
}
