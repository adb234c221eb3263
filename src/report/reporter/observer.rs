//! Builds the status and searches for problems, on the background thread, from the control loop's
//! latest snapshot.
//!
//! The search also runs when no client requests the status, because the problems go to the log, to
//! systemd and to the other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::decision_log::DecisionLog;
use super::publisher::{Published, SnapshotReceiver};
use crate::exchange::connections::{self, OwnConnectionCounts};
use crate::exchange::{ClusterHistory, OwnSamples, problem_values};
use crate::observe::{self, ProblemWatch};
use crate::status::{
    self, BackendName, Problem, ProblemKind, ProblemText, RecentTraffic, ServiceHistory, Snapshot,
    Status, Subject, Summary, TrafficSums, TrafficWatch,
};
use crate::telemetry::Event;
use chinthe_config::Config;
use chinthe_core::{Observation, Time, Verdict};
use chinthe_privileged::clock;
use chinthe_proxy::{Counters, Proxy};
use chinthe_wire::{backend_id, member_id};

/// The shortest time between two searches for problems that no client has requested.
const SEARCH_PAUSE: Duration = Duration::from_millis(200);

/// Builds the status from the driver's snapshots, on the background thread. The control loop never
/// takes the lock of `history`.
pub struct StatusObserver {
    snapshots: SnapshotReceiver,
    /// A weak reference, because the proxy may end before the background thread.
    pub proxy: Weak<Proxy>,
    history: Mutex<ProblemHistory>,
    recent: Mutex<RecentTraffic>,
    /// The control loop takes this lock only in an upgrade.
    cluster_history: Arc<Mutex<ClusterHistory>>,
    /// A search has found other problems than the one before it.
    has_other_problems: Notify,
}

/// The state that the search for problems keeps from one snapshot to the next.
#[derive(Default)]
struct ProblemHistory {
    traffic: TrafficWatch,
    problems: ProblemWatch,
    /// The result of the latest search, which is about a second old at most.
    latest: Vec<Problem>,
    /// The node has run long enough to judge the cluster's health. Until then the status reports
    /// that the node is starting.
    knows_cluster: bool,
    /// The programs that miss the VIPs of this holder, and when the processes are searched again.
    programs: (Vec<String>, Time),
}

/// Reading the names of all processes takes milliseconds.
const PROGRAMS_INTERVAL: std::time::Duration = std::time::Duration::from_secs(60);

impl StatusObserver {
    /// An observer of the control loop's `snapshots`, and of the counters of its `proxy`. It fills the
    /// `cluster_history`.
    pub fn new(
        snapshots: SnapshotReceiver,
        proxy: Weak<Proxy>,
        cluster_history: Arc<Mutex<ClusterHistory>>,
    ) -> Self {
        Self {
            snapshots,
            proxy,
            history: Mutex::default(),
            recent: Mutex::default(),
            cluster_history,
            has_other_problems: Notify::new(),
        }
    }

    /// The latest snapshot of the control loop's state. `None` only before the admin server accepts
    /// clients.
    pub fn latest_snapshot(&self) -> Option<Arc<Published>> {
        self.snapshots.borrow().clone()
    }

    fn proxy_counters(&self) -> Counters {
        self.proxy
            .upgrade()
            .map(|proxy| proxy.counters())
            .unwrap_or_default()
    }

    /// This node's traffic of the last minute.
    pub fn last_minute(&self) -> TrafficSums {
        self.record_traffic(&self.proxy_counters()).sums()
    }

