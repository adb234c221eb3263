//! The properties 5 and 6: a node may be powered off if `status` or `drain --node` reports that.

use std::net::SocketAddr;
use std::time::Instant;

use chinthe_lab::holds_within;

use super::cluster::Planned;
use super::files::HANG_TIMEOUT;
use super::observation::{Observation, Status};
use super::violation::{Violation, Violations};
use super::wire::{CLIENT_TIMEOUT, Wire, find_holders, forget_holder, is_served};
use crate::support::cluster::{Cluster, WAIT_TIMEOUT};
use crate::support::harness::Outcome;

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
    if served.is_empty() || plan.may_go_unreported() {
        return Ok(());
    }
    let running = plan.running_nodes();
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
