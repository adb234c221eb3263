//! Which endpoint answers which path and method.

use hyper::body::{Body, Incoming};
use hyper::{Method, Request, StatusCode, header};
use tracing::Instrument;
use tracing::field::Empty;

use super::access::{Rights, Transport, authorize};
use super::context::{Client, Context};
use super::daemon::ReloadScope;
use super::http::{Reply, closing, json, parameter, problem, with_header};
use super::reader::Reader;
use super::{events_api, monitoring_api, operator_api, page};
use chinthe_config::Access;

const ADOPT: &str = "/api/v1/adopt";
const CLIENTS: &str = "/api/v1/clients";
const CONNECTIONS: &str = "/api/v1/connections";
const BASELINE: &str = "/api/v1/baseline";
const FORGET: &str = "/api/v1/forget";
const EVENTS: &str = "/api/v1/events";
/// Lists the operator overrides in force, and sets one by `POST`.
const ADMINISTRATION: &str = "/api/v1/administration";
const REFUSAL: &str = "/api/v1/refusal";
const RELOAD: &str = "/api/v1/reload";
const UPGRADE: &str = "/api/v1/upgrade";

/// All paths that the server answers. The request counts have a label for each.
pub(super) const PATHS: [&str; 21] = [
    "/",
    page::STYLE,
    page::SCRIPT,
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
    ADMINISTRATION,
    REFUSAL,
    RELOAD,
    UPGRADE,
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

/// How long a request waits for a fresh snapshot from the control loop.
const REFRESH_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(100);

/// Answers one request, and counts it.
pub(super) async fn answer(
    request: Request<Incoming>,
    client: &Client,
    context: &Context,
) -> Reply {
    let path = PATHS.into_iter().find(|path| *path == request.uri().path());
    let is_monitoring = path.is_some_and(|path| MONITORING.contains(&path));
    let needed = match *request.method() {
        Method::GET | Method::HEAD if is_monitoring => Access::Metrics,
        Method::GET | Method::HEAD => Access::Read,
        _ => Access::Write,
    };
    let refusal = refuse(&request, needed, client, context).or_else(|| match client.transport {
        Transport::Tcp(_) if !is_monitoring => context.names.refuse(&request),
        // Only plain TCP needs the check of `Host` against DNS rebinding. With TLS, the browser
        // compares the name with the certificate.
        Transport::Tcp(_) | Transport::Tls(_) | Transport::Socket(_) => None,
    });
    let reply = match refusal {
        Some(refusal) => refusal,
        None => answer_path(path, request, client, context).await,
    };
    context.requests.count(path, reply.status());
    let reply = with_header(reply, header::CACHE_CONTROL, "no-store");
    with_header(reply, header::X_CONTENT_TYPE_OPTIONS, "nosniff")
}

/// The reply if the listener doesn't accept requests of the level `needed` from this client.
fn refuse(
    request: &Request<Incoming>,
    needed: Access,
    client: &Client,
    context: &Context,
) -> Option<Reply> {
    let detail = match client.rights {
        Rights::UpTo(access) if needed <= access => return None,
        Rights::UpTo(_) => "`admin.node_access` doesn't allow this request on this port",
        Rights::TokenOrNodeAccess if needed <= context.daemon.node_access() => return None,
        Rights::TokenOrNodeAccess
            if needed == Access::Write || request.headers().contains_key(header::AUTHORIZATION) =>
        {
            let denied = authorize(request, client.transport, context.token.as_ref()).err()?;
            return Some(closing(*denied));
        }
        Rights::TokenOrNodeAccess => {
            "other machines need the token for this request, or `node_access = \"read\"` in `[admin]`"
        }
    };
    Some(closing(problem(StatusCode::FORBIDDEN, detail)))
}

async fn answer_path(
    path: Option<&str>,
    request: Request<Incoming>,
    client: &Client,
    context: &Context,
) -> Reply {
    let Some(path) = path else { return not_found() };
    match (request.method(), path) {
        (&Method::POST, ADMINISTRATION) => {
            let span = tracing::info_span!(
                "admin.change",
                otel.kind = "server",
                http.request.method = "POST",
                url.path = path,
                http.response.status_code = Empty,
            );
            let reply = change(path, request, client, context)
                .instrument(span.clone())
                .await;
            span.record("http.response.status_code", reply.status().as_u16());
            reply
        }
        (&Method::POST, ADOPT | FORGET | REFUSAL | RELOAD | UPGRADE) => {
            change(path, request, client, context).await
        }
        (_, ADOPT | FORGET | REFUSAL | RELOAD | UPGRADE) => method_not_allowed("POST"),
        (&Method::GET | &Method::HEAD, CLIENTS | CONNECTIONS | page::CLIENTS) => {
            // The addresses and ports of clients are personal data, and all that an attacker needs to
            // aim forged packets at a connection.
            if let Err(denied) = authorize(&request, client.transport, context.token.as_ref()) {
                return closing(*denied);
            }
            let query = request.uri().query().unwrap_or_default();
            list(path, query, context)
                .await
                .unwrap_or_else(|error| error)
        }
        (&Method::GET | &Method::HEAD, BASELINE) => match client.transport {
            // Each request makes work for the control loop.
            Transport::Tcp(peer) | Transport::Tls(peer)
                if !peer.ip().to_canonical().is_loopback() =>
            {
                problem(
                    StatusCode::FORBIDDEN,
                    "only commands on the node itself can read this",
                )
            }
            _ => {
                let is_operator =
                    authorize(&request, client.transport, context.token.as_ref()).is_ok();
                operator_api::baseline(&*context.daemon, is_operator).await
            }
        },
        (&Method::GET | &Method::HEAD, EVENTS) => read(path, &request, client, context),
        (&Method::GET | &Method::HEAD, _) => {
            // If the control loop doesn't reply in time, the last snapshot is shown, with its age.
            let _ = tokio::time::timeout(REFRESH_TIMEOUT, context.daemon.refresh()).await;
            read(path, &request, client, context)
        }
        (_, ADMINISTRATION) => method_not_allowed("GET, HEAD, POST"),
        _ => method_not_allowed("GET, HEAD"),
    }
}

async fn list(path: &str, query: &str, context: &Context) -> Result<Reply, Reply> {
    let daemon = &*context.daemon;
    if path == CONNECTIONS {
        return Ok(json(
            &operator_api::list(query, |filter| daemon.connections(filter)).await?,
        ));
    }
    let clients = operator_api::list(query, |filter| daemon.clients(filter)).await?;
    Ok(match path {
        CLIENTS => json(&clients),
        _ => page::clients(clients, &daemon.overrides()),
    })
}

/// Answers a `POST`. Each one needs an operator's rights.
async fn change(
    path: &str,
    request: Request<Incoming>,
    client: &Client,
    context: &Context,
) -> Reply {
    let verified = match authorize(&request, client.transport, context.token.as_ref()) {
        Ok(operator) => operator,
        Err(denied) => return closing(*denied),
    };
    let (daemon, operator) = (&*context.daemon, verified.description.clone());
    let has = |name| parameter(request.uri().query().unwrap_or_default(), name).is_some();
    match path {
        ADMINISTRATION => operator_api::set_override(request, verified, daemon).await,
        ADOPT => operator_api::adopt(&request, operator, daemon).await,
        FORGET => operator_api::forget(&request, operator, daemon).await,
        REFUSAL => {
            let error = parameter(request.uri().query().unwrap_or_default(), "error");
            let error = error.unwrap_or_default().replace('\n', " ");
            daemon.record_refusal(chinthe_config::printable(&error), has("needs_force"));
            closing(json(&()))
        }
        RELOAD => {
            let without =
                parameter(request.uri().query().unwrap_or_default(), "without").unwrap_or_default();
            let without = without.split_terminator(',').map(str::to_owned).collect();
            let force = has("force");
            let scope = if has("cluster") {
                ReloadScope::Cluster {
                    without,
                    force,
                    is_tried: has("tried"),
                }
            } else {
                ReloadScope::Node { force }
            };
            operator_api::reload(&request, || daemon.reload(operator, scope)).await
        }
        UPGRADE => operator_api::reload(&request, || daemon.upgrade(operator, has("if_new"))).await,
        _ => not_found(),
    }
}

fn read(path: &str, request: &Request<Incoming>, client: &Client, context: &Context) -> Reply {
    if !request.body().is_end_stream() {
        return closing(problem(
            StatusCode::BAD_REQUEST,
            "a request to read takes no body",
        ));
    }
    let query = request.uri().query().unwrap_or_default();
    let reader = match authorize(request, client.transport, context.token.as_ref()) {
        Ok(_) => Reader::Operator,
        Err(_) => Reader::Other,
    };
    let may_write = matches!(
        client.rights,
        Rights::UpTo(Access::Write) | Rights::TokenOrNodeAccess
    );
    match path {
        "/" => page::page(query, context, reader, may_write),
        "/livez" => monitoring_api::livez(context),
        "/readyz" => monitoring_api::readyz(query, context),
        "/active" => monitoring_api::active(query, context),
        "/metrics" => monitoring_api::metrics(request.headers(), context),
        "/api/v1/status" => json(&reader.status(match parameter(query, "backend") {
            Some(name) => context.daemon.status_of_backend(&name),
            None => context.daemon.status(),
        })),
        "/api/v1/prometheus/targets" => monitoring_api::scrape_targets(context),
        // A reply to `HEAD` has no body, so it needs no subscription.
        EVENTS if request.method() == Method::GET && events_api::wants_stream(request) => {
            events_api::stream(request, reader, client, context)
        }
        EVENTS => events_api::list(query, reader, context),
        ADMINISTRATION => json(&reader.overrides(context.daemon.overrides())),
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
