//! `balance = "single"`: all nodes send all clients of a service to one server, the *writer*. `WRITER.md`
//! has the rules and the promises.

mod input;

mod clients;
mod nodes;

mod follower;

mod choice;
mod commands;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use self::commands::{check_drain, end_stale_marks};
pub use self::input::{BackendClients, WriterInput};

use self::choice::Rows;
use self::follower::{Follower, Standing};
use self::nodes::{Others, end_of_wait_for_silent_nodes, has_majority};
use crate::local::NodeState;
use crate::model::{
    BackendId, Override, OverrideStamp, ServiceId, TargetedOverride, Time, WriterReport,
    WriterStage,
};
use crate::output::{Effects, Output};
use crate::services::{CheckRun, Service};
use chinthe_election::members::Member;

/// How often the proxy's clients are counted, at most.
const COUNT_INTERVAL: Duration = Duration::from_millis(250);
/// The counts of a partition last this long after it, so that each node has compared them.
const COUNT_AFTER_PARTITION: Duration = Duration::from_secs(5);
/// A choice is made in the round after the one that has made it due.
const CHOICE_DELAY: Duration = Duration::from_millis(10);

/// The writers of all services, as this node follows them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Writers {
    /// By name: each service with `balance = "single"` in this node's file, or with a choice in its table.
    followers: BTreeMap<String, Follower>,
    /// The node has the cluster's state.
    has_started: bool,
    running_nodes: usize,
    /// When a node was last silent.
    incomplete_at: Time,
    /// How often the overrides had been applied when the followers last read them.
    #[serde(skip)]
    table: Option<u64>,
    #[serde(skip)]
    requests: u64,
    #[serde(skip)]
    count_at: Time,
    #[serde(skip)]
    deadline: Option<Time>,
}

/// The rows with which this node would choose a writer.
#[derive(Debug, Clone)]
pub struct WriterPlan {
    /// The caller records them as [`Input::Command`](crate::Input::Command), in this order.
    pub entries: Vec<TargetedOverride>,
    /// The caller needs the turn for that (`src/cluster/PROTOCOL.md`).
    pub needs_turn: bool,
}

fn find<'a>(node: &'a NodeState, name: &str) -> Option<&'a Service> {
    node.services.iter().find(|service| service.name() == name)
}

fn find_single<'a>(node: &'a NodeState, name: &str) -> Option<&'a Service> {
    find(node, name).filter(|service| service.is_single())
}

/// `earliest` is the least time for the stamps.
fn stamp_rows(rows: Rows, node: &NodeState, earliest: u64) -> Vec<TargetedOverride> {
    let mut stamp = node.overrides.next_stamp(earliest, node.settings.me);
    let entries = rows.into_iter().map(|(target, value)| {
        let entry = Override::new(value, stamp);
        stamp.milliseconds = stamp.milliseconds.saturating_add(1);
        (target, entry)
    });
    entries.collect()
}

/// The inputs.
impl Writers {
    /// The state with which the new daemon of an upgrade continues. That has its own table and proxy.
    pub(crate) fn for_new_daemon(mut self) -> Self {
        (self.followers.values_mut()).for_each(|follower| follower.request = None);
        Self {
            table: None,
            ..self
        }
    }

    pub(crate) fn record(&mut self, input: WriterInput, node: &NodeState) {
        match input {
            WriterInput::PoolConfirmed {
                service,
                request,
                connections,
            } => {
                if let Some((follower, _)) = self.follower_of(service, node) {
                    follower.record_confirmation(request, connections);
                }
            }
            WriterInput::ClientsCounted { service, backends } => {
                if let Some((follower, service)) = self.follower_of(service, node) {
                    follower.record_clients(service, &backends);
                }
            }
        }
    }

    fn follower_of<'a>(
        &mut self,
        id: ServiceId,
        node: &'a NodeState,
    ) -> Option<(&mut Follower, &'a Service)> {
        let service = node.services.get(id)?;
        Some((self.followers.get_mut(service.name())?, service))
    }

    pub(crate) fn record_check(&mut self, id: BackendId, run: &CheckRun<'_>, node: &NodeState) {
        if run.failure.is_none()
            && let Some((service, _)) = node.services.backend(id)
            && let Some(follower) = self.followers.get_mut(service.name())
            && let Some((since, passed)) = &mut follower.search
            && run.time.start >= *since
        {
            passed.insert(id);
        }
    }
}

/// The decisions.
impl Writers {
    /// `table` counts how often the overrides have been applied, which a reload does too.
    pub(crate) fn update(
        &mut self,
        node: &mut NodeState,
        table: u64,
        now: Time,
        effects: &mut Effects,
    ) {
        if self.table.replace(table) != Some(table) {
            self.read_table(node, now, effects);
        }
        // The nodes that it has not met may have a later choice than its disk.
        let has_waited = now >= node.started_at + node.settings.sync_timeout;
        self.has_started = self.has_started
            || node.readiness.is_gossip_synced() && (has_waited || node.do_all_peers_run(now));
        self.deadline = None;
        if self.followers.is_empty() && node.writer_reports.is_empty() {
            return;
        }
        let wait = end_of_wait_for_silent_nodes(node, now);
        let standing = Standing {
            has_started: self.has_started,
            has_majority: has_majority(node, now),
            // A node that has just started has forgotten the silent ones.
            may_ignore_silent_nodes: wait.is_none() && (node.quorum.is_none() || node.can_vote),
        };
        self.count_clients(node, now, effects);
        let mut reports = Vec::new();
        for (name, follower) in &mut self.followers {
            let (single, others) = (find_single(node, name), Others::new(node, name, now));
            let writer = follower.advance(single, others, standing);
            if let Some(id) = single.map(Service::id)
                && (node.services.get_mut(id)).is_some_and(|service| service.set_writer(writer))
            {
                effects.push(Output::PoolsChanged);
                effects.publish_node_change();
            }
            let others = Others::new(node, name, now);
            if let Some(service) = find_single(node, name) {
                follower.request_confirmation(service, &mut self.requests, effects);
                follower.watch_writer(service, others, effects);
                follower.report_change(service, others, effects);
            }
            reports.extend(follower.report(find(node, name), others));
        }
        let news = |one: &WriterReport| (one.service, one.choice, one.server, one.stage, one.vote);
        if (reports.iter().map(news)).ne(node.writer_reports.iter().map(news)) {
            effects.publish_change();
        }
        node.writer_reports = reports;
        let is_choice_due = self.choose(node, now).is_some();
        self.deadline = is_choice_due.then_some(now + CHOICE_DELAY).or(wait);
    }

