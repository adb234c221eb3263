//! The series that the driver counts in: counters, gauges and histograms, by their labels' values.
//!
//! The control loop and a scrape share them. A lock is held only to change or to copy numbers.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::families::{Families, Labels, Value};

/// The value of a counter.
pub(super) type Counter = u64;

/// The value of a gauge.
pub(super) type Gauge = f64;

/// The value of a histogram.
#[derive(Debug, Clone)]
pub struct Histogram {
    /// Each finite upper bound, with the number of observations up to and including it.
    buckets: Vec<(f64, u64)>,
    sum: f64,
    count: u64,
}

impl Histogram {
    /// An empty histogram with these finite upper `bounds`, in ascending order.
    pub(super) fn new(bounds: &[f64]) -> Self {
        Self {
            buckets: bounds.iter().map(|bound| (*bound, 0)).collect(),
            sum: 0.0,
            count: 0,
        }
    }
}

/// The value of a series, which a scrape can show.
pub(super) trait Sample {
    fn add_to(&self, families: &mut Families<'_>, name: &str, labels: Labels<'_>, help: &str);
}

impl<V: Value + Copy> Sample for V {
    fn add_to(&self, families: &mut Families<'_>, name: &str, labels: Labels<'_>, help: &str) {
        families.add(name, labels, *self, help);
    }
}

impl Sample for Histogram {
    fn add_to(&self, families: &mut Families<'_>, name: &str, labels: Labels<'_>, help: &str) {
        let buckets = self.buckets.iter().copied();
        families.add_histogram(name, labels, buckets, (self.sum, self.count), help);
    }
}

/// One series. Clones share its value.
#[derive(Debug, Clone)]
pub struct Series<V>(Arc<Mutex<V>>);

impl<V: Clone> Series<V> {
    /// The present value.
    pub fn get(&self) -> V {
        lock(&self.0).clone()
    }
}

impl Series<Counter> {
    /// Adds 1.
    pub fn inc(&self) {
        self.inc_by(1);
    }

    /// Adds `count`.
    pub fn inc_by(&self, count: u64) {
        let mut value = lock(&self.0);
        *value = value.wrapping_add(count);
    }
}

impl Series<Gauge> {
    /// Replaces the value.
    pub fn set(&self, value: f64) {
        *lock(&self.0) = value;
    }
}

impl Series<Histogram> {
    /// Counts one observation.
    pub fn observe(&self, value: f64) {
        let mut histogram = lock(&self.0);
        for (bound, count) in &mut histogram.buckets {
            *count += u64::from(value <= *bound);
        }
        histogram.sum += value;
        histogram.count += 1;
    }

    /// The number of observations.
    pub fn get_sample_count(&self) -> u64 {
        lock(&self.0).count
    }
}

/// The series of one metric with `LABELS` labels. A series is stored from its first use on. Clones
/// share their series.
#[derive(Debug, Clone)]
pub(super) struct SeriesSet<V, const LABELS: usize> {
    /// Sorted by the labels' values. Unlike a map, this can be searched with borrowed values, so
    /// that counting allocates nothing.
    sorted: Arc<Mutex<Vec<Labelled<Series<V>, LABELS>>>>,
    /// The value with which a series begins.
    pub(super) zero: V,
}

/// The values of a series' labels, with `T`.
type Labelled<T, const LABELS: usize> = ([String; LABELS], T);

impl<V: Clone, const LABELS: usize> SeriesSet<V, LABELS> {
    pub(super) fn new(zero: V) -> Self {
        Self {
            sorted: Arc::default(),
            zero,
        }
    }

    /// The series with these label values.
    pub(super) fn with(&self, values: [&str; LABELS]) -> Series<V> {
        let mut sorted = lock(&self.sorted);
        let index = sorted
            .binary_search_by(|(stored, _)| stored.iter().map(String::as_str).cmp(values))
            .unwrap_or_else(|index| {
                let series = Series(Arc::new(Mutex::new(self.zero.clone())));
                sorted.insert(index, (values.map(str::to_owned), series));
                index
            });
        sorted[index].1.clone()
    }

    /// The present value of each series.
    pub(super) fn values(&self) -> Vec<Labelled<V, LABELS>> {
        lock(&self.sorted)
            .iter()
            .map(|(labels, series)| (labels.clone(), series.get()))
            .collect()
    }

    /// Keeps only the series whose label values pass the test.
    pub(super) fn retain(&self, is_kept: impl Fn(&[String; LABELS]) -> bool) {
        lock(&self.sorted).retain(|(labels, _)| is_kept(labels));
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
