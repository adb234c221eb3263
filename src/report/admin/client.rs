//! The client for a node's admin server, used by `chinthe status` and the other client commands.

use std::fmt::{self, Display};
use std::future::Future;
use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::http::request;
use hyper::{Request, Response, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use super::access::USER_HEADER;
use super::daemon::ReloadScope;
use super::daemon::{AdoptRequest, QUESTION_TIMEOUT, Reloaded};
use super::events::{EventList, StoredEvent};
use super::http::{encode, problem_detail};
use super::overrides::{OverrideReply, OverrideRequest};
use super::{operator_api, tls, waiting};
use crate::status::backend_goal::Usage;
use crate::status::{ClientFilter, ClientList, ConnectionList, ProblemText, Status};
use chinthe_config::{ErrorReport, Failure};

/// The timeout for one request with its complete reply. A healthy node needs milliseconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// With several nodes, the next one is tried if one doesn't answer within this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The client's timeout for a reload or an upgrade. It is longer than the node's own, so that the
/// node can still reply.
const RELOAD_TIMEOUT: Duration = operator_api::RELOAD_TIMEOUT.saturating_add(REQUEST_TIMEOUT);
/// The timeout for the next part of an event stream. A node sends a comment every 10 s if there is
/// no event.
const STREAM_TIMEOUT: Duration = Duration::from_secs(40);
/// The largest reply that the client reads, in bytes. The status of 1000 backends seen by 100
/// members has about 3 MB.
const MAX_REPLY: usize = 16 << 20;
/// The most bytes that the client buffers for an incomplete event. That is more than all events
/// that a node stores.
const MAX_EVENT: usize = 8 << 20;

const DEFAULT_PORT: u16 = 7781;
/// The certificate authorities that this host trusts.
const SYSTEM_CA_FILE: &str = "/etc/ssl/certs/ca-certificates.crt";
/// The hint if a node has accepted the connection, and does not answer.
const SEE_LOG: &str = "see the log of that node";

/// Where a node's admin server listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerAddress {
    /// A Unix socket on this host.
    Socket(PathBuf),
    /// Host and port of a server without TLS.
    Tcp(String, u16),
    /// Host and port of a server with TLS, and the file with the trusted certificate authorities.
    Tls(String, u16, PathBuf),
}

impl FromStr for ServerAddress {
    type Err = Failure;

    /// Reads `http://HOST:PORT` or `https://HOST:PORT`. Scheme and port are optional.
    fn from_str(text: &str) -> Result<Self, Failure> {
        let invalid = || {
            Failure::new(
                format!("`{text}` is not the URL of an admin server"),
                "use a URL such as `http://192.0.2.1:7781`",
            )
        };
        let full = if text.contains("://") {
            text.to_owned()
        } else {
            format!("http://{text}")
        };
        let uri: Uri = full.parse().map_err(|_| invalid())?;
        if !matches!(uri.path(), "" | "/") || uri.query().is_some() {
            return Err(invalid());
        }
        let authority = uri.authority().ok_or_else(invalid)?;
        let host = authority.host();
        // This also refuses a URL with a user name, whose authority does not start with the host.
        let port = match authority.as_str().strip_prefix(host).ok_or_else(invalid)? {
            "" => DEFAULT_PORT,
            rest => rest
                .strip_prefix(':')
                .and_then(|port| port.parse().ok())
                .ok_or_else(invalid)?,
        };
        let host = host.trim_start_matches('[').trim_end_matches(']');
        if host.is_empty() {
            return Err(invalid());
        }
        match uri.scheme_str() {
            Some("http") => Ok(Self::Tcp(host.to_owned(), port)),
            Some("https") => Ok(Self::Tls(host.to_owned(), port, SYSTEM_CA_FILE.into())),
            Some(_) | None => Err(invalid()),
        }
    }
}

impl Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(path) => write!(f, "{}", path.display()),
            Self::Tcp(host, port) => write!(f, "http://{}:{port}", url_host(host)),
            Self::Tls(host, port, _) => write!(f, "https://{}:{port}", url_host(host)),
        }
    }
}

