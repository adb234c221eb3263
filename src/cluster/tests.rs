//! Nodes with a core, a view and an endpoint, on a virtual clock. Their values arrive at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use crate::publish::{Directory, Entry, Values, keys};
use crate::*;
use chinthe_core::{
    AdminState, BackendAddress, BackendId, BackendSettings, Core, HealthInput, Incarnation, Input,
    MAX_OVERRIDES, MemberId, Message, NodeInput, Override, OverrideStamp, OverrideTarget,
    OverrideValue, PeerInput, ServiceId, ServiceSettings, Settings, Time, Verdict,
};
use chinthe_wire::member_id;

const STEP: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);
const WALL_CLOCK: u64 = 1_000_000_000_000;

/// A set of numbers, which the nodes only unite.
#[derive(Default)]
struct Numbers(BTreeSet<u64>);

impl Table for Numbers {
    type Summary = BTreeSet<u64>;
    type Rows = Vec<u64>;

    const SETTLING_TIME: Duration = SECOND;
    const BECOMES_EQUAL: bool = false;

    fn fingerprint(&self) -> u64 {
        self.0.iter().sum()
    }

    fn summary(&self) -> BTreeSet<u64> {
        self.0.clone()
    }

    fn rows_missing_from(&self, summary: &BTreeSet<u64>, _: Time) -> Vec<u64> {
        self.0.difference(summary).copied().collect()
    }

    /// No node takes a number above 1000 from another, and `u64::MAX` fails the merge.
    fn merge(&mut self, _: MemberId, rows: Vec<u64>, _: RangeInclusive<Time>) -> Merged {
        if rows.contains(&u64::MAX) {
            return Merged::Incomplete;
        }
        self.0.extend(rows.into_iter().filter(|row| *row <= 1000));
        Merged::Whole
    }
}

struct Node {
    core: Core,
    view: ClusterView,
    endpoint: Endpoint<Numbers>,
    values: Values,
    /// What the view has passed to the core.
    inputs: Vec<Input>,
    questions: Vec<Question>,
    answers: BTreeMap<AskId, Answers>,
    runs: bool,
    /// Its control loop doesn't pass its state on.
    is_busy: bool,
    /// Values that replace the ones that it publishes.
    forced: Values,
}

/// How many copies of the message with this number arrive, from one node at another.
type Copies = fn(usize, (usize, usize), &[u8]) -> usize;

struct Cluster {
    nodes: Vec<Node>,
    now: Time,
    copies: Copies,
    messages: usize,
    bytes: usize,
    /// The sender and the first line of each message.
    headers: Vec<(usize, String)>,
    is_gossip_live: bool,
}

fn name(index: usize) -> String {
    format!("ha{index}")
}

fn id(index: usize) -> MemberId {
    member_id(&name(index))
}

fn address(index: usize) -> SocketAddr {
    ([192, 0, 2, index as u8 + 1], 7780).into()
}

fn settings(index: usize) -> Settings {
    let backend = |number: u8| BackendSettings {
        id: BackendId(number.into()),
        name: format!("b{number}"),
        address: BackendAddress::Fixed(([192, 0, 2, 100 + number], 80).into()),
        ..BackendSettings::default()
    };
    Settings {
        me: id(index),
        name: name(index),
        address: address(index).ip(),
        version: "1".into(),
        sync_timeout: SECOND,
        kept_override_ends: 500,
        config: [0xab; 8],
        voters: None,
        hang_timeout: 2 * SECOND,
        witness: false,
        named_nodes: Vec::new(),
        expected_peers: 0,
        small_cluster_peers: 6,
        vips: Vec::new(),
        services: vec![ServiceSettings {
            id: ServiceId(1),
            name: "web".into(),
            backends: vec![backend(0), backend(1)],
            ..ServiceSettings::default()
        }],
        disabled_backends: Vec::new(),
        checks: Vec::new(),
    }
}

fn client(number: usize) -> OverrideTarget {
    let network = format!("198.18.{}.{}/32", number / 250, number % 250);
    OverrideTarget::Client {
        network: network.parse().expect("a network"),
        service: None,
    }
}

