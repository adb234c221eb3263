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
    AdminState, BackendId, CheckId, Core, Mac, PriorityContribution, ServiceId, Time, Verdict,
    VipId,
};
use chinthe_wire::member_id;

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
    #[serde(default)]
    pub(super) used_ports: Ports,
    pub(super) services: Vec<RunningService>,
    pub(super) backends: Vec<(BackendId, RunningBackend)>,
    /// The backends that an operator has taken out of service, with their configured addresses.
    pub(super) drained: Vec<(BackendId, String)>,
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
    pub(super) is_served: bool,
    /// Some of the clients that the service has admitted in the last five minutes.
    #[serde(default)]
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
        core: &Core,
        node: &Node,
        running: RunningNodeFacts,
        missing_ports: Ports,
        history: &ClientHistory,
        now: Time,
    ) -> Self {
        let config = &node.config;
        let name = &node.identity.name;
        let mut backends = Vec::new();
        let mut drained_ids = BTreeSet::new();
        for service in core.services() {
            for backend in service.backends() {
                let state = RunningBackend {
                    is_down: backend.verdict() == Verdict::Down,
                    is_usable: backend.is_usable(),
                    is_ready: backend.admin_state() == AdminState::Ready,
                    weight: Some(backend.weight())
                        .filter(|weight| *weight != backend.settings().weight),
                };
                if !state.is_ready {
                    drained_ids.insert(backend.id());
                }
                backends.push((backend.id(), state));
            }
        }
        let configured = config.services.iter().flat_map(|service| &service.backends);
        let drained = configured.filter(|backend| drained_ids.contains(&backend.id));
        let drained = drained
            .map(|backend| (backend.id, backend.address.to_string()))
            .collect();
        let services = config.services.iter().map(|service| RunningService {
            id: service.id,
            transport: service.transport,
            listen: service.listen.clone(),
            is_served: core
                .service(service.id)
                .is_some_and(|service| service.is_healthy() == Some(true)),
            clients: history
                .recent_clients(service.id)
                .filter(|client| service.admits_directly(*client))
                .collect(),
        });
        let checks = config.checks.iter().map(|check| {
            let result = core.check_result(check.id);
            (check.id, result.verdict, result.number)
        });
        let is_drained = core.overrides().node_state(name, now) != AdminState::Ready;
        let vips = config.vips.iter().map(|vip| {
            let fails = |track: &config::Track| {
                core.tracked_contribution(vip.id, track.what)
                    == Some(PriorityContribution::Ineligible)
            };
            let is_held_here = core.holder(vip.id, now) == Some(member_id(name));
            let is_eligible = core.ineligibility(vip.id).is_none();
            let has_other_cause = !is_eligible && !vip.track.iter().any(fails);
            RunningVip {
                id: vip.id,
                addresses: vip.ips().collect(),
                is_held_here,
                is_eligible,
                is_excluded: !is_held_here && (is_drained || has_other_cause),
            }
        });
        let advertised = core
            .members()
            .iter()
            .flat_map(|(_, member)| member.advertisement().vips.iter());
        Self {
            node: name.clone(),
            address: node.identity.address,
            digest: node.digest.clone(),
            expected: roster::expected_nodes(core.roster()),
            running,
            missing_ports,
            used_ports: history.service_ports_with_recent_clients(),
            services: services.collect(),
            backends,
            drained,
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