/// A host as it is written in a URL: an IPv6 address gets brackets.
fn url_host(host: &str) -> String {
    if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    }
}

/// The admin server that a command asks.
#[derive(Clone)]
pub struct AdminServer {
    /// Where the server listens.
    pub address: ServerAddress,
    /// The token that each request carries.
    pub token: Option<String>,
    /// The servers of other nodes, which are tried in turn if `address` doesn't answer.
    spares: Vec<ServerAddress>,
    /// Which of all addresses has answered last. The next request begins there.
    answered: Arc<AtomicUsize>,
}

impl AdminServer {
    /// The server at `address`, or else the first of the `spares` that answers.
    pub fn new(address: ServerAddress, spares: Vec<ServerAddress>, token: Option<String>) -> Self {
        Self {
            address,
            token,
            spares,
            answered: Arc::default(),
        }
    }

    /// Calls `send` with the first server whose control loop runs. If that one fails without a reply, only a
    /// request that `is_repeatable` goes on to the next.
    fn in_turn<T>(
        &self,
        is_repeatable: bool,
        mut send: impl FnMut(&Self) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        if self.spares.is_empty() {
            return send(self);
        }
        let all: Vec<_> = std::iter::once(&self.address).chain(&self.spares).collect();
        let first = self.answered.load(Ordering::Relaxed);
        let mut causes = Vec::new();
        for position in (first..all.len()).chain(0..first) {
            let server = Self::new(all[position].clone(), Vec::new(), self.token.clone());
            let probe = request(
                PROBE_TIMEOUT,
                &server,
                Request::get("/livez"),
                String::new(),
            );
            if let Err(error) = probe
                && !matches!(
                    error,
                    ClientError::Refused {
                        status: StatusCode::UNAUTHORIZED,
                        ..
                    }
                )
            {
                causes.push(error.to_string());
                continue;
            }
            match send(&server) {
                Err(ClientError::Failed(cause) | ClientError::Dropped(cause)) if is_repeatable => {
                    causes.push(cause.message);
                }
                result => {
                    self.answered.store(position, Ordering::Relaxed);
                    return result;
                }
            }
        }
        let hint = "check that chinthe runs there, and that its `admin.node_port` is reachable from this host";
        Err(Failure::new(format!("no node has answered: {}", causes.join("; ")), hint).into())
    }
}

/// The server at this address, without a token.
impl From<ServerAddress> for AdminServer {
    fn from(address: ServerAddress) -> Self {
        Self::new(address, Vec::new(), None)
    }
}

impl Display for AdminServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

/// Leaves out the token.
impl fmt::Debug for AdminServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.address, f)
    }
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The node replied with an error.
    #[error("the node at `{target}` {}", refusal(*.status, .detail))]
    Refused {
        /// The admin server that has replied.
        target: ServerAddress,
        /// The status of the reply.
        status: StatusCode,
        /// The reason that the node gives; empty if it gives none.
        detail: String,
    },
    /// The node has declined a reload, an upgrade or an `adopt`, and reports why.
    #[error(transparent)]
    Declined(ErrorReport),
    /// The daemon has dropped the request, for example because a new one replaces it.
    #[error(transparent)]
    Dropped(Failure),
    /// No complete reply has arrived, or it is not that of a chinthe node.
    #[error(transparent)]
    Failed(#[from] Failure),
}

