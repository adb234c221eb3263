//! The search for the problems of the cluster and its members.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;

use super::context::Search;
use crate::status::problem_details::{BackendName, WrongEntry};
use crate::status::problems::Problem;
use crate::status::snapshot::Snapshot;
use crate::status::subject::{Subject, SubjectKind};
use chinthe_core::{AdminState, BLOCKED_INTERVALS, MemberObservation, VoteCounting, Voters};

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
