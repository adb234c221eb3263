//! How the cost grows with the configuration:
//! `cargo bench --bench failover -- --growth [CHART.svg]`.
//!
//! A pair of nodes without clients advertises every 100 ms, and checks each backend by TCP every
//! 2 s. The holder's CPU time and memory are measured beside those of keepalived + haproxy with the
//! same VIPs and backends. Then the holder is switched off.

use std::fmt::Write as _;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use chinthe_lab::{ClientPlan, ConfigSource, Lab, Sandbox, TARGET, enter, holds_within};
use serde::{Deserialize, Serialize};

use crate::cluster::{HOLDER, program};
use crate::cost::Cost;
use crate::picture;
use crate::rival::Rival;
use crate::settings::Files;

/// With this argument the program measures one size, in a sandbox.
pub(crate) const ARGUMENT: &str = "--growth-of";
/// The numbers of VIPs and of backends.
const SIZES: [(usize, usize); 4] = [(1, 10), (250, 10), (1, 1000), (1, 5000)];
const BACKENDS_PER_SERVICE: usize = 100;
/// The first announcements and the checks that confirm the verdicts are over after this time.
const SETTLE_TIME: Duration = Duration::from_secs(12);
const WINDOW: Duration = Duration::from_secs(10);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The results of one contender with one size.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sample {
    /// In percent of one core.
    pub(crate) cpu: f64,
    /// Proportional memory.
    pub(crate) megabytes: f64,
    /// From the start to the first answer for a client.
    start: Duration,
    /// The time without an answer after the power-off.
    gap: Duration,
    /// The time that `chinthe status` takes, and the size of `/metrics` in bytes.
    status: Duration,
    metrics: usize,
}

pub(crate) fn main(chart: Option<&str>) -> Result<()> {
    println!(
        "| VIPs, backends | CPU: theirs, ours | memory | start | power-off | `chinthe status` | `/metrics` |"
    );
    println!("|---|---|---|---|---|---|---|");
    let mut rows = Vec::new();
    for (vips, backends) in SIZES {
        let run = |contender: &str| -> Result<Sample> {
            let mut command = Command::new(std::env::current_exe()?);
            command.args([
                ARGUMENT,
                contender,
                &vips.to_string(),
                &backends.to_string(),
            ]);
            let output = command.stderr(Stdio::inherit()).output()?;
            serde_json::from_slice(&output.stdout)
                .with_context(|| format!("{contender} has no result"))
        };
        // With 250 VIPs on a small machine, keepalived can fail to serve its client in time.
        let theirs = run("keepalived")
            .inspect_err(|error| eprintln!("{error}"))
            .ok();
        let ours = run("chinthe")?;
        let pair = |figure: fn(&Sample) -> String| {
            let theirs = theirs.as_ref().map_or("–".into(), figure);
            format!("{theirs}, {}", figure(&ours))
        };
        println!(
            "| {vips}, {backends} | {} % | {} MB | {} s | {} ms | {} ms | {:.1} MB |",
            pair(|one| format!("{:.2}", one.cpu)),
            pair(|one| format!("{:.0}", one.megabytes)),
            pair(|one| format!("{:.1}", one.start.as_secs_f64())),
            pair(|one| one.gap.as_millis().to_string()),
            ours.status.as_millis(),
            ours.metrics as f64 / 1e6,
        );
        rows.push((
            format!(
                "{vips} VIP{}, {backends} backends",
                if vips == 1 { "" } else { "s" }
            ),
            [theirs, Some(ours)],
        ));
    }
    chart.map_or(Ok(()), |path| {
        std::fs::write(path, picture::growth(&rows)).context("the chart")
    })
}

/// Measures one contender with one size, and prints the [`Sample`] as JSON. The contender
/// `keepalived-1s` has keepalived's default advertisement interval.
pub(crate) fn one(contender: &str, vips: &str, backends: &str) -> Result<ExitCode> {
    let advert_int = match contender {
        "chinthe" => None,
        "keepalived" => Some("0.1"),
        "keepalived-1s" => Some("1"),
        _ => bail!("there is no contender `{contender}`\nhint: chinthe, keepalived, keepalived-1s"),
    };
    let vips = vips.parse()?;
    let backends = backends.parse()?;
    Ok(enter(|sandbox| {
        let sample = measure(sandbox, advert_int, vips, backends);
        let line = sample.and_then(|sample| Ok(serde_json::to_string(&sample)?));
        u8::from(
            line.map(|line| println!("{line}"))
                .inspect_err(|error| eprintln!("{error:#}"))
                .is_err(),
        )
    })?)
}

