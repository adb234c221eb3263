//! The sockets that the old daemon passes to the new one in an upgrade, so that the clients and
//! datagrams that wait in their queues are not lost.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use chinthe_config::Transport;
use chinthe_privileged::launcher::Role;

/// The role of a socket that an old daemon passes to a new one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SocketPurpose {
    /// A socket at which one proxy worker accepts the clients of a service, with its protocol and
    /// address.
    Service(Transport, SocketAddr),
    Admin(SocketAddr),
    AdminSocket(PathBuf),
    Peers(std::net::IpAddr),
    /// The abstract Unix socket whose name reserves the daemon's instance number, which
    /// distinguishes the daemons in one network namespace.
    Instance,
    /// The netlink socket that owns the spare nftables tables of the guard or forwarder process.
    /// These copies of the process's rules stay in force as long as the socket is open.
    SpareOwner(Role),
}

/// The sockets that pass from an old daemon to a new one. Those that are never taken out are closed
/// when this is dropped.
#[derive(Default)]
pub(crate) struct HandoverSockets(Vec<(SocketPurpose, OwnedFd)>);

impl HandoverSockets {
    pub(crate) fn add(&mut self, purpose: SocketPurpose, socket: OwnedFd) {
        self.0.push((purpose, socket));
    }

    pub(crate) fn add_copy(&mut self, purpose: SocketPurpose, socket: impl AsFd) -> io::Result<()> {
        self.add(purpose, socket.as_fd().try_clone_to_owned()?);
        Ok(())
    }

    pub(crate) fn take<T: From<OwnedFd>>(&mut self, purpose: &SocketPurpose) -> Option<T> {
        let at = self.0.iter().position(|(has, _)| has == purpose)?;
        Some(self.0.remove(at).1.into())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&SocketPurpose, BorrowedFd<'_>)> {
        self.0
            .iter()
            .map(|(purpose, socket)| (purpose, socket.as_fd()))
    }

    pub(super) fn service_ports(&self) -> BTreeSet<(Transport, SocketAddr)> {
        let port = |purpose: &SocketPurpose| match purpose {
            SocketPurpose::Service(transport, address) => Some((*transport, *address)),
            _ => None,
        };
        self.iter()
            .filter_map(|(purpose, _)| port(purpose))
            .collect()
    }

    pub(super) fn into_vec(self) -> Vec<(SocketPurpose, OwnedFd)> {
        self.0
    }
}
