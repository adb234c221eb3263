//! The votes of a cluster in which a majority of the nodes has to agree on every holder
//! (`quorum = "majority"`): R12 to R14 of `PROTOCOL.md`. `voters` has the rules on whose votes
//! count.
//!
//! A node that holds a VIP, or is about to acquire it, requests votes from all members again and
//! again. The votes are for its addresses, because the nodes can have them in different VIPs. A
//! member that has not promised an address to another node grants it for a limited time:
//!
//! ```text
//!   holder    requests ───────────────────── grant expires, by the holder's clock
//!   member        └─ promises ─────────────────────── promise expires, by the member's clock
//! ```
//!
//! The holder counts from its request, and a little less. The member counts from the request's
//! arrival. So the grant expires first, although the two clocks show different times.
//!
//! The grants also cover what the kernel does after the daemon has died: the guard's hold ends with
//! the grants, and beacons, which keep the fence open, are sent only while the grants last longer
//! than the fence. With shorter grants the guard keeps the fence open until they end.

mod voters;
mod votes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::voters::{KnownVoterLists, VoteCounting, VoterChangeError};

use self::voters::OwnVoterLists;
use self::votes::{AddressVotes, Vote};
use crate::members::Members;
use chinthe_model::timing::{Timing, vote_validity_for_holder};
use chinthe_model::{
    Grant, Incarnation, MemberId, RequestedAddress, Time, VipId, VoteRequest, Voters,
};

/// A vote request that no majority has granted is repeated after `FIRST_RETRY`. The time doubles up
/// to `LONGEST_RETRY`.
const FIRST_RETRY: Duration = Duration::from_millis(2);
const LONGEST_RETRY: Duration = Duration::from_millis(20);

/// The most addresses for which a node stores votes, which limits the memory that a peer can fill.
/// A configuration has at most 1,000.
const MAX_ADDRESSES: usize = 8192;

/// The term (number of a hold) in vote requests for addresses that a reload has added, and that are
/// not part of a hold yet. When a holder releases a VIP, the voters withdraw their votes up to the
/// term of that hold. This term is higher than that of any hold, so these votes stay.
pub const NO_TERM: u32 = u32::MAX;

/// One node's state in the majority vote: what it has promised to other nodes, and what they have
/// granted to it.
#[derive(Debug, Clone)]
pub struct Quorum {
    me: MemberId,
    lists: OwnVoterLists,
    grant_time: Duration,
    /// The time between two vote requests while a majority answers them.
    request_interval: Duration,
    /// This node grants no vote before this time, because promises that it made before a restart
    /// may still be valid (R14 of `PROTOCOL.md`).
    grants_from: Time,
    addresses: BTreeMap<IpAddr, AddressVotes>,
    /// The addresses that a reload has taken from their VIPs, and that the kernel may still have.
    /// This node keeps requesting their votes until they are gone (R23 of `PROTOCOL.md`).
    retired: BTreeSet<IpAddr>,
    /// When the last vote request was sent. `None` if a new one is due at once.
    requested_at: Option<Time>,
    /// The timestamp in the last vote request, by which the voters' replies refer to it; see
    /// [`next_request_timestamp`](Self::next_request_timestamp).
    last_stamp: Time,
    /// Until this time, a vote request that no majority has granted is repeated within
    /// milliseconds. Afterwards it is repeated at the usual interval.
    urgent_until: Time,
    /// The number of vote requests since this node last began to request another address or term.
    /// The delay of a retry grows with it.
    attempts: u32,
    /// The addresses whose votes this node has requested, but doesn't need any more. The next vote
    /// request gives them back to the voters.
    unused: Vec<IpAddr>,
}

/// Why this node needs the votes for a VIP.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoteIntent {
    /// This node needs no votes for the VIP.
    #[default]
    None,
    /// This node is about to acquire the VIP, and has not ordered the hold from its guard yet.
    Acquire,
    /// This node holds the VIP, or has ordered the hold from its guard.
    Hold,
}

