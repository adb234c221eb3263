//! The state machine that checks and applies the files, on one node or on all.
//!
//! The node that receives a command is its *coordinator*. The other nodes that are to reload are
//! *participants*, and the running nodes that are not are *bystanders*. Only a reload of the cluster
//! has participants. It is a two-phase commit without a log:
//!
//! ```text
//!   bystander                   coordinator                   participant
//!                               tries its files  ── Check ──> tries its files, and keeps them
//!                                                <─ Checked ─
//!   lists its clients <─ Clients ─
//!   tries its files   <─ Forecast ─
//!                               gives the verdict ── Apply ─> applies the kept files
//!                                                <─ Running ─
//!                               applies its files
//! ```
//!
//! # Promises
//!
//! 1. A refused command has changed no node.
//! 2. If a command succeeds, each participant has reported that it runs the coordinator's
//!    configuration. A participant that fails between the phases is named in an error. Nothing is
//!    rolled back.
//! 3. Without `--force`, the coordinator closes no address, port or server name unless each running
//!    node has reported its clients.
//! 4. Commands on several nodes at once never take a node back to files that it has read earlier.
//! 5. Each command ends, and a node keeps nothing of it for long, whichever messages are lost.
//! 6. If a command demands `--force`, its node and each node that answers have stored that refusal.
//!
//! `tests/sim/reloads.rs` checks them.

mod bystanders;
mod coordinator;
mod host;
mod kept_files;
mod messages;
mod participants;
mod refusal_watch;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use self::coordinator::{Coordinator, State, Step};
use self::kept_files::{KeptFiles, Owner};
use self::refusal_watch::RefusalWatch;
use chinthe_config::{Failure, MAX_NODES};
use chinthe_model::Time;

pub use self::coordinator::NEW_DAEMON_TIMEOUT;
pub use self::host::{
    Ask, Candidate, Command, Conclusion, Depth, FileVerdict, Membership, Output, Scope, Summary,
    TrialError,
};
pub use self::messages::{Answer, Answers, Checked, NoAnswer, Question, Refusal, ReloadId};

/// A node refuses a question for a further trial while this many wait.
const MAX_WAITING_TRIALS: usize = 2 * MAX_NODES;

/// One node's part in all reloads: it coordinates the node's own commands, and answers the questions
/// of the other nodes.
///
/// The host uses three kinds of methods:
///
/// * [`start`](Self::start) and the methods `handle_…` take an event.
/// * After each event, [`poll_output`](Self::poll_output) returns the work that follows from it.
/// * [`poll_timeout`](Self::poll_timeout) says when [`handle_timeout`](Self::handle_timeout) is due.
///
/// `F` is the host's handle of files that it has read, and `A` its handle for the answer to a
/// question. The machine only passes them on.
#[derive(Debug)]
pub struct Reloader<F, A> {
    command: Option<(Coordinator, State)>,
    /// The trials that the host has not finished, in their order.
    trials: VecDeque<(Depth, Purpose<A>)>,
    kept: KeptFiles<F>,
    watch: RefusalWatch,
    /// See [`handle_refusal_before_start`](Self::handle_refusal_before_start).
    refused_before_start: Option<Refusal>,
    outputs: VecDeque<Output<F, A>>,
}

/// What waits for the result of a trial.
#[derive(Debug)]
enum Purpose<A> {
    Command,
    Check(Owner, A),
    Forecast(A),
    Watch,
}

impl<F: Clone, A> Default for Reloader<F, A> {
    fn default() -> Self {
        Self {
            command: None,
            trials: VecDeque::new(),
            kept: KeptFiles::new(),
            watch: RefusalWatch::default(),
            refused_before_start: None,
            outputs: VecDeque::new(),
        }
    }
}

impl<F: Clone, A> Reloader<F, A> {
    /// Starts a command of this node. It ends with [`Output::Conclude`].
    ///
    /// # Panics
    ///
    /// If the previous command has not ended.
    pub fn start(&mut self, command: Command, view: Membership, now: Time) {
        assert!(self.command.is_none(), "a node has one command at a time");
        let coordinator = Coordinator { command, view };
        let (depth, step) = coordinator.start();
        self.request_trial(depth, Purpose::Command);
        self.take_step(coordinator, step, now);
    }

