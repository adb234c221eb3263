//! The daemon as the admin server sees it: the latest snapshot to read, and the driver for changes.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Semaphore, oneshot, watch};

use crate::background::ReloadRequests;
use crate::background::inbox::{InboxSender, Notification};
use crate::report::snapshot::Snapshot;
use crate::upgrade::{Reason, Requester};
use chinthe_privileged::guard::clock;
use chinthe_privileged::launcher::Launcher;
use chinthe_proxy::Proxy;
use chinthe_report::admin::{
    AdoptRequest, AdoptResult, Daemon, ForecastResult, OverrideList, OverrideRequest, OverrideResult,
    ReloadResult, RequestCounts,
};
use chinthe_report::status::{DaemonCounters, Service, Status};
use chinthe_report::telemetry::{Event, MetricsFormat, Tracing, log};

pub(crate) struct AdminDaemon {
    pub(crate) snapshots: watch::Receiver<Arc<Snapshot>>,
    /// The proxy may end before the admin server.
    pub(crate) proxy: Weak<Proxy>,
    pub(crate) driver: InboxSender,
    pub(crate) reload_requests: ReloadRequests,
    /// A forecast needs much computing time, so there is only one at a time.
    pub(crate) forecasts: Arc<Semaphore>,
    pub(crate) launcher: Arc<Launcher>,
    pub(crate) pause: watch::Receiver<bool>,
    pub(crate) tracing: Option<Tracing>,
    pub(crate) dropped: log::Dropped,
}

impl AdminDaemon {
    fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshots.borrow())
    }

    /// The status of this moment, with its problems.
    fn current_status(&self, snapshot: &Snapshot) -> Status {
        let counters = self.proxy.upgrade().map(|proxy| proxy.counters()).unwrap_or_default();
        let mut status = snapshot.status_with_traffic(&counters);
        status.set_age(clock::now().since(status.taken_at));
        status
    }
}

impl Daemon for AdminDaemon {
    fn status(&self) -> Status {
        let snapshot = self.snapshot();
        let mut status = self.current_status(&snapshot);
        for Service { name, connections_total, backends, .. } in &mut status.services {
            let with_inherited = |total: Option<u64>, backend: Option<&str>| {
                total.map(|total| total + snapshot.metrics.inherited_connections(name, backend))
            };
            *connections_total = with_inherited(*connections_total, None);
            for backend in backends {
                backend.connections_total = with_inherited(backend.connections_total, Some(&backend.name));
            }
        }
        status
    }

    fn metrics(&self, format: MetricsFormat, admin_requests: RequestCounts) -> String {
        // Metrics and status must be of the same configuration.
        let snapshot = self.snapshot();
        let [spans_ended, spans_delivered] = self.tracing.as_ref().map(Tracing::counts).unwrap_or_default();
        let daemon = DaemonCounters {
            admin_requests,
            spans_ended,
            spans_delivered,
            log_lines_dropped: self.dropped.lines(),
            events_dropped: self.dropped.events(),
        };
        snapshot.metrics.render(format, &Status { daemon, ..self.current_status(&snapshot) })
    }

    fn scrape_targets(&self) -> BTreeMap<String, String> {
        self.snapshot().targets.clone()
    }

    fn overrides(&self) -> OverrideList {
        self.snapshot().overrides.clone()
    }

    fn set_override(&self, request: OverrideRequest, operator: String) -> oneshot::Receiver<OverrideResult> {
        let span = tracing::Span::current();
        self.driver.ask(|answer| Notification::SetOverride { request, operator, answer, span })
    }

    fn reload(&self, operator: String, cluster: bool) -> oneshot::Receiver<ReloadResult> {
        let (answer, result) = oneshot::channel();
        self.reload_requests.send(Requester { by: operator, answer: Some(answer) }, cluster);
        result
    }

    fn upgrade(&self, operator: String, if_new: bool) -> oneshot::Receiver<ReloadResult> {
        let (answer, result) = oneshot::channel();
        let (launcher, driver, reload_requests) =
            (Arc::clone(&self.launcher), self.driver.clone(), self.reload_requests.clone());
        tokio::task::spawn_blocking(move || {
            let requester = Requester { by: operator, answer: Some(answer) };
            if if_new && !launcher.has_new_program() {
                reload_requests.send(requester, false);
            } else {
                driver.send(Notification::StartNewDaemon(Reason::Replace { changed: None, requester }));
            }
        });
        result
    }

    fn pause(&self) -> watch::Receiver<bool> {
        self.pause.clone()
    }

    fn forecast(&self, vip: String, changes: String) -> oneshot::Receiver<ForecastResult> {
        let (answer, result) = oneshot::channel();
        let Ok(permit) = Arc::clone(&self.forecasts).try_acquire_owned() else { return result };
        let situation = self.driver.ask(Notification::CopyState);
        tokio::spawn(async move {
            if let Ok(situation) = situation.await {
                tokio::task::spawn_blocking(move || {
                    let _ = answer.send(situation.forecast(&vip, &changes));
                    drop(permit);
                });
            }
        });
        result
    }

    fn adopt(&self, request: AdoptRequest, operator: String) -> oneshot::Receiver<AdoptResult> {
        Event::OperatorAdopt { vip: &request.vip, undo: request.undo, by: &operator }.emit();
        self.driver.ask(|answer| Notification::Adopt(request, answer))
    }

    fn dropped_events(&self) -> u64 {
        self.dropped.events()
    }
}
