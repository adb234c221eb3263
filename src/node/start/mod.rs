//! Start of the node: from the configuration file to open sockets and a running guard.
//!
//! Everything that can fail on a wrongly configured machine happens here. The guard comes last, because it is the first
//! to change the network.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use socket2::Socket;

use crate::guard_supervisor::GuardSupervisor;
use crate::setup::node_port::NodePort;
use crate::setup::validation::{Before, Running, Valid, validate};
use crate::upgrade::{Inherited, Purpose, Sockets, open_admin};
use crate::{RunError, RunOptions};
use chinthe_config::identity::{ThisHost, configured_address};
use chinthe_config::{
    self as config, Config, Endpoint, Failure, Forward, HealthCheckKind, Identity, Secret, Transport,
};
use chinthe_core::{
    self as core, BackendAddress, Core, Incarnation, Input, PreemptPolicy, ServiceId, Settings, VipSettings,
};
use chinthe_peers::{self as peers, Peers, gossip};
use chinthe_privileged::guard::{GuardError, Instance, clock};
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::files::Files;
use chinthe_privileged::launcher::privileges::{User, can_change_network};
use chinthe_proxy as proxy;
use chinthe_report::admin;
use chinthe_report::telemetry::Tracing;
use chinthe_wire::seal::Keyring;
use chinthe_wire::{member_id, random, vip_id};

/// How long a starting node waits for the health views and overrides of its peers.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// In clusters with more other nodes than this, backups advertise less often.
const SMALL_CLUSTER_PEERS: usize = 6;

/// A node with everything that can fail at the start.
pub(super) struct Prepared {
    pub(super) config: Config,
    pub(super) digest: [u8; 32],
    pub(super) identity: Identity,
    pub(super) core: Core,
    pub(super) peers: Peers,
    pub(super) guard: GuardSupervisor,
    /// For each worker of the proxy.
    pub(super) listeners: Vec<Vec<(ServiceId, Socket)>>,
    pub(super) admin: admin::Listeners,
    pub(super) node_port: NodePort,
    /// Copies of the admin server's listeners, for a new daemon.
    pub(super) admin_sockets: Sockets,
    pub(super) token: Option<admin::Token>,
    pub gossip: gossip::Settings,
    pub(super) tracing: Option<Tracing>,
}

/// Reads and validates the files with which this daemon starts. The flag is true after a crash: then they are those of the last
/// daemon, not those on the disk.
pub(super) fn read(
    options: &RunOptions,
    launcher: &Launcher,
    inherited: &Inherited,
) -> Result<(Valid, bool), RunError> {
    let (files, before) = if inherited.node.is_some() {
        // The launcher can be an earlier version, which doesn't understand the file.
        (Files::read(&options.config), Before::Running(&inherited.running))
    } else if let Some(files) = launcher.working_files().map_err(|error| launcher_error(&error))? {
        (files, Before::Crashed)
    } else {
        (launcher.read_files().map_err(|error| launcher_error(&error))?, Before::Stopped)
    };
    let valid = validate(&files, |config| identify(config, options.node.as_deref(), inherited), before)?;
    Ok((valid, matches!(before, Before::Crashed)))
}

/// `node` is the node's name, if the operator has chosen one.
fn identify(config: &Config, node: Option<&str>, inherited: &Inherited) -> Result<Identity, Failure> {
    let identity = config::identify(config, node, &ThisHost)?;
    match inherited.node.as_ref().filter(|running| **running != identity.name) {
        None => Ok(identity),
        Some(running) => Err(Failure::new(
            format!("the name of a running node cannot change: `{running}` would become `{}`", identity.name),
            "restart chinthe on this node, or undo the change of `cluster.nodes` or of the host name",
        )),
    }
}

/// Opens what the node needs. Beside an old daemon, no guard starts and nothing changes for clients.
pub(super) fn prepare(
    valid: Valid,
    launcher: &Arc<Launcher>,
    user: &User,
    inherited: &mut Inherited,
    has_crashed: bool,
) -> Result<Prepared, Failure> {
    let Valid { config, digest, identity, secrets, token, certificate, interfaces, .. } = valid;
    let keyring = Keyring::new(secrets[0].as_bytes(), &config.cluster.name);
    keyring.replace(secrets.iter().map(Secret::as_bytes));
    // It has threads that talk to the collector.
    let tracing = user.run(|| Tracing::from_environment(&config.cluster.name, &identity.name));
    let tracing = tracing.map_err(|error| privileges_error(&error))??;

    if let Some(name) = &config.proxy.congestion_control {
        proxy::check_congestion_control(name).map_err(|error| congestion_control_error(name, &error))?;
    }
    let (id, incarnation, cookies) = (member_id(&identity.name), Incarnation(random()), random());
    let own = peers::Identity { id, address: identity.address, incarnation, cookies };
    let peers =
        Peers::open(&own, &keyring, &interfaces, inherited.sockets.take(&Purpose::Peers(identity.address)));
    let mut peers = peers?;
    peers.add_configured(known_addresses(&config));
    let gossip = gossip::Settings {
        name: identity.name.clone(),
        address: SocketAddr::new(identity.address, peers::PORT),
        cluster: config.cluster.name.clone(),
        keyring: keyring.clone(),
        id,
        incarnation,
        cookies,
    };
    let (mut admin, admin_sockets) = open_admin(&config, user, inherited, has_crashed)?;
    let node_port = NodePort::open(&config.admin, identity.address, certificate, inherited, has_crashed)?;
    admin.node = Some(node_port.subscribe());

    let mut core = Core::new(core_settings(&config, &identity, &digest), clock::now());
    let instance = inherited
        .sockets
        .take(&Purpose::Instance)
        .and_then(Instance::inherit)
        .unwrap_or_else(Instance::claim);
    let needs_privileges = !interfaces.is_empty();
    let mut guard =
        GuardSupervisor::new(&config, interfaces, &identity, keyring, &core, Arc::clone(launcher), instance);
    let listeners = if inherited.node.is_none() {
        guard.start(&mut core).map_err(guard_error)?;
        open(&config, |_, _| true, launcher, false)?
    } else if needs_privileges && !can_change_network() {
        return Err(Failure::new(
            "the new daemon can't change addresses",
            "its program needs the capabilities CAP_NET_ADMIN and CAP_NET_RAW",
        ));
    } else {
        inherited.service_listeners(&config, launcher)?
    };
    for service in config.services.iter().filter(|service| service.forward == Forward::Proxy) {
        let service = service.id;
        core.handle(Input::Listening { service, listening: true }, clock::now());
    }
    Ok(Prepared {
        config,
        digest,
        identity,
        core,
        peers,
        guard,
        listeners,
        admin,
        node_port,
        admin_sockets,
        token,
        gossip,
        tracing,
    })
}

