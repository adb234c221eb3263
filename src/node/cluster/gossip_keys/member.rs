//! What a node publishes about itself as a member: its admin server, the nodes and targets that it
//! misses, its secrets, the cluster's start, and which events it has.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::encoding::{
    encode_numbered_values, parse_json_value, parse_numbered_values, to_ascii_json,
};
use chinthe_config::is_name;
use chinthe_core::{MemberGossip, NodeRecord, OverrideStamp, Roster};
use chinthe_peers::gossip::STATE;
use chinthe_wire::member_id;

const SECRETS: &str = "sec";
const ABSENT: &str = "off/";
const ORPHANED: &str = "orph";
const CLUSTER_START: &str = "t0";
const EVENTS: &str = "ev";
const ADMIN_ADDRESS: &str = "addr";

/// How many records of absent nodes one gossip value has. `RECORD_SLOTS` such values are enough for
/// 64 nodes that the configuration file names, and 64 others.
const RECORDS_PER_SLOT: usize = 24;
const RECORD_SLOTS: usize = 6;

/// The values that [`parse_member_gossip`] reads, and that this node is up.
pub(super) fn member_gossip_values(
    roster: &Roster,
    orphans: &BTreeSet<OverrideStamp>,
    admin: Option<SocketAddr>,
) -> BTreeMap<String, String> {
    let admin = admin.map(|address| address.to_string());
    let mut values = BTreeMap::from([
        (STATE.to_owned(), "running".to_owned()),
        (ADMIN_ADDRESS.to_owned(), admin.unwrap_or_default()),
        (ORPHANED.to_owned(), to_ascii_json(orphans)),
    ]);
    let absent: Vec<_> = roster.absent_node_records().collect();
    values.extend(encode_numbered_values(
        ABSENT,
        RECORD_SLOTS,
        absent.chunks(RECORDS_PER_SLOT),
    ));
    values
}

/// Parses those gossip values of a member that the core needs: the address of its admin server, its
/// records of absent nodes, and the overrides whose target its configuration lacks.
pub(crate) fn parse_member_gossip(values: &BTreeMap<String, String>) -> MemberGossip {
    let admin = values
        .get(ADMIN_ADDRESS)
        .and_then(|text| text.parse::<SocketAddr>().ok());
    let records = parse_numbered_values::<Vec<NodeRecord>>(values, ABSENT).flatten();
    let valid = records.filter(|record| is_name(&record.name));
    MemberGossip {
        admin: admin.filter(|address| address.port() != 0),
        absent_nodes: valid
            .map(|record| (member_id(&record.name), record))
            .collect(),
        orphaned_overrides: parse_json_value(values, ORPHANED).unwrap_or_default(),
    }
}

pub(crate) fn secret_ids_gossip_value(ids: &[u32]) -> (String, String) {
    (SECRETS.into(), to_ascii_json(&ids))
}

/// The ids of the cluster secrets that a member accepts, from its gossip values.
pub(crate) fn parse_secret_ids(values: &BTreeMap<String, String>) -> Vec<u32> {
    parse_json_value(values, SECRETS).unwrap_or_default()
}

/// The gossip key and value for the time of the cluster's start, in milliseconds since the epoch.
pub(crate) fn cluster_start_time_gossip_value(started: u64) -> (String, String) {
    (CLUSTER_START.into(), to_ascii_json(&started))
}

/// The time of the cluster's start that another node has published with
/// [`cluster_start_time_gossip_value`].
pub(crate) fn parse_cluster_start_time(values: &BTreeMap<String, String>) -> Option<u64> {
    parse_json_value(values, CLUSTER_START)
}

/// The gossip key and value for this node's `fingerprint`, a hash that identifies the set of events
/// that it has stored.
pub(crate) fn events_fingerprint_gossip_value(fingerprint: u64) -> (String, String) {
    (EVENTS.into(), to_ascii_json(&fingerprint))
}

/// The hash of its stored events that another node has published with
/// [`events_fingerprint_gossip_value`].
/// `None` if that node doesn't exchange events.
pub(crate) fn parse_events_fingerprint(values: &BTreeMap<String, String>) -> Option<u64> {
    parse_json_value(values, EVENTS)
}
