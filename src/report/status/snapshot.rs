//! The state of a node at one moment, from which the status and the problems follow, and the
//! names by which they call the cluster's nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::LazyLock;

use jiff::Timestamp;

use super::incidents::Incidents;
use super::model::Forwarding;
use super::problem_details::{Majority, Peer};
use super::problems::Problem;
use chinthe_config::{self as config, Identity, Node};
use chinthe_core::{
    AdminState, CheckId, CheckResult, ConfiguredNode, MemberId, NamedNode, Observation, Roster,
    ServiceObservation, Time, VipId, VipObservation,
};
use chinthe_wire::member_id;

/// What the core says about itself. The control loop only copies the core, and the first reader
/// lets the copy describe itself.
pub type LazyObservation = LazyLock<Observation, Box<dyn FnOnce() -> Observation + Send>>;

/// A copy of the control loop's state, from which other threads build the status. It shares the
/// configuration and the backends with the control loop, so copying takes little time.
#[derive(Debug)]
pub struct Snapshot {
    /// The state of the core.
    pub core: LazyObservation,
    /// This node and its configuration.
    pub node: Node,
    /// What the other nodes have published by gossip.
    pub others: MemberValues,
    /// When the cluster started, in milliseconds since the epoch.
    pub cluster_started: u64,
    /// The recent faults of this node.
    pub incidents: Incidents,
    /// The addresses of backends that are silent for the cluster.
    pub silent: std::sync::Arc<BTreeSet<chinthe_core::EndpointId>>,
    /// What the control loop has seen of each VIP.
    pub vips: BTreeMap<VipId, VipFacts>,
    /// The number of open connections to programs on this node at each VIP's `local_ports`, for the
    /// VIPs that have some.
    pub local_connections: BTreeMap<VipId, u64>,
    /// The problems that the guard's supervisor, the services and the `notify` commands have
    /// reported.
    pub problems: Vec<Problem>,
    /// The state of the forwarder, if a service needs one.
    pub forwarding: Option<Forwarding>,
    /// Why the guard process could not install the fence. `None` if it works.
    pub fence_missing: Option<String>,
    /// The ids of the secrets that this node accepts. It sends with the first one.
    pub secret_ids: Vec<u32>,
    /// When this node started.
    pub started_at: Time,
    /// This node has begun to stop.
    pub is_stopping: bool,
    /// The old daemon of an upgrade still has connections, which this one doesn't count yet.
    pub is_inheriting: bool,
    /// When this snapshot was taken, on the monotonic clock.
    pub now: Time,
}

/// The facts about a VIP that the status shows and the core doesn't store.
#[derive(Debug)]
pub struct VipFacts {
    /// When the VIP's state on this node last changed.
    pub since: Timestamp,
    /// When this node last saw the VIP get or lose a holder.
    pub holder_since: Timestamp,
    /// Whether the kernel of this node has the VIP's addresses.
    pub is_present: bool,
    /// Whether this node has a route to the VIP's subnet.
    pub knows_subnet: bool,
    /// An address of the VIP, with its interface, that another program has added on this machine.
    pub foreign_address: Option<String>,
}

/// The data from the other members' gossip that the status shows: check results, accepted secrets,
/// and problems.
#[derive(Debug, Clone, Default)]
pub struct MemberValues {
    /// All published values. A report reads one with its key in [`chinthe_cluster::publish::keys`].
    pub directory: std::sync::Arc<chinthe_cluster::publish::Directory>,
    /// Each member's result of each `[[check]]`. Members with another configuration are missing.
    pub check_results: BTreeMap<MemberId, BTreeMap<CheckId, CheckResult>>,
    /// The checks that have ever passed on two nodes at once. The nodes pass this on, so it outlasts
    /// the restart of one.
    pub passed_on_several: BTreeSet<CheckId>,
    /// The ids of the secrets that each member accepts, by the member's name.
    pub secret_ids: BTreeMap<String, Vec<u32>>,
    /// The problems that each member sees, by the member's name.
    pub problems: BTreeMap<String, Vec<Problem>>,
}

impl Snapshot {
    pub(crate) fn is_ready(&self) -> bool {
        self.core.node.is_ready && !self.core.node.is_in_voting_delay
    }

    /// The conditions that this node must meet to be ready, such as open listeners, each with its
    /// name and whether it is met.
    pub(crate) fn readiness_conditions(&self) -> Vec<(String, bool)> {
        let core = &self.core;
        let mut conditions = vec![
            (
                "listeners".into(),
                core.services.iter().all(|service| service.is_listening),
            ),
            (
                "health checks".into(),
                core.services
                    .iter()
                    .all(|service| service.is_sweep_complete),
            ),
            ("cluster state".into(), core.node.is_ready),
        ];
        if core.cluster.voters.is_some() {
            conditions.push(("voting".into(), !core.node.is_in_voting_delay));
        }
        conditions
    }

