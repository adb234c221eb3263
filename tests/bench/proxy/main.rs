//! Compares the proxy with haproxy, nginx and a simple tokio proxy: `cargo bench --bench proxy`.
//!
//! All TCP proxies run all the time, and each is measured in turn, round after round. Every ratio
//! compares two results of the same round, so it is also valid on a machine whose speed changes.
//! Clients and backends are one thread of this program. *Pinned*, the proxy has core 0 and the load
//! core 1. *Free*, all have all cores, and every proxy has two threads.
//!
//! CPU time is the most stable result on a shared machine. It comes from the processes' own clocks.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "no node runs this code"
)]

mod clients;
mod contenders;
mod copy;
mod costs;
#[path = "../../../src/proxy/socket/datagram.rs"]
#[expect(dead_code, reason = "the load needs only a part")]
mod datagram;
mod instructions;
mod kernel;
mod load;
mod local_ports;
mod paths;
mod picture;
mod queue;
mod report;
mod scale;
mod server_names;
mod sustained;
mod udp;
mod upgrade;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chinthe_config::Transport;
use chinthe_shared::{current_haproxy, lateness, mixed_traffic, process, tls};
use clap::Parser;

use contenders::{Contender, Running, wait_until_up};
use load::{Job, Load, Until};
use report::{Placement, Report, Sample};

/// The modes in the order of the table.
const MODES: [Mode; 11] = [
    Mode::tcp("requests-64", Job::Requests, 64),
    Mode::tcp("requests-8", Job::Requests, 8),
    Mode::tcp("connections", Job::Connections, 64),
    Mode::tcp("down", Job::Down, 4),
    Mode::tcp("up", Job::Up, 4),
    Mode::tcp("ping", Job::Requests, 1),
    Mode::tcp("idle", Job::Idle, 9_500),
    Mode::udp("udp", Job::Requests, 64),
    Mode::udp("udp-sessions", Job::Connections, 64),
    Mode::udp("udp-streams", Job::Down, 8),
    Mode {
        has_offloads: true,
        ..Mode::udp("udp-offloads", Job::Down, 8)
    },
];

/// A mode.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mode {
    pub(crate) name: &'static str,
    pub(crate) transport: Transport,
    /// With UDP, a session takes the place of a connection.
    pub(crate) job: Job,
    pub(crate) clients: usize,
    /// The backends send with `UDP_SEGMENT`, and the clients receive with `UDP_GRO`.
    pub(crate) has_offloads: bool,
}

impl Mode {
    const fn tcp(name: &'static str, job: Job, clients: usize) -> Self {
        Self {
            name,
            transport: Transport::Tcp,
            job,
            clients,
            has_offloads: false,
        }
    }

    const fn udp(name: &'static str, job: Job, clients: usize) -> Self {
        Self {
            transport: Transport::Udp,
            ..Self::tcp(name, job, clients)
        }
    }
}

