//! The votes of a cluster in which a majority of the nodes has to agree on every holder
//! (`quorum = "majority"`): R12 to R14 of `PROTOCOL.md`. `voters` has the rules on whose votes
//! count.
//!
//! A node that holds a VIP, or is about to acquire it, requests votes from all members again and
//! again. A member that has not promised the VIP to another node grants it for a limited time:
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

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::voters::{ChangeError, KnownLists, Voters};

use self::voters::OwnLists;
use self::votes::{Vote, Votes};
use crate::ids::{MemberId, VipId};
use crate::members::Members;
use crate::message::{Grant, Incarnation, RequestedVip, VoteRequest};
use crate::time::Time;
use crate::timing::{Timing, grant_for_holder};

/// The time until a request without a majority's answer is repeated. It doubles up to the second
/// value.
const FIRST_RETRY: Duration = Duration::from_millis(2);
const LONGEST_RETRY: Duration = Duration::from_millis(20);

/// One node's part in the votes.
#[derive(Debug, Clone)]
pub struct Quorum {
    me: MemberId,
    lists: OwnLists,
    grant_time: Duration,
    /// The usual time between two requests.
    request_interval: Duration,
    /// This node grants nothing before: promises that it made before a restart may still be valid
    /// (R14).
    grants_from: Time,
    vips: BTreeMap<VipId, Votes>,
    /// When the last request was sent. `None` if a new one is due at once.
    requested_at: Option<Time>,
    /// The time in the last request; see [`next_stamp`](Self::next_stamp).
    last_stamp: Time,
    /// Until then a request without a majority's answer is repeated soon.
    urgent_until: Time,
    /// The number of requests since this node last requested another VIP.
    attempts: u32,
    /// Grants that this node has not used. The next request gives them back.
    unused: Vec<VipId>,
}

/// What this node needs the votes for a VIP for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    /// This node needs none.
    None,
    /// To acquire the VIP. Its guard has not been asked to hold it yet.
    Acquire,
    /// To keep the VIP: its guard holds it, or was asked to.
    Hold,
}

impl Quorum {
    pub(crate) fn new(
        me: MemberId,
        voters: Voters,
        vips: impl IntoIterator<Item = VipId>,
        timing: Timing,
        now: Time,
    ) -> Self {
        let grant_time = timing.grant();
        Self {
            me,
            lists: OwnLists::new(voters),
            grant_time,
            request_interval: timing.interval.min(grant_time / 5),
            grants_from: now + grant_time,
            vips: vips
                .into_iter()
                .map(|vip| (vip, Votes::default()))
                .collect(),
            requested_at: None,
            last_stamp: Time::ZERO,
            urgent_until: now,
            attempts: 0,
            unused: Vec::new(),
        }
    }

    /// Continues with other voters, other VIPs or other times.
    pub(crate) fn reload(
        &mut self,
        voters: Voters,
        vips: impl IntoIterator<Item = VipId>,
        timing: Timing,
        now: Time,
    ) {
        let Self {
            grant_time,
            request_interval,
            vips,
            ..
        } = Self::new(self.me, Voters::default(), vips, timing, now);
        self.set_voters(voters, now);
        if grant_time != self.grant_time {
            // The grants that this node has can expire before its next regular request.
            self.requested_at = None;
            self.attempts = 0;
            self.urgent_until = now + grant_time * 2;
        }
        self.grant_time = grant_time;
        self.request_interval = request_interval;
        let before = std::mem::replace(&mut self.vips, vips);
        self.keep_votes(before, now);
    }

    pub(crate) fn save(&self) -> SavedVotes {
        SavedVotes {
            grants_from: self.grants_from,
            lists: self.lists.clone(),
            vips: self.vips.clone().into_iter().collect(),
        }
    }

    pub(crate) fn restore(&mut self, old: SavedVotes, now: Time) {
        self.grants_from = old.grants_from;
        self.keep_votes(old.vips, now);
        let configured = std::mem::replace(&mut self.lists, old.lists);
        self.set_voters(configured.current, now);
    }

    fn set_voters(&mut self, new: Voters, now: Time) {
        if new == self.lists.current {
            return;
        }
        // A grant doesn't name the list of the request that it answers, so this node adds that list
        // (R20). It ignores the grants that are still on their way.
        let since = self.next_stamp(now);
        for votes in self.vips.values_mut() {
            votes.record_former_list(&self.lists.current, since);
        }
        self.lists.replace(new, now + self.grant_time, now);
        self.requested_at = None;
    }

