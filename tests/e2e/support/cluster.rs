//! The cluster of a test. The usual one has two running nodes, a client and an ARP monitor.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Deref;
use std::time::{Duration, Instant};

use chinthe_lab::{ArpMonitor, Sandbox, Sessions, TARGET};
use chinthe_lab::{
    Builder, Client, ClientPlan, ConfigSource, ExchangeFailure, Lab, LabError, Machine, Node,
};
use serde_json::Value;

use crate::support::harness::Outcome;
use crate::support::program::Program;

/// The time limit for conditions whose duration isn't tested.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The longest gap for a client during an ordinary failover.
pub(crate) const FAILOVER: Duration = Duration::from_secs(1);

/// A `hang_timeout` with room to spare, and a gap that shows that no node has waited for it.
pub(crate) const LONG_HANG_TIMEOUT: Duration = Duration::from_secs(4);
pub(crate) const BELOW_HANG_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest gap if the holder hangs: the default `hang_timeout`, and a failover.
pub(crate) const HANG: Duration = Duration::from_secs(3);

/// The longest gap if an address has to expire: the lease at the default `hang_timeout`, and the
/// kernel's delay.
pub(crate) const LEASE: Duration = Duration::from_secs(5);

/// The VIP.
pub(crate) const VIP: Ipv4Addr = *TARGET.ip();

/// The configuration that `import` writes for the example files of keepalived and haproxy.
pub(crate) const DEFAULT_CONFIG: &str = include_str!("../../../config/two-nodes.toml");

/// The path of the program.
pub(crate) const CHINTHE: &str = env!("CARGO_BIN_EXE_chinthe");

/// A lab, and the parts that a test runs on it. A topic with parts of its own adds its methods in
/// an `impl Cluster<ItsParts>`. The fields of the parts can be read as those of the cluster.
pub(crate) struct Cluster<P = Observers> {
    // Dropped before the lab, because they run on the lab's machines.
    pub(crate) parts: P,
    pub(crate) lab: Lab,
}

/// The usual parts of a cluster.
pub(crate) struct Observers {
    pub(crate) client: Client,
    pub(crate) arp_monitor: ArpMonitor,
}

impl<P> Deref for Cluster<P> {
    type Target = P;

    fn deref(&self) -> &P {
        &self.parts
    }
}

impl<P> Cluster<P> {
    /// The node with this name.
    pub(crate) fn node(&self, name: &str) -> Result<&Node, LabError> {
        self.lab.node(name)
    }

    /// Waits up to [`WAIT_TIMEOUT`] for a condition. `what` is its name in the error.
    pub(crate) fn wait_for(
        &self,
        what: &str,
        condition: impl FnMut() -> bool,
    ) -> Result<(), LabError> {
        self.lab.wait_for(what, WAIT_TIMEOUT, condition)
    }

    /// Waits until all nodes meet a condition at the same time.
    pub(crate) fn await_all(&self, what: &str, condition: impl Fn(&Node) -> bool) -> Outcome {
        Ok(self.wait_for(what, || self.lab.nodes().iter().all(&condition))?)
    }

    /// Waits until all nodes report that `name` holds the VIP.
    pub(crate) fn await_reported_holder(&self, name: &str) -> Outcome {
        self.await_all(&format!("{name} to hold the VIP"), |node| {
            holder(node).as_deref() == Some(name)
        })
    }

    /// Runs `chinthe move` on ha1, and waits until all nodes report the new holder.
    pub(crate) fn move_vip(&self, to: &str) -> Outcome {
        let mut command = self.node("ha1")?.command();
        command.args(["move", "vi_1", to]).succeed()?;
        self.await_reported_holder(to)
    }
}

/// The default cluster with the real daemon, to be changed before it starts.
pub(crate) fn default_cluster(sandbox: Sandbox) -> Builder {
    with_file(sandbox, DEFAULT_CONFIG)
}

/// The default cluster with another configuration file.
pub(crate) fn with_file(sandbox: Sandbox, text: impl Into<String>) -> Builder {
    Lab::builder(sandbox)
        .program(CHINTHE)
        .config(ConfigSource::Text(text.into()))
}

/// The default cluster with a short `hang_timeout`, so that the fence closes seconds before a lease
/// ends.
pub(crate) fn with_short_hang_timeout(sandbox: Sandbox) -> Builder {
    default_cluster(sandbox).hang_timeout(Duration::from_millis(250))
}

/// The usual client: 40 requests per second. Tests that need load choose their own interval.
pub(crate) fn requests_to(target: impl Into<SocketAddr>) -> ClientPlan {
    ClientPlan {
        interval: Duration::from_millis(25),
        ..ClientPlan::of(target)
    }
}

/// Starts the default cluster. Returns when ha1 holds the VIP and the client is served.
pub(crate) fn start(sandbox: Sandbox) -> Result<Cluster, LabError> {
    Cluster::of(default_cluster(sandbox))
}

