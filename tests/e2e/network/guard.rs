//! Failures of the guard process, and other programs that remove its addresses.

use std::time::{Duration, Instant};

use chinthe_lab::{Sandbox, holds_within};
use rustix::process::{Signal, kill_process};

use crate::support::cluster::{
    self, Cluster, DEFAULT_CONFIG, FAILOVER, VIP, has_vip, sum, transitions,
};
use crate::support::harness::{Outcome, Test, test_fn};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_guard_that_hangs_is_replaced_and_the_vip_stays).long(),
    test_fn!(a_guard_that_is_killed_is_replaced_and_the_vip_stays),
    test_fn!(a_guard_of_a_backup_that_hangs_is_replaced).long(),
    test_fn!(a_takeover_that_fails_at_a_frozen_guard_logs_its_reason),
    test_fn!(a_removed_address_is_restored_at_once_and_counted),
    test_fn!(a_node_whose_address_is_removed_repeatedly_hands_over).long(),
];

/// Sends `signal` to the guard of `name` and waits until a new guard has replaced it.
fn lose_guard(cluster: &Cluster, name: &str, signal: Signal) -> Outcome {
    let node = cluster.node(name)?;
    let daemon = node.daemon()?;
    let guard = node.guard()?;
    let before = transitions(node)?;
    let began = Instant::now();
    kill_process(guard, signal)?;
    cluster.wait_for("another guard", || {
        node.guard().is_ok_and(|other| other != guard) && node.log_text().contains("guard.started")
    })?;
    // Longer than any hold or lease of the old guard.
    holds_within(Duration::from_millis(2500), || false);
    assert_eq!(node.daemon()?, daemon, "the daemon goes on");
    assert_eq!(cluster.arp_monitor.holder().as_deref(), Some("ha1"));
    assert!(has_vip(cluster.lab.machine("ha1")?) && !has_vip(cluster.lab.machine("ha2")?));
    let after = transitions(node)?;
    assert!(
        (after - before).abs() < f64::EPSILON,
        "{} transitions",
        after - before
    );
    cluster.assert_only_in_flight_failed(began);
    let gap = cluster.client.gap(began);
    assert!(gap < FAILOVER, "{gap:?}");
    cluster.assert_one_answerer();
    Ok(())
}

fn a_guard_that_hangs_is_replaced_and_the_vip_stays(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    lose_guard(&cluster, "ha1", Signal::STOP)?;
    // The new guard works: it removes the VIP of a killed daemon.
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    cluster::assert_released(&cluster.lab, cluster.lab.machine("ha1")?)?;
    Ok(())
}

fn a_guard_that_is_killed_is_replaced_and_the_vip_stays(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::with_short_hang_timeout(sandbox))?;
    lose_guard(&cluster, "ha1", Signal::KILL)?;
    lose_guard(&cluster, "ha1", Signal::KILL)?;
    cluster.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.stop_both())?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_takeover_that_fails_at_a_frozen_guard_logs_its_reason(sandbox: Sandbox) -> Outcome {
    // The guard of a holder is replaced only after half of `hang_timeout`, so ha2 gets a VIP, too.
    let file = format!(
        "{DEFAULT_CONFIG}\n[[vip]]\nname = 'vi_2'\naddress = '192.168.56.70'\ninterface = 'eth1'\n\
         priority = {{ ha1 = 100, ha2 = 101 }}\n"
    );
    let builder = cluster::with_file(sandbox, file).hang_timeout(Duration::from_secs(10));
    let cluster = Cluster::of(builder)?;
    let ha2 = cluster.node("ha2")?;
    let is_logged = |words: [&str; 2]| {
        let log = ha2.log_text();
        log.lines()
            .any(|line| words.iter().all(|word| line.contains(word)))
    };
    cluster.wait_for("ha2 to hold vi_2", || is_logged(["vip.acquired", "vi_2"]))?;

    let guard = ha2.guard()?;
    kill_process(guard, Signal::STOP)?;
    cluster.node("ha1")?.kill9_daemon()?;
    cluster.wait_for("the reason in the log", || {
        is_logged(["has failed: the guard has sent no probe in time", "vi_1"])
    })?;
    kill_process(guard, Signal::CONT)?;
    Ok(cluster.wait_for("ha2 to hold vi_1", || has_vip(ha2.machine()))?)
}

fn a_guard_of_a_backup_that_hangs_is_replaced(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    let guard = ha2.guard()?;
    kill_process(guard, Signal::STOP)?;
    // The daemon only notices a hanging guard when it needs it.
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.terminate())?;
    assert!(ha2.guard()? != guard);
    cluster.assert_one_answerer();
    Ok(())
}

fn a_removed_address_is_restored_at_once_and_counted(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let began = Instant::now();
    ha1.machine().remove_address(VIP)?;
    cluster.wait_for("it to be counted", || {
        sum(ha1, "chinthe_vip_address_removals_total", &["vip=\"vi_1\""]).is_ok_and(|n| n >= 1.0)
    })?;
    cluster.wait_for("the address to be back", || has_vip(ha1.machine()))?;
    let since = Instant::now();
    cluster.wait_for("the client to be served", || {
        cluster.client.answered_since(since)
    })?;
    let gap = cluster.client.gap(began);
    assert!(gap < FAILOVER, "{gap:?}");
    assert_eq!(cluster.arp_monitor.holder().as_deref(), Some("ha1"));
    cluster.assert_one_answerer();
    Ok(())
}

fn a_node_whose_address_is_removed_repeatedly_hands_over(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    cluster.moves_to("ha2", |_| {
        for _ in 0..3 {
            cluster.wait_for("the address", || has_vip(ha1.machine()))?;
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
        cluster.arp_monitor.holder().as_deref() != Some("ha2")
    });
    assert_eq!(cluster.arp_monitor.holder().as_deref(), Some("ha2"));
    cluster.assert_one_answerer();
    Ok(())
}
