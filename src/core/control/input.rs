//! The core's inputs, by the part that records them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::local::NodeInput;
use crate::model::{
    BackendLoads, ConnectionList, Incarnation, MemberId, Message, Override, OverrideHistory,
    OverrideStamp, OverrideTarget, Resignation, VipId,
};
use crate::path_checks::PathInput;
use crate::services::HealthInput;
use crate::vip::VipInput;
use crate::writer::WriterInput;
use chinthe_election::members::NodeRecord;

/// An event that the daemon passes to the core. An input about an unknown VIP, service or backend is
/// ignored: a reload may have removed it.
#[derive(Debug, Clone, PartialEq, Eq, strum::EnumCount)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
#[allow(clippy::large_enum_variant, reason = "most inputs are advertisements")]
pub enum Input {
    Peer(PeerInput),
    Node(NodeInput),
    Guard(GuardInput),
    Vip(VipId, VipInput),
    Health(HealthInput),
    Path(PathInput),
    Writer(WriterInput),
    /// The values that a running member has published by gossip. `wall_clock` is this node's
    /// present time, in milliseconds since the Unix epoch.
    Gossip {
        member: MemberId,
        values: MemberGossip,
        wall_clock: u64,
    },
    /// An operator sets an override on this node, such as the drain of a backend or the move of a VIP.
    Command {
        target: OverrideTarget,
        entry: Override,
    },
    /// An override that another node or the old daemon of an upgrade has passed on.
    Override {
        target: OverrideTarget,
        entry: Override,
    },
    /// All entries of a member's table of overrides have been recorded. They have these `stamps`.
    OverrideTable {
        history: OverrideHistory,
        stamps: BTreeSet<OverrideStamp>,
    },
    /// This node's open connections and waiting clients at each backend, in reply to
    /// [`Output::CountBackendLoads`](crate::Output::CountBackendLoads).
    BackendLoads(BackendLoads),
    /// The daemon's process has not run for about this time.
    Paused(Duration),
}

/// A message from another node.
#[derive(Debug, Clone, PartialEq, Eq, strum::EnumCount)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
#[allow(clippy::large_enum_variant, reason = "most inputs are advertisements")]
pub enum PeerInput {
    /// An authenticated message from another member. `age` is how long it has waited in the socket.
    Received {
        from: MemberId,
        address: IpAddr,
        incarnation: Incarnation,
        message: Message,
        age: Duration,
    },
    /// The guard process of member `of` has given up a VIP on that member's behalf, because the
    /// member's daemon has died or hangs.
    GuardResigned {
        of: MemberId,
        resignation: Resignation,
    },
}

/// News of the guard that concern all VIPs.
#[derive(Debug, Clone, PartialEq, Eq, strum::EnumCount)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum GuardInput {
    /// The id of the run of the guard process that may resign from VIPs on this node's behalf from
    /// now on.
    Incarnation(Incarnation),
    /// Whether a guard has started and takes orders.
    Runs(bool),
    /// The guard has installed the fence. It lets packets pass only until the present holds end, so
    /// a beacon has to extend that before then.
    FenceInstalled,
    /// Whether the kernel refuses the rules that pass the packets of unknown connections on to the
    /// next node.
    RingRefused(bool),
    /// The guard has listed some of this node's TCP connections. The core sends the list to the
    /// other members, which reset these clients if this node dies.
    ConnectionsListed(ConnectionList),
}

/// The values that a member publishes by gossip and that the core needs, to maintain the list of
/// the cluster's nodes and to end operator overrides whose target is gone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberGossip {
    /// The address of the member's admin server, if other machines can reach it.
    pub admin: Option<SocketAddr>,
    /// The nodes that the member has on record but that don't run: its
    /// [`Roster::absent_node_records`](crate::Roster::absent_node_records).
    pub absent_nodes: Vec<(MemberId, NodeRecord)>,
    /// The stamps of the operator overrides whose backend, VIP or node the member doesn't have: its
    /// [`Core::orphaned_overrides`](crate::Core::orphaned_overrides).
    pub orphaned_overrides: BTreeSet<OverrideStamp>,
    /// The member's [`Core::dead_addresses`](crate::Core::dead_addresses).
    pub dead_addresses: Option<BTreeSet<OverrideStamp>>,
}
