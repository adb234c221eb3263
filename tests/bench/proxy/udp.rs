//! The UDP modes: queries and replies of the sizes of DNS, beside nginx. haproxy has no UDP proxy.
//!
//! Each measurement starts its own proxy. Sessions outlast their clients, and their local ports
//! would be missing in the next measurement.

use std::io::{self, IoSlice};
use std::mem::offset_of;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use libc::{cmsghdr, in_pktinfo};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{MsgHdr, SockAddr, SockRef};

use crate::contenders::{Contender, Running};
use crate::load::{Job, Seen, own_cpu};
use crate::report::{Placement, Report, Sample};
use crate::{BACKENDS, Mode, Options, process};

/// The sizes of a query and of a reply in bytes. The first byte of both is the client's number.
const QUERY: usize = 48;
const REPLY: usize = 128;
/// The new sessions before they are measured. They are more than Linux has local ports by default,
/// so chinthe has reached its limit, and each new session has to end an old one.
const WARM_UP_SESSIONS: u64 = 30_000;
/// A query without a reply for this time is lost.
const TIMEOUT: Duration = Duration::from_secs(5);
const CONTROL_LENGTH: usize = size_of::<cmsghdr>() + size_of::<in_pktinfo>();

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
    while wait_for_datagram(&client, backends, Duration::from_millis(50))? {
        backends.iter().try_for_each(reply_to_queries)?;
        if receive(&client, &mut [0; REPLY])?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Clients and backends in one thread. Each client sends its next query when it has the reply.
///
/// A proxy identifies a session by the client's address and port. All clients share one socket, and
/// differ in their source addresses. With a socket for each query, the load would be slower than
/// the proxies, and a port that is used again would find its old session.
struct Load {
    mode: Mode,
    proxy: SockAddr,
    socket: UdpSocket,
    backends: Vec<UdpSocket>,
    /// For each client the time of its query, until the reply arrives.
    sent_at: Vec<Option<Instant>>,
    queries: u32,
}

impl Load {
    fn new(mode: Mode, proxy: SocketAddr, backends: Vec<UdpSocket>) -> Result<Self> {
        let socket = bind(Ipv4Addr::UNSPECIFIED)?;
        SockRef::from(&socket).bind_device(Some(b"lo"))?;
        Ok(Self {
            mode,
            proxy: proxy.into(),
            socket,
            backends,
            sent_at: vec![None; mode.clients],
            queries: 0,
        })
    }

    /// Sends queries until `is_enough`, and waits for the last replies. Fails if a query or a reply
    /// is lost.
    fn run(&mut self, is_enough: impl Fn(&Seen) -> bool) -> Result<Seen> {
        let began = Instant::now();
        let cpu = own_cpu();
        let mut seen = Seen::default();
        let mut reply = [0; REPLY];
        (0..self.mode.clients).try_for_each(|client| self.send_query(client))?;
        while self.sent_at.iter().any(Option::is_some) {
            ensure!(
                wait_for_datagram(&self.socket, &self.backends, TIMEOUT)?,
                "a query got no reply"
            );
            self.backends.iter().try_for_each(reply_to_queries)?;
            while let Some((length, _)) = receive(&self.socket, &mut reply)? {
                ensure!(length == REPLY, "a reply has {length} of {REPLY} bytes");
                let client = usize::from(reply[0]);
                let sent_at = self.sent_at.get_mut(client).and_then(Option::take);
                seen.add_exchange(sent_at.context("a reply has no query")?.elapsed());
                seen.elapsed = began.elapsed();
                if !is_enough(&seen) {
                    self.send_query(client)?;
                }
            }
        }
        seen.load_cpu = own_cpu().saturating_sub(cpu);
        seen.latencies.sort_unstable();
        Ok(seen)
    }

    fn send_query(&mut self, client: usize) -> Result<()> {
        // The sources are in 127.128.0.0/10.
        let number = if self.mode.job == Job::Connections {
            self.queries % (1 << 22)
        } else {
            client as u32
        };
        let control = source_control(Ipv4Addr::from_bits(0x7f80_0000 + number));
        let query = [u8::try_from(client)?; QUERY];
        let data = [IoSlice::new(&query)];
        let message = MsgHdr::new()
            .with_addr(&self.proxy)
            .with_buffers(&data)
            .with_control(&control);
        self.queries += 1;
        self.sent_at[client] = Some(Instant::now());
        SockRef::from(&self.socket).sendmsg(&message, 0)?;
        Ok(())
    }
}

/// The control message `IP_PKTINFO` of ip(7), which sets the source address of a datagram.
fn source_control(source: Ipv4Addr) -> [u8; CONTROL_LENGTH] {
    let mut control = [0; CONTROL_LENGTH];
    let mut put = |at: usize, bytes: &[u8]| control[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &CONTROL_LENGTH.to_ne_bytes());
    put(
        offset_of!(cmsghdr, cmsg_level),
        &libc::IPPROTO_IP.to_ne_bytes(),
    );
    put(
        offset_of!(cmsghdr, cmsg_type),
        &libc::IP_PKTINFO.to_ne_bytes(),
    );
    put(
        size_of::<cmsghdr>() + offset_of!(in_pktinfo, ipi_spec_dst),
        &source.octets(),
    );
    control
}

fn reply_to_queries(backend: &UdpSocket) -> Result<()> {
    let mut buffer = [0; REPLY];
    while let Some((length, sender)) = receive(backend, &mut buffer)? {
        ensure!(length == QUERY, "a query has {length} of {QUERY} bytes");
        backend.send_to(&buffer, sender)?;
    }
    Ok(())
}

fn bind(address: Ipv4Addr) -> Result<UdpSocket> {
    let socket = UdpSocket::bind((address, 0))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// The length and the sender of the next datagram. `None` if the socket has none.
fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> Result<Option<(usize, SocketAddr)>> {
    match socket.recv_from(buffer) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        received => Ok(Some(received?)),
    }
}

/// Returns false if none of the sockets has a datagram within `timeout`.
fn wait_for_datagram(
    client: &UdpSocket,
    backends: &[UdpSocket],
    timeout: Duration,
) -> Result<bool> {
    let mut sockets: Vec<_> = backends
        .iter()
        .chain([client])
        .map(|socket| PollFd::new(socket, PollFlags::IN))
        .collect();
    Ok(poll(&mut sockets, Some(&Timespec::try_from(timeout)?))? > 0)
}
