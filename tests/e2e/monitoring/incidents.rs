//! One cause fires one alert. Each incident happens to real nodes; their scrapes are recorded and
//! replayed to the rules with promtool. In the replay each scrape lasts for a minute, so that a
//! quarter of an hour takes some seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use chinthe_lab::{Node, Sandbox};
use serde_json::{Value, json};

use crate::election::wall_clock;
use crate::support::firewall::drop_packets;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::problems::await_problem;
use crate::support::program::Program;
use crate::support::reload::{change, with};
use crate::support::scene::{PATIENCE, VIP};
use crate::support::stage::{Behaviour, CONFIG, Stage};

pub(super) const TESTS: &[Test] = &[
    test_fn!(each_incident_fires_the_alert_of_its_cause_and_routine_work_fires_none)
        .long()
        .within(Duration::from_secs(900)),
    test_fn!(a_backend_that_fails_its_clients_is_in_the_verdict_and_open_connections_are_listed)
        .long(),
];

const RULES: &str = include_str!("../../../dashboards/rules.yml");

/// What happens, and all alerts that fire: the name, the severity and the other labels.
type Incident = (
    &'static str,
    fn(&mut Recording<'_>) -> Outcome,
    &'static [&'static str],
);

#[rustfmt::skip]
const INCIDENTS: &[Incident] = &[
    ("a backend is down", |it| it.set_web("web1", false), &["BackendDown warning service=web backend=web1"]),
    ("all backends of a service are down", stop_all_backends, &["ServiceEmpty critical service=web"]),
    ("a backend answers its check with 503", answer_503, &["BackendDown warning service=app backend=app2"]),
    ("a backend hangs", |it| it.fail_app2(Behaviour::Hangs, "reply_timeout"), &["ConnectionsFail critical service=app backend=app2"]),
    ("a backend resets", |it| it.fail_app2(Behaviour::Resets, "backend_reset"), &["ConnectionsFail critical service=app backend=app2"]),
    ("one client floods a service", flood, &["ConnectionLimit critical service=web"]),
    ("a node loses its power", lose_power, &["NodeDown warning node=ha1"]),
    ("the network splits", split, &["NetworkSplit warning", "VipTwoHolders critical"]),
    ("a link flaps", flap, &["VipFlapping warning"]),
    ("a firewall closes the port on the holder", close_port, &["PathFails warning"]),
    ("one node has a wrong secret", use_wrong_secret, &["PeerRefused warning"]),
    ("the clock jumps", set_clock_ahead, &["Problem warning kind=clocks_differ"]),
    ("files differ", change_one_file, &["ConfigDiffers warning"]),
    ("a scanner, a drained backend that reboots, and three deployments", work_on_backends, &[]),
    ("an upgrade, and a drained node that is switched off", work_on_nodes, &[]),
];

