//! How this node handles the messages of other members.

use std::net::IpAddr;

use super::Core;
use super::event::{Claimant, Output};
use super::ids::{MemberId, VipId};
use super::members::MemberState;
use super::message::{Advertisement, Grant, Incarnation, Message, Resignation, VoteRequest};
use super::time::Time;
use super::transition::VipState;

impl Core {
    pub(super) fn receive(
        &mut self,
        from: MemberId,
        address: IpAddr,
        incarnation: Incarnation,
        message: Message,
        now: Time,
    ) {
        match message {
            Message::Advertisement(advertisement) => {
                self.receive_advertisement(from, address, incarnation, advertisement, now);
            }
            Message::Query => self.reply(from, now),
            Message::Resignation(resignation) => {
                let message = Message::Acknowledgement(resignation.id);
                self.outputs.push_back(Output::Send { to: from, message });
                self.receive_resignation(from, resignation, now);
            }
            Message::Acknowledgement(id) => self.outbox.acknowledge(from, id),
            Message::VoteRequest(request) => self.receive_vote_request(from, incarnation, request, now),
            Message::Grant(grant) => self.receive_grant(from, &grant, now),
        }
    }

    fn receive_advertisement(
        &mut self,
        from: MemberId,
        address: IpAddr,
        incarnation: Incarnation,
        advertisement: Advertisement,
        now: Time,
    ) {
        let holds = advertisement.vips.iter().any(|vip| vip.state == VipState::Active);
        let acquires = advertisement.vips.iter().any(|vip| vip.acquiring);
        let known = self.members.get(from);
        let is_returning = known.is_some_and(|member| member.is_returning(now));
        // A new member gets an advertisement at once, not only after an interval.
        self.advertise_now |= known.is_none();
        let lost_services = self.services_lost_by(from, &advertisement);
        if !self.members.record_advertisement(from, address, incarnation, advertisement, now) {
            return;
        }
        self.recheck_services(&lost_services);
        self.report_conflicts(from, now);
        self.announce_after_conflict(from, is_returning);
        if holds {
            self.join_holder(now);
        }
        if acquires {
            // A node that acquires a VIP waits for the answers of all others.
            self.reply(from, now);
        }
    }

    /// Replies to a member's queries. Those that have arrived together need only one reply.
    fn reply(&mut self, to: MemberId, now: Time) {
        let is_reply = |output: &Output| matches!(output, Output::Reply { to: known, .. } if *known == to);
        if self.outputs.iter().any(is_reply) {
            return;
        }
        let advertisement = self.advertisement(now);
        self.outputs.push_back(Output::Reply { to, advertisement });
    }

    /// Reports the VIPs that both this node and `from` hold, and announces those that this node keeps.
    fn report_conflicts(&mut self, from: MemberId, now: Time) {
        let Some(member) = self.members.get(from) else { return };
        for (index, vip) in self.vips.iter().enumerate() {
            let advertises_hold =
                member.advertised(vip.id()).is_some_and(|vip| vip.state == VipState::Active);
            if vip.is_holding() && advertises_hold {
                self.outputs.push_back(Output::Conflict { vip: vip.id(), by: Claimant::Member(from) });
                if vip.outranks(from, &self.election_context(index, now)) {
                    self.outputs.push_back(Output::Announce { vip: vip.id(), anew: false });
                }
            }
        }
    }

    /// Announces this node's VIPs if clients may still use another holder: `from` was cut off until now, or it sees
    /// several holders.
    fn announce_after_conflict(&mut self, from: MemberId, is_returning: bool) {
        let Some(member) = self.members.get(from) else { return };
        for vip in &self.vips {
            let sees_conflict = member.advertised(vip.id()).is_some_and(|vip| vip.conflict);
            if vip.is_holding() && (is_returning || sees_conflict) {
                self.outputs.push_back(Output::Announce { vip: vip.id(), anew: false });
            }
        }
    }

    /// Handles a resignation that the guard of a dead daemon has sent.
    pub(super) fn receive_guard_resignation(&mut self, of: MemberId, resignation: Resignation, now: Time) {
        // A copy that arrives late shows nothing about the member: its daemon may work again.
        if !self.members.has_resigned(of, resignation.vip, resignation.term) {
            self.members.confirm_dead(of);
        }
        self.receive_resignation(of, resignation, now);
    }

