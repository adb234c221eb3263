//! One side of a proxied connection (a registered non-blocking socket), and the pipes for
//! `splice(2)`.

use std::io;
use std::mem::MaybeUninit;
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use mio::event::Event;
use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use rustix::net::{RecvFlags, SendFlags};
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use serde::{Deserialize, Serialize};
use socket2::{SockRef, TcpKeepalive};

use super::attachments::{Incoming, Outgoing};
use crate::model::clock::now;
use crate::model::record::Bytes;
use chinthe_model::Time;

/// A connection has failed after this many keepalive probes without an answer.
const KEEPALIVES: u32 = 3;
/// The kernel's limit for `TCP_KEEPIDLE`.
const MAX_KEEPALIVE: Duration = Duration::from_secs(32_767);
/// The kernel's limit for `TCP_KEEPCNT`.
const MAX_KEEPALIVES: u32 = 127;
/// The kernel's shortest time between two keepalive probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A socket and its readiness.
///
/// Edge-triggered epoll reports a change once. The flags store it until a system call shows that it
/// no longer holds. Closing the socket also removes it from epoll. Events that are still in the
/// current batch are recognized by their tag.
#[derive(Debug)]
pub(crate) struct Side {
    socket: TcpStream,
    /// Part of the token. No other socket of this worker has it.
    pub(crate) tag: u32,
    /// A read may return data, the end of the stream or an error.
    pub(crate) readable: bool,
    /// A write may succeed.
    pub(crate) writable: bool,
    /// Whether epoll reports that the socket becomes writable.
    watches_writable: bool,
    /// The peer has sent its end of stream. Data before it may still be unread.
    read_closed: bool,
    /// The socket has an error, which a read returns after the remaining data.
    pub(crate) has_error: bool,
    /// Urgent data has arrived. A read stops at its mark, so a short read does not mean that the
    /// socket is empty.
    pub(crate) has_urgent_data: bool,
    /// A read or write failed: the connection is gone.
    pub(crate) is_reset: bool,
    nagle: Nagle,
}

/// A [`Side`] on its way to a new daemon. epoll reports a socket's present state when it is registered,
/// so no event is lost meanwhile.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MovedSide {
    /// The position among the attachments.
    socket: usize,
    readable: bool,
    writable: bool,
    watches_writable: bool,
    read_closed: bool,
    has_error: bool,
    has_urgent_data: bool,
    is_reset: bool,
    nagle: Nagle,
}

/// The state of Nagle's algorithm. It would only delay the proxy's pieces, but it never delays the
/// first one. So a connection with one request saves the system call that switches it off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Nagle {
    BeforeFirstWrite,
    AfterFirstWrite,
    Off,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Read {
    /// `last` means that the end of the stream follows immediately.
    Bytes {
        count: usize,
        last: bool,
    },
    EndOfStream,
    /// No data yet.
    WouldBlock,
    /// The connection has failed.
    Reset,
}

impl Side {
    /// Registers a connected socket.
    ///
    /// The socket is writable, so epoll watches for that only after the send buffer was full: every
    /// acknowledgement could otherwise wake the worker. See
    /// [`watch_writable`](Self::watch_writable).
    pub(crate) fn connected(
        socket: TcpStream,
        registry: &Registry,
        token: Token,
        tag: u32,
    ) -> io::Result<Self> {
        // The socket has inherited `TCP_NODELAY` from its listener.
        let side = Self {
            writable: true,
            watches_writable: false,
            nagle: Nagle::Off,
            ..Self::new(socket, tag)
        };
        side.register(registry, token).map(|()| side)
    }

    /// Registers a connecting socket. It becomes writable when the connect succeeds or fails.
    pub(crate) fn connecting(
        socket: TcpStream,
        registry: &Registry,
        token: Token,
        tag: u32,
    ) -> io::Result<Self> {
        let side = Self::new(socket, tag);
        side.register(registry, token).map(|()| side)
    }

    #[inline]
    pub(crate) fn register(&self, registry: &Registry, token: Token) -> io::Result<()> {
        let interest = if self.watches_writable {
            READABLE | Interest::WRITABLE
        } else {
            READABLE
        };
        registry.register(&mut SourceFd(&self.socket.as_raw_fd()), token, interest)
    }

    pub(crate) fn export(self, out: &mut Outgoing, registry: &Registry) -> MovedSide {
        MovedSide {
            socket: out.add_socket(self.socket, registry),
            readable: self.readable,
            writable: self.writable,
            watches_writable: self.watches_writable,
            read_closed: self.read_closed,
            has_error: self.has_error,
            has_urgent_data: self.has_urgent_data,
            is_reset: self.is_reset,
            nagle: self.nagle,
        }
    }

