//! The participants of a cluster's reload: which nodes they are, and what their answers mean.

use std::collections::{BTreeMap, BTreeSet};

use super::host::{Candidate, Membership, Summary};
use super::messages::{Answer, Answers, Checked, NoAnswer};
use crate::trial::ExpectedNode;
use chinthe_config::{APPLY_COMMAND, Config, ErrorReport, Failure, diff_command};

pub(super) const NO_NODE_HAS_RELOADED: &str = "no node has reloaded";

/// The reports of the participants, by their names. All have the coordinator's configuration.
pub(super) type Participants = BTreeMap<String, Checked>;

/// Why a participant prevents the reload.
enum Objection {
    Stopped,
    NoAnswer(NoAnswer),
    Refused(String),
    OtherSecret,
    OtherFile,
}

/// Judges the `answers` to `Check`. Each expected node has to report the `own` configuration, unless
/// it is in `without`, or is absent or unreachable and removed by that configuration.
pub(super) fn judge_checks(
    view: &Membership,
    without: &[String],
    own: &Candidate,
    mut answers: Answers,
) -> Result<Participants, ErrorReport> {
    let mut participants = Participants::new();
    let mut objections = Vec::new();
    for (name, node) in &view.expected {
        let answer = answers.remove(name);
        // A question gives up on a dead backup before the membership does.
        let is_gone = matches!(answer, None | Some(Err(NoAnswer::Unreachable)));
        if without.contains(name) || (is_gone && node.loses_entries_in(&own.config)) {
            continue;
        }
        match judge_check(node, &own.checked, answer) {
            Ok(checked) => drop(participants.insert(name.clone(), checked)),
            Err(objection) => objections.push((name.as_str(), node, objection)),
        }
    }
    if objections.is_empty() {
        return Ok(participants);
    }
    let errors = objections
        .iter()
        .map(|(name, _, objection)| error_of_node(name, &objection.to_text()));
    Err(errors
        .collect::<ErrorReport>()
        .with_hint(&hint(&objections)))
}

/// `answer` is `None` for an absent node, which is not asked.
fn judge_check(
    node: &ExpectedNode,
    own: &Checked,
    answer: Option<Result<Answer, NoAnswer>>,
) -> Result<Checked, Objection> {
    match answer {
        None if node.has_stopped => Err(Objection::Stopped),
        None => Err(Objection::NoAnswer(NoAnswer::Unreachable)),
        Some(Err(reason)) => Err(Objection::NoAnswer(reason)),
        Some(Ok(Answer::Refused(error))) => Err(Objection::Refused(error)),
        Some(Ok(Answer::Checked(theirs))) if own.has_secrets_incompatible_with(&theirs) => {
            Err(Objection::OtherSecret)
        }
        Some(Ok(Answer::Checked(theirs))) if theirs.digest != own.digest => {
            Err(Objection::OtherFile)
        }
        Some(Ok(Answer::Checked(theirs))) => Ok(theirs),
        Some(Ok(Answer::Running(_) | Answer::Clients(..))) => {
            Err(Objection::NoAnswer(NoAnswer::Unreadable))
        }
    }
}

impl Objection {
    fn to_text(&self) -> String {
        match self {
            Self::Stopped => "it is stopped".into(),
            Self::NoAnswer(reason) => reason.to_string(),
            Self::Refused(error) => error.clone(),
            Self::OtherSecret => "its secret file differs from that of this node".into(),
            Self::OtherFile => "its configuration file differs from that of this node".into(),
        }
    }
}

fn hint(objections: &[(&str, &ExpectedNode, Objection)]) -> String {
    let mut absent = Vec::new();
    let mut removals = Vec::new();
    let mut other_file = None;
    let mut has_other_version = false;
    for (name, node, objection) in objections {
        match objection {
            Objection::Stopped | Objection::NoAnswer(NoAnswer::Unreachable) => {
                absent.push(*name);
                removals.push(hint_to_remove(name, node));
            }
            Objection::NoAnswer(NoAnswer::OtherVersion) => has_other_version = true,
            Objection::OtherFile => other_file = other_file.or(Some(&node.host)),
            Objection::NoAnswer(_) | Objection::Refused(_) | Objection::OtherSecret => {}
        }
    }
    let mut hints = Vec::new();
    if !absent.is_empty() {
        let names = absent.join(",");
        hints.push(format!(
            "`chinthe reload --cluster --without {names}` reloads the others"
        ));
    }
    hints.extend(removals);
    if let Some(host) = other_file {
        hints.push(format!(
            "`{}` shows the differences, and `{APPLY_COMMAND}` gives this node's file to all",
            diff_command(host)
        ));
    }
    if has_other_version {
        hints.push("upgrade all nodes first, or run `chinthe reload` on each one".into());
    }
    if hints.is_empty() {
        hints.push("every node needs the same valid file".into());
    }
    format!("{NO_NODE_HAS_RELOADED}; {}", hints.join("; "))
}

fn hint_to_remove(name: &str, node: &ExpectedNode) -> String {
    if node.entries.is_empty() {
        format!("if `{name}` is gone for good, run `chinthe forget {name}`")
    } else {
        format!("if `{name}` is gone for good, remove it from `[cluster.nodes]` and `seeds`")
    }
}

/// Fails if `--without` has this node, or a name that neither the cluster nor the `new` configuration knows.
pub(super) fn check_names(
    view: &Membership,
    without: &[String],
    new: &Config,
) -> Result<(), Failure> {
    let is_known = |name: &String| {
        view.expected.contains_key(name)
            || view.names.contains(name)
            || new.cluster.nodes.contains_key(name)
    };
    if without.contains(&view.node) {
        return Err(Failure::new(
            format!("`--without`: `{}` is this node", view.node),
            "run the command on a node that is to reload",
        ));
    }
    match without.iter().find(|name| !is_known(name)) {
        None => Ok(()),
        Some(name) => Err(Failure::new(
            format!("`--without`: no other node is called `{name}`"),
            "`chinthe status` lists the nodes",
        )),
    }
}

/// The other known nodes that are no participants.
pub(super) fn left_out(view: &Membership, participants: &Participants) -> Vec<String> {
    let known: BTreeSet<_> = view.names.iter().chain(view.expected.keys()).collect();
    let is_left_out = |name: &&String| **name != view.node && !participants.contains_key(*name);
    known.into_iter().filter(is_left_out).cloned().collect()
}

/// Adds the `answers` to `Apply`. Each participant has to run the configuration with `digest` now.
pub(super) fn record_applied(summary: &mut Summary, digest: &str, answers: Answers) {
    for (name, answer) in answers {
        let error = match answer {
            Ok(Answer::Running(running)) if running == digest => {
                summary.others.insert(name, running);
                continue;
            }
            Ok(Answer::Running(_)) => "its configuration file has changed after the check".into(),
            Ok(Answer::Refused(error)) => error,
            Ok(Answer::Checked(_) | Answer::Clients(..)) => NoAnswer::Unreadable.to_string(),
            Err(reason) => reason.to_string(),
        };
        summary.errors.push(error_of_node(&name, &error));
    }
}

fn error_of_node(name: &str, error: &str) -> Failure {
    Failure::without_hint(format!("node `{name}`: {error}"))
}
