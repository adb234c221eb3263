//! The connection between an old daemon and a new one, and their messages.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags};
use rustix::net::{Shutdown, shutdown};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::SocketPurpose;
use chinthe_core::Time;
use chinthe_privileged::clock;
use chinthe_privileged::launcher::channel::{Channel, Received, poll_with_timeout};
use chinthe_privileged::launcher::files::{from_memory_file, to_memory_file};
use chinthe_reload::{FileVerdict, RunningNodeFacts};

/// The facts about the old daemon that a new daemon needs in an upgrade before it reads the
/// configuration.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Predecessor {
    /// The version of the protocol between nodes that the old daemon uses.
    pub(crate) message_version: u8,
    /// The name of the running node.
    pub(crate) node: String,
    /// The old daemon's `admin.node_port`. No socket is passed on for it if the old daemon could
    /// not open it.
    pub(crate) node_port: Option<u16>,
    /// Whether the new daemon is started only to test that it can start with the configuration, and
    /// will not take over.
    pub(crate) is_trial: bool,
    pub(crate) running: RunningNodeFacts,
    /// The number of sockets that the open connections have.
    pub(crate) sockets: usize,
    #[serde(default)]
    pub(crate) file: FileVerdict,
}

/// A message between the old and the new daemon, during an upgrade.
/// [`crate::upgrade`] shows their order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum UpgradeMessage {
    /// Passes one socket, which is attached to the message, to the new daemon.
    Socket(SocketPurpose),
    Prepare(Box<Predecessor>),
    Ready {
        version: String,
        config: String,
        message_version: u8,
        /// The formats of moved connections that the new daemon reads.
        #[serde(default)]
        handover_formats: Vec<u32>,
    },
    /// The new daemon can't start. The report has the lines for the operator: `error: …` and `hint:
    /// …`.
    Failed {
        report: chinthe_config::ErrorReport,
    },
    /// The old daemon offers its state. Attached is a separate connection for `State` and
    /// `Accepted`, which the old daemon shuts down to withdraw the offer.
    Offer,
    /// From the old daemon to the new one: the old daemon's state. It is in an attached memory
    /// file, because it can be larger than a packet.
    State,
    Accepted,
    /// From the new daemon to the old one: it has taken over. With `has_forwarder` it runs a
    /// forwarder process, which replaces the kernel's forwarding rules of the old one. Attached is the
    /// socket for the connections.
    Running {
        has_forwarder: bool,
    },
}

/// One end of the connection between an old daemon and a new one.
pub(crate) struct UpgradeLink(Channel);

impl UpgradeLink {
    pub(crate) fn new(socket: OwnedFd) -> Self {
        Self(Channel::new(socket))
    }

    pub(super) fn pair() -> io::Result<(Self, OwnedFd)> {
        Channel::pair().map(|(channel, socket)| (Self(channel), socket))
    }

    /// Sends a message to the other daemon. Never blocks: it fails if the socket is full.
    pub(crate) fn send(&self, message: &UpgradeMessage) -> io::Result<()> {
        self.send_until(message, None, Time::ZERO)
    }

    pub(crate) fn send_until(
        &self,
        message: &UpgradeMessage,
        attached: Option<BorrowedFd<'_>>,
        deadline: Time,
    ) -> io::Result<()> {
        let text = serde_json::to_string(message)?;
        loop {
            match self.0.send(&text, attached) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.wait_until_ready(PollFlags::OUT, deadline)?;
                }
                sent => return sent,
            }
        }
    }

    /// Waits for the next message from the other daemon. Fails with `TimedOut` at the deadline, and
    /// with `BrokenPipe` if that daemon has ended. Skips messages that this version can't parse.
    pub(crate) fn receive(
        &mut self,
        deadline: Time,
    ) -> io::Result<(UpgradeMessage, Option<OwnedFd>)> {
        loop {
            match self.0.receive::<String>()? {
                Received::Messages(texts, attached) => {
                    if let Ok(message) = serde_json::from_str(&texts.concat()) {
                        return Ok((message, attached));
                    }
                }
                Received::Nothing => self.wait_until_ready(PollFlags::IN, deadline)?,
                Received::Closed => return Err(io::ErrorKind::BrokenPipe.into()),
            }
        }
    }

    /// Offers the old daemon's state to the new daemon until `deadline`. Returns true if, and only
    /// if, [`accept_state`](Self::accept_state) returns the state in the new daemon, so both
    /// daemons agree on which of them continues.
    pub(super) fn offer_state(&self, state: &impl Serialize, deadline: Time) -> io::Result<bool> {
        let (mut offer, socket) = Self::pair()?;
        offer.send_until(
            &UpgradeMessage::State,
            Some(to_memory_file(state)?.as_fd()),
            deadline,
        )?;
        self.send_until(&UpgradeMessage::Offer, Some(socket.as_fd()), deadline)?;
        drop(socket);
        let answer = offer.receive(deadline).or_else(|_| {
            // Withdraw the offer without a race. After the shutdown the new daemon can't send
            // `Accepted` any more, and one that it has sent before is still read here.
            shutdown(&offer.0, Shutdown::Read)?;
            offer.receive(deadline)
        });
        Ok(matches!(answer, Ok((UpgradeMessage::Accepted, _))))
    }

    /// Waits for the old daemon to offer its state, and accepts it. `None` if the offer was
    /// withdrawn first. After `Some` the old daemon does not continue.
    pub(crate) fn accept_state<T: DeserializeOwned>(
        &mut self,
        deadline: Time,
    ) -> io::Result<Option<T>> {
        let (UpgradeMessage::Offer, Some(socket)) = self.receive(deadline)? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let mut offer = Self::new(socket);
        let Ok((UpgradeMessage::State, Some(file))) = offer.receive(deadline) else {
            return Ok(None);
        };
        let state = from_memory_file(file.into())?;
        Ok(offer
            .send(&UpgradeMessage::Accepted)
            .is_ok()
            .then_some(state))
    }

    fn wait_until_ready(&self, event: PollFlags, deadline: Time) -> io::Result<()> {
        let left = deadline.since(clock::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        // If a signal interrupts the poll, the caller's loop tries again.
        let _ = poll_with_timeout(&mut [PollFd::new(&self.0, event)], left);
        Ok(())
    }
}

impl AsFd for UpgradeLink {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_daemon_that_is_too_late_cannot_accept_the_state() {
        let (old, new) = UpgradeLink::pair().unwrap();
        let mut new = UpgradeLink::new(new);
        assert!(!old.offer_state(&7, Time::ZERO).unwrap());
        assert_eq!(new.accept_state::<u8>(Time::ZERO).unwrap(), None);
        let later = clock::now() + std::time::Duration::from_secs(60);
        let accepted = std::thread::spawn(move || new.accept_state::<u8>(later).unwrap());
        assert!(old.offer_state(&8, later).unwrap());
        assert_eq!(accepted.join().unwrap(), Some(8), "the next offer is valid");
    }

    #[test]
    fn messages_and_fields_of_a_later_version_are_ignored() {
        let (old, new) = UpgradeLink::pair().unwrap();
        for text in [
            r#""Later""#,
            r#"{"Running":{"has_forwarder":true,"later":1}}"#,
        ] {
            old.0.send(&text, None).unwrap();
        }
        assert!(matches!(
            UpgradeLink::new(new).receive(Time::ZERO),
            Ok((
                UpgradeMessage::Running {
                    has_forwarder: true
                },
                None
            ))
        ));
    }
}
