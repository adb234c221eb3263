//! Tests of the server over real sockets: its replies, and its limits for hostile clients.

mod events;
mod overrides;
mod reload;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::thread;
use std::time::Instant as Clock;

use tokio::sync::{oneshot, watch};

use super::*;
use crate::admin::{
    Daemon, HostNames, OverrideList, OverrideRequest, OverrideResult, ReloadResult, RequestCounts,
    ServerAddress, bind_socket, bind_tcp, fetch_status,
};
use crate::status::{self, Status};
use crate::telemetry::MetricsFormat;

/// The timeout for a reply. It is enough on a busy machine, and only a failing test waits this
/// long.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A server in a thread of its own, with both listeners.
struct Server {
    port: u16,
    socket: PathBuf,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

/// A daemon with fixed replies.
struct TestDaemon {
    metrics: String,
    /// The age of the status that the daemon returns, in milliseconds.
    age_ms: u64,
    tokens: Vec<chinthe_config::Token>,
}

impl Default for TestDaemon {
    fn default() -> Self {
        Self {
            metrics: "metric 1\n".to_owned(),
            age_ms: 100,
            tokens: Vec::new(),
        }
    }
}

static STATUS: LazyLock<Status> = LazyLock::new(|| {
    let mut status: Status = serde_json::from_str(status::tests::SAMPLE).expect("a valid status");
    status.vips.push(status::Vip {
        name: "vi 2".to_owned(),
        state: status::VipState::Backup,
        ..status.vips[0].clone()
    });
    status.conditions = vec![
        ("listeners".to_owned(), true),
        ("health checks".to_owned(), false),
    ];
    status
});

impl Daemon for TestDaemon {
    fn status(&self) -> Status {
        let mut status = STATUS.clone();
        status.age_ms = self.age_ms;
        let age = Duration::from_millis(self.age_ms);
        let hang = crate::status::Problem::ControlLoopHangs { age }.describe(&status.node);
        if age > Duration::from_millis(1800) {
            status.problems.push(hang);
        }
        status
    }

    fn tokens(&self) -> Vec<chinthe_config::Token> {
        self.tokens.clone()
    }

    fn metrics(&self, _format: MetricsFormat, _requests: RequestCounts) -> Vec<String> {
        self.metrics
            .split_inclusive(' ')
            .map(str::to_owned)
            .collect()
    }

    fn scrape_targets(&self) -> BTreeMap<String, String> {
        BTreeMap::from([
            ("ha2".to_owned(), "192.0.2.2:7781".to_owned()),
            ("ha1".to_owned(), "[2001:db8::1]:7781".to_owned()),
        ])
    }

    fn overrides(&self) -> OverrideList {
        overrides::drained("ha1")
    }

    fn set_override(
        &self,
        request: OverrideRequest,
        _operator: crate::admin::Operator,
    ) -> oneshot::Receiver<OverrideResult> {
        overrides::set(&request)
    }

    fn upgrade(&self, operator: String, _if_new: bool) -> oneshot::Receiver<ReloadResult> {
        self.reload(operator, crate::admin::ReloadScope::Node { force: false })
    }

    fn reload(
        &self,
        operator: String,
        scope: crate::admin::ReloadScope,
    ) -> oneshot::Receiver<ReloadResult> {
        reload::reload(
            &operator,
            scope != crate::admin::ReloadScope::Node { force: false },
        )
    }

    fn adopt(
        &self,
        _: crate::admin::AdoptRequest,
        _: String,
    ) -> oneshot::Receiver<crate::admin::AdoptResult> {
        oneshot::channel().1
    }

    fn dropped_events(&self) -> u64 {
        5
    }
}

impl Server {
    fn start(name: &str) -> Self {
        Self::with_limits(name, Limits::default())
    }

    fn with_limits(name: &str, limits: Limits) -> Self {
        Self::with(name, limits, TestDaemon::default(), None)
    }

