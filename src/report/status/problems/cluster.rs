//! The problems of the cluster and its members: the search for them, and then the message and the hint of each.

use std::net::IpAddr;
use std::time::Duration;

use super::Problem;
use super::message::Wording;
use super::search::Search;
use crate::status::phrases::{Excerpt, duration_text};
use crate::status::problem_details::BackendName;
use crate::status::problem_details::{Majority, Mismatch, Peer, WrongEntry};
use crate::status::snapshot::Snapshot;
use crate::status::subject::Subject;
use crate::status::subject::SubjectKind;
use chinthe_config::{APPLY_COMMAND, diff_command};
use chinthe_core::VoteCounting;
use chinthe_core::{AdminState, BLOCKED_INTERVALS, MemberObservation, Voters};
use jiff::Timestamp;
use std::collections::BTreeMap;

/// The end of a hint about a node that the configuration names.
const REMOVE_NODE: &str = "remove its address from the configuration file of all nodes (usually in `[cluster.nodes]`), and reload";

pub(super) fn find_member_problems(search: &mut Search<'_>) {
    let Snapshot { core, node, .. } = search.snapshot;
    let senders = core
        .cluster
        .members
        .iter()
        .filter(|member| member.is_only_multicast);
    search
        .found
        .extend(senders.map(|sender| only_multicast(&node.identity.name, sender.name())));
    let mut expected: Vec<_> = core.cluster.roster.nodes_expected_to_run().collect();
    expected.sort_by_key(|record| &record.name);
    for record in expected {
        let member = record.name.clone();
        if record.has_stopped() {
            search.found.push(Problem::NodeStopped { member });
        } else if record.is_dead() {
            search.found.push(Problem::MemberLost {
                member,
                is_named: record.is_named,
            });
        }
    }
    // A suspect member counts as running, because a few lost packets are enough to make it suspect.
    let mut members: Vec<_> = core.cluster.running_members().collect();
    members.sort_by_key(|member| member.name());
    for member in members {
        compare_with_member(search, member);
    }
}

/// Reports how a running member disagrees with this node: in its address, file, traffic, clock or voters.
fn compare_with_member(search: &mut Search<'_>, other: &MemberObservation) {
    let Snapshot {
        core, node, now, ..
    } = search.snapshot;
    let found = &mut search.found;
    let MemberObservation {
        address,
        advertisement,
        ..
    } = other;
    let member = || other.name().to_owned();
    let configured = node.config.cluster.nodes.get(other.name());
    if let Some(&configured) = configured.filter(|configured| *configured != address) {
        let entry = WrongEntry::Address {
            address: *address,
            configured,
        };
        found.push(Problem::NodeEntryWrong {
            name: member(),
            entry,
        });
    }
    if chinthe_config::hex(&advertisement.config) != node.digest {
        let older = if core.cluster.has_older_config(core.node.id, other.id) {
            Some(node.identity.name.clone())
        } else {
            core.cluster
                .has_older_config(other.id, core.node.id)
                .then(member)
        };
        found.push(Problem::ConfigurationDiffers {
            member: member(),
            address: *address,
            older,
        });
    }
    let limit = advertisement.interval.max(core.node.timing.interval) * BLOCKED_INTERVALS;
    if advertisement
        .time_since_receipt_from(core.node.id)
        .is_none_or(|silence| silence > limit)
    {
        found.push(Problem::OneWayTraffic {
            member: member(),
            sender: None,
        });
    }
    if advertisement.lacks_unicast_from(core.node.id) {
        found.push(only_multicast(other.name(), &node.identity.name));
    }
    let wall_clock = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or_default();
    let ahead = advertisement.clock_offset_ms(wall_clock, now.since(other.advertised_at));
    found.extend(Problem::of_clock(
        other.name(),
        Duration::from_millis(ahead.unsigned_abs()),
    ));
    if let Some((voters, _)) = &core.cluster.voters {
        found.extend(voter_problem(voters, other));
    }
}

