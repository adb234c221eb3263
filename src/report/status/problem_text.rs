//! A problem as the status shows it.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use super::phrases::names;
use super::problem_details::{CheckedPath, PathFault};
use super::problems::{Problem, ProblemKind};
use super::subject::Subject;

/// A problem with its message and hint, as the page, `chinthe status` and the JSON show it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProblemText {
    /// What kind of problem it is.
    pub kind: ProblemKind,
    /// The node, VIP, service, backend or check that has the problem.
    #[serde(flatten)]
    pub subject: Subject,
    /// What is wrong, where and why. Names are in backquotes.
    pub message: String,
    /// What the operator can do about the problem.
    pub hint: String,
    /// The names of the nodes that report the problem.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The node that a failed path check can't reach.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable: Option<String>,
    /// The facts from which the message is made. `None` if the status is from another version whose
    /// facts this one can't read. Unlike the other fields, they can change with each version.
    #[serde(default, deserialize_with = "read_details")]
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "serde_json::Value")]
    pub details: Option<Problem>,
    /// Further reports that have the same cause. Their own `also` is empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<ProblemText>,
}

fn read_details<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Problem>, D::Error> {
    let json = serde_json::Value::deserialize(deserializer)?;
    Ok(serde_json::from_value(json).ok())
}

impl ProblemText {
    /// This problem's first report, and then those of `also`.
    pub fn reports(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.also)
    }

    /// Words each report again, without what only readers with the right `read` get. `is_shown` tells the
    /// subjects that stay as they are. `asked` is the node of the status.
    pub(crate) fn conceal(&mut self, asked: &str, is_shown: &impl Fn(&Subject) -> bool) {
        for other in &mut self.also {
            other.conceal(asked, is_shown);
        }
        let Some(mut details) = self.details.clone().filter(|_| !is_shown(&self.subject)) else {
            return;
        };
        details.conceal();
        if Some(&details) != self.details.as_ref() {
            let brief = details.describe_shared(self.nodes.clone(), asked);
            (self.message, self.hint, self.details) = (brief.message, brief.hint, brief.details);
        }
    }
}

impl Problem {
    /// The texts of a problem that `node` sees.
    pub fn describe(&self, node: &str) -> ProblemText {
        self.describe_shared(Vec::new(), node)
    }

    /// The texts of a problem that all these `nodes` report, for the status of the node `asked`.
    /// The message is worded for the first of the `nodes`, so that it is the same on every node.
    pub fn describe_shared(&self, nodes: Vec<String>, asked: &str) -> ProblemText {
        let (first, others) = nodes
            .split_first()
            .map_or((asked, &[][..]), |(first, others)| (first, others));
        let wording = self.wording(first);
        let remark = if wording.is_of_node {
            names("the same on ", others)
        } else if nodes.iter().any(|node| node == asked) {
            String::new()
        } else {
            names("seen from ", &nodes)
        };
        let message = if remark.is_empty() {
            wording.message
        } else {
            format!("{} ({remark})", wording.message)
        };
        ProblemText {
            kind: self.kind(),
            subject: self.subject(first),
            message,
            hint: wording.hint,
            nodes,
            unreachable: self.unreachable_node().cloned(),
            details: Some(self.clone()),
            also: Vec::new(),
        }
    }

