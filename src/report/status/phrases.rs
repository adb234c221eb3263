//! Lists and durations as parts of a sentence.

use serde::{Deserialize, Serialize};

/// The first entries of a list that can be long.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Excerpt<T> {
    pub(super) first: Vec<T>,
    /// How many entries are left out.
    pub(super) more: usize,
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

/// Joins names as [`list`] does, each in backquotes.
pub(super) fn names<'a>(prefix: &str, names: impl IntoIterator<Item = &'a String>) -> String {
    list(
        prefix,
        names.into_iter().map(|name| format!("`{name}`")),
        ", ",
    )
}

impl<T> Excerpt<T> {
    /// The entries that are not left out.
    pub fn shown(&self) -> &[T] {
        &self.first
    }

    /// Joins the entries as [`list`] does. `show` gives the text of each one.
    pub(super) fn text(
        &self,
        prefix: &str,
        separator: &str,
        show: impl Fn(&T) -> String,
    ) -> String {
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

/// Seconds as the nearest whole number of their largest unit.
pub(crate) fn duration_text(seconds: u64) -> String {
    let (size, unit) = match seconds {
        0..=119 => (1, "s"),
        120..=7199 => (60, "min"),
        7200..=172_799 => (3600, "h"),
        _ => (86_400, "days"),
    };
    format!("{} {unit}", seconds.saturating_add(size / 2) / size)
}
