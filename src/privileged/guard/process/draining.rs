//! Lets open connections continue after a planned move of their VIP; see [`crate::guard::draining`].

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use super::GuardProcess;
use super::vip::Vip;
use crate::guard::address::{Batch, LOOPBACK};
use crate::guard::clock::now;
use crate::guard::draining::{MoveRules, MovedAddress, Moves, next_hop};
use crate::guard::protocol::{OldHolders, VipReport};

/// How long packets for a VIP can arrive after it has left this node.
const LATE_PACKETS: Duration = Duration::from_secs(2);
/// How long a guard that ends keeps the rules after a VIP has left. The holder stops its copies with the next renewal of its hold,
/// after 400 ms at most.
const LAST_COPIES: Duration = Duration::from_millis(450);

impl GuardProcess {
    /// Prepares the release of VIPs. The connections of those in `draining` continue here, unless the kernel refuses that.
    pub(super) async fn prepare_release(&mut self, vips: &[usize], draining: &[usize]) {
        for vip in vips {
            if self.vips[*vip].has_addresses() {
                self.vips[*vip].left_at = Some(now());
            }
        }
        for vip in draining {
            // An address owner can't hide its own address.
            self.vips[*vip].is_draining = self.has_move_rules() && !self.vips[*vip].is_owner;
            if !self.vips[*vip].is_draining {
                self.vips[*vip].old_holders = OldHolders::default();
                self.report_vip(*vip, VipReport::NotDraining);
            }
        }
        self.update_move_rules().await;
        let draining: Vec<usize> =
            draining.iter().copied().filter(|vip| self.vips[*vip].is_draining).collect();
        if !draining.is_empty() {
            self.add_addresses(&draining).await;
        }
    }

    /// The connections of these VIPs have ended, or their time is over.
    pub(super) async fn end_draining(&mut self, vips: &[usize]) {
        let drained = self.stop_draining(vips);
        for vip in &drained {
            (self.vips[*vip].left_at, self.vips[*vip].old_holders) = (Some(now()), OldHolders::default());
        }
        self.remove_from_loopback(&drained).await;
    }

    /// Makes VIPs ordinary ones, and returns those that were draining. Their addresses are still on the loopback interface.
    pub(super) fn stop_draining(&mut self, vips: &[usize]) -> Vec<usize> {
        let was_draining = |vip: &usize| std::mem::take(&mut self.vips[*vip].is_draining);
        vips.iter().copied().filter(was_draining).collect()
    }

    pub(super) async fn remove_from_loopback(&mut self, vips: &[usize]) {
        if vips.is_empty() {
            return;
        }
        self.finish_renewal().await;
        let mut batch = Batch::default();
        for address in vips.iter().flat_map(|vip| &self.vips[*vip].addresses) {
            batch.remove(LOOPBACK, *address);
        }
        let refused = self.wait_for(self.kernel.apply(batch)).await;
        self.report_refused("remove", &refused);
    }

    /// Adapts the rules to the VIPs that drain, here or on their old holder. If the kernel refuses them, no VIP can drain here: this
    /// node would answer ARP requests for it.
    pub(super) async fn update_move_rules(&mut self) {
        let moves = self.moves();
        if let Some(mut rules) = self.move_rules.take() {
            let result = self.wait_for(rules.replace(moves)).await;
            self.move_rules = Some(rules);
            match result {
                Ok(()) => return,
                Err(error) => self.report_refused_move_rules(&error),
            }
        }
        let draining: Vec<usize> = (0..self.vips.len()).filter(|vip| self.vips[*vip].is_draining).collect();
        self.end_draining(&draining).await;
        for vip in draining {
            self.report_vip(vip, VipReport::NotDraining);
        }
    }

    /// Installs the rules again if the kernel has refused their renewal, or if another program has changed them.
    pub(super) async fn maintain_move_rules(&mut self, were_changed: bool) {
        let Some(rules) = &mut self.move_rules else { return };
        if rules.has_refused_renewal() {
            rules.mark_as_unknown();
            self.update_move_rules().await;
        } else if were_changed {
            // Without waiting: the kernel is still busy with that program's changes, and holds would end meanwhile.
            rules.mark_as_unknown();
            self.renew_move_rules();
        }
    }

    /// Finds out whether the kernel accepts the rules. If not, open connections end when a VIP moves.
    pub(super) async fn try_move_rules(&mut self) {
        let moves = self.moves();
        let Some(mut rules) = self.move_rules.take() else { return };
        let result = self.wait_for(rules.try_out(moves)).await;
        self.move_rules = Some(rules);
        if let Err(error) = result {
            self.report_refused_move_rules(&error);
        }
    }

    /// Ends all draining, and removes the rules when no more copies arrive.
    pub(super) async fn remove_move_rules(&mut self) {
        self.end_draining(&(0..self.vips.len()).collect::<Vec<_>>()).await;
        if let Some(left_at) = self.vips.iter_mut().filter_map(|vip| vip.left_at.take()).max() {
            tokio::time::sleep((left_at + LAST_COPIES).since(now())).await;
        }
        self.update_move_rules().await;
        if let Some(rules) = &self.move_rules {
            rules.finish().await;
        }
    }

    fn report_refused_move_rules(&self, error: &io::Error) {
        self.report_trouble(&format!(
            "open connections end when a VIP moves, because the kernel refuses the rules for them: {error}"
        ));
    }

    /// Keeps the rules in force. Does not wait for the kernel.
    pub(super) fn renew_move_rules(&mut self) {
        for vip in &mut self.vips {
            vip.left_at.take_if(|left_at| now().since(*left_at) >= LATE_PACKETS);
        }
        let moves = self.moves();
        if let Some(rules) = &mut self.move_rules {
            rules.renew(moves);
        }
    }

    fn has_move_rules(&self) -> bool {
        self.move_rules.as_ref().is_some_and(MoveRules::is_supported)
    }

    fn moves(&self) -> Moves {
        let mut moves = Moves::default();
        for vip in self.vips.iter().filter(|_| self.has_move_rules()) {
            let interface = &self.interfaces[vip.interface];
            if vip.is_draining {
                moves.draining.extend(vip.addresses.iter().filter_map(|address| match address {
                    IpAddr::V4(address) => Some((*address, interface.arp_sender_for(*address))),
                    IpAddr::V6(_) => None,
                }));
            }
            let old_holders = vip.old_holders;
            if vip.is_draining || vip.left_at.is_some() || old_holders.macs().next().is_some() {
                let (interface, interface_name) = (interface.index(), interface.name_in_rules());
                moves.addresses.extend(vip.addresses.iter().map(|vip| MovedAddress {
                    vip: *vip,
                    old_holders,
                    interface,
                    interface_name,
                }));
            }
        }
        moves
    }
}

/// Adds the changes with which the kernel finds the old holders of a VIP, and no earlier ones.
pub(super) fn route_to_old_holders(vip: &mut Vip, interface: u32, batch: &mut Batch) {
    let before = std::mem::replace(&mut vip.routed, vip.old_holders);
    let versions = [IpAddr::is_ipv4, IpAddr::is_ipv6];
    for address in versions.into_iter().filter_map(|is_version| vip.leased.iter().copied().find(is_version)) {
        for mac in before.macs().filter(|mac| vip.old_holders.macs().all(|current| current != *mac)) {
            batch.remove_next_hop(interface, address, next_hop(address, mac));
        }
        for mac in vip.old_holders.macs() {
            batch.add_next_hop(interface, address, next_hop(address, mac), mac);
        }
    }
}