impl From<ClientError> for ErrorReport {
    fn from(error: ClientError) -> Self {
        let hint = match error {
            ClientError::Declined(report) => return report,
            ClientError::Failed(failure) | ClientError::Dropped(failure) => return failure.into(),
            ClientError::Refused { ref detail, .. } if detail.is_empty() => {
                "the node may run another version of chinthe"
            }
            ClientError::Refused { status, .. } => match status {
                StatusCode::UNAUTHORIZED => {
                    "give the file with the token: `--token-file FILE`, or the token itself in CHINTHE_TOKEN"
                }
                StatusCode::UNPROCESSABLE_ENTITY => {
                    "nothing has changed, and `--force` makes no difference"
                }
                StatusCode::FORBIDDEN => {
                    "run this command on the node itself, without a token; or compare it with `may` and `services` of the token's `[[admin.token]]`, and with `admin.node_access`"
                }
                StatusCode::CONFLICT => {
                    "nothing has changed. `chinthe status` lists the overrides with their owners, and `chinthe explain VIP` compares the nodes; `--force` overrides each refusal except that of a move"
                }
                StatusCode::GATEWAY_TIMEOUT => {
                    "a node gets overrides at port 7780/udp; `chinthe status` shows what is wrong with it. Repeat the command before you rely on it"
                }
                StatusCode::SERVICE_UNAVAILABLE => "see `chinthe status` and the log of that node",
                _ => "`chinthe status` lists services, backends and nodes",
            },
        };
        Failure::new(error, hint).into()
    }
}

/// Gets the status. Blocks for up to 5 s.
pub fn fetch_status(target: &AdminServer) -> Result<Status, ClientError> {
    fetch_service_status(target, None)
}

/// Gets the status of one `service`, or of all. Blocks for up to 5 s.
pub fn fetch_service_status(
    target: &AdminServer,
    service: Option<&str>,
) -> Result<Status, ClientError> {
    parse(target, &get(target, &status_path(service))?)
}

fn status_path(service: Option<&str>) -> String {
    let query = service.map(|name| format!("?service={}", encode(name)));
    format!("/api/v1/status{}", query.unwrap_or_default())
}

/// Gets that status as JSON, and whether it has a problem. It parses only the problems,
/// which is much faster for a large status. Blocks for up to 5 s.
pub fn fetch_status_json(
    target: &AdminServer,
    service: Option<&str>,
) -> Result<(String, bool), ClientError> {
    #[derive(Deserialize)]
    struct Problems {
        problems: Vec<ProblemText>,
    }
    let json = get(target, &status_path(service))?;
    let Problems { problems } = parse(target, &json)?;
    let status = Status {
        problems,
        ..Status::default()
    };
    Ok((json, status.is_degraded()))
}

/// Gets the status with only the backends that `SERVICE/BACKEND` or `SERVICE/BACKEND/ADDRESS` may name,
/// and a usable one beside each. An empty `name` has none. Blocks for up to 5 s.
pub fn fetch_status_of(target: &AdminServer, name: &str) -> Result<Status, ClientError> {
    let backend = encode(&name.split('/').take(2).collect::<Vec<_>>().join("/"));
    parse(
        target,
        &get(target, &format!("/api/v1/status?backend={backend}"))?,
    )
}

/// Counts the connections of all nodes to `SERVICE/BACKEND` or `SERVICE/BACKEND/ADDRESS`. Blocks for up to 17 s.
pub fn fetch_usage(target: &AdminServer, name: &str) -> Result<Usage, ClientError> {
    let limit = waiting::COUNT_TIMEOUT + QUESTION_TIMEOUT + REQUEST_TIMEOUT;
    let path = format!("/api/v1/usage?backend={}", encode(name));
    parse(target, &get_within(limit, target, &path)?)
}

/// Gets the state with which the trial of a file compares it. Blocks for up to 5 s.
pub fn fetch_baseline<T: DeserializeOwned>(target: &AdminServer) -> Result<T, ClientError> {
    let json = get(target, "/api/v1/baseline")?;
    let baseline = parse(target, &json)?;
    Ok(baseline)
}

/// Gets the open connections of all nodes, as JSON and parsed. Blocks for up to 5 s.
pub fn fetch_connections(
    target: &AdminServer,
    filter: &ClientFilter,
) -> Result<(String, ConnectionList), ClientError> {
    fetch_list(target, "/api/v1/connections", filter)
}

/// Gets the busiest and the refused clients of all nodes, as JSON and parsed. Blocks for up to 5 s.
pub fn fetch_clients(
    target: &AdminServer,
    filter: &ClientFilter,
) -> Result<(String, ClientList), ClientError> {
    fetch_list(target, "/api/v1/clients", filter)
}

