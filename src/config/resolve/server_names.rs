//! Finds the services that share an address by `server_names`, and the mistakes among them.
//!
//! The kernel gives a client to the listener with the most specific address. So that a named service
//! at one address takes only its own clients, it also shares with those at `0.0.0.0` or `[::]`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use chinthe_model::wildcard;

use super::lookups::enabled_services;
use super::unique::Unique;
use crate::errors::{Findings, shown};
use crate::file::Section;
use crate::model::{Forward, NameRoutes, Service, Transport, name_key};
use crate::options as key;

/// The positions of the TCP services at each entry of `listen`.
struct ByAddress(BTreeMap<SocketAddr, Vec<usize>>);

impl ByAddress {
    fn new(services: &[Service]) -> Self {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (position, service) in services.iter().enumerate() {
            for address in service
                .listen
                .iter()
                .filter(|_| service.transport == Transport::Tcp)
            {
                all.entry(*address).or_default().push(position);
            }
        }
        Self(all)
    }

    fn at(&self, address: SocketAddr) -> &[usize] {
        self.0.get(&address).map_or(&[], Vec::as_slice)
    }
}

fn has_names(service: &Service) -> bool {
    !service.server_names.is_empty()
}

/// Reports a name that occurs twice at an address, and the options that differ although they apply
/// before the name is known. `services` are the enabled ones.
pub(super) fn check_shared_addresses(
    services: &[Service],
    file: &Section,
    findings: &mut Findings<'_>,
) {
    if !services.iter().any(has_names) {
        return;
    }
    let sections: Vec<&Section> = enabled_services(file).collect();
    let by_address = ByAddress::new(services);
    // A range of ports has the same services at each one.
    let mut checked = BTreeSet::new();
    for (&address, sharing) in &by_address.0 {
        let at_wildcard = by_address.at(wildcard(address));
        let Some(&first) = sharing.iter().find(|one| has_names(&services[**one])) else {
            continue;
        };
        if !checked.insert((sharing, at_wildcard)) {
            continue;
        }
        let mut seen = Unique::new("server name");
        for &position in sharing {
            for name in sections[position].list_at(key::SERVICE_SERVER_NAMES) {
                seen.see(name.value, &name.span, findings);
            }
        }
        for position in BTreeSet::from_iter([sharing, at_wildcard].concat()) {
            let (service, named) = (&services[position], &services[first]);
            let proxies = |service: &Service| BTreeSet::from_iter(service.accept_proxy.clone());
            let share_port = |position: usize| sections[position].get(key::SERVICE_SHARE_PORT);
            let has_same_socket = sharing.contains(&position);
            let differences = [
                (
                    key::SERVICE_ACCEPT_PROXY.setting,
                    proxies(service) != proxies(named),
                ),
                (
                    key::SERVICE_SHARE_PORT.setting,
                    has_same_socket && share_port(position) != share_port(first),
                ),
                (
                    key::SERVICE_PATH_CHECK.setting,
                    has_same_socket && service.path_check != named.path_check,
                ),
                (
                    key::SERVICE_FORWARD.setting,
                    service.forward == Forward::Kernel && position != first,
                ),
            ];
            for (option, _) in differences.into_iter().filter(|(_, differs)| *differs) {
                let section = sections[if sections[position].mentions(option) {
                    position
                } else {
                    first
                }];
                let message = format!(
                    "`service.{option}` differs between {} and {}, which share {address}",
                    shown(&named.name),
                    shown(&service.name)
                );
                let hint = "it applies before a client sends its server name, so give both services the same value";
                findings.problem(&section.span_of(option), message, hint);
            }
        }
    }
}

