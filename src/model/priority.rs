//! What a `weight` in `track` means for the priority of a node.
//!
//! The rules are keepalived's: `effective priority = clamp(base + contributions, 1, 254)`. The sum
//! itself isn't clamped: a node with base 100 and two failed weights of -80 has priority 1, and
//! priority 20 when one of them recovers.
//!
//! Unlike there, a tracked service counts by the part of its backends that the node reaches.

use crate::{ADDRESS_OWNER, Verdict, Weight};

/// The state of a tracked service or of a `[[check]]` on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CheckResult {
    /// Up if the check succeeds, or the service is healthy.
    pub verdict: Verdict,
    /// The number in the check's file, if it reads one.
    pub number: Option<i16>,
}

impl From<Option<bool>> for CheckResult {
    fn from(is_healthy: Option<bool>) -> Self {
        let verdict = is_healthy.map_or(Verdict::Unknown, |is_up| {
            if is_up { Verdict::Up } else { Verdict::Down }
        });
        Self {
            verdict,
            number: None,
        }
    }
}

/// How many of a service's backends would get clients on some node, and how many of these one node
/// has *lost*: their health checks keep failing there while they pass on another node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackendReach {
    /// The number of the service's backends that would get clients on some node, including the lost
    /// ones. It may be left at 0 if none is lost.
    pub total: u32,
    /// The number of backends whose checks keep failing on the node while they pass on another;
    /// `total` at most.
    pub lost: u32,
}

/// This node's effective priority for a VIP, and whether what it tracks lets it hold the VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidacy {
    /// 1 to 254, or 255 for the address owner.
    pub effective_priority: u8,
    /// Whether everything that is tracked with weight 0 is healthy.
    pub eligible: bool,
}

/// The effect of a tracked service or check on a node's priority or eligibility for a VIP. A
/// greater value is better for the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PriorityContribution {
    /// The node is ineligible (keepalived's FAULT).
    Ineligible,
    /// A number that is added to the node's priority. It can be negative.
    Points(i32),
}

impl PriorityContribution {
    /// The points, which are 0 for an ineligible node.
    pub fn points(self) -> i32 {
        match self {
            Self::Ineligible => 0,
            Self::Points(points) => points,
        }
    }
}

impl Candidacy {
    /// Applies the contributions to a base priority. The priority of an address owner doesn't
    /// change.
    pub fn new(base: u8, contributions: impl IntoIterator<Item = PriorityContribution>) -> Self {
        let mut total = i32::from(base);
        let mut eligible = true;
        for contribution in contributions {
            match contribution {
                PriorityContribution::Points(points) => total = total.saturating_add(points),
                PriorityContribution::Ineligible => eligible = false,
            }
        }
        let effective_priority = if base == ADDRESS_OWNER {
            base
        } else {
            total.clamp(1, 254) as u8
        };
        Self {
            effective_priority,
            eligible,
        }
    }
}

impl Weight {
    /// Whether `result` counts as a failure of the service or check that is tracked with this
    /// weight. A missing result does. The number in a tracked file does only if it lowers the
    /// priority or makes the node ineligible.
    pub fn is_failure(self, result: CheckResult) -> bool {
        match result.number {
            Some(number) => {
                self.contribution_for_file_number(number) < PriorityContribution::Points(0)
            }
            None => result.verdict.is_up() != Some(!self.reverse),
        }
    }

    /// The effect on a node's priority or eligibility of a service or check that is tracked with
    /// this weight and has this result. Backends that only this node has lost are ignored.
    pub fn contribution_for_result(self, result: CheckResult) -> PriorityContribution {
        result.number.map_or_else(
            || self.contribution(result.verdict.is_up()),
            |number| self.contribution_for_file_number(number),
        )
    }

    /// The effect of a tracked service on the priority of a node that may reach only some of its
    /// backends. Each backend that `reach` counts as lost costs its part of the weight, rounded in
    /// the node's favour.
    pub fn contribution_with_lost_backends(
        self,
        result: CheckResult,
        reach: BackendReach,
    ) -> PriorityContribution {
        let whole = self.contribution_for_result(result);
        if reach.lost == 0 || !self.is_reduced_by_lost_backends(result) {
            return whole;
        }
        let cost = u32::from(self.weight.unsigned_abs()) * reach.lost / reach.total;
        PriorityContribution::Points(whole.points().saturating_sub_unsigned(cost))
    }

    /// Whether backends that are down on only this node reduce the points of a service that is
    /// tracked with this weight and has this result. They don't with weight 0 or `reverse`, or if
    /// the service has failed and so costs the whole weight already.
    pub fn is_reduced_by_lost_backends(self, result: CheckResult) -> bool {
        self.weight != 0 && !self.reverse && !self.is_failure(result)
    }

