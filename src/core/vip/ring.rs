//! The ring of one VIP: which nodes have connections of it, and which nodes get new ones.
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
//! and drops such packets instead of resetting their connections. The views differ for longer if a
//! firewall keeps one node from receiving another, and the doubt lasts as long.
//!
//! A holder that was replaced because it fell silent stays in the ring for its `hang_timeout`. If
//! only its network has paused, its connections continue.
//!
//! A hypervisor can drop the packets that nodes pass on, because their source is the client's
//! address. So a node checks that before it needs the ring: see
//! [`PacketPassingRingView::can_pass_packets`].

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::local::Context;
use crate::model::timing::HOLD_RENEWAL;
use crate::model::{Cause, Mac, MemberId, Time, VipAdvertisement, VipId, VipSettings};
use crate::output::Output;
use crate::policy::ActiveActiveRank;
use chinthe_election::Rank;
use chinthe_election::guard::{ConnectionShares, Ring, SpreadCheckResult, VipOrder};
use chinthe_election::members::MemberWithVipEntry;

/// When a node that has connections of the VIP has been silent for this many of its advertisement
/// intervals, the other nodes stop resetting unknown connections, which may be that node's. The
/// ring (the chain of these nodes) is then *in doubt*.
const DOUBT_INTERVALS: u32 = 2;
/// When a node that has connections of the VIP has been silent for this many of its advertisement
/// intervals, the other nodes stop passing packets to it. That is one interval after
/// [`DOUBT_INTERVALS`], so that by then no node resets its connections.
const SKIP_INTERVALS: u32 = 3;
/// The connections of a node that has fallen silent aren't reset by the other nodes for
/// `SHORTEST_TIMEOUT` or its `hang_timeout`, whichever is longer, plus `LATE_RETURN`. The node may
/// still return.
const SHORTEST_TIMEOUT: Duration = Duration::from_secs(3);
const LATE_RETURN: Duration = Duration::from_secs(1);
/// With `active = "all"`, a node gets new connections only after it has accepted the VIP's packets
/// for this many advertisement intervals, so that all other nodes have learned of it.
const JOIN_INTERVALS: u32 = 2;

/// This node's view of the *ring* of one VIP: the chain of the nodes that have connections of it.
/// Each of them passes the packets of connections that it doesn't have to the next one.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PacketPassingRingView {
    /// Since when this node has been in the ring, the chain of the nodes whose kernels accept the
    /// VIP's packets. `None` while it isn't.
    joined_at: Option<Time>,
    /// This node gets a share of the VIP's new connections. Always false without `active = "all"`.
    pub(super) serves: bool,
    /// The kernel refuses the firewall rules that pass packets on to the next node.
    pub(crate) is_refused: bool,
    /// The MAC address of the node that passes the VIP's packets on to this one, or would do so
    /// after a move. This node expects test packets from it.
    #[serde(skip)]
    pub(crate) peer: Option<Mac>,
    /// Whether the test packets of `peer`, the node that passes the VIP's packets on to this one,
    /// arrive here. `None` before the first result.
    pub(super) is_reached: Option<bool>,
    /// This node's MTU in bytes, if test packets of that size from `peer` are lost and smaller ones
    /// arrive.
    pub(super) blocked_mtu: Option<u16>,
    /// With `announce = "route"`: until when the guard keeps the VIP's route announced.
    pub(crate) routed_until: Option<Time>,
    /// This node has taken the VIP from a holder that fell silent, and that may still return.
    #[serde(skip)]
    pub(super) awaits_holder: bool,
    /// The MAC addresses of the other nodes in the ring, the chain of the nodes that have
    /// connections of the VIP.
    others: Vec<Mac>,
    #[serde(skip)]
    pub(crate) ring: Ring,
    #[serde(skip)]
    pub(crate) shares: ConnectionShares,
    /// The nodes that get a share of the new connections, this one included.
    #[serde(skip)]
    pub(super) serving: Vec<MemberId>,
    #[serde(skip)]
    doubts_until: Time,
    #[serde(skip)]
    pub(super) deadline: Option<Time>,
}

