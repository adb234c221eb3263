//! One instance of chitchat, from its start to its end.
//!
//! chitchat itself exchanges its state with three random members each second. That is too slow for
//! changes and for new nodes, so this module starts more exchanges:
//!
//! | event | action |
//! |---|---|
//! | this node has a new value | publish it, then exchange with all members, twice |
//! | a peer has a new address or has just proven itself | exchange with it |
//! | a datagram was received | read chitchat's state if it has changed, and report it |
//! | a second has passed | read it again, and exchange with some of the peers that do not answer |
//! | half a second later, unless the cluster is idle | do the same, and exchange with three members |

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, Heartbeat, spawn_chitchat,
};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at, sleep_until};

use super::context::Context;
use super::limits::MAX_MEMBERS;
use super::transport::{SealedTransport, lock};
use super::view::{self, Namesake, OwnValues, View};
use super::{Dropped, Report};
use chinthe_cluster::publish::keys::STATE;
use chinthe_cluster::publish::{Directory, LEFT};

/// The gossip interval while values or members change.
const INTERVAL: Duration = Duration::from_millis(500);
/// chitchat's own gossip interval. Its exchanges are all that an idle cluster needs.
const IDLE_INTERVAL: Duration = INTERVAL.saturating_mul(2);
/// How many members get an exchange in each gossip interval between two of chitchat's own.
const MEMBERS_PER_INTERVAL: usize = 3;
/// After this time each member has received the state of all others, even if datagrams were lost.
const SETTLED: Duration = INTERVAL.saturating_mul(8);
/// The shortest time between two reads of chitchat's state.
const READ_INTERVAL: Duration = Duration::from_millis(20);
/// The time between two reads while the fingerprint stays the same. A read copies all values, and
/// finds what the fingerprint misses: a value that was replaced without a higher version.
const IDLE_READ_INTERVAL: Duration = Duration::from_secs(10);
/// The shortest time between two publications, and the time between the exchanges after each of
/// them.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
/// How many exchanges with each member follow a publication. One of them can fail: it takes three
/// datagrams.
const PUSHES: u32 = 2;
/// With more members than this, the answers would fill the socket's buffer. Then the regular
/// exchanges have to do.
const MAX_PUSHED: usize = 30;
/// How many peers that do not answer are tried in each gossip interval.
const SILENT_PEERS: usize = 3;
/// Replaces [`SILENT_PEERS`] while this instance is new: chitchat chooses at random, and some peers
/// would wait for seconds.
const SILENT_PEERS_AT_START: usize = 30;
/// How often a leaving node repeats that it leaves.
const LEAVE_INTERVAL: Duration = Duration::from_millis(30);
/// How often each member is sent the state of a leaving node. One of the datagrams can be lost.
const LEAVE_DELIVERIES: u32 = 2;
/// If two nodes have the same name, the younger one stops. It waits this much longer, so that the
/// older one notices too.
const YOUNGER_WAITS: Duration = INTERVAL.saturating_mul(2);
const MAX_NAMESAKES: usize = 16;

/// Why an instance has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("an earlier start of this node has the higher generation {0}: was the clock set back?")]
    Outranked(u64),
    #[error("chitchat has stopped: {0}")]
    Stopped(String),
    #[error("another node has published too much")]
    TooLarge,
    #[error("another node has published values under this node's name")]
    Impersonated,
}

/// Why an instance has ended without a failure.
pub(super) enum InstanceExit {
    /// The node has left.
    Left,
    /// The node has another address. The next instance publishes it.
    Moved,
}

struct Instance {
    context: Arc<Context>,
    address: SocketAddr,
    chitchat: RunningChitchat,
    generation: u64,
    started_at: Instant,
    published: BTreeMap<String, String>,
    publish_at: Option<Instant>,
    published_at: Option<Instant>,
    pushes: u32,
    push_at: Option<Instant>,
    read_at: Option<Instant>,
    last_read_at: Option<Instant>,
    /// The fingerprint of chitchat's state, and when it has last changed.
    fingerprint: u64,
    changed_at: Instant,
    /// Peers with which an exchange was started when their addresses were new.
    greeted: BTreeSet<SocketAddr>,
    /// How many silent peers have been tried: each gossip interval continues where the last one
    /// ended.
    tried: usize,
    namesakes: BTreeMap<ChitchatId, WatchedNamesake>,
    /// [`View::invalid`] of the last read.
    invalid: u64,
}

