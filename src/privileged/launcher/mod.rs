//! The launcher: the process that the operator or systemd starts, and the only one that keeps its
//! privileges.
//!
//! ```text
//!   launcher ──┬── daemon      decides, checks, proxies, answers requests; after its start without privileges
//!              ├── guard       puts VIPs on the network; not root; CAP_NET_ADMIN and CAP_NET_RAW
//!              └── forwarder   for services with `forward = "kernel"`; not root; CAP_NET_ADMIN
//! ```
//!
//! The launcher reads nothing from the network. It starts another daemon if one is killed, and does
//! for the daemon what needs privileges: start a guard, listen on a port below 1024, read the
//! configuration, and compare a new one with the firewall. After a crash the next daemon gets the [`files`] with which the last one ran.
//! A start gets the last [`accepted`] file if the one on disk has mistakes or was refused.
//! When the launcher dies, the kernel kills the daemon, and the guard removes the VIPs.
//!
//! The launcher treats the daemon as hostile. It does only what the configuration names, and sends
//! guard and forwarder the list of these addresses, interfaces and ports as their *scope*
//! (`scope.rs`).
//!
//! For an upgrade the launcher starts a new daemon beside the old one, and then executes the new
//! binary itself, with the same process id.

pub mod accepted;
pub mod channel;
mod children;
pub(crate) mod decoy;
pub mod files;
pub mod log;
pub mod privileges;
mod process;
mod program;
pub(crate) mod scope;
mod seccomp;
mod signals;
pub mod start;

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{
    DumpableBehavior, Pid, Signal, getppid, set_dumpable_behavior, set_parent_process_death_signal,
};
use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};

use self::accepted::Refusal;
use self::channel::{Channel, Received, encode, send_packet};
use self::files::{ConfigFiles, FilesDigest, from_memory_file};
use self::privileges::User;
use self::scope::Scope;
use self::start::StartFiles;

pub use self::process::main;
pub use self::signals::Signals;

/// How long the daemon waits for a reply of the launcher. The launcher answers at once, unless it
/// waits for a disk or the machine is overloaded.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The role of a child process that the launcher (the privileged parent process) runs besides the
/// current daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// The guard, which puts VIPs on the network.
    Guard,
    /// The forwarder, which makes the kernel forward connections.
    Forwarder,
    /// A daemon that is starting, in order to replace the running one.
    NewDaemon,
    /// A daemon that was replaced, and still has open connections.
    OldDaemon,
    /// A short-lived process that compares the firewall's rules with a new configuration.
    FirewallTrial,
}

impl Role {
    /// The subcommand of `chinthe` that starts a process in this role.
    const fn subcommand_name(self) -> &'static str {
        match self {
            Self::Guard => "guard",
            Self::Forwarder => "forwarder",
            Self::NewDaemon | Self::OldDaemon => "daemon",
            Self::FirewallTrial => "firewall-trial",
        }
    }
}

/// A request from the unprivileged daemon to the launcher, its privileged parent process. During an
/// upgrade the launcher is an older version and variants are encoded by position, so new requests
/// and roles go at the end.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Start a guard or a forwarder, which takes its orders from the attached socket.
    Start(Role),
    /// Kill all processes with this role that still run.
    Kill(Role),
    /// Bind the attached socket to an address on which a service listens.
    Bind(SocketAddr),
    /// Reply with an error if the installed binary is another file than the running one.
    CheckProgram,
    /// Start a new daemon, and pass it the attached socket, which connects it to the old daemon.
    StartNewDaemon {
        /// Start the installed binary instead of the running one.
        upgrade: bool,
    },
    /// Sent by a new daemon: treat the sender as the running daemon from now on.
    TakeOver,
    /// Execute the daemon's binary, so that the launcher has the same version.
    Upgrade,
    /// Open a raw socket for VRRP packets, for the VIP with this name. The VIP has to have the
    /// option `vrrp`.
    OpenVrrp(String),
    /// Read the configuration and the files that it names, and reply with the [`ConfigFiles`].
    ReadFiles,
    /// The daemon runs with the configuration files that have this digest. Keep them for a restart
    /// after a crash, and store the configuration as the accepted one.
    KeepFiles(FilesDigest),
    /// Reply with the configuration files with which the last daemon ran, if there was one.
    WorkingFiles,
    /// Start a firewall trial for the files with this digest. It writes to the attached socket.
    TryFirewall(FilesDigest),
    /// Reply with the [`StartFiles`]. Only the first daemon may ask.
    StartFiles,
    /// Store that a reload has refused a configuration.
    StoreRefusal(Refusal),
}

