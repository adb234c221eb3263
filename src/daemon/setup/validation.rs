//! The validation of the configuration, and of the files that it names, against this host. A start,
//! an upgrade and the restart after a crash run only these checks. For a reload they are the first
//! part of the configuration's trial.
//!
//! They change nothing. What can only be found out by doing it follows later, for example whether a
//! listener can be opened.

use std::fs::File;
use std::io;
use std::path::Path;

use socket2::{Domain, Socket, Type};

use super::Node;
use super::errors::RunError;
use super::listeners;
use super::ports::{PortUse, admin_node_port_bind_error, admin_ports, probe_configured_ports};
use super::vrf::check_outside_vrf;
use chinthe_config::{self as config, Config, Failure, Identity, Lint, Secret};
use chinthe_privileged::forwarding::{ForwardingObstacle, missing_sysctl_for_config};
use chinthe_privileged::launcher::files::{ConfigFiles, FilesDigest};
use chinthe_privileged::launcher::privileges::User;
use chinthe_reload::{Ports, RunningNodeFacts, RunningVoters};
use chinthe_report::admin::{self, Certificate};

/// A configuration, with the files that it names, that has passed all checks on this host.
#[derive(Debug)]
pub(crate) struct ValidatedConfig {
    pub(crate) node: Node,
    /// The full digest of the configuration. `node.digest` has only its beginning.
    pub(crate) digest: [u8; 32],
    pub(crate) files: FilesDigest,
    pub(crate) lints: Vec<Lint>,
    /// The cluster's secrets. The first one encrypts outgoing messages, and all are accepted for
    /// incoming ones.
    pub(crate) secrets: Vec<Secret>,

    pub(crate) certificate: Option<Certificate>,
    /// The name of each VIP's network interface on this node, in the order of the configuration.
    pub(crate) interfaces: Vec<String>,
}

/// The state of the node when a configuration is validated. It decides how strict the checks of the
/// host are.
#[derive(Clone, Copy)]
pub(crate) enum NodeStateAtValidation<'a> {
    Stopped,
    /// The daemon restarts after a crash, with the files that the crashed daemon ran with.
    Crashed,
    /// The node is running, and the files are for a reload or an upgrade.
    Running(&'a RunningNodeFacts),
}

/// The facts of the running `node`, whose services listen at `ports`.
pub(crate) fn running_node_facts(
    node: &Node,
    ports: Ports,
    voters: Option<RunningVoters>,
) -> RunningNodeFacts {
    let config = &node.config;
    let admin_ports = admin_ports(config, node.identity.address);
    let node = &node.identity.name;
    RunningNodeFacts {
        admin_ports: admin_ports.map(|(_, address)| address).collect(),
        interfaces: config.vip_interfaces(node),
        ports,
        lacks_forwarding: missing_sysctl_for_config(config, node).is_some(),
        voters,
    }
}

impl ValidatedConfig {
    pub(crate) fn log_warnings(&self) {
        for lint in &self.lints {
            tracing::warn!(line = lint.line, "{}", lint.message);
        }
    }
}

/// Parses the configuration `files`, and checks them against this host. `find_node` returns this
/// node's name and address for the parsed configuration.
pub(crate) fn validate_config_files(
    files: &ConfigFiles,
    find_node: impl FnOnce(&Config) -> Result<Identity, Failure>,
    before: NodeStateAtValidation<'_>,
) -> Result<ValidatedConfig, RunError> {
    let (mut config, lints) = files.parse_config().map_err(RunError::Config)?;
    let digest = config::digest(&config);
    let identity = find_node(&config)?;
    let open = |path: &Path| files.open_copy_of(path);
    let secrets = config::read_secrets(&config::secret_path(&config), open)?;
    let ValuesReadFromHost {
        certificate,
        interfaces,
    } = check_config_against_host(&mut config, &identity, before, open)?;
    let node = Node {
        config: config.into(),
        identity,
        digest: config::hex(&digest[..8]),
    };
    Ok(ValidatedConfig {
        node,
        digest,
        files: files.digest(),
        lints,
        secrets,
        certificate,
        interfaces,
    })
}

/// The values that the validation of a configuration has read from this host: the admin server's
/// certificate, and the VIPs' interfaces.
pub(crate) struct ValuesReadFromHost {
    /// The admin server's certificate.
    certificate: Option<Certificate>,
    /// The name of each VIP's network interface on this node, in the order of the configuration.
    interfaces: Vec<String>,
}

/// Checks a parsed configuration against this host, and completes it for this node. `open` opens
/// the files that it names.
pub(crate) fn check_config_against_host(
    config: &mut Config,
    identity: &Identity,
    before: NodeStateAtValidation<'_>,
    open: impl Fn(&Path) -> io::Result<File> + Copy,
) -> Result<ValuesReadFromHost, Failure> {
    if let NodeStateAtValidation::Running(running) = before {
        running.check_voter_change(config)?;
    }
    if let Some(path) = &config.admin.token_file {
        let token = admin::read_token(path, open(path))?;
        config.admin.set_file_token(&token);
    }
    let certificate = Certificate::read(&config.admin, open)?;
    let interfaces = if config.cluster.witness.contains(&identity.name) {
        reduce_to_witness(config);
        Vec::new()
    } else {
        find_vip_interfaces(config, &identity.name, before)?
    };
    chinthe_health::read_tls_files(config, open)?;
    refuse_reload_if_kernel_cannot_forward(config, &identity.name, before)?;
    match before {
        NodeStateAtValidation::Stopped => {
            check_ports_are_free(config, identity, &RunningNodeFacts::default())?;
        }
        // After a crash, a port that another program has taken doesn't prevent the start. The node
        // runs without that listener, and reports it.
        NodeStateAtValidation::Crashed => {}
        NodeStateAtValidation::Running(running) => check_ports_are_free(config, identity, running)?,
    }
    Ok(ValuesReadFromHost {
        certificate,
        interfaces,
    })
}