impl Cluster {
    /// The first `running` of `count` nodes have met.
    fn new(count: usize, running: usize) -> Self {
        let now = Time::ZERO + 100 * SECOND;
        let node = |index| Node {
            core: Core::new(settings(index), now),
            view: ClusterView::new(member_id, WALL_CLOCK),
            endpoint: Endpoint::new(NodeState::default(), Numbers::default(), 0, now),
            values: Values::new(),
            inputs: Vec::new(),
            questions: Vec::new(),
            answers: BTreeMap::new(),
            runs: index < running,
            is_busy: false,
            forced: Values::new(),
        };
        let mut cluster = Self {
            nodes: (0..count).map(node).collect(),
            now,
            copies: |_, _, _| 1,
            messages: 0,
            bytes: 0,
            headers: Vec::new(),
            is_gossip_live: true,
        };
        cluster.run(STEP * 5);
        cluster
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        self.run_until(|cluster| cluster.now >= end);
    }

    /// Returns the time that has passed.
    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Duration {
        let began = self.now;
        while !is_done(self) {
            assert!(self.now.since(began) < 60 * SECOND, "that never happens");
            self.now = self.now + STEP;
            for index in 0..self.nodes.len() {
                if self.nodes[index].runs {
                    self.advertise(index);
                    self.run_control_loop(index);
                    self.run_endpoint(index);
                }
            }
        }
        self.now.since(began)
    }

    fn advertise(&mut self, from: usize) {
        let advertisement = self.nodes[from].core.build_extra_advertisement(self.now);
        let others = self.nodes.iter_mut().enumerate();
        for (_, node) in others.filter(|(to, node)| *to != from && node.runs) {
            let received = PeerInput::Received {
                from: id(from),
                address: address(from).ip(),
                incarnation: Incarnation([1; 16]),
                message: Message::Advertisement(advertisement.clone()),
                age: Duration::ZERO,
            };
            node.core.record(Input::Peer(received), self.now);
        }
    }

    fn run_control_loop(&mut self, index: usize) {
        let entry = |(other, node): (usize, &Node)| {
            let entry = Entry {
                address: address(other),
                generation: 1,
                live: self.is_gossip_live,
                values: Arc::new(node.values.clone()),
            };
            (other != index && node.runs).then(|| (name(other), entry))
        };
        let members = self.nodes.iter().enumerate().filter_map(entry).collect();
        let (node, now) = (&mut self.nodes[index], self.now);
        if node.view.directory().members != members {
            node.view.set_directory(Directory { members });
        }
        for input in node.view.poll(&node.core, now, WALL_CLOCK) {
            node.inputs.push(input.clone());
            node.core.record(input, now);
        }
        node.core.decide(now);
        while let Some(output) = node.core.poll_output() {
            node.view.handle_output(&output);
        }
        node.values.extend(node.view.own_values(&node.core, None));
        node.values.extend(node.forced.clone());
        if !node.is_busy
            && let Some(state) = node.view.take_state(&node.core, now)
        {
            node.endpoint.update(state, now);
        }
    }

    fn run_endpoint(&mut self, index: usize) {
        let now = self.now;
        for action in self.nodes[index].endpoint.poll(now) {
            let node = &mut self.nodes[index];
            match action {
                Action::Send(to, message) => self.send(index, to, &message),
                Action::Publish(pair) => node
                    .values
                    .extend([pair].into_iter().chain(node.forced.clone())),
                Action::Report(news) => {
                    for input in node.view.handle_news(news) {
                        node.core.record(input, now);
                    }
                }
                Action::Answer(question) => node.questions.push(question),
                Action::Deliver(id, answers) => _ = node.answers.insert(id, answers),
            }
        }
    }

    fn send(&mut self, from: usize, to: SocketAddr, message: &[u8]) {
        assert!(message.len() < 1 << 16);
        (self.messages, self.bytes) = (self.messages + 1, self.bytes + message.len());
        let header = message
            .split(|byte| *byte == b'\n')
            .next()
            .unwrap_or_default();
        self.headers
            .push((from, String::from_utf8_lossy(header).into()));
        let to = (0..self.nodes.len()).find(|one| address(*one) == to);
        let to = to.expect("a node");
        for _ in 0..(self.copies)(self.messages, (from, to), message) {
            (self.nodes[to].endpoint).receive(id(from), address(from), message, self.now);
        }
    }

    /// The first node asks the second, and returns when that has the question.
    fn ask(&mut self, timeout: Duration) -> (AskId, QuestionId) {
        let ask = self.begin_ask(b"who?".to_vec(), timeout);
        self.run_until(|cluster| !cluster.nodes[1].questions.is_empty());
        let question = self.nodes[1].questions.remove(0);
        assert_eq!(
            (question.id.from, &question.body[..]),
            (id(0), &b"who?"[..])
        );
        (ask, question.id)
    }

