//! All failures of a holder from a client's view, and the return of the VIP.

use std::fs;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, LabError, Sandbox};

use crate::support::cluster::{
    self, BELOW_HANG_TIMEOUT, Cluster, DEFAULT_CONFIG, FAILOVER, LONG_HANG_TIMEOUT, WAIT_TIMEOUT,
    has_vip, sum,
};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::await_listed;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_daemon_that_is_asked_to_stop_hands_the_vip_over),
    test_fn!(a_killed_daemon_loses_the_vip_at_once),
    test_fn!(a_pulled_cable_moves_the_vip),
    test_fn!(old_packets_after_a_reconnected_cable_move_nothing).long(),
    test_fn!(a_machine_without_power_loses_the_vip),
    test_fn!(a_holder_whose_backends_refuse_connections_hands_over),
    test_fn!(a_holder_that_loses_its_backends_silently_hands_over).long(),
    test_fn!(the_fence_blocks_the_vip_of_a_daemon_killed_with_its_guard),
    test_fn!(a_removed_interface_moves_the_vip).long(),
    test_fn!(a_paused_machine_loses_the_vip_until_it_has_a_dead_interval).long(),
];

fn start(sandbox: Sandbox) -> Result<Cluster, LabError> {
    Cluster::of(cluster::default_cluster(sandbox).hang_timeout(LONG_HANG_TIMEOUT))
}

/// Restores ha1 and waits until it holds the VIP. Only requests that were in flight may fail.
fn comes_home(
    mut cluster: Cluster,
    bring_back: impl FnOnce(&Lab) -> Result<(), LabError>,
) -> Result<(), Box<dyn std::error::Error>> {
    let began = Instant::now();
    cluster.moves_within(BELOW_HANG_TIMEOUT, "ha1", bring_back)?;
    cluster.await_home()?;
    cluster.parts.client.finish();
    cluster.assert_only_in_flight_failed(began);
    cluster.assert_one_answerer();
    cluster.await_drained()?;
    assert!(!has_vip(cluster.lab.machine("ha2")?));
    Ok(())
}

fn a_daemon_that_is_asked_to_stop_hands_the_vip_over(sandbox: Sandbox) -> Outcome {
    let mut cluster = start(sandbox)?;
    let (began, _) = cluster.moves_within(BELOW_HANG_TIMEOUT, "ha2", |lab| {
        lab.node("ha1")?.terminate()
    })?;
    let ha1 = cluster.node("ha1")?;
    assert_eq!(ha1.wait_exit(WAIT_TIMEOUT)?.code(), Some(0));
    assert!(!has_vip(ha1.machine()));
    let resigned = sum(
        cluster.node("ha2")?,
        "chinthe_vip_transitions_total",
        &["to=\"active\"", "cause=\"resignation\""],
    )?;
    assert!(resigned > 0.0, "its word is what moved the VIP");
    cluster.parts.client.finish();
    cluster.assert_only_in_flight_failed(began);
    cluster.parts.client = cluster
        .lab
        .client(cluster::requests_to(chinthe_lab::TARGET))?;
    comes_home(cluster, |lab| lab.node("ha1")?.start())
}

fn a_killed_daemon_loses_the_vip_at_once(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    cluster.moves_within(BELOW_HANG_TIMEOUT, "ha2", |lab| {
        lab.node("ha1")?.kill9_daemon()
    })?;
    cluster::assert_released(&cluster.lab, cluster.lab.machine("ha1")?)?;
    comes_home(cluster, |lab| lab.node("ha1")?.start())
}

fn a_pulled_cable_moves_the_vip(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    cluster.moves_within(BELOW_HANG_TIMEOUT, "ha2", |lab| {
        lab.machine("ha1")?.unplug()
    })?;
    let ha1 = cluster.lab.machine("ha1")?;
    cluster.wait_for("the cut-off node to let go", || !has_vip(ha1))?;
    comes_home(cluster, |lab| lab.machine("ha1")?.plug())
}

