//! The control loop's steps in a reload. The background thread has read and tried the files.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::{Driver, upgrade};
use crate::reload::{
    LoopRequest, PreparedReload, RawClients, ReloadMethod, RunningNode, RunningNodeReply,
    cluster_view, observe_baseline, running_voters,
};
use crate::setup::Node;
use crate::setup::listeners::{Listener, OpenedListeners};
use crate::setup::validation::{ValidatedConfig, running_node_facts};
use crate::upgrade::{NewDaemonReason, Replacement, Requester};
use chinthe_config::{self as config, ErrorReport, Failure, Secret, core_settings};
use chinthe_core::{Input, NodeInput};
use chinthe_privileged::clock;
use chinthe_reload::{Baseline, LastLosses, RunningVoters};
use chinthe_report::admin::{ReloadResult, Reloaded};

impl Driver {
    /// An answer fails only if the thread or the admin client that waits for it is gone.
    pub(super) fn handle_reload_request(&mut self, request: LoopRequest) {
        match request {
            LoopRequest::Begin { is_signal, answer } => self.begin_reload(is_signal, answer),
            LoopRequest::Baseline(answer) => {
                _ = answer.send((self.baseline_for_config_trial(), self.raw_clients()));
            }
            LoopRequest::View(answer) => {
                _ = answer.send(cluster_view(self.core.roster(), &self.node));
            }
            LoopRequest::AcceptSecrets(secrets) => {
                let secrets = secrets.iter().map(Secret::as_bytes);
                self.guard.keyring.accept(secrets);
            }
            LoopRequest::ShowFileError(error) => self.report.incidents.file_error = error,
            LoopRequest::ShowAppliedRefusal(error) => {
                self.report.incidents.reload_error = Some(error.into());
                self.report.incidents.runs_refused_file = true;
            }
            LoopRequest::StartNewDaemon(reason) => upgrade::start_new_daemon(self, reason),
            LoopRequest::Finish(checked, requester) => self.finish_reload(checked, requester),
        }
    }

    /// Tells the background thread what runs now, so that it can check new files against that.
    fn begin_reload(&mut self, is_signal: bool, answer: oneshot::Sender<RunningNodeReply>) {
        if is_signal && self.postpone_reload_if_upgrading() {
            return;
        }
        let current = self
            .refuse_if_stopping_or_upgrading()
            .map(|()| RunningNode {
                node: self.node.clone(),
                in_use: self.services.listeners.configured_or_open(),
                baseline: self.baseline_for_config_trial(),
                clients: self.raw_clients(),
            });
        // The send fails only if the background thread has ended.
        let _ = answer.send(current);
    }

    /// Fails while the daemon is stopping or a new daemon is starting, because the configuration
    /// must not change then.
    pub(super) fn refuse_if_stopping_or_upgrading(&self) -> Result<(), ErrorReport> {
        if self.stop.is_some() {
            return Err(Failure::new(
                "the daemon is stopping",
                "it reads the file at its next start",
            )
            .into());
        }
        if self.upgrade.is_some() {
            return Err(
                Failure::new("a new daemon is starting", "try again in a few seconds").into(),
            );
        }
        Ok(())
    }

    pub(super) fn running_voters(&self) -> Option<RunningVoters> {
        let (core, now) = (&self.core, clock::now());
        let quorum = core.quorum()?;
        Some(running_voters(
            &self.node.config,
            quorum,
            core.holders(),
            &core.node_order(now),
            now,
        ))
    }

    fn raw_clients(&mut self) -> RawClients {
        self.services.update_client_sample(clock::now());
        let sample = self.services.clients.clients();
        RawClients {
            sample: sample.map(|(client, _)| client.clone()).collect(),
            config: Arc::clone(&self.node.config),
            orders: Arc::clone(self.core.services().client_orders()),
            last_losses: self.services.last_losses.clone(),
        }
    }

    fn baseline_for_config_trial(&mut self) -> Baseline {
        let listeners = &self.services.listeners;
        let ports = listeners
            .configured_or_open()
            .iter()
            .map(Listener::transport_and_address)
            .collect();
        let running = running_node_facts(&self.node, ports, self.running_voters());
        observe_baseline(
            &self.report.status.observe_now(&self.core, clock::now()),
            &self.node,
            running,
            listeners.ports_that_failed_to_open(),
            clock::now(),
        )
    }

