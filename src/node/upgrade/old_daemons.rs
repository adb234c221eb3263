//! The daemons that this one has replaced, for as long as they have connections.
//!
//! That is a moment, while the connections move. Only a daemon of 0.7.0 can't pass its connections on,
//! and finishes them itself.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use super::{HandoverSockets, IncomingConnections, SocketPurpose, UpgradeLink, UpgradeMessage};
use chinthe_core::{Pools, ServiceId, Time};
use chinthe_proxy::Proxy;

/// How often the running daemon checks whether a daemon of 0.7.0 has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct OldDaemons {
    incoming: Option<IncomingConnections>,
    /// The links to the daemons of 0.7.0. Dropping a link makes its daemon cut its connections.
    links: Vec<UpgradeLink>,
    poll_at: Time,
    /// Whether sending the current pools (each service's usable backends) over a link has failed.
    has_stale_pools: bool,
}

impl OldDaemons {
    /// Records that the old daemon has been told to send its connections.
    pub(crate) fn await_connections(&mut self, mut incoming: IncomingConnections, now: Time) {
        incoming.restart_timeout(now);
        self.incoming = Some(incoming);
    }

    pub(crate) fn are_connections_on_their_way(&self) -> bool {
        self.incoming.is_some()
    }

    /// Whether the proxy admits no client, and has only a part of the node's connections.
    pub(crate) fn is_proxy_paused(&self) -> bool {
        let incoming = self.incoming.as_ref();
        incoming.is_some_and(IncomingConnections::is_proxy_paused)
    }

    /// When [`poll`](Self::poll) has to run next, because clients wait for it.
    pub(crate) fn deadline(&self, now: Time) -> Option<Time> {
        self.incoming.as_ref()?.deadline(now)
    }

    /// Adds a daemon of 0.7.0.
    pub(crate) fn add(&mut self, link: UpgradeLink) {
        self.links.push(link);
    }

    pub(crate) fn copy_link_sockets(&self, to: &mut HandoverSockets) -> io::Result<()> {
        let mut links = self.links.iter();
        links.try_for_each(|link| to.add_copy(SocketPurpose::OldDaemon, link))
    }

    /// Removes the daemons that have no connection left, and resumes the `proxy` after the move.
    /// Returns whether the pools have to be passed on again.
    pub(crate) fn poll(&mut self, proxy: &Proxy, now: Time) -> bool {
        let arrived = self.incoming.take_if(|incoming| incoming.poll(proxy, now));
        let is_due = now >= self.poll_at;
        if is_due {
            self.poll_at = now + POLL_INTERVAL;
            self.links.retain_mut(|link| {
                // The reports of these daemons are discarded.
                let mut messages = std::iter::repeat_with(|| link.receive(Time::ZERO));
                let error = messages.find_map(Result::err);
                error.is_some_and(|error| error.kind() == io::ErrorKind::TimedOut)
            });
        }
        // The connections may belong to a removed service, which has no pool yet.
        arrived.is_some() || is_due && self.has_stale_pools
    }

    /// The number of daemons that may still have connections.
    pub(crate) fn count(&self) -> u64 {
        self.links.len() as u64 + u64::from(self.incoming.is_some())
    }

    /// The daemons of 0.7.0 choose the backends of their waiting clients from the `pools`, and apply
    /// `when_backend_down` and `when_backend_returns` to their connections.
    pub(crate) fn send_backend_pools(&mut self, pools: &Pools) {
        self.has_stale_pools = false;
        for link in &self.links {
            let sent = link.send_with_memory_file(&UpgradeMessage::Pools, pools);
            self.has_stale_pools |= sent.is_err();
        }
    }

    /// Cuts the connections of clients that connected to one of `addresses`: those of one `service`,
    /// or of all. A daemon of 0.7.0 applies the `drain_timeout` of each service itself.
    pub(crate) fn abandon_connections(&mut self, service: Option<ServiceId>, addresses: &[IpAddr]) {
        if let Some(incoming) = &mut self.incoming {
            incoming.abandoned.insert((service, addresses.to_vec()));
        }
        if service.is_none() {
            self.send_to_all(&UpgradeMessage::Abandon(addresses.to_vec()));
        }
    }

    /// Makes the daemons of 0.7.0 close their UDP listeners. Call this when this daemon closes a UDP
    /// listener or stops: their copies would keep the port, and take datagrams that no process
    /// reads.
    pub(crate) fn close_udp_listeners(&self) {
        self.send_to_all(&UpgradeMessage::CloseUdpListeners);
    }

    fn send_to_all(&self, message: &UpgradeMessage) {
        for link in &self.links {
            // The send fails only if the old daemon has ended or hangs.
            let _ = link.send(message);
        }
    }
}
