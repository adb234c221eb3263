//! The admin servers of all nodes, for a scraper's service discovery. Dead nodes stay listed for a
//! day, or until an operator removes them from the configuration.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::cluster::gossip_keys::ADMIN_ADDRESS;
use crate::setup::Node;
use chinthe_core::Time;
use chinthe_peers::gossip::Directory;

/// How long a dead node stays a scrape target, so that Prometheus reports it as down instead of
/// forgetting it.
const KEEP_DEAD: Duration = Duration::from_secs(24 * 3600);
/// The maximum number of scrape targets: twice the largest number of members.
const MAX_NODES: usize = 128;

/// The address of this node's admin server, if other nodes can reach it.
pub(crate) fn own_address(
    Node {
        config, identity, ..
    }: &Node,
) -> Option<SocketAddr> {
    let on_node = config
        .admin
        .node_port
        .as_ref()
        .map(|node| SocketAddr::new(identity.address, node.port));
    reachable_address(on_node.or(config.admin.listen), identity.address)
}

/// The address at which other nodes reach an admin server that listens on `listen`. `None` if they
/// can't.
fn reachable_address(listen: Option<SocketAddr>, node: IpAddr) -> Option<SocketAddr> {
    let listen = listen?;
    let ip = if listen.ip().is_unspecified() {
        node
    } else {
        listen.ip()
    };
    (!ip.is_loopback() && !ip.is_unspecified()).then(|| SocketAddr::new(ip, listen.port()))
}

/// The other nodes that can be scraped, by name.
#[derive(Debug, Clone, Default)]
pub(crate) struct ScrapeTargets {
    nodes: BTreeMap<String, ScrapeTarget>,
}

#[derive(Debug, Clone)]
struct ScrapeTarget {
    address: SocketAddr,
    /// The node's address in the cluster.
    node: IpAddr,
    last_seen: Time,
}

impl ScrapeTargets {
    /// Updates the scrape targets from the members' gossip values, and removes nodes that have left
    /// or have been dead for a day.
    pub(crate) fn update(&mut self, directory: &Directory, now: Time) {
        for (name, entry) in &directory.members {
            if entry.has_left() {
                self.nodes.remove(name);
                continue;
            }
            let address = entry
                .values
                .get(ADMIN_ADDRESS)
                .and_then(|value| value.parse().ok());
            let Some(address) = address.filter(|address: &SocketAddr| address.port() != 0) else {
                continue;
            };
            if entry.live || !self.nodes.contains_key(name) {
                self.nodes.insert(
                    name.clone(),
                    ScrapeTarget {
                        address,
                        node: entry.address.ip(),
                        last_seen: now,
                    },
                );
            }
        }
        self.nodes
            .retain(|_, target| now.since(target.last_seen) < KEEP_DEAD);
        while self.nodes.len() > MAX_NODES {
            let oldest = self.nodes.iter().min_by_key(|(_, target)| target.last_seen);
            let Some(name) = oldest.map(|(name, _)| name.clone()) else {
                break;
            };
            self.nodes.remove(&name);
        }
    }

    /// Each node's address as text, by name, without the removed nodes.
    pub(crate) fn addresses(
        &self,
        is_removed: impl Fn(IpAddr) -> bool,
    ) -> BTreeMap<String, String> {
        let listed = self
            .nodes
            .iter()
            .filter(|(_, target)| !is_removed(target.node));
        listed
            .map(|(name, target)| (name.clone(), target.address.to_string()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_peers::gossip::{Entry, STATE};

    fn entry(live: bool, values: &[(&str, &str)]) -> Entry {
        Entry {
            address: "192.0.2.2:7780".parse().expect("an address"),
            generation: 1,
            live,
            values: values
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
        }
    }

    fn directory(members: &[(&str, Entry)]) -> Directory {
        let members = members
            .iter()
            .map(|(name, entry)| ((*name).to_owned(), entry.clone()));
        Directory {
            members: members.collect(),
        }
    }

    fn names(targets: &ScrapeTargets) -> Vec<String> {
        targets
            .addresses(|_| false)
            .into_iter()
            .map(|(name, address)| format!("{name} {address}"))
            .collect()
    }

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn an_admin_server_on_loopback_has_no_reachable_address() {
        let node = "192.0.2.1".parse().expect("an address");
        let of = |listen: &str| reachable_address(Some(listen.parse().expect("an address")), node);
        assert_eq!(of("127.0.0.1:7781"), None);
        assert_eq!(of("[::1]:7781"), None);
        assert_eq!(
            of("0.0.0.0:7781").map(|at| at.to_string()).as_deref(),
            Some("192.0.2.1:7781")
        );
        assert_eq!(
            of("192.0.2.9:1").map(|at| at.to_string()).as_deref(),
            Some("192.0.2.9:1")
        );
        assert_eq!(reachable_address(None, node), None);
        assert_eq!(
            reachable_address(
                "0.0.0.0:1".parse().ok(),
                "127.0.0.1".parse().expect("an address")
            ),
            None
        );
    }

    #[test]
    fn a_dead_node_stays_listed_for_a_day_and_a_node_that_left_does_not() {
        let mut targets = ScrapeTargets::default();
        let running = [(STATE, "up"), (ADMIN_ADDRESS, "192.0.2.2:7781")];
        let now = Time::ZERO + HOUR;
        let both = directory(&[
            ("ha2", entry(true, &running)),
            ("ha3", entry(true, &running)),
        ]);
        targets.update(&both, now);
        assert_eq!(names(&targets).len(), 2);

        let left = entry(false, &[(STATE, "left"), (ADMIN_ADDRESS, "192.0.2.2:7781")]);
        targets.update(
            &directory(&[("ha2", entry(false, &running)), ("ha3", left)]),
            now + HOUR,
        );
        assert_eq!(names(&targets), ["ha2 192.0.2.2:7781"]);
        // The target stays listed after gossip has removed the dead node.
        targets.update(&Directory::default(), now + 23 * HOUR);
        assert_eq!(names(&targets).len(), 1);
        targets.update(&Directory::default(), now + 25 * HOUR);
        assert_eq!(names(&targets), [""; 0]);
    }

    #[test]
    fn invalid_addresses_are_ignored_and_the_number_of_nodes_is_limited() {
        let mut targets = ScrapeTargets::default();
        for address in ["", "x", "192.0.2.2", "192.0.2.2:0", "192.0.2.2:99999"] {
            targets.update(
                &directory(&[("ha2", entry(true, &[(ADMIN_ADDRESS, address)]))]),
                Time::ZERO,
            );
        }
        assert_eq!(names(&targets), [""; 0]);
        for number in 0..2 * MAX_NODES {
            let name = format!("n{number}");
            let entry = entry(true, &[(ADMIN_ADDRESS, "192.0.2.2:7781")]);
            targets.update(
                &directory(&[(&name, entry)]),
                Time::ZERO + Duration::from_secs(number as u64),
            );
        }
        assert_eq!(names(&targets).len(), MAX_NODES);
    }
}
