//! The messages and hints for the problems of the cluster and its members.

use std::net::IpAddr;
use std::time::Duration;

use super::message::Wording;
use crate::status::phrases::{Excerpt, duration_text};
use crate::status::problem_details::{Majority, Mismatch, Peer, WrongEntry};
use crate::status::subject::Subject;
use chinthe_config::{APPLY_COMMAND, diff_command};

/// The end of a hint about a node that the configuration names.
const REMOVE_NODE: &str = "remove its address from the configuration file of all nodes (usually in `[cluster.nodes]`), and reload";

pub(crate) fn no_majority(_node: &str, _cluster: &str, majority: &Majority) -> Wording {
    let Majority {
        present,
        expected_nodes,
        needed,
    } = majority;
    let numbers = format!("{present} of {expected_nodes} nodes are present, {needed} are needed");
    Wording::of_cluster(
        format!("no majority: {numbers} to hold a VIP"),
        "with `quorum = \"majority\"`, a node holds a VIP only while it reaches more than half of the nodes. Start the missing nodes; if they run, look at the network, and allow 7780/udp between the nodes in both directions",
    )
}

pub(crate) fn voters_differ(node: &str, member: &str, is_listed: &bool) -> Wording {
    if *is_listed {
        Wording::of_node(
            format!(
                "`[cluster.nodes]` of `{member}` and `{node}` differ by more than one node: they give each other no votes, so there may be no majority for holding a VIP"
            ),
            "copy the configuration file that most nodes have to the node with the wrong list, and restart chinthe there",
        )
    } else {
        Wording::of_node(
            format!(
                "`{member}` is not in `[cluster.nodes]` of `{node}`: its vote doesn't count for the majority that a node needs to hold a VIP"
            ),
            "add the node to `[cluster.nodes]` with `chinthe edit`; if it doesn't belong to the cluster, stop chinthe on it",
        )
    }
}

pub(crate) fn voter_starting(_node: &str, member: &str) -> Wording {
    Wording::of_cluster(
        format!(
            "`{member}` doesn't vote yet, so it doesn't count for the majority that a node needs to hold a VIP"
        ),
        "this ends by itself: after its start, or after a reload that turns `quorum` on, a node waits a little longer than `cluster.hang_timeout` before it votes. Don't stop another node until then",
    )
}

pub(crate) fn peer_refused(node: &str, peer: &Peer, mismatch: &Mismatch) -> Wording {
    let (reason, hint) = match mismatch {
        Mismatch::SameName => {
            let message =
                format!("{peer} has the same name as `{node}`: they refuse each other's messages");
            let hint =
                "give each machine its own host name, or name the nodes in `[cluster.nodes]`";
            return Wording::of_node(message, hint);
        }
        Mismatch::Cluster => (
            "its `cluster.name` differs",
            "use the same name in the files of both nodes, or, if that node belongs to another cluster, remove its address from the configuration file",
        ),
        Mismatch::Version => (
            "its version of chinthe is incompatible",
            "this node takes no VIP while the other version runs; install the same version on all nodes, and restart them as the changelog describes",
        ),
        Mismatch::Secret => (
            "it has another secret",
            "copy the cluster's secret file to the node that has another one, and restart that node",
        ),
    };
    Wording::of_node(
        format!("`{node}` refuses the messages of {peer}: {reason}"),
        hint,
    )
}

pub(crate) fn member_lost(_node: &str, member: &str, is_named: &bool) -> Wording {
    let removal = if *is_named {
        REMOVE_NODE.to_owned()
    } else {
        format!("run `chinthe forget {member}`")
    };
    let hint = format!(
        "check that its machine is up, that chinthe runs there, and that 7780/udp passes between the nodes; if it is gone for good, {removal}"
    );
    Wording::of_cluster(format!("`{member}` is unreachable"), &hint)
}

pub(crate) fn member_missing(_node: &str, peer: &Peer) -> Wording {
    let hint = &format!(
        "start chinthe there, and allow 7780/udp between the nodes in both directions; `chinthe doctor` tests the connection; if the node is gone for good, {REMOVE_NODE}"
    );
    Wording::of_cluster(
        format!(
            "{peer} is missing: the configuration names this node, but no message arrives from it"
        ),
        hint,
    )
}

pub(crate) fn one_way_traffic(node: &str, member: &str, sender: &Option<String>) -> Wording {
    let hint = format!(
        "allow 7780/udp between the nodes in both directions; `sudo chinthe doctor` on `{member}` prints the commands for its firewall"
    );
    if let Some(sender) = sender {
        Wording::of_cluster(
            format!(
                "`{member}` receives only the multicast messages of `{sender}`; the unicast messages to its port 7780/udp don't arrive"
            ),
            &hint,
        )
    } else {
        let message = format!(
            "`{member}` receives nothing from `{node}`, although `{node}` receives its messages: the traffic between the nodes is blocked in one direction"
        );
        Wording::of_node(message, &hint)
    }
}

/// `older` is the one of the two nodes that has the older file, if that is known.
pub(crate) fn configuration_differs(
    node: &str,
    member: &str,
    address: &IpAddr,
    older: &Option<String>,
) -> Wording {
    let age = match older {
        Some(older) => format!("; `{older}` has the older file"),
        None => String::new(),
    };
    let diff = diff_command(&address.to_string());
    let hint = &format!(
        "on `{node}`, `{diff}` shows the differences; run `{APPLY_COMMAND}` on the node that has the right file"
    );
    Wording::of_node(
        format!("the configuration of `{member}` differs from that of `{node}`{age}"),
        hint,
    )
}

pub(crate) fn clocks_differ(node: &str, member: &str, difference: &Duration) -> Wording {
    let first = node.min(member);
    let second = node.max(member);
    let difference = duration_text(difference.as_secs_f64().round() as u64);
    let hint =
        "set up time synchronisation on both, for example chrony; `timedatectl` shows its state";
    Wording::of_node(
        format!("the clocks of `{first}` and `{second}` differ by {difference}"),
        hint,
    )
}

pub(crate) fn node_entry_wrong(_node: &str, name: &str, entry: &WrongEntry) -> Wording {
    match entry {
        WrongEntry::Address {
            address,
            configured,
        } => {
            let message = format!(
                "`{name}` has the address {address}, but `[cluster.nodes]` says {configured}"
            );
            Wording::of_cluster(
                message,
                "correct the configuration on all nodes, or give the node its address back",
            )
        }
        WrongEntry::Name { option } => Wording::of_cluster(
            format!("no node is called `{name}`, so its entry in {option} has no effect"),
            "use the node names that `chinthe status` lists under NODE, or give the nodes their names in `[cluster.nodes]`",
        ),
    }
}

pub(crate) fn node_stopped(_node: &str, member: &str) -> Wording {
    Wording::of_cluster(
        format!("`{member}` has stopped"),
        &format!(
            "chinthe was shut down cleanly on that node; `systemctl start chinthe` there starts it again. If the node is gone for good, {REMOVE_NODE}"
        ),
    )
}

pub(crate) fn drained(_node: &str, targets: &Excerpt<Subject>) -> Wording {
    Wording::of_cluster(
        targets.text(
            "taken out of service by an operator (drain or maint): ",
            ", ",
            |target| format!("`{target}`"),
        ),
        "`chinthe ready SERVICE/BACKEND` puts a backend back into service, and `chinthe ready --node NODE` a node",
    )
}
