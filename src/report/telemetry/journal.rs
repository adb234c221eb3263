//! The log in systemd's journal, with the journal's native protocol: one datagram per entry, which
//! keeps the fields.

use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tracing::Level;

use super::record::{Record, Text};

/// The socket on which the journal listens.
pub(super) const SOCKET: &str = "/run/systemd/journal/socket";

/// A record as an entry of the journal. The names of our own fields begin with `CHINTHE_`.
pub(super) fn entry(record: &Record) -> Vec<u8> {
    let mut entry = Vec::new();
    // Priorities of syslog, RFC 5424 section 6.2.1.
    let priority = match record.level {
        Level::ERROR => "3",
        Level::WARN => "4",
        Level::INFO => "6",
        Level::DEBUG | Level::TRACE => "7",
    };
    add_field(&mut entry, "MESSAGE", &record.summary());
    add_field(&mut entry, "PRIORITY", priority);
    add_field(&mut entry, "SYSLOG_IDENTIFIER", "chinthe");
    if let Text::Event(name) = &record.text {
        add_field(&mut entry, "CHINTHE_EVENT", name);
    }
    for (name, value) in &record.fields {
        let name = format!("CHINTHE_{}", name.to_ascii_uppercase());
        match value {
            Value::String(text) => add_field(&mut entry, &name, text),
            other => add_field(&mut entry, &name, &other.to_string()),
        }
    }
    entry
}

/// Adds `NAME=value`. A value with line breaks needs its length in front of it instead of `=`.
fn add_field(entry: &mut Vec<u8>, name: &str, value: &str) {
    let value = chinthe_config::printable_lines(value);
    entry.extend_from_slice(name.as_bytes());
    if value.contains('\n') {
        entry.push(b'\n');
        entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        entry.push(b'=');
    }
    entry.extend_from_slice(value.as_bytes());
    entry.push(b'\n');
}

/// A writer to the journal. Each write is one entry.
#[derive(Debug)]
pub(super) struct Journal {
    socket: UnixDatagram,
    path: PathBuf,
}

impl Journal {
    /// Opens the writer. The result is an error if no journal listens at `path`.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        UnixDatagram::unbound()?.connect(path)?;
        // The socket stays unconnected, because a restarted journal has another socket at the same
        // path.
        Ok(Self {
            socket: UnixDatagram::unbound()?,
            path: path.to_owned(),
        })
    }
}

impl Write for Journal {
    fn write(&mut self, entry: &[u8]) -> io::Result<usize> {
        // An entry that the journal refuses is lost. There is no other place to report it.
        let _ = self.socket.send_to(entry, &self.path);
        Ok(entry.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Map;

    use super::*;

    fn record() -> Record {
        Record {
            at: jiff::Timestamp::UNIX_EPOCH,
            level: Level::WARN,
            text: Text::Event("member.dead".into()),
            fields: Map::from_iter([
                ("member".to_owned(), "ha\n2".into()),
                ("term".to_owned(), Value::from(4)),
            ]),
        }
    }

    #[test]
    fn a_value_with_a_line_break_does_not_add_a_field() {
        let entry = entry(&record());
        let wanted = b"MESSAGE=ha\\u000a2 is unreachable. member.dead member=\"ha\\n2\" term=4\nPRIORITY=4\nSYSLOG_IDENTIFIER=chinthe\n\
            CHINTHE_EVENT=member.dead\nCHINTHE_MEMBER\n\x04\0\0\0\0\0\0\0ha\n2\nCHINTHE_TERM=4\n";
        assert_eq!(entry, wanted, "{}", String::from_utf8_lossy(&entry));
    }

    #[test]
    fn each_entry_is_one_datagram_and_a_missing_journal_is_no_error() {
        let path = std::env::temp_dir().join(format!("chinthe-journal-{}", std::process::id()));
        assert!(Journal::open(&path).is_err());
        let listener = UnixDatagram::bind(&path).expect("the path is free");
        let mut journal = Journal::open(&path).expect("the journal listens");
        journal
            .write_all(&entry(&record()))
            .expect("it never fails");
        let mut bytes = [0; 1024];
        let length = listener.recv(&mut bytes).expect("an entry");
        assert_eq!(bytes[..length], entry(&record()));
        std::fs::remove_file(&path).expect("it is there");
        journal
            .write_all(b"MESSAGE=lost\n")
            .expect("it never fails");
    }
}
