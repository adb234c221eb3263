//! Datagrams with their local address. A socket that listens on all addresses must answer from the
//! one that the client has used.

use std::io::{self, IoSlice};
use std::mem::offset_of;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use libc::{c_int, cmsghdr, in_pktinfo, in6_pktinfo};
use socket2::{MsgHdr, SockAddr, Socket};

use super::neighbour::{self, NextHop};

/// One control message (cmsg(3)) with the packet information of either IP version.
#[repr(C, align(8))]
struct Control([u8; 40]);

/// Where the control message has the local address.
const IPV4_AT: usize = size_of::<cmsghdr>() + offset_of!(in_pktinfo, ipi_spec_dst);
const IPV6_AT: usize = size_of::<cmsghdr>() + offset_of!(in6_pktinfo, ipi6_addr);

impl Control {
    fn with_source(source: IpAddr) -> Self {
        let mut control = Self([0; 40]);
        let mut put =
            |at: usize, bytes: &[u8]| control.0[at..at + bytes.len()].copy_from_slice(bytes);
        let (level, kind, size) = match source {
            IpAddr::V4(ip) => {
                put(IPV4_AT, &ip.octets());
                (libc::IPPROTO_IP, libc::IP_PKTINFO, size_of::<in_pktinfo>())
            }
            IpAddr::V6(ip) => {
                put(IPV6_AT, &ip.octets());
                (
                    libc::IPPROTO_IPV6,
                    libc::IPV6_PKTINFO,
                    size_of::<in6_pktinfo>(),
                )
            }
        };
        put(0, &(size_of::<cmsghdr>() + size).to_ne_bytes());
        put(offset_of!(cmsghdr, cmsg_level), &level.to_ne_bytes());
        put(offset_of!(cmsghdr, cmsg_type), &kind.to_ne_bytes());
        control
    }

    fn bytes<const LENGTH: usize>(&self, at: usize) -> [u8; LENGTH] {
        std::array::from_fn(|index| self.0[at + index])
    }
}

/// Makes the kernel report the target of each datagram. That is the socket's only control message.
#[allow(unsafe_code)]
pub(crate) fn request_targets(socket: &Socket, address: SocketAddr) -> io::Result<()> {
    let (level, name) = match address {
        SocketAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_PKTINFO),
        SocketAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO),
    };
    let on: c_int = 1;
    let size = size_of_val(&on) as libc::socklen_t;
    // SAFETY: both options read one `int` through the pointer, which is valid for it.
    let status = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            (&raw const on).cast(),
            size,
        )
    };
    if status == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// A datagram that [`receive`] has written to the buffer.
pub(crate) struct Received {
    /// In bytes.
    pub(crate) length: usize,
    pub(crate) sender: SocketAddr,
    /// The datagram's destination address.
    pub(crate) target: IpAddr,
}

/// Receives one datagram.
#[allow(unsafe_code)]
pub(crate) fn receive(socket: &Socket, buffer: &mut [u8]) -> io::Result<Received> {
    let mut control = Control([0; 40]);
    let mut data = libc::iovec {
        iov_base: buffer.as_mut_ptr().cast(),
        iov_len: buffer.len(),
    };
    // SAFETY: zeros are a valid `msghdr`. Each pointer in it is valid for the length beside it
    // until the call returns. The kernel writes the sender's address and its length, as `try_init`
    // requires.
    let (length, sender) = unsafe {
        SockAddr::try_init(|sender, sender_length| {
            let mut message: libc::msghdr = std::mem::zeroed();
            message.msg_name = sender.cast();
            message.msg_namelen = *sender_length;
            message.msg_iov = &raw mut data;
            message.msg_iovlen = 1;
            message.msg_control = (&raw mut control).cast();
            message.msg_controllen = size_of::<Control>() as _;
            let length = libc::recvmsg(socket.as_raw_fd(), &raw mut message, 0);
            *sender_length = message.msg_namelen;
            usize::try_from(length).map_err(|_| io::Error::last_os_error())
        })
    }?;
    let sender = sender.as_socket().ok_or(io::ErrorKind::InvalidData)?;
    let target = match sender {
        SocketAddr::V4(_) => control.bytes::<4>(IPV4_AT).into(),
        SocketAddr::V6(_) => control.bytes::<16>(IPV6_AT).into(),
    };
    Ok(Received {
        length,
        sender,
        target,
    })
}

/// How many bytes of the socket's send buffer are in use.
#[allow(unsafe_code)]
fn queued_bytes(socket: &Socket) -> usize {
    let mut bytes: c_int = 0;
    // SAFETY: this request writes one `int`: `SIOCOUTQ` in udp(7). A failure leaves it at 0.
    unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    bytes as usize
}

/// Whether a datagram for `client` may use the send buffer, which all clients of a listener share.
///
/// A datagram for a machine that is off stays in the buffer for three seconds, while it waits for
/// ARP or ND. So such datagrams get only a part of the buffer, and the rest stays free for the others.
fn has_room(socket: &Socket, source: IpAddr, client: SocketAddr) -> io::Result<bool> {
    let queued = queued_bytes(socket);
    if queued == 0 {
        return Ok(true);
    }
    let next_hop = || neighbour::next_hop(source, client);
    Ok(may_queue(queued, socket.send_buffer_size()?, next_hop))
}

/// Whether a further datagram may enter a buffer of `size` bytes that has `queued` ones.
fn may_queue(queued: usize, size: usize, next_hop: impl FnOnce() -> NextHop) -> bool {
    queued < size / 4
        || match next_hop() {
            NextHop::Resolved => true,
            NextHop::Unknown => queued < size / 2,
            NextHop::Silent => false,
        }
}

/// Sends one datagram from the local address `source`. Fails with `WouldBlock` if the send buffer
/// has no room for it.
pub(crate) fn send(
    socket: &Socket,
    bytes: &[u8],
    source: IpAddr,
    to: SocketAddr,
) -> io::Result<usize> {
    if !has_room(socket, source, to)? {
        return Err(io::ErrorKind::WouldBlock.into());
    }
    let to = SockAddr::from(to);
    let data = [IoSlice::new(bytes)];
    let control = Control::with_source(source);
    socket.sendmsg(
        &MsgHdr::new()
            .with_addr(&to)
            .with_buffers(&data)
            .with_control(&control.0),
        0,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_client_gets_a_quarter_of_the_send_buffer_and_an_unknown_one_half() {
        let hops = || [NextHop::Silent, NextHop::Unknown, NextHop::Resolved];
        let admits = |queued| hops().map(|hop| may_queue(queued, 100, || hop));
        assert_eq!(admits(24), [true, true, true]);
        assert_eq!(admits(25), [false, true, true]);
        assert_eq!(admits(50), [false, false, true]);
    }
}
