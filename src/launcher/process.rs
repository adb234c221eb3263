//! The launcher's own process: it starts the daemon, replaces one that was killed, and carries out the daemon's requests.

use std::env;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal as Number, kill_process};
use tokio::io::unix::AsyncFd;
use tokio::process::{Child, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use super::channel::{Channel, Received, async_socket};
use super::{Answer, Request, Role};
use crate::config;

/// A daemon that ends this soon after its start is not replaced at once.
const SHORT_LIFE: Duration = Duration::from_secs(10);
/// The pause before another daemon starts after one with a short life.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// How long a guard may need to remove the VIPs of a dead daemon.
const GUARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the daemon until it exits by itself or is stopped, and returns its exit status. It gets the arguments of this process, which is
/// `chinthe run …`. `config` is the configuration file in them.
pub(crate) fn main(config: PathBuf) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let run = |runtime: tokio::runtime::Runtime| {
        runtime.block_on(async { LauncherProcess::new(config)?.run().await })
    };
    runtime.and_then(run).unwrap_or_else(|error| {
        eprintln!("error: can't start the daemon: {error}\nhint: see `ulimit -n` and `ulimit -u`");
        ExitCode::from(2)
    })
}

struct LauncherProcess {
    config: PathBuf,
    signals: Signals,
    /// The processes that may still run beside the daemon.
    helpers: Vec<(Role, Child)>,
    /// An operator stops the node.
    is_stopping: bool,
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    user2: Signal,
}

impl Signals {
    async fn next(&mut self) -> Number {
        tokio::select! {
            _ = self.terminate.recv() => Number::TERM,
            _ = self.interrupt.recv() => Number::TERM,
            _ = self.hangup.recv() => Number::HUP,
            _ = self.user2.recv() => Number::USR2,
        }
    }
}

/// A running daemon and its connection.
struct Daemon {
    process: Child,
    channel: AsyncFd<Channel>,
}

