//! The proxy of a service with `balance = "single"`. It follows the core's pools late, and its clients
//! stay until it resets them.

use std::sync::Arc;
use std::time::Duration;

use chinthe_core::{
    BackendClients, EndpointId, Input, Output, Pool, Time, VipInstance, WriterInput,
};

use super::machine::{SERVICE_ID, backend_address, backend_id};
use super::{Event, World};

/// The longest time until all workers follow a pool.
const WORKER_DELAY: Duration = Duration::from_millis(40);
const MAX_SERVERS: usize = 4;

#[derive(Debug, Clone, Default)]
pub(crate) struct WriterProxy {
    pool: Arc<Pool>,
    /// The open connections to each server.
    pub(crate) open: [u64; MAX_SERVERS],
    begun: [u64; MAX_SERVERS],
    closed: u64,
}

impl WriterProxy {
    /// The server that a new client would get.
    pub(crate) fn server(&self) -> Option<usize> {
        let mut targets = self.pool.targets.iter();
        let target = targets.find(|target| !target.is_unchecked)?;
        Some(target.backend.0 as usize)
    }
}

/// What the servers and the operators have seen.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriterLog {
    /// Each time that a server got a client while another one had any.
    pub(crate) overlaps: Vec<(Time, String)>,
    pub(crate) events: Vec<Output>,
}

impl World {
    pub(crate) fn pass_pool_to_proxy(&mut self, machine: usize, request: Option<u64>) {
        let incarnation = self.daemon_mut(machine).incarnation;
        let delay = self.gossip_random.up_to(WORKER_DELAY);
        let event = Event::ProxyFollowsPool {
            machine,
            incarnation,
            request,
        };
        self.schedule_in(delay, event);
    }

    pub(crate) fn carry_out_for_writer(&mut self, index: usize, output: Output) {
        match output {
            Output::ConfirmPool { request, .. } => self.pass_pool_to_proxy(index, Some(request)),
            Output::CountWriterClients { service } => {
                let servers = 0..self.common.backends;
                let daemon = self.daemon_mut(index);
                let count = |server: usize| BackendClients {
                    backend: backend_id(server),
                    open: daemon.proxy.open[server],
                    begun: daemon.proxy.begun[server],
                };
                let backends = servers.map(count).collect();
                let counted = WriterInput::ClientsCounted { service, backends };
                daemon.inputs.push_back(Input::Writer(counted));
            }
            event => self.writer_log.events.push(event),
        }
    }

    pub(super) fn follow_pool(&mut self, index: usize, incarnation: u64, request: Option<u64>) {
        if !self.has_incarnation(index, incarnation) {
            return;
        }
        let daemon = self.daemon_mut(index);
        let proxy = &mut daemon.proxy;
        proxy.pool = daemon.core.services().pool(SERVICE_ID).unwrap_or_default();
        for (server, open) in proxy.open.iter_mut().enumerate() {
            let endpoint = EndpointId::new(backend_address(server), backend_id(server));
            if (proxy.pool).closes_connections_in(proxy.pool.endpoint_state(endpoint)) {
                proxy.closed += std::mem::take(open);
            }
        }
        if let Some(request) = request {
            let confirmed = WriterInput::PoolConfirmed {
                service: SERVICE_ID,
                request,
                connections: std::mem::take(&mut proxy.closed),
            };
            daemon.inputs.push_back(Input::Writer(confirmed));
        }
        // A client has waited for this pool.
        self.connect_client(index);
        self.run_daemon(index);
    }

    /// A client arrives at this node, if it gets any.
    pub(crate) fn connect_client(&mut self, index: usize) {
        let machine = &self.machines[index];
        let daemon = machine.daemon.as_ref();
        let serving = daemon.filter(|one| one.core.vips().iter().any(VipInstance::gets_clients));
        let server = serving.and_then(|daemon| daemon.proxy.server());
        let Some(server) = server.filter(|one| machine.reaches[*one] && self.backends[*one]) else {
            return;
        };
        let proxy = &mut self.daemon_mut(index).proxy;
        proxy.open[server] += 1;
        proxy.begun[server] += 1;
        for (other, machine) in self.machines.iter().enumerate() {
            let open = machine.daemon.iter().flat_map(|one| one.proxy.open);
            if let Some((at, _)) = (open.enumerate()).find(|(at, open)| *at != server && *open > 0)
            {
                let text = format!("n{} uses {server}, and n{} uses {at}", index + 1, other + 1);
                self.writer_log.overlaps.push((self.now, text));
            }
        }
    }
}
