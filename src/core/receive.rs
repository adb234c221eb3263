//! The exchange with other members: their messages, and this node's resignations and vote requests.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::Core;
use super::advertise::may_beacon;
use super::event::{Claimant, Output};
use super::ids::{BackendId, MemberId, ServiceId};
use super::message::{Advertisement, Grant, Incarnation, Message, Resignation, VoteRequest};
use super::node::NodeState;
use super::services::Service;
use super::time::Time;
use super::transition::VipState;
use super::vip::{Contest, ElectionContext};

impl Core {
    pub(super) fn receive(
        &mut self,
        from: MemberId,
        address: IpAddr,
        incarnation: Incarnation,
        message: Message,
        arrived_at: Time,
        now: Time,
    ) {
        match message {
            Message::Advertisement(advertisement) => {
                self.receive_advertisement(from, address, incarnation, advertisement, arrived_at, now);
            }
            Message::Query => self.reply(from, now),
            Message::Resignation(resignation) => {
                let message = Message::Acknowledgement(resignation.id);
                self.effects.push(Output::Send { to: from, message });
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
        arrived_at: Time,
        now: Time,
    ) {
        let holds = advertisement.vips.iter().any(|vip| vip.state == VipState::Active);
        let acquires = advertisement.vips.iter().any(|vip| vip.acquiring);
        let known = self.node.members.get(from);
        let is_returning = known.is_some_and(|member| member.is_returning(arrived_at));
        let was_alive = known.is_some_and(|member| member.is_alive(arrived_at));
        let is_new_contact = is_returning || known.is_none();
        // A new member gets an advertisement at once, not only after an interval.
        self.effects.advertise_now |= known.is_none();
        let lost_services = self.services_lost_by(from, &advertisement);
        if !self.node.members.record_advertisement(from, address, incarnation, advertisement, arrived_at) {
            return;
        }
        // The holder hands over as soon as this node proves that it still reaches these backends.
        self.node.services.check_now(|service| lost_services.contains(&service), &mut self.effects);
        self.report_conflicts(from, was_alive, now);
        self.announce_after_conflict(from, is_returning);
        if holds && is_new_contact {
            self.restart_preempt_delays(from, now);
        }
        if holds {
            self.advertiser.join_holder(&self.node, &self.vips, now);
        }
        let has_missed_claim = self.node.members.get(from).is_some_and(|member| {
            self.vips.iter().any(|vip| vip.has_claim_unknown_to(member, self.node.settings.me))
        });
        if acquires || has_missed_claim {
            // A node that acquires a VIP waits until the advertisements of all others show that they know it.
            self.reply(from, now);
        }
    }

    /// A `preempt_delay` counts from the first contact with the holder, also after a network split.
    fn restart_preempt_delays(&mut self, holder: MemberId, now: Time) {
        for vip in &mut self.vips {
            if self.node.members.advertised(holder, vip.id()).is_some_and(|vip| vip.state == VipState::Active)
            {
                vip.candidate.since = now;
            }
        }
    }

    /// The services behind the VIPs that `from` holds and whose backends it has lost since its last advertisement.
    fn services_lost_by(&self, from: MemberId, new: &Advertisement) -> BTreeSet<ServiceId> {
        let Some(member) = self.node.members.get(from) else { return BTreeSet::new() };
        let lost = new.vips.iter().filter(|new| {
            new.has_holder_lost_backends()
                && member.advertised(new.vip).is_some_and(|before| before.backends_reached_ago.is_some())
        });
        let vips = lost.filter_map(|lost| self.vip(lost.vip));
        vips.flat_map(|vip| self.node.services.tracked_by(vip.settings()).map(Service::id)).collect()
    }

    /// Whether the holder of a VIP has lost this backend with all others of its service, and so needs this node's results at once.
    pub(super) fn is_lost_by_holder(&self, backend: BackendId, now: Time) -> bool {
        let NodeState { members, services, .. } = &self.node;
        self.vips.iter().any(|vip| {
            members.holders_and_candidates(vip.id(), now).any(|(_, _, vip)| vip.has_holder_lost_backends())
                && services.tracked_by(vip.settings()).any(|service| service.backend(backend).is_some())
        })
    }

    /// Replies to a member's queries. Those that have arrived together need only one reply.
    fn reply(&mut self, to: MemberId, now: Time) {
        if self.node.is_catching_up {
            // This node's state is out of date until it has read everything.
            self.effects.advertise_now = true;
            return;
        }
        let is_reply = |output: &Output| matches!(output, Output::Send { to: known, message: Message::Advertisement(_) } if *known == to);
        if self.effects.outputs.iter().any(is_reply) {
            return;
        }
        let advertisement = self.advertiser.unicast(&mut self.node, &self.vips, now);
        self.effects.push(Output::Send { to, message: Message::Advertisement(advertisement) });
    }

    /// Reports the VIPs that both this node and `from` hold, and announces those that this node keeps.
    fn report_conflicts(&mut self, from: MemberId, was_alive: bool, now: Time) {
        let Some(member) = self.node.members.get(from) else { return };
        let mut needs_answer = false;
        for vip in &self.vips {
            let advertises_hold =
                member.advertised(vip.id()).is_some_and(|vip| vip.state == VipState::Active);
            if vip.is_holding() && advertises_hold {
                self.effects.push(Output::Conflict { vip: vip.id(), by: Claimant::Member(from) });
                match vip.contest(from, &ElectionContext::new(&self.node, now)) {
                    Contest::Won => {
                        // The other holder may wait for this node's decision.
                        needs_answer |= !was_alive;
                        self.effects.push(Output::Announce { vip: vip.id(), restart: false });
                    }
                    // The other holder has to decide. It may have dropped this node's advertisements before their handshake.
                    Contest::Open => needs_answer = true,
                    Contest::Lost => {}
                }
            }
        }
        self.effects.advertise_now |= needs_answer;
    }

    /// Announces this node's VIPs if clients may still use another holder: `from` was cut off until now, or it sees
    /// several holders.
    fn announce_after_conflict(&mut self, from: MemberId, is_returning: bool) {
        let Some(member) = self.node.members.get(from) else { return };
        for vip in &self.vips {
            let sees_conflict = member.advertised(vip.id()).is_some_and(|vip| vip.conflict);
            if vip.is_holding() && (is_returning || sees_conflict) {
                self.effects.push(Output::Announce { vip: vip.id(), restart: false });
            }
        }
    }

    /// Handles a resignation that the guard of a dead daemon has sent.
    pub(super) fn receive_guard_resignation(&mut self, of: MemberId, resignation: Resignation, now: Time) {
        // A copy that arrives late shows nothing about the member: its daemon may work again.
        if !self.node.members.has_resigned(of, resignation.vip, resignation.term) {
            self.node.members.confirm_dead(of);
        }
        self.receive_resignation(of, resignation, now);
    }

    /// Handles a resignation that a member, or the guard of its dead daemon, has sent.
    fn receive_resignation(&mut self, from: MemberId, resignation: Resignation, now: Time) {
        let Resignation { vip: id, term, successor, .. } = resignation;
        if self.vip(id).is_none() {
            return;
        }
        if let Some(quorum) = &mut self.node.quorum {
            quorum.record_resignation(from, id, term);
        }
        // The member resends it until it receives the acknowledgement.
        let is_new = !self.node.members.has_resigned(from, id, term);
        let member = self.node.members.get(from);
        let advertised = member.and_then(|member| member.advertised(id));
        let was_holder = advertised.is_some_and(|advertised| match advertised.state {
            VipState::Active => advertised.term <= term,
            // Its next advertisement may have arrived before the resignation.
            VipState::Backup | VipState::Initialize => advertised.term == term && is_new,
        });
        // A silent member's resignation may be an old one that was resent. Since then it may hold the VIP again.
        let is_recent = member.is_some_and(|member| now < member.suspect_at());
        let mac = advertised.filter(|_| is_recent).map(|advertised| advertised.mac);
        if self.node.members.record_resignation(from, id, term) && is_new {
            self.with_vip(id, now, |vip, context| {
                vip.holder_resigned(successor, was_holder, mac, context);
            });
        }
    }

    /// Sends the resignations that are due, for the first time or again.
    pub(super) fn send_resignations(&mut self, now: Time) {
        for (to, mut resignation) in self.outbox.take_due(now) {
            // A named successor acquires the VIP without asking the others, even if all their messages were lost.
            if self.has_passed_over_successor(resignation, now) {
                resignation.successor = None;
            }
            self.effects.push(Output::Send { to, message: Message::Resignation(resignation) });
        }
    }

    /// Whether this node or a third one takes the VIP, because the successor has not.
    fn has_passed_over_successor(&self, resignation: Resignation, now: Time) -> bool {
        let Resignation { vip, successor, .. } = resignation;
        let others = self.node.members.responsive(now).filter(|(id, _)| Some(*id) != successor);
        let mut advertised = others.filter_map(|(_, member)| member.advertised(vip));
        self.vip(vip).is_some_and(|vip| vip.is_acquiring() || vip.state() == VipState::Active)
            || advertised.any(|vip| vip.acquiring || vip.state == VipState::Active)
    }

    /// Sends a vote request to all members if one is due, or if an advertisement is due and a request nearly is.
    pub(super) fn request_votes(&mut self, now: Time) {
        let advertises = self.effects.advertise_now || now >= self.advertiser.advertise_at;
        let Some(quorum) = &mut self.node.quorum else { return };
        for vip in &self.vips {
            quorum.set_intent(vip.id(), vip.intent(), vip.next_term(), now);
        }
        let Some(request) = quorum.next_request(now, advertises) else { return };
        for (to, member) in self.node.members.alive_or_suspect(now) {
            let request = VoteRequest { last_sequence: member.advertisement().sequence, ..request.clone() };
            self.effects.push(Output::Send { to, message: Message::VoteRequest(request) });
        }
    }

    fn receive_vote_request(
        &mut self,
        from: MemberId,
        incarnation: Incarnation,
        mut request: VoteRequest,
        now: Time,
    ) {
        let Some(quorum) = &mut self.node.quorum else { return };
        // The member sent this request before its resignation, which arrived first.
        request.vips.retain(|requested| !self.node.members.has_resigned(from, requested.vip, requested.term));
        if let Some(grant) = quorum.answer_request(from, incarnation, &request, now) {
            self.effects.push(Output::Send { to: from, message: Message::Grant(grant) });
        }
    }

    fn receive_grant(&mut self, from: MemberId, grant: &Grant, now: Time) {
        let could_beacon = may_beacon(&self.node, &self.vips, now);
        if let Some(quorum) = &mut self.node.quorum {
            quorum.record_grant(from, grant, now);
        }
        // The fence waits for the beacon that the missing grants prevented.
        self.effects.advertise_now |= !could_beacon && may_beacon(&self.node, &self.vips, now);
    }
}