    fn read_table(&mut self, node: &mut NodeState, now: Time, effects: &mut Effects) {
        let singles = node.services.iter().filter(|service| service.is_single());
        let ids: Vec<_> = singles.clone().map(Service::id).collect();
        let mut choices: BTreeMap<_, _> = singles.map(|one| (one.name(), None)).collect();
        let rows = node.overrides.writers();
        choices.extend(rows.map(|(name, stamp, choice)| (name, Some((stamp, choice)))));
        let mut before = std::mem::take(&mut self.followers);
        for (name, choice) in choices {
            let mut follower = before.remove(name).unwrap_or_else(|| Follower::new(now));
            if follower.choice != choice {
                follower.follow(choice);
                if let Some(service) = find_single(node, name) {
                    follower.report_split(service, now, effects);
                }
            }
            self.followers.insert(name.into(), follower);
        }
        for id in ids {
            let Some(service) = node.services.get_mut(id) else {
                continue;
            };
            let (name, rejoins) = (service.name().to_owned(), service.rejoins);
            let writer = self.followers.get(&name).and_then(Follower::server);
            let is_stale = |server| {
                !rejoins && Some(server) != writer && node.overrides.is_stale(&name, server)
            };
            if service.mark_stale_backends(is_stale) {
                effects.push(Output::PoolsChanged);
                effects.revision += 1;
            }
        }
        self.count_at = Time::ZERO;
    }

    /// The counts begin again when a node falls silent, and all the time while none is.
    fn count_clients(&mut self, node: &NodeState, now: Time, effects: &mut Effects) {
        let running = node.members.alive_or_suspect(now).count();
        if node.count_silent_nodes() > 0 || running < node.settings.expected_peers {
            self.incomplete_at = now;
        }
        let has_shrunk = running < std::mem::replace(&mut self.running_nodes, running);
        if has_shrunk || now.since(self.incomplete_at) > COUNT_AFTER_PARTITION {
            (self.followers.values_mut()).for_each(|follower| follower.clients.restart());
        }
        if now >= self.count_at {
            self.count_at = now + COUNT_INTERVAL;
            for service in node.services.iter().filter(|service| service.is_single()) {
                let service = service.id();
                effects.push(Output::CountWriterClients { service });
            }
        }
    }

    /// The rows of the next choice. After a partition, also the time that their stamps have to exceed.
    fn choose(&self, node: &NodeState, now: Time) -> Option<(Rows, Option<u64>)> {
        let services = || {
            self.followers.iter().filter_map(|(name, follower)| {
                let service = find_single(node, name)?;
                Some((follower, service, Others::new(node, name, now)))
            })
        };
        let merged = services().find_map(|(follower, service, others)| {
            choice::after_partition(follower, service, others)
        });
        if let Some((rows, rival)) = merged {
            return Some((rows, Some(rival)));
        }
        let due = services().filter_map(|(follower, service, others)| match follower.choice {
            Some(_) => choice::successor(follower, service, others),
            None if self.has_started && has_majority(node, now) => {
                choice::first(follower, service, others)
            }
            None => None,
        });
        let rows: Rows = due.flatten().collect();
        (!rows.is_empty()).then_some((rows, None))
    }

    /// The next choice, if one is due. `wall_clock` is in milliseconds since the Unix epoch.
    pub(crate) fn plan(&self, node: &NodeState, now: Time, wall_clock: u64) -> Option<WriterPlan> {
        let (rows, rival) = self.choose(node, now)?;
        let earliest = rival.map_or(wall_clock, |time| wall_clock.max(time.saturating_add(1)));
        Some(WriterPlan {
            entries: stamp_rows(rows, node, earliest),
            // The turn would first bring the other side's row, and so end this side's connections.
            needs_turn: rival.is_none(),
        })
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    /// If this node doesn't admit clients by the choice with this stamp yet: the nodes for which it waits.
    pub(crate) fn awaited<'a>(
        &self,
        stamp: OverrideStamp,
        node: &'a NodeState,
        now: Time,
    ) -> Option<Vec<&'a Member>> {
        let (name, _) = self.followers.iter().find(|(_, follower)| {
            follower.stage != WriterStage::Open
                && follower.choice.is_some_and(|(own, _)| own == stamp)
        })?;
        let others = Others::new(node, name, now);
        let mut stages = [WriterStage::Closed, WriterStage::Cleared].into_iter();
        let late = stages.find_map(|stage| {
            Some(others.before(stamp, stage).collect::<Vec<_>>()).filter(|late| !late.is_empty())
        });
        Some(late.unwrap_or_default())
    }
}
