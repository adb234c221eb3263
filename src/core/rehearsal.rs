//! A rehearsal of an election: the cores of all nodes run on a virtual clock and exchange their
//! messages.
//!
//! A rehearsal shows which node would hold a VIP after a change, by the same decisions as in the
//! real cluster.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use super::Core;
use super::event::{Input, Output};
use super::guard::VipOrder;
use super::ids::{BackendId, MemberId, VipId};
use super::message::{Incarnation, Message};
use super::settings::Settings;
use super::time::Time;
use super::transition::VipState;

/// How long a message takes. Also the shortest step of the clock.
const LATENCY: Duration = Duration::from_millis(1);

/// The answer of a guard that does at once what it is asked to do, on a network where no other
/// machine has the address.
pub fn ideal_answer(output: &Output) -> Option<Input> {
    let Output::Order(vip, order) = *output else {
        return None;
    };
    match order {
        VipOrder::Hold { until, .. } => Some(Input::Held { vip, until }),
        VipOrder::Release { .. } => Some(Input::Released { vip }),
        VipOrder::Probe(_, requested_at) => Some(Input::AddressProbed {
            vip,
            requested_at,
            competitors: Vec::new(),
        }),
        VipOrder::SetRing(_) | VipOrder::Route { .. } | VipOrder::Announce { .. } => None,
    }
}

/// Nodes that all receive each other's messages. Their guards do at once what they are asked to do.
#[derive(Debug)]
pub struct Rehearsal {
    now: Time,
    nodes: BTreeMap<MemberId, Node>,
    /// In the order of arrival.
    messages: VecDeque<Sent>,
}

#[derive(Debug)]
struct Node {
    core: Core,
    address: IpAddr,
    incarnation: Incarnation,
    /// The last result of each backend's health check. Every repeated check has the same result.
    health_checks: BTreeMap<BackendId, Input>,
}

#[derive(Debug)]
struct Sent {
    from: MemberId,
    to: MemberId,
    message: Message,
    arrives_at: Time,
}

impl Rehearsal {
    /// A cluster without nodes.
    pub fn new(now: Time) -> Self {
        Self {
            now,
            nodes: BTreeMap::new(),
            messages: VecDeque::new(),
        }
    }

    /// Starts a node.
    pub fn start(&mut self, mut settings: Settings) {
        // No check would get a result here.
        settings
            .services
            .iter_mut()
            .for_each(|service| service.path_check = None);
        let id = settings.me;
        let address = settings.address;
        let mut incarnation = Incarnation::default();
        incarnation.0[..8].copy_from_slice(&id.0.to_be_bytes());
        let mut core = Core::new(settings, self.now);
        core.handle(Input::GuardIncarnation(incarnation), self.now);
        self.nodes.insert(
            id,
            Node {
                core,
                address,
                incarnation,
                health_checks: BTreeMap::new(),
            },
        );
    }

    /// Switches a node off.
    pub fn kill(&mut self, node: MemberId) {
        self.nodes.remove(&node);
    }

    /// The current time.
    pub fn now(&self) -> Time {
        self.now
    }

    /// A running node.
    pub fn core(&self, node: MemberId) -> Option<&Core> {
        self.nodes.get(&node).map(|node| &node.core)
    }

    /// The running nodes.
    pub fn nodes(&self) -> Vec<MemberId> {
        self.nodes.keys().copied().collect()
    }

    /// The node that holds a VIP.
    pub fn holder(&self, vip: VipId) -> Option<MemberId> {
        let holds = |node: &Node| {
            node.core
                .vip(vip)
                .is_some_and(|vip| vip.state() == VipState::Active)
        };
        self.nodes
            .iter()
            .find(|(_, node)| holds(node))
            .map(|(id, _)| *id)
    }

    /// Passes an input to a running node.
    pub fn handle(&mut self, node: MemberId, input: Input) {
        let Some(Node {
            core,
            health_checks,
            ..
        }) = self.nodes.get_mut(&node)
        else {
            return;
        };
        if let Input::HealthChecked { backend, .. } = input {
            health_checks.insert(backend, input.clone());
        }
        core.record(input, self.now);
        self.decide(node);
    }

