//! Charts of the longest time without an answer, and of the cost, for the READMEs.

use std::fmt::Write as _;

use crate::growth::Sample;
use crate::record::{Report, Summary};

/// The charted faults with their titles.
const FAULTS: [(&str, &str); 6] = [
    ("sigterm", "the daemon stops"),
    ("kill", "the daemon is killed"),
    ("power-off", "power off"),
    ("cable", "cable pulled"),
    ("no-backends", "only the holder loses its backends"),
    ("kill-both", "daemon and guard are killed"),
];

/// The charted contenders with their titles and colours.
const CONTENDERS: [(&str, &str, &str); 3] = [
    (
        "tutorial",
        "keepalived + haproxy, tutorial, interval 2 s",
        "#c3cad2",
    ),
    ("expert", "the same, tuned, interval 100 ms", "#7b8794"),
    ("none-2", "chinthe, interval 100 ms", "#b3261e"),
];

const WIDTH: f64 = 820.0;
const LEFT: f64 = 230.0;
const TOP: f64 = 56.0;
const BAR: f64 = 13.0;
const GAP: f64 = 12.0;
/// The chart's range in milliseconds. The scale is logarithmic.
const RANGE: (f64, f64) = (1.0, 10_000.0);

/// The sizes in the chart of the fault `scale`, each with its contenders in the order of
/// [`SCALE_LEGEND`].
const SIZES: [(&str, [&str; 4]); 4] = [
    (
        "2 nodes; 3 with a majority",
        ["expert", "none-2", "majority-3-250ms", "majority-3"],
    ),
    (
        "8 nodes",
        ["expert-8", "none-8", "majority-8-250ms", "majority-8"],
    ),
    (
        "16 nodes",
        ["expert-16", "none-16", "majority-16-250ms", "majority-16"],
    ),
    (
        "32 nodes",
        ["expert-32", "none-32", "majority-32-250ms", "majority-32"],
    ),
];
const SCALE_LEGEND: [(&str, &str); 4] = [
    ("keepalived", "#7b8794"),
    ("chinthe", "#b3261e"),
    ("majority, hang_timeout 250 ms", "#d9776f"),
    ("majority, hang_timeout 2 s", "#efc1bd"),
];

/// A title with a bar for each entry of the legend that has a result.
type Group<'a> = (&'a str, Vec<Option<&'a Summary>>);

/// An SVG document with the medians of the usual faults.
pub(crate) fn faults(report: &Report) -> String {
    let groups = FAULTS.map(|(fault, title)| {
        (
            title,
            CONTENDERS
                .iter()
                .map(|(contender, ..)| row(report, fault, contender))
                .collect(),
        )
    });
    let legend = CONTENDERS.map(|(_, title, colour)| (title, colour));
    let note = |row: &Summary| {
        if row.two_answerers_s.median > 1.0 {
            ", and two holders".into()
        } else {
            String::new()
        }
    };
    draw(
        "The longest time without an answer for clients",
        &groups,
        &legend,
        note,
    )
}

/// An SVG document with the medians of a power-off, by the number of nodes.
pub(crate) fn scale(report: &Report) -> String {
    let groups = SIZES.map(|(title, contenders)| {
        (
            title,
            contenders
                .iter()
                .map(|contender| row(report, "scale", contender))
                .collect(),
        )
    });
    let note = |row: &Summary| format!(", {:.0} broadcasts", row.broadcasts.median);
    draw(
        "Time without an answer after a power-off, interval 100 ms",
        &groups,
        &SCALE_LEGEND,
        note,
    )
}

