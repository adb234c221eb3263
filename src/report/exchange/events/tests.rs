//! Tests of endpoints that exchange their events in memory.

use std::collections::VecDeque;
use std::net::SocketAddr;

use serde_json::json;

use super::*;
use chinthe_cluster::publish::{Entry, Values};
use chinthe_cluster::{Action, Endpoint, NodeState, Peer};
use chinthe_core::Advertisement;

/// The true time at the start, at which each event of these tests has happened already.
const NOW: i64 = 1_000_000;
const STEP: Duration = Duration::from_millis(100);

struct Node {
    endpoint: Endpoint<EventTable>,
    values: Arc<Values>,
    is_running: bool,
}

struct Cluster {
    nodes: Vec<Node>,
    /// How many hours each node's wall clock is ahead of the true time.
    ahead: Vec<i64>,
    now: Time,
    /// The simulated network loses every n-th message, where n is this number.
    loses_each: usize,
    messages: usize,
    requests: usize,
}

fn address(index: usize) -> SocketAddr {
    ([192, 0, 2, index as u8], 7780).into()
}

fn time(second: i64) -> Timestamp {
    Timestamp::from_second(second).expect("a time")
}

fn event(name: &str, at: Timestamp) -> Value {
    json!({ "timestamp": at.to_string(), "level": "INFO", "event": name })
}

