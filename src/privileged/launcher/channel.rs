//! The connection between two of this program's processes: a pair of Unix packet sockets.
//!
//! Each packet holds one or more messages in `postcard`'s encoding. Packets arrive whole and in
//! order.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, Shutdown, SocketFlags, SocketType, recv, recvmsg, sendmsg,
    shutdown, socketpair,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The largest packet between two of this program's processes, in bytes. It is large enough for the
/// largest configuration.
const MAX_PACKET: usize = 128 * 1024;
/// How many unsent packets a channel queues while the other process doesn't read.
const MAX_WAITING: usize = 16;

/// When waiting for another process to exit, it counts as hung after this long without a message.
const END_TIMEOUT: Timespec = Timespec {
    tv_sec: 5,
    tv_nsec: 0,
};

/// One end of a connection between two of this program's processes. A method blocks only if its
/// description says that it waits.
pub struct Channel {
    socket: OwnedFd,
    buffer: Vec<u8>,
    /// Packets that are not sent yet. A message is added to the last one.
    waiting: RefCell<VecDeque<Vec<u8>>>,
}

/// The result of a non-blocking read from the connection to another of this program's processes.
#[derive(Debug)]
pub enum Received<T> {
    /// The messages of a packet, and the socket that the sender attached to it.
    Messages(Vec<T>, Option<OwnedFd>),
    /// No message has arrived yet.
    Nothing,
    /// The other process has closed its end, or is dead.
    Closed,
}

impl Channel {
    /// Creates a connected pair of Unix sockets. Returns this process's end, and the socket for the
    /// other process.
    pub fn pair() -> io::Result<(Self, OwnedFd)> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        Ok((Self::new(ours), theirs))
    }

    /// Wraps `socket` as this process's end of a connection to another of this program's processes.
    pub fn new(socket: OwnedFd) -> Self {
        Self {
            socket,
            buffer: vec![0; MAX_PACKET],
            waiting: RefCell::default(),
        }
    }

    /// Adds a message to the next packet. [`flush`](Self::flush) sends it.
    ///
    /// The result is an error if the other process has left too many messages unread.
    pub(crate) fn queue_message(&self, message: &impl Serialize) -> io::Result<()> {
        let bytes = encode(message)?;
        let mut waiting = self.waiting.borrow_mut();
        let is_full = waiting.len() >= MAX_WAITING;
        match waiting
            .back_mut()
            .filter(|last| last.len() + bytes.len() <= MAX_PACKET)
        {
            Some(last) => last.extend(bytes),
            None if is_full => return Err(io::ErrorKind::WouldBlock.into()),
            None => waiting.push_back(bytes),
        }
        Ok(())
    }

    /// Sends the queued messages. Those that don't fit into the socket stay queued for the next
    /// call.
    pub(crate) fn flush(&self) -> io::Result<()> {
        let mut waiting = self.waiting.borrow_mut();
        while let Some(packet) = waiting.front() {
            match send_packet(self.as_fd(), packet, None) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                sent => sent?,
            }
            waiting.pop_front();
        }
        Ok(())
    }

    /// Sends a message in a packet of its own, with `attached` as a copy of one of this process's
    /// sockets.
    pub fn send(
        &self,
        message: &impl Serialize,
        attached: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        self.flush()?;
        send_packet(self.as_fd(), &encode(message)?, attached)
    }

    /// Shuts down the sending direction, and waits until the other process has closed its end or
    /// hangs.
    pub(crate) fn shut_down_and_wait_for_peer(self) {
        // The shutdown fails only if the other process is dead already.
        let _ = shutdown(&self.socket, Shutdown::Write);
        self.wait_until_peer_closes(Some(&END_TIMEOUT));
    }

    /// Waits until the other process has closed its end, or was silent for `timeout`. Discards its
    /// messages.
    pub(crate) fn wait_until_peer_closes(mut self, timeout: Option<&Timespec>) {
        loop {
            if poll(&mut [PollFd::new(&self.socket, PollFlags::IN)], timeout) == Ok(0) {
                return;
            }
            match recv(&self.socket, &mut self.buffer[..], RecvFlags::DONTWAIT) {
                Ok((_, 1..)) | Err(Errno::AGAIN | Errno::INTR) => {}
                Ok((_, 0)) | Err(_) => return,
            }
        }
    }

    /// Waits for the next packet. Fails with `TimedOut` at the deadline, and with `BrokenPipe` if
    /// the other process has ended.
    pub(crate) fn receive_until<T: DeserializeOwned>(
        &mut self,
        deadline: Instant,
    ) -> io::Result<(Vec<T>, Option<OwnedFd>)> {
        loop {
            match self.receive()? {
                Received::Messages(messages, attached) => return Ok((messages, attached)),
                Received::Closed => return Err(io::ErrorKind::BrokenPipe.into()),
                Received::Nothing => {}
            }
            let left = deadline
                .checked_duration_since(Instant::now())
                .ok_or(io::ErrorKind::TimedOut)?;
            poll_with_timeout(&mut [PollFd::new(&self.socket, PollFlags::IN)], left)?;
        }
    }

    /// Reads and decodes the next packet from the other process, without blocking.
    pub fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Received<T>> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        let mut into = [io::IoSliceMut::new(&mut self.buffer)];
        let mut receive = || recvmsg(&self.socket, &mut into, &mut ancillary, flags);
        // Read again after `ECONNRESET`. If the other process died with unread messages, the kernel
        // reports that first, and only then delivers the last messages of that process.
        let received = receive().or_else(|error| match error {
            Errno::CONNRESET => receive(),
            other => Err(other),
        });
        let length = match received {
            Ok(received) if received.bytes == 0 => return Ok(Received::Closed),
            Ok(received) => received.bytes,
            Err(Errno::AGAIN) => return Ok(Received::Nothing),
            Err(Errno::CONNRESET) => return Ok(Received::Closed),
            Err(error) => return Err(error.into()),
        };
        let attached = ancillary.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut sockets) => sockets.next(),
            _ => None,
        });
        Ok(Received::Messages(
            decode(&self.buffer[..length])?,
            attached,
        ))
    }
}

