//! Starts, renews and ends holds, and keeps the kernel's leases alive.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::time::Duration;

use futures_util::FutureExt;

use super::GuardProcess;
use super::draining::route_to_old_holders;
use super::vip::Hold;
use crate::guard::address::Batch;
use crate::guard::clock::now;
use crate::guard::protocol::{InheritedHold, OldHolders, Report, VipReport};
use chinthe_core::timing::{GUARD_HEARTBEAT, LEASE_RENEWAL, SLOW_KERNEL};
use chinthe_core::{Message, Resignation, Time};
use chinthe_wire::message;
use chinthe_wire::seal::Route;

/// The number of times that a resignation is sent, in case a datagram is lost.
const RESIGNATIONS: u32 = 3;
/// The pause after the first one. It grows with each.
const RESIGNATION_PAUSE: Duration = Duration::from_millis(4);

/// The renewal of all leases.
pub(super) type LeaseRenewal = Pin<Box<dyn Future<Output = RenewalResults>>>;

/// The kernel's answers to one renewal.
pub(super) struct RenewalResults {
    /// When the request was made.
    leased_at: Time,
    /// The VIPs that were held.
    vips: Vec<usize>,
    /// The addresses whose leases the kernel has not renewed.
    refused: BTreeMap<IpAddr, io::Error>,
}

/// A hold that the daemon has ordered, and that has not begun.
#[derive(Debug, Clone, Copy)]
pub(super) struct NewHold {
    vip: usize,
    until: Time,
    term: u32,
}

impl GuardProcess {
    /// Renews the hold of a VIP. A new hold begins with the next [`start_holds`](Self::start_holds).
    pub(super) fn hold(&mut self, vip: usize, until: Time, term: u32) {
        let is_held = self.vips[vip].is_held(now());
        match &mut self.vips[vip].hold {
            Some(hold) if is_held && !self.released.contains_key(&vip) => {
                hold.renew(until, term);
                let report = hold.report();
                self.report_vip(vip, report);
            }
            // A renewal after the deadline has no effect. The guard is about to remove the addresses.
            Some(_) if !self.released.contains_key(&vip) => {}
            _ => self.new_holds.push(NewHold { vip, until, term }),
        }
    }

    /// Ends the hold of a VIP with the next [`release_vips`](Self::release_vips). With `drain`, open connections continue.
    pub(super) fn release(&mut self, vip: usize, drain: bool) {
        self.new_holds.retain(|new| new.vip != vip);
        self.released.insert(vip, drain);
    }

    /// Ends the holds that the daemon has released.
    pub(super) async fn release_vips(&mut self) {
        if self.released.is_empty() {
            return;
        }
        let released = std::mem::take(&mut self.released);
        let vips: Vec<usize> = released.keys().copied().collect();
        let (draining, others): (Vec<usize>, Vec<usize>) = vips.iter().partition(|vip| released[*vip]);
        self.prepare_release(&vips, &draining).await;
        for vip in self.remove_addresses(&vips).await {
            self.report_vip(vip, VipReport::Released);
        }
        self.send_reports();
        self.end_draining(&others).await;
        self.update_move_rules().await;
    }

    /// Starts all new holds together, so that none of them ends while the guard is busy with the others.
    pub(super) async fn start_holds(&mut self) {
        let started_at = now();
        let mut new = std::mem::take(&mut self.new_holds);
        new.retain(|new| {
            let refusal = if self.vips[new.vip].ended_term == Some(new.term) {
                // The daemon has sent this renewal before it read that the hold has ended. Another node may hold the VIP by now.
                VipReport::Released
            } else if started_at >= new.until {
                VipReport::Expired
            } else {
                return true;
            };
            self.report_vip(new.vip, refusal);
            false
        });
        if new.is_empty() {
            return;
        }
        let vips: Vec<usize> = new.iter().map(|new| new.vip).collect();
        let drained = self.stop_draining(&vips);
        // The fence comes first. It silences the VIP if the guard stalls in one of the next steps.
        self.open_fence(&vips).await;
        let opened_at = now();
        // The first packets of the old holder's connections come with those of new clients.
        self.update_move_rules().await;
        let leased_at = now();
        let refused = self.add_addresses(&vips).await;
        // If a hold has ended meanwhile, another node may have the VIP.
        let valid: Vec<usize> = new.iter().filter(|new| now() < new.until).map(|new| new.vip).collect();
        if now().since(opened_at) > SLOW_KERNEL && !valid.is_empty() {
            self.open_fence(&valid).await;
        }
        for NewHold { vip, until, term } in new.into_iter().filter(|new| !refused.contains(&new.vip)) {
            let hold = Hold::new(until, term, leased_at, now());
            self.report_vip(vip, hold.report());
            self.vips[vip].hold = Some(hold);
        }
        self.send_reports();
        self.send_due_announcements();
        self.remove_from_loopback(&drained).await;
        if !refused.is_empty() {
            self.refuse(&Vec::from_iter(refused)).await;
        }
    }

