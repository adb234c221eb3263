//! The conversion of the configuration into the settings of the core, the state machine that makes
//! the node's decisions.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::host::identity::configured_address;
use crate::model::{Config, Endpoint, Forward, Identity, Service, Transport};
use chinthe_model::{CheckSettings, PathCheckSettings, ServiceSettings, Settings, Voters};
use chinthe_wire::member_id;

/// How long a starting node waits for gossip to deliver the other nodes' health check results and
/// operator overrides.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// In a cluster with more other nodes than this, backup nodes send their periodic advertisements
/// less often.
const SMALL_CLUSTER_PEERS: usize = 6;

/// Extracts from the configuration the settings for the core, the state machine that makes the
/// decisions of the node `identity`. `digest` is the hash of the configuration.
pub fn core_settings(config: &Config, identity: &Identity, digest: &[u8; 32]) -> Settings {
    let seed_names = config
        .cluster
        .seeds
        .iter()
        .filter(|seed| matches!(seed, Endpoint::Name(..)))
        .count();
    let own = [identity.address, configured_address(config, identity)];
    let other_addresses: BTreeSet<IpAddr> = config
        .cluster
        .named_nodes()
        .filter_map(|node| node.address())
        .filter(|ip| !own.contains(ip))
        .collect();
    let expected_peers = other_addresses.len() + seed_names;
    let services = config.services.iter().map(|service| ServiceSettings {
        id: service.id,
        name: service.name.clone(),
        backends: service
            .backends
            .iter()
            .map(|backend| backend.settings(service.transport))
            .collect(),
        drain_timeout: service.drain_timeout,
        balance: service.balance,
        rejoins: service.rejoin,
        min_backends: service.min_backends,
        is_udp: service.transport == Transport::Udp,
        closes_when_backend_down: service.close_when_backend_down,
        closes_when_backend_returns: service.close_when_backend_returns,
        path_check: path_check_settings(service),
    });
    let checks = config.checks.iter().map(|check| CheckSettings {
        id: check.id,
        rise: check.rise,
        fall: check.fall,
    });
    Settings {
        me: member_id(&identity.name),
        name: identity.name.clone(),
        address: identity.address,
        version: env!("CARGO_PKG_VERSION").into(),
        kept_override_ends: 500,
        sync_timeout: match (config.cluster.seeds.is_empty(), expected_peers) {
            (true, 0) if config.vips.is_empty() => Duration::ZERO,
            // No peer is configured: this node is the only seed, or there is none. Wait a little
            // all the same, because nodes that joined through this one may have state that it
            // lacks.
            (_, 0) => SYNC_TIMEOUT / 2,
            _ => SYNC_TIMEOUT,
        },
        config: std::array::from_fn(|i| digest[i]),
        voters: configured_voters(config),
        hang_timeout: config.cluster.hang_timeout,
        witness: config.cluster.witness.contains(&identity.name),
        named_nodes: config.cluster.named_nodes().collect(),
        expected_peers,
        small_cluster_peers: SMALL_CLUSTER_PEERS,
        vips: config
            .vips
            .iter()
            .map(|vip| vip.settings(&identity.name))
            .collect(),
        services: services.collect(),
        disabled_backends: config.disabled_backends.clone(),
        checks: checks.collect(),
    }
}

/// The nodes that vote on which node holds a VIP: all of `cluster.nodes`. `None` unless the
/// configuration has `quorum = "majority"`.
pub fn configured_voters(config: &Config) -> Option<Voters> {
    let ids = config.cluster.nodes.keys().map(|name| member_id(name));
    config.cluster.needs_majority.then(|| ids.collect())
}

/// The addresses for the path checks of a service. `None` if it has none.
pub fn path_check_settings(service: &Service) -> Option<PathCheckSettings> {
    let listen: Vec<_> = service.owned(&service.listen).collect();
    (service.path_check && !listen.is_empty()).then(|| PathCheckSettings {
        listen,
        listeners: service.owned(&service.listeners).collect(),
        is_forwarded: service.forward == Forward::Kernel,
    })
}
