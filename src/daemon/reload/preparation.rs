//! The preparation of a configuration reload: it checks the new configuration against the running
//! node, opens the new listeners, and decides whether a new daemon process is needed.

use std::collections::BTreeSet;

use super::baseline::RawClients;
use super::firewall::FirewallTrial;
use super::trial::run_trial;
use crate::setup::Node;
use crate::setup::listeners::{self, Listener, OpenedListeners};
use crate::setup::validation::{NodeStateAtValidation, ValidatedConfig, validate_config_files};
use crate::upgrade::check_admin_node_port_is_free;
use chinthe_config::{self as config, Config, ErrorReport, Failure};
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::files::ConfigFiles;
use chinthe_reload::{Baseline, Forecast, RunningNodeFacts, Trial};

/// A new configuration that has passed the checks of a reload, and that the control loop can apply.
#[derive(Debug)]
pub(crate) struct PreparedReload {
    pub(crate) valid: ValidatedConfig,
    /// The options that differ from the running configuration, as text for the operator.
    pub(crate) changed: Vec<String>,
    pub(crate) method: ReloadMethod,
}

/// How a running node applies a new configuration: in this daemon process, or by starting a new
/// one.
#[derive(Debug)]
pub(crate) enum ReloadMethod {
    /// This daemon applies the configuration itself. The field has the listeners that the
    /// configuration adds, already opened.
    InPlace(OpenedListeners),
    /// A new daemon process has to replace this one, because this one can't apply the changes.
    NewDaemon,
}

/// The control loop's reply at the start of a reload: the state of the running node, or the error
/// that explains why its configuration can't change now.
pub(crate) type RunningNodeReply = Result<RunningNode, ErrorReport>;

/// The state of the running node that a reload needs from the control loop: its configuration, its
/// listeners, and what it serves at the moment.
#[derive(Debug)]
pub(crate) struct RunningNode {
    pub(crate) node: Node,
    pub(crate) in_use: BTreeSet<Listener>,
    pub(crate) baseline: Baseline,
    pub(crate) clients: RawClients,
}

impl RunningNode {
    pub(super) fn validate_files(
        &self,
        files: &ConfigFiles,
    ) -> Result<ValidatedConfig, ErrorReport> {
        // Keep the running identity. If the node's entry in `cluster.nodes` has changed, the
        // reload starts a new daemon, which identifies the node again.
        let identity = self.node.identity.clone();
        Ok(validate_config_files(
            files,
            |_| Ok(identity),
            NodeStateAtValidation::Running(&self.baseline.running),
        )?)
    }

    fn trial_of<'a>(&'a self, valid: &'a ValidatedConfig) -> Trial<'a> {
        Trial {
            config: &valid.node.config,
            running: Some(&self.node.config),
        }
    }

    /// Runs the trial of the new configuration `valid`, and returns what it predicts for this
    /// node's services and VIPs.
    pub(super) fn forecast_reload(
        &self,
        valid: &ValidatedConfig,
        launcher: &Launcher,
    ) -> Result<Forecast, Failure> {
        let (config, trial) = (&valid.node.config, self.trial_of(valid));
        let firewall =
            (trial.concerns_firewall()).then(|| FirewallTrial::start(launcher, valid.files));
        let mut forecast = run_trial(trial, &self.baseline)?;
        match firewall.map(|started| started?.finish()) {
            Some(Ok(effects)) => forecast.add_firewall_effects(config, &self.baseline, &effects),
            Some(Err(error)) => forecast.add_cutoff(Failure::new(
                format!(
                    "the firewall's rules for `forward = \"kernel\"` could not be examined: {error}"
                ),
                "try again; `sudo chinthe doctor` examines them, too",
            )),
            None => {}
        }
        Ok(forecast)
    }

