//! This node's name and address, from the configuration and the host.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use chinthe_wire::any_address;

use super::interfaces::{self, Interface};
use crate::errors::Failure;
use crate::file::is_name;
use crate::model::{Announce, Config, Endpoint, Identity, Vip};
use crate::options::PEER_PORT;

const NAME_CHARACTERS: &str = "letters, digits, `-`, `_` and `.`";

/// An address that no real network has, so that packets to it take the default route: RFC 5737.
const OTHER_NETWORK: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

/// The questions to the host. By default the host that runs this program answers them; tests
/// replace the answers.
pub trait Host {
    /// Whether the address belongs to this host.
    fn is_local(&self, address: IpAddr) -> bool {
        // Binding alone would be no proof: with net.ipv4.ip_nonlocal_bind, which is common on
        // HAProxy hosts, every address can be bound.
        let target = SocketAddr::new(address, PEER_PORT);
        match address {
            // The kernel connects a socket only if its source is an address of this host.
            IpAddr::V4(_) => UdpSocket::bind((address, 0))
                .and_then(|socket| socket.connect(target))
                .is_ok(),
            // Packets to a local address have that address as their source.
            IpAddr::V6(_) => self.source_towards(target) == Some(address),
        }
    }

    /// The addresses of a host name; empty if it doesn't resolve.
    fn resolve(&self, host: &str) -> Vec<IpAddr> {
        (host, 0)
            .to_socket_addrs()
            .map(|found| found.map(|at| at.ip()).collect())
            .unwrap_or_default()
    }

    /// The source address for packets to `address`. Sends nothing.
    fn source_towards(&self, address: SocketAddr) -> Option<IpAddr> {
        let socket = UdpSocket::bind((any_address(address.ip()), 0)).ok()?;
        // Connecting a datagram socket only looks up the route.
        socket.connect(address).ok()?;
        socket
            .local_addr()
            .ok()
            .map(|at| at.ip())
            .filter(|ip| !ip.is_unspecified())
    }

    /// The network interfaces.
    fn interfaces(&self) -> Vec<Interface> {
        interfaces::list()
    }

    /// The hostname.
    fn hostname(&self) -> String {
        rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned()
    }
}

/// The host that runs this program.
#[derive(Debug, Clone, Copy, Default)]
pub struct ThisHost;

impl Host for ThisHost {}

/// Determines the identity of this node.
///
/// The name is `chosen` (from `--node`), else the entry of `[cluster.nodes]` with a local address,
/// else the hostname. The address is that entry's, else a local seed, else the source address for
/// packets to a seed, else the source address for packets to a virtual IP. A virtual IP that was
/// left on this host is never the node's own address, and neither is the loopback address of a
/// seed's name. A node without virtual IPs can do without an address if it knows no others, or only
/// their names: then it is the loopback address. [`address_for_seeds`] corrects the choice when
/// names resolve later.
///
/// A node that has virtual IPs and knows no others looks for them by multicast. It needs an IPv4
/// address on the interface of a virtual IP, and uses that one.
pub fn identify(
    config: &Config,
    chosen: Option<&str>,
    host: &impl Host,
) -> Result<Identity, Failure> {
    let name = match chosen {
        Some(name) if is_name(name) => name.to_owned(),
        Some(name) => {
            return Err(Failure::new(
                format!("`{name}` is not a valid node name"),
                format!("use {NAME_CHARACTERS}"),
            ));
        }
        None => own_name(config, host)?,
    };
    let address = match config.cluster.nodes.get(&name) {
        Some(address) => *address,
        None => {
            let seeds = seed_addresses(config, |name| host.resolve(name));
            let failure = if knows_no_node(config) {
                no_multicast
            } else {
                no_address
            };
            own_address(config, &name, &seeds, host).ok_or_else(failure)?
        }
    };
    Ok(Identity { name, address })
}

/// The address that a running node would choose at a start, now that `resolve` has the addresses of
/// the seeds' names. `None` if `[cluster.nodes]` has its address, or if the host has none.
pub fn address_for_seeds(
    config: &Config,
    node: &Identity,
    resolve: impl Fn(&str) -> Vec<IpAddr>,
    host: &impl Host,
) -> Option<IpAddr> {
    let address = own_address(config, &node.name, &seed_addresses(config, resolve), host);
    address
        .filter(|address| !address.is_loopback() && !config.cluster.nodes.contains_key(&node.name))
}

