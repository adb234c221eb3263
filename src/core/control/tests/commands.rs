//! The commands of several owners, on `ha1` with a virtual clock.

use super::client_orders::client;
use super::*;
use crate::AdminState::{Drain, Maint, Ready};
use crate::{Caller, CommandRefusal, OverrideCommand, Owner, StoredOverrides};

const HOUR: Duration = Duration::from_secs(3600);
const SECOND: Duration = Duration::from_secs(1);

fn node() -> TestNode {
    TestNode::holding(settings(100, &["a", "b"], &[]))
}

pub(super) fn in_web(backend: &str) -> OverrideTarget {
    OverrideTarget::Backend {
        service: "web".into(),
        backend: backend.into(),
    }
}

fn everywhere(backend: &str) -> OverrideTarget {
    OverrideTarget::Everywhere {
        backend: backend.into(),
    }
}

pub(super) fn command(
    label: &str,
    target: OverrideTarget,
    value: OverrideValue,
) -> OverrideCommand {
    let (caller, label) = (Caller::Socket, label.into());
    OverrideCommand::new(target, value, Owner { caller, label })
}

fn state(label: &str, target: OverrideTarget, state: AdminState) -> OverrideCommand {
    command(label, target, OverrideValue::State(state))
}

fn block(label: &str, service: Option<&str>, is_blocked: bool) -> OverrideCommand {
    command(label, client(service), OverrideValue::Blocked(is_blocked))
}

impl OverrideCommand {
    fn lasting(mut self, duration: Duration) -> Self {
        self.duration = Some(duration);
        self
    }

    pub(super) fn forced(mut self) -> Self {
        self.force = true;
        self
    }
}

impl TestNode {
    pub(super) fn give(&mut self, command: &OverrideCommand) -> Result<(), CommandRefusal> {
        for (target, entry) in self.core.plan_command(command, self.now, 1)? {
            self.handle(Input::Command { target, entry });
        }
        Ok(())
    }

    fn state_of_a(&self) -> AdminState {
        self.core.services()[0].backends()[0].admin_state()
    }
}

#[test]
fn a_backend_is_out_until_each_owner_has_ended_its_override() {
    for (first, second) in [
        (in_web("a"), everywhere("a")),
        (everywhere("a"), in_web("a")),
    ] {
        let mut node = node();
        node.give(&state("alice", first.clone(), Maint)).unwrap();
        node.give(&state("ci", second.clone(), Drain)).unwrap();
        assert_eq!(node.state_of_a(), Maint);
        node.give(&state("ci", second.clone(), Ready)).unwrap();
        assert_eq!(node.state_of_a(), Maint);
        let again = node.give(&state("ci", second.clone(), Ready));
        assert!(matches!(again, Err(CommandRefusal::OnlyOtherOwners(others)) if others.len() == 1));
        let mut by_token = state("alice", first.clone(), Ready);
        by_token.owner.caller = Caller::Token;
        assert!(node.give(&by_token).is_err());
        node.give(&state("alice", second, Ready)).unwrap();
        assert_eq!(node.state_of_a(), Ready);
        assert_eq!(node.give(&state("ci", first, Ready)), Ok(()));
    }
}

#[test]
fn force_ends_the_overrides_of_all_owners_and_any_owner_ends_one_without_an_owner() {
    let mut node = node();
    let stamp = node.core.overrides().next_stamp(1, MemberId(2));
    let entry = Override::new(OverrideValue::State(Maint), stamp);
    let target = in_web("a");
    node.handle(Input::Override { target, entry });
    node.give(&state("alice", in_web("a"), Drain)).unwrap();
    node.give(&state("bob", everywhere("a"), Drain)).unwrap();
    assert_eq!(node.state_of_a(), Maint);
    node.give(&state("ci", in_web("a"), Ready)).unwrap();
    assert_eq!(node.state_of_a(), Drain);
    node.give(&state("ci", in_web("a"), Ready).forced())
        .unwrap();
    assert_eq!(node.state_of_a(), Ready);
}

