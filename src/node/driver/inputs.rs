//! Inputs of the control loop: what arrives from other threads, processes and nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use tokio::sync::oneshot;

use super::Driver;
use super::upgrade::Reason;
use crate::background::inbox::Notification;
use crate::background::reload::{Checked, Method};
use crate::background::seed_names;
use crate::cluster::gossip_keys::Clocks;
use crate::cluster::state::Changes;
use crate::driver::overrides;
use crate::report::forecast::Situation;
use crate::report::snapshot::milliseconds_ahead;
use crate::services::pools::pools;
use crate::setup::validation::Valid;
use crate::{name_taken, start};
use chinthe_config::{self as config, ErrorReport, Forward};
use chinthe_core::{AdminState, CheckId, Core, Health, Input, MemberId, Service, Verdict, VipId};
use chinthe_health::{
    AgentReport, CommandFailure, HealthCheckFailure, HealthCheckResult, HealthReport, LookupResult,
};
use chinthe_peers::{Received, gossip};
use chinthe_privileged::forwarding::ForwarderReport;
use chinthe_privileged::guard::{Report, VipReport, clock};
use chinthe_proxy::{Listeners, Plan};
use chinthe_report::admin::{Operator, OverrideRequest, OverrideResult, ReloadResult, Reloaded};
use chinthe_report::telemetry::Event;
use chinthe_wire::seal;

/// The number of datagrams or reports that are handled before the loop turns to its other inputs.
const READ_LIMIT: usize = 256;

impl Driver {
    pub(super) fn read_guard(&mut self) {
        for _ in 0..READ_LIMIT {
            let reports = self.guard.receive();
            if reports.is_empty() {
                return;
            }
            let (mut inputs, mut announcements) = (Vec::new(), Vec::new());
            for report in reports {
                if changes_status(&report) {
                    self.status.mark_changed();
                }
                match report {
                    Report::Vip(vip, VipReport::Announced { failed, first }) => {
                        announcements.push((vip, failed, first));
                    }
                    Report::Vip(vip, VipReport::NotDraining) => self.draining.end(vip),
                    Report::NetworkChanged => self.handle_network_change(),
                    _ => {}
                }
                inputs.extend(self.guard.handle_report(report, &self.core, &self.metrics));
            }
            if !inputs.is_empty() {
                self.handle_all(inputs);
            }
            for (vip, failed, first) in announcements {
                self.handle_announcement(vip, failed, first);
            }
        }
    }

    /// `failed` counts the IPv4 and the IPv6 addresses that could not be announced.
    fn handle_announcement(&mut self, vip: VipId, failed: [u32; 2], completes_takeover: bool) {
        let Some(configured) = self.configured(vip) else {
            return;
        };
        let addresses = &configured.addresses;
        let ipv6 = addresses.iter().filter(|address| address.ip.is_ipv6()).count();
        for (kind, all, failed) in [("garp", addresses.len() - ipv6, failed[0]), ("na", ipv6, failed[1])] {
            let (name, counters) = (&configured.name, &self.metrics.counters);
            counters.vip_announcements.with([name, kind]).inc_by((all as u64).saturating_sub(failed.into()));
            counters.vip_announcement_errors.with([name]).inc_by(failed.into());
        }
        if completes_takeover {
            self.failovers.complete_takeover(vip, &self.core, &self.metrics, &self.proxy, clock::now());
        }
    }

    pub(super) fn read_peers(&mut self) {
        let recipients = self.peers.count();
        let (mut inputs, mut is_proven) = (Vec::new(), false);
        for _ in 0..READ_LIMIT {
            match self.peers.receive(clock::now()) {
                None => break,
                Some(Received::Input(channel, input)) => {
                    self.metrics.counters.peer_messages.with([metric_label(channel), "in"]).inc();
                    inputs.push(input);
                }
                Some(Received::Proven) => is_proven = true,
                Some(Received::Handshake) => {}
                Some(Received::Connections(from, message)) => {
                    self.metrics.counters.peer_messages.with(["connections", "in"]).inc();
                    self.forwarding.deliver(from, message);
                }
                Some(Received::Gossip(datagram, from)) => self.gossip.receive(datagram, from),
                Some(Received::Rejected(channel, reason, from)) => {
                    // Another cluster may send beacons on the same network.
                    if channel != seal::Channel::Beacon {
                        self.incidents.record_rejected(from, reason, clock::now());
                    }
                    self.report_rejected(channel, reason);
                }
            }
        }
        if !inputs.is_empty() {
            self.handle_all(inputs);
        }
        let has_new_peers = self.peers.count() != recipients;
        if has_new_peers {
            self.update_peers();
        }
        if has_new_peers || is_proven {
            self.introduce();
        }
    }

