//! A VIP that has left this node, while clients are still connected through it.
//!
//! | connections | get a reset |
//! |---|---|
//! | of a service | after its `drain_timeout` |
//! | of a *local program* at `local_ports`, such as a web server on the node | after the VIP's `drain_timeout` |
//! | of any other local program | at once, because such a program may serve on one node only |
//!
//! The guard keeps the addresses meanwhile, and the ring passes the packets on. Where the ring
//! doesn't work, all connections get a reset at once. No connection gets one while the node's
//! network may only pause. With `active = "all"` a candidate keeps the addresses, and the time of
//! its services begins when it isn't eligible any more.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::event::Output;
use crate::guard::Reset;
use crate::model::timing::ARP_CONVERGENCE;
use crate::model::{Cause, MemberId, ServiceId, Time, Tracked, VipSettings, Weight};
use crate::node::Context;
use crate::policy::Contribution;

/// The time between two counts of the open connections.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two counts right after connections were reset. Each count repeats the reset,
/// because clients reconnect to this node until the new holder has announced the VIP.
const CUT_INTERVAL: Duration = Duration::from_millis(100);
/// How long a draining VIP keeps its addresses at least after its connections were cut, so that the
/// resets can leave.
const RESET_TIME: Duration = Duration::from_millis(300);

/// The state of a VIP that this node no longer holds, but whose addresses it keeps for open
/// connections.
#[derive(Debug, Clone, Default)]
pub(super) struct Draining {
    pub(super) since: Time,
    /// When a draining after a fault ends. Cleared when another node holds the VIP, because the
    /// connections then continue through the ring.
    ends_at: Option<Time>,
    /// This node's network has failed, perhaps only for a moment. Until this time the node may get
    /// the VIP back, so no connection is reset.
    paused_until: Time,
    /// The services whose connections are cut: their `drain_timeout` is over, or they allow one
    /// writer and the holder uses another backend.
    expired: BTreeSet<ServiceId>,
    /// When the connections of all services were cut.
    services_cut_at: Option<Time>,
    /// When the connections at the VIP's `local_ports` were cut.
    local_ports_cut_at: Option<Time>,
    /// When the connections of all other local programs were cut.
    pub(super) other_ports_cut_at: Option<Time>,
    /// When the latest count was requested.
    counted_at: Time,
    /// The latest count has found no open connection.
    is_empty: bool,
    /// A count has finished since the latest cut. The guard sends the resets with a count, so they
    /// have left.
    has_reset: bool,
    /// The number of open connections, by the latest count that has a result.
    connections: Option<u64>,
}

/// What a draining depends on, apart from the node's state.
#[derive(Clone, Copy)]
pub(super) struct DrainingFacts<'a> {
    pub(super) vip: &'a VipSettings,
    /// Why this node isn't eligible.
    pub(super) ineligibility: Option<Cause>,
    /// The other node that holds the VIP.
    pub(super) holder: Option<MemberId>,
    pub(super) ring_works: bool,
}

impl Draining {
    pub(super) fn new(since: Time) -> Self {
        Self {
            since,
            ..Self::default()
        }
    }

    /// A draining that keeps no connection: it only has the addresses for long enough to reset all
    /// of them.
    pub(super) fn for_resets(now: Time) -> Self {
        Self {
            services_cut_at: Some(now),
            local_ports_cut_at: Some(now),
            other_ports_cut_at: Some(now),
            ..Self::new(now)
        }
    }

    /// The draining after a release that was not planned, if it needs one. `ineligibility` is why
    /// this node isn't eligible.
    pub(super) fn unplanned(
        vip: &VipSettings,
        ineligibility: Option<Cause>,
        context: &Context<'_>,
    ) -> Option<Self> {
        let time = match ineligibility? {
            // The network may return within `hang_timeout`, and the connections could then
            // continue.
            cause if cause.is_network_fault() => context.node.timing.hang_timeout,
            _ if !has_failed_check(vip, context) => return None,
            // A tracked check has failed. Keep the connections at `local_ports`: the check may
            // recover, or another node may become able to take the VIP.
            _ if vip.has_local_ports() => vip.drain_timeout.max(RESET_TIME),
            _ => RESET_TIME,
        };
        Some(Self {
            ends_at: Some(context.now + time),
            ..Self::new(context.now)
        })
    }

