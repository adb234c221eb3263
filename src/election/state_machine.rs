//! The state machine of one VIP on one node.
//!
//! `PROTOCOL.md` has the diagram of the states. R1 to R26 are its rules.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::State::{Acquiring, Backup, Claiming, Holding, Initialize, Releasing};
use crate::guard::VipOrder;
use crate::members::Members;
use crate::quorum::VoteIntent;
use crate::situation::ElectionSituation;
use crate::vacancy::VipVacancy;
use chinthe_model::timing::{FENCE_MARGIN, GUARD_ANSWER};
use chinthe_model::{
    Cause, Mac, MemberId, ProbeMethod, TakeoverPhases, Time, Transition, VipId, VipState,
};

/// This node's state machine in the election of one VIP, which keeps two nodes from answering for
/// the VIP's addresses.
#[derive(Debug, Clone, Default)]
pub struct Election {
    state: State,
    /// The term (the number of a hold) of this node's hold of the VIP. Without a hold, the highest
    /// term that any node has advertised.
    term: u32,
    /// The node that was last seen to hold the VIP. That can be this node.
    last_holder: Option<MemberId>,
    /// The successor that has not acknowledged this node's resignation yet, and when this node
    /// resigned.
    unacknowledged: Option<(MemberId, Time)>,
    /// The guard has not carried out this node's last attempt to acquire the VIP, and the VIP has
    /// had no holder since. The other candidates then go first.
    has_failed: bool,
    /// When [`update`](Self::update) has to be called even if no input arrives, because a timer of
    /// the election ends.
    deadline: Option<Time>,
    actions: Vec<ElectionAction>,
}

#[derive(Debug, Clone, Default)]
enum State {
    /// This node may not hold the VIP, for example because it isn't ready or is drained.
    #[default]
    Initialize,
    /// This node may hold the VIP, but doesn't. With a [`VipVacancy`] the VIP has no holder, and
    /// the node waits for its turn to claim it. Without one, another node holds or claims the VIP.
    Backup(Option<VipVacancy>),
    /// This node is about to take the VIP, and tests by ARP or ND probes that no other machine uses
    /// the address. It advertises its claim, except while another machine answers the probes.
    Claiming(VipVacancy, ClaimAttempt),
    /// The guard process has the order to add the VIP's addresses, and has not confirmed it yet.
    /// From `until` on it refuses that order.
    Acquiring {
        vacancy: VipVacancy,
        ordered_at: Time,
        until: Time,
    },
    /// This node holds the VIP. The guard process has added the addresses, and removes them at
    /// `until` unless the hold is renewed.
    Holding { since: Time, until: Time },
    /// The guard process has the order to remove the VIP's addresses. This node resigns when the
    /// guard has confirmed that.
    Releasing {
        successor: Option<MemberId>,
        cause: Cause,
        ordered_at: Time,
    },
}

/// One attempt to acquire the VIP: when this node advertised its claim, and its next probe.
#[derive(Debug, Clone, Copy)]
struct ClaimAttempt {
    claimed_at: Time,
    probe: Probe,
}

impl ClaimAttempt {
    /// Whether the guard has not confirmed the first ARP or ND probe of this attempt to acquire the
    /// VIP within `time`.
    fn is_stalled(self, time: Duration, now: Time) -> bool {
        self.probe == Probe::RequestedAt(self.claimed_at) && now >= self.claimed_at + time
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    DueAt(Time),
    /// The guard was ordered at this time to send an ARP or ND probe. It repeats the time in its
    /// confirmation, so that the confirmation of an older probe doesn't count.
    RequestedAt(Time),
}

/// An action that the election of a VIP asks the rest of the core to carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ElectionAction {
    /// An order for the guard process: to send an ARP or ND probe, or to add the VIP's addresses
    /// for a new hold.
    Order(VipOrder),
    /// The guard has to remove the addresses from the interface. With `drain`, the connections of
    /// this node should continue.
    Release {
        /// Open connections continue on this node.
        drain: bool,
    },
    /// Ask a silent holder for an advertisement.
    Query(MemberId),
    /// Send the other nodes a resignation from the current term, which names this successor.
    Resign(Option<MemberId>),
    /// The VIP's state on this node has changed.
    Transition(Transition),
    /// An attempt to acquire the VIP has failed. This is only a report for the log.
    AttemptFailed(AttemptFailure),
}

