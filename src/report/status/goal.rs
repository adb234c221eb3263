//! Whether the VIPs have moved as an override demands. The commands and the page both wait for that.

use super::model::{Candidate, Status, Vip};
use super::problems::ProblemKind;
use super::subject::SubjectKind;

/// What an override of a node or a VIP has to achieve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Goal {
    /// Other nodes hold the VIPs of this node.
    Drained(String),
    /// This node is a candidate again, and holds the VIPs that return to it.
    Ready(String),
    /// The node holds the VIP and its group.
    Moved {
        /// The name of the VIP.
        vip: String,
        /// The destination.
        node: String,
    },
    /// The best node holds the VIP and its group.
    Home(String),
}

/// Why a goal isn't reached yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delay {
    /// Waiting is unlikely to help.
    pub is_blocked: bool,
    /// A sentence for the operator.
    pub text: String,
}

/// The limit of the wait for a goal. A move can wait for the successor's next advertisement, and the
/// longest interval is 40 s.
pub const MOVE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
/// A move that looks blocked can become possible within this time, because an earlier command is still
/// on its way to the nodes.
pub const BLOCKED_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

impl Goal {
    /// Whether an override has ended. The normal rules apply then, so a blocked move is no error.
    pub const fn is_end(&self) -> bool {
        matches!(self, Self::Ready(_) | Self::Home(_))
    }

    /// `None` if the goal is reached. A blocked VIP counts only when all other VIPs have moved.
    pub fn delay(&self, before: &Status, status: &Status) -> Option<Delay> {
        let leader = |name: &str| {
            status
                .vips
                .iter()
                .find(|vip| vip.name == name)?
                .leader
                .as_ref()
        };
        let is_in_group = |vip: &Vip, name: &str| {
            vip.name == name || vip.leader.is_some() && vip.leader.as_ref() == leader(name)
        };
        let is_witness = |node: &str| {
            status
                .members
                .iter()
                .any(|member| member.name == node && member.witness)
        };
        let delays = status.vips.iter().filter_map(|vip| match self {
            Self::Drained(node) => {
                delay_of_drain(status, vip, node, holder(before, &vip.name) == Some(node))
            }
            Self::Ready(node) if !is_witness(node) => delay_of_return(vip, candidate(vip, node)?),
            Self::Moved { vip: name, node } if is_in_group(vip, name) => delay_of_move(vip, node),
            Self::Home(name) if is_in_group(vip, name) => delay_of_home(vip),
            Self::Ready(_) | Self::Moved { .. } | Self::Home(_) => None,
        });
        delays.min_by_key(|delay| delay.is_blocked)
    }
}

fn delay_of_drain(status: &Status, vip: &Vip, node: &str, was_holder: bool) -> Option<Delay> {
    let name = &vip.name;
    // While the node is a candidate, it has not received the override.
    let holds = vip.holder.as_deref() == Some(node);
    if holds || candidate(vip, node).is_some_and(|own| own.eligible) {
        let state = if holds {
            "has not given up"
        } else {
            "is still a candidate for"
        };
        let cause = blocked_messages_to(status, node).unwrap_or_default();
        return Some(Delay {
            is_blocked: false,
            text: format!("`{node}` {state} `{name}`{cause}"),
        });
    }
    (was_holder && vip.holder.is_none()).then(|| without_holder(vip))
}

/// A further line for an error, if the status reports that messages don't reach a node.
fn blocked_messages_to(status: &Status, node: &str) -> Option<String> {
    let subject = SubjectKind::Member.named(node);
    let mut reports = status.reports();
    let problem = reports
        .find(|problem| problem.kind == ProblemKind::OneWayTraffic && problem.subject == subject)?;
    Some(format!("\n  {}", problem.message))
}

fn delay_of_move(vip: &Vip, node: &str) -> Option<Delay> {
    let mut others = vip.candidates.iter().filter(|other| other.node != node);
    let is_moved_elsewhere = others.any(is_destination);
    let (is_blocked, cause) = match candidate(vip, node) {
        None => (
            true,
            "it does not run, or its configuration has no such VIP",
        ),
        Some(target) => (!target.eligible || is_moved_elsewhere, reason(target)),
    };
    (vip.holder.as_deref() != Some(node)).then(|| Delay {
        is_blocked,
        text: format!("`{}` has not moved to `{node}`: {cause}", vip.name),
    })
}

fn is_destination(node: &Candidate) -> bool {
    let explanation = node.explanation.as_ref();
    node.eligible && explanation.is_some_and(|known| known.is_destination)
}

fn delay_of_home(vip: &Vip) -> Option<Delay> {
    // The destination keeps its higher priority until the command has reached it.
    if let Some(destination) = vip.candidates.iter().find(|node| is_destination(node)) {
        return Some(Delay {
            is_blocked: false,
            text: format!("`{}` has not received the command", destination.node),
        });
    }
    delay_of_best(vip)
}

fn delay_of_best(vip: &Vip) -> Option<Delay> {
    let Some(holder) = vip
        .holder
        .as_ref()
        .and_then(|holder| candidate(vip, holder))
    else {
        return Some(without_holder(vip));
    };
    let best = vip.candidates.iter().find(|best| {
        best.eligible && (best.effective_priority > holder.effective_priority || takes_over(best))
    })?;
    Some(not_returned(vip, best))
}

fn delay_of_return(vip: &Vip, node: &Candidate) -> Option<Delay> {
    if !node.eligible || takes_over(node) {
        return Some(not_returned(vip, node));
    }
    let is_best = vip.candidates.iter().find(|best| best.eligible) == Some(node);
    if is_best || vip.holder.is_none() {
        delay_of_best(vip)
    } else {
        None
    }
}

