//! Which former writers are stale, on a node without peers. The simulator has the races between nodes.

use super::commands::{command, in_web};
use super::*;
use crate::{BackendClients, WriterInput};

const NAMES: [&str; 3] = ["a", "b", "c"];

fn file(balance: Balance, tests_role: bool) -> Settings {
    let mut file = settings(100, &NAMES, &[]);
    file.services[0].balance = balance;
    for (host, backend) in (1..).zip(&mut file.services[0].backends) {
        backend.address = BackendAddress::Fixed(address(host));
        backend.tests_role = tests_role;
    }
    file
}

impl TestNode {
    /// Runs for a while, in which these backends are `up`, and the proxy has clients at the `busy` one.
    fn run_with_servers(&mut self, up: &[&str], busy: &str) {
        self.count_changes_of_writer(up, busy, 0);
    }

    /// The same with a proxy that has `closed` so many connections for a choice.
    fn count_changes_of_writer(&mut self, up: &[&str], busy: &str, closed: u64) -> usize {
        (0..30).map(|_| self.run_one_step(up, busy, closed)).sum()
    }

    /// Returns the number of changes of the writer.
    fn run_one_step(&mut self, up: &[&str], busy: &str, closed: u64) -> usize {
        let mut changes = 0;
        for (host, name) in (1..).zip(NAMES) {
            self.check_address(name, host, up.contains(&name));
        }
        for output in std::mem::take(&mut self.outputs) {
            let reply = match output {
                Output::ConfirmPool { service, request } => WriterInput::PoolConfirmed {
                    service,
                    request,
                    connections: closed,
                },
                Output::CountWriterClients { service } => WriterInput::ClientsCounted {
                    service,
                    backends: vec![BackendClients {
                        backend: backend(busy),
                        open: 1,
                        begun: 1,
                    }],
                },
                other => {
                    changes += usize::from(matches!(other, Output::WriterChanged(_)));
                    continue;
                }
            };
            self.handle(Input::Writer(reply));
        }
        let plan = self.core.plan_writer(self.now, 1);
        for (target, entry) in plan.into_iter().flat_map(|plan| plan.entries) {
            self.handle(Input::Command { target, entry });
        }
        self.run_for(Duration::from_millis(100));
        changes
    }

    fn writer_and_stale(&self) -> (&str, Vec<&str>) {
        let service = &self.core.services()[0];
        let stale = service.backends().iter().filter(|one| one.is_stale());
        let writer = service.writer().unwrap().name();
        (writer, stale.map(Backend::name).collect())
    }
}

/// A service that ran with these backends `up` and clients at the `busy` one, and now has a writer.
fn converted(tests_role: bool, up: &[&str], busy: &str) -> TestNode {
    let mut node = TestNode::holding(settings(100, &NAMES, &[]));
    node.reload(file(Balance::default(), tests_role));
    node.run_with_servers(up, busy);
    node.reload(file(Balance::Single, tests_role));
    node.run_with_servers(up, busy);
    node
}

#[test]
fn a_server_whose_clients_have_gone_to_a_later_one_is_stale_from_the_first_choice() {
    let node = converted(false, &["b"], "b");
    assert_eq!(node.writer_and_stale(), ("b", vec!["a"]));
    let node = converted(false, &NAMES, "b");
    assert_eq!(node.writer_and_stale(), ("b", vec![]));
    let node = converted(true, &["b"], "b");
    assert_eq!(node.writer_and_stale(), ("b", vec![]), "a is a standby");
}

#[test]
fn a_writer_that_an_operator_replaces_is_stale_only_with_a_check_for_the_role() {
    let maint = command("ci", in_web("a"), OverrideValue::State(AdminState::Maint));
    let switch = command("ci", in_web("b"), OverrideValue::SWITCH);
    for replacement in [maint, switch] {
        for (tests_role, stale) in [(false, vec![]), (true, vec!["a"])] {
            let mut node = converted(tests_role, &NAMES, "a");
            node.give(&replacement).unwrap();
            node.run_with_servers(&NAMES, "b");
            assert_eq!(node.writer_and_stale(), ("b", stale));
        }
    }
}

#[test]
fn the_choice_ends_with_another_balance_but_outlasts_a_disabled_service() {
    for (next, choices) in [(file(Balance::default(), false), 0), (disabled("a"), 1)] {
        let mut node = converted(false, &NAMES, "b");
        node.reload(next);
        node.pass_two_hours();
        assert_eq!(node.core.overrides().writers().count(), choices);
    }
}

#[test]
fn a_server_that_is_drained_or_has_no_weight_does_not_become_the_writer() {
    let out = [
        OverrideValue::State(AdminState::Drain),
        OverrideValue::Weight(Some(0)),
    ];
    for value in out {
        let mut node = converted(false, &NAMES, "a");
        node.give(&command("ci", in_web("b"), value)).unwrap();
        assert_eq!(
            node.give(&command("ci", in_web("b"), OverrideValue::SWITCH)),
            Err(CommandRefusal::Switch(SwitchRefusal::OutOfService))
        );
    }
}

#[test]
fn a_switch_is_awaited_until_the_node_admits_clients_to_the_new_writer() {
    let mut node = converted(false, &NAMES, "a");
    let switch = command("ci", in_web("b"), OverrideValue::SWITCH);
    node.give(&switch).unwrap();
    let stamp = node.core.overrides().choice_of_writer("web").unwrap().stamp;
    assert!(
        node.core
            .nodes_awaited_for_writer(stamp, node.now)
            .is_some()
    );
    node.run_with_servers(&NAMES, "b");
    assert!(
        node.core
            .nodes_awaited_for_writer(stamp, node.now)
            .is_none()
    );
}

#[test]
fn the_first_choice_is_an_event_only_if_it_closes_connections_and_none_ends_before_it() {
    for (closed, events) in [(0, 0), (3, 1)] {
        let mut node = TestNode::holding(settings(100, &NAMES, &[]));
        node.reload(file(Balance::Single, false));
        assert!(!node.core.observe(node.now).services[0].pool.closes_lost);
        assert_eq!(node.count_changes_of_writer(&NAMES, "a", closed), events);
    }
}

#[test]
fn the_first_choice_passes_over_a_server_only_if_most_nodes_find_it_down() {
    use Verdict::{Down, Up};
    for (own, other, writer) in [
        (Up, Down, Some("a")),
        (Down, Up, None),
        (Down, Down, Some("b")),
    ] {
        let mut node = TestNode::holding(settings(100, &NAMES, &[]));
        node.reload(file(Balance::default(), false));
        let up = &NAMES[usize::from(own == Down)..];
        node.run_with_servers(up, "none");
        let meet = |node: &mut TestNode| {
            node.receive_from(2, 2, |_| {});
            node.handle(Input::Health(HealthInput::HealthViews {
                member: MemberId(2),
                service: WEB,
                verdicts: vec![other, Up, Up],
            }));
        };
        meet(&mut node);
        node.reload(file(Balance::Single, false));
        for _ in 0..30 {
            meet(&mut node);
            node.run_one_step(up, "none", 0);
        }
        let chosen = node.core.services()[0].writer().map(Backend::name);
        assert_eq!(chosen, writer, "{own:?} and {other:?}");
    }
}
