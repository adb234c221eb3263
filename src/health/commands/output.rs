//! The output of a command, of which only the last lines are kept.

use std::io::{self, PipeWriter};
use std::time::Duration;

use tokio::net::unix::pipe::Receiver;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use chinthe_model::LastLines;

/// The capacity of a pipe in bytes.
const PIPE_SIZE: usize = 64 * 1024;
/// How many bytes of the end are stored.
const KEPT_BYTES: usize = 2048;
const MAX_LINES: usize = 3;
/// With this many characters, a problem and its hint fit into one value of gossip.
const MAX_CHARACTERS: usize = 200;
/// The pause between two reads from a command that prints much. Without it, the command could take
/// all time of the thread.
const PAUSE: Duration = Duration::from_millis(1);
/// How many pipes stay open for processes that their commands have left running.
const MAX_LEFT_OPEN: usize = 64;

pub(crate) fn last_lines(output: &[u8]) -> LastLines {
    let text = String::from_utf8_lossy(output);
    let lines = text
        .rsplit(['\n', '\r'])
        .map(printable)
        .filter(|line| !line.is_empty());
    let mut lines: Vec<String> = lines.take(MAX_LINES).collect();
    lines.reverse();
    let text = lines.join(" | ");
    match text.chars().count().saturating_sub(MAX_CHARACTERS) {
        0 => LastLines(text),
        excess => LastLines("...".chars().chain(text.chars().skip(excess)).collect()),
    }
}

/// The line without control characters, and without a terminal's sequences for colour and cursor.
fn printable(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let first = parts.next().into_iter();
    let others = parts.map(|part| {
        part.split_once(|c: char| c.is_ascii_alphabetic())
            .map_or("", |(_, text)| text)
    });
    let characters = first
        .chain(others)
        .flat_map(str::chars)
        .map(|c| if c == '\t' { ' ' } else { c });
    characters
        .filter(|c| !c.is_control())
        .collect::<String>()
        .trim()
        .to_owned()
}

/// The reading end of the pipe that is a command's standard output and standard error.
pub(crate) struct Output {
    pipe: Receiver,
    end: Vec<u8>,
    length: usize,
    is_closed: bool,
}

impl Output {
    /// Also returns the command's end of the pipe.
    pub(crate) fn open() -> io::Result<(Self, PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        let pipe = Receiver::from_owned_fd(reader.into())?;
        Ok((
            Self {
                pipe,
                end: Vec::new(),
                length: 0,
                is_closed: false,
            },
            writer,
        ))
    }

    /// Reads while `waiting` is not finished, so that a full pipe doesn't block the command.
    pub(crate) async fn read_during<T>(&mut self, waiting: impl Future<Output = T>) -> T {
        tokio::pin!(waiting);
        tokio::select! {
            result = &mut waiting => result,
            () = self.read_to_end() => waiting.await,
        }
    }

    /// The last lines of a command that has ended. Does not wait for processes that it has left
    /// running.
    pub(crate) fn finish(mut self) -> LastLines {
        static LEFT_OPEN: Semaphore = Semaphore::const_new(MAX_LEFT_OPEN);
        // The first read takes all that the command has written. The second one shows whether the
        // pipe is closed.
        for _ in 0..2 {
            self.read(|pipe, buffer| Ok(rustix::io::read(pipe, buffer)?));
        }
        let lines = last_lines(&self.end);
        // A closed pipe would kill such a process at its next write.
        if !self.is_closed
            && let Ok(permit) = LEFT_OPEN.try_acquire()
        {
            tokio::spawn(async move {
                self.read_to_end().await;
                drop(permit);
            });
        }
        lines
    }

    async fn read_to_end(&mut self) {
        while !self.is_closed && self.pipe.readable().await.is_ok() {
            self.read(Receiver::try_read);
            if self.length > PIPE_SIZE {
                sleep(PAUSE).await;
            }
        }
    }

    #[allow(
        clippy::large_stack_arrays,
        reason = "on the heap, each running command would need a buffer"
    )]
    fn read(&mut self, read: impl FnOnce(&Receiver, &mut [u8]) -> io::Result<usize>) {
        let mut buffer = [0; PIPE_SIZE];
        match read(&self.pipe, &mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Ok(0) | Err(_) => self.is_closed = true,
            Ok(length) => {
                self.length = self.length.saturating_add(length);
                self.end
                    .extend_from_slice(&buffer[length.saturating_sub(KEPT_BYTES)..length]);
                self.end.drain(..self.end.len().saturating_sub(KEPT_BYTES));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_lines_are_one_short_line_without_control_characters() {
        let long = format!("{}end", "ä".repeat(300));
        for (output, expected) in [
            (&b" \n\n"[..], ""),
            (b"1\n2\n\n3\r\n4", "2 | 3 | 4"),
            (b"\x1b[1;31mdisk\x1b[0m\tfull\x07\0\x1b\n", "disk full"),
            (b"a\xffb", "a\u{fffd}b"),
            (long.as_bytes(), &format!("...{}end", "ä".repeat(197))),
        ] {
            assert_eq!(last_lines(output).0, expected);
        }
    }
}