fn not_returned(vip: &Vip, node: &Candidate) -> Delay {
    let text = format!(
        "`{}` does not hold `{}`: {}",
        node.node,
        vip.name,
        reason(node)
    );
    Delay {
        is_blocked: !takes_over(node),
        text,
    }
}

fn without_holder(vip: &Vip) -> Delay {
    let reasons: Vec<String> = vip
        .candidates
        .iter()
        .map(|node| format!("`{}`: {}", node.node, reason(node)))
        .collect();
    Delay {
        is_blocked: !vip.candidates.iter().any(|node| node.eligible),
        text: format!("no node holds `{}`\n  {}", vip.name, reasons.join("\n  ")),
    }
}

/// The role of `node` in the election of `vip`.
pub fn candidate<'a>(vip: &'a Vip, node: &str) -> Option<&'a Candidate> {
    vip.candidates
        .iter()
        .find(|candidate| candidate.node == node)
}

fn reason(node: &Candidate) -> &str {
    node.explanation
        .as_ref()
        .map_or("the reason is unknown", |explanation| &explanation.reason)
}

fn takes_over(node: &Candidate) -> bool {
    node.explanation
        .as_ref()
        .is_some_and(|explanation| explanation.takes_over)
}

/// The holder of the VIP with this name.
pub fn holder<'a>(status: &'a Status, vip: &str) -> Option<&'a String> {
    status
        .vips
        .iter()
        .find(|known| known.name == vip)?
        .holder
        .as_ref()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{Explanation, Problem};

    /// One word for each VIP, with one letter for `ha1` and one for `ha2`, which has the lower
    /// priority: `H` holds, `c` is a candidate, `t` takes over in a moment, `-` can't hold the VIP,
    /// and `d` is the destination of a move.
    /// The VIPs `v1` and `v2` are a group.
    fn status(vips: &str) -> Status {
        let vip = |(number, roles): (u8, &str)| {
            let candidates = (1..).zip(roles.chars()).map(|(node, role)| Candidate {
                node: format!("ha{node}"),
                effective_priority: 100 - node,
                eligible: role != '-',
                explanation: "td".contains(role).then(|| Explanation {
                    reason: "it takes over in a moment".into(),
                    takes_over: true,
                    is_destination: role == 'd',
                    ..Explanation::default()
                }),
                ..Candidate::default()
            });
            Vip {
                name: format!("v{number}"),
                leader: (number <= 2).then(|| "v1".to_owned()),
                holder: roles.find('H').map(|index| format!("ha{}", index + 1)),
                candidates: candidates.collect(),
                ..Vip::default()
            }
        };
        Status {
            vips: (1..).zip(vips.split(' ')).map(vip).collect(),
            ..Status::default()
        }
    }

    #[test]
    fn a_drain_that_does_not_arrive_names_the_blocked_port_of_its_node() {
        let problem = Problem::OneWayTraffic {
            member: "ha1".into(),
            sender: Some("ha2".into()),
        };
        let mut status = status("Hc");
        status.problems.push(problem.describe("ha2"));
        for (node, names_port) in [("ha1", true), ("ha2", false)] {
            let delay = Goal::Drained(node.into()).delay(&status, &status);
            assert_eq!(delay.unwrap().text.contains("7780/udp"), names_port);
        }
    }

    #[test]
    fn a_drain_that_does_not_arrive_calls_no_backup_the_holder() {
        let status = status("cH");
        let delay = Goal::Drained("ha1".into()).delay(&status, &status);
        assert_eq!(delay.unwrap().text, "`ha1` is still a candidate for `v1`");
    }

    #[test]
    fn a_command_waits_until_all_its_vips_have_moved_or_cannot_move() {
        let drained = Goal::Drained("ha1".into());
        let ready = Goal::Ready("ha1".into());
        let moved = Goal::Moved {
            vip: "v2".into(),
            node: "ha2".into(),
        };
        let home = Goal::Home("v2".into());
        for (goal, before, now, expected) in [
            (&drained, "Hc", "Hc", "waits"),
            (&drained, "Hc", "-c", "waits"),
            (&drained, "Hc", "-H", "done"),
            (&drained, "Hc Hc Hc", "-H -H -c", "waits"),
            (&drained, "H- H- Hc", "-- -- -c", "waits"),
            (&drained, "H- H- Hc", "-- -- -H", "blocked"),
            (&drained, "cH", "cH", "waits"),
            (&drained, "cH -- --", "-H -- --", "done"),
            (&moved, "Hc Hc Hc", "Hc cH Hc", "waits"),
            (&moved, "Hc Hc Hc", "cH cc Hc", "waits"),
            (&moved, "Hc Hc Hc", "cH cH Hc", "done"),
            (&moved, "Hc Hc", "Hd Hd", "waits"),
            (&moved, "Hc Hc", "dc dc", "blocked"),
            (&moved, "H- H-", "H- H-", "blocked"),
            (&moved, "H H", "H H", "blocked"),
            (&home, "cH cH", "Hc tH", "waits"),
            (&home, "cH cH", "Hc cc", "waits"),
            (&home, "cH cH cH", "Hc Hc cH", "done"),
            (&home, "-H -H", "-H -H", "done"),
            (&home, "cH cH", "cH cH", "blocked"),
            (&ready, "-H", "-H", "blocked"),
            (&ready, "-H", "tH", "waits"),
            (&ready, "-H", "Hc", "done"),
            (&Goal::Ready("ha2".into()), "H-", "Hc", "done"),
        ] {
            let delay = goal.delay(&status(before), &status(now));
            let found = delay.map_or(
                "done",
                |delay| {
                    if delay.is_blocked { "blocked" } else { "waits" }
                },
            );
            assert_eq!(found, expected, "{goal:?}: {before} -> {now}");
        }
    }
}