/// Sets `IP_TRANSPARENT`, which needs `CAP_NET_ADMIN` and also works on IPv6 sockets. Accepted
/// connections inherit it. After a planned move of a VIP, the guard's rules recognize the proxy's
/// sockets by it.
fn set_ip_transparent(socket: BorrowedFd<'_>) -> io::Result<()> {
    socket2::SockRef::from(&socket).set_ip_transparent_v4(true)
}

/// The launcher's reply to a request: `Ok`, or the `errno` of the failure. A file or socket that
/// was requested is attached.
#[derive(Debug, Serialize, Deserialize)]
pub struct Reply(pub Result<(), i32>);

/// The daemon's connection to the launcher, its privileged parent process. Methods that return an
/// answer of the launcher wait for it, so the control loop must not call them. The others never
/// block.
pub struct Launcher {
    socket: OwnedFd,
    /// The channel for the launcher's replies. It is locked from a request until its reply.
    replies: Mutex<Replies>,
    /// The launcher's `/proc/PID/stat`, which shows whether it is stopped. The file stays open,
    /// because the control loop reads it many times a second.
    stat: Option<File>,
}

/// The receiving side of the daemon's connection to the launcher.
struct Replies {
    channel: Channel,
    /// The launcher has not answered the latest request.
    is_pending: bool,
}

impl Launcher {
    /// Opens the daemon's connection to the launcher, which is the daemon's standard input. From
    /// now on the kernel kills the daemon when the launcher dies. In an upgrade, the second result
    /// is the socket that leads to the old daemon.
    pub fn connect() -> io::Result<(Self, Option<OwnedFd>)> {
        die_with_launcher()?;
        // Forbid ptrace. During the start some threads lose their capabilities while others still
        // have them. The kernel checks ptrace access per thread, so an old daemon with the same
        // user could otherwise write to their shared memory.
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
        let mut channel = Channel::new(io::stdin().as_fd().try_clone_to_owned()?);
        // Check that the launcher is still alive: it may have died before `die_with_launcher` took
        // effect. In an upgrade, this first message brings the link to the old daemon.
        let old_daemon = match channel.receive::<Reply>()? {
            Received::Closed => return Err(io::ErrorKind::BrokenPipe.into()),
            Received::Nothing => None,
            Received::Messages(_, attached) => attached,
        };
        Ok((Self::new(channel, getppid())?, old_daemon))
    }

    fn new(channel: Channel, id: Option<Pid>) -> io::Result<Self> {
        let socket = channel.as_fd().try_clone_to_owned()?;
        let stat = id.and_then(|id| File::open(format!("/proc/{id}/stat")).ok());
        Ok(Self {
            socket,
            replies: Mutex::new(Replies {
                channel,
                is_pending: false,
            }),
            stat,
        })
    }

    /// Makes the launcher start a guard or a forwarder process that takes its orders from `socket`.
    /// If the start fails, the launcher closes the socket.
    pub(crate) fn start_helper_process(
        &self,
        role: Role,
        socket: BorrowedFd<'_>,
    ) -> io::Result<()> {
        self.send(&Request::Start(role), Some(socket))
    }

    /// Makes the launcher start a new daemon, which gets `socket`. With `upgrade` it runs the
    /// installed binary, otherwise the running one.
    pub fn start_new_daemon(&self, upgrade: bool, socket: BorrowedFd<'_>) -> io::Result<()> {
        self.send(&Request::StartNewDaemon { upgrade }, Some(socket))
    }

    /// Makes the launcher start the process that compares the firewall's rules with the files that
    /// have this digest, and writes the result to `socket`. If the start fails, the launcher closes
    /// the socket.
    pub fn start_firewall_trial(
        &self,
        files: FilesDigest,
        socket: BorrowedFd<'_>,
    ) -> io::Result<()> {
        self.send(&Request::TryFirewall(files), Some(socket))
    }

    /// Tells the launcher that this new daemon is now the running one, which gets the signals and
    /// is restarted if it dies.
    pub fn register_as_running_daemon(&self) -> io::Result<()> {
        self.send(&Request::TakeOver, None)
    }

