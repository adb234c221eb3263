//! Parts of messages that several crates use: long lists, and commands for hints.

use serde::{Deserialize, Serialize};

/// The first entries of a list that can be long.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Excerpt<T> {
    /// The entries that a message shows.
    pub first: Vec<T>,
    /// How many entries are left out.
    pub more: usize,
}

impl<T> Default for Excerpt<T> {
    fn default() -> Self {
        Self::from_iter([])
    }
}

impl<T> FromIterator<T> for Excerpt<T> {
    fn from_iter<I: IntoIterator<Item = T>>(entries: I) -> Self {
        const MOST: usize = 5;
        let mut entries = entries.into_iter();
        let first = entries.by_ref().take(MOST).collect();
        Self {
            first,
            more: entries.count(),
        }
    }
}

/// Joins the first five entries with `separator`, after `prefix`, and adds "and N more" for the
/// rest. Empty if there are no entries.
pub fn list(
    prefix: &str,
    entries: impl IntoIterator<Item = impl ToString>,
    separator: &str,
) -> String {
    Excerpt::from_iter(entries).text(prefix, separator, ToString::to_string)
}

impl<T> Excerpt<T> {
    /// The entries that are not left out.
    pub fn shown(&self) -> &[T] {
        &self.first
    }

    /// Joins the entries as [`list`] does. `show` gives the text of each one.
    pub fn text(&self, prefix: &str, separator: &str, show: impl Fn(&T) -> String) -> String {
        let first = self
            .first
            .iter()
            .map(show)
            .collect::<Vec<_>>()
            .join(separator);
        match self.more {
            _ if self.first.is_empty() => String::new(),
            0 => format!("{prefix}{first}"),
            more => format!("{prefix}{first} and {more} more"),
        }
    }
}

/// The command that gives this host's configuration file to all nodes.
pub const APPLY_COMMAND: &str = "chinthe apply /etc/chinthe/chinthe.toml";

/// The command that compares this host's configuration file with that of `host`.
pub fn diff_command(host: &str) -> String {
    format!("ssh {host} cat /etc/chinthe/chinthe.toml | diff /etc/chinthe/chinthe.toml -")
}
