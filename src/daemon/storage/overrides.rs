//! The file of the overrides: one JSON document, which each change replaces.

use std::io;

use serde::Serialize;

use super::directory::{StateDirectory, format_of};
use chinthe_cluster::{is_valid_history, is_valid_override};
use chinthe_core::StoredOverrides;

pub(super) const FILE: &str = "overrides.json";
/// Later versions of chinthe have to read this format (`tests/versions`). Format 1 is the same without owners.
pub(super) const FORMAT: u32 = 2;

#[derive(Serialize)]
struct Document<'a> {
    format: u32,
    #[serde(flatten)]
    content: &'a StoredOverrides,
}

/// `None` without a file, and for one of a later format.
pub(super) fn read(directory: &StateDirectory) -> io::Result<Option<StoredOverrides>> {
    let Some(json) = directory.read(FILE)? else {
        return Ok(None);
    };
    if format_of(&json)? > FORMAT {
        return Ok(None);
    }
    let stored: StoredOverrides = serde_json::from_slice(&json)?;
    let mut copies = stored.overrides.iter();
    if is_valid_history(&stored.history)
        && copies.all(|copy| is_valid_override(&copy.target, &copy.entry))
    {
        Ok(Some(stored))
    } else {
        Err(io::Error::other(
            "it has an override that no command can set",
        ))
    }
}

pub(super) fn write(directory: &StateDirectory, content: &StoredOverrides) -> io::Result<()> {
    let document = Document {
        format: FORMAT,
        content,
    };
    directory.replace(FILE, &serde_json::to_vec(&document)?)
}
