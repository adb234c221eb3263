//! The votes for one address: what this node has promised to another one, and what the members have
//! granted to this node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::VoteCounting;
use super::VoteIntent;
use chinthe_model::{Incarnation, MemberId, Time, VipId, Voters};

/// The votes for one address: this node's promise as a voter, and its request and grants as a
/// candidate.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AddressVotes {
    promise: Option<Promise>,
    request: Option<OwnRequest>,
    /// The latest vote of each member. A restarted member still has one vote.
    received: BTreeMap<MemberId, Vote>,
}

/// This node's vote for one node as the holder of an address. Until it expires, this node votes for
/// no other node.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct Promise {
    to: MemberId,
    /// The id of the run of the daemon that has this node's vote. After a restart the same node has
    /// to wait like any other, because its old guard may still hold the VIP.
    incarnation: Incarnation,
    /// The VIP to which the address belongs on the node that has this vote, and the term (number)
    /// of its hold, according to its latest request.
    hold: (VipId, u32),
    /// The timestamp of the latest vote request that this node has granted with this promise, in
    /// nanoseconds of the requester's clock.
    requested_at: u64,
    until: Time,
}

/// This node's own request for the votes on an address. Grants for requests before `since` don't
/// count.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct OwnRequest {
    since: Time,
    intent: VoteIntent,
    hold: (VipId, u32),
}

/// A member's vote for this node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Vote {
    /// When the vote expires, by this node's clock.
    pub(super) until: Time,
    /// The other lists of voters that the voter has or has recently had. The vote counts only
    /// together with a majority of each of them (R20 of `PROTOCOL.md`).
    pub(super) other_lists: Vec<Voters>,
}

impl AddressVotes {
    /// Gives this node's vote for the address to node `to` until `until`, or renews it. Returns
    /// `false` if the vote is still promised to another node, or to an earlier daemon of that node.
    pub(super) fn try_promise(
        &mut self,
        to: MemberId,
        incarnation: Incarnation,
        hold: (VipId, u32),
        requested_at: u64,
        now: Time,
        until: Time,
    ) -> bool {
        match &mut self.promise {
            Some(known) if (known.to, known.incarnation) == (to, incarnation) => {
                // The same daemon renews its promise. Its requests can arrive out of order, and an
                // older one must not replace the data of a newer one.
                (known.requested_at, known.hold) =
                    (known.requested_at, known.hold).max((requested_at, hold));
                known.until = known.until.max(until);
                true
            }
            Some(known) if now < known.until => false,
            Some(_) | None => {
                self.promise = Some(Promise {
                    to,
                    incarnation,
                    hold,
                    requested_at,
                    until,
                });
                true
            }
        }
    }

    /// Frees this node's vote for the address when the candidate that has it gives it back. The
    /// vote stays if a request of that candidate after `requested_at` has renewed it.
    pub(super) fn end_unused_promise(
        &mut self,
        from: MemberId,
        incarnation: Incarnation,
        requested_at: u64,
    ) {
        self.promise.take_if(|known| {
            (known.to, known.incarnation) == (from, incarnation)
                && known.requested_at <= requested_at
        });
    }

    /// Frees this node's vote for the address if node `of` has it, and has resigned from the hold
    /// that the vote was for, or from a later one.
    pub(super) fn record_resignation(&mut self, of: MemberId, vip: VipId, term: u32) {
        self.promise.take_if(|known| {
            let (known_vip, known_term) = known.hold;
            (known.to, known_vip) == (of, vip) && known_term <= term
        });
    }

    /// The node to which this node has promised the address, unless the promise has expired.
    pub(super) fn promised_to(&self, now: Time) -> Option<MemberId> {
        self.promise
            .filter(|promise| now < promise.until)
            .map(|promise| promise.to)
    }

    /// Sets whether and why this node requests the votes for the address. Returns the previous
    /// intent.
    pub(super) fn set_intent(
        &mut self,
        intent: VoteIntent,
        hold: (VipId, u32),
        now: Time,
    ) -> VoteIntent {
        let before = self
            .request
            .map_or(VoteIntent::None, |request| request.intent);
        if intent == VoteIntent::None {
            self.clear_request_and_grants();
        } else {
            let since = self.request.map_or(now, |request| request.since);
            self.request = Some(OwnRequest {
                since,
                intent,
                hold,
            });
        }
        before
    }

    /// The VIP and the term (number of the hold) for which this node requests votes on the address.
    /// `None` if it requests none.
    pub(super) fn requested_vip_and_term(&self) -> Option<(VipId, u32)> {
        self.request.map(|request| request.hold)
    }

    /// Whether this record is still needed: this node requests votes on the address, or has given
    /// its own vote and that has not expired.
    pub(super) fn is_in_use(&self, now: Time) -> bool {
        self.request.is_some() || self.promised_to(now).is_some()
    }

    /// Records a member's vote in reply to this node's request of `requested_at`.
    pub(super) fn record_vote(&mut self, from: MemberId, requested_at: Time, vote: &Vote) {
        // Ignore a late grant for an earlier request: this node has given those votes back, or has
        // changed its list of voters since.
        if self
            .request
            .is_none_or(|request| requested_at < request.since)
        {
            return;
        }
        let latest = self.received.entry(from).or_default();
        if latest.until <= vote.until {
            latest.clone_from(vote);
        }
    }

    /// Records that a reload has replaced this node's list of voters `list`. The votes so far count
    /// only together with a majority of that list, and votes for requests before `since` are
    /// ignored.
    pub(super) fn record_replaced_voter_list(&mut self, list: &Voters, since: Time) {
        for vote in self.received.values_mut() {
            vote.other_lists.push(list.clone());
        }
        self.request = self.request.map(|request| OwnRequest { since, ..request });
    }

    pub(super) fn clear_request_and_grants(&mut self) {
        self.received.clear();
        self.request = None;
    }

    /// Until when a majority of `voters` grants the address to this node. A vote that names other
    /// lists counts only while each of those has a majority, too (R19 and R20 of `PROTOCOL.md`).
    pub(super) fn granted_until(&self, voters: &Voters) -> Time {
        let ends = || self.received.iter().map(|(id, vote)| (*id, vote.until));
        let counted = self.received.iter().map(|(id, vote)| {
            let lists = vote.other_lists.iter();
            let majorities = lists.map(|list| list.majority_until(ends()));
            (*id, majorities.fold(vote.until, Time::min))
        });
        voters.majority_until(counted)
    }

    /// The nodes whose vote for this node as the holder of the address has not expired.
    pub(super) fn granted_by(&self, now: Time) -> impl Iterator<Item = MemberId> {
        self.received
            .iter()
            .filter(move |(_, vote)| now < vote.until)
            .map(|(member, _)| *member)
    }
}
