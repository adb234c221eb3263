//! Threads that run a future in a runtime of their own.

use std::io;
use std::thread::{self, JoinHandle};

/// Starts a thread that runs `work`. The thread and its sockets are in the network namespace of the calling thread.
pub(super) fn spawn<T: Send + 'static>(
    name: &str,
    work: impl Future<Output = T> + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    thread::Builder::new().name(name.into()).spawn(move || runtime.block_on(work))
}
