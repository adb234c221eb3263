//! Whether a service or a local program has an outage, derived from the holders of its VIPs and the problems of all
//! nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use chinthe_config::{self as config, Config};
use chinthe_report::status::{
    Checked, CheckedPath, Outage, PathError, PathFault, Problem, Verdict, Vip, local_port_name,
};
use chinthe_wire::service_id;

/// The outage of a service, if it has one. `problems` has each problem with the node that sees it.
pub(super) fn of_service(
    service: &config::Service,
    config: &Config,
    vips: &[Vip],
    problems: &[(&str, &Problem)],
) -> Option<Outage> {
    if problems.is_empty() {
        return None;
    }
    let used: BTreeSet<_> = config.vips_of(service.id).map(|vip| &vip.name).collect();
    let vips: Vec<_> = vips.iter().filter(|vip| used.contains(&vip.name)).collect();
    let vacant = vips.iter().filter(|vip| vip.holder.is_none());
    let vacant: Vec<_> = vacant.map(|vip| &vip.name).collect();
    if vacant.is_empty() {
        let gets_clients = |node: &str| {
            config.gets_clients(service.id, |configured| {
                let vip = vips.iter().find(|vip| vip.name == configured.name);
                vip.is_some_and(|vip| vip.share_of(node) > 0.0)
            })
        };
        return at_vips(&service.name, &vips, gets_clients, problems);
    }
    // A VIP has no holder for a moment in each move. The problem appears only if that lasts.
    let is_lasting = problems.iter().any(|(_, problem)| match problem {
        Problem::VipWithoutHolder { vip, .. } => vacant.contains(&vip),
        _ => false,
    });
    is_lasting.then_some(Outage::NoHolder)
}

/// The outages of the services at a VIP, for [`Vip::outages`] on a witness. The status of a witness
/// lists no services, but its first line has to name the same outages as that of the other nodes.
pub(super) fn of_witnessed_services(
    configured: &config::Vip,
    config: &Config,
    vip: &Vip,
    problems: &[(&str, &Problem)],
) -> BTreeMap<String, Outage> {
    let mut outages = BTreeMap::new();
    if problems.is_empty() || vip.holder.is_none() {
        return outages;
    }
    // A witness keeps the names of the services only in this list.
    let names: BTreeSet<_> = config
        .disabled_backends
        .iter()
        .map(|(service, _)| service)
        .collect();
    for name in names {
        if !configured.services.contains(&service_id(name)) {
            continue;
        }
        let gets_clients = |node: &str| vip.share_of(node) > 0.0;
        if let Some(outage) = at_vips(name, &[vip], gets_clients, problems) {
            outages.insert(name.clone(), outage);
        }
    }
    outages
}

/// The outages of a VIP's local programs, for [`Vip::outages`].
pub(super) fn of_programs(
    configured: &config::Vip,
    config: &Config,
    vip: &Vip,
    problems: &[(&str, &Problem)],
) -> BTreeMap<String, Outage> {
    if problems.is_empty() || vip.holder.is_none() {
        return BTreeMap::new();
    }
    let of_port = |port: &u16| {
        let name = local_port_name(*port);
        let gets_clients = |node: &str| vip.share_of(node) > 0.0;
        let mut outage = at_vips(&name, &[vip], gets_clients, problems);
        if outage.is_none() && lacks_listener(vip, *port, problems) {
            outage = Some(Outage::NoListener);
        }
        Some((name, outage?))
    };
    let outages: BTreeMap<_, _> = vip.local_ports.iter().filter_map(of_port).collect();
    if !outages.is_empty() {
        return outages;
    }
    // Open ports outweigh the check of a process or of another port, which may be another program's.
    let has_open_ports = !vip.local_ports.is_empty()
        && (vip
            .path_checks
            .values()
            .any(|verdict| *verdict == Verdict::Up)
            || vip.own_path_checks.values().any(|works| *works));
    let failing = config.checks.iter().filter(|check| {
        let fails_on = |node: &String| {
            problems.iter().any(|(seen_by, problem)| {
                let Problem::CheckFails {
                    check: name,
                    checked,
                    ..
                } = problem
                else {
                    return false;
                };
                seen_by == node && *name == check.name && *checked != Checked::ProgramAtVip
            })
        };
        configured.program_checks.contains(&check.id)
            && (configured.has_port_of(check) || !has_open_ports)
            && serving_nodes(vip).all(fails_on)
    });
    failing
        .map(|check| (check.name.clone(), Outage::CheckFails))
        .collect()
}

