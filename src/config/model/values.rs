//! The options of a file as text, from which the digest and the report of a reload are made.

use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The options of a file that differ from their defaults, as text.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Values(pub(crate) BTreeMap<ValueKey, ValueText>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ValueText {
    /// The whole value, for comparisons.
    pub(crate) exact: String,
    /// The value in a list of changes, without the parts that can be secret.
    pub(crate) shown: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ValueKey {
    pub(crate) path: &'static str,
    /// The names of the tables around the option: `vi_1`, `myweb/web1`. Empty for tables that exist
    /// once.
    pub(crate) owner: String,
    /// The node in an option with a value per node, the address in a VIP's addresses. Otherwise
    /// empty.
    pub(crate) part: String,
}

impl ValueKey {
    /// The `part` of `check.command` that has all options with which a `[[check]]` tests a server.
    pub(crate) const SERVER_CHECK: &str = "server";
}

impl Values {
    /// One line per option. Text is escaped, so that no value can look like another line.
    pub(crate) fn lines(&self) -> String {
        let mut out = String::new();
        for (ValueKey { path, owner, part }, value) in &self.0 {
            writeln!(out, "{path} {owner:?} {part:?} {:?}", value.exact)
                .expect("writing to a String can't fail");
        }
        out
    }
}
