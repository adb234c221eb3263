//! The replacement of the daemon by a new one: for an upgrade, and for a reload with options that only a start applies.
//!
//! ```text
//!   old daemon                                    new daemon
//!   works as usual        ── Socket …, Prepare ──>  reads the configuration, opens what is missing, starts its threads
//!                         <── Ready, or Failed ───
//!   pauses its loop       ── State ─────────────>
//!                         <── Accepted ───────────  from here on there is no way back
//!                         <── Running ────────────  a new guard inherits the holds; accepts clients
//!   closes its listeners  ── Connections ───────>  counts them as its own
//!   ends with its last connection
//! ```
//!
//! The new daemon sends nothing to the network before `Accepted`. If it fails until then, the old one continues. The other
//! nodes see the same incarnation, terms and grants before and after.
//!
//! The two daemons can be adjacent versions. So the messages are JSON, and a new field needs a default.

mod link;
mod listeners;
mod old_daemons;
mod sockets;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use socket2::{Socket, Type};

use crate::setup::validation::Running;
use chinthe_config::{ErrorReport, Failure, Transport};
use chinthe_privileged::guard::clock;
use chinthe_privileged::launcher::Launcher;

pub(super) use self::link::{Link, Message};
pub(super) use self::listeners::open_admin;
pub(super) use self::old_daemons::{OldDaemons, Replaced};
pub(super) use self::sockets::{Purpose, Sockets};

/// How long a new daemon may need until it is ready. A step of `reload --cluster` waits longer.
pub(super) const PREPARE_TIMEOUT: Duration = Duration::from_secs(7);

/// What a daemon gets from the old one for its start. Empty if there is no old one.
#[derive(Default)]
pub(super) struct Inherited {
    pub(super) sockets: Sockets,
    /// The name of the running node.
    pub(super) node: Option<String>,
    /// Its `admin.node_port`. The socket is missing in `sockets` if the old daemon could not open it.
    pub(super) node_port: Option<u16>,
    /// The old daemon only checks whether a new one can start.
    pub(super) is_trial: bool,
    pub(super) running: Running,
}

impl Inherited {
    pub(super) fn receive(link: &mut Link) -> io::Result<Self> {
        chinthe_proxy::raise_open_files_limit();
        let (mut sockets, deadline) = (Sockets::default(), clock::now() + PREPARE_TIMEOUT);
        loop {
            match link.receive(deadline)? {
                (Message::Socket(purpose), Some(socket)) => sockets.add(purpose, socket),
                (Message::Prepare { node, node_port, is_trial, mut running }, _) => {
                    running.ports = sockets.service_ports();
                    return Ok(Self { sockets, node: Some(node), node_port, is_trial, running });
                }
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }
}

/// A new daemon that is ready and waits for the state. It ends if this is dropped.
pub(super) struct NewDaemon {
    pub(super) link: Link,
    pub(super) version: String,
    /// The digest of its configuration.
    pub(super) config: String,
}

impl NewDaemon {
    /// Starts a daemon, passes `inherited` and the proxy's `listeners` on, and waits until it is ready. With `upgrade` it is the
    /// installed program.
    pub(super) fn start(
        launcher: &Launcher,
        upgrade: bool,
        inherited: Inherited,
        listeners: &Receiver<io::Result<Socket>>,
    ) -> Result<Self, ErrorReport> {
        let Inherited { mut sockets, node, node_port, is_trial, running } = inherited;
        let deadline = clock::now() + PREPARE_TIMEOUT;
        let start = || -> io::Result<(Message, Link)> {
            loop {
                let listener = match listeners.recv_timeout(deadline.since(clock::now())) {
                    Ok(listener) => listener?,
                    Err(RecvTimeoutError::Disconnected) => break,
                    Err(RecvTimeoutError::Timeout) => return Err(io::Error::other("a proxy worker hangs")),
                };
                let transport =
                    if listener.r#type()? == Type::DGRAM { Transport::Udp } else { Transport::Tcp };
                let address = listener.local_addr()?.as_socket().ok_or(io::ErrorKind::InvalidData)?;
                sockets.add(Purpose::Service(transport, address), OwnedFd::from(listener));
            }
            let (mut link, socket) = Link::pair()?;
            launcher.start_new_daemon(upgrade, socket.as_fd())?;
            drop(socket);
            for (purpose, socket) in sockets.into_all() {
                link.send_until(&Message::Socket(purpose), Some(socket.as_fd()), deadline)?;
            }
            link.send_until(
                &Message::Prepare { node: node.unwrap_or_default(), node_port, is_trial, running },
                None,
                deadline,
            )?;
            Ok((link.receive(deadline)?.0, link))
        };
        match start().map_err(|error| failure(&error))? {
            (Message::Ready { version, config }, link) => Ok(Self { link, version, config }),
            (Message::Failed { report }, _) => Err(ErrorReport::from_lines(&report)),
            _ => Err(failure(&io::ErrorKind::InvalidData.into()).into()),
        }
    }
}

/// The new daemon has not replaced the old one.
pub(super) fn failure(error: &io::Error) -> Failure {
    let reason = match error.kind() {
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => {
            "it has ended or could not be started".to_owned()
        }
        _ => error.to_string(),
    };
    Failure::new(
        format!("the new daemon has not taken over: {reason}"),
        "the old daemon continues; its log may show more",
    )
}
