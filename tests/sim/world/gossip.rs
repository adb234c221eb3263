//! What runs around the crate `cluster`: its messages, and a stand-in for chitchat, by which each
//! node's values reach the others late, in any order and through third nodes.
//!
//! A round has three messages, as in chitchat: a request, the reply with everything that the other
//! node knows, and the rest, if the other node lacks something. So nothing spreads between two
//! nodes of which one can't receive the other.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chinthe_cluster::publish::{self, Directory, LEFT, Values, keys};
use chinthe_cluster::{Action, ClusterView, Endpoint, NodeState};
use chinthe_core::{MemberId, Time};

use crate::world::machine::{address, member, node_name};
use crate::world::{Event, World};

const PORT: u16 = 7780;
/// A node from which no gossip has arrived for this many intervals counts as dead.
const DEAD_AFTER: u32 = 8;
/// The usual time for encoding, encryption and two threads, at most.
const DELAY: Duration = Duration::from_millis(10);
/// Some messages are later, per mille, by up to `LATE_DELAY`.
const LATE: u32 = 30;
const LATE_DELAY: Duration = Duration::from_millis(800);

/// The gossip thread and the endpoint of one daemon.
#[derive(Debug, Clone)]
pub(crate) struct Gossip {
    runs: bool,
    /// The entry of each machine, including this one.
    entries: Vec<Option<Entry>>,
    /// When a message of each machine last arrived.
    last_seen_at: Vec<Time>,
    /// What the next publication has.
    values: Values,
    published_at: Time,
    is_publication_scheduled: bool,
    pub(crate) view: ClusterView,
    endpoint: Endpoint<()>,
    endpoint_wakes_at: Option<Time>,
}

/// A machine's published values. The latest incarnation's latest version counts.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    incarnation: u64,
    version: u64,
    values: Arc<Values>,
}

/// A message between two gossip threads.
#[derive(Debug, Clone)]
pub(crate) enum GossipMessage {
    Request,
    Reply(Arc<[Option<Entry>]>),
    Rest(Arc<[Option<Entry>]>),
    /// From one endpoint to another.
    Direct(Vec<u8>),
}

impl Entry {
    fn is_newer_than(&self, other: Option<&Self>) -> bool {
        other.is_none_or(|other| {
            (self.incarnation, self.version) > (other.incarnation, other.version)
        })
    }
}

fn id_of(name: &str) -> MemberId {
    member(name[1..].parse::<usize>().expect("a name such as n1") - 1)
}

impl Gossip {
    pub(crate) fn new(machines: usize, now: Time) -> Self {
        Self {
            runs: true,
            entries: vec![None; machines],
            last_seen_at: vec![Time::ZERO; machines],
            values: Values::new(),
            published_at: now,
            is_publication_scheduled: false,
            view: ClusterView::new(id_of, 0),
            endpoint: Endpoint::new(NodeState::default(), (), now.as_nanos(), Time::ZERO),
            endpoint_wakes_at: None,
        }
    }

    /// The new daemon of an upgrade has a view and an endpoint of its own.
    pub(crate) fn upgrade(&mut self, now: Time) {
        let new = Self::new(0, now);
        (self.view, self.endpoint) = (new.view, new.endpoint);
    }

    fn directory(&self, own: usize) -> Directory {
        let others = self
            .entries
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != own);
        let members = others.filter_map(|(index, entry)| {
            let entry = entry.as_ref()?;
            let entry = publish::Entry {
                address: (address(index), PORT).into(),
                generation: entry.incarnation,
                live: true,
                values: Arc::clone(&entry.values),
            };
            Some((node_name(index), entry))
        });
        Directory {
            members: members.collect(),
        }
    }

    /// Returns whether the own entry has changed.
    fn publish(&mut self, own: usize, incarnation: u64) -> bool {
        let entry = self.entries[own].as_ref();
        if entry.is_some_and(|entry| *entry.values == self.values) {
            return false;
        }
        self.entries[own] = Some(Entry {
            incarnation,
            version: entry.map_or(1, |entry| entry.version + 1),
            values: Arc::new(self.values.clone()),
        });
        true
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
        self.update_endpoint(index);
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

    /// Returns whether the values have changed.
    fn update_own_entry(&mut self, index: usize) -> bool {
        let now = self.now;
        let Some(daemon) = &mut self.machines[index].daemon else {
            return false;
        };
        let gossip = &mut daemon.gossip;
        (gossip.is_publication_scheduled, gossip.published_at) = (false, now);
        gossip
            .values
            .extend(gossip.view.own_values(&daemon.core, None));
        gossip.publish(index, daemon.incarnation)
    }

    /// A daemon that stops sends its last values to all nodes that it reaches.
    pub(crate) fn leave_gossip(&mut self, index: usize) {
        let daemon = self.machines[index].daemon.as_mut();
        let Some(daemon) = daemon.filter(|daemon| daemon.gossip.entries[index].is_some()) else {
            return;
        };
        daemon.gossip.values.extend([keys::STATE.write(LEFT)]);
        daemon.gossip.publish(index, daemon.incarnation);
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
        let (now, local) = (self.now, self.local(index));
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
            GossipMessage::Direct(message) => {
                let sender = SocketAddr::new(address(from), PORT);
                (daemon.gossip.endpoint).receive(member(from), sender, &message, local);
                self.run_endpoint(index);
            }
        }
    }
}

