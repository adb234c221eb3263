//! The answers to operators' questions that follow from the ranks of the nodes: whether a VIP would
//! be served without some nodes, whether a `move` would work, and why a node doesn't hold a VIP.
//! Nothing here moves a VIP.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::priority::{base_priority_after_move, effective_priority};
use crate::model::{
    Advertisement, Cause, MemberId, Reason, VipAdvertisement, VipId, VipSettings, VipState,
};
use chinthe_election::Rank;
use chinthe_election::members::BLOCKED_INTERVALS;
use chinthe_election::quorum::VoteCounting;

/// Why a VIP would not be served as well as now if some nodes were switched off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Shortage {
    /// None of the remaining nodes is eligible for the VIP.
    NoEligibleNode,
    /// The node that would take the VIP over has another configuration file than the holder.
    OtherFile,
    /// The node that would take the VIP over has a fault or a failed tracked check that the holder
    /// doesn't have, or it has no room for further clients while the holder has.
    OnlyWorseNodes,
    /// No remaining node that could serve would get the votes of a majority.
    NoMajority,
}

/// Why an operator's `move` of a VIP to a node is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MoveRefusal {
    /// The destination doesn't run, or isn't eligible for the VIP.
    NotEligible,
    /// The path checks of the destination's ports have no result yet.
    Unchecked,
    /// The destination has more faults than the named node.
    MoreFaults(MemberId),
    /// The destination would still have a lower priority than the named node.
    LowerPriority(MemberId),
}

/// The key that decides which of the nodes with equally many faults get new clients with
/// `active = "all"`: fewest failed checks first, then room for further clients. A node gets no new
/// clients while one with a higher key does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ActiveActiveRank {
    failed_checks: Reverse<u8>,
    has_room: bool,
}

impl ActiveActiveRank {
    pub(crate) fn new(failed_checks: u8, is_full: bool) -> Self {
        Self {
            failed_checks: Reverse(failed_checks),
            has_room: !is_full,
        }
    }

    pub(crate) fn from_advertisement(vip: &VipAdvertisement) -> Self {
        Self::new(vip.failed_checks, vip.is_full)
    }
}

/// A snapshot of the running nodes' advertisements. It predicts which node would hold a VIP after a
/// failure or a `move`.
#[derive(Debug)]
pub struct SuccessionOrder<'a> {
    nodes: BTreeMap<MemberId, Advertisement>,
    addresses: BTreeMap<MemberId, IpAddr>,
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
    rank: Rank,
}

impl<'a> SuccessionOrder<'a> {
    /// Builds the snapshot from each running node's advertisement and IP address. In each
    /// advertisement, `vips` and `last_seen` have to be sorted by id.
    pub(crate) fn new(
        nodes: BTreeMap<MemberId, Advertisement>,
        addresses: BTreeMap<MemberId, IpAddr>,
        vips: impl Iterator<Item = &'a VipSettings>,
    ) -> Self {
        let receives = |to: &MemberId, from: &MemberId| {
            // Operators are told only of a lasting cut, while a hand-over waits at any gap.
            let max_age = nodes[from].interval * BLOCKED_INTERVALS;
            to == from || nodes[to].receives_unicast_from(*from, max_age)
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
            addresses,
            voters,
            vips: vips.map(|vip| (vip.id, vip)).collect(),
        }
    }

