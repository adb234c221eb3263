//! The numbers of a service's backends in each state. With them, the control loop needn't iterate
//! over the backends.

use super::Backend;

/// How many of a service's backends are in each state. A backend can count in several fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BackendStateTally {
    /// The backends that get new connections; see [`Backend::serves`].
    pub(crate) usable: usize,
    /// The backends that wait for their first health check.
    pub(crate) unchecked: usize,
    /// The number of backends with an address that is up, and not ejected by a client's failed
    /// connection.
    pub(crate) reached: usize,
    /// The number of backends whose addresses are all down, or ejected by a client's failed
    /// connection.
    pub(crate) failed: usize,
    /// The usable backends that have passed their latest health check.
    pub(crate) passing: usize,
    /// The number of backends that have had no health check since the current sweep (one check of
    /// every backend) began.
    pub(crate) awaited: usize,
    /// The backends whose verdict is not confirmed by `rise` or `fall` equal results.
    pub(crate) unconfirmed: usize,
    /// The backends that are in a slow start.
    pub(crate) starting_slowly: usize,
    /// The backends that are up for one member and down for another. This node counts as a member.
    pub(crate) disputed: usize,
    /// The number of backends whose checks keep failing on this node while they pass on another;
    /// see [`Backend::is_down_here_but_up_on_peer`].
    pub(crate) lost: usize,
}

impl BackendStateTally {
    pub(super) fn add(&mut self, backend: &Backend) {
        self.counters_for(backend).for_each(|count| *count += 1);
    }

    /// Subtracts a backend from the counts. It has to be in the state in which it was added.
    pub(super) fn remove(&mut self, backend: &Backend) {
        self.counters_for(backend).for_each(|count| *count -= 1);
    }

    /// The counters that include `backend`: one for each state that it is in.
    fn counters_for(&mut self, backend: &Backend) -> impl Iterator<Item = &mut usize> {
        let counts = [
            (&mut self.usable, backend.serves()),
            (
                &mut self.unchecked,
                backend.awaits_first_health_check() && !backend.is_standby,
            ),
            (&mut self.reached, backend.is_up_and_not_ejected()),
            (&mut self.failed, backend.is_down_or_ejected()),
            (
                &mut self.passing,
                backend.serves() && !backend.last_checks_failed(),
            ),
            (&mut self.awaited, !backend.is_checked_in_current_sweep()),
            (
                &mut self.unconfirmed,
                !backend.has_full_rise_or_fall_streak(),
            ),
            (
                &mut self.starting_slowly,
                backend.next_slow_start_step_at().is_some(),
            ),
            (&mut self.disputed, backend.member_verdicts().is_disputed()),
            (&mut self.lost, backend.is_down_here_but_up_on_peer()),
        ];
        counts
            .into_iter()
            .filter_map(|(count, applies)| applies.then_some(count))
    }
}
