//! The traffic of the last minute: how a node keeps its own, and how that of all nodes enters the status.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::history::ServiceTraffic;
use super::model::{LastMinute, MissingNode, Status};
use chinthe_config::Service;
use chinthe_core::{BackendId, Time};
use chinthe_proxy::{ConnectFailure, Counters, ReplyTimes};
use chinthe_wire::{backend_id, service_id};

const MINUTE: Duration = Duration::from_secs(60);
/// The minute moves on in these steps.
const STEP: Duration = Duration::from_secs(5);

/// New connections, rejected clients, failed connects, no replies, resets, bytes in and bytes out. They
/// have a sign, because a late reply takes a "no reply" back.
type Counts = [i64; 7];

/// The traffic of one service or backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Sum(Counts, ReplyTimes);

impl Sum {
    fn add(&mut self, other: &Self) {
        for (own, count) in self.0.iter_mut().zip(other.0) {
            *own = own.saturating_add(count);
        }
        self.1.add(&other.1);
    }

    /// `None` without any traffic.
    fn for_status(&self) -> Option<Box<LastMinute>> {
        let [
            connections,
            rejected,
            failed,
            no_replies,
            resets,
            bytes_in,
            bytes_out,
        ] = self.0.map(|count| u64::try_from(count).unwrap_or(0));
        let time = |percent| Some(self.1.percentile(percent)?.as_micros() as u64);
        let minute = LastMinute {
            connections,
            rejected,
            failed_connects: failed,
            no_replies,
            resets,
            bytes_in,
            bytes_out,
            first_byte_median_microseconds: time(50),
            first_byte_p99_microseconds: time(99),
        };
        (minute != LastMinute::default()).then(|| minute.into())
    }
}

/// The traffic of the services and backends that have had any, by their ids. A service has only the
/// counts that its backends lack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficSums(BTreeMap<u64, Sum>);

impl TrafficSums {
    /// Adds the traffic of another node, or of another time.
    pub fn add(&mut self, other: &Self) {
        for (id, sum) in &other.0 {
            self.0.entry(*id).or_default().add(sum);
        }
    }

    /// The traffic of a service, with the failures and times of its `backends`.
    fn of_service(&self, service: u64, backends: impl Iterator<Item = u64>) -> Sum {
        let mut total = self.0.get(&service).cloned().unwrap_or_default();
        for sum in backends.filter_map(|id| self.0.get(&id)) {
            let [_, _, failed, no_replies, resets, _, _] = sum.0;
            total.add(&Sum(
                [0, 0, failed, no_replies, resets, 0, 0],
                sum.1.clone(),
            ));
        }
        total
    }
}

/// This node's last minute. Services and backends without traffic need no memory.
#[derive(Debug, Default)]
pub struct RecentTraffic {
    /// The proxy's counters at the last reading.
    totals: BTreeMap<u64, Counts>,
    /// The traffic of each [`STEP`] with the time of its beginning, the oldest first. Each is sorted by id.
    steps: VecDeque<(Time, Vec<(u64, Sum)>)>,
    /// The traffic since the last [`take_sample`](Self::take_sample).
    unsampled: TrafficSums,
}

impl RecentTraffic {
    /// Records the increase of the proxy's `counters`, and the `times` since the last call.
    pub fn record(&mut self, counters: &Counters, times: &[(BackendId, ReplyTimes)], now: Time) {
        let services = counters.services.iter().map(|(id, of)| {
            let (rejected, bytes) = (of.turned_away(), of.bytes);
            let counts = [
                of.connections,
                rejected,
                0,
                0,
                0,
                bytes.received,
                bytes.sent,
            ];
            (id.0, counts)
        });
        let backends = counters.backends.iter().map(|(id, of)| {
            // Late is not failed.
            let overdue = of.connect_failures[ConnectFailure::Overdue as usize];
            let failed = of.connect_failures.iter().sum::<u64>() - overdue;
            let (new, bytes) = (of.connections, of.bytes);
            let counts = [
                new,
                0,
                failed,
                of.unanswered,
                of.resets(),
                bytes.received,
                bytes.sent,
            ];
            (id.0, counts)
        });
        let totals: BTreeMap<u64, Counts> = (services.chain(backends))
            .filter(|(_, counts)| *counts != [0; 7])
            .map(|(id, counts)| (id, counts.map(u64::cast_signed)))
            .collect();
        let mut new = TrafficSums::default();
        for (id, total) in &totals {
            let before = self.totals.get(id);
            if before != Some(total) {
                // A backend that was removed and added again has new counters.
                let before = before.filter(|before| before[0] <= total[0]);
                let increase =
                    |at: usize| total[at].saturating_sub(before.map_or(0, |all| all[at]));
                new.0.entry(*id).or_default().0 = std::array::from_fn(increase);
            }
        }
        for (id, times) in times {
            new.0.entry(id.0).or_default().1.add(times);
        }
        self.totals = totals;
        (self.steps).retain(|(began, _)| now.since(*began) < MINUTE);
        if !new.0.is_empty() {
            self.unsampled.add(&new);
            self.add_to_present_step(new, now);
        }
    }

    /// The id and the traffic of each of the `services` that has had any since the last call.
    pub(crate) fn take_sample(&mut self, services: &[Service]) -> Vec<(u64, ServiceTraffic)> {
        let sums = std::mem::take(&mut self.unsampled);
        if sums.0.is_empty() {
            return Vec::new();
        }
        let sample = services.iter().filter_map(|service| {
            let backends = service.backends.iter().map(|backend| backend.id.0);
            let Sum(counts, times) = sums.of_service(service.id.0, backends);
            let [
                new,
                rejected,
                failed,
                no_replies,
                resets,
                bytes_in,
                bytes_out,
            ] = counts;
            let failures = rejected + failed + no_replies + resets;
            let traffic = ServiceTraffic([new, failures, bytes_in, bytes_out], times);
            (traffic != ServiceTraffic::default()).then_some((service.id.0, traffic))
        });
        sample.collect()
    }

