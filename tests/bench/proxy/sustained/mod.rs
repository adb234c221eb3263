//! Load that lasts longer than `TIME_WAIT`, over veth: `cargo bench --bench proxy -- --sustained`.
//!
//! Each run has a fresh machine of a lab as its load balancer, with the kernel's default settings. The
//! load balancer has one thread on core 0. Clients and backend share core 1.

mod distance;
mod traffic;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use chinthe_lab::{Lab, Machine, Node, Sandbox, TARGET, enter};

use self::traffic::{BODY, Client, Clients, Tally, pause};
use crate::contenders::{self, Contender, Running, missing};
use crate::current_haproxy::is_installed;
use crate::process::{Family, pin};
use crate::{Options, chosen, raise_limit};

/// A kind of load.
#[derive(Debug, Clone, Copy)]
struct Mode {
    name: &'static str,
    /// The clients whose exchanges are counted: their kind, their number, and their rate per second.
    requests: (Client, u32, Option<u32>),
    /// The kind and the number of the downloads beside them.
    downloads: (Client, u32),
    /// The backend is 80 ms away.
    is_distant: bool,
    /// The backend is nginx, all machines have a stateful firewall, and chinthe is reloaded and upgraded.
    is_endurance: bool,
}

const fn mode(name: &'static str, client: Client) -> Mode {
    Mode {
        name,
        requests: (client, 200, None),
        downloads: (Client::FastDownload, 0),
        is_distant: false,
        is_endurance: false,
    }
}

const fn beside(name: &'static str, download: Client, count: u32) -> Mode {
    Mode {
        // Each client waits for its reply. With a few of them, a stall would delay only a few requests.
        requests: (Client::StaysOpen, 80, Some(2000)),
        downloads: (download, count),
        ..mode(name, Client::StaysOpen)
    }
}

const MODES: [Mode; 9] = [
    mode("client-closes", Client::ClosesFirst),
    mode("backend-closes", Client::ClosesLast),
    beside("fast-downloads", Client::FastDownload, 4),
    beside("many-downloads", Client::FastDownload, 32),
    beside("gigabit-downloads", Client::GigabitDownload, 4),
    beside("slow-downloads", Client::SlowDownload, 200),
    Mode {
        is_distant: true,
        ..beside("distant-download", Client::FastDownload, 1)
    },
    mode("udp", Client::Datagram),
    Mode {
        requests: (Client::ClosesFirst, 200, Some(2000)),
        is_endurance: true,
        ..mode("endurance", Client::ClosesFirst)
    },
];

/// A contender with the settings of its host.
#[derive(Debug, Clone, Copy)]
struct Balancer {
    name: &'static str,
    program: Contender,
    /// A further option of chinthe's service.
    option: &'static str,
    has_tw_reuse: bool,
}

const fn balancer(name: &'static str, program: Contender) -> Balancer {
    Balancer {
        name,
        program,
        option: "",
        has_tw_reuse: false,
    }
}

const BALANCERS: [Balancer; 8] = [
    balancer("haproxy", Contender::Haproxy),
    Balancer {
        has_tw_reuse: true,
        ..balancer("haproxy-tuned", Contender::HaproxyTuned)
    },
    balancer("nginx", Contender::Nginx),
    Balancer {
        has_tw_reuse: true,
        ..balancer("nginx-reuse", Contender::Nginx)
    },
    balancer("chinthe", Contender::Chinthe),
    balancer(PREVIOUS, Contender::Chinthe),
    Balancer {
        option: "log = 'connections'",
        ..balancer("chinthe-log", Contender::Chinthe)
    },
    Balancer {
        option: KERNEL_FORWARDING,
        ..balancer("chinthe-kernel", Contender::Chinthe)
    },
];

/// The contender with the binary in `CHINTHE_PREVIOUS`. It runs only if `--contender` names it.
const PREVIOUS: &str = "chinthe-previous";
/// The link by which the nodes are started.
const INSTALLED: &str = "/run/installed";
const KERNEL_FORWARDING: &str = "forward = 'kernel'";
const BACKEND_PORT: u16 = 9100;
const NGINX_PORT: u16 = 9101;
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

const FIREWALL: &str = "table inet firewall {
    chain input { type filter hook input priority filter; ct state invalid drop; }
    chain output { type filter hook output priority filter; ct state invalid drop; }
}";