    /// The kernel has refused addresses of VIPs. The state of the interface usually shows why, and when to try again.
    async fn refuse(&mut self, vips: &[usize]) {
        self.remove_addresses(vips).await;
        self.recheck_interfaces_now().await;
        for vip in vips {
            let report = if self.is_usable_for(*vip) { VipReport::Refused } else { VipReport::Expired };
            self.report_vip(*vip, report);
        }
    }

    /// Continues holds of the guard before this one, or removes their addresses if that is not possible.
    pub(super) async fn inherit(&mut self, inherited: Vec<(usize, InheritedHold)>) {
        let leased_at = now();
        let terms: BTreeMap<usize, u32> =
            inherited.iter().map(|(vip, inherited)| (*vip, inherited.term)).collect();
        let (valid, expired): (Vec<_>, Vec<_>) =
            inherited.into_iter().partition(|(_, inherited)| leased_at < inherited.until);
        let vips: Vec<usize> = valid.iter().map(|(vip, _)| *vip).collect();
        for (vip, inherited) in &valid {
            self.vips[*vip].old_holders = inherited.old_holders;
        }
        let refused = self.add_addresses(&vips).await;
        for (vip, inherited) in valid.into_iter().filter(|(vip, _)| !refused.contains(vip)) {
            let hold = Hold::new(inherited.until, inherited.term, leased_at, now());
            self.report_vip(vip, hold.report());
            self.vips[vip].hold = Some(hold);
        }
        let lost: Vec<usize> = expired.iter().map(|(vip, _)| *vip).chain(refused).collect();
        for vip in self.remove_addresses(&lost).await {
            self.vips[vip].ended_term = terms.get(&vip).copied();
            self.report_vip(vip, VipReport::Expired);
        }
    }

    /// Adds all addresses of VIPs to the kernel, or renews their leases. Returns the VIPs for which the kernel refused one.
    pub(super) async fn add_addresses(&mut self, vips: &[usize]) -> BTreeSet<usize> {
        let leases = self.leases(vips);
        let refused = self.wait_for(self.kernel.apply(leases)).await;
        self.report_refused("add", &refused);
        self.vips_with(vips, &refused)
    }

    /// The changes that add the addresses of VIPs, or renew their leases.
    fn leases(&mut self, vips: &[usize]) -> Batch {
        let mut batch = Batch::default();
        for vip in vips {
            let vip = &mut self.vips[*vip];
            let interface = &self.interfaces[vip.interface];
            if vip.is_draining {
                vip.leased.clone_from(&vip.addresses);
                vip.leased.iter().for_each(|address| batch.lease_on_loopback(*address));
            } else {
                let mut possible = vip.addresses.clone();
                possible.retain(|address| interface.can_have(*address));
                // An interface that can have none is about to lose the VIP, or to get its own addresses back.
                let leased = if possible.is_empty() { vip.addresses.clone() } else { possible };
                if let Some(hold) = vip.hold.as_mut().filter(|_| leased.len() > vip.leased.len()) {
                    hold.announcements.repeat(true, now());
                }
                vip.leased = leased;
                vip.leased.iter().for_each(|address| batch.lease(interface.index(), *address));
            }
            for (address, prefix) in vip.subnets.iter().filter(|(address, _)| vip.leased.contains(address)) {
                if !interface.reaches_subnet_of(*address) {
                    batch.connect(interface.index(), *address, *prefix);
                }
            }
            route_to_old_holders(vip, interface.index(), &mut batch);
        }
        batch
    }