/// Compares chinthe with haproxy, nginx and a simple tokio proxy. The variable `CHINTHE_PROGRAM` names
/// another build of chinthe for the modes, `--sustained` and `--kernel`.
#[derive(Debug, Parser)]
struct Options {
    /// The number of rounds.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// The duration of a measurement.
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Only these modes: requests-64, requests-8, connections, down, up, ping, idle, udp,
    /// udp-sessions, udp-streams, udp-offloads. With `--sustained`: client-closes, backend-closes, fast-downloads, many-downloads, gigabit-downloads,
    /// slow-downloads, distant-download, udp, and endurance, which runs only if it is named.
    #[arg(long = "mode", value_delimiter = ',')]
    modes: Vec<String>,
    /// Only these contenders: direct, haproxy, haproxy-tuned, nginx, tokio, chinthe,
    /// chinthe-cubic. With `--sustained`: haproxy, haproxy-tuned, nginx, nginx-reuse, chinthe,
    /// chinthe-log, chinthe-kernel, and chinthe-previous for the binary in `CHINTHE_PREVIOUS`.
    #[arg(long = "contender", value_delimiter = ',')]
    contenders: Vec<String>,
    /// Only with the proxy on core 0 and the load on core 1.
    #[arg(long)]
    pinned: bool,
    /// Only with all programs on all cores.
    #[arg(long, conflicts_with = "pinned")]
    free: bool,
    /// Run everything for a moment, to check that it works.
    #[arg(long)]
    smoke: bool,
    /// Only count the instructions of a request and of a connection, and compare them with the
    /// record.
    #[arg(long)]
    instructions: bool,
    /// Only compare `forward = "kernel"` with haproxy and a bare DNAT rule, in network namespaces.
    #[arg(long)]
    kernel: bool,
    /// Only measure what path checks cost at rest, in network namespaces. A measurement lasts ten
    /// times `--seconds`.
    #[arg(long)]
    paths: bool,
    /// Only measure how the capacity grows with `active = "all"`, in network namespaces. It needs
    /// root.
    #[arg(long)]
    scale: bool,
    /// Only measure the TLS requests of haproxy on three nodes, with `active = "all"` and with
    /// keepalived. It needs root.
    #[arg(long)]
    local_ports: bool,
    /// Only measure what `leastconn` and the connection log cost, in about a minute.
    #[arg(long)]
    costs: bool,
    /// Only compare the queue of a full backend with haproxy's. A measurement lasts ten times
    /// `--seconds`.
    #[arg(long)]
    queue: bool,
    /// Only compare new connections by the TLS server name with haproxy and nginx.
    #[arg(long)]
    server_names: bool,
    /// Only measure how long connections stand still in an upgrade, in network namespaces.
    #[arg(long)]
    upgrade: bool,
    /// Only measure `connections` and `clients` with 8 nodes, in network namespaces.
    #[arg(long)]
    clients: bool,
    /// Only measure load that lasts, in network namespaces. A run has nine intervals of ten times
    /// `--seconds`.
    #[arg(long)]
    sustained: bool,
    /// With `--sustained`: the requests per second, instead of as many as possible.
    #[arg(long, requires = "sustained", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Write the record.
    #[arg(long)]
    record_instructions: bool,
    /// The file for the results as JSON.
    #[arg(long, default_value = concat!(env!("CARGO_TARGET_TMPDIR"), "/proxy.json"))]
    json: PathBuf,
    /// The file for the chart.
    #[arg(long)]
    picture: Option<PathBuf>,
    /// Cargo adds this argument.
    #[arg(long, hide = true)]
    bench: bool,
}

impl Options {
    /// The number of rounds, and the duration of a measurement.
    fn rounds_and_window(&self) -> (usize, Duration) {
        if self.smoke {
            (1, Duration::from_millis(200))
        } else {
            (self.rounds, Duration::from_secs_f64(self.seconds))
        }
    }
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.first().is_some_and(|first| first == copy::ROLE) {
        return copy::main(&arguments[1..]);
    }
    if arguments
        .first()
        .is_some_and(|first| first == instructions::ROLE)
    {
        return instructions::proxy(&arguments[1..]);
    }
    let options = Options::parse();
    let has_peers = !(options.instructions
        || options.record_instructions
        || options.paths
        || options.scale
        || options.upgrade
        || options.clients
        || options.costs);
    if has_peers {
        current_haproxy::prefer_current_haproxy(env!("CARGO_TARGET_TMPDIR"))?;
    }
    if options.sustained {
        return sustained::main(&options);
    }
    if options.kernel || options.scale || options.local_ports {
        let (rounds, window) = options.rounds_and_window();
        let measure = if options.kernel {
            kernel::main
        } else if options.scale {
            scale::main
        } else {
            local_ports::main
        };
        return measure(rounds, window);
    }
    if options.paths {
        let (rounds, seconds) = if options.smoke {
            (1, 1.0)
        } else {
            (options.rounds, 10.0 * options.seconds)
        };
        return paths::main(rounds, Duration::from_secs_f64(seconds));
    }
    if options.instructions || options.record_instructions {
        return instructions::main(options.record_instructions, tempfile::tempdir()?.path());
    }
    if options.upgrade {
        return in_sandbox(upgrade::measure, &options);
    }
    if options.clients {
        return in_sandbox(clients::measure, &options);
    }
    if options.server_names {
        return server_names::main(&options);
    }
    if options.queue {
        return queue::main(&options);
    }
    if options.costs {
        return costs::main(&options);
    }
    let modes = MODES
        .iter()
        .filter(|mode| chosen(&options.modes, mode.name))
        .copied()
        .collect::<Vec<_>>();
    let mut contenders = Vec::new();
    for contender in Contender::ALL
        .into_iter()
        .filter(|one| chosen(&options.contenders, one.name()))
    {
        if contender.is_here() {
            contenders.push(contender);
        } else {
            contenders::missing(contender.name())?;
        }
    }
    ensure!(!modes.is_empty(), "there is no such mode; see --help");
    ensure!(
        !contenders.is_empty(),
        "there is no such contender; see --help"
    );
    let descriptors = raise_limit();

