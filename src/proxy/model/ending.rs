//! How a connection to a backend ends, from the client's point of view.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use super::record::{Bytes, CloseReason};

/// A client that closes after this time without a reply has given up. One that expects no reply
/// closes at once, and so does a test of the port.
pub(crate) const NO_REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection counts as unanswered after this time without the first reply, although it stays open.
/// Otherwise a hung backend with patient clients would be noticed only after `timeout.server`.
pub(crate) const LONGEST_REPLY_TIME: Duration = Duration::from_secs(50);

/// How a connection that had a backend has ended.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray, Serialize, Deserialize,
)]
#[strum(serialize_all = "snake_case")]
pub enum Ending {
    /// Both sides have ended their streams.
    Normal,
    /// The client has reset it.
    ClientReset,
    /// The backend has reset it.
    BackendReset,
    /// A timeout has ended it after the backend had replied, or before the client had sent
    /// anything.
    IdleTimeout,
    /// A timeout has ended it while the client waited for the backend's first byte.
    ReplyTimeout,
    /// The backend has closed it without a single byte: before the client did, or after the client
    /// had waited in vain.
    NoReply,
    /// This node has closed it, for example because the backend went down or the VIP has moved.
    Cut,
}

/// Whether a backend has replied on a connection. Unlike an [`Ending`], this doesn't depend on which
/// side has closed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// No side has sent a byte.
    NotAsked,
    /// Only the client has sent bytes.
    Awaited,
    /// The client has also ended its stream, or has waited for [`LONGEST_REPLY_TIME`]. A backend that hangs
    /// would keep the connection open until a timeout. So the connection already counts as unanswered.
    Missed,
    /// The client has ended its stream within [`NO_REPLY_TIMEOUT`] of its first bytes. That says nothing
    /// about the backend, unless that neither replies nor closes until a timeout.
    Waived,
    /// The backend has sent the last bytes.
    Received,
    /// The backend has sent bytes, but the client has sent the last ones.
    AwaitedAgain,
}

impl Reply {
    /// The state after these bytes were relayed. Bytes that pass at the same time are no reply to
    /// each other.
    #[inline]
    pub(crate) fn after(self, bytes: Bytes, has_client_ended: bool) -> Self {
        match self {
            _ if bytes.sent > 0 && bytes.received > 0 => Self::AwaitedAgain,
            _ if bytes.sent > 0 => Self::Received,
            Self::NotAsked | Self::Received if bytes.received == 0 => self,
            Self::NotAsked | Self::Awaited if has_client_ended => Self::Missed,
            Self::NotAsked | Self::Awaited => Self::Awaited,
            Self::Missed | Self::Waived => self,
            Self::Received | Self::AwaitedAgain => Self::AwaitedAgain,
        }
    }

    /// The state for a new daemon. The old one has counted a missed reply, so the new one has nothing to
    /// count, or to take back.
    pub(crate) fn after_upgrade(self) -> Self {
        match self {
            Self::Missed => Self::AwaitedAgain,
            other => other,
        }
    }

    /// Whether the client has sent the last bytes.
    pub(crate) fn is_outstanding(self) -> bool {
        matches!(
            self,
            Self::Awaited | Self::Missed | Self::Waived | Self::AwaitedAgain
        )
    }
}

/// How far client and backend have come. This decides what the end of their connection means.
///
/// ```text
///   Silent ──▶ Requested ──▶ Replied        A backend may also reply to a silent client.
///     └────────────┴────────────┴──▶ Ends   after the client timeout, or if the backend closes without a reply
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Exchange {
    /// No side has sent a byte.
    Silent,
    /// Only the client has sent bytes.
    Requested,
    /// The backend has sent bytes.
    Replied,
    /// One direction is still open, but the ending is known.
    Ends(Ending),
}

impl Exchange {
    pub(crate) fn awaits_reply(self) -> bool {
        matches!(self, Self::Silent | Self::Requested)
    }

    /// The ending of a connection that is closed in this state and at this age.
    pub(crate) fn ending(self, end: CloseReason, age: Duration) -> Ending {
        match (self, end) {
            (Self::Ends(ending), _) => ending,
            (Self::Requested, CloseReason::Closed) if age >= NO_REPLY_TIMEOUT => Ending::NoReply,
            (_, CloseReason::Closed) => Ending::Normal,
            (_, CloseReason::ClientReset) => Ending::ClientReset,
            (_, CloseReason::BackendReset) => Ending::BackendReset,
            // With protocols such as SMTP the backend begins, so a silent client waits, too.
            (Self::Requested, CloseReason::ClientTimeout)
            | (Self::Silent | Self::Requested, CloseReason::ServerTimeout) => Ending::ReplyTimeout,
            (_, CloseReason::ClientTimeout | CloseReason::ServerTimeout) => Ending::IdleTimeout,
            (
                _,
                CloseReason::BackendDown
                | CloseReason::BackendReturned
                | CloseReason::Evicted
                | CloseReason::Cut
                | CloseReason::Blocked
                | CloseReason::Drained
                | CloseReason::Rejected(_),
            ) => Ending::Cut,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_sends_and_closes_at_once_expects_no_reply() {
        assert_eq!(
            Exchange::Requested.ending(CloseReason::Closed, NO_REPLY_TIMEOUT / 2),
            Ending::Normal
        );
    }
}
