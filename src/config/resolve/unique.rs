//! Reports names and values that occur twice.

use std::collections::HashMap;
use std::ops::Range;

use crate::errors::{Findings, shown};
use crate::file::Section;
use crate::options::Key;

/// Reports tables with the same `name`.
pub(super) fn unique_names(
    what: &'static str,
    sections: &[Section],
    name: Key<String>,
    findings: &mut Findings<'_>,
) {
    let mut names = Unique::new(what);
    for name in sections.iter().filter_map(|section| section.get_at(name)) {
        names.see(name.value, &name.span, findings);
    }
}

/// Reports values that occur twice.
pub(super) struct Unique {
    what: &'static str,
    seen: HashMap<String, Range<usize>>,
}

impl Unique {
    pub(super) fn new(what: &'static str) -> Self {
        Self {
            what,
            seen: HashMap::new(),
        }
    }

    pub(super) fn see(&mut self, value: String, span: &Range<usize>, findings: &mut Findings<'_>) {
        if let Some(first) = self.seen.get(&value) {
            // The parser sorts tables by key, so the first one seen may be the second one in the
            // file.
            let (first, second) = if first.start <= span.start {
                (first, span)
            } else {
                (span, first)
            };
            let line = findings.line(first.start);
            let message = format!("duplicate {}: {}", self.what, shown(&value));
            findings.problem(second, message, format!("line {line} has the same value"));
        } else {
            self.seen.insert(value, span.clone());
        }
    }
}
