//! This node's address, and the interfaces and subnets of the VIPs.

use std::collections::BTreeSet;

use crate::tools::doctor::{Case, Finding};
use chinthe_config::interfaces::{self, Interface};
use chinthe_config::{IpNet, Vip, VipAddress};
use chinthe_daemon::check_outside_vrf;

pub(in crate::tools::doctor) fn check(case: &Case) -> Vec<Finding> {
    let mut findings = vec![check_own_address(case)];
    let mut seen = BTreeSet::new();
    for vip in case.vips_on_networks() {
        let name = match interfaces::of_vip(vip, &case.identity.name) {
            Ok(name) => name,
            Err(failure) => {
                findings.push(failure.into());
                continue;
            }
        };
        let interface = case
            .interfaces
            .iter()
            .find(|interface| interface.name == *name);
        if seen.insert(name) {
            findings.push(check_interface(name, interface, &case.interfaces));
            findings.extend(check_outside_vrf(name).err().map(Finding::from));
        }
        if let Some(interface) = interface {
            findings.extend(
                vip.addresses
                    .iter()
                    .map(|address| check_subnet(vip, address, interface)),
            );
        }
    }
    findings
}

fn check_own_address(case: &Case) -> Finding {
    let name = &case.identity.name;
    let own = case.identity.address;
    let is_here = case
        .interfaces
        .iter()
        .any(|interface| interface.addresses.iter().any(|at| at.addr() == own));
    if !is_here {
        return Finding::error(
            format!("{own}, the address of node `{name}`, is not an address of this host"),
            "`--node NAME` chooses the node; `[cluster.nodes]` has the address of each node",
        );
    }
    if own.is_loopback() && !case.config.cluster.seeds.is_empty() {
        return Finding::error(
            format!("node `{name}` has no address that other nodes reach: it would use {own}"),
            "give this host an address, or name its address in `[cluster.nodes]`",
        );
    }
    if !case.config.cluster.nodes.is_empty() && !case.config.cluster.nodes.contains_key(name) {
        return Finding::warning(
            format!("this node is `{name}`, {own}, which `[cluster.nodes]` doesn't have"),
            "add it there, or choose another name with `--node`",
        );
    }
    Finding::ok(format!("this node is `{name}`, {own}"))
}

fn check_interface(name: &str, interface: Option<&Interface>, all: &[Interface]) -> Finding {
    let Some(interface) = interface else {
        let names: Vec<String> = all
            .iter()
            .map(|interface| format!("`{}`", interface.name))
            .collect();
        return Finding::error(
            format!("this host has no interface `{name}`"),
            format!(
                "it has {}; `interface = {{ NODE = \"…\" }}` sets one for each node",
                names.join(", ")
            ),
        );
    };
    let addresses: Vec<String> = interface.addresses.iter().map(IpNet::to_string).collect();
    match (interface.is_up, interface.has_carrier) {
        (false, _) => Finding::error(
            format!("`{name}` is down"),
            format!("`ip link set {name} up`"),
        ),
        (true, false) => Finding::error(
            format!("`{name}` has no carrier"),
            "check the cable and the switch port",
        ),
        (true, true) if addresses.is_empty() => {
            Finding::ok(format!("`{name}` is up, without an address"))
        }
        (true, true) => Finding::ok(format!("`{name}` is up, with {}", addresses.join(", "))),
    }
}

fn check_subnet(vip: &Vip, address: &VipAddress, interface: &Interface) -> Finding {
    let vip = &vip.name;
    let ip = address.ip;
    let name = &interface.name;
    let written = address.subnet().map(|(_, prefix)| prefix);
    // The address itself doesn't count as a network.
    let own = interface
        .addresses
        .iter()
        .find(|own| own.addr() != ip && own.contains(&ip));
    match (own.map(IpNet::prefix_len), written) {
        (Some(actual), Some(written)) if written != actual => Finding::warning(
            format!("`{vip}`: {ip}/{written} is in the network of `{name}`, which is a /{actual}"),
            format!("write {ip}/{actual}, or correct the address of `{name}`"),
        ),
        (Some(_), _) => Finding::ok(format!("`{vip}`: {ip} is in the network of `{name}`")),
        (None, Some(prefix)) => Finding::ok(format!(
            "`{vip}`: {ip}/{prefix} is in no network of `{name}`; the holder adds the route to it"
        )),
        (None, None) => Finding::warning(
            format!("`{vip}`: {ip} is in no network of `{name}`, so clients there get no answer"),
            format!(
                "check the address for a typing error; otherwise write it with its prefix length, such as {ip}/24, or choose the right interface"
            ),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tools::doctor::Level;

    fn interface() -> Interface {
        let addresses = ["192.168.56.21/24", "192.168.56.69/32"]
            .map(|at| at.parse().expect("a network"))
            .into();
        Interface {
            name: "eth1".into(),
            is_up: true,
            has_carrier: true,
            addresses,
        }
    }

    fn level_of(address: &str, prefix: Option<u8>) -> Level {
        let (config, _) =
            chinthe_config::parse(&chinthe_config::example(), "example").expect("it is valid");
        let address = VipAddress {
            ip: address.parse().expect("an address"),
            prefix,
        };
        check_subnet(&config.vips[0], &address, &interface()).level
    }

    #[test]
    fn a_vip_belongs_to_the_network_of_its_interface() {
        assert_eq!(level_of("192.168.56.69", None), Level::Ok);
        assert_eq!(level_of("192.168.56.69", Some(24)), Level::Ok);
        assert_eq!(level_of("192.168.56.69", Some(32)), Level::Ok);
        assert_eq!(level_of("192.168.56.69", Some(16)), Level::Warning);
        assert_eq!(level_of("192.168.57.69", None), Level::Warning);
        assert_eq!(
            level_of("192.168.57.69", Some(24)),
            Level::Ok,
            "the holder adds the route"
        );
    }

    #[test]
    fn every_host_has_a_loopback_interface() {
        let all = interfaces::list();
        let loopback = all
            .iter()
            .find(|interface| interface.name == "lo")
            .expect("`lo`");
        if loopback.is_up {
            assert!(
                loopback
                    .addresses
                    .contains(&IpNet::new_assert([127, 0, 0, 1].into(), 8)),
                "{loopback:?}"
            );
        }
    }

    #[test]
    fn an_interface_that_is_missing_or_down_is_an_error() {
        assert_eq!(
            check_interface("eth7", None, &[interface()]).level,
            Level::Error
        );
        let down = Interface {
            is_up: false,
            ..interface()
        };
        assert_eq!(
            check_interface("eth1", Some(&down), &[]).level,
            Level::Error
        );
        let unplugged = Interface {
            has_carrier: false,
            ..interface()
        };
        assert_eq!(
            check_interface("eth1", Some(&unplugged), &[]).level,
            Level::Error
        );
        assert_eq!(
            check_interface("eth1", Some(&interface()), &[]).level,
            Level::Ok
        );
    }
}
