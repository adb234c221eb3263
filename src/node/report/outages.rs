//! Whether a service has an outage, derived from the holders of its VIPs and the problems of all
//! nodes.

use std::collections::{BTreeMap, BTreeSet};

use chinthe_config::{self as config, Config};
use chinthe_core::paths::addresses_at;
use chinthe_report::status::{CheckedPath, Outage, PathError, PathFault, Problem, Vip};

/// The outage of a service, if it has one. `problems` has each problem with the node that sees it.
pub(super) fn of_service(
    service: &config::Service,
    config: &Config,
    vips: &[Vip],
    problems: &[(&str, &Problem)],
) -> Option<Outage> {
    let is_vacant = |vip: &Vip| vip.holder.is_none();
    if problems.is_empty() && !vips.iter().any(is_vacant) {
        return None;
    }
    let listens_at = |vip: &&config::Vip| {
        vip.ips()
            .any(|ip| addresses_at(ip, &service.listen).next().is_some())
    };
    let used: BTreeSet<_> = config
        .vips
        .iter()
        .filter(listens_at)
        .map(|vip| &vip.name)
        .collect();
    let vips: Vec<_> = vips.iter().filter(|vip| used.contains(&vip.name)).collect();
    // A problem is an outage only on a node that gets the service's clients; elsewhere it costs
    // only redundancy. If the service listens at no VIP, every node gets clients.
    let gets_clients =
        |node: &str| vips.is_empty() || vips.iter().any(|vip| vip.share_of(node) > 0.0);

    let mut outages = BTreeSet::new();
    if vips.iter().any(|vip| is_vacant(vip)) {
        outages.insert(Outage::NoHolder);
    }
    // The nodes whose path checks fail, grouped by the VIP, its holder and the checked address.
    let mut failing = BTreeMap::<_, BTreeSet<_>>::new();
    for &(node, problem) in problems {
        match problem {
            Problem::ServiceWithoutBackend { service: name, .. }
                if *name == service.name && gets_clients(node) =>
            {
                outages.insert(Outage::NoBackend);
            }
            Problem::ServiceSilent { service: name }
                if *name == service.name && gets_clients(node) =>
            {
                outages.insert(Outage::SilentBackends);
            }
            Problem::PathFails {
                fault:
                    PathFault::Check {
                        service: name,
                        address,
                        path: CheckedPath::Vip { vip, member },
                        error: PathError::Refused | PathError::Unreachable | PathError::Silent,
                    },
            } if *name == service.name => {
                failing
                    .entry((vip, member, address))
                    .or_default()
                    .insert(node);
            }
            _ => {}
        }
    }
    for ((name, member, _), nodes) in failing {
        let is_closed = |vip: &&Vip| {
            let is_checked_there = vip.name == *name && vip.holder.as_ref() == Some(member);
            is_checked_there
                && vip
                    .path_checks
                    .keys()
                    .all(|checker| nodes.contains(&**checker))
        };
        if vips.iter().any(is_closed) {
            outages.insert(Outage::PortClosed);
        }
    }
    outages.first().copied()
}
