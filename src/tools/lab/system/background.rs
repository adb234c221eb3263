//! Threads that run a future in a runtime of their own, and threads that end with their owner.

use std::io;
use std::thread::{self, JoinHandle};

/// Starts a thread that runs `work`. The thread and its sockets are in the network namespace of the
/// calling thread.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    work: impl Future<Output = T> + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    thread::Builder::new()
        .name(name.into())
        .spawn(move || runtime.block_on(work))
}

/// A thread for which `drop` waits. The field that stops the thread has to be above this one, so
/// that it is dropped first.
#[derive(Debug)]
pub(crate) struct JoinOnDrop(pub(crate) Option<JoinHandle<()>>);

impl Drop for JoinOnDrop {
    fn drop(&mut self) {
        // The thread has already printed a panic; its records stay valid.
        let _ = self.0.take().map(JoinHandle::join);
    }
}
