//! Why an eligible node holds a VIP, or doesn't.

use strum::VariantArray;

/// Why an eligible node holds a VIP, or doesn't. Advertisements encode a variant as its index: add
/// new ones at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub enum Reason {
    /// The node is the holder, and no eligible one has a higher priority.
    Holds,
    /// The node is the holder, although another eligible one has a higher priority.
    HoldsOutranked,
    /// The node is the holder, and an operator has moved the VIP to it.
    HoldsPinned,
    /// No node holds the VIP, and the election is not over.
    Vacant,
    /// No node holds the VIP, but another machine answers for the address.
    AddressAnswered,
    /// An operator has moved the VIP to the holder.
    PinnedElsewhere,
    /// The holder has a higher priority.
    LowerPriority,
    /// The holder has the same priority.
    EqualPriority,
    /// The node has `preempt = false`.
    NoPreempt,
    /// The node's `preempt_delay` has not passed.
    PreemptDelay,
    /// The node has handed the VIP over because other nodes' path checks through the VIP failed.
    PathFailed,
    /// The node's backends have only just come back, or the node may be losing the clients'
    /// network.
    Recovering,
    /// Another node has usable backends for more services.
    FewerServices,
    /// The node's verdict on a backend differs from the holder's, and it has run too few health
    /// checks to confirm it.
    BackendsUnconfirmed,
    /// Something that the VIP tracks has no result on the node yet.
    TrackUnchecked,
    /// The node's advertisements don't show that it receives the holder.
    HolderNotReceived,
    /// The node's guard process is starting, so the node can't add the addresses yet.
    GuardStarting,
    /// The node hasn't received all of the holder's kernel-forwarded connections yet.
    ConnectionSync,
    /// The node would not get the votes of a majority: it reaches too few voters, or these have
    /// just started.
    NoMajority,
    /// The holder has lost its backends, and waits for the node's health checks to show whether the
    /// node has lost them, too.
    BackendsCompared,
    /// Path checks find a service's port closed on the node, and open on another node.
    PortClosed,
    /// The path check of the node's ports has no result yet.
    PortUnchecked,
    /// The failback to the node is delayed, because the node has lost the VIP repeatedly.
    FailbackDelayed,
    /// The holder waits for a still better node that is about to become ready, so that the VIP
    /// moves only once.
    BetterNodeExpected,
    /// The holder keeps the VIP from a still better node, and advertises only its reason for that
    /// one.
    NotFirst,
    /// The holder and the node have not exchanged their latest state yet.
    Pending,
    /// The node's gateway doesn't answer, and that of another node does.
    GatewaySilent,
    /// The node has no default route, and another node has one.
    NoDefaultRoute,
    /// More tracked checks fail on the node than on another one. Only for a VIP with `local_ports`
    /// that all nodes announce by a route.
    CheckFailed,
}

impl Reason {
    /// Whether the reason ends by itself within seconds. The node then gets the VIP, unless another
    /// reason follows.
    pub const fn is_brief(self) -> bool {
        matches!(
            self,
            Self::Recovering
                | Self::BackendsUnconfirmed
                | Self::TrackUnchecked
                | Self::HolderNotReceived
                | Self::GuardStarting
                | Self::ConnectionSync
                | Self::BackendsCompared
                | Self::PortUnchecked
                | Self::BetterNodeExpected
                | Self::Pending
        )
    }
}
