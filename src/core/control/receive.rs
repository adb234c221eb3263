//! The exchange with other members: their messages, and this node's resignations and vote requests.

use std::net::IpAddr;

use super::advertise::{Advertiser, may_send_beacon};
use super::input::PeerInput;
use crate::connection_probes::ConnectionProbes;
use crate::limits::ConnectionLimits;
use crate::local::NodeState;
use crate::model::{
    Advertisement, Extension, Grant, Incarnation, MemberId, Message, Resignation, Time, VipId,
    VipState, VoteRequest,
};
use crate::output::{Claimant, Output};
use crate::vip::{Surroundings, VipInstance, Vips};
use crate::waiting_clients::PeerConnectionLists;
use chinthe_election::members::{AdvertisementChanges, Member, RESPONSIVE_INTERVALS};

/// The parts of the core that send and receive messages.
pub(super) struct Exchange<'a> {
    pub(super) around: Surroundings<'a>,
    pub(super) vips: &'a mut Vips,
    pub(super) advertiser: &'a mut Advertiser,
    pub(super) limits: &'a mut ConnectionLimits,
    pub(super) probes: &'a mut ConnectionProbes,
    pub(super) waiting_clients: &'a mut PeerConnectionLists,
}

/// What this node knew of a member before its latest advertisement.
#[derive(Clone, Copy)]
struct Before {
    was_alive: bool,
    /// The member returns after a long silence, as after a split of the network.
    was_cut_off: bool,
}

