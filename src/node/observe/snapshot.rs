//! A copy of the control loop's state, and the status that other threads build from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use crate::cluster::connections::{self, ConnectionCounts};
use crate::cluster::roster;
use crate::cluster::state::ClusterState;
use crate::observe::explanation::ElectionExplainer;
use crate::observe::incidents::Incidents;
use crate::observe::outages;
use crate::observe::problem_watch::merge_cluster_problems;
use crate::services::path_checks;
use crate::setup::Node;
use chinthe_config::{self as config, Forward, Identity, Transport};
use chinthe_core::{
    AdminState, Backend, CheckFailure, Core, Member, MemberId, MemberState, MemberVerdicts,
    NodeRecord, OverrideTarget, OverrideValue, PriorityContribution, Service, Shortage, Time,
    Tracked, Verdict, VipId,
};
use chinthe_proxy::Counters;
use chinthe_report::admin::{OverrideEntry, OverrideList, OverrideSetting, target_text};
use chinthe_report::status::{
    self, Fence, MissingSpare, NoSparePlan, Peer, Problem, ProblemText, Status, Summary,
};
use chinthe_report::telemetry::{self, FailoverTrace, Metrics};
use chinthe_wire::{member_id, vip_id};

/// A snapshot that is older than this means that the control loop hangs. A running loop publishes
/// one every 1.1 s or more often.
const MAX_AGE: Duration = Duration::from_millis(1800);

/// A copy of the control loop's state, from which other threads build the status. It shares the
/// configuration and the backends with the control loop, so copying takes little time.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) core: Core,
    pub(crate) node: Node,
    pub(crate) cluster: ClusterState,
    pub(crate) incidents: Incidents,
    /// The metrics that belong to this snapshot's configuration. A reload creates new ones.
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) vips: BTreeMap<VipId, VipFacts>,
    /// The number of open connections to programs on this node at each VIP's `local_ports`, for the
    /// VIPs that have some.
    pub(crate) local_connections: BTreeMap<VipId, u64>,
    /// The problems that the guard's supervisor, the services and the `notify` commands have
    /// reported.
    pub(crate) problems: Vec<Problem>,
    pub(crate) forwarding: Option<status::Forwarding>,
    /// Why the guard process could not install the fence, the packet filter that blocks the VIPs of
    /// a hung node. `None` if the fence works.
    pub(crate) fence_missing: Option<String>,
    pub(crate) secret_ids: Vec<u32>,
    pub(crate) started_at: Time,
    pub(crate) is_stopping: bool,
    /// When this snapshot was taken, on the monotonic clock.
    pub(crate) now: Time,
}

/// The facts about a VIP that the status shows and the core doesn't store.
#[derive(Debug)]
pub(crate) struct VipFacts {
    /// When the VIP's state on this node last changed.
    pub(crate) since: Timestamp,
    /// When this node last saw the VIP get or lose a holder.
    pub(crate) holder_since: Timestamp,
    /// Whether the kernel of this node has the VIP's addresses.
    pub(crate) is_present: bool,
    /// Whether this node has a route to the VIP's subnet.
    pub(crate) knows_subnet: bool,
    /// An address of the VIP, with its interface, that another program has added on this machine.
    pub(crate) foreign_address: Option<String>,
}