    fn with(
        name: &str,
        limits: Limits,
        mut daemon: TestDaemon,
        token: Option<chinthe_config::Token>,
    ) -> Self {
        daemon.tokens.extend(token);
        let directory =
            std::env::temp_dir().join(format!("chinthe-admin-{name}-{}", std::process::id()));
        let socket = directory.join("admin.sock");
        let tcp = bind_tcp("127.0.0.1:0".parse().expect("an address")).expect("a free port");
        let port = tcp.local_addr().expect("it is bound").port();
        let listeners = Listeners {
            tcp: Some(tcp),
            socket: Some(bind_socket(&socket, None).expect("the path is free")),
            node: None,
        };
        let events = events::three();
        let sources = Sources {
            daemon: Box::new(daemon),
            events,
            names: HostNames::new(&["x"], ""),
            owed_replies: watch::Sender::default(),
        };
        let (stop, stopped) = oneshot::channel();
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.expect("a runtime").block_on(async {
                tokio::select! {
                    ended = serve_with_limits(listeners, sources, limits) => panic!("it ended: {ended:?}"),
                    _ = stopped => {}
                }
            });
        });
        Self {
            port,
            socket,
            stop: Some(stop),
            thread: Some(thread),
        }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(("127.0.0.1", self.port)).expect("the server listens");
        stream
            .set_read_timeout(Some(TIMEOUT))
            .expect("a valid timeout");
        stream
            .set_write_timeout(Some(TIMEOUT))
            .expect("a valid timeout");
        stream
    }

    fn connect_to_socket(&self) -> UnixStream {
        let stream = UnixStream::connect(&self.socket).expect("the server listens");
        stream
            .set_read_timeout(Some(TIMEOUT))
            .expect("a valid timeout");
        stream
    }

    /// Sends a request over TCP. Returns everything until the server closes the connection.
    fn send(&self, request: &str) -> String {
        let mut stream = self.connect();
        stream
            .write_all(request.as_bytes())
            .expect("the server reads");
        read_all(&mut stream)
    }

    fn get(&self, path: &str) -> String {
        self.send(&format!(
            "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
        ))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.stop.take());
        let ended = self.thread.take().map(thread::JoinHandle::join);
        let socket_is_gone = !self.socket.exists();
        let _ = std::fs::remove_dir_all(self.socket.parent().expect("it has a directory"));
        if !thread::panicking() {
            assert!(
                ended.is_some_and(|ended| ended.is_ok()),
                "the server panicked"
            );
            assert!(socket_is_gone, "the socket still exists");
        }
    }
}

/// Reads until the end of the stream, or until a reset.
fn read_all(stream: &mut impl Read) -> String {
    let mut bytes = Vec::new();
    if let Err(error) = stream.read_to_end(&mut bytes) {
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset, "{error}");
    }
    String::from_utf8(bytes).expect("text")
}

fn body(reply: &str) -> &str {
    reply.split_once("\r\n\r\n").expect("a head").1
}

/// Asserts that a reply is a problem document, and returns its status code.
fn problem_status(reply: &str) -> u64 {
    assert!(
        reply.contains("content-type: application/problem+json\r\n"),
        "{reply}"
    );
    let problem: serde_json::Value = serde_json::from_str(body(reply)).expect("JSON");
    for field in ["type", "title", "detail"] {
        assert!(problem[field].is_string(), "{reply}");
    }
    problem["status"].as_u64().expect("a number")
}

#[test]
fn every_path_has_an_endpoint() {
    let server = Server::start("paths");
    for path in routes::PATHS {
        let reply = server.get(path);
        assert!(!reply.starts_with("HTTP/1.1 404 "), "{path}: {reply}");
    }
}

#[test]
fn metrics_are_plain_text_by_default() {
    let server = Server::start("metrics");
    let reply = server.get("/metrics");
    assert!(reply.starts_with("HTTP/1.1 200 OK\r\n"), "{reply}");
    assert!(
        reply.contains("content-type: text/plain; version=0.0.4; charset=utf-8\r\n"),
        "{reply}"
    );
    assert_eq!(body(&reply), "metric 1\n");
}

#[test]
fn metrics_are_compressed_for_clients_that_accept_gzip() {
    let server = Server::start("gzip");
    let mut stream = TcpStream::connect(("127.0.0.1", server.port)).expect("the server listens");
    stream
        .write_all(b"GET /metrics HTTP/1.0\r\nAccept-Encoding: gzip\r\n\r\n")
        .expect("it reads");
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply).expect("it replies");
    let start = reply
        .windows(4)
        .position(|bytes| bytes == b"\r\n\r\n")
        .expect("the header ends")
        + 4;
    assert!(String::from_utf8_lossy(&reply[..start]).contains("content-encoding: gzip\r\n"));
    let text = std::io::read_to_string(flate2::read::GzDecoder::new(&reply[start..]));
    assert_eq!(text.expect("it is gzip"), "metric 1\n");
}

#[test]
fn metrics_are_open_metrics_for_clients_that_prefer_it() {
    let server = Server::start("open-metrics");
    let reply = server.send(
        "GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\nAccept: application/openmetrics-text;version=1.0.0,*/*;q=0.1\r\n\r\n",
    );
    let content_type =
        "content-type: application/openmetrics-text; version=1.0.0; charset=utf-8\r\n";
    assert!(reply.contains(content_type), "{reply}");
}

