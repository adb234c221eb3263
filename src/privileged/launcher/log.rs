//! The log of the launcher, guard and forwarder processes: a few lines about their own failures.
//!
//! The lines go to standard error also under systemd. Most are the last output of a process, and
//! the journal can't find the unit of a datagram whose sender has ended. So `journalctl -u chinthe`
//! would miss them.

use std::env;
use std::fmt::Display;
use std::io;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Log lines are cut to this length, because a writable pipe takes this many bytes without blocking
/// (`PIPE_BUF`).
const LONGEST_LINE: usize = 4096;

pub(crate) fn error(message: impl Display) {
    write_line(&format!("error: {message}\n"));
}

pub(crate) fn warn(message: impl Display) {
    write_line(&format!("warning: {message}\n"));
}

/// Writes a line to standard error without blocking. The line is dropped if the disk is full or the
/// reader of the pipe has stopped, because the process must continue.
fn write_line(line: &str) {
    let log = io::stderr();
    let line = with_priorities_if_journal(&chinthe_config::printable_lines(line));
    if poll(
        &mut [PollFd::new(&log, PollFlags::OUT)],
        Some(&Timespec::default()),
    ) == Ok(1)
    {
        let _ = rustix::io::write(&log, &line.as_bytes()[..line.len().min(LONGEST_LINE)]);
    }
}

/// If standard error is systemd's journal, begins each line with its priority (`sd-daemon(3)`).
/// Other logs get the text unchanged.
pub fn with_priorities_if_journal(text: &str) -> String {
    let stream =
        rustix::fs::fstat(io::stderr()).map(|file| format!("{}:{}", file.st_dev, file.st_ino));
    if stream.is_ok_and(|stream| env::var("JOURNAL_STREAM") == Ok(stream)) {
        add_syslog_priorities(text)
    } else {
        text.to_owned()
    }
}

/// Prefixes each line with its syslog priority. A hint or an excerpt gets the priority of the error
/// or warning above it.
fn add_syslog_priorities(text: &str) -> String {
    let mut priority = "<3>";
    let add = |line: &str| {
        if line.starts_with("error") {
            priority = "<3>";
        } else if line.starts_with("warning") {
            priority = "<4>";
        }
        format!("{priority}{line}\n")
    };
    text.lines()
        .filter(|line| !line.is_empty())
        .map(add)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_has_the_priority_of_its_error_or_warning() {
        let text = add_syslog_priorities("warning: a\nhint: b\n\nerror: c\nhint: d\n");
        assert_eq!(text, "<4>warning: a\n<4>hint: b\n<3>error: c\n<3>hint: d\n");
    }
}
