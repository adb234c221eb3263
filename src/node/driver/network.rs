//! The control loop's communication with the other nodes: encrypted messages, gossip, and the
//! choice of the recipients.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::own_address::{OwnAddress, addresses_of_seed};
use crate::background::{SeedName, seed_host_names};
use crate::cluster::clock_offsets::{
    ClockOffsets, ClusterClocks, stamp_with_wall_clock, wall_clock_unix_ms,
};
use crate::cluster::gossip_keys;
use crate::cluster::reload_messages::ReloadRequestsByNode;

use crate::cluster::state::ClusterState;
use crate::observe::Reporter;
use crate::services::forwarding::KernelForwarding;
use crate::setup::Node;
use chinthe_config::{Failure, MAX_NODES};
use chinthe_core::NodeInput;
use chinthe_core::PeerInput;
use chinthe_core::{
    Advertisement, Incarnation, Input, Member, MemberId, Members, Message, Output, Override,
    OverrideTarget, Overrides, Roster, Time,
};
use chinthe_peers::gossip::{self, Gossip};
use chinthe_peers::{self as peers, Peers, Received};
use chinthe_privileged::clock;
use chinthe_report::telemetry::Event;
use chinthe_wire::message;
use chinthe_wire::seal::{Channel, Keyring, Reject, SavedEnvelope};

/// The maximum number of datagrams from other nodes that one round of the control loop reads. It
/// exceeds what fits into the sockets' buffers, so a round reads all that arrived before it, but a
/// flood can't keep it reading.
const READ_LIMIT: usize = 2048;
/// The shortest time between two updates of the key-value pairs that this node publishes by gossip.
/// Each update has to go through all backends.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);

/// The part of the driver that talks to the other nodes. `peers` carries the election's messages, which
/// are urgent. `gossip` carries everything else, and `cluster` is what this node has learnt from it.
pub(crate) struct ClusterNetwork {
    pub(super) peers: Peers,
    pub(super) gossip: Gossip,
    pub(super) cluster: ClusterState,
    /// Passes the host names in `cluster.seeds` to the background thread, which resolves them.
    pub(crate) seed_names: watch::Sender<Vec<SeedName>>,
    /// Passes other nodes' reload requests to the background thread, which answers them.
    pub(crate) reload_requests: watch::Sender<ReloadRequestsByNode>,
    /// Whether the roster (the list of the cluster's nodes) has changed since the other nodes'
    /// gossip values were last evaluated. They then have to be evaluated again.
    has_other_roster: bool,
    own_address: OwnAddress,
    /// The core's revision (a counter of its changes) and the cluster's start time when this node
    /// last published its gossip values. `None` forces the next publication, after a change that
    /// the revision doesn't count.
    published_revision: Option<(u64, u64)>,
    overrides: gossip_keys::OverridePublisher,
    /// The overrides have changed since they were last published.
    has_other_overrides: bool,
    may_publish_at: Time,
    clock_offsets: ClockOffsets,
}

/// The state of the communication with the other nodes, which the old daemon passes to the new one
/// in an upgrade.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SavedClusterNetwork {
    envelopes: Vec<SavedEnvelope>,
    members: Vec<SavedMember>,
    /// The operator overrides, each with the monotonic time at which it expires.
    overrides: Vec<(OverrideTarget, Override, Option<Time>)>,
}

#[derive(Serialize, Deserialize)]
struct SavedMember {
    id: MemberId,
    address: IpAddr,
    incarnation: Incarnation,
    seen_at: Time,
    /// The last advertisement (the periodic message with a node's state) that this member has sent,
    /// in the wire format.
    advertisement: Vec<u8>,
}

impl ClusterNetwork {
    pub(crate) fn new(peers: Peers, gossip: Gossip, node: &Node, is_name_chosen: bool) -> Self {
        Self {
            peers,
            gossip,
            cluster: ClusterState::new(),
            seed_names: watch::Sender::new(seed_host_names(&node.config)),
            reload_requests: watch::Sender::default(),
            has_other_roster: false,
            own_address: OwnAddress::new(is_name_chosen),
            published_revision: None,
            overrides: gossip_keys::OverridePublisher::default(),
            has_other_overrides: true,
            may_publish_at: Time::ZERO,
            clock_offsets: ClockOffsets::default(),
        }
    }

