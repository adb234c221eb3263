//! The transitions of a VIP's state machine: first those that follow an event, then, in [`VipInstance::update`], those
//! that follow from time, priorities and the members' advertisements.

use std::time::Duration;

use super::State::{
    self, Acquiring, AwaitingTurn, Claiming, Following, Holding, Initialize, Releasing, Suspecting,
};
use super::acquire::Takeover;
use super::vacancy::{Step, VacancyCheck};
use super::{ElectionContext, EndedHold, RELEASE_MARGIN, Turn, VipInstance};
use crate::event::{Claimant, Output};
use crate::ids::MemberId;
use crate::members::{Member, MemberState};
use crate::message::Mac;
use crate::quorum::Intent;
use crate::settings::ProbeMethod;
use crate::time::Time;
use crate::timing::GUARD_TIMEOUT;
use crate::transition::{Cause, Phases, VipState};

/// How long each candidate has to acquire a released VIP before the next one tries.
const TURN_TIME: Duration = Duration::from_millis(20);
/// How long a node isn't a candidate after the kernel has refused the address, or another program has removed it repeatedly.
const BARRED: Duration = Duration::from_secs(30);
/// Another program that removes the address this often within this time will do so again.
const MAX_REMOVALS: usize = 3;
const REMOVAL_PERIOD: Duration = Duration::from_secs(10);
/// The number of best candidates that query all other members during a vacancy check.
const QUERYING_CANDIDATES: u32 = 3;

/// Events. The core calls [`VipInstance::update`] after each of them.
impl VipInstance {
    /// The guard holds the addresses until `end`.
    pub(crate) fn hold_confirmed(&mut self, end: Time, context: &ElectionContext<'_>) {
        match &mut self.state {
            Acquiring { takeover, decided_at, .. } => {
                let cause = takeover.cause;
                let phases = Phases {
                    detect: takeover.detect,
                    elect: decided_at.since(takeover.started_at),
                    assign: context.now.since(*decided_at),
                };
                self.peak_priority = self.candidacy.effective_priority;
                self.state = Holding { until: end, last_backup_sequence: context.sequence };
                self.report_transition(VipState::Backup, cause, Some(phases), context.now);
            }
            // The new end can be earlier: the driver extends a hold while it replaces a lost guard.
            Holding { until, .. } => *until = end,
            Releasing { .. } => {}
            // The guard confirms an acquisition that this node has given up.
            Initialize | Following { .. } | Suspecting(_) | AwaitingTurn { .. } | Claiming(_) => {
                self.request_release();
            }
        }
    }

    /// The guard has removed the addresses.
    pub(crate) fn release_confirmed(&mut self, context: &ElectionContext<'_>) {
        // During an acquisition this is the answer to an earlier request.
        if !matches!(self.state, Acquiring { .. }) {
            self.hold_lost(Cause::GuardLost, context);
        }
    }

    /// The guard doesn't hold the addresses any more. `reason` applies if the core has not requested it.
    pub(crate) fn hold_lost(&mut self, reason: Cause, context: &ElectionContext<'_>) {
        match self.state {
            Releasing { successor, cause, .. } => self.resign(successor, cause, context),
            Holding { .. } if reason == Cause::AddressRemoved => {
                self.removals.retain(|at| context.now.since(*at) <= REMOVAL_PERIOD);
                self.removals.push(context.now);
                let is_repeated = self.removals.len() >= MAX_REMOVALS;
                if is_repeated {
                    self.barred = Some((context.now + BARRED, reason));
                }
                // Otherwise this node acquires the VIP again at once, unless another one has done so while this node was late.
                self.resign((!is_repeated).then_some(context.me), reason, context);
            }
            Holding { .. } => self.resign(None, reason, context),
            Acquiring { .. } => {
                if reason == Cause::AddressRefused {
                    self.barred = Some((context.now + BARRED, reason));
                }
                self.state = self.give_up_acquisition(context);
            }
            Initialize | Following { .. } | Suspecting(_) | AwaitingTurn { .. } | Claiming(_) => {}
        }
    }

