//! The check that a reload changes the voters safely, and its error messages. The voters are the
//! nodes in `cluster.nodes`, whose majority decides with `quorum = "majority"`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use chinthe_config::configured_voters;
use chinthe_config::{Config, Failure, list};
use chinthe_election::quorum::{KnownVoterLists, VoterChangeError};
use chinthe_model::MemberId;
use chinthe_wire::member_id;

/// The voting nodes (`cluster.nodes`) with which a node with `quorum = "majority"` is running, and
/// the facts that decide whether a reload may change them.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RunningVoters {
    /// The names in the running `cluster.nodes`.
    pub names: BTreeSet<String>,
    /// The list with which each node runs.
    pub lists: KnownVoterLists,
    /// The VIPs that no other node than their present holder could serve: each VIP's name, and that
    /// node.
    pub only_nodes: BTreeMap<String, MemberId>,
}

impl RunningVoters {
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
                format!(
                    "`cluster.nodes` can change only while a majority of its nodes runs with the present list; silent or with another list: {}",
                    names(&lagging)
                ),
                "start these nodes, or finish the last change there; a dead node can be replaced under its name. If they are off for good, only a restart of the other nodes applies a shorter list",
            ),
            VoterChangeError::NewVoterAbsent(id) => Failure::new(
                format!("`cluster.nodes` adds {}, which doesn't run or can't vote yet", names(&[id])),
                "start that node with the new file first; it votes a little more than `hang_timeout` later",
            ),
            VoterChangeError::NoMajority { absent } => Failure::new(
                format!(
                    "no majority of the new `cluster.nodes` would vote; silent or starting: {}",
                    names(&absent)
                ),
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