fn fetch_list<T: DeserializeOwned>(
    target: &AdminServer,
    path: &str,
    filter: &ClientFilter,
) -> Result<(String, T), ClientError> {
    let client = filter.client.map(|network| network.to_string());
    let parameters = [
        ("service", &filter.service),
        ("client", &client),
        ("backend", &filter.backend),
        ("node", &filter.node),
    ];
    let query =
        parameters.map(|(name, value)| Some(format!("{name}={}&", encode(value.as_ref()?))));
    let json = get(
        target,
        &format!("{path}?{}", query.into_iter().flatten().collect::<String>()),
    )?;
    let list = serde_json::from_str(&json).map_err(|error| {
        Failure::new(
            format!("can't read the list of the node at `{target}`: {error}"),
            "the node may run another version of chinthe; ask one that is upgraded",
        )
    })?;
    Ok((json, list))
}

/// Takes a VIP from keepalived, or gives it back. Blocks for up to 5 s.
pub fn adopt(target: &AdminServer, order: &AdoptRequest) -> Result<String, ClientError> {
    let path = format!(
        "/api/v1/adopt?vip={}{}",
        encode(&order.vip),
        if order.undo { "&undo" } else { "" }
    );
    request_change(REQUEST_TIMEOUT, target, &path)
}

/// Removes a dead node from the cluster. Returns a sentence for the operator. Blocks for up to 5 s.
pub fn forget(target: &AdminServer, node: &str) -> Result<String, ClientError> {
    let path = format!("/api/v1/forget?node={}", encode(node));
    request_change(REQUEST_TIMEOUT, target, &path)
}

/// Gets the events that the node stores. Blocks for up to 5 s.
pub fn fetch_events(target: &AdminServer) -> Result<EventList, ClientError> {
    parse(target, &get(target, "/api/v1/events")?)
}

/// Sets an override. Blocks until the running nodes have it, or for 48 s. Without an answer the
/// override may be set or not.
pub fn set_override(
    target: &AdminServer,
    order: &OverrideRequest,
) -> Result<OverrideReply, ClientError> {
    let timeout = operator_api::LONGEST_OVERRIDE + REQUEST_TIMEOUT;
    let reply = repeat_if_dropped(target, |target| {
        let post = Request::post("/api/v1/administration")
            .header(header::CONTENT_TYPE, "application/json");
        request(timeout, target, post, order.to_json())
    });
    parse(target, &reply?)
}

/// Reloads the configuration of a node, or of the cluster. Blocks for up to 33 s.
/// Without an answer the node may have reloaded or not.
pub fn reload(target: &AdminServer, scope: &ReloadScope) -> Result<Reloaded, ClientError> {
    let (mut query, force) = match scope {
        ReloadScope::Node { force } => (String::new(), force),
        ReloadScope::Cluster {
            without,
            force,
            is_tried,
        } => {
            let tried = if *is_tried { "&tried" } else { "" };
            (
                format!("cluster&without={}{tried}", encode(&without.join(","))),
                force,
            )
        }
    };
    if *force {
        query.push_str("&force");
    }
    request_change(RELOAD_TIMEOUT, target, &format!("/api/v1/reload?{query}"))
}

/// Reports to a node that `apply` has refused the file on its disk. Blocks for up to 5 s.
pub fn report_refusal(
    target: &AdminServer,
    error: &str,
    needs_force: bool,
) -> Result<(), ClientError> {
    /// The request has to fit into the server's limit for headers.
    const MAX_CHARACTERS: usize = 400;
    let error: String = error.chars().take(MAX_CHARACTERS).collect();
    let flag = if needs_force { "&needs_force" } else { "" };
    let path = format!("/api/v1/refusal?error={}{flag}", encode(&error));
    request_change(REQUEST_TIMEOUT, target, &path)
}

/// Upgrades a node: replaces its daemon by the installed binary. With `if_new`, the node only
/// reloads if that binary is already running.
pub fn upgrade(target: &AdminServer, if_new: bool) -> Result<Reloaded, ClientError> {
    let path = if if_new {
        "/api/v1/upgrade?if_new"
    } else {
        "/api/v1/upgrade"
    };
    request_change(RELOAD_TIMEOUT, target, path)
}

