//! The log and the event stream.
//!
//! ```text
//!   tracing::event! ──> LogLayer ──┬─ lines ──> thread `log` ──> standard error or the journal
//!                                  └─ events ─> timeline
//! ```
//!
//! Both queues are bounded. What does not fit is dropped and counted, so that a blocked reader
//! never blocks the daemon.

mod event_queue;
mod queue;

use std::io::{self, IsTerminal};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use opentelemetry_sdk::trace::SdkTracer;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Metadata, Subscriber};
use tracing_opentelemetry::OpenTelemetryLayer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Context, Layer, Layered, SubscriberExt};
use tracing_subscriber::{EnvFilter, Registry, reload};

use self::event_queue::{EventSender, event_queue};
use self::queue::{Flush, Queue};
use super::event::EVENTS;
use super::journal::{self, Journal};
use super::process::variable;
use super::record::Record;
use super::spans::Tracing;
use chinthe_config::Failure;

pub use self::event_queue::Events;

/// The environment variable with the log levels, also by module: `debug` or
/// `info,chinthe::peers=trace`.
const FILTER_VARIABLE: &str = "CHINTHE_LOG";
/// The environment variable with the log's format. It applies if the command line names none.
const FORMAT_VARIABLE: &str = "CHINTHE_LOG_FORMAT";

/// The format of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "lowercase", parse_err_ty = Failure, parse_err_fn = unknown_format)]
pub enum Format {
    /// The format in `CHINTHE_LOG_FORMAT`, else text.
    #[default]
    Auto,
    /// Lines of text, in colour on a terminal unless `NO_COLOR` is set.
    Text,
    /// One JSON object per line.
    Json,
    /// Entries of systemd's journal.
    Journald,
}

fn unknown_format(name: &str) -> Failure {
    Failure::new(
        format!("`{name}` is not a log format"),
        "use `auto`, `text`, `json` or `journald`",
    )
}

/// The log of this process. Dropping it writes the waiting lines, for about a second at most.
#[must_use = "the log ends when it is dropped"]
pub struct Log {
    /// Writes to the log directly, regardless of the levels in `CHINTHE_LOG`.
    pub lines: LineWriter,
    /// Counters of dropped lines and events.
    pub dropped: Dropped,
    spans: reload::Handle<SpanLayer, LogSubscriber>,
    _flush: Flush,
}

type LogSubscriber = Layered<LogLayer, Registry>;

/// Sends spans to a collector. `None` until [`Log::export_spans`], because the log starts before
/// the configuration is read, and the collector needs the node's name from there.
type SpanLayer = Option<OpenTelemetryLayer<LogSubscriber, SdkTracer>>;

impl Log {
    /// Sends spans that begin from now on to the collector.
    pub fn export_spans(&self, tracing: &Tracing) {
        if let Err(error) = self.spans.modify(|spans| *spans = Some(tracing.layer())) {
            tracing::warn!(%error, "only failovers are traced");
        }
    }
}

/// Counts the log lines and events that were dropped since the start because their reader was too
/// slow.
#[derive(Debug, Clone)]
pub struct Dropped {
    lines: Queue,
    events: Arc<AtomicU64>,
}

impl Dropped {
    /// The number of dropped log lines.
    pub fn lines(&self) -> u64 {
        self.lines.dropped()
    }

    /// The number of events that are missing in the event stream. The log may still have them.
    pub fn events(&self) -> u64 {
        self.events.load(Ordering::Relaxed)
    }
}

/// Starts the log and the event stream of this process. The level is `INFO` where `CHINTHE_LOG`
/// sets no other one.
pub fn start(format: Format) -> Result<(Log, Events), Failure> {
    let format = match (format, variable(FORMAT_VARIABLE)) {
        (Format::Auto, Some(name)) => name.parse().map_err(|failure: Failure| Failure {
            message: format!("`{FORMAT_VARIABLE}`: {failure}"),
            ..failure
        })?,
        (Format::Auto | Format::Text | Format::Json | Format::Journald, _) => format,
    };
    let filter = EnvFilter::builder()
        .with_default_directive(LevelFilter::INFO.into())
        .parse(with_crate_names(
            &variable(FILTER_VARIABLE).unwrap_or_default(),
        ))
        .map_err(|error| {
            let hint = "for example `CHINTHE_LOG=debug` or `CHINTHE_LOG=info,chinthe::peers=trace`";
            Failure::new(format!("`{FILTER_VARIABLE}` is invalid: {error}"), hint)
        })?;
    let colour = io::stderr().is_terminal() && variable("NO_COLOR").is_none();
    let started = match format {
        Format::Journald => {
            Queue::start(Journal::open(Path::new(journal::SOCKET)).map_err(|error| {
                Failure::new(
                    format!(
                        "can't connect to the journal at `{}`: {error}",
                        journal::SOCKET
                    ),
                    "check that systemd runs here; `text` and `json` write to standard error",
                )
            })?)
        }
        Format::Auto | Format::Text | Format::Json => Queue::start(io::stderr()),
    };
    let (lines, flush) = started.map_err(|error| {
        let hint = "this host may have no free memory, or a limit on the number of threads";
        Failure::new(format!("can't start the log's thread: {error}"), hint)
    })?;
    let lines = LineWriter {
        format,
        colour,
        lines,
    };
    let (layer, events) = LogLayer::new(filter, lines.clone());
    let dropped = layer.dropped.clone();
    let (subscriber, spans) = subscriber(layer);
    tracing::subscriber::set_global_default(subscriber).map_err(|_| {
        Failure::new(
            "the log was started twice",
            "this is an error in chinthe, please report it",
        )
    })?;
    Ok((
        Log {
            lines,
            dropped,
            spans,
            _flush: flush,
        },
        events,
    ))
}

