//! The datagrams for the clients of a listener, which all share its send buffer.
//!
//! A datagram for a machine that is off stays in the buffer for three seconds, while it waits for ARP
//! or ND. So such datagrams get only a part of the buffer, and the rest stays free for the others.

use std::cell::LazyCell;
use std::io;
use std::os::fd::AsRawFd;

use libc::c_int;
use socket2::Socket;

use super::datagram::{self, Message, Route};
use super::neighbour::{self, NextHop};

/// The size of a send buffer whose quarter has room for the longest run. So a run for a silent
/// client takes nothing from the part for unknown ones. The default `net.core.wmem_max` allows it.
pub(super) const SEND_BUFFER: usize = 384 << 10;

/// What has become of one message.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Delivery {
    pub(crate) sent_bytes: usize,
    pub(crate) dropped_datagrams: usize,
}

/// Sends the messages in their order, and drops those for which the send buffer has no room.
/// Returns a result for each one.
pub(crate) fn send(listener: &Socket, messages: &[Message]) -> Vec<Delivery> {
    let mut deliveries = Vec::with_capacity(messages.len());
    while let rest @ [first, ..] = &messages[deliveries.len()..] {
        let result = match count_admitted(listener, rest) {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            count => datagram::send(listener, rest[..count].iter().copied()),
        };
        match result {
            Ok(count) => deliveries.extend(rest[..count].iter().map(|message| Delivery {
                sent_bytes: message.bytes.len(),
                dropped_datagrams: 0,
            })),
            Err(error) if first.may_pass_singly(&error) => {
                let parts = send(listener, &first.split().collect::<Vec<_>>());
                deliveries.push(Delivery {
                    sent_bytes: parts.iter().map(|part| part.sent_bytes).sum(),
                    dropped_datagrams: parts.iter().map(|part| part.dropped_datagrams).sum(),
                });
            }
            Err(_) => deliveries.push(Delivery {
                sent_bytes: 0,
                dropped_datagrams: first.count(),
            }),
        }
    }
    deliveries
}

/// How many of the first messages may enter the send buffer without another look at it.
fn count_admitted(listener: &Socket, messages: &[Message]) -> usize {
    let size = LazyCell::new(|| listener.send_buffer_size().unwrap_or(SEND_BUFFER));
    let mut queued = queued_bytes(listener);
    let mut count = 0;
    for message in messages {
        // For a later message `queued` is only an estimate, which must not drop it.
        let next_hop = || match message.route {
            Some(Route { local, peer }) if count == 0 => neighbour::next_hop(local, peer),
            _ => NextHop::Silent,
        };
        if queued > 0 && !may_queue(queued, *size, next_hop) {
            break;
        }
        // The kernel rounds the memory up to a power of two, and adds its own structures.
        queued += 2 * message.bytes.len() + 1024;
        count += 1;
    }
    count
}

/// How many bytes of the socket's send buffer are in use.
#[allow(unsafe_code)]
fn queued_bytes(socket: &Socket) -> usize {
    let mut bytes: c_int = 0;
    // SAFETY: this request writes one `int`: `SIOCOUTQ` in udp(7). A failure leaves it at 0.
    unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    bytes as usize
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
