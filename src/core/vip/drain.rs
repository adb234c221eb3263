//! How long the open connections of a VIP continue on a former holder.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::local::Context;
use crate::model::{AdminState, MemberId, ServiceId, Time, VipSettings};
use crate::output::{DrainLimit, Output};
use crate::services::holder_uses_other_backends;

/// Without a `drain_timeout`: how long connections continue once the node has to give the addresses up.
pub(super) const DEFAULT_LIMIT: Duration = Duration::from_secs(300);

/// The timers for the connections that stay open on this node after it has stopped getting a VIP's
/// new clients. An upgrade passes them on.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Drain {
    /// When the draining began. The `drain_timeout` of the VIP and of each service counts from
    /// then.
    pub(super) since: Time,
    /// If this node has released the VIP because of a fault: when it stops waiting for another node
    /// to take the VIP. `None` once one has, because that node passes the connections' packets on.
    ends_at: Option<Time>,
    /// Since when an operator has drained this node.
    drained_at: Option<Time>,
    /// When the first and the latest client on this node came that could not reach the holder.
    own_clients: Option<(Time, Time)>,
    /// The services whose connections are cut: their time is over, or they allow one writer and the
    /// holder uses another backend.
    #[serde(skip)]
    expired: BTreeSet<ServiceId>,
    #[serde(skip)]
    have_local_ports_expired: bool,
}

impl Drain {
    pub(super) fn new(since: Time, ends_at: Option<Time>) -> Self {
        Self {
            since,
            ends_at,
            ..Self::default()
        }
    }

    pub(super) fn stop_waiting_for_holder(&mut self) {
        self.ends_at = None;
    }

    pub(super) fn has_wait_for_holder_expired(&self, now: Time) -> bool {
        self.ends_at.is_some_and(|at| now >= at)
    }

    pub(super) fn record_own_client(&mut self, now: Time) {
        let first = self.own_clients.map_or(now, |(first, _)| first);
        self.own_clients = Some((first, now));
    }

    pub(super) fn is_over_at_local_ports(&self) -> bool {
        self.have_local_ports_expired
    }

    pub(super) fn is_over_for_all_services(&self, context: &Context<'_>) -> bool {
        self.expired.len() == context.node.settings.services.len()
    }

    /// Orders the end of the connections whose time has just ended, and of those of a service that
    /// allows one writer while `holder` uses another backend. Until the VIP `has_moved`, only a stop
    /// ends the connections at `local_ports`.
    pub(super) fn update(
        &mut self,
        vip: &VipSettings,
        holder: Option<MemberId>,
        has_moved: bool,
        context: &Context<'_>,
        outputs: &mut Vec<Output>,
    ) {
        let is_drained = context.node.admin_state != AdminState::Ready;
        self.drained_at = is_drained.then(|| self.drained_at.unwrap_or(context.now));
        let over = |service, limit| Output::DrainingOver {
            vip: vip.id,
            service,
            limit,
        };

        let limit = self
            .reached_limit(vip.drain_timeout, context)
            .filter(|limit| vip.has_local_ports() && (has_moved || *limit == DrainLimit::NodeStop));
        if !std::mem::replace(&mut self.have_local_ports_expired, limit.is_some()) {
            outputs.extend(limit.map(|limit| over(None, limit)));
        }

        if !vip.has_service() {
            return;
        }
        let before = std::mem::take(&mut self.expired);
        for (settings, service) in context.node.configured_services() {
            let order = match self.reached_limit(settings.drain_timeout, context) {
                Some(limit) => over(Some(settings.id), limit),
                None if holder.is_some_and(|id| {
                    holder_uses_other_backends(service.backends(), settings, id)
                }) =>
                {
                    Output::CutConnections {
                        vip: vip.id,
                        service: Some(settings.id),
                    }
                }
                None => continue,
            };
            self.expired.insert(settings.id);
            if !before.contains(&settings.id) {
                outputs.push(order);
            }
        }
    }

    /// The limit that the connections with this `drain_timeout` have reached, if any.
    fn reached_limit(
        &self,
        timeout: Option<Duration>,
        context: &Context<'_>,
    ) -> Option<DrainLimit> {
        let now = context.now;
        if context.node.stop.is_some_and(|stop| now >= stop.cuts_at) {
            Some(DrainLimit::NodeStop)
        } else if let Some(timeout) = timeout {
            (now.since(self.since) >= timeout).then_some(DrainLimit::DrainTimeout)
        } else if self
            .drained_at
            .is_some_and(|at| now.since(at) >= DEFAULT_LIMIT)
        {
            Some(DrainLimit::DrainCommand)
        } else {
            // A client that came only once gains nothing from a later cut.
            let (first, latest) = self.own_clients?;
            (latest.since(first) >= DEFAULT_LIMIT).then_some(DrainLimit::OwnClients)
        }
    }
}