impl Cluster {
    /// Combines the parts, and waits for nothing.
    pub(crate) fn observed(client: Client, arp_monitor: ArpMonitor, lab: Lab) -> Self {
        let parts = Observers {
            client,
            arp_monitor,
        };
        Self { parts, lab }
    }

    /// Starts a cluster. Returns when ha1 holds the VIP and the client is served.
    pub(crate) fn of(builder: Builder) -> Result<Self, LabError> {
        Self::watch(builder.start()?)
    }

    /// Adds client and monitor to a running cluster. Returns when ha1 holds the VIP.
    pub(crate) fn watch(lab: Lab) -> Result<Self, LabError> {
        Self::watch_at(lab, TARGET.into())
    }

    /// The same for another VIP.
    pub(crate) fn watch_at(lab: Lab, target: SocketAddr) -> Result<Self, LabError> {
        let arp_monitor = lab.arp_monitor(target.ip())?;
        let client = lab.client(requests_to(target))?;
        let cluster = Self::observed(client, arp_monitor, lab);
        cluster.await_home()?;
        // Another node may have been ready first.
        cluster.await_drained()?;
        Ok(cluster)
    }

    /// Waits until no node keeps a VIP on its loopback interface for connections from before a
    /// planned move.
    pub(crate) fn await_drained(&self) -> Result<(), LabError> {
        let is_drained = |node: &Node| {
            let leased = node
                .machine()
                .command("ip")
                .args(["-oneline", "address", "show", "dynamic"])
                .succeed();
            let is_hidden = |line: &str| line.contains(": lo ") || line.contains(": lo-chinthe");
            !leased.expect("ip works").lines().any(is_hidden)
        };
        self.wait_for("the end of the draining", || {
            self.lab.nodes().iter().all(is_drained)
        })
    }

    /// Waits until ha1 holds the VIP, all running nodes report it, and the client is served.
    pub(crate) fn await_home(&self) -> Result<(), LabError> {
        self.await_holder("ha1", WAIT_TIMEOUT)
    }

    /// Waits until `name` holds the VIP, all running nodes report it, and the client is served.
    pub(crate) fn await_holder(&self, name: &str, timeout: Duration) -> Result<(), LabError> {
        let answers = || self.arp_monitor.holder().as_deref() == Some(name);
        self.lab
            .wait_for(&format!("{name} to answer for the VIP"), timeout, answers)?;
        let running = self.lab.nodes().iter().filter(|node| node.daemon().is_ok());
        for node in running {
            let what = format!("{} to say that {name} holds the VIP", node.name());
            self.lab.wait_for(&what, timeout, || {
                holder(node).as_deref() == Some(name) && is_ready(node)
            })?;
        }
        let since = Instant::now();
        self.lab.wait_for("the client to be served", timeout, || {
            self.client.answered_since(since)
        })
    }

    /// Runs `deed` and waits until `to` holds the VIP and serves the client.
    ///
    /// Returns the start time and the client's gap.
    pub(crate) fn moves_to(
        &self,
        to: &str,
        deed: impl FnOnce(&Lab) -> Result<(), LabError>,
    ) -> Result<(Instant, Duration), LabError> {
        let began = Instant::now();
        deed(&self.lab)?;
        let answers = || self.arp_monitor.holder().as_deref() == Some(to);
        self.wait_for(&format!("{to} to answer for the VIP"), answers)?;
        // Requests that start from now on reach the new holder.
        let since = Instant::now();
        self.wait_for("the client to be served", || {
            self.client.answered_since(since)
        })?;
        let gap = self.client.gap(began);
        eprintln!("{to} holds the VIP; the client was without an answer for {gap:?}");
        Ok((began, gap))
    }

    /// The same for a test about the mechanism that moves the VIP. The client's gap must be shorter
    /// than `limit`, which is below the time that the next slower mechanism would take.
    pub(crate) fn moves_within(
        &self,
        limit: Duration,
        to: &str,
        deed: impl FnOnce(&Lab) -> Result<(), LabError>,
    ) -> Result<(Instant, Duration), LabError> {
        let (began, gap) = self.moves_to(to, deed)?;
        assert!(gap < limit, "the client was without an answer for {gap:?}");
        Ok((began, gap))
    }

    /// Waits until each of these connections has carried new data.
    pub(crate) fn await_progress(&self, sessions: &Sessions) -> Result<(), LabError> {
        let since = Instant::now();
        self.wait_for("all connections to continue", || {
            sessions.have_progressed_since(since)
        })
    }

    /// Checks that since `began` no more requests have failed than are in flight during a planned
    /// move.
    pub(crate) fn assert_only_in_flight_failed(&self, began: Instant) {
        let failures: Vec<ExchangeFailure> = self
            .client
            .exchanges(began)
            .into_iter()
            .filter(|exchange| exchange.started >= began)
            .filter_map(|exchange| exchange.outcome.err())
            .collect();
        assert!(failures.len() <= MOST_IN_FLIGHT, "{failures:?}");
    }

