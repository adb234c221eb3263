//! The file of the events: a line with its format, and then one line of JSON for each event.
//!
//! New events are appended, so that a backend that flaps for a night doesn't wear the disk out. From
//! time to time the file is replaced by the events that the node still has.

use std::io;

use super::directory::{StateDirectory, format_of};
use chinthe_report::admin::{EventLog, LogPosition};
use chinthe_report::telemetry::Record;

pub(super) const FILE: &str = "events.jsonl";
/// Later versions of chinthe have to read this format (`tests/versions`).
pub(super) const FORMAT: u32 = 1;
/// The file is replaced when this many bytes have been appended.
const MAX_APPENDED: usize = 1 << 20;

/// Adds the stored events to `events`. Those of a damaged file count, too, as far as they are whole.
pub(super) fn read(directory: &StateDirectory, events: &mut Vec<Record>) -> io::Result<()> {
    let Some(content) = directory.read(FILE)? else {
        return Ok(());
    };
    let mut lines = content.split_inclusive(|byte| *byte == b'\n');
    if format_of(lines.next().unwrap_or_default())? > FORMAT {
        return Ok(());
    }
    let mut result = Ok(());
    // A power cut can leave a last line without its end.
    for (line, number) in lines.filter(|line| line.ends_with(b"\n")).zip(2..) {
        match serde_json::from_slice(line).ok().and_then(Record::read) {
            Some(record) => events.push(record),
            None => {
                result = result.and(Err(io::Error::other(format!("line {number} is no event"))));
            }
        }
    }
    result
}

/// What the file has. The default stands for a file that has to be replaced.
#[derive(Debug, Default)]
pub(super) struct EventFile {
    position: Option<LogPosition>,
    appended: usize,
}

impl EventFile {
    /// Brings the file up to date with `log`.
    pub(super) fn update(&mut self, directory: &StateDirectory, log: &EventLog) -> io::Result<()> {
        // After an error the file's end is unknown, so the next call replaces it.
        let Self { position, appended } = std::mem::take(self);
        let added = position.filter(|_| appended < MAX_APPENDED);
        *self = match added.and_then(|position| log.lines_after(position)) {
            Some((lines, position))
                if lines.is_empty() || directory.append(FILE, lines.as_bytes()).is_ok() =>
            {
                Self {
                    position: Some(position),
                    appended: appended + lines.len(),
                }
            }
            _ => {
                let (lines, position) = log.lines();
                directory.replace(FILE, format!("{{\"format\":{FORMAT}}}\n{lines}").as_bytes())?;
                Self {
                    position: Some(position),
                    appended: 0,
                }
            }
        };
        Ok(())
    }
}
