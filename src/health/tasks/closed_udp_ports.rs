//! UDP ports that clients have found closed.
//!
//! Linux reports a closed port to another host once per second (`net.ipv4.icmp_ratelimit`), and the
//! clients' datagrams use these reports up. A short silence then doesn't show that the port is
//! open, and other types of checks don't try the port at all. So after a client was refused, each
//! check of the address fails until the port has answered, or has stayed silent for several such
//! reports.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::transport::datagrams;
use chinthe_model::CheckFailure;

/// So many empty datagrams, each with this time for a refusal, span two reports of the host.
const PROBES: usize = 11;
const PROBE_TIME: Duration = Duration::from_millis(200);

/// The addresses of one backend that have refused a datagram. All clones share them.
#[derive(Clone, Default)]
pub(crate) struct ClosedPorts(Arc<Mutex<BTreeSet<SocketAddr>>>);

impl ClosedPorts {
    pub(crate) fn add(&self, address: SocketAddr) {
        self.addresses().insert(address);
    }

    /// Fails while the port stays closed. Returns at once if it has not been closed.
    pub(crate) async fn check(&self, address: SocketAddr) -> Result<(), CheckFailure> {
        if !self.addresses().remove(&address) {
            return Ok(());
        }
        for _ in 0..PROBES {
            let outcome = match datagrams::probe(address, PROBE_TIME).await {
                // A client has got the host's report.
                Ok(false) if self.addresses().contains(&address) => Err(CheckFailure::Refused),
                outcome => outcome,
            };
            if outcome.inspect_err(|_| self.add(address))? {
                break;
            }
        }
        Ok(())
    }

    fn addresses(&self) -> MutexGuard<'_, BTreeSet<SocketAddr>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