impl Exchange<'_> {
    pub(super) fn record(&mut self, input: PeerInput) {
        match input {
            PeerInput::Received {
                from,
                address,
                incarnation,
                message,
                age,
            } => {
                self.receive_message(from, address, incarnation, message, self.around.now - age);
            }
            PeerInput::GuardResigned { of, resignation } => {
                self.around.effects.wake_all_vips();
                self.receive_guard_resignation(of, resignation);
            }
        }
    }

    /// Sends the vote requests, resignations, queries and advertisements that are due after a decision.
    pub(super) fn send_due_messages(&mut self) {
        self.request_votes();
        self.send_resignations();
        let Surroundings { node, effects, now } = &mut self.around;
        for to in node.members.take_due_queries(*now) {
            let message = Message::Query;
            effects.push(Output::Send { to, message });
        }
        self.advertiser
            .advertise_and_renew_if_due(node, self.vips, self.limits, *now, effects);
        self.advertiser.send_replies(node, self.vips, *now, effects);
    }

    fn receive_message(
        &mut self,
        from: MemberId,
        address: IpAddr,
        incarnation: Incarnation,
        message: Message,
        arrived_at: Time,
    ) {
        let now = self.around.now;
        match message {
            Message::Advertisement(advertisement) => {
                self.receive_advertisement(from, address, incarnation, advertisement, arrived_at);
            }
            Message::Query => {
                self.around
                    .node
                    .roster
                    .record_possible_node_at(address, now);
                self.advertiser.record_query(from);
            }
            Message::Resignation(resignation) => {
                let message = Message::Acknowledgement(resignation.id);
                self.around.effects.push(Output::Send { to: from, message });
                self.receive_resignation(from, resignation);
            }
            Message::Acknowledgement(id) => {
                let acknowledged = self.vips.outbox.acknowledge(from, id);
                if let Some(own) = acknowledged.filter(|own| own.successor == Some(from)) {
                    self.vips.step(own.vip, &mut self.around, |vip, context| {
                        vip.run_election_step(context, |election, _| {
                            election.record_successor_acknowledgement();
                        });
                    });
                }
            }
            Message::VoteRequest(request) => self.receive_vote_request(from, incarnation, request),
            Message::Grant(grant) => self.receive_grant(from, &grant),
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
    ) {
        let now = self.around.now;
        let holds = advertisement.has_vip_in_state(VipState::Active);
        let known = self.around.node.members.get(from);
        // The datagram may have waited in the socket, so the sender is judged as of its arrival.
        let before = Before {
            was_alive: known.is_some_and(|member| member.is_alive(arrived_at)),
            was_cut_off: known.is_some_and(|member| {
                member.is_returning_after_silence(&advertisement, arrived_at)
            }),
        };
        let has_restarted = known.is_some_and(|member| member.incarnation() != incarnation);
        // An outdated advertisement can be a recording, whose nodes and files are long gone.
        let is_outdated = known.is_some_and(|member| {
            member.has_received_advertisement(incarnation, advertisement.sequence)
        });
        // Advertise at once to a new member, instead of letting it wait for an interval.
        self.around.effects.advertise_now |= known.is_none();
        // The last decision may have counted this member as silent, while the datagram waited.
        let seems_silent = known.is_some_and(|member| !member.is_alive(now));
        self.around.effects.wake_all_vips_if(seems_silent);
        if !is_outdated {
            self.contact_nodes_seen_by_member(&advertisement);
            self.record_extension(from, &advertisement.extension);
        }
        match self.around.node.members.record_advertisement(
            from,
            address,
            incarnation,
            advertisement,
            arrived_at,
        ) {
            None => return,
            Some(AdvertisementChanges::Member) => self.around.effects.wake_all_vips(),
            Some(AdvertisementChanges::Vips(vips)) => {
                for vip in vips {
                    self.vips.wake(vip, now);
                }
            }
        }
        if holds {
            self.advertiser
                .align_schedule_with_holder(self.around.node, self.vips, now);
        }
        let needs_reply = self.compare_with_own_holds(from, before);
        if before.was_cut_off && !has_restarted {
            self.probes.record_end_of_silence();
        }
        if needs_reply || before.was_cut_off {
            self.advertiser.request_reply(from);
        }
    }

    /// Passes on what has changed in the loads and files that a member advertises.
    fn record_extension(&mut self, from: MemberId, extension: &Extension) {
        let node = &mut *self.around.node;
        let previous = node.members.get(from).map(Member::advertisement);
        if previous.is_none_or(|old| old.extension.backend_loads != extension.backend_loads) {
            self.limits.record_member_loads_changed();
        }
        if node.files.merge_generations(&extension.file_generations) {
            self.around.effects.publish_node_change();
        }
    }

    /// Adds the nodes that a member's advertisement lists as recently seen to the recipients of
    /// this node's advertisements. So nodes that start together find each other within one round
    /// trip.
    fn contact_nodes_seen_by_member(&mut self, advertisement: &Advertisement) {
        let now = self.around.now;
        let NodeState {
            members,
            roster,
            settings,
            ..
        } = &mut *self.around.node;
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
    fn compare_with_own_holds(&mut self, from: MemberId, before: Before) -> bool {
        let now = self.around.now;
        let NodeState {
            members, settings, ..
        } = &*self.around.node;
        let mut needs_reply = false;
        let advertised = members
            .get(from)
            .into_iter()
            .flat_map(|member| &member.advertisement().vips);
        for theirs in advertised
            .filter(|vip| vip.claims || vip.state == VipState::Active || before.was_cut_off)
        {
            let Some(is_holding) = self.vips.get(theirs.vip).map(VipInstance::is_holding) else {
                continue;
            };
            if is_holding && theirs.state == VipState::Active {
                self.around.effects.push(Output::Conflict {
                    vip: theirs.vip,
                    by: Claimant::Member(from),
                });
                self.vips.request_announcement(theirs.vip);
                needs_reply |= !before.was_alive;
            } else if before.was_cut_off
                && theirs
                    .reported_holder
                    .is_none_or(|holder| holder.member == settings.me)
            {
                // The member returns from a network split, and clients on its side may have lost
                // the way to this holder. So announce the VIP, unless the member knows another
                // holder: that conflict has to be decided first.
                self.vips.request_announcement(theirs.vip);
            }
            // Reply at once to a claim for a VIP that has a holder. The claim ends as soon as its
            // sender learns of that (R5 of `PROTOCOL.md`).
            needs_reply |= theirs.claims
                && (is_holding
                    || chinthe_election::best_living_holder(members, theirs.vip, now).is_some());
        }
        needs_reply
    }

    /// Handles a resignation from a VIP that the guard process of member `of` has sent, because
    /// that member's daemon has died or hangs.
    fn receive_guard_resignation(&mut self, of: MemberId, resignation: Resignation) {
        // The guard repeats its resignations. Only the first copy shows that the daemon is dead: by
        // the time of a late one it may work again. A node that has started since has missed the
        // first copy, but has the daemon's later advertisement.
        let Resignation { vip, term, .. } = resignation;
        let members = &mut self.around.node.members;
        if !members.has_resigned(of, vip, term)
            && !members.has_advertised_end_of_term(of, vip, term)
        {
            members.confirm_dead(of);
        }
        self.receive_resignation(of, resignation);
    }

    /// Handles a resignation that a member, or the guard of its dead daemon, has sent.
    fn receive_resignation(&mut self, from: MemberId, resignation: Resignation) {
        let Resignation {
            vip: id,
            term,
            successor,
            ..
        } = resignation;
        // End the votes first. This node also votes on the addresses of VIPs that its own
        // configuration lacks.
        if let Some(quorum) = &mut self.around.node.quorum {
            quorum.record_resignation(from, id, term);
        }
        if self.vips.get(id).is_none() {
            return;
        }
        // The member repeats a resignation until it is acknowledged. Only the first copy starts an
        // election.
        let is_new = !self.around.node.members.has_resigned(from, id, term);
        let is_current = self.around.node.members.record_resignation(from, id, term);
        self.vips.step(id, &mut self.around, |vip, context| {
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
    fn send_resignations(&mut self) {
        let now = self.around.now;
        for (to, resignation) in self.vips.outbox.take_due(now) {
            self.around.effects.push(Output::Send {
                to,
                message: Message::Resignation(resignation),
            });
        }
    }

    /// Sends a vote request to the members if one is due. A request that is nearly due leaves early
    /// if an advertisement is sent now, so that the members wake only once.
    fn request_votes(&mut self) {
        let now = self.around.now;
        let advertises = self.advertiser.is_due(now, self.around.effects);
        let Some(quorum) = &mut self.around.node.quorum else {
            return;
        };
        let Some(request) = quorum.take_due_vote_request(now, advertises) else {
            return;
        };
        // Votes are given back to all members, even those that seem dead. If this node merely
        // receives nothing, they may still have promised it their votes.
        let returns_votes = !request.unused.is_empty();
        let members = self.around.node.members.iter();
        for (to, _) in
            members.filter(|(_, member)| returns_votes || member.is_alive_or_suspect(now))
        {
            self.around.effects.push(Output::Send {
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
    ) {
        let now = self.around.now;
        request
            .addresses
            .retain(|requested| self.may_vote_for(from, requested.vip, requested.term));
        let Some(quorum) = &mut self.around.node.quorum else {
            return;
        };
        if let Some(grant) = quorum.answer_vote_request(from, incarnation, &request, now) {
            self.around.effects.push(Output::Send {
                to: from,
                message: Message::Grant(grant),
            });
        }
    }

    /// Whether this node may vote for a member's hold of a VIP in this term: the member has not
    /// resigned from it, and no node of higher rank claims the VIP, too (R12 of `PROTOCOL.md`).
    fn may_vote_for(&self, member: MemberId, vip: VipId, term: u32) -> bool {
        let now = self.around.now;
        let members = &self.around.node.members;
        // The member's resignation can arrive before its last vote request.
        let has_resigned = members.has_resigned(member, vip, term);
        let claims = members
            .advertised_vip_entry(member, vip)
            .is_some_and(|vip| vip.claims);
        let is_outranked = |own: &VipInstance| {
            let situation = own.election_situation(&self.around.node.context(now));
            situation.prefers_other_claim_to(member, own.election.advertises_claim())
        };
        !(has_resigned || claims && self.vips.get(vip).is_some_and(is_outranked))
    }

    fn receive_grant(&mut self, from: MemberId, grant: &Grant) {
        let now = self.around.now;
        let could_beacon = may_send_beacon(self.around.node, self.vips, now);
        if let Some(quorum) = &mut self.around.node.quorum {
            quorum.record_grant(from, grant, now);
            // A vote that names other lists of voters can count for less than the vote that it
            // replaces. So check all holds again.
            self.around
                .effects
                .wake_all_vips_if(!grant.other_lists.is_empty());
        }
        // If missing grants have prevented a beacon, and this grant allows it, send it at once,
        // before the fence closes.
        self.around.effects.advertise_now |=
            !could_beacon && may_send_beacon(self.around.node, self.vips, now);
    }
}
