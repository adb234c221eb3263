//! Whether a VIP would still be served without some nodes. The status, a node's drain and a reload
//! all use this answer. It moves no VIP.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::comparison::{ComparedAbilities, Measured};
use crate::members::BLOCKED_INTERVALS;
use crate::model::{
    Advertisement, Cause, ListenerState, MemberId, PathFailure, VipAdvertisement, VipId,
    VipSettings, VipState,
};

/// Why a VIP would not be served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Shortage {
    /// No remaining node is eligible.
    NoEligibleNode,
    /// Each remaining eligible node lacks something that a serving one has.
    OnlyWorseNodes,
    /// No remaining node that could serve would get the votes of a majority.
    NoMajority,
}

/// The running nodes at one moment, as their advertisements show them.
#[derive(Debug)]
pub struct Spares<'a> {
    nodes: BTreeMap<MemberId, Advertisement>,
    /// For each node that needs a majority: the nodes whose votes could reach it, itself included.
    voters: BTreeMap<MemberId, Vec<MemberId>>,
    vips: BTreeMap<VipId, &'a VipSettings>,
}

/// A node that is eligible for a VIP.
#[derive(Clone, Copy)]
struct Eligible<'a> {
    id: MemberId,
    node: &'a Advertisement,
    vip: &'a VipAdvertisement,
}

impl<'a> Spares<'a> {
    /// The VIPs of each advertisement have to be sorted by id.
    pub(crate) fn new(
        nodes: BTreeMap<MemberId, Advertisement>,
        vips: impl Iterator<Item = &'a VipSettings>,
    ) -> Self {
        let receives = |to: &MemberId, from: &MemberId| {
            let limit = nodes[from].interval * BLOCKED_INTERVALS;
            let mut last_seen = nodes[to].last_seen.iter();
            to == from || last_seen.any(|seen| seen.member == *from && seen.age < limit)
        };
        let mut voters = BTreeMap::new();
        for (id, _) in nodes
            .iter()
            .filter(|(_, node)| !node.voters.ids().is_empty())
        {
            let voting = nodes.keys().filter(|voter| {
                nodes[voter].can_vote && receives(voter, id) && receives(id, voter)
            });
            voters.insert(*id, voting.copied().collect());
        }
        Self {
            nodes,
            voters,
            vips: vips.map(|vip| (vip.id, vip)).collect(),
        }
    }

    /// Whether the VIP would be served as well as now if the nodes in `without` were switched off.
    /// Priorities don't count.
    pub fn would_serve(&self, vip: VipId, without: &[MemberId]) -> Result<(), Shortage> {
        let settings = self.vips.get(&vip).ok_or(Shortage::NoEligibleNode)?;
        let serves = |node: &Eligible<'_>| {
            node.vip.serves || !settings.is_all_active && node.vip.state == VipState::Active
        };
        let mut shortage = Shortage::NoEligibleNode;
        for node in self
            .eligible(vip)
            .filter(|node| !without.contains(&node.id))
        {
            let mut serving = self.eligible(vip).filter(serves);
            if !serves(&node) && serving.any(|other| node.is_worse_than(other, settings)) {
                shortage = shortage.max(Shortage::OnlyWorseNodes);
            } else if self.has_votes(node, without) {
                return Ok(());
            } else {
                shortage = Shortage::NoMajority;
            }
        }
        Err(shortage)
    }

    /// The nodes of which each one's failure would end the VIP's service. Empty if it isn't served.
    pub fn needed_nodes(&self, vip: VipId) -> BTreeMap<MemberId, Shortage> {
        if self.would_serve(vip, &[]).is_err() {
            return BTreeMap::new();
        }
        let shortage = |id: &MemberId| Some((*id, self.would_serve(vip, &[*id]).err()?));
        self.nodes.keys().filter_map(shortage).collect()
    }

    /// Whether a node outside `without` is starting or returns from a drain, so that a shortage may
    /// end by itself.
    pub fn has_starting_node(&self, without: &[MemberId]) -> bool {
        self.remaining(without).any(|node| {
            let waits_to_vote = !node.voters.ids().is_empty() && !node.can_vote;
            waits_to_vote
                || node
                    .vips
                    .iter()
                    .any(|vip| vip.starting || vip.ineligibility == Some(Cause::Drain))
        })
    }

    /// Whether a backup outside `without` waits for the path checks of its ports, so that it may still
    /// turn out to be worse.
    pub fn has_unchecked_node(&self, without: &[MemberId]) -> bool {
        self.remaining(without)
            .any(|node| node.abilities.awaits_check && node.has_vip_in(VipState::Backup))
    }

    fn remaining(&self, without: &[MemberId]) -> impl Iterator<Item = &Advertisement> {
        self.nodes
            .iter()
            .filter(|(id, _)| !without.contains(id))
            .map(|(_, node)| node)
    }

    fn eligible(&self, vip: VipId) -> impl Iterator<Item = Eligible<'_>> {
        self.nodes.iter().filter_map(move |(&id, node)| {
            let vip = &node.vips[node
                .vips
                .binary_search_by_key(&vip, |entry| entry.vip)
                .ok()?];
            // A resignation makes a node look ineligible until its next advertisement, but names no cause.
            let is_eligible = vip.state != VipState::Initialize || vip.ineligibility.is_none();
            is_eligible.then_some(Eligible { id, node, vip })
        })
    }

    fn has_votes(&self, candidate: Eligible<'_>, without: &[MemberId]) -> bool {
        self.voters.get(&candidate.id).is_none_or(|voters| {
            let remaining = voters.iter().filter(|id| !without.contains(id));
            candidate.node.voters.would_elect(
                candidate.id,
                remaining.map(|id| (*id, &self.nodes[id].voters)),
            )
        })
    }
}

impl Eligible<'_> {
    fn is_worse_than(self, other: Self, vip: &VipSettings) -> bool {
        let measured = |one: Self| Measured::advertised(one.node, one.vip);
        let is_full = |one: Self| vip.has_full_port(&one.node.extension.listeners);
        // No path check sees these states if the nodes have no own address of that IP version.
        let has_unusable_port = self.node.extension.listeners.iter().any(|(port, state)| {
            let is_unusable = *state == ListenerState::Blocked
                || *state == ListenerState::Missing && vip.local_ports.contains(port);
            is_unusable && other.node.extension.listeners.get(port) != Some(state)
        });
        // Nodes with another configuration may have other services and checks.
        let is_comparable = self.node.config == other.node.config;
        let lacks_something = measured(self)
            .lacks(measured(other), vip, ComparedAbilities::ALL)
            .is_some()
            || self.vip.failed_checks > other.vip.failed_checks;
        is_comparable && lacks_something
            || has_unusable_port
            || is_full(self) && !is_full(other)
            || self.vip.path_failure == Some(PathFailure::Avoided)
    }
}
