//! Mistakes and warnings about a configuration file, with line, column and hint.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::ops::Range;

use super::characters::{Invisible, escape, is_control, printable};
use super::failure::{ErrorReport, Failure};

/// The longest quote of the file's text in a message, in characters.
const LONGEST_QUOTE: usize = 60;

/// The search ends after this many mistakes, so that a wrong file can't use up the memory.
const MOST_MISTAKES: usize = 50_000;

/// One mistake in a file, or a warning.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// Counted from 1.
    pub line: usize,
    /// In characters, counted from 1.
    pub column: usize,
    /// What is wrong.
    pub message: String,
    /// What to do about it.
    pub hint: Option<String>,
}

impl Problem {
    /// The mistake as a reload reports it: the message begins with its line.
    pub fn with_line(&self) -> Failure {
        Failure {
            message: format!("line {}: {}", self.line, self.message),
            hint: self.hint.clone(),
        }
    }

    fn lines(&self, severity: &str, file: &str) -> String {
        let Self {
            line,
            column,
            message,
            hint,
        } = self;
        let hint = hint
            .as_ref()
            .map(|hint| format!("hint: {hint}\n"))
            .unwrap_or_default();
        format!("{severity}: {file}:{line}:{column}: {message}\n{hint}")
    }
}

/// A warning about something valid that is probably not intended.
pub type Lint = Problem;

/// All mistakes of a refused file, in the file's order.
///
/// Displayed as `error: FILE:LINE:COLUMN: message` and `hint: …` for each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problems {
    /// The file's name in messages.
    pub file: String,
    /// Never empty.
    pub list: Vec<Problem>,
    first: Mistake,
}

/// What each reader may know of a mistake. No field can hold text from the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mistake {
    kind: MistakeKind,
    line: usize,
    /// The path of the innermost option around the mistake.
    option: Option<&'static str>,
}

impl Display for Mistake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            MistakeKind::Syntax => "is not valid TOML",
            MistakeKind::Value => "has a wrong value",
            MistakeKind::UnknownKey => "has an unknown key",
            MistakeKind::Absence => "lacks an option",
        };
        write!(f, "line {} {kind}", self.line)?;
        self.option.map_or(Ok(()), |path| write!(f, " in `{path}`"))
    }
}

impl Problems {
    /// The only mistake of a file that can't be parsed at all.
    pub(crate) fn one(file: &str, line: usize, column: usize, message: &str, hint: &str) -> Self {
        let problem = Problem {
            line,
            column,
            message: message.into(),
            hint: Some(hint.into()),
        };
        Self {
            file: file.to_owned(),
            list: vec![problem],
            first: Mistake {
                kind: MistakeKind::Syntax,
                line,
                option: None,
            },
        }
    }
}

impl Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.list
            .iter()
            .try_for_each(|problem| f.write_str(&problem.lines("error", &self.file)))
    }
}

impl From<Problems> for ErrorReport {
    fn from(problems: Problems) -> Self {
        let Problems { file, list, first } = problems;
        let failure = |Problem {
                           line,
                           column,
                           message,
                           hint,
                       }| Failure {
            message: format!("{file}:{line}:{column}: {message}"),
            hint,
        };
        let mut report: Self = list.into_iter().map(failure).collect();
        report.mistake = Some(first.to_string());
        report
    }
}

impl std::error::Error for Problems {}

/// The text of all warnings: `warning: FILE:LINE:COLUMN: message` and `hint: …` for each.
pub fn warnings(file: &str, lints: &[Lint]) -> String {
    lints
        .iter()
        .map(|lint| lint.lines("warning", file))
        .collect()
}

/// Collects mistakes and warnings by their byte offset in the text.
#[derive(Debug)]
pub(crate) struct Findings<'t> {
    text: &'t str,
    /// The offset of each line's start, for a binary search.
    lines: Vec<usize>,
    problems: Vec<(usize, MistakeKind, Problem)>,
    lints: Vec<(usize, Lint)>,
    /// Where the file has the value of each option.
    options: Vec<(Range<usize>, &'static str)>,
    /// After this offset only syntax errors are reliable.
    lost_at: usize,
}

