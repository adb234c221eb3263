//! The record of a VIP's change of state. Log lines, counters, traces and status are all derived
//! from it.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr, VariantArray};

use crate::{Time, VipId};

/// One change of a VIP's state on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transition {
    /// The VIP whose state has changed.
    pub vip: VipId,
    /// The VIP's state before the transition.
    pub from: VipState,
    /// The VIP's state after the transition.
    pub to: VipState,
    /// Why the state has changed.
    pub cause: Cause,
    /// When the core decided on the transition.
    pub at: Time,
    /// This node's effective priority at the time of the transition.
    pub priority: u8,
    /// The election term in which this node begins or ceases to hold the VIP.
    pub term: u32,
    /// How long each phase of the takeover took, if `to` is `Active`.
    pub phases: Option<TakeoverPhases>,
}

/// The state of a VIP on one node, with the names of RFC 9568. Advertisements encode a variant as
/// its index, so keep their order.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Serialize,
    Deserialize,
    IntoStaticStr,
    VariantArray,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum VipState {
    /// The node is not a candidate: it is starting, or something tracked with weight 0 is unhealthy
    /// (keepalived: FAULT).
    #[default]
    Initialize,
    /// The node is a candidate and does not hold the VIP.
    Backup,
    /// The node holds the VIP.
    Active,
}

impl VipState {
    /// The state's name in status, logs and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Why a VIP's state changed, or why a node can't hold a VIP. Advertisements encode a variant as
/// its index: add new ones at the end.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    IntoStaticStr,
    VariantArray,
    EnumString,
    Serialize,
    Deserialize,
)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The node became a candidate: it listens, and its backends have been checked.
    Ready,
    /// No node held the VIP.
    Vacant,
    /// The holder was silent, and its address no longer answered.
    HolderSilent,
    /// The holder resigned and named this node, or no better node took the VIP.
    Resignation,
    /// Another node has a higher effective priority, or holds fewer of the VIPs that are spread
    /// over the nodes.
    Priority,
    /// An operator has moved the VIP.
    Moved,
    /// The node is not ready, or something tracked with weight 0 is unhealthy.
    Ineligible,
    /// The interface is missing, is down, or has no carrier.
    LinkDown,
    /// The interface has lost the host's own addresses.
    WithoutAddress,
    /// The kernel refuses an address of the VIP, for example because IPv6 is switched off.
    AddressRefused,
    /// The node reaches no machine on the VIP's network, but another node does.
    ClientsUnreachable,
    /// The node reaches neither peers nor backends.
    Isolated,
    /// Split brain: another node holds the VIP, too, and takes precedence.
    Conflict,
    /// The node no longer has the votes of a majority.
    NoMajority,
    /// The daemon did not renew its time-limited hold on the VIP in time, for example because it
    /// hung.
    HoldExpired,
    /// The guard process, which adds and removes the addresses, has ended or could not hold the
    /// VIP.
    GuardLost,
    /// Another program has removed the address repeatedly.
    AddressRemoved,
    /// An operator drains the node.
    Drain,
    /// The daemon is stopping.
    Shutdown,
    /// Another VIP of the same group has moved, or this node can't hold it.
    Group,
    /// Other nodes can't reach the services through the VIP.
    PathFailed,
    /// A reload has replaced all addresses of the VIP.
    AddressesReplaced,
    /// A running node has a version whose messages this node can't read.
    OtherVersion,
    /// The holder's gateway is silent, and that of another node answers.
    GatewaySilent,
    /// The holder of a VIP with `active = "all"` has no default route, and another node has one.
    NoDefaultRoute,
    /// No program on the holder listens at one of `local_ports`, and one on another node does.
    NoListener,
    /// A service has no usable backend on the holder, and has one on another node.
    NoBackend,
    /// A tracked check fails on the VIP's holder, and a router spreads the clients of the VIP's
    /// `local_ports` over the nodes. The holder can't give up its share of these clients, so the
    /// VIP moves.
    CheckFailed,
}

impl Cause {
    /// Whether a node that releases a VIP for this reason still reaches its clients.
    pub const fn old_holder_still_reaches_clients(self) -> bool {
        matches!(
            self,
            Self::Priority
                | Self::Moved
                | Self::Ineligible
                | Self::Drain
                | Self::Shutdown
                | Self::Group
                | Self::Conflict
                | Self::PathFailed
                | Self::GatewaySilent
                | Self::NoDefaultRoute
                | Self::NoListener
                | Self::NoBackend
                | Self::CheckFailed
        )
    }

    /// Whether the node has lost its network, which may only be a pause. A restart of the network
    /// service can remove the node's own addresses, or switch IPv6 off, while the link stays up.
    pub const fn is_network_fault(self) -> bool {
        matches!(
            self,
            Self::LinkDown
                | Self::WithoutAddress
                | Self::AddressRefused
                | Self::ClientsUnreachable
                | Self::Isolated
        )
    }

    /// The cause's name in logs and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// How long the phases of a takeover took.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TakeoverPhases {
    /// The time from the old holder's last advertisement until this node suspected its failure.
    /// Zero if the old holder resigned.
    pub detect: Duration,
    /// The time from suspecting the old holder's failure, or from its resignation, until this node
    /// decided to take the VIP.
    pub elect: Duration,
    /// The time from the decision to take the VIP until the kernel had the address.
    pub assign: Duration,
}
