//! The distribution of VIPs over nodes of equal priority, for VIPs with `placement = "spread"`.
//!
//! Rendezvous hashing gives each VIP its own order of the nodes. When a node fails, its VIPs go to
//! different nodes, and no other VIP moves. While a VIP has a holder, only the number of VIPs per
//! node matters: the node with the most gives one at a time to the node with the fewest, until the
//! numbers differ by at most one.

use super::candidate::{Candidate, rendezvous_position};
use super::lead::LeadOverHolder;
use crate::local::Context;
use crate::model::{MemberId, VipId, VipState};
use chinthe_election::Election;
use chinthe_election::members::Member;

/// A VIP with `placement = "spread"`: this node's candidacy for it, and its election.
pub(crate) struct VipToRebalance<'a> {
    pub(crate) candidate: &'a Candidate,
    pub(crate) election: &'a Election,
}

/// How many of the VIPs with `placement = "spread"` a member holds, and whether it can give or
/// receive one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HeldVipCount {
    member: MemberId,
    held: usize,
    preempts: bool,
    /// An operator has moved all of the member's VIPs there, so it gives none away.
    keeps_all: bool,
}

/// Which of the `others` should receive a VIP from `giver`: the one that holds the fewest, if that
/// is at least two fewer than `giver` holds.
///
/// Only the member that holds the most gives, so that a new member doesn't receive VIPs from all
/// others at once. Members that keep all their VIPs don't count for that.
fn choose_member_to_receive_vip(giver: HeldVipCount, others: &[HeldVipCount]) -> Option<MemberId> {
    let order = |share: &HeldVipCount| (share.held, share.member);
    let has_most = others
        .iter()
        .all(|other| other.keeps_all || order(other) < order(&giver));
    let fewest = others
        .iter()
        .filter(|other| other.preempts)
        .min_by_key(|other| order(other))?;
    (has_most && fewest.held + 2 <= giver.held).then_some(fewest.member)
}

