//! The daemons' logs: one line per transition of a VIP, in all formats.

use std::error::Error;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Stdio;
use std::sync::mpsc;
use std::thread;

use chinthe_lab::{LabError, Node, Sandbox};
use serde_json::Value;

use crate::support::cluster::{self, Cluster, WAIT_TIMEOUT, sum};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(every_transition_is_one_line_with_vip_from_to_and_cause),
    test_fn!(every_line_is_json_when_asked).long(),
    test_fn!(the_journal_gets_entries_with_fields).long(),
    test_fn!(events_can_be_followed_over_a_failover_and_a_restart),
];

/// The events about transitions of a VIP.
const STEPS: [&str; 4] = [
    " vip.candidate ",
    " vip.withdrawn ",
    " vip.acquired ",
    " vip.released ",
];

/// The log lines about transitions of a VIP.
fn transitions(node: &Node) -> Vec<String> {
    node.log_text()
        .lines()
        .filter(|line| STEPS.iter().any(|step| line.contains(step)))
        .map(str::to_owned)
        .collect()
}

fn every_transition_is_one_line_with_vip_from_to_and_cause(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.start())?;
    cluster.await_home()?;
    let ha2 = cluster.node("ha2")?;
    let steps = [
        ("initialize", "backup", "ready"),
        ("backup", "active", "resignation"),
        ("active", "backup", "priority"),
    ];
    cluster.wait_for("all lines", || transitions(ha2).len() >= steps.len())?;
    let lines = transitions(ha2);
    assert_eq!(lines.len(), steps.len(), "{lines:#?}");
    for (line, (from, to, cause)) in lines.iter().zip(steps) {
        for part in [
            "vip=\"vi_1\"",
            &format!("from=\"{from}\""),
            &format!("to=\"{to}\""),
            &format!("cause=\"{cause}\""),
        ] {
            assert!(line.contains(part), "{part} is missing in: {line}");
        }
    }
    let transitions = sum(ha2, "chinthe_vip_transitions_total", &[])?;
    assert!(
        (transitions - 3.0).abs() < 0.5,
        "the counters tell the same story: {transitions}"
    );
    Ok(())
}

fn every_line_is_json_when_asked(sandbox: Sandbox) -> Outcome {
    let cluster =
        Cluster::of(cluster::default_cluster(sandbox).environment("CHINTHE_LOG_FORMAT", "json"))?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.terminate())?;
    let ha1 = cluster.node("ha1")?;
    ha1.wait_exit(WAIT_TIMEOUT)?;
    cluster.wait_for("the log's end", || ha1.log_text().contains("--- ended"))?;
    let text = ha1.log_text();
    let lines: Vec<Value> = text
        .lines()
        .filter(|line| !line.starts_with("--- "))
        .map(|line| {
            serde_json::from_str(line).map_err(|e| LabError::Answer {
                node: "ha1".into(),
                problem: format!("{e}: {line}"),
            })
        })
        .collect::<Result<_, _>>()?;
    let last = lines
        .iter()
        .rfind(|line| line["event"] == "vip.released")
        .ok_or("no release")?;
    for (key, value) in [
        ("vip", "vi_1"),
        ("from", "active"),
        ("to", "initialize"),
        ("cause", "shutdown"),
    ] {
        assert_eq!(last[key], value, "{last}");
    }
    Ok(())
}

/// A socket that receives log entries in place of systemd's journal.
fn the_journal_gets_entries_with_fields(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .nodes(1)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let socket = Path::new("/run/systemd/journal/socket");
    let directory = socket.parent().ok_or("no directory")?;
    ha1.start_with(|command| {
        // Without a journal the daemon refuses to start.
        command
            .args(["run", "--log", "journald", "--node", "ha1", "--config"])
            .arg(ha1.config());
    })?;
    assert_eq!(ha1.wait_exit(WAIT_TIMEOUT)?.code(), Some(2));
    lab.wait_for("the reason", WAIT_TIMEOUT, || {
        ha1.log_text()
            .contains("error: can't connect to the journal")
    })?;
    fs::create_dir_all(directory)?;
    let journal = UnixDatagram::bind(socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o666))?;
    journal.set_read_timeout(Some(WAIT_TIMEOUT))?;
    ha1.start_with(|command| {
        command
            .args(["run", "--log", "journald", "--node", "ha1", "--config"])
            .arg(ha1.config());
    })?;
    let mut bytes = [0; 4096];
    loop {
        let length = journal.recv(&mut bytes)?;
        let entry = String::from_utf8_lossy(&bytes[..length]).into_owned();
        if entry.contains("CHINTHE_EVENT=vip.acquired\n") {
            for field in [
                "PRIORITY=6\n",
                "SYSLOG_IDENTIFIER=chinthe\n",
                "CHINTHE_VIP=vi_1\n",
                "CHINTHE_TERM=1\n",
            ] {
                assert!(entry.contains(field), "{field} in {entry}");
            }
            return Ok(());
        }
    }
}

/// `chinthe events --follow` during a takeover and a restart of the queried node.
fn events_can_be_followed_over_a_failover_and_a_restart(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    let mut follow = ha2
        .command()
        .args(["events", "--follow"])
        .stdout(Stdio::piped())
        .spawn()?;
    let lines = BufReader::new(follow.stdout.take().ok_or("no output")?).lines();
    let (told, heard) = mpsc::channel();
    thread::spawn(move || {
        lines
            .map_while(Result::ok)
            .try_for_each(|line| told.send(line))
    });
    let hear = |what: &str| -> Result<String, Box<dyn Error>> {
        loop {
            let line = heard
                .recv_timeout(WAIT_TIMEOUT)
                .map_err(|e| format!("{what}: {e}"))?;
            if line.contains(what) {
                return Ok(line);
            }
        }
    };
    hear("ha2 has started")?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    let line = hear("ha2 holds vi_1")?;
    let (time, _) = line.split_once(' ').ok_or("no time")?;
    assert!(
        ha2.log_text()
            .lines()
            .any(|logged| logged.starts_with(time) && logged.contains(" vip.acquired vip=\"vi_1\"")),
        "the log has the same event: {line}"
    );
    hear(" failover.complete ")?;
    ha2.terminate()?;
    ha2.wait_exit(WAIT_TIMEOUT)?;
    ha2.start()?;
    hear("ha2 has started")?;
    hear("ha2 holds vi_1")?;
    follow.kill()?;
    follow.wait()?;

    assert!(
        ha2.command()
            .arg("events")
            .succeed()?
            .contains(" vip.acquired ")
    );
    Ok(())
}
