//! The course of one command on the node that has received it. All kinds of commands take the same
//! way, and skip a question that has no node to go to.
//!
//! ```text
//!   Trying                own trial; `Check` to the participants     ──> refused: invalid, or an objection
//!     │
//!   AskingForClients      `Clients` to the bystanders
//!     │
//!   AskingForForecasts    `Forecast` to the bystanders               ──> an outage or a cutoff
//!     │                                                                    │
//!   Applying              `Apply` to the participants                    Refusing: `Remember` to all
//!     │                                                                    │
//!   this node applies its files, or starts its new daemon                refused
//! ```
//!
//! | scope | own trial | participants | bystanders | they get `Clients` | they get `Forecast` |
//! |---|---|---|---|---|---|
//! | `Node` | `Forecast` | none | all running nodes | if the file changes a client's way | if a finding concerns a service that is idle here |
//! | `Upgrade` | `StartAndForecast` | none | the same | the same | the same |
//! | `Cluster` | `StartAndForecast`, or `Start` after `apply` | all that are neither in `without`, nor unreachable and removed by the file | the other running nodes | the same | never |
//!
//! With `--force` no bystander is asked, and `bystanders_to_ask` has two more such cases.

use std::time::Duration;

use super::bystanders::Bystanders;
use super::host::{
    Ask, Candidate, Command, Depth, FileVerdict, Membership, Scope, Summary, TrialError,
};
use super::messages::{Answers, Question, Refusal};
use super::participants::{self, NO_NODE_HAS_RELOADED, Participants};
use crate::trial::{Forecast, judge_forecasts};
use chinthe_config::{ErrorReport, Failure};
use chinthe_model::TRIAL_TIME_LIMIT;

/// How long the host lets a new daemon take to become ready.
pub const NEW_DAEMON_TIMEOUT: Duration = Duration::from_secs(7);
/// For the participants' trials, which can include the start of a new daemon.
const CHECK_TIMEOUT: Duration = TRIAL_TIME_LIMIT.saturating_add(NEW_DAEMON_TIMEOUT);
const CLIENTS_TIMEOUT: Duration = Duration::from_secs(5);
const FORECAST_TIMEOUT: Duration = TRIAL_TIME_LIMIT.saturating_add(Duration::from_secs(2));
const APPLY_TIMEOUT: Duration = NEW_DAEMON_TIMEOUT.saturating_add(Duration::from_secs(1));
const REMEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// The most characters of an error in a message to a new daemon, or to another node.
const MAX_VERDICT_LENGTH: usize = 1000;

/// The part of a command that stays the same from its start to its end.
#[derive(Debug)]
pub(super) struct Coordinator {
    pub(super) command: Command,
    pub(super) view: Membership,
}

/// What a command waits for.
#[derive(Debug)]
pub(super) enum State {
    /// Both run at the same time, and each is `None` until it has ended.
    Trying {
        own: Option<Result<Box<Candidate>, TrialError>>,
        checks: Option<Answers>,
    },
    AskingForClients(Evidence),
    AskingForForecasts(Evidence),
    Applying {
        digest: String,
        summary: Summary,
    },
    Refusing(ErrorReport),
}

/// What the verdict on the files rests on.
#[derive(Debug)]
pub(super) struct Evidence {
    own: Box<Candidate>,
    participants: Participants,
    bystanders: Bystanders,
}

/// What follows an event. `Apply`, `Upgrade` and `Refuse` end the command.
#[derive(Debug)]
pub(super) enum Step {
    Wait(State),
    Ask(State, Ask),
    Apply(Summary),
    Upgrade(FileVerdict, Vec<Failure>),
    Refuse(ErrorReport),
    /// The forecasts refuse a configuration. The step follows when this node has noted that.
    Remember(Refusal, Box<Step>),
}

impl Coordinator {
    /// The depth of this node's trial, and the step beside it.
    pub(super) fn start(&self) -> (Depth, Step) {
        let state = State::Trying {
            own: None,
            checks: None,
        };
        match &self.command.scope {
            Scope::Node => (Depth::Forecast, self.skip_question(state)),
            Scope::Upgrade { .. } => (Depth::StartAndForecast, self.skip_question(state)),
            &Scope::Cluster {
                id,
                ref without,
                is_tried,
            } => {
                let nodes = self.running_nodes(|name| !without.contains(name));
                let check = Question::Check { id, is_tried };
                let step = self.ask(state, check, nodes, CHECK_TIMEOUT);
                (Depth::of_check(is_tried), step)
            }
        }
    }

    pub(super) fn handle_trial(&self, state: State, result: Result<Candidate, TrialError>) -> Step {
        match state {
            State::Trying { checks, .. } => self.end_trying(Some(result.map(Box::new)), checks),
            other => Step::Wait(other),
        }
    }