    /// The effect on the priority of a tracked file that contains `number`: the number times the
    /// weight, as with keepalived's `track_file`. A product of -254 or less makes the node
    /// ineligible.
    pub fn contribution_for_file_number(self, number: i16) -> PriorityContribution {
        if self.weight == 0 {
            return self.contribution(Some(number == 0));
        }
        match i32::from(number) * self.signed_points() {
            ..=-254 => PriorityContribution::Ineligible,
            points => PriorityContribution::Points(points.min(253)),
        }
    }

    /// The effect of this weight on a node's priority or eligibility, depending on whether the
    /// tracked service or check is `healthy`. `healthy` is `None` while there is no result yet.
    pub fn contribution(self, healthy: Option<bool>) -> PriorityContribution {
        // A positive weight counts while healthy, a negative one while not.
        match (self.weight, healthy) {
            (0, _) if healthy != Some(!self.reverse) => PriorityContribution::Ineligible,
            (1.., Some(true)) | (..0, Some(false)) => {
                PriorityContribution::Points(self.signed_points())
            }
            _ => PriorityContribution::Points(0),
        }
    }

    /// The points that this weight adds to the priority while it applies: the weight, negated with
    /// `reverse`.
    fn signed_points(self) -> i32 {
        let weight = i32::from(self.weight);
        if self.reverse { -weight } else { weight }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(weight: i16, reverse: bool, healthy: Option<bool>) -> PriorityContribution {
        Weight { weight, reverse }.contribution(healthy)
    }

    #[test]
    fn contributions_are_the_same_as_in_keepalived() {
        use PriorityContribution::{Ineligible, Points};
        for (weight, reverse, when_healthy, when_failed, pending) in [
            (5, false, Points(5), Points(0), Points(0)),
            (-5, false, Points(0), Points(-5), Points(0)),
            (5, true, Points(-5), Points(0), Points(0)),
            (-5, true, Points(0), Points(5), Points(0)),
            (0, false, Points(0), Ineligible, Ineligible),
            (0, true, Ineligible, Points(0), Ineligible),
        ] {
            assert_eq!(
                points(weight, reverse, Some(true)),
                when_healthy,
                "{weight} {reverse} healthy"
            );
            assert_eq!(
                points(weight, reverse, Some(false)),
                when_failed,
                "{weight} {reverse} failed"
            );
            assert_eq!(
                points(weight, reverse, None),
                pending,
                "{weight} {reverse} pending"
            );
        }
    }

    #[test]
    fn a_service_counts_by_the_part_of_its_backends_that_the_node_reaches() {
        use PriorityContribution::Points;
        for (weight, reverse, is_healthy, lost, total, expected) in [
            (20, false, true, 0, 0, Points(20)),
            (20, false, true, 3, 4, Points(5)),
            (-20, false, true, 3, 4, Points(-15)),
            (20, false, true, 1, 3, Points(14)),
            (-20, false, true, 1, 3, Points(-6)),
            (20, false, true, 1, 1, Points(0)),
            (-20, false, true, 1, 1, Points(-20)),
            (20, false, false, 3, 4, Points(0)),
            (-20, false, false, 3, 4, Points(-20)),
            (0, false, true, 1, 1, Points(0)),
            (20, true, true, 3, 4, Points(-20)),
            (20, true, false, 3, 4, Points(0)),
        ] {
            let weight = Weight { weight, reverse };
            let found = weight.contribution_with_lost_backends(
                Some(is_healthy).into(),
                BackendReach { total, lost },
            );
            assert_eq!(found, expected, "{weight:?} {is_healthy} {lost} {total}");
        }
    }

    #[test]
    fn intermediate_sums_are_not_clamped() {
        let effective = |base, list: &[i32]| {
            Candidacy::new(base, list.iter().map(|p| PriorityContribution::Points(*p)))
                .effective_priority
        };
        assert_eq!(effective(100, &[-80, -80]), 1);
        assert_eq!(effective(100, &[-80]), 20);
        assert_eq!(effective(250, &[100]), 254);
        assert_eq!(effective(250, &[100, -200]), 150);
        assert_eq!(effective(255, &[-50]), 255);
    }

    #[test]
    fn only_weight_0_affects_an_address_owner() {
        let owner = Candidacy::new(
            255,
            [
                PriorityContribution::Points(-50),
                PriorityContribution::Ineligible,
            ],
        );
        assert_eq!(
            owner,
            Candidacy {
                effective_priority: 255,
                eligible: false
            }
        );
    }
}
