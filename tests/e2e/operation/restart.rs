//! Starts and stops of all kinds: no address stays without its daemon, and no VIP has two holders.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use chinthe_lab::{LabError, Sandbox};
use rustix::process::{Signal, kill_process, test_kill_process};

use crate::support::cluster::{self, Cluster, FAILOVER, WAIT_TIMEOUT, has_vip};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_late_daemon_keeps_the_vip_and_the_status_has_a_note).long(),
    test_fn!(the_descriptor_table_is_large_from_the_start).long(),
    test_fn!(a_restart_leaves_no_stray_address).long(),
    test_fn!(a_start_removes_the_address_of_a_killed_daemon),
    test_fn!(after_a_kill_of_daemon_and_guard_the_address_expires).long(),
    test_fn!(a_hung_daemon_loses_the_vip_and_never_shares_it),
    test_fn!(a_frozen_node_loses_the_vip_and_never_shares_it).long(),
    test_fn!(a_stop_takes_less_than_two_seconds).heavy(),
    test_fn!(with_a_drain_timeout_of_0_a_busy_holder_stops_in_less_than_two_seconds_too).heavy(),
    test_fn!(a_second_sigterm_ends_it_at_once).heavy(),
    test_fn!(a_cluster_that_was_killed_comes_up_again).long(),
    test_fn!(a_node_that_has_just_started_succeeds_a_holder_that_dies).heavy(),
];

/// The longest clean stop without open connections.
const STOP: Duration = Duration::from_secs(2);

/// Waits until daemon and guard of `node` have ended.
fn await_end(cluster: &Cluster, node: &str) -> Result<(), LabError> {
    let node = cluster.node(node)?;
    node.wait_exit(WAIT_TIMEOUT)?;
    // The log ends when both processes have closed it.
    cluster.wait_for("daemon and guard to end", || {
        node.log_text().ends_with("--- ended\n")
    })
}

/// Its growth would stall all threads of the daemon during a burst of clients.
fn the_descriptor_table_is_large_from_the_start(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).nodes(1))?;
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", cluster.node("ha1")?.daemon()?))?;
    let size = status
        .lines()
        .find_map(|line| line.strip_prefix("FDSize:"))
        .ok_or("no FDSize")?;
    assert!(size.trim().parse::<u32>()? >= 1024, "{size}");
    Ok(())
}

fn a_restart_leaves_no_stray_address(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    for _ in 0..2 {
        let ha1 = cluster.node("ha1")?;
        let ha2 = cluster.lab.machine("ha2")?;
        cluster.moves_to("ha2", |lab| lab.node("ha1")?.terminate())?;
        await_end(&cluster, "ha1")?;
        assert!(!has_vip(ha1.machine()) && has_vip(ha2));
        cluster.moves_to("ha1", |lab| lab.node("ha1")?.start())?;
        cluster.await_home()?;
        cluster.await_drained()?;
        assert!(has_vip(ha1.machine()) && !has_vip(ha2));
    }
    // The last node of the cluster also removes its address.
    for node in ["ha2", "ha1"] {
        cluster.node(node)?.terminate()?;
        await_end(&cluster, node)?;
        assert!(!has_vip(cluster.lab.machine(node)?));
    }
    cluster.assert_one_answerer();
    Ok(())
}

fn a_start_removes_the_address_of_a_killed_daemon(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    ha1.kill9_both()?;
    let killed = Instant::now();
    assert!(has_vip(ha1.machine()), "a killed guard leaves its address");
    ha1.start()?;
    cluster.wait_for("the new guard to remove it, or its lease to end", || {
        !has_vip(ha1.machine())
    })?;
    // On a very busy machine, the lease may already have expired.
    eprintln!("the address was gone after {:?}", killed.elapsed());
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

fn after_a_kill_of_daemon_and_guard_the_address_expires(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    // Stop the other node first, so that there is no takeover.
    cluster.node("ha2")?.terminate()?;
    await_end(&cluster, "ha2")?;
    ha1.kill9_both()?;
    let killed = Instant::now();
    assert!(has_vip(ha1.machine()));
    cluster.wait_for("the lease to end", || !has_vip(ha1.machine()))?;
    let lasted = killed.elapsed();
    eprintln!("the lease ended after {lasted:?}");
    assert!(lasted < cluster::LEASE, "{lasted:?}");
    let last = cluster
        .arp_monitor
        .last_answer("ha1")
        .ok_or("it never answered")?;
    assert!(last.saturating_duration_since(killed) < cluster::LEASE);
    Ok(())
}

fn a_hung_daemon_loses_the_vip_and_never_shares_it(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    cluster.moves_within(cluster::HANG, "ha2", |lab| lab.node("ha1")?.stop_daemon())?;
    cluster::assert_released(&cluster.lab, ha1.machine())?;
    // The VIP stays where it is for the 20 seconds.
    let until = Instant::now() + Duration::from_secs(20);
    cluster.lab.wait_for(
        "twenty seconds to pass, or the VIP to move",
        WAIT_TIMEOUT + WAIT_TIMEOUT,
        || Instant::now() >= until || cluster.arp_monitor.holder().as_deref() == Some("ha1"),
    )?;
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.cont())?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_late_daemon_keeps_the_vip_and_the_status_has_a_note(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let term = ha1.status()?["vips"][0]["term"].clone();
    let began = Instant::now();
    ha1.stop_both()?;
    let late = Duration::from_millis(900);
    cluster.wait_for("its kernel to answer for 0.9 s", || {
        cluster
            .arp_monitor
            .last_answer("ha1")
            .is_some_and(|at| at > began + late)
    })?;
    ha1.cont()?;
    cluster.wait_for("the note", || {
        ha1.command()
            .arg("status")
            .succeed()
            .is_ok_and(|text| text.contains("`hang_timeout`"))
    })?;
    assert_eq!(ha1.status()?["vips"][0]["term"], term);
    assert_eq!(
        cluster
            .arp_monitor
            .answerers(began)
            .into_iter()
            .collect::<Vec<_>>(),
        ["ha1"]
    );
    Ok(())
}

fn a_frozen_node_loses_the_vip_and_never_shares_it(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    cluster.moves_within(cluster::HANG, "ha2", |lab| lab.node("ha1")?.stop_both())?;
    cluster.wait_for("its lease to run out", || !has_vip(ha1.machine()))?;
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.cont())?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_stop_takes_less_than_two_seconds(sandbox: Sandbox) -> Outcome {
    // Without the usual client, so that there are no open connections.
    let lab = cluster::default_cluster(sandbox).start()?;
    let arp_monitor = lab.arp_monitor(cluster::VIP)?;
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        arp_monitor.holder().as_deref() == Some("ha1")
    })?;
    for node in lab.nodes() {
        let asked = Instant::now();
        node.terminate()?;
        assert_eq!(node.wait_exit(WAIT_TIMEOUT)?.code(), Some(0));
        assert!(
            asked.elapsed() < STOP,
            "{} took {:?}",
            node.name(),
            asked.elapsed()
        );
        assert!(!has_vip(node.machine()));
    }
    Ok(())
}

