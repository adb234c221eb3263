//! The state of one VIP on this node. This module passes the results of the policy to the election.
//! From the election's results it derives what happens to the VIP's addresses and connections
//! (`presence`), and to which node their packets are passed on (`ring`). `STATES.md` specifies the
//! states.
//!
//! ```text
//!   policy ── eligibility, rank, hand-over ──> election ── release ──> presence ──> ring
//! ```

mod addition;
mod agenda;
mod drain;
mod input;
mod observation;
mod presence;
mod resets;
mod ring;
mod set;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::input::VipInput;
pub use self::observation::{CandidateObservation, VipObservation};
pub(crate) use self::set::Surroundings;
pub use self::set::{Holders, Vips};

use self::addition::AddedAddresses;
use self::presence::{AddressPresence, PresenceInputs};
use self::resets::ConnectionResets;
use self::ring::{PacketPassingRingView, RingRole};
use crate::local::{Context, IndicatorSample};
use crate::model::timing::{LONGEST_SLEEP, silence_until_suspect};
use crate::model::{
    Candidacy, Cause, HandOverRefusal, Holder, Indicator, LinkState, Mac, MemberId, Message,
    Resignation, Time, Verdict, VipAdvertisement, VipId, VipSettings, VipState,
};
use crate::output::{Claimant, Output};
use crate::policy::{self, Candidate, Decision, SavedCandidate};
use chinthe_election::guard::{
    ConnectionShares, ConnectionsToReset, InheritedHold, InheritedVip, Ring, VipOrder, VipReport,
};
use chinthe_election::quorum::{Quorum, VoteIntent};
use chinthe_election::{Election, ElectionAction, ElectionSituation, SavedElection};

/// Whether the packets of a node's clients at a VIP arrive at that node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientPackets {
    /// The node keeps no connections at the VIP.
    Unused,
    /// The node is the only holder, or another node passes the packets on.
    Arrive,
    /// The node's network has failed, or the packets may reach a node that doesn't pass them on.
    Missed,
}

/// The control loop updates each VIP at least this often, even without a new input.
const LONGEST_REST: Duration = Duration::from_secs(1);

/// All state of one VIP on this node: the node's rank, the election, and the handling of the VIP's
/// addresses and connections.
#[derive(Debug, Clone)]
pub struct VipInstance {
    pub(crate) candidate: Candidate,
    pub(crate) election: Election,
    /// The addresses that the VIP's election covers: the configured ones, except those that a
    /// reload has just added. Those are in `addition`.
    addresses: Arc<[IpAddr]>,
    addition: Option<AddedAddresses>,
    ring_view: PacketPassingRingView,
    presence: AddressPresence,
    resets: ConnectionResets,
    /// When and why this node last released the VIP. Cleared when it holds the VIP again.
    released: Option<(Time, Cause)>,
    /// Since when this node has tried to acquire the VIP.
    attempting_since: Option<Time>,
    /// Why this holder keeps the VIP from a node that asks for it.
    hand_over_refusal: Option<HandOverRefusal>,
    /// The hand-over waits for the answers of the quiet members. The core takes this after each call.
    asks_members: bool,
    /// An operator offers the VIP to a machine outside the cluster: this node releases it when
    /// another machine announces the address.
    is_offered: bool,
    /// Set if the holder has to announce the VIP by ARP or ND after the next update. `Some(true)`
    /// restarts even a series of announcements that has just begun.
    announcement: Option<bool>,
    /// When this holder announces the VIP again because a silent member has used its address; see
    /// [`defend_address_against`](Self::defend_address_against).
    defends_at: Option<Time>,
    /// The actions for this VIP that the control loop has yet to carry out. The core takes them
    /// after each call.
    outputs: Vec<Output>,
    /// The message that this node has given the VIP up, set when the guard process has removed the
    /// addresses. The core takes the message, gives it an id, and sends it to the other nodes.
    resignation: Option<Resignation>,
}

/// The state of one VIP that the old daemon passes to the new one in an upgrade, so that the VIP
/// stays where it is.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedVip {
    election: SavedElection,
    addresses: Option<Vec<IpAddr>>,
    candidate: SavedCandidate,
    ring_view: PacketPassingRingView,
    presence: Option<AddressPresence>,
    confirmed_resets: ConnectionsToReset,
    released: Option<(Time, Cause)>,
}

impl SavedVip {
    pub(crate) fn term(&self) -> u32 {
        self.election.term
    }
}