    fn begin_ask(&mut self, question: Vec<u8>, timeout: Duration) -> AskId {
        (self.nodes[0].endpoint).ask(Subject::Clients, question, [id(1)], self.now + timeout)
    }

    fn answer(&mut self, question: QuestionId, answer: Vec<u8>) {
        self.nodes[1].endpoint.answer(question, answer, self.now);
    }

    /// The result of a question, and the time that it has still taken.
    fn result(&mut self, ask: AskId) -> (Result<Vec<u8>, NoAnswer>, Duration) {
        let time = self.run_until(|cluster| cluster.nodes[0].answers.contains_key(&ask));
        (self.nodes[0].answers[&ask][&id(1)].clone(), time)
    }

    /// Blocks a client by a command on the first node.
    fn block(&mut self, number: usize, lasting: Option<Duration>) -> OverrideStamp {
        let node = &mut self.nodes[0];
        let stamp = node.core.overrides().next_stamp(WALL_CLOCK, id(0));
        let entry = Override {
            expires_at: lasting.map(|lasting| self.now + lasting),
            reason: "Ω".repeat(100),
            ..Override::new(OverrideValue::Blocked(true), stamp)
        };
        let target = client(number);
        node.core.record(Input::Command { target, entry }, self.now);
        node.view.record_command(stamp);
        stamp
    }

    /// Ends a block by a command on the first node, which then evicts that end.
    fn unblock_and_evict(&mut self, number: usize) {
        let core = &mut self.nodes[0].core;
        core.reload(
            Settings {
                kept_override_ends: 0,
                ..settings(0)
            },
            self.now,
        );
        let stamp = core.overrides().next_stamp(WALL_CLOCK, id(0));
        let (target, entry) = (
            client(number),
            Override::new(OverrideValue::Blocked(false), stamp),
        );
        core.record(Input::Command { target, entry }, self.now);
        self.run(SECOND);
    }

    /// No node shows the fingerprint of its overrides.
    fn hide_fingerprints(&mut self) {
        for node in &mut self.nodes {
            node.forced.extend([keys::OVERRIDES.clear()]);
        }
        self.run(2 * STEP);
    }

    fn count_requests(&self, from: usize, subject: &str) -> usize {
        let is_request = |text: &str| text.contains(subject) && text.contains(r#""offset":0"#);
        self.headers
            .iter()
            .filter(|(sender, text)| *sender == from && is_request(text))
            .count()
    }

    fn unconfirmed(&self, stamp: OverrideStamp) -> Vec<&str> {
        let Node { view, core, .. } = &self.nodes[0];
        let members = view.members_without(stamp, core, self.now);
        members.map(chinthe_core::Member::name).collect()
    }

    fn count_overrides(&self, index: usize) -> usize {
        self.nodes[index].core.overrides().iter().count()
    }

    fn is_synced(&self, index: usize) -> bool {
        (self.nodes[index].inputs).contains(&Input::Node(NodeInput::Synced))
    }

    fn differing(&self, index: usize) -> Vec<(MemberId, Subject)> {
        self.nodes[index].view.differing_tables().collect()
    }
}

fn long_answer(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at % 251) as u8).collect()
}

#[test]
fn a_long_answer_is_made_once_and_arrives_whole_despite_lost_and_repeated_messages() {
    let mut cluster = Cluster::new(2, 2);
    cluster.copies = |number, _, _| number % 3;
    let (ask, question) = cluster.ask(30 * SECOND);
    cluster.answer(question, long_answer(170_007));
    assert!(cluster.result(ask).0 == Ok(long_answer(170_007)));
    assert_eq!(cluster.nodes[1].questions, []);
}

#[test]
fn a_node_that_works_on_its_answer_is_awaited_until_the_timeout() {
    let mut cluster = Cluster::new(2, 2);
    let (ask, question) = cluster.ask(30 * SECOND);
    cluster.run(12 * SECOND);
    cluster.answer(question, b"me".to_vec());
    assert_eq!(cluster.result(ask), (Ok(b"me".to_vec()), 2 * STEP));
    let (ask, _) = cluster.ask(5 * SECOND);
    assert_eq!(cluster.result(ask), (Err(NoAnswer::Late), 499 * STEP));
}

#[test]
fn a_node_that_falls_silent_is_given_up_after_two_seconds() {
    let mut cluster = Cluster::new(2, 2);
    cluster.copies = |_, _, _| 0;
    let ask = cluster.begin_ask(Vec::new(), 30 * SECOND);
    assert_eq!(
        cluster.result(ask),
        (Err(NoAnswer::Silent), 2 * SECOND + STEP)
    );
}

