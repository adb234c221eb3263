//! The nodes that the configuration names, and which of them are missing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use chinthe_config::{Config, Endpoint, Identity};
use chinthe_core::{Core, MemberState, Time};
use chinthe_report::status::Peer;

/// How many former members are remembered: twice the size of the largest cluster.
const MAX_SEEN: usize = 128;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ExpectedNodes {
    /// The latest DNS result for each seed that is a host name.
    resolved: BTreeMap<String, Vec<IpAddr>>,
    /// The names of the configured nodes that have shut down cleanly, by address. They are stored
    /// here because the core forgets such a member after a minute.
    pub(crate) stopped: BTreeMap<IpAddr, String>,
    /// Without `[cluster.nodes]`: the members since the start, each with its last address.
    seen: BTreeMap<String, IpAddr>,
    pub(crate) edits: Edits,
}

/// The nodes that reloads have added to the configuration or removed from it. Both maps lead from a
/// node's name to its possible addresses.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub(crate) struct Edits {
    /// The nodes that the configuration names now; `None` before the first update.
    named: Option<BTreeMap<String, Vec<IpAddr>>>,
    /// The nodes that were added or removed, and have not been alive since.
    changed: BTreeMap<String, Vec<IpAddr>>,
    /// The nodes that were removed from `[cluster.nodes]`, and still run. They count as removed as
    /// soon as they stop or die.
    #[serde(default)]
    leaving: BTreeMap<String, Vec<IpAddr>>,
}

impl Edits {
    fn update(&mut self, named: BTreeMap<String, Vec<IpAddr>>, alive: &BTreeMap<IpAddr, &str>) {
        self.changed.append(&mut self.leaving);
        if let Some(before) = &self.named {
            let all = before.iter().chain(&named);
            let changed =
                all.filter(|(name, _)| before.contains_key(*name) != named.contains_key(*name));
            self.changed
                .extend(changed.map(|(name, addresses)| (name.clone(), addresses.clone())));
        }
        self.changed.retain(|name, addresses| {
            let member = named
                .get(name)
                .unwrap_or(addresses)
                .iter()
                .find_map(|address| alive.get(address));
            if member == Some(&name.as_str()) && !named.contains_key(name) {
                self.leaving.insert(name.clone(), addresses.clone());
            }
            member.is_none()
        });
        self.named = Some(named);
    }

    /// Whether a missing node was added to the configuration, and has not been started yet.
    pub(crate) fn is_added(&self, peer: &Peer) -> bool {
        self.changed.contains_key(&peer.name)
    }

    /// Whether the node at this address was removed from the configuration, and has not been alive
    /// since.
    pub(crate) fn is_removed(&self, address: IpAddr) -> bool {
        let has = |nodes: &BTreeMap<_, Vec<_>>| {
            nodes.values().any(|addresses| addresses.contains(&address))
        };
        has(&self.changed) && !self.named.as_ref().is_some_and(has)
    }
}

impl ExpectedNodes {
    /// Stores the DNS result for a seed's host name. An empty result keeps the previous addresses.
    /// Returns whether the addresses have changed.
    pub(crate) fn resolve(&mut self, seed: String, addresses: Vec<IpAddr>) -> bool {
        !addresses.is_empty() && self.resolved.insert(seed, addresses.clone()) != Some(addresses)
    }

    /// The latest DNS result for a seed's host name.
    pub(crate) fn addresses_of(&self, seed: &str) -> Vec<IpAddr> {
        self.resolved.get(seed).cloned().unwrap_or_default()
    }

