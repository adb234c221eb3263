//! The questions about clients, and this node's answers. Each answer waits for the proxy's workers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::setup::Node;
use chinthe_config::IpNet;
use chinthe_core::{EndpointId, OverrideTarget, ServiceId};
use chinthe_privileged::clock;
use chinthe_proxy::{OpenConnection, Proxy};
use chinthe_report::status::{
    Client, ClientFilter, ClientList, Connection, ConnectionList, LastRefusal,
};
use chinthe_wire::service_id;

/// How long an answer waits for a worker. That is shorter than the asking node waits.
const WORKER_TIMEOUT: Duration = Duration::from_millis(1500);
/// A node answers with more addresses than a list shows, because a client can be spread over several.
const ANSWERED_CLIENTS: usize = 100;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Question {
    Connections(ClientFilter),
    Clients(ClientFilter),
    /// How many connections has this block ended?
    Ended {
        network: IpNet,
        service: Option<String>,
    },
    /// Is it certain that the kernel forwards no connection to this drained backend or address?
    Unforwarded(OverrideTarget),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Connections(ConnectionList),
    Clients(ClientList),
    Ended(u64),
    Unforwarded(bool),
}

/// `None` if a worker doesn't answer.
pub(super) fn answer(question: &Question, proxy: &Proxy, node: &Node) -> Option<Answer> {
    Some(match question {
        Question::Connections(filter) => Answer::Connections(connections(filter, proxy, node)?),
        Question::Clients(filter) => Answer::Clients(clients(filter, proxy, node)?),
        Question::Ended { network, service } => {
            let service = service.as_deref().map(service_id);
            Answer::Ended(proxy.count_ended(*network, service, WORKER_TIMEOUT)?)
        }
        Question::Unforwarded(target) => Answer::Unforwarded(is_unforwarded(target, proxy, node)),
    })
}

fn is_unforwarded(target: &OverrideTarget, proxy: &Proxy, node: &Node) -> bool {
    let named = node.config.forwarded_services().flat_map(|service| {
        (service.backends.iter()).filter(|one| target.names_backend(&service.name, &one.name))
    });
    let named: BTreeSet<_> = named.map(|backend| backend.id).collect();
    let is_named = |one: &EndpointId| named.contains(&one.backend) && target.covers(one.address);
    (proxy.forwarded_endpoints()).is_some_and(|in_use| !in_use.iter().any(is_named))
}

/// Whether the filter selects a client of a service.
fn selector(filter: &ClientFilter) -> impl Fn(ServiceId, IpAddr) -> bool {
    let selected = filter.service.as_deref().map(service_id);
    move |service, client| selected.is_none_or(|id| id == service) && filter.has_client(client)
}

/// Passes the selected connections to `read`. `None` if a worker doesn't answer.
fn read_connections<T>(
    filter: &ClientFilter,
    proxy: &Proxy,
    read: impl FnOnce(&mut dyn Iterator<Item = OpenConnection>) -> T,
) -> Option<T> {
    let (listed, is_selected) = (proxy.list_connections(), selector(filter));
    let mut end = None;
    let all = std::iter::from_fn(|| {
        listed
            .recv_timeout(WORKER_TIMEOUT)
            .map_err(|why| end = Some(why))
            .ok()
    });
    let result = read(
        &mut all
            .fuse()
            .filter(|one| is_selected(one.service, one.client.ip())),
    );
    (end == Some(RecvTimeoutError::Disconnected)).then_some(result)
}

fn connections(filter: &ClientFilter, proxy: &Proxy, node: &Node) -> Option<ConnectionList> {
    let services: BTreeMap<_, _> = (node.config.services.iter())
        .map(|one| (one.id, one))
        .collect();
    let mut backends = BTreeMap::new();
    let describe = |open: OpenConnection| {
        let service = services.get(&open.service);
        let backend = open.backend.and_then(|(id, _)| {
            let find = || service?.backends.iter().find(|backend| backend.id == id);
            *backends.entry(id).or_insert_with(find)
        });
        Connection {
            node: node.identity.name.clone(),
            service: service.map(|service| service.name.clone()),
            protocol: open.transport.as_str().to_owned(),
            client: open.client,
            server_name: open.server_name.as_deref().map(str::to_owned),
            backend: backend.map(|backend| backend.name.clone()),
            backend_address: open.backend.map(|(_, address)| address),
            seen_as: open.seen_as,
            age_ms: open.age.as_millis() as u64,
            idle_ms: open.idle.as_millis() as u64,
            bytes_in: open.bytes.received,
            bytes_out: open.bytes.sent,
        }
    };
    let mut list = ConnectionList::default();
    read_connections(filter, proxy, |open| {
        let has_backend =
            |one: &Connection| filter.backend.is_none() || one.backend == filter.backend;
        list.extend(open.map(describe).filter(has_backend));
    })?;
    let counters = proxy.service_counters();
    let forwarded = (node.config.forwarded_services())
        .filter(|service| filter.has_service(&service.name))
        .filter_map(|service| counters.get(&service.id));
    list.not_relayed = forwarded.map(|counted| counted.active).sum();
    Some(list)
}

