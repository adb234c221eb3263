//! The guard: a child process that puts VIPs on the network and takes them off again.
//!
//! The daemon decides which VIPs this node holds, and does everything else without privileges. The
//! guard uses `CAP_NET_ADMIN` (addresses, fence, resets) and `CAP_NET_RAW` (ARP, ND and ICMP
//! probes, announcements). Its decisions are in [`chinthe_election::guard`].
//!
//! ```text
//!   daemon ── orders: Hold, Release, Announce, Probe, … ──> guard ── netlink ──────> kernel: addresses, fence
//!          <── reports: Held, Expired, Answered, Link, … ──       ── ARP, ND, ICMP ─> network
//! ```
//!
//! A *hold* is the time during which the guard keeps the addresses of a VIP on this node. It has a
//! deadline, about `hang_timeout` away. The daemon renews it with each advertisement, and the guard
//! confirms that. This covers all failures:
//!
//! * The daemon dies: the channel closes. The guard removes the addresses and resigns in the
//!   daemon's name, so that a peer takes over at once.
//! * The daemon hangs: it does not renew its holds. The guard does the same at their deadlines.
//! * The guard dies or hangs: the daemon gets no reply. It lets the launcher start another guard,
//!   which continues the holds.
//! * Both die or hang: no beacons leave this node any more, and so the fence in the kernel blocks
//!   the VIPs after about the same time. The addresses also have a lifetime of a few seconds, the
//!   *lease*. As no guard renews it, the kernel removes them.
//!
//! # Modules
//!
//! A module imports only from those above it in this table.
//!
//! | module | has |
//! |---|---|
//! | `protocol` | the daemon's orders |
//! | `kernel` | netlink requests for interfaces, addresses and routes |
//! | `reporter` | the reports to the daemon |
//! | `interfaces` | the VIPs' interfaces, with their sockets for ARP, ND and ICMP |
//! | `nft_tables` | the names of the nftables tables, and their keeper |
//! | `part` | the shape that all parts of the loop have |
//! | `firewall` | the nftables tables: fence, ring, spreading and shared ports |
//! | `addresses` | leases, routes and the tunnel |
//! | `network` | announcements, probes and resignations |
//! | `connections` | counts and resets of TCP connections |
//! | `process` | the start and the loop |

mod protocol;

mod kernel;

mod reporter;

mod interfaces;

mod nft_tables;

mod part;

pub(crate) mod firewall;

mod addresses;

mod network;

pub(crate) mod connections;

mod process;

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::thread::CapabilitySet;

use crate::clock;
use crate::launcher::channel::{Channel, Received};
use crate::launcher::{Launcher, Role, run_confined_helper_process};
use chinthe_election::guard::Report;

pub use crate::netlink::SpareTableOwner;

pub use self::protocol::{GuardConfig, Order};

/// How long a starting daemon waits for the guard's first report.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the guard process: `chinthe guard`, which only the launcher starts.
pub fn main() -> ExitCode {
    // The guard also works without a real-time priority and locked memory.
    let _ = clock::set_realtime_priority(clock::GUARD_PRIORITY);
    let _ = clock::lock_memory();
    let capabilities = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
    run_confined_helper_process(Role::Guard, capabilities, |socket, scope, _, unconfined| {
        process::main(socket, scope, unconfined)
    })
}

/// The daemon's handle on its guard process.
pub struct Guard {
    launcher: Arc<Launcher>,
    channel: Channel,
    /// Reports that arrived while `await_start` waited. The next `receive` returns them.
    early: Vec<Report>,
}

/// Why the daemon has no working guard.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// The guard process has refused to start, because it can't work on this machine. It has
    /// changed nothing.
    #[error("{error}")]
    Refused {
        /// The message that says what has failed at the guard's start, and why.
        error: String,
        /// Advice on what the operator can do about the error.
        hint: String,
    },
    /// The guard process has ended.
    #[error("the guard process has ended")]
    Ended,
    /// The guard process does not answer.
    #[error("the guard process does not answer")]
    Hung,
    /// The guard could not be started, or the channel failed.
    #[error("no connection to the guard process: {0}")]
    Unreachable(#[from] io::Error),
}

impl Guard {
    /// Starts a guard without waiting for it. Its first report is [`Report::Started`] or
    /// [`Report::Refused`]. It accepts orders immediately.
    pub fn start(
        launcher: Arc<Launcher>,
        config: GuardConfig,
        owner: Option<&SpareTableOwner>,
    ) -> Result<Self, GuardError> {
        let (channel, socket) = Channel::pair()?;
        launcher.start_helper_process(Role::Guard, socket.as_fd())?;
        let guard = Self {
            launcher,
            channel,
            early: Vec::new(),
        };
        guard
            .channel
            .send(&Order::Start(config), owner.map(|owner| owner.0.as_fd()))?;
        Ok(guard)
    }

    /// The guard's next reports, if any have arrived.
    pub fn receive(&mut self) -> Result<Vec<Report>, GuardError> {
        if !self.early.is_empty() {
            return Ok(std::mem::take(&mut self.early));
        }
        match self.channel.receive()? {
            Received::Messages(reports, _) => Ok(reports),
            Received::Nothing => Ok(Vec::new()),
            Received::Closed => Err(GuardError::Ended),
        }
    }

    /// Sends the orders that [`queue_order`](Self::queue_order) has queued.
    pub fn send_orders(&self) -> Result<(), GuardError> {
        self.channel.flush().map_err(to_guard_error)
    }

    /// Kills a guard that does not work. Its addresses stay for the next guard, or until the kernel
    /// removes them.
    pub fn kill(self) {
        // The kill fails only if the launcher is dead, and then this process dies too.
        let _ = self.launcher.kill_processes_with_role(Role::Guard);
        // Keep the channel open until the guard is dead, because a live guard removes its addresses
        // when the channel closes. It can be stuck in the kernel for a while, so another thread
        // waits for that.
        let _ = std::thread::Builder::new()
            .name("reaper".into())
            .spawn(move || self.channel.wait_until_peer_closes(None));
    }

    /// Closes the channel, and waits until the guard has released all VIPs and has ended.
    pub fn stop(self) {
        self.channel.shut_down_and_wait_for_peer();
    }

    /// Waits until the guard has removed the addresses that an earlier process left behind.
    /// [`receive`](Self::receive) returns the other reports that arrive meanwhile.
    pub fn await_start(&mut self) -> Result<(), GuardError> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let (reports, _) = self
                .channel
                .receive_until::<Report>(deadline)
                .map_err(to_guard_error)?;
            self.early.extend(reports);
            let is_reply =
                |report: &mut Report| matches!(report, Report::Started | Report::Refused { .. });
            match self.early.extract_if(.., is_reply).next() {
                Some(Report::Refused { error, hint }) => {
                    return Err(GuardError::Refused { error, hint });
                }
                Some(_started) => return Ok(()),
                None => {}
            }
        }
    }

    /// Adds an order to those that [`send_orders`](Self::send_orders) sends.
    pub fn queue_order(&self, order: &Order) -> Result<(), GuardError> {
        self.channel.queue_message(order).map_err(to_guard_error)
    }
}

fn to_guard_error(error: io::Error) -> GuardError {
    match error.kind() {
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => GuardError::Ended,
        _ => error.into(),
    }
}

/// The socket becomes readable when the guard has sent a report or has ended.
impl AsFd for Guard {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.channel.as_fd()
    }
}
