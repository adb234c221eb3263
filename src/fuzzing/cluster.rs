//! The targets `gossip_values` and `endpoint`: what another node publishes and sends.

use std::sync::Arc;
use std::time::Duration;

use super::{START, example_core};
use chinthe_cluster::publish::{Directory, Entry, Values};
use chinthe_cluster::{Action, ClusterView, Endpoint, NodeState, Peer};
use chinthe_core::{Incarnation, Input, MemberId, Message, PeerInput};
use chinthe_wire::member_id;

/// The question of a confirmation, the answer to the fetch that follows, and another node's fetch.
pub(super) const MESSAGES: &str = concat!(
    r#"{"request":{"id":7,"subject":"confirmation","offset":0}}"#,
    "\n{\"milliseconds\":5,\"writer\":9}\0",
    r#"{"page":{"id":0,"offset":0,"length":1,"age_ms":3}}"#,
    "\n",
    r#"{"buckets":[1],"overrides":[{"target":{"Node":{"node":"ha1"}},"entry":{"value":{"State":"drain"},"#,
    r#""stamp":{"milliseconds":5,"writer":9}},"timer":{"left_ms":8,"at_unix_ms":0}}],"#,
    r#""history":{"seen":[[9,1,5]],"evicted_before":2}}"#,
    "\0",
    r#"{"request":{"id":8,"subject":"overrides","offset":0}}"#,
    "\n{\"1\":2}",
);

fn entry(values: Values) -> Entry {
    Entry {
        address: ([192, 0, 2, 2], 7780).into(),
        generation: 1,
        live: true,
        values: Arc::new(values),
    }
}

/// Reads a running member's values from lines of the form `key=value`.
pub(super) fn read_values(text: &str) {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let entry = entry(
        pairs
            .map(|(key, value)| (key.into(), value.into()))
            .collect(),
    );
    let _ = chinthe_report::exchange::parse_problems(&entry.values);
    let advertisement = example_core(2).build_extra_advertisement(START);
    let name = advertisement.name.clone();
    let mut core = example_core(1);
    let received = PeerInput::Received {
        from: member_id(&name),
        address: entry.address.ip(),
        incarnation: Incarnation::default(),
        message: Message::Advertisement(advertisement),
        age: Duration::ZERO,
    };
    core.record(Input::Peer(received), START);
    let mut view = ClusterView::new(member_id, 0);
    view.set_directory(Directory {
        members: [(name, entry)].into(),
    });
    for input in view.poll(&core, START, 1_000_000_000_000) {
        core.record(input, START);
    }
    view.update_passed_on_several(&core, START);
    core.decide(START);
}

/// Passes messages, which zero bytes separate, through an endpoint to a core.
pub(super) fn receive_messages(data: &[u8]) {
    let (from, entry) = (MemberId(9), entry(Values::new()));
    let address = entry.address;
    let state = NodeState {
        peers: [(from, Peer::SameVersion(entry))].into(),
        ..NodeState::default()
    };
    let mut endpoint = Endpoint::new(state, (), 0, START);
    let (mut core, mut view) = (example_core(1), ClusterView::new(member_id, 0));
    for message in data.split(|byte| *byte == 0) {
        endpoint.receive(from, address, message, START);
        for action in endpoint.poll(START) {
            if let Action::Report(news) = action {
                for input in view.handle_news(news) {
                    core.record(input, START);
                }
            }
        }
    }
    core.decide(START);
}