/// This node's state for one VIP, as far as it decides whether the node passes the VIP's packets on
/// and gets a share of its new connections.
#[derive(Debug, Clone, Copy)]
pub(super) struct RingRole {
    pub(super) mac: Mac,
    /// This node holds the VIP, or is about to.
    pub(super) holds: bool,
    /// When this node got the VIP. `None` if it doesn't hold the VIP.
    pub(super) held_since: Option<Time>,
    /// This node's kernel has the VIP's addresses but answers no ARP or ND for them, because the
    /// node isn't the holder.
    pub(super) is_hidden: bool,
    pub(super) is_candidate: bool,
    /// Another eligible node is confirmed to have fewer faults than this one.
    pub(super) is_worse: bool,
    /// This node may have more faults than another, or its ports aren't checked yet. It keeps its
    /// share of the clients if it has one, but doesn't get a new one.
    pub(super) may_be_worse: bool,
    /// How many tracked checks don't pass on this node; see [`VipAdvertisement::failed_checks`].
    pub(super) failed_checks: u8,
    /// This node has no room for further clients.
    pub(super) is_full: bool,
}

impl PacketPassingRingView {
    /// Whether the nodes can pass the VIP's packets on, so that connections can continue on this
    /// node while another one holds the VIP. Before the test packets have a result, this is
    /// assumed. A later failure ends the draining.
    pub(super) fn can_pass_packets(&self) -> bool {
        !self.is_refused && self.is_reached != Some(false)
    }

    pub(crate) fn record_test_packet_result(&mut self, reached: SpreadCheckResult) {
        self.is_reached = Some(reached == SpreadCheckResult::ByAll);
        self.blocked_mtu = match reached {
            SpreadCheckResult::BySmall(mtu) => Some(mtu),
            SpreadCheckResult::ByAll | SpreadCheckResult::ByNone => None,
        };
    }

    /// Records that this process was paused for `late`. After a pause of an advertisement interval
    /// or more, this node resets no unknown connection for a while. The other nodes may have
    /// stopped passing packets to it meanwhile.
    pub(crate) fn record_process_pause(&mut self, late: Duration, context: &Context<'_>) {
        let interval = context.node.timing.interval;
        if late >= interval && !self.others.is_empty() {
            self.doubts_until = self
                .doubts_until
                .max(context.now + interval * SKIP_INTERVALS);
        }
    }

    /// Derives from the members' advertisements to which node this one passes the packets of
    /// unknown connections, and which nodes get new connections. Adds the resulting orders for the
    /// guard process to `outputs`.
    pub(super) fn update(
        &mut self,
        vip: &VipSettings,
        role: RingRole,
        holder: Option<MemberId>,
        context: &Context<'_>,
        outputs: &mut Vec<Output>,
    ) {
        let now = context.now;
        let is_member = role.holds || role.is_hidden;
        self.joined_at = is_member.then(|| self.joined_at.unwrap_or(now));
        self.deadline = None;
        self.awaits_holder = false;
        let others = if is_member || vip.is_all_active {
            self.collect_other_ring_members(vip.id, role, context)
        } else {
            Vec::new()
        };

        let mut ring = if is_member {
            self.find_place_in_packet_passing_ring(role.mac, &others, context)
        } else {
            self.leave_packet_passing_ring()
        };

        let others: Vec<_> = others.into_iter().filter(|other| other.has_share).collect();
        self.serves =
            vip.is_all_active && self.may_get_new_connections(vip, role, &others, context);
        ring.shares_new_clients = self.serves && role.is_hidden;
        if std::mem::replace(&mut self.ring, ring) != ring {
            outputs.push(Output::Order(vip.id, VipOrder::SetRing(ring)));
        }
        self.serving = others
            .iter()
            .map(|other| other.id)
            .chain(self.serves.then_some(context.me))
            .collect();
        let macs = others
            .iter()
            .map(|other| other.vip.mac)
            .chain(self.serves.then_some(role.mac));
        let mut shares = ConnectionShares::default();
        if vip.is_all_active {
            // With `announce = "route"` the router spreads the connections, so the guard gets no
            // nodes.
            if !vip.is_routed {
                shares.nodes.extend(macs);
            }
            shares.nodes.sort_unstable();
            shares.steps = ring.steps;
            shares.is_by_source = vip.spreads_by_source;
        }
        let peer = test_packet_sender(vip, role, holder, context);
        if peer != self.peer {
            // After an upgrade no earlier peer is known, so the old daemon's result stays.
            if self.peer.is_some() {
                self.is_reached = None;
            }
            self.peer = peer;
            outputs.push(Output::Order(vip.id, VipOrder::SetPeer(peer)));
        }
        if self.shares != shares {
            self.shares = shares;
            outputs.push(Output::SharesChanged { vip: vip.id });
        }
        self.update_route(vip, context, outputs);
    }

