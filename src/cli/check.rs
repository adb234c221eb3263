//! `chinthe check FILE`: reports all errors of a configuration file.

use super::arguments::CheckArguments;
use super::output::{print, print_error};
use chinthe_config::{self as config, ErrorReport};

pub(super) fn run(arguments: &CheckArguments) -> Result<(), ErrorReport> {
    let name = arguments.file.display().to_string();
    let (_, lints) = config::load(&arguments.file)?;
    print_error(&config::warnings(&name, &lints));
    print(&format!("ok: `{name}` is valid\n"))
}
