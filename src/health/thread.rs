//! A thread that runs tasks, and gets its orders through a channel.

use std::io;
use std::thread::JoinHandle;

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// Dropping this closes the channel, and waits for the thread's end.
#[derive(Debug)]
pub(crate) struct TaskThread<Order> {
    /// `None` only while this is dropped.
    orders: Option<UnboundedSender<Order>>,
    thread: Option<JoinHandle<()>>,
}

impl<Order: Send + 'static> TaskThread<Order> {
    /// `run` has to return when the channel is closed.
    pub(crate) fn start(
        name: &str,
        run: impl AsyncFnOnce(UnboundedReceiver<Order>) + Send + 'static,
    ) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (orders, received) = unbounded_channel();
        let thread = std::thread::Builder::new()
            .name(name.into())
            .spawn(move || {
                runtime.block_on(run(received));
                // A lookup of a name can't be cancelled; it must not delay the end of the process.
                runtime.shutdown_background();
            })?;
        Ok(Self {
            orders: Some(orders),
            thread: Some(thread),
        })
    }

    pub(crate) fn send(&self, order: Order) {
        if let Some(orders) = &self.orders {
            // Fails only if the thread has panicked, which ends the daemon.
            let _ = orders.send(order);
        }
    }
}

impl<Order> Drop for TaskThread<Order> {
    fn drop(&mut self) {
        drop(self.orders.take());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