    pub(super) fn handle_answers(&self, state: State, answers: Answers) -> Step {
        match state {
            State::Trying { own, .. } => self.end_trying(own, Some(answers)),
            State::AskingForClients(mut evidence) => {
                evidence.bystanders.add_clients(&evidence.own, answers);
                self.ask_for_forecasts(evidence)
            }
            State::AskingForForecasts(mut evidence) => {
                evidence.bystanders.add_forecasts(&evidence.own, answers);
                self.decide(evidence)
            }
            State::Applying {
                digest,
                mut summary,
            } => {
                participants::record_applied(&mut summary, &digest, answers);
                Step::Apply(summary)
            }
            State::Refusing(error) if self.is_for_cluster() => {
                Step::Refuse(error.with_hint(NO_NODE_HAS_RELOADED))
            }
            State::Refusing(error) => self.refuse(FileVerdict::Refused, error),
        }
    }

    fn end_trying(
        &self,
        own: Option<Result<Box<Candidate>, TrialError>>,
        checks: Option<Answers>,
    ) -> Step {
        // Also wait for the checks after an own error. The participants probably have a copy of the
        // file, and their status has to show the error when the command ends.
        let (own, checks) = match (own, checks) {
            (Some(own), Some(checks)) => (own, checks),
            (own, checks) => return Step::Wait(State::Trying { own, checks }),
        };
        let own = match own {
            Ok(own) => own,
            Err(TrialError::Unavailable(_)) if self.is_upgrade() => {
                return Step::Upgrade(FileVerdict::Untried, Vec::new());
            }
            Err(error) => return self.refuse(FileVerdict::Invalid, error.into_report()),
        };
        // A check that fails with the running configuration must not prevent an upgrade.
        if self.is_upgrade() && !own.is_changed {
            return Step::Upgrade(FileVerdict::Accepted, Vec::new());
        }
        match self.judge_checks(&own, checks) {
            Ok(participants) => self.ask_for_clients(Evidence {
                own,
                participants,
                bystanders: Bystanders::default(),
            }),
            Err(error) => Step::Refuse(error),
        }
    }

    fn judge_checks(&self, own: &Candidate, checks: Answers) -> Result<Participants, ErrorReport> {
        let Scope::Cluster {
            without, is_tried, ..
        } = &self.command.scope
        else {
            return Ok(Participants::new());
        };
        participants::check_names(&self.view, without, &own.config)?;
        // Nodes with different names ignore each other, so the answers to `Apply` would be lost.
        // `chinthe apply` finds out the result through `ssh`.
        if own.config.cluster.name != self.view.cluster && !checks.is_empty() && !is_tried {
            return Err(Failure::new(
                "`reload --cluster` can't change `cluster.name`",
                format!("{NO_NODE_HAS_RELOADED}; `chinthe apply FILE` can change it"),
            )
            .into());
        }
        participants::judge_checks(&self.view, without, own, checks)
    }

    fn ask_for_clients(&self, evidence: Evidence) -> Step {
        let change = evidence.own.change;
        let question = Question::Clients {
            of_programs: change.removes_address,
        };
        let mut nodes = self.bystanders_to_ask(&evidence);
        if !change.is_any {
            nodes.clear();
        }
        let state = State::AskingForClients(evidence);
        self.ask(state, question, nodes, CLIENTS_TIMEOUT)
    }

    fn ask_for_forecasts(&self, evidence: Evidence) -> Step {
        let own = &evidence.own.checked.forecast;
        let mut nodes = self.bystanders_to_ask(&evidence);
        // A node that the operator has left out is not meant to get the file.
        if self.is_for_cluster() || !own.has_idle_subject_with_finding() {
            nodes.clear();
        }
        let state = State::AskingForForecasts(evidence);
        self.ask(state, Question::Forecast, nodes, FORECAST_TIMEOUT)
    }

    /// The bystanders are not asked if the result is certain. They can only add reasons to refuse, unless
    /// they have clients that a `deny` leaves.
    fn bystanders_to_ask(&self, evidence: &Evidence) -> Vec<String> {
        if self.command.force {
            return Vec::new();
        }
        if self.is_for_cluster() {
            return self.running_nodes(|name| !evidence.participants.contains_key(name));
        }
        // Only this node gets the file, and a witness never serves a client with it.
        let is_witness = evidence.own.config.cluster.is_witness(&self.view.node);
        let is_refused = evidence.own.checked.forecast.denials.is_empty()
            && judge_forecasts(&self.reloading(evidence), false).is_err();
        self.running_nodes(|_| !is_witness && !is_refused)
    }