    /// Takes a question of the node called `from`. `running` is the digest of this node's running
    /// configuration.
    pub fn handle_question(&mut self, from: &str, question: Question, asker: A, running: &str) {
        let owner = |id| Owner::Peer(from.to_owned(), id);
        let output = match question {
            Question::Check { .. } | Question::Forecast
                if self.trials.len() >= MAX_WAITING_TRIALS =>
            {
                let error = "it has too many reloads to check".to_owned();
                Output::Answer(asker, Answer::Refused(error))
            }
            Question::Check { id, is_tried } => {
                let purpose = Purpose::Check(owner(id), asker);
                return self.request_trial(Depth::of_check(is_tried), purpose);
            }
            Question::Forecast => {
                return self.request_trial(Depth::Forecast, Purpose::Forecast(asker));
            }
            Question::Clients { of_programs } => Output::FindClients { asker, of_programs },
            Question::Remember(refusal) => {
                self.watch
                    .remember(Some(refusal.digest.clone()), refusal.error.as_str().into());
                self.watch.start(Time::ZERO);
                self.outputs.push_back(Output::StoreRefusal(refusal));
                Output::Answer(asker, Answer::Running(running.to_owned()))
            }
            Question::Apply { id, by } => match self.kept.take_to_apply(&owner(id)) {
                Some(files) => {
                    self.refused_before_start = None;
                    let by = format!("{by} on {from}");
                    Output::Apply { files, by, asker }
                }
                // The files have needed a new daemon, and this is that daemon. Or the node has
                // restarted, and read them then. The coordinator compares the digest.
                None => Output::Answer(asker, Answer::Running(running.to_owned())),
            },
        };
        self.outputs.push_back(output);
    }

    /// Takes the result of the oldest [`Output::Try`] that has none yet.
    pub fn handle_trial(&mut self, mut result: Result<(F, Candidate), TrialError>, now: Time) {
        let Some((depth, purpose)) = self.trials.pop_front() else {
            return;
        };
        if let (Ok((_, candidate)), Some(refusal)) = (&mut result, &self.refused_before_start)
            && candidate.checked.digest == refusal.digest
        {
            let message = format!(
                "the file was refused before the last start: {}",
                refusal.error
            );
            let cutoff = &mut candidate.checked.forecast.cutoff;
            cutoff.get_or_insert(Failure::new(
                message,
                "correct the file, or restore the earlier one",
            ));
        }
        if matches!(depth, Depth::Start | Depth::StartAndForecast) {
            self.replace_remembered_refusal(result.as_ref().err());
        }
        match purpose {
            Purpose::Command => self.handle_own_trial(result, now),
            Purpose::Check(owner, asker) => {
                let answer = match result {
                    Ok((files, candidate)) => {
                        self.kept.keep(owner, files, now);
                        Answer::Checked(candidate.checked)
                    }
                    Err(error) => {
                        self.watch.start(now);
                        refusal(error)
                    }
                };
                self.outputs.push_back(Output::Answer(asker, answer));
            }
            Purpose::Forecast(asker) => {
                let answer = result.map_or_else(refusal, |(_, own)| Answer::Checked(own.checked));
                self.outputs.push_back(Output::Answer(asker, answer));
            }
            Purpose::Watch => match result {
                Err(TrialError::Unavailable(_)) => self.watch.postpone(now),
                result => {
                    let error = self.watch.end_trial(result.map(|(_, own)| own), now);
                    self.outputs.push_back(Output::ShowFileError(error));
                }
            },
        }
    }

    /// Takes the result of [`Output::Ask`], with an entry for each node that was asked.
    pub fn handle_answers(&mut self, answers: Answers, now: Time) {
        if let Some((coordinator, state)) = self.command.take() {
            let step = coordinator.handle_answers(state, answers);
            self.take_step(coordinator, step, now);
        }
    }

