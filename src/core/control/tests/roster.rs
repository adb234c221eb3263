//! The roster and the end of overrides, on `ha1` with a virtual clock. The node `haN` has the id N.

use super::*;
use crate::MemberGossip;
use crate::NodeInput;
use crate::{PeerInput, StoredOverrides};

const DAY: Duration = Duration::from_secs(24 * 3600);
const HOUR: Duration = Duration::from_secs(3600);
const MINUTE: Duration = Duration::from_secs(60);

/// A file with these seeds and backends.
fn file(seeds: &[u8], backends: &[&str]) -> Settings {
    let seeds = seeds
        .iter()
        .map(|host| NamedNode::SeedAddress(address(*host).ip()));
    Settings {
        named_nodes: seeds.collect(),
        config: [backends.len() as u8; 8],
        ..settings(100, backends, &[])
    }
}

impl TestNode {
    fn wall_clock(&self) -> u64 {
        self.now.since(Time::ZERO).as_millis() as u64
    }

    /// Receives an advertisement of a node from the address with the last byte `host`.
    pub(super) fn receive_from(
        &mut self,
        id: u64,
        host: u8,
        change: impl FnOnce(&mut Advertisement),
    ) {
        self.now = self.now + Duration::from_millis(1);
        let mut advertisement = Advertisement {
            name: format!("ha{id}"),
            sequence: self.wall_clock(),
            wall_clock: self.wall_clock(),
            interval: Duration::from_millis(100),
            ..Advertisement::default()
        };
        change(&mut advertisement);
        self.handle(Input::Peer(PeerInput::Received {
            from: MemberId(id),
            address: address(host).ip(),
            incarnation: Incarnation::default(),
            message: Message::Advertisement(advertisement),
            age: Duration::ZERO,
        }));
    }

    fn receive_gossip(&mut self, other: &Self) {
        let records = other.core.roster().absent_node_records();
        let values = MemberGossip {
            absent_nodes: records
                .map(|record| (MemberId(record.name[2..].parse().unwrap()), record.clone()))
                .collect(),
            orphaned_overrides: other.core.orphaned_overrides(),
            dead_addresses: other.core.dead_addresses(),
            admin: None,
        };
        self.handle(Input::Gossip {
            member: MemberId(2),
            values,
            wall_clock: self.wall_clock(),
        });
    }

    /// Lets time pass in which no message arrives.
    fn skip(&mut self, time: Duration) {
        self.now = self.now + time;
        self.core.decide(self.now);
        self.run_for(Duration::from_millis(200));
    }

    fn assert_roster(&self, expected: &[&str], recipients: &[u8]) {
        let roster = self.core.roster();
        let names: Vec<_> = roster
            .nodes_expected_to_run()
            .map(|record| &record.name)
            .collect();
        assert_eq!(names, expected);
        assert_eq!(
            *roster.recipients(),
            recipients.iter().map(|host| address(*host).ip()).collect()
        );
    }

    fn drain(&mut self, target: OverrideTarget) {
        let entry = Override::new(
            OverrideValue::State(AdminState::Drain),
            OverrideStamp {
                milliseconds: 7 + self
                    .core
                    .overrides()
                    .iter()
                    .filter(|(other, _)| **other != target)
                    .count() as u64,
                writer: MemberId(2),
            },
        );
        self.handle(Input::Override { target, entry });
    }

    fn has_drain(&self) -> bool {
        self.core
            .overrides()
            .iter()
            .any(|(_, entry)| !entry.value.is_default())
    }
}

fn blue() -> OverrideTarget {
    OverrideTarget::Backend {
        service: "web".into(),
        backend: "blue".into(),
    }
}

/// A node that has the seeds ha2 and ha3. ha2 and ha4 have died, and ha3 and ha5 have stopped.
fn survivor() -> TestNode {
    let mut node = TestNode::holding(file(&[2, 3], &["a"]));
    for host in 2..=5 {
        node.receive_from(host.into(), host, |last| last.leaving = host % 2 == 1);
    }
    node.skip(MINUTE);
    node
}

#[test]
fn a_named_node_is_expected_for_ever_and_another_one_for_a_day_after_a_crash() {
    let mut node = survivor();
    node.skip(DAY.saturating_sub(2 * MINUTE));
    node.assert_roster(&["ha2", "ha3", "ha4"], &[2, 3, 4]);
    node.skip(2 * MINUTE);
    node.assert_roster(&["ha2", "ha3"], &[2, 3]);
    assert_eq!(
        node.core.roster().absent_node_records().count(),
        2,
        "no tombstone is left"
    );
}

