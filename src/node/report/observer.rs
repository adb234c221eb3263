//! The status with its problems, built on the background thread from the driver's latest snapshot.
//!
//! A request gets the whole status. Without requests only the problems are searched, because they
//! also go to the log, to systemd and to the other nodes. That search leaves out the details of
//! services and VIPs without a fault.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::watch;

use super::problem_watch::{ProblemWatch, merge};
use super::problems;
use super::publisher::Snapshots;
use super::snapshot::{Snapshot, add_traffic};
use super::traffic::TrafficWatch;
use crate::cluster::connections::OwnConnections;
use crate::cluster::gossip_keys;
use chinthe_privileged::guard::clock;
use chinthe_proxy::{Counters, Proxy};
use chinthe_report::status::{ProblemKind, ProblemText, Status};
use chinthe_wire::backend_id;

/// The shortest time between two searches for problems that no client has requested.
const SEARCH_PAUSE: Duration = Duration::from_millis(200);

/// Builds the status. The control loop never takes its lock.
pub(crate) struct Observer {
    snapshots: Snapshots,
    /// The proxy may end before the background thread.
    pub(crate) proxy: Weak<Proxy>,
    history: Mutex<History>,
}

/// What earlier snapshots have shown.
#[derive(Default)]
struct History {
    traffic: TrafficWatch,
    problems: ProblemWatch,
    /// The node has run long enough to tell whether all is well.
    knows_cluster: bool,
}

impl Observer {
    pub(crate) fn new(snapshots: Snapshots, proxy: Weak<Proxy>) -> Self {
        Self {
            snapshots,
            proxy,
            history: Mutex::default(),
        }
    }

    /// `None` only before the admin server accepts clients.
    pub(crate) fn snapshot(&self) -> Option<Arc<Snapshot>> {
        self.snapshots.borrow().clone()
    }

    fn counters(&self) -> Counters {
        self.proxy
            .upgrade()
            .map(|proxy| proxy.counters())
            .unwrap_or_default()
    }

    /// The status of a snapshot. Unless it `is_complete`, it has no traffic, and details only where
    /// there is a fault.
    pub(crate) fn status(&self, snapshot: &Snapshot, is_complete: bool) -> Status {
        let counters = self.counters();
        let (mut status, _) = self.observe(snapshot, &counters, is_complete);
        if is_complete {
            add_traffic(&mut status, &counters);
        }
        status.set_age(clock::now().since(snapshot.now));
        status
    }

    /// The status with the problems of all nodes, and those that this node sees itself.
    fn observe(
        &self,
        snapshot: &Snapshot,
        counters: &Counters,
        is_complete: bool,
    ) -> (Status, Vec<ProblemText>) {
        let mut history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let History {
            traffic,
            problems,
            knows_cluster,
        } = &mut *history;
        let now = snapshot.now;
        traffic.update(&snapshot.node.config, counters, now);
        let mut status = snapshot.status(is_complete, |configured, service| {
            problems::has_fault(snapshot, configured, service, traffic)
        });
        for service in status
            .services
            .iter_mut()
            .filter(|_| !traffic.full_backends.is_empty())
        {
            for backend in &mut service.backends {
                backend.was_full = traffic
                    .full_backends
                    .contains_key(&backend_id(&service.name, &backend.name));
            }
        }
        *knows_cluster |= problems::knows_cluster(&status, now.since(snapshot.started_at));
        let own = problems.update(
            problems::find(snapshot, &status, traffic, counters, !*knows_cluster),
            now,
        );
        status.problems = merge(
            &status.node,
            own.clone(),
            snapshot.cluster.problems(&snapshot.core, now),
        );
        (status, own)
    }

    /// Searches each new snapshot for problems, and logs them. `publish` gets the values for
    /// gossip.
    pub(crate) async fn report(
        &self,
        summaries: watch::Sender<Status>,
        publish: impl Fn(Vec<(String, String)>),
    ) {
        let mut snapshots = self.snapshots.clone();
        let mut logged = BTreeSet::new();
        let mut connections = OwnConnections::default();
        let mut published = Vec::new();
        while snapshots.changed().await.is_ok() {
            if let Some(snapshot) = self.snapshot() {
                let counters = self.counters();
                let (summary, own) = self.observe(&snapshot, &counters, false);
                summaries.send_replace(summary);
                if !snapshot.is_stopping {
                    logged = log_new(&own, &logged);
                }
                let values: Vec<_> = gossip_keys::problem_values(&own)
                    .chain(connections.values(&counters, snapshot.now))
                    .collect();
                if values != published {
                    published.clone_from(&values);
                    publish(values);
                }
            }
            tokio::time::sleep(SEARCH_PAUSE).await;
        }
    }
}

/// Logs each problem that is not among those `before`, with its hint. Returns the kinds and
/// subjects of all.
fn log_new(
    problems: &[ProblemText],
    before: &BTreeSet<(ProblemKind, String)>,
) -> BTreeSet<(ProblemKind, String)> {
    let mut present = BTreeSet::new();
    for ProblemText {
        kind,
        subject,
        message,
        hint,
        ..
    } in problems
    {
        let key = (*kind, subject.clone());
        if kind.degrades() && *kind != ProblemKind::NodeStarting && !before.contains(&key) {
            tracing::warn!(problem = kind.as_str(), hint, "{message}");
        }
        present.insert(key);
    }
    present
}
