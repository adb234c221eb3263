//! The list of voters, and its changes: R19 to R21 of `PROTOCOL.md`. `voters.pml` is their model.
//!
//! The majorities of two lists overlap if the lists differ by one node. With a difference of two
//! nodes they don't, and R21 alone doesn't keep such lists apart. For example, the voters `a b c`
//! become `a b c d` and then `a b c d e`, while `a` misses both reloads and `b` the second one.
//! Then `a b` is a majority of the first list, and `c d e` is one of the last list. So the vote of
//! `b` counts only together with a majority of `a b c d` (R20).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use chinthe_model::{MemberId, Time, Voters};

/// The counting of votes for a list of voters.
pub trait VoteCounting {
    /// Whether two lists of voters differ by one node at most. Only then do their nodes vote for
    /// each other (R19 of `PROTOCOL.md`).
    fn differs_by_at_most_one_node(&self, other: &Self) -> bool;

    /// Whether a `candidate` with this list of voters would get a majority if all `nodes` voted for
    /// it. Each comes with its own list, which decides whether its vote counts (R19 and R20 of
    /// `PROTOCOL.md`).
    fn would_elect<'a>(
        &self,
        candidate: MemberId,
        nodes: impl Iterator<Item = (MemberId, &'a Voters)>,
    ) -> bool;

    /// How many of `nodes` have a vote that counts for a candidate with this list of voters. Each
    /// node comes with its own list. Its vote counts if it is in this list, the two lists differ by
    /// one node at most, and a differing list has a majority among `nodes`, too.
    fn count_votes<'a>(&self, nodes: impl Iterator<Item = (MemberId, &'a Voters)>) -> usize;

    /// Whether `nodes` are more than half of this list.
    fn is_majority(&self, nodes: impl Iterator<Item = MemberId>) -> bool;

    /// Until when a majority of this list's voters has a valid vote, given when each node's vote
    /// expires.
    fn majority_until(&self, ends: impl Iterator<Item = (MemberId, Time)>) -> Time;
}

impl VoteCounting for Voters {
    fn differs_by_at_most_one_node(&self, other: &Self) -> bool {
        let count_missing =
            |from: &Self, of: &Self| of.ids().iter().filter(|id| !from.contains(**id)).count();
        self == other || count_missing(self, other) + count_missing(other, self) <= 1
    }

    fn would_elect<'a>(
        &self,
        candidate: MemberId,
        nodes: impl Iterator<Item = (MemberId, &'a Self)>,
    ) -> bool {
        self.count_votes(nodes.filter(|(_, list)| list.contains(candidate))) >= self.majority_size()
    }

    fn count_votes<'a>(&self, nodes: impl Iterator<Item = (MemberId, &'a Self)>) -> usize {
        let votes: Vec<_> = nodes
            .filter(|(_, list)| self.differs_by_at_most_one_node(list))
            .collect();
        let has_majority = |list: &Self| list.is_majority(votes.iter().map(|(id, _)| *id));
        let counted = votes
            .iter()
            .filter(|(_, list)| *list == self || has_majority(list));
        counted.filter(|(id, _)| self.contains(*id)).count()
    }

    fn is_majority(&self, nodes: impl Iterator<Item = MemberId>) -> bool {
        nodes.filter(|id| self.contains(*id)).count() >= self.majority_size()
    }

    fn majority_until(&self, ends: impl Iterator<Item = (MemberId, Time)>) -> Time {
        let of_voters = ends.filter(|(id, _)| self.contains(*id));
        let mut ends: Vec<Time> = of_voters.map(|(_, until)| until).collect();
        ends.sort_unstable_by(|a, b| b.cmp(a));
        ends.get(self.majority_size() - 1)
            .copied()
            .unwrap_or(Time::ZERO)
    }
}

/// This node's list of voters, and the lists that it has had a short time ago.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct OwnVoterLists {
    pub(super) current: Voters,
    /// The lists of voters that reloads have replaced, each with the time until which a holder can
    /// still have votes that were given under it.
    former: Vec<(Voters, Time)>,
}

