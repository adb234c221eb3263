//! Checks of a configuration that a running node has read again.

use std::net::SocketAddr;

use super::{RunError, node_port, start};
use crate::admin::ReloadRefused;
use crate::config::{self, Config, Forward, Identity};
use crate::core::ServiceId;
use crate::forwarding::{Missing, missing_for};
use crate::launcher::Launcher;
use crate::proxy::Listeners;
use crate::wire::service_id;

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

/// Checks whether a running node can apply `config`, and opens the new listeners. Changes nothing else.
pub(super) fn check(
    current: &Config,
    mut config: Config,
    identity: &Identity,
    launcher: &Launcher,
) -> Result<NewConfig, ReloadRefused> {
    let digest = config::digest(&config);
    if config.cluster.witness.contains(&identity.name) {
        start::reduce_to_witness(&mut config);
    }
    let difference = config::difference(current, &config, identity);
    if !difference.needs_restart.is_empty() {
        return Err(ReloadRefused::needs_restart(&difference.needs_restart));
    }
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
    node_port::check_is_free(Some(&current.admin), &config.admin, identity.address)?;
    let opened = start::open_new_listeners(current, &config, launcher)?;
    Ok(NewConfig {
        digest,
        interfaces,
        changed: difference.changed,
        listeners: Listeners { opened, closed: closed_listeners(current, &config) },
        config,
    })
}

/// The addresses on which services listen now and no longer will.
fn closed_listeners(before: &Config, after: &Config) -> Vec<(ServiceId, SocketAddr)> {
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
        let new = check(&before, after, &identity, &Launcher::missing())
            .map_err(|refused| refused.report)
            .expect("it is accepted");
        let service = service_id(&before.services[0].name);
        assert_eq!(new.listeners.closed, [(service, "0.0.0.0:81".parse().expect("an address"))]);
        assert!(new.listeners.opened.iter().all(Vec::is_empty));
    }

    #[test]
    fn a_change_that_needs_a_restart_is_refused() {
        let (before, identity, _) = example::started(&config::example());
        let (after, ..) =
            example::started(&config::example().replacen("name = \"myweb\"", "name = \"other\"", 1));
        let refused = check(&before, after, &identity, &Launcher::missing())
            .err()
            .expect("the cluster has another name");
        assert!(refused.report.contains("`cluster.name`"), "{}", refused.report);
    }
}
