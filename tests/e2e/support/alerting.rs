//! The way from recorded scrapes to notifications: promtool evaluates `rules.yml` in virtual time,
//! and a real Alertmanager with `alertmanager.yml` groups and inhibits the alerts.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::error::Error;
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use chinthe_lab::{Node, holds_within};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::support::cluster::WAIT_TIMEOUT;
use crate::support::edit::Edit;
use crate::support::harness::Outcome;
use crate::support::program::Program;

const CONFIGURATION: &str = include_str!("../../../dashboards/alertmanager.yml");

/// The words of the rules. The names of their metrics are among them.
static RULES: LazyLock<HashSet<&str>> = LazyLock::new(|| {
    let text = include_str!("../../../dashboards/rules.yml");
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
        .collect()
});

/// The port of Alertmanager on the loopback interface of the lab's hub.
const PORT: u16 = 9093;

/// The `group_wait` of the configuration in seconds. Alerts that begin within this time reach
/// Alertmanager together.
const GROUP_WAIT: usize = 30;

/// The values of all targets' series for one minute, by name with labels.
pub(crate) type Scrape = BTreeMap<String, String>;

/// The labels of an alert.
pub(crate) type Alert = BTreeMap<String, String>;

/// What Prometheus tells Alertmanager at one time.
#[derive(Debug)]
pub(crate) struct Change {
    firing: BTreeSet<Alert>,
    resolved: BTreeSet<Alert>,
}

/// The labels that Prometheus adds to the series of a target.
pub(crate) fn target(node: &str, host: &str) -> String {
    format!("job=\"chinthe\",cluster=\"shop\",node=\"{node}\",instance=\"{host}:7781\"")
}

/// The series that the rules use, as if Prometheus had a network of its own to the node.
pub(crate) fn scrape(node: &Node) -> Scrape {
    scrape_as(node, node.name())
}

