//! The guard's part in the resets for the clients of a dead node: it lists this node's connections,
//! and sends a SYN-ACK to the clients of another node. `core/waiting_clients.rs` describes
//! the mechanism.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::task::JoinHandle;

use super::sockets::VipSocketSnapshot;
use crate::clock::now;
use crate::guard::part::{FollowUp, Part, Shared, poll_task};
use crate::guard::reporter::Reporter;
use chinthe_election::guard::{GuardVip, GuardedVip, Report};
use chinthe_model::{ConnectionList, TcpConnection, Time, VipId};
use chinthe_wire::tcp;

/// The guard reports its lists of connections in bursts of `BURST` lists, with `BURST_PAUSE` in
/// between. The other nodes receive them on the same socket as the advertisements, and a larger
/// burst could fill its buffer.
const BURST: usize = 16;
const BURST_PAUSE: Duration = Duration::from_millis(40);

/// The guard sends at most `MAX_SEGMENTS` SYN-ACKs per `PERIOD`, even if a compromised daemon
/// orders more. A working daemon orders 10,000 per second, which stays below this limit.
const MAX_SEGMENTS: usize = 1500;
const PERIOD: Duration = Duration::from_millis(100);

/// If this node's connections fill more `ConnectionList` messages than this, which is about 2,500
/// connections, the guard reads its sockets only every [`ConnectionList::LONG_INTERVAL`], to save
/// CPU time.
const MANY_LISTS: usize = 40;

/// This node's connections at its VIPs, from one read of the kernel's sockets.
#[derive(Default)]
struct ConnectionListing {
    lists: Vec<ConnectionList>,
    /// The number of open connections at the `local_ports` of each VIP, for
    /// [`Report::LocalConnections`].
    local_connections: BTreeMap<VipId, u64>,
}

#[derive(Default)]
pub(crate) struct WaitingClients {
    /// The thread that reads the sockets, because many connections take long.
    running: Option<JoinHandle<ConnectionListing>>,
    /// When the guard last began to list this node's connections. The next listing is due
    /// `interval` later.
    listed_at: Time,
    interval: Duration,
    unreported: Vec<ConnectionList>,
    report_at: Time,
    /// The number of SYN-ACKs sent in the period that ends at `period_ends_at`.
    segments: usize,
    period_ends_at: Time,
}

impl WaitingClients {
    fn start_listing(&mut self, vips: &[GuardedVip]) {
        self.listed_at = now();
        let present = vips.iter().filter(|vip| vip.has_hold() || vip.is_hidden);
        let present: Vec<_> = present.map(|vip| vip.config.clone()).collect();
        self.running = Some(tokio::task::spawn_blocking(move || {
            list_connections(&present)
        }));
    }

    fn report_burst(&mut self, reporter: &Reporter) {
        self.report_at = now() + BURST_PAUSE;
        let rest = self.unreported.len().saturating_sub(BURST);
        for list in self.unreported.drain(rest..) {
            reporter.queue_report(&Report::Connections(list));
        }
    }

    /// Sends a SYN-ACK to each client in `list`, which has the connections of a dead node. The
    /// client's reply causes a reset, so that it doesn't wait for a timeout. The SYN-ACKs are
    /// limited in rate, and come only from addresses of a VIP that this node holds.
    pub(crate) fn send_syn_acks_to_clients(&mut self, list: &ConnectionList, vips: &[GuardedVip]) {
        let is_held = |vip: &&GuardedVip| vip.config.id == list.vip && vip.has_hold();
        let Some(vip) = vips.iter().find(is_held) else {
            return;
        };
        if now() >= self.period_ends_at {
            self.period_ends_at = now() + PERIOD;
            self.segments = 0;
        }
        for connection in list.connections.iter().take(MAX_SEGMENTS - self.segments) {
            if vip.config.addresses.contains(&connection.server.0) {
                self.segments += 1;
                // Ignore a send error: it has the effect of a lost segment, and the daemon repeats
                // its order.
                let _ = send_syn_ack(*connection);
            }
        }
    }
}

#[async_trait(?Send)]
impl Part for WaitingClients {
    /// Reports the last listing in bursts, and then starts the next one.
    async fn work(&mut self, shared: &mut Shared) -> FollowUp {
        match self.deadline(shared) {
            Some(report_at) if now() >= report_at => self.report_burst(&shared.reporter),
            None if self.running.is_none() && now() >= self.listed_at + self.interval => {
                self.start_listing(shared.guard.vips());
            }
            _ => {}
        }
        FollowUp::None
    }

    fn deadline(&self, _: &Shared) -> Option<Time> {
        (!self.unreported.is_empty()).then_some(self.report_at)
    }

    /// Takes a finished listing, and reports its counts at `local_ports`.
    fn poll_event(&mut self, context: &mut Context<'_>, shared: &mut Shared) -> Poll<FollowUp> {
        let listing = ready!(poll_task(&mut self.running, context));
        self.interval = if listing.lists.len() > MANY_LISTS {
            ConnectionList::LONG_INTERVAL
        } else {
            ConnectionList::INTERVAL
        };
        self.unreported = listing.lists;
        shared
            .reporter
            .queue_report(&Report::LocalConnections(listing.local_connections));
        Poll::Ready(FollowUp::None)
    }
}

/// Sends a SYN-ACK for `connection` through the host's routes and firewall. The socket isn't kept,
/// because a raw socket would get a copy of each TCP segment that arrives.
fn send_syn_ack(connection: TcpConnection) -> io::Result<usize> {
    let server = SocketAddr::new(connection.server.0, 0);
    let client = SocketAddr::new(connection.client.0, 0);
    let domain = Domain::for_address(server);
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(Protocol::TCP))?;
    socket.bind(&server.into())?;
    socket.send_to(&tcp::syn_ack(connection), &client.into())
}

/// Lists and counts the connections at these VIPs. There are none if the kernel can't list its
/// sockets. The guard reports that error when it first has to reset a connection.
fn list_connections(vips: &[GuardVip]) -> ConnectionListing {
    let mut listing = ConnectionListing::default();
    let addresses = vips.iter().flat_map(|vip| &vip.addresses).copied();
    let read = (!vips.is_empty()).then(|| VipSocketSnapshot::read(&addresses.collect()));
    let Some(Ok(sockets)) = read else {
        return listing;
    };
    for vip in vips {
        let mut connections: Vec<_> = sockets.connections(&vip.addresses).collect();
        for connection in &connections {
            if vip.local_ports.contains(&connection.server.1) {
                *listing.local_connections.entry(vip.id).or_default() += 1;
            }
        }
        // Leave out clients on this node, whose source address is the VIP. They would die with the
        // node, so they need no reset.
        connections.retain(|connection| connection.client.0 != connection.server.0);
        let room = ConnectionList::MAX_LISTS - listing.lists.len();
        for chunk in connections.chunks(ConnectionList::MAX_LENGTH).take(room) {
            listing.lists.push(ConnectionList {
                vip: vip.id,
                connections: chunk.to_vec(),
            });
        }
    }
    listing
}