    /// Those of the VIPs that have one of the addresses.
    fn vips_with(&self, vips: &[usize], addresses: &BTreeMap<IpAddr, io::Error>) -> BTreeSet<usize> {
        let has_one = |vip: &&usize| self.vips[**vip].addresses.iter().any(|own| addresses.contains_key(own));
        vips.iter().filter(has_one).copied().collect()
    }

    /// Ends the holds of VIPs and removes their addresses. Returns the VIPs for which this succeeded. The kernel may keep an
    /// address of the others until the lease ends.
    pub(super) async fn remove_addresses(&mut self, vips: &[usize]) -> Vec<usize> {
        if vips.is_empty() {
            return Vec::new();
        }
        let ended = vips.iter().filter_map(|vip| Some((*vip, self.vips[*vip].hold.take()?.term)));
        let ended: Vec<(usize, u32)> = ended.collect();
        // The fence closes at once, even if other programs lock the kernel's network configuration. Draining VIPs need no fence:
        // no other machine learns that this one has them.
        let closed: Vec<usize> = vips.iter().copied().filter(|vip| !self.vips[*vip].is_draining).collect();
        self.close_fence(&closed).await;
        self.finish_renewal().await;
        let mut batch = Batch::default();
        for vip in vips.iter().map(|vip| &self.vips[*vip]) {
            if vip.is_draining && !vip.subnets.is_empty() {
                // The kernel removes the route to its clients with the address. The renewal of its lease adds it again.
                self.renewal_due = now();
            }
            let interface = self.interfaces[vip.interface].index();
            vip.addresses.iter().for_each(|address| batch.remove(interface, *address));
            for (address, prefix) in vip.subnets.iter().filter(|(address, _)| address.is_ipv6()) {
                batch.disconnect(interface, *address, *prefix);
                // Another VIP may need the same route. The renewal of its lease adds it again.
                self.renewal_due = now();
            }
        }
        let refused = self.wait_for(self.kernel.apply(batch)).await;
        self.report_refused("remove", &refused);
        let kept = self.vips_with(vips, &refused);
        let removed: Vec<usize> = vips.iter().filter(|vip| !kept.contains(vip)).copied().collect();
        self.remove_fence_around(&removed);
        for (vip, term) in ended.into_iter().filter(|(vip, _)| removed.contains(vip)) {
            self.vips[vip].ended_term = Some(term);
        }
        removed
    }

    /// Waits for a renewal that the kernel has not finished. It would add removed addresses again.
    pub(super) async fn finish_renewal(&mut self) {
        if let Some(renewal) = self.renewal.take() {
            let results = self.wait_for(renewal).await;
            self.leases_renewed(results);
        }
    }

    pub(super) fn report_refused(&self, action: &str, refused: &BTreeMap<IpAddr, io::Error>) {
        if let Some((address, error)) = refused.first_key_value() {
            let more =
                if refused.len() > 1 { format!(" and {} more", refused.len() - 1) } else { String::new() };
            self.report_trouble(&format!("can't {action} {address}{more}: {error}"));
        }
    }

