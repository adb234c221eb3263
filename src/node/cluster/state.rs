//! The state that members share by gossip: the values that this node publishes, and the values of
//! the others.
//!
//! Gossip distributes state that may arrive late: health views, operator overrides, reload
//! requests, addresses. No takeover depends on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::cluster::clock_offsets::{ClusterClocks, wall_clock_unix_ms};
use crate::cluster::gossip_keys;
use crate::cluster::reload_messages::{ClusterReloadView, ReloadParticipant, ReloadRequestsByNode};
use crate::cluster::roster;
use crate::setup::Node;
use chinthe_config::Check;
use chinthe_core::{CheckId, HealthInput, Services};
use chinthe_core::{Input, MemberId, Members, Roster, Time, Verdict};
use chinthe_peers::gossip::{Directory, Entry, STATE};
use chinthe_report::status::MemberValues;
use chinthe_wire::member_id;

/// The gossip values of the other members, and the state that this node derives from them. Cloning
/// it is cheap.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterState {
    /// The other members' gossip values as they last arrived.
    pub(crate) directory: Arc<Directory>,
    /// What this node has read of each member's overrides, by the member's name.
    overrides: BTreeMap<String, gossip_keys::OverrideReader>,
    /// Each member's health check results for all backends, as last passed to the core.
    /// [`gossip_keys::parse_health_views`] defines the order.
    health_views: BTreeMap<MemberId, Arc<[Verdict]>>,
    pub(crate) others: MemberValues,
    /// When the first node started since all nodes were last stopped, in milliseconds since the epoch.
    /// Each node publishes the earliest time that it knows, so all have the same one.
    pub(crate) started: u64,
    is_synced: bool,
}

/// The work for the control loop that results from new gossip values: inputs for the core, and
/// other nodes' requests in a cluster reload.
#[derive(Debug, Default)]
pub(crate) struct GossipChanges {
    pub(crate) inputs: Vec<Input>,
    pub(crate) reload_requests: ReloadRequestsByNode,
}

impl ClusterState {
    /// The state of a node that has received no gossip yet. It takes the current time as the
    /// cluster's start.
    pub(crate) fn new() -> Self {
        Self {
            started: wall_clock_unix_ms(),
            ..Self::default()
        }
    }

    /// Stores what the other members have published by gossip, such as health verdicts and operator
    /// overrides.
    pub(crate) fn set_gossip_directory(&mut self, directory: Directory) {
        self.directory = Arc::new(directory);
    }

    /// Clears the stored health check results of the other members, so that the next evaluation
    /// passes all of them to the core again. Call this after a reload, in which the core drops
    /// them.
    pub(crate) fn invalidate_health_views(&mut self) {
        self.health_views.clear();
    }

    /// Derives the inputs for the core and the reload requests from the members' stored gossip
    /// values. Call this when these values, the configuration or the list of nodes have changed.
    /// `is_present` returns whether a member is running.
    pub(crate) fn evaluate_gossip(
        &mut self,
        node: &Node,
        is_present: impl Fn(MemberId) -> bool,
        clocks: ClusterClocks<'_>,
    ) -> GossipChanges {
        let Node { config, digest, .. } = node;
        let directory = Arc::clone(&self.directory);
        self.overrides
            .retain(|name, _| directory.members.contains_key(name));
        let mut changes = GossipChanges::default();
        let mut others = MemberValues {
            passed_on_several: std::mem::take(&mut self.others.passed_on_several),
            ..MemberValues::default()
        };
        for (name, entry) in &directory.members {
            let member = member_id(name);
            // A member that has left may have published overrides that no other node had received
            // before.
            let reader = self.overrides.entry(name.clone()).or_default();
            changes
                .inputs
                .extend(reader.read(member, &entry.values, clocks));
            if let Some(started) = gossip_keys::parse_cluster_start_time(&entry.values) {
                self.started = self.started.min(started);
            }
            if entry.has_left() {
                continue;
            }
            let results = gossip_keys::parse_check_results(&entry.values, config, digest);
            others
                .check_results
                .extend(results.map(|results| (member, results)));
            others
                .problems
                .insert(name.clone(), gossip_keys::parse_problems(&entry.values));
            others
                .secret_ids
                .insert(name.clone(), gossip_keys::parse_secret_ids(&entry.values));
            let request = gossip_keys::parse_reload_request(&entry.values, &node.identity.name);
            changes
                .reload_requests
                .extend(request.map(|request| (name.clone(), request)));
            if is_present(member) {
                changes
                    .inputs
                    .extend(self.update_health_views(member, entry, node));
            }
            // A new daemon's entry is empty until its values have arrived.
            if is_present(member) && entry.values.contains_key(STATE) {
                changes.inputs.push(Input::Gossip {
                    member,
                    values: gossip_keys::parse_member_gossip(&entry.values),
                    wall_clock: clocks.wall,
                });
            }
        }
        self.others = others;
        changes
    }