    pub(crate) fn missing_nodes(&self) -> Vec<Peer> {
        self.core
            .cluster
            .roster
            .unseen_configured_nodes()
            .map(peer_from_config_entry)
            .collect()
    }

    /// The name of each node that should be running, with whether it does run.
    pub(crate) fn nodes_up(&self) -> BTreeMap<String, bool> {
        let roster = &self.core.cluster.roster;
        let mut nodes = BTreeMap::from([(self.node.identity.name.clone(), true)]);
        for named in roster
            .unseen_configured_nodes()
            .filter(|named| !named.is_new)
        {
            nodes.insert(peer_from_config_entry(named).name, false);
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
    pub(crate) fn stopped_nodes(&self) -> BTreeSet<String> {
        let roster = &self.core.cluster.roster;
        let stopped = roster
            .nodes_expected_to_run()
            .filter(|record| record.has_stopped());
        let added = roster
            .unseen_configured_nodes()
            .filter(|named| named.is_new);
        let added = added.map(|named| peer_from_config_entry(named).name);
        stopped
            .map(|record| record.name.clone())
            .chain(added)
            .collect()
    }

    /// The names of all expected nodes, whether they run or not.
    pub(crate) fn all_nodes(&self) -> BTreeSet<String> {
        let mut all = self.stopped_nodes();
        all.extend(self.nodes_up().into_keys());
        all
    }

    pub(crate) fn drained_nodes(&self) -> BTreeSet<String> {
        let mut drained = self.all_nodes();
        drained
            .retain(|name| self.core.overrides.all.node_state(name, self.now) != AdminState::Ready);
        drained
    }

    pub(crate) fn majority_status(&self) -> Option<Majority> {
        let (voters, running) = self.core.cluster.voters.as_ref()?;
        let number = |count: usize| u16::try_from(count).unwrap_or(u16::MAX);
        Some(Majority {
            expected_nodes: number(voters.ids().len()),
            needed: number(voters.majority_size()),
            present: number(*running),
        })
    }

    /// The problems that the running members have published, each with the member's name.
    pub(crate) fn member_problems(&self) -> Vec<(&str, &Problem)> {
        let members = self.others.problems.iter();
        let running = members.filter(|(name, _)| self.core.cluster.is_running(member_id(name)));
        running
            .flat_map(|(name, problems)| problems.iter().map(move |problem| (&**name, problem)))
            .collect()
    }

    /// The options and the state of each VIP. A reload changes both lists together.
    pub(crate) fn observed_vips(&self) -> impl Iterator<Item = (&config::Vip, &VipObservation)> {
        self.node.config.vips.iter().zip(&self.core.vips)
    }

    /// The options and the state of each service.
    pub(crate) fn observed_services(
        &self,
    ) -> impl Iterator<Item = (&config::Service, &ServiceObservation)> {
        self.node.config.services.iter().zip(&self.core.services)
    }

    pub(crate) fn member_name(&self, id: MemberId) -> String {
        member_name(&self.core.cluster.roster, &self.node.identity, id)
    }
}

/// The name of a node, or its id in hexadecimal digits if the node is unknown.
pub fn member_name(roster: &Roster, own: &Identity, id: MemberId) -> String {
    if id == member_id(&own.name) {
        return own.name.clone();
    }
    let recorded = roster.get(id).map(|record| record.name.as_str());
    // A stored override can name a node that this one has not met since its start.
    let name = recorded.or_else(|| roster.names().find(|name| member_id(name) == id));
    name.map_or_else(|| format!("{:016x}", id.0), str::to_owned)
}

/// The name and address with which the status shows an entry of `[cluster.nodes]` or `seeds`.
pub fn peer_from_config_entry(named: &ConfiguredNode) -> Peer {
    match &named.node {
        NamedNode::SeedAddress(address) => unnamed_peer(*address),
        NamedNode::Listed { name, .. } | NamedNode::SeedName(name) => Peer {
            name: name.clone(),
            address: named.addresses.first().map(ToString::to_string),
        },
    }
}

/// The node at an address, as the status shows it: with its name from the configuration file, or
/// else with the address as its name.
pub(super) fn peer_at_address(roster: &Roster, address: IpAddr) -> Peer {
    let mut entries = roster.configured_nodes().iter();
    let named = entries.find(|named| named.addresses.contains(&address));
    named.map_or_else(|| unnamed_peer(address), peer_from_config_entry)
}

fn unnamed_peer(address: IpAddr) -> Peer {
    Peer {
        name: address.to_string(),
        address: None,
    }
}