/// The wiring of view and endpoint.
impl World {
    /// Stores the newer entries, and passes them to the view.
    fn read_entries(&mut self, index: usize, theirs: &[Option<Entry>]) {
        let gossip = &mut self.daemon_mut(index).gossip;
        let mut has_changed = false;
        for (other, (own, theirs)) in gossip.entries.iter_mut().zip(theirs).enumerate() {
            if other != index
                && theirs
                    .as_ref()
                    .is_some_and(|one| one.is_newer_than(own.as_ref()))
            {
                own.clone_from(theirs);
                has_changed = true;
            }
        }
        if has_changed {
            self.pass_directory_to_view(index);
            self.run_daemon(index);
        }
    }

    pub(crate) fn pass_directory_to_view(&mut self, index: usize) {
        let gossip = &mut self.daemon_mut(index).gossip;
        gossip.view.set_directory(gossip.directory(index));
    }

    /// Passes the inputs of the view to the core.
    pub(crate) fn poll_view(&mut self, index: usize) {
        if self.common.gossip.is_some() {
            let (local, wall_clock) = (self.local(index), self.wall_clock(index));
            let daemon = self.daemon_mut(index);
            for input in daemon.gossip.view.poll(&daemon.core, local, wall_clock) {
                self.record(index, input);
            }
        }
    }

    /// Ends a round of the control loop: the endpoint gets what has changed.
    pub(crate) fn update_endpoint(&mut self, index: usize) {
        if self.common.gossip.is_some() {
            let local = self.local(index);
            let daemon = self.daemon_mut(index);
            if let Some(state) = daemon.gossip.view.take_state(&daemon.core, local) {
                daemon.gossip.endpoint.update(state, local);
                self.poll_endpoint(index);
            }
        }
    }

    pub(crate) fn wake_endpoint(&mut self, index: usize, incarnation: u64) {
        let now = self.now;
        if !self.has_incarnation(index, incarnation)
            || self.daemon_mut(index).gossip.endpoint_wakes_at != Some(now)
        {
            return;
        }
        self.daemon_mut(index).gossip.endpoint_wakes_at = None;
        if self.machines[index].daemon_runs() {
            self.run_endpoint(index);
        } else {
            self.wake_endpoint_at(index, now + DELAY);
        }
    }

    fn run_endpoint(&mut self, index: usize) {
        if self.poll_endpoint(index) {
            self.run_daemon(index);
        }
    }

    /// Returns whether the control loop has news.
    fn poll_endpoint(&mut self, index: usize) -> bool {
        let local = self.local(index);
        let mut has_news = false;
        for action in self.daemon_mut(index).gossip.endpoint.poll(local) {
            match action {
                Action::Send(to, message) => {
                    let to = (0..self.machines.len()).find(|one| address(*one) == to.ip());
                    if let Some(to) = to.filter(|_| self.gossip_runs(index)) {
                        self.send_gossip(index, to, &GossipMessage::Direct(message));
                    }
                }
                Action::Publish(pair) => {
                    self.daemon_mut(index).gossip.values.extend([pair]);
                    self.schedule_publication(index);
                }
                Action::Report(news) => {
                    let daemon = self.daemon_mut(index);
                    daemon.inputs.extend(daemon.gossip.view.handle_news(news));
                    has_news = true;
                }
                Action::Answer(_) | Action::Deliver(..) => unreachable!("no daemon asks here"),
            }
        }
        if let Some(deadline) = self.daemon_mut(index).gossip.endpoint.deadline() {
            assert!(deadline > local, "the endpoint of n{} spins", index + 1);
            let at = self.machines[index].clock.global(deadline);
            self.wake_endpoint_at(index, at.max(self.now) + Duration::from_micros(1));
        }
        has_news
    }

    fn wake_endpoint_at(&mut self, machine: usize, at: Time) {
        let daemon = self.daemon_mut(machine);
        let incarnation = daemon.incarnation;
        if daemon
            .gossip
            .endpoint_wakes_at
            .is_none_or(|known| at < known)
        {
            daemon.gossip.endpoint_wakes_at = Some(at);
            self.schedule_at(
                at,
                Event::WakeEndpoint {
                    machine,
                    incarnation,
                },
            );
        }
    }

    /// Whether a running daemon has a command that a running node has not confirmed.
    pub(crate) fn awaits_confirmation(&self, index: usize) -> bool {
        let daemon = self.machines[index]
            .daemon
            .as_ref()
            .expect("the daemon runs");
        let (view, local) = (&daemon.gossip.view, self.local(index));
        let lacking = |stamp| view.members_without(stamp, &daemon.core, local).next();
        self.common.gossip.is_some() && daemon.command.and_then(lacking).is_some()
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
