//! The numbers of a service's backends in each state. With them, a decision reads no backend.

use super::Backend;
use crate::model::{AdminState, Verdict};

/// How many backends are in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    /// See [`Backend::is_usable`].
    pub(crate) usable: usize,
    /// See [`Backend::is_unchecked`].
    pub(crate) unchecked: usize,
    /// See [`Backend::is_reached`].
    pub(crate) reached: usize,
    /// See [`Backend::has_failed`].
    pub(crate) failed: usize,
    /// Up, and not taken out of use by an operator.
    pub(crate) up_and_ready: usize,
    /// Not checked since the start of the round.
    pub(crate) awaited: usize,
    /// The verdict is not confirmed by `rise` or `fall` equal results.
    pub(crate) unconfirmed: usize,
    /// In a slow start.
    pub(crate) starting_slowly: usize,
}

impl Tally {
    pub(super) fn add(&mut self, backend: &Backend) {
        self.counts_of(backend).for_each(|count| *count += 1);
    }

    /// `backend` has to be in the state in which it was added.
    pub(super) fn remove(&mut self, backend: &Backend) {
        self.counts_of(backend).for_each(|count| *count -= 1);
    }

    /// The counts that include a backend.
    fn counts_of(&mut self, backend: &Backend) -> impl Iterator<Item = &mut usize> {
        let counts = [
            (&mut self.usable, backend.is_usable()),
            (&mut self.unchecked, backend.is_unchecked()),
            (&mut self.reached, backend.is_reached()),
            (&mut self.failed, backend.has_failed()),
            (
                &mut self.up_and_ready,
                backend.admin() == AdminState::Ready && backend.verdict() == Verdict::Up,
            ),
            (&mut self.awaited, !backend.is_round_complete()),
            (&mut self.unconfirmed, !backend.is_confirmed()),
            (
                &mut self.starting_slowly,
                backend.slow_start_deadline().is_some(),
            ),
        ];
        counts
            .into_iter()
            .filter_map(|(count, applies)| applies.then_some(count))
    }
}