#[test]
fn an_owner_needs_force_to_shorten_its_override_or_to_turn_its_maintenance_into_a_drain() {
    for first in [in_web("a"), everywhere("a")] {
        for second in [in_web("a"), everywhere("a")] {
            let mut node = node();
            let maint = state("ci", second.clone(), Maint);
            node.give(&state("ci", first.clone(), Maint).lasting(HOUR))
                .unwrap();
            let shorter = node.give(&maint.clone().lasting(SECOND));
            assert!(matches!(shorter, Err(CommandRefusal::Shortens(_))));
            let weaker = node.give(&state("ci", second, Drain));
            assert!(matches!(weaker, Err(CommandRefusal::EndsMaintenance(_))));
            node.give(&maint.clone().lasting(HOUR)).unwrap();
            node.give(&maint).unwrap();
            assert!(node.give(&maint.clone().lasting(HOUR)).is_err());
            node.give(&maint.lasting(SECOND).forced()).unwrap();
            node.run_for(2 * SECOND);
            assert_eq!(node.state_of_a(), Ready);
        }
    }
}

#[test]
fn the_last_weight_wins_whatever_its_owner() {
    let mut node = node();
    let weight = |label, weight| command(label, in_web("a"), OverrideValue::Weight(weight));
    node.give(&weight("alice", Some(5)).lasting(HOUR)).unwrap();
    node.give(&weight("bob", Some(7)).lasting(SECOND)).unwrap();
    assert_eq!(node.core.services()[0].backends()[0].weight(), 7);
    node.give(&weight("ci", None)).unwrap();
    assert!(
        node.core
            .overrides()
            .iter()
            .all(|(_, one)| one.value.is_default())
    );
}

#[test]
fn an_exception_and_an_end_apply_only_to_the_blocks_of_their_owner() {
    let mut node = node();
    for (label, service, blocked, expected) in [
        ("a", Some("web"), true, [true, false]),
        ("a", None, false, [false, false]),
        ("a", Some("unknown"), true, [false, false]),
        ("a", None, true, [true, true]),
        ("a", Some("web"), false, [false, true]),
        ("a", None, true, [true, true]),
        ("b", None, true, [true, true]),
        ("b", Some("web"), false, [true, true]),
        ("a", None, false, [false, true]),
        ("b", None, false, [false, false]),
    ] {
        node.give(&block(label, service, blocked)).unwrap();
        assert_eq!(node.is_blocked(), expected, "{label} {service:?} {blocked}");
    }
}

#[test]
fn a_block_in_one_service_outlasts_a_later_one_in_all() {
    let mut node = node();
    node.give(&block("a", Some("web"), true).lasting(HOUR))
        .unwrap();
    node.give(&block("a", None, true).lasting(SECOND)).unwrap();
    node.run_for(2 * SECOND);
    assert_eq!(node.is_blocked(), [true, false]);
}

#[test]
fn a_block_that_is_wider_than_16_bits_or_32_for_ipv6_needs_force() {
    for (network, is_wide) in [
        ("10.0.0.0/16", false),
        ("10.0.0.0/15", true),
        ("2001:db8::/32", false),
        ("2001:db8::/31", true),
    ] {
        let (mut node, mut wide) = (node(), block("a", None, true));
        wide.target = OverrideTarget::Client {
            network: network.parse().unwrap(),
            service: None,
        };
        assert_eq!(node.give(&wide).is_err(), is_wide, "{network}");
        node.give(&wide.clone().forced()).unwrap();
        wide.values = vec![OverrideValue::Blocked(false)];
        node.give(&wide).unwrap();
        assert_eq!(node.is_blocked(), [false; 2]);
    }
}

#[test]
fn a_command_needs_force_to_take_the_last_usable_server_of_several() {
    let weight = command("ci", everywhere("a"), OverrideValue::Weight(Some(0)));
    for last in [
        state("ci", in_web("a"), Drain),
        state("ci", everywhere("a"), Maint),
        weight,
    ] {
        let mut node = node();
        node.give(&state("alice", in_web("b"), Drain)).unwrap();
        let may_pass = |node: &mut TestNode| match node.give(&last) {
            Err(CommandRefusal::TooFewServers { may_pass, .. }) => may_pass,
            other => panic!("{other:?}"),
        };
        assert!(!may_pass(&mut node));
        node.give(&state("ci", in_web("b"), Maint)).unwrap();
        node.give(&state("ci", in_web("b"), Ready).forced())
            .unwrap();
        assert!(may_pass(&mut node), "b is not checked yet");
        node.check_backend("b", false);
        assert!(!may_pass(&mut node));
        node.give(&last.clone().forced()).unwrap();
        assert_eq!(node.give(&last), Ok(()), "it takes no usable server");
    }
}

