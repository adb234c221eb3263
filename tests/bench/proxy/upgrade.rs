//! How long connections stand still in an upgrade: `cargo bench --bench proxy -- --upgrade`.
//!
//! The holder has 9,000 connections of all kinds, and is upgraded once in each round. A thousand of
//! them send an echo every 0.5 s, and ten all the time, so that no stall falls between two echoes.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use chinthe_lab::{ClientPlan, Lab, Sandbox, TARGET, holds_within};

use crate::Options;
use crate::mixed_traffic::{FEW, Kind, Mix, Traffic};

const MANY: Mix = [
    (Kind::Idle, 4586),
    (Kind::Echo, 1000),
    (Kind::BusyEcho, 10),
    (Kind::SlowDownload, 400),
    (Kind::FastDownload, 4),
    (Kind::Upload, 1000),
    (Kind::HalfClosed, 1000),
    (Kind::Queued, 1000),
];

/// The longest time that an echo may take.
const LIMIT: Duration = Duration::from_millis(100);
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn measure(sandbox: Sandbox, options: &Options) -> Result<()> {
    let (rounds, window) = options.rounds_and_window();
    let mix = if options.smoke { FEW } else { MANY };
    let builder = Lab::builder(sandbox).program(env!("CARGO_BIN_EXE_chinthe"));
    let lab = builder.nodes(1).without_daemons().start()?;
    let ha1 = lab.node("ha1")?;
    let file = fs::read_to_string(ha1.config())? + &Traffic::services();
    fs::write(ha1.config(), file)?;
    ha1.start()?;
    let client = lab.client(ClientPlan::of(TARGET))?;
    lab.wait_for("a reply", WAIT_TIMEOUT, || client.first_answer().is_some())?;
    let traffic = Traffic::start(&lab, mix)?;
    // The downloads fill their buffers first.
    holds_within(window * 2, || false);

    let connections: usize = mix.iter().map(|(_, count)| count).sum();
    println!("{connections} connections; times in ms");
    println!("upgrade   longest echo: before  in it   longest gap for new clients: before  in it");
    let start = Instant::now();
    let mut longest = Duration::ZERO;
    for _ in 0..rounds {
        let began = Instant::now();
        traffic.take_longest_echo();
        holds_within(window, || false);
        let (usual_echo, usual_gap) = (traffic.take_longest_echo(), client.gap(began));

        let began = Instant::now();
        let output = ha1.command().arg("upgrade").output()?;
        ensure!(
            output.status.success(),
            "the upgrade has failed: {output:?}"
        );
        let took = began.elapsed();
        lab.wait_for("the old daemon to end", WAIT_TIMEOUT, || {
            ha1.processes("daemon").len() == 1
        })?;
        let (echo, gap) = (traffic.take_longest_echo(), client.gap(began));
        longest = longest.max(echo);
        let [took, usual_echo, echo, usual_gap, gap] =
            [took, usual_echo, echo, usual_gap, gap].map(|time| time.as_millis());
        println!("{took:7}{usual_echo:23}{echo:7}{usual_gap:38}{gap:7}");
    }
    let tally = client.tally(start);
    ensure!(tally.failed() == 0, "new clients have failed: {tally:?}");
    traffic.finish(&lab)?;
    ensure!(
        options.smoke || longest <= LIMIT,
        "an echo has taken {longest:?}, more than {LIMIT:?}"
    );
    Ok(())
}
