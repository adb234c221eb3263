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
    /// Those that have arrived while a new daemon waits for the others to end. If it takes over, they are
    /// dropped, and their clients repeat them there.
    pub(super) held: Vec<WaitingCommand>,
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

    /// Finds the result of each command that needn't wait any longer, and returns whether there is one.
    /// `node` is this node's name.
    pub(super) fn find_results(
        &mut self,
        core: &Core,
        view: &ClusterView,
        storage: &Storage,
        node: &str,
        now: Time,
    ) -> bool {
        let names = |members: Vec<&Member>| members.iter().map(|one| one.name().into()).collect();
        for command in &mut self.set {
            let unconfirmed = view.members_without(command.stamp, core, now);
            let (other_versions, awaited): (Vec<_>, Vec<_>) =
                unconfirmed.partition(|member| view.has_other_version(member));
            let awaited = match core.nodes_awaited_for_writer(command.stamp, now) {
                Some(late) if awaited.is_empty() && late.is_empty() => vec![node.into()],
                Some(late) if awaited.is_empty() => names(late),
                _ => names(awaited),
            };
            let progress = Progress {
                waited: now.since(command.since),
                awaited,
                other_versions: names(other_versions),
                durability: storage.durability(command.revision),
            };
            command.result = progress.result(node).map(|result| {
                let of_disk = result?;
                let mut reply = std::mem::take(&mut command.reply);
                (reply.warnings).extend(of_disk.into_iter().chain(unreachable_warning(core)));
                Ok(reply)
            });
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

/// How far a command has spread.
struct Progress {
    waited: Duration,
    /// The nodes that don't apply it yet, or still use the former writer.
    awaited: Vec<String>,
    /// The nodes that can't get it.
    other_versions: Vec<String>,
    durability: Durability,
}

impl Progress {
    /// `None` while the command has to wait. A success can have a warning about the disk of `node`.
    fn result(self, node: &str) -> Option<Result<Option<Failure>, OverrideRefused>> {
        if !self.awaited.is_empty() {
            let is_late = self.waited >= CONFIRMATION_TIMEOUT;
            is_late.then_some(Err(OverrideRefused::Unconfirmed(self.awaited)))
        } else if self.durability == Durability::Pending && self.waited < SLOW_WRITE {
            None
        } else if !self.other_versions.is_empty() {
            Some(Err(OverrideRefused::OtherVersion(self.other_versions)))
        } else {
            Some(Ok(disk_warning(self.durability, node, self.waited)))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_waits_for_the_nodes_and_then_for_the_disk() {
        let (start, failed) = (Duration::ZERO, || Durability::Failed("full".into()));
        for (waited, awaited, other_versions, durability, expected) in [
            (start, 0, 0, Durability::Stored, "done"),
            (start, 1, 0, Durability::Stored, "waits"),
            (start, 0, 0, Durability::Pending, "waits"),
            (start, 0, 1, Durability::Pending, "waits"),
            (start, 0, 1, Durability::Stored, "other version"),
            (start, 0, 0, failed(), "warns"),
            (SLOW_WRITE, 0, 0, Durability::Pending, "warns"),
            (CONFIRMATION_TIMEOUT, 1, 1, failed(), "unconfirmed"),
        ] {
            let progress = Progress {
                waited,
                awaited: vec!["ha2".into(); awaited],
                other_versions: vec!["ha3".into(); other_versions],
                durability,
            };
            let found = match progress.result("ha1") {
                None => "waits",
                Some(Ok(None)) => "done",
                Some(Ok(Some(_))) => "warns",
                Some(Err(OverrideRefused::OtherVersion(_))) => "other version",
                Some(Err(OverrideRefused::Unconfirmed(_))) => "unconfirmed",
                Some(Err(_)) => "refused",
            };
            assert_eq!(found, expected, "{waited:?} {awaited} {other_versions}");
        }
    }
}