    /// Collects the other nodes that have connections of the VIP, including those that have fallen
    /// silent recently and may return. Also sets the timers for the silent ones.
    fn collect_other_ring_members<'a>(
        &mut self,
        vip: VipId,
        role: RingRole,
        context: &Context<'a>,
    ) -> Vec<RingPeer<'a>> {
        let now = context.now;
        let members = context.members;
        let holders = members
            .holders(vip)
            .filter(|other| !other.vip.in_ring && (role.holds || role.is_hidden));
        let in_ring = members.has_member_in_ring(vip).then(|| {
            members
                .advertising_vip(vip)
                .filter(|other| other.vip.in_ring)
        });
        let mut others = Vec::new();
        for MemberWithVipEntry { id, member, vip } in holders
            .chain(in_ring.into_iter().flatten())
            .filter(|other| !other.member.is_confirmed_dead())
        {
            let advertisement = member.advertisement();
            let timeout = advertisement.hang_timeout.max(SHORTEST_TIMEOUT) + LATE_RETURN;
            let doubt_after = advertisement.interval * DOUBT_INTERVALS;
            let skip_after = advertisement.interval * SKIP_INTERVALS;
            // Whether this node has replaced that member as the holder because it fell silent. One
            // that has advertised since the takeover is a second holder instead, and will drain its
            // connections.
            let is_replaced = role.holds
                && !vip.in_ring
                && role
                    .held_since
                    .is_none_or(|since| member.advertised_at() < since);
            // Wait two intervals longer than `hang_timeout` for a replaced holder. Its pause can
            // begin just before one advertisement is due, and end just after another.
            let silence = if is_replaced {
                advertisement.hang_timeout + doubt_after
            } else {
                skip_after + timeout
            };
            let outdated_at = member.last_seen_at() + silence;
            let mut seen_at = member.last_seen_at();
            if now >= seen_at + doubt_after {
                seen_at = seen_at.max(last_seen_by_others(id, context));
            }
            let given_up_at = if is_replaced {
                outdated_at
            } else {
                seen_at + silence
            };
            if now >= given_up_at {
                continue;
            }
            self.awaits_holder |= is_replaced;
            if is_replaced && now >= seen_at + doubt_after {
                // Keep the ring in doubt until a returning holder could have got the VIP back.
                // Passing packets on doesn't save those of its connections that have no socket,
                // such as Docker's, so they must not be reset meanwhile.
                self.doubts_until = self
                    .doubts_until
                    .max(now + context.node.timing.max_failback_time());
            }
            let doubted_at = seen_at + doubt_after;
            let skipped_at = seen_at + skip_after;
            let times = [doubted_at, skipped_at, outdated_at, given_up_at];
            self.schedule_update_at(times.into_iter().filter(|at| now < *at).min());
            let has_other_view = !member.receives_same_nodes(context.me);
            others.push(RingPeer {
                id,
                vip,
                is_doubted: is_replaced || has_other_view || now >= doubted_at,
                is_skipped: now >= skipped_at,
                has_share: vip.serves && now < skipped_at.min(outdated_at),
            });
        }
        others
    }

    fn find_place_in_packet_passing_ring(
        &mut self,
        own: Mac,
        others: &[RingPeer<'_>],
        context: &Context<'_>,
    ) -> Ring {
        let now = context.now;
        // Skip silent nodes only if another node remains. If all are silent, they are in the way of
        // no other node, and stay in the ring: perhaps only their daemons are late.
        let skips = others.iter().any(|other| !other.is_skipped);
        let members = others.iter().filter(|other| !(skips && other.is_skipped));
        let macs: Vec<Mac> = members
            .map(|other| other.vip.mac)
            .filter(|mac| *mac != own)
            .collect();
        // A node has joined the ring, and others may not know it yet. So stay in doubt for an
        // interval.
        if macs.iter().any(|mac| !self.others.contains(mac)) {
            self.doubts_until = self.doubts_until.max(now + context.node.timing.interval);
        }
        self.schedule_update_at(Some(self.doubts_until).filter(|until| now < *until));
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
            shares_new_clients: false,
        }
    }

    fn leave_packet_passing_ring(&mut self) -> Ring {
        self.others = Vec::new();
        self.is_reached = None;
        Ring::default()
    }

    /// Whether this node gets a share of the new connections. `serving` are the other nodes that
    /// have one.
    fn may_get_new_connections(
        &mut self,
        vip: &VipSettings,
        role: RingRole,
        serving: &[RingPeer<'_>],
        context: &Context<'_>,
    ) -> bool {
        let Context {
            now, node, members, ..
        } = *context;
        if !role.is_candidate {
            return false;
        }
        let Some(joined_at) = self.joined_at else {
            return false;
        };
        // Only nodes with a share are compared, so a fault that all of them have takes no share.
        let own = ActiveActiveRank::new(role.failed_checks, role.is_full);
        let is_better =
            |other: &RingPeer<'_>| ActiveActiveRank::from_advertisement(other.vip) > own;
        let is_worse = role.is_worse || serving.iter().any(is_better);
        if role.holds {
            // If no other node serves, a worse holder is better than none. A holder announces its
            // route in any case.
            return serving.is_empty() || vip.is_routed || !is_worse;
        }
        let known_at = joined_at + node.timing.interval * JOIN_INTERVALS;
        self.schedule_update_at(Some(known_at).filter(|at| now < *at));
        // A former holder has had no test of the spread packets yet. It keeps serving until there
        // is a result.
        let is_reached = !vip.checks_spreading || self.is_reached.unwrap_or(self.serves);
        now >= known_at
            && is_reached
            && !is_worse
            && (self.serves || !role.may_be_worse)
            && node.quorum.as_ref().is_none_or(|quorum| {
                quorum.count_running_voters(members, now) >= quorum.voters().majority_size()
            })
    }

    /// Renews or withdraws this node's route for a VIP with `announce = "route"`, depending on
    /// whether the node gets new connections. Each order to the guard process expires like a
    /// holder's lease, so that the route of a hung daemon ends.
    fn update_route(
        &mut self,
        vip: &VipSettings,
        context: &Context<'_>,
        outputs: &mut Vec<Output>,
    ) {
        let timing = context.node.timing;
        let until = (vip.is_routed && self.serves).then(|| context.now + timing.vip_hold_time());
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

    fn schedule_update_at(&mut self, at: Option<Time>) {
        self.deadline = self.deadline.into_iter().chain(at).min();
    }
}

/// Another node in the VIP's ring, the chain of the nodes that have connections of the VIP.
struct RingPeer<'a> {
    id: MemberId,
    vip: &'a VipAdvertisement,
    is_doubted: bool,
    is_skipped: bool,
    /// The member gets new connections. If only other nodes receive its advertisements, this soon
    /// becomes false, because this node would not learn of its drain.
    has_share: bool,
}

