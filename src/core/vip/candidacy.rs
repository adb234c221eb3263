//! This node's candidacy for each VIP: its effective priority, and whether it is eligible at all.
//!
//! The rules are keepalived's: `effective priority = clamp(base + contributions, 1, 254)`. The sum itself isn't clamped:
//! a node with base 100 and two failed weights of -80 has priority 1, and priority 20 when one of them recovers.
//!
//! In addition, a node that reaches fewer backends than another candidate lowers its priority below that candidate's.

use crate::Core;
use crate::event::LinkState;
use crate::ids::{CheckId, VipId};
use crate::services::Health;
use crate::services::Service;
use crate::settings::{Tracked, Weight};
use crate::time::Time;
use crate::transition::Verdict;

/// The priority of the node whose own address the VIP is (RFC 9568 section 5.2.4).
pub(crate) const ADDRESS_OWNER: u8 = 255;

/// The priority of a node that can have only some of the addresses.
pub(crate) const LOWEST_PRIORITY: u8 = 1;

/// This node's part in the election of a VIP's holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidacy {
    /// 1 to 254, or 255 for the address owner.
    pub effective_priority: u8,
    /// Whether everything that is tracked with weight 0 is healthy.
    pub eligible: bool,
}

/// How a tracked service or check affects a node's candidacy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contribution {
    /// Is added to the priority.
    Points(i32),
    /// Makes the node ineligible (keepalived's FAULT).
    Ineligible,
}

/// The state of a `[[check]]` on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CheckResult {
    /// Whether it succeeds.
    pub verdict: Verdict,
    /// The number in its file, if it reads one.
    pub number: Option<i16>,
}

impl Candidacy {
    /// Applies the contributions to a base priority. The priority of an address owner doesn't change.
    pub fn new(base: u8, contributions: impl IntoIterator<Item = Contribution>) -> Self {
        let mut total = i32::from(base);
        let mut eligible = true;
        for contribution in contributions {
            match contribution {
                Contribution::Points(points) => total += points,
                Contribution::Ineligible => eligible = false,
            }
        }
        let effective_priority = if base == ADDRESS_OWNER { base } else { total.clamp(1, 254) as u8 };
        Self { effective_priority, eligible }
    }
}

impl Weight {
    /// The contribution of a file with this number.
    pub fn multiplied_by(self, number: i16) -> Contribution {
        if self.weight == 0 {
            return self.contribution(Some(number == 0));
        }
        match i32::from(number) * i32::from(self.weight) * if self.reverse { -1 } else { 1 } {
            ..=-254 => Contribution::Ineligible,
            points => Contribution::Points(points.min(253)),
        }
    }

    /// The contribution while the tracked service or check is `healthy`; `None` while there is no result yet.
    pub fn contribution(self, healthy: Option<bool>) -> Contribution {
        let weight = i32::from(self.weight);
        let Some(healthy) = healthy else {
            return if weight == 0 { Contribution::Ineligible } else { Contribution::Points(0) };
        };
        if weight == 0 {
            return if healthy == self.reverse { Contribution::Ineligible } else { Contribution::Points(0) };
        }
        // A positive weight counts while healthy, a negative one while not. `reverse` changes only the sign.
        let counts = healthy == (weight > 0);
        let points = if self.reverse { -weight } else { weight };
        Contribution::Points(if counts { points } else { 0 })
    }
}

impl Core {
    pub(crate) fn record_check(&mut self, id: CheckId, success: bool, number: Option<i16>) {
        if let Some(check) = self.checks.get_mut(&id) {
            check.record(success);
            self.revision += u64::from(std::mem::replace(&mut check.number, number) != number);
        }
    }

    /// The state of a check on this node.
    pub fn check_result(&self, id: CheckId) -> CheckResult {
        let result = |check: &Health| CheckResult { verdict: check.verdict(), number: check.number };
        self.checks.get(&id).map(result).unwrap_or_default()
    }

    /// What each tracked service and check contributes to this node's candidacy for a VIP, in the file's order.
    pub fn contributions(&self, vip: VipId) -> impl Iterator<Item = Contribution> {
        self.vip_index(vip).into_iter().flat_map(|index| self.contributions_at(index, false))
    }

    /// With `ignore_lost_backends`, services count as healthy.
    fn contributions_at(&self, vip: usize, ignore_lost_backends: bool) -> impl Iterator<Item = Contribution> {
        self.settings.vips[vip].track.iter().map(move |(tracked, weight)| {
            if let Tracked::Check(id) = tracked
                && let Some(number) = self.check_result(*id).number
            {
                return weight.multiplied_by(number);
            }
            let healthy = match tracked {
                Tracked::Service(_) if ignore_lost_backends => Some(true),
                Tracked::Service(_) | Tracked::Check(_) => self.is_tracked_healthy(tracked),
            };
            if healthy.is_none() && self.added.contains(tracked) {
                // What has no result yet neither moves a VIP nor excludes a successor of a dead holder.
                return Contribution::Points(0);
            }
            weight.contribution(healthy)
        })
    }

