//! [`Reporter`], the part of the control loop that logs, counts and publishes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::failovers::FailoverReporter;
use super::publisher::StatusPublisher;
use super::systemd::SystemdNotifier;
use super::throttle::LogThrottle;
use crate::cluster::link::Timeline;
use crate::services::cuts::Cut;
use crate::setup::Node;
use chinthe_core::guard::Report;
use chinthe_core::{
    AttemptFailure, Holders, MemberId, NodeObservation, OverrideTarget, OverrideValue, Roster,
    Service, Services, Time, Transition, Verdict, VipId, VipInstance, Vips,
};
use chinthe_privileged::clock;
use chinthe_proxy::Proxy;
use chinthe_report::admin::{OverrideSetting, ReloadResult, network_text, target_text};
use chinthe_report::status::{Incidents, Summary};
use chinthe_report::telemetry::{Event, Metrics, Tracing, milliseconds};
use chinthe_wire::seal::Channel;

/// Turns what happens in the control loop into log lines, metrics, traces and the status.
pub(crate) struct Reporter {
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) events: Timeline,
    pub(super) throttle: LogThrottle,
    /// The messages by channel and direction that the metrics don't have yet.
    pub(super) peer_messages: Vec<((Channel, &'static str), u64)>,
    pub(crate) incidents: Incidents,
    pub(crate) failovers: FailoverReporter,
    pub(crate) status: StatusPublisher,
    pub(crate) systemd: SystemdNotifier,
    pub(crate) started_at: Time,
    /// The ids of the secrets as of the last reload. The node sends with the first one.
    secret_ids: Vec<u32>,
}

/// The reporter's state that a new daemon inherits in an upgrade.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedReporter {
    started_at: Time,
    /// When the state of each VIP last changed.
    changed_at: Vec<(VipId, Timestamp)>,
    /// When the holder of each VIP last changed.
    holder_changed_at: Vec<(VipId, Timestamp)>,
    events: String,
}

impl Reporter {
    pub(crate) fn start(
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
    pub(crate) fn save(&self, vips: &Vips) -> SavedReporter {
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
        }
    }

    /// Restores the reporter's state after an upgrade. The core must have been restored first.
    pub(crate) fn restore(
        &mut self,
        saved: SavedReporter,
        holders: Holders<'_>,
        services: &Services,
        now: Time,
    ) {
        self.started_at = saved.started_at;
        self.events.inherit_events(saved.events);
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
    pub(crate) fn report_transition(&mut self, transition: Transition) {
        self.status.record_news();
        (self.failovers).record_transition(transition, &self.metrics, clock::now());
    }

    /// Logs why this node has not got a VIP that it has tried to take.
    pub(crate) fn log_failed_attempt(&mut self, vip: VipId, failure: AttemptFailure, vips: &Vips) {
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
    pub(crate) fn report_cut(&self, cut: &Cut, vips: &Vips, services: &Services) {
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
    pub(crate) fn handle_guard_report(&mut self, report: &Report) {
        if let Report::RingPackets { are_dropped } = *report {
            self.incidents.copies_dropped_at = are_dropped.then(clock::now);
        }
    }

    /// Logs and counts that the control loop has woken up `late`.
    pub(crate) fn handle_pause(&mut self, late: Duration, hang_timeout: Duration, now: Time) {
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
    pub(crate) fn measure_lateness(&self, late: Duration) {
        self.metrics
            .counters
            .driver_lateness
            .with([])
            .observe(late.as_secs_f64());
    }

    /// Reports a takeover by this node, which ends with the guard's first announcement of the VIP.
    pub(crate) fn report_takeover(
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
    pub(crate) fn report_changes(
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
    pub(crate) fn reload(&mut self, node: &Node, digest: &str, vips: &Vips, services: &Services) {
        self.metrics = Arc::new(self.metrics.with_config(&node.config, digest));
        self.failovers.reload(&node.config);
        self.incidents.remove_unconfigured(vips, services);
    }

    /// Reports a reload, after which the node has the secrets with these ids.
    pub(crate) fn report_reload(&mut self, outcome: &ReloadResult, secret_ids: Vec<u32>, by: &str) {
        self.metrics.reloaded(outcome.is_ok());
        self.incidents.file_error = None;
        self.incidents.reload_error = outcome
            .as_ref()
            .err()
            .map(|refused| refused.first_message().to_owned());
        match outcome {
            Ok(reloaded) => {
                if self.report_secret_change(secret_ids, by) && reloaded.changed.is_empty() {
                    return;
                }
                let changed = if reloaded.changed.is_empty() {
                    "nothing".into()
                } else {
                    reloaded.changed.join(", ")
                };
                Event::ConfigReloaded {
                    config: &reloaded.config,
                    changed: &changed,
                    by,
                }
                .emit();
            }
            Err(refused) => Event::ConfigReloadFailed {
                error: refused.first_message(),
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
pub(crate) fn log_expiry(target: &OverrideTarget, value: OverrideValue) {
    if let OverrideTarget::Client { network, service } = target {
        return Event::ClientUnblocked {
            client: &network_text(network),
            service: service.as_deref(),
            by: None,
            reason: None,
        }
        .emit();
    }
    Event::OverrideExpired {
        target: &target_text(target),
        value: &match value {
            OverrideValue::State(state) => state.as_str().to_owned(),
            OverrideValue::Weight(weight) => OverrideSetting::Weight(weight).to_string(),
            OverrideValue::Holder(_) | OverrideValue::Blocked(_) => "move".to_owned(),
        },
    }
    .emit();
}
