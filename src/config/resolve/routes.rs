//! Reads `vip.routes`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use super::lookups::positioned_addresses;
use super::unique::Unique;
use crate::errors::{Findings, shown};
use crate::file::Section;
use crate::model::{Destination, MAX_ROUTES, Route};
use crate::options as key;

/// The routes of a `[[vip]]`. Those without a gateway come first, because they can lead to the
/// gateway of another one.
pub(super) fn routes(vip: &Section, findings: &mut Findings<'_>) -> Vec<Route> {
    let addresses: Vec<IpAddr> = positioned_addresses(vip).map(|at| at.value.ip).collect();
    let mut seen = Unique::new("route");
    let mut routes = Vec::new();
    for row in vip.sections(key::VIP_ROUTES) {
        let (Some(to), Some(first)) = (row.get_at(key::VIP_ROUTES_TO), addresses.first()) else {
            continue;
        };
        let via = row.get(key::VIP_ROUTES_VIA);
        let network = match to.value {
            Destination::Network(network) => network.trunc(),
            Destination::Default if via.unwrap_or(*first).is_ipv4() => {
                IpNet::new_assert(Ipv4Addr::UNSPECIFIED.into(), 0)
            }
            Destination::Default => IpNet::new_assert(Ipv6Addr::UNSPECIFIED.into(), 0),
        };
        let has_version = |address: &IpAddr| address.is_ipv4() == network.addr().is_ipv4();
        if !via.iter().all(has_version) {
            let message = "`vip.routes`: `to` and `via` have different IP versions";
            findings.problem(
                &row.span_of(key::VIP_ROUTES_VIA),
                message,
                "use a gateway of the same version",
            );
        } else if let Some(source) = addresses.iter().copied().find(has_version) {
            let metric = row.get(key::VIP_ROUTES_METRIC);
            let route = Route {
                to: network.addr(),
                prefix: network.prefix_len(),
                via,
                metric,
                source,
            };
            seen.see(
                format!(
                    "{route}{}",
                    metric.map_or(String::new(), |metric| format!(" metric {metric}"))
                ),
                &to.span,
                findings,
            );
            routes.push(route);
        } else {
            let message = format!(
                "`vip.routes`: the virtual IP has no address of the IP version of {}",
                shown(&network.to_string())
            );
            findings.problem(
                &to.span,
                message,
                "move the route to a `[[vip]]` with such an address",
            );
        }
    }
    routes.sort_by_key(|route| route.via.is_some());
    routes
}

pub(super) fn not_too_many_routes(file: &Section, findings: &mut Findings<'_>) {
    let mut rows = file
        .sections(key::VIP)
        .iter()
        .flat_map(|vip| vip.sections(key::VIP_ROUTES));
    if let Some(row) = rows.nth(MAX_ROUTES) {
        let message = format!("the virtual IPs have more routes than the limit of {MAX_ROUTES}");
        findings.problem(
            &row.span,
            message,
            "use shorter prefixes, or a routing daemon",
        );
    }
}
