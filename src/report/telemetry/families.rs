//! The metric families of one scrape, in the data model of the `prometheus` crate.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use prometheus::proto::{self, LabelPair, Metric, MetricFamily, MetricType};

use super::encoding::Encoder;
use chinthe_proxy::Histogram;

/// Names and values of a series' labels.
pub(super) type Labels<'a> = &'a [(&'static str, &'a str)];

/// The series of one scrape. Those that each backend has are added by a
/// [`Table`](super::table::Table).
pub(super) struct Families<'a> {
    /// Decides by a metric family's name whether the scrape includes it.
    pub(super) is_shown: &'a dyn Fn(&str) -> bool,
    pub(super) encoder: Encoder,
    by_name: BTreeMap<String, MetricFamily>,
}

impl<'a> Families<'a> {
    pub(super) fn new(encoder: Encoder, is_shown: &'a dyn Fn(&str) -> bool) -> Self {
        Self {
            is_shown,
            encoder,
            by_name: BTreeMap::new(),
        }
    }

    /// The pieces of the scrape's text.
    pub(super) fn into_texts(mut self) -> Vec<String> {
        for family in self.by_name.into_values() {
            self.encoder.encode(&family);
        }
        self.encoder.finish()
    }

    /// Adds a series to a counter if the name ends with `_total`, else to a gauge.
    pub(super) fn add(
        &mut self,
        name: &str,
        labels: Labels<'_>,
        value: impl Value + Copy,
        help: &str,
    ) {
        self.add_sample(name, labels, value.as_f64(), help);
    }

    /// Adds several series with the same labels. Each row has a name, a value and a help text, as
    /// in [`add`](Self::add).
    pub(super) fn add_all(&mut self, labels: Labels<'_>, rows: &[(&str, &dyn Value, &str)]) {
        for (name, value, help) in rows {
            self.add(name, labels, value.as_f64(), help);
        }
    }

    /// Adds a series to a histogram whose buckets have these finite `bounds`.
    pub(super) fn add_durations(
        &mut self,
        name: &str,
        labels: Labels<'_>,
        bounds: &[Duration],
        durations: &Histogram,
        help: &str,
    ) {
        let bucket = |(index, bound): (usize, &Duration)| {
            let mut bucket = proto::Bucket::default();
            bucket.set_upper_bound(bound.as_secs_f64());
            bucket.set_cumulative_count(durations.buckets.iter().take(index + 1).sum());
            bucket
        };
        let mut sample = histogram(durations.sum, durations.count());
        sample.set_bucket(bounds.iter().enumerate().map(bucket).collect());
        self.add_sample(name, labels, sample, help);
    }

    fn add_sample<S: Sample>(&mut self, name: &str, labels: Labels<'_>, sample: S, help: &str) {
        let kind = S::kind(name);
        let mut metric = Metric::from_label(labels.iter().copied().map(label_pair).collect());
        sample.store(kind, &mut metric);
        match self.by_name.get_mut(name) {
            Some(family) => family.mut_metric().push(metric),
            None => {
                let mut family = empty_family(name, kind, help);
                family.set_metric(vec![metric]);
                self.add_family(family);
            }
        }
    }

    /// Adds a family with all its series.
    pub(super) fn add_family(&mut self, family: MetricFamily) {
        if (self.is_shown)(family.name()) {
            self.by_name.insert(family.name().to_owned(), family);
        }
    }
}

pub(super) fn empty_family(name: &str, kind: MetricType, help: &str) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(name.to_owned());
    family.set_field_type(kind);
    family.set_help(help.to_owned());
    family
}

pub(super) fn label_pair((name, value): (&str, &str)) -> LabelPair {
    let mut pair = LabelPair::default();
    pair.set_name(name.to_owned());
    pair.set_value(value.to_owned());
    pair
}

/// A histogram of `count` durations, without finite buckets.
pub(super) fn histogram(sum: Duration, count: u64) -> proto::Histogram {
    let mut histogram = proto::Histogram::default();
    histogram.set_sample_sum(sum.as_secs_f64());
    histogram.set_sample_count(count);
    histogram
}

/// The value of a series: a number or a histogram.
pub(super) trait Sample {
    /// The type of the family with this name.
    fn kind(name: &str) -> MetricType;

    /// Makes this the value of `metric`, whose family has the type `kind`.
    fn store(self, kind: MetricType, metric: &mut Metric);
}

