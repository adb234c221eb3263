//! `chinthe check [FILE]`: reports all errors of a configuration file.

use std::path::Path;

use crate::output::{print, print_error};
use chinthe_config::{self as config, ErrorReport};

pub(super) fn run(file: &Path) -> Result<(), ErrorReport> {
    let name = file.display().to_string();
    let (_, lints) = config::load(file)?;
    print_error(&config::warnings(&name, &lints));
    print(&format!("ok: `{name}` is valid\n"))
}
