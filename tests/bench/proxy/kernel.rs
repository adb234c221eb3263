//! Compares `forward = "kernel"` with haproxy and a bare DNAT rule: `cargo bench --bench proxy -- --kernel`.
//!
//! Clients, backends, haproxy, the rule and two nodes are machines of a lab. The kernel forwards a packet in
//! the time of the process that sends it. So there is one load generator per core, and CPU time is
//! that of the whole machine, without that of direct connections. It includes the copies on the
//! second node.

use std::fmt::Write;
use std::net::{SocketAddr, TcpStream};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use anyhow::{Context, Result, anyhow, ensure};
use chinthe_lab::{Lab, Machine, Sandbox, TARGET, enter};

use crate::contenders::{chinthe_program, missing};
use crate::current_haproxy::is_installed;
use crate::load::{Job, Load, Seen, Until};
use crate::report::median;

const CONTENDERS: [&str; 4] = ["direct", "haproxy", "dnat", "kernel"];
/// The positions of the references among the contenders.
const DIRECT: usize = 0;
const HAPROXY: usize = 1;
const DNAT: usize = 2;
const GENERATORS: u16 = 2;
/// The clients of each generator.
const CLIENTS: usize = 32;
/// The downloads of each generator.
const STREAMS: usize = 2;
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A load generator, and the address at which each contender leads to its backend.
struct Generator {
    load: Load,
    targets: [SocketAddr; CONTENDERS.len()],
}

#[derive(Clone, Copy, Default)]
struct Sample {
    /// Exchanges or megabytes per second.
    rate: f64,
    /// The machine's CPU seconds per exchange or megabyte.
    cpu: f64,
}

pub(crate) fn main(rounds: usize, window: Duration) -> Result<()> {
    for program in ["haproxy", "nft"] {
        if !is_installed(program) {
            return missing(program);
        }
    }
    let inside = |sandbox| {
        u8::from(
            compare(sandbox, rounds, window)
                .inspect_err(|error| eprintln!("{error:#}"))
                .is_err(),
        )
    };
    match enter(inside) {
        Ok(status) => ensure!(status == ExitCode::SUCCESS, "the comparison has failed"),
        Err(error) => {
            eprintln!("{error}");
            missing("support for network namespaces")?;
        }
    }
    Ok(())
}

fn compare(sandbox: Sandbox, rounds: usize, window: Duration) -> Result<()> {
    let lab = Lab::builder(sandbox)
        .program(chinthe_program())
        .backends(3)
        .without_daemons()
        .start()?;
    let mut generators = start(&lab)?;
    println!(
        "{:12} {:8} {:>10} {:>8} {:>15} {:>14} {:>12}",
        "", "", "per second", "µs CPU", "rate to haproxy", "CPU to haproxy", "rate to dnat"
    );
    for (name, job) in [
        ("requests", Job::Requests),
        ("connections", Job::Connections),
        ("download, MB", Job::Down),
    ] {
        let mut samples = vec![[Sample::default(); CONTENDERS.len()]; rounds];
        for (number, round) in samples.iter_mut().enumerate() {
            for turn in 0..CONTENDERS.len() {
                let contender = (number + turn) % CONTENDERS.len();
                round[contender] = sample(&lab, &mut generators, contender, job, window)?;
            }
        }
        let figure = |of: &dyn Fn(&[Sample; CONTENDERS.len()]) -> f64| {
            median(samples.iter().map(of).collect()).unwrap_or_default()
        };
        for (own, contender) in CONTENDERS.iter().enumerate() {
            println!(
                "{name:12} {contender:8} {:10.0} {:8.1} {:15.2} {:14.2} {:12.2}",
                figure(&|round| round[own].rate),
                figure(&|round| round[own].cpu * 1e6),
                figure(&|round| round[own].rate / round[HAPROXY].rate),
                figure(&|round| (round[own].cpu - round[DIRECT].cpu)
                    / (round[HAPROXY].cpu - round[DIRECT].cpu)),
                figure(&|round| round[own].rate / round[DNAT].rate),
            );
        }
    }
    Ok(())
}

