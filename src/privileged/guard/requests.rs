//! A thread that sends requests to the kernel.
//!
//! The kernel carries out a request while it is sent. That can take as long as other programs change the same part of the
//! network configuration, so a thread of its own sends the requests, in the order in which they are made.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use rustix::net::Protocol;
use tokio::sync::oneshot;

use super::clock;
use crate::netlink::{Answer, open_socket, port, request};

/// How many requests can wait for the thread.
const QUEUE: usize = 1024;

/// A thread that sends requests.
#[derive(Clone)]
pub(super) struct Requests {
    queue: SyncSender<Request>,
    port: u32,
}

struct Request {
    bytes: Vec<u8>,
    is_spare: bool,
    answer: oneshot::Sender<io::Result<Answer>>,
}

/// The answer to a request that the kernel may still be working on.
pub(super) struct PendingAnswer(oneshot::Receiver<io::Result<Answer>>);

impl Requests {
    /// Starts a thread with this name. Without a `protocol` it changes addresses and routes.
    pub(super) fn start(name: &str, protocol: Option<Protocol>) -> io::Result<Self> {
        Self::start_with_spare(name, protocol, None)
    }

    /// Starts a thread that has a second socket, for spare tables.
    pub(super) fn start_with_spare(
        name: &str,
        protocol: Option<Protocol>,
        spare: Option<OwnedFd>,
    ) -> io::Result<Self> {
        let socket = open_socket(protocol, 0)?;
        let port = port(&socket)?;
        let (queue, requests) = sync_channel(QUEUE);
        std::thread::Builder::new()
            .name(name.into())
            .spawn(move || send_requests(&socket, spare.as_ref(), &requests))?;
        Ok(Self { queue, port })
    }

    /// The port of the socket. The kernel names it in its reports of changes.
    pub(super) fn port(&self) -> u32 {
        self.port
    }

    /// Sends a request. The kernel has to acknowledge it, or refuse it.
    pub(super) fn send(&self, bytes: Vec<u8>) -> PendingAnswer {
        self.send_on(false, bytes)
    }

    /// Sends a request on the socket for spare tables if `is_spare`, else on the ordinary one. All requests keep their order.
    pub(super) fn send_on(&self, is_spare: bool, bytes: Vec<u8>) -> PendingAnswer {
        let (answer, pending) = oneshot::channel();
        // This fails if too many requests wait. Then `pending` reports it.
        let _ = self.queue.try_send(Request { bytes, is_spare, answer });
        PendingAnswer(pending)
    }
}

impl PendingAnswer {
    pub(super) async fn wait(self) -> io::Result<Answer> {
        self.0.await.unwrap_or_else(|_| Err(not_sent()))
    }

    /// The messages that the request asked for, or the first error. `None` until the kernel has finished.
    pub(super) fn take(&mut self) -> Option<io::Result<Vec<Vec<u8>>>> {
        match self.0.try_recv() {
            Ok(answer) => Some(answer.and_then(Answer::accepted)),
            Err(oneshot::error::TryRecvError::Empty) => None,
            Err(oneshot::error::TryRecvError::Closed) => Some(Err(not_sent())),
        }
    }
}

fn not_sent() -> io::Error {
    io::Error::other("too many requests wait for the kernel")
}

/// Runs the thread.
fn send_requests(socket: &OwnedFd, spare: Option<&OwnedFd>, requests: &Receiver<Request>) {
    // A lease that is renewed late ends, and a VIP can't be reached before its fence is open. So this thread is as urgent as
    // the guard itself.
    let _ = clock::set_realtime_priority(clock::GUARD_PRIORITY);
    while let Ok(Request { bytes, is_spare, answer }) = requests.recv() {
        // Some callers don't wait for the answer.
        let _ = answer.send(request(spare.filter(|_| is_spare).unwrap_or(socket), &bytes));
    }
}
