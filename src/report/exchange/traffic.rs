//! The samples of traffic that the nodes publish, and how they enter each node's history.
//!
//! About once a second, a node with traffic writes a sample into the next of a ring of keys. The ring
//! lets the other nodes catch up after lost messages. A sample has its time on the sender's monotonic
//! clock, so wall clocks don't matter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::status::{HISTORY_LENGTH, ServiceTraffic, TrafficHistory};
use chinthe_cluster::publish::{Directory, MAX_VALUE_LENGTH, Pair, Values, keys, to_ascii_json};
use chinthe_core::Time;

/// The shortest time between two samples.
const INTERVAL: Duration = Duration::from_millis(900);
/// A sample is withdrawn after this time.
const LIFETIME: Duration = Duration::from_secs(15);
/// A large sample is split into this many values at most. A busy service needs about 200 bytes.
const MAX_PARTS: usize = 8;
/// The room for the services in one value.
const PART_LENGTH: usize = MAX_VALUE_LENGTH - 100;
/// The offset of a sender's clock may grow by this with each reading, because clocks drift.
const DRIFT_MILLISECONDS: i64 = 1;

/// The traffic of some services on one node.
#[derive(Debug, Serialize, Deserialize)]
struct Sample {
    /// In milliseconds on the sender's monotonic clock.
    end: i64,
    /// In milliseconds.
    length: u64,
    services: Vec<(u64, ServiceTraffic)>,
}

fn milliseconds(time: Time) -> i64 {
    (time.as_nanos() / 1_000_000).cast_signed()
}

/// The samples that this node publishes.
#[derive(Debug, Default)]
pub(crate) struct OwnSamples {
    /// The published samples by their slots, each with its time.
    slots: BTreeMap<usize, (Time, Pair)>,
    next_slot: usize,
    sampled_at: Option<Time>,
}

impl OwnSamples {
    /// The length of the next sample, if it is due.
    pub(crate) fn due_length(&self, now: Time) -> Option<Duration> {
        let length = self.sampled_at.map_or(INTERVAL, |at| now.since(at));
        (length >= INTERVAL).then_some(length)
    }

    /// Publishes the traffic of the `services` in the time of this `length` before `now`.
    pub(crate) fn add(
        &mut self,
        services: Vec<(u64, ServiceTraffic)>,
        length: Duration,
        now: Time,
    ) {
        self.sampled_at = Some(now);
        self.slots.retain(|_, (at, _)| now.since(*at) < LIFETIME);
        let mut parts: Vec<Vec<_>> = Vec::new();
        let mut room = 0;
        for service in services {
            let size = to_ascii_json(&service).len() + 1;
            match parts.last_mut() {
                Some(part) if size <= room => part.push(service),
                _ => {
                    parts.push(vec![service]);
                    room = PART_LENGTH;
                }
            }
            room = room.saturating_sub(size);
        }
        for services in parts.into_iter().take(MAX_PARTS) {
            let sample = Sample {
                end: milliseconds(now),
                length: length.as_millis() as u64,
                services,
            };
            let value = serde_json::to_value(sample).ok();
            let pair = keys::TRAFFIC.write_slot(self.next_slot, value.as_ref());
            self.slots.insert(self.next_slot, (now, pair));
            self.next_slot = (self.next_slot + 1) % keys::TRAFFIC.count();
        }
    }

    /// The value of each slot.
    pub(crate) fn gossip_values(&self) -> impl Iterator<Item = Pair> {
        (0..keys::TRAFFIC.count()).map(|slot| match self.slots.get(&slot) {
            Some((_, pair)) => pair.clone(),
            None => keys::TRAFFIC.write_slot(slot, None),
        })
    }
}

/// What this node has read of another one.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Sender {
    generation: u64,
    /// This node's clock minus the sender's, in milliseconds, by the sample that has arrived fastest.
    offset: Option<i64>,
    /// The end of the sample that was last read in each slot.
    ends: BTreeMap<usize, i64>,
    read_at: Time,
    /// The values at the last reading. Only those that have changed are parsed.
    #[serde(skip)]
    values: Arc<Values>,
}

/// The history of the cluster, and how far it has the samples of each other node. An upgrade passes both
/// on, so that no sample counts twice.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterHistory {
    pub(crate) traffic: TrafficHistory,
    senders: BTreeMap<String, Sender>,
}

