//! `chinthe drain`, `maint`, `ready`, `weight`, `move`, `block` and `unblock`: set operator overrides.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::admin_target;
use super::arguments::{
    BlockArguments, DrainArguments, MoveArguments, OverrideArguments, ReadyArguments,
    StateArguments, WeightArguments,
};
use super::pool_address::{
    complete_address, has_address_stayed_up, named_addresses, warn_of_addresses_out_of_service,
};
use super::vip_move::{ANSWER_TIMEOUT, TextOutput, await_goal, report_connections};
use crate::output::{print, print_error, print_report, warning_text};
use chinthe_config::{ErrorReport, Failure};
use chinthe_core::{AdminState, OverrideTarget};
use chinthe_report::admin::{
    self, AdminServer, OverrideEntry, OverrideReply, OverrideRequest, OverrideSetting,
    parse_backend, parse_blocked_network, parse_client, parse_close_after, parse_node,
    parse_override_duration, parse_owner, parse_reason, parse_vip, target_text,
};
use chinthe_report::status::goal::Goal;
use chinthe_report::status::{
    Backend, ClientFilter, Connection, Endpoint, MemberState, ProblemKind, Status, Verdict, list,
};

/// A moved VIP stays for this time by default. A forgotten move would surprise the next operator.
const MOVE_DURATION: &str = "10m";
/// How long `ready --wait` waits for a backend, and how often it asks.
const RISE_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After this time, the status counts each connection that began before a drain. The other nodes'
/// counts are about two seconds old.
const COUNT_DELAY: Duration = Duration::from_secs(3);
/// The new daemon of an upgrade publishes the count of its inherited connections within this time.
const UPGRADE_GAP: Duration = Duration::from_secs(3);

