//! The nodes in the status.

use jiff::Timestamp;

use crate::status::{self, Snapshot};
use crate::telemetry;
use chinthe_config as config;
use chinthe_core::{MemberId, MemberState, NodeRecord};

/// This node and the others, in the order of their names.
pub fn member_statuses(snapshot: &Snapshot) -> Vec<status::Member> {
    let core = &snapshot.core;
    let identity = &snapshot.node.identity;
    let now = snapshot.now;
    let mut members = vec![status::Member {
        name: identity.name.clone(),
        address: identity.address.to_string(),
        state: MemberState::Alive,
        version: telemetry::VERSION.into(),
        config: snapshot.node.digest.clone(),
        own: true,
        witness: snapshot.node.config.cluster.is_witness(&identity.name),
        admin: Some(core.overrides.all.node_state(&identity.name, now)),
        secret_ids: snapshot.secret_ids.clone(),
        last_seen: None,
    }];
    for (id, record) in core.cluster.roster.nodes() {
        // A node that leaves the cluster by a clean stop stays listed while it is still stopping.
        if record.is_expected_to_run() || core.cluster.member(id).is_some() {
            members.push(member_status(snapshot, id, record));
        }
    }
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}

fn member_status(snapshot: &Snapshot, id: MemberId, record: &NodeRecord) -> status::Member {
    let member = snapshot.core.cluster.member(id);
    let state = match member {
        _ if record.has_stopped() => MemberState::Left,
        Some(member) => member.state,
        None => MemberState::Dead,
    };
    let last_seen = match member {
        Some(member) => Timestamp::now()
            .checked_sub(snapshot.now.since(member.last_seen_at))
            .ok(),
        None => record
            .absence
            .and_then(|absence| timestamp_from_unix_ms(absence.since_unix_ms)),
    };
    let advertisement = member.map(|member| &member.advertisement);
    let secret_ids = snapshot.others.secret_ids.get(&record.name);
    status::Member {
        name: record.name.clone(),
        address: record.address.to_string(),
        state,
        version: advertisement
            .map(|last| last.version.clone())
            .unwrap_or_default(),
        config: advertisement
            .map(|last| config::hex(&last.config))
            .unwrap_or_default(),
        own: false,
        witness: snapshot.node.config.cluster.is_witness(&record.name),
        admin: Some(
            snapshot
                .core
                .overrides
                .all
                .node_state(&record.name, snapshot.now),
        ),
        secret_ids: secret_ids.cloned().unwrap_or_default(),
        last_seen,
    }
}

/// Converts milliseconds since the epoch to a timestamp. `None` if they are out of range.
pub(super) fn timestamp_from_unix_ms(milliseconds: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(milliseconds.try_into().ok()?).ok()
}