    fn record_traffic(&self, counters: &Counters) -> MutexGuard<'_, RecentTraffic> {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(proxy) = self.proxy.upgrade() {
            recent.record(counters, &proxy.take_reply_times(), clock::now());
        }
        recent
    }

    fn cluster_history(&self) -> MutexGuard<'_, ClusterHistory> {
        (self.cluster_history.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the latest traffic of all nodes to the history, and that of this node to its `samples`.
    fn update_cluster_history(
        &self,
        snapshot: &Snapshot,
        counters: &Counters,
        samples: &mut OwnSamples,
    ) {
        let mut recent = self.record_traffic(counters);
        let now = clock::now();
        let Some(length) = samples.due_length(now) else {
            return;
        };
        let (services, cluster) = (&snapshot.node.config.services, &snapshot.core.cluster);
        let own = recent.take_sample(services);
        let directory = &snapshot.others.directory;
        let others = connections::of_running_members(directory, cluster);
        let open = services.iter().map(|service| {
            let here = counters
                .services
                .get(&service.id)
                .map_or(0, |one| one.active);
            let elsewhere = others
                .values()
                .filter_map(|counts| counts.get(&service.id.0));
            let all = elsewhere.fold(here, |sum, (open, _)| sum.saturating_add(*open));
            (service.id, all)
        });
        let mut history = self.cluster_history();
        history.traffic.advance(open, now);
        for (id, traffic) in &own {
            history.traffic.add(*id, traffic, length, now);
        }
        history.read_samples(directory, |name| cluster.is_running(member_id(name)), now);
        samples.add(own, length, now);
    }

    /// The last 15 minutes of the service with this `name`, or of all services. They have no marks yet.
    pub fn service_histories(&self, config: &Config, name: Option<&str>) -> Vec<ServiceHistory> {
        let (history, now, wall) = (self.cluster_history(), clock::now(), Timestamp::now());
        let services = config.services.iter();
        let selected = services.filter(|service| name.is_none_or(|name| service.name == name));
        let histories = selected.map(|service| ServiceHistory {
            name: service.name.clone(),
            vips: config
                .vips_of(service.id)
                .map(|vip| vip.name.clone())
                .collect(),
            ..history.traffic.of_service(service.id, now, wall)
        });
        histories.collect()
    }

    /// The whole status as of one snapshot.
    pub fn build_status(&self, published: &Published) -> Status {
        let counters = self.proxy_counters();
        let own = self.update_own_problems(&published.snapshot, &counters);
        status_of(published, &counters, &own, None, clock::now())
    }

    /// Has the problems of the latest search, because a new one would read all backends.
    pub fn build_status_of_backend(&self, published: &Published, name: &str) -> Status {
        let selected = observe::backends_in_status_of(&published.snapshot, name);
        let counters = (self.proxy.upgrade())
            .map(|proxy| proxy.counters_of(selected))
            .unwrap_or_default();
        let own = &self.history().latest;
        status_of(published, &counters, own, Some(name), clock::now())
    }

    /// Has the problems of the latest search, too.
    pub fn build_summary(&self, snapshot: &Snapshot) -> Summary {
        let problems = observe::all_problems(snapshot, &self.history().latest, clock::now());
        observe::build_summary(snapshot, problems)
    }

    fn history(&self) -> MutexGuard<'_, ProblemHistory> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Searches the snapshot for the problems that this node sees itself, and updates their
    /// history. Returns those that have lasted long enough to be reported.
    fn update_own_problems(&self, snapshot: &Snapshot, counters: &Counters) -> Vec<Problem> {
        let mut history = self.history();
        history.traffic.update(counters, snapshot.now);
        history.knows_cluster = history.knows_cluster || status::can_judge_cluster_health(snapshot);
        let mut found = Vec::new();
        if !history.knows_cluster {
            found.push(Problem::NodeStarting {});
        }
        found.extend(status::find_problems(snapshot, &history.traffic, counters));
        let core = &snapshot.core;
        if core.vips.iter().any(|vip| vip.holder == Some(core.node.id)) {
            if snapshot.now >= history.programs.1 {
                history.programs = (
                    chinthe_health::find_programs_awaiting_quiet_addresses(),
                    snapshot.now + PROGRAMS_INTERVAL,
                );
            }
            let programs = history.programs.0.iter().cloned();
            found.extend(programs.map(|program| Problem::ProgramMissesAddresses { program }));
        }
        let lasting = history.problems.lasting(found, snapshot.now);
        if lasting != history.latest {
            history.latest.clone_from(&lasting);
            self.has_other_problems.notify_one();
        }
        lasting
    }

    /// Runs until the control loop ends: searches each snapshot with news for problems, logs them, and
    /// sends a summary of the status to `summaries`. `publish` gets the gossip keys and values for
    /// this node's problems, connection counts and traffic, whenever they change.
    pub async fn run_problem_reporting(
        &self,
        summaries: watch::Sender<Summary>,
        publish: impl Fn(Vec<(String, String)>),
    ) {
        let mut snapshots = self.snapshots.clone();
        let mut logged = BTreeMap::new();
        let mut down = BackendAddresses::new();
        let mut connections = OwnConnectionCounts::default();
        let mut samples = OwnSamples::default();
        let mut decisions = DecisionLog::default();
        let mut published = Vec::new();
        let mut searched_at: Option<Instant> = None;
        let mut former_configs = FormerConfigs::default();
        loop {
            tokio::select! {
                changed = snapshots.changed() => if changed.is_err() { return },
                () = self.has_other_problems.notified() => {}
            }
            if let Some(at) = searched_at.filter(|at| at.elapsed() < SEARCH_PAUSE) {
                tokio::time::sleep_until(at + SEARCH_PAUSE).await;
                snapshots.mark_unchanged();
            }
            if let Some(latest) = self.latest_snapshot() {
                let snapshot = &latest.snapshot;
                former_configs.release_memory(&snapshot.node.config);
                let counters = self.proxy_counters();
                self.update_cluster_history(snapshot, &counters, &mut samples);
                let own = self.update_own_problems(snapshot, &counters);
                summaries.send_replace(observe::build_summary(
                    snapshot,
                    observe::all_problems(snapshot, &own, snapshot.now),
                ));
                if DecisionLog::is_enabled() {
                    decisions.log_candidate_ranking(&status_of(
                        &latest,
                        &counters,
                        &own,
                        None,
                        snapshot.now,
                    ));
                }
                if !snapshot.is_stopping {
                    logged = log_problem_changes(&own, &snapshot.node.identity.name, logged);
                    down = emit_backend_address_events(&own, &snapshot.core, down);
                }
                let values: Vec<_> = problem_values(&own)
                    .into_iter()
                    .chain(connections.gossip_values(
                        &counters,
                        &snapshot.node.config.services,
                        &snapshot.local_connections,
                        snapshot.now,
                    ))
                    .chain(samples.gossip_values())
                    .collect();
                if values != published {
                    published.clone_from(&values);
                    publish(values);
                }
            }
            searched_at = Some(Instant::now());
        }
    }
}

