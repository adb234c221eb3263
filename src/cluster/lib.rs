//! How the nodes talk outside the election: they *publish* values, *ask* each other, and *replicate*
//! tables. `PROTOCOL.md` beside this file has the rules and the promises.
//!
//! The crate has no clock, socket, thread or randomness. The caller passes in the time and the messages,
//! and carries out the actions, so `tests/sim` runs this very code. It has two state machines, because
//! the control loop must not spend its time on tables and answers of megabytes:
//!
//! ```text
//!               control loop                          another thread
//!
//!   chitchat ── Directory ──> ClusterView ── NodeState ──> Endpoint <── messages ──> other nodes
//!       core <── Input ──────      ^                         │  ^
//!                                  └───────── News ──────────┘  └── ask, answer
//! ```
//!
//! # Modules
//!
//! A module imports only from those above it in this table.
//!
//! | module | has |
//! |---|---|
//! | [`publish`] | the keys, and the [`Directory`](publish::Directory) of all nodes' values |
//! | `peer` | [`Peer`]: another running node, and whether it can be asked |
//! | `ask` | questions and answers, with pages and repetition |
//! | `replicate` | the trait [`Table`], and when a node fetches rows from another |
//! | `overrides` | the overrides as a table, and the turn and the confirmation of a command |
//! | `endpoint` | [`Endpoint`], which joins the last three |
//! | `view` | [`ClusterView`], which turns values and news into inputs for the core |

pub mod publish;

mod peer;

mod ask;

mod replicate;

mod overrides;

mod endpoint;

mod view;

#[cfg(test)]
mod tests;

pub use self::ask::{Answers, AskId, NoAnswer, Question, QuestionId, Subject};
pub use self::endpoint::{Action, Endpoint, News, NodeState};
pub use self::overrides::{
    CONFIRMATION_TIMEOUT, TURN_TIMEOUT, TurnRequest, is_valid_history, is_valid_override,
};
pub use self::peer::{Peer, Peers};
pub use self::replicate::{Merged, Table};
pub use self::view::ClusterView;
