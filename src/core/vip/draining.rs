//! A VIP that has left this node, while clients are still connected through it.
//!
//! These connections continue until they end, or until their `drain_timeout` is over: that of their
//! service, or for *local programs*, such as a web server on the node, that of the VIP. The guard
//! keeps the addresses for them, and the ring passes their packets on. With `active = "all"` a
//! candidate keeps the addresses, and the time of its services begins when it isn't eligible any
//! more.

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
/// The same right after a cut. Until the new holder has announced the VIP, the clients connect to
/// this node again.
const CUT_INTERVAL: Duration = Duration::from_millis(100);
/// How long a VIP without a successor keeps its addresses after a failed check, at least, so that
/// the resets can leave.
const RESET_TIME: Duration = Duration::from_millis(300);

/// The draining of one VIP.
#[derive(Debug, Clone, Default)]
pub(super) struct Draining {
    pub(super) since: Time,
    /// After a release that was not planned: when the draining ends, unless this node has joined
    /// the ring of a new holder.
    pub(super) ends_at: Option<Time>,
    /// The services whose `drain_timeout` is over, or whose one writer is another backend on the
    /// holder.
    expired: BTreeSet<ServiceId>,
    /// When the connections of all services were cut.
    services_cut_at: Option<Time>,
    /// When those of the local programs were cut.
    programs_cut_at: Option<Time>,
    /// When the latest count was requested.
    counted_at: Time,
    /// That count has found no connection.
    is_empty: bool,
    /// A count has finished since the local programs were cut, and with it their resets.
    has_reset_programs: bool,
    /// According to the latest count that has a result.
    pub(super) connections: u64,
}

impl Draining {
    pub(super) fn new(since: Time) -> Self {
        Self {
            since,
            counted_at: since,
            ..Self::default()
        }
    }

    /// The draining after a release that was not planned, if it needs one. `obstacle` is why this
    /// node isn't eligible.
    pub(super) fn unplanned(
        vip: &VipSettings,
        obstacle: Option<Cause>,
        context: &Context<'_>,
    ) -> Option<Self> {
        let time = match obstacle? {
            // The network may only pause.
            cause if cause.is_network_fault() => context.node.timing.hang_timeout,
            _ if has_failed_check(vip, None, context) => RESET_TIME,
            _ => return None,
        };
        Some(Self {
            ends_at: Some(context.now + time),
            ..Self::new(context.now)
        })
    }

    pub(super) fn record_count(&mut self, connections: u64) {
        self.connections = connections;
        self.is_empty = connections == 0;
        self.has_reset_programs = self.programs_cut_at.is_some();
    }

    /// Cuts the connections whose time is over, and counts the rest. Returns whether the draining
    /// has ended. `cause` is that of the release.
    pub(super) fn update(
        &mut self,
        vip: &VipSettings,
        cause: Option<Cause>,
        holder: Option<MemberId>,
        context: &Context<'_>,
        outputs: &mut Vec<Output>,
    ) -> bool {
        let now = context.now;
        let is_stopping = context.node.stop.is_some_and(|stop| now >= stop.cuts_at);
        if self.programs_cut_at.is_none()
            && (is_stopping || are_programs_over(vip, self.since, cause, context))
        {
            self.programs_cut_at = Some(now);
            self.counted_at = Time::ZERO;
            self.is_empty = false;
        }
        if self.services_cut_at.is_none()
            && (is_stopping || self.cut_expired(vip, holder, context, outputs))
        {
            self.services_cut_at = Some(now);
            self.counted_at = Time::ZERO;
            self.is_empty = false;
        }
        if self.has_ended(now) {
            return true;
        }
        let cut_at = self.services_cut_at.max(self.programs_cut_at);
        let is_cutting = cut_at.is_some_and(|at| now.since(at) < ARP_CONVERGENCE);
        if now.since(self.counted_at)
            >= if is_cutting {
                CUT_INTERVAL
            } else {
                COUNT_INTERVAL
            }
        {
            self.counted_at = now;
            self.is_empty = false;
            // Also the connections of services that a reload has removed.
            outputs.extend(self.services_cut_at.map(|_| Output::CutConnections {
                vip: vip.id,
                service: None,
            }));
            let reset = match self.programs_cut_at {
                Some(_) => Reset::All,
                // Without connections the draining ends at its first count. Clients of the holder
                // on this node then continue.
                None if self.connections > 0 => Reset::Stranded,
                None => Reset::Nothing,
            };
            outputs.push(Output::CountConnections { vip: vip.id, reset });
        }
        false
    }

    fn has_ended(&self, now: Time) -> bool {
        // Until all clients send to the new holder, new connections can begin.
        let is_finished = self.is_empty
            && (self.services_cut_at.is_some() || now.since(self.since) >= ARP_CONVERGENCE);
        // If a worker hangs, no count arrives.
        let cut_at = self
            .services_cut_at
            .zip(self.programs_cut_at)
            .map(|(first, second)| first.max(second));
        // A reset can't leave without the addresses, and a busy guard is late.
        let awaits_resets = !self.has_reset_programs
            && self
                .programs_cut_at
                .is_some_and(|at| now.since(at) <= COUNT_INTERVAL * 2);
        is_finished
            || cut_at.is_some_and(|at| now.since(at) > COUNT_INTERVAL * 2)
            || self.ends_at.is_some_and(|at| now >= at) && !awaits_resets
    }

    /// Cuts the connections of single services. Returns whether the time of all services is over.
    fn cut_expired(
        &mut self,
        vip: &VipSettings,
        holder: Option<MemberId>,
        context: &Context<'_>,
        outputs: &mut Vec<Output>,
    ) -> bool {
        let Context { now, node, .. } = *context;
        if node.settings.services.is_empty() {
            return self.programs_cut_at.is_some();
        }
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

/// Whether the connections of local programs have to end, after a release at `since` for this
/// cause.
pub(super) fn are_programs_over(
    vip: &VipSettings,
    since: Time,
    cause: Option<Cause>,
    context: &Context<'_>,
) -> bool {
    context.now.since(since) >= vip.drain_timeout || has_failed_check(vip, cause, context)
}

/// Whether this node may be a former primary: a tracked check fails that is required, or whose
/// weight may have caused the release.
fn has_failed_check(vip: &VipSettings, cause: Option<Cause>, context: &Context<'_>) -> bool {
    let counts_weights =
        cause.is_some_and(|cause| !matches!(cause, Cause::Moved | Cause::Drain | Cause::Shutdown));
    let fails = |tracked: Tracked, weight: Weight| {
        let result = context.node.services.result(tracked);
        let contribution = weight.apply(result);
        let has_failed = match result.number {
            Some(_) => !matches!(contribution, Contribution::Points(0..)),
            None => result.verdict.is_up() == Some(weight.reverse),
        };
        has_failed && (counts_weights || contribution == Contribution::Ineligible)
    };
    vip.track
        .iter()
        .any(|(tracked, weight)| matches!(tracked, Tracked::Check(_)) && fails(*tracked, *weight))
}
