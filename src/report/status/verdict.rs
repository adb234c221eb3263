//! The first line of `chinthe status` and of the page. It names the services that have an outage, or
//! else the holders of the VIPs. It never says that clients are served, because no node can know that.

use std::collections::BTreeMap;

use super::model::Status;
use super::outage::Outage;
use super::phrases::{list, names};
use super::problem_text::ProblemText;
use super::problems::ProblemKind;
use super::subject::SubjectKind;
use chinthe_core::MemberState;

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

    /// The outage of each service that has one, by its name; also on a witness, which lists no services.
    pub fn service_outages(&self) -> BTreeMap<&String, Outage> {
        let mut outages = BTreeMap::new();
        for (name, &outage) in self.vips.iter().flat_map(|vip| &vip.service_outages) {
            let first = outages.entry(name).or_insert(outage);
            *first = outage.min(*first);
        }
        for service in &self.services {
            outages.extend(service.outage.map(|outage| (&service.name, outage)));
        }
        outages
    }

    /// The problems, with those first that are about an outage. Otherwise their order stays.
    pub(crate) fn problems_with_outages_first(&self) -> Vec<&ProblemText> {
        let services = self.service_outages();
        let is_down = |name: &String| {
            services.contains_key(name)
                || self.vips.iter().any(|vip| vip.outages.contains_key(name))
        };
        let vacant: Vec<_> = self.vips.iter().filter(|vip| vip.is_vacant).collect();
        let is_about_outage = |report: &ProblemText| {
            let name = report.subject.to_string();
            match report.subject.kind {
                SubjectKind::Service => is_down(&name),
                SubjectKind::Backend => name
                    .split_once('/')
                    .is_some_and(|(service, _)| is_down(&service.to_owned())),
                SubjectKind::Check => {
                    let mut tracks = vacant.iter().flat_map(|vip| &vip.tracks);
                    is_down(&name) || tracks.any(|track| track.name == name)
                }
                SubjectKind::Vip => self.vips.iter().any(|vip| {
                    let has_closed_port =
                        report.kind == ProblemKind::PathFails && !vip.outages.is_empty();
                    vip.name == name && (vip.is_vacant || has_closed_port)
                }),
                // The fault of a node takes a service down only if no other node holds its VIP.
                _ => !vacant.is_empty(),
            }
        };
        let mut problems: Vec<_> = self.problems.iter().collect();
        problems.sort_by_cached_key(|problem| !problem.reports().any(is_about_outage));
        problems
    }

    fn outage_sentences(&self) -> Vec<String> {
        let mut services = BTreeMap::<_, Vec<_>>::new();
        for (name, outage) in self.service_outages() {
            services.entry(outage).or_default().push(name);
        }
        let without_holder = services.remove(&Outage::NoHolder).unwrap_or_default();
        let mut sentences = self.vacancy_sentences(without_holder);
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
            let verb = if subjects.len() == 1 { "is" } else { "are" };
            sentences.push(format!(
                "{} {verb} {}.",
                list("", subjects, ", "),
                outage.text()
            ));
        }
        sentences
    }

    /// The sentences about VIPs without a holder, at which these `services` listen.
    fn vacancy_sentences(&self, services: Vec<&String>) -> Vec<String> {
        let vacant = self.vips.iter().filter(|vip| vip.is_vacant);
        let vacant: Vec<_> = vacant.map(|vip| &vip.name).collect();
        if vacant.is_empty() {
            return Vec::new();
        }
        let are_all_vacant = vacant.len() == self.vips.len();
        let noun = if vacant.len() == 1 { "VIP" } else { "VIPs" };
        let vips = names("", vacant);
        let subject = match services.len() {
            0 => "The service is".to_owned(),
            1 => names("", services) + " is",
            _ => names("", services) + " are",
        };
        let mut sentences = vec![if are_all_vacant {
            format!("{subject} down: no node holds the {noun} {vips}.")
        } else {
            // A service may still work at another VIP.
            format!("{subject} down at the {noun} {vips}, which no node holds.")
        }];
        if let Some(majority) = &self.majority
            && majority.present < majority.needed
        {
            sentences.push("Too few nodes are present for a majority.".into());
        }
        // This node may be the one that is cut off, while another one serves the clients.
        let has_lost_member = self
            .members
            .iter()
            .any(|member| member.state == MemberState::Dead);
        if has_lost_member || !self.missing_nodes.is_empty() {
            sentences.push(format!(
                "This is the view of `{}`; a node that it can't reach may still serve the clients.",
                self.node
            ));
        }
        sentences
    }

    fn holders_sentence(&self) -> String {
        let mut held = BTreeMap::<_, Vec<_>>::new();
        for vip in &self.vips {
            held.entry(&vip.holder).or_default().push(&vip.name);
        }
        if held.is_empty() {
            return format!("`{}` has no VIP.", self.node);
        }
        let clauses = held.into_iter().map(|(holder, vips)| match holder {
            Some(holder) => format!("`{holder}` holds {}", names("", vips)),
            None => format!("The next holder of {} is being elected", names("", vips)),
        });
        list("", clauses, "; ") + "."
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::{pair, report};
    use crate::status::{Problem, Service};

    #[test]
    fn the_moment_without_a_holder_in_a_move_is_no_outage() {
        let mut status = pair();
        status.vips[0].holder = None;
        let line = "The next holder of `vi_1` is being elected. No problems are known.";
        assert_eq!(status.verdict(), (Serving::Healthy, line.into()));
    }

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
        assert_eq!(
            status.verdict().1,
            "`db` is down: there is no usable backend."
        );
        status.vips[0].holder = None;
        status.vips[0].is_vacant = true;
        status.services[0].outage = Some(Outage::NoHolder);
        let vacancy = Problem::VipWithoutHolder {
            vip: "vi_1".into(),
            reasons: crate::status::Excerpt::default(),
            is_address_answered: false,
        };
        report(&mut status, [vacancy]);
        assert_eq!(
            status.verdict().1,
            "`myweb` is down: no node holds the VIP `vi_1`. `db` is down: there is no usable backend."
        );
        status.members[1].state = MemberState::Dead;
        assert!(status.verdict().1.contains("This is the view of `ha1`;"));
    }
}
