//! The network interfaces of this host, and the default of `vip.interface`.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;

use crate::errors::Failure;
use crate::model::{Config, Vip};

/// A network interface of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// The name in `ip link`. The label of an address, such as `eth1:0`, counts as an interface.
    pub name: String,
    /// The interface is administratively up.
    pub is_up: bool,
    /// The link is up.
    pub has_carrier: bool,
    /// Addresses with their prefix lengths.
    pub addresses: Vec<IpNet>,
}

/// All interfaces of this host; none if the kernel refuses the request.
pub fn list() -> Vec<Interface> {
    let mut interfaces: Vec<Interface> = Vec::new();
    for entry in getifaddrs().into_iter().flatten() {
        let name = entry.interface_name;
        let index = interfaces
            .iter()
            .position(|interface| interface.name == name)
            .unwrap_or_else(|| {
                let has = |flag| entry.flags.contains(flag);
                let is_up = has(InterfaceFlags::IFF_UP);
                let has_carrier = has(InterfaceFlags::IFF_RUNNING);
                interfaces.push(Interface {
                    name,
                    is_up,
                    has_carrier,
                    addresses: Vec::new(),
                });
                interfaces.len() - 1
            });
        if let Some(address) = entry.address.and_then(ip) {
            // Without a mask the address is not part of a network.
            let network = entry
                .netmask
                .and_then(ip)
                .and_then(|mask| IpNet::with_netmask(address, mask).ok());
            interfaces[index]
                .addresses
                .push(network.unwrap_or(address.into()));
        }
    }
    interfaces
}

/// The IP address in a socket address.
fn ip(address: SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| address.ip().into());
    ipv4.or(address.as_sockaddr_in6().map(|address| address.ip().into()))
}

/// The interface of each VIP that has none in the file, by the VIP's name. A VIP is missing unless
/// exactly one fits.
pub fn find_defaults(config: &Config) -> BTreeMap<String, String> {
    let host = LazyCell::new(list);
    let default = |vip: &Vip| match Vec::from_iter(in_subnet_of(vip, &host))[..] {
        [only] => Some((vip.name.clone(), only.to_owned())),
        _ => None,
    };
    config
        .vips
        .iter()
        .filter(|vip| has_no_interface(vip))
        .filter_map(default)
        .collect()
}

/// Gives the VIPs the interfaces from [`find_defaults`]. The digest doesn't change, because it
/// covers only the file.
pub fn set_defaults(config: &mut Config, defaults: &BTreeMap<String, String>) {
    for vip in config.vips.iter_mut().filter(|vip| has_no_interface(vip)) {
        vip.interface.default = defaults.get(&vip.name).cloned();
    }
}

/// The interface of a VIP on `node`, which is this host. The error names the interfaces to choose
/// from.
pub fn of_vip<'a>(vip: &'a Vip, node: &str) -> Result<&'a String, Failure> {
    vip.interface
        .on(node)
        .ok_or_else(|| missing(vip, node, &list()))
}

fn missing(vip: &Vip, node: &str, host: &[Interface]) -> Failure {
    let message = format!("`{}` has no interface on node `{node}`", vip.name);
    if !has_no_interface(vip) {
        return Failure::new(
            message,
            "add the node to the VIP's `interface`, or choose another name with `--node`",
        );
    }
    let (count, advice, choices) = match Vec::from_iter(in_subnet_of(vip, host)) {
        fitting if fitting.is_empty() => (
            "no interface has",
            "check the VIP's `address` for a typing error; if it is right, ",
            host.iter().map(|interface| &*interface.name).collect(),
        ),
        several => ("several interfaces have", "", several),
    };
    Failure::new(
        format!(
            "{message}: {count} an address in the subnet of {}",
            vip.addresses[0].ip
        ),
        format!(
            "{advice}set the VIP's `interface` to one of: {}",
            choices.join(", ")
        ),
    )
}

fn has_no_interface(vip: &Vip) -> bool {
    vip.interface.default.is_none() && vip.interface.nodes.is_empty()
}

/// The interfaces whose subnets contain the VIP's first address.
fn in_subnet_of<'a>(vip: &Vip, host: &'a [Interface]) -> BTreeSet<&'a str> {
    // The VIP itself is a /32 or /128. During draining it is on `lo`.
    let has_vip = |subnet: &IpNet| {
        subnet.prefix_len() < subnet.max_prefix_len() && subnet.contains(&vip.addresses[0].ip)
    };
    let fitting = host
        .iter()
        .filter(|interface| interface.addresses.iter().any(has_vip));
    fitting
        .filter_map(|interface| interface.name.split(':').next())
        .collect()
}

/// A setting of a network interface as `sysctl` accepts it: `net.ipv4.conf.eth1.forwarding`.
/// `version` is `ipv4` or `ipv6`.
pub fn interface_setting(version: &str, interface: &str, key: &str) -> String {
    // Between dots, a name with a dot would be two names.
    let separator = if interface.contains('.') { "/" } else { "." };
    ["net", version, "conf", interface, key].join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_the_choices_unless_exactly_one_interface_is_in_the_subnet() {
        let host = [
            ("lo", "192.0.2.9/32"),
            ("eth0", "192.0.2.1/24"),
            ("eth0:1", "192.0.2.2/24"),
            ("eth1", "10.0.0.1/24"),
            ("eth2", "10.0.1.1/16"),
        ]
        .map(|(name, address)| Interface {
            name: name.into(),
            is_up: true,
            has_carrier: true,
            addresses: vec![address.parse().unwrap()],
        });
        let vip = |address: &str| {
            let text = format!(
                "[cluster]\nname = 'c'\nseeds = []\n[[vip]]\nname = 'v'\naddress = '{address}'"
            );
            crate::parse(&text, "F").unwrap().0.vips.remove(0)
        };
        assert_eq!(in_subnet_of(&vip("192.0.2.9"), &host), ["eth0"].into());
        let several = missing(&vip("10.0.0.9"), "ha1", &host);
        assert!(
            several.message.contains("several") && several.hint.unwrap().ends_with(": eth1, eth2")
        );
        let none = missing(&vip("172.16.0.9"), "ha1", &host[3..]);
        assert!(
            none.message.contains("no interface has")
                && none.hint.unwrap().ends_with(": eth1, eth2")
        );
    }
}
