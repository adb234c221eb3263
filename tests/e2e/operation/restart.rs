//! Starts and stops of all kinds: no address stays without its daemon, and no VIP has two holders.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use chinthe_lab::{LabError, Sandbox};
use rustix::process::{Signal, kill_process, test_kill_process};

use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;
use crate::support::scene::{self, Cluster, FAILOVER, WAIT_TIMEOUT, has_vip};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_late_daemon_keeps_the_vip_and_the_status_has_a_note).long(),
    test_fn!(the_descriptor_table_is_large_from_the_start).long(),
    test_fn!(a_restart_leaves_no_stray_address).long(),
    test_fn!(a_start_removes_the_address_of_a_killed_daemon),
    test_fn!(after_a_kill_of_daemon_and_guard_the_address_expires).long(),
    test_fn!(a_hung_daemon_loses_the_vip_and_never_shares_it),
    test_fn!(a_frozen_node_loses_the_vip_and_never_shares_it).long(),
    test_fn!(a_stop_takes_less_than_two_seconds).heavy(),
    test_fn!(without_a_drain_timeout_a_busy_holder_stops_in_less_than_two_seconds_too).heavy(),
    test_fn!(a_second_sigterm_ends_it_at_once).heavy(),
    test_fn!(a_cluster_that_was_killed_comes_up_again).long(),
    test_fn!(a_node_that_has_just_started_succeeds_a_holder_that_dies).heavy(),
];

/// The longest clean stop without open connections.
const STOP: Duration = Duration::from_secs(2);

/// Waits until daemon and guard of `node` have ended.
fn await_end(scene: &Cluster, node: &str) -> Result<(), LabError> {
    let node = scene.node(node)?;
    node.wait_exit(WAIT_TIMEOUT)?;
    // The log ends when both processes have closed it.
    scene
        .lab
        .wait_for("daemon and guard to end", WAIT_TIMEOUT, || {
            node.log_text().ends_with("--- ended\n")
        })
}

/// Its growth would stall all threads of the daemon during a burst of clients.
fn the_descriptor_table_is_large_from_the_start(sandbox: Sandbox) -> Outcome {
    let scene = Cluster::of(scene::default_cluster(sandbox).nodes(1))?;
    let status = std::fs::read_to_string(format!("/proc/{}/status", scene.node("ha1")?.daemon()?))?;
    let size = status
        .lines()
        .find_map(|line| line.strip_prefix("FDSize:"))
        .ok_or("no FDSize")?;
    assert!(size.trim().parse::<u32>()? >= 1024, "{size}");
    Ok(())
}

fn a_restart_leaves_no_stray_address(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    for _ in 0..2 {
        let ha1 = scene.node("ha1")?;
        let ha2 = scene.lab.machine("ha2")?;
        scene.moves_to("ha2", |lab| lab.node("ha1")?.terminate())?;
        await_end(&scene, "ha1")?;
        assert!(!has_vip(ha1.machine()) && has_vip(ha2));
        scene.moves_to("ha1", |lab| lab.node("ha1")?.start())?;
        scene.await_home()?;
        scene.await_drained()?;
        assert!(has_vip(ha1.machine()) && !has_vip(ha2));
    }
    // The last node of the cluster also removes its address.
    for node in ["ha2", "ha1"] {
        scene.node(node)?.terminate()?;
        await_end(&scene, node)?;
        assert!(!has_vip(scene.lab.machine(node)?));
    }
    scene.assert_one_answerer();
    Ok(())
}

fn a_start_removes_the_address_of_a_killed_daemon(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    let ha1 = scene.node("ha1")?;
    ha1.kill9_both()?;
    let killed = Instant::now();
    assert!(has_vip(ha1.machine()), "a killed guard leaves its address");
    ha1.start()?;
    scene.lab.wait_for(
        "the new guard to remove it, or its lease to end",
        WAIT_TIMEOUT,
        || !has_vip(ha1.machine()),
    )?;
    // On a very busy machine, the lease may already have expired.
    eprintln!("the address was gone after {:?}", killed.elapsed());
    scene.await_home()?;
    scene.assert_one_answerer();
    Ok(())
}

fn after_a_kill_of_daemon_and_guard_the_address_expires(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    let ha1 = scene.node("ha1")?;
    // Stop the other node first, so that there is no takeover.
    scene.node("ha2")?.terminate()?;
    await_end(&scene, "ha2")?;
    ha1.kill9_both()?;
    let killed = Instant::now();
    assert!(has_vip(ha1.machine()));
    scene
        .lab
        .wait_for("the lease to end", WAIT_TIMEOUT, || !has_vip(ha1.machine()))?;
    let lasted = killed.elapsed();
    eprintln!("the lease ended after {lasted:?}");
    assert!(lasted < scene::LEASE, "{lasted:?}");
    let last = scene
        .arp_monitor
        .last_answer("ha1")
        .ok_or("it never answered")?;
    assert!(last.saturating_duration_since(killed) < scene::LEASE);
    Ok(())
}