fn only_multicast(member: &str, sender: &str) -> Problem {
    Problem::OneWayTraffic {
        member: member.into(),
        sender: Some(sender.into()),
    }
}

/// The problem to report if the running member `other` can't vote for this node: it is not in the
/// list of voters, has an incompatible list, or may not vote yet after its start.
fn voter_problem(voters: &Voters, other: &MemberObservation) -> Option<Problem> {
    let member = other.name().to_owned();
    if !voters.contains(other.id) {
        Some(Problem::VotersDiffer {
            member,
            is_listed: false,
        })
    } else if other.advertisement.voters.ids().is_empty() {
        // The member has `quorum = "none"`, which shows as another configuration.
        None
    } else if !voters.differs_by_at_most_one_node(&other.advertisement.voters) {
        Some(Problem::VotersDiffer {
            member,
            is_listed: true,
        })
    } else {
        (!other.advertisement.can_vote).then_some(Problem::VoterStarting { member })
    }
}

/// Finds node names in per-node options, such as `priority`, that no node has. If the option
/// also omits a member, the name is probably a typing error. Nothing is reported while a node
/// is missing, because the name may be that node's.
pub(super) fn find_unknown_node_names(search: &mut Search<'_>) {
    let Snapshot { core, node, .. } = search.snapshot;
    let cluster = &node.config.cluster;
    if !search.snapshot.missing_nodes().is_empty() {
        return;
    }
    let others = core
        .cluster
        .roster
        .nodes_expected_to_run()
        .map(|record| &*record.name);
    let members = others.chain([&*node.identity.name]).collect::<Vec<_>>();
    let mut unknown = BTreeMap::new();
    let mut compare = |option: &dyn Fn() -> String, names: Vec<&String>| {
        if members
            .iter()
            .any(|member| names.iter().all(|name| name != member))
        {
            for name in names {
                if core.cluster.roster.names().all(|known| known != name)
                    && !members.contains(&&**name)
                {
                    unknown.entry(name.clone()).or_insert_with(option);
                }
            }
        }
    };
    compare(
        &|| "`cluster.witness`".into(),
        cluster.witness.iter().collect(),
    );
    for vip in &node.config.vips {
        for (option, names) in [
            ("priority", vip.priority.nodes.keys().collect()),
            ("interface", vip.interface.nodes.keys().collect()),
            ("preempt", vip.preempt.nodes.keys().collect()),
            ("preempt_delay", vip.preempt_delay.nodes.keys().collect()),
        ] {
            compare(&|| format!("`{option}` of `{}`", vip.name), names);
        }
    }
    search.found.extend(
        unknown
            .into_iter()
            .map(|(name, option)| Problem::NodeEntryWrong {
                name,
                entry: WrongEntry::Name { option },
            }),
    );
}

/// Reports the nodes and backends that an operator has taken out of service.
pub(super) fn find_drained(search: &mut Search<'_>) {
    let nodes = search.snapshot.drained_nodes();
    let mut drained: Vec<_> = nodes
        .iter()
        .map(|node| SubjectKind::Member.named(node))
        .collect();
    for (service, observed) in search.snapshot.observed_services() {
        for (backend, observed) in service.backends.iter().zip(&*observed.backends) {
            // A backend also has the state that all of its addresses have.
            let of_addresses = observed.endpoints.iter().map(|one| one.admin).min();
            if observed.admin > of_addresses.unwrap_or_default() {
                drained.push(Subject::from(&BackendName::new(service, backend)));
            }
            let out = observed
                .endpoints
                .iter()
                .filter(|one| one.admin != AdminState::Ready);
            drained.extend(out.filter_map(|one| one.address).map(|address| {
                let mut name = BackendName::new(service, backend);
                name.backend = format!("{}/{address}", name.backend);
                Subject::from(&name)
            }));
        }
    }
    if !drained.is_empty() {
        search.found.push(Problem::Drained {
            targets: drained.into_iter().collect(),
        });
    }
}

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
            "use the node names that `chinthe status` lists under MEMBER, or give the nodes their names in `[cluster.nodes]`",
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