fn request_change<T: DeserializeOwned>(
    limit: Duration,
    target: &AdminServer,
    path: &str,
) -> Result<T, ClientError> {
    match target.in_turn(false, |one| {
        request(limit, one, Request::post(path), String::new())
    }) {
        Err(ClientError::Refused {
            status: StatusCode::UNPROCESSABLE_ENTITY,
            detail,
            ..
        }) => Err(ClientError::Declined(ErrorReport::from_lines(&detail))),
        reply => parse(target, &reply?),
    }
}

/// Follows a node's event stream, and passes each event with an id above `after` to `handle`.
/// Blocks until `handle` returns `Break`, or the stream fails.
pub fn follow_events(
    target: &AdminServer,
    after: u64,
    mut handle: impl FnMut(StoredEvent) -> ControlFlow<()>,
) -> Result<(), ClientError> {
    target.in_turn(false, |one| follow_events_of(one, after, &mut handle))
}

fn follow_events_of(
    target: &AdminServer,
    after: u64,
    mut handle: impl FnMut(StoredEvent) -> ControlFlow<()>,
) -> Result<(), ClientError> {
    let get = Request::get("/api/v1/events")
        .header(header::ACCEPT, "text/event-stream")
        .header("last-event-id", after);
    let timed_out = |_| no_answer(target);
    run(async {
        let reply = timeout(REQUEST_TIMEOUT, send(target, get, String::new()))
            .await
            .map_err(timed_out)??;
        let mut body = reply.into_body();
        let mut parser = EventParser::default();
        loop {
            let frame = timeout(STREAM_TIMEOUT, body.frame())
                .await
                .map_err(timed_out)?;
            let Some(Ok(frame)) = frame else {
                let message = format!("the node at `{target}` ended the event stream");
                return Err(Failure::new(message, "the node may be restarting").into());
            };
            let Ok(data) = frame.into_data() else {
                continue;
            };
            for event in parser.push(&data) {
                if handle(event).is_break() {
                    return Ok(());
                }
            }
        }
    })
}

fn parse<T: DeserializeOwned>(target: &AdminServer, json: &str) -> Result<T, ClientError> {
    serde_json::from_str(json).map_err(|error| not_a_node(target, &error))
}

fn not_a_node(target: &AdminServer, error: &dyn Display) -> ClientError {
    foreign_server(target, error).into()
}

fn foreign_server(target: &AdminServer, error: &dyn Display) -> Failure {
    let hint = "use the port of `admin.listen`, 7781 by default, and `https://` if the port has a certificate";
    Failure::new(
        format!("the server at `{target}` is not a chinthe node: {error}"),
        hint,
    )
}

fn no_answer(target: &AdminServer) -> ClientError {
    Failure::new(format!("the node at `{target}` does not answer"), SEE_LOG).into()
}

/// Runs a future in a runtime of its own.
fn run<T>(work: impl Future<Output = Result<T, ClientError>>) -> Result<T, ClientError> {
    let hint = "this host may have no free file descriptors or memory";
    crate::runtime::block_on(work)
        .map_err(|error| Failure::new(format!("cannot start the client: {error}"), hint))?
}

fn get(target: &AdminServer, path: &str) -> Result<String, ClientError> {
    get_within(REQUEST_TIMEOUT, target, path)
}

fn get_within(limit: Duration, target: &AdminServer, path: &str) -> Result<String, ClientError> {
    repeat_if_dropped(target, |one| {
        request(limit, one, Request::get(path), String::new())
    })
}

/// Sends a request that is safe to repeat. In an upgrade, the new daemon gets the one that the old daemon
/// has dropped, because both have the same listeners.
fn repeat_if_dropped(
    target: &AdminServer,
    send: impl Fn(&AdminServer) -> Result<String, ClientError>,
) -> Result<String, ClientError> {
    target.in_turn(true, |one| repeat_at_one_node(|| send(one)))
}

