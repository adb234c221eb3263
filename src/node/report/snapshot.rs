//! A copy of the driver's state, and the status that other threads build from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use strum::VariantArray;

use crate::cluster::connections::Connections;
use crate::cluster::state::ClusterState;
use crate::report::explanation::Explainer;
use crate::report::incidents::Incidents;
use crate::services::paths;
use crate::setup::Node;
use chinthe_config::{self as config, Forward, Identity, Transport};
use chinthe_core::{
    AdminState, Backend, Contribution, Core, Mac, MemberId, MemberState, OverrideTarget,
    OverrideValue, Service, Time, Tracked, Verdict, VipInstance,
};
use chinthe_health::HealthCheckFailure;
use chinthe_proxy::{
    BackendCounters, CONNECT_DURATION_BOUNDS, CONNECTION_DURATION_BOUNDS, ConnectFailure, Counters,
    Ending, FIRST_BYTE_BOUNDS, Histogram, Rejection, ServiceCounters,
};
use chinthe_report::admin::{OverrideEntry, OverrideList, OverrideSetting, target_text};
use chinthe_report::status::{
    self, BackendTraffic, Durations, Fence, ProblemText, ProxyTraffic, ServiceTraffic, Status,
};
use chinthe_report::telemetry::{self, FailoverTrace, Metrics};
use chinthe_wire::{backend_id, member_id, service_id, vip_id};

/// What the driver publishes. It shares the configuration and the backends with the driver, so the
/// copy takes little time.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) core: Core,
    pub(crate) node: Node,
    pub(crate) cluster: ClusterState,
    pub(crate) incidents: Incidents,
    /// The counters for this configuration: a reload replaces them.
    pub(crate) metrics: Arc<Metrics>,
    /// In the configuration's order.
    pub(crate) vips: Vec<VipFacts>,
    /// The problems of the guard and of the services.
    pub(crate) problems: Vec<ProblemText>,
    pub(crate) forwarding: Option<status::Forwarding>,
    /// Why there is no fence.
    pub(crate) fence_missing: Option<String>,
    pub(crate) secret_ids: Vec<u32>,
    pub(crate) started_at: Time,
    pub(crate) is_stopping: bool,
    /// When the copy was made.
    pub(crate) now: Time,
}

/// What the core doesn't store of a VIP.
#[derive(Debug)]
pub(crate) struct VipFacts {
    /// When the state on this node last changed.
    pub(crate) since: Timestamp,
    /// The kernel has the addresses.
    pub(crate) is_present: bool,
    /// This node has a route to the VIP's subnet.
    pub(crate) knows_subnet: bool,
    /// The address, with its interface, that another program adds to this machine.
    pub(crate) foreign_address: Option<String>,
}

impl Snapshot {
    /// The status without problems and traffic. Unless it `is_complete`, it has only the details
    /// that a problem can need: the backends of the services that `has_fault` selects, and the
    /// candidates of VIPs without a holder or with a delayed failback.
    pub(crate) fn status(
        &self,
        is_complete: bool,
        has_fault: impl Fn(&config::Service, &Service) -> bool,
    ) -> Status {
        let mut status = self.status_of_node(&overrides(&self.core, &self.node.identity, self.now));
        for (shown, vip) in status.vips.iter_mut().zip(&self.node.config.vips) {
            if is_complete || shown.holder.is_none() || !shown.damped.is_empty() {
                shown.candidates = self.explainer().candidates(vip);
            }
        }
        status.nodes_up = self.nodes_up(&status, self.cluster.scrape_targets(&self.node).keys());
        status.services =
            self.services(|configured, service| is_complete || has_fault(configured, service));
        status
    }