    /// Restarts the draining's timers. That happens in each round while this node still serves a
    /// VIP with `active = "all"`.
    pub(super) fn restart(&mut self, now: Time) {
        *self = Self {
            paused_until: self.paused_until,
            ..Self::new(now)
        };
    }

    pub(super) fn is_paused(&self, now: Time) -> bool {
        now < self.paused_until
    }

    /// When the last of the three kinds of connections was cut: services, `local_ports` and other
    /// ports. `None` while one kind continues.
    fn all_cut_at(&self) -> Option<Time> {
        let programs_cut_at = self.local_ports_cut_at?.max(self.other_ports_cut_at?);
        Some(self.services_cut_at?.max(programs_cut_at))
    }

    /// Whether some connections may continue, so that other nodes have to pass their packets on.
    pub(super) fn keeps_connections(&self) -> bool {
        self.all_cut_at().is_none()
    }

    /// The number of connections that continue. `None` before the first count, and if all are cut.
    pub(super) fn connections(&self) -> Option<u64> {
        self.connections.filter(|_| self.keeps_connections())
    }

    pub(super) fn awaits_first_count(&self, now: Time) -> bool {
        self.connections.is_none() && self.keeps_connections() && now.since(self.since) < RESET_TIME
    }

    pub(super) fn record_count(&mut self, connections: u64) {
        self.connections = Some(connections);
        self.is_empty = connections == 0;
        self.has_reset = true;
    }

    /// Cuts the connections whose time is over, and counts the rest. Returns whether the draining
    /// has ended.
    pub(super) fn update(
        &mut self,
        facts: DrainingFacts<'_>,
        context: &Context<'_>,
        outputs: &mut Vec<Output>,
    ) -> bool {
        let DrainingFacts {
            vip,
            ineligibility,
            holder,
            ..
        } = facts;
        let now = context.now;
        let lacks_network = ineligibility.is_some_and(Cause::is_network_fault);
        if lacks_network && now.since(self.since) < context.node.timing.hang_timeout {
            self.paused_until = now + context.node.timing.failback();
        }
        if !lacks_network && holder.is_some() {
            self.ends_at = None;
        }
        self.cut(facts, context, outputs);
        if self.has_ended(now) {
            return true;
        }
        let cut_at = self
            .services_cut_at
            .max(self.local_ports_cut_at)
            .max(self.other_ports_cut_at);
        let is_cutting = cut_at.is_some_and(|at| now.since(at) < ARP_CONVERGENCE);
        let interval = if is_cutting {
            CUT_INTERVAL
        } else {
            COUNT_INTERVAL
        };
        if self.counted_at == Time::ZERO || now.since(self.counted_at) >= interval {
            self.counted_at = now;
            self.is_empty = false;
            // Cut the proxy's connections of all services, which includes services that a reload
            // has removed.
            outputs.extend(self.services_cut_at.map(|_| Output::CutConnections {
                vip: vip.id,
                service: None,
            }));
            let reset = Reset {
                // Reset this node's own clients of the VIP only if the draining lasts. A short one,
                // as after another node's pause, leaves their connections to that node intact.
                stranded: self.connections > Some(0) && now.since(self.since) >= ARP_CONVERGENCE,
                local_ports: self.local_ports_cut_at.is_some(),
                other_ports: self.other_ports_cut_at.is_some(),
            };
            outputs.push(Output::CountConnections { vip: vip.id, reset });
        }
        false
    }

