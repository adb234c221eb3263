//! The one question about clients: what would a new file do to those who are here?
//!
//! Each node describes the clients of its sample by its running file ([`Clients::describe`]). The node
//! with the new file passes them through that one ([`Clients::judge`]), and compares the two results.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::forecast::Forecast;
use super::ports::listen_addresses_overlap;
use super::routing::{Destination, Routing};
use super::sample::{ClientSample, IN_USE_FOR};
use chinthe_config::{
    Config, Failure, Forward, IpNet, SampledClient, Service, Transport, is_admitted, list,
};
use chinthe_model::{Block, ServiceId};

/// The most kinds of harm in one message, apart from closed ports.
const MAX_SHOWN: usize = 4;

/// The clients that one node serves or blocks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clients {
    list: Vec<Client>,
    /// The names of the running services.
    services: BTreeMap<ServiceId, String>,
    /// The addresses of the running VIPs.
    vips: BTreeSet<IpAddr>,
    last_losses: LastLosses,
}

/// What the last reload has taken from the services. After a typing error, its clients can be served in
/// a wrong way, and the correction is no harm to them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastLosses {
    /// Another service can have the clients at these addresses.
    listeners: BTreeSet<(ServiceId, SocketAddr)>,
    /// The senders of PROXY headers in these networks now look like direct clients.
    proxies: BTreeSet<(ServiceId, IpNet)>,
}

impl LastLosses {
    /// For a reload from the file `before` to the one `after`, on a node with this `sample`.
    pub fn between(before: &Config, after: &Config, sample: &ClientSample) -> Self {
        let [old_proxies, new_proxies]: [BTreeSet<_>; 2] = [before, after].map(|config| {
            let services = config.services.iter();
            (services.flat_map(|one| one.accept_proxy.iter().map(|net| (one.id, *net)))).collect()
        });
        let [before, after]: [BTreeSet<_>; 2] = [before, after].map(|config| {
            let services = config.services.iter();
            (services.flat_map(|one| one.listen.iter().map(|at| (one.id, *at)))).collect()
        });
        let mut lost = &before - &after;
        // A wildcard also loses the clients at an address that gets a listener of its own.
        let used: BTreeSet<_> = sample.clients().map(|(one, _)| one.frontend).collect();
        for (_, added) in after
            .difference(&before)
            .filter(|(_, at)| used.contains(at))
        {
            let covering = before
                .iter()
                .filter(|(_, at)| listen_addresses_overlap(*at, *added));
            if covering.clone().all(|(_, at)| at != added) {
                lost.extend(covering.map(|(service, _)| (*service, *added)));
            }
        }
        Self {
            listeners: lost,
            proxies: &old_proxies - &new_proxies,
        }
    }

    fn has_listener(&self, service: ServiceId, frontend: SocketAddr) -> bool {
        let mut lost = self.listeners.iter();
        lost.any(|(old, at)| *old == service && listen_addresses_overlap(*at, frontend))
    }

    fn has_proxy(&self, service: ServiceId, sender: IpAddr) -> bool {
        let mut lost = self.proxies.iter();
        lost.any(|(old, network)| *old == service && network.contains(&sender))
    }
}

/// What the kernel of a node lists of the clients of all programs. The sample has only those of the
/// node's own services.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelConnections {
    /// The local addresses and ports of the open TCP connections.
    pub open: BTreeSet<SocketAddr>,
    /// The local addresses at which connections have ended within [`IN_USE_FOR`].
    pub closed: BTreeSet<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Client {
    seen: SampledClient,
    way: Way,
    blocks: Blocks,
    /// Whether a block refuses it now. Otherwise it is served.
    is_blocked: bool,
}

/// Where the running file leads a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Way {
    service: ServiceId,
    /// See [`Routing::outranked_keys`].
    outranked: Vec<(String, ServiceId)>,
}