    /// A promise for a removed VIP stays, because the VIP can come back.
    fn keep_votes(&mut self, before: impl IntoIterator<Item = (VipId, Votes)>, now: Time) {
        for (vip, mut votes) in before {
            if let Some(kept) = self.vips.get_mut(&vip) {
                *kept = votes;
            } else if votes.promised_to(now).is_some() {
                votes.clear();
                self.vips.insert(vip, votes);
            }
        }
    }

    /// The voters in this node's configuration.
    pub fn voters(&self) -> &Voters {
        &self.lists.current
    }

    /// This node grants nothing before this time (R14).
    pub(crate) fn grants_from(&self) -> Time {
        self.grants_from
    }

    /// How many voters are present and have a compatible list, this node included.
    pub fn count_present(&self, members: &Members, now: Time) -> usize {
        let voters = self.voters();
        let compatible = members
            .alive_or_suspect(now)
            .filter(|(_, member)| voters.is_compatible(member.voters()));
        let present = compatible.map(|(id, _)| id).chain([self.me]);
        present.filter(|id| voters.contains(*id)).count()
    }

    /// What decides whether this node may change its list now (R21).
    pub fn known_lists(&self, members: &Members, now: Time) -> KnownLists {
        let own = self.voters().clone();
        let others = members.responsive(now);
        let others = others.map(|(id, member)| (id, member.voters().clone()));
        KnownLists {
            by_node: others.chain([(self.me, own.clone())]).collect(),
            own,
        }
    }

    /// The voters that grant a VIP to this node, including this node.
    pub fn granted_by(&self, vip: VipId, now: Time) -> impl Iterator<Item = MemberId> {
        self.vips
            .get(&vip)
            .into_iter()
            .flat_map(move |votes| votes.granted_by(now))
            .filter(|id| self.voters().contains(*id))
    }

    /// The node to which this node has promised a VIP.
    pub fn promised_to(&self, vip: VipId, now: Time) -> Option<MemberId> {
        self.vips.get(&vip)?.promised_to(now)
    }

    /// Until when a majority grants a VIP to this node, by this node's clock (R13). In the past if
    /// too few nodes do.
    pub(crate) fn granted_until(&self, vip: VipId) -> Time {
        self.vips
            .get(&vip)
            .map_or(Time::ZERO, |votes| votes.granted_until(self.voters()))
    }

    /// Handles a member's request. Returns what it is granted, if anything.
    pub(crate) fn answer_request(
        &mut self,
        from: MemberId,
        incarnation: Incarnation,
        request: &VoteRequest,
        now: Time,
    ) -> Option<Grant> {
        let requested_at = request.requested_at;
        for vip in &request.unused {
            if let Some(votes) = self.vips.get_mut(vip) {
                votes.end_unused_promise(from, incarnation, requested_at);
            }
        }
        if now < self.grants_from || !self.voters().is_compatible(&request.voters) {
            return None;
        }
        let valid_for = request.valid_for.min(self.grant_time);
        let mut vips = Vec::new();
        for RequestedVip { vip, term } in &request.vips {
            if let Some(votes) = self.vips.get_mut(vip)
                && votes.promise(from, incarnation, *term, requested_at, now, now + valid_for)
            {
                vips.push(*vip);
            }
        }
        let other_lists = self.lists.other_than(&request.voters, now);
        (!vips.is_empty()).then_some(Grant {
            requested_at,
            valid_for,
            other_lists,
            vips,
        })
    }

    /// Records a member's answer to one of this node's requests.
    pub(crate) fn record_grant(&mut self, from: MemberId, grant: &Grant, now: Time) {
        let requested_at = Time::from_nanos(grant.requested_at);
        if requested_at > now.max(self.last_stamp) {
            return;
        }
        let until = self.grant_end(requested_at, grant.valid_for);
        let vote = Vote {
            until,
            other_lists: grant.other_lists.clone(),
        };
        for vip in &grant.vips {
            if let Some(votes) = self.vips.get_mut(vip) {
                votes.record_vote(from, requested_at, &vote);
            }
        }
        if self.is_answered() {
            self.urgent_until = now + self.grant_time * 2;
        }
    }

    /// Records that a node has released a VIP: promises and grants for that term end.
    pub(crate) fn record_resignation(&mut self, of: MemberId, vip: VipId, term: u32) {
        let is_mine = of == self.me;
        if let Some(votes) = self.vips.get_mut(&vip) {
            votes.record_resignation(of, term);
            if is_mine {
                votes.clear();
            }
        }
    }