/// Why an attempt to acquire a VIP has failed (R7 of `PROTOCOL.md`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptFailure {
    /// The guard has not confirmed the first ARP or ND probe in time.
    ProbeUnconfirmed,
    /// The guard has not confirmed the order to add the addresses in time.
    HoldUnconfirmed,
    /// The guard has reported that it has not added the addresses, or has removed them again.
    HoldEnded(Cause),
}

/// What the new daemon of an upgrade needs to continue an election without a transition.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedElection {
    /// The term of this node's hold, or the highest one that it has seen.
    pub term: u32,
    last_holder: Option<MemberId>,
    is_backup: bool,
    /// When this node began to hold the VIP, and when the hold ends unless it is renewed. `None` if
    /// the node doesn't hold it.
    hold: Option<(Time, Time)>,
}

/// The decisions of the election, which are made once in each round of the control loop (R1 of
/// `PROTOCOL.md`).
impl Election {
    /// Creates the election of a new VIP, whose first hold on this node gets a term (number) above
    /// `term`. So a late resignation from a removed VIP with the same id can't end it (R24 of
    /// `PROTOCOL.md`).
    pub fn starting_after_term(term: u32) -> Self {
        Self {
            term,
            ..Self::default()
        }
    }

    /// Advances the election: makes the state transitions that follow from the time, from the other
    /// nodes' advertisements, and from whether this node may hold the VIP.
    pub fn update(&mut self, situation: &ElectionSituation<'_>) {
        let now = situation.now;
        // Follow the highest term that any member advertises, except during an own hold, whose term
        // must not change.
        if self.vote_intent() != VoteIntent::Hold {
            self.term = self.term.max(situation.members.highest_term(situation.vip));
        }
        if self.vrrp_state() != VipState::Active {
            self.last_holder = situation.living_holder().or(self.last_holder);
        }
        self.deadline = None;
        match (std::mem::take(&mut self.state), situation.own.ineligibility) {
            (Initialize, Some(_)) => self.state = Initialize,
            (Initialize, None) => {
                self.state = self.wait_or_claim(None, None, situation);
                self.report_transition(VipState::Initialize, Cause::Ready, None, situation);
            }
            (Backup(_) | Claiming(..), Some(cause)) => {
                self.state = Initialize;
                self.report_transition(VipState::Backup, cause, None, situation);
            }
            (Backup(vacancy), None) => self.state = self.wait_or_claim(vacancy, None, situation),
            (Claiming(vacancy, attempt), None) => {
                self.state = self.wait_or_claim(Some(vacancy), Some(attempt), situation);
            }
            // The guard hasn't confirmed the order in time. It may still have added the addresses,
            // so withdraw the claim only when the fence has surely closed (R7 of `PROTOCOL.md`).
            (Acquiring { until, .. }, _) if now >= until + FENCE_MARGIN => {
                self.fail_attempt(AttemptFailure::HoldUnconfirmed, now);
            }
            (state @ Acquiring { until, .. }, _) => {
                self.state = state;
                self.schedule_update_at(until + FENCE_MARGIN);
            }
            (state @ Holding { since, until }, _) => {
                self.state = state;
                self.release_if_expired_or_in_conflict(since, until, situation);
            }
            (
                Releasing {
                    successor,
                    cause,
                    ordered_at,
                },
                _,
            ) if now >= ordered_at + GUARD_ANSWER => {
                self.release(successor, cause, now);
            }
            (state @ Releasing { ordered_at, .. }, _) => {
                self.state = state;
                self.schedule_update_at(ordered_at + GUARD_ANSWER);
            }
        }
    }

