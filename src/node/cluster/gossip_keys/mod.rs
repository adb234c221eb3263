//! The keys and values that nodes publish by gossip.
//!
//! | key | value |
//! |---|---|
//! | `st` | `running` or `left` |
//! | `addr` | address of the admin server, if other nodes can reach it |
//! | `cfg` | first 16 digits of the configuration's digest |
//! | `chk` | results of the `[[check]]` commands: one letter for each check, `?`, `U` or `D` |
//! | `h` | health views: one letter for each backend; the services in the order of their ids |
//! | `num` | the number in the file of each check, if it has one |
//! | `many` | the ids of the checks that have passed on two nodes at once |
//! | `sec` | the ids of the accepted secrets |
//! | `off/N` | the roster's records of absent nodes |
//! | `orph` | the stamps of the overrides whose target this node doesn't have |
//! | `t0` | when the cluster started |
//! | `ev` | a fingerprint of the events that this node has; a node without this key exchanges none |
//! | `pb/N` | a [`Problem`] that only this node may see |
//! | `rl` | this node's request in a reload of all nodes, or its question before a reload of its own |
//! | `out` | the nodes that this request leaves out |
//! | `rl/N` | its answer to the request of another node, with that node's name |
//! | `work/N` | the id of each service and backend that has connections, with the open ones and their total |
//! | `ov/N` | an operator override, with its target |
//! | `ovs` | the digest of all `ov/N`, and which overrides this node has ever had |
//!
//! The values from `num` on are JSON, or empty if there is none any more. The letters are not, because
//! those of 10,000 backends have to fit into one value. They are only read by a node with the same
//! configuration. Keys and values that this version does not know are ignored.

mod encoding;
mod health;
mod member;
mod overrides;
mod problems;
mod reload;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use self::health::health_gossip_values;
use self::member::member_gossip_values;
use crate::cluster::clock_offsets::ClusterClocks;
use crate::setup::Node;
use chinthe_config::Config;
use chinthe_core::{MemberId, OverrideStamp, Roster, Services, Time};

pub(super) use self::encoding::{encode_numbered_values, parse_numbered_values};
pub(crate) use self::health::{
    parse_check_results, parse_health_views, parse_passed_on_several,
    passed_on_several_gossip_value,
};
pub(crate) use self::member::{
    cluster_start_time_gossip_value, events_fingerprint_gossip_value, parse_cluster_start_time,
    parse_events_fingerprint, parse_member_gossip, parse_secret_ids, secret_ids_gossip_value,
};
pub(crate) use self::overrides::{
    OverridePublisher, OverrideReader, is_valid_history, is_valid_override,
};
pub(crate) use self::problems::{parse_problems, problem_gossip_values};
pub(crate) use self::reload::{
    parse_reload_answer, parse_reload_request, reload_answer_gossip_values,
    reload_excluded_nodes_gossip_value, reload_request_gossip_value,
};

/// The gossip keys and values that this node derives from the state of the core and from the
/// configuration.
pub(crate) fn own_gossip_values(
    services: &Services,
    roster: &Roster,
    orphans: &BTreeSet<OverrideStamp>,
    node: &Node,
    admin: Option<SocketAddr>,
) -> BTreeMap<String, String> {
    let mut values = member_gossip_values(roster, orphans, admin);
    values.extend(health_gossip_values(services, node));
    values
}

/// The fuzzing target: reads a member's values from lines of the form `key=value`.
pub fn fuzz_gossip_values(text: &str, config: &Config) {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let values: BTreeMap<_, _> = pairs
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    let clocks = ClusterClocks {
        wall: 1_000_000_000_000,
        now: Time::ZERO,
        ahead: &BTreeMap::new(),
    };
    let _ = (
        OverrideReader::default().read(MemberId(1), &Arc::new(values.clone()), clocks),
        parse_health_views(&values, config, ""),
    );
    let _ = (
        parse_member_gossip(&values),
        parse_problems(&values),
        parse_check_results(&values, config, ""),
    );
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;
    use proptest::prelude::*;

    static EXAMPLE: LazyLock<Config> = LazyLock::new(|| {
        chinthe_config::parse(&chinthe_config::example(), "example")
            .unwrap()
            .0
    });

    proptest! {
        #[test]
        fn parsing_never_panics(value in "[ -~]{0,80}", values in prop::collection::btree_map("[a-z/0-9]{0,20}", "[ -~]{0,20}", 0..4)) {
            let clocks = ClusterClocks {
                wall: 1_000_000_000_000,
                now: Time::from_nanos(5_000_000_000),
                ahead: &BTreeMap::new(),
            };
            let overrides = ["ov/0", "ovs"].map(|key| (key.to_owned(), value.clone()));
            for values in [overrides.into(), values.clone()] {
                let _ = OverrideReader::default().read(MemberId(1), &Arc::new(values), clocks);
            }
            let _ = parse_health_views(&values, &EXAMPLE, "");
            let _ = parse_problems(&values);
        }
    }
}