    pub(super) fn save(&self, members: &Members, overrides: &Overrides) -> SavedClusterNetwork {
        let members = members.iter().map(|(id, member)| SavedMember {
            id,
            address: member.address(),
            incarnation: member.incarnation(),
            seen_at: member.last_seen_at(),
            advertisement: message::encode(&Message::Advertisement(member.advertisement().clone())),
        });
        let overrides = overrides
            .iter()
            .map(|(target, entry)| (target.clone(), entry.clone(), entry.expires_at));
        SavedClusterNetwork {
            envelopes: self.peers.save(),
            members: members.collect(),
            overrides: overrides.collect(),
        }
    }

    /// Restores the communication state of the old daemon after an upgrade. Returns the other
    /// nodes' last advertisements and the operator overrides as inputs for the core, each with the
    /// time at which the core has to record it.
    pub(super) fn restore(&mut self, saved: SavedClusterNetwork, now: Time) -> Vec<(Input, Time)> {
        self.peers.restore(&saved.envelopes, now);
        let members = saved.members.iter().filter_map(|member| {
            let input = Input::Peer(PeerInput::Received {
                from: member.id,
                address: member.address,
                incarnation: member.incarnation,
                message: message::decode(&member.advertisement).ok()?,
                age: Duration::ZERO,
            });
            Some((input, member.seen_at))
        });
        let overrides = saved
            .overrides
            .into_iter()
            .map(|(target, entry, expires_at)| {
                (
                    Input::Override {
                        target,
                        entry: Override {
                            expires_at,
                            ..entry
                        },
                    },
                    now,
                )
            });
        members.chain(overrides).collect()
    }

    /// Reads the queued datagrams from the other nodes. Returns their messages as inputs for the
    /// core, and whether a node has just completed the handshake and needs a first advertisement
    /// with this node's state.
    pub(super) fn receive_from_peers(
        &mut self,
        forwarding: &KernelForwarding,
        report: &mut Reporter,
    ) -> (Vec<Input>, bool) {
        let mut inputs = Vec::new();
        let mut is_proven = false;
        for _ in 0..READ_LIMIT {
            match self.peers.receive(clock::now()) {
                None => break,
                Some(Received::Input(channel, input)) => {
                    report.count_peer_messages(channel, "in", 1);
                    if let Input::Peer(PeerInput::Received {
                        from,
                        message: Message::Advertisement(advertisement),
                        age,
                        ..
                    }) = &input
                    {
                        self.clock_offsets.record_sample(
                            *from,
                            advertisement,
                            *age,
                            Timestamp::now(),
                        );
                    }
                    inputs.push(input);
                }
                Some(Received::Proven(address)) => {
                    // A new recipient gets its advertisement when the roster has changed.
                    is_proven |= self
                        .peers
                        .recipients()
                        .contains(&(address, peers::PORT).into());
                    inputs.push(Input::Node(NodeInput::Contact(address)));
                }
                Some(Received::Handshake | Received::Incomplete) => {}
                Some(Received::Connections(from, message)) => {
                    report.count_peer_messages(Channel::Connections, "in", 1);
                    forwarding.deliver_replication_message(from, message);
                }
                Some(Received::Gossip(datagram, from)) => self.gossip.receive(datagram, from),
                Some(Received::OtherVersion(from)) => {
                    report.report_rejected_message(
                        Channel::Advertisement,
                        Reject::Version,
                        Some(from),
                    );
                    inputs.extend([
                        Input::Node(NodeInput::OtherVersion),
                        Input::Node(NodeInput::Contact(from.ip())),
                    ]);
                }
                Some(Received::Rejected(channel, reason, from)) => {
                    report.report_rejected_message(channel, reason, Some(from));
                }
            }
        }
        (inputs, is_proven)
    }

