//! When the driver publishes a snapshot, and which changes it reports in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::report::problem_watch::{ProblemWatch, merge};
use crate::report::snapshot::{Snapshot, StatusSource, VipFacts};
use chinthe_core::{Core, MemberState, Time};
use chinthe_proxy::Counters;
use chinthe_report::status::{Problem, ProblemKind};
use chinthe_report::telemetry::{Event, Metrics};

/// The latest snapshot is never older, because some values change with time alone.
const MAX_AGE: Duration = Duration::from_secs(1);

/// Publishes a snapshot when the status has changed, and reports changed members in the log.
pub(crate) struct StatusPublisher {
    snapshots: watch::Sender<Arc<Snapshot>>,
    published_at: Time,
    /// The core's revision in the latest snapshot.
    revision: u64,
    /// The VIPs in the latest snapshot.
    vips: Vec<VipFacts>,
    /// Something else has changed since the latest snapshot.
    has_changed: bool,
    was_ready: bool,
    /// The last state of every member that this node has ever seen, by name.
    members: BTreeMap<String, MemberState>,
    problems: ProblemWatch,
    /// The present problems that the log has already.
    logged: BTreeSet<(ProblemKind, String)>,
}

impl StatusPublisher {
    /// Publishes the first snapshot, too.
    pub(crate) fn new(source: &StatusSource<'_>, metrics: &Arc<Metrics>) -> Self {
        let mut snapshot = source.snapshot(BTreeMap::new(), metrics);
        let mut problems = ProblemWatch::default();
        snapshot.status.problems = Some(problems.update(snapshot.status.find_problems(), source.now));
        Self {
            snapshots: watch::Sender::new(Arc::new(snapshot)),
            published_at: source.now,
            revision: source.core.revision(),
            vips: source.vips.to_vec(),
            has_changed: true,
            was_ready: false,
            members: BTreeMap::new(),
            problems,
            logged: BTreeSet::new(),
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.snapshots.subscribe()
    }

    /// Has the next call of [`is_due`](Self::is_due) return true.
    pub(crate) fn mark_changed(&mut self) {
        self.has_changed = true;
    }

    /// The latest snapshot is so old that a new one is due although nothing has changed.
    pub(crate) fn is_overdue(&self, now: Time) -> bool {
        now.since(self.published_at) > MAX_AGE
    }

    pub(crate) fn is_due(&self, core: &Core, vips: &[VipFacts], now: Time) -> bool {
        self.has_changed || self.is_overdue(now) || self.revision != core.revision() || self.vips != vips
    }

    /// `others` are the problems that other nodes see. Returns those that this node sees.
    pub(crate) fn publish(
        &mut self,
        source: &StatusSource<'_>,
        counters: &Counters,
        others: Vec<(String, Problem)>,
        targets: BTreeMap<String, String>,
        metrics: &Arc<Metrics>,
    ) -> Vec<Problem> {
        let mut snapshot = source.snapshot(targets, metrics);
        let found = snapshot.status_with_traffic(counters).find_problems();
        let problems = self.problems.update(found, source.now);
        snapshot.status.problems = Some(merge(problems.clone(), others));
        self.snapshots.send_replace(Arc::new(snapshot));
        self.published_at = source.now;
        self.revision = source.core.revision();
        self.vips = source.vips.to_vec();
        self.has_changed = false;
        problems
    }

    /// Logs each of this node's `problems` when it begins, with its hint.
    pub(crate) fn report_problems(&mut self, problems: &[Problem]) {
        let before = std::mem::take(&mut self.logged);
        for Problem { kind, subject, message, hint } in problems {
            let key = (*kind, subject.clone());
            if kind.degrades() && *kind != ProblemKind::NodeStarting && !before.contains(&key) {
                tracing::warn!(problem = kind.as_str(), hint, "{message}");
            }
            self.logged.insert(key);
        }
    }

    /// A stopping node has reported the stop instead.
    pub(crate) fn report_readiness(&mut self, core: &Core, node: &str, is_stopping: bool) {
        let is_ready = core.is_ready();
        if std::mem::replace(&mut self.was_ready, is_ready) == is_ready {
            return;
        }
        if is_ready {
            Event::NodeReady { node }.emit();
        } else if !is_stopping {
            Event::NodeNotReady { node }.emit();
        }
    }

    pub(crate) fn report_members(&mut self, core: &Core, metrics: &Metrics, now: Time) {
        for (_, member) in core.members().iter() {
            let (name, state) = (member.name(), member.state(now));
            if self.members.get(name) == Some(&state) {
                continue;
            }
            self.has_changed = true;
            let event = match (self.members.insert(name.to_owned(), state), state) {
                (None, _) => {
                    let address = &member.address().to_string();
                    Event::MemberJoined { member: name, address, state: state.as_str() }.emit();
                    metrics.counters.member_transitions.with([state.as_str()]).inc();
                    continue;
                }
                // Only the end of a suspicion is reported.
                (_, MemberState::Suspect)
                | (Some(MemberState::Suspect | MemberState::Alive), MemberState::Alive) => {
                    continue;
                }
                (Some(from), MemberState::Alive) => {
                    Event::MemberReturned { member: name, from: from.as_str() }
                }
                (_, MemberState::Dead) => Event::MemberDead { member: name },
                (_, MemberState::Left) => Event::MemberLeft { member: name },
            };
            metrics.counters.member_transitions.with([state.as_str()]).inc();
            event.emit();
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::cluster::expected_nodes::ExpectedNodes;
    use crate::report::incidents::Incidents;
    use crate::start::example;

    #[test]
    fn a_snapshot_is_due_after_a_change_and_once_a_second() {
        let (config, identity, mut core) = example::node();
        let metrics = Arc::new(Metrics::new(&config, ""));
        let vip = |fence_missing: Option<String>| VipFacts {
            since: Timestamp::UNIX_EPOCH,
            address_present: false,
            fence_missing,
            foreign_address: None,
            knows_subnet: true,
            draining: None,
            failover: None,
        };
        let vips = vec![vip(None); config.vips.len()];
        let mut source = StatusSource {
            core: &core,
            config: &config,
            identity: &identity,
            digest: "",
            vips: &vips,
            check_results: &BTreeMap::new(),
            secret_ids: &[].into(),
            incidents: &Incidents::default(),
            expected_nodes: &ExpectedNodes::default(),
            forwarding: None,
            started_at: Time::ZERO,
            now: Time::ZERO,
        };
        let publish = |publisher: &mut StatusPublisher, source: &StatusSource<'_>| {
            publisher.publish(source, &Counters::default(), Vec::new(), BTreeMap::new(), &metrics);
        };
        let mut publisher = StatusPublisher::new(&source, &metrics);
        publish(&mut publisher, &source);
        let now = Time::ZERO + MAX_AGE;
        assert!(!publisher.is_due(&core, &vips, now));
        assert!(publisher.is_due(&core, &vips, now + Duration::from_millis(1)), "the snapshot is too old");
        assert!(publisher.is_due(&core, &[vip(Some("it failed".into()))], now));
        publisher.mark_changed();
        assert!(publisher.is_due(&core, &vips, now));
        source.now = now;
        publish(&mut publisher, &source);
        assert!(!publisher.is_due(&core, &vips, now));
        let service = core.services()[0].id();
        core.handle(chinthe_core::Input::Listening { service, listening: true }, now);
        assert!(publisher.is_due(&core, &vips, now), "the core has changed");
    }
}
