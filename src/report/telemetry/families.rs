//! The metric families of one scrape. Each series is written as text at once: a large configuration
//! has hundreds of thousands.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use jiff::Timestamp;
use prometheus::proto::{Metric, MetricFamily, MetricType};

use crate::status::Durations;

/// Names and values of a series' labels.
pub(super) type Labels<'a> = &'a [(&'static str, &'a str)];

/// The series of one scrape.
pub(super) struct Families<'a> {
    /// Selects the families by name.
    is_shown: &'a dyn Fn(&str) -> bool,
    /// The text of each family in Prometheus' format, by name.
    texts: BTreeMap<String, String>,
}

/// One line of a series.
#[derive(Clone, Copy)]
enum Part {
    Gauge,
    Counter,
    Bucket(f64),
    Sum,
    Count,
}

impl<'a> Families<'a> {
    pub(super) fn new(is_shown: &'a dyn Fn(&str) -> bool) -> Self {
        Self {
            is_shown,
            texts: BTreeMap::new(),
        }
    }

    /// The text of each family, in the order of their names.
    pub(super) fn into_texts(self) -> Vec<String> {
        self.texts.into_values().collect()
    }

    /// Adds a series to a counter if the name ends with `_total`, else to a gauge.
    pub(super) fn add(&mut self, name: &str, labels: Labels<'_>, value: impl Value, help: &str) {
        let part = if name.ends_with("_total") {
            Part::Counter
        } else {
            Part::Gauge
        };
        self.add_line(name, labels, part, value.as_f64(), help);
    }

    /// Adds a series to a histogram.
    pub(super) fn add_durations(
        &mut self,
        name: &str,
        labels: Labels<'_>,
        durations: &Durations,
        help: &str,
    ) {
        let buckets = durations.bounds.iter().zip(&durations.buckets).scan(
            0,
            |count, (bound, observations)| {
                *count += observations;
                Some((bound.as_secs_f64(), *count))
            },
        );
        let total = (durations.sum.as_secs_f64(), durations.buckets.iter().sum());
        self.add_histogram(name, labels, buckets, total, help);
    }

    /// Adds a series that the `prometheus` crate has counted.
    pub(super) fn add_collected(
        &mut self,
        family: &MetricFamily,
        labels: Labels<'_>,
        metric: &Metric,
    ) {
        let name = family.name();
        let help = family.help();
        if family.get_field_type() == MetricType::HISTOGRAM {
            let histogram = metric.get_histogram();
            let buckets = histogram
                .get_bucket()
                .iter()
                .map(|one| (one.upper_bound(), one.cumulative_count()));
            let total = (histogram.get_sample_sum(), histogram.get_sample_count());
            self.add_histogram(name, labels, buckets, total, help);
        } else {
            self.add(
                name,
                labels,
                metric.get_counter().get_value() + metric.get_gauge().get_value(),
                help,
            );
        }
    }

    /// `buckets` are the finite bounds, each with the cumulative count.
    fn add_histogram(
        &mut self,
        name: &str,
        labels: Labels<'_>,
        buckets: impl Iterator<Item = (f64, u64)>,
        (sum, count): (f64, u64),
        help: &str,
    ) {
        for (bound, count) in buckets.chain([(f64::INFINITY, count)]) {
            self.add_line(name, labels, Part::Bucket(bound), count.as_f64(), help);
        }
        self.add_line(name, labels, Part::Sum, sum, help);
        self.add_line(name, labels, Part::Count, count.as_f64(), help);
    }

    fn add_line(&mut self, name: &str, labels: Labels<'_>, part: Part, value: f64, help: &str) {
        if !(self.is_shown)(name) {
            return;
        }
        let (kind, suffix) = part.kind_and_suffix();
        let text = match self.texts.get_mut(name) {
            Some(text) => text,
            None => self
                .texts
                .entry(name.into())
                .or_insert(format!("# HELP {name} {help}\n# TYPE {name} {kind}\n")),
        };
        text.extend([name, suffix]);
        write_labels(text, labels, part);
        writeln!(text, " {value}").expect("a String accepts all text");
    }
}

impl Part {
    fn kind_and_suffix(self) -> (&'static str, &'static str) {
        match self {
            Self::Gauge => ("gauge", ""),
            Self::Counter => ("counter", ""),
            Self::Bucket(_) => ("histogram", "_bucket"),
            Self::Sum => ("histogram", "_sum"),
            Self::Count => ("histogram", "_count"),
        }
    }
}

fn write_labels(text: &mut String, labels: Labels<'_>, part: Part) {
    let bound = match part {
        Part::Bucket(f64::INFINITY) => Some("+Inf".to_owned()),
        Part::Bucket(bound) => Some(bound.to_string()),
        _ => None,
    };
    let mut separator = "{";
    for (name, value) in labels
        .iter()
        .copied()
        .chain(bound.as_deref().map(|bound| ("le", bound)))
    {
        text.extend([std::mem::replace(&mut separator, ","), name, "=\""]);
        if value.contains(['\\', '"', '\n']) {
            text.push_str(
                &value
                    .replace('\\', "\\\\")
                    .replace('"', "\\\"")
                    .replace('\n', "\\n"),
            );
        } else {
            text.push_str(value);
        }
        text.push('"');
    }
    if separator == "," {
        text.push('}');
    }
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
