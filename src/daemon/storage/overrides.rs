//! The file of the overrides: one JSON document, which each change replaces.

use std::io;

use serde::{Deserialize, Serialize};

use super::directory::{StateDirectory, check_format};
use chinthe_cluster::{is_valid_history, is_valid_override};
use chinthe_core::StoredOverrides;

pub(super) const FILE: &str = "overrides.json";
/// Later versions of chinthe have to read this format (`tests/versions`).
const FORMAT: u32 = 1;

#[derive(Serialize)]
struct Document<'a> {
    format: u32,
    #[serde(flatten)]
    content: &'a StoredOverrides,
}

#[derive(Deserialize)]
struct Header {
    format: u32,
}

pub(super) fn read(directory: &StateDirectory) -> io::Result<Option<StoredOverrides>> {
    let Some(json) = directory.read(FILE)? else {
        return Ok(None);
    };
    check_format(serde_json::from_slice::<Header>(&json)?.format, FORMAT)?;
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
