//! The operators' commands that the control loop carries out: overrides and `forget`.

use tokio::sync::oneshot;

use super::confirmations::WaitingCommand;
use super::{Driver, client_orders, overrides, refusals};
use crate::roster;
use chinthe_cluster::TURN_TIMEOUT;
use chinthe_config::{ErrorReport, Failure, duration_text};
use chinthe_core::{
    Input, NodeInput, OverrideCommand, OverrideKind, OverrideStamp, OverrideTarget,
    TargetedOverride, Time,
};
use chinthe_privileged::clock;
use chinthe_report::admin::{
    Operator, OverrideEntry, OverrideRefused, OverrideReply, OverrideRequest, OverrideResult,
    OverrideSetting, network_text, target_text,
};
use chinthe_report::exchange::wall_clock_unix_ms;
use chinthe_report::observe::{override_entry, overrides_of_target};
use chinthe_report::telemetry::Event;
use chinthe_wire::member_id;

/// What an accepted request does.
struct Plan {
    command: OverrideCommand,
    entries: Vec<TargetedOverride>,
    warnings: Vec<Failure>,
}

impl Driver {
    /// Carries out an operator's request, or lets it wait for this node's turn.
    pub(super) fn take_command(&mut self, waiting: WaitingCommand) {
        let WaitingCommand {
            request, operator, ..
        } = &waiting;
        if request.dry_run {
            let verdict = self.predict_reply(request, operator);
            // The send fails only if the admin client has disconnected.
            let _ = waiting.answer.send(verdict);
        } else if self.do_commands_delay_upgrade() {
            self.commands.held.push(waiting);
        } else if overrides::new_command(request, operator).needs_turn() {
            self.commands.waiting.push(waiting);
            self.network.view.request_turn(&self.core);
        } else {
            self.answer_override(waiting);
        }
    }

    /// Commands that overlap all the time would let the upgrade fail.
    fn do_commands_delay_upgrade(&self) -> bool {
        let is_ready = (self.upgrade.as_ref()).is_some_and(|one| one.start.ready.is_some());
        is_ready && !self.commands.is_empty()
    }

    /// Carries out the commands that were held for an upgrade, if that has failed or waits for something else.
    pub(super) fn release_held_commands(&mut self) {
        let since = clock::now();
        for held in std::mem::take(&mut self.commands.held) {
            self.take_command(WaitingCommand { since, ..held });
        }
    }

    /// Carries out the waiting commands if this node has the turn, and refuses those that have waited
    /// too long.
    pub(super) fn use_turn(&mut self) {
        if self.network.view.has_turn() {
            for waiting in std::mem::take(&mut self.commands.waiting) {
                self.answer_override(waiting);
            }
        }
        let is_late = |one: &mut WaitingCommand| clock::now().since(one.since) >= TURN_TIMEOUT;
        for late in self.commands.waiting.extract_if(.., is_late) {
            // The send fails only if the admin client has disconnected.
            let _ = late.answer.send(Err(OverrideRefused::NoTurn));
        }
        if self.commands.waiting.is_empty() {
            self.network.view.end_turn();
        } else {
            self.network.view.request_turn(&self.core);
        }
    }

    fn answer_override(&mut self, waiting: WaitingCommand) {
        let WaitingCommand {
            request,
            operator,
            answer,
            span,
            ..
        } = waiting;
        // The client has given up, so it doesn't expect the override any more.
        if answer.is_closed() {
            return;
        }
        let _span = tracing::info_span!(parent: &span, "driver.said").entered();
        match self.set_override(&request, &operator) {
            Ok((command, stamp, warnings)) => {
                self.network.view.record_command(stamp);
                self.apply_operator_request();
                let now = clock::now();
                let revision = self.storage.store(self.core.overrides(), now);
                let of_target = |target| {
                    overrides_of_target(
                        &self.core,
                        &self.node.identity,
                        target,
                        request.is_registration(),
                        now,
                    )
                };
                let mut overrides = of_target(&command.target);
                for (target, _) in &command.further_weights {
                    overrides.entries.extend(of_target(target).entries);
                }
                let service = command.target.service().filter(|_| command.is_switch());
                if let Some(row) =
                    service.and_then(|name| self.core.overrides().choice_of_writer(name))
                {
                    let (roster, identity) = (self.core.roster(), &self.node.identity);
                    overrides.entries =
                        vec![override_entry((&command.target, row), roster, identity)];
                }
                let remaining = refusals::warn_of_remaining(&command, &overrides.entries);
                let reply = OverrideReply {
                    overrides,
                    owner: request.has_owner().then(|| command.owner.to_string()),
                    ended: None,
                    warnings: remaining.into_iter().chain(warnings).collect(),
                };
                self.commands.add(reply, stamp, revision, answer, now);
            }
            // The send fails only if the admin client has disconnected.
            Err(refused) => _ = answer.send(Err(refused)),
        }
    }

    /// The verdict on a request that changes nothing.
    fn predict_reply(&self, request: &OverrideRequest, operator: &Operator) -> OverrideResult {
        let now = clock::now();
        let mut warnings = self.judge_request(request, operator, now)?.warnings;
        // After a real drain, the status has this note.
        warnings.extend(overrides::warn_of_last_spare(
            &self.core, &self.node, request, now,
        ));
        Ok(OverrideReply {
            warnings,
            ..OverrideReply::default()
        })
    }