    /// The nodes that should run. `targets` has those that the core has forgotten since their
    /// death.
    fn nodes_up<'a>(
        &self,
        status: &'a Status,
        targets: impl Iterator<Item = &'a String>,
    ) -> BTreeMap<String, bool> {
        let edits = &self.cluster.expected_nodes.edits;
        let missing = status
            .missing_nodes
            .iter()
            .filter(|peer| !edits.is_added(peer));
        let mut nodes: BTreeMap<_, _> = targets.map(|name| (name.clone(), false)).collect();
        // A seed has no node's name, so it may be one of the targets.
        let has_dead_target = nodes
            .keys()
            .any(|name| status.members.iter().all(|known| known.name != *name));
        let missing = missing.filter(|peer| {
            !has_dead_target || self.node.config.cluster.nodes.contains_key(&peer.name)
        });
        nodes.extend(missing.map(|peer| (peer.name.clone(), false)));
        for member in &status.members {
            if member.state == MemberState::Left || status.removed_members.contains(&member.name) {
                nodes.remove(&member.name);
            } else {
                nodes.insert(member.name.clone(), member.state != MemberState::Dead);
            }
        }
        nodes
    }

    fn status_of_node(&self, overrides: &OverrideList) -> Status {
        let Self {
            core,
            node: Node {
                config, identity, ..
            },
            ..
        } = self;
        let now = self.now;
        let cluster = &config.cluster;
        let edits = &self.cluster.expected_nodes.edits;
        let removed = core
            .members()
            .iter()
            .filter(|(_, member)| edits.is_removed(member.address()));
        let expected_members = if cluster.needs_majority {
            cluster.nodes.len()
        } else {
            cluster.nodes.len().max(cluster.seeds.len())
        };
        let voting = ("voting".into(), !core.waits_to_vote());
        Status {
            cluster: cluster.name.clone(),
            node: identity.name.clone(),
            ready: core.is_ready() && !core.waits_to_vote(),
            quorum: if cluster.needs_majority {
                "majority"
            } else {
                "none"
            }
            .into(),
            majority: self.majority(),
            members: self.members(),
            vips: config
                .vips
                .iter()
                .zip(core.vips())
                .zip(&self.vips)
                .map(|((vip, election), facts)| self.vip(vip, election, facts))
                .collect(),
            checks: config
                .checks
                .iter()
                .filter_map(|check| self.check(check))
                .collect(),
            overrides: overrides
                .entries
                .iter()
                .filter(|entry| self.has_effect(entry))
                .map(shown_override)
                .collect(),
            forwarding: self.forwarding.clone(),
            taken_at: now,
            conditions: [
                (
                    "listeners".into(),
                    core.services().iter().all(Service::is_listening),
                ),
                (
                    "health checks".into(),
                    core.services().iter().all(Service::is_round_complete),
                ),
                ("cluster state".into(), core.is_ready()),
            ]
            .into_iter()
            .chain(cluster.needs_majority.then_some(voting))
            .collect(),
            expected_members,
            missing_nodes: self.cluster.expected_nodes.missing(core, config, identity),
            removed_members: removed
                .map(|(_, member)| member.name().to_owned())
                .collect(),
            // The age and the counters are known only when a request arrives.
            ..Status::default()
        }
    }

    /// Whether an override differs from the default, and applies to something in the configuration.
    /// A later one for one service can replace one for all services, and the other way round.
    fn has_effect(&self, entry: &OverrideEntry) -> bool {
        let applies_in = |service: &config::Service, backend: &str| {
            let (state, weight) = self
                .core
                .overrides()
                .backend(&service.name, backend, self.now);
            service.backends.iter().any(|known| known.name == backend)
                && [
                    OverrideSetting::State(state),
                    OverrideSetting::Weight(weight),
                ]
                .contains(&entry.setting)
        };
        let mut services = self.node.config.services.iter();
        match (&entry.setting, &entry.target) {
            (
                OverrideSetting::State(AdminState::Ready)
                | OverrideSetting::Weight(None)
                | OverrideSetting::Holder(None),
                _,
            ) => false,
            (_, OverrideTarget::Backend { service, backend }) => {
                services.any(|known| known.name == *service && applies_in(known, backend))
            }
            (_, OverrideTarget::Everywhere { backend }) => {
                services.any(|known| applies_in(known, backend))
            }
            (_, OverrideTarget::Vip { vip }) => self
                .node
                .config
                .vips
                .iter()
                .any(|known| known.elected_as() == vip),
            (_, OverrideTarget::Node { .. }) => true,
        }
    }

    fn explainer(&self) -> Explainer<'_> {
        let Self {
            core,
            node:
                Node {
                    config,
                    identity,
                    digest,
                },
            ..
        } = self;
        let now = self.now;
        Explainer {
            core,
            config,
            identity,
            digest,
            check_results: &self.cluster.others.check_results,
            now,
        }
    }

    fn majority(&self) -> Option<status::Majority> {
        let quorum = self.core.quorum()?;
        let voters = quorum.voters();
        let number = |count: usize| u16::try_from(count).unwrap_or(u16::MAX);
        Some(status::Majority {
            expected_nodes: number(voters.ids().len()),
            needed: number(voters.needed()),
            present: number(quorum.count_present(self.core.members(), self.now)),
        })
    }

    fn members(&self) -> Vec<status::Member> {
        let core = &self.core;
        let identity = &self.node.identity;
        let now = self.now;
        let mut members = vec![status::Member {
            name: identity.name.clone(),
            address: identity.address.to_string(),
            state: MemberState::Alive,
            version: telemetry::VERSION.into(),
            config: self.node.digest.clone(),
            own: true,
            witness: self.explainer().is_witness(&identity.name),
            admin: Some(core.overrides().node(&identity.name, now)),
            secret_ids: self.secret_ids.clone(),
            last_seen: None,
        }];
        let wall_clock = Timestamp::now();
        members.extend(core.members().iter().map(|(_, member)| {
            status::Member {
                name: member.name().into(),
                address: member.address().to_string(),
                state: member.state(now),
                version: member.advertisement().version.clone(),
                config: config::hex(&member.advertisement().config),
                own: false,
                witness: self.explainer().is_witness(member.name()),
                admin: Some(core.overrides().node(member.name(), now)),
                secret_ids: self
                    .cluster
                    .others
                    .secret_ids
                    .get(member.name())
                    .cloned()
                    .unwrap_or_default(),
                last_seen: wall_clock
                    .checked_sub(now.since(member.last_seen_at()))
                    .ok(),
            }
        }));
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    fn check(&self, check: &config::Check) -> Option<status::Check> {
        let health = self.core.checks().get(&check.id)?.verdict();
        let failure = self
            .incidents
            .check_failures
            .get(&check.id)
            .filter(|_| health == Verdict::Down);
        Some(status::Check {
            name: check.name.clone(),
            health,
            reason: failure.map(ToString::to_string),
        })
    }

    fn vip(&self, vip: &config::Vip, election: &VipInstance, facts: &VipFacts) -> status::Vip {
        let core = &self.core;
        let identity = &self.node.identity;
        let now = self.now;
        let address = |address: &config::VipAddress| match address.prefix {
            Some(prefix) => format!("{}/{prefix}", address.ip),
            None => address.ip.to_string(),
        };
        // The addresses of a VIP are requested together, so one of them stands for all.
        let first = election.addresses().first().copied();
        let grants = core.quorum().zip(first).map(|(quorum, first)| {
            let granted_by: BTreeSet<String> = quorum
                .granted_by(first, now)
                .map(|id| self.member_name(id))
                .collect();
            let promised_to = quorum
                .promised_to(first, now)
                .map(|id| self.member_name(id));
            status::Grants {
                granted_by: granted_by.into_iter().collect(),
                promised_to,
            }
        });
        let damped = core.members().iter().filter_map(|(id, member)| {
            let until = election.damping().delayed_until(id, now)?;
            Some((member.name().to_owned(), until.since(now).as_secs() + 1))
        });
        let holder = core.holder(election.id(), now);
        // Each node derives the same trace from the term.
        let trace = holder
            .map(|_| FailoverTrace::of(&self.node.config.cluster.name, &vip.name, election.term()));
        let serving = election.serving_nodes();
        let percent = (100.0 / serving.len() as f64).round() as u8;
        let own_path_checks = paths::results(core, vip.id)
            .into_iter()
            .filter_map(|(service, works)| Some((core.service(service)?.name().to_owned(), works)));
        status::Vip {
            name: vip.name.clone(),
            addresses: vip.addresses.iter().map(address).collect(),
            interface: vip
                .interface
                .on(&identity.name)
                .cloned()
                .unwrap_or_default(),
            leader: vip.leader.clone(),
            state: election.state(),
            holder: holder.map(|id| self.member_name(id)),
            base_priority: vip.priority.value_on(&identity.name),
            effective_priority: election.candidacy().effective_priority,
            term: election.term(),
            since: facts.since,
            fence: if self.fence_missing.is_none() {
                Fence::On
            } else {
                Fence::Off
            },
            fence_missing: self.fence_missing.clone(),
            grants,
            damped: damped.collect(),
            traceparent: trace.map(|trace| trace.traceparent()),
            path_checks: self.path_checks(vip),
            own_path_checks: own_path_checks.collect(),
            candidates: Vec::new(),
            draining_connections: election.draining_connections(),
            shares: serving
                .iter()
                .map(|id| (self.member_name(*id), percent))
                .collect(),
            address_present: facts.is_present,
            tracks: self.tracks(vip),
        }
    }

    /// The VIPs of a group have one result together.
    fn path_checks(&self, vip: &config::Vip) -> BTreeMap<String, Verdict> {
        let core = &self.core;
        let identity = &self.node.identity;
        let now = self.now;
        let leader = vip_id(vip.elected_as());
        let others = core.members().alive_or_suspect(now);
        let others =
            others.filter_map(|(_, member)| Some((member.name(), member.advertised(leader)?.path)));
        let own = core
            .advertised(leader, now)
            .map(|own| (identity.name.as_str(), own.path));
        let results = others
            .chain(own)
            .filter(|(_, verdict)| *verdict != Verdict::Unknown);
        results
            .map(|(name, verdict)| (name.to_owned(), verdict))
            .collect()
    }

    fn tracks(&self, vip: &config::Vip) -> Vec<status::Track> {
        let tracks =
            vip.track
                .iter()
                .zip(self.core.contributions(vip.id))
                .map(|(track, contribution)| {
                    let kind = match track.what {
                        Tracked::Service(_) => "service",
                        Tracked::Check(_) => "check",
                    };
                    let weight = match contribution {
                        Contribution::Points(points) => points,
                        // Without a weight, a failure excludes the node from the election, as in
                        // keepalived.
                        Contribution::Ineligible => 0,
                    };
                    status::Track {
                        kind,
                        name: track.name.clone(),
                        weight,
                    }
                });
        tracks.collect()
    }

    fn services(
        &self,
        has_details: impl Fn(&config::Service, &Service) -> bool,
    ) -> Vec<status::Service> {
        let others = self.cluster.connections(&self.core, self.now);
        let enabled = self.node.config.services.iter().zip(self.core.services());
        let enabled = enabled.map(|(service, health)| {
            self.service(service, health, &others, has_details(service, health))
        });
        let disabled = self
            .node
            .config
            .disabled_services
            .iter()
            .map(|name| status::Service {
                name: name.clone(),
                enabled: false,
                ..status::Service::default()
            });
        enabled.chain(disabled).collect()
    }

    fn service(
        &self,
        service: &config::Service,
        health: &Service,
        others: &Connections,
        has_details: bool,
    ) -> status::Service {
        let elsewhere = |id: u64| others.get(&id).copied().unwrap_or_default();
        // Ignore the views of members that are gone.
        let present = self
            .core
            .members()
            .alive_or_suspect(self.now)
            .map(|(id, member)| (id, member.name()));
        let own = &*self.node.identity.name;
        let names: BTreeMap<_, _> = present.chain([(member_id(own), own)]).collect();
        let shown = if has_details { health.backends() } else { &[] };
        let backends = service
            .backends
            .iter()
            .zip(shown)
            .map(|(configured, health)| {
                let views = health.views().filter_members(|id| names.contains_key(&id));
                let is_down = health.verdict() == Verdict::Down;
                let failure = self.incidents.backend_failure(health).filter(|_| is_down);
                status::Backend {
                    name: configured.name.clone(),
                    address: configured.address.to_string(),
                    endpoints: self.endpoints(health),
                    lookup_failure: self.incidents.lookup_failures.get(&health.id()).cloned(),
                    health: health.verdict(),
                    reason: match health.verdict() {
                        Verdict::Down => failure.map(ToString::to_string),
                        Verdict::Up if health.is_drained_by_agent() => {
                            let source = if configured.check.agent.is_some() {
                                "agent"
                            } else {
                                "health check"
                            };
                            Some(format!("drained by its {source}"))
                        }
                        Verdict::Up | Verdict::Unknown => None,
                    },
                    down_since: self
                        .incidents
                        .down_since
                        .get(&health.id())
                        .copied()
                        .filter(|_| is_down),
                    has_other_role: configured.check.tests_role
                        && failure.is_some_and(HealthCheckFailure::is_reply),
                    admin: health.admin(),
                    agreed: views.agreed(),
                    views: views
                        .iter()
                        .map(|(id, verdict)| (names[&id].to_owned(), verdict))
                        .collect(),
                    weight: health.weight().unwrap_or(configured.weight),
                    usable: health.is_usable(),
                    has_failed_check: health.last_checks_failed(),
                    connections_elsewhere: elsewhere(configured.id.0).0,
                    ..status::Backend::default()
                }
            });
        status::Service {
            name: service.name.clone(),
            enabled: true,
            backends: backends.collect(),
            connections_elsewhere: elsewhere(service.id.0).0,
            total_elsewhere: elsewhere(service.id.0).1,
            up: health.is_healthy() == Some(true),
            is_relayed: service.transport == Transport::Tcp && service.forward == Forward::Proxy,
            connections_limit: service.max_connections.map(|limit| limit as u64),
            ..status::Service::default()
        }
    }

    /// The addresses that the lookup of a backend's name has found.
    fn endpoints(&self, backend: &Backend) -> Vec<status::Endpoint> {
        if !backend.has_name() {
            return Vec::new();
        }
        let targets = backend.targets();
        let endpoints = backend.endpoints().iter().filter_map(|endpoint| {
            let address = endpoint.address()?;
            let part = targets
                .iter()
                .find(|(target, _)| *target == address)
                .map_or(0.0, |(_, part)| *part);
            let failure = self.incidents.endpoint_failure(backend, endpoint);
            Some(status::Endpoint {
                address: address.to_string(),
                health: endpoint.verdict(),
                reason: failure
                    .filter(|_| endpoint.verdict() == Verdict::Down)
                    .map(ToString::to_string),
                percent: (part * 100.0).round() as u8,
            })
        });
        endpoints.collect()
    }

    pub(crate) fn member_name(&self, id: MemberId) -> String {
        member_name(&self.core, &self.node.identity, id)
    }
}

