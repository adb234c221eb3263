//! `chinthe reload --cluster` with nodes that can't follow.

use std::error::Error;
use std::fs;
use std::process::Command;

use chinthe_lab::{ConfigSource, LabError, Node, Sandbox};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT, backend, is_ready};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::await_problem;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(all_nodes_reload_or_none),
    test_fn!(a_node_that_never_appeared_or_has_stopped_prevents_it).long(),
    test_fn!(a_dead_node_does_not_prevent_its_removal).long(),
    test_fn!(a_dead_node_does_not_prevent_the_change_of_its_address).long(),
];

fn reload(node: &Node) -> Command {
    let mut command = node.command();
    command.args(["reload", "--cluster"]);
    command
}

fn assert_weight(nodes: &[Node], weight: u16) -> Result<(), LabError> {
    for node in nodes {
        assert_eq!(backend(node, "web1")?["weight"], weight, "{}", node.name());
    }
    Ok(())
}

fn all_nodes_reload_or_none(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(3))?;
    let nodes = cluster.lab.nodes();
    let ha1 = cluster.node("ha1")?;
    let ha3 = cluster.node("ha3")?;
    cluster.wait_for("the views of ha3", || {
        backend(ha1, "web1").is_ok_and(|backend| backend["views"]["ha3"] == "up")
    })?;
    let file = |weight: u16| {
        DEFAULT_CONFIG
            .with_options("service.0.backend.0", &format!("weight = {weight}"))
            .with_item("service.0.listen.1", "0.0.0.0:8082")
    };
    let write_all = |weight| {
        nodes
            .iter()
            .try_for_each(|node| fs::write(node.config(), file(weight)))
    };
    let assert_refused = |reason: &str| -> Outcome {
        let errors = reload(ha1).exit_with(&[1])?;
        assert!(
            errors.starts_with("error: node `ha3`: ") && errors.contains(reason),
            "{errors}"
        );
        assert!(errors.contains("\nhint: no node has reloaded"), "{errors}");
        Ok(())
    };

    write_all(2)?;
    let other_program = listen_on(ha3.machine(), "0.0.0.0:8082")?;
    assert_refused("0.0.0.0:8082 is in use")?;
    drop(other_program);
    fs::write(ha3.config(), file(2) + "mistake = 1\n")?;
    assert_refused("unknown key `mistake`")?;
    fs::write(ha3.config(), DEFAULT_CONFIG)?;
    assert_refused("`chinthe apply /etc/chinthe/chinthe.toml`")?;
    fs::write(ha3.config(), file(2) + "[admin]\nnode_port = 7782\n")?;
    assert_refused("its configuration file differs")?;
    assert_weight(nodes, 1)?;

    // All nodes have reloaded when the command ends.
    write_all(2)?;
    reload(ha1).succeed()?;
    assert_weight(nodes, 2)?;

    // Configuration management runs the command on all nodes at the same time.
    write_all(3)?;
    let commands: Vec<_> = nodes.iter().map(|node| reload(node).spawn()).collect();
    for command in commands {
        assert!(command?.wait()?.success());
    }
    assert_weight(nodes, 3)?;

    // A node may have its own listeners.
    fs::write(
        ha3.config(),
        file(3) + "[admin]\nlisten = '127.0.0.1:7799'\n",
    )?;
    let printed = reload(ha1).succeed()?;
    let found: Vec<&str> = printed
        .lines()
        .filter(|line| line.starts_with("note: "))
        .collect();
    assert_eq!(
        found,
        ["note: the configuration file of `ha3` differs in `admin.listen` or `admin.socket`"]
    );

    // A node that is left out doesn't reload, although it runs.
    write_all(4)?;
    reload(ha1).args(["--without", "ha3"]).succeed()?;
    assert_weight(&nodes[..2], 4)?;
    assert_weight(&nodes[2..], 3)?;
    assert!(
        reload(ha1)
            .args(["--without", "ha9"])
            .exit_with(&[1])?
            .contains("`ha9`")
    );

    ha3.power_off()?;
    for node in &nodes[..2] {
        fs::write(node.config(), file(5))?;
    }
    assert_refused("it is dead")?;
    assert_refused("`chinthe reload --cluster --without ha3`")?;
    assert_weight(&nodes[..2], 4)?;
    reload(ha1).args(["--without", "ha3"]).succeed()?;
    assert_weight(&nodes[..2], 5)?;
    ha3.power_on()?;
    await_problem(&cluster.lab, "ha1", "configuration_differs", &["`ha3`"])?;
    assert_refused("its configuration file differs")
}