    pub(super) fn unreachable_node(&self) -> Option<&String> {
        let Self::PathFails {
            fault: PathFault::Check { path, .. },
        } = self
        else {
            return None;
        };
        match path {
            CheckedPath::Vip { member, .. }
            | CheckedPath::Tunnel { member, .. }
            | CheckedPath::Node { member } => Some(member),
            CheckedPath::Router { .. } | CheckedPath::Backend { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::{pair, report};
    use crate::status::{
        BackendName, Checked, Excerpt, PathError, Status, Unusable, WrongEntry, duration_text,
    };
    use chinthe_core::CheckFailure;
    use std::net::IpAddr;

    #[test]
    fn a_clock_difference_is_rounded() {
        // The measured difference is a little too low, because the message that compares the clocks
        // takes time.
        assert_eq!(
            [3599, 125, 100_000].map(duration_text),
            ["60 min", "2 min", "28 h"]
        );
    }

    #[test]
    fn a_full_service_names_the_address_that_has_most_connections() {
        let message = |main_source| {
            Problem::ConnectionLimit {
                service: "myweb".into(),
                main_source,
                is_own_limit: true,
                full_backends: None,
            }
            .describe("ha1")
            .message
        };
        assert_eq!(
            message(None),
            "`myweb` is full: it has as many connections on `ha1` as its limit allows"
        );
        assert_eq!(
            message(Some("192.0.2.7".into())),
            "`myweb` is full: it has as many connections on `ha1` as its limit allows, most of them from 192.0.2.7"
        );
    }

    #[test]
    fn the_hint_fits_the_cause() {
        let hint = |problem: Problem| problem.describe("ha1").hint;
        let unserved = |why| Problem::ServiceWithoutBackend {
            service: "myweb".into(),
            backends: Excerpt::from_iter([("web1".into(), why)]),
            is_silent: false,
        };
        assert!(hint(unserved(Unusable::Down)).starts_with("repair"));
        let down = |is_reached_elsewhere| Problem::BackendDown {
            backend: BackendName {
                service: "myweb".into(),
                backend: "web1".into(),
            },
            address: String::new(),
            failure: Some(CheckFailure::Refused),
            is_reached_elsewhere,
            has_other_role: false,
            only_at: None,
        };
        assert!(hint(down(true)).contains("routes"));
        assert!(hint(down(false)).starts_with("start"));
        let fails = Problem::CheckFails {
            check: "proxy".into(),
            checked: Checked::Process("nginx".into()),
            failure: None,
            passes_only_on_holder: false,
        };
        assert_eq!(hint(fails), "start `nginx` on that node");
        let limit = Problem::ConnectionLimit {
            service: "myweb".into(),
            main_source: None,
            is_own_limit: false,
            full_backends: None,
        };
        assert!(hint(limit).contains("`proxy.max_connections`"));
    }

    #[test]
    fn the_hint_for_a_dead_backend_of_a_forwarded_service_begins_with_the_backend() {
        let through_vip = CheckedPath::Vip {
            vip: "vi_1".into(),
            member: "ha2".into(),
        };
        let to_backend = CheckedPath::Backend {
            source: [192, 0, 2, 1].into(),
        };
        for (path, error, start) in [
            (
                through_vip.clone(),
                PathError::NoBackend,
                "start or repair the backends",
            ),
            (
                through_vip,
                PathError::Lossy,
                "first check that each backend",
            ),
            (
                to_backend,
                PathError::Refused,
                "first check that the backend runs",
            ),
        ] {
            let fault = PathFault::Check {
                service: "myweb".into(),
                address: ([192, 0, 2, 2], 80).into(),
                path,
                error,
            };
            let hint = Problem::PathFails { fault }.describe("ha1").hint;
            assert!(hint.starts_with(start), "{hint}");
        }
    }

    #[test]
    fn addresses_that_differ_from_the_configuration_are_notes() {
        let [address, configured] = [22, 32].map(|host| IpAddr::from([192, 168, 56, host]));
        let mut status = pair();
        report(
            &mut status,
            [
                Problem::NodeEntryWrong {
                    name: "ha2".into(),
                    entry: WrongEntry::Address {
                        address,
                        configured,
                    },
                },
                Problem::SubnetUnknown {
                    vip: "vi_1".into(),
                    interface: "eth1".into(),
                },
            ],
        );
        assert_eq!(
            status
                .problems
                .iter()
                .map(|problem| &problem.message)
                .collect::<Vec<_>>(),
            [
                "`ha2` has the address 192.168.56.22, but `[cluster.nodes]` says 192.168.56.32",
                "`eth1` of `ha1` has no address in the subnet of `vi_1`: hosts of this subnet get no answer",
            ]
        );
        assert!(!status.is_degraded());
    }

    #[test]
    fn problems_are_sent_as_json_and_unknown_kinds_are_accepted() {
        let mut status = pair();
        report(&mut status, [Problem::NodeNotReady { unmet: Vec::new() }]);
        let json = serde_json::to_string(&status).expect("it can be written");
        let newer = json.replace("node_not_ready", "moon_is_full");
        let status: Status = serde_json::from_str(&newer).expect("it is a status");
        assert!(status.is_degraded());
        assert_eq!(status.problems[0].kind, ProblemKind::Other);
        assert_eq!(status.problems[0].details, None);
    }
}
