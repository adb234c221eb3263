//! The one rule that says whether a node serves clients worse than another.
//!
//! Each node advertises what it was seen to do. **A node is worse only if another candidate does
//! something that it can't, and it does nothing that the other one can't.** So a fault that all
//! nodes share counts for none of them, and neither does what is switched off or can't be measured.
//! A node that is worse ranks last, doesn't preempt, hands its VIP over, and gets no share of
//! `active = "all"`.
//!
//! | ability | measured by | counts |
//! |---|---|---|
//! | its gateway answers | ARP or ND on the VIP's interface | always |
//! | it has a default route | a route lookup | with `active = "all"` |
//! | its tracked checks pass | `[[check]]` | with `local_ports` and `active = "all"`, if a router spreads |
//! | it accepts on each port | another node's path checks | not for a single holder, which is checked through the VIP instead |
//! | it has a backend for each service | its health checks | with `active = "all"`, and for a node that is about to get the VIP after a fault |

use std::collections::BTreeSet;
use std::time::Duration;

use crate::members::Advertising;
use crate::model::{Abilities, Reason, VipSettings, VipState};
use crate::node::Context;

/// How far apart two nodes can notice a fault that they share, or its end. A shorter difference has
/// no effect, except on preemption.
pub(super) const COMPARISON_DELAY: Duration = Duration::from_millis(2500);

/// What one node was seen to do for one VIP.
#[derive(Debug, Clone, Copy)]
pub(super) struct Measured<'a> {
    pub(super) abilities: &'a Abilities,
    pub(super) usable_services: u16,
    pub(super) reaches_gateway: Option<bool>,
    pub(super) failed_checks: u8,
}

/// The abilities that only count in some situations.
#[derive(Debug, Clone, Copy)]
pub(super) struct Counts {
    pub(super) ports: bool,
    pub(super) backends: bool,
}

impl Counts {
    pub(super) const ALL: Self = Self {
        ports: true,
        backends: true,
    };
}

impl<'a> Measured<'a> {
    pub(super) fn of((_, member, vip): &Advertising<'a>) -> Self {
        let advertisement = member.advertisement();
        Self {
            abilities: &advertisement.abilities,
            usable_services: advertisement.usable_services,
            reaches_gateway: vip.reaches_gateway,
            failed_checks: vip.failed_checks,
        }
    }

    /// The first thing that `other` does and this node can't.
    pub(super) fn lacks(self, other: Self, vip: &VipSettings, counts: Counts) -> Option<Reason> {
        let own = self.abilities;
        let theirs = other.abilities;
        let has_closed_port = || {
            let ports = own.closed_ports.as_ref().zip(theirs.closed_ports.as_ref());
            ports.is_some_and(|(own, theirs)| !own.is_subset(theirs))
        };
        let differences = [
            (
                Reason::GatewaySilent,
                (self.reaches_gateway, other.reaches_gateway) == (Some(false), Some(true)),
            ),
            (
                Reason::NoDefaultRoute,
                vip.is_all_active && theirs.default_routes > own.default_routes,
            ),
            // A failed check takes a node's share, and only its weight moves the VIP. But the holder of
            // a routed VIP always announces the route, so it has to hand over to lose its share.
            (
                Reason::CheckFailed,
                vip.is_routed && self.failed_checks > other.failed_checks,
            ),
            (Reason::PortClosed, counts.ports && has_closed_port()),
            (
                Reason::FewerServices,
                counts.backends && other.usable_services > self.usable_services,
            ),
        ];
        differences
            .into_iter()
            .find_map(|(reason, differs)| differs.then_some(reason))
    }

    /// Why this node is worse than one of the other holders and candidates, if it is.
    pub(super) fn shortfall(
        self,
        vip: &VipSettings,
        counts: Counts,
        context: &Context<'_>,
    ) -> Option<Reason> {
        let others = context
            .members
            .advertising(vip.id)
            .filter(|(_, member, advertised)| {
                // A member with another configuration may have other services.
                member.advertisement().config == context.node.settings.config
                    && advertised.state != VipState::Initialize
                    && member.is_responsive(context.now)
            });
        others.map(|other| Measured::of(&other)).find_map(|other| {
            self.lacks(other, vip, counts)
                .filter(|_| other.lacks(self, vip, Counts::ALL).is_none())
        })
    }
}

impl Abilities {
    /// Whether another node has found a port closed.
    pub(crate) fn has_closed_port(&self) -> bool {
        self.closed_ports.as_ref().map_or(0, BTreeSet::len) > 0
    }
}
