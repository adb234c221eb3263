//! The state machine of a VIP on this node. `STATES.md` in this directory specifies it.
//!
//! ```text
//!   Absent ──> Holding ──> Draining ──> Resetting ──> Absent
//!     │          │ ├─────> Paused ──> Draining, Lost
//!     │          │ └─────> Lost ────> Resetting, Paused
//!     └──────────┴───────> Serving ─> Draining, Paused
//! ```
//!
//! Each state leads to Holding when the election gives this node the VIP.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::drain::{DEFAULT_LIMIT, Drain};
use super::resets::{ConnectionResets, ConnectionsToEnd};
use crate::local::Context;
use crate::model::timing::ARP_CONVERGENCE;
use crate::model::{Cause, MemberId, PriorityContribution, Time, Tracked, VipSettings, Weight};
use crate::output::Output;
use chinthe_election::guard::ConnectionsToReset;

/// The shortest time for which a node keeps a VIP's addresses after it has reset their connections.
/// The kernel can't send the TCP resets without the addresses.
const RESET_TIME: Duration = Duration::from_millis(300);
/// With `active = "all"`, how long an eligible node waits before it asks the guard process again
/// for a VIP's addresses, after the kernel has refused to hide them from ARP and ND.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// What this node does with a VIP's addresses and connections. An upgrade passes it on, so the
/// names are part of the saved state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum AddressPresence {
    /// The kernel doesn't have the VIP's addresses. With `active = "all"`, an eligible node may add
    /// them from `retry_at` on.
    Absent { retry_at: Time },
    /// This node holds the VIP: it answers ARP and ND, and serves all ports.
    Holding,
    /// This node has lost the VIP abruptly, and the kernel doesn't have the addresses. The
    /// remaining connections need a reset once another node has the VIP.
    Lost,
    /// With `active = "all"`: this node isn't the holder, but is eligible, and gets a share of the
    /// clients unless it is worse than another node. After a network outage it resets no connection
    /// of a remote client before `paused_until`.
    Serving { paused_until: Time },
    /// This node's network has failed, perhaps only for a moment. It may get the VIP back before
    /// `until`, so all connections are kept.
    Paused { until: Time, drain: Drain },
    /// This node gets no new clients. The open connections of services and at `local_ports`
    /// continue, because the new holder passes their packets on to this node.
    Draining(Drain),
    /// The kernel has the VIP's addresses only so that it can send TCP resets for all remaining
    /// connections.
    Resetting { since: Time },
}

/// The inputs of the state machine for a VIP's addresses and connections, apart from those that all
/// VIPs of the node share.
#[derive(Clone, Copy)]
pub(super) struct PresenceInputs<'a> {
    pub(super) vip: &'a VipSettings,
    /// Why this node isn't eligible for the VIP; `None` if it is.
    pub(super) ineligibility: Option<Cause>,
    /// This node isn't eligible because it has lost the VIP's network, perhaps only for a moment.
    pub(super) lacks_network: bool,
    /// The other node that holds the VIP.
    pub(super) holder: Option<MemberId>,
    /// That node has held the VIP for less than `hang_timeout`, the length of a pause.
    pub(super) is_holder_new: bool,
    /// The VIP has `active = "all"`, and this node is eligible and can pass packets on.
    pub(super) may_serve: bool,
    pub(super) ring_works: bool,
    /// This node has taken the VIP from a silent holder that may still return.
    pub(super) awaits_holder: bool,
    /// When and why this node last released the VIP.
    pub(super) released: Option<(Time, Cause)>,
}

impl AddressPresence {
    pub(super) const ABSENT: Self = Self::Absent {
        retry_at: Time::ZERO,
    };
    const SERVING: Self = Self::Serving {
        paused_until: Time::ZERO,
    };