    /// Updates the set of the `[[check]]`s that have passed on two nodes at once, from the present
    /// results and from the sets of the other nodes. Returns whether it has changed.
    pub(crate) fn record_checks_passing_on_several(
        &mut self,
        checks: &[Check],
        services: &Services,
        is_present: impl Fn(MemberId) -> bool,
    ) -> bool {
        let before = std::mem::take(&mut self.others.passed_on_several);
        let entries = self.directory.members.values();
        let reported: BTreeSet<_> = entries
            .flat_map(|entry| gossip_keys::parse_passed_on_several(&entry.values))
            .collect();
        let has_passed = |id: &CheckId| {
            let members = self.others.check_results.iter();
            let results = members
                .filter(|(member, _)| is_present(**member))
                .filter_map(|(_, results)| results.get(id).copied())
                .chain([services.check_result(*id)]);
            let passing = results.filter(|result| result.verdict == Verdict::Up);
            before.contains(id) || reported.contains(id) || passing.count() >= 2
        };
        self.others.passed_on_several =
            checks.iter().map(|one| one.id).filter(has_passed).collect();
        self.others.passed_on_several != before
    }

    /// Stores a member's health check results for all backends, from its gossip `entry`. Returns an
    /// input for the core for each service whose results have changed.
    fn update_health_views(&mut self, member: MemberId, entry: &Entry, node: &Node) -> Vec<Input> {
        let before = self.health_views.get(&member);
        let views = match (
            gossip_keys::parse_health_views(&entry.values, &node.config, &node.digest),
            before,
        ) {
            (Some(views), _) => views,
            // The member has another configuration now: its earlier views are no longer valid.
            (None, Some(before)) => vec![Verdict::Unknown; before.len()],
            (None, None) => return Vec::new(),
        };
        let mut services = Vec::from_iter(&node.config.services);
        services.sort_by_key(|service| service.id);
        let mut inputs = Vec::new();
        let mut start = 0;
        for service in services {
            let range = start..start + service.backends.len();
            start = range.end;
            if before.and_then(|before| before.get(range.clone())) != views.get(range.clone()) {
                inputs.push(Input::Health(HealthInput::HealthViews {
                    member,
                    service: service.id,
                    verdicts: views[range].to_vec(),
                }));
            }
        }
        self.health_views.insert(member, views.into());
        inputs
    }

    /// Removes the stored health check results of a member that the core has removed. If the member
    /// comes back, all its results are passed to the core again.
    pub(crate) fn remove_member(&mut self, member: MemberId) {
        self.health_views.remove(&member);
    }