/// The name that `[cluster.nodes]` has for a running node that is not in it: its address has
/// arrived after the start.
pub fn late_name(config: &Config, node: &Identity, host: &impl Host) -> Option<String> {
    let is_configured = |name: &String| config.cluster.nodes.contains_key(name);
    own_name(config, host)
        .ok()
        .filter(|name| is_configured(name) && !is_configured(&node.name))
}

/// The address that a running node should use after the addresses of its host have changed: the
/// configured one, else the present one, if the host has them, else another one. `None` if the host
/// has none. Resolves no names, because that takes time.
pub fn current_address(config: &Config, node: &Identity, host: &impl Host) -> Option<IpAddr> {
    let expected = [configured_address(config, node), node.address];
    expected
        .into_iter()
        .find(|address| host.is_local(*address))
        .or_else(|| {
            let other = own_address(
                config,
                &node.name,
                &seed_addresses(config, |_| Vec::new()),
                host,
            );
            other.filter(|address| !address.is_loopback())
        })
}

/// The address that a node should have: from `[cluster.nodes]`, else the one that it uses.
pub fn configured_address(config: &Config, node: &Identity) -> IpAddr {
    config
        .cluster
        .nodes
        .get(&node.name)
        .copied()
        .unwrap_or(node.address)
}

fn own_name(config: &Config, host: &impl Host) -> Result<String, Failure> {
    let local = config
        .cluster
        .nodes
        .iter()
        .filter(|(_, address)| host.is_local(**address));
    let mut names: Vec<String> = local.map(|(name, _)| name.clone()).collect();
    match names.len() {
        0 => {
            let name = host.hostname();
            if is_name(&name) {
                return Ok(name);
            }
            let message = format!("the hostname `{name}` is not a valid node name");
            Err(Failure::new(
                message,
                format!("use --node NAME, with {NAME_CHARACTERS}"),
            ))
        }
        1 => Ok(names.remove(0)),
        _ => Err(Failure::new(
            format!(
                "several entries of [cluster.nodes] are addresses of this host: {}",
                names.join(", ")
            ),
            format!("choose one: --node {}", names[0]),
        )),
    }
}

fn no_address() -> Failure {
    Failure::new(
        "this machine has no address from which it reaches the other nodes",
        "it may arrive later, for example by DHCP: then start chinthe again, as systemd does; `ip address` lists the \
         addresses, and `[cluster.nodes]` can name the node's own",
    )
}

fn no_multicast() -> Failure {
    Failure::new(
        "this node can't look for other nodes: `seeds` is empty, and multicast needs an IPv4 address of this machine on a VIP's interface",
        "remove `seeds`, and list the name and the address of each node in `[cluster.nodes]`, also of a single one",
    )
}

fn knows_no_node(config: &Config) -> bool {
    config.cluster.seeds.is_empty() && config.cluster.nodes.is_empty()
}

/// The IPv4 addresses on the interfaces that carry beacons. `None` if one of these interfaces is
/// missing, which is another error.
fn multicast_sources(config: &Config, name: &str, host: &impl Host) -> Option<Vec<IpAddr>> {
    let interfaces = host.interfaces();
    let mut sources = Vec::new();
    for vip in config
        .vips
        .iter()
        .filter(|vip| vip.announce != Announce::Route)
    {
        let wanted = vip.interface.on(name)?;
        let interface = interfaces.iter().find(|found| found.name == *wanted)?;
        sources.extend(
            interface
                .addresses
                .iter()
                .map(ipnet::IpNet::addr)
                .filter(IpAddr::is_ipv4),
        );
    }
    Some(sources)
}

