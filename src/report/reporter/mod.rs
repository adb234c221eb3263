//! [`Reporter`], the part of the control loop that logs and counts what happens, and passes snapshots to
//! the background thread. There [`StatusObserver`] builds the status from them.

mod backends;
mod decision_log;
#[cfg(test)]
mod example;
mod failovers;
mod observer;
mod peers;
mod publisher;
#[cfg(test)]
mod status_tests;
mod systemd;
mod throttle;
mod writers;

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

pub use self::backends::log_check_change;
pub use self::decision_log::{DecisionLog, Names};
pub use self::observer::StatusObserver;
pub use self::publisher::Published;
pub use self::writers::{BackupChange, log_backup_change, log_diverged_writers, log_writer_change};

use self::failovers::FailoverReporter;
use self::publisher::StatusPublisher;
use self::systemd::SystemdNotifier;
use self::throttle::LogThrottle;
use crate::admin::{EventLog, OverrideSetting, ReloadResult, network_text, target_text};
use crate::exchange::ClusterHistory;
use crate::status::{Incidents, Summary};
use crate::telemetry::{Event, Metrics, Tracing, milliseconds};
use chinthe_config::Node;
use chinthe_config::{Confidential, ErrorReport};
use chinthe_core::guard::Report;
use chinthe_core::{
    AttemptFailure, DrainLimit, Holders, MemberId, NodeObservation, OverrideTarget, OverrideValue,
    Owner, Roster, Service, ServiceId, Services, Time, Transition, Verdict, VipId, VipInstance,
    Vips,
};
use chinthe_privileged::clock;
use chinthe_proxy::Proxy;
use chinthe_wire::seal::Channel;

/// Turns what happens in the control loop into log lines, metrics, traces and the status.
pub struct Reporter {
    /// The metrics of the present configuration.
    pub metrics: Arc<Metrics>,
    /// The events of all nodes.
    pub events: Timeline,
    /// The last 15 minutes of the services. The [`StatusObserver`] fills it.
    pub history: Arc<Mutex<ClusterHistory>>,
    throttle: LogThrottle,
    /// The messages by channel and direction that the metrics don't have yet.
    peer_messages: Vec<((Channel, &'static str), u64)>,
    /// What has lately gone wrong, for the search for problems.
    pub incidents: Incidents,
    /// Reports the moves of the VIPs.
    pub failovers: FailoverReporter,
    /// Passes the snapshots on.
    pub status: StatusPublisher,
    /// Notifies the service manager.
    pub systemd: SystemdNotifier,
    /// When the node started. An upgrade keeps this time.
    pub started_at: Time,
    /// The ids of the secrets as of the last reload. The node sends with the first one.
    secret_ids: Vec<u32>,
}

/// The events of all nodes.
pub struct Timeline {
    /// The stored events.
    pub log: EventLog,
    inherited: Option<oneshot::Sender<String>>,
}

impl Timeline {
    /// An empty timeline, and where its inherited events arrive.
    pub fn new() -> (Self, oneshot::Receiver<String>) {
        let (inherited, lines) = oneshot::channel();
        let timeline = Self {
            log: EventLog::default(),
            inherited: Some(inherited),
        };
        (timeline, lines)
    }

    /// Passes on the events of the old daemon in an upgrade, one line of JSON each. Only the first call
    /// has an effect, and no event is stored before it.
    pub fn inherit_events(&mut self, lines: String) {
        // The send fails only if the background thread has ended.
        let _ = self.inherited.take().map(|inherited| inherited.send(lines));
    }
}

/// The connections of one service, or else those at `local_ports`, that were reset together.
pub struct Cut {
    /// The VIP at which the clients were connected.
    pub vip: VipId,
    /// `None` for the connections at `local_ports`.
    pub service: Option<ServiceId>,
    /// What has ended their time.
    pub limit: DrainLimit,
    /// How many they were.
    pub connections: u64,
}

/// The reporter's state that a new daemon inherits in an upgrade.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedReporter {
    started_at: Time,
    /// When the state of each VIP last changed.
    changed_at: Vec<(VipId, Timestamp)>,
    /// When the holder of each VIP last changed.
    holder_changed_at: Vec<(VipId, Timestamp)>,
    events: String,
    history: ClusterHistory,
}

impl Reporter {
    /// Fails if the thread for systemd can't be started.
    pub fn start(
        node: &Node,
        metrics: Metrics,
        events: Timeline,
        tracing: Option<Tracing>,
        summaries: watch::Receiver<Summary>,
        secret_ids: Vec<u32>,
    ) -> io::Result<Self> {
        Ok(Self {
            metrics: Arc::new(metrics),
            events,
            history: Arc::default(),
            throttle: LogThrottle::default(),
            peer_messages: Vec::new(),
            incidents: Incidents::default(),
            failovers: FailoverReporter::new(&node.config, &node.identity, tracing),
            systemd: SystemdNotifier::start(summaries)?,
            status: StatusPublisher::default(),
            started_at: clock::now(),
            secret_ids,
        })
    }

