//! The messages and hints for problems of path checks.

use std::net::SocketAddr;

use super::message::Wording;
use crate::status::problem_details::{CheckedPath, PathError, PathFault, local_port_name};

pub(crate) fn path_fails(node: &str, fault: &PathFault) -> Wording {
    match fault {
        PathFault::Check {
            service,
            address,
            path,
            error,
        } => {
            let (destination, hint) = match path {
                CheckedPath::Vip { vip, member } => (
                    format!("`{service}` through `{vip}` ({address}) on `{member}`"),
                    "`sudo chinthe doctor` on that node prints the commands that open the port; look at its routes, too",
                ),
                CheckedPath::Tunnel { vip, member } => (
                    format!("`{service}` through the tunnel of `{vip}` ({address}) on `{member}`"),
                    "open connections need it: that node's firewall has to admit clients on `chinthe0`, without a strict check of the reverse path",
                ),
                CheckedPath::Router { vip } => (
                    format!("`{service}` through `{vip}` ({address}) by way of its router"),
                    "look at the nodes' BGP sessions and firewalls, and at the router's routes to the VIP; the check follows the default route",
                ),
                CheckedPath::Node { member } => (
                    format!("`{service}` on `{member}` ({address})"),
                    "open the port in that node's firewall before a failover; `sudo chinthe doctor` there prints the commands",
                ),
                CheckedPath::Backend { source } => (
                    format!("the backend {address} of `{service}` from {source}"),
                    "with `forward = \"kernel\"` a backend sees the VIP as its client: it needs a route to that address, and its firewall has to admit it",
                ),
            };
            let is_local_port = *service == local_port_name(address.port());
            let hint = if is_local_port && *error == PathError::Refused {
                "start the program on that node; `ss -ltn` shows whether it listens at this port and IP version. `path_check = false` of the VIP turns the check off"
            } else if is_local_port {
                "`sudo chinthe doctor` on that node prints the commands that open the port; if its firewall may admit only clients, set `path_check = false` for the VIP"
            } else {
                hint
            };
            let reason = match error {
                PathError::Refused => "the connection is refused",
                PathError::Unreachable => "there is no way to it",
                PathError::Silent => "there is no answer",
                PathError::Lossy => {
                    "a part of the attempts fails, perhaps those to one of its backends"
                }
                PathError::NoBackend => "its backends accept no connections",
            };
            Wording::of_node(
                format!("`{node}` can't reach {destination}: {reason}"),
                hint,
            )
        }
        PathFault::DefaultRoute { vip } => Wording::of_node(
            format!(
                "`{node}` lacks a default route that other nodes have, so it can't answer all clients of `{vip}`"
            ),
            "compare `ip route` and `ip -6 route` on the nodes; meanwhile the others serve the clients",
        ),
        PathFault::Gateway { vip } => Wording::of_node(
            format!(
                "the gateway of `{node}` doesn't answer, so that node can't serve clients of `{vip}` in other networks"
            ),
            "compare `ip route` and `ip -6 route` on the nodes; meanwhile the others serve the clients",
        ),
        PathFault::NoListener { vip, address } => Wording::of_node(
            format!(
                "no program on `{node}` listens at {address}, which is in `local_ports` of `{vip}`"
            ),
            "start the program there; `ss -ltn` shows the addresses at which it listens",
        ),
        PathFault::Spreading {
            vip,
            mtu: Some(mtu),
        } => Wording::of_node(
            format!(
                "`{node}` gets no share of `{vip}`: packets of its MTU, {mtu} bytes, don't pass the holder, but small ones do"
            ),
            "give the VIP's interface the same MTU on all nodes and on their switch ports; `ip link` shows it",
        ),
        PathFault::Spreading { vip, mtu: None } => Wording::of_node(
            format!(
                "`{node}` gets no share of `{vip}`: the network drops the packets that the holder passes on, or the answers"
            ),
            "the switch or hypervisor has to accept foreign source addresses from the nodes; a route needs port 7782/udp between them",
        ),
        PathFault::Firewall { chains, ports } => Wording::of_node(
            format!(
                "a path check fails, and the firewall of `{node}` drops packets{}{}",
                chains.text(" in ", ", ", String::clone),
                ports.text("; the checks need ", ", ", String::clone)
            ),
            "`sudo chinthe doctor` on that node prints the commands for ufw, firewalld or nftables",
        ),
    }
}

pub(crate) fn path_check_blocked(
    node: &str,
    service: &str,
    address: &SocketAddr,
    are_clients_seen: &bool,
) -> Wording {
    if *are_clients_seen {
        Wording::of_node(
            format!(
                "the path check of `{service}` from `{node}` to {address} fails, although clients arrive there"
            ),
            "let that firewall admit the nodes' addresses without a rate limit; or set `path_check = false` for the service, or for the VIP of a local port",
        )
    } else {
        Wording::of_node(
            format!(
                "`{node}` can't reach `{service}` at {address}, and finds that port open on no other node either"
            ),
            "`sudo chinthe doctor` on that node prints the commands that open it; until then, the nodes can't check this port for each other",
        )
    }
}

pub(crate) fn path_avoided(node: &str, vip: &str) -> Wording {
    Wording::of_node(
        format!(
            "`{vip}` does not return to `{node}`: other nodes could not reach its services there"
        ),
        &format!(
            "the log has the failed checks; after the repair, `chinthe move {vip} {node}` tries the node again. \
             If `notify` needs more than 30 s to start the program or to move the address, first set `path_check = false`"
        ),
    )
}
