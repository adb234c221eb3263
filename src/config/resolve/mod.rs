//! Builds the typed configuration from the sections of a file, with one file for each table. Finds
//! the mistakes that concern several options.

mod admin;
mod backends;
mod checks;
mod config;
mod health_check;
mod lints;
mod lookups;
mod routes;
mod services;
mod shared_ports;
mod spreading;
mod steps;
mod unique;
mod values;
mod vips;
mod vrrp;

use crate::errors::{Findings, Lint, Problems};
use crate::file;
use crate::model::{Config, LARGEST_FILE};

/// Validates the text of a configuration file. `file` is its name in messages.
///
/// Only the text is validated, never the host or the secret. Returns the configuration with its
/// warnings, or all mistakes.
pub fn parse(text: &str, file: &str) -> Result<(Config, Vec<Lint>), Problems> {
    if text.len() > LARGEST_FILE {
        return Err(too_large(file));
    }
    let mut findings = Findings::new(text);
    let shape = file::read(text, &mut findings);
    let config = config::resolve(&shape, &mut findings);
    if !findings.any() {
        lints::lint(&shape, &config, &mut findings);
    }
    let lints = findings.finish(file)?;
    Ok((config, lints))
}

pub(crate) fn too_large(file: &str) -> Problems {
    let message = format!("the file has more than {LARGEST_FILE} bytes");
    Problems::one(file, 1, 1, &message, "check that this is the right file")
}
