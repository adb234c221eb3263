//! The messages and hints for the problems of backends.

use std::net::{IpAddr, SocketAddr};

use super::message::{RESTRICTIONS, Wording};
use crate::status::phrases::list;
use crate::status::problem_details::{BackendName, Unusable};
use chinthe_core::CheckFailure;

pub(crate) fn backend_on_node(_node: &str, backend: &BackendName, address: &IpAddr) -> Wording {
    Wording::of_cluster(
        format!(
            "`{backend}` gets no clients: {address} is on a node of the cluster, and `forward = \"kernel\"` works only with backends on other machines"
        ),
        "move the backend to another machine, or use `forward = \"proxy\"`",
    )
}

/// `vip` is the source address with `forward = "kernel"`, and `None` for the proxy.
pub(crate) fn few_source_ports(node: &str, backend: &BackendName, vip: &Option<IpAddr>) -> Wording {
    let Some(vip) = vip else {
        return Wording::of_node(
            format!(
                "`{node}` has run out of source ports for its connections to the backend `{backend}`; new clients wait, get another backend, or are closed"
            ),
            "add backend addresses, or widen `net.ipv4.ip_local_port_range`; the ports of closed connections can be reused only if \
                the node and the backend have TCP timestamps (`net.ipv4.tcp_timestamps`), and no firewall between them drops such connections",
        );
    };
    Wording::of_node(
        format!(
            "`{node}` is running out of source ports for its connections from {vip} to the backend `{backend}`; new clients may get no answer"
        ),
        "add backend addresses or VIPs, or use `forward = \"proxy\"`; a closed connection keeps its port for two minutes",
    )
}

/// `only_at` is the address of the backend's name that has the problem, unless all have it.
pub(crate) fn backend_refuses(
    node: &str,
    backend: &BackendName,
    only_at: &Option<SocketAddr>,
    is_silent: &bool,
) -> Wording {
    let at = list(" at ", only_at, ", ");
    if !is_silent {
        return Wording::of_node(
            format!(
                "connections of `{node}` to `{backend}`{at} fail, although no health check reports it as down"
            ),
            describe_unusable(Unusable::Refuses).1,
        );
    }
    Wording::of_cluster(
        format!("`{backend}`{at} has sent no reply to its last 10 clients"),
        &format!(
            "look at the backend and its log; `chinthe drain {backend}` takes it out of service, and a health check that sends a request would do that automatically; \
                for a protocol without replies, set `replies = false`"
        ),
    )
}

pub(crate) fn backend_unavailable(
    _node: &str,
    backend: &BackendName,
    failure: &CheckFailure,
) -> Wording {
    Wording::of_cluster(
        format!(
            "`{backend}` gets no clients, because its health check shows that it has another role, such as replica instead of primary: {failure}"
        ),
        "this is normal for a check with `tests_role`; the backend gets clients when it passes the check, for example after a promotion",
    )
}

pub(crate) fn backend_down(
    node: &str,
    backend: &BackendName,
    address: &str,
    failure: &Option<CheckFailure>,
    is_reached_elsewhere: &bool,
    has_other_role: &bool,
    only_at: &Option<SocketAddr>,
) -> Wording {
    let (reason, mut hint) = describe_failure(failure.as_ref(), *is_reached_elsewhere);
    if *has_other_role {
        hint = "no usable backend has the role that the check asks for; promote one, for example to the primary, or correct the `check`".into();
    }
    if let Some(address) = only_at {
        let message = format!("{address} of `{backend}` is down for `{node}`{reason}");
        return Wording::of_node(message, &hint);
    }
    let down = format!("`{backend}` ({address}) is down");
    if *is_reached_elsewhere {
        Wording::of_node(format!("{down} for `{node}`{reason}"), &hint)
    } else {
        Wording::of_cluster(down + &reason, &hint)
    }
}

pub(crate) fn lookup_fails(node: &str, backend: &BackendName, name: &str, reason: &str) -> Wording {
    Wording::of_node(
        format!("`{node}` can't resolve the name of `{backend}` ({name}): {reason}"),
        "look at the name and the name server; the last addresses stay in use, but only until the daemon restarts",
    )
}