/// The kind of a mistake. Some kinds are left out if the file also has syntax errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MistakeKind {
    /// Invalid TOML.
    Syntax,
    /// A wrong value.
    Value,
    /// A key that its table can't have.
    UnknownKey,
    /// A missing option. A syntax error may have hidden it.
    Absence,
}

impl<'t> Findings<'t> {
    pub(crate) fn new(text: &'t str) -> Self {
        let lines = std::iter::once(0)
            .chain(text.match_indices('\n').map(|(at, _)| at + 1))
            .collect();
        Self {
            text,
            lines,
            problems: Vec::new(),
            lints: Vec::new(),
            options: Vec::new(),
            lost_at: usize::MAX,
        }
    }

    /// Records a wrong value at `span`.
    pub(crate) fn problem(
        &mut self,
        span: &Range<usize>,
        message: impl Display,
        hint: impl Display,
    ) {
        self.add(
            MistakeKind::Value,
            span,
            &message.to_string(),
            Some(&hint.to_string()),
        );
    }

    /// Records a missing option.
    pub(crate) fn absence(
        &mut self,
        span: &Range<usize>,
        message: impl Display,
        hint: impl Display,
    ) {
        self.add(
            MistakeKind::Absence,
            span,
            &message.to_string(),
            Some(&hint.to_string()),
        );
    }

    /// Records that the value of the option with this `path` is at `span`.
    pub(crate) fn record_option(&mut self, span: Range<usize>, path: &'static str) {
        self.options.push((span, path));
    }

    /// After `offset` only syntax errors will be reported.
    pub(crate) fn lost_at(&mut self, offset: usize) {
        self.lost_at = self.lost_at.min(offset);
    }

    /// Records a warning at `span`.
    pub(crate) fn lint(&mut self, span: &Range<usize>, message: impl Display, hint: impl Display) {
        let lint = self.without_column(span, &message.to_string(), Some(&hint.to_string()));
        self.lints.push((span.start, lint));
    }

    /// Whether there is any mistake.
    pub(crate) fn any(&self) -> bool {
        !self.problems.is_empty()
    }

    /// Whether further mistakes are ignored.
    pub(crate) fn is_full(&self) -> bool {
        self.problems.len() >= MOST_MISTAKES
    }