struct WatchedNamesake {
    since: Instant,
    /// The namesake's heartbeat when it had settled. Only a running node increases it.
    heartbeat: Option<Heartbeat>,
    is_reported: bool,
}

/// Stops chitchat when it is dropped.
struct RunningChitchat(ChitchatHandle);

impl Drop for RunningChitchat {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs until the node leaves or has another address.
pub(super) async fn run(
    context: Arc<Context>,
    generation: u64,
    mut address: watch::Receiver<SocketAddr>,
    mut leave: watch::Receiver<Option<Duration>>,
) -> Result<InstanceExit, Failure> {
    let own_address = *address.borrow_and_update();
    let published = lock(&context.shared.values).clone();
    let values = published
        .iter()
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    let settings = settings(&context, own_address, generation);
    let transport = SealedTransport {
        id: settings.chitchat_id.clone(),
        channel: Arc::clone(&context.channel),
        shared: Arc::clone(&context.shared),
    };
    let chitchat = spawn_chitchat(settings, values, &transport).await;
    let chitchat = RunningChitchat(chitchat.map_err(|error| Failure::Stopped(error.to_string()))?);
    let mut instance = Instance {
        context: Arc::clone(&context),
        address: own_address,
        chitchat,
        generation,
        started_at: Instant::now(),
        published,
        publish_at: None,
        published_at: None,
        pushes: 0,
        push_at: None,
        read_at: None,
        last_read_at: None,
        fingerprint: 0,
        changed_at: Instant::now(),
        greeted: BTreeSet::new(),
        tried: 0,
        namesakes: BTreeMap::new(),
        invalid: 0,
    };
    instance.greet_new_peers();
    let stopped = instance.chitchat.0.termination_watcher();
    tokio::pin!(stopped);
    let mut ticks = interval(IDLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut further_ticks = interval_at(Instant::now() + INTERVAL, IDLE_INTERVAL);
    further_ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            result = &mut stopped => {
                let error = result.err().map_or_else(|| "no error".to_owned(), |error| error.to_string());
                return Err(Failure::Stopped(error));
            }
            _ = leave.changed() => {
                // There is no timeout if the handle was dropped: then the node stops like a crashed
                // one.
                let timeout = *leave.borrow();
                if let Some(timeout) = timeout {
                    instance.leave(Instant::now() + timeout).await?;
                }
                return Ok(InstanceExit::Left);
            }
            Ok(()) = address.changed() => return Ok(InstanceExit::Moved),
            _ = ticks.tick() => instance.tick().await?,
            _ = further_ticks.tick(), if instance.changed_at.elapsed() < SETTLED => {
                instance.tick().await?;
                instance.exchange_with_some_members();
            }
            () = context.channel.received.notified() => {
                for peer in context.channel.take_proven() {
                    instance.exchange_with(peer);
                }
                instance.schedule_read().await;
            }
            () = context.shared.peers_changed.notified() => instance.greet_new_peers(),
            () = context.shared.values_changed.notified() => {
                let next = instance.published_at.map_or_else(Instant::now, |at| at + PUBLISH_INTERVAL);
                instance.publish_at.get_or_insert(next);
            }
            () = until(instance.read_at) => instance.read().await?,
            () = until(instance.publish_at) => instance.publish().await?,
            () = until(instance.push_at) => instance.push(),
        }
    }
}

async fn until(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => std::future::pending().await,
    }
}

fn settings(context: &Context, address: SocketAddr, generation: u64) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: ChitchatId::new(context.identity.name.as_str(), generation, address),
        cluster_id: context.identity.cluster.clone(),
        gossip_interval: IDLE_INTERVAL,
        listen_addr: address,
        // This module contacts the peers itself.
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            // A member is dead after eight mean intervals without a heartbeat. No false alarm with
            // 40 % loss.
            phi_threshold: 8.0,
            sampling_window_size: 200,
            // The default of 5 s would increase every mean for good.
            initial_interval: INTERVAL,
            max_interval: INTERVAL * 10,
            // The roster remembers dead nodes. Their values are of no use.
            dead_node_grace_period: Duration::from_secs(60),
        },
        marked_for_deletion_grace_period: Duration::from_secs(900),
        catchup_callback: None,
        extra_liveness_predicate: None,
    }
}

impl Instance {
    fn has_settled(&self) -> bool {
        self.started_at.elapsed() > SETTLED
    }

    /// Starts an exchange: both sides then have the values of both.
    fn exchange_with(&self, peer: SocketAddr) {
        // Fails only if chitchat has stopped, which `run` notices.
        let _ = self.chitchat.0.gossip(peer);
    }

