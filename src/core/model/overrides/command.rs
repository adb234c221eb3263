//! An operator's command, and the entries that it adds to the table of overrides.

use std::collections::BTreeSet;
use std::time::Duration;

use ipnet::IpNet;

use super::{
    AdminState, Caller, Override, OverrideKind, OverrideStamp, OverrideTarget, OverrideValue,
    Overrides, Owner,
};
use crate::model::{Settings, Time};

/// An entry of the table, with its target.
pub type TargetedOverride = (OverrideTarget, Override);

/// A command such as `drain`, `ready` or `block`, whose target exists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverrideCommand {
    /// The backend, node, VIP or client.
    pub target: OverrideTarget,
    /// At most one of each kind. All of them are set, or none.
    pub values: Vec<OverrideValue>,
    /// Further backends and addresses, whose weights change at the same moment.
    pub further_weights: Vec<(OverrideTarget, Option<u16>)>,
    /// The owner that gives the command.
    pub owner: Owner,
    /// `--for`
    pub duration: Option<Duration>,
    /// `--close-after`
    pub close_after: Option<Duration>,
    /// `--force`
    pub force: bool,
    /// The operator, for [`Override::author`].
    pub author: String,
    /// `--reason`, or empty.
    pub reason: String,
}

/// Why a command changes nothing. `--force` overcomes each reason but the first five.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandRefusal {
    /// More than [`MAX_OVERRIDES`](super::MAX_OVERRIDES) would apply.
    TooMany,
    /// The backend would have more than [`MAX_GROUP_ADDRESSES`](crate::MAX_GROUP_ADDRESSES).
    GroupIsFull,
    /// The backends would have more than [`MAX_CLUSTER_ADDRESSES`](crate::MAX_CLUSTER_ADDRESSES).
    TooManyAddresses,
    /// The backend can't become the writer.
    Switch(SwitchRefusal),
    /// The command would take the new clients from a writer, and leave it the old ones.
    DrainsWriter {
        /// The name of the service.
        service: String,
        /// The name of the writer.
        backend: String,
    },
    /// The command would replace this override by one that ends sooner.
    Shortens(Box<TargetedOverride>),
    /// The command would replace this maintenance by a drain.
    EndsMaintenance(Box<TargetedOverride>),
    /// The command would end no override, and these of other owners apply.
    OnlyOtherOwners(Vec<TargetedOverride>),
    /// The blocked network has a shorter prefix than this.
    WideBlock(u8),
    /// The command would leave a service fewer usable servers than its `min_backends`.
    TooFewServers {
        /// The name of the service.
        service: String,
        /// The usable servers without those of the command.
        left: usize,
        /// The service's `min_backends`.
        needed: usize,
        /// Enough servers wait for a health check, so the same command may succeed in a moment.
        may_pass: bool,
    },
}

/// Why `chinthe switch` changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SwitchRefusal {
    /// The service has another `balance`.
    NotSingle,
    /// This node has no majority.
    NoMajority,
    /// This node doesn't have the cluster's state yet.
    Starting,
    /// The backend is drained, is in maintenance, or has the weight 0.
    OutOfService,
    /// The backend's next health checks may show that it is up.
    Unchecked,
    /// The backend has failed its latest health check.
    Down,
}

/// The shortest prefix of a block without `--force`. A shorter one is usually a typing error.
const fn shortest_prefix(network: IpNet) -> u8 {
    match network {
        IpNet::V4(_) => 16,
        IpNet::V6(_) => 32,
    }
}

/// The configured weight of the backends that `target` names, if they have the same.
fn weight_in_file(target: &OverrideTarget, settings: &Settings) -> Option<u16> {
    let mut weights = settings.services.iter().flat_map(|service| {
        let backends = service.backends.iter();
        let named = backends.filter(|backend| target.names_backend(&service.name, &backend.name));
        named.map(|backend| backend.weight)
    });
    let first = weights.next()?;
    weights.all(|weight| weight == first).then_some(first)
}

impl OverrideCommand {
    /// A command without an end, an author or a reason.
    pub fn new(target: OverrideTarget, value: OverrideValue, owner: Owner) -> Self {
        Self {
            target,
            values: vec![value],
            further_weights: Vec::new(),
            owner,
            duration: None,
            close_after: None,
            force: false,
            author: String::new(),
            reason: String::new(),
        }
    }

    /// Each target with a value that it gets.
    pub fn changes(&self) -> impl Iterator<Item = (&OverrideTarget, OverrideValue)> {
        let own = self.values.iter().map(|value| (&self.target, *value));
        let further = self.further_weights.iter();
        own.chain(further.map(|(target, weight)| (target, OverrideValue::Weight(*weight))))
    }

    /// Whether another node's command could make this one harmful. It then has to wait for its node's
    /// turn (`src/cluster/PROTOCOL.md`).
    pub fn needs_turn(&self) -> bool {
        let blocks = self.values.contains(&OverrideValue::Blocked(true));
        self.is_switch() || !self.force && (blocks || self.takes_out())
    }

    /// Whether the command is `chinthe switch`.
    pub fn is_switch(&self) -> bool {
        self.values == [OverrideValue::SWITCH]
    }

    /// Whether the command keeps new clients from a backend or node that stays.
    pub(crate) fn takes_out(&self) -> bool {
        self.changes().any(|(_, value)| {
            matches!(
                value,
                OverrideValue::State(AdminState::Drain | AdminState::Maint)
                    | OverrideValue::Weight(Some(0))
            )
        })
    }

