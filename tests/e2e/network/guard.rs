//! Failures of the guard process, and other programs that remove its addresses.

use std::time::{Duration, Instant};

use chinthe_lab::{Sandbox, holds_within};
use rustix::process::{Signal, kill_process};

use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::scene::{
    self, Cluster, FAILOVER, VIP, WAIT_TIMEOUT, has_vip, sum, transitions,
};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_guard_that_hangs_is_replaced_and_the_vip_stays).long(),
    test_fn!(a_guard_that_is_killed_is_replaced_and_the_vip_stays),
    test_fn!(a_guard_of_a_backup_that_hangs_is_replaced).long(),
    test_fn!(a_removed_address_is_restored_at_once_and_counted),
    test_fn!(a_node_whose_address_is_removed_repeatedly_hands_over).long(),
];

/// Sends `signal` to the guard of `name` and waits until a new guard has replaced it.
fn lose_guard(scene: &Cluster, name: &str, signal: Signal) -> Outcome {
    let node = scene.node(name)?;
    let daemon = node.daemon()?;
    let guard = node.guard()?;
    let before = transitions(node)?;
    let began = Instant::now();
    kill_process(guard, signal)?;
    scene.lab.wait_for("another guard", WAIT_TIMEOUT, || {
        node.guard().is_ok_and(|other| other != guard) && node.log_text().contains("guard.started")
    })?;
    // Longer than any hold or lease of the old guard.
    holds_within(Duration::from_millis(2500), || false);
    assert_eq!(node.daemon()?, daemon, "the daemon goes on");
    assert_eq!(scene.arp_monitor.holder().as_deref(), Some("ha1"));
    assert!(has_vip(scene.lab.machine("ha1")?) && !has_vip(scene.lab.machine("ha2")?));
    let after = transitions(node)?;
    assert!(
        (after - before).abs() < f64::EPSILON,
        "{} transitions",
        after - before
    );
    scene.assert_only_in_flight_failed(began);
    let gap = scene.client.gap(began);
    assert!(gap < FAILOVER, "{gap:?}");
    scene.assert_one_answerer();
    Ok(())
}

fn a_guard_that_hangs_is_replaced_and_the_vip_stays(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    lose_guard(&scene, "ha1", Signal::STOP)?;
    // The new guard works: it removes the VIP of a killed daemon.
    scene.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    scene::assert_released(&scene.lab, scene.lab.machine("ha1")?)?;
    Ok(())
}

fn a_guard_that_is_killed_is_replaced_and_the_vip_stays(sandbox: Sandbox) -> Outcome {
    let scene = Cluster::of(scene::with_short_hang_timeout(sandbox))?;
    lose_guard(&scene, "ha1", Signal::KILL)?;
    lose_guard(&scene, "ha1", Signal::KILL)?;
    scene.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.stop_both())?;
    scene.assert_one_answerer();
    Ok(())
}

fn a_guard_of_a_backup_that_hangs_is_replaced(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    let ha2 = scene.node("ha2")?;
    let guard = ha2.guard()?;
    kill_process(guard, Signal::STOP)?;
    // The daemon only notices a hanging guard when it needs it.
    scene.moves_to("ha2", |lab| lab.node("ha1")?.terminate())?;
    assert!(ha2.guard()? != guard);
    scene.assert_one_answerer();
    Ok(())
}

fn a_removed_address_is_restored_at_once_and_counted(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    let ha1 = scene.node("ha1")?;
    let began = Instant::now();
    ha1.machine().remove_address(VIP)?;
    scene.lab.wait_for("it to be counted", WAIT_TIMEOUT, || {
        sum(ha1, "chinthe_vip_address_removals_total", &["vip=\"vi_1\""]).is_ok_and(|n| n >= 1.0)
    })?;
    scene
        .lab
        .wait_for("the address to be back", WAIT_TIMEOUT, || {
            has_vip(ha1.machine())
        })?;
    let since = Instant::now();
    scene
        .lab
        .wait_for("the client to be served", WAIT_TIMEOUT, || {
            scene.client.answered_since(since)
        })?;
    let gap = scene.client.gap(began);
    assert!(gap < FAILOVER, "{gap:?}");
    assert_eq!(scene.arp_monitor.holder().as_deref(), Some("ha1"));
    scene.assert_one_answerer();
    Ok(())
}

fn a_node_whose_address_is_removed_repeatedly_hands_over(sandbox: Sandbox) -> Outcome {
    let scene = scene::start(sandbox)?;
    let ha1 = scene.node("ha1")?;
    scene.moves_to("ha2", |_| {
        for _ in 0..3 {
            scene
                .lab
                .wait_for("the address", WAIT_TIMEOUT, || has_vip(ha1.machine()))?;
            ha1.machine().remove_address(VIP)?;
        }
        Ok(())
    })?;
    let yielded = sum(
        ha1,
        "chinthe_vip_transitions_total",
        &["cause=\"address_removed\""],
    )?;
    assert!(yielded >= 1.0);
    let status = ha1.status()?;
    assert_eq!(status["vips"][0]["state"], "initialize", "{status}");
    // Despite its higher priority it doesn't take the VIP back, because it would lose it again.
    holds_within(Duration::from_secs(3), || {
        scene.arp_monitor.holder().as_deref() != Some("ha2")
    });
    assert_eq!(scene.arp_monitor.holder().as_deref(), Some("ha2"));
    scene.assert_one_answerer();
    Ok(())
}