fn own_address(config: &Config, name: &str, seeds: &[IpAddr], host: &impl Host) -> Option<IpAddr> {
    // The address owner has the priority 255: RFC 9568 section 5.2.4.
    let vips = config
        .vips
        .iter()
        .filter(|vip| vip.priority.on(name) != Some(&255));
    let vips: Vec<IpAddr> = vips.flat_map(Vip::ips).collect();
    let is_own = |address: &IpAddr| !vips.contains(address);
    let source_towards = |ip| {
        host.source_towards(SocketAddr::new(ip, PEER_PORT))
            .filter(is_own)
    };

    let is_alone = knows_no_node(config);
    if is_alone
        && !config.vips.is_empty()
        && let Some(sources) = multicast_sources(config, name, host)
    {
        // Other nodes reply to the source of a beacon, which is the first address of its interface.
        return sources.into_iter().find(is_own);
    }
    let local_seed = seeds
        .iter()
        .copied()
        .find(|seed| is_own(seed) && host.is_local(*seed));
    let has_only_names =
        seeds.is_empty() && !config.cluster.seeds.is_empty() && config.cluster.nodes.is_empty();
    // A node with virtual IPs waits for its network: it would take them without contact to the
    // others.
    let can_start_anyway =
        has_only_names && (config.vips.is_empty() || config.cluster.is_witness(name));
    local_seed
        .or_else(|| seeds.iter().chain(&vips).find_map(|ip| source_towards(*ip)))
        .or_else(|| {
            vips.iter()
                .flat_map(|vip| neighbours(*vip))
                .find_map(source_towards)
        })
        .or_else(|| {
            if can_start_anyway {
                source_towards(OTHER_NETWORK.into())
            } else {
                None
            }
        })
        .or_else(|| (is_alone || can_start_anyway).then_some(Ipv4Addr::LOCALHOST.into()))
}

/// Addresses beside a VIP. They have the route to its network also while the VIP itself is still on
/// this host.
fn neighbours(vip: IpAddr) -> Vec<IpAddr> {
    let IpAddr::V4(vip) = vip else {
        return Vec::new();
    };
    (1..16)
        .map(|bits| Ipv4Addr::from_bits(vip.to_bits() ^ bits).into())
        .collect()
}