    /// The entries that carry the command out on the node with these `settings`, in the order of their stamps.
    /// `wall_clock` is the same moment as `now`, in milliseconds since the Unix epoch.
    pub(crate) fn plan(
        &self,
        table: &Overrides,
        settings: &Settings,
        now: Time,
        wall_clock: u64,
    ) -> Result<Vec<TargetedOverride>, CommandRefusal> {
        if !table.has_room_for(&self.target, self.changes(), &self.owner, now) {
            return Err(CommandRefusal::TooMany);
        }
        let (mut changes, writer) = (Vec::new(), settings.me);
        for (target, value) in self.changes() {
            let owner = value.kind().has_owner().then_some(&self.owner);
            let applying = table.applying_in(&settings.services, target, value.kind(), now);
            if !value.is_default() {
                self.check_replacement(applying, value, owner, now)?;
            } else if owner.is_some() {
                let ends = self.further_ends(applying)?.into_iter();
                changes.extend(ends.map(|(target, owner)| (target, owner, value)));
            } else if value == OverrideValue::Registered(false) {
                // The next server with this address is another one.
                for (target, entry) in table.ending_with(target, now) {
                    changes.push((
                        target,
                        entry.owner.as_ref(),
                        entry.value.kind().default_value(),
                    ));
                }
            }
            changes.push((target, owner, value));
        }
        let first = table.next_stamp(wall_clock, writer).milliseconds;
        let entry = |((target, owner, value), milliseconds): (
            (&OverrideTarget, Option<&Owner>, OverrideValue),
            _,
        )| {
            let stamp = OverrideStamp {
                milliseconds,
                writer,
            };
            let entry = Override::new(value, stamp);
            // There are thousands of addresses, so only the event has the author and the reason.
            if value.kind() == OverrideKind::Registered {
                return (target.clone(), entry);
            }
            let entry = Override {
                owner: owner.cloned(),
                expires_unix_ms: (self.duration)
                    .map(|duration| wall_clock.saturating_add(duration.as_millis() as u64)),
                expires_at: self.duration.map(|duration| now + duration),
                author: self.author.clone(),
                reason: self.reason.clone(),
                close_after: (self.close_after)
                    .filter(|_| matches!(value, OverrideValue::State(_))),
                weight_in_file: (matches!(value, OverrideValue::Weight(Some(_))))
                    .then(|| weight_in_file(target, settings))
                    .flatten(),
                ..entry
            };
            (target.clone(), entry)
        };
        Ok(changes.into_iter().zip(first..).map(entry).collect())
    }

    fn check_replacement(
        &self,
        mut replaced: Vec<(&OverrideTarget, &Override)>,
        value: OverrideValue,
        owner: Option<&Owner>,
        now: Time,
    ) -> Result<(), CommandRefusal> {
        if self.force {
            return Ok(());
        }
        if let OverrideTarget::Client { network, .. } = self.target
            && network.prefix_len() < shortest_prefix(network)
        {
            return Err(CommandRefusal::WideBlock(shortest_prefix(network)));
        }
        // A block in all services and one in a single service don't replace each other.
        replaced.retain(|(target, entry)| {
            entry.owner.as_ref() == owner && (!target.is_client() || **target == self.target)
        });
        for (target, entry) in replaced {
            let found = || Box::new((target.clone(), entry.clone()));
            // A timed weight or move gives way to each later one.
            let ends_later = |duration: Duration| match entry.expires_at {
                Some(at) => owner.is_some() && at > now + duration,
                None => true,
            };
            if self.duration.is_some_and(ends_later) {
                return Err(CommandRefusal::Shortens(found()));
            }
            if entry.value == OverrideValue::State(AdminState::Maint) && value != entry.value {
                return Err(CommandRefusal::EndsMaintenance(found()));
            }
        }
        Ok(())
    }

    /// The targets and owners for which `ready` or `unblock` writes an end, besides its own ones.
    fn further_ends<'a>(
        &'a self,
        applying: Vec<(&'a OverrideTarget, &'a Override)>,
    ) -> Result<BTreeSet<(&'a OverrideTarget, Option<&'a Owner>)>, CommandRefusal> {
        let is_own = |entry: &Override| match &entry.owner {
            Some(owner) => *owner == self.owner,
            // Its author had all rights.
            None => !matches!(self.owner.caller, Caller::NamedToken(_)),
        };
        let (ended, others): (Vec<_>, Vec<_>) = applying
            .into_iter()
            .partition(|(_, entry)| self.force || is_own(entry));
        if ended.is_empty() && !others.is_empty() {
            let copies = others
                .into_iter()
                .map(|(at, one)| (at.clone(), one.clone()));
            return Err(CommandRefusal::OnlyOtherOwners(copies.collect()));
        }
        let ends = ended.into_iter().map(|(target, entry)| {
            // No entry for all services replaces a block in a single one, so that needs its own end.
            let needs_own_end = target.is_client() && self.target.includes(target);
            let target = if needs_own_end { target } else { &self.target };
            (target, entry.owner.as_ref())
        });
        let mut ends: BTreeSet<_> = ends.collect();
        ends.remove(&(&self.target, Some(&self.owner)));
        Ok(ends)
    }
}
