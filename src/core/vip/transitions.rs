//! The transitions of a VIP's state machine: first those that follow an event, then, in [`VipInstance::update`], those
//! that follow from time, priorities and the members' advertisements.

use std::time::Duration;

use super::State::{
    self, Acquiring, AwaitingTurn, Claiming, Following, Holding, Initialize, Releasing, Suspecting,
};
use super::agreement::{Claim, Consent};
use super::ranking::{Contest, RELAY_TIME, TURN_TIME, Turn};
use super::vacancy::VacancyCheck;
use super::{ElectionContext, Takeover, VipInstance};
use crate::event::{Claimant, Output};
use crate::ids::MemberId;
use crate::members::Member;
use crate::message::{Mac, Message, Resignation};
use crate::quorum::Intent;
use crate::settings::ProbeMethod;
use crate::time::Time;
use crate::timing::{FENCE_MARGIN, GUARD_ANSWER};
use crate::transition::{Cause, Phases, Transition, VipState};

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
                self.candidate.peak_priority = self.candidate.priority();
                self.candidate.path.begin_hold();
                (self.held_since, self.latest_hold_began_at) = (Some(context.now), context.now);
                self.state = Holding { until: end, last_backup_sequence: context.node.sequence };
                self.report_transition(VipState::Backup, cause, Some(phases), context.now);
            }
            // The new end can be earlier: a new guard may have a shorter lease.
            Holding { until, .. } => *until = end,
            Releasing { .. } => {}
            // The guard confirms an acquisition that this node has given up.
            Initialize | Following { .. } | Suspecting(_) | AwaitingTurn { .. } | Claiming(..) => {
                self.request_release(false);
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
                let is_repeated = self.candidate.record_removal(context.now);
                // After a single removal this node acquires the VIP again at once, unless another one has done so while this node was late.
                self.resign((!is_repeated).then_some(context.me), reason, context);
            }
            Holding { .. } => self.resign(None, reason, context),
            Acquiring { .. } => {
                if reason == Cause::AddressRefused {
                    self.candidate.bar(reason, context.now);
                }
                self.state = self.give_up_acquisition(context);
            }
            Initialize | Following { .. } | Suspecting(_) | AwaitingTurn { .. } | Claiming(..) => {}
        }
    }

    /// The guard has read all replies and sent one more ARP or ND probe. The machines `senders` have just probed the address
    /// themselves.
    pub(crate) fn address_probed(&mut self, senders: &[Mac], context: &ElectionContext<'_>) {
        let conditions = self.ranking(context).check_conditions();
        let competitors = self.ranking(context).competitors(senders);
        if let Suspecting(check) = &mut self.state {
            check.probe_confirmed(conditions, context.now);
            if let Some(&mac) = competitors.iter().min()
                && !self.agreement.is_exclusive()
                && check.competitors_probed(competitors.len(), conditions, context.now)
            {
                self.outputs.push(Output::Conflict { vip: self.id(), by: Claimant::Address(mac) });
            }
        }
    }

    /// Another machine answered a probe for the address, or announced the address. `by_ip`: the address has answered an
    /// ICMP echo request as well.
    pub(crate) fn address_answered(&mut self, mac: Mac, by_ip: bool, context: &ElectionContext<'_>) {
        let is_member = context.members.is_member_mac(self.id(), mac);
        let conflict = Output::Conflict { vip: self.id(), by: Claimant::Address(mac) };
        match &mut self.state {
            Suspecting(check) => {
                check.address_answered(mac, is_member, by_ip, context.now);
                if !is_member {
                    self.outputs.push(conflict);
                }
            }
            // A late reply to the last probe.
            Claiming(Claim { check: Some(check), .. }, _) => {
                check.address_answered(mac, is_member, by_ip, context.now);
                if is_member {
                    check.restart(context.now);
                    self.state = Suspecting(check.clone());
                }
            }
            Holding { .. } if self.is_offered => self.state = self.release(None, Cause::Moved, context.now),
            Holding { .. } => {
                self.outputs.push(conflict);
                self.outputs.push(Output::Announce { vip: self.id(), restart: false });
            }
            Initialize
            | Following { .. }
            | AwaitingTurn { .. }
            | Claiming(..)
            | Acquiring { .. }
            | Releasing { .. } => {}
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
        // A guard also resigns if it was too late to complete an acquisition.
        let is_doubtful = self.doubts_resignation(successor == Some(context.me), context)
            || self.waits_for_starting_node(context);
        match &self.state {
            Following { .. } | Suspecting(_) | AwaitingTurn { .. } if was_holder && is_doubtful => {
                self.state = self.follow_or_suspect(context);
            }
            Following { .. } if was_holder => self.state = self.after_resignation(successor, context),
            // If the address still answers, a second node has it. Replies by the node that resigned don't count:
            // they can be older than its resignation.
            Suspecting(check) if was_holder => {
                if !check.is_answered_except_by(mac) {
                    self.state = self.after_resignation(successor, context);
                }
            }
            // Both nodes held the VIP. Clients may still send to the other one.
            Holding { .. } => self.outputs.push(Output::Announce { vip: self.id(), restart: true }),
            Initialize
            | Following { .. }
            | Suspecting(_)
            | AwaitingTurn { .. }
            | Claiming(..)
            | Acquiring { .. }
            | Releasing { .. } => {}
        }
    }

    /// An operator moves the VIP here from a machine outside the cluster, which removes the address just after this node has added
    /// it. A vacancy check in between would be a gap for clients.
    pub(crate) fn adopt(&mut self, context: &ElectionContext<'_>) {
        let is_outside = matches!(&self.state, Suspecting(check) if check.holder.is_none());
        if is_outside && !self.agreement.is_exclusive() && !self.waits_for_claim(context) {
            let takeover = Takeover { cause: Cause::Moved, detect: Duration::ZERO, started_at: context.now };
            self.state = self.acquire(takeover, context);
        }
    }

    /// This node ran late, so what it has observed is out of date: another node may have acquired the VIP since. Every check begins
    /// again, and every attempt to acquire the VIP ends. But a node that only runs in short time slices has to finish at some time.
    pub(crate) fn stalled(&mut self, late: Duration, context: &ElectionContext<'_>) {
        let now = context.now;
        self.membership.record_stall(late, context);
        self.candidate.reach.record_stall(late, now);
        let is_brief = late < context.node.new_hold;
        match &mut self.state {
            Suspecting(check) | Claiming(Claim { check: Some(check), .. }, _)
                if is_brief && check.is_overdue() =>
            {
                check.count_all_probes();
            }
            // The guard adds the addresses only until the end of the new hold.
            Acquiring { .. } if is_brief => {}
            // The messages of a short stall wait in the socket, so the holder's silence still counts.
            Suspecting(check) if late < context.node.timing.hang_timeout => check.repeat_probes(now),
            Suspecting(check) => check.restart(now),
            &mut AwaitingTurn { resigned_at, turn, .. } => {
                if self.doubts_resignation(turn == Turn::Successor, context) {
                    self.state = self.follow_or_suspect(context);
                    return;
                }
                self.state = self.wait_for_turn(resigned_at, turn, context);
            }
            Claiming(claim, _) => {
                let check = claim.check.take();
                self.state = self.withdraw_claim(check, context);
            }
            Acquiring { .. } => self.state = self.give_up_acquisition(context),
            // A holder that ran late finds its hold expired in `update`.
            Initialize | Following { .. } | Holding { .. } | Releasing { .. } => {}
        }
    }

    /// Whether a resignation that was read just before or after a stall needs a vacancy check. Its sender can have restarted and hold the
    /// VIP again, even with the same term, so that the members' reports of it seem outdated. Without ARP the check takes seconds: then
    /// a named successor relies on the members.
    fn doubts_resignation(&self, is_successor: bool, context: &ElectionContext<'_>) -> bool {
        let relies_on_members = self.agreement.is_exclusive()
            || is_successor && self.settings().probe_method == ProbeMethod::Timeout;
        has_just_stalled(context)
            && (!relies_on_members || context.members.alive(context.now).next().is_none())
    }

    /// The guard has removed the addresses. The members learn of it only now: the next holder acquires the VIP at once.
    fn resign(&mut self, successor: Option<MemberId>, cause: Cause, context: &ElectionContext<'_>) {
        self.held_since = None;
        self.resignation = Some(Resignation { id: 0, vip: self.id(), term: self.term, successor });
        // The reason of the loss may have arrived since the last update.
        self.state = if self.candidate.obstacle(self.candidacy().eligible, context).is_some() {
            Initialize
        } else if successor.is_some() {
            self.after_resignation(successor, context)
        } else {
            self.follow_or_suspect(context)
        };
        self.resigned_at = Some(context.now);
        self.report_transition(VipState::Active, cause, None, context.now);
    }

    fn give_up_acquisition(&mut self, context: &ElectionContext<'_>) -> State {
        self.request_release(false);
        self.follow_or_suspect(context)
    }

    fn report_transition(&mut self, from: VipState, cause: Cause, phases: Option<Phases>, at: Time) {
        let (vip, to, priority, term) = (self.id(), self.state(), self.candidate.priority(), self.term);
        self.outputs.push(Output::Transition(Transition {
            vip,
            from,
            to,
            cause,
            at,
            priority,
            term,
            phases,
        }));
    }
}