#[test]
fn a_postponed_question_comes_again() {
    let mut cluster = Cluster::new(2, 2);
    let (_, question) = cluster.ask(SECOND);
    cluster.nodes[1].endpoint.postpone(question);
    cluster.run_until(|cluster| cluster.nodes[1].questions.len() == 1);
}

#[test]
fn a_stopped_node_and_one_of_another_version_are_named_at_once_and_get_no_message() {
    let mut cluster = Cluster::new(2, 1);
    let ask = cluster.begin_ask(Vec::new(), SECOND);
    assert_eq!(cluster.result(ask), (Err(NoAnswer::Unreachable), STEP));
    cluster.nodes[1].forced.extend([keys::PROTOCOL.clear()]);
    (cluster.nodes[1].runs, cluster.nodes[1].is_busy) = (true, true);
    let stamp = cluster.block(1, None);
    cluster.run(SECOND);
    let ask = cluster.begin_ask(Vec::new(), SECOND);
    assert_eq!(cluster.result(ask), (Err(NoAnswer::OtherVersion), STEP));
    assert_eq!(
        (cluster.messages, cluster.unconfirmed(stamp)),
        (0, vec!["ha1"])
    );
    assert!(
        cluster.is_synced(0),
        "a start doesn't wait for its overrides"
    );
}

#[test]
fn a_question_or_an_answer_beyond_the_limit_is_refused() {
    let mut cluster = Cluster::new(2, 2);
    let ask = cluster.begin_ask(vec![0; 1 << 16], SECOND);
    assert_eq!(cluster.result(ask).0, Err(NoAnswer::TooLarge));
    let (ask, question) = cluster.ask(SECOND);
    cluster.answer(question, vec![0; (32 << 20) + 1]);
    assert_eq!(cluster.result(ask).0, Err(NoAnswer::TooLarge));
}

#[test]
fn a_node_that_keeps_the_most_answers_lets_the_next_question_wait_and_drops_none() {
    let mut cluster = Cluster::new(2, 2);
    let (first, question) = cluster.ask(50 * SECOND);
    cluster.answer(question, vec![7; 32 << 20]);
    cluster.begin_ask(Vec::new(), 50 * SECOND);
    assert!(
        cluster
            .result(first)
            .0
            .is_ok_and(|answer| answer.len() == 32 << 20)
    );
    assert_eq!(cluster.nodes[1].questions, []);
    cluster.run_until(|cluster| cluster.nodes[1].questions.len() == 1);
}

#[test]
fn long_lists_of_clients_delay_no_command() {
    let mut cluster = Cluster::new(2, 2);
    cluster.hide_fingerprints();
    let (_, question) = cluster.ask(50 * SECOND);
    cluster.answer(question, vec![7; 32 << 20]);
    let stamp = cluster.block(1, None);
    assert!(cluster.run_until(|cluster| cluster.unconfirmed(stamp).is_empty()) < SECOND);
}

#[test]
fn more_long_answers_than_the_window_holds_take_turns_and_all_arrive() {
    let mut cluster = Cluster::new(2, 2);
    let asks = [(); 9].map(|()| cluster.ask(50 * SECOND));
    // Each of these takes longer than a responder keeps an answer that is not requested.
    cluster.copies = |number, _, _| usize::from(number % 3 != 0);
    for (_, question) in asks {
        cluster.answer(question, vec![7; 3 << 20]);
    }
    let time = cluster.run_until(|cluster| cluster.nodes[0].answers.len() == 9);
    assert!(time > 3 * SECOND, "{time:?}");
    assert!(asks.iter().all(|(ask, _)| cluster.result(*ask).0.is_ok()));
}