#[test]
fn a_node_that_the_file_drops_leaves_at_once_unless_it_runs() {
    let mut node = survivor();
    node.receive_from(3, 3, |_| ());
    node.reload(file(&[], &["a"]));
    node.assert_roster(&["ha3", "ha4"], &[3, 4]);
    assert!(node.core.members().get(MemberId(2)).is_none());
}

#[test]
fn a_dead_node_leaves_when_the_file_gives_its_entry_another_name_or_address() {
    let listing = |name: &str, host| Settings {
        named_nodes: vec![NamedNode::Listed {
            name: name.into(),
            address: address(host).ip(),
        }],
        ..file(&[], &["a"])
    };
    for (name, host) in [("ha9", 2), ("ha2", 9)] {
        let mut node = TestNode::holding(listing("ha2", 2));
        node.receive_from(2, 2, |_| ());
        node.skip(MINUTE);
        node.reload(listing(name, host));
        node.assert_roster(&[], &[host]);
        assert_eq!(node.core.roster().unseen_configured_nodes().count(), 1);
    }
}

#[test]
fn a_new_name_at_an_address_replaces_the_old_one_and_gossip_does_not_bring_it_back() {
    let mut node = survivor();
    node.receive_from(6, 2, |_| ());
    node.receive_from(7, 4, |_| ());
    node.receive_gossip(&survivor());
    node.assert_roster(&["ha3", "ha6", "ha7"], &[2, 3, 4]);
}

#[test]
fn a_restarted_node_learns_the_absent_nodes_except_those_that_only_another_file_names() {
    let mut node = TestNode::holding(file(&[3], &["a"]));
    node.skip(DAY / 2);
    node.receive_gossip(&survivor());
    node.assert_roster(&["ha3", "ha4"], &[3, 4]);
    assert_eq!(node.core.roster().unseen_configured_nodes().count(), 0);
    node.skip(DAY / 2 + MINUTE);
    node.receive_gossip(&survivor());
    node.assert_roster(&["ha3"], &[3]);
}

#[test]
fn a_forgotten_node_leaves_all_rosters_until_it_runs_again() {
    let [mut one, mut other] = [survivor(), survivor()];
    one.handle(Input::Node(NodeInput::Forget(MemberId(4))));
    one.receive_gossip(&other);
    other.receive_gossip(&one);
    other.assert_roster(&["ha2", "ha3"], &[2, 3]);
    other.receive_from(4, 4, |_| ());
    other.skip(MINUTE);
    other.receive_gossip(&one);
    other.assert_roster(&["ha2", "ha3", "ha4"], &[2, 3, 4]);
}

#[test]
fn an_address_that_a_seed_s_name_has_lost_is_no_recipient() {
    let named_nodes = vec![NamedNode::SeedName("lb.example".into())];
    let mut node = TestNode::holding(Settings {
        named_nodes,
        ..file(&[], &["a"])
    });
    let loopback = Ipv4Addr::new(127, 0, 1, 1).into();
    for (found, recipients) in [
        (address(2).ip(), &[2][..]),
        (address(3).ip(), &[3]),
        (address(1).ip(), &[]),
        (loopback, &[]),
    ] {
        node.handle(Input::Node(NodeInput::SeedResolved {
            host: "lb.example".into(),
            addresses: vec![found],
        }));
        node.assert_roster(&[], recipients);
        assert_eq!(
            node.core.roster().unseen_configured_nodes().count(),
            recipients.len()
        );
    }
}

#[test]
fn a_node_that_a_member_has_just_received_gets_advertisements_for_a_while() {
    let mut node = TestNode::holding(file(&[], &["a"]));
    let seen = |(host, age): (u8, _)| LastSeen {
        member: MemberId(host.into()),
        address: address(host).ip(),
        age,
    };
    let last_seen = [(1, Duration::ZERO), (3, Duration::ZERO), (4, MINUTE)].map(seen);
    node.receive_from(2, 2, |last| last.last_seen = last_seen.into());
    node.assert_roster(&["ha2"], &[2, 3]);
    node.skip(MINUTE);
    node.assert_roster(&["ha2"], &[2]);
}

