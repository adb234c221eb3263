//! Measures how the capacity of a VIP with `active = "all"` grows:
//! `cargo bench --bench proxy -- --scale`.
//!
//! Each node's proxy has a small CPU quota, so that the nodes are the limit and not this machine.
//! The kernel spreads a packet in the time of the process that sends it. So the cost of spreading
//! is what a sender needs more for a port that is spread than for another one. It includes the
//! virtual cables and the switch between two nodes, as the proxy's cost includes those of its own
//! packets.

use std::fmt::Write;
use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Result, ensure};
use chinthe_lab::{Lab, Node, Sandbox, TARGET, enter};

use crate::contenders::missing;
use crate::current_haproxy::is_installed;
use crate::load::{Job, Load, REQUEST, Until, own_cpu};
use crate::process::Family;
use crate::report::median;

const NODES: usize = 4;
const CLIENTS: usize = 128;
/// Each proxy may run for the first number of microseconds within the second one.
const QUOTA: (u32, u32) = (5000, 50_000);
/// The port of the services, and one that stays on the holder.
const PORT: u16 = 8000;
const OTHER_PORT: u16 = 8001;
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A control group for the proxy's threads of each node. They are removed when this is dropped.
pub(crate) struct Quotas(Vec<PathBuf>);

impl Quotas {
    /// Works with both versions of control groups. In version 2 the root's `cgroup.subtree_control`
    /// has to have `cpu`.
    fn create() -> io::Result<Self> {
        let mut quotas = Self(Vec::new());
        let (quota, period) = QUOTA;
        let is_version_1 = fs::exists("/sys/fs/cgroup/cpu/tasks")?;
        for node in 0..NODES {
            let root = if is_version_1 {
                "/sys/fs/cgroup/cpu"
            } else {
                "/sys/fs/cgroup"
            };
            let group = PathBuf::from(format!(
                "{root}/chinthe-bench-{}-{node}",
                std::process::id()
            ));
            fs::create_dir(&group)?;
            quotas.0.push(group.clone());
            if is_version_1 {
                fs::write(group.join("cpu.cfs_period_us"), period.to_string())?;
                fs::write(group.join("cpu.cfs_quota_us"), quota.to_string())?;
            } else {
                fs::write(group.join("cgroup.type"), "threaded")?;
                fs::write(group.join("cpu.max"), format!("{quota} {period}"))?;
            }
        }
        Ok(quotas)
    }

    /// Gives all threads of a process the quota of a node.
    pub(crate) fn limit_process(&self, index: usize, process: u32) -> io::Result<()> {
        fs::write(self.0[index].join("cgroup.procs"), process.to_string())
    }

    /// Only the workers get the quota. The node's control loop has a real-time priority, which such
    /// a group refuses.
    fn limit(&self, index: usize, node: &Node) -> Result<()> {
        let group = &self.0[index];
        let daemon = node.daemon()?.as_raw_nonzero();
        let mut members = group.join("tasks");
        if !members.exists() {
            fs::write("/sys/fs/cgroup/cgroup.procs", daemon.to_string())?;
            members = group.join("cgroup.threads");
        }
        let mut workers = 0;
        for thread in fs::read_dir(format!("/proc/{daemon}/task"))? {
            let thread = thread?;
            if fs::read_to_string(thread.path().join("comm"))?.starts_with("worker") {
                fs::write(&members, thread.file_name().as_encoded_bytes())?;
                workers += 1;
            }
        }
        ensure!(workers > 0, "{} has no worker", node.name());
        Ok(())
    }
}

impl Drop for Quotas {
    fn drop(&mut self) {
        for group in &self.0 {
            let _ = fs::remove_dir(group);
        }
    }
}

pub(crate) fn main(rounds: usize, window: Duration) -> Result<()> {
    with_quotas(|sandbox, quotas| measure(sandbox, quotas, rounds, window))
}

/// Runs a measurement in a sandbox, with a control group for each node.
pub(crate) fn with_quotas(measure: impl FnOnce(Sandbox, &Quotas) -> Result<()>) -> Result<()> {
    if !is_installed("nft") {
        return missing("nft");
    }
    let quotas = match Quotas::create() {
        Ok(quotas) => quotas,
        Err(error) => {
            println!(
                "skipped: a CPU quota needs root and control groups that can be changed: {error}"
            );
            return Ok(());
        }
    };
    let inside = |sandbox| {
        u8::from(
            measure(sandbox, &quotas)
                .inspect_err(|error| eprintln!("{error:#}"))
                .is_err(),
        )
    };
    ensure!(
        enter(inside)? == ExitCode::SUCCESS,
        "the measurement has failed"
    );
    Ok(())
}

