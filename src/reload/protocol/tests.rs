//! Single commands of the node `ha1`, with scripted answers. The simulator has the races and faults.

use std::time::Duration;

use super::*;
use crate::trial::{Clients, ExpectedNode, KernelConnections, RoutingChange};
use chinthe_config::{Config, ErrorReport, Failure};
use chinthe_model::NamedNode;

/// The handle of files is their digest.
type Machine = Reloader<String, ()>;

const NOW: Time = Time::ZERO;
const RUNNING: &str = "[cluster]\nname = 'a'\nseeds = ['ha2.example']\n\
    [[vip]]\nname = 'v'\naddresses = ['192.0.2.69', '192.0.2.70']\ninterface = 'eth1'\n\
    [[service]]\nname = 'web'\nlisten = ['0.0.0.0:443']\nserver_names = ['a.org', 'b.org']\n";

fn parse(text: &str) -> Config {
    chinthe_config::parse(text, "test").unwrap().0
}

/// The result of a trial of the running file, in which `from` has become `to`.
fn tried(from: &str, to: &str) -> (String, Candidate) {
    let (running, config) = (parse(RUNNING), parse(&RUNNING.replace(from, to)));
    let candidate = Candidate {
        change: RoutingChange::between(&running, &config),
        is_changed: config != running,
        config: config.into(),
        running_digest: "running".into(),
        checked: Checked {
            digest: to.into(),
            ..Checked::default()
        },
    };
    (to.into(), candidate)
}

fn outputs(machine: &mut Machine) -> Vec<Output<String, ()>> {
    std::iter::from_fn(|| machine.poll_output()).collect()
}

/// Runs a command beside `ha2`, which gives `answer` to each question.
fn run(
    (scope, force): (Scope, bool),
    is_absent: bool,
    trial: &Result<(String, Candidate), TrialError>,
    answer: &Result<Answer, NoAnswer>,
) -> Conclusion<String> {
    let ha2 = ExpectedNode {
        host: "192.0.2.22".into(),
        is_absent,
        has_stopped: false,
        entries: vec![NamedNode::SeedName("ha2.example".into())],
    };
    let view = Membership {
        node: "ha1".into(),
        cluster: "a".into(),
        expected: [("ha2".into(), ha2)].into(),
        ..Membership::default()
    };
    let mut machine = Machine::default();
    let by = "root".to_owned();
    machine.start(Command { by, force, scope }, view, NOW);
    loop {
        match machine.poll_output().expect("the command has not ended") {
            Output::Try { .. } => machine.handle_trial(trial.clone(), NOW),
            Output::Ask(_) => machine.handle_answers([("ha2".into(), answer.clone())].into(), NOW),
            Output::Conclude(conclusion) => return conclusion,
            _ => {}
        }
    }
}

fn cluster(without: &[&str], is_tried: bool) -> Scope {
    Scope::Cluster {
        id: ReloadId(1),
        without: without.iter().map(ToString::to_string).collect(),
        is_tried,
    }
}

fn refusal_of(conclusion: Conclusion<String>) -> Option<String> {
    match conclusion {
        Conclusion::Refuse(error) => Some(error.to_string()),
        Conclusion::Apply(..) | Conclusion::Upgrade(..) => None,
    }
}

#[test]
fn a_removal_needs_force_while_a_running_node_does_not_answer() {
    let upgrade = Scope::Upgrade {
        has_new_binary: false,
    };
    let without_ha2 = |is_tried| cluster(&["ha2"], is_tried);
    for scope in [Scope::Node, upgrade, without_ha2(false), without_ha2(true)] {
        for (from, to) in [(".70", ".71"), (":443", ":444"), ("b.org", "b.ogr")] {
            let trial = Ok(tried(from, to));
            let refusal = |force, is_absent, answer| {
                refusal_of(run((scope.clone(), force), is_absent, &trial, &answer))
            };
            for reason in [
                NoAnswer::Unreachable,
                NoAnswer::Late,
                NoAnswer::OtherVersion,
                NoAnswer::Unreadable,
            ] {
                let error = refusal(false, false, Err(reason)).expect(to);
                let start = "error: on `ha2`: the file removes an address, a port or a server name";
                assert!(error.starts_with(start), "{error}");
                assert!(error.contains(&reason.to_string()) && error.contains("--force"));
                assert_eq!(refusal(true, false, Err(reason)), None);
                assert_eq!(refusal(false, true, Err(reason)), None);
            }
            let no_clients = Ok(Answer::Clients(
                Clients::default(),
                KernelConnections::default(),
            ));
            assert_eq!(refusal(false, false, no_clients), None);
        }
    }
}

