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

use crate::clock;
use crate::netlink::{Reply, netlink_port_id, open_socket, request};

/// How many netlink requests can wait in the queue of the thread that sends them.
const QUEUE: usize = 1024;

/// A handle on a thread that sends netlink requests to the kernel, in order. If the thread could
/// not start, as on a kernel without a firewall, each request fails with that error.
#[derive(Clone)]
pub(crate) struct NetlinkRequestThread {
    /// The job queue of the thread and the netlink port id of its socket, or the error with which
    /// it failed to start.
    thread: Result<(SyncSender<Job>, u32), Arc<io::Error>>,
}

/// A task that the request thread runs with its netlink socket.
type Job = Box<dyn FnOnce(&OwnedFd) + Send>;

/// The answer to a request that the kernel may still be working on.
pub(crate) struct PendingReply<T = Reply>(oneshot::Receiver<io::Result<T>>);

impl NetlinkRequestThread {
    /// Starts a request thread with this name. Without a `protocol` its socket is `NETLINK_ROUTE`,
    /// for addresses and routes.
    pub(crate) fn start(name: &str, protocol: Option<Protocol>) -> Self {
        Self {
            thread: Self::start_thread(name, protocol).map_err(Arc::new),
        }
    }

    fn start_thread(name: &str, protocol: Option<Protocol>) -> io::Result<(SyncSender<Job>, u32)> {
        let socket = open_socket(protocol, 0)?;
        let port = netlink_port_id(&socket)?;
        let (queue, jobs) = sync_channel::<Job>(QUEUE);
        std::thread::Builder::new()
            .name(name.into())
            .spawn(move || {
                // Give this thread the guard's real-time priority: a lease that is renewed late
                // expires, and a VIP is unreachable until its fence is open.
                let _ = clock::set_realtime_priority(clock::GUARD_PRIORITY);
                for job in jobs {
                    job(&socket);
                }
            })?;
        Ok((queue, port))
    }

    /// Why the netlink request thread could not start; `None` if it runs.
    pub(crate) fn start_error(&self) -> Option<io::Error> {
        self.thread
            .as_ref()
            .err()
            .map(|error| io::Error::new(error.kind(), Arc::clone(error)))
    }

    /// The netlink port id of the thread's socket. Events carry it, so the guard can ignore its own
    /// changes.
    pub(crate) fn netlink_port_id(&self) -> u32 {
        self.thread.as_ref().map_or(0, |(_, port)| *port)
    }

    /// Queues a netlink request. It has to ask for an acknowledgement or a dump, or the reply is an
    /// error.
    pub(crate) fn send(&self, bytes: Vec<u8>) -> PendingReply {
        self.run_on_thread(move |socket| request(socket, &bytes))
    }

    /// Runs `job` on the thread, after the earlier requests.
    pub(crate) fn run_on_thread<T: Send + 'static>(
        &self,
        job: impl FnOnce(&OwnedFd) -> io::Result<T> + Send + 'static,
    ) -> PendingReply<T> {
        let (reply, pending) = oneshot::channel();
        if let Ok((queue, _)) = &self.thread {
            // If the queue is full, the job is dropped, and `pending` reports that. The job ignores
            // a closed reply channel, because some callers don't wait for the reply.
            let _ = queue.try_send(Box::new(move |socket| drop(reply.send(job(socket)))));
        } else if let Some(error) = self.start_error() {
            let _ = reply.send(Err(error));
        }
        PendingReply(pending)
    }
}

impl<T> PendingReply<T> {
    /// Blocks until the kernel's reply has arrived. It is for a process that has no tokio runtime.
    pub(crate) fn wait_blocking(self) -> io::Result<T> {
        self.0
            .blocking_recv()
            .unwrap_or_else(|_| Err(queue_full_error()))
    }

    pub(crate) async fn wait(self) -> io::Result<T> {
        self.0.await.unwrap_or_else(|_| Err(queue_full_error()))
    }
}

impl PendingReply {
    /// The messages that the request asked for, or the first error. `None` until the kernel has
    /// finished.
    pub(crate) fn take_if_ready(&mut self) -> Option<io::Result<Vec<Vec<u8>>>> {
        match self.0.try_recv() {
            Ok(reply) => Some(reply.and_then(Reply::into_result)),
            Err(oneshot::error::TryRecvError::Empty) => None,
            Err(oneshot::error::TryRecvError::Closed) => Some(Err(queue_full_error())),
        }
    }
}

fn queue_full_error() -> io::Error {
    io::Error::other("too many requests wait for the kernel")
}
