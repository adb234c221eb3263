//! A planned run: its fault, contender, duration, and the runs at the same time.

use std::time::Duration;

use crate::contender::{Contender, Kind};
use crate::fault::Fault;

/// A planned run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Trial {
    pub(crate) fault: Fault,
    pub(crate) contender: Contender,
    /// The run's number, from 0.
    pub(crate) number: usize,
    /// The longest fault.
    pub(crate) longest: Duration,
    pub(crate) turn: Turn,
}

/// The turns of labs that share the machine but measure milliseconds. The faults happen one after
/// the other, when all labs are up, and no lab ends before the last one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Turn {
    /// The number of labs before this one.
    pub(crate) before: u32,
    /// The number of labs after this one.
    pub(crate) after: u32,
}

impl Turn {
    /// The turns of several labs in the order of their start.
    pub(crate) fn all(labs: usize) -> impl Iterator<Item = Self> {
        let labs = labs as u32;
        (0..labs).map(move |before| Self {
            before,
            after: labs - before - 1,
        })
    }

    /// The waiting time of a started lab before its turn.
    pub(crate) fn wait(self) -> Duration {
        if self == Self::default() {
            return Duration::ZERO;
        }
        APART * self.after + COMING_UP + TURN * self.before
    }

    /// The waiting time after its turn.
    pub(crate) fn stay(self) -> Duration {
        TURN * self.after
    }
}

/// The runs that share the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Company {
    /// All contenders with this fault, except those in another group.
    All(Fault),
    /// Only chinthe's.
    Own(Fault),
}

/// The duration of a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Watch {
    /// The shortest duration, also after recovery.
    pub(crate) least: Duration,
    /// The longest duration, also without recovery.
    pub(crate) most: Duration,
}

impl Watch {
    const fn exactly(time: Duration) -> Self {
        Self {
            least: time,
            most: time,
        }
    }
}

/// The duration of SIGSTOP.
const FROZEN: Duration = Duration::from_secs(20);
/// The duration of 20 % packet loss.
const LOSSY: Duration = Duration::from_secs(60);
/// The duration of 30 % packet loss.
const VERY_LOSSY: Duration = Duration::from_secs(300);
/// The duration with busy cores.
const BUSY: Duration = Duration::from_secs(600);
/// The duration of an overload.
const OVERLOADED: Duration = Duration::from_secs(60);
/// The time after a power-off in which broadcasts are counted. It includes the announcements that
/// are repeated after a second.
const COUNTED: Duration = Duration::from_millis(1500);
/// The duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(12);
/// The time after a restart, for the return of the VIP and a possible second gap.
const RESTARTED: Duration = Duration::from_millis(2500);
/// The additional time after a failover.
const AFTERWARDS: Duration = Duration::from_millis(700);
/// The additional time after the return of the VIP.
const AT_HOME: Duration = Duration::from_millis(1200);
/// The time limit for the return of the VIP.
const HOME: Duration = Duration::from_secs(20);
/// The duration of a network partition beyond `hang_timeout`: long enough for both sides to decide.
const CUT_OFF: Duration = Duration::from_millis(1750);
/// The time after a partition, in which both sides send announcements.
const HEALED: Duration = Duration::from_secs(4);
const HEALED_EXPERTLY: Duration = Duration::from_secs(10);
/// The same for the tutorial's configuration, whose clients depend on the expiry of ARP entries.
const HEALED_SLOWLY: Duration = Duration::from_secs(60);
/// The time between the starts of labs that share the machine.
pub(crate) const APART: Duration = Duration::from_millis(300);
/// The largest difference between the start times of two labs.
const COMING_UP: Duration = Duration::from_secs(1);
/// The time between the faults of two labs.
const TURN: Duration = Duration::from_millis(1200);
/// The time for start, usual gaps and end.
const BESIDE: Duration = Duration::from_millis(1900);
/// The reserve beside the phases. A longer run has failed.
const MOST_BESIDE: Duration = Duration::from_secs(90);

impl Trial {
    /// The duration of the fault.
    pub(crate) fn watch(&self) -> Watch {
        let most = self.contender.timeout();
        let exactly = |time: Duration| Watch::exactly(time.min(self.longest));
        match self.fault {
            Fault::Freeze | Fault::FreezeBoth => exactly(FROZEN),
            Fault::CutOff => match self.contender.kind {
                Kind::Tutorial | Kind::Expert => Watch::exactly(most),
                Kind::Chinthe { .. } => exactly(self.contender.hang_timeout + CUT_OFF),
            },
            Fault::Loss => exactly(LOSSY),
            Fault::HeavyLoss => exactly(VERY_LOSSY),
            Fault::Busy => exactly(BUSY),
            Fault::Idle => exactly(IDLE),
            Fault::Stalls | Fault::Quota => exactly(OVERLOADED),
            Fault::Scale => Watch {
                least: COUNTED,
                most,
            },
            Fault::StallsPowerOff => Watch {
                least: COUNTED,
                most: most * 2,
            },
            Fault::Restart => match self.contender.kind {
                Kind::Tutorial => Watch::exactly(most),
                Kind::Expert | Kind::Chinthe { .. } => Watch {
                    least: RESTARTED,
                    most: most.max(RESTARTED),
                },
            },
            Fault::Terminate
            | Fault::Kill
            | Fault::KillBoth
            | Fault::NoProxy
            | Fault::NoBackends
            | Fault::PowerOff
            | Fault::Cable => Watch {
                least: AFTERWARDS,
                most,
            },
        }
    }

