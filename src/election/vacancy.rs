//! A VIP without a holder: when this node may claim it, and the address conflict detection
//! (RFC 5227) before the order.
//!
//! The cost does not grow with the number of nodes, because only the node that claims sends probes.
//! Most of them go to the MAC address of the silent holder. Only the last ones are broadcasts: they
//! find a machine that this node doesn't know of, and switches limit their rate.

use std::time::Duration;

use crate::guard::ProbeTarget;
use crate::situation::ElectionSituation;
use chinthe_model::timing::{self, PROBE_INTERVAL_AFTER_REPLY, Timing};
use chinthe_model::{
    ADDRESS_OWNER, Cause, Mac, MemberId, ProbeMethod, TakeoverPhases, Time, VipState,
};

/// The number of unanswered ARP or ND probes that every takeover of a VIP needs, even after a
/// resignation (R4 of `PROTOCOL.md`). The guard sends the third one after it has read the replies
/// to the other two.
const LAST_PROBES: u32 = 3;
/// The number of unanswered probes before a takeover from a silent holder. With that many, it is
/// unlikely that all probes to a working holder are lost.
const PROBES: u32 = 11;
/// The measured packet loss, in per mille, for which a takeover needs one more unanswered probe. At
/// 20 % loss, the 21 probes to a working holder all fail in one of 10^9 cases.
const LOSS_PER_PROBE: u32 = 20;

/// This node's record of a VIP without a holder. It lasts from the loss of the holder until this
/// node orders a hold, or another node claims the VIP.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VipVacancy {
    /// Why the VIP has no holder. `Vacant` if no last holder is known.
    pub cause: Cause,
    last_holder: Option<MemberId>,
    successor: Option<MemberId>,
    began_at: Time,
    /// How long the last holder had been silent when the vacancy began.
    silent_for: Duration,
    /// When the best candidate may claim the vacant VIP. The others follow in later time slots, in
    /// the order of their ranks.
    slots_from: Time,
    probes_left: u32,
    /// The MAC address of the machine whose ARP or ND reply has last restarted the count of
    /// unanswered probes.
    responder: Option<Mac>,
    /// Another machine has answered for the address since the guard confirmed the last probe.
    has_new_reply: bool,
    /// Since when only ARP or ND packets, which can be forged, have shown the address to be in use.
    /// An ICMP echo reply restarts this time. After one address lifetime, such packets stop
    /// delaying the takeover.
    unproven_since: Option<Time>,
}

impl VipVacancy {
    /// Creates the record for a VIP that no node advertises as its holder, without a resignation.
    /// `last_holder` is the holder that this node has last seen.
    pub(crate) fn after_silence(
        last_holder: Option<MemberId>,
        situation: &ElectionSituation<'_>,
    ) -> Self {
        let silent = situation
            .members
            .holders(situation.vip)
            .find(|other| Some(other.id) == last_holder);
        Self {
            cause: silent.map_or(Cause::Vacant, |_| Cause::HolderSilent),
            last_holder: silent.map(|other| other.id),
            successor: None,
            began_at: situation.now,
            silent_for: silent.map_or(Duration::ZERO, |other| {
                situation.now.since(other.member.last_seen_at())
            }),
            slots_from: situation.now,
            probes_left: required_probe_count(situation),
            responder: None,
            has_new_reply: false,
            unproven_since: None,
        }
    }

    pub(crate) fn after_resignation(
        member: MemberId,
        successor: Option<MemberId>,
        situation: &ElectionSituation<'_>,
    ) -> Self {
        let mut vacancy = Self {
            cause: Cause::Resignation,
            last_holder: Some(member),
            successor,
            ..Self::after_silence(None, situation)
        };
        if vacancy.count_nodes_ahead(situation) == 0 {
            vacancy.probes_left = LAST_PROBES;
        }
        vacancy
    }

    /// Treats the machine outside the cluster that has the address as a holder that has resigned,
    /// and has named this node as its successor.
    pub(crate) fn adopt_from_foreign_machine(&mut self, me: MemberId) {
        self.cause = Cause::Moved;
        self.successor = Some(me);
        self.probes_left = LAST_PROBES;
    }

    fn follows_resignation(&self) -> bool {
        matches!(self.cause, Cause::Resignation | Cause::Moved)
    }

    /// Whether the last holder has named `node` as its successor.
    pub(crate) fn has_successor(&self, node: MemberId) -> bool {
        self.successor == Some(node)
    }

    /// The number of nodes that may claim the vacant VIP before this one: the named successor, and
    /// the candidates of higher rank.
    fn count_nodes_ahead(&self, situation: &ElectionSituation<'_>) -> u32 {
        if self.has_successor(situation.me) {
            return 0;
        }
        situation.count_better_candidates(self.successor)
            + u32::from(self.awaits_successor(situation))
    }

