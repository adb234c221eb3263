//! What a node advertises about the writer of each service with `balance = "single"`.
//! `core/writer/WRITER.md` has the rules.

use serde::{Deserialize, Serialize};

use crate::{BackendAddress, OverrideStamp, splitmix64};

/// The most services with `balance = "single"` in a file. Each takes about 30 bytes of each advertisement.
pub const MAX_SINGLE_SERVICES: usize = 64;

/// The hash of a backend's configured address or host name. It outlasts a renaming of the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServerId(pub u32);

impl ServerId {
    /// `None` for a group of addresses, which is not one server.
    pub fn of(address: &BackendAddress) -> Option<Self> {
        match address {
            BackendAddress::Fixed(address) => Some(Self(short_hash(&address.to_string()))),
            BackendAddress::Name(name) => Some(Self(short_hash(name))),
            BackendAddress::List(_) | BackendAddress::Registered(_) => None,
        }
    }
}

/// Nodes store these hashes on their disks, so the function must never change.
pub fn short_hash(text: &str) -> u32 {
    let bytes = text.bytes().map(u64::from);
    bytes.fold(0, |hash, byte| splitmix64(hash ^ byte)) as u32
}

/// How far a node has followed a choice of the writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub enum WriterStage {
    /// The node may have connections to other servers.
    #[default]
    Closing,
    /// It has none, and opens none.
    Closed,
    /// That is also true of each node that it receives.
    Cleared,
    /// It admits clients to the writer.
    Open,
}

/// A node's vote on whether the writer has to be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriterVote {
    /// The writer is up, or the node has not checked it.
    Keep,
    /// The writer has failed the node's health checks.
    Down,
    /// The node's file has the service without the writer.
    Absent,
    /// The node is a witness, which checks no backend.
    Abstain,
}

/// A node's state for one service with a writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterReport {
    /// The [`short_hash`] of the service's name.
    pub service: u32,
    /// The stamp of the choice that the node follows. `None` before the first one.
    pub choice: Option<OverrideStamp>,
    /// The writer. Before the first choice, the server that has most of the node's clients.
    pub server: Option<ServerId>,
    /// How far the node has followed the choice.
    pub stage: WriterStage,
    /// Whether the writer has to be replaced.
    pub vote: WriterVote,
    /// The connections that the node has closed for this choice.
    pub closed: u32,
    /// The clients that `server` has had from this node and from those that it receives, since the
    /// cluster was last whole. Before the first choice, this node's open connections.
    pub side_clients: u32,
    /// This node's part of `side_clients`.
    pub clients: u32,
}