    /// Saves the state that the reporter of a new daemon inherits.
    pub fn save(&self, vips: &Vips) -> SavedReporter {
        let vips = vips.iter().map(VipInstance::id);
        SavedReporter {
            started_at: self.started_at,
            holder_changed_at: vips
                .clone()
                .map(|vip| (vip, self.failovers.holder_since(vip)))
                .collect(),
            changed_at: vips
                .map(|vip| (vip, self.failovers.state_since(vip)))
                .collect(),
            events: self.events.log.lines().0,
            history: (self.history.lock().unwrap_or_else(PoisonError::into_inner)).clone(),
        }
    }

    /// Restores the reporter's state after an upgrade. The core must have been restored first.
    pub fn restore(
        &mut self,
        saved: SavedReporter,
        holders: Holders<'_>,
        services: &Services,
        now: Time,
    ) {
        self.started_at = saved.started_at;
        self.events.inherit_events(saved.events);
        *self.history.lock().unwrap_or_else(PoisonError::into_inner) = saved.history;
        self.metrics.set_down(|id| {
            services
                .backend(id)
                .is_some_and(|(_, one)| one.verdict() == Verdict::Down)
        });
        for backend in services.iter().flat_map(Service::backends) {
            self.incidents
                .record_verdict(backend.id(), backend.verdict(), Timestamp::now());
        }
        self.status
            .mark_members_as_already_logged(holders.members, now);
        for (vip, since) in saved.holder_changed_at {
            self.failovers.restore_holder_since(vip, since);
        }
        for (vip, since) in saved.changed_at {
            self.failovers
                .restore_vip_history(vip, since, holders.of(vip, now));
        }
    }

    /// Reports a change of a VIP's state on this node.
    pub fn report_transition(&mut self, transition: Transition) {
        self.status.record_news();
        (self.failovers).record_transition(transition, &self.metrics, clock::now());
    }

    /// Logs why this node has not got a VIP that it has tried to take.
    pub fn log_failed_attempt(&mut self, vip: VipId, failure: AttemptFailure, vips: &Vips) {
        let (reason, cause) = match failure {
            AttemptFailure::ProbeUnconfirmed => ("the guard has sent no probe in time", None),
            AttemptFailure::HoldUnconfirmed => {
                ("the guard has not added the addresses in time", None)
            }
            AttemptFailure::HoldEnded(cause) => (
                "the guard could not hold the addresses",
                Some(cause.as_str()),
            ),
        };
        let kind = cause.unwrap_or(reason);
        if let Some(suppressed) = self.throttle.admit_log_line("attempt", kind, clock::now()) {
            let vip = vips.get(vip).map(VipInstance::name);
            tracing::warn!(
                vip,
                cause,
                suppressed,
                "an attempt to take the VIP over has failed: {reason}"
            );
        }
    }

    /// Logs and counts the connections that this node has reset as a former holder.
    pub fn report_cut(&self, cut: &Cut, vips: &Vips, services: &Services) {
        let Some(vip) = vips.get(cut.vip).map(VipInstance::name) else {
            return;
        };
        let counter = self.metrics.counters.vip_connections_cut.with([vip]);
        counter.inc_by(cut.connections);
        Event::VipConnectionsCut {
            vip,
            service: cut
                .service
                .and_then(|id| services.get(id))
                .map(Service::name),
            connections: cut.connections,
            reason: cut.limit.into(),
        }
        .emit();
    }

    /// Records a report of the guard, if it is an incident.
    pub fn handle_guard_report(&mut self, report: &Report) {
        if let Report::RingPackets { are_dropped } = *report {
            self.incidents.copies_dropped_at = are_dropped.then(clock::now);
        }
    }

    /// Logs and counts that the control loop has woken up `late`.
    pub fn handle_pause(&mut self, late: Duration, hang_timeout: Duration, now: Time) {
        self.incidents
            .record_control_loop_pause(late, hang_timeout, now);
        if let Some(suppressed) = self.throttle.admit_log_line("late", "", now) {
            Event::NodeLate {
                late_ms: milliseconds(late),
                suppressed,
            }
            .emit();
        }
        self.metrics.counters.driver_stalls.with([]).inc();
    }

    /// Records that a wait has ended at its deadline, `late` after it.
    pub fn measure_lateness(&self, late: Duration) {
        self.metrics
            .counters
            .driver_lateness
            .with([])
            .observe(late.as_secs_f64());
    }

    /// Reports a takeover by this node, which ends with the guard's first announcement of the VIP.
    pub fn report_takeover(
        &mut self,
        vip: VipId,
        connections_of: impl FnOnce(MemberId) -> Option<String>,
        roster: &Roster,
        proxy: &Proxy,
    ) {
        let metrics = &self.metrics;
        (self.failovers).report_completed_takeover(
            vip,
            connections_of,
            roster,
            metrics,
            proxy,
            clock::now(),
        );
    }

