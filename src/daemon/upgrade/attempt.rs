//! The old daemon's side of an upgrade, from the start of the new daemon process until that one
//! accepts the old daemon's state.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde::Serialize;
use socket2::{Socket, Type};
use tokio::sync::oneshot;

use super::{
    HandoverSockets, PREPARE_TIMEOUT, Predecessor, SocketPurpose, UpgradeLink, UpgradeMessage,
    upgrade_failure,
};
use chinthe_config::{ErrorReport, Failure, Transport};
use chinthe_core::Time;
use chinthe_privileged::clock;
use chinthe_privileged::launcher::Launcher;
use chinthe_proxy::HANDOVER_FORMAT;
use chinthe_reload::FileVerdict;
use chinthe_report::admin::ReloadResult;
use chinthe_report::telemetry::VERSION;

/// How long the old daemon waits for the new one to accept the first offer of its state. Each
/// further offer lasts twice as long.
const FIRST_OFFER: Duration = Duration::from_millis(10);
const LONGEST_OFFER: Duration = Duration::from_millis(500);

/// The origin of a request for a reload or an upgrade (an operator or a signal), and the channel
/// for its result.
#[derive(Debug)]
pub(crate) struct Requester {
    pub(crate) by: String,
    /// The channel for the result of the reload or upgrade. `None` if no client waits for it, as
    /// after a signal.
    pub(crate) answer: Option<oneshot::Sender<ReloadResult>>,
}

impl Requester {
    /// Whether a client waits for the result, and so could try again after a refusal.
    pub(crate) const fn has_client(&self) -> bool {
        self.answer.is_some()
    }
}

/// Why a new daemon starts.
#[derive(Debug)]
pub(crate) enum NewDaemonReason {
    /// The new daemon replaces this one.
    Replace(Replacement, Requester),
    /// The new daemon only tests whether it could start with the configuration files on disk, and
    /// then ends. The channel receives the digest of that configuration, or the error.
    Trial(oneshot::Sender<Result<String, ErrorReport>>),
}

/// What a new daemon has that this one lacks.
#[derive(Debug)]
pub(crate) enum Replacement {
    /// The installed binary. The verdict says whether it may start with the files on disk.
    Binary(FileVerdict),
    /// A configuration that this daemon can't switch to. The binary stays.
    Config {
        /// The digest of the configuration that has passed the trial.
        digest: String,
        /// The changed options, for the operator.
        changed: Vec<String>,
    },
}

impl Replacement {
    /// Fails unless a new daemon with the configuration `started` is the intended one. It has read the
    /// disk by itself, so it can have a later file, which no trial has seen.
    pub(crate) fn check_config(&self, started: &str) -> Result<(), Failure> {
        match self {
            Self::Config { digest, .. } if digest != started => Err(Failure::new(
                "the configuration file has changed during the reload",
                "reload again",
            )),
            Self::Config { .. } | Self::Binary(_) => Ok(()),
        }
    }

    /// Describes for the operator what a new daemon of this `version` changes.
    pub(crate) fn describe(&self, version: &str) -> Vec<String> {
        match self {
            Self::Config { changed, .. } => changed.clone(),
            Self::Binary(_) if version == VERSION => {
                vec![format!("a new daemon of the same version {VERSION}")]
            }
            Self::Binary(_) => vec![format!("version {VERSION} -> {version}")],
        }
    }
}

/// An upgrade in progress, as the old daemon sees it: from the start of the new daemon process
/// until that one has accepted the state or has failed.
pub(crate) struct UpgradeAttempt {
    pub(crate) reason: NewDaemonReason,
    pub(crate) start: DaemonStart,
    /// Whether `SIGHUP` has arrived during this upgrade, perhaps after the new daemon has read the
    /// configuration file. If so, a reload follows when the upgrade has ended.
    pub(crate) reload_again: bool,
}

impl UpgradeAttempt {
    /// Begins to track an upgrade, which has `PREPARE_TIMEOUT` to finish. `thread` starts the new
    /// daemon, and is the result of [`NewDaemon::start`].
    pub(crate) fn new(
        reason: NewDaemonReason,
        thread: JoinHandle<Result<NewDaemon, ErrorReport>>,
    ) -> Self {
        Self {
            reason,
            start: DaemonStart {
                thread: Some(thread),
                ready: None,
                deadline: clock::now() + PREPARE_TIMEOUT,
            },
            reload_again: false,
        }
    }
}

/// The wait for a new daemon.
pub(crate) struct DaemonStart {
    /// The thread that starts the new daemon and waits until it is ready.
    thread: Option<JoinHandle<Result<NewDaemon, ErrorReport>>>,
    /// The new daemon, once it has reported that it is ready.
    pub(crate) ready: Option<NewDaemon>,
    pub(crate) deadline: Time,
}