    /// Waits for the kernel. Meanwhile it reports to the daemon that the guard works.
    pub(super) async fn wait_for<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            self.send_reports();
            tokio::select! {
                biased;
                result = &mut work => return result,
                () = tokio::time::sleep(GUARD_HEARTBEAT) => self.report(&Report::Waiting),
            }
        }
    }

    /// Starts to renew all leases, if that is due. The loop goes on while the kernel works.
    ///
    /// They are renewed together, so that all leases end at the same time. The kernel removes expired addresses in rounds
    /// about a second apart, and an address that misses a round stays that much longer.
    pub(super) fn renew_leases(&mut self) {
        let leased_at = now();
        if leased_at < self.renewal_due || self.renewal.is_some() {
            return;
        }
        self.renewal_due = leased_at + LEASE_RENEWAL;
        self.renew_fence();
        self.renew_move_rules();
        let vips: Vec<usize> = (0..self.vips.len()).filter(|vip| self.vips[*vip].has_addresses()).collect();
        if !vips.is_empty() {
            let leases = self.leases(&vips);
            let refused = self.kernel.apply(leases);
            let results = refused.map(move |refused| RenewalResults { leased_at, vips, refused });
            self.renewal = Some(Box::pin(results));
        }
    }

    /// Extends the leases that the kernel has renewed. The others end on their own.
    pub(super) fn leases_renewed(&mut self, results: RenewalResults) {
        self.renewal = None;
        self.report_refused("renew the lease of", &results.refused);
        let refused = self.vips_with(&results.vips, &results.refused);
        for vip in results.vips.into_iter().filter(|vip| !refused.contains(vip)) {
            if let Some(hold) = &mut self.vips[vip].hold {
                hold.lease_renewed(results.leased_at);
            }
        }
    }

    /// Ends the holds that the daemon has not renewed in time, because it hangs.
    pub(super) async fn end_overdue_holds(&mut self) {
        let now = now();
        let is_overdue = |vip: &usize| self.vips[*vip].hold.is_some() && !self.vips[*vip].is_held(now);
        let overdue: Vec<usize> = (0..self.vips.len()).filter(is_overdue).collect();
        self.abandon(&overdue).await;
    }

    /// Ends holds without an order, and resigns so that a peer takes over.
    pub(super) async fn abandon(&mut self, vips: &[usize]) {
        for (vip, resignation) in self.end_holds(vips).await {
            self.report_vip(vip, VipReport::Expired);
            self.send_to_peers(&resignation);
        }
    }

    /// Ends a hold because another program has removed an address. The daemon decides which node acquires the VIP: another one
    /// may have done so if this node was late.
    pub(super) async fn end_removed_hold(&mut self, vip: usize) {
        // If the kernel refuses to remove the other addresses, no peer may take over. So the daemon gets no report, and its next
        // order holds the VIP again.
        for vip in self.remove_addresses(&[vip]).await {
            self.report_vip(vip, VipReport::Removed);
        }
    }

    /// Ends all holds of a dead daemon, and resigns in its name.
    pub(super) async fn clean_up_after_daemon(mut self) {
        let all: Vec<usize> = (0..self.vips.len()).collect();
        let resignations = self.end_holds(&all).await;
        for round in 0..RESIGNATIONS {
            if round > 0 {
                tokio::time::sleep(RESIGNATION_PAUSE * round).await;
            }
            for (_, resignation) in &resignations {
                self.send_to_peers(resignation);
            }
            if round == 0
                && let Some(fence) = &self.fence
            {
                // This can fail without harm: this node holds nothing that the fence could block.
                let _ = fence.remove().await;
            }
        }
        self.remove_move_rules().await;
    }

    /// Ends the holds of VIPs, and returns the resignations. There is none if the kernel may still have an address: a peer
    /// must not take over before the lease ends.
    async fn end_holds(&mut self, vips: &[usize]) -> Vec<(usize, Vec<u8>)> {
        for vip in vips {
            self.vips[*vip].old_holders = OldHolders::default();
        }
        let term = |vip: &usize| Some((*vip, self.vips[*vip].hold.as_ref()?.term));
        let terms: BTreeMap<usize, u32> = vips.iter().filter_map(term).collect();
        let held: Vec<usize> = terms.keys().copied().collect();
        let removed = self.remove_addresses(&held).await;
        let resignation = |vip: usize| {
            let resignation =
                Resignation { id: 0, vip: self.vips[vip].id, term: terms[&vip], successor: None };
            (vip, message::encode(&Message::Resignation(resignation)))
        };
        removed.into_iter().map(resignation).collect()
    }

    fn send_to_peers(&mut self, message: &[u8]) {
        for peer in &self.peers {
            let route = Route { from: self.address, to: peer.ip() };
            let _ = self.socket.send_to(&self.sealer.seal(message, route), peer);
        }
    }
}

/// Waits for the results of a renewal; forever if there is none.
pub(super) async fn renewal_results(renewal: &mut Option<LeaseRenewal>) -> RenewalResults {
    match renewal {
        Some(renewal) => renewal.await,
        None => std::future::pending().await,
    }
}