impl Quorum {
    /// The vote of a node that starts at `now`.
    pub fn new(me: MemberId, voters: Voters, timing: Timing, now: Time) -> Self {
        let grant_time = timing.vote_validity();
        Self {
            me,
            lists: OwnVoterLists::new(voters),
            grant_time,
            request_interval: timing.interval.min(grant_time / 5),
            grants_from: now + grant_time,
            addresses: BTreeMap::new(),
            retired: BTreeSet::new(),
            requested_at: None,
            last_stamp: Time::ZERO,
            urgent_until: now,
            attempts: 0,
            unused: Vec::new(),
        }
    }

    /// Applies the voters and the times of a reloaded configuration.
    pub fn reload(&mut self, voters: Voters, timing: Timing, now: Time) {
        let Self {
            grant_time,
            request_interval,
            ..
        } = Self::new(self.me, Voters::default(), timing, now);
        self.set_voters(voters, now);
        if grant_time != self.grant_time {
            // The present grants may expire before the next request at the new interval. So request
            // new ones at once.
            self.requested_at = None;
            self.attempts = 0;
            self.urgent_until = now + grant_time * 2;
        }
        self.grant_time = grant_time;
        self.request_interval = request_interval;
        self.addresses.retain(|_, votes| votes.is_in_use(now));
    }

    /// The promises and grants that the new daemon of an upgrade has to keep.
    pub fn save(&self) -> SavedVotes {
        SavedVotes {
            grants_from: self.grants_from,
            lists: self.lists.clone(),
            addresses: self.addresses.clone(),
        }
    }

    /// Continues with the promises and grants of the old daemon of an upgrade.
    pub fn restore(&mut self, old: SavedVotes, now: Time) {
        self.grants_from = old.grants_from;
        self.addresses = old.addresses;
        let configured = std::mem::replace(&mut self.lists, old.lists);
        self.set_voters(configured.current, now);
    }

    fn set_voters(&mut self, new: Voters, now: Time) {
        if new == self.lists.current {
            return;
        }
        // The votes so far were given for the old list, so they count only together with a majority
        // of that list (R20 of `PROTOCOL.md`). A grant doesn't name the list of its request, so
        // note it here, and ignore the grants that are still on their way.
        let since = self.next_request_timestamp(now);
        for votes in self.addresses.values_mut() {
            votes.record_replaced_voter_list(&self.lists.current, since);
        }
        self.lists
            .switch_to_new_list(new, now + self.grant_time, now);
        self.requested_at = None;
    }

    /// Marks as retired each address that this node requests votes for, and that a reload has
    /// removed from its VIP. The node keeps those votes until a new guard has removed the address
    /// from the kernel (R23 of `PROTOCOL.md`). `vips` has the VIP of each configured address.
    pub fn retire_removed_addresses(&mut self, vips: &BTreeMap<IpAddr, VipId>) {
        let has_left = |(address, votes): &(&IpAddr, &AddressVotes)| {
            let requested = votes.requested_vip_and_term();
            requested.is_some_and(|(vip, _)| vips.get(address) != Some(&vip))
        };
        let left = self.addresses.iter().filter(has_left);
        self.retired.extend(left.map(|(address, _)| address));
    }

    /// Gives back the votes for the addresses that a reload has taken from their VIPs. Call this
    /// when a new guard has removed them from the kernel (R23 of `PROTOCOL.md`).
    pub fn give_back_votes_of_removed_addresses(&mut self) {
        for address in std::mem::take(&mut self.retired) {
            self.give_back_votes(address);
        }
    }

    /// Gives back all votes for an address with the next request, so that another node can get them
    /// at once. This node's kernel must not have the address.
    pub fn give_back_votes(&mut self, address: IpAddr) {
        let votes = self.addresses.entry(address).or_default();
        votes.clear_request_and_grants();
        votes.end_unused_promise(self.me, Incarnation::default(), u64::MAX);
        self.unused.push(address);
    }

