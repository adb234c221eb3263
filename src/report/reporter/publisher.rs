//! Passes snapshots of the control loop's state to the other threads, and logs changes of this
//! node's readiness and of the members.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{oneshot, watch};

use crate::status::{LazyObservation, Snapshot};
use crate::telemetry::{Event, Metrics};
use chinthe_core::{
    Core, Incarnation, Member, MemberId, MemberState, Members, NodeObservation, Observation,
    ObservedBackends, Roster, Time,
};

/// A snapshot counts as news at least this often. So an old snapshot shows that the control loop
/// hangs, and problems reach the log on their own.
const MAX_AGE: Duration = Duration::from_secs(1);

/// What the control loop passes to the other threads. It shares the configuration, the backends and
/// the gossip with the loop, so making it takes little time.
pub struct Published {
    /// The state of all parts.
    pub snapshot: Snapshot,
    /// The metrics that belong to the snapshot's configuration. A reload creates new ones.
    pub metrics: Arc<Metrics>,
}

/// The channel on which other threads receive the control loop's latest snapshot. Its value is
/// `None` before the first one. A snapshot that only a client has asked for wakes no receiver.
pub(crate) type SnapshotReceiver = watch::Receiver<Option<Arc<Published>>>;

/// Publishes snapshots of the control loop's state for the status. It also logs when members join,
/// die or leave, and when this node becomes ready.
#[derive(Default)]
pub struct StatusPublisher {
    snapshots: watch::Sender<Option<Arc<Published>>>,
    /// When the receivers were last woken.
    announced_at: Time,
    has_news: bool,
    /// The admin requests that wait for a snapshot.
    requests: Vec<oneshot::Sender<()>>,
    /// The control loop never waits for this lock.
    observed: Arc<Mutex<ObservedBackends>>,
    was_ready: bool,
    /// The state and the incarnation that were last seen for each other node. A new incarnation
    /// means that the node has restarted.
    members: BTreeMap<MemberId, (MemberState, Incarnation)>,
}

impl StatusPublisher {
    /// A receiver for another thread.
    pub fn subscribe(&self) -> SnapshotReceiver {
        self.snapshots.subscribe()
    }

    /// After an upgrade, records the members as already logged, so that they don't appear to join
    /// again.
    pub(crate) fn mark_members_as_already_logged(&mut self, members: &Members, now: Time) {
        let members = members.iter();
        self.members
            .extend(members.map(|(id, member)| (id, (member.state(now), member.incarnation()))));
    }

    /// Makes a snapshot due at the end of this round of the control loop, after an event that systemd
    /// and the other nodes should get soon.
    pub fn record_news(&mut self) {
        self.has_news = true;
    }

    /// The same for an admin client. `answer` is notified when the snapshot is published.
    pub fn request_snapshot(&mut self, answer: oneshot::Sender<()>) {
        self.requests.push(answer);
    }

    /// Whether a snapshot has to be published even if the core has urgent work.
    pub fn is_snapshot_overdue(&self, now: Time) -> bool {
        now.since(self.announced_at) > MAX_AGE
    }

    /// Whether there are news, a waiting client, or an overdue snapshot.
    pub fn is_snapshot_due(&self, now: Time) -> bool {
        self.has_news || !self.requests.is_empty() || self.is_snapshot_overdue(now)
    }

    /// Copies the core. The first reader lets the copy describe itself.
    pub fn observe_later(&self, core: &Core, now: Time) -> LazyObservation {
        let (copy, observed) = (core.clone(), Arc::clone(&self.observed));
        LazyObservation::new(Box::new(move || {
            let earlier = &mut observed.lock().unwrap_or_else(PoisonError::into_inner);
            copy.observe_again(now, earlier)
        }))
    }

    /// Describes the core at once, from scratch if a reader has the lock.
    pub fn observe_now(&self, core: &Core, now: Time) -> Observation {
        match self.observed.try_lock() {
            Ok(mut earlier) => core.observe_again(now, &mut earlier),
            Err(_) => core.observe(now),
        }
    }

    /// Replaces the snapshot, and answers the clients that wait for one.
    pub fn publish(&mut self, published: Published) {
        let now = published.snapshot.now;
        let is_news = std::mem::take(&mut self.has_news) || self.is_snapshot_overdue(now);
        if is_news {
            self.announced_at = now;
        }
        // The readers would have to wait for the lock while the old snapshot is freed.
        let mut snapshot = Some(Arc::new(published));
        self.snapshots.send_if_modified(|latest| {
            std::mem::swap(latest, &mut snapshot);
            is_news
        });
        for answer in self.requests.drain(..) {
            // The send fails only if the admin client has disconnected.
            let _ = answer.send(());
        }
    }

    /// Logs when the node becomes ready or not ready. A stopping node doesn't log "not ready",
    /// because it has logged the stop.
    pub(crate) fn report_readiness(&mut self, own: NodeObservation, node: &str, is_stopping: bool) {
        let is_ready = own.is_ready && !own.is_in_voting_delay;
        if std::mem::replace(&mut self.was_ready, is_ready) == is_ready {
            return;
        }
        self.record_news();
        if is_ready {
            Event::NodeReady { node }.emit();
        } else if !is_stopping {
            Event::NodeNotReady { node }.emit();
        }
    }

    pub(crate) fn report_member_changes(
        &mut self,
        members: &Members,
        roster: &Roster,
        metrics: &Metrics,
        started_at: Time,
        now: Time,
    ) {
        self.members
            .retain(|id, _| members.get(*id).is_some() || roster.get(*id).is_some());
        for (id, member) in members.iter() {
            let name = member.name();
            let state = member.state(now);
            let (before, incarnation) = self
                .members
                .insert(id, (state, member.incarnation()))
                .unzip();
            let was_present = before.is_some_and(|state| state <= MemberState::Suspect);
            if was_present && incarnation != Some(member.incarnation()) {
                Event::MemberRestarted { member: name }.emit();
            }
            if before == Some(state) {
                continue;
            }
            self.has_news = true;
            let address = &member.address().to_string();
            let event = match (before, state) {
                (None, _) if has_run_longer(member, now.since(started_at)) => continue,
                (None, _) => Event::MemberJoined {
                    member: name,
                    address,
                    state: state.as_str(),
                },
                // A suspect member is not logged, nor is its recovery. The log shows only if it
                // turns out to be dead or to have left.
                (_, MemberState::Suspect)
                | (Some(MemberState::Suspect | MemberState::Alive), MemberState::Alive) => {
                    continue;
                }
                (Some(from), MemberState::Alive) => Event::MemberReturned {
                    member: name,
                    from: from.as_str(),
                },
                (_, MemberState::Dead) => Event::MemberDead { member: name },
                (_, MemberState::Left) => Event::MemberLeft { member: name },
            };
            metrics
                .counters
                .member_transitions
                .with([state.as_str()])
                .inc();
            event.emit();
        }
    }
}

/// Whether a member has run for longer than `own_uptime`, by the number of its advertisements. Then
/// this node has joined it, and not the other way round.
fn has_run_longer(member: &Member, own_uptime: Duration) -> bool {
    let advertisement = member.advertisement();
    let count = u32::try_from(advertisement.sequence).unwrap_or(u32::MAX);
    advertisement.interval.saturating_mul(count) > own_uptime
}
