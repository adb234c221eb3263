//! The change of the cluster's secret while clients are served.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use chinthe_config::next_secret_path;
use chinthe_lab::{Node, Sandbox};

use crate::support::cluster::{self, Cluster, transitions};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::{await_listed, problems};
use crate::support::program::Program;
use crate::support::reload::answers;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_rotation_waits_for_all_nodes_and_causes_no_transition),
    test_fn!(the_status_names_a_byte_order_mark_in_the_secret_until_it_is_removed),
];

/// Starts `chinthe secret rotate`.
fn rotate(node: &Node, secret: &[u8]) -> Result<Child, Box<dyn std::error::Error>> {
    let mut command = node.command();
    command
        .args(["secret", "rotate", "-", "--config"])
        .arg(node.config());
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    child.stdin.take().ok_or("no input")?.write_all(secret)?;
    Ok(child)
}

/// Ends the command when it reports that it waits for this node.
fn interrupt(mut rotation: Child, late: &str) -> Outcome {
    let mut line = String::new();
    BufReader::new(rotation.stdout.as_mut().ok_or("no output")?).read_line(&mut line)?;
    assert_eq!(
        line,
        format!("waiting for `{late}` to accept the new secret\n")
    );
    rotation.kill()?;
    Ok(rotation.wait().map(drop)?)
}

/// Waits until this many nodes report that they accept two secrets, and both are alive.
fn await_change(cluster: &Cluster, expected: usize) -> Outcome {
    for node in cluster.lab.nodes() {
        cluster.wait_for(
            &format!("{} to know of {expected} changes", node.name()),
            || {
                let changes = problems(node).unwrap_or_default();
                let is_alive = |member: &serde_json::Value| member["state"] == "alive";
                changes
                    .iter()
                    .filter(|(kind, _)| kind == "secret_rotating")
                    .count()
                    == expected
                    && changes.iter().all(|(kind, _)| kind == "secret_rotating")
                    && node.status().is_ok_and(|status| {
                        status["members"]
                            .as_array()
                            .is_some_and(|members| members.iter().all(is_alive))
                    })
            },
        )?;
    }
    Ok(())
}

fn the_status_names_a_byte_order_mark_in_the_secret_until_it_is_removed(
    sandbox: Sandbox,
) -> Outcome {
    const KIND: &str = "secret_has_invisible_character";
    let lab = cluster::default_cluster(sandbox).nodes(1).start()?;
    let ha1 = lab.node("ha1")?;
    lab.wait_for("ha1 to start", cluster::WAIT_TIMEOUT, || {
        cluster::is_ready(ha1)
    })?;
    let clean = fs::read(ha1.secret())?;
    let saved = [b"\xef\xbb\xbf", &clean[..]].concat();
    assert_eq!(rotate(ha1, &saved)?.wait()?.code(), Some(1));
    fs::write(ha1.secret(), saved)?;
    ha1.command().arg("reload").succeed()?;
    await_listed(&lab, "ha1", KIND, &["U+FEFF (byte order mark)"])?;
    fs::write(ha1.secret(), clean)?;
    ha1.command().arg("reload").succeed()?;
    let is_gone = || problems(ha1).is_ok_and(|all| all.iter().all(|(kind, _)| kind != KIND));
    Ok(lab.wait_for("the note to end", cluster::WAIT_TIMEOUT, is_gone)?)
}

fn a_rotation_waits_for_all_nodes_and_causes_no_transition(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    await_change(&cluster, 0)?;
    let before = transitions(ha1)? + transitions(ha2)?;
    let began = Instant::now();
    let old = fs::read(ha1.secret())?;
    let new = ha1.command().arg("secret").succeed()?.into_bytes();
    assert_eq!(rotate(ha1, b"too short")?.wait()?.code(), Some(1));
    assert!(!next_secret_path(ha1.secret()).exists());

    // By mistake the nodes get different secrets.
    interrupt(rotate(ha1, &new)?, "ha2")?;
    await_change(&cluster, 1)?;
    interrupt(
        rotate(ha2, ha2.command().arg("secret").succeed()?.as_bytes())?,
        "ha1",
    )?;
    await_change(&cluster, 2)?;
    assert!(fs::read(ha1.secret())? == old && fs::read(ha2.secret())? == old);

    // ha2 uses the new secret first. After further reloads it still accepts the old one.
    let mut first = rotate(ha2, &new)?;
    cluster.wait_for("ha2 to use it", || {
        fs::read(ha2.secret()).is_ok_and(|used| used == new)
    })?;
    first.kill()?;
    first.wait()?;
    for _ in 0..2 {
        ha2.command().arg("reload").succeed()?;
    }
    answers(&cluster, Instant::now() + Duration::from_secs(1), 1)?;
    await_change(&cluster, 2)?;

    for mut rotation in [rotate(ha1, &new)?, rotate(ha2, &new)?] {
        assert!(rotation.wait()?.success());
    }
    assert_eq!(fs::read(ha1.secret())?, new);
    await_change(&cluster, 0)?;
    assert!((transitions(ha1)? + transitions(ha2)? - before).abs() < f64::EPSILON);
    assert_eq!(cluster.client.tally(began).failed(), 0);
    // The guard's resignation is sealed with the new secret, too.
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    Ok(())
}