impl LauncherProcess {
    fn new(config: PathBuf) -> io::Result<Self> {
        let signals = Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            user2: signal(SignalKind::user_defined2())?,
        };
        Ok(Self { config, signals, helpers: Vec::new(), is_stopping: false })
    }

    async fn run(mut self) -> io::Result<ExitCode> {
        loop {
            let started_at = Instant::now();
            let mut daemon = Self::start_daemon()?;
            let status = self.supervise(&mut daemon).await?;
            drop(daemon);
            let was_short = started_at.elapsed() < SHORT_LIFE;
            self.await_guards().await;
            if let Some(code) = status.code() {
                return Ok(ExitCode::from(code as u8));
            }
            if self.is_stopping {
                return Ok(ExitCode::SUCCESS);
            }
            eprintln!("the daemon was killed by signal {}; another one starts", status.signal().unwrap_or(0));
            if was_short && self.is_stopped_within(RESTART_PAUSE).await {
                return Ok(ExitCode::SUCCESS);
            }
        }
    }

    fn start_daemon() -> io::Result<Daemon> {
        let (channel, socket) = Channel::pair()?;
        let process = command("daemon", socket).args(env::args_os().skip(2)).spawn()?;
        Ok(Daemon { process, channel: async_socket(channel)? })
    }

    /// Passes signals on and carries out requests until the daemon has ended.
    async fn supervise(&mut self, daemon: &mut Daemon) -> io::Result<ExitStatus> {
        let mut is_connected = true;
        loop {
            tokio::select! {
                status = daemon.process.wait() => return status,
                signal = self.signals.next() => self.pass_on(signal, &mut daemon.process),
                ready = daemon.channel.readable(), if is_connected => {
                    ready?.clear_ready();
                    is_connected = self.carry_out_requests(daemon.channel.get_mut());
                }
            }
        }
    }

    fn pass_on(&mut self, signal: Number, daemon: &mut Child) {
        if signal == Number::TERM && std::mem::replace(&mut self.is_stopping, true) {
            eprintln!("second signal: stopping without a handover");
            let _ = daemon.start_kill();
        } else if let Some(id) = daemon.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // The daemon may have ended.
            let _ = kill_process(id, signal);
        }
    }

    /// Returns false if the daemon has closed the connection, or sent something else than requests.
    fn carry_out_requests(&mut self, channel: &mut Channel) -> bool {
        loop {
            match channel.receive() {
                Ok(Received::Messages(requests, mut attached)) => {
                    for request in requests {
                        self.carry_out(request, attached.take(), channel);
                    }
                }
                Ok(Received::Nothing) => return true,
                Ok(Received::Closed) | Err(_) => return false,
            }
        }
    }

    fn carry_out(&mut self, request: Request, attached: Option<OwnedFd>, channel: &Channel) {
        let (result, file) = match request {
            Request::Start(role) => {
                self.helpers.retain_mut(|(_, helper)| matches!(helper.try_wait(), Ok(None)));
                match attached.map(|socket| command(role.command(), socket).spawn()) {
                    Some(Ok(helper)) => self.helpers.push((role, helper)),
                    // The daemon notices that the socket is closed.
                    Some(Err(error)) => eprintln!("can't start a {}: {error}", role.command()),
                    None => {}
                }
                return;
            }
            Request::Kill(role) => {
                for (_, mut helper) in self.helpers.extract_if(.., |(has, _)| *has == role) {
                    // It may have ended. tokio waits for it in the background.
                    let _ = helper.start_kill();
                }
                return;
            }
            Request::Bind(address) => (self.bind(attached, address), None),
            Request::Open(path) => match self.open(&path) {
                Ok(file) => (Ok(()), Some(file)),
                Err(error) => (Err(error), None),
            },
        };
        let answer = Answer(result.map_err(|error| error.raw_os_error().unwrap_or(libc::EIO)));
        // A daemon that does not read its answers gets none.
        let _ = channel.send(&answer, file.as_ref().map(AsFd::as_fd));
    }

    fn bind(&self, socket: Option<OwnedFd>, address: SocketAddr) -> io::Result<()> {
        let (config, _) = config::load(&self.config).map_err(|_| denied())?;
        if !config.services.iter().any(|service| service.listen.contains(&address)) {
            return Err(denied());
        }
        let socket = socket.ok_or_else(denied)?;
        // A node without the privilege has no VIP.
        let _ = super::make_transparent(socket.as_fd());
        Ok(rustix::net::bind(&socket, &address)?)
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        let is_named = || {
            let Ok((config, _)) = config::load(&self.config) else { return false };
            let secret = config::secret_path(&config);
            path == secret
                || path == config::next_secret_path(&secret)
                || config
                    .admin
                    .node_port
                    .and_then(|node| node.tls_files)
                    .is_some_and(|files| files.iter().any(|file| file == path))
        };
        if path != self.config && !is_named() {
            return Err(denied());
        }
        File::open(path)
    }

    /// The guards end by themselves after the daemon's end, when they have removed its VIPs. A forwarder also
    /// ends with its daemon, but the next one doesn't have to wait for that.
    async fn await_guards(&mut self) {
        for (role, mut helper) in self.helpers.drain(..) {
            if role == Role::Guard && timeout(GUARD_TIMEOUT, helper.wait()).await.is_err() {
                let _ = helper.start_kill();
            }
        }
    }

    async fn is_stopped_within(&mut self, pause: Duration) -> bool {
        let end = sleep(pause);
        tokio::pin!(end);
        loop {
            tokio::select! {
                signal = self.signals.next() => if signal == Number::TERM { return true },
                () = &mut end => return false,
            }
        }
    }
}

fn denied() -> io::Error {
    io::Error::from_raw_os_error(libc::EACCES)
}

/// A command for another process of this program, whose standard input is `socket`.
fn command(role: &str, socket: OwnedFd) -> Command {
    // This link leads to the running program, even if an update has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("chinthe").arg(role).stdin(Stdio::from(socket));
    command
}