#[test]
fn a_failed_fetch_for_a_confirmation_is_repeated() {
    let mut cluster = Cluster::new(2, 2);
    cluster.hide_fingerprints();
    cluster.copies = |_, _, message| usize::from(!message.starts_with(br#"{"page""#));
    let stamp = cluster.block(1, None);
    cluster.run(3 * SECOND);
    assert_eq!(cluster.unconfirmed(stamp), ["ha1"]);
    cluster.copies = |_, _, _| 1;
    assert!(cluster.run_until(|cluster| cluster.unconfirmed(stamp).is_empty()) < SECOND);
}

#[test]
fn a_node_that_gets_no_message_confirms_nothing() {
    let mut cluster = Cluster::new(2, 2);
    cluster.copies = |_, _, _| 0;
    let stamp = cluster.block(1, None);
    cluster.run(CONFIRMATION_TIMEOUT + SECOND);
    assert_eq!(cluster.unconfirmed(stamp), ["ha1"]);
}

#[test]
fn a_command_is_confirmed_although_its_node_has_seemed_dead_for_a_moment() {
    let mut cluster = Cluster::new(2, 2);
    cluster.hide_fingerprints();
    cluster.copies = |_, _, message| usize::from(!message.starts_with(br#"{"page""#));
    let stamp = cluster.block(1, None);
    cluster.run(SECOND / 2);
    cluster.nodes[1]
        .endpoint
        .update(NodeState::default(), cluster.now);
    cluster.run(2 * STEP);
    cluster.nodes[1].view.set_directory(Directory::default());
    cluster.copies = |_, _, _| 1;
    assert!(cluster.run_until(|cluster| cluster.unconfirmed(stamp).is_empty()) < SECOND);
}

#[test]
fn the_pages_of_two_answers_are_never_joined() {
    let mut cluster = Cluster::new(2, 2);
    cluster.copies = |_, _, _| 0;
    let ask = cluster.begin_ask(Vec::new(), SECOND);
    for (offset, length) in [(0, 4), (2, 5)] {
        let header =
            format!(r#"{{"page":{{"id":0,"offset":{offset},"length":{length},"age_ms":0}}}}"#);
        let page = format!("{header}\nab");
        (cluster.nodes[0].endpoint).receive(id(1), address(1), page.as_bytes(), cluster.now);
    }
    assert_eq!(cluster.result(ask).0, Err(NoAnswer::Unreadable));
    let request = b"{\"request\":{\"id\":9,\"subject\":\"clients\",\"offset\":2}}\n";
    (cluster.nodes[1].endpoint).receive(id(0), address(0), request, cluster.now);
    cluster.run(STEP);
    assert_eq!(cluster.nodes[1].questions, []);
}

#[test]
fn a_starting_node_fetches_the_table_that_all_others_have_only_once() {
    let mut cluster = Cluster::new(5, 4);
    cluster.block(1, None);
    cluster.run(CONFIRMATION_TIMEOUT);
    cluster.copies = |_, (_, to), _| usize::from(to != 4);
    cluster.nodes[4].runs = true;
    cluster.run(5 * STEP);
    assert_eq!(cluster.count_requests(4, "overrides"), 1);
    cluster.copies = |_, _, _| 1;
    cluster.run_until(|cluster| cluster.is_synced(4));
    assert_eq!(
        cluster.count_requests(4, "overrides"),
        2,
        "one was repeated"
    );
}

#[test]
fn an_exact_expiry_replaces_an_estimated_one() {
    let mut cluster = Cluster::new(2, 1);
    cluster.block(1, Some(20 * SECOND));
    let (target, exact) = cluster.nodes[0].core.overrides().iter().next().expect("it");
    let (target, ends_at) = (target.clone(), exact.expires_at.expect("an end"));
    let entry = Override {
        expires_at: Some(ends_at + 3600 * SECOND),
        is_expiry_estimated: true,
        ..exact.clone()
    };
    (cluster.nodes[1].core).record(Input::Override { target, entry }, cluster.now);
    cluster.run(CONFIRMATION_TIMEOUT);
    cluster.nodes[1].runs = true;
    cluster.run(SECOND);
    let deadline = cluster.nodes[1].core.overrides().deadline(cluster.now);
    assert!(deadline.is_some_and(|at| at.since(ends_at) <= STEP));
}

#[test]
fn an_evicted_end_removes_only_its_own_override() {
    let mut cluster = Cluster::new(2, 2);
    for number in [1, 2] {
        cluster.block(number, None);
    }
    cluster.run(SECOND);
    cluster.unblock_and_evict(2);
    for node in &cluster.nodes {
        assert!(
            node.core
                .overrides()
                .iter()
                .map(|(target, _)| target)
                .eq([&client(1)])
        );
    }
}

#[test]
fn a_node_with_an_equal_table_learns_of_an_eviction_and_passes_it_on() {
    let mut cluster = Cluster::new(3, 2);
    cluster.block(1, None);
    cluster.run(SECOND);
    cluster.nodes[1].runs = false;
    cluster.run(CONFIRMATION_TIMEOUT);
    cluster.unblock_and_evict(1);
    cluster.nodes[2].runs = true;
    cluster.run(SECOND);
    (cluster.nodes[0].runs, cluster.nodes[1].runs) = (false, true);
    cluster.run(3 * SECOND);
    assert_eq!([1, 2].map(|index| cluster.count_overrides(index)), [0, 0]);
}

#[test]
fn a_fetch_that_keeps_failing_pauses_and_is_reported_while_gossip_works() {
    let mut cluster = Cluster::new(2, 2);
    cluster.nodes[0].endpoint.events().0.insert(u64::MAX);
    cluster.run(32 * SECOND);
    assert!((50..=64).contains(&cluster.count_requests(1, "events")));
    assert_eq!(cluster.differing(1), [(id(0), Subject::Events)]);
    cluster.is_gossip_live = false;
    cluster.run(2 * STEP);
    assert_eq!(cluster.differing(1), []);
}

#[test]
fn a_node_whose_fetches_all_fail_begins_four_a_second_in_a_cluster_of_any_size() {
    let mut cluster = Cluster::new(8, 8);
    for node in &mut cluster.nodes[1..] {
        node.endpoint.events().0.insert(u64::MAX);
    }
    cluster.run(11 * SECOND);
    let requests = cluster.count_requests(0, "events");
    assert!((30..=41).contains(&requests), "{requests}");
}

#[test]
fn many_nodes_with_different_events_fetch_slowly_and_get_all() {
    let mut cluster = Cluster::new(16, 16);
    for (number, node) in (1..).zip(&mut cluster.nodes) {
        // The second number keeps all fingerprints different.
        node.endpoint.events().0.extend([number, 2000 * number]);
    }
    cluster.run(4 * SECOND);
    let requests = cluster.count_requests(0, "events");
    assert!((9..=11).contains(&requests), "{requests}");
    cluster.run(2 * SECOND);
    for node in &mut cluster.nodes {
        assert_eq!(node.endpoint.events().0.range(..1000).count(), 16);
    }
}

#[test]
fn the_values_of_a_daemon_that_has_left_say_nothing_about_its_successor() {
    let entry = Entry {
        address: address(1),
        generation: 1,
        live: true,
        values: Arc::new([keys::STATE.write(publish::LEFT)].into()),
    };
    assert_eq!(Peer::new(Some(&entry)), Peer::Unknown);
}

#[test]
fn a_table_that_never_settles_is_still_fetched() {
    let mut cluster = Cluster::new(2, 2);
    cluster.run(2 * SECOND);
    for number in 1..=24 {
        cluster.nodes[0].endpoint.events().0.insert(number);
        cluster.nodes[1].endpoint.events().0.insert(500 + number);
        cluster.run(SECOND / 2);
    }
    assert!(cluster.nodes[1].endpoint.events().0.contains(&1));
}

#[test]
fn a_starting_node_is_synced_when_it_has_the_largest_table_and_then_a_command_costs_little() {
    let mut cluster = Cluster::new(2, 1);
    for number in 1..MAX_OVERRIDES {
        cluster.block(number, None);
    }
    cluster.copies = |number, _, _| usize::from(number % 7 != 0);
    cluster.nodes[1].runs = true;
    cluster.run_until(|cluster| cluster.is_synced(1));
    assert_eq!(cluster.count_overrides(1), MAX_OVERRIDES - 1);
    cluster.copies = |_, _, _| 1;
    cluster.run(SECOND);
    let whole = std::mem::take(&mut cluster.bytes);
    let stamp = cluster.block(0, None);
    cluster.run_until(|cluster| cluster.unconfirmed(stamp).is_empty());
    assert_eq!(cluster.count_overrides(1), MAX_OVERRIDES);
    assert!(cluster.bytes < whole / 10, "{} of {whole}", cluster.bytes);
}

#[test]
fn at_rest_an_endpoint_sends_nothing_and_has_no_deadline() {
    let mut cluster = Cluster::new(3, 3);
    cluster.block(1, None);
    cluster.nodes[2].endpoint.events().0.insert(5);
    cluster.run(5 * SECOND);
    let messages = cluster.messages;
    cluster.run(35 * SECOND);
    assert_eq!(cluster.messages, messages);
    for node in &mut cluster.nodes {
        assert_eq!(
            (node.endpoint.deadline(), node.endpoint.events().0.len()),
            (None, 1)
        );
        assert_eq!(node.view.differing_tables().count(), 0);
    }
}

#[test]
fn a_node_confirms_a_command_only_when_its_control_loop_has_applied_it() {
    let mut cluster = Cluster::new(3, 3);
    let first = cluster.block(1, None);
    cluster.run_until(|cluster| cluster.unconfirmed(first).is_empty());
    cluster.nodes[2].is_busy = true;
    let second = cluster.block(2, None);
    cluster.run(3 * SECOND);
    assert_eq!(cluster.unconfirmed(second), ["ha2"]);
    assert!(cluster.unconfirmed(first).is_empty());
    cluster.nodes[2].is_busy = false;
    cluster.run_until(|cluster| cluster.unconfirmed(second).is_empty());
}

#[test]
fn commands_are_confirmed_without_any_published_fingerprint() {
    let mut cluster = Cluster::new(2, 2);
    cluster.hide_fingerprints();
    let stamp = cluster.block(1, None);
    let time = cluster.run_until(|cluster| cluster.unconfirmed(stamp).is_empty());
    assert!(
        time <= 10 * STEP && cluster.count_overrides(1) == 1,
        "{time:?}"
    );
}

#[test]
fn a_command_reaches_a_node_through_a_third_one_and_counts_as_confirmed() {
    let mut cluster = Cluster::new(3, 3);
    cluster.copies = |_, link, _| usize::from(!matches!(link, (0, 2) | (2, 0)));
    let stamp = cluster.block(1, None);
    let time = cluster.run_until(|cluster| cluster.unconfirmed(stamp).is_empty());
    assert!(time < SECOND && cluster.count_overrides(2) == 1, "{time:?}");
}

impl Cluster {
    fn request_turn(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.view.request_turn(&node.core);
    }

    fn nodes_with_turn(&self) -> Vec<usize> {
        let all = 0..self.nodes.len();
        all.filter(|one| self.nodes[*one].view.has_turn()).collect()
    }
}

#[test]
fn each_node_gets_the_turn_alone_despite_lost_and_repeated_messages() {
    let mut cluster = Cluster::new(3, 3);
    cluster.copies = |number, _, _| number * 7 % 11 % 3;
    (0..3).for_each(|index| cluster.request_turn(index));
    let mut turns = [0; 3];
    for _ in 0..9 {
        cluster.run_until(|cluster| !cluster.nodes_with_turn().is_empty());
        cluster.run(SECOND);
        let [index] = cluster.nodes_with_turn()[..] else {
            panic!("{:?}", cluster.nodes_with_turn());
        };
        turns[index] += 1;
        cluster.nodes[index].view.end_turn();
        cluster.request_turn(index);
    }
    assert_eq!(turns, [3; 3]);
}

#[test]
fn a_node_gets_the_turn_only_with_the_commands_of_the_previous_one() {
    let mut cluster = Cluster::new(2, 2);
    cluster.request_turn(0);
    cluster.run_until(|cluster| cluster.nodes_with_turn() == [0]);
    cluster.copies =
        |_, _, message| usize::from(!message.windows(7).any(|part| part == b"buckets"));
    cluster.request_turn(1);
    cluster.block(1, None);
    cluster.nodes[0].view.end_turn();
    cluster.run(SECOND);
    assert!(cluster.nodes_with_turn().is_empty());
    cluster.copies = |_, _, _| 1;
    cluster.run_until(|cluster| cluster.nodes_with_turn() == [1]);
    assert_eq!(cluster.count_overrides(1), 1);
}

#[test]
fn a_new_daemon_does_not_share_the_turn_with_a_node_that_the_old_one_has_permitted() {
    let mut cluster = Cluster::new(3, 3);
    for _ in 0..3 {
        cluster.nodes[2].view.end_turn();
        cluster.request_turn(2);
        cluster.run_until(|cluster| cluster.nodes_with_turn() == [2]);
    }
    cluster.request_turn(1);
    cluster.run(SECOND);
    let (node, now) = (&mut cluster.nodes[0], cluster.now);
    node.endpoint = Endpoint::new(NodeState::default(), Numbers::default(), 1 << 20, now);
    cluster.request_turn(0);
    cluster.run(SECOND);
    cluster.nodes[2].view.end_turn();
    cluster.run(SECOND);
    assert_eq!(cluster.nodes_with_turn().len(), 1);
}

#[test]
fn a_silent_node_delays_a_turn_but_does_not_prevent_it() {
    let mut cluster = Cluster::new(2, 2);
    cluster.copies = |_, _, _| 0;
    cluster.request_turn(0);
    let time = cluster.run_until(|cluster| cluster.nodes_with_turn() == [0]);
    assert!((2 * SECOND..TURN_TIMEOUT).contains(&time), "{time:?}");
}

#[test]
fn a_timed_override_ends_at_the_same_time_on_a_node_that_gets_it_late_and_slowly() {
    let mut cluster = Cluster::new(2, 1);
    let ends_at = cluster.now + 20 * SECOND;
    cluster.block(1, Some(20 * SECOND));
    cluster.run(5 * SECOND);
    cluster.copies = |number, (from, _), _| usize::from(from == 1 || number > 20);
    cluster.nodes[1].runs = true;
    let time = cluster.run_until(|cluster| cluster.count_overrides(1) == 1);
    let (_, entry) = cluster.nodes[1].core.overrides().iter().next().expect("it");
    let late = entry.expires_at.expect("an end").since(ends_at);
    assert!(time > SECOND / 2 && entry.expires_at >= Some(ends_at) && late <= STEP);
    assert!(!entry.is_expiry_estimated);
}

#[test]
fn tables_that_stay_different_are_reported_after_half_a_minute_until_they_are_equal() {
    let mut cluster = Cluster::new(2, 2);
    cluster.copies = |_, _, message| usize::from(!message.starts_with(br#"{"page""#));
    cluster.block(1, None);
    let time = cluster.run_until(|cluster| !cluster.differing(1).is_empty());
    assert_eq!(time.as_secs(), 30);
    assert_eq!(cluster.differing(1), [(id(0), Subject::Overrides)]);
    cluster.copies = |_, _, _| 1;
    cluster.run_until(|cluster| cluster.differing(0).is_empty() && cluster.differing(1).is_empty());
    assert_eq!(cluster.count_overrides(1), 1);
}

#[test]
fn a_table_that_may_keep_other_rows_is_no_problem_and_is_fetched_rarely() {
    let mut cluster = Cluster::new(2, 2);
    cluster.nodes[0].endpoint.events().0.insert(2000);
    cluster.run(40 * SECOND);
    assert_eq!(
        (cluster.differing(0), cluster.differing(1)),
        (vec![], vec![])
    );
    assert!(
        (20..=40).contains(&cluster.messages),
        "{}",
        cluster.messages
    );
}

#[test]
fn an_invalid_override_of_another_node_is_ignored() {
    let mut cluster = Cluster::new(2, 2);
    let stamp = cluster.block(1, None);
    let entry = Override::new(OverrideValue::State(AdminState::Drain), stamp);
    let target = client(2);
    (cluster.nodes[0].core).record(Input::Override { target, entry }, cluster.now);
    cluster.run(SECOND);
    assert_eq!([0, 1].map(|index| cluster.count_overrides(index)), [2, 1]);
}

#[test]
fn health_views_are_valid_only_for_the_same_configuration() {
    use Verdict::{Down, Unknown, Up};
    let mut cluster = Cluster::new(2, 2);
    let views_after = |cluster: &mut Cluster, config: &str| {
        cluster.nodes[0].inputs.clear();
        let values = [keys::HEALTH.write("UD"), keys::CONFIG.write(config)];
        cluster.nodes[1].forced.extend(values);
        cluster.run(5 * STEP);
        let views = cluster.nodes[0]
            .inputs
            .iter()
            .filter_map(|input| match input {
                Input::Health(HealthInput::HealthViews { verdicts, .. }) => Some(verdicts.clone()),
                _ => None,
            });
        views.collect::<Vec<_>>()
    };
    let same = "abababababababab";
    assert_eq!(views_after(&mut cluster, same), [[Up, Down]]);
    assert!(views_after(&mut cluster, same).is_empty());
    assert_eq!(views_after(&mut cluster, "another"), [[Unknown, Unknown]]);
    assert_eq!(views_after(&mut cluster, same), [[Up, Down]]);
    cluster.nodes[0].view.handle_reload();
    assert_eq!(views_after(&mut cluster, same), [[Up, Down]]);
}

#[test]
fn the_published_values_have_the_text_that_other_versions_read() {
    let cluster = Cluster::new(1, 1);
    let values = cluster.nodes[0].values.iter();
    let values = values.filter(|(key, value)| !value.is_empty() && !key.starts_with("fp-"));
    let lines: Vec<_> = values
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let expected = "cfg=abababababababab dead=[] h=?? orph=[] proto=1 st=running t0=1000000000000";
    assert_eq!(lines.join(" "), expected);
}
