//! The directory: what gossip knows about the other nodes, within limits.
//!
//! A node that has the cluster's secret can store any data in chitchat, under any name. Only names,
//! addresses, keys and values that nodes do publish get into the [`Directory`].

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use chitchat::{ChitchatId, NodeState};

use chinthe_config as config;
use chinthe_core::MAX_TABLE_ENTRIES;

/// The key of a node's state. A node has the value `left` before it stops, and another value while
/// it runs.
pub const STATE: &str = "st";
pub(super) const LEFT: &str = "left";

/// The other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Directory {
    /// By name, at most 64. This node is not among them.
    pub members: BTreeMap<String, Entry>,
}

/// The latest start of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The address that the node itself publishes.
    pub address: SocketAddr,
    /// A node has a higher generation after each start.
    pub generation: u64,
    /// The node has sent heartbeats lately, to this node or to others. A hint that is several
    /// seconds old.
    pub live: bool,
    /// What the node publishes: printable ASCII, within limits. Copies of the
    /// directory share the values.
    pub values: Arc<BTreeMap<String, String>>,
}

impl Entry {
    /// Whether the node has stopped on purpose.
    pub fn has_left(&self) -> bool {
        self.values.get(STATE).is_some_and(|state| state == LEFT)
    }
}

pub(super) const MAX_MEMBERS: usize = config::MAX_NODES;
/// Each override has a key. No key belongs to a service or a VIP, so the largest cluster needs about
/// 200 others.
const MAX_KEYS: usize = 256 + MAX_TABLE_ENTRIES;
/// Of one member's keys and values, in bytes. An override has about 250, and 1,000 at most.
pub(super) const MAX_VALUES_SIZE: usize = 160 * 1024 + 1000 * MAX_TABLE_ENTRIES;
const MAX_KEY_LENGTH: usize = 160;
/// The longest value of a key, in bytes: the health views have a letter for each backend.
pub const MAX_VALUE_LENGTH: usize = config::MAX_BACKENDS;
/// The end of the year 9999 in milliseconds since the epoch. A node with a higher generation could
/// never be replaced.
pub(super) const MAX_GENERATION: u64 = 253_402_300_799_999;

/// The keys that nodes publish (`node::gossip_keys`). A key with a slash is a prefix.
const KEYS: [&str; 20] = [
    STATE, "addr", "cfg", "chk", "num", "sec", "off/", "orph", "t0", "out", "rl", "rl/", "h",
    "adm/", "pb/", "work/", "ev", "many", "ov/", "ovs",
];

pub(super) fn is_valid_key(key: &str) -> bool {
    let is_known = KEYS.iter().any(|known| {
        if known.ends_with('/') {
            key.len() > known.len() && key.starts_with(known)
        } else {
            key == *known
        }
    });
    is_known && key.len() <= MAX_KEY_LENGTH && key.bytes().all(|byte| byte.is_ascii_graphic())
}

pub(super) fn is_valid_value(value: &str) -> bool {
    value.len() <= MAX_VALUE_LENGTH
        && value
            .bytes()
            .all(|byte| byte == b' ' || byte.is_ascii_graphic())
}

fn is_unicast(address: SocketAddr) -> bool {
    let unicast = match address.ip() {
        IpAddr::V4(ip) => !ip.is_unspecified() && !ip.is_multicast() && !ip.is_broadcast(),
        IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_multicast(),
    };
    unicast && address.port() != 0
}

pub(super) fn is_valid_id(id: &ChitchatId) -> bool {
    config::is_name(&id.node_id)
        && is_unicast(id.gossip_advertise_addr)
        && id.generation_id <= MAX_GENERATION
}

/// The valid values of a node, and the number of the others. `before` is the node's entry in the
/// previous directory.
pub(super) fn valid_values(
    state: &NodeState,
    before: Option<&Entry>,
) -> (Arc<BTreeMap<String, String>>, u64) {
    // A change of one member must not copy and check the values of all others again.
    if let Some(before) = before {
        let known = before.values.iter();
        let known = known.map(|(key, value)| (key.as_str(), value.as_str()));
        if known.eq(state.key_values()) {
            return (Arc::clone(&before.values), 0);
        }
    }
    let mut values = BTreeMap::new();
    let mut size = 0;
    let mut invalid = 0;
    for (key, value) in state.key_values() {
        let added = key.len() + value.len();
        if is_valid_key(key)
            && is_valid_value(value)
            && values.len() < MAX_KEYS
            && size + added <= MAX_VALUES_SIZE
        {
            size += added;
            values.insert(key.to_owned(), value.to_owned());
        } else {
            invalid += 1;
        }
    }
    (Arc::new(values), invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_that_nodes_publish_are_valid() {
        for key in ["st", "h", "adm/web/web1", "pb/1"] {
            assert!(is_valid_key(key), "{key}");
        }
        let long = format!("pb/{}", "x".repeat(MAX_KEY_LENGTH));
        for key in [
            "", "pb/", "status", "été", "pb/été", "pb/a b", "pb/\n", &long,
        ] {
            assert!(!is_valid_key(key), "{key}");
        }
    }

    #[test]
    fn values_are_short_lines_of_ascii() {
        assert!(is_valid_value("") && is_valid_value("1;0.1.0;a b"));
        for value in ["a\nb", "é", &"x".repeat(MAX_VALUE_LENGTH + 1)] {
            assert!(!is_valid_value(value), "{value}");
        }
    }

    #[test]
    fn the_address_of_a_node_is_unicast_and_has_a_port() {
        for address in ["127.0.0.1:7780", "192.0.2.1:1", "[2001:db8::1]:7780"] {
            assert!(is_unicast(address.parse().unwrap()), "{address}");
        }
        for address in [
            "0.0.0.0:7780",
            "224.0.0.1:7780",
            "255.255.255.255:1",
            "192.0.2.1:0",
            "[::]:1",
            "[ff02::1]:1",
        ] {
            assert!(!is_unicast(address.parse().unwrap()), "{address}");
        }
    }
}
