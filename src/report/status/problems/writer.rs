//! The messages and hints for the problems of services with `balance = "single"`.

use super::message::Wording;
use crate::status::phrases::Excerpt;
use crate::status::problem_details::BackendName;

pub(crate) fn writer_pending(node: &str, service: &str) -> Wording {
    Wording::of_node(
        format!(
            "the clients of `{service}` wait on `{node}`: not all nodes have confirmed the writer"
        ),
        "repair the connection between the nodes, or stop the node that the others don't reach",
    )
}

pub(crate) fn several_primaries(_node: &str, service: &str, backends: &Excerpt<String>) -> Wording {
    let names = backends.text("", ", ", |name| format!("`{name}`"));
    Wording::of_cluster(
        format!("several servers of `{service}` pass the check for the writer's role: {names}"),
        "only the writer gets clients from chinthe; stop the others, or make them replicas of it",
    )
}

pub(crate) fn backend_stale(_node: &str, name: &BackendName) -> Wording {
    let name = format!("{}/{}", name.service, name.backend);
    Wording::of_cluster(
        format!(
            "`{name}` may be stale: it has been replaced as the writer, and isn't chosen again"
        ),
        &format!(
            "when it has the writer's data, run `chinthe ready {name}`, or `chinthe switch {name}`"
        ),
    )
}

pub(crate) fn writers_diverged(_node: &str, service: &str) -> Wording {
    Wording::of_cluster(
        format!("two writers of `{service}` have had clients during a partition"),
        "compare the data of the servers; `chinthe switch` to the right one ends this note; `quorum = \"majority\"` prevents two writers",
    )
}
