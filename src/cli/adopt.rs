//! `chinthe adopt`: a node takes a VIP from keepalived, or gives it back.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use super::admin_target;
use super::arguments::TargetArguments;
use super::output::{FAILED, Failure, print, print_error};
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

pub(super) fn run(arguments: AdoptArguments) -> Result<ExitCode, Failure> {
    let target = admin_target::target(&arguments.target)?;
    let token = admin_target::token(arguments.token_file.as_deref(), &target, &arguments.target)?;
    let request = AdoptRequest { vip: arguments.vip, undo: arguments.undo };
    match admin::adopt(&target, token.as_deref(), &request)? {
        Ok(sentence) => print(&format!("{sentence}\n")).map(|_| ExitCode::SUCCESS),
        Err(report) => {
            print_error(&format!("{report}\n"));
            Ok(ExitCode::from(FAILED))
        }
    }
}
