//! Metrics as text: Prometheus' format 0.0.4, or `OpenMetrics` 1.0 with exemplars.
//!
//! `families` writes the first one. `OpenMetrics` differs little: it is made from that text, line
//! by line. Both write a histogram's bounds with a decimal point, as `OpenMetrics` demands: `le` is
//! a label, and a series must have the same labels in both formats.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::trace_id::FailoverTrace;

/// The format in which metrics are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricsFormat {
    /// Prometheus' text format 0.0.4.
    Text,
    /// `OpenMetrics` 1.0.0, with exemplars.
    OpenMetrics,
}

/// How many exemplars of a histogram are kept. A scrape shows the latest one of each bucket.
const EXEMPLARS: usize = 16;

/// Observations of histograms that belong to a failover, with its trace. The `prometheus` crate has
/// none.
#[derive(Debug, Default)]
pub(super) struct Exemplars(Mutex<BTreeMap<String, VecDeque<Exemplar>>>);

#[derive(Debug, Clone, Copy)]
struct Exemplar {
    seconds: f64,
    trace: FailoverTrace,
    at: SystemTime,
}

impl Exemplars {
    /// Adds an exemplar that was observed just now. `labels` are all labels of the histogram, in
    /// its order.
    pub(super) fn add(
        &self,
        family: &str,
        labels: &[(&str, &str)],
        value: Duration,
        trace: FailoverTrace,
    ) {
        let labels: String = labels
            .iter()
            .map(|(name, value)| format!("{name}=\"{value}\","))
            .collect();
        let mut exemplars = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let latest = exemplars
            .entry(format!("{family}_bucket{{{labels}"))
            .or_default();
        latest.truncate(EXEMPLARS - 1);
        latest.push_front(Exemplar {
            seconds: value.as_secs_f64(),
            trace,
            at: SystemTime::now(),
        });
    }

    /// The latest exemplar above `below` and up to `bound`. `series` is the text in front of the
    /// label `le`.
    fn latest(&self, series: &str, below: f64, bound: f64) -> Option<Exemplar> {
        let exemplars = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        exemplars
            .get(series)?
            .iter()
            .find(|e| below < e.seconds && e.seconds <= bound)
            .copied()
    }
}

/// Joins the texts of the families.
pub(super) fn encode(families: &[String], format: MetricsFormat, exemplars: &Exemplars) -> String {
    let open_metrics = format == MetricsFormat::OpenMetrics;
    let mut text = String::with_capacity(families.iter().map(String::len).sum::<usize>() * 9 / 8);
    let mut below = f64::NEG_INFINITY;
    for line in families.iter().flat_map(|family| family.lines()) {
        if let Some((series, bound, count)) = split_bucket(line) {
            let point = if bound.contains(['.', 'I']) { "" } else { ".0" };
            write!(text, "{series}le=\"{bound}{point}\"{count}")
                .expect("a String accepts all text");
            let bound = bound.parse().unwrap_or(f64::INFINITY);
            if open_metrics && let Some(exemplar) = exemplars.latest(series, below, bound) {
                write_exemplar(&mut text, &exemplar);
            }
            // `+Inf` is the last bucket of a series, so the next line begins another one.
            below = if bound.is_finite() {
                bound
            } else {
                f64::NEG_INFINITY
            };
        } else if let (true, Some((name, rest))) = (open_metrics, split_comment(line)) {
            // A counter's family has no `_total` there, only its series have.
            text.push_str(name.trim_end_matches("_total"));
            text.push_str(rest);
        } else {
            text.push_str(line);
        }
        text.push('\n');
    }
    if open_metrics {
        text.push_str("# EOF\n");
    }
    text
}

/// The parts of a histogram's bucket `NAME_bucket{LABELS,le="BOUND"} COUNT`: up to `le`, the bound,
/// and the rest.
fn split_bucket(line: &str) -> Option<(&str, &str, &str)> {
    let start = line.find("{le=\"").or_else(|| line.find(",le=\""))? + 1;
    let (bound, rest) = line[start + 4..].split_once('"')?;
    Some((&line[..start], bound, rest))
}

/// Splits a `# HELP` or `# TYPE` line after the family's name.
fn split_comment(line: &str) -> Option<(&str, &str)> {
    let end = line.strip_prefix("# ")?.match_indices(' ').nth(1)?.0;
    Some(line.split_at("# ".len() + end))
}

fn write_exemplar(text: &mut String, exemplar: &Exemplar) {
    let Exemplar { seconds, trace, at } = exemplar;
    let at = at
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs_f64();
    write!(
        text,
        " # {{trace_id=\"{}\",span_id=\"{}\"}} {seconds} {at:.3}",
        trace.trace, trace.root
    )
    .expect("a String accepts all text");
}

#[cfg(test)]
mod tests {
    use super::super::families::Families;
    use super::*;
    use crate::status::Durations;

    fn encoded(format: MetricsFormat) -> String {
        const BOUNDS: &[Duration] = &[Duration::from_millis(100), Duration::from_secs(1)];
        let mut families = Families::new(&|_| true);
        families.add("a_total", &[("role", "q\"b\\s\nn,le=\"5\"")], 7, "One.");
        families.add("b", &[], 0, "Two.");
        let durations = Durations {
            bounds: BOUNDS,
            buckets: vec![1, 2, 1],
            sum: Duration::from_millis(61_300),
        };
        families.add_durations("c_seconds", &[("y", "z")], &durations, "Three.");
        let exemplars = Exemplars::default();
        for milliseconds in [750, 500] {
            let trace = FailoverTrace::of("myweb", "vi_1", 4);
            exemplars.add(
                "c_seconds",
                &[("y", "z")],
                Duration::from_millis(milliseconds),
                trace,
            );
        }
        encode(&families.into_texts(), format, &exemplars)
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
        let trace = FailoverTrace::of("myweb", "vi_1", 4);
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
