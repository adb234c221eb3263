//! What the operator of a host has to allow before the kernel forwards packets.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};

use chinthe_config::{Config, interface_setting, interfaces};

use super::protocol::ForwardingObstacle;

/// The sysctl that keeps this host from forwarding the services with `forward = "kernel"`, if there
/// is one. `node` is this host's node name.
pub fn missing_sysctl_for_config(config: &Config, node: &str) -> Option<ForwardingObstacle> {
    let listen = config
        .forwarded_services()
        .flat_map(|service| &service.listen);
    missing_forwarding_sysctl(&config.vip_interfaces(node), listen)
}

/// The first setting that keeps the kernel from forwarding. `interfaces` are those of the VIPs.
pub(super) fn missing_forwarding_sysctl<'a>(
    interfaces: &BTreeSet<String>,
    frontends: impl IntoIterator<Item = &'a SocketAddr>,
) -> Option<ForwardingObstacle> {
    let (ipv4, ipv6): (Vec<&SocketAddr>, Vec<&SocketAddr>) =
        frontends.into_iter().partition(|address| address.is_ipv4());
    let with_ipv4 = if ipv4.is_empty() {
        Vec::new()
    } else {
        interfaces.iter().collect()
    };
    let ipv4 = with_ipv4.into_iter().map(|name| ("ipv4", name.as_str()));
    // For IPv6, `conf/all/forwarding` decides for all interfaces.
    let mut settings = ipv4.chain((!ipv6.is_empty()).then_some(("ipv6", "all")));
    let is_off = |(version, name): &(&str, &str)| {
        read_net_sysctl(&format!("{version}/conf/{name}/forwarding")) == Some(0)
    };
    let (version, name) = settings.find(is_off)?;
    let setting = interface_setting(version, name, "forwarding");
    // If `net.ipv4.ip_forward` is off, recommend that one: switching it on enables forwarding on
    // all interfaces, and the backends' replies may arrive on another one than the VIP's.
    let is_off_everywhere = read_net_sysctl("ipv4/ip_forward") == Some(0);
    let all = if version == "ipv4" && is_off_everywhere {
        "net.ipv4.ip_forward"
    } else {
        &setting
    };
    Some(ForwardingObstacle {
        reason: format!("`{setting}` is 0"),
        hint: format!("`sysctl -w {all}=1`, and the same in /etc/sysctl.d"),
    })
}

/// A setting of conntrack, by its name below `net.netfilter`. `None` while the kernel has not
/// loaded that part.
pub fn read_conntrack_sysctl(name: &str) -> Option<u64> {
    read_net_sysctl(&format!("netfilter/{name}"))
}

fn read_net_sysctl(path: &str) -> Option<u64> {
    fs::read_to_string(format!("/proc/sys/net/{path}"))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// The addresses of this host's interfaces; none if they can't be read.
pub(super) fn own_addresses() -> BTreeSet<IpAddr> {
    let addresses = interfaces::list()
        .into_iter()
        .flat_map(|interface| interface.addresses);
    addresses.map(|address| address.addr()).collect()
}
