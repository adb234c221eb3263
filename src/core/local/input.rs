//! The inputs about this node as a whole, and about which other nodes there are.

use std::net::IpAddr;
use std::sync::Arc;

use super::NodeState;
use crate::model::{MemberId, Time, Transfers};
use crate::output::Effects;
use crate::path_checks::PathInput;

/// An event that concerns this node as a whole, or its list of the other nodes.
#[derive(Debug, Clone, PartialEq, Eq, strum::EnumCount)]
#[allow(
    missing_docs,
    reason = "the description of a variant covers its obvious fields"
)]
pub enum NodeInput {
    /// An authenticated message has a format that this version can't read. Its sender may hold any
    /// VIP.
    OtherVersion,
    /// A node at this address has proven that it has the cluster's secret, so it should get this
    /// node's advertisements.
    Contact(IpAddr),
    /// The DNS result for a host name in `seeds`. It has at least one address.
    SeedResolved {
        host: String,
        addresses: Vec<IpAddr>,
    },
    /// An operator removes a node from the roster of the cluster's nodes. That applies to a node
    /// that doesn't run, and that the configuration file doesn't name.
    Forget(MemberId),
    /// This node's own IP address has changed.
    OwnAddress(IpAddr),
    /// This starting node has received its peers' gossip state, such as operator overrides.
    Synced,
    /// The new state of the bulk syncs in which the nodes send each other their kernel-forwarded
    /// connections. `None` without a service that the kernel forwards.
    Transfers(Option<Transfers>),
    /// Whether an upgrade is starting a new daemon that will be a witness, a node that holds no
    /// VIP. The present daemon then hands its VIPs over first.
    BecomesWitness(bool),
    /// The node is stopping: hand over every VIP and acquire none. A second request ends the wait
    /// for open connections.
    Shutdown,
}

impl NodeState {
    pub(crate) fn record(&mut self, input: NodeInput, now: Time, effects: &mut Effects) {
        effects.wake_all_vips_if(!matches!(input, NodeInput::Contact(_)));
        match input {
            NodeInput::OtherVersion => self.record_message_of_incompatible_version(now),
            NodeInput::Contact(address) => self.roster.record_possible_node_at(address, now),
            NodeInput::SeedResolved { host, addresses } => {
                self.roster.record_seed_dns_result(&host, &addresses);
            }
            NodeInput::Forget(member) => self.roster.forget_absent_node(member),
            NodeInput::OwnAddress(address) => {
                Arc::make_mut(&mut self.settings).address = address;
                self.roster.mark_changed();
                effects.publish_change();
            }
            NodeInput::Synced => self.readiness.record_gossip_synced(),
            NodeInput::Transfers(transfers) => self.transfers.record_sync_state(transfers, now),
            NodeInput::BecomesWitness(becomes_witness) => self.becomes_witness = becomes_witness,
            NodeInput::Shutdown => {
                self.record_stop_request(now);
                // A witness or a drained node has no transition that would advertise its leave.
                effects.advertise_now = true;
            }
        }
    }

    pub(crate) fn record_path_input(&mut self, input: PathInput, now: Time, effects: &mut Effects) {
        match input {
            PathInput::Checked { number, outcome } => {
                effects.revision += 1;
                self.paths.record_outcome(number, outcome);
            }
            PathInput::Host(host) => {
                if self.paths.host != host {
                    self.paths.host = host;
                    effects.publish_node_change();
                }
            }
            PathInput::Clients(clients) => {
                if self.paths.record_clients(&clients, now) {
                    effects.publish_node_change();
                }
            }
        }
    }
}
