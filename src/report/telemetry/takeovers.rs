//! The latest takeovers in the cluster, as the timeline has them.
//!
//! Each node exports all of them. So a takeover reaches Prometheus even if the new holder restarts
//! before the next scrape, and a dashboard can count it without the arithmetic of counters.

use std::collections::BTreeMap;
use std::ops::Range;

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::families::Families;
use super::record::Record;
use crate::status::Vip;
use chinthe_core::Cause;

/// The names of the events that describe a takeover.
pub const TAKEOVER_EVENTS: [&str; 2] = [RELEASED, COMPLETE];
const RELEASED: &str = "vip.released";
const COMPLETE: &str = "failover.complete";

/// The age at which a takeover has a series. By its beginning, the other nodes' events have usually arrived.
const AGE: Range<SignedDuration> = SignedDuration::from_secs(1)..SignedDuration::from_mins(5);

/// The time in which the former holder's event reaches even a node that has just started.
const RELEASE_WAIT: SignedDuration = SignedDuration::from_secs(10);

/// Adds `chinthe_takeover_seconds` for the `events` of the timeline.
pub(super) fn add(families: &mut Families<'_>, vips: &[Vip], events: &[Record], now: Timestamp) {
    let mut add = |[vip, holder, cause, trace_id]: [&str; 4], seconds: f64| {
        let labels = [
            ("vip", vip),
            ("holder", holder),
            ("cause", cause),
            ("trace_id", trace_id),
        ];
        families.add("chinthe_takeover_seconds", &labels, seconds,
            "Duration of each takeover by any node in the last 5 minutes, with the former holder's cause. Each VIP also has a series with the cause `none`, which is always 0.");
    };
    for vip in vips {
        add([&vip.name, "", "none", ""], 0.0);
    }
    // A scrape with one series twice would be invalid, and a peer chooses these labels.
    let mut takeovers = BTreeMap::new();
    for event in events {
        let milliseconds = event.fields.get("total_ms").and_then(Value::as_f64);
        // A VIP that a reload has removed leaves no series behind.
        if event.name() == COMPLETE
            && vips.iter().any(|vip| vip.name == text(event, "vip"))
            && AGE.contains(&now.duration_since(event.at))
            && let Some(milliseconds) = milliseconds
            && let Some(cause) = cause(event, events, now)
        {
            let labels = [
                text(event, "vip"),
                event.node(),
                cause,
                text(event, "trace_id"),
            ];
            takeovers.insert(labels, milliseconds / 1000.0);
        }
    }
    for (labels, seconds) in takeovers {
        add(labels, seconds);
    }
}

fn text<'a>(event: &'a Record, field: &str) -> &'a str {
    let value = event.fields.get(field).and_then(Value::as_str);
    value.unwrap_or_default()
}

/// Why the former holder has released the VIP. Without such an event, the new holder's cause: the
/// guard of a crashed daemon resigns without one. `None` while the event may still arrive, because a
/// series with another cause would count as a second takeover.
fn cause<'a>(takeover: &'a Record, events: &'a [Record], now: Timestamp) -> Option<&'a str> {
    let own_cause = text(takeover, "cause");
    if own_cause != Cause::Resignation.as_str() {
        return Some(own_cause);
    }
    let term = |event: &Record| event.fields.get("term").and_then(Value::as_u64);
    let former_term = term(takeover).and_then(|term| term.checked_sub(1));
    let release = events.iter().rfind(|event| {
        event.name() == RELEASED
            && text(event, "vip") == text(takeover, "vip")
            && term(event) == former_term
    });
    match release {
        Some(release) => Some(text(release, "cause")),
        None if now.duration_since(takeover.at) < RELEASE_WAIT => None,
        None => Some(own_cause),
    }
}