impl Snapshot {
    /// Builds the status from this snapshot, the proxy's `counters`, and the problems that this
    /// node has found (`own`).
    pub(crate) fn build_status(&self, counters: &Counters, own: &[Problem], now: Time) -> Status {
        let config = &self.node.config;
        let cluster = &config.cluster;
        let overrides = list_overrides(&self.core, &self.node.identity, self.now);
        let expected_members = if cluster.needs_majority {
            cluster.nodes.len()
        } else {
            cluster.nodes.len().max(cluster.seeds.len())
        };
        let published = self.cluster.member_connection_counts(&self.core, self.now);
        let mut problems = self.cluster.member_problems(&self.core, self.now);
        problems.extend(
            own.iter()
                .map(|problem| (&*self.node.identity.name, problem)),
        );
        let missing_spares = self.vips_without_spare_node();
        let with_spare = |configured| {
            let mut vip = self.vip_status(configured, &published)?;
            vip.missing_spare = missing_spares.get(&vip.name).cloned();
            Some(vip)
        };
        let mut status = Status {
            cluster: cluster.name.clone(),
            node: self.node.identity.name.clone(),
            ready: self.is_ready(),
            quorum: if cluster.needs_majority {
                "majority"
            } else {
                "none"
            }
            .into(),
            majority: self.majority_status(),
            members: self.member_statuses(),
            services: self.service_statuses(
                counters,
                own,
                &connections::sum_connection_counts(published.values()),
            ),
            vips: config.vips.iter().filter_map(with_spare).collect(),
            checks: config
                .checks
                .iter()
                .filter_map(|check| self.check_status(check))
                .collect(),
            overrides: overrides
                .entries
                .iter()
                .filter(|entry| self.is_override_effective(entry))
                .map(override_status)
                .collect(),
            problems: self.all_problems(own, now),
            age_ms: now.since(self.now).as_millis() as u64,
            forwarding: self.forwarding.clone(),
            conditions: self.readiness_conditions(),
            expected_members,
            missing_nodes: self.missing_nodes(),
            nodes_up: self.nodes_up(),
            stopped_nodes: self.stopped_nodes(),
            drained_nodes: self.drained_nodes(),
            proxy: status::Proxy {
                workers: counters.workers,
                connections_limit: counters.connections_limit,
                accept_pauses: counters.accept_pauses,
            },
        };
        outages::add_outages_to_status(&mut status, config, &problems);
        status
    }

