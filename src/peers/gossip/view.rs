//! The state of chitchat at one moment, as far as this node needs it.

use std::collections::{BTreeMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use chitchat::{Chitchat, ChitchatId, Heartbeat, NodeState};

use super::limits::{MAX_MEMBERS, is_valid_id, valid_values};
use chinthe_cluster::publish::keys::STATE;
use chinthe_cluster::publish::{Directory, Entry, LEFT};

pub(super) struct View {
    pub(super) directory: Directory,
    /// How many names, keys and values of other nodes are outside the limits, and so not in the
    /// directory.
    pub(super) invalid: u64,
    pub(super) own_values: OwnValues,
    pub(super) namesakes: Vec<Namesake>,
    /// chitchat stores more than all members together can publish.
    pub(super) is_too_large: bool,
    /// The running nodes that have started before this one are a complete cluster.
    pub(super) is_cluster_full: bool,
}

/// What chitchat sends to the others as this node's values. Another node can change it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnValues {
    Intact,
    /// A value was replaced. Publishing the right one again repairs it.
    Changed,
    /// A key was added, or no higher version is left. Only a new instance of chitchat repairs it.
    Broken,
}

/// An instance of chitchat with this node's name: another node, or this node before it was
/// restarted.
pub(super) struct Namesake {
    pub(super) id: ChitchatId,
    pub(super) heartbeat: Heartbeat,
    pub(super) live: bool,
}

/// chitchat increases a version with every change and panics after the last one.
const MAX_VERSION: u64 = 1 << 62;
/// Each member with some earlier instances, which chitchat removes after a minute. Each restart
/// and upgrade adds one.
const MAX_INSTANCES: usize = 8 * MAX_MEMBERS;
/// Of all instances' keys and values, in bytes, also of those that this version doesn't know.
const MAX_TOTAL_SIZE: usize = 96 << 20;

impl View {
    /// `published` are this node's values. Members that were live in the directory `before` have
    /// priority if there are too many.
    pub(super) fn read(
        chitchat: &Chitchat,
        published: &BTreeMap<String, String>,
        before: &Directory,
    ) -> Self {
        let own_id = chitchat.self_chitchat_id();
        let live: HashSet<&ChitchatId> = chitchat.live_nodes().collect();
        let rank = |id: &ChitchatId| (id.generation_id, live.contains(id));
        let mut size = 0;
        let mut invalid = 0;
        let mut namesakes = Vec::new();
        let mut latest: BTreeMap<&str, (&ChitchatId, &NodeState)> = BTreeMap::new();
        for (id, state) in chitchat.node_states() {
            for (key, value) in state.key_values_including_deleted() {
                size += key.len() + value.value.len();
            }
            if id == own_id {
                continue;
            }
            if !is_valid_id(id) {
                invalid += 1;
            } else if id.node_id == own_id.node_id {
                let heartbeat = state.heartbeat();
                let live = live.contains(id);
                namesakes.push(Namesake {
                    id: id.clone(),
                    heartbeat,
                    live,
                });
            } else {
                let member = latest.entry(&id.node_id).or_insert((id, state));
                if rank(id) > rank(member.0) {
                    *member = (id, state);
                }
            }
        }
        let mut members: Vec<(&ChitchatId, &NodeState)> = latest.into_values().collect();
        // All nodes compare the same numbers, so only the latest ones find the cluster full.
        let earlier = members.iter().filter(|(id, state)| {
            let is_running = live.contains(id) && state.get(STATE.name()) != Some(LEFT);
            is_running && (id.generation_id, &id.node_id) < (own_id.generation_id, &own_id.node_id)
        });
        let is_cluster_full = earlier.count() >= MAX_MEMBERS;
        if members.len() > MAX_MEMBERS {
            invalid += (members.len() - MAX_MEMBERS) as u64;
            members.sort_by_key(|(id, _)| {
                let live = live.contains(id);
                let was_live = before
                    .members
                    .get(&*id.node_id)
                    .is_some_and(|entry| entry.live);
                (!(live && was_live), !live, &id.node_id)
            });
            members.truncate(MAX_MEMBERS);
        }
        let mut directory = Directory::default();
        for (id, state) in members {
            let (values, invalid_values) = valid_values(state, before.members.get(&*id.node_id));
            invalid += invalid_values;
            let address = id.gossip_advertise_addr;
            let generation = id.generation_id;
            let entry = Entry {
                address,
                generation,
                live: live.contains(id),
                values,
            };
            directory.members.insert(id.node_id.to_string(), entry);
        }
        Self {
            directory,
            invalid,
            own_values: check_own_values(chitchat, published),
            namesakes,
            is_cluster_full,
            is_too_large: chitchat.node_states().len() > MAX_INSTANCES || size > MAX_TOTAL_SIZE,
        }
    }
}

fn check_own_values(chitchat: &Chitchat, published: &BTreeMap<String, String>) -> OwnValues {
    let Some(state) = chitchat.node_state(chitchat.self_chitchat_id()) else {
        return OwnValues::Broken;
    };
    let mut keys = state.key_values_including_deleted().map(|(key, _)| key);
    if state.max_version() > MAX_VERSION || !keys.all(|key| published.contains_key(key)) {
        OwnValues::Broken
    } else if published
        .iter()
        .all(|(key, value)| state.get(key) == Some(value))
    {
        OwnValues::Intact
    } else {
        OwnValues::Changed
    }
}

/// Changes when a node appears, disappears, dies, recovers or publishes. In a large cluster almost
/// every datagram contains only heartbeats, and reading the whole state would take more time than
/// everything else in gossip.
pub(super) fn fingerprint(chitchat: &Chitchat) -> u64 {
    let live: HashSet<&ChitchatId> = chitchat.live_nodes().collect();
    let mut hasher = DefaultHasher::new();
    for (id, state) in chitchat.node_states() {
        (id, state.max_version(), live.contains(id)).hash(&mut hasher);
    }
    hasher.finish()
}

/// Publishes this node's values. False if no higher version is left.
pub(super) fn publish(chitchat: &mut Chitchat, values: &BTreeMap<String, String>) -> bool {
    let state = chitchat.self_node_state();
    if state.max_version() > MAX_VERSION {
        return false;
    }
    for (key, value) in values {
        // Has no effect if the value is the same.
        state.set(key, value);
    }
    true
}
