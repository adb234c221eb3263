//! `admin.node_port` and `admin.listen`: what other machines reach, with and without TLS.

use std::error::Error;
use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use chinthe_lab::{Node, Sandbox};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::program::Program;
use crate::support::prometheus::{Prometheus, QUICK};

pub(super) const TESTS: &[Test] = &[
    test_fn!(the_node_port_allows_only_its_level_and_is_closed_on_the_vip),
    test_fn!(other_machines_get_only_node_access_at_listen_unless_they_have_the_token),
    test_fn!(prometheus_scrapes_with_tls_and_a_reload_renews_the_certificate).long(),
];

const HA1: &str = "192.168.56.21:7781";
const TOKEN: &str = "0123456789abcdef";

/// The status code of a request with the token; 0 without an answer.
fn status_of(method: &str, url: &str) -> u16 {
    let mut curl = Command::new("curl");
    curl.args([
        "-s",
        "--noproxy",
        "*",
        "-o",
        "/dev/null",
        "-w",
        "%{http_code}",
        "--oauth2-bearer",
        TOKEN,
        "-X",
        method,
        url,
    ]);
    // Besides success: no connection, an answer that is not HTTP, no answer, a reset.
    curl.exit_with(&[0, 7, 1, 52, 56])
        .expect("curl works")
        .parse()
        .expect("curl prints a number")
}

fn refusal(node: &Node) -> Result<String, Box<dyn Error>> {
    Ok(node.command().arg("reload").exit_with(&[1])?)
}

fn the_node_port_allows_only_its_level_and_is_closed_on_the_vip(sandbox: Sandbox) -> Outcome {
    if !is_installed("curl", "curl") {
        return Ok(());
    }
    let token = sandbox.directory().join("token");
    fs::write(&token, TOKEN)?;
    Command::new("chmod").arg("600").arg(&token).succeed()?;
    let file = |options: &str| {
        format!(
            "{DEFAULT_CONFIG}\n[admin]\ntoken_file = '{}'\n{options}\n",
            token.display()
        )
    };
    let cluster = Cluster::of(cluster::with_file(sandbox, file("")))?;
    let ha1 = cluster.node("ha1")?;

    let other_program = listen_on(ha1.machine(), HA1)?;
    for (options, reason) in [
        ("node_port = 7781", "`admin.node_port`: cannot listen"),
        (
            "node_port = 7781\nlisten = '0.0.0.0:7781'",
            "is also the port of `admin.listen`",
        ),
        ("certificate_file = '/a'", "no effect without `node_port`"),
    ] {
        fs::write(ha1.config(), file(options))?;
        assert!(refusal(ha1)?.contains(reason), "{options}");
    }
    drop(other_program);

    let requests = [
        ("GET", "/metrics"),
        ("GET", "/"),
        ("GET", "/api/v1/events"),
        ("GET", "/api/v1/connections"),
        ("POST", "/api/v1/reload"),
    ];
    for (options, expected) in [
        (
            "node_port = 7781\nnode_access = 'write'",
            [200, 200, 200, 200, 200],
        ),
        (
            "node_port = 7781\nnode_access = 'read'",
            [200, 200, 200, 200, 403],
        ),
        ("node_port = 7781", [200, 403, 403, 403, 403]),
        ("", [0; 5]),
    ] {
        fs::write(ha1.config(), file(options))?;
        host::prepare(ha1)?;
        ha1.command().arg("reload").succeed()?;
        assert_eq!(
            requests.map(|(method, path)| status_of(method, &format!("http://{HA1}{path}"))),
            expected,
            "{options}"
        );
        assert!(TcpStream::connect((cluster::VIP, 7781)).is_err());
        ha1.command()
            .args(["events", "--admin", "127.0.0.1"])
            .succeed()?;
        // The list of clients needs the token, also on the node itself.
        let connections = || {
            let mut command = ha1.command();
            command.args(["connections", "--admin", "127.0.0.1"]);
            command
        };
        let refusal = connections().exit_with(&[1])?;
        assert!(refusal.contains("a token is required"), "{refusal}");
        connections().arg("--token-file").arg(&token).succeed()?;
    }
    Ok(())
}