fn check_ports_are_free(
    config: &Config,
    identity: &Identity,
    running: &RunningNodeFacts,
) -> Result<(), Failure> {
    for port in probe_configured_ports(
        config,
        identity.address,
        &running.ports,
        &running.admin_ports,
    ) {
        let Err(error) = port.state else { continue };
        return Err(match port.purpose {
            PortUse::NodePort => admin_node_port_bind_error(port.address, &error),
            PortUse::Admin => admin::tcp_failure(port.address, &error),
            PortUse::Service(_) | PortUse::Peers => listeners::bind_failure(port.address, &error),
        });
    }
    Ok(())
}

/// Only a starting daemon can test this option, before it gives up its privileges.
pub(crate) fn check_congestion_control(config: &Config) -> Result<(), Failure> {
    let Some(name) = &config.proxy.congestion_control else {
        return Ok(());
    };
    chinthe_proxy::check_congestion_control(name)
        .map_err(|error| congestion_control_unavailable_error(name, &error))
}

/// The user that the daemon will run as.
pub(crate) fn find_user(config: &Config) -> Result<User, Failure> {
    User::find(config.user.as_deref()).map_err(|error| user_lookup_error(config, &error))
}

fn congestion_control_unavailable_error(name: &str, error: &io::Error) -> Failure {
    let hint = if error.kind() == io::ErrorKind::PermissionDenied {
        "net.ipv4.tcp_allowed_congestion_control lists those that do not need CAP_NET_ADMIN"
            .to_owned()
    } else {
        let available =
            std::fs::read_to_string("/proc/sys/net/ipv4/tcp_available_congestion_control");
        let available = available.unwrap_or_default();
        format!(
            "available are: {}; `modprobe tcp_{name}` may add it",
            available.trim()
        )
    };
    Failure::new(
        format!("can't use the congestion control `{name}`: {error}"),
        hint,
    )
}

fn user_lookup_error(config: &Config, error: &io::Error) -> Failure {
    let name = config.user.as_deref().unwrap_or("nobody");
    let message = format!("`user`: can't find the user `{name}`: {error}");
    Failure::new(
        message,
        format!("`useradd --system --no-create-home {name}` creates it"),
    )
}

/// Removes the services and checks from the configuration of a witness: a node that only votes on
/// which node holds a VIP, and never holds one itself.
fn reduce_to_witness(config: &mut Config) {
    // The witness passes the overrides of these backends on, and must not end them.
    for service in config.services.drain(..) {
        let backends = service.backends.into_iter();
        config
            .disabled_backends
            .extend(backends.map(|backend| (service.name.clone(), backend.name)));
    }
    config.disabled_services.clear();
    config.checks.clear();
    for vip in &mut config.vips {
        vip.track.clear();
        vip.path_check = false;
        vip.priority = config::PerNode::all(1);
    }
}

fn find_vip_interfaces(
    config: &Config,
    node: &str,
    before: NodeStateAtValidation<'_>,
) -> Result<Vec<String>, Failure> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).map_err(|error| {
        Failure::new(format!("can't open a socket: {error}"), "see `ulimit -n`")
    })?;
    let mut interfaces = Vec::new();
    for vip in &config.vips {
        let interface = config::interfaces::of_vip(vip, node)?;
        let is_in_use = match before {
            NodeStateAtValidation::Stopped => false,
            NodeStateAtValidation::Crashed => true,
            NodeStateAtValidation::Running(running) => running.interfaces.contains(interface),
        };
        // With `announce = "route"` the interface is a tunnel that the guard creates later.
        let may_be_missing = is_in_use || vip.announce == config::Announce::Route;
        if !may_be_missing && rustix::net::netdevice::name_to_index(&socket, interface).is_err() {
            let hint = "`ip link` lists the interfaces; `interface = { NODE = \"…\" }` sets one for each node";
            return Err(Failure::new(
                format!("this machine has no interface `{interface}`"),
                hint,
            ));
        }
        if !is_in_use && !interfaces.contains(interface) {
            check_outside_vrf(interface)?;
        }
        interfaces.push(interface.clone());
    }
    Ok(interfaces)
}

/// Refuses a reload that needs kernel forwarding which this host lacks, because the running node
/// would lose its VIPs. A starting node is not refused: it holds no VIP, waits for the setting, and
/// reports it.
fn refuse_reload_if_kernel_cannot_forward(
    config: &Config,
    node: &str,
    before: NodeStateAtValidation<'_>,
) -> Result<(), Failure> {
    match (before, missing_sysctl_for_config(config, node)) {
        (
            NodeStateAtValidation::Running(RunningNodeFacts {
                lacks_forwarding: false,
                ..
            }),
            Some(ForwardingObstacle { reason, hint }),
        ) => Err(Failure::new(
            format!("the kernel does not forward connections: {reason}"),
            hint,
        )),
        _ => Ok(()),
    }
}
