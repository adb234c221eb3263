//! A log record as data: the log, the event stream and `chinthe events` show the same [`Record`] in
//! different formats.

use std::fmt::{self, Write as _};

use jiff::Timestamp;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

use super::event::{BLOCKS, BRIEF, EVENTS, EventDescription, LEFT_OUT, NODE};
use chinthe_config::printable;
use chinthe_core::NOT_SHOWN;

/// One record of the log.
#[derive(Debug, Clone, PartialEq)]
pub struct Record {
    /// When the record was written.
    pub at: Timestamp,
    /// The severity.
    pub level: Level,
    /// The event's name or the message.
    pub text: Text,
    /// Further fields, in the order in which they were written.
    pub fields: Map<String, Value>,
}

/// The main text of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Text {
    /// The name of an event of `event::VOCABULARY`.
    Event(String),
    /// A message that may change with every version.
    Message(String),
}

// Names of JSON fields that every record has.
const TIMESTAMP: &str = "timestamp";
const LEVEL: &str = "level";
const EVENT: &str = "event";
const MESSAGE: &str = "message";
// Names of JSON fields that every event in the timeline has.
const RUN: &str = "run";
const SEQUENCE: &str = "sequence";

impl Record {
    pub(super) fn new(event: &Event<'_>) -> Self {
        let mut visitor = FieldVisitor::default();
        event.record(&mut visitor);
        let text = if event.metadata().target() == EVENTS {
            Text::Event
        } else {
            Text::Message
        };
        Self {
            at: Timestamp::now(),
            level: *event.metadata().level(),
            text: text(visitor.message),
            fields: visitor.fields,
        }
    }

    /// The record as a JSON object: `timestamp`, `level`, `event` or `message`, and the fields.
    /// Timestamps are in UTC and have microseconds, so that they can be sorted as text.
    pub fn document(&self) -> Map<String, Value> {
        let (key, text) = match &self.text {
            Text::Event(name) => (EVENT, name),
            Text::Message(message) => (MESSAGE, message),
        };
        let mut document = Map::new();
        document.insert(TIMESTAMP.into(), format!("{:.6}", self.at).into());
        document.insert(LEVEL.into(), self.level.as_str().into());
        document.insert(key.into(), text.as_str().into());
        document.extend(self.fields.clone());
        document
    }

    /// The [`document`](Self::document) as one line of JSON.
    pub fn json(&self) -> String {
        Value::Object(self.document()).to_string()
    }

    /// The event's name, or the message.
    pub fn name(&self) -> &str {
        let (Text::Event(text) | Text::Message(text)) = &self.text;
        text
    }

    /// Adds the fields of an event in the timeline: its node, the number of the daemon's run, and
    /// its number within that run.
    pub fn set_origin(&mut self, node: &str, run: u64, sequence: u64) {
        self.fields.insert(NODE.into(), node.into());
        self.fields.insert(RUN.into(), run.into());
        self.fields.insert(SEQUENCE.into(), sequence.into());
    }

    /// The node of an event in the timeline. Empty if the record names none.
    pub fn node(&self) -> &str {
        let node = self.fields.get(NODE).and_then(Value::as_str);
        node.unwrap_or_default()
    }

    /// Whether the event is about a block, or about a storm of such events.
    pub fn is_about_block(&self) -> bool {
        let kind = self.fields.get("kind").filter(|_| self.name() == LEFT_OUT);
        let name = kind.and_then(Value::as_str).unwrap_or(self.name());
        name.starts_with(BLOCKS)
    }

    /// The service that the event is about.
    pub(crate) fn service(&self) -> Option<&str> {
        self.fields.get("service").and_then(Value::as_str)
    }

    /// Removes and returns the brief wording of the event's confidential field.
    pub(crate) fn take_brief(&mut self) -> Option<Value> {
        self.fields.shift_remove(BRIEF)
    }

    /// Leaves what a reader without a right gets: the brief wording of a confidential field, and neither
    /// the address of a client nor the reason of its block, which may repeat it.
    pub(crate) fn conceal(&mut self) {
        let brief = self.take_brief().unwrap_or_else(|| NOT_SHOWN.into());
        let Some(event) = EventDescription::of(self.name()) else {
            // The event is from a later version, which alone knows what is confidential in it.
            return self
                .fields
                .retain(|name, _| [NODE, RUN, SEQUENCE].contains(&&**name));
        };
        for (name, value) in &mut self.fields {
            if (event.is_confidential)(name) {
                value.clone_from(&brief);
            }
        }
        if self.name().starts_with(BLOCKS) {
            self.fields.insert("client".into(), "a client".into());
            self.fields.shift_remove("reason");
        } else if self.name().starts_with("service.")
            && let Some(source) = self.fields.get_mut("source")
        {
            *source = "one address".into();
        }
    }

