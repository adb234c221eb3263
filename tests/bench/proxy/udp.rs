//! The UDP modes, beside nginx: queries and replies of the sizes of DNS, and streams as QUIC sends
//! them. haproxy has no UDP proxy.
//!
//! Each measurement starts its own proxy. Sessions outlast their clients, and their local ports
//! would be missing in the next measurement.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;

use crate::contenders::{Contender, Running};
use crate::datagram::{self, Batch, Message, Route};
use crate::load::{Job, Seen, own_cpu};
use crate::report::{Placement, Report, Sample};
use crate::{BACKENDS, Mode, Options, process};

/// The sizes of a query and of a reply in bytes. The first byte of both is the client's number.
const QUERY: usize = 48;
const REPLY: usize = 128;
/// In a stream, each query gets this number of replies of this size.
const STREAM_REPLIES: usize = 32;
const STREAM_REPLY: usize = 1200;
/// The new sessions before they are measured. They are more than Linux has local ports by default,
/// so chinthe has reached its limit, and each new session has to end an old one.
const WARM_UP_SESSIONS: u64 = 30_000;
/// A query without a reply for this time is lost.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Measures `mode` with each of the contenders in turn, round after round.
pub(crate) fn measure(
    placement: Placement,
    mode: Mode,
    contenders: &[Contender],
    options: &Options,
    report: &mut Report,
) -> Result<()> {
    let (rounds, window) = options.rounds_and_window();
    for round in 0..rounds {
        for turn in 0..contenders.len() {
            let contender = contenders[(round + turn) % contenders.len()];
            if matches!(contender, Contender::Nginx | Contender::Chinthe) {
                let sample = sample(placement, mode, contender, window)
                    .with_context(|| format!("{} of {}", mode.name, contender.name()))?;
                report.add(placement, mode, contender, round, sample);
            }
        }
    }
    Ok(())
}

fn sample(
    placement: Placement,
    mode: Mode,
    contender: Contender,
    window: Duration,
) -> Result<Sample> {
    let directory = tempfile::tempdir()?;
    let backends = (0..BACKENDS)
        .map(|_| bind(Ipv4Addr::new(127, 0, 0, 2)))
        .collect::<Result<Vec<_>>>()?;
    let addresses = backends
        .iter()
        .map(UdpSocket::local_addr)
        .collect::<io::Result<Vec<_>>>()?;
    process::pin(placement.proxy_core()).context("pinning needs two cores")?;
    let mut proxy = Running::start_udp(
        contender,
        mode.job,
        placement.threads(),
        &addresses,
        directory.path(),
    )?;
    process::pin(placement.load_core()).context("pinning needs two cores")?;
    let address = proxy.address;
    proxy.wait_until(|| serves(address, &backends), directory.path())?;

    let mut load = Load::new(mode, address, backends)?;
    let sessions = if mode.job == Job::Connections {
        WARM_UP_SESSIONS
    } else {
        0
    };
    load.run(|seen| seen.elapsed >= window / 4 && seen.count >= sessions)?;
    let family = proxy.family().context("no process")?;
    let before = family.cpu()?;
    let seen = load.run(|seen| seen.elapsed >= window)?;
    Ok(Sample::new(
        mode.job,
        mode.clients,
        &seen,
        family.cpu()?.saturating_sub(before),
        0,
    ))
}