/// The services in which blocks apply to one address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Blocks {
    /// Also for the services that a new file adds.
    apply_by_default: bool,
    /// The services for which the opposite holds.
    exceptions: BTreeSet<ServiceId>,
}

/// The option by which a service refuses a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    AcceptProxy,
    Allow,
    Deny,
}

/// What a new file does to a client against the operator's evident intent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Harm {
    Closed,
    NoService,
    OtherService(ServiceId),
    Refused(ServiceId, Obstacle),
    Unblocked(ServiceId),
}

impl Blocks {
    fn of(address: IpAddr, all: &[Block]) -> Self {
        let own = all.iter().filter(|block| block.network.contains(&address));
        let own: Vec<_> = own.collect();
        let apply_by_default = own.iter().any(|block| block.service.is_none());
        let named = (own.iter()).flat_map(|block| block.service.iter().chain(&block.exceptions));
        let differs =
            |id: &ServiceId| own.iter().any(|one| one.applies_to(*id)) != apply_by_default;
        Self {
            apply_by_default,
            exceptions: named.copied().filter(differs).collect(),
        }
    }

    fn apply_to(&self, service: &Service) -> bool {
        service.forward == Forward::Proxy
            && self.apply_by_default != self.exceptions.contains(&service.id)
    }
}

fn find_obstacle(service: &Service, client: &SampledClient) -> Option<Obstacle> {
    if service.is_proxy(client.proxy.unwrap_or(client.address)) != client.proxy.is_some() {
        Some(Obstacle::AcceptProxy)
    } else if !service.allows(client.address) {
        Some(Obstacle::Allow)
    } else {
        (!is_admitted(client.address, &[], &service.deny)).then_some(Obstacle::Deny)
    }
}

fn name_of(client: &SampledClient) -> Option<&str> {
    client.server_name.as_ref().map(|name| &*name.text)
}

impl Way {
    /// The service that a client of this way has at its `destination` in the `new` file, or `None` for a
    /// local program. `is_running` is true for the services of the running file.
    fn follow<'a>(
        &self,
        destination: Destination<'a>,
        new: &Routing<'_>,
        is_running: impl Fn(ServiceId) -> bool,
    ) -> Result<Option<&'a Service>, Harm> {
        let (service, key) = match destination {
            Destination::Closed => return Err(Harm::Closed),
            Destination::NoService => return Err(Harm::NoService),
            Destination::Program => return Ok(None),
            Destination::Service(service, key) => (service, key),
        };
        let is_successor_of = |old: ServiceId| {
            old == service.id || !new.services.contains_key(&old) && !is_running(service.id)
        };
        // A key that was there before gets the client only because a better one is gone.
        let mut outranked = self.outranked.iter();
        let is_fallback = outranked.any(|(old_key, old)| old_key == key && is_successor_of(*old));
        let is_meant = is_successor_of(self.service) || !key.is_empty();
        if service.id == self.service || is_meant && !is_fallback {
            Ok(Some(service))
        } else {
            Err(Harm::OtherService(service.id))
        }
    }
}

impl Clients {
    /// The clients of a `sample` that the `running` file and the `blocks` serve or block now.
    pub fn describe(
        sample: Vec<SampledClient>,
        running: &Config,
        blocks: &[Block],
        last_losses: LastLosses,
    ) -> Self {
        let routing = Routing::of(running);
        // A datagram for a shared port has the port of its listener.
        let shared = (running.services.iter()).flat_map(|service| &service.shared_ports);
        let shared: BTreeMap<_, _> = shared
            .map(|port| {
                let seen_at = SocketAddr::new(port.address.ip(), port.listener().port());
                ((port.transport, seen_at), port.address)
            })
            .collect();
        let list = sample.into_iter().filter_map(|mut seen| {
            if let Some(address) = shared.get(&(seen.transport, seen.frontend)) {
                seen.frontend = *address;
            }
            let name = name_of(&seen);
            let destination = routing.destination(seen.transport, seen.frontend, name);
            let Destination::Service(service, _) = destination else {
                return None;
            };
            if find_obstacle(service, &seen).is_some() {
                return None;
            }
            let blocks = Blocks::of(seen.address, blocks);
            let is_blocked = blocks.apply_to(service);
            let way = Way {
                service: service.id,
                outranked: routing.outranked_keys(seen.frontend, name, service.id),
            };
            Some(Client {
                seen,
                way,
                blocks,
                is_blocked,
            })
        });
        let services = running.services.iter();
        Self {
            list: list.collect(),
            services: services.map(|one| (one.id, one.name.clone())).collect(),
            vips: routing.vips,
            last_losses,
        }
    }