impl Balancer {
    fn is_plain(self) -> bool {
        self.option.is_empty() && !self.has_tw_reuse
    }

    fn is_for(self, mode: Mode) -> bool {
        match mode.requests.0 {
            _ if mode.is_endurance => self.name == "chinthe",
            Client::Datagram => self.is_plain() && self.program != Contender::Haproxy,
            Client::ClosesFirst | Client::ClosesLast => true,
            _ => self.is_plain() || self.program == Contender::HaproxyTuned,
        }
    }
}

pub(crate) fn main(options: &Options) -> Result<()> {
    for program in ["haproxy", "nginx", "nft", "ss"] {
        if !is_installed(program) {
            return missing(program);
        }
    }
    let runs = plan(options);
    ensure!(!runs.is_empty(), "there is no such run; see --help");
    raise_limit();
    let inside = |sandbox| {
        let result = measure_all(sandbox, &runs, options);
        u8::from(result.inspect_err(|error| eprintln!("{error:#}")).is_err())
    };
    match enter(inside) {
        Ok(status) => ensure!(status == ExitCode::SUCCESS, "the benchmark has failed"),
        Err(error) => {
            eprintln!("{error}");
            missing("support for network namespaces")?;
        }
    }
    Ok(())
}

fn plan(options: &Options) -> Vec<(Mode, Balancer)> {
    let mut runs = Vec::new();
    for mode in MODES {
        let is_by_name_only = mode.is_endurance && options.modes.is_empty() && !options.smoke;
        if is_by_name_only || !chosen(&options.modes, mode.name) {
            continue;
        }
        if mode.is_distant && fs::File::open(distance::DEVICE_FILE).is_err() {
            eprintln!("{} needs {}: left out", mode.name, distance::DEVICE_FILE);
            continue;
        }
        for balancer in BALANCERS {
            // A smoke run has each program once, and each mode whose code no other mode covers.
            let is_repetition = matches!(mode.name, "gigabit-downloads" | "many-downloads")
                || (balancer.name != "chinthe"
                    && (mode.name != MODES[0].name || !balancer.is_plain()));
            if balancer.is_for(mode)
                && chosen(&options.contenders, balancer.name)
                && !(balancer.name == PREVIOUS && options.contenders.is_empty())
                && !(options.smoke && is_repetition)
            {
                runs.push((mode, balancer));
            }
        }
    }
    runs
}

fn measure_all(sandbox: Sandbox, runs: &[(Mode, Balancer)], options: &Options) -> Result<()> {
    let lab = Lab::builder(sandbox)
        .program(INSTALLED)
        .nodes(runs.len())
        .backends(1)
        .without_daemons()
        .start()?;
    pin(Some(1)).context("pinning needs two cores")?;
    // The clients stand for many machines, which don't run out of ports.
    let client = lab.machine("client")?;
    set(client, "tcp_tw_reuse", "1")?;
    set(client, "ip_local_port_range", "10000 60999")?;
    let server = lab.machine("web1")?;
    server.namespace().within(|| traffic::serve(BACKEND_PORT))?;
    println!(
        "{:17} {:14} {:>6} {:>9} {:>7} {:>6} {:>7} {:>8} {:>7} {:>9}",
        "mode",
        "contender",
        "second",
        "requests/s",
        "failed",
        "cores",
        "µs each",
        "p99 ms",
        "MB/s",
        "kernel MB"
    );
    for (number, (node, (mode, balancer))) in lab.nodes().iter().zip(runs).enumerate() {
        let run = Run {
            lab: &lab,
            node,
            number: number as u8,
            mode: *mode,
            balancer: *balancer,
        };
        run.measure(options)
            .with_context(|| format!("{} of {}", mode.name, balancer.name))?;
    }
    Ok(())
}

/// One contender in one mode.
struct Run<'a> {
    lab: &'a Lab,
    node: &'a Node,
    number: u8,
    mode: Mode,
    balancer: Balancer,
}

