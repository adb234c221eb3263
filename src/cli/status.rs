//! `chinthe status`: the cluster as one node sees it.

use std::io;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use super::admin_target;
use super::arguments::StatusArguments;
use crate::output::Screen;
use crate::output::{print, print_if_open, print_report, print_styled};
use chinthe_config::ErrorReport;
use chinthe_report::admin::{AdminServer, fetch_service_status, fetch_status_json};
use chinthe_report::status::{Status, text};

/// The exit status if the cluster has a problem.
const DEGRADED: u8 = 3;
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Moves the cursor to the top, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

pub(super) fn run(arguments: &StatusArguments) -> Result<ExitCode, ErrorReport> {
    let target = admin_target::target(&arguments.target)?;
    let service = arguments.service.as_deref();
    if arguments.watch {
        // A wrong target or name is an error, unlike a node that stops answering.
        fetch_status_json(&target, service)?;
        return watch(&target, service, arguments.json);
    }
    let is_degraded = if arguments.json {
        let (json, is_degraded) = fetch_status_json(&target, service)?;
        print(&json)?;
        is_degraded
    } else {
        let status = fetch_service_status(&target, service)?;
        let width = Screen::of(&io::stdout()).width;
        print_report(&text::render(&status, None, width))?;
        status.is_degraded()
    };
    Ok(if is_degraded {
        ExitCode::from(DEGRADED)
    } else {
        ExitCode::SUCCESS
    })
}

/// Prints the status until the reader closes the pipe. While the node doesn't answer, the error
/// takes the place of the status.
fn watch(
    target: &AdminServer,
    service: Option<&str>,
    as_json: bool,
) -> Result<ExitCode, ErrorReport> {
    let mut earlier: Option<(Status, Instant)> = None;
    loop {
        let screen = Screen::of(&io::stdout());
        let shown = if as_json {
            match fetch_status_json(target, service) {
                // JSON has line breaks only between its values.
                Ok((json, _)) => json.lines().map(str::trim_start).collect(),
                Err(error) => serde_json::json!({ "error": error.to_string() }).to_string(),
            }
        } else {
            match fetch_service_status(target, service) {
                Ok(status) => {
                    let since = earlier.as_ref().map(|(status, at)| (status, at.elapsed()));
                    let text = text::render(&status, since, screen.width);
                    earlier = Some((status, Instant::now()));
                    frame(screen, &text)
                }
                Err(error) => frame(screen, &format!("error: {error}; trying again\n")),
            }
        };
        let print = if as_json { print_if_open } else { print_styled };
        if !print(&format!("{shown}\n"))? {
            return Ok(ExitCode::SUCCESS);
        }
        std::thread::park_timeout(WATCH_INTERVAL);
    }
}

/// The text with the time. A terminal gets only the lines that fit, so that the verdict stays
/// visible.
fn frame(screen: Screen, text: &str) -> String {
    let clear = if screen.can_redraw { CLEAR } else { "" };
    let text = screen.format(text);
    // The time and the cursor need a line each.
    let lines: Vec<&str> = text
        .split('\n')
        .take(screen.height.saturating_sub(2))
        .collect();
    format!("{clear}{:.0}\n{}", jiff::Timestamp::now(), lines.join("\n"))
}