/// Returns the choice at each listener that has a service with names, and gives its socket to one of
/// its services. Call it after the listeners are set.
pub(super) fn route_by_names(services: &mut [Service], disabled: &[Service]) -> Vec<NameRoutes> {
    if !services.iter().chain(disabled).any(has_names) {
        return Vec::new();
    }
    // For each listener, its services with the entry of `listen` that leads to it.
    let mut listeners = BTreeMap::<SocketAddr, Vec<(usize, SocketAddr)>>::new();
    for (position, service) in services
        .iter()
        .enumerate()
        .filter(|(_, service)| service.transport == Transport::Tcp)
    {
        let shared: BTreeMap<_, _> = service
            .shared_ports
            .iter()
            .map(|port| (port.listener(), port.address))
            .collect();
        for &listener in &service.listeners {
            let entry = match shared.get(&listener) {
                Some(address) if service.listen.contains(address) => *address,
                Some(address) => wildcard(*address),
                None => listener,
            };
            listeners
                .entry(listener)
                .or_default()
                .push((position, entry));
        }
    }
    let (enabled_at, disabled_at) = (ByAddress::new(services), ByAddress::new(disabled));
    let mut all = BTreeMap::<_, NameRoutes>::new();
    for (listener, mut sharing) in listeners {
        // The first one gets the socket: the default service, whose socket then stays when names are
        // added. The order of the file doesn't count, because the digest ignores it.
        sharing.sort_by_key(|&(position, entry)| {
            (
                entry.ip().is_unspecified(),
                has_names(&services[position]),
                services[position].id,
            )
        });
        let (_, entry) = sharing[0];
        let own: Vec<usize> = sharing.iter().map(|(position, _)| *position).collect();
        let levels = [
            (own, disabled_at.at(entry)),
            (
                enabled_at.at(wildcard(entry)).to_vec(),
                disabled_at.at(wildcard(entry)),
            ),
        ];
        let mut here = levels[0]
            .0
            .iter()
            .map(|one| &services[*one])
            .chain(levels[0].1.iter().map(|one| &disabled[*one]));
        if !here.any(has_names) {
            continue;
        }
        let routes = all
            .entry(levels)
            .or_insert_with_key(|levels| build_routes(levels, services, disabled));
        routes.listeners.push(listener);
        for &(position, own_entry) in &sharing[1..] {
            let borrowed = &mut services[position].borrowed;
            borrowed.insert(listener);
            borrowed.extend((own_entry == entry).then_some(entry));
        }
    }
    all.into_values().collect()
}

/// `levels` has the positions of the enabled and of the disabled services: first those at the
/// listener's own address, then those at the wildcard address.
fn build_routes(
    levels: &[(Vec<usize>, &[usize])],
    services: &[Service],
    disabled: &[Service],
) -> NameRoutes {
    let mut routes = NameRoutes::default();
    for (enabled_here, disabled_here) in levels {
        let enabled_here = enabled_here.iter().map(|one| (&services[*one], true));
        let disabled_here = disabled_here.iter().map(|one| (&disabled[*one], false));
        for (service, is_enabled) in enabled_here.chain(disabled_here) {
            let id = is_enabled.then_some(service.id);
            if !has_names(service) {
                routes.default = routes.default.or(id);
            }
            for name in &service.server_names {
                routes.names.entry(name_key(name).to_owned()).or_insert(id);
            }
        }
    }
    routes
}

#[cfg(test)]
mod tests {
    use chinthe_wire::service_id;

    use crate::{Config, NameRoutes};

    fn parse(services: &[(&str, &str, &str)]) -> Result<Config, String> {
        let mut text = "[cluster]\nname = 'a'\nnodes = { ha1 = '10.0.0.1' }\n[[vip]]\nname = 'v'\naddress = '10.0.0.9'\ninterface = 'eth0'\n".to_owned();
        for (name, listen, more) in services {
            text = format!("{text}[[service]]\nname = '{name}'\nlisten = [{listen}]\n{more}\n");
        }
        let parsed = crate::parse(&text, "test.toml");
        parsed
            .map(|(config, _)| config)
            .map_err(|problems| problems.to_string())
    }

    fn routes(listener: &str, names: &[(&str, Option<&str>)], default: Option<&str>) -> NameRoutes {
        NameRoutes {
            listeners: vec![listener.parse().unwrap()],
            names: names
                .iter()
                .map(|(name, service)| ((*name).to_owned(), service.map(service_id)))
                .collect(),
            default: default.map(service_id),
        }
    }

