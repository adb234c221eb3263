//! The system calls that receive and send datagrams in batches: recvmmsg(2) and sendmmsg(2).
//!
//! With the kernel's offloads, one message is a *run*: datagrams of one sender that have the same
//! length, except that the last one may be shorter. `UDP_GRO` delivers a run in one piece, and
//! `UDP_SEGMENT` sends it so. The network has single datagrams in both cases. A batch also joins
//! single datagrams into runs, because copying one costs far less than its way through the kernel.
//!
//! No library fits. quinn-udp forbids fragmentation and has no `sendmmsg`, nix gives all messages of
//! a call the same source address, and rustix has none of these control messages.

use std::io::{self, IoSlice};
use std::mem::offset_of;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::ptr;

use libc::{c_int, cmsghdr, in_pktinfo, in6_pktinfo, iovec, mmsghdr};
use socket2::{SockAddr, SockAddrStorage};

/// No datagram and no run is longer.
const LONGEST: usize = 65_536;

/// The limits of `UDP_SEGMENT`: the payload of an IPv4 packet, and `UDP_MAX_SEGMENTS` of older kernels.
const LONGEST_JOINED: usize = 65_507;
const MOST_JOINED: usize = 64;

/// A batch is full when it has this many datagrams. Those of a run count singly.
pub(crate) const BATCH_DATAGRAMS: usize = 64;

/// The messages of one `recvmmsg`. Each of them can be a run, so a small number keeps a batch close
/// to [`BATCH_DATAGRAMS`].
pub(crate) const MESSAGES_PER_READ: usize = 8;

/// The two ends of a datagram at a socket that is not connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Route {
    /// A socket that listens on all addresses must answer from the one that the client has used.
    pub(crate) local: IpAddr,
    pub(crate) peer: SocketAddr,
}

/// One datagram, or a run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Message<'a> {
    pub(crate) bytes: &'a [u8],
    /// The length of each datagram but the last one.
    pub(crate) size: usize,
    /// `None` at a connected socket.
    pub(crate) route: Option<Route>,
}

impl<'a> Message<'a> {
    pub(crate) fn single(bytes: &'a [u8], route: Option<Route>) -> Self {
        Self {
            bytes,
            size: bytes.len(),
            route,
        }
    }

    pub(crate) fn is_run(self) -> bool {
        self.size > 0 && self.size < self.bytes.len()
    }

    /// The number of datagrams. An empty message is one, too.
    pub(crate) fn count(self) -> usize {
        if self.is_run() {
            self.bytes.len().div_ceil(self.size)
        } else {
            1
        }
    }

    /// A message for each datagram.
    pub(crate) fn split(self) -> impl DoubleEndedIterator<Item = Message<'a>> {
        (0..self.count()).map(move |number| {
            let rest = &self.bytes[number * self.size..];
            Self::single(&rest[..self.size.min(rest.len())], self.route)
        })
    }

    /// Whether the datagrams may pass singly after [`send`] has refused this message. Unlike single
    /// datagrams, a run is never fragmented to fit the MTU. It also can't pass `IPsec`, and older kernels
    /// refuse it for an interface without checksum offload.
    pub(crate) fn may_pass_singly(self, error: &io::Error) -> bool {
        self.is_run() && error.kind() != io::ErrorKind::WouldBlock
    }
}

/// Messages that were received, from one socket or from several.
pub(crate) struct Batch {
    /// [`LONGEST`] bytes for each message. Only the pages that messages have reached use memory.
    buffer: Vec<u8>,
    entries: Vec<Entry>,
    datagrams: usize,
}

/// A [`Message`] without its bytes.
struct Entry {
    /// The position of its bytes in the buffer.
    start: usize,
    length: usize,
    size: usize,
    route: Option<Route>,
}

impl Entry {
    /// Whether this message and the `next` one of the same socket are a run together.
    fn is_continued_by(&self, next: &Self) -> bool {
        let is_next_last = next.length == next.size && next.size < self.size;
        self.route == next.route
            && next.length > 0
            && (next.size == self.size || is_next_last)
            && self.length.is_multiple_of(self.size)
            && self.length + next.length <= LONGEST_JOINED.min(MOST_JOINED * self.size)
    }
}

