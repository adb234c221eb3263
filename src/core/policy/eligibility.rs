//! Whether this node is eligible for a VIP, and whether it is ready to replace a living holder.

use std::time::Duration;

use super::candidate::Candidate;
use crate::local::Context;
use crate::model::{
    AdminState, Candidacy, Cause, Indicator, LinkState, PriorityContribution, Reason, Time,
    Tracked, Verdict,
};
use crate::services::Service;
use chinthe_election::guard::record_and_count_recent;
use chinthe_election::members::MemberWithVipEntry;

/// How long a node isn't eligible after the kernel has refused the address, or another program has
/// removed it repeatedly.
const HOLD_DOWN: Duration = Duration::from_secs(30);
/// If another program removes the address `MAX_REMOVALS` times within `REMOVAL_PERIOD`, it will do
/// so again, so this node goes into hold-down.
const MAX_REMOVALS: usize = 3;
const REMOVAL_PERIOD: Duration = Duration::from_secs(10);

impl Candidate {
    /// Derives why this node isn't eligible, if it isn't. It uses the results of tracked services
    /// and checks from the last [`update`](Self::update).
    pub(crate) fn update_eligibility(&mut self, is_holding: bool, context: &Context<'_>) {
        self.ineligibility = if let Some(cause) = self.host_ineligibility(context) {
            Some(cause)
        } else if !is_holding && context.now < context.node.other_version_until {
            // A node of another version may hold the VIP. A holder keeps it, because that node may not.
            Some(Cause::OtherVersion)
        } else if !self.candidacy.eligible {
            Some(Cause::Ineligible)
        } else if let Some((_, cause)) = self.active_hold_down(context.now) {
            Some(cause)
        } else if self.group.has_ineligible_vip {
            Some(Cause::Group)
        } else {
            None
        };
    }

    /// Whether this node isn't eligible because it has lost the network of the VIP, or of another
    /// VIP of its group. Such an outage may be short, so the node keeps its connections for a
    /// while.
    pub(crate) fn lacks_network(&self) -> bool {
        match self.ineligibility {
            Some(Cause::Group) => self.group.lacks_network,
            Some(cause) => cause.is_network_fault(),
            None => false,
        }
    }

    /// Why the node or its interface can't have the VIP, apart from tracked services and checks.
    /// The first reason that applies counts.
    pub(super) fn host_ineligibility(&self, context: &Context<'_>) -> Option<Cause> {
        let node = context.node;
        let link = self.link.unwrap_or_default();
        if node.settings.witness
            || node.becomes_witness
            || node.is_excluded_by_voter_lists(context.now)
        {
            Some(Cause::Ineligible)
        } else if node.stop.is_some() {
            Some(Cause::Shutdown)
        } else if node.admin_state != AdminState::Ready {
            Some(Cause::Drain)
        } else if let Some(cause) = link.ineligibility_cause() {
            Some(cause)
        } else if link == LinkState::Partial && self.can_another_have_all_addresses(context) {
            // This node can have only some of the addresses, and another node can have all. If none
            // could, it would stay eligible, because some are better than none.
            Some(Cause::AddressRefused)
        } else if self.neighbours.is_cut_off_from_network() {
            Some(Cause::ClientsUnreachable)
        } else {
            // The remaining reasons: the node is starting, doesn't listen, is checking its backends
            // again, or has lost all peers and backends.
            node.readiness.ineligibility()
        }
    }

    /// Whether another eligible node can have both the IPv4 and the IPv6 addresses of the VIP.
    fn can_another_have_all_addresses(&self, context: &Context<'_>) -> bool {
        let mut others = context
            .members
            .eligible_until_dead(self.settings.id, context.now);
        others.any(|other| other.member.is_responsive(context.now) && !other.vip.fitness.is_partial)
    }

    /// Derives this node's priority, and whether everything that it tracks with weight 0 is healthy.
    pub(super) fn update_candidacy(&mut self, is_holding: bool, context: &Context<'_>) {
        let mut eligible = true;
        for (tracked, contribution) in self.tracked_contributions(context) {
            if contribution != PriorityContribution::Ineligible {
                continue;
            }
            // One failed connection of a client can be all that has happened, so a holder waits.
            if is_holding && self.may_service_fail_on_all_nodes(tracked, context) {
                continue;
            }
            eligible = false;
        }
        self.candidacy = Candidacy {
            effective_priority: self.priority_with_extra_points(0, context),
            eligible,
        };
    }

