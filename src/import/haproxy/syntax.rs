//! The syntax of haproxy.cfg: sections that consist of lines of words.

use super::super::report::{FileReport, contains};
use super::super::words::{Escapes, Format, Word, quote, split_words};

const FORMAT: Format = Format { comments: &['#'], escapes: Escapes::Haproxy };

const SECTIONS: &str = "global defaults frontend backend listen peers resolvers userlist mailers cache program \
                        http-errors ring log-forward log-profile fcgi-app crt-store traces acme";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Section {
    /// The first line, such as `frontend myweb`.
    pub(super) header: Line,
    pub(super) lines: Vec<Line>,
}

/// A line that is not empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Line {
    /// Starts at 1.
    pub(super) number: usize,
    /// Never empty.
    pub(super) words: Vec<Word>,
}

impl Line {
    /// The word at `index`, or an empty text.
    pub(super) fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", |word| &word.text)
    }

    /// The words after the first `count`.
    pub(super) fn after(&self, count: usize) -> impl Iterator<Item = &str> {
        self.words.iter().skip(count).map(|word| word.text.as_str())
    }

    pub(super) fn quote(&self) -> String {
        quote(&self.words)
    }
}

/// Reads all sections. Lines before the first section are reported.
pub(super) fn read(text: &str, report: &mut FileReport<'_>) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    for (index, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        let mut words = split_words(line, FORMAT);
        if words.is_empty() {
            continue;
        }
        // haproxy accepted these until version 2.1.
        let timeout = match words[0].text.as_str() {
            "contimeout" => Some("connect"),
            "clitimeout" => Some("client"),
            "srvtimeout" => Some("server"),
            _ => None,
        };
        if let Some(name) = timeout {
            words.splice(..1, split_words(&format!("timeout {name}"), FORMAT));
        }
        let line = Line { number: index + 1, words };
        if line.words.iter().any(|word| word.has_typographic_quotes) {
            report.repaired(line.number, format!("{}: replaced the typographic quotes", line.quote()));
        }
        if contains(SECTIONS, line.word(0)) {
            sections.push(Section { header: line, lines: Vec::new() });
        } else if let Some(section) = sections.last_mut() {
            section.lines.push(line);
        } else {
            report.left_out(line.number, format!("{}: it is before the first section", line.quote()));
        }
    }
    sections
}
