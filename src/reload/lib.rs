//! The decision whether a running node may switch to a new configuration file, and the protocol by
//! which one node or all nodes do so.
//!
//! This crate is pure: it uses no clock, socket, file, thread, randomness or logging. Its caller, the
//! *host*, measures and acts. The daemon's host is `src/daemon/reload`, and the simulator's is
//! `tests/sim/reloads.rs`.
//!
//! | module | question | begin at |
//! |---|---|---|
//! | `trial` | What would this file do on one node? Is that an outage, given the other nodes? | [`Trial`], [`judge_forecasts`] |
//! | `protocol` | Which nodes are asked what, and when is the file applied? | [`Reloader`] |
//!
//! `chinthe reload`, `reload --cluster` and an upgrade are each one [`Command`] of the [`Reloader`].
//! `chinthe apply` and `doctor` have a file that no daemon has yet, so they run the [`Trial`] in their
//! own process. `apply` then copies the file, and gives the command for the cluster.
//!
//! The daemons never send a file. Each node reads its own *files*: the configuration file, and the
//! secret and certificates that it names. Nodes compare only the *digest* of the configuration.
//!
//! `README.md` follows one reload through the files, and says where a refusal is kept.

mod trial;

mod protocol;

pub use self::protocol::{
    Answer, Answers, Ask, Candidate, Checked, Command, Conclusion, Depth, FileVerdict, Membership,
    NEW_DAEMON_TIMEOUT, NoAnswer, Output, Question, Refusal, ReloadId, Reloader, Scope, Summary,
    TrialError,
};
pub use self::trial::*;