    /// [`register`](Self::register) has to follow. `None` if the socket is missing.
    pub(crate) fn import(moved: &MovedSide, attachments: &Incoming, tag: u32) -> Option<Self> {
        Some(Self {
            socket: attachments.take_socket(moved.socket)?,
            tag,
            readable: moved.readable,
            writable: moved.writable,
            watches_writable: moved.watches_writable,
            read_closed: moved.read_closed,
            has_error: moved.has_error,
            has_urgent_data: moved.has_urgent_data,
            is_reset: moved.is_reset,
            nagle: moved.nagle,
        })
    }

    fn new(socket: TcpStream, tag: u32) -> Self {
        Self {
            socket,
            tag,
            readable: false,
            writable: false,
            watches_writable: true,
            read_closed: false,
            has_error: false,
            has_urgent_data: false,
            is_reset: false,
            nagle: Nagle::BeforeFirstWrite,
        }
    }

    fn switch_nagle_off(&mut self) {
        if std::mem::replace(&mut self.nagle, Nagle::Off) != Nagle::Off {
            // Fails only if the connection has failed already.
            let _ = self.socket.set_nodelay(true);
        }
    }

    /// If the send buffer is full, makes epoll report when the socket is writable again.
    pub(crate) fn watch_writable(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        if !self.writable && !self.watches_writable {
            let interest = READABLE | Interest::WRITABLE;
            registry.reregister(&mut SourceFd(&self.socket.as_raw_fd()), token, interest)?;
            self.watches_writable = true;
        }
        Ok(())
    }

    /// The bytes that have arrived from the peer, and those that it has acknowledged. The kernel
    /// counts them anyway, so a connection needs no memory for them.
    pub(crate) fn transferred(&self) -> Bytes {
        let [.., sent, received, _, _] = tcp_info(&self.socket);
        Bytes { received, sent }
    }

    /// The shortest round trip to the peer that the kernel has measured (`tcpi_min_rtt`).
    pub(crate) fn shortest_round_trip(&self) -> Duration {
        let [.., last] = tcp_info(&self.socket);
        let [.., a, b, c, d] = last.to_ne_bytes();
        Duration::from_micros(u32::from_ne_bytes([a, b, c, d]).into())
    }

    /// After `time` without data, TCP asks the peer whether it is still there. After twice this
    /// time without an answer the connection has failed.
    pub(crate) fn send_keepalives(&self, time: Duration) {
        let (time, interval) = keepalive_times(time);
        self.set_keepalive(time, interval, KEEPALIVES);
    }

    /// Lets TCP send a keepalive probe once per second, the first one as soon as the peer has been
    /// silent for a second. [`end_probes`](Self::end_probes) has to follow.
    pub(crate) fn begin_probes(&self) {
        // The kernel can act on the new time at once, so the other two options come first.
        let patient = TcpKeepalive::new()
            .with_interval(PROBE_INTERVAL)
            .with_retries(MAX_KEEPALIVES);
        let _ = SockRef::from(&self.socket).set_tcp_keepalive(&patient);
        self.set_keepalive(PROBE_INTERVAL, PROBE_INTERVAL, MAX_KEEPALIVES);
    }

    /// Returns to the service's `keepalive`. A silent peer keeps the time that it had without the probes.
    pub(crate) fn end_probes(&self, keepalive: Option<Duration>) {
        let Some((time, interval)) = keepalive.map(keepalive_times) else {
            let _ = SockRef::from(&self.socket).set_keepalive(false);
            return;
        };
        // The kernel keeps its count of unanswered probes, so the remaining ones come on top.
        let (unanswered, silence) = self.unanswered_probes();
        let past = silence.saturating_sub(time).as_secs() / interval.as_secs();
        let remaining = KEEPALIVES.saturating_sub(past.try_into().unwrap_or(u32::MAX));
        self.set_keepalive(
            time,
            interval,
            (unanswered + remaining).clamp(KEEPALIVES, MAX_KEEPALIVES),
        );
    }

    /// `tcpi_probes`, and the shorter one of `tcpi_last_data_recv` and `tcpi_last_ack_recv`.
    fn unanswered_probes(&self) -> (u32, Duration) {
        let info = tcp_info(&self.socket).map(u64::to_ne_bytes);
        let [.., a, b, c, d] = info[6];
        let since_data = u32::from_ne_bytes([a, b, c, d]);
        let [a, b, c, d, ..] = info[7];
        let silence = since_data.min(u32::from_ne_bytes([a, b, c, d]));
        (info[0][3].into(), Duration::from_millis(silence.into()))
    }

