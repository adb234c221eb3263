//! Path checks: a task for each address finds out whether a client would reach it.
//!
//! No program behind the address notices a check. A TCP handshake is reset before it is complete,
//! and the proxy itself answers a datagram.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::{HealthReport, Reporter, Task};
use crate::transport::failure::of_io_error;
use crate::transport::{connection, datagrams};
use chinthe_config::Transport;
use chinthe_model::CheckFailure;
use chinthe_wire::path_check;

/// A path fails after this many failed attempts in a row. At a packet loss of 20 % that happens in
/// one of a billion runs of the check.
const ATTEMPTS: u32 = 20;
/// The number of attempts in each run of the check while the path is failing.
const ATTEMPTS_WHILE_FAILING: u32 = 3;
/// A path to several backends is lossy if this many attempts of a sample fail. Each attempt gets
/// the next backend.
const LOSSY_FAILURES: u32 = 6;
const SAMPLE_ATTEMPTS: u32 = 30;
/// The number of direct attempts at the backends behind a path that has failed.
const BACKEND_ATTEMPTS: usize = 3;
/// The time from one attempt to the next.
const ATTEMPT_TIME: Duration = Duration::from_millis(75);
/// The time for the last attempt of a run of the check, which is enough for a distant or busy
/// machine.
const LAST_ATTEMPT_TIME: Duration = Duration::from_millis(400);

/// The check of one address.
///
/// | `address` | `source` | `backends` |
/// |---|---|---|
/// | a port of the proxy | `Any` | empty |
/// | the same at a VIP that this node has, too | `Own` | empty |
/// | a port that the kernel forwards | `Any` | those of the service |
/// | a backend behind such a port | `Vip` | empty |
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathCheck {
    /// Where clients connect.
    pub address: SocketAddr,
    /// TCP or UDP.
    pub transport: Transport,
    /// The address from which the check connects.
    pub source: PathSource,
    /// The backends behind `address`, if the kernel forwards its connections.
    pub backends: Vec<SocketAddr>,
    /// No program has to listen at `address`: a refused connection shows that the firewall admits it.
    pub accepts_refusal: bool,
    /// The time until the first check.
    pub delay: Duration,
    /// The time between two checks; more than zero.
    pub interval: Duration,
}

/// The address from which a path check connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathSource {
    /// The kernel chooses one.
    Any,
    /// An address of a VIP that this node holds.
    Vip(IpAddr),
    /// An own address of this node, and the hop limit by which the ring's rules choose the way: see
    /// [`path_check::HOP_LIMIT`]. All attempts of one run have the same port, so that a router
    /// sends them to the same node. The check chooses it.
    Own(SocketAddr, u8),
}

impl PathSource {
    fn address(self) -> Option<IpAddr> {
        match self {
            Self::Any => None,
            Self::Vip(address) => Some(address),
            Self::Own(address, _) => Some(address.ip()),
        }
    }
}

/// The result of a path check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PathOutcome {
    /// The address has answered.
    Works,
    /// The address answers, but not for all backends behind it, or not every time.
    Lossy,
    /// The address has not answered.
    Fails(CheckFailure),
    /// Neither the address nor one of the backends behind it has answered, so the path may be in
    /// order.
    NoBackend,
    /// This node can't check: it has the address itself, no route or no file descriptor.
    Impossible,
}

/// Runs the checks of the latest list, until the channel is closed. Each has the number of its
/// reports, and continues if that number is in the next list, too.
pub(crate) async fn run(mut lists: UnboundedReceiver<BTreeMap<u64, PathCheck>>, report: Reporter) {
    let mut tasks = BTreeMap::new();
    // All checks run at whole intervals after this time, so that the thread wakes once for all of them.
    let epoch = Instant::now();
    while let Some(checks) = lists.recv().await {
        tasks.retain(|number, _| checks.contains_key(number));
        for (number, check) in checks {
            let start = || Task::spawn(check.run_repeatedly(number, epoch, Arc::clone(&report)));
            tasks.entry(number).or_insert_with(start);
        }
    }
}

