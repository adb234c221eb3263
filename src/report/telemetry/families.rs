//! The metric families of one scrape, in Prometheus' format 0.0.4 or in `OpenMetrics` 1.0.
//!
//! Each series is written as text at once. A large configuration has hundreds of thousands, and a
//! client library of Prometheus would store each of them with its labels.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::iter;
use std::time::Duration;

use jiff::Timestamp;

use super::exemplars::Exemplars;
use chinthe_proxy::Histogram;

/// The format in which metrics are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricsFormat {
    /// Prometheus' text format 0.0.4.
    Text,
    /// `OpenMetrics` 1.0.0, with exemplars.
    OpenMetrics,
}

/// Names and values of a series' labels.
pub(super) type Labels<'a> = &'a [(&'static str, &'a str)];

/// The series of one scrape.
pub(super) struct Families<'a> {
    format: MetricsFormat,
    /// Decides by a metric family's name whether the scrape includes it.
    is_shown: &'a dyn Fn(&str) -> bool,
    exemplars: Exemplars,
    /// The text of each family, by name.
    texts: BTreeMap<String, String>,
}

impl<'a> Families<'a> {
    /// Begins a scrape. The `exemplars` are shown only in the `OpenMetrics` format.
    pub(super) fn new(
        format: MetricsFormat,
        is_shown: &'a dyn Fn(&str) -> bool,
        exemplars: &Exemplars,
    ) -> Self {
        let exemplars = match format {
            MetricsFormat::Text => Exemplars::default(),
            MetricsFormat::OpenMetrics => exemplars.clone(),
        };
        Self {
            format,
            is_shown,
            exemplars,
            texts: BTreeMap::new(),
        }
    }

    /// All families, in the order of their names.
    pub(super) fn into_text(self) -> String {
        let end = (self.format == MetricsFormat::OpenMetrics).then(|| "# EOF\n".to_owned());
        self.texts
            .into_values()
            .chain(end)
            .collect::<Vec<_>>()
            .concat()
    }

    /// Adds a series to a counter if the name ends with `_total`, else to a gauge.
    pub(super) fn add(
        &mut self,
        name: &str,
        labels: Labels<'_>,
        value: impl Value + Copy,
        help: &str,
    ) {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        if let Some(text) = self.family(name, kind, help) {
            write_sample(text, [name, ""], labels, value.as_f64());
            text.push('\n');
        }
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
        histogram: &Histogram,
        help: &str,
    ) {
        let cumulative = |(index, bound): (usize, &Duration)| {
            (
                bound.as_secs_f64(),
                histogram.buckets.iter().take(index + 1).sum(),
            )
        };
        let total = (histogram.sum.as_secs_f64(), histogram.count());
        self.add_histogram(
            name,
            labels,
            bounds.iter().enumerate().map(cumulative),
            total,
            help,
        );
    }

    /// Writes one series of a histogram. `buckets` are the finite bounds, each with the cumulative
    /// count.
    pub(super) fn add_histogram(
        &mut self,
        name: &str,
        labels: Labels<'_>,
        buckets: impl Iterator<Item = (f64, u64)>,
        (sum, count): (f64, u64),
        help: &str,
    ) {
        let exemplars = self
            .exemplars
            .of(iter::once(name).chain(labels.iter().map(|(_, value)| *value)));
        let Some(text) = self.family(name, "histogram", help) else {
            return;
        };
        let mut below = f64::NEG_INFINITY;
        for (bound, count) in buckets.chain([(f64::INFINITY, count)]) {
            // Write the bound with a decimal point, as `OpenMetrics` demands. The text format gets
            // it too, because a series must have the same labels in both.
            let le = if bound.is_finite() {
                format!("{bound:?}")
            } else {
                "+Inf".to_owned()
            };
            write_sample(
                text,
                [name, "_bucket"],
                &[labels, &[("le", &le)]].concat(),
                count.as_f64(),
            );
            let latest = exemplars
                .iter()
                .find(|one| below < one.seconds && one.seconds <= bound);
            text.extend(latest.map(ToString::to_string));
            text.push('\n');
            below = bound;
        }
        for (suffix, value) in [("_sum", sum), ("_count", count.as_f64())] {
            write_sample(text, [name, suffix], labels, value);
            text.push('\n');
        }
    }

    /// The text of a metric family so far, which begins with its `HELP` and `TYPE` lines. `None` if
    /// the family isn't shown.
    fn family(&mut self, name: &str, kind: &str, help: &str) -> Option<&mut String> {
        if (self.is_shown)(name) && !self.texts.contains_key(name) {
            let family = match self.format {
                MetricsFormat::Text => name,
                // In `OpenMetrics` only the series of a counter end with `_total`, not its family's
                // name.
                MetricsFormat::OpenMetrics => name.trim_end_matches("_total"),
            };
            self.texts.insert(
                name.into(),
                format!("# HELP {family} {help}\n# TYPE {family} {kind}\n"),
            );
        }
        self.texts.get_mut(name)
    }
}

/// Writes one sample without the newline. `name` is the family's name and a suffix such as
/// `_bucket`.
fn write_sample(text: &mut String, name: [&str; 2], labels: Labels<'_>, value: f64) {
    text.extend(name);
    for (index, (name, value)) in labels.iter().enumerate() {
        text.extend([if index == 0 { "{" } else { "," }, name, "=\""]);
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
    let end = if labels.is_empty() { "" } else { "}" };
    write!(text, "{end} {value}").expect("a String accepts all text");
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
    use crate::telemetry::FailoverTrace;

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
        let mut families = Families::new(format, &|_| true, &exemplars);
        families.add("a_total", &[("role", "q\"b\\s\nn,le=\"5\"")], 7, "One.");
        families.add("b", &[], 0, "Two.");
        let durations = Histogram {
            buckets: vec![1, 2, 1],
            sum: Duration::from_millis(61_300),
        };
        families.add_durations("c_seconds", &[("y", "z")], BOUNDS, &durations, "Three.");
        families.into_text()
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