    /// The guard has read all replies and sent one more ARP or ND probe. The machines `senders` have just probed the address
    /// themselves.
    pub(crate) fn address_probed(&mut self, senders: &[Mac], context: &ElectionContext<'_>) {
        let conditions = self.check_conditions(context);
        // The election decides between members that exchange messages, and a majority's votes decide between all nodes.
        let is_competitor = |mac: &Mac| {
            context.grants.is_none() && !context.members.is_connected_mac(self.id, *mac, context.now)
        };
        let first = senders.iter().copied().filter(is_competitor).min().filter(|mac| *mac < self.mac);
        if let Suspecting(check) = &mut self.state {
            check.probe_confirmed(conditions, context.now);
            if let Some(mac) = first
                && check.competitor_probed(context.now)
            {
                self.outputs.push(Output::Conflict { vip: self.id, by: Claimant::Address(mac) });
            }
        }
    }

    /// Another machine answered a probe for the address, or announced the address. `by_ip`: the address has answered an
    /// ICMP echo request as well.
    pub(crate) fn address_answered(&mut self, mac: Mac, by_ip: bool, context: &ElectionContext<'_>) {
        let is_member = context.members.is_member_mac(self.id, mac);
        let conflict = Output::Conflict { vip: self.id, by: Claimant::Address(mac) };
        match &mut self.state {
            Suspecting(check) => {
                check.address_answered(mac, is_member, by_ip, context.now);
                if !is_member {
                    self.outputs.push(conflict);
                }
            }
            // A late reply to the last probe.
            Claiming(claim) => {
                if let Some(check) = &mut claim.check {
                    check.address_answered(mac, is_member, by_ip, context.now);
                    if is_member {
                        let check = claim.check.take();
                        self.state = self.withdraw_claim(check, context);
                    }
                }
            }
            Holding { .. } if self.is_offered => self.state = self.release(None, Cause::Moved, context.now),
            Holding { .. } => {
                self.outputs.push(conflict);
                self.outputs.push(Output::Announce { vip: self.id, anew: false });
            }
            Initialize | Following { .. } | AwaitingTurn { .. } | Acquiring { .. } | Releasing { .. } => {}
        }
    }

    /// A member has released the VIP. `was_holder`: it held the VIP, as far as this node knows. `mac` is its link-layer
    /// address if the member is alive.
    pub(crate) fn holder_resigned(
        &mut self,
        successor: Option<MemberId>,
        was_holder: bool,
        mac: Option<Mac>,
        context: &ElectionContext<'_>,
    ) {
        let is_doubtful = self.stalled_at.is_some_and(|at| context.now.since(at) < TURN_TIME)
            && self.needs_check_after_stall(successor == Some(context.me), context);
        match &self.state {
            Following { .. } | Suspecting(_) | AwaitingTurn { .. } if was_holder && is_doubtful => {
                self.state = self.follow_or_suspect(None, context);
            }
            Following { .. } if was_holder => self.state = self.after_resignation(successor, context),
            // If the address still answers, a second node has it. Replies by the node that resigned don't count:
            // they can be older than its resignation.
            Suspecting(check) if was_holder => {
                if !check.is_answered_except_by(mac, self.check_conditions(context)) {
                    self.state = self.after_resignation(successor, context);
                }
            }
            // Both nodes held the VIP. Clients may still send to the other one.
            Holding { .. } => self.outputs.push(Output::Announce { vip: self.id, anew: true }),
            Initialize
            | Following { .. }
            | Suspecting(_)
            | AwaitingTurn { .. }
            | Claiming(_)
            | Acquiring { .. }
            | Releasing { .. } => {}
        }
    }

    /// An operator moves the VIP here from a machine outside the cluster, which removes the address just after this node has added
    /// it. A vacancy check in between would be a gap for clients.
    pub(crate) fn adopt(&mut self, context: &ElectionContext<'_>) {
        let is_outside = matches!(&self.state, Suspecting(check) if check.holder.is_none());
        if is_outside && context.grants.is_none() && !self.waits_for_claim(context) {
            let takeover = Takeover { cause: Cause::Moved, detect: Duration::ZERO, started_at: context.now };
            self.state = self.acquire(takeover, context);
        }
    }

    /// After a stall a resignation can be old. Its sender can have restarted and hold the VIP again, even with the same term, so that
    /// the members' reports of it seem outdated. Only a vacancy check shows that. Without ARP it takes seconds: then a named
    /// successor relies on the members.
    fn needs_check_after_stall(&self, is_successor: bool, context: &ElectionContext<'_>) -> bool {
        let relies_on_members =
            context.grants.is_some() || is_successor && self.probe_method == ProbeMethod::Timeout;
        !relies_on_members || context.members.alive(context.now).next().is_none()
    }

