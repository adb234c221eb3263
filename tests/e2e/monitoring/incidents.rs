//! The notifications of each incident. It happens to real nodes, and their scrapes are replayed to
//! the rules and to Alertmanager. An incident that harms clients or redundancy gives one
//! notification, two at most, and none of its alerts resolves while it lasts.
//!
//! The table has several parts, so that their tests can run side by side.

mod faults;
mod recording;

use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use chinthe_lab::{Node, Sandbox};
use serde_json::Value;

use self::faults::{ask, ask_and_reset, fail_app2, fail_quiet, only_wait, serve};
use self::recording::Recording;
use crate::support::alerting::{Alertmanager, evaluate};
use crate::support::cluster::{Cluster, VIP, WAIT_TIMEOUT};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::shop::{Behaviour, CONFIG};

const TIMEOUT: Duration = Duration::from_secs(600);

pub(super) const TESTS: &[Test] = &[
    test_fn!(each_fault_of_a_backend_gives_the_notification_of_its_cause)
        .long()
        .within(TIMEOUT),
    test_fn!(each_fault_of_a_node_gives_the_notification_of_its_cause)
        .long()
        .within(TIMEOUT),
    test_fn!(each_fault_of_a_vip_or_a_limit_gives_the_notification_of_its_cause)
        .long()
        .within(TIMEOUT),
    test_fn!(routine_work_gives_no_notification)
        .long()
        .within(TIMEOUT),
    test_fn!(healthy_traffic_and_what_no_fact_shows_give_no_notification)
        .long()
        .within(TIMEOUT),
    test_fn!(a_backend_that_fails_its_clients_is_in_the_verdict_and_open_connections_are_listed)
        .long(),
];

/// A name, an addition to the configuration, what happens, and all notifications in the order of
/// the alphabet. Each has the name and severity of its alerts, and the labels that all of them have.
type Incident = (
    &'static str,
    &'static str,
    fn(&mut Recording<'_>) -> Outcome,
    &'static [&'static str],
);

/// A service with one backend, and without clients of the cluster.
const QUIET: &str = r#"
[[service]]
name = "quiet"
listen = ["192.168.56.69:83"]
backend = [{ name = "spare", address = "spare.test:83" }]
"#;

const KERNEL: &str = r#"
[[service]]
name = "quiet"
listen = ["192.168.56.69:83"]
forward = "kernel"
backend = [{ name = "app1", address = "192.168.56.11:81" }, { name = "spare", address = "192.168.56.11:83" }]
"#;

/// Disables `db`, the last table of the configuration. Its backends are on one machine, so one side
/// of a split would also have an outage of that service, some seconds later.
const WITHOUT_DB: &str = "enabled = false\n";

const TRACKED_CHECK: &str = r#"
[[check]]
name = "demote"
file = "/run/chinthe/demote"

[[vip]]
name = "vi_3"
address = "192.168.56.71/24"
interface = "eth1"
priority = { ha1 = 105, ha2 = 104 }
track = [{ check = "demote", weight = -10 }]
"#;

#[rustfmt::skip]
const BACKENDS: &[Incident] = &[
    ("a service has no backend, and Prometheus restarts", "", faults::restart_prometheus_without_backends, &["ServiceEmpty critical service=web"]),
    ("a backend answers its check with 503", "", faults::answer_503, &["BackendDown warning backend=app2 service=app"]),
    ("a backend is down, and later one of another service", "", faults::stop_a_second_backend, &["BackendDown warning", "BackendDown warning backend=web1 service=web"]),
    ("a backend resets", "", |it| fail_app2(it, Behaviour::Resets), &["BackendSilent warning backend=app2 service=app"]),
    ("the only backend of a quiet service resets each client", QUIET, |it| fail_quiet(it, Behaviour::Resets, ask), &["ServiceSilent critical service=quiet"]),
    ("the only backend hangs from the daemon's start on", QUIET, |it| fail_quiet(it, Behaviour::Hangs, ask), &["ServiceSilent critical service=quiet"]),
    ("a backend hangs, and clients give up with a reset", QUIET, |it| fail_quiet(it, Behaviour::Hangs, ask_and_reset), &["ServiceSilent critical service=quiet"]),
    ("a backend's name doesn't resolve", QUIET, faults::remove_name, &["LookupFails warning backend=spare service=quiet"]),
];

