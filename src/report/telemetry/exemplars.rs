//! Exemplars, which link an observation in a histogram to the trace of its failover.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;

use super::trace_id::FailoverTrace;

/// How many exemplars of a histogram are kept. A scrape shows the latest one of each bucket.
const EXEMPLARS: usize = 16;

/// The latest exemplars, the newest first, by the name of the histogram and its labels' values.
#[derive(Debug, Clone, Default)]
pub(super) struct Exemplars(BTreeMap<Vec<String>, VecDeque<Exemplar>>);

#[derive(Debug, Clone, Copy)]
pub(super) struct Exemplar {
    pub(super) seconds: f64,
    trace: FailoverTrace,
    at: Timestamp,
}

impl Exemplars {
    /// Adds an exemplar that was observed just now. `series` is the name of the histogram, followed by
    /// the values of all its labels.
    pub(super) fn add(&mut self, series: &[&str], value: Duration, trace: FailoverTrace) {
        let latest = self
            .0
            .entry(series.iter().map(ToString::to_string).collect())
            .or_default();
        latest.truncate(EXEMPLARS - 1);
        latest.push_front(Exemplar {
            seconds: value.as_secs_f64(),
            trace,
            at: Timestamp::now(),
        });
    }

    /// The exemplars of one series, the newest first.
    pub(super) fn of<'a>(&self, series: impl Iterator<Item = &'a str>) -> Vec<Exemplar> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let latest = self.0.get(&series.map(str::to_owned).collect::<Vec<_>>());
        latest.into_iter().flatten().copied().collect()
    }
}

/// Writes the exemplar as the end of a bucket's line in `OpenMetrics`.
impl fmt::Display for Exemplar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            seconds,
            trace: FailoverTrace { trace, root },
            at,
        } = self;
        let at = at.as_duration().as_secs_f64();
        write!(
            f,
            " # {{trace_id=\"{trace}\",span_id=\"{root}\"}} {seconds} {at:.3}"
        )
    }
}
