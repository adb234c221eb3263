//! `chinthe adopt`: a node takes a VIP from keepalived, or gives it back.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use super::admin_target;
use super::arguments::TargetArguments;
use super::output::print;
use chinthe_config::ErrorReport;
use chinthe_report::admin::{self, AdoptRequest};

#[derive(Debug, Args)]
pub(super) struct AdoptArguments {
    /// Name of a VIP with the option `vrrp`
    vip: String,
    /// Give the VIP back to keepalived
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    target: TargetArguments,
    /// File with the token that `--admin` needs
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

pub(super) fn run(arguments: AdoptArguments) -> Result<ExitCode, ErrorReport> {
    let target = admin_target::target(&arguments.target)?;
    let token = admin_target::token(arguments.token_file.as_deref(), &target, &arguments.target)?;
    let request = AdoptRequest { vip: arguments.vip, undo: arguments.undo };
    let sentence = admin::adopt(&target, token.as_deref(), &request)?;
    print(&format!("{sentence}\n"))?;
    Ok(ExitCode::SUCCESS)
}
