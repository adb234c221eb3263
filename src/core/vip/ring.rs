//! The nodes that have connections of one VIP, and those that get new ones.
//!
//! The *ring* consists of all nodes whose kernels accept the VIP's packets: the holder, old holders
//! with open connections, and with `active = "all"` each candidate. A node passes a packet of a
//! connection that it doesn't have to the next one, in the order of the MAC addresses. After a full
//! circle the first node decides: it accepts a SYN cookie, or answers with a reset.
//!
//! With `active = "all"` those members of the ring that *serve* have equal shares of the new
//! connections.
//!
//! ```text
//!   candidate ──> in the ring ──> serves ──> in the ring, while connections are open ──> outside
//! ```
//!
//! Each node derives the ring from the advertisements, so the views can differ for a moment. Then a
//! packet can miss its node. So a node is *in doubt* around each change that it can't be sure of,
//! and drops such packets instead of resetting their connections.
//!
//! A holder that was replaced because it fell silent stays in the ring for its `hang_timeout`. If
//! only its network has paused, its connections continue.
//!
//! A hypervisor can drop the packets that nodes pass on, because their source is the client's
//! address. So a node checks that before it needs the ring: see [`Membership::works`].

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::election::Rank;
use crate::event::Output;
use crate::guard::{Ring, Shares, VipOrder};
use crate::members::Advertising;
use crate::model::timing::HOLD_RENEWAL;
use crate::model::{Cause, Mac, MemberId, Time, VipAdvertisement, VipId, VipSettings};
use crate::node::Context;

/// After this many of its intervals of silence, the others doubt that a member is alive.
const DOUBT_INTERVALS: u32 = 2;
/// After this many, the ring goes past it. One interval later than the doubt, so that all nodes
/// doubt by then.
const SKIP_INTERVALS: u32 = 3;
/// The connections of a silent member aren't reset for this time, or for its `hang_timeout`, and
/// for a second more.
const SHORTEST_TIMEOUT: Duration = Duration::from_secs(3);
const LATE_RETURN: Duration = Duration::from_secs(1);
/// A node serves after it has been in the ring for this many intervals, so that the others know it.
const JOIN_INTERVALS: u32 = 2;
/// The pause before a candidate asks again for addresses that its kernel has refused.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// This node's place in the ring of one VIP.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Membership {
    /// Since when this node is in the ring.
    joined_at: Option<Time>,
    /// This node gets new connections. Only with `active = "all"`.
    pub(super) serves: bool,
    /// The kernel refuses the rules that pass packets on.
    pub(crate) is_refused: bool,
    /// Whether the packets that [`Shares::peer`] passes on arrive here. `None` before the first
    /// result.
    pub(crate) is_reached: Option<bool>,
    /// Until when the guard announces the route.
    pub(crate) routed_until: Option<Time>,
    /// The holder before this node is silent, and may return.
    #[serde(skip)]
    pub(super) awaits_holder: bool,
    /// The other members.
    others: Vec<Mac>,
    #[serde(skip)]
    pub(crate) ring: Ring,
    #[serde(skip)]
    pub(crate) shares: Shares,
    /// The nodes with a share, this one included.
    #[serde(skip)]
    pub(super) serving: Vec<MemberId>,
    #[serde(skip)]
    doubts_until: Time,
    /// When this node asked the guard for the addresses, as a candidate that doesn't hold the VIP.
    #[serde(skip)]
    requested_at: Option<Time>,
    #[serde(skip)]
    pub(super) deadline: Option<Time>,
}

/// What the election says about this node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Role {
    pub(super) mac: Mac,
    /// This node holds the VIP, or is about to.
    pub(super) holds: bool,
    /// When this node's hold has begun.
    pub(super) held_since: Option<Time>,
    /// This node's kernel has the addresses without a hold.
    pub(super) is_draining: bool,
    pub(super) is_candidate: bool,
    /// Another candidate serves clients better.
    pub(super) is_worse: bool,
    /// That may be so. This node keeps its share, but gets no new one.
    pub(super) is_doubted: bool,
    /// See [`VipAdvertisement::failed_checks`].
    pub(super) failed_checks: u8,
}

impl Membership {
    /// Whether connections can continue on this node while another one holds the VIP. If the check
    /// has no result yet, a later failure ends the draining.
    pub(super) fn works(&self) -> bool {
        !self.is_refused && self.is_reached != Some(false)
    }
    /// Whether a candidate of a VIP with `active = "all"` has to ask the guard for the addresses
    /// now.
    pub(super) fn take_request(&mut self, role: Role, now: Time) -> bool {
        if role.holds || !role.is_candidate {
            self.requested_at = None;
            return false;
        }
        let is_due = !role.is_draining
            && self
                .requested_at
                .is_none_or(|at| now.since(at) >= RETRY_INTERVAL);
        if is_due {
            self.requested_at = Some(now);
        }
        is_due
    }