/// The MAC address of the node whose test packets this one expects. They show whether the network
/// delivers the VIP's packets that one node passes on to another. That node is the holder, or on
/// the holder its likely successor. Only alive nodes count: a silent one would fail the test
/// although it may only pause.
fn test_packet_sender(
    vip: &VipSettings,
    role: RingRole,
    holder: Option<MemberId>,
    context: &Context<'_>,
) -> Option<Mac> {
    // Only a node that has the addresses runs the test. A plain backup must send nothing from the
    // VIP's address, because some switches learn from such packets.
    let is_checked = if vip.is_all_active {
        vip.checks_spreading && role.is_hidden && !role.holds
    } else {
        vip.drains_after_move() && (role.holds || role.is_hidden)
    };
    let is_peer = |peer: &MemberWithVipEntry<'_>| {
        // A node that an operator has drained still counts as the peer, so that the test's result
        // doesn't vanish with a move.
        let is_working = matches!(peer.vip.ineligibility, None | Some(Cause::Drain));
        peer.member.is_alive(context.now) && is_working && (role.holds || Some(peer.id) == holder)
    };
    let others = is_checked.then(|| context.members.advertising_vip(vip.id))?;
    let best = others
        .filter(is_peer)
        .max_by_key(|other| (other.vip.ineligibility.is_none(), Rank::of_member(other)));
    best.map(|other| other.vip.mac)
}

/// When any other member last received an advertisement of the node `id`. With that time, neither
/// lost datagrams nor a firewall between two nodes make this node stop passing packets to `id`.
fn last_seen_by_others(id: MemberId, context: &Context<'_>) -> Time {
    let receipts = context
        .members
        .iter()
        .filter_map(|(_, member)| member.last_receipt_from(id));
    receipts.max().unwrap_or(Time::ZERO)
}
