//! When TCP probes the open connections, to find those that have ended unseen.
//!
//! During a cut, a client can get a reset from another node, and a backend can give up. This node's
//! half of such a connection would keep its place in a limit until `keepalive` finds it. A
//! server can also be replaced between two health checks, so clients that wait cause probes, too.
//!
//! A probe waits until the clients' answers reach this node. Otherwise the VIP's holder would get
//! the answer of a living client, and reset its connection.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::local::Context;
use crate::model::{BackendId, Time, VipId};
use crate::output::{Effects, Output};
use crate::vip::{ClientPackets, VipInstance};

/// After a cut, the nodes need this long to receive each other, and to agree on each VIP's holder.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// The probes that are still to be ordered.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConnectionProbes {
    /// The VIPs whose connections have been cut off. Each has the time of its probe, once the
    /// clients' packets arrive again.
    owed: BTreeMap<VipId, Option<Time>>,
    has_returned: bool,
}

impl ConnectionProbes {
    /// Records that another node is received again after a silence, in which it has not restarted.
    /// Either node may have been cut off.
    pub(crate) fn record_end_of_silence(&mut self) {
        self.has_returned = true;
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.owed.values().flatten().min().copied()
    }

    /// `has_other_vips` is true if a VIP may have changed since the last call.
    pub(crate) fn update(
        &mut self,
        vips: &[VipInstance],
        has_other_vips: bool,
        context: &Context<'_>,
        effects: &mut Effects,
    ) {
        let now = context.now;
        let has_returned = std::mem::take(&mut self.has_returned);
        let mut backends: Vec<Option<BackendId>> =
            effects.backends_to_probe.drain(..).map(Some).collect();
        let is_due = self.deadline().is_some_and(|at| now >= at);
        if !has_other_vips && !has_returned && !is_due && backends.is_empty() {
            return;
        }
        let before = std::mem::take(&mut self.owed);
        // The connections at the node's own addresses need no VIP.
        let mut probes_all = has_returned;
        for vip in vips {
            let owed = has_returned
                .then_some(None)
                .or(before.get(&vip.id()).copied());
            let due_at = match (vip.client_packets(context), owed) {
                (ClientPackets::Unused, _) | (ClientPackets::Arrive, None) => continue,
                (ClientPackets::Missed, _) => None,
                (ClientPackets::Arrive, Some(at)) => Some(at.unwrap_or(now + SETTLE_TIME)),
            };
            if due_at.is_some_and(|at| now >= at) {
                probes_all = true;
            } else {
                self.owed.insert(vip.id(), due_at);
            }
        }
        if probes_all {
            backends = vec![None];
        }
        for backend in backends {
            let except = self.owed.keys().copied().collect();
            effects.push(Output::ProbeConnections { backend, except });
        }
    }
}
