//! The marks of a node that has failed the path checks through the VIP.
//!
//! Only a holder gets these checks. Without a mark, the node would look healthy as a backup, get
//! the VIP back, and fail again.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::faults::VipIndicators;
use super::ports::PortState;
use crate::local::Context;
use crate::model::{PortId, ServiceId};

/// The ports that fail in this node's hold, or did so at the end of its last one, each with its
/// latest state.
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

    /// Marks a missing listener, which this node may be unable to measure as a backup.
    pub(super) fn add_missing_listener(&mut self, address: SocketAddr) {
        let port = PortId::new(ServiceId::default(), address);
        self.0.entry(port).or_default().lacks_listener = true;
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Ends all marks when a marked port or its listener opens. Returns whether that has happened.
    pub(super) fn end_if_opened(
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
            let mut state = PortState::own(port, context);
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

    /// The marked addresses at which no program listens.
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

    /// How many faults the marks add: one for each marked port, unless an indicator of that port
    /// fails and so counts already.
    pub(super) fn count_hidden_faults(
        &self,
        indicators: &VipIndicators,
        context: &Context<'_>,
    ) -> u8 {
        let mut count: u8 = 0;
        for port in &indicators.ports {
            if self.0.contains_key(&port.id) && !port.fails_here(context) {
                count = count.saturating_add(1);
            }
        }
        count
    }
}