    /// Sets what this node needs the votes for a VIP for.
    pub(crate) fn set_intent(&mut self, vip: VipId, intent: Intent, term: u32, now: Time) {
        let since = self.next_stamp(now);
        let me = self.me;
        let Some(votes) = self.vips.get_mut(&vip) else {
            return;
        };
        match (votes.set_intent(intent, term, since), intent) {
            (Intent::None, Intent::Acquire | Intent::Hold) => {
                self.requested_at = None;
                self.attempts = 0;
                self.urgent_until = now + self.grant_time * 2;
            }
            (Intent::Acquire, Intent::None) => {
                votes.end_unused_promise(me, Incarnation::default(), u64::MAX);
                self.unused.push(vip);
            }
            // After a hold the promises have to expire, because the guard may still have the
            // addresses.
            (Intent::Hold | Intent::None, Intent::None)
            | (Intent::Acquire | Intent::Hold, Intent::Acquire | Intent::Hold) => {}
        }
    }

    /// The request to all members, if one is due. If an advertisement is sent now, the request
    /// joins it up to half an interval early, so that both wake the members once.
    pub(crate) fn next_request(&mut self, now: Time, advertises: bool) -> Option<VoteRequest> {
        let joins = advertises
            && self
                .requested_at
                .is_none_or(|at| now >= at + self.request_interval / 2);
        if now < self.request_due_at(now)? && !joins {
            return None;
        }
        self.last_stamp = self.next_stamp(now);
        let requested_at = self.last_stamp.as_nanos();
        let valid_for = self.grant_time;
        let own_vote = Vote {
            until: self.grant_end(now, valid_for),
            other_lists: self.lists.other_than(self.voters(), now),
        };
        let mut vips = Vec::new();
        for (vip, votes) in &mut self.vips {
            let Some(term) = votes.requested_term() else {
                continue;
            };
            vips.push(RequestedVip { vip: *vip, term });
            // This node votes too. Its own promise to another node binds it.
            if now >= self.grants_from
                && votes.promise(
                    self.me,
                    Incarnation::default(),
                    term,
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
            vips,
            unused,
        })
    }

    /// The time that the next request carries. A grant names its request by this time, so two
    /// requests never have the same one. Otherwise a grant for a term that has just ended would
    /// count for the next term.
    fn next_stamp(&self, now: Time) -> Time {
        now.max(self.last_stamp + Duration::from_nanos(1))
    }

    /// When the next request is due, if this node needs votes.
    pub(crate) fn request_due_at(&self, now: Time) -> Option<Time> {
        if !self.unused.is_empty() {
            return Some(now);
        }
        self.requested_votes().next()?;
        let Some(requested_at) = self.requested_at else {
            return Some(now);
        };
        let is_urgent = now < self.urgent_until && !self.is_answered();
        // Usually the next advertisement comes first and takes the request along.
        Some(
            requested_at
                + if is_urgent {
                    self.retry_delay()
                } else {
                    self.request_interval * 5 / 4
                },
        )
    }

    /// The first retry comes soon: the member may have refused only because a resignation had not
    /// arrived yet. If a promise to another node has to expire, more frequent requests don't help.
    fn retry_delay(&self) -> Duration {
        let doublings = self.attempts.saturating_sub(1).min(4);
        (FIRST_RETRY * 2_u32.pow(doublings)).min(LONGEST_RETRY)
    }

    /// Whether a majority has granted everything that the last request asked for.
    fn is_answered(&self) -> bool {
        let Some(requested_at) = self.requested_at else {
            return false;
        };
        let end = self.grant_end(requested_at, self.grant_time);
        self.requested_votes()
            .all(|votes| votes.granted_until(self.voters()) >= end)
    }

    fn requested_votes(&self) -> impl Iterator<Item = &Votes> {
        self.vips
            .values()
            .filter(|votes| votes.requested_term().is_some())
    }

    /// When a grant expires for its holder.
    fn grant_end(&self, requested_at: Time, valid_for: Duration) -> Time {
        requested_at + grant_for_holder(valid_for.min(self.grant_time))
    }
}

/// The promises and grants that a new daemon inherits.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedVotes {
    grants_from: Time,
    lists: OwnLists,
    vips: Vec<(VipId, Votes)>,
}

#[cfg(test)]
mod tests;