impl Sample for f64 {
    fn kind(name: &str) -> MetricType {
        if name.ends_with("_total") {
            MetricType::COUNTER
        } else {
            MetricType::GAUGE
        }
    }

    fn store(self, kind: MetricType, metric: &mut Metric) {
        if kind == MetricType::COUNTER {
            let mut counter = proto::Counter::default();
            counter.set_value(self);
            metric.set_counter(counter);
        } else {
            let mut gauge = proto::Gauge::default();
            gauge.set_value(self);
            metric.set_gauge(gauge);
        }
    }
}

impl Sample for proto::Histogram {
    fn kind(_: &str) -> MetricType {
        MetricType::HISTOGRAM
    }

    fn store(self, _: MetricType, metric: &mut Metric) {
        metric.set_histogram(self);
    }
}

/// A value that can be written as a metric's sample.
pub(super) trait Value {
    /// The value in base units: seconds for a time, and 1 for true.
    fn as_f64(&self) -> f64;
}

macro_rules! numbers {
    ($($number:ty),*) => { $(impl Value for $number {
        #[allow(clippy::cast_lossless, reason = "only the 64-bit numbers lose precision, above 2^53")]
        fn as_f64(&self) -> f64 {
            *self as f64
        }
    })* };
}

numbers!(f64, i32, u8, u16, u32, u64, usize);

impl Value for bool {
    fn as_f64(&self) -> f64 {
        f64::from(*self)
    }
}

impl Value for Timestamp {
    /// Seconds since the epoch, to the millisecond.
    fn as_f64(&self) -> f64 {
        self.as_millisecond() as f64 / 1000.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::exemplars::Exemplars;
    use crate::telemetry::{FailoverTrace, MetricsFormat};

    fn encoded(format: MetricsFormat) -> String {
        const BOUNDS: &[Duration] = &[Duration::from_millis(100), Duration::from_secs(1)];
        let mut exemplars = Exemplars::default();
        for milliseconds in [750, 500] {
            let trace = FailoverTrace::of("myweb", 0, "vi_1", 4);
            exemplars.add(
                &["c_seconds", "z"],
                Duration::from_millis(milliseconds),
                trace,
            );
        }
        let mut families = Families::new(Encoder::new(format, &exemplars), &|_| true);
        families.add("a_total", &[("role", "q\"b\\s\nn,le=\"5\"")], 7, "One.");
        families.add("b", &[], 0, "Two.");
        let durations = Histogram {
            buckets: vec![1, 2, 1],
            sum: Duration::from_millis(61_300),
        };
        families.add_durations("c_seconds", &[("y", "z")], BOUNDS, &durations, "Three.");
        families.into_texts().concat()
    }

    const BODY: &str = "\
# HELP b Two.
# TYPE b gauge
b 0
# HELP c_seconds Three.
# TYPE c_seconds histogram
c_seconds_bucket{y=\"z\",le=\"0.1\"} 1
c_seconds_bucket{y=\"z\",le=\"1.0\"} 3
c_seconds_bucket{y=\"z\",le=\"+Inf\"} 4
c_seconds_sum{y=\"z\"} 61.3
c_seconds_count{y=\"z\"} 4
";
    const COUNTER: &str = "a_total{role=\"q\\\"b\\\\s\\nn,le=\\\"5\\\"\"} 7\n";

    #[test]
    fn text_has_bounds_with_a_decimal_point_and_no_exemplars() {
        let head = "# HELP a_total One.\n# TYPE a_total counter\n";
        assert_eq!(
            encoded(MetricsFormat::Text),
            format!("{head}{COUNTER}{BODY}")
        );
    }

    #[test]
    fn open_metrics_has_counters_without_total_the_latest_exemplar_and_an_end() {
        let text = encoded(MetricsFormat::OpenMetrics);
        let trace = FailoverTrace::of("myweb", 0, "vi_1", 4);
        let exemplar = format!(
            " # {{trace_id=\"{}\",span_id=\"{}\"}} 0.5 ",
            trace.trace, trace.root
        );
        let (start, rest) = text.split_once(&exemplar).expect("there is an exemplar");
        let (_timestamp, end) = rest.split_once('\n').expect("there are more lines");
        let head = "# HELP a One.\n# TYPE a counter\n";
        assert_eq!(
            format!("{start}\n{end}"),
            format!("{head}{COUNTER}{BODY}# EOF\n")
        );
        assert!(start.ends_with("le=\"1.0\"} 3"), "{text}");
    }
}
