//! The connection log: one line for each finished connection of services with `log`.
//!
//! The proxy's workers only put a record into a queue. A thread of its own writes the lines.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::config::ConnectionLog;
use crate::proxy::{ConnectionRecord, End, Rejection, Served};
use crate::telemetry::log::LineWriter;
use crate::telemetry::record::Text;
use crate::telemetry::syslog::Syslog;
use crate::telemetry::{Record, milliseconds};
use crate::wire;

/// About 2 MB. Enough for a pause of the writer at 50,000 connections per second.
const QUEUE: usize = 8192;

/// The writer wakes up at most this often, so that a wake-up serves many records.
const PAUSE: Duration = Duration::from_millis(10);

/// Where the lines go.
#[derive(Debug)]
enum Destination {
    /// The daemon's log.
    Log(LineWriter),
    /// `log.syslog`
    Syslog(Syslog),
}

impl Destination {
    fn write(&self, record: &Record) {
        match self {
            Self::Log(lines) => lines.write(record),
            Self::Syslog(syslog) => syslog.send(record),
        }
    }
}

/// The queue and the thread. Dropping it writes the records that are left.
#[derive(Debug)]
pub(super) struct ConnectionWriter {
    /// `None` only while it is dropped.
    records: Option<SyncSender<Box<ConnectionRecord>>>,
    missing: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

/// Starts the thread.
pub(super) fn start(
    syslog: Option<SocketAddr>,
    node: &str,
    lines: LineWriter,
) -> io::Result<ConnectionWriter> {
    let destination = match syslog {
        Some(server) => Destination::Syslog(Syslog::new(server, node)?),
        None => Destination::Log(lines),
    };
    let (sender, records) = mpsc::sync_channel(QUEUE);
    let missing = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&missing);
    let write = move || write_all(&records, &counter, &destination);
    let thread = thread::Builder::new().name("connections".into()).spawn(write)?;
    Ok(ConnectionWriter { records: Some(sender), missing, thread: Some(thread) })
}

