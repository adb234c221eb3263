//! `chinthe connections`: the open connections of a node's proxy.

use super::admin_target;
use super::arguments::ConnectionsArguments;
use crate::output::Screen;
use crate::output::print;
use chinthe_config::{ErrorReport, Failure};
use chinthe_report::admin::{ClientError, fetch_connections};

pub(super) fn run(arguments: &ConnectionsArguments) -> Result<(), ErrorReport> {
    let target = admin_target::target_with_token(&arguments.target)?;
    let (json, list) =
        fetch_connections(&target, arguments.service.as_deref()).map_err(|error| match error {
            ClientError::Refused { status, detail, .. } if status.as_u16() == 404 => {
                ErrorReport::from(Failure::new(
                    detail,
                    "`chinthe status` lists the services and the node's version",
                ))
            }
            other => other.into(),
        })?;
    print(&if arguments.json {
        json
    } else {
        list.render(Screen::of(&std::io::stdout()).width)
    })
}
