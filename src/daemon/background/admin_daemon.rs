//! The admin server's interface to the daemon. Queries read the latest snapshot of the node's
//! state, and requests for changes go to the control loop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};

use crate::background::inbox::{DriverNotification, InboxSender};
use crate::clients::ClusterClients;
use crate::reload::{LoopRequest, ReloadRequest, ReloadRequestSender};
use crate::roster::scrape_targets;
use crate::setup::errors::find_name;
use crate::traffic::TrafficExchange;
use crate::upgrade::Requester;
use chinthe_config::{Access, ErrorReport, Token};
use chinthe_core::OverrideTarget;
use chinthe_privileged::clock;
use chinthe_privileged::launcher::Launcher;
use chinthe_report::admin::{
    AdoptRequest, AdoptResult, Daemon, EventLog, Listed, Operator, OverrideList, OverrideRequest,
    OverrideResult, OverrideSetting, ReloadResult, ReloadScope, RequestCounts,
};
use chinthe_report::observe::{list_overrides, member_statuses};
use chinthe_report::reporter::StatusObserver;
use chinthe_report::status::{
    ClientFilter, ClientList, ClusterTraffic, ConnectionList, Member, ServiceHistory, Snapshot,
    Status, Summary,
};
use chinthe_report::telemetry::{
    DaemonCounters, Event, MetricsFormat, TAKEOVER_EVENTS, Tracing, log,
};

/// A status request reuses a snapshot of the node's state that is younger than this, so that a
/// flood of requests can't keep the control loop busy.
const FRESH: Duration = Duration::from_millis(5);

pub(crate) struct AdminDaemon {
    pub(crate) observer: Arc<StatusObserver>,
    pub(crate) clients: ClusterClients,
    pub(crate) traffic: TrafficExchange,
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

    fn status_of_backend(&self, name: &str) -> Status {
        self.observer
            .latest_snapshot()
            .map(|latest| self.observer.build_status_of_backend(&latest, name))
            .unwrap_or_default()
    }

    fn status_of_service(&self, name: &str) -> Listed<Status> {
        let latest = (self.observer.latest_snapshot()).ok_or("the node is starting")?;
        let config = &latest.snapshot.node.config;
        let own = config.services.iter().map(|service| &service.name);
        // A witness keeps the names of the services only with their backends.
        let witnessed = config.disabled_backends.iter().map(|(service, _)| service);
        let names = own.chain(witnessed).chain(&config.disabled_services);
        find_name("service", name, names.map(String::as_str))?;
        let vips = config.vips_of(chinthe_wire::service_id(name));
        let vips: Vec<_> = vips.map(|vip| vip.name.as_str()).collect();
        let mut status = self.observer.build_status(&latest);
        status.narrow_to_service(name, &vips);
        Ok(status)
    }

    fn traffic(&self) -> oneshot::Receiver<Arc<ClusterTraffic>> {
        let traffic = self.traffic.clone();
        spawn(async { Some(traffic.collect().await) })
    }

    fn history(&self, service: Option<&str>) -> Listed<Vec<ServiceHistory>> {
        let latest = (self.observer.latest_snapshot()).ok_or("the node is starting")?;
        let config = &latest.snapshot.node.config;
        if let Some(name) = service {
            find_name(
                "service",
                name,
                config.services.iter().map(|one| &*one.name),
            )?;
        }
        Ok(self.observer.service_histories(config, service))
    }

