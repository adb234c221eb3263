//! Tests of the overrides in gossip.

use std::time::Duration;

use super::*;
use chinthe_core::AdminState::{Drain, Maint, Ready};
use chinthe_core::MAX_OVERRIDES;

const HA2: MemberId = MemberId(0xabc);
const CLOCKS: ClusterClocks<'static> = ClusterClocks {
    wall: 1_000_000_000_000,
    now: Time::from_nanos(5_000_000_000),
    ahead: &BTreeMap::new(),
};

fn backend(name: &str) -> OverrideTarget {
    parse_backend(&format!("myweb/{name}")).unwrap()
}

fn entry(value: OverrideValue, lasting_ms: Option<u64>) -> Override {
    let stamp = OverrideStamp {
        milliseconds: CLOCKS.wall - 5,
        writer: HA2,
    };
    Override {
        expires_unix_ms: lasting_ms.map(|ms| CLOCKS.wall + ms),
        expires_at: lasting_ms.map(|ms| CLOCKS.now + Duration::from_millis(ms)),
        ..Override::new(value, stamp)
    }
}

/// A node with its table and its values in gossip.
#[derive(Default)]
struct Publishing {
    table: Overrides,
    publisher: OverridePublisher,
    values: Values,
}

impl Publishing {
    fn set(&mut self, target: OverrideTarget, mut entry: Override) {
        entry.stamp = self.table.next_stamp(CLOCKS.wall, HA2);
        assert!(self.table.insert_if_newer(target, entry));
    }

    /// Returns the keys of the entries that have changed.
    fn publish(&mut self, wall_clock: u64) -> Vec<String> {
        let changes = self.publisher.changes(&self.table, CLOCKS.now, wall_clock);
        self.values.extend(changes.clone());
        let keys = changes.into_iter().map(|(key, _)| key);
        keys.filter(|key| key.starts_with(ENTRY)).collect()
    }
}

/// The overrides that a reader passes on, and whether it has the whole table.
fn read(
    reader: &mut OverrideReader,
    values: &Values,
    clocks: ClusterClocks<'_>,
) -> (Vec<(OverrideTarget, Override)>, bool) {
    let mut result = (Vec::new(), false);
    for input in reader.read(HA2, &Arc::new(values.clone()), clocks) {
        match input {
            Input::Override { target, entry } => result.0.push((target, entry)),
            _ => result.1 = true,
        }
    }
    result
}

#[test]
fn an_override_arrives_with_its_author_and_a_reason_in_any_script() {
    let mut node = Publishing::default();
    let maint = Override {
        author: "alice".into(),
        reason: "Größe \"prüfen\" 🙂".into(),
        ..entry(OverrideValue::State(Maint), None)
    };
    node.set(backend("web1"), maint);
    node.publish(CLOCKS.wall);
    assert!(node.values.values().all(|value| value.is_ascii()));
    let (received, is_whole) = read(&mut OverrideReader::default(), &node.values, CLOCKS);
    assert!(is_whole && received.iter().map(|(a, b)| (a, b)).eq(node.table.iter()));
}

#[test]
fn a_change_sends_one_entry_and_a_table_counts_only_when_all_its_parts_have_arrived() {
    let mut node = Publishing::default();
    let mut reader = OverrideReader::default();
    for number in 0..MAX_OVERRIDES {
        node.set(
            backend(&format!("b{number}")),
            entry(OverrideValue::State(Drain), None),
        );
    }
    node.publish(CLOCKS.wall);
    let mut part = node.values.clone();
    part.remove("ov/7");
    let mut count = |values: &Values| {
        let (received, is_whole) = read(&mut reader, values, CLOCKS);
        (received.len(), is_whole)
    };
    assert_eq!(count(&part), (MAX_OVERRIDES - 1, false));
    assert_eq!(count(&node.values), (1, true));
    assert_eq!(count(&node.values), (0, false));
    node.set(backend("b500"), entry(OverrideValue::State(Ready), None));
    assert_eq!(node.publish(CLOCKS.wall).len(), 1);
    assert_eq!(count(&node.values), (1, true));

    // The entry for all services replaces the other one, whose key stays empty.
    node.set(
        parse_backend("other/b1").unwrap(),
        entry(OverrideValue::State(Drain), None),
    );
    node.publish(CLOCKS.wall);
    assert_eq!(count(&node.values), (1, true));
    node.set(
        parse_backend("*/b1").unwrap(),
        entry(OverrideValue::State(Ready), None),
    );
    assert_eq!(node.publish(CLOCKS.wall).len(), 2);
    assert_eq!(count(&node.values), (1, true));
}

