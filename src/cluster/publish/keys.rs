//! All keys. Their names and formats stay the same between versions, and a node ignores the keys that it
//! doesn't know.
//!
//! A new value needs a row here, a `write` where it arises, and a `read` where it is shown.

use std::collections::BTreeSet;

use super::encoding::{Json, Slots, Text};
use chinthe_core::{CheckId, NodeRecord, OverrideStamp, SilenceReport};

macro_rules! keys {
    ($($(#[$doc:meta])* $constant:ident: $kind:ty = $name:literal;)*) => {
        $($(#[$doc])* pub const $constant: $kind = <$kind>::new($name);)*
        const NAMES: &[&str] = &[$($name),*];
    };
}

keys! {
    /// `running`, or `left` after an orderly stop.
    STATE: Text = "st";
    /// The version of *ask* and *replicate* that the node speaks.
    PROTOCOL: Json<u8> = "proto";
    /// The address of the admin server, if other machines can reach it.
    ADMIN_ADDRESS: Text = "addr";
    /// The first 16 digits of the configuration's digest. The next three values follow the order of that
    /// file, so only a node with the same digest reads them.
    CONFIG: Text = "cfg";
    /// The health views: `?`, `U` or `D` for each backend. The services are in the order of their ids.
    HEALTH: Text = "h";
    /// Such a letter for each `[[check]]`.
    CHECKS: Text = "chk";
    /// The number in the file of each `[[check]]`, if it reads one.
    CHECK_NUMBERS: Json<Vec<Option<i16>>> = "num";
    /// The checks that have passed on two nodes at once.
    PASSED_ON_SEVERAL: Json<Vec<CheckId>> = "many";
    /// The ids of the accepted secrets.
    SECRETS: Json<Vec<u32>> = "sec";
    /// When the first node started since all were last stopped, in milliseconds since the epoch.
    CLUSTER_START: Json<u64> = "t0";
    /// The roster's records of absent nodes.
    ABSENT_NODES: Slots<Vec<NodeRecord>, 6> = "off/";
    /// The overrides whose target the node doesn't have.
    ORPHANS: Json<BTreeSet<OverrideStamp>> = "orph";
    /// The registered addresses that have been down on the node for their `forget_after`; `null` on a witness.
    DEAD_ADDRESSES: Json<Option<BTreeSet<OverrideStamp>>> = "dead";
    /// The most urgent problems that only this node may see.
    PROBLEMS: Slots<serde_json::Value, 10> = "pb/";
    /// The id of each service and backend that has had connections, with the open ones and their total.
    CONNECTIONS: Slots<Vec<(u64, u64, u64)>, 16> = "work/";
    /// The latest samples of each service's traffic, as a ring. Empty on a node without traffic.
    TRAFFIC: Slots<serde_json::Value, 16> = "load/";
    /// The clients without a reply, and the last reply, of each address of a backend that may be silent.
    SILENCES: Slots<Vec<SilenceReport>, 4> = "mute/";
    /// The fingerprint of the table of overrides.
    OVERRIDES: Json<u64> = "fp-overrides";
    /// The fingerprint of the table of events.
    EVENTS: Json<u64> = "fp-events";
}

/// Whether this version has the key. A name that ends with a slash stands for its numbered keys.
pub fn is_known(key: &str) -> bool {
    NAMES.iter().any(|name| match key.strip_prefix(name) {
        Some(slot) if name.ends_with('/') => slot.len() <= 2 && slot.parse::<u8>().is_ok(),
        rest => rest == Some(""),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_listed_keys_are_known() {
        for key in ["st", "h", "pb/1", "work/15"] {
            assert!(is_known(key), "{key}");
        }
        for key in ["", "pb/", "status", "pb/été", "pb/a", "pb/0001", "ov/1"] {
            assert!(!is_known(key), "{key}");
        }
    }
}
