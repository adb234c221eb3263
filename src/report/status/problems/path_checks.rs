//! The messages and hints for the problems of path checks.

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
                    format!("this was a test connection, and clients probably fail in the same way. `sudo chinthe doctor` on `{member}` prints the commands that open the port; look at its routes, too"),
                ),
                CheckedPath::Tunnel { vip, member } => (
                    format!("`{service}` through the tunnel of `{vip}` ({address}) on `{member}`"),
                    "the nodes pass the packets of open connections to each other through this tunnel. The firewall of the unreachable node has to admit clients on the interface `chinthe0`, without strict reverse path filtering".to_owned(),
                ),
                CheckedPath::Router { vip } => (
                    format!("`{service}` through `{vip}` ({address}) by way of its router"),
                    "look at the nodes' BGP sessions and firewalls, and at the router's routes to the VIP; the check follows the default route".to_owned(),
                ),
                CheckedPath::Node { member } => (
                    format!("`{service}` on `{member}` ({address})"),
                    format!("this was a test connection; after a failover to `{member}`, clients would probably fail in the same way. Open the port in its firewall: `sudo chinthe doctor` there prints the commands"),
                ),
                CheckedPath::Backend { source } => (
                    format!("the backend {address} of `{service}` from {source}"),
                    "first check that the backend runs, and listens at this port. If it does: with `forward = \"kernel\"` its connections come from the VIP, so it needs a route to that address, and its firewall has to admit it".to_owned(),
                ),
            };
            let is_local_port = *service == local_port_name(address.port());
            let hint = if *error == PathError::NoBackend {
                "start or repair the backends of the service: direct connections to them fail, too"
            } else if *error == PathError::Lossy {
                "first check that each backend of the service runs. If they all do, look for packet loss or a packet filter on the way to them"
            } else if is_local_port && *error == PathError::Refused {
                "start the program on the node that refuses the connection; `ss -ltn` shows whether it listens at this port and IP version. `path_check = false` of the VIP turns the check off"
            } else if is_local_port {
                "`sudo chinthe doctor` on the unreachable node prints the commands that open the port; if its firewall may admit only clients, set `path_check = false` for the VIP"
            } else {
                &hint
            };
            let reason = match error {
                PathError::Refused => "the connection is refused",
                PathError::Unreachable => {
                    "no route to host, or a packet filter rejects the connection"
                }
                PathError::Silent => "there is no answer",
                PathError::Lossy => {
                    "some of the test connections fail, perhaps those to one of its backends"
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
            "compare `ip route` and `ip -6 route` on the nodes; meanwhile the other nodes serve the clients",
        ),
        PathFault::Gateway { vip } => Wording::of_node(
            format!(
                "the gateway of `{node}` doesn't answer, so that node can't serve clients of `{vip}` in other networks"
            ),
            "compare `ip route` and `ip -6 route` on the nodes; meanwhile the other nodes serve the clients",
        ),
        PathFault::NoListener { vip, address } => Wording::of_node(
            format!(
                "no program on `{node}` listens at {address}, which is in `local_ports` of `{vip}`"
            ),
            "start the program there; `ss -ltn` shows the addresses at which it listens",
        ),
        PathFault::Unanswered { vip, address } => Wording::of_node(
            format!(
                "other nodes could not reach {address} when `{node}` held `{vip}`, and nothing shows that the port answers again"
            ),
            &format!(
                "`sudo chinthe doctor` on that node shows whether its firewall rejects the port; after the repair, `chinthe move {vip} {node}` tries the node again"
            ),
        ),
        PathFault::Spreading {
            vip,
            mtu: Some(mtu),
        } => Wording::of_node(
            format!(
                "`{node}` gets no share of the clients of the active/active VIP `{vip}`: the VIP's holder can pass small packets on to it, but not packets of its full MTU, {mtu} bytes"
            ),
            "give the VIP's interface the same MTU on all nodes and on their switch ports; `ip link` shows it",
        ),
        PathFault::Spreading { vip, mtu: None } => Wording::of_node(
            format!(
                "`{node}` gets no share of the clients of the active/active VIP `{vip}`: the network drops the packets that the VIP's holder passes on to it, or its replies"
            ),
            "the switch or hypervisor has to accept foreign source addresses from the nodes; a VIP with `announce = \"route\"` needs port 7782/udp between them",
        ),
        PathFault::Firewall { chains, ports } => Wording::of_node(
            format!(
                "test connections from other nodes fail, and the firewall of `{node}` drops packets{}{}",
                chains.text(" in the chain ", ", ", String::clone),
                ports.text("; the tests fail at ", ", ", String::clone)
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
                "test connections (path checks) from `{node}` to `{service}` at {address} fail, although real clients arrive there"
            ),
            "clients are not affected. Let the firewall at that address admit the nodes' addresses without a rate limit; or set `path_check = false` for the service, or for the VIP of a local port",
        )
    } else {
        Wording::of_node(
            format!(
                "`{node}` can't reach `{service}` at {address}, the address of another node; the port is not open on any other node that it has tested"
            ),
            "the nodes test each other's ports, to find a closed port before a failover. That doesn't work for this port until you open it: `sudo chinthe doctor` on each node prints the commands",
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
             If `notify` starts a slow program, first raise `notify_timeout`; if it needs more than 30 s to move the address, set `path_check = false`"
        ),
    )
}