#[test]
fn the_roster_has_a_limited_size() {
    let mut node = TestNode::holding(file(&[], &["a"]));
    for host in 2..=200 {
        node.handle(Input::Node(NodeInput::Contact(address(host).ip())));
    }
    assert_eq!(node.core.roster().recipients().len(), 128);
    for host in 2..=200 {
        node.receive_from(host.into(), host, |_| ());
    }
    node.skip(MINUTE);
    assert_eq!(node.core.roster().absent_node_records().count(), 64);
}

#[test]
fn a_drain_ends_with_its_backend_although_a_minority_is_dead_and_an_old_copy_arrives() {
    let mut node = survivor();
    node.reload(file(&[2, 3], &["a", "blue"]));
    node.drain(blue());
    node.reload(file(&[2, 3], &["a"]));
    node.skip(HOUR + MINUTE);
    assert!(node.has_drain(), "this node may be the one that is cut off");
    node.receive_from(2, 2, |last| last.config = file(&[], &["a"]).config);
    node.reload(file(&[2, 3], &["a", "blue"]));
    node.drain(blue());
    assert!(!node.has_drain());
}

#[test]
fn one_node_with_another_file_ends_no_drain_even_while_it_is_alone() {
    let [mut node, mut other] = [(); 2].map(|()| TestNode::holding(file(&[2], &["a"])));
    node.drain(blue());
    node.receive_from(2, 2, |_| ());
    node.receive_from(2, 2, |last| last.leaving = true);
    node.skip(DAY);
    assert!(node.has_drain());
    other.drain(blue());
    node.receive_from(2, 2, |_| ());
    node.receive_gossip(&other);
    assert!(
        !node.has_drain(),
        "the files still differ, but both lack the backend"
    );
}

#[test]
fn the_drain_of_a_node_outlasts_its_reboot_and_ends_when_it_is_forgotten() {
    let mut node = TestNode::holding(file(&[], &["a"]));
    node.receive_from(5, 5, |last| last.leaving = true);
    node.drain(OverrideTarget::Node { node: "ha5".into() });
    node.skip(MINUTE);
    assert!(node.has_drain());
    node.handle(Input::Node(NodeInput::Forget(MemberId(5))));
    node.skip(MINUTE);
    assert!(!node.has_drain());
}

/// A node with two configured peers that has started with this override on its disk.
fn restarted_with_drain(target: OverrideTarget) -> TestNode {
    let settings = || Settings {
        expected_peers: 2,
        ..file(&[], &["a"])
    };
    let mut node = TestNode::holding(settings());
    node.drain(target);
    let stored = StoredOverrides::new(node.core.overrides(), node.now, 1000);
    node.core = Core::new(settings(), node.now);
    node.core.load_overrides(stored, node.now, 2000);
    node.skip(MINUTE);
    node
}

#[test]
fn a_stored_drain_of_an_unknown_backend_ends_only_when_all_nodes_run_and_that_of_a_node_stays() {
    let ha9 = OverrideTarget::Node { node: "ha9".into() };
    for (target, stays) in [(blue(), false), (ha9, true)] {
        let mut node = restarted_with_drain(target);
        for host in [2, 3] {
            assert!(node.has_drain() && node.core.orphaned_overrides().is_empty());
            node.receive_from(host.into(), host, |other| {
                other.config = [1; 8];
                other.hang_timeout = DAY;
            });
            node.skip(HOUR);
        }
        assert_eq!(node.has_drain(), stays);
    }
}

#[test]
fn a_node_does_not_end_the_drain_of_one_that_it_has_never_had_in_its_roster() {
    let mut node = TestNode::holding(file(&[], &["a"]));
    node.drain(OverrideTarget::Node { node: "ha9".into() });
    node.skip(MINUTE);
    assert!(node.has_drain());
}

