//! The source ports of connections to backends.
//!
//! If the client closes first, the proxy does too, and its port stays in `TIME_WAIT` for a minute. The
//! kernel chooses no such port for the same backend. With the default range it searches 2 ms for each
//! port above 235 connections per second, and finds none above 470.
//!
//! But a socket that is bound to a port by number takes over that port's `TIME_WAIT`, if the old
//! connection had TCP timestamps (`tcp_twsk_unique` in Linux). So the kernel chooses the ports only
//! while it has plenty for the backend. Further connections get a port from a [`PortPool`].

mod pool;
pub(crate) mod range;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use self::pool::{Choice, Need, PortPool};
use self::range::{PortRange, PortSet};
use crate::model::clock::now;
use crate::model::report::ConnectFailure;
use crate::socket::connect::{self, StartError};
use chinthe_model::Time;

/// For each backend, the kernel chooses this fraction of the range per minute, and as many at once:
/// 1,764 ports by default. A new daemon counts from zero, so this leaves room for several upgrades.
const WAITING_DIVISOR: usize = 16;

/// The kernel chooses the ports of a backend while fewer than this fraction of the range are open.
const OPEN_DIVISOR: usize = 4;

/// Below this level of a backend's bucket, the kernel chooses its ports.
const LOW_LEVEL: Duration = Duration::from_secs(60);
/// Below this level, the kernel also chooses the fresh ports for comparisons and for retries.
const SPARE_LEVEL: Duration = Duration::from_secs(180);
/// The highest level.
const FULL_LEVEL: Duration = Duration::from_secs(240);

/// There are 2 to the power of this many buckets.
const BUCKET_BITS: u32 = 12;

/// After the kernel has refused this many ports of the pool for one client, it chooses one itself.
const MAX_REFUSALS: usize = 8;

/// The time between two searches of the kernel through all ports for one backend. Each search stops
/// the worker for some milliseconds.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);

const NO_PORT: StartError = StartError::Failed(ConnectFailure::NoPort);

/// The source ports of all workers.
#[derive(Debug)]
pub(crate) struct SourcePorts {
    /// Leaky buckets for the ports in `TIME_WAIT` that the kernel has chosen. Each has the time in
    /// nanoseconds at which it will be empty; the time until then is its level. A hash of the backend's
    /// address selects the bucket, so a connection at a low rate needs no lookup and no lock. Backends
    /// that share a bucket only begin to use their pools sooner.
    buckets: Box<[AtomicU64]>,
    /// The nanoseconds that one port adds to the level.
    level_per_port: AtomicU64,
    /// See [`OPEN_DIVISOR`].
    max_open: AtomicUsize,
    pools: Mutex<Pools>,
}

#[derive(Debug)]
struct Pools {
    set: Arc<PortSet>,
    /// Only busy backends have a pool.
    by_destination: BTreeMap<SocketAddr, PortPool>,
}

/// A connect that needs a source port.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Request<'a> {
    /// The backend's address in the pool of its service.
    pub(crate) backend: SocketAddr,
    /// Differs from `backend` in its port if the service has `keep_port`.
    pub(crate) destination: SocketAddr,
    /// The open connections to the backend.
    pub(crate) open: usize,
    /// The client's previous attempt has failed from a reused port.
    pub(crate) prefers_fresh: bool,
    pub(crate) congestion_control: Option<&'a str>,
    pub(crate) now: Time,
}

/// How a closed connection leaves its source port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortState {
    /// The backend has closed first, or there was a reset.
    Free,
    /// The proxy has closed first.
    TimeWait,
    /// The backend has not closed yet. It would take a new connection from this port for the old one.
    HalfClosed,
}

impl SourcePorts {
    pub(crate) fn new(range: PortRange) -> Self {
        let set = Arc::new(PortSet::new(range));
        let ports = Self {
            buckets: (0..1 << BUCKET_BITS).map(|_| AtomicU64::new(0)).collect(),
            level_per_port: AtomicU64::new(0),
            max_open: AtomicUsize::new(0),
            pools: Mutex::new(Pools {
                set: Arc::clone(&set),
                by_destination: BTreeMap::new(),
            }),
        };
        ports.set_limits(&set);
        ports
    }

    fn set_limits(&self, set: &PortSet) {
        let per_minute = (set.usable / WAITING_DIVISOR).max(1) as u64;
        let level_per_port = LOW_LEVEL.as_nanos() as u64 / per_minute;
        self.level_per_port.store(level_per_port, Relaxed);
        self.max_open.store(set.usable / OPEN_DIVISOR, Relaxed);
    }