    /// The run and the sequence number of an event in the timeline.
    pub fn position(&self) -> Option<(u64, u64)> {
        let number = |field| self.fields.get(field).and_then(Value::as_u64);
        number(RUN).zip(number(SEQUENCE))
    }

    /// Reads an event from the JSON object that a node has sent. `None` if it is not an event.
    pub fn read(mut document: Map<String, Value>) -> Option<Self> {
        let mut take = |key| match document.shift_remove(key) {
            Some(Value::String(text)) => Some(text),
            _ => None,
        };
        let at = take(TIMESTAMP)?.parse().ok()?;
        let level = take(LEVEL)?.parse().ok()?;
        let text = Text::Event(take(EVENT)?);
        Some(Self {
            at,
            level,
            text,
            fields: document,
        })
    }

    /// A record of the level `INFO`.
    pub fn message(text: impl Into<String>, fields: Map<String, Value>) -> Self {
        Self {
            at: Timestamp::now(),
            level: Level::INFO,
            text: Text::Message(text.into()),
            fields,
        }
    }

    /// The record as text without time and level: an event's sentence, then its name or the
    /// message, then `name=value` for each field. Strings are in quotes.
    pub(super) fn summary(&self) -> String {
        let sentence = self.sentence().map(|sentence| sentence + " ");
        let mut summary = sentence.unwrap_or_default() + self.name();
        for (name, value) in &self.fields {
            write!(summary, " {name}={value}").expect("a String accepts all text");
        }
        printable(&summary)
    }

    /// The event's sentence. `None` for a message, and for an event of another version.
    fn sentence(&self) -> Option<String> {
        let Text::Event(name) = &self.text else {
            return None;
        };
        let event = EventDescription::of(name)?;
        Some(event.sentence(&self.fields).replace('`', ""))
    }

    /// The record as one line of the log, with all fields.
    pub fn line(&self, colour: bool) -> String {
        self.with_time_and_level(&self.summary(), colour)
    }

    pub(super) fn with_time_and_level(&self, summary: &str, colour: bool) -> String {
        let level = self.level;
        if !colour {
            return format!("{:.6} {level:>5} {summary}", self.at);
        }
        // Colours of ANSI terminals: red, yellow, green, blue, magenta.
        let code = match level {
            Level::ERROR => "31",
            Level::WARN => "33",
            Level::INFO => "32",
            Level::DEBUG => "34",
            Level::TRACE => "35",
        };
        format!(
            "\x1b[2m{:.6}\x1b[0m \x1b[{code}m{level:>5}\x1b[0m {summary}",
            self.at
        )
    }
}

/// Collects the message and the fields of a `tracing` event.
#[derive(Default)]
struct FieldVisitor {
    message: String,
    fields: Map<String, Value>,
}

impl FieldVisitor {
    fn insert(&mut self, field: &Field, value: impl Into<Value>) {
        self.fields.insert(field.name().to_owned(), value.into());
    }
}

impl Visit for FieldVisitor {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.insert(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert(field, value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == MESSAGE {
            write!(self.message, "{value:?}").expect("a String accepts all text");
        } else {
            self.insert(field, format!("{value:?}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> Record {
        Record {
            at: "2026-11-22T17:38:12.5Z".parse().expect("a timestamp"),
            level: Level::INFO,
            text: Text::Event("member.joined".into()),
            fields: Map::from_iter([
                ("member".to_owned(), "ha\u{1b}2\n\u{9b}\"".into()),
                ("address".to_owned(), "192.0.2.2".into()),
                ("more".to_owned(), 3.into()),
                ("late_ms".to_owned(), 0.25.into()),
            ]),
        }
    }

    #[test]
    fn a_line_has_the_sentence_and_the_fields_and_no_control_characters() {
        assert_eq!(
            record().line(false),
            "2026-11-22T17:38:12.500000Z  INFO ha\\u001b2\\u000a\\u009b\" (192.0.2.2) has joined. \
             member.joined member=\"ha\\u001b2\\n\\u009b\\\"\" address=\"192.0.2.2\" more=3 late_ms=0.25"
        );
    }

    #[test]
    fn an_event_is_read_back_from_its_document() {
        assert_eq!(Record::read(record().document()), Some(record()));
        let document = serde_json::to_string(&record().document()).expect("JSON");
        assert!(document.starts_with(
            r#"{"timestamp":"2026-11-22T17:38:12.500000Z","level":"INFO","event":"member.joined","member":"#
        ));
    }

    #[test]
    fn a_document_without_a_valid_event_is_ignored() {
        for document in [
            "{}",
            r#"{"timestamp":"now","level":"INFO","event":"a"}"#,
            r#"{"timestamp":"2026-11-22T17:38:12Z","level":"LOUD","event":"a"}"#,
            r#"{"timestamp":"2026-11-22T17:38:12Z","level":"INFO","event":5}"#,
        ] {
            assert_eq!(
                Record::read(serde_json::from_str(document).expect("JSON")),
                None,
                "{document}"
            );
        }
    }
}
