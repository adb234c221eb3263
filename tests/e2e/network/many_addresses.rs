//! Many addresses, VIPs and interfaces, and several daemons on one machine.

use std::fmt::Write as _;
use std::fs;
use std::process::{Child, Stdio};

use chinthe_lab::{ConfigSource, Machine, Node, Sandbox};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, WAIT_TIMEOUT};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::nftables::has_table;
use crate::support::program::{Program, WELL_OR_DEGRADED};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_vip_with_500_addresses_is_fenced_on_1000_interfaces).heavy(),
    test_fn!(many_vips_are_taken_over_and_handed_back_with_one_move_each).heavy(),
    test_fn!(gossip_carries_views_and_a_reload_with_many_services_and_backends).heavy(),
    test_fn!(two_daemons_on_one_machine_have_a_fence_each).long(),
];

/// The number of VIPs. An unoptimized daemon is too slow for 300:
/// `cargo test --release --test e2e -- many_addresses:: --ignored` tests those.
const MANY: usize = if cfg!(debug_assertions) { 60 } else { 300 };

/// The configuration of a second daemon on a machine, with an address, ports and a socket of its
/// own.
const SECOND: &str = r#"
[cluster]
name = "second"
seeds = []

[cluster.nodes]
second = "192.168.56.31"

[admin]
listen = "127.0.0.1:7791"
socket = "/run/chinthe/second.sock"

[[vip]]
name = "vi_2"
address = "192.168.56.79"
interface = "eth1"
"#;

/// Adds interfaces that are connected in pairs.
fn add_interfaces(machine: &Machine, count: usize) -> Outcome {
    let mut commands = String::new();
    for number in 0..count / 2 {
        writeln!(
            commands,
            "link add spare{number} type veth peer name other{number}"
        )?;
    }
    let file = machine.run_directory().join("interfaces");
    fs::write(&file, commands)?;
    machine.command("ip").arg("-batch").arg(&file).succeed()?;
    Ok(())
}

fn a_vip_with_500_addresses_is_fenced_on_1000_interfaces(sandbox: Sandbox) -> Outcome {
    let addresses =
        (0..499).map(|number| format!(", \"10.1.{}.{}\"", number / 200, 1 + number % 200));
    let addresses = format!("\"192.168.56.69\"{}", addresses.collect::<String>());
    let config = DEFAULT_CONFIG.with_addresses(&addresses);
    let lab = cluster::with_short_hang_timeout(sandbox)
        .config(ConfigSource::Text(config))
        .without_daemons()
        .start()?;
    for node in lab.nodes() {
        add_interfaces(node.machine(), 1000)?;
        node.start()?;
    }
    let cluster = Cluster::watch(lab)?;
    let ha1 = cluster.node("ha1")?;
    let mut status = Value::Null;
    cluster.wait_for("the fence", || {
        status = ha1.status().unwrap_or_default();
        status["vips"][0]["fence"] == "on"
    })?;
    cluster.moves_within(cluster::FAILOVER, "ha2", |lab| lab.node("ha1")?.stop_both())?;
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.cont())?;
    cluster.assert_one_answerer();
    Ok(())
}

/// Gossip has room for 256 keys of a node, so none may belong to a service.
fn gossip_carries_views_and_a_reload_with_many_services_and_backends(sandbox: Sandbox) -> Outcome {
    const SERVICES: usize = 260;
    const IN_LAST: usize = 520;
    let mut config = DEFAULT_CONFIG.to_owned();
    for number in 1..=SERVICES {
        let port = 2000 + number;
        write!(
            config,
            "\n[[service]]\nname = 's{number}'\nlisten = ['0.0.0.0:{port}']\npath_check = false\n"
        )?;
        for backend in 0..if number == SERVICES { IN_LAST } else { 1 } {
            write!(
                config,
                "[[service.backend]]\nname = 'b{backend}'\naddress = '192.168.56.11:80'\n"
            )?;
        }
    }
    let lab = cluster::with_file(sandbox, config).start()?;
    let ha1 = lab.node("ha1")?;
    lab.wait_for("the views of ha2", WAIT_TIMEOUT, || {
        let status = ha1.status().unwrap_or_default();
        let backends = status["services"][SERVICES]["backends"]
            .as_array()
            .into_iter()
            .flatten();
        backends
            .filter(|backend| backend["views"]["ha2"] == "up")
            .count()
            == IN_LAST
    })?;
    ha1.command().args(["reload", "--cluster"]).succeed()?;
    Ok(())
}

