//! The commands without a reply. They wait for this node's turn, and then for the disk and the other nodes.

use std::time::Duration;

use tokio::sync::oneshot;

use crate::storage::{Durability, SLOW_WRITE, Storage};
use chinthe_cluster::{CONFIRMATION_TIMEOUT, ClusterView};
use chinthe_config::Failure;
use chinthe_core::{Core, Member, OverrideStamp, Time};
use chinthe_report::admin::{
    Operator, OverrideRefused, OverrideReply, OverrideRequest, OverrideResult,
};
use chinthe_report::status::peer_from_config_entry;

/// The admin server's limit of clients bounds their number.
#[derive(Default)]
pub(crate) struct PendingCommands {
    /// Those that wait for the turn, and have had no effect.
    pub(super) waiting: Vec<WaitingCommand>,
    /// Those whose overrides are set.
    set: Vec<PendingCommand>,
}

/// An operator's request that the core has not judged yet.
pub(super) struct WaitingCommand {
    pub(super) request: OverrideRequest,
    pub(super) operator: Operator,
    pub(super) answer: oneshot::Sender<OverrideResult>,
    /// The trace of the request.
    pub(super) span: tracing::Span,
    pub(super) since: Time,
}

struct PendingCommand {
    /// The reply, without the warnings about the disk and the other nodes.
    reply: OverrideReply,
    stamp: OverrideStamp,
    /// The first revision of the stored overrides that has this one.
    revision: u64,
    since: Time,
    result: Option<OverrideResult>,
    answer: oneshot::Sender<OverrideResult>,
}

impl PendingCommands {
    pub(super) fn add(
        &mut self,
        reply: OverrideReply,
        stamp: OverrideStamp,
        revision: u64,
        answer: oneshot::Sender<OverrideResult>,
        now: Time,
    ) {
        self.set.push(PendingCommand {
            reply,
            stamp,
            revision,
            since: now,
            result: None,
            answer,
        });
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.set.is_empty()
    }

    /// Finds the result of each command that needn't wait any longer. `node` is this node's name.
    pub(super) fn is_any_finished(
        &mut self,
        core: &Core,
        view: &ClusterView,
        storage: &Storage,
        node: &str,
        now: Time,
    ) -> bool {
        for command in &mut self.set {
            let waited = now.since(command.since);
            let unconfirmed = view.members_without(command.stamp, core, now);
            let (other_versions, awaited): (Vec<_>, Vec<_>) =
                unconfirmed.partition(|member| view.has_other_version(member));
            let names =
                |members: Vec<&Member>| members.iter().map(|one| one.name().into()).collect();
            let durability = storage.durability(command.revision);
            let is_being_written = durability == Durability::Pending && waited < SLOW_WRITE;
            if !awaited.is_empty() {
                command.result = (waited >= CONFIRMATION_TIMEOUT)
                    .then(|| Err(OverrideRefused::Unconfirmed(names(awaited))));
            } else if let Some(late) = core.nodes_awaited_for_writer(command.stamp, now) {
                let late = if late.is_empty() {
                    vec![node.into()]
                } else {
                    names(late)
                };
                command.result = (waited >= CONFIRMATION_TIMEOUT)
                    .then_some(Err(OverrideRefused::Unconfirmed(late)));
            } else if is_being_written {
                command.result = None;
            } else if !other_versions.is_empty() {
                command.result = Some(Err(OverrideRefused::OtherVersion(names(other_versions))));
            } else {
                let mut reply = std::mem::take(&mut command.reply);
                let warnings = (disk_warning(durability, node, waited).into_iter())
                    .chain(unreachable_warning(core));
                reply.warnings.extend(warnings);
                command.result = Some(Ok(reply));
            }
        }
        self.set.iter().any(|command| command.result.is_some())
    }

    pub(super) fn send_replies(&mut self) {
        for command in self.set.extract_if(.., |command| command.result.is_some()) {
            // The send fails only if the admin client has disconnected.
            let _ = command.result.map(|result| command.answer.send(result));
        }
    }
}

fn disk_warning(durability: Durability, node: &str, waited: Duration) -> Option<Failure> {
    let cause = match durability {
        Durability::Stored => return None,
        Durability::Pending => format!("its disk has not answered for {} s", waited.as_secs()),
        Durability::Failed(error) => error,
    };
    Some(Failure::new(
        format!("the override applies, but is not stored on `{node}`: {cause}"),
        "it can be lost if all nodes stop; `chinthe status` has the remedy",
    ))
}

/// A silent node may be on the other side of a partition, with clients of its own.
fn unreachable_warning(core: &Core) -> Option<Failure> {
    let roster = core.roster();
    let dead = roster
        .nodes_expected_to_run()
        .filter(|record| record.is_dead());
    let unseen = roster
        .unseen_configured_nodes()
        .map(|named| peer_from_config_entry(named).name);
    let dead: Vec<_> = dead
        .map(|record| record.name.clone())
        .chain(unseen)
        .collect();
    (!dead.is_empty()).then(|| {
        Failure::new(
            format!("the override has not reached `{}`", dead.join("`, `")),
            "an unreachable node gets it when it returns; if that node still runs, it uses the earlier settings until then",
        )
    })
}
