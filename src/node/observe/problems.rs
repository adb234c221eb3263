//! The search for problems, such as a dead member or a service without backends, in a snapshot of
//! the control loop's state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::snapshot::{Snapshot, role_mismatch_check_failure};
use super::traffic::TrafficWatch;
use crate::cluster::gossip_keys::{member_clock_offset_ms, wall_clock_unix_ms};
use crate::cluster::roster;
use chinthe_config::identity::{Host, ThisHost};
use chinthe_config::{self as config, CheckKind};
use chinthe_core::{
    AdminState, BLOCKED_INTERVALS, Backend, Cause, CommandFailure, Endpoint, Member, MemberState,
    Quorum, Reason, Service, Tracked, Verdict, VipInstance, VipState,
};
use chinthe_proxy::Counters;
use chinthe_report::status::{
    BackendName, Checked, Excerpt, InterfaceFault, Problem, ProblemKind, Subject, SubjectKind,
    Unusable, WrongEntry,
};
use chinthe_wire::member_id;

/// The longest time after its start for which the status reports the node as starting, even if a
/// VIP still has no holder.
const START_TIME: Duration = Duration::from_secs(10);

/// Extra time for which a starting node waits for the problem `MemberMissing` to appear, beyond
/// that problem's delay. It covers the time between the node's start and its first status.
const MARGIN: Duration = Duration::from_secs(1);

/// Whether the node has run long enough to judge the cluster's health. Until then the status says
/// that the node is starting.
pub(crate) fn can_judge_cluster_health(snapshot: &Snapshot) -> bool {
    let Snapshot { core, now, .. } = snapshot;
    let since_start = now.since(snapshot.started_at);
    // An expected node is reported as missing only after a delay. Until then the status must not
    // look healthy.
    let knows_members = snapshot.missing_nodes().is_empty()
        || since_start > ProblemKind::MemberMissing.delay() + MARGIN;
    let has_holders = core
        .vips()
        .iter()
        .all(|vip| core.holder(vip.id(), *now).is_some());
    snapshot.is_ready() && knows_members && has_holders || since_start >= START_TIME
}

/// All problems that this node sees, the most urgent first.
pub(crate) fn find_problems(
    snapshot: &Snapshot,
    traffic: &TrafficWatch,
    counters: &Counters,
) -> Vec<Problem> {
    let config = &snapshot.node.config;
    let mut search = ProblemSearch {
        snapshot,
        traffic,
        counters,
        found: snapshot.problems.clone(),
    };
    search.find_node_problems();
    search.find_member_problems();
    search.find_redundancy_problems();
    search.find_unknown_node_names();
    config
        .checks
        .iter()
        .for_each(|check| search.find_check_problems(check));
    config
        .vips
        .iter()
        .for_each(|vip| search.find_vip_problems(vip));
    config
        .services
        .iter()
        .for_each(|service| search.find_service_problems(service));
    search.find_vip_addresses_without_listener();
    search.found.sort_by_key(Problem::kind);
    search.found
}

struct ProblemSearch<'a> {
    snapshot: &'a Snapshot,
    traffic: &'a TrafficWatch,
    counters: &'a Counters,
    found: Vec<Problem>,
}