/// Time, priorities and advertisements.
impl VipInstance {
    /// Makes the transitions that are due now. The core calls it after every input.
    pub(crate) fn update(&mut self, context: &ElectionContext<'_>) {
        // A hold keeps its term.
        if self.intent() != Intent::Hold {
            self.term = self.term.max(context.members.highest_term(self.id()));
        }
        self.update_standing(context);
        self.has_had_holder = match self.state() {
            VipState::Initialize => false,
            VipState::Backup => {
                self.has_had_holder || context.members.holder(self.id(), context.now).is_some()
            }
            VipState::Active => true,
        };
        let other_holder = context.members.alive_holder(self.id(), context.now);
        let rival = self.rival(other_holder, context);
        self.contested_since = rival.map(|_| self.contested_since.unwrap_or(context.now));
        if let Some(holder) = other_holder.filter(|_| self.state() == VipState::Backup) {
            return self.follow(holder, context);
        }
        self.state = match std::mem::replace(&mut self.state, Initialize) {
            Initialize => Initialize,
            Following { holder, suspect_at } => self.check_silence(holder, suspect_at, context),
            Suspecting(check) if self.has_news_of_holder(&check, context) => self.follow_or_suspect(context),
            Suspecting(check) => self.check_vacancy(check, context),
            AwaitingTurn { resigned_at, turn_at, turn } => {
                self.await_turn(resigned_at, turn_at, turn, context)
            }
            Claiming(claim, takeover) => self.continue_claim(claim, takeover, context),
            Acquiring { give_up_at, .. } if context.now >= give_up_at => self.give_up_acquisition(context),
            acquiring @ Acquiring { .. } => acquiring,
            Holding { until, last_backup_sequence } => {
                self.candidate.peak_priority = self.candidate.peak_priority.max(self.candidate.priority());
                match self.reason_to_release(until, rival, context) {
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
    fn update_standing(&mut self, context: &ElectionContext<'_>) {
        let now = context.now;
        if self.state() == VipState::Initialize {
            self.candidate.since = now;
        }
        self.outputs.extend(self.candidate.reach.update(&self.candidate.settings, context));
        self.candidate.path.update(self.id(), self.is_holding().then_some(self.term), context);
        self.candidate.standing = self.candidate.calculate_standing(self.is_holding(), context);
        match (self.state(), self.candidate.standing.obstacle) {
            (VipState::Initialize, None) => {
                self.state = self.follow_or_suspect(context);
                self.report_transition(VipState::Initialize, Cause::Ready, None, now);
            }
            (VipState::Backup, Some(cause)) => {
                if let Acquiring { .. } = self.state {
                    self.request_release(self.settings().is_all_active && cause.leaves_holder_working());
                }
                self.agreement.end_attempt();
                self.state = Initialize;
                self.report_transition(VipState::Backup, cause, None, now);
            }
            (VipState::Initialize, Some(_)) | (VipState::Backup, None) | (VipState::Active, _) => {}
        }
    }

    /// Another node holds the VIP. An acquisition continues only if that node will yield to this one.
    fn follow(&mut self, holder: MemberId, context: &ElectionContext<'_>) {
        self.candidate.damping.record_holder(holder, context.now);
        let began_at = context.members.get(holder).and_then(|member| member.holds_since(self.id()));
        self.latest_hold_began_at = self.latest_hold_began_at.max(began_at.unwrap_or_default());
        self.agreement.end_attempt();
        if let Acquiring { give_up_at, .. } = self.state {
            if context.now < give_up_at && self.contest(holder, context) == Contest::Won {
                return;
            }
            self.request_release(false);
        }
        self.state = following(holder, context);
    }

    /// The second holder, if this node is the first: `other_holder`, a late one, or one that only other members receive.
    fn rival(&self, other_holder: Option<MemberId>, context: &ElectionContext<'_>) -> Option<MemberId> {
        let Holding { last_backup_sequence, .. } = self.state else { return None };
        let reported = || self.ranking(context).unreachable_holder(last_backup_sequence);
        let late = || {
            let is_rival =
                |id: &MemberId| context.members.get(*id).is_some_and(|member| self.is_rival(member, context));
            context.members.holder(self.id(), context.now).filter(is_rival)
        };
        if self.agreement.is_exclusive() {
            return other_holder.or_else(late);
        }
        // Of several, the one with the latest term may be about to yield to this node.
        let best = other_holder.and_then(|_| context.members.other_holders(self.id(), context.now).0);
        best.map(|holder| holder.member).or_else(late).or_else(reported)
    }

    /// Whether a member holds the VIP beside this node. A late one counts if it has advertised that during this node's hold: two
    /// holders that stall in turn are never alive at the same time.
    fn is_rival(&self, member: &Member, context: &ElectionContext<'_>) -> bool {
        let is_late = || {
            member.is_present(context.now)
                && self.held_since.is_some_and(|since| member.has_advertised_since(since))
        };
        member.advertised(self.id()).is_some_and(|vip| vip.state == VipState::Active)
            && (member.is_alive(context.now) || is_late())
    }

    /// Whether this node keeps the VIP when `other` holds it as well.
    pub(crate) fn contest(&self, other: MemberId, context: &ElectionContext<'_>) -> Contest {
        let has_lasted = |time| self.contested_since.is_some_and(|since| context.now >= since + time);
        let Some(member) = context.members.get(other).filter(|member| self.is_rival(member, context)) else {
            // A third node reports the other holder as the better one. After a split, its own advertisement can follow at once.
            return if has_lasted(RELAY_TIME) { Contest::Lost } else { Contest::Open };
        };
        let other_term = member.advertised(self.id()).map_or(0, |advertised| advertised.term);
        // Without a guard this node can't know whether it still has the address. The next guard would add it again.
        if !context.node.guard_runs || self.agreement.is_outvoted(self.term, other_term, context) {
            return Contest::Lost;
        }
        match self.ranking(context).contest(member, self.held_for(context.now)) {
            // The other holder may receive nothing from this node.
            Contest::Open if has_lasted(context.node.timing.interval) => Contest::Lost,
            outcome => outcome,
        }
    }

    /// Follows the holder if it is alive. Otherwise starts a vacancy check.
    pub(super) fn follow_or_suspect(&self, context: &ElectionContext<'_>) -> State {
        if let Some(holder) = context.members.alive_holder(self.id(), context.now) {
            return following(holder, context);
        }
        let latest = context.members.latest_holder(self.id(), self.latest_hold_began_at, context.now);
        Suspecting(VacancyCheck::new(latest.map(|(id, _)| id), self.settings().probe_method, context.now))
    }

    /// The holder doesn't advertise the VIP any more, or it is silent.
    fn check_silence(&self, holder: MemberId, suspect_at: Time, context: &ElectionContext<'_>) -> State {
        let advertised = context.members.advertised(holder, self.id());
        let is_active = advertised.is_some_and(|advertised| advertised.state == VipState::Active);
        // Silence counts only when everything that has arrived is read.
        if is_active && (context.now < suspect_at || !context.node.caught_up) {
            return Following { holder, suspect_at };
        }
        self.follow_or_suspect(context)
    }

    /// Whether another node may have become the holder during a check, although it is silent by now.
    fn has_news_of_holder(&self, check: &VacancyCheck, context: &ElectionContext<'_>) -> bool {
        let latest = context.members.latest_holder(self.id(), self.latest_hold_began_at, context.now);
        // After a stall, the check can begin before the advertisements that have waited are read.
        let known_at = check.holder.and_then(|id| context.members.get(id)).map(Member::advertised_at);
        latest.is_some_and(|(_, holder)| {
            holder.advertised_at() > check.started_at || Some(holder.advertised_at()) > known_at
        })
    }

    fn check_vacancy(&mut self, mut check: VacancyCheck, context: &ElectionContext<'_>) -> State {
        let (now, ranking) = (context.now, self.ranking(context));
        let conditions = ranking.check_conditions();
        // The members' reports are as old as this node's own knowledge when the check begins. So they count only after it.
        let is_free = check.is_free();
        let needs_reports = is_free || check.is_postponed();
        let has_holder = needs_reports && context.members.report_holder(self.id(), context.me, now);
        let waits_for_others =
            needs_reports && (self.waits_for_claim(context) || self.waits_for_starting_node(context));
        if has_holder || waits_for_others || ranking.is_better_busy() {
            self.agreement.end_attempt();
            if has_holder {
                check.restart(now);
            }
            check.postpone(conditions, now);
        } else if is_free && self.agreement.obtain_votes(context) {
            let holder = check.holder.and_then(|id| context.members.get(id));
            let takeover = Takeover {
                cause: if holder.is_some() { Cause::HolderSilent } else { Cause::Vacant },
                detect: holder.map_or(Duration::ZERO, |holder| check.started_at.since(holder.last_seen_at())),
                started_at: check.started_at,
            };
            return self.claim(takeover, Some(check), context);
        } else if check.take_probe(conditions, now) {
            self.probe(&check, context);
        }
        Suspecting(check)
    }

    fn probe(&mut self, check: &VacancyCheck, context: &ElectionContext<'_>) {
        if self.settings().probe_method == ProbeMethod::Arp {
            let advertised = check.holder.and_then(|id| context.members.advertised(id, self.id()));
            let mac = advertised.map(|advertised| advertised.mac).filter(|mac| *mac != Mac::default());
            self.outputs.push(Output::ProbeAddress { vip: self.id(), target: check.target(mac) });
        }
        let queried = check.holder.filter(|_| check.needs_query());
        self.outputs.extend(queried.map(|to| Output::Send { to, message: Message::Query }));
    }

    /// The holder has resigned: its successor acquires the VIP at once, the others wait for their turn.
    fn after_resignation(&self, successor: Option<MemberId>, context: &ElectionContext<'_>) -> State {
        if self.has_other_holder(context) {
            return self.follow_or_suspect(context);
        }
        self.wait_for_turn(context.now, self.ranking(context).turn(successor), context)
    }

    /// Whether the member that resigned may not have been the only holder, or not the latest one. A late daemon keeps its VIPs.
    fn has_other_holder(&self, context: &ElectionContext<'_>) -> bool {
        let holder = context.members.holder(self.id(), context.now).and_then(|id| context.members.get(id));
        // The node that replaced a late holder may have been cut off from it. With ARP, a check for that costs little.
        let checks_late = self.settings().probe_method == ProbeMethod::Arp && !self.agreement.is_exclusive();
        let may_still_hold = |holder: &Member| {
            // Terms don't order the holds of nodes that were late or cut off.
            holder.is_responsive(context.now)
                || checks_late && holder.is_present(context.now)
                || holder.has_advertised_since(self.latest_hold_began_at)
                || holder.advertised(self.id()).is_some_and(|vip| vip.term >= self.term)
        };
        let mut acquirers =
            context.members.silent_acquirers(self.id(), self.latest_hold_began_at, context.now);
        holder.is_some_and(may_still_hold) || acquirers.next().is_some()
    }

    fn wait_for_turn(&self, resigned_at: Time, turn: Turn, context: &ElectionContext<'_>) -> State {
        // After a stall the advertisement of a new holder may be unread. So this node waits, and even a successor needs a claim.
        let has_stalled = has_just_stalled(context);
        // So does one that has just resigned itself: two holders may have named each other.
        let has_resigned = self.resigned_at.is_some_and(|at| context.now.since(at) < TURN_TIME * 5);
        let turn =
            if (has_stalled || has_resigned) && turn == Turn::Successor { Turn::BestCandidate } else { turn };
        let wait = if has_stalled || matches!(turn, Turn::Other(_)) {
            self.ranking(context).wait_for(turn)
        } else {
            Duration::ZERO
        };
        AwaitingTurn { resigned_at, turn_at: context.now + wait, turn }
    }

    fn await_turn(
        &mut self,
        resigned_at: Time,
        turn_at: Time,
        turn: Turn,
        context: &ElectionContext<'_>,
    ) -> State {
        if self.has_other_holder(context) {
            self.agreement.end_attempt();
            return self.follow_or_suspect(context);
        }
        let now = context.now;
        let is_due = now >= turn_at;
        let wait_until = |turn_at| AwaitingTurn { resigned_at, turn_at, turn };
        if let Turn::Other(successor) = turn {
            let acts_until =
                successor.and_then(|id| self.ranking(context).successor_acts_until(id, resigned_at));
            return match acts_until.filter(|until| now < *until) {
                _ if !is_due => wait_until(turn_at),
                Some(until) => wait_until(until.min(now + TURN_TIME)),
                // The better candidate should hold the VIP by now. Its advertisement may be lost, so a check follows.
                None => self.follow_or_suspect(context),
            };
        }
        let is_first_attempt = !self.agreement.has_attempt();
        if is_first_attempt {
            // An unread message may be the advertisement of a new holder.
            let may_act = context.node.caught_up || self.agreement.is_exclusive();
            if !is_due || !may_act {
                return wait_until(turn_at);
            }
        }
        if !self.agreement.obtain_votes(context) {
            return if is_first_attempt {
                // The members vote for this node as soon as they have received the resignation as well.
                wait_until(now + TURN_TIME * 5)
            } else if is_due {
                self.follow_or_suspect(context)
            } else {
                wait_until(turn_at)
            };
        }
        if self.waits_for_claim(context) {
            self.agreement.end_attempt();
            return wait_until(now + TURN_TIME);
        }
        let takeover =
            Takeover { cause: Cause::Resignation, detect: Duration::ZERO, started_at: resigned_at };
        if turn == Turn::Successor {
            self.acquire(takeover, context)
        } else {
            self.claim(takeover, None, context)
        }
    }

    /// When a whole cluster starts, its best node becomes the first holder, even if it is late. Later holders are replaced at once.
    fn waits_for_starting_node(&self, context: &ElectionContext<'_>) -> bool {
        !self.has_had_holder && self.ranking(context).has_better_starting_node()
    }

    fn waits_for_claim(&self, context: &ElectionContext<'_>) -> bool {
        self.agreement.waits_for(self.ranking(context).other_claims())
    }

    /// Starts a claim, if one is needed. `check` is the vacancy check that has shown that the address is free, if there was one.
    fn claim(
        &mut self,
        takeover: Takeover,
        check: Option<VacancyCheck>,
        context: &ElectionContext<'_>,
    ) -> State {
        if self.agreement.is_exclusive() {
            return self.acquire(takeover, context);
        }
        self.continue_claim(Claim::new(check, context), takeover, context)
    }

    fn continue_claim(
        &mut self,
        mut claim: Claim,
        takeover: Takeover,
        context: &ElectionContext<'_>,
    ) -> State {
        match claim.poll(&self.candidate, context, &mut self.outputs) {
            Consent::Given => self.acquire(takeover, context),
            Consent::Pending => Claiming(claim, takeover),
            Consent::Refused => self.withdraw_claim(claim.check, context),
        }
    }

    /// Another node holds the VIP or is about to acquire it. The vacancy check before the claim starts again.
    fn withdraw_claim(&self, check: Option<VacancyCheck>, context: &ElectionContext<'_>) -> State {
        let Some(mut check) = check else { return self.follow_or_suspect(context) };
        check.restart(context.now);
        Suspecting(check)
    }

    /// Asks the guard to add the addresses.
    fn acquire(&mut self, takeover: Takeover, context: &ElectionContext<'_>) -> State {
        self.agreement.end_attempt();
        // A guard that is starting would add the addresses late, when another candidate may have acquired the VIP.
        if !context.node.guard_runs {
            return self.follow_or_suspect(context);
        }
        self.term = self.term.saturating_add(1);
        let until = self.agreement.hold_end(context.node.new_hold, context);
        self.outputs.push(Output::Hold { vip: self.id(), until, term: self.term, opens_fence: false });
        Acquiring { takeover, decided_at: context.now, give_up_at: until + FENCE_MARGIN }
    }

    /// Why this node has to release the VIP, and to which successor. The most urgent reason comes first.
    fn reason_to_release(
        &mut self,
        until: Time,
        rival: Option<MemberId>,
        context: &ElectionContext<'_>,
    ) -> Option<(Cause, Option<MemberId>)> {
        if let Some(cause) = self.candidate.standing.obstacle {
            return Some((cause, self.candidate.successor(self.term, self.agreement, context)));
        }
        if let Some(cause) =
            self.agreement.expiry(context).or((context.now >= until).then_some(Cause::HoldExpired))
        {
            return Some((cause, None));
        }
        if let Some(other) = rival {
            return (self.contest(other, context) == Contest::Lost).then_some((Cause::Conflict, Some(other)));
        }
        let (cause, better) =
            self.candidate.hand_over_to(self.term, self.held_for(context.now), self.agreement, context)?;
        Some((cause, Some(better)))
    }

    fn release(&mut self, successor: Option<MemberId>, cause: Cause, now: Time) -> State {
        self.request_release(successor.is_some() && cause.leaves_holder_working());
        Releasing { successor, cause, repeat_at: now + GUARD_ANSWER }
    }
}

fn has_just_stalled(context: &ElectionContext<'_>) -> bool {
    context.node.stalled_at.is_some_and(|at| context.now.since(at) < TURN_TIME)
}

fn following(holder: MemberId, context: &ElectionContext<'_>) -> State {
    let suspect_at = context.members.get(holder).map_or(context.now, Member::suspect_at);
    Following { holder, suspect_at }
}
