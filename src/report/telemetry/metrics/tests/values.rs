//! Which fact each series shows. All numbers differ, and states change one at a time, so a series
//! with a wrong source or label changes the result.

use std::fmt::Write;

use super::*;
use crate::status::{Endpoint, Forwarding, MissingSpare, NoSparePlan, Outage};
use chinthe_core::Shortage;
use chinthe_proxy::{Bytes, Histogram};

/// A node whose facts change, and the series that have changed with each step.
struct Recording {
    metrics: Metrics,
    status: Status,
    series: BTreeMap<String, f64>,
    text: String,
}

impl Recording {
    fn new() -> Self {
        let mut recording = Self {
            metrics: metrics_with("haproxy_compat = true\nkeepalived_compat = true"),
            status: Status {
                node: "ha1".into(),
                ..status()
            },
            series: BTreeMap::new(),
            text: String::new(),
        };
        recording.series = recording.scrape();
        recording
    }

    /// The series that depend neither on the clock nor on the process, without buckets.
    fn scrape(&self) -> BTreeMap<String, f64> {
        let ignored = [
            "uptime",
            "start_time",
            "downtime",
            "last_change",
            "backend_last_transition",
            "max_fds",
            "_bucket",
        ];
        let mut series = scrape(&self.metrics, &self.status).series;
        series.retain(|name, _| {
            !name.starts_with("process_") && !ignored.iter().any(|part| name.contains(part))
        });
        series
    }

    fn record(&mut self, title: &str) {
        let series = self.scrape();
        writeln!(self.text, "# {title}").unwrap();
        for (name, value) in &series {
            if self.series.get(name) != Some(value) {
                writeln!(self.text, "{name} {value}").unwrap();
            }
        }
        self.series = series;
    }

    fn node(&mut self, title: &str, change: impl FnOnce(&mut Status)) {
        change(&mut self.status);
        self.record(title);
    }

    fn vip(&mut self, title: &str, change: impl FnOnce(&mut Vip)) {
        self.node(title, |status| change(&mut status.vips[1]));
    }

    fn service(&mut self, title: &str, change: impl FnOnce(&mut Service)) {
        self.node(title, |status| change(&mut status.services[0]));
    }

    fn backend(&mut self, title: &str, change: impl FnOnce(&mut Backend)) {
        self.service(title, |service| change(&mut service.backends[1]));
    }
}

fn change_node(recording: &mut Recording) {
    recording.node("the node's numbers", |status| {
        status.majority = Some(Majority {
            expected_nodes: 5,
            needed: 3,
            present: 4,
        });
        status.expected_members = 6;
        status.proxy = Proxy {
            workers: 7,
            connections_limit: 8,
            accept_pauses: 9,
        };
        status.forwarding = Some(Forwarding {
            missing: None,
            replicas: 10,
            unconfirmed: 11,
            delay_microseconds: 12_000,
        });
    });
    recording.node("the node is ready", |status| status.ready = true);
    recording.node(
        "ha1 runs, ha2 is drained and dead, and ha3 has stopped",
        |status| {
            status.nodes_up = [("ha1".into(), true), ("ha2".into(), false)].into();
            status.drained_nodes = ["ha2".into()].into();
            status.stopped_nodes = ["ha3".into()].into();
        },
    );
    recording.node("the check passes", |status| {
        status.checks[0].health = Verdict::Up;
    });
    recording.node("the check fails", |status| {
        status.checks[0].health = Verdict::Down;
    });
    let counters = &recording.metrics.counters;
    for (direction, count) in [("in", 13), ("out", 14)] {
        counters
            .peer_messages
            .with(["advertisement", direction])
            .inc_by(count);
    }
    for (reason, count) in [("malformed", 15), ("forged", 16)] {
        counters
            .peer_messages_rejected
            .with(["advertisement", reason])
            .inc_by(count);
    }
    recording.record("the advertisements");
}

fn change_vip(recording: &mut Recording) {
    recording.vip("the VIP's numbers", |vip| {
        vip.base_priority = 21;
        vip.effective_priority = 22;
        vip.term = 23;
        vip.since = Timestamp::from_second(24).unwrap();
        vip.local_connections = [("ha0".into(), 25), ("ha1".into(), 26)].into();
        vip.draining_connections = Some(27);
        vip.failback_delay_seconds = [("ha2".into(), 28), ("ha3".into(), 29)].into();
    });
    recording.vip("the node is a backup", |vip| vip.state = VipState::Backup);
    recording.vip("the node is active", |vip| vip.state = VipState::Active);
    recording.vip("the node has the address", |vip| vip.address_present = true);
    recording.vip("ha2 is the holder", |vip| {
        vip.holder = Some("ha2".into());
        vip.is_vacant = false;
    });
    recording.vip("two nodes have shares", |vip| {
        vip.shares = [("ha1".into(), 50), ("ha2".into(), 50)].into();
    });
    recording.vip("only the path to myweb works", |vip| {
        vip.own_path_checks = [("myweb".into(), true), ("db".into(), false)].into();
    });
    for (title, plan) in [
        ("there is no spare", None),
        ("a drain is why there is no spare", Some(NoSparePlan::Drain)),
    ] {
        let missing = MissingSpare {
            needed_nodes: BTreeSet::new(),
            shortage: Shortage::NoEligibleNode,
            plan,
        };
        recording.vip(title, |vip| vip.missing_spare = Some(missing));
    }
}

