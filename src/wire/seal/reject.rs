//! The reasons for which datagrams are refused.

use strum::{IntoStaticStr, VariantArray};

/// Why a datagram was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Reject {
    /// Too short for an envelope.
    Short,
    /// The envelope or its message has another version.
    Version,
    /// The datagram belongs to another channel.
    Channel,
    /// The datagram belongs to another cluster.
    Cluster,
    /// The sender uses another secret.
    Key,
    /// The datagram was forged or damaged: its tag is wrong.
    Forged,
    /// The datagram was sent to another address, or from another one than it seems.
    Route,
    /// Another node uses this node's name.
    Own,
    /// The receiver already remembers as many senders as it can.
    Full,
    /// The datagram was received before, or is too old to tell.
    Replayed,
    /// The sender has not answered the challenge yet.
    Unproven,
    /// The envelope is valid, but its body is no message.
    Malformed,
    /// The node name in the message is not the sender's.
    Name,
}

impl Reject {
    /// The label in metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