    fn members(&self) -> Vec<Member> {
        let latest = self.observer.latest_snapshot();
        latest.map_or_else(Vec::new, |latest| member_statuses(&latest.snapshot))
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

    fn tokens(&self) -> Vec<Token> {
        let latest = self.observer.latest_snapshot();
        latest.map_or_else(Vec::new, |latest| {
            latest.snapshot.node.config.admin.tokens.clone()
        })
    }

    fn metrics(&self, format: MetricsFormat, admin_requests: RequestCounts) -> Vec<String> {
        // Read the snapshot only once, so that the metrics and the status belong to the same
        // configuration even during a reload.
        let Some(latest) = self.observer.latest_snapshot() else {
            return Vec::new();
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

    fn connections(&self, filter: ClientFilter) -> oneshot::Receiver<Listed<ConnectionList>> {
        let clients = self.clients.clone();
        spawn(async { Some(clients.connections(filter).await) })
    }

    fn is_unforwarded(&self, target: OverrideTarget) -> oneshot::Receiver<bool> {
        let clients = self.clients.clone();
        spawn(async move { Some(clients.is_unforwarded(target).await) })
    }

    fn clients(&self, filter: ClientFilter) -> oneshot::Receiver<Listed<ClientList>> {
        let clients = self.clients.clone();
        spawn(async { Some(clients.clients(filter).await) })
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
        operator: Operator,
    ) -> oneshot::Receiver<OverrideResult> {
        let span = tracing::Span::current();
        let block = match (&request.target, &request.settings[..]) {
            (OverrideTarget::Client { network, service }, [OverrideSetting::Blocked(true)]) => {
                Some((*network, service.clone()))
            }
            _ => None,
        };
        let (driver, clients, force) = (self.driver.clone(), self.clients.clone(), request.force);
        let is_dry_run = request.dry_run;
        let set = move || {
            driver.send_request(|answer| DriverNotification::SetOverride {
                request: Box::new(request),
                operator,
                answer,
                span,
            })
        };
        let Some((network, service)) = block else {
            return set();
        };
        spawn(async move {
            if !force
                && let Err(refused) = clients
                    .check_block_leaves_clients(network, service.clone())
                    .await
            {
                return Some(Err(refused));
            }
            let mut result = set().await.ok()?;
            if !is_dry_run && let Ok(reply) = &mut result {
                let (ended, warning) = clients.count_ended(network, service).await;
                reply.ended = Some(ended);
                reply.warnings.extend(warning);
            }
            Some(result)
        })
    }

    fn reload(&self, operator: String, scope: ReloadScope) -> oneshot::Receiver<ReloadResult> {
        let before = self.observer.latest_snapshot();
        let (answer, result) = oneshot::channel::<ReloadResult>();
        let requester = Requester {
            by: operator,
            answer: Some(answer),
        };
        self.reload_requests
            .send(ReloadRequest::Reload(scope, requester));
        let clients = self.clients.clone();
        spawn(async move {
            let mut result = result.await.ok()?;
            if let (Ok(reloaded), Some(before)) = (&mut result, before) {
                let config = &before.snapshot.node.config;
                reloaded
                    .warnings
                    .extend(clients.warn_of_denied_connections(config).await);
            }
            Some(result)
        })
    }

    fn record_refusal(&self, error: String, needs_force: bool) {
        self.reload_requests
            .send(ReloadRequest::Refused { error, needs_force });
    }

    fn baseline(&self, with_clients: bool) -> oneshot::Receiver<String> {
        let baseline = self
            .driver
            .send_request(|answer| DriverNotification::Reload(LoopRequest::Baseline(answer)));
        spawn(async move {
            let (mut baseline, mut clients) = baseline.await.ok()?;
            let write = move || {
                if with_clients {
                    baseline.clients = clients.describe();
                }
                serde_json::to_string(&baseline).ok()
            };
            tokio::task::spawn_blocking(write).await.ok()?
        })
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
                ReloadRequest::Reload(ReloadScope::Node { force: false }, requester)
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

/// Runs `work` beside the server, for as long as a client waits for its result.
fn spawn<T: Send + 'static>(
    work: impl Future<Output = Option<T>> + Send + 'static,
) -> oneshot::Receiver<T> {
    let (mut answer, result) = oneshot::channel();
    tokio::spawn(async move {
        tokio::select! {
            done = work => drop(done.map(|value| answer.send(value))),
            () = answer.closed() => {}
        }
    });
    result
}
