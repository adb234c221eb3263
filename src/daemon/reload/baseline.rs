//! The description of the running node for a reload, taken from the core's observations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::setup::Node;
use chinthe_config::{Config, Forward, SampledClient};
use chinthe_core::{
    AdminState, ClientOrders, Holders, Observation, OverrideKind, OverrideTarget,
    PriorityContribution, Quorum, Roster, Shortage, SuccessionOrder, Time, Verdict,
};
use chinthe_reload::{
    Baseline, Clients, ExpectedNode, LastLosses, Membership, Ports, RunningBackend,
    RunningNodeFacts, RunningService, RunningVip, RunningVoters,
};
use chinthe_report::status::{Peer, peer_from_config_entry};

/// The node's sample of clients. Its description reads all networks of `allow`, `deny` and the blocks for
/// each client, so that is not done in the control loop.
#[derive(Debug)]
pub(crate) struct RawClients {
    pub(crate) sample: Vec<SampledClient>,
    pub(crate) config: Arc<Config>,
    pub(crate) orders: Arc<ClientOrders>,
    pub(crate) last_losses: LastLosses,
}

impl RawClients {
    pub(crate) fn describe(&mut self) -> Clients {
        Clients::describe(
            std::mem::take(&mut self.sample),
            &self.config,
            &self.orders.blocks,
            std::mem::take(&mut self.last_losses),
        )
    }
}