/// The number of addresses with the prefix length 32 that `ip address show` lists with this filter.
fn count_vips(node: &Node, filter: &[&str]) -> usize {
    let mut command = node.machine().command("ip");
    command.args(["-oneline", "-4", "address", "show"]);
    let listing = command.args(filter).succeed().expect("ip works");
    listing.lines().filter(|line| line.contains("/32")).count()
}

fn many_vips_are_taken_over_and_handed_back_with_one_move_each(sandbox: Sandbox) -> Outcome {
    let mut config = DEFAULT_CONFIG.to_owned();
    for number in 0..MANY - 1 {
        let address = format!("10.1.{}.{}", number / 200, 1 + number % 200);
        write!(
            config,
            "\n[[vip]]\nname = \"more{number}\"\naddress = \"{address}\"\ninterface = \"eth1\"\n\
             priority = {{ ha1 = 101, ha2 = 100 }}\ntrack = [{{ service = \"myweb\", weight = 2 }}]\n"
        )?;
    }
    let cluster = Cluster::of(cluster::with_file(sandbox, config))?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let held = |node| count_vips(node, &["dev", "eth1"]);
    let anywhere = |node| count_vips(node, &[]);
    cluster.wait_for("ha1 to hold all VIPs", || held(ha1) == MANY)?;
    cluster.moves_to("ha2", |_| ha1.kill9_daemon())?;
    cluster.wait_for("ha2 to hold all VIPs", || held(ha2) == MANY)?;
    assert_eq!(held(ha1), 0);
    // The guard resigns first. Then it hides the addresses on the loopback interface for a moment, so
    // that the resets for their clients can leave.
    cluster.wait_for("the hidden addresses to go", || anywhere(ha1) == 0)?;
    let before = ha2.log_text().len();
    cluster.moves_to("ha1", |_| ha1.start())?;
    cluster.wait_for("the failback", || held(ha1) == MANY && anywhere(ha2) == 0)?;
    let log = ha2.log_text();
    let (_, later) = log[before..]
        .split_once("vip.released")
        .ok_or("ha2 has released no VIP")?;
    assert!(
        !later.contains("vip.acquired"),
        "VIPs went back and forth: {later}"
    );
    assert!(
        !log.contains("hold_expired"),
        "a hold ended while others were set up: {log}"
    );
    cluster.assert_one_answerer();
    Ok(())
}

fn two_daemons_on_one_machine_have_a_fence_each(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let machine = ha1.machine();
    machine.add_address([192, 168, 56, 31], 24)?;
    let file = machine.run_directory().join("second.toml");
    fs::write(&file, SECOND)?;
    let second = ha1
        .command()
        .args(["run", "--node", "second", "--config"])
        .arg(&file)
        .stdout(Stdio::null())
        .spawn()?;
    let fence = || {
        let mut command = ha1.command();
        let output = command
            .args(["status", "--json", "--admin", "http://127.0.0.1:7791"])
            .exit_with(WELL_OR_DEGRADED)
            .ok()?;
        let status: Value = serde_json::from_str(&output).ok()?;
        (status["vips"][0]["state"] == "active").then(|| status["vips"][0]["fence"].clone())
    };
    cluster.wait_for("the fence of the second daemon", || {
        fence().is_some_and(|on| on == "on")
    })?;
    stop(second)?;
    assert!(has_table(machine)?, "the first daemon still has its fence");
    assert_eq!(ha1.status()?["vips"][0]["fence"], "on");
    assert!(
        !ha1.log_text().contains("removed the fence"),
        "{}",
        ha1.log_text()
    );
    cluster.assert_one_answerer();
    Ok(())
}

fn stop(mut daemon: Child) -> Outcome {
    kill_process(Pid::from_child(&daemon), Signal::TERM)?;
    assert!(daemon.wait()?.success());
    Ok(())
}
