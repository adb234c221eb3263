//! The health of a backend or of a `[[check]]`: single results become a verdict by `rise` and
//! `fall`, as in HAProxy and keepalived.

use serde::{Deserialize, Serialize};

use crate::model::{CommandFailure, Time, Verdict};

/// The health of one backend or check.
///
/// ```text
///              first success                      `fall` failures in a row
///   Unknown ------------------> Up <------------------------------------> Down
///      |                             `rise` successes in a row             ^
///      +-------------------------------------------------------------------+
///              first failure
/// ```
///
/// The first result decides alone. `rise` and `fall` apply from the second one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    rise: u32,
    fall: u32,
    state: State,
    /// The number that a `[[check]]` has last read from its file. `None` if it reads no file.
    pub(crate) number: Option<i16>,
    /// When the latest run of a `[[check]]` began. `None` if its result contradicts the verdict.
    pub(crate) confirmed_at: Option<Time>,
    /// Why the latest failed run of a `[[check]]` has failed.
    pub(super) failure: Option<Box<CommandFailure>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
enum State {
    #[default]
    Unknown,
    Up {
        failures: u32,
    },
    Down {
        successes: u32,
    },
}

impl Health {
    /// Creates a health state with the verdict `Unknown`. `rise` successes in a row change `Down`
    /// to `Up`, and `fall` failures in a row change it back. A value of 0 counts as 1.
    pub fn new(rise: u32, fall: u32) -> Self {
        Self {
            rise: rise.max(1),
            fall: fall.max(1),

            ..Self::default()
        }
    }

    /// Records the result of one check. Returns whether the verdict (up, down or unknown) has
    /// changed.
    pub fn record_result(&mut self, success: bool) -> bool {
        let before = self.verdict();
        self.state = match (&self.state, success) {
            (State::Unknown | State::Up { .. }, true) => State::Up { failures: 0 },
            (State::Unknown | State::Down { .. }, false) => State::Down { successes: 0 },
            (State::Up { failures }, false) if failures + 1 >= self.fall => {
                State::Down { successes: 0 }
            }
            (State::Up { failures }, false) => State::Up {
                failures: failures + 1,
            },
            (State::Down { successes }, true) if successes + 1 >= self.rise => {
                State::Up { failures: 0 }
            }
            (State::Down { successes }, true) => State::Down {
                successes: successes + 1,
            },
        };
        self.verdict() != before
    }

    /// Whether the verdict is `Up`, and no failure counts towards `fall`.
    pub(super) fn is_up_without_failure(&self) -> bool {
        self.state == State::Up { failures: 0 }
    }

    /// Changes `rise` and `fall`, the numbers of equal results in a row that change the verdict.
    /// The verdict and the results counted so far stay.
    pub fn set_thresholds(&mut self, rise: u32, fall: u32) {
        self.rise = rise.max(1);
        self.fall = fall.max(1);
    }

    /// Sets the verdict to `Unknown`: the latest results no longer apply.
    pub fn reset(&mut self) {
        self.state = State::Unknown;
    }

    /// Sets the verdict to `Down`, and counts `successes` towards the `rise` successes that make it
    /// `Up`.
    pub(super) fn set_down(&mut self, successes: u32) {
        self.state = State::Down { successes };
    }

    /// How many successes in a row count towards `rise` so far. 0 unless the verdict is `Down`.
    pub(super) fn successes_towards_rise(&self) -> u32 {
        if let State::Down { successes } = self.state {
            successes
        } else {
            0
        }
    }

    /// Why a `[[check]]` fails. `None` unless it is down.
    pub fn failure(&self) -> Option<&CommandFailure> {
        if self.verdict() == Verdict::Down {
            self.failure.as_deref()
        } else {
            None
        }
    }

    /// Whether the backend or check counts as up or down after `rise` and `fall`. `Unknown` before
    /// the first result.
    pub fn verdict(&self) -> Verdict {
        match self.state {
            State::Unknown => Verdict::Unknown,
            State::Up { .. } => Verdict::Up,
            State::Down { .. } => Verdict::Down,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes results as a string of `+` and `-`, returns the verdict after each one as `?`, `U` or
    /// `D`.
    fn verdicts(rise: u32, fall: u32, results: &str) -> String {
        let mut health = Health::new(rise, fall);
        results
            .chars()
            .map(|result| {
                health.record_result(result == '+');
                match health.verdict() {
                    Verdict::Unknown => '?',
                    Verdict::Up => 'U',
                    Verdict::Down => 'D',
                }
            })
            .collect()
    }

    #[test]
    fn the_verdict_follows_rise_and_fall() {
        for (rise, fall, results, expected) in [
            (2, 3, "+", "U"), // the first result decides
            (2, 3, "-", "D"),
            (2, 3, "+---", "UUUD"),       // three failures in a row
            (2, 3, "+--+--", "UUUUUU"),   // a success resets the count of failures
            (2, 3, "-++", "DDU"),         // two successes in a row
            (2, 3, "-+-+-++", "DDDDDDU"), // a failure resets the count of successes
            (1, 1, "+-+-", "UDUD"),
            (0, 0, "+-+-", "UDUD"), // 0 counts as 1
            (3, 3, "+---+++", "UUUDDDU"),
        ] {
            assert_eq!(
                verdicts(rise, fall, results),
                expected,
                "rise {rise}, fall {fall}: {results}"
            );
        }
    }

    #[test]
    fn a_change_of_the_verdict_is_reported_once() {
        let mut health = Health::new(2, 2);
        let changes: Vec<bool> = "+--++"
            .chars()
            .map(|c| health.record_result(c == '+'))
            .collect();
        assert_eq!(changes, [true, false, true, false, true]);
    }
}
