//! The reports to systemd, received by a socket of the test. `tests/scripts/package` has the same under a
//! real systemd.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use chinthe_lab::Sandbox;
use rustix::process::{Signal, kill_process};

use crate::support::cluster::{self, WAIT_TIMEOUT};
use crate::support::harness::{Outcome, Test, test_fn};

pub(super) const TESTS: &[Test] = &[test_fn!(
    the_reports_follow_the_node_from_start_to_stop_and_commands_cannot_send_any
)];

const CHECK: &str = r#"
[[check]]
name = "environment"
command = ["sh", "-c", "echo \"[$NOTIFY_SOCKET$WATCHDOG_USEC$WATCHDOG_PID]\"; exit 1"]
"#;

/// Reads reports until one has all these parts.
fn await_report(socket: &UnixDatagram, parts: &[&str]) -> Outcome {
    let mut bytes = [0; 4096];
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let length = socket.recv(&mut bytes)?;
        let report = String::from_utf8_lossy(&bytes[..length]);
        if parts.iter().all(|part| report.contains(part)) {
            return Ok(());
        }
        assert!(
            Instant::now() < deadline,
            "no report has {parts:?}; the last one: {report}"
        );
    }
}

fn the_reports_follow_the_node_from_start_to_stop_and_commands_cannot_send_any(
    sandbox: Sandbox,
) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .nodes(1)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    fs::write(ha1.config(), fs::read_to_string(ha1.config())? + CHECK)?;
    let path = "/run/notify";
    let socket = UnixDatagram::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
    socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
    ha1.start_with(|command| {
        command.envs([
            ("NOTIFY_SOCKET", path),
            ("WATCHDOG_USEC", "400000"),
            ("WATCHDOG_PID", "1"),
        ]);
        command
            .args(["run", "--node", "ha1", "--config"])
            .arg(ha1.config());
    })?;
    await_report(&socket, &["STATUS=starting\nWATCHDOG=1\n"])?;
    await_report(
        &socket,
        &["STATUS=ha1 holds vi_1", "READY=1\n", "WATCHDOG=1\n"],
    )?;
    lab.wait_for(
        "the check's output and the hint in the log",
        WAIT_TIMEOUT,
        || {
            let log = ha1.log_text();
            log.lines().any(|line| {
                line.contains("exit status 1, output: [] ") && line.contains("systemd unit")
            })
        },
    )?;

    // The control loop stands still with its launcher; all other threads of the daemon continue.
    kill_process(ha1.launcher()?, Signal::STOP)?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    lab.wait_for("the end of the reports", WAIT_TIMEOUT, || {
        socket.recv(&mut [0; 4096]).is_err()
    })?;
    socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
    kill_process(ha1.launcher()?, Signal::CONT)?;
    await_report(&socket, &["WATCHDOG=1\n"])?;

    ha1.crash()?;
    await_report(&socket, &["STATUS=starting\n"])?;
    await_report(&socket, &["STATUS=ha1 holds vi_1", "WATCHDOG=1\n"])?;
    ha1.terminate()?;
    await_report(&socket, &["STOPPING=1\n"])
}
