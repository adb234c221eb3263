//! The status beside the wire: a seed gives a cluster and a lasting fault, and the test compares what
//! clients get with what `status`, `doctor` and the alert rules report.
//!
//! The test reads the typed fields of the reports. In their messages it only looks for the names and
//! addresses that it has configured, so another wording turns no property off.
//!
//! A rule is *true* if it would fire when the present metrics stayed for 20 minutes. The properties:
//!
//! 1. If all clients of a port fail, the first line of the status names it, and a critical rule is
//!    true.
//! 2. If all clients are served, no critical rule is true, except for two holders. Without a fault no
//!    rule is true, `status` exits with 0, and `doctor` has no error. A drain that ends an outage
//!    ends its critical alerts.
//! 3. Each lasting fault is a problem or a note, like the cause of each true rule. While `status`
//!    exits with 3, a rule is true.
//! 4. No problem, alert or finding of `doctor` blames an intact node, firewall or backend.
//! 5. If `status` exits with 0 and has no note, clients are served again after a node's power-off.
//! 6. If `drain --node` succeeds, no new client fails when that node is switched off.
//! 7. A fault that all nodes share, and a full program, leave the VIP on its holder, unless a tracked
//!    check fails, or all ports are closed: then each node is tried once in 30 s at most.
//!    A fault of one node that has a spare moves each VIP once at most.
//!    No connection hangs unless its own server does, and none ends whose node and server are intact.
//! 8. After the repair, `status` returns to 0 by itself.
//! 9. A fault of one node costs no client, unless the other nodes can't replace that node.
//!    Clients on intact nodes are served like the others.
//! 10. A second VIP and its service keep their clients and their holder, and no report names them,
//!     unless the fault takes their nodes away.
//! 11. If clients fail after the reload of a mistaken file, that command has warned. A refused reload
//!     costs no client. The command names a node that is off, and accepts the old file again.
//! 12. A short pause of the holder's machine, or a short loss of its own address, ends no connection.
//!     A pause within `dead_interval` moves no VIP.

mod blame;
mod bystander;
mod change;
mod cluster;
mod files;
mod interruption;
mod next_step;
mod observation;
mod pauses;
mod plan;
mod properties;
mod server;
mod violation;
mod wire;

use std::error::Error;
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{Node, Sandbox, holds_within};
use chinthe_report::status::ProblemText;

use self::cluster::Planned;
use self::observation::{Observation, Status};
use self::plan::{FIRST_HOLDER, Plan};
use self::violation::{Violation, Violations};
use self::wire::Wire;
use super::seeds::Generator;
use crate::support::cluster::{Cluster, WAIT_TIMEOUT};
use crate::support::harness::{Outcome, is_installed};
use crate::support::program::Program;

pub(super) const GENERATOR: Generator = Generator {
    path: module_path!(),
    fixed_seeds: &[
        138, 175, 261, 273, 281, 367, 413, 418, 1160, 1379, 1743, 1857,
    ],
    quick_seeds: &[],
    body: the_reports_agree_with_the_wire,
};

/// The time from the fault to the first observation. An idle path check needs up to 10 s to fail,
/// and a comparison of the nodes 3 s more.
const SETTLE_TIME: Duration = Duration::from_secs(15);
/// The same time for a fault that [lasts long](Plan::lasts_long).
const LONG_SETTLE_TIME: Duration = Duration::from_secs(70);
/// How long an observation watches the wire before it takes the reports.
const OBSERVATION_TIME: Duration = Duration::from_secs(5);
/// A violation counts if so many observations in a row have it.
const OBSERVATIONS: usize = 3;
/// The time limit of property 8. The slowest path check runs once a minute.
const RECOVERY_TIME: Duration = Duration::from_secs(75);
/// The timeout of the checks. After a longer [pause](pauses) a failure proves nothing.
const LONGEST_PAUSE: Duration = Duration::from_millis(1500);

/// The state before the fault.
struct Baseline {
    /// The notes of all nodes.
    notes: Vec<ProblemText>,
    takeovers: usize,
    second_takeovers: usize,
    taken_at: Instant,
}

fn the_reports_agree_with_the_wire(sandbox: Sandbox, seed: u64) -> Outcome {
    if !is_installed("promtool", "prometheus") || !is_installed("nft", "nftables") {
        return Ok(());
    }
    if sandbox.forbids_packet_rewriting() {
        println!("skipped: this kernel allows the nodes' nftables rules only to root");
        return Ok(());
    }
    let (outcome, pause) = pauses::measure(|| run(sandbox, seed));
    println!("the longest pause of the test's process: {pause:.1?}");
    if let Err(error) = &outcome
        && pause > LONGEST_PAUSE
    {
        println!(
            "skipped: the machine stood still for {pause:.1?}, which can explain this: {error}"
        );
        return Ok(());
    }
    outcome
}