    pub(crate) fn build_summary(&self, problems: Vec<ProblemText>) -> Summary {
        let node = &self.node.identity.name;
        let vips = self.core.vips().iter();
        Summary {
            cluster: self.node.config.cluster.name.clone(),
            node: node.clone(),
            is_witness: self.node.config.cluster.is_witness(node),
            admin: self.core.overrides().node_state(node, self.now),
            conditions: self.readiness_conditions(),
            vips: vips
                .map(|vip| (vip.name().to_owned(), vip.state()))
                .collect(),
            problems,
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.core.is_ready() && !self.core.is_in_voting_delay_after_start()
    }

    /// The conditions that this node must meet to be ready, such as open listeners, each with its
    /// name and whether it is met.
    pub(super) fn readiness_conditions(&self) -> Vec<(String, bool)> {
        let core = &self.core;
        let mut conditions = vec![
            (
                "listeners".into(),
                core.services().iter().all(Service::is_listening),
            ),
            (
                "health checks".into(),
                core.services().iter().all(Service::is_sweep_complete),
            ),
            ("cluster state".into(), core.is_ready()),
        ];
        if core.quorum().is_some() {
            conditions.push(("voting".into(), !core.is_in_voting_delay_after_start()));
        }
        conditions
    }

    pub(super) fn missing_nodes(&self) -> Vec<Peer> {
        self.core
            .roster()
            .unseen_configured_nodes()
            .map(roster::peer_from_config_entry)
            .collect()
    }

    /// The name of each node that should be running, with whether it does run.
    fn nodes_up(&self) -> BTreeMap<String, bool> {
        let roster = self.core.roster();
        let mut nodes = BTreeMap::from([(self.node.identity.name.clone(), true)]);
        for named in roster
            .unseen_configured_nodes()
            .filter(|named| !named.is_new)
        {
            nodes.insert(roster::peer_from_config_entry(named).name, false);
        }
        for record in roster
            .nodes_expected_to_run()
            .filter(|record| !record.has_stopped())
        {
            nodes.insert(record.name.clone(), !record.is_dead());
        }
        nodes
    }

    /// The configured nodes that have shut down cleanly, or that a reload has added and that have
    /// not run yet.
    fn stopped_nodes(&self) -> BTreeSet<String> {
        let roster = self.core.roster();
        let stopped = roster
            .nodes_expected_to_run()
            .filter(|record| record.has_stopped());
        let added = roster
            .unseen_configured_nodes()
            .filter(|named| named.is_new);
        let added = added.map(|named| roster::peer_from_config_entry(named).name);
        stopped
            .map(|record| record.name.clone())
            .chain(added)
            .collect()
    }

    /// The names of all expected nodes, whether they run or not.
    fn all_nodes(&self) -> BTreeSet<String> {
        let mut all = self.stopped_nodes();
        all.extend(self.nodes_up().into_keys());
        all
    }

    pub(super) fn drained_nodes(&self) -> BTreeSet<String> {
        let mut drained = self.all_nodes();
        drained
            .retain(|name| self.core.overrides().node_state(name, self.now) != AdminState::Ready);
        drained
    }

    /// The VIPs that would no longer be served if one more node failed, by name. Each has the nodes
    /// on which it depends, and the reason why no other node could take over.
    pub(super) fn vips_without_spare_node(&self) -> BTreeMap<String, MissingSpare> {
        let config = &self.node.config;
        let cluster = &config.cluster;
        let spares = self.core.node_order(self.now);
        let may_hold = |name: &&String| !cluster.is_witness(name);
        let is_single = self.all_nodes().iter().filter(may_hold).count() < 2;
        let drained = self.drained_nodes();
        let plan = |vip: &config::Vip, shortage| match shortage {
            Shortage::NoMajority if cluster.nodes.len() < 3 => Some(NoSparePlan::TwoVoters),
            // A drained node votes for as long as it runs.
            Shortage::NoMajority => {
                let is_off = |name: &String| !self.core.is_node_running(member_id(name), self.now);
                drained.iter().any(is_off).then_some(NoSparePlan::Drain)
            }
            _ if is_single => Some(NoSparePlan::SingleNode),
            _ if vip.follows_primary => Some(NoSparePlan::Primary),
            _ => drained.iter().find(may_hold).map(|_| NoSparePlan::Drain),
        };
        let missing = config.vips.iter().filter_map(|vip| {
            self.core.holder(vip.id, self.now)?;
            let needed = spares.single_points_of_failure(vip.id);
            // An unplanned shortage goes first.
            let shortage = *needed
                .values()
                .max_by_key(|shortage| (plan(vip, **shortage).is_none(), **shortage))?;
            let missing = MissingSpare {
                needed_nodes: needed.keys().map(|id| self.member_name(*id)).collect(),
                shortage,
                plan: plan(vip, shortage),
            };
            Some((vip.name.clone(), missing))
        });
        missing.collect()
    }

    /// The problems of all nodes, as of `now`. `own` are those that this node reports.
    pub(super) fn all_problems(&self, own: &[Problem], now: Time) -> Vec<ProblemText> {
        let node = &self.node.identity.name;
        let others = self.cluster.member_problems(&self.core, self.now);
        let has_port = |vip: &str, port| self.node.config.has_port(vip, port);
        let mut problems = merge_cluster_problems(node, own, &others, has_port);
        let age = now.since(self.now);
        if age > MAX_AGE {
            problems.insert(0, Problem::ControlLoopHangs { age }.describe(node));
        }
        problems
    }

    /// Whether an operator's override differs from the default, and no other override replaces it.
    /// A backend's override for one service and its override for all services replace each other:
    /// only the later one has an effect.
    fn is_override_effective(&self, entry: &OverrideEntry) -> bool {
        let applies_in = |service: &config::Service, backend: &str| {
            let (state, weight) =
                self.core
                    .overrides()
                    .backend_state_and_weight(&service.name, backend, self.now);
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
            // Another node's file still has the target.
            (_, target) if !self.core.has_override_target(target) => true,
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

    /// The nodes that are configured for a VIP, without those that were removed from the cluster.
    pub(super) fn candidates(&self, vip: &config::Vip) -> Vec<status::Candidate> {
        let mut candidates = self.explainer().candidates(vip);
        candidates.retain(|candidate| {
            let mut names = self.core.roster().names();
            candidate.node == self.node.identity.name || names.any(|name| name == candidate.node)
        });
        candidates
    }

    fn explainer(&self) -> ElectionExplainer<'_> {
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
        ElectionExplainer {
            core,
            config,
            identity,
            digest,
            check_results: &self.cluster.others.check_results,
            now,
        }
    }

    pub(super) fn majority_status(&self) -> Option<status::Majority> {
        let quorum = self.core.quorum()?;
        let voters = quorum.voters();
        let number = |count: usize| u16::try_from(count).unwrap_or(u16::MAX);
        Some(status::Majority {
            expected_nodes: number(voters.ids().len()),
            needed: number(voters.majority_size()),
            present: number(quorum.count_running_voters(self.core.members(), self.now)),
        })
    }

    fn member_statuses(&self) -> Vec<status::Member> {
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
            witness: self.node.config.cluster.is_witness(&identity.name),
            admin: Some(core.overrides().node_state(&identity.name, now)),
            secret_ids: self.secret_ids.clone(),
            last_seen: None,
        }];
        for (id, record) in core.roster().nodes() {
            // A node that leaves the cluster by a clean stop stays listed while it is still stopping.
            if record.is_expected_to_run() || core.members().get(id).is_some() {
                members.push(self.member_status(id, record));
            }
        }
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    fn member_status(&self, id: MemberId, record: &NodeRecord) -> status::Member {
        let member = self.core.members().get(id);
        let state = match member {
            _ if record.has_stopped() => MemberState::Left,
            Some(member) => member.state(self.now),
            None => MemberState::Dead,
        };
        let last_seen = match member {
            Some(member) => Timestamp::now()
                .checked_sub(self.now.since(member.last_seen_at()))
                .ok(),
            None => record
                .absence
                .and_then(|absence| timestamp_from_unix_ms(absence.since_unix_ms)),
        };
        let advertisement = member.map(Member::advertisement);
        let secret_ids = self.cluster.others.secret_ids.get(&record.name);
        status::Member {
            name: record.name.clone(),
            address: record.address.to_string(),
            state,
            version: advertisement
                .map(|last| last.version.clone())
                .unwrap_or_default(),
            config: advertisement
                .map(|last| config::hex(&last.config))
                .unwrap_or_default(),
            own: false,
            witness: self.node.config.cluster.is_witness(&record.name),
            admin: Some(self.core.overrides().node_state(&record.name, self.now)),
            secret_ids: secret_ids.cloned().unwrap_or_default(),
            last_seen,
        }
    }

    fn check_status(&self, check: &config::Check) -> Option<status::Check> {
        let health = self.core.checks().get(&check.id)?;
        Some(status::Check {
            name: check.name.clone(),
            health: health.verdict(),
            reason: health.failure().map(ToString::to_string),
        })
    }

    /// The status of a VIP. `published` has the connection counts of the other nodes, by name.
    fn vip_status(
        &self,
        vip: &config::Vip,
        published: &BTreeMap<&str, ConnectionCounts>,
    ) -> Option<status::Vip> {
        let core = &self.core;
        let election = core.vip(vip.id)?;
        let facts = self.vips.get(&vip.id)?;
        let identity = &self.node.identity;
        let now = self.now;
        let address = |address: &config::VipAddress| match address.prefix {
            Some(prefix) => format!("{}/{prefix}", address.ip),
            None => address.ip.to_string(),
        };
        // Votes are requested for all addresses of a VIP together, so the grants of the first
        // address stand for all.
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
        let damped = core
            .nodes_in_back_off(vip.id, now)
            .into_iter()
            .filter_map(|(id, until)| {
                let member = core.members().get(id)?;
                Some((member.name().to_owned(), until.since(now).as_secs() + 1))
            });
        let holder = core.holder(election.id(), now);
        // The trace id is derived from the VIP's term, so every node shows the same one.
        let trace = holder.map(|_| {
            FailoverTrace::of(
                &self.node.config.cluster.name,
                self.cluster.started,
                &vip.name,
                election.term(),
            )
        });
        let serving = election.serving_nodes();
        let percent = (100.0 / serving.len() as f64).round() as u8;
        let mut local_connections: BTreeMap<_, _> = published
            .iter()
            .filter_map(|(node, counts)| Some(((*node).to_owned(), counts.get(&vip.id.0)?.0)))
            .collect();
        if let Some(own) = self.local_connections.get(&vip.id) {
            local_connections.insert(identity.name.clone(), *own);
        }
        Some(status::Vip {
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
            holder_since: Some(facts.holder_since),
            fence: if self.fence_missing.is_none() {
                Fence::On
            } else {
                Fence::Off
            },
            fence_missing: self.fence_missing.clone(),
            grants,
            failback_delay_seconds: damped.collect(),
            traceparent: trace.map(|trace| trace.traceparent()),
            path_checks: self.path_check_verdicts(vip),
            own_path_checks: path_checks::path_check_results_of_vip(core, vip.id),
            is_vacant: false,
            outages: BTreeMap::new(),
            service_outages: BTreeMap::new(),
            missing_spare: None,
            candidates: self.candidates(vip),
            draining_connections: election.draining_connections(),
            shares: serving
                .iter()
                .map(|id| (self.member_name(*id), percent))
                .collect(),
            address_present: facts.is_present,
            moves_externally: election.has_notify() || vip.announce == config::Announce::Route,
            local_ports: vip.local_ports.iter().copied().collect(),
            local_connections,
            tracks: self.track_statuses(vip),
        })
    }

    /// Each node's result of its path checks of a VIP (test connections along the clients' path),
    /// by node name. Nodes without a result are left out. The VIPs of a group share the results of
    /// the group's leading VIP.
    fn path_check_verdicts(&self, vip: &config::Vip) -> BTreeMap<String, Verdict> {
        let core = &self.core;
        let identity = &self.node.identity;
        let now = self.now;
        let leader = vip_id(vip.elected_as());
        let others = core.members().alive_or_suspect(now);
        let others = others.filter_map(|(_, member)| {
            Some((member.name(), member.advertised_vip_entry(leader)?.path))
        });
        let own = core
            .own_vip_advertisement(leader, now)
            .map(|own| (identity.name.as_str(), own.path));
        let results = others
            .chain(own)
            .filter(|(_, verdict)| *verdict != Verdict::Unknown);
        results
            .map(|(name, verdict)| (name.to_owned(), verdict))
            .collect()
    }

    fn track_statuses(&self, vip: &config::Vip) -> Vec<status::Track> {
        let tracks = vip.track.iter().map(|track| {
            let kind = match track.what {
                Tracked::Service(_) => "service",
                Tracked::Check(_) => "check",
            };
            let weight = match self.core.tracked_contribution(vip.id, track.what) {
                Some(PriorityContribution::Points(points)) => points,
                // A track with weight 0 adds no points. Its failure excludes the node from the
                // election instead, as in keepalived.
                Some(PriorityContribution::Ineligible) | None => 0,
            };
            status::Track {
                kind: kind.into(),
                name: track.name.clone(),
                weight,
            }
        });
        tracks.collect()
    }

    fn service_statuses(
        &self,
        counters: &Counters,
        own: &[Problem],
        others: &ConnectionCounts,
    ) -> Vec<status::Service> {
        let config = &self.node.config;
        let own: BTreeSet<_> = own.iter().collect();
        let enabled = config
            .services
            .iter()
            .filter_map(|service| self.service_status(service, counters, others, &own));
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

    fn service_status(
        &self,
        service: &config::Service,
        counters: &Counters,
        others: &ConnectionCounts,
        own: &BTreeSet<&Problem>,
    ) -> Option<status::Service> {
        let backends = service
            .backends
            .iter()
            .enumerate()
            .filter_map(|(position, backend)| {
                self.backend_status(backend, position, counters, others, own)
            });
        let (connections_elsewhere, total_elsewhere) =
            others.get(&service.id.0).copied().unwrap_or_default();
        let counted = counters.services.get(&service.id);
        let traffic = counted.cloned().unwrap_or_default();
        Some(status::Service {
            name: service.name.clone(),
            enabled: true,
            backends: backends.collect(),
            connections_active: traffic.active,
            connections_total: counted.map(|counted| counted.connections),
            connections_elsewhere,
            total_elsewhere,
            up: self.core.service(service.id)?.is_healthy() == Some(true),
            listen: port_ranges(service),
            outage: None,
            silent: own.contains(&Problem::ServiceWithoutBackend {
                service: service.name.clone(),
                backends: status::Excerpt::default(),
                is_silent: true,
            }),
            is_forwarded: service.forward == Forward::Kernel,
            is_relayed: service.transport == Transport::Tcp && service.forward == Forward::Proxy,
            connections_limit: service.max_connections.map(|limit| limit as u64),
            traffic,
        })
    }

    fn backend_status(
        &self,
        configured: &config::Backend,
        position: usize,
        counters: &Counters,
        others: &ConnectionCounts,
        own: &BTreeSet<&Problem>,
    ) -> Option<status::Backend> {
        let id = configured.id;
        let (service, backend) = self.core.backend(id)?;
        let views = self.backend_health_views(backend);
        let lost_on = self
            .core
            .nodes_cut_off_from_backend(service, position, self.now);
        let drained = backend.is_drained_by_agent().then(|| {
            let source = if configured.check.agent.is_some() {
                "agent"
            } else {
                "health check"
            };
            format!("drained by its {source}")
        });
        let counted = counters.backends.get(&id);
        let traffic = counted.cloned().unwrap_or_default();
        let limit_use = self.core.limit_use(id);
        Some(status::Backend {
            name: configured.name.clone(),
            address: configured.address.to_string(),
            endpoints: endpoint_statuses(backend),
            lookup_failure: backend.lookup_failure().map(str::to_owned),
            health: backend.verdict(),
            reason: backend.failure().map(ToString::to_string).or(drained),
            down_since: (backend.verdict() == Verdict::Down)
                .then_some(self.metrics.backend(id)?.changed_at()),
            has_other_role: role_mismatch_check_failure(configured, backend).is_some(),
            admin: backend.admin_state(),
            agreed: views.majority_verdict(),
            views: views
                .iter()
                .map(|(id, verdict)| (self.member_name(id), verdict))
                .collect(),
            lost_on: lost_on.into_iter().map(|id| self.member_name(id)).collect(),
            weight: backend.weight(),
            connections_active: traffic.active,
            connections_total: counted.map(|counted| counted.connections),
            connections_elsewhere: others.get(&id.0).map_or(0, |(open, _)| *open),
            total_elsewhere: others.get(&id.0).map_or(0, |(_, total)| *total),
            connections_limit: limit_use.map(|of_cluster| of_cluster.limit),
            connections_limit_used: limit_use.map(|of_cluster| of_cluster.open),
            usable: backend.is_usable(),
            last_check_failed: backend.last_checks_failed(),
            check_period_ms: (configured.check.interval + configured.check.timeout).as_millis()
                as u64,
            silent: own.iter().any(|problem| match problem {
                Problem::BackendRefuses {
                    backend: name,
                    is_silent: true,
                    ..
                } => *name == (service, backend).into(),
                _ => false,
            }),
            traffic: Some(traffic),
        })
    }

    /// Whether a backend is up or down according to each node's own health checks. Includes this
    /// node and the members that are running.
    pub(super) fn backend_health_views(&self, backend: &Backend) -> MemberVerdicts {
        backend
            .member_verdicts()
            .filter_members(|id| self.core.is_node_running(id, self.now))
    }

    pub(crate) fn member_name(&self, id: MemberId) -> String {
        member_name(&self.core, &self.node.identity, id)
    }
}

/// A service's `listen` addresses for the status, with consecutive ports of one IP address merged
/// into a range.
fn port_ranges(service: &config::Service) -> Vec<status::Ports> {
    let mut ranges: Vec<status::Ports> = Vec::new();
    for address in &service.listen {
        let port = address.port();
        match ranges.last_mut() {
            Some(last)
                if last.address == address.ip()
                    && last.ports.end().checked_add(1) == Some(port) =>
            {
                last.ports = *last.ports.start()..=port;
            }
            _ => ranges.push(status::Ports {
                address: address.ip(),
                protocol: service.transport.as_str().into(),
                ports: port..=port,
            }),
        }
    }
    ranges
}

/// The status of each address to which a backend's host name resolves. Empty for a backend without
/// a host name.
fn endpoint_statuses(backend: &Backend) -> Vec<status::Endpoint> {
    if !backend.has_dns_name() {
        return Vec::new();
    }
    let targets = backend.weighted_addresses();
    let endpoints = backend.endpoints().iter().filter_map(|endpoint| {
        let address = endpoint.address()?;
        let part = targets
            .iter()
            .find(|(target, _)| *target == address)
            .map_or(0.0, |(_, part)| *part);
        let failure = endpoint.failure();
        Some(status::Endpoint {
            address: address.to_string(),
            health: endpoint.verdict(),
            reason: failure.map(ToString::to_string),
            percent: (part * 100.0).round() as u8,
        })
    });
    endpoints.collect()
}

/// The check failure of a backend that is down only because it has another role than its check
/// tests for, such as a database replica in a service for the primary.
pub(super) fn role_mismatch_check_failure<'a>(
    configured: &config::Backend,
    backend: &'a Backend,
) -> Option<&'a CheckFailure> {
    backend
        .failure()
        .filter(|failure| configured.check.shows_other_role(failure))
}

