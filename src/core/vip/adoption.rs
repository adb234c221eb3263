//! An operator moves a VIP between this node and a machine outside the cluster, which sends no resignation.
//!
//! The new holder adds the address just before the old one removes it. A vacancy check in between would be a gap for clients.

use std::time::Duration;

use super::State::Suspecting;
use super::acquire::Takeover;
use crate::{Cause, Core, Time, VipId};

impl Core {
    /// Acquires a VIP although its address is in use. Does nothing if a member may hold it, or if a majority has to agree.
    pub fn adopt(&mut self, vip: VipId, now: Time) {
        self.with_vip(vip, now, |vip, context| {
            let is_outside = matches!(&vip.state, Suspecting(check) if check.holder.is_none());
            if is_outside && context.grants.is_none() && !vip.waits_for_claim(context) {
                let takeover = Takeover { cause: Cause::Moved, detect: Duration::ZERO, started_at: now };
                vip.state = vip.acquire(takeover, context);
            }
        });
        self.update(now);
    }

    /// While a VIP is offered, this node releases it when another machine announces the address, instead of defending it.
    pub fn offer(&mut self, vip: VipId, is_offered: bool) {
        if let Some(index) = self.vip_index(vip) {
            self.vips[index].is_offered = is_offered;
        }
    }
}