impl Cluster {
    fn new(ahead: &[i64]) -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            ahead: ahead.to_vec(),
            now: Time::ZERO,
            loses_each: usize::MAX,
            messages: 0,
            requests: 0,
        };
        cluster.nodes = (0..ahead.len())
            .map(|index| cluster.node(index, index as u64))
            .collect();
        cluster
    }

    fn node(&self, index: usize, run: u64) -> Node {
        let wall_clock = |index: usize| time(NOW + 3600 * self.ahead[index]);
        let mut offsets = ClockOffsets::default();
        for other in 0..self.ahead.len() {
            let advertisement = Advertisement {
                wall_clock: wall_clock(other).as_millisecond() as u64,
                ..Advertisement::default()
            };
            offsets.record_sample(
                MemberId(other as u64),
                &advertisement,
                Duration::ZERO,
                wall_clock(index),
            );
        }
        let (offsets, clocks) = (Arc::new(offsets.into()), (wall_clock(index), Time::ZERO));
        let table = EventTable::new(
            format!("ha{index}"),
            run,
            EventLog::default(),
            offsets,
            clocks,
        );
        Node {
            endpoint: Endpoint::new(NodeState::default(), table, run << 32, self.now),
            values: Arc::default(),
            is_running: true,
        }
    }

    /// Lets an event happen at the true time `second`.
    fn emit(&mut self, index: usize, name: &str, second: i64) {
        let document = serde_json::from_value(event(name, time(second + 3600 * self.ahead[index])));
        let record = Record::read(document.expect("an object")).expect("an event");
        self.nodes[index].endpoint.events().add_own(record);
    }

    fn step(&mut self) {
        self.now = self.now + STEP;
        let running = (0..self.nodes.len()).filter(|index| self.nodes[*index].is_running);
        let mut due: VecDeque<_> = running.collect();
        for index in due.clone() {
            let peer = |other: &usize| {
                let entry = Entry {
                    address: address(*other),
                    generation: 1,
                    live: true,
                    values: Arc::clone(&self.nodes[*other].values),
                };
                (*other != index).then_some((MemberId(*other as u64), Peer::SameVersion(entry)))
            };
            let state = NodeState {
                peers: due.iter().filter_map(peer).collect(),
                ..NodeState::default()
            };
            self.nodes[index].endpoint.update(state, self.now);
        }
        while let Some(from) = due.pop_front() {
            for action in self.nodes[from].endpoint.poll(self.now) {
                match action {
                    Action::Publish(pair) => {
                        Arc::make_mut(&mut self.nodes[from].values).extend([pair]);
                    }
                    Action::Send(to, message) => {
                        let to = (0..256).find(|one| address(*one) == to).expect("a node");
                        self.messages += 1;
                        self.requests += usize::from(message.starts_with(br#"{"request""#));
                        if !self.messages.is_multiple_of(self.loses_each) {
                            let endpoint = &mut self.nodes[to].endpoint;
                            endpoint.receive(
                                MemberId(from as u64),
                                address(from),
                                &message,
                                self.now,
                            );
                            due.extend((!due.contains(&to)).then_some(to));
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    /// Runs until no running node has anything left to do. Returns the seconds until the last message.
    fn settle(&mut self) -> u64 {
        let (began, mut last) = (self.now, self.now);
        for _ in 0..300 {
            let before = self.messages;
            self.step();
            if self.messages > before {
                last = self.now;
            }
            let mut running = self.nodes.iter().filter(|node| node.is_running);
            if self.now.since(last) > 12 * STEP
                && running.all(|node| node.endpoint.deadline().is_none())
            {
                return last.since(began).as_secs();
            }
        }
        panic!("the nodes don't stop sending");
    }

    fn stored(&mut self, index: usize) -> Vec<Record> {
        let log = &self.nodes[index].endpoint.events().log;
        let (mut records, _) = log.select(|_, _| true, usize::MAX);
        records.sort_by_key(|record| record.at);
        records
    }

    fn names(&mut self, index: usize) -> Vec<String> {
        let records = self.stored(index).into_iter();
        records.map(|record| record.name().to_owned()).collect()
    }
}

#[test]
fn the_largest_cluster_gets_all_events_despite_losses_and_then_sends_nothing() {
    let mut cluster = Cluster::new(&[0; chinthe_config::MAX_NODES]);
    cluster.loses_each = 5;
    for index in (0..64).chain(0..64) {
        cluster.emit(index, "member.joined", 1);
    }
    assert!(cluster.settle() < 10);
    assert!((0..64).all(|index| cluster.names(index).len() == 128));
}

#[test]
fn a_restarted_node_gets_the_history_of_a_dead_node_and_its_own_at_once() {
    let mut cluster = Cluster::new(&[0; 3]);
    cluster.emit(1, "node.started", 0);
    for second in 1..=300 {
        cluster.emit(0, "check.down", second);
    }
    cluster.settle();
    cluster.nodes[0].is_running = false;
    cluster.nodes[1] = cluster.node(1, 99);
    cluster.step();
    assert_eq!(cluster.names(1).len(), 301);
    assert_eq!(cluster.names(1), cluster.names(2));
}

#[test]
fn a_push_after_a_lost_one_makes_a_node_fetch_both_before_a_new_fingerprint_is_published() {
    let mut cluster = Cluster::new(&[0; 2]);
    cluster.settle();
    let published = Arc::clone(&cluster.nodes[1].values);
    for loses_each in [1, usize::MAX] {
        cluster.loses_each = loses_each;
        cluster.emit(1, "check.down", 1);
        cluster.step();
    }
    assert_eq!((cluster.names(0).len(), cluster.requests), (2, 1));
    assert_eq!(cluster.nodes[1].values, published);
    cluster.settle();
    assert_ne!(cluster.nodes[1].values, published);
}

#[test]
fn rows_wait_until_the_offset_of_their_clock_is_right_again() {
    let mut cluster = Cluster::new(&[0; 2]);
    cluster.emit(1, "check.down", 1);
    let sender = cluster.nodes[1].endpoint.events();
    sender.set_clocks(time(NOW + 60), Time::ZERO);
    let rows = sender.take_news(Time::ZERO).expect("an event");
    let table = cluster.nodes[0].endpoint.events();
    assert_eq!(
        table.merge(MemberId(1), rows, Time::ZERO..=Time::ZERO),
        Merged::Incomplete
    );
    assert_eq!(cluster.stored(1)[0].at, time(61));
}

#[test]
fn an_answer_that_has_waited_for_an_overloaded_node_is_merged_with_its_true_times() {
    let mut cluster = Cluster::new(&[0; 2]);
    cluster.nodes[0].is_running = false;
    cluster.emit(1, "check.down", 1);
    let at = |second| Time::ZERO + Duration::from_secs(second);
    for (asked, read, arrived, expected) in [
        (12, 10, 15, Merged::Incomplete),
        (5, 10, 8, Merged::Incomplete),
        (10, 10, 15, Merged::Whole),
    ] {
        let sender = cluster.nodes[1].endpoint.events();
        let rows = sender.rows_missing_from(&VersionVector::new(), at(read));
        let table = cluster.nodes[0].endpoint.events();
        let merged = table.merge(MemberId(1), rows, at(asked)..=at(arrived));
        assert_eq!(merged, expected, "{asked}, {read}, {arrived}");
    }
    assert_eq!(cluster.stored(0)[0].at, cluster.stored(1)[0].at);
}

#[test]
fn wrong_clocks_do_not_change_the_order_on_any_node() {
    let mut cluster = Cluster::new(&[1, -1, 0, 5]);
    cluster.nodes[3].is_running = false;
    let story = ["check.down", "vip.acquired", "vip.moved"];
    for (index, name) in story.into_iter().enumerate() {
        cluster.emit(index, name, 10_000 + index as i64);
    }
    cluster.nodes[3].is_running = true;
    cluster.settle();
    for index in 0..4 {
        assert_eq!(cluster.names(index), story, "on ha{index}");
    }
}

#[test]
fn the_events_of_a_peer_are_filtered() {
    let with = |sequence: u64, changes: Value| {
        let mut event = event("check.down", time(2 * NOW));
        let origin = json!({ "node": "ha1", "run": 1, "sequence": sequence });
        for fields in [origin, changes] {
            let fields: EventDocument = serde_json::from_value(fields).expect("an object");
            event.as_object_mut().expect("an object").extend(fields);
        }
        event
    };
    let many_fields = (0..1000).map(|number| (number.to_string(), Value::from(0)));
    let events = json!([
        with(
            1,
            json!({ "reason": format!("\u{1b}[2J\u{202e}{}", "x".repeat(9000)), "id": 5, "list": [1] })
        ),
        with(2, json!({ "node": "ha 1" })),
        with(3, Value::Object(many_fields.collect())),
        with(4, json!({ "run": 0 })),
    ]);
    let rows = EventRows {
        events: serde_json::from_value(events).expect("objects"),
        read_at: time(NOW),
        is_push: true,
    };
    let mut cluster = Cluster::new(&[0, 0]);
    let table = cluster.nodes[0].endpoint.events();
    assert_eq!(
        table.merge(MemberId(1), rows, Time::ZERO..=Time::ZERO),
        Merged::Whole
    );
    let [record] = &cluster.stored(0)[..] else {
        panic!("{:?}", cluster.stored(0));
    };
    assert!(
        record
            .fields
            .keys()
            .eq(["node", "run", "sequence", "reason"])
    );
    assert_eq!(record.fields["reason"], format!("?[2J?{}", "x".repeat(395)));
    assert_eq!(record.at, time(NOW), "no event is in the future");
}
