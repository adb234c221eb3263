//! The state that members share by gossip: the values that this node publishes, and the values of
//! the others.
//!
//! Gossip distributes state that may arrive late: health views, operator overrides, reload
//! requests, addresses. No takeover depends on it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::cluster::connections::{self, Connections};
use crate::cluster::expected_nodes::ExpectedNodes;
use crate::cluster::gossip_keys::{self, Clocks};
use crate::cluster::reload_messages::{Member, Requests, View};
use crate::cluster::scrape_targets::{ScrapeTargets, own_address};
use crate::setup::Node;
use chinthe_core::{CheckId, CheckResult, Core, Input, MemberId, MemberState, Time, Verdict};
use chinthe_peers::gossip::{Directory, Entry, STATE};
use chinthe_report::status::Problem;
use chinthe_wire::member_id;

/// The gossip values of the other members, and the state that this node derives from them. Cloning
/// it is cheap.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterState {
    /// The other members' gossip values as they last arrived.
    directory: Arc<Directory>,
    /// Each member's verdicts on all backends, as last passed to the core.
    /// [`gossip_keys::health_views`] defines the order.
    health_views: BTreeMap<MemberId, Arc<[Verdict]>>,
    pub(crate) others: MemberValues,
    /// When the first node started since all nodes were last stopped, in milliseconds since the epoch.
    /// Each node publishes the earliest time that it knows, so all have the same one.
    pub(crate) started: u64,
    is_synced: bool,
    scrape_targets: ScrapeTargets,
    pub(crate) expected_nodes: ExpectedNodes,
}

/// What the status shows of the other members' values.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemberValues {
    pub(crate) check_results: CheckResults,
    /// The ids of the secrets that each member accepts, by the member's name.
    pub(crate) secret_ids: BTreeMap<String, Vec<u32>>,
    /// The problems that each member sees, by the member's name.
    problems: BTreeMap<String, Vec<Problem>>,
    /// The nodes that have stopped according to any member, by address.
    stopped: BTreeMap<IpAddr, String>,
}

/// Each other member's results of the checks. Members with another
/// configuration are missing.
pub(crate) type CheckResults = BTreeMap<MemberId, BTreeMap<CheckId, CheckResult>>;

/// What the driver has to do after new gossip values have arrived.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) inputs: Vec<Input>,
    /// Addresses of live members.
    pub(crate) live: Vec<SocketAddr>,
    /// Addresses of members that have left.
    pub(crate) left: Vec<IpAddr>,
    pub(crate) reload_requests: Requests,
}

impl ClusterState {
    /// The state of a node that knows no other one yet.
    pub(crate) fn new() -> Self {
        Self {
            started: gossip_keys::wall_clock(),
            ..Self::default()
        }
    }

    /// Updates the expected nodes. A node that has started later learns from the others which ones have
    /// stopped. Returns whether these have changed.
    pub(crate) fn update_expected_nodes(&mut self, core: &Core, node: &Node, now: Time) -> bool {
        let expected = &mut self.expected_nodes;
        let before = expected.stopped.clone();
        expected.stopped.extend(self.others.stopped.clone());
        expected.stopped.retain(|address, name| {
            *name != node.identity.name && *address != node.identity.address
        });
        expected.update(core, &node.config, now);
        expected.stopped != before
    }

    /// The address of each node's admin server as text, by name. This node always stays listed.
    pub(crate) fn scrape_targets(&self, node: &Node) -> BTreeMap<String, String> {
        let mut targets = self
            .scrape_targets
            .addresses(|address| self.expected_nodes.edits.is_removed(address));
        targets.extend(
            own_address(node).map(|address| (node.identity.name.clone(), address.to_string())),
        );
        targets
    }

    /// Stores what the other members have published by gossip, such as health verdicts and operator
    /// overrides. Returns the inputs for the core, and the members that have come or left.
    pub(crate) fn update(
        &mut self,
        directory: Directory,
        node: &Node,
        clocks: Clocks<'_>,
    ) -> Changes {
        self.directory = Arc::new(directory);
        self.apply_directory(node, clocks)
    }