    /// This node ran late. Another node may have acquired the VIP since, and its silence proves nothing.
    pub(crate) fn stalled(&mut self, context: &ElectionContext<'_>) {
        let now = context.now;
        self.stalled_at = Some(now);
        if let AwaitingTurn { turn, .. } = self.state
            && self.needs_check_after_stall(turn == Turn::Successor, context)
        {
            self.state = self.follow_or_suspect(None, context);
        }
        let turns = self.better_candidates(context).max(1);
        match &mut self.state {
            Following { suspect_at, .. } => *suspect_at = now + context.interval * 3 / 2,
            Suspecting(check) => check.stalled(now),
            AwaitingTurn { turn_at, turn, .. } => {
                *turn_at = now + TURN_TIME * turns;
                if *turn == Turn::Successor {
                    *turn = Turn::BestCandidate;
                }
            }
            Claiming(claim) => {
                let check = claim.check.take();
                self.state = self.withdraw_claim(check, context);
            }
            Acquiring { .. } => self.state = self.give_up_acquisition(context),
            // A holder that ran late finds its hold expired in `update`.
            Initialize | Holding { .. } | Releasing { .. } => {}
        }
    }

    /// The guard has removed the addresses. The members learn of it only now: the next holder acquires the VIP at once.
    fn resign(&mut self, successor: Option<MemberId>, cause: Cause, context: &ElectionContext<'_>) {
        self.ended_hold = Some(EndedHold { term: self.term, successor });
        self.state = if self.obstacle(context).is_some() {
            Initialize
        } else if successor.is_some() {
            self.after_resignation(successor, context)
        } else {
            self.follow_or_suspect(None, context)
        };
        self.report_transition(VipState::Active, cause, None, context.now);
    }

    fn give_up_acquisition(&mut self, context: &ElectionContext<'_>) -> State {
        self.request_release();
        self.follow_or_suspect(None, context)
    }

    fn request_release(&mut self) {
        self.outputs.push(Output::Release { vip: self.id, planned: false });
    }
}

/// Time, priorities and advertisements.
impl VipInstance {
    /// Makes the transitions that are due now. The core calls it after every input.
    pub(crate) fn update(&mut self, context: &ElectionContext<'_>) {
        // A hold keeps its term.
        if self.intent() != Intent::Hold {
            self.term = self.term.max(context.members.highest_term(self.id));
        }
        self.update_eligibility(context);
        if self.state() == VipState::Backup
            && let Some(holder) = self.alive_holder(context)
        {
            return self.follow(holder, context);
        }
        self.state = match std::mem::replace(&mut self.state, Initialize) {
            Initialize => Initialize,
            Following { holder, suspect_at } => self.check_silence(holder, suspect_at, context),
            Suspecting(check) => self.check_vacancy(check, context),
            AwaitingTurn { resigned_at, turn_at, turn } => {
                self.await_turn(resigned_at, turn_at, turn, context)
            }
            Claiming(claim) => self.continue_claim(claim, context),
            Acquiring { give_up_at, .. } if context.now >= give_up_at => self.give_up_acquisition(context),
            acquiring @ Acquiring { .. } => acquiring,
            Holding { until, last_backup_sequence } => {
                self.peak_priority = self.peak_priority.max(self.candidacy.effective_priority);
                match self.reason_to_release(until, last_backup_sequence, context) {
                    Some((cause, successor)) => self.release(successor, cause, context.now),
                    None => Holding { until, last_backup_sequence },
                }
            }
            Releasing { successor, cause, repeat_at } if context.now >= repeat_at => {
                self.release(successor, cause, context.now)
            }
            releasing @ Releasing { .. } => releasing,
        };
    }

    /// Makes this node a candidate, or ends its candidacy. A holder that isn't eligible any more releases the VIP first.
    fn update_eligibility(&mut self, context: &ElectionContext<'_>) {
        let now = context.now;
        match (self.state(), self.obstacle(context)) {
            (VipState::Initialize, None) => {
                self.candidate_since = now;
                self.state = self.follow_or_suspect(None, context);
                self.report_transition(VipState::Initialize, Cause::Ready, None, now);
            }
            (VipState::Backup, Some(cause)) => {
                if let Acquiring { .. } = self.state {
                    self.request_release();
                }
                self.vote_attempt = None;
                self.state = Initialize;
                self.report_transition(VipState::Backup, cause, None, now);
            }
            (VipState::Initialize, Some(_)) | (VipState::Backup, None) | (VipState::Active, _) => {}
        }
    }

