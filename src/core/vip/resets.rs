//! The orders that end and count the connections of a VIP, and the guard's confirmations.
//!
//! A reset is *owed* while the state of the VIP asks for it and the guard has not confirmed it. Its
//! order is repeated meanwhile, because a guard can end before it has carried an order out.

use std::time::Duration;

use crate::model::timing::ARP_CONVERGENCE;
use crate::model::{Time, VipId};
use crate::output::Output;
use chinthe_election::guard::ConnectionsToReset;

/// The time after which the order to reset and count a VIP's connections is repeated.
const INTERVAL: Duration = Duration::from_secs(1);
/// The time between two orders to reset and count a VIP's connections, right after the first one.
/// The reset is repeated this often because clients reconnect to this node until the new holder has
/// announced the VIP.
const CUT_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node waits for the count of a VIP's open connections. None arrives if a worker of the
/// proxy hangs.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// Which connections of a VIP on this node have to end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ConnectionsToEnd {
    /// The proxy has to close its connections at the VIP, also those of services that a reload has
    /// removed.
    pub(super) services: bool,
    pub(super) programs: ConnectionsToReset,
}

/// The progress of ending one VIP's connections on this node: which resets are wanted, which the
/// guard process has confirmed, and how many connections remain.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConnectionResets {
    wanted: ConnectionsToEnd,
    /// When the set of connections that have to end (`wanted`) last changed.
    changed_at: Time,
    /// The kinds of connections that the guard process has reset, and that need no further reset.
    pub(super) confirmed: ConnectionsToReset,
    /// When the latest order to reset and count connections was given. `None` if the next one is
    /// due at once.
    ordered_at: Option<Time>,
    /// The number of open connections, by the latest count since this node has stopped serving.
    pub(super) connections: Option<u64>,
    /// A count of the connections has arrived since the latest order to reset them, so the proxy
    /// has carried that order out.
    is_counted: bool,
}

impl ConnectionResets {
    /// Adds the orders to end the `wanted` kinds of connections to `outputs`, and repeats them at
    /// intervals until the guard process has confirmed them. With `counts` the orders are repeated
    /// after that too, because each one also counts the open connections.
    pub(super) fn order_resets_if_due(
        &mut self,
        vip: VipId,
        wanted: ConnectionsToEnd,
        counts: bool,
        now: Time,
        outputs: &mut Vec<Output>,
    ) {
        if wanted != self.wanted {
            self.wanted = wanted;
            self.changed_at = now;
            self.ordered_at = None;
        }
        if !counts {
            self.connections = None;
        }
        if !counts && !self.has_unconfirmed_reset() {
            self.ordered_at = None;
            return;
        }
        let is_cutting = counts && now.since(self.changed_at) < ARP_CONVERGENCE;
        let interval = if is_cutting { CUT_INTERVAL } else { INTERVAL };
        if self.ordered_at.is_some_and(|at| now.since(at) < interval) {
            return;
        }
        self.ordered_at = Some(now);
        self.is_counted = false;
        if wanted.services {
            outputs.push(Output::CutConnections { vip, service: None });
        }
        outputs.push(Output::CountConnections {
            vip,
            reset: wanted.programs,
        });
    }

    /// Makes the next order to reset and count connections due at once. A new guard process needs
    /// that, because the old one may not have carried the last order out.
    pub(crate) fn make_next_order_due(&mut self) {
        self.ordered_at = None;
    }

    /// Records that the kernel may have lacked the VIP's addresses for a while. Clients on this
    /// node may have connected to the VIP on another node meanwhile, so their connections need a
    /// new reset.
    pub(crate) fn record_addresses_were_missing(&mut self) {
        self.confirmed.stranded = false;
    }

    pub(crate) fn record_confirmation(&mut self, reset: ConnectionsToReset) {
        self.confirmed |= reset & self.wanted.programs;
    }

    pub(crate) fn record_connection_count(&mut self, connections: u64) {
        self.connections = Some(connections);
        self.is_counted = true;
    }

    pub(super) fn has_unconfirmed_reset(&self) -> bool {
        self.wanted.programs & self.confirmed != self.wanted.programs
    }

    /// Whether the count after the latest order has arrived, and has found no open connection of
    /// the VIP.
    pub(super) fn has_no_open_connection(&self) -> bool {
        self.is_counted && self.connections == Some(0)
    }

    /// Whether the connections in `cuts` have been reset, so that the node may remove the VIP's
    /// addresses. The kernel can't send resets without the addresses. A node that `is_stopping`
    /// waits for the guard's confirmation for 2 s at most.
    pub(super) fn are_done(&self, cuts: ConnectionsToEnd, is_stopping: bool, now: Time) -> bool {
        let is_late = now.since(self.changed_at) > COUNT_TIMEOUT;
        let is_confirmed = !self.has_unconfirmed_reset() || is_late && is_stopping;
        cuts == self.wanted && is_confirmed && (self.is_counted || is_late)
    }
}
