//! The proxy's part in a change of the server that has a service's clients: the confirmations and counts
//! for `balance = "single"`, and the moves to and from a `backup`.

use std::collections::BTreeMap;

use chinthe_core::{
    self as core, AdminState, Backend, BackendClients, BackendId, Input, Service, ServiceId,
    Verdict, WriterInput,
};
use chinthe_proxy::{ConnectionCount, Proxy};
use chinthe_report::reporter::BackupChange;

/// The core's requests that the proxy has not answered yet.
#[derive(Default)]
pub(crate) struct WriterRequests {
    /// The number of the latest request of each service, with the workers' counts once they are asked.
    confirmations: BTreeMap<ServiceId, (u64, Option<ConnectionCount>)>,
    counts: Vec<ServiceId>,
}

impl WriterRequests {
    pub(crate) fn request_confirmation(&mut self, service: ServiceId, request: u64) {
        self.confirmations.insert(service, (request, None));
    }

    pub(crate) fn request_count(&mut self, service: ServiceId) {
        if !self.counts.contains(&service) {
            self.counts.push(service);
        }
    }

    pub(super) fn is_pending(&self) -> bool {
        !self.confirmations.is_empty()
    }

    /// The proxy has to have the present pools, and all of the node's connections.
    pub(super) fn poll(&mut self, proxy: &Proxy, services: &core::Services) -> Vec<Input> {
        let mut inputs = Vec::new();
        self.confirmations.retain(|&service, (request, count)| {
            let count = count.get_or_insert_with(|| proxy.count_closed_by_pool(service));
            let confirmed = count
                .result()
                .map(|connections| WriterInput::PoolConfirmed {
                    service,
                    request: *request,
                    connections,
                });
            let is_pending = confirmed.is_none();
            inputs.extend(confirmed);
            is_pending
        });
        if !self.counts.is_empty() {
            let counted: Vec<_> = (self.counts.drain(..))
                .filter_map(|id| services.get(id))
                .collect();
            let all = counted.iter().flat_map(|service| service.backends());
            let counters = proxy.counters_of(all.map(Backend::id).collect());
            let clients = |backend: &Backend| {
                let counted = counters.backends.get(&backend.id())?;
                Some(BackendClients {
                    backend: backend.id(),
                    open: counted.active,
                    begun: counted.connections,
                })
            };
            inputs.extend(counted.iter().map(|service| WriterInput::ClientsCounted {
                service: service.id(),
                backends: service.backends().iter().filter_map(clients).collect(),
            }));
        }
        inputs.into_iter().map(Input::Writer).collect()
    }
}

/// Notices when the new clients of a service go to a `backup`, and when they leave it.
#[derive(Default)]
pub(crate) struct BackupWatch {
    /// The first backend in use, for each service with a backup.
    in_use: BTreeMap<ServiceId, InUse>,
    /// The changes whose closed connections the workers still count.
    changes: Vec<(BackupChange, ConnectionCount)>,
}

struct InUse {
    id: BackendId,
    name: String,
    is_backup: bool,
}

impl BackupWatch {
    /// Call this after the proxy has got the pools.
    pub(super) fn follow_pools(&mut self, proxy: &Proxy, services: &core::Services) {
        let mut before = std::mem::take(&mut self.in_use);
        let has_backup = |one: &&Service| one.backends().iter().any(|one| one.settings().is_backup);
        for service in services.iter().filter(has_backup) {
            let old = before.remove(&service.id());
            let pool = services.pool(service.id()).unwrap_or_default();
            let mut targets = pool.targets.iter().chain(&pool.fallback);
            let first = targets.find(|target| !target.is_unchecked);
            let Some(new) = first.and_then(|target| service.backend(target.backend)) else {
                self.in_use.extend(old.map(|old| (service.id(), old)));
                continue;
            };
            let new = InUse {
                id: new.id(),
                name: new.name().into(),
                is_backup: new.settings().is_backup,
            };
            if let Some(old) =
                old.filter(|old| old.id != new.id && (old.is_backup || new.is_backup))
            {
                let change = BackupChange {
                    service: service.name().into(),
                    cause: cause_of_leaving(service.backend(old.id)),
                    from: old.name,
                    to: new.name.clone(),
                    is_to_backup: new.is_backup,
                    closed: 0,
                };
                self.changes
                    .push((change, proxy.count_closed_by_pool(service.id())));
            }
            self.in_use.insert(service.id(), new);
        }
    }

    pub(crate) fn take_counted(&mut self) -> Vec<BackupChange> {
        let counted = (self.changes).extract_if(.., |(_, count)| count.result().is_some());
        let with_count = |(change, count): (BackupChange, ConnectionCount)| BackupChange {
            closed: count.result().unwrap_or_default(),
            ..change
        };
        counted.map(with_count).collect()
    }
}

fn cause_of_leaving(former: Option<&Backend>) -> &'static str {
    match former {
        None => "removed",
        Some(one) if one.admin_state() != AdminState::Ready => one.admin_state().as_str(),
        Some(one) if one.verdict() == Verdict::Down => "down",
        Some(one) if one.weight() == 0 || one.is_drained_by_agent() => "drain",
        Some(_) => "returned",
    }
}
