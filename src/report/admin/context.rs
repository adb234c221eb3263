//! What the endpoints share: the daemon, the client, the latest events, and the request counts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::access::{ListenerLimit, Transport};
use super::daemon::{Daemon, RequestCounts};
use super::events::EventLog;
use super::host_names::HostNames;

/// Everything that an endpoint needs for its reply.
pub(super) struct Context {
    pub(super) daemon: Box<dyn Daemon>,
    pub(super) names: HostNames,
    pub(super) events: EventLog,
    pub(super) requests: RequestCounter,
    pub(super) owed_replies: watch::Sender<()>,
}

/// The client at the other end of a connection.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) transport: Transport,
    pub(super) limit: ListenerLimit,
    /// Limits how many clients of the same listener can follow the event stream at once.
    pub(super) subscribers: Arc<Semaphore>,
    /// When the client last sent a request or took an event.
    pub(super) last_active: Rc<Cell<Instant>>,
    /// After this time without activity the connection is closed.
    pub(super) idle_timeout: Duration,
}

/// Counts requests by path and status code.
#[derive(Debug)]
pub(super) struct RequestCounter(RefCell<BTreeMap<(&'static str, u16), u64>>);

/// The label for all unknown paths. They share one, so that clients cannot create metric series.
const OTHER: &str = "other";

impl RequestCounter {
    /// Starts with a zero for each path, as Prometheus recommends.
    pub(super) fn new(paths: impl Iterator<Item = &'static str>) -> Self {
        let ok = paths.map(|path| ((path, StatusCode::OK.as_u16()), 0));
        Self(RefCell::new(
            ok.chain([((OTHER, StatusCode::NOT_FOUND.as_u16()), 0)])
                .collect(),
        ))
    }

    pub(super) fn count(&self, path: Option<&'static str>, status: StatusCode) {
        *self
            .0
            .borrow_mut()
            .entry((path.unwrap_or(OTHER), status.as_u16()))
            .or_default() += 1;
    }

    pub(super) fn counts(&self) -> RequestCounts {
        self.0
            .borrow()
            .iter()
            .map(|((path, status), count)| (*path, *status, *count))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_known_path_has_a_count_from_the_start_and_unknown_paths_share_one() {
        let requests = RequestCounter::new(["/", "/metrics"].into_iter());
        requests.count(Some("/metrics"), StatusCode::OK);
        requests.count(Some("/metrics"), StatusCode::METHOD_NOT_ALLOWED);
        requests.count(None, StatusCode::NOT_FOUND);
        requests.count(None, StatusCode::NOT_FOUND);
        let counts = [
            ("/", 200, 0),
            ("/metrics", 200, 1),
            ("/metrics", 405, 1),
            ("other", 404, 2),
        ];
        assert_eq!(requests.counts(), counts);
    }
}
