//! The launcher: the process that the operator or systemd starts, and the only one that keeps its privileges.
//!
//! ```text
//!   launcher ──┬── daemon      decides, checks, proxies, answers requests; after its start without privileges
//!              ├── guard       puts VIPs on the network; CAP_NET_ADMIN and CAP_NET_RAW only
//!              └── forwarder   for services with `forward = "kernel"`; CAP_NET_ADMIN only
//! ```
//!
//! It reads nothing from the network. It starts another daemon if one is killed, and does for the daemon what needs
//! privileges: start a guard, listen on a port below 1024, and read the files that the configuration names. When the launcher
//! dies, the kernel kills the daemon, and the guard removes the VIPs.
//!
//! For an upgrade it starts a new daemon beside the old one, and then becomes the new program itself, with the same process id.

pub(crate) mod channel;
mod children;
pub(crate) mod log;
pub(crate) mod privileges;
mod process;
mod program;
mod vrrp;

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};

use self::channel::{Channel, Received};
use self::privileges::User;

pub(crate) use self::process::main;

/// The launcher has nothing else to do, so it answers at once. On a busy machine that can take some milliseconds.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(200);

/// A process that the launcher starts for the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    /// Puts VIPs on the network.
    Guard,
    /// Lets the kernel forward connections.
    Forwarder,
    /// Prepares itself to replace the daemon.
    NewDaemon,
    /// Was replaced, and finishes its open connections.
    OldDaemon,
}

impl Role {
    /// The command with which this program takes the role.
    const fn command(self) -> &'static str {
        match self {
            Self::Guard => "guard",
            Self::Forwarder => "forwarder",
            Self::NewDaemon | Self::OldDaemon => "daemon",
        }
    }
}

/// What the daemon asks for. During an upgrade the launcher is an older version, so new requests and roles go at the end.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Start a process whose standard input is the attached socket.
    Start(Role),
    /// Kill all processes with this role that still run.
    Kill(Role),
    /// Bind the attached socket to an address on which a service listens.
    Bind(SocketAddr),
    /// Open the configuration file, or a file that it names.
    Open(PathBuf),
    /// Fails unless the installed program is the running one.
    CheckProgram,
    /// Start a new daemon, which gets the attached socket in a first [`Answer`]. With `upgrade` it is the installed program.
    StartNewDaemon { upgrade: bool },
    /// From a new daemon: it is the daemon from now on.
    TakeOver,
    /// Become the program of the daemon.
    Upgrade,
    /// Open a socket for the `vrrp` of the VIP with this name.
    OpenVrrp(String),
}

/// Sets `IP_TRANSPARENT`, which needs `CAP_NET_ADMIN` and also works on IPv6 sockets. Accepted connections inherit it. After a planned
/// move of a VIP, the guard's rules recognize the proxy's sockets by it.
fn make_transparent(socket: BorrowedFd<'_>) -> io::Result<()> {
    socket2::SockRef::from(&socket).set_ip_transparent_v4(true)
}

/// The answer to `Bind` and `Open`: the number of the system's error, if there was one. An opened file is attached.
#[derive(Debug, Serialize, Deserialize)]
struct Answer(Result<(), i32>);

/// The daemon's connection to its launcher.
pub(crate) struct Launcher {
    channel: Mutex<Channel>,
    /// The process id.
    id: Option<Pid>,
}

impl Launcher {
    /// Connects the daemon, whose standard input is the connection. From now on the daemon dies with its launcher.
    /// A daemon that replaces another one also gets its connection to that one.
    pub(crate) fn connect() -> io::Result<(Self, Option<OwnedFd>)> {
        die_with_launcher()?;
        let mut channel = Channel::new(io::stdin().as_fd().try_clone_to_owned()?);
        // The launcher may have died before the line above.
        let old_daemon = match channel.receive::<Answer>()? {
            Received::Closed => return Err(io::ErrorKind::BrokenPipe.into()),
            Received::Nothing => None,
            Received::Messages(_, attached) => attached,
        };
        Ok((Self { channel: Mutex::new(channel), id: getppid() }, old_daemon))
    }

    /// Starts a process whose standard input is `socket`. If that fails, the socket is closed.
    pub(crate) fn start(&self, role: Role, socket: BorrowedFd<'_>) -> io::Result<()> {
        self.with_channel(|channel| channel.send(&Request::Start(role), Some(socket)))
    }

