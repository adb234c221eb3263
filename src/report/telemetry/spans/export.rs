//! The export of spans by HTTP, with counters.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper::header;
use hyper_util::rt::TokioIo;
use opentelemetry::Context;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{Span, SpanData, SpanExporter, SpanProcessor};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The timeout for one request to the collector. `OTEL_EXPORTER_OTLP_TIMEOUT` can set a shorter
/// one.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes that are read of a collector's response, which usually has only a few.
const RESPONSE_BYTES: usize = 64 << 10;

/// An HTTP client that blocks. Only the exporter's own thread uses it.
#[derive(Debug, Default)]
pub(super) struct BlockingClient {
    /// The last request failed. Only the first failure in a row is logged.
    is_failing: AtomicBool,
}

#[async_trait]
impl HttpClient for BlockingClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let collector = request.uri().to_string();
        let result = send(request);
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

/// Sends one request to the collector, and blocks until the response. Each request has its own
/// connection, because traces are rare.
fn send(request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
    crate::runtime::block_on(async { timeout(TIMEOUT, exchange(request)).await })??
}

async fn exchange(request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
    let (mut head, body) = request.into_parts();
    let host = head.uri.host().ok_or("the endpoint has no host")?;
    let authority = format!("{host}:{}", head.uri.port_u16().unwrap_or(80));
    let stream = TcpStream::connect(&authority).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Hyper's connection has to be polled to transfer the data. Its errors also show in the
    // response.
    tokio::spawn(connection);
    head.headers
        .entry(header::HOST)
        .or_insert(authority.parse()?);
    // Send only the path: only a request to a proxy names the host in its first line (RFC 9112
    // section 3.2).
    head.uri = head
        .uri
        .path_and_query()
        .cloned()
        .map(Into::into)
        .unwrap_or_default();
    let request = Request::from_parts(head, Full::new(body));
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES).collect().await?;
    Ok(Response::from_parts(head, body.to_bytes()))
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