    /// The state after the kernel has refused to keep the VIP's addresses without answering ARP or
    /// ND: the node has no addresses, and may try again in 2 s.
    pub(super) fn after_arp_hiding_refused(now: Time) -> Self {
        Self::Absent {
            retry_at: now + RETRY_INTERVAL,
        }
    }

    /// Whether the kernel has the addresses, and must not answer ARP or ND for them.
    pub(super) fn is_hidden_from_arp(&self) -> bool {
        !matches!(self, Self::Absent { .. } | Self::Holding | Self::Lost)
    }

    /// Whether the other nodes have to pass the packets of unknown connections to this one.
    pub(super) fn is_in_packet_passing_ring(&self) -> bool {
        matches!(
            self,
            Self::Serving { .. } | Self::Paused { .. } | Self::Draining(_)
        )
    }

    /// Since when this node has kept the VIP's addresses only to drain or reset its remaining
    /// connections. `None` in the other states.
    pub(super) fn draining_since(&self) -> Option<Time> {
        match self {
            Self::Paused { drain, .. } | Self::Draining(drain) => Some(drain.since),
            Self::Resetting { since } => Some(*since),
            Self::Absent { .. } | Self::Holding | Self::Lost | Self::Serving { .. } => None,
        }
    }

    /// The state of the VIP's addresses and connections after this node has released the VIP. After
    /// a planned move (`is_planned`), the open connections drain.
    pub(super) fn after_release(
        &self,
        is_planned: bool,
        facts: PresenceInputs<'_>,
        context: &Context<'_>,
    ) -> Self {
        match self {
            _ if self.is_hidden_from_arp() => self.clone(),
            _ if facts.may_serve => Self::SERVING,
            _ if is_planned => Self::draining_or_paused(None, facts, context),
            Self::Holding => match time_to_wait_for_new_holder(facts, context) {
                Some(time) => Self::draining_or_paused(Some(context.now + time), facts, context),
                None => Self::Lost,
            },
            _ => self.clone(),
        }
    }

    fn draining_or_paused(
        ends_at: Option<Time>,
        facts: PresenceInputs<'_>,
        context: &Context<'_>,
    ) -> Self {
        let drain = Drain::new(context.now, ends_at);
        if facts.lacks_network {
            let until = context.now + context.node.timing.max_failback_time();
            Self::Paused { until, drain }
        } else {
            Self::Draining(drain)
        }
    }

    /// Makes the state transitions that are due, and orders the proxy to close the connections of
    /// the services whose draining is over.
    pub(super) fn update(
        &mut self,
        resets: &ConnectionResets,
        facts: PresenceInputs<'_>,
        context: &Context<'_>,
        outputs: &mut Vec<Output>,
    ) {
        let now = context.now;
        let timing = context.node.timing;
        if let Self::Paused { until, drain } = self
            && facts.lacks_network
            && now.since(drain.since) < timing.hang_timeout
        {
            *until = now + timing.max_failback_time();
        }
        let has_moved = matches!(self, Self::Draining(_));
        if let Self::Paused { drain, .. } | Self::Draining(drain) = self
            && !facts.may_serve
        {
            if facts.holder.is_some() && !facts.lacks_network {
                drain.stop_waiting_for_holder();
            }
            drain.update(facts.vip, facts.holder, has_moved, context, outputs);
        }
        if let Some(next) = self.next_state(resets, facts, context) {
            *self = next;
            // No state returns while the facts stay the same, so this ends.
            self.update(resets, facts, context, outputs);
        }
    }

    /// Records a new client on this node that has not reached the holder.
    pub(super) fn record_own_client(&mut self, now: Time) {
        if let Self::Draining(drain) = self {
            drain.record_own_client(now);
        }
    }

