//! `chinthe check FILE`: reports all errors of a configuration file.

use std::process::ExitCode;

use super::arguments::CheckArguments;
use super::output::{FAILED, Failure, print, print_error};
use chinthe_config as config;

pub(super) fn run(arguments: &CheckArguments) -> Result<ExitCode, Failure> {
    let name = arguments.file.display().to_string();
    match config::load(&arguments.file) {
        Ok((_, lints)) => {
            print_error(&config::warnings(&name, &lints));
            print(&format!("ok: `{name}` is valid\n"))?;
            Ok(ExitCode::SUCCESS)
        }
        Err(error) => {
            print_error(&format!("{}\n", error.to_string().trim_end()));
            Ok(ExitCode::from(FAILED))
        }
    }
}