    /// Starts a daemon that gets `socket`: the installed program with `upgrade`, else the running one.
    pub(crate) fn start_new_daemon(&self, upgrade: bool, socket: BorrowedFd<'_>) -> io::Result<()> {
        self.with_channel(|channel| channel.send(&Request::StartNewDaemon { upgrade }, Some(socket)))
    }

    /// Makes this new daemon the one that gets the signals, and that is replaced if it dies.
    pub(crate) fn take_over(&self) -> io::Result<()> {
        self.with_channel(|channel| channel.send(&Request::TakeOver, None))
    }

    /// Lets the launcher become the same program as this daemon. Meanwhile other requests wait for some milliseconds.
    pub(crate) fn upgrade(&self) -> io::Result<()> {
        self.with_channel(|channel| channel.send(&Request::Upgrade, None))
    }

    /// Whether the installed program is another file than the running one.
    pub(crate) fn has_new_program(&self) -> bool {
        self.request(&Request::CheckProgram, None).is_err()
    }

    /// Kills the processes with this role that still run.
    pub(crate) fn kill(&self, role: Role) -> io::Result<()> {
        self.with_channel(|channel| channel.send(&Request::Kill(role), None))
    }

    /// Binds the socket of a service and makes it [transparent](make_transparent). Without the permission, the launcher does it.
    pub(crate) fn bind(&self, socket: BorrowedFd<'_>, address: SocketAddr) -> io::Result<()> {
        let bind = || Ok(rustix::net::bind(socket, &address)?);
        match make_transparent(socket).and_then(|()| bind()) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            bound => return bound,
        }
        match self.request(&Request::Bind(address), Some(socket)) {
            // The file has changed again, so the launcher does not find the address in it.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => bind(),
            bound => bound.map(drop),
        }
    }

    /// Opens a file. Without the permission for the configuration file, or for a file that it names, the launcher does it.
    pub(crate) fn open(&self, path: &Path) -> io::Result<File> {
        match crate::config::files::open(path) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            opened => return opened,
        }
        match self.request(&Request::Open(path.to_owned()), None)? {
            Some(file) => Ok(file.into()),
            None => Err(io::Error::other("the launcher sent no file")),
        }
    }

    /// Whether `SIGSTOP` or a debugger has stopped the launcher.
    pub(crate) fn is_stopped(&self) -> bool {
        let Some(id) = self.id else { return false };
        // The state follows the name, which is in brackets.
        let stat = fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
        stat.rsplit(") ").next().is_some_and(|fields| fields.starts_with(['T', 't']))
    }

    /// A daemon without a launcher.
    #[cfg(test)]
    pub(crate) fn missing() -> Self {
        Self { channel: Mutex::new(Channel::pair().expect("a socket pair").0), id: None }
    }

    fn request(&self, request: &Request, attached: Option<BorrowedFd<'_>>) -> io::Result<Option<OwnedFd>> {
        self.with_channel(|channel| {
            // The answer to an earlier request may have come too late.
            while let Received::Messages(..) = channel.receive::<Answer>()? {}
            channel.send(request, attached)?;
            let timeout = Timespec { tv_sec: 0, tv_nsec: ANSWER_TIMEOUT.as_nanos() as i64 };
            poll(&mut [PollFd::new(channel, PollFlags::IN)], Some(&timeout))?;
            match channel.receive::<Answer>()? {
                Received::Messages(answers, attached) => match answers.first() {
                    Some(Answer(Err(code))) => Err(io::Error::from_raw_os_error(*code)),
                    Some(Answer(Ok(()))) | None => Ok(attached),
                },
                Received::Nothing => Err(io::ErrorKind::TimedOut.into()),
                Received::Closed => Err(io::ErrorKind::BrokenPipe.into()),
            }
        })
    }

    fn with_channel<T>(&self, action: impl FnOnce(&mut Channel) -> io::Result<T>) -> io::Result<T> {
        action(&mut self.channel.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Takes all privileges from the calling thread and from those that it starts later.
pub(crate) fn drop_privileges(user: &User) -> io::Result<()> {
    user.drop_privileges()?;
    // The kernel forgets this setting when a thread changes its user or capabilities.
    die_with_launcher()
}

/// Lets a process go on after a signal to its whole group: the daemon first hands its VIPs over, and then closes the channel.
pub(crate) fn ignore_signals() {
    ignore(&[libc::SIGTERM, libc::SIGINT, libc::SIGHUP, libc::SIGUSR2, libc::SIGPIPE]);
}

#[allow(unsafe_code)]
fn ignore(signals: &[libc::c_int]) {
    for &signal in signals {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

fn die_with_launcher() -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}
