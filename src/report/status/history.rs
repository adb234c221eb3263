//! The last 15 minutes of each service, for all nodes together.
//!
//! A service has one entry for each step in which it had traffic, so its memory has a fixed limit. All
//! times are on this node's monotonic clock, which an upgrade keeps and no operator sets.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::schemas::DateTime;
use chinthe_core::{ServiceId, Time};
use chinthe_proxy::ReplyTimes;

const STEP: Duration = Duration::from_secs(5);
const STEP_NANOSECONDS: u64 = STEP.as_nanos() as u64;
/// How far the history goes back.
pub(crate) const HISTORY_LENGTH: Duration = Duration::from_secs(15 * 60);
/// A step is shown this long after its end. Until then, traffic of other nodes is on its way.
const DELAY: Duration = Duration::from_millis(2500);
/// After this time, a step keeps only the percentiles of its times.
const KEEPS_TIMES_FOR: Duration = Duration::from_secs(30);

/// The traffic of a service in some time: new connections, failures, bytes in and bytes out, and the times
/// to the first byte. The counts have a sign, because a late reply takes a failure back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceTraffic(pub(crate) [i64; 4], pub(crate) ReplyTimes);

/// The names are short, because an upgrade has little time to pass all steps on.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Step {
    #[serde(rename = "t")]
    traffic: ServiceTraffic,
    #[serde(rename = "o")]
    most_open: u64,
    /// The median and the 99th percentile in microseconds, once they replace the times.
    #[serde(rename = "p")]
    percentiles: Option<[u64; 2]>,
}

impl Step {
    fn percentiles(&self) -> Option<[u64; 2]> {
        let time = |percent| Some(self.traffic.1.percentile(percent)?.as_micros() as u64);
        self.percentiles.or_else(|| Some([time(50)?, time(99)?]))
    }
}

const fn step_at(time: Time) -> u64 {
    time.as_nanos() / STEP_NANOSECONDS
}

const fn start_of(step: u64) -> Time {
    Time::from_nanos(step.saturating_mul(STEP_NANOSECONDS))
}

/// The steps of each service, by the service's id and the step's number.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct TrafficHistory {
    services: BTreeMap<u64, BTreeMap<u64, Step>>,
    /// The first [`advance`](Self::advance). Nothing is known about the time before it.
    began: Option<Time>,
}

impl TrafficHistory {
    /// Drops what is too old, and the services that aren't `configured`. Each of these comes with its open
    /// connections on all nodes.
    pub(crate) fn advance(
        &mut self,
        configured: impl Iterator<Item = (ServiceId, u64)>,
        now: Time,
    ) {
        self.began.get_or_insert(now);
        let mut before = std::mem::take(&mut self.services);
        for (id, open) in configured {
            let mut steps = before.remove(&id.0).unwrap_or_default();
            steps.retain(|number, step| {
                let age = now.since(start_of(*number));
                if age > KEEPS_TIMES_FOR {
                    step.percentiles = step.percentiles();
                    step.traffic.1 = ReplyTimes::default();
                }
                age <= HISTORY_LENGTH
            });
            if open > 0 {
                let step = steps.entry(step_at(now)).or_default();
                step.most_open = step.most_open.max(open);
            }
            self.services.insert(id.0, steps);
        }
    }

    /// Adds one node's `traffic` in the time of this `length` before `end`. Each step gets its share of
    /// the counts: otherwise an even load would look uneven, with four samples in one step and six in the next.
    pub(crate) fn add(
        &mut self,
        service: u64,
        traffic: &ServiceTraffic,
        length: Duration,
        end: Time,
    ) {
        let Some(steps) = self.services.get_mut(&service) else {
            return;
        };
        let begin = end - length.min(HISTORY_LENGTH);
        let whole = end.since(begin).as_nanos().cast_signed();
        let part_until = |time: Time, count: i64| {
            let passed = time.since(begin).as_nanos().cast_signed();
            if time > end {
                count
            } else {
                (i128::from(count) * passed / whole.max(1)) as i64
            }
        };
        for number in step_at(begin)..=step_at(end) {
            let own = &mut steps.entry(number).or_default().traffic;
            for (sum, count) in own.0.iter_mut().zip(traffic.0) {
                let share =
                    part_until(start_of(number + 1), count) - part_until(start_of(number), count);
                *sum = sum.saturating_add(share);
            }
            if number == step_at(end) {
                own.1.add(&traffic.1);
            }
        }
    }