impl Run<'_> {
    fn measure(&self, options: &Options) -> Result<()> {
        let (intervals, length) = match (options.smoke, self.mode.is_endurance) {
            (true, _) => (3, 0.1),
            (false, true) => (60, 10.0 * options.seconds),
            (false, false) => (9, 10.0 * options.seconds),
        };
        let backend = self.prepare_machines()?;
        pin(Some(0))?;
        let peer = self.start(backend)?;
        pin(Some(1))?;
        let target = peer.as_ref().map_or(TARGET.into(), |peer| peer.address);
        let family = || match &peer {
            Some(peer) => peer.family().context("the contender has no process"),
            None => Ok(Family::of(self.node.launcher()?.as_raw_pid() as u32)),
        };
        let (requests, count, rate) = self.mode.requests;
        let (download, downloads) = self.mode.downloads;
        let client = self.lab.machine("client")?.namespace();
        self.lab.wait_for("a reply", WAIT_TIMEOUT, || {
            client
                .within(|| Ok(requests.is_served(target)))
                .is_ok_and(|is_served| is_served)
        })?;

        let mut cpu = CpuWatch::default();
        cpu.take(&family()?);
        let mut clients = Clients::default();
        client.within(|| {
            clients.add(download, downloads, None, target);
            clients.add(requests, count, options.rate.or(rate), target);
            Ok(())
        })?;
        let began = Instant::now();
        let mut previous = began;
        let mut failures = 0;
        for interval in 1..=intervals {
            let end = began + Duration::from_secs_f64(length) * interval;
            pause(end.saturating_duration_since(Instant::now()));
            let tally = clients.take_tally();
            let elapsed = std::mem::replace(&mut previous, Instant::now()).elapsed();
            let family = family()?;
            let spent = cpu.take(&family);
            // A listing of the sockets would also read all those in `TIME_WAIT`.
            let memory = match downloads {
                0 => None,
                _ => Some(socket_memory(self.node.machine())? + family.bytes_in_pipes()),
            };
            self.print(end - began, elapsed, &tally, spent, memory);
            failures += tally.failures;
            if self.mode.is_endurance && interval == intervals / 3 {
                self.command("reload")?;
            } else if self.mode.is_endurance && interval == 2 * intervals / 3 {
                self.command("upgrade")?;
            }
        }
        if peer.is_none() {
            let status = self.node.status()?;
            for problem in status["problems"].as_array().into_iter().flatten() {
                if problem["kind"] != "no_spare_planned" {
                    println!("  status: {}", problem["message"]);
                }
            }
        }
        drop(clients);
        if peer.is_none() {
            // The backend has to see the end of each connection, which frees its thread.
            self.node.terminate()?;
            self.node.wait_exit(WAIT_TIMEOUT)?;
        }
        ensure!(
            failures == 0 || !self.mode.is_endurance,
            "{failures} clients have failed"
        );
        Ok(())
    }

    /// Returns the backend's address.
    fn prepare_machines(&self) -> Result<SocketAddr> {
        let (machine, server) = (self.node.machine(), self.lab.machine("web1")?);
        if self.balancer.has_tw_reuse {
            set(machine, "tcp_tw_reuse", "1")?;
        }
        if self.balancer.option == KERNEL_FORWARDING {
            set(machine, "ip_forward", "1")?;
        }
        if self.mode.is_distant {
            return Ok((
                distance::connect(machine, server, self.number)?,
                BACKEND_PORT,
            )
                .into());
        }
        if !self.mode.is_endurance {
            return Ok((server.address(), BACKEND_PORT).into());
        }
        for machine in [machine, server, self.lab.machine("client")?] {
            let status = machine.command("nft").arg(FIREWALL).status()?;
            ensure!(status.success(), "nft has refused the firewall");
        }
        let config = format!(
            "user root;\npid /run/chinthe/nginx.pid;\nerror_log stderr;\nevents {{ worker_connections 4096; }}\n\
             http {{ access_log off; {} server {{ listen {NGINX_PORT} backlog=4096; return 200 {BODY}; }} }}\n",
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
                .map(|name| format!("{name}_temp_path /run/chinthe;"))
                .concat()
        );
        fs::write(server.run_directory().join("nginx.conf"), config)?;
        // It ends with the sandbox.
        run(server, "nginx -e stderr -c /run/chinthe/nginx.conf")?;
        Ok((server.address(), NGINX_PORT).into())
    }

    /// Returns the process of a peer. chinthe runs as the lab's node.
    fn start(&self, backend: SocketAddr) -> Result<Option<Running>> {
        let machine = self.node.machine();
        let is_udp = self.mode.requests.0 == Client::Datagram;
        if self.balancer.program != Contender::Chinthe {
            let peer = contenders::start_on(machine, self.balancer.program, is_udp, backend)?;
            return Ok(Some(peer));
        }
        let option = if is_udp {
            "protocol = 'udp'\ncheck = { type = 'none' }"
        } else {
            self.balancer.option
        };
        let config = format!(
            "[cluster]\nname = 'bench'\nseeds = []\nnodes = {{ {} = '{}' }}\n[proxy]\nworkers = 1\n\
             [[vip]]\nname = 'web'\naddress = '{}'\n\
             [[service]]\nname = 'web'\nlisten = ['{TARGET}']\n{option}\n\
             backend = [{{ name = 'web1', address = '{backend}' }}]\n",
            self.node.name(),
            machine.address(),
            TARGET.ip(),
        );
        fs::write(self.node.config(), config)?;
        let program = match self.balancer.name {
            PREVIOUS => env::var("CHINTHE_PREVIOUS").context("set CHINTHE_PREVIOUS")?,
            _ => contenders::chinthe_program(),
        };
        let link = Path::new(INSTALLED).with_extension("new");
        std::os::unix::fs::symlink(program, &link)?;
        fs::rename(link, INSTALLED)?;
        self.node.start()?;
        Ok(None)
    }

    fn command(&self, name: &str) -> Result<()> {
        if name == "reload" {
            let config = fs::read_to_string(self.node.config())?;
            fs::write(self.node.config(), config + "timeout = { client = '1m' }\n")?;
        }
        let output = self.node.command().arg(name).output()?;
        ensure!(output.status.success(), "{name}: {output:?}");
        println!("  chinthe {name}");
        Ok(())
    }

    fn print(
        &self,
        at: Duration,
        elapsed: Duration,
        tally: &Tally,
        cpu: Duration,
        memory: Option<u64>,
    ) {
        let Tally { seen, failures, .. } = tally;
        let per_second = |amount: f64| amount / elapsed.as_secs_f64();
        let (each, transfer, memory) = match memory {
            Some(bytes) => (
                "-".into(),
                format!("{:.1}", per_second(seen.bytes as f64) / 1e6),
                format!("{:.1}", bytes as f64 / 1e6),
            ),
            None => (
                format!("{:.0}", cpu.as_secs_f64() * 1e6 / seen.count as f64),
                "-".into(),
                "-".into(),
            ),
        };
        println!(
            "{:17} {:14} {:6.1} {:10.0} {failures:7} {:6.2} {each:>7} {:8.2} {transfer:>7} {memory:>9} {}",
            self.mode.name,
            self.balancer.name,
            at.as_secs_f64(),
            per_second(seen.count as f64),
            per_second(cpu.as_secs_f64()),
            seen.quantile(0.99).as_secs_f64() * 1e3,
            tally
                .last_error
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
        );
    }
}