#[rustfmt::skip]
const NODES: &[Incident] = &[
    ("a node loses its power, and a backend is down", "", faults::lose_node_and_backend, &["BackendDown warning backend=web1 service=web", "NodeDown warning node=ha1"]),
    ("a node stays stopped", "", faults::stop_cleanly, &["NodeStopped warning node=ha3"]),
    ("all nodes are down for over an hour", "", faults::lose_all_power, &["ClusterUnreachable critical"]),
    ("Prometheus can't reach the holder", "", |it| it.alter_with(faults::hide_holder), &["NodeNotScraped warning node=ha1"]),
    ("a spare crashes every two minutes", "", faults::crash_repeatedly, &["NodeRestarts warning node=ha3"]),
    ("one node has a wrong secret", "", faults::use_wrong_secret, &["PeerRefused warning"]),
    ("one node has another file", "", faults::change_one_file, &["ConfigDiffers warning node=ha3"]),
    ("the clock jumps", "", faults::set_clock_ahead, &["Problem warning kind=clocks_differ"]),
    ("IP forwarding is off with kernel forwarding", KERNEL, faults::switch_forwarding_off, &["Problem warning kind=forwarding_missing", "VipNoHolder critical"]),
];

#[rustfmt::skip]
const VIPS: &[Incident] = &[
    ("the network splits", WITHOUT_DB, faults::split, &["NetworkSplit warning", "VipTwoHolders critical"]),
    ("a link flaps", "", faults::flap, &["VipFlapping warning"]),
    ("a tracked check flaps every minute", TRACKED_CHECK, faults::flap_check, &["CheckFlapping warning check=demote node=ha1 vip=vi_3"]),
    ("a firewall closes the port on the holder", "", faults::close_port, &["PathFails warning node=ha1 service=web"]),
    ("a service has no backend, and all firewalls close another port", "", faults::close_port_beside_empty_service, &["ServiceEmpty critical service=web", "VipUnreachable critical service=db vip=vi_2"]),
    ("another host takes the VIP's address", "", faults::take_address, &["VipUsedElsewhere critical vip=vi_1"]),
    ("a service is near its `max_connections`", "", faults::approach_limit, &["ServiceLimitNear warning node=ha1 service=web"]),
    ("a service reaches its `max_connections`", "", faults::flood, &["ConnectionLimit critical node=ha1 service=web"]),
];

#[rustfmt::skip]
const ROUTINE: &[Incident] = &[
    ("a scanner, a drained backend that reboots, and three deployments", "", faults::work_on_backends, &[]),
    ("an upgrade, and a drained node that is switched off", "", faults::work_on_nodes, &[]),
    ("a rolling reboot with drains", "", faults::reboot_each_node, &[]),
    ("a node is replaced at another address", "", faults::replace_node, &[]),
    ("a second cluster with equal names is added", "", |it| it.alter_with(faults::add_second_cluster), &[]),
    // This row is the last one, because the second secret outlasts a reboot.
    ("a rotation of the secret stays half done", "", faults::begin_rotation, &[]),
];

#[rustfmt::skip]
const TRAFFIC: &[Incident] = &[
    ("clients always close with a reset", QUIET, |it| serve(it, Behaviour::Healthy, ask_and_reset), &[]),
    ("a backend closes connections that were used", QUIET, |it| serve(it, Behaviour::Healthy, ask), &[]),
    ("a backend closes connections that clients opened in advance", QUIET, |it| serve(it, Behaviour::Closes, only_wait), &[]),
    ("a backend resets connections after its reply", QUIET, |it| serve(it, Behaviour::ResetsAfterReply, ask), &[]),
    ("one client of a quiet service fails", QUIET, faults::fail_one_client, &[]),
    ("a backend is slow to accept and to reply", "", faults::accept_slowly, &[]),
    ("a backend hangs after its greeting", QUIET, |it| serve(it, Behaviour::HangsAfterGreeting, ask), &[]),
    ("one of two backends hangs with kernel forwarding", KERNEL, |it| serve(it, Behaviour::Hangs, ask), &[]),
];

fn each_fault_of_a_backend_gives_the_notification_of_its_cause(sandbox: Sandbox) -> Outcome {
    assert_notifications(sandbox, BACKENDS)
}

fn each_fault_of_a_node_gives_the_notification_of_its_cause(sandbox: Sandbox) -> Outcome {
    assert_notifications(sandbox, NODES)
}

