//! The listeners of the admin server. The listener of `admin.node_port` follows reloads and changes
//! of this node's address.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use tokio::sync::watch;

use super::{HandoverSockets, InheritedFromOldDaemon, SocketPurpose};
use crate::setup::Node;
use crate::setup::errors::out_of_resources_at_start_error;
use crate::setup::ports::admin_node_port_bind_error;
use chinthe_config::{Admin, Failure};
use chinthe_privileged::launcher::privileges::User;
use chinthe_report::admin::{self, BindError, Certificate, NodeListener};

/// The control loop's handle for the listeners of the admin server.
pub(crate) struct AdminListeners {
    node_port: watch::Sender<Option<NodeListener>>,
    /// Copies of the listeners of `admin.listen` and `admin.socket`, to pass to a new daemon.
    copies: HandoverSockets,
    /// While this is true, the admin server accepts no clients. It is true at the start until this
    /// daemon has published its first status, and again after a new daemon has replaced this one.
    pub(crate) pause: watch::Sender<bool>,
}

impl AdminListeners {
    /// Opens the admin server's listeners, or takes them over from the old daemon in an upgrade.
    /// After a crash the node runs without those that it can't open, because another user may have
    /// taken one in the meantime.
    pub(crate) fn open(
        node: &Node,
        certificate: Option<Certificate>,
        user: &User,
        inherited: &mut InheritedFromOldDaemon,
        has_crashed: bool,
    ) -> Result<(Self, admin::Listeners), Failure> {
        let config = &node.config;
        let mut listeners = admin::Listeners::default();
        let mut copies = HandoverSockets::default();
        let refuse_or_warn = |failure: Failure| {
            if !has_crashed {
                return Err(failure);
            }
            tracing::warn!("{failure}");
            Ok(())
        };
        if let Some(address) = config.admin.listen {
            match inherited.take_or_open_admin_listener(address) {
                Ok(listener) => {
                    let listener = listeners.tcp.insert(listener);
                    copies
                        .add_copy(SocketPurpose::Admin(address), listener)
                        .map_err(|error| out_of_resources_at_start_error(&error))?;
                }
                Err(error) => refuse_or_warn(admin::tcp_failure(address, &error))?,
            }
        }
        if let Some(path) = &config.admin.socket {
            let purpose = SocketPurpose::AdminSocket(path.clone());
            let owner = if inherited.is_config_trial() {
                None
            } else {
                user.owner_for_private_files()
            };
            let old = inherited
                .sockets
                .take(&purpose)
                .and_then(|old| admin::SocketListener::inherit(old, path, owner).ok());
            match old.map_or_else(
                || admin::bind_socket(path, user.owner_for_private_files()),
                Ok,
            ) {
                Ok(socket) => {
                    let listener = listeners.socket.insert(socket);
                    copies
                        .add_copy(purpose, listener)
                        .map_err(|error| out_of_resources_at_start_error(&error))?;
                }
                Err(in_use @ BindError::SocketInUse(_)) => tracing::warn!("{in_use}"),
                Err(BindError::Other(failure)) => refuse_or_warn(failure)?,
            }
        }
        let mut node_port = NodeListener::new(&config.admin, node.identity.address, certificate);
        if let Some(NodeListener {
            address, socket, ..
        }) = &mut node_port
        {
            let old_port = inherited.predecessor.as_ref().and_then(|old| old.node_port);
            match inherited.take_or_open_admin_listener(*address) {
                Ok(opened) => *socket = Arc::new(opened.into()),
                // A busy `node_port` doesn't prevent a restart or an upgrade of a node that already
                // had it configured. The admin server retries until the port is free.
                Err(_) if has_crashed || old_port == Some(address.port()) => {}
                Err(error) => return Err(admin_node_port_bind_error(*address, &error)),
            }
        }
        let node_port = watch::Sender::new(node_port);
        listeners.node = Some(node_port.subscribe());
        Ok((
            Self {
                node_port,
                copies,
                pause: watch::Sender::new(true),
            },
            listeners,
        ))
    }

    /// Applies a reloaded `admin.node_port` and its certificate. The open socket is kept if the
    /// address is unchanged.
    pub(crate) fn reload(&self, admin: &Admin, node: IpAddr, certificate: Option<Certificate>) {
        self.node_port.send_modify(|listener| {
            let before = std::mem::replace(listener, NodeListener::new(admin, node, certificate));
            if let Some((before, after)) = before.zip(listener.as_mut())
                && before.address == after.address
            {
                after.socket = before.socket;
            }
        });
    }

    pub(crate) fn set_node_address(&self, node: IpAddr) {
        self.node_port.send_modify(|listener| {
            if let Some(listener) = listener {
                listener.address.set_ip(node);
                listener.socket = Arc::default();
            }
        });
    }

    /// Duplicates the sockets of all listeners of the admin server, to pass them to a new daemon in
    /// an upgrade.
    pub(crate) fn copy_sockets(&self) -> io::Result<HandoverSockets> {
        let mut sockets = HandoverSockets::default();
        self.copies
            .iter()
            .try_for_each(|(purpose, socket)| sockets.add_copy(purpose.clone(), socket))?;
        if let Some(listener) = &*self.node_port.borrow()
            && let Some(socket) = listener.socket.get()
        {
            sockets.add_copy(SocketPurpose::Admin(listener.address), socket)?;
        }
        Ok(sockets)
    }
}

/// Checks that `admin.node_port` is free, unless the running configuration `before` already listens
/// on it.
pub(crate) fn check_admin_node_port_is_free(
    before: &Admin,
    admin: &Admin,
    node: IpAddr,
) -> Result<(), Failure> {
    let address_of = |admin: &Admin| {
        admin
            .node_port
            .as_ref()
            .map(|own| SocketAddr::new(node, own.port))
    };
    let Some(address) = address_of(admin) else {
        return Ok(());
    };
    let covers = |listen: SocketAddr| listen.port() == address.port() && !listen.ip().is_loopback();
    if address_of(before) == Some(address) || before.listen.is_some_and(covers) {
        return Ok(());
    }
    TcpListener::bind(address)
        .map(drop)
        .map_err(|error| admin_node_port_bind_error(address, &error))
}