fn repeat_at_one_node(
    send: impl Fn() -> Result<String, ClientError>,
) -> Result<String, ClientError> {
    const REPETITIONS: usize = 3;
    const PAUSE: Duration = Duration::from_millis(100);
    let began = Instant::now();
    let first = match send() {
        Err(ClientError::Dropped(failure)) => failure,
        result => return result,
    };
    for _ in (0..REPETITIONS).take_while(|_| began.elapsed() < REQUEST_TIMEOUT) {
        std::thread::park_timeout(PAUSE);
        match send() {
            Err(ClientError::Dropped(_)) => {}
            // The node has stopped. Only the first error shows that it may have got the request.
            Err(ClientError::Failed(_)) => break,
            result => return result,
        }
    }
    Err(first.into())
}

/// Sends one request, and returns the complete body of its reply.
fn request(
    limit: Duration,
    target: &AdminServer,
    request: request::Builder,
    body: String,
) -> Result<String, ClientError> {
    let exchange = async {
        let bytes = read_body(target, send(target, request, body).await?).await?;
        String::from_utf8(bytes.into()).map_err(|error| not_a_node(target, &error))
    };
    run(async {
        timeout(limit, exchange)
            .await
            .map_err(|_| no_answer(target))?
    })
}

async fn read_body(target: &AdminServer, reply: Response<Incoming>) -> Result<Bytes, ClientError> {
    let body = Limited::new(reply.into_body(), MAX_REPLY).collect().await;
    Ok(body.map_err(|error| not_a_node(target, &error))?.to_bytes())
}

trait Connection: AsyncRead + AsyncWrite + Unpin {}
impl<S: AsyncRead + AsyncWrite + Unpin> Connection for S {}

/// Connects and sends a request. Returns the reply if its status is 200.
async fn send(
    target: &AdminServer,
    request: request::Builder,
    body: String,
) -> Result<Response<Incoming>, ClientError> {
    let unreachable = |error| connect_error(target, &error);
    let (host, stream): (&str, Box<dyn Connection>) = match &target.address {
        ServerAddress::Socket(path) => {
            let socket = chinthe_config::files::Handle::of(path).map_err(unreachable)?;
            (
                "localhost",
                Box::new(
                    UnixStream::connect(socket.path())
                        .await
                        .map_err(unreachable)?,
                ),
            )
        }
        ServerAddress::Tcp(host, port) | ServerAddress::Tls(host, port, _) => {
            let stream = TcpStream::connect((host.as_str(), *port))
                .await
                .map_err(unreachable)?;
            if let ServerAddress::Tls(.., ca_file) = &target.address {
                let stream = tls::connect(stream, host, ca_file).await;
                (host, Box::new(stream.map_err(unreachable)?))
            } else {
                (host, Box::new(stream))
            }
        }
    };
    let request = match &target.token {
        Some(token) => request.header(header::AUTHORIZATION, format!("Bearer {token}")),
        None => request,
    };
    let request = match std::env::var("SUDO_USER") {
        Ok(user) => request.header(USER_HEADER, encode(&user)),
        Err(_) => request,
    };
    let request = request
        .header(header::HOST, url_host(host))
        .body(Full::<Bytes>::from(body));
    let request = request.map_err(|error| not_a_node(target, &error))?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| not_a_node(target, &error))?;
    // Hyper's connection has to be polled to transfer the data. Its errors also show in the reply.
    tokio::task::spawn_local(connection);
    let reply = sender
        .send_request(request)
        .await
        .map_err(|error| match target.address {
            _ if error.is_parse() => not_a_node(target, &error),
            ServerAddress::Socket(_) => ClientError::Dropped(Failure::new(
                format!("the daemon at `{target}` has ended before it answered"),
                SEE_LOG,
            )),
            _ => ClientError::Dropped(foreign_server(target, &error)),
        })?;
    let status = reply.status();
    if status == StatusCode::OK {
        return Ok(reply);
    }
    let is_dropped = status == StatusCode::SERVICE_UNAVAILABLE
        && reply.headers().contains_key(header::RETRY_AFTER);
    let detail = problem_detail(&read_body(target, reply).await?).unwrap_or_default();
    if is_dropped {
        let message = format!("the node at `{target}` {}", refusal(status, &detail));
        return Err(ClientError::Dropped(Failure::new(message, SEE_LOG)));
    }
    Err(ClientError::Refused {
        target: target.address.clone(),
        status,
        detail,
    })
}

