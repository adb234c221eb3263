//! The metrics of this node: the driver's counters, the process, and the values of the status.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jiff::Timestamp;
use prometheus::{IntCounterVec, Opts};

use super::backend_counters::{self, HealthCounters};
use super::counters::Counters;
use super::encoding::{Encoder, MetricsFormat};
use super::exemplars::Exemplars;
use super::families::{Families, Value as _};
use super::process::{DaemonCounters, Process};
use super::trace_id::FailoverTrace;
use super::{haproxy, keepalived, lock, status_metrics, takeovers};
use crate::status::Status;
use chinthe_config::{self as config, Config, Detail};
use chinthe_core::{BackendId, Transition, VipState};

/// The backends' metrics that show health checks. With `metrics.detail = "holder"`, a node without
/// a VIP shows only these of its backends.
const HEALTH_CHECKS: [&str; 4] = [
    "chinthe_backend_up",
    "chinthe_backend_check_up",
    "chinthe_backend_disagreement",
    "chinthe_backend_state_info",
];

/// The metrics of this node. Clones share their counters.
#[derive(Debug, Clone)]
pub struct Metrics {
    /// What the driver counts.
    pub counters: Counters,
    /// How often this node has acquired and released each VIP: only `keepalived_compat` shows it.
    holds: IntCounterVec,
    process: Process,
    exemplars: Arc<Mutex<Exemplars>>,
    backends: BTreeMap<BackendId, Arc<HealthCounters>>,
    vips: Vec<String>,
    options: config::Metrics,
    config_digest: String,
}

impl Metrics {
    /// Creates the metrics with all series at zero. `config_digest` is in hexadecimal digits.
    pub fn new(config: &Config, config_digest: &str) -> Self {
        let holds = Opts::new("holds", "Not shown under this name.");
        let metrics = Self {
            holds: IntCounterVec::new(holds, &["vip", "change"])
                .expect("name and labels are valid"),
            counters: Counters::new(),
            process: Process::new(),
            exemplars: Arc::default(),
            backends: BTreeMap::new(),
            vips: Vec::new(),
            options: config::Metrics::default(),
            config_digest: String::new(),
        };
        let metrics = metrics.with_config(config, config_digest);
        metrics
            .counters
            .config_last_reload_successful
            .with([])
            .set(1.0);
        metrics
            .counters
            .config_loaded
            .with([])
            .set(Timestamp::now().as_f64());
        metrics
    }

    /// Continues these metrics with another configuration. Series whose names are still configured
    /// continue; series of new names start at zero.
    #[must_use]
    pub fn with_config(&self, config: &Config, config_digest: &str) -> Self {
        let vips: Vec<String> = config.vips.iter().map(|vip| vip.name.clone()).collect();
        let removed: Vec<String> = self
            .vips
            .iter()
            .filter(|vip| !vips.contains(vip))
            .cloned()
            .collect();
        self.counters.remove_vips(&removed);
        let mut backends = BTreeMap::new();
        for service in &config.services {
            for backend in &service.backends {
                let new = || Arc::new(HealthCounters::new(&service.name, &backend.name));
                let counters = self.backends.get(&backend.id).cloned().unwrap_or_else(new);
                counters.configure(backend);
                backends.insert(backend.id, counters);
            }
        }
        Self {
            vips,
            backends,
            options: config.metrics,
            config_digest: config_digest.to_owned(),
            ..self.clone()
        }
    }

    /// Counts an attempt to reload the configuration.
    pub fn reloaded(&self, succeeded: bool) {
        let result = if succeeded { "success" } else { "failure" };
        self.counters.config_reloads.with([result]).inc();
        self.counters
            .config_last_reload_successful
            .with([])
            .set(succeeded.as_f64());
        if succeeded {
            self.counters
                .config_loaded
                .with([])
                .set(Timestamp::now().as_f64());
        }
    }

    /// Counts a transition of the VIP called `vip`. For a takeover, `trace` is its trace.
    pub fn transition(&self, vip: &str, transition: &Transition, trace: FailoverTrace) {
        let Transition {
            from,
            to,
            cause,
            phases,
            ..
        } = transition;
        self.counters
            .vip_transitions
            .with([vip, to.as_str(), cause.as_str()])
            .inc();
        for (_, change) in [(to, "acquired"), (from, "released")]
            .iter()
            .filter(|(state, _)| **state == VipState::Active)
        {
            self.holds.with_label_values(&[vip, *change]).inc();
        }
        if let Some(phases) = phases {
            for (phase, duration) in [
                ("detect", phases.detect),
                ("elect", phases.elect),
                ("assign", phases.assign),
            ] {
                self.failover_phase(vip, phase, duration, trace);
            }
        }
    }

    /// Records how long a phase of a takeover took.
    pub fn failover_phase(
        &self,
        vip: &str,
        phase: &'static str,
        duration: Duration,
        trace: FailoverTrace,
    ) {
        self.counters
            .failover_duration
            .with([vip, phase])
            .observe(duration.as_secs_f64());
        lock(&self.exemplars).add(
            &["chinthe_failover_duration_seconds", vip, phase],
            duration,
            trace,
        );
    }

    /// Adds an exemplar that links one of the first connects to a backend after a failover to that
    /// failover's trace. The proxy has already counted the connect in the histogram.
    pub fn connected_after_failover(
        &self,
        service: &str,
        duration: Duration,
        trace: FailoverTrace,
    ) {
        lock(&self.exemplars).add(
            &["chinthe_service_connect_duration_seconds", service],
            duration,
            trace,
        );
    }

    /// The counters of a configured backend.
    pub fn backend(&self, id: BackendId) -> Option<&HealthCounters> {
        self.backends.get(&id).map(|counters| &**counters)
    }

    /// Sets for each backend whether it is down, so that its downtime is counted from now on.
    pub fn set_down(&self, is_down: impl Fn(BackendId) -> bool) {
        self.backends
            .iter()
            .for_each(|(id, counters)| counters.set_down(is_down(*id)));
    }

    /// All metrics by name, as the pieces of one text.
    pub fn render(
        &self,
        format: MetricsFormat,
        status: &Status,
        daemon: &DaemonCounters,
    ) -> Vec<String> {
        let holds_vip =
            status.vips.is_empty() || status.vips.iter().any(|vip| vip.state == VipState::Active);
        let is_shown = |name: &str| match self.options.detail {
            _ if !name.starts_with("chinthe_backend_") => true,
            Detail::Full => true,
            Detail::Holder => holds_vip || HEALTH_CHECKS.contains(&name),
            Detail::Aggregate => false,
        };
        let encoder = Encoder::new(format, &lock(&self.exemplars));
        let mut families = Families::new(encoder, &is_shown);
        self.collect(status, daemon, &mut families);
        families.into_texts()
    }

    fn collect(&self, status: &Status, daemon: &DaemonCounters, families: &mut Families<'_>) {
        self.process.add_to(families);
        families.add(
            "chinthe_config_info",
            &[("sha256", &self.config_digest)],
            1,
            "Digest of the configuration in use, equal on nodes with the same configuration; always 1.",
        );
        self.counters.add_to(families, &self.vips);
        backend_counters::add(families, self.backends.values().map(Arc::as_ref));
        status_metrics::add(families, status, daemon);
        takeovers::add(families, &status.vips, &daemon.events, Timestamp::now());
        if self.options.haproxy_compat {
            haproxy::add(families, status, daemon, &self.backends, &self.process);
        }
        if self.options.keepalived_compat {
            keepalived::add(families, status, &self.counters, &self.holds);
        }
    }
}

#[cfg(test)]
mod tests;