    fn decide(&mut self, node: MemberId) {
        let others: Vec<MemberId> = self
            .nodes
            .keys()
            .copied()
            .filter(|id| *id != node)
            .collect();
        let Some(Node {
            core,
            health_checks,
            ..
        }) = self.nodes.get_mut(&node)
        else {
            return;
        };
        let now = self.now;
        let arrives_at = self.now + LATENCY;
        let mut send = |to, message| {
            self.messages.push_back(Sent {
                from: node,
                to,
                message,
                arrives_at,
            });
        };
        core.decide(now);
        while let Some(output) = core.poll_output() {
            let answer = match output {
                Output::CheckBackend { backend }
                | Output::PauseHealthChecks {
                    backend,
                    pause: false,
                } => health_checks.get(&backend).cloned(),
                ref other => ideal_answer(other),
            };
            if let Some(input) = answer {
                core.handle(input, now);
            }
            match output {
                Output::Advertise(advertisement) => {
                    for to in &others {
                        send(*to, Message::Advertisement(advertisement.clone()));
                    }
                }
                Output::Send { to, message } => send(to, message),
                _ => {}
            }
        }
    }

    /// Lets the clock run.
    pub fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            let deadlines = self
                .nodes
                .values()
                .map(|node| node.core.next_deadline(self.now));
            let message = self.messages.front().map(|sent| sent.arrives_at);
            let next = deadlines.chain(message).min().unwrap_or(end);
            self.now = next.max(self.now + LATENCY).min(end);
            self.deliver_messages();
            for id in self.nodes() {
                if self.nodes[&id].core.next_deadline(self.now) <= self.now {
                    self.decide(id);
                }
            }
        }
    }

    fn deliver_messages(&mut self) {
        while self
            .messages
            .front()
            .is_some_and(|sent| sent.arrives_at <= self.now)
        {
            let Some(sent) = self.messages.pop_front() else {
                return;
            };
            let Some(Node {
                address,
                incarnation,
                ..
            }) = self.nodes.get(&sent.from)
            else {
                continue;
            };
            let from = sent.from;
            let address = *address;
            let incarnation = *incarnation;
            self.handle(
                sent.to,
                Input::Received {
                    from,
                    address,
                    incarnation,
                    message: sent.message,
                    age: Duration::ZERO,
                },
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LinkState, Mac, PreemptPolicy, ProbeMethod, VipSettings};

    const VIP: VipId = VipId(1);

    fn settings(id: u8, priority: u8, preempt: bool) -> Settings {
        Settings {
            me: MemberId(id.into()),
            name: format!("ha{id}"),
            address: [192, 0, 2, id].into(),
            version: String::new(),
            sync_timeout: Duration::ZERO,
            config: [0; 8],
            voters: None,
            hang_timeout: Duration::from_millis(250),
            witness: false,
            expected_peers: 1,
            small_cluster_peers: 6,
            vips: vec![VipSettings {
                id: VIP,
                name: "vi_1".into(),
                addresses: Vec::new(),
                base_priority: priority,
                advertisement_interval: Duration::from_millis(100),
                preempt_policy: PreemptPolicy {
                    preempt,
                    ..PreemptPolicy::default()
                },
                probe_method: ProbeMethod::Arp,
                leader: None,
                has_notify: false,
                drain_timeout: Duration::from_secs(3600),
                is_all_active: false,
                checks_spreading: false,
                is_routed: false,
                track: Vec::new(),
            }],
            services: Vec::new(),
            checks: Vec::new(),
        }
    }

    fn start(rehearsal: &mut Rehearsal, settings: Settings) {
        let id = settings.me;
        rehearsal.start(settings);
        rehearsal.handle(
            id,
            Input::Link {
                vip: VIP,
                state: LinkState::Up,
                mac: Mac([id.0 as u8; 6]),
            },
        );
    }

    #[test]
    fn the_node_with_the_highest_priority_holds_the_vip_and_the_other_one_replaces_it() {
        let mut rehearsal = Rehearsal::new(Time::ZERO);
        start(&mut rehearsal, settings(1, 101, true));
        start(&mut rehearsal, settings(2, 100, true));
        rehearsal.run_for(Duration::from_secs(3));
        assert_eq!(rehearsal.holder(VIP), Some(MemberId(1)));
        rehearsal.kill(MemberId(1));
        rehearsal.run_for(Duration::from_secs(1));
        assert_eq!(rehearsal.holder(VIP), Some(MemberId(2)));
    }

    #[test]
    fn a_node_that_returns_gets_the_vip_back_only_if_it_preempts() {
        for preempt in [true, false] {
            let mut rehearsal = Rehearsal::new(Time::ZERO);
            start(&mut rehearsal, settings(2, 100, true));
            rehearsal.run_for(Duration::from_secs(3));
            start(&mut rehearsal, settings(1, 101, preempt));
            rehearsal.run_for(Duration::from_secs(3));
            assert_eq!(
                rehearsal.holder(VIP),
                Some(MemberId(if preempt { 1 } else { 2 }))
            );
        }
    }
}
