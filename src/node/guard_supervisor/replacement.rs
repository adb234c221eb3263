//! The planned replacement of the guard.
//!
//! The VIPs of a guard never change. After a reload with other VIPs, and in a new daemon, a new guard inherits the holds.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::BorrowedFd;

use super::{GuardSupervisor, GuardedVip};
use chinthe_config::{ADDRESS_OWNER, Config, Identity, VipAddress};
use chinthe_core::Core;
use chinthe_privileged::guard::{Guard, clock};

/// The progress from one guard to the next.
#[derive(Default)]
pub(super) struct Replacement {
    /// The configuration has changed since the latest guard was started.
    is_due: bool,
    /// The latest guard has not reported its start yet.
    is_starting: bool,
    /// The latest guard was started because of a change.
    is_planned: bool,
    former_addresses: BTreeSet<IpAddr>,
}

impl Replacement {
    /// The addresses that the next guard has to remove from where they were.
    pub(super) fn former_addresses(&self) -> Vec<IpAddr> {
        self.former_addresses.iter().copied().collect()
    }

    /// A guard starts. True if that is planned.
    pub(super) fn begin(&mut self) -> bool {
        self.is_starting = true;
        self.is_planned = std::mem::take(&mut self.is_due);
        self.is_planned
    }

    /// The guard has reported its start. True if that was planned.
    pub(super) fn complete(&mut self) -> bool {
        self.is_starting = false;
        if !self.is_due {
            self.former_addresses.clear();
        }
        self.is_planned
    }
}

impl GuardSupervisor {
    /// Continues with the VIPs of another configuration. `interfaces` are those of the VIPs on this node.
    pub(crate) fn reload(&mut self, config: &Config, interfaces: Vec<String>, core: &Core) {
        let places = self.places();
        let before = std::mem::replace(&mut self.vips, guarded_vips(config, interfaces, &self.node));
        let mut is_same = before.len() == self.vips.len() && self.fence_timeout == core.fence_time();
        for old in before {
            match self.vips.iter_mut().find(|vip| vip.id == old.id) {
                Some(new) if new.settings() == old.settings() => *new = old,
                Some(new) => {
                    (new.is_present, new.is_inherited, new.is_draining) =
                        (old.is_present, old.is_inherited, old.is_draining);
                    is_same = false;
                }
                None => is_same = false,
            }
        }
        (self.fence_timeout, self.answer_timeout) = (core.fence_time(), core.guard_timeout());
        if !is_same {
            self.plan_replacement(&places);
        }
    }

    /// Lets the first guard of a new daemon follow that of the old one, which had these [`places`](Self::places).
    pub(crate) fn restore(
        &mut self,
        places: &BTreeSet<(IpAddr, String)>,
        fence_missing: Option<String>,
        core: &Core,
    ) {
        for vip in &mut self.vips {
            vip.is_present = core.vip(vip.id).is_some_and(|vip| vip.hold_until().is_some());
        }
        self.fence_missing = fence_missing;
        self.plan_replacement(places);
        self.schedule_restart(clock::now());
    }

    /// Whether a guard runs with the current configuration.
    pub(crate) fn is_at_rest(&self) -> bool {
        self.guard.is_some() && !self.replacement.is_due && !self.replacement.is_starting
    }

    pub(crate) fn instance_socket(&self) -> Option<BorrowedFd<'_>> {
        self.instance.socket()
    }

    /// Ends the supervision, but not the guard.
    pub(crate) fn into_guard(self) -> Option<Guard> {
        self.guard
    }

    /// All addresses of VIPs, each with its interface.
    pub(crate) fn places(&self) -> BTreeSet<(IpAddr, String)> {
        self.vips
            .iter()
            .flat_map(|vip| vip.addresses.iter().map(|address| (*address, vip.interface.clone())))
            .collect()
    }

    /// `before` are the [`places`](Self::places) of the running guard.
    fn plan_replacement(&mut self, before: &BTreeSet<(IpAddr, String)>) {
        let places = self.places();
        self.replacement.former_addresses.extend(before.difference(&places).map(|(address, _)| address));
        self.replacement.is_due = true;
    }

    /// A guard that is starting first has to renew the leases. Otherwise they would end during a fast series of reloads.
    pub(super) fn end_outdated_guard(&mut self) {
        if let Some(guard) = self.guard.take_if(|_| self.replacement.is_due && !self.replacement.is_starting)
        {
            guard.kill();
            self.restarted_at = None;
            self.schedule_restart(clock::now());
        }
    }
}

impl GuardedVip {
    /// What a running guard can't change.
    fn settings(&self) -> impl PartialEq {
        (&self.addresses, &self.subnets, self.is_owner, &self.interface)
    }
}

pub(super) fn guarded_vips(config: &Config, interfaces: Vec<String>, node: &Identity) -> Vec<GuardedVip> {
    let vips = config.vips.iter().zip(interfaces).map(|(vip, interface)| GuardedVip {
        id: vip.id,
        name: vip.name.clone(),
        addresses: vip.addresses.iter().map(|address| address.ip).collect(),
        subnets: vip.addresses.iter().filter_map(VipAddress::subnet).collect(),
        is_owner: vip.priority.on(&node.name) == Some(&ADDRESS_OWNER),
        interface,
        foreign_address: None,
        is_present: false,
        knows_subnet: true,
        is_inherited: false,
        is_draining: false,
    });
    vips.collect()
}
