//! The latest events, as an old daemon passes them to a new one.

use tokio::sync::oneshot;

use chinthe_report::admin::EventLog;
use chinthe_report::telemetry::{Record, log};

/// The control loop's handle for the log of recent events.
pub(crate) struct EventHistory {
    pub(crate) log: EventLog,
    inherited: Option<oneshot::Sender<String>>,
}

impl EventHistory {
    /// Returns the history and the task that fills it. The task waits for
    /// [`inherit`](Self::inherit), stores the old daemon's events, and then stores those from
    /// `own`.
    pub(crate) fn new(mut own: log::Events) -> (Self, impl Future<Output = ()>) {
        let log = EventLog::default();
        let (inherited, lines) = oneshot::channel();
        let history = Self {
            log: log.clone(),
            inherited: Some(inherited),
        };
        let store = async move {
            let read = |line: &str| Record::read(serde_json::from_str(line).ok()?);
            for record in lines.await.unwrap_or_default().lines().filter_map(read) {
                log.push(&record);
            }
            while let Some(record) = own.recv().await {
                log.push(&record);
            }
        };
        (history, store)
    }

    /// Sets the events of the old daemon. Only the first call counts.
    pub(crate) fn inherit(&mut self, lines: String) {
        // The send fails only if the background thread has ended.
        let _ = self.inherited.take().map(|inherited| inherited.send(lines));
    }
}