    /// Checks that the VIP would be served as well as now if the nodes in `without` were switched
    /// off. The error is the reason why it would not.
    ///
    /// The node that would take over needs the holder's configuration file, and no fault and no
    /// failed tracked check that the holder doesn't have. Path checks that failed during that
    /// node's last hold don't count against it.
    pub fn check_served_without(&self, vip: VipId, without: &[MemberId]) -> Result<(), Shortage> {
        let next = self.next_holder_or_shortage(vip, without)?;
        let Some(holder) = self.holder(vip) else {
            return Ok(());
        };
        let fitness = next.vip.fitness;
        // With `active = "all"`, the clients go to the nodes with a share, whichever holds the VIP.
        let serving = || self.eligible_nodes(vip).filter(|node| node.vip.serves);
        // Being full is no fault and moves no VIP, but such a node can't take further clients.
        let is_worse = fitness.has_extra_fault
            || fitness.has_extra_failed_check
            || next.vip.is_full && !holder.vip.is_full;
        let is_better = |node: Eligible<'_>| {
            ActiveActiveRank::from_advertisement(node.vip)
                > ActiveActiveRank::from_advertisement(next.vip)
        };
        if next.node.config != holder.node.config {
            Err(Shortage::OtherFile)
        } else if serving().any(|node| !without.contains(&node.id)) {
            Ok(())
        } else if is_worse || serving().any(is_better) {
            Err(Shortage::OnlyWorseNodes)
        } else {
            Ok(())
        }
    }

    /// The node that would hold the VIP if those in `without` were switched off.
    pub fn next_holder(&self, vip: VipId, without: &[MemberId]) -> Option<MemberId> {
        self.next_holder_or_shortage(vip, without)
            .ok()
            .map(|node| node.id)
    }

    fn next_holder_or_shortage(
        &self,
        vip: VipId,
        without: &[MemberId],
    ) -> Result<Eligible<'_>, Shortage> {
        let remaining = || {
            self.eligible_nodes(vip)
                .filter(|node| !without.contains(&node.id))
        };
        remaining().next().ok_or(Shortage::NoEligibleNode)?;
        let is_electable = |node: &Eligible<'_>| self.would_get_majority(*node, without);
        let holder = remaining().find(|node| node.vip.state == VipState::Active);
        let best = || {
            remaining()
                .filter(is_electable)
                .max_by_key(|node| node.rank)
        };
        let next = holder.filter(is_electable).or_else(best);
        next.ok_or(Shortage::NoMajority)
    }

    fn holder(&self, vip: VipId) -> Option<Eligible<'_>> {
        self.eligible_nodes(vip)
            .find(|node| node.vip.state == VipState::Active)
    }

    /// Checks that the node `to` would have the highest rank for the VIP after an operator's `move`
    /// to it, and that its ports have been checked. The error is the reason to refuse the move.
    pub fn check_move(&self, vip: VipId, to: MemberId) -> Result<(), MoveRefusal> {
        let destination = self.eligible_nodes(vip).find(|node| node.id == to);
        let destination = destination.ok_or(MoveRefusal::NotEligible)?;
        let advertised = self
            .nodes
            .values()
            .filter_map(|node| advertised_vip(node, vip));
        let configured = self.vips.get(&vip).map(|vip| vip.highest_priority);
        let bases = advertised
            .map(|vip| vip.fitness.base_priority)
            .chain(configured);
        let top_base = base_priority_after_move(destination.vip.fitness.base_priority, bases);
        let holder = self.holder(vip);
        let rank_after_move = |node: &Eligible<'_>| {
            let fitness = node.vip.fitness;
            // The command ends the mark of its destination, and an earlier move.
            let (base, faults) = if node.id == to {
                (top_base, fitness.faults)
            } else {
                (fitness.base_priority, fitness.total_fault_count())
            };
            let rank = Rank {
                faults: Reverse(faults),
                effective_priority: effective_priority(base, fitness.points),
                has_older_file: Reverse(fitness.has_older_file && node.id != to),
                is_destination: node.id == to,
                ..node.rank
            };
            holder.map_or(rank, |holder| {
                rank.without_fault_lead_if_check_fails(holder.rank, fitness.has_extra_failed_check)
            })
        };
        let first = self
            .eligible_nodes(vip)
            .max_by_key(rank_after_move)
            .unwrap_or(destination);
        if rank_after_move(&first).faults > rank_after_move(&destination).faults {
            Err(MoveRefusal::MoreFaults(first.id))
        } else if first.id != to {
            Err(MoveRefusal::LowerPriority(first.id))
        } else if destination.vip.fitness.not_ready == Some(Reason::PortUnchecked) {
            Err(MoveRefusal::Unchecked)
        } else {
            Ok(())
        }
    }

    /// The VIP's single points of failure: each node without which the VIP would not be served as
    /// well as now, with the reason. Empty if the VIP isn't served even with all nodes.
    pub fn single_points_of_failure(&self, vip: VipId) -> BTreeMap<MemberId, Shortage> {
        if self.check_served_without(vip, &[]).is_err() {
            return BTreeMap::new();
        }
        let shortage = |id: &MemberId| Some((*id, self.check_served_without(vip, &[*id]).err()?));
        self.nodes.keys().filter_map(shortage).collect()
    }

    /// Whether a node outside `without` is starting, doesn't vote yet, or still advertises a drain.
    /// A VIP that has no successor now may then get one without an operator's action.
    pub fn has_starting_node(&self, without: &[MemberId]) -> bool {
        self.remaining_nodes(without).any(|node| {
            let waits_to_vote = !node.voters.ids().is_empty() && !node.can_vote;
            waits_to_vote
                || node
                    .vips
                    .iter()
                    .any(|vip| vip.starting || vip.ineligibility == Some(Cause::Drain))
        })
    }

    /// Whether a backup outside `without` still waits for the path checks of its ports, so that it
    /// may yet turn out to be worse than the holder.
    pub fn has_backup_awaiting_path_checks(&self, without: &[MemberId]) -> bool {
        self.remaining_nodes(without)
            .flat_map(|node| &node.vips)
            .any(|vip| {
                vip.state == VipState::Backup
                    && vip.fitness.not_ready == Some(Reason::PortUnchecked)
            })
    }

    fn remaining_nodes(&self, without: &[MemberId]) -> impl Iterator<Item = &Advertisement> {
        self.nodes
            .iter()
            .filter(|(id, _)| !without.contains(id))
            .map(|(_, node)| node)
    }

    fn eligible_nodes(&self, vip: VipId) -> impl Iterator<Item = Eligible<'_>> {
        self.nodes.iter().filter_map(move |(&id, node)| {
            let vip = advertised_vip(node, vip)?;
            let rank = Rank::from_advertisement(vip, *self.addresses.get(&id)?);
            // A resignation makes a node look ineligible until its next advertisement, but names no cause.
            if vip.state == VipState::Initialize && vip.ineligibility.is_some() {
                return None;
            }
            Some(Eligible {
                id,
                node,
                vip,
                rank,
            })
        })
    }

    fn would_get_majority(&self, candidate: Eligible<'_>, without: &[MemberId]) -> bool {
        self.voters.get(&candidate.id).is_none_or(|voters| {
            let remaining = voters.iter().filter(|id| !without.contains(id));
            candidate.node.voters.would_elect(
                candidate.id,
                remaining.map(|id| (*id, &self.nodes[id].voters)),
            )
        })
    }
}

