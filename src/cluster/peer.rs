//! The other running nodes, as *ask* and *replicate* see them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::publish::{Entry, keys};
use chinthe_core::MemberId;

/// The version of the messages in `ask`, and of the rows of all tables.
pub(crate) const PROTOCOL_VERSION: u8 = 1;

/// The nodes that run according to the election.
pub type Peers = BTreeMap<MemberId, Peer>;

/// Another running node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// The values of its present daemon have not arrived, so its version is unknown.
    Unknown,
    /// It speaks another version of this protocol, and gets no message.
    OtherVersion,
    /// It speaks this version.
    SameVersion(Entry),
}

impl Peer {
    pub(crate) fn new(entry: Option<&Entry>) -> Self {
        match entry.filter(|entry| entry.has_values() && !entry.has_left()) {
            None => Self::Unknown,
            Some(entry) if keys::PROTOCOL.read(&entry.values) == Some(PROTOCOL_VERSION) => {
                Self::SameVersion(entry.clone())
            }
            Some(_) => Self::OtherVersion,
        }
    }

    pub(crate) fn entry(&self) -> Option<&Entry> {
        match self {
            Self::SameVersion(entry) => Some(entry),
            Self::Unknown | Self::OtherVersion => None,
        }
    }

    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.entry().map(|entry| entry.address)
    }
}
