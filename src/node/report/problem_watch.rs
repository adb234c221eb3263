//! Which problems this node reports: its own ones that have lasted for some time, and those of the
//! other nodes.

use std::collections::BTreeMap;

use chinthe_core::Time;
use chinthe_report::status::{ProblemKind, ProblemText, list};

/// The problems that this node sees, each with the time since when.
#[derive(Debug, Default)]
pub(crate) struct ProblemWatch(BTreeMap<(ProblemKind, String), Time>);

impl ProblemWatch {
    /// Takes the problems of this moment, and returns those that have lasted for their kind's
    /// delay. A node that has just started reports only that, and the listeners without which its
    /// start can't end.
    pub(crate) fn update(&mut self, mut found: Vec<ProblemText>, now: Time) -> Vec<ProblemText> {
        let key = |problem: &ProblemText| (problem.kind, problem.subject.clone());
        let before = std::mem::take(&mut self.0);
        self.0 = found
            .iter()
            .map(key)
            .map(|key| (key.clone(), *before.get(&key).unwrap_or(&now)))
            .collect();
        if found
            .iter()
            .any(|problem| problem.kind == ProblemKind::NodeStarting)
        {
            found.retain(|problem| {
                matches!(
                    problem.kind,
                    ProblemKind::NodeStarting | ProblemKind::ListenerMissing
                )
            });
        }
        found.retain(|problem| now.since(self.0[&key(problem)]) >= problem.kind.delay());
        found
    }
}

/// Adds the problems that other nodes see to those of `node`. A problem that several nodes have
/// appears once, with their names. Causes come before their consequences.
pub(crate) fn merge(
    node: &str,
    own: Vec<ProblemText>,
    others: Vec<(String, ProblemText)>,
) -> Vec<ProblemText> {
    if own
        .iter()
        .any(|problem| problem.kind == ProblemKind::NodeStarting)
    {
        return own;
    }
    let mut groups: Vec<(ProblemText, Vec<String>)> = Vec::new();
    let mut positions = BTreeMap::new();
    for (seen_by, problem) in own
        .into_iter()
        .map(|problem| (node.to_owned(), problem))
        .chain(others)
    {
        let text = match problem.kind {
            // The reasons differ while the nodes' health checks fail one after the other.
            ProblemKind::ServiceWithoutBackend => problem.subject.clone(),
            // The message of another node differs only in that node's name.
            _ => problem.message.replace(&format!("`{seen_by}`"), "``"),
        };
        let key = (problem.kind, text);
        let position = *positions.entry(key).or_insert(groups.len());
        match groups.get_mut(position) {
            Some((shown, nodes)) => {
                // All nodes show the message of the first one by name.
                if nodes.iter().all(|known| seen_by < *known) {
                    *shown = problem;
                }
                nodes.push(seen_by);
            }
            None => groups.push((problem, vec![seen_by])),
        }
    }
    let with_nodes = |(mut problem, mut nodes): (ProblemText, Vec<String>)| {
        nodes.sort();
        nodes.dedup();
        let names: Vec<String> = nodes.iter().map(|node| format!("`{node}`")).collect();
        let addition = match names.split_first() {
            Some((first, others)) if problem.message.contains(first) => {
                list("the same on ", others, ", ")
            }
            _ if nodes.iter().any(|seen_by| seen_by == node) => String::new(),
            _ => list("seen from ", &names, ", "),
        };
        if !addition.is_empty() {
            problem.message = format!("{} ({addition})", problem.message);
        }
        ProblemText { nodes, ..problem }
    };
    let mut problems: Vec<ProblemText> = groups.into_iter().map(with_nodes).collect();
    // A node is silent or missing if its messages are refused.
    let refused = problems
        .iter()
        .filter(|problem| problem.kind == ProblemKind::PeerRefused);
    let refused: Vec<String> = refused.map(|problem| problem.subject.clone()).collect();
    problems.retain(|problem| {
        !matches!(
            problem.kind,
            ProblemKind::MemberLost | ProblemKind::MemberMissing
        ) || !refused.contains(&problem.subject)
    });
    problems.sort_by_key(|problem| (problem.kind.is_consequence(), problem.kind));
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(kind: ProblemKind, message: &str) -> ProblemText {
        ProblemText {
            kind,
            subject: "it".into(),
            message: message.into(),
            hint: "repair it".into(),
            nodes: Vec::new(),
        }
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
        assert_eq!(
            watch.update(vec![starting.clone(), vacant.clone()], at(1)),
            [starting]
        );
        assert_eq!(
            watch.update(vec![vacant.clone()], at(2)),
            [vacant],
            "it has lasted since the start"
        );
    }

    #[test]
    fn equal_problems_of_several_nodes_are_one() {
        let fails = |node: &str, status: u8| {
            problem(
                ProblemKind::CheckFails,
                &format!("check `disk` fails on `{node}`: exit status {status}"),
            )
        };
        let lost = problem(ProblemKind::MemberLost, "`ha9` is dead");
        let others = [
            ("ha1", fails("ha1", 1)),
            ("ha2", fails("ha2", 1)),
            ("ha4", fails("ha4", 2)),
        ];
        let others = others
            .into_iter()
            .chain([("ha2", lost.clone()), ("ha4", lost)]);
        let others = others
            .map(|(node, problem)| (node.to_owned(), problem))
            .collect();
        let messages: Vec<String> = merge("ha3", vec![fails("ha3", 1)], others)
            .into_iter()
            .map(|problem| problem.message)
            .collect();
        assert_eq!(
            messages,
            [
                "`ha9` is dead (seen from `ha2`, `ha4`)",
                "check `disk` fails on `ha1`: exit status 1 (the same on `ha2`, `ha3`)",
                "check `disk` fails on `ha4`: exit status 2",
            ]
        );
    }

    #[test]
    fn a_cause_comes_before_its_consequence_and_each_appears_once() {
        let own = vec![
            problem(
                ProblemKind::ServiceWithoutBackend,
                "no backend is usable: `web1` is down",
            ),
            problem(ProblemKind::PeerRefused, "it has another secret"),
            problem(ProblemKind::MemberLost, "it is unreachable"),
            problem(ProblemKind::BackendDown, "`myweb/web1` is down"),
        ];
        let later = problem(
            ProblemKind::ServiceWithoutBackend,
            "no backend is usable: `web1` has failed",
        );
        let merged = merge("ha1", own, vec![("ha2".to_owned(), later)]);
        let kinds: Vec<_> = merged.iter().map(|problem| problem.kind.as_str()).collect();
        assert_eq!(
            kinds,
            ["peer_refused", "backend_down", "service_without_backend"]
        );
        assert_eq!(merged[2].nodes, ["ha1", "ha2"]);
    }

    #[test]
    fn the_problems_of_other_nodes_are_added_with_their_names() {
        let down = problem(ProblemKind::BackendDown, "`myweb/web1` is down");
        let fails = problem(ProblemKind::CheckFails, "check `disk` fails on `ha2`");
        let lost = problem(ProblemKind::MemberLost, "`ha3` is dead");
        let others = [&down, &fails, &lost].map(|problem| ("ha2".to_owned(), problem.clone()));
        let messages: Vec<String> = merge("ha1", vec![down], others.into())
            .into_iter()
            .map(|problem| problem.message)
            .collect();
        assert_eq!(
            messages,
            [
                "`ha3` is dead (seen from `ha2`)",
                "check `disk` fails on `ha2`",
                "`myweb/web1` is down"
            ]
        );
    }
}