impl PathCheck {
    /// Reports the first outcome, and each one that differs from the last.
    async fn run_repeatedly(mut self, number: u64, epoch: Instant, report: Reporter) {
        let mut due_at = Instant::now() + self.delay;
        let mut last = None;
        loop {
            sleep_until(due_at).await;
            // A port that has failed stays, until its node answers or the router chooses another
            // one.
            if let PathSource::Own(source, _) = &mut self.source
                && !matches!(last, Some(PathOutcome::Fails(_)))
            {
                source.set_port(next_port());
            }
            let outcome = match last {
                Some(PathOutcome::Fails(_) | PathOutcome::NoBackend) => {
                    self.run(ATTEMPTS_WHILE_FAILING, false).await
                }
                None | Some(PathOutcome::Impossible) if !self.has_route() => {
                    PathOutcome::Impossible
                }
                // A single success doesn't end a loss.
                Some(PathOutcome::Lossy) => self.run(ATTEMPTS, true).await,
                _ => self.run(ATTEMPTS, false).await,
            };
            if last.as_ref() != Some(&outcome) {
                report(HealthReport::Path {
                    number,
                    outcome: last.insert(outcome).clone(),
                });
            }
            let now = Instant::now();
            let interval = self.interval.as_nanos().max(1);
            let into_interval = now.duration_since(epoch + self.delay).as_nanos() % interval;
            due_at = now + Duration::from_nanos((interval - into_interval) as u64);
        }
    }

    async fn run(&self, attempts: u32, was_lossy: bool) -> PathOutcome {
        let mut failure = CheckFailure::Timeout;
        // Attempts count instead of time, so that a stall of this process is no failure.
        for left in (0..attempts).rev() {
            let end = Instant::now()
                + if left == 0 {
                    LAST_ATTEMPT_TIME
                } else {
                    ATTEMPT_TIME
                };
            failure = match timeout_at(end, self.attempt()).await {
                Ok(Ok(())) => {
                    // A distant machine answers only the last attempt, which is no sign of a loss.
                    let has_doubt = was_lossy || (1..attempts - 1).contains(&left);
                    let is_lossy = has_doubt && self.is_lossy().await;
                    return if is_lossy {
                        PathOutcome::Lossy
                    } else {
                        PathOutcome::Works
                    };
                }
                // Further attempts would only use up the rate limit of a firewall.
                Ok(Err(CheckFailure::Refused)) if self.accepts_refusal => {
                    return PathOutcome::Works;
                }
                Ok(Err(failure)) => failure,
                Err(_) => CheckFailure::Timeout,
            };
            if failure == CheckFailure::Resources || !self.has_route() {
                return PathOutcome::Impossible;
            }
            if left > 0 {
                sleep_until(end).await;
            }
        }
        if self.backends.is_empty() {
            return PathOutcome::Fails(failure);
        }
        for backend in self.backends.iter().cycle().take(BACKEND_ATTEMPTS) {
            if timeout(ATTEMPT_TIME, self.handshake(*backend, PathSource::Any)).await == Ok(Ok(()))
            {
                return PathOutcome::Fails(failure);
            }
        }
        PathOutcome::NoBackend
    }

    /// Whether a considerable part of the attempts fails, as when the holder's firewall drops the
    /// packets to one of the backends.
    async fn is_lossy(&self) -> bool {
        if self.backends.len() < 2 {
            return false;
        }
        let mut failures = 0;
        for _ in 0..SAMPLE_ATTEMPTS {
            failures += u32::from(!self.is_answered().await);
            if failures == LOSSY_FAILURES {
                return true;
            }
        }
        false
    }

    async fn is_answered(&self) -> bool {
        timeout(LAST_ATTEMPT_TIME, self.attempt()).await == Ok(Ok(()))
    }

    async fn attempt(&self) -> Result<(), CheckFailure> {
        match self.transport {
            Transport::Tcp => self.handshake(self.address, self.source).await,
            Transport::Udp => {
                let socket =
                    Self::open(self.address, self.source, Type::DGRAM).map_err(of_io_error)?;
                datagrams::check_path(
                    UdpSocket::from_std(socket.into()).map_err(of_io_error)?,
                    self.address,
                )
                .await
            }
        }
    }

    async fn handshake(&self, address: SocketAddr, source: PathSource) -> Result<(), CheckFailure> {
        let socket = Self::open(address, source, Type::STREAM).map_err(of_io_error)?;
        connection::handshake_with(TcpSocket::from_std_stream(socket.into()), address).await
    }