/// Opens the listeners that `after` has and `before` does not have. Those of a trial take no client from the running ones.
pub(super) fn open_new_listeners(
    before: &Config,
    running: &Running,
    after: &Config,
    launcher: &Launcher,
    is_trial: bool,
) -> Result<Vec<Vec<(ServiceId, Socket)>>, Failure> {
    let is_new = |service: &config::Service, address: &SocketAddr| {
        let before = before.services.iter().find(|before| before.name == service.name);
        let takes_datagrams =
            service.transport == Transport::Udp && running.ports.contains(&(Transport::Udp, address.port()));
        !(is_trial && takes_datagrams)
            && before.is_none_or(|before| !before.has_listener(service.transport, address))
    };
    open(after, is_new, launcher, is_trial)
}

/// Opens the `selected` listeners for each worker. The launcher binds those for which the daemon has no permission.
fn open(
    config: &Config,
    selected: impl Fn(&config::Service, &SocketAddr) -> bool,
    launcher: &Launcher,
    is_trial: bool,
) -> Result<Vec<Vec<(ServiceId, Socket)>>, Failure> {
    let config::Proxy { backlog, congestion_control, .. } = &config.proxy;
    let bind = |socket: &Socket, address: SocketAddr| launcher.bind(socket.as_fd(), address);
    proxy::raise_open_files_limit();
    let mut all = Vec::new();
    for _worker in 0..count_workers(&config.proxy) {
        let mut listeners = Vec::new();
        for service in &config.services {
            for address in service.listeners().iter().filter(|address| selected(service, address)) {
                let listener = match service.transport {
                    Transport::Tcp if is_trial => {
                        proxy::prepare_listener(*address, congestion_control.as_deref(), bind)
                    }
                    Transport::Tcp => proxy::listen(*address, *backlog, congestion_control.as_deref(), bind),
                    Transport::Udp => proxy::listen_udp(*address, bind),
                };
                let listener = listener.map_err(|error| listener_error(*address, &error))?;
                listeners.push((service.id, listener));
            }
        }
        all.push(listeners);
    }
    Ok(all)
}

pub(super) fn count_workers(settings: &config::Proxy) -> usize {
    settings.workers.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
}

/// The other nodes' addresses that the configuration has. Names of seeds are resolved later.
pub(super) fn known_addresses(config: &Config) -> Vec<SocketAddr> {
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

pub(super) fn listener_error(address: SocketAddr, error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::AddrInUse => Failure::new(
            format!("{address} is in use"),
            format!("`ss -ltnp 'sport = :{}'` shows the program that uses it", address.port()),
        ),
        io::ErrorKind::PermissionDenied => Failure::new(
            format!("can't listen on {address}: {error}"),
            "ports below 1024 need CAP_NET_BIND_SERVICE, or root",
        ),
        _ => Failure::new(
            format!("can't listen on {address}: {error}"),
            "`listen` sets the addresses and ports of a service",
        ),
    }
}

fn congestion_control_error(name: &str, error: &io::Error) -> Failure {
    let hint = if error.kind() == io::ErrorKind::PermissionDenied {
        "net.ipv4.tcp_allowed_congestion_control lists those that do not need CAP_NET_ADMIN".to_owned()
    } else {
        let available = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_available_congestion_control");
        let available = available.unwrap_or_default();
        format!("available are: {}; `modprobe tcp_{name}` may add it", available.trim())
    };
    Failure::new(format!("can't use the congestion control `{name}`: {error}"), hint)
}

/// The daemon could not give up its privileges.
pub(super) fn privileges_error(error: &io::Error) -> Failure {
    Failure::new(
        format!("can't run without privileges: {error}"),
        "please report it, with the kernel's version",
    )
}

pub(super) fn launcher_error(error: &io::Error) -> Failure {
    Failure::new(
        format!("the launcher has not read the configuration: {error}"),
        "`chinthe run` may wait for a disk; try again",
    )
}

fn guard_error(error: GuardError) -> Failure {
    match error {
        GuardError::Refused { error, hint } => Failure::new(error, hint),
        error @ (GuardError::Ended | GuardError::Hung | GuardError::Unreachable(_)) => {
            Failure::new(error, "run `chinthe` as root, and check that its program file is executable")
        }
    }
}

#[cfg(test)]
pub(super) mod example;