fn each_incident_fires_the_alert_of_its_cause_and_routine_work_fires_none(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("promtool", "prometheus") || !is_installed("faketime", "faketime") {
        return Ok(());
    }
    let stage = Stage::start(sandbox)?;
    let mut wrong = Vec::new();
    for (name, happen, alerts) in INCIDENTS {
        eprintln!("incident: {name}");
        let mut recording = Recording {
            stage: &stage,
            scrapes: Vec::new(),
            flood: Vec::new(),
        };
        recording.record(2);
        happen(&mut recording)?;
        recording.record(12);
        wrong.extend(
            recording
                .replay(alerts)
                .err()
                .map(|error| format!("{name}: {error}")),
        );
        drop(recording);
        repair(&stage)?;
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
    Ok(())
}

/// Starts the backends, and reboots all nodes at once, so that they forget the incident.
fn repair(stage: &Stage) -> Outcome {
    stage.set_app2(Behaviour::Healthy);
    ["web1", "web2"]
        .into_iter()
        .try_for_each(|web| stage.lab.web(web)?.start())?;
    stage.lab.machine("web2")?.cut_off(false)?;
    for node in stage
        .lab
        .nodes()
        .iter()
        .filter(|node| node.launcher().is_ok())
    {
        node.power_off()?;
    }
    for node in stage.lab.nodes() {
        fs::write(node.config(), CONFIG)?;
        node.power_on()?;
    }
    Ok(stage.await_healthy()?)
}

fn stop_all_backends(it: &mut Recording<'_>) -> Outcome {
    it.set_web("web1", false)?;
    it.set_web("web2", false)
}

fn answer_503(it: &mut Recording<'_>) -> Outcome {
    it.stage.set_app2(Behaviour::Unavailable);
    await_problem(&it.stage.lab, "ha1", "backend_down", &["app/app2", "503"])
}

fn flood(it: &mut Recording<'_>) -> Outcome {
    let connect = || (0..200).map(|_| TcpStream::connect((VIP, 80))).collect();
    it.flood = it.stage.lab.machine("web1")?.namespace().within(connect)?;
    await_problem(&it.stage.lab, "ha2", "connection_limit", &[])
}

fn lose_power(it: &mut Recording<'_>) -> Outcome {
    it.stage.lab.node("ha1")?.power_off()?;
    await_problem(
        &it.stage.lab,
        "ha2",
        "member_lost",
        &["`ha1` is unreachable"],
    )
}

/// Each side keeps a backend, so both hold the VIPs.
fn split(it: &mut Recording<'_>) -> Outcome {
    let lab = &it.stage.lab;
    ["ha1", "web2"]
        .into_iter()
        .try_for_each(|name| lab.machine(name)?.cut_off(true))?;
    it.stage
        .await_metric("chinthe_vip_active{vip=\"vi_2\"}", 1.0)?;
    await_problem(lab, "ha1", "member_lost", &["`ha2` is unreachable"])?;
    await_problem(lab, "ha2", "member_lost", &["`ha1` is unreachable"])
}

/// The link of the holder fails for a moment, three times.
///
/// `vi_1` tracks a service, so its failback can come later than that of `vi_2`. A scrape in between
/// would stretch that to a minute.
fn flap(it: &mut Recording<'_>) -> Outcome {
    let stage = it.stage;
    let machine = it.stage.lab.machine("ha1")?;
    let await_both_on = |node: &str| {
        let series = |vip| format!("chinthe_vip_holder_info{{vip=\"{vip}\",holder=\"{node}\"}}");
        ["vi_1", "vi_2"]
            .into_iter()
            .try_for_each(|vip| stage.await_metric(&series(vip), 1.0))
    };
    for _ in 0..3 {
        machine.unplug()?;
        await_both_on("ha2")?;
        machine.plug()?;
        await_both_on("ha1")?;
        stage.await_healthy()?;
        it.record(1);
    }
    Ok(())
}

fn close_port(it: &mut Recording<'_>) -> Outcome {
    drop_packets(it.stage.lab.machine("ha1")?, "input", "tcp dport 80")?;
    await_problem(&it.stage.lab, "ha2", "path_avoided", &[])
}

/// Starts ha3 again, with variables in its environment.
fn restart_ha3(stage: &Stage, variables: &[(&str, &str)]) -> Outcome {
    let ha3 = stage.lab.node("ha3")?;
    ha3.terminate()?;
    ha3.wait_exit(PATIENCE)?;
    Ok(ha3.start_with(|command| {
        command
            .envs(variables.iter().copied())
            .args(["run", "--node", "ha3", "--config"])
            .arg(ha3.config());
    })?)
}

fn use_wrong_secret(it: &mut Recording<'_>) -> Outcome {
    let secret = it.stage.lab.node("ha3")?.secret().with_extension("other");
    let mut file = fs::OpenOptions::new()
        .create_new(true)
        .write(true)
        .mode(0o600)
        .open(&secret)?;
    file.write_all(b"another secret of more than thirty-two bytes")?;
    restart_ha3(
        it.stage,
        &[("CHINTHE_SECRET_FILE", &secret.to_string_lossy())],
    )?;
    await_problem(&it.stage.lab, "ha1", "peer_refused", &[])?;
    await_problem(&it.stage.lab, "ha3", "vip_used_elsewhere", &[])
}

fn set_clock_ahead(it: &mut Recording<'_>) -> Outcome {
    let library = wall_clock::library().ok_or("libfaketime is missing")?;
    let variables = [
        ("LD_PRELOAD", &*library),
        ("FAKETIME", "+1h"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    restart_ha3(it.stage, &variables)?;
    await_problem(&it.stage.lab, "ha1", "clocks_differ", &[])
}

fn change_one_file(it: &mut Recording<'_>) -> Outcome {
    change(
        it.stage.lab.node("ha3")?,
        &with(CONFIG, "max_connections = 50", "max_connections = 60"),
    )
    .map(drop)
}

fn work_on_backends(it: &mut Recording<'_>) -> Outcome {
    // The service refuses this address. The reset may arrive before `connect` returns.
    let _ = it
        .stage
        .lab
        .machine("web2")?
        .namespace()
        .within(|| TcpStream::connect((VIP, 80)));
    it.await_count(
        "chinthe_service_connections_rejected_total{service=\"web\",reason=\"not_allowed\"}",
    )?;
    it.stage.operate("drain web/web1")?;
    it.set_web("web1", false)?;
    it.record(4);
    it.set_web("web1", true)?;
    it.stage.operate("ready web/web1")?;
    for _ in 0..3 {
        it.record(1);
        it.set_web("web2", false)?;
        it.record(1);
        it.set_web("web2", true)?;
    }
    Ok(())
}

fn work_on_nodes(it: &mut Recording<'_>) -> Outcome {
    for node in it.stage.lab.nodes() {
        node.command().arg("upgrade").succeed()?;
        it.record(1);
    }
    it.stage.operate("drain --node ha1")?;
    it.record(1);
    let ha1 = it.stage.lab.node("ha1")?;
    ha1.terminate()?;
    ha1.wait_exit(PATIENCE)?;
    Ok(ha1.machine().remove_interface()?)
}

/// The values of the series that the rules use, by name with labels.
type Scrape = BTreeMap<String, String>;

struct Recording<'a> {
    stage: &'a Stage,
    /// One for each minute, with all nodes.
    scrapes: Vec<Scrape>,
    /// Connections that stay open until the recording ends.
    flood: Vec<TcpStream>,
}

impl Recording<'_> {
    /// Starts or stops a web server, and waits until all nodes have noticed it.
    fn set_web(&self, name: &str, is_up: bool) -> Outcome {
        let lab = &self.stage.lab;
        let web = self.stage.lab.web(name)?;
        if is_up { web.start() } else { web.stop() }?;
        let verdict = if is_up { "up" } else { "down" };
        let series = format!(
            "chinthe_backend_views{{service=\"web\",backend=\"{name}\",verdict=\"{verdict}\"}}"
        );
        let agrees = |node: &Node| node.metric(&series).is_ok_and(|nodes| nodes == Some(3.0));
        Ok(lab.wait_for(&series, PATIENCE, || lab.nodes().iter().all(agrees))?)
    }

    fn fail_app2(&self, behaviour: Behaviour, end: &str) -> Outcome {
        self.stage.set_app2(behaviour);
        self.await_count(&format!(
            "chinthe_backend_connections_closed_total{{service=\"app\",backend=\"app2\",end=\"{end}\"}}"
        ))
    }

    /// Waits until a counter of ha1 is above 0.
    fn await_count(&self, series: &str) -> Outcome {
        let lab = &self.stage.lab;
        let ha1 = self.stage.lab.node("ha1")?;
        Ok(lab.wait_for(series, PATIENCE, || {
            ha1.metric(series).is_ok_and(|count| count > Some(0.0))
        })?)
    }

    /// A scrape during a hand-over is left out: the replay would stretch its milliseconds without a
    /// holder to a minute.
    fn record(&mut self, minutes: usize) {
        let scrape_all = || {
            self.stage
                .lab
                .nodes()
                .iter()
                .flat_map(scrape)
                .collect::<Scrape>()
        };
        let mut latest = scrape_all();
        let length = self.scrapes.len() + minutes;
        let started_at = Instant::now();
        while self.scrapes.len() < length {
            assert!(
                started_at.elapsed() < Duration::from_secs(120),
                "the holders change in each scrape"
            );
            // Each backend gets clients in this time.
            std::thread::park_timeout(Duration::from_millis(150));
            let earlier = std::mem::replace(&mut latest, scrape_all());
            if holders(&earlier).eq(holders(&latest)) {
                self.scrapes.push(earlier);
            }
        }
    }

    /// Fails unless exactly these alerts have fired at some time.
    fn replay(&self, alerts: &[&str]) -> Result<String, Box<dyn Error>> {
        let names: BTreeSet<&String> = self.scrapes.iter().flat_map(Scrape::keys).collect();
        let series = names.into_iter().map(|name| {
            let values = self
                .scrapes
                .iter()
                .flat_map(|scrape| [scrape.get(name).map_or("stale", |value| value); 4]);
            json!({ "series": name, "values": values.collect::<Vec<_>>().join(" ") })
        });
        let duration = format!("{}s", 60 * self.scrapes.len() - 15);
        let query = format!(
            "group without (alertstate, cluster) (count_over_time(ALERTS{{alertstate='firing'}}[{duration}]))"
        );
        let expected: Vec<Value> = alerts
            .iter()
            .map(|alert| json!({ "labels": labels(alert), "value": 1 }))
            .collect();
        let test = json!({
            "rule_files": [Path::new(env!("CARGO_MANIFEST_DIR")).join("dashboards/rules.yml")],
            "evaluation_interval": "15s",
            "tests": [{
                "interval": "15s",
                "input_series": series.collect::<Vec<_>>(),
                "promql_expr_test": [{ "expr": query, "eval_time": duration, "exp_samples": expected }],
            }],
        });
        let file = self.stage.lab.logs().with_file_name("incident.yml");
        fs::write(&file, test.to_string())?;
        Ok(Command::new("promtool")
            .args(["test", "rules"])
            .arg(file)
            .succeed()?)
    }
}

/// The series that show which nodes hold the VIPs.
fn holders(scrape: &Scrape) -> impl Iterator<Item = (&String, &String)> {
    let names = [
        "chinthe_vip_active{",
        "chinthe_vip_address_present{",
        "chinthe_vip_holder_info{",
    ];
    scrape
        .iter()
        .filter(move |(series, _)| names.iter().any(|name| series.starts_with(name)))
}

/// An alert of the table in the notation of Prometheus.
fn labels(alert: &str) -> String {
    let labels = format!("alertname=Chinthe{}", alert.replacen(' ', " severity=", 1));
    format!("{{{}\"}}", labels.replace('=', "=\"").replace(' ', "\","))
}

/// What Prometheus stores after a scrape of the node, as if it had a network of its own for that.
fn scrape(node: &Node) -> Scrape {
    let target = format!(
        "job=\"chinthe\",cluster=\"shop\",node=\"{0}\",instance=\"{0}:7781\"",
        node.name()
    );
    let text = node
        .metrics()
        .map_or_else(|_| "up 0".to_owned(), |text| text + "up 1");
    let samples = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
            RULES
                .contains(name)
                .then(|| (format!("{name}{{{target},{labels}"), value.to_owned()))
        });
    samples.collect()
}