/// What the running `node` has and serves at this moment, without its clients.
pub(crate) fn observe_baseline(
    core: &Observation,
    node: &Node,
    running: RunningNodeFacts,
    missing_ports: Ports,
    now: Time,
) -> Baseline {
    let config = &node.config;
    let name = &node.identity.name;
    let mut backends = Vec::new();
    let (mut overridden_ids, mut weighted) = (BTreeSet::new(), BTreeMap::new());
    let mut registered = BTreeMap::new();
    let named = core.overrides.all.named_backends();
    for (service, observed) in config.services.iter().zip(&core.services) {
        let is_named = named.in_service(&service.name);
        for (configured, backend) in service.backends.iter().zip(&*observed.backends) {
            let state = RunningBackend {
                is_down: backend.verdict == Verdict::Down,
                is_usable: backend.is_usable,
                is_ready: backend.admin == AdminState::Ready,
                is_standby: backend.is_standby,
                is_stale: backend.is_stale,
                weight: Some(backend.weight).filter(|weight| *weight != configured.weight),
            };
            // An agent check can change the weight, too, and sets it again under a new name.
            if is_named(&configured.name) {
                let target = OverrideTarget::Backend {
                    service: service.name.clone(),
                    backend: configured.name.clone(),
                };
                let all = &core.overrides.all;
                for (_, entry) in all.applying(&target, OverrideKind::Weight, now) {
                    let beside = entry.weight_in_file.unwrap_or(configured.weight);
                    weighted.insert(backend.id, [configured.weight, beside]);
                }
            }
            if !state.is_ready || weighted.contains_key(&backend.id) {
                overridden_ids.insert(backend.id);
            }
            if matches!(
                configured.address,
                chinthe_config::AddressSource::Registered(_)
            ) && backend.verdict == Verdict::Up
            {
                let up = backend
                    .endpoints
                    .iter()
                    .filter(|one| one.verdict == Verdict::Up);
                registered.insert(backend.id, up.filter_map(|one| one.address).collect());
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
        has_own_block: service.forward == Forward::Proxy && with_blocks.contains(&service.name),
        is_served: core
            .service(service.id)
            .is_some_and(|service| service.is_healthy == Some(true)),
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
    Baseline {
        node: name.clone(),
        address: node.identity.address,
        digest: node.digest.clone(),
        expected: expected_nodes(&core.cluster.roster),
        newer_file_on: (core.cluster.running_members())
            .find(|other| core.cluster.has_older_config(core.node.id, other.id))
            .map(|other| other.name().to_owned()),
        running,
        missing_ports,
        clients: Clients::default(),
        services: services.collect(),
        backends,
        overridden,
        weighted,
        registered,
        checks: checks.collect(),
        vips: vips.collect(),
        member_macs: advertised.map(|vip| vip.mac).collect(),
    }
}

pub(crate) fn cluster_view(roster: &Roster, node: &Node) -> Membership {
    Membership {
        node: node.identity.name.clone(),
        digest: node.digest.clone(),
        cluster: node.config.cluster.name.clone(),
        expected: expected_nodes(roster),
        names: roster.names().map(str::to_owned).collect(),
    }
}

/// The other nodes that belong to the cluster and have to get a cluster-wide change of the
/// configuration, by name. Includes configured nodes that have never been seen.
fn expected_nodes(roster: &Roster) -> BTreeMap<String, ExpectedNode> {
    let heard = roster.nodes_expected_to_run().map(|record| {
        let node = ExpectedNode {
            host: record.address.to_string(),
            is_absent: record.absence.is_some(),
            has_stopped: record.has_stopped(),
            entries: roster
                .config_entries_matching(record)
                .map(|named| named.node.clone())
                .collect(),
        };
        (record.name.clone(), node)
    });
    let missing = roster.unseen_configured_nodes().map(|named| {
        let Peer { name, address } = peer_from_config_entry(named);
        let node = ExpectedNode {
            host: address.unwrap_or_else(|| name.clone()),
            is_absent: true,
            has_stopped: false,
            entries: vec![named.node.clone()],
        };
        (name, node)
    });
    heard.chain(missing).collect()
}

/// The voting nodes of the running configuration, and their present state.
pub(crate) fn running_voters(
    config: &Config,
    quorum: &Quorum,
    holders: Holders<'_>,
    spares: &SuccessionOrder<'_>,
    now: Time,
) -> RunningVoters {
    let only_nodes = holders.vips.iter().filter_map(|vip| {
        let holder = holders.of(vip.id(), now)?;
        let shortage = spares.check_served_without(vip.id(), &[holder]).err()?;
        // During a reload, the other nodes may have the new file already.
        let is_needed = !matches!(shortage, Shortage::NoMajority | Shortage::OtherFile);
        is_needed.then(|| (vip.name().to_owned(), holder))
    });
    RunningVoters {
        only_nodes: only_nodes.collect(),
        names: config.cluster.nodes.keys().cloned().collect(),
        lists: quorum.known_voter_lists(holders.members, now),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;
    use chinthe_config::Failure;

    fn file(quorum: &str, nodes: &[u8]) -> String {
        let nodes = nodes
            .iter()
            .map(|n| format!("nodes.ha{n} = '192.168.56.2{n}'\n"));
        let nodes: String = nodes.collect();
        format!("[cluster]\nname = 'myweb'\nquorum = '{quorum}'\n{nodes}")
    }

    /// Checks a reload to these voters on ha1, which runs with the voters ha1 to ha3 and receives
    /// no other node.
    fn change_to(quorum: &str, nodes: &[u8]) -> Result<(), Failure> {
        let (before, _, core) = example::started(&file("majority", &[1, 2, 3]));
        let (after, ..) = example::started(&file(quorum, nodes));
        let running = running_voters(
            &before,
            core.quorum().unwrap(),
            core.holders(),
            &core.node_order(Time::ZERO),
            Time::ZERO,
        );
        let facts = RunningNodeFacts {
            voters: Some(running),
            ..RunningNodeFacts::default()
        };
        facts.check_voter_change(&after)
    }

    #[test]
    fn the_hint_for_a_change_by_several_nodes_names_the_steps() {
        let refusal = change_to("majority", &[1, 2, 4, 5]).expect_err("three nodes change");
        let steps = "remove `ha3`; then start `ha4` and add it; then start `ha5` and add it.";
        assert!(refusal.message.contains("by 3 nodes"), "{refusal:?}");
        assert!(refusal.hint.is_some_and(|hint| hint.contains(steps)));
    }

    #[test]
    fn a_node_without_a_majority_names_the_missing_voters_and_accepts_only_its_present_list() {
        let refusal = change_to("majority", &[1, 2]).expect_err("the other voters are silent");
        assert!(refusal.message.ends_with(": `ha2`, `ha3`"), "{refusal:?}");
        assert_eq!(change_to("majority", &[1, 2, 3]), Ok(()));
    }

    #[test]
    fn the_quorum_can_be_turned_off_with_any_list() {
        assert_eq!(change_to("none", &[1]), Ok(()));
    }
}
