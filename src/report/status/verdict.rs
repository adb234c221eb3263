//! The first line of `chinthe status` and of the page: whether clients are served, and by which
//! nodes.

use std::collections::BTreeSet;

use super::{ProblemKind, ProblemText, Status, Verdict, list};

/// Whether clients are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Serving {
    /// They are, and nothing is missing.
    Healthy,
    /// They are, but there are problems.
    Degraded,
    /// This node can't tell.
    Unknown,
    /// Some or all clients fail.
    Failing,
}

impl Status {
    /// Whether clients are served, with a sentence that says so. Names are in backquotes.
    pub fn verdict(&self) -> (Serving, String) {
        let is_unknown = |problem: &ProblemText| {
            matches!(
                problem.kind,
                ProblemKind::NodeStarting | ProblemKind::ControlLoopHangs
            )
        };
        if self.problems.iter().any(is_unknown) {
            return (
                Serving::Unknown,
                format!("`{}` can't tell whether clients are served.", self.node),
            );
        }
        let nodes = self.serving_nodes();
        // A problem of a node that gets no clients costs only redundancy.
        let hurts = |problem: &&ProblemText| {
            self.vips.is_empty()
                || problem.nodes.is_empty()
                || problem
                    .nodes
                    .iter()
                    .any(|node| nodes.contains(node.as_str()))
        };
        let subjects = |kinds: &[ProblemKind]| -> BTreeSet<&str> {
            let problems = self
                .problems
                .iter()
                .filter(|problem| kinds.contains(&problem.kind))
                .filter(hurts);
            // The subject of a backend's problem is `service/backend`.
            problems
                .filter_map(|problem| problem.subject.split('/').next())
                .collect()
        };
        let mut unserved = subjects(&[ProblemKind::ServiceWithoutBackend]);
        for vip in &self.vips {
            let checks = &vip.path_checks;
            if vip.holder.is_none()
                || !checks.is_empty() && checks.values().all(|path| *path == Verdict::Down)
            {
                unserved.insert(&vip.name);
            }
        }
        let failing = subjects(&[
            ProblemKind::VipConflict,
            ProblemKind::VipUsedElsewhere,
            ProblemKind::ConnectionTableFull,
            ProblemKind::OutOfResources,
            ProblemKind::ConnectionLimit,
            ProblemKind::ConnectionsFail,
        ]);
        let names =
            |names: &BTreeSet<&str>| list("", names.iter().map(|name| format!("`{name}`")), ", ");
        let served = format!("Clients are served by {}.", names(&nodes));
        match self
            .problems
            .iter()
            .filter(|problem| problem.kind.degrades())
            .count()
        {
            _ if !unserved.is_empty() => (
                Serving::Failing,
                format!("Clients of {} are not served.", names(&unserved)),
            ),
            _ if !failing.is_empty() => (
                Serving::Failing,
                format!("Some clients of {} are not served.", names(&failing)),
            ),
            _ if self.vips.is_empty() && !self.ready => (
                Serving::Failing,
                format!("Clients of `{}` are not served.", self.node),
            ),
            0 => (Serving::Healthy, format!("{served} No problems.")),
            1 => (Serving::Degraded, format!("{served} There is 1 problem.")),
            count => (
                Serving::Degraded,
                format!("{served} There are {count} problems."),
            ),
        }
    }

    /// The nodes that get new clients. Without a VIP, only this node is known to get any.
    fn serving_nodes(&self) -> BTreeSet<&str> {
        let of_vips = self
            .vips
            .iter()
            .flat_map(|vip| vip.holder.iter().chain(vip.shares.keys()));
        of_vips
            .chain(self.vips.is_empty().then_some(&self.node))
            .map(String::as_str)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::status::tests::{pair, report};
    use crate::status::{BackendName, Excerpt, Problem};

    #[test]
    fn the_verdict_says_whether_clients_are_served_and_by_which_node() {
        let mut status = pair();
        assert_eq!(
            status.verdict().1,
            "Clients are served by `ha1`. No problems."
        );
        report(&mut status, [Problem::NodeStarting {}]);
        assert_eq!(
            status.verdict().1,
            "`ha1` can't tell whether clients are served."
        );
        report(
            &mut status,
            [Problem::ConnectionsFail {
                backend: BackendName {
                    service: "myweb".into(),
                    backend: "web1".into(),
                },
            }],
        );
        assert_eq!(
            status.verdict().1,
            "Some clients of `myweb` are not served."
        );
        report(
            &mut status,
            [Problem::ServiceWithoutBackend {
                service: "myweb".into(),
                backends: Excerpt::default(),
            }],
        );
        status.problems[0].nodes = vec!["ha1".into()];
        assert_eq!(status.verdict().1, "Clients of `myweb` are not served.");
        status.problems[0].nodes = vec!["ha2".into()];
        assert_eq!(
            status.verdict().1,
            "Clients are served by `ha1`. There is 1 problem."
        );
        status.vips[0].holder = None;
        assert_eq!(status.verdict().1, "Clients of `vi_1` are not served.");
    }
}
