//! Remarks on the lines of the imported files.

use std::collections::BTreeSet;
use std::fmt;

/// A remark on one line. It is displayed as `left out: FILE:LINE: text`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReportLine {
    /// Name of the file.
    pub file: String,
    /// Line number, starting at 1. 0 stands for the whole file.
    pub line: usize,
    /// What happened to the line.
    pub severity: Severity,
    /// The explanation.
    pub text: String,
}

impl fmt::Display for ReportLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            file,
            line,
            severity,
            text,
        } = self;
        match line {
            0 => write!(f, "{severity}: {file}: {text}"),
            _ => write!(f, "{severity}: {file}:{line}: {text}"),
        }
    }
}

/// What happened to a line, from the least to the most important.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Severity {
    /// The line is not needed, or chinthe does the same in another way.
    Note,
    /// The import has made a choice that the operator should know, and can change.
    Chosen,
    /// The line contained a mistake, which the new configuration does not have.
    Repaired,
    /// The new configuration is complete, but the operator has to do or verify something outside of
    /// it.
    #[strum(to_string = "to do")]
    ToDo,
    /// The line had an effect and was not carried over.
    #[strum(to_string = "left out")]
    LeftOut,
    /// The files don't show what is right, so the operator has to decide. If the line protected a
    /// service, that service is written with `enabled = false`.
    Decide,
}

/// Collects the remarks on one keepalived.conf, or on the files of one haproxy. Line numbers
/// continue from one file to the next.
#[derive(Debug, Default)]
pub(crate) struct Report {
    /// The position of this report among all reports.
    pub(crate) file: usize,
    /// The path of each file, and the number of lines in the files before it.
    pub(crate) paths: Vec<(String, usize)>,
    /// A set, because several services can inherit a line.
    pub(crate) lines: BTreeSet<ReportLine>,
}

impl Report {
    /// A report on `files`, each a path and its text.
    pub(crate) fn new(file: usize, files: &[(String, String)]) -> Self {
        let mut paths = Vec::new();
        let mut before = 0;
        for (path, text) in files {
            paths.push((path.clone(), before));
            before += text.lines().count();
        }
        Self {
            file,
            paths,
            lines: BTreeSet::new(),
        }
    }

    /// The path of the file that has `line`, and the line's number in that file. 0 is the first
    /// file.
    pub(crate) fn locate(&self, line: usize) -> (&str, usize) {
        let file = self
            .paths
            .iter()
            .rfind(|(_, before)| *before < line)
            .or(self.paths.first());
        file.map_or(("", line), |(path, before)| (path, line - before))
    }

    pub(crate) fn add(&mut self, line: usize, severity: Severity, text: impl Into<String>) {
        let text = chinthe_config::printable(&text.into());
        let (file, line) = self.locate(line);
        self.lines.insert(ReportLine {
            file: file.to_owned(),
            line,
            severity,
            text,
        });
    }

    pub(crate) fn repaired(&mut self, line: usize, text: impl Into<String>) {
        self.add(line, Severity::Repaired, text);
    }

    pub(crate) fn for_operator(&mut self, line: usize, text: impl Into<String>) {
        self.add(line, Severity::ToDo, text);
    }

    pub(crate) fn left_out(&mut self, line: usize, text: impl Into<String>) {
        self.add(line, Severity::LeftOut, text);
    }

    pub(crate) fn note(&mut self, line: usize, text: impl Into<String>) {
        self.add(line, Severity::Note, text);
    }
}

/// Whether `keyword` is one of the `keywords`, which are separated by spaces. `vrrp_garp_*` stands
/// for all keywords that start with `vrrp_garp_`.
pub(crate) fn contains(keywords: &str, keyword: &str) -> bool {
    keywords
        .split_whitespace()
        .any(|known| match known.strip_suffix('*') {
            Some(start) => keyword.starts_with(start),
            None => keyword == known,
        })
}
