//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use crate::contender::{CONTENDERS, Contender};
use crate::fault::{FAULTS, Fault};

/// The contenders of `--compare`. Both send an advertisement every 100 ms.
pub(crate) const THEIRS: &str = "expert";
pub(crate) const OURS: &str = "none-2";

/// The selected runs.
#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) faults: Vec<Fault>,
    pub(crate) contenders: Vec<Contender>,
    /// The number of runs per row.
    pub(crate) runs: usize,
    /// The number of labs at the same time, for runs that don't share the machine anyway.
    pub(crate) jobs: usize,
    /// The longest fault.
    pub(crate) longest: Duration,
    /// The directory for the logs of chinthe's nodes, with a file per run.
    pub(crate) logs: Option<PathBuf>,
    /// The file for the results as JSON.
    pub(crate) output: PathBuf,
    /// The file for a chart of the medians as SVG.
    pub(crate) picture: Option<PathBuf>,
    /// The file for a chart of the fault `scale` as SVG.
    pub(crate) scale_picture: Option<PathBuf>,
    /// Fail if chinthe takes over more slowly than keepalived.
    pub(crate) compares: bool,
}

/// The command line.
#[derive(Debug)]
pub(crate) enum Request {
    Run(Options),
    Help,
    List,
}

pub(crate) const HELP: &str = "\
Usage: cargo bench --bench failover -- [OPTIONS]

  --faults A,B      only these faults; the default is all that take less than a minute
  --contenders X,Y  only these contenders; the default is all except those with IPv6
  --long            the faults that take minutes, once each: heavy-loss and busy
  --longest N       limit the duration of faults to N seconds
  --runs N          runs per row (10)
  --jobs N          labs at the same time (1): more are faster, but less exact
  --logs DIR        write the logs of chinthe's nodes, a file per run
  --output FILE     write the results as JSON (target/tmp/failover.json)
  --picture FILE    write a chart of the medians as SVG
  --scale-picture FILE  write a chart of the fault `scale` as SVG
  --growth [FILE]   instead: the cost with many VIPs and backends, with a chart as SVG
  --growth-of CONTENDER VIPS BACKENDS  instead: one such run of chinthe, keepalived or keepalived-1s
  --limits          instead: everyday changes with 10,000 backends, and with 500 VIPs
  --compare         five power-offs beside keepalived; fails if chinthe's median is longer
  --list            list faults and contenders

The variable CHINTHE_PROGRAM names another build of chinthe to measure, by its absolute path.
";

impl Request {
    /// Parses the arguments.
    pub(crate) fn read(arguments: impl Iterator<Item = String>) -> Result<Self, String> {
        let mut options = Options {
            faults: FAULTS
                .into_iter()
                .filter(|fault| !fault.is_long())
                .collect(),
            contenders: CONTENDERS
                .into_iter()
                .filter(|contender| !contender.ipv6)
                .collect(),
            runs: 10,
            jobs: 1,
            longest: Duration::MAX,
            logs: None,
            output: PathBuf::from(concat!(env!("CARGO_TARGET_TMPDIR"), "/failover.json")),
            picture: None,
            scale_picture: None,
            compares: false,
        };
        let mut arguments = arguments;
        while let Some(argument) = arguments.next() {
            let mut value = || {
                arguments
                    .next()
                    .ok_or(format!("`{argument}` needs a value"))
            };
            match argument.as_str() {
                "--faults" => {
                    options.faults = each(&value()?, |name| {
                        Fault::named(name).ok_or_else(|| {
                            unknown("fault", name, FAULTS.map(Fault::name).as_slice())
                        })
                    })?;
                }
                "--contenders" => {
                    options.contenders = each(&value()?, |name| {
                        let names = CONTENDERS.map(|contender| contender.name);
                        Contender::named(name).ok_or_else(|| unknown("contender", name, &names))
                    })?;
                }
                "--long" => {
                    options.faults = FAULTS.into_iter().filter(|fault| fault.is_long()).collect();
                    options.runs = 1;
                }
                "--longest" => options.longest = Duration::from_secs(number(&value()?)? as u64),
                "--runs" => options.runs = number(&value()?)?,
                "--jobs" => options.jobs = number(&value()?)?,
                "--logs" => options.logs = Some(directory(&value()?)?),
                "--output" => options.output = value()?.into(),
                "--picture" => options.picture = Some(value()?.into()),
                "--scale-picture" => options.scale_picture = Some(value()?.into()),
                "--compare" => {
                    options.compares = true;
                    options.runs = 5;
                    options.jobs = 1;
                    options.faults = vec![Fault::PowerOff];
                    let names = [THEIRS, OURS];
                    options
                        .contenders
                        .retain(|contender| names.contains(&contender.name));
                }
                "--list" => return Ok(Self::List),
                "--help" | "-h" => return Ok(Self::Help),
                // Cargo adds this argument.
                "--bench" => {}
                other => {
                    return Err(format!(
                        "`{other}` isn't an option\nhint: --help tells what is"
                    ));
                }
            }
        }
        Ok(Self::Run(options))
    }
}

fn each<T>(list: &str, one: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
    list.split(',').map(one).collect()
}

/// Creates a directory.
fn directory(path: &str) -> Result<PathBuf, String> {
    std::fs::create_dir_all(path).map_err(|e| format!("{path}: {e}"))?;
    // Absolute, because the runs have another working directory.
    std::path::absolute(path).map_err(|e| format!("{path}: {e}"))
}

fn number(text: &str) -> Result<usize, String> {
    text.parse()
        .ok()
        .filter(|&number| number > 0)
        .ok_or(format!("`{text}` isn't a number above 0"))
}

fn unknown(what: &str, name: &str, known: &[&str]) -> String {
    format!("there is no {what} `{name}`\nhint: {}", known.join(", "))
}
