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
//! | it accepts on each port | another node's path checks | for a single holder only while its checks through the VIP fail |
//! | it has a backend for each service | its health checks | with `active = "all"`, and for a node that is about to get the VIP after a fault or by a move |

use std::collections::BTreeSet;
use std::time::Duration;

use crate::members::Advertising;
use crate::model::{Abilities, Advertisement, Reason, VipAdvertisement, VipSettings, VipState};
use crate::node::Context;

/// How long a node has to be worse than another before it yields, and better again before that
/// ends. Two nodes can notice a fault that they share this far apart. A shorter difference only
/// keeps the node from taking on more clients.
pub(super) const COMPARISON_DELAY: Duration = Duration::from_millis(2500);

/// The measured abilities of one node that are compared for one VIP.
#[derive(Debug, Clone, Copy)]
pub(super) struct Measured<'a> {
    pub(super) abilities: &'a Abilities,
    pub(super) usable_services: u16,
    pub(super) reaches_gateway: Option<bool>,
    pub(super) failed_checks: u8,
}

/// Selects whether a comparison of nodes includes their closed ports and their usable backends.
/// These count only in some situations.
#[derive(Debug, Clone, Copy)]
pub(super) struct ComparedAbilities {
    pub(super) ports: bool,
    pub(super) backends: bool,
}

impl ComparedAbilities {
    pub(super) const ALL: Self = Self {
        ports: true,
        backends: true,
    };
}

impl<'a> Measured<'a> {
    pub(super) fn of((_, member, vip): &Advertising<'a>) -> Self {
        Self::advertised(member.advertisement(), vip)
    }

    pub(super) fn advertised(advertisement: &'a Advertisement, vip: &VipAdvertisement) -> Self {
        Self {
            abilities: &advertisement.abilities,
            usable_services: advertisement.usable_services,
            reaches_gateway: vip.reaches_gateway,
            failed_checks: vip.failed_checks,
        }
    }

    /// The first thing that `other` does and this node can't. `None` if there is nothing.
    pub(super) fn lacks(
        self,
        other: Self,
        vip: &VipSettings,
        counts: ComparedAbilities,
    ) -> Option<Reason> {
        let own = self.abilities;
        let theirs = other.abilities;
        let has_closed_port = || {
            let ports = own.closed_ports.as_ref().zip(theirs.closed_ports.as_ref());
            ports.is_some_and(|(own, theirs)| !own.is_subset(theirs))
        };
        let disadvantages = [
            (
                Reason::GatewaySilent,
                (self.reaches_gateway, other.reaches_gateway) == (Some(false), Some(true)),
            ),
            (
                Reason::NoDefaultRoute,
                vip.is_all_active && theirs.default_routes > own.default_routes,
            ),
            // A failed check takes a node's share, and only its weight moves the VIP. But the
            // holder of a routed VIP always announces the route, so it has to hand over to lose its
            // share.
            (
                Reason::CheckFailed,
                vip.is_routed
                    && vip.spreads_local_ports()
                    && self.failed_checks > other.failed_checks,
            ),
            (Reason::PortClosed, counts.ports && has_closed_port()),
            (
                Reason::FewerServices,
                counts.backends && other.usable_services > self.usable_services,
            ),
        ];
        disadvantages
            .into_iter()
            .find_map(|(reason, differs)| differs.then_some(reason))
    }

    /// Why this node is worse than `other`: that node does something that this one can't, and lacks
    /// nothing that this one does.
    pub(super) fn disadvantage_against(
        self,
        other: Self,
        vip: &VipSettings,
        counts: ComparedAbilities,
    ) -> Option<Reason> {
        self.lacks(other, vip, counts)
            .filter(|_| other.lacks(self, vip, ComparedAbilities::ALL).is_none())
    }

    /// Why this node is worse than one of the other holders and candidates.
    pub(super) fn disadvantage(
        self,
        vip: &VipSettings,
        counts: ComparedAbilities,
        context: &Context<'_>,
    ) -> Option<Reason> {
        let mut others = context
            .members
            .advertising(vip.id)
            .filter(|(_, member, advertised)| {
                // Compare only with members that have the same configuration. Others may have other
                // services.
                member.advertisement().config == context.node.settings.config
                    && advertised.state != VipState::Initialize
                    && member.is_responsive(context.now)
            });
        others.find_map(|advertising @ (_, member, _)| {
            let other = Measured::of(&advertising);
            let backends = counts.backends && !context.node.has_other_drains_than(member);
            let counts = ComparedAbilities { backends, ..counts };
            self.disadvantage_against(other, vip, counts)
        })
    }
}

impl Abilities {
    /// Whether another node's path checks have found one of this node's ports closed.
    pub(crate) fn has_closed_port(&self) -> bool {
        self.closed_ports.as_ref().map_or(0, BTreeSet::len) > 0
    }
}
