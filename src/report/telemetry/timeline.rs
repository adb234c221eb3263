//! The events of all nodes as lines for people, for `chinthe events` and the status page.
//!
//! An event that several nodes report alike is one line, at the time of the first report.

use std::collections::{BTreeMap, BTreeSet};

use jiff::SignedDuration;
use serde_json::{Map, Value};

use super::event::{EventDescription, NODE, NODES};
use super::record::Record;

/// The longest time between the first and the last report in one line. Each node checks a backend on
/// its own schedule.
const LONGEST_DELAY: SignedDuration = SignedDuration::from_secs(15);
/// A line with more nodes than this has their number instead of their names.
const MAX_NAMES: usize = 6;
/// The fields that tell what an event is about.
const SUBJECT_FIELDS: [&str; 8] = [
    "client", "service", "backend", "check", "member", "vip", "kind", "target",
];

/// One event, or equal events of several nodes.
#[derive(Debug, Clone, PartialEq)]
pub struct Line {
    /// The earliest of the events.
    pub record: Record,
    nodes: BTreeSet<String>,
    has_all_nodes: bool,
}

/// Merges `records`, which are in the order of time, into lines. `cluster` has the names of all
/// nodes; it is empty if they are unknown.
pub fn lines(records: impl IntoIterator<Item = Record>, cluster: &[String]) -> Vec<Line> {
    let mut lines: Vec<Line> = Vec::new();
    // The index of the latest line about each subject. An earlier line can't take a report, because
    // the state of the subject has changed since.
    let mut latest: BTreeMap<String, usize> = BTreeMap::new();
    let mut last_action = 0;
    for record in records {
        let subject = subject(&record);
        let node = record.node().to_owned();
        // A report after an action may be its effect, and one before it may be its cause. So they
        // stay apart. But a takeover overtakes the reports about the same member or move.
        let spans_actions = record.name().starts_with("member.") || record.name() == "vip.moved";
        let open = latest
            .get(&subject)
            .filter(|index| spans_actions || **index >= last_action);
        if let Some(line) = open.map(|index| &mut lines[*index])
            && line.is_repeated_by(&record)
        {
            line.nodes.insert(node);
            line.has_all_nodes =
                !cluster.is_empty() && cluster.iter().all(|node| line.nodes.contains(node));
            continue;
        }
        if is_action(&record) {
            last_action = lines.len();
        }
        latest.insert(subject, lines.len());
        lines.push(Line {
            record,
            nodes: BTreeSet::from([node]),
            has_all_nodes: false,
        });
    }
    lines
}

/// Whether an event changes the roles in the cluster.
fn is_action(record: &Record) -> bool {
    matches!(
        record.name(),
        "node.started" | "node.upgraded" | "override.set" | "vip.released" | "vip.acquired"
    )
}

/// A key that is equal for the events about one state of one thing, such as a backend's health.
fn subject(record: &Record) -> String {
    let state = match record.name() {
        "backend.up" | "backend.down" | "backend.unknown" => "health",
        "check.up" | "check.down" => "check",
        "config.reloaded" | "config.reload_failed" => "config",
        name if name.starts_with("member.") => "member",
        name => name,
    };
    let values = SUBJECT_FIELDS.map(|field| record.fields.get(field).and_then(Value::as_str));
    format!("{state} {values:?}")
}

impl Line {
    /// Whether `record` is the same event on a further node.
    fn is_repeated_by(&self, record: &Record) -> bool {
        let first = &self.record;
        let Some(event) = EventDescription::of(record.name()) else {
            return false;
        };
        first.name() == record.name()
            && !self.nodes.contains(record.node())
            && record.at.duration_since(first.at) <= LONGEST_DELAY
            && event.sentence(&first.fields) == event.sentence(&record.fields)
    }

    /// The nodes that have reported the event: their names, `all nodes`, or `7 nodes`.
    pub fn nodes(&self) -> String {
        if self.has_all_nodes {
            "all nodes".to_owned()
        } else if self.nodes.len() > MAX_NAMES {
            format!("{} nodes", self.nodes.len())
        } else {
            self.nodes
                .iter()
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(", ")
        }
    }

