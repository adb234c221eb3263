//! The commands of `notify`: a task for each VIP runs them in the order of its transitions.
//!
//! Only the latest transition waits for its turn. A late command for an earlier one could move a
//! cloud provider's address to a node that no longer holds the VIP.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{HealthReport, Reporter};
use crate::commands;
use chinthe_config::{Confidential, Vip, duration_text};
use chinthe_model::timing::OUTDATED_NOTIFY_TIME;
use chinthe_model::{Cause, CommandFailure, Transition, VipState};

/// How long a stopping daemon waits for the commands.
const STOP_TIME: Duration = Duration::from_secs(5);

/// A transition of a VIP on this node, with everything that its commands get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateChange {
    /// The VIP's configuration.
    pub vip: Vip,
    /// This node's name.
    pub node: String,
    /// The states before and after, and the cause.
    pub transition: Transition,
    /// The commands that have to run.
    pub commands: Commands,
}

/// A choice among the two commands that a state can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Commands {
    /// The command for this state alone, such as `notify_master`.
    pub of_state: bool,
    /// `notify`
    pub always: bool,
}

impl Commands {
    /// Both commands.
    pub const ALL: Self = Self {
        of_state: true,
        always: true,
    };
}

/// The result of a run in which a command has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotifyFailure {
    /// The commands that have failed.
    pub commands: Commands,
    /// Why the first of them has failed.
    pub reason: Confidential,
}

impl StateChange {
    /// The new state as keepalived names it.
    pub fn state(&self) -> &'static str {
        match self.transition.to {
            VipState::Active => "MASTER",
            VipState::Backup => "BACKUP",
            VipState::Initialize => "FAULT",
        }
    }

    fn environment(&self) -> [(&'static str, String); 8] {
        let addresses: Vec<String> = self.vip.ips().map(|ip| ip.to_string()).collect();
        [
            ("CHINTHE_NODE", self.node.clone()),
            ("CHINTHE_VIP", self.vip.name.clone()),
            ("CHINTHE_ADDRESSES", addresses.join(" ")),
            (
                "CHINTHE_INTERFACE",
                self.vip
                    .interface
                    .on(&self.node)
                    .cloned()
                    .unwrap_or_default(),
            ),
            ("CHINTHE_STATE", self.state().to_owned()),
            ("CHINTHE_CAUSE", self.transition.cause.as_str().to_owned()),
            ("CHINTHE_PRIORITY", self.transition.priority.to_string()),
            ("CHINTHE_TERM", self.transition.term.to_string()),
        ]
    }

    /// Runs `notify` and the command of the new state at the same time.
    async fn run_commands(&self) -> Option<NotifyFailure> {
        let notify = &self.vip.notify;
        let of_state = match self.transition.to {
            VipState::Active => &notify.master,
            VipState::Backup => &notify.backup,
            VipState::Initialize if self.transition.cause == Cause::Shutdown => &notify.stop,
            VipState::Initialize => &notify.fault,
        };
        let priority = self.transition.priority.to_string();
        let arguments = ["INSTANCE", &self.vip.name, self.state(), &priority].map(str::to_owned);
        let of_state = if self.commands.of_state {
            &of_state[..]
        } else {
            &[]
        };
        let always = if self.commands.always {
            &notify.always[..]
        } else {
            &[]
        };
        let (first, second) = tokio::join!(self.run(of_state, &[]), self.run(always, &arguments));
        let commands = Commands {
            of_state: first.is_some(),
            always: second.is_some(),
        };
        Some(NotifyFailure {
            commands,
            reason: first.or(second)?,
        })
    }

    async fn run(&self, command: &[String], arguments: &[String]) -> Option<Confidential> {
        let program = command.first()?;
        let limit = self.vip.notify.timeout;
        let command = [command, arguments].concat();
        let mut failure = commands::run(&command, &self.environment(), limit)
            .await
            .err()?;
        let describe = |failure: &CommandFailure| match failure {
            CommandFailure::Timeout(output) => format!(
                "killed after {} (`notify_timeout`){output}",
                duration_text(limit)
            ),
            CommandFailure::Resources => "no process, file descriptor or memory is left".to_owned(),
            failure => failure.to_string(),
        };
        let full = format!("`{program}`: {}", describe(&failure));
        failure.conceal();
        Some(Confidential::new(full, describe(&failure)))
    }
}

/// The tasks of all VIPs whose commands run.
#[derive(Default)]
pub(crate) struct Notifier {
    latest: BTreeMap<String, watch::Sender<Arc<StateChange>>>,
    tasks: JoinSet<()>,
}

impl Notifier {
    pub(crate) fn add(&mut self, change: Arc<StateChange>, report: &Reporter) {
        // The set keeps each ended task until it is joined.
        while self.tasks.try_join_next().is_some() {}
        self.latest.retain(|_, latest| !latest.is_closed());
        if let Some(latest) = self.latest.get(&change.vip.name) {
            latest.send_replace(change);
        } else {
            let name = change.vip.name.clone();
            let (latest, changes) = watch::channel(change);
            self.latest.insert(name, latest);
            self.tasks
                .spawn(run_until_idle(changes, Arc::clone(report)));
        }
    }

    /// Waits for the commands, and kills those that take too long.
    pub(crate) async fn finish(self) {
        if timeout(STOP_TIME, self.tasks.join_all()).await.is_err() {
            tracing::warn!("a command of `notify` was killed, because the daemon ends");
        }
    }
}

/// Shares its thread with [`Notifier::add`], so no change can arrive between the last test and the
/// end of the task.
async fn run_until_idle(mut changes: watch::Receiver<Arc<StateChange>>, report: Reporter) {
    loop {
        let change = Arc::clone(&changes.borrow_and_update());
        let mut next = changes.clone();
        let mut commands = pin!(change.run_commands());
        let failure = tokio::select! {
            failure = &mut commands => failure,
            _ = next.changed() => timeout(OUTDATED_NOTIFY_TIME, commands).await.unwrap_or_else(|_| {
                let reason = "killed, because the state has changed again";
                Some(NotifyFailure { commands: change.commands, reason: Confidential::new(reason, reason) })
            }),
        };
        report(HealthReport::Notified {
            change: Arc::clone(&change),
            failure,
        });
        if !changes.has_changed().unwrap_or(false) {
            return;
        }
    }
}
