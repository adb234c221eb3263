//! The *marks* of a node: the ports that failed the other nodes' path checks through the VIP while
//! this node held it.
//!
//! Only a holder gets these checks. Without a mark, the node would look healthy as a backup, get
//! the VIP back, and fail again.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::faults::VipIndicators;
use super::ports::{self, PortState};
use crate::local::Context;
use crate::model::{PortId, ServiceId};

/// The ports that fail the path checks while this node holds the VIP, or did so at the end of its
/// last hold, each with its latest state. As a backup, the node ranks lower for such a *marked*
/// port.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Marks(BTreeMap<PortId, PortState>);

impl Marks {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, port: PortId, state: PortState) {
        self.0.insert(port, state);
    }

    /// Stores that no program listened at `address` while this node held the VIP. As a backup, the
    /// node may be unable to measure that.
    pub(super) fn add_missing_listener(&mut self, address: SocketAddr) {
        let port = PortId::new(ServiceId::default(), address);
        self.0.entry(port).or_default().lacks_listener = true;
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Ends all marks if one marked port is repaired: the firewall has opened it, or its program
    /// listens again. Returns whether that has happened.
    pub(super) fn clear_if_port_opened(
        &mut self,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> bool {
        let is_checked = context.node.paths.abilities.closed_ports.is_some();
        for (id, before) in std::mem::take(&mut self.0) {
            let Some(port) = indicators.ports.iter().find(|port| port.id == id) else {
                // A reload has removed the port.
                continue;
            };
            let mut state = PortState::on_this_node(port, context);
            if before.is_closed && !is_checked {
                // No node checks this one at present, so the port only looks open.
                state.is_closed = true;
            }
            let has_port_opened = before.is_closed && !state.is_closed;
            let has_listener_opened = before.lacks_listener && !state.lacks_listener;
            if has_port_opened || has_listener_opened {
                self.clear();
                return true;
            }
            self.add(id, state);
        }
        false
    }

    /// The addresses of the marked ports at which no program listens.
    pub(super) fn missing_listeners(&self, indicators: &VipIndicators) -> Vec<SocketAddr> {
        let mut addresses = Vec::new();
        for port in &indicators.ports {
            if self
                .0
                .get(&port.id)
                .is_some_and(|state| state.lacks_listener)
            {
                addresses.push(port.address);
            }
        }
        addresses
    }

    /// The addresses of the ports that failed while this node held the VIP, and that no path check at
    /// the node's own address shows to answer again.
    pub(super) fn unanswered(
        &self,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> Vec<SocketAddr> {
        let marked = indicators
            .ports
            .iter()
            .filter(|port| self.0.contains_key(&port.id));
        let unanswered = marked.filter(|port| !ports::answers_at_own_address(port, context));
        unanswered.map(|port| port.address).collect()
    }

    /// Counts the marked ports that aren't known to be closed or without a listener now. Each adds
    /// one fault to the node's rank. The other ports count as faults already.
    pub(super) fn count_faults(&self, indicators: &VipIndicators, context: &Context<'_>) -> u8 {
        let mut count: u8 = 0;
        for port in &indicators.ports {
            if self.0.contains_key(&port.id) && !port.fails_here(context) {
                count = count.saturating_add(1);
            }
        }
        count
    }
}
