//! The checks of the configuration and of the files that it names. Start, reload, upgrade and the restart after a crash share them.
//!
//! They change nothing. What can only be found out by doing it follows later, for example whether a listener can be opened.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};

use crate::RunError;
use crate::start::listener_error;
use chinthe_config::{self as config, Config, Failure, Identity, Lint, Secret, Transport};
use chinthe_privileged::forwarding::{Missing, missing_for};
use chinthe_privileged::launcher::files::{Files, FilesDigest};
use chinthe_proxy as proxy;
use chinthe_report::admin::{self, Certificate, Token};

/// Files with which this node can run.
#[derive(Debug)]
pub(crate) struct Valid {
    /// On a witness without services and checks.
    pub(crate) config: Config,
    /// The digest of the whole configuration, which nodes compare.
    pub(crate) digest: [u8; 32],
    pub(crate) files: FilesDigest,
    pub(crate) lints: Vec<Lint>,
    pub(crate) identity: Identity,
    /// The first one seals.
    pub(crate) secrets: Vec<Secret>,
    pub(crate) token: Option<Token>,
    pub(crate) certificate: Option<Certificate>,
    /// The interface of each VIP on this node.
    pub(crate) interfaces: Vec<String>,
}

/// What the node has done before it gets the files.
#[derive(Clone, Copy)]
pub(crate) enum Before<'a> {
    Stopped,
    /// Its daemon has run with the same files.
    Crashed,
    /// The files replace its configuration.
    Running(&'a Running),
}

/// What a running node uses or lacks on its host. Neither is a reason to refuse other files.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Running {
    /// They may be missing at the moment.
    interfaces: BTreeSet<String>,
    /// The ports of its services. A new daemon takes them from the sockets that it inherits.
    #[serde(skip)]
    pub(crate) ports: BTreeSet<(Transport, u16)>,
    lacks_forwarding: bool,
}

impl Running {
    pub(crate) fn new(config: &Config, node: &str) -> Self {
        let ports = config.services.iter().flat_map(|service| {
            service.listeners().iter().map(|address| (service.transport, address.port()))
        });
        Self {
            interfaces: config.vips.iter().filter_map(|vip| vip.interface.on(node)).cloned().collect(),
            ports: ports.collect(),
            lacks_forwarding: missing_for(config, node).is_some(),
        }
    }
}

impl Valid {
    pub(crate) fn log_warnings(&self) {
        for lint in &self.lints {
            tracing::warn!(line = lint.line, "{}", lint.message);
        }
    }
}

/// Checks `files` against this host. `find_node` returns the node's name and address.
pub(crate) fn validate(
    files: &Files,
    find_node: impl FnOnce(&Config) -> Result<Identity, Failure>,
    before: Before<'_>,
) -> Result<Valid, RunError> {
    let (mut config, lints) = files.load().map_err(RunError::Config)?;
    let (digest, identity) = (config::digest(&config), find_node(&config)?);
    let open = |path: &Path| files.open(path);
    let secrets = config::read_secrets(&config::secret_path(&config), open)?;
    let token = config.admin.token_file.as_deref().map(|path| admin::read_opened_token(path, open(path)));
    let token = token.transpose()?;
    let certificate = Certificate::read(&config.admin, open)?;
    let interfaces = if config.cluster.witness.contains(&identity.name) {
        reduce_to_witness(&mut config);
        Vec::new()
    } else {
        vip_interfaces(&config, &identity.name, before)?
    };
    check_forwarding(&config, &identity.name, before)?;
    check_ports(&config, before)?;
    Ok(Valid {
        config,
        digest,
        files: files.digest(),
        lints,
        identity,
        secrets,
        token,
        certificate,
        interfaces,
    })
}

/// A witness votes on the VIPs. It has no services and no checks.
pub(crate) fn reduce_to_witness(config: &mut Config) {
    config.services.clear();
    config.disabled_services.clear();
    config.checks.clear();
    for vip in &mut config.vips {
        vip.track.clear();
        vip.priority = config::PerNode::all(1);
    }
}

fn vip_interfaces(config: &Config, node: &str, before: Before<'_>) -> Result<Vec<String>, Failure> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)
        .map_err(|error| Failure::new(format!("can't open a socket: {error}"), "see `ulimit -n`"))?;
    let mut interfaces = Vec::new();
    for vip in &config.vips {
        let Some(interface) = vip.interface.on(node) else {
            let message = format!("`{}` has no interface on node `{node}`", vip.name);
            let hint = "add the node to the VIP's `interface`, or choose another name with `--node`";
            return Err(Failure::new(message, hint));
        };
        let is_in_use = match before {
            Before::Stopped => false,
            Before::Crashed => true,
            Before::Running(running) => running.interfaces.contains(interface),
        };
        if !is_in_use && rustix::net::netdevice::name_to_index(&socket, interface).is_err() {
            let hint =
                "`ip link` lists the interfaces; `interface = { NODE = \"…\" }` sets one for each node";
            return Err(Failure::new(format!("this machine has no interface `{interface}`"), hint));
        }
        interfaces.push(interface.clone());
    }
    Ok(interfaces)
}

/// A node that can't forward holds no VIP. A running one would lose its VIPs; one that starts waits for the setting and reports it.
fn check_forwarding(config: &Config, node: &str, before: Before<'_>) -> Result<(), Failure> {
    match (before, missing_for(config, node)) {
        (Before::Running(Running { lacks_forwarding: false, .. }), Some(Missing { reason, hint })) => {
            Err(Failure::new(format!("the kernel does not forward connections: {reason}"), hint))
        }
        _ => Ok(()),
    }
}

/// Two daemons of the same user could share a port without an error, so each port is checked before it is opened.
/// The node's own ports count as free: a service can move between `*:80` and one address with that port.
fn check_ports(config: &Config, before: Before<'_>) -> Result<(), Failure> {
    let is_own = |port| matches!(before, Before::Running(running) if running.ports.contains(&port));
    for service in &config.services {
        for address in
            service.listeners().iter().filter(|address| !is_own((service.transport, address.port())))
        {
            match proxy::check_port_is_free(service.transport, *address) {
                // The launcher may have the permission.
                Err(error) if error.kind() != io::ErrorKind::PermissionDenied => {
                    return Err(listener_error(*address, &error));
                }
                Ok(()) | Err(_) => {}
            }
        }
    }
    Ok(())
}