    /// Evaluates the stored gossip values again after a reload. The core has dropped all health
    /// views, and other members may have the same configuration as this node now.
    pub(crate) fn reload(&mut self, node: &Node, clocks: Clocks<'_>) -> Changes {
        self.health_views.clear();
        self.apply_directory(node, clocks)
    }

    fn apply_directory(&mut self, node: &Node, clocks: Clocks<'_>) -> Changes {
        let Node { config, digest, .. } = node;
        let directory = Arc::clone(&self.directory);
        self.scrape_targets.update(&directory, clocks.now);
        let mut changes = Changes::default();
        let mut others = MemberValues::default();
        for (name, entry) in &directory.members {
            let member = member_id(name);
            // A member that has left may have published overrides that no other node had received
            // before.
            let overrides = gossip_keys::overrides(&entry.values, clocks);
            changes
                .inputs
                .extend(overrides.map(|(target, entry)| Input::Override { target, entry }));
            if let Some(started) = gossip_keys::cluster_start(&entry.values) {
                self.started = self.started.min(started);
            }
            if entry.has_left() {
                changes.left.push(entry.address.ip());
                continue;
            }
            let results = gossip_keys::check_results(&entry.values, config, digest);
            others
                .check_results
                .extend(results.map(|results| (member, results)));
            if entry.live {
                changes.live.push(entry.address);
                others.stopped.extend(gossip_keys::stopped(&entry.values));
            }
            others
                .problems
                .insert(name.clone(), gossip_keys::problems(&entry.values));
            others
                .secret_ids
                .insert(name.clone(), gossip_keys::secret_ids(&entry.values));
            let request = gossip_keys::parse_reload_request(&entry.values, &node.identity.name);
            changes
                .reload_requests
                .extend(request.map(|request| (name.clone(), request)));
            changes
                .inputs
                .extend(self.update_health_views(member, entry, node));
        }
        self.others = others;
        let present: BTreeSet<MemberId> = directory
            .members
            .keys()
            .map(|name| member_id(name))
            .collect();
        self.health_views
            .retain(|member, _| present.contains(member));
        changes
    }

