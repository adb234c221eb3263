//! The connection log: one line for each finished connection of services with `log`.
//!
//! The proxy's workers only put a record into a queue. A thread of its own writes the lines.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use jiff::Timestamp;

use chinthe_config::ConnectionLog;
use chinthe_proxy::{CloseReason, ConnectionRecord, Rejection, Served};
use chinthe_report::telemetry::lines::{Field, Lines};
use chinthe_report::telemetry::log::LineWriter;
use chinthe_report::telemetry::milliseconds;
use chinthe_report::telemetry::syslog::Syslog;

/// The number of records in the queue of the connection log, about 2 MB. It bridges a pause of the
/// writer thread at 50,000 connections per second.
const QUEUE: usize = 8192;

/// How long the writer thread of the connection log sleeps after each batch, so that one wake-up
/// serves many records.
const PAUSE: Duration = Duration::from_millis(10);

/// How long a stopping daemon waits for the remaining lines of the connection log to be written.
/// The wait is limited because standard error may be blocked.
const LAST_LINES: Duration = Duration::from_secs(1);

/// The queue of the connection log, and the thread that writes it. Dropping this writes the
/// remaining records.
#[derive(Debug)]
pub(crate) struct ConnectionLogWriter {
    /// The sending end of the queue. `None` only during `drop`, which closes it to end the thread.
    records: Option<SyncSender<Box<ConnectionRecord>>>,
    missing: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

/// Starts the thread that writes the connection log.
pub(crate) fn start_connection_log_thread(
    syslog: Option<SocketAddr>,
    facility: chinthe_config::Facility,
    node: &str,
    lines: LineWriter,
) -> io::Result<ConnectionLogWriter> {
    let lines = Lines::new(
        lines,
        syslog
            .map(|server| Syslog::new(server, facility, node))
            .transpose()?,
    );
    let (sender, records) = mpsc::sync_channel(QUEUE);
    let missing = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&missing);
    let write = move || write_records_until_closed(&records, &counter, lines);
    let thread = thread::Builder::new()
        .name("connections".into())
        .spawn(write)?;
    Ok(ConnectionLogWriter {
        records: Some(sender),
        missing,
        thread: Some(thread),
    })
}