#[test]
fn scrape_targets_have_the_format_of_prometheus_sorted_by_name() {
    let server = Server::start("targets");
    let reply = server.get("/api/v1/prometheus/targets");
    assert!(
        reply.contains("content-type: application/json\r\n"),
        "{reply}"
    );
    let json = r#"[{"targets":["[2001:db8::1]:7781"],"labels":{"cluster":"myweb","node":"ha1"}},{"targets":["192.0.2.2:7781"],"labels":{"cluster":"myweb","node":"ha2"}}]"#;
    assert_eq!(body(&reply).trim_end(), json);
}

#[test]
fn the_status_is_the_same_over_tcp_and_the_socket() {
    let server = Server::start("status");
    let socket = ServerAddress::Socket(server.socket.clone()).into();
    let status = fetch_status(&socket).expect("a status");
    let over_socket = crate::admin::fetch_status_json(&socket, None).expect("a status");
    let tcp = ServerAddress::Tcp("127.0.0.1".to_owned(), server.port).into();
    let over_tcp = crate::admin::fetch_status_json(&tcp, None).expect("a status");
    assert_eq!(over_socket.1, status.is_degraded());
    assert_eq!(over_socket, over_tcp);
    assert_eq!(status.vips[0].holder.as_deref(), Some("ha1"));
}

