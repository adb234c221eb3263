//! Tests of `/api/v1/administration`: who may set an override, and the replies.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::admin::{
    OverrideEntry, OverrideRefused, OverrideReply, OverrideSetting, parse_node, read_token,
    set_override,
};
use crate::status::AdminState;
use chinthe_config::Token;
use chinthe_core::OverrideTarget;

const PATH: &str = "/api/v1/administration";
pub(super) const TOKEN: &str = "a-token-of-the-tests-0123456789";
const DRAIN: &str = r#"{"target":{"node":"ha1"},"state":"drain","for":"30m"}"#;

pub(super) fn drained(node: &str) -> OverrideList {
    OverrideList {
        entries: vec![OverrideEntry {
            owner: None,
            close_after: None,
            target: OverrideTarget::Node {
                node: node.to_owned(),
            },
            setting: OverrideSetting::State(AdminState::Drain),
            since: "2026-11-22T10:00:00Z".parse().expect("a valid timestamp"),
            expires: None,
            by: "ha1".to_owned(),
            author: None,
            reason: None,
        }],
    }
}

/// A daemon that knows only the node `ha1`. It drops requests for `dropped`, and never answers
/// those for `busy`.
pub(super) fn set(request: &OverrideRequest) -> oneshot::Receiver<OverrideResult> {
    let OverrideTarget::Node { node } = &request.target else {
        panic!("the tests use only nodes")
    };
    let (sender, receiver) = oneshot::channel();
    let _ = match node.as_str() {
        "ha1" => sender.send(Ok(OverrideReply {
            owner: None,
            ended: None,
            overrides: drained(node),
            warnings: Vec::new(),
        })),
        "full" => sender.send(Err(OverrideRefused::TooMany)),
        "cut" => sender.send(Err(OverrideRefused::Unconfirmed(vec!["ha2".into()]))),
        "dropped" => return receiver,
        "busy" => {
            std::mem::forget(sender);
            return receiver;
        }
        other => sender.send(Err(OverrideRefused::UnknownTarget(format!(
            "there is no node `{other}`"
        )))),
    };
    receiver
}

pub(super) fn with_token(name: &str) -> Server {
    Server::with(
        name,
        Limits::default(),
        TestDaemon::default(),
        Some(token(name)),
    )
}

fn token(name: &str) -> Token {
    let path =
        std::env::temp_dir().join(format!("chinthe-admin-token-{name}-{}", std::process::id()));
    fs::write(&path, format!("{TOKEN}\n")).expect("a temporary file can be written");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("the file is ours");
    let token =
        Token::with_all_rights(&read_token(&path, fs::File::open(&path)).expect("a valid token"));
    fs::remove_file(&path).expect("the file exists");
    token
}

fn post(headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "POST {PATH} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: application/json\r\n\
         {headers}Content-Length: {length}\r\n\r\n{body}"
    )
}

impl Server {
    fn send_to_socket(&self, request: &str) -> String {
        let mut stream = self.connect_to_socket();
        // The write may fail, because the server can close the connection before it has read
        // everything.
        let _ = stream.write_all(request.as_bytes());
        read_all(&mut stream)
    }
}

fn is_ok(reply: &str) -> bool {
    reply.starts_with("HTTP/1.1 200 OK\r\n")
}

#[test]
fn over_the_socket_no_token_is_needed() {
    let server = Server::start("change");
    let reply = server.send_to_socket(&post("", DRAIN));
    assert!(is_ok(&reply), "{reply}");
    assert_eq!(
        serde_json::from_str::<OverrideList>(body(&reply)).expect("a list"),
        drained("ha1")
    );
}

#[test]
fn all_clients_can_read_the_overrides() {
    let server = Server::start("list");
    let reply = server.get(PATH);
    assert!(is_ok(&reply), "{reply}");
    assert_eq!(
        serde_json::from_str::<OverrideList>(body(&reply)).expect("a list"),
        drained("ha1")
    );
    let put = server.send(&post("", DRAIN).replacen("POST", "PUT", 1));
    assert_eq!(problem_status(&put), 405);
    assert!(put.contains("allow: GET, HEAD, POST\r\n"), "{put}");
}

