//! Syntax errors of the TOML parser, with hints.

use std::ops::Range;

use toml::de::Error;

use crate::errors::{Findings, MistakeKind};

/// Records the parser's errors. Only the first one of each line is useful; the others follow from
/// it.
pub(super) fn note(errors: &[Error], findings: &mut Findings<'_>) {
    let mut errors: Vec<(Range<usize>, &str)> = errors
        .iter()
        .map(|e| (e.span().unwrap_or(0..0), e.message()))
        .collect();
    errors.sort_by_key(|(span, _)| span.start);
    // After an unclosed bracket all further errors are misleading.
    let unclosed = |message: &str| {
        message.starts_with("unclosed array,") || message.starts_with("unclosed inline table,")
    };
    if let Some((_, message)) = errors.iter().find(|(_, message)| unclosed(message)) {
        let first = errors[0].0.clone();
        findings.lost_at(first.start);
        findings.add(
            MistakeKind::Syntax,
            &first,
            (*message).to_owned(),
            Some("close the bracket that was opened before this place".into()),
        );
        return;
    }
    let mut last_line = 0;
    for (span, message) in errors {
        let line = findings.line(span.start);
        if line != last_line {
            last_line = line;
            let hint = hint(findings.line_text(span.start), message);
            // The hint says more about unquoted text than this part of the message.
            let message = message.trim_end_matches(", expected literal string");
            findings.add(MistakeKind::Syntax, &span, message.to_owned(), hint);
        }
    }
}

fn hint(line: &str, message: &str) -> Option<String> {
    if line.contains(['“', '”', '„', '‘', '’']) {
        return Some("replace the typographic quotes with straight ones: \"…\"".into());
    }
    if message.starts_with("string values must be quoted") {
        let (key, value) = line.split_once('=')?;
        let value: String = value
            .trim()
            .chars()
            .take(60)
            .filter(|c| !matches!(c, '"' | '\''))
            .collect();
        return Some(format!("put it in quotes: `{} = \"{value}\"`", key.trim()));
    }
    if message.starts_with("duplicate key") {
        return Some(
            "a table has each key once; start the next entry of a list with its own header, such as `[[vip]]`".into(),
        );
    }
    if message.starts_with("invalid basic string") || message.starts_with("invalid literal string")
    {
        return Some("close the quotes on the same line; write a backslash as `\\\\`".into());
    }
    if message.starts_with("key with no value") || message.starts_with("unclosed") {
        return Some("write `key = value`, `[header]` or `[[header]]`".into());
    }
    None
}
