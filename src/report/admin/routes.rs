//! Which endpoint answers which path and method.

use std::error::Error;

use hyper::body::Body;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, StatusCode};

use super::access::Transport;
use super::context::{Client, Context};
use super::http::{Reply, closing, problem};
use super::{adopt_api, events_api, forecast_api, monitoring_api, overrides_api, page, reload_api};
use chinthe_config::Access;

const ADOPT: &str = "/api/v1/adopt";
const EVENTS: &str = "/api/v1/events";
const OVERRIDES: &str = "/api/v1/administration";
const RELOAD: &str = "/api/v1/reload";
pub(super) const UPGRADE: &str = "/api/v1/upgrade";
const FORECAST: &str = "/api/v1/forecast";

/// All paths, for the request counts.
pub(super) const PATHS: [&str; 16] = [
    "/",
    page::STYLE,
    page::SCRIPT,
    page::ICON,
    "/livez",
    "/readyz",
    "/active",
    "/metrics",
    "/api/v1/status",
    "/api/v1/prometheus/targets",
    ADOPT,
    EVENTS,
    OVERRIDES,
    RELOAD,
    UPGRADE,
    FORECAST,
];

/// The paths for monitoring systems and load balancers. These may use any name for this node.
const MONITORING: [&str; 5] = ["/livez", "/readyz", "/active", "/metrics", "/api/v1/prometheus/targets"];

/// Answers one request, and counts it.
pub(super) async fn answer<B>(request: Request<B>, client: &Client, context: &Context) -> Reply
where
    B: Body,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let path = PATHS.into_iter().find(|path| *path == request.uri().path());
    let is_monitoring = path.is_some_and(|path| MONITORING.contains(&path));
    let needed = match *request.method() {
        Method::GET | Method::HEAD if is_monitoring => Access::Metrics,
        Method::GET | Method::HEAD => Access::Read,
        _ => Access::Write,
    };
    let refusal = match client.transport {
        _ if client.access < needed => Some(closing(problem(
            StatusCode::FORBIDDEN,
            "`admin.node_access` doesn't allow this request on this port",
        ))),
        Transport::Tcp(_) if !is_monitoring => context.names.refuse(&request),
        // With TLS the browser compares the name with the certificate.
        Transport::Tcp(_) | Transport::Tls(_) | Transport::Socket(_) => None,
    };
    let mut reply = match refusal {
        Some(refusal) => refusal,
        None => answer_path(path, request, client, context).await,
    };
    context.requests.count(path, reply.status());
    let headers = reply.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    reply
}

async fn answer_path<B>(
    path: Option<&'static str>,
    request: Request<B>,
    client: &Client,
    context: &Context,
) -> Reply
where
    B: Body,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    match (request.method(), path) {
        (&Method::POST, Some(ADOPT)) => adopt_api::adopt(request, client.transport, context).await,
        (_, Some(ADOPT)) => method_not_allowed(ADOPT),
        (&Method::POST, Some(OVERRIDES)) => overrides_api::set(request, client.transport, context).await,
        (&Method::POST, Some(RELOAD | UPGRADE)) => {
            reload_api::reload(request, client.transport, context).await
        }
        (&Method::GET | &Method::HEAD, Some(FORECAST)) => {
            forecast_api::forecast(request.uri().query().unwrap_or_default(), context).await
        }
        (&Method::GET | &Method::HEAD, Some(path)) if path != RELOAD && path != UPGRADE => {
            read(path, &request, client, context)
        }
        (_, Some(path)) => method_not_allowed(path),
        (_, None) => not_found(),
    }
}

fn read<B: Body>(path: &str, request: &Request<B>, client: &Client, context: &Context) -> Reply {
    if !request.body().is_end_stream() {
        return closing(problem(StatusCode::BAD_REQUEST, "a request to read takes no body"));
    }
    let query = request.uri().query().unwrap_or_default();
    match path {
        "/" => page::page(context, client.access == Access::Write),
        page::STYLE => page::style(),
        page::SCRIPT => page::script(),
        page::ICON => page::icon(),
        "/livez" => monitoring_api::livez(context),
        "/readyz" => monitoring_api::readyz(query, context),
        "/active" => monitoring_api::active(query, context),
        "/metrics" => monitoring_api::metrics(request.headers(), context),
        "/api/v1/status" => monitoring_api::status(context),
        "/api/v1/prometheus/targets" => monitoring_api::scrape_targets(context),
        EVENTS if request.method() == Method::GET && events_api::wants_stream(request) => {
            events_api::stream(request, client, context)
        }
        EVENTS => events_api::list(query, context),
        OVERRIDES => overrides_api::list(context),
        _ => not_found(),
    }
}

fn not_found() -> Reply {
    problem(StatusCode::NOT_FOUND, "there is nothing at this path")
}

fn method_not_allowed(path: &str) -> Reply {
    let allowed = match path {
        ADOPT | RELOAD | UPGRADE => "POST",
        OVERRIDES => "GET, HEAD, POST",
        _ => "GET, HEAD",
    };
    let mut reply = problem(StatusCode::METHOD_NOT_ALLOWED, &format!("this path allows only {allowed}"));
    reply.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    reply
}
