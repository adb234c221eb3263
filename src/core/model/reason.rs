//! Why an eligible node holds a VIP, or doesn't.

use strum::VariantArray;

/// Why an eligible node holds a VIP, or doesn't. Advertisements carry the position of a variant:
/// add new ones at the end.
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
    /// The node has handed the VIP over because it failed the path checks.
    PathFailed,
    /// The node has just had its backends again, or may be losing its clients.
    Recovering,
    /// Another node has usable backends for more services.
    FewerServices,
    /// The node would use other backends than the holder, and has had too few health checks to be
    /// sure.
    BackendsUnconfirmed,
    /// Something that the VIP tracks has no result on the node yet.
    TrackUnchecked,
    /// The node's advertisements don't show that it receives the holder.
    HolderNotReceived,
    /// The node's guard is starting.
    GuardStarting,
    /// The node doesn't have all forwarded connections of the holder yet.
    ConnectionSync,
    /// The node would not get the votes of a majority: it reaches too few voters, or these have
    /// just started.
    NoMajority,
    /// The holder has lost its backends, and doesn't know yet whether the node has, too.
    BackendsCompared,
    /// A port is closed on the node, and open on another one.
    PortClosed,
    /// The check of the node's ports has no result yet.
    PortUnchecked,
    /// The node has lost the VIP repeatedly.
    FailbackDelayed,
    /// A still better node may follow.
    BetterNodeExpected,
    /// The holder has an objection to a better node, and advertises only that one.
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
    /// Whether the reason ends by itself within seconds, so that the node gets the VIP unless
    /// another reason follows.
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
