//! VIPs that have moved to another node as planned, while clients are still connected through this one.
//!
//! These connections continue until they end, or until their service's `drain_timeout` is over. The guard keeps the addresses for them,
//! and the ring passes their packets on. With `active = "all"` a candidate keeps the addresses, and its time begins when it is none any more.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::pools::has_other_writer;
use crate::upgrade::OldDaemons;
use chinthe_config::Service;
use chinthe_core::pacing::ARP_CONVERGENCE;
use chinthe_core::{Core, Input, ServiceId, Time, VipId, VipInstance};
use chinthe_proxy::{ConnectionCount, Proxy};

/// The longest time that a node waits for connections to end when it stops.
const LONGEST_STOP: Duration = Duration::from_secs(30);
/// The time between two counts of the open connections.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// All VIPs that drain on this node.
#[derive(Debug, Default)]
pub(crate) struct Draining {
    vips: BTreeMap<VipId, DrainingVip>,
    /// When all connections are cut, because the node stops.
    cut_at: Option<Time>,
    /// The beginnings and ends that the core has not received yet.
    changes: Vec<Input>,
}

#[derive(Debug, Default)]
struct DrainingVip {
    addresses: Vec<IpAddr>,
    since: Time,
    /// The services whose `drain_timeout` is over, or whose one writer is another backend on the holder.
    expired: BTreeSet<ServiceId>,
    /// When all connections were cut.
    cut_at: Option<Time>,
    counted_at: Time,
    count: Option<ConnectionCount>,
    /// According to the latest count.
    connections: u64,
}

impl Draining {
    /// This node releases a VIP with these addresses.
    pub(crate) fn begin(&mut self, vip: VipId, addresses: Vec<IpAddr>, now: Time) {
        if self.vips.contains_key(&vip) {
            return;
        }
        self.vips.insert(vip, DrainingVip::new(addresses, now));
        self.changes.push(Input::Draining { vip, draining: true });
    }

    /// This node holds the VIP again, or the kernel refuses the rules for draining.
    pub(crate) fn end(&mut self, vip: VipId) {
        if self.vips.remove(&vip).is_some() {
            self.changes.push(Input::Draining { vip, draining: false });
        }
    }

    /// The inputs for the core since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<Input> {
        std::mem::take(&mut self.changes)
    }

    /// The node stops: connections get less time.
    pub(crate) fn stop(&mut self, now: Time) {
        self.cut_at = Some(now + LONGEST_STOP);
    }

    /// Cuts all connections with the next [`update`](Self::update).
    pub(crate) fn cut(&mut self, now: Time) {
        self.cut_at = Some(now);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.vips.is_empty()
    }

    /// Open connections through a VIP that has moved to another node. `None` if it isn't draining here.
    pub(crate) fn connections(&self, vip: VipId) -> Option<u64> {
        self.vips.get(&vip).map(|vip| vip.connections)
    }

    pub(crate) fn all_connections(&self) -> u64 {
        self.vips.values().map(|vip| vip.connections).sum()
    }

    pub(crate) fn since(&self, vip: VipId) -> Option<Time> {
        self.vips.get(&vip).map(|vip| vip.since)
    }

    /// Counts the connections, and cuts those whose time is over. Returns the VIPs that have none left.
    /// The connections of old daemons are not known by VIP, so they keep all VIPs draining.
    pub(crate) fn update(
        &mut self,
        core: &Core,
        proxy: &Proxy,
        old_daemons: &OldDaemons,
        services: &[Service],
        now: Time,
    ) -> Vec<VipId> {
        let is_stopping = self.cut_at.is_some_and(|at| now >= at);
        for (id, vip) in &mut self.vips {
            if core.vip(*id).is_some_and(VipInstance::keeps_addresses) {
                *vip = DrainingVip::new(std::mem::take(&mut vip.addresses), now);
                continue;
            }
            let (since, holder) = (vip.since, core.holder(*id, now));
            let is_over = |service: &&Service| {
                now.since(since) >= service.drain_timeout
                    || holder.is_some_and(|holder| has_other_writer(core, service, holder))
            };
            let expired: BTreeSet<ServiceId> =
                services.iter().filter(is_over).map(|service| service.id).collect();
            let cuts_all = is_stopping || expired.len() == services.len();
            vip.cut_expired(proxy, old_daemons, expired, cuts_all, now);
            vip.count(proxy, old_daemons.connections(), now);
        }
        let ended = self.vips.iter().filter(|(_, vip)| vip.has_ended(old_daemons.connections(), now));
        let ended: Vec<VipId> = ended.map(|(id, _)| *id).collect();
        for vip in &ended {
            self.end(*vip);
        }
        ended
    }
}

impl DrainingVip {
    fn new(addresses: Vec<IpAddr>, now: Time) -> Self {
        Self { addresses, since: now, counted_at: now, ..Self::default() }
    }

    fn cut_expired(
        &mut self,
        proxy: &Proxy,
        old_daemons: &OldDaemons,
        expired: BTreeSet<ServiceId>,
        cuts_all: bool,
        now: Time,
    ) {
        if self.cut_at.is_some() {
            return;
        }
        if cuts_all {
            // Also those of services that a reload has removed.
            proxy.abandon_connections(None, &self.addresses);
            old_daemons.abandon_connections(&self.addresses);
            // The next count shows that they are gone.
            (self.cut_at, self.counted_at) = (Some(now), Time::ZERO);
        } else {
            for service in expired.difference(&self.expired) {
                proxy.abandon_connections(Some(*service), &self.addresses);
            }
        }
        self.expired = expired;
    }

    fn count(&mut self, proxy: &Proxy, of_old_daemons: u64, now: Time) {
        if let Some(connections) = self.count.as_ref().and_then(ConnectionCount::result) {
            self.connections = connections + of_old_daemons;
        }
        if now.since(self.counted_at) >= COUNT_INTERVAL {
            self.count = Some(proxy.count_connections(&self.addresses));
            self.counted_at = now;
        }
    }

    /// Whether a count has found no connection, and none can begin any more. If a worker hangs, no count arrives, and the wait ends
    /// soon after the cut.
    fn has_ended(&self, of_old_daemons: u64, now: Time) -> bool {
        let is_counted = self.count.as_ref().is_some_and(|count| count.result() == Some(0));
        let is_given_up = self.cut_at.is_some_and(|at| now.since(at) > COUNT_INTERVAL * 2);
        let can_begin = self.cut_at.is_none() && now.since(self.since) < ARP_CONVERGENCE;
        is_counted && of_old_daemons == 0 && !can_begin || is_given_up
    }
}