    /// The next state of an eligible node that hasn't ordered a hold: it waits as a backup, or
    /// begins or continues an attempt to acquire the VIP.
    fn wait_or_claim(
        &mut self,
        vacancy: Option<VipVacancy>,
        attempt: Option<ClaimAttempt>,
        situation: &ElectionSituation<'_>,
    ) -> State {
        // A node doesn't claim while it receives a holder (R5 of `PROTOCOL.md`). That needs no
        // deadline: the core decides again when a member falls silent.
        if situation.living_holder().is_some() {
            self.unacknowledged = None;
            self.has_failed = false;
            return Backup(None);
        }
        if let Some(until) = situation.silent_holder_awaited_until() {
            self.schedule_update_at(until);
            return Backup(None);
        }
        // Wait while another member receives a holder, or while another node claims the VIP (R5 and
        // R6 of `PROTOCOL.md`). If this node has claimed it too, it only yields to a higher rank.
        let goes_first = |rank| attempt.is_none() || rank > situation.own.rank;
        let claimed_until = || situation.waits_for_claims_until(goes_first);
        if let Some(until) = situation
            .holder_seen_by_peers_valid_until()
            .or_else(claimed_until)
        {
            self.schedule_update_at(until);
            return Backup(None);
        }
        let mut vacancy =
            vacancy.unwrap_or_else(|| VipVacancy::after_silence(self.last_holder, situation));
        if !situation.may_claim()
            || !vacancy.has_successor(situation.me) && situation.is_better_node_probing()
        {
            vacancy.restart_claim_slots(situation.now);
            return Backup(Some(vacancy));
        }
        let free_at = vacancy.earliest_claim_time(self.last_holder.is_some(), situation);
        let begins_at = if attempt.is_some() {
            free_at
        } else {
            let left_until = self
                .unacknowledged
                .and_then(|(id, at)| situation.vip_left_to_successor_until(id, at));
            let mut slot_at = vacancy.own_claim_slot_begins_at(free_at, situation);
            if self.has_failed {
                slot_at = slot_at + situation.claim_delay_after_failure();
            }
            slot_at.max(left_until.unwrap_or_default())
        };
        if situation.now < begins_at {
            self.schedule_update_at(begins_at);
            return Backup(Some(vacancy));
        }
        self.advance_attempt(vacancy, attempt, situation)
    }

    /// Advances an attempt to acquire the VIP: advertise a claim, probe the address, and then order
    /// the hold from the guard (R4 of `PROTOCOL.md`).
    fn advance_attempt(
        &mut self,
        mut vacancy: VipVacancy,
        attempt: Option<ClaimAttempt>,
        situation: &ElectionSituation<'_>,
    ) -> State {
        let now = situation.now;
        let half = situation.claim_duration() / 2;
        // Renewing this claim would keep the other candidates waiting for as long as the guard is
        // busy.
        if attempt.is_some_and(|attempt| attempt.is_stalled(half, now)) {
            self.record_failure(AttemptFailure::ProbeUnconfirmed);
            vacancy.restart_claim_slots(now);
            self.schedule_update_at(now);
            return Backup(Some(vacancy));
        }
        // A hold is ordered only in the first half of a claim. After that, for example after a
        // process pause, claim anew and repeat the last probes (R7 of `PROTOCOL.md`).
        let mut attempt = attempt
            .filter(|attempt| now < attempt.claimed_at + half)
            .unwrap_or_else(|| {
                vacancy.repeat_last_probes();
                ClaimAttempt {
                    claimed_at: now,
                    probe: Probe::DueAt(now),
                }
            });
        self.schedule_update_at(attempt.claimed_at + half);

        let until = situation
            .end_of_new_hold()
            .min(attempt.claimed_at + situation.claim_duration());
        // Only missing or short grants can end the hold before this time.
        let shortest_useful_hold = half.min(situation.timing.vip_hold_time());
        let has_grants = until >= now + shortest_useful_hold;
        // The last probes wait for the majority's grants, and for the end of other nodes' claims
        // (R4 and R6 of `PROTOCOL.md`).
        if vacancy.needs_only_last_probes()
            && (!has_grants || situation.waits_for_claims_until(|_| true).is_some())
        {
            vacancy.repeat_last_probes();
            return Claiming(
                vacancy,
                ClaimAttempt {
                    probe: Probe::DueAt(now),
                    ..attempt
                },
            );
        }
        if !vacancy.has_completed_probes() && matches!(attempt.probe, Probe::DueAt(at) if now >= at)
        {
            attempt.probe = self.order_probe(&mut vacancy, situation);
        }
        if vacancy.has_completed_probes() {
            self.term = self.term.saturating_add(1);
            self.actions.push(ElectionAction::Order(VipOrder::Hold {
                until,
                term: self.term,
                opens_fence: false,
            }));
            return Acquiring {
                vacancy,
                ordered_at: now,
                until,
            };
        }
        if let Probe::DueAt(at) = attempt.probe {
            self.schedule_update_at(at);
        }
        Claiming(vacancy, attempt)
    }