impl ClusterHistory {
    /// Adds the samples of the other nodes that are new.
    pub(crate) fn read_samples(
        &mut self,
        directory: &Directory,
        is_running: impl Fn(&str) -> bool,
        now: Time,
    ) {
        for (name, entry) in &directory.members {
            let known = self.senders.get(name);
            if known.is_none_or(|sender| sender.generation != entry.generation) {
                // The samples of a node that this one has never seen running can have any age.
                if !is_running(name) {
                    continue;
                }
                self.senders.remove(name);
            }
            let sender = self.senders.entry(name.clone()).or_default();
            let changed = keys::TRAFFIC.read_changed(&entry.values, &sender.values);
            (sender.generation, sender.read_at) = (entry.generation, now);
            sender.values = Arc::clone(&entry.values);
            let new = changed.into_iter().filter_map(|(slot, value)| {
                let sample: Sample = serde_json::from_value(value).ok()?;
                (sender.ends.insert(slot, sample.end) != Some(sample.end)).then_some(sample)
            });
            let new: Vec<_> = new.collect();
            let Some(latest) = new.iter().map(|sample| sample.end).max() else {
                continue;
            };
            let measured = milliseconds(now).saturating_sub(latest);
            let former = sender
                .offset
                .map(|offset| offset.saturating_add(DRIFT_MILLISECONDS));
            let offset = *sender
                .offset
                .insert(former.unwrap_or(measured).min(measured));
            for sample in new {
                let age = milliseconds(now).saturating_sub(sample.end.saturating_add(offset));
                let end = now - Duration::from_millis(age.max(0) as u64).min(HISTORY_LENGTH);
                for (id, traffic) in &sample.services {
                    (self.traffic).add(*id, traffic, Duration::from_millis(sample.length), end);
                }
            }
        }
        (self.senders).retain(|_, sender| now.since(sender.read_at) < HISTORY_LENGTH);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chinthe_cluster::publish::Entry;
    use chinthe_core::ServiceId;
    use chinthe_proxy::ReplyTimes;

    const SECOND: Duration = Duration::from_secs(1);

    /// `ha1` has 10 connections a second, and another clock than the node with the history.
    #[derive(Default)]
    struct TwoNodes {
        samples: OwnSamples,
        generation: u64,
        directory: Directory,
        history: ClusterHistory,
        is_dead: bool,
        seconds: u32,
    }

    impl TwoNodes {
        fn now(&self) -> Time {
            Time::ZERO + SECOND * (5000 + self.seconds)
        }

        fn run(&mut self, seconds: u32, has_traffic: bool, is_connected: bool) {
            for _ in 0..seconds {
                self.seconds += 1;
                let traffic = (1, ServiceTraffic([10, 0, 0, 0], ReplyTimes::default()));
                let clock =
                    Time::ZERO + SECOND * (90_000 / (1 + self.generation as u32) + self.seconds);
                (self.samples).add(
                    Vec::from_iter(has_traffic.then_some(traffic)),
                    SECOND,
                    clock,
                );
                if is_connected {
                    let entry = Entry {
                        address: "192.0.2.1:7780".parse().unwrap(),
                        generation: self.generation,
                        live: true,
                        values: Arc::new(self.samples.gossip_values().collect()),
                    };
                    self.directory.members.insert("ha1".into(), entry);
                }
                let now = self.now();
                (self.history.traffic).advance([(ServiceId(1), 0)].into_iter(), now);
                (self.history).read_samples(&self.directory, |_| !self.is_dead, now);
            }
        }

        fn connections(&self) -> Vec<u64> {
            let wall = jiff::Timestamp::UNIX_EPOCH;
            (self
                .history
                .traffic
                .of_service(ServiceId(1), self.now(), wall))
            .connections
        }
    }

    #[test]
    fn late_samples_count_once_and_at_their_time_also_through_an_upgrade() {
        let mut nodes = TwoNodes::default();
        nodes.run(6, true, true);
        nodes.run(10, true, false);
        nodes.run(2, true, true);
        nodes.history =
            serde_json::from_str(&serde_json::to_string(&nodes.history).unwrap()).unwrap();
        nodes.run(10, true, true);
        assert_eq!(nodes.connections(), [50; 5]);
    }

    #[test]
    fn the_traffic_of_a_dead_node_stays_and_its_next_daemon_may_have_another_clock() {
        let mut nodes = TwoNodes::default();
        nodes.run(10, true, true);
        nodes.is_dead = true;
        nodes.run(10, false, false);
        (nodes.samples, nodes.generation, nodes.is_dead) = (OwnSamples::default(), 1, false);
        nodes.run(13, true, true);
        assert_eq!(nodes.connections(), [50, 50, 0, 0, 50, 50]);
    }

    #[test]
    fn a_new_node_ignores_the_samples_that_a_dead_one_has_left() {
        let mut nodes = TwoNodes::default();
        nodes.run(10, true, true);
        (nodes.history, nodes.is_dead) = (ClusterHistory::default(), true);
        nodes.run(13, false, false);
        assert_eq!(nodes.connections(), [0, 0]);
    }

    #[test]
    fn a_node_without_traffic_publishes_nothing_and_each_value_of_a_busy_one_fits() {
        let mut nodes = TwoNodes::default();
        nodes.run(3, true, true);
        nodes.run(15, false, true);
        assert!(
            nodes
                .samples
                .gossip_values()
                .all(|(_, value)| value.is_empty())
        );

        let times: ReplyTimes = (1..20).map(Duration::from_millis).collect();
        let busy = |n| {
            (
                u64::MAX - n,
                ServiceTraffic([1000, 1, 1 << 20, 1 << 30], times.clone()),
            )
        };
        let mut samples = OwnSamples::default();
        samples.add((0..300).map(busy).collect(), SECOND, Time::ZERO);
        let values: Values = samples.gossip_values().collect();
        assert!(values.values().all(|value| value.len() <= MAX_VALUE_LENGTH));
        let parts = keys::TRAFFIC.read(&values).into_iter();
        assert_eq!(
            parts
                .map(|part| part["services"].as_array().unwrap().len())
                .sum::<usize>(),
            300
        );
    }
}
