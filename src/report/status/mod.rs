//! The status of a node: what it knows of itself and of its cluster at one moment.
//!
//! ```text
//!   snapshot ──┬─> Status ──┬─> /api/v1/status (JSON) ──> `chinthe status` (text)
//!              │            ├─> the page
//!              │            └─> /metrics
//!              └─> Summary ───> /livez, /readyz, /active, the status line of systemd
//! ```
//!
//! [`observe`](crate::observe) builds a [`Status`] for each request, from a [`Snapshot`] and from the
//! proxy's counters. The JSON has all of it. Readers ignore fields that they do not know, so that
//! nodes of different versions work together.
//!
//! A module imports only from those that are declared before it.

mod incidents;
mod outage;
mod phrases;
mod problem_details;
pub(crate) mod schemas;
mod subject;
mod table;
mod traffic;

mod problems;

mod problem_text;

mod causes;
mod model;
mod snapshot;

mod history;

mod last_minute;

mod candidates;
mod search;

pub mod backend_goal;
pub mod explanation;
pub mod goal;
mod systemd_line;
pub mod text;
mod verdict;

mod one_service;

mod connections;

mod clients;

pub use chinthe_core::{AdminState, MemberState, Verdict, VipState};

pub(crate) use self::candidates::candidates;
pub use self::candidates::describe_faults;
pub use self::causes::group_by_cause;
pub use self::clients::{Client, ClientList, LastRefusal};
pub use self::connections::{ClientFilter, Connection, ConnectionList};
pub(crate) use self::history::{HISTORY_LENGTH, ServiceTraffic, TrafficHistory};
pub use self::history::{Mark, ServiceHistory};
pub use self::incidents::Incidents;
pub use self::last_minute::{ClusterTraffic, RecentTraffic, TrafficSums};
pub use self::model::*;
pub use self::outage::Outage;
pub(crate) use self::phrases::duration_text;
pub use self::phrases::{Excerpt, list};
pub use self::problem_details::*;
pub use self::problem_text::ProblemText;
pub use self::problems::*;
pub use self::search::{can_judge_cluster_health, find_problems};
pub(crate) use self::search::{checked_service_name, silent_service, vips_without_spare_node};
pub use self::snapshot::{
    LazyObservation, MemberValues, Snapshot, VipFacts, member_name, peer_from_config_entry,
};
pub use self::subject::{Subject, SubjectKind};
pub use self::systemd_line::systemd_line;
pub use self::traffic::TrafficWatch;
pub use self::verdict::Serving;

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// An example of the status JSON, with the fields of the public interface.
    pub(crate) const SAMPLE: &str = r#"{"cluster":"myweb","node":"ha1","ready":true,"quorum":"none","problems":[],"age_ms":0,
 "members":[{"name":"ha1","address":"192.168.56.21","state":"alive","version":"0.1.0","config":"5f2c","self":true}],
 "vips":[{"name":"vi_1","addresses":["192.168.56.69/24"],"interface":"eth1","state":"active","holder":"ha1","base_priority":101,"effective_priority":103,"term":4,
          "since":"2026-11-22T10:00:00Z","holder_since":"2026-11-22T10:00:00Z","fence":"on","candidates":[{"node":"ha1","effective_priority":103,"eligible":true}]}],
 "services":[{"name":"myweb","connections_active":3,
   "backends":[{"name":"web1","address":"192.168.56.11:80","health":"up","admin":"ready","agreed":"up","views":{"ha1":"up","ha2":"up"},"weight":1,"connections_active":2}]}]}"#;

    /// Sets the problems of a status.
    pub(crate) fn report(status: &mut Status, problems: impl IntoIterator<Item = Problem>) {
        status.problems = problems
            .into_iter()
            .map(|problem| problem.describe(&status.node))
            .collect();
    }

    /// Two healthy nodes.
    pub(crate) fn pair() -> Status {
        let mut status: Status = serde_json::from_str(SAMPLE).expect("it is a status");
        status.members.push(Member {
            name: "ha2".to_owned(),
            address: "192.168.56.22".to_owned(),
            state: MemberState::Alive,
            version: "0.1.0".to_owned(),
            config: "5f2c".to_owned(),
            own: false,
            witness: false,
            admin: None,
            last_seen: None,
            secret_ids: Vec::new(),
        });
        status
    }

    #[test]
    fn the_example_is_read_and_written_without_a_difference() {
        let status: Status = serde_json::from_str(SAMPLE).expect("it is a status");
        let written = serde_json::to_value(&status).expect("it can be written");
        let expected: serde_json::Value = serde_json::from_str(SAMPLE).expect("it is JSON");
        assert_eq!(written, expected);
    }

    #[test]
    fn the_holder_of_a_free_vip_is_null() {
        let mut status: Status = serde_json::from_str(SAMPLE).expect("it is a status");
        status.vips[0].holder = None;
        let written = serde_json::to_value(&status).expect("it can be written");
        assert!(written["vips"][0]["holder"].is_null());
    }

    #[test]
    fn a_field_of_a_newer_version_is_ignored() {
        let newer = SAMPLE.replacen('{', r#"{"moon":{"phase":"full"},"#, 1);
        assert!(serde_json::from_str::<Status>(&newer).is_ok());
    }
}