    fn set_keepalive(&self, time: Duration, interval: Duration, retries: u32) {
        let keepalive = TcpKeepalive::new()
            .with_time(time)
            .with_interval(interval)
            .with_retries(retries);
        // Fails only if the connection has failed already.
        let _ = SockRef::from(&self.socket).set_tcp_keepalive(&keepalive);
    }

    /// Updates the readiness.
    pub(crate) fn record_event(&mut self, event: &Event) {
        self.readable |= event.is_readable();
        self.writable |= event.is_writable() || event.is_write_closed();
        self.has_urgent_data |= event.is_priority();
        if event.is_read_closed() {
            self.read_closed = true;
            self.readable = true;
        }
        if event.is_error() {
            self.has_error = true;
            self.readable = true;
            self.writable = true;
        }
    }

    /// Whether the peer has sent its end of stream.
    pub(crate) fn has_ended(&self) -> bool {
        self.read_closed
    }

    /// Whether the peer is gone, as far as its socket shows: the connection has failed, or ended
    /// without unread data. A peer that has sent its whole request may still wait for the answer.
    pub(crate) fn has_left(&self) -> bool {
        let is_empty = || {
            matches!(
                rustix::net::recv(&self.socket, &mut [0; 1][..], RecvFlags::PEEK),
                Ok((_, 0))
            )
        };
        self.has_error || self.read_closed && is_empty()
    }

    /// Whether the peer has sent data that is still unread, or its end of stream.
    pub(crate) fn has_unread_input(&self) -> bool {
        rustix::net::recv(&self.socket, &mut [0; 1][..], RecvFlags::PEEK).is_ok()
    }

    /// Reads once. A short read has emptied the socket, so no further call is needed to find that
    /// out.
    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> Read {
        let capacity = buffer.len();
        match retry(|| Ok(rustix::net::recv(&self.socket, &mut *buffer, RecvFlags::empty())?.1)) {
            Ok(0) => Read::EndOfStream,
            Ok(count) => {
                let is_empty = count < capacity && !self.has_urgent_data;
                // With an error pending, only another read can tell whether an end of stream or a
                // reset follows.
                let last = is_empty && self.read_closed && !self.has_error;
                self.readable = !is_empty || self.read_closed || self.has_error;
                Read::Bytes { count, last }
            }
            Err(error) => self.read_error(&error),
        }
    }

    /// Moves up to `max` bytes into an empty pipe. Unlike a read, a short splice may leave data in
    /// the socket.
    pub(crate) fn splice_into(&mut self, pipe: &Pipe, max: usize) -> Read {
        match retry(|| {
            Ok(splice(
                &self.socket,
                None,
                &pipe.write_end,
                None,
                max,
                SPLICE,
            )?)
        }) {
            Ok(0) => Read::EndOfStream,
            Ok(count) => Read::Bytes { count, last: false },
            Err(error) => self.read_error(&error),
        }
    }

    fn read_error(&mut self, error: &io::Error) -> Read {
        if error.kind() == io::ErrorKind::WouldBlock {
            self.readable = false;
            Read::WouldBlock
        } else {
            self.is_reset = true;
            Read::Reset
        }
    }

    /// Moves the `count` bytes in `pipe` to the socket. Returns how many it accepted.
    pub(crate) fn splice_from(&mut self, pipe: &Pipe, count: usize) -> usize {
        self.switch_nagle_off();
        let mut written = 0;
        while written < count {
            match retry(|| {
                Ok(splice(
                    &pipe.read_end,
                    None,
                    &self.socket,
                    None,
                    count - written,
                    SPLICE,
                )?)
            }) {
                Ok(0) => break,
                Ok(more) => written += more,
                Err(error) => {
                    self.write_error(&error);
                    break;
                }
            }
        }
        written
    }

    /// Writes once. Returns how many bytes the socket accepted; fewer than all means that its
    /// buffer is full.
    ///
    /// With `more`, the kernel delays a small segment to send it together with what follows.
    pub(crate) fn write(&mut self, bytes: &[u8], more: bool) -> usize {
        match self.nagle {
            Nagle::BeforeFirstWrite => self.nagle = Nagle::AfterFirstWrite,
            Nagle::AfterFirstWrite | Nagle::Off => self.switch_nagle_off(),
        }
        let flags = if more {
            SendFlags::NOSIGNAL | SendFlags::MORE
        } else {
            SendFlags::NOSIGNAL
        };
        match retry(|| Ok(rustix::net::send(&self.socket, bytes, flags)?)) {
            Ok(count) => {
                self.writable = count == bytes.len();
                count
            }
            Err(error) => {
                self.write_error(&error);
                0
            }
        }
    }