    /// Whether a tracked service or check is healthy; `None` while there is no result yet.
    fn is_tracked_healthy(&self, tracked: &Tracked) -> Option<bool> {
        match tracked {
            Tracked::Service(id) => self.service(*id).and_then(Service::is_healthy),
            Tracked::Check(id) => match self.checks.get(id).map(Health::verdict) {
                None | Some(Verdict::Unknown) => None,
                Some(Verdict::Up) => Some(true),
                Some(Verdict::Down) => Some(false),
            },
        }
    }

    /// Whether the VIP tracks something that a reload has added and that has no result yet.
    pub(crate) fn awaits_first_results(&self, vip: usize) -> bool {
        let mut tracked = self.settings.vips[vip].track.iter().map(|(tracked, _)| tracked);
        tracked.any(|tracked| self.added.contains(tracked) && self.is_tracked_healthy(tracked).is_none())
    }

    /// Whether this node would take a VIP over, but another machine still answers for the address.
    pub fn is_address_answered(&self, vip: VipId, now: Time) -> bool {
        self.vip_index(vip)
            .is_some_and(|vip| self.vips[vip].is_address_answered(&self.election_context(vip, now)))
    }

    /// Calculates this node's candidacy for a VIP.
    pub(crate) fn update_candidacy(&mut self, vip: usize, now: Time) -> Candidacy {
        let base_priority = self.settings.vips[vip].base_priority;
        let mut candidacy = Candidacy::new(base_priority, self.contributions_at(vip, false));
        let better_connected = self.better_connected_priority(vip, now);
        let delay = self.reach_delay(vip);
        let reach = &mut self.reach[vip];
        reach.backends.update(better_connected.is_some(), delay, now);
        let is_partial = self.links[vip] == LinkState::Partial || self.vips[vip].group.is_partial;
        let mut limit = if is_partial { LOWEST_PRIORITY } else { ADDRESS_OWNER };
        if reach.backends.yields()
            && let Some(theirs) = better_connected
        {
            limit = limit.min(theirs.saturating_sub(1)).max(LOWEST_PRIORITY);
        }
        candidacy.effective_priority = candidacy.effective_priority.min(limit);
        reach.priority_to_exceed = candidacy.effective_priority;
        if reach.loss.is_undecided(delay, now) && self.vips[vip].is_holding() {
            let without_loss = Candidacy::new(base_priority, self.contributions_at(vip, true));
            candidacy.eligible = without_loss.eligible;
            self.reach[vip].priority_to_exceed = without_loss.effective_priority.min(limit);
        }
        candidacy
    }

    /// The priority of the eligible member that reaches the most backends, if it reaches more than this node. Members with
    /// another configuration may have other backends.
    fn better_connected_priority(&self, vip: usize, now: Time) -> Option<u8> {
        let reached_here = usize::from(self.count_reached_backends(vip));
        let backends: usize = self.tracked_services(vip).map(|service| service.backends().len()).sum();
        if reached_here == backends {
            // No member reaches more. This is the usual case, and it saves the search through the members.
            return None;
        }
        self.members
            .holders_and_candidates(self.vips[vip].id(), now)
            .filter(|(_, member, _)| member.advertisement().config == self.settings.config)
            .map(|(_, _, advertised)| {
                (usize::from(advertised.reached_backends), advertised.effective_priority)
            })
            .filter(|(reached, _)| *reached > reached_here)
            .max()
            .map(|(_, priority)| priority)
    }

    /// Open client connections to the services that a VIP tracks.
    pub(crate) fn tracked_connections(&self, vip: usize) -> u64 {
        self.tracked_services(vip).map(Service::connections).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(weight: i16, reverse: bool, healthy: Option<bool>) -> Contribution {
        Weight { weight, reverse }.contribution(healthy)
    }

    #[test]
    fn contributions_are_the_same_as_in_keepalived() {
        use Contribution::{Ineligible, Points};
        for (weight, reverse, when_healthy, when_failed, pending) in [
            (5, false, Points(5), Points(0), Points(0)),
            (-5, false, Points(0), Points(-5), Points(0)),
            (5, true, Points(-5), Points(0), Points(0)),
            (-5, true, Points(0), Points(5), Points(0)),
            (0, false, Points(0), Ineligible, Ineligible),
            (0, true, Ineligible, Points(0), Ineligible),
        ] {
            assert_eq!(points(weight, reverse, Some(true)), when_healthy, "{weight} {reverse} healthy");
            assert_eq!(points(weight, reverse, Some(false)), when_failed, "{weight} {reverse} failed");
            assert_eq!(points(weight, reverse, None), pending, "{weight} {reverse} pending");
        }
    }

    #[test]
    fn intermediate_sums_are_not_clamped() {
        let effective = |base, list: &[i32]| {
            Candidacy::new(base, list.iter().map(|p| Contribution::Points(*p))).effective_priority
        };
        assert_eq!(effective(100, &[-80, -80]), 1);
        assert_eq!(effective(100, &[-80]), 20);
        assert_eq!(effective(250, &[100]), 254);
        assert_eq!(effective(250, &[100, -200]), 150);
        assert_eq!(effective(255, &[-50]), 255);
    }

    #[test]
    fn only_weight_0_affects_an_address_owner() {
        let owner = Candidacy::new(255, [Contribution::Points(-50), Contribution::Ineligible]);
        assert_eq!(owner, Candidacy { effective_priority: 255, eligible: false });
    }
}