fn advertised_vip(node: &Advertisement, vip: VipId) -> Option<&VipAdvertisement> {
    let position = node.vips.binary_search_by_key(&vip, |entry| entry.vip);
    node.vips.get(position.ok()?)
}

/// Why the eligible backup `id` doesn't hold a VIP: the first criterion of the rank (faults,
/// configuration, priority) in which it loses against the holder, or else what the hand-over waits
/// for. The number is the remaining seconds of that wait, or 0.
pub(crate) fn why_not_holder(
    id: MemberId,
    vip: &VipAdvertisement,
    holder: &VipAdvertisement,
    file_allows_failback: bool,
) -> (Reason, u16) {
    let refusal = holder.hand_over_refusal;
    if let Some(refusal) = refusal.filter(|refusal| refusal.candidate == id) {
        return (refusal.reason, refusal.seconds);
    }
    // The address only breaks ties between backups.
    let [own, theirs] =
        [vip, holder].map(|vip| Rank::from_advertisement(vip, IpAddr::from([0; 4])));
    let counted = own.without_fault_lead_if_check_fails(theirs, vip.fitness.has_extra_failed_check);
    let reason = match counted.compare_without_tie_breakers(theirs) {
        // The node has fewer faults, but they don't count.
        Ordering::Less | Ordering::Equal if counted != own => Reason::CheckFailed,
        Ordering::Less if theirs.has_fewer_faults_than(counted) => Reason::MoreFaults,
        Ordering::Less if vip.fitness.has_older_file => Reason::OlderFile,
        Ordering::Less if own.effective_priority < theirs.effective_priority => {
            Reason::LowerPriority
        }
        Ordering::Less => Reason::MovedElsewhere,
        Ordering::Equal => Reason::EqualPriority,
        Ordering::Greater => {
            if counted.faults == theirs.faults && !vip.fitness.preempts {
                Reason::NoPreempt
            } else if !file_allows_failback {
                Reason::OtherFile
            } else if refusal.is_some() {
                Reason::NotFirst
            } else if counted.has_fewer_faults_than(theirs) {
                Reason::NoProof
            } else {
                Reason::Pending
            }
        }
    };
    (reason, 0)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::model::LastSeen;

    const VIP: VipId = VipId(1);
    const HOLDER: usize = 0;
    const NEXT: usize = 1;
    const LAST: usize = 2;

    /// Whether three voters would serve the VIP without its holder, after a change of their
    /// advertisements.
    fn without_holder(change: impl FnOnce(&mut [Advertisement; 3])) -> Result<(), Shortage> {
        let ids = [1, 2, 3].map(MemberId);
        let addresses = ids.map(|id| (id, IpAddr::from([192, 0, 2, id.0 as u8])));
        let last_seen = addresses.map(|(member, address)| LastSeen {
            member,
            address,
            age: Duration::ZERO,
        });
        let mut nodes = [103, 102, 101].map(|effective_priority| Advertisement {
            interval: Duration::from_millis(100),
            voters: ids.into_iter().collect(),
            can_vote: true,
            last_seen: last_seen.to_vec(),
            vips: vec![VipAdvertisement {
                vip: VIP,
                state: VipState::Backup,
                effective_priority,
                ..VipAdvertisement::default()
            }],
            ..Advertisement::default()
        });
        nodes[HOLDER].vips[0].state = VipState::Active;
        change(&mut nodes);
        let nodes = ids.into_iter().zip(nodes).collect();
        let order = SuccessionOrder::new(nodes, addresses.into(), std::iter::empty());
        order.check_served_without(VIP, &[ids[HOLDER]])
    }

    #[test]
    fn a_spare_needs_voters_that_can_vote_and_exchange_messages_with_it() {
        assert_eq!(without_holder(|_| ()), Ok(()));
        let results = [
            without_holder(|nodes| nodes[NEXT].can_vote = false),
            without_holder(|nodes| nodes[LAST].can_vote = false),
            without_holder(|nodes| nodes[NEXT].last_seen.clear()),
            without_holder(|nodes| nodes[LAST].last_seen[NEXT].age = Duration::from_secs(60)),
            without_holder(|nodes| nodes[LAST].extension.only_multicast_from = vec![MemberId(2)]),
        ];
        assert_eq!(results, [Err(Shortage::NoMajority); 5]);
    }

    #[test]
    fn a_node_whose_only_flaw_is_a_mark_is_a_spare() {
        let result = without_holder(|nodes| {
            nodes[NEXT].vips[0].fitness.faults_from_marks = 1;
            nodes[LAST].vips[0].fitness.faults_from_marks = 2;
        });
        assert_eq!(result, Ok(()));
    }

    #[test]
    fn the_next_node_is_no_spare_with_a_fault_a_failed_check_a_full_port_or_another_file() {
        let results = |node: usize| {
            [
                without_holder(|nodes| nodes[node].vips[0].fitness.has_extra_fault = true),
                without_holder(|nodes| nodes[node].vips[0].fitness.has_extra_failed_check = true),
                without_holder(|nodes| {
                    nodes[HOLDER].vips[0].serves = true;
                    nodes[node].vips[0].failed_checks = 1;
                }),
                without_holder(|nodes| nodes[node].vips[0].is_full = true),
                without_holder(|nodes| nodes[node].config = [1; 8]),
            ]
        };
        let worse = Err(Shortage::OnlyWorseNodes);
        assert_eq!(
            results(NEXT),
            [worse, worse, worse, worse, Err(Shortage::OtherFile)]
        );
        assert_eq!(results(LAST), [Ok(()); 5]);
        let fill = |node: &mut Advertisement| node.vips[0].is_full = true;
        assert_eq!(
            without_holder(|nodes| nodes.iter_mut().for_each(fill)),
            Ok(())
        );
    }

    #[test]
    fn a_backup_is_told_whether_its_priority_is_lower_than_the_holder_s_or_equal() {
        let with = |effective_priority| VipAdvertisement {
            effective_priority,
            ..VipAdvertisement::default()
        };
        let reason = |own| why_not_holder(MemberId(2), &with(own), &with(100), true).0;
        assert_eq!(reason(99), Reason::LowerPriority);
        assert_eq!(reason(100), Reason::EqualPriority);
    }
}
