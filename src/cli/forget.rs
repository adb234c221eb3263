//! `chinthe forget`: removes a dead node that the configuration doesn't name.

use super::admin_target;
use super::arguments::ForgetArguments;
use crate::output::print;
use chinthe_config::ErrorReport;
use chinthe_report::admin;

pub(super) fn run(arguments: &ForgetArguments) -> Result<(), ErrorReport> {
    let target = admin_target::target_with_token(&arguments.node)?;
    let sentence = admin::forget(&target, &arguments.name)?;
    print(&format!("{sentence}\n"))
}