/// [`scrape`] for a node whose name is not that of its machine.
pub(crate) fn scrape_as(node: &Node, name: &str) -> Scrape {
    let target = target(name, node.name());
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

/// The changes of the alerts in a Prometheus that starts with the first of these scrapes. The last
/// scrape lasts for ever, so an alert that is pending then fires, unless it needs a day for that.
pub(crate) fn evaluate(scrapes: &[Scrape], file: &Path) -> io::Result<Vec<Change>> {
    let names: BTreeSet<&String> = scrapes.iter().flat_map(Scrape::keys).collect();
    let series = names.into_iter().map(|name| {
        let values = scrapes
            .iter()
            .flat_map(|scrape| [scrape.get(name).map_or("stale", |value| value); 2]);
        json!({ "series": name, "values": values.collect::<Vec<_>>().join(" ") })
    });
    // promtool prints a result only if it is not the expected one. The value is the query's number.
    let steps = 60 * scrapes.len() / GROUP_WAIT;
    let queries = (0..=steps).map(|step| {
        let selector = if step < steps {
            "alertstate='firing'"
        } else {
            "alertname!='ChintheDrainForgotten'"
        };
        json!({
            "expr": format!("{step} * group without (alertstate) (ALERTS{{{selector}}})"),
            "eval_time": format!("{}s", GROUP_WAIT * step.min(steps - 1)),
        })
    });
    let test = json!({
        "rule_files": [Path::new(env!("CARGO_MANIFEST_DIR")).join("dashboards/rules.yml")],
        "evaluation_interval": format!("{GROUP_WAIT}s"),
        "tests": [{
            "interval": "30s",
            "input_series": series.collect::<Vec<_>>(),
            "promql_expr_test": queries.collect::<Vec<_>>(),
        }],
    });
    fs::write(file, test.to_string())?;
    let mut promtool = Command::new("promtool");
    promtool.args(["test", "rules"]).arg(file);
    // Its database is temporary, and the directory of a lab is in memory.
    promtool.env("TMPDIR", file.with_file_name(""));
    let output = promtool.exit_with(&[0, 1]).map_err(io::Error::other)?;

    let mut states = vec![BTreeSet::new(); steps + 1];
    let results = output
        .lines()
        .filter_map(|line| line.trim().strip_prefix("got: "));
    for sample in results.flat_map(|samples| samples.split('{').skip(1)) {
        let (step, alert) = parse_sample(sample).ok_or_else(|| io::Error::other(output.clone()))?;
        states[step].insert(alert);
    }
    // A rule that can't be evaluated must not look like a quiet one.
    let errors = output.matches("expr: ").count() - output.matches("got: ").count();
    let has_results = output.contains("SUCCESS") || output.contains("got: ");
    if errors > 0 || !has_results {
        return Err(io::Error::other(output));
    }
    states.insert(0, BTreeSet::new());
    states.dedup();
    let changes = states.windows(2).map(|pair| Change {
        firing: pair[1].clone(),
        resolved: &pair[0] - &pair[1],
    });
    Ok(changes.collect())
}

/// The alerts that fire if the metrics stay for 20 minutes as they are in this scrape.
pub(crate) fn lasting_alerts(scrape: Scrape, file: &Path) -> io::Result<BTreeSet<Alert>> {
    // The last scrape lasts for ever, and no rule waits between 20 minutes and a day.
    let last_change = evaluate(&[scrape], file)?.pop();
    Ok(last_change.map(|change| change.firing).unwrap_or_default())
}

/// Reads `a="b", c="d"} 1.2E+01, `.
#[expect(clippy::cast_sign_loss, reason = "the value is the number of a query")]
fn parse_sample(sample: &str) -> Option<(usize, Alert)> {
    let (labels, value) = sample.split_once("} ")?;
    let value: f64 = value.trim_end_matches([',', ' ']).parse().ok()?;
    let labels = labels.split(", ").map(|label| {
        let (name, value) = label.split_once('=')?;
        Some((name.to_owned(), value.trim_matches('"').to_owned()))
    });
    Some((value as usize, labels.collect::<Option<_>>()?))
}

/// A running Alertmanager, which ends on drop.
pub(crate) struct Alertmanager {
    process: Child,
    webhook: Receiver<Value>,
    notifications: Vec<Value>,
}

impl Alertmanager {
    /// Starts Alertmanager in the lab's hub, with shorter times. All its files are in `directory`.
    pub(crate) fn start(directory: &Path) -> Result<Self, Box<dyn Error>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let receiver = "  - name: chinthe\n";
        let url = format!("http://{}/", listener.local_addr()?);
        let text = CONFIGURATION.with_text(
            receiver,
            &format!("{receiver}    webhook_configs: [url: '{url}']\n"),
        );
        let text = text.with_text(&format!("group_wait: {GROUP_WAIT}s"), "group_wait: 500ms");
        // With a longer interval, a second outage would be notified later than the first one.
        let text = text.with_text(
            &format!("group_interval: {GROUP_WAIT}s"),
            "group_interval: 500ms",
        );
        fs::create_dir(directory)?;
        fs::write(directory.join("alertmanager.yml"), text)?;
        let (sender, webhook) = mpsc::channel();
        thread::spawn(move || {
            let requests = listener.incoming().flatten();
            requests
                .flat_map(|stream| receive(&stream))
                .try_for_each(|body| sender.send(body))
        });
        let process = Command::new("prometheus-alertmanager")
            .args(["--config.file=alertmanager.yml", "--storage.path=data"])
            .args(["--cluster.listen-address=", "--log.level=warn"])
            .arg(format!("--web.listen-address=127.0.0.1:{PORT}"))
            .current_dir(directory)
            .stdin(Stdio::null())
            .spawn()?;
        let alertmanager = Self {
            process,
            webhook,
            notifications: Vec::new(),
        };
        assert!(
            holds_within(WAIT_TIMEOUT, || post(&[]).is_ok()),
            "Alertmanager doesn't start"
        );
        Ok(alertmanager)
    }

    /// Plays several histories side by side, each with clusters of its own. Returns the
    /// notifications of each, sorted.
    pub(crate) fn play(
        mut self,
        histories: &[Vec<Change>],
    ) -> Result<Vec<Vec<String>>, Box<dyn Error>> {
        let rounds = histories.iter().map(Vec::len).max().unwrap_or(0);
        for round in 0..rounds {
            let mut alerts = Vec::new();
            for (number, history) in histories.iter().enumerate() {
                let Some(change) = history.get(round) else {
                    continue;
                };
                let labels = |alert: &Alert| {
                    let mut labels = alert.clone();
                    labels
                        .entry("cluster".into())
                        .or_default()
                        .insert_str(0, &format!("{number}/"));
                    labels
                };
                let now = Timestamp::now().to_string();
                alerts.extend(
                    change
                        .firing
                        .iter()
                        .map(|alert| json!({ "labels": labels(alert) })),
                );
                alerts.extend(
                    change
                        .resolved
                        .iter()
                        .map(|alert| json!({ "labels": labels(alert), "endsAt": now })),
                );
            }
            post(&alerts)?;
            // The timers of all groups expire before that of the second marker.
            self.await_marker(&format!("First{round}"))?;
            self.await_marker(&format!("Second{round}"))?;
        }
        let of_history = |number| {
            let own = self.notifications.iter().filter(|notification| {
                let cluster = notification["groupLabels"]["cluster"].as_str();
                cluster.is_some_and(|cluster| cluster.starts_with(&format!("{number}/")))
            });
            let mut texts: Vec<String> = own.map(describe).collect();
            texts.sort();
            texts
        };
        Ok((0..histories.len()).map(of_history).collect())
    }

    /// Fires an alert of a new group, and collects all notifications up to that group's.
    fn await_marker(&mut self, name: &str) -> Outcome {
        post(&[json!({ "labels": { "alertname": name } })])?;
        loop {
            let notification = self.webhook.recv_timeout(WAIT_TIMEOUT)?;
            if notification["groupLabels"]["alertname"] == name {
                return Ok(());
            }
            self.notifications.push(notification);
        }
    }
}

