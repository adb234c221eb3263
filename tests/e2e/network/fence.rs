//! The fence: its effect on the VIP when daemon and guard hang or die together, and on all other
//! traffic.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use chinthe_lab::{ConfigSource, Lab, LabError, Sandbox, holds_within};

use crate::support::cluster::{self, Cluster, FAILOVER, LEASE, VIP, WAIT_TIMEOUT, has_vip};
use crate::support::edit::Edit;
use crate::support::firewall::nft;
use crate::support::harness::{self, Outcome, Test, test_fn};
use crate::support::host;
use crate::support::nftables::{delete_table, has_table};
use crate::support::problems::{await_none, await_problem};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_hung_node_is_silent_long_before_its_lease_ends),
    test_fn!(a_short_hang_has_no_effect),
    test_fn!(without_the_table_the_lease_ends_the_vip_of_a_hung_node).long(),
    test_fn!(a_flushed_table_is_restored),
    test_fn!(a_repeatedly_removed_table_is_no_longer_restored).long(),
    test_fn!(a_firewall_that_stops_the_beacons_stops_the_fence_and_not_the_vip).long(),
    test_fn!(the_snat_of_a_router_changes_no_message_between_the_nodes).long(),
    test_fn!(a_resignation_that_the_guard_cannot_send_is_counted).long(),
    test_fn!(a_stop_leaves_no_table),
    test_fn!(the_table_has_no_effect_after_a_crash).long(),
    test_fn!(the_holder_finds_a_client_on_its_second_network).long(),
    test_fn!(another_interface_never_answers_for_the_vip).long(),
];

/// Whether the fence is on, according to the node's status.
fn is_fenced(lab: &Lab, node: &str) -> Result<bool, LabError> {
    let status = lab.node(node)?.status()?;
    Ok(status["vips"][0]["fence"] == "on")
}

/// Waits until the fence is on at both nodes. These tests need a kernel that supports it.
fn fenced(sandbox: Sandbox) -> Result<Cluster, Box<dyn std::error::Error>> {
    fenced_as(sandbox, cluster::DEFAULT_CONFIG)
}

fn fenced_as(sandbox: Sandbox, config: &str) -> Result<Cluster, Box<dyn std::error::Error>> {
    let cluster = Cluster::of(
        cluster::with_short_hang_timeout(sandbox).config(ConfigSource::Text(config.into())),
    )?;
    for node in ["ha1", "ha2"] {
        cluster.wait_for("the fence", || {
            is_fenced(&cluster.lab, node).unwrap_or(false)
        })?;
        assert!(has_table(cluster.lab.machine(node)?)?);
    }
    Ok(cluster)
}

/// The time from `began` to the machine's last answer.
fn silent_after(cluster: &Cluster, machine: &str, began: Instant) -> Duration {
    let last = cluster.arp_monitor.last_answer(machine);
    last.map_or(Duration::ZERO, |last| last.saturating_duration_since(began))
}

fn a_hung_node_is_silent_long_before_its_lease_ends(sandbox: Sandbox) -> Outcome {
    let cluster = fenced(sandbox)?;
    let (began, _) = cluster.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.stop_both())?;
    let silent = silent_after(&cluster, "ha1", began);
    eprintln!("ha1 answered for another {silent:?}");
    assert!(silent < FAILOVER);
    assert!(
        has_vip(cluster.lab.machine("ha1")?),
        "its kernel has the address still, and says nothing"
    );
    // Other traffic is not blocked: the kernel still accepts connections for the frozen daemon.
    let door = SocketAddr::from((cluster.lab.machine("ha1")?.address(), 80));
    let reached = cluster
        .lab
        .machine("client")?
        .namespace()
        .within(move || TcpStream::connect_timeout(&door, WAIT_TIMEOUT));
    assert!(reached.is_ok(), "{reached:?}");
    cluster.wait_for("the lease to end", || {
        cluster
            .lab
            .machine("ha1")
            .is_ok_and(|machine| !has_vip(machine))
    })?;
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.cont())?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_short_hang_has_no_effect(sandbox: Sandbox) -> Outcome {
    // The VIP returns each time.
    let config = cluster::DEFAULT_CONFIG.with_options("vip.0", "preempt_damping = false");
    let cluster = fenced_as(sandbox, &config)?;
    for millis in [50, 250, 400, 1000] {
        cluster.node("ha1")?.stop_both()?;
        // There is no condition to wait for, only a time.
        holds_within(Duration::from_millis(millis), || false);
        cluster.node("ha1")?.cont()?;
        cluster.await_home()?;
    }
    cluster.assert_one_answerer();
    Ok(())
}

