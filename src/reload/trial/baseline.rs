//! The state of a running node, against which a new configuration file is compared before it is
//! applied.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::clients::Clients;
use super::ports::{Ports, has_listener_for};
use super::voters::RunningVoters;
use chinthe_config::{self as config, Backend, Config, Failure, Transport};
use chinthe_model::{BackendId, CheckId, Mac, NamedNode, ServiceId, Verdict, VipId};

/// A running node's state at one moment: its ports, services, backends, checks and VIPs. The trial
/// of a new configuration file compares against it, to predict what would stop working.
#[derive(Debug, Serialize, Deserialize)]
pub struct Baseline {
    /// The name of the running node that this baseline describes.
    pub node: String,
    /// The IP address at which the node exchanges messages with the other nodes.
    pub address: IpAddr,
    /// The digest of the running configuration, as in the status.
    pub digest: String,
    /// The other nodes that belong to the cluster and have to get a cluster-wide change of the
    /// configuration, by name.
    pub expected: BTreeMap<String, ExpectedNode>,
    /// A running node whose file is newer than this node's.
    #[serde(default)]
    pub newer_file_on: Option<String>,
    /// What the validation of the new files needs.
    pub running: RunningNodeFacts,
    /// The configured ports that the node could not open after a crash.
    pub missing_ports: Ports,
    /// The node's sample of its clients. Only operators get it.
    #[serde(default)]
    pub clients: Clients,
    /// The running services.
    pub services: Vec<RunningService>,
    /// The backends of all services.
    pub backends: Vec<(BackendId, RunningBackend)>,
    /// The backends whose state or weight an operator has set, with their configured addresses.
    #[serde(rename = "drained")]
    pub overridden: Vec<(BackendId, String)>,
    /// The backends whose weight an operator has set, with the configured weights that leave it so: the
    /// running one, and that of the node which took the command.
    #[serde(default)]
    pub weighted: BTreeMap<BackendId, [u16; 2]>,
    /// The healthy addresses of each backend with `register` that has any.
    #[serde(default)]
    pub registered: BTreeMap<BackendId, Vec<std::net::SocketAddr>>,
    /// The current result of each `[[check]]`. A check that reads a file also has the number in
    /// that file, if there is one.
    pub checks: Vec<(CheckId, Verdict, Option<i16>)>,
    /// The running VIPs.
    pub vips: Vec<RunningVip>,
    /// The MAC addresses at which the other nodes would hold a VIP.
    pub member_macs: BTreeSet<Mac>,
}

impl Baseline {
    /// Whether a file with this `backend` ends the override of its weight.
    pub(super) fn ends_weight_override(&self, backend: &Backend) -> bool {
        (self.weighted.get(&backend.id)).is_some_and(|kept| !kept.contains(&backend.weight))
    }
}

/// A service of the running node.
#[derive(Debug, Serialize, Deserialize)]
pub struct RunningService {
    /// The id, which follows from the name.
    pub id: ServiceId,
    /// TCP or UDP.
    pub transport: Transport,
    /// The addresses and ports of `listen`.
    pub listen: Vec<SocketAddr>,
    /// The TLS server names that select the service.
    #[serde(default)]
    pub server_names: Vec<String>,
    /// Whether the proxy blocks a client in this service alone.
    #[serde(default)]
    pub has_own_block: bool,
    /// Whether the service has a usable backend on this node.
    pub is_served: bool,
}

/// A backend of the running node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RunningBackend {
    /// Whether the health check fails.
    pub is_down: bool,
    /// Whether the backend gets clients.
    pub is_usable: bool,
    /// Whether the backend is in service: no operator has drained it or put it into maintenance.
    pub is_ready: bool,
    /// Whether the service has a writer, and that is another server.
    #[serde(default)]
    pub is_standby: bool,
    /// Whether the backend is a former writer that may lack writes.
    #[serde(default)]
    pub is_stale: bool,
    /// The weight that an operator has set for the backend, if it differs from the configured one.
    pub weight: Option<u16>,
}

/// A VIP of the running node.
#[derive(Debug, Serialize, Deserialize)]
pub struct RunningVip {
    /// The id, which follows from the name.
    pub id: VipId,
    /// All addresses of the VIP.
    pub addresses: Vec<IpAddr>,
    /// Whether this node holds the VIP.
    pub is_held_here: bool,
    /// Whether this node may hold the VIP.
    pub is_eligible: bool,
    /// Whether the node can't hold the VIP for a reason that is not a tracked service or check,
    /// such as a drain. False on the VIP's holder.
    pub is_excluded: bool,
}

