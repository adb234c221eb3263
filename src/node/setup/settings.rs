//! The part of the configuration that the core needs.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use chinthe_config::identity::configured_address;
use chinthe_config::{self as config, Config, Endpoint, HealthCheckKind, Identity};
use chinthe_core::{self as core, BackendAddress, PreemptPolicy, Settings, VipSettings};
use chinthe_peers as peers;
use chinthe_wire::{member_id, vip_id};

/// How long a starting node waits for the health views and overrides of its peers.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// In clusters with more other nodes than this, backups advertise less often.
const SMALL_CLUSTER_PEERS: usize = 6;

/// The other nodes' addresses that the configuration has. Names of seeds are resolved later.
pub(crate) fn known_addresses(config: &Config) -> Vec<SocketAddr> {
    let seeds = config.cluster.seeds.iter().filter_map(Endpoint::known);
    seeds.chain(config.cluster.nodes.values().map(|ip| SocketAddr::new(*ip, peers::PORT))).collect()
}

/// The part of the configuration that the core needs.
pub fn core_settings(config: &Config, identity: &Identity, digest: &[u8; 32]) -> Settings {
    let seed_names = config.cluster.seeds.iter().filter(|seed| matches!(seed, Endpoint::Name(..))).count();
    let own = [identity.address, configured_address(config, identity)];
    let other_addresses: BTreeSet<IpAddr> =
        known_addresses(config).iter().map(SocketAddr::ip).filter(|ip| !own.contains(ip)).collect();
    let expected_peers = other_addresses.len() + seed_names;
    let services = config.services.iter().map(|service| core::ServiceSettings {
        id: service.id,
        name: service.name.clone(),
        backends: service.backends.iter().map(backend_settings).collect(),
    });
    let checks = config.checks.iter().map(|check| core::CheckSettings {
        id: check.id,
        rise: check.rise,
        fall: check.fall,
    });
    Settings {
        me: member_id(&identity.name),
        name: identity.name.clone(),
        address: identity.address,
        version: env!("CARGO_PKG_VERSION").into(),
        sync_timeout: match (config.cluster.seeds.is_empty(), expected_peers) {
            (true, 0) if config.vips.is_empty() => Duration::ZERO,
            // This node is the only seed, or there is none. Nodes that joined through it may have state that it does not have.
            (_, 0) => SYNC_TIMEOUT / 2,
            _ => SYNC_TIMEOUT,
        },
        config: std::array::from_fn(|i| digest[i]),
        majority_of: config.cluster.quorum.majority_of(),
        witness: config.cluster.witness.contains(&identity.name),
        expected_peers,
        small_cluster_peers: SMALL_CLUSTER_PEERS,
        vips: config.vips.iter().map(|vip| vip_settings(vip, &identity.name)).collect(),
        services: services.collect(),
        checks: checks.collect(),
    }
}

fn backend_settings(backend: &config::Backend) -> core::BackendSettings {
    let check = &backend.check;
    core::BackendSettings {
        id: backend.id,
        name: backend.name.clone(),
        address: match &backend.address {
            Endpoint::Address(address) => BackendAddress::Fixed(*address),
            name @ (Endpoint::Name(..) | Endpoint::Service(_)) => BackendAddress::Name(name.to_string()),
        },
        check_interval: check.interval.max(check.interval_down).max(check.interval_fast) + check.timeout,
        rise: check.rise,
        fall: check.fall,
        slow_start: check.slow_start,
        has_agent: matches!(check.kind, HealthCheckKind::Agent(_)),
    }
}

fn vip_settings(vip: &config::Vip, node: &str) -> VipSettings {
    let track = vip
        .track
        .iter()
        .map(|track| (track.what, core::Weight { weight: track.weight, reverse: track.reverse }));
    VipSettings {
        id: vip.id,
        name: vip.name.clone(),
        base_priority: vip.priority.on(node).copied().unwrap_or(100),
        advertisement_interval: vip.advertisement_interval,
        preempt_policy: PreemptPolicy {
            preempt: vip.preempt.on(node).copied().unwrap_or(true),
            preempt_delay: vip.preempt_delay.on(node).copied().unwrap_or_default(),
            damped: vip.preempt_damping,
            connections_below: vip.preempt_when_connections_below,
            placement: vip.placement,
        },
        probe_method: vip.probe,
        track: track.collect(),
        leader: vip.leader.as_deref().map(vip_id),
    }
}
