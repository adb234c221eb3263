//! The confirmation of a command: its node asks each other one whether that applies it.
//!
//! A table that has seen one command of a daemon has seen all its earlier ones. So a node is asked only
//! about the latest command, and gets one question at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use super::table::OverrideTable;
use crate::ask::{Asker, QuestionId, Subject, to_json};
use crate::peer::Peers;
use chinthe_core::{MemberId, OverrideHistory, OverrideStamp, Time};

/// How long a command waits for the other nodes to confirm its override.
pub const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, Default)]
pub(crate) struct Confirmations {
    /// The latest command on this node, and until when its operator waits.
    command: Option<(OverrideStamp, Time)>,
    /// The command that each node is being asked about.
    asked: BTreeMap<MemberId, OverrideStamp>,
    /// The latest command that each running node has confirmed.
    pub(crate) confirmed: BTreeMap<MemberId, OverrideStamp>,
    /// The question of each node whose command this node doesn't apply yet.
    owed: BTreeMap<MemberId, (QuestionId, OverrideStamp)>,
}

/// The node that has taken the command.
impl Confirmations {
    pub(crate) fn set_command(&mut self, stamp: OverrideStamp, now: Time) {
        if self.command.is_none_or(|(latest, _)| latest != stamp) {
            self.command = Some((stamp, now + CONFIRMATION_TIMEOUT));
        }
    }

    /// Asks the peers that have not confirmed the latest command. The `equal` ones publish the
    /// fingerprint of this node's table, which also arrives if only a third node reaches them.
    pub(crate) fn ask(
        &mut self,
        peers: &Peers,
        equal: impl Iterator<Item = MemberId>,
        asker: &mut Asker,
        now: Time,
    ) {
        self.confirmed.retain(|node, _| peers.contains_key(node));
        let Some((stamp, until)) = self.command.filter(|(_, until)| now < *until) else {
            return;
        };
        self.confirmed.extend(equal.map(|node| (node, stamp)));
        for (node, _) in peers.iter().filter(|(_, peer)| peer.entry().is_some()) {
            if self.confirmed.get(node) != Some(&stamp) && !self.asked.contains_key(node) {
                self.asked.insert(*node, stamp);
                asker.ask(Subject::Confirmation, to_json(&stamp), [*node], until);
            }
        }
    }

    pub(crate) fn end_question(&mut self, node: MemberId, has_answered: bool) {
        if let Some(stamp) = self.asked.remove(&node).filter(|_| has_answered) {
            let confirmed = self.confirmed.entry(node).or_insert(stamp);
            *confirmed = stamp.max(*confirmed);
        }
    }
}

/// The other nodes.
impl Confirmations {
    /// Keeps a question for [`take_answerable`](Self::take_answerable). Returns whether this node still
    /// has to fetch the command.
    pub(crate) fn owe(&mut self, id: QuestionId, question: &[u8], own: &OverrideHistory) -> bool {
        serde_json::from_slice(question).is_ok_and(|stamp| {
            self.owed.insert(id.from, (id, stamp));
            !own.has_seen(stamp)
        })
    }

    /// Removes the questions about commands that this node applies by now. Its history takes a stamp only
    /// together with all rows that differed, so it has the command or a later one that replaces it.
    pub(crate) fn take_answerable(&mut self, own: &OverrideTable) -> Vec<QuestionId> {
        self.take_where(|_, stamp| own.applies(stamp))
    }

    pub(crate) fn take_of_stopped_nodes(&mut self, peers: &Peers) -> Vec<QuestionId> {
        self.take_where(|node, _| !peers.contains_key(&node))
    }

    fn take_where(&mut self, test: impl Fn(MemberId, OverrideStamp) -> bool) -> Vec<QuestionId> {
        let mut taken = Vec::new();
        self.owed.retain(|node, (id, stamp)| {
            let is_taken = test(*node, *stamp);
            taken.extend(is_taken.then_some(*id));
            !is_taken
        });
        taken
    }
}
