//! How values become the text of gossip, for all subjects.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A configuration error is cut to this many characters for gossip. JSON needs up to six bytes for
/// one character.
const MAX_ERROR_LENGTH: usize = 200;

/// Encodes a value as JSON for gossip. Gossip accepts only printable ASCII, so other characters are
/// replaced with `?`.
pub(super) fn to_ascii_json(value: &impl Serialize) -> String {
    let json = serde_json::to_string(value).unwrap_or_default();
    json.replace(|c: char| !(c == ' ' || c.is_ascii_graphic()), "?")
}

pub(super) fn parse_json_value<T: DeserializeOwned>(
    values: &BTreeMap<String, String>,
    key: &str,
) -> Option<T> {
    serde_json::from_str(values.get(key)?).ok()
}

/// Returns `slots` gossip keys, `prefix` followed by a number, each with one of the `entries` as
/// JSON. Surplus entries are left out, and surplus keys get an empty value.
pub(in crate::cluster) fn encode_numbered_values(
    prefix: &str,
    slots: usize,
    entries: impl IntoIterator<Item = impl Serialize>,
) -> impl Iterator<Item = (String, String)> {
    let values = entries
        .into_iter()
        .map(|entry| to_ascii_json(&entry))
        .chain(std::iter::repeat(String::new()));
    (0..slots)
        .map(move |slot| format!("{prefix}{slot}"))
        .zip(values)
}

/// Parses the JSON of each gossip value whose key begins with `prefix`. Empty and invalid values
/// are skipped.
pub(in crate::cluster) fn parse_numbered_values<T: DeserializeOwned>(
    values: &BTreeMap<String, String>,
    prefix: &str,
) -> impl Iterator<Item = T> {
    values_with_prefix(values, prefix).filter_map(|(_, value)| serde_json::from_str(value).ok())
}

/// The keys that begin with `prefix` and have a value.
pub(super) fn values_with_prefix<'a>(
    values: &'a BTreeMap<String, String>,
    prefix: &str,
) -> impl Iterator<Item = (&'a String, &'a String)> {
    values
        .range(prefix.to_owned()..)
        .take_while(move |(key, _)| key.starts_with(prefix))
        .filter(|(_, value)| !value.is_empty())
}

pub(super) fn truncate_error(error: &str) -> String {
    error.chars().take(MAX_ERROR_LENGTH).collect()
}