impl DaemonStart {
    /// Returns the new daemon if it is ready and waits for the old daemon's state, and `None` if it
    /// is not ready yet. Fails if it could not start or has timed out. Never blocks.
    pub(crate) fn poll_ready_daemon(
        &mut self,
        now: Time,
    ) -> Result<Option<&mut NewDaemon>, ErrorReport> {
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            self.ready = Some(
                thread
                    .join()
                    .map_err(|_| upgrade_failure(&io::Error::other("a thread has panicked")))??,
            );
        }
        let Some(new) = &mut self.ready else {
            return Ok(None);
        };
        if new.is_late {
            match new.link.receive(Time::ZERO) {
                Ok(_) if now < self.deadline => new.is_late = false,
                Ok(_) => return Err(upgrade_failure(&io::ErrorKind::TimedOut.into()).into()),
                Err(error) if error.kind() == io::ErrorKind::TimedOut && now < self.deadline => {
                    return Ok(None);
                }
                Err(error) => return Err(upgrade_failure(&error).into()),
            }
        }
        Ok(Some(new))
    }
}

/// A new daemon that is ready to take over. Dropping this closes the link, which makes that daemon
/// exit.
pub(crate) struct NewDaemon {
    pub(crate) link: UpgradeLink,
    pub(crate) version: String,
    /// The digest of the new daemon's configuration.
    pub(crate) config: String,
    next_offer: Duration,
    /// Whether the new daemon has failed to accept the last offer of the old daemon's state in
    /// time, and has not reported since then that it is ready again.
    is_late: bool,
}

impl NewDaemon {
    /// Starts a new daemon, and passes it `sockets` and the proxy's `listeners`. With `upgrade` the
    /// daemon runs the binary that is installed now, otherwise the running one. The returned thread
    /// ends when the daemon is ready.
    pub(crate) fn start(
        launcher: Arc<Launcher>,
        upgrade: bool,
        predecessor: Predecessor,
        mut sockets: HandoverSockets,
        listeners: Receiver<io::Result<Socket>>,
    ) -> io::Result<JoinHandle<Result<Self, ErrorReport>>> {
        let deadline = clock::now() + PREPARE_TIMEOUT;
        let start = move || -> io::Result<(UpgradeMessage, UpgradeLink)> {
            loop {
                let listener = match listeners.recv_timeout(deadline.since(clock::now())) {
                    Ok(listener) => listener?,
                    Err(RecvTimeoutError::Disconnected) => break,
                    Err(RecvTimeoutError::Timeout) => {
                        return Err(io::Error::other("a proxy worker hangs"));
                    }
                };
                let transport = if listener.r#type()? == Type::DGRAM {
                    Transport::Udp
                } else {
                    Transport::Tcp
                };
                let address = listener
                    .local_addr()?
                    .as_socket()
                    .ok_or(io::ErrorKind::InvalidData)?;
                sockets.add(
                    SocketPurpose::Service(transport, address),
                    OwnedFd::from(listener),
                );
            }
            let (mut link, socket) = UpgradeLink::pair()?;
            launcher.start_new_daemon(upgrade, socket.as_fd())?;
            drop(socket);
            for (purpose, socket) in sockets.into_vec() {
                link.send_until(
                    &UpgradeMessage::Socket(purpose),
                    Some(socket.as_fd()),
                    deadline,
                )?;
            }
            link.send_until(
                &UpgradeMessage::Prepare(Box::new(predecessor)),
                None,
                deadline,
            )?;
            Ok((link.receive(deadline)?.0, link))
        };
        thread::Builder::new().name("upgrade".into()).spawn(|| {
            match start().map_err(|error| upgrade_failure(&error))? {
                (
                    UpgradeMessage::Ready {
                        version,
                        config,
                        message_version,
                        handover_formats,
                    },
                    link,
                ) => {
                    super::check_same_peer_protocol_version(message_version)?;
                    if !handover_formats.contains(&HANDOVER_FORMAT) {
                        return Err(Failure::new(
                            format!("version {version} can't take the open connections over from version {VERSION}"),
                            "the old daemon continues to serve. To switch anyway, drain this node and run `systemctl restart chinthe`",
                        )
                        .into());
                    }
                    Ok(Self {
                        link,
                        version,
                        config,
                        next_offer: FIRST_OFFER,
                        is_late: false,
                    })
                }
                (UpgradeMessage::Failed { report }, _) => Err(report),
                _ => Err(upgrade_failure(&io::ErrorKind::InvalidData.into()).into()),
            }
        })
    }

    /// Offers the old daemon's `state` to the new daemon, and waits for the reply until at most
    /// `limit` after `saved_at`, the time at which the state was saved. Returns true if the new
    /// daemon has accepted it.
    pub(crate) fn offer_state(
        &mut self,
        state: &impl Serialize,
        saved_at: Time,
        limit: Duration,
    ) -> io::Result<bool> {
        let deadline = saved_at + self.next_offer.min(limit);
        self.next_offer = LONGEST_OFFER.min(self.next_offer * 2);
        self.is_late = !self.link.offer_state(state, deadline)?;
        Ok(!self.is_late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_daemon_of_a_reload_has_to_start_with_the_tried_configuration() {
        let reload = Replacement::Config {
            digest: "tried".into(),
            changed: Vec::new(),
        };
        assert!(reload.check_config("tried").is_ok());
        assert!(reload.check_config("later").is_err());
        // Another version may compute another digest.
        let upgrade = Replacement::Binary(FileVerdict::Accepted);
        assert!(upgrade.check_config("later").is_ok());
    }
}
