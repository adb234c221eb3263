//! `chinthe adopt`: a node takes a VIP from keepalived, or gives it back.

use super::admin_target;
use super::arguments::AdoptArguments;
use crate::output::print;
use chinthe_config::ErrorReport;
use chinthe_report::admin::{self, AdoptRequest};

pub(super) fn run(arguments: AdoptArguments) -> Result<(), ErrorReport> {
    let target = admin_target::target_with_token(&arguments.node)?;
    let request = AdoptRequest {
        vip: arguments.vip,
        undo: arguments.undo,
    };
    let sentence = admin::adopt(&target, &request)?;
    print(&format!("{sentence}\n"))
}
