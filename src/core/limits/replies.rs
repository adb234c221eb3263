//! Whether the health checks of a backend's address get replies. A node that gets none leaves its
//! places to a node that does.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::Time;
use crate::services::CheckRun;

/// After a backend has been silent for all nodes, each of them has had a reply within this time,
/// unless it is still cut off.
const RECOVERY_TIME: Duration = Duration::from_secs(15);

/// The present series of health checks with a reply of any kind, or without one.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Replies {
    /// When the first check of the series has ended. Zero for the replies since the start.
    since: Time,
    /// When the latest check began.
    checked_at: Time,
    is_silent: bool,
}

impl Replies {
    pub(super) fn record(&mut self, run: &CheckRun<'_>) {
        let is_silent = run.has_no_reply();
        if std::mem::replace(&mut self.is_silent, is_silent) != is_silent {
            self.since = run.time.end;
        }
        self.checked_at = run.time.start;
    }

    /// For how long the checks have had no reply. `None` if the latest one has had one.
    pub(super) fn silence(&self, now: Time) -> Option<Duration> {
        self.is_silent.then(|| now.since(self.since))
    }

    /// Whether the backend has answered this node during the `silence` that another node reports. A
    /// silence that both nodes have had shows nothing, although one of them sees its end first.
    pub(super) fn has_replied_during(&self, silence: Duration, now: Time) -> bool {
        let began_at = now - silence;
        !self.is_silent
            && self.checked_at >= began_at
            && (self.since <= began_at || self.since + RECOVERY_TIME <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::CheckFailure::{self, Refused, Status, Timeout};

    #[test]
    fn only_a_reply_during_the_silence_of_another_node_shows_that_this_node_is_cut_off() {
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        // The other node has had no reply since second 100.
        let shows_cut = |checks: &[(u64, Option<CheckFailure>)], now| {
            let mut replies = Replies::default();
            for (second, failure) in checks {
                replies.record(&CheckRun {
                    failure: failure.as_ref(),
                    ..CheckRun::regular(None, true, at(*second))
                });
            }
            replies.has_replied_during(at(now).since(at(100)), at(now))
        };
        assert!(shows_cut(&[(101, None)], 102));
        assert!(shows_cut(&[(101, Some(Status(503)))], 102));
        assert!(!shows_cut(&[(99, None)], 102));
        assert!(!shows_cut(&[(101, None), (102, Some(Refused))], 200));
        let after_outage = [(101, Some(Timeout)), (110, None)];
        assert!(!shows_cut(&after_outage, 111));
        assert!(shows_cut(&after_outage, 125));
    }
}
