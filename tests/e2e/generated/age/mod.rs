//! The test of age: a seed gives a long sequence of changes to a cluster that has only `seeds`.
//!
//! The one property: **afterwards the cluster can't be told from a fresh one with the same file**, apart
//! from counters, events and terms. The fresh cluster runs first, on the same machines.

mod facts;
mod plan;

use std::collections::BTreeSet;
use std::error::Error;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use chinthe_lab::{Lab, Node, Sandbox, holds_within};

use self::facts::Facts;
use self::plan::{MACHINES, OLDEST, Plan, Step, World};
use super::seeds::{self, Generator};
use crate::support::cluster::{WAIT_TIMEOUT, is_ready, members};
use crate::support::firewall::nft;
use crate::support::harness::{Outcome, is_installed};
use crate::support::host;
use crate::support::program::Program;

pub(super) const GENERATOR: Generator = Generator {
    path: module_path!(),
    fixed_seeds: &[1],
    quick_seeds: &[],
    body: an_old_cluster_equals_a_fresh_one,
};

/// The rounds of about two minutes. `CHINTHE_AGE_ROUNDS` replaces the number.
const ROUNDS: usize = 16;
/// The fresh cluster is at rest when the same facts are seen again after this time.
const REST_TIME: Duration = Duration::from_secs(8);
/// How long a cluster may take to come to rest.
const SETTLE_TIME: Duration = Duration::from_secs(90);
const OBSERVATION_PAUSE: Duration = Duration::from_millis(700);
/// How much the oldest daemon's memory may grow in the second half of the changes.
const MAX_GROWTH_BYTES: u64 = 2_000_000;

fn an_old_cluster_equals_a_fresh_one(sandbox: Sandbox, seed: u64) -> Outcome {
    if !is_installed("promtool", "prometheus") || !is_installed("nft", "nftables") {
        return Ok(());
    }
    let rounds = env::var("CHINTHE_AGE_ROUNDS").map_or(Ok(ROUNDS), |text| text.parse())?;
    let plan = Plan::new(seed, rounds);
    let lab = Lab::builder(sandbox)
        .program(seeds::program())
        .nodes(MACHINES)
        .without_daemons()
        .start()?;
    lab.nodes().iter().try_for_each(Node::power_off)?;

    start(&lab, &plan.last)?;
    let mut history: Vec<(Instant, Facts)> = Vec::new();
    let fresh = observe_until(&lab, &plan.last, |facts| {
        history.push((Instant::now(), facts.clone()));
        // A running health check has a descriptor, so single observations differ.
        let equal: Vec<_> = history
            .iter()
            .filter(|(_, earlier)| earlier == facts)
            .collect();
        equal[0].0.elapsed() >= REST_TIME && equal.len() >= 5
    })?;
    for machine in plan.last.nodes.keys() {
        lab.nodes()[*machine].power_off()?;
    }

    start(&lab, &plan.first)?;
    let mut violations = Vec::new();
    let mut memory = Vec::new();
    for half in plan.steps.chunks(plan.steps.len().div_ceil(2)) {
        for step in half {
            println!("{step:?}");
            if let Err(error) = carry_out(&lab, step) {
                violations.push(error.to_string());
            }
        }
        memory.push(anonymous_memory(&lab.nodes()[OLDEST])?);
    }
    println!("bytes of the oldest daemon after each half: {memory:?}");
    if memory[1] >= memory[0] + MAX_GROWTH_BYTES {
        violations.push(format!("the memory grows: {memory:?} bytes"));
    }
    let old = observe_until(&lab, &plan.last, |facts| *facts == fresh[0])?;
    for (old, fresh) in old.iter().zip(&fresh) {
        violations.extend(
            old.difference(fresh)
                .map(|fact| format!("only old: {fact}")),
        );
        violations.extend(
            fresh
                .difference(old)
                .map(|fact| format!("only fresh: {fact}")),
        );
    }
    if violations.is_empty() {
        Ok(())
    } else {
        Err(violations.join("\n").into())
    }
}

/// Observes the nodes until their facts are the `wanted` ones, or the time is over. Returns the last
/// ones, and those of alerts and gossip.
fn observe_until(
    lab: &Lab,
    world: &World,
    mut wanted: impl FnMut(&Facts) -> bool,
) -> Result<[Facts; 3], Box<dyn Error>> {
    let mut last = Facts::new();
    holds_within(SETTLE_TIME, || {
        thread::park_timeout(OBSERVATION_PAUSE);
        // A descriptor or a process can end while it is read.
        facts::of_nodes(lab, world).is_ok_and(|facts| {
            last = facts;
            wanted(&last)
        })
    });
    if last.is_empty() {
        last = facts::of_nodes(lab, world)?;
    }
    Ok([
        last,
        facts::of_alerts(lab, world)?,
        facts::of_gossip(lab, world)?,
    ])
}

fn start(lab: &Lab, world: &World) -> Outcome {
    carry_out(lab, &Step::Write(world.clone()))?;
    for (&machine, &number) in &world.nodes {
        carry_out(lab, &Step::Boot { machine, number })?;
    }
    await_members(lab, world)
}

fn carry_out(lab: &Lab, step: &Step) -> Outcome {
    let nodes = lab.nodes();
    match step {
        Step::Write(world) => {
            for node in nodes {
                fs::write(node.config(), world.file())?;
            }
        }
        Step::Command(machine, words) => {
            nodes[*machine].command().args(words.split(' ')).succeed()?;
        }
        Step::Stop(machine) => {
            nodes[*machine].terminate()?;
            nodes[*machine].wait_exit(2 * WAIT_TIMEOUT)?;
        }
        Step::PowerOff(machine) => nodes[*machine].power_off()?,
        Step::Boot { machine, number } => {
            let node = &nodes[*machine];
            node.machine().boot()?;
            host::prepare(node)?;
            host::open(node, &["tcp dport 8000-8019".into()])?;
            nft(node.machine(), &[facts::RECORD_RECIPIENTS])?;
            node.start_with(|command| {
                command
                    .args(["run", "--node", &format!("n{number}"), "--config"])
                    .arg(node.config());
            })?;
        }
        Step::Await(world) => await_members(lab, world)?,
    }
    Ok(())
}

fn await_members(lab: &Lab, world: &World) -> Outcome {
    let names: BTreeSet<_> = world
        .nodes
        .values()
        .map(|number| format!("n{number}"))
        .collect();
    for machine in world.nodes.keys() {
        let node = &lab.nodes()[*machine];
        lab.wait_for(
            &format!("{} to see {names:?}", node.name()),
            WAIT_TIMEOUT,
            || {
                thread::park_timeout(Duration::from_millis(50));
                let mut running = members(node);
                running.retain(|_, state| state == "alive" || state == "suspect");
                running.keys().eq(&names) && is_ready(node)
            },
        )?;
    }
    Ok(())
}

/// The resident memory of the daemon in bytes, without the pages of its binary.
fn anonymous_memory(node: &Node) -> Result<u64, Box<dyn Error>> {
    let status = fs::read_to_string(format!("/proc/{}/status", node.daemon()?))?;
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "RssAnon:");
    let kibibytes: u64 = words.nth(1).ok_or("no RssAnon")?.parse()?;
    Ok(kibibytes * 1024)
}
