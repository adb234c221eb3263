//! Which problems this node reports: its own ones that have lasted for some time, and those of the other nodes.

use std::collections::BTreeMap;

use chinthe_core::Time;
use chinthe_report::status::{ProblemKind, ProblemText};

/// The problems that this node sees, each with the time since when.
#[derive(Debug, Default)]
pub(crate) struct ProblemWatch(BTreeMap<(ProblemKind, String), Time>);

impl ProblemWatch {
    /// Takes the problems of this moment, and returns those that have lasted for their kind's delay. A node that has just
    /// started reports only that, and the listeners without which its start can't end.
    pub(crate) fn update(&mut self, mut found: Vec<ProblemText>, now: Time) -> Vec<ProblemText> {
        let key = |problem: &ProblemText| (problem.kind, problem.subject.clone());
        let before = std::mem::take(&mut self.0);
        self.0 = found.iter().map(key).map(|key| (key.clone(), *before.get(&key).unwrap_or(&now))).collect();
        if found.iter().any(|problem| problem.kind == ProblemKind::NodeStarting) {
            found.retain(|problem| {
                matches!(problem.kind, ProblemKind::NodeStarting | ProblemKind::ListenerMissing)
            });
        }
        found.retain(|problem| now.since(self.0[&key(problem)]) >= problem.kind.delay());
        found
    }
}

/// Adds the problems that only other nodes see, each with the name of such a node.
pub(crate) fn merge(mut own: Vec<ProblemText>, others: Vec<(String, ProblemText)>) -> Vec<ProblemText> {
    if own.iter().any(|problem| problem.kind == ProblemKind::NodeStarting) {
        return own;
    }
    let mut messages: Vec<(ProblemKind, String)> =
        own.iter().map(|problem| (problem.kind, problem.message.clone())).collect();
    for (node, mut problem) in others {
        let message = (problem.kind, problem.message.clone());
        if messages.contains(&message) {
            continue;
        }
        messages.push(message);
        let name = format!("`{node}`");
        if !problem.message.contains(&name) {
            problem.message = format!("{} (seen from {name})", problem.message);
        }
        own.push(problem);
    }
    own.sort_by_key(|problem| problem.kind);
    own
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(kind: ProblemKind, message: &str) -> ProblemText {
        ProblemText { kind, subject: "it".into(), message: message.into(), hint: "repair it".into() }
    }

    fn at(seconds: u64) -> Time {
        Time::from_nanos(seconds * 1_000_000_000)
    }

    #[test]
    fn a_problem_is_reported_after_it_has_lasted() {
        let mut watch = ProblemWatch::default();
        let missing = problem(ProblemKind::MemberMissing, "`ha2` is missing");
        assert_eq!(watch.update(vec![missing.clone()], at(1)), []);
        assert_eq!(watch.update(vec![missing.clone()], at(5)), []);
        assert_eq!(watch.update(vec![missing.clone()], at(6)).len(), 1);
        assert_eq!(watch.update(vec![], at(7)), []);
        assert_eq!(watch.update(vec![missing], at(8)), [], "it has begun again");
    }

    #[test]
    fn a_node_that_has_just_started_reports_only_that() {
        let mut watch = ProblemWatch::default();
        let starting = problem(ProblemKind::NodeStarting, "`ha1` has just started");
        let vacant = problem(ProblemKind::VipWithoutHolder, "no node holds `vi_1`");
        assert_eq!(watch.update(vec![starting.clone(), vacant.clone()], at(1)), [starting]);
        assert_eq!(watch.update(vec![vacant.clone()], at(2)), [vacant], "it has lasted since the start");
    }

    #[test]
    fn the_problems_of_other_nodes_are_added_with_their_names() {
        let down = problem(ProblemKind::BackendDown, "`myweb/web1` is down");
        let fails = problem(ProblemKind::CheckFails, "check `disk` fails on `ha2`");
        let lost = problem(ProblemKind::MemberLost, "`ha3` is dead");
        let others = [&down, &fails, &lost].map(|problem| ("ha2".to_owned(), problem.clone()));
        let messages: Vec<String> =
            merge(vec![down], others.into()).into_iter().map(|problem| problem.message).collect();
        assert_eq!(
            messages,
            ["`ha3` is dead (seen from `ha2`)", "check `disk` fails on `ha2`", "`myweb/web1` is down"]
        );
    }
}