fn a_backend_that_fails_its_clients_is_in_the_verdict_and_open_connections_are_listed(
    sandbox: Sandbox,
) -> Outcome {
    let stage = Stage::start(sandbox)?;
    let lab = &stage.lab;
    let ha1 = stage.lab.node("ha1")?;
    let status = |node: &Node| {
        node.command()
            .arg("status")
            .output()
            .map(|output| output.stdout)
            .unwrap_or_default()
    };
    assert!(status(ha1).starts_with(b"Clients are served by `ha1`. No problems.\n"));

    let client = lab
        .machine("web1")?
        .namespace()
        .within(|| TcpStream::connect((VIP, 5432)))?;
    let list = || {
        ha1.command()
            .args(["connections", "db"])
            .succeed()
            .unwrap_or_default()
    };
    lab.wait_for("a backend for the client", PATIENCE, || {
        list().contains("primary")
    })?;
    let json: Value = serde_json::from_str(
        &ha1.command()
            .args(["connections", "db", "--json"])
            .succeed()?,
    )?;
    let mut listed = json["connections"].as_array().into_iter().flatten();
    let address = client.local_addr()?.to_string();
    assert!(
        listed.any(|open| open["client"] == *address && open["backend"] == "primary"),
        "{json}"
    );
    assert_eq!(
        ha1.command()
            .args(["connections", "unknown"])
            .output()?
            .status
            .code(),
        Some(1)
    );

    stage.set_app2(Behaviour::Hangs);
    let fails = |node: &Node| {
        status(node).starts_with(b"Some clients of `app` are not served.\ndegraded: `app/app2` ")
    };
    lab.wait_for("all nodes to report the backend", 4 * PATIENCE, || {
        lab.nodes().iter().all(fails)
    })?;
    Ok(())
}