/// The methods that change a VIP's state: its updates, and the handling of the guard's reports.
impl VipInstance {
    /// Creates the state of a VIP that this node doesn't hold yet. Each hold of a VIP has a number,
    /// its term. This node's first one will be above `last_term`.
    fn new(settings: VipSettings, last_term: u32) -> Self {
        Self {
            addresses: settings.addresses.as_slice().into(),
            addition: None,
            candidate: Candidate::new(settings),
            election: Election::starting_after_term(last_term),
            ring_view: PacketPassingRingView::default(),
            presence: AddressPresence::ABSENT,
            resets: ConnectionResets::default(),
            released: None,
            attempting_since: None,
            hand_over_refusal: None,
            asks_members: false,
            is_offered: false,
            announcement: None,
            defends_at: None,
            outputs: Vec::new(),
            resignation: None,
        }
    }

    /// Returns the VIP's state for the new daemon of an upgrade. Call this right after the lease of
    /// the VIP's addresses was renewed.
    fn save(&self, context: &Context<'_>) -> SavedVip {
        SavedVip {
            election: self.election.save(&self.election_situation(context)),
            addresses: Some(self.addresses.to_vec()),
            candidate: self.candidate.save(),
            ring_view: self.ring_view.clone(),
            presence: Some(self.presence.clone()),
            confirmed_resets: self.resets.confirmed,
            released: self.released,
        }
    }

    fn restore(&mut self, saved: SavedVip, now: Time) {
        self.election = Election::restore(&saved.election);
        self.candidate.restore(saved.candidate);
        self.released = saved.released;
        self.ring_view = saved.ring_view;
        self.presence = saved.presence.unwrap_or(AddressPresence::ABSENT);
        self.resets.confirmed = saved.confirmed_resets;
        if let Some(addresses) = saved.addresses {
            self.addresses = addresses.into();
            self.separate_added_addresses(now);
        }
    }

    /// Applies the VIP's settings from a new configuration. Returns whether its addresses have
    /// changed, so that the guard process needs the new ones.
    fn reload(&mut self, settings: VipSettings, now: Time) -> bool {
        let has_changed = settings.addresses != self.settings().addresses;
        // A port that leaves `local_ports` is served only by the holder from now on.
        self.resets.confirmed.other_ports &= settings.local_ports == self.settings().local_ports;
        self.candidate.reload(settings);
        if has_changed {
            self.separate_added_addresses(now);
        }
        has_changed
    }

    /// Splits the configured addresses after a reload: those that the VIP had before stay in its
    /// election, and new ones get an election of their own (R22 of `PROTOCOL.md`). If none stays,
    /// the VIP's election begins anew with all of them.
    fn separate_added_addresses(&mut self, now: Time) {
        let configured = self.settings().addresses.iter();
        let (mut kept, mut added): (Vec<IpAddr>, Vec<IpAddr>) =
            configured.partition(|address| self.addresses.contains(address));
        if kept.is_empty() && !added.is_empty() {
            kept = std::mem::take(&mut added);
            self.election.give_up_addresses_replaced_by_reload(now);
        }
        self.addresses = kept.into();
        self.addition = (!added.is_empty()).then(|| AddedAddresses::new(added.into()));
    }

    /// Lets a holder acquire the addresses that a reload has added, and then makes them part of the
    /// VIP (R22 of `PROTOCOL.md`).
    fn update_added_addresses(&mut self, context: &Context<'_>) {
        let Some(mut addition) = self.addition.take() else {
            return;
        };
        let situation = self.election_situation(context);
        let is_acquired = addition.update(self.is_holding(), &situation, &mut self.outputs);
        // A backup keeps the added addresses apart until all members have its configuration. It
        // acquires a VIP's addresses all together, and one that another node still has in another
        // VIP would block the takeover. With `active = "all"` it can't wait, because it serves
        // clients at all addresses.
        let mut members = context.members.alive_or_suspect(context.now);
        let own_config = context.node.settings.config;
        let is_rolled_out = members.all(|(_, member)| member.advertisement().config == own_config);
        let is_backup =
            self.state() != VipState::Active && !self.election.is_claiming_or_acquiring();
        let may_join = is_rolled_out || self.settings().is_all_active;
        if is_acquired || is_backup && addition.is_idle() && may_join {
            self.addresses = self.settings().addresses.as_slice().into();
        } else {
            self.addition = Some(addition);
        }
    }

    /// Handles a report of the guard process about the addresses that a reload has added to the
    /// VIP.
    fn record_report_on_added_addresses(&mut self, report: VipReport, context: &Context<'_>) {
        let situation = self.election_situation(context);
        if let Some(addition) = &mut self.addition {
            addition.record_guard_report(report, &situation, &mut self.outputs);
        }
    }