/// The addresses of all seeds. A name with a loopback address means this node: Debian's
/// `/etc/hosts` has 127.0.1.1 for the hostname.
fn seed_addresses(config: &Config, resolve: impl Fn(&str) -> Vec<IpAddr>) -> Vec<IpAddr> {
    let addresses = |seed: &Endpoint| match seed {
        Endpoint::Address(address) => vec![address.ip()],
        Endpoint::Name(name, _) => resolve(name)
            .into_iter()
            .filter(|ip| !ip.is_loopback())
            .collect(),
        Endpoint::Service(_) => Vec::new(),
    };
    config.cluster.seeds.iter().flat_map(addresses).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse;

    struct Fake {
        local: Vec<IpAddr>,
        name: &'static str,
        /// The source address for packets to 192.168.56.21. There is no route to others.
        source: IpAddr,
    }

    impl Host for Fake {
        fn interfaces(&self) -> Vec<Interface> {
            vec![Interface {
                name: "eth1".into(),
                is_up: true,
                has_carrier: true,
                addresses: self.local.iter().map(|ip| (*ip).into()).collect(),
            }]
        }
        fn is_local(&self, address: IpAddr) -> bool {
            self.local.contains(&address)
        }
        fn resolve(&self, host: &str) -> Vec<IpAddr> {
            match host {
                "ha2.example" => vec![ip("192.168.56.22")],
                "box7" => vec![ip("127.0.1.1")],
                _ => Vec::new(),
            }
        }
        fn source_towards(&self, address: SocketAddr) -> Option<IpAddr> {
            (address.ip() == ip("192.168.56.21")).then_some(self.source)
        }
        fn hostname(&self) -> String {
            self.name.to_owned()
        }
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("the test's address is valid")
    }

    fn host(local: &[&str]) -> Fake {
        Fake {
            local: local.iter().map(|text| ip(text)).collect(),
            name: "box7",
            source: ip("192.168.56.99"),
        }
    }

    fn identity(
        seeds: &str,
        nodes: &str,
        chosen: Option<&str>,
        host: &Fake,
    ) -> Result<(String, String), Failure> {
        let text = format!("[cluster]\nname = \"c\"\nseeds = {seeds}\nnodes = {nodes}\n");
        let config = parse(&text, "test.toml").expect("the text is valid").0;
        identify(&config, chosen, host).map(|found| (found.name, found.address.to_string()))
    }

    #[allow(clippy::unnecessary_wraps, reason = "compared with results")]
    fn named(name: &str, address: &str) -> Result<(String, String), Failure> {
        Ok((name.to_owned(), address.to_owned()))
    }

    const NODES: &str = "{ ha1 = \"192.168.56.21\", ha2 = \"192.168.56.22\" }";

    #[test]
    fn a_node_has_the_name_of_the_entry_with_a_local_address() {
        assert_eq!(
            identity("[]", NODES, None, &host(&["192.168.56.22"])),
            named("ha2", "192.168.56.22")
        );
    }

    #[test]
    fn the_command_line_overrides_the_entries() {
        assert_eq!(
            identity("[]", NODES, Some("ha1"), &host(&["192.168.56.22"])),
            named("ha1", "192.168.56.21")
        );
        assert_eq!(
            identity("[]", "{}", Some("a b"), &host(&[]))
                .unwrap_err()
                .message,
            "`a b` is not a valid node name"
        );
    }

    #[test]
    fn without_an_entry_the_hostname_is_the_name_and_a_local_seed_the_address() {
        let seeds = "[\"192.168.56.21\", \"ha2.example\"]";
        assert_eq!(
            identity(seeds, "{}", None, &host(&["192.168.56.22"])),
            named("box7", "192.168.56.22")
        );
        assert_eq!(
            identity(seeds, "{}", None, &host(&["192.168.56.21"])),
            named("box7", "192.168.56.21")
        );
    }

    #[test]
    fn without_a_local_seed_the_source_address_towards_the_first_seed_is_used() {
        let seeds = "[\"nowhere.example\", \"192.168.56.21\"]";
        assert_eq!(
            identity(seeds, NODES, Some("ha9"), &host(&[])),
            named("ha9", "192.168.56.99")
        );
        assert_eq!(
            identity("[]", "{}", None, &host(&[])),
            named("box7", "127.0.0.1")
        );
    }

    #[test]
    fn a_name_with_a_loopback_address_gives_no_address_and_a_late_name_corrects_the_choice() {
        let host = host(&["127.0.1.1"]);
        assert_eq!(
            identity("['box7', '192.168.56.21']", "{}", None, &host),
            named("box7", "192.168.56.99")
        );
        assert_eq!(
            identity("['box7', 'late']", "{}", None, &host),
            named("box7", "127.0.0.1")
        );
        let text = "[cluster]\nname = 'c'\nseeds = ['late']\nnodes = { ha2 = '192.168.56.22' }\n";
        let config = parse(text, "test.toml").expect("the text is valid").0;
        for (name, resolved, expected) in [
            ("box7", "192.168.56.21", Some("192.168.56.99")),
            ("box7", "127.0.1.1", None),
            ("ha2", "192.168.56.21", None),
        ] {
            let node = Identity {
                name: name.into(),
                address: ip("192.0.2.1"),
            };
            assert_eq!(
                address_for_seeds(&config, &node, |_| vec![ip(resolved)], &host),
                expected.map(ip)
            );
        }
    }

    #[test]
    fn a_node_without_an_address_towards_the_others_is_refused() {
        let seeds = "[\"192.168.56.22\"]";
        assert_eq!(identity(seeds, "{}", None, &host(&[])), Err(no_address()));
        assert_eq!(identity("[]", NODES, None, &host(&[])), Err(no_address()));
    }

    #[test]
    fn a_node_without_seeds_needs_an_ipv4_address_on_the_interface_of_a_vip() {
        let text = "[cluster]\nname = 'c'\nseeds = []\n[[vip]]\nname = 'v'\naddress = '192.0.2.69'\ninterface = 'eth1'";
        let config = parse(text, "test.toml").expect("the text is valid").0;
        let address = |local| identify(&config, None, &host(local)).map(|found| found.address);
        assert_eq!(address(&["192.0.2.69", "10.0.0.1"]), Ok(ip("10.0.0.1")));
        assert_eq!(address(&["192.0.2.69", "fe80::1"]), Err(no_multicast()));
    }

    #[test]
    fn a_virtual_ip_is_not_the_address_of_a_node_unless_it_owns_it() {
        let left_over = Fake {
            source: ip("192.168.56.69"),
            ..host(&["192.168.56.69"])
        };
        let identity = |seeds: &str, priority: u8| {
            let vip = format!(
                "[[vip]]\nname = 'v'\naddress = '192.168.56.69'\ninterface = 'eth1'\npriority = {priority}\n"
            );
            let text = format!("[cluster]\nname = \"c\"\nseeds = [{seeds}]\n{vip}");
            let config = parse(&text, "test.toml").expect("the text is valid").0;
            identify(&config, None, &left_over).map(|found| found.address)
        };
        assert_eq!(identity("'192.168.56.21'", 100), Err(no_address()));
        assert_eq!(identity("'192.168.56.69'", 255), Ok(ip("192.168.56.69")));
    }

    #[test]
    fn a_running_node_uses_another_address_only_while_its_own_one_is_missing() {
        let text =
            format!("[cluster]\nname = \"c\"\nseeds = [\"192.168.56.21\"]\nnodes = {NODES}\n");
        let config = parse(&text, "test.toml").expect("the text is valid").0;
        let current = |name: &str, address: &str, host: &Fake| {
            current_address(
                &config,
                &Identity {
                    name: name.into(),
                    address: ip(address),
                },
                host,
            )
        };
        let both = host(&["192.168.56.22", "192.168.56.99"]);
        let other = host(&["192.168.56.99"]);
        assert_eq!(
            current("ha2", "192.168.56.22", &both),
            Some(ip("192.168.56.22"))
        );
        assert_eq!(
            current("ha2", "192.168.56.22", &other),
            Some(ip("192.168.56.99"))
        );
        assert_eq!(
            current("ha2", "192.168.56.99", &both),
            Some(ip("192.168.56.22")),
            "it is back"
        );
        assert_eq!(
            current("box7", "192.168.56.22", &both),
            Some(ip("192.168.56.22"))
        );
        assert_eq!(
            current("box7", "192.168.56.98", &both),
            Some(ip("192.168.56.99"))
        );
        let nowhere = Fake {
            source: ip("127.0.0.1"),
            ..host(&[])
        };
        assert_eq!(current("ha2", "192.168.56.22", &nowhere), None);
    }

    #[test]
    fn a_node_that_runs_under_its_hostname_gets_its_name_with_the_address() {
        let text = format!("[cluster]\nname = \"c\"\nseeds = []\nnodes = {NODES}\n");
        let config = parse(&text, "test.toml").expect("the text is valid").0;
        let late_name = |name: &str, host: &Fake| {
            late_name(
                &config,
                &Identity {
                    name: name.into(),
                    address: ip("192.168.56.99"),
                },
                host,
            )
        };
        assert_eq!(late_name("box7", &host(&[])), None);
        assert_eq!(
            late_name("box7", &host(&["192.168.56.22"])),
            Some("ha2".into())
        );
        assert_eq!(
            late_name("ha1", &host(&["192.168.56.22"])),
            None,
            "another node's address"
        );
    }

    #[test]
    fn two_local_entries_are_an_error() {
        let both = host(&["192.168.56.21", "192.168.56.22"]);
        let error = identity("[]", NODES, None, &both).expect_err("both are local");
        assert_eq!(
            crate::ErrorReport::from(error).to_string(),
            "error: several entries of [cluster.nodes] are addresses of this host: ha1, ha2\nhint: choose one: --node ha1"
        );
    }

    #[test]
    fn an_invalid_hostname_is_refused() {
        let invalid = Fake {
            name: "box 7",
            ..host(&[])
        };
        assert_eq!(
            identity("[]", "{}", None, &invalid).unwrap_err().message,
            "the hostname `box 7` is not a valid node name"
        );
    }

    #[test]
    fn the_loopback_address_is_local() {
        assert!(ThisHost.is_local(Ipv4Addr::LOCALHOST.into()));
        assert!(!ThisHost.is_local(ip("192.0.2.1")));
        let loopback = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 7780);
        assert_eq!(
            ThisHost.source_towards(loopback),
            Some(Ipv4Addr::LOCALHOST.into())
        );
    }
}
