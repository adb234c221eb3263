//! The requests and answers of a reload between nodes. They are values in gossip, so they arrive in
//! spite of lost datagrams. A node has one request at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::background::inbox::{DriverNotification, InboxSender};
use crate::cluster::gossip_keys;
use crate::cluster::reload_messages::{
    ClusterReloadView, ReloadParticipant, ReloadStepAnswer, ReloadStepOutcome, ReloadStepRequest,
};
use chinthe_config::{ErrorReport, Failure};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Publishes and reads these values through the control loop.
#[derive(Clone, Copy)]
pub(super) struct ReloadExchange<'a>(pub(super) &'a InboxSender);

impl ReloadExchange<'_> {
    /// Makes these nodes ignore the next request.
    pub(super) fn leave_out(self, nodes: &[String]) {
        self.publish(vec![gossip_keys::reload_excluded_nodes_gossip_value(nodes)]);
    }

    pub(super) fn publish_request(self, request: &ReloadStepRequest) {
        self.publish(vec![gossip_keys::reload_request_gossip_value(Some(
            request.clone(),
        ))]);
    }

    /// Publishes the request for a step by gossip, and waits for the answer of
    /// each of the `nodes`. A node that is stopped, dead, or silent until `deadline` gets an error
    /// as its outcome.
    pub(super) async fn request_step_from_nodes(
        self,
        request: &ReloadStepRequest,
        nodes: impl Iterator<Item = &String>,
        deadline: Instant,
    ) -> Result<BTreeMap<String, ReloadStepOutcome>, ErrorReport> {
        self.publish_request(request);
        let mut outcomes = BTreeMap::new();
        for name in nodes {
            let outcome = loop {
                match self.fetch_cluster_view().await?.members.remove(name) {
                    Some(ReloadParticipant {
                        answer: Some(answer),
                        ..
                    }) if answer.is_answer_to(request) => {
                        break answer.outcome;
                    }
                    Some(member) if member.node.has_stopped => break Err("it is stopped".into()),
                    Some(member) if member.node.is_absent => {
                        break Err("it is dead or can't be reached".into());
                    }
                    _ if Instant::now() > deadline => {
                        break Err("no answer in time".into());
                    }
                    _ => sleep(POLL_INTERVAL).await,
                }
            };
            outcomes.insert(name.clone(), outcome);
        }
        Ok(outcomes)
    }

    pub(super) fn withdraw_request(self) {
        self.publish(vec![
            gossip_keys::reload_request_gossip_value(None),
            gossip_keys::reload_excluded_nodes_gossip_value(&[]),
        ]);
    }

    pub(super) fn publish_answers_by_gossip(self, answers: &BTreeMap<String, ReloadStepAnswer>) {
        self.publish(gossip_keys::reload_answer_gossip_values(answers.clone()));
    }

    pub(super) async fn fetch_cluster_view(self) -> Result<ClusterReloadView, ErrorReport> {
        let view = self.0.send_request(DriverNotification::ViewCluster);
        view.await.map_err(|_| daemon_unavailable_error())
    }

    fn publish(self, values: Vec<(String, String)>) {
        self.0.send(DriverNotification::Publish(values));
    }
}

pub(super) fn daemon_unavailable_error() -> ErrorReport {
    let hint = "`chinthe status` shows the configuration of each node";
    Failure::new("the daemon is stopping or overloaded", hint).into()
}
