//! `vip.active` and `vip.announce`: the ports whose clients are spread over the nodes, and what
//! can't work.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::file::Section;
use super::options as key;
use super::report::{Findings, shown};
use super::{Active, Announce, Config, Forward, Service, SpreadBy, Transport, Vip};

/// The interface that has the VIPs with `announce = "route"`. It is a tunnel between the nodes.
pub const TUNNEL: &str = "chinthe0";
/// The largest number of [`ServedPorts`] that a holder spreads. It compares each packet with them.
pub const MAX_SPREAD_PORTS: usize = 256;

/// Consecutive ports at which the proxy or local programs serve VIPs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServedPorts {
    /// TCP or UDP.
    pub transport: Transport,
    /// The first port, with a VIP's address or with the unspecified one for all of them.
    pub first: SocketAddr,
    /// The last port.
    pub last: u16,
}

impl Config {
    /// The ports whose clients a holder spreads. Other packets to a VIP stay on its holder.
    pub fn spread_ports(&self) -> Vec<ServedPorts> {
        spread_ports(&self.vips, &self.services)
    }

    /// The ports of services and `local_ports`. Only the holder serves a VIP's other ports.
    pub fn served_ports(&self) -> Vec<ServedPorts> {
        served_ports(&Vec::from_iter(&self.vips), &self.services)
    }
}

fn spread_ports(vips: &[Vip], services: &[Service]) -> Vec<ServedPorts> {
    let spread: Vec<&Vip> = vips
        .iter()
        .filter(|vip| (vip.active, vip.announce) == (Active::All, Announce::Arp))
        .collect();
    served_ports(&spread, services)
}

fn served_ports(vips: &[&Vip], services: &[Service]) -> Vec<ServedPorts> {
    let all = services
        .iter()
        .flat_map(|service| service.listen.iter().map(|at| (service.transport, *at)));
    let mut sorted: BTreeSet<_> = all
        .filter(|(_, at)| vips.iter().any(|vip| vip.is_served_at(at.ip())))
        .collect();
    for vip in vips {
        for address in &vip.addresses {
            let ports = vip.local_ports.iter();
            sorted.extend(ports.map(|port| (Transport::Tcp, SocketAddr::new(address.ip, *port))));
        }
    }
    let mut ranges: Vec<ServedPorts> = Vec::new();
    for (transport, at) in sorted {
        let is_continued = |range: &&mut ServedPorts| {
            (range.transport, range.first.ip(), range.last.checked_add(1))
                == (transport, at.ip(), Some(at.port()))
        };
        match ranges.last_mut().filter(is_continued) {
            Some(range) => range.last = at.port(),
            None => ranges.push(ServedPorts {
                transport,
                first: at,
                last: at.port(),
            }),
        }
    }
    ranges
}

/// Decides which VIPs check their spreading, and records what excludes `active = "all"` and
/// `announce = "route"`.
pub(super) fn resolve_spreading(
    vips: &mut [Vip],
    services: &[Service],
    file: &Section,
    findings: &mut Findings<'_>,
) {
    let is_too_many = spread_ports(vips, services).len() > MAX_SPREAD_PORTS;
    for (vip, section) in vips.iter_mut().zip(file.sections(key::VIP)) {
        check_spread_by(vip, section, findings);
        let (option, span) = match (vip.active, vip.announce) {
            (Active::Holder, Announce::Arp) => continue,
            (Active::All, _) => ("`active = \"all\"`", section.span_of(key::VIP_ACTIVE)),
            (Active::Holder, Announce::Route) => {
                ("`announce = \"route\"`", section.span_of(key::VIP_ANNOUNCE))
            }
        };
        let mut exclude = |what: &str, reason: &str, hint: &str| {
            findings.problem(&span, format!("{option} excludes {what}: {reason}"), hint);
        };
        if vip.has_address_owner() {
            exclude(
                "priority 255",
                "the address would be one node's own",
                "use 1 to 254, and a free address",
            );
        }
        if vip.vrrp.is_some() {
            exclude(
                "`vip.vrrp`",
                "keepalived needs one holder on its network",
                "finish the migration first",
            );
        }
        if vip.active == Active::Holder {
            continue;
        }
        let own: Vec<&Service> = services
            .iter()
            .filter(|service| service.listen.iter().any(|at| vip.is_served_at(at.ip())))
            .collect();
        if let Some(service) = own
            .iter()
            .find(|service| service.forward == Forward::Kernel)
        {
            exclude(
                &format!("`forward = \"kernel\"` of service {}", shown(&service.name)),
                "the backends answer to the virtual IP, so their packets would reach the wrong node",
                "use `forward = \"proxy\"`, or let the service listen only on another virtual IP",
            );
        }
        if is_too_many {
            let what = format!("more than {MAX_SPREAD_PORTS} ranges of ports");
            exclude(
                &what,
                "the holder compares each packet with them",
                "use consecutive ports in `listen` and `local_ports`",
            );
        }
        let has_local_ports = !vip.local_ports.is_empty();
        if own.is_empty() && !has_local_ports && !vip.addresses.is_empty() {
            let message = format!(
                "{option} needs a service that listens on the virtual IP, or `local_ports`"
            );
            findings.absence(
                &span,
                message,
                "for haproxy or nginx on the nodes, add their ports: `local_ports = [80, 443]`",
            );
        }
        vip.checks_spreading = has_local_ports || own.iter().any(|service| service.path_check);
    }
}

fn check_spread_by(vip: &Vip, section: &Section, findings: &mut Findings<'_>) {
    let span = section.span_of(key::VIP_SPREAD_BY);
    match (vip.spread_by, vip.announce, vip.active) {
        (SpreadBy::Connection, ..) | (_, Announce::Arp, Active::All) => {}
        (SpreadBy::Source, Announce::Route, _) => findings.problem(&span,
            "`announce = \"route\"` excludes `spread_by = \"source\"`: the router chooses the node",
            "remove it, and leave the ports out of the router's multipath hash; on Linux: `fib_multipath_hash_policy = 0`"),
        (SpreadBy::Source, Announce::Arp, Active::Holder) => findings.lint(&span,
            "`spread_by` has no effect without `active = \"all\"`",
            "remove it, or set `active = \"all\"`"),
    }
}
