//! The state of a VIP for a new daemon. It continues without a transition.

use super::State::{Holding, Releasing};
use super::{ElectionContext, VipInstance};
use crate::saved::{Reader, Writer};
use crate::time::Time;
use crate::transition::VipState;

impl VipInstance {
    /// Whether this node neither acquires nor releases the VIP.
    pub(crate) fn is_at_rest(&self) -> bool {
        !self.is_acquiring() && !matches!(self.state, Releasing { .. })
    }

    pub(crate) fn save(&self, to: &mut Writer<'_>, renewed_until: Time) {
        to.number("term", self.term);
        to.number("mac", self.mac.0.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)));
        to.number("is_backup", self.state() == VipState::Backup);
        to.number("is_draining", self.is_draining);
        to.number("peak_priority", self.peak_priority);
        to.time("candidate_since", self.candidate_since);
        if let Holding { last_backup_sequence, .. } = self.state {
            to.time("held_until", renewed_until);
            to.number("last_backup_sequence", last_backup_sequence);
        }
        self.damping.save(&mut to.part("hand_backs"));
    }

    pub(crate) fn restore(&mut self, from: &Reader<'_>, context: &ElectionContext<'_>) {
        self.term = from.number("term");
        self.mac.0.copy_from_slice(&from.number::<u64>("mac").to_be_bytes()[2..]);
        self.is_link_known = !from.is_empty();
        self.is_draining = from.is_set("is_draining");
        self.peak_priority = from.number("peak_priority");
        self.candidate_since = from.time("candidate_since").unwrap_or_default();
        self.damping.restore(&from.part("hand_backs"));
        if let Some(until) = from.time("held_until") {
            self.state = Holding { until, last_backup_sequence: from.number("last_backup_sequence") };
        } else if from.is_set("is_backup") {
            self.state = self.follow_or_suspect(None, context);
        }
    }
}
