//! The connections of one worker, and the tokens by which epoll events refer to them.

use mio::Token;

use super::connection::Connection;

/// The connections of one worker. A connection keeps its slot until it is closed; then the slot is
/// reused.
#[derive(Debug)]
pub(super) struct ConnectionTable {
    slots: Vec<Option<Connection>>,
    free: Vec<usize>,
}

impl ConnectionTable {
    pub(super) fn new(max_connections: usize) -> Self {
        // Reserved memory costs nothing: the kernel provides pages when they are written.
        Self {
            slots: Vec::with_capacity(max_connections.min(RESERVED)),
            free: Vec::new(),
        }
    }

    /// Reserves a slot. [`fill`](Self::fill) must follow.
    pub(super) fn reserve(&mut self) -> usize {
        if let Some(slot) = self.free.pop() {
            return slot;
        }
        self.slots.push(None);
        self.slots.len() - 1
    }

    /// Puts `connection` into a reserved slot, or frees the slot.
    pub(super) fn fill(&mut self, slot: usize, connection: Option<Connection>) {
        if connection.is_none() {
            self.free.push(slot);
        }
        self.slots[slot] = connection;
    }

    pub(super) fn get(&self, slot: usize) -> Option<&Connection> {
        self.slots.get(slot)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, slot: usize) -> Option<&mut Connection> {
        self.slots.get_mut(slot)?.as_mut()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.slots.iter().flatten()
    }

    pub(super) fn remove(&mut self, slot: usize) -> Option<Connection> {
        let connection = self.slots.get_mut(slot)?.take()?;
        self.free.push(slot);
        Some(connection)
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Number of slots, free ones included.
    pub(super) fn slots(&self) -> usize {
        self.slots.len()
    }
}

/// Most workers never have more connections, so their table never moves.
const RESERVED: usize = 65_536;

/// Where an epoll event comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventSource {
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
    pub(super) fn token(self) -> Token {
        match self {
            Self::Inbox => Token(u32::MAX as usize),
            Self::Listener(number) => Token(number),
            Self::Session(slot) => Token(FIRST_SESSION + slot),
            Self::Connection { slot, tag } => Token((tag as usize) << 32 | slot),
        }
    }

    pub(super) fn of(token: Token) -> Self {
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