impl Batch {
    pub(crate) fn new() -> Self {
        Self {
            buffer: vec![0; (BATCH_DATAGRAMS + MESSAGES_PER_READ) * LONGEST],
            entries: Vec::new(),
            datagrams: 0,
        }
    }

    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        self.datagrams = 0;
    }

    pub(crate) fn count_datagrams(&self) -> usize {
        self.datagrams
    }

    pub(crate) fn is_full(&self) -> bool {
        self.datagrams >= BATCH_DATAGRAMS
    }

    pub(crate) fn messages(&self) -> impl ExactSizeIterator<Item = Message<'_>> {
        self.entries.iter().map(|entry| Message {
            bytes: &self.buffer[entry.start..][..entry.length],
            size: entry.size,
            route: entry.route,
        })
    }

    /// Adds the messages of a non-blocking socket until the socket is empty or the batch is full.
    /// Messages from before an error stay in the batch.
    pub(crate) fn fill(&mut self, socket: &impl AsRawFd) -> io::Result<()> {
        let earlier = self.entries.len();
        while !self.is_full() {
            match self.read(socket, earlier) {
                Ok(MESSAGES_PER_READ) => {}
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                // A short read has emptied the socket.
                Ok(_) | Err(_) => break,
            }
        }
        Ok(())
    }

    /// Returns how many messages the kernel has delivered. The `earlier` entries are from other sockets.
    #[allow(unsafe_code)]
    fn read(&mut self, socket: &impl AsRawFd, earlier: usize) -> io::Result<usize> {
        let start = self.entries.last().map_or(0, |last| last.start + LONGEST);
        let free = self.buffer[start..][..MESSAGES_PER_READ * LONGEST].as_mut_ptr();
        let mut parts: [_; MESSAGES_PER_READ] = std::array::from_fn(|number| {
            let data = iovec {
                iov_base: free.wrapping_add(number * LONGEST).cast(),
                iov_len: LONGEST,
            };
            (data, SockAddrStorage::zeroed(), Control::EMPTY)
        });
        let mut headers = parts.each_mut().map(|(data, peer, control)| {
            let mut header = empty_header();
            header.msg_hdr.msg_iov = data;
            header.msg_hdr.msg_namelen = peer.size_of();
            header.msg_hdr.msg_name = ptr::from_mut(peer).cast();
            header.msg_hdr.msg_control = control.bytes.as_mut_ptr().cast();
            header.msg_hdr.msg_controllen = CONTROL_LENGTH as _;
            header
        });
        // SAFETY: each pointer in the headers is valid for the length beside it until the call
        // returns, and no two of these ranges overlap.
        let count = check(unsafe {
            libc::recvmmsg(
                socket.as_raw_fd(),
                headers.as_mut_ptr(),
                MESSAGES_PER_READ as _,
                0,
                ptr::null_mut(),
            )
        })?;
        let messages = headers.iter().zip(parts).take(count);
        for (number, (header, (_, peer, control))) in messages.enumerate() {
            let (local, size) = control.parse();
            // SAFETY: the kernel has written the sender's address and its length.
            let peer = unsafe { SockAddr::new(peer, header.msg_hdr.msg_namelen) }.as_socket();
            let length = header.msg_len as usize;
            let size = size.filter(|size| *size > 0).unwrap_or(length);
            self.datagrams += length.div_ceil(size.max(1)).max(1);
            let entry = Entry {
                start: start + number * LONGEST,
                length,
                size,
                route: local.zip(peer).map(|(local, peer)| Route { local, peer }),
            };
            match self.entries[earlier..].last_mut() {
                Some(run) if run.is_continued_by(&entry) => {
                    let bytes = entry.start..entry.start + length;
                    self.buffer.copy_within(bytes, run.start + run.length);
                    run.length += length;
                }
                _ => self.entries.push(entry),
            }
        }
        Ok(count)
    }
}

/// Sends messages in their order, until one fails. Returns how many were sent. The kernel reports an
/// error only for the first message, and discards that of a later one.
#[allow(unsafe_code)]
pub(crate) fn send<'a>(
    socket: &impl AsRawFd,
    messages: impl IntoIterator<Item = Message<'a>>,
) -> io::Result<usize> {
    let encode = |message: Message<'a>| {
        let peer = message.route.map(|route| SockAddr::from(route.peer));
        (IoSlice::new(message.bytes), peer, Control::of(message))
    };
    let parts: Vec<_> = messages.into_iter().map(encode).collect();
    let point_to = |(data, peer, control): &(IoSlice, Option<SockAddr>, Control)| {
        let mut header = empty_header();
        // An `IoSlice` is an `iovec`.
        header.msg_hdr.msg_iov = ptr::from_ref(data).cast_mut().cast();
        if let Some(peer) = peer {
            header.msg_hdr.msg_name = peer.as_ptr().cast_mut().cast();
            header.msg_hdr.msg_namelen = peer.len();
        }
        header.msg_hdr.msg_control = control.bytes.as_ptr().cast_mut().cast();
        header.msg_hdr.msg_controllen = control.length as _;
        header
    };
    let mut headers: Vec<_> = parts.iter().map(point_to).collect();
    let count = headers.len() as _;
    // SAFETY: each pointer in the headers is valid for the length beside it until the call returns.
    // The kernel writes only to the headers.
    check(unsafe { libc::sendmmsg(socket.as_raw_fd(), headers.as_mut_ptr(), count, 0) })
}

/// Makes the kernel report the destination of each datagram, so that its message has a [`Route`].
pub(crate) fn request_routes(socket: &impl AsRawFd, address: SocketAddr) -> io::Result<()> {
    match address {
        SocketAddr::V4(_) => switch_on(socket, libc::IPPROTO_IP, libc::IP_PKTINFO),
        SocketAddr::V6(_) => switch_on(socket, libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO),
    }
}

