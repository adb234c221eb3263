//! Backends that are unreliable for all nodes alike, and the clients that a holder sends to them.

use std::time::Duration;

use super::{milliseconds, seconds};
use crate::world::random::Random;

/// The `timeout` of the health checks in a world of chance, which is the default one.
pub(super) const CHECK_TIMEOUT: Duration = seconds(2);

/// How an unreliable backend treats each connection. Probabilities are per mille.
#[derive(Debug, Clone, Copy)]
pub(super) enum Flaw {
    LosesSyns(u32),
    /// The backend answers up to this much later.
    AnswersLate(Duration),
    /// Health checks fail, and clients are served.
    FailsChecks(u32),
    /// The backend refuses health checks and clients.
    Refuses(u32),
}

/// The parts of a set-up that only matter while backends are unreliable or silent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Chance {
    pub(super) flaw: Flaw,
    /// The average time between two clients of a service.
    pub(super) client_distance: Duration,
    /// The services have `check = { type = "none" }`.
    pub(super) has_no_check: bool,
    /// The story has no other faults.
    pub(super) is_only_fault: bool,
}

/// What becomes of one attempt to connect.
#[derive(Debug, Clone, Copy)]
pub(super) enum Answer {
    AcceptedAfter(Duration),
    Refused,
}

impl Chance {
    pub(super) fn draw(random: &mut Random) -> Self {
        let per_mille = random.pick(&[10, 50, 100, 200, 300, 500]);
        let delay = milliseconds(random.pick(&[150, 300, 1000]));
        let is_only_fault = random.coin();
        Self {
            flaw: random.pick(&[
                Flaw::LosesSyns(per_mille),
                Flaw::LosesSyns(per_mille),
                Flaw::AnswersLate(delay),
                Flaw::FailsChecks(per_mille),
                Flaw::Refuses(per_mille),
            ]),
            client_distance: milliseconds(random.pick(&[10_000, 1000, 1000, 100, 20, 5])),
            has_no_check: is_only_fault && random.per_mille(200),
            is_only_fault,
        }
    }

    /// The longest time for which backends are unreliable. Many clients make a run slow.
    pub(super) fn longest_episode(self) -> Duration {
        (self.client_distance * 4000).min(seconds(400))
    }
}

impl Flaw {
    pub(super) fn answer_to_client(self, random: &mut Random) -> Answer {
        match self {
            Self::LosesSyns(per_mille) => {
                // Linux repeats a SYN after 1, 3 and 7 s.
                let mut delay = Duration::ZERO;
                while delay < seconds(7) && random.per_mille(per_mille) {
                    delay = delay * 2 + seconds(1);
                }
                Answer::AcceptedAfter(delay)
            }
            Self::AnswersLate(longest) => Answer::AcceptedAfter(random.up_to(longest)),
            Self::Refuses(per_mille) if random.per_mille(per_mille) => Answer::Refused,
            Self::Refuses(_) | Self::FailsChecks(_) => Answer::AcceptedAfter(Duration::ZERO),
        }
    }

    pub(super) fn answer_to_check(self, random: &mut Random) -> Answer {
        match self {
            Self::FailsChecks(per_mille) if random.per_mille(per_mille) => Answer::Refused,
            _ => self.answer_to_client(random),
        }
    }
}