/// The end of the error message "the node at … ", for a reply with this status and detail.
fn refusal(status: StatusCode, detail: &str) -> String {
    if detail.is_empty() {
        format!("answers {status}")
    } else if status == StatusCode::GATEWAY_TIMEOUT {
        format!("reports: {detail}")
    } else {
        format!("refuses: {detail}")
    }
}

fn connect_error(target: &AdminServer, error: &io::Error) -> Failure {
    let reason = match error.kind() {
        io::ErrorKind::NotFound => "the socket does not exist".to_owned(),
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::PermissionDenied if error.raw_os_error().is_some() => {
            "permission denied".to_owned()
        }
        _ => error.to_string(),
    };
    let hint = match &target.address {
        _ if error.kind() == io::ErrorKind::PermissionDenied => {
            "run this command as root or as a member of the daemon's group, or use `--admin http://HOST:7781`"
        }
        ServerAddress::Socket(_) => {
            "check that chinthe runs on this host, or ask another node with `--admin http://HOST:7781`"
        }
        ServerAddress::Tcp(..) => {
            "check that chinthe runs there, and that its `admin.listen` is reachable from this host"
        }
        ServerAddress::Tls(..) => {
            "the node needs `admin.node_port` and a certificate for this host; `--ca-file FILE` names its authority"
        }
    };
    Failure::new(format!("cannot connect to `{target}`: {reason}"), hint)
}

/// An incremental parser for a stream of server-sent events.
#[derive(Debug, Default)]
struct EventParser {
    /// The beginning of an event whose end has not arrived.
    buffer: Vec<u8>,
}

impl EventParser {
    /// Adds the next bytes of the stream, and returns the events that they complete. Other blocks
    /// of the stream, such as comments, are skipped.
    fn push(&mut self, data: &[u8]) -> Vec<StoredEvent> {
        self.buffer.extend_from_slice(data);
        let mut events = Vec::new();
        let mut rest = &self.buffer[..];
        while let Some(end) = rest.windows(2).position(|two| two == b"\n\n") {
            let mut lines = rest[..end].split(|byte| *byte == b'\n');
            let json = lines.find_map(|line| line.strip_prefix(b"data: "));
            events.extend(json.and_then(|json| serde_json::from_slice(json).ok()));
            rest = &rest[end + 2..];
        }
        self.buffer = rest.to_vec();
        if self.buffer.len() > MAX_EVENT {
            self.buffer.clear();
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::thread;

    use super::*;
    use crate::status;

    fn tcp(host: &str, port: u16) -> ServerAddress {
        ServerAddress::Tcp(host.to_owned(), port)
    }

    #[test]
    fn scheme_and_port_of_an_admin_url_are_optional() {
        assert_eq!("http://192.0.2.1:80/".parse(), Ok(tcp("192.0.2.1", 80)));
        assert_eq!("ha1".parse(), Ok(tcp("ha1", 7781)));
        assert_eq!("http://[::1]".parse(), Ok(tcp("::1", 7781)));
    }

    #[test]
    fn other_urls_are_refused() {
        for text in [
            "",
            "ftp://ha1",
            "http://ha1/metrics",
            "http://",
            "ha1:port",
            "me@ha1",
            "http://ha1?x",
            "a b",
        ] {
            assert!(text.parse::<ServerAddress>().is_err(), "{text}");
        }
    }

    /// The result of `fetch_status_json` at a server that sends these bytes.
    fn fetch_from(reply: Vec<u8>) -> Result<(String, bool), ClientError> {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("it is bound").port();
        let server = thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("a client connects");
            let mut head = [0; 1024];
            let length = stream.read(&mut head).expect("a request");
            let _ = stream.write_all(&reply);
            String::from_utf8_lossy(&head[..length]).into_owned()
        });
        let result = fetch_status_json(&tcp("127.0.0.1", port).into(), None);
        let request = server.join().expect("no panic");
        assert!(
            request.starts_with("GET /api/v1/status HTTP/1.1\r\n"),
            "{request}"
        );
        result
    }

