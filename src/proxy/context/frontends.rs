//! The addresses at which a worker has lately served clients, and a sample of those clients. A reload
//! that cuts them off needs `--force`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;

use chinthe_config::Transport;
use chinthe_model::ServiceId;

/// The most addresses between two reads. A local client can choose any address of 127.0.0.0/8.
const MAX_ADDRESSES: usize = 4096;

/// Neither the worker nor the reader waits for the lock.
#[derive(Debug, Default)]
pub(crate) struct UsedFrontends(Mutex<BTreeSet<(Transport, SocketAddr)>>);

impl UsedFrontends {
    /// Records a client, or the end of a long connection.
    pub(crate) fn record(&self, transport: Transport, frontend: SocketAddr) {
        if let Ok(mut addresses) = self.0.try_lock()
            && addresses.len() < MAX_ADDRESSES
        {
            addresses.insert((transport, frontend));
        }
    }

    /// The addresses since the last call.
    pub(crate) fn take(&self) -> BTreeSet<(Transport, SocketAddr)> {
        let taken = self.0.try_lock().map(|mut all| std::mem::take(&mut *all));
        taken.unwrap_or_default()
    }
}

/// The address of one client of each service since the last read. Neither the worker nor the reader
/// waits for the lock.
#[derive(Debug, Default)]
pub(crate) struct ClientSample(Mutex<BTreeMap<ServiceId, IpAddr>>);

impl ClientSample {
    pub(crate) fn record(&self, service: ServiceId, address: IpAddr) {
        if let Ok(mut sample) = self.0.try_lock() {
            sample.entry(service).or_insert(address);
        }
    }

    /// The clients since the last call.
    pub(crate) fn take(&self) -> impl Iterator<Item = (ServiceId, IpAddr)> + use<> {
        let taken = self.0.try_lock().map(|mut all| std::mem::take(&mut *all));
        let sample = taken.unwrap_or_default().into_iter();
        sample.map(|(service, address)| (service, address.to_canonical()))
    }
}
