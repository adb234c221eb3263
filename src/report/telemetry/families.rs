//! The metric families of one scrape: those of the counters, and those that are made from the status.

use std::collections::BTreeMap;

use jiff::Timestamp;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};

use crate::status::Durations;

/// Metric families by name.
pub(super) struct Families(BTreeMap<String, MetricFamily>);

/// Names and values of a series' labels.
pub(super) type Labels<'a> = &'a [(&'static str, &'a str)];

impl Families {
    pub(super) fn new(gathered: Vec<MetricFamily>) -> Self {
        Self(gathered.into_iter().map(|family| (family.name().to_owned(), family)).collect())
    }

    /// Adds a series to a counter if the name ends with `_total`, else to a gauge.
    pub(super) fn add(&mut self, name: &str, labels: Labels<'_>, value: impl Value, help: &str) {
        let value = value.as_f64();
        let mut metric = Metric::default();
        let kind = if name.ends_with("_total") {
            let mut counter = Counter::default();
            counter.set_value(value);
            metric.set_counter(counter);
            MetricType::COUNTER
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            metric.set_gauge(gauge);
            MetricType::GAUGE
        };
        self.add_series(name, kind, labels, metric, help);
    }

    /// Adds a series to a histogram.
    pub(super) fn add_durations(
        &mut self,
        name: &str,
        labels: Labels<'_>,
        durations: &Durations,
        help: &str,
    ) {
        let mut count = 0;
        let buckets = durations.bounds.iter().zip(&durations.buckets).map(|(bound, observations)| {
            count += observations;
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound.as_secs_f64());
            bucket.set_cumulative_count(count);
            bucket
        });
        let mut histogram = Histogram::default();
        histogram.set_bucket(buckets.collect());
        histogram.set_sample_count(durations.buckets.iter().sum());
        histogram.set_sample_sum(durations.sum.as_secs_f64());
        let mut metric = Metric::default();
        metric.set_histogram(histogram);
        self.add_series(name, MetricType::HISTOGRAM, labels, metric, help);
    }

    fn add_series(
        &mut self,
        name: &str,
        kind: MetricType,
        labels: Labels<'_>,
        mut metric: Metric,
        help: &str,
    ) {
        let label = |(name, value): &(&str, &str)| {
            let mut label = LabelPair::default();
            label.set_name((*name).to_owned());
            label.set_value((*value).to_owned());
            label
        };
        metric.set_label(labels.iter().map(label).collect());
        let family = self.0.entry(name.to_owned()).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(name.to_owned());
            family.set_help(help.to_owned());
            family.set_field_type(kind);
            family
        });
        family.mut_metric().push(metric);
    }

    /// Replaces the value of a counter without labels, if it is there.
    pub(super) fn set_counter(&mut self, name: &str, value: f64) {
        if let Some(metric) = self.0.get_mut(name).and_then(|family| family.mut_metric().first_mut()) {
            let mut counter = Counter::default();
            counter.set_value(value);
            metric.set_counter(counter);
        }
    }

    /// The sum of all series of a counter or gauge that have these labels.
    pub(super) fn sum(&self, name: &str, labels: Labels<'_>) -> f64 {
        let series = self.0.get(name).map_or(&[][..], MetricFamily::get_metric);
        let has = |metric: &Metric, (name, value): &(&str, &str)| {
            metric.get_label().iter().any(|label| label.name() == *name && label.value() == *value)
        };
        let series = series.iter().filter(|metric| labels.iter().all(|label| has(metric, label)));
        series.map(|metric| metric.get_counter().get_value() + metric.get_gauge().get_value()).sum()
    }

    /// Replaces each number of the counters and histograms, except those of the process. `change` gets a key that is the same
    /// in all versions, and the number.
    pub(super) fn change_counts(&mut self, mut change: impl FnMut(String, f64) -> f64) {
        for (name, family) in self.0.iter_mut().filter(|(name, _)| !name.starts_with("process_")) {
            let kind = family.get_field_type();
            for metric in family.mut_metric() {
                let key = || series_key(name, metric.get_label().iter().map(LabelPair::value));
                if kind == MetricType::COUNTER {
                    let mut counter = Counter::default();
                    counter.set_value(change(key(), metric.get_counter().get_value()));
                    metric.set_counter(counter);
                } else if kind == MetricType::HISTOGRAM {
                    let (key, mut histogram) = (key(), metric.get_histogram().clone());
                    let mut buckets = histogram.get_bucket().to_vec();
                    for bucket in &mut buckets {
                        let count = change(
                            format!("{key} {}", bucket.upper_bound()),
                            bucket.cumulative_count() as f64,
                        );
                        bucket.set_cumulative_count(count as u64);
                    }
                    histogram.set_bucket(buckets);
                    histogram.set_sample_sum(change(format!("{key} sum"), histogram.get_sample_sum()));
                    histogram.set_sample_count(change(key, histogram.get_sample_count() as f64) as u64);
                    metric.set_histogram(histogram);
                }
            }
        }
    }

    /// Removes the families for whose names `keep` is false.
    pub(super) fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.0.retain(|name, _| keep(name));
    }

    /// All families, by name.
    pub(super) fn into_vec(self) -> Vec<MetricFamily> {
        self.0.into_values().collect()
    }
}

/// The name of a series and the values of its labels.
pub(super) fn series_key<'a>(name: &'a str, values: impl IntoIterator<Item = &'a str>) -> String {
    std::iter::once(name).chain(values).collect::<Vec<_>>().join(" ")
}

/// Something that a metric can show.
pub(super) trait Value: Copy {
    /// In base units: seconds, or 1 for true.
    fn as_f64(self) -> f64;
}

macro_rules! numbers {
    ($($number:ty),*) => { $(impl Value for $number {
        #[allow(clippy::cast_lossless, reason = "only the 64-bit numbers lose precision, above 2^53")]
        fn as_f64(self) -> f64 {
            self as f64
        }
    })* };
}

numbers!(f64, i32, u8, u16, u32, u64, usize);

impl Value for bool {
    fn as_f64(self) -> f64 {
        f64::from(self)
    }
}

impl Value for Timestamp {
    /// Seconds since the epoch, to the millisecond.
    fn as_f64(self) -> f64 {
        self.as_millisecond() as f64 / 1000.0
    }
}
