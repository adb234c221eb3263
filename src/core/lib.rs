//! The decisions of one node: which VIPs it holds, which backends it uses, and what it sends to the
//! other nodes.
//!
//! The core is pure: it uses no clock, socket, thread, randomness or logging. In each [round] of
//! the control loop the driver passes all inputs to [`Core::record`], calls [`Core::decide`] once,
//! and carries out the outputs that [`Core::poll_output`] returns. The same inputs at the same
//! times give the same outputs, so that tests can simulate thousands of clusters.
//!
//! `PROTOCOL.md` in this directory specifies the election. Read it first.
//!
//! # Terms
//!
//! * **Guard**: the privileged process on the same node that adds and removes the addresses of
//!   VIPs.
//! * **Hold**: a lease of a VIP to a node. The guard removes the addresses at its end unless the
//!   core renews it.
//! * **Term**: the number of a hold.
//! * **Claim**: a node's announcement that it is about to order a hold.
//! * **Beacon**: an advertisement of a holder that is also sent by multicast on the VIPs' networks.
//! * **Fence**: a packet filter of the guard. It blocks the VIPs of a node that sends no beacons.
//! * **Ring**: the daisy chain of the nodes that have connections of a VIP. Each passes the packets
//!   of other connections to the next one.
//! * **Grant**: a member's vote for a holder, for a limited time. Only needed with
//!   `quorum = "majority"`.
//!
//! # Modules
//!
//! A module imports only from those above it in this table.
//!
//! | module | has |
//! |---|---|
//! | `model` | the data that all parts share: ids, times, settings, messages, overrides, causes and reasons |
//! | `guard` | the decisions of the guard process: addresses, fence, and its checks of the network |
//! | `members` | the roster of the other nodes, and their latest advertisements |
//! | `paths` | path checks, and what their results mean |
//! | `event` | the inputs and outputs |
//! | `services` | backends and checks, and which backends get clients |
//! | `election` | the rules that keep a VIP on one node at most |
//! | `node` | what all VIPs share, and whether this node may hold any |
//! | `policy` | which node should hold a VIP (`policy/POLICY.md`) |
//! | `vip` | the state machine of one VIP on this node (`vip/STATES.md`), and its ring |
//! | `limits` | this node's share of each backend's `max_connections` |
//! | `control` | [`Core`], the steps of a round, the supervision of guard and forwarder, `notify`, the state for a new daemon |

mod model;

pub mod guard;

mod members;

pub mod paths;

mod event;

mod services;

mod election;

mod node;

mod policy;

mod vip;

pub mod limits;

mod control;

pub use self::control::{
    Core, Outlook, SavedState, ideal_guard_reply, notify, round, supervisor, watch,
};
pub use self::election::Rank;
pub use self::election::quorum::{ChangeError, KnownLists, Quorum};
pub use self::event::{Claimant, Input, InputKind, MemberGossip, Output, Transfers};
pub use self::members::{
    Absence, Advertising, BLOCKED_INTERVALS, Member, MemberState, Members, Named, NodeRecord,
    Roster, Views, silence_until_suspect,
};
pub use self::model::*;
pub use self::policy::{Candidacy, Contribution, MoveRefusal, NodeOrder, Shortage};
pub use self::services::{
    Backend, CheckResult, Endpoint, EndpointState, Health, Pool, PoolTarget, Pools, Reach, Service,
};
pub use self::vip::VipInstance;
