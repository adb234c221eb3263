//! Tracked commands, interfaces and files. Holders and priorities are those of keepalived 2.2.7 in
//! the same situations.

use std::error::Error;
use std::fs;
use std::net::TcpListener;

use chinthe_lab::{ConfigSource, LabError, Sandbox};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT};
use crate::support::echo::listen_on;
use crate::support::edit::{Edit, toml};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::{await_none, await_problem, problems};
use crate::support::program::Program;
use crate::support::reload::tell;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_command_that_hangs_loses_its_weight),
    test_fn!(an_interface_without_a_link_lowers_the_priority_or_excludes_the_node).long(),
    test_fn!(the_number_in_a_file_multiplies_the_weight).long(),
    test_fn!(a_program_that_binds_only_the_vip_fails_its_check_without_an_outage).long(),
    test_fn!(a_move_counts_only_while_the_program_runs_on_its_destination).long(),
];

fn config(check: &str, weight: i16) -> String {
    format!("{DEFAULT_CONFIG}[[check]]\nname = 'it'\n{check}\n")
        .with(
            "vip.0.track.0",
            toml(&format!("{{ check = 'it', weight = {weight} }}")),
        )
        .with_options("vip.0", "preempt_damping = false")
}

/// Waits for the priorities of ha1 and ha2, and for the holder. A node that can't hold the VIP
/// has 0.
fn expect(cluster: &Cluster, holder: &str, priorities: [u8; 2]) -> Result<(), LabError> {
    for (node, priority) in cluster.lab.nodes().iter().zip(priorities) {
        cluster.wait_for(&format!("priority {priority} on {}", node.name()), || {
            let vip = &node.status().unwrap_or_default()["vips"][0];
            if vip["state"] == "initialize" {
                priority == 0
            } else {
                vip["effective_priority"] == priority
            }
        })?;
    }
    cluster.await_holder(holder, WAIT_TIMEOUT)
}

fn a_command_that_hangs_loses_its_weight(sandbox: Sandbox) -> Outcome {
    let check = "command = ['sh', '-c', '[ ! -e /run/chinthe/hang ] || sleep 100']\ninterval = '500ms'\nfall = 1";
    let cluster = Cluster::of(cluster::with_file(sandbox, config(check, 2)))?;
    expect(&cluster, "ha1", [103, 102])?;
    fs::write(cluster.lab.machine("ha1")?.run_directory().join("hang"), "")?;
    Ok(expect(&cluster, "ha2", [101, 102])?)
}

fn a_program_that_binds_only_the_vip_fails_its_check_without_an_outage(
    sandbox: Sandbox,
) -> Outcome {
    let text = config(
        "type = 'tcp'\nport = 8080\ninterval = '200ms'\ntimeout = '2s'",
        60,
    );
    let config = ConfigSource::Text(text.without("service"));
    let lab = cluster::default_cluster(sandbox).config(config).start()?;
    let ha1 = lab.node("ha1")?;
    let await_outage = |expected: bool| {
        lab.wait_for(&format!("outage: {expected}"), WAIT_TIMEOUT, || {
            let outages = cluster::sum(ha1, "chinthe_outage", &[]);
            cluster::has_vip(ha1.machine()) && outages.is_ok_and(|count| (count > 0.0) == expected)
        })
    };
    await_outage(true)?;
    let program = listen_on(ha1.machine(), (VIP, 8080))?;
    await_outage(false)?;
    await_problem(&lab, "ha1", "check_fails", &["on `ha1`"])?;
    drop(program);
    Ok(await_outage(true)?)
}

fn a_move_counts_only_while_the_program_runs_on_its_destination(sandbox: Sandbox) -> Outcome {
    let check = "type = 'tcp'\nport = 8080\ninterval = '200ms'\ntimeout = '2s'";
    let text = config(check, 60).with_options("vip.0", "local_ports = [8080]");
    let cluster = Cluster::of(cluster::with_file(sandbox, text))?;
    let start_program = |name| -> Result<TcpListener, Box<dyn Error>> {
        let namespace = cluster.lab.machine(name)?.namespace();
        Ok(namespace.within(|| TcpListener::bind("0.0.0.0:8080"))?)
    };
    let _on_ha1 = start_program("ha1")?;
    let on_ha2 = start_program("ha2")?;
    expect(&cluster, "ha1", [161, 160])?;
    await_none(&cluster.lab, &["ha1", "ha2"])?;
    tell(&cluster.lab, &["move", "vi_1", "ha2"])?;
    drop(on_ha2);
    expect(&cluster, "ha1", [161, 101])?;

    let mut again = cluster.node("ha1")?.command();
    let error = again.args(["move", "vi_1", "ha2"]).exit_with(&[1])?;
    assert!(error.contains("can't move to `ha2`"), "{error}");
    cluster.wait_for("`explain` to name the fault", || {
        let text = cluster.lab.nodes()[0]
            .command()
            .args(["explain", "vi_1"])
            .succeed();
        text.is_ok_and(|text| text.contains("no program listens at 192.168.56.69:8080"))
    })?;
    let _on_ha2 = start_program("ha2")?;
    Ok(expect(&cluster, "ha2", [161, 161])?)
}

