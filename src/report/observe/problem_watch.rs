//! Which problems this node reports: its own ones that have lasted for some time, and those of the
//! other nodes.

use std::collections::BTreeMap;

use crate::status::{Excerpt, Problem, ProblemKind, ProblemText, Subject, group_by_cause};
use chinthe_core::Time;

/// The time since when this node has seen each of its current problems, by the problem's kind and
/// subject.
#[derive(Debug, Default)]
pub struct ProblemWatch(BTreeMap<(ProblemKind, Subject), Time>);

impl ProblemWatch {
    /// Records the problems that were `found` now, and returns those that have lasted for the
    /// minimum time of their kind. While the node is starting, it returns only `NodeStarting` and
    /// missing listeners, which keep the start from finishing.
    pub fn lasting(&mut self, mut found: Vec<Problem>, now: Time) -> Vec<Problem> {
        let is_starting = found.contains(&Problem::NodeStarting {});
        let before = std::mem::take(&mut self.0);
        found.retain(|problem| {
            let kind = problem.kind();
            // All these problems are reported by this node, so the key doesn't need its name.
            let key = (kind, problem.subject(""));
            let since = *before.get(&key).unwrap_or(&now);
            self.0.insert(key, since);
            let concerns_start = matches!(
                kind,
                ProblemKind::NodeStarting | ProblemKind::ListenerMissing
            );
            now.since(since) >= kind.delay() && (concerns_start || !is_starting)
        });
        found
    }
}