    /// Whether this node leaves the VIP to another node that the last holder has named as its
    /// successor. It doesn't if that node advertises that it isn't eligible, unless the last holder
    /// has named itself.
    fn awaits_successor(&self, situation: &ElectionSituation<'_>) -> bool {
        self.successor
            .filter(|id| *id != situation.me)
            .is_some_and(|id| {
                // The last advertisement of a silent member may be older than what the holder knew.
                let member = situation.members.get(id);
                let received = member.filter(|member| situation.now < member.suspect_at());
                let state = received
                    .and_then(|member| Some(member.advertised_vip_entry(situation.vip)?.state));
                state != Some(VipState::Initialize) || self.last_holder == Some(id)
            })
    }

    /// Restarts the sequence of time slots in which the candidates may claim the VIP, because this
    /// node can't claim now. When it can again, it first leaves the better candidates their turns.
    pub(crate) fn restart_claim_slots(&mut self, now: Time) {
        self.slots_from = self.slots_from.max(now);
    }

    /// The earliest time at which this node may claim the VIP. Before it, another node could have
    /// the address, or an order to add it, without the probes noticing (R3 and R18 of
    /// `PROTOCOL.md`). `knows_holder` is true if this daemon has seen a holder at some time.
    pub(crate) fn earliest_claim_time(
        &self,
        knows_holder: bool,
        situation: &ElectionSituation<'_>,
    ) -> Time {
        // A new daemon has missed earlier claims, so it waits after its start. Having seen a holder
        // isn't enough to skip that wait: the holder may have paused since its advertisement, and a
        // node that this daemon doesn't know yet may have claimed the VIP.
        let knows_all = knows_holder && !situation.members.has_unseen_node(situation.me);
        let started_at = (!knows_all).then_some(situation.started_at);
        let ends = match situation.own.probe_method {
            ProbeMethod::Arp => {
                started_at.map(|at| at + timing::wait_time_for_peer_claim(situation.vips))
            }
            ProbeMethod::Timeout => {
                let silent_since =
                    started_at.max((!self.follows_resignation()).then_some(self.began_at));
                // Wait out the stale time of a silent member that held the VIP, or whose claim has
                // expired. While a claim is valid, R6 of `PROTOCOL.md` applies instead.
                let claims_expired = situation.claimed_by_members_until(|_| true).is_none();
                let members = situation.members.advertising_vip(situation.vip);
                let members = members.filter(|other| {
                    other.vip.claims && claims_expired || other.vip.state == VipState::Active
                });
                let ends = members.map(|other| {
                    let theirs = Timing {
                        hang_timeout: other.member.advertisement().hang_timeout,
                        ..situation.timing
                    };
                    other.member.advertised_at() + theirs.max_stale_address_time()
                });
                ends.chain(silent_since.map(|at| at + situation.timing.max_stale_address_time()))
                    .max()
            }
        };
        ends.unwrap_or(Time::ZERO)
    }

    /// When this node may claim the vacant VIP (R2 of `PROTOCOL.md`). Candidates claim in slots, by
    /// their rank. Each slot has twice as many candidates as the one before, so many dead ones cost
    /// few slots. Within a slot they begin in their order.
    pub(crate) fn own_claim_slot_begins_at(
        &self,
        free_at: Time,
        situation: &ElectionSituation<'_>,
    ) -> Time {
        let for_successor = if self.awaits_successor(situation) {
            situation.claim_duration() / 2
        } else {
            Duration::ZERO
        };
        let number = self.count_nodes_ahead(situation) + 1;
        let slot = timing::election_slot_time(situation.vips);
        let slots_before = number.ilog2();
        let in_slot = 1 << number.ilog2();
        self.slots_from.max(free_at)
            + for_successor
            + slot * slots_before
            + slot * (number - in_slot) / in_slot
    }

    pub(crate) fn needs_only_last_probes(&self) -> bool {
        self.probes_left <= LAST_PROBES
    }

    pub(crate) fn repeat_last_probes(&mut self) {
        self.probes_left = self.probes_left.max(LAST_PROBES);
    }

    pub(crate) fn has_completed_probes(&self) -> bool {
        self.probes_left == 0
    }

    /// Whether another machine has answered a probe, and too few probes have stayed unanswered
    /// since to assume that it has stopped.
    pub(crate) fn is_address_answered_by_other_host(&self) -> bool {
        self.responder.is_some() && !self.needs_only_last_probes()
    }