    fn report_rejected(&mut self, channel: seal::Channel, reason: seal::Reject) {
        let labels = [metric_label(channel), reason.as_str()];
        self.metrics.counters.peer_messages_rejected.with(labels).inc();
        // The first datagram of each new peer is rejected with this reason.
        if reason == seal::Reject::Unproven {
            return;
        }
        let (channel, reason) = (channel.as_str(), reason.as_str());
        if let Some(more) = self.throttle.admit((channel, reason), clock::now()) {
            Event::PeerRefused { channel, reason, more }.emit();
        }
    }

    pub(super) fn read_forwarder(&mut self) {
        let was_working = self.forwarding.is_working();
        for report in self.forwarding.receive() {
            match report {
                ForwarderReport::Send { to, message } => {
                    self.peers.send_connections(to, &message);
                    self.metrics.counters.peer_messages.with(["connections", "out"]).inc();
                }
                ForwarderReport::State(state) => {
                    self.forwarding.set_state(state);
                    self.count_other_connections();
                    self.status.mark_changed();
                }
            }
        }
        self.guard.update_forwarding(self.forwarding.has_rules());
        self.forwarding.update(&self.core, &self.config, clock::now());
        let closed = self.forwarding.take_replaced_listeners(clock::now());
        if !closed.is_empty() {
            let listeners = Listeners { opened: Vec::new(), closed };
            self.proxy.replan(Plan::new(&self.config.services), pools(&self.core, &self.config), listeners);
        }
        if let Some(input) = self.forwarding.take_transfers() {
            self.handle(input);
        }
        if let Some(is_working) =
            self.forwarding.is_working().filter(|_| self.forwarding.is_working() != was_working)
        {
            self.set_listening(Forward::Kernel, is_working);
        }
    }

    pub(super) fn read_inbox(&mut self) {
        for notification in self.inbox.take() {
            match notification {
                Notification::Health(HealthReport::Backend(result)) => self.handle_health_check(&result),
                Notification::Health(HealthReport::Agent(report)) => self.handle_agent(report),
                Notification::Health(HealthReport::Lookup(result)) => self.handle_lookup(result),
                Notification::Health(HealthReport::Command { check, outcome }) => {
                    self.handle_command_check(check, outcome);
                }
                Notification::Health(HealthReport::Notified { change, failure }) => {
                    self.handle_notified(&change, failure);
                }
                Notification::Proxy(report) => self.handle_proxy_report(report),
                Notification::Gossip(report) => self.handle_gossip(report),
                Notification::Seed { name, addresses } => {
                    self.expected_nodes.resolve(name, addresses.iter().map(SocketAddr::ip).collect());
                    if self.peers.add_configured(addresses) {
                        self.update_peers();
                    }
                }
                Notification::SetOverride { request, operator, answer, span } => {
                    // By reference: this may be the last handle of the parent, if the client has closed its connection.
                    let span = tracing::info_span!(parent: &span, "driver.said");
                    span.in_scope(|| self.set_override(&request, operator, answer));
                }
                Notification::BeginReload { is_signal: true, .. } if self.postpone_reload() => {}
                Notification::BeginReload { answer, .. } => {
                    let current = || (self.config.clone(), self.identity.clone());
                    // Fails if the background thread has ended.
                    let _ = answer.send(self.check_can_change().map(|()| current()));
                }
                Notification::TryNewDaemon(answer) => self.start_new_daemon(Reason::Trial(answer)),
                Notification::Reload { checked, by, answer } => self.reload(checked, by, answer),
                Notification::Upgrade { by, answer } => {
                    self.start_new_daemon(Reason::Replace { changed: None, by, answer });
                }
                Notification::ClusterReload(order) => self.carry_out_reload_order(order),
                Notification::Adopt(request, answer) => {
                    self.update_adoption();
                    self.adoption.begin(request, answer, &mut self.core, &self.config, clock::now());
                }
                Notification::CopyState(recipient) => {
                    // Fails if the client has closed its connection.
                    let _ = recipient.send(Situation {
                        core: self.core.clone(),
                        config: self.config.clone(),
                        identity: self.identity.clone(),
                        check_results: self.cluster.check_results().clone(),
                        now: clock::now(),
                    });
                }
                Notification::Terminate => self.begin_stop(None),
            }
        }
    }