#[test]
fn a_server_without_a_token_refuses_all_changes_over_tcp() {
    let server = Server::start("tokenless");
    let bearer = format!("Authorization: Bearer {TOKEN}\r\n");
    for headers in ["", &bearer, "Authorization: Bearer \r\n"] {
        let reply = server.send(&post(headers, DRAIN));
        let expected = if headers.is_empty() { 403 } else { 401 };
        assert_eq!(problem_status(&reply), expected, "{reply}");
        assert!(reply.contains("admin.token_file"), "{reply}");
    }
}

#[test]
fn over_tcp_only_the_right_token_is_accepted() {
    let server = with_token("token");
    let reply = server.send(&post(&format!("Authorization: Bearer {TOKEN}\r\n"), DRAIN));
    assert!(is_ok(&reply), "{reply}");
    let half = &TOKEN[..20];
    for headers in [
        String::new(),
        format!("Authorization: {TOKEN}\r\n"),
        format!("Authorization: Basic {TOKEN}\r\n"),
        format!("Authorization: Bearer {half}\r\n"),
        format!("Authorization: Bearer {TOKEN}x\r\n"),
        "Authorization: Bearer\r\n".to_owned(),
        "Authorization: Bearer \u{ff}\r\n".to_owned(),
    ] {
        let reply = server.send(&post(&headers, DRAIN));
        assert_eq!(problem_status(&reply), 401, "{headers:?}: {reply}");
        assert!(reply.contains("www-authenticate: Bearer\r\n"), "{reply}");
    }
    assert!(is_ok(&server.send_to_socket(&post("", DRAIN))));
}

/// The server as a client with the token asks it.
pub(super) fn operator(server: &Server) -> crate::admin::AdminServer {
    let address = ServerAddress::Tcp("127.0.0.1".into(), server.port);
    crate::admin::AdminServer::new(address, Vec::new(), Some(TOKEN.into()))
}

#[test]
fn the_nodes_own_page_can_change_something_with_the_token_over_tcp() {
    let server = with_token("own-origin");
    let own = format!("Authorization: Bearer {TOKEN}\r\nOrigin: http://x\r\n");
    assert!(is_ok(&server.send(&post(&own, DRAIN))));
    assert_eq!(
        problem_status(&server.send(&post("Origin: http://x\r\n", DRAIN))),
        401
    );
    assert_eq!(
        problem_status(&server.send_to_socket(&post(&own.replace("//x", "//y"), DRAIN))),
        403
    );
    assert_eq!(
        problem_status(&server.send(&post(&own.replace("http://x", "https://x"), DRAIN))),
        403
    );
}

#[test]
fn a_page_behind_a_proxy_for_the_socket_needs_the_token() {
    let server = with_token("page-at-socket");
    let send = |token: &str| {
        let headers = format!("Authorization: Bearer {token}\r\nOrigin: http://x\r\n");
        server.send_to_socket(&post(&headers, DRAIN))
    };
    assert_eq!(problem_status(&send("a-token-that-is-wrong")), 401);
    assert_eq!(
        problem_status(&server.send_to_socket(&post("Origin: http://x\r\n", DRAIN))),
        401
    );
    assert!(is_ok(&send(TOKEN)));
}

#[test]
fn other_web_pages_cannot_change_anything() {
    let server = with_token("origin");
    let headers = format!("Authorization: Bearer {TOKEN}\r\nOrigin: http://127.0.0.1:7781\r\n");
    assert_eq!(problem_status(&server.send(&post(&headers, DRAIN))), 403);
    assert_eq!(
        problem_status(&server.send_to_socket(&post("Origin: null\r\n", DRAIN))),
        403
    );
    // A form on any web page can send `text/plain` without asking, so that type is refused.
    let plain = post("", DRAIN).replace("application/json", "text/plain");
    assert_eq!(problem_status(&server.send_to_socket(&plain)), 415);
}

