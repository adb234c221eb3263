//! The addresses at which a worker has lately served clients, and a sample of those clients. A reload
//! that cuts them off needs `--force`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;

use chinthe_config::Transport;
use chinthe_core::ServiceId;

/// How many clients of one listener are recorded between two reads. The address of a TCP client's
/// socket costs a system call, and a busy listener must not hide a quiet one.
const SAMPLES: u8 = 32;
/// The most addresses between two reads. A local client can choose any address of 127.0.0.0/8.
const MAX_ADDRESSES: usize = 4096;

/// Neither the worker nor the reader waits for the lock.
#[derive(Debug, Default)]
pub(crate) struct UsedFrontends(Mutex<Samples>);

#[derive(Debug, Default)]
struct Samples {
    /// The recorded clients, by the number of their listener. `None` stands for closed connections.
    counts: BTreeMap<Option<usize>, u8>,
    addresses: BTreeSet<(Transport, SocketAddr)>,
}

impl UsedFrontends {
    /// Records a client of `listener`, or with `None` the end of a long connection.
    pub(crate) fn record(
        &self,
        listener: Option<usize>,
        transport: Transport,
        frontend: impl FnOnce() -> Option<SocketAddr>,
    ) {
        let Ok(mut samples) = self.0.try_lock() else {
            return;
        };
        if samples.addresses.len() == MAX_ADDRESSES {
            return;
        }
        let count = samples.counts.entry(listener).or_default();
        if *count < SAMPLES {
            *count += 1;
            samples
                .addresses
                .extend(frontend().map(|address| (transport, address)));
        }
    }

    /// The addresses since the last call.
    pub(crate) fn take(&self) -> BTreeSet<(Transport, SocketAddr)> {
        let taken = self.0.try_lock().map(|mut all| std::mem::take(&mut *all));
        taken.unwrap_or_default().addresses
    }
}

/// The address of one client of each service since the last read. Neither the worker nor the reader
/// waits for the lock.
#[derive(Debug, Default)]
pub(crate) struct ClientSample(Mutex<BTreeMap<ServiceId, Option<IpAddr>>>);

impl ClientSample {
    pub(crate) fn record(&self, service: ServiceId, address: impl FnOnce() -> Option<IpAddr>) {
        if let Ok(mut sample) = self.0.try_lock() {
            sample.entry(service).or_insert_with(address);
        }
    }

    /// The clients since the last call.
    pub(crate) fn take(&self) -> impl Iterator<Item = (ServiceId, IpAddr)> + use<> {
        let taken = self.0.try_lock().map(|mut all| std::mem::take(&mut *all));
        let sample = taken.unwrap_or_default().into_iter();
        sample.filter_map(|(service, address)| Some((service, address?.to_canonical())))
    }
}
