//! Which endpoint answers which path and method.

use std::rc::Rc;

use hyper::body::{Body, Incoming};
use hyper::{Method, Request, StatusCode, header};
use tracing::Instrument;
use tracing::field::Empty;

use super::access::{Action, Transport, Visitor};
use super::context::{Client, Context};
use super::daemon::{ReloadScope, refresh, status_with_traffic};
use super::http::{Reply, closing, flag, json, parameter, problem, with_header};
use super::{events_api, history_api, monitoring_api, openapi, operator_api, page, waiting};
use crate::status::Status;

const ADOPT: &str = "/api/v1/adopt";
const CLIENTS: &str = "/api/v1/clients";
const CONNECTIONS: &str = "/api/v1/connections";
const BASELINE: &str = "/api/v1/baseline";
const FORGET: &str = "/api/v1/forget";
const HISTORY: &str = "/api/v1/history";
const EVENTS: &str = "/api/v1/events";
/// Lists the operator overrides in force, and sets one by `POST`.
const ADMINISTRATION: &str = "/api/v1/administration";
const REFUSAL: &str = "/api/v1/refusal";
const RELOAD: &str = "/api/v1/reload";
const UPGRADE: &str = "/api/v1/upgrade";
const OPENAPI: &str = "/api/v1/openapi.json";
const RIGHTS: &str = "/api/v1/rights";
const USAGE: &str = "/api/v1/usage";

/// All paths that the server answers. The request counts have a label for each.
pub(super) const PATHS: [&str; 29] = [
    "/",
    page::STYLE,
    page::SCRIPT,
    page::ACTIONS_SCRIPT,
    page::DOM_SCRIPT,
    page::PLOTS_SCRIPT,
    page::REQUESTS_SCRIPT,
    page::ICON,
    page::CLIENTS,
    "/livez",
    "/readyz",
    "/active",
    "/metrics",
    "/api/v1/status",
    "/api/v1/prometheus/targets",
    ADOPT,
    BASELINE,
    CLIENTS,
    CONNECTIONS,
    EVENTS,
    FORGET,
    HISTORY,
    ADMINISTRATION,
    REFUSAL,
    RELOAD,
    UPGRADE,
    OPENAPI,
    RIGHTS,
    USAGE,
];

/// The paths for monitoring systems and load balancers. Their `Host` header isn't checked, because
/// these clients may use any name for this node.
const MONITORING: [&str; 5] = [
    "/livez",
    "/readyz",
    "/active",
    "/metrics",
    "/api/v1/prometheus/targets",
];

/// Answers one request, and counts it.
pub(super) async fn answer(
    request: Request<Incoming>,
    client: &Client,
    context: &Rc<Context>,
) -> Reply {
    let path = PATHS.into_iter().find(|path| *path == request.uri().path());
    let reply = admit_and_answer(path, request, client, context).await;
    let reply = reply.unwrap_or_else(|refusal| refusal);
    context.requests.count(path, reply.status());
    let reply = with_header(reply, header::CACHE_CONTROL, "no-store");
    with_header(reply, header::X_CONTENT_TYPE_OPTIONS, "nosniff")
}

async fn admit_and_answer(
    path: Option<&str>,
    request: Request<Incoming>,
    client: &Client,
    context: &Rc<Context>,
) -> Result<Reply, Reply> {
    let daemon = &*context.daemon;
    let listener = (client.transport, client.limit);
    let visitor = Visitor::identify(
        request.headers(),
        listener,
        daemon.node_access(),
        &daemon.tokens(),
    )?;
    let query = request.uri().query().unwrap_or_default().to_owned();
    let service = parameter(&query, "service");
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let is_monitoring = path.is_some_and(|path| MONITORING.contains(&path));
    visitor.permit(match path.unwrap_or_default() {
        ADMINISTRATION if request.method() == Method::POST => Action::Change,
        ADOPT | FORGET | REFUSAL | RELOAD | UPGRADE if request.method() == Method::POST => {
            Action::Administer
        }
        CLIENTS | CONNECTIONS | page::CLIENTS if is_read => Action::ListClients(service.as_deref()),
        USAGE if is_read => Action::Count,
        BASELINE => Action::ViewBaseline,
        _ if is_monitoring && is_read => Action::Monitor,
        _ => Action::View,
    })?;
    // Only plain TCP needs the check of `Host` against DNS rebinding. With TLS, the browser compares
    // the name with the certificate.
    if matches!(client.transport, Transport::Tcp(_))
        && !is_monitoring
        && let Some(refusal) = context.names.refuse(&request)
    {
        return Err(refusal);
    }
    let path = path.ok_or_else(not_found)?;
    Ok(match (request.method(), path) {
        (&Method::POST, ADMINISTRATION) => {
            let span = tracing::info_span!(
                "admin.change",
                otel.kind = "server",
                http.request.method = "POST",
                url.path = path,
                http.response.status_code = Empty,
            );
            let reply = operator_api::set_override(request, &visitor, client, daemon)
                .instrument(span.clone())
                .await;
            let reply = reply.unwrap_or_else(|refusal| refusal);
            span.record("http.response.status_code", reply.status().as_u16());
            reply
        }
        (&Method::POST, ADOPT | FORGET | REFUSAL | RELOAD | UPGRADE) => {
            let operator = visitor.operator()?.description.clone();
            administer(path, &request, operator, context).await
        }
        (_, ADOPT | FORGET | REFUSAL | RELOAD | UPGRADE) => method_not_allowed("POST"),
        (_, ADMINISTRATION) if !is_read => method_not_allowed("GET, HEAD, POST"),
        _ if !is_read => method_not_allowed("GET, HEAD"),
        (_, CLIENTS | CONNECTIONS | page::CLIENTS) => list(path, &query, &visitor, context).await?,
        (_, BASELINE) => operator_api::baseline(daemon, visitor.reader().may_read(None)).await,
        (_, USAGE) => waiting::usage(&query, daemon).await?,
        (_, "/" | "/api/v1/status") if request.body().is_end_stream() => {
            status(path, &query, &visitor, context).await?
        }
        (_, EVENTS | HISTORY) => read(path, &request, &visitor, client, context),
        _ => {
            refresh(daemon).await;
            read(path, &request, &visitor, client, context)
        }
    })
}