fn a_hung_daemon_loses_the_vip_and_never_shares_it(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    let ha1 = scene.node("ha1")?;
    scene.moves_within(scene::HANG, "ha2", |lab| lab.node("ha1")?.stop_daemon())?;
    scene::assert_released(&scene.lab, ha1.machine())?;
    // The VIP stays where it is for the 20 seconds.
    let until = Instant::now() + Duration::from_secs(20);
    scene.lab.wait_for(
        "twenty seconds to pass, or the VIP to move",
        WAIT_TIMEOUT + WAIT_TIMEOUT,
        || Instant::now() >= until || scene.arp_monitor.holder().as_deref() == Some("ha1"),
    )?;
    scene.moves_to("ha1", |lab| lab.node("ha1")?.cont())?;
    scene.await_home()?;
    scene.assert_one_answerer();
    Ok(())
}

fn a_late_daemon_keeps_the_vip_and_the_status_has_a_note(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    let ha1 = scene.node("ha1")?;
    let term = ha1.status()?["vips"][0]["term"].clone();
    let began = Instant::now();
    ha1.stop_both()?;
    let late = Duration::from_millis(900);
    scene
        .lab
        .wait_for("its kernel to answer for 0.9 s", WAIT_TIMEOUT, || {
            scene
                .arp_monitor
                .last_answer("ha1")
                .is_some_and(|at| at > began + late)
        })?;
    ha1.cont()?;
    scene.lab.wait_for("the note", WAIT_TIMEOUT, || {
        ha1.command()
            .arg("status")
            .succeed()
            .is_ok_and(|text| text.contains("`hang_timeout`"))
    })?;
    assert_eq!(ha1.status()?["vips"][0]["term"], term);
    assert_eq!(
        scene
            .arp_monitor
            .answerers(began)
            .into_iter()
            .collect::<Vec<_>>(),
        ["ha1"]
    );
    Ok(())
}

fn a_frozen_node_loses_the_vip_and_never_shares_it(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    let ha1 = scene.node("ha1")?;
    scene.moves_within(scene::HANG, "ha2", |lab| lab.node("ha1")?.stop_both())?;
    scene
        .lab
        .wait_for("its lease to run out", WAIT_TIMEOUT, || {
            !has_vip(ha1.machine())
        })?;
    scene.moves_to("ha1", |lab| lab.node("ha1")?.cont())?;
    scene.await_home()?;
    scene.assert_one_answerer();
    Ok(())
}

fn a_stop_takes_less_than_two_seconds(sandbox: Sandbox) -> Outcome {
    // Without the usual client, so that there are no open connections.
    let lab = scene::default_cluster(sandbox).start()?;
    let arp_monitor = lab.arp_monitor(scene::VIP)?;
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

fn without_a_drain_timeout_a_busy_holder_stops_in_less_than_two_seconds_too(
    sandbox: Sandbox,
) -> Outcome {
    // By default the node waits for its open connections.
    let config = scene::DEFAULT_CONFIG.with_options("service.0", "drain_timeout = '0s'");
    let scene = Cluster::of(scene::with_file(sandbox, config))?;
    let ha1 = scene.node("ha1")?;
    let _idle = scene
        .lab
        .machine("client")?
        .namespace()
        .within(|| TcpStream::connect((scene::VIP, 80)))?;
    let asked = Instant::now();
    ha1.terminate()?;
    assert_eq!(ha1.wait_exit(WAIT_TIMEOUT)?.code(), Some(0));
    assert!(asked.elapsed() < STOP, "ha1 took {:?}", asked.elapsed());
    Ok(())
}

fn a_second_sigterm_ends_it_at_once(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    let ha1 = scene.node("ha1")?;
    // An open connection keeps a stopping daemon until the end of its drain time.
    let door = (ha1.machine().address(), 80);
    let _idle = scene
        .lab
        .machine("client")?
        .namespace()
        .within(move || TcpStream::connect(door))?;
    let open = "chinthe_service_connections_active{service=\"myweb\"}";
    scene
        .lab
        .wait_for("the connection to be counted", WAIT_TIMEOUT, || {
            ha1.metric(open)
                .is_ok_and(|value| value.is_some_and(|value| value >= 1.0))
        })?;
    let daemon = ha1.daemon()?;
    ha1.terminate()?;
    scene.lab.wait_for("the VIP to move", WAIT_TIMEOUT, || {
        scene.arp_monitor.holder().as_deref() == Some("ha2")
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
    scene.assert_one_answerer();
    Ok(())
}

fn a_cluster_that_was_killed_comes_up_again(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    for node in scene.lab.nodes() {
        node.kill9_both()?;
    }
    for node in scene.lab.nodes() {
        node.start()?;
    }
    scene.await_home()?;
    scene.assert_one_answerer();
    Ok(())
}

fn a_node_that_has_just_started_succeeds_a_holder_that_dies(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    for _ in 0..6 {
        for node in ["ha1", "ha2"] {
            scene.node(node)?.terminate()?;
            await_end(&scene, node)?;
        }
        for node in scene.lab.nodes() {
            node.start()?;
        }
        let answers = || scene.arp_monitor.holder().as_deref() == Some("ha1");
        scene
            .lab
            .wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, answers)?;
        // Otherwise the time before both daemons started would count, too.
        let since = Instant::now();
        scene
            .lab
            .wait_for("the client to be served", WAIT_TIMEOUT, || {
                scene.client.answered_since(since)
            })?;
        // ha2 may still be waiting for the state of ha1, which no longer exists.
        scene.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
        await_end(&scene, "ha1")?;
        scene.node("ha1")?.start()?;
    }
    scene.assert_one_answerer();
    Ok(())
}
