//! The state that all VIPs of a node share. Their state machines read it, and only the core changes it.

use std::time::Duration;

use super::connections::TransferWait;
use super::event::{Effects, Output};
use super::members::Members;
use super::message::Resignation;
use super::overrides::{AdminState, Overrides};
use super::quorum::Quorum;
use super::readiness::{Facts, Readiness};
use super::services::{Backend, Services};
use super::settings::{Settings, VipSettings};
use super::time::Time;
use super::timing::{acquisition_time, fence_time};

/// This node, and its view of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct NodeState {
    /// Without the VIPs: each VIP's record has its own settings.
    pub(crate) settings: Settings,
    /// The shortest advertisement interval of all VIPs.
    pub(crate) interval: Duration,
    /// How long a node may need to acquire all VIPs.
    pub(crate) acquisition_time: Duration,
    pub(crate) members: Members,
    /// The votes, if a majority has to agree.
    pub(crate) quorum: Option<Quorum>,
    pub(crate) overrides: Overrides,
    /// The state that operators have set for this node.
    pub(crate) admin_state: AdminState,
    pub(crate) services: Services,
    pub(crate) readiness: Readiness,
    pub(crate) transfers: TransferWait,
    /// The number of the last advertisement.
    pub(crate) sequence: u64,
    /// When the fence was last opened, by a beacon or by a new hold.
    pub(crate) fence_opened_at: Time,
    /// When this node last released a VIP.
    pub(crate) released_at: Option<Time>,
    /// All messages that have arrived are handled.
    pub(crate) caught_up: bool,
    /// The node is stopping.
    pub(crate) leaving: bool,
}

impl NodeState {
    /// A node that has just started, and the settings of its VIPs.
    pub(crate) fn new(mut settings: Settings, now: Time) -> (Self, Vec<VipSettings>) {
        let (interval, services) = (settings.interval(), Services::new(&settings));
        let vips = std::mem::take(&mut settings.vips);
        let vip_ids = vips.iter().map(|vip| vip.id);
        let node = Self {
            interval,
            acquisition_time: acquisition_time(vips.len()),
            members: Members::default(),
            quorum: settings.majority_of.map(|nodes| Quorum::new(settings.me, nodes, vip_ids, interval, now)),
            overrides: Overrides::default(),
            admin_state: AdminState::Ready,
            services,
            readiness: Readiness::new(settings.expected_peers, interval, settings.sync_timeout, now),
            transfers: TransferWait::default(),
            sequence: 0,
            fence_opened_at: now,
            released_at: None,
            caught_up: false,
            leaving: false,
            settings,
        };
        (node, vips)
    }

    /// Applies new settings, and returns those of the VIPs.
    pub(crate) fn reload(&mut self, settings: Settings, now: Time) -> Vec<VipSettings> {
        let interval = settings.interval();
        if interval != self.interval && !self.is_fenced(now) {
            // A new guard opens a fence with the new duration.
            self.fence_opened_at = now;
        }
        if let Some(quorum) = &mut self.quorum {
            quorum.reload(settings.vips.iter().map(|vip| vip.id), interval, now);
        }
        self.services.reload(&settings);
        self.readiness.expected_peers = settings.expected_peers;
        self.acquisition_time = acquisition_time(settings.vips.len());
        (self.settings, self.interval, self.caught_up) = (settings, interval, false);
        std::mem::take(&mut self.settings.vips)
    }

    /// Continues slow starts, removes expired members, and updates the readiness.
    pub(crate) fn update(&mut self, now: Time, effects: &mut Effects) {
        let Self { members, services, transfers, .. } = self;
        services.continue_slow_starts(now, effects);
        for (member, address) in members.remove_expired(now) {
            services.list.iter_mut().for_each(|service| service.remove_views(member));
            effects.push(Output::MemberRemoved { member, address });
        }
        transfers.update(members, now);
        let facts = Facts {
            listening: services.are_listening(),
            round_complete: services.is_round_complete(),
            is_receiving: transfers.is_receiving(members, now),
            peers_seen: members.iter().len(),
            peers_gone: members.all_gone(now),
            peers_lost: members.all_lost(now),
            backends_reached: services.backends().next().is_none()
                || services.backends().any(Backend::is_reached),
            backends_failed: services.backends().any(Backend::has_failed),
        };
        let was_ready = self.is_ready();
        if self.readiness.update(&facts, now) {
            self.services.start_round(effects);
        }
        effects.revision += u64::from(was_ready != self.is_ready());
    }

    /// Records that the guard has removed the addresses of a VIP.
    pub(crate) fn record_release(&mut self, resignation: Resignation, now: Time) {
        self.released_at = Some(now);
        if let Some(quorum) = &mut self.quorum {
            quorum.record_resignation(self.settings.me, resignation.vip, resignation.term);
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.readiness.obstacle().is_none() && !self.leaving
    }

    /// Whether the fence blocks this node's VIPs, because the last beacon is too long ago.
    pub(crate) fn is_fenced(&self, now: Time) -> bool {
        now >= self.fence_opened_at + fence_time(self.interval)
    }

    /// Datagrams lost in one direction, per thousand.
    pub(crate) fn packet_loss(&self, now: Time) -> u32 {
        let loss = self.members.packet_loss(now);
        // In a large cluster this node may skip intervals, which would look like loss in the reports of others.
        if self.members.alive_or_suspect(now).count() > self.settings.small_cluster_peers {
            return loss;
        }
        loss.max(self.members.reported_packet_loss(self.settings.me, self.interval, now))
    }
}
