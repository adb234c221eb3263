//! `admin.node_port`: the admin server's listener on this node's own address. It follows reloads and changes of the address.

use std::fs::File;
use std::net::{IpAddr, SocketAddr, TcpListener};

use tokio::sync::watch;

use super::RunError;
use crate::admin::{Certificate, NodeListener};
use crate::config::Admin;

/// The settings of the listener. The admin server opens it.
pub(super) struct NodePort(watch::Sender<Option<NodeListener>>);

impl NodePort {
    /// Reads the certificate.
    pub(super) fn new(admin: &Admin, node: IpAddr) -> Result<Self, RunError> {
        let certificate = Certificate::read(admin, |path| File::open(path));
        let certificate = certificate.map_err(|error| RunError::new(&error, error.hint()))?;
        Ok(Self(watch::Sender::new(NodeListener::new(admin, node, certificate))))
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<NodeListener>> {
        self.0.subscribe()
    }

    pub(super) fn reload(&self, admin: &Admin, node: IpAddr, certificate: Option<Certificate>) {
        self.0.send_replace(NodeListener::new(admin, node, certificate));
    }

    pub(super) fn set_address(&self, node: IpAddr) {
        self.0.send_modify(|listener| {
            if let Some(listener) = listener {
                listener.address.set_ip(node);
            }
        });
    }
}

/// Checks that the port is free, unless the running configuration `before` uses it.
pub(super) fn check_is_free(before: Option<&Admin>, admin: &Admin, node: IpAddr) -> Result<(), RunError> {
    let address_of = |admin: &Admin| admin.node_port.as_ref().map(|own| SocketAddr::new(node, own.port));
    let Some(address) = address_of(admin) else { return Ok(()) };
    let covers = |listen: SocketAddr| listen.port() == address.port() && !listen.ip().is_loopback();
    if before.is_some_and(|before| address_of(before) == Some(address) || before.listen.is_some_and(covers)) {
        return Ok(());
    }
    TcpListener::bind(address).map(drop).map_err(|error| {
        let hint = format!("`ss -ltnp 'sport = :{}'` shows the program that uses it", address.port());
        RunError::new(format!("`admin.node_port`: cannot listen on {address}: {error}"), hint)
    })
}
