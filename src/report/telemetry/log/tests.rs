//! Tests of the log's formats, of the event stream, and of a blocked reader.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use opentelemetry_sdk::trace::SdkTracerProvider;

use super::queue::QUEUE_LINES;
use super::*;
use crate::telemetry::event::{Event, VOCABULARY};
use crate::telemetry::record::Text;
use crate::telemetry::spans::tests::ChannelExporter;
use chinthe_core::{Cause, TakeoverPhases, Time, Transition, VipId, VipState};

/// A writer into memory.
#[derive(Clone, Default)]
struct Memory(Arc<Mutex<Vec<u8>>>);

impl io::Write for Memory {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .lock()
            .expect("no panic while held")
            .extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn lines(format: Format, lines: Queue) -> LineWriter {
    LineWriter {
        format,
        colour: false,
        lines,
    }
}

/// Runs `action`, and returns the log and the events that it has produced.
fn log_of(format: Format, filter: &str, action: impl FnOnce()) -> (String, Vec<Record>) {
    let memory = Memory::default();
    let (writer, guard) = Queue::start(memory.clone()).expect("a thread starts");
    let (layer, mut events) = LogLayer::new(EnvFilter::new(filter), lines(format, writer));
    tracing::subscriber::with_default(Registry::default().with(layer), action);
    drop(guard);
    let bytes = memory.0.lock().expect("no panic while held").clone();
    let events = std::iter::from_fn(|| events.queue.try_recv().ok()).collect();
    (String::from_utf8(bytes).expect("the log is text"), events)
}

fn transition(phases: Option<TakeoverPhases>) -> Transition {
    Transition {
        vip: VipId(1),
        from: VipState::Backup,
        to: VipState::Active,
        cause: Cause::HolderSilent,
        at: Time::ZERO,
        priority: 102,
        term: 4,
        phases,
    }
}

#[test]
fn spans_are_exported_once_a_collector_is_set_whatever_the_log_level_is() {
    let (sender, finished) = std::sync::mpsc::channel();
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(ChannelExporter(sender))
        .build();
    let tracing = Tracing::new(provider, "myweb", "ha1");
    let (writer, _guard) = Queue::start(io::sink()).expect("a thread starts");
    let (layer, _events) = LogLayer::new(EnvFilter::new("error"), lines(Format::Text, writer));
    let (subscriber, spans) = subscriber(layer);
    let make = |name: &'static str| match name {
        "early" => drop(tracing::info_span!("early").entered()),
        "foreign" => drop(tracing::info_span!(target: "hyper::client", "foreign").entered()),
        _ => drop(tracing::info_span!("own").entered()),
    };
    tracing::subscriber::with_default(subscriber, || {
        make("early");
        spans
            .modify(|spans| *spans = Some(tracing.layer()))
            .expect("the subscriber is there");
        make("foreign");
        make("own");
        make("own");
    });
    let names: Vec<_> = finished.try_iter().map(|span| span.name).collect();
    assert_eq!(names, ["own", "own"]);
}

#[test]
fn a_transition_is_one_line_of_json_with_its_fields() {
    let phases = TakeoverPhases {
        detect: Duration::from_millis(150),
        elect: Duration::from_micros(25_500),
        assign: Duration::from_millis(2),
    };
    let (text, events) = log_of(Format::Json, "info", || {
        Event::of_transition("vi_1", &transition(Some(phases))).emit();
        tracing::debug!("below the level");
    });
    assert_eq!(text.lines().count(), 1, "{text}");
    let json: serde_json::Map<String, serde_json::Value> =
        serde_json::from_str(&text).expect("JSON");
    for (field, value) in [
        ("event", "vip.acquired".into()),
        ("level", "INFO".into()),
        ("vip", "vi_1".into()),
        ("from", "backup".into()),
        ("to", "active".into()),
        ("cause", "holder_silent".into()),
        ("priority", 102.into()),
        ("term", 4.into()),
        ("detect_ms", 150.0.into()),
        ("elect_ms", 25.5.into()),
        ("assign_ms", serde_json::Value::from(2.0)),
    ] {
        assert_eq!(json[field], value, "{field} in {text}");
    }
    let timestamp = json["timestamp"].as_str().expect("a timestamp");
    assert!(
        timestamp.ends_with('Z') && timestamp.parse::<jiff::Timestamp>().is_ok(),
        "{timestamp}"
    );
    let [record] = &events[..] else {
        panic!("{events:?}")
    };
    assert_eq!(
        record.document(),
        json,
        "the event stream and the log have the same fields"
    );
}

#[test]
fn a_transition_without_phases_has_no_such_fields() {
    let (text, _) = log_of(Format::Text, "info", || {
        Event::of_transition("vi_1", &transition(None)).emit();
    });
    assert!(
        text.ends_with(
            "INFO This node holds vi_1 (cause: the holder has stopped answering). vip.acquired vip=\"vi_1\" from=\"backup\" to=\"active\" cause=\"holder_silent\" priority=102 term=4\n"
        ),
        "{text}"
    );
}