#[test]
fn a_node_ignores_its_stored_drain_until_another_one_can_hold_the_vips_or_all_run() {
    let is_drained =
        |node: &TestNode| node.core.overrides().node_state("ha1", node.now) == AdminState::Drain;
    let own = || OverrideTarget::Node { node: "ha1".into() };
    let meet = |node: &mut TestNode, host: u8, has_vips: bool| {
        let mut vips = node.core.build_extra_advertisement(node.now).vips;
        vips[0].ineligibility = None;
        node.receive_from(host.into(), host, |other| {
            other.hang_timeout = DAY;
            other.vips = if has_vips { vips } else { Vec::new() };
        });
    };
    let mut node = restarted_with_drain(own());
    meet(&mut node, 2, true);
    assert!(!is_drained(&node), "a later command may be on its way");
    node.handle(Input::Node(NodeInput::Synced));
    assert!(is_drained(&node));

    let mut node = restarted_with_drain(own());
    node.drain(OverrideTarget::Node { node: "ha3".into() });
    meet(&mut node, 2, false);
    node.handle(Input::Node(NodeInput::Synced));
    assert!(!is_drained(&node), "ha2 is a witness");
    let saved = node.core.save(node.now);
    let (target, entry) = node.core.overrides().iter().next().unwrap();
    let inputs = vec![(
        Input::Override {
            target: target.clone(),
            entry: entry.clone(),
        },
        node.now,
    )];
    let mut upgraded = Core::new(
        Settings {
            expected_peers: 2,
            ..file(&[], &["a"])
        },
        node.now,
    );
    upgraded.restore(&saved, inputs, node.now);
    assert_eq!(
        upgraded.overrides().node_state("ha1", node.now),
        AdminState::Ready
    );
    meet(&mut node, 3, true);
    assert!(is_drained(&node));

    let mut node = restarted_with_drain(own());
    let stamp = node.core.overrides().next_stamp(0, MemberId(1));
    let entry = Override::new(OverrideValue::State(AdminState::Drain), stamp);
    node.handle(Input::Override {
        target: own(),
        entry,
    });
    assert!(is_drained(&node), "a new command applies at once");
}

#[test]
fn a_node_that_serves_despite_its_stored_drain_keeps_its_vip_until_another_one_is_eligible() {
    let mut drained = TestNode::holding(file(&[], &["a"]));
    let eligible = drained.core.build_extra_advertisement(drained.now).vips;
    drained.drain(OverrideTarget::Node { node: "ha1".into() });
    let stored = StoredOverrides::new(drained.core.overrides(), drained.now, 1000);
    let mut node = TestNode::holding(file(&[], &["a"]));
    node.core.load_overrides(stored, node.now, 2000);
    for (starting, ineligibility, expected) in [
        (true, Some(Cause::Ineligible), AdminState::Ready),
        (false, Some(Cause::Ineligible), AdminState::Ready),
        (false, None, AdminState::Drain),
    ] {
        node.receive_from(2, 2, |other| {
            other.vips.clone_from(&eligible);
            other.vips[0].state = VipState::Backup;
            (other.vips[0].starting, other.vips[0].ineligibility) = (starting, ineligibility);
        });
        node.handle(Input::Node(NodeInput::Synced));
        assert_eq!(node.core.overrides().node_state("ha1", node.now), expected);
    }
}

#[test]
fn an_entry_of_the_file_names_the_node_with_its_name_its_short_name_or_its_address() {
    let seed = |host: &str| NamedNode::SeedName(host.into());
    let listed = |name: &str, host| NamedNode::Listed {
        name: name.into(),
        address: address(host).ip(),
    };
    for (entry, name, is_named) in [
        (seed("ha2"), "ha2", true),
        (seed("ha2.lb.example"), "ha2", true),
        (seed("ha2.lb.example"), "ha2.lb.example", true),
        (seed("ha22.example"), "ha2", false),
        (seed("lb.ha2"), "ha2", false),
        (NamedNode::SeedAddress(address(2).ip()), "ha2", true),
        (NamedNode::SeedAddress(address(9).ip()), "ha2", false),
        (listed("ha2", 9), "ha2", true),
        (listed("ha9", 2), "ha2", true),
        (listed("ha9", 9), "ha2", false),
    ] {
        let mut node = TestNode::holding(Settings {
            named_nodes: vec![entry.clone()],
            ..file(&[], &["a"])
        });
        node.receive_from(2, 2, |last| last.name = name.into());
        let roster = node.core.roster();
        assert_eq!(
            roster.get(MemberId(2)).unwrap().is_named,
            is_named,
            "{entry:?}"
        );
        assert_eq!(
            roster.unseen_configured_nodes().count(),
            usize::from(!is_named),
            "{entry:?}"
        );
    }
}