/// Adds the proxy's counters to a status.
pub(super) fn add_traffic(status: &mut Status, counters: &Counters) {
    status.proxy = ProxyTraffic {
        workers: counters.workers,
        connections_limit: counters.connections_limit,
        accept_pauses: counters.accept_pauses,
    };
    // Traffic of which nothing has been counted yet is shown as zero.
    let no_service = ServiceCounters::default();
    let no_backend = BackendCounters::default();
    for service in &mut status.services {
        let counted = counters.services.get(&service_id(&service.name));
        service.connections_total = counted.map(|counted| counted.connections);
        let counted = counted.unwrap_or(&no_service);
        service.connections_active = counted.active;
        service.traffic = ServiceTraffic {
            waiting: counted.waiting,
            rejected: Rejection::VARIANTS
                .iter()
                .map(Into::into)
                .zip(counted.rejected)
                .collect(),
            bytes_in: counted.bytes.received,
            bytes_out: counted.bytes.sent,
            connect_retries: counted.retries,
            connect_durations: durations(&CONNECT_DURATION_BOUNDS, &counted.connect_duration),
            connection_durations: durations(
                &CONNECTION_DURATION_BOUNDS,
                &counted.connection_duration,
            ),
            first_bytes: durations(&FIRST_BYTE_BOUNDS, &counted.first_byte),
        };
        for backend in &mut service.backends {
            let counted = counters
                .backends
                .get(&backend_id(&service.name, &backend.name));
            backend.connections_total = counted.map(|counted| counted.connections);
            let counted = counted.unwrap_or(&no_backend);
            backend.connections_active = counted.active;
            backend.traffic = backend_traffic(counted);
        }
    }
}

