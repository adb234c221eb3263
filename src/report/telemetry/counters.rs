//! What the driver counts, in one table.
//!
//! A row is a field of [`Counters`]: its type, its labels, and the values of those labels that do
//! not name a configured VIP. A series is stored from its first count on. A scrape shows the others
//! as zero, because Prometheus sees no increase in a series that begins at 1.

use std::collections::BTreeMap;

use prometheus::core::{Collector, MetricVec, MetricVecBuilder};
use prometheus::proto::{Metric, MetricFamily};
use prometheus::{GaugeVec, HistogramOpts, HistogramVec, IntCounterVec, Opts};
use strum::VariantArray;

use super::families::Families;
use chinthe_core::{Cause, MemberState, VipState};
use chinthe_wire::seal::Reject;

/// The names of all variants of an enum.
fn names<T: VariantArray + Copy + Into<&'static str>>() -> Vec<&'static str> {
    T::VARIANTS
        .iter()
        .map(|variant| (*variant).into())
        .collect()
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
            pub(super) fn new() -> Self {
                Self { $($field: {
                    let series = $kind::new($options, &[$($label),*]).expect("names and labels are valid");
                    Family::new(series, [$($label),*], $values)
                },)* }
            }

            pub(super) fn remove_vips(&self, vips: &[String]) {
                $(self.$field.remove_vips(vips);)*
            }

            pub(super) fn add_to(&self, families: &mut Families<'_>, vips: &[String]) {
                $(self.$field.add_to(families, vips);)*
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
        // A timer is exact to 0.1 ms. 15 ms are a stall at the usual interval. Seconds mean that
        // the host was paused.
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
        // A planned move takes milliseconds, a crash tenths, an expired lease seconds, and VRRP's
        // own timers 3.6 s.
        .buckets(vec![
            0.001, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 2.0, 3.0, 5.0, 10.0, 30.0,
        ]);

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
        // Changes are sent to all members at once. Members that miss them get them in one of the
        // next rounds.
        .buckets(vec![0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0]);
}

/// The values of the label `channel`.
const CHANNELS: [&str; 4] = ["advertisement", "beacon", "gossip", "connections"];

/// False for a transition that doesn't have this cause. If it occurs all the same, its series
/// appears then.
fn can_occur(labels: &[(&str, &str)]) -> bool {
    use VipState::{Active, Backup, Initialize};
    let [_, ("to", to), ("cause", cause)] = *labels else {
        return true;
    };
    let states: &[VipState] = match cause.parse() {
        Ok(Cause::Vacant | Cause::HolderSilent | Cause::Resignation) => &[Active],
        Ok(Cause::Moved) => &[Active, Backup],
        Ok(
            Cause::Ready
            | Cause::Priority
            | Cause::Conflict
            | Cause::NoMajority
            | Cause::PathFailed
            | Cause::AddressesReplaced,
        ) => &[Backup],
        Ok(Cause::HoldExpired | Cause::GuardLost | Cause::AddressRemoved | Cause::Group) => {
            &[Backup, Initialize]
        }
        // The reasons why a node is not eligible.
        _ => &[Initialize],
    };
    states.iter().any(|state| state.as_str() == to)
}

/// A metric with `LABELS` labels.
#[derive(Debug, Clone)]
pub struct Family<V, const LABELS: usize> {
    series: V,
    labels: [&'static str; LABELS],
    /// All values of the last labels. The labels before them are `vip`, or none.
    values: Vec<Vec<&'static str>>,
}

impl<B: MetricVecBuilder, const LABELS: usize> Family<MetricVec<B>, LABELS> {
    fn new(
        series: MetricVec<B>,
        labels: [&'static str; LABELS],
        values: Vec<Vec<&'static str>>,
    ) -> Self {
        // The series with empty labels is the pattern for those without a count.
        series.with_label_values(&[""; LABELS]);
        Self {
            series,
            labels,
            values,
        }
    }

    /// The series with these label values, in the order of the labels.
    pub fn with(&self, values: [&str; LABELS]) -> B::M {
        let known = self.values.iter().rev().zip(values.iter().rev());
        for (known, value) in known {
            debug_assert!(
                known.contains(value),
                "`{value}` is missing in the table of counters.rs"
            );
        }
        self.series.with_label_values(&values)
    }

    /// The sum of the counters that have these labels.
    pub(super) fn sum(&self, labels: &[(&str, &str)]) -> f64 {
        let families = self.series.collect();
        let all = families.iter().flat_map(MetricFamily::get_metric);
        let selected = all.filter(|metric| {
            labels
                .iter()
                .all(|(name, value)| label(metric, name) == *value)
        });
        selected.fold(0.0, |sum, metric| sum + metric.get_counter().get_value())
    }

    fn remove_vips(&self, vips: &[String]) {
        for values in self.label_values(vips).iter().filter(|_| self.is_of_vip()) {
            // Fails if the series has no count.
            let _ = self.series.remove_label_values(values);
        }
    }

    fn add_to(&self, families: &mut Families<'_>, vips: &[String]) {
        for family in &self.series.collect() {
            let values = |metric| self.labels.map(|name| label(metric, name)).to_vec();
            let counted: BTreeMap<_, _> = family
                .get_metric()
                .iter()
                .map(|one| (values(one), one))
                .collect();
            for values in self.label_values(vips) {
                let labels: Vec<_> = self
                    .labels
                    .into_iter()
                    .zip(values.iter().copied())
                    .collect();
                let zero = || {
                    counted
                        .get(&[""; LABELS][..])
                        .filter(|_| can_occur(&labels))
                };
                if let Some(metric) = counted.get(&values).or_else(zero) {
                    families.add_collected(family, &labels, metric);
                }
            }
        }
    }

    fn is_of_vip(&self) -> bool {
        self.labels.first() == Some(&"vip")
    }

    /// All combinations of the labels' values.
    fn label_values<'a>(&self, vips: &'a [String]) -> Vec<Vec<&'a str>> {
        let mut all: Vec<Vec<&str>> = if self.is_of_vip() {
            vips.iter().map(|vip| vec![vip.as_str()]).collect()
        } else {
            vec![vec![]]
        };
        for values in &self.values {
            let extend = |start: &Vec<&'a str>| {
                values
                    .iter()
                    .map(|v| [&start[..], &[*v]].concat())
                    .collect()
            };
            all = all.iter().flat_map::<Vec<_>, _>(extend).collect();
        }
        all
    }
}

fn label<'m>(metric: &'m Metric, name: &str) -> &'m str {
    metric
        .get_label()
        .iter()
        .find(|label| label.name() == name)
        .map_or("", |label| label.value())
}