impl ConnectionWriter {
    /// Never blocks. If the queue is full, the record is dropped, and the log says how many are missing.
    pub(super) fn add(&self, record: Box<ConnectionRecord>) {
        let Some(records) = &self.records else { return };
        if let Err(TrySendError::Full(_)) = records.try_send(record) {
            self.missing.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for ConnectionWriter {
    fn drop(&mut self) {
        self.records = None;
        if let Some(thread) = self.thread.take() {
            // It has reported its panic itself.
            let _ = thread.join();
        }
    }
}

fn write_all(records: &Receiver<Box<ConnectionRecord>>, missing: &AtomicU64, destination: &Destination) {
    while let Ok(first) = records.recv() {
        destination.write(&line(&first));
        for record in records.try_iter() {
            destination.write(&line(&record));
        }
        let connections = missing.swap(0, Ordering::Relaxed);
        if connections > 0 {
            tracing::warn!(
                connections,
                "connections are missing in the log: they ended faster than it is written"
            );
        }
        thread::park_timeout(PAUSE);
    }
}

fn line(record: &ConnectionRecord) -> Record {
    let mut line = Record::message("connection", Map::new());
    if record.service.log == ConnectionLog::Tcplog {
        line.text = Text::Message(tcplog(record, line.at));
        return line;
    }
    let mut add = |name: &str, value: Value| line.fields.insert(name.to_owned(), value);
    add("service", record.service.name.as_str().into());
    if let Some(client) = record.client {
        add("client", client.to_string().into());
    }
    if let Some(served) = &record.served {
        add("backend", backend_name(record, served).into());
        add("address", served.address.to_string().into());
        add("wait_ms", milliseconds(served.waited).into());
        add("connect_ms", milliseconds(served.connected_after).into());
    }
    add("duration_ms", milliseconds(record.duration).into());
    add("received_bytes", record.bytes.received.into());
    add("sent_bytes", record.bytes.sent.into());
    add("retries", record.retries.into());
    add("end", record.end.as_str().into());
    line
}

/// The address, if a reload has added the backend since the client was accepted.
fn backend_name(record: &ConnectionRecord, served: &Served) -> String {
    let service = &record.service;
    let is_it = |name: &&str| wire::backend_id(&service.name, name) == served.backend;
    let name = service.backends.iter().map(|backend| backend.name.as_str()).find(is_it);
    name.map_or_else(|| served.address.to_string(), str::to_owned)
}

/// A line in the format of `HAProxy`'s `option tcplog`. The time is that of the accepted client, in UTC.
fn tcplog(record: &ConnectionRecord, now: Timestamp) -> String {
    let service = &record.service.name;
    let client =
        record.client.map_or_else(|| "-:0".to_owned(), |client| format!("{}:{}", client.ip(), client.port()));
    let accepted = now.checked_sub(record.duration).unwrap_or(now).strftime("%d/%b/%Y:%H:%M:%S%.3f");
    let (backend, waited, connected) = match &record.served {
        Some(served) => (
            backend_name(record, served),
            served.waited.as_millis().to_string(),
            served.connected_after.as_millis().to_string(),
        ),
        None => ("<NOSRV>".to_owned(), "-1".to_owned(), "-1".to_owned()),
    };
    format!(
        "{client} [{accepted}] {service} {service}/{backend} {waited}/{connected}/{total} {bytes} {end} \
         {node}/{open}/{open}/{at_backend}/{retries} 0/0",
        total = record.duration.as_millis(),
        bytes = record.bytes.sent,
        end = termination(record),
        node = record.node_connections,
        open = record.service_connections,
        at_backend = record.backend_connections,
        retries = record.retries,
    )
}

/// `HAProxy`'s two letters: who ended the connection, and whether it was still without a backend (`C`) or not (`D`).
fn termination(record: &ConnectionRecord) -> &'static str {
    match record.end {
        End::Closed => "--",
        End::ClientReset => "CD",
        End::BackendReset => "SD",
        End::ClientTimeout => "cD",
        End::ServerTimeout => "sD",
        End::BackendDown => "DD",
        End::Cut if record.served.is_some() => "KD",
        End::Cut => "KC",
        End::Rejected(Rejection::ClientGone) => "CC",
        End::Rejected(Rejection::NoBackend) => "SC",
        End::Rejected(Rejection::Resources) => "RC",
        End::Rejected(Rejection::SourceLimit | Rejection::NotAllowed | Rejection::ProxyHeader) => "PR",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;
    use crate::proxy::Bytes;

    fn record() -> ConnectionRecord {
        let text = "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n\
                    log = 'tcplog'\nbackend = [{ name = 'web1', address = '10.0.0.3:80' }]";
        let (config, _) = config::parse(text, "test").expect("it is valid");
        ConnectionRecord {
            service: Arc::new(config.services[0].clone()),
            client: Some("192.0.2.7:50123".parse().expect("an address")),
            served: Some(Served {
                backend: wire::backend_id("web", "web1"),
                address: "10.0.0.3:80".parse().expect("an address"),
                waited: Duration::from_millis(2),
                connected_after: Duration::from_millis(1),
            }),
            retries: 1,
            bytes: Bytes { received: 70, sent: 212 },
            duration: Duration::from_millis(1500),
            end: End::Closed,
            backend_connections: 3,
            service_connections: 4,
            node_connections: 5,
        }
    }

    #[test]
    fn a_tcplog_line_has_the_fields_of_haproxy() {
        let now = "2026-12-23T04:05:06.5Z".parse().expect("a time");
        assert_eq!(
            tcplog(&record(), now),
            "192.0.2.7:50123 [23/Dec/2026:04:05:05.000] web web/web1 2/1/1500 212 -- 5/4/4/3/1 0/0"
        );
        let refused = ConnectionRecord { served: None, end: End::Rejected(Rejection::NoBackend), ..record() };
        assert_eq!(
            tcplog(&refused, now),
            "192.0.2.7:50123 [23/Dec/2026:04:05:05.000] web web/<NOSRV> -1/-1/1500 212 SC 5/4/4/3/1 0/0"
        );
    }

    #[test]
    fn a_line_has_named_fields() {
        let mut service = (*record().service).clone();
        service.log = ConnectionLog::Connections;
        let record = ConnectionRecord { service: Arc::new(service), ..record() };
        let line = line(&record).line(false);
        let (_, fields) = line.split_once(" INFO ").expect("a level");
        assert_eq!(
            fields,
            "connection service=\"web\" client=\"192.0.2.7:50123\" backend=\"web1\" address=\"10.0.0.3:80\" \
             wait_ms=2.0 connect_ms=1.0 duration_ms=1500.0 received_bytes=70 sent_bytes=212 retries=1 end=\"closed\""
        );
    }

    #[test]
    fn records_that_do_not_fit_are_counted_and_never_block() {
        let (sender, records) = mpsc::sync_channel(1);
        let log = ConnectionWriter { records: Some(sender), missing: Arc::default(), thread: None };
        for _ in 0..3 {
            log.add(Box::new(record()));
        }
        assert_eq!((log.missing.load(Ordering::Relaxed), records.try_iter().count()), (2, 1));
    }
}