    /// The other nodes may have gone past this one while it paused.
    pub(crate) fn record_pause(&mut self, late: Duration, context: &Context<'_>) {
        let interval = context.node.timing.interval;
        if late >= interval && !self.others.is_empty() {
            self.doubts_until = self
                .doubts_until
                .max(context.now + interval * SKIP_INTERVALS);
        }
    }

    /// Follows the advertisements, and adds the orders for the guard to `outputs`.
    pub(super) fn update(
        &mut self,
        vip: &VipSettings,
        role: Role,
        holder: Option<MemberId>,
        context: &Context<'_>,
        outputs: &mut Vec<Output>,
    ) {
        let now = context.now;
        let is_member = role.holds || role.is_draining;
        self.joined_at = is_member.then(|| self.joined_at.unwrap_or(now));
        self.deadline = None;
        self.awaits_holder = false;
        let others = if is_member || vip.is_all_active {
            self.others(vip.id, role, context)
        } else {
            Vec::new()
        };

        let ring = if is_member {
            self.ring_with(role.mac, &others, context)
        } else {
            self.leave()
        };
        if std::mem::replace(&mut self.ring, ring) != ring {
            outputs.push(Output::Order(vip.id, VipOrder::SetRing(ring)));
        }

        let others: Vec<_> = others
            .into_iter()
            .filter(|other| !other.is_skipped && other.vip.serves)
            .collect();
        self.serves = vip.is_all_active && self.may_serve(vip, role, &others, context);
        self.serving = others
            .iter()
            .map(|other| other.id)
            .chain(self.serves.then_some(context.me))
            .collect();
        let macs = others
            .iter()
            .map(|other| other.vip.mac)
            .chain(self.serves.then_some(role.mac));
        let mut shares = Shares {
            peer: peer(vip, role, holder, context),
            ..Shares::default()
        };
        if vip.is_all_active {
            // With a route, the router spreads.
            shares.nodes.extend(macs.filter(|_| !vip.is_routed));
            shares.nodes.sort_unstable();
            shares.steps = ring.steps;
        }
        // A new daemon continues with the result of the old one.
        if self
            .shares
            .peer
            .is_some_and(|peer| Some(peer) != shares.peer)
        {
            self.is_reached = None;
        }
        if self.shares != shares {
            self.shares = shares;
            outputs.push(Output::SharesChanged { vip: vip.id });
        }
        self.update_route(vip, context, outputs);
    }