    /// Carries out an output of the core, if it concerns the other nodes. Returns whether the
    /// recipients have changed.
    pub(super) fn handle_output(
        &mut self,
        output: Output,
        members: &Members,
        roster: &Roster,
        report: &mut Reporter,
    ) -> bool {
        match output {
            Output::Send { to, message } => self.send_to_member(to, message, members, report),
            Output::PoolsChanged | Output::CheckChanged { .. } => {
                self.mark_gossip_values_outdated();
            }
            Output::OverridesChanged { .. } => self.mark_overrides_outdated(),
            Output::MemberRemoved { member } => {
                self.peers.remove_member(member);
                self.cluster.remove_member(member);
            }
            Output::RosterChanged => {
                self.mark_gossip_values_outdated();
                self.has_other_roster = true;
                return self.update_peer_recipient_addresses(roster);
            }
            _ => {}
        }
        false
    }

    /// Does the work of one round, and returns the inputs for the core.
    pub(super) fn poll(&mut self, members: &Members, node: &Node) -> Vec<Input> {
        let mut inputs = Vec::new();
        // A node's values can arrive before its first advertisement adds it to the roster.
        if std::mem::take(&mut self.has_other_roster) {
            inputs = self.evaluate_gossip(members, node);
        }
        // A starting node takes no VIP before it has the others' health views and overrides.
        if self.cluster.detect_first_gossip_sync(members, clock::now()) {
            inputs.push(Input::Node(NodeInput::Synced));
        }
        inputs
    }

    pub(super) fn broadcast_advertisement(
        &mut self,
        mut advertisement: Advertisement,
        may_send_beacon: bool,
        report: &mut Reporter,
    ) {
        stamp_with_wall_clock(&mut advertisement);
        let (sent, beacons) = self.peers.advertise(advertisement, may_send_beacon);
        report.count_peer_messages(Channel::Advertisement, "out", sent);
        report.count_peer_messages(Channel::Beacon, "out", beacons);
        let failures = &report.metrics.counters.peer_send_failures;
        failures.with([]).inc_by(self.peers.take_send_failures());
    }

    fn send_to_member(
        &mut self,
        to: MemberId,
        mut message: Message,
        members: &Members,
        report: &mut Reporter,
    ) {
        if let Message::Advertisement(advertisement) = &mut message {
            stamp_with_wall_clock(advertisement);
        }
        let Some(address) = members.get(to).map(Member::address) else {
            return;
        };
        self.peers.send(address, &message);
        report.count_peer_messages(Channel::Advertisement, "out", 1);
    }

    /// Passes the addresses of the nodes that this node has to send to from the core to the peer
    /// sockets and to gossip. Returns whether the addresses have changed.
    pub(super) fn update_peer_recipient_addresses(&mut self, roster: &Roster) -> bool {
        let addresses = roster.recipients().iter();
        let recipients: Vec<_> = addresses
            .map(|ip| SocketAddr::new(*ip, peers::PORT))
            .collect();
        if recipients == self.peers.recipients() {
            return false;
        }
        self.gossip.set_peers(recipients.iter().copied());
        self.peers.set_recipients(recipients);
        true
    }

    /// Handles the addresses that DNS has `found` for a `host` in `cluster.seeds`. Returns an input
    /// for the core if they have changed. An empty result keeps the previous addresses.
    pub(super) fn handle_seed_lookup(
        &mut self,
        host: String,
        found: &[SocketAddr],
        roster: &Roster,
    ) -> Option<Input> {
        let addresses: Vec<IpAddr> = found.iter().map(SocketAddr::ip).collect();
        if addresses.is_empty() || addresses == addresses_of_seed(roster, &host) {
            return None;
        }
        self.own_address.handle_other_seeds();
        Some(Input::Node(NodeInput::SeedResolved { host, addresses }))
    }