    /// The duration of the phase after the fault; `None` if there is none.
    pub(crate) fn watch_of_the_end(&self) -> Option<Watch> {
        let least = match (self.fault, self.contender.kind) {
            (
                Fault::Loss
                | Fault::HeavyLoss
                | Fault::Busy
                | Fault::Idle
                | Fault::Restart
                | Fault::Scale
                | Fault::Stalls
                | Fault::Quota
                | Fault::StallsPowerOff,
                _,
            ) => return None,
            (Fault::CutOff, Kind::Tutorial) => HEALED_SLOWLY,
            (Fault::CutOff, Kind::Expert) => HEALED_EXPERTLY,
            (Fault::CutOff, Kind::Chinthe { .. }) => HEALED,
            // Longer than the interval of the check script.
            (_, Kind::Tutorial) => self.contender.timeout(),
            (_, Kind::Expert | Kind::Chinthe { .. }) => AT_HOME,
        };
        Some(Watch {
            least,
            most: least.max(HOME),
        })
    }

    /// The time between two connections of the client.
    pub(crate) fn pace(&self) -> Duration {
        Duration::from_millis(match (self.fault, self.contender.kind) {
            // Fewer requests are enough to measure seconds, or whether the VIP moves at all.
            (
                Fault::Loss
                | Fault::HeavyLoss
                | Fault::Busy
                | Fault::Stalls
                | Fault::Quota
                | Fault::StallsPowerOff,
                _,
            )
            | (_, Kind::Tutorial) => 20,
            (Fault::Freeze | Fault::FreezeBoth, _) => 10,
            _ if self.contender.is_fast() => 2,
            _ => 4,
        })
    }

    /// The runs at the same time: all contenders for long faults and for results in seconds. `None`
    /// if the run has the machine for itself.
    pub(crate) fn shares(&self) -> Option<Company> {
        let fault = match self.fault {
            // After a long SIGSTOP, the expert's keepalived uses a whole core for a second, because
            // of its real-time priority.
            Fault::Freeze | Fault::FreezeBoth | Fault::Loss | Fault::HeavyLoss
                if self.contender.is_ours() =>
            {
                Some(Company::Own(self.fault))
            }
            Fault::Freeze
            | Fault::FreezeBoth
            | Fault::Loss
            | Fault::HeavyLoss
            | Fault::Idle
            | Fault::Stalls
            | Fault::Quota
            | Fault::StallsPowerOff => Some(Company::All(self.fault)),
            Fault::Terminate
            | Fault::Kill
            | Fault::KillBoth
            | Fault::NoProxy
            | Fault::NoBackends
            | Fault::PowerOff
            | Fault::Cable
            | Fault::CutOff
            | Fault::Restart
            | Fault::Scale
            | Fault::Busy => None,
        };
        // The usual maximum.
        let longest = Some(Company::All(Fault::Loss));
        match (self.contender.kind, self.fault) {
            (Kind::Tutorial, _) | (Kind::Expert, Fault::CutOff) => fault.or(longest),
            (Kind::Expert | Kind::Chinthe { .. }, _) => fault,
        }
    }

    /// The expected duration.
    pub(crate) fn estimate(&self) -> Duration {
        let end = self
            .watch_of_the_end()
            .map_or(Duration::ZERO, |watch| watch.least);
        // keepalived needs three intervals for its start, a failover, and the return.
        let turn = self.turn.wait() + self.turn.stay();
        self.watch().least + end + BESIDE + turn + self.contender.interval * 6
    }

    /// The time limit.
    pub(crate) fn deadline(&self) -> Duration {
        self.watch().most
            + self
                .watch_of_the_end()
                .map_or(Duration::ZERO, |watch| watch.most)
            + MOST_BESIDE
    }

    /// The arguments of the run's process.
    pub(crate) fn words(&self) -> [String; 6] {
        let number = self.number.to_string();
        let longest = self.longest.as_secs().to_string();
        let before = self.turn.before.to_string();
        let after = self.turn.after.to_string();
        [
            self.fault.name().into(),
            self.contender.name.into(),
            number,
            longest,
            before,
            after,
        ]
    }

    /// Parses these arguments.
    pub(crate) fn read(words: [&str; 6]) -> Option<Self> {
        let [fault, contender, number, longest, before, after] = words;
        Some(Self {
            fault: Fault::named(fault)?,
            contender: Contender::named(contender)?,
            number: number.parse().ok()?,
            longest: Duration::from_secs(longest.parse().ok()?),
            turn: Turn {
                before: before.parse().ok()?,
                after: after.parse().ok()?,
            },
        })
    }
}
