//! Lets open connections continue after a planned move of their VIP; see [`crate::guard::draining`].

use std::io;
use std::net::IpAddr;

use super::GuardProcess;
use super::vip::Vip;
use crate::guard::address::{Batch, LOOPBACK};
use crate::guard::draining::{MovedAddress, Moves, next_hop};
use crate::guard::protocol::VipReport;

impl GuardProcess {
    /// Prepares the release of VIPs whose connections continue here. If the kernel refuses that, they end.
    pub(super) async fn start_draining(&mut self, vips: &[usize]) {
        for vip in vips {
            // An address owner can't hide its own address.
            self.vips[*vip].is_draining = !self.vips[*vip].is_owner;
        }
        if !vips.is_empty() && !self.update_move_rules().await {
            for vip in vips {
                self.vips[*vip].is_draining = false;
            }
        }
        let (draining, others): (Vec<usize>, Vec<usize>) =
            vips.iter().partition(|vip| self.vips[**vip].is_draining);
        if !draining.is_empty() {
            self.add_addresses(&draining).await;
        }
        for vip in others {
            self.report_vip(vip, VipReport::NotDraining);
        }
    }

    /// The connections of these VIPs have ended, or their time is over.
    pub(super) async fn end_draining(&mut self, vips: &[usize]) {
        let drained = self.stop_draining(vips);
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
        let mut batch = Batch::default();
        for address in vips.iter().flat_map(|vip| &self.vips[*vip].addresses) {
            batch.remove(LOOPBACK, *address);
        }
        let refused = self.wait_for(self.kernel.apply(batch)).await;
        self.report_refused("remove", &refused);
    }

    /// Adapts the rules to the VIPs that drain, here or on their old holder. False if the kernel refuses them.
    pub(super) async fn update_move_rules(&mut self) -> bool {
        let moves = self.moves();
        let Some(mut rules) = self.move_rules.take() else { return false };
        let result = self.wait_for(rules.replace(moves)).await;
        self.move_rules = Some(rules);
        if let Err(error) = &result {
            self.report_refused_move_rules(error);
        }
        result.is_ok()
    }

    /// Finds out whether the kernel accepts the rules. If not, open connections end when a VIP moves.
    pub(super) async fn try_move_rules(&mut self) {
        let Some(mut rules) = self.move_rules.take() else { return };
        match self.wait_for(rules.try_out()).await {
            Ok(()) => self.move_rules = Some(rules),
            Err(error) => self.report_refused_move_rules(&error),
        }
    }

    fn report_refused_move_rules(&self, error: &io::Error) {
        self.report_trouble(&format!(
            "open connections end when a VIP moves, because the kernel refuses the rules for them: {error}"
        ));
    }

    /// Keeps the rules in force. Does not wait for the kernel.
    pub(super) fn renew_move_rules(&mut self) {
        let moves = self.moves();
        if let Some(rules) = &mut self.move_rules {
            rules.renew(moves);
        }
    }

    fn moves(&self) -> Moves {
        let mut moves = Moves::default();
        for vip in &self.vips {
            let interface = &self.interfaces[vip.interface];
            if vip.is_draining {
                moves.draining.extend(vip.addresses.iter().filter_map(|address| match address {
                    IpAddr::V4(address) => Some((*address, interface.arp_sender_for(*address))),
                    IpAddr::V6(_) => None,
                }));
            }
            let old_holders = vip.old_holders;
            if vip.is_draining || old_holders.macs().next().is_some() {
                let interface = interface.index();
                moves.addresses.extend(vip.addresses.iter().map(|vip| MovedAddress {
                    vip: *vip,
                    old_holders,
                    interface,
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