    pub(super) fn prepare_reload(
        &self,
        valid: ValidatedConfig,
        launcher: &Launcher,
        is_trial: bool,
    ) -> Result<PreparedReload, ErrorReport> {
        let running = &self.baseline.running;
        running.check_voter_change(&valid.node.config)?;
        Ok(choose_reload_method(
            &self.node.config,
            &self.in_use,
            running,
            valid,
            launcher,
            is_trial,
        )?)
    }
}

/// Decides whether a reload needs a new daemon. If not, opens the listeners that are not `in_use`
/// yet. With `is_trial` the reload is only a dry run, and the new listeners accept no clients.
fn choose_reload_method(
    current: &Config,
    in_use: &BTreeSet<Listener>,
    running: &RunningNodeFacts,
    valid: ValidatedConfig,
    launcher: &Launcher,
    is_trial: bool,
) -> Result<PreparedReload, Failure> {
    let Node {
        config, identity, ..
    } = &valid.node;
    let difference = config::difference(current, config, identity);
    if !difference.needs_restart.is_empty() {
        return Ok(PreparedReload {
            valid,
            changed: difference.into_list(),
            method: ReloadMethod::NewDaemon,
        });
    }
    check_admin_node_port_is_free(&current.admin, &config.admin, identity.address)?;
    let configured: BTreeSet<Listener> = listeners::configured_listeners(config).collect();
    let new = configured
        .difference(in_use)
        .filter(|new| !(is_trial && running.would_lose_datagrams_to(new.transport, new.address)));
    // Whether a new listener has the port of a running one, for example because a service now listens
    // at one address instead of all, or the other way round.
    let shares_port = |new: &Listener| {
        (in_use.iter()).any(|running| running.address.port() == new.address.port())
    };
    let method = match new
        .map(|new| Ok((*new, new.open(&config.proxy, launcher, !is_trial)?)))
        .collect::<Result<_, Failure>>()
    {
        // The old listener still occupies the port, and only sockets of the same user can share a
        // port. A new daemon can open the new one, because it does so before it changes its user,
        // as this daemon did for the old listener.
        Err(_) if configured.difference(in_use).any(shares_port) => ReloadMethod::NewDaemon,
        opened => ReloadMethod::InPlace(opened?),
    };
    Ok(PreparedReload {
        valid,
        changed: difference.changed,
        method,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;
    use chinthe_config::Identity;

    fn check(
        current: &Config,
        config: Config,
        identity: Identity,
    ) -> Result<PreparedReload, Failure> {
        let in_use = listeners::configured_listeners(current).collect();
        let valid = ValidatedConfig {
            node: Node {
                config: config.into(),
                identity,
                digest: String::new(),
            },
            digest: [0; 32],
            files: [0; 32],
            lints: Vec::new(),
            secrets: Vec::new(),

            certificate: None,
            interfaces: Vec::new(),
        };
        choose_reload_method(
            current,
            &in_use,
            &RunningNodeFacts::default(),
            valid,
            &Launcher::disconnected_for_tests(),
            false,
        )
    }

    #[test]
    fn a_reload_that_closes_a_listener_opens_none() {
        let two_listeners =
            config::example().replace("[\"0.0.0.0:80\"]", "[\"0.0.0.0:80\", \"0.0.0.0:81\"]");
        let (before, identity, _) = example::started(&two_listeners);
        let (after, ..) = example::started(&config::example());
        let Ok(PreparedReload {
            method: ReloadMethod::InPlace(opened),
            ..
        }) = check(&before, after, identity)
        else {
            panic!("it is not applied in place")
        };
        assert!(opened.is_empty());
    }

    #[test]
    fn another_name_of_the_cluster_needs_a_new_daemon() {
        let (before, identity, _) = example::started(&config::example());
        let (after, ..) = example::started(&config::example().replacen(
            "name = \"myweb\"",
            "name = \"other\"",
            1,
        ));
        let checked = check(&before, after, identity);
        assert!(
            matches!(checked, Ok(PreparedReload { method: ReloadMethod::NewDaemon, changed, .. }) if changed == ["cluster.name myweb -> other"])
        );
    }
}
