//! The list of the nodes that vote on a VIP's holder with `quorum = "majority"`.
//! `election/quorum/voters.rs` has the rules for changes of the list.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::MemberId;

/// The nodes that vote on a VIP's holder with `quorum = "majority"`: those of `[cluster.nodes]` in
/// one node's configuration, in the order of their ids.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "BTreeSet<MemberId>")]
pub struct Voters(Vec<MemberId>);

impl From<BTreeSet<MemberId>> for Voters {
    fn from(nodes: BTreeSet<MemberId>) -> Self {
        Self(nodes.into_iter().collect())
    }
}

impl FromIterator<MemberId> for Voters {
    fn from_iter<I: IntoIterator<Item = MemberId>>(nodes: I) -> Self {
        BTreeSet::from_iter(nodes).into()
    }
}

impl Voters {
    /// The ids of the nodes that vote, in ascending order.
    pub fn ids(&self) -> &[MemberId] {
        &self.0
    }

    /// Whether a node is a voter.
    pub fn contains(&self, node: MemberId) -> bool {
        self.0.binary_search(&node).is_ok()
    }

    /// How many votes are a majority of this list.
    pub fn majority_size(&self) -> usize {
        self.0.len() / 2 + 1
    }
}
