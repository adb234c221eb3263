//! Tests of the traces that a collector receives.

use std::sync::mpsc::{self, Receiver, Sender};

use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use tracing_subscriber::layer::SubscriberExt;

use super::*;
use chinthe_core::{Cause, TakeoverPhases, Time, VipId, VipState};

/// Sends the spans to the test.
#[derive(Debug)]
pub(crate) struct ChannelExporter(pub(crate) Sender<SpanData>);

impl SpanExporter for ChannelExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        batch
            .into_iter()
            .try_for_each(|span| self.0.send(span).map_err(|_| OTelSdkError::AlreadyShutdown))
    }
}

fn node(name: &str) -> (Tracing, Receiver<SpanData>) {
    let (sender, spans) = mpsc::channel();
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(ChannelExporter(sender))
        .with_id_generator(Ids);
    (Tracing::new(provider.build(), "myweb", name), spans)
}

fn exported(spans: &Receiver<SpanData>) -> Vec<SpanData> {
    spans.try_iter().collect()
}

fn transition(to: VipState) -> Transition {
    let ms = Duration::from_millis;
    Transition {
        vip: VipId(1),
        from: VipState::Backup,
        to,
        cause: Cause::HolderSilent,
        at: Time::ZERO,
        priority: 102,
        term: 4,
        phases: Some(TakeoverPhases {
            detect: ms(150),
            elect: ms(25),
            assign: ms(2),
        }),
    }
}

const TAKEOVER: Takeover<'static> = Takeover {
    cluster_started: 0,
    vip: "vi_1",
    term: 4,
    from: Some("ha1"),
    to: Some("ha2"),
};

#[test]
fn the_spans_of_all_nodes_are_one_trace_with_one_root() {
    let (new, at_new) = node("ha2");
    let (old, at_old) = node("ha1");
    let (other, at_other) = node("ha3");
    new.failover(
        &TAKEOVER,
        &transition(VipState::Active),
        Duration::from_millis(1),
    );
    new.first_connection(&TAKEOVER, Duration::from_millis(3));
    old.release(
        &TAKEOVER,
        &transition(VipState::Backup),
        Duration::from_millis(1),
    );
    other.observe(&TAKEOVER, Duration::from_millis(180));

    let trace = FailoverTrace::of("myweb", 0, "vi_1", 4);
    let all: Vec<SpanData> = [at_new, at_old, at_other]
        .iter()
        .flat_map(exported)
        .collect();
    let (roots, children): (Vec<_>, Vec<_>) = all
        .iter()
        .partition(|span| span.parent_span_id == SpanId::INVALID);
    let [root] = &roots[..] else {
        panic!("{roots:#?}")
    };
    assert_eq!(
        (root.name.as_ref(), root.span_context.span_id().to_bytes()),
        ("failover", trace.root.to_bytes())
    );
    for span in &all {
        assert_eq!(
            span.span_context.trace_id().to_bytes(),
            trace.trace.to_bytes(),
            "{}",
            span.name
        );
    }
    for span in &children {
        assert_eq!(
            span.parent_span_id.to_bytes(),
            trace.root.to_bytes(),
            "{}",
            span.name
        );
        assert_ne!(
            span.span_context.span_id().to_bytes(),
            trace.root.to_bytes(),
            "{}",
            span.name
        );
    }
    let mut names: Vec<&str> = children.iter().map(|span| span.name.as_ref()).collect();
    names.sort_unstable();
    assert_eq!(
        names,
        [
            "announce",
            "assign",
            "detect",
            "elect",
            "first_connection",
            "observe",
            "release"
        ]
    );
}

#[test]
fn the_phases_follow_each_other_without_a_gap() {
    let (new, exporter) = node("ha2");
    new.failover(
        &TAKEOVER,
        &transition(VipState::Active),
        Duration::from_millis(1),
    );
    let spans = exported(&exporter);
    let named = |name: &str| {
        spans
            .iter()
            .find(|span| span.name == name)
            .expect("the span exists")
    };
    let lasted = |name: &str| {
        let span = named(name);
        span.end_time
            .duration_since(span.start_time)
            .expect("it ends after its start")
            .as_millis()
    };
    assert_eq!(
        ["detect", "elect", "assign", "announce", "failover"].map(lasted),
        [150, 25, 2, 1, 178]
    );
    for (first, then) in [
        ("detect", "elect"),
        ("elect", "assign"),
        ("assign", "announce"),
    ] {
        assert_eq!(
            named(first).end_time,
            named(then).start_time,
            "{first} and {then}"
        );
    }
    assert_eq!(named("failover").start_time, named("detect").start_time);
    assert_eq!(named("failover").end_time, named("announce").end_time);
}

#[test]
fn spans_of_the_tracing_crate_are_exported() {
    let (tracing, exporter) = node("ha2");
    let subscriber = tracing_subscriber::Registry::default().with(tracing.layer());
    tracing::subscriber::with_default(subscriber, || {
        let outer = tracing::info_span!("admin.change", code = tracing::field::Empty);
        tracing::info_span!(parent: &outer, "driver.said").in_scope(|| {});
        outer.record("code", 200);
    });
    let spans = exported(&exporter);
    let [inner, outer] = &spans[..] else {
        panic!("{spans:#?}")
    };
    assert_eq!(
        (inner.name.as_ref(), outer.name.as_ref()),
        ("driver.said", "admin.change")
    );
    assert_eq!(inner.parent_span_id, outer.span_context.span_id());
    assert!(
        outer
            .attributes
            .iter()
            .any(|attribute| attribute.key.as_str() == "code"),
        "{outer:#?}"
    );
}

/// Ends one span, and lets `exporter` export it.
fn export_one(exporter: impl SpanExporter + 'static) -> Tracing {
    let counters = SpanCounters::default();
    let provider = SdkTracerProvider::builder()
        .with_span_processor(counters.clone())
        .with_simple_exporter(CountingExporter {
            exporter,
            counters: counters.clone(),
        })
        .build();
    let tracing = Tracing {
        counters,
        ..Tracing::new(provider, "myweb", "ha2")
    };
    tracing.observe(&TAKEOVER, Duration::ZERO);
    tracing
}

/// A collector that accepts no spans.
#[derive(Debug)]
struct FullCollector;

impl SpanExporter for FullCollector {
    async fn export(&self, _batch: Vec<SpanData>) -> OTelSdkResult {
        Err(OTelSdkError::InternalFailure("it is full".into()))
    }
}

#[test]
fn delivered_spans_are_counted_apart_from_ended_ones() {
    let (sender, _spans) = mpsc::channel();
    assert_eq!(export_one(ChannelExporter(sender)).counts(), [1, 1]);
    assert_eq!(export_one(FullCollector).counts(), [1, 0]);
}

#[test]
fn each_term_has_its_own_trace() {
    let (new, exporter) = node("ha2");
    new.observe(&TAKEOVER, Duration::ZERO);
    new.observe(
        &Takeover {
            term: 5,
            ..TAKEOVER
        },
        Duration::ZERO,
    );
    let traces: Vec<_> = exported(&exporter)
        .iter()
        .map(|span| span.span_context.trace_id())
        .collect();
    assert_ne!(traces[0], traces[1]);
}
