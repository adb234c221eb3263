//! `forward = "kernel"`: the kernel forwards the connections of a service, and they continue when a node dies.
//!
//! ```text
//!   daemon ── orders: what to forward, other nodes' messages ──> forwarder ── netlink ──> kernel: NAT rules, connections
//!          <── reports: messages for other nodes, numbers ────             <── reports of connections ──
//! ```
//!
//! The forwarder is a process with `CAP_NET_ADMIN` and nothing else. It installs the rules (`table`, `rules`), and copies the kernel's
//! entry of each connection to all other nodes ([`Replica`], `stream`), which add it to their kernels at once
//! (`conntrack`). Its messages travel sealed, in the daemon's datagrams. After each change and from time to time it compares the
//! kernel's entries with what should be, and repairs the difference (`reconcile`). UDP datagrams that the rules have dropped
//! meanwhile are sent again (`dropped`), and get no port of a deleted entry (`signs`). Idle UDP sessions end before their
//! entries expire (`expiry`), and before the source ports run out (`session_limit`).
//!
//! If the forwarder dies, the kernel continues to forward, and another forwarder reads the connections from the kernel, also
//! those that a flush has just deleted (`unrestored`).

mod backlog;
mod conntrack;
mod dropped;
mod expiry;
mod process;
mod protocol;
mod reconcile;
mod replica;
mod rules;
mod session_limit;
mod settings;
mod signs;
mod stream;
mod table;
mod unrestored;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry::Vacant;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::ExitCode;
use std::time::Instant;

use rustix::net::netlink::NETFILTER;

use crate::launcher::channel::{Channel, Received, decode};
use crate::launcher::{Launcher, Role, run_as};
use crate::netlink::{SpareOwner, open_socket};

use self::protocol::Order;

pub use self::session_limit::CROWDED;
pub use self::settings::{has_flowtables, missing_for, tracking_setting};
pub use crate::netlink::drops::dropping_forwarded as dropping_chains;

pub use self::protocol::{Count, ForwarderReport, ForwarderState, Frontend, Missing, Queue, Task};

// For the simulator.
pub use self::conntrack::{Entry, EntryState};
pub use self::protocol::{Change, Connection, Key, Message};
pub use self::replica::{KernelChange, Replica};

/// Runs the forwarder process: `chinthe forwarder`, whose standard input is the channel to the daemon.
pub fn main() -> ExitCode {
    run_as(Role::Forwarder, process::main)
}

/// The fuzzing target: handles the bytes as messages of a peer, and as a report of the kernel.
pub fn fuzz(bytes: &[u8]) {
    let (peer, now, mut replica) = (IpAddr::from([192, 0, 2, 22]), Instant::now(), Replica::default());
    replica.set_peers(&[peer].into(), || 0);
    for message in decode(bytes).unwrap_or_default() {
        replica.handle_message(peer, message, now);
        let _ = (replica.due_messages(now), conntrack::encode(&replica.take_kernel_changes(usize::MAX)));
    }
    let _ = conntrack::KernelEntry::read(bytes);
    let _ = chinthe_wire::udp::Datagram::parse(bytes).map(|datagram| datagram.packets(0, 1280));
}

/// The daemon's handle on its forwarder process.
pub struct Forwarder(Channel);

impl Forwarder {
    /// Starts a forwarder. Without an `owner` it has no spare table. Opens the `queues` that are missing.
    pub fn start(
        launcher: &Launcher,
        owner: Option<&SpareOwner>,
        queues: &mut BTreeMap<Queue, OwnedFd>,
    ) -> io::Result<Self> {
        let (channel, socket) = Channel::pair()?;
        if let Some(SpareOwner(owner)) = owner {
            channel.send(&Order::UseSpareOwner, Some(owner.as_fd()))?;
        }
        for queue in Queue::ALL {
            if let Vacant(missing) = queues.entry(queue) {
                missing.insert(open_socket(Some(NETFILTER), 0)?);
            }
            channel.send(&Order::UseQueue(queue), queues.get(&queue).map(AsFd::as_fd))?;
        }
        launcher.start(Role::Forwarder, socket.as_fd())?;
        Ok(Self(channel))
    }

    /// Replaces the task.
    pub fn set_task(&self, task: &Task) -> io::Result<()> {
        self.0.add(&Order::SetTask(task.clone()))?;
        self.0.flush()
    }

    /// Passes on a message of the forwarder on the node with this address.
    pub fn deliver(&self, from: IpAddr, message: Vec<u8>) -> io::Result<()> {
        self.0.add(&Order::Deliver { from, message })?;
        self.0.flush()
    }

    /// The next reports, if some have arrived. `None` if the process has ended.
    pub fn receive(&mut self) -> io::Result<Option<Vec<ForwarderReport>>> {
        Ok(match self.0.receive()? {
            Received::Messages(reports, _) => Some(reports),
            Received::Nothing => Some(Vec::new()),
            Received::Closed => None,
        })
    }

    /// Orders the forwarder to remove its rules and to end.
    pub fn begin_stop(&self) {
        // Fails if the forwarder is dead.
        let _ = self.0.add(&Order::Stop).and_then(|()| self.0.flush());
    }

    /// Waits until the forwarder has removed its rules and has ended.
    pub fn stop(self) {
        self.begin_stop();
        self.0.finish();
    }
}

/// Readable when the forwarder has sent a report or has ended.
impl AsFd for Forwarder {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