fn measure(sandbox: Sandbox, quotas: &Quotas, rounds: usize, window: Duration) -> Result<()> {
    let lab = Lab::builder(sandbox)
        .program(env!("CARGO_BIN_EXE_chinthe"))
        .nodes(NODES)
        .without_daemons()
        .start()?;
    let mut load = start(&lab)?;
    // Without a quota first, which would make each request more expensive.
    let mut costs = Vec::new();
    for _ in 0..rounds {
        let (_, proxying) = requests(&lab, &mut load, window)?;
        let spread = send_datagrams(&lab, PORT, window)?;
        let kept = send_datagrams(&lab, OTHER_PORT, window)?;
        // The holder's own share is not sent on.
        costs.push([
            proxying,
            (spread - kept) * NODES as f64 / (NODES - 1) as f64,
        ]);
    }
    lab.nodes()
        .iter()
        .enumerate()
        .try_for_each(|(index, node)| quotas.limit(index, node))?;
    let mut rates = Vec::new();
    for _ in 0..rounds {
        let mut round = [0.0; 2];
        for (rate, serving) in round.iter_mut().zip([1, NODES]) {
            let_serve(&lab, serving)?;
            (*rate, _) = requests(&lab, &mut load, window)?;
        }
        rates.push(round);
    }
    let figure = |all: &[[f64; 2]], of: fn(&[f64; 2]) -> f64| {
        median(all.iter().map(of).collect()).unwrap_or_default()
    };
    println!("each proxy has {} % of a core", QUOTA.0 * 100 / QUOTA.1);
    println!(
        "requests per second, 1 node     {:10.0}",
        figure(&rates, |round| round[0])
    );
    println!(
        "requests per second, {NODES} nodes    {:10.0}",
        figure(&rates, |round| round[1])
    );
    println!(
        "{NODES} nodes to 1                    {:10.2}",
        figure(&rates, |round| round[1] / round[0])
    );
    println!(
        "µs CPU to proxy a request       {:10.2}",
        figure(&costs, |round| round[0] * 1e6)
    );
    println!(
        "µs CPU to spread its packet     {:10.2}",
        figure(&costs, |round| round[1] * 1e6)
    );
    println!(
        "spreading to proxying           {:10.3}",
        figure(&costs, |round| round[1] / round[0])
    );
    Ok(())
}

/// Starts the backend and the nodes. They end with the sandbox.
fn start(lab: &Lab) -> Result<Load> {
    let server = lab.machine("web1")?;
    let address = server.address();
    let load = server
        .namespace()
        .within(|| Load::at(address, 1).map_err(io::Error::other))?;
    let mut config = fs::read_to_string(lab.node("ha1")?.config())?
        .replace("[[vip]]\n", "[[vip]]\nactive = 'all'\n");
    writeln!(config, "[proxy]\nworkers = 1")?;
    for protocol in ["tcp", "udp"] {
        writeln!(
            config,
            "[[service]]\nname = '{protocol}'\nprotocol = '{protocol}'\nlisten = ['0.0.0.0:{PORT}']"
        )?;
        writeln!(config, "path_check = false\ncheck = {{ type = 'none' }}")?;
        writeln!(
            config,
            "backend = [{{ name = 'web', address = '{}' }}]",
            load.backends()?[0]
        )?;
    }
    for node in lab.nodes() {
        fs::write(node.config(), &config)?;
        node.start()?;
        // Datagrams end here, so that their cost is only the way to a node.
        let rules = format!(
            "table ip bench {{ chain arrival {{ type filter hook prerouting priority -400; udp dport {PORT}-{OTHER_PORT} drop; }}; }}"
        );
        ensure!(
            node.machine().command("nft").arg(rules).status()?.success(),
            "nft has failed"
        );
    }
    await_shares(lab, NODES)?;
    Ok(load)
}

pub(crate) fn await_shares(lab: &Lab, count: usize) -> Result<()> {
    let has_shares = |node: &Node| {
        let status = node.status().unwrap_or_default();
        status["vips"][0]["shares"]
            .as_object()
            .is_some_and(|shares| shares.len() == count)
    };
    Ok(lab.wait_for("the shares", WAIT_TIMEOUT, || {
        lab.nodes().iter().all(has_shares)
    })?)
}

/// Drains all nodes except the first `count`.
pub(crate) fn let_serve(lab: &Lab, count: usize) -> Result<()> {
    for (index, node) in lab.nodes().iter().enumerate() {
        let verb = if index < count { "ready" } else { "drain" };
        let output = node
            .command()
            .args([verb, "--node", node.name()])
            .output()?;
        ensure!(output.status.success(), "{output:?}");
    }
    await_shares(lab, count)
}

/// Returns the requests per second, and the daemons' CPU seconds for each.
fn requests(lab: &Lab, load: &mut Load, window: Duration) -> Result<(f64, f64)> {
    let daemons = lab.nodes().iter().map(|node| {
        Ok(Family::of(
            node.daemon()?.as_raw_nonzero().get().cast_unsigned(),
        ))
    });
    let daemons: Vec<Family> = daemons.collect::<Result<_>>()?;
    let cpu = || daemons.iter().map(Family::cpu).sum::<Result<Duration>>();
    let mut work = || -> Result<_> {
        load.open(Job::Requests, (*TARGET.ip(), PORT).into(), CLIENTS)?;
        load.run(Until::Over(window / 4))?;
        let before = cpu()?;
        let seen = load.run(Until::Over(window))?;
        let used = cpu()?.saturating_sub(before);
        load.close()?;
        ensure!(seen.count > 0, "nothing was answered");
        Ok((
            seen.count as f64 / seen.elapsed.as_secs_f64(),
            used.as_secs_f64() / seen.count as f64,
        ))
    };
    lab.machine("client")?.namespace().within(|| Ok(work()))?
}

/// Returns the sender's CPU seconds for each datagram. They come from many ports, so that each node
/// gets its share.
fn send_datagrams(lab: &Lab, port: u16, window: Duration) -> Result<f64> {
    let target = SocketAddr::from((*TARGET.ip(), port));
    let open =
        |_| UdpSocket::bind("0.0.0.0:0").and_then(|socket| socket.connect(target).map(|()| socket));
    let sockets: Vec<UdpSocket> = lab
        .machine("client")?
        .namespace()
        .within(|| (0..500).map(open).collect())?;
    let began = own_cpu();
    let mut count = 0;
    while own_cpu().saturating_sub(began) < window / 2 {
        for socket in &sockets {
            socket.send(&[0; REQUEST]).context("send a datagram")?;
        }
        count += sockets.len();
    }
    Ok(own_cpu().saturating_sub(began).as_secs_f64() / count as f64)
}
