//! The proxy's listeners: which ones a configuration has, and how they are opened. Opening one can
//! block on the launcher, the parent process that binds privileged ports.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;

use socket2::Socket;

use super::ports::probe_port;
use chinthe_config::{self as config, Config, Failure, Transport};
use chinthe_core::ServiceId;
use chinthe_privileged::launcher::Launcher;
use chinthe_proxy as proxy;
use chinthe_reload::Ports;

/// An address at which the proxy accepts the clients of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Listener {
    pub(crate) service: ServiceId,
    pub(crate) transport: Transport,
    pub(crate) address: SocketAddr,
}

/// The open sockets of each listener, usually one socket for each proxy worker.
pub(crate) type OpenedListeners = BTreeMap<Listener, Vec<Socket>>;

/// The listeners that could not be opened, each with its error.
pub(crate) type ListenerFailures = BTreeMap<Listener, Failure>;

impl Listener {
    pub(crate) fn transport_and_address(&self) -> (Transport, SocketAddr) {
        (self.transport, self.address)
    }

    /// Fails if another process listens on this listener's port. The ports in `own`, which this
    /// node has open itself, count as free.
    pub(crate) fn check_is_free(self, own: &Ports) -> Result<(), Failure> {
        let state = probe_port(self.transport, self.address, own);
        state
            .map(drop)
            .map_err(|error| self.to_bind_failure(&error))
    }

    /// Opens a socket for each proxy worker. If `accepts` is false, a TCP socket is only bound, and
    /// gets no clients before a later listen(2).
    pub(crate) fn open(
        self,
        settings: &config::Proxy,
        launcher: &Launcher,
        accepts: bool,
    ) -> Result<Vec<Socket>, Failure> {
        let address = self.address;
        let congestion_control = settings.congestion_control.as_deref();
        let bind = |socket: &Socket, address| launcher.bind(socket.as_fd(), address);
        let sockets = (0..proxy::count_workers(settings)).map(|_| match self.transport {
            Transport::Tcp if accepts => {
                proxy::listen(address, settings.backlog, congestion_control, bind)
            }
            Transport::Tcp => proxy::prepare_listener(address, congestion_control, bind),
            Transport::Udp => proxy::listen_udp(address, bind),
        });
        sockets
            .collect::<io::Result<_>>()
            .map_err(|error| self.to_bind_failure(&error))
    }

    pub(crate) fn to_bind_failure(self, error: &io::Error) -> Failure {
        bind_failure(self.address, error)
    }
}

/// The message and the hint for a service's address that can't be bound.
pub(super) fn bind_failure(address: SocketAddr, error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::AddrInUse => Failure::new(
            format!("{address} is in use"),
            format!(
                "`ss -ltnp 'sport = :{}'` shows the program that uses it; with `share_port = true` it can keep the port beside a VIP",
                address.port()
            ),
        ),
        io::ErrorKind::PermissionDenied => Failure::new(
            format!("can't listen on {address}: {error}"),
            "ports below 1024 need CAP_NET_BIND_SERVICE, or root",
        ),
        _ => Failure::new(
            format!("can't listen on {address}: {error}"),
            "`listen` sets the addresses and ports of a service",
        ),
    }
}

pub(crate) fn configured_listeners(config: &Config) -> impl Iterator<Item = Listener> {
    config.services.iter().flat_map(|service| {
        let id = service.id;
        let transport = service.transport;
        service
            .owned(&service.listeners)
            .map(move |address| Listener {
                service: id,
                transport,
                address,
            })
    })
}

/// Opens each listener whose port is free or is one of the node's `own` ports. Returns the sockets,
/// and the errors of the other listeners.
pub(crate) fn open_where_port_is_free(
    listeners: impl IntoIterator<Item = Listener>,
    own: &Ports,
    settings: &config::Proxy,
    launcher: &Launcher,
) -> (OpenedListeners, ListenerFailures) {
    // Check all ports before opening any. Two listeners can have the same port, and the first one
    // would make it look taken.
    let checked: Vec<_> = listeners
        .into_iter()
        .map(|listener| (listener, listener.check_is_free(own)))
        .collect();
    let mut opened = OpenedListeners::new();
    let mut failures = ListenerFailures::new();
    for (listener, is_free) in checked {
        match is_free.and_then(|()| listener.open(settings, launcher, true)) {
            Ok(sockets) => drop(opened.insert(listener, sockets)),
            Err(error) => drop(failures.insert(listener, error)),
        }
    }
    (opened, failures)
}
