//! A thread that sends requests to the kernel.
//!
//! The kernel carries out a request while it is sent. That can take as long as other programs
//! change the same part of the network configuration, so a thread of its own sends the requests, in
//! the order in which they are made.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use rustix::net::Protocol;
use tokio::sync::oneshot;

use super::clock;
use crate::netlink::{Reply, open_socket, port, request};

/// How many requests can wait for the thread.
const QUEUE: usize = 1024;

/// A thread that sends requests. If it could not start, as on a kernel without a firewall, each
/// request fails with that error.
#[derive(Clone)]
pub(super) struct Requests {
    /// The queue of the thread, and the port of its socket.
    thread: Result<(SyncSender<Job>, u32), Arc<io::Error>>,
}

/// What the thread does with its socket.
type Job = Box<dyn FnOnce(&OwnedFd) + Send>;

/// The answer to a request that the kernel may still be working on.
pub(super) struct PendingReply<T = Reply>(oneshot::Receiver<io::Result<T>>);

impl Requests {
    /// Starts a thread with this name. Without a `protocol` its socket is for addresses and routes.
    pub(super) fn start(name: &str, protocol: Option<Protocol>) -> Self {
        Self {
            thread: Self::start_thread(name, protocol).map_err(Arc::new),
        }
    }

    fn start_thread(name: &str, protocol: Option<Protocol>) -> io::Result<(SyncSender<Job>, u32)> {
        let socket = open_socket(protocol, 0)?;
        let port = port(&socket)?;
        let (queue, jobs) = sync_channel::<Job>(QUEUE);
        std::thread::Builder::new()
            .name(name.into())
            .spawn(move || {
                // A lease that is renewed late ends, and a VIP can't be reached before its fence is
                // open. So this thread is as urgent as the guard itself.
                let _ = clock::set_realtime_priority(clock::GUARD_PRIORITY);
                for job in jobs {
                    job(&socket);
                }
            })?;
        Ok((queue, port))
    }

    /// Why the thread could not start.
    pub(super) fn error(&self) -> Option<io::Error> {
        self.thread
            .as_ref()
            .err()
            .map(|error| io::Error::new(error.kind(), Arc::clone(error)))
    }

    /// The port of the socket. The kernel names it in its events of changes.
    pub(super) fn port(&self) -> u32 {
        self.thread.as_ref().map_or(0, |(_, port)| *port)
    }

    /// Sends a request. The kernel has to acknowledge it, or refuse it.
    pub(super) fn send(&self, bytes: Vec<u8>) -> PendingReply {
        self.run(move |socket| request(socket, &bytes))
    }

    /// Runs `job` on the thread, after the earlier requests.
    pub(super) fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&OwnedFd) -> io::Result<T> + Send + 'static,
    ) -> PendingReply<T> {
        let (reply, pending) = oneshot::channel();
        if let Ok((queue, _)) = &self.thread {
            // This fails if too many requests wait. Then `pending` reports it. Some callers don't
            // wait for the reply.
            let _ = queue.try_send(Box::new(move |socket| drop(reply.send(job(socket)))));
        } else if let Some(error) = self.error() {
            let _ = reply.send(Err(error));
        }
        PendingReply(pending)
    }
}

impl<T> PendingReply<T> {
    pub(super) async fn wait(self) -> io::Result<T> {
        self.0.await.unwrap_or_else(|_| Err(not_sent()))
    }
}

impl PendingReply {
    /// The messages that the request asked for, or the first error. `None` until the kernel has
    /// finished.
    pub(super) fn take(&mut self) -> Option<io::Result<Vec<Vec<u8>>>> {
        match self.0.try_recv() {
            Ok(reply) => Some(reply.and_then(Reply::accepted)),
            Err(oneshot::error::TryRecvError::Empty) => None,
            Err(oneshot::error::TryRecvError::Closed) => Some(Err(not_sent())),
        }
    }
}

fn not_sent() -> io::Error {
    io::Error::other("too many requests wait for the kernel")
}