    /// Checks that two machines never answered the same ARP request.
    pub(crate) fn assert_one_answerer(&self) {
        assert!(self.arp_monitor.requests() > 0);
        assert_eq!(
            self.arp_monitor.double_answers(),
            0,
            "{:?}",
            self.arp_monitor.doubles()
        );
    }
}

/// The requests that the client sends between a release and the new holder's announcement.
const MOST_IN_FLIGHT: usize = 5;

/// The holder of the VIP in the status of `node`, if it answers and knows one.
pub(crate) fn holder(node: &Node) -> Option<String> {
    node.status().ok()?["vips"][0]["holder"]
        .as_str()
        .map(str::to_owned)
}

/// Whether `node` reports that it is ready.
pub(crate) fn is_ready(node: &Node) -> bool {
    node.status().is_ok_and(|status| status["ready"] == true)
}

/// A backend in the status of `node`.
pub(crate) fn backend(node: &Node, name: &str) -> Result<Value, LabError> {
    let status = node.status()?;
    let backends = status["services"][0]["backends"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    backends
        .into_iter()
        .find(|backend| backend["name"] == name)
        .ok_or_else(|| LabError::Answer {
            node: node.name().into(),
            problem: format!("no backend called {name}: {status}"),
        })
}

/// The sum over all series of a metric with these labels, each written as `reason="key"`.
pub(crate) fn sum(node: &Node, family: &str, labels: &[&str]) -> Result<f64, LabError> {
    let text = node.metrics()?;
    let all = text.lines().filter_map(|line| {
        line.strip_prefix(family)?
            .strip_prefix('{')?
            .split_once("} ")
    });
    // The order of labels doesn't matter.
    let chosen = all.filter(|(has, _)| {
        labels
            .iter()
            .all(|label| has.split(',').any(|one| one == *label))
    });
    Ok(chosen
        .filter_map(|(_, value)| value.parse::<f64>().ok())
        .sum())
}

/// The number of transitions of the VIP on this node.
pub(crate) fn transitions(node: &Node) -> Result<f64, LabError> {
    sum(node, "chinthe_vip_transitions_total", &["vip=\"vi_1\""])
}

/// Asserts that a machine has the VIP on no network, and waits until it has it nowhere. For a moment
/// it stays hidden, so that the resets for its clients can leave.
pub(crate) fn assert_released(lab: &Lab, machine: &Machine) -> Result<(), LabError> {
    let listing = machine
        .command("ip")
        .args(["-brief", "address", "show", "to", &VIP.to_string()])
        .succeed()?;
    assert!(
        listing.lines().all(|line| line.starts_with("lo ")),
        "{listing}"
    );
    lab.wait_for("the hidden address to go", WAIT_TIMEOUT, || {
        !has_vip(machine)
    })
}

/// Whether the machine has the VIP. Only local addresses can be bound.
pub(crate) fn has_vip(machine: &Machine) -> bool {
    has_address(machine, VIP.into())
}

/// Whether the machine has this address.
pub(crate) fn has_address(machine: &Machine, address: IpAddr) -> bool {
    machine
        .namespace()
        .within(|| UdpSocket::bind((address, 0)))
        .is_ok()
}

/// The address of ha1.
pub(crate) const SEED: &str = "192.168.56.21";

/// The configuration of a cluster whose nodes get their names from `--node`. Priorities fall from
/// ha1 on.
pub(crate) fn file(seeds: &[&str], probe_interval: &str, more: &str) -> String {
    let seeds: Vec<String> = seeds.iter().map(|seed| format!("\"{seed}\"")).collect();
    format!(
        r#"
[cluster]
name = "myweb"
seeds = [{}]
secret_file = "/etc/chinthe/secret"
{more}
[[vip]]
name = "vi_1"
address = "192.168.56.69/24"
interface = "eth1"
priority = {{ ha1 = 105, ha2 = 104 }}
track = [{{ service = "myweb", weight = 2 }}]

[[service]]
name = "myweb"
listen = ["0.0.0.0:80"]
check = {{ type = "tcp", interval = "{probe_interval}", fall = 3, rise = 2 }}

[[service.backend]]
name = "web1"
address = "192.168.56.11:80"

[[service.backend]]
name = "web2"
address = "192.168.56.12:80"
"#,
        seeds.join(", ")
    )
}

/// The states of all members in the status of `node`. Empty while it doesn't answer.
pub(crate) fn members(node: &Node) -> BTreeMap<String, String> {
    let Ok(status) = node.status() else {
        return BTreeMap::new();
    };
    let members = status["members"].as_array().cloned().unwrap_or_default();
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    members
        .iter()
        .map(|member| (text(&member["name"]), text(&member["state"])))
        .collect()
}
