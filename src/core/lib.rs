//! The decisions of one node: which VIPs it holds, which backends it uses, and what it sends to the
//! other nodes.
//!
//! The core is pure: it uses no clock, socket, thread, randomness or logging. In each [round] of
//! the control loop the driver passes all inputs to [`Core::record`], calls [`Core::decide`] once,
//! and carries out the outputs that [`Core::poll_output`] returns. The same inputs at the same
//! times give the same outputs, so that tests can simulate thousands of clusters.
//!
//! [`chinthe_election`] keeps a VIP on one node at most. Read it first.
//! `src/README.md` explains the terms, such as guard, hold, beacon, fence and ring.
//!
//! # Modules
//!
//! A part has its inputs in `input.rs`, and describes itself in `observation.rs`.
//! A module imports only from those above it in this table.
//!
//! | module | has |
//! |---|---|
//! | `model` | the data that all parts share: indicators, overrides, and all of [`chinthe_model`] |
//! | `path_checks` | path checks, and what their results mean |
//! | `output` | the outputs |
//! | `services` | backends and checks, and which backends get clients |
//! | `local` | what all VIPs share, and whether this node may hold any |
//! | `policy` | which node should hold a VIP (`policy/POLICY.md`) |
//! | `vip` | [`Vips`]: the state machine of each VIP on this node (`vip/STATES.md`), and its ring |
//! | `limits` | this node's share of each backend's `max_connections` |
//! | `connection_probes` | when TCP looks for dead connections |
//! | `silence` | [`Silences`]: which backends reply to the clients of no node |
//! | `path_check_plan` | which path checks this node runs, and how often |
//! | `waiting_clients` | the resets for the clients of a dead node |
//! | `overrides` | when the operators' overrides apply, and when one ends |
//! | `writer` | the one server that gets all clients with `balance = "single"` (`writer/WRITER.md`) |
//! | `forwarder_watchdog` | when a forwarder without heartbeats counts as hung |
//! | `control` | [`Core`], the steps of a round, the supervision of the guard, `notify`, the state for a new daemon |

mod model;

pub mod path_checks;

mod output;

mod services;

mod local;

mod policy;

mod vip;

pub mod limits;

mod connection_probes;

mod silence;

mod path_check_plan;

mod waiting_clients;

mod overrides;

mod writer;

pub mod forwarder_watchdog;

mod control;

pub use self::control::{
    Core, GuardInput, Input, MemberGossip, Observation, PeerInput, SavedState, ideal_guard_reply,
    notify, round, supervisor,
};
pub use self::local::{ClusterObservation, NodeInput, NodeObservation};
pub use self::model::*;
pub use self::output::{Claimant, DrainLimit, Output, WriterChange};
pub use self::overrides::{OverrideObservation, RestoredOverrides};
pub use self::path_checks::{PathInput, PathObservation};
pub use self::policy::{MoveRefusal, Shortage, SuccessionOrder};
pub use self::services::{
    Admission, Backend, BackendObservation, CheckObservation, Endpoint, EndpointObservation,
    Health, HealthInput, MemberVerdicts, ObservedBackends, Service, ServiceObservation, Services,
    WriterUse,
};
pub use self::silence::{SavedSilences, SilenceReport, Silences};
pub use self::vip::{CandidateObservation, Holders, VipInput, VipInstance, VipObservation, Vips};
pub use self::writer::{BackendClients, WriterInput, WriterPlan};
pub use chinthe_election::members::{
    Absence, BLOCKED_INTERVALS, ConfiguredNode, Member, MemberObservation, MemberState,
    MemberWithVipEntry, Members, NodeRecord, Roster,
};
pub use chinthe_election::quorum::{KnownVoterLists, Quorum, VoteCounting, VoterChangeError};
pub use chinthe_election::{AttemptFailure, Rank, guard};
