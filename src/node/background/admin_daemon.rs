//! The admin server's interface to the daemon. Queries read the latest snapshot of the node's
//! state, and requests for changes go to the control loop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};

use crate::background::inbox::{DriverNotification, InboxSender};
use crate::background::{ReloadRequest, ReloadRequestSender};
use crate::cluster::roster::scrape_targets;
use crate::observe::observer::StatusObserver;
use crate::upgrade::Requester;
use chinthe_config::{Access, Config, ErrorReport};
use chinthe_privileged::clock;
use chinthe_privileged::launcher::Launcher;
use chinthe_proxy::OpenConnection;
use chinthe_report::admin::{
    AdoptRequest, AdoptResult, Daemon, EventLog, OverrideList, OverrideRequest, OverrideResult,
    ReloadResult, ReloadScope, RequestCounts,
};
use chinthe_report::observe::list_overrides;
use chinthe_report::status::Snapshot;
use chinthe_report::status::{Connection, ProxyConnections, Service, Status, Summary};
use chinthe_report::telemetry::{
    DaemonCounters, Event, MetricsFormat, TAKEOVER_EVENTS, Tracing, log,
};
use chinthe_wire::service_id;

/// How long a request for the list of connections waits for a reply from a proxy worker.
const WORKER_TIMEOUT: Duration = Duration::from_secs(2);
/// A status request reuses a snapshot of the node's state that is younger than this, so that a
/// flood of requests can't keep the control loop busy.
const FRESH: Duration = Duration::from_millis(5);

pub(crate) struct AdminDaemon {
    pub(crate) observer: Arc<StatusObserver>,
    pub(crate) driver: InboxSender,
    pub(crate) reload_requests: ReloadRequestSender,
    pub(crate) launcher: Arc<Launcher>,
    pub(crate) pause: watch::Receiver<bool>,
    pub(crate) tracing: Option<Tracing>,
    pub(crate) dropped: log::Dropped,
    pub(crate) events: EventLog,
}

impl Daemon for AdminDaemon {
    fn refresh(&self) -> oneshot::Receiver<()> {
        match self.observer.latest_snapshot() {
            // The sender of this channel is dropped, so the caller doesn't wait.
            Some(latest) if clock::now().since(latest.snapshot.now) < FRESH => oneshot::channel().1,
            _ => self.driver.send_request(DriverNotification::Refresh),
        }
    }

    fn status(&self) -> Status {
        self.observer
            .latest_snapshot()
            .map(|latest| self.observer.build_status(&latest))
            .unwrap_or_default()
    }

    fn summary(&self) -> Summary {
        self.observer
            .latest_snapshot()
            .map(|latest| self.observer.build_summary(&latest.snapshot))
            .unwrap_or_default()
    }

    fn node_access(&self) -> Access {
        self.observer
            .latest_snapshot()
            .map_or(Access::Metrics, |latest| {
                latest.snapshot.node.config.admin.node_access
            })
    }

    fn metrics(&self, format: MetricsFormat, admin_requests: RequestCounts) -> String {
        // Read the snapshot only once, so that the metrics and the status belong to the same
        // configuration even during a reload.
        let Some(latest) = self.observer.latest_snapshot() else {
            return String::new();
        };
        let [spans_ended, spans_delivered] = self
            .tracing
            .as_ref()
            .map(Tracing::counts)
            .unwrap_or_default();
        let daemon = DaemonCounters {
            admin_requests,
            spans_ended,
            spans_delivered,
            log_lines_dropped: self.dropped.lines(),
            events_dropped: self.dropped.events(),
            events: self.events.named(&TAKEOVER_EVENTS),
        };
        latest
            .metrics
            .render(format, &self.observer.build_status(&latest), &daemon)
    }

    fn connections(&self, service: Option<String>) -> oneshot::Receiver<ProxyConnections> {
        let (answer, result) = oneshot::channel();
        let Some((proxy, latest)) = self
            .observer
            .proxy
            .upgrade()
            .zip(self.observer.latest_snapshot())
        else {
            return result;
        };
        let open = proxy.list_connections(service.as_deref().map(service_id));
        let mut services = self.observer.build_status(&latest).services;
        services.retain(|known| service.as_ref().is_none_or(|name| known.name == *name));
        tokio::task::spawn_blocking(move || {
            let open = std::iter::from_fn(move || open.recv_timeout(WORKER_TIMEOUT).ok());
            let config = &latest.snapshot.node.config;
            let _ = answer.send(build_connection_list(open, config, &services));
        });
        result
    }

    fn scrape_targets(&self) -> BTreeMap<String, String> {
        self.observer
            .latest_snapshot()
            .map(|latest| {
                scrape_targets(&latest.snapshot.core.cluster.roster, &latest.snapshot.node)
            })
            .unwrap_or_default()
    }