    fn exchange_with_some_members(&self) {
        let mut members = self.members();
        members.sort_by_cached_key(|_| chinthe_wire::random::<2>());
        for member in members.into_iter().take(MEMBERS_PER_INTERVAL) {
            self.exchange_with(member);
        }
    }

    async fn tick(&mut self) -> Result<(), Failure> {
        self.context.channel.report_traffic();
        self.context.shared.report_busy(&self.context.report);
        let is_at_rest = self.namesakes.is_empty() && self.changed_at.elapsed() > 2 * SETTLED;
        let is_read_due = self
            .last_read_at
            .is_none_or(|at| at.elapsed() >= IDLE_READ_INTERVAL);
        if is_at_rest && !is_read_due {
            self.schedule_read().await;
        } else {
            self.read().await?;
        }
        self.try_silent_peers();
        Ok(())
    }

    /// Schedules a read if chitchat's state has changed.
    async fn schedule_read(&mut self) {
        if self.read_at.is_some() {
            return;
        }
        let fingerprint = self
            .chitchat
            .0
            .with_chitchat(|chitchat| view::fingerprint(chitchat))
            .await;
        if fingerprint != self.fingerprint {
            self.fingerprint = fingerprint;
            self.changed_at = Instant::now();
            self.read_at = Some(
                self.last_read_at
                    .map_or(self.changed_at, |at| at + READ_INTERVAL),
            );
        }
    }

    /// Reads chitchat's state and reports what has changed.
    async fn read(&mut self) -> Result<(), Failure> {
        self.read_at = None;
        self.last_read_at = Some(Instant::now());
        let before = self.context.directory();
        let view = self
            .chitchat
            .0
            .with_chitchat(|chitchat| View::read(chitchat, &self.published, &before))
            .await;
        if view.is_too_large {
            return Err(Failure::TooLarge);
        }
        match view.own_values {
            OwnValues::Intact => {}
            OwnValues::Changed => self.publish().await?,
            OwnValues::Broken => return Err(Failure::Impersonated),
        }
        self.check_namesakes(view.namesakes)?;
        if view.is_cluster_full {
            (self.context.report)(Report::ClusterFull);
        }
        if view.invalid > self.invalid {
            let count = view.invalid - self.invalid;
            (self.context.report)(Report::Dropped {
                why: Dropped::Foreign,
                count,
            });
        }
        self.invalid = view.invalid;
        let mut directory = view.directory;
        if !self.has_settled() {
            keep_members(&mut directory, before);
        }
        self.context.update_directory(directory);
        Ok(())
    }

    async fn publish(&mut self) -> Result<(), Failure> {
        self.publish_at = None;
        self.published_at = Some(Instant::now());
        let values = lock(&self.context.shared.values).clone();
        if !self
            .chitchat
            .0
            .with_chitchat(|chitchat| view::publish(chitchat, &values))
            .await
        {
            return Err(Failure::Impersonated);
        }
        self.published = values;
        self.pushes = 0;
        self.push();
        Ok(())
    }

    /// Sends the published values to all members.
    fn push(&mut self) {
        let members = self.members();
        if members.len() <= MAX_PUSHED {
            for member in members {
                self.exchange_with(member);
            }
        }
        self.pushes += 1;
        self.push_at = (self.pushes < PUSHES).then(|| Instant::now() + PUBLISH_INTERVAL);
    }

    /// The live members. It takes a while until chitchat regards a member as live, so a new
    /// instance includes all that have not left.
    fn members(&self) -> Vec<SocketAddr> {
        let directory = self.context.directory();
        let peers = lock(&self.context.shared.peers);
        let members = directory.members.values();
        members
            .filter(|entry| peers.contains(&entry.address))
            .filter(|entry| !entry.has_left() && (entry.live || !self.has_settled()))
            .map(|entry| entry.address)
            .collect()
    }

    fn greet_new_peers(&mut self) {
        let peers = lock(&self.context.shared.peers).clone();
        for peer in peers.difference(&self.greeted) {
            self.exchange_with(*peer);
        }
        self.greeted = peers;
    }

    /// Tries some of the peers that do not answer, so that the parts of a cluster find each other
    /// again after any time.
    fn try_silent_peers(&mut self) {
        let directory = self.context.directory();
        let mut silent = lock(&self.context.shared.peers).clone();
        for entry in directory.members.values() {
            if entry.live {
                silent.remove(&entry.address);
            }
        }
        let silent = Vec::from_iter(silent);
        let count = if self.has_settled() {
            SILENT_PEERS
        } else {
            SILENT_PEERS_AT_START
        };
        for _ in 0..count.min(silent.len()) {
            self.tried += 1;
            self.exchange_with(silent[self.tried % silent.len()]);
        }
    }

