//! This node and its cluster as plain values, for reports.

use std::collections::BTreeMap;

use super::NodeState;
use crate::model::timing::Timing;
use crate::model::{MemberId, Time, Voters};
use chinthe_election::members::{MemberObservation, Roster};

/// This node at one moment.
#[derive(Debug, Clone, Copy)]
pub struct NodeObservation {
    /// This node's id.
    pub id: MemberId,
    /// This node may hold VIPs: it can serve clients and isn't stopping.
    pub is_ready: bool,
    /// This node needs a majority, and doesn't vote yet because it has just started (R14 of
    /// `PROTOCOL.md`). Meanwhile it can hold a VIP with the votes of the others.
    pub is_in_voting_delay: bool,
    /// This node votes, but never holds a VIP.
    pub is_witness: bool,
    /// The basis of all timers of the election.
    pub timing: Timing,
}

/// The cluster at one moment, as this node sees it.
#[derive(Debug, Clone)]
pub struct ClusterObservation {
    me: MemberId,
    /// The other nodes from which this one has an advertisement, in the order of the ids.
    pub members: Vec<MemberObservation>,
    /// The nodes that belong to the cluster, whether they run or not.
    pub roster: Roster,
    /// The nodes that vote, and how many of them run. `None` with `quorum = "none"`.
    pub voters: Option<(Voters, usize)>,
    /// The generation of each node's configuration file, where it is known.
    generations: BTreeMap<MemberId, u32>,
}

impl ClusterObservation {
    /// The member with this id.
    pub fn member(&self, id: MemberId) -> Option<&MemberObservation> {
        let position = self.members.binary_search_by_key(&id, |member| member.id);
        Some(&self.members[position.ok()?])
    }

    /// The members that are alive or suspect.
    pub fn running_members(&self) -> impl Iterator<Item = &MemberObservation> {
        self.members.iter().filter(|member| member.is_running())
    }

    /// Whether `node` is this node, or a member that runs.
    pub fn is_running(&self, node: MemberId) -> bool {
        node == self.me || self.member(node).is_some_and(MemberObservation::is_running)
    }

    /// Whether the configuration file of `node` is known to be older than that of `other`.
    pub fn has_older_config(&self, node: MemberId, other: MemberId) -> bool {
        let both = self
            .generations
            .get(&node)
            .zip(self.generations.get(&other));
        both.is_some_and(|(generation, other)| generation < other)
    }
}

impl NodeState {
    pub(crate) fn observe(&self) -> NodeObservation {
        NodeObservation {
            id: self.settings.me,
            is_ready: self.is_ready(),
            is_in_voting_delay: self.quorum.is_some() && !self.can_vote,
            is_witness: self.settings.witness,
            timing: self.timing,
        }
    }

    pub(crate) fn observe_cluster(&self, now: Time) -> ClusterObservation {
        let me = self.settings.me;
        let files = self
            .members
            .iter()
            .map(|(id, member)| (id, member.advertisement().config));
        let generations = files
            .chain([(me, self.settings.config)])
            .filter_map(|(id, file)| Some((id, self.files.generation_of(file)?)));
        let voters = self.quorum.as_ref().map(|quorum| {
            (
                quorum.voters().clone(),
                quorum.count_running_voters(&self.members, now),
            )
        });
        ClusterObservation {
            me,
            members: self.members.observe(now),
            roster: self.roster.clone(),
            voters,
            generations: generations.collect(),
        }
    }
}
