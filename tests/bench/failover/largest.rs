//! Everyday changes with the largest configurations that the guide allows:
//! `cargo bench --bench failover -- --limits`.
//!
//! No change may move a VIP, or make the control loop of a node later than 250 ms.

use std::fmt::Write as _;
use std::fs;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use chinthe_lab::{ConfigSource, Lab, Node, Sandbox, enter, holds_within};

use crate::cluster::{HOLDER, program};
use crate::lateness::lateness;

/// With this argument the program measures one size, in a sandbox.
pub(crate) const ARGUMENT: &str = "--limits-of";
/// The numbers of VIPs and of backends.
const SIZES: [(usize, usize); 2] = [(1, 10_000), (500, 200)];
/// So many backends are on web2, which fails and returns.
const FAILING: usize = 100;
/// In seconds. It is a bound of the histogram `chinthe_driver_lateness_seconds`.
const MOST_LATENESS: f64 = 0.25;
const SLOW_START: Duration = Duration::from_secs(5);
/// The other node has learnt of a change, and has applied it, after this time.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn main() -> Result<ExitCode> {
    println!("| VIPs, backends | change | takes | moves | control loop at most this late |");
    println!("|---|---|---|---|---|");
    let mut has_passed = true;
    for (vips, backends) in SIZES {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([ARGUMENT, &vips.to_string(), &backends.to_string()]);
        has_passed &= command.status()?.success();
    }
    Ok(if has_passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Prints the rows of one size.
pub(crate) fn one(vips: &str, backends: &str) -> Result<ExitCode> {
    let vips = vips.parse()?;
    let backends = backends.parse()?;
    Ok(enter(|sandbox| {
        let outcome = measure(sandbox, vips, backends);
        u8::from(
            outcome
                .inspect_err(|error| eprintln!("error: {error:#}"))
                .is_err(),
        )
    })?)
}

fn measure(sandbox: Sandbox, vips: usize, backends: usize) -> Result<()> {
    let text = config(vips, backends)?;
    let lab = Lab::builder(sandbox)
        .program(program())
        .config(ConfigSource::Text(text.clone()))
        .without_daemons()
        .start()?;
    let holder = lab.node(HOLDER)?;
    let web2 = lab.machine("web2")?;
    lab.nodes().iter().try_for_each(Node::start)?;
    let await_usable = |count: usize| -> Result<()> {
        let has_count = |node: &Node| usable_backends(node) == Some(count);
        // Each status of 10,000 backends takes a part of the machine.
        let has_settled =
            || lab.nodes().iter().all(has_count) || holds_within(Duration::from_secs(1), || false);
        Ok(lab.wait_for(
            &format!("{count} usable backends"),
            WAIT_TIMEOUT,
            has_settled,
        )?)
    };
    await_usable(backends)?;
    lab.wait_for("the VIPs", WAIT_TIMEOUT, || {
        holds(holder).is_ok_and(|holds| holds.iter().all(|(name, _)| name == HOLDER))
    })?;
    holds_within(SLOW_START + SETTLE_TIME, || false);

    let run = |node: &Node, words: &[&str]| -> Result<()> {
        let output = node.command().args(words).output()?;
        ensure!(
            matches!(output.status.code(), Some(0 | 3)),
            "{words:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    };
    let last = format!("all/b{}", backends - 1);
    let changes: [(&str, &dyn Fn() -> Result<()>); 7] = [
        ("a weight changes", &|| {
            run(holder, &["weight", &last, "200"])
        }),
        ("a backend is drained", &|| run(holder, &["drain", &last])),
        ("100 backends fail", &|| {
            web2.unplug()?;
            await_usable(backends - 1 - FAILING)
        }),
        ("they return, with `slow_start`", &|| {
            web2.plug()?;
            await_usable(backends - 1)?;
            holds_within(SLOW_START, || false);
            Ok(())
        }),
        ("reload", &|| {
            for node in lab.nodes() {
                fs::write(
                    node.config(),
                    text.replacen("weight = 1\n", "weight = 9\n", 1),
                )?;
            }
            run(holder, &["reload", "--cluster"])
        }),
        ("upgrade of both nodes", &|| {
            lab.nodes()
                .iter()
                .try_for_each(|node| run(node, &["upgrade"]))
        }),
        ("status and metrics", &|| {
            holder.metrics()?;
            run(holder, &["status"])
        }),
    ];
    let mut has_passed = true;
    for (name, change) in changes {
        let holds_before = holds(holder)?;
        let lateness_before = lateness(&lab)?;
        let began = Instant::now();
        change().context(name)?;
        let took = began.elapsed();
        holds_within(SETTLE_TIME, || false);
        let holds_after = holds(holder)?;
        let moves = holds_before
            .iter()
            .zip(&holds_after)
            .filter(|(before, after)| before != after)
            .count();
        // A new daemon begins to count again.
        let is_new_daemon = name.starts_with("upgrade");
        let buckets = lateness(&lab)?.into_iter().zip(lateness_before);
        let grown = buckets
            .filter(|((_, after), (_, before))| *after > if is_new_daemon { 0 } else { *before });
        let latest = grown.map(|((bound, _), _)| bound).fold(0.0, f64::max);
        println!(
            "| {vips}, {backends} | {name} | {:.1} s | {moves} | {} ms |",
            took.as_secs_f64(),
            latest * 1000.0
        );
        has_passed &= moves == 0 && latest <= MOST_LATENESS;
    }
    ensure!(
        has_passed,
        "a VIP has moved, or a control loop was too late"
    );
    Ok(())
}

/// The holder and the term of each VIP.
fn holds(node: &Node) -> Result<Vec<(String, u64)>> {
    let status = node.status()?;
    let vips = status["vips"]
        .as_array()
        .context("the status has no VIPs")?;
    let hold = |vip: &serde_json::Value| {
        (
            vip["holder"].as_str().unwrap_or_default().into(),
            vip["term"].as_u64().unwrap_or(0),
        )
    };
    Ok(vips.iter().map(hold).collect())
}

fn usable_backends(node: &Node) -> Option<usize> {
    let status = node.status().ok()?;
    let backends = status["services"][0]["backends"].as_array()?;
    Some(
        backends
            .iter()
            .filter(|backend| backend["usable"] == true)
            .count(),
    )
}

fn config(vips: usize, backends: usize) -> Result<String> {
    let mut text =
        "[cluster]\nname = 'bench'\nseeds = ['192.168.56.21', '192.168.56.22']\n".to_owned();
    for number in 0..vips {
        let address = format!("192.168.{}.{}/21", 57 + number / 250, 1 + number % 250);
        writeln!(
            text,
            "[[vip]]\nname = 'v{number}'\naddress = '{address}'\ninterface = 'eth1'"
        )?;
        writeln!(text, "priority = {{ {HOLDER} = 110 }}")?;
    }
    writeln!(text, "[[service]]\nname = 'all'\nlisten = ['0.0.0.0:80']")?;
    writeln!(
        text,
        "check = {{ interval = '5s', timeout = '2s', slow_start = '{}s' }}",
        SLOW_START.as_secs()
    )?;
    for number in 0..backends {
        let host = if number < FAILING { 12 } else { 11 };
        writeln!(
            text,
            "[[service.backend]]\nname = 'b{number}'\naddress = '192.168.56.{host}:80'"
        )?;
        writeln!(text, "weight = {}", 1 + number % 7)?;
    }
    Ok(text)
}
