//! The reasons for which datagrams are refused.

/// Why a datagram was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Reject {
    /// Too short for an envelope.
    Short,
    /// The envelope has another version.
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
    /// All reasons.
    pub const ALL: [Self; 13] = [
        Self::Short,
        Self::Version,
        Self::Channel,
        Self::Cluster,
        Self::Key,
        Self::Forged,
        Self::Route,
        Self::Own,
        Self::Full,
        Self::Replayed,
        Self::Unproven,
        Self::Malformed,
        Self::Name,
    ];

    /// The label in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Short => "short",
            Self::Version => "version",
            Self::Channel => "channel",
            Self::Cluster => "cluster",
            Self::Key => "key",
            Self::Forged => "forged",
            Self::Route => "route",
            Self::Own => "own",
            Self::Full => "full",
            Self::Replayed => "replayed",
            Self::Unproven => "unproven",
            Self::Malformed => "malformed",
            Self::Name => "name",
        }
    }
}
