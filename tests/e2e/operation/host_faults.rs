//! Accidents on a node's machine that must not end or stall it: a broken log, a client that leaves,
//! a stray signal.

use std::error::Error;
use std::fs::File;
use std::io::{self, Write};
use std::net::{TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use chinthe_lab::Sandbox;
use rustix::process::{Signal, kill_process};

use crate::support::cluster::{self, Cluster, WAIT_TIMEOUT, has_vip, is_ready};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::await_problem;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_node_restarts_its_daemon_and_stops_with_a_log_that_cannot_be_written),
    test_fn!(requests_whose_clients_have_gone_and_stray_signals_change_nothing).long(),
    test_fn!(a_crashed_node_returns_although_its_admin_port_was_taken).long(),
    test_fn!(a_crashed_node_reports_a_taken_port_of_a_service_and_listens_when_it_is_free).long(),
    test_fn!(a_crashed_node_returns_when_its_port_for_the_other_nodes_is_free).long(),
];

/// Kills the daemon of ha1, and lets another program `bind` one of its ports before the next daemon
/// starts.
fn crash_and_take_port<T: Send>(
    cluster: &Cluster,
    bind: fn() -> io::Result<T>,
) -> Result<Option<T>, Box<dyn Error>> {
    let ha1 = cluster.node("ha1")?;
    let launcher = ha1.launcher()?;
    let daemon = ha1.daemon()?;
    kill_process(launcher, Signal::STOP)?;
    kill_process(daemon, Signal::KILL)?;
    let mut other_program = None;
    cluster.wait_for("the port to be free", || {
        other_program = ha1.machine().namespace().within(bind).ok();
        other_program.is_some()
    })?;
    kill_process(launcher, Signal::CONT)?;
    Ok(other_program)
}

fn a_crashed_node_reports_a_taken_port_of_a_service_and_listens_when_it_is_free(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(1))?;
    let ha1 = cluster.node("ha1")?;
    let other_program = crash_and_take_port(&cluster, || TcpListener::bind("0.0.0.0:80"))?;
    await_problem(
        &cluster.lab,
        "ha1",
        "listener_missing",
        &["`myweb`", "0.0.0.0:80 is in use"],
    )?;
    assert!(!is_ready(ha1));
    cluster::assert_released(&cluster.lab, ha1.machine())?;
    ha1.command().arg("reload").succeed()?;
    let daemon = ha1.daemon()?;
    drop(other_program);
    cluster.wait_for("ha1 to hold the VIP", || {
        is_ready(ha1) && has_vip(ha1.machine())
    })?;
    assert!(
        !ha1.status()?["problems"]
            .to_string()
            .contains("listener_missing")
    );
    assert_eq!(ha1.daemon()?, daemon);
    Ok(cluster.await_home()?)
}

fn a_crashed_node_returns_when_its_port_for_the_other_nodes_is_free(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(1))?;
    let ha1 = cluster.node("ha1")?;
    let other_program = crash_and_take_port(&cluster, || UdpSocket::bind("192.168.56.21:7780"))?;
    cluster.wait_for("the error", || ha1.log_text().contains("sport = :7780"))?;
    drop(other_program);
    cluster.wait_for("another daemon", || is_ready(ha1) && has_vip(ha1.machine()))?;
    Ok(cluster.await_home()?)
}

fn a_crashed_node_returns_although_its_admin_port_was_taken(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(1))?;
    let ha1 = cluster.node("ha1")?;
    let _other_program = crash_and_take_port(&cluster, || TcpListener::bind("127.0.0.1:7781"))?;
    cluster.wait_for("another daemon", || is_ready(ha1) && has_vip(ha1.machine()))?;
    cluster.wait_for("a warning", || {
        ha1.log_text().contains("port 7781 of 127.0.0.1 is in use")
    })?;
    Ok(cluster.await_home()?)
}

fn a_node_restarts_its_daemon_and_stops_with_a_log_that_cannot_be_written(
    sandbox: Sandbox,
) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .nodes(1)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let (_stopped_reader, mut full_pipe) = io::pipe()?;
    full_pipe.write_all(&vec![b'\n'; rustix::pipe::fcntl_getpipe_size(&full_pipe)?])?;
    let logs: [(&str, OwnedFd); 3] = [
        ("a full disk", File::create("/dev/full")?.into()),
        ("a closed pipe", io::pipe()?.1.into()),
        ("a full pipe", full_pipe.into()),
    ];
    for (name, log) in logs {
        let copy = log.try_clone()?;
        ha1.start_with(|command| {
            command
                .args(["run", "--node", "ha1", "--config"])
                .arg(ha1.config())
                .stdout(copy)
                .stderr(log);
        })?;
        lab.wait_for(&format!("the start with {name}"), WAIT_TIMEOUT, || {
            is_ready(ha1)
        })?;
        let daemon = ha1.daemon()?;
        ha1.crash()?;
        lab.wait_for(&format!("another daemon with {name}"), WAIT_TIMEOUT, || {
            ha1.daemon().is_ok_and(|other| other != daemon)
                && is_ready(ha1)
                && has_vip(ha1.machine())
        })?;
        ha1.terminate()?;
        assert!(ha1.wait_exit(WAIT_TIMEOUT)?.success(), "{name}");
    }
    Ok(())
}

fn requests_whose_clients_have_gone_and_stray_signals_change_nothing(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(1))?;
    let ha1 = cluster.node("ha1")?;
    let processes =
        || Ok::<_, chinthe_lab::LabError>([ha1.launcher()?, ha1.daemon()?, ha1.guard()?]);
    let before = processes()?;
    for process in before {
        kill_process(process, Signal::USR1)?;
    }
    let ready = r#"{"target": {"backend": "myweb/web1"}, "state": "ready"}"#;
    let requests = [
        ("POST /api/v1/administration", ready, 1000),
        ("POST /api/v1/reload", "", 10),
        ("GET /api/v1/connections", "", 10),
        ("GET /api/v1/events", "", 10),
    ];
    let abandon = |line: &str, body: &str, yields: usize| -> io::Result<()> {
        let head = "HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json";
        let request = format!(
            "{line} {head}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut client = UnixStream::connect(ha1.machine().run_directory().join("admin.sock"))?;
        client.write_all(request.as_bytes())?;
        (0..yields).for_each(|_| std::thread::yield_now());
        Ok(())
    };
    for (line, body, times) in requests {
        // The clients leave at different moments of their requests.
        (0..times).try_for_each(|attempt| abandon(line, body, attempt % 50))?;
    }
    // On a busy machine all of them can have left before the daemon reads. Then further ones stay
    // longer.
    let mut yields = 50;
    cluster.wait_for("an abandoned request to arrive", || {
        yields = (yields * 2).min(1_000_000);
        abandon(requests[0].0, ready, yields).is_ok() && ha1.log_text().contains("override.set")
    })?;
    cluster.wait_for("a command to work", || {
        ha1.command()
            .args(["ready", "myweb/web1"])
            .succeed()
            .is_ok()
    })?;
    assert_eq!(processes()?, before);
    assert!(!ha1.log_text().contains("panicked"));
    Ok(cluster.await_home()?)
}