    /// Returns true once: when the gossip values of all live members have arrived for the first
    /// time. A starting node then knows the operator's overrides.
    pub(crate) fn detect_first_gossip_sync(&mut self, members: &Members, now: Time) -> bool {
        if self.is_synced {
            return false;
        }
        let published = self.directory.members.iter().filter(|(name, entry)| {
            let has_table = self
                .overrides
                .get(*name)
                .is_some_and(|read| read.has_been_whole);
            entry.values.contains_key(STATE) && has_table
        });
        let received: BTreeSet<MemberId> = published.map(|(name, _)| member_id(name)).collect();
        let mut live = members.alive(now).peekable();
        self.is_synced = live.peek().is_some() && live.all(|(id, _)| received.contains(&id));
        self.is_synced
    }

    /// Collects what this node needs to coordinate a reload of the whole cluster: the other nodes,
    /// each with its answer to this node's request.
    pub(crate) fn cluster_reload_view(&self, roster: &Roster, node: &Node) -> ClusterReloadView {
        let members = roster::expected_nodes(roster)
            .into_iter()
            .map(|(name, expected)| {
                let entry = self.directory.members.get(&name);
                let answer = entry.and_then(|entry| {
                    gossip_keys::parse_reload_answer(&entry.values, &node.identity.name)
                });
                (
                    name,
                    ReloadParticipant {
                        node: expected,
                        answer,
                    },
                )
            });
        ClusterReloadView {
            cluster: node.config.cluster.name.clone(),
            digest: node.digest.clone(),
            members: members.collect(),
            names: roster.names().map(str::to_owned).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;

    const DIGEST: &str = "0123456789abcdef";
    const CLOCKS: ClusterClocks<'static> = ClusterClocks {
        wall: 1_000_000_000_000,
        now: Time::ZERO,
        ahead: &BTreeMap::new(),
    };

    /// A gossip directory in which `ha2` publishes `values`.
    fn directory(values: &[(&str, &str)]) -> Directory {
        let values = [(STATE, "running"), ("cfg", DIGEST)].iter().chain(values);
        let entry = Entry {
            address: "192.168.56.22:7780".parse().expect("an address"),
            generation: 1,
            live: true,
            values: values
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect::<BTreeMap<_, _>>()
                .into(),
        };
        Directory {
            members: [("ha2".to_owned(), entry)].into(),
        }
    }

    #[test]
    fn health_views_are_valid_only_for_the_same_configuration() {
        let (config, identity, core) = example::node();
        let mut state = ClusterState::default();
        let node = Node {
            config: config.into(),
            identity,
            digest: DIGEST.into(),
        };
        let values = gossip_keys::own_gossip_values(
            core.services(),
            core.roster(),
            &core.orphaned_overrides(),
            &node,
            None,
        );
        let (key, letters) = values
            .into_iter()
            .find(|(key, _)| key == "h")
            .expect("a view");
        let up = "U".repeat(letters.len());
        let service = node.config.services[0].id;
        let view = |verdict| {
            let verdicts = vec![verdict; letters.len()];
            Input::Health(HealthInput::HealthViews {
                member: member_id("ha2"),
                service,
                verdicts,
            })
        };
        let values = [(key.as_str(), up.as_str())];
        state.set_gossip_directory(directory(&values));
        let evaluate = |state: &mut ClusterState, digest: &str| {
            let node = Node {
                digest: digest.into(),
                ..node.clone()
            };
            let mut inputs = state.evaluate_gossip(&node, |_| true, CLOCKS).inputs;
            inputs.retain(|input| matches!(input, Input::Health(HealthInput::HealthViews { .. })));
            inputs
        };
        let mut update = |digest| evaluate(&mut state, digest);
        assert_eq!(update(DIGEST), [view(Verdict::Up)]);
        assert_eq!(update(DIGEST), [], "nothing has changed");
        assert_eq!(update("another"), [view(Verdict::Unknown)]);
        assert_eq!(update(DIGEST), [view(Verdict::Up)]);
        state.invalidate_health_views();
        assert_eq!(
            evaluate(&mut state, DIGEST),
            [view(Verdict::Up)],
            "the core has dropped the views"
        );
    }
}