fn with_a_drain_timeout_of_0_a_busy_holder_stops_in_less_than_two_seconds_too(
    sandbox: Sandbox,
) -> Outcome {
    // By default the node waits for its open connections.
    let config = cluster::DEFAULT_CONFIG.with_options("service.0", "drain_timeout = '0s'");
    let cluster = Cluster::of(cluster::with_file(sandbox, config))?;
    let ha1 = cluster.node("ha1")?;
    let _idle = cluster
        .lab
        .machine("client")?
        .namespace()
        .within(|| TcpStream::connect((cluster::VIP, 80)))?;
    let asked = Instant::now();
    ha1.terminate()?;
    assert_eq!(ha1.wait_exit(WAIT_TIMEOUT)?.code(), Some(0));
    assert!(asked.elapsed() < STOP, "ha1 took {:?}", asked.elapsed());
    Ok(())
}

fn a_second_sigterm_ends_it_at_once(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    // An open connection keeps a stopping daemon until the end of its drain time.
    let door = (ha1.machine().address(), 80);
    let _idle = cluster
        .lab
        .machine("client")?
        .namespace()
        .within(move || TcpStream::connect(door))?;
    let open = "chinthe_service_connections_active{service=\"myweb\"}";
    cluster.wait_for("the connection to be counted", || {
        ha1.metric(open)
            .is_ok_and(|value| value.is_some_and(|value| value >= 1.0))
    })?;
    let daemon = ha1.daemon()?;
    ha1.terminate()?;
    cluster.wait_for("the VIP to move", || {
        cluster.arp_monitor.holder().as_deref() == Some("ha2")
    })?;
    assert!(
        test_kill_process(daemon).is_ok() && ha1.daemon().is_ok(),
        "it drains"
    );
    let asked = Instant::now();
    kill_process(ha1.launcher()?, Signal::TERM)?;
    assert_eq!(ha1.wait_exit(WAIT_TIMEOUT)?.code(), Some(0));
    assert!(
        asked.elapsed() < Duration::from_secs(1),
        "{:?}",
        asked.elapsed()
    );
    assert!(!has_vip(ha1.machine()));
    cluster.assert_one_answerer();
    Ok(())
}

fn a_cluster_that_was_killed_comes_up_again(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    for node in cluster.lab.nodes() {
        node.kill9_both()?;
    }
    for node in cluster.lab.nodes() {
        node.start()?;
    }
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_node_that_has_just_started_succeeds_a_holder_that_dies(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    for _ in 0..6 {
        for node in ["ha1", "ha2"] {
            cluster.node(node)?.terminate()?;
            await_end(&cluster, node)?;
        }
        for node in cluster.lab.nodes() {
            node.start()?;
        }
        let answers = || cluster.arp_monitor.holder().as_deref() == Some("ha1");
        cluster.wait_for("ha1 to hold the VIP", answers)?;
        // Otherwise the time before both daemons started would count, too.
        let since = Instant::now();
        cluster.wait_for("the client to be served", || {
            cluster.client.answered_since(since)
        })?;
        // ha2 may still be waiting for the state of ha1, which no longer exists.
        cluster.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
        await_end(&cluster, "ha1")?;
        cluster.node("ha1")?.start()?;
    }
    cluster.assert_one_answerer();
    Ok(())
}