    fn overrides(&self) -> OverrideList {
        let snapshot = self.observer.latest_snapshot();
        snapshot
            .map(|latest| {
                let Snapshot {
                    core, node, now, ..
                } = &latest.snapshot;
                list_overrides(
                    &core.overrides.all,
                    &core.cluster.roster,
                    &node.identity,
                    *now,
                )
            })
            .unwrap_or_default()
    }

    fn set_override(
        &self,
        request: OverrideRequest,
        operator: String,
    ) -> oneshot::Receiver<OverrideResult> {
        let span = tracing::Span::current();
        self.driver
            .send_request(|answer| DriverNotification::SetOverride {
                request,
                operator,
                answer,
                span,
            })
    }

    fn reload(&self, operator: String, scope: ReloadScope) -> oneshot::Receiver<ReloadResult> {
        let (answer, result) = oneshot::channel();
        let requester = Requester {
            by: operator,
            answer: Some(answer),
        };
        self.reload_requests.send(match scope {
            ReloadScope::Node { force } => ReloadRequest::Node { requester, force },
            ReloadScope::Cluster {
                without,
                force,
                is_tried,
            } => ReloadRequest::Cluster {
                requester,
                without,
                force,
                is_tried,
            },
        });
        result
    }

    fn record_refusal(&self, error: String) {
        self.reload_requests.send(ReloadRequest::Refused(error));
    }

    fn baseline(&self) -> oneshot::Receiver<serde_json::Value> {
        let (answer, result) = oneshot::channel();
        let baseline = self.driver.send_request(DriverNotification::Baseline);
        tokio::spawn(async move {
            if let Ok(Ok(json)) = baseline.await.map(serde_json::to_value) {
                let _ = answer.send(json);
            }
        });
        result
    }

    fn upgrade(&self, operator: String, if_new: bool) -> oneshot::Receiver<ReloadResult> {
        let (answer, result) = oneshot::channel();
        let launcher = Arc::clone(&self.launcher);
        let reload_requests = self.reload_requests.clone();
        tokio::task::spawn_blocking(move || {
            let requester = Requester {
                by: operator,
                answer: Some(answer),
            };
            reload_requests.send(if if_new && !launcher.has_new_binary_installed() {
                ReloadRequest::Node {
                    requester,
                    force: false,
                }
            } else {
                ReloadRequest::Upgrade(requester)
            });
        });
        result
    }

    fn pause(&self) -> watch::Receiver<bool> {
        self.pause.clone()
    }

    fn adopt(&self, request: AdoptRequest, operator: String) -> oneshot::Receiver<AdoptResult> {
        Event::VipAdoptRequested {
            vip: &request.vip,
            undo: request.undo,
            by: &operator,
        }
        .emit();
        self.driver
            .send_request(|answer| DriverNotification::Adopt(request, answer))
    }

    fn forget(&self, node: String, operator: String) -> oneshot::Receiver<Result<(), ErrorReport>> {
        self.driver
            .send_request(|answer| DriverNotification::Forget {
                node,
                operator,
                answer,
            })
    }

    fn dropped_events(&self) -> u64 {
        self.dropped.events()
    }
}

/// Lists at most `ProxyConnections::MAX` of the `open` connections, oldest first, with the names of
/// their services and backends.
fn build_connection_list(
    mut open: impl Iterator<Item = OpenConnection>,
    config: &Config,
    services: &[Service],
) -> ProxyConnections {
    let names: BTreeMap<_, _> = config
        .services
        .iter()
        .map(|service| (service.id, &service.name))
        .collect();
    let backends = config.services.iter().flat_map(|service| &service.backends);
    let backends: BTreeMap<_, _> = backends
        .map(|backend| (backend.id, &backend.name))
        .collect();
    let connections = open
        .by_ref()
        .take(ProxyConnections::MAX)
        .map(|open| Connection {
            service: names.get(&open.service).copied().cloned(),
            client: open.client,
            backend: open
                .backend
                .and_then(|(id, _)| backends.get(&id).copied().cloned()),
            backend_address: open.backend.map(|(_, address)| address),
            age_ms: open.age.as_millis() as u64,
            bytes_in: open.bytes.received,
            bytes_out: open.bytes.sent,
        });
    let mut connections: Vec<_> = connections.collect();
    connections.sort_by_key(|connection| std::cmp::Reverse(connection.age_ms));
    let truncated = connections.len() == ProxyConnections::MAX && open.next().is_some();
    let not_relayed = services.iter().filter(|service| !service.is_relayed);
    ProxyConnections {
        connections,
        truncated,
        not_relayed: not_relayed.map(|service| service.connections_active).sum(),
        elsewhere: services.iter().fold(0, |sum, service| {
            service.connections_elsewhere.saturating_add(sum)
        }),
    }
}