    /// Records which nodes have left, and which ones the configuration has gained or lost.
    pub(crate) fn update(&mut self, core: &Core, config: &Config, now: Time) {
        self.resolved.retain(|name, _| {
            config
                .cluster
                .seeds
                .iter()
                .any(|seed| matches!(seed, Endpoint::Name(seed, _) if seed == name))
        });
        let named = self
            .named(config)
            .map(|(peer, addresses)| (peer.name, addresses))
            .collect();
        let alive = core
            .members()
            .alive_or_suspect(now)
            .map(|(_, member)| (member.address(), member.name()));
        self.edits.update(named, &alive.collect());
        for (_, member) in core.members().iter() {
            if self.seen.len() < MAX_SEEN {
                self.seen.insert(member.name().into(), member.address());
            }
            if member.state(now) == MemberState::Left {
                self.stopped.insert(member.address(), member.name().into());
            } else {
                self.stopped
                    .retain(|address, name| *address != member.address() && name != member.name());
            }
        }
        self.seen.retain(|_, address| {
            config.cluster.nodes.is_empty() && !self.edits.is_removed(*address)
        });
        if !self.stopped.is_empty() {
            let named: BTreeSet<IpAddr> = self
                .named(config)
                .flat_map(|(_, addresses)| addresses)
                .collect();
            self.stopped
                .retain(|address, name| named.contains(address) || self.seen.contains_key(name));
        }
    }

    /// The names of the members since the start, if the configuration has no `[cluster.nodes]`.
    pub(crate) fn seen(&self) -> impl Iterator<Item = String> {
        self.seen.keys().cloned()
    }

    /// The names of the configured nodes that have shut down cleanly.
    pub(crate) fn stopped(&self) -> impl Iterator<Item = String> {
        self.stopped.values().cloned()
    }

    /// The configured nodes that are not members of the cluster and have not shut down cleanly.
    /// Dead members are not included, because they have a problem report of their own.
    pub(crate) fn missing(&self, core: &Core, config: &Config, identity: &Identity) -> Vec<Peer> {
        let is_known = |address: &IpAddr| {
            *address == identity.address
                || self.stopped.contains_key(address)
                || core
                    .members()
                    .iter()
                    .any(|(_, member)| member.address() == *address)
        };
        // Also match nodes by name: DNS can fail while the node is healthy, and a node can have
        // moved to another address.
        let has_known_name = |peer: &Peer| {
            let host = peer.name.split('.').next().unwrap_or_default();
            let mut names = core.members().iter().map(|(_, member)| member.name());
            [&*peer.name, host].contains(&&*identity.name)
                || self
                    .addresses_of(&peer.name)
                    .iter()
                    .any(IpAddr::is_loopback)
                || names.any(|name| name == peer.name || name == host)
        };
        let missing = self
            .named(config)
            .filter(|(peer, addresses)| !addresses.iter().any(is_known) && !has_known_name(peer));
        missing.map(|(peer, _)| peer).collect()
    }

    /// The addresses and names by which the configuration lists the node that has this address or
    /// host name.
    pub(crate) fn hosts_of(&self, node: &str, config: &Config) -> Vec<String> {
        let resolves_to_node = |host: &str| {
            node.parse()
                .is_ok_and(|ip| self.addresses_of(host).contains(&ip))
        };
        config
            .cluster
            .hosts()
            .filter(|host| host == node || resolves_to_node(host))
            .collect()
    }

    /// The name and address by which the configuration lists the node at `address`. An unlisted
    /// node is called by its address.
    pub(crate) fn peer(&self, address: IpAddr, config: &Config) -> Peer {
        let named = self
            .named(config)
            .find(|(_, addresses)| addresses.contains(&address));
        named.map_or_else(
            || Peer {
                name: address.to_string(),
                address: None,
            },
            |(peer, _)| peer,
        )
    }