    #[test]
    fn services_with_names_share_the_socket_of_the_default_service() {
        let config = parse(&[
            (
                "git",
                "'443'",
                "server_names = ['Git.Example.org.', '*.git.example.org']",
            ),
            (
                "old",
                "'443'",
                "server_names = ['old.example.org', 'git.example.org']\nenabled = false",
            ),
            ("web", "'443', '80'", ""),
            ("quic", "'443'", "protocol = 'udp'"),
        ])
        .unwrap();
        let names = [
            ("git.example.org", Some("git")),
            (".git.example.org", Some("git")),
            ("old.example.org", None),
        ];
        assert_eq!(
            config.name_routes,
            [routes("0.0.0.0:443", &names, Some("web"))]
        );
        let owned = config
            .services
            .iter()
            .map(|one| one.owned(&one.listeners).count());
        assert_eq!(owned.collect::<Vec<_>>(), [0, 2, 1]);
    }

    #[test]
    fn the_names_of_a_disabled_service_do_not_reach_the_only_other_service() {
        let config = parse(&[
            ("old", "'443'", "server_names = ['a.org']\nenabled = false"),
            ("web", "'443'", ""),
        ]);
        assert_eq!(
            config.unwrap().name_routes,
            [routes("0.0.0.0:443", &[("a.org", None)], Some("web"))]
        );
    }

    #[test]
    fn a_named_service_at_one_address_leaves_the_other_clients_to_the_services_at_all_addresses() {
        let config = parse(&[
            ("git", "'10.0.0.9:443'", "server_names = ['a.org']"),
            ("web", "'443'", ""),
        ])
        .unwrap();
        assert_eq!(
            config.name_routes,
            [routes(
                "10.0.0.9:443",
                &[("a.org", Some("git"))],
                Some("web")
            )]
        );
        assert_eq!(config.count_listeners(), 2);
    }

    #[test]
    fn the_default_service_of_an_address_goes_before_that_of_all_addresses() {
        let config = parse(&[
            ("git", "'10.0.0.9:443'", "server_names = ['a.org']"),
            ("near", "'10.0.0.9:443'", ""),
            ("web", "'443'", ""),
        ]);
        assert_eq!(
            config.unwrap().name_routes,
            [routes(
                "10.0.0.9:443",
                &[("a.org", Some("git"))],
                Some("near")
            )]
        );
    }

    #[test]
    fn a_backend_on_a_node_shares_the_port_for_all_services_of_its_address() {
        let local =
            "server_names = ['a.org']\nbackend = [{ name = 'b', address = '10.0.0.1:443' }]";
        let config = parse(&[("git", "'443'", local), ("web", "'443'", "")]).unwrap();
        let [git, web] = &config.services[..] else {
            panic!()
        };
        assert_eq!(web.listeners, [web.shared_ports[0].listener()]);
        assert_eq!(config.name_routes[0].listeners, web.listeners);
        assert_eq!(
            (git.owned(&git.listen).count(), config.count_listeners()),
            (0, 1)
        );
    }

    #[test]
    fn the_same_name_may_be_at_two_ports() {
        let names = "server_names = ['mail.example.org']";
        let config = parse(&[("imap", "'993'", names), ("web", "'443'", names)]);
        assert_eq!(config.unwrap().name_routes.len(), 2);
    }

    #[test]
    fn mistakes_among_the_services_of_an_address_are_refused() {
        for (second, expected) in [
            ("server_names = ['A.org']", "duplicate server name: `a.org`"),
            (
                "accept_proxy = ['10.0.0.5']",
                "`service.accept_proxy` differs",
            ),
            ("share_port = true", "`service.share_port` differs"),
            ("path_check = false", "`service.path_check` differs"),
            ("forward = 'kernel'", "`service.forward` differs"),
            (
                "server_names = ['b.org']\nforward = 'kernel'",
                "`service.server_names` excludes",
            ),
            (
                "server_names = ['b.org']\nprotocol = 'udp'",
                "`server_names` excludes",
            ),
            ("server_names = ['b.*.org']", "only at its beginning"),
            ("server_names = ['b.org:443']", "without a port"),
            ("server_names = ['10.0.0.9']", "the service without"),
            ("server_names = ['bücher.org']", "xn--"),
        ] {
            let problems = parse(&[
                ("a", "'443'", "server_names = ['a.org']"),
                ("b", "'443'", second),
            ])
            .unwrap_err();
            assert!(problems.contains(expected), "{second}: {problems}");
        }
    }
}
