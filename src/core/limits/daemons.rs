//! The division of a node's shares between its running daemon and the old daemons of upgrades.
//!
//! An old daemon gets no new clients. So it needs places only for those that already wait, and these
//! have arrived before all clients of the running daemon.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::{BackendLoad, BackendLoads, BackendShare, BackendShares, EndpointId};

/// The clients and places of an old daemon, for each address at which it has any.
pub type OldLoads = BTreeMap<EndpointId, OldLoad>;

/// The clients and places of an old daemon at one address of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OldLoad {
    /// The old daemon's clients.
    pub load: BackendLoad,
    /// The old daemon's [`BackendShare::places`].
    pub places: u32,
}

impl OldLoad {
    /// The most connections that the old daemon can have until it gets more places.
    fn ceiling(self) -> u32 {
        self.load.open.max(self.places)
    }

    /// The waiting clients that have no place yet.
    fn unplaced(self) -> u32 {
        self.load.demand().saturating_sub(self.ceiling())
    }
}

/// For an old daemon: gives up the places that its waiting clients don't need.
pub fn release_places(shares: &mut BackendShares, loads: &BackendLoads) {
    shares.retain(|endpoint, share| {
        let load = loads.get(endpoint).copied().unwrap_or_default();
        share.places = share.places.min(load.demand());
        load.waiting > 0
    });
}

/// For an old daemon: its report to the running one. It has counted `loads` while it had `shares`.
pub fn old_loads(shares: &BackendShares, loads: &BackendLoads) -> OldLoads {
    let mut report = OldLoads::new();
    for (endpoint, load) in loads {
        report.entry(*endpoint).or_default().load = *load;
    }
    for (endpoint, share) in shares {
        report.entry(*endpoint).or_default().places = share.places;
    }
    report
}

/// The shares that an old daemon has according to its report.
pub fn old_shares(old: &OldLoads) -> BackendShares {
    let share = |one: &OldLoad| BackendShare {
        places: one.places,
        ..BackendShare::default()
    };
    old.iter().map(|(id, one)| (*id, share(one))).collect()
}

/// The part of a node's shares that its `old` daemons leave to the running one.
pub fn running_shares(node: &BackendShares, old: &[&mut OldLoads]) -> BackendShares {
    let mut shares = node.clone();
    for (endpoint, one) in old.iter().flat_map(|daemon| daemon.iter()) {
        let share = shares.entry(*endpoint).or_default();
        let needed = one.ceiling().max(one.load.demand());
        share.places = share.places.saturating_sub(needed);
        share.elsewhere = share.elsewhere.saturating_add(one.load.open);
        share.draining = share.draining.saturating_add(one.load.open);
    }
    shares
}

/// Gives the node's free places to the waiting clients of its `old` daemons, and returns the loads of
/// the whole node. The running daemon has counted `running` after it got its [`running_shares`].
pub fn place_old_clients(
    node: &BackendShares,
    running: BackendLoads,
    old: &mut [&mut OldLoads],
) -> BackendLoads {
    let mut loads = running;
    for (endpoint, one) in old.iter().flat_map(|daemon| daemon.iter()) {
        let load = loads.entry(*endpoint).or_default();
        load.open = load.open.saturating_add(one.ceiling());
    }
    for (endpoint, one) in old.iter_mut().flat_map(|daemon| daemon.iter_mut()) {
        let load = loads.entry(*endpoint).or_default();
        let places = node.get(endpoint).map_or(0, |share| share.places);
        let added = places.saturating_sub(load.open).min(one.unplaced());
        if added > 0 {
            one.places = one.ceiling() + added;
            load.open += added;
        }
        load.waiting = load.waiting.saturating_add(one.unplaced());
    }
    loads
}
