//! Property 12: a short pause of the holder's machine, or a short loss of its own address.

use std::time::Duration;

use super::cluster::Planned;
use super::plan::{FIRST_HOLDER, Interruption};
use super::violation::{Violation, Violations};
use super::wire::{Fate, Wire};
use super::{OBSERVATION_TIME, bystander, files, let_pass};
use crate::support::cluster::Cluster;
use crate::support::harness::Outcome;

/// Longer than 1.5 advertisement intervals, and half of `hang_timeout`.
const DURATION: Duration = Duration::from_millis(1500);

pub(super) fn check(
    cluster: &Cluster<Planned>,
    wire: &Wire,
    interruption: Interruption,
    found: &mut Violations,
) -> Outcome {
    let count_takeovers =
        || cluster.count_takeovers(files::VIP_NAME) + cluster.count_takeovers(bystander::VIP_NAME);
    let before = count_takeovers();
    let node = cluster.lab.node(FIRST_HOLDER)?;
    let machine = node.machine();
    wire.log(&format!("the interruption {interruption:?} begins"));
    match interruption {
        Interruption::Pause | Interruption::PauseWithinDeadInterval => node.pause(DURATION)?,
        Interruption::AddressLoss | Interruption::AddressFlush => {
            // With one address left, the node would hand a VIP of both IP versions over as planned.
            machine.remove_address(machine.address())?;
            machine.remove_address(machine.ipv6())?;
            if interruption == Interruption::AddressFlush {
                for address in cluster.plan.vip_addresses() {
                    machine.remove_address(address)?;
                }
            }
            let_pass(DURATION);
            machine.add_address(machine.address(), 24)?;
            machine.add_address(machine.ipv6(), 64)?;
        }
    }
    let_pass(OBSERVATION_TIME);
    for (route, fate) in wire.test_connections() {
        if fate != Fate::Continues {
            let example = format!("{route:?} {fate:?}");
            found.insert(Violation::InterruptionEndsConnection, example);
        }
    }
    let moves = count_takeovers() - before;
    if interruption == Interruption::PauseWithinDeadInterval && moves > 0 {
        found.insert(Violation::PauseMovesVip, format!("{moves} moves"));
    }
    Ok(())
}
