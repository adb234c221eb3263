//! The state that an old daemon passes to a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::cluster::expected_nodes::Edits;
use crate::cluster::gossip_keys::{self, Clocks};
use chinthe_core::{
    self as core, Core, Incarnation, Input, MemberId, Override, SavedState, Time, VipId,
};
use chinthe_wire::message;
use chinthe_wire::seal::SavedEnvelope;

/// The state of the old daemon.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct State {
    pub(super) version: String,
    pub(super) started_at: Time,
    pub(super) core: SavedState,
    pub(super) envelopes: Vec<SavedEnvelope>,
    pub(super) members: Vec<Member>,
    /// As in gossip, each with the time at which it expires.
    pub(super) overrides: Vec<(String, Option<Time>)>,
    /// The addresses of all VIPs, each with its interface.
    pub(super) locations: BTreeSet<(IpAddr, String)>,
    pub(super) routes: Vec<(VipId, chinthe_config::Route)>,
    pub(super) fence_missing: Option<String>,
    pub(super) changed_at: BTreeMap<VipId, Timestamp>,
    /// The VIPs whose `notify` has to run again, each with the cause.
    pub(super) failed_notify: BTreeMap<VipId, String>,
    /// The addresses of the nodes that were stopped.
    pub(super) left: BTreeSet<IpAddr>,
    pub(super) edits: Edits,
    pub(super) events: String,
    /// The changes that the new daemon brings, and the operator who has asked for them.
    pub(super) reloaded: Option<(String, String)>,
    pub(super) reload_again: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Member {
    id: MemberId,
    address: IpAddr,
    incarnation: Incarnation,
    seen_at: Time,
    /// As on the network.
    advertisement: Vec<u8>,
}

impl State {
    /// A state that has only the members and the overrides of the core.
    pub(super) fn of_cluster(core: &Core) -> Self {
        let members = core.members().iter().map(|(id, member)| Member {
            id,
            address: member.address(),
            incarnation: member.incarnation(),
            seen_at: member.last_seen_at(),
            advertisement: message::encode(&core::Message::Advertisement(
                member.advertisement().clone(),
            )),
        });
        let overrides = core
            .overrides()
            .iter()
            .map(|(target, entry)| (gossip_keys::override_value(target, entry), entry.expires_at));
        Self {
            members: members.collect(),
            overrides: overrides.collect(),
            ..Self::default()
        }
    }

    pub(super) fn senders(&self) -> impl Iterator<Item = (MemberId, IpAddr)> {
        self.members
            .iter()
            .map(|member| (member.id, member.address))
    }

    /// The members and the overrides as inputs, each with the time of its arrival.
    pub(super) fn inputs(&self, now: Time) -> Vec<(Input, Time)> {
        let members = self.members.iter().filter_map(|member| {
            let input = Input::Received {
                from: member.id,
                address: member.address,
                incarnation: member.incarnation,
                message: message::decode(&member.advertisement).ok()?,
                age: Duration::ZERO,
            };
            Some((input, member.seen_at))
        });
        let overrides = self.overrides.iter().filter_map(|(text, expires_at)| {
            let (target, entry) = gossip_keys::parse_override(
                text,
                Clocks {
                    wall: 0,
                    now,
                    ahead: &BTreeMap::new(),
                },
            )?;
            let entry = Override {
                expires_at: *expires_at,
                ..entry
            };
            Some((Input::Override { target, entry }, now))
        });
        members.chain(overrides).collect()
    }
}