    /// The silent holder to ask for an advertisement along with the next probe. `None` after a
    /// resignation, and while its kernel answers: then its daemon hangs, and queries would only
    /// fill its socket.
    pub(crate) fn silent_holder_to_query(&self) -> Option<MemberId> {
        if self.follows_resignation() || self.has_new_reply {
            None
        } else {
            self.last_holder
        }
    }

    /// The destination of the next ARP or ND probe: the machine that has last answered, or else the
    /// silent holder. The last three probes are broadcasts.
    pub(crate) fn next_probe_target(&self, situation: &ElectionSituation<'_>) -> ProbeTarget {
        let mac = self.responder.or_else(|| {
            if self.follows_resignation() {
                None
            } else {
                self.mac_of_last_holder(situation)
            }
        });
        ProbeTarget {
            mac,
            is_broadcast: mac.is_none() || self.needs_only_last_probes(),
        }
    }

    /// The last holder's MAC address. `None` if no holder is known, or if it has been silent for so
    /// long that it is no member any more.
    fn mac_of_last_holder(&self, situation: &ElectionSituation<'_>) -> Option<Mac> {
        Some(
            situation
                .members
                .advertised_vip_entry(self.last_holder?, situation.vip)?
                .mac,
        )
    }

    /// Counts an ARP or ND probe as sent, so that one fewer is needed before the takeover. Returns
    /// when the next one is due.
    pub(crate) fn record_sent_probe(&mut self, situation: &ElectionSituation<'_>) -> Time {
        self.probes_left = self.probes_left.saturating_sub(1);
        let is_answered = std::mem::take(&mut self.has_new_reply);
        situation.now
            + if is_answered {
                PROBE_INTERVAL_AFTER_REPLY
            } else {
                situation.timing.probe_interval()
            }
    }

    /// Handles an ARP or ND reply for the address. It restarts the count of unanswered probes,
    /// unless it may be forged or says nothing about the VIP's holder (R16 of `PROTOCOL.md`).
    pub(crate) fn record_reply(
        &mut self,
        mac: Mac,
        by_ip: bool,
        situation: &ElectionSituation<'_>,
    ) {
        let sender = situation
            .members
            .advertising_vip(situation.vip)
            .find(|other| other.vip.mac == mac);
        let counts = match sender {
            None => !self.follows_resignation() && self.mac_of_last_holder(situation).is_none(),
            Some(other) if other.vip.claims || other.vip.state == VipState::Active => true,
            // After a resignation, ignore the node that has resigned, and an address owner, which
            // always answers for its own address.
            Some(other) => {
                !self.follows_resignation()
                    || Some(other.id) != self.last_holder
                        && other.vip.effective_priority != ADDRESS_OWNER
            }
        };
        if counts && self.restart_probe_count(by_ip, situation) {
            self.responder = Some(mac);
            self.has_new_reply = true;
        }
    }

    /// Handles another machine's probe for the address. The lower MAC address goes first, so a
    /// probe from one restarts this node's count (R17 of `PROTOCOL.md`). Returns whether it has.
    /// The rule isn't needed with a majority, or between members that exchange claims.
    pub(crate) fn record_foreign_probe(
        &mut self,
        mac: Mac,
        situation: &ElectionSituation<'_>,
    ) -> bool {
        mac < situation.own.mac
            && !self.follows_resignation()
            && situation.quorum.is_none()
            && !situation
                .members
                .is_responsive_member_mac(situation.vip, mac, situation.now)
            && self.restart_probe_count(false, situation)
    }

    /// Restarts the count of unanswered probes after another machine's ARP or ND packet, and
    /// returns whether it has. A dead node's kernel answers only until the address's lifetime ends.
    /// A machine that answers for longer may be forging, so it counts only if it answers ICMP, too
    /// (`by_ip`).
    fn restart_probe_count(&mut self, by_ip: bool, situation: &ElectionSituation<'_>) -> bool {
        let since = if by_ip {
            situation.now
        } else {
            self.unproven_since.unwrap_or(situation.now)
        };
        self.unproven_since = Some(since);
        let counts = situation.now.since(since) < situation.timing.max_address_lifetime();
        if counts {
            self.probes_left = required_probe_count(situation);
        }
        counts
    }

    pub(crate) fn failover_phases(&self, ordered_at: Time, now: Time) -> TakeoverPhases {
        TakeoverPhases {
            detect: self.silent_for,
            elect: ordered_at.since(self.began_at),
            assign: now.since(ordered_at),
        }
    }
}

fn required_probe_count(situation: &ElectionSituation<'_>) -> u32 {
    PROBES + situation.members.packet_loss(situation.now) / LOSS_PER_PROBE
}