    fn order_probe(
        &mut self,
        vacancy: &mut VipVacancy,
        situation: &ElectionSituation<'_>,
    ) -> Probe {
        self.actions
            .extend(vacancy.silent_holder_to_query().map(ElectionAction::Query));
        match situation.own.probe_method {
            ProbeMethod::Arp => {
                self.actions.push(ElectionAction::Order(VipOrder::Probe(
                    vacancy.next_probe_target(situation),
                    situation.now,
                )));
                Probe::RequestedAt(situation.now)
            }
            // With `probe = "none"` nothing is sent. The pauses between the probes remain, so that
            // another node's simultaneous claim can arrive (R18 of `PROTOCOL.md`).
            ProbeMethod::Timeout => Probe::DueAt(vacancy.record_sent_probe(situation)),
        }
    }

    /// Ends an attempt to acquire the VIP whose order the guard has not carried out, and lets the
    /// other candidates go first (R7 of `PROTOCOL.md`).
    fn fail_attempt(&mut self, failure: AttemptFailure, now: Time) {
        self.abort_acquisition(now);
        self.record_failure(failure);
    }

    fn record_failure(&mut self, failure: AttemptFailure) {
        self.has_failed = true;
        self.actions.push(ElectionAction::AttemptFailed(failure));
    }

    fn abort_acquisition(&mut self, now: Time) {
        self.actions.push(ElectionAction::Release { drain: false });
        self.state = Backup(None);
        self.schedule_update_at(now);
    }

    /// Releases the VIP if its hold (lease) has expired, the fence has blocked its packets, or the
    /// majority's votes are about to end. Also releases it if this node has to yield to a second
    /// holder (R8, R9 and R13 of `PROTOCOL.md`).
    fn release_if_expired_or_in_conflict(
        &mut self,
        since: Time,
        until: Time,
        situation: &ElectionSituation<'_>,
    ) {
        let (ends_at, cause) = situation
            .forced_release_time()
            .min((until, Cause::HoldExpired));
        if situation.now >= ends_at {
            self.release(None, cause, situation.now);
        } else if let Some(winner) = situation.winner_of_conflict(since, self.term) {
            self.release(Some(winner), Cause::Conflict, situation.now);
        } else {
            self.schedule_update_at(ends_at);
        }
    }

    /// Orders the guard to remove the VIP's addresses, which ends this node's hold. The
    /// resignation, which names `successor`, follows when the guard has removed them (R10 and R11
    /// of `PROTOCOL.md`).
    pub fn release(&mut self, successor: Option<MemberId>, cause: Cause, now: Time) {
        self.actions.push(ElectionAction::Release {
            drain: successor.is_some() && cause.old_holder_still_reaches_clients(),
        });
        self.state = Releasing {
            successor,
            cause,
            ordered_at: now,
        };
        self.schedule_update_at(now + GUARD_ANSWER);
    }

    /// Ends this node's hold of the VIP, or its attempt to acquire it, because a reload has
    /// replaced all addresses of the VIP (R22 of `PROTOCOL.md`).
    pub fn give_up_addresses_replaced_by_reload(&mut self, now: Time) {
        match self.state {
            Holding { .. } => self.release(None, Cause::AddressesReplaced, now),
            Acquiring { .. } => self.abort_acquisition(now),
            Backup(_) | Claiming(..) => self.state = Backup(None),
            Initialize | Releasing { .. } => {}
        }
    }

