//! Which problem explains which, so that the status and `doctor` show one entry for one cause.
//!
//! If a node's port for clients is closed, other nodes report their failed path checks. The node
//! reports its firewall or its missing listener, and that it takes no VIP back.
//!
//! If its cluster port is closed, each other node reports one-way traffic. The node itself misses
//! the other nodes, and with them the majority and the holders.
//!
//! In both cases a VIP may also have lost its spare node.

use super::problem_details::{CheckedPath, PathError, PathFault};
use super::problem_text::ProblemText;
use super::problems::{Problem, ProblemKind};
use chinthe_core::Shortage;

/// Moves each report into `also` of the report that [explains](Problem::explains) it. `has_port` tells
/// whether the VIP with a name serves clients at a port.
pub fn group_by_cause(
    mut reports: Vec<ProblemText>,
    has_port: impl Fn(&str, u16) -> bool,
) -> Vec<ProblemText> {
    let mut index = 0;
    while index < reports.len() {
        let mut main = reports.remove(index);
        let is_explained = |other: &mut ProblemText| match (&main.details, &other.details) {
            (Some(cause), Some(problem)) => {
                other.also.is_empty() && cause.explains(problem, &other.nodes, &has_port)
            }
            _ => false,
        };
        let mut further: Vec<_> = reports.extract_if(..index, is_explained).collect();
        index -= further.len();
        further.extend(reports.extract_if(index.., is_explained));
        // A peer whose messages are refused only looks lost, so those reports would mislead.
        if main.kind != ProblemKind::PeerRefused {
            main.also = further;
        }
        reports.insert(index, main);
        index += 1;
    }
    reports
}

impl Problem {
    /// Whether `other`, which the nodes `seen_by` report, follows from this problem or has the same
    /// cause. `has_port` tells whether the VIP with a name serves clients at a port.
    pub fn explains(
        &self,
        other: &Self,
        seen_by: &[String],
        has_port: impl Fn(&str, u16) -> bool,
    ) -> bool {
        if let Some(closed) = ClosedPort::of(self) {
            return closed.causes(other, seen_by, has_port);
        }
        match self {
            Self::PeerRefused { peer, .. } => match other {
                Self::MemberLost { member, .. } => *member == peer.name,
                Self::MemberMissing { peer: missing } => missing.name == peer.name,
                _ => false,
            },
            Self::OneWayTraffic {
                member: receiver, ..
            } => match other {
                Self::OneWayTraffic { member, .. } => member == receiver,
                // A node that others miss, too, has a problem of its own.
                Self::MemberLost { .. } | Self::MemberMissing { .. } => {
                    seen_by == [receiver.as_str()]
                }
                Self::NoSpare { missing, .. } => missing.shortage == Shortage::NoMajority,
                _ => false,
            },
            Self::NoMajority { .. } => matches!(
                other,
                Self::MemberLost { .. }
                    | Self::MemberMissing { .. }
                    | Self::VipWithoutHolder { .. }
            ),
            // The holder is lost, and still answers for the address.
            Self::VipWithoutHolder {
                is_address_answered: true,
                ..
            } => matches!(
                other,
                Self::MemberLost { .. }
                    | Self::VipWithoutHolder {
                        is_address_answered: true,
                        ..
                    }
            ),
            // If a service's port is closed on all nodes, each node has such a note.
            Self::PathCheckBlocked {
                service,
                are_clients_seen,
                ..
            } => match other {
                Self::PathCheckBlocked {
                    service: other_service,
                    are_clients_seen: are_seen_there,
                    ..
                } => service == other_service && are_clients_seen == are_seen_there,
                _ => false,
            },
            _ => false,
        }
    }
}

/// A port at which the path checks of a node fail.
struct ClosedPort<'a> {
    node: &'a String,
    port: u16,
}

impl<'a> ClosedPort<'a> {
    /// The closed port that a report shows, if it is a failed path check of a node.
    fn of(problem: &'a Problem) -> Option<Self> {
        if let Problem::PathFails { fault } = problem
            && let PathFault::Check {
                address,
                path,
                error,
                ..
            } = fault
            && let CheckedPath::Vip { member, .. } | CheckedPath::Node { member } = path
            && is_closed(*error)
        {
            return Some(Self {
                node: member,
                port: address.port(),
            });
        }
        None
    }

    fn causes(
        &self,
        problem: &Problem,
        seen_by: &[String],
        has_port: impl Fn(&str, u16) -> bool,
    ) -> bool {
        let is_from_node = seen_by.contains(self.node);
        match problem {
            Problem::PathFails { fault } => match fault {
                PathFault::Check { address, error, .. } => {
                    problem.unreachable_node() == Some(self.node)
                        && address.port() == self.port
                        && is_closed(*error)
                }
                PathFault::NoListener { address, .. } | PathFault::Unanswered { address, .. } => {
                    is_from_node && address.port() == self.port
                }
                PathFault::Firewall { .. } => is_from_node,
                _ => false,
            },
            Problem::PathAvoided { vip } => is_from_node && has_port(vip, self.port),
            Problem::NoSpare { vips, missing } => {
                missing.shortage == Shortage::OnlyWorseNodes
                    && !missing.needed_nodes.contains(self.node)
                    && vips.shown().iter().all(|vip| has_port(vip, self.port))
            }
            _ => false,
        }
    }
}

