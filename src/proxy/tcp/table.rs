//! The connections of one worker.

use super::connection::Connection;

/// The connections of one worker. A connection keeps its slot until it is closed; then the slot is
/// reused.
#[derive(Debug)]
pub(crate) struct ConnectionTable {
    slots: Vec<Option<Connection>>,
    free: Vec<usize>,
}

impl ConnectionTable {
    pub(crate) fn new(capacity: usize) -> Self {
        // Reserved memory costs nothing: the kernel provides pages when they are written.
        Self {
            slots: Vec::with_capacity(capacity.min(RESERVED)),
            free: Vec::new(),
        }
    }

    /// Reserves a slot. [`fill`](Self::fill) must follow.
    pub(crate) fn reserve(&mut self) -> usize {
        if let Some(slot) = self.free.pop() {
            return slot;
        }
        self.slots.push(None);
        self.slots.len() - 1
    }

    /// Puts `connection` into a reserved slot, or frees the slot.
    pub(crate) fn fill(&mut self, slot: usize, connection: Option<Connection>) {
        if connection.is_none() {
            self.free.push(slot);
        }
        self.slots[slot] = connection;
    }

    pub(crate) fn get(&self, slot: usize) -> Option<&Connection> {
        self.slots.get(slot)?.as_ref()
    }

    pub(crate) fn get_mut(&mut self, slot: usize) -> Option<&mut Connection> {
        self.slots.get_mut(slot)?.as_mut()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.slots.iter().flatten()
    }

    pub(crate) fn remove(&mut self, slot: usize) -> Option<Connection> {
        let connection = self.slots.get_mut(slot)?.take()?;
        self.free.push(slot);
        Some(connection)
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Number of slots, free ones included.
    pub(crate) fn slots(&self) -> usize {
        self.slots.len()
    }
}

/// Most workers never have more connections, so their table never moves.
const RESERVED: usize = 65_536;