    /// The voters in this node's configuration.
    pub fn voters(&self) -> &Voters {
        &self.lists.current
    }

    /// When this node begins to grant votes after its start. Before that, promises that it made
    /// before a restart may still be valid (R14 of `PROTOCOL.md`).
    pub fn voting_begins_at(&self) -> Time {
        self.grants_from
    }

    /// How many voters run (are alive or suspect), this node included. A voter doesn't count if its
    /// configured list of voters differs from this node's in a way that would void its vote (R19
    /// and R20 of `PROTOCOL.md`).
    pub fn count_running_voters(&self, members: &Members, now: Time) -> usize {
        let others = members
            .alive_or_suspect(now)
            .map(|(id, member)| (id, member.voters()));
        self.voters()
            .count_votes(others.chain([(self.me, self.voters())]))
    }

    /// Whether the configured lists of voters keep this node from holding a VIP. That is so if it
    /// is missing from its own list, or if it is missing from a voter's list and can't get a
    /// majority (R19 of `PROTOCOL.md`).
    pub fn is_excluded_by_voter_lists(&self, members: &Members, now: Time) -> bool {
        let own = self.voters();
        let lists = || {
            members
                .alive_or_suspect(now)
                .map(|(id, member)| (id, member.voters()))
        };
        let is_left_out = lists().any(|(id, list)| list.contains(id) && !list.contains(self.me));
        !own.contains(self.me)
            || is_left_out && !own.would_elect(self.me, lists().chain([(self.me, own)]))
    }

    /// The lists of voters of this node and of the responsive members. They decide whether a reload
    /// may change this node's list now (R21 of `PROTOCOL.md`).
    pub fn known_voter_lists(&self, members: &Members, now: Time) -> KnownVoterLists {
        let own = self.voters().clone();
        let others = members.responsive(now);
        let others = others.map(|(id, member)| (id, member.voters().clone()));
        let starting = members
            .iter()
            .filter(|(_, member)| !member.advertisement().can_vote);
        let own_start = (now < self.grants_from).then_some(self.me);
        KnownVoterLists {
            starting: starting.map(|(id, _)| id).chain(own_start).collect(),
            by_node: others.chain([(self.me, own.clone())]).collect(),
            own,
        }
    }

    /// The voters that grant an address to this node, including this node.
    pub fn granted_by(&self, address: IpAddr, now: Time) -> impl Iterator<Item = MemberId> {
        self.addresses
            .get(&address)
            .into_iter()
            .flat_map(move |votes| votes.granted_by(now))
            .filter(|id| self.voters().contains(*id))
    }

    /// The node that has this node's vote for an address. `None` if there is none, or if that
    /// promise has expired.
    pub fn promised_to(&self, address: IpAddr, now: Time) -> Option<MemberId> {
        self.addresses.get(&address)?.promised_to(now)
    }

    /// Until when a majority grants all these addresses to this node, by this node's clock (R13 of
    /// `PROTOCOL.md`). The time is in the past if there is no majority.
    pub fn granted_until(&self, addresses: &[IpAddr]) -> Time {
        let ends = addresses.iter().map(|address| {
            let votes = self.addresses.get(address);
            let current = if self.retired.contains(address) {
                None
            } else {
                votes
            };
            current.map_or(Time::ZERO, |votes| votes.granted_until(self.voters()))
        });
        ends.min().unwrap_or(Time::ZERO)
    }

