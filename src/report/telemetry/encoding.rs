//! The text of one scrape, in Prometheus' format 0.0.4 or in `OpenMetrics` 1.0.
//!
//! The `prometheus` crate writes the first format. This module adds what the second one needs: the
//! names of counters' families, the spelling of buckets' bounds, exemplars, and the last line.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::{iter, slice};

use prometheus::TextEncoder;
use prometheus::proto::{Bucket, LabelPair, MetricFamily, MetricType};

use super::exemplars::Exemplars;

/// The format in which metrics are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricsFormat {
    /// Prometheus' text format 0.0.4.
    Text,
    /// `OpenMetrics` 1.0.0, with exemplars.
    OpenMetrics,
}

/// Encodes the families of one scrape, and keeps their text.
pub(super) struct Encoder {
    format: MetricsFormat,
    exemplars: Exemplars,
    /// The pieces of each family's text, by the family's name.
    pieces: BTreeMap<String, Vec<String>>,
    buffer: String,
}

impl Encoder {
    /// The `exemplars` are shown only in the `OpenMetrics` format.
    pub(super) fn new(format: MetricsFormat, exemplars: &Exemplars) -> Self {
        Self {
            format,
            exemplars: match format {
                MetricsFormat::Text => Exemplars::default(),
                MetricsFormat::OpenMetrics => exemplars.clone(),
            },
            pieces: BTreeMap::new(),
            buffer: String::new(),
        }
    }

    /// Encodes a family's series. Further calls with the same name continue that family.
    pub(super) fn encode(&mut self, family: &MetricFamily) {
        if family.get_metric().is_empty() {
            return;
        }
        self.buffer.clear();
        TextEncoder
            .encode_utf8(slice::from_ref(family), &mut self.buffer)
            .expect("the family has a name and a series");
        let mut parts = self.buffer.splitn(3, '\n');
        let [help, kind, samples] = [(); 3].map(|()| parts.next().unwrap_or_default());

        let name = family.name();
        let head = || {
            let shown = match self.format {
                MetricsFormat::Text => name,
                // Only the series of a counter end with `_total`, not its family's name.
                MetricsFormat::OpenMetrics => name.trim_end_matches("_total"),
            };
            let [help, kind] = [help, kind].map(|line| line.replacen(name, shown, 1));
            vec![format!("{help}\n{kind}\n")]
        };
        let pieces = self.pieces.entry(name.to_owned()).or_insert_with(head);
        pieces.push(match family.get_field_type() {
            MetricType::HISTOGRAM => complete_buckets(family, samples, &self.exemplars),
            _ => samples.to_owned(),
        });
    }

    /// The pieces of the whole text, with the families in the order of their names.
    pub(super) fn finish(self) -> Vec<String> {
        let end = (self.format == MetricsFormat::OpenMetrics).then(|| "# EOF\n".to_owned());
        self.pieces.into_values().flatten().chain(end).collect()
    }
}

/// Adds the exemplars to the encoded `samples` of a histogram, and a decimal point to each bound.
/// `OpenMetrics` demands that point. The text format gets it too, because a series must have the
/// same labels in both.
fn complete_buckets(family: &MetricFamily, samples: &str, exemplars: &Exemplars) -> String {
    let mut text = String::with_capacity(samples.len());
    let mut lines = samples.lines();
    for metric in family.get_metric() {
        let labels = metric.get_label().iter().map(LabelPair::value);
        let exemplars = exemplars.of(iter::once(family.name()).chain(labels));
        let buckets = metric.get_histogram().get_bucket();
        let bounds = buckets.iter().map(Bucket::upper_bound);
        let mut below = f64::NEG_INFINITY;
        for (bound, line) in bounds.chain([f64::INFINITY]).zip(&mut lines) {
            // The bound is the last label, so it is between the line's last two quotes.
            let mut parts = line.rsplitn(3, '"');
            let [end, _, start] = [(); 3].map(|()| parts.next().unwrap_or_default());
            if bound.is_finite() {
                write!(text, "{start}\"{bound:?}\"{end}").expect("a String accepts all text");
            } else {
                text.push_str(line);
            }
            let latest = exemplars
                .iter()
                .find(|one| below < one.seconds && one.seconds <= bound);
            text.extend(latest.map(ToString::to_string));
            text.push('\n');
            below = bound;
        }
        let sum_and_count = lines.by_ref().take(2);
        text.extend(sum_and_count.flat_map(|line| [line, "\n"]));
    }
    text
}
