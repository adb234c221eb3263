//! The latest events, as an old daemon passes them to a new one.

use std::collections::VecDeque;

use futures_util::{Stream, StreamExt, stream};
use tokio::sync::{oneshot, watch};

use chinthe_report::admin::{MAX_EVENTS, NewEvent};
use chinthe_report::telemetry::Record;

/// The control loop's end. Each event is a line of JSON, so that passing them on takes little time.
pub(crate) struct EventHistory {
    latest: watch::Receiver<VecDeque<String>>,
    inherited: Option<oneshot::Sender<String>>,
}

impl EventHistory {
    /// Also returns the events for the admin server: the inherited ones, then `own`. They begin after [`inherit`](Self::inherit).
    pub(crate) fn new(own: impl Stream<Item = Record>) -> (Self, impl Stream<Item = NewEvent>) {
        let ((inherited, lines), (store, latest)) =
            (oneshot::channel::<String>(), watch::channel(VecDeque::new()));
        let earlier = stream::once(lines).flat_map(|lines| {
            let read = |line: &str| Record::read(serde_json::from_str(line).ok()?);
            stream::iter(lines.unwrap_or_default().lines().filter_map(read).collect::<Vec<_>>())
        });
        let events = earlier.chain(own).map(move |record| {
            let fields = record.document();
            let line =
                serde_json::to_string(&fields).expect("text and numbers can be written as JSON") + "\n";
            store.send_modify(|latest| {
                if latest.len() == MAX_EVENTS {
                    latest.pop_front();
                }
                latest.push_back(line);
            });
            NewEvent { time: record.at, fields }
        });
        (Self { latest, inherited: Some(inherited) }, events)
    }

    /// Sets the events of the old daemon. Only the first call counts.
    pub(crate) fn inherit(&mut self, lines: String) {
        // Fails if the admin server has ended.
        let _ = self.inherited.take().map(|inherited| inherited.send(lines));
    }

    pub(crate) fn save(&self) -> String {
        self.latest.borrow().iter().map(String::as_str).collect()
    }
}
