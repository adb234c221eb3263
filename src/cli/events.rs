//! `chinthe events`: the latest events of the cluster, and with `--follow` all new ones.

use std::ops::ControlFlow;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use super::admin_target;
use super::arguments::EventsArguments;
use crate::output::Screen;
use crate::output::{print_error, print_if_open, print_styled};
use chinthe_config::{ErrorReport, Failure};
use chinthe_report::admin::{
    AdminServer, EventList, StoredEvent, VersionVector, fetch_events, fetch_status_json,
    follow_events,
};
use chinthe_report::telemetry::{Record, timeline};

/// The pause before connecting again.
const RETRY: Duration = Duration::from_secs(1);
/// `--follow` prints events when no further one has arrived for this time. A cause can arrive after
/// its effect, and the nodes report a backend one after the other.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// `--follow` delays no event for much longer than this.
const LONGEST_DELAY: Duration = Duration::from_secs(2);
/// How many followed events can wait for a slow reader of the output.
const QUEUE_EVENTS: usize = 1024;

pub(super) fn run(arguments: &EventsArguments) -> Result<(), ErrorReport> {
    let target = admin_target::target(&arguments.target)?;
    let mut list = fetch_events(&target)?;
    check_nodes(&list, arguments.node.as_deref())?;
    let stored = std::mem::take(&mut list.events);
    if let Some(name) = &arguments.service {
        // A removed service still has its events. Any other name has to be in the node's file.
        let mut records = (stored.iter()).filter_map(|event| Record::read(event.fields.clone()));
        if !records.any(|record| service_of(&record) == Some(name)) {
            fetch_status_json(&target, Some(name))?;
        }
    }
    let last_id = stored.iter().map(|event| event.id).max();
    let mut printer = Printer {
        arguments,
        list,
        printed: VersionVector::new(),
    };
    let mut text = printer.text(stored);
    let print = if arguments.json {
        print_if_open
    } else {
        print_styled
    };
    if !arguments.follow {
        return Ok(print(&text).map(drop)?);
    }
    let (sender, events) = sync_channel(QUEUE_EVENTS);
    std::thread::spawn(move || follow(&target, last_id.unwrap_or(0), &sender));
    while print(&text)?
        && let Some(batch) = next_batch(&events)
    {
        text = printer.text(batch);
    }
    Ok(())
}

/// Fails if the node of `--node` is unknown. Prints a note about the nodes whose events are missing.
fn check_nodes(list: &EventList, selected: Option<&str>) -> Result<(), Failure> {
    let asked = &list.node;
    if let Some(name) = selected
        && !list.nodes.iter().any(|node| node == name)
    {
        return Err(Failure::new(
            format!("the cluster has no node `{name}`"),
            format!("its nodes are {}", list.nodes.join(", ")),
        ));
    }
    let mut missing = list.nodes.clone();
    missing.retain(|node| selected.is_none_or(|name| name == node));
    missing.retain(|node| {
        list.events
            .iter()
            .all(|event| event.fields.get("node").is_none_or(|name| name != node))
    });
    if !missing.is_empty() {
        print_error(&format!(
            "note: `{asked}` has no events of {}. A node sends none if it is unreachable\n",
            missing.join(", ")
        ));
    }
    Ok(())
}

/// Passes on the events with an id above `last_id`, and connects again after an error.
fn follow(target: &AdminServer, mut last_id: u64, events: &SyncSender<StoredEvent>) {
    let mut reported = false;
    while let Err(error) = follow_events(target, last_id, |event| {
        last_id = event.id;
        reported = false;
        match events.send(event) {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    }) {
        if !reported {
            print_error(&format!("note: {error}; trying again\n"));
            reported = true;
        }
        std::thread::park_timeout(RETRY);
    }
}

/// The service that an event names, or `*`.
fn service_of(record: &Record) -> Option<&str> {
    let text = |field| record.fields.get(field).and_then(|value| value.as_str());
    text("service").or_else(|| Some(text("target")?.split_once('/')?.0))
}

/// An override or a block for all services is about each one.
fn is_about_service(record: &Record, name: &str) -> bool {
    match service_of(record) {
        Some(service) => service == name || service == "*",
        None => record.is_about_block(),
    }
}

/// Waits for an event, and for those that follow it closely.
fn next_batch(events: &Receiver<StoredEvent>) -> Option<Vec<StoredEvent>> {
    let mut batch = vec![events.recv().ok()?];
    let began_at = Instant::now();
    while began_at.elapsed() < LONGEST_DELAY
        && let Ok(event) = events.recv_timeout(QUIET_TIME)
    {
        batch.push(event);
    }
    Some(batch)
}

struct Printer<'a> {
    arguments: &'a EventsArguments,
    /// The first reply of the node, without its events.
    list: EventList,
    /// The events that were printed. A node that restarts gets them again from the others, and gives
    /// them new ids.
    printed: VersionVector,
}

impl Printer<'_> {
    /// The selected events in the order of time, as JSON or as sentences.
    fn text(&mut self, events: Vec<StoredEvent>) -> String {
        let mut selected = Vec::new();
        for event in events {
            if let Some(record) = Record::read(event.fields.clone())
                && self.is_selected(&record)
                && self.mark_printed(&record)
            {
                selected.push((record, event));
            }
        }
        selected.sort_by_key(|(record, _)| record.at);
        let (records, events): (Vec<_>, Vec<_>) = selected.into_iter().unzip();
        if self.arguments.json {
            let json = |event| {
                serde_json::to_string(event).expect("text and numbers can be written as JSON")
            };
            return events.iter().map(|event| json(event) + "\n").collect();
        }
        let colour = Screen::of(&std::io::stdout()).has_colour;
        let lines = timeline::lines(records, &self.list.nodes);
        lines.iter().map(|line| line.text(colour) + "\n").collect()
    }

    fn is_selected(&self, record: &Record) -> bool {
        let EventsArguments {
            since,
            until,
            node,
            service,
            ..
        } = self.arguments;
        since.is_none_or(|since| record.at >= since)
            && until.is_none_or(|until| record.at < until)
            && service
                .as_ref()
                .is_none_or(|service| is_about_service(record, service))
            && node.as_ref().is_none_or(|node| node == record.node())
    }

    /// Returns false if the event was printed before.
    fn mark_printed(&mut self, record: &Record) -> bool {
        let Some((run, sequence)) = record.position() else {
            return true;
        };
        let last = self.printed.entry(run).or_default();
        let is_new = sequence > *last;
        *last = sequence.max(*last);
        is_new
    }
}