    /// The state to which this one has to change now; `None` if it stays. Only the VIP's election
    /// begins and ends `Holding`.
    fn next_state(
        &self,
        resets: &ConnectionResets,
        facts: PresenceInputs<'_>,
        context: &Context<'_>,
    ) -> Option<Self> {
        let now = context.now;
        let is_stopping = context.node.stop.is_some_and(|stop| now >= stop.cuts_at);
        let resetting = Self::Resetting { since: now };
        let cuts = self.connections_to_end(resets, facts, context);
        let has_reset = resets.are_done(cuts, is_stopping, now);
        match self {
            Self::Holding => None,
            Self::Absent { retry_at } => {
                (facts.may_serve && now >= *retry_at).then_some(Self::SERVING)
            }
            Self::Serving { .. } => {
                (!facts.may_serve).then(|| Self::draining_or_paused(None, facts, context))
            }
            Self::Paused { until, .. } if facts.may_serve => Some(Self::Serving {
                paused_until: *until,
            }),
            _ if facts.may_serve => Some(Self::SERVING),
            Self::Lost => match wait_for_network_restart_until(facts, context) {
                Some(ends_at) => Some(Self::draining_or_paused(Some(ends_at), facts, context)),
                // The holder's messages can arrive before this node knows that its network is back.
                None if has_outage_hit_all_nodes(facts) => {
                    (!facts.lacks_network).then(|| Self::Draining(Drain::new(now, None)))
                }
                None => facts.holder.map(|_| resetting),
            },
            Self::Paused { .. } | Self::Draining(_) if is_stopping => Some(resetting),
            Self::Paused { until, drain } if now >= *until => Some(Self::Draining(drain.clone())),
            Self::Paused { drain, .. } => {
                drain.has_wait_for_holder_expired(now).then_some(Self::Lost)
            }
            // No connection can continue if the holder can't pass its packets on to this node, or
            // if the VIP has no port whose connections drain.
            Self::Draining(_) if !facts.ring_works || !facts.vip.drains_after_move() => {
                Some(resetting)
            }
            // The time of all connections is over.
            Self::Draining(_) if cuts.services && cuts.programs.local_ports => Some(resetting),
            Self::Draining(drain) => {
                // New connections can begin until all clients have learned the new holder.
                let is_empty =
                    resets.has_no_open_connection() && now.since(drain.since) >= ARP_CONVERGENCE;
                (has_reset && (is_empty || drain.has_wait_for_holder_expired(now)))
                    .then_some(Self::ABSENT)
            }
            Self::Resetting { since } => {
                (has_reset && now.since(*since) >= RESET_TIME).then_some(Self::ABSENT)
            }
        }
    }

    /// The kinds of the VIP's connections that this node has to close or reset in its present
    /// state.
    pub(super) fn connections_to_end(
        &self,
        resets: &ConnectionResets,
        facts: PresenceInputs<'_>,
        context: &Context<'_>,
    ) -> ConnectionsToEnd {
        let now = context.now;
        let vip = facts.vip;
        let confirmed = resets.confirmed;
        let mut cuts = ConnectionsToEnd::default();
        match self {
            Self::Absent { .. } | Self::Lost => {}
            // The connections to a silent holder continue if it returns.
            Self::Holding => cuts.programs.stranded = confirmed.stranded || !facts.awaits_holder,
            // A router spreads the clients of all ports.
            Self::Serving { .. } if vip.is_routed => cuts.programs.stranded = true,
            Self::Serving { paused_until } => {
                let has_moved = facts.holder.is_some() && now >= *paused_until;
                let recently = vip.drain_timeout.unwrap_or(DEFAULT_LIMIT);
                let has_held = facts
                    .released
                    .is_some_and(|(at, _)| now.since(at) < recently);
                cuts.services = has_moved && has_held && !facts.ring_works;
                cuts.programs = ConnectionsToReset {
                    stranded: true,
                    local_ports: cuts.services,
                    other_ports: confirmed.other_ports || has_moved,
                };
            }
            Self::Paused { drain, .. } | Self::Draining(drain) => {
                let has_moved = matches!(self, Self::Draining(_));
                let age = now.since(drain.since);
                let is_late =
                    has_moved && (!vip.has_local_ports() || drain.is_over_at_local_ports());
                cuts.services = if vip.has_service() {
                    drain.is_over_for_all_services(context)
                } else {
                    is_late
                };
                cuts.programs = ConnectionsToReset {
                    // A short draining, as after another node's pause, leaves the connections of
                    // this node's clients to that node intact.
                    stranded: confirmed.stranded
                        || resets.connections > Some(0) && age >= ARP_CONVERGENCE,
                    // This reset also covers the sockets that the proxy has closed with unsent
                    // data. So without `local_ports` it waits until the services are cut.
                    local_ports: is_late && (vip.has_local_ports() || cuts.services),
                    other_ports: has_moved,
                };
            }
            Self::Resetting { .. } => {
                cuts.services = true;
                cuts.programs = ConnectionsToReset::PROGRAMS;
            }
        }
        cuts
    }

