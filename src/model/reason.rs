//! The reasons why a node that is eligible for a VIP holds it, or doesn't.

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
    /// The holder has fewer faults (failed self-tests, such as a silent gateway) than the node.
    MoreFaults,
    /// The node has fewer faults (failed self-tests) than the holder, but fails a tracked check
    /// that the holder passes.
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
    /// The node's failback is delayed, because it has lost the VIP repeatedly.
    BackOff,
    /// A self-test, such as that of the gateway, fails on the holder. The VIP stays until the next
    /// runs have shown whether it fails on this node, too.
    AwaitsProof,
    /// A self-test, such as that of the gateway, fails on the holder, but has no result on this
    /// node. The node may have the same fault, so a move might not help.
    NoProof,
    /// The node has only just got the VIP's network back, or may be losing it.
    Recovering,
    /// The node and the holder disagree about the health of a backend. The node has run too few
    /// health checks to confirm its result, or to count the backend as unreachable only from there.
    BackendsUnconfirmed,
    /// A check or service that the VIP tracks has no result on the node yet.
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
    /// The path check (another node's test connection) of the node's ports has no result yet.
    PortUnchecked,
    /// The holder waits for a still better node that is about to become ready, so that the VIP
    /// moves only once.
    BetterNodeExpected,
    /// Another node is first in line for the VIP. The holder keeps the VIP for now, and advertises
    /// only its reason for refusing that node.
    NotFirst,
    /// The holder and the node have not exchanged their latest state yet.
    Pending,
    /// The holder can't reach the backends of a service, and the node can. But the node has had
    /// failed or late health checks of them too, so the VIP moves only when the difference has
    /// lasted for a minute.
    Unsteady,
    /// When the node last got the VIP for a try, other nodes again could not connect to the VIP's
    /// ports. The next try waits for a back-off.
    FailedTry,
    /// The node's configuration file is older than the holder's.
    OlderFile,
}

impl Reason {
    /// Whether the reason ends by itself within seconds. The node then gets the VIP, unless another
    /// reason follows.
    pub const fn is_transient(self) -> bool {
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
