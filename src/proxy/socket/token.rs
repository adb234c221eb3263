//! The tokens by which epoll events refer to listeners, connections and sessions.

use mio::Token;

/// Where an epoll event comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventSource {
    /// The inbox has changed.
    Inbox,
    /// The listener with this number.
    Listener(usize),
    /// The socket to the backend of the UDP session in this slot.
    Session(usize),
    /// A socket of the connection in `slot`. The event is stale if no socket there has this `tag`
    /// any more.
    Connection { slot: usize, tag: u32 },
}

/// The tokens of listeners are below this one.
const FIRST_SESSION: usize = 1 << 31;

impl EventSource {
    /// The upper half is the tag, which is never 0 for a connection. The lower half is the slot or
    /// number.
    pub(crate) fn token(self) -> Token {
        match self {
            Self::Inbox => Token(u32::MAX as usize),
            Self::Listener(number) => Token(number),
            Self::Session(slot) => Token(FIRST_SESSION + slot),
            Self::Connection { slot, tag } => Token((tag as usize) << 32 | slot),
        }
    }

    pub(crate) fn of(token: Token) -> Self {
        let tag = (token.0 >> 32) as u32;
        let low = token.0 & u32::MAX as usize;
        match (tag, low) {
            (0, low) if low == u32::MAX as usize => Self::Inbox,
            (0, low) if low >= FIRST_SESSION => Self::Session(low - FIRST_SESSION),
            (0, number) => Self::Listener(number),
            (tag, slot) => Self::Connection { slot, tag },
        }
    }
}

#[cfg(not(target_pointer_width = "64"))]
compile_error!("a token needs 64 bits for slot and tag");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_identifies_the_source_of_an_event() {
        for source in [
            EventSource::Inbox,
            EventSource::Listener(0),
            EventSource::Listener(7),
            EventSource::Session(0),
            EventSource::Connection { slot: 0, tag: 1 },
            EventSource::Connection {
                slot: 99_999,
                tag: u32::MAX,
            },
        ] {
            assert_eq!(EventSource::of(source.token()), source);
        }
    }
}
