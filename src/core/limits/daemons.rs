//! The division of a node's shares of the backends' connection limits between its running daemon
//! and the old daemons, which still serve their connections after an upgrade. A *place* is the
//! permission to have one connection open.
//!
//! An old daemon gets no new clients. So it needs places only for those that already wait, and
//! these have arrived before all clients of the running daemon.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::{BackendLoad, BackendLoads, BackendShare, BackendShares, EndpointId};

/// The clients and the connection allowance of an old daemon, which still serves its connections
/// after an upgrade, for each address of a backend at which it has any.
pub type OldDaemonLoads = BTreeMap<EndpointId, OldDaemonLoad>;

/// The clients and the connection allowance, at one address of a backend, of an old daemon that
/// still serves its connections after an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OldDaemonLoad {
    /// The open connections and the waiting clients that the old daemon of an upgrade has at the
    /// backend's address.
    pub load: BackendLoad,
    /// How many connections the old daemon of an upgrade may have open at the backend's address:
    /// its [`BackendShare::places`].
    pub places: u32,
}

impl OldDaemonLoad {
    /// The most connections that the old daemon of an upgrade can have at the backend until its
    /// allowance (`places`) grows.
    fn max_open_connections(self) -> u32 {
        self.load.open.max(self.places)
    }

    /// The number of the old daemon's waiting clients that its connection allowance (`places`)
    /// doesn't cover yet.
    fn clients_beyond_allowance(self) -> u32 {
        self.load
            .open_and_waiting()
            .saturating_sub(self.max_open_connections())
    }
}

/// Shrinks an old daemon's `shares` of the backends' connection limits to what its open and waiting
/// clients need. A share without waiting clients is removed, because an old daemon gets no new
/// clients after an upgrade.
pub fn shrink_shares_to_demand(shares: &mut BackendShares, loads: &BackendLoads) {
    shares.retain(|endpoint, share| {
        let load = loads.get(endpoint).copied().unwrap_or_default();
        share.places = share.places.min(load.open_and_waiting());
        load.waiting > 0
    });
}

/// Builds the report that the old daemon of an upgrade sends to the running one: its clients
/// (`loads`) at each backend, and the `shares` of the connection limits that it had while it
/// counted them.
pub fn build_old_daemon_report(shares: &BackendShares, loads: &BackendLoads) -> OldDaemonLoads {
    let mut report = OldDaemonLoads::new();
    for (endpoint, load) in loads {
        report.entry(*endpoint).or_default().load = *load;
    }
    for (endpoint, share) in shares {
        report.entry(*endpoint).or_default().places = share.places;
    }
    report
}

/// The shares of the backends' connection limits that the old daemon of an upgrade has, according
/// to its report `old`.
pub fn shares_of_old_daemon(old: &OldDaemonLoads) -> BackendShares {
    let share = |one: &OldDaemonLoad| BackendShare {
        places: one.places,
        ..BackendShare::default()
    };
    old.iter().map(|(id, one)| (*id, share(one))).collect()
}

/// The shares of the backends' connection limits that are left for the running daemon: the shares
/// of the whole `node`, minus what its `old` daemons from before upgrades still need.
pub fn shares_of_running_daemon(
    node: &BackendShares,
    old: &[&mut OldDaemonLoads],
) -> BackendShares {
    let mut shares = node.clone();
    for (endpoint, one) in old.iter().flat_map(|daemon| daemon.iter()) {
        let share = shares.entry(*endpoint).or_default();
        let needed = one.max_open_connections().max(one.load.open_and_waiting());
        share.places = share.places.saturating_sub(needed);
        share.elsewhere = share.elsewhere.saturating_add(one.load.open);
        share.draining = share.draining.saturating_add(one.load.open);
    }
    shares
}

/// Gives the unused part of the `node`'s shares of the connection limits to the waiting clients of
/// its `old` daemons from before upgrades. Returns the loads of the whole node. The running daemon
/// has counted its own loads, `running`, after it got its [`shares_of_running_daemon`].
pub fn allot_shares_to_old_daemons(
    node: &BackendShares,
    running: BackendLoads,
    old: &mut [&mut OldDaemonLoads],
) -> BackendLoads {
    let mut loads = running;
    for (endpoint, one) in old.iter().flat_map(|daemon| daemon.iter()) {
        let load = loads.entry(*endpoint).or_default();
        load.open = load.open.saturating_add(one.max_open_connections());
    }
    for (endpoint, one) in old.iter_mut().flat_map(|daemon| daemon.iter_mut()) {
        let load = loads.entry(*endpoint).or_default();
        let places = node.get(endpoint).map_or(0, |share| share.places);
        let added = places
            .saturating_sub(load.open)
            .min(one.clients_beyond_allowance());
        if added > 0 {
            one.places = one.max_open_connections() + added;
            load.open += added;
        }
        load.waiting = load.waiting.saturating_add(one.clients_beyond_allowance());
    }
    loads
}
