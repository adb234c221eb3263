//! Why an eligible node holds a VIP, or doesn't.

use strum::VariantArray;

/// Why an eligible node holds a VIP, or doesn't. Advertisements encode a variant as its index: add
/// new ones at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub enum Reason {
    /// The node is the holder.
    Holds,
    /// No node holds the VIP, and the election is not over.
    Vacant,
    /// No node holds the VIP, but another machine answers for the address.
    AddressAnswered,
    /// The holder has fewer faults.
    MoreFaults,
    /// The node has fewer faults, but fails a tracked check that the holder passes.
    CheckFailed,
    /// The holder has a higher priority.
    LowerPriority,
    /// The holder has the same priority, and an operator has moved the VIP to it.
    MovedElsewhere,
    /// The holder has the same priority.
    EqualPriority,
    /// The node has `preempt = false`.
    NoPreempt,
    /// The node's configuration differs from the holder's, and isn't known to be newer.
    OtherFile,
    /// The node's `preempt_delay` has not passed.
    PreemptDelay,
    /// The node waits because it has lost the VIP repeatedly.
    BackOff,
    /// The holder fails an indicator, and the next runs will show whether the node fails it, too.
    AwaitsProof,
    /// The holder fails an indicator that has no result on the node.
    NoProof,
    /// The node has only just got the VIP's network back, or may be losing it.
    Recovering,
    /// The node's verdict on a backend differs from the holder's, and it has run too few health
    /// checks to confirm it, or to count the backend as lost.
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
    /// The path check of the node's ports has no result yet.
    PortUnchecked,
    /// The holder waits for a still better node that is about to become ready, so that the VIP
    /// moves only once.
    BetterNodeExpected,
    /// The holder keeps the VIP from a still better node, and advertises only its reason for that
    /// one.
    NotFirst,
    /// The holder and the node have not exchanged their latest state yet.
    Pending,
    /// The holder has lost the backends of a service. The node reaches them, but has had failed or late
    /// checks of them, so the difference has to last for a minute.
    Unsteady,
    /// The node has failed the path checks again when it was tried, and the next try waits.
    FailedTry,
    /// The node's configuration file is older than the holder's.
    OlderFile,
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
                | Self::AwaitsProof
                | Self::PortUnchecked
                | Self::BetterNodeExpected
                | Self::Pending
        )
    }
}
