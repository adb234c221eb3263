//! The options of a file as text, from which the digest and the report of a reload are made.

use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The options of a file that differ from their defaults. Their texts share one string, because
/// 10,000 backends would otherwise need 60,000 small ones.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Values {
    text: String,
    /// The path of each option, and where its owner, part, exact and shown value end in `text`.
    ends: Vec<(&'static str, [usize; 4])>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ValueText<'a> {
    /// The whole value, for comparisons.
    pub(crate) exact: &'a str,
    /// The value in a list of changes, without the parts that can be secret.
    pub(crate) shown: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ValueKey<'a> {
    pub(crate) path: &'static str,
    /// The names of the tables around the option: `vi_1`, `myweb/web1`. Empty for tables that exist
    /// once.
    pub(crate) owner: &'a str,
    /// The node in an option with a value per node, the address in a VIP's addresses. Otherwise
    /// empty.
    pub(crate) part: &'a str,
}

impl ValueKey<'_> {
    /// The `part` of `check.command` that has all options with which a `[[check]]` tests a server.
    pub(crate) const SERVER_CHECK: &'static str = "server";
}

impl Values {
    pub(crate) fn add(&mut self, key: ValueKey<'_>, value: ValueText<'_>) {
        let ends = [key.owner, key.part, value.exact, value.shown].map(|text| {
            self.text.push_str(text);
            self.text.len()
        });
        self.ends.push((key.path, ends));
    }

    /// The options in the order in which they were added.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ValueKey<'_>, ValueText<'_>)> {
        let mut start = 0;
        self.ends.iter().map(move |&(path, ends)| {
            let [owner, part, exact, shown] =
                ends.map(|end| &self.text[std::mem::replace(&mut start, end)..end]);
            (ValueKey { path, owner, part }, ValueText { exact, shown })
        })
    }

    /// One line per selected option, in the order of the keys. Text is escaped, so that no value can
    /// look like another line.
    pub(crate) fn lines(&self, is_selected: impl Fn(ValueKey<'_>, &str) -> bool) -> String {
        let all = self.iter().map(|(key, value)| (key, value.exact));
        let selected: BTreeMap<_, _> = all
            .filter(|(key, exact)| is_selected(*key, exact))
            .collect();
        let mut out = String::new();
        for (ValueKey { path, owner, part }, exact) in selected {
            writeln!(out, "{path} {owner:?} {part:?} {exact:?}")
                .expect("writing to a String can't fail");
        }
        out
    }
}
