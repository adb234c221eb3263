//! What options of a service cost: `cargo bench --bench proxy -- --costs`.
//!
//! They work once per connection, so the load is their worst case: a new connection for each
//! request. The log goes to a file. Many short rounds find small differences on a machine whose
//! speed changes.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::contenders::Contender;
use crate::load::{Job, Until};
use crate::report::Placement;
use crate::{Bench, Options, raise_limit};

/// The first one is the reference.
const CONTENDERS: [Contender; 4] = [
    Contender::Chinthe,
    Contender::ChintheWith(2, "balance = 'leastconn'"),
    Contender::ChintheWith(3, "log = 'connections'"),
    Contender::ChintheWith(4, "log = 'tcplog'"),
];

const ROUNDS: usize = 61;
const WINDOW: Duration = Duration::from_millis(120);
const CLIENTS: usize = 64;

pub(crate) fn main(options: &Options) -> Result<()> {
    let mut bench = Bench::start(Placement::Pinned, &CONTENDERS, options, raise_limit())?;
    let mut rounds = [[[0.0; 2]; CONTENDERS.len()]; ROUNDS];
    for (number, round) in rounds.iter_mut().enumerate() {
        for index in (0..CONTENDERS.len()).map(|turn| (number + turn) % CONTENDERS.len()) {
            round[index] = measure(&mut bench, index)?;
        }
    }
    println!("ratios to a service without the option: median of {ROUNDS} rounds (quartiles)");
    for (index, contender) in CONTENDERS.iter().enumerate().skip(1) {
        let [cpu, rate] = [0, 1].map(|figure| {
            let mut ratios = rounds.map(|round| round[index][figure] / round[0][figure]);
            ratios.sort_by(f64::total_cmp);
            format!(
                "{:.3} ({:.2} to {:.2})",
                ratios[ROUNDS / 2],
                ratios[ROUNDS / 4],
                ratios[3 * ROUNDS / 4]
            )
        });
        println!(
            "{:22} CPU per connection {cpu}, connections per second {rate}",
            contender.name()
        );
    }
    Ok(())
}

/// The CPU time of all threads per connection, and the connections per second.
fn measure(bench: &mut Bench<'_>, index: usize) -> Result<[f64; 2]> {
    let family = bench.running[index].family().context("no process")?;
    bench
        .load
        .open(Job::Connections, bench.running[index].address, CLIENTS)?;
    bench.load.run(Until::Over(WINDOW / 4))?;
    let before = family.cpu()?;
    let seen = bench.load.run(Until::Over(WINDOW))?;
    let cpu = family.cpu()?.saturating_sub(before);
    bench.load.close()?;
    Ok([
        cpu.as_secs_f64() / seen.count as f64,
        seen.count as f64 / seen.elapsed.as_secs_f64(),
    ])
}