fn run(sandbox: Sandbox, seed: u64) -> Outcome {
    let plan = Plan::new(seed);
    println!(
        "seed {seed}: {plan:?}\n{}\n{}",
        files::configuration(&plan),
        files::hosts(&plan)
    );
    let mut cluster = Cluster::<Planned>::start(sandbox, &plan)?;
    let mut wire = Wire::watch(&cluster.lab, &plan)?;
    let mut baseline = await_start(&cluster, &wire)?;
    if !plan.is_udp() {
        wire.open_connections(&cluster.lab)?;
    }
    if let Some(interruption) = plan.interruption {
        let mut found = Violations::new();
        interruption::check(&cluster, &wire, interruption, &mut found)?;
        report(seed, &found)?;
        baseline = await_start(&cluster, &wire)?;
    }
    if plan.has_clients_on_nodes {
        wire.start_clients_on_nodes(&cluster.lab, &plan)?;
    }

    wire.log("the fault begins");

    cluster.cause_fault()?;
    let_pass(if plan.lasts_long {
        LONG_SETTLE_TIME
    } else {
        SETTLE_TIME
    });
    let (mut observed, mut found) = observe(&cluster, &wire, &baseline)?;
    for _ in 1..OBSERVATIONS {
        if found.is_empty() {
            break;
        }
        let (later, found_again) = observe(&cluster, &wire, &baseline)?;
        observed = later;
        found.retain(|violation, _| found_again.contains_key(violation));
    }
    wire.on_nodes.clear();
    match plan.mistake {
        Some(mistake) => change::check(&cluster, &wire, mistake, &mut found)?,
        None => next_step::check(&mut cluster, &wire, &observed, &mut found)?,
    }

    wire.log("the repair begins");
    let recovery = cluster
        .repair()
        .and_then(|()| await_healthy(&cluster, &wire));
    if let Err(error) = recovery {
        found.insert(Violation::NoRecovery, error.to_string());
    } else {
        next_step::check_after_repair(&mut cluster, &wire, &mut found)?;
    }
    wire.log("the end");
    report(seed, &found)
}

/// Prints the violations, and fails if there are any.
fn report(seed: u64, found: &Violations) -> Outcome {
    for (violation, example) in found {
        println!(
            "property {}, {violation:?} : {example}",
            violation.property()
        );
    }
    if found.is_empty() {
        Ok(())
    } else {
        Err(format!("seed {seed} violates the properties above").into())
    }
}

/// Waits until the cluster is healthy with its first holder.
fn await_start(cluster: &Cluster<Planned>, wire: &Wire) -> Result<Baseline, Box<dyn Error>> {
    await_healthy(cluster, wire)?;
    let nodes = cluster.lab.nodes();
    if cluster.plan.is_moved {
        let words = ["move", files::VIP_NAME, FIRST_HOLDER, "--for", "1h"];
        nodes[0].command().args(words).succeed()?;
    }
    let reports_holder = |node: &Node| {
        node.status().is_ok_and(|status| {
            let vips = &status["vips"];
            vips[0]["holder"] == FIRST_HOLDER && vips[1]["holder"] == cluster.plan.second_holder
        })
    };
    cluster
        .lab
        .wait_for("the first holder", 2 * WAIT_TIMEOUT, || {
            nodes.iter().all(reports_holder)
        })?;

    let mut reported = Vec::new();
    for node in nodes {
        reported.extend(Status::of(node)?.problems);
    }
    Ok(Baseline {
        notes: reported,
        takeovers: cluster.count_takeovers(files::VIP_NAME),
        second_takeovers: cluster.count_takeovers(bystander::VIP_NAME),
        taken_at: Instant::now(),
    })
}

/// Waits until `status` exits with 0 on all nodes, and all clients are served.
fn await_healthy(cluster: &Cluster<Planned>, wire: &Wire) -> Outcome {
    let run_status = |node: &Node| node.command().arg("status").succeed().map(drop);
    let mut result = Ok(());
    holds_within(RECOVERY_TIME, || {
        // Each try starts programs, and many seeds share the machine.
        let_pass(Duration::from_secs(1));
        result = cluster.lab.nodes().iter().try_for_each(run_status);
        result.is_ok()
    });
    result?;
    let since = Instant::now();
    if wire.is_served_within(WAIT_TIMEOUT, &cluster.plan.destinations()) {
        Ok(())
    } else {
        Err(format!(
            "`status` exits with 0, but clients fail: {:?}",
            wire.results(since)
        )
        .into())
    }
}

/// Takes an observation, and checks the properties 1 to 4, 7, 9 and 10.
fn observe(
    cluster: &Cluster<Planned>,
    wire: &Wire,
    baseline: &Baseline,
) -> Result<(Observation, Violations), Box<dyn Error>> {
    wire::forget_holder(&cluster.lab)?;
    let since = Instant::now();
    let_pass(OBSERVATION_TIME);
    wire.log("an observation");
    let seen = Observation::take(cluster, wire, since)?;
    let plan = &cluster.plan;
    let mut found = Violations::new();
    properties::check_outages(plan, &seen, &mut found);
    properties::check_false_alarms(plan, &seen, &mut found);
    properties::check_omissions(plan, &seen, &baseline.notes, &mut found);
    blame::check(cluster, &seen, &mut found);
    let moves = cluster.count_takeovers(files::VIP_NAME) - baseline.takeovers;
    properties::check_holder(plan, &seen, moves, baseline.taken_at.elapsed(), &mut found);
    let second_moves = cluster.count_takeovers(bystander::VIP_NAME) - baseline.second_takeovers;
    bystander::check(plan, &seen, second_moves, &mut found);
    properties::check_flapping(plan, moves.max(second_moves), &mut found);
    properties::check_connections(plan, &seen, &mut found);
    properties::check_failover(plan, &seen, &mut found);
    println!("this observation has: {:?}", found.keys());
    Ok((seen, found))
}

#[expect(
    clippy::disallowed_methods,
    reason = "no condition shows that a wrong report or move will not come"
)]
fn let_pass(time: Duration) {
    thread::sleep(time);
}