    /// Decides which kinds of connections have to end now, and records the time. The next count
    /// resets them.
    fn cut(&mut self, facts: DrainingFacts<'_>, context: &Context<'_>, outputs: &mut Vec<Output>) {
        let DrainingFacts {
            vip,
            holder,
            ring_works,
            ..
        } = facts;
        let now = context.now;
        let has_moved = !self.is_paused(now);
        let is_stopping = context.node.stop.is_some_and(|stop| now >= stop.cuts_at);
        let cuts_all = is_stopping || has_moved && !(ring_works && vip.drains());
        let is_late =
            has_moved && (!vip.has_local_ports() || now.since(self.since) >= vip.drain_timeout);
        let cuts_services = cuts_all
            || self.services_cut_at.is_some()
            || if vip.has_service {
                self.cut_expired(vip, holder, context, outputs)
            } else {
                is_late
            };
        // The reset of `local_ports` also covers the sockets that the proxy has closed with unsent
        // data. So without `local_ports` it waits until the services are cut.
        let cuts_local_ports = cuts_all || is_late && (vip.has_local_ports() || cuts_services);
        for (cut_at, is_due) in [
            (&mut self.services_cut_at, cuts_services),
            (&mut self.local_ports_cut_at, cuts_local_ports),
            (&mut self.other_ports_cut_at, cuts_all || has_moved),
        ] {
            if is_due && cut_at.is_none() {
                *cut_at = Some(now);
                self.counted_at = Time::ZERO;
                self.is_empty = false;
                self.has_reset = false;
            }
        }
    }

    fn has_ended(&self, now: Time) -> bool {
        // Wait for the count that sends the resets, because they can't leave without the addresses.
        // But don't wait for ever: if a worker of the proxy hangs, no count arrives.
        let has_reset = |at| self.has_reset || now.since(at) > COUNT_INTERVAL * 2;
        if let Some(at) = self.all_cut_at() {
            return now.since(at) >= RESET_TIME && has_reset(at);
        }
        // An empty count ends the draining only after all clients have learned the new holder,
        // because new connections can begin until then. It doesn't during a pause of the network
        // either: connections to a container's published port aren't counted, and have to outlast
        // the pause, too.
        let is_finished =
            self.is_empty && now.since(self.since) >= ARP_CONVERGENCE && !self.is_paused(now);
        is_finished || self.ends_at.is_some_and(|at| now >= at && has_reset(at))
    }

    /// Cuts the connections of each service whose `drain_timeout` is over, or whose one writer is
    /// another backend on the holder. Returns whether that applies to all services.
    fn cut_expired(
        &mut self,
        vip: &VipSettings,
        holder: Option<MemberId>,
        context: &Context<'_>,
        outputs: &mut Vec<Output>,
    ) -> bool {
        let Context { now, node, .. } = *context;
        let services = node.configured_services();
        let over = services.filter(|(settings, service)| {
            now.since(self.since) >= settings.drain_timeout
                || holder.is_some_and(|holder| service.has_other_writer(settings, holder))
        });
        let expired: BTreeSet<ServiceId> = over.map(|(settings, _)| settings.id).collect();
        let new = expired.difference(&self.expired);
        outputs.extend(new.map(|service| Output::CutConnections {
            vip: vip.id,
            service: Some(*service),
        }));
        self.expired = expired;
        self.expired.len() == node.settings.services.len()
    }
}

/// Whether a tracked `[[check]]` has a result that makes this node ineligible, as a failed one
/// without a weight does.
fn has_failed_check(vip: &VipSettings, context: &Context<'_>) -> bool {
    let fails = |tracked: Tracked, weight: Weight| {
        let result = context.node.services.result(tracked);
        let is_known = result.number.is_some() || result.verdict.is_up().is_some();
        is_known && weight.apply(result) == Contribution::Ineligible
    };
    vip.track
        .iter()
        .any(|(tracked, weight)| matches!(tracked, Tracked::Check(_)) && fails(*tracked, *weight))
}
