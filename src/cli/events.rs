//! `chinthe events`: the latest events of a node, and with `--follow` all new ones.

use std::ops::ControlFlow;
use std::time::Duration;

use super::admin_target;
use super::arguments::EventsArguments;
use super::output::{print, print_error, print_if_open};
use super::terminal::Screen;
use chinthe_config::ErrorReport;
use chinthe_report::admin::{ServerAddress, StoredEvent, fetch_events, follow_events};
use chinthe_report::telemetry::Record;

/// The pause before connecting again.
const RETRY: Duration = Duration::from_secs(1);

pub(super) fn run(arguments: &EventsArguments) -> Result<(), ErrorReport> {
    let target = admin_target::target(&arguments.target)?;
    if arguments.follow {
        return follow(&target, arguments);
    }
    let events = fetch_events(&target)?.events;
    let text: String = events
        .into_iter()
        .filter_map(|event| line(&event, arguments))
        .collect();
    print(&text)
}

/// Prints events until the reader closes the pipe. Connects again after an error, unless no event
/// has arrived before.
fn follow(target: &ServerAddress, arguments: &EventsArguments) -> Result<(), ErrorReport> {
    let mut last_id = 0;
    let mut reported = false;
    loop {
        let result = follow_events(target, last_id, |event| {
            last_id = event.id;
            reported = false;
            match line(&event, arguments).map_or(Ok(true), |line| print_if_open(&line)) {
                Ok(true) => ControlFlow::Continue(()),
                Ok(false) | Err(_) => ControlFlow::Break(()),
            }
        });
        match result {
            Ok(()) => return Ok(()),
            Err(error) if last_id == 0 => return Err(error.into()),
            Err(error) => {
                if !reported {
                    print_error(&format!("note: {error}; trying again\n"));
                    reported = true;
                }
                std::thread::park_timeout(RETRY);
            }
        }
    }
}

/// An event as JSON or as a sentence. `None` if it is too old, or if this version can't read its
/// format.
fn line(event: &StoredEvent, arguments: &EventsArguments) -> Option<String> {
    let record = Record::read(event.fields.clone());
    if record
        .as_ref()
        .zip(arguments.since)
        .is_some_and(|(record, since)| record.at < since)
    {
        return None;
    }
    if arguments.json {
        let json = serde_json::to_string(event).expect("text and numbers can be written as JSON");
        return Some(json + "\n");
    }
    Some(record?.short_line(Screen::of(&std::io::stdout()).has_colour) + "\n")
}