    /// Follows a change of the host's `range`, and frees the pools of backends that are no longer
    /// busy. Does nothing while a worker has the lock.
    pub(crate) fn maintain(&self, range: PortRange, now: Time) {
        let Ok(mut pools) = self.pools.try_lock() else {
            return;
        };
        pools.by_destination.retain(|_, pool| !pool.is_idle(now));
        if pools.set.range != range {
            pools.set = Arc::new(PortSet::new(range));
            pools.by_destination.clear();
            self.set_limits(&pools.set);
        }
    }

    /// Starts to connect. At low rates there is no [`Lease`].
    #[inline]
    pub(crate) fn connect(
        self: &Arc<Self>,
        request: &Request,
    ) -> Result<(TcpStream, Option<Box<Lease>>), StartError> {
        if self.has_kernel_ports(request.backend, request.open, LOW_LEVEL, request.now) {
            match connect::start(request.destination, None, request.congestion_control) {
                Err(NO_PORT) => self.record_failed_search(request)?,
                result => return result.map(|socket| (socket, None)),
            }
        }
        let (socket, lease) = self.connect_from_pool(request)?;
        Ok((socket, Some(lease)))
    }

    #[inline(never)]
    fn connect_from_pool(
        self: &Arc<Self>,
        request: &Request,
    ) -> Result<(TcpStream, Box<Lease>), StartError> {
        let mut refusals = 0;
        loop {
            let mut lease = self.lease(request, refusals < MAX_REFUSALS)?;
            let Some(port) = lease.choice.port else {
                return Ok((self.search(request, &lease.set)?, lease));
            };
            match connect::start(request.destination, Some(port), request.congestion_control) {
                // Another program or a connection from before an upgrade has the port, or the backend has no timestamps.
                Err(NO_PORT) => {
                    lease.blocked_since = Some(lease.choice.waiting_since.unwrap_or(request.now));
                    refusals += 1;
                }
                result => return Ok((result?, lease)),
            }
        }
    }

    /// Chooses a port, or fails if only the kernel could, and that has none.
    fn lease(
        self: &Arc<Self>,
        request: &Request,
        may_bind: bool,
    ) -> Result<Box<Lease>, StartError> {
        let now = request.now;
        let need = Need {
            prefers_fresh: request.prefers_fresh,
            has_kernel_spare: self.has_kernel_ports(request.backend, 0, SPARE_LEVEL, now),
        };
        let mut pools = self.lock();
        let set = Arc::clone(&pools.set);
        let pool = pools.by_destination.entry(request.destination).or_default();
        let choice = if may_bind {
            pool.choose(&set, need, now)
        } else {
            Choice::KERNEL
        };
        if choice.port.is_none() && now < pool.kernel_exhausted_until {
            return Err(NO_PORT);
        }
        Ok(Box::new(Lease {
            ports: Arc::clone(self),
            set,
            backend: request.backend,
            destination: request.destination,
            choice,
            is_judged: request.prefers_fresh,
            blocked_since: None,
        }))
    }

    /// Lets the kernel choose the port for a busy backend.
    fn search(&self, request: &Request, set: &PortSet) -> Result<TcpStream, StartError> {
        let result = connect::start(request.destination, None, request.congestion_control);
        match &result {
            Err(NO_PORT) => self.record_failed_search(request)?,
            Err(_) => {}
            Ok(socket) => {
                let port = socket.local_addr().map(|address| address.port());
                if port.is_ok_and(|port| set.range.is_searched_last(port)) {
                    self.pause_searches(request);
                }
            }
        }
        result
    }

    /// The kernel has the same error for a missing source address as for a missing port. Fails in
    /// the first case.
    #[cold]
    fn record_failed_search(&self, request: &Request) -> Result<(), StartError> {
        if connect::lacks_source_address(request.destination) {
            return Err(StartError::Failed(ConnectFailure::NoRoute));
        }
        self.pause_searches(request);
        Ok(())
    }

    fn pause_searches(&self, request: &Request) {
        let empty_at = request.now + FULL_LEVEL;
        self.bucket(request.backend)
            .store(empty_at.as_nanos(), Relaxed);
        let mut pools = self.lock();
        let pool = pools.by_destination.entry(request.destination).or_default();
        pool.kernel_exhausted_until = request.now + SEARCH_PAUSE;
    }

