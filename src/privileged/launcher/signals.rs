//! The signals with which an operator controls a node. The launcher passes them on to the daemon.

use std::io;

use rustix::process::Signal;
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};

/// The handlers of the signals with which an operator controls a node.
pub struct Signals {
    terminate: SignalStream,
    interrupt: SignalStream,
    hangup: SignalStream,
    user2: SignalStream,
}

impl Signals {
    /// Installs the handlers. Needs a tokio runtime.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            user2: signal(SignalKind::user_defined2())?,
        })
    }

    /// Waits for `SIGTERM`, `SIGHUP` or `SIGUSR2`. `SIGINT` counts as `SIGTERM`.
    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.interrupt.recv() => Signal::TERM,
            _ = self.hangup.recv() => Signal::HUP,
            _ = self.user2.recv() => Signal::USR2,
        }
    }
}