/// A reload builds everything anew, and leaves as much free memory as the node uses.
#[derive(Default)]
struct FormerConfigs {
    present: Weak<Config>,
    /// The configuration that the latest reload has replaced, until its memory is released.
    former: Option<Weak<Config>>,
}

impl FormerConfigs {
    fn release_memory(&mut self, config: &Arc<Config>) {
        if self
            .former
            .take_if(|former| former.strong_count() == 0)
            .is_some()
        {
            clock::release_free_memory();
        }
        if self.present.as_ptr() != Arc::as_ptr(config) {
            self.former = Some(std::mem::replace(&mut self.present, Arc::downgrade(config)));
        }
    }
}

fn status_of(
    published: &Published,
    counters: &Counters,
    own: &[Problem],
    backend: Option<&str>,
    now: Time,
) -> Status {
    let snapshot = &published.snapshot;
    let others =
        connections::of_running_members(&snapshot.others.directory, &snapshot.core.cluster);
    observe::build_status(snapshot, counters, &others, own, backend, now)
}

/// The message text of each logged problem, by the problem's kind and subject (such as a VIP or a
/// backend).
type ProblemMessages = BTreeMap<(ProblemKind, Subject), String>;

/// Logs each problem that is not in `before`, with its hint, and each one in `before` that has
/// ended. Returns the messages of the current problems, which are `before` in the next call.
fn log_problem_changes(
    problems: &[Problem],
    node: &str,
    mut before: ProblemMessages,
) -> ProblemMessages {
    // Problems of these kinds are not logged here, because their beginning and end have log events
    // of their own.
    let has_events = |kind| {
        matches!(
            kind,
            ProblemKind::NodeStarting | ProblemKind::BackendDown | ProblemKind::MemberLost
        )
    };
    let mut present = ProblemMessages::new();
    for problem in problems {
        let kind = problem.kind();
        if !kind.degrades() || has_events(kind) {
            continue;
        }
        let ProblemText {
            subject,
            message,
            hint,
            ..
        } = problem.describe(node);
        let key = (kind, subject);
        if before.remove(&key).is_none() && !present.contains_key(&key) {
            tracing::warn!(problem = kind.as_str(), hint, "{message}");
        }
        present.insert(key, message);
    }
    for ((kind, _), message) in before {
        tracing::info!(
            resolved = kind.as_str(),
            "This problem has ended: {message}"
        );
    }
    present
}

/// A set of server addresses, each with the backend whose host name resolves to it.
type BackendAddresses = BTreeSet<(BackendName, SocketAddr)>;

/// For backends with a host name, emits an event for each resolved address that has gone down, and
/// for each one that is up again. `before` has the addresses that were down at the last call.
/// Returns those that are down now.
fn emit_backend_address_events(
    problems: &[Problem],
    core: &Observation,
    mut before: BackendAddresses,
) -> BackendAddresses {
    let mut down = BackendAddresses::new();
    for problem in problems {
        if let Problem::BackendDown {
            backend,
            only_at: Some(address),
            failure: Some(failure),
            ..
        } = problem
        {
            let key = (backend.clone(), *address);
            if !before.remove(&key) {
                Event::BackendAddressDown {
                    service: &backend.service,
                    backend: &backend.backend,
                    address: &address.to_string(),
                    reason: &failure.into(),
                }
                .emit();
            }
            down.insert(key);
        }
    }
    // The problem also ends if the name loses the address, or the whole backend is down or drained.
    for (name, address) in before {
        let id = backend_id(&name.service, &name.backend);
        let backends = core.services.iter().flat_map(|service| &*service.backends);
        let mut endpoints = backends
            .filter(|backend| backend.id == id)
            .flat_map(|backend| &backend.endpoints);
        match endpoints.find(|endpoint| endpoint.address == Some(address)) {
            Some(endpoint) if endpoint.verdict == Verdict::Up => Event::BackendAddressUp {
                service: &name.service,
                backend: &name.backend,
                address: &address.to_string(),
            }
            .emit(),
            Some(_) => {
                down.insert((name, address));
            }
            None => {}
        }
    }
    down
}