impl OwnVoterLists {
    pub(super) fn new(current: Voters) -> Self {
        Self {
            current,
            former: Vec::new(),
        }
    }

    /// Switches to a new list of voters, and remembers the old one until `grants_end`, when all
    /// grants under it have expired.
    pub(super) fn switch_to_new_list(&mut self, new: Voters, grants_end: Time, now: Time) {
        let old = std::mem::replace(&mut self.current, new);
        self.former.retain(|(_, until)| now < *until);
        self.former.push((old, grants_end));
    }

    /// This node's present and recent lists of voters, except the one that equals the `candidate`'s
    /// list. This node's vote counts only together with a majority of each of them (R20 of
    /// `PROTOCOL.md`).
    pub(super) fn lists_other_than(&self, candidate: &Voters, now: Time) -> Vec<Voters> {
        let recent = self.former.iter().filter(|(_, until)| now < *until);
        let lists = recent.map(|(list, _)| list).chain([&self.current]);
        lists.filter(|list| *list != candidate).cloned().collect()
    }
}

/// The lists of voters of a running node and of the members that it receives. They decide whether a
/// reload may change the node's list.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownVoterLists {
    pub(super) own: Voters,
    /// The configured list of voters of each running node, including this one.
    pub(super) by_node: BTreeMap<MemberId, Voters>,
    /// The nodes that have just started, and so grant no votes yet (R14 of `PROTOCOL.md`).
    pub(super) starting: BTreeSet<MemberId>,
}

/// Why a running node can't change its list of voters (R21 of `PROTOCOL.md`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoterChangeError {
    /// The old and the new list of voters differ by more than one node.
    TooLarge,
    /// The previous change of the list has not reached a majority of the voters yet.
    Unfinished {
        /// The voters that are silent, or that have neither the present list of voters nor the new
        /// one.
        lagging: Vec<MemberId>,
    },
    /// The added voter doesn't run, or can't vote yet.
    NewVoterAbsent(MemberId),
    /// The nodes that run and can vote are no majority of the new list of voters.
    NoMajority {
        /// The voters of the new list that don't run, can't vote yet, or have neither the present
        /// list nor the new one.
        absent: Vec<MemberId>,
    },
}

impl KnownVoterLists {
    /// Whether `node` is this node or a responsive member, regardless of its list of voters.
    pub fn is_running(&self, node: MemberId) -> bool {
        self.by_node.contains_key(&node)
    }

    /// Checks that a reload or an upgrade may change this node's list of voters to `new` (R21 of
    /// `PROTOCOL.md`).
    pub fn check_change(&self, new: &Voters) -> Result<(), VoterChangeError> {
        if *new == self.own {
            return Ok(());
        }
        if !self.own.differs_by_at_most_one_node(new) {
            return Err(VoterChangeError::TooLarge);
        }
        // A voter that already has the new list counts, too. Otherwise the last nodes to reload
        // would find no majority for the old list, and could never follow.
        let is_up_to_date = |id: &MemberId| {
            let list = self.by_node.get(id);
            list.is_some_and(|list| [&self.own, new].contains(&list))
        };
        let (up_to_date, lagging): (Vec<_>, Vec<_>) =
            self.own.ids().iter().copied().partition(is_up_to_date);
        if up_to_date.len() < self.own.majority_size() {
            return Err(VoterChangeError::Unfinished { lagging });
        }
        // A node that has missed a change may always follow the majority.
        let has_new_list = |id: &MemberId| self.by_node.get(id) == Some(new);
        if new.is_majority(new.ids().iter().copied().filter(has_new_list)) {
            return Ok(());
        }
        let votes = |id: &MemberId| is_up_to_date(id) && !self.starting.contains(id);
        let (voting, absent): (Vec<_>, Vec<_>) = new.ids().iter().copied().partition(votes);
        if let Some(added) = absent.iter().find(|id| !self.own.contains(**id)) {
            Err(VoterChangeError::NewVoterAbsent(*added))
        } else if voting.len() < new.majority_size() {
            Err(VoterChangeError::NoMajority { absent })
        } else {
            Ok(())
        }
    }
}
