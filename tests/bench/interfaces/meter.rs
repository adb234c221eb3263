//! Measures what a request costs its client and the node that answers.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use chinthe_lab::Machine;
use serde::{Deserialize, Serialize};

use crate::process::Family;
use crate::shape::ADMIN;

/// The rows that are no CPU time of a request.
pub(crate) const AT_REST: &str = "at rest";
pub(crate) const MEMORY: &str = "memory";
pub(crate) const PAGE_SIZE: &str = "size of the page";

/// What Prometheus asks for.
pub(crate) const COMPRESSED_METRICS: &str = "/metrics with gzip";

/// The work that follows an answer, such as the gossip of a change, counts for this long.
const AFTERMATH: Duration = Duration::from_millis(250);
/// The first announcements, and the frequent gossip of a new cluster, are over after this time.
const SETTLE_TIME: Duration = Duration::from_secs(15);
/// A server that needs more than this part of a core is still busy with its start.
const BUSY: f64 = 0.06;

/// The figure of each row.
pub(crate) type Figures = BTreeMap<String, f64>;

/// What to measure.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The rows; empty for all.
    pub(crate) only: Vec<String>,
    pub(crate) runs: usize,
    pub(crate) is_smoke: bool,
}

impl Plan {
    const fn settle_time(&self) -> Duration {
        if self.is_smoke {
            AFTERMATH
        } else {
            SETTLE_TIME
        }
    }

    pub(crate) fn has(&self, row: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|one| one == row)
    }
}

pub(crate) struct Meter<'a> {
    /// The first process of each measured server.
    servers: Vec<u32>,
    plan: &'a Plan,
    /// The part of a core that the servers need without requests.
    idle_load: f64,
    pub(crate) figures: Figures,
}

impl<'a> Meter<'a> {
    /// Measures the CPU time of all `servers` together, in percent of a core.
    pub(crate) fn at_rest(servers: Vec<u32>, plan: &'a Plan) -> Result<Figures> {
        let meter = Self::new(servers, plan);
        pause(plan.settle_time());
        let window = plan.settle_time() * 2;
        Ok([(AT_REST.into(), meter.load_within(window)? * 100.0)].into())
    }

    /// Begins with the CPU time of `servers` without requests.
    pub(crate) fn start(servers: Vec<u32>, plan: &'a Plan) -> Result<Self> {
        let mut meter = Self::new(servers, plan);
        pause(plan.settle_time() / 3);
        let began = Instant::now();
        while !plan.is_smoke && meter.load_within(AFTERMATH * 8)? > BUSY {
            ensure!(began.elapsed() < SETTLE_TIME * 20, "the server stays busy");
        }
        let loads = (0..plan.runs).map(|_| meter.load_within(AFTERMATH));
        meter.idle_load = median(loads.collect::<Result<_>>()?);
        Ok(meter)
    }

    fn new(servers: Vec<u32>, plan: &'a Plan) -> Self {
        Self {
            servers,
            plan,
            idle_load: 0.0,
            figures: Figures::new(),
        }
    }

    /// Records the memory as it is now, so with all that the earlier requests have left behind.
    pub(crate) fn record_memory(&mut self) -> Result<()> {
        if self.plan.has(MEMORY) {
            pause(self.plan.settle_time() / 4);
            let memory = self.servers.iter().map(|id| Family::of(*id).memory());
            let megabytes = memory.sum::<Result<u64>>()? as f64 / 1e6;
            self.figures.insert(MEMORY.into(), megabytes);
        }
        Ok(())
    }

    /// Records the median CPU time of a command and the servers, in ms. `prepare` gets the number of
    /// the run, and returns the command.
    pub(crate) fn time(
        &mut self,
        row: &str,
        prepare: impl Fn(usize) -> Result<Command>,
    ) -> Result<()> {
        self.record_median(row, prepare, |meter, command| {
            let began = Instant::now();
            let before = meter.cpu_of_servers()? + cpu_of_ended_commands();
            meter.run(command)?;
            let spent = meter.cpu_of_servers()? + cpu_of_ended_commands();
            let idle = began.elapsed().mul_f64(meter.idle_load);
            Ok(spent.saturating_sub(before + idle))
        })
    }

