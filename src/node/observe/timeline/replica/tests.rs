//! Tests of replicas that exchange their messages in memory.

use serde_json::json;

use super::*;

/// The true time, at which each event of these tests has happened already.
const NOW: i64 = 1_000_000;

struct Node {
    replica: EventLogReplica,
    /// How far the node's wall clock is ahead of the true time.
    ahead: SignedDuration,
    is_running: bool,
}

struct Cluster {
    nodes: Vec<Node>,
    /// The simulated network loses every n-th message, where n is this number.
    loses_each: usize,
    messages: usize,
}

fn address(index: usize) -> SocketAddr {
    ([192, 0, 2, index as u8], 7780).into()
}

fn time(second: i64) -> Timestamp {
    Timestamp::from_second(second).expect("a time")
}

fn replica(index: usize, run: u64) -> EventLogReplica {
    EventLogReplica::new(format!("ha{index}"), run, EventLog::default())
}

fn event(name: &str, at: Timestamp) -> Value {
    json!({ "timestamp": at.to_string(), "level": "INFO", "event": name })
}

fn stored(replica: &EventLogReplica) -> Vec<Record> {
    let (mut records, _) = replica.log.select(|_, _| true, usize::MAX);
    records.sort_by_key(|record| record.at);
    records
}

impl Cluster {
    fn new(count: usize) -> Self {
        let node = |index| Node {
            replica: replica(index, index as u64),
            ahead: SignedDuration::ZERO,
            is_running: true,
        };
        Self {
            nodes: (0..count).map(node).collect(),
            loses_each: usize::MAX,
            messages: 0,
        }
    }

    /// Lets an event happen at the true time `second`, and pushes it.
    fn emit(&mut self, index: usize, name: &str, second: i64) {
        let node = &mut self.nodes[index];
        let document = serde_json::from_value(event(name, time(second) + node.ahead));
        let record = Record::read(document.expect("an object")).expect("an event");
        node.replica.add_own_event(record);
        let push = node.replica.take_next_push_message();
        for to in (0..self.nodes.len()).filter(|to| *to != index) {
            self.deliver(index, to, &push);
        }
    }

    fn deliver(&mut self, from: usize, to: usize, message: &[u8]) {
        self.messages += 1;
        if self.messages.is_multiple_of(self.loses_each) || !self.nodes[to].is_running {
            return;
        }
        let ahead = self.nodes[from].ahead - self.nodes[to].ahead;
        let node = &mut self.nodes[to];
        let now = time(NOW) + node.ahead;
        if let Some(answer) = node
            .replica
            .handle_message(address(from), message, ahead, now)
        {
            self.deliver(to, from, &answer);
        }
    }

    /// Repeats an exchange in which each running node requests the events that it lacks, until no
    /// node sends a request. Returns the number of exchanges.
    fn settle(&mut self) -> usize {
        for exchange in 0..100 {
            let running = (0..self.nodes.len())
                .filter(|index| self.nodes[*index].is_running)
                .collect::<Vec<_>>();
            let peers = running
                .iter()
                .map(|index| EventSyncPeer {
                    address: address(*index),
                    fingerprint: self.nodes[*index].replica.fingerprint(),
                    is_live: true,
                })
                .collect::<Vec<_>>();
            let before = self.messages;
            for from in running {
                let mut peers = peers.clone();
                peers.retain(|peer| peer.address != address(from));
                let request = self.nodes[from]
                    .replica
                    .next_catch_up_request(&peers, from * 7 + exchange);
                if let Some((peer, request)) = request {
                    let to = (0..256).find(|to| address(*to) == peer).expect("a node");
                    self.deliver(from, to, &request);
                }
            }
            if self.messages == before {
                return exchange;
            }
        }
        panic!("the nodes don't stop sending");
    }

    fn names(&self, index: usize) -> Vec<String> {
        let records = stored(&self.nodes[index].replica);
        records
            .iter()
            .map(|record| record.name().to_owned())
            .collect()
    }
}

#[test]
fn the_largest_cluster_gets_all_events_despite_losses_and_then_sends_nothing() {
    let mut cluster = Cluster::new(chinthe_config::MAX_NODES);
    cluster.loses_each = 5;
    for index in (0..64).chain(0..64) {
        cluster.emit(index, "member.joined", 1);
    }
    assert!((1..10).contains(&cluster.settle()));
    assert!((0..64).all(|index| cluster.names(index).len() == 128));
}

#[test]
fn a_restarted_node_gets_the_history_of_a_dead_node_and_its_own_in_one_exchange() {
    let mut cluster = Cluster::new(3);
    cluster.emit(1, "node.started", 0);
    for second in 1..=300 {
        cluster.emit(0, "check.down", second);
    }
    cluster.nodes[0].is_running = false;
    cluster.nodes[1].replica = replica(1, 99);
    assert_eq!(cluster.settle(), 1);
    assert_eq!(cluster.names(1).len(), 301);
    assert_eq!(cluster.names(1), cluster.names(2));
}

#[test]
fn a_node_that_has_missed_a_push_of_every_member_requests_the_events_once() {
    let mut cluster = Cluster::new(chinthe_config::MAX_NODES);
    cluster.nodes[0].is_running = false;
    for index in 1..64 {
        cluster.emit(index, "member.joined", 1);
    }
    let mut requests = 0;
    for index in 1..64 {
        cluster.emit(index, "member.joined", 2);
        let sender = &mut cluster.nodes[index].replica;
        sender.pushed -= 1;
        let push = sender.take_next_push_message();
        let late = &mut cluster.nodes[0].replica;
        let answer = late.handle_message(address(index), &push, SignedDuration::ZERO, time(NOW));
        requests += usize::from(answer.is_some());
    }
    assert_eq!(requests, 1);
    cluster.nodes[0].is_running = true;
    cluster.settle();
    assert_eq!(cluster.names(0).len(), 126);
}

#[test]
fn a_node_publishes_its_first_fingerprint_and_then_none_until_the_events_pause() {
    let mut cluster = Cluster::new(2);
    let mut published = Vec::new();
    for has_event in [true, true, true, false] {
        if has_event {
            cluster.emit(1, "check.down", 1);
        }
        let fingerprint = cluster.nodes[0].replica.next_fingerprint_to_publish();
        published.push(fingerprint.is_some());
    }
    assert_eq!(published, [true, false, false, true]);
}

#[test]
fn wrong_clocks_do_not_change_the_order_on_any_node() {
    let mut cluster = Cluster::new(4);
    for (node, hours) in cluster.nodes.iter_mut().zip([1, -1, 0, 5]) {
        node.ahead = SignedDuration::from_hours(hours);
    }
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
    let push = json!({ "push": [
        with(1, json!({ "reason": format!("\u{1b}[2J\u{202e}{}", "x".repeat(9000)), "id": 5, "list": [1] })),
        with(2, json!({ "node": "ha 1" })),
        with(3, Value::Object(many_fields.collect())),
        with(4, json!({ "run": 0 })),
    ] });
    let mut replica = replica(0, 0);
    let message = push.to_string();
    replica.handle_message(
        address(1),
        message.as_bytes(),
        SignedDuration::ZERO,
        time(NOW),
    );
    let [record] = &stored(&replica)[..] else {
        panic!("{:?}", stored(&replica));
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
