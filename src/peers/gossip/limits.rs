//! The limits of what gossip accepts from the other nodes.
//!
//! A node that has the cluster's secret can store any data in chitchat, under any name. Only names,
//! addresses, keys and values that nodes do publish get into the directory.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use chitchat::{ChitchatId, NodeState};

use chinthe_cluster::publish::{Entry, MAX_VALUE_LENGTH, keys};
use chinthe_config as config;

pub(super) const MAX_MEMBERS: usize = config::MAX_NODES;
/// Of one member's keys and values, in bytes.
const MAX_VALUES_SIZE: usize = 512 << 10;
/// The end of the year 9999 in milliseconds since the epoch. A node with a higher generation could
/// never be replaced.
pub(super) const MAX_GENERATION: u64 = 253_402_300_799_999;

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

/// The valid values of a node, and the number of the invalid ones. A key of another version is neither.
/// `before` is the node's entry in the
/// previous directory.
pub(super) fn valid_values(
    state: &NodeState,
    before: Option<&Entry>,
) -> (Arc<BTreeMap<String, String>>, u64) {
    let known_values = || state.key_values().filter(|(key, _)| keys::is_known(key));
    // A change of one member must not copy and check the values of all others again.
    if let Some(before) = before {
        let known = before.values.iter();
        let known = known.map(|(key, value)| (key.as_str(), value.as_str()));
        if known.eq(known_values()) {
            return (Arc::clone(&before.values), 0);
        }
    }
    let mut values = BTreeMap::new();
    let mut size = 0;
    let mut invalid = 0;
    for (key, value) in known_values() {
        let added = key.len() + value.len();
        if is_valid_value(value) && size + added <= MAX_VALUES_SIZE {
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