    /// The pairs of a running service and another one in `config` that would get some of its clients.
    pub(super) fn moves(&self, config: &Config) -> BTreeSet<(ServiceId, ServiceId)> {
        let new = Routing::of(config);
        let served = self.list.iter().filter(|client| !client.is_blocked);
        let moves = served.filter_map(|Client { seen, way, .. }| {
            match new.destination(seen.transport, seen.frontend, name_of(seen)) {
                Destination::Service(to, _) if to.id != way.service => Some((way.service, to.id)),
                _ => None,
            }
        });
        moves.collect()
    }

    /// Adds to `forecast` what `config` would do to these clients of the node called `node`, and to those
    /// of its other programs.
    pub(crate) fn judge(
        &self,
        programs: &KernelConnections,
        config: &Config,
        node: &str,
        forecast: &mut Forecast,
    ) {
        let new = Routing::of(config);
        let removed = &self.vips - &new.vips;
        let open = programs.open.iter().filter(|at| removed.contains(&at.ip()));
        let mut closed: BTreeSet<_> = open.map(|at| (Transport::Tcp, *at)).collect();
        let mut examples = BTreeMap::new();
        let mut names = BTreeMap::<_, BTreeSet<_>>::new();
        for client in &self.list {
            let SampledClient {
                transport,
                frontend,
                ..
            } = client.seen;
            let destination = if removed.contains(&frontend.ip()) {
                Destination::Closed
            } else if !config.cluster.is_witness(node) {
                new.destination(transport, frontend, name_of(&client.seen))
            } else if new.vips.contains(&frontend.ip()) {
                // A node that becomes a witness closes its ports, but the other nodes serve the VIPs.
                continue;
            } else {
                Destination::Closed
            };
            match self.find_fate(client, destination, &new) {
                Ok(Some(service)) if !service.deny.is_empty() => {
                    forecast.deny_leaves_clients.insert(service.id);
                }
                Ok(_) => {}
                Err(Harm::Closed) => {
                    closed.insert((transport, frontend));
                    examples.entry((Harm::Closed, None)).or_insert(client);
                }
                Err(harm) => {
                    let from = Some(client.way.service);
                    examples.entry((harm, from)).or_insert(client);
                    (names.entry((harm, from)).or_default()).extend(name_of(&client.seen));
                }
            }
        }
        let example = examples.remove(&(Harm::Closed, None));
        if let Some(failure) = describe_closed(&closed, &(&programs.closed & &removed), example) {
            forecast.add_cutoff(failure);
        }
        let mut shown = 0;
        for ((harm, from), client) in examples {
            let mut failure = self.describe_harm(harm, client, &new);
            // One name may be removed on purpose, and another one mistyped.
            if let Some(names) = names.remove(&(harm, from)).filter(|all| all.len() > 1)
                && let Some(hint) = &mut failure.hint
            {
                let names = names.iter().map(|name| format!("`{name}`"));
                *hint = format!("{}; {hint}", list("this concerns ", names, ", "));
            }
            if let Harm::Refused(service, Obstacle::Deny) = harm {
                forecast.denials.insert(service, failure);
            } else if shown < MAX_SHOWN {
                shown += 1;
                forecast.add_cutoff(failure);
            }
        }
    }

