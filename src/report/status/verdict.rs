//! The first line of `chinthe status` and of the page. It names the services that have an outage, or
//! else the holders of the VIPs. It never says that clients are served, because no node can know that.

use std::collections::BTreeMap;

use super::model::Status;
use super::outage::Outage;
use super::phrases::{list, names};
use super::problems::ProblemKind;

/// How well the cluster serves, as the first line of the status shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Serving {
    /// No problem is known.
    Healthy,
    /// There are problems, but no known outage.
    Degraded,
    /// This node doesn't know the state of the cluster.
    Unknown,
    /// A VIP has no holder, or a service or a local program has an [`Outage`].
    Failing,
}

impl Status {
    /// The first line of `chinthe status` and of the page, with its level. Names are in backquotes.
    pub fn verdict(&self) -> (Serving, String) {
        let kinds = || self.problems.iter().map(|problem| problem.kind);
        if kinds().any(|kind| {
            matches!(
                kind,
                ProblemKind::NodeStarting | ProblemKind::ControlLoopHangs
            )
        }) {
            let line = format!("`{}` doesn't know the state of the cluster.", self.node);
            return (Serving::Unknown, line);
        }
        let outages = self.outage_sentences();
        if !outages.is_empty() {
            return (Serving::Failing, outages.join(" "));
        }
        let holders = self.holders_sentence();
        match kinds().filter(|kind| kind.degrades()).count() {
            0 => (
                Serving::Healthy,
                format!("{holders} No problems are known."),
            ),
            1 => (Serving::Degraded, format!("{holders} There is 1 problem.")),
            count => (
                Serving::Degraded,
                format!("{holders} There are {count} problems."),
            ),
        }
    }

    fn outage_sentences(&self) -> Vec<String> {
        let mut services = BTreeMap::<_, Vec<_>>::new();
        for service in &self.services {
            if let Some(outage) = service.outage {
                services.entry(outage).or_default().push(&service.name);
            }
        }
        let vacant = self.vips.iter().filter(|vip| vip.holder.is_none());
        let vacant = names("", vacant.map(|vip| &vip.name));
        let mut sentences = Vec::new();
        if !vacant.is_empty() {
            // The sentence says "knows no holder", not "has no holder", because this node may be
            // the one that is cut off.
            let concerned = names(
                ", and so of ",
                services.remove(&Outage::NoHolder).unwrap_or_default(),
            );
            sentences.push(format!(
                "`{}` knows no holder of {vacant}{concerned}.",
                self.node
            ));
        }
        let mut subjects = BTreeMap::<_, Vec<_>>::new();
        for (outage, services) in services {
            subjects.insert(
                outage,
                services.iter().map(|name| format!("`{name}`")).collect(),
            );
        }
        for vip in &self.vips {
            for (name, outage) in &vip.outages {
                subjects
                    .entry(*outage)
                    .or_default()
                    .push(format!("`{name}` of `{}`", vip.name));
            }
        }
        for (outage, subjects) in subjects {
            sentences.push(format!("{}: {}.", outage.text(), list("", subjects, ", ")));
        }
        sentences
    }

    fn holders_sentence(&self) -> String {
        let mut held = BTreeMap::<_, Vec<_>>::new();
        for vip in &self.vips {
            if let Some(holder) = &vip.holder {
                held.entry(holder).or_default().push(&vip.name);
            }
        }
        if held.is_empty() {
            return format!("`{}` has no VIP.", self.node);
        }
        let clauses = held
            .into_iter()
            .map(|(holder, vips)| format!("`{holder}` holds {}", names("", vips)));
        list("", clauses, "; ") + "."
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::{pair, report};
    use crate::status::{Problem, Service};

    #[test]
    fn the_first_line_names_the_services_with_an_outage_or_else_the_holders() {
        let mut status = pair();
        assert_eq!(
            status.verdict().1,
            "`ha1` holds `vi_1`. No problems are known."
        );
        report(&mut status, [Problem::NodeStarting {}]);
        assert_eq!(
            status.verdict().1,
            "`ha1` doesn't know the state of the cluster."
        );
        report(&mut status, [Problem::OutOfResources {}]);
        assert_eq!(
            status.verdict().1,
            "`ha1` holds `vi_1`. There is 1 problem."
        );
        status.services.push(Service {
            name: "db".into(),
            outage: Some(Outage::NoBackend),
            ..Service::default()
        });
        assert_eq!(status.verdict().1, "No usable backend: `db`.");
        status.vips[0].holder = None;
        status.services[0].outage = Some(Outage::NoHolder);
        assert_eq!(
            status.verdict().1,
            "`ha1` knows no holder of `vi_1`, and so of `myweb`. No usable backend: `db`."
        );
    }
}
