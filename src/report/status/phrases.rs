//! Lists and durations as parts of a sentence.

pub use chinthe_config::{Excerpt, list};

/// Joins names as [`list`] does, each in backquotes.
pub(super) fn names<'a>(prefix: &str, names: impl IntoIterator<Item = &'a String>) -> String {
    list(
        prefix,
        names.into_iter().map(|name| format!("`{name}`")),
        ", ",
    )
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
