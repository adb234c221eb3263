//! `/api/v1/events`: the latest events, as a list or as an endless stream.

use std::num::ParseIntError;
use std::rc::Rc;

use futures_util::StreamExt;
use http_body_util::StreamBody;
use hyper::{Request, StatusCode, header};

use super::access::Visitor;
use super::context::{Client, Context};
use super::events::{EventList, StoredEvent};
use super::http::{Reply, header_items, is_media_type, json, parameter, problem, streamed};
use super::reader::Reader;

const EVENT_STREAM: &str = "text/event-stream";
/// The header in which a reconnecting browser sends the id of the last event that it received.
const LAST_EVENT_ID: &str = "last-event-id";

/// A stream without events sends this many comments within the idle timeout, to keep the connection
/// open.
const KEEPALIVES: u32 = 3;

/// Whether the request's `Accept` header asks for the event stream instead of the list.
pub(super) fn wants_stream<B>(request: &Request<B>) -> bool {
    header_items(request.headers(), header::ACCEPT).any(|range| is_media_type(range, EVENT_STREAM))
}

/// Replies with all stored events in the order of time, or with `after=ID` only those that have
/// arrived later.
pub(super) fn list(query: &str, reader: &Reader, context: &Context) -> Reply {
    let Ok(after) = after_parameter(query) else {
        return invalid_id();
    };
    let members = context.daemon.members();
    let own = members.iter().find(|member| member.own);
    let mut events = context.events.after(after);
    events.sort_by_key(|(_, record)| record.at);
    json(&EventList {
        nodes: context.events.nodes(&members),
        node: own.map(|own| own.name.clone()).unwrap_or_default(),
        dropped: context.daemon.dropped_events(),
        events: events
            .into_iter()
            .map(|(id, record)| StoredEvent::new(id, &reader.event(record)))
            .collect(),
    })
}

/// Replies with a stream of server-sent events: the stored ones and then each new one, in the
/// order of their arrival.
pub(super) fn stream<B>(
    request: &Request<B>,
    visitor: &Visitor,
    client: &Client,
    context: &Rc<Context>,
) -> Reply {
    let after = match request.headers().get(LAST_EVENT_ID) {
        Some(id) => id.to_str().ok().and_then(|id| id.parse().ok()),
        None => after_parameter(request.uri().query().unwrap_or_default()).ok(),
    };
    let Some(after) = after else {
        return invalid_id();
    };
    let Some(subscription) = context
        .events
        .subscribe(after, visitor.reader(), &client.subscribers)
    else {
        let detail =
            "too many clients follow the events: ask for the list, without `text/event-stream`";
        return problem(StatusCode::SERVICE_UNAVAILABLE, detail);
    };
    let keepalive = client.idle_timeout / KEEPALIVES;
    let events = subscription.into_stream(Rc::clone(&client.last_active), keepalive);
    // The stream ends when a reload has revoked or changed its token.
    let (token, context) = (visitor.token.clone(), Rc::clone(context));
    let is_valid = move || {
        token
            .as_ref()
            .is_none_or(|own| context.daemon.tokens().contains(own))
    };
    let events = events.take_while(move |_| std::future::ready(is_valid()));
    streamed(StatusCode::OK, EVENT_STREAM, StreamBody::new(events))
}

fn after_parameter(query: &str) -> Result<u64, ParseIntError> {
    parameter(query, "after").map_or(Ok(0), |id| id.parse())
}

fn invalid_id() -> Reply {
    problem(
        StatusCode::BAD_REQUEST,
        "`after` and `Last-Event-ID` must be the `id` of an event",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_media_type_of_server_sent_events_selects_the_stream() {
        let request = |accept: &str| Request::get("/").header(header::ACCEPT, accept).body(());
        for accept in ["text/event-stream", "text/html, Text/Event-Stream;q=0.9"] {
            assert!(
                wants_stream(&request(accept).expect("a valid request")),
                "{accept}"
            );
        }
        for accept in ["*/*", "application/json", ""] {
            assert!(
                !wants_stream(&request(accept).expect("a valid request")),
                "{accept}"
            );
        }
        assert!(!wants_stream(
            &Request::get("/").body(()).expect("a valid request")
        ));
    }
}