fn other_machines_get_only_node_access_at_listen_unless_they_have_the_token(
    sandbox: Sandbox,
) -> Outcome {
    let token = sandbox.directory().join("token");
    fs::write(&token, TOKEN)?;
    Command::new("chmod").arg("600").arg(&token).succeed()?;
    let file = format!(
        "{DEFAULT_CONFIG}\n[admin]\nlisten = '0.0.0.0:7781'\ntoken_file = '{}'\n",
        token.display()
    );
    let cluster = Cluster::of(cluster::with_file(sandbox, file.clone()))?;
    let (ha1, ha2) = (cluster.node("ha1")?, cluster.node("ha2")?);
    let ask_ha1 = |from: &Node, words: &[&str]| {
        let mut command = from.command();
        command.args(words).args(["--admin", HA1]);
        command
    };
    ask_ha1(ha1, &["events"]).succeed()?;
    let refusal = ask_ha1(ha2, &["events"]).exit_with(&[1])?;
    assert!(refusal.contains("need a token"), "{refusal}");
    // A drain also reads the status.
    for words in [&["events"][..], &["drain", "myweb/web1"]] {
        ask_ha1(ha2, words)
            .arg("--token-file")
            .arg(&token)
            .succeed()?;
    }
    fs::write(ha1.config(), file + "node_access = 'read'\n")?;
    ha1.command().arg("reload").succeed()?;
    ask_ha1(ha2, &["events"]).succeed()?;
    Ok(())
}

/// Creates a certificate authority in the file `ca`, and with it `node.pem` and `node.key`. Only
/// the launcher can read the key.
fn create_certificate(directory: &Path, ca: &str) -> Outcome {
    let script = "new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        $new -subj /CN=$0 -keyout ca.key -out $0 &&
        $new -subj /CN=node -CA $0 -CAkey ca.key -keyout node.key -out node.pem \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:192.168.56.21,IP:192.168.56.22";
    Command::new("sh")
        .args(["-c", script, ca])
        .current_dir(directory)
        .succeed()?;
    Ok(())
}

fn prometheus_scrapes_with_tls_and_a_reload_renews_the_certificate(sandbox: Sandbox) -> Outcome {
    if !["curl", "openssl", "prometheus"]
        .into_iter()
        .all(|program| is_installed(program, program))
    {
        return Ok(());
    }
    let directory = sandbox.directory();
    create_certificate(directory, "first")?;
    let config = format!(
        "{DEFAULT_CONFIG}\n[admin]\nnode_port = 7781\nnode_access = 'read'\ncertificate_file = '{0}/node.pem'\nkey_file = '{0}/node.key'\n",
        directory.display()
    );
    let cluster = Cluster::of(cluster::with_file(sandbox, config))?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let is_signed_by = |ca: &str| {
        let mut events = ha2.command();
        events
            .args(["events", "--admin", &format!("https://{HA1}"), "--ca-file"])
            .arg(directory.join(ca));
        events.succeed().is_ok()
    };
    // Clients that never begin their handshake don't lock others out.
    let _silent = (0..100)
        .map(|_| TcpStream::connect(HA1))
        .collect::<Result<Vec<_>, _>>()?;
    assert!(is_signed_by("first"));
    assert_eq!(status_of("GET", &format!("http://{HA1}/metrics")), 0);

    cluster.wait_for("both scrape targets", || {
        ha1.get("/api/v1/prometheus/targets")
            .is_ok_and(|targets| targets.contains("ha2"))
    })?;
    let job = ha1
        .command()
        .args(["prometheus-config", "--config"])
        .arg(ha1.config())
        .succeed()?;
    let _prometheus = Prometheus::start(
        &directory.join("prometheus"),
        &format!("{QUICK}{}", job.with_text("chinthe-ca.pem", "../first")),
    )?;
    cluster.wait_for("both nodes to be scraped", || {
        Prometheus::number("sum(up)") == Some(2.0)
    })?;

    fs::copy(directory.join("ca.key"), directory.join("node.key"))?;
    assert!(refusal(ha1)?.contains("the key belongs to another certificate"));
    fs::write(
        directory.join("node.pem"),
        "-----BEGIN CERTIFICATE-----\nMIIB",
    )?;
    assert!(refusal(ha1)?.contains("no complete certificate"));
    assert!(is_signed_by("first"));

    create_certificate(directory, "second")?;
    ha1.command().arg("reload").succeed()?;
    assert!(is_signed_by("second") && !is_signed_by("first"));
    Ok(())
}