/// The end of the message for a backend that is down, and what to do.
fn describe_failure(
    failure: Option<&CheckFailure>,
    is_reached_elsewhere: bool,
) -> (String, String) {
    const LOOK: &str = "look at the backend and its log";
    let Some(failure) = failure else {
        return (String::new(), LOOK.into());
    };
    let connect_hint = |hint| {
        if is_reached_elsewhere {
            "other nodes reach it: look at the routes of the nodes that don't, at the firewalls on the way, and at whether the backend is overloaded"
        } else {
            hint
        }
    };
    let command_hint =
        format!("look at the backend, and try the command of its check; {RESTRICTIONS}");
    let plain = &*failure.to_string();
    let (reason, hint) = match failure {
        CheckFailure::Resolve => (
            "its DNS name has no address",
            "look at the name and the name server",
        ),
        CheckFailure::Command(_) => (plain, &*command_hint),
        CheckFailure::Refused => (
            "it refuses connections",
            connect_hint("start the program that should listen there"),
        ),
        CheckFailure::Timeout => (
            "it does not answer",
            connect_hint("look at the host, its load, and firewalls"),
        ),
        CheckFailure::Unreachable => (
            "no route to host, or a packet filter rejects the connection",
            connect_hint("look at the host, the routes, and firewalls"),
        ),
        CheckFailure::Status(_) | CheckFailure::Answer(_) => (
            plain,
            "look at the backend's log; if the answer is right, correct the `check`, or set `tests_role = true` in it if replicas are meant to fail it",
        ),
        CheckFailure::TlsRefused => (plain, TLS_REFUSED_HINT),
        CheckFailure::Loop => (
            plain,
            "the address is a VIP or a node, at a port of the proxy, so connections would go in a circle; use the address of the real server",
        ),
        CheckFailure::Tls(_) => (
            plain,
            "look at the backend's TLS settings, and at `port` and `server_name` of the `check`",
        ),
        CheckFailure::Resources
        | CheckFailure::Closed
        | CheckFailure::Agent(_)
        | CheckFailure::NoAddress
        | CheckFailure::Other => (plain, LOOK),
    };
    (format!(": {reason}"), hint.to_owned())
}

/// What to do about [`CheckFailure::TlsRefused`].
pub const TLS_REFUSED_HINT: &str = "the server may need a cipher or a group that the check lacks: it offers TLS 1.2 and 1.3 with AES-GCM or ChaCha20, and ECDHE with X25519, P-256 or P-384. `type = \"tls-hello\"` accepts any TLS server. If the server demands a certificate or a name, set `certificate_file` or `server_name` of the `check`";

/// Why a backend gets no new connections, and what to do.
pub(super) fn describe_unusable(why: Unusable) -> (&'static str, &'static str) {
    const END_OVERRIDE: &str = "`chinthe ready SERVICE/BACKEND` ends a drain or maint";
    const END_DRAIN: &str = "the backend itself asks for no new clients, in its reply to the check; change that on the backend";
    match why {
        Unusable::Drained => ("is drained", END_OVERRIDE),
        Unusable::Maintenance => ("is in maintenance", END_OVERRIDE),
        Unusable::Down => (
            "is down",
            "repair a backend that is down; the status lists each one with the reason",
        ),
        Unusable::Empty => (
            "has no address",
            "`chinthe add SERVICE/BACKEND/ADDRESS` adds one; `chinthe events` shows which were removed",
        ),
        Unusable::Unchecked => (
            "has not been checked yet",
            "wait for the first health check",
        ),
        Unusable::ZeroWeight => (
            "has the weight 0",
            "raise the weight in the configuration, or with `chinthe weight`",
        ),
        Unusable::DrainedByAgent => ("is drained by its agent", END_DRAIN),
        Unusable::DrainedByCheck => ("is drained by its health check", END_DRAIN),
        Unusable::FailedCheck => (
            "has failed its last health check",
            "look at the backend, and at the firewalls on the way to it",
        ),
        Unusable::Refuses => (
            "does not accept connections",
            "start the program at the port in the backend's `address`; with a health `check` of that port, chinthe would mark the backend as down and use the others",
        ),
        Unusable::Standby => (
            "is not the writer",
            "the writer changes when it is down for most nodes, or with `chinthe switch`",
        ),
        Unusable::Stale => (
            "may be stale",
            "repair the writer, or the way to it; if it is lost for good, `chinthe switch SERVICE/BACKEND` makes a stale server the writer, without the later writes",
        ),
        Unusable::NotTried => (
            "was not tried",
            "this service ties clients to one backend (the primary, or by stickiness); they get another backend only when that one is marked down or drained",
        ),
    }
}