#[test]
fn a_head_request_gets_no_body() {
    let server = Server::start("head");
    let reply = server.send("HEAD /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    assert!(reply.starts_with("HTTP/1.1 200 OK\r\n"), "{reply}");
    assert!(reply.contains("content-length: 9\r\n"), "{reply}");
    assert_eq!(body(&reply), "");
}

#[test]
fn readyz_names_the_conditions_that_are_not_met() {
    let server = Server::start("ready");
    let ready = server.get("/readyz");
    assert_eq!(problem_status(&ready), 503);
    assert!(ready.contains("not ready: health checks"), "{ready}");
    let verbose = server.get("/readyz?verbose");
    assert!(verbose.starts_with("HTTP/1.1 503 "), "{verbose}");
    assert_eq!(
        body(&verbose),
        "[+] control loop: ok\n[+] listeners: ok\n[-] health checks: not ok\nnot ready\n"
    );
}

#[test]
fn all_health_endpoints_fail_if_the_control_loop_hangs() {
    let healthy = Server::start("runs");
    assert!(healthy.get("/livez").starts_with("HTTP/1.1 200 OK\r\n"));
    let daemon = TestDaemon {
        age_ms: 3000,
        ..TestDaemon::default()
    };
    let server = Server::with("hangs", Limits::default(), daemon, None);
    for path in ["/livez", "/readyz", "/active?vip=vi_1"] {
        let reply = server.get(path);
        assert_eq!(problem_status(&reply), 503, "{path}");
        assert!(
            reply.contains("the control loop of `ha1` has not run for 3 s"),
            "{path}: {reply}"
        );
    }
    let verbose = server.get("/readyz?verbose");
    assert!(
        body(&verbose).starts_with("[-] control loop: not ok\n"),
        "{verbose}"
    );
}

#[test]
fn active_is_200_on_the_holder_only() {
    let server = Server::start("active");
    assert!(
        server
            .get("/active?vip=vi_1")
            .starts_with("HTTP/1.1 200 OK\r\n")
    );
    assert_eq!(problem_status(&server.get("/active?vip=vi%202")), 503);
    assert_eq!(problem_status(&server.get("/active?vip=vi_3")), 404);
    assert_eq!(problem_status(&server.get("/active")), 400);
}

#[test]
fn unknown_paths_wrong_methods_and_unexpected_bodies_are_problems() {
    let server = Server::start("problems");
    assert_eq!(problem_status(&server.get("/metrics/")), 404);
    let post = server.send(
        "POST /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
    );
    assert_eq!(problem_status(&post), 405);
    assert!(post.contains("allow: GET, HEAD\r\n"), "{post}");
    let with_body = "GET /metrics HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabc";
    assert_eq!(problem_status(&server.send(with_body)), 400);
    let chunked = "GET /metrics HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
    assert_eq!(problem_status(&server.send(chunked)), 400);
}

#[test]
fn a_web_page_of_another_host_can_read_nothing_over_tcp() {
    let server = Server::start("rebinding");
    let request =
        "GET /api/v1/status HTTP/1.1\r\nHost: rebind.example:7781\r\nConnection: close\r\n\r\n";
    let reply = server.send(request);
    assert_eq!(problem_status(&reply), 421);
    assert!(
        reply.contains("use its IP address, or `localhost`, `x`"),
        "{reply}"
    );
    let metrics = server.send(&request.replace("/api/v1/status", "/metrics"));
    assert!(
        metrics.starts_with("HTTP/1.1 200 OK\r\n"),
        "Prometheus may use any name"
    );
    let mut stream = server.connect_to_socket();
    stream
        .write_all(request.as_bytes())
        .expect("the server reads");
    assert!(
        read_all(&mut stream).starts_with("HTTP/1.1 200 OK\r\n"),
        "browsers can't use the Unix socket"
    );
}

#[test]
fn one_connection_serves_several_requests() {
    let server = Server::start("keepalive");
    let mut stream = server.connect_to_socket();
    let requests = "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".repeat(2)
        + "GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    stream
        .write_all(requests.as_bytes())
        .expect("the server reads");
    assert_eq!(read_all(&mut stream).matches("metric 1\n").count(), 3);
}

#[test]
fn invalid_requests_are_refused_and_the_next_client_is_served() {
    let server = Server::start("garbage");
    for garbage in [
        "\0\u{1}\u{2}\r\n\r\n",
        "GET\r\n\r\n",
        "GET / HTTP/9.9\r\n\r\n",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    ] {
        let reply = server.send(garbage);
        assert!(
            reply.is_empty() || reply.starts_with("HTTP/1.1 400 "),
            "{garbage:?}: {reply}"
        );
    }
    assert!(server.get("/metrics").starts_with("HTTP/1.1 200 OK\r\n"));
}

#[test]
fn a_head_that_is_too_large_is_refused() {
    let server = Server::start("huge");
    for head in [
        "X: y\r\n".repeat(MAX_HEADERS + 1),
        format!("X: {}\r\n", "y".repeat(2 * MAX_HEAD)),
    ] {
        let mut stream = server.connect();
        // The write may fail, because the server can close the connection before it has read
        // everything.
        let _ = stream.write_all(format!("GET /metrics HTTP/1.1\r\n{head}\r\n").as_bytes());
        let reply = read_all(&mut stream);
        assert!(
            reply.is_empty() || reply.starts_with("HTTP/1.1 431 "),
            "{reply}"
        );
    }
    assert!(server.get("/metrics").starts_with("HTTP/1.1 200 OK\r\n"));
}

/// Limits with a short idle timeout, for tests of clients that stall.
fn short_timeout() -> Limits {
    Limits {
        idle_timeout: Duration::from_millis(50),
        ..Limits::default()
    }
}

#[test]
fn a_client_that_never_completes_its_request_is_disconnected() {
    let server = Server::with_limits("slow", short_timeout());
    let mut stream = server.connect();
    let started = Clock::now();
    // Send the request byte by byte. That does not count as activity, so the server closes the
    // connection.
    while stream.write_all(b"G").is_ok() {
        assert!(started.elapsed() < TIMEOUT, "it is still connected");
        thread::yield_now();
    }
}

#[test]
fn a_client_that_does_not_read_its_reply_is_disconnected() {
    // The reply is larger than the sockets' buffers, so the server has to wait for the client.
    const REPLY: usize = 64 << 20;
    let daemon = TestDaemon {
        metrics: "x".repeat(REPLY),
        ..TestDaemon::default()
    };
    let server = Server::with("stuck", short_timeout(), daemon, None);
    let mut stream = server.connect_to_socket();
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
        .expect("the server reads");
    let mut start = [0; 64];
    stream.read_exact(&mut start).expect("the reply has begun");
    wait_until_closed(&stream);
    assert!(read_all(&mut stream).len() < REPLY);
}

/// Waits until the other side has closed the connection, without reading.
fn wait_until_closed(stream: &impl AsFd) {
    use rustix::event::{PollFd, PollFlags, poll};
    let mut fds = [PollFd::new(stream, PollFlags::RDHUP)];
    let timeout = rustix::time::Timespec {
        tv_sec: 20,
        tv_nsec: 0,
    };
    assert_eq!(
        poll(&mut fds, Some(&timeout)).expect("poll"),
        1,
        "it is still open"
    );
}

#[test]
fn a_new_connection_replaces_the_idlest_one_when_there_are_too_many() {
    let server = Server::with_limits(
        "crowd",
        Limits {
            connections: 4,
            ..Limits::default()
        },
    );
    let crowd: Vec<TcpStream> = (0..8).map(|_| server.connect()).collect();
    assert!(server.get("/metrics").starts_with("HTTP/1.1 200 OK\r\n"));
    wait_until_closed(&crowd[0]);
    // The Unix socket still works, because each listener has its own limit.
    assert!(fetch_status(&ServerAddress::Socket(server.socket.clone()).into()).is_ok());
}