/// An SVG document with CPU time and memory by the size of the configuration. Each row has
/// keepalived + haproxy, then chinthe. A contender without a result has no bar.
pub(crate) fn growth(rows: &[(String, [Option<Sample>; 2])]) -> String {
    let colours = [SCALE_LEGEND[0].1, SCALE_LEGEND[1].1];
    let mut body = String::new();
    for (left, heading, is_cpu) in [
        (LEFT - 50.0, "CPU, % of a core", true),
        (LEFT + 270.0, "memory, MB", false),
    ] {
        let figure = |sample: &Sample| if is_cpu { sample.cpu } else { sample.megabytes };
        let largest = rows
            .iter()
            .flat_map(|(_, both)| both)
            .flatten()
            .map(figure)
            .fold(0.0, f64::max);
        let _ = writeln!(
            body,
            r#"<text x="{left}" y="{}">{heading}</text>"#,
            TOP - 8.0
        );
        let mut y = TOP;
        for (title, both) in rows {
            if is_cpu {
                let _ = writeln!(body, r#"<text x="12" y="{}">{title}</text>"#, y + BAR + 4.0);
            }
            for (sample, colour) in both.iter().zip(colours) {
                let Some(value) = sample.as_ref().map(figure) else {
                    y += BAR;
                    continue;
                };
                let width = value / largest * 270.0;
                let _ = writeln!(
                    body,
                    r##"<rect x="{left}" y="{y}" width="{width:.1}" height="{}" fill="{colour}"/>
<text x="{:.1}" y="{}" font-size="10" fill="#555">{value:.1}</text>"##,
                    BAR - 2.0,
                    left + width + 4.0,
                    y + BAR - 3.5,
                );
                y += BAR;
            }
            y += GAP;
        }
    }
    let height = TOP + rows.len() as f64 * (2.0 * BAR + GAP);
    let [grey, red] = colours;
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="12">
<rect width="100%" height="100%" fill="#fff"/>
<text x="12" y="18" font-weight="bold">The holder without clients: <tspan fill="{grey}">keepalived + haproxy</tspan> and <tspan fill="{red}">chinthe</tspan></text>
{body}</svg>
"##
    )
}

/// The first row of a fault and contender is about the fault, the second one about its end.
fn row<'a>(report: &'a Report, fault: &str, contender: &str) -> Option<&'a Summary> {
    report
        .rows
        .iter()
        .find(|row| row.fault == fault && row.contender == contender)
}

/// `entries` are the titles and colours of the legend. `note` is what follows the time beside a
/// bar.
fn draw(
    heading: &str,
    groups: &[Group<'_>],
    entries: &[(&str, &str)],
    note: impl Fn(&Summary) -> String,
) -> String {
    let mut body = String::new();
    let mut y = TOP;
    for (title, rows) in groups {
        let bars: Vec<(&Summary, &str)> = rows
            .iter()
            .zip(entries)
            .filter_map(|(row, (_, colour))| Some(((*row)?, *colour)))
            .collect();
        if bars.is_empty() {
            continue;
        }
        let middle = y + bars.len() as f64 * BAR / 2.0 + 4.0;
        let _ = writeln!(
            body,
            r#"<text x="{:.0}" y="{middle:.0}" text-anchor="end">{title}</text>"#,
            LEFT - 10.0
        );
        for (row, colour) in bars {
            let end = x(row.gap_ms.median);
            let note = note(row);
            let _ = writeln!(
                body,
                r#"<rect x="{LEFT}" y="{y:.0}" width="{:.1}" height="{:.0}" fill="{colour}"/>
<text x="{:.1}" y="{:.0}" class="figure">{}{note}</text>"#,
                end - LEFT,
                BAR - 2.0,
                end + 4.0,
                y + BAR - 3.5,
                duration(row.gap_ms.median),
            );
            y += BAR;
        }
        y += GAP;
    }
    let mut legend = String::new();
    let mut left = 12.0;
    for (title, colour) in entries {
        let _ = writeln!(
            legend,
            r#"<rect x="{left:.0}" y="30" width="10" height="10" fill="{colour}"/>"#
        );
        let _ = writeln!(
            legend,
            r#"<text x="{:.0}" y="39">{title}</text>"#,
            left + 15.0
        );
        left += 40.0 + title.len() as f64 * 6.6;
    }
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y:.0}" font-family="sans-serif" font-size="12">
<style>.figure {{ font-size: 10px; fill: #555 }}</style>
<rect width="100%" height="100%" fill="#fff"/>
<text x="12" y="18" font-weight="bold">{heading} (median, logarithmic scale)</text>
{legend}{body}</svg>
"##
    )
}

/// The position of a duration in milliseconds.
fn x(milliseconds: f64) -> f64 {
    let (least, most) = RANGE;
    let share = (milliseconds.clamp(least, most) / least).ln() / (most / least).ln();
    LEFT + share * (WIDTH - LEFT - 130.0)
}

fn duration(milliseconds: f64) -> String {
    if milliseconds < 1000.0 {
        format!("{milliseconds:.0} ms")
    } else {
        format!("{:.1} s", milliseconds / 1000.0)
    }
}
