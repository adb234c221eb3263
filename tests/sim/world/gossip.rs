//! Gossip: every node publishes its health checks and the operator overrides, and they reach the
//! others late, in any order and through third nodes.
//!
//! A round has three messages, as in chitchat: a request, the reply with everything that the other
//! node knows, and the rest, if the other node lacks something. So nothing spreads between two
//! nodes of which one can't receive the other. The reading of the entries works like the driver's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use chinthe_core::{
    Input, MemberId, MemberState, OverrideHistory, Overrides, StoredOverrides, Time, Verdict,
};

use crate::world::daemon::Daemon;
use crate::world::machine::{SERVICE_ID, member};
use crate::world::{Event, World};
use chinthe_core::HealthInput;
use chinthe_core::NodeInput;

/// A node from which no gossip has arrived for this many intervals counts as dead.
const DEAD_AFTER: u32 = 8;
/// The usual time for encoding, encryption and two threads, at most.
const DELAY: Duration = Duration::from_millis(10);
/// Some messages are later, per mille, by up to `LATE_DELAY`.
const LATE: u32 = 30;
const LATE_DELAY: Duration = Duration::from_millis(800);

/// The gossip thread of one daemon.
#[derive(Debug, Clone)]
pub(crate) struct Gossip {
    runs: bool,
    /// The entry of each machine, including this one.
    entries: Vec<Option<Entry>>,
    /// When a message of each machine last arrived.
    last_seen_at: Vec<Time>,
    published_at: Time,
    is_publication_scheduled: bool,
    /// The verdicts of each machine that the core has received.
    reported_views: BTreeMap<usize, Vec<Verdict>>,
    synced: bool,
}

/// A machine's published state. The latest incarnation's latest version counts.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    incarnation: u64,
    version: u64,
    state: Arc<PublishedState>,
    /// The overrides of `state` in the form in which they travel.
    overrides: Arc<StoredOverrides>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PublishedState {
    left: bool,
    config: u64,
    /// One for each backend, in the file's order. A witness has none.
    verdicts: Option<Vec<Verdict>>,
    overrides: Overrides,
}

/// A message between two gossip threads.
#[derive(Debug, Clone)]
pub(crate) enum GossipMessage {
    Request,
    Reply(Arc<[Option<Entry>]>),
    Rest(Arc<[Option<Entry>]>),
}

impl Entry {
    fn is_newer_than(&self, other: Option<&Self>) -> bool {
        other.is_none_or(|other| {
            (self.incarnation, self.version) > (other.incarnation, other.version)
        })
    }
}

impl PublishedState {
    fn of(index: usize, daemon: &Daemon, config: u64) -> Self {
        let service = daemon.core.services().first();
        let verdicts = service.map(|s| {
            s.backends()
                .iter()
                .map(|b| b.member_verdicts().get(member(index)))
                .collect()
        });
        Self {
            left: false,
            config,
            verdicts,
            overrides: daemon.core.overrides().clone(),
        }
    }
}

impl Gossip {
    pub(crate) fn new(machines: usize, now: Time) -> Self {
        Self {
            runs: true,
            entries: vec![None; machines],
            last_seen_at: vec![Time::ZERO; machines],
            published_at: now,
            is_publication_scheduled: false,
            reported_views: BTreeMap::new(),
            synced: false,
        }
    }

    fn all_entries(&self) -> Arc<[Option<Entry>]> {
        Arc::from(self.entries.as_slice())
    }
}

/// Sending and receiving.
impl World {
    pub(crate) fn start_gossip(&mut self, index: usize) {
        let Some(interval) = self.common.gossip else {
            return;
        };
        let Some(daemon) = &self.machines[index].daemon else {
            return;
        };
        let incarnation = daemon.incarnation;
        self.update_own_entry(index);
        let delay = self.gossip_random.up_to(interval);
        self.schedule_in(
            delay,
            Event::GossipRound {
                machine: index,
                incarnation,
            },
        );
    }

    /// Publishes a daemon's state soon, because it may have changed. At most once per interval.
    pub(crate) fn schedule_publication(&mut self, index: usize) {
        let Some(interval) = self.common.gossip else {
            return;
        };
        let now = self.now;
        let Some(daemon) = &mut self.machines[index].daemon else {
            return;
        };
        if !std::mem::replace(&mut daemon.gossip.is_publication_scheduled, true) {
            let incarnation = daemon.incarnation;
            let at = (daemon.gossip.published_at + interval).max(now);
            let delay = self.gossip_random.up_to(DELAY);
            self.schedule_at(
                at + delay,
                Event::PublishState {
                    machine: index,
                    incarnation,
                },
            );
        }
    }