impl Baseline {
    /// Whether the node runs with `config`, apart from the options that may differ between nodes.
    pub fn is_running_config(&self, config: &Config) -> bool {
        config::hex(&config::digest(config)).starts_with(&self.digest)
    }

    /// Whether the node's admin server listens at `address`.
    pub fn has_admin_port(&self, address: SocketAddr) -> bool {
        self.running.admin_ports.contains(&address)
    }

    /// The running VIPs that `vip` of the new configuration continues: those with the same id or
    /// with a common address. Addresses count because the new file may rename a VIP.
    pub(super) fn running_vips_replaced_by(
        &self,
        vip: &config::Vip,
    ) -> impl Iterator<Item = &RunningVip> {
        self.vips
            .iter()
            .filter(|old| old.id == vip.id || vip.ips().any(|ip| old.addresses.contains(&ip)))
    }
}

/// What the validation of a reload needs to know about the running node. A port or interface that
/// the node already uses, or a kernel setting that it already lacks, is no reason to refuse the new
/// files.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RunningNodeFacts {
    /// The interfaces of the running VIPs. A reload accepts them even if they are missing at the
    /// moment.
    pub interfaces: BTreeSet<String>,
    /// The ports at which the running node's services listen. In an upgrade, the new daemon derives
    /// them from the sockets that it inherits.
    pub ports: Ports,
    /// The TCP addresses of the admin server.
    pub admin_ports: Vec<SocketAddr>,
    /// Whether the kernel lacks a setting that the running configuration needs for forwarding.
    pub lacks_forwarding: bool,
    /// The nodes that vote in the running node's quorum. `None` unless it has
    /// `quorum = "majority"`.
    pub voters: Option<RunningVoters>,
}

impl RunningNodeFacts {
    /// Whether a new socket at `address` would take datagrams away from a socket of the running
    /// proxy as soon as it is bound, because both are for UDP and their addresses overlap.
    pub fn would_lose_datagrams_to(&self, transport: Transport, address: SocketAddr) -> bool {
        transport == Transport::Udp && has_listener_for(&self.ports, (transport, address))
    }

    /// Checks that the running node can safely switch to the list of voting nodes in `config`.
    /// Always passes if the node runs without `quorum = "majority"`.
    pub fn check_voter_change(&self, config: &Config) -> Result<(), Failure> {
        self.voters
            .as_ref()
            .map_or(Ok(()), |voters| voters.check_change(config))
    }
}

/// Another node that belongs to the cluster, running or not, and so has to get each cluster-wide
/// change of the configuration.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExpectedNode {
    /// The node's address, or its host name in `seeds`.
    pub host: String,
    /// Whether the node is dead, has stopped, or has never been seen.
    pub is_absent: bool,
    /// Whether the node has announced its stop.
    pub has_stopped: bool,
    /// The entries of `[cluster.nodes]` and `seeds` in the running configuration that refer to the
    /// node.
    pub entries: Vec<NamedNode>,
}

impl ExpectedNode {
    /// Whether the node is absent, and `new` no longer names it. A node that gets another address
    /// or name counts as removed.
    pub fn is_removed_by(&self, new: &Config) -> bool {
        self.is_absent && self.loses_entries_in(new)
    }

    /// Whether the running configuration names the node, and `new` doesn't.
    pub(crate) fn loses_entries_in(&self, new: &Config) -> bool {
        let mut new_entries = new.cluster.named_nodes();
        let is_kept = new_entries.any(|new| self.entries.iter().any(|old| old.is_same_node(&new)));
        !self.entries.is_empty() && !is_kept
    }
}

#[cfg(test)]
impl Baseline {
    /// The node `ha1` with `config`. It serves all services, holds all VIPs, and has no clients.
    pub(crate) fn serving(config: &Config) -> Self {
        let services = config.services.iter().map(|service| RunningService {
            id: service.id,
            transport: service.transport,
            listen: service.listen.clone(),
            server_names: service.server_names.clone(),
            has_own_block: false,
            is_served: true,
        });
        let vips = config.vips.iter().map(|vip| RunningVip {
            id: vip.id,
            addresses: vip.ips().collect(),
            is_held_here: true,
            is_eligible: true,
            is_excluded: false,
        });
        Self {
            node: "ha1".into(),
            address: [192, 0, 2, 21].into(),
            digest: String::new(),
            expected: BTreeMap::new(),
            newer_file_on: None,
            running: RunningNodeFacts::default(),
            missing_ports: Ports::new(),
            clients: Clients::default(),
            services: services.collect(),
            backends: Vec::new(),
            overridden: Vec::new(),
            weighted: BTreeMap::new(),
            registered: BTreeMap::new(),
            checks: Vec::new(),
            vips: vips.collect(),
            member_macs: BTreeSet::new(),
        }
    }
}