    /// The other members, and those whose silence has begun recently.
    fn others<'a>(&mut self, vip: VipId, role: Role, context: &Context<'a>) -> Vec<Other<'a>> {
        let now = context.now;
        let members = context.members;
        let holders = members
            .holders(vip)
            .filter(|(.., vip)| !vip.in_ring && (role.holds || role.is_draining));
        let in_ring = members
            .has_ring(vip)
            .then(|| members.advertising(vip).filter(|(.., vip)| vip.in_ring));
        let mut others = Vec::new();
        for (id, member, vip) in holders
            .chain(in_ring.into_iter().flatten())
            .filter(|(_, member, _)| !member.is_confirmed_dead())
        {
            let advertisement = member.advertisement();
            let timeout = advertisement.hang_timeout.max(SHORTEST_TIMEOUT) + LATE_RETURN;
            let doubt_after = advertisement.interval * DOUBT_INTERVALS;
            let skip_after = advertisement.interval * SKIP_INTERVALS;
            // A holder that has advertised since this one's takeover is a second one, and will
            // drain its connections.
            let is_replaced = role.holds
                && !vip.in_ring
                && role
                    .held_since
                    .is_none_or(|since| member.advertised_at() < since);
            // A pause can begin just before an advertisement, and end just after one.
            let silence = if is_replaced {
                advertisement.hang_timeout + doubt_after
            } else {
                skip_after + timeout
            };
            let given_up_at = member.last_seen_at() + silence;
            if now >= given_up_at {
                continue;
            }
            self.awaits_holder |= is_replaced;
            let mut seen_at = member.last_seen_at();
            if now >= seen_at + doubt_after {
                seen_at = seen_at.max(last_seen_by_others(id, context));
            }
            if is_replaced && now >= seen_at + doubt_after {
                // After its return the old holder may need a moment to get the VIP back. The ring
                // doesn't find those of its connections that have no socket, such as Docker's.
                self.doubts_until = self.doubts_until.max(now + context.node.timing.failback());
            }
            let times = [seen_at + doubt_after, seen_at + skip_after, given_up_at];
            self.wake_at(times.into_iter().filter(|at| now < *at).min());
            others.push(Other {
                id,
                vip,
                is_doubted: is_replaced || now >= times[0],
                is_skipped: now >= times[1],
            });
        }
        others
    }

    fn ring_with(&mut self, own: Mac, others: &[Other<'_>], context: &Context<'_>) -> Ring {
        let now = context.now;
        // A silent node that is in no other's way stays. Perhaps only its daemon is late.
        let skips = others.iter().any(|other| !other.is_skipped);
        let members = others.iter().filter(|other| !(skips && other.is_skipped));
        let macs: Vec<Mac> = members
            .map(|other| other.vip.mac)
            .filter(|mac| *mac != own)
            .collect();
        // Other nodes may not know a new member yet.
        if macs.iter().any(|mac| !self.others.contains(mac)) {
            self.doubts_until = self.doubts_until.max(now + context.node.timing.interval);
        }
        self.wake_at(Some(self.doubts_until).filter(|until| now < *until));
        self.others = macs;
        let Some(next) = self
            .others
            .iter()
            .copied()
            .min_by_key(|mac| (*mac < own, *mac))
        else {
            return Ring::default();
        };
        Ring {
            next: Some(next),
            steps: (self.others.len() + 1).min(Ring::MAX_STEPS.into()) as u8,
            is_in_doubt: now < self.doubts_until || others.iter().any(|other| other.is_doubted),
        }
    }

    fn leave(&mut self) -> Ring {
        self.others = Vec::new();
        self.is_reached = None;
        Ring::default()
    }

    /// Whether this node gets a share of the new connections. `serving` are the other nodes that
    /// have one.
    fn may_serve(
        &mut self,
        vip: &VipSettings,
        role: Role,
        serving: &[Other<'_>],
        context: &Context<'_>,
    ) -> bool {
        let Context {
            now, node, members, ..
        } = *context;
        let Some(joined_at) = self.joined_at.filter(|_| role.is_candidate) else {
            return false;
        };
        // Only nodes with a share are compared, so a check that fails everywhere takes no share.
        let is_worse = role.is_worse
            || serving
                .iter()
                .any(|other| other.vip.failed_checks < role.failed_checks);
        if role.holds {
            // If no other node serves, a worse holder is better than none. A holder announces its
            // route in any case.
            return serving.is_empty() || vip.is_routed || !is_worse;
        }
        let known_at = joined_at + node.timing.interval * JOIN_INTERVALS;
        self.wake_at(Some(known_at).filter(|at| now < *at));
        // A former holder has had no check.
        let is_reached = !vip.checks_spreading || self.is_reached.unwrap_or(self.serves);
        now >= known_at
            && is_reached
            && !is_worse
            && (self.serves || !role.is_doubted)
            && node
                .quorum
                .as_ref()
                .is_none_or(|quorum| quorum.count_present(members, now) >= quorum.voters().needed())
    }

    /// The guard announces the route only for as long as a hold lasts, so the route of a hung
    /// daemon ends.
    fn update_route(
        &mut self,
        vip: &VipSettings,
        context: &Context<'_>,
        outputs: &mut Vec<Output>,
    ) {
        let timing = context.node.timing;
        let until = (vip.is_routed && self.serves).then(|| context.now + timing.hold());
        let is_due = match (self.routed_until, until) {
            (Some(before), Some(until)) => {
                until.since(before) >= timing.interval.min(HOLD_RENEWAL) / 2
            }
            (before, until) => before != until,
        };
        if is_due {
            self.routed_until = until;
            outputs.push(Output::Order(vip.id, VipOrder::Route { until }));
        }
    }

    fn wake_at(&mut self, at: Option<Time>) {
        self.deadline = self.deadline.into_iter().chain(at).min();
    }
}

/// Another member of the ring.
struct Other<'a> {
    id: MemberId,
    vip: &'a VipAdvertisement,
    is_doubted: bool,
    is_skipped: bool,
}

/// See [`Shares::peer`]: the holder, or on the holder its likely successor. A silent node would
/// fail the check although it may only pause.
fn peer(
    vip: &VipSettings,
    role: Role,
    holder: Option<MemberId>,
    context: &Context<'_>,
) -> Option<Mac> {
    // A backup sends nothing from the VIP's address, because some switches learn from such packets.
    let is_checked = if vip.is_all_active {
        vip.checks_spreading && role.is_draining && !role.holds
    } else {
        vip.drains() && (role.holds || role.is_draining)
    };
    let is_peer = |(id, member, other): &Advertising<'_>| {
        // A drained node counts, so that the result doesn't vanish with a move.
        let is_working = matches!(other.obstacle, None | Some(Cause::Drain));
        member.is_alive(context.now) && is_working && (role.holds || Some(*id) == holder)
    };
    let others = is_checked.then(|| context.members.advertising(vip.id))?;
    let best = others
        .filter(is_peer)
        .max_by_key(|other @ (.., vip)| (vip.obstacle.is_none(), Rank::of(other)));
    best.map(|(.., vip)| vip.mac)
}

/// When any member last received an advertisement of `id`. A few lost datagrams on one way then
/// change no ring.
fn last_seen_by_others(id: MemberId, context: &Context<'_>) -> Time {
    let receipts = context
        .members
        .iter()
        .filter_map(|(_, member)| member.last_receipt_from(id));
    receipts.max().unwrap_or(Time::ZERO)
}