    let mut report = Report::default();
    let placements = match (options.pinned, options.free, options.smoke) {
        (true, _, _) => vec![Placement::Pinned],
        (_, true, _) | (_, _, true) => vec![Placement::Free],
        _ => vec![Placement::Pinned, Placement::Free],
    };
    let (tcp_modes, udp_modes): (Vec<_>, Vec<_>) = modes
        .into_iter()
        .partition(|mode| mode.transport == Transport::Tcp);
    for placement in placements {
        if !tcp_modes.is_empty() {
            Bench::start(placement, &contenders, &options, descriptors)?
                .measure(&tcp_modes, &mut report)?;
        }
        for mode in &udp_modes {
            udp::measure(placement, *mode, &contenders, &options, &mut report)?;
        }
    }
    print!("{}", report.table());
    let json = serde_json::to_string_pretty(&report.json())?;
    std::fs::write(&options.json, json).with_context(|| options.json.display().to_string())?;
    println!("figures: {}", options.json.display());
    if let Some(path) = &options.picture {
        std::fs::write(path, picture::draw(&report)).with_context(|| path.display().to_string())?;
        println!("picture: {}", path.display());
    }
    // A smoke test counts too few connections.
    let calls = report
        .calls_per_connection()
        .filter(|_| !options.smoke)
        .unwrap_or(0.0);
    ensure!(
        calls <= MOST_CALLS,
        "a connection needs {calls} system calls, more than {MOST_CALLS}"
    );
    Ok(())
}

fn chosen(words: &[String], name: &str) -> bool {
    words.is_empty() || words.iter().any(|word| word == name)
}

/// Raises the limit of open files. Returns it.
fn raise_limit() -> usize {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let count = if setrlimit(Resource::Nofile, raised).is_ok() {
        limit.maximum
    } else {
        limit.current
    };
    count.map_or(usize::MAX, |count| count as usize)
}

/// The running contenders of a placement, and the load.
struct Bench<'a> {
    placement: Placement,
    options: &'a Options,
    // Dropped before the load, because they are connected to its backends.
    running: Vec<Running>,
    load: Load,
    descriptors: usize,
    directory: tempfile::TempDir,
}

