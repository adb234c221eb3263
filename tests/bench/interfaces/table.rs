//! The results as a table, the worst ratio first.

use crate::meter::{AT_REST, COMPRESSED_METRICS, Figures, MEMORY, PAGE_SIZE};
use crate::shape::Shape;

/// The rows whose answer has all backends, or that read all of them. Any other row should cost the
/// same with each number of backends.
const GROWING: [&str; 17] = [
    "size of the page with traffic",
    "status with traffic",
    "status with traffic (clock)",
    "/",
    "/metrics",
    "/api/v1/status",
    "status",
    "status --json",
    "check",
    "doctor",
    "import",
    "prometheus-config",
    "reload",
    "upgrade",
    COMPRESSED_METRICS,
    MEMORY,
    PAGE_SIZE,
];

/// The figures of all contenders with one shape.
pub(crate) struct Results {
    pub(crate) shape: Shape,
    pub(crate) ours: Figures,
    pub(crate) theirs: Figures,
    pub(crate) previous: Figures,
}

pub(crate) fn render(all: &[Results]) -> String {
    let mut rows = Vec::new();
    for results in all {
        let Results { shape, ours, .. } = results;
        let smallest = all
            .iter()
            .filter(|other| {
                let backends = shape.backends;
                other.shape.backends < backends
                    && *shape
                        == Shape {
                            backends,
                            ..other.shape
                        }
            })
            .min_by_key(|other| other.shape.backends);
        for (row, &figure) in ours {
            let smallest = smallest.filter(|_| !GROWING.contains(&row.as_str()));
            let others = [
                results.theirs.get(row),
                results.previous.get(row),
                smallest.and_then(|smallest| smallest.ours.get(row)),
            ];
            let ratios = others.iter().flatten().map(|other| figure / *other);
            let cells = others.map(|other| {
                other.map_or_else(String::new, |other| {
                    format!("{:.2} ({})", figure / other, text(row, *other))
                })
            });
            let (own, cells) = (text(row, figure), cells.join(" | "));
            let line = format!("| {row} | {shape} | {own} | {cells} |\n");
            rows.push((ratios.fold(0.0, f64::max), line));
        }
    }
    rows.sort_by(|one, other| other.0.total_cmp(&one.0));
    let head = "| | backends, services, nodes | chinthe | to HAProxy | to the previous release | to the fewest backends |\n\
                |---|---|---|---|---|---|\n";
    head.to_owned() + &rows.into_iter().map(|(_, line)| line).collect::<String>()
}

fn text(row: &str, figure: f64) -> String {
    match row {
        AT_REST => format!("{figure:.2} % of a core"),
        MEMORY => format!("{figure:.0} MB"),
        _ if row.starts_with(PAGE_SIZE) => format!("{figure:.0} kB"),
        _ => format!("{figure:.1} ms"),
    }
}