    /// Handles a report of the gossip thread. Returns the inputs for the core, or an error if the
    /// node has to stop.
    pub(super) fn handle_gossip(
        &mut self,
        news: gossip::Report,
        members: &Members,
        node: &Node,
        report: &mut Reporter,
    ) -> Result<Vec<Input>, Failure> {
        match news {
            gossip::Report::Directory(directory) => {
                report.events.set_peers(&directory);
                self.cluster.set_gossip_directory(directory);
                let inputs = self.evaluate_gossip(members, node);
                report.failovers.cluster_started = self.cluster.started;
                return Ok(inputs);
            }
            gossip::Report::Message {
                member,
                from,
                message,
                ..
            } => {
                // The events can't be ordered without the offset. A later request gets them again.
                if let Some(ahead) = self.clock_offsets.estimated_offset(member) {
                    report.events.queue_peer_message(from, message, ahead);
                }
            }
            gossip::Report::NameTaken { address, younger } => {
                Event::PeerNameTaken {
                    node: &node.identity.name,
                    address: &address.to_string(),
                    started_later: younger,
                }
                .emit();
                if younger {
                    let message = format!(
                        "another node at {} has the same name, and was there first",
                        address.ip()
                    );
                    return Err(Failure::new(
                        message,
                        "give each node its own name: `--node NAME`, or the host name",
                    ));
                }
            }
            gossip::Report::ClusterFull => {
                let message = format!(
                    "the cluster `{}` already has {MAX_NODES} nodes, which is the limit",
                    node.config.cluster.name
                );
                return Err(Failure::new(
                    message,
                    "stop another node first, or divide the nodes into several clusters",
                ));
            }
            gossip::Report::Traffic {
                received,
                sent,
                bytes_received,
                bytes_sent,
            } => {
                report.count_peer_messages(Channel::Gossip, "in", received);
                report.count_peer_messages(Channel::Gossip, "out", sent);
                report
                    .metrics
                    .counters
                    .gossip_bytes
                    .with(["in"])
                    .inc_by(bytes_received);
                report
                    .metrics
                    .counters
                    .gossip_bytes
                    .with(["out"])
                    .inc_by(bytes_sent);
            }
            gossip::Report::Rejected(reason) => {
                report.report_rejected_message(Channel::Gossip, reason, None);
            }
            gossip::Report::Dropped { why, count } => {
                let labels = ["gossip", why.as_str()];
                report
                    .metrics
                    .counters
                    .peer_messages_rejected
                    .with(labels)
                    .inc_by(count);
                tracing::debug!(reason = why.as_str(), count, "gossip dropped something");
            }
            gossip::Report::Died { restarts } => Event::GossipFailed { restarts }.emit(),
        }
        Ok(Vec::new())
    }

    /// Applies a reloaded configuration, whose VIPs have these `interfaces`, to the peers and
    /// gossip. Returns the inputs for the core.
    pub(super) fn reload(
        &mut self,
        interfaces: &[String],
        members: &Members,
        node: &Node,
    ) -> Vec<Input> {
        if let Err(error) = self.peers.set_interfaces(interfaces) {
            tracing::warn!("{error}");
        }
        self.seed_names.send_replace(seed_host_names(&node.config));
        self.cluster.invalidate_health_views();
        self.evaluate_gossip(members, node)
    }

    /// Evaluates the key-value pairs that the other nodes have published by gossip. Returns the
    /// resulting inputs for the core, and passes the nodes' reload requests to the background
    /// thread.
    fn evaluate_gossip(&mut self, members: &Members, node: &Node) -> Vec<Input> {
        let changes = with_member_clocks(members, |clocks| {
            self.cluster
                .evaluate_gossip(node, |id| members.is_running(id, clocks.now), clocks)
        });
        self.reload_requests.send_replace(changes.reload_requests);
        changes.inputs
    }

    /// Makes the next round recompute what this node publishes by gossip, because
    /// a health state, an override, a secret or the configuration has changed.
    pub(super) fn mark_gossip_values_outdated(&mut self) {
        self.published_revision = None;
    }

