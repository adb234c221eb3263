//! The grouping of all reports that one closed port causes, so that the status shows one problem.
//!
//! If a node's port for clients is closed, other nodes report their failed path checks. The node
//! reports its firewall or its missing listener, and that it takes no VIP back.
//!
//! If its cluster port is closed, each other node reports one-way traffic. The node itself misses
//! the other nodes, and with them the majority and the holders.
//!
//! In both cases a VIP may also have lost its spare node.

use chinthe_config::Config;
use chinthe_core::Shortage;
use chinthe_core::paths::addresses_at;
use chinthe_report::status::{CheckedPath, PathError, PathFault, Problem, ProblemText};

/// A port at which the path checks of a node fail.
struct ClosedPort<'a> {
    node: &'a String,
    port: u16,
}

/// Moves the further reports of each closed port into `also` of the report that shows it best.
/// `has_port` tells whether the VIP with a name serves clients at a port.
pub(super) fn group(
    mut reports: Vec<(&Problem, ProblemText)>,
    has_port: impl Fn(&str, u16) -> bool,
) -> Vec<ProblemText> {
    let mut index = 0;
    while index < reports.len() {
        let (main, mut main_text) = reports.remove(index);
        let has_same_cause = |(problem, text): &mut (&Problem, ProblemText)| {
            text.also.is_empty()
                && match closed_client_port(main) {
                    Some(closed) => closed.causes(problem, text, &has_port),
                    None => {
                        has_same_lost_messages(main, problem, text)
                            || is_same_blocked_check(main, problem)
                    }
                }
        };
        let mut further: Vec<_> = reports.extract_if(..index, has_same_cause).collect();
        index -= further.len();
        further.extend(reports.extract_if(index.., has_same_cause));
        main_text.also = further.into_iter().map(|(_, text)| text).collect();
        reports.insert(index, (main, main_text));
        index += 1;
    }
    reports.into_iter().map(|(_, text)| text).collect()
}

/// Whether `main` shows that messages between nodes don't arrive, and `other` follows from that.
fn has_same_lost_messages(main: &Problem, other: &Problem, other_text: &ProblemText) -> bool {
    match main {
        Problem::OneWayTraffic {
            member: receiver, ..
        } => match other {
            Problem::OneWayTraffic { member, .. } => member == receiver,
            // A node that others miss, too, has a problem of its own.
            Problem::MemberLost { .. } | Problem::MemberMissing { .. } => {
                other_text.nodes == [receiver.as_str()]
            }
            Problem::NoSpare { missing, .. } => missing.shortage == Shortage::NoMajority,
            _ => false,
        },
        Problem::NoMajority { .. } => matches!(
            other,
            Problem::MemberLost { .. }
                | Problem::MemberMissing { .. }
                | Problem::VipWithoutHolder { .. }
        ),
        // The holder is lost, and still answers for the address.
        Problem::VipWithoutHolder {
            is_address_answered: true,
            ..
        } => matches!(
            other,
            Problem::MemberLost { .. }
                | Problem::VipWithoutHolder {
                    is_address_answered: true,
                    ..
                }
        ),
        _ => false,
    }
}

/// Whether both notes say the same about one service. If its port is closed on all nodes, each
/// node has such a note.
fn is_same_blocked_check(main: &Problem, other: &Problem) -> bool {
    let blocked = |problem: &Problem| match problem {
        Problem::PathCheckBlocked {
            service,
            are_clients_seen,
            ..
        } => Some((service.clone(), *are_clients_seen)),
        _ => None,
    };
    blocked(main).is_some() && blocked(main) == blocked(other)
}

/// Whether a service or a local program gets the clients of the VIP called `vip` at `port`.
pub(super) fn has_port(config: &Config, vip: &str, port: u16) -> bool {
    let Some(vip) = config.vips.iter().find(|known| known.name == vip) else {
        return false;
    };
    let has_service = config.services.iter().any(|service| {
        let mut addresses = vip.ips().flat_map(|ip| addresses_at(ip, &service.listen));
        addresses.any(|address| address.port() == port)
    });
    has_service || vip.local_ports.contains(&port)
}

/// The closed port that a report shows, if it is a failed path check of a node.
fn closed_client_port(problem: &Problem) -> Option<ClosedPort<'_>> {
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
        return Some(ClosedPort {
            node: member,
            port: address.port(),
        });
    }
    None
}

/// The other errors occur at an open port, and come from its backends.
fn is_closed(error: PathError) -> bool {
    matches!(
        error,
        PathError::Refused | PathError::Unreachable | PathError::Silent
    )
}

impl ClosedPort<'_> {
    fn causes(
        &self,
        problem: &Problem,
        text: &ProblemText,
        has_port: impl Fn(&str, u16) -> bool,
    ) -> bool {
        let is_from_node = text.nodes.contains(self.node);
        match problem {
            Problem::PathFails { fault } => match fault {
                PathFault::Check { address, error, .. } => {
                    text.unreachable.as_ref() == Some(self.node)
                        && address.port() == self.port
                        && is_closed(*error)
                }
                PathFault::NoListener { address, .. } => {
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

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_report::status::{Excerpt, Majority, MissingSpare};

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
        let described = reports.iter().map(|(node, problem)| {
            (
                problem,
                problem.describe_shared(vec![(*node).into()], "ha1"),
            )
        });
        let problems = group(described.collect(), |vip, port| vip == "vi_1" && port == 80);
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
