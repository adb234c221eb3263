//! `chinthe status`: the cluster as one node sees it.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use super::admin_target;
use super::arguments::StatusArguments;
use super::output::{print, print_if_open};
use super::terminal::Screen;
use chinthe_config::ErrorReport;
use chinthe_report::admin::{Target, fetch_status};
use chinthe_report::status::text;

/// The exit status if the cluster has a problem.
const DEGRADED: u8 = 3;
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Moves the cursor to the top, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

pub(super) fn run(arguments: &StatusArguments) -> Result<ExitCode, ErrorReport> {
    let target = admin_target::target(&arguments.target)?;
    let (json, status) = fetch_status(&target)?;
    if arguments.watch {
        return watch(&target, arguments.json);
    }
    let screen = Screen::of(&io::stdout());
    print(&if arguments.json { json } else { screen.format(&text::render(&status, screen.width)) })?;
    Ok(if status.is_degraded() { ExitCode::from(DEGRADED) } else { ExitCode::SUCCESS })
}

/// Prints the status until the reader closes the pipe. While the node doesn't answer, the error takes the place of the status.
fn watch(target: &Target, as_json: bool) -> Result<ExitCode, ErrorReport> {
    loop {
        let screen = Screen::of(&io::stdout());
        let shown = match (fetch_status(target), as_json) {
            // JSON has line breaks only between its values.
            (Ok((json, _)), true) => json.lines().map(str::trim_start).collect(),
            (Err(error), true) => serde_json::json!({ "error": error.to_string() }).to_string(),
            (Ok((_, status)), false) => frame(screen, &text::render(&status, screen.width)),
            (Err(error), false) => frame(screen, &format!("error: {error}; trying again\n")),
        };
        if !print_if_open(&format!("{shown}\n"))? {
            return Ok(ExitCode::SUCCESS);
        }
        std::thread::park_timeout(WATCH_INTERVAL);
    }
}

/// The text with the time. Of a long text a terminal shows the end, which has the problems.
fn frame(screen: Screen, text: &str) -> String {
    let clear = if screen.can_redraw { CLEAR } else { "" };
    format!("{clear}{:.0}\n{}", jiff::Timestamp::now(), screen.format(text))
}