fn an_interface_without_a_link_lowers_the_priority_or_excludes_the_node(
    sandbox: Sandbox,
) -> Outcome {
    let text = |weight| config("interface = 'eth2'", weight);
    let cluster = Cluster::of(cluster::with_file(sandbox, text(-10)))?;
    expect(&cluster, "ha1", [91, 90])?;
    for node in cluster.lab.nodes() {
        node.machine().add_interface("eth2")?;
    }
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    for (weight, without_link) in [(-10, 91), (0, 0)] {
        for node in [ha1, ha2] {
            fs::write(node.config(), text(weight))?;
            node.reload()?;
        }
        expect(&cluster, "ha1", [101, 100])?;
        // Problems arrive later than priorities. The earlier one must not count as the next one.
        let is_over =
            || problems(ha2).is_ok_and(|all| all.iter().all(|(kind, _)| kind != "check_fails"));
        cluster.wait_for("the earlier problem to end", is_over)?;
        ha1.machine().set_carrier("eth2", false)?;
        expect(&cluster, "ha2", [without_link, 100])?;
        await_problem(
            &cluster.lab,
            "ha2",
            "check_fails",
            &["on `ha1`: the interface `eth2`"],
        )?;
        ha1.machine().set_carrier("eth2", true)?;
    }
    Ok(expect(&cluster, "ha1", [101, 100])?)
}

fn the_number_in_a_file_multiplies_the_weight(sandbox: Sandbox) -> Outcome {
    let text = config("file = '/run/chinthe/number'", 2);
    let cluster = Cluster::of(cluster::with_file(sandbox, text))?;
    expect(&cluster, "ha1", [101, 100])?;
    for (node, number, holder, priorities) in [
        ("ha2", 5, "ha2", [101, 110]),
        ("ha2", -20, "ha1", [101, 60]),
        ("ha1", -127, "ha2", [0, 60]),
        ("ha1", -126, "ha2", [1, 60]),
        ("ha1", 200, "ha1", [254, 60]),
    ] {
        fs::write(
            cluster.lab.machine(node)?.run_directory().join("number"),
            format!("{number}\n"),
        )?;
        expect(&cluster, holder, priorities)?;
    }
    let ha1 = cluster.node("ha1")?;
    // A job has begun to write the file again.
    fs::write(ha1.machine().run_directory().join("number"), "")?;
    ha1.command().arg("upgrade").succeed()?;
    assert_eq!(ha1.status()?["vips"][0]["effective_priority"], 254);
    cluster.wait_for("ha1 to explain the priority of ha2", || {
        let output = ha1.command().args(["explain", "vi_1"]).succeed();
        output.is_ok_and(|output| output.contains("60 = 100 - 40 (it)"))
    })?;
    let asked = cluster.arp_monitor.requests();
    cluster.wait_for("several reads of the file", || {
        cluster.arp_monitor.requests() >= asked + 25
    })?;
    assert_eq!(
        ha1.status()?["vips"][0]["effective_priority"],
        254,
        "an empty file keeps its number"
    );
    // A number that lowers the priority counts as a failed check.
    await_problem(&cluster.lab, "ha1", "no_spare", &["fails a tracked check"])?;
    let of_ha2 = cluster.lab.machine("ha2")?.run_directory().join("number");
    fs::write(&of_ha2, "down\n")?;
    let parts = ["`it` on `ha2` doesn't begin with a number"];
    await_problem(&cluster.lab, "ha1", "check_without_number", &parts)?;
    expect(&cluster, "ha1", [254, 100])?;
    fs::write(ha1.machine().run_directory().join("number"), "200")?;
    fs::write(&of_ha2, "0")?;
    await_none(&cluster.lab, &["ha1", "ha2"])
}
