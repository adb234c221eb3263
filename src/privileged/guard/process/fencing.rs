//! Keeps the [`fence`](crate::guard::fence) around the VIPs that this node holds.

use super::GuardProcess;
use crate::guard::clock::now;
use crate::guard::fence::{Fence, FencedVip};
use crate::guard::protocol::Report;
use chinthe_core::Time;
use chinthe_core::timing::margin;
use chinthe_wire::beacon;

/// How often the guard tries to install the fence before it waits: an interface can disappear meanwhile.
const INSTALL_ATTEMPTS: usize = 3;

impl GuardProcess {
    /// Installs the whole fence: open for the VIPs that this node holds, and for `new`, which it is about to hold.
    pub(super) async fn install_fence(&mut self, new: &[usize]) {
        for _ in 0..INSTALL_ATTEMPTS {
            let links = match self.wait_for(self.kernel.links()).await {
                Ok(links) => links,
                Err(error) => return self.report_trouble(&format!("can't list the interfaces: {error}")),
            };
            let now = now();
            let vips = (0..self.vips.len()).map(|vip| self.fenced_vip(vip, new.contains(&vip), now));
            let vips: Vec<FencedVip> = vips.collect();
            let Some(mut fence) = self.fence.take_if(|fence| !fence.is_given_up()) else { return };
            self.wait_for(fence.install(&vips, &links, now)).await;
            let is_installed = fence.is_installed();
            self.fence = Some(fence);
            if is_installed {
                self.report(&Report::FenceInstalled);
                break;
            }
        }
        self.report_fence();
    }

    /// Installs the fence after another program has removed it. Does not wait for the firewall.
    async fn restore_fence(&mut self) {
        let Ok(links) = self.wait_for(self.kernel.links()).await else {
            return self.install_fence(&[]).await;
        };
        // It is open as for new holds. The renewal of a hold may be unread, and the rest of its time may end before the next beacon.
        let vips: Vec<FencedVip> = (0..self.vips.len())
            .map(|vip| self.fenced_vip(vip, self.vips[vip].hold.is_some(), now()))
            .collect();
        if let Some(fence) = &mut self.fence {
            fence.restore(&vips, &links);
        }
    }

    fn fenced_vip(&self, vip: usize, is_new: bool, now: Time) -> FencedVip {
        let known = &self.vips[vip];
        let interface = &self.interfaces[known.interface];
        let timeout = self.fence.as_ref().map(Fence::timeout).unwrap_or_default();
        let left = known.hold.as_ref().map(|hold| hold.until().since(now)).filter(|left| !left.is_zero());
        let open_for = if is_new {
            Some(timeout)
        } else {
            // The fence closes a little after the end of the hold, as it does with beacons.
            left.map(|left| (left + margin(left)).min(timeout))
        };
        FencedVip {
            addresses: known.addresses.clone(),
            interface: interface.name_in_rules(),
            mac: interface.mac(),
            open_for,
        }
    }

    /// Opens the fence for VIPs that this node is about to hold.
    pub(super) async fn open_fence(&mut self, vips: &[usize]) {
        let Some(fence) = self.fence.as_ref().filter(|fence| fence.is_installed()) else { return };
        if self.wait_for(fence.open_around(vips)).await.is_err() {
            // Another program has removed the table, and the guard has not read that message yet.
            self.install_fence(vips).await;
        }
    }

    /// Closes the fence: the kernel drops all packets from and to the VIPs.
    pub(super) async fn close_fence(&self, vips: &[usize]) {
        if vips.is_empty() {
            return;
        }
        if let Some(fence) = self.fence.as_ref().filter(|fence| fence.is_installed()) {
            // This fails only if another program has removed the table. The next one is closed for these VIPs.
            let _ = self.wait_for(fence.close_around(vips)).await;
        }
    }

    /// Removes the fence around VIPs whose addresses are gone.
    pub(super) fn remove_fence_around(&mut self, vips: &[usize]) {
        if let Some(fence) = &mut self.fence {
            fence.remove_around(vips);
        }
    }

    /// Renews the fence around the held VIPs, and starts to check whether it is open.
    pub(super) fn renew_fence(&mut self) {
        let held = (0..self.vips.len()).filter(|vip| self.vips[*vip].hold.is_some()).collect();
        if let Some(fence) = self.fence.as_mut().filter(|fence| fence.is_installed()) {
            fence.renew_around(held);
        }
    }

    /// Installs the fence again if another program has removed it, or if it is time for another attempt.
    ///
    /// `was_changed`: the kernel has reported that another program has changed the table.
    pub(super) async fn maintain_fence(&mut self, was_changed: bool) {
        self.release_blocked_vips().await;
        let now = now();
        let Some(fence) = &mut self.fence else { return };
        let was_removed = fence.was_removed(was_changed, now);
        if fence.install_at().is_some_and(|install_at| now >= install_at) {
            self.install_fence(&[]).await;
        } else if was_removed {
            self.restore_fence().await;
        }
        if was_removed {
            self.report_trouble("another program removed the fence; it is installed again");
        }
        self.report_fence();
    }

    /// Gives up the VIPs that the fence blocks although this node holds them, so that a peer can take over.
    ///
    /// If that happens again, no beacons leave this node. As this would be the same on each node, the guard removes the
    /// fence instead.
    async fn release_blocked_vips(&mut self) {
        let Some(fence) = self.fence.as_mut().filter(|fence| fence.is_installed()) else { return };
        for (at, is_open) in fence.finished_check() {
            let vip = &mut self.vips[at];
            if !vip.hold.as_mut().is_some_and(|hold| hold.is_blocked(is_open)) {
                continue;
            }
            if !vip.blocked_too_often(now()) {
                self.abandon(&[at]).await;
            } else if let Some(fence) = &mut self.fence {
                let interface = &self.interfaces[vip.interface].name;
                let (group, port) = (beacon::GROUP, beacon::PORT);
                let reason = format!(
                    "beacons (UDP to {group} port {port}) do not leave through {interface}: check the firewall rules"
                );
                fence.give_up(reason).await;
            }
        }
    }

    /// Reports the state of the fence, if it has changed.
    fn report_fence(&mut self) {
        let Some(fence) = &self.fence else { return };
        let report = Report::Fence { missing: fence.missing().map(str::to_owned) };
        if self.last_fence_report.as_ref() != Some(&report) {
            self.report(&report);
            self.last_fence_report = Some(report);
        }
    }
}
