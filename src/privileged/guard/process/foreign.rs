//! Removes addresses of VIPs that another program has left on this machine, or adds to it: keepalived, netplan, an operator.
//!
//! The kernel answers for such an address whether this node holds the VIP or not, and keeps it forever. So two nodes would
//! answer.

use super::GuardProcess;
use super::vip::REMOVAL_PERIOD;
use crate::guard::address::{Batch, InterfaceAddress};
use crate::guard::clock::now;
use crate::guard::protocol::Report;
use chinthe_core::Time;

impl GuardProcess {
    /// Looks for such addresses at this time, or earlier if that is planned.
    pub(super) fn check_foreign_vips_at(&mut self, at: Time) {
        self.foreign_check_at = Some(self.foreign_check_at.map_or(at, |planned| planned.min(at)));
    }

    /// Removes such addresses, if it is time to look for them.
    pub(super) async fn remove_foreign_vips(&mut self) {
        if self.foreign_check_at.is_none_or(|at| now() < at) {
            return;
        }
        self.foreign_check_at = None;
        let all = match self.wait_for(self.kernel.all_addresses()).await {
            Ok(all) => all,
            Err(error) => return self.report_trouble(&format!("can't list the addresses: {error}")),
        };
        for address in all.iter().filter(|address| !address.is_lease) {
            let is_vip = |vip: &super::Vip| !vip.is_owner && vip.addresses.contains(&address.ip);
            if let Some(vip) = self.vips.iter().position(is_vip) {
                self.remove_foreign_vip(vip, address, &all).await;
            }
        }
    }

    async fn remove_foreign_vip(&mut self, at: usize, address: &InterfaceAddress, all: &[InterfaceAddress]) {
        let now = now();
        let vip = &mut self.vips[at];
        let is_on_interface = address.interface == self.interfaces[vip.interface].index();
        if vip.is_held(now) && address.is_single() && is_on_interface {
            // The next renewal turns it into a lease.
            return;
        }
        // If this node holds the VIP, it has the address a second time, and connections continue.
        let removed = if vip.is_added_too_often(now) {
            self.check_foreign_vips_at(now + REMOVAL_PERIOD);
            false
        } else {
            let mut batch = Batch::default();
            batch.remove_foreign(address, all);
            let refused = self.wait_for(self.kernel.apply(batch)).await;
            self.report_refused("remove", &refused);
            refused.is_empty()
        };
        let interface = rustix::net::netdevice::index_to_name(&self.socket, address.interface);
        self.report(&Report::ForeignVip {
            vip: self.vips[at].id,
            address: format!("{}/{}", address.ip, address.prefix),
            interface: interface.unwrap_or_default(),
            removed,
        });
    }
}