    /// The service that serves the client with the `new` file, if it is one.
    fn find_fate<'a>(
        &self,
        client: &Client,
        destination: Destination<'a>,
        new: &Routing<'a>,
    ) -> Result<Option<&'a Service>, Harm> {
        let obstacle = |service: &Service| find_obstacle(service, &client.seen);
        if client.is_blocked {
            return match destination {
                Destination::Service(service, _)
                    if obstacle(service).is_none() && !client.blocks.apply_to(service) =>
                {
                    Err(Harm::Unblocked(service.id))
                }
                _ => Ok(None),
            };
        }
        let is_running = |id| self.services.contains_key(&id);
        let (seen, losses) = (&client.seen, &self.last_losses);
        let service = match client.way.follow(destination, new, is_running) {
            Err(Harm::OtherService(id)) if losses.has_listener(id, seen.frontend) => {
                new.services.get(&id).copied()
            }
            other => other?,
        };
        match service.and_then(|service| Some((service.id, obstacle(service)?))) {
            Some((service, Obstacle::AcceptProxy))
                if seen.proxy.is_none() && losses.has_proxy(service, seen.address) =>
            {
                Ok(None)
            }
            Some((service, obstacle)) => Err(Harm::Refused(service, obstacle)),
            None => Ok(service),
        }
    }

    fn describe_harm(&self, harm: Harm, client: &Client, new: &Routing<'_>) -> Failure {
        const NAMES: &str = "check `server_names`, `listen` and `enabled` for a typing error, and whether the file lacks a later change";
        let old = self.services.get(&client.way.service);
        let old = old.map_or("", String::as_str);
        let name = |id| new.services.get(&id).map_or("", |one| one.name.as_str());
        let (message, advice) = match harm {
            Harm::Closed | Harm::NoService => (
                format!("the file has no service for clients of `{old}`"),
                NAMES,
            ),
            Harm::OtherService(id) => (
                format!("the file sends clients of `{old}` to `{}`", name(id)),
                NAMES,
            ),
            Harm::Refused(id, Obstacle::AcceptProxy) => (
                format!(
                    "`accept_proxy` of `{}` doesn't suit clients that are served now",
                    name(id)
                ),
                "`accept_proxy` needs each sender of PROXY headers, and no other client",
            ),
            Harm::Refused(id, Obstacle::Allow) => (
                format!(
                    "`allow` of `{}` refuses clients that are served now",
                    name(id)
                ),
                "check the networks of `allow` for a typing error",
            ),
            Harm::Refused(id, Obstacle::Deny) => (
                format!(
                    "`deny` of `{}` leaves none of the clients that are served now",
                    name(id)
                ),
                "check the networks of `deny`, which takes precedence over `allow`",
            ),
            Harm::Unblocked(id) => (
                format!("`{}` admits clients that are blocked now", name(id)),
                "a block belongs to the name of a service, and doesn't apply with `forward = \"kernel\"`",
            ),
        };
        Failure::new(message, hint(Some(client), advice))
    }
}

/// Only the operator who has given the command gets the hint. The message also goes into the status and
/// the events of all nodes, so it has no client's address.
fn hint(example: Option<&Client>, advice: &str) -> String {
    let Some(Client { seen, .. }) = example else {
        return advice.to_owned();
    };
    let mut text = format!("one such client is {}", seen.address);
    // A `String` takes all.
    if let Some(proxy) = seen.proxy {
        let _ = write!(text, " behind {proxy}");
    }
    let _ = write!(text, ", at {}/{}", seen.frontend, seen.transport.as_str());
    if let Some(name) = name_of(seen) {
        let _ = write!(text, " with the server name `{name}`");
    }
    format!("{text}; {advice}")
}