    /// The nodes of `[cluster.nodes]`, then the seeds that are not among them, with the possible
    /// addresses of each.
    fn named(&self, config: &Config) -> impl Iterator<Item = (Peer, Vec<IpAddr>)> {
        let nodes = &config.cluster.nodes;
        let named = nodes.iter().map(|(name, address)| {
            (
                Peer {
                    name: name.clone(),
                    address: Some(address.to_string()),
                },
                vec![*address],
            )
        });
        let seeds = config.cluster.seeds.iter().map(|seed| match seed {
            Endpoint::Address(address) => {
                let peer = Peer {
                    name: address.ip().to_string(),
                    address: None,
                };
                (peer, vec![address.ip()])
            }
            Endpoint::Name(name, _) | Endpoint::Service(name) => {
                let addresses = self.addresses_of(name);
                (
                    Peer {
                        name: name.clone(),
                        address: addresses.first().map(ToString::to_string),
                    },
                    addresses,
                )
            }
        });
        let is_other = |(_, addresses): &(Peer, Vec<IpAddr>)| {
            !addresses
                .iter()
                .any(|address| nodes.values().any(|node| node == address))
        };
        named.chain(seeds.filter(is_other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;

    /// The names of the nodes that ha1 reports as missing while it knows no other member.
    fn missing(cluster: &str, expected: &ExpectedNodes) -> Vec<String> {
        let (config, identity, core) =
            example::started(&format!("[cluster]\nname = 'myweb'\n{cluster}"));
        expected
            .missing(&core, &config, &identity)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn each_named_node_is_expected_once_except_this_one() {
        let cluster = "seeds = ['192.168.56.21', '192.168.56.22', '192.168.56.23', 'ha4.example']\n\
                       nodes = { ha1 = '192.168.56.21', ha2 = '192.168.56.22' }\n";
        let mut expected = ExpectedNodes::default();
        let ha2 = "`ha2` (192.168.56.22)";
        assert_eq!(
            missing(cluster, &expected),
            [ha2, "`192.168.56.23`", "`ha4.example`"]
        );
        expected.resolve("ha4.example".into(), vec!["192.168.56.24".parse().unwrap()]);
        expected.resolve("ha4.example".into(), Vec::new());
        assert_eq!(
            missing(cluster, &expected)[2],
            "`ha4.example` (192.168.56.24)",
            "the last address counts"
        );
        expected
            .stopped
            .insert("192.168.56.23".parse().unwrap(), "ha3".into());
        assert_eq!(
            missing(cluster, &expected).len(),
            2,
            "a node that has left is not missing"
        );
    }

    #[test]
    fn a_node_counts_as_removed_when_it_is_off_but_a_former_seed_only_if_it_has_not_run_since() {
        let [ha2, ha3] = [22, 23].map(|host| IpAddr::from([192, 168, 56, host]));
        let both = BTreeMap::from([("ha2".to_owned(), vec![ha2]), ("ha3".to_owned(), vec![ha3])]);
        let mut edits = Edits::default();
        edits.update(both.clone(), &BTreeMap::new());
        let peer = Peer {
            name: "ha3".into(),
            address: None,
        };
        assert!(!edits.is_added(&peer), "it was named from the start");
        edits.update(BTreeMap::new(), &[(ha2, "only a seed")].into());
        edits.update(BTreeMap::new(), &BTreeMap::new());
        assert_eq!(
            [ha2, ha3].map(|address| edits.is_removed(address)),
            [false, true]
        );
        edits.update(both.clone(), &BTreeMap::new());
        assert!(edits.is_added(&peer) && !edits.is_removed(ha3));
        edits.update(both, &[(ha3, "ha3")].into());
        assert!(!edits.is_added(&peer));
        edits.update(BTreeMap::new(), &[(ha3, "ha3")].into());
        assert!(!edits.is_removed(ha3), "it still runs");
        edits.update(BTreeMap::new(), &BTreeMap::new());
        assert!(edits.is_removed(ha3));
    }

    #[test]
    fn a_seed_whose_name_stands_for_all_nodes_is_not_missing_if_one_of_them_is_known() {
        let mut expected = ExpectedNodes::default();
        let addresses = ["192.168.56.21", "192.168.56.22"].map(|address| address.parse().unwrap());
        expected.resolve("lb.example".into(), addresses.into());
        assert_eq!(missing("seeds = ['lb.example']", &expected), [""; 0]);
        assert_eq!(
            missing("seeds = ['ha1.example']", &expected),
            [""; 0],
            "its name is this node's"
        );
        expected.resolve("box7".into(), vec!["127.0.1.1".parse().unwrap()]);
        assert_eq!(
            missing("seeds = ['box7']", &expected),
            [""; 0],
            "a loopback address means this node"
        );
    }
}
