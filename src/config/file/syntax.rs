//! Syntax errors of the TOML parser, with hints.

use std::collections::BTreeMap;
use std::ops::Range;

use toml::de::Error;

use crate::errors::{Findings, Invisible, MistakeKind};

pub(super) const NEEDS_QUOTES: &str = "string values must be quoted";

#[derive(Default)]
pub(super) struct SyntaxErrors<'e> {
    /// The parser's first error at each offset.
    by_offset: BTreeMap<usize, &'e str>,
    /// The error for an unclosed bracket. After that bracket all further errors are misleading.
    unclosed: Option<&'e str>,
}

impl<'e> SyntaxErrors<'e> {
    pub(super) fn new(errors: &'e [Error]) -> Self {
        let start = |error: &Error| error.span().map_or(0, |span| span.start);
        let mut by_offset = BTreeMap::new();
        for error in errors {
            by_offset.entry(start(error)).or_insert(error.message());
        }
        let mut messages = errors.iter().map(Error::message);
        Self {
            by_offset,
            unclosed: messages.find(|message| is_unclosed(message)),
        }
    }

    /// Takes the errors of a value that is a bare word, such as `1h` or `no`. Returns whether it
    /// has any. The caller knows the option, and so has a better hint.
    pub(super) fn take_bare_word(&mut self, span: &Range<usize>, findings: &Findings<'_>) -> bool {
        let word = findings.text(span);
        let inside = self.by_offset.range(span.start..span.start + word.len());
        let offsets: Vec<usize> = inside.map(|(offset, _)| *offset).collect();
        let is_bare = !word.contains(['"', '\'']) && pasted_character(word).is_none();
        if offsets.is_empty() || !is_bare || self.unclosed.is_some() {
            return false;
        }
        for offset in offsets {
            self.by_offset.remove(&offset);
        }
        true
    }

    /// Records the errors. Only the first one of each line is useful; the others follow from it.
    pub(super) fn record(self, findings: &mut Findings<'_>) {
        if let (Some(message), Some(first)) = (self.unclosed, self.by_offset.keys().next()) {
            findings.lost_at(*first);
            return record_one(*first, message, findings);
        }
        let mut last_line = 0;
        for (offset, message) in self.by_offset {
            let line = findings.line(offset);
            if line != last_line {
                last_line = line;
                record_one(offset, message, findings);
            }
        }
    }
}

fn is_unclosed(message: &str) -> bool {
    message.starts_with("unclosed array,") || message.starts_with("unclosed inline table,")
}

fn record_one(offset: usize, message: &str, findings: &mut Findings<'_>) {
    // The parser names the type that the first letter suggests, such as a float for `no`.
    let is_bare_word = [NEEDS_QUOTES, "invalid float", "invalid boolean"]
        .iter()
        .any(|start| message.starts_with(start));
    let message = if is_bare_word { NEEDS_QUOTES } else { message };
    let hint =
        pasted_character(findings.code_around(offset)).unwrap_or_else(|| hint(message).to_owned());
    let span = offset..offset;
    findings.add(MistakeKind::Syntax, &span, message, Some(&hint));
}

/// The hint for a character that comes from a web page or a word processor.
fn pasted_character(text: &str) -> Option<String> {
    if text.contains(['“', '”', '„', '‘', '’', '«', '»']) {
        return Some("replace the typographic quotes with straight ones: \"…\"".into());
    }
    if text.starts_with("```") {
        return Some("delete this line, which is Markdown".into());
    }
    Invisible::find(text).map(Invisible::hint)
}

fn hint(message: &str) -> &'static str {
    let is = |start| message.starts_with(start);
    if is(NEEDS_QUOTES) {
        "put text in quotes; only numbers, `true` and `false` need none"
    } else if is("duplicate key") {
        "a table has each key once; start the next entry of a list with its own header, such as `[[vip]]`"
    } else if is("invalid basic string") || is("invalid literal string") || is("missing escaped") {
        "close the quotes on the same line; write a backslash as `\\\\`"
    } else if is_unclosed(message) {
        "close the bracket that was opened before this place"
    } else if is("missing comma") {
        "put a comma between the entries"
    } else {
        "write `key = value`, `[header]` or `[[header]]`"
    }
}