/// The error for closed `ports`, and for `addresses` at which the ports of the clients are unknown.
fn describe_closed(
    ports: &BTreeSet<(Transport, SocketAddr)>,
    addresses: &BTreeSet<IpAddr>,
    example: Option<&Client>,
) -> Option<Failure> {
    let further = (addresses.iter()).filter(|ip| ports.iter().all(|(_, at)| at.ip() != **ip));
    let lost: Vec<_> = (ports.iter())
        .map(|(transport, at)| format!("{at}/{}", transport.as_str()))
        .chain(further.map(ToString::to_string))
        .collect();
    let advice = "check the VIPs' addresses and `listen` for a typing error, and whether the file lacks a later change";
    (!lost.is_empty()).then(|| {
        let (lost, minutes) = (list("", lost, ", "), IN_USE_FOR.as_secs() / 60);
        Failure::new(
            format!(
                "the file removes {lost}, which clients have used in the last {minutes} minutes"
            ),
            hint(example, advice),
        )
    })
}

/// How a new file differs from the running one for clients, whether or not there are any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RoutingChange {
    /// Whether any client could have another fate. Only then do the other nodes' clients matter.
    pub is_any: bool,
    /// Whether a VIP's address is gone. That also concerns the clients of other programs.
    pub removes_address: bool,
    /// Whether an address, a port or a server name is gone.
    pub removes_anything: bool,
}

