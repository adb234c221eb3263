//! Thirty nodes: how they find each other, and their CPU time.
//!
//! `tests/run --scale` runs this test with a release build, and prints the CPU time per thread.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, Sandbox};
use rustix::param::clock_ticks_per_second;

use crate::support::cluster::{CHINTHE, VIP, WAIT_TIMEOUT, holder, members};
use crate::support::harness::{Outcome, Test, test_fn};

pub(super) const TESTS: &[Test] = &[test_fn!(thirty_nodes_converge_with_little_cpu_time).heavy()];

const NODES: usize = 30;

/// The duration of the measurement.
const MEASURED: Duration = Duration::from_secs(10);

/// The largest average CPU time of a node in per cent of a core.
const MOST: f64 = 2.0;

fn thirty_nodes_converge_with_little_cpu_time(sandbox: Sandbox) -> Outcome {
    let began = Instant::now();
    if cfg!(debug_assertions) {
        // Thirty daemons in a debug build need more than two cores, so only release builds are
        // checked.
        println!("skipped: thirty nodes need a release build: tests/run --scale");
        return Ok(());
    }
    let builder = Lab::builder(sandbox).program(CHINTHE).nodes(NODES);
    let lab = builder.start()?;
    let arp_monitor = lab.arp_monitor(VIP)?;
    for node in lab.nodes() {
        lab.wait_for(
            &format!("{} to see all members alive", node.name()),
            WAIT_TIMEOUT,
            || {
                let members = members(node);
                members.len() == NODES && members.values().all(|state| state == "alive")
            },
        )?;
        lab.wait_for(
            &format!("{} to see ha1 hold the VIP", node.name()),
            WAIT_TIMEOUT,
            || holder(node).as_deref() == Some("ha1"),
        )?;
    }
    println!("{NODES} nodes had converged after {:?}", began.elapsed());
    let before = costs(&lab)?;
    let since = Instant::now();
    lab.wait_for("the time of measurement to pass", MEASURED * 2, || {
        since.elapsed() >= MEASURED
    })?;
    let after = costs(&lab)?;
    let elapsed = since.elapsed().as_secs_f64();
    let mut by_node: BTreeMap<&str, f64> = BTreeMap::new();
    let mut by_thread: BTreeMap<&str, f64> = BTreeMap::new();
    for ((node, thread), spent) in &after {
        let share =
            100.0 * (spent - before.get(&(*node, thread.clone())).unwrap_or(&0.0)) / elapsed;
        *by_node.entry(node).or_default() += share;
        *by_thread.entry(thread).or_default() += share / NODES as f64;
    }
    for (thread, share) in &by_thread {
        println!("{thread:>16} {share:5.2} % of a core on average");
    }
    let busiest = by_node
        .iter()
        .max_by(|one, other| one.1.total_cmp(other.1))
        .ok_or("no node")?;
    let sum = by_node.values().sum::<f64>();
    println!(
        "all of a node {:8.2} % of a core on average, at most {:.2} %:",
        sum / NODES as f64,
        busiest.1
    );
    for ((_, thread), spent) in after.iter().filter(|((node, _), _)| node == busiest.0) {
        let share =
            100.0 * (spent - before.get(&(*busiest.0, thread.clone())).unwrap_or(&0.0)) / elapsed;
        println!("{thread:>16} {share:5.2} % of a core on {}", busiest.0);
    }
    assert_eq!(
        arp_monitor.double_answers(),
        0,
        "{:?}",
        arp_monitor.doubles()
    );
    assert!(
        sum / NODES as f64 <= MOST,
        "a node took {:.2} % of a core",
        sum / NODES as f64
    );
    Ok(())
}

/// The CPU time in seconds of all threads with the same name.
type Costs<'a> = BTreeMap<(&'a str, String), f64>;

fn costs(lab: &Lab) -> Result<Costs<'_>, Box<dyn Error>> {
    let mut costs = Costs::new();
    for node in lab.nodes() {
        for (process, prefix) in [(node.daemon()?, ""), (node.guard()?, "guard: ")] {
            for thread in fs::read_dir(format!("/proc/{process}/task"))? {
                let stat = fs::read_to_string(thread?.path().join("stat"))?;
                let (name, spent) = spent(&stat).ok_or("a line of /proc that can't be read")?;
                *costs
                    .entry((node.name(), format!("{prefix}{name}")))
                    .or_default() += spent;
            }
        }
    }
    Ok(costs)
}

/// A thread's name and CPU time in seconds.
fn spent(stat: &str) -> Option<(&str, f64)> {
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    // After the name follow the state, ten numbers, and the user and system time.
    let ticks = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .filter_map(|ticks| ticks.parse::<f64>().ok());
    Some((name, ticks.sum::<f64>() / clock_ticks_per_second() as f64))
}
