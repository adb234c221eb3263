//! The addresses that a reload adds to a VIP (R22 of `PROTOCOL.md`).
//!
//! Another node may still have them under another VIP. So the holder acquires them in an election
//! of their own, with probes and votes, while it keeps the VIP's other addresses. The guard gets
//! them as a further VIP.
//!
//! ```text
//!   reload ──> separate ── this node holds the VIP and has acquired them ──> part of the VIP
//!                  └────── this node is a backup, and all members have its file ──────┘
//! ```

use std::net::IpAddr;
use std::sync::Arc;

use crate::model::{Cause, Time, VipId, VipState};
use crate::output::Output;
use chinthe_election::guard::{VipOrder, VipReport};
use chinthe_election::quorum::{NO_TERM, Quorum, VoteIntent};
use chinthe_election::{Election, ElectionAction, ElectionSituation};

/// The addresses that a reload has added to a VIP, with an election of their own, until they become
/// part of the VIP.
#[derive(Debug, Clone)]
pub(crate) struct AddedAddresses {
    pub(super) addresses: Arc<[IpAddr]>,
    pub(crate) election: Election,
    /// Why this node can't configure the addresses that the reload has added; `None` if it can.
    ineligibility: Option<Cause>,
    /// The guard process has removed the added addresses, and this node has yet to return the
    /// majority's votes for them.
    has_released: bool,
}

impl AddedAddresses {
    pub(super) fn new(addresses: Arc<[IpAddr]>) -> Self {
        Self {
            addresses,
            election: Election::default(),
            ineligibility: None,
            has_released: false,
        }
    }

    /// Updates the separate election for the addresses that a reload has added to a VIP. `of_vip`
    /// is the input of the VIP's own election. Returns whether this holder has acquired the
    /// addresses, so that they can become part of the VIP.
    pub(super) fn update(
        &mut self,
        holds_vip: bool,
        of_vip: &ElectionSituation<'_>,
        outputs: &mut Vec<Output>,
    ) -> bool {
        let mut situation = self.election_situation(of_vip);
        situation.own.ineligibility = self
            .ineligibility
            .or((!holds_vip).then_some(Cause::Ineligible));
        self.election.update(&situation);
        if !holds_vip && self.election.hold_start_and_end().is_some() {
            self.election.release(None, Cause::Ineligible, of_vip.now);
        }
        self.carry_out_election_actions(situation.vip, outputs);
        // The VIP's hold and fence last as long as the grants for its other addresses. So the added
        // ones may join only when their grants last as long (R13 of `PROTOCOL.md`).
        self.election.hold_start_and_end().is_some()
            && situation.majority_granted_until() >= of_vip.majority_granted_until()
    }

    /// Passes a report of the guard process about the addresses that a reload has added, such as
    /// the result of a probe, to their election.
    pub(super) fn record_guard_report(
        &mut self,
        report: VipReport,
        of_vip: &ElectionSituation<'_>,
        outputs: &mut Vec<Output>,
    ) {
        let situation = self.election_situation(of_vip);
        let election = &mut self.election;
        match report {
            VipReport::Link { state, .. } => self.ineligibility = state.ineligibility_cause(),
            VipReport::Probed {
                requested_at,
                competitors,
            } => {
                election.handle_probe_confirmed(requested_at, &situation);
                for mac in competitors {
                    election.handle_foreign_probe(mac, &situation);
                }
            }
            VipReport::Answered { mac, by_ip } => {
                election.handle_probe_reply(mac, by_ip, &situation);
            }
            VipReport::Held { until, term } if term == election.term() => {
                election.handle_hold_confirmed(until, &situation);
            }
            // A release that is reported during an acquisition belongs to an earlier order.
            VipReport::Released if election.is_acquiring() => {}
            VipReport::Released | VipReport::Expired | VipReport::Removed => {
                election.handle_hold_ended(Cause::GuardLost, &situation);
            }
            VipReport::Refused => {
                // Stay ineligible until the state of the interface is reported again. The next
                // guard does that at its start, so the attempt is repeated then.
                self.ineligibility = Some(Cause::AddressRefused);
                election.handle_hold_ended(Cause::AddressRefused, &situation);
            }
            _ => {}
        }
        self.carry_out_election_actions(situation.vip, outputs);
    }

    /// Requests the other nodes' votes for the addresses that a reload has added, or gives the
    /// votes back when this node has released the addresses.
    pub(super) fn update_votes(&mut self, vip: VipId, quorum: &mut Quorum, now: Time) {
        if std::mem::take(&mut self.has_released) {
            self.addresses
                .iter()
                .for_each(|address| quorum.give_back_votes(*address));
        }
        quorum.set_vote_intent(
            &self.addresses,
            self.election.vote_intent(),
            (vip, NO_TERM),
            now,
        );
    }

    /// Whether this node neither has nor tries to acquire the addresses that a reload has added:
    /// the guard process has no order for them, and no votes are requested.
    pub(super) fn is_idle(&self) -> bool {
        self.election.vrrp_state() != VipState::Active
            && self.election.vote_intent() == VoteIntent::None
    }

    /// The input for the election of the addresses that a reload has added. It is a copy of the
    /// VIP's own input, with these addresses and a second id. No member advertises that id, so only
    /// probes and votes decide this election.
    fn election_situation<'a>(&self, of_vip: &ElectionSituation<'a>) -> ElectionSituation<'a> {
        ElectionSituation {
            vip: of_vip.vip.id_for_added_addresses(),
            addresses: Arc::clone(&self.addresses),
            ..of_vip.clone()
        }
    }

    fn carry_out_election_actions(&mut self, id: VipId, outputs: &mut Vec<Output>) {
        for action in self.election.take_actions() {
            match action {
                ElectionAction::Order(order) => outputs.push(Output::Order(id, order)),
                ElectionAction::Release { .. } => {
                    outputs.push(Output::Order(id, VipOrder::Release { drain: false }));
                }
                ElectionAction::Resign(_) => self.has_released = true,
                ElectionAction::Query(_)
                | ElectionAction::Transition(_)
                | ElectionAction::AttemptFailed(_) => {}
            }
        }
    }
}