fn each_fault_of_a_vip_or_a_limit_gives_the_notification_of_its_cause(sandbox: Sandbox) -> Outcome {
    assert_notifications(sandbox, VIPS)
}

fn routine_work_gives_no_notification(sandbox: Sandbox) -> Outcome {
    assert_notifications(sandbox, ROUTINE)
}

fn healthy_traffic_and_what_no_fact_shows_give_no_notification(sandbox: Sandbox) -> Outcome {
    assert_notifications(sandbox, TRAFFIC)
}

fn assert_notifications(sandbox: Sandbox, incidents: &[Incident]) -> Outcome {
    let programs = [
        ("promtool", "prometheus"),
        ("prometheus-alertmanager", "prometheus-alertmanager"),
        ("faketime", "faketime"),
        ("nft", "nftables"),
    ];
    if !programs
        .iter()
        .all(|(program, package)| is_installed(program, package))
    {
        return Ok(());
    }
    let cluster = Cluster::start_shop(sandbox)?;
    let directory = cluster.lab.logs();
    let mut evaluations = Vec::new();
    let mut wrong = Vec::new();
    for (number, (name, addition, happen, _)) in incidents.iter().enumerate() {
        eprintln!("incident: {name}");
        let mut recording = Recording::begin(&cluster, &format!("{CONFIG}{addition}"))?;
        wrong.extend(
            happen(&mut recording)
                .err()
                .map(|error| format!("{name}: {error}")),
        );
        recording.record(6);
        let Recording {
            scrapes, restart, ..
        } = recording;
        let file = directory.with_file_name(format!("incident-{number}.yml"));
        // promtool works while the next incident waits for the nodes.
        evaluations.push(thread::spawn(move || {
            let runs = <[_; 2]>::from(scrapes.split_at(restart.unwrap_or(0)));
            let runs = runs.into_iter().filter(|run| !run.is_empty());
            runs.map(|run| evaluate(run, &file))
                .collect::<Result<Vec<_>, _>>()
        }));
    }
    let alertmanager = Alertmanager::start(&directory.with_file_name("alertmanager"))?;
    let mut histories = Vec::new();
    for evaluation in evaluations {
        let runs = evaluation
            .join()
            .map_err(|_| "an evaluation has panicked")??;
        histories.push(runs.into_iter().flatten().collect::<Vec<_>>());
    }
    let notifications = alertmanager.play(&histories)?;
    for (((name, .., expected), sent), history) in
        incidents.iter().zip(notifications).zip(histories)
    {
        if sent != *expected {
            wrong.push(format!(
                "{name}: {sent:?}, expected {expected:?}\n  {history:?}"
            ));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
    Ok(())
}

fn a_backend_that_fails_its_clients_is_in_the_verdict_and_open_connections_are_listed(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = Cluster::start_shop(sandbox)?;
    let lab = &cluster.lab;
    let ha1 = cluster.lab.node("ha1")?;
    let status = |node: &Node| {
        node.command()
            .arg("status")
            .output()
            .map(|output| output.stdout)
            .unwrap_or_default()
    };
    assert!(status(ha1).starts_with(b"`ha1` holds `vi_1`, `vi_2`. No problems are known.\n"));

    let client = lab
        .machine("web1")?
        .namespace()
        .within(|| TcpStream::connect((VIP, 5432)))?;
    let list = || {
        ha1.command()
            .args(["connections", "db"])
            .succeed()
            .unwrap_or_default()
    };
    lab.wait_for("a backend for the client", WAIT_TIMEOUT, || {
        list().contains("primary")
    })?;
    let json: Value = serde_json::from_str(
        &ha1.command()
            .args(["connections", "db", "--json"])
            .succeed()?,
    )?;
    let mut listed = json["connections"].as_array().into_iter().flatten();
    let address = client.local_addr()?.to_string();
    assert!(
        listed.any(|open| open["client"] == *address && open["backend"] == "primary"),
        "{json}"
    );
    assert_eq!(
        ha1.command()
            .args(["connections", "unknown"])
            .output()?
            .status
            .code(),
        Some(1)
    );

    cluster.set_app2(Behaviour::Hangs);
    let fails = |node: &Node| {
        status(node)
            .starts_with(b"`ha1` holds `vi_1`, `vi_2`. There is 1 problem.\ndegraded: `app/app2` ")
    };
    lab.wait_for("all nodes to report the backend", 4 * WAIT_TIMEOUT, || {
        lab.nodes().iter().all(fails)
    })?;
    Ok(())
}