#[test]
fn the_event_stream_has_events_that_the_log_level_hides() {
    let (text, events) = log_of(Format::Text, "error", || {
        Event::of_transition("vi_1", &transition(None)).emit();
        tracing::warn!("this is no event");
        Event::WorkerStuck {}.emit();
    });
    assert_eq!(text.lines().count(), 1, "{text}");
    assert!(
        text.contains("ERROR A worker of the proxy hangs. worker.stuck"),
        "{text}"
    );
    assert_eq!(events.len(), 2, "{events:?}");
}

#[test]
fn a_blocked_reader_does_not_block_the_log_and_dropped_lines_are_counted() {
    let memory = Memory::default();
    let blocked = Arc::clone(&memory.0);
    let lock = blocked.lock().expect("no panic while held");
    let (writer, guard) = Queue::start(memory).expect("a thread starts");
    let (layer, events) = LogLayer::new(EnvFilter::new("info"), lines(Format::Text, writer));
    let dropped = layer.dropped.clone();
    tracing::subscriber::with_default(Registry::default().with(layer), || {
        // Log a few more lines than the queue holds, because the writer may have taken one out.
        for suppressed in 0..QUEUE_LINES as u64 + 10 {
            Event::ServiceNoBackend {
                service: "myweb",
                suppressed,
            }
            .emit();
        }
    });
    assert!(dropped.lines() >= 9, "{dropped:?}");
    drop(lock);
    drop((guard, events));
    assert!(
        !blocked.lock().expect("no panic while held").is_empty(),
        "the other lines are written"
    );
}

#[test]
fn a_storm_displaces_no_other_event_and_is_reported_when_it_has_ended() {
    let (writer, _flush) = Queue::start(io::sink()).expect("a thread starts");
    let (layer, mut events) = LogLayer::new(EnvFilter::new("off"), lines(Format::Text, writer));
    let down = Event::BackendDown {
        service: "web",
        backend: "web1",
        from: "up",
        reason: None,
    };
    tracing::subscriber::with_default(Registry::default().with(layer), || {
        (0..5000).for_each(|_| down.emit());
        Event::FenceUp {}.emit();
        events.refill();
        down.emit();
        down.emit();
        events.refill();
        events.refill();
    });
    let records = std::iter::from_fn(|| events.queue.try_recv().ok()).collect::<Vec<_>>();
    let after_burst = &records[event_queue::BURST as usize..];
    let names = after_burst.iter().map(Record::name).collect::<Vec<_>>();
    assert_eq!(names, ["fence.up", "backend.down", "events.left_out"]);
    assert_eq!(after_burst[2].fields["count"], 5001 - event_queue::BURST);
}

#[test]
fn an_event_has_the_name_level_and_fields_of_its_description() {
    let (_, events) = log_of(Format::Text, "off", || {
        Event::VipConflict {
            vip: "vi_1",
            source: "arp",
            by: "02:00:00:00:00:01",
            suppressed: 2,
        }
        .emit();
    });
    let [record] = &events[..] else {
        panic!("{events:?}")
    };
    let kind = VOCABULARY
        .iter()
        .find(|kind| kind.name == "vip.conflict")
        .expect("the event exists");
    assert_eq!(
        (&record.text, record.level),
        (&Text::Event(kind.name.into()), kind.level)
    );
    assert_eq!(record.fields.keys().collect::<Vec<_>>(), kind.fields);
}

#[test]
fn every_event_has_a_unique_name_of_noun_and_verb() {
    for (index, kind) in VOCABULARY.iter().enumerate() {
        let parts: Vec<&str> = kind.name.split('.').collect();
        assert!(
            parts.len() == 2 && parts.iter().all(|part| !part.is_empty()),
            "{}",
            kind.name
        );
        assert!(
            VOCABULARY[..index]
                .iter()
                .all(|other| other.name != kind.name),
            "{}",
            kind.name
        );
        for reserved in ["id", "timestamp", "level", "event", "message"] {
            assert!(
                !kind.fields.contains(&reserved),
                "{}: {reserved}",
                kind.name
            );
        }
    }
}

#[test]
fn every_format_is_parsed_from_its_name() {
    assert_eq!("json".parse(), Ok(Format::Json));
    assert_eq!(
        "xml".parse::<Format>().unwrap_err().message,
        "`xml` is not a log format"
    );
    for word in <Format as strum::VariantNames>::VARIANTS {
        assert!(word.parse::<Format>().is_ok(), "{word}");
    }
}

#[test]
fn a_level_for_a_part_of_chinthe_applies_to_its_code() {
    let filter = EnvFilter::new(with_crate_names(
        "error,chinthe::peers=trace,chinthe::telemetry=debug",
    ));
    let subscriber = Registry::default().with(filter);
    tracing::subscriber::with_default(subscriber, || {
        assert!(tracing::enabled!(target: "chinthe_peers::gossip", tracing::Level::TRACE));
        assert!(tracing::enabled!(tracing::Level::DEBUG));
        assert!(!tracing::enabled!(target: "chinthe_daemon", tracing::Level::WARN));
    });
}