fn a_node_that_never_appeared_or_has_stopped_prevents_it(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    ha1.start()?;
    lab.wait_for("ha1 to be ready", WAIT_TIMEOUT, || is_ready(ha1))?;
    let errors = reload(ha1).exit_with(&[1])?;
    assert!(errors.starts_with("error: node `ha2`: "), "{errors}");
    ha2.start()?;
    lab.wait_for("ha2 to be ready", WAIT_TIMEOUT, || is_ready(ha2))?;
    ha2.terminate()?;
    ha2.wait_exit(WAIT_TIMEOUT)?;
    ha1.command().arg("upgrade").succeed()?;
    let errors = reload(ha1).exit_with(&[1])?;
    assert!(
        errors.starts_with("error: node `ha2`: it is stopped"),
        "{errors}"
    );
    let printed = reload(ha1).args(["--without", "ha2"]).succeed()?;
    assert!(printed.contains("note: `ha2` is left out"), "{printed}");
    Ok(())
}

fn with_ha3(address: &str) -> String {
    DEFAULT_CONFIG.with_options("cluster.nodes", &format!("ha3 = '{address}'"))
}

fn assert_dead_ha3_prevents_it(ha1: &Node) -> Outcome {
    let errors = reload(ha1).exit_with(&[1])?;
    assert!(
        errors.starts_with("error: node `ha3`: it is dead"),
        "{errors}"
    );
    Ok(())
}

/// Three nodes. ha3 dies, and the others reload to `text`.
fn reload_beside_dead_ha3(sandbox: Sandbox, text: &str) -> Result<Cluster, Box<dyn Error>> {
    let file = ConfigSource::Text(with_ha3("192.168.56.23"));
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(3).config(file))?;
    let ha1 = cluster.node("ha1")?;
    cluster.wait_for("the views of ha3", || {
        backend(ha1, "web1").is_ok_and(|backend| backend["views"]["ha3"] == "up")
    })?;
    cluster.node("ha3")?.power_off()?;
    assert_dead_ha3_prevents_it(ha1)?;
    cluster.lab.nodes()[..2]
        .iter()
        .try_for_each(|node| fs::write(node.config(), text))?;
    assert!(reload(ha1).succeed()?.contains("also reloaded: ha2"));
    Ok(cluster)
}

fn a_dead_node_does_not_prevent_its_removal(sandbox: Sandbox) -> Outcome {
    let cluster = reload_beside_dead_ha3(sandbox, DEFAULT_CONFIG)?;
    let ha1 = cluster.node("ha1")?;
    // Now neither the running nor the new file has ha3, but it is still a member.
    assert!(reload(ha1).succeed()?.contains("also reloaded: ha2"));
    Ok(cluster.wait_for("a healthy status", || {
        ha1.command().arg("status").succeed().is_ok()
    })?)
}

fn a_dead_node_does_not_prevent_the_change_of_its_address(sandbox: Sandbox) -> Outcome {
    let cluster = reload_beside_dead_ha3(sandbox, &with_ha3("192.168.56.24"))?;
    // The new machine has not started, so it would miss the next change.
    assert_dead_ha3_prevents_it(cluster.node("ha1")?)
}