/// The page, or the status as JSON.
async fn status(
    path: &str,
    query: &str,
    visitor: &Visitor,
    context: &Context,
) -> Result<Reply, Reply> {
    let (daemon, is_page) = (&*context.daemon, path == "/");
    let filter = |name| parameter(query, name).filter(|_| !is_page);
    let status = if let Some(name) = filter("backend") {
        // Commands repeat this request while they wait, so it asks no other node.
        refresh(daemon).await;
        daemon.status_of_backend(&name)
    } else {
        let found = status_with_traffic(daemon, filter("service").as_deref()).await;
        found.map_err(|unknown| problem(StatusCode::NOT_FOUND, &unknown))?
    };
    let status = visitor.reader().status(status);
    Ok(if is_page {
        page::page(&status, query, context, visitor)
    } else {
        status_as_json(&status)
    })
}

/// Generic code in an `async fn` is compiled in the crate that polls it, which is optimized for size.
#[inline(never)]
fn status_as_json(status: &Status) -> Reply {
    json(status)
}

async fn list(
    path: &str,
    query: &str,
    visitor: &Visitor,
    context: &Context,
) -> Result<Reply, Reply> {
    let (daemon, reader) = (&*context.daemon, visitor.reader());
    if path == CONNECTIONS {
        let all = operator_api::list(query, |filter| daemon.connections(filter)).await?;
        return Ok(json(&reader.connections(all)));
    }
    let clients = reader.clients(operator_api::list(query, |filter| daemon.clients(filter)).await?);
    Ok(match path {
        CLIENTS => json(&clients),
        _ => page::clients(
            clients,
            &reader.overrides(daemon.overrides()),
            query,
            visitor,
        ),
    })
}

/// Answers a `POST` that sets no override.
async fn administer(
    path: &str,
    request: &Request<Incoming>,
    operator: String,
    context: &Context,
) -> Reply {
    let (daemon, query) = (&*context.daemon, request.uri().query().unwrap_or_default());
    // Hyper writes the reply before another task of this thread can see that it is no longer owed.
    let _owed = context.owed_replies.subscribe();
    match path {
        ADOPT => operator_api::adopt(request, operator, daemon).await,
        FORGET => operator_api::forget(request, operator, daemon).await,
        REFUSAL => {
            let error = parameter(query, "error").unwrap_or_default();
            let error = chinthe_config::printable(&error.replace('\n', " "));
            daemon.record_refusal(error, flag(query, "needs_force"));
            closing(json(&()))
        }
        RELOAD => {
            let without = parameter(query, "without").unwrap_or_default();
            let without = without.split_terminator(',').map(str::to_owned).collect();
            let force = flag(query, "force");
            let scope = if flag(query, "cluster") {
                ReloadScope::Cluster {
                    without,
                    force,
                    is_tried: flag(query, "tried"),
                }
            } else {
                ReloadScope::Node { force }
            };
            operator_api::reload(request, || daemon.reload(operator, scope)).await
        }
        UPGRADE => {
            operator_api::reload(request, || daemon.upgrade(operator, flag(query, "if_new"))).await
        }
        _ => not_found(),
    }
}

fn read(
    path: &str,
    request: &Request<Incoming>,
    visitor: &Visitor,
    client: &Client,
    context: &Rc<Context>,
) -> Reply {
    if !request.body().is_end_stream() {
        return closing(problem(
            StatusCode::BAD_REQUEST,
            "a request to read takes no body",
        ));
    }
    let (query, reader) = (request.uri().query().unwrap_or_default(), visitor.reader());
    match path {
        "/livez" => monitoring_api::livez(context),
        "/readyz" => monitoring_api::readyz(query, context),
        "/active" => monitoring_api::active(query, context),
        "/metrics" => monitoring_api::metrics(request.headers(), context),
        "/api/v1/prometheus/targets" => monitoring_api::scrape_targets(context),
        // A reply to `HEAD` has no body, so it needs no subscription.
        EVENTS if request.method() == Method::GET && events_api::wants_stream(request) => {
            events_api::stream(request, visitor, client, context)
        }
        EVENTS => events_api::list(query, &reader, context),
        ADMINISTRATION => json(&reader.overrides(context.daemon.overrides())),
        HISTORY => history_api::history(query, &reader, context),
        OPENAPI => json(&openapi::document()),
        RIGHTS => json(&visitor.permissions()),
        _ => page::file(path).unwrap_or_else(not_found),
    }
}

fn not_found() -> Reply {
    problem(StatusCode::NOT_FOUND, "there is nothing at this path")
}

fn method_not_allowed(allowed: &'static str) -> Reply {
    let reply = problem(
        StatusCode::METHOD_NOT_ALLOWED,
        &format!("this path allows only {allowed}"),
    );
    with_header(reply, header::ALLOW, allowed)
}
