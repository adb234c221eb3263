//! The properties 5 and 6: a node may be powered off if `status` or `drain --node` reports that.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use chinthe_lab::holds_within;

use super::cluster::Planned;
use super::files::HANG_TIMEOUT;
use super::observation::{Observation, Status, find_alerts, is_critical};
use super::plan::{FIRST_HOLDER, Place};
use super::violation::{Violation, Violations};
use super::wire::{CLIENT_TIMEOUT, Wire, find_holders, forget_holder, is_served};
use crate::support::cluster::{Cluster, WAIT_TIMEOUT};
use crate::support::harness::Outcome;

/// The limit for the end of an alert. A client can wait in a queue for 5 s, and its failure is then
/// reported for some seconds more.
const ALERT_END_TIME: Duration = Duration::from_secs(30);

/// Takes one more node away while the fault lasts. Only destinations that were served count.
pub(super) fn check(
    cluster: &mut Cluster<Planned>,
    wire: &Wire,
    seen: &Observation,
    found: &mut Violations,
) -> Outcome {
    let plan = &cluster.plan;
    let mut served = plan.destinations();
    served.retain(|destination| is_served(&seen.clients[destination]));
    if plan.may_go_unreported() {
        return Ok(());
    }
    let running = plan.running_nodes();
    if served.is_empty() {
        let can_drain_fault = plan.is_at(&[Place::Holder])
            && running.contains(&FIRST_HOLDER)
            && seen.holders.contains(FIRST_HOLDER);
        return if can_drain_fault {
            check_alerts_after_drain(cluster, wire, found)
        } else {
            Ok(())
        };
    }
    let chosen = running
        .iter()
        .find(|name| seen.holders.contains(**name) == plan.is_holder_next);
    let node = *chosen.unwrap_or(&running[0]);
    if !plan.drains_next && seen.statuses.values().any(Status::is_all_clear) {
        check_power_off(cluster, wire, node, &served, found)
    } else {
        check_drain(cluster, wire, node, &served, found)
    }
}

/// Drains the faulty holder during an outage. It keeps its fault and its open connections, but no
/// critical alert may last while another node serves all clients.
fn check_alerts_after_drain(
    cluster: &mut Cluster<Planned>,
    wire: &Wire,
    found: &mut Violations,
) -> Outcome {
    if !cluster.drain(FIRST_HOLDER, &[])? {
        return Ok(());
    }
    wire.log("the faulty holder is drained");
    if !wire.is_served_within(WAIT_TIMEOUT, &cluster.plan.destinations()) {
        found.insert(Violation::UnsafeDrain, "the outage continues".into());
        return Ok(());
    }
    let deadline = Instant::now() + ALERT_END_TIME;
    while let Some(alert) = find_alerts(&cluster.lab)?.into_iter().find(is_critical) {
        if Instant::now() >= deadline {
            found.insert(Violation::CriticalAfterDrain, format!("{alert:?}"));
            break;
        }
        super::let_pass(super::OBSERVATION_TIME);
    }
    Ok(())
}

/// Takes the holder away after the repair. A fault must leave nothing behind that makes a spare
/// useless.
pub(super) fn check_after_repair(
    cluster: &mut Cluster<Planned>,
    wire: &Wire,
    found: &mut Violations,
) -> Outcome {
    let plan = &cluster.plan;
    let holders = find_holders(&cluster.lab, plan)?;
    let holder = plan.nodes.iter().find(|name| holders.contains(**name));
    let node = *holder.ok_or("no node answers for the VIP")?;
    let served = plan.destinations();
    if !plan.drains_after_repair && Status::of(cluster.lab.node(node)?)?.is_all_clear() {
        check_power_off(cluster, wire, node, &served, found)
    } else {
        check_drain(cluster, wire, node, &served, found)
    }
}

fn check_power_off(
    cluster: &mut Cluster<Planned>,
    wire: &Wire,
    node: &'static str,
    served: &[SocketAddr],
    found: &mut Violations,
) -> Outcome {
    wire.log(&format!("{node} loses its power"));
    power_off(cluster, node)?;
    if !wire.is_served_within(WAIT_TIMEOUT, served) {
        found.insert(Violation::NoSpare, format!("clients fail without {node}"));
    }
    Ok(())
}

/// Powers a node off, and waits until its votes have expired.
fn power_off(cluster: &mut Cluster<Planned>, node: &'static str) -> Outcome {
    cluster.power_off(node)?;
    super::let_pass(HANG_TIMEOUT * 3 / 2);
    Ok(forget_holder(&cluster.lab)?)
}

fn check_drain(
    cluster: &mut Cluster<Planned>,
    wire: &Wire,
    node: &'static str,
    served: &[SocketAddr],
    found: &mut Violations,
) -> Outcome {
    if !cluster.drain(node, &[])? {
        return Ok(());
    }
    wire.log(&format!("{node} is drained, and is switched off"));
    let since = Instant::now();
    power_off(cluster, node)?;
    let has_failure = || {
        let results = wire.results(since);
        served
            .iter()
            .any(|destination| results[destination].failed() > 0)
    };
    if holds_within(2 * CLIENT_TIMEOUT, has_failure) {
        found.insert(
            Violation::UnsafeDrain,
            format!("without {node}: {:?}", wire.results(since)),
        );
    }
    Ok(())
}