/// Converts milliseconds since the epoch to a timestamp. `None` if they are out of range.
fn timestamp_from_unix_ms(milliseconds: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(milliseconds.try_into().ok()?).ok()
}

/// The document of `/api/v1/administration`: every operator override that has not expired.
pub(crate) fn list_overrides(core: &Core, identity: &Identity, now: Time) -> OverrideList {
    let in_force = core.overrides().iter().filter(|(_, entry)| {
        !entry.is_tombstone() && entry.expires_at.is_none_or(|ends| now < ends)
    });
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
        since: timestamp_from_unix_ms(entry.stamp.milliseconds).unwrap_or(Timestamp::MAX),
        expires: entry
            .expires_unix_ms
            .map(|ms| timestamp_from_unix_ms(ms).unwrap_or(Timestamp::MAX)),
        by: member_name(core, identity, entry.stamp.writer),
    });
    OverrideList {
        entries: entries.collect(),
    }
}

fn override_status(entry: &OverrideEntry) -> status::Override {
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

/// A member's name, or its id in hexadecimal digits if the member is unknown.
pub(crate) fn member_name(core: &Core, identity: &Identity, id: MemberId) -> String {
    if id == member_id(&identity.name) {
        return identity.name.clone();
    }
    core.roster()
        .get(id)
        .map_or_else(|| format!("{:016x}", id.0), |record| record.name.clone())
}
