//! `forward = "kernel"`: the kernel forwards the TCP connections of a service by NAT, and they
//! continue when a node dies.
//!
//! ```text
//!   daemon ── desired state, peers' messages ──> forwarder ── netlink ──> kernel: NAT rules, conntrack entries
//!          <── messages for peers, counts ──────           <── conntrack events ──
//! ```
//!
//! The forwarder is a process with `CAP_NET_ADMIN` and nothing else. It reads no client's packet.
//!
//! | module | contains |
//! |---|---|
//! | `table`, `rules` | the DNAT and SNAT rules, and the code that keeps them installed |
//! | `replica`, `stream` | the replication of each connection to all other nodes, in the daemon's sealed datagrams |
//! | `reconciler`, `expected` | the decisions: which conntrack entries to add, renew or remove, and when |
//! | `conntrack` | dumps, events and changes of conntrack entries (ctnetlink) |
//! | `firewall` | whether the host's own firewall admits the forwarded clients |
//! | `limits` | the comparison of the daemon's orders with the launcher's configuration |
//! | `process`, `reporter` | the loop that connects these parts, and its reports to the daemon |
//!
//! If the forwarder dies, the kernel continues to forward, and the next forwarder begins with a
//! conntrack dump.

mod conntrack;
mod expected;
mod firewall;
mod limits;
mod process;
mod protocol;
mod reconciler;
mod replica;
mod reporter;
mod rules;
mod settings;
mod stream;
mod table;

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::process::ExitCode;
use std::time::Instant;

use rustix::thread::CapabilitySet;

use crate::launcher::channel::{Channel, Received, decode};
use crate::launcher::{Launcher, Role, run_confined_helper_process};
use crate::netlink::SpareTableOwner;

pub use crate::netlink::forward_rules::DroppingChain;

pub use self::firewall::{Admission, ForwardFirewall, Obstruction, output_interface_towards};
pub use self::settings::{missing_sysctl_for_config, read_conntrack_sysctl};

pub use self::protocol::{
    BackendConnectionCount, DesiredState, ForwarderReport, ForwarderState, ForwardingObstacle,
    Frontend, Order,
};

// These types are public only for the simulator.
pub use self::conntrack::KernelChange;
pub use self::conntrack::{EntryState, ForwardedEntry};
pub use self::protocol::{Connection, ConnectionChange, ConnectionKey, ReplicationMessage};
pub use self::replica::ReplicatedConnections;

/// Runs the forwarder process: `chinthe forwarder`, which only the launcher starts.
pub fn main() -> ExitCode {
    run_confined_helper_process(Role::Forwarder, CapabilitySet::NET_ADMIN, process::main)
}

/// The fuzzing target: handles the bytes as messages of a peer, and as a conntrack entry.
pub fn fuzz(bytes: &[u8]) {
    let peer = IpAddr::from([192, 0, 2, 22]);
    let now = Instant::now();
    let mut replica = ReplicatedConnections::default();
    replica.set_peers(&[peer].into(), || 0);
    for message in decode(bytes).unwrap_or_default() {
        replica.handle_message(peer, message, now);
        let _ = (
            replica.take_due_messages(now),
            conntrack::encode_conntrack_changes(&replica.take_kernel_changes(usize::MAX)),
        );
    }
    let _ = conntrack::ConntrackEntry::read(bytes);
}

/// The daemon's handle on its forwarder process.
pub struct Forwarder(Channel);

impl Forwarder {
    /// Starts a forwarder process. `owner` is the socket for its spare nftables table, the copy of
    /// its rules that survives `nft flush ruleset`. Without one there is no such copy.
    pub fn start(launcher: &Launcher, owner: Option<&SpareTableOwner>) -> io::Result<Self> {
        let (channel, socket) = Channel::pair()?;
        if let Some(SpareTableOwner(owner)) = owner {
            channel.send(&Order::UseSpareOwner, Some(owner.as_fd()))?;
        }
        launcher.start_helper_process(Role::Forwarder, socket.as_fd())?;
        Ok(Self(channel))
    }

    /// Sends an order. Fails if the forwarder is dead, or has left too many orders unread.
    pub fn send(&self, order: &Order) -> io::Result<()> {
        self.0.queue_message(order)?;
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

    /// Waits until the forwarder has removed its rules and has ended.
    pub fn stop(self) {
        // The send fails only if the forwarder is dead already.
        let _ = self.send(&Order::Stop);
        self.0.shut_down_and_wait_for_peer();
    }
}

/// The socket becomes readable when the forwarder has sent a report or has ended.
impl AsFd for Forwarder {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
