//! The problems of `[[check]]`: the search for them, and then the message and the hint of each.

use super::Problem;
use super::message::{RESTRICTIONS, Wording};
use super::search::Search;
use super::vip::describe_interface;
use crate::status::phrases::list;
use crate::status::problem_details::{Checked, InterfaceFault};
use crate::status::snapshot::Snapshot;
use chinthe_config::{self as config, CheckKind};
use chinthe_core::{AdminState, CheckObservation, ListenerState, Tracked, Verdict};
use chinthe_core::{CheckFailure, CommandFailure};

pub(super) fn find_check_problems(search: &mut Search<'_>, check: &config::Check) {
    let Snapshot {
        core,
        others,
        node,
        now,
        ..
    } = search.snapshot;
    let CheckObservation { result, failure } =
        core.checks.get(&check.id).cloned().unwrap_or_default();
    let passing = others.check_results.iter().filter(|(member, results)| {
        let result = results.get(&check.id);
        result.is_some_and(|result| result.verdict == Verdict::Up)
            && core.cluster.is_running(**member)
    });
    let passing: Vec<_> = passing.map(|(member, _)| *member).collect();
    let passes_elsewhere = check.passes_on_one && !passing.is_empty();
    // The operator may stop the programs of a drained node.
    let is_drained = core.overrides.all.node_state(&node.identity.name, *now) != AdminState::Ready;
    if result.verdict != Verdict::Down
        || is_drained
        || node.config.is_harmless_failure(check.id, result.number)
    {
        return;
    }

    if passes_elsewhere {
        // With a check that only connects, a closed port is the usual sign of the other role.
        if let (CheckKind::Server(server), Some(CommandFailure::Server(failure))) =
            (&check.kind, failure)
            && !matches!(server.kind, config::HealthCheckKind::Connect)
            && !failure.is_unexpected_reply()
        {
            search.found.push(Problem::ReplicaSilent {
                check: check.name.clone(),
                failure: *failure,
            });
        }
        return;
    }
    let is_refused = matches!(&failure, Some(CommandFailure::Server(failure)) if **failure == CheckFailure::Refused);
    let is_only_at_vip = check.local_port().is_some_and(|port| {
        let mut states = core.paths.listeners.0.iter();
        states.any(|(at, state)| (at.port(), *state) == (port, ListenerState::OnlyAtVip))
    });
    let checked = match &check.kind {
        CheckKind::Command(_) => Checked::Command,
        CheckKind::Server(_) if is_refused && is_only_at_vip => Checked::ProgramAtVip,
        CheckKind::Server(_) => Checked::Server,
        CheckKind::Process(name) => Checked::Process(name.clone()),
        CheckKind::Interface(name) => Checked::Interface(name.clone()),
        CheckKind::File(_) => Checked::File,
    };
    let tracks = |vip: &&config::Vip| {
        let mut track = vip.track.iter();
        track.any(|track| track.what == Tracked::Check(check.id))
    };
    let tracking = node.config.vips.iter().filter(tracks);
    let mut holders = tracking.filter_map(|vip| core.vip(vip.id)?.holder);
    search.found.push(Problem::CheckFails {
        check: check.name.clone(),
        checked,
        failure,
        passes_only_on_holder: !others.passed_on_several.contains(&check.id)
            && holders.any(|holder| passing == [holder]),
    });
}

/// What to do about [`CommandFailure::Hidden`].
pub const HIDDEN_PROCESS_HINT: &str = "the program may be running. Mount /proc with `gid=` and a group of the daemon's user, or let the check connect to the program's port";

pub(crate) fn check_fails(
    node: &str,
    check: &str,
    checked: &Checked,
    failure: &Option<CommandFailure>,
    passes_only_on_holder: &bool,
) -> Wording {
    let mut hint = match checked {
                    _ if matches!(failure, Some(CommandFailure::Hidden(_))) => HIDDEN_PROCESS_HINT.to_owned(),
                    Checked::Command => {
                        format!("try its command on that node; {RESTRICTIONS}")
                    }
                    Checked::Server => {
                        "look at the server that it checks, and try it from that node; without `address` that is 127.0.0.1, so a program must not listen only at the VIP".to_owned()
                    }
                    Checked::ProgramAtVip => {
                        "the program listens only at the VIP, and the check connects to the loopback address; let it listen on all addresses".to_owned()
                    }
                    Checked::Process(process) => format!("start `{process}` on that node"),
                    Checked::Interface(interface) => {
                        describe_interface(interface, InterfaceFault::Down).1
                    }
                    Checked::File => {
                        "the check passes only while its file contains the number 0; look at what writes the file"
                            .to_owned()
                    }
                };
    if *passes_only_on_holder {
        hint = format!(
            "the check passes only on the holder of its VIP; if it is meant to pass only on the primary, set `passes_on = \"one\"` in it; otherwise {hint}"
        );
    }
    Wording::of_node(
        format!(
            "check `{check}` fails on `{node}`{}",
            list(": ", failure, "")
        ),
        &hint,
    )
}

pub(crate) fn number_missing(node: &str, check: &str, is_empty: &bool) -> Wording {
    let fault = if *is_empty {
        "is empty, so its last result stays"
    } else {
        "doesn't begin with a number, so it counts as 0"
    };
    Wording::of_node(
        format!("the file of check `{check}` on `{node}` {fault}"),
        "write a whole number into it: 0 lets the check pass, and 1 lets it fail",
    )
}

pub(crate) fn replica_silent(node: &str, check: &str, failure: &CheckFailure) -> Wording {
    Wording::of_node(
        format!("check `{check}` gets no reply on `{node}`: {failure}"),
        "the check passes on another node, which has the primary. If a replica should run on this node, start it: a stopped replica can't become the primary",
    )
}
