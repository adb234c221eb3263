//! Brings the evidence about silent backends from the proxy and the other nodes to the core's
//! [`Silences`], and their verdict to the proxy and the status.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use chinthe_cluster::publish::{Directory, Pair, keys};
use chinthe_config::Config;
use chinthe_core::{EndpointId, SavedSilences, Silences, Time};
use chinthe_proxy::Proxy;
use chinthe_wire::member_id;

/// The ages in the reports change all the time, so a shorter interval would flood gossip.
const INTERVAL: Duration = Duration::from_millis(900);
/// A report has about 90 bytes, and 170 at most.
const REPORTS_PER_SLOT: usize = 55;

#[derive(Default)]
pub(crate) struct SilentBackends {
    pub(super) evidence: Silences,
    pub(super) verdict: Arc<BTreeSet<EndpointId>>,
    has_published: bool,
    due_at: Time,
}

impl SilentBackends {
    /// The first status of a new daemon has the old one's verdict.
    pub(super) fn restore(&mut self, saved: SavedSilences, now: Time) {
        self.evidence.restore(saved);
        self.verdict = self.evidence.silent(now).into();
    }

    /// The silent addresses of the services whose backends are meant to reply.
    pub(super) fn where_replies_are_due(&self, config: &Config) -> BTreeSet<EndpointId> {
        let one_way = config.services.iter().filter(|service| !service.replies);
        let excused: BTreeSet<_> =
            (one_way.flat_map(|one| &one.backends).map(|one| one.id)).collect();
        let silent = self.verdict.iter().copied();
        silent.filter(|id| !excused.contains(&id.backend)).collect()
    }

    /// Returns the values to publish, if there are new ones or the verdict may have changed.
    pub(super) fn update_if_due(
        &mut self,
        proxy: &Proxy,
        directory: &Directory,
        now: Time,
    ) -> Option<Vec<Pair>> {
        if now < self.due_at {
            return None;
        }
        self.due_at = now + INTERVAL;
        let live = directory.members.iter().filter(|(_, entry)| entry.live);
        let others = live.map(|(name, entry)| {
            let reports = keys::SILENCES.read(&entry.values).concat();
            (member_id(name), reports)
        });
        (self.evidence).update(&proxy.take_reply_evidence(), others.collect(), now);
        let verdict = self.evidence.silent(now);
        // An address that returns to a pool needs its mark again.
        let has_verdict = !verdict.is_empty() || !self.verdict.is_empty();
        if has_verdict {
            proxy.set_silent(&verdict);
            self.verdict = verdict.into();
        }
        let reports = self.evidence.reports(now);
        let had_published = std::mem::replace(&mut self.has_published, !reports.is_empty());
        (had_published || self.has_published || has_verdict)
            .then(|| keys::SILENCES.write(reports.chunks(REPORTS_PER_SLOT).map(<[_]>::to_vec)))
    }
}
