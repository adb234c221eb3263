//! A contender's cluster with a client and an ARP monitor.

use std::error::Error;
use std::time::{Duration, Instant};

use chinthe_lab::{ArpMonitor, Client, ClientPlan, LabError, Node, Sandbox, holds_within};

use crate::beat::await_beat;
use crate::broadcasts::Broadcasts;
use crate::cluster::{Cluster, HOLDER};
use crate::contender::{Contender, Kind};
use crate::record::Phase;
use crate::trial::{Trial, Watch};

/// A cluster with its measuring tools.
pub(crate) struct Stage {
    // Dropped before the cluster, because they run on its machines.
    client: Client,
    arp_monitor: ArpMonitor,
    broadcasts: Broadcasts,
    /// The nodes are overloaded, so the client has gaps without any failover.
    is_overloaded: bool,
    pub(crate) cluster: Cluster,
}

/// The start of a measurement with the counters at that time.
pub(crate) struct Mark {
    at: Instant,
    questions: u64,
    doubles: u64,
    takeovers: u64,
    broadcasts: u64,
    /// The client's last answer before, unless it was long ago.
    answered: Option<Instant>,
}

/// The time limit for the start of a cluster. The tutorial's configuration takes three of its long
/// intervals.
const START: Duration = Duration::from_secs(30);
/// A cluster has recovered after serving for this long.
const CALM: Duration = Duration::from_millis(400);
/// The time before a fault in which the usual gaps are measured.
const NOISE: Duration = Duration::from_millis(600);
/// The timeout of a request. TCP repeats a lost SYN after a second, so an outage is measured with
/// new connections.
const TIMEOUT: Duration = Duration::from_millis(200);
/// The timeout of a request to overloaded nodes: longer than a stall.
const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(2);

impl Stage {
    /// Starts the cluster. Returns when `ha1` holds the VIP and serves the client.
    pub(crate) fn start(sandbox: Sandbox, trial: &Trial) -> Result<Self, LabError> {
        let contender = &trial.contender;
        let target = trial.contender.target();
        let cluster = Cluster::start(sandbox, contender, trial.fault)?;
        let arp_monitor = cluster.lab().arp_monitor(target.ip())?;
        let broadcasts = Broadcasts::open(cluster.lab().machine("monitor")?).map_err(|source| {
            LabError::System {
                doing: "count broadcasts".into(),
                source,
            }
        })?;
        let is_overloaded = trial.fault.is_overload();
        let timeout = if is_overloaded {
            OVERLOAD_TIMEOUT
        } else {
            TIMEOUT
        };
        let plan = ClientPlan {
            target,
            interval: trial.pace(),
            timeout,
        };
        let client = cluster.lab().client(plan)?;
        let stage = Self {
            client,
            arp_monitor,
            broadcasts,
            is_overloaded,
            cluster,
        };
        let lab = stage.cluster.lab();
        lab.wait_for("ha1 to hold the VIP and to serve", START, || {
            stage.is_settled(|name| name == HOLDER)
        })?;
        if contender.is_ours() {
            for node in lab.nodes() {
                lab.wait_for(&format!("{} to be ready", node.name()), START, || {
                    is_ready(node)
                })?;
            }
        }
        Ok(stage)
    }

    /// Measures the usual gaps, then waits for a position in the holder's advertisement interval.
    /// Returns the longest gap.
    pub(crate) fn noise(
        &self,
        contender: &Contender,
        shift: Duration,
    ) -> Result<Duration, Box<dyn Error>> {
        let since = Instant::now();
        pause(NOISE);
        let lab = self.cluster.lab();
        if contender.kind != Kind::Tutorial {
            // These nodes use unicast, which the capture doesn't see.
            await_beat(
                lab.machine("web1")?,
                lab.machine(HOLDER)?,
                contender.interval * 3,
            )?;
        }
        pause(shift);
        Ok(self.client.gap(since))
    }

    /// Starts a measurement.
    pub(crate) fn mark(&self) -> Mark {
        Mark {
            questions: self.arp_monitor.requests(),
            doubles: self.arp_monitor.double_answers(),
            takeovers: self.cluster.takeovers(),
            broadcasts: self.broadcasts.count(),
            // A stall before the fault is not part of its gap.
            answered: self
                .client
                .last_answer()
                .filter(|answered| answered.elapsed() < TIMEOUT && !self.is_overloaded),
            at: Instant::now(),
        }
    }