fn old_packets_after_a_reconnected_cable_move_nothing(sandbox: Sandbox) -> Outcome {
    let text = cluster::file(&["192.168.56.21", "192.168.56.22"], "100ms", "");
    let builder = cluster::with_file(sandbox, text);
    let mut cluster = Cluster::of(builder.hang_timeout(LONG_HANG_TIMEOUT))?;
    for _ in 0..3 {
        cluster.moves_within(BELOW_HANG_TIMEOUT, "ha2", |lab| {
            lab.machine("ha1")?.unplug()
        })?;
        let ha1 = cluster.lab.machine("ha1")?;
        cluster.wait_for("the cut-off node to let go", || !has_vip(ha1))?;
        let taken = || {
            sum(
                cluster.node("ha2")?,
                "chinthe_vip_transitions_total",
                &["to=\"active\""],
            )
        };
        let before = taken()?;
        let began = Instant::now();
        cluster.moves_within(BELOW_HANG_TIMEOUT, "ha1", |lab| lab.machine("ha1")?.plug())?;
        cluster.await_home()?;
        // The kernel of ha1 now sends old advertisements, from before ha1 noticed the missing
        // cable.
        assert!(taken()? <= before, "ha2 let go of it, and took it back");
        cluster.parts.client.finish();
        cluster.assert_only_in_flight_failed(began);
        cluster.parts.client = cluster
            .lab
            .client(cluster::requests_to(chinthe_lab::TARGET))?;
        cluster.await_home()?;
    }
    cluster.assert_one_answerer();
    Ok(())
}

fn a_machine_without_power_loses_the_vip(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    cluster.moves_within(BELOW_HANG_TIMEOUT, "ha2", |lab| {
        lab.node("ha1")?.power_off()
    })?;
    comes_home(cluster, |lab| lab.node("ha1")?.power_on())
}

fn a_holder_whose_backends_refuse_connections_hands_over(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    let both = |lab: &Lab, refuse: bool| {
        let ha1 = lab.machine("ha1")?;
        for web in ["web1", "web2"] {
            let web = lab.machine(web)?;
            if refuse {
                ha1.reject_packets_to(web)?;
            } else {
                ha1.accept_packets_to(web)?;
            }
        }
        Ok(())
    };
    cluster.moves_within(BELOW_HANG_TIMEOUT, "ha2", |lab| both(lab, true))?;
    assert_eq!(
        cluster.node("ha1")?.status()?["vips"][0]["effective_priority"],
        101
    );
    comes_home(cluster, |lab| both(lab, false))
}

fn a_holder_that_loses_its_backends_silently_hands_over(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    // A late connect is no failure, so one health check has to time out first. Three would take 10 s.
    cluster.moves_within(Duration::from_secs(5), "ha2", |lab| {
        lab.cut("ha1", "web1")?;
        lab.cut("ha1", "web2")
    })?;
    comes_home(cluster, |lab| {
        lab.heal("ha1", "web1")?;
        lab.heal("ha1", "web2")
    })
}

fn the_fence_blocks_the_vip_of_a_daemon_killed_with_its_guard(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::with_short_hang_timeout(sandbox))?;
    cluster.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.kill9_both())?;
    assert!(has_vip(cluster.lab.machine("ha1")?), "its lease runs on");
    comes_home(cluster, |lab| lab.node("ha1")?.start())
}

fn a_removed_interface_moves_the_vip(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    cluster.moves_within(BELOW_HANG_TIMEOUT, "ha2", |_| {
        ha1.machine().remove_interface()
    })?;
    assert_eq!(ha1.get("/livez")?, "ok\n", "the daemon lives on");
    cluster.wait_for("ha1 to say that it can't hold it", || {
        ha1.status()
            .is_ok_and(|status| status["vips"][0]["state"] == "initialize")
    })?;
    ha1.terminate()?;
    assert_eq!(ha1.wait_exit(WAIT_TIMEOUT)?.code(), Some(0));
    cluster.assert_one_answerer();
    Ok(())
}

fn a_paused_machine_loses_the_vip_until_it_has_a_dead_interval(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let before = cluster::transitions(ha2)?;
    ha1.pause(Duration::from_secs(1))?;
    await_listed(&cluster.lab, "ha1", "node_late", &["took over a VIP"])?;
    assert!(
        ha1.command()
            .arg("status")
            .exit_with(&[0, 3])?
            .contains("`dead_interval`")
    );
    cluster.await_home()?;
    assert!(cluster::transitions(ha2)? > before);

    for node in [ha1, ha2] {
        fs::write(
            node.config(),
            DEFAULT_CONFIG.with_options("vip.0", "dead_interval = '4s'"),
        )?;
        node.command().arg("reload").succeed()?;
    }
    cluster.await_home()?;
    let count = || -> Result<_, LabError> {
        let conflicts = sum(ha1, "chinthe_vip_conflicts_total", &[])?;
        Ok([
            cluster::transitions(ha1)?,
            cluster::transitions(ha2)?,
            conflicts,
        ]
        .map(f64::to_bits))
    };
    let before = count()?;
    // Longer than the default `hang_timeout`, too.
    ha1.pause(Duration::from_millis(2500))?;
    cluster.await_home()?;
    assert_eq!(count()?, before);
    Ok(())
}