/// Whether each node that serves a VIP reports that no program listens at one of its `local_ports`.
fn lacks_listener(vip: &Vip, port: u16, problems: &[(&str, &Problem)]) -> bool {
    serving_nodes(vip).all(|node| {
        problems.iter().any(|(seen_by, problem)| match problem {
            Problem::PathFails {
                fault: PathFault::NoListener { vip: name, address },
            } => seen_by == node && *name == vip.name && address.port() == port,
            _ => false,
        })
    })
}

/// The outage of the service or local port with this name, at VIPs that all have a holder.
///
/// A problem is an outage only on a node that `gets_clients`; elsewhere it costs only redundancy.
fn at_vips(
    name: &str,
    vips: &[&Vip],
    gets_clients: impl Fn(&str) -> bool,
    problems: &[(&str, &Problem)],
) -> Option<Outage> {
    let of_nodes = problems.iter().filter_map(|(node, problem)| {
        let (service, outage) = match problem {
            Problem::ServiceWithoutBackend {
                service,
                is_silent: true,
                ..
            } => (service, Outage::SilentBackends),
            Problem::ServiceWithoutBackend { service, .. } => (service, Outage::NoBackend),
            Problem::PortFull { service } => (service, Outage::Full),
            _ => return None,
        };
        (service == name && gets_clients(node)).then_some(outage)
    });
    let mut failed = BTreeMap::<SocketAddr, BTreeSet<_>>::new();
    for &(checker, problem) in problems {
        if let Problem::PathFails {
            fault:
                PathFault::Check {
                    service,
                    address,
                    path,
                    error,
                },
        } = problem
            && service == name
            && !matches!(error, PathError::Lossy | PathError::NoBackend)
        {
            failed.entry(*address).or_default().insert((checker, path));
        }
    }
    let has_closed_port = failed
        .values()
        .any(|failed| vips.iter().any(|vip| is_closed(vip, failed)));
    let mut outages: BTreeSet<_> = of_nodes.collect();
    if has_closed_port {
        outages.insert(Outage::PortClosed);
    }
    outages.pop_first()
}

/// Whether a port is closed on all nodes that serve a VIP. `failed` has its failed path checks,
/// each with the node that runs it.
fn is_closed(vip: &Vip, failed: &BTreeSet<(&str, &CheckedPath)>) -> bool {
    let fails_by_router = failed
        .iter()
        .any(|(_, path)| matches!(path, CheckedPath::Router { .. }));
    serving_nodes(vip).all(|node| {
        let of_node = failed.iter().filter(|(_, path)| match path {
            CheckedPath::Vip { vip: name, member } => *name == vip.name && member == node,
            CheckedPath::Tunnel { vip: name, member } => {
                fails_by_router && *name == vip.name && member == node
            }
            _ => false,
        });
        let checkers: BTreeSet<&str> = of_node.map(|(checker, _)| *checker).collect();
        let do_all_agree = vip
            .path_checks
            .keys()
            .all(|checker| checkers.contains(&**checker));
        !checkers.is_empty() && (do_all_agree || vip.holder.as_ref() != Some(node))
    })
}

/// The nodes that get a VIP's new clients.
fn serving_nodes(vip: &Vip) -> impl Iterator<Item = &String> {
    let only_holder = if vip.shares.is_empty() {
        vip.holder.as_ref()
    } else {
        None
    };
    vip.shares.keys().chain(only_holder)
}
