//! Decides whether a service, or a local program at a VIP, has an outage. That follows from the
//! holders of the VIPs and from the problems of all nodes. The first line of the status, the status
//! page, the metrics and the critical alerts all show this one result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::status::{
    Checked, CheckedPath, Outage, PathError, PathFault, Problem, Status, SubjectKind, Verdict, Vip,
    local_port_name,
};
use chinthe_config::{self as config, Config};
use chinthe_wire::service_id;

/// Determines the outages of the services and VIPs, and stores them in `status`. `problems` has
/// each problem with the name of the node that reports it.
pub fn add_outages_to_status(status: &mut Status, config: &Config, problems: &[(&str, &Problem)]) {
    if problems.is_empty() {
        return;
    }
    // There can be thousands of problems of backends, and each service at each VIP is judged.
    let mut by_service = BTreeMap::<_, Vec<_>>::new();
    for &(node, problem) in problems {
        let subject = problem.subject(node);
        if subject.kind == SubjectKind::Service {
            by_service
                .entry(subject.to_string())
                .or_default()
                .push((node, problem));
        }
        for service in services_sharing_checked_port(problem, config) {
            by_service
                .entry(service.name.clone())
                .or_default()
                .push((node, problem));
        }
    }
    let problems_of = |service: &str| by_service.get(service).map_or(&[][..], Vec::as_slice);
    // A witness keeps the names of the services only in the second list.
    let own = config.services.iter().map(|service| &service.name);
    let witnessed = config.disabled_backends.iter().map(|(service, _)| service);
    let names: BTreeSet<_> = own.chain(witnessed).collect();
    let services: Vec<_> = names
        .into_iter()
        .map(|name| (service_id(name), name))
        .collect();

    for vip in &mut status.vips {
        let Some(configured) = config.vips.iter().find(|known| known.name == vip.name) else {
            continue;
        };
        vip.is_vacant = is_reported_without_holder(vip, problems);
        vip.outages = local_program_outages(configured, config, vip, problems);
        for &(id, name) in &services {
            if configured.services.contains(&id)
                && let Some(outage) = service_outage_at_vip(vip, name, problems_of(name))
            {
                vip.service_outages.insert(name.clone(), outage);
            }
        }
    }
    for service in status.services.iter_mut().filter(|service| service.enabled) {
        let name = &service.name;
        service.outage = if config.vips_of(service_id(name)).next().is_some() {
            let vips = status.vips.iter();
            vips.filter_map(|vip| vip.service_outages.get(name))
                .min()
                .copied()
        } else {
            // A service at no VIP gets clients on every node.
            find_outage_at_vips(name, &[], |_| true, problems_of(name))
        };
    }
}

/// The other services at the address of a failed path check. One check counts for all services that
/// share an address by their server names.
fn services_sharing_checked_port<'c>(
    problem: &Problem,
    config: &'c Config,
) -> Vec<&'c config::Service> {
    let Problem::PathFails {
        fault: PathFault::Check {
            service, address, ..
        },
    } = problem
    else {
        return Vec::new();
    };
    let mut services = config.services.iter();
    if !services.any(|own| own.name == *service && own.transport == config::Transport::Tcp) {
        return Vec::new();
    }
    let entries = [*address, chinthe_core::wildcard(*address)];
    let shares = |other: &&config::Service| entries.iter().any(|at| other.borrowed.contains(at));
    config.services.iter().filter(shares).collect()
}

/// Whether a VIP has no holder, and a node reports that as a problem. Nodes report it only when it
/// lasts longer than the short gap that each move has.
fn is_reported_without_holder(vip: &Vip, problems: &[(&str, &Problem)]) -> bool {
    vip.holder.is_none()
        && problems.iter().any(|(_, problem)| match problem {
            Problem::VipWithoutHolder { vip: name, .. } => *name == vip.name,
            _ => false,
        })
}

fn service_outage_at_vip(vip: &Vip, name: &str, problems: &[(&str, &Problem)]) -> Option<Outage> {
    if vip.holder.is_none() {
        return vip.is_vacant.then_some(Outage::NoHolder);
    }
    find_outage_at_vips(name, &[vip], |node| vip.share_of(node) > 0.0, problems)
}

/// The outages of the programs that serve a VIP's clients directly on the nodes, without the proxy,
/// by the name of their port or check. The result is for [`Vip::outages`].
fn local_program_outages(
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
        let mut own = problems.to_vec();
        own.retain(|(_, problem)| {
            !matches!(problem, Problem::PathFails { fault: PathFault::Check { service, .. } } if *service != name)
        });
        let mut outage = find_outage_at_vips(&name, &[vip], gets_clients, &own);
        if outage.is_none() && lacks_listener_on_serving_nodes(vip, *port, problems) {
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
fn lacks_listener_on_serving_nodes(vip: &Vip, port: u16, problems: &[(&str, &Problem)]) -> bool {
    serving_nodes(vip).all(|node| {
        problems.iter().any(|(seen_by, problem)| match problem {
            Problem::PathFails {
                fault: PathFault::NoListener { vip: name, address },
            } => seen_by == node && *name == vip.name && address.port() == port,
            _ => false,
        })
    })
}

/// The outage, if any, of the service or local port called `name` at these `vips`. Each of the VIPs
/// must have a holder, and `problems` must have no path checks of other ports.
///
/// A problem is an outage only on a node for which `gets_clients` is true. On other nodes it only
/// reduces redundancy.
fn find_outage_at_vips(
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
            Problem::ConnectionLimit {
                service,
                full_backends: Some(full),
                ..
            } if full.is_lasting => (service, Outage::Full),
            _ => return None,
        };
        (service == name && gets_clients(node)).then_some(outage)
    });
    let mut failed = BTreeMap::<(SocketAddr, Outage), BTreeSet<_>>::new();
    for &(checker, problem) in problems {
        if let Problem::PathFails {
            fault:
                PathFault::Check {
                    address,
                    path,
                    error,
                    ..
                },
        } = problem
        {
            let outage = match error {
                // Some clients are served.
                PathError::Lossy => continue,
                PathError::NoBackend => Outage::NoBackend,
                PathError::Refused | PathError::Unreachable | PathError::Silent => {
                    Outage::PortClosed
                }
            };
            failed
                .entry((*address, outage))
                .or_default()
                .insert((checker, path));
        }
    }
    let mut outages: BTreeSet<_> = of_nodes.collect();
    for ((_, outage), checks) in &failed {
        if vips
            .iter()
            .any(|vip| is_port_closed_on_serving_nodes(vip, checks))
        {
            outages.insert(*outage);
        }
    }
    outages.pop_first()
}

/// Whether a port is closed on all nodes that serve a VIP. `failed` has the port's failed path
/// checks (test connections along the clients' path), each with the node that runs it. On the
/// holder, the port counts as closed only if the checks of all checking nodes fail.
fn is_port_closed_on_serving_nodes(vip: &Vip, failed: &BTreeSet<(&str, &CheckedPath)>) -> bool {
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

/// The names of the nodes that get a VIP's new clients: all that share them (active/active), or
/// else the holder.
fn serving_nodes(vip: &Vip) -> impl Iterator<Item = &String> {
    let only_holder = if vip.shares.is_empty() {
        vip.holder.as_ref()
    } else {
        None
    };
    vip.shares.keys().chain(only_holder)
}
