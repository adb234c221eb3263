//! Traces of failovers in a real OpenTelemetry collector, and failovers without a working one.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, LabError, Node, Sandbox, holds_within};
use serde_json::Value;

use crate::support::cluster::{self, Cluster, FAILOVER, SEED, WAIT_TIMEOUT, file};
use crate::support::edit::Edit;
use crate::support::harness::{self, Outcome, Test, endurance, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(every_node_reports_the_trace_of_the_latest_failover).long(),
    test_fn!(a_failover_is_one_trace_of_all_nodes),
    test_fn!(a_collector_that_never_answers_delays_nothing)
        .heavy()
        .within(Duration::from_secs(900)),
];

/// The address of the collector in the lab's hub.
const PORT: u16 = 4318;

/// The program and its package.
const COLLECTOR: &str = "rotel-agent";

/// A running collector that prints its spans. It ends on drop.
struct Collector {
    process: Child,
    output: PathBuf,
}

impl Collector {
    /// Starts the collector in the lab's hub, with its files in `directory`. `None` if it isn't
    /// installed and not required.
    fn start(directory: &Path) -> Result<Option<Self>, Box<dyn Error>> {
        fs::create_dir(directory)?;
        let output = directory.join("log");
        let log = fs::File::create(&output)?;
        let started = Command::new(COLLECTOR)
            .arg("start")
            .args([
                "--otlp-http-endpoint",
                &format!("0.0.0.0:{PORT}"),
                "--otlp-grpc-endpoint",
                "127.0.0.1:4317",
            ])
            .args([
                "--exporter",
                "blackhole",
                "--debug-log",
                "traces",
                "--debug-log-verbosity",
                "detailed",
            ])
            .arg("--pid-file")
            .arg(directory.join("pid"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn();
        match started {
            Ok(process) => {
                let collector = Self { process, output };
                // Spans from before the collector's start are lost.
                if holds_within(WAIT_TIMEOUT, || {
                    TcpStream::connect((Ipv4Addr::LOCALHOST, PORT)).is_ok()
                }) {
                    Ok(Some(collector))
                } else {
                    Err(format!("{COLLECTOR} doesn't listen").into())
                }
            }
            Err(e) if harness::peers_are_required() => Err(format!("{COLLECTOR}: {e}").into()),
            Err(e) => {
                println!("skipped: {COLLECTOR}: {e}; `pip install rotel` has it");
                Ok(None)
            }
        }
    }

    /// All spans so far.
    fn spans(&self) -> Vec<BTreeMap<String, String>> {
        read(&fs::read_to_string(&self.output).unwrap_or_default())
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The spans in the collector's output, each with its fields: `Trace ID`, `Name`, `chinthe.node`.
fn read(output: &str) -> Vec<BTreeMap<String, String>> {
    let mut spans: Vec<BTreeMap<String, String>> = Vec::new();
    for line in output.lines().map(str::trim) {
        if line.starts_with("Span #") {
            spans.push(BTreeMap::new());
        } else if line.starts_with("ResourceSpans #") {
            // The rest is about all spans.
            spans.push(BTreeMap::new());
        } else if let (Some(span), Some((name, value))) = (spans.last_mut(), line.split_once(':')) {
            let name = name.trim_start_matches("-> ").trim();
            // `Str(ha2)`
            let value = value
                .trim()
                .trim_start_matches("Str(")
                .trim_end_matches(')');
            // The fields of a span's events follow its own.
            span.entry(name.to_owned())
                .or_insert_with(|| value.to_owned());
        }
    }
    spans.retain(|span| span.contains_key("Trace ID"));
    spans
}

/// A cluster that exports its traces to the hub's collector with a short delay.
fn traced(sandbox: Sandbox, nodes: usize) -> Result<Lab, LabError> {
    // The many moves would otherwise be delayed by the damping of failbacks.
    let text = file(&[SEED], "2s", "").with_options("vip.0", "preempt_damping = false");
    cluster::with_file(sandbox, text)
        .nodes(nodes)
        .environment(
            "OTEL_EXPORTER_OTLP_ENDPOINT",
            &format!("http://192.168.56.1:{PORT}"),
        )
        .environment("OTEL_BSP_SCHEDULE_DELAY", "100")
        .start()
}

/// The ids of the trace and of its root, in the status of the node that has just taken the VIP over.
fn latest_trace(
    cluster: &Cluster,
    holder: &str,
) -> Result<(String, String), Box<dyn std::error::Error>> {
    let status = cluster.node(holder)?.status()?;
    let traceparent = status["vips"][0]["traceparent"]
        .as_str()
        .unwrap_or_default();
    match traceparent.split('-').collect::<Vec<_>>()[..] {
        ["00", trace, root, "01"] => Ok((trace.into(), root.into())),
        _ => Err(format!("the status has no trace: {status}").into()),
    }
}

/// Waits until a trace has these spans of these nodes with a common root.
fn await_trace(
    lab: &Lab,
    collector: &Collector,
    (trace, root): (String, String),
    wanted: &[(&str, &str)],
) -> Outcome {
    let spans = || -> Vec<_> {
        collector
            .spans()
            .into_iter()
            .filter(|span| span.get("Trace ID") == Some(&trace))
            .collect()
    };
    let told = |spans: &[BTreeMap<String, String>]| -> BTreeSet<(String, String)> {
        let of = |span: &BTreeMap<String, String>| {
            Some((span.get("Name")?.clone(), span.get("chinthe.node")?.clone()))
        };
        spans.iter().filter_map(of).collect()
    };
    let wanted: BTreeSet<(String, String)> = wanted
        .iter()
        .map(|(name, node)| ((*name).to_owned(), (*node).to_owned()))
        .collect();
    let complete = lab.wait_for("the whole trace", WAIT_TIMEOUT, || {
        told(&spans()).is_superset(&wanted)
    });
    let spans = spans();
    eprintln!("the trace {trace}: {:?}", told(&spans));
    complete?;
    let (roots, children): (Vec<_>, Vec<_>) =
        spans.iter().partition(|span| span["Name"] == "failover");
    assert_eq!(roots.len(), 1, "{roots:#?}");
    assert_eq!(
        (&roots[0]["ID"], &roots[0]["Parent ID"]),
        (&root, &String::new())
    );
    assert!(
        children.iter().all(|span| span["Parent ID"] == root),
        "{children:#?}"
    );
    Ok(())
}

/// Works without a collector, from status and events.
fn every_node_reports_the_trace_of_the_latest_failover(sandbox: Sandbox) -> Outcome {
    let text = file(&[SEED], "2s", "");
    let lab = cluster::with_file(sandbox, text).nodes(3).start()?;
    let cluster = Cluster::watch(lab)?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    let (trace, root) = latest_trace(&cluster, "ha2")?;
    for name in ["ha2", "ha3"] {
        let node = cluster.node(name)?;
        let vip = || {
            node.status()
                .map(|status| status["vips"][0].clone())
                .unwrap_or_default()
        };
        cluster.wait_for(&format!("{name} to name the trace"), || {
            vip()["traceparent"] == format!("00-{trace}-{root}-01")
        })?;
        let events: Value = serde_json::from_str(&node.get("/api/v1/events")?)?;
        let told = events["events"].as_array().and_then(|all| {
            all.iter()
                .rfind(|e| e["event"] == "vip.moved" && e["node"] == node.name())
        });
        assert_eq!(told.ok_or("it hasn't told")?["trace_id"], trace, "{events}");
    }
    Ok(())
}

/// One of four nodes dies, so three nodes report it.
fn a_failover_is_one_trace_of_all_nodes(sandbox: Sandbox) -> Outcome {
    let lab = traced(sandbox, 4)?;
    let Some(collector) = Collector::start(&lab.logs().with_file_name("collector"))? else {
        return Ok(());
    };
    let cluster = Cluster::watch(lab)?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    let phases = [
        "failover",
        "detect",
        "elect",
        "assign",
        "announce",
        "first_connection",
    ];
    let of_ha2 = phases.map(|name| (name, "ha2"));
    let crash = [&of_ha2[..], &[("observe", "ha3"), ("observe", "ha4")]].concat();
    await_trace(
        &cluster.lab,
        &collector,
        latest_trace(&cluster, "ha2")?,
        &crash,
    )?;

    // An override is a span of the receiving node, with the driver's work as a child.
    cluster
        .node("ha4")?
        .command()
        .args(["drain", "myweb/web1"])
        .succeed()?;
    let seen = cluster.wait_for("the operator's span", || {
        let spans = collector.spans();
        let of = |name: &str| {
            spans
                .iter()
                .find(|span| span.get("Name").is_some_and(|it| it == name))
        };
        let told = of("admin.change").zip(of("driver.said"));
        told.is_some_and(|(outer, inner)| {
            inner["Parent ID"] == outer["ID"] && inner["Trace ID"] == outer["Trace ID"]
        })
    });
    seen.inspect_err(|_| eprintln!("{:#?}", collector.spans()))?;

    // In a planned move the old holder also has a span. It isn't lost when the daemon stops.
    cluster.moves_to("ha4", |lab| lab.node("ha2")?.terminate())?;
    let of_ha4 = phases.map(|name| (name, "ha4"));
    let planned = [&of_ha4[..], &[("release", "ha2"), ("observe", "ha3")]].concat();
    await_trace(
        &cluster.lab,
        &collector,
        latest_trace(&cluster, "ha4")?,
        &planned,
    )?;
    let counted = |stage: &str| {
        let series = format!("chinthe_trace_spans_total{{stage=\"{stage}\"}}");
        cluster
            .node("ha4")
            .and_then(|node| node.metric(&series))
            .ok()
            .flatten()
            .unwrap_or_default()
    };
    cluster.wait_for("every span to be delivered", || {
        counted("ended") > 5.0 && (counted("ended") - counted("delivered")).abs() < 0.5
    })?;
    cluster.wait_for("the stop's span", || {
        collector
            .spans()
            .iter()
            .any(|span| span.get("Name").is_some_and(|name| name == "node.stop"))
    })?;
    Ok(())
}

/// A listener that never accepts its connections.
fn a_collector_that_never_answers_delays_nothing(sandbox: Sandbox) -> Outcome {
    // Enough moves to fill the queue of spans.
    let moves = 600_u32;
    let began = Instant::now();
    let whole = endurance()?;
    let silent = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
    let cluster = Cluster::watch(traced(sandbox, 2)?)?;
    let say = |word: &'static str| {
        move |lab: &Lab| {
            lab.node("ha1")?
                .command()
                .args([word, "--node", "ha1"])
                .succeed()
                .map(drop)
        }
    };
    let memory = |node: &Node| {
        node.metric("process_resident_memory_bytes")
            .map(Option::unwrap_or_default)
    };
    let mut longest = Duration::ZERO;
    let mut before = [0.0; 2];
    for round in 0..moves / 2 {
        let (_, away) = cluster.moves_within(FAILOVER, "ha2", say("drain"))?;
        let (_, home) = cluster.moves_within(FAILOVER, "ha1", say("ready"))?;
        cluster.await_home()?;
        longest = longest.max(away).max(home);
        let turn = began + whole * (round + 1) / (moves / 2);
        cluster
            .lab
            .wait_for("the next move's turn", whole + WAIT_TIMEOUT, || {
                Instant::now() >= turn
            })?;
        if round == moves / 10 {
            before = [memory(cluster.node("ha1")?)?, memory(cluster.node("ha2")?)?];
        }
    }
    let after = [memory(cluster.node("ha1")?)?, memory(cluster.node("ha2")?)?];
    eprintln!(
        "{moves} moves in {:?}, the longest {longest:?}; resident bytes {before:?}, then {after:?}",
        began.elapsed()
    );
    for (before, after) in before.into_iter().zip(after) {
        assert!(after - before < SPANS_BYTES, "{before} bytes, then {after}");
    }
    cluster.node("ha1")?.terminate()?;
    let stopped = cluster.node("ha1")?.wait_exit(WAIT_TIMEOUT)?;
    assert!(stopped.success(), "{stopped:?}");
    drop(silent);
    Ok(())
}

/// The memory of a full queue of spans, with some reserve for memory that isn't returned to the
/// system.
const SPANS_BYTES: f64 = 6.0 * 1024.0 * 1024.0;
