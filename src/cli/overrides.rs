//! `chinthe drain`, `maint`, `ready`, `weight` and `move`: set operator overrides.

use std::time::{Duration, Instant};

use super::admin_target;
use super::arguments::{
    DrainArguments, MoveArguments, OverrideArguments, ReadyArguments, StateArguments,
    WeightArguments,
};
use super::output::{print, print_error};
use super::vip_move::{ANSWER_TIMEOUT, Goal, report_connections};
use chinthe_config::{ErrorReport, Failure};
use chinthe_core::{AdminState, OverrideTarget};
use chinthe_report::admin::{
    self, OverrideEntry, OverrideRequest, OverrideSetting, ServerAddress, parse_backend,
    parse_node, parse_override_duration, parse_vip, target_text,
};
use chinthe_report::status::{Backend, ProblemKind, Status, Verdict};

/// A moved VIP stays for this time by default. A forgotten move would surprise the next operator.
const MOVE_DURATION: &str = "10m";
/// How long `ready --wait` waits for a backend, and how often it asks.
const RISE_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After this time, the status counts each connection that began before a drain. The override
/// reaches the other nodes within about a second, and their counts are about two seconds old.
const COUNT_DELAY: Duration = Duration::from_secs(4);

/// Sets `drain` or `maint`. For a node, also reports the connections that remain on it.
pub(super) fn drain(state: AdminState, arguments: &DrainArguments) -> Result<(), ErrorReport> {
    let (target, _) = admin_target::target_with_token(&arguments.state.common.node)?;
    // A node's mark ends when it gets the VIP, so only the status from before the drain shows it.
    let before = match arguments.state.node {
        Some(_) => admin::fetch_status(&target).ok(),
        None => None,
    };
    set_state(state, &arguments.state, arguments.force)?;
    let Some(node) = &arguments.state.node else {
        let (_, status) = admin::fetch_status(&target)?;
        let name = arguments.state.backend.as_deref().unwrap_or_default();
        warn_of_last_backend(&status, name);
        if arguments.wait {
            wait_until_unused(&target, name)?;
        }
        return Ok(());
    };
    if let Some((_, status)) = before {
        warn_of_marked_spares(&status, node);
    }
    report_connections(&target, node, arguments.wait)?;
    let (_, status) = admin::fetch_status(&target)?;
    let missing = status
        .vips
        .iter()
        .find_map(|vip| Some((&vip.name, vip.missing_spare.as_ref()?)));
    if let Some((vip, missing)) = missing {
        print_error(&format!(
            "note: no spare node for `{vip}`: {}\n",
            missing.text()
        ));
    }
    Ok(())
}

/// Warns of each VIP whose next node after the drain of `drained` has failed the path checks in its
/// last hold.
fn warn_of_marked_spares(status: &Status, drained: &str) {
    for vip in &status.vips {
        let others = vip.candidates.iter().filter(|candidate| {
            candidate.eligible
                && candidate.node != drained
                && Some(&candidate.node) != vip.holder.as_ref()
        });
        let next = others.min_by_key(|one| one.explanation.as_ref().map(|one| one.place));
        let Some(next) = next.map(|candidate| &candidate.node) else {
            continue;
        };
        let is_marked = status.reports().any(|problem| {
            problem.kind == ProblemKind::PathAvoided
                && problem.subject.to_string() == vip.name
                && problem.nodes.contains(next)
        });
        if is_marked {
            let vip = &vip.name;
            print_error(&format!(
                "warning: `{next}` is the next node for `{vip}`, but other nodes could not reach the services through it when it last held the VIP\n\
                 hint: check with `chinthe status` that `{vip}` is served before you switch `{drained}` off; `chinthe ready --node {drained}` ends the drain\n"
            ));
        }
    }
}

/// Returns when no node has a connection to the drained backends `SERVICE/BACKEND`.
fn wait_until_unused(target: &ServerAddress, name: &str) -> Result<(), ErrorReport> {
    let began = Instant::now();
    let mut answered_at = began;
    let mut has_printed = false;
    loop {
        std::thread::park_timeout(POLL_INTERVAL);
        let status = match admin::fetch_status(target) {
            Ok((_, status)) => status,
            Err(error) if answered_at.elapsed() >= ANSWER_TIMEOUT => return Err(error.into()),
            // A node can be without an answer for a moment, for example during an upgrade.
            Err(_) => continue,
        };
        answered_at = Instant::now();
        let is_current = began.elapsed() >= COUNT_DELAY + Duration::from_millis(status.age_ms);
        let is_ready = |backend: &Backend| backend.admin == AdminState::Ready;
        if is_current && named_backends(&status, name).any(is_ready) {
            let message = format!("`{name}` is no longer drained");
            let hint = "the time of `--for` has passed, or an operator has run `chinthe ready`";
            return Err(Failure::new(message, hint).into());
        }
        let counts = named_backends(&status, name).map(Backend::cluster_connections);
        let count = counts.fold(0, u64::saturating_add);
        if is_current && count == 0 {
            return print(&format!("open connections to {name}: 0\n"));
        }
        if count > 0 && !has_printed {
            print(&format!("open connections to {name}: {count}\n"))?;
            has_printed = true;
        }
    }
}

