//! The status of one service, for `chinthe status SERVICE`.

use super::model::Status;
use super::problem_text::ProblemText;
use super::problems::ProblemKind;
use super::subject::SubjectKind;

impl Status {
    /// Leaves only what concerns the service called `name`, and the `vips` at which it listens.
    pub fn narrow_to_service(&mut self, name: &str, vips: &[&str]) {
        let all_vips: Vec<_> = self.vips.iter().map(|vip| vip.name.clone()).collect();
        self.services.retain(|service| service.name == name);
        self.vips.retain(|vip| vips.contains(&&*vip.name));
        for vip in &mut self.vips {
            vip.service_outages.retain(|service, _| service == name);
            vip.outages.clear();
        }
        let is_tracked = |check: &str| {
            let mut tracks = self.vips.iter().flat_map(|vip| &vip.tracks);
            tracks.any(|track| track.kind == "check" && track.name == check)
        };
        self.checks.retain(|check| is_tracked(&check.name));
        self.overrides.retain(|entry| match &entry.service {
            Some(service) => service == name,
            None => !all_vips.contains(&entry.target) || vips.contains(&&*entry.target),
        });

        let is_vacant = self.vips.iter().any(|vip| vip.is_vacant);
        let is_about_it = |report: &ProblemText| match report.subject.kind {
            // One such report is for all VIPs that lack a spare.
            _ if matches!(
                report.kind,
                ProblemKind::NoSpare | ProblemKind::NoSparePlanned
            ) =>
            {
                self.vips.iter().any(|vip| vip.missing_spare.is_some())
            }
            SubjectKind::Service | SubjectKind::Backend => report.subject.service() == Some(name),
            SubjectKind::Vip => vips.contains(&&*report.subject.to_string()),
            SubjectKind::Check => is_tracked(&report.subject.to_string()),
            // The fault of a node may be why a VIP has no holder. With the two kinds, nothing is known.
            _ => {
                is_vacant
                    || matches!(
                        report.kind,
                        ProblemKind::NodeStarting | ProblemKind::ControlLoopHangs
                    )
            }
        };
        let mut problems = self.problems.clone();
        // A cause stays with its consequences.
        problems.retain_mut(|problem| {
            problem.also.retain(is_about_it);
            problem.reports().any(is_about_it)
        });
        // The problem of another service at the same port can be the cause of an outage.
        let is_explained = problems.iter().any(|problem| problem.kind.degrades());
        if is_explained || self.service_outages().is_empty() {
            self.problems = problems;
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::status::tests::{pair, report};
    use crate::status::{BackendName, Excerpt, Problem};

    fn is_degraded(problem: Problem) -> bool {
        let mut status = pair();
        report(&mut status, [problem]);
        assert!(status.is_degraded());
        status.narrow_to_service("myweb", &["vi_1"]);
        status.is_degraded()
    }

    #[test]
    fn only_the_problems_of_a_service_and_its_vips_degrade_its_status() {
        let of_backend = |service: &str| Problem::BackendRefuses {
            backend: BackendName {
                service: service.into(),
                backend: "web1".into(),
            },
            only_at: None,
            is_silent: true,
        };
        let of_vip = |vip: &str| Problem::VipWithoutHolder {
            vip: vip.into(),
            reasons: Excerpt::default(),
            is_address_answered: false,
        };
        let lost = Problem::MemberLost {
            is_named: true,
            member: "ha3".into(),
        };
        let own = [
            of_backend("myweb"),
            of_vip("vi_1"),
            Problem::NodeStarting {},
        ];
        assert_eq!(own.map(is_degraded), [true; 3]);
        let foreign = [of_backend("db"), of_vip("vi_2"), lost];
        assert_eq!(foreign.map(is_degraded), [false; 3]);
    }

    #[test]
    fn a_service_keeps_only_its_outage_its_tracked_checks_and_the_overrides_that_concern_it() {
        use crate::status::{Outage, Track};
        use serde_json::{from_value, json};

        let mut status = pair();
        let mut other = status.vips[0].clone();
        other.name = "vi_2".into();
        status.vips.push(other);
        let outages = ["myweb", "db"].map(|name| (name.into(), Outage::NoBackend));
        status.vips[0].service_outages = outages.into();
        status.vips[0].tracks = vec![Track {
            kind: "check".into(),
            name: "disk".into(),
            ..Track::default()
        }];
        let check = |name| from_value(json!({ "name": name, "health": "up" })).unwrap();
        status.checks = ["disk", "bgp"].map(check).into();
        let entry = |target| {
            from_value(json!({ "target": target, "setting": "drain", "by": "ha1" })).unwrap()
        };
        status.overrides = ["vi_1", "vi_2", "node ha2"].map(entry).into();

        status.narrow_to_service("myweb", &["vi_1"]);
        assert!(status.vips[0].service_outages.keys().eq(["myweb"]));
        assert!(status.checks.iter().map(|one| &one.name).eq(["disk"]));
        let targets = status.overrides.iter().map(|one| &one.target);
        assert!(targets.eq(["vi_1", "node ha2"]));
    }
}
