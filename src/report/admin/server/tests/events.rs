//! Tests of `/api/v1/events`: the list, the stream, and its limits.

use std::io::{BufRead, BufReader};
use std::ops::ControlFlow;

use super::*;
use crate::admin::{EventList, EventLog, fetch_events, follow_events};
use crate::telemetry::Record;
use crate::telemetry::record::Text;

const REASON: &str = "exit status 7, output: password";

/// Three events with the ids 101 to 103.
pub(super) fn three() -> EventLog {
    let log = EventLog::default();
    for microsecond in 101..=103 {
        let mut record = Record {
            at: jiff::Timestamp::from_microsecond(microsecond).expect("a valid timestamp"),
            level: tracing::Level::INFO,
            text: Text::Event("check.down".into()),
            fields: serde_json::Map::from_iter([
                ("reason".into(), REASON.into()),
                ("brief".into(), "exit status 7".into()),
            ]),
        };
        record.set_origin("ha1", 1, microsecond.unsigned_abs());
        log.push(record);
    }
    log
}

fn ids(events: &EventList) -> Vec<u64> {
    events.events.iter().map(|event| event.id).collect()
}

/// Requests the stream with additional headers. Returns the head of the reply, and a reader for the
/// body.
fn subscribe(server: &Server, headers: &str) -> (String, BufReader<TcpStream>) {
    let mut stream = server.connect();
    let request = "GET /api/v1/events HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n";
    stream
        .write_all(format!("{request}{headers}\r\n").as_bytes())
        .expect("the server reads");
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(reader.read_line(&mut head).expect("a head"), 0, "{head}");
    }
    (head, reader)
}

/// The first `count` ids of a stream.
fn read_ids(reader: &mut impl BufRead, count: usize) -> Vec<u64> {
    let lines = reader
        .lines()
        .map(|line| line.expect("the stream continues"));
    lines
        .filter_map(|line| line.strip_prefix("id: ")?.parse().ok())
        .take(count)
        .collect()
}

#[test]
fn the_list_has_all_events_or_those_after_an_id() {
    let server = Server::start("events");
    let events =
        fetch_events(&ServerAddress::Socket(server.socket.clone()).into()).expect("a list");
    assert_eq!(
        (ids(&events), events.dropped, events.node.as_str()),
        (vec![101, 102, 103], 5, "ha1")
    );
    let reply = server.get("/api/v1/events?after=102");
    assert_eq!(
        ids(&serde_json::from_str(body(&reply)).expect("a list")),
        [103]
    );
    assert_eq!(
        problem_status(&server.get("/api/v1/events?after=yesterday")),
        400
    );
}

#[test]
fn the_stream_continues_after_the_last_event_id() {
    let server = Server::start("stream");
    let (head, mut reader) = subscribe(&server, "");
    assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
    assert!(
        head.contains("content-type: text/event-stream\r\n"),
        "{head}"
    );
    assert_eq!(read_ids(&mut reader, 3), [101, 102, 103]);
    let (_, mut reader) = subscribe(&server, "Last-Event-ID: 101\r\n");
    assert_eq!(read_ids(&mut reader, 2), [102, 103]);
    let (head, _) = subscribe(&server, "Last-Event-ID: the-last\r\n");
    assert!(head.starts_with("HTTP/1.1 400 "), "{head}");
}

#[test]
fn the_client_follows_the_stream_until_its_handler_breaks() {
    let server = Server::start("follow");
    let target = ServerAddress::Tcp("127.0.0.1".to_owned(), server.port).into();
    let mut received = Vec::new();
    let result = follow_events(&target, 0, |event| {
        received.push(event.id);
        if received.len() == 3 {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    assert!(result.is_ok(), "{result:?}");
    assert_eq!(received, [101, 102, 103]);
}

#[test]
fn a_subscriber_stays_connected_as_long_as_it_reads() {
    let limits = Limits {
        idle_timeout: Duration::from_millis(60),
        ..Limits::default()
    };
    let server = Server::with_limits("reading", limits);
    let (_, mut reader) = subscribe(&server, "");
    // Reading 20 keepalive comments takes several times the idle timeout.
    let lines = reader
        .by_ref()
        .lines()
        .map(|line| line.expect("the stream continues"));
    assert_eq!(lines.filter(|line| line == ":").take(20).count(), 20);
}

#[test]
fn too_many_subscribers_over_tcp_are_refused_and_all_others_are_served() {
    let server = Server::with_limits(
        "crowded-stream",
        Limits {
            connections: 40,
            ..Limits::default()
        },
    );
    let all: Vec<_> = (0..33).map(|_| subscribe(&server, "")).collect();
    let refused = all
        .iter()
        .filter(|(head, _)| head.starts_with("HTTP/1.1 503 "))
        .count();
    assert_eq!(refused, 1);
    let mut first = None;
    let followed = follow_events(
        &ServerAddress::Socket(server.socket.clone()).into(),
        0,
        |event| {
            first = Some(event.id);
            ControlFlow::Break(())
        },
    );
    assert!(
        followed.is_ok() && first == Some(101),
        "the Unix socket has its own limit: {followed:?}"
    );
    assert!(server.get("/metrics").starts_with("HTTP/1.1 200 OK\r\n"));
}

#[test]
fn only_the_socket_and_the_token_get_the_output_of_commands() {
    const TOKEN: &str = "0123456789abcdef";
    let token = Some(chinthe_config::Token::with_all_rights(TOKEN));
    let server = Server::with("output", Limits::default(), TestDaemon::default(), token);
    let tcp = ServerAddress::Tcp("127.0.0.1".into(), server.port);
    for (address, token, expected) in [
        (ServerAddress::Socket(server.socket.clone()), None, REASON),
        (tcp.clone(), Some(TOKEN), REASON),
        (tcp, None, "exit status 7"),
    ] {
        let token = token.map(str::to_owned);
        let target = crate::admin::AdminServer::new(address, Vec::new(), token);
        let list = fetch_events(&target).expect("a list");
        assert_eq!(list.events[0].fields["reason"], expected);
        let followed = follow_events(&target, 0, |event| {
            assert_eq!(event.fields["reason"], expected);
            ControlFlow::Break(())
        });
        followed.expect("a stream");
    }
}