impl RoutingChange {
    /// Compares the `running` file with a new `config`.
    pub fn between(running: &Config, config: &Config) -> Self {
        let (old, new) = (Routing::of(running), Routing::of(config));
        let is_same = |(a, b): (&&Service, &&Service)| {
            (a.id, a.transport, a.forward) == (b.id, b.transport, b.forward)
                && (&a.listen, &a.listeners) == (&b.listen, &b.listeners)
                && (&a.allow, &a.deny, &a.accept_proxy) == (&b.allow, &b.deny, &b.accept_proxy)
        };
        if old.vips == new.vips
            && running.name_routes == config.name_routes
            && old.services.len() == new.services.len()
            && old
                .services
                .values()
                .zip(new.services.values())
                .all(is_same)
        {
            return Self::default();
        }
        // An entry of `listen` or `server_names` stands for its clients.
        let is_lost = |transport, at, name: Option<&str>| {
            let Destination::Service(service, _) = old.destination(transport, at, name) else {
                return false;
            };
            let way = Way {
                service: service.id,
                outranked: old.outranked_keys(at, name, service.id),
            };
            let is_running = |id| old.services.contains_key(&id);
            (way.follow(new.destination(transport, at, name), &new, is_running)).is_err()
        };
        let loses_entry = |service: &Service| {
            let shared = service.shared_ports.iter().map(|port| port.address);
            (service.listen.iter().copied().chain(shared)).any(|at| {
                let names = service.server_names.iter().map(|name| Some(name.as_str()));
                (names.chain([None])).any(|name| is_lost(service.transport, at, name))
            })
        };
        let removes_address = !old.vips.is_subset(&new.vips);
        Self {
            is_any: true,
            removes_address,
            removes_anything: removes_address || running.services.iter().any(loses_entry),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trial::judge_forecasts;
    use chinthe_config::RequestedName;
    use chinthe_model::{MemberId, OverrideStamp};
    use chinthe_wire::service_id;

    /// The first two services share a port by names, and the third one has it at all addresses.
    const FILE: &str = "[cluster]\nname = 'a'\nseeds = []\n\
        [[vip]]\nname = 'v'\naddress = '192.0.2.69'\ninterface = 'eth1'\n#vip\n\
        [[service]]\nname = 'apps'\nlisten = ['192.0.2.69:443']\nserver_names = ['*.a.org']\n#apps\n\
        [[service]]\nname = 'shop'\nlisten = [ '192.0.2.69:443' ]\nserver_names = ['shop.a.org', 'b.org']\n#shop\n\
        [[service]]\nname = 'inner'\nlisten = ['0.0.0.0:443']\n\
        [[service]]\nname = 'db'\nlisten = ['0.0.0.0:5432']\n\
        backend = [{ name = 'one', address = '192.0.2.11:5432' }]\n#db\n\
        [[service]]\nname = 'mail'\nlisten = ['0.0.0.0:25']\naccept_proxy = ['10.9.0.1']\n#mail\n\
        [[service]]\nname = 'dns'\nprotocol = 'udp'\nlisten = ['0.0.0.0:53']\n\
        [[service]]\nname = 'dns_tcp'\nlisten = [ '0.0.0.0:53' ]\n#end\n";
    const BLOCKED: &str = "10.6.6.6";

    fn parse(text: &str) -> Config {
        chinthe_config::parse(text, "test").unwrap().0
    }

    fn client(address: &str, port: u16, name: Option<&str>) -> SampledClient {
        SampledClient {
            transport: if port == 53 {
                Transport::Udp
            } else {
                Transport::Tcp
            },
            frontend: ([192, 0, 2, 69], port).into(),
            server_name: name.map(|name| RequestedName::new(name, "")),
            address: address.parse().unwrap(),
            proxy: (port == 25).then(|| [10, 9, 0, 1].into()),
            was_blocked: false,
        }
    }

    fn sample() -> Vec<SampledClient> {
        vec![
            client("10.0.0.1", 443, Some("shop.a.org")),
            client("10.0.0.2", 443, Some("b.org")),
            client("10.0.0.3", 443, Some("x.y.a.org")),
            client("10.0.0.4", 5432, None),
            client("10.1.0.5", 5432, None),
            client(BLOCKED, 5432, None),
            client("10.0.0.6", 25, None),
            client("10.0.0.7", 53, None),
        ]
    }

    fn forecast(sample: Vec<SampledClient>, running: &str, new: &str) -> Forecast {
        let block = Block {
            network: BLOCKED.parse::<IpAddr>().unwrap().into(),
            service: Some(service_id("db")),
            exceptions: Vec::new(),
            stamp: OverrideStamp {
                milliseconds: 1,
                writer: MemberId(1),
            },
        };
        let lost = LastLosses::between(&parse(FILE), &parse(running), &ClientSample::default());
        let clients = Clients::describe(sample, &parse(running), &[block], lost);
        let mut forecast = Forecast::default();
        clients.judge(
            &KernelConnections::default(),
            &parse(new),
            "ha1",
            &mut forecast,
        );
        forecast
    }

    fn refusal(running: &str, new: &str) -> Option<String> {
        let forecast = forecast(sample(), running, new);
        let verdict = judge_forecasts(&[("ha1", &forecast)], false);
        verdict.err().map(|error| error.to_string())
    }

    fn changed(from: &str, to: &str) -> String {
        assert!(FILE.contains(from), "{from}");
        FILE.replace(from, to)
    }

    #[test]
    fn a_file_that_harms_a_client_is_refused_with_that_client_and_its_correction_passes() {
        #[rustfmt::skip]
        let cases = [
            ("'shop.a.org'", "'shpo.a.org'", "clients of `shop` to `apps`", "10.0.0.1"),
            ("'b.org'", "'b.ogr'", "no service for clients of `shop`", "`b.org`"),
            ("'*.a.org'", "'*.a.ogr'", "no service for clients of `apps`", "10.0.0.3"),
            ("#shop", "enabled = false", "no service for clients of `shop`", "10.0.0."),
            ("192.0.2.69:443", "192.0.2.96:443", "clients of `shop` to `inner`", "10.0.0."),
            ("0.0.0.0:5432", "0.0.0.0:543", "removes 192.0.2.69:5432/tcp,", "10.0.0.4"),
            ("['0.0.0.0:53']", "['0.0.0.0:35']", "removes 192.0.2.69:53/udp,", "10.0.0.7"),
            ("'192.0.2.69'", "'192.0.2.96'", "removes 192.0.2.69:25/tcp", "10.0.0."),
            ("#db", "allow = ['10.0.0.0/16', '10.2.0.0/16']", "`allow` of `db`", "10.1.0.5"),
            ("#db", "deny = ['0.0.0.0/0']", "`deny` of `db` leaves none", "10.0.0.4"),
            ("#db", "accept_proxy = ['10.1.0.0/16']", "`accept_proxy` of `db`", "10.1.0.5"),
            ("'10.9.0.1'", "'10.9.0.2'", "`accept_proxy` of `mail`", "10.0.0.6 behind 10.9.0.1"),
            ("#mail", "allow = ['10.9.0.1']", "`allow` of `mail`", "10.0.0.6"),
            ("'db'", "'database'", "`database` admits clients that are blocked", BLOCKED),
        ];
        for (from, to, message, client) in cases {
            let wrong = changed(from, to);
            let error = refusal(FILE, &wrong).expect(to);
            let (first_line, hints) = error.split_once('\n').unwrap();
            assert!(
                first_line.contains(message) && hints.contains(client),
                "{error}"
            );
            assert!(!first_line.contains(" 10."), "{error}");
            assert_eq!(refusal(&wrong, FILE), None, "{to}");
        }
        let error = refusal(FILE, &changed("#db", "forward = 'kernel'")).unwrap();
        assert!(
            error.contains("`db` admits clients that are blocked"),
            "{error}"
        );
    }

    #[test]
    fn what_a_file_says_on_purpose_passes() {
        let added = |name| {
            format!(
                "[[service]]\nname = 'new'\nlisten = ['192.0.2.69:443']\nserver_names = ['{name}']"
            )
        };
        let moved = changed("'shop.a.org', ", "").replace("'*.a.org'", "'*.a.org', 'shop.a.org'");
        let to_program = changed("#vip", "local_ports = [5432]").replace("0:5432", "0:5433");
        for file in [
            FILE.to_owned(),
            changed("#end", &added("x.y.a.org")),
            changed("#end", &added("*.y.a.org")),
            moved,
            changed("'shop'", "'store'"),
            changed("'mail'", "'smtp'"),
            changed("#db", "deny = ['10.1.0.0/16']"),
            changed("#db", "allow = ['10.0.0.0/15']"),
            changed("0.0.0.0:5432", "192.0.2.69:5432"),
            changed("[ '0.0.0.0:53' ]", "['0.0.0.0:54']"),
            to_program,
        ] {
            assert_eq!(refusal(FILE, &file), None, "{file}");
        }
    }

    #[test]
    fn a_service_takes_the_clients_at_an_address_without_force_only_if_it_has_just_lost_it() {
        let with = |listen| {
            changed(
                "#end",
                &format!("[[service]]\nname = 'new'\nlisten = ['{listen}']"),
            )
        };
        let (right, wrong) = (with("192.0.2.69:5432"), with("192.0.2.96:5432"));
        assert!(
            refusal(&wrong, &right)
                .unwrap()
                .contains("of `db` to `new`")
        );
        let return_passes = |previous: &str, running: &str, had_clients: bool| {
            let mut then = ClientSample::default();
            for client in sample().into_iter().filter(|_| had_clients) {
                then.record(client, chinthe_model::Time::ZERO);
            }
            let (previous, running) = (parse(previous), parse(running));
            let lost = LastLosses::between(&previous, &running, &then);
            let mut forecast = Forecast::default();
            let clients = Clients::describe(sample(), &running, &[], lost);
            clients.judge(
                &KernelConnections::default(),
                &previous,
                "ha1",
                &mut forecast,
            );
            forecast.cutoff.is_none()
        };
        assert!(return_passes(&right, &wrong, true) && return_passes(&wrong, &right, true));
        // The clients have come after the new service, and have never had another one.
        assert!(!return_passes(FILE, &right, false));
    }

    #[test]
    fn a_proxy_that_a_typing_error_has_made_a_direct_client_does_not_prevent_the_correction() {
        let mut proxy = client("10.9.0.1", 25, None);
        proxy.proxy = None;
        let wrong = changed("'10.9.0.1'", "'10.9.0.2'");
        assert_eq!(forecast(vec![proxy], &wrong, FILE).cutoff, None);
    }

    #[test]
    fn a_new_name_of_the_service_with_the_wildcard_hides_no_typing_error() {
        let file = changed("'shop.a.org'", "'shpo.a.org'").replace("'apps'", "'sites'");
        assert!(
            refusal(FILE, &file)
                .unwrap()
                .contains("of `shop` to `sites`")
        );
    }

    #[test]
    fn a_new_name_of_the_default_service_hides_no_removed_one() {
        let default = "[[service]]\nname = 'www'\nlisten = ['192.0.2.69:443']";
        let running = changed("#end", default);
        let renamed = running.replace("'www'", "'site'");
        assert_eq!(refusal(&running, &renamed), None);
        let apps =
            "[[service]]\nname = 'apps'\nlisten = ['192.0.2.69:443']\nserver_names = ['*.a.org']";
        let error = refusal(&running, &renamed.replace(apps, "")).unwrap();
        assert!(error.contains("of `apps` to `site`"), "{error}");
    }

    #[test]
    fn a_refusal_has_each_server_name_that_is_lost() {
        let file = changed("'shop.a.org', 'b.org'", "'b.ogr'").replace("*.a.org", "*.y.a.org");
        let error = refusal(FILE, &file).unwrap();
        assert!(error.contains("`b.org`, `shop.a.org`"), "{error}");
    }

    #[test]
    fn a_deny_passes_if_it_leaves_a_client_on_another_node() {
        let file = changed("#db", "deny = ['10.1.0.5']");
        let [denied, other] = ["10.1.0.5", "10.0.0.4"]
            .map(|address| forecast(vec![client(address, 5432, None)], FILE, &file));
        assert!(judge_forecasts(&[("ha1", &denied)], false).is_err());
        let verdict = judge_forecasts(&[("ha1", &denied), ("ha2", &other)], false);
        assert_eq!(verdict, Ok(Vec::new()));
    }

    #[test]
    fn a_removal_is_noticed_without_clients_and_also_below_a_wildcard() {
        let change = |from, to| {
            let change = RoutingChange::between(&parse(FILE), &parse(&changed(from, to)));
            (change.is_any, change.removes_anything)
        };
        assert_eq!(change("#db", "max_connections = 7"), (false, false));
        assert_eq!(change("#db", "deny = ['10.0.0.1']"), (true, false));
        assert_eq!(change("'shop'", "'store'"), (true, false));
        assert_eq!(change("'shop.a.org'", "'shpo.a.org'"), (true, true));
        assert_eq!(change("'*.a.org'", "'*.a.ogr'"), (true, true));
        assert_eq!(change("0.0.0.0:5432", "192.0.2.69:5432"), (true, true));
        assert_eq!(change("'192.0.2.69'", "'192.0.2.96'"), (true, true));
    }

    #[test]
    fn a_loss_excuses_only_its_own_service_at_its_own_address() {
        let (db, mail) = (service_id("db"), service_id("mail"));
        let [at, elsewhere] = [69, 70].map(|host| SocketAddr::from(([192, 0, 2, host], 25)));
        let losses = LastLosses {
            listeners: [(db, at)].into(),
            proxies: [(db, at.ip().into())].into(),
        };
        for (service, address, is_lost) in
            [(db, at, true), (mail, at, false), (db, elsewhere, false)]
        {
            assert_eq!(losses.has_listener(service, address), is_lost);
            assert_eq!(losses.has_proxy(service, address.ip()), is_lost);
        }
    }

    #[test]
    fn the_kernel_takes_no_client_of_an_address_that_is_no_vip() {
        let mut direct = client("10.0.0.4", 5432, None);
        direct.frontend = ([192, 0, 2, 21], 5432).into();
        let file = changed("#db", "forward = 'kernel'");
        let cutoff = forecast(vec![direct], FILE, &file).cutoff.unwrap();
        assert!(cutoff.message.contains("removes 192.0.2.21:5432"));
    }
}