    /// Sends a request to one of the live nodes and to one of the dead ones.
    pub(crate) fn gossip(&mut self, index: usize, incarnation: u64) {
        let Some(interval) = self.common.gossip else {
            return;
        };
        if !self.has_incarnation(index, incarnation) {
            return;
        }
        self.schedule_in(
            interval,
            Event::GossipRound {
                machine: index,
                incarnation,
            },
        );
        if !self.gossip_runs(index) {
            return;
        }
        let now = self.now;
        let Some(daemon) = &self.machines[index].daemon else {
            return;
        };
        let last_seen_at = &daemon.gossip.last_seen_at;
        let is_live = |other: &usize| now.since(last_seen_at[*other]) < interval * DEAD_AFTER;
        let (live, dead): (Vec<usize>, Vec<usize>) = (0..last_seen_at.len())
            .filter(|other| *other != index)
            .partition(is_live);
        for others in [live, dead].iter().filter(|others| !others.is_empty()) {
            let to = self.gossip_random.pick(others);
            self.send_gossip(index, to, &GossipMessage::Request);
        }
    }

    /// Publishes a daemon's state. If it has changed, all other nodes are notified at once.
    pub(crate) fn publish(&mut self, index: usize, incarnation: u64) {
        if !self.has_incarnation(index, incarnation) {
            return;
        }
        if !self.gossip_runs(index) {
            let interval = self.common.gossip.unwrap_or_default();
            return self.schedule_in(
                interval,
                Event::PublishState {
                    machine: index,
                    incarnation,
                },
            );
        }
        if self.update_own_entry(index) {
            (0..self.machines.len())
                .for_each(|to| self.send_gossip(index, to, &GossipMessage::Request));
        }
    }

    /// Returns whether the state has changed.
    fn update_own_entry(&mut self, index: usize) -> bool {
        let now = self.now;
        let clocks = (self.local(index), self.wall_clock(index));
        let config = self.machines[index].config;
        let Some(daemon) = &mut self.machines[index].daemon else {
            return false;
        };
        daemon.gossip.is_publication_scheduled = false;
        daemon.gossip.published_at = now;
        let state = PublishedState::of(index, daemon, config);
        let own = daemon.gossip.entries[index].as_ref();
        if own.is_some_and(|own| *own.state == state) {
            return false;
        }
        let incarnation = daemon.incarnation;
        let version = own.map_or(1, |own| own.version + 1);
        daemon.gossip.entries[index] = Some(Entry {
            incarnation,
            version,
            overrides: StoredOverrides::new(&state.overrides, clocks.0, clocks.1).into(),
            state: Arc::new(state),
        });
        true
    }

    /// A daemon that stops sends its last state to all nodes that it reaches.
    pub(crate) fn leave_gossip(&mut self, index: usize) {
        let clocks = (self.local(index), self.wall_clock(index));
        let Some(daemon) = &mut self.machines[index].daemon else {
            return;
        };
        let Some(own) = daemon.gossip.entries[index].clone() else {
            return;
        };
        let state = PublishedState {
            left: true,
            ..PublishedState::of(index, daemon, own.state.config)
        };
        let version = own.version + 1;
        daemon.gossip.entries[index] = Some(Entry {
            version,
            overrides: StoredOverrides::new(&state.overrides, clocks.0, clocks.1).into(),
            state: Arc::new(state),
            ..own
        });
        let entries = daemon.gossip.all_entries();
        if self.gossip_runs(index) {
            for to in 0..self.machines.len() {
                if self.network.connects(index, to) {
                    self.send_gossip(index, to, &GossipMessage::Rest(Arc::clone(&entries)));
                }
            }
        }
    }

    /// Stops or starts the gossip thread. A new thread has lost the entries of the others, but not
    /// the core's state.
    pub(crate) fn set_gossip_runs(&mut self, index: usize, runs: bool) {
        let Some(daemon) = &mut self.machines[index].daemon else {
            return;
        };
        if !std::mem::replace(&mut daemon.gossip.runs, runs) && runs {
            for other in (0..daemon.gossip.entries.len()).filter(|other| *other != index) {
                daemon.gossip.entries[other] = None;
            }
        }
    }

    fn gossip_runs(&self, index: usize) -> bool {
        let machine = &self.machines[index];
        machine.daemon_runs()
            && machine
                .daemon
                .as_ref()
                .is_some_and(|daemon| daemon.gossip.runs)
    }

    fn send_gossip(&mut self, from: usize, to: usize, message: &GossipMessage) {
        if from == to || !self.machines[from].is_connected() {
            return;
        }
        for delay in self
            .network
            .transport(from, to, &mut self.gossip_random)
            .into_iter()
            .flatten()
        {
            let late = self.gossip_random.per_mille(LATE);
            let delay = delay
                + self
                    .gossip_random
                    .up_to(if late { LATE_DELAY } else { DELAY });
            self.schedule_in(
                delay,
                Event::Gossip {
                    to,
                    from,
                    message: message.clone(),
                },
            );
        }
    }

