//! What the node reports: status, problems, explanations, takeovers.

pub(crate) mod decision_log;
mod explanation;
pub(crate) mod failovers;
pub(crate) mod incidents;
pub(crate) mod observer;
mod outages;
mod problem_watch;
mod problems;
pub(crate) mod publisher;
pub(crate) mod snapshot;
pub(crate) mod systemd;
mod throttle;
pub(crate) mod timeline;
mod traffic;

pub(crate) use self::explanation::describe_faults;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use self::failovers::FailoverReporter;
use self::incidents::Incidents;
use self::publisher::StatusPublisher;
use self::snapshot::{Snapshot, VipFacts};
use self::systemd::SystemdNotifier;
use self::throttle::LogThrottle;
use self::timeline::Timeline;
use crate::cluster::gossip_keys::wall_clock_unix_ms;
use crate::cluster::state::ClusterState;
use crate::guard_supervisor::GuardSupervisor;
use crate::services::Services;
use crate::setup::Node;
use chinthe_config::Vip;
use chinthe_core::{
    AdminState, Backend, BackendId, Claimant, Core, Override, Service, Time, Verdict,
    VerdictChange, VipId, VipInstance, VipState,
};
use chinthe_privileged::clock;
use chinthe_proxy::{ConnectFailure, ProxyReport};
use chinthe_report::admin::ReloadResult;
use chinthe_report::status::{Problem, Summary};
use chinthe_report::telemetry::{Event, Metrics, Tracing};
use chinthe_wire::{member_id, seal};

