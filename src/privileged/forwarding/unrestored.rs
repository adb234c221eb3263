//! The TCP connections whose entries another program has deleted, and which no forwarder has added again.
//!
//! A forwarder can end during `conntrack -F`. If that happens on all nodes, only the kernel's reports of the deletions still describe
//! the connections. They wait in a [queue](super::Queue::Removals) that outlasts the forwarder.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;

use socket2::SockRef;

use crate::netlink::Message;
use chinthe_config::Transport;

use super::conntrack::{EntryState, KernelEntry, is_removal};
use super::protocol::Connection;

/// What a new forwarder collects until it has the kernel's first list.
pub(super) struct Unrestored {
    /// The port of the earlier forwarder's requests. Its own removals have ended connections.
    earlier_port: u32,
    pub(super) connections: BTreeSet<Connection>,
}

impl Unrestored {
    /// Leaves `own_port` to the next forwarder, as the mark of the `queue`. `None` if no earlier one has left its port.
    pub(super) fn begin(queue: &OwnedFd, own_port: u32) -> Option<Self> {
        let queue = SockRef::from(queue);
        let earlier_port = queue.mark().ok().filter(|port| *port != 0);
        // Without the mark, the next forwarder depends on the other nodes.
        let _ = queue.set_mark(own_port);
        Some(Self { earlier_port: earlier_port?, connections: BTreeSet::new() })
    }

    /// Records a report of the kernel.
    pub(super) fn record(&mut self, report: &Message<'_>) {
        let entry = is_removal(report).then(|| KernelEntry::read(report.body)).flatten();
        let entry = entry.filter(|entry| entry.key.transport == Transport::Tcp && !entry.is_guessed);
        let Some(entry) = entry.as_ref().and_then(KernelEntry::forwarded) else { return };
        // Port 0 is the kernel's: the entry has expired.
        if entry.state == EntryState::Open && ![0, self.earlier_port].contains(&report.port) {
            self.connections.insert(entry.connection);
        } else {
            self.connections.remove(&entry.connection);
        }
    }
}
