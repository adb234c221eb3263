//! The state that a core passes to the core of a new daemon on the same machine.
//!
//! The new daemon can be another version with another configuration. So the format has to describe
//! itself (the driver uses JSON), and every struct in it has `#[serde(default)]`: a reader ignores
//! unknown fields, and missing ones have their default. The names of the fields are therefore part
//! of the format, and none may get another meaning. `tests/versions/README.md` says how a
//! release stores an example.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Core;
use crate::election::Election;
use crate::election::quorum::{Quorum, SavedVotes};
use crate::event::{Input, Output};
use crate::limits::{ConnectionLimits, SavedLimits};
use crate::local::{ConfigGenerations, Readiness};
use crate::members::{PacketLossWindow, Roster};
use crate::model::{MemberId, Settings, Time, VipId};
use crate::services::Services;
use crate::vip::SavedVip;

/// The state of a core that an upgrade passes to the new daemon. Members and overrides are passed
/// separately, as inputs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedState {
    sequence: u64,
    broadcast_sequence: u64,
    last_resignation: u32,
    removed_term: u32,
    fence_opened_at: Time,
    losses: BTreeMap<MemberId, PacketLossWindow>,
    roster: Roster,
    readiness: Readiness,
    files: ConfigGenerations,
    votes: Option<SavedVotes>,
    services: Services,
    limits: SavedLimits,
    vips: BTreeMap<VipId, SavedVip>,
}

impl Core {
    /// Whether [`save`](Self::save) would lose nothing important now: this node is neither
    /// acquiring nor releasing a VIP, and a future witness holds none.
    pub fn can_save_state_for_upgrade(&self, now: Time) -> bool {
        let is_inherited = |until| now < until && !self.node.becomes_witness;
        self.vips.iter().all(|vip| {
            vip.has_no_pending_guard_order() && vip.hold_expires_at().is_none_or(is_inherited)
        })
    }

    /// Returns the state that the new daemon of an upgrade continues from. Also sends an
    /// advertisement and renews the holds (leases) of the VIPs, so that the new daemon has as much
    /// time as possible.
    pub fn save(&mut self, now: Time) -> SavedState {
        self.effects.advertise_now = true;
        self.advertiser.advertise_and_renew_if_due(
            &mut self.node,
            &self.vips,
            &mut self.limits,
            now,
            &mut self.effects,
        );
        let context = self.node.context(now);
        SavedState {
            sequence: self.node.sequence,
            broadcast_sequence: self.advertiser.broadcast_sequence,
            last_resignation: self.outbox.last_id,
            removed_term: self.removed_term,
            fence_opened_at: self.node.fence_closes_at - self.node.timing.fence_open_time(),
            losses: self.node.members.export_packet_loss_history(),
            roster: self.node.roster.clone(),
            readiness: self.node.readiness.clone(),
            files: self.node.files.clone(),
            votes: self.quorum().map(Quorum::save),
            services: self.node.services.clone(),
            limits: self.limits.save(),
            vips: self
                .vips
                .iter()
                .map(|vip| (vip.id(), vip.save(&context)))
                .collect(),
        }
    }

    /// Lets the core of a new daemon continue from the `state` that the old daemon has saved for an
    /// upgrade. `inputs` are the operator overrides and the members' latest advertisements, each
    /// with the time of its arrival. A changed configuration has the same effect as in a reload.
    pub fn restore(&mut self, state: &SavedState, inputs: Vec<(Input, Time)>, now: Time) {
        let mut state = state.clone();
        self.node.files = state.files;
        self.node.files.record_own_config(self.node.settings.config);
        self.node.roster = state.roster;
        self.node
            .roster
            .reload_configured_nodes(&self.node.settings);
        for (input, at) in inputs {
            self.record(input, at);
        }
        // Drop the reactions to these replayed inputs. The old daemon has already carried them out.
        self.effects.outputs.clear();
        self.awaiting_reply.clear();
        // Apply the overrides now, so that this daemon's health checks pause for backends in
        // maintenance.
        self.apply_overrides(now);
        self.advertiser.broadcast_sequence = state.broadcast_sequence;
        self.outbox.last_id = state.last_resignation;
        let node = &mut self.node;
        node.sequence = state.sequence;
        node.fence_closes_at = state.fence_opened_at + node.timing.fence_open_time();
        node.members.restore_packet_loss_history(&state.losses);
        node.readiness = state.readiness;
        node.readiness
            .reload(node.settings.expected_peers, node.timing);
        if let Some((quorum, votes)) = node.quorum.as_mut().zip(state.votes) {
            quorum.restore(votes, now);
        }
        let vips = self.vips.iter().map(|vip| vip.settings().clone()).collect();
        state.services.reload(&Settings {
            vips,
            ..Settings::clone(&node.settings)
        });
        for (own, inherited) in node.services.list.iter().zip(&mut state.services.list) {
            inherited.set_listening(own.is_listening() || inherited.is_listening());
        }
        node.services = state.services;
        self.limits = ConnectionLimits::restore(state.limits);
        // A node that the new configuration makes a witness inherits no VIP. Its guard then removes
        // all addresses.
        if !node.settings.witness {
            for vip in &mut self.vips {
                match state.vips.remove(&vip.id()) {
                    Some(saved) => vip.restore(saved, now),
                    None => vip.election = Election::starting_after_term(state.removed_term),
                }
            }
        }
        let removed_terms = state.vips.values().map(SavedVip::term);
        self.removed_term = removed_terms.fold(state.removed_term, u32::max);
        self.retire_votes_of_removed_addresses();
        self.apply_overrides_at = Some(Time::ZERO);
        self.effects.push(Output::PoolsChanged);
        // Decide once, so that the new daemon's status has each VIP's eligibility before the first
        // round. This can't order a hold, because no claim is old enough yet.
        self.decide(now);
    }
}