/// Merges the problems of this `node` (`own`) with those that `others` report, into the list that
/// the status shows. A problem that several nodes have appears once, with their names. Causes come
/// before their consequences. `has_port` returns whether the named VIP serves clients at a port.
pub(crate) fn merge_cluster_problems(
    node: &str,
    own: &[Problem],
    others: &[(&str, &Problem)],
    has_port: impl Fn(&str, u16) -> bool,
) -> Vec<ProblemText> {
    if own.contains(&Problem::NodeStarting {}) {
        return own.iter().map(|problem| problem.describe(node)).collect();
    }
    let all = own
        .iter()
        .map(|problem| (node, problem))
        .chain(others.iter().copied());
    // Group equal problems. Each group stores its first position in the list, and the problem as
    // each node reports it.
    let mut groups = BTreeMap::<Problem, (usize, BTreeMap<&str, &Problem>)>::new();
    for (place, (seen_by, problem)) in all.enumerate() {
        let mut key = problem.clone();
        if let Problem::ServiceWithoutBackend { backends, .. } = &mut key {
            // Group this problem without the reasons of the backends. They differ between nodes for
            // a while, because the nodes' health checks don't fail at the same moment.
            *backends = Excerpt::default();
        }
        let (_, by_node) = groups.entry(key).or_insert((place, BTreeMap::new()));
        by_node.insert(seen_by, problem);
    }
    let mut groups = groups.into_values().collect::<Vec<_>>();
    groups.sort_by_key(|(place, _)| *place);
    let mut problems = Vec::new();
    for (_, by_node) in groups {
        let nodes = by_node.keys().map(ToString::to_string).collect();
        if let Some(&problem) = by_node.values().next() {
            problems.push(problem.describe_shared(nodes, node));
        }
    }
    problems.sort_by_key(|problem| (problem.kind.is_listed_last(), problem.kind));
    group_by_cause(problems, has_port)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{BackendName, Checked, Mismatch, Peer, Unusable};
    use chinthe_core::{CommandFailure, LastLines};

    fn at(seconds: u64) -> Time {
        Time::from_nanos(seconds * 1_000_000_000)
    }

    fn peer(name: &str) -> Peer {
        Peer {
            name: name.into(),
            address: None,
        }
    }

    fn lost(member: &str) -> Problem {
        Problem::MemberLost {
            is_named: true,
            member: member.into(),
        }
    }

    fn fails(status: i32) -> Problem {
        Problem::CheckFails {
            check: "disk".into(),
            checked: Checked::Command,
            failure: Some(CommandFailure::Status(status, LastLines::default())),
            passes_only_on_holder: false,
        }
    }

    fn down() -> Problem {
        Problem::BackendDown {
            backend: BackendName {
                service: "myweb".into(),
                backend: "web1".into(),
            },
            address: "web1:80".into(),
            failure: None,
            is_reached_elsewhere: false,
            has_other_role: false,
            only_at: None,
        }
    }

    fn messages(problems: Vec<ProblemText>) -> Vec<String> {
        problems
            .into_iter()
            .map(|problem| problem.message)
            .collect()
    }

    #[test]
    fn a_problem_is_reported_after_it_has_lasted() {
        let mut watch = ProblemWatch::default();
        let missing = Problem::MemberMissing { peer: peer("ha2") };
        assert_eq!(watch.lasting(vec![missing.clone()], at(1)), []);
        assert_eq!(watch.lasting(vec![missing.clone()], at(5)), []);
        assert_eq!(watch.lasting(vec![missing.clone()], at(6)).len(), 1);
        assert_eq!(watch.lasting(vec![], at(7)), []);
        assert_eq!(
            watch.lasting(vec![missing], at(8)),
            [],
            "it has begun again"
        );
    }

    #[test]
    fn a_node_that_has_just_started_reports_only_that() {
        let mut watch = ProblemWatch::default();
        let starting = Problem::NodeStarting {};
        let vacant = Problem::VipWithoutHolder {
            vip: "vi_1".into(),
            reasons: Excerpt::default(),
            is_address_answered: false,
        };
        assert_eq!(
            watch.lasting(vec![starting.clone(), vacant.clone()], at(1)),
            [starting]
        );
        assert_eq!(
            watch.lasting(vec![vacant.clone()], at(2)),
            [vacant],
            "it has lasted since the start"
        );
    }

    #[test]
    fn equal_problems_of_several_nodes_are_one() {
        let others = [
            ("ha1", &fails(1)),
            ("ha2", &fails(1)),
            ("ha4", &fails(2)),
            ("ha2", &lost("ha9")),
            ("ha4", &lost("ha9")),
        ];
        assert_eq!(
            messages(merge_cluster_problems(
                "ha3",
                &[fails(1)],
                &others,
                |_, _| true
            )),
            [
                "`ha9` is unreachable (seen from `ha2`, `ha4`)",
                "check `disk` fails on `ha1`: exit status 1 (the same on `ha2`, `ha3`)",
                "check `disk` fails on `ha4`: exit status 2",
            ]
        );
    }

    #[test]
    fn a_cause_comes_before_its_consequence_and_each_appears_once() {
        let unserved = |why| Problem::ServiceWithoutBackend {
            service: "myweb".into(),
            backends: Excerpt::from_iter([("web1".into(), why)]),
            is_silent: false,
        };
        let own = [
            unserved(Unusable::Down),
            Problem::PeerRefused {
                peer: peer("ha3"),
                mismatch: Mismatch::Secret,
            },
            lost("ha3"),
            down(),
        ];
        let merged = merge_cluster_problems(
            "ha1",
            &own,
            &[("ha2", &unserved(Unusable::FailedCheck))],
            |_, _| true,
        );
        let kinds: Vec<_> = merged.iter().map(|problem| problem.kind.as_str()).collect();
        assert_eq!(
            kinds,
            ["peer_refused", "backend_down", "service_without_backend"]
        );
        assert_eq!(merged[2].nodes, ["ha1", "ha2"]);
    }

    #[test]
    fn the_problems_of_other_nodes_are_added_with_their_names() {
        let others = [("ha2", &down()), ("ha2", &fails(1)), ("ha2", &lost("ha3"))];
        assert_eq!(
            messages(merge_cluster_problems("ha1", &[down()], &others, |_, _| {
                true
            })),
            [
                "`ha3` is unreachable (seen from `ha2`)",
                "check `disk` fails on `ha2`: exit status 1",
                "`myweb/web1` (web1:80) is down",
            ]
        );
    }
}
