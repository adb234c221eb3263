//! The export of spans by HTTP, with counters.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use opentelemetry::Context;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{Span, SpanData, SpanExporter, SpanProcessor};
use ureq::Agent;

/// The limit for one request. `OTEL_EXPORTER_OTLP_TIMEOUT` can set a shorter one.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The limit for a collector's response, which usually has a few bytes.
const RESPONSE_BYTES: u64 = 64 << 10;

/// An HTTP client that blocks. Only the exporter's own thread uses it.
#[derive(Debug)]
pub(super) struct BlockingClient {
    agent: Agent,
    /// The last request failed. Only the first failure in a row is logged.
    is_failing: AtomicBool,
}

impl Default for BlockingClient {
    fn default() -> Self {
        let config = Agent::config_builder()
            .timeout_global(Some(TIMEOUT))
            .http_status_as_error(false)
            .build();
        Self {
            agent: Agent::new_with_config(config),
            is_failing: AtomicBool::new(false),
        }
    }
}

#[async_trait]
impl HttpClient for BlockingClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let collector = request.uri().to_string();
        let result = self.send(request);
        let problem = match &result {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!("the response is {}", response.status())),
            Err(error) => Some(error.to_string()),
        };
        let was_failing = self.is_failing.swap(problem.is_some(), Ordering::Relaxed);
        match problem {
            Some(problem) if !was_failing => {
                tracing::warn!(
                    collector,
                    problem,
                    "can't export traces; they are lost until this works again"
                );
            }
            None if was_failing => tracing::info!(collector, "traces are exported again"),
            Some(_) | None => {}
        }
        result
    }
}

impl BlockingClient {
    fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let request = request.map(|bytes| bytes.to_vec());
        let (head, mut body) = self.agent.run(request)?.into_parts();
        let body = body.with_config().limit(RESPONSE_BYTES).read_to_vec()?;
        Ok(Response::from_parts(head, Bytes::from(body)))
    }
}

/// Counters of spans since the start. As a [`SpanProcessor`] it counts the spans that end.
#[derive(Debug, Clone, Default)]
pub(super) struct SpanCounters {
    ended: Arc<AtomicU64>,
    delivered: Arc<AtomicU64>,
}

impl SpanCounters {
    /// Ended spans, and those of them that a collector has accepted.
    pub(super) fn get(&self) -> [u64; 2] {
        [&self.ended, &self.delivered].map(|counter| counter.load(Ordering::Relaxed))
    }
}

impl SpanProcessor for SpanCounters {
    fn on_start(&self, _span: &mut Span, _context: &Context) {}

    fn on_end(&self, _span: SpanData) {
        self.ended.fetch_add(1, Ordering::Relaxed);
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _timeout: Duration) -> OTelSdkResult {
        Ok(())
    }
}

/// An exporter that counts the delivered spans.
#[derive(Debug)]
pub(super) struct CountingExporter<E> {
    pub(super) exporter: E,
    pub(super) counters: SpanCounters,
}

impl<E: SpanExporter> SpanExporter for CountingExporter<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len() as u64;
        self.exporter.export(batch).await?;
        self.counters.delivered.fetch_add(spans, Ordering::Relaxed);
        Ok(())
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.exporter.force_flush()
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
