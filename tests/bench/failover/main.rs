//! Measures failovers of chinthe and of keepalived + haproxy in the same lab with the same client.
//!
//! `cargo bench --bench failover` runs every fault ten times with every contender. It prints
//! medians and maxima and writes all results as JSON; `-- --help` lists the options. Each run is
//! its own process: it enters a sandbox, starts a cluster, causes a fault of the holder and ends
//! it. A client opens a connection every 4 ms, and an ARP monitor asks for the VIP every 20 ms.
//! Runs that measure milliseconds have the machine for themselves. Long faults run at the same
//! time, chinthe apart from keepalived if they would disturb each other.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "no node runs this code"
)]

mod beat;
mod broadcasts;
mod cluster;
mod contender;
mod cost;
mod fault;
mod growth;
mod init;
mod largest;
mod limits;
mod load;
mod options;
mod overload;
mod peers;
mod picture;
mod plan;
mod record;
mod rival;
mod run;
mod settings;
mod stage;
mod sweep;
mod switch;
mod table;
mod trial;
mod unfenced;

use std::env;
use std::process::ExitCode;

use chinthe_shared::current_haproxy::prefer_current_haproxy;
use chinthe_shared::lateness;
use contender::CONTENDERS;
use fault::FAULTS;
use options::{HELP, OURS, Options, Request, THEIRS};
use record::{Phase, Report, Run};

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [init::ARGUMENT] => return init::main(),
        [sweep::PROBE] => return sweep::probe(),
        [
            sweep::ARGUMENT,
            fault,
            contender,
            number,
            longest,
            before,
            after,
        ] => {
            return sweep::one([fault, contender, number, longest, before, after]);
        }
        [growth::ARGUMENT, contender, vips, backends, ..] => {
            let haproxy = prefer_current_haproxy(env!("CARGO_TARGET_TMPDIR"));
            return exit(haproxy.and_then(|()| growth::one(contender, vips, backends)));
        }
        [largest::ARGUMENT, vips, backends] => return exit(largest::one(vips, backends)),
        ["--limits", ..] => return exit(largest::main()),
        ["--growth", ref rest @ ..] => {
            let chart = rest.iter().copied().find(|word| *word != "--bench");
            return exit(growth::main(chart).map(|()| ExitCode::SUCCESS));
        }
        _ => {}
    }
    match Request::read(arguments.into_iter()) {
        Ok(Request::Run(options)) => {
            if let Err(error) = prefer_current_haproxy(env!("CARGO_TARGET_TMPDIR")) {
                return exit(Err(error));
            }
            let report = sweep::sweep(&options);
            if options.compares {
                return compare(&report, &options);
            }
            sweep::print(&report, &options);
            let charts = [
                (&options.picture, picture::faults(&report)),
                (&options.scale_picture, picture::scale(&report)),
            ];
            for (path, chart) in charts {
                if let Some(path) = path
                    && let Err(error) = std::fs::write(path, chart)
                {
                    eprintln!("error: can't write {}: {error}", path.display());
                    return ExitCode::FAILURE;
                }
            }
            if report.broken.is_empty() {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            }
        }
        Ok(Request::List) => {
            for fault in FAULTS {
                println!("{:16} {}", fault.name(), fault.sentence());
            }
            println!(
                "\n{}",
                CONTENDERS.map(|contender| contender.name).join(", ")
            );
            ExitCode::SUCCESS
        }
        Ok(Request::Help) => {
            print!("{HELP}");
            ExitCode::SUCCESS
        }
        Err(mistake) => {
            eprintln!("error: {mistake}");
            ExitCode::from(2)
        }
    }
}

fn exit(outcome: anyhow::Result<ExitCode>) -> ExitCode {
    outcome
        .inspect_err(|error| eprintln!("error: {error:#}"))
        .unwrap_or(ExitCode::FAILURE)
}

/// Set this variable to 1 to fail instead of skipping contenders with missing programs.
const REQUIRE: &str = "CHINTHE_REQUIRE_PEERS";

/// Checks that the VIP moved and returned in every run, and that chinthe's median is not the longer
/// one. The runs alternate, so other programs on the machine slow both contenders.
fn compare(report: &Report, options: &Options) -> ExitCode {
    if !report.left_out.is_empty() && !env::var(REQUIRE).is_ok_and(|value| value == "1") {
        println!("0 passed, 0 failed, 1 skipped");
        return ExitCode::SUCCESS;
    }
    let settled = |phase: &Option<Phase>| {
        phase
            .as_ref()
            .is_some_and(|phase| phase.settled_ms.is_some())
    };
    let well = |run: &&Run| settled(&run.fault_phase) && settled(&run.end_phase);
    let [theirs, ours] = [THEIRS, OURS].map(|contender| {
        let runs = report
            .runs
            .iter()
            .filter(well)
            .filter(|run| run.contender == contender);
        let mut gaps: Vec<f64> = runs
            .filter_map(|run| Some(run.fault_phase.as_ref()?.gap_ms))
            .collect();
        gaps.sort_by(f64::total_cmp);
        println!("{contender}: {gaps:.0?} ms without an answer");
        (gaps.len() == options.runs).then(|| gaps[gaps.len() / 2])
    });
    if ours
        .zip(theirs)
        .is_some_and(|(ours, theirs)| ours <= theirs)
    {
        println!("1 passed, 0 failed, 0 skipped");
        ExitCode::SUCCESS
    } else {
        println!("0 passed, 1 failed, 0 skipped");
        ExitCode::FAILURE
    }
}