    fn handle_health_check(&mut self, result: &HealthCheckResult) {
        let HealthCheckResult { backend: id, address, .. } = *result;
        let Some((service, backend)) = self.core.backend(id) else { return };
        // Ignore a stale result: the address of the backend has changed.
        if !backend.has_endpoint(address) {
            return;
        }
        let (service, backend) = (service.name(), backend.name());
        let outcome = result.outcome.as_ref().map_err(HealthCheckFailure::label);
        self.metrics.backend_checked(service, backend, outcome.copied());
        if let Err(reason) = &result.outcome {
            tracing::debug!(service, backend, %reason, "health check failed");
        }
        match &result.outcome {
            Err(HealthCheckFailure::Resources) => {
                self.incidents.record_shortage(clock::now());
                return;
            }
            Err(failure) => self.incidents.record_backend_failure(id, address, failure.clone()),
            Ok(_) => {}
        }
        self.handle(Input::HealthChecked { backend: id, address, success: result.outcome.is_ok() });
    }

    fn handle_agent(&mut self, report: AgentReport) {
        let AgentReport { backend: id, address, advice, reason } = report;
        let Some((service, backend)) = self.core.backend(id) else { return };
        if !backend.has_endpoint(Some(address)) {
            return;
        }
        if let Some(reason) = reason {
            let failure = HealthCheckFailure::Agent(reason);
            self.metrics.backend_checked(service.name(), backend.name(), Err(failure.label()));
            self.incidents.record_backend_failure(id, Some(address), failure);
        }
        self.handle(Input::Advised { backend: id, address, advice });
    }

    fn handle_lookup(&mut self, result: LookupResult) {
        let LookupResult { backend: id, name, addresses, failure, has_changed } = result;
        let Some((service, backend)) = self.core.backend(id) else { return };
        if has_changed {
            let (service, backend, name) = (service.name(), backend.name(), &name);
            if let Some(reason) = &failure {
                Event::BackendLookupFailed { service, backend, name, reason }.emit();
            } else {
                let addresses: Vec<String> =
                    addresses.iter().map(|found| found.address.to_string()).collect();
                Event::BackendResolved { service, backend, name, addresses: &addresses.join(" ") }.emit();
            }
        }
        self.incidents.record_lookup(id, failure);
        self.handle(Input::Resolved { backend: id, name, addresses });
        if has_changed {
            self.incidents.retain(&self.core);
            self.status.mark_changed();
        }
    }

    fn handle_command_check(&mut self, id: CheckId, outcome: Result<(), CommandFailure>) {
        let verdict = |core: &Core| core.checks().get(&id).map_or(Verdict::Unknown, Health::verdict);
        let from = verdict(&self.core);
        if outcome == Err(CommandFailure::Resources) {
            return self.incidents.record_shortage(clock::now());
        }
        if let Err(failure) = &outcome {
            self.incidents.record_check_failure(id, failure.clone());
        }
        let is_file =
            |check: &config::Check| matches!(check.kind, config::CheckKind::File(_)) && check.id == id;
        self.handle(match outcome {
            Ok(()) if self.config.checks.iter().any(is_file) => Input::FileChecked { check: id, number: 0 },
            Err(CommandFailure::Number(number)) => Input::FileChecked { check: id, number },
            _ => Input::CommandChecked { check: id, success: outcome.is_ok() },
        });
        let to = verdict(&self.core);
        let Some(check) = self.config.checks.iter().find(|check| check.id == id) else { return };
        if from == to {
            return;
        }
        self.status.mark_changed();
        let (check, from) = (&check.name, from.as_str());
        match outcome {
            Ok(()) => Event::CheckUp { check, from }.emit(),
            Err(failure) => Event::CheckDown { check, from, reason: &failure.to_string() }.emit(),
        }
    }