/// Makes the kernel deliver runs in one piece. From then on, only a [`Batch`] may read the socket.
pub(crate) fn request_runs(socket: &impl AsRawFd) {
    // Linux has this option since 5.0. Without it, the kernel splits each run.
    let _ = switch_on(socket, libc::SOL_UDP, libc::UDP_GRO);
}

#[allow(unsafe_code)]
fn switch_on(socket: &impl AsRawFd, level: c_int, name: c_int) -> io::Result<()> {
    let on: c_int = 1;
    let (value, size) = ((&raw const on).cast(), size_of_val(&on) as libc::socklen_t);
    // SAFETY: these options read one `int` through the pointer, which is valid for it.
    check(unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value, size) }).map(drop)
}

/// The result of a system call that returns -1 for an error.
fn check(status: c_int) -> io::Result<usize> {
    usize::try_from(status).map_err(|_| io::Error::last_os_error())
}

/// A header for a message in one piece.
#[allow(unsafe_code)]
fn empty_header() -> mmsghdr {
    // SAFETY: zeros are a valid `mmsghdr`.
    let mut header: mmsghdr = unsafe { std::mem::zeroed() };
    header.msg_hdr.msg_iovlen = 1;
    header
}

/// The control messages (cmsg(3)) of one message: its local address, and the size of a run's
/// datagrams.
#[repr(C, align(8))]
struct Control {
    bytes: [u8; CONTROL_LENGTH],
    /// The bytes that [`add`](Self::add) has used.
    length: usize,
}

const HEADER: usize = size_of::<cmsghdr>();
const CONTROL_LENGTH: usize =
    align(HEADER + size_of::<in6_pktinfo>()) + align(HEADER + size_of::<c_int>());

const fn align(length: usize) -> usize {
    length.next_multiple_of(size_of::<usize>())
}

impl Control {
    const EMPTY: Self = Self {
        bytes: [0; CONTROL_LENGTH],
        length: 0,
    };

    fn of(message: Message) -> Self {
        let mut control = Self::EMPTY;
        match message.route.map(|route| route.local) {
            Some(IpAddr::V4(ip)) => {
                let data = control.add::<in_pktinfo>(libc::IPPROTO_IP, libc::IP_PKTINFO);
                put(data, offset_of!(in_pktinfo, ipi_spec_dst), &ip.octets());
            }
            Some(IpAddr::V6(ip)) => {
                let data = control.add::<in6_pktinfo>(libc::IPPROTO_IPV6, libc::IPV6_PKTINFO);
                put(data, offset_of!(in6_pktinfo, ipi6_addr), &ip.octets());
            }
            None => {}
        }
        if message.is_run() {
            let data = control.add::<u16>(libc::SOL_UDP, libc::UDP_SEGMENT);
            put(data, 0, &(message.size as u16).to_ne_bytes());
        }
        control
    }

    /// Adds a control message, and returns the place for its `Data`.
    fn add<Data>(&mut self, level: c_int, kind: c_int) -> &mut [u8] {
        let length = HEADER + size_of::<Data>();
        let place = &mut self.bytes[self.length..][..length];
        self.length += align(length);
        put(place, 0, &length.to_ne_bytes());
        put(place, offset_of!(cmsghdr, cmsg_level), &level.to_ne_bytes());
        put(place, offset_of!(cmsghdr, cmsg_type), &kind.to_ne_bytes());
        &mut place[HEADER..]
    }

    /// The local address and the size, as far as the kernel has written them.
    fn parse(&self) -> (Option<IpAddr>, Option<usize>) {
        let (mut local, mut size) = (None, None);
        let mut rest = &self.bytes[..];
        // Zeros follow the last control message.
        while let Some(length) = get(rest, 0).map(usize::from_ne_bytes)
            && let Some(data) = rest.get(HEADER..length)
        {
            let level = get(rest, offset_of!(cmsghdr, cmsg_level)).map(c_int::from_ne_bytes);
            let kind = get(rest, offset_of!(cmsghdr, cmsg_type)).map(c_int::from_ne_bytes);
            match level.zip(kind) {
                Some((libc::IPPROTO_IP, libc::IP_PKTINFO)) => {
                    local = get::<4>(data, offset_of!(in_pktinfo, ipi_spec_dst)).map(IpAddr::from);
                }
                Some((libc::IPPROTO_IPV6, libc::IPV6_PKTINFO)) => {
                    local = get::<16>(data, offset_of!(in6_pktinfo, ipi6_addr)).map(IpAddr::from);
                }
                Some((libc::SOL_UDP, libc::UDP_GRO)) => {
                    size = get(data, 0).map(|bytes| c_int::from_ne_bytes(bytes) as usize);
                }
                _ => {}
            }
            rest = rest.get(align(length)..).unwrap_or_default();
        }
        (local, size)
    }
}

fn put(place: &mut [u8], at: usize, bytes: &[u8]) {
    place[at..][..bytes.len()].copy_from_slice(bytes);
}

fn get<const LENGTH: usize>(bytes: &[u8], at: usize) -> Option<[u8; LENGTH]> {
    bytes.get(at..)?.first_chunk().copied()
}