    fn add_to_present_step(&mut self, mut new: TrafficSums, now: Time) {
        let is_running = |(began, _): &(Time, _)| now.since(*began) < STEP;
        let has_step = self.steps.back().is_some_and(is_running);
        let present = has_step.then(|| self.steps.pop_back()).flatten();
        let (began, earlier) = present.unwrap_or((now, Vec::new()));
        for (id, sum) in &earlier {
            new.0.entry(*id).or_default().add(sum);
        }
        self.steps.push_back((began, new.0.into_iter().collect()));
    }

    /// The minute before the last [`record`](Self::record).
    pub fn sums(&self) -> TrafficSums {
        let mut sums = TrafficSums::default();
        for (id, sum) in self.steps.iter().flat_map(|(_, step)| step) {
            sums.0.entry(*id).or_default().add(sum);
        }
        sums
    }
}

/// The last minute of all nodes together.
#[derive(Debug, Clone, Default)]
pub struct ClusterTraffic {
    /// The sums of the nodes that have answered.
    pub sums: TrafficSums,
    /// The other nodes.
    pub missing: Vec<MissingNode>,
}

impl ClusterTraffic {
    /// Gives the services and backends of `status` their last minute.
    pub fn add_to(&self, status: &mut Status) {
        status.last_minute_missing.clone_from(&self.missing);
        for service in &mut status.services {
            let mut ids = Vec::new();
            for backend in &mut service.backends {
                let id = backend_id(&service.name, &backend.name).0;
                backend.last_minute = self.sums.0.get(&id).and_then(Sum::for_status);
                ids.push(id);
            }
            let of_service = (self.sums).of_service(service_id(&service.name).0, ids.into_iter());
            service.last_minute = of_service.for_status();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::tests::pair;
    use chinthe_proxy::Ending;

    /// One node, whose `web1` gets a client each second.
    #[derive(Default)]
    struct Node {
        recent: RecentTraffic,
        counters: Counters,
        now: Time,
    }

    impl Node {
        /// With `None`, the backend resets the clients.
        fn serve(&mut self, seconds: u64, milliseconds: Option<u64>) {
            let id = backend_id("myweb", "web1");
            for _ in 0..seconds {
                self.now = self.now + Duration::from_secs(1);
                let backend = self.counters.backends.entry(id).or_default();
                backend.connections += 1;
                backend.endings[Ending::BackendReset as usize] += u64::from(milliseconds.is_none());
                let times = milliseconds.map(Duration::from_millis).into_iter();
                (self.recent).record(&self.counters, &[(id, times.collect())], self.now);
            }
        }
    }

    fn status_of(nodes: &[&Node]) -> Status {
        let mut traffic = ClusterTraffic::default();
        for node in nodes {
            let json = serde_json::to_string(&node.recent.sums()).unwrap();
            traffic.sums.add(&serde_json::from_str(&json).unwrap());
        }
        let mut status = pair();
        traffic.add_to(&mut status);
        status
    }

    fn web1(nodes: &[&Node]) -> Option<Box<LastMinute>> {
        status_of(nodes).services[0].backends[0].last_minute.take()
    }

    #[test]
    fn a_backend_that_has_been_slow_for_20_s_stands_out_after_an_hour_of_fast_replies() {
        let mut node = Node::default();
        node.serve(3600, Some(2));
        node.serve(20, Some(1500));
        let minute = web1(&[&node]).unwrap();
        assert!((55..=60).contains(&minute.connections), "{minute:?}");
        assert!(minute.first_byte_median_microseconds < Some(2200));
        assert!(minute.first_byte_p99_microseconds > Some(1_400_000));
        assert!(node.recent.steps.len() <= 12);
    }

    #[test]
    fn the_nodes_count_together_and_a_service_has_the_failures_of_its_backends() {
        let (mut first, mut second) = (Node::default(), Node::default());
        first.serve(10, Some(2));
        second.serve(7, None);
        let minute = web1(&[&first, &second]).unwrap();
        assert_eq!((minute.connections, minute.resets), (17, 7));
        let status = status_of(&[&first, &second]);
        assert_eq!(status.services[0].last_minute.as_ref().unwrap().resets, 7);
    }

    #[test]
    fn new_counters_take_nothing_away_and_a_quiet_minute_leaves_nothing() {
        let mut node = Node::default();
        node.serve(10, None);
        node.counters = Counters::default();
        node.serve(3, None);
        assert_eq!(web1(&[&node]).unwrap().resets, 13);
        node.recent.record(&node.counters, &[], node.now + MINUTE);
        assert_eq!(web1(&[&node]), None);
        assert!(node.recent.steps.is_empty());
    }

    #[test]
    fn a_sample_has_only_the_services_with_traffic() {
        let service = |name| {
            format!(
                "[[service]]\nname = '{name}'\nlisten = ['0.0.0.0:{}']\n\
                 backend = [{{ name = 'web1', address = '192.0.2.1:80' }}]\n",
                str::len(name)
            )
        };
        let file = format!(
            "[cluster]\nname = 'a'\nseeds = []\n{}{}",
            service("myweb"),
            service("db")
        );
        let (config, _) = chinthe_config::parse(&file, "test").unwrap();
        let mut node = Node::default();
        node.serve(1, None);
        let sample = node.recent.take_sample(&config.services);
        assert!(
            sample
                .iter()
                .map(|(id, _)| *id)
                .eq([config.services[0].id.0])
        );
    }
}
