//! The log of launcher, guard and forwarder: a few lines about their own failures.

use std::fmt::Display;
use std::io;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// A pipe that is ready takes this many bytes without blocking (`PIPE_BUF`).
const LONGEST_LINE: usize = 4096;

/// Writes `error: …` to standard error.
pub(crate) fn error(message: impl Display) {
    write_line(&format!("error: {message}\n"));
}

/// Writes `warning: …` to standard error.
pub(crate) fn warn(message: impl Display) {
    write_line(&format!("warning: {message}\n"));
}

/// Drops the line if the disk is full or the reader of the pipe has stopped: the process must continue.
fn write_line(line: &str) {
    let log = io::stderr();
    if poll(&mut [PollFd::new(&log, PollFlags::OUT)], Some(&Timespec::default())) == Ok(1) {
        let _ = rustix::io::write(&log, &line.as_bytes()[..line.len().min(LONGEST_LINE)]);
    }
}