    fn write_error(&mut self, error: &io::Error) {
        if error.kind() == io::ErrorKind::WouldBlock {
            self.writable = false;
        } else {
            self.is_reset = true;
            // Data that the peer sent before the reset may be unread.
            self.readable = true;
        }
    }

    /// Sends an end of stream.
    pub(crate) fn shut_down_write(&mut self) {
        // Fails only if the connection is gone. The next read then returns the error.
        let _ = self.socket.shutdown(Shutdown::Write);
    }

    /// Closes the socket so that the peer sees an end of stream and no reset.
    ///
    /// Closing a socket with unread data sends a reset. The end of stream is therefore sent first,
    /// and unread data is discarded up to a limit.
    pub(crate) fn close_gracefully(self) {
        let _ = self.socket.shutdown(Shutdown::Write);
        let mut discarded = [MaybeUninit::<u8>::uninit(); 4096];
        for _ in 0..MAX_DISCARDING_READS {
            match rustix::net::recv(&self.socket, &mut discarded[..], RecvFlags::empty()) {
                Ok((_, count)) if count > 0 => {}
                Ok(_) | Err(_) => break,
            }
        }
    }

    /// Whether data is still on its way to the peer. A reset would destroy it.
    pub(crate) fn is_delivering(&self) -> bool {
        let is_open = !self.is_reset && !self.has_error;
        is_open && unacknowledged_bytes(&self.socket).is_ok_and(|bytes| bytes > 0)
    }

    /// Closes the socket with a reset.
    pub(crate) fn reset(self) {
        reset(self.socket);
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        &self.socket
    }
}

/// The values of `TCP_KEEPIDLE` and `TCP_KEEPINTVL` for a service's `keepalive`.
fn keepalive_times(time: Duration) -> (Duration, Duration) {
    let time = time.min(MAX_KEEPALIVE);
    (time, (time / KEEPALIVES).max(PROBE_INTERVAL))
}

/// Repeats a system call that a signal has interrupted.
fn retry<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Closes `socket` with a reset. Data that the peer has not acknowledged is lost.
pub(crate) fn reset(socket: TcpStream) {
    // Cannot fail on an open socket.
    let _ = SockRef::from(&socket).set_linger(Some(Duration::ZERO));
    drop(socket);
}

#[allow(unsafe_code)]
pub(crate) fn unacknowledged_bytes(socket: &TcpStream) -> io::Result<libc::c_int> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: `TIOCOUTQ` (on a socket: `SIOCOUTQ`) writes one `int` through the pointer, which is
    // valid for it. The descriptor stays open while `socket` is borrowed.
    let status = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if status == 0 {
        Ok(bytes)
    } else {
        Err(io::Error::last_os_error())
    }
}

const READABLE: Interest = Interest::READABLE.add(Interest::PRIORITY);

const SPLICE: SpliceFlags = SpliceFlags::NONBLOCK.union(SpliceFlags::MOVE);

/// Enough for a request, but not for an upload.
const MAX_DISCARDING_READS: usize = 16;

/// One worker's pipes. Data moves through them from socket to socket without being copied.
#[derive(Debug)]
pub(crate) struct Pipes {
    /// Empty pipes. The others belong to flows whose target has not accepted all data.
    idle: Vec<Pipe>,
    /// Each pipe holds a clone, so the reference count is the number of pipes plus one.
    existing: Arc<()>,
    max: usize,
    /// The size of each pipe in bytes.
    size: usize,
    /// No pipe is opened before this time, because the kernel has just refused one.
    paused_until: Time,
}

#[derive(Debug)]
pub(crate) struct Pipe {
    read_end: OwnedFd,
    write_end: OwnedFd,
    _existing: Arc<()>,
}

impl Pipe {
    /// Appends the data in the pipe to `bytes`.
    pub(super) fn drain_into(self, bytes: &mut Vec<u8>) {
        // The read ends with `EAGAIN`. The caller notices a missing part by the length.
        let _ = io::Read::read_to_end(&mut io::PipeReader::from(self.read_end), bytes);
    }
}