/// Sets `drain` or `maint`. For a node, also reports the connections that remain on it.
pub(super) fn drain(state: AdminState, arguments: &DrainArguments) -> Result<(), ErrorReport> {
    let target = admin_target::target_with_token(&arguments.state.common.node)?;
    // A node's mark ends when it gets the VIP, so only the status from before the drain shows it.
    let before = match arguments.state.node {
        Some(_) => admin::fetch_status_of(&target, "").ok(),
        None => None,
    };
    let name = complete_address(arguments.state.backend.as_deref(), &target)?;
    let name = name.as_str();
    let close_after = (arguments
        .close_after
        .as_deref()
        .map(parse_close_after)
        .transpose())
    .map_err(|error| {
        Failure::new(
            format!("`--close-after`: {error}"),
            "use a duration such as `30s` or `2m`",
        )
    })?;
    set_state(&target, state, close_after, name, &arguments.state)?;
    let say = text_output(&arguments.state.common);
    let Some(node) = &arguments.state.node else {
        let status = admin::fetch_status_of(&target, name)?;
        warn_of_last_backend(&status, name, |target| format!("ready {target}"));
        if arguments.wait && is_unused(&target, &status, name) {
            say(&format!("open connections to {name}: 0\n"))?;
        } else if arguments.wait {
            wait_until_unused(&target, name, say)?;
        }
        return Ok(());
    };
    if let Some(status) = before {
        warn_of_marked_spares(&status, node);
    }
    report_connections(&target, node, arguments.wait, say)?;
    let status = admin::fetch_status_of(&target, name)?;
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

/// Whether each node answers that it has no connection to the drained backends `SERVICE/BACKEND`. That is
/// seconds faster than the counts in the `status`.
fn is_unused(target: &AdminServer, status: &Status, name: &str) -> bool {
    let mut parts = name.split('/').map(str::to_owned);
    let filter = ClientFilter {
        service: parts.next().filter(|service| service != "*"),
        ..ClientFilter::default()
    };
    let backend = parts.next();
    let address: Option<SocketAddr> = parts.next().and_then(|text| text.parse().ok());
    // The lists lack the connections that the kernel forwards, and those that an upgrade is moving.
    let mut services = status
        .services
        .iter()
        .filter(|one| filter.has_service(&one.name));
    !services.any(|service| service.is_forwarded)
        && uses_of(status, name).iter().all(|(.., open)| *open == 0)
        && admin::fetch_connections(target, &filter).is_ok_and(|(_, list)| {
            // A client without a backend may be connecting to this one.
            let is_other = |one: &Connection| {
                one.backend_address.is_some_and(|used| {
                    one.backend != backend || address.is_some_and(|own| own != used)
                })
            };
            list.missing.is_empty() && !list.truncated && list.connections.iter().all(is_other)
        })
}

/// Returns when no node has a connection to the drained backends `SERVICE/BACKEND`.
fn wait_until_unused(target: &AdminServer, name: &str, say: TextOutput) -> Result<(), ErrorReport> {
    let began = Instant::now();
    let mut answered_at = began;
    let mut has_printed = false;
    // When another node last had a connection, and the nodes that have run during the wait.
    let mut counted_elsewhere_at = None;
    let mut counted_nodes = BTreeSet::new();
    loop {
        std::thread::park_timeout(POLL_INTERVAL);
        let status = match admin::fetch_status_of(target, name) {
            Ok(status) => status,
            Err(error) if answered_at.elapsed() >= ANSWER_TIMEOUT => return Err(error.into()),
            // A node can be without an answer for a moment, for example during an upgrade.
            Err(_) => continue,
        };
        answered_at = Instant::now();
        let is_current = began.elapsed() >= COUNT_DELAY + Duration::from_millis(status.age_ms);
        let uses = uses_of(&status, name);
        if is_current && uses.iter().any(|(state, ..)| *state == AdminState::Ready) {
            let message = format!("`{name}` is no longer drained");
            let hint = "the time of `--for` has passed, or an operator has run `chinthe ready`";
            return Err(Failure::new(message, hint).into());
        }
        let count = uses
            .iter()
            .fold(0, |sum, (.., all)| all.saturating_add(sum));
        let own = uses.iter().map(|(_, own, _)| own);
        if count > own.sum() {
            counted_elsewhere_at = Some(answered_at);
        }
        for member in &status.members {
            if member.state != MemberState::Dead {
                counted_nodes.insert(member.name.clone());
            } else if counted_nodes.contains(&member.name) {
                let message = format!(
                    "`{}` has become unreachable, so its connections to `{name}` can't be counted",
                    member.name
                );
                let hint = "the backend stays drained; if that node is dead, repeat the command";
                return Err(Failure::new(message, hint).into());
            }
        }
        let is_settled = counted_elsewhere_at.is_none_or(|at| at.elapsed() >= UPGRADE_GAP);
        if is_current && is_settled && count == 0 {
            return say(&format!("open connections to {name}: 0\n"));
        }
        if count > 0 && !has_printed {
            say(&format!("open connections to {name}: {count}\n"))?;
            has_printed = true;
        }
    }
}

/// For each backend or address called `name`: its state, and its open connections from this node and
/// from all nodes.
fn uses_of(status: &Status, name: &str) -> Vec<(AdminState, u64, u64)> {
    let backends = named_backends(status, name)
        .map(|one| (one.admin, one.connections_active, one.cluster_connections()));
    let addresses = named_addresses(status, name)
        .map(|(_, one)| (one.admin, one.connections_active, one.cluster_connections()));
    backends.chain(addresses).collect()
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

/// Warns of each service that has no usable backend besides `SERVICE/BACKEND`, which was just taken
/// out. `undo` returns the command that puts it back.
fn warn_of_last_backend(status: &Status, name: &str, undo: fn(&str) -> String) {
    let (service_name, target) = name.split_once('/').unwrap_or_default();
    let (backend_name, _) = target.split_once('/').unwrap_or((target, ""));
    for service in &status.services {
        let (drained, others): (Vec<_>, Vec<_>) = service
            .backends
            .iter()
            .partition(|backend| backend.name == backend_name);
        let is_affected = [&*service.name, "*"].contains(&service_name) && !drained.is_empty();
        let is_other_address = |endpoint: &Endpoint| {
            endpoint.percent > 0 && !target.ends_with(&format!("/{}", endpoint.address))
        };
        let has_other_address = target != backend_name
            && drained
                .iter()
                .flat_map(|backend| &backend.endpoints)
                .any(is_other_address);
        if is_affected && !has_other_address && !others.iter().any(|backend| backend.usable) {
            let service = &service.name;
            let undo = undo(&format!("{service}/{target}"));
            print_error(&format!(
                "warning: `{service}` has no usable backend left, so it serves no new clients\n\
                 hint: `chinthe {undo}` puts this one back\n"
            ));
        }
    }
}

pub(super) fn ready(arguments: &ReadyArguments) -> Result<(), ErrorReport> {
    let target = admin_target::target_with_token(&arguments.state.common.node)?;
    let name = complete_address(arguments.state.backend.as_deref(), &target)?;
    let name = name.as_str();
    let before = (arguments.state.backend.as_ref())
        .map(|_| admin::fetch_status_of(&target, name))
        .transpose()?;
    let reply = set_state(&target, AdminState::Ready, None, name, &arguments.state)?;
    let backends = || {
        before
            .iter()
            .flat_map(|status| named_backends(status, name))
    };
    backends().for_each(warn_of_addresses_out_of_service);
    let stays_out = || {
        let name = arguments.state.node.as_deref().unwrap_or(name);
        let hint = "`chinthe status` lists each override with its owner; `--force` ends all";
        Err(Failure::new(format!("`{name}` stays out of service"), hint).into())
    };
    if arguments.wait && keeps_out(&reply) {
        return stays_out();
    }
    if !arguments.wait || before.is_none() {
        return Ok(());
    }
    let was_out = backends().all(|backend| backend.admin != AdminState::Ready);
    let began = Instant::now();
    let mut address_up_since = None;
    loop {
        let status = admin::fetch_status_of(&target, name)?;
        if (uses_of(&status, name).iter()).any(|(state, ..)| *state != AdminState::Ready) {
            return stays_out();
        }
        let is_done = match parse_backend(name) {
            Ok(OverrideTarget::Address { .. }) => {
                has_address_stayed_up(&status, name, &mut address_up_since)
            }
            _ => is_up(&status, name, was_out, began.elapsed()),
        };
        if is_done {
            break;
        }
        if began.elapsed() >= RISE_TIMEOUT {
            return Err(Failure::new(
                format!("`{name}` is ready, but not up"),
                "`chinthe status` has the result of its health check",
            )
            .into());
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
    text_output(&arguments.state.common)(&format!("{name} is up\n"))
}

/// Whether the backends `SERVICE/BACKEND` are up for all nodes that get clients. A replica counts as
/// up when it replies with its role.
///
/// If a backend `was_out`, each node has dropped its verdict before it confirmed the command.
/// Otherwise the server may just have been restarted, and the verdicts may be from before that.
fn is_up(status: &Status, name: &str, was_out: bool, waited: Duration) -> bool {
    let gets_clients = |node: &str| status.vips.iter().any(|vip| vip.share_of(node) > 0.0);
    let passes = |backend: &Backend| {
        let mut views = backend
            .views
            .iter()
            .filter(|(node, _)| gets_clients(node))
            .peekable();
        let has_result = views.peek().is_some() || backend.health == Verdict::Up;
        let is_checked = waited >= Duration::from_millis(backend.check_period_ms);
        let is_confirmed = was_out && backend.health == Verdict::Up || is_checked;
        // A failure here may be one that the serving nodes still count towards `fall`, by default 3.
        let may_be_counting = waited < Duration::from_millis(backend.check_period_ms) * 3;
        let is_falling =
            backend.last_check_failed && (backend.health == Verdict::Up || may_be_counting);
        let is_up = has_result && !is_falling && views.all(|(_, view)| *view == Verdict::Up);
        is_confirmed && is_up || (was_out || is_checked) && backend.has_other_role
    };
    named_backends(status, name).all(passes)
}

/// With `--json`, standard output has only the JSON.
fn text_output(arguments: &OverrideArguments) -> TextOutput {
    if arguments.json {
        |text| {
            print_error(text);
            Ok(())
        }
    } else {
        print_report
    }
}

/// `name` is the backend or the address, unless the arguments have a node.
fn set_state(
    server: &AdminServer,
    state: AdminState,
    close_after: Option<Duration>,
    name: &str,
    arguments: &StateArguments,
) -> Result<OverrideReply, ErrorReport> {
    let target = match &arguments.node {
        Some(node) => parse_node(node),
        None if parse_node(name).is_ok() => {
            let command = state.as_str();
            return Err(Failure::new(format!("`{name}` is not `SERVICE/BACKEND`"), format!(
                "for a node use `chinthe {command} --node {name}`, for a backend `chinthe {command} SERVICE/{name}`"
            )).into());
        }
        None => parse_backend(name),
    };
    let goal = arguments.node.clone().map(if state == AdminState::Ready {
        Goal::Ready
    } else {
        Goal::Drained
    });
    set(
        server,
        target,
        OverrideSetting::State(state),
        close_after,
        arguments.owner.as_deref(),
        goal,
        &arguments.common,
    )
}

pub(super) fn set_weight(arguments: &WeightArguments) -> Result<(), ErrorReport> {
    let setting = OverrideSetting::Weight(arguments.weight.0);
    let target = admin_target::target_with_token(&arguments.common.node)?;
    let name = complete_address(Some(&arguments.backend), &target)?;
    set(
        &target,
        parse_backend(&name),
        setting,
        None,
        None,
        None,
        &arguments.common,
    )?;
    if arguments.weight.0 == Some(0) {
        let status = admin::fetch_status_of(&target, &name)?;
        warn_of_last_backend(&status, &name, |target| format!("weight {target} default"));
    }
    Ok(())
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
        &admin_target::target_with_token(&arguments.common.node)?,
        parse_vip(&arguments.vip),
        setting,
        None,
        None,
        Some(goal),
        &arguments.common,
    )
    .map(drop)
}

pub(super) fn block(is_blocked: bool, arguments: &BlockArguments) -> Result<(), ErrorReport> {
    // This error has a hint of its own.
    parse_blocked_network(&arguments.client)?;
    let target = parse_client(&arguments.client, arguments.service.as_deref());
    set(
        &admin_target::target_with_token(&arguments.common.node)?,
        target,
        OverrideSetting::Blocked(is_blocked),
        None,
        arguments.owner.as_deref(),
        None,
        &arguments.common,
    )
    .map(drop)
}

/// Sets an override, and waits for its `goal` if it moves VIPs.
fn set(
    node: &AdminServer,
    target: Result<OverrideTarget, String>,
    setting: OverrideSetting,
    close_after: Option<Duration>,
    owner: Option<&str>,
    goal: Option<Goal>,
    arguments: &OverrideArguments,
) -> Result<OverrideReply, ErrorReport> {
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
    let reason = (arguments.reason.as_deref().map(parse_reason).transpose())
        .map_err(|error| Failure::new(format!("`--reason`: {error}"), "use one short line"))?;
    let owner = owner.map(parse_owner).transpose().map_err(|error| {
        Failure::new(
            format!("`--owner`: {error}"),
            "use a short name, such as `deploy`",
        )
    })?;
    let request = OverrideRequest {
        owner,
        target,
        settings: vec![setting],
        duration,
        close_after,
        force: arguments.force,
        reason,
    };

    let before = goal
        .is_some()
        .then(|| admin::fetch_status_of(node, ""))
        .transpose()?;
    let reply = admin::set_override(node, &request)?;
    if arguments.json {
        let json =
            serde_json::to_string_pretty(&reply).expect("text and numbers can be written as JSON");
        print(&format!("{json}\n"))?;
    } else {
        print(&summary(
            &request.target,
            &reply.overrides.entries,
            reply.owner.as_deref(),
        ))?;
        if let Some(ended) = reply.ended {
            print(&format!("connections ended: {ended}\n"))?;
        }
    }
    for warning in &reply.warnings {
        print_error(&warning_text(warning));
    }
    // A node that another owner still drains gets no VIP back.
    let goal = goal.filter(|goal| !(matches!(goal, Goal::Ready(_)) && keeps_out(&reply)));
    let Some((goal, before)) = goal.zip(before) else {
        return Ok(reply);
    };
    if let Goal::Moved { vip, node } = &goal {
        warn_of_other_file(&before, vip, node);
    }
    await_goal(
        &goal,
        node,
        &before,
        arguments.force,
        text_output(arguments),
    )?;
    Ok(reply)
}

fn keeps_out(reply: &OverrideReply) -> bool {
    reply.overrides.entries.iter().any(OverrideEntry::keeps_out)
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

/// All overrides of the target in one line. Those of another than the command's `owner` have theirs.
fn summary(target: &OverrideTarget, overrides: &[OverrideEntry], owner: Option<&str>) -> String {
    let text = |entry: &OverrideEntry| {
        let service = match &entry.target {
            OverrideTarget::Backend { service, .. }
            | OverrideTarget::Client {
                service: Some(service),
                ..
            } if target.includes(&entry.target) => Some(service),
            _ => None,
        };
        let is_foreign = |other: &&str| entry.keeps_out() && owner.is_some_and(|own| own != *other);
        format!(
            "{}{}{}{}",
            entry.setting_text(),
            list(" in ", service, ""),
            list(" until ", entry.expires.map(|at| format!("{at:.0}")), ""),
            list(" by ", entry.owner.as_deref().filter(is_foreign), ""),
        )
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
            owner: None,
            close_after: None,
            target: target.clone(),
            setting,
            since: timestamp("2026-11-22T10:00:00.123Z"),
            expires,
            by: "ha1".into(),
            author: None,
            reason: None,
        };
        let overrides = [
            entry(
                OverrideSetting::State(AdminState::Drain),
                Some(timestamp("2026-11-22T10:30:00.123Z")),
            ),
            entry(OverrideSetting::Weight(Some(5)), None),
        ];
        assert_eq!(
            summary(&target, &overrides, None),
            "myweb/web1: drain until 2026-11-22T10:30:00Z, weight 5\n"
        );
    }
}