/// Sends one packet, with an optional file descriptor. Never blocks, and several threads can send
/// on one socket.
pub(super) fn send_packet(
    socket: BorrowedFd<'_>,
    packet: &[u8],
    attached: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if attached.is_some() {
        ancillary.push(SendAncillaryMessage::ScmRights(attached.as_slice()));
    }
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    sendmsg(socket, &[io::IoSlice::new(packet)], &mut ancillary, flags)?;
    Ok(())
}

pub(crate) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    // 64 bytes hold a typical order or report without a reallocation. There is one of each per VIP
    // in every interval.
    let bytes = postcard::to_extend(message, Vec::with_capacity(64)).map_err(io::Error::other)?;
    if bytes.len() > MAX_PACKET {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the message is too large for one packet",
        ));
    }
    Ok(bytes)
}

/// Decodes all messages in `bytes`, which follow each other without a separator.
pub(crate) fn decode<T: DeserializeOwned>(mut bytes: &[u8]) -> io::Result<Vec<T>> {
    let mut messages = Vec::new();
    while !bytes.is_empty() {
        let message;
        (message, bytes) = postcard::take_from_bytes(bytes).map_err(io::Error::other)?;
        messages.push(message);
    }
    Ok(messages)
}

/// Waits until a socket is ready, a signal arrives, or the time is over.
pub fn poll_with_timeout(sockets: &mut [PollFd<'_>], time: Duration) -> io::Result<()> {
    match poll(sockets, Timespec::try_from(time).ok().as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Registers a socket with the tokio runtime of this thread, so that a task can wait until it is
/// readable.
#[allow(unsafe_code)]
pub(crate) fn register_with_tokio<T: AsRawFd + 'static>(socket: T) -> io::Result<AsyncFd<T>> {
    // SAFETY: each type that this module's users pass owns one descriptor, always returns that one,
    // and closes it only when it is dropped.
    unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }.map_err(io::Error::from)
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl AsRawFd for Channel {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_message(received: &io::Result<Received<u32>>, expected: u32) -> bool {
        matches!(received, Ok(Received::Messages(messages, None)) if *messages == [expected])
    }

    #[test]
    fn messages_arrive_whole_and_in_order_and_then_the_end_of_the_connection() {
        let (mut daemon, guard) = Channel::pair().expect("a socket pair");
        let mut guard = Channel::new(guard);
        assert!(matches!(guard.receive::<u32>(), Ok(Received::Nothing)));
        for message in [1_u32, 2] {
            daemon.queue_message(&message).expect("there is room");
        }
        assert!(matches!(guard.receive::<u32>(), Ok(Received::Nothing)));
        daemon.send(&3_u32, None).expect("the message is sent");
        assert!(
            matches!(guard.receive::<u32>(), Ok(Received::Messages(got, None)) if got == [1, 2])
        );
        assert!(is_message(&guard.receive(), 3));
        guard.send(&4_u32, None).expect("the message is sent");
        drop(guard);
        assert!(is_message(&daemon.receive(), 4));
        assert!(matches!(daemon.receive::<u32>(), Ok(Received::Closed)));
    }

    #[test]
    fn messages_wait_until_the_other_process_reads() {
        let (daemon, guard) = Channel::pair().expect("a socket pair");
        let mut guard = Channel::new(guard);
        let mut count = 0;
        // Each packet has one message, so that the socket is full soon.
        while daemon.waiting.borrow().len() < 2 {
            daemon.queue_message(&count).expect("there is room");
            daemon.flush().expect("the guard is alive");
            daemon.waiting.borrow_mut().push_back(Vec::new());
            daemon
                .waiting
                .borrow_mut()
                .retain(|packet| !packet.is_empty());
            count += 1;
            assert!(count < 100_000, "the socket is never full");
        }
        let mut received = 0;
        while let Ok(Received::Messages(messages, None)) = guard.receive::<u32>() {
            received += messages.len() as u32;
            daemon.flush().expect("the guard is alive");
        }
        assert_eq!(received, count);
    }

    #[test]
    fn the_last_message_of_a_dead_process_arrives_even_if_it_left_others_unread() {
        let (mut daemon, guard) = Channel::pair().expect("a socket pair");
        let guard = Channel::new(guard);
        daemon.send(&1_u32, None).expect("the message is sent");
        guard.send(&2_u32, None).expect("the message is sent");
        drop(guard);
        assert!(is_message(&daemon.receive(), 2));
        assert!(matches!(daemon.receive::<u32>(), Ok(Received::Closed)));
    }

    #[test]
    fn a_socket_arrives_with_the_message_that_it_is_attached_to() {
        let (daemon, guard) = Channel::pair().expect("a socket pair");
        let mut guard = Channel::new(guard);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("the socket is bound");
        daemon
            .send(&1_u32, Some(listener.as_fd()))
            .expect("the message is sent");
        let Ok(Received::Messages(messages, Some(socket))) = guard.receive::<u32>() else {
            panic!()
        };
        assert_eq!(messages, [1]);
        assert_eq!(
            std::net::TcpListener::from(socket).local_addr().ok(),
            Some(address)
        );
    }
}
