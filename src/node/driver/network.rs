//! The control loop's communication with the other nodes: encrypted messages, gossip, and the
//! choice of this node's own address and of the recipients.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::background::{SeedName, seed_host_names};
use crate::cluster::clock_offsets::{ClockOffsets, stamp_with_wall_clock};
use crate::cluster::gossip_keys::{
    self, ClusterClocks, member_clock_offset_ms, wall_clock_unix_ms,
};
use crate::cluster::reload_messages::ReloadRequestsByNode;
use crate::cluster::roster::own_admin_address;
use crate::cluster::state::ClusterState;
use crate::observe::Reporter;
use crate::services::forwarding::KernelForwarding;
use crate::setup::Node;
use chinthe_config::identity::{self, ThisHost};
use chinthe_config::{Failure, MAX_NODES};
use chinthe_core::{
    Advertisement, Core, Incarnation, Input, Member, MemberId, MemberState, Message, Override,
    OverrideTarget, Time,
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
/// How long this node's own IP address has to be missing from the host before the node uses another
/// one. A restart of the network or a new DHCP lease removes an address for a moment.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest time between two updates of the key-value pairs that this node publishes by gossip.
/// Each update has to go through all backends.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);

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
    pub(super) has_other_roster: bool,
    /// Whether an operator has set this node's name with `--node`.
    is_name_chosen: bool,
    /// When this node looks for another address of its own. Set while its current address is
    /// missing from the host.
    check_address_at: Option<Time>,
    /// Whether a host name in `cluster.seeds` resolves to other addresses than when this node last
    /// chose its own address.
    has_other_seeds: bool,
    /// The core's revision (a counter of its changes) and the cluster's start time when this node
    /// last published its gossip values. `None` forces the next publication, after a change that
    /// the revision doesn't count.
    published_revision: Option<(u64, u64)>,
    override_slots: gossip_keys::OverrideSlots,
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
            is_name_chosen,
            check_address_at: None,
            has_other_seeds: false,
            published_revision: None,
            override_slots: gossip_keys::OverrideSlots::default(),
            may_publish_at: Time::ZERO,
            clock_offsets: ClockOffsets::default(),
        }
    }

    pub(super) fn save(&self, core: &Core) -> SavedClusterNetwork {
        let members = core.members().iter().map(|(id, member)| SavedMember {
            id,
            address: member.address(),
            incarnation: member.incarnation(),
            seen_at: member.last_seen_at(),
            advertisement: message::encode(&Message::Advertisement(member.advertisement().clone())),
        });
        let overrides = core
            .overrides()
            .iter()
            .map(|(target, entry)| (target.clone(), *entry, entry.expires_at));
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
            let input = Input::Received {
                from: member.id,
                address: member.address,
                incarnation: member.incarnation,
                message: message::decode(&member.advertisement).ok()?,
                age: Duration::ZERO,
            };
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
                    if let Input::Received {
                        from,
                        message: Message::Advertisement(advertisement),
                        age,
                        ..
                    } = &input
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
                    inputs.push(Input::Contact(address));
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
                    inputs.extend([Input::OtherVersion, Input::Contact(from.ip())]);
                }
                Some(Received::Rejected(channel, reason, from)) => {
                    report.report_rejected_message(channel, reason, Some(from));
                }
            }
        }
        (inputs, is_proven)
    }

    pub(super) fn broadcast_advertisement(
        &mut self,
        mut advertisement: Advertisement,
        core: &mut Core,
        report: &Reporter,
    ) {
        stamp_with_wall_clock(&mut advertisement);
        let (sent, beacons) = self
            .peers
            .advertise(advertisement, core.confirm_beacon_may_be_sent(clock::now()));
        report.count_peer_messages(Channel::Advertisement, "out", sent);
        report.count_peer_messages(Channel::Beacon, "out", beacons);
        let failures = &report.metrics.counters.peer_send_failures;
        failures.with([]).inc_by(self.peers.take_send_failures());
    }

    pub(super) fn send_to_member(
        &mut self,
        to: MemberId,
        mut message: Message,
        core: &Core,
        report: &Reporter,
    ) {
        if let Message::Advertisement(advertisement) = &mut message {
            stamp_with_wall_clock(advertisement);
        }
        let Some(address) = core.members().get(to).map(Member::address) else {
            return;
        };
        self.peers.send(address, &message);
        report.count_peer_messages(Channel::Advertisement, "out", 1);
    }

    /// Passes the addresses of the nodes that this node has to send to from the core to the peer
    /// sockets and to gossip. Returns whether the addresses have changed.
    pub(super) fn update_peer_recipient_addresses(&mut self, core: &Core) -> bool {
        let addresses = core.roster().recipients().iter();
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
        core: &Core,
    ) -> Option<Input> {
        let addresses: Vec<IpAddr> = found.iter().map(SocketAddr::ip).collect();
        if addresses.is_empty() || addresses == addresses_of_seed(core, &host) {
            return None;
        }
        self.has_other_seeds = true;
        Some(Input::SeedResolved { host, addresses })
    }

    /// Handles a report of the gossip thread. Returns the inputs for the core, or an error if the
    /// node has to stop.
    pub(super) fn handle_gossip(
        &mut self,
        news: gossip::Report,
        core: &Core,
        node: &Node,
        report: &mut Reporter,
    ) -> Result<Vec<Input>, Failure> {
        match news {
            gossip::Report::Directory(directory) => {
                report.events.set_peers(&directory);
                self.cluster.set_gossip_directory(directory);
                let inputs = self.evaluate_gossip(core, node);
                report.failovers.cluster_started = self.cluster.started;
                return Ok(inputs);
            }
            gossip::Report::Events {
                member,
                from,
                message,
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
    pub(super) fn reload(&mut self, interfaces: &[String], core: &Core, node: &Node) -> Vec<Input> {
        if let Err(error) = self.peers.set_interfaces(interfaces) {
            tracing::warn!("{error}");
        }
        self.seed_names.send_replace(seed_host_names(&node.config));
        self.cluster.invalidate_health_views();
        self.evaluate_gossip(core, node)
    }

    /// Evaluates the key-value pairs that the other nodes have published by gossip. Returns the
    /// resulting inputs for the core, and passes the nodes' reload requests to the background
    /// thread.
    pub(super) fn evaluate_gossip(&mut self, core: &Core, node: &Node) -> Vec<Input> {
        let changes = with_member_clocks(core, |clocks| {
            self.cluster
                .evaluate_gossip(node, |id| core.is_node_running(id, clocks.now), clocks)
        });
        self.reload_requests.send_replace(changes.reload_requests);
        changes.inputs
    }

    /// Makes the next `publish_gossip_values` recompute what this node publishes by gossip, because
    /// a health state, an override, a secret or the configuration has changed.
    pub(super) fn mark_gossip_values_outdated(&mut self) {
        self.published_revision = None;
    }

    /// Recomputes the key-value pairs that this node publishes by gossip, if they may have changed,
    /// and at most once per `PUBLISH_INTERVAL`. Gossip sends only the pairs that really differ.
    pub(super) fn publish_gossip_values(
        &mut self,
        core: &Core,
        node: &Node,
        secrets: &Keyring,
        now: Time,
    ) {
        let revision = (core.revision(), self.cluster.started);
        if now >= self.may_publish_at && self.published_revision.replace(revision) != Some(revision)
        {
            self.may_publish_at = now + PUBLISH_INTERVAL;
            let mut values = gossip_keys::own_gossip_values(core, node, own_admin_address(node));
            values.extend(self.override_slots.assign_gossip_keys(core.overrides()));
            self.gossip.publish(values.into_iter().chain([
                gossip_keys::secret_ids_gossip_value(&secrets.ids()),
                gossip_keys::cluster_start_time_gossip_value(self.cluster.started),
            ]));
        }
    }

    /// Reacts to a change of this machine's interfaces or addresses: updates the peer sockets, and
    /// notes whether the node's own address is missing. Fails if a new address shows that the node
    /// has started under the wrong name, so that it has to stop.
    pub(super) fn handle_interface_change(&mut self, node: &Node) -> Result<(), Failure> {
        let Node {
            config, identity, ..
        } = node;
        if let Err(error) = self.peers.follow_interfaces() {
            tracing::warn!("{error}");
        }
        let is_missing =
            identity::current_address(config, identity, &ThisHost) != Some(identity.address);
        self.check_address_at = is_missing.then(|| {
            self.check_address_at
                .unwrap_or(clock::now() + ADDRESS_TIMEOUT)
        });
        if self.is_name_chosen {
            return Ok(());
        }
        let Some(name) = identity::late_name(config, identity, &ThisHost) else {
            return Ok(());
        };
        let message = format!("this node is `{name}`: its address has arrived after the start");
        Err(Failure::new(
            message,
            "start chinthe again, as systemd does",
        ))
    }

    /// Changes the node's own address if the current one has been missing for a while, or if the
    /// configured one is back. A node without live peers also chooses again when the names in
    /// `cluster.seeds` resolve to other addresses. Returns the new address, or `None` without a
    /// change.
    pub(super) fn update_own_address(
        &mut self,
        core: &Core,
        node: &mut Node,
        now: Time,
    ) -> Option<IpAddr> {
        let is_alone = || {
            core.members()
                .iter()
                .all(|(_, member)| member.state(now) != MemberState::Alive)
        };
        let address = if std::mem::take(&mut self.has_other_seeds) && is_alone() {
            let resolve = |name: &str| addresses_of_seed(core, name);
            identity::address_for_seeds(&node.config, &node.identity, resolve, &ThisHost)?
        } else {
            *self.check_address_at.as_mut().filter(|at| now >= **at)? = now + ADDRESS_TIMEOUT;
            identity::current_address(&node.config, &node.identity, &ThisHost)?
        };
        if address == node.identity.address {
            self.check_address_at = None;
            return None;
        }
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
        self.check_address_at = None;
        self.gossip
            .set_address(SocketAddr::new(address, peers::PORT));
        Some(address)
    }
}

/// The addresses from the latest DNS lookup of `host`, a name in `cluster.seeds`. Empty if there
/// are none.
fn addresses_of_seed(core: &Core, host: &str) -> Vec<IpAddr> {
    let mut entries = core.roster().configured_nodes().iter();
    let seed = entries.find(|named| named.node.is_seed_name(host));
    seed.map(|named| named.addresses.clone())
        .unwrap_or_default()
}

/// Calls `read` with this node's current wall-clock and monotonic time, and with the offset of each
/// other node's wall clock.
fn with_member_clocks<T>(core: &Core, read: impl FnOnce(ClusterClocks<'_>) -> T) -> T {
    let wall = wall_clock_unix_ms();
    let now = clock::now();
    let ahead: BTreeMap<_, _> = core
        .members()
        .iter()
        .map(|(id, member)| (id, member_clock_offset_ms(member, wall, now)))
        .collect();
    read(ClusterClocks {
        wall,
        now,
        ahead: &ahead,
    })
}