impl ProblemSearch<'_> {
    fn find_node_problems(&mut self) {
        let Self {
            snapshot, found, ..
        } = self;
        let config = &snapshot.node.config;
        let peer_at = |address| roster::peer_at_address(snapshot.core.roster(), address);
        found.extend(
            snapshot
                .incidents
                .node_problems(peer_at, self.traffic, snapshot.now),
        );
        for peer in snapshot.missing_nodes() {
            let missing = Problem::MemberMissing { peer };
            // A node whose messages are refused is logged only with that reason.
            let is_explained = found.iter().any(|cause| {
                cause.kind() == ProblemKind::PeerRefused
                    && cause.explains(&missing, &[], |_, _| false)
            });
            if !is_explained {
                found.push(missing);
            }
        }
        if is_near_limit(self.counters.proxied(), self.counters.connections_limit) {
            found.push(Problem::LimitNear { service: None });
        }
        if !snapshot.is_ready() {
            let unmet = snapshot
                .readiness_conditions()
                .into_iter()
                .filter(|_| !snapshot.is_stopping)
                .filter_map(|(name, met)| (!met).then_some(name));
            found.push(Problem::NodeNotReady {
                unmet: unmet.collect(),
            });
        }
        if let Some(majority) = snapshot
            .majority_status()
            .filter(|majority| majority.present < majority.needed)
        {
            found.push(Problem::NoMajority {
                cluster: config.cluster.name.clone(),
                majority,
            });
        }
        if let [used, others @ ..] = &snapshot.secret_ids[..]
            && !others.is_empty()
        {
            found.push(Problem::SecretRotating {
                used: *used,
                others: others.into(),
            });
        }
        let name = &snapshot.node.identity.name;
        if snapshot
            .core
            .quorum()
            .is_some_and(|quorum| !quorum.voters().contains(member_id(name)))
        {
            found.push(Problem::VotersDiffer {
                member: name.clone(),
                is_listed: false,
            });
        }
    }

    fn find_member_problems(&mut self) {
        let Snapshot {
            core, node, now, ..
        } = self.snapshot;
        let own_name = &node.identity.name;
        let only_multicast = |member: &str, sender: &str| Problem::OneWayTraffic {
            member: member.into(),
            sender: Some(sender.into()),
        };
        let senders = core.members().received_only_by_multicast(*now);
        self.found
            .extend(senders.map(|(_, sender)| only_multicast(own_name, sender.name())));
        let mut expected: Vec<_> = core.roster().nodes_expected_to_run().collect();
        expected.sort_by_key(|record| &record.name);
        for record in expected {
            let member = record.name.clone();
            if record.has_stopped() {
                self.found.push(Problem::NodeStopped { member });
            } else if record.is_dead() {
                self.found.push(Problem::MemberLost {
                    member,
                    is_named: record.is_named,
                });
            }
        }
        let mut members = core.members().iter().collect::<Vec<_>>();
        members.sort_by_key(|(_, other)| other.name());
        for (_, other) in members {
            let member = || other.name().to_owned();
            match other.state(*now) {
                MemberState::Dead | MemberState::Left => {}
                // A suspect member is treated like a live one, because a few lost packets are
                // enough to make it suspect.
                MemberState::Alive | MemberState::Suspect => {
                    let address = other.address();
                    let configured = node
                        .config
                        .cluster
                        .nodes
                        .get(other.name())
                        .filter(|configured| **configured != address);
                    let has_other_config =
                        config::hex(&other.advertisement().config) != node.digest;
                    let limit = other
                        .advertisement()
                        .interval
                        .max(core.advertisement_interval())
                        * BLOCKED_INTERVALS;
                    let last_receipt = other.last_receipt_from(member_id(&node.identity.name));
                    let is_deaf =
                        last_receipt.is_none_or(|at| other.advertised_at().since(at) > limit);
                    let misses_unicast = other
                        .advertisement()
                        .lacks_unicast_from(member_id(own_name));
                    let ahead = member_clock_offset_ms(other, wall_clock_unix_ms(), *now);
                    let found = &mut self.found;
                    if let Some(&configured) = configured {
                        found.push(Problem::NodeEntryWrong {
                            name: member(),
                            entry: WrongEntry::Address {
                                address,
                                configured,
                            },
                        });
                    }
                    if has_other_config {
                        found.push(Problem::ConfigurationDiffers {
                            member: member(),
                            address,
                            older: node_with_older_config(core, own_name, other.name()),
                        });
                    }
                    if is_deaf {
                        found.push(Problem::OneWayTraffic {
                            member: member(),
                            sender: None,
                        });
                    }
                    if misses_unicast {
                        found.push(only_multicast(other.name(), own_name));
                    }
                    let clock_difference = Duration::from_millis(ahead.unsigned_abs());
                    found.extend(Problem::of_clock(other.name(), clock_difference));
                    if let Some(quorum) = core.quorum() {
                        found.extend(voter_problem(quorum, other));
                    }
                }
            }
        }
    }

    /// Reports reduced redundancy: the VIPs that would not survive the failure of one more node,
    /// and the nodes and backends that an operator has taken out of service.
    fn find_redundancy_problems(&mut self) {
        let Self {
            snapshot, found, ..
        } = self;
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (vip, missing) in snapshot.vips_without_spare_node() {
            groups.entry(missing).or_default().push(vip);
        }
        for (missing, vips) in groups {
            let vips = vips.into_iter().collect();
            found.push(if missing.plan.is_some() {
                Problem::NoSparePlanned { vips, missing }
            } else {
                Problem::NoSpare { vips, missing }
            });
        }

        let mut drained = Vec::new();
        for node in snapshot.drained_nodes() {
            drained.push(SubjectKind::Member.named(&node));
        }
        for service in snapshot.core.services() {
            let backends = service
                .backends()
                .iter()
                .filter(|backend| backend.admin_state() != AdminState::Ready);
            for backend in backends {
                drained.push(Subject::from(&BackendName::from((service, backend))));
            }
        }
        if !drained.is_empty() {
            found.push(Problem::Drained {
                targets: drained.into_iter().collect(),
            });
        }
    }

    /// Finds node names in per-node options, such as `priority`, that no node has. If the option
    /// also omits a member, the name is probably a typing error. Nothing is reported while a node
    /// is missing, because the name may be that node's.
    fn find_unknown_node_names(&mut self) {
        let Snapshot { core, node, .. } = self.snapshot;
        let cluster = &node.config.cluster;
        if !self.snapshot.missing_nodes().is_empty() {
            return;
        }
        let others = core
            .roster()
            .nodes_expected_to_run()
            .map(|record| &*record.name);
        let members = others.chain([&*node.identity.name]).collect::<Vec<_>>();
        let mut unknown = BTreeMap::new();
        let mut search = |option: &dyn Fn() -> String, names: Vec<&String>| {
            if members
                .iter()
                .any(|member| names.iter().all(|name| name != member))
            {
                for name in names {
                    if core.roster().names().all(|known| known != name)
                        && !members.contains(&&**name)
                    {
                        unknown.entry(name.clone()).or_insert_with(option);
                    }
                }
            }
        };
        search(
            &|| "`cluster.witness`".into(),
            cluster.witness.iter().collect(),
        );
        for vip in &node.config.vips {
            for (option, names) in [
                ("priority", vip.priority.nodes.keys().collect()),
                ("interface", vip.interface.nodes.keys().collect()),
                ("preempt", vip.preempt.nodes.keys().collect()),
                ("preempt_delay", vip.preempt_delay.nodes.keys().collect()),
            ] {
                search(&|| format!("`{option}` of `{}`", vip.name), names);
            }
        }
        self.found.extend(
            unknown
                .into_iter()
                .map(|(name, option)| Problem::NodeEntryWrong {
                    name,
                    entry: WrongEntry::Name { option },
                }),
        );
    }

    fn find_check_problems(&mut self, check: &config::Check) {
        let Snapshot {
            core,
            cluster,
            node,
            now,
            ..
        } = self.snapshot;
        let result = core.check_result(check.id);
        let passing = cluster
            .others
            .check_results
            .iter()
            .filter(|(member, results)| {
                let result = results.get(&check.id);
                result.is_some_and(|result| result.verdict == Verdict::Up)
                    && core.is_node_running(**member, *now)
            });
        let passing: Vec<_> = passing.map(|(member, _)| *member).collect();
        let passes_elsewhere = check.passes_on_one && !passing.is_empty();
        // The operator may stop the programs of a drained node.
        let is_drained =
            core.overrides().node_state(&node.identity.name, *now) != AdminState::Ready;
        if result.verdict != Verdict::Down
            || is_drained
            || node.config.is_harmless_failure(check.id, result.number)
        {
            return;
        }
        let failure = core
            .checks()
            .get(&check.id)
            .and_then(|health| health.failure().cloned());
        if passes_elsewhere {
            // With a check that only connects, a closed port is the usual sign of the other role.
            if let (CheckKind::Server(server), Some(CommandFailure::Server(failure))) =
                (&check.kind, failure)
                && !matches!(server.kind, config::HealthCheckKind::Connect)
                && !failure.is_unexpected_reply()
            {
                self.found.push(Problem::ReplicaSilent {
                    check: check.name.clone(),
                    failure: *failure,
                });
            }
            return;
        }
        let is_refused = matches!(&failure, Some(CommandFailure::Server(failure)) if **failure == chinthe_core::CheckFailure::Refused);
        let is_only_at_vip = check
            .local_port()
            .is_some_and(|port| core.path_checks().listens_only_at_vip(port));
        let checked = match &check.kind {
            CheckKind::Command(_) => Checked::Command,
            CheckKind::Server(_) if is_refused && is_only_at_vip => Checked::ProgramAtVip,
            CheckKind::Server(_) => Checked::Server,
            CheckKind::Process(name) => Checked::Process(name.clone()),
            CheckKind::Interface(name) => Checked::Interface(name.clone()),
            CheckKind::File(_) => Checked::File,
        };
        let tracks = |vip: &&config::Vip| {
            let mut track = vip.track.iter();
            track.any(|track| track.what == Tracked::Check(check.id))
        };
        let tracking = node.config.vips.iter().filter(tracks);
        let mut holders = tracking.filter_map(|vip| core.holder(vip.id, *now));
        self.found.push(Problem::CheckFails {
            check: check.name.clone(),
            checked,
            failure,
            passes_only_on_holder: holders.any(|holder| passing == [holder]),
        });
    }

    fn find_vip_problems(&mut self, configured: &config::Vip) {
        let Snapshot {
            core,
            incidents,
            node,
            vips,
            ..
        } = self.snapshot;
        let id = configured.id;
        let now = self.snapshot.now;
        let Some((own, facts)) = core.vip(id).zip(vips.get(&id)) else {
            return;
        };
        let vip = || configured.name.clone();
        let interface = || {
            configured
                .interface
                .on(&node.identity.name)
                .cloned()
                .unwrap_or_default()
        };
        let foreign_host = incidents
            .conflicting_host_mac(id, now)
            .filter(|mac| !core.members().is_member_mac(id, *mac));
        let ineligibility = core.ineligibility(id);
        let fault = if core.lacks_ip_version(id) {
            Some(InterfaceFault::Partial)
        } else {
            ineligibility.and_then(interface_fault)
        };
        let is_alone = core.members().alive_or_suspect(now).next().is_none();
        self.found
            .extend(self.no_holder_or_split_brain_problem(configured));
        let found = &mut self.found;
        if own.state() == VipState::Active
            && let Some(&address) = own.added_addresses().first()
        {
            found.push(Problem::AddressPending {
                vip: vip(),
                address,
            });
        }
        if let Some(mac) = foreign_host {
            found.push(Problem::VipUsedElsewhere { vip: vip(), mac });
        }
        if let Some(fault) = fault {
            found.push(Problem::InterfaceUnusable {
                vip: vip(),
                interface: interface(),
                fault,
            });
        }
        if let Some(address) = facts.foreign_address.clone() {
            found.push(Problem::VipAddressAdded {
                vip: vip(),
                address,
            });
        }
        if !facts.knows_subnet {
            found.push(Problem::SubnetUnknown {
                vip: vip(),
                interface: interface(),
            });
        }
        if ineligibility == Some(Cause::ClientsUnreachable) {
            found.push(Problem::ClientsUnreachable {
                vip: vip(),
                interface: interface(),
                is_alone,
            });
        }
        self.find_delayed_failbacks(own);
    }

    /// The problem to report if a VIP has no holder, or has several (split brain). `None` if it has
    /// exactly one.
    fn no_holder_or_split_brain_problem(&self, configured: &config::Vip) -> Option<Problem> {
        let Snapshot { core, now, .. } = self.snapshot;
        let id = configured.id;
        let Some(holder) = core.holder(id, *now) else {
            let candidates = self.snapshot.candidates(configured);
            let is_address_answered = candidates.iter().any(|candidate| {
                candidate.eligible
                    && matches!(
                        core.placement_reason(id, member_id(&candidate.node), *now),
                        Some((Reason::AddressAnswered, _))
                    )
            });
            let reasons = candidates
                .into_iter()
                .filter_map(|candidate| Some((candidate.node, candidate.explanation?.reason)));
            return Some(Problem::VipWithoutHolder {
                vip: configured.name.clone(),
                reasons: reasons.collect(),
                is_address_answered,
            });
        };
        let others = core
            .members()
            .holders_and_candidates(id, *now)
            .filter(|other| other.vip.state == VipState::Active);
        let holders: BTreeSet<_> = others.map(|other| other.id).chain([holder]).collect();
        (holders.len() > 1).then(|| Problem::VipConflict {
            vip: configured.name.clone(),
            holders: holders
                .into_iter()
                .map(|holder| self.snapshot.member_name(holder))
                .collect(),
        })
    }

    /// Reports each member whose failback of the VIP is delayed because it has lost the VIP
    /// repeatedly.
    fn find_delayed_failbacks(&mut self, vip: &VipInstance) {
        let Snapshot { core, now, .. } = self.snapshot;
        for (id, _) in core.nodes_in_back_off(vip.id(), *now) {
            if let Some(member) = core.members().get(id) {
                self.found.push(Problem::FailbackDelayed {
                    vip: vip.name().into(),
                    member: member.name().into(),
                });
            }
        }
    }

    fn find_service_problems(&mut self, configured: &config::Service) {
        let Snapshot {
            core,
            incidents,
            now,
            ..
        } = self.snapshot;
        let Some(service) = core.service(configured.id) else {
            return;
        };
        let backends = || {
            configured
                .backends
                .iter()
                .filter_map(|backend| Some((backend, core.backend(backend.id)?.1)))
        };
        if service
            .backends()
            .iter()
            .any(|backend| backend.lookup_failure().is_some())
        {
            let failures = backends().filter_map(|(configured, backend)| {
                let reason = backend.lookup_failure()?;
                (backend.admin_state() == AdminState::Ready).then(|| Problem::LookupFails {
                    backend: (service, backend).into(),
                    name: configured.address.to_string(),
                    reason: reason.into(),
                })
            });
            self.found.extend(failures);
        }
        if service.backends().iter().any(Backend::has_dns_name) {
            for (configured, backend) in backends() {
                self.find_down_backend_addresses(service, configured, backend);
            }
        }
        let mut has_backend_elsewhere = false;
        if service
            .backends()
            .iter()
            .any(|backend| backend.verdict() == Verdict::Down)
        {
            for (configured, backend) in backends() {
                has_backend_elsewhere |= self.find_down_backend(service, configured, backend);
            }
        }
        // A node that waits beside a replica is meant to have no backend, so the rest doesn't apply.
        if has_backend_elsewhere && !self.serves_vip_that_needs_primary(configured) {
            return;
        }

        // On a node without clients, no connection could show that a backend accepts them again.
        let gets_clients = self.gets_clients_of_service(configured);
        // The proxy also turns clients away if backends pass their checks but refuse connections.
        if self.lacks_working_backend(service, gets_clients)
            || incidents.has_recent_unserved_client(service.id(), *now)
            || self.are_backends_still_full(service) && gets_clients
        {
            let reasons = backends().map(|(configured, backend)| {
                (
                    configured.name.clone(),
                    self.why_unusable(configured, backend),
                )
            });
            self.found.push(Problem::ServiceWithoutBackend {
                service: configured.name.clone(),
                backends: reasons.collect(),
                is_silent: false,
            });
        }

        self.find_unknown_listen_address(configured);
        // The clients that wait for a source port may fill the service's limit.
        if self.find_source_port_shortages(service) {
            self.found
                .retain(|problem| !is_connection_limit_problem(configured, problem));
        } else {
            self.find_near_connection_limit(configured);
        }
        self.find_silent_backends(service);
        if gets_clients {
            self.find_refusing_backends(service);
        }
    }

    /// Reports each backend that passes its health checks, but keeps refusing the connections of
    /// clients.
    fn find_refusing_backends(&mut self, service: &Service) {
        for backend in service.backends() {
            if backend.admin_state() != AdminState::Ready {
                continue;
            }
            let refusing = backend.endpoints().iter().filter(|endpoint| {
                endpoint.verdict() == Verdict::Up
                    && endpoint.keeps_refusing_clients(backend.settings(), self.snapshot.now)
            });
            let addresses = refusing.filter_map(Endpoint::address).collect();
            self.add_backend_refusal_problems(service, backend, addresses, false);
        }
    }

    /// Reports the `addresses` of a backend that serve no client: one problem for each, or a single
    /// one if they are all of the backend's addresses. With `is_silent` they accept connections but
    /// don't reply; otherwise they refuse them.
    fn add_backend_refusal_problems(
        &mut self,
        service: &Service,
        backend: &Backend,
        addresses: Vec<SocketAddr>,
        is_silent: bool,
    ) {
        let problem = |only_at| Problem::BackendRefuses {
            backend: (service, backend).into(),
            only_at,
            is_silent,
        };
        if addresses.len() == backend.endpoints().len() {
            self.found.push(problem(None));
        } else {
            self.found
                .extend(addresses.into_iter().map(Some).map(problem));
        }
    }

    /// Reports each backend for which the proxy lacks source ports. Returns whether there is one.
    fn find_source_port_shortages(&mut self, service: &Service) -> bool {
        let before = self.found.len();
        for backend in service.backends() {
            if self
                .traffic
                .lacks_source_ports(backend.id(), self.snapshot.now)
            {
                self.found.push(Problem::FewSourcePorts {
                    backend: (service, backend).into(),
                    vip: None,
                });
            }
        }
        self.found.len() > before
    }

    fn find_vip_addresses_without_listener(&mut self) {
        let config = &self.snapshot.node.config;
        for vip in &config.vips {
            if let Some(&address) = vip.addresses_without_listener(&config.services).first()
                // The configuration of a witness has no services.
                && !config.services.is_empty()
            {
                self.found.push(Problem::ListenAddressUnknown {
                    vip: vip.name.clone(),
                    address,
                });
            }
        }
    }

    /// Reports a service none of whose `listen` addresses belongs to a VIP or a node, although a
    /// VIP tracks the service or has no other use. The proxy can bind any address, so a typing
    /// error would go unnoticed.
    fn find_unknown_listen_address(&mut self, service: &config::Service) {
        let config = &self.snapshot.node.config;
        let is_meant = |vip: &config::Vip| {
            let is_tracked = vip
                .track
                .iter()
                .any(|track| track.what == Tracked::Service(service.id));
            is_tracked
                || vip.services.is_empty() && vip.local_ports.is_empty() && vip.track.is_empty()
        };
        let exists =
            |at: &SocketAddr| config.knows_listen_address(at.ip()) || ThisHost.is_local(at.ip());
        if let Some(&address) = service.listen.first()
            && !service.listen.iter().any(exists)
            && config.vips.iter().any(is_meant)
        {
            self.found.push(Problem::ListenerMissing {
                service: service.name.clone(),
                failure: config::Failure::new(
                    format!(
                        "it listens at {address}, which is neither a VIP nor an address of the node"
                    ),
                    "check `listen` for a typing error",
                ),
            });
        }
    }

    /// Reports a service that uses more than 80 % of its `max_connections`, unless it is already
    /// reported as having reached a connection limit.
    fn find_near_connection_limit(&mut self, service: &config::Service) {
        let counted = self.counters.services.get(&service.id);
        let own_limit = service.max_connections.unwrap_or(0) as u64;
        if counted.is_some_and(|counted| is_near_limit(counted.active, own_limit))
            && !self
                .found
                .iter()
                .any(|problem| is_connection_limit_problem(service, problem))
        {
            self.found.push(Problem::LimitNear {
                service: Some(service.name.clone()),
            });
        }
    }

    /// Whether none of the backends to which the service sends new clients works. A healthy backup
    /// backend counts only once the service uses it. `gets_clients` is whether this node gets
    /// clients of the service; only then do refused connections count.
    ///
    /// A backend whose checks keep failing doesn't work, even if it is not down yet: that takes 8 s on
    /// a dead machine with the default options, and minutes with a long interval. One failed check is
    /// not enough, because a reload of the firewall drops packets for a moment.
    fn lacks_working_backend(&self, service: &Service, gets_clients: bool) -> bool {
        let works = |backend: &Backend| {
            let refuses = gets_clients && backend.keeps_refusing_clients(self.snapshot.now);
            backend.weight() > 0
                && !backend.awaits_first_health_check()
                && !backend.fails_last_check_and_client_connects()
                && !refuses
        };
        let is_healthy = service.is_healthy();
        // The pool of a large service takes long to build, and a node at rest needs none.
        if is_healthy == Some(true) && service.backends().iter().all(works) {
            return false;
        }
        let pool = self.snapshot.core.pool(service.id()).unwrap_or_default();
        // Until the first result of a new backend, an outage neither begins nor ends.
        if pool.has_unchecked && is_healthy != Some(false) {
            return false;
        }
        let in_use = pool.backends_in_use();
        let mut backends = service.backends().iter();
        !backends.any(|backend| in_use.contains(&backend.id()) && works(backend))
    }

    /// Whether the service has turned a client away, and its backends have been at their connection
    /// limits ever since. The problem then stays reported: the next client of a quiet service may
    /// come much later, but would fail, too.
    fn are_backends_still_full(&self, service: &Service) -> bool {
        let Snapshot {
            core, incidents, ..
        } = self.snapshot;
        let Some(turned_away_at) = incidents.last_unserved_client_at(service.id()) else {
            return false;
        };
        let was_full = |backend: &Backend| self.traffic.full_backends.contains_key(&backend.id());
        // The pool of a large service takes long to build.
        if !service.backends().iter().any(was_full) {
            return false;
        }
        let pool = core.pool(service.id()).unwrap_or_default();
        pool.is_full(|endpoint| {
            self.traffic
                .is_at_connection_limit_since(endpoint, turned_away_at)
        })
    }

    /// Reports each backend that leaves connections without a reply, and the service too if all its
    /// backends in use do that.
    fn find_silent_backends(&mut self, service: &Service) {
        let mut has_silent = false;
        for backend in service.backends() {
            let addresses = backend.endpoints().iter().filter_map(Endpoint::address);
            let silent: Vec<_> = addresses
                .filter(|address| {
                    self.traffic
                        .is_endpoint_unresponsive((*address, backend.id()).into())
                })
                .collect();
            has_silent |= !silent.is_empty();
            self.add_backend_refusal_problems(service, backend, silent, true);
        }
        if !has_silent {
            return;
        }
        let pool = self.snapshot.core.pool(service.id()).unwrap_or_default();
        let mut in_use = pool.endpoints_in_use().into_iter();
        if in_use.all(|endpoint| self.traffic.is_endpoint_unresponsive(endpoint)) {
            self.found.push(Problem::ServiceWithoutBackend {
                service: service.name().into(),
                backends: Excerpt::default(),
                is_silent: true,
            });
        }
    }

    /// Reports the backend if it is down, and returns false. Returns true and reports nothing if
    /// the failure is expected: the backend's check is meant to pass on only one node
    /// (`passes_on`), and passes on another one.
    fn find_down_backend(
        &mut self,
        service: &Service,
        configured: &config::Backend,
        backend: &Backend,
    ) -> bool {
        if backend.verdict() != Verdict::Down {
            return false;
        }
        let is_reached_elsewhere = self
            .snapshot
            .backend_health_views(backend)
            .count(Verdict::Up)
            > 0;
        let belongs_elsewhere = configured.check.passes_on_one && is_reached_elsewhere;
        if backend.admin_state() == AdminState::Ready && !belongs_elsewhere {
            let name = (service, backend).into();
            self.found
                .push(match role_mismatch_check_failure(configured, backend) {
                    Some(failure) if service.backends().iter().any(Backend::is_usable) => {
                        Problem::BackendUnavailable {
                            backend: name,
                            failure: failure.clone(),
                        }
                    }
                    role => Problem::BackendDown {
                        backend: name,
                        address: configured.address.to_string(),
                        failure: backend.failure().cloned(),
                        is_reached_elsewhere,
                        has_other_role: role.is_some(),
                        only_at: None,
                    },
                });
        }
        belongs_elsewhere
    }

    /// For a backend with a host name that is still up as a whole, reports each resolved address
    /// that fails its health checks.
    fn find_down_backend_addresses(
        &mut self,
        service: &Service,
        configured: &config::Backend,
        backend: &Backend,
    ) {
        for (address, failure) in backend.failed_addresses() {
            if backend.admin_state() == AdminState::Ready
                && !configured.check.shows_other_role(failure)
            {
                self.found.push(Problem::BackendDown {
                    backend: (service, backend).into(),
                    address: address.to_string(),
                    failure: Some(failure.clone()),
                    is_reached_elsewhere: false,
                    has_other_role: false,
                    only_at: Some(address),
                });
            }
        }
    }

    fn gets_clients_of_vip(&self, vip: &config::Vip) -> bool {
        let instance = self.snapshot.core.vip(vip.id);
        instance.is_some_and(VipInstance::gets_clients)
    }

    fn gets_clients_of_service(&self, service: &config::Service) -> bool {
        let config = &self.snapshot.node.config;
        config.gets_clients(service.id, |vip| self.gets_clients_of_vip(vip))
    }

    /// Whether this node serves a VIP that is meant to be on the node with the service's primary,
    /// such as a database primary. These are the VIPs that track the service, or if there are none,
    /// the VIPs at which it listens. Tracking goes first because a wildcard in `listen` also covers
    /// the VIPs of the replicas.
    fn serves_vip_that_needs_primary(&self, service: &config::Service) -> bool {
        let config = &self.snapshot.node.config;
        let tracked = Tracked::Service(service.id);
        let tracks = |vip: &&config::Vip| vip.track.iter().any(|track| track.what == tracked);
        let mut tracking = config.vips.iter().filter(tracks).peekable();
        if tracking.peek().is_some() {
            tracking.any(|vip| self.gets_clients_of_vip(vip))
        } else {
            config
                .vips_of(service.id)
                .any(|vip| self.gets_clients_of_vip(vip))
        }
    }

    fn why_unusable(&self, configured: &config::Backend, backend: &Backend) -> Unusable {
        let has_refused =
            |endpoint: &Endpoint| endpoint.has_recent_failed_connect(self.snapshot.now);
        match (backend.admin_state(), backend.verdict()) {
            (AdminState::Drain, _) => Unusable::Drained,
            (AdminState::Maint, _) => Unusable::Maintenance,
            (_, Verdict::Down) => Unusable::Down,
            (_, Verdict::Unknown) => Unusable::Unchecked,
            _ if backend.weight() == 0 => Unusable::ZeroWeight,
            _ if backend.is_drained_by_agent() && configured.check.agent.is_some() => {
                Unusable::DrainedByAgent
            }
            _ if backend.is_drained_by_agent() => Unusable::DrainedByCheck,
            _ if backend.last_checks_failed() && backend.settings().has_no_check => {
                Unusable::Refuses
            }
            _ if backend.last_checks_failed() => Unusable::FailedCheck,
            _ if self.traffic.full_backends.contains_key(&backend.id()) => Unusable::Full,
            _ if backend.endpoints().iter().any(has_refused) => Unusable::Refuses,
            _ => Unusable::NotTried,
        }
    }
}