    /// Handles a resignation that a member, or the guard of its dead daemon, has sent.
    fn receive_resignation(&mut self, from: MemberId, resignation: Resignation, now: Time) {
        let Resignation { vip: id, term, successor, .. } = resignation;
        if self.vip(id).is_none() {
            return;
        }
        if let Some(quorum) = &mut self.quorum {
            quorum.record_resignation(from, id, term);
        }
        // The member resends it until it receives the acknowledgement.
        let is_new = !self.members.has_resigned(from, id, term);
        let member = self.members.get(from);
        let advertised = member.and_then(|member| member.advertised(id));
        let was_holder = advertised.is_some_and(|advertised| match advertised.state {
            VipState::Active => advertised.term <= term,
            // Its next advertisement may have arrived before the resignation.
            VipState::Backup | VipState::Initialize => advertised.term == term && is_new,
        });
        // A silent member's resignation may be an old one that was resent. Since then it may hold the VIP again.
        let is_recent = member.is_some_and(|member| now < member.suspect_at());
        let mac = advertised.filter(|_| is_recent).map(|advertised| advertised.mac);
        if self.members.record_resignation(from, id, term) && is_new {
            self.with_vip(id, now, |vip, context| {
                vip.holder_resigned(successor, was_holder, mac, context);
            });
        }
    }

    /// Sends a resignation to all members. The successor gets it even if it is silent: it may hold the VIP behind a
    /// network split that has just healed, and only other members may have received its advertisements.
    pub(super) fn resign(&mut self, vip: VipId, term: u32, successor: Option<MemberId>, now: Time) {
        if let Some(quorum) = &mut self.quorum {
            quorum.record_resignation(self.settings.me, vip, term);
        }
        self.last_resignation = self.last_resignation.wrapping_add(1);
        let resignation = Resignation { id: self.last_resignation, vip, term, successor };
        for (to, member) in self.members.iter() {
            if member.state(now) <= MemberState::Suspect || successor == Some(to) {
                self.outbox.push(to, resignation, now);
            }
        }
    }

    /// Sends the resignations that are due, for the first time or again.
    pub(super) fn send_resignations(&mut self, now: Time) {
        for (to, mut resignation) in self.outbox.take_due(now) {
            // A named successor acquires the VIP without asking the others, even if all their messages were lost.
            if self.has_passed_over_successor(resignation, now) {
                resignation.successor = None;
            }
            self.outputs.push_back(Output::Send { to, message: Message::Resignation(resignation) });
        }
    }

    /// Whether this node or a third one takes the VIP, because the successor has not.
    fn has_passed_over_successor(&self, resignation: Resignation, now: Time) -> bool {
        let Resignation { vip, successor, .. } = resignation;
        let others = self.members.alive_or_suspect(now).filter(|(id, _)| Some(*id) != successor);
        let mut advertised = others.filter_map(|(_, member)| member.advertised(vip));
        self.vip(vip).is_some_and(|vip| vip.is_acquiring() || vip.state() == VipState::Active)
            || advertised.any(|vip| vip.acquiring || vip.state == VipState::Active)
    }

    fn receive_vote_request(
        &mut self,
        from: MemberId,
        incarnation: Incarnation,
        mut request: VoteRequest,
        now: Time,
    ) {
        let Some(quorum) = &mut self.quorum else { return };
        // The member sent this request before its resignation, which arrived first.
        request.vips.retain(|requested| !self.members.has_resigned(from, requested.vip, requested.term));
        if let Some(grant) = quorum.answer_request(from, incarnation, &request, now) {
            self.outputs.push_back(Output::Send { to: from, message: Message::Grant(grant) });
        }
    }

    fn receive_grant(&mut self, from: MemberId, grant: &Grant, now: Time) {
        let could_beacon = self.may_beacon(now);
        if let Some(quorum) = &mut self.quorum {
            quorum.record_grant(from, grant, now);
        }
        // The fence waits for the beacon that the missing grants prevented.
        self.advertise_now |= !could_beacon && self.may_beacon(now);
    }
}