/// Whether a query gets a reply.
fn serves(proxy: SocketAddr, backends: &[UdpSocket]) -> Result<bool> {
    let client = bind(Ipv4Addr::LOCALHOST)?;
    client.send_to(&[0; QUERY], proxy)?;
    let sockets = || backends.iter().chain([&client]);
    while !wait_for_datagrams(sockets(), Duration::from_millis(50))?.is_empty() {
        for backend in backends {
            if let Ok((_, sender)) = backend.recv_from(&mut [0; QUERY]) {
                backend.send_to(&[0; REPLY], sender)?;
            }
        }
        if client.recv(&mut [0; REPLY]).is_ok() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Clients and backends in one thread. Each client sends its next query when it has all replies. They
/// read and write in batches, so that the proxy is the limit.
///
/// A proxy identifies a session by the client's address and port. The clients differ in their source
/// addresses, and share one socket. With a socket for each query, the load would be slower than the
/// proxies, and a port that is used again would find its old session. Only the clients of streams
/// have a socket each, because one receive buffer is too small for all their replies.
struct Load {
    mode: Mode,
    proxy: SocketAddr,
    sockets: Vec<UdpSocket>,
    backends: Vec<UdpSocket>,
    batch: Batch,
    /// The length of each reply.
    size: usize,
    /// For each client all replies to one query.
    replies: Vec<Vec<u8>>,
    /// For each client the time of its query and the missing bytes, until all replies have arrived.
    open: Vec<Option<(Instant, usize)>>,
    queries: u32,
}

impl Load {
    fn new(mode: Mode, proxy: SocketAddr, backends: Vec<UdpSocket>) -> Result<Self> {
        let (sockets, count, size) = if mode.job == Job::Down {
            (mode.clients, STREAM_REPLIES, STREAM_REPLY)
        } else {
            (1, 1, REPLY)
        };
        let open_socket = |_| -> Result<UdpSocket> {
            let socket = bind(Ipv4Addr::UNSPECIFIED)?;
            SockRef::from(&socket).bind_device(Some(b"lo"))?;
            if mode.has_offloads {
                datagram::request_runs(&socket);
            }
            Ok(socket)
        };
        for backend in &backends {
            datagram::request_routes(backend, backend.local_addr()?)?;
        }
        let clients = 0..u8::try_from(mode.clients)?;
        Ok(Self {
            mode,
            proxy,
            sockets: (0..sockets).map(open_socket).collect::<Result<_>>()?,
            backends,
            batch: Batch::new(),
            size,
            replies: clients.map(|client| vec![client; count * size]).collect(),
            open: vec![None; mode.clients],
            queries: 0,
        })
    }

    /// Sends queries until `is_enough`, and waits for the last replies. Fails if a query or a reply
    /// is lost.
    fn run(&mut self, is_enough: impl Fn(&Seen) -> bool) -> Result<Seen> {
        let began = Instant::now();
        let cpu = own_cpu();
        let mut seen = Seen::default();
        for client in 0..self.mode.clients {
            self.send_queries(client % self.sockets.len(), &[client])?;
        }
        while self.open.iter().any(Option::is_some) {
            let ready = wait_for_datagrams(self.backends.iter().chain(&self.sockets), TIMEOUT)?;
            ensure!(!ready.is_empty(), "a query got no reply");
            for position in ready {
                self.batch.clear();
                let Some(socket) = position.checked_sub(self.backends.len()) else {
                    self.reply_to_queries(position)?;
                    continue;
                };
                let served = self.receive_replies(socket, &mut seen)?;
                seen.elapsed = began.elapsed();
                if !is_enough(&seen) {
                    self.send_queries(socket, &served)?;
                }
            }
        }
        seen.load_cpu = own_cpu().saturating_sub(cpu);
        seen.latencies.sort_unstable();
        Ok(seen)
    }

    fn send_queries(&mut self, socket: usize, clients: &[usize]) -> Result<()> {
        let mut queries = Vec::new();
        for client in clients.iter().copied() {
            let number = if self.mode.job == Job::Connections {
                self.queries % (1 << 22)
            } else {
                client as u32
            };
            // The sources are in 127.128.0.0/10.
            let route = Route {
                local: Ipv4Addr::from_bits(0x7f80_0000 + number).into(),
                peer: self.proxy,
            };
            let replies = &self.replies[client];
            queries.push(Message::single(&replies[..QUERY], Some(route)));
            self.queries += 1;
            self.open[client] = Some((Instant::now(), replies.len()));
        }
        send_all(&self.sockets[socket], &queries)
    }

    fn reply_to_queries(&mut self, backend: usize) -> Result<()> {
        self.batch.fill(&self.backends[backend])?;
        let mut messages = Vec::new();
        for query in self.batch.messages() {
            let length = query.bytes.len();
            ensure!(length == QUERY, "a query has {length} of {QUERY} bytes");
            let replies = Message {
                bytes: &self.replies[usize::from(query.bytes[0])],
                size: self.size,
                route: query.route,
            };
            if self.mode.has_offloads {
                messages.push(replies);
            } else {
                messages.extend(replies.split());
            }
        }
        send_all(&self.backends[backend], &messages)
    }

    /// Returns the clients that now have all replies.
    fn receive_replies(&mut self, socket: usize, seen: &mut Seen) -> Result<Vec<usize>> {
        self.batch.fill(&self.sockets[socket])?;
        let mut served = Vec::new();
        // A batch joins the replies for the clients of one socket.
        let most = self.replies[0].len();
        let parts = (self.batch.messages())
            .flat_map(|one| one.bytes.chunks(most).map(move |bytes| (bytes, one.size)));
        for (bytes, size) in parts {
            let is_whole = size == self.size && bytes.len().is_multiple_of(size);
            ensure!(is_whole, "a reply has {size} of {} bytes", self.size);
            let client = usize::from(bytes[0]);
            let open = self.open.get_mut(client).and_then(Option::take);
            let (sent_at, missing) = open.context("a reply has no query")?;
            let missing = missing.checked_sub(bytes.len());
            match missing.context("a query has too many replies")? {
                0 => {
                    seen.add_exchange(sent_at.elapsed());
                    served.push(client);
                }
                missing => self.open[client] = Some((sent_at, missing)),
            }
            seen.bytes += bytes.len() as u64;
        }
        Ok(served)
    }
}

fn send_all(socket: &UdpSocket, mut messages: &[Message]) -> Result<()> {
    while !messages.is_empty() {
        messages = &messages[datagram::send(socket, messages.iter().copied())?..];
    }
    Ok(())
}

fn bind(address: Ipv4Addr) -> Result<UdpSocket> {
    let socket = UdpSocket::bind((address, 0))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// The positions of the sockets that have a datagram. Empty if none has one within `timeout`.
fn wait_for_datagrams<'a>(
    sockets: impl Iterator<Item = &'a UdpSocket>,
    timeout: Duration,
) -> Result<Vec<usize>> {
    let watch = |socket| PollFd::new(socket, PollFlags::IN);
    let mut sockets: Vec<_> = sockets.map(watch).collect();
    poll(&mut sockets, Some(&Timespec::try_from(timeout)?))?;
    let is_ready = |position: &usize| !sockets[*position].revents().is_empty();
    Ok((0..sockets.len()).filter(is_ready).collect())
}