fn without_the_table_the_lease_ends_the_vip_of_a_hung_node(sandbox: Sandbox) -> Outcome {
    let cluster = fenced(sandbox)?;
    cluster.moves_within(LEASE, "ha2", |lab| {
        lab.node("ha1")?.stop_both()?;
        delete(lab, "ha1")
    })?;
    assert!(
        !has_vip(cluster.lab.machine("ha1")?),
        "its lease has run out"
    );
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.cont())?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_flushed_table_is_restored(sandbox: Sandbox) -> Outcome {
    let cluster = fenced(sandbox)?;
    let machine = cluster.lab.machine("ha1")?;
    delete_table(machine)?;
    cluster.wait_for("the table to be back", || {
        has_table(machine).unwrap_or(false)
    })?;
    assert!(is_fenced(&cluster.lab, "ha1")?);
    assert_eq!(cluster.arp_monitor.holder().as_deref(), Some("ha1"));
    let (began, _) = cluster.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.stop_both())?;
    assert!(
        silent_after(&cluster, "ha1", began) < FAILOVER,
        "and it is as good as the first"
    );
    cluster.assert_one_answerer();
    Ok(())
}

fn a_repeatedly_removed_table_is_no_longer_restored(sandbox: Sandbox) -> Outcome {
    let cluster = fenced(sandbox)?;
    let machine = cluster.lab.machine("ha1")?;
    for _ in 0..3 {
        cluster.wait_for("the table", || has_table(machine).unwrap_or(false))?;
        delete_table(machine)?;
    }
    let ha1 = cluster.node("ha1")?;
    let mut status = serde_json::Value::Null;
    cluster.wait_for("ha1 to give it up", || {
        status = ha1.status().unwrap_or_default();
        status["vips"][0]["fence"] == "off"
    })?;
    let why = status["vips"][0]["fence_missing"]
        .as_str()
        .unwrap_or_default();
    assert!(why.contains("again and again"), "{status}");
    assert_eq!(
        cluster::holder(ha1).as_deref(),
        Some("ha1"),
        "the VIP stays"
    );
    cluster.assert_one_answerer();
    Ok(())
}

fn a_firewall_that_stops_the_beacons_stops_the_fence_and_not_the_vip(sandbox: Sandbox) -> Outcome {
    if !harness::is_installed("nft", "nftables") {
        return Ok(());
    }
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let rules = "add table ip strict; \
        add chain ip strict output { type filter hook output priority 0; }; \
        add rule ip strict output udp dport 7781 drop";
    for node in lab.nodes() {
        node.machine().command("nft").arg(rules).succeed()?;
        node.start()?;
    }
    let arp_monitor = lab.arp_monitor(VIP)?;
    let ha1 = lab.node("ha1")?;
    let mut status = serde_json::Value::Null;
    lab.wait_for("ha1 to do without the fence", WAIT_TIMEOUT, || {
        status = ha1.status().unwrap_or_default();
        let why = status["vips"][0]["fence_missing"]
            .as_str()
            .unwrap_or_default();
        why.contains("7781") && why.contains("eth1")
    })?;
    assert_eq!(status["vips"][0]["fence"], "off");
    lab.wait_for("ha1 to answer", WAIT_TIMEOUT, || {
        arp_monitor.holder().as_deref() == Some("ha1")
    })?;
    // The answers continue: fifty in a row take a second.
    let answers = || arp_monitor.spans().last().map_or(0, |span| span.answers);
    let before = answers();
    lab.wait_for("fifty more answers", WAIT_TIMEOUT, || {
        answers() >= before + 50
    })?;
    await_problem(&lab, "ha2", "kernel_refuses", &["`ha1`", "fence is off"])?;

    // A reload of the firewall also removes the fence's table.
    for node in lab.nodes() {
        nft(node.machine(), &["flush ruleset"])?;
    }
    await_none(&lab, &["ha1", "ha2"])?;
    let repaired = ha1.status()?;
    assert_eq!(repaired["vips"][0]["fence"], "on");
    assert_eq!(repaired["vips"][0]["term"], status["vips"][0]["term"]);
    let rules = ha1
        .machine()
        .command("nft")
        .arg("list chain netdev chinthe vip0")
        .succeed()?;
    assert!(rules.contains("!= @open drop"), "{rules}");
    assert_eq!(arp_monitor.double_answers(), 0);
    Ok(())
}