    /// Handles a member's vote request. Returns the grant to send back, or `None` if no address is
    /// granted.
    pub fn answer_vote_request(
        &mut self,
        from: MemberId,
        incarnation: Incarnation,
        request: &VoteRequest,
        now: Time,
    ) -> Option<Grant> {
        let requested_at = request.requested_at;
        for address in &request.unused {
            if let Some(votes) = self.addresses.get_mut(address) {
                votes.end_unused_promise(from, incarnation, requested_at);
            }
        }
        let is_listed = self.voters().contains(from)
            && self.voters().differs_by_at_most_one_node(&request.voters);
        if now < self.grants_from || !is_listed {
            return None;
        }
        // A member can request any address, and must not fill the memory. When the table is full,
        // drop the expired promises, and refuse the request if that isn't enough.
        let is_full = |known: usize| known + request.addresses.len() > MAX_ADDRESSES;
        if is_full(self.addresses.len()) {
            self.addresses.retain(|_, votes| votes.is_in_use(now));
            if is_full(self.addresses.len()) {
                return None;
            }
        }
        let valid_for = request.valid_for.min(self.grant_time);
        let until = now + valid_for;
        let mut addresses = Vec::new();
        for &RequestedAddress { address, vip, term } in &request.addresses {
            let votes = self.addresses.entry(address).or_default();
            if votes.try_promise(from, incarnation, (vip, term), requested_at, now, until) {
                addresses.push(address);
            }
        }
        let other_lists = self.lists.lists_other_than(&request.voters, now);
        (!addresses.is_empty()).then_some(Grant {
            requested_at,
            valid_for,
            other_lists,
            addresses,
        })
    }

    /// Records a member's grant for one of this node's vote requests.
    pub fn record_grant(&mut self, from: MemberId, grant: &Grant, now: Time) {
        let requested_at = Time::from_nanos(grant.requested_at);
        // This node has sent no request with such a late timestamp, and the vote would last too
        // long.
        if requested_at > now.max(self.last_stamp) {
            return;
        }
        let until = self.grant_end(requested_at, grant.valid_for);
        let vote = Vote {
            until,
            other_lists: grant.other_lists.clone(),
        };
        for address in &grant.addresses {
            if let Some(votes) = self.addresses.get_mut(address) {
                votes.record_vote(from, requested_at, &vote);
            }
        }
        if self.is_last_request_granted() {
            self.urgent_until = now + self.grant_time * 2;
        }
    }

    /// Records that node `of` has released a VIP that it held in `term`. That ends this node's vote
    /// for that hold. If `of` is this node, the votes that it has received end, too.
    pub fn record_resignation(&mut self, of: MemberId, vip: VipId, term: u32) {
        for votes in self.addresses.values_mut() {
            votes.record_resignation(of, vip, term);
            if of == self.me && votes.requested_vip_and_term() == Some((vip, term)) {
                votes.clear_request_and_grants();
            }
        }
    }

    /// Sets whether this node requests the votes for `addresses`, and whether it does so to acquire
    /// or to keep them. `hold` is their VIP, and the term (number) of the hold.
    pub fn set_vote_intent(
        &mut self,
        addresses: &[IpAddr],
        intent: VoteIntent,
        hold: (VipId, u32),
        now: Time,
    ) {
        let since = self.next_request_timestamp(now);
        for address in addresses {
            if self.retired.contains(address) {
                continue;
            }
            let votes = self.addresses.entry(*address).or_default();
            let is_new = votes.requested_vip_and_term() != Some(hold);
            match (votes.set_intent(intent, hold, since), intent) {
                (VoteIntent::Acquire, VoteIntent::None) => self.give_back_votes(*address),
                (_, VoteIntent::Acquire | VoteIntent::Hold) if is_new => {
                    self.requested_at = None;
                    self.attempts = 0;
                    self.urgent_until = now + self.grant_time * 2;
                }
                // The votes of a hold that has ended are not given back here, because the guard may
                // still have the addresses. They end with the resignation, or expire.
                _ => {}
            }
        }
    }