    /// Waits until a `wanted` holder answers alone and serves the client, within the limits of
    /// `watch`. Returns the measurements since `mark`.
    pub(crate) fn watch(&self, mark: &Mark, watch: Watch, wanted: impl Fn(&str) -> bool) -> Phase {
        let left = |time: Duration| time.saturating_sub(mark.at.elapsed());
        let mut settled = None;
        holds_within(left(watch.most), || {
            self.broadcasts.count();
            if settled.is_none() && self.is_settled(&wanted) {
                settled = Some(mark.at.elapsed());
            }
            settled.is_some() && mark.at.elapsed() >= watch.least
        });
        let lasted = mark.at.elapsed();
        // Requests that started before the mark belong to the time before.
        let since = mark.at.checked_sub(TIMEOUT).unwrap_or(mark.at);
        let exchanges = self.client.exchanges(since);
        let ended = || {
            exchanges
                .iter()
                .filter(|exchange| exchange.ended >= mark.at)
        };
        let failed = || ended().filter(|exchange| exchange.outcome.is_err());
        let answers = ended()
            .filter(|exchange| exchange.outcome.is_ok())
            .map(|exchange| exchange.ended);
        let (gap, gap_from) = longest(mark.answered.unwrap_or(mark.at), answers, mark.at + lasted);
        let questions = self.arp_monitor.requests() - mark.questions;
        let doubles = self.arp_monitor.double_answers() - mark.doubles;
        let last_begun = failed().map(|exchange| exchange.started).max();
        let first_ended = failed().map(|exchange| exchange.ended).min();
        let spread = last_begun
            .zip(first_ended)
            .map(|(last, first)| last.saturating_duration_since(first));
        let mut begun: Vec<Instant> = exchanges
            .iter()
            .map(|exchange| exchange.started)
            .filter(|started| *started >= since)
            .collect();
        begun.sort();
        // Requests that are still open started later and aren't waited for.
        let late = begun
            .windows(2)
            .map(|pair| pair[1].saturating_duration_since(pair[0]))
            .max();
        let spans = self
            .arp_monitor
            .spans()
            .into_iter()
            .filter(|span| span.first >= mark.at);
        let mut new_holders: Vec<String> = spans.map(|span| span.answerer).collect();
        new_holders.dedup();
        Phase {
            new_holders,
            broadcasts: self.broadcasts.count() - mark.broadcasts,
            longest_stall_ms: millis(self.cluster.longest_stall()),
            settled_ms: settled.map(millis),
            gap_ms: millis(gap),
            gap_after_ms: millis(gap_from.saturating_duration_since(mark.at)),
            client_late_ms: late.map_or(0.0, millis),
            requests: ended().count(),
            failed: failed().count(),
            failed_for_ms: spread.map_or(0.0, millis),
            two_answerers_s: lasted.as_secs_f64() * doubles as f64 / questions.max(1) as f64,
            takeovers: self.cluster.takeovers().saturating_sub(mark.takeovers),
            lasted_s: lasted.as_secs_f64(),
        }
    }

    /// Ends client and monitor, so that the cluster is idle.
    pub(crate) fn leave(self) -> Cluster {
        self.cluster
    }

    fn is_settled(&self, wanted: impl Fn(&str) -> bool) -> bool {
        let Some(since) = Instant::now().checked_sub(CALM) else {
            return false;
        };
        let answerers = self.arp_monitor.answerers(since);
        let is_served = if self.is_overloaded {
            self.client.answered_since(since)
        } else {
            self.client.gap(since) < TIMEOUT
        };
        answerers.len() == 1 && answerers.iter().all(|name| wanted(name)) && is_served
    }
}

/// The longest gap and its start. A gap may still last.
fn longest(
    first: Instant,
    answers: impl Iterator<Item = Instant>,
    now: Instant,
) -> (Duration, Instant) {
    let mut answers: Vec<Instant> = answers.chain([first, now]).collect();
    answers.sort();
    let gaps = answers
        .windows(2)
        .map(|pair| (pair[1].saturating_duration_since(pair[0]), pair[0]));
    gaps.max().unwrap_or((Duration::ZERO, first))
}

fn is_ready(node: &Node) -> bool {
    let status = || -> Result<bool, Box<dyn Error>> {
        let status = node.status()?;
        Ok(status["ready"] == true && status["vips"][0]["holder"] == HOLDER)
    };
    status().unwrap_or(false)
}

/// Waits for a fixed time.
pub(crate) fn pause(time: Duration) {
    holds_within(time, || false);
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}