fn clients(filter: &ClientFilter, proxy: &Proxy, node: &Node) -> Option<ClientList> {
    #[derive(Default)]
    struct Counts {
        open: u64,
        new: u64,
        refusal: Option<chinthe_proxy::Refusal>,
        server_names: BTreeSet<String>,
    }
    impl Counts {
        fn with_name(&mut self, name: Option<&str>) -> &mut Self {
            if self.server_names.len() < Client::MAX_NAMES {
                self.server_names.extend(name.map(str::to_owned));
            }
            self
        }
    }
    let mut counts: BTreeMap<(ServiceId, IpAddr), Counts> = BTreeMap::new();
    for (service, refusals) in proxy.refusals() {
        for refusal in refusals {
            let row = counts.entry((service, refusal.address)).or_default();
            row.with_name(refusal.server_name.as_deref());
            row.refusal = Some(refusal);
        }
    }
    read_connections(filter, proxy, |open| {
        for one in open {
            let row = counts.entry((one.service, one.client.ip())).or_default();
            row.with_name(one.server_name.as_deref()).open += 1;
        }
    })?;
    for worker in proxy.count_arrivals() {
        for new in worker.recv_timeout(WORKER_TIMEOUT).ok()? {
            let row = counts.entry((new.service, new.address)).or_default();
            row.with_name(new.server_name.as_deref()).new += u64::from(new.count);
        }
    }
    let names: BTreeMap<_, _> = (node.config.services.iter())
        .map(|one| (one.id, &one.name))
        .collect();
    let (is_selected, now) = (selector(filter), clock::now());
    let selected = counts
        .into_iter()
        .filter(|((service, address), _)| is_selected(*service, *address));
    let rows = selected.filter_map(|((service, address), counts)| {
        Some(Client {
            service: (*names.get(&service)?).clone(),
            address,
            server_names: counts.server_names,
            open: counts.open,
            new: counts.new,
            refused: counts.refusal.as_ref().map_or(0, |refusal| refusal.count),
            last_refusal: counts.refusal.map(|refusal| LastRefusal {
                reason: refusal.reason.as_str().to_owned(),
                age_ms: now.since(refusal.at).as_millis() as u64,
                // The asking node sets it, by its own clock.
                at: Timestamp::UNIX_EPOCH,
            }),
            nodes: [node.identity.name.clone()].into(),
        })
    });
    Some(ClientList::of_first(rows, ANSWERED_CLIENTS))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};

    use super::*;
    use crate::setup::example;
    use chinthe_proxy::{Plan, Pool, PoolTarget, Pools, listen};

    #[test]
    fn the_new_connections_of_a_client_are_the_sum_of_all_workers() {
        let (config, identity, _) = example::started(
            "[cluster]\nname = 'a'\nseeds = []\n[[service]]\nname = 'web'\nlisten = ['127.0.0.1:80']\n\
             backend = [{ name = 'b', address = '127.0.0.1:81' }]",
        );
        let service = &config.services[0];
        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        // Each worker has a port of its own, so that the test can choose the worker.
        let listeners = [(); 2]
            .map(|()| listen(any_port, 16, None, |socket, at| socket.bind(&at.into())).unwrap());
        let addresses = (listeners.each_ref())
            .map(|listener| listener.local_addr().unwrap().as_socket().unwrap());
        let listeners = listeners.map(|listener| vec![(service.id, listener)]);
        let (plan, settings) = (Plan::new(&config), config.proxy.clone());
        let proxy = Proxy::start(plan, listeners.into(), 1, settings, |_| {}, |_| {}).unwrap();
        let backend = TcpListener::bind(any_port).unwrap();
        let target = PoolTarget::new(service.backends[0].id, backend.local_addr().unwrap(), 1);
        let pool = Pool {
            targets: vec![target],
            ..Pool::default()
        };
        proxy.set_pools(Pools::from([(service.id, pool.into())]));

        let _connections = [0, 0, 1].map(|worker| {
            let client = TcpStream::connect(addresses[worker]).unwrap();
            (client, backend.accept().unwrap())
        });
        let node = Node {
            config: config.into(),
            identity,
            digest: String::new(),
        };
        let list = clients(&ClientFilter::default(), &proxy, &node).unwrap();
        let counts: Vec<_> = list.clients.iter().map(|one| (one.open, one.new)).collect();
        assert_eq!(counts, [(3, 3)]);
        proxy.stop(Duration::ZERO);
    }
}