/// Starts backends, haproxy, the DNAT rules and the nodes. They end with the sandbox.
fn start(lab: &Lab) -> Result<Vec<Generator>> {
    // haproxy has a machine without firewall rules, which would slow it down.
    let server = lab.machine("web1")?;
    let proxy = lab.machine("web2")?;
    let router = lab.machine("web3")?;
    let mut rules = String::new();
    let ha1 = lab.node("ha1")?;
    let mut config = fs::read_to_string(ha1.config())?;
    let mut haproxy = format!(
        "global\n nbthread {GENERATORS}\n maxconn 400\n\
         defaults\n mode tcp\n option splice-auto\n timeout connect 5s\n timeout client 50s\n timeout server 50s\n"
    );
    let mut generators = Vec::new();
    for port in 8000..8000 + GENERATORS {
        let address = server.address();
        let load = server
            .namespace()
            .within(|| Load::at(address, 1).map_err(io::Error::other))?;
        let backend = load.backends()?[0];
        writeln!(
            haproxy,
            "listen port{port}\n bind :{port}\n server web {backend}"
        )?;
        writeln!(
            config,
            "[[service]]\nname = 'port{port}'\nlisten = ['0.0.0.0:{port}']\nforward = 'kernel'"
        )?;
        writeln!(
            config,
            "[[service.backend]]\nname = 'web'\naddress = '{backend}'"
        )?;
        writeln!(rules, "tcp dport {port} dnat to {backend}")?;
        generators.push(Generator {
            load,
            targets: [
                backend,
                (proxy.address(), port).into(),
                (router.address(), port).into(),
                (*TARGET.ip(), port).into(),
            ],
        });
    }
    let file = ha1.config().with_file_name("haproxy.cfg");
    fs::write(&file, haproxy)?;
    ensure!(
        proxy
            .command("haproxy")
            .args(["-D", "-f"])
            .arg(file)
            .status()?
            .success(),
        "haproxy does not start"
    );
    add_dnat_rules(router, &rules)?;
    for node in lab.nodes() {
        fs::write(node.config(), &config)?;
        node.start()?;
    }
    lab.wait_for("the cluster", WAIT_TIMEOUT, || {
        ha1.command()
            .arg("status")
            .output()
            .is_ok_and(|output| output.status.success())
    })?;
    let client = lab.machine("client")?.namespace();
    for target in generators.iter().flat_map(|generator| generator.targets) {
        lab.wait_for("a connection", WAIT_TIMEOUT, || {
            client.within(|| TcpStream::connect(target)).is_ok()
        })?;
    }
    Ok(generators)
}

/// Lets `router` forward by these `rules`, with the SNAT that brings the replies back to it.
fn add_dnat_rules(router: &Machine, rules: &str) -> Result<()> {
    let forward = || fs::write("/proc/sys/net/ipv4/ip_forward", "1");
    router.namespace().within(forward)?;
    let table = format!(
        "table ip bare {{\n\
         chain to_backend {{ type nat hook prerouting priority dstnat;\n{rules}}}\n\
         chain from_router {{ type nat hook postrouting priority srcnat; snat to {}; }}\n}}",
        router.address()
    );
    let status = router.command("nft").arg(table).status()?;
    ensure!(status.success(), "nft has refused the DNAT rules");
    Ok(())
}

fn sample(
    lab: &Lab,
    generators: &mut [Generator],
    contender: usize,
    job: Job,
    window: Duration,
) -> Result<Sample> {
    let clients = if job == Job::Down { STREAMS } else { CLIENTS };
    run_all(lab, generators, |Generator { load, targets }| {
        load.open(job, targets[contender], clients)?;
        load.run(Until::Over(window / 4))
    })?;
    let began = Instant::now();
    let (_, unused_before) = unused_time()?;
    let seen = run_all(lab, generators, |generator| {
        generator.load.run(Until::Over(window))
    })?;
    let seconds = began.elapsed().as_secs_f64();
    let (cores, unused) = unused_time()?;
    run_all(lab, generators, |generator| generator.load.close())?;
    let amount = |seen: &Seen| match job {
        Job::Down => seen.bytes as f64 / 1e6,
        _ => seen.count as f64,
    };
    let count: f64 = seen.iter().map(amount).sum();
    ensure!(count > 0.0, "{} answers nothing", CONTENDERS[contender]);
    Ok(Sample {
        rate: count / seconds,
        cpu: (seconds * cores as f64 - (unused - unused_before)) / count,
    })
}

/// Runs `work` for all generators at the same time, on the client's machine.
fn run_all<T: Send>(
    lab: &Lab,
    generators: &mut [Generator],
    work: impl Fn(&mut Generator) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    let client = &lab.machine("client")?.namespace();
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = generators
            .iter_mut()
            .map(|one| scope.spawn(move || client.within(|| Ok(work(one)))?))
            .collect();
        threads
            .into_iter()
            .map(|thread| {
                thread
                    .join()
                    .map_err(|_| anyhow!("a generator has panicked"))?
            })
            .collect()
    })
}

/// The number of cores, and the seconds for which they were idle or used by other virtual machines
/// (`proc_stat(5)`).
fn unused_time() -> Result<(usize, f64)> {
    let text = fs::read_to_string("/proc/stat")?;
    let cores = text
        .lines()
        .skip(1)
        .filter(|line| line.starts_with("cpu"))
        .count();
    let ticks = |column| -> Result<f64> {
        Ok(text
            .split_whitespace()
            .nth(column)
            .context("/proc/stat is short")?
            .parse()?)
    };
    Ok((
        cores,
        (ticks(4)? + ticks(5)? + ticks(8)?) / rustix::param::clock_ticks_per_second() as f64,
    ))
}