    fn schedule_update_at(&mut self, at: Time) {
        self.deadline = Some(self.deadline.map_or(at, |known| known.min(at)));
    }

    fn report_transition(
        &mut self,
        from: VipState,
        cause: Cause,
        phases: Option<TakeoverPhases>,
        situation: &ElectionSituation<'_>,
    ) {
        self.actions.push(ElectionAction::Transition(Transition {
            vip: situation.vip,
            from,
            to: self.vrrp_state(),
            cause,
            at: situation.now,
            priority: situation.own.rank.effective_priority,
            term: self.term,
            phases,
        }));
    }
}

/// The handling of the guard's reports and of resignations. These methods never begin an attempt or
/// order a hold: only [`Election::update`] does, once all inputs are read.
impl Election {
    /// Extends this node's hold (lease) of the VIP to `end`, which the guard has confirmed. Returns
    /// `false`, and changes nothing, if there is no hold or `end` would shorten it.
    pub fn extend_hold(&mut self, end: Time) -> bool {
        let Holding { until, .. } = &mut self.state else {
            return false;
        };
        let is_renewal = *until <= end;
        *until = end.max(*until);
        is_renewal
    }

    /// Handles the guard's report that it holds the addresses until `end`.
    pub fn handle_hold_confirmed(&mut self, end: Time, situation: &ElectionSituation<'_>) {
        match &mut self.state {
            Acquiring {
                vacancy,
                ordered_at,
                ..
            } => {
                let cause = vacancy.cause;
                let phases = vacancy.failover_phases(*ordered_at, situation.now);
                self.state = Holding {
                    since: situation.now,
                    until: end,
                };
                self.last_holder = Some(situation.me);
                self.has_failed = false;
                self.report_transition(VipState::Backup, cause, Some(phases), situation);
            }
            // The new end can be earlier: a new guard may have a shorter address lifetime.
            Holding { until, .. } => *until = end,
            Releasing { .. } => {}
            // This node has given up its attempt before the confirmation arrived, so the addresses
            // have to go again.
            Initialize | Backup(_) | Claiming(..) => {
                self.actions.push(ElectionAction::Release { drain: false });
            }
        }
    }

    /// Handles the guard's report that it has removed the addresses, or has not added them. `cause`
    /// is the reason for the transition, unless this node has ordered the release itself.
    pub fn handle_hold_ended(&mut self, cause: Cause, situation: &ElectionSituation<'_>) {
        match self.state {
            Releasing {
                successor, cause, ..
            } => self.resign(successor, cause, situation),
            Holding { .. } => {
                // If another program has removed an address, this node names itself as the
                // successor, and so adds the address again at once.
                let stays = cause == Cause::AddressRemoved && situation.own.ineligibility.is_none();
                self.resign(stays.then_some(situation.me), cause, situation);
            }
            Acquiring { .. } => self.fail_attempt(AttemptFailure::HoldEnded(cause), situation.now),
            Initialize | Backup(_) | Claiming(..) => {}
        }
    }

    fn resign(
        &mut self,
        successor: Option<MemberId>,
        cause: Cause,
        situation: &ElectionSituation<'_>,
    ) {
        self.actions.push(ElectionAction::Resign(successor));
        self.unacknowledged = successor.map(|id| (id, situation.now));
        self.state = match situation.own.ineligibility {
            Some(_) => Initialize,
            // Without a successor, a machine outside the cluster may have taken the address. So
            // don't start a vacancy after a resignation, which would ignore that machine's replies
            // to probes.
            None => Backup(
                successor
                    .map(|_| VipVacancy::after_resignation(situation.me, successor, situation)),
            ),
        };
        self.report_transition(VipState::Active, cause, None, situation);
    }

    /// Handles a member's resignation: the VIP is vacant at once (R2 of `PROTOCOL.md`).
    pub fn handle_member_resignation(
        &mut self,
        member: MemberId,
        successor: Option<MemberId>,
        situation: &ElectionSituation<'_>,
    ) {
        if let Backup(_) | Claiming(..) = self.state {
            self.state = Backup(Some(VipVacancy::after_resignation(
                member, successor, situation,
            )));
        }
    }