    /// The file's text at `span`.
    pub(crate) fn text(&self, span: &Range<usize>) -> &'t str {
        self.text.get(span.clone()).unwrap_or_default()
    }

    /// The line that holds `offset`, counted from 1.
    pub(crate) fn line(&self, offset: usize) -> usize {
        self.lines.partition_point(|&start| start <= offset)
    }

    /// The text of the line that holds `offset`, without a comment after that place.
    pub(crate) fn code_around(&self, offset: usize) -> &'t str {
        let start = self.lines[self.line(offset) - 1];
        let line = self.text[start..].lines().next().unwrap_or_default();
        let mut comments = line.match_indices('#').map(|(at, _)| at);
        &line[..comments
            .find(|at| start + at >= offset)
            .unwrap_or(line.len())]
    }

    /// Returns the warnings, or all mistakes in the file's order. Mistakes that a syntax error may
    /// have caused are left out.
    pub(crate) fn finish(mut self, file: &str) -> Result<Vec<Lint>, Problems> {
        if self.problems.is_empty() {
            let mut lints = std::mem::take(&mut self.lints);
            lints.sort();
            lints.dedup();
            return Ok(self.with_columns(lints));
        }
        let is_full = self.is_full();
        let broken: BTreeSet<usize> = self
            .problems
            .iter()
            .filter(|p| p.1 == MistakeKind::Syntax)
            .map(|p| p.2.line)
            .collect();
        if !broken.is_empty() {
            self.problems.retain(|(start, kind, problem)| match kind {
                MistakeKind::Syntax => true,
                MistakeKind::Value | MistakeKind::UnknownKey => {
                    *start < self.lost_at && !broken.contains(&problem.line)
                }
                MistakeKind::Absence => false,
            });
        }
        // A stable sort: mistakes at the same place stay in the order of the table of options.
        self.problems
            .sort_by_key(|(start, kind, _)| (*start, *kind));
        self.problems.dedup();
        let first = self.first_mistake();
        let problems = self.problems.drain(..);
        let problems = problems.map(|(start, _, problem)| (start, problem));
        let problems = problems.collect();
        let mut list = self.with_columns(problems);
        if is_full {
            let message = format!("the search has stopped after {MOST_MISTAKES} mistakes");
            let hint = "check that this is the right file";
            list.extend(Problems::one(file, self.lines.len(), 1, &message, hint).list);
        }
        Err(Problems {
            file: file.to_owned(),
            list,
            first,
        })
    }

    /// Call this when the mistakes are sorted. A file with a syntax error keeps at least that one.
    fn first_mistake(&self) -> Mistake {
        let (start, kind, problem) = &self.problems[0];
        let around = self.options.iter().filter(|(span, _)| span.contains(start));
        Mistake {
            kind: *kind,
            line: problem.line,
            option: around.min_by_key(|(span, _)| span.len()).map(|one| one.1),
        }
    }

    /// Records a mistake, with or without a hint.
    pub(crate) fn add(
        &mut self,
        kind: MistakeKind,
        span: &Range<usize>,
        message: &str,
        hint: Option<&str>,
    ) {
        if !self.is_full() {
            let problem = self.without_column(span, message, hint);
            self.problems.push((span.start, kind, problem));
        }
    }

    fn without_column(&self, span: &Range<usize>, message: &str, hint: Option<&str>) -> Problem {
        Problem {
            line: self.line(span.start),
            column: 0,
            message: printable(message),
            hint: hint.map(printable),
        }
    }

    /// Counts the columns in one pass, because one line can have thousands of mistakes. `problems`
    /// are sorted by their offsets.
    fn with_columns(&self, problems: Vec<(usize, Problem)>) -> Vec<Problem> {
        let mut counted = 0;
        let mut column = 1;
        let add_column = |(offset, problem): (usize, Problem)| {
            let start = self.lines[problem.line - 1];
            if counted < start {
                (counted, column) = (start, 1);
            }
            if let Some(between) = self.text.get(counted..offset) {
                column += between.chars().count();
                counted = offset;
            }
            Problem { column, ..problem }
        };
        problems.into_iter().map(add_column).collect()
    }
}

/// Quotes the file's text in a message: in backquotes, shortened, and with invisible characters as
/// escapes.
pub(crate) fn shown(text: &str) -> String {
    let start: String = text.chars().take(LONGEST_QUOTE).collect();
    let more = if start.len() < text.len() { "…" } else { "" };
    let start = escape(&start, |c| is_control(c) || Invisible::new(c).is_some());
    format!("`{start}{more}`")
}

/// The most similar word in `known`, if one is similar enough.
pub fn did_you_mean<'w>(word: &str, known: impl IntoIterator<Item = &'w str>) -> Option<&'w str> {
    /// The least Jaro-Winkler similarity; clap uses the same one.
    const SIMILAR: f64 = 0.7;
    /// Limits the time for a large file with many mistakes.
    const MOST_CANDIDATES: usize = 256;
    // The comparison takes quadratic time.
    if word.len() > 4 * LONGEST_QUOTE {
        return None;
    }
    known
        .into_iter()
        .take(MOST_CANDIDATES)
        .map(|candidate| {
            (
                strsim::jaro_winkler(&word.to_lowercase(), &candidate.to_lowercase()),
                candidate,
            )
        })
        .filter(|(similarity, _)| *similarity > SIMILAR)
        // The first one if several are equally similar.
        .min_by(|a, b| b.0.total_cmp(&a.0))
        .map(|(_, candidate)| candidate)
}
