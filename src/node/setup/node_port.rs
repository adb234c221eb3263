//! `admin.node_port`: the admin server's listener on this node's own address. It follows reloads and changes of the address.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use tokio::sync::watch;

use crate::upgrade::{Inherited, Purpose, Sockets};
use chinthe_config::{Admin, Failure};
use chinthe_report::admin::{Certificate, NodeListener};

/// The listener and its settings, shared with the admin server.
pub(crate) struct NodePort(watch::Sender<Option<NodeListener>>);

impl NodePort {
    /// Opens or inherits the socket.
    pub(crate) fn open(
        admin: &Admin,
        node: IpAddr,
        certificate: Option<Certificate>,
        inherited: &mut Inherited,
        has_crashed: bool,
    ) -> Result<Self, Failure> {
        let mut listener = NodeListener::new(admin, node, certificate);
        if let Some(NodeListener { address, socket, .. }) = &mut listener {
            match inherited.admin_listener(*address) {
                Ok(opened) => *socket = Arc::new(opened.into()),
                // The node has worked with this port before. The admin server tries until it is free again.
                Err(_) if has_crashed || inherited.node_port == Some(address.port()) => {}
                Err(error) => return Err(listener_error(*address, &error)),
            }
        }
        Ok(Self(watch::Sender::new(listener)))
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<NodeListener>> {
        self.0.subscribe()
    }

    /// Keeps the socket if the address stays.
    pub(crate) fn reload(&self, admin: &Admin, node: IpAddr, certificate: Option<Certificate>) {
        self.0.send_modify(|listener| {
            let before = std::mem::replace(listener, NodeListener::new(admin, node, certificate));
            if let Some((before, after)) = before.zip(listener.as_mut())
                && before.address == after.address
            {
                after.socket = before.socket;
            }
        });
    }

    pub(crate) fn set_address(&self, node: IpAddr) {
        self.0.send_modify(|listener| {
            if let Some(listener) = listener {
                listener.address.set_ip(node);
                listener.socket = Arc::default();
            }
        });
    }

    /// Adds a copy of the socket to those for a new daemon.
    pub(crate) fn copy_socket(&self, sockets: &mut Sockets) -> io::Result<()> {
        let Some(listener) = &*self.0.borrow() else { return Ok(()) };
        listener
            .socket
            .get()
            .map_or(Ok(()), |socket| sockets.add_copy(Purpose::Admin(listener.address), socket))
    }
}

/// Checks that the port is free, unless the running configuration `before` uses it.
pub(crate) fn check_is_free(before: &Admin, admin: &Admin, node: IpAddr) -> Result<(), Failure> {
    let address_of = |admin: &Admin| admin.node_port.as_ref().map(|own| SocketAddr::new(node, own.port));
    let Some(address) = address_of(admin) else { return Ok(()) };
    let covers = |listen: SocketAddr| listen.port() == address.port() && !listen.ip().is_loopback();
    if address_of(before) == Some(address) || before.listen.is_some_and(covers) {
        return Ok(());
    }
    TcpListener::bind(address).map(drop).map_err(|error| listener_error(address, &error))
}

fn listener_error(address: SocketAddr, error: &io::Error) -> Failure {
    let hint = format!("`ss -ltnp 'sport = :{}'` shows the program that uses it", address.port());
    Failure::new(format!("`admin.node_port`: cannot listen on {address}: {error}"), hint)
}