    /// Records that the successor has acknowledged this node's resignation.
    pub fn record_successor_acknowledgement(&mut self) {
        self.unacknowledged = None;
    }

    /// Lets this node take the VIP from a machine outside the cluster, such as keepalived, although
    /// that still answers probes. An operator has asked for it, and that machine removes the
    /// address just after this node has added it.
    pub fn adopt_from_foreign_machine(&mut self, situation: &ElectionSituation<'_>) {
        if let Backup(Some(vacancy)) | Claiming(vacancy, _) = &mut self.state {
            vacancy.adopt_from_foreign_machine(situation.me);
        }
    }

    /// Counts an ARP or ND probe as sent, and schedules the next one. The guard has read all
    /// earlier replies, and has then sent the probe that was ordered at `requested_at`.
    pub fn handle_probe_confirmed(
        &mut self,
        requested_at: Time,
        situation: &ElectionSituation<'_>,
    ) {
        if let Claiming(vacancy, attempt) = &mut self.state
            && attempt.probe == Probe::RequestedAt(requested_at)
        {
            attempt.probe = Probe::DueAt(vacancy.record_sent_probe(situation));
        }
    }

    /// Records that another machine has answered a probe, or has announced the address. `by_ip` is
    /// true if it has answered an ICMP echo request, too.
    pub fn handle_probe_reply(&mut self, mac: Mac, by_ip: bool, situation: &ElectionSituation<'_>) {
        if let Claiming(vacancy, _) = &mut self.state {
            vacancy.record_reply(mac, by_ip, situation);
        }
    }

    /// Records that another machine has probed the address, which it is about to take. Returns
    /// whether this node lets that machine go first (R17 of `PROTOCOL.md`).
    pub fn handle_foreign_probe(&mut self, mac: Mac, situation: &ElectionSituation<'_>) -> bool {
        let Claiming(vacancy, _) = &mut self.state else {
            return false;
        };
        vacancy.record_foreign_probe(mac, situation)
    }
}

/// The methods by which the rest of the core queries the election, and saves and restores it.
impl Election {
    /// Removes and returns the actions that the caller has to carry out, in their order.
    pub fn take_actions(&mut self) -> Vec<ElectionAction> {
        std::mem::take(&mut self.actions)
    }

    /// When [`update`](Self::update) has to be called even without an input.
    pub fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    /// Whether only an input or the deadline can change the election's state, so that the control
    /// loop may skip this VIP. That is not so while the VIP has no holder or two holders, because
    /// those rules also depend on the passing of time.
    pub fn is_stable(&self, situation: &ElectionSituation<'_>) -> bool {
        let mut other_holders = situation.members.holders(situation.vip);
        match self.state {
            Initialize => true,
            Backup(None) => situation.living_holder().is_some(),
            Holding { .. } => {
                !other_holders.any(|other| other.member.is_alive_or_suspect(situation.now))
            }
            Backup(Some(_)) | Claiming(..) | Acquiring { .. } | Releasing { .. } => false,
        }
    }

    /// The term of this node's hold. Without a hold, the highest term that it has seen.
    pub fn term(&self) -> u32 {
        self.term
    }

    /// The state of the VIP on this node, reduced to the three states of VRRP (RFC 9568):
    /// Initialize, Backup or Active.
    pub fn vrrp_state(&self) -> VipState {
        match self.state {
            Initialize => VipState::Initialize,
            Backup(_) | Claiming(..) | Acquiring { .. } => VipState::Backup,
            Holding { .. } | Releasing { .. } => VipState::Active,
        }
    }

    /// The VIP's state for this node's advertisements. It is `Active` only while the kernel answers
    /// for the address.
    ///
    /// After its hold has expired, the node advertises `Initialize` until it has resigned.
    /// Otherwise another holder could hand the VIP to it, then receive the late resignation, and
    /// take the VIP back.
    pub fn advertised_state(&self, now: Time) -> VipState {
        match self.state {
            Holding { until, .. } if now >= until => VipState::Initialize,
            Releasing {
                cause: Cause::HoldExpired | Cause::NoMajority,
                ..
            } => VipState::Initialize,
            _ => self.vrrp_state(),
        }
    }