impl ConnectionLogWriter {
    /// Queues the record of a finished connection. Never blocks: if the queue is full, the record
    /// is dropped, and the log says how many are missing.
    pub(crate) fn add(&self, record: Box<ConnectionRecord>) {
        let Some(records) = &self.records else { return };
        if let Err(TrySendError::Full(_)) = records.try_send(record) {
            self.missing.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for ConnectionLogWriter {
    fn drop(&mut self) {
        self.records = None;
        let deadline = Instant::now() + LAST_LINES;
        while self
            .thread
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
            && Instant::now() < deadline
        {
            thread::park_timeout(Duration::from_millis(1));
        }
    }
}

fn write_records_until_closed(
    records: &Receiver<Box<ConnectionRecord>>,
    missing: &AtomicU64,
    mut lines: Lines,
) {
    while let Ok(first) = records.recv() {
        // Cache the backends' names for this batch, so that each one is looked up only once.
        let mut names = BTreeMap::new();
        for record in std::iter::once(first).chain(records.try_iter().take(QUEUE)) {
            let backend = record.served.as_ref().map(|served| {
                names
                    .entry(served.backend)
                    .or_insert_with(|| backend_name(&record, served))
                    .as_str()
            });
            if record.service.log == ConnectionLog::Tcplog {
                lines.add(&format_tcplog_line(&record, backend, Timestamp::now()), &[]);
            } else {
                lines.add("connection", &log_line_fields(&record, backend));
            }
        }
        lines.flush();
        let connections = missing.swap(0, Ordering::Relaxed);
        if connections > 0 {
            lines.count_dropped(connections);
            tracing::warn!(
                connections,
                "connections are missing in the log: they ended faster than it is written"
            );
        }
        thread::park_timeout(PAUSE);
    }
}

fn log_line_fields<'a>(
    record: &'a ConnectionRecord,
    backend: Option<&'a str>,
) -> [(&'static str, Option<Field<'a>>); 13] {
    let time = |duration| Field::Number(milliseconds(duration));
    [
        ("service", Some(Field::Text(&record.service.name))),
        ("client", record.client.map(Field::Address)),
        ("backend", backend.map(Field::Text)),
        (
            "address",
            record.served.map(|served| Field::Address(served.address)),
        ),
        ("wait_ms", waiting_time(record).map(time)),
        (
            "connect_ms",
            record.served.map(|served| time(served.connected_after)),
        ),
        ("duration_ms", Some(time(record.duration))),
        ("received_bytes", Some(Field::Count(record.bytes.received))),
        ("sent_bytes", Some(Field::Count(record.bytes.sent))),
        ("retries", Some(Field::Count(record.retries.into()))),
        ("end", Some(Field::Text(record.end.as_str()))),
        (
            "seen_as",
            record
                .served
                .and_then(|served| served.seen_as)
                .map(Field::Address),
        ),
        (
            "server_name",
            record.server_name.as_deref().map(Field::Text),
        ),
    ]
}

/// How long a client has waited for its backend, or in vain for a place at a full one.
fn waiting_time(record: &ConnectionRecord) -> Option<Duration> {
    let is_turned_away = record.end == CloseReason::Rejected(Rejection::BackendFull);
    let waited = record.served.map(|served| served.waited);
    waited.or(is_turned_away.then_some(record.duration))
}

/// The name of the backend that served a connection. Falls back to its address if a reload has
/// added the backend after the client was accepted.
fn backend_name(record: &ConnectionRecord, served: &Served) -> String {
    let name = record.service.backends.get(&served.backend);
    name.cloned().unwrap_or_else(|| served.address.to_string())
}

/// A line in the format of `HAProxy`'s `option tcplog`. Its timestamp is when the client was
/// accepted, in UTC.
fn format_tcplog_line(record: &ConnectionRecord, backend: Option<&str>, now: Timestamp) -> String {
    let service = &record.service.name;
    let client = record.client.map_or_else(
        || "-:0".to_owned(),
        |client| format!("{}:{}", client.ip(), client.port()),
    );
    let accepted = now
        .checked_sub(record.duration)
        .unwrap_or(now)
        .strftime("%d/%b/%Y:%H:%M:%S%.3f");
    let backend = backend.unwrap_or("<NOSRV>");
    let connected = record.served.map(|served| served.connected_after);
    let [waited, connected] = [waiting_time(record), connected]
        .map(|time| time.map_or(-1, |time| time.as_millis() as i64));
    format!(
        "{client} [{accepted}] {service} {service}/{backend} {waited}/{connected}/{total} {bytes} {end} \
         {node}/{open}/{open}/{at_backend}/{retries} 0/0",
        total = record.duration.as_millis(),
        bytes = record.bytes.sent,
        end = haproxy_termination_state(record),
        node = record.node_connections,
        open = record.service_connections,
        at_backend = record.backend_connections,
        retries = record.retries,
    )
}

/// The two-letter termination state of `HAProxy`'s log for a connection. The first letter is the
/// cause of its end. The second is the phase: for example `C` while connecting to a backend, and
/// `D` during the data transfer.
fn haproxy_termination_state(record: &ConnectionRecord) -> &'static str {
    match record.end {
        CloseReason::Closed => "--",
        CloseReason::ClientReset => "CD",
        CloseReason::BackendReset => "SD",
        CloseReason::ClientTimeout => "cD",
        CloseReason::ServerTimeout => "sD",
        CloseReason::BackendDown => "DD",
        CloseReason::BackendReturned => "UD",
        CloseReason::Evicted => "RD",
        CloseReason::Cut | CloseReason::Blocked | CloseReason::Drained => match record.served {
            Some(_) => "KD",
            None => "KC",
        },
        CloseReason::Rejected(Rejection::ClientGone) => "CC",
        CloseReason::Rejected(Rejection::NoBackend) => "SC",
        CloseReason::Rejected(Rejection::BackendFull) => "sQ",
        CloseReason::Rejected(Rejection::Resources) => "RC",
        CloseReason::Rejected(
            Rejection::SourceLimit
            | Rejection::NotAllowed
            | Rejection::Blocked
            | Rejection::ProxyHeader
            | Rejection::ServerName,
        ) => "PR",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_config as config;
    use chinthe_proxy::Bytes;

    fn record() -> ConnectionRecord {
        let text = "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n\
                    log = 'tcplog'\nbackend = [{ name = 'web1', address = '10.0.0.3:80' }]";
        let (config, _) = config::parse(text, "test").expect("it is valid");
        ConnectionRecord {
            service: Arc::new((&config.services[0]).into()),
            client: Some("192.0.2.7:50123".parse().expect("an address")),
            server_name: Some("shop.example.org".into()),
            served: Some(Served {
                seen_as: "10.0.0.1:43732".parse().ok(),
                backend: chinthe_wire::backend_id("web", "web1"),
                address: "10.0.0.3:80".parse().expect("an address"),
                waited: Duration::from_millis(2),
                connected_after: Duration::from_millis(1),
            }),
            retries: 1,
            bytes: Bytes {
                received: 70,
                sent: 212,
            },
            duration: Duration::from_millis(1500),
            end: CloseReason::Closed,
            backend_connections: 3,
            service_connections: 4,
            node_connections: 5,
        }
    }

    #[test]
    fn a_tcplog_line_has_the_fields_of_haproxy() {
        let now = "2026-12-23T04:05:06.5Z".parse().expect("a time");
        assert_eq!(
            format_tcplog_line(&record(), Some("web1"), now),
            "192.0.2.7:50123 [23/Dec/2026:04:05:05.000] web web/web1 2/1/1500 212 -- 5/4/4/3/1 0/0"
        );
        let refused = ConnectionRecord {
            served: None,
            end: CloseReason::Rejected(Rejection::NoBackend),
            ..record()
        };
        assert_eq!(
            format_tcplog_line(&refused, None, now),
            "192.0.2.7:50123 [23/Dec/2026:04:05:05.000] web web/<NOSRV> -1/-1/1500 212 SC 5/4/4/3/1 0/0"
        );
    }

    #[test]
    fn a_line_has_named_fields() {
        let record = record();
        let backend = backend_name(&record, &record.served.unwrap());
        let fields = log_line_fields(&record, Some(&backend))
            .map(|(name, value)| format!("{name}={}", serde_json::json!(value)));
        assert_eq!(
            format!("connection {}", fields.join(" ")),
            "connection service=\"web\" client=\"192.0.2.7:50123\" backend=\"web1\" address=\"10.0.0.3:80\" \
             wait_ms=2.0 connect_ms=1.0 duration_ms=1500.0 received_bytes=70 sent_bytes=212 retries=1 end=\"closed\" \
             seen_as=\"10.0.0.1:43732\" server_name=\"shop.example.org\""
        );
    }

    #[test]
    fn records_that_do_not_fit_are_counted_and_never_block() {
        let (sender, records) = mpsc::sync_channel(1);
        let log = ConnectionLogWriter {
            records: Some(sender),
            missing: Arc::default(),
            thread: None,
        };
        for _ in 0..3 {
            log.add(Box::new(record()));
        }
        assert_eq!(
            (
                log.missing.load(Ordering::Relaxed),
                records.try_iter().count()
            ),
            (2, 1)
        );
    }

    #[test]
    fn the_line_of_a_client_that_found_the_backends_full_has_its_time_in_the_queue() {
        let record = ConnectionRecord {
            served: None,
            duration: Duration::from_secs(5),
            bytes: Bytes::default(),
            end: CloseReason::Rejected(Rejection::BackendFull),
            ..record()
        };
        let line = format_tcplog_line(&record, None, Timestamp::UNIX_EPOCH);
        assert!(line.contains(" web/<NOSRV> 5000/-1/5000 0 sQ "), "{line}");
    }
}
