//! Finds the options that exclude `active = "all"` and `announce = "route"`.

use crate::errors::{Findings, shown};
use crate::file::Section;
use crate::model::{
    Active, Announce, Forward, MAX_SPREAD_PORTS, Service, SpreadBy, Vip, spread_ports,
};
use crate::options as key;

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