    #[test]
    fn the_status_is_returned_with_its_json_text() {
        let body = status::tests::SAMPLE;
        let reply = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let (json, is_degraded) = fetch_from(reply.into_bytes()).expect("a status");
        assert_eq!(json, body);
        let status: Status = serde_json::from_str(body).expect("the sample is valid");
        assert_eq!(status.node, "ha1");
        assert_eq!(is_degraded, status.is_degraded());
    }

    #[test]
    fn a_reply_without_a_length_ends_with_its_connection() {
        let body = status::tests::SAMPLE;
        let reply = format!("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}");
        assert!(fetch_from(reply.into_bytes()).is_ok());
    }

    #[test]
    fn errors_of_a_node_and_replies_of_other_servers_have_different_messages() {
        let replies: [(&[u8], &str); 5] = [
            (
                b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n",
                "answers 503",
            ),
            (
                b"HTTP/1.1 503 Oh\r\nContent-Length: 17\r\n\r\n{\"detail\":\"full\"}",
                "refuses: full",
            ),
            (b"SSH-2.0-OpenSSH_9.2\r\n", "not a chinthe node"),
            (
                b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}",
                "not a chinthe node",
            ),
            (b"", "not a chinthe node"),
        ];
        for (reply, expected) in replies {
            let error = fetch_from(reply.to_vec())
                .expect_err("no status")
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_command_that_a_replaced_daemon_has_dropped_is_sent_again() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("it is bound").port();
        thread::spawn(move || {
            for reply in [
                "",
                "HTTP/1.1 503 Oh\r\nRetry-After: 1\r\nContent-Length: 0\r\n\r\n",
                "HTTP/1.1 200 OK\r\nContent-Length: 16\r\n\r\n{\"overrides\":[]}",
            ] {
                let (mut stream, _) = listener.accept().expect("a client connects");
                assert!(stream.read(&mut [0; 1024]).expect("a request") > 0);
                stream
                    .write_all(reply.as_bytes())
                    .expect("the client waits");
            }
        });
        let drain = OverrideRequest::parse(br#"{"target":{"node":"ha1"},"state":"drain"}"#);
        let reply = set_override(&tcp("127.0.0.1", port).into(), &drain.expect("it is valid"));
        assert_eq!(reply.expect("the third reply"), OverrideReply::default());
    }

    #[test]
    fn a_missing_socket_is_an_error_with_a_hint() {
        let missing =
            std::env::temp_dir().join(format!("chinthe-no-socket-{}", std::process::id()));
        let error =
            fetch_status(&ServerAddress::Socket(missing).into()).expect_err("there is no socket");
        let ClientError::Failed(Failure { message, hint }) = error else {
            panic!("{error}")
        };
        assert!(message.starts_with("cannot connect to "), "{message}");
        assert!(hint.is_some_and(|hint| hint.contains("--admin")));
    }

    #[test]
    fn events_are_found_however_the_stream_is_cut() {
        let stream =
            b"retry: 1000\n\nid: 7\ndata: {\"id\":7,\"event\":\"vip.moved\"}\n\n:\n\ndata: {}\n\n\
            id: 8\ndata: {\"id\":8,\"event\":\"a\"}\n\nid: 9";
        for size in 1..stream.len() {
            let mut parser = EventParser::default();
            let events: Vec<_> = stream
                .chunks(size)
                .flat_map(|chunk| parser.push(chunk))
                .collect();
            assert_eq!(
                events.iter().map(|event| event.id).collect::<Vec<_>>(),
                [7, 8],
                "parts of {size}"
            );
            assert_eq!(events[0].fields["event"], "vip.moved");
        }
    }
}