    /// The holder of `vip`: this node, `me`, or else the last one that was seen, until that resigns
    /// or counts as dead.
    pub fn holder(
        &self,
        vip: VipId,
        me: MemberId,
        members: &Members,
        now: Time,
    ) -> Option<MemberId> {
        if self.vrrp_state() == VipState::Active {
            return Some(me);
        }
        let is_present = members.holders(vip).any(|other| {
            Some(other.id) == self.last_holder && other.member.is_alive_or_suspect(now)
        });
        if is_present { self.last_holder } else { None }
    }

    /// When this node began to hold the VIP, and when the hold ends unless it is renewed. `None` if
    /// the node doesn't hold the VIP, or is releasing it.
    pub fn hold_start_and_end(&self) -> Option<(Time, Time)> {
        if let Holding { since, until } = self.state {
            Some((since, until))
        } else {
            None
        }
    }

    /// How long this node has held the VIP; zero if it doesn't.
    pub fn held_for(&self, now: Time) -> Duration {
        self.hold_start_and_end()
            .map_or(Duration::ZERO, |(since, _)| now.since(since))
    }

    /// Whether this node advertises a claim: it is acquiring the VIP, and no other machine answers
    /// its probes.
    pub fn advertises_claim(&self) -> bool {
        self.is_claiming_or_acquiring() && !self.is_address_answered_by_other_host()
    }

    /// Whether this node is trying to take the VIP: it probes the address, or has ordered the guard
    /// to add it.
    pub fn is_claiming_or_acquiring(&self) -> bool {
        matches!(self.state, Claiming(..) | Acquiring { .. })
    }

    /// When this node announced its current claim to the VIP. `None` unless it advertises a claim
    /// and still probes the address. A change of this time has to be advertised at once.
    pub fn claimed_at(&self) -> Option<Time> {
        if let Claiming(_, attempt) = self.state {
            self.advertises_claim().then_some(attempt.claimed_at)
        } else {
            None
        }
    }

    /// Whether this node has ordered the guard to add the VIP's addresses, and waits for the
    /// confirmation.
    pub fn is_acquiring(&self) -> bool {
        matches!(self.state, Acquiring { .. })
    }

    /// Whether this node wants to take the VIP, but another machine answers its ARP or ND probes
    /// for the address.
    pub fn is_address_answered_by_other_host(&self) -> bool {
        matches!(&self.state, Claiming(vacancy, _) if vacancy.is_address_answered_by_other_host())
    }

    /// Whether no order to add or remove the addresses waits for the guard's confirmation.
    pub fn has_no_pending_order(&self) -> bool {
        !matches!(self.state, Acquiring { .. } | Releasing { .. })
    }

    /// Whether this node needs the votes of a majority for the VIP now: to acquire it, to keep
    /// holding it, or not at all.
    pub fn vote_intent(&self) -> VoteIntent {
        match &self.state {
            Acquiring { .. } | Holding { .. } | Releasing { .. } => VoteIntent::Hold,
            Claiming(vacancy, _) if vacancy.needs_only_last_probes() => VoteIntent::Acquire,
            Initialize | Backup(_) | Claiming(..) => VoteIntent::None,
        }
    }

    /// The election's state for the new daemon of an upgrade. Call this right after the hold was
    /// renewed, because the saved end of the hold is that of a renewal at this moment.
    pub fn save(&self, situation: &ElectionSituation<'_>) -> SavedElection {
        SavedElection {
            term: self.term,
            last_holder: self.last_holder,
            is_backup: self.vrrp_state() == VipState::Backup,
            hold: self
                .hold_start_and_end()
                .map(|(since, _)| (since, situation.end_of_new_hold())),
        }
    }

    /// Continues the election of the old daemon of an upgrade.
    pub fn restore(saved: &SavedElection) -> Self {
        let state = match saved.hold {
            Some((since, until)) => Holding { since, until },
            None if saved.is_backup => Backup(None),
            None => Initialize,
        };
        Self {
            state,
            term: saved.term,
            last_holder: saved.last_holder,
            ..Self::default()
        }
    }
}