/// The CPU time of each process at the last look. An upgrade replaces processes.
#[derive(Default)]
struct CpuWatch(BTreeMap<u32, Duration>);

impl CpuWatch {
    /// The CPU time since the last call.
    fn take(&mut self, family: &Family) -> Duration {
        let before = std::mem::replace(&mut self.0, family.cpu_by_process());
        let spent = self
            .0
            .iter()
            .map(|(id, time)| time.saturating_sub(before.get(id).copied().unwrap_or_default()));
        spent.sum()
    }
}

/// The bytes that the machine's TCP sockets use for received and for unacknowledged data.
fn socket_memory(machine: &Machine) -> Result<u64> {
    let listing = run(machine, "ss -tnmH state established")?;
    let fields = listing.split(['(', ',']);
    let sizes = fields.filter_map(|field| field.strip_prefix(['r', 'w'])?.parse::<u64>().ok());
    Ok(sizes.sum())
}

fn set(machine: &Machine, name: &str, value: &str) -> Result<()> {
    let path = Path::new("/proc/sys/net/ipv4").join(name);
    Ok(machine.namespace().within(|| fs::write(path, value))?)
}

/// Runs a command line whose words have no spaces, and returns its output.
fn run(machine: &Machine, line: &str) -> Result<String> {
    let mut words = line.split(' ');
    let mut command = machine.command(words.next().unwrap_or_default());
    let output = command
        .args(words)
        .stderr(std::process::Stdio::inherit())
        .output()?;
    ensure!(output.status.success(), "`{line}` has failed");
    Ok(String::from_utf8(output.stdout)?)
}
