//! The search for the problems of `[[check]]`.

use super::context::Search;
use crate::status::problem_details::Checked;
use crate::status::problems::Problem;
use crate::status::snapshot::Snapshot;
use chinthe_config::{self as config, CheckKind};
use chinthe_core::{
    AdminState, CheckFailure, CheckObservation, CommandFailure, ListenerState, Tracked, Verdict,
};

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