    /// Records the median time that a command takes on the clock, in ms.
    pub(crate) fn time_on_clock(
        &mut self,
        row: &str,
        prepare: impl Fn(usize) -> Result<Command>,
    ) -> Result<()> {
        self.record_median(row, prepare, |_, command| {
            let began = Instant::now();
            run(command)?;
            let time = began.elapsed();
            pause(AFTERMATH);
            Ok(time)
        })
    }

    fn record_median(
        &mut self,
        row: &str,
        prepare: impl Fn(usize) -> Result<Command>,
        measure: impl Fn(&Self, Command) -> Result<Duration>,
    ) -> Result<()> {
        if self.plan.has(row) {
            let runs = 0..self.plan.runs;
            let times =
                runs.map(|number| Ok(measure(self, prepare(number)?)?.as_secs_f64() * 1000.0));
            let time = median(times.collect::<Result<_>>()?);
            self.figures.insert(row.into(), time);
        }
        Ok(())
    }

    /// Times the request for a path of the admin server.
    pub(crate) fn time_path(&mut self, path: &str, machine: &Machine) -> Result<()> {
        self.time(path, |_| Ok(curl(machine, path)))
    }

    pub(crate) fn record_page_size(&mut self, row: &str, machine: &Machine) -> Result<()> {
        if self.plan.has(row) {
            let page = curl(machine, "/").output()?.stdout;
            ensure!(!page.is_empty(), "the page is empty");
            let kilobytes = page.len() as f64 / 1e3;
            self.figures.insert(row.into(), kilobytes);
        }
        Ok(())
    }

    fn run(&self, command: Command) -> Result<()> {
        run(command)?;
        if !self.plan.is_smoke {
            pause(AFTERMATH);
        }
        Ok(())
    }

    fn load_within(&self, window: Duration) -> Result<f64> {
        let (before, began) = (self.cpu_of_servers()?, Instant::now());
        pause(window);
        let spent = self.cpu_of_servers()?.saturating_sub(before);
        Ok(spent.div_duration_f64(began.elapsed()))
    }

    fn cpu_of_servers(&self) -> Result<Duration> {
        let mut sum = Duration::ZERO;
        for &id in &self.servers {
            sum += Family::of(id).cpu_by_process().values().sum::<Duration>();
            sum += cpu_of_ended_children(id)?;
        }
        Ok(sum)
    }
}

/// Runs a command without its output. It may report a problem of the cluster.
pub(crate) fn run(mut command: Command) -> Result<()> {
    let output = command.stdout(Stdio::null()).output()?;
    ensure!(
        matches!(output.status.code(), Some(0 | 3)),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Runs a command that only prepares a measured one, and waits for what follows from it.
pub(crate) fn prepare(command: Command) -> Result<()> {
    run(command)?;
    pause(AFTERMATH);
    Ok(())
}

pub(crate) fn curl(machine: &Machine, path: &str) -> Command {
    let mut curl = machine.command("curl");
    curl.args(["--silent", "--show-error", "--fail", "--noproxy", "*"])
        .arg(format!("http://{ADMIN}{path}"));
    curl
}

#[allow(
    clippy::disallowed_methods,
    reason = "polling would keep the processor awake, and so make each wake-up cheaper"
)]
fn pause(time: Duration) {
    std::thread::sleep(time);
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// An upgrade ends a daemon. `cutime` and `cstime` of `proc_pid_stat(5)` have its time, in ticks.
fn cpu_of_ended_children(id: u32) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{id}/stat"))?;
    let (_, fields) = stat.rsplit_once(") ").context("no process name")?;
    let ticks = fields.split(' ').skip(13).take(2).map(str::parse::<u32>);
    let tick = Duration::from_secs(1) / rustix::param::clock_ticks_per_second() as u32;
    Ok(tick * ticks.sum::<Result<u32, _>>()?)
}

/// The same for this process, to the microsecond.
#[allow(unsafe_code)]
fn cpu_of_ended_commands() -> Duration {
    // SAFETY: all zeros are a valid `rusage`, and the call only writes it.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    let times = [usage.ru_utime, usage.ru_stime].into_iter();
    times
        .map(|time| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000))
        .sum()
}
