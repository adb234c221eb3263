//! The CPU time of each command and endpoint, beside `HAProxy` and the previous release:
//! `cargo bench --bench interfaces`. The worst ratio comes first.
//!
//! Each contender runs with each shape of a cluster in its own process, which enters a sandbox and
//! prints its figures as JSON.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "no node runs this code"
)]

mod meter;
mod ours;
mod registration;
mod shape;
mod table;
mod theirs;
mod traffic;
mod writer;

use std::env;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result};
use chinthe_lab::enter;
use chinthe_shared::{current_haproxy, process};
use clap::Parser;
use serde::{Deserialize, Serialize};

use self::meter::{Figures, Plan};
use self::shape::Shape;
use self::table::Results;

/// Times each command and endpoint. `CHINTHE_PREVIOUS` names the binary of the previous release, and
/// `CHINTHE_PROGRAM` one to measure instead of this build.
#[derive(Parser)]
struct Options {
    /// The numbers of backends
    #[arg(long, value_delimiter = ',', default_value = "10,1000,10000")]
    backends: Vec<usize>,
    /// The numbers of services that share the backends; each gets one at least
    #[arg(long, value_delimiter = ',', default_value = "1,100")]
    services: Vec<usize>,
    /// The numbers of nodes
    #[arg(long, value_delimiter = ',', default_value = "2,8")]
    nodes: Vec<usize>,
    /// Only these rows, such as `drain,/metrics,at rest`
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Runs of each command, of which the median counts
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Only show that the benchmark works
    #[arg(long)]
    smoke: bool,
    /// Cargo adds this
    #[arg(long, hide = true)]
    bench: bool,
    /// A [`Job`] as JSON
    #[arg(long, hide = true)]
    job: Option<String>,
}

/// The work of one process.
#[derive(Serialize, Deserialize)]
struct Job {
    /// A binary of chinthe; `None` for keepalived and `HAProxy`.
    program: Option<PathBuf>,
    shape: Shape,
    plan: Plan,
}

fn main() -> Result<ExitCode> {
    let options = Options::parse();
    if let Some(job) = &options.job {
        let job: Job = serde_json::from_str(job)?;
        return Ok(enter(|sandbox| {
            let figures = match &job.program {
                Some(program) => ours::measure(sandbox, program, job.shape, &job.plan),
                None => theirs::measure(sandbox, job.shape, &job.plan),
            };
            let line = figures.and_then(|figures| Ok(serde_json::to_string(&figures)?));
            let printed = line.map(|line| println!("{line}"));
            u8::from(printed.inspect_err(|error| eprintln!("{error:#}")).is_err())
        })?);
    }

    current_haproxy::prefer_current_haproxy(env!("CARGO_TARGET_TMPDIR"))?;
    let program = env::var_os("CHINTHE_PROGRAM").unwrap_or(env!("CARGO_BIN_EXE_chinthe").into());
    let previous = env::var_os("CHINTHE_PREVIOUS").filter(|_| !options.smoke);
    if previous.is_none() && !options.smoke {
        eprintln!("left out: the previous release, because CHINTHE_PREVIOUS is not set");
    }
    let plan = Plan {
        only: options.only.clone(),
        runs: if options.smoke { 1 } else { options.runs },
        is_smoke: options.smoke,
    };
    let (mut results, mut status) = (Vec::new(), ExitCode::SUCCESS);
    for shape in shapes(&options, &plan) {
        eprintln!("{shape}");
        // A contender that fails has no figures with this shape, and the other rows are printed.
        let mut run = |program: Option<PathBuf>| {
            let plan = plan.clone();
            let job = Job {
                program,
                shape,
                plan,
            };
            run_job(&job).unwrap_or_else(|error| {
                eprintln!("{error:#}");
                status = ExitCode::FAILURE;
                Figures::new()
            })
        };
        results.push(Results {
            shape,
            ours: run(Some(program.clone().into())),
            theirs: run(None),
            previous: (previous.clone())
                .map(|program| run(Some(program.into())))
                .unwrap_or_default(),
        });
    }
    print!("{}", table::render(&results));
    Ok(status)
}

fn shapes(options: &Options, plan: &Plan) -> Vec<Shape> {
    if options.smoke {
        return vec![Shape::PAIR_AT_REST, Shape::new(10, 2, 2)];
    }
    let mut shapes = Vec::from_iter(plan.has(meter::AT_REST).then_some(Shape::PAIR_AT_REST));
    if plan.only != [meter::AT_REST] {
        for &nodes in &options.nodes {
            for &services in &options.services {
                let sizes = options.backends.iter();
                shapes.extend(sizes.map(|&backends| Shape::new(backends, services, nodes)));
            }
        }
    }
    shapes
}

fn run_job(job: &Job) -> Result<Figures> {
    let output = Command::new(env::current_exe()?)
        .args(["--job", &serde_json::to_string(job)?])
        .stderr(Stdio::inherit())
        .output()?;
    serde_json::from_slice(&output.stdout).with_context(|| {
        let program = job.program.clone().unwrap_or("haproxy".into());
        format!("{} has no result with {}", program.display(), job.shape)
    })
}
