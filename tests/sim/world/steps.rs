//! The steps of an election at which a fault can strike: `scenarios` and `search` set traps there.
//!
//! What a cluster at rest does all the time is *routine*: decisions, regular advertisements, and
//! the renewals of holds and grants. A scenario can set a trap there, but the search doesn't.

use std::time::Duration;

use chinthe_core::guard::{GuardAction, VipOrder};
use chinthe_core::{Message, Output, VipState, round};

use crate::world::faults::Fault;
use crate::world::{Event, World};

/// One step of one machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Step {
    pub(crate) machine: usize,
    pub(crate) place: Place,
    /// For example `claim`, `probe` or `hold`.
    pub(crate) what: &'static str,
}

/// Where a step happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    /// The daemon has decided on it, and has not done it yet.
    Daemon,
    /// The same for the guard.
    Guard,
    /// A packet is on its way to this machine.
    Packet(usize),
}

/// What happens at a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The packet is lost.
    Lose,
    /// The packet is late.
    Delay(Duration),
    /// The process pauses.
    Pause(Duration),
    /// Daemon and guard pause.
    Freeze(Duration),
    /// The process is killed.
    Crash,
    /// The daemon is killed, and started again at once.
    Restart,
}

/// The steps at which a trap strikes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// The step at this position in [`Traps::steps`].
    Number(usize),
    /// The next such step.
    Next(usize, Place, String),
    /// All such steps.
    Every(usize, Place, String),
}

/// The traps of a run, and the steps so far.
#[derive(Debug, Clone, Default)]
pub(crate) struct Traps {
    /// `None` unless they are recorded.
    pub(crate) steps: Option<Vec<Step>>,
    pub(crate) set: Vec<(Trigger, Effect)>,
}

impl World {
    /// Records a step. Returns the effect of a trap there; the caller stops the process, or drops
    /// or delays the packet.
    pub(crate) fn reach(&mut self, step: Step, is_routine: bool) -> Option<Effect> {
        let Traps { steps, set } = &mut self.traps;
        let number = steps.as_ref()?.len();
        steps.as_mut()?.extend((!is_routine).then_some(step));
        let position = set.iter().position(|(trigger, _)| match trigger {
            Trigger::Number(wanted) => *wanted == number && !is_routine,
            Trigger::Next(machine, place, what) | Trigger::Every(machine, place, what) => {
                (*machine, *place, &**what) == (step.machine, step.place, step.what)
            }
        })?;
        let effect = if let Trigger::Every(..) = set[position].0 {
            set[position].1
        } else {
            set.remove(position).1
        };
        self.trace
            .note(self.now, || format!("-- {effect:?} at {step:?}"));
        let machine = step.machine;
        let daemon = step.place == Place::Daemon;
        let faults = match effect {
            Effect::Lose | Effect::Delay(_) => vec![],
            Effect::Pause(time) => vec![(time, Fault::Continue(machine))],
            Effect::Freeze(time) => {
                vec![
                    (
                        Duration::ZERO,
                        Fault::Stop {
                            machine,
                            daemon: true,
                            guard: true,
                        },
                    ),
                    (time, Fault::Continue(machine)),
                ]
            }
            Effect::Crash => vec![(
                Duration::ZERO,
                Fault::Kill {
                    machine,
                    daemon,
                    guard: !daemon,
                },
            )],
            Effect::Restart => vec![
                (
                    Duration::ZERO,
                    Fault::Kill {
                        machine,
                        daemon: true,
                        guard: false,
                    },
                ),
                (Duration::from_millis(1), Fault::Start(machine)),
            ],
        };
        for (after, fault) in faults {
            self.schedule_in(after, Event::Fault(Box::new(fault)));
            self.last_trap_ends_at = self.last_trap_ends_at.max(self.now + after);
        }
        Some(effect)
    }

    /// The name of what a daemon is about to do, if that is a step. After a round with steps, its
    /// sleep is one, too.
    pub(crate) fn name_of(
        &mut self,
        index: usize,
        step: &round::RoundStep,
    ) -> Option<&'static str> {
        let name = match step {
            round::RoundStep::Output(Output::Advertise(advertisement)) => {
                let vips = advertisement.vips.iter().map(|vip| (vip.state, vip.claims));
                let is_new = !vips.eq(self.daemon_mut(index).advertised.iter().copied());
                Some(message_name(&Message::Advertisement(advertisement.clone())))
                    .filter(|name| is_new || *name == "claim")
            }
            round::RoundStep::Output(Output::Send { to, message }) => {
                self.name_of_message(index, to.0 as usize, message)
            }
            round::RoundStep::Output(Output::Order(vip, order)) => match order {
                VipOrder::Probe(..) => Some("probe"),
                VipOrder::Hold { .. } => self
                    .daemon_mut(index)
                    .core
                    .vips()
                    .get(*vip)
                    .filter(|vip| vip.state() != VipState::Active)
                    .map(|_| "hold"),
                VipOrder::Release { .. } => Some("release"),
                VipOrder::Reset(_)
                | VipOrder::SetPeer(_)
                | VipOrder::SetRing(_)
                | VipOrder::Route { .. }
                | VipOrder::Announce { .. } => None,
            },
            round::RoundStep::Sleep(_) => {
                return std::mem::take(&mut self.daemon_mut(index).has_had_step).then_some("sleep");
            }
            _ => None,
        };
        self.daemon_mut(index).has_had_step |= name.is_some();
        name
    }

    /// The name of a message to one machine, unless it only renews or acknowledges something, or
    /// the recipient is dead.
    pub(crate) fn name_of_message(
        &self,
        from: usize,
        to: usize,
        message: &Message,
    ) -> Option<&'static str> {
        let is_routine = match message {
            Message::VoteRequest(_) => self.machines[from].answers(0),
            Message::Grant(_) => self.machines[to].answers(0),
            Message::Acknowledgement(_) => true,
            Message::Advertisement(_)
            | Message::Query
            | Message::Resignation(_)
            | Message::Connections(_) => false,
        };
        (!is_routine && self.machines[to].daemon.is_some()).then(|| message_name(message))
    }
}

pub(crate) fn message_name(message: &Message) -> &'static str {
    match message {
        Message::Advertisement(advertisement)
            if advertisement.vips.iter().any(|vip| vip.claims) =>
        {
            "claim"
        }
        Message::Advertisement(_) => "advertisement",
        Message::Query => "query",
        Message::Resignation(_) => "resignation",
        Message::Acknowledgement(_) => "acknowledgement",
        Message::VoteRequest(_) => "request",
        Message::Grant(_) => "grant",
        Message::Connections(_) => "connections",
    }
}

/// The name of what a guard is about to do, if that is a step.
pub(crate) fn name_of_action(action: &GuardAction) -> Option<&'static str> {
    match action {
        GuardAction::Probe(_, _, target) if target.is_broadcast => Some("probe"),
        GuardAction::OpenFence(_) => Some("open-fence"),
        GuardAction::AddAddresses(_) => Some("add"),
        GuardAction::RemoveAddresses(_) => Some("remove"),
        GuardAction::Announce(vips) if vips.iter().any(|(_, is_first)| *is_first) => {
            Some("announce")
        }
        _ => None,
    }
}
