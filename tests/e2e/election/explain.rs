//! `chinthe explain`: the reason of every node, and the order in which they take over.

use std::error::Error;

use chinthe_lab::{Lab, Node, Sandbox};

use crate::support::cluster::{self, Cluster, WAIT_TIMEOUT};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(every_node_knows_the_reasons_of_all_nodes).long(),
    test_fn!(the_second_node_of_the_explanation_takes_over),
];

/// The output of `chinthe explain vi_1`, which must succeed.
fn explain(node: &Node) -> Result<String, Box<dyn Error>> {
    Ok(node.command().args(["explain", "vi_1"]).succeed()?)
}

/// Waits until a line of the explanation contains all these words.
fn await_reason(lab: &Lab, node: &Node, words: &[&str]) -> Outcome {
    let has_words = |line: &str| words.iter().all(|word| line.contains(word));
    let what = format!("{words:?} on {}", node.name());
    lab.wait_for(&what, WAIT_TIMEOUT, || {
        explain(node).is_ok_and(|text| text.lines().any(has_words))
    })?;
    Ok(())
}

fn every_node_knows_the_reasons_of_all_nodes(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    for node in [ha1, ha2] {
        await_reason(
            &cluster.lab,
            node,
            &["ha1", "holder", "103 = 101 + 2 (myweb)"],
        )?;
        await_reason(
            &cluster.lab,
            node,
            &[
                "ha2",
                "candidate",
                "102 = 100 + 2 (myweb)",
                "lower than that of `ha1`",
            ],
        )?;
    }
    ha1.command().args(["drain", "--node", "ha1"]).succeed()?;
    for node in [ha1, ha2] {
        await_reason(
            &cluster.lab,
            node,
            &["ha1", "no candidate", "an operator has drained it"],
        )?;
    }
    ha1.command().args(["ready", "--node", "ha1"]).succeed()?;
    cluster.await_home()?;
    ha1.machine().unplug()?;
    await_reason(
        &cluster.lab,
        ha2,
        &["ha1", "no candidate", "dead or unreachable since 20"],
    )?;
    await_reason(
        &cluster.lab,
        ha1,
        &["ha1", "no candidate", "`eth1` is missing, is down"],
    )
}

fn the_second_node_of_the_explanation_takes_over(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(3))?;
    let ha2 = cluster.node("ha2")?;
    ha2.command().args(["move", "vi_1", "ha3"]).succeed()?;
    let has_order = |text: String| {
        let rows = text.lines().filter(|line| line.starts_with("ha"));
        rows.map(|row| &row[..3]).eq(["ha3", "ha1", "ha2"])
    };
    cluster.wait_for("the holder to come first", || {
        explain(ha2).is_ok_and(has_order)
    })?;
    cluster.node("ha3")?.power_off()?;
    Ok(cluster.await_holder("ha1", WAIT_TIMEOUT)?)
}