#[test]
fn a_file_may_remove_a_node_that_turns_out_unreachable_but_none_of_its_ports() {
    let refusal = |from: &str, to: &str, reason| {
        let (command, trial) = ((cluster(&[], false), false), Ok(tried(from, to)));
        refusal_of(run(command, false, &trial, &Err(reason)))
    };
    assert_eq!(refusal("'ha2.example'", "", NoAnswer::Unreachable), None);
    assert!(refusal("'ha2.example'", "", NoAnswer::Late).is_some());
    assert!(refusal("", "", NoAnswer::Unreachable).is_some());

    let without_port = RUNNING.replace("'ha2.example'", "").replace(":443", ":444");
    let error = refusal(RUNNING, &without_port, NoAnswer::Unreachable).unwrap();
    assert!(
        error.contains("clients of that node are unknown"),
        "{error}"
    );
}

#[test]
fn a_witness_asks_the_bystanders_only_for_a_reload_of_the_cluster() {
    let (files, mut candidate) = tried(":443", ":444");
    std::sync::Arc::make_mut(&mut candidate.config)
        .cluster
        .witness = vec!["ha1".into()];
    let trial = Ok((files, candidate));
    let refusal = |scope| refusal_of(run((scope, false), false, &trial, &Err(NoAnswer::Late)));
    assert_eq!(refusal(Scope::Node), None);
    let error = refusal(cluster(&["ha2"], false)).unwrap();
    assert!(
        error.contains("clients of that node are unknown"),
        "{error}"
    );
}

#[test]
fn a_node_does_not_reload_the_cluster_without_itself() {
    let listed = "nodes = { ha1 = '192.0.2.21', ha2 = '192.0.2.22' }";
    let command = (cluster(&["ha1", "ha2"], false), true);
    let trial = Ok(tried("seeds = ['ha2.example']", listed));
    let error = refusal_of(run(command, false, &trial, &Err(NoAnswer::Late))).unwrap();
    assert!(error.contains("`ha1` is this node"), "{error}");
}

#[test]
fn a_file_that_removes_nothing_passes_while_a_running_node_does_not_answer() {
    for added in ["allow = ['10.0.0.0/8']", "max_connections = 7"] {
        let trial = Ok(tried("server_names", &format!("{added}\nserver_names")));
        let conclusion = run((Scope::Node, false), false, &trial, &Err(NoAnswer::Late));
        assert_eq!(refusal_of(conclusion), None);
    }
}

#[test]
fn a_participant_of_another_version_prevents_even_a_forced_reload() {
    let command = (cluster(&[], false), true);
    let answer = Err(NoAnswer::OtherVersion);
    let conclusion = run(command, false, &Ok(tried("", "")), &answer);
    assert_eq!(
        refusal_of(conclusion).unwrap(),
        "error: node `ha2`: it runs another version of chinthe\n\
         hint: no node has reloaded; upgrade all nodes first, or run `chinthe reload` on each one"
    );
}

#[test]
fn a_participant_that_has_not_applied_the_files_is_named_also_beside_an_own_error() {
    let summary = Summary {
        errors: vec![Failure::without_hint("node `ha2`: taken")],
        is_for_cluster: true,
        ..Summary::default()
    };
    for own in [Ok(()), Err(Failure::without_hint("taken here").into())] {
        let error = summary.result(own.clone()).unwrap_err().to_string();
        assert!(error.contains("`ha2`"), "{error}");
        assert_eq!(error.contains("taken here"), own.is_err());
    }
}

