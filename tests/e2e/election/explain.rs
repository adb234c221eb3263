//! `chinthe explain`: the reason of every node, and a forecast that comes true.

use std::error::Error;

use chinthe_lab::{Lab, Node, Sandbox};

use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;
use crate::support::scene::{self, PATIENCE};

pub(super) const TESTS: &[Test] = &[
    test_fn!(every_node_knows_the_reasons_of_all_nodes),
    test_fn!(a_forecast_comes_true),
];

/// The output of `chinthe explain vi_1`, which must succeed.
fn explain(node: &Node, arguments: &[&str]) -> Result<String, Box<dyn Error>> {
    Ok(node
        .command()
        .args(["explain", "vi_1"])
        .args(arguments)
        .succeed()?)
}

/// Waits until a line of the explanation contains all these words.
fn await_reason(lab: &Lab, node: &Node, words: &[&str]) -> Outcome {
    let has_words = |line: &str| words.iter().all(|word| line.contains(word));
    let what = format!("{words:?} on {}", node.name());
    lab.wait_for(&what, PATIENCE, || {
        explain(node, &[]).is_ok_and(|text| text.lines().any(has_words))
    })?;
    Ok(())
}

fn every_node_knows_the_reasons_of_all_nodes(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    let ha1 = scene.node("ha1")?;
    let ha2 = scene.node("ha2")?;
    for node in [ha1, ha2] {
        await_reason(
            &scene.lab,
            node,
            &["ha1", "holder", "103 = 101 + 2 (myweb)"],
        )?;
        await_reason(
            &scene.lab,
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
            &scene.lab,
            node,
            &["ha1", "no candidate", "an operator drains it"],
        )?;
    }
    ha1.command().args(["ready", "--node", "ha1"]).succeed()?;
    scene.await_home()?;
    ha1.machine().unplug()?;
    await_reason(&scene.lab, ha2, &["ha1", "no candidate", "dead since 20"])?;
    await_reason(
        &scene.lab,
        ha1,
        &["ha1", "no candidate", "`eth1` is missing, is down"],
    )
}

fn a_forecast_comes_true(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    let ha1 = scene.node("ha1")?;
    let ha2 = scene.node("ha2")?;
    for node in [ha1, ha2] {
        for (changes, holder) in [
            ("ha2 down", "ha1"),
            ("myweb down on ha1", "ha2"),
            ("ha1 down", "ha2"),
        ] {
            let text = explain(node, &["--if", changes])?;
            assert!(
                text.starts_with(&format!("`{holder}` would hold `vi_1` if {changes}\n")),
                "{text}"
            );
        }
    }
    let error = explain(ha1, &["--if", "ha7 down"])
        .expect_err("there is no such node")
        .to_string();
    assert!(
        error.contains("error: `--if`: there is no node") && error.contains("hint: "),
        "{error}"
    );
    ha1.power_off()?;
    scene.await_holder("ha2", PATIENCE).map_err(Into::into)
}