    /// Makes the launcher execute the same binary as this daemon. Other requests wait for some
    /// milliseconds meanwhile.
    pub fn request_launcher_upgrade(&self) -> io::Result<()> {
        self.send(&Request::Upgrade, None)
    }

    /// Whether the installed binary is another file than the running one.
    pub fn has_new_binary_installed(&self) -> bool {
        self.request_and_wait_for_reply(&Request::CheckProgram, None)
            .is_err()
    }

    /// Makes the launcher kill its child processes with this role that still run.
    pub fn kill_processes_with_role(&self, role: Role) -> io::Result<()> {
        self.send(&Request::Kill(role), None)
    }

    /// Binds the socket of a service and sets `IP_TRANSPARENT`. If this process lacks the
    /// permission, the launcher does both.
    pub fn bind(&self, socket: BorrowedFd<'_>, address: SocketAddr) -> io::Result<()> {
        let bind = || Ok(rustix::net::bind(socket, &address)?);
        match set_ip_transparent(socket).and_then(|()| bind()) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            bound => return bound,
        }
        match self.request_and_wait_for_reply(&Request::Bind(address), Some(socket)) {
            // The launcher refuses an address that is not in the files that it has read. Try a
            // plain bind then, without `IP_TRANSPARENT`.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => bind(),
            bound => bound.map(drop),
        }
    }

    /// Makes the launcher open a raw socket for VRRP packets, for the VIP with this name. Fails
    /// unless that VIP has the option `vrrp`.
    pub fn open_vrrp_socket(&self, vip: &str) -> io::Result<OwnedFd> {
        let socket = self.request_and_wait_for_reply(&Request::OpenVrrp(vip.to_owned()), None)?;
        socket.ok_or_else(|| io::Error::other("the launcher sent no socket"))
    }

    /// Makes the launcher read the configuration file and the files that it names, and returns the
    /// copies.
    pub fn read_config_files(&self) -> io::Result<ConfigFiles> {
        from_memory_file(
            self.request_and_wait_for_reply(&Request::ReadFiles, None)?
                .ok_or(io::ErrorKind::InvalidData)?
                .into(),
        )
    }

    /// Makes the launcher choose and read the files for the node's start.
    pub fn read_start_files(&self) -> io::Result<StartFiles> {
        let file = self.request_and_wait_for_reply(&Request::StartFiles, None)?;
        from_memory_file(file.ok_or(io::ErrorKind::InvalidData)?.into())
    }

    /// Makes the launcher store a refusal for the next start.
    pub fn store_refusal(&self, refusal: Refusal) {
        if let Err(error) = self.send(&Request::StoreRefusal(refusal), None) {
            tracing::warn!(%error, "the next start would apply the refused file");
        }
    }

    /// The configuration files with which the last daemon ran before it crashed. `None` at the
    /// first start.
    pub fn last_applied_config_files(&self) -> io::Result<Option<ConfigFiles>> {
        self.request_and_wait_for_reply(&Request::WorkingFiles, None)?
            .map(|file| from_memory_file(file.into()))
            .transpose()
    }

    /// Makes the launcher keep the configuration files with this digest, so that the next daemon
    /// starts with them if this one crashes.
    pub fn keep_config_files_for_restart(&self, digest: FilesDigest) {
        if let Err(error) = self.send(&Request::KeepFiles(digest), None) {
            tracing::warn!(%error, "after a crash the node would start with an earlier configuration");
        }
    }

    /// Whether `SIGSTOP` or a debugger has stopped the launcher.
    pub fn is_suspended(&self) -> bool {
        let mut start = [0; 64];
        let length = self
            .stat
            .as_ref()
            .and_then(|stat| stat.read_at(&mut start, 0).ok())
            .unwrap_or(0);
        // In `/proc/PID/stat` the state follows the process name, which is in parentheses and has
        // at most 15 bytes.
        let start = String::from_utf8_lossy(&start[..length]);
        start
            .rsplit(") ")
            .next()
            .is_some_and(|fields| fields.starts_with(['T', 't']))
    }

    /// A handle without a launcher behind it, for tests. Every request fails.
    pub fn disconnected_for_tests() -> Self {
        Self::new(Channel::pair().expect("a socket pair").0, None).expect("a copy of the socket")
    }

    fn request_and_wait_for_reply(
        &self,
        request: &Request,
        attached: Option<BorrowedFd<'_>>,
    ) -> io::Result<Option<OwnedFd>> {
        let mut replies = self.replies.lock().unwrap_or_else(PoisonError::into_inner);
        let deadline = Instant::now() + REPLY_TIMEOUT;
        if replies.is_pending {
            // An earlier request has timed out. Discard its late reply, so that it isn't taken for
            // the reply to this one.
            replies.channel.receive_until::<Reply>(deadline)?;
            replies.is_pending = false;
        }
        self.send(request, attached)?;
        replies.is_pending = true;
        let (mut received, attached) = replies.channel.receive_until(deadline)?;
        replies.is_pending = false;
        let Reply(result) = received.pop().ok_or(io::ErrorKind::InvalidData)?;
        result
            .map(|()| attached)
            .map_err(io::Error::from_raw_os_error)
    }

    fn send(&self, request: &Request, attached: Option<BorrowedFd<'_>>) -> io::Result<()> {
        send_packet(self.socket.as_fd(), &encode(request)?, attached)
    }
}

