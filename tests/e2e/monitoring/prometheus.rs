//! A real Prometheus scrapes the cluster, and promtool checks metrics and rules.

use std::env;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use chinthe_lab::Sandbox;

use crate::support::cluster::{self, Cluster, SEED, WAIT_TIMEOUT, file};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::prometheus::{ADMIN, Prometheus, QUICK};

pub(super) const TESTS: &[Test] = &[
    test_fn!(one_active_node_of_five_before_and_after_a_failover),
    test_fn!(promtool_accepts_the_metrics),
    test_fn!(outside the_rules_pass_their_own_tests),
];

fn one_active_node_of_five_before_and_after_a_failover(sandbox: Sandbox) -> Outcome {
    if !is_installed("prometheus", "prometheus") {
        return Ok(());
    }
    let text = file(&[SEED], "2s", ADMIN);
    let lab = cluster::with_file(sandbox, text).nodes(5).start()?;
    let directory = lab.logs().with_file_name("prometheus");
    let targets: Vec<String> = lab
        .nodes()
        .iter()
        .map(|node| format!("'{}:7781'", node.machine().address()))
        .collect();
    let prometheus = Prometheus::start(
        &directory,
        &format!(
            "{QUICK}scrape_configs:\n- job_name: chinthe\n  static_configs:\n  - targets: [{}]\n",
            targets.join(", ")
        ),
    )?;
    let cluster = Cluster::watch(lab)?;
    let sees = |what: &str, query: &str, wanted: f64| {
        let mut last = None;
        let seen = cluster.lab.wait_for(
            &format!("Prometheus to see {what}"),
            2 * WAIT_TIMEOUT,
            || {
                last = Prometheus::number(query);
                last.is_some_and(|number| (number - wanted).abs() < 0.1)
            },
        );
        if seen.is_err() {
            eprintln!(
                "{query}: {last:?}\n{}",
                fs::read_to_string(directory.join("log")).unwrap_or_default()
            );
        }
        seen
    };
    sees("all five nodes", "count(up == 1)", 5.0)?;
    sees("one active node", "sum(chinthe_vip_active)", 1.0)?;
    sees(
        "ha1 active",
        "sum(chinthe_vip_active{instance=\"192.168.56.21:7781\"})",
        1.0,
    )?;
    sees(
        "five members on each node",
        "min(chinthe_cluster_members{state=\"alive\"})",
        5.0,
    )?;

    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    sees(
        "ha2 active",
        "sum(chinthe_vip_active{instance=\"192.168.56.22:7781\"})",
        1.0,
    )?;
    sees("four nodes", "count(up == 1)", 4.0)?;
    sees("one active node", "sum(chinthe_vip_active)", 1.0)?;
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.start())?;
    sees("all five nodes again", "count(up == 1)", 5.0)?;
    sees(
        "ha1 active again",
        "sum(chinthe_vip_active{instance=\"192.168.56.21:7781\"})",
        1.0,
    )?;
    sees("one active node", "sum(chinthe_vip_active)", 1.0)?;
    drop(prometheus);
    Ok(())
}

fn promtool_accepts_the_metrics(sandbox: Sandbox) -> Outcome {
    if !is_installed("promtool", "prometheus") {
        return Ok(());
    }
    let cluster = crate::support::cluster::start(sandbox)?;
    for node in cluster.lab.nodes() {
        let mut promtool = Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let mut input = promtool
            .stdin
            .take()
            .ok_or_else(|| io::Error::other("no way in"))?;
        input.write_all(node.metrics()?.as_bytes())?;
        drop(input);
        let output = promtool.wait_with_output()?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(
            output.status.success() && said.trim().is_empty(),
            "{}:\n{said}",
            node.name()
        );
    }
    Ok(())
}

fn the_rules_pass_their_own_tests() -> Outcome {
    if !is_installed("promtool", "prometheus") {
        return Ok(());
    }
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("dashboards");
    for arguments in [
        ["check", "rules", "rules.yml"],
        ["test", "rules", "rules-test.yml"],
    ] {
        Command::new("promtool")
            .args(arguments)
            .current_dir(&directory)
            .succeed()?;
    }
    Ok(())
}