/// Whether the problem says that the service has reached a connection limit.
fn is_connection_limit_problem(service: &config::Service, problem: &Problem) -> bool {
    matches!(problem, Problem::ConnectionLimit { service: name, .. } if *name == service.name)
}

/// Whether `active` connections exceed 80 % of `limit`, which is also the threshold of the alerts.
/// A `limit` of 0 means no limit.
fn is_near_limit(active: u64, limit: u64) -> bool {
    limit > 0 && active * 5 > limit * 4
}

/// The problem to report if the running member `other` can't vote for this node: it is not in the
/// list of voters, has an incompatible list, or may not vote yet after its start.
fn voter_problem(quorum: &Quorum, other: &Member) -> Option<Problem> {
    let member = other.name().to_owned();
    if !quorum.voters().contains(member_id(&member)) {
        Some(Problem::VotersDiffer {
            member,
            is_listed: false,
        })
    } else if other.voters().ids().is_empty() {
        // The member has `quorum = "none"`, which shows as another configuration.
        None
    } else if !quorum.voters().differs_by_at_most_one_node(other.voters()) {
        Some(Problem::VotersDiffer {
            member,
            is_listed: true,
        })
    } else {
        (!other.advertisement().can_vote).then_some(Problem::VoterStarting { member })
    }
}

fn interface_fault(ineligibility: Cause) -> Option<InterfaceFault> {
    match ineligibility {
        Cause::LinkDown => Some(InterfaceFault::Down),
        Cause::WithoutAddress => Some(InterfaceFault::WithoutAddress),
        Cause::AddressRefused => Some(InterfaceFault::AddressRefused),
        _ => None,
    }
}

/// Which of two nodes has the older configuration file; `None` if that is unknown.
fn node_with_older_config(core: &chinthe_core::Core, one: &str, other: &str) -> Option<String> {
    if core.has_older_config(member_id(one), member_id(other)) {
        Some(one.to_owned())
    } else if core.has_older_config(member_id(other), member_id(one)) {
        Some(other.to_owned())
    } else {
        None
    }
}

#[cfg(test)]
mod tests;