    /// The core needs the number of connections only if a hand-back waits for their end.
    pub(super) fn read_connections(&mut self) {
        if self.config.vips.iter().all(|vip| vip.preempt_when_connections_below.is_none()) {
            return;
        }
        for (service, counters) in self.proxy.counters().services {
            self.handle(Input::Connections { service, active: counters.active });
        }
    }

    fn handle_gossip(&mut self, report: gossip::Report) {
        match report {
            gossip::Report::Directory(directory) => {
                let (wall, now, ahead) = (wall_clock(), clock::now(), self.clocks_ahead());
                let clocks = Clocks { wall, now, ahead: &ahead };
                let changes = self.cluster.update(directory, &self.config, &self.digest, clocks);
                self.handle_changes(changes);
            }
            gossip::Report::NameTaken { address, younger } => {
                let (node, other) = (&self.identity.name, &address.to_string());
                Event::PeerNameTaken { node, address: other, younger }.emit();
                if younger {
                    self.begin_stop(Some(name_taken(address)));
                }
            }
            gossip::Report::Traffic { received, sent, bytes_received, bytes_sent } => {
                let counters = &self.metrics.counters;
                counters.peer_messages.with(["gossip", "in"]).inc_by(received);
                counters.peer_messages.with(["gossip", "out"]).inc_by(sent);
                counters.gossip_bytes.with(["in"]).inc_by(bytes_received);
                counters.gossip_bytes.with(["out"]).inc_by(bytes_sent);
            }
            gossip::Report::Rejected(reason) => self.report_rejected(seal::Channel::Gossip, reason),
            gossip::Report::Dropped { why, count } => {
                let labels = ["gossip", why.as_str()];
                self.metrics.counters.peer_messages_rejected.with(labels).inc_by(count);
                tracing::debug!(reason = why.as_str(), count, "gossip dropped something");
            }
            gossip::Report::Died { restarts } => Event::GossipDied { restarts }.emit(),
        }
    }

    /// How many milliseconds the wall clocks of the members are ahead of this node's.
    fn clocks_ahead(&self) -> BTreeMap<MemberId, i64> {
        let (wall, now) = (wall_clock(), clock::now());
        self.core.members().iter().map(|(id, member)| (id, milliseconds_ahead(member, wall, now))).collect()
    }

    fn handle_changes(&mut self, changes: Changes) {
        for address in changes.left {
            self.peers.remove(address);
        }
        if self.peers.add(changes.live) {
            self.update_peers();
        }
        self.reload_requests.send_replace(changes.reload_requests);
        if changes.status {
            self.status.mark_changed();
        }
        for input in changes.inputs {
            self.handle(input);
        }
    }

    fn set_override(
        &mut self,
        request: &OverrideRequest,
        operator: Operator,
        answer: oneshot::Sender<OverrideResult>,
    ) {
        // The client has given up, and was told that nothing has changed.
        if answer.is_closed() {
            return;
        }
        let now = clock::now();
        let outcome = overrides::apply(&mut self.core, &self.config, &self.identity, request, operator, now);
        self.carry_out_outputs();
        // The status comes before the answer, so that the client finds its change there.
        self.status.mark_changed();
        self.publish_status();
        let _ = answer.send(outcome);
    }

    /// Applies a configuration that was read again.
    fn reload(
        &mut self,
        checked: Result<Box<Checked>, ErrorReport>,
        by: String,
        answer: Option<oneshot::Sender<ReloadResult>>,
    ) {
        if answer.is_none() && self.postpone_reload() {
            return;
        }
        let outcome = match checked.and_then(|checked| self.check_can_change().map(|()| *checked)) {
            Ok(Checked { changed, method: Method::NewDaemon, .. }) => {
                return self.start_new_daemon(Reason::Replace { changed: Some(changed), by, answer });
            }
            Ok(Checked { valid, changed, method: Method::InPlace(listeners) }) => {
                Ok(self.apply_config(valid, changed, listeners))
            }
            Err(refused) => Err(refused),
        };
        self.report_reload(outcome, &by, answer);
    }