impl<'a> Bench<'a> {
    fn start(
        placement: Placement,
        contenders: &[Contender],
        options: &'a Options,
        descriptors: usize,
    ) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut load = Load::new(BACKENDS)?;
        let backends = load.backends()?;
        process::pin(placement.proxy_core()).context("pinning needs two cores")?;
        let mut running = Vec::new();
        for contender in contenders {
            running.push(Running::start(
                *contender,
                placement.threads(),
                &backends,
                directory.path(),
            )?);
        }
        process::pin(placement.load_core()).context("pinning needs two cores")?;
        wait_until_up(&mut running, || load.idle(), directory.path())?;
        load.close()?;
        Ok(Self {
            placement,
            options,
            running,
            load,
            descriptors,
            directory,
        })
    }

    fn measure(&mut self, modes: &[Mode], report: &mut Report) -> Result<()> {
        let (rounds, window) = self.options.rounds_and_window();
        for round in 0..rounds {
            for mode in modes
                .iter()
                .filter(|mode| mode.job != Job::Idle || round == 0)
            {
                // Each round starts with another contender.
                for turn in 0..self.running.len() {
                    let index = (round + turn) % self.running.len();
                    let contender = self.running[index].contender;
                    if !contender.is_for(mode.job) {
                        continue;
                    }
                    let sample = self
                        .sample(index, *mode, window)
                        .with_context(|| format!("{} of {}", mode.name, contender.name()))?;
                    report.add(self.placement, *mode, contender, round, sample);
                }
            }
            eprintln!("{}: round {} of {rounds}", self.placement.name(), round + 1);
        }
        self.count_system_calls(modes, report)
    }

    fn sample(&mut self, index: usize, mode: Mode, window: Duration) -> Result<Sample> {
        let Running { address, .. } = self.running[index];
        let family = self.running[index].family();
        let memory = || family.as_ref().map_or(Ok(0), process::Family::memory);
        let cpu = || {
            family
                .as_ref()
                .map_or(Ok(Duration::ZERO), process::Family::cpu)
        };
        let clients = match mode.job {
            // Both ends belong to this program.
            Job::Idle if self.options.smoke => 500,
            Job::Idle => mode.clients.min(self.descriptors.saturating_sub(200) / 2),
            _ => mode.clients,
        };
        let before = memory()?;
        self.load.open(mode.job, address, clients)?;
        self.load.run(Until::Over(window / 4))?;
        let cpu_before = cpu()?;
        let seen = self.load.run(Until::Over(window))?;
        let cpu = cpu()?.saturating_sub(cpu_before);
        let grown = memory()?.saturating_sub(before);
        self.load.close()?;
        match mode.job {
            Job::Requests | Job::Connections => ensure!(seen.count > 0, "nothing was answered"),
            Job::Down | Job::Up => ensure!(seen.bytes > 0, "nothing arrived"),
            Job::Idle => {}
        }
        Ok(Sample::new(mode.job, clients, &seen, cpu, grown))
    }

    fn count_system_calls(&mut self, modes: &[Mode], report: &mut Report) -> Result<()> {
        if self.placement == Placement::Free && !self.options.smoke {
            return Ok(());
        }
        if !current_haproxy::is_installed("strace") {
            return contenders::missing("strace");
        }
        for mode in modes
            .iter()
            .filter(|mode| matches!(mode.job, Job::Requests | Job::Connections))
        {
            for index in 0..self.running.len() {
                let Running {
                    contender, address, ..
                } = self.running[index];
                let Some(family) = self.running[index].family() else {
                    continue;
                };
                if !contender.is_for(mode.job) {
                    continue;
                }
                self.load.open(mode.job, address, mode.clients)?;
                let exchanges = if self.options.smoke {
                    COUNTED / 10
                } else {
                    COUNTED
                };
                let deed = || self.load.run(Until::Count(exchanges)).map(drop);
                let counted = family.system_calls(self.directory.path(), deed);
                self.load.close()?;
                match counted {
                    Ok(counted) => report.add_system_calls(*mode, contender, exchanges, &counted),
                    Err(error) => {
                        eprintln!("system calls aren't counted: {error:#}");
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }
}

/// The number of backends.
const BACKENDS: usize = 2;
/// The number of exchanges for counting system calls.
const COUNTED: u64 = 2_000;
/// The limit of system calls for a connection with one request, with timeouts of 5 minutes. One of them
/// reads the client's destination, by which a reload judges a new file.
const MOST_CALLS: f64 = 14.0;

/// Runs a measurement that needs a lab.
fn in_sandbox(
    measure: fn(chinthe_lab::Sandbox, &Options) -> Result<()>,
    options: &Options,
) -> Result<()> {
    let run = |sandbox| {
        let result = measure(sandbox, options);
        u8::from(result.inspect_err(|error| eprintln!("{error:#}")).is_err())
    };
    match chinthe_lab::enter(run) {
        Ok(status) => anyhow::ensure!(
            status == std::process::ExitCode::SUCCESS,
            "the measurement has failed"
        ),
        Err(error) => {
            eprintln!("{error}");
            contenders::missing("support for network namespaces")?;
        }
    }
    Ok(())
}