/// The backends that `SERVICE/BACKEND` or `*/BACKEND` names.
fn named_backends<'a>(status: &'a Status, name: &'a str) -> impl Iterator<Item = &'a Backend> {
    let (service_name, backend_name) = name.split_once('/').unwrap_or_default();
    status
        .services
        .iter()
        .filter(move |service| [&*service.name, "*"].contains(&service_name))
        .flat_map(|service| &service.backends)
        .filter(move |backend| backend.name == backend_name)
}

/// Warns of each service that has no usable backend besides the drained `SERVICE/BACKEND`.
fn warn_of_last_backend(status: &Status, name: &str) {
    let (service_name, backend_name) = name.split_once('/').unwrap_or_default();
    for service in &status.services {
        let (drained, others): (Vec<_>, Vec<_>) = service
            .backends
            .iter()
            .partition(|backend| backend.name == backend_name);
        let is_affected = [&*service.name, "*"].contains(&service_name) && !drained.is_empty();
        if is_affected && !others.iter().any(|backend| backend.usable) {
            let service = &service.name;
            print_error(&format!(
                "warning: `{service}` has no usable backend left, so it serves no new clients\n\
                 hint: `chinthe ready {service}/{backend_name}` puts this one back\n"
            ));
        }
    }
}

pub(super) fn ready(arguments: &ReadyArguments) -> Result<(), ErrorReport> {
    set_state(AdminState::Ready, &arguments.state, false)?;
    let (Some(name), true) = (&arguments.state.backend, arguments.wait) else {
        return Ok(());
    };
    let (target, _) = admin_target::target_with_token(&arguments.state.common.node)?;
    let began = Instant::now();
    while !is_up(&admin::fetch_status(&target)?.1, name, began.elapsed()) {
        if began.elapsed() >= RISE_TIMEOUT {
            return Err(Failure::new(
                format!("`{name}` is ready, but not up"),
                "`chinthe status` has the result of its health check",
            )
            .into());
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
    print(&format!("{name} is up\n"))
}

/// Whether the backends `SERVICE/BACKEND` are up for all nodes that get clients. A replica counts as
/// up when it replies with its role.
fn is_up(status: &Status, name: &str, waited: Duration) -> bool {
    let gets_clients = |node: &str| status.vips.iter().any(|vip| vip.share_of(node) > 0.0);
    let passes = |backend: &Backend| {
        let mut views = backend
            .views
            .iter()
            .filter(|(node, _)| gets_clients(node))
            .peekable();
        let has_result = views.peek().is_some() || backend.health == Verdict::Up;
        // A backend that has just been restarted still has its verdict from before.
        let is_checked = waited >= Duration::from_millis(backend.check_period_ms);
        let is_falling = backend.health == Verdict::Up && backend.last_check_failed;
        let is_up = has_result && !is_falling && views.all(|(_, view)| *view == Verdict::Up);
        is_checked && (is_up || backend.has_other_role)
    };
    named_backends(status, name).all(passes)
}

fn set_state(
    state: AdminState,
    arguments: &StateArguments,
    force: bool,
) -> Result<(), ErrorReport> {
    let target = match (&arguments.backend, &arguments.node) {
        (_, Some(node)) => parse_node(node),
        (Some(name), None) if parse_node(name).is_ok() => {
            let command = state.as_str();
            return Err(Failure::new(format!("`{name}` is not `SERVICE/BACKEND`"), format!(
                "for a node use `chinthe {command} --node {name}`, for a backend `chinthe {command} SERVICE/{name}`"
            )).into());
        }
        (backend, None) => parse_backend(backend.as_deref().unwrap_or_default()),
    };
    let goal = arguments.node.clone().map(if state == AdminState::Ready {
        Goal::Ready
    } else {
        Goal::Drained
    });
    set(
        target,
        OverrideSetting::State(state),
        goal,
        &arguments.common,
        force,
    )
}

pub(super) fn set_weight(arguments: &WeightArguments) -> Result<(), ErrorReport> {
    let setting = OverrideSetting::Weight(arguments.weight.0);
    set(
        parse_backend(&arguments.backend),
        setting,
        None,
        &arguments.common,
        false,
    )
}

pub(super) fn move_vip(arguments: &MoveArguments) -> Result<(), ErrorReport> {
    let goal = match arguments.node.clone() {
        Some(node) => Goal::Moved {
            vip: arguments.vip.clone(),
            node,
        },
        None => Goal::Home(arguments.vip.clone()),
    };
    let setting = OverrideSetting::Holder(arguments.node.clone());
    set(
        parse_vip(&arguments.vip),
        setting,
        Some(goal),
        &arguments.common,
        false,
    )
}

/// Sets an override, and waits for its `goal` if it moves VIPs.
fn set(
    target: Result<OverrideTarget, String>,
    setting: OverrideSetting,
    goal: Option<Goal>,
    arguments: &OverrideArguments,
    force: bool,
) -> Result<(), ErrorReport> {
    let target = target.map_err(|error| {
        Failure::new(
            error,
            "`chinthe status` lists services, backends, nodes and VIPs",
        )
    })?;
    let default_duration = matches!(goal, Some(Goal::Moved { .. })).then_some(MOVE_DURATION);
    let duration = arguments.duration.as_deref().or(default_duration);
    let duration = duration
        .map(parse_override_duration)
        .transpose()
        .map_err(|error| {
            Failure::new(
                format!("`--for`: {error}"),
                "use a duration such as `30m` or `2h`",
            )
        })?;
    let request = OverrideRequest {
        target,
        settings: vec![setting],
        duration,
        force,
    };

    let (node, token) = admin_target::target_with_token(&arguments.node)?;
    let before = goal
        .is_some()
        .then(|| admin::fetch_status(&node))
        .transpose()?;
    let overrides = admin::set_override(&node, token.as_deref(), &request)?;
    print(&summary(&request.target, &overrides.entries))?;
    let Some((goal, (_, before))) = goal.zip(before) else {
        return check_delivery(&admin::fetch_status(&node)?.1);
    };
    if let Goal::Moved { vip, node } = &goal {
        warn_of_other_file(&before, vip, node);
    }
    goal.wait(&node, &before, force)
}

/// Fails if a running node may miss the override of a backend. It would go on sending clients to a
/// backend that the operator is about to stop.
fn check_delivery(status: &Status) -> Result<(), ErrorReport> {
    let mut reports = status.reports();
    let Some(cut) = reports.find(|problem| problem.kind == ProblemKind::OneWayTraffic) else {
        return Ok(());
    };
    let message = format!(
        "the override is set, but may not reach all nodes: {}",
        cut.message
    );
    Err(Failure::new(message, &cut.hint).into())
}

/// Warns if the destination of a `move` has another configuration than the VIP's holder.
fn warn_of_other_file(status: &Status, vip: &str, destination: &str) {
    let file = |name: &str| {
        let member = status.members.iter().find(|member| member.name == name);
        member.map(|member| &member.config)
    };
    let found = status.vips.iter().find(|known| known.name == vip);
    if let Some(holder) = found.and_then(|vip| vip.holder.as_ref())
        && file(holder) != file(destination)
    {
        print_error(&format!(
            "warning: the configuration file of `{destination}` differs from that of `{holder}`, so it may not serve all clients\n\
             hint: the VIP returns by itself only to a node with the same file or a newer one; `chinthe move {vip} {holder}` moves it back\n"
        ));
    }
}

/// All overrides of the target in one line.
fn summary(target: &OverrideTarget, overrides: &[OverrideEntry]) -> String {
    let text = |entry: &OverrideEntry| match entry.expires {
        Some(expires) => format!("{} until {expires:.0}", entry.setting),
        None => entry.setting.to_string(),
    };
    let settings: Vec<String> = overrides.iter().map(text).collect();
    format!("{}: {}\n", target_text(target), settings.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_lists_all_overrides_of_the_target_in_one_line() {
        let timestamp = |text: &str| text.parse().expect("a valid timestamp");
        let target = parse_backend("myweb/web1").expect("a valid backend");
        let entry = |setting, expires| OverrideEntry {
            target: target.clone(),
            setting,
            since: timestamp("2026-11-22T10:00:00.123Z"),
            expires,
            by: "ha1".into(),
        };
        let overrides = [
            entry(
                OverrideSetting::State(AdminState::Drain),
                Some(timestamp("2026-11-22T10:30:00.123Z")),
            ),
            entry(OverrideSetting::Weight(Some(5)), None),
        ];
        assert_eq!(
            summary(&target, &overrides),
            "myweb/web1: drain until 2026-11-22T10:30:00Z, weight 5\n"
        );
    }
}
