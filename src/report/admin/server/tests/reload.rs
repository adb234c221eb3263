//! Tests of `/api/v1/reload`.

use super::*;
use crate::admin::{ClientError, ReloadScope, Reloaded};

const PATH: &str = "/api/v1/reload";
const REPORT: &str = "error: a.toml:1:2: unknown key\nhint: remove it\n";

/// A daemon that accepts reloads over the socket, and refuses the configuration file for others.
pub(super) fn reload(operator: &str, cluster: bool) -> oneshot::Receiver<ReloadResult> {
    let (sender, receiver) = oneshot::channel();
    let _ = sender.send(match (operator.ends_with(" over the socket"), cluster) {
        (true, true) => Ok(reloaded()),
        (true, false) => Ok(Reloaded {
            others: [].into(),
            ..reloaded()
        }),
        (false, _) => Err(chinthe_config::ErrorReport::from_lines(REPORT)),
    });
    receiver
}

fn reloaded() -> Reloaded {
    Reloaded {
        config: "5f2c00ab12345678".into(),
        changed: vec!["myweb/web1: weight".into()],
        others: [("ha2".into(), "5f2c00ab12345678".into())].into(),
        warnings: Vec::new(),
        left_out: Vec::new(),
        other_admin_listeners: vec!["ha2".into()],
    }
}

fn post(headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "POST {PATH} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
    )
}

#[test]
fn a_reload_over_the_socket_needs_no_token_and_returns_the_changes() {
    let server = Server::start("reload");
    let target = ServerAddress::Socket(server.socket.clone()).into();
    assert_eq!(
        crate::admin::reload(
            &target,
            &ReloadScope::Cluster {
                without: Vec::new(),
                force: false,
                is_tried: false,
            }
        )
        .expect("it is reloaded"),
        reloaded()
    );
    assert!(
        crate::admin::reload(&target, &ReloadScope::Node { force: false })
            .expect("it is reloaded")
            .others
            .is_empty()
    );
}

#[test]
fn the_client_gets_the_whole_report_about_an_invalid_file() {
    let server = overrides::with_token("reload-refused");
    let target = overrides::operator(&server);
    match crate::admin::reload(&target, &ReloadScope::Node { force: false }) {
        Err(ClientError::Declined(report)) => assert_eq!(report.to_string(), REPORT.trim_end()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_reload_over_tcp_needs_the_token() {
    let server = overrides::with_token("reload-token");
    assert_eq!(problem_status(&server.send(&post("", ""))), 401);
    assert_eq!(
        problem_status(&Server::start("reload-tokenless").send(&post("", ""))),
        403
    );
    let bearer = format!("Authorization: Bearer {}\r\n", overrides::TOKEN);
    assert_eq!(problem_status(&server.send(&post(&bearer, ""))), 422);
    assert_eq!(
        problem_status(&server.send(&post(&bearer, "the file"))),
        400,
        "a node reads its own file"
    );
    let foreign_page = format!("{bearer}Origin: http://elsewhere\r\n");
    assert_eq!(problem_status(&server.send(&post(&foreign_page, ""))), 403);
}

#[test]
fn the_reload_path_allows_only_post() {
    let server = Server::start("reload-get");
    let reply = server.get(PATH);
    assert_eq!(problem_status(&reply), 405);
    assert!(reply.contains("allow: POST\r\n"), "{reply}");
}
