//! The messages and hints for the problems of services.

use super::backend::describe_unusable;
use super::message::Wording;
use crate::status::phrases::{Excerpt, list, names};
use crate::status::problem_details::{FullBackends, Unusable};
use chinthe_config::Failure;

pub(crate) fn service_without_backend(
    _node: &str,
    service: &str,
    backends: &Excerpt<(String, Unusable)>,
    is_silent: &bool,
) -> Wording {
    if *is_silent {
        return Wording::of_cluster(
            format!("no backend of `{service}` replies to its clients"),
            "look at the backends, and at whether they expect the PROXY protocol header of `send_proxy`; for a protocol without replies, set `replies = false`",
        );
    }
    let mut reasons = backends.text("", ", ", |(backend, why)| {
        format!("`{backend}` {}", describe_unusable(*why).0)
    });
    let mut hints = Vec::new();
    for (_, why) in &backends.first {
        let hint = describe_unusable(*why).1;
        if !hints.contains(&hint) {
            hints.push(hint);
        }
    }
    if hints.is_empty() {
        "it has none".clone_into(&mut reasons);
        hints.push("add a `[[service.backend]]`");
    }
    // Two hints are enough: the operator has to make only one backend usable.
    hints.truncate(2);
    Wording::of_cluster(
        format!("no backend of `{service}` is usable: {reasons}"),
        &hints.join("; "),
    )
}

pub(crate) fn listener_missing(node: &str, service: &str, failure: &Failure) -> Wording {
    let Failure { message, hint } = failure;
    Wording::of_node(
        format!("`{node}` can't serve `{service}`: {message}"),
        hint.as_deref().unwrap_or_default(),
    )
}

pub(crate) fn forwarding_blocked(node: &str, service: &str, chain: &str) -> Wording {
    Wording::of_node(
        format!(
            "the firewall of `{node}` drops the forwarded clients of `{service}`: no rule of `{chain}` admits them"
        ),
        "`sudo chinthe doctor` on that node prints the commands that add a rule",
    )
}

pub(crate) fn forwarding_uncertain(node: &str, service: &str, chain: &str) -> Wording {
    Wording::of_node(
        format!(
            "the firewall of `{node}` may drop the forwarded clients of `{service}`: that depends on the rules of `{chain}`"
        ),
        "unless you have limited the sources on purpose, run `sudo chinthe doctor` on that node",
    )
}

pub(crate) fn connection_limit(
    node: &str,
    service: &str,
    main_source: &Option<chinthe_config::Confidential>,
    is_own_limit: &bool,
    full_backends: &Option<FullBackends>,
) -> Wording {
    if let Some(full) = full_backends {
        return backends_full(service, full);
    }
    let source = list(", most of them from ", main_source, "");
    let message = format!(
        "`{service}` is full: it has as many connections on `{node}` as its limit allows{source}"
    );
    let limit = if *is_own_limit {
        "the service's `max_connections`"
    } else {
        "`proxy.max_connections` and `LimitNOFILE` in the systemd unit"
    };
    let hint = format!(
        "further clients wait; `chinthe clients` shows who has the connections; raise {limit}, or limit single clients with `max_connections_per_source`"
    );
    Wording::of_node(message, &hint)
}

const RAISE_BACKEND_LIMIT: &str = "`chinthe clients` shows who has the connections; raise the backend's `max_connections`, or add a backend";

fn backends_full(service: &str, full: &FullBackends) -> Wording {
    let effect = if full.is_lasting {
        "keeps turning clients away"
    } else {
        "has turned a client away"
    };
    let names = full.names.text("", ", ", |name| format!("`{name}`"));
    let cause = if full.names.shown().len() == 1 {
        "has as many connections as its"
    } else {
        "have as many connections as their"
    };
    let message = format!("`{service}` {effect}: {names} {cause} `max_connections` allows");
    Wording::of_cluster(message, RAISE_BACKEND_LIMIT)
}

pub(crate) fn port_full(node: &str, service: &str) -> Wording {
    Wording::of_node(
        format!("`{service}` is full on `{node}`: new clients get no reply there"),
        "the program is at its limit of connections, or hangs; `ss -ltn` on that node shows the waiting clients as Recv-Q",
    )
}

pub(crate) fn limit_near(
    node: &str,
    service: &Option<String>,
    backends: &Excerpt<String>,
) -> Wording {
    if !backends.shown().is_empty() {
        let message = format!(
            "the clients{} use over 80 % of the `max_connections`{}",
            names(" of ", service),
            backends.text(" of ", ", ", |name| format!("`{name}`"))
        );
        return Wording::of_cluster(message, RAISE_BACKEND_LIMIT);
    }
    Wording::of_node(
        format!(
            "`{node}` uses over 80 % of its connection limit{}",
            names(" for ", service)
        ),
        "at the limit new clients wait; `chinthe clients` shows who has the connections; raise `max_connections`",
    )
}
