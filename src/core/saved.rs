//! The state that a core passes to the core of a new daemon on the same machine.
//!
//! The new daemon can be another version with another configuration. So the state consists of named numbers: a reader ignores
//! the names that it has no use for, and a missing number is 0. A name must never get another meaning.

use std::collections::BTreeMap;

use super::Core;
use super::event::{Input, LinkState, Output};
use super::settings::Tracked;
use super::time::Time;
use super::timing::hold_time;

/// Numbers by their paths, for example `vip/vi_1/term`.
pub type SavedState = BTreeMap<String, u64>;

/// The position of a state is its number.
const LINK_STATES: [LinkState; 5] = [
    LinkState::Down,
    LinkState::Up,
    LinkState::Partial,
    LinkState::WithoutAddress,
    LinkState::AddressRefused,
];

/// Writes the numbers below one path.
pub(super) struct Writer<'a> {
    state: &'a mut SavedState,
    path: String,
}

impl Writer<'_> {
    pub(super) fn part(&mut self, name: impl std::fmt::Display) -> Writer<'_> {
        Writer { path: format!("{}{name}/", self.path), state: self.state }
    }

    pub(super) fn number(&mut self, name: &str, number: impl Into<u64>) {
        let number = number.into();
        if number != 0 {
            self.state.insert(format!("{}{name}", self.path), number);
        }
    }

    pub(super) fn time(&mut self, name: &str, time: impl Into<Option<Time>>) {
        self.number(name, time.into().map_or(0, Time::as_nanos));
    }
}

/// Reads the numbers below one path.
pub(super) struct Reader<'a> {
    state: &'a SavedState,
    path: String,
}

impl Reader<'_> {
    pub(super) fn part(&self, name: impl std::fmt::Display) -> Self {
        Self { path: format!("{}{name}/", self.path), state: self.state }
    }

    /// All parts whose names are values of `T`.
    pub(super) fn parts<T: std::str::FromStr>(&self) -> Vec<(T, Self)> {
        let mut names: Vec<&str> = self.paths().filter_map(|path| Some(path.split_once('/')?.0)).collect();
        names.dedup();
        names.into_iter().filter_map(|name| Some((name.parse().ok()?, self.part(name)))).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.paths().next().is_none()
    }

    fn paths(&self) -> impl Iterator<Item = &str> {
        self.state.range(self.path.clone()..).map_while(|(path, _)| path.strip_prefix(&self.path))
    }

    pub(super) fn number<T: TryFrom<u64> + Default>(&self, name: &str) -> T {
        let number = self.state.get(&format!("{}{name}", self.path));
        number.and_then(|number| T::try_from(*number).ok()).unwrap_or_default()
    }

    pub(super) fn is_set(&self, name: &str) -> bool {
        self.number::<u64>(name) != 0
    }

    pub(super) fn time(&self, name: &str) -> Option<Time> {
        self.is_set(name).then(|| Time::from_nanos(self.number(name)))
    }
}

impl Core {
    /// Whether [`save`](Self::save) loses nothing important: no VIP is on its way to or from this node.
    pub fn can_save(&self, now: Time) -> bool {
        self.vips.iter().all(|vip| vip.is_at_rest() && vip.hold_until().is_none_or(|until| now < until))
    }

    /// The state for a new daemon, without members and overrides. Also advertises and renews the holds, so that the new
    /// daemon has as much time as possible.
    pub fn save(&mut self, now: Time) -> SavedState {
        self.advertise_now = true;
        self.advertise_if_due(now);
        let mut state = SavedState::new();
        let mut to = Writer { state: &mut state, path: String::new() };
        to.number("sequence", self.sequence);
        to.number("broadcast_sequence", self.broadcast_sequence);
        to.number("last_resignation", self.last_resignation);
        to.time("fence_opened_at", self.fence_opened_at);
        self.readiness.save(&mut to.part("readiness"));
        if let Some(quorum) = &self.quorum {
            quorum.save(&mut to.part("quorum"));
        }
        for ((vip, reach), link) in self.vips.iter().zip(&self.reach).zip(&self.links) {
            let mut to = to.part(format_args!("vip/{}", vip.name()));
            to.number("link", LINK_STATES.iter().position(|state| state == link).unwrap_or(0) as u64);
            vip.save(&mut to, now + hold_time(self.interval));
            reach.save(&mut to);
        }
        for service in &self.services {
            service.save(&mut to.part("service").part(service.name()));
        }
        for (id, check) in &self.checks {
            let mut to = to.part(format_args!("check/{}", id.0));
            to.number("known", !self.added.contains(&Tracked::Check(*id)));
            check.save(&mut to);
        }
        state
    }

    /// Lets a new core continue where the old one has stopped. `inputs` are the overrides and the members' latest
    /// advertisements, each with the time of its arrival. A changed configuration has the same effect as in a reload.
    pub fn restore(&mut self, state: &SavedState, inputs: Vec<(Input, Time)>, now: Time) {
        for (input, at) in inputs {
            self.record(input, at);
        }
        // The old daemon has reacted to them.
        self.outputs.clear();
        self.apply_overrides(now);
        let from = Reader { state, path: String::new() };
        self.sequence = from.number("sequence");
        self.broadcast_sequence = from.number("broadcast_sequence");
        self.last_resignation = from.number("last_resignation");
        self.fence_opened_at = from.time("fence_opened_at").unwrap_or_default();
        self.readiness.restore(&from.part("readiness"));
        if let Some(quorum) = &mut self.quorum {
            quorum.restore(&from.part("quorum"));
        }
        for service in &mut self.services {
            let from = from.part("service").part(service.name());
            if from.is_empty() {
                self.added.push(Tracked::Service(service.id()));
            }
            service.restore(&from, self.settings.me);
        }
        for (id, check) in &mut self.checks {
            let from = from.part("check").part(id.0);
            if !from.is_set("known") {
                self.added.push(Tracked::Check(*id));
            }
            check.restore(&from);
        }
        // The guard of a node that has become a witness removes all addresses.
        for index in 0..if self.settings.witness { 0 } else { self.vips.len() } {
            let from = from.part("vip").part(self.vips[index].name());
            self.links[index] = LINK_STATES.get(from.number::<usize>("link")).copied().unwrap_or_default();
            self.reach[index].restore(&from);
            let mut vip = self.vips[index].clone();
            vip.restore(&from, &self.election_context(index, now));
            self.vips[index] = vip;
        }
        self.outputs.push_back(Output::PoolsChanged);
        // Messages that have arrived meanwhile are not read yet.
        self.handle(Input::Stalled, now);
    }
}
