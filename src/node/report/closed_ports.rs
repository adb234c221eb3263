//! The grouping of all reports that one closed port causes, so that the status shows one problem.
//!
//! Other nodes report their failed path checks. The node with the port reports its firewall or its
//! missing listener, and that it takes no VIP back. The VIP may also have lost its spare node.

use chinthe_config::Config;
use chinthe_core::Shortage;
use chinthe_core::paths::addresses_at;
use chinthe_report::status::{CheckedPath, PathError, PathFault, Problem, ProblemText};

/// A port at which the path checks of a node fail.
struct ClosedPort<'a> {
    node: &'a String,
    port: u16,
}

/// Moves the further reports of each closed port behind its first failed path check, and marks them
/// with `same_cause`. `has_port` tells whether the VIP with a name serves clients at a port.
pub(super) fn group(
    mut reports: Vec<(&Problem, ProblemText)>,
    has_port: impl Fn(&str, u16) -> bool,
) -> Vec<ProblemText> {
    let mut grouped = Vec::new();
    while let Some((index, closed)) = first_closed_port(&reports) {
        let (_, failed_check) = reports.remove(index);
        let mut further = Vec::new();
        let mut later = Vec::new();
        for (position, (problem, mut text)) in reports.into_iter().enumerate() {
            if closed.causes(problem, &text, &has_port) {
                text.same_cause = true;
                further.push(text);
            } else if position < index && text.kind != failed_check.kind {
                grouped.push(text);
            } else {
                later.push((problem, text));
            }
        }
        grouped.push(failed_check);
        grouped.extend(further);
        reports = later;
    }
    grouped.extend(reports.into_iter().map(|(_, text)| text));
    grouped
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

/// The first report that shows a closed port, by its index.
fn first_closed_port<'a>(
    reports: &[(&'a Problem, ProblemText)],
) -> Option<(usize, ClosedPort<'a>)> {
    for (index, (problem, _)) in reports.iter().enumerate() {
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
            return Some((
                index,
                ClosedPort {
                    node: member,
                    port: address.port(),
                },
            ));
        }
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
    use chinthe_report::status::{Excerpt, MissingSpare, Status};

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
        let status = Status {
            problems: group(described.collect(), |vip, port| vip == "vi_1" && port == 80),
            ..Status::default()
        };
        status
            .problems_by_cause()
            .map(|(_, further)| 1 + further.len())
            .collect()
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
