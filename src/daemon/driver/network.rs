//! The control loop's communication with the other nodes: encrypted messages, gossip, and the
//! choice of the recipients.

use std::iter;
use std::net::{IpAddr, SocketAddr};
use std::sync::PoisonError;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::own_address::{OwnAddress, addresses_of_seed};
use crate::background::{SeedName, seed_host_names};
use crate::cluster_link::{LinkControl, LinkReport};
use crate::roster::own_admin_address;
use crate::services::forwarding::KernelForwarding;
use crate::setup::Node;
use crate::wall_clock::stamp_with_wall_clock;
use chinthe_cluster::ClusterView;
use chinthe_cluster::publish::keys;
use chinthe_config::{Failure, MAX_NODES};
use chinthe_core::{
    Advertisement, Core, Incarnation, Input, Member, MemberId, Members, Message, NodeInput,
    Override, OverrideTarget, Overrides, PeerInput, Roster, Time,
};
use chinthe_peers::gossip::{self, Gossip};
use chinthe_peers::{self as peers, Peers, Received};
use chinthe_privileged::clock;
use chinthe_report::exchange::{update_member_values, wall_clock_unix_ms};
use chinthe_report::reporter::Reporter;
use chinthe_report::status::MemberValues;
use chinthe_report::telemetry::Event;
use chinthe_wire::seal::{Channel, Keyring, Reject, SavedEnvelope};
use chinthe_wire::{member_id, message};

/// The maximum number of datagrams from other nodes that one round of the control loop reads. It
/// exceeds what fits into the sockets' buffers, so a round reads all that arrived before it, but a
/// flood can't keep it reading.
const READ_LIMIT: usize = 2048;
/// The shortest time between two updates of the key-value pairs that this node publishes by gossip.
/// Each update has to go through all backends.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);

/// The part of the driver that talks to the other nodes. `peers` carries the election's messages, which
/// are urgent. `gossip` carries the published values, and `link` all other messages. `view` is what this node
/// has learned from these two.
pub(crate) struct ClusterNetwork {
    pub(super) peers: Peers,
    pub(super) gossip: Gossip,
    pub(super) link: LinkControl,
    pub(super) view: ClusterView,
    /// The reported part of `view`.
    pub(super) others: MemberValues,
    /// Passes the host names in `cluster.seeds` to the background thread, which resolves them.
    pub(crate) seed_names: watch::Sender<Vec<SeedName>>,
    own_address: OwnAddress,
    /// The core's revision (a counter of its changes) and the cluster's start time when this node
    /// last published its gossip values. `None` forces the next publication, after a change that
    /// the revision doesn't count.
    published_revision: Option<(u64, u64)>,
    may_publish_at: Time,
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
    pub(crate) fn new(
        peers: Peers,
        gossip: Gossip,
        link: LinkControl,
        node: &Node,
        is_name_chosen: bool,
    ) -> Self {
        Self {
            peers,
            gossip,
            link,
            view: ClusterView::new(member_id, wall_clock_unix_ms()),
            others: MemberValues::default(),
            seed_names: watch::Sender::new(seed_host_names(&node.config)),
            own_address: OwnAddress::new(is_name_chosen),
            published_revision: None,
            may_publish_at: Time::ZERO,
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
            .rows()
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
                        let offsets = self.link.clock_offsets.lock();
                        offsets
                            .unwrap_or_else(PoisonError::into_inner)
                            .record_sample(*from, advertisement, *age, Timestamp::now());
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

    /// Passes the datagrams at the head of the queue to gossip, if they are for it. Returns whether
    /// there were any, and not a flood.
    pub(super) fn pass_on_gossip(&mut self) -> bool {
        let datagrams = iter::from_fn(|| self.peers.receive_gossip()).take(READ_LIMIT);
        let passed = datagrams.map(|(datagram, from)| self.gossip.receive(datagram, from));
        (1..READ_LIMIT).contains(&passed.count())
    }

    /// Does the work of one round, and returns the inputs for the core.
    pub(super) fn poll(&mut self, core: &Core) -> Vec<Input> {
        self.view.poll(core, clock::now(), wall_clock_unix_ms())
    }

    /// Handles a report of the cluster's endpoint, and returns the inputs for the core.
    pub(super) fn handle_link_report(&mut self, report: LinkReport) -> Vec<Input> {
        match report {
            LinkReport::Publish(pair) => {
                self.gossip.publish([pair]);
                Vec::new()
            }
            LinkReport::News(news) => self.view.handle_news(news),
        }
    }

    /// Passes the core's overrides and the running nodes to the endpoint, if they have changed.
    pub(super) fn update_link(&mut self, core: &Core, now: Time) {
        if let Some(state) = self.view.take_state(core, now) {
            self.link.update(state, core.members());
        }
    }

    /// Brings `others` up to date, for a snapshot.
    pub(super) fn update_member_values(&mut self, core: &Core, now: Time) {
        if self.view.update_passed_on_several(core, now) {
            self.mark_gossip_values_outdated();
        }
        update_member_values(&mut self.others, &self.view);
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

    pub(super) fn send_to_member(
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

    /// Handles a report of the gossip thread. Fails if the node has to stop.
    pub(super) fn handle_gossip(
        &mut self,
        news: gossip::Report,
        node: &Node,
        report: &mut Reporter,
    ) -> Result<(), Failure> {
        match news {
            gossip::Report::Directory(directory) => {
                self.view.set_directory(directory);
            }
            // These go straight to the endpoint.
            gossip::Report::Message { .. } => {}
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
        Ok(())
    }

    /// Applies a reloaded configuration, whose VIPs have these `interfaces`, to the peers and
    /// gossip. Returns the inputs for the core.
    pub(super) fn reload(&mut self, interfaces: &[String], core: &Core, node: &Node) -> Vec<Input> {
        if let Err(error) = self.peers.set_interfaces(interfaces) {
            tracing::warn!("{error}");
        }
        self.seed_names.send_replace(seed_host_names(&node.config));
        self.view.handle_reload();
        self.poll(core)
    }

    /// Makes the next round recompute what this node publishes by gossip, because
    /// a health state, an override, a secret or the configuration has changed.
    pub(super) fn mark_gossip_values_outdated(&mut self) {
        self.published_revision = None;
    }

    /// Publishes this node's values if they may have changed, at most once per `PUBLISH_INTERVAL`. Gossip
    /// sends only those that really differ.
    pub(super) fn publish_if_due(
        &mut self,
        core: &Core,
        node: &Node,
        secrets: &Keyring,
        now: Time,
    ) {
        let revision = Some((core.revision(), self.view.started()));
        if now >= self.may_publish_at && self.published_revision != revision {
            (self.published_revision, self.may_publish_at) = (revision, now + PUBLISH_INTERVAL);
            let mut values = self.view.own_values(core, own_admin_address(node));
            values.push(keys::SECRETS.write(&secrets.ids()));
            self.gossip.publish(values);
        }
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