    /// Whether `tracked` is a service, and it is still undecided whether its backends have failed
    /// for the other nodes, too. A holder keeps the VIP until that is decided.
    fn may_service_fail_on_all_nodes(&self, tracked: Tracked, context: &Context<'_>) -> bool {
        let Context {
            now, members, node, ..
        } = *context;
        let Tracked::Service(service) = tracked else {
            return false;
        };
        let indicator = Indicator::Service(service);
        if self.disadvantage.indicators.contains(&indicator) {
            // Another node is proven to reach the backends.
            return false;
        }
        let lost_at = node.results.get(indicator.id(), now).since;
        if now < lost_at + self.max_detection_lag(context) {
            return true;
        }
        // A node that is still a candidate will complete the proof, or lose the backends itself.
        let mut candidates = members.responsive_backups(self.settings.id, now);
        candidates.any(|other| node.has_same_config(other.member))
    }

    /// How much later than another node this one can notice a change of the tracked backends.
    fn max_detection_lag(&self, context: &Context<'_>) -> Duration {
        let services = context.node.services.tracked_by(&self.settings);
        services
            .map(Service::max_detection_lag)
            .max()
            .unwrap_or_default()
    }

    /// The time by which the tracked backends have been checked again, after the link of the VIP's
    /// interface has come back. `None` if the link has never come back.
    pub(super) fn backends_rechecked_at(&self, context: &Context<'_>) -> Option<Time> {
        Some(self.link_returned_at? + self.max_detection_lag(context))
    }

    /// Whether this node may be losing the VIP's network, or has only just got it back.
    pub(super) fn is_network_uncertain(&self, context: &Context<'_>) -> bool {
        let recovered_at = self.backends_rechecked_at(context);
        self.neighbours.may_be_cut_off() || recovered_at.is_some_and(|at| context.now < at)
    }

    /// Why this backup isn't ready to replace a running holder; `None` if it is. Each reason is a
    /// missing or unconfirmed result, so that its rank may still turn out to be worse than it
    /// looks.
    pub(super) fn not_ready_reason(
        &self,
        holder: MemberWithVipEntry<'_>,
        context: &Context<'_>,
    ) -> Option<Reason> {
        let services = &context.node.services;
        if self.is_network_uncertain(context) {
            return Some(Reason::Recovering);
        }
        if self.awaits_path_checks(holder, context) {
            return Some(Reason::PortUnchecked);
        }
        let mut track = self.settings.track.iter();
        if track.any(|(tracked, _)| services.tracked_result(*tracked).verdict == Verdict::Unknown) {
            return Some(Reason::TrackUnchecked);
        }
        if services.has_tentative_verdict_differing_from(holder.id) {
            // A node that starts takes its first result as the verdict, so a former primary database
            // would skip `rise`. And on a node that was cut off, a backup can be up again before
            // the primary is.
            return Some(Reason::BackendsUnconfirmed);
        }
        if self.may_lose_priority_lead(holder, context) {
            // A node that has lost backends starts with its whole priority after a restart. It would
            // get the VIP back, and give it away again 15 s later.
            return Some(Reason::BackendsUnconfirmed);
        }
        None
    }

    /// Whether this node's priority may fall to that of the holder in a few seconds, because a backend is
    /// down only here.
    fn may_lose_priority_lead(
        &self,
        holder: MemberWithVipEntry<'_>,
        context: &Context<'_>,
    ) -> bool {
        let services = &context.node.services;
        let mut points_at_stake = 0;
        for &(tracked, weight) in &self.settings.track {
            if let Tracked::Service(id) = tracked
                && services
                    .get(id)
                    .is_some_and(Service::has_backend_newly_down_only_here)
                && weight.is_reduced_by_lost_backends(services.tracked_result(tracked))
            {
                points_at_stake += i32::from(weight.weight).abs();
            }
        }
        points_at_stake > 0
            && self.priority_with_extra_points(-points_at_stake, context)
                <= holder.vip.effective_priority
    }

    /// Whether a path check is still missing that could show a closed port of this backup.
    fn awaits_path_checks(&self, holder: MemberWithVipEntry<'_>, context: &Context<'_>) -> bool {
        let own = &context.node.paths.abilities;
        if self.indicators.ports.is_empty() {
            return false;
        }
        if own.awaits_check || context.now < self.checked_from {
            return true;
        }
        // A closed port is a fault only if it is open elsewhere, so it needs the holder's result, too.
        own.count_closed_ports() > 0 && holder.member.advertisement().abilities.awaits_check
    }

    /// Records why the guard has lost the addresses, or could not add them. If that is likely to
    /// happen again, this node goes into hold-down.
    pub(crate) fn record_lost_addresses(&mut self, cause: Cause, now: Time) {
        let will_repeat = match cause {
            Cause::AddressRefused => true,
            Cause::AddressRemoved => {
                record_and_count_recent(&mut self.removals, REMOVAL_PERIOD, now) >= MAX_REMOVALS
            }
            _ => false,
        };
        if will_repeat {
            self.hold_down = Some((now + HOLD_DOWN, cause));
        }
    }

    /// The end and the cause of this node's hold-down; `None` if it isn't in one.
    pub(crate) fn active_hold_down(&self, now: Time) -> Option<(Time, Cause)> {
        self.hold_down.filter(|(until, _)| now < *until)
    }
}