/// Takes all privileges from the calling thread and from those that it starts later.
pub fn drop_privileges(user: &User) -> io::Result<()> {
    user.drop_privileges()?;
    // Set the parent-death signal again, because the kernel clears it when a thread changes its
    // user or capabilities.
    die_with_launcher()
}

/// Runs this process as the guard or the forwarder, confined to these `capabilities`. On standard
/// input the launcher sends the user to run as, the socket to the daemon, and the *scope*: the
/// addresses, interfaces and ports that the daemon may order. `run` gets that socket, the scope,
/// the channel on which further scopes arrive, and the error if the process could not be confined.
///
/// The process ignores the signals that are sent to its whole group, because the daemon first has
/// to hand its VIPs over, and then closes the channel. That includes `SIGABRT`, which systemd's
/// watchdog sends to all processes: guard and forwarder have to survive it to clean up. A call of
/// `abort` still ends the process.
pub(crate) fn run_confined_helper_process(
    role: Role,
    capabilities: CapabilitySet,
    run: impl FnOnce(OwnedFd, Scope, Channel, Option<String>) -> io::Result<()>,
) -> ExitCode {
    ignore_signals(&[
        libc::SIGABRT,
        libc::SIGTERM,
        libc::SIGINT,
        libc::SIGHUP,
        libc::SIGUSR2,
        libc::SIGPIPE,
    ]);
    let start = || {
        let mut launcher = Channel::new(io::stdin().as_fd().try_clone_to_owned()?);
        let Received::Messages(mut ids, Some(socket)) = launcher.receive()? else {
            return Err(io::Error::other("it has no connection to a daemon"));
        };
        let confined = privileges::confine_helper_process(ids.pop().flatten(), capabilities);
        let unconfined = confined.err().map(|error| error.to_string());
        let mut scope = Scope::default();
        scope.receive_additions_from_launcher(&mut launcher)?;
        // Give `run` only a copy of the socket. The daemon takes its closing as the end of this
        // process, so it has to outlast everything that `run` has opened.
        run(socket.try_clone()?, scope, launcher, unconfined)
    };
    let outcome = start().map_err(|error| {
        log::error(format!(
            "the {} process failed: {error}",
            role.subcommand_name()
        ));
    });
    outcome.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

#[allow(unsafe_code)]
fn ignore_signals(signals: &[libc::c_int]) {
    for &signal in signals {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

fn die_with_launcher() -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

#[cfg(test)]
mod tests {
    use rustix::event::{PollFd, PollFlags};

    use super::*;

    fn next_request(process: &mut Channel) -> Request {
        rustix::event::poll(&mut [PollFd::new(process, PollFlags::IN)], None).unwrap();
        let Ok(Received::Messages(mut requests, _)) = process.receive() else {
            panic!("no request")
        };
        requests.remove(0)
    }

    #[test]
    fn an_order_is_sent_while_another_thread_waits_for_an_answer() {
        let (mut process, socket) = Channel::pair().unwrap();
        let launcher = Launcher::new(Channel::new(socket), None).unwrap();
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| launcher.last_applied_config_files());
            assert!(matches!(next_request(&mut process), Request::WorkingFiles));
            launcher.kill_processes_with_role(Role::Guard).unwrap();
            assert!(matches!(
                next_request(&mut process),
                Request::Kill(Role::Guard)
            ));
            process.send(&Reply(Ok(())), None).unwrap();
            assert!(
                matches!(waiting.join().unwrap(), Ok(None)),
                "the request has ended before its answer"
            );
        });
    }
}