    fn mark_overrides_outdated(&mut self) {
        self.has_other_overrides = true;
        self.mark_gossip_values_outdated();
    }

    /// Publishes the timed overrides again after a step of this node's wall clock.
    pub(super) fn handle_clock_step(&mut self) {
        self.overrides.handle_clock_step();
        self.mark_overrides_outdated();
    }

    /// When the changed overrides can be published, because a command may wait for that.
    pub(super) fn deadline(&self) -> Option<Time> {
        Some(self.may_publish_at).filter(|at| self.has_other_overrides && *at > clock::now())
    }

    /// Whether the next publication confirms overrides to the other nodes.
    pub(super) const fn has_unpublished_overrides(&self) -> bool {
        self.has_other_overrides
    }

    /// Whether this node's gossip values may have changed, given the core's `revision`. That is true
    /// once for each change, and at most once per `PUBLISH_INTERVAL`.
    pub(super) fn take_due_publication(&mut self, revision: u64, now: Time) -> bool {
        let revision = (revision, self.cluster.started);
        let is_due = now >= self.may_publish_at
            && self.published_revision.replace(revision) != Some(revision);
        if is_due {
            self.may_publish_at = now + PUBLISH_INTERVAL;
        }
        is_due
    }

    /// Publishes `values`, the overrides and the ids of the secrets. Gossip sends only the pairs that
    /// really differ.
    pub(super) fn publish(
        &mut self,
        mut values: BTreeMap<String, String>,
        overrides: &Overrides,
        secrets: &Keyring,
    ) {
        if std::mem::take(&mut self.has_other_overrides) {
            values.extend(
                self.overrides
                    .changes(overrides, clock::now(), wall_clock_unix_ms()),
            );
        }
        self.gossip.publish(values.into_iter().chain([
            gossip_keys::secret_ids_gossip_value(&secrets.ids()),
            gossip_keys::cluster_start_time_gossip_value(self.cluster.started),
            gossip_keys::passed_on_several_gossip_value(&self.cluster.others.passed_on_several),
        ]));
    }

    /// Reacts to a change of this machine's interfaces or addresses: updates the peer sockets, and
    /// notes whether the node's own address is missing. Fails if a new address shows that the node
    /// has started under the wrong name, so that it has to stop.
    pub(super) fn handle_interface_change(&mut self, node: &Node) -> Result<(), Failure> {
        if let Err(error) = self.peers.follow_interfaces() {
            tracing::warn!("{error}");
        }
        self.own_address.handle_interface_change(node)
    }

    /// Moves peers and gossip to another address of this node, if it needs one. Returns that address.
    pub(super) fn update_own_address(
        &mut self,
        members: &Members,
        roster: &Roster,
        node: &mut Node,
        now: Time,
    ) -> Option<IpAddr> {
        let address = self.own_address.find_other(members, roster, node, now)?;
        self.peers
            .set_address(address)
            .inspect_err(|error| tracing::warn!("can't use another address: {error}"))
            .ok()?;
        let before = std::mem::replace(&mut node.identity.address, address);
        Event::NodeAddressChanged {
            node: &node.identity.name,
            from: &before.to_string(),
            to: &address.to_string(),
        }
        .emit();
        self.own_address.confirm_change();
        self.gossip
            .set_address(SocketAddr::new(address, peers::PORT));
        Some(address)
    }
}

/// Calls `read` with this node's current wall-clock and monotonic time, and with the offset of each
/// other node's wall clock.
fn with_member_clocks<T>(members: &Members, read: impl FnOnce(ClusterClocks<'_>) -> T) -> T {
    let wall = wall_clock_unix_ms();
    let now = clock::now();
    let ahead: BTreeMap<_, _> = members
        .iter()
        .map(|(id, member)| {
            (
                id,
                member
                    .advertisement()
                    .clock_offset_ms(wall, now.since(member.advertised_at())),
            )
        })
        .collect();
    read(ClusterClocks {
        wall,
        now,
        ahead: &ahead,
    })
}
