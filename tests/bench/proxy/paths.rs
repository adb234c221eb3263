//! What path checks cost at rest: `cargo bench --bench proxy -- --paths`.
//!
//! Two nodes have ten services, five in the proxy and five in the kernel. Rounds with and without
//! the checks alternate. The kernel handles a handshake in the time of the process that begins it,
//! so the figures include both ends.

use std::fmt::Write;
use std::fs;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use chinthe_lab::{Lab, Sandbox, enter, holds_within};

use crate::contenders::missing;
use crate::process::Family;
use crate::report::median;

const SERVICES: u16 = 10;
/// The most that the checks may cost a node, in percent of a core. A single round is too inexact to
/// be held to it.
const LIMIT: f64 = 0.2;
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn main(rounds: usize, window: Duration) -> Result<()> {
    match enter(|sandbox| {
        u8::from(
            compare(sandbox, rounds, window)
                .inspect_err(|error| eprintln!("{error:#}"))
                .is_err(),
        )
    }) {
        Ok(status) => ensure!(status == ExitCode::SUCCESS, "the measurement has failed"),
        Err(error) => {
            eprintln!("{error}");
            missing("support for network namespaces")?;
        }
    }
    Ok(())
}

fn compare(sandbox: Sandbox, rounds: usize, window: Duration) -> Result<()> {
    let lab = Lab::builder(sandbox)
        .program(env!("CARGO_BIN_EXE_chinthe"))
        .without_daemons()
        .start()?;
    let file = fs::read_to_string(lab.node("ha1")?.config())?;
    for node in lab.nodes() {
        fs::write(node.config(), with_services(&file, false)?)?;
        node.start()?;
    }
    let measure = |path_check| sample(&lab, &with_services(&file, path_check)?, window);
    let samples = (0..rounds)
        .map(|_| Ok([measure(false)?, measure(true)?]))
        .collect::<Result<Vec<_>>>()?;
    println!(
        "{:8} {:>10} {:>10} {:>12}   in % of a core",
        "", "without", "with", "path checks"
    );
    let mut highest: f64 = 0.0;
    for (at, role) in ["holder", "backup"].into_iter().enumerate() {
        let figure = |of: fn(f64, f64) -> f64| {
            median(
                samples
                    .iter()
                    .map(|[without, with]| of(without[at], with[at]))
                    .collect(),
            )
            .unwrap_or_default()
        };
        let [without, with, checks] = [
            figure(|off, _| off),
            figure(|_, on| on),
            figure(|off, on| on - off),
        ];
        println!("{role:8} {without:10.3} {with:10.3} {checks:12.3}");
        highest = highest.max(checks);
    }
    ensure!(
        rounds == 1 || highest <= LIMIT,
        "the checks cost more than {LIMIT} % of a core"
    );
    Ok(())
}

/// The lab's file has the first service.
fn with_services(file: &str, path_check: bool) -> Result<String> {
    let mut text = file.replace(
        "\nlisten =",
        &format!("\npath_check = {path_check}\nlisten ="),
    );
    for port in 8001..8000 + SERVICES {
        let forward = if port % 2 == 0 { "proxy" } else { "kernel" };
        writeln!(
            text,
            "[[service]]\nname = 'port{port}'\nlisten = ['0.0.0.0:{port}']\nforward = '{forward}'"
        )?;
        writeln!(text, "path_check = {path_check}")?;
        writeln!(
            text,
            "backend = [{{ name = 'a', address = '192.168.56.11:80' }}, {{ name = 'b', address = '192.168.56.12:80' }}]"
        )?;
    }
    Ok(text)
}

/// The CPU time of each node with this file, in percent of one core.
fn sample(lab: &Lab, file: &str, window: Duration) -> Result<Vec<f64>> {
    let ha1 = lab.node("ha1")?;
    let succeeds = |words: &[&str]| {
        ha1.command()
            .args(words)
            .output()
            .is_ok_and(|output| output.status.success())
    };
    lab.wait_for("the cluster", WAIT_TIMEOUT, || succeeds(&["status"]))?;
    lab.nodes()
        .iter()
        .try_for_each(|node| fs::write(node.config(), file))?;
    ensure!(succeeds(&["reload", "--cluster"]), "the reload has failed");
    holds_within(window / 5, || false);
    let launchers = lab
        .nodes()
        .iter()
        .map(|node| Ok(Family::of(node.launcher()?.as_raw_pid().unsigned_abs())));
    let families = launchers.collect::<Result<Vec<_>>>()?;
    let cpu = || families.iter().map(Family::cpu).collect::<Result<Vec<_>>>();
    let began = Instant::now();
    let before = cpu()?;
    holds_within(window, || false);
    let used = cpu()?
        .into_iter()
        .zip(before)
        .map(|(after, before)| after.saturating_sub(before));
    let percents = used
        .map(|time| 100.0 * time.div_duration_f64(began.elapsed()))
        .collect();
    ensure!(succeeds(&["status"]), "the cluster is degraded");
    Ok(percents)
}