    fn open(address: SocketAddr, source: PathSource, kind: Type) -> io::Result<Socket> {
        let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
        let hop_limit = if let PathSource::Own(_, limit) = source {
            limit
        } else {
            path_check::HOP_LIMIT
        };
        match address {
            SocketAddr::V4(_) => socket.set_ttl_v4(hop_limit.into())?,
            SocketAddr::V6(_) => socket.set_unicast_hops_v6(hop_limit.into())?,
        }
        let ip = source
            .address()
            .unwrap_or(chinthe_wire::any_address(address.ip()));
        let bind = |port| socket.bind(&SocketAddr::new(ip, port).into());
        let first = if let PathSource::Own(own, _) = source {
            own.port()
        } else {
            next_port()
        };
        bind(first)
            .or_else(|_| bind(next_port()))
            .or_else(|_| bind(0))?;
        Ok(socket)
    }

    /// Whether packets to the address leave this machine. A backup need not have an address in the
    /// network of a VIP, and an old holder would answer its own check until its guard has removed
    /// the VIP.
    fn has_route(&self) -> bool {
        let source = self
            .source
            .address()
            .unwrap_or(chinthe_wire::any_address(self.address.ip()));
        std::net::UdpSocket::bind((source, 0))
            .and_then(|socket| {
                socket
                    .connect(self.address)
                    .and_then(|()| socket.local_addr())
            })
            .is_ok_and(|own| own.ip() != self.address.ip())
    }
}

/// Each process begins at another port.
fn next_port() -> u16 {
    static USED: AtomicU16 = AtomicU16::new(0);
    let start = (std::process::id() as u16).wrapping_mul(1021);
    let ports = path_check::PORTS;
    ports.start() + USED.fetch_add(1, Ordering::Relaxed).wrapping_add(start) % ports.len() as u16
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    #[tokio::test]
    async fn a_closed_port_is_a_failure_of_the_path_only_if_a_backend_behind_it_answers() {
        // Packets to this address come from 127.0.0.1, so it looks like that of another machine.
        let ip = Ipv4Addr::new(127, 0, 0, 2);
        let listener = TcpListener::bind((ip, 0)).unwrap();
        // A socket that doesn't listen keeps other programs from the port.
        let unused = TcpSocket::new_v4().unwrap();
        unused.bind((ip, 0).into()).unwrap();
        let open = listener.local_addr().unwrap();
        let closed = unused.local_addr().unwrap();
        let refused = PathOutcome::Fails(CheckFailure::Refused);
        for (address, backends, source, expected) in [
            (open, vec![closed], PathSource::Any, PathOutcome::Works),
            (closed, vec![], PathSource::Any, refused.clone()),
            (closed, vec![closed, open], PathSource::Any, refused),
            (
                closed,
                vec![closed],
                PathSource::Any,
                PathOutcome::NoBackend,
            ),
            (
                open,
                vec![],
                PathSource::Vip([192, 0, 2, 1].into()),
                PathOutcome::Impossible,
            ),
        ] {
            let delay = Duration::ZERO;
            let interval = ATTEMPT_TIME;
            let check = PathCheck {
                address,
                transport: Transport::Tcp,
                source,
                backends,
                accepts_refusal: false,
                delay,
                interval,
            };
            assert_eq!(check.run(2, false).await, expected, "{check:?}");
        }
    }

    #[tokio::test]
    async fn an_answer_from_the_own_machine_does_not_count() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let delay = Duration::ZERO;
        let interval = ATTEMPT_TIME;
        let check = PathCheck {
            address,
            transport: Transport::Tcp,
            source: PathSource::Any,
            backends: vec![],
            accepts_refusal: false,
            delay,
            interval,
        };
        let (sender, mut reports) = tokio::sync::mpsc::unbounded_channel();
        let report: Reporter = Arc::new(move |report| drop(sender.send(report)));
        let (lists, received) = tokio::sync::mpsc::unbounded_channel();
        let _checks = Task::spawn(run(received, report));
        lists.send([(1, check)].into()).unwrap();
        let first = reports.recv().await;
        assert!(matches!(
            first,
            Some(HealthReport::Path {
                outcome: PathOutcome::Impossible,
                ..
            })
        ));
    }
}