    /// Another node holds the VIP. An acquisition continues only if that node will yield to this one.
    fn follow(&mut self, holder: MemberId, context: &ElectionContext<'_>) {
        self.damping.record_holder(holder, context.now);
        self.vote_attempt = None;
        if let Acquiring { give_up_at, .. } = self.state {
            if context.now < give_up_at && self.outranks(holder, context) {
                return;
            }
            self.request_release();
        }
        self.state = following(holder, context);
    }

    /// Follows the holder if it is alive. Otherwise starts a vacancy check, with `suspect` as the dead holder if known.
    pub(super) fn follow_or_suspect(
        &self,
        suspect: Option<MemberId>,
        context: &ElectionContext<'_>,
    ) -> State {
        if let Some(holder) = self.alive_holder(context) {
            return following(holder, context);
        }
        let suspect = suspect.or_else(|| context.members.holder(self.id, context.now));
        Suspecting(VacancyCheck::new(suspect, self.probe_method, context.interval, context.now))
    }

    /// The holder doesn't advertise the VIP any more, or it is silent.
    fn check_silence(&self, holder: MemberId, suspect_at: Time, context: &ElectionContext<'_>) -> State {
        let advertised = context.members.get(holder).and_then(|member| member.advertised(self.id));
        let is_active = advertised.is_some_and(|advertised| advertised.state == VipState::Active);
        if is_active && context.now < suspect_at {
            return Following { holder, suspect_at };
        }
        self.follow_or_suspect(is_active.then_some(holder), context)
    }

    fn check_vacancy(&mut self, mut check: VacancyCheck, context: &ElectionContext<'_>) -> State {
        // A slow check takes seconds. A better candidate would give up before this node returned the votes.
        if self.is_requesting_votes() && self.waits_for_claim(context) {
            self.vote_attempt = None;
        }
        match check.step(self.check_conditions(context), context.now) {
            Step::Wait => {}
            Step::Probe => self.probe(&check, context),
            Step::Acquire => {
                let waits_for_starting_node = check.holder.is_none() && self.waits_for_starting_node(context);
                if self.members_report_holder(context) {
                    self.vote_attempt = None;
                    check.restart(context.now);
                } else if waits_for_starting_node || self.waits_for_claim(context) {
                    self.vote_attempt = None;
                    check.repeat_probes(context.now);
                } else if !self.obtain_votes(context) {
                    check.repeat_probes(context.now);
                } else {
                    let takeover = Takeover::after_vacancy_check(&check, context);
                    return self.claim(takeover, Some(check), context);
                }
            }
        }
        Suspecting(check)
    }

    fn probe(&mut self, check: &VacancyCheck, context: &ElectionContext<'_>) {
        let holder = check.holder;
        if self.probe_method == ProbeMethod::Arp {
            let advertised = holder.and_then(|id| context.members.get(id)?.advertised(self.id));
            let mac = advertised.map(|advertised| advertised.mac).filter(|mac| *mac != Mac::default());
            self.outputs.push(Output::ProbeAddress { vip: self.id, mac });
        }
        self.outputs.extend(holder.map(|to| Output::QueryPeer { to }));
        // The other candidates act later, and by then the regular advertisements have arrived.
        if check.probes % 4 == 1 && self.better_candidates(context) < QUERYING_CANDIDATES {
            let silent = context.members.alive_or_suspect(context.now).filter(|(id, member)| {
                Some(*id) != holder && !member.has_advertised_since(check.silent_since)
            });
            self.outputs.extend(silent.map(|(to, _)| Output::QueryPeer { to }));
        }
    }

