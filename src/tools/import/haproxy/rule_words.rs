//! The words of a rule of `tcp-check` or `http-check`.

use crate::input::report::contains;

pub(super) const OTHER_CHECK: &str = "chinthe has no health check that does the same";

/// The rest of a rule.
pub(super) struct Words<'s> {
    /// The next word is the last one.
    pub(super) rest: Vec<&'s str>,
    pub(super) keywords: &'static str,
}

impl<'s> Words<'s> {
    /// The next word, which has to be a keyword of the rule. `!string` is two words.
    pub(super) fn keyword(&mut self) -> Result<Option<&'s str>, &'static str> {
        let Some(mut word) = self.rest.pop() else {
            return Ok(None);
        };
        if let Some(negated) = word.strip_prefix('!').filter(|negated| !negated.is_empty()) {
            self.rest.push(negated);
            word = "!";
        }
        if contains(self.keywords, word) {
            Ok(Some(word))
        } else {
            Err(OTHER_CHECK)
        }
    }

    pub(super) fn value(&mut self) -> Result<&'s str, &'static str> {
        self.rest.pop().ok_or("a value is missing")
    }

    pub(super) fn take(&mut self, keyword: &str) -> bool {
        self.rest.pop_if(|word| *word == keyword).is_some()
    }
}
