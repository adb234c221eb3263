//! What the driver counts, in one table.
//!
//! A row is a field of [`Counters`]: its type, its labels, and the values of those labels that do
//! not name a configured VIP. A series is stored from its first count on. A scrape shows the others
//! as zero, because Prometheus sees no increase in a series that begins at 1.

use std::collections::BTreeMap;

use prometheus::core::{Collector, Metric as _, MetricVec, MetricVecBuilder};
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
    config_reloads: IntCounterVec["result"] all_of(&[&["success", "failure"]]), Opts::new(
        "chinthe_config_reloads_total", "Attempts to reload the configuration, by result.");
    config_last_reload_successful: GaugeVec[] all_of(&[]), Opts::new(
        "chinthe_config_last_reload_successful", "Whether the last attempt to load the configuration succeeded.");
    config_loaded: GaugeVec[] all_of(&[]), Opts::new(
        "chinthe_config_last_reload_success_timestamp_seconds", "When the configuration in use was loaded.");

    driver_stalls: IntCounterVec[] all_of(&[]), Opts::new(
        "chinthe_driver_stalls_total",
        "Times that the control loop woke up so late that it ignored its peers' silence.");
    driver_lateness: HistogramVec[] all_of(&[]), HistogramOpts::new(
        "chinthe_driver_lateness_seconds", "How late the control loop woke up for its deadlines.")
        // The buckets begin at the precision of a timer, 0.1 ms. From 15 ms on, a delay can count
        // as a process pause. Seconds mean that the host was paused.
        .buckets(vec![0.000_1, 0.000_5, 0.001, 0.002_5, 0.005, 0.015, 0.05, 0.25, 0.5, 1.0, 2.0, 10.0]);

    member_transitions: IntCounterVec["to"] all_of(&[&names::<MemberState>()]), Opts::new(
        "chinthe_member_transitions_total",
        "State changes of other members, as seen from this node. Short suspicions are not counted.");

    vip_transitions: IntCounterVec["vip", "to", "cause"]
        transitions(), Opts::new(
        "chinthe_vip_transitions_total", "State changes of the VIP on this node.");
    vip_conflicts: IntCounterVec["vip", "source"] all_of(&[&["arp", "advertisement"]]), Opts::new(
        "chinthe_vip_conflicts_total", "Times that another holder was detected while this node held the VIP.");
    vip_announcements: IntCounterVec["vip", "kind"] all_of(&[&["garp", "na"]]), Opts::new(
        "chinthe_vip_announcements_total", "Gratuitous ARP packets and unsolicited neighbour advertisements sent.");
    vip_announcement_errors: IntCounterVec["vip"] all_of(&[]), Opts::new(
        "chinthe_vip_announcement_errors_total", "Announcements of the VIP's addresses that could not be sent.");
    vip_address_removals: IntCounterVec["vip"] all_of(&[]), Opts::new(
        "chinthe_vip_address_removals_total", "Times that another program removed an address of a VIP that this node held.");
    failover_duration: HistogramVec["vip", "phase"]
        all_of(&[&["detect", "elect", "assign", "announce", "total"]]), HistogramOpts::new(
        "chinthe_failover_duration_seconds", "Duration of takeovers by this node, by phase.")
        // The buckets cover a planned move (milliseconds), a crash (tenths of a second), an expired
        // lease (seconds), and VRRP's own timers (3.6 s).
        .buckets(vec![
            0.001, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 2.0, 3.0, 5.0, 10.0, 30.0,
        ]);

    peer_messages: IntCounterVec["channel", "direction"] all_of(&[&CHANNELS, &["in", "out"]]), Opts::new(
        "chinthe_peer_messages_total", "Messages sent to other nodes and accepted from them.");
    peer_messages_rejected: IntCounterVec["channel", "reason"]
        all_of(&[&CHANNELS, &[names::<Reject>(), vec!["busy", "large", "foreign"]].concat()]),
        Opts::new("chinthe_peer_messages_rejected_total", "Messages from the network that were dropped, by reason.");
    peer_send_failures: IntCounterVec[] all_of(&[]), Opts::new(
        "chinthe_peer_send_failures_total",
        "Datagrams for other nodes that the kernel refused to send. The number can rise while a node is off.");
    gossip_bytes: IntCounterVec["direction"] all_of(&[&["in", "out"]]), Opts::new(
        "chinthe_gossip_bytes_total",
        "Bytes of gossip sent to other nodes and accepted from them, encrypted, without UDP headers.");
    gossip_convergence: HistogramVec[] all_of(&[]), HistogramOpts::new(
        "chinthe_gossip_convergence_seconds",
        "Time until operator overrides from other nodes arrived here. As exact as the nodes' clocks agree.")
        // The buckets cover both cases: a change is sent to all members at once, and a member that
        // misses it gets it in one of the next gossip intervals.
        .buckets(vec![0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0]);
}