impl Pipes {
    /// Each of the `max` pipes uses two file descriptors and up to [`PIPE_SIZE`] bytes.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            idle: Vec::new(),
            existing: Arc::new(()),
            max,
            size: PIPE_SIZE,
            paused_until: Time::ZERO,
        }
    }

    /// An empty pipe. `None` if all are in use or the host is out of resources.
    pub(crate) fn take(&mut self) -> Option<Pipe> {
        if let Some(pipe) = self.idle.pop() {
            return Some(pipe);
        }
        if Arc::strong_count(&self.existing) > self.max || now() < self.paused_until {
            return None;
        }
        let pipe = self.open();
        if pipe.is_none() {
            self.paused_until = now() + PIPE_PAUSE;
        }
        pipe
    }

    fn open(&self) -> Option<Pipe> {
        let (read_end, write_end) = pipe_with(PipeFlags::NONBLOCK | PipeFlags::CLOEXEC).ok()?;
        // Beyond `fs.pipe-user-pages-soft` the kernel refuses this, and the pipe may have only two
        // pages. A copy through the worker's buffer is faster than such a pipe.
        fcntl_setpipe_size(&write_end, self.size).ok()?;
        Some(Pipe {
            read_end,
            write_end,
            _existing: Arc::clone(&self.existing),
        })
    }

    /// Returns an empty pipe. A pipe with data in it must be dropped instead.
    pub(crate) fn give_back(&mut self, pipe: Pipe) {
        self.idle.push(pipe);
    }
}

/// Size of a pipe in bytes: the default limit for unprivileged users (`fs.pipe-max-size`). A smaller
/// pipe needs more system calls, and so more processor time for each byte.
pub(crate) const PIPE_SIZE: usize = 1024 * 1024;

/// How long a worker opens no pipe after the kernel has refused one. Each attempt costs four system calls.
const PIPE_PAUSE: Duration = Duration::from_secs(1);

/// Pipes per worker. Without a free pipe, data is copied.
pub(crate) const MAX_PIPES: usize = 64;

/// The beginning of `struct tcp_info` in linux/tcp.h. Its last four words are `tcpi_bytes_acked`,
/// `tcpi_bytes_received`, two counts of segments, and `tcpi_notsent_bytes` with `tcpi_min_rtt`.
#[allow(unsafe_code)]
pub(crate) fn tcp_info(socket: &impl AsRawFd) -> [u64; 19] {
    let mut info = [0_u64; 19];
    let mut length = size_of_val(&info) as libc::socklen_t;
    let socket = socket.as_raw_fd();
    let buffer = info.as_mut_ptr().cast();
    // SAFETY: the kernel writes at most `length` bytes to `info`. After an error the numbers
    // are 0.
    unsafe {
        libc::getsockopt(
            socket,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            buffer,
            &raw mut length,
        )
    };
    info
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pipes_are_reused_and_their_number_is_limited() {
        let mut pipes = Pipes::new(2);
        let first = pipes.take().unwrap();
        let second = pipes.take().unwrap();
        assert!(pipes.take().is_none());
        drop(first);
        let third = pipes.take().unwrap();
        assert!(pipes.take().is_none());
        pipes.give_back(second);
        assert!(pipes.take().is_some());
        drop(third);
    }

    #[test]
    fn a_pipe_that_cannot_be_enlarged_is_closed_and_the_next_attempt_waits() {
        let mut pipes = Pipes::new(3);
        let large = pipes.take().unwrap();
        // The kernel refuses this size also to root.
        pipes.size = usize::MAX;
        assert!(pipes.take().is_none());
        assert_eq!(Arc::strong_count(&pipes.existing), 2);
        assert!(pipes.paused_until > Time::ZERO && pipes.paused_until <= now() + PIPE_PAUSE);

        pipes.size = PIPE_SIZE;
        pipes.paused_until = now() + Duration::from_secs(3600);
        pipes.give_back(large);
        let _large = pipes.take().unwrap();
        assert!(pipes.take().is_none());
        pipes.paused_until = now();
        assert!(pipes.take().is_some());
    }

    #[test]
    fn a_limit_of_zero_pipes_allows_none() {
        assert!(Pipes::new(0).take().is_none());
    }

    #[test]
    fn only_the_first_write_to_a_backend_has_nagles_algorithm() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut side = Side::new(
            TcpStream::connect(listener.local_addr().unwrap()).unwrap(),
            1,
        );
        for is_off in [false, true, true] {
            assert_eq!(
                (side.write(b"a", false), side.socket.nodelay().unwrap()),
                (1, is_off)
            );
        }
    }
}
