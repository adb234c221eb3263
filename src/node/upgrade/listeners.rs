//! The listeners of a new daemon: the inherited ones, and those that its configuration adds.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd};

use rustix::net::sockopt::{set_socket_reuseport, set_tcp_congestion, tcp_congestion};
use socket2::{Domain, Socket, Type};

use super::{Inherited, Purpose, Sockets};
use crate::{start, thread_error};
use chinthe_config::{self as config, Config, Failure, Transport};
use chinthe_core::ServiceId;
use chinthe_privileged::launcher::Launcher;
use chinthe_privileged::launcher::privileges::User;
use chinthe_proxy as proxy;
use chinthe_report::admin::{self, BindError};

impl Inherited {
    /// The listeners of each proxy worker. New ones don't listen yet: their clients would be lost if this daemon failed.
    pub(crate) fn service_listeners(
        &mut self,
        config: &Config,
        launcher: &Launcher,
    ) -> Result<Vec<Vec<(ServiceId, Socket)>>, Failure> {
        let workers = start::count_workers(&config.proxy);
        let mut all: Vec<_> = (0..workers).map(|_| Vec::new()).collect();
        for service in &config.services {
            for address in service.listeners() {
                // A UDP socket takes datagrams from the old daemon as soon as it is bound.
                if self.is_trial
                    && service.transport == Transport::Udp
                    && self.running.ports.contains(&(Transport::Udp, address.port()))
                {
                    continue;
                }
                let listeners =
                    self.listeners_at(service.transport, *address, workers, &config.proxy, launcher);
                let listeners = listeners.map_err(|error| start::listener_error(*address, &error))?;
                // With fewer workers than before, some get several. Closing one would reset the clients in its queue.
                for (number, listener) in listeners.into_iter().enumerate() {
                    all[number % workers].push((service.id, listener));
                }
            }
        }
        Ok(all)
    }

    fn listeners_at(
        &mut self,
        transport: Transport,
        address: SocketAddr,
        workers: usize,
        settings: &config::Proxy,
        launcher: &Launcher,
    ) -> io::Result<Vec<Socket>> {
        let mut listeners: Vec<Socket> =
            std::iter::from_fn(|| self.sockets.take(&Purpose::Service(transport, address))).collect();
        let bind = |socket: &Socket, address| launcher.bind(socket.as_fd(), address);
        if transport == Transport::Udp {
            // Another socket beside the inherited ones would take datagrams from the old daemon at once.
            return if listeners.is_empty() {
                (0..workers).map(|_| proxy::listen_udp(address, bind)).collect()
            } else {
                Ok(listeners)
            };
        }
        let congestion_control = settings.congestion_control.as_deref();
        let default = tcp_congestion(Socket::new(Domain::IPV4, Type::STREAM, None)?)?;
        for listener in listeners.iter().filter(|_| !self.is_trial) {
            set_tcp_congestion(listener, congestion_control.unwrap_or(&default))?;
        }
        while listeners.len() < workers {
            let listener = proxy::prepare_listener(address, congestion_control, bind);
            // Only sockets of one user can share a port. Otherwise workers share a socket.
            listeners.push(listener.or_else(|error| listeners.first().ok_or(error)?.try_clone())?);
        }
        Ok(listeners)
    }

    /// A listener of the admin server, also if the old daemon has the same port at an address that includes this one.
    pub(crate) fn admin_listener(&mut self, address: SocketAddr) -> io::Result<TcpListener> {
        if let Some(listener) = self.sockets.take(&Purpose::Admin(address)) {
            return Ok(listener);
        }
        let has_port =
            |purpose: &Purpose| matches!(purpose, Purpose::Admin(old) if old.port() == address.port());
        let old: Vec<_> =
            self.sockets.iter().filter(|(purpose, _)| has_port(purpose)).map(|(_, socket)| socket).collect();
        match admin::bind_tcp(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && !old.is_empty() => {
                listen_beside(address, &old).map_err(|_| error)
            }
            bound => bound,
        }
    }
}

/// Returns the admin server's listeners, and copies of them for the next daemon. After a crash the node runs without those that it
/// can't open: another user may have taken one in the meantime.
pub(crate) fn open_admin(
    config: &Config,
    user: &User,
    inherited: &mut Inherited,
    has_crashed: bool,
) -> Result<(admin::Listeners, Sockets), Failure> {
    let (mut listeners, mut copies) = (admin::Listeners::default(), Sockets::default());
    let refuse_or_warn = |failure: Failure| {
        if !has_crashed {
            return Err(failure);
        }
        tracing::warn!("{failure}");
        Ok(())
    };
    if let Some(address) = config.admin.listen {
        match inherited.admin_listener(address) {
            Ok(listener) => {
                let listener = listeners.tcp.insert(listener);
                copies.add_copy(Purpose::Admin(address), listener).map_err(|error| thread_error(&error))?;
            }
            Err(error) => refuse_or_warn(admin::tcp_failure(address, &error))?,
        }
    }
    if let Some(path) = &config.admin.socket {
        let purpose = Purpose::AdminSocket(path.clone());
        let owner = user.ids().filter(|_| !inherited.is_trial);
        let old = inherited
            .sockets
            .take(&purpose)
            .and_then(|old| admin::SocketListener::inherit(old, path, owner).ok());
        match old.map_or_else(|| admin::bind_socket(path, user.ids()), Ok) {
            Ok(socket) => {
                let listener = listeners.socket.insert(socket);
                copies.add_copy(purpose, listener).map_err(|error| thread_error(&error))?;
            }
            Err(in_use @ BindError::SocketInUse(_)) => tracing::warn!("{in_use}"),
            Err(BindError::Other(failure)) => refuse_or_warn(failure)?,
        }
    }
    Ok((listeners, copies))
}

/// Lets the sockets share their port for a moment.
fn listen_beside(address: SocketAddr, others: &[BorrowedFd<'_>]) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    socket.set_reuse_address(true)?;
    let share = |is_shared| {
        others.iter().chain([&socket.as_fd()]).try_for_each(|socket| set_socket_reuseport(socket, is_shared))
    };
    share(true)?;
    let result = socket.bind(&address.into()).and_then(|()| socket.listen(libc::SOMAXCONN));
    share(false)?;
    result.map(|()| socket.into())
}