#[test]
fn only_a_new_binary_starts_in_spite_of_invalid_files() {
    let trial = Err(TrialError::Invalid(Failure::without_hint("wrong").into()));
    let upgrade = |has_new_binary| {
        let command = (Scope::Upgrade { has_new_binary }, false);
        run(command, false, &trial, &Err(NoAnswer::Late))
    };
    assert_eq!(refusal_of(upgrade(false)).unwrap(), "error: wrong");
    let Conclusion::Upgrade(verdict, warnings) = upgrade(true) else {
        panic!("no new daemon starts");
    };
    assert_eq!(verdict, FileVerdict::Invalid("wrong".into()));
    assert!(warnings[0].message.ends_with("the file is refused: wrong"));
}

#[test]
fn a_refusal_by_apply_is_shown_until_the_file_on_disk_changes() {
    let mut machine = Machine::default();
    machine.handle_refusal_by_apply("a check fails", NOW);
    let mut shown_after = |trial| {
        let now = machine.poll_timeout().expect("the watch goes on");
        machine.handle_timeout(now);
        machine.handle_trial(trial, now);
        match outputs(&mut machine).pop() {
            Some(Output::ShowFileError(error)) => error.map(|error| error.to_string()),
            other => panic!("{other:?}"),
        }
    };
    let invalid = TrialError::Invalid(ErrorReport::from_lines("a mistake"));
    let refused = || Ok(tried(":443", ":444"));
    assert_eq!(shown_after(refused()).unwrap(), "a check fails");
    assert_eq!(shown_after(Err(invalid)).unwrap(), "a mistake");
    assert_eq!(shown_after(refused()).unwrap(), "a check fails");
    assert_eq!(shown_after(Ok(tried(":443", ":445"))), None);
    assert_eq!(machine.poll_timeout(), None);
}

#[test]
fn a_participant_applies_its_files_once_and_only_within_a_minute() {
    for (seconds, applications) in [(59, 1), (60, 0)] {
        let (mut machine, id) = (Machine::default(), ReloadId(7));
        let is_tried = false;
        machine.handle_question("ha2", Question::Check { id, is_tried }, (), "running");
        machine.handle_trial(Ok(tried(":443", ":444")), NOW);
        machine.handle_timeout(NOW + Duration::from_secs(seconds));
        for _ in 0..2 {
            let by = "root".to_owned();
            machine.handle_question("ha2", Question::Apply { id, by }, (), "running");
        }
        let outputs = outputs(&mut machine);
        let applied = outputs.iter().filter(|output| {
            matches!(output, Output::Apply { files, by, .. } if files == ":444" && by == "root on ha2")
        });
        assert_eq!(applied.count(), applications);
        let last = outputs.last();
        assert!(
            matches!(last, Some(Output::Answer((), Answer::Running(digest))) if digest == "running")
        );
    }
}

#[test]
fn a_file_that_was_refused_before_the_start_needs_force_also_without_clients() {
    let mut machine = Machine::default();
    machine.handle_refusal_before_start(Refusal {
        digest: ":444".into(),
        error: "it has clients".into(),
    });
    let mut reload = |force| {
        let (by, scope) = ("root".to_owned(), Scope::Node);
        machine.start(Command { by, force, scope }, Membership::default(), NOW);
        machine.handle_trial(Ok(tried(":443", ":444")), NOW);
        match outputs(&mut machine).pop() {
            Some(Output::Conclude(conclusion)) => refusal_of(conclusion),
            other => panic!("{other:?}"),
        }
    };
    let error = reload(false).unwrap();
    assert!(
        error.contains("before the last start: it has clients"),
        "{error}"
    );
    assert_eq!([reload(true), reload(false)], [None, None]);
}

#[test]
fn the_summary_names_the_nodes_that_are_left_out_and_no_participant() {
    let trial = Ok(tried("", ""));
    let checked = Ok(Answer::Checked(trial.clone().unwrap().1.checked));
    for without in [&[][..], &["ha2"]] {
        let Conclusion::Apply(_, summary) =
            run((cluster(without, false), true), false, &trial, &checked)
        else {
            panic!("the file is refused");
        };
        assert_eq!(summary.left_out, without);
    }
}