fn change_service(recording: &mut Recording) {
    recording.service("the service's numbers", |service| {
        let histogram = |count, seconds| Histogram {
            buckets: vec![count],
            sum: Duration::from_secs(seconds),
        };
        service.connections_active = 31;
        service.connections_total = Some(32);
        service.connections_elsewhere = 33;
        service.connections_limit = Some(34);
        let traffic = &mut service.traffic;
        traffic.waiting = 35;
        traffic.retries = 36;
        traffic.send_failures = 37;
        traffic.bytes = Bytes {
            received: 38,
            sent: 39,
        };
        traffic
            .rejected
            .copy_from_slice(&[41, 42, 43, 44, 45, 46, 47, 48, 49]);
        traffic.connect_duration = histogram(50, 51);
        traffic.connection_duration = histogram(52, 53);
        traffic.first_byte = histogram(54, 55);
        traffic.queue_duration = histogram(56, 57);
    });
    recording.service("the service is up", |service| service.up = true);
    recording.service("the service is silent", |service| service.silent = true);
    recording.service("the service has no backend", |service| {
        service.outage = Some(Outage::NoBackend);
    });
}

fn change_backend(recording: &mut Recording) {
    recording.backend("the backend's numbers", |backend| {
        backend.weight = 61;
        backend.connections_active = 62;
        backend.connections_total = Some(63);
        backend.connections_elsewhere = 64;
        backend.connections_limit = Some(69);
        backend.connections_limit_used = Some(68);
        let traffic = backend.traffic.get_or_insert_default();
        traffic.bytes = Bytes {
            received: 65,
            sent: 66,
        };
        traffic.unanswered = 67;
        traffic
            .connect_failures
            .copy_from_slice(&[71, 72, 73, 74, 75, 76, 77]);
        traffic
            .endings
            .copy_from_slice(&[81, 82, 83, 84, 85, 86, 87]);
        traffic.replies = 100;
        traffic.reply_microseconds = 25_000_000;
    });
    recording.backend("the backend is up", |backend| backend.health = Verdict::Up);
    recording.backend("the backend is usable", |backend| backend.usable = true);
    recording.backend("the majority finds it down", |backend| {
        backend.agreed = Verdict::Down;
    });
    recording.backend("the backend is silent", |backend| backend.silent = true);
    recording.backend("the backend has another role", |backend| {
        backend.has_other_role = true;
    });
    recording.backend("the backend is the writer", |backend| {
        backend.is_writer = Some(true);
    });
    recording.backend("the backend is in drain", |backend| {
        backend.admin = AdminState::Drain;
    });
    recording.backend("the backend is in maint", |backend| {
        backend.admin = AdminState::Maint;
    });
    for health in [Verdict::Unknown, Verdict::Up, Verdict::Down] {
        let endpoint = Endpoint {
            address: "192.0.2.12:80".into(),
            health,
            ..Endpoint::default()
        };
        let title = format!("its address is {}", health.as_str());
        recording.backend(&title, |backend| backend.endpoints = vec![endpoint]);
    }
    let counters = backend_of(&recording.metrics, "web2");
    for verdict in [Verdict::Down, Verdict::Up, Verdict::Down] {
        counters.count_transition(verdict);
    }
    for (outcome, count) in [
        (Ok(ms(250)), 3),
        (Err(FailureKind::Refused), 4),
        (Err(FailureKind::Timeout), 5),
    ] {
        (0..count).for_each(|_| counters.count_check(outcome));
    }
    recording.record("the backend's health checks");
}

#[test]
fn each_fact_changes_its_own_series_and_no_other() {
    let mut recording = Recording::new();
    change_node(&mut recording);
    change_vip(&mut recording);
    change_service(&mut recording);
    change_backend(&mut recording);
    let found = recording.text;
    let expected = include_str!("values.txt");
    for (found, expected) in found.lines().zip(expected.lines()) {
        assert_eq!(found, expected);
    }
    assert!(
        found == expected,
        "values.txt has another length than:\n{found}"
    );
}

#[test]
fn only_a_backend_s_own_transition_renews_the_time_of_its_last_transition() {
    let metrics = metrics();
    let [changing, steady] = ["web1", "web2"].map(|name| backend_of(&metrics, name));
    for verdict in [Verdict::Down, Verdict::Up, Verdict::Unknown] {
        for counters in [changing, steady] {
            counters.counts().changed_at = Timestamp::UNIX_EPOCH;
            counters.count_check(Err(FailureKind::Refused));
        }
        changing.count_transition(verdict);
        let scrape = scrape(&metrics, &status());
        let series = scrape.of("chinthe_backend_last_transition_timestamp_seconds");
        let renewed: Vec<_> = series.iter().map(|one| scrape.value(one) > 0.0).collect();
        assert_eq!(renewed, [true, false], "{verdict:?}");
    }
}
