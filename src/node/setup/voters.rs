//! The check that a running node may continue with another list of voters, and its messages.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::settings::voters;
use chinthe_config::{Config, Failure};
use chinthe_core::{ChangeError, Core, KnownLists, Time};
use chinthe_report::status::list;
use chinthe_wire::member_id;

/// The list of voters that a node with `quorum = "majority"` is running with.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RunningVoters {
    names: BTreeSet<String>,
    lists: KnownLists,
}

impl RunningVoters {
    /// The voters of the running node. `None` unless it has `quorum = "majority"`.
    pub(crate) fn of(config: &Config, core: &Core, now: Time) -> Option<Self> {
        Some(Self {
            names: config.cluster.nodes.keys().cloned().collect(),
            lists: core.quorum()?.known_lists(core.members(), now),
        })
    }

    /// Checks that the node may continue with the voters of `config`.
    pub(super) fn check_change(&self, config: &Config) -> Result<(), Failure> {
        let Some(new) = voters(config) else {
            return Ok(());
        };
        self.lists.check_change(&new).map_err(|error| match error {
            ChangeError::TooLarge => self.too_large(config),
            ChangeError::Unfinished { lagging } => {
                let names = self.names.iter();
                let lagging = names.filter(|name| lagging.contains(&member_id(name)));
                let lagging = list("", lagging.map(|name| format!("`{name}`")), ", ");
                Failure::new(
                    format!(
                        "`cluster.nodes` can change only while a majority of its nodes runs with the present list; \
                         silent or with another list: {lagging}"
                    ),
                    "start these nodes, or finish the last change there; a dead node can be replaced under its name",
                )
            }
        })
    }

    /// The error for a change of the voters by more than one node, with the single steps as a hint.
    /// Additions come first, because the cluster then tolerates more failures in between.
    fn too_large(&self, config: &Config) -> Failure {
        let new: BTreeSet<String> = config.cluster.nodes.keys().cloned().collect();
        let added = new.difference(&self.names);
        let removed = self.names.difference(&new);
        let additions = added.map(|name| format!("add `{name}` and start it"));
        let removals = removed.map(|name| format!("remove `{name}`"));
        let steps: Vec<String> = additions.chain(removals).collect();
        Failure::new(
            format!(
                "`cluster.nodes` changes by {} nodes, but with a majority it can change by only one at a time",
                steps.len()
            ),
            format!(
                "use one `chinthe reload --cluster` for each step: {}. If the other nodes have the new list already, restart this one",
                steps.join("; then ")
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::example;

    fn file(quorum: &str, nodes: &[u8]) -> String {
        let nodes = nodes
            .iter()
            .map(|n| format!("nodes.ha{n} = '192.168.56.2{n}'\n"));
        let nodes: String = nodes.collect();
        format!("[cluster]\nname = 'myweb'\nquorum = '{quorum}'\n{nodes}")
    }

    /// Checks a reload to these voters on ha1, which runs with the voters ha1 to ha3 and receives
    /// no other node.
    fn change_to(quorum: &str, nodes: &[u8]) -> Result<(), Failure> {
        let (before, _, core) = example::started(&file("majority", &[1, 2, 3]));
        let (after, ..) = example::started(&file(quorum, nodes));
        let running = RunningVoters::of(&before, &core, Time::ZERO).expect("it has a majority");
        running.check_change(&after)
    }

    #[test]
    fn the_hint_for_a_change_by_several_nodes_names_the_steps() {
        let refusal = change_to("majority", &[1, 2, 4, 5]).expect_err("three nodes change");
        let steps = "add `ha4` and start it; then add `ha5` and start it; then remove `ha3`.";
        assert!(refusal.message.contains("by 3 nodes"), "{refusal:?}");
        assert!(refusal.hint.is_some_and(|hint| hint.contains(steps)));
    }

    #[test]
    fn a_node_without_a_majority_names_the_missing_voters_and_accepts_only_its_present_list() {
        let refusal = change_to("majority", &[1, 2]).expect_err("the other voters are silent");
        assert!(refusal.message.ends_with(": `ha2`, `ha3`"), "{refusal:?}");
        assert_eq!(change_to("majority", &[1, 2, 3]), Ok(()));
    }

    #[test]
    fn the_quorum_can_be_turned_off_with_any_list() {
        assert_eq!(change_to("none", &[1]), Ok(()));
    }
}
