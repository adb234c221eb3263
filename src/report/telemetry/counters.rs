//! What the driver counts, in one table.
//!
//! A row is a field of [`Counters`]: its type, its labels, the values of those labels that do not
//! name a configured VIP, its name, its help text, and a histogram's buckets. A scrape shows a
//! series as zero before its first count, because Prometheus sees no increase in a series that
//! begins at 1.

use std::collections::BTreeMap;

use prometheus::core::{Collector as _, Metric as _, MetricVec, MetricVecBuilder};
use prometheus::proto::{LabelPair, Metric, MetricFamily};
use prometheus::{GaugeVec, HistogramOpts, HistogramVec, IntCounterVec, Opts};
use strum::VariantArray;

use super::families::{Families, label_pair};
use chinthe_core::{Cause, MemberState, VipState};
use chinthe_wire::seal::Reject;

type Counter = IntCounterVec;
type Gauge = GaugeVec;
type Histogram = HistogramVec;

/// The names of all variants of an enum.
fn names<T: VariantArray + Copy + Into<&'static str>>() -> Vec<&'static str> {
    T::VARIANTS
        .iter()
        .map(|variant| (*variant).into())
        .collect()
}

macro_rules! counters {
    (@options $name:literal, $help:literal) => { Opts::new($name, $help) };
    (@options $name:literal, $help:literal, $bounds:expr) => {
        HistogramOpts::new($name, $help).buckets($bounds.to_vec())
    };
    ($($field:ident: $kind:ident [$($label:literal),*] $values:expr, $name:literal, $help:literal $(, $bounds:expr)?;)*) => {
        /// What the driver counts: `counters.FIELD.with([LABEL VALUES]).inc()`.
        #[derive(Debug, Clone)]
        #[allow(missing_docs, reason = "the help texts describe the fields")]
        pub struct Counters {
            $(pub $field: Family<$kind, { <[&str]>::len(&[$($label),*]) }>,)*
        }

        impl Counters {
            pub(super) fn new() -> Self {
                Self { $($field: {
                    let options = counters!(@options $name, $help $(, $bounds)?);
                    let series = $kind::new(options, &[$($label),*]).expect("names and labels are valid");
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
    config_reloads: Counter["result"] all_of(&[&["success", "failure"]]),
        "chinthe_config_reloads_total", "Attempts to reload the configuration, by result.";
    config_last_reload_successful: Gauge[] all_of(&[]),
        "chinthe_config_last_reload_successful", "Whether the last attempt to load the configuration succeeded.";
    config_loaded: Gauge[] all_of(&[]),
        "chinthe_config_last_reload_success_timestamp_seconds", "When the configuration in use was loaded.";

    driver_stalls: Counter[] all_of(&[]),
        "chinthe_driver_stalls_total",
        "Times that the control loop woke up so late that it ignored its peers' silence.";
    driver_lateness: Histogram[] all_of(&[]),
        "chinthe_driver_lateness_seconds", "How late the control loop woke up for its deadlines.",
        // The buckets begin at the precision of a timer, 0.1 ms. From 15 ms on, a delay can count
        // as a process pause. Seconds mean that the host was paused.
        [0.000_1, 0.000_5, 0.001, 0.002_5, 0.005, 0.015, 0.05, 0.25, 0.5, 1.0, 2.0, 10.0];

    member_transitions: Counter["to"] all_of(&[&names::<MemberState>()]),
        "chinthe_member_transitions_total",
        "State changes of other nodes, as seen from this node. Short suspicions are not counted.";

    vip_transitions: Counter["vip", "to", "cause"] transitions(),
        "chinthe_vip_transitions_total", "State changes of the VIP on this node.";
    vip_conflicts: Counter["vip", "source"] all_of(&[&["arp", "advertisement"]]),
        "chinthe_vip_conflicts_total", "Times that another holder was detected while this node held the VIP.";
    vip_connections_cut: Counter["vip"] all_of(&[]),
        "chinthe_vip_connections_cut_total", "Connections that this node has reset as a former holder, because the time for draining was over.";
    vip_announcements: Counter["vip", "kind"] all_of(&[&["garp", "na"]]),
        "chinthe_vip_announcements_total", "Gratuitous ARP packets and unsolicited neighbour advertisements sent.";
    vip_announcement_errors: Counter["vip"] all_of(&[]),
        "chinthe_vip_announcement_errors_total", "Announcements of the VIP's addresses that could not be sent.";
    vip_address_removals: Counter["vip"] all_of(&[]),
        "chinthe_vip_address_removals_total", "Times that another program removed an address of a VIP that this node held.";
    failover_duration: Histogram["vip", "phase"]
        all_of(&[&["detect", "elect", "assign", "announce", "total"]]),
        "chinthe_failover_duration_seconds", "Duration of takeovers by this node, by phase.",
        // The buckets cover a planned move (milliseconds), a crash (tenths of a second), an expired
        // lease (seconds), and VRRP's own timers (3.6 s).
        [
            0.001, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 2.0, 3.0, 5.0, 10.0, 30.0,
        ];

    peer_messages: Counter["channel", "direction"] all_of(&[&CHANNELS, &["in", "out"]]),
        "chinthe_peer_messages_total", "Messages sent to other nodes and accepted from them.";
    peer_messages_rejected: Counter["channel", "reason"]
        all_of(&[&CHANNELS, &[names::<Reject>(), vec!["busy", "large", "foreign"]].concat()]),
        "chinthe_peer_messages_rejected_total", "Messages from the network that were dropped, by reason.";
    peer_send_failures: Counter[] all_of(&[]),
        "chinthe_peer_send_failures_total",
        "Datagrams for other nodes that the kernel refused to send. The number can rise while a node is off.";
    gossip_bytes: Counter["direction"] all_of(&[&["in", "out"]]),
        "chinthe_gossip_bytes_total",
        "Bytes of gossip sent to other nodes and accepted from them, encrypted, without UDP headers.";
    gossip_convergence: Histogram[] all_of(&[]),
        "chinthe_gossip_convergence_seconds",
        "Time until operator overrides from other nodes arrived here. As exact as the nodes' clocks agree.",
        // The buckets cover both cases: a change is sent to all members at once, and a member that
        // misses it gets it in one of the next gossip intervals.
        [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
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

/// A metric with `LABELS` labels. `V` is the vector of the `prometheus` crate that stores its
/// series, each from its first use on.
#[derive(Debug, Clone)]
pub struct Family<V, const LABELS: usize> {
    series: V,
    labels: [&'static str; LABELS],
    /// The combinations of label values, apart from `vip`, whose series a scrape shows as 0 before
    /// their first count.
    expected: Vec<Vec<&'static str>>,
    /// The value with which a series begins.
    zero: Metric,
}

impl<B: MetricVecBuilder, const LABELS: usize> Family<MetricVec<B>, LABELS> {
    fn new(
        series: MetricVec<B>,
        labels: [&'static str; LABELS],
        expected: Vec<Vec<&'static str>>,
    ) -> Self {
        let mut zero = series.with_label_values(&labels).metric();
        zero.take_label();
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

    fn is_per_vip(&self) -> bool {
        self.labels.first() == Some(&"vip")
    }

    /// The label values of a collected series, in the order of the labels. The crate sorts them by
    /// name.
    fn values<'m>(&self, metric: &'m Metric) -> [&'m str; LABELS] {
        self.labels.map(|name| {
            let pair = metric.get_label().iter().find(|pair| pair.name() == name);
            pair.map_or("", LabelPair::value)
        })
    }

    fn remove_vips(&self, vips: &[String]) {
        if !self.is_per_vip() {
            return;
        }
        let collected = self.series.collect();
        for metric in collected.iter().flat_map(MetricFamily::get_metric) {
            let values = self.values(metric);
            if vips.iter().any(|vip| vip == values[0]) {
                // The removal fails only if the series is gone already.
                let _ = self.series.remove_label_values(&values);
            }
        }
    }

    fn add_to(&self, families: &mut Families<'_>, vips: &[String]) {
        let owners: Vec<Vec<&str>> = if self.is_per_vip() {
            vips.iter().map(|vip| vec![vip.as_str()]).collect()
        } else {
            vec![Vec::new()]
        };
        for mut family in self.series.collect() {
            let counted = family.take_metric();
            let expected = owners
                .iter()
                .flat_map(|owner| self.expected.iter().map(|rest| [&owner[..], rest].concat()));
            let mut all: BTreeMap<_, _> = expected.map(|values| (values, &self.zero)).collect();
            for metric in &counted {
                all.insert(self.values(metric).to_vec(), metric);
            }
            for (values, metric) in all {
                let mut metric = metric.clone();
                metric.set_label(
                    self.labels
                        .into_iter()
                        .zip(values)
                        .map(label_pair)
                        .collect(),
                );
                family.mut_metric().push(metric);
            }
            families.add_family(family);
        }
    }
}
