//! Traces of failovers for an OpenTelemetry collector. Each failover is one trace, with spans from
//! several nodes:
//!
//! ```text
//!   failover            new holder: from the old holder's last message to the first announcement
//!   ├─ detect           … until the suspicion, or the arrival of the resignation
//!   ├─ elect            … until the decision
//!   ├─ assign           … until the kernel has the address
//!   ├─ announce         … until the first announcement
//!   ├─ first_connection new holder: until a client has connected
//!   ├─ release          old holder, if it is alive: from the decision until the address is removed
//!   └─ observe          every other node: from the old holder's last message to the new holder's first one
//! ```
//!
//! All nodes derive the same ids ([`FailoverTrace`]), so they need no message for that. Durations
//! are measured with the monotonic clock. The start of a span is a time of the wall clock, which
//! can differ between nodes.
//!
//! Spans of `tracing` go to the same collector: an operator's change, a stop. Tracing is off unless
//! `OTEL_EXPORTER_OTLP_ENDPOINT` or `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` is set. The exporter has a
//! bounded queue and a thread of its own, so that a slow collector never blocks the daemon.

mod export;

use std::cell::Cell;
use std::time::{Duration, SystemTime};

use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanId, SpanKind, TraceContextExt, TraceFlags, TraceId,
    TraceState, Tracer, TracerProvider,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{IdGenerator, RandomIdGenerator, SdkTracer, SdkTracerProvider};
use tracing::Subscriber;
use tracing_opentelemetry::OpenTelemetryLayer;
use tracing_subscriber::registry::LookupSpan;

use self::export::{BlockingClient, CountingExporter, SpanCounters};
use super::event::milliseconds;
use super::process::{VERSION, variable};
use super::trace_id::FailoverTrace;
use chinthe_config::Failure;
use chinthe_core::Transition;

/// The environment variables with the collector's URL. Either one turns tracing on.
const ENDPOINTS: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
    "OTEL_EXPORTER_OTLP_ENDPOINT",
];
/// The environment variable that turns tracing off if it is `true`.
const DISABLED: &str = "OTEL_SDK_DISABLED";
/// The service's name, unless `OTEL_SERVICE_NAME` or `OTEL_RESOURCE_ATTRIBUTES` sets another one.
const SERVICE: &str = "chinthe";
/// How long a stopping daemon waits for its last spans to be delivered. By then it holds no VIP, so
/// no client waits.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the spans of this node to a collector.
#[derive(Debug, Clone)]
pub struct Tracing {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    counters: SpanCounters,
    cluster: String,
    node: String,
}

/// The takeover to which a span belongs.
#[derive(Debug, Clone, Copy)]
pub struct Takeover<'a> {
    /// When the cluster's first node started, in milliseconds since the epoch; see
    /// [`FailoverTrace::of`].
    pub cluster_started: u64,
    /// The VIP's name.
    pub vip: &'a str,
    /// The term of the new holder.
    pub term: u32,
    /// The old holder, if it is known.
    pub from: Option<&'a str>,
    /// The new holder, if it is known.
    pub to: Option<&'a str>,
}