/// The values of the label `channel`.
const CHANNELS: [&str; 4] = ["advertisement", "beacon", "gossip", "connections"];

/// All combinations of the values of several labels.
fn all_of(labels: &[&[&'static str]]) -> Vec<Vec<&'static str>> {
    labels.iter().fold(vec![Vec::new()], |starts, values| {
        let extend = |start: Vec<_>| {
            values
                .iter()
                .map(move |value| [&start[..], &[*value]].concat())
        };
        starts.into_iter().flat_map(extend).collect()
    })
}

/// The pairs of new state and cause that a VIP's transition can have. Each gets a series from the
/// start.
fn transitions() -> Vec<Vec<&'static str>> {
    use VipState::{Active, Backup, Initialize};
    let of_cause = |cause: &'static Cause| {
        let states: &[VipState] = match cause {
            Cause::Vacant | Cause::HolderSilent | Cause::Resignation => &[Active],
            Cause::Moved => &[Active, Backup],
            Cause::Ready
            | Cause::Priority
            | Cause::Conflict
            | Cause::NoMajority
            | Cause::PathFailed
            | Cause::GatewaySilent
            | Cause::NoDefaultRoute
            | Cause::NoListener
            | Cause::NoBackend
            | Cause::CheckFailed
            | Cause::AddressesReplaced => &[Backup],
            Cause::HoldExpired | Cause::GuardLost | Cause::AddressRemoved | Cause::Group => {
                &[Backup, Initialize]
            }
            // All other causes are reasons why a node is not eligible.
            _ => &[Initialize],
        };
        states
            .iter()
            .map(|state| vec![state.as_str(), cause.as_str()])
    };
    Cause::VARIANTS.iter().flat_map(of_cause).collect()
}

/// A metric with `LABELS` labels.
#[derive(Debug, Clone)]
pub struct Family<V, const LABELS: usize> {
    series: V,
    labels: [&'static str; LABELS],
    /// The combinations of label values, apart from `vip`, whose series a scrape shows as 0 before
    /// their first count.
    expected: Vec<Vec<&'static str>>,
    /// An empty series, which a scrape shows for each expected one that has no count yet.
    zero: Metric,
}

impl<B: MetricVecBuilder, const LABELS: usize> Family<MetricVec<B>, LABELS> {
    fn new(
        series: MetricVec<B>,
        labels: [&'static str; LABELS],
        expected: Vec<Vec<&'static str>>,
    ) -> Self {
        let zero = series.with_label_values(&labels).metric();
        series.reset();
        Self {
            series,
            labels,
            expected,
            zero,
        }
    }

    /// The series with these label values, in the order of the labels.
    pub fn with(&self, values: [&str; LABELS]) -> B::M {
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
        for metric in self
            .series
            .collect()
            .iter()
            .flat_map(MetricFamily::get_metric)
        {
            if vips.iter().any(|vip| vip == label(metric, "vip")) {
                // The removal fails only if the series doesn't exist, which is the aim.
                let _ = self
                    .series
                    .remove_label_values(&self.labels.map(|name| label(metric, name)));
            }
        }
    }

    fn add_to(&self, families: &mut Families<'_>, vips: &[String]) {
        let owners: Vec<Vec<&str>> = match self.labels.first() {
            Some(&"vip") => vips.iter().map(|vip| vec![vip.as_str()]).collect(),
            _ => vec![Vec::new()],
        };
        for family in &self.series.collect() {
            let expected = owners
                .iter()
                .flat_map(|owner| self.expected.iter().map(|rest| [&owner[..], rest].concat()));
            let mut all: BTreeMap<_, _> = expected.map(|values| (values, &self.zero)).collect();
            let values = |metric| self.labels.map(|name| label(metric, name)).to_vec();
            all.extend(
                family
                    .get_metric()
                    .iter()
                    .map(|counted| (values(counted), counted)),
            );
            for (values, metric) in all {
                families.add_collected(
                    family,
                    &self.labels.into_iter().zip(values).collect::<Vec<_>>(),
                    metric,
                );
            }
        }
    }
}

fn label<'m>(metric: &'m Metric, name: &str) -> &'m str {
    metric
        .get_label()
        .iter()
        .find(|label| label.name() == name)
        .map_or("", |label| label.value())
}
