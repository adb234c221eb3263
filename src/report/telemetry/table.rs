//! The series that each backend has, as a table: a row for each backend, a column for each series.
//!
//! A large configuration has hundreds of thousands of these series, and the `prometheus` crate
//! stores each one with its own labels. So a column is encoded as soon as it is added, and the next
//! one uses the rows' labels again. The rows pass all columns in batches that fit into the processor's cache.

use prometheus::proto::{LabelPair, Metric, MetricFamily};

use super::families::{Families, Labels, Sample, Value, empty_family, label_pair};

/// The number of labels that name a row: its service and its backend.
const KEYS: usize = 2;

const BATCH: usize = 64;

/// Adds series to a scrape, for a batch of rows of the type `Row` at once.
pub(super) struct Table<'a, 'f, Row> {
    families: &'a mut Families<'f>,
    rows: Vec<([LabelPair; KEYS], Row)>,
    /// The series of each column, which the next batch uses again.
    columns: Vec<MetricFamily>,
    next_column: usize,
}

impl<'a, 'f, Row> Table<'a, 'f, Row> {
    /// Each row comes with the values of the labels that are called `keys`. `add_columns` has to add the
    /// same columns for each batch.
    pub(super) fn fill<'v>(
        families: &'a mut Families<'f>,
        keys: [&str; KEYS],
        rows: impl Iterator<Item = ([&'v str; KEYS], Row)>,
        add_columns: impl Fn(&mut Self),
    ) {
        let pairs =
            |values: [&str; KEYS]| std::array::from_fn(|key| label_pair((keys[key], values[key])));
        let mut rows = rows.map(|(values, row)| (pairs(values), row)).peekable();
        let mut table = Self {
            families,
            rows: Vec::new(),
            columns: Vec::new(),
            next_column: 0,
        };
        while rows.peek().is_some() {
            table.rows = rows.by_ref().take(BATCH).collect();
            table.next_column = 0;
            add_columns(&mut table);
        }
    }

    /// Like [`Families::add`], for each row. The `labels` follow those of the row.
    pub(super) fn add<V: Value>(
        &mut self,
        name: &str,
        labels: Labels<'_>,
        value: impl Fn(&Row) -> V,
        help: &str,
    ) {
        self.add_some(name, labels, &|row| Some(value(row).as_f64()), help);
    }

    /// Adds a series for each row that has a `sample`.
    pub(super) fn add_some<S: Sample>(
        &mut self,
        name: &str,
        labels: Labels<'_>,
        sample: &dyn Fn(&Row) -> Option<S>,
        help: &str,
    ) {
        if !(self.families.is_shown)(name) {
            return;
        }
        let kind = S::kind(name);
        if self.next_column == self.columns.len() {
            self.columns.push(empty_family(name, kind, help));
        }
        let column = &mut self.columns[self.next_column];
        self.next_column += 1;
        let (mut keys, samples): (Vec<_>, Vec<_>) = (self.rows.iter_mut())
            .filter_map(|(keys, row)| Some((keys, sample(row)?)))
            .unzip();
        column.mut_metric().resize_with(samples.len(), || {
            let pairs = [("", ""); KEYS].into_iter().chain(labels.iter().copied());
            Metric::from_label(pairs.map(label_pair).collect())
        });
        for (metric, sample) in column.mut_metric().iter_mut().zip(samples) {
            sample.store(kind, metric);
        }
        swap_keys(column.mut_metric(), &mut keys);
        self.families.encoder.encode(column);
        swap_keys(column.mut_metric(), &mut keys);
    }
}

/// Lends the rows' labels to the `metrics`, or returns them. Neither allocates.
fn swap_keys(metrics: &mut [Metric], keys: &mut [&mut [LabelPair; KEYS]]) {
    for (metric, keys) in metrics.iter_mut().zip(keys) {
        metric.mut_label()[..KEYS].swap_with_slice(keys.as_mut_slice());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::encoding::{Encoder, MetricsFormat};
    use crate::telemetry::exemplars::Exemplars;

    #[test]
    fn each_row_has_its_own_labels_and_value_in_every_column_and_batch() {
        let names: Vec<_> = (0..2 * BATCH + 7).map(|row| format!("b{row}")).collect();
        let rows = names.iter().enumerate();
        let encoder = Encoder::new(MetricsFormat::Text, &Exemplars::default());
        let mut families = Families::new(encoder, &|_| true);
        let rows = rows.map(|(row, name)| (["s", name.as_str()], row));
        // The first batch has no such row, and the others have different numbers of them.
        let is_rare = |row: &usize| *row > BATCH && row.is_multiple_of(3);
        Table::fill(&mut families, ["x", "y"], rows, |table| {
            table.add_some("b", &[], &|row| is_rare(row).then_some(0.5), "Rare.");
            table.add_some("c", &[], &|_| None::<f64>, "Never.");
            for (z, factor) in [("one", 1_usize), ("two", 2)] {
                table.add("a_total", &[("z", z)], |row| row * factor, "All.");
            }
        });

        let numbers: Vec<_> = (0..names.len()).collect();
        let lines = |rows: &[usize], z: &str, factor: usize| -> String {
            let line = |row| {
                format!(
                    "a_total{{x=\"s\",y=\"b{row}\",z=\"{z}\"}} {}\n",
                    row * factor
                )
            };
            rows.iter().map(line).collect()
        };
        let all: String = (numbers.chunks(BATCH))
            .map(|rows| lines(rows, "one", 1) + &lines(rows, "two", 2))
            .collect();
        let rare: String = (0..names.len())
            .filter(is_rare)
            .map(|row| format!("b{{x=\"s\",y=\"b{row}\"}} 0.5\n"))
            .collect();
        assert_eq!(
            families.into_texts().concat(),
            format!(
                "# HELP a_total All.\n# TYPE a_total counter\n{all}# HELP b Rare.\n# TYPE b gauge\n{rare}"
            )
        );
    }
}
