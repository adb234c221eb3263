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
mod server_names;
mod services;
mod shared_ports;
mod single;
mod spreading;
mod steps;
mod unique;
mod values;
mod vips;
mod vrrp;

use memchr::memmem;
use toml_parser::Source;

use crate::errors::{Findings, Lint, Problems};
use crate::file;
use crate::model::{Admin, Config, LARGEST_FILE, MAX_TOKENS};

const TOO_LARGE: &str = "check that this is the right file; if so, remove comments, or distribute its services over several clusters";

/// Validates the text of a configuration file. `file` is its name in messages.
///
/// Only the text is validated, never the host or the secret. Returns the configuration with its
/// warnings, or all mistakes.
pub fn parse(text: &str, file: &str) -> Result<(Config, Vec<Lint>), Problems> {
    if text.len() > LARGEST_FILE {
        return Err(too_large(file));
    }
    if has_too_many_tokens(text) {
        let message = format!(
            "the file has more than {MAX_TOKENS} words, signs and spaces, which is the limit"
        );
        return Err(Problems::one(file, 1, 1, &message, TOO_LARGE));
    }
    if text.trim().is_empty() {
        let hint = "copy the file again; `chinthe init` or `chinthe import` writes a new one";
        return Err(Problems::one(file, 1, 1, "the file is empty", hint));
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

/// Reads only `[admin]`, also from a file with mistakes: the daemon may run with an earlier one.
pub(crate) fn parse_admin(text: &str) -> Option<Admin> {
    let text = &without_other_tables(text);
    (!has_too_many_tokens(text))
        .then(|| admin::admin(&file::read_table(text, "admin"), &mut Findings::new(text)))
}

/// Leaves out the tables that can't be `[admin]`. Parsing 10,000 backends would take ten times as long
/// as the rest of a command.
fn without_other_tables(mut text: &str) -> String {
    let mut needed = String::new();
    let mut is_needed = true;
    while let Some(line) = text.split_inclusive('\n').next() {
        text = &text[line.len()..];
        if line.trim_start().starts_with('[') {
            is_needed = line.contains("admin");
        }
        if is_needed {
            needed.push_str(line);
        } else if let Some(word) = memmem::find(text.as_bytes(), b"admin") {
            let line_start = text[..word].rfind('\n').map_or(0, |end| end + 1);
            text = &text[line_start..];
        } else {
            break;
        }
    }
    needed
}

fn has_too_many_tokens(text: &str) -> bool {
    text.len() > MAX_TOKENS && Source::new(text).lex().nth(MAX_TOKENS).is_some()
}

pub(crate) fn too_large(file: &str) -> Problems {
    let message = format!("the file has more than {LARGEST_FILE} bytes, which is the limit");
    Problems::one(file, 1, 1, &message, TOO_LARGE)
}
