//! The exchange with other members: their messages, and this node's resignations and vote requests.

use std::net::IpAddr;

use super::Core;
use super::advertise::may_send_beacon;
use crate::election;
use crate::event::{Claimant, Output};
use crate::local::NodeState;
use crate::members::{AdvertisementChanges, Member, RESPONSIVE_INTERVALS};
use crate::model::{
    Advertisement, Grant, Incarnation, MemberId, Message, Resignation, Time, VipId, VipState,
    VoteRequest,
};
use crate::vip::VipInstance;

impl Core {
    pub(super) fn receive_message(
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
                self.receive_advertisement(
                    from,
                    address,
                    incarnation,
                    advertisement,
                    arrived_at,
                    now,
                );
            }
            Message::Query => {
                self.node.roster.record_possible_node_at(address, now);
                self.awaiting_reply.insert(from);
            }
            Message::Resignation(resignation) => {
                let message = Message::Acknowledgement(resignation.id);
                self.effects.push(Output::Send { to: from, message });
                self.receive_resignation(from, resignation, now);
            }
            Message::Acknowledgement(id) => {
                let acknowledged = self.outbox.acknowledge(from, id);
                if let Some(own) = acknowledged.filter(|own| own.successor == Some(from)) {
                    self.with_election(own.vip, now, |election, _| {
                        election.record_successor_acknowledgement();
                    });
                }
            }
            Message::VoteRequest(request) => {
                self.receive_vote_request(from, incarnation, request, now);
            }
            Message::Grant(grant) => self.receive_grant(from, &grant, now),
            Message::Connections(list) => {
                self.waiting_clients
                    .store_connection_list(from, incarnation, list, now);
            }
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
        let holds = advertisement.has_vip_in_state(VipState::Active);
        let known = self.node.members.get(from);
        let is_returning =
            known.is_some_and(|member| member.is_returning_after_silence(arrived_at));
        let was_alive = known.is_some_and(|member| member.is_alive(arrived_at));
        // Advertise at once to a new member, instead of letting it wait for an interval.
        self.effects.advertise_now |= known.is_none();
        // The last decision may have counted this member as silent, so decide all VIPs again.
        self.effects.wakes_all_vips |= known.is_some_and(|member| !member.is_alive(now));
        // An outdated advertisement can be a recording, whose nodes and files are long gone.
        if !known.is_some_and(|member| {
            member.has_received_advertisement(incarnation, advertisement.sequence)
        }) {
            self.contact_nodes_seen_by_member(&advertisement, now);
            let loads = &advertisement.extension.backend_loads;
            let known = self.node.members.get(from).map(Member::advertisement);
            if known.is_none_or(|known| known.extension.backend_loads != *loads) {
                self.limits.record_member_loads_changed();
            }
            let generations = &advertisement.extension.file_generations;
            if self.node.files.merge_generations(generations) {
                self.effects.publish_node_change();
            }
        }
        match self.node.members.record_advertisement(
            from,
            address,
            incarnation,
            advertisement,
            arrived_at,
        ) {
            None => return,
            Some(AdvertisementChanges::Member) => self.effects.wakes_all_vips = true,
            Some(AdvertisementChanges::Vips(vips)) => {
                for index in vips.iter().filter_map(|vip| self.vip_positions.get(vip)) {
                    self.agenda.make_vip_due(*index, now);
                }
            }
        }
        if holds {
            self.advertiser
                .align_schedule_with_holder(&self.node, &self.vips, now);
        }
        if self.handle_conflicts_and_claims(from, was_alive, is_returning, now) || is_returning {
            self.awaiting_reply.insert(from);
        }
    }

    /// Adds the nodes that a member's advertisement lists as recently seen to the recipients of
    /// this node's advertisements. So nodes that start together find each other within one round
    /// trip.
    fn contact_nodes_seen_by_member(&mut self, advertisement: &Advertisement, now: Time) {
        let NodeState {
            members,
            roster,
            settings,
            ..
        } = &mut self.node;
        for seen in &advertisement.last_seen {
            let is_received =
                |member: &Member| member.address() == seen.address && member.is_responsive(now);
            if seen.age < advertisement.interval * RESPONSIVE_INTERVALS
                && seen.member != settings.me
                && !members.get(seen.member).is_some_and(is_received)
            {
                roster.record_possible_node_at(seen.address, now);
            }
        }
    }

    /// Compares a member's new advertisement with this node's VIPs. Reports a conflict for each VIP
    /// that both hold, and announces the VIPs whose clients may have learned another MAC address.
    /// Returns whether `from` needs this node's advertisement at once.
    fn handle_conflicts_and_claims(
        &mut self,
        from: MemberId,
        was_alive: bool,
        is_returning: bool,
        now: Time,
    ) -> bool {
        let NodeState {
            members, settings, ..
        } = &self.node;
        let mut needs_reply = false;
        let advertised = members
            .get(from)
            .into_iter()
            .flat_map(|member| &member.advertisement().vips);
        for theirs in
            advertised.filter(|vip| vip.claims || vip.state == VipState::Active || is_returning)
        {
            let Some(index) = self.vip_positions.get(&theirs.vip) else {
                continue;
            };
            let vip = &mut self.vips[*index];
            if vip.is_holding() && theirs.state == VipState::Active {
                self.effects.push(Output::Conflict {
                    vip: vip.id(),
                    by: Claimant::Member(from),
                });
                vip.request_announcement(false);
                needs_reply |= !was_alive;
            } else if is_returning
                && theirs
                    .reported_holder
                    .is_none_or(|holder| holder.member == settings.me)
            {
                // The member returns from a network split, and clients on its side may have lost
                // the way to this holder. So announce the VIP, unless the member knows another
                // holder: that conflict has to be decided first.
                vip.request_announcement(false);
            }
            // Reply at once to a claim for a VIP that has a holder. The claim ends as soon as its
            // sender learns of that (R5 of `PROTOCOL.md`).
            needs_reply |= theirs.claims
                && (vip.is_holding()
                    || election::best_living_holder(members, vip.id(), now).is_some());
        }
        needs_reply
    }

    /// Sends a unicast advertisement to each member that waits for one, for example after a query.
    /// Queries that have arrived together need only one reply.
    pub(super) fn send_requested_advertisements(&mut self, now: Time) {
        for to in std::mem::take(&mut self.awaiting_reply) {
            let advertisement = self
                .advertiser
                .next_unicast(&mut self.node, &self.vips, now);
            self.effects.push(Output::Send {
                to,
                message: Message::Advertisement(advertisement),
            });
        }
    }

    /// Handles a resignation from a VIP that the guard process of member `of` has sent, because
    /// that member's daemon has died or hangs.
    pub(super) fn receive_guard_resignation(
        &mut self,
        of: MemberId,
        resignation: Resignation,
        now: Time,
    ) {
        // The guard repeats its resignations. Only the first copy shows that the daemon is dead: by
        // the time of a late one it may work again. A node that has started since has missed the
        // first copy, but has the daemon's later advertisement.
        let Resignation { vip, term, .. } = resignation;
        let members = &mut self.node.members;
        if !members.has_resigned(of, vip, term)
            && !members.has_advertised_end_of_term(of, vip, term)
        {
            members.confirm_dead(of);
        }
        self.receive_resignation(of, resignation, now);
    }

    /// Handles a resignation that a member, or the guard of its dead daemon, has sent.
    fn receive_resignation(&mut self, from: MemberId, resignation: Resignation, now: Time) {
        let Resignation {
            vip: id,
            term,
            successor,
            ..
        } = resignation;
        // End the votes first. This node also votes on the addresses of VIPs that its own
        // configuration lacks.
        if let Some(quorum) = &mut self.node.quorum {
            quorum.record_resignation(from, id, term);
        }
        if self.vip(id).is_none() {
            return;
        }
        // The member repeats a resignation until it is acknowledged. Only the first copy starts an
        // election.
        let is_new = !self.node.members.has_resigned(from, id, term);
        let is_current = self.node.members.record_resignation(from, id, term);
        self.with_vip(id, now, |vip, context| {
            if is_new && is_current {
                vip.run_election_step(context, |election, situation| {
                    election.handle_member_resignation(from, successor, situation);
                });
                // If this node holds the VIP, there were two holders. Announce it again, because
                // clients may still send to the one that has resigned.
                vip.request_announcement(true);
            }
        });
    }

    /// Sends the resignations that are due, for the first time or again.
    pub(super) fn send_resignations(&mut self, now: Time) {
        for (to, resignation) in self.outbox.take_due(now) {
            self.effects.push(Output::Send {
                to,
                message: Message::Resignation(resignation),
            });
        }
    }

    /// Sends a vote request to the members if one is due. A request that is nearly due leaves early
    /// if an advertisement is sent now, so that the members wake only once.
    pub(super) fn request_votes(&mut self, now: Time) {
        let advertises = self.effects.advertise_now || now >= self.advertiser.advertise_at;
        let Some(quorum) = &mut self.node.quorum else {
            return;
        };
        let Some(request) = quorum.take_due_vote_request(now, advertises) else {
            return;
        };
        // Votes are given back to all members, even those that seem dead. If this node merely
        // receives nothing, they may still have promised it their votes.
        let returns_votes = !request.unused.is_empty();
        let members = self.node.members.iter();
        for (to, _) in
            members.filter(|(_, member)| returns_votes || member.is_alive_or_suspect(now))
        {
            self.effects.push(Output::Send {
                to,
                message: Message::VoteRequest(request.clone()),
            });
        }
    }

    fn receive_vote_request(
        &mut self,
        from: MemberId,
        incarnation: Incarnation,
        mut request: VoteRequest,
        now: Time,
    ) {
        request
            .addresses
            .retain(|requested| self.may_vote_for(from, requested.vip, requested.term, now));
        let Some(quorum) = &mut self.node.quorum else {
            return;
        };
        if let Some(grant) = quorum.answer_vote_request(from, incarnation, &request, now) {
            self.effects.push(Output::Send {
                to: from,
                message: Message::Grant(grant),
            });
        }
    }

    /// Whether this node may vote for a member's hold of a VIP in this term: the member has not
    /// resigned from it, and no node of higher rank claims the VIP, too (R12 of `PROTOCOL.md`).
    fn may_vote_for(&self, member: MemberId, vip: VipId, term: u32, now: Time) -> bool {
        let members = &self.node.members;
        // The member's resignation can arrive before its last vote request.
        let has_resigned = members.has_resigned(member, vip, term);
        let claims = members
            .advertised_vip_entry(member, vip)
            .is_some_and(|vip| vip.claims);
        let is_outranked = |own: &VipInstance| {
            let situation = own.election_situation(&self.node.context(now));
            situation.prefers_other_claim_to(member, own.election.advertises_claim())
        };
        !(has_resigned || claims && self.vip(vip).is_some_and(is_outranked))
    }

    fn receive_grant(&mut self, from: MemberId, grant: &Grant, now: Time) {
        let could_beacon = may_send_beacon(&self.node, &self.vips, now);
        if let Some(quorum) = &mut self.node.quorum {
            quorum.record_grant(from, grant, now);
            // A vote that names other lists of voters can count for less than the vote that it
            // replaces. So check all holds again.
            self.effects.wakes_all_vips |= !grant.other_lists.is_empty();
        }
        // If missing grants have prevented a beacon, and this grant allows it, send it at once,
        // before the fence closes.
        self.effects.advertise_now |= !could_beacon && may_send_beacon(&self.node, &self.vips, now);
    }
}