    /// The forecasts of the nodes that would apply the files.
    fn reloading<'a>(&'a self, evidence: &'a Evidence) -> Vec<(&'a str, &'a Forecast)> {
        let own = (&self.view.node, &evidence.own.checked);
        let all = [own].into_iter().chain(&evidence.participants);
        all.map(|(name, checked)| (name.as_str(), &checked.forecast))
            .collect()
    }

    /// Returns the warnings, or the reasons to refuse the files. They have to pass twice.
    fn verdict(&self, evidence: &Evidence) -> Result<Vec<Failure>, ErrorReport> {
        let mut reloading = self.reloading(evidence);
        // With the bystanders, for the harm to their clients after a failover.
        let bystanders = evidence.bystanders.forecasts();
        let all: Vec<_> = reloading.iter().copied().chain(bystanders).collect();
        judge_forecasts(&all, self.command.force)?;
        // Without them, because one that could serve is no replacement: it may be reloading the same
        // file. All that still counts of them is whose `deny` leaves clients, which no message names.
        let remaining = evidence.bystanders.remaining_clients();
        reloading.push(("the bystanders", &remaining));
        judge_forecasts(&reloading, self.command.force)
    }

    fn decide(&self, evidence: Evidence) -> Step {
        let verdict = self.verdict(&evidence);
        let Evidence {
            own, participants, ..
        } = evidence;
        let by = self.command.by.clone();
        match (&self.command.scope, verdict) {
            (Scope::Node, Ok(warnings)) => Step::Apply(Summary {
                by,
                warnings,
                ..Summary::default()
            }),
            (Scope::Upgrade { .. }, Ok(warnings)) => Step::Upgrade(FileVerdict::Accepted, warnings),
            (&Scope::Cluster { id, .. }, Ok(warnings)) => {
                let with_other_listeners = participants
                    .iter()
                    .filter(|(_, theirs)| theirs.admin_listeners != own.checked.admin_listeners);
                let summary = Summary {
                    by: format!("{by} on {}", self.view.node),
                    warnings,
                    left_out: participants::left_out(&self.view, &participants),
                    other_admin_listeners: with_other_listeners
                        .map(|(name, _)| name.clone())
                        .collect(),
                    is_for_cluster: true,
                    ..Summary::default()
                };
                let digest = own.checked.digest;
                let state = State::Applying { digest, summary };
                let nodes = participants.into_keys().collect();
                self.ask(state, Question::Apply { id, by }, nodes, APPLY_TIMEOUT)
            }
            // A tool may have copied the file to all nodes, whichever of them were to reload.
            (_, Err(error)) => {
                let refusal = Refusal {
                    digest: own.checked.digest,
                    error: excerpt(error.first_message()),
                };
                let question = Question::Remember(refusal.clone());
                let nodes = self.running_nodes(|_| true);
                let next = self.ask(State::Refusing(error), question, nodes, REMEMBER_TIMEOUT);
                Step::Remember(refusal, Box::new(next))
            }
        }
    }

    /// Refuses the files. A new binary starts all the same, and gets the `verdict` on them.
    fn refuse(&self, verdict: fn(String) -> FileVerdict, error: ErrorReport) -> Step {
        let Scope::Upgrade {
            has_new_binary: true,
        } = self.command.scope
        else {
            return Step::Refuse(error);
        };
        let reason = error.first_message();
        let warning = Failure::new(
            format!(
                "the new binary has started with the running configuration, because the file is refused: {reason}"
            ),
            "`chinthe reload` shows all reasons, and applies the file once it is corrected",
        );
        Step::Upgrade(verdict(excerpt(reason)), vec![warning])
    }

    /// Enters `state` with a question to `nodes`, or passes through it if there are none.
    fn ask(&self, state: State, question: Question, nodes: Vec<String>, timeout: Duration) -> Step {
        if nodes.is_empty() {
            return self.skip_question(state);
        }
        let ask = Ask {
            question,
            nodes,
            timeout,
        };
        Step::Ask(state, ask)
    }

    fn skip_question(&self, state: State) -> Step {
        self.handle_answers(state, Answers::new())
    }

    fn running_nodes(&self, is_chosen: impl Fn(&String) -> bool) -> Vec<String> {
        let expected = self.view.expected.iter();
        let chosen = expected.filter(|(name, node)| !node.is_absent && is_chosen(name));
        chosen.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn is_for_cluster(&self) -> bool {
        matches!(self.command.scope, Scope::Cluster { .. })
    }

    fn is_upgrade(&self) -> bool {
        matches!(self.command.scope, Scope::Upgrade { .. })
    }
}

fn excerpt(error: &str) -> String {
    error.chars().take(MAX_VERDICT_LENGTH).collect()
}