#[test]
fn an_override_lasts_equally_long_on_nodes_whose_clocks_differ_or_step() {
    let mut node = Publishing::default();
    node.set(
        backend("web1"),
        entry(OverrideValue::State(Drain), Some(60_000)),
    );
    let later = CLOCKS.now + Duration::from_secs(10);
    for ahead in [-3_600_000, 3_600_000] {
        node.publisher.handle_clock_step();
        node.publish(CLOCKS.wall.saturating_add_signed(ahead));
        let mut reader = OverrideReader::default();
        let (guessed, _) = read(&mut reader, &node.values, CLOCKS);
        assert!(guessed[0].1.is_expiry_estimated);
        let clocks = ClusterClocks {
            wall: CLOCKS.wall + 10_000,
            now: later,
            ahead: &[(HA2, ahead)].into(),
        };
        let (exact, _) = read(&mut reader, &node.values, clocks);
        assert!(
            exact.iter().map(|(a, b)| (a, b)).eq(node.table.iter()),
            "{ahead}"
        );
    }
}

#[test]
fn the_stored_table_is_read_and_written() {
    let block = parse_client("2001:db8::/32", Some("myweb")).unwrap();
    let mut node = Publishing::default();
    for (target, value, lasting_ms) in [
        (backend("web1"), OverrideValue::State(Drain), None),
        (
            backend("pool/192.0.2.7:80"),
            OverrideValue::Weight(Some(5)),
            None,
        ),
        (
            parse_backend("*/web2").unwrap(),
            OverrideValue::State(Maint),
            Some(1_800_000),
        ),
        (
            parse_node("ha1").unwrap(),
            OverrideValue::State(Ready),
            None,
        ),
        (
            parse_vip("vi_1").unwrap(),
            OverrideValue::Holder(Some(HA2)),
            Some(1),
        ),
        (block, OverrideValue::Blocked(true), Some(60_000)),
    ] {
        let entry = Override {
            author: "alice".into(),
            reason: "Größe".into(),
            ..entry(value, lasting_ms)
        };
        node.set(target, entry);
    }
    node.publish(CLOCKS.wall);
    let lines = node
        .values
        .iter()
        .map(|(key, value)| [key, " ", value, "\n"].concat());
    let present: String = lines.collect();
    let stored = include_str!("../../../../../tests/versions/0.8.0/overrides.txt");
    assert_eq!(present, stored, "the present values are:\n{present}");
    let ahead = &[(HA2, 0)].into();
    let clocks = ClusterClocks { ahead, ..CLOCKS };
    let (received, is_whole) = read(&mut OverrideReader::default(), &node.values, clocks);
    assert!(is_whole && received.iter().map(|(a, b)| (a, b)).eq(node.table.iter()));
}

#[test]
fn invalid_overrides_are_ignored() {
    let count = |target: &str, value: &str, stamp: u64| {
        let entry =
            format!(r#"{{"value":{value},"stamp":{{"milliseconds":{stamp},"writer":10}}}}"#);
        let values = [(
            "ov/0".into(),
            format!(r#"{{"target":{target},"entry":{entry}}}"#),
        )];
        read(&mut OverrideReader::default(), &values.into(), CLOCKS)
            .0
            .len()
    };
    let node = r#"{"Node":{"node":"ha1"}}"#;
    let backend = r#"{"Backend":{"service":"a","backend":"b"}}"#;
    let drain = r#"{"State":"drain"}"#;
    assert_eq!(count(node, drain, 5), 1);
    for (target, value, stamp) in [
        (node, r#"{"State":"sleep"}"#, 5),
        (node, r#"{"Weight":5}"#, 5),
        (backend, r#"{"Holder":10}"#, 5),
        (backend, r#"{"Weight":257}"#, 5),
        (r#"{"Vip":{"vip":"vi_1"}}"#, drain, 5),
        (r#"{"Backend":{"service":"a","backend":"b/c"}}"#, drain, 5),
        (r#"{"Node":{"node":"a b"}}"#, drain, 5),
        (r#"{"Everywhere":{"backend":"*"}}"#, drain, 5),
        (node, drain, 999_999_999_999_999),
    ] {
        assert_eq!(count(target, value, stamp), 0, "{target} {value}");
    }
}
