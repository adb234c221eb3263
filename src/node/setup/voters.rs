//! The check that a reload changes the voters safely, and its error messages. The voters are the
//! nodes in `cluster.nodes`, whose majority decides with `quorum = "majority"`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::settings::configured_voters;
use chinthe_config::{Config, Failure};
use chinthe_core::{
    Holders, KnownVoterLists, MemberId, Quorum, Shortage, SuccessionOrder, Time, VoterChangeError,
};
use chinthe_report::status::list;
use chinthe_wire::member_id;

/// The voting nodes (`cluster.nodes`) with which a node with `quorum = "majority"` is running, and
/// the facts that decide whether a reload may change them.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RunningVoters {
    names: BTreeSet<String>,
    lists: KnownVoterLists,
    /// The VIPs that no other node than their present holder could serve: each VIP's name, and that
    /// node.
    only_nodes: BTreeMap<String, MemberId>,
}

impl RunningVoters {
    /// Collects the voting nodes of the running configuration and their present state.
    pub(crate) fn from_running_node(
        config: &Config,
        quorum: &Quorum,
        holders: Holders<'_>,
        spares: &SuccessionOrder<'_>,
        now: Time,
    ) -> Self {
        let lists = quorum.known_voter_lists(holders.members, now);

        let only_nodes = holders.vips.iter().filter_map(|vip| {
            let holder = holders.of(vip.id(), now)?;
            let shortage = spares.check_served_without(vip.id(), &[holder]).err()?;
            // During a reload, the other nodes may have the new file already.
            let is_needed = !matches!(shortage, Shortage::NoMajority | Shortage::OtherFile);
            is_needed.then(|| (vip.name().to_owned(), holder))
        });
        Self {
            only_nodes: only_nodes.collect(),
            names: config.cluster.nodes.keys().cloned().collect(),
            lists,
        }
    }

    /// Checks that the running node can safely switch to the voting nodes in `config`. Fails if the
    /// change removes the only node that can serve a VIP, changes more than one voter, or would
    /// endanger the majority.
    pub(super) fn check_change(&self, config: &Config) -> Result<(), Failure> {
        let Some(new) = configured_voters(config) else {
            return Ok(());
        };
        let all: BTreeSet<_> = self
            .names
            .iter()
            .chain(config.cluster.nodes.keys())
            .collect();
        let names = |ids: &[MemberId]| {
            let chosen = all.iter().filter(|name| ids.contains(&member_id(name)));
            list("", chosen.map(|name| format!("`{name}`")), ", ")
        };
        for vip in &config.vips {
            let is_retired = |node: &&MemberId| {
                !new.contains(**node)
                    || config
                        .cluster
                        .witness
                        .iter()
                        .any(|name| member_id(name) == **node)
            };
            if let Some(node) = self.only_nodes.get(&vip.name).filter(is_retired) {
                return Err(Failure::new(
                    format!(
                        "only {} can serve `{}`, and the new file takes the VIPs from that node",
                        names(&[*node]),
                        vip.name
                    ),
                    format!(
                        "`chinthe explain {}` shows what the other nodes lack",
                        vip.name
                    ),
                ));
            }
        }
        self.lists.check_change(&new).map_err(|error| match error {
VoterChangeError::TooLarge => self.too_many_changes_error(config),
VoterChangeError::Unfinished { lagging } => Failure::new(
format!("`cluster.nodes` can change only while a majority of its nodes runs with the present list; silent or with another list: {}", names(&lagging)),
"start these nodes, or finish the last change there; a dead node can be replaced under its name. If they are off for good, only a restart of the other nodes applies a shorter list",
),
VoterChangeError::NewVoterAbsent(id) => Failure::new(
format!("`cluster.nodes` adds {}, which doesn't run or can't vote yet", names(&[id])),
"start that node with the new file first; it votes a little more than `hang_timeout` later",
),
VoterChangeError::NoMajority { absent } => Failure::new(
format!("no majority of the new `cluster.nodes` would vote; silent or starting: {}", names(&absent)),
"start these nodes, or remove them first",
),
})
    }

    /// The error for a reload that changes more than one voting node at once. Its hint lists the
    /// single steps, in the order in which the cluster tolerates the most failures in between.
    fn too_many_changes_error(&self, config: &Config) -> Failure {
        let new: BTreeSet<String> = config.cluster.nodes.keys().cloned().collect();
        let removals = |is_running: bool| {
            let removed = self.names.difference(&new);
            let chosen =
                removed.filter(move |name| self.lists.is_running(member_id(name)) == is_running);
            chosen.map(|name| format!("remove `{name}`"))
        };
        let additions = new
            .difference(&self.names)
            .map(|name| format!("start `{name}` and add it"));
        let steps: Vec<String> = removals(false)
            .chain(additions)
            .chain(removals(true))
            .collect();
        Failure::new(
            format!(
                "`cluster.nodes` changes by {} nodes, but with a majority it can change by only one at a time",
                steps.len()
            ),
            format!(
                "apply each step by itself: {}. If the other nodes have the new list already, restart this one",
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
        let running = RunningVoters::from_running_node(
            &before,
            core.quorum().unwrap(),
            core.holders(),
            &core.node_order(Time::ZERO),
            Time::ZERO,
        );
        running.check_change(&after)
    }

    #[test]
    fn the_hint_for_a_change_by_several_nodes_names_the_steps() {
        let refusal = change_to("majority", &[1, 2, 4, 5]).expect_err("three nodes change");
        let steps = "remove `ha3`; then start `ha4` and add it; then start `ha5` and add it.";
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
