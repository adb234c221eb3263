//! The thread of the control loop. Only a privileged process can give it a real-time priority, so it
//! exists before the [`Driver`] does.

use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use super::prepare::drop_privileges_error;
use crate::driver::upgrade::Inheritance;
use crate::driver::{Driver, DriverExit};
use crate::setup::errors::out_of_resources_at_start_error;
use chinthe_config::Failure;
use chinthe_privileged::clock;
use chinthe_privileged::launcher::privileges::User;

pub(super) struct DriverThread {
    start: mpsc::Sender<(Driver, Option<Inheritance>)>,
    thread: JoinHandle<DriverExit>,
}

impl DriverThread {
    /// Creates the thread, which takes its priority, becomes `user`, and waits.
    pub(super) fn spawn(user: User) -> Result<Self, Failure> {
        let (start, started) = mpsc::channel::<(Driver, _)>();
        let body = move || {
            if let Err(error) = clock::set_realtime_priority(clock::DRIVER_PRIORITY) {
                tracing::debug!(%error, "can't set a real-time priority");
            }
            if let Err(error) = user.drop_privileges() {
                return DriverExit::Stopped(Some(drop_privileges_error(&error)), None);
            }
            match started.recv() {
                Ok((driver, inheritance)) => driver.run_control_loop(inheritance),
                // The rest of the start has failed.
                Err(mpsc::RecvError) => DriverExit::Unused,
            }
        };
        let thread = thread::Builder::new().name("driver".into()).spawn(body);
        let thread = thread.map_err(|error| out_of_resources_at_start_error(&error))?;
        Ok(Self { start, thread })
    }

    /// Runs the control loop to its end.
    pub(super) fn run(self, driver: Driver, inheritance: Option<Inheritance>) -> DriverExit {
        // The send fails only if the thread has kept its privileges and ended. `join` has that error.
        let _ = self.start.send((driver, inheritance));
        self.thread.join().unwrap_or_else(|_| std::process::abort())
    }
}