/// Which of the VIPs with `placement = "spread"` this node should give to which member, so that
/// nodes of equal priority hold equally many. `None` if no move is due.
pub(crate) fn next_rebalancing_move(
    vips: &[VipToRebalance<'_>],
    context: &Context<'_>,
) -> Option<(VipId, MemberId)> {
    let Context {
        now,
        me,
        members,
        node,
    } = *context;
    let held: Vec<&Candidate> = vips
        .iter()
        .filter(|vip| vip.election.hold_start_and_end().is_some())
        .map(|vip| vip.candidate)
        .collect();
    let is_releasing = vips
        .iter()
        .filter(|vip| vip.election.vrrp_state() == VipState::Active)
        .count()
        > held.len();
    let released_lately = node.earliest_rebalance_time().is_some_and(|at| now < at);
    if held.len() < 2 || is_releasing || released_lately {
        return None;
    }
    let giver = HeldVipCount {
        member: me,
        held: held.len(),
        preempts: true,
        keeps_all: false,
    };
    let share_of = |(id, member): (MemberId, &Member)| {
        let theirs = || {
            vips.iter()
                .filter(|vip| holds_or_claims(member, vip.candidate.settings.id))
        };
        let keeps_all = theirs().all(|vip| vip.candidate.moved_to == Some(id));
        HeldVipCount {
            member: id,
            held: theirs().count(),
            preempts: false,
            keeps_all,
        }
    };
    let all: Vec<HeldVipCount> = members.alive(now).map(share_of).collect();
    held.iter().find_map(|vip| {
        let equal = all
            .iter()
            .filter(|share| vip.lead_of(share.member) == LeadOverHolder::Equal);
        let shares = equal.map(|share| HeldVipCount {
            preempts: can_move_to(vip, share.member, context),
            ..*share
        });
        let target = choose_member_to_receive_vip(giver, &shares.collect::<Vec<_>>())?;
        // Of all VIPs that can move to the target, choose the one whose own order of nodes ranks
        // the target highest.
        let movable = held.iter().filter(|vip| can_move_to(vip, target, context));
        Some((
            movable
                .map(|vip| vip.settings.id)
                .max_by_key(|vip| rendezvous_position(*vip, target))?,
            target,
        ))
    })
}

fn holds_or_claims(member: &Member, vip: VipId) -> bool {
    member
        .advertised_vip_entry(vip)
        .is_some_and(|vip| vip.state == VipState::Active || vip.claims)
}

/// Whether this holder may give `vip` to `target`, a node of equal rank, now. Such a move has the
/// conditions and delays of a failback.
fn can_move_to(vip: &Candidate, target: MemberId, context: &Context<'_>) -> bool {
    let other = context
        .members
        .member_with_vip_entry(target, vip.settings.id);
    other.is_some_and(|other| {
        vip.lead_of(target) == LeadOverHolder::Equal
            && other.vip.fitness.not_ready.is_none()
            && vip.may_fail_back_to(&other, context)
            && vip.failback_delay(&other, context.now).is_none()
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    fn first(vip: u64, members: &BTreeSet<u64>) -> u64 {
        let by_position = |id: &u64| rendezvous_position(VipId(vip), MemberId(*id));
        members
            .iter()
            .copied()
            .max_by_key(by_position)
            .expect("a member")
    }

    fn shares(holders: &BTreeMap<u64, u64>, members: &BTreeSet<u64>) -> Vec<HeldVipCount> {
        let held = |id: &u64| holders.values().filter(|holder| *holder == id).count();
        members
            .iter()
            .map(|id| HeldVipCount {
                member: MemberId(*id),
                held: held(id),
                preempts: true,
                keeps_all: false,
            })
            .collect()
    }

    /// Moves one VIP at a time until the shares are even. Returns the number of moves.
    fn even_out(holders: &mut BTreeMap<u64, u64>, members: &BTreeSet<u64>) -> usize {
        for moved in 0.. {
            let all = shares(holders, members);
            let next_move = all.iter().find_map(|me| {
                let others: Vec<HeldVipCount> =
                    all.iter().copied().filter(|other| other != me).collect();
                Some((me.member, choose_member_to_receive_vip(*me, &others)?))
            });
            let Some((from, to)) = next_move else {
                return moved;
            };
            let moved_vip = holders
                .iter()
                .find(|(_, holder)| **holder == from.0)
                .map(|(vip, _)| *vip);
            holders.insert(moved_vip.expect("the giver holds a VIP"), to.0);
        }
        unreachable!()
    }

    fn spread(vips: u64, members: &BTreeSet<u64>) -> BTreeMap<u64, u64> {
        (0..vips).map(|vip| (vip, first(vip, members))).collect()
    }

    #[test]
    fn a_thousand_vips_spread_evenly_over_five_nodes() {
        let members = BTreeSet::from([1, 2, 3, 4, 5]);
        for HeldVipCount { member, held, .. } in shares(&spread(1000, &members), &members) {
            assert!((150..=250).contains(&held), "{member:?} has {held}");
        }
    }

    #[test]
    fn only_a_member_that_preempts_receives_a_vip() {
        let share = |id, held, preempts| HeldVipCount {
            member: MemberId(id),
            held,
            preempts,
            keeps_all: false,
        };
        let me = share(2, 3, true);
        assert_eq!(
            choose_member_to_receive_vip(me, &[share(1, 0, false), share(3, 1, true)]),
            Some(MemberId(3))
        );
        assert_eq!(
            choose_member_to_receive_vip(me, &[share(1, 0, false), share(3, 2, true)]),
            None
        );
        assert_eq!(
            choose_member_to_receive_vip(me, &[share(1, 4, false), share(3, 0, true)]),
            None,
            "another member holds more"
        );
        let keeps_all = HeldVipCount {
            keeps_all: true,
            ..share(1, 4, false)
        };
        assert_eq!(
            choose_member_to_receive_vip(me, &[keeps_all, share(3, 0, true)]),
            Some(MemberId(3))
        );
    }

    proptest! {
        #[test]
        fn when_a_member_leaves_only_its_own_vips_move(
            members in prop::collection::btree_set(any::<u64>(), 2..10), vips in 1u64..60, at in any::<prop::sample::Index>(),
        ) {
            let gone = *members.iter().nth(at.index(members.len())).expect("one of them");
            let rest: BTreeSet<u64> = members.iter().copied().filter(|id| *id != gone).collect();
            for vip in 0..vips {
                let before = first(vip, &members);
                prop_assert!(before == gone || first(vip, &rest) == before);
            }
        }

        #[test]
        fn the_shares_differ_by_at_most_one_after_the_fewest_possible_moves(
            members in prop::collection::btree_set(any::<u64>(), 1..10), vips in 0u64..60, newcomer: u64,
        ) {
            let mut holders = spread(vips, &members);
            even_out(&mut holders, &members);
            let mut more = members.clone();
            more.insert(newcomer);
            let moved = even_out(&mut holders, &more);
            let shares: Vec<usize> = shares(&holders, &more).into_iter().map(|share| share.held).collect();
            let least = shares.iter().min().expect("one");
            let most = shares.iter().max().expect("one");
            prop_assert!(most - least <= 1, "{:?}", shares);
            if !members.contains(&newcomer) {
                prop_assert_eq!(moved, holders.values().filter(|holder| **holder == newcomer).count());
            }
        }
    }
}