    pub(super) fn report_reload(
        &mut self,
        outcome: ReloadResult,
        by: &str,
        answer: Option<oneshot::Sender<ReloadResult>>,
    ) {
        self.metrics.reloaded(outcome.is_ok());
        self.incidents.reload_error =
            outcome.as_ref().err().map(|refused: &ErrorReport| refused.first_message().to_owned());
        match &outcome {
            Ok(reloaded) => {
                self.repeat_failed_notify();
                let changed =
                    if reloaded.changed.is_empty() { "nothing".into() } else { reloaded.changed.join(", ") };
                Event::ConfigReloaded { config: &reloaded.config, changed: &changed, by }.emit();
            }
            Err(refused) => Event::ConfigReloadFailed { error: refused.first_message(), by }.emit(),
        }
        // The status comes before the answer, so that the client finds its change there.
        self.status.mark_changed();
        self.publish_status();
        // Fails if the client has closed its connection. The log has the result.
        let _ = answer.map(|answer| answer.send(outcome));
    }

    fn apply_config(&mut self, valid: Valid, changed: Vec<String>, mut listeners: Listeners) -> Reloaded {
        let Valid { config, digest, files, secrets, certificate, interfaces, .. } = valid;
        self.launcher.keep_files(files);
        self.node_port.reload(&config.admin, self.identity.address, certificate);
        self.cluster.set_address(&config, &self.identity);
        self.guard.replace_secrets(&secrets, &mut self.core);
        let hex = config::hex(&digest);
        let reloaded = Reloaded { config: hex[..16].to_owned(), changed, ..Reloaded::default() };
        if config == self.config && reloaded.config == self.digest {
            return reloaded;
        }
        self.metrics = Arc::new(self.metrics.with_config(&config, &hex));
        let before = std::mem::replace(&mut self.config, config);
        self.digest.clone_from(&reloaded.config);
        self.health_checks.replace(&self.config.services, &self.config.checks);
        self.seed_names.send_replace(seed_names(&self.config));
        let settings = start::core_settings(&self.config, &self.identity, &digest);
        self.core.reload(settings, clock::now());
        self.apply_vips(&before, interfaces);
        self.incidents.retain(&self.core);
        let pools = pools(&self.core, &self.config);
        self.forwarding.delay_closing(&mut listeners.closed, &self.config, clock::now());
        self.proxy.replan(Plan::new(&self.config.services), pools, listeners);
        self.forwarding.set_services(&self.core, &self.config, &self.identity.name);
        // A service can have changed from one to the other. A forwarder that has just been started reports soon.
        self.set_listening(Forward::Proxy, self.workers.are_running());
        if let Some(is_working) = self.forwarding.is_working() {
            self.set_listening(Forward::Kernel, is_working);
        }
        // The health checks of new and changed backends have just started, also of those in maintenance.
        for backend in self.core.services().iter().flat_map(Service::backends) {
            if backend.admin() == AdminState::Maint {
                self.health_checks.pause(backend.id(), true);
            }
        }
        if self.peers.add_configured(start::known_addresses(&self.config)) {
            self.update_peers();
        }
        self.carry_out_outputs();
        let (wall, now, ahead) = (wall_clock(), clock::now(), self.clocks_ahead());
        let effects = self.cluster.reload(&self.config, &self.digest, Clocks { wall, now, ahead: &ahead });
        self.handle_changes(effects);
        reloaded
    }
}

/// False for the frequent reports of the guard. Only the core's reaction to them can change the status.
fn changes_status(report: &Report) -> bool {
    use VipReport::{Answered, Held, Neighbour, Probed};
    !matches!(
        report,
        Report::Waiting | Report::Vip(_, Held { .. } | Probed { .. } | Answered { .. } | Neighbour { .. })
    )
}

/// Milliseconds since the epoch.
pub(super) fn wall_clock() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// The metrics count a guard's messages with those of its daemon.
fn metric_label(channel: seal::Channel) -> &'static str {
    match channel {
        seal::Channel::Guard => seal::Channel::Advertisement.as_str(),
        seal::Channel::Advertisement
        | seal::Channel::Beacon
        | seal::Channel::Gossip
        | seal::Channel::Connections => channel.as_str(),
    }
}
