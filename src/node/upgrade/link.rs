//! The connection between an old daemon and a new one, and their messages.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{Shutdown, shutdown};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Purpose;
use crate::setup::validation::Running;
use chinthe_core::Time;
use chinthe_privileged::guard::clock;
use chinthe_privileged::launcher::channel::{Channel, Received};
use chinthe_privileged::launcher::files::{from_memory_file, to_memory_file};

/// The module above shows their order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// A socket is attached.
    Socket(Purpose),
    Prepare {
        node: String,
        node_port: Option<u16>,
        is_trial: bool,
        #[serde(default)]
        running: Running,
    },
    Ready {
        version: String,
        config: String,
    },
    /// Lines for the operator: `error: …` and `hint: …`.
    Failed {
        report: String,
    },
    /// A file with the state is attached, because it can be larger than a packet.
    State,
    Accepted,
    /// `has_forwarder`: it replaces the rules of the old forwarder.
    Running {
        has_forwarder: bool,
    },
    /// The open connections of an old daemon: id of the service, id of the backend, number.
    Connections(Vec<(u64, u64, u64)>),
    /// For an old daemon: close the connections to these backends, which are down. Each has the id of its service.
    Close(Vec<(u64, SocketAddr)>),
    /// For an old daemon: cut the connections through these addresses, which this machine no longer has.
    Abandon(Vec<IpAddr>),
}

/// One end of the connection.
pub(crate) struct Link(Channel);

impl Link {
    pub(crate) fn new(socket: OwnedFd) -> Self {
        Self(Channel::new(socket))
    }

    pub(super) fn pair() -> io::Result<(Self, OwnedFd)> {
        Channel::pair().map(|(channel, socket)| (Self(channel), socket))
    }

    /// Never blocks.
    pub(crate) fn send(&self, message: &Message) -> io::Result<()> {
        self.send_until(message, None, Time::ZERO)
    }

    pub(super) fn send_until(
        &self,
        message: &Message,
        attached: Option<BorrowedFd<'_>>,
        deadline: Time,
    ) -> io::Result<()> {
        let text = serde_json::to_string(message)?;
        loop {
            match self.0.send(&text, attached) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.wait(PollFlags::OUT, deadline)?;
                }
                sent => return sent,
            }
        }
    }

    /// Fails with `TimedOut` at the deadline, and with `BrokenPipe` if the other daemon has ended. Skips the messages that only
    /// another version has.
    pub(crate) fn receive(&mut self, deadline: Time) -> io::Result<(Message, Option<OwnedFd>)> {
        loop {
            match self.0.receive::<String>()? {
                Received::Messages(texts, attached) => {
                    if let Ok(message) = serde_json::from_str(&texts.concat()) {
                        return Ok((message, attached));
                    }
                }
                Received::Nothing => self.wait(PollFlags::IN, deadline)?,
                Received::Closed => return Err(io::ErrorKind::BrokenPipe.into()),
            }
        }
    }

    /// Sends the state. This succeeds if, and only if, [`accept_state`](Self::accept_state) does.
    pub(crate) fn pass_state(&mut self, state: &impl Serialize, deadline: Time) -> io::Result<()> {
        let file = to_memory_file(state)?;
        self.send_until(&Message::State, Some(file.as_fd()), deadline)?;
        let answer = self.receive(deadline).or_else(|error| {
            // An answer has either arrived before this, or the new daemon can't send it any more.
            shutdown(&self.0, Shutdown::Read)?;
            self.receive(deadline).map_err(|_| error)
        });
        match answer? {
            (Message::Accepted, _) => Ok(()),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Waits for the state. After a success the old daemon does not continue.
    pub(crate) fn accept_state<T: DeserializeOwned>(&mut self, deadline: Time) -> io::Result<T> {
        let (Message::State, Some(file)) = self.receive(deadline)? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let state = from_memory_file(file.into())?;
        self.send(&Message::Accepted)?;
        Ok(state)
    }

    fn wait(&self, event: PollFlags, deadline: Time) -> io::Result<()> {
        let left = deadline.since(clock::now());
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let timeout = Timespec { tv_sec: left.as_secs() as i64, tv_nsec: left.subsec_nanos().into() };
        // After a signal the caller tries again.
        let _ = poll(&mut [PollFd::new(&self.0, event)], Some(&timeout));
        Ok(())
    }
}

impl AsFd for Link {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_daemon_that_is_too_late_cannot_accept_the_state() {
        let (mut old, new) = Link::pair().unwrap();
        assert_eq!(old.pass_state(&7, Time::ZERO).unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(
            Link::new(new).accept_state::<u8>(Time::ZERO).unwrap_err().kind(),
            io::ErrorKind::BrokenPipe
        );
    }

    #[test]
    fn messages_and_fields_of_a_later_version_are_ignored() {
        let (old, new) = Link::pair().unwrap();
        for text in [r#""Later""#, r#"{"Running":{"has_forwarder":true,"later":1}}"#] {
            old.0.send(&text, None).unwrap();
        }
        assert!(matches!(
            Link::new(new).receive(Time::ZERO),
            Ok((Message::Running { has_forwarder: true }, None))
        ));
    }
}
