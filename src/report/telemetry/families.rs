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
    list: Vec<Family>,
    positions: BTreeMap<String, usize>,
    /// The position of the family that got the latest series.
    latest: usize,
    /// See [`with_labels`](Self::with_labels). Each label ends with a comma.
    common_labels: String,
}

struct Family {
    name: String,
    /// `None` if the scrape doesn't include the family.
    text: Option<String>,
    /// The position of the family that got a series after this one. All backends add theirs in the
    /// same order, so this saves nearly each search.
    next: usize,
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
            list: Vec::new(),
            positions: BTreeMap::new(),
            latest: 0,
            common_labels: String::new(),
        }
    }

    /// The text of each family, in the order of their names.
    pub(super) fn into_texts(mut self) -> Vec<String> {
        let end = (self.format == MetricsFormat::OpenMetrics).then(|| "# EOF\n".to_owned());
        let positions = self.positions.into_values();
        let texts = positions.filter_map(|position| self.list[position].text.take());
        texts.chain(end).collect()
    }

    /// Puts `labels` before those of each series that `add` adds. These series get no exemplars.
    pub(super) fn with_labels(&mut self, labels: Labels<'_>, add: impl FnOnce(&mut Self)) {
        write_labels(&mut self.common_labels, labels);
        add(self);
        self.common_labels.clear();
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
        let position = self.find_family(name, kind, help);
        if let Some(text) = &mut self.list[position].text {
            write_sample(
                text,
                [name, ""],
                &self.common_labels,
                labels,
                value.as_f64(),
            );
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
        let position = self.find_family(name, "histogram", help);
        let Some(text) = &mut self.list[position].text else {
            return;
        };
        let mut common = self.common_labels.clone();
        write_labels(&mut common, labels);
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
                &common,
                &[("le", &le)],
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
            write_sample(text, [name, suffix], &common, &[], value);
            text.push('\n');
        }
    }

    /// The position of a family. A new one begins with its `HELP` and `TYPE` lines.
    fn find_family(&mut self, name: &str, kind: &str, help: &str) -> usize {
        if let Some(latest) = self.list.get(self.latest) {
            if latest.name == name {
                return self.latest;
            }
            if self.list[latest.next].name == name {
                self.latest = latest.next;
                return self.latest;
            }
        }
        let position = self.positions.get(name).copied().unwrap_or_else(|| {
            let family = match self.format {
                MetricsFormat::Text => name,
                // In `OpenMetrics` only the series of a counter end with `_total`, not its family's
                // name.
                MetricsFormat::OpenMetrics => name.trim_end_matches("_total"),
            };
            let head = || format!("# HELP {family} {help}\n# TYPE {family} {kind}\n");
            self.positions.insert(name.into(), self.list.len());
            self.list.push(Family {
                name: name.into(),
                text: (self.is_shown)(name).then(head),
                next: 0,
            });
            self.list.len() - 1
        });
        self.list[self.latest].next = position;
        self.latest = position;
        position
    }
}

/// Writes one sample without the newline. `name` is the family's name and a suffix such as
/// `_bucket`. The `common` labels are written already.
fn write_sample(text: &mut String, name: [&str; 2], common: &str, labels: Labels<'_>, value: f64) {
    text.extend(name);
    if !common.is_empty() || !labels.is_empty() {
        text.push('{');
        text.push_str(common);
        write_labels(text, labels);
        text.pop();
        text.push('}');
    }
    text.push(' ');
    // Most values are whole numbers, which take a fraction of the time.
    let whole = value as u64;
    if (whole as f64).to_bits() == value.to_bits() {
        text.push_str(itoa::Buffer::new().format(whole));
    } else {
        write!(text, "{value}").expect("a String accepts all text");
    }
}

/// Writes each label with a comma behind it.
fn write_labels(text: &mut String, labels: Labels<'_>) {
    for (name, value) in labels {
        text.extend([name, "=\""]);
        if value
            .bytes()
            .any(|byte| matches!(byte, b'\\' | b'"' | b'\n'))
        {
            let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
            text.push_str(&escaped.replace('\n', "\\n"));
        } else {
            text.push_str(value);
        }
        text.push_str("\",");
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
