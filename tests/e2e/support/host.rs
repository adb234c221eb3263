//! The hosts of the nodes, set up like machines that are in use: they forward packets, check the
//! senders' addresses, and have a firewall.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{fs, io};

use chinthe_config::{self as config, Config};
use chinthe_lab::{LabError, Machine, Node};

use crate::support::harness::is_installed;
use crate::support::program::Program;

const SETTINGS: [(&str, &str); 7] = [
    // Docker and Kubernetes switch forwarding on. Red Hat's distributions have the strict filter.
    ("ipv4/ip_forward", "1"),
    ("ipv6/conf/all/forwarding", "1"),
    ("ipv4/conf/all/rp_filter", "1"),
    // The ARP and ND entries of a machine that is off expire within 7 s. With the defaults that takes
    // up to 53 s, which few tests last. Clients keep the defaults, so they depend on announcements.
    ("ipv4/neigh/eth1/base_reachable_time_ms", "2000"),
    ("ipv6/neigh/eth1/base_reachable_time_ms", "2000"),
    ("ipv4/neigh/eth1/delay_first_probe_time", "1"),
    ("ipv6/neigh/eth1/delay_first_probe_time", "1"),
];

/// A common firewall for a server, with the openings of the guide's "Firewalls". Add a rule only
/// together with its documentation. IPv6 needs neighbour discovery on every host.
const FIREWALL: &str = "
add table inet firewall
delete table inet firewall
table inet firewall {
    chain input {
        type filter hook input priority filter; policy drop;
        ct state invalid drop
        ct state established,related accept
        iif lo accept
        icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
        udp dport 7780 accept
        icmp type echo-request accept
        icmpv6 type echo-request accept
        ip daddr 239.255.77.81 udp dport 7781 accept
    }
    chain forward {
        type filter hook forward priority filter; policy accept;
        ct state invalid drop
    }
}
";

static HAS_NFT: LazyLock<bool> = LazyLock::new(|| is_installed("nft", "nftables"));

/// Sets a node's host up after a boot, and opens the ports of its current file. The lab calls this
/// before each start of a daemon. A test calls it before a reload that adds a port.
pub(crate) fn prepare(node: &Node) -> Result<(), LabError> {
    // A boot removes the file.
    if !firewall_file(node).exists() {
        let result = SETTINGS
            .iter()
            .try_for_each(|(name, value)| set(node.machine(), name, value));
        result.map_err(|source| LabError::System {
            doing: "change the kernel's settings".into(),
            source,
        })?;
    }
    // An invalid file has no ports.
    open(
        node,
        &config::load(node.config())
            .map(|(config, _)| openings(&config))
            .unwrap_or_default(),
    )
}

/// Lets the firewall accept more packets until the next boot. Each opening is a condition of
/// nft(8), such as `tcp dport 81`.
pub(crate) fn open(node: &Node, openings: &[String]) -> Result<(), LabError> {
    let old_rules = fs::read_to_string(firewall_file(node)).ok();
    let mut rules = old_rules.clone().unwrap_or_else(|| FIREWALL.to_owned());
    for opening in openings {
        let rule = format!("add rule inet firewall input {opening} accept\n");
        if !rules.contains(&rule) {
            rules += &rule;
        }
    }
    if old_rules.as_ref() == Some(&rules) {
        return Ok(());
    }
    let written = fs::write(firewall_file(node), rules);
    written.map_err(|source| LabError::System {
        doing: "write the firewall's file".into(),
        source,
    })?;
    load_firewall(node)
}

/// Loads the node's firewall, as `systemctl reload nftables` does, but leaves other tables alone.
pub(crate) fn load_firewall(node: &Node) -> Result<(), LabError> {
    if *HAS_NFT {
        node.machine()
            .command("nft")
            .arg("--file")
            .arg(firewall_file(node))
            .succeed()?;
    }
    Ok(())
}

/// Changes a setting below `/proc/sys/net`. A test that undoes one of the [`SETTINGS`] has a
/// comment with the reason.
pub(crate) fn set(machine: &Machine, name: &str, value: &str) -> io::Result<()> {
    machine
        .namespace()
        .within(|| fs::write(format!("/proc/sys/net/{name}"), value))
}

/// Removes all entries of the machine's ARP and ND caches.
pub(crate) fn flush_neighbours(machine: &Machine) -> Result<(), LabError> {
    // ip(8) repeats the removal until the caches are empty. It gives up with 255 if traffic keeps
    // adding new entries.
    let output = machine
        .command("ip")
        .args(["neighbour", "flush", "all"])
        .exit_with(&[0, 255])?;
    assert!(
        output.is_empty() || output.contains("Flush not complete"),
        "{output}"
    );
    Ok(())
}

fn firewall_file(node: &Node) -> PathBuf {
    node.machine().run_directory().join("firewall.nft")
}

/// What an operator opens for a configuration: the ports of services and admin server, VRRP, and
/// the tunnel.
fn openings(config: &Config) -> Vec<String> {
    let services = config.services.iter().flat_map(|service| {
        service
            .listen
            .iter()
            .map(|address| format!("{} dport {}", service.transport.as_str(), address.port()))
    });
    let listen = config
        .admin
        .listen
        .filter(|address| !address.ip().is_loopback());
    let admin = [
        listen.map(|address| address.port()),
        config.admin.node_port.as_ref().map(|node| node.port),
    ];
    let admin = admin
        .into_iter()
        .flatten()
        .map(|port| format!("tcp dport {port}"));
    let vrrp = config
        .vips
        .iter()
        .filter(|vip| vip.vrrp.is_some())
        .map(|_| "meta l4proto 112".to_owned());
    let routed = config
        .vips
        .iter()
        .filter(|vip| vip.announce == config::Announce::Route);
    let local_ports = config.vips.iter().flat_map(|vip| &vip.local_ports);
    services
        .chain(local_ports.map(|port| format!("tcp dport {port}")))
        .chain(admin)
        .chain(vrrp)
        .chain(routed.map(|_| "udp dport 7782".to_owned()))
        .collect()
}