    /// Takes the `error` with which `chinthe apply` has refused the files on this node's disk.
    pub fn handle_refusal_by_apply(&mut self, error: &str, now: Time) {
        self.watch.remember(None, error.into());
        self.watch.start(now);
    }

    /// Takes the refusal because of which this node has not started with the files on disk. The start has
    /// lost the clients that were its reason, so it stands until the node applies any files.
    pub fn handle_refusal_before_start(&mut self, refusal: Refusal) {
        self.refused_before_start = Some(refusal);
    }

    /// Does what is due at `now`. It may be called at any time.
    pub fn handle_timeout(&mut self, now: Time) {
        self.kept.remove_expired(now);
        if self.watch.begin_trial_if_due(now) {
            self.request_trial(Depth::Listeners, Purpose::Watch);
        }
    }

    /// The next work for the host.
    pub fn poll_output(&mut self) -> Option<Output<F, A>> {
        self.outputs.pop_front()
    }

    /// When [`handle_timeout`](Self::handle_timeout) has work next. `None` on a node at rest.
    pub fn poll_timeout(&self) -> Option<Time> {
        let times = [self.kept.next_expiry(), self.watch.due_at()];
        times.into_iter().flatten().min()
    }

    fn request_trial(&mut self, depth: Depth, purpose: Purpose<A>) {
        self.outputs.push_back(Output::Try {
            depth,
            is_for_command: matches!(purpose, Purpose::Command),
        });
        self.trials.push_back((depth, purpose));
    }

    /// A thorough trial is a new judgement of the files on disk.
    fn replace_remembered_refusal(&mut self, error: Option<&TrialError>) {
        match error {
            Some(TrialError::NoStart(digest, error)) => {
                let digest = Some(digest.clone());
                self.watch.remember(digest, error.cause());
            }
            _ => self.watch.forget(),
        }
    }

    fn handle_own_trial(&mut self, result: Result<(F, Candidate), TrialError>, now: Time) {
        let Some((coordinator, state)) = self.command.take() else {
            return;
        };
        // The status shows the error of any other command as a refused reload.
        if result.is_err() && coordinator.is_for_cluster() {
            self.watch.start(now);
        }
        let result = result.map(|(files, candidate)| {
            self.kept.keep(Owner::Command, files, now);
            candidate
        });
        let step = coordinator.handle_trial(state, result);
        self.take_step(coordinator, step, now);
    }

    fn take_step(&mut self, coordinator: Coordinator, step: Step, now: Time) {
        let conclusion = match step {
            Step::Wait(state) => {
                self.command = Some((coordinator, state));
                return;
            }
            Step::Ask(state, ask) => {
                if matches!(ask.question, Question::Apply { .. }) {
                    let files = self.kept.get(&Owner::Command).cloned();
                    self.outputs.extend(files.map(Output::AcceptSecrets));
                }
                self.outputs.push_back(Output::Ask(ask));
                self.command = Some((coordinator, state));
                return;
            }
            Step::Apply(summary) => {
                self.refused_before_start = None;
                let files = self.kept.take_to_apply(&Owner::Command);
                Conclusion::Apply(files.expect("a passed trial keeps its files"), summary)
            }
            Step::Upgrade(verdict, warnings) => Conclusion::Upgrade(verdict, warnings),
            Step::Refuse(error) => Conclusion::Refuse(error),
            Step::Remember(refusal, next) => {
                // The status shows the error of any other command as a refused reload.
                if coordinator.is_for_cluster() {
                    self.watch
                        .remember(Some(refusal.digest.clone()), refusal.error.as_str().into());
                    self.watch.start(now);
                }
                self.outputs.push_back(Output::StoreRefusal(refusal));
                return self.take_step(coordinator, *next, now);
            }
        };
        self.kept.remove(&Owner::Command);
        self.outputs.push_back(Output::Conclude(conclusion));
    }
}

fn refusal(error: TrialError) -> Answer {
    Answer::Refused(error.into_report().first_message().to_owned())
}
