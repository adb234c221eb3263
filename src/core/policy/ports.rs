//! The two measurements (indicators) that a node makes of each port of a VIP: whether a program
//! listens there (*listener*), and whether the firewall lets the path checks through (*port*).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::faults::{SETTLING_TIME, VipPort};
use crate::local::{Context, IndicatorSample};
use crate::model::{Indicator, ListenerState, Listeners, PortReachability, VipSettings};
use crate::path_checks::port_id_at_node;

/// How long a port has to fail its path checks before that counts against the node. Meanwhile the
/// nodes check each other's ports again, which shows whether all of them have the failure.
pub(super) const GRACE: Duration = Duration::from_millis(500);
/// How long the nodes need, after a new failure, to restart the path checks at each other's own
/// (non-VIP) addresses.
pub(super) const RESTART_TIME: Duration = Duration::from_millis(100);

/// What a node can measure about one of its ports without holding the VIP.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct PortState {
    /// The firewall blocks the other nodes' path checks of this port at the node's own (non-VIP)
    /// address.
    pub(super) is_closed: bool,
    /// The port is one of `local_ports`, and no program listens there.
    pub(super) lacks_listener: bool,
}

impl PortState {
    /// Whether `port` is blocked by the firewall or lacks a listening program on this node.
    pub(super) fn on_this_node(port: &VipPort, context: &Context<'_>) -> Self {
        let paths = &context.node.paths;
        Self::from_checks_and_listeners(port, &paths.abilities, &paths.host.listeners)
    }

    fn from_checks_and_listeners(
        port: &VipPort,
        abilities: &PortReachability,
        listeners: &Listeners,
    ) -> Self {
        let listener = listeners.state_at(port.address);
        let is_closed = match listener {
            // A full accept queue excuses the path checks of its address and port.
            Some(ListenerState::Full) => false,
            Some(ListenerState::Blocked) if !port.is_served_by_local_program() => true,
            _ => {
                let mut closed = abilities.closed_ports.iter().flatten();
                closed.any(|id| *id == port.id || Some(*id) == port.own_id)
            }
        };
        Self {
            is_closed,
            lacks_listener: port.is_served_by_local_program()
                && listener == Some(ListenerState::Missing),
        }
    }
}

/// Whether another node's path check gets a connection to `port` at this node's own address. If only
/// the VIP has a listener, a refusal passes that check, although it may come from a firewall.
pub(super) fn answers_at_own_address(port: &VipPort, context: &Context<'_>) -> bool {
    let paths = &context.node.paths;
    let state = PortState::on_this_node(port, context);
    let listens_at_node = port.own_id == Some(port_id_at_node(port.service, port.address))
        && paths.host.listeners.state_at(port.address) != Some(ListenerState::OnlyAtVip);
    let is_checked = paths.abilities.closed_ports.is_some();
    listens_at_node && is_checked && !state.is_closed && !state.lacks_listener
}

/// What the path checks through the VIP show about one port of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResultThroughVip {
    /// This node is a backup, so the path checks through the VIP don't reach it.
    NotChecked,
    /// The path checks through the VIP pass, clients arrive, or the failure is still within the
    /// holder's grace period.
    Works,
    /// The path checks through the VIP have failed for the whole grace period, and no client
    /// arrives at the port.
    Fails,
}

/// The present result of the test whether a program listens at `port`. `is_expected` is false on a
/// backup whose program may run only on the holder. A missing listener is then unknown instead of
/// failed.
pub(super) fn sample_whether_program_listens(
    port: &VipPort,
    state: PortState,
    is_expected: bool,
    grace: Duration,
) -> IndicatorSample {
    let passes = if !state.lacks_listener {
        Some(true)
    } else if is_expected {
        Some(false)
    } else {
        None
    };
    let indicator = Indicator::Listener(port.address);
    IndicatorSample::from_continuous_state(indicator, passes, grace.max(SETTLING_TIME))
}

/// The present result of the test whether this node's firewall lets clients reach `port`. A closed
/// port counts as failed only if it is open on another node.
pub(super) fn sample_whether_port_is_reachable(
    port: &VipPort,
    state: PortState,
    through_vip: ResultThroughVip,
    vip: &VipSettings,
    context: &Context<'_>,
) -> IndicatorSample {
    let passes = if !state.is_closed {
        Some(true)
    } else if !is_open_elsewhere(port, vip, context) {
        // The port fails at all nodes' own addresses, so it is unknown.
        None
    } else if through_vip == ResultThroughVip::Works && !vip.is_all_active {
        // A single holder has a closed port only if the check also fails through the VIP.
        None
    } else {
        Some(false)
    };
    let settling_time = if vip.is_all_active {
        SETTLING_TIME
    } else if through_vip == ResultThroughVip::Fails {
        // The grace has passed already.
        RESTART_TIME
    } else {
        GRACE
    };
    let indicator = Indicator::Port(port.service, port.address);
    let mut sample = IndicatorSample::from_continuous_state(indicator, passes, settling_time);
    if !state.is_closed && context.node.paths.abilities.awaits_check {
        // A new firewall may have closed the port on all nodes. So an open port is confirmed only
        // after this node has been checked again.
        sample.confirmed_at = None;
    }
    sample
}

/// Whether a port is open at the own address of another eligible node. Otherwise the firewalls may
/// admit only clients, or only the VIP.
pub(super) fn is_open_elsewhere(port: &VipPort, vip: &VipSettings, context: &Context<'_>) -> bool {
    let mut others = context.members.eligible_until_dead(vip.id, context.now);
    others.any(|other| {
        let theirs = other.member.advertisement();
        let listeners = &theirs.extension.listeners;
        let is_checked = theirs.abilities.closed_ports.is_some();
        // The check of a full port shows nothing about the firewall.
        let is_full = listeners.state_at(port.address) == Some(ListenerState::Full);
        is_checked
            && !is_full
            && !PortState::from_checks_and_listeners(port, &theirs.abilities, listeners).is_closed
    })
}
