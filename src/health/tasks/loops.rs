//! The test whether the address of a backend leads to the proxy itself. A health check would pass there.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use chinthe_config::{OwnPorts, interfaces};
use chinthe_model::ServiceId;

/// How long the list of this machine's addresses is used.
const LIST_LIFETIME: Duration = Duration::from_secs(10);

/// All checks share one, which a reload updates.
#[derive(Debug, Clone, Default)]
pub(crate) struct Loops(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    ports: OwnPorts,
    /// This machine's addresses, and when they were listed.
    local: Option<(BTreeSet<IpAddr>, Instant)>,
}

impl Loops {
    pub(crate) fn set_ports(&self, ports: OwnPorts) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = State { ports, local: None };
    }

    pub(crate) fn contains(&self, service: ServiceId, address: SocketAddr) -> bool {
        let State { ports, local } = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        ports.is_loop(service, address, |ip| {
            local.take_if(|(_, at)| at.elapsed() >= LIST_LIFETIME);
            let (all, _) = local.get_or_insert_with(|| (local_addresses(), Instant::now()));
            all.contains(&ip)
        })
    }
}

fn local_addresses() -> BTreeSet<IpAddr> {
    let addresses = interfaces::list().into_iter().flat_map(|one| one.addresses);
    addresses.map(|address| address.addr()).collect()
}
