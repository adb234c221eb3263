//! A fast writer for log lines that come at a high rate. They look like those of a [`Record`], but
//! need no allocation, and several share a system call.

use std::io::{self, Write};
use std::net::SocketAddr;

use jiff::Timestamp;
use serde::Serialize;

use super::log::{Format, LineWriter};
use super::record::Record;
use super::syslog::Syslog;

/// The most bytes in one write. A pipe keeps that many in one piece (`PIPE_BUF`), even if other
/// processes write to it.
const LONGEST_WRITE: usize = 4096;

/// The value of a field.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(untagged)]
pub enum Field<'a> {
    /// A name or a word.
    Text(&'a str),
    /// An address with its port.
    Address(SocketAddr),
    /// A whole number.
    Count(u64),
    /// A decimal number.
    Number(f64),
}

/// The names and values of a log line's fields. Fields without a value are left out.
pub type Fields<'a> = [(&'static str, Option<Field<'a>>)];

/// Collects lines of the level `INFO`. It blocks while standard error is blocked, so it needs a
/// thread of its own.
#[derive(Debug)]
pub struct Lines {
    log: LineWriter,
    syslog: Option<Syslog>,
    buffer: Vec<u8>,
    /// The timestamp that all lines in the buffer share.
    time: String,
}

impl Lines {
    /// A writer that sends its lines to the syslog server if there is one, and else to the log.
    pub fn new(log: LineWriter, syslog: Option<Syslog>) -> Self {
        Self {
            log,
            syslog,
            buffer: Vec::new(),
            time: String::new(),
        }
    }

    /// Adds a line. Its texts must have no control characters.
    pub fn add(&mut self, message: &str, fields: &Fields<'_>) {
        if let Some(syslog) = &self.syslog {
            return syslog.send(&record(message, fields));
        }
        if self.log.format == Format::Journald {
            return self.log.write_frequent(&record(message, fields));
        }
        let before = self.buffer.len();
        if before == 0 {
            self.read_clock();
        }
        render(
            &mut self.buffer,
            self.log.format == Format::Json,
            &self.time,
            message,
            fields,
        );
        if self.buffer.len() > LONGEST_WRITE {
            // Write only the earlier lines. With the new one the write would be too long to stay in
            // one piece.
            self.write(before);
            self.read_clock();
        }
    }

    /// Writes the collected lines.
    pub fn flush(&mut self) {
        if !self.buffer.is_empty() {
            self.write(self.buffer.len());
        }
    }

    /// Counts lines that were dropped before they got here.
    pub fn count_dropped(&self, lines: u64) {
        self.log.count_dropped(lines);
    }

    fn read_clock(&mut self) {
        self.time = format!("{:.6}", Timestamp::now());
    }

    fn write(&mut self, length: usize) {
        // Ignore a failure to write the log: there is no other place to report it.
        let _ = io::stderr().write_all(self.buffer.drain(..length).as_slice());
    }
}

fn record(message: &str, fields: &Fields<'_>) -> Record {
    let fields = fields.iter().filter_map(|(name, value)| {
        Some(((*name).to_owned(), serde_json::to_value((*value)?).ok()?))
    });
    Record::message(message, fields.collect())
}

fn render(line: &mut Vec<u8>, is_json: bool, time: &str, message: &str, fields: &Fields<'_>) {
    let add = |line: &mut Vec<u8>, texts: [&str; 3]| {
        for text in texts {
            line.extend_from_slice(text.as_bytes());
        }
    };
    let add_value = |line: &mut Vec<u8>, value: Field<'_>| {
        serde_json::to_writer(line, &value).expect("text and numbers can be written as JSON");
    };
    if is_json {
        add(
            line,
            [r#"{"timestamp":""#, time, r#"","level":"INFO","message":"#],
        );
        add_value(line, Field::Text(message));
    } else {
        add(line, [time, "  INFO ", message]);
    }
    for (name, value) in fields {
        let Some(value) = value else { continue };
        add(
            line,
            if is_json {
                [",\"", name, "\":"]
            } else {
                [" ", name, "="]
            },
        );
        add_value(line, *value);
    }
    line.extend_from_slice(if is_json { b"}\n" } else { b"\n" });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_equals_that_of_a_record_in_both_formats() {
        let fields = [
            ("a", Some(Field::Text("web"))),
            ("b", None),
            ("c", "[::1]:80".parse().ok().map(Field::Address)),
            ("d", Some(Field::Count(7))),
            ("e", Some(Field::Number(2.0))),
        ];
        let record = record("connection", &fields);
        let json = serde_json::to_string(&record.document()).unwrap();
        for (is_json, expected) in [(false, record.line(false)), (true, json)] {
            let mut line = Vec::new();
            render(
                &mut line,
                is_json,
                &format!("{:.6}", record.at),
                "connection",
                &fields,
            );
            assert_eq!(String::from_utf8(line).unwrap(), expected + "\n");
        }
    }
}