    pub(crate) fn receive_gossip(&mut self, index: usize, from: usize, message: GossipMessage) {
        if !self.gossip_runs(index) || !self.machines[index].is_connected() {
            return;
        }
        let now = self.now;
        let Some(daemon) = &mut self.machines[index].daemon else {
            return;
        };
        daemon.gossip.last_seen_at[from] = now;
        match message {
            GossipMessage::Request => {
                let reply = GossipMessage::Reply(daemon.gossip.all_entries());
                self.send_gossip(index, from, &reply);
            }
            GossipMessage::Reply(theirs) => {
                let mut own = daemon.gossip.entries.iter().zip(theirs.iter());
                let lacks_something = own.any(|(own, theirs)| {
                    own.as_ref()
                        .is_some_and(|own| own.is_newer_than(theirs.as_ref()))
                });
                let rest =
                    lacks_something.then(|| GossipMessage::Rest(daemon.gossip.all_entries()));
                self.read_entries(index, &theirs);
                if let Some(rest) = rest {
                    self.send_gossip(index, from, &rest);
                }
            }
            GossipMessage::Rest(theirs) => self.read_entries(index, &theirs),
        }
    }
}

/// The driver's use of the entries.
impl World {
    /// Reads all entries again after a reload: the same verdicts can be for other backends.
    pub(crate) fn read_entries_again(&mut self, index: usize) {
        let Some(daemon) = &mut self.machines[index].daemon else {
            return;
        };
        daemon.gossip.reported_views.clear();
        let known = daemon.gossip.entries.clone();
        for (other, entry) in daemon.gossip.entries.iter_mut().enumerate() {
            if other != index {
                *entry = None;
            }
        }
        self.read_entries(index, &known);
    }

    /// Stores newer entries, and passes what has changed to the core.
    fn read_entries(&mut self, index: usize, theirs: &[Option<Entry>]) {
        let local = self.local(index);
        let wall_clocks: Vec<u64> = (0..theirs.len()).map(|one| self.wall_clock(one)).collect();
        let config = self.machines[index].config;
        let Some(daemon) = &mut self.machines[index].daemon else {
            return;
        };
        let Gossip {
            entries,
            reported_views,
            ..
        } = &mut daemon.gossip;
        let mut inputs = Vec::new();
        for (other, entry) in theirs
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != index)
        {
            let Some(entry) = entry
                .as_ref()
                .filter(|e| e.is_newer_than(entries[other].as_ref()))
            else {
                continue;
            };
            entries[other] = Some(entry.clone());
            let state = &entry.state;
            // Advertisements show the offset of a member's clock.
            let knows_clock = daemon.core.members().get(member(other)).is_some();
            let wall_clock = wall_clocks[if knows_clock { other } else { index }];
            let copies = &entry.overrides.overrides;
            for copy in copies {
                let (target, entry) = copy.clone().resume(local, wall_clock, knows_clock);
                inputs.push(Input::Override { target, entry });
            }
            if *state.overrides.history() != OverrideHistory::default() {
                inputs.push(Input::OverrideTable {
                    member: member(other),
                    history: state.overrides.history().clone(),
                    stamps: copies.iter().map(|copy| copy.entry.stamp).collect(),
                });
            }
            if state.left {
                continue;
            }
            // A node with another configuration can have other backends, so its verdicts don't
            // count.
            let verdicts = state.verdicts.clone().filter(|_| state.config == config);
            let unknown = || {
                reported_views
                    .get(&other)
                    .map(|last| vec![Verdict::Unknown; last.len()])
            };
            if let Some(views) = verdicts.clone().or_else(unknown)
                && reported_views.get(&other) != Some(&views)
            {
                match verdicts {
                    Some(verdicts) => reported_views.insert(other, verdicts),
                    None => reported_views.remove(&other),
                };
                inputs.push(Input::Health(HealthInput::HealthViews {
                    member: member(other),
                    service: SERVICE_ID,
                    verdicts: views,
                }));
            }
        }
        if daemon.gossip.synced && inputs.is_empty() {
            return;
        }
        daemon.inputs.extend(inputs);
        self.run_daemon(index);
    }

    /// Tells the core that it has the cluster's state, once there is an entry of every alive
    /// member.
    pub(crate) fn report_synced(&mut self, index: usize) {
        if self.common.gossip.is_none() {
            return;
        }
        let local = self.local(index);
        let Some(daemon) = &mut self.machines[index].daemon else {
            return;
        };
        if daemon.gossip.synced {
            return;
        }
        let members = daemon.core.members().iter();
        let alive: Vec<MemberId> = members
            .filter(|(_, member)| member.state(local) == MemberState::Alive)
            .map(|(id, _)| id)
            .collect();
        if !alive.is_empty()
            && alive
                .iter()
                .all(|id| daemon.gossip.entries[id.0 as usize].is_some())
        {
            daemon.gossip.synced = true;
            self.record(index, Input::Node(NodeInput::Synced));
        }
    }

    /// The core has removed a member, so it needs the member's verdicts again when it comes back.
    pub(crate) fn forget_views(&mut self, index: usize, of: MemberId) {
        if let Some(daemon) = &mut self.machines[index].daemon {
            daemon
                .gossip
                .reported_views
                .retain(|other, _| member(*other) != of);
        }
    }

    /// A machine's wall clock, in milliseconds since the Unix epoch.
    pub(crate) fn wall_clock(&self, index: usize) -> u64 {
        const EPOCH: i64 = 1_700_000_000_000;
        let now = i64::try_from(self.now.as_nanos() / 1_000_000).unwrap_or(i64::MAX / 2);
        (EPOCH + now + self.machines[index].wall_clock_ahead).unsigned_abs()
    }
}

