//! What the driver counts, in one table.
//!
//! A row is a field of [`Counters`]: its type, its labels, and the values of those labels that do not name a configured
//! VIP or backend. All series exist from the start at zero: Prometheus sees no increase in a series that begins at 1.

use std::collections::BTreeSet;

use prometheus::core::{Collector, Desc, MetricVec, MetricVecBuilder};
use prometheus::proto::MetricFamily;
use prometheus::{CounterVec, GaugeVec, HistogramOpts, HistogramVec, IntCounterVec, Opts, Registry};
use strum::VariantArray;

use chinthe_config::Config;
use chinthe_core::{Cause, MemberState, Verdict, VipState};
use chinthe_wire::seal::Reject;

/// The names of all variants of an enum.
fn names<T: VariantArray + Copy + Into<&'static str>>() -> Vec<&'static str> {
    T::VARIANTS.iter().map(|variant| (*variant).into()).collect()
}

macro_rules! counters {
    ($($field:ident: $kind:ident [$($label:literal),*] $values:expr, $options:expr;)*) => {
        /// What the driver counts: `counters.FIELD.with([LABEL VALUES]).inc()`.
        #[derive(Debug, Clone)]
        #[allow(missing_docs, reason = "the help texts describe the fields")]
        pub struct Counters {
            $(pub $field: Family<$kind, { <[&str]>::len(&[$($label),*]) }>,)*
        }

        impl Counters {
            pub(super) fn new(registry: &Registry) -> Self {
                Self { $($field: {
                    let series = $kind::new($options, &[$($label),*]).expect("names and labels are valid");
                    let family = Family { series, labels: [$($label),*], values: $values };
                    registry.register(Box::new(family.clone())).expect("each name is unique");
                    family
                },)* }
            }

            /// Removes the series of names that are not configured any more, and adds those of new ones.
            pub(super) fn update_names(&self, before: &Names, after: &Names) {
                $(self.$field.update_names(before, after);)*
            }
        }
    };
}

counters! {
    config_reloads: IntCounterVec["result"] vec![vec!["success", "failure"]], Opts::new(
        "chinthe_config_reloads_total", "Attempts to reload the configuration, by result.");
    config_last_reload_successful: GaugeVec[] vec![], Opts::new(
        "chinthe_config_last_reload_successful", "Whether the last attempt to load the configuration succeeded.");
    config_loaded: GaugeVec[] vec![], Opts::new(
        "chinthe_config_last_reload_success_timestamp_seconds", "When the configuration in use was loaded.");

    driver_stalls: IntCounterVec[] vec![], Opts::new(
        "chinthe_driver_stalls_total",
        "Times that the control loop woke up so late that it ignored its peers' silence.");
    driver_lateness: HistogramVec[] vec![], HistogramOpts::new(
        "chinthe_driver_lateness_seconds", "How late the control loop woke up for its deadlines.")
        // A timer is exact to 0.1 ms. 15 ms are a stall at the usual interval. Seconds mean that the host was paused.
        .buckets(vec![0.000_1, 0.000_5, 0.001, 0.002_5, 0.005, 0.015, 0.05, 0.25, 0.5, 1.0, 2.0, 10.0]);

    member_transitions: IntCounterVec["to"] vec![names::<MemberState>()], Opts::new(
        "chinthe_member_transitions_total",
        "State changes of other members, as seen from this node. Short suspicions are not counted.");

    vip_transitions: IntCounterVec["vip", "to", "cause"]
        vec![names::<VipState>(), names::<Cause>()], Opts::new(
        "chinthe_vip_transitions_total", "State changes of the VIP on this node.");
    vip_conflicts: IntCounterVec["vip", "source"] vec![vec!["arp", "advertisement"]], Opts::new(
        "chinthe_vip_conflicts_total", "Times that another holder was detected while this node held the VIP.");
    vip_announcements: IntCounterVec["vip", "kind"] vec![vec!["garp", "na"]], Opts::new(
        "chinthe_vip_announcements_total", "Gratuitous ARP packets and unsolicited neighbour advertisements sent.");
    vip_announcement_errors: IntCounterVec["vip"] vec![], Opts::new(
        "chinthe_vip_announcement_errors_total", "Announcements of the VIP's addresses that could not be sent.");
    vip_address_removals: IntCounterVec["vip"] vec![], Opts::new(
        "chinthe_vip_address_removals_total", "Times that another program removed an address of a VIP that this node held.");
    failover_duration: HistogramVec["vip", "phase"]
        vec![vec!["detect", "elect", "assign", "announce", "total"]], HistogramOpts::new(
        "chinthe_failover_duration_seconds", "Duration of takeovers by this node, by phase.")
        // A planned move takes milliseconds, a crash tenths, an expired lease seconds, and VRRP's own timers 3.6 s.
        .buckets(vec![
            0.001, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 2.0, 3.0, 5.0, 10.0, 30.0,
        ]);

    backend_transitions: IntCounterVec["service", "backend", "to"]
        vec![names::<Verdict>()], Opts::new(
        "chinthe_backend_transitions_total", "Changes of this node's verdict on the backend.");
    backend_changed: GaugeVec["service", "backend"] vec![], Opts::new(
        "chinthe_backend_last_transition_timestamp_seconds",
        "When this node's verdict on the backend last changed, or the daemon started.");
    backend_downtime: CounterVec["service", "backend"] vec![], Opts::new(
        "chinthe_backend_downtime_seconds_total", "How long the backend has been down for this node, in total.");
    backend_checks: IntCounterVec["service", "backend", "result"]
        vec![vec!["success", "refused", "timeout", "unreachable", "resolve", "resources", "closed", "tls", "status",
            "answer", "command", "agent", "other"]], Opts::new(
        "chinthe_backend_checks_total", "Health checks of the backend by this node, by result.");
    backend_check_duration: GaugeVec["service", "backend"] vec![], Opts::new(
        "chinthe_backend_check_duration_seconds", "Duration of this node's last successful health check.");

    peer_messages: IntCounterVec["channel", "direction"] vec![CHANNELS.into(), vec!["in", "out"]], Opts::new(
        "chinthe_peer_messages_total", "Messages sent to other nodes and accepted from them.");
    peer_messages_rejected: IntCounterVec["channel", "reason"]
        vec![CHANNELS.into(), [names::<Reject>(), vec!["busy", "large", "foreign"]].concat()],
        Opts::new("chinthe_peer_messages_rejected_total", "Messages from the network that were dropped, by reason.");
    gossip_bytes: IntCounterVec["direction"] vec![vec!["in", "out"]], Opts::new(
        "chinthe_gossip_bytes_total",
        "Bytes of gossip sent to other nodes and accepted from them, encrypted, without UDP headers.");
    gossip_convergence: HistogramVec[] vec![], HistogramOpts::new(
        "chinthe_gossip_convergence_seconds",
        "Time until operator overrides from other nodes arrived here. As exact as the nodes' clocks agree.")
        // Changes are sent to all members at once. Members that miss them get them in one of the next rounds.
        .buckets(vec![0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0]);
}

