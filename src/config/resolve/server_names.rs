//! Finds the services that share an address by `server_names`, and the mistakes among them.
//!
//! As in HAProxy and nginx, the services of the most specific address get all its clients. Those at
//! `0.0.0.0` or `[::]` are no fallback, because they can be inner sites and the address a public one.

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

fn shares_port_at(service: &Service, address: SocketAddr) -> bool {
    let mut ports = service.shared_ports.iter();
    ports.any(|port| port.address == address)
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
                    (has_same_socket || shares_port_at(service, address))
                        && proxies(service) != proxies(named),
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

/// Warns of each service at all addresses whose clients don't reach it at one address, because other
/// services choose by name there.
pub(super) fn lint_hidden_services(
    services: &[Service],
    disabled: &[Service],
    file: &Section,
    findings: &mut Findings<'_>,
) {
    if !services.iter().chain(disabled).any(has_names) {
        return;
    }
    let sections: Vec<&Section> = enabled_services(file).collect();
    let (enabled_at, disabled_at) = (ByAddress::new(services), ByAddress::new(disabled));
    let mut checked = BTreeSet::new();
    for (&address, sharing) in &enabled_at.0 {
        let at_wildcard = enabled_at.at(wildcard(address));
        if address.ip().is_unspecified() || !checked.insert((address.ip(), sharing, at_wildcard)) {
            continue;
        }
        let routes = build_routes((sharing, disabled_at.at(address)), services, disabled);
        for &position in at_wildcard.iter().filter(|one| !sharing.contains(one)) {
            let service = &services[position];
            let is_chosen_by_name = !routes.names.is_empty() || shares_port_at(service, address);
            let mut names = service.server_names.iter();
            let loses_clients = if has_names(service) {
                names.any(|name| !routes.names.contains_key(name_key(name)))
            } else {
                routes.default.is_none()
            };
            if is_chosen_by_name && loses_clients {
                let message = format!(
                    "service {} gets no clients at {address}, with any server name: {} listens at this very address",
                    shown(&service.name),
                    shown(&services[sharing[0]].name)
                );
                let hint = format!(
                    "to serve them there, add \"{address}\" to `listen`; if this is intended, replace {} by the service's own addresses",
                    wildcard(address).ip()
                );
                let span = sections[position].span_of(key::SERVICE_LISTEN);
                findings.lint(&span, message, hint);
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
    // For each listener and the address that its clients connect to: the services that have it.
    let mut listeners = BTreeMap::<(SocketAddr, SocketAddr), Vec<usize>>::new();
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
            let address = shared.get(&listener).copied().unwrap_or(listener);
            listeners
                .entry((listener, address))
                .or_default()
                .push(position);
        }
    }
    let (enabled_at, disabled_at) = (ByAddress::new(services), ByAddress::new(disabled));
    let mut all = BTreeMap::<_, NameRoutes>::new();
    for ((listener, address), mut sharing) in listeners {
        // The listener of a shared port can also belong to services at all addresses.
        let entry = if enabled_at.at(address).is_empty() {
            wildcard(address)
        } else {
            address
        };
        let at_entry = (enabled_at.at(entry), disabled_at.at(entry));
        let is_at_entry = |position: usize| at_entry.0.binary_search(&position).is_ok();
        let needs_name = at_entry.0.iter().any(|one| has_names(&services[*one]))
            || at_entry.1.iter().any(|one| has_names(&disabled[*one]));
        if !needs_name && !sharing.iter().any(|one| has_names(&services[*one])) {
            continue;
        }
        // The first one gets the socket: the default service, whose socket then stays when names are
        // added. The order of the file doesn't count, because the digest ignores it.
        sharing.sort_by_key(|&position| {
            let service = &services[position];
            (!is_at_entry(position), has_names(service), service.id)
        });
        if needs_name || !is_at_entry(sharing[0]) {
            let routes = all
                .entry(at_entry)
                .or_insert_with(|| build_routes(at_entry, services, disabled));
            routes.listeners.push(listener);
        }
        for &position in &sharing[1..] {
            let borrowed = &mut services[position].borrowed;
            borrowed.insert(listener);
            borrowed.extend(is_at_entry(position).then_some(entry));
        }
    }
    all.into_values().collect()
}

/// The first argument has the positions of the enabled and of the disabled services at an address.
fn build_routes(
    (enabled_here, disabled_here): (&[usize], &[usize]),
    services: &[Service],
    disabled: &[Service],
) -> NameRoutes {
    let mut routes = NameRoutes::default();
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
    routes
}

#[cfg(test)]
mod tests {
    use chinthe_wire::service_id;

    use crate::{Config, Lint, NameRoutes};

    fn parse(services: &[(&str, &str, &str)]) -> Result<Config, String> {
        parse_with_lints(services).map(|(config, _)| config)
    }

    fn parse_with_lints(services: &[(&str, &str, &str)]) -> Result<(Config, Vec<Lint>), String> {
        let mut text = "[cluster]\nname = 'a'\nnodes = { ha1 = '10.0.0.1' }\n[[vip]]\nname = 'v'\naddress = '10.0.0.9'\ninterface = 'eth0'\n".to_owned();
        for (name, listen, more) in services {
            text = format!("{text}[[service]]\nname = '{name}'\nlisten = [{listen}]\n{more}\n");
        }
        crate::parse(&text, "test.toml").map_err(|problems| problems.to_string())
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
    fn the_services_at_all_addresses_are_no_fallback_for_those_at_one_address() {
        for share_port in ["", "share_port = true"] {
            let named = |name| format!("server_names = ['{name}']\n{share_port}");
            let config = parse(&[
                ("git", "'10.0.0.9:443'", named("a.org").as_str()),
                ("inner", "'443'", named("b.org").as_str()),
                ("web", "'443'", share_port),
            ])
            .unwrap();
            let listener = config.services[0].listeners[0];
            let mut all = config.name_routes.iter();
            assert_eq!(
                all.find(|routes| routes.listeners.contains(&listener)),
                Some(&routes(
                    &listener.to_string(),
                    &[("a.org", Some("git"))],
                    None
                ))
            );
        }
    }

    #[test]
    fn a_service_without_names_gets_all_clients_of_its_shared_port() {
        let config = parse(&[
            ("inner", "'443'", "server_names = ['a']\nshare_port = true"),
            ("web", "'10.0.0.9:443'", "share_port = true"),
        ])
        .unwrap();
        assert_eq!(config.name_routes, []);
        let services = config.services.iter();
        let owned = services.map(|one| one.owned(&one.listeners).count());
        assert_eq!(owned.collect::<Vec<_>>(), [0, 1]);
    }

    #[test]
    fn only_services_at_one_socket_need_the_same_senders_of_headers() {
        let behind_proxy = "accept_proxy = ['10.0.0.5']";
        let git = ("git", "'10.0.0.9:443'", "server_names = ['a.org']");
        parse(&[git, ("web", "'443'", behind_proxy)]).unwrap();
    }

    #[test]
    fn a_service_that_loses_clients_to_one_address_gets_a_warning_until_it_listens_there() {
        let (a, b) = ("server_names = ['a.org']", "server_names = ['b.org']");
        let both = "'443', '10.0.0.9:443'";
        for (at_vip, listen, other, share_port, is_reported) in [
            (a, "'443'", "", false, true),
            (a, "'443'", b, false, true),
            (a, "'443'", a, false, false),
            (a, both, "", false, false),
            (a, both, "", true, false),
            (a, "'10.0.0.1:443'", "", false, false),
            ("", "'443'", b, false, false),
            ("", "'443'", b, true, true),
        ] {
            let options =
                [at_vip, other].map(|names| format!("{names}\nshare_port = {share_port}"));
            let (_, lints) = parse_with_lints(&[
                ("near", "'10.0.0.9:443'", options[0].as_str()),
                ("far", listen, options[1].as_str()),
            ])
            .unwrap();
            let text = crate::warnings("F", &lints);
            assert_eq!(
                text.contains("`far` gets no clients at 10.0.0.9:443")
                    && text.contains("add \"10.0.0.9:443\" to `listen`"),
                is_reported,
                "{listen} {options:?}: {text}"
            );
        }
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
