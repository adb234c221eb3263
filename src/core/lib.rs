//! The decisions of one node: which VIPs it holds, which backends it uses, and what it sends to the
//! other nodes.
//!
//! The core is pure: it uses no clock, socket, thread, randomness or logging. In each [round] of
//! the control loop the driver passes all inputs to [`Core::record`], calls [`Core::decide`] once,
//! and carries out the outputs that [`Core::poll_output`] returns. The same inputs at the same
//! times give the same outputs, so that tests can simulate thousands of clusters.
//!
//! `PROTOCOL.md` in this directory specifies the election. Read it first.
//! `src/README.md` explains the terms, such as guard, hold, beacon, fence and ring.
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
//! | `path_checks` | path checks, and what their results mean |
//! | `event` | the inputs and outputs |
//! | `services` | backends and checks, and which backends get clients |
//! | `election` | the rules that keep a VIP on one node at most |
//! | `local` | what all VIPs share, and whether this node may hold any |
//! | `policy` | which node should hold a VIP (`policy/POLICY.md`) |
//! | `vip` | the state machine of one VIP on this node (`vip/STATES.md`), and its ring |
//! | `limits` | this node's share of each backend's `max_connections` |
//! | `path_check_plan` | which path checks this node runs, and how often |
//! | `waiting_clients` | the resets for the clients of a dead node |
//! | `orphaned_overrides` | the end of operator overrides whose backend, service, VIP or node is gone |
//! | `reload_outlook` | whether a reload would cause an outage |
//! | `forwarder_watchdog` | when a forwarder without heartbeats counts as hung |
//! | `control` | [`Core`], the steps of a round, the supervision of the guard, `notify`, the state for a new daemon |

mod model;

pub mod guard;

mod members;

pub mod path_checks;

mod event;

mod services;

mod election;

mod local;

mod policy;

mod vip;

pub mod limits;

mod path_check_plan;

mod waiting_clients;

mod orphaned_overrides;

mod reload_outlook;

pub mod forwarder_watchdog;

mod control;

pub use self::control::{Core, SavedState, ideal_guard_reply, notify, round, supervisor};
pub use self::election::Rank;
pub use self::election::quorum::{KnownVoterLists, Quorum, VoterChangeError};
pub use self::event::{Claimant, Input, InputKind, MemberGossip, Output, Transfers};
pub use self::members::{
    Absence, BLOCKED_INTERVALS, ConfiguredNode, Member, MemberState, MemberVerdicts,
    MemberWithVipEntry, Members, NodeRecord, Roster, silence_until_suspect,
};
pub use self::model::*;
pub use self::policy::{Candidacy, MoveRefusal, PriorityContribution, Shortage, SuccessionOrder};
pub use self::reload_outlook::ReloadOutlook;
pub use self::services::{
    Backend, BackendReach, CheckResult, Endpoint, EndpointState, Health, Pool, PoolTarget, Pools,
    Service,
};
pub use self::vip::VipInstance;
