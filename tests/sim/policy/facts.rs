//! What is true in the simulated world, and the record of a run.

use std::collections::BTreeSet;
use std::fmt;

use chinthe_core::Time;

use super::setup::{Indicator, Setup, backends_of};

/// A condition of one node that lasts until it is ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition {
    CheckFails(usize),
    /// This backend refuses the node.
    BackendLost(usize),
    /// This backend doesn't answer the node.
    BackendSilent(usize),
    /// The backends of the service at this port have the set-up's flaw. All nodes have this
    /// condition together.
    Unreliable(usize),
    /// The interface of this VIP has no carrier.
    LinkDown(usize),
    /// The interface of this VIP has lost the node's own address.
    WithoutAddress(usize),
    /// No other machine answers on the network of this VIP.
    WithoutNeighbours(usize),
    /// The kernel has refused the address of this VIP less than 30 s ago.
    AddressRefused(usize),
    /// The firewall drops this port at all addresses.
    Closed(usize),
    /// The firewall drops this port only at the VIPs, so only a holder shows the fault.
    ClosedAtVip(usize),
    /// The local program at this port doesn't run, or can't start.
    NoListener(usize),
    /// The accept queue of this port is full.
    Full(usize),
    GatewaySilent,
    OldFile,
    Drained,
    /// The daemon was stopped in an orderly way.
    Stopped,
    PoweredOff,
}

/// The world at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Facts {
    /// The conditions of each node.
    pub(super) conditions: Vec<BTreeSet<Condition>>,
    /// For each VIP: the node that has its address.
    pub(super) holders: Vec<Option<usize>>,
    /// For each VIP: the destination of an accepted `move`.
    pub(super) destinations: Vec<Option<usize>>,
    /// For each VIP: the number of accepted `move` commands.
    pub(super) commands: Vec<usize>,
}

impl Facts {
    pub(super) fn has(&self, node: usize, condition: Condition) -> bool {
        self.conditions[node].contains(&condition)
    }

    pub(super) fn runs(&self, node: usize) -> bool {
        !self.has(node, Condition::Stopped) && !self.has(node, Condition::PoweredOff)
    }

    /// Whether no running node has an old file. Nodes with different files don't check each other.
    pub(super) fn has_one_file(&self) -> bool {
        (0..self.conditions.len())
            .all(|node| !self.runs(node) || !self.has(node, Condition::OldFile))
    }

    pub(super) fn have_same_file(&self, node: usize, other: usize) -> bool {
        self.has(node, Condition::OldFile) == self.has(other, Condition::OldFile)
    }

    pub(super) fn passes(&self, node: usize, indicator: Indicator) -> bool {
        match indicator {
            Indicator::Check(check) => !self.has(node, Condition::CheckFails(check)),
            Indicator::Service(port) => self.has_backend(node, port),
            Indicator::Port(port) => !self.has(node, Condition::Closed(port)),
            Indicator::Listener(port) => !self.has(node, Condition::NoListener(port)),
            Indicator::Gateway => !self.has(node, Condition::GatewaySilent),
        }
    }

    pub(super) fn has_backend(&self, node: usize, port: usize) -> bool {
        backends_of(port).any(|backend| self.reaches(node, backend))
    }

    pub(super) fn reaches(&self, node: usize, backend: usize) -> bool {
        !self.has(node, Condition::BackendLost(backend))
            && !self.has(node, Condition::BackendSilent(backend))
    }

    /// Whether a health check of the service at a port can fail or be late on a node.
    pub(super) fn has_backend_trouble(&self, node: usize, port: usize) -> bool {
        self.has(node, Condition::Unreliable(port))
            || backends_of(port).any(|backend| !self.reaches(node, backend))
    }

    /// Whether the clients of a VIP could connect to a port if this node were the holder.
    pub(super) fn admits_clients(&self, node: usize, port: usize) -> bool {
        let faults = [
            Condition::Closed,
            Condition::ClosedAtVip,
            Condition::NoListener,
        ];
        !faults.iter().any(|fault| self.has(node, fault(port)))
    }

    /// Whether a check or a client would show that this port works if this node were the holder.
    pub(super) fn shows_service(&self, node: usize, port: usize, setup: &Setup) -> bool {
        self.admits_clients(node, port) && setup.shows_open_ports()
    }
}

impl fmt::Display for Facts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "conditions: {:?}", self.conditions)?;
        writeln!(
            f,
            "holders: {:?}, moved to: {:?}",
            self.holders, self.destinations
        )
    }
}

/// What an operator is shown just before the holder of a VIP is drained or stopped.
#[derive(Debug, Clone, Copy)]
pub(super) struct Forecast {
    pub(super) at: Time,
    pub(super) vip: usize,
    /// The second node of `explain`.
    pub(super) next: Option<usize>,
    /// `drain` finds that the VIP has a spare.
    pub(super) has_spare: bool,
}

/// All that an observer has seen of a run. Each list is in the order of time.
#[derive(Default)]
pub(super) struct Record {
    /// The facts after each change.
    pub(super) history: Vec<(Time, Facts)>,
    pub(super) forecasts: Vec<Forecast>,
    pub(super) timeline: Vec<(Time, String)>,
}

impl Record {
    pub(super) fn facts_at(&self, at: Time) -> &Facts {
        let after = self.history.partition_point(|(time, _)| *time <= at);
        &self.history[after.saturating_sub(1)].1
    }
}
