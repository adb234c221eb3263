//! What a command says after a change of a backend: its warnings, and the result of `--wait`.

use std::time::Instant;

use super::vip_move::{ANSWER_TIMEOUT, TextOutput};
use crate::output::{print_error, warning_text};
use chinthe_config::{ErrorReport, Failure};
use chinthe_core::AdminState;
use chinthe_report::admin::{self, AdminServer};
use chinthe_report::status::backend_goal::{POLL_INTERVAL, Rise};
use chinthe_report::status::{Backend, Endpoint, Status};

/// Returns when no node has a connection to the drained or removed `name`. The wait begins with the
/// status `before`.
pub(super) fn wait_until_unused(
    target: &AdminServer,
    name: &str,
    before: &Status,
    say: TextOutput,
) -> Result<(), ErrorReport> {
    let mut failing_since = None;
    let mut has_printed = false;
    loop {
        match admin::fetch_usage(target, name) {
            Ok(usage) => {
                failing_since = None;
                usage.check(name, before)?;
                if usage.open == 0 || !std::mem::replace(&mut has_printed, true) {
                    say(&format!("open connections to {name}: {}\n", usage.open))?;
                }
                if usage.open == 0 {
                    return Ok(());
                }
            }
            // A node can be without an answer for a moment, for example during an upgrade.
            Err(_) if failing_since.get_or_insert_with(Instant::now).elapsed() < ANSWER_TIMEOUT => {
            }
            Err(error) => return Err(error.into()),
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

/// Returns when `name` is up. `before` is the status from before it became ready.
pub(super) fn wait_until_up(
    target: &AdminServer,
    name: &str,
    before: &Status,
    say: TextOutput,
) -> Result<(), ErrorReport> {
    let (mut rise, began) = (Rise::new(name, before), Instant::now());
    while !rise.is_over(&admin::fetch_status_of(target, name)?, began.elapsed())? {
        std::thread::park_timeout(POLL_INTERVAL);
    }
    say(&format!("{name} is up\n"))
}

/// Warns of each service that has no usable backend besides `SERVICE/BACKEND`, which was just taken
/// out. `undo` returns the command that puts it back.
pub(super) fn warn_of_last_backend(status: &Status, name: &str, undo: fn(&str) -> String) {
    let (service_name, target) = name.split_once('/').unwrap_or_default();
    let (backend_name, _) = target.split_once('/').unwrap_or((target, ""));
    for service in &status.services {
        let (drained, others): (Vec<_>, Vec<_>) = service
            .backends
            .iter()
            .partition(|backend| backend.name == backend_name);
        let is_affected = [&*service.name, "*"].contains(&service_name) && !drained.is_empty();
        let is_other_address = |endpoint: &Endpoint| {
            endpoint.percent > 0 && !target.ends_with(&format!("/{}", endpoint.address))
        };
        let has_other_address = target != backend_name
            && drained
                .iter()
                .flat_map(|backend| &backend.endpoints)
                .any(is_other_address);
        if is_affected && !has_other_address && !others.iter().any(|backend| backend.usable) {
            let service = &service.name;
            let undo = undo(&format!("{service}/{target}"));
            print_error(&format!(
                "warning: `{service}` has no usable backend left, so it serves no new clients\n\
                 hint: `chinthe {undo}` puts this one back\n"
            ));
        }
    }
}

/// `ready` for a whole backend doesn't end the overrides of its addresses.
pub(super) fn warn_of_addresses_out_of_service(backend: &Backend) {
    let out = backend
        .endpoints
        .iter()
        .filter(|one| one.admin != AdminState::Ready && !one.is_removed);
    let out: Vec<&str> = out.map(|one| one.address.as_str()).collect();
    if !out.is_empty() {
        let message = format!(
            "these addresses of `{}` stay out of service: {}",
            backend.name,
            out.join(", ")
        );
        let hint = "`chinthe ready SERVICE/BACKEND/ADDRESS` puts one back";
        print_error(&warning_text(&Failure::new(message, hint)));
    }
}