    /// Returns the vote request for all members, if one is due. If this node `advertises` now, the
    /// request goes out up to half an interval early, so that both messages wake the members only
    /// once.
    pub fn take_due_vote_request(&mut self, now: Time, advertises: bool) -> Option<VoteRequest> {
        let joins = advertises
            && self
                .requested_at
                .is_none_or(|at| now >= at + self.request_interval / 2);
        if now < self.request_due_at(now)? && !joins {
            return None;
        }
        self.last_stamp = self.next_request_timestamp(now);
        let requested_at = self.last_stamp.as_nanos();
        let valid_for = self.grant_time;
        let own_vote = Vote {
            until: self.grant_end(now, valid_for),
            other_lists: self.lists.lists_other_than(self.voters(), now),
        };
        let mut addresses = Vec::new();
        for (address, votes) in &mut self.addresses {
            let Some(hold @ (vip, term)) = votes.requested_vip_and_term() else {
                continue;
            };
            addresses.push(RequestedAddress {
                address: *address,
                vip,
                term,
            });
            // This node votes for itself, unless it has just started or has promised the address to
            // another node.
            if now >= self.grants_from
                && votes.try_promise(
                    self.me,
                    Incarnation::default(),
                    hold,
                    requested_at,
                    now,
                    now + valid_for,
                )
            {
                votes.record_vote(self.me, self.last_stamp, &own_vote);
            }
        }
        self.requested_at = Some(now);
        self.attempts = self.attempts.saturating_add(1);
        let unused = std::mem::take(&mut self.unused);
        Some(VoteRequest {
            requested_at,
            valid_for,
            voters: self.voters().clone(),
            addresses,
            unused,
        })
    }

    /// The timestamp for the next vote request: `now`, but later than that of the last one. A grant
    /// names its request by this time, so it has to be unique. Otherwise a grant for a term that
    /// has just ended would count for the next term.
    fn next_request_timestamp(&self, now: Time) -> Time {
        now.max(self.last_stamp + Duration::from_nanos(1))
    }

    /// When the next vote request is due. `None` if this node needs no votes, and has none to give
    /// back.
    pub fn request_due_at(&self, now: Time) -> Option<Time> {
        if !self.unused.is_empty() {
            return Some(now);
        }
        self.requested_votes().next()?;
        let Some(requested_at) = self.requested_at else {
            return Some(now);
        };
        let is_urgent = now < self.urgent_until && !self.is_last_request_granted();
        // The regular request is due a quarter of an interval late, because it usually leaves
        // together with the next advertisement before then.
        Some(
            requested_at
                + if is_urgent {
                    self.retry_delay()
                } else {
                    self.request_interval * 5 / 4
                },
        )
    }

    /// The time until a vote request without a majority is repeated. The first retry comes soon,
    /// because a voter may have refused only since a resignation had not reached it yet. Later ones
    /// are slower: if a promise to another node has to expire, they don't help.
    fn retry_delay(&self) -> Duration {
        let doublings = self.attempts.saturating_sub(1).min(4);
        (FIRST_RETRY * 2_u32.pow(doublings)).min(LONGEST_RETRY)
    }

    /// Whether a majority has granted all addresses that the last vote request asked for.
    fn is_last_request_granted(&self) -> bool {
        let Some(requested_at) = self.requested_at else {
            return false;
        };
        let end = self.grant_end(requested_at, self.grant_time);
        self.requested_votes()
            .all(|votes| votes.granted_until(self.voters()) >= end)
    }

    fn requested_votes(&self) -> impl Iterator<Item = &AddressVotes> {
        self.addresses
            .values()
            .filter(|votes| votes.requested_vip_and_term().is_some())
    }

    /// When a vote that was requested at `requested_at` expires for the node that has requested it.
    /// That is a little earlier than for the voter, because their clocks can run at different
    /// rates.
    fn grant_end(&self, requested_at: Time, valid_for: Duration) -> Time {
        requested_at + vote_validity_for_holder(valid_for.min(self.grant_time))
    }
}

/// The votes that this node has given and received, as the new daemon of an upgrade inherits them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedVotes {
    grants_from: Time,
    lists: OwnVoterLists,
    addresses: BTreeMap<IpAddr, AddressVotes>,
}

#[cfg(test)]
mod tests;