fn a_resignation_that_the_guard_cannot_send_is_counted(sandbox: Sandbox) -> Outcome {
    let cluster = fenced(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let failures = || {
        ha1.metric("chinthe_peer_send_failures_total")
            .ok()
            .flatten()
            .unwrap_or(0.0)
    };
    let before = failures();
    // The daemon sends from port 7780, and the guard from other ones.
    let filter = "table ip strict { chain output { type filter hook output priority 0; udp sport != 7780 udp dport 7780 drop; }; }";
    nft(ha1.machine(), &[filter])?;
    cluster.moves_to("ha2", |_| ha1.stop_daemon())?;
    ha1.cont()?;
    Ok(cluster.wait_for("the count", || failures() > before)?)
}

fn the_snat_of_a_router_changes_no_message_between_the_nodes(sandbox: Sandbox) -> Outcome {
    let lab = cluster::with_short_hang_timeout(sandbox)
        .without_daemons()
        .start()?;
    let snat = "table ip router { chain out { type nat hook postrouting priority srcnat; \
                meta l4proto udp snat to 192.168.56.69:20000-30000; }; }";
    for node in lab.nodes() {
        node.machine().command("nft").arg(snat).succeed()?;
        node.start()?;
    }
    let cluster = Cluster::watch(lab)?;
    let transitions = cluster::transitions(cluster.node("ha1")?)?;
    // Without beacons the fence would block the VIP in this time.
    let has_moved = || cluster.arp_monitor.holder().as_deref() != Some("ha1");
    assert!(!holds_within(Duration::from_secs(2), has_moved));
    assert!(cluster::transitions(cluster.node("ha1")?)? <= transitions);
    assert!(is_fenced(&cluster.lab, "ha1")?);
    Ok(())
}

fn a_stop_leaves_no_table(sandbox: Sandbox) -> Outcome {
    let cluster = fenced(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    ha1.terminate()?;
    ha1.wait_exit(WAIT_TIMEOUT)?;
    assert!(!has_table(ha1.machine())?);
    cluster.await_holder("ha2", WAIT_TIMEOUT)?;
    ha2.kill9_daemon()?;
    cluster.wait_for("the guard to take the table down", || {
        has_table(ha2.machine()).is_ok_and(|there| !there)
    })?;
    cluster.assert_one_answerer();
    Ok(())
}

fn the_table_has_no_effect_after_a_crash(sandbox: Sandbox) -> Outcome {
    let cluster = fenced(sandbox)?;
    cluster.node("ha2")?.terminate()?;
    let ha1 = cluster.node("ha1")?;
    ha1.kill9_both()?;
    assert!(
        has_table(ha1.machine())?,
        "a killed daemon leaves its table"
    );
    cluster.wait_for("the lease to end", || !has_vip(ha1.machine()))?;
    let silent_since = Instant::now();
    ha1.machine().add_address(VIP, 32)?;
    cluster.wait_for("the address to be of use again", || {
        cluster
            .arp_monitor
            .last_answer("ha1")
            .is_some_and(|at| at > silent_since)
    })?;
    assert!(has_table(ha1.machine())?);
    Ok(())
}

fn another_interface_never_answers_for_the_vip(sandbox: Sandbox) -> Outcome {
    let cluster = fenced(sandbox)?;
    let ha1 = cluster.lab.machine("ha1")?;
    // The strict filter would prevent the answers without the fence.
    host::set(ha1, "ipv4/conf/all/rp_filter", "0")?;
    ha1.add_interface("eth2")?;
    // By default, Linux answers ARP for all its addresses on all interfaces.
    let asked = cluster.arp_monitor.requests();
    cluster.wait_for("fifty more questions", || {
        cluster.arp_monitor.requests() >= asked + 50
    })?;
    let since = Instant::now();
    cluster.wait_for("fifty more questions", || {
        cluster.arp_monitor.requests() >= asked + 100
    })?;
    let answerers: Vec<String> = cluster.arp_monitor.answerers(since).into_iter().collect();
    assert_eq!(answerers, ["ha1"]);
    // Check that nothing else prevents these answers.
    for _ in 0..3 {
        cluster.wait_for("the table", || has_table(ha1).unwrap_or(false))?;
        delete_table(ha1)?;
    }
    cluster.wait_for("eth2 to answer, too", || {
        cluster.arp_monitor.answerers(since).len() == 2
    })?;
    Ok(())
}

fn the_holder_finds_a_client_on_its_second_network(sandbox: Sandbox) -> Outcome {
    let cluster = fenced(sandbox)?;
    let ha1 = cluster.lab.machine("ha1")?;
    let client = cluster.lab.machine("web2")?;
    ha1.add_second_network("eth2", [10, 5, 0, 1].into())?;
    client.add_second_network("eth2", [10, 5, 0, 2].into())?;
    let route = format!("route add {VIP} via 10.5.0.1");
    client.command("ip").args(route.split(' ')).succeed()?;
    let connect = || TcpStream::connect_timeout(&(VIP, 80).into(), WAIT_TIMEOUT);
    let _first = client.namespace().within(connect)?;
    // The holder would learn the client's MAC address from the client's own ARP requests.
    let pin = "neighbour change 10.5.0.1 dev eth2 nud permanent";
    client.command("ip").args(pin.split(' ')).succeed()?;
    host::flush_neighbours(ha1)?;
    client.namespace().within(connect)?;
    Ok(())
}

fn delete(lab: &Lab, machine: &str) -> Result<(), LabError> {
    delete_table(lab.machine(machine)?).map_err(|source: io::Error| LabError::System {
        doing: "delete the table".into(),
        source,
    })
}