impl Drop for Alertmanager {
    fn drop(&mut self) {
        // An error means that it has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A notification by the labels that all its alerts have, such as `NodeDown warning node=ha1`. It
/// begins with `resolved` if one of them has ended.
fn describe(notification: &Value) -> String {
    let mut alerts = notification["alerts"].as_array().into_iter().flatten();
    let has_ended = alerts.any(|alert| alert["status"] == "resolved");
    let mut labels: Alert =
        serde_json::from_value(notification["commonLabels"].clone()).unwrap_or_default();
    let [name, severity, _] =
        ["alertname", "severity", "cluster"].map(|name| labels.remove(name).unwrap_or_default());
    let mut words = Vec::from_iter(has_ended.then(|| "resolved".to_owned()));
    words.extend([name.replace("Chinthe", ""), severity]);
    words.extend(labels.iter().map(|(name, value)| format!("{name}={value}")));
    words.join(" ")
}

/// Sends alerts as Prometheus does.
fn post(alerts: &[Value]) -> io::Result<()> {
    let body = Value::from(alerts).to_string();
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, PORT))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let head = "POST /api/v2/alerts HTTP/1.0\r\nContent-Type: application/json";
    write!(
        stream,
        "{head}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )?;
    let response = io::read_to_string(stream)?;
    if response.starts_with("HTTP/1.0 200") {
        Ok(())
    } else {
        Err(io::Error::other(response))
    }
}

/// Answers a request to the webhook, and returns its body.
fn receive(mut stream: &TcpStream) -> io::Result<Value> {
    let mut reader = BufReader::new(stream);
    let head = reader
        .by_ref()
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty());
    let lengths = head.filter_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    let length = lengths.last().unwrap_or(0);
    let body = serde_json::from_reader(reader.take(length))?;
    stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n")?;
    Ok(body)
}