    /// Whether the VIP has just begun to drain on this node, and the first count of its open
    /// connections is about to arrive. This is true for 300 ms at most.
    pub(super) fn awaits_count_of_draining_connections(
        &self,
        resets: &ConnectionResets,
        now: Time,
    ) -> bool {
        let is_new = self
            .draining_since()
            .is_some_and(|since| now.since(since) < RESET_TIME);
        is_new && self.is_in_packet_passing_ring() && resets.connections.is_none()
    }
}

/// How long a node that has released a VIP because of a fault keeps the addresses, for its open
/// connections, while no other node holds the VIP. `None` if it gives them up at once.
fn time_to_wait_for_new_holder(
    facts: PresenceInputs<'_>,
    context: &Context<'_>,
) -> Option<Duration> {
    let vip = facts.vip;
    match facts.ineligibility? {
        // The network may return within `hang_timeout`, and the connections could then continue.
        _ if facts.lacks_network => Some(context.node.timing.hang_timeout),
        _ if !has_failed_check(vip, context) => None,
        // Keep the connections at `local_ports`: the tracked check may recover, or another node may
        // become able to take the VIP.
        _ if vip.has_local_ports() => {
            Some(vip.drain_timeout.unwrap_or(Duration::MAX).max(RESET_TIME))
        }
        _ => Some(RESET_TIME),
    }
}

/// Until when a node keeps its connections while it waits for its network, if another program has
/// removed the VIP's addresses and the network has then failed. `None` otherwise. A restart of the
/// network service looks like that: it removes all addresses, and the guard process reports the
/// VIP's first.
fn wait_for_network_restart_until(
    facts: PresenceInputs<'_>,
    context: &Context<'_>,
) -> Option<Time> {
    let (released_at, cause) = facts.released?;
    let ends_at = released_at + context.node.timing.hang_timeout;
    let is_restart = cause == Cause::AddressRemoved && facts.lacks_network;
    (is_restart && context.now < ends_at).then_some(ends_at)
}

/// Whether this node has lost its network, and the holder has taken the VIP only now, as after the
/// restart of a switch. No node has answered the clients meanwhile, so their connections are intact.
fn has_outage_hit_all_nodes(facts: PresenceInputs<'_>) -> bool {
    let had_outage = facts
        .released
        .is_some_and(|(_, cause)| cause.is_network_fault());
    had_outage && facts.is_holder_new
}

/// Whether a tracked `[[check]]` has a result that makes this node ineligible, as a failed one
/// without a weight does.
fn has_failed_check(vip: &VipSettings, context: &Context<'_>) -> bool {
    let fails = |tracked: Tracked, weight: Weight| {
        let result = context.node.services.tracked_result(tracked);
        let is_known = result.number.is_some() || result.verdict.is_up().is_some();
        is_known && weight.contribution_for_result(result) == PriorityContribution::Ineligible
    };
    vip.track
        .iter()
        .any(|(tracked, weight)| matches!(tracked, Tracked::Check(_)) && fails(*tracked, *weight))
}
