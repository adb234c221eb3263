//! Checks of a configuration that a running node has read again.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::{RunError, node_port, start};
use crate::admin::ReloadRefused;
use crate::config::{self, Config, Forward, Identity};
use crate::core::ServiceId;
use crate::forwarding::{Missing, missing_for};
use crate::launcher::Launcher;
use crate::proxy::Listeners;
use crate::wire::service_id;

/// The control loop waits while the launcher opens listeners. A new daemon opens more than this, so that no VIP moves meanwhile.
const MAX_NEW_LISTENERS: usize = 16;

/// How a running node applies a configuration.
pub(super) enum Checked {
    InPlace(Box<NewConfig>),
    /// A new daemon has to replace this one for these changes. It makes the remaining checks.
    NewDaemon(Vec<String>),
}

/// A configuration that the running node can apply.
pub(super) struct NewConfig {
    pub(super) config: Config,
    pub(super) digest: [u8; 32],
    /// What has changed, for the operator.
    pub(super) changed: Vec<String>,
    pub(super) listeners: Listeners,
    /// The interface of each VIP on this node.
    pub(super) interfaces: Vec<String>,
}

impl From<RunError> for ReloadRefused {
    fn from(error: RunError) -> Self {
        match error {
            RunError::Problems(report) => Self { report },
            RunError::Refused { message, hint } => Self { report: format!("error: {message}\nhint: {hint}") },
        }
    }
}

/// Checks whether a running node can apply `config`, and opens the new listeners. Changes nothing else. The result of a trial is not
/// for use.
pub(super) fn check(
    current: &Config,
    mut config: Config,
    identity: &Identity,
    launcher: &Launcher,
    is_trial: bool,
) -> Result<Checked, ReloadRefused> {
    let digest = config::digest(&config);
    if config.cluster.witness.contains(&identity.name) {
        start::reduce_to_witness(&mut config);
    }
    let difference = config::difference(current, &config, identity);
    let is_in_use =
        |name: &String| current.vips.iter().any(|vip| vip.interface.on(&identity.name) == Some(name));
    let interfaces = start::vip_interfaces(&config, identity, is_in_use)?;
    let is_forwarding =
        |config: &Config| config.services.iter().any(|service| service.forward == Forward::Kernel);
    if !is_forwarding(current)
        && let Some(Missing { reason, hint }) = missing_for(&config, &identity.name)
    {
        // Otherwise this node would release all its VIPs: it could not serve their clients.
        let report = format!("error: the kernel does not forward connections: {reason}\nhint: {hint}");
        return Err(ReloadRefused { report });
    }
    node_port::check_is_free(&current.admin, &config.admin, identity.address)?;
    let new_listeners = listeners_only_in(&config, current).len();
    if !difference.needs_restart.is_empty() || new_listeners > MAX_NEW_LISTENERS {
        let options = difference.needs_restart.iter().map(|option| option.replace('`', ""));
        return Ok(Checked::NewDaemon(options.chain(difference.changed).collect()));
    }
    let opened = match start::open_new_listeners(current, &config, launcher, is_trial) {
        // Only sockets of one user can share a port. A new daemon opens them before it changes its user, as this one has.
        Err(_) if is_port_taken_over(current, &config) => return Ok(Checked::NewDaemon(difference.changed)),
        opened => opened?,
    };
    Ok(Checked::InPlace(Box::new(NewConfig {
        digest,
        interfaces,
        changed: difference.changed,
        listeners: Listeners { opened, closed: listeners_only_in(current, &config) },
        config,
    })))
}

/// Whether the port of a closed listener stays in use, for example at one address instead of all.
fn is_port_taken_over(before: &Config, after: &Config) -> bool {
    let ports: BTreeSet<u16> =
        after.services.iter().flat_map(config::Service::listeners).map(SocketAddr::port).collect();
    listeners_only_in(before, after).iter().any(|(_, address)| ports.contains(&address.port()))
}

/// The addresses on which services listen with the first configuration, but not with the second.
fn listeners_only_in(before: &Config, after: &Config) -> Vec<(ServiceId, SocketAddr)> {
    let mut closed = Vec::new();
    for service in &before.services {
        let after = after.services.iter().find(|after| after.name == service.name);
        for address in service.listeners() {
            if after.is_none_or(|after| !after.has_listener(service.transport, address)) {
                closed.push((service_id(&service.name), *address));
            }
        }
    }
    closed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::start::example;

    #[test]
    fn a_reload_finds_closed_listeners() {
        let two_listeners = config::example().replace("[\"0.0.0.0:80\"]", "[\"0.0.0.0:80\", \"0.0.0.0:81\"]");
        let (before, identity, _) = example::started(&two_listeners);
        let (after, ..) = example::started(&config::example());
        let Ok(Checked::InPlace(new)) = check(&before, after, &identity, &Launcher::missing(), false) else {
            panic!("it is not applied in place")
        };
        let service = service_id(&before.services[0].name);
        assert_eq!(new.listeners.closed, [(service, "0.0.0.0:81".parse().expect("an address"))]);
        assert!(new.listeners.opened.iter().all(Vec::is_empty));
    }

    #[test]
    fn another_name_of_the_cluster_needs_a_new_daemon() {
        let (before, identity, _) = example::started(&config::example());
        let (after, ..) =
            example::started(&config::example().replacen("name = \"myweb\"", "name = \"other\"", 1));
        let checked = check(&before, after, &identity, &Launcher::missing(), false);
        assert!(matches!(checked, Ok(Checked::NewDaemon(changed)) if changed == ["cluster.name"]));
    }
}
