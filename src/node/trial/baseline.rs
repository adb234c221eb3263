//! The state of a running node, against which a new configuration file is compared before it is
//! applied.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::client_history::ClientHistory;
use crate::cluster::reload_messages::ExpectedNode;
use crate::cluster::roster;
use crate::setup::Node;
use crate::setup::ports::Ports;
use crate::setup::validation::RunningNodeFacts;
use chinthe_config::{self as config, Transport};
use chinthe_core::{
    AdminState, BackendId, CheckId, Mac, Observation, OverrideTarget, PriorityContribution,
    ServiceId, Time, Verdict, VipId,
};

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
    pub(crate) running: RunningNodeFacts,
    /// The configured ports that the node could not open after a crash.
    pub(super) missing_ports: Ports,
    /// The addresses and ports at which the node's services had a client in the last five minutes.
    pub(super) used_ports: Ports,
    pub(super) services: Vec<RunningService>,
    pub(super) backends: Vec<(BackendId, RunningBackend)>,
    /// The backends whose state or weight an operator has set, with their configured addresses.
    #[serde(rename = "drained")]
    pub(super) overridden: Vec<(BackendId, String)>,
    /// The current result of each `[[check]]`. A check that reads a file also has the number in
    /// that file, if there is one.
    pub(super) checks: Vec<(CheckId, Verdict, Option<i16>)>,
    pub(super) vips: Vec<RunningVip>,
    pub(super) member_macs: BTreeSet<Mac>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RunningService {
    pub(super) id: ServiceId,
    pub(super) transport: Transport,
    pub(super) listen: Vec<SocketAddr>,
    #[serde(default)]
    pub(super) server_names: Vec<String>,
    /// Whether an operator has blocked a client in this service alone.
    #[serde(default)]
    pub(super) has_own_block: bool,
    pub(super) is_served: bool,
    /// Some of the clients that the service has admitted in the last five minutes.
    pub(super) clients: Vec<IpAddr>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct RunningBackend {
    pub(super) is_down: bool,
    pub(super) is_usable: bool,
    /// Whether the backend is in service: no operator has drained it or put it into maintenance.
    pub(super) is_ready: bool,
    /// The weight that an operator has set for the backend, if it differs from the configured one.
    pub(super) weight: Option<u16>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RunningVip {
    pub(super) id: VipId,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) is_held_here: bool,
    pub(super) is_eligible: bool,
    /// Whether the node can't hold the VIP for a reason that is not a tracked service or check,
    /// such as a drain. False on the VIP's holder.
    pub(super) is_excluded: bool,
}

impl Baseline {
    pub(crate) fn new(
        core: &Observation,
        node: &Node,
        running: RunningNodeFacts,
        missing_ports: Ports,
        history: &ClientHistory,
        now: Time,
    ) -> Self {
        let config = &node.config;
        let name = &node.identity.name;
        let mut backends = Vec::new();
        let mut overridden_ids = BTreeSet::new();
        let named = core.overrides.all.named_backends();
        for (service, observed) in config.services.iter().zip(&core.services) {
            let is_named = named.in_service(&service.name);
            for (configured, backend) in service.backends.iter().zip(&*observed.backends) {
                let state = RunningBackend {
                    is_down: backend.verdict == Verdict::Down,
                    is_usable: backend.is_usable,
                    is_ready: backend.admin == AdminState::Ready,
                    weight: Some(backend.weight).filter(|weight| *weight != configured.weight),
                };
                // An agent check can change the weight, too, and sets it again under a new name.
                let has_weight = || {
                    let all = &core.overrides.all;
                    let (_, weight) =
                        all.backend_state_and_weight(&service.name, &configured.name, now);
                    weight.is_some()
                };
                if !state.is_ready || is_named(&configured.name) && has_weight() {
                    overridden_ids.insert(backend.id);
                }
                backends.push((backend.id, state));
            }
        }
        let configured = config.services.iter().flat_map(|service| &service.backends);
        let overridden = configured.filter(|backend| overridden_ids.contains(&backend.id));
        let overridden = overridden
            .map(|backend| (backend.id, backend.address.to_string()))
            .collect();
        let in_force = (core.overrides.all.iter()).filter(|(_, entry)| entry.is_in_force(now));
        let with_blocks: BTreeSet<_> = in_force
            .filter_map(|(target, _)| match target {
                OverrideTarget::Client { service, .. } => service.as_ref(),
                _ => None,
            })
            .collect();
        let services = config.services.iter().map(|service| RunningService {
            id: service.id,
            transport: service.transport,
            listen: service.listen.clone(),
            server_names: service.server_names.clone(),
            has_own_block: with_blocks.contains(&service.name),
            is_served: core
                .service(service.id)
                .is_some_and(|service| service.is_healthy == Some(true)),
            clients: history
                .recent_clients(service.id)
                .filter(|client| service.admits_directly(*client))
                .collect(),
        });
        let checks = config.checks.iter().map(|check| {
            let result = core
                .checks
                .get(&check.id)
                .map(|check| check.result)
                .unwrap_or_default();
            (check.id, result.verdict, result.number)
        });
        let is_drained = core.overrides.all.node_state(name, now) != AdminState::Ready;
        let vips = config.vips.iter().zip(&core.vips).map(|(vip, observed)| {
            let fails_track = observed
                .contributions
                .contains(&PriorityContribution::Ineligible);
            let is_held_here = observed.holder == Some(core.node.id);
            let is_eligible = observed.ineligibility.is_none();
            let has_other_cause = !is_eligible && !fails_track;
            RunningVip {
                id: vip.id,
                addresses: vip.ips().collect(),
                is_held_here,
                is_eligible,
                is_excluded: !is_held_here && (is_drained || has_other_cause),
            }
        });
        let advertised = core
            .cluster
            .members
            .iter()
            .flat_map(|member| &member.advertisement.vips);
        Self {
            node: name.clone(),
            address: node.identity.address,
            digest: node.digest.clone(),
            expected: roster::expected_nodes(&core.cluster.roster),
            running,
            missing_ports,
            used_ports: history.service_ports_with_recent_clients(),
            services: services.collect(),
            backends,
            overridden,
            checks: checks.collect(),
            vips: vips.collect(),
            member_macs: advertised.map(|vip| vip.mac).collect(),
        }
    }

    /// Whether the node runs with `config`, apart from the options that may differ between nodes.
    pub fn is_running_config(&self, config: &config::Config) -> bool {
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
