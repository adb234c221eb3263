//! The move of the open connections after a new daemon has taken over. The proxy carries it out;
//! this module has the daemons' parts around that.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;
use std::time::Duration;

use tokio::sync::oneshot;

use super::{PREPARE_TIMEOUT, UpgradeLink, UpgradeMessage};
use chinthe_config::{Config, Failure};
use chinthe_core::{ServiceId, Time};
use chinthe_privileged::clock;
use chinthe_privileged::guard::Guard;
use chinthe_proxy::{self as proxy, DescriptorBudget, Proxy};
use chinthe_report::admin::{ReloadResult, Reloaded};

/// The new daemon admits clients if the old one has sent nothing for this time. It may hang.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the new daemon checks whether all connections have arrived. New clients wait for that.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long the old daemon keeps its admin server running at the end, to finish the requests that it
/// has accepted. `BackgroundThread::finish` then waits for those that a client must not repeat.
const ADMIN_TIME: Duration = Duration::from_millis(600);

/// Refuses an upgrade if this process can't open the `sockets` of the old daemon's connections.
pub(crate) fn check_room_for_connections(sockets: usize, config: &Config) -> Result<(), Failure> {
    let limit = proxy::raise_open_files_limit();
    let listeners = config.count_listeners();
    let needed = DescriptorBudget::needed_for_handover(sockets, &config.proxy, listeners);
    if needed <= limit {
        return Ok(());
    }
    Err(Failure::new(
        format!(
            "the new daemon may open only {limit} files, but needs {needed} with the open connections"
        ),
        "try again when fewer connections are open, or raise LimitNOFILE= in the systemd unit and restart chinthe",
    ))
}

/// In the new daemon: the connections that are still on their way.
pub(crate) struct IncomingConnections {
    /// Receives a message for each batch, and closes after the last one.
    progress: Receiver<()>,
    /// `None` after the proxy has resumed.
    paused_until: Option<Time>,
    /// The arguments of each `Proxy::abandon_connections` meanwhile. They also apply to the connections
    /// that arrive later.
    pub(crate) abandoned: BTreeSet<(Option<ServiceId>, Vec<IpAddr>)>,
}

impl IncomingConnections {
    /// Pauses the proxy, and starts the thread that receives the connections. The old daemon has to
    /// get the returned socket.
    pub(crate) fn prepare(proxy: &Arc<Proxy>) -> io::Result<(Self, OwnedFd)> {
        let (stream, for_old_daemon) = UnixStream::pair()?;
        let (report, progress) = mpsc::channel();
        proxy.pause();
        let proxy = Arc::clone(proxy);
        let receive = move || {
            // The send fails only if the control loop has ended.
            let report_progress = || report.send(()).unwrap_or_default();
            if let Err(error) = proxy::receive_connections(&proxy, &stream, report_progress) {
                tracing::error!(%error, "the old daemon has ended before all its connections have arrived");
            }
        };
        thread::Builder::new()
            .name("handover".into())
            .spawn(receive)?;
        let incoming = Self {
            progress,
            paused_until: Some(Time::ZERO),
            abandoned: BTreeSet::new(),
        };
        Ok((incoming, for_old_daemon.into()))
    }

    /// Begins the wait for the next batch.
    pub(crate) fn restart_timeout(&mut self, now: Time) {
        self.paused_until = self.paused_until.and(Some(now + SILENCE_TIMEOUT));
    }

    /// Whether the proxy admits no client, and has only a part of the node's connections.
    pub(crate) fn is_proxy_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    /// When [`poll`](Self::poll) has to run next.
    pub(crate) fn deadline(&self, now: Time) -> Option<Time> {
        self.is_proxy_paused().then_some(now + POLL_INTERVAL)
    }

    /// Returns whether all connections have arrived. The proxy then resumes. Never blocks.
    pub(crate) fn poll(&mut self, proxy: &Proxy, now: Time) -> bool {
        let is_complete = loop {
            match self.progress.try_recv() {
                Ok(()) => self.restart_timeout(now),
                Err(error) => break error == TryRecvError::Disconnected,
            }
        };
        let is_over = |until: &mut Time| is_complete || now >= *until;
        if self.paused_until.take_if(is_over).is_some() {
            proxy.resume();
        }
        if is_complete {
            for (service, addresses) in &self.abandoned {
                proxy.abandon_connections(*service, addresses);
            }
        }
        is_complete
    }
}

/// What is left of the old daemon after the new one has accepted its state.
pub(crate) struct ReplacedDaemon {
    pub(crate) link: UpgradeLink,
    /// The socket for the connections. It is attached to [`UpgradeMessage::Running`].
    pub(crate) socket: io::Result<OwnedFd>,
    /// The operator who waits, and the result after a success.
    pub(crate) answer: Option<oneshot::Sender<ReloadResult>>,
    pub(crate) reloaded: Reloaded,
    /// The old daemon's guard process, whose channel is kept open until the launcher has killed it.
    /// If the channel closed before that, the guard would remove the VIPs' addresses.
    pub(crate) _guard: Option<Guard>,
}

impl ReplacedDaemon {
    /// Moves the connections to the new daemon, and replies to the operator. Fails if that daemon ends
    /// first.
    pub(crate) fn move_connections(mut self, proxy: &Proxy) -> Result<(), Failure> {
        let mut reply = |result: ReloadResult| {
            // The send fails only if the admin client has disconnected.
            if let Some(answer) = self.answer.take() {
                let _ = answer.send(result);
            }
        };
        let failure = |error: &io::Error| {
            Failure::new(
                format!("the new daemon has failed after it took over: {error}"),
                "see `chinthe status` and the log",
            )
        };
        let mut socket = self.socket;
        // A new daemon that is only slow must not cost the connections.
        while let Err(error) = &socket
            && error.kind() == io::ErrorKind::TimedOut
        {
            reply(Err(failure(error).into()));
            socket = await_running(&mut self.link).map(|(_, socket)| socket);
        }
        let result = socket.and_then(|socket| proxy::send_connections(proxy, &socket.into()));
        // The copies of the UDP listeners would keep their ports if a reload followed at once.
        proxy.close_listeners();
        reply(match &result {
            Ok(()) => Ok(self.reloaded),
            Err(error) => Err(failure(error).into()),
        });
        let exit_at = clock::now() + ADMIN_TIME;
        while clock::now() < exit_at {
            thread::park_timeout(exit_at.since(clock::now()));
        }
        result.map_err(|error| failure(&error))
    }
}

/// Waits for [`UpgradeMessage::Running`]. Returns its `has_forwarder`, and the socket for the
/// connections.
pub(crate) fn await_running(link: &mut UpgradeLink) -> io::Result<(bool, OwnedFd)> {
    match link.receive(clock::now() + PREPARE_TIMEOUT)? {
        (UpgradeMessage::Running { has_forwarder }, Some(socket)) => Ok((has_forwarder, socket)),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
