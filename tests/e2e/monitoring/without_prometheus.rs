//! The guide's examples for monitoring by the exit status of `status`, and by `notify`.

use std::io::{Read, Write};
use std::net::TcpListener;

use chinthe_lab::{Node, Sandbox};

use crate::support::cluster::{self, CHINTHE, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT};
use crate::support::edit::Edit;
use crate::support::guide;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] =
    &[test_fn!(the_script_and_the_webhook_of_the_guide_report_a_dead_holder).long()];

const PAGE: &str = include_str!("../../../config/guide/monitoring.md");
const SECTION: &str = "## Without Prometheus";

/// The output of the guide's script, if it exits with `status`.
fn run_script(node: &Node, status: i32) -> Option<String> {
    let script = guide::block(PAGE, SECTION, "sh");
    let script = format!("chinthe() {{ '{CHINTHE}' \"$@\"; }}\n{script}");
    let mut shell = node.machine().command("sh");
    shell.args(["-c", &script]).exit_with(&[status]).ok()
}

/// Answers one request, if there is one, and returns it.
fn receive(webhook: &TcpListener) -> Option<String> {
    let (mut stream, _) = webhook.accept().ok()?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).ok()?;
    let reply = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
    let mut first = [0];
    stream.peek(&mut first).ok()?;
    stream.write_all(reply).ok()?;
    let mut request = String::new();
    stream.read_to_string(&mut request).ok()?;
    Some(request)
}

fn the_script_and_the_webhook_of_the_guide_report_a_dead_holder(sandbox: Sandbox) -> Outcome {
    if !is_installed("curl", "curl") {
        return Ok(());
    }
    let notify = guide::block(PAGE, SECTION, "toml")
        .with_text("https://alerts.example.test", "http://192.168.56.11:8080");
    let text = DEFAULT_CONFIG.with_options("vip.0", &notify);
    let lab = cluster::with_file(sandbox, text).start()?;
    let listen = || TcpListener::bind("192.168.56.11:8080");
    let webhook = lab.machine("web1")?.namespace().within(listen)?;
    webhook.set_nonblocking(true)?;
    let cluster = Cluster::watch(lab)?;
    let await_message = |message: &str| {
        cluster.wait_for(message, || {
            receive(&webhook).is_some_and(|request| request.contains(message))
        })
    };
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    await_message("ha1 holds vi_1")?;
    cluster.wait_for("a silent script", || {
        // ha2 may have held the VIP first, and its command is repeated until it gets an answer.
        receive(&webhook);
        run_script(ha2, 0).is_some_and(|output| output.is_empty())
    })?;

    ha1.kill9_both()?;
    assert!(run_script(ha1, 2).is_some_and(|output| output.starts_with("error: ")));
    ha1.power_off()?;
    await_message("ha2 holds vi_1")?;
    Ok(cluster.wait_for("an alarm", || {
        run_script(ha2, 2).is_some_and(|output| output.contains("no spare node"))
    })?)
}