    /// Requests the votes that this VIP's elections need, and gives back those that they don't.
    fn update_votes(&mut self, quorum: &mut Quorum, now: Time) {
        let id = self.id();
        let intent = self.election.vote_intent();
        let term = self
            .term()
            .saturating_add((intent == VoteIntent::Acquire).into());
        quorum.set_vote_intent(&self.addresses, intent, (id, term), now);
        if let Some(addition) = &mut self.addition {
            addition.update_votes(id, quorum, now);
        }
    }

    pub(crate) fn election_situation<'a>(&self, context: &Context<'a>) -> ElectionSituation<'a> {
        let Context {
            now,
            me,
            members,
            node,
        } = *context;
        ElectionSituation {
            now,
            vip: self.id(),
            addresses: Arc::clone(&self.addresses),
            me,
            own: self.candidate.election_input(context),
            members,
            quorum: node.quorum.as_ref(),
            timing: node.timing,
            dead_interval: self.settings().dead_interval,
            vips: node.vip_count,
            started_at: node.started_at,
            fence_closes_at: node.fence.closes_at(),
            lost_majority_at: match self.released {
                Some((at, Cause::NoMajority)) => at,
                _ => Time::ZERO,
            },
        }
    }

    /// Returns this node's present results for the VIP's gateway, default routes, ports and
    /// listeners. Empty on a witness, a node that only votes.
    fn measure_indicators(&mut self, context: &Context<'_>) -> Vec<IndicatorSample> {
        // The guard of a witness has no VIPs, so it reports neither their interfaces nor their gateways.
        if context.node.settings.witness {
            return Vec::new();
        }
        let term = self.is_holding().then_some(self.term());
        self.candidate.measure_indicators(term, context)
    }

    /// Makes this VIP's decisions for one round of the control loop: rank, election, hand-over, and
    /// the handling of its connections. `rebalance_target` is the node that should get this VIP, so
    /// that equal nodes hold equally many.
    fn update(&mut self, rebalance_target: Option<MemberId>, context: &Context<'_>) {
        let order = self
            .candidate
            .update(self.state(), self.is_holding(), context);
        self.outputs.extend(order);
        self.run_election_step(context, Election::update);
        self.hand_over_refusal = None;
        if self.is_holding() {
            let held_for = self.election.held_for(context.now);
            match policy::decide_hand_over(
                &self.candidate,
                self.term(),
                held_for,
                rebalance_target,
                context,
            ) {
                Decision::Keep(hand_over_refusal) => self.hand_over_refusal = hand_over_refusal,
                Decision::Ask(hand_over_refusal) => {
                    self.hand_over_refusal = Some(hand_over_refusal);
                    self.asks_members = true;
                }
                Decision::HandOver(successor, cause) => {
                    if let Some(to) = successor {
                        self.candidate.record_hand_over(to, context);
                    }
                    self.run_election_step(context, |election, _| {
                        election.release(successor, cause, context.now);
                    });
                }
            }
        }
        self.update_added_addresses(context);
        self.update_address_state(context);
        let role = self.ring_role(context);
        let holder = self.holder(context);
        self.ring_view.update(
            &self.candidate.settings,
            role,
            holder,
            context,
            &mut self.outputs,
        );
        self.order_connection_resets(context);
        if self.defends_at.take_if(|at| context.now >= *at).is_some() {
            self.request_announcement(false);
        }
        // Announce only after the ring is updated. In a split brain the ring has to include the
        // other holder before the announcement brings its clients here.
        if let Some(restart) = self.announcement.take()
            && self.is_holding()
        {
            self.send_order_to_guard(VipOrder::Announce { restart });
        }
    }

    /// Runs `step` on the VIP's election, and carries out the actions that the election then asks
    /// for.
    pub(crate) fn run_election_step<T>(
        &mut self,
        context: &Context<'_>,
        step: impl FnOnce(&mut Election, &ElectionSituation<'_>) -> T,
    ) -> T {
        let situation = self.election_situation(context);
        let result = step(&mut self.election, &situation);
        for action in self.election.take_actions() {
            match action {
                ElectionAction::Order(order) => self.send_order_to_guard(order),
                ElectionAction::Release { drain } => self.release_addresses(drain, context),
                ElectionAction::Query(to) => self.outputs.push(Output::Send {
                    to,
                    message: Message::Query,
                }),
                ElectionAction::Resign(successor) => {
                    self.resignation = Some(Resignation {
                        id: 0,
                        vip: self.id(),
                        term: self.term(),
                        successor,
                    });
                }
                ElectionAction::AttemptFailed(failure) => {
                    let vip = self.id();
                    self.outputs.push(Output::AttemptFailed { vip, failure });
                }
                ElectionAction::Transition(transition) => {
                    if transition.to == VipState::Active {
                        self.candidate.begin_hold(context);
                        self.resets.record_addresses_were_missing();
                        self.presence = AddressPresence::Holding;
                        self.released = None;
                    } else if transition.from == VipState::Active {
                        self.released = Some((transition.at, transition.cause));
                        if let AddressPresence::Holding = self.presence {
                            self.presence = AddressPresence::Lost;
                        }
                    }
                    self.outputs.push(Output::Transition(transition));
                }
            }
        }
        result
    }

    fn send_order_to_guard(&mut self, order: VipOrder) {
        self.outputs.push(Output::Order(self.id(), order));
    }

    /// Orders the guard process to remove the VIP's addresses from the interface. If connections
    /// may continue here, the addresses are hidden instead: they stay, but without ARP or ND
    /// replies.
    fn release_addresses(&mut self, is_planned: bool, context: &Context<'_>) {
        self.presence =
            self.presence
                .after_release(is_planned, self.presence_inputs(context), context);
        self.send_order_to_guard(VipOrder::Release {
            drain: self.has_addresses_hidden_from_arp(),
        });
    }

    fn presence_inputs(&self, context: &Context<'_>) -> PresenceInputs<'_> {
        let ineligibility = self.candidate.ineligibility;
        let holder = self.holder(context).filter(|id| *id != context.me);
        let members = &context.node.members;
        let of_holder = holder.and_then(|id| members.advertised_vip_entry(id, self.id()));
        PresenceInputs {
            vip: self.settings(),
            ineligibility,
            lacks_network: self.candidate.lacks_network(),
            holder,
            is_holder_new: of_holder
                .is_some_and(|entry| entry.held_for < context.node.timing.hang_timeout),
            may_serve: self.settings().is_all_active
                && ineligibility.is_none()
                && !self.ring_view.is_refused,
            ring_works: self.ring_view.can_pass_packets(),
            awaits_holder: self.ring_view.awaits_holder,
            released: self.released,
        }
    }

    fn update_address_state(&mut self, context: &Context<'_>) {
        let now = context.now;
        let since = self.attempting_since.unwrap_or(now);
        self.attempting_since = self.election.is_claiming_or_acquiring().then_some(since);
        // Wait while the guard has an order for a hold, because a release would cancel that order.
        if self.election.is_acquiring() {
            return;
        }
        let was_hidden = self.has_addresses_hidden_from_arp();
        if self.election.is_claiming_or_acquiring()
            && now.since(since) >= context.node.timing.max_stale_address_time()
        {
            // Hidden addresses delay this node's own takeover: it gets no ICMP reply from them, so
            // it can't tell forged ARP replies from those of a real holder (R16 of `PROTOCOL.md`).
            if was_hidden {
                self.presence = AddressPresence::Lost;
            }
        } else {
            let mut presence = std::mem::replace(&mut self.presence, AddressPresence::ABSENT);
            let mut outputs = Vec::new();
            presence.update(
                &self.resets,
                self.presence_inputs(context),
                context,
                &mut outputs,
            );
            self.presence = presence;
            self.outputs.append(&mut outputs);
        }
        if self.has_addresses_hidden_from_arp() != was_hidden {
            self.send_order_to_guard(VipOrder::Release { drain: !was_hidden });
        }
    }

    fn order_connection_resets(&mut self, context: &Context<'_>) {
        if self.election.is_acquiring() {
            return;
        }
        let cuts =
            self.presence
                .connections_to_end(&self.resets, self.presence_inputs(context), context);
        // A kind of connection that may exist again needs a new reset later. A pause admits none.
        if !matches!(self.presence, AddressPresence::Paused { .. }) {
            self.resets.confirmed = self.resets.confirmed & cuts.programs;
        }
        let counts = self.presence.draining_since().is_some();
        self.resets
            .order_resets_if_due(self.id(), cuts, counts, context.now, &mut self.outputs);
    }

    /// Handles the guard's report that it has added the addresses.
    fn record_new_hold(&mut self, until: Time, context: &Context<'_>) {
        self.run_election_step(context, |election, situation| {
            election.handle_hold_confirmed(until, situation);
        });
    }

    /// Handles the guard's report that it has removed the addresses as ordered.
    fn record_addresses_released(&mut self, context: &Context<'_>) {
        // A release that is reported during an acquisition belongs to an earlier order.
        if !self.election.is_acquiring() {
            self.record_hold_lost(Cause::GuardLost, context);
        }
    }

    /// Handles the guard's report that the VIP's addresses are no longer on the interface, or that
    /// it could not add them.
    fn record_hold_lost(&mut self, cause: Cause, context: &Context<'_>) {
        self.candidate.record_lost_addresses(cause, context.now);
        // Update the eligibility first. The cause of the loss, such as a link that went down, may
        // have been reported since the last decision.
        self.candidate.update_eligibility(false, context);
        self.run_election_step(context, |election, situation| {
            election.handle_hold_ended(cause, situation);
        });
    }

    /// Handles the guard's report that it has sent the ARP or ND probe for the VIP that was ordered
    /// at `requested_at`. `senders` are other machines that have just probed the address
    /// themselves.
    fn record_probe_sent(&mut self, requested_at: Time, senders: &[Mac], context: &Context<'_>) {
        self.run_election_step(context, |election, situation| {
            election.handle_probe_confirmed(requested_at, situation);
        });
        for mac in senders {
            if self.run_election_step(context, |election, situation| {
                election.handle_foreign_probe(*mac, situation)
            }) {
                return self.outputs.push(Output::Conflict {
                    vip: self.id(),
                    by: Claimant::Address(*mac),
                });
            }
        }
    }

    /// Handles the guard's report that the machine `mac` has answered a probe for the VIP's
    /// address, or has announced the address. `by_ip` is true if the address has also answered an
    /// ICMP echo request, so that the packet isn't forged.
    fn record_address_in_use(&mut self, mac: Mac, by_ip: bool, context: &Context<'_>) {
        self.run_election_step(context, |election, situation| {
            election.handle_probe_reply(mac, by_ip, situation);
        });
        if self.is_holding() && self.is_offered {
            self.run_election_step(context, |election, _| {
                election.release(None, Cause::Moved, context.now);
            });
        } else if self.is_holding()
            || self.election.is_claiming_or_acquiring()
                && !context.members.is_member_mac(self.id(), mac)
        {
            self.outputs.push(Output::Conflict {
                vip: self.id(),
                by: Claimant::Address(mac),
            });
            self.defend_address_against(mac, context);
        }
    }

    /// Announces the VIP by ARP or ND, because the machine `mac` uses its address.
    ///
    /// When a split brain ends, the ARP packet of the other holder can arrive before its
    /// advertisement. This node doesn't pass packets on to that one yet, so its clients would come
    /// here and get a reset. Therefore a silent member first gets the time for an advertisement.
    fn defend_address_against(&mut self, mac: Mac, context: &Context<'_>) {
        let Context {
            now, members, node, ..
        } = *context;
        if members.is_member_mac(self.id(), mac)
            && !members.is_responsive_member_mac(self.id(), mac, now)
        {
            self.defends_at
                .get_or_insert(now + silence_until_suspect(node.timing.interval));
        } else {
            self.request_announcement(false);
        }
    }

    /// Requests an ARP or ND announcement of the VIP, because clients may have learned another
    /// machine's MAC address. It is sent if this node holds the VIP after the next update.
    /// `restart` restarts even a series of announcements that has just begun.
    pub(crate) fn request_announcement(&mut self, restart: bool) {
        *self.announcement.get_or_insert(restart) |= restart;
    }

    /// Handles the guard's report that the kernel refuses to hide the VIP's addresses, which is to
    /// keep them without answering ARP or ND. The node then gives the addresses up.
    fn record_arp_hiding_refused(&mut self, context: &Context<'_>) {
        if self.has_addresses_hidden_from_arp() {
            self.presence = AddressPresence::after_arp_hiding_refused(context.now);
        }
    }
}

/// The methods that read a VIP's state, for the control loop and the status.
impl VipInstance {
    pub(crate) fn settings(&self) -> &VipSettings {
        &self.candidate.settings
    }

    /// The VIP's id, which is the same on every node.
    pub fn id(&self) -> VipId {
        self.settings().id
    }

    /// The VIP's configured name, by which operators' commands refer to it.
    pub fn name(&self) -> &str {
        &self.settings().name
    }

    /// The addresses that this node has while it holds the VIP. They exclude those that a reload
    /// has added and that are still acquired separately.
    pub fn addresses(&self) -> &[IpAddr] {
        &self.addresses
    }

    /// The addresses that a reload has added to the VIP, and that are still acquired separately
    /// from its other addresses.
    pub fn added_addresses(&self) -> &[IpAddr] {
        self.addition
            .as_ref()
            .map_or(&[], |addition| &addition.addresses)
    }

    /// Whether no order to add or remove addresses waits for the guard's confirmation.
    pub(crate) fn has_no_pending_guard_order(&self) -> bool {
        let mut additions = self.addition.iter();
        self.election.has_no_pending_order()
            && additions.all(|addition| addition.election.has_no_pending_order())
    }

    /// Why this node is no candidate for the VIP; `None` if it is one.
    pub fn ineligibility(&self) -> Option<Cause> {
        self.candidate.ineligibility
    }

    /// Whether this node would take the VIP over, but another machine still answers for the address.
    pub fn is_address_answered_by_other_host(&self) -> bool {
        self.election.is_address_answered_by_other_host()
    }

    /// What a new guard takes over of this VIP. `fence_closes_at` is the node's.
    pub(crate) fn inheritance(&self, fence_closes_at: Time, now: Time) -> InheritedVip {
        let until = self.hold_expires_at().filter(|until| now < *until);
        InheritedVip {
            hold: until.map(|until| InheritedHold {
                until,
                fence_closes_at,
                term: self.term(),
            }),
            is_hidden: self.has_addresses_hidden_from_arp(),
            ring: self.ring_view.ring,
            peer: self.ring_view.peer,
            routed_until: self.ring_view.routed_until,
        }
    }

    /// Whether `notify` commands run after the VIP's transitions.
    pub fn has_notify(&self) -> bool {
        self.settings().has_notify
    }

    /// The state of the VIP's interface.
    pub fn link(&self) -> LinkState {
        self.candidate.link.unwrap_or_default()
    }

    /// The VIP's state on this node, as VRRP (RFC 9568) names it: Initialize, Backup or Active.
    pub fn state(&self) -> VipState {
        self.election.vrrp_state()
    }

    /// This node's effective priority for the VIP, and whether its tracked services and checks let
    /// it hold the VIP.
    pub fn candidacy(&self) -> Candidacy {
        self.candidate.candidacy
    }

    /// The VIP's term, a number that grows with each new hold: that of this node's hold, or else
    /// the highest that any node has advertised.
    pub fn term(&self) -> u32 {
        self.election.term()
    }

    /// When the guard process removes the VIP's addresses unless the daemon renews their lease.
    /// `None` if this node doesn't hold the VIP, or is releasing it.
    pub fn hold_expires_at(&self) -> Option<Time> {
        self.election.hold_start_and_end().map(|(_, until)| until)
    }

    /// Whether this node holds the VIP and isn't releasing it.
    pub(crate) fn is_holding(&self) -> bool {
        self.election.hold_start_and_end().is_some()
    }

    /// The VIP's holder, if one is known that may be alive. That can be this node.
    pub(crate) fn holder(&self, context: &Context<'_>) -> Option<MemberId> {
        self.election
            .holder(self.id(), context.me, context.members, context.now)
    }

    /// Whether the kernel has the VIP's addresses but answers no ARP or ND for them. That lets a
    /// node serve connections without being the holder.
    pub fn has_addresses_hidden_from_arp(&self) -> bool {
        self.presence.is_hidden_from_arp()
    }

    /// Whether the packets of this node's clients at the VIP arrive here.
    pub(crate) fn client_packets(&self, context: &Context<'_>) -> ClientPackets {
        let ring = self.ring_view.ring;
        let arrive = match self.presence {
            AddressPresence::Absent { .. } | AddressPresence::Resetting { .. } => {
                return ClientPackets::Unused;
            }
            AddressPresence::Lost | AddressPresence::Paused { .. } => false,
            AddressPresence::Holding => {
                let mut holders = context.members.holders(self.id());
                !holders.any(|other| other.member.is_alive(context.now))
            }
            AddressPresence::Serving { .. } | AddressPresence::Draining(_) => ring.next.is_some(),
        };
        if arrive && self.link() == LinkState::Up && !self.candidate.lacks_network() {
            ClientPackets::Arrive
        } else {
            ClientPackets::Missed
        }
    }

    /// The open connections through this node, by the latest count, while the VIP drains here after
    /// a move.
    pub fn draining_connections(&self) -> Option<u64> {
        let drains = matches!(
            self.presence,
            AddressPresence::Paused { .. } | AddressPresence::Draining(_)
        );
        if drains {
            self.resets.connections
        } else {
            None
        }
    }

    /// This node's place in the ring, the chain of the nodes that have connections of the VIP:
    /// above all, the node to which it passes the packets of unknown connections.
    pub fn place_in_packet_passing_ring(&self) -> Ring {
        self.ring_view.ring
    }

    /// How the guard process spreads the VIP's new connections over the nodes, with
    /// `active = "all"`.
    pub fn connection_shares(&self) -> &ConnectionShares {
        &self.ring_view.shares
    }

    /// The nodes that get new connections, this one included. Empty without `active = "all"`.
    pub fn serving_nodes(&self) -> &[MemberId] {
        &self.ring_view.serving
    }

    /// Whether the test packets fail to arrive from the node that would pass the VIP's packets on
    /// to this one.
    fn misses_test_packets_from_peer(&self) -> bool {
        self.ring_view.peer.is_some() && self.ring_view.is_reached == Some(false)
    }

    /// Whether this node gets no clients despite `active = "all"`, because the test packets that
    /// the holder passes on to it don't arrive.
    pub fn misses_active_active_packets(&self) -> bool {
        self.settings().is_all_active && self.misses_test_packets_from_peer()
    }

    /// This node's MTU in bytes, if test packets of that size don't arrive from the node that
    /// passes the VIP's packets on, while smaller ones do.
    pub fn mtu_at_which_test_packets_fail(&self) -> Option<u16> {
        if self.misses_test_packets_from_peer() {
            self.ring_view.blocked_mtu
        } else {
            None
        }
    }

    /// Whether a planned move from this node would reset connections that should continue, because
    /// the nodes can't pass the VIP's packets on to each other.
    pub fn cannot_drain(&self) -> bool {
        let vip = self.settings();
        vip.drains_after_move()
            && (self.ring_view.is_refused
                || !vip.is_all_active && self.misses_test_packets_from_peer())
    }

    /// The VIP's checks and other measurements that are confirmed to fail on this node and to pass
    /// on another eligible one.
    pub fn failures_that_peers_lack(&self) -> &[Indicator] {
        &self.candidate.disadvantage.indicators
    }

    fn ring_role(&self, context: &Context<'_>) -> RingRole {
        RingRole {
            mac: self.candidate.mac,
            holds: self.holds_or_acquires(),
            held_since: self.election.hold_start_and_end().map(|(since, _)| since),
            is_hidden: self.has_addresses_hidden_from_arp(),
            is_worse: self.candidate.disadvantage.has_more_faults,
            may_be_worse: self.candidate.disadvantage.may_have_more_faults
                || context.node.paths.abilities.awaits_check,
            is_candidate: self.candidate.ineligibility.is_none(),
            failed_checks: self.candidate.count_failed_checks(context),
            is_full: self.has_no_room_for_clients(context),
        }
    }

    /// Whether this node has no room for further clients of the VIP.
    fn has_no_room_for_clients(&self, context: &Context<'_>) -> bool {
        context.node.paths.host.full_vips.contains(&self.id())
    }

    /// Whether new clients of the VIP reach this node: it has a share of them with
    /// `active = "all"`, or it is the holder and no node has a share.
    pub fn gets_clients(&self) -> bool {
        let is_only_holder = self.state() == VipState::Active && self.serving_nodes().is_empty();
        self.ring_view.serves || is_only_holder
    }

    pub(crate) fn holds_or_acquires(&self) -> bool {
        self.state() == VipState::Active || self.election.is_acquiring()
    }

    pub(crate) fn is_in_packet_passing_ring(&self) -> bool {
        self.presence.is_in_packet_passing_ring()
            || self.settings().is_all_active && self.holds_or_acquires()
    }

    /// Whether this backup's ports failed the path checks when it last held the VIP, and nothing
    /// has shown a repair since. `POLICY.md` calls such a node *marked*. False while it holds the
    /// VIP.
    pub fn has_failed_in_last_hold(&self) -> bool {
        self.state() != VipState::Active && self.candidate.path.has_ports_that_failed_as_holder()
    }

    /// The addresses of `local_ports` at which no program listened when this backup last held the
    /// VIP, and still none does. Empty with `notify`, which may stop the program of a backup.
    pub fn listeners_missing_since_last_hold(&self) -> Vec<SocketAddr> {
        if self.has_notify() || !self.has_failed_in_last_hold() {
            return Vec::new();
        }
        self.candidate
            .path
            .failed_ports_without_listener(&self.candidate.indicators)
    }

    /// Whether this node is in hold-down: it isn't eligible for a while, because it could not keep
    /// the addresses.
    pub fn is_held_down(&self, now: Time) -> bool {
        self.candidate.active_hold_down(now).is_some()
    }

    /// Whether this node may advertise less often, because no other node waits for it: it neither
    /// holds nor claims the VIP. A node that serves with `active = "all"` isn't passive, because
    /// the others have to notice its death soon.
    pub(crate) fn may_advertise_less_often(&self) -> bool {
        self.state() != VipState::Active
            && !self.election.is_claiming_or_acquiring()
            && !(self.settings().is_all_active && self.has_addresses_hidden_from_arp())
    }

    /// Whether this node has neither the VIP nor connections of it, and receives its holder.
    pub(crate) fn is_idle_backup(&self, context: &Context<'_>) -> bool {
        self.may_advertise_less_often()
            && matches!(self.presence, AddressPresence::Absent { .. })
            && chinthe_election::best_living_holder(context.members, self.id(), context.now)
                .is_some()
    }

    /// This VIP's entry in this node's advertisement.
    pub(crate) fn advertisement(&self, context: &Context<'_>) -> VipAdvertisement {
        let own = &self.candidate;
        let rank = self.candidate.rank(context);
        let holder = chinthe_election::best_living_holder(context.members, self.id(), context.now);
        let reported_holder = holder.map(|holder| Holder {
            member: holder.id,
            term: holder.vip.term,
        });
        let path = own.path.own_check_result_for(reported_holder);
        VipAdvertisement {
            vip: self.id(),
            state: self.election.advertised_state(context.now),
            claims: self.election.advertises_claim(),
            term: self.term(),
            held_for: self.election.held_for(context.now),
            reported_holder,
            mac: own.mac,
            pinned: rank.is_pinned,
            fitness: own.fitness,
            effective_priority: rank.effective_priority,
            position: rank.position,
            starting: context.node.readiness.is_starting_or_isolated(context.now),
            neighbour: own.neighbours.neighbour,
            path: path.map_or(Verdict::Unknown, |result| result.verdict),
            path_may_serve: path.is_some_and(|result| result.may_serve),
            has_answered: own.path.has_answered,
            is_marked: own.path.has_ports_that_failed_as_holder(),
            is_full: self.has_no_room_for_clients(context),
            in_ring: self.is_in_packet_passing_ring(),
            draining_connections: self
                .draining_connections()
                .map(|count| u32::try_from(count).unwrap_or(u32::MAX)),
            serves: self.ring_view.serves,
            failed_checks: own.count_failed_checks(context),
            address_answered: self.election.is_address_answered_by_other_host(),
            ineligibility: own.ineligibility,
            hand_over_refusal: self.hand_over_refusal,
        }
    }

    /// The parts of an advertisement that the other nodes have to receive at once when they change.
    fn urgent_advertisement_fields(&self) -> impl PartialEq + use<> {
        let Self {
            candidate,
            election,
            ..
        } = self;
        (
            (
                self.state(),
                election.advertises_claim(),
                election.claimed_at(),
                election.is_address_answered_by_other_host(),
            ),
            (
                candidate.candidacy,
                candidate.fitness,
                self.hand_over_refusal
                    .map(|hand_over_refusal| hand_over_refusal.reason),
            ),
            (
                self.is_in_packet_passing_ring(),
                self.ring_view.serves,
                self.draining_connections().is_some(),
            ),
            (
                candidate.neighbours.neighbour.is_some(),
                candidate.path.has_ports_that_failed_as_holder(),
                candidate.disadvantage.indicators.len(),
            ),
        )
    }

    /// Until when the control loop may skip [`update`](Self::update), unless an input arrives or
    /// the VIP's deadline passes. That is the present time if the VIP's state isn't stable.
    fn may_skip_updates_until(&self, context: &Context<'_>) -> Time {
        let is_stable = self.election.is_stable(&self.election_situation(context))
            && self.candidate.is_stable(context)
            && self.hand_over_refusal.is_none()
            && (self.addition.is_none() || !self.is_holding())
            && self.presence.draining_since().is_none()
            && !self.resets.has_unconfirmed_reset()
            && !self.place_in_packet_passing_ring().is_in_doubt;
        if !is_stable {
            context.now
        } else if self.settings().is_all_active || self.settings().is_routed {
            // Such a VIP is decided at each interval, which renews its route.
            context.now + context.node.timing.interval.min(LONGEST_SLEEP) / 2
        } else {
            context.now + LONGEST_REST
        }
    }

    /// When [`VipInstance::update`] is due even if nothing happens.
    fn deadline(&self, context: &Context<'_>) -> Option<Time> {
        [
            self.election.deadline(),
            self.addition
                .as_ref()
                .and_then(|addition| addition.election.deadline()),
            self.candidate.deadline(context),
            self.ring_view.deadline,
            self.defends_at,
        ]
        .into_iter()
        .flatten()
        .min()
    }
}