    /// Looks for other nodes with this node's name.
    fn check_namesakes(&mut self, namesakes: Vec<Namesake>) -> Result<(), Failure> {
        for namesake in namesakes {
            let address = namesake.id.gossip_advertise_addr;
            let generation = namesake.id.generation_id;
            let outranked = generation > self.generation;
            if address == self.address {
                // An earlier start of this node. The others use the values of the highest
                // generation.
                if outranked {
                    return Err(Failure::Outranked(generation));
                }
                continue;
            }
            if self.namesakes.len() >= MAX_NAMESAKES && !self.namesakes.contains_key(&namesake.id) {
                continue;
            }
            let watched = self
                .namesakes
                .entry(namesake.id)
                .or_insert_with(|| WatchedNamesake {
                    since: Instant::now(),
                    heartbeat: None,
                    is_reported: false,
                });
            // This node may have moved: chitchat regards the old address as live for a while.
            let younger = generation < self.generation;
            let wait = if younger {
                SETTLED + YOUNGER_WAITS
            } else {
                SETTLED
            };
            if watched.since.elapsed() < wait {
                continue;
            }
            if !namesake.live {
                if outranked {
                    return Err(Failure::Outranked(generation));
                }
            } else if namesake.heartbeat > *watched.heartbeat.get_or_insert(namesake.heartbeat)
                && !watched.is_reported
            {
                watched.is_reported = true;
                (self.context.report)(Report::NameTaken { address, younger });
            }
        }
        Ok(())
    }

    /// Publishes that this node leaves, until each member has probably received it or the time is
    /// over.
    async fn leave(&mut self, deadline: Instant) -> Result<(), Failure> {
        lock(&self.context.shared.values).extend([STATE.write(LEFT)]);
        self.context.channel.count_deliveries_to(&self.members());
        self.publish().await?;
        loop {
            let missing = self
                .context
                .channel
                .members_without_deliveries(LEAVE_DELIVERIES);
            if missing.is_empty() || Instant::now() >= deadline {
                return Ok(());
            }
            for member in missing {
                self.exchange_with(member);
            }
            sleep_until(deadline.min(Instant::now() + LEAVE_INTERVAL)).await;
        }
    }
}

/// A new instance first has to receive the others' values. Until then the directory keeps what it
/// had `before`.
fn keep_members(directory: &mut Directory, before: Directory) {
    for (name, entry) in before.members {
        let is_full = directory.members.len() >= MAX_MEMBERS;
        match directory.members.get_mut(&name) {
            Some(now) if now.generation > entry.generation => {}
            Some(now) if now.generation == entry.generation && !now.values.is_empty() => {
                now.live |= entry.live;
            }
            Some(now) => *now = entry,
            None if is_full => {}
            None => {
                directory.members.insert(name, entry);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_cluster::publish::Entry;

    #[test]
    fn a_new_instance_keeps_members_until_it_has_received_their_values() {
        let entry = |generation, live, value: Option<&str>| Entry {
            address: "192.0.2.1:7780".parse().unwrap(),
            generation,
            live,
            values: value
                .map(|value| ("cfg".to_owned(), value.to_owned()))
                .into_iter()
                .collect::<BTreeMap<_, _>>()
                .into(),
        };
        let directory = |entries: &[(&str, Entry)]| Directory {
            members: entries
                .iter()
                .map(|(name, entry)| ((*name).to_owned(), entry.clone()))
                .collect(),
        };
        let before = directory(&[
            ("unseen", entry(1, true, Some("old"))),
            ("without-values", entry(1, true, Some("old"))),
            ("received", entry(1, true, Some("old"))),
            ("restarted", entry(1, true, Some("old"))),
        ]);
        let mut now = directory(&[
            ("without-values", entry(1, false, None)),
            ("received", entry(1, false, Some("new"))),
            ("restarted", entry(2, false, None)),
        ]);
        keep_members(&mut now, before);
        let expected = directory(&[
            ("unseen", entry(1, true, Some("old"))),
            ("without-values", entry(1, true, Some("old"))),
            ("received", entry(1, true, Some("new"))),
            ("restarted", entry(2, false, None)),
        ]);
        assert_eq!(now, expected);
    }
}