/// Turns what happens in the control loop into log lines, metrics, traces and the status.
pub(crate) struct Reporter {
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) events: Timeline,
    pub(crate) throttle: LogThrottle,
    pub(crate) incidents: Incidents,
    pub(crate) failovers: FailoverReporter,
    pub(crate) status: StatusPublisher,
    pub(crate) systemd: SystemdNotifier,
    pub(crate) started_at: Time,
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
    ) -> io::Result<Self> {
        Ok(Self {
            metrics: Arc::new(metrics),
            events,
            throttle: LogThrottle::default(),
            incidents: Incidents::default(),
            failovers: FailoverReporter::new(&node.config, &node.identity, tracing),
            systemd: SystemdNotifier::start(summaries)?,
            status: StatusPublisher::default(),
            started_at: clock::now(),
        })
    }

    /// Saves the state that the reporter of a new daemon inherits.
    pub(crate) fn save(&self, core: &Core) -> SavedReporter {
        let vips = core.vips().iter().map(VipInstance::id);
        SavedReporter {
            started_at: self.started_at,
            holder_changed_at: vips
                .clone()
                .map(|vip| (vip, self.failovers.holder_since(vip)))
                .collect(),
            changed_at: vips
                .map(|vip| (vip, self.failovers.state_since(vip)))
                .collect(),
            events: self.events.log.save(),
        }
    }

    /// Restores the reporter's state after an upgrade. The core must have been restored first.
    pub(crate) fn restore(&mut self, saved: SavedReporter, core: &Core, now: Time) {
        self.started_at = saved.started_at;
        self.events.inherit_events(saved.events);
        self.metrics.set_down(|id| {
            core.backend(id)
                .is_some_and(|(_, one)| one.verdict() == Verdict::Down)
        });
        self.status.mark_members_as_already_logged(core, now);
        for (vip, since) in saved.holder_changed_at {
            self.failovers.restore_holder_since(vip, since);
        }
        for (vip, since) in saved.changed_at {
            self.failovers
                .restore_vip_history(vip, since, core.holder(vip, now));
        }
    }

    /// Logs the changes since the last call: which node holds each VIP, whether this node is ready,
    /// and which members have joined, died or left.
    pub(crate) fn report_vip_and_member_changes(
        &mut self,
        core: &Core,
        node: &Node,
        services: &Services,
        is_stopping: bool,
    ) {
        let now = clock::now();
        if self.failovers.report_moves_and_priorities(core, now) {
            self.status.request_snapshot(None);
        }
        self.failovers.report_connections_after_takeover(
            &services.proxy,
            &node.config,
            &self.metrics,
            now,
        );
        self.status
            .report_readiness(core, &node.identity.name, is_stopping);
        self.status.report_member_changes(core, &self.metrics, now);
    }

    /// Publishes a snapshot of the control loop's state, from which other threads build the status.
    #[expect(clippy::too_many_arguments, reason = "the snapshot is of all parts")]
    pub(crate) fn publish_snapshot(
        &mut self,
        core: &Core,
        node: &Node,
        guard: &GuardSupervisor,
        cluster: &ClusterState,
        services: &Services,
        failed_commands: Vec<Problem>,
        is_stopping: bool,
    ) {
        let now = clock::now();
        // Copy the cluster's start time here too, because a node without peers never receives a
        // gossip update.
        self.failovers.cluster_started = cluster.started;
        let advertised = core
            .members()
            .alive_or_suspect(now)
            .flat_map(|(_, member)| &member.advertisement().vips);
        self.incidents
            .record_member_macs(advertised.map(|vip| vip.mac), now);
        let facts = |id| VipFacts {
            since: self.failovers.state_since(id),
            holder_since: self.failovers.holder_since(id),
            is_present: guard.supervisor.guard_has_addresses_of(id),
            knows_subnet: guard.has_route_to_subnet(id),
            foreign_address: guard.externally_added_vip_address(id).map(str::to_owned),
        };
        let main_source = |service| self.incidents.top_client_at_limit(service);
        let problems = services
            .problems(core, main_source, now)
            .chain(guard.problems(core));
        self.status.publish(Snapshot {
            core: core.clone(),
            node: node.clone(),
            cluster: cluster.clone(),
            incidents: self.incidents.clone(),
            local_connections: guard.local_connections.clone(),
            metrics: Arc::clone(&self.metrics),
            vips: core
                .vips()
                .iter()
                .map(|vip| (vip.id(), facts(vip.id())))
                .collect(),
            problems: problems.chain(failed_commands).collect(),
            forwarding: services.forwarding.status(),
            fence_missing: guard.fence_missing.clone(),
            secret_ids: guard.keyring.ids(),
            started_at: self.started_at,
            is_stopping,
            now,
        });
    }

    pub(crate) fn report_reload(&mut self, outcome: &ReloadResult, by: &str) {
        self.metrics.reloaded(outcome.is_ok());
        self.incidents.file_error = None;
        self.incidents.reload_error = outcome
            .as_ref()
            .err()
            .map(|refused| refused.first_message().to_owned());
        match outcome {
            Ok(reloaded) => {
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

    /// Counts a VIP's gratuitous ARP and neighbour advertisements in the metrics. `failed` is the
    /// number of IPv4 and of IPv6 addresses that could not be announced.
    pub(crate) fn count_arp_and_nd_announcements(&self, vip: &Vip, failed: [u32; 2]) {
        let ipv6 = vip.ips().filter(IpAddr::is_ipv6).count();
        for (kind, all, failed) in [
            ("garp", vip.addresses.len() - ipv6, failed[0]),
            ("na", ipv6, failed[1]),
        ] {
            let name = &vip.name;
            let counters = &self.metrics.counters;
            counters
                .vip_announcements
                .with([name, kind])
                .inc_by((all as u64).saturating_sub(failed.into()));
            counters
                .vip_announcement_errors
                .with([name])
                .inc_by(failed.into());
        }
    }

    pub(crate) fn count_peer_messages(&self, channel: seal::Channel, direction: &str, count: u64) {
        self.metrics
            .counters
            .peer_messages
            .with([channel_metric_label(channel), direction])
            .inc_by(count);
    }

    pub(crate) fn report_rejected_message(
        &mut self,
        channel: seal::Channel,
        reason: seal::Reject,
        from: Option<SocketAddr>,
    ) {
        // A rejected beacon is no problem, because another cluster may use the same network.
        if let Some(from) = from
            && channel != seal::Channel::Beacon
        {
            self.incidents
                .record_rejected_datagram(from, reason, clock::now());
        }
        let labels = [channel_metric_label(channel), reason.as_str()];
        let rejected = self.metrics.counters.peer_messages_rejected.with(labels);
        rejected.inc();
        // The beacons of another cluster never end, and would crowd out all other events. The first
        // one is logged, because it can show a mistyped name.
        let is_other_cluster = channel == seal::Channel::Beacon && reason == seal::Reject::Cluster;
        if is_other_cluster && rejected.get() > 1 {
            return;
        }
        // Don't log rejections that occur in normal operation: the first datagram of a new peer is
        // unproven, and a reboot or reordered packets look like a replay.
        if matches!(reason, seal::Reject::Unproven | seal::Reject::Replayed) {
            return;
        }
        let channel = channel.as_str();
        let reason = reason.as_str();
        if let Some(suppressed) = self.throttle.admit_log_line(channel, reason, clock::now()) {
            let from = from.map(|from| from.ip().to_string());
            Event::PeerRefused {
                channel,
                reason,
                from: from.as_deref(),
                suppressed,
            }
            .emit();
        }
    }

    pub(crate) fn report_backend_health_change(
        &mut self,
        id: BackendId,
        change: VerdictChange,
        core: &Core,
    ) {
        let Some((service, backend)) = core.backend(id) else {
            return;
        };
        if (change.from, change.to) == (Verdict::Down, Verdict::Up) {
            self.incidents.record_backend_up(service.id(), clock::now());
        }
        let failure = backend.failure();
        let service = service.name();
        let backend = backend.name();
        self.metrics
            .backend(id)
            .into_iter()
            .for_each(|counters| counters.count_transition(change.to));
        let from = change.from.as_str();
        match change.to {
            Verdict::Up => Event::BackendUp {
                service,
                backend,
                from,
            }
            .emit(),
            Verdict::Down => {
                let reason = failure.map(ToString::to_string);
                Event::BackendDown {
                    service,
                    backend,
                    from,
                    reason: reason.as_deref(),
                }
                .emit();
            }
            Verdict::Unknown => Event::BackendUnknown {
                service,
                backend,
                from,
            }
            .emit(),
        }
    }

    /// Records in the metrics how long an operator's override (such as a drain) that was set on
    /// another node took to arrive by gossip. Skipped while this node starts, because it then
    /// receives old overrides.
    pub(crate) fn measure_override_propagation(&self, entry: Override, core: &Core, node: &Node) {
        if entry.stamp.writer != member_id(&node.identity.name)
            && !entry.is_tombstone()
            && core.is_ready()
        {
            let age = wall_clock_unix_ms().saturating_sub(entry.stamp.milliseconds);
            self.metrics
                .counters
                .gossip_convergence
                .with([])
                .observe(age as f64 / 1000.0);
        }
    }

    pub(crate) fn report_vip_conflict(&mut self, id: VipId, by: Claimant, core: &Core) {
        let Some((vip, state)) = core.vip(id).map(|vip| (vip.name(), vip.state())) else {
            return;
        };
        let (source, by) = match by {
            // A MAC address that a member has advertised lately is no conflict. A reload has
            // removed the VIP from that member's configuration, and its guard is about to remove
            // the address.
            Claimant::Address(mac)
                if state != VipState::Active && self.incidents.was_member_mac(mac) =>
            {
                return;
            }
            Claimant::Address(mac) => {
                if !core.members().is_member_mac(id, mac) {
                    self.incidents.record_foreign_host(id, mac, clock::now());
                }
                ("arp", mac.to_string())
            }
            Claimant::Member(id) => {
                self.incidents.record_split_brain_after_pause(clock::now());
                let member = core.members().get(id);
                (
                    "advertisement",
                    member
                        .map(|member| member.name().to_owned())
                        .unwrap_or_default(),
                )
            }
        };
        self.metrics
            .counters
            .vip_conflicts
            .with([vip, source])
            .inc();
        if let Some(suppressed) = self
            .throttle
            .admit_log_line("conflict", source, clock::now())
        {
            Event::VipConflict {
                vip,
                source,
                by: &by,
                suppressed,
            }
            .emit();
        }
    }

    /// Reports backends that did not accept a connection, and clients that were not served.
    pub(crate) fn handle_proxy_report(&mut self, report: ProxyReport, core: &Core) {
        match report {
            // A missing route is a fault of this node, not of the backend. If it lasts, the health
            // checks report it.
            ProxyReport::ConnectFailed {
                reason: ConnectFailure::NoRoute,
                ..
            } => {}
            ProxyReport::ConnectFailed {
                backend,
                reason: ConnectFailure::NoPort,
                ..
            } => {
                let Some((service, backend)) = core.backend(backend) else {
                    return;
                };
                if let Some(suppressed) = self.throttle.admit_log_line("no_port", "", clock::now())
                {
                    Event::BackendNoLocalPort {
                        service: service.name(),
                        backend: backend.name(),
                        suppressed,
                    }
                    .emit();
                }
            }
            ProxyReport::ConnectFailed {
                backend, reason, ..
            } => {
                self.report_connect_failure(backend, reason.as_str(), core);
            }
            // A late connect is no failure. The proxy's counters show how often it happens.
            ProxyReport::ConnectOverdue { .. } | ProxyReport::ConnectSucceeded { .. } => {}
            ProxyReport::NoBackend { service } => {
                // Record the incident only if a backend passes its health checks. Otherwise the
                // failing checks are already reported as the problem.
                let passes = |backend: &Backend| {
                    backend.admin_state() == AdminState::Ready
                        && backend.verdict() == Verdict::Up
                        && !backend.fails_last_check_and_client_connects()
                };
                if core
                    .service(service)
                    .is_some_and(|service| service.backends().iter().any(passes))
                {
                    self.incidents.record_unserved_client(service, clock::now());
                }
                let Some(service) = core.service(service).map(Service::name) else {
                    return;
                };
                if let Some(suppressed) =
                    self.throttle.admit_log_line("no_backend", "", clock::now())
                {
                    Event::ServiceNoBackend {
                        service,
                        suppressed,
                    }
                    .emit();
                }
            }
            ProxyReport::Full {
                service: id,
                main_source,
            } => {
                let Some(service) = core.service(id).map(Service::name) else {
                    return;
                };
                if self
                    .throttle
                    .admit_log_line("full", "", clock::now())
                    .is_some()
                {
                    let source = main_source.map(|source| source.to_string());
                    Event::ServiceFull {
                        service,
                        source: source.as_deref(),
                    }
                    .emit();
                }
                self.incidents.record_top_client_at_limit(id, main_source);
            }
            ProxyReport::SourceLimit { service, source } => {
                let Some(service) = core.service(service).map(Service::name) else {
                    return;
                };
                if self
                    .throttle
                    .admit_log_line("source_limit", "", clock::now())
                    .is_some()
                {
                    Event::ServiceSourceLimit {
                        service,
                        source: &source.to_string(),
                    }
                    .emit();
                }
            }
        }
    }

    fn report_connect_failure(&mut self, id: BackendId, reason: &'static str, core: &Core) {
        let Some((service, backend)) = core.backend(id) else {
            return;
        };
        tracing::debug!(
            service = service.name(),
            backend = backend.name(),
            reason,
            "a connection to the backend has failed; the client is retried if it has attempts left"
        );
        // Ignore connections that began before the backend went into maintenance.
        if backend.admin_state() == AdminState::Maint {
            return;
        }
        if let Some(suppressed) = self
            .throttle
            .admit_log_line("connect", reason, clock::now())
        {
            let service = service.name();
            let backend = backend.name();
            Event::BackendConnectFailed {
                service,
                backend,
                reason,
                suppressed,
            }
            .emit();
        }
    }
}

/// The value of the metrics' label `channel` for a message between nodes. Messages from a node's
/// guard process count as advertisements.
fn channel_metric_label(channel: seal::Channel) -> &'static str {
    if channel == seal::Channel::Guard {
        seal::Channel::Advertisement.as_str()
    } else {
        channel.as_str()
    }
}