pub(super) fn backend_traffic(counted: &BackendCounters) -> BackendTraffic {
    let ends = Ending::VARIANTS
        .iter()
        .map(|ending| <&str>::from(ending).to_owned());
    BackendTraffic {
        connect_failures: ConnectFailure::VARIANTS
            .iter()
            .map(Into::into)
            .zip(counted.connect_failures)
            .collect(),
        bytes_in: counted.bytes.received,
        bytes_out: counted.bytes.sent,
        ends: ends.zip(counted.endings).collect(),
        replies: counted.replies,
        reply_microseconds: counted.reply_time.as_micros() as u64,
    }
}

fn durations(bounds: &'static [Duration], histogram: &Histogram) -> Durations {
    let mut buckets = histogram.buckets.clone();
    buckets.resize(bounds.len() + 1, 0);
    Durations {
        bounds,
        buckets,
        sum: histogram.sum,
    }
}

/// The document of `/api/v1/administration`: every operator override that has not expired.
pub(crate) fn overrides(core: &Core, identity: &Identity, now: Time) -> OverrideList {
    let timestamp = |ms: u64| {
        i64::try_from(ms)
            .ok()
            .and_then(|ms| Timestamp::from_millisecond(ms).ok())
    };
    let in_force = core
        .overrides()
        .iter()
        .filter(|(_, entry)| entry.expires_at.is_none_or(|ends| now < ends));
    let entries = in_force.map(|(target, entry)| OverrideEntry {
        target: target.clone(),
        setting: match entry.value {
            OverrideValue::State(state) => OverrideSetting::State(state),
            OverrideValue::Weight(weight) => OverrideSetting::Weight(weight),
            OverrideValue::Holder(holder) => {
                OverrideSetting::Holder(holder.map(|id| member_name(core, identity, id)))
            }
        },
        // Another node's clock can be so wrong that the time is out of range.
        since: timestamp(entry.stamp.milliseconds).unwrap_or(Timestamp::MAX),
        expires: entry
            .expires_unix_ms
            .map(|ms| timestamp(ms).unwrap_or(Timestamp::MAX)),
        by: member_name(core, identity, entry.stamp.writer),
    });
    OverrideList {
        entries: entries.collect(),
    }
}

fn shown_override(entry: &OverrideEntry) -> status::Override {
    let setting = match &entry.setting {
        OverrideSetting::Holder(Some(node)) => format!("moved to {node}"),
        other => other.to_string(),
    };
    status::Override {
        target: target_text(&entry.target),
        setting,
        until: entry.expires,
        by: entry.by.clone(),
    }
}

/// A link-layer address in the usual notation.
pub(crate) fn mac_text(Mac(mac): Mac) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// A member's name, or its id in hexadecimal digits if the member is unknown.
pub(crate) fn member_name(core: &Core, identity: &Identity, id: MemberId) -> String {
    if id == member_id(&identity.name) {
        return identity.name.clone();
    }
    core.members().get(id).map_or_else(
        || format!("{:016x}", id.0),
        |member| member.name().to_owned(),
    )
}
