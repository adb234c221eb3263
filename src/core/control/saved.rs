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
use super::Input;
use crate::limits::{ConnectionLimits, SavedLimits};
use crate::local::{ConfigGenerations, Readiness};
use crate::model::{MemberId, Settings, Time, VipId};
use crate::output::Output;
use crate::overrides::SavedOverrideSchedule;
use crate::services::Services;
use crate::vip::{SavedVip, Surroundings};
use crate::writer::Writers;

use chinthe_election::members::{PacketLossWindow, Roster};
use chinthe_election::quorum::{Quorum, SavedVotes};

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
    overrides: SavedOverrideSchedule,
    writers: Writers,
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
        let (vips, removed_term) = self.vips.save(&self.node.context(now));
        SavedState {
            sequence: self.node.sequence,
            broadcast_sequence: self.advertiser.broadcast_sequence,
            last_resignation: self.vips.outbox.last_id,
            removed_term,
            fence_opened_at: self.node.fence.closes_at() - self.node.timing.fence_open_time(),
            losses: self.node.members.export_packet_loss_history(),
            roster: self.node.roster.clone(),
            readiness: self.node.readiness.clone(),
            files: self.node.files.clone(),
            votes: self.quorum().map(Quorum::save),
            services: self.node.services.clone(),
            limits: self.limits.save(),
            overrides: self.overrides.save(&self.node),
            writers: self.writers.clone(),
            vips,
        }
    }

    /// Lets the core of a new daemon continue from the `state` that the old daemon has saved for an
    /// upgrade. `inputs` are the operator overrides and the members' latest advertisements, each
    /// with the time of its arrival. A changed configuration has the same effect as in a reload.
    pub fn restore(&mut self, state: &SavedState, inputs: Vec<(Input, Time)>, now: Time) {
        let state = state.clone();
        self.node.files = state.files;
        self.node.files.record_own_config(self.node.settings.config);
        self.node.roster = state.roster;
        self.node
            .roster
            .reload_configured_nodes(self.node.settings.cluster());
        for (input, at) in inputs {
            self.record(input, at);
        }
        self.overrides.restore(&state.overrides, &mut self.node);
        // Drop the reactions to these replayed inputs. The old daemon has already carried them out.
        self.effects.outputs.clear();
        self.advertiser.cancel_replies();
        // Apply the overrides now, so that this daemon's health checks pause for backends in
        // maintenance.
        let around = &mut Surroundings::new(&mut self.node, &mut self.effects, now);
        self.overrides.apply_if_due(&mut self.vips, around);
        self.advertiser.broadcast_sequence = state.broadcast_sequence;
        self.vips.outbox.last_id = state.last_resignation;
        let node = &mut self.node;
        node.sequence = state.sequence;
        node.fence
            .open_until(state.fence_opened_at + node.timing.fence_open_time());
        node.members.restore_packet_loss_history(&state.losses);
        node.readiness = state.readiness;
        node.readiness
            .reload(node.settings.expected_peers, node.timing);
        if let Some((quorum, votes)) = node.quorum.as_mut().zip(state.votes) {
            quorum.restore(votes, now);
        }
        let vips = self.vips.iter().map(|vip| vip.settings().clone()).collect();
        let settings = Settings {
            vips,
            ..Settings::clone(&node.settings)
        };
        node.services.restore(state.services, &settings);
        self.limits = ConnectionLimits::restore(state.limits);
        self.writers = state.writers.for_new_daemon();
        self.vips.restore(state.vips, state.removed_term, node, now);
        self.overrides.make_due();
        self.effects.push(Output::PoolsChanged);
        // Decide once, so that the new daemon's status has each VIP's eligibility before the first
        // round. This can't order a hold, because no claim is old enough yet.
        self.decide(now);
    }
}
