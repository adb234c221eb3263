//! The last minute of all nodes. When a client reads the status, this node asks the others for theirs.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::clients::other_nodes;
use crate::cluster_link::ClusterLink;
use chinthe_cluster::{NoAnswer, Subject};
use chinthe_core::MemberState;
use chinthe_report::reporter::StatusObserver;
use chinthe_report::status::{ClusterTraffic, MissingNode, TrafficSums};

/// A node that has just died costs a status this time. It has room for three lost requests.
const TIMEOUT: Duration = Duration::from_millis(400);

/// The result of a question, and when it was complete.
type Collected = (Instant, Arc<ClusterTraffic>);

/// Asks all nodes for their last minute, and answers their questions.
#[derive(Clone)]
pub(crate) struct TrafficExchange {
    observer: Arc<StatusObserver>,
    link: ClusterLink,
    latest: Arc<Mutex<Option<Collected>>>,
}

impl TrafficExchange {
    pub(crate) fn new(observer: Arc<StatusObserver>, link: ClusterLink) -> Self {
        Self {
            observer,
            link,
            latest: Arc::default(),
        }
    }

    /// Answers the other nodes.
    pub(crate) async fn serve(self) {
        let mut questions = self.link.questions(Subject::Traffic);
        while let Some(question) = questions.recv().await {
            question.answer(&self.observer.last_minute());
        }
    }

    /// Readers that come during a question share its result. So a node has one open question at most.
    pub(crate) async fn collect(self) -> Arc<ClusterTraffic> {
        let arrived_at = Instant::now();
        let mut latest = self.latest.lock().await;
        if let Some((_, traffic)) = latest.as_ref().filter(|(at, _)| *at > arrived_at) {
            return Arc::clone(traffic);
        }
        let traffic = Arc::new(self.ask().await);
        *latest = Some((Instant::now(), Arc::clone(&traffic)));
        traffic
    }

    async fn ask(&self) -> ClusterTraffic {
        let mut traffic = ClusterTraffic::default();
        let latest = self.observer.latest_snapshot();
        let Some(latest) = latest.filter(|one| !one.snapshot.node.config.services.is_empty())
        else {
            return traffic;
        };
        let is_alive = |name: &str| {
            let mut members = latest.snapshot.core.cluster.members.iter();
            members.any(|member| member.name() == name && member.state == MemberState::Alive)
        };
        let (alive, absent): (Vec<_>, Vec<_>) = other_nodes(&latest)
            .map(|(name, _)| name)
            .partition(|name| is_alive(name));
        let mut answers = (self.link)
            .ask::<_, TrafficSums>(Subject::Traffic, &(), alive, TIMEOUT)
            .await;
        answers.extend((absent.into_iter()).map(|name| (name, Err(NoAnswer::Unreachable))));
        traffic.sums = self.observer.last_minute();
        for (node, answer) in answers {
            match answer {
                Ok(sums) => traffic.sums.add(&sums),
                Err(why) => traffic.missing.push(MissingNode {
                    node,
                    reason: why.to_string(),
                }),
            }
        }
        traffic
    }
}