    /// Logs the changes since the last call: which node holds each VIP, whether this node is ready,
    /// and which members have joined, died or left.
    pub fn report_changes(
        &mut self,
        own: NodeObservation,
        holders: Holders<'_>,
        roster: &Roster,
        node: &Node,
        proxy: &Proxy,
        is_stopping: bool,
    ) {
        let now = clock::now();
        if self.failovers.report_changes(holders, roster, now) {
            self.status.record_news();
        }
        self.failovers
            .report_connections_after_takeover(proxy, &node.config, &self.metrics, now);
        self.status
            .report_readiness(own, &node.identity.name, is_stopping);
        self.status.report_member_changes(
            holders.members,
            roster,
            &self.metrics,
            self.started_at,
            now,
        );
    }

    /// Follows a reloaded configuration, whose whole digest is `digest`.
    pub fn reload(&mut self, node: &Node, digest: &str, vips: &Vips, services: &Services) {
        self.metrics = Arc::new(self.metrics.with_config(&node.config, digest));
        self.failovers.reload(&node.config);
        self.incidents.remove_unconfigured(vips, services);
    }

    /// Reports a reload, after which the node has the secrets with these ids.
    pub fn report_reload(&mut self, outcome: &ReloadResult, secret_ids: Vec<u32>, by: &str) {
        self.metrics.reloaded(outcome.is_ok());
        self.incidents.file_error = None;
        self.incidents.runs_refused_file = false;
        self.incidents.reload_error = outcome.as_ref().err().map(ErrorReport::cause);
        match outcome {
            Ok(reloaded) => {
                if self.report_secret_change(secret_ids, by) && reloaded.changed.is_empty() {
                    return;
                }
                let changed = if reloaded.changed.is_empty() {
                    Confidential::new("nothing", "nothing")
                } else {
                    Confidential::new(reloaded.changed.join(", "), reloaded.changed.len())
                };
                Event::ConfigReloaded {
                    config: &reloaded.config,
                    changed: &changed,
                    by,
                }
                .emit();
            }
            Err(refused) => Event::ConfigReloadFailed {
                error: &refused.cause(),
                by,
            }
            .emit(),
        }
    }

    /// Returns whether the secrets have changed.
    fn report_secret_change(&mut self, ids: Vec<u32>, by: &str) -> bool {
        let has_changed = ids != self.secret_ids;
        self.secret_ids = ids;
        let texts: Vec<_> = self
            .secret_ids
            .iter()
            .map(|id| format!("{id:08x}"))
            .collect();
        if has_changed && let [uses, others @ ..] = &texts[..] {
            let accepts = (!others.is_empty()).then(|| others.join(", "));
            let accepts = accepts.as_deref();
            Event::SecretChanged { uses, accepts, by }.emit();
        }
        has_changed
    }
}

/// Logs that the time of an override is over.
pub fn log_expiry(target: &OverrideTarget, value: OverrideValue, owner: Option<&Owner>) {
    let owner = owner.map(ToString::to_string);
    let owner = owner.as_deref();
    if let OverrideTarget::Client { network, service } = target {
        return Event::ClientUnblocked {
            client: &network_text(network),
            service: service.as_deref(),
            by: None,
            reason: None,
            owner,
        }
        .emit();
    }
    Event::OverrideExpired {
        target: &target_text(target),
        value: &value_text(value),
        owner,
    }
    .emit();
}

/// Logs that a change of the configuration file has ended an override.
pub fn log_end_by_file(target: &OverrideTarget, value: OverrideValue, owner: Option<&Owner>) {
    Event::OverrideEnded {
        target: &target_text(target),
        value: &value_text(value),
        owner: owner.map(ToString::to_string).as_deref(),
    }
    .emit();
}

/// Logs that `forget_after` has removed the address `target`.
pub fn log_forgotten_address(target: &OverrideTarget) {
    if let OverrideTarget::Address {
        service,
        backend,
        address,
    } = target
    {
        let address = &address.to_string();
        Event::BackendAddressForgotten {
            service,
            backend,
            address,
        }
        .emit();
    }
}

fn value_text(value: OverrideValue) -> String {
    match value {
        OverrideValue::State(state) => state.as_str().to_owned(),
        OverrideValue::Weight(weight) => OverrideSetting::Weight(weight).to_string(),
        OverrideValue::Holder(_) | OverrideValue::Blocked(_) => "move".to_owned(),
        OverrideValue::Registered(is_added) => OverrideSetting::Registered(is_added).to_string(),
        OverrideValue::Writer(_) | OverrideValue::Stale(_) => "writer".to_owned(),
    }
}