    /// Stores a member's health views. Returns an input for the core for each service whose
    /// verdicts have changed.
    fn update_health_views(&mut self, member: MemberId, entry: &Entry, node: &Node) -> Vec<Input> {
        let before = self.health_views.get(&member);
        let views = match (
            gossip_keys::health_views(&entry.values, &node.config, &node.digest),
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
                inputs.push(Input::HealthViews {
                    member,
                    service: service.id,
                    verdicts: views[range].to_vec(),
                });
            }
        }
        self.health_views.insert(member, views.into());
        inputs
    }

    /// Removes the health views of a member that the core has removed. If the member comes back,
    /// they count as new.
    pub(crate) fn remove_member(&mut self, member: MemberId) {
        self.health_views.remove(&member);
    }

    /// Returns true once: when the gossip values of all live members have arrived for the first
    /// time. A starting node then knows the operator's overrides.
    pub(crate) fn becomes_synced(&mut self, core: &Core, now: Time) -> bool {
        if self.is_synced {
            return false;
        }
        let published = self
            .directory
            .members
            .iter()
            .filter(|(_, entry)| entry.values.contains_key(STATE));
        let received: BTreeSet<MemberId> = published.map(|(name, _)| member_id(name)).collect();
        let mut live = core.members().alive(now).peekable();
        self.is_synced = live.peek().is_some() && live.all(|(id, _)| received.contains(&id));
        self.is_synced
    }

    /// The members with their answers to a reload of the cluster.
    pub(crate) fn reload_view(&self, core: &Core, node: &Node, now: Time) -> View {
        let expected = &self.expected_nodes;
        let members = core.members().iter().filter(|(_, member)| {
            member.state(now) != MemberState::Left && !expected.edits.is_removed(member.address())
        });
        let members = members.map(|(_, member)| {
            let values = self
                .directory
                .members
                .get(member.name())
                .map(|entry| &entry.values);
            let view = Member {
                is_dead: member.state(now) == MemberState::Dead,
                hosts: expected.hosts_of(&member.address().to_string(), &node.config),
                has_same_config: values
                    .is_none_or(|values| gossip_keys::has_digest(values, &node.digest)),
                answer: values.and_then(|values| {
                    gossip_keys::parse_reload_answer(values, &node.identity.name)
                }),
            };
            (member.name().to_owned(), view)
        });
        let missing = expected
            .missing(core, &node.config, &node.identity)
            .into_iter()
            .map(|peer| {
                let hosts =
                    expected.hosts_of(peer.address.as_ref().unwrap_or(&peer.name), &node.config);
                (
                    peer.name,
                    Member {
                        is_dead: true,
                        hosts,
                        has_same_config: true,
                        answer: None,
                    },
                )
            });
        View {
            digest: node.digest.clone(),
            members: members.chain(missing).collect(),
        }
    }

    /// The connection counts of each other member that is alive or suspect, by its name.
    pub(crate) fn connections<'a>(
        &self,
        core: &'a Core,
        now: Time,
    ) -> BTreeMap<&'a str, Connections> {
        let published = core
            .members()
            .alive_or_suspect(now)
            .filter_map(|(_, member)| {
                let entry = self.directory.members.get(member.name())?;
                Some((member.name(), connections::parse(&entry.values)))
            });
        published.collect()
    }

    /// The problems that the present members see, each with the member's name.
    pub(crate) fn problems(&self, core: &Core, now: Time) -> Vec<(&str, &Problem)> {
        let present = self
            .others
            .problems
            .iter()
            .filter(|(name, _)| core.is_present(member_id(name), now));
        present
            .flat_map(|(name, problems)| problems.iter().map(move |problem| (&**name, problem)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;

    const DIGEST: &str = "0123456789abcdef";
    const CLOCKS: Clocks<'static> = Clocks {
        wall: 1_000_000_000_000,
        now: Time::ZERO,
        ahead: &BTreeMap::new(),
    };

    /// A gossip directory in which `ha2` publishes `values`.
    fn directory(values: &[(&str, &str)]) -> Directory {
        let values = [(STATE, "up"), ("cfg", DIGEST)].iter().chain(values);
        let entry = Entry {
            address: "192.168.56.22:7780".parse().expect("an address"),
            generation: 1,
            live: true,
            values: values
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
        };
        Directory {
            members: [("ha2".to_owned(), entry)].into(),
        }
    }

    #[test]
    fn this_node_stays_a_scrape_target_while_other_nodes_can_reach_it() {
        let (mut config, identity, _) = example::node();
        config.admin.listen = "192.0.2.1:7781".parse().ok();
        config.admin.node_port = None;
        let mut state = ClusterState::default();
        let mut node = Node {
            config: config.into(),
            identity,
            digest: DIGEST.into(),
        };
        let now = Time::ZERO + std::time::Duration::from_secs(25 * 3600);
        state.update(Directory::default(), &node, Clocks { now, ..CLOCKS });
        assert_eq!(
            state.scrape_targets(&node),
            [("ha1".into(), "192.0.2.1:7781".into())].into()
        );
        Arc::make_mut(&mut node.config).admin.listen = None;
        assert_eq!(state.scrape_targets(&node), [].into());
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
        let values = gossip_keys::node_values(&core, &node, None);
        let (key, letters) = values
            .into_iter()
            .find(|(key, _)| key == "h")
            .expect("a view");
        let up = "U".repeat(letters.len());
        let service = node.config.services[0].id;
        let view = |verdict| {
            let verdicts = vec![verdict; letters.len()];
            Input::HealthViews {
                member: member_id("ha2"),
                service,
                verdicts,
            }
        };
        let values = [(key.as_str(), up.as_str())];
        let mut update = |digest: &str| {
            state
                .update(
                    directory(&values),
                    &Node {
                        digest: digest.into(),
                        ..node.clone()
                    },
                    CLOCKS,
                )
                .inputs
        };
        assert_eq!(update(DIGEST), [view(Verdict::Up)]);
        assert_eq!(update(DIGEST), [], "nothing has changed");
        assert_eq!(update("another"), [view(Verdict::Unknown)]);
        assert_eq!(update(DIGEST), [view(Verdict::Up)]);
        assert_eq!(
            state.reload(&node, CLOCKS).inputs,
            [view(Verdict::Up)],
            "the core has dropped the views"
        );
    }
}
