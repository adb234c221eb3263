//! A keyword with its arguments, in both file formats.

use super::report::{Report, Severity, contains};
use super::words::{Word, quote};

/// Keywords that are not converted: severity, explanation, and the keywords, separated by spaces. A
/// keyword that ends in `*` stands for all keywords that start so.
pub(crate) type Unconverted = [(Severity, &'static str, &'static str)];

/// A keyword with its arguments. In keepalived.conf a brace ends it, too, so several can have the
/// same number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Line {
    /// Starts at 1.
    pub(crate) number: usize,
    /// Never empty.
    pub(crate) words: Vec<Word>,
    /// In keepalived.conf: the lines in the braces that follow.
    pub(crate) block: Option<Vec<Line>>,
    /// In haproxy.cfg: a variable of the line whose value is unknown.
    pub(crate) unknown_variable: Option<String>,
}

impl Line {
    /// The word at `index`, or an empty text.
    pub(crate) fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", |word| &word.text)
    }

    pub(crate) fn keyword(&self) -> &str {
        self.word(0)
    }

    pub(crate) fn argument(&self) -> &str {
        self.word(1)
    }

    /// The lines in the block.
    pub(crate) fn children(&self) -> &[Line] {
        self.block.as_deref().unwrap_or_default()
    }

    /// The words after the first `count`.
    pub(crate) fn after(&self, count: usize) -> impl Iterator<Item = &str> {
        self.words.iter().skip(count).map(|word| word.text.as_str())
    }

    pub(crate) fn quote(&self) -> String {
        quote(&self.words)
    }

    /// Reports the line with its words and a reason.
    pub(crate) fn remark(&self, severity: Severity, reason: &str, report: &mut Report) {
        report.add(self.number, severity, format!("{}: {reason}", self.quote()));
    }

    /// Explains why the line is not converted. `table` has the explanation for its keyword.
    pub(crate) fn report_unconverted(&self, table: &Unconverted, report: &mut Report) {
        let row = table
            .iter()
            .find(|(_, _, keywords)| contains(keywords, self.keyword()));
        let (severity, reason, _) = row.unwrap_or(&(Severity::LeftOut, "unknown keyword", ""));
        self.remark(*severity, reason, report);
    }
}