    /// The complete steps of a service. `wall` is the time of day at `now`.
    pub(crate) fn of_service(&self, id: ServiceId, now: Time, wall: Timestamp) -> ServiceHistory {
        let oldest = now - HISTORY_LENGTH.saturating_sub(STEP);
        let first = step_at(self.began.unwrap_or(now).max(oldest));
        let mut history = ServiceHistory {
            start: wall.checked_sub(now.since(start_of(first))).unwrap_or(wall),
            step_seconds: STEP.as_secs(),
            ..ServiceHistory::default()
        };
        let (steps, idle) = (self.services.get(&id.0), Step::default());
        for number in first..step_at(now - DELAY) {
            let step = steps.and_then(|all| all.get(&number)).unwrap_or(&idle);
            let [connections, failures, bytes_in, bytes_out] = step
                .traffic
                .0
                .map(|count| u64::try_from(count).unwrap_or(0));
            history.connections.push(connections);
            history.open.push(step.most_open);
            history.failures.push(failures);
            history.bytes_in.push(bytes_in);
            history.bytes_out.push(bytes_out);
            let (median, p99) = step
                .percentiles()
                .map(|[median, p99]| (median, p99))
                .unzip();
            history.first_byte_median_microseconds.push(median);
            history.first_byte_p99_microseconds.push(p99);
        }
        history
    }
}

/// The last 15 minutes of a service, through all nodes together. Each list of numbers has one for each
/// step, the oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ServiceHistory {
    /// The name of the service.
    pub name: String,
    /// The VIPs at which the service listens.
    pub vips: Vec<String>,
    /// When the first step began. The history doesn't go back beyond this node's start.
    #[schemars(with = "DateTime")]
    pub start: Timestamp,
    /// The length of a step.
    pub step_seconds: u64,
    /// New connections and UDP sessions.
    pub connections: Vec<u64>,
    /// The highest number of open connections. They are counted about once a second.
    pub open: Vec<u64>,
    /// The sum of rejected clients, failed connects, connections without a reply, and resets.
    pub failures: Vec<u64>,
    /// Bytes from the clients.
    pub bytes_in: Vec<u64>,
    /// Bytes to the clients.
    pub bytes_out: Vec<u64>,
    /// The median time to a backend's first byte; `null` without a reply over TCP.
    pub first_byte_median_microseconds: Vec<Option<u64>>,
    /// The 99th percentile of that time.
    pub first_byte_p99_microseconds: Vec<Option<u64>>,
    /// The latest events that may explain a change of the traffic, the oldest first.
    pub marks: Vec<Mark>,
}

/// An event in the history of a service, such as a failover or a drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Mark {
    /// When the event happened.
    #[schemars(with = "DateTime")]
    pub at: Timestamp,
    /// The name of the event, such as `vip.moved`.
    pub event: String,
    /// The event as a sentence, with names in backquotes.
    pub text: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: ServiceId = ServiceId(1);

    /// A history after so many samples of 1.1 s, each with 110 connections.
    fn after(samples: u32) -> (TrafficHistory, Time) {
        let (mut history, mut now) = (TrafficHistory::default(), start_of(1000));
        let length = Duration::from_millis(1100);
        let times = ReplyTimes::from_iter([Duration::from_millis(20)]);
        let traffic = ServiceTraffic([110, 0, 0, 0], times);
        history.advance([(WEB, 0)].into_iter(), now);
        for _ in 0..samples {
            now = now + length;
            history.advance([(WEB, 7)].into_iter(), now);
            history.add(WEB.0, &traffic, length, now);
            history.add(2, &traffic, length, now);
        }
        (history, now)
    }

    #[test]
    fn an_even_load_gives_even_steps_and_an_hour_leaves_15_minutes() {
        let (history, now) = after(3300);
        let shown = history.of_service(WEB, now, Timestamp::UNIX_EPOCH);
        assert!((178..=180).contains(&shown.connections.len()));
        assert!(
            shown.connections.iter().all(|count| *count == 500),
            "{shown:?}"
        );
        assert!(shown.open.iter().all(|count| *count == 7));
        let mut medians = shown.first_byte_median_microseconds.iter();
        assert!(medians.all(|time| time.unwrap().abs_diff(20_000) < 1400));

        assert_eq!(history.services.len(), 1);
        let steps = &history.services[&WEB.0];
        let has_times = |step: &&Step| step.traffic.1 != ReplyTimes::default();
        assert!(steps.len() <= 181 && steps.values().filter(has_times).count() <= 7);
    }

    #[test]
    fn the_history_begins_at_the_start_and_an_idle_service_needs_no_steps() {
        let (mut history, now) = after(20);
        let shown = history.of_service(WEB, now, Timestamp::from_second(22).unwrap());
        assert_eq!(
            (shown.start, shown.connections),
            (Timestamp::UNIX_EPOCH, vec![500; 3])
        );
        history.advance([(WEB, 0)].into_iter(), now + HISTORY_LENGTH + STEP);
        assert!(history.services[&WEB.0].is_empty());
    }

    #[test]
    fn the_times_of_a_sample_count_once_in_the_step_of_its_end() {
        let (mut history, start) = after(0);
        let times = ReplyTimes::from_iter([Duration::from_millis(20)]);
        let traffic = ServiceTraffic([1, 0, 0, 0], times);
        history.add(WEB.0, &traffic, STEP, start + STEP + STEP / 2);
        let shown = history.of_service(WEB, start + STEP * 3, Timestamp::UNIX_EPOCH);
        let medians = &shown.first_byte_median_microseconds;
        assert!(medians[0].is_none() && medians[1].is_some());
    }
}