#[test]
fn a_request_that_fails_gets_a_problem_with_the_reason() {
    let server = Server::start("badchange");
    let drain = |node: &str| DRAIN.replace("ha1", node);
    for (text, status, detail) in [
        (String::new(), 400, "EOF"),
        ("{".to_owned(), 400, "EOF"),
        ("\u{0}\u{ff}".to_owned(), 400, "expected value"),
        ("[".repeat(4000), 400, ""),
        (
            r#"{"target":{"node":"ha1"}}"#.to_owned(),
            400,
            "`state` or `weight`",
        ),
        (drain("ha9"), 404, "there is no node `ha9`"),
        (
            drain("full"),
            503,
            "maximum number of overrides, 1000; end one",
        ),
        (drain("dropped"), 503, "try again"),
        (" ".repeat(4097), 413, "4096"),
        (" ".repeat(1 << 20), 413, "4096"),
    ] {
        let reply = server.send_to_socket(&post("", &text));
        assert_eq!(problem_status(&reply), status, "{reply}");
        assert!(reply.contains(detail), "{reply}");
    }
}

#[test]
fn a_body_without_an_announced_length_is_limited_too() {
    let server = Server::start("chunks");
    let head = post("", "").replace("Content-Length: 0", "Transfer-Encoding: chunked");
    let chunk = format!("1000\r\n{}\r\n", " ".repeat(4096));
    let reply = server.send_to_socket(&format!("{head}{}0\r\n\r\n", chunk.repeat(3)));
    assert_eq!(problem_status(&reply), 413, "{reply}");
    let length = DRAIN.len();
    let reply = server.send_to_socket(&format!("{head}{length:x}\r\n{DRAIN}\r\n0\r\n\r\n"));
    assert!(is_ok(&reply), "{reply}");
}

#[test]
fn a_daemon_that_does_not_answer_in_time_is_a_problem() {
    let server = Server::start("busy");
    let reply = server.send_to_socket(&post("", &DRAIN.replace("ha1", "busy")));
    assert_eq!(problem_status(&reply), 503, "{reply}");
}

#[test]
fn a_client_that_never_completes_its_body_is_disconnected() {
    let server = Server::with_limits("body", short_timeout());
    let mut stream = server.connect_to_socket();
    stream
        .write_all(&post("", DRAIN).as_bytes()[..150])
        .expect("the server reads");
    assert_eq!(read_all(&mut stream), "");
}

#[test]
fn the_client_sends_its_token_and_reports_the_reason_of_a_refusal() {
    let server = with_token("client");
    let drain = |node: &str| OverrideRequest {
        further_weights: Vec::new(),
        wait: false,
        dry_run: false,
        owner: None,
        close_after: None,
        force: false,
        reason: None,
        target: parse_node(node).expect("a valid name"),
        settings: vec![OverrideSetting::State(AdminState::Drain)],
        duration: None,
    };
    let socket = ServerAddress::Socket(server.socket.clone()).into();
    let tcp = ServerAddress::Tcp("127.0.0.1".to_owned(), server.port).into();
    assert_eq!(
        set_override(&socket, &drain("ha1"))
            .expect("it is set")
            .overrides,
        drained("ha1")
    );
    assert_eq!(
        set_override(&operator(&server), &drain("ha1"))
            .expect("it is set")
            .overrides,
        drained("ha1")
    );
    let refused = set_override(&tcp, &drain("ha1")).expect_err("the token is missing");
    assert!(
        refused.to_string().contains("refuses: a token is required"),
        "{refused}"
    );
    let report = chinthe_config::ErrorReport::from(refused).to_string();
    assert!(
        report.contains("\nhint: give the file with the token: `--token-file"),
        "{report}"
    );
    let cut = set_override(&socket, &drain("cut")).expect_err("ha2 is cut off");
    assert!(
        cut.to_string()
            .contains("reports: the override is set, but `ha2` has not"),
        "{cut}"
    );
    let unknown = set_override(&socket, &drain("ha9")).expect_err("there is no such node");
    assert!(
        unknown
            .to_string()
            .ends_with("refuses: there is no node `ha9`"),
        "{unknown}"
    );
}
