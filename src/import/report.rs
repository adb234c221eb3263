//! Remarks on the lines of the imported files.

use std::collections::BTreeSet;
use std::fmt;

/// A remark on one line. It is displayed as `left out: FILE:LINE: text`.
#[derive(Debug, Clone, PartialEq, Eq)]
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
        let Self { file, line, severity, text } = self;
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
    /// The line contained a mistake, which the new configuration does not have.
    Repaired,
    /// The line had an effect and was not carried over.
    #[strum(to_string = "left out")]
    LeftOut,
    /// The line protected something, and chinthe can't do the same. The service is written with `enabled = false`, until an
    /// operator decides.
    Decide,
}

/// Collects the remarks on all files.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) files: Vec<String>,
    /// The index of the file, the line, and what happened to it. Several services can inherit a line.
    remarks: BTreeSet<(usize, usize, Severity, String)>,
}

impl Report {
    pub(super) fn new(files: Vec<String>) -> Self {
        Self { files, remarks: BTreeSet::new() }
    }

    pub(super) fn for_file(&mut self, file: usize) -> FileReport<'_> {
        FileReport { report: self, file }
    }

    /// All remarks, ordered by file and line.
    pub(super) fn into_lines(self) -> Vec<ReportLine> {
        let Self { files, remarks } = self;
        let line = |(file, line, severity, text): (usize, _, _, _)| ReportLine {
            file: files[file].clone(),
            line,
            severity,
            text,
        };
        remarks.into_iter().map(line).collect()
    }
}

/// Collects the remarks on one file.
#[derive(Debug)]
pub(super) struct FileReport<'r> {
    report: &'r mut Report,
    /// Index of the file in [`Report::files`].
    pub(super) file: usize,
}

impl FileReport<'_> {
    pub(super) fn add(&mut self, line: usize, severity: Severity, text: impl Into<String>) {
        // Control characters of an imported file must not reach the terminal.
        let text = text.into().replace(char::is_control, "\u{fffd}");
        self.report.remarks.insert((self.file, line, severity, text));
    }

    pub(super) fn repaired(&mut self, line: usize, text: impl Into<String>) {
        self.add(line, Severity::Repaired, text);
    }

    pub(super) fn left_out(&mut self, line: usize, text: impl Into<String>) {
        self.add(line, Severity::LeftOut, text);
    }

    pub(super) fn note(&mut self, line: usize, text: impl Into<String>) {
        self.add(line, Severity::Note, text);
    }
}

/// Whether `keyword` is one of the `keywords`, which are separated by spaces. `vrrp_garp_*` stands for all keywords that
/// start with `vrrp_garp_`.
pub(super) fn contains(keywords: &str, keyword: &str) -> bool {
    keywords.split_whitespace().any(|known| match known.strip_suffix('*') {
        Some(start) => keyword.starts_with(start),
        None => keyword == known,
    })
}
