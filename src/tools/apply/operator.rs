//! What `apply` and `edit` show the operator, and what they ask.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use rustix::termios::{LocalModes, OptionalActions, QueueSelector, tcflush, tcgetattr, tcsetattr};

use super::interruption::is_interrupted;
use chinthe_config::printable_lines;

/// How often a wait for input looks for a signal.
const POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};
/// The longest answer, in bytes.
const MAX_ANSWER: usize = 4096;

/// The password for `sudo`. It has neither `Debug` nor `Display`, so no message can contain it.
pub(super) struct Password(Vec<u8>);

impl Password {
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// The controlling terminal. A script can't answer its questions through standard input.
pub(super) struct Terminal(File);

impl Terminal {
    /// `None` if the process has no terminal.
    pub(super) fn open() -> Option<Self> {
        let file = File::options().read(true).write(true).open("/dev/tty");
        file.ok().map(Self)
    }

    /// Whether the operator answers yes. What was typed before the question doesn't count.
    pub(super) fn confirm(&mut self, question: &str) -> bool {
        let _ = tcflush(&self.0, QueueSelector::IFlush);
        let is_shown = self
            .0
            .write_all(printable_lines(question).as_bytes())
            .is_ok();
        is_shown && read_word(self.0.as_fd()).is_some_and(|word| word == "y" || word == "yes")
    }

    /// Reads a password without showing it. `None` after a signal or the end of the input.
    pub(super) fn read_password(&mut self, prompt: &str) -> Option<Password> {
        // Keeps the password out of core dumps, and from the user's other processes.
        let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
        let usual = tcgetattr(&self.0).ok()?;
        let mut silent = usual.clone();
        silent
            .local_modes
            .remove(LocalModes::ECHO | LocalModes::ECHONL);
        tcsetattr(&self.0, OptionalActions::Flush, &silent).ok()?;
        let _ = self.0.write_all(printable_lines(prompt).as_bytes());
        let line = read_line(self.0.as_fd());
        let _ = tcsetattr(&self.0, OptionalActions::Flush, &usual);
        let _ = self.0.write_all(b"\n");
        line.map(Password)
    }
}

/// Asks on standard error, and returns the answer from standard input in lower case. `None` after a
/// signal or the end of the input.
pub(super) fn ask(question: &str) -> Option<String> {
    let _ = io::stderr().write_all(question.as_bytes());
    let answer = read_word(io::stdin().as_fd());
    if answer.is_none() {
        crate::output::print_error("\n");
    }
    answer
}

fn read_word(input: BorrowedFd<'_>) -> Option<String> {
    Some(
        String::from_utf8_lossy(&read_line(input)?)
            .trim()
            .to_lowercase(),
    )
}

/// Reads without a buffer, because the rest of the input can be for the editor.
fn read_line(input: BorrowedFd<'_>) -> Option<Vec<u8>> {
    let mut line = Vec::new();
    while !is_interrupted() && line.len() < MAX_ANSWER {
        let mut polled = [PollFd::from_borrowed_fd(input, PollFlags::IN)];
        if matches!(
            poll(&mut polled, Some(&POLL_INTERVAL)),
            Ok(0) | Err(Errno::INTR)
        ) {
            continue;
        }
        let mut byte = [0_u8];
        match rustix::io::read(input, &mut byte) {
            Ok(1) if byte == *b"\n" => return Some(line),
            Ok(1) => line.extend(byte),
            _ => return None,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An input that has this text, and then ends.
    fn typed(text: &str) -> io::PipeReader {
        let (input, mut writer) = io::pipe().unwrap();
        writer.write_all(text.as_bytes()).unwrap();
        input
    }

    #[test]
    fn an_answer_is_one_line_and_the_rest_of_the_input_stays_for_the_editor() {
        let input = typed(" Yes \n:wq\n");
        assert_eq!(read_word(input.as_fd()).as_deref(), Some("yes"));
        assert_eq!(io::read_to_string(input).unwrap(), ":wq\n");
    }

    #[test]
    fn an_input_that_ends_within_the_line_is_no_answer() {
        assert_eq!(read_word(typed("y").as_fd()), None);
    }
}