/// The values of the label `channel`.
const CHANNELS: [&str; 4] = ["advertisement", "beacon", "gossip", "connections"];

/// Names from the configuration that are label values.
#[derive(Debug, Clone, Default)]
pub(super) struct Names {
    pub(super) vips: Vec<String>,
    /// The names of each backend's service and of the backend.
    pub(super) backends: BTreeSet<[String; 2]>,
}

impl Names {
    pub(super) fn of(config: &Config) -> Self {
        let mut backends = BTreeSet::new();
        for service in &config.services {
            backends.extend(service.backends.iter().map(|b| [service.name.clone(), b.name.clone()]));
        }
        Self { vips: config.vips.iter().map(|vip| vip.name.clone()).collect(), backends }
    }
}

/// A metric with `LABELS` labels.
#[derive(Debug, Clone)]
pub struct Family<V, const LABELS: usize> {
    series: V,
    labels: [&'static str; LABELS],
    /// All values of the last labels. The labels before them are `vip`, or `service` and `backend`, or none.
    values: Vec<Vec<&'static str>>,
}

impl<B: MetricVecBuilder, const LABELS: usize> Family<MetricVec<B>, LABELS> {
    /// The series with these label values, in the order of the labels.
    pub fn with(&self, values: [&str; LABELS]) -> B::M {
        let known = self.values.iter().rev().zip(values.iter().rev());
        for (known, value) in known {
            debug_assert!(known.contains(value), "`{value}` is missing in the table of counters.rs");
        }
        self.series.with_label_values(&values)
    }

    fn update_names(&self, before: &Names, after: &Names) {
        let (before, after) = (self.label_values(before), self.label_values(after));
        for gone in before.difference(&after) {
            // Fails only if there is no such series.
            let _ = self.series.remove_label_values(gone);
        }
        for values in &after {
            self.series.with_label_values(values);
        }
    }

    /// The label values of all series.
    fn label_values<'a>(&self, names: &'a Names) -> BTreeSet<Vec<&'a str>> {
        let mut all: Vec<Vec<&str>> = match self.labels.first() {
            Some(&"vip") => names.vips.iter().map(|vip| vec![vip.as_str()]).collect(),
            Some(&"service") => {
                names.backends.iter().map(|b| b.iter().map(String::as_str).collect()).collect()
            }
            Some(_) | None => vec![vec![]],
        };
        for values in &self.values {
            let extend = |start: &Vec<&'a str>| values.iter().map(|v| [&start[..], &[*v]].concat()).collect();
            all = all.iter().flat_map::<Vec<_>, _>(extend).collect();
        }
        all.into_iter().collect()
    }
}

impl<B: MetricVecBuilder, const LABELS: usize> Collector for Family<MetricVec<B>, LABELS> {
    fn desc(&self) -> Vec<&Desc> {
        self.series.desc()
    }

    /// Writes labels in the order of the table; the `prometheus` crate sorts them by name.
    fn collect(&self) -> Vec<MetricFamily> {
        let mut families = self.series.collect();
        for metric in families.iter_mut().flat_map(MetricFamily::mut_metric) {
            let mut labels = metric.take_label();
            labels.sort_by_key(|label| self.labels.iter().position(|name| *name == label.name()));
            metric.set_label(labels);
        }
        families
    }
}