/// The other errors occur at an open port, and come from its backends.
fn is_closed(error: PathError) -> bool {
    matches!(
        error,
        PathError::Refused | PathError::Unreachable | PathError::Silent
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{Excerpt, Majority, MissingSpare};

    fn failed_check(member: &str, port: u16) -> Problem {
        Problem::PathFails {
            fault: PathFault::Check {
                service: "myweb".into(),
                address: ([192, 0, 2, 1], port).into(),
                path: CheckedPath::Node {
                    member: member.into(),
                },
                error: PathError::Silent,
            },
        }
    }

    fn firewall() -> Problem {
        Problem::PathFails {
            fault: PathFault::Firewall {
                chains: Excerpt::default(),
                ports: Excerpt::default(),
            },
        }
    }

    fn no_spare(vip: &str) -> Problem {
        Problem::NoSpare {
            vips: Excerpt::from_iter([vip.into()]),
            missing: MissingSpare {
                needed_nodes: ["ha2".into()].into(),
                shortage: Shortage::OnlyWorseNodes,
                plan: None,
            },
        }
    }

    /// The number of reports in each problem of the status. Only `vi_1` has port 80.
    fn sizes(reports: &[(&str, Problem)]) -> Vec<usize> {
        let described = reports
            .iter()
            .map(|(node, problem)| problem.describe_shared(vec![(*node).into()], "ha1"));
        let problems = group_by_cause(described.collect(), |vip, port| vip == "vi_1" && port == 80);
        problems
            .iter()
            .map(|problem| problem.reports().count())
            .collect()
    }

    fn lost(member: &str) -> Problem {
        Problem::MemberLost {
            member: member.into(),
            is_named: true,
        }
    }

    #[test]
    fn a_port_that_is_closed_on_all_nodes_is_one_note() {
        let blocked = |service: &str, host| Problem::PathCheckBlocked {
            service: service.into(),
            address: ([192, 0, 2, host], 80).into(),
            are_clients_seen: false,
        };
        let reports = [
            ("ha1", blocked("myweb", 2)),
            ("ha1", blocked("db", 2)),
            ("ha2", blocked("myweb", 1)),
        ];
        assert_eq!(sizes(&reports), [2, 1]);
    }

    #[test]
    fn a_closed_cluster_port_is_one_problem_and_a_dead_node_is_another() {
        let one_way = |sender| Problem::OneWayTraffic {
            member: "ha2".into(),
            sender,
        };
        let reports = [
            ("ha2", lost("ha3")),
            ("ha1", lost("ha4")),
            ("ha1", one_way(Some("ha1".into()))),
            ("ha3", one_way(None)),
        ];
        assert_eq!(sizes(&reports), [1, 3]);
    }

    #[test]
    fn a_node_that_receives_no_other_node_has_one_problem() {
        let vacant = |is_address_answered| Problem::VipWithoutHolder {
            vip: "vi_1".into(),
            reasons: Excerpt::default(),
            is_address_answered,
        };
        let no_majority = Problem::NoMajority {
            cluster: "myweb".into(),
            majority: Majority {
                expected_nodes: 3,
                needed: 2,
                present: 1,
            },
        };
        let reports = [no_majority, lost("ha2"), lost("ha3"), vacant(false)];
        assert_eq!(sizes(&reports.map(|problem| ("ha1", problem))), [4]);
        assert_eq!(sizes(&[("ha1", lost("ha2")), ("ha1", vacant(true))]), [2]);
        assert_eq!(
            sizes(&[("ha1", lost("ha2")), ("ha1", vacant(false))]),
            [1, 1]
        );
    }

    #[test]
    fn a_closed_port_is_one_problem() {
        let reports = [
            ("ha1", firewall()),
            ("ha2", failed_check("ha1", 80)),
            ("ha1", Problem::OutOfResources {}),
            ("ha1", Problem::PathAvoided { vip: "vi_1".into() }),
            ("ha1", no_spare("vi_1")),
        ];
        assert_eq!(sizes(&reports), [4, 1]);
    }

    #[test]
    fn other_ports_nodes_and_vips_have_problems_of_their_own() {
        let reports = [
            ("ha3", firewall()),
            ("ha2", failed_check("ha1", 80)),
            ("ha2", failed_check("ha1", 443)),
            ("ha2", failed_check("ha3", 80)),
            ("ha1", Problem::PathAvoided { vip: "vi_2".into() }),
            ("ha1", no_spare("vi_2")),
        ];
        assert_eq!(sizes(&reports), [1, 1, 2, 1, 1]);
    }
}
