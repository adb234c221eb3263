//! What a new daemon inherits for its start, and how it gets its listeners: from the old daemon, or
//! by opening those that its configuration adds.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd};

use rustix::net::sockopt::{set_socket_reuseport, set_tcp_congestion, tcp_congestion};
use socket2::{Domain, Socket, Type};

use super::{
    HandoverSockets, PREPARE_TIMEOUT, Predecessor, SocketPurpose, UpgradeLink, UpgradeMessage,
};
use crate::setup::listeners::{self, Listener, OpenedListeners};
use chinthe_config::{self as config, Config, Failure, Transport};
use chinthe_privileged::clock;
use chinthe_privileged::launcher::Launcher;
use chinthe_proxy as proxy;
use chinthe_report::admin;

/// What a new daemon receives from the old one at the start of an upgrade: its sockets, and facts
/// about the running node. Empty at a normal start.
#[derive(Default)]
pub(crate) struct InheritedFromOldDaemon {
    pub(crate) sockets: HandoverSockets,
    pub(crate) predecessor: Option<Predecessor>,
}

impl InheritedFromOldDaemon {
    pub(crate) fn receive_from_old_daemon(link: &mut UpgradeLink) -> io::Result<Self> {
        let mut sockets = HandoverSockets::default();
        let deadline = clock::now() + PREPARE_TIMEOUT;
        loop {
            match link.receive(deadline)? {
                (UpgradeMessage::Socket(purpose), Some(socket)) => sockets.add(purpose, socket),
                (UpgradeMessage::Prepare(mut predecessor), _) => {
                    predecessor.running.ports = sockets.service_ports();
                    return Ok(Self {
                        sockets,
                        predecessor: Some(*predecessor),
                    });
                }
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    pub(super) fn is_config_trial(&self) -> bool {
        self.predecessor.as_ref().is_some_and(|old| old.is_trial)
    }

    /// Inherits or opens the proxy's listeners. Newly opened TCP sockets don't listen yet, because
    /// their clients would be lost if this daemon failed before it takes over.
    pub(crate) fn take_or_open_service_listeners(
        &mut self,
        config: &Config,
        launcher: &Launcher,
    ) -> Result<OpenedListeners, Failure> {
        let mut opened = OpenedListeners::new();
        for listener in listeners::configured_listeners(config) {
            // A daemon that only tries the configuration must not take clients' datagrams from the
            // running one.
            if self.predecessor.as_ref().is_some_and(|old| {
                old.is_trial
                    && old
                        .running
                        .would_lose_datagrams_to(listener.transport, listener.address)
            }) {
                continue;
            }
            let purpose = SocketPurpose::Service(listener.transport, listener.address);
            let mut sockets: Vec<Socket> =
                std::iter::from_fn(|| self.sockets.take(&purpose)).collect();
            if sockets.is_empty() {
                sockets = listener.open(&config.proxy, launcher, false)?;
            } else if listener.transport == Transport::Tcp {
                // Only TCP gets further sockets for further workers. A new UDP socket on the same
                // port would take datagrams from the old daemon at once.
                self.adapt_inherited_sockets(&mut sockets, listener, &config.proxy, launcher)
                    .map_err(|error| listener.to_bind_failure(&error))?;
            }
            opened.insert(listener, sockets);
        }
        Ok(opened)
    }

    /// Adapts the TCP `sockets` that a listener has inherited in an upgrade to the new settings:
    /// sets their congestion control, and adds sockets until each proxy worker has one.
    fn adapt_inherited_sockets(
        &self,
        sockets: &mut Vec<Socket>,
        listener: Listener,
        settings: &config::Proxy,
        launcher: &Launcher,
    ) -> io::Result<()> {
        let congestion_control = settings.congestion_control.as_deref();
        let default = tcp_congestion(Socket::new(Domain::IPV4, Type::STREAM, None)?)?;
        // The running daemon uses the same sockets, so a trial must not change them.
        if !self.is_config_trial() {
            for socket in &*sockets {
                set_tcp_congestion(socket, congestion_control.unwrap_or(&default))?;
            }
        }
        for _ in sockets.len()..proxy::count_workers(settings) {
            let bind = |socket: &Socket, address| launcher.bind(socket.as_fd(), address);
            let socket = proxy::prepare_listener(listener.address, congestion_control, bind);
            // Binding fails if the inherited sockets belong to another user, because only sockets
            // of one user can share a port. The worker then shares an inherited socket.
            sockets.push(socket.or_else(|_| sockets[0].try_clone())?);
        }
        Ok(())
    }

    /// Inherits or opens the admin listener at `address`. That also works if the old daemon listens
    /// on the same port at an overlapping address, such as `0.0.0.0`.
    pub(crate) fn take_or_open_admin_listener(
        &mut self,
        address: SocketAddr,
    ) -> io::Result<TcpListener> {
        if let Some(listener) = self.sockets.take(&SocketPurpose::Admin(address)) {
            return Ok(listener);
        }
        let has_port = |purpose: &SocketPurpose| matches!(purpose, SocketPurpose::Admin(old) if old.port() == address.port());
        let old: Vec<_> = self
            .sockets
            .iter()
            .filter(|(purpose, _)| has_port(purpose))
            .map(|(_, socket)| socket)
            .collect();
        match admin::bind_tcp(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && !old.is_empty() => {
                listen_on_occupied_port(address, &old).map_err(|_| error)
            }
            bound => bound,
        }
    }
}

/// Opens a listener on a port that the sockets in `others` still occupy, by setting `SO_REUSEPORT`
/// on all of them just for the bind.
fn listen_on_occupied_port(
    address: SocketAddr,
    others: &[BorrowedFd<'_>],
) -> io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking(),
        None,
    )?;
    socket.set_reuse_address(true)?;
    let share = |is_shared| {
        others
            .iter()
            .chain([&socket.as_fd()])
            .try_for_each(|socket| set_socket_reuseport(socket, is_shared))
    };
    share(true)?;
    let result = socket
        .bind(&address.into())
        .and_then(|()| socket.listen(libc::SOMAXCONN));
    share(false)?;
    result.map(|()| socket.into())
}