impl Tracing {
    /// Reads the environment variables. `None` if they do not turn tracing on. `cluster` and `node`
    /// are the names of this node's cluster and of this node.
    pub fn from_environment(cluster: &str, node: &str) -> Result<Option<Self>, Failure> {
        let Some((name, endpoint)) = ENDPOINTS
            .into_iter()
            .find_map(|name| Some((name, variable(name)?)))
        else {
            return Ok(None);
        };
        if variable(DISABLED).is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Ok(None);
        }
        if endpoint.trim_start().starts_with("https:") {
            let message = format!("`{name}`: `https://` is not supported, use `http://`");
            return Err(Failure::new(
                message,
                "run a collector on this host that forwards the traces",
            ));
        }
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(BlockingClient::default())
            .build();
        let hint = "use an `OTEL_EXPORTER_OTLP_ENDPOINT` like `http://127.0.0.1:4318`, or unset it for no traces";
        let exporter = exporter
            .map_err(|error| Failure::new(format!("can't set up tracing: {error}"), hint))?;
        let counters = SpanCounters::default();
        let provider = SdkTracerProvider::builder()
            .with_span_processor(counters.clone())
            .with_batch_exporter(CountingExporter {
                exporter,
                counters: counters.clone(),
            });
        let has_name = variable("OTEL_SERVICE_NAME").is_some()
            || variable("OTEL_RESOURCE_ATTRIBUTES")
                .is_some_and(|all| all.contains("service.name="));
        let resource = Resource::builder().with_attributes([
            KeyValue::new("service.namespace", cluster.to_owned()),
            KeyValue::new("service.instance.id", node.to_owned()),
            KeyValue::new("service.version", VERSION),
        ]);
        let resource = if has_name {
            resource
        } else {
            resource.with_service_name(SERVICE)
        };
        let provider = provider
            .with_resource(resource.build())
            .with_id_generator(Ids)
            .build();
        Ok(Some(Self {
            counters,
            ..Self::new(provider, cluster, node)
        }))
    }

    pub(super) fn new(provider: SdkTracerProvider, cluster: &str, node: &str) -> Self {
        let tracer = provider.tracer(SERVICE);
        let cluster = cluster.to_owned();
        let node = node.to_owned();
        Self {
            provider,
            tracer,
            counters: SpanCounters::default(),
            cluster,
            node,
        }
    }

    /// How many spans have ended, and how many of them a collector has accepted.
    pub fn counts(&self) -> [u64; 2] {
        self.counters.get()
    }

    /// Sends the spans of `tracing` to the same collector.
    pub(super) fn layer<S>(&self) -> OpenTelemetryLayer<S, SdkTracer>
    where
        S: Subscriber + for<'a> LookupSpan<'a>,
    {
        tracing_opentelemetry::layer()
            .with_tracer(self.tracer.clone())
            .with_location(false)
            .with_threads(false)
            .with_tracked_inactivity(false)
    }

    /// Sends the root span of a failover and its phases, right after this node has announced a VIP
    /// that it took over. `announce` is the time from the kernel's acknowledgement of the address
    /// to the announcement.
    pub fn failover(&self, takeover: &Takeover<'_>, transition: &Transition, announce: Duration) {
        let Some(phases) = transition.phases else {
            return;
        };
        let trace = FailoverTrace::of(
            &self.cluster,
            takeover.cluster_started,
            takeover.vip,
            takeover.term,
        );
        let end = SystemTime::now();
        let total = phases.detect + phases.elect + phases.assign + announce;
        let attributes = [
            KeyValue::new("chinthe.cause", transition.cause.as_str()),
            KeyValue::new("chinthe.priority", i64::from(transition.priority)),
        ];
        ROOT.set(Some(trace));
        self.span(
            "failover",
            takeover,
            &Context::new(),
            (end, total),
            &attributes,
        );
        ROOT.set(None);
        let mut start = end - total;
        for (name, duration) in [
            ("detect", phases.detect),
            ("elect", phases.elect),
            ("assign", phases.assign),
            ("announce", announce),
        ] {
            self.span(
                name,
                takeover,
                &parent(trace),
                (start + duration, duration),
                &[],
            );
            start += duration;
        }
    }

    /// Sends the span for the first client of this new holder, which has just connected, `duration`
    /// after the announcement.
    pub fn first_connection(&self, takeover: &Takeover<'_>, duration: Duration) {
        self.child("first_connection", takeover, duration, &[]);
    }

    /// Sends the span for this node's release of the VIP, which has just ended, `duration` after
    /// its decision.
    pub fn release(&self, takeover: &Takeover<'_>, transition: &Transition, duration: Duration) {
        let cause = KeyValue::new("chinthe.cause", transition.cause.as_str());
        self.child("release", takeover, duration, &[cause]);
    }

    /// Sends the span for this node's notice that another node took the VIP over, `duration` after
    /// the old holder's last message.
    pub fn observe(&self, takeover: &Takeover<'_>, duration: Duration) {
        self.child("observe", takeover, duration, &[]);
    }

    /// Delivers the waiting spans, for two seconds at most. Must be called after this node has
    /// released all VIPs.
    pub fn finish(self) {
        // The shutdown fails if the collector does not answer in time. The remaining spans are lost
        // then.
        let _ = self.provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT);
    }

    /// Adds a span that has just ended to the takeover's trace.
    fn child(
        &self,
        name: &'static str,
        takeover: &Takeover<'_>,
        duration: Duration,
        attributes: &[KeyValue],
    ) {
        let trace = FailoverTrace::of(
            &self.cluster,
            takeover.cluster_started,
            takeover.vip,
            takeover.term,
        );
        self.span(
            name,
            takeover,
            &parent(trace),
            (SystemTime::now(), duration),
            attributes,
        );
    }

    fn span(
        &self,
        name: &'static str,
        takeover: &Takeover<'_>,
        parent: &Context,
        (end, duration): (SystemTime, Duration),
        attributes: &[KeyValue],
    ) {
        let holder = |key: &'static str, holder: Option<&str>| {
            holder.map(|holder| KeyValue::new(key, holder.to_owned()))
        };
        let attributes = [
            KeyValue::new("chinthe.cluster", self.cluster.clone()),
            KeyValue::new("chinthe.node", self.node.clone()),
            KeyValue::new("chinthe.vip", takeover.vip.to_owned()),
            KeyValue::new("chinthe.term", i64::from(takeover.term)),
            KeyValue::new("chinthe.duration_ms", milliseconds(duration)),
        ]
        .into_iter()
        .chain(holder("chinthe.from", takeover.from))
        .chain(holder("chinthe.to", takeover.to))
        .chain(attributes.iter().cloned());
        let builder = SpanBuilder::from_name(name)
            .with_kind(SpanKind::Internal)
            .with_start_time(end - duration)
            .with_attributes(attributes);
        self.tracer
            .build_with_context(builder, parent)
            .end_with_timestamp(end);
    }
}

/// The context that makes a span a child of the failover's root span, which another node may have
/// sent.
fn parent(trace: FailoverTrace) -> Context {
    Context::new().with_remote_span_context(SpanContext::new(
        trace.trace,
        trace.root,
        TraceFlags::SAMPLED,
        true,
        TraceState::default(),
    ))
}

/// Generates random ids, except for the root span of a failover, whose ids are derived.
#[derive(Debug)]
struct Ids;

thread_local! {
    /// The ids of the root span that this thread creates now. OpenTelemetry has no parameter for
    /// them.
    static ROOT: Cell<Option<FailoverTrace>> = const { Cell::new(None) };
}

impl IdGenerator for Ids {
    fn new_trace_id(&self) -> TraceId {
        ROOT.get().map_or_else(
            || RandomIdGenerator::default().new_trace_id(),
            |root| root.trace,
        )
    }

    fn new_span_id(&self) -> SpanId {
        ROOT.get().map_or_else(
            || RandomIdGenerator::default().new_span_id(),
            |root| root.root,
        )
    }
}

#[cfg(test)]
pub(crate) mod tests;