    /// The event as a sentence, with names in backquotes. An event of a newer version has its
    /// fields instead.
    pub fn sentence(&self) -> String {
        let mut fields: Map<String, Value> = self.record.fields.clone();
        let Some(event) = EventDescription::of(self.record.name()) else {
            fields.shift_remove(NODE);
            return Value::Object(fields).to_string();
        };
        fields.insert(NODES.to_owned(), self.nodes().into());
        event.sentence(&fields)
    }

    /// The line in `chinthe events`: time, level, nodes, the event's name and its sentence.
    pub fn text(&self, colour: bool) -> String {
        let nodes = self.nodes();
        let name = self.record.name();
        let sentence = self.sentence().replace('`', "");
        let text = chinthe_config::printable(&format!("{nodes:9} {name:17} {sentence}"));
        self.record.with_time_and_level(&text, colour)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The lines, without time and level, for events of the form (second, node, name).
    fn texts(events: &[(i64, &str, &str)]) -> Vec<String> {
        let records = events.iter().map(|(second, node, name)| {
            let document = json!({
                "timestamp": jiff::Timestamp::from_second(*second).expect("a time").to_string(),
                "level": "INFO", "event": name, "node": node,
                "service": "web", "backend": "web2", "member": "ha1", "vip": "vi_1", "cause": "vacant",
            });
            Record::read(serde_json::from_value(document).expect("an object")).expect("an event")
        });
        let cluster = ["ha1", "ha2", "ha3"].map(str::to_owned);
        let words = |line: &Line| {
            let text = line.text(false);
            text.split_whitespace()
                .skip(2)
                .collect::<Vec<_>>()
                .join(" ")
        };
        lines(records, &cluster).iter().map(words).collect()
    }

    #[test]
    fn what_several_nodes_report_alike_is_one_line() {
        let down = "backend.down";
        assert_eq!(
            texts(&[(0, "ha2", down), (1, "ha3", down), (2, "ha1", down)]),
            ["all nodes backend.down web/web2 is down on all nodes."]
        );
        assert_eq!(
            texts(&[(0, "ha2", down), (1, "ha1", down), (60, "ha3", down)]),
            [
                "ha1, ha2 backend.down web/web2 is down on ha1, ha2.",
                "ha3 backend.down web/web2 is down on ha3."
            ]
        );
    }

    #[test]
    fn a_report_is_not_moved_before_a_change_of_its_subject_or_before_a_takeover() {
        for between in ["backend.up", "vip.acquired"] {
            let down = "backend.down";
            let lines = texts(&[(0, "ha1", down), (1, "ha2", between), (2, "ha2", down)]);
            assert_eq!(lines.len(), 3, "{lines:?}");
        }
    }

    #[test]
    fn a_reload_is_not_moved_before_a_failed_one_or_before_an_upgrade() {
        for between in ["config.reload_failed", "node.upgraded"] {
            let reloaded = "config.reloaded";
            let lines = texts(&[
                (0, "ha2", reloaded),
                (1, "ha1", between),
                (2, "ha1", reloaded),
            ]);
            assert_eq!(lines.len(), 3, "{lines:?}");
        }
    }

    #[test]
    fn the_reports_of_a_dead_member_are_one_line_despite_its_takeover() {
        let dead = "member.dead";
        assert_eq!(
            texts(&[
                (0, "ha2", dead),
                (1, "ha2", "vip.acquired"),
                (2, "ha3", dead)
            ]),
            [
                "ha2, ha3 member.dead ha1 is unreachable.",
                "ha2 vip.acquired ha2 holds vi_1 (cause: vacant)."
            ]
        );
    }

    #[test]
    fn an_unknown_event_has_its_fields_and_no_control_characters() {
        let lines = texts(&[(0, "ha\u{1b}1", "moon\u{9b}full")]);
        assert!(
            lines[0].starts_with(r#"ha\u001b1 moon\u009bfull {"service":"web","#),
            "{lines:?}"
        );
    }
}