/// Measures keepalived + haproxy with this `advert_int` in seconds, or chinthe without one.
fn measure(
    sandbox: Sandbox,
    advert_int: Option<&str>,
    vips: usize,
    backends: usize,
) -> Result<Sample> {
    // The client uses the last VIP, and the first service.
    let mut addresses: Vec<String> = (1..vips)
        .map(|host| format!("192.168.57.{host}/23"))
        .collect();
    addresses.push(format!("{}/24", TARGET.ip()));
    let services = backends.div_ceil(BACKENDS_PER_SERVICE);
    let ports: Vec<u16> = std::iter::once(TARGET.port())
        .chain(2001..)
        .take(services)
        .collect();
    let config = ConfigSource::Text(chinthe(&addresses, &ports, backends / services)?);
    let lab = Lab::builder(sandbox)
        .program(program())
        .config(config)
        .without_daemons()
        .start()?;
    let holder = lab.node(HOLDER)?;
    let started_at = Instant::now();
    let mut rivals = Vec::new();
    for node in lab.nodes() {
        if let Some(advert_int) = advert_int {
            let files = rival(
                node.name() == HOLDER,
                advert_int,
                &addresses,
                &ports,
                backends / services,
            )?;
            rivals.push(Rival::start_on(node.machine(), files)?);
        } else {
            node.start()?;
        }
    }
    let client = lab.client(ClientPlan::of(TARGET))?;
    lab.wait_for("the first answer", WAIT_TIMEOUT, || {
        client.first_answer().is_some()
    })?;
    let mut sample = Sample {
        start: started_at.elapsed(),
        ..Sample::default()
    };
    drop(client);

    holds_within(SETTLE_TIME, || false);
    let mut cost = || -> Result<Cost> {
        if let Some(rival) = rivals.first_mut() {
            return Ok(rival.cost()?);
        }
        let processes = [holder.launcher()?, holder.daemon()?, holder.guard()?];
        processes.into_iter().try_fold(Cost::default(), |sum, pid| {
            Ok(sum + Cost::of(pid.as_raw_pid())?)
        })
    };
    let before = cost()?;
    let began = Instant::now();
    holds_within(WINDOW, || false);
    let after = cost()?;
    sample.cpu = after.cpu_ns.saturating_sub(before.cpu_ns) as f64
        / began.elapsed().as_nanos() as f64
        * 100.0;
    sample.megabytes = after.pss_kib as f64 / 1024.0;
    if advert_int.is_none() {
        let began = Instant::now();
        let output = holder.command().arg("status").output()?;
        ensure!(
            matches!(output.status.code(), Some(0 | 3)),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        sample.status = began.elapsed();
        sample.metrics = holder.metrics()?.len();
    }

    let client = lab.client(ClientPlan::of(TARGET))?;
    lab.wait_for("an answer", WAIT_TIMEOUT, || {
        client.first_answer().is_some()
    })?;
    let began = Instant::now();
    match rivals.first_mut() {
        Some(rival) => rival.power_off(holder.machine())?,
        None => holder.power_off()?,
    }
    let off_at = Instant::now();
    lab.wait_for("the takeover", WAIT_TIMEOUT, || {
        client.answered_since(off_at)
    })?;
    Ok(Sample {
        gap: client.gap(began),
        ..sample
    })
}

fn chinthe(addresses: &[String], ports: &[u16], backends: usize) -> Result<String> {
    let mut text =
        "[cluster]\nname = 'bench'\nseeds = ['192.168.56.21', '192.168.56.22']\n".to_owned();
    for (number, address) in addresses.iter().enumerate() {
        writeln!(
            text,
            "[[vip]]\nname = 'v{number}'\naddress = '{address}'\ninterface = 'eth1'"
        )?;
        writeln!(text, "priority = {{ {HOLDER} = 110 }}")?;
    }
    for port in ports {
        writeln!(
            text,
            "[[service]]\nname = 's{port}'\nlisten = ['0.0.0.0:{port}']"
        )?;
        for number in 0..backends {
            writeln!(
                text,
                "[[service.backend]]\nname = 'b{number}'\naddress = '{}'",
                backend(number)
            )?;
        }
    }
    Ok(text)
}

fn rival(
    is_holder: bool,
    advert_int: &str,
    addresses: &[String],
    ports: &[u16],
    backends: usize,
) -> Result<Files> {
    let mut keepalived = "global_defs {\n vrrp_version 3\n}\n".to_owned();
    let priority = if is_holder { 110 } else { 100 };
    for (number, address) in (1..).zip(addresses) {
        writeln!(
            keepalived,
            "vrrp_instance v{number} {{\n interface eth1\n virtual_router_id {number}"
        )?;
        writeln!(
            keepalived,
            " priority {priority}\n advert_int {advert_int}\n virtual_ipaddress {{\n  {address}\n }}\n}}"
        )?;
    }
    let mut haproxy =
        "global\n maxconn 1000\ndefaults\n mode tcp\n timeout connect 5s\n".to_owned();
    haproxy += " timeout client 50s\n timeout server 50s\n";
    for port in ports {
        writeln!(haproxy, "listen s{port}\n bind :{port}")?;
        for number in 0..backends {
            writeln!(haproxy, " server b{number} {} check", backend(number))?;
        }
    }
    Ok(Files {
        keepalived,
        haproxy,
    })
}

/// The lab's two web servers stand in for all backends.
fn backend(number: usize) -> String {
    format!("192.168.56.{}:80", 11 + number % 2)
}