    /// Finishes a reload with the result of checking the configuration files: applies the new
    /// configuration in this daemon, starts a new daemon for it, or reports the refusal to
    /// `requester`.
    fn finish_reload(
        &mut self,
        checked: Result<Box<PreparedReload>, ErrorReport>,
        requester: Requester,
    ) {
        // A reload by SIGHUP has no client that could get a refusal and try again.
        if !requester.has_client() && self.postpone_reload_if_upgrading() {
            return;
        }
        let outcome = match checked
            .and_then(|checked| self.refuse_if_stopping_or_upgrading().map(|()| *checked))
        {
            Ok(PreparedReload {
                changed,
                method: ReloadMethod::NewDaemon,
                valid,
            }) => {
                let is_witness = valid
                    .node
                    .config
                    .cluster
                    .is_witness(&self.node.identity.name);
                self.record_input_in_core(
                    Input::Node(NodeInput::BecomesWitness(is_witness)),
                    clock::now(),
                );
                let digest = valid.node.digest;
                let config = Replacement::Config { digest, changed };
                return upgrade::start_new_daemon(
                    self,
                    NewDaemonReason::Replace(config, requester),
                );
            }
            Ok(PreparedReload {
                valid,
                changed,
                method: ReloadMethod::InPlace(listeners),
            }) => Ok(self.apply_config(valid, changed, listeners)),
            Err(refused) => Err(refused),
        };
        self.report_reload(outcome, requester);
    }

    pub(super) fn report_reload(&mut self, outcome: ReloadResult, requester: Requester) {
        if outcome.is_ok() {
            self.health.notify.retry_failed_commands_now(clock::now());
        }
        self.report
            .report_reload(&outcome, self.guard.keyring.ids(), &requester.by);
        self.reply_to_operator(requester.answer, outcome);
    }

    /// If a new daemon is starting, schedules a reload for when that start has succeeded or failed,
    /// and returns true. Otherwise returns false.
    fn postpone_reload_if_upgrading(&mut self) -> bool {
        self.upgrade
            .as_mut()
            .map(|attempt| attempt.reload_again = true)
            .is_some()
    }

    fn apply_config(
        &mut self,
        valid: ValidatedConfig,
        changed: Vec<String>,
        listeners: OpenedListeners,
    ) -> Reloaded {
        let ValidatedConfig {
            node:
                Node {
                    config,
                    digest: short_digest,
                    ..
                },
            digest,
            files,
            secrets,
            certificate,
            interfaces,
            ..
        } = valid;
        self.launcher.keep_config_files_for_restart(files);
        self.admin
            .reload(&config.admin, self.node.identity.address, certificate);
        if let Some(input) = self.guard.replace_secrets(&secrets) {
            self.record_input_in_core(input, clock::now());
        }
        self.network.mark_gossip_values_outdated();
        let reloaded = Reloaded {
            config: short_digest.clone(),
            changed,
            ..Reloaded::default()
        };
        if config == self.node.config && short_digest == self.node.digest {
            return reloaded;
        }
        // Keep the running identity instead of the one in `valid`, because the node's address may
        // have changed since the files were checked.
        let before = std::mem::replace(&mut self.node.config, config);
        self.node.digest = short_digest;
        let Self {
            core,
            node,
            services,
            report,
            ..
        } = self;
        core.reload(
            core_settings(&node.config, &node.identity, &digest),
            clock::now(),
        );
        report.reload(node, &config::hex(&digest), core.vips(), core.services());
        self.health
            .reload(&node.config, core.vips(), core.services());

        services.last_losses = LastLosses::between(&before, &node.config, &services.clients);
        services.abandon_connections_to_removed_vips(before.vip_addresses(), node);
        services.apply_config(listeners, core.services(), node, clock::now());
        let mut inputs = services.listening_state_changes(core.services(), node);
        inputs.extend(self.network.reload(&interfaces, core, node));
        self.guard
            .reload(&node.config, interfaces, core.node().timing);
        self.handle_inputs(inputs);
        reloaded
    }
}
