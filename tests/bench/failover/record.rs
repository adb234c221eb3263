//! The results, for the JSON file and between processes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::contender::Quorum;

/// All results.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    /// The machine.
    pub(crate) host: Host,
    /// The duration in seconds.
    pub(crate) took_s: f64,
    /// Contenders and faults that can't run here, with the reason.
    pub(crate) left_out: Vec<LeftOut>,
    /// The rows of the table.
    pub(crate) rows: Vec<Summary>,
    pub(crate) runs: Vec<Run>,
    /// Runs without a result.
    pub(crate) broken: Vec<Broken>,
}

/// The machine and the versions of keepalived and haproxy.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Host {
    pub(crate) kernel: String,
    pub(crate) cores: usize,
    /// Whether chinthe was built without optimisation. Don't publish such results.
    pub(crate) debug_build: bool,
    pub(crate) keepalived: String,
    pub(crate) haproxy: String,
}

/// All runs of a fault, or of its end, with a contender.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    /// The description of the fault or of its end.
    pub(crate) what: String,
    pub(crate) fault: String,
    pub(crate) contender: String,
    pub(crate) quorum: Quorum,
    /// The advertisement interval.
    pub(crate) interval_ms: f64,
    pub(crate) runs: usize,
    /// Runs in which the cluster did not recover in time.
    pub(crate) unsettled: usize,
    pub(crate) noise_ms: Spread,
    pub(crate) gap_ms: Spread,
    pub(crate) client_late_ms: Spread,
    pub(crate) failed: Spread,
    pub(crate) two_answerers_s: Spread,
    pub(crate) takeovers: Spread,
    pub(crate) broadcasts: Spread,
    pub(crate) longest_stall_ms: Spread,
    /// The nodes that began to answer for the VIP in any run.
    pub(crate) new_holders: BTreeSet<String>,
    /// The limits, besides a single holder; `None` for keepalived.
    pub(crate) limit: Option<String>,
    /// The exceeded limits.
    pub(crate) breaches: Vec<String>,
}

/// The median and maximum of some values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) most: f64,
}

#[derive(Debug, Serialize)]
pub(crate) struct LeftOut {
    pub(crate) what: String,
    pub(crate) why: String,
}

#[derive(Debug, Serialize)]
pub(crate) struct Broken {
    pub(crate) fault: String,
    pub(crate) contender: String,
    pub(crate) run: usize,
    pub(crate) error: String,
}

/// A run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) fault: String,
    pub(crate) contender: String,
    pub(crate) quorum: Quorum,
    /// The advertisement interval.
    pub(crate) interval_ms: f64,
    /// The run's number, from 0.
    pub(crate) number: usize,
    /// The client's longest gap before the fault.
    pub(crate) noise_ms: f64,
    /// The load average of the last minute.
    pub(crate) load: f64,
    /// The state of the holder's fence; `None` if unknown.
    pub(crate) fence: Option<String>,
    /// From the fault to the takeover.
    pub(crate) fault_phase: Option<Phase>,
    /// From the fault's end to the return of the VIP.
    pub(crate) end_phase: Option<Phase>,
    /// The resources of each idle node. The holder is first.
    pub(crate) idle: Vec<Idle>,
}

/// The measurements of a phase.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Phase {
    /// The time until the new holder had answered alone and served the client for 400 ms.
    pub(crate) settled_ms: Option<f64>,
    /// The longest time from one answer to the next.
    pub(crate) gap_ms: f64,
    /// The start of the gap, after the start of the phase.
    pub(crate) gap_after_ms: f64,
    /// The longest time in which the client sent no request because the machine was busy. A gap
    /// that isn't longer may not be caused by the cluster.
    pub(crate) client_late_ms: f64,
    /// The number of completed requests.
    pub(crate) requests: usize,
    /// The number of failed requests.
    pub(crate) failed: usize,
    /// The time from the end of the first failed request to the start of the last one. 0 if all
    /// were in flight at the same moment.
    pub(crate) failed_for_ms: f64,
    /// The seconds in which two machines answered the same ARP request.
    pub(crate) two_answerers_s: f64,
    /// The number of takeovers according to the nodes.
    pub(crate) takeovers: u64,
    /// The nodes that began to answer for the VIP, in this order.
    pub(crate) new_holders: Vec<String>,
    /// The ARP broadcasts of all machines except the monitor.
    pub(crate) broadcasts: u64,
    /// The longest time for which the benchmark has stalled a node.
    pub(crate) longest_stall_ms: f64,
    pub(crate) lasted_s: f64,
}

/// The resources of an idle node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Idle {
    pub(crate) cpu_percent: f64,
    pub(crate) rss_mib: f64,
    /// Shared memory counts once.
    pub(crate) pss_mib: f64,
}