#[test]
fn a_silent_server_does_not_count_among_those_that_a_command_leaves() {
    let mut node = node();
    let hung = &node.core.services()[0].backends()[1];
    let hung = crate::EndpointId::new(hung.endpoints()[0].address().unwrap(), hung.id());
    node.core.set_silent([hung].into());
    assert!(node.give(&state("ci", in_web("a"), Drain)).is_err());
    assert_eq!(node.give(&state("ci", in_web("b"), Drain)), Ok(()));
}

#[test]
fn min_backends_is_the_number_of_servers_that_commands_leave() {
    let all = ["a", "b", "c"];
    for (names, min_backends, accepted) in [
        (&all[..1], None, 1),
        (&all[..1], Some(1), 0),
        (&all[..], None, 2),
        (&all[..], Some(2), 1),
        (&all[..], Some(0), 3),
    ] {
        let mut file = settings(100, names, &[]);
        file.services[0].min_backends = min_backends;
        let mut node = TestNode::holding(file);
        let drains = names.iter().map(|name| state("ci", in_web(name), Drain));
        let succeeded = drains.filter(|drain| node.give(drain).is_ok());
        assert_eq!(succeeded.count(), accepted, "{names:?} {min_backends:?}");
    }
}

/// The file of [`node`], with a change of the backend `a`.
fn file_with(change: impl FnOnce(&mut BackendSettings)) -> Settings {
    let mut file = settings(100, &["a", "b"], &[]);
    change(&mut file.services[0].backends[0]);
    file
}

/// The three ways in which a node gets a new file.
const NEW_FILE: [fn(&mut TestNode, Settings); 3] = [
    TestNode::reload,
    |node, file| {
        let stored = StoredOverrides::new(node.core.overrides(), node.now, 1);
        node.core = Core::new(file, node.now);
        node.core.load_overrides(stored, node.now, 1);
    },
    |node, file| {
        let saved = node.core.save(node.now);
        let inputs = node.core.overrides().iter().map(|(target, entry)| {
            let (target, entry) = (target.clone(), entry.clone());
            (Input::Override { target, entry }, node.now)
        });
        let inputs = inputs.collect();
        node.core = Core::new(file, node.now);
        node.core.restore(&saved, inputs, node.now);
    },
];

#[test]
fn a_changed_weight_in_the_file_ends_the_override_of_that_weight_for_good() {
    let weight = |node: &TestNode| node.core.services()[0].backends()[0].weight();
    for new_file in NEW_FILE {
        for target in [in_web("a"), everywhere("a")] {
            let mut node = node();
            let configured = weight(&node);
            node.give(&state("ci", target.clone(), Drain)).unwrap();
            node.give(&command("ci", target, OverrideValue::Weight(Some(5))))
                .unwrap();
            new_file(&mut node, file_with(|a| a.rise += 1));
            assert_eq!(weight(&node), 5);
            new_file(&mut node, file_with(|a| a.weight = 9));
            assert_eq!(weight(&node), 9);
            new_file(&mut node, file_with(|_| ()));
            assert_eq!((weight(&node), node.state_of_a()), (configured, Drain));
        }
    }
}

#[test]
fn a_node_that_catches_up_with_the_file_ends_no_weight_that_was_set_since() {
    for new_file in NEW_FILE {
        let ahead = TestNode::holding(file_with(|a| a.weight = 9));
        let (mut node, weight) = (node(), OverrideValue::Weight(Some(0)));
        let rows = (ahead.core).plan_command(&command("ci", in_web("a"), weight), ahead.now, 1);
        for (target, entry) in rows.unwrap() {
            node.handle(Input::Override { target, entry });
        }
        for (configured, expected) in [(9, 0), (7, 7)] {
            new_file(&mut node, file_with(|a| a.weight = configured));
            assert_eq!(node.core.services()[0].backends()[0].weight(), expected);
        }
    }
}

#[test]
fn a_removed_backend_keeps_its_maintenance_if_it_returns_within_an_hour_at_its_address() {
    for (away, is_moved, expected) in [
        (3599 * SECOND, false, Maint),
        (SECOND, true, Ready),
        (2 * HOUR, false, Ready),
    ] {
        let mut node = node();
        node.give(&state("ci", in_web("a"), Maint)).unwrap();
        node.reload(settings(100, &["b"], &[]));
        node.now = node.now + away;
        node.core.decide(node.now);
        node.reload(file_with(|a| {
            if is_moved {
                a.address = BackendAddress::Fixed(address(77));
            }
        }));
        assert_eq!(node.state_of_a(), expected, "{away:?}");
    }
}