    fn judge_request(
        &self,
        request: &OverrideRequest,
        operator: &Operator,
        now: Time,
    ) -> Result<Plan, OverrideRefused> {
        let (core, node) = (&self.core, &self.node);
        let command = overrides::resolve_command(core, node, request, operator)?;
        let warning = client_orders::check_effect(&node.config, core.overrides(), request, now)?;
        let entries = (core.plan_command(&command, now, wall_clock_unix_ms()))
            .map_err(|refusal| refusals::describe_refusal(&refusal, &command, core, node))?;
        overrides::check_drain_keeps_vips_served(core, node, request, now)?;
        overrides::check_vip_move_can_succeed(core, node, &command.target, request, now)?;
        let mut warnings = refusals::warn_of_removal(&command, core, node, now);
        warnings.extend(warning);
        Ok(Plan {
            command,
            entries,
            warnings,
        })
    }

    /// Validates and sets an operator's override, such as a drain or the move of a VIP. Returns the
    /// command, the stamp of its last entry, and the warnings.
    fn set_override(
        &mut self,
        request: &OverrideRequest,
        operator: &Operator,
    ) -> Result<(OverrideCommand, OverrideStamp, Vec<Failure>), OverrideRefused> {
        let now = clock::now();
        let Plan {
            command,
            entries,
            warnings,
        } = self.judge_request(request, operator, now)?;
        let mut last = None;
        for (target, entry) in entries {
            let stamp = *last.insert(entry.stamp);
            // Operators know a writer by its backend, and the stale marks are no overrides.
            let named = if target.is_of_writer() {
                &command.target
            } else {
                &target
            };
            let shown = (entry.value.kind() != OverrideKind::Stale)
                .then(|| override_entry((named, &entry), self.core.roster(), &self.node.identity));
            self.record_input_in_core(Input::Command { target, entry }, now);
            if !self.core.overrides().has_taken(stamp) {
                return Err(refusals::too_many(&command.target));
            }
            shown.inspect(|shown| log_override(shown, &command));
        }
        let last = last.expect("a valid request has a setting");
        Ok((command, last, warnings))
    }

    /// Replies to each command whose override has reached the disk and the other nodes.
    pub(super) fn answer_confirmed_commands(&mut self) {
        if self.services.does_old_daemon_admit_clients() {
            return;
        }
        let name = &self.node.identity.name;
        // At the time of the last decision, the roster has each dead member as dead.
        let now = self.round.woke_at();
        if (self.commands).find_results(&self.core, &self.network.view, &self.storage, name, now) {
            // The client's next request for the status has to show what the nodes have confirmed.
            self.publish_snapshot();
            self.commands.send_replies();
        }
    }

    /// Removes the dead node `name` from the list of the nodes that the cluster expects, at the
    /// request of the operator `by`. Gossip passes the removal on to all nodes.
    pub(super) fn forget_dead_node(&mut self, name: &str, by: &str) -> Result<(), ErrorReport> {
        roster::validate_forget_request(self.core.roster(), &self.node, name)?;
        self.handle_input(Input::Node(NodeInput::Forget(member_id(name))));
        Event::MemberForgotten { member: name, by }.emit();
        Ok(())
    }

    /// Replies to an operator's request, after it has taken effect.
    pub(super) fn reply_to_operator<T>(&mut self, client: Option<oneshot::Sender<T>>, outcome: T) {
        self.report.status.record_news();
        self.apply_operator_request();
        // The send fails only if the admin client has disconnected. The log has the result.
        let _ = client.map(|client| client.send(outcome));
    }

    /// Lets a request take effect without waiting for the next round: after the reply, no client may
    /// reach a drained backend, and the status has to show the change.
    fn apply_operator_request(&mut self) {
        // It is safe to decide in the middle of a round, because the guard's reports and the peers'
        // messages are read before the operators' requests.
        self.core.decide(self.round.woke_at());
        self.carry_out_core_outputs();
        self.services.flush_pools(self.core.services(), &self.node);
        self.log_state_changes();
        self.publish_snapshot();
    }
}

fn log_override(entry: &OverrideEntry, command: &OverrideCommand) {
    let duration = &(command.duration).map_or_else(|| "until changed".into(), duration_text);
    let (by, reason, owner) = (
        &*command.author,
        entry.reason.as_deref(),
        entry.owner.as_deref(),
    );
    if let (
        OverrideTarget::Address {
            service,
            backend,
            address,
        },
        OverrideSetting::Registered(is_added),
    ) = (&entry.target, &entry.setting)
    {
        let (address, reason) = (
            &address.to_string(),
            Some(&*command.reason).filter(|text| !text.is_empty()),
        );
        return if *is_added {
            Event::BackendAddressAdded {
                service,
                backend,
                address,
                by,
                reason,
            }
        } else {
            Event::BackendAddressRemoved {
                service,
                backend,
                address,
                by,
                reason,
            }
        }
        .emit();
    }
    let OverrideTarget::Client { network, service } = &entry.target else {
        return Event::OverrideSet {
            target: &target_text(&entry.target),
            value: &entry.setting_text(),
            duration,
            by,
            reason,
            owner,
        }
        .emit();
    };
    let (client, service) = (&network_text(network), service.as_deref());
    if entry.setting == OverrideSetting::Blocked(true) {
        Event::ClientBlocked {
            client,
            service,
            duration,
            by,
            reason,
            owner,
        }
        .emit();
    } else {
        Event::ClientUnblocked {
            client,
            service,
            by: Some(by),
            reason,
            owner,
        }
        .emit();
    }
}