    /// Records the end of a connection to `backend`.
    #[inline]
    pub(crate) fn record_close(
        &self,
        backend: SocketAddr,
        lease: Option<Box<Lease>>,
        state: PortState,
        now: Time,
    ) {
        if let Some(mut lease) = lease
            && lease.choice.port.is_some()
        {
            if state == PortState::HalfClosed {
                lease.blocked_since = Some(now);
            }
            return;
        }
        // For loopback addresses, the kernel itself reuses ports by default.
        if state == PortState::Free || backend.ip().is_loopback() {
            return;
        }
        let step = self.level_per_port.load(Relaxed);
        let full = now.as_nanos() + FULL_LEVEL.as_nanos() as u64;
        let add = |empty_at: u64| Some(full.min(empty_at.max(now.as_nanos()) + step));
        // `add` never refuses.
        let _ = self.bucket(backend).fetch_update(Relaxed, Relaxed, add);
    }

    #[inline]
    fn has_kernel_ports(
        &self,
        backend: SocketAddr,
        open: usize,
        level: Duration,
        now: Time,
    ) -> bool {
        let limit = now.as_nanos() + level.as_nanos() as u64;
        open < self.max_open.load(Relaxed) && self.bucket(backend).load(Relaxed) < limit
    }

    #[inline]
    fn bucket(&self, backend: SocketAddr) -> &AtomicU64 {
        /// 2⁶⁴ divided by the golden ratio: Fibonacci hashing.
        const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
        let host = match backend.ip() {
            IpAddr::V4(ip) => u64::from(ip.to_bits()),
            IpAddr::V6(ip) => ip.to_bits() as u64 ^ (ip.to_bits() >> 64) as u64,
        };
        let key = host.rotate_left(16) ^ u64::from(backend.port());
        &self.buckets[(key.wrapping_mul(FACTOR) >> (u64::BITS - BUCKET_BITS)) as usize]
    }

    fn lock(&self) -> MutexGuard<'_, Pools> {
        self.pools.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The source port of a connection to a busy backend. Dropping it returns the port to its pool.
#[derive(Debug)]
pub(crate) struct Lease {
    ports: Arc<SourcePorts>,
    set: Arc<PortSet>,
    backend: SocketAddr,
    destination: SocketAddr,
    choice: Choice,
    /// A failure says nothing new about the port: this attempt or the client's previous one has failed.
    is_judged: bool,
    /// Set if the port can't be used again until its connection of this time has expired.
    blocked_since: Option<Time>,
}

impl Lease {
    /// Records that the connect has failed or is overdue. Returns whether the client should try the
    /// same backend from a fresh port, because the reused port may be the cause.
    pub(crate) fn record_failure(&mut self, now: Time) -> bool {
        if std::mem::replace(&mut self.is_judged, true) {
            return false;
        }
        if self.with_pool(|pool| pool.record_failure(self.choice, now)) == Some(true) {
            tracing::warn!(
                backend = %self.destination,
                "connects from reused source ports fail more often than others; the proxy reuses none for this backend for a minute"
            );
        }
        self.choice.waiting_since.is_some()
            && self
                .ports
                .has_kernel_ports(self.backend, 0, SPARE_LEVEL, now)
    }

    /// `None` if the host's range has changed since the lease began.
    fn with_pool<T>(&self, change: impl FnOnce(&mut PortPool) -> T) -> Option<T> {
        let mut pools = self.ports.lock();
        if !Arc::ptr_eq(&pools.set, &self.set) {
            return None;
        }
        pools.by_destination.get_mut(&self.destination).map(change)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Some(port) = self.choice.port else {
            return;
        };
        self.with_pool(|pool| match self.blocked_since {
            Some(since) => pool.block(port, since),
            None => pool.release(port, now()),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_the_backend_has_not_closed_is_used_again_only_after_it_has_expired() {
        for (state, is_reused_soon) in [(PortState::TimeWait, true), (PortState::HalfClosed, false)]
        {
            // The pool has half of the range, which is one port.
            let ports = Arc::new(SourcePorts::new(PortRange::parse("2000 2001", "")));
            let backend = SocketAddr::from(([192, 0, 2, 1], 80));
            let lease_at = |now| {
                let request = Request {
                    backend,
                    destination: backend,
                    open: 0,
                    prefers_fresh: false,
                    congestion_control: None,
                    now,
                };
                ports.lease(&request, true).unwrap()
            };
            let lease = lease_at(now());
            let port = lease.choice.port;
            assert!(port.is_some());
            ports.record_close(backend, Some(lease), state, now());

            let port_after = |seconds| lease_at(now() + Duration::from_secs(seconds)).choice.port;
            assert_eq!(port_after(2) == port, is_reused_soon, "{state:?}");
            assert_eq!(port_after(70), port, "{state:?}");
        }
    }
}