/// Builds the `tracing` subscriber: the log, and a layer for the trace collector, which the handle
/// can fill in later.
fn subscriber(
    layer: LogLayer,
) -> (
    impl Subscriber + Send + Sync,
    reload::Handle<SpanLayer, LogSubscriber>,
) {
    let (spans, handle) = reload::Layer::new(None);
    // Export only this program's spans. The exporter's own HTTP client could otherwise produce
    // spans for each export.
    let spans = spans.with_filter(filter_fn(is_own));
    (Registry::default().with(layer).with(spans), handle)
}

/// Whether a span or an event is from this program, not from a library.
fn is_own(metadata: &Metadata<'_>) -> bool {
    metadata.target().starts_with("chinthe")
}

/// Replaces the documented names of parts in a log filter, such as `chinthe::peers`, with the paths
/// of their Rust modules.
fn with_crate_names(filter: &str) -> String {
    let paths = [
        "chinthe_health",
        "chinthe_daemon",
        "chinthe_peers",
        "chinthe_privileged::launcher",
        "chinthe_proxy",
        "chinthe_report::admin",
        "chinthe_report::telemetry",
    ];
    paths.iter().fold(filter.to_owned(), |filter, path| {
        let part = path.rsplit(['_', ':']).next().unwrap_or(path);
        filter.replace(&format!("chinthe::{part}"), path)
    })
}

/// Writes records to the log, in its format.
#[derive(Debug, Clone)]
pub struct LineWriter {
    pub(super) format: Format,
    colour: bool,
    lines: Queue,
}

impl LineWriter {
    /// Queues a record for the log. Never blocks: if the queue is full, the line is dropped and
    /// counted.
    pub fn write(&self, record: &Record) {
        self.lines.push(self.render(record));
    }

    /// Like [`write`](Self::write), for a line that must not displace events.
    pub(super) fn write_frequent(&self, record: &Record) {
        self.lines.push_frequent(self.render(record));
    }

    pub(super) fn count_dropped(&self, lines: u64) {
        self.lines.count_dropped(lines);
    }

    fn render(&self, record: &Record) -> Vec<u8> {
        match self.format {
            Format::Journald => journal::entry(record),
            Format::Json => (chinthe_config::printable(&record.json()) + "\n").into_bytes(),
            Format::Auto | Format::Text => (record.line(self.colour) + "\n").into_bytes(),
        }
    }
}

/// Converts `tracing` events to records for the log and the event stream.
struct LogLayer {
    /// The filter of `CHINTHE_LOG`. It applies to the log only: the event stream gets all events.
    filter: EnvFilter,
    lines: LineWriter,
    events: EventSender,
    dropped: Dropped,
}

impl LogLayer {
    fn new(filter: EnvFilter, lines: LineWriter) -> (Self, Events) {
        let (events, receiver) = event_queue();
        let dropped = Dropped {
            lines: lines.lines.clone(),
            events: Arc::clone(&events.dropped),
        };
        (
            Self {
                filter,
                lines,
                events,
                dropped,
            },
            receiver,
        )
    }
}

impl<S: Subscriber> Layer<S> for LogLayer {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_always_enabled(metadata) {
            Interest::always()
        } else {
            Layer::<S>::register_callsite(&self.filter, metadata)
        }
    }

    fn enabled(&self, metadata: &Metadata<'_>, context: Context<'_, S>) -> bool {
        is_always_enabled(metadata) || self.filter.enabled(metadata, context)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        // The event stream needs `INFO` and above, even if the log's filter is stricter.
        self.filter
            .max_level_hint()
            .map(|level| level.max(LevelFilter::INFO))
    }

    fn on_event(&self, event: &tracing::Event<'_>, context: Context<'_, S>) {
        let mut record = Record::new(event);
        if self.filter.enabled(event.metadata(), context) {
            let brief = record.take_brief();
            self.lines.write(&record);
            record
                .fields
                .extend(brief.map(|brief| (super::event::BRIEF.to_owned(), brief)));
        }
        self.events.send(record);
    }
}

/// Whether a callsite is enabled regardless of the log's filter. The event stream needs all events,
/// and the trace collector needs this program's spans.
fn is_always_enabled(metadata: &Metadata<'_>) -> bool {
    metadata.target() == EVENTS || (metadata.is_span() && is_own(metadata))
}

#[cfg(test)]
mod tests;
