//! Each node shows the events and the traffic of all nodes.

use chinthe_lab::{Node, Sandbox};

use crate::support::cluster::{self, Cluster, WAIT_TIMEOUT};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_restarted_node_shows_what_has_happened_on_a_stopped_one),
    test_fn!(a_backup_shows_the_connections_of_the_holder),
];

/// The lines of `chinthe events`, each without its time and level and with single spaces.
fn lines(node: &Node, options: &[&str]) -> Vec<String> {
    let output = node.command().arg("events").args(options).succeed();
    let words = |line: &str| {
        line.split_whitespace()
            .skip(2)
            .collect::<Vec<_>>()
            .join(" ")
    };
    output.unwrap_or_default().lines().map(words).collect()
}

/// Whether `lines` has a line for each of the `beginnings`, in their order.
fn has_in_order(lines: &[String], beginnings: &[&str]) -> bool {
    let mut lines = lines.iter();
    beginnings
        .iter()
        .all(|beginning| lines.any(|line| line.starts_with(beginning)))
}

fn a_restarted_node_shows_what_has_happened_on_a_stopped_one(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(3))?;
    let [ha1, ha2, ha3] = cluster.lab.nodes() else {
        unreachable!("the cluster has three nodes");
    };
    ha3.command().args(["drain", "myweb/web1"]).succeed()?;
    cluster.lab.web("web2")?.stop()?;
    let down = "all nodes backend.down myweb/web2 is down on all nodes: ";
    cluster.await_all("one line for web2", |node| {
        has_in_order(&lines(node, &[]), &[down])
    })?;
    for node in [ha1, ha2] {
        node.terminate()?;
        node.wait_exit(WAIT_TIMEOUT)?;
    }
    ha2.start()?;
    let story = [
        "ha3 override.set An operator has set myweb/web1 to drain",
        down,
        "ha1 node.stopping",
        "ha1 vip.released ha1 has released vi_1 (cause: shutdown).",
        "ha2 node.stopping",
        "ha2 node.started",
    ];
    cluster.wait_for("ha2 to have the history", || {
        has_in_order(&lines(ha2, &[]), &story)
    })?;
    let selected = lines(ha2, &["--node", "ha1"]);
    assert!(
        has_in_order(&selected, &story[2..4])
            && selected.iter().all(|line| line.starts_with("ha1 ")),
        "{selected:?}"
    );
    assert!(ha2.get("/")?.contains("<strong>ha1</strong> has released"));
    assert!(
        !ha2.log_text().contains("override.set"),
        "the log stays local"
    );
    Ok(())
}

fn a_backup_shows_the_connections_of_the_holder(sandbox: Sandbox) -> Outcome {
    let Cluster { parts, lab } = cluster::start(sandbox)?;
    let web1 = lab.web("web1")?;
    lab.wait_for("clients at web1", WAIT_TIMEOUT, || web1.answered() >= 10)?;
    drop(parts);
    let [ha1, ha2] = [lab.node("ha1")?, lab.node("ha2")?];
    let series = r#"chinthe_backend_connections_total{service="myweb",backend="web1"}"#;
    let count = |node: &Node| node.metric(series).ok().flatten().unwrap_or(0.0);
    lab.wait_for("ha2 to show the total of both nodes", WAIT_TIMEOUT, || {
        let total = (count(ha1) + count(ha2)).to_string();
        let status = ha2.command().arg("status").succeed().unwrap_or_default();
        let row = status.lines().find(|line| line.starts_with("  web1 "));
        let cell = format!(r#"<td data-label="New (1 min)">{total}</td>"#);
        row.and_then(|row| row.split_whitespace().nth(4)) == Some(&total)
            && ha2.get("/").is_ok_and(|page| page.contains(&cell))
    })?;
    assert!(count(ha1) > 0.0);
    Ok(())
}