    /// The holder has resigned: its successor acquires the VIP at once, the others wait for their turn.
    fn after_resignation(&self, successor: Option<MemberId>, context: &ElectionContext<'_>) -> State {
        let now = context.now;
        // The member that resigned may not have been the only holder.
        let other_holder = context.members.holder(self.id, now).and_then(|id| context.members.get(id));
        if other_holder.is_some_and(|member| member.state(now) <= MemberState::Suspect) {
            return self.follow_or_suspect(None, context);
        }
        let better_candidates = self.better_candidates(context);
        // Two nodes that don't receive each other both seem to be the best candidate. The one with the lower address waits.
        let is_best = better_candidates == 0
            && !context.members.has_unreachable_node_above(context.me, context.address, now);
        let turn = match successor {
            Some(named) if named == context.me => Turn::Successor,
            None if is_best => Turn::BestCandidate,
            Some(_) | None => Turn::Other,
        };
        // After a stall this resignation can be old, and the new holder's advertisement still unread.
        let has_stalled = self.stalled_at.is_some_and(|at| now.since(at) < TURN_TIME);
        let (turn, wait) = match turn {
            Turn::Other => (turn, TURN_TIME.max(context.acquisition_time) * better_candidates.max(1)),
            Turn::Successor | Turn::BestCandidate if has_stalled => {
                (Turn::BestCandidate, TURN_TIME * better_candidates.max(1))
            }
            Turn::Successor | Turn::BestCandidate => (turn, Duration::ZERO),
        };
        AwaitingTurn { resigned_at: now, turn_at: now + wait, turn }
    }

    fn await_turn(
        &mut self,
        resigned_at: Time,
        turn_at: Time,
        turn: Turn,
        context: &ElectionContext<'_>,
    ) -> State {
        let now = context.now;
        let is_due = now >= turn_at;
        let wait_until = |turn_at| AwaitingTurn { resigned_at, turn_at, turn };
        if turn == Turn::Other {
            // The better candidate should hold the VIP by now. Its advertisement may be lost, so a check follows.
            return if is_due { self.follow_or_suspect(None, context) } else { wait_until(turn_at) };
        }
        let is_first_attempt = self.vote_attempt.is_none();
        if is_first_attempt {
            // An unread message may be the advertisement of a new holder. A majority's votes exclude this.
            let may_act = context.caught_up || context.grants.is_some();
            if !is_due || !may_act {
                return wait_until(turn_at);
            }
        }
        if !self.obtain_votes(context) {
            return if is_first_attempt {
                // The members vote for this node as soon as they have received the resignation as well.
                wait_until(now + TURN_TIME * 5)
            } else if is_due {
                self.follow_or_suspect(None, context)
            } else {
                wait_until(turn_at)
            };
        }
        if self.waits_for_claim(context) {
            self.vote_attempt = None;
            return wait_until(now + TURN_TIME);
        }
        let takeover = Takeover::after_resignation(resigned_at);
        if turn == Turn::Successor {
            self.acquire(takeover, context)
        } else {
            self.claim(takeover, None, context)
        }
    }

    /// Why this node has to release the VIP, and to which successor. The most urgent reason comes first.
    fn reason_to_release(
        &mut self,
        until: Time,
        last_backup_sequence: u64,
        context: &ElectionContext<'_>,
    ) -> Option<(Cause, Option<MemberId>)> {
        let now = context.now;
        if let Some(cause) = self.obstacle(context) {
            return Some((cause, self.successor(context)));
        }
        let loses_votes = context.grants.is_some_and(|grants| grants.have_expired(now + RELEASE_MARGIN));
        if loses_votes || context.is_fenced {
            let cause = if context.grants.is_some() { Cause::NoMajority } else { Cause::HoldExpired };
            return Some((cause, None));
        }
        if now >= until {
            return Some((Cause::HoldExpired, None));
        }
        if let Some(other) = self.alive_holder(context) {
            return (!self.outranks(other, context)).then_some((Cause::Conflict, Some(other)));
        }
        if let Some(other) = self.unreachable_holder(last_backup_sequence, context) {
            return Some((Cause::Conflict, Some(other)));
        }
        let better = self.hand_over_to(context)?;
        let cause = if self.group.is_led {
            Cause::Group
        } else if context.pinned_to == Some(better) {
            Cause::Moved
        } else {
            Cause::Priority
        };
        Some((cause, Some(better)))
    }

    fn release(&mut self, successor: Option<MemberId>, cause: Cause, now: Time) -> State {
        let planned = successor.is_some() && cause.leaves_holder_working();
        self.outputs.push(Output::Release { vip: self.id, planned });
        Releasing { successor, cause, repeat_at: now + GUARD_TIMEOUT }
    }
}

fn following(holder: MemberId, context: &ElectionContext<'_>) -> State {
    let suspect_at = context.members.get(holder).map_or(context.now, Member::suspect_at);
    Following { holder, suspect_at }
}