#[cfg(test)]
mod tests {
    use chinthe_core::{AdminState, OverrideTarget, OverrideValue};

    use super::*;
    use crate::converged::converged;
    use crate::world::faults::{Fault, OperatorCommand};
    use crate::world::machine::{Common, Node, node_name};
    use crate::world::trace::Trace;

    /// Three nodes that gossip. The first one holds the VIP.
    fn cluster() -> World {
        let interval = Duration::from_millis(100);
        let common = Common {
            gossip: Some(interval),
            ..Common::plain(interval)
        };
        let nodes = [102, 101, 100].map(Node::plain);
        let mut world = World::new(1, &nodes, &common, &[0; 3], Trace::silent());
        (0..3).for_each(|index| world.start(index));
        world.run_to(world.now + Duration::from_secs(8));
        assert_eq!(converged(&world), Ok(vec![Some(0)]));
        world
    }

    /// An operator drains a node by a command on the third node.
    fn drain(node: usize, lasting: Option<Duration>) -> Fault {
        let target = OverrideTarget::Node {
            node: node_name(node),
        };
        let value = OverrideValue::State(AdminState::Drain);
        Fault::Command(OperatorCommand {
            machine: 2,
            target,
            value,
            lasting,
        })
    }

    #[test]
    fn an_override_reaches_a_node_through_a_third_one() {
        let mut world = cluster();
        for (from, to) in [(0, 2), (2, 0)] {
            world.inject(&Fault::Cut {
                from,
                to,
                cut: true,
            });
        }
        world.inject_for(&drain(0, None), Duration::from_secs(3));
        assert_eq!(
            converged(&world),
            Ok(vec![Some(1)]),
            "the drained holder has handed the VIP over"
        );
    }

    #[test]
    fn an_override_survives_restarts_as_long_as_one_node_runs_and_expires_everywhere() {
        let mut world = cluster();
        world.inject(&drain(0, Some(Duration::from_secs(20))));
        for machine in [0, 1] {
            world.inject_for(&Fault::PowerOff(machine), Duration::from_secs(2));
            world.inject_for(&Fault::Start(machine), Duration::from_secs(4));
        }
        world.inject_for(&Fault::Terminate(2), Duration::from_secs(2));
        world.inject_for(&Fault::Start(2), Duration::from_secs(4));
        assert_eq!(converged(&world), Ok(vec![Some(1)]), "n1 is still drained");
        world.run_to(world.now + Duration::from_secs(8));
        assert_eq!(
            converged(&world),
            Ok(vec![Some(0)]),
            "the override has expired"
        );
    }

    #[test]
    fn overrides_that_a_node_received_just_before_it_stopped_are_kept_by_the_others() {
        let mut world = cluster();
        world.inject(&drain(0, None));
        world.inject(&drain(2, None));
        world.inject_for(&Fault::Terminate(2), Duration::from_secs(2));
        assert_eq!(converged(&world), Ok(vec![Some(1)]));
        world.inject_for(&Fault::Start(2), Duration::from_secs(4));
        let daemon = world.machines[2].daemon.as_ref().expect("it runs");
        let state = daemon
            .core
            .overrides()
            .node_state(&node_name(2), world.local(2));
        assert_eq!(state, AdminState::Drain);
    }

    #[test]
    fn nothing_spreads_if_packets_pass_in_one_direction_only() {
        let mut world = cluster();
        for to in [0, 1] {
            world.inject(&Fault::Cut {
                from: 2,
                to,
                cut: true,
            });
        }
        world.inject_for(&drain(1, None), Duration::from_secs(3));
        assert!(converged(&world).is_err_and(|error| error.contains("have different overrides")));
    }
}
