//! `chinthe adopt`: a node takes a VIP from keepalived, or gives it back.

use clap::Args;

use super::admin_target;
use super::arguments::ChangeArguments;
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
    node: ChangeArguments,
}

pub(super) fn run(arguments: AdoptArguments) -> Result<(), ErrorReport> {
    let (target, token) = admin_target::target_with_token(&arguments.node)?;
    let request = AdoptRequest {
        vip: arguments.vip,
        undo: arguments.undo,
    };
    let sentence = admin::adopt(&target, token.as_deref(), &request)?;
    print(&format!("{sentence}\n"))
}
