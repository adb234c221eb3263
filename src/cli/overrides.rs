//! `chinthe drain`, `maint`, `ready`, `weight`, `add`, `remove`, `switch`, `move`, `block` and `unblock`:
//! set operator overrides.

use std::time::Duration;

use super::admin_target;
use super::arguments::{
    AddressArguments, BlockArguments, DrainArguments, MoveArguments, OverrideArguments,
    ReadyArguments, StateArguments, SwitchArguments, WeightArguments,
};
use super::servers::{
    wait_until_unused, wait_until_up, warn_of_addresses_out_of_service, warn_of_last_backend,
};
use super::vip_move::{TextOutput, await_goal, report_connections};
use crate::output::{print, print_error, print_report, warning_text};
use chinthe_config::{ErrorReport, Failure};
use chinthe_core::{AdminState, OverrideTarget};
use chinthe_report::admin::{
    self, AdminServer, OverrideEntry, OverrideReply, OverrideRequest, OverrideSetting,
    parse_backend, parse_blocked_network, parse_client, parse_close_after, parse_node,
    parse_override_duration, parse_owner, parse_reason, parse_vip, target_text,
};
use chinthe_report::status::backend_goal::{named_backends, stays_out};
use chinthe_report::status::goal::Goal;
use chinthe_report::status::{ProblemKind, Status, list};

/// A moved VIP stays for this time by default. A forgotten move would surprise the next operator.
const MOVE_DURATION: Duration = Duration::from_secs(600);

/// Sets `drain` or `maint`. For a node, also reports the connections that remain on it.
pub(super) fn drain(state: AdminState, arguments: &DrainArguments) -> Result<(), ErrorReport> {
    let target = admin_target::target_with_token(&arguments.state.common.node)?;
    // A node's mark ends when it gets the VIP, so only the status from before the drain shows it.
    let before = match arguments.state.node {
        Some(_) => admin::fetch_status_of(&target, "").ok(),
        None => None,
    };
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
    let (name, _) = &set_state(&target, state, close_after, &arguments.state)?;
    let say = text_output(arguments.state.common.json);
    let Some(node) = &arguments.state.node else {
        let status = admin::fetch_status_of(&target, name)?;
        warn_of_last_backend(&status, name, |target| format!("ready {target}"));
        if arguments.wait {
            wait_until_unused(&target, name, &status, say)?;
        }
        return Ok(());
    };
    if let Some(status) = before {
        warn_of_marked_spares(&status, node);
    }
    report_connections(&target, node, arguments.wait, say)?;
    let status = admin::fetch_status_of(&target, "")?;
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

pub(super) fn ready(arguments: &ReadyArguments) -> Result<(), ErrorReport> {
    let target = admin_target::target_with_token(&arguments.state.common.node)?;
    let before = (arguments.state.backend.as_ref())
        .map(|name| admin::fetch_status_of(&target, name))
        .transpose()?;
    let (name, reply) = &set_state(&target, AdminState::Ready, None, &arguments.state)?;
    let backends = before
        .iter()
        .flat_map(|status| named_backends(status, name));
    backends.for_each(warn_of_addresses_out_of_service);
    if arguments.wait && reply.keeps_out() {
        return Err(stays_out(name).into());
    }
    match before.filter(|_| arguments.wait) {
        Some(before) => wait_until_up(
            &target,
            name,
            &before,
            text_output(arguments.state.common.json),
        ),
        None => Ok(()),
    }
}

/// `add`, or else `remove`.
pub(super) fn register(is_added: bool, arguments: &AddressArguments) -> Result<(), ErrorReport> {
    let server = admin_target::target_with_token(&arguments.node)?;
    let Ok(target @ OverrideTarget::Address { .. }) = parse_backend(&arguments.address) else {
        return Err(Failure::new(
            format!("`{}` is not `SERVICE/BACKEND/ADDRESS`", arguments.address),
            "write an IP address behind the backend, such as `app/pool/192.0.2.11:8080`",
        )
        .into());
    };
    let request = OverrideRequest {
        reason: reason(arguments.reason.as_deref())?,
        ..OverrideRequest::new(target, OverrideSetting::Registered(is_added))
    };
    let reply = send(&server, &request, arguments.json)?;
    if !arguments.wait {
        return Ok(());
    }
    let name = &target_text(reply.completed(&request.target));
    let status = admin::fetch_status_of(&server, name)?;
    let wait = if is_added {
        wait_until_up
    } else {
        wait_until_unused
    };
    wait(&server, name, &status, text_output(arguments.json))
}

pub(super) fn switch(arguments: &SwitchArguments) -> Result<(), ErrorReport> {
    let Ok(target @ OverrideTarget::Backend { .. }) = parse_backend(&arguments.backend) else {
        return Err(Failure::new(
            format!("`{}` is not `SERVICE/BACKEND`", arguments.backend),
            "name the next writer with its service, such as `db/db2`",
        )
        .into());
    };
    let server = admin_target::target_with_token(&arguments.node)?;
    let request = OverrideRequest {
        reason: reason(arguments.reason.as_deref())?,
        ..OverrideRequest::new(target, OverrideSetting::Writer(true))
    };
    send(&server, &request, arguments.json).map(drop)
}

/// With `--json`, standard output has only the JSON.
fn text_output(is_json: bool) -> TextOutput {
    if is_json {
        |text| {
            print_error(text);
            Ok(())
        }
    } else {
        print_report
    }
}

/// Returns the name of the node or backend, or the address with its port, and the reply.
fn set_state(
    server: &AdminServer,
    state: AdminState,
    close_after: Option<Duration>,
    arguments: &StateArguments,
) -> Result<(String, OverrideReply), ErrorReport> {
    let name = arguments.backend.as_deref().unwrap_or_default();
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
    let request = OverrideRequest {
        close_after,
        owner: owner(arguments.owner.as_deref())?,
        ..new_request(target, OverrideSetting::State(state), &arguments.common)?
    };
    let reply = set(server, &request, goal, &arguments.common)?;
    let name = arguments
        .node
        .clone()
        .unwrap_or_else(|| target_text(reply.completed(&request.target)));
    Ok((name, reply))
}

pub(super) fn set_weight(arguments: &WeightArguments) -> Result<(), ErrorReport> {
    let further = arguments.further_weights().into_iter();
    let further = further.map(|(name, weight)| Ok((valid_target(parse_backend(name))?, weight.0)));
    let setting = OverrideSetting::Weight(arguments.weight.0);
    let request = OverrideRequest {
        further_weights: further.collect::<Result<_, Failure>>()?,
        ..new_request(
            parse_backend(&arguments.backend),
            setting,
            &arguments.common,
        )?
    };
    let server = admin_target::target_with_token(&arguments.common.node)?;
    let reply = set(&server, &request, None, &arguments.common)?;
    let further = request.further_weights.iter().map(|(_, weight)| *weight);
    let weights = std::iter::once(arguments.weight.0).chain(further);
    for (target, _) in request
        .targets()
        .zip(weights)
        .filter(|(_, weight)| *weight == Some(0))
    {
        let name = target_text(reply.completed(target));
        let status = admin::fetch_status_of(&server, &name)?;
        warn_of_last_backend(&status, &name, |target| format!("weight {target} default"));
    }
    Ok(())
}

pub(super) fn move_vip(arguments: &MoveArguments) -> Result<(), ErrorReport> {
    let server = admin_target::target_with_token(&arguments.common.node)?;
    let setting = OverrideSetting::Holder(arguments.node.clone());
    let mut request = new_request(parse_vip(&arguments.vip), setting, &arguments.common)?;
    let goal = match arguments.node.clone() {
        Some(node) => {
            request.duration.get_or_insert(MOVE_DURATION);
            Goal::Moved {
                vip: arguments.vip.clone(),
                node,
            }
        }
        None => Goal::Home(arguments.vip.clone()),
    };
    set(&server, &request, Some(goal), &arguments.common).map(drop)
}

pub(super) fn block(is_blocked: bool, arguments: &BlockArguments) -> Result<(), ErrorReport> {
    // This error has a hint of its own.
    parse_blocked_network(&arguments.client)?;
    let target = parse_client(&arguments.client, arguments.service.as_deref());
    let server = admin_target::target_with_token(&arguments.common.node)?;
    let request = OverrideRequest {
        owner: owner(arguments.owner.as_deref())?,
        ..new_request(
            target,
            OverrideSetting::Blocked(is_blocked),
            &arguments.common,
        )?
    };
    set(&server, &request, None, &arguments.common).map(drop)
}

fn new_request(
    target: Result<OverrideTarget, String>,
    setting: OverrideSetting,
    arguments: &OverrideArguments,
) -> Result<OverrideRequest, Failure> {
    let request = OverrideRequest::new(valid_target(target)?, setting);
    let duration = arguments.duration.as_deref().map(parse_override_duration);
    Ok(OverrideRequest {
        duration: duration.transpose().map_err(|error| {
            Failure::new(
                format!("`--for`: {error}"),
                "use a duration such as `30m` or `2h`",
            )
        })?,
        force: arguments.force,
        reason: reason(arguments.reason.as_deref())?,
        ..request
    })
}

fn valid_target(parsed: Result<OverrideTarget, String>) -> Result<OverrideTarget, Failure> {
    let hint = "`chinthe status` lists services, backends, nodes and VIPs";
    parsed.map_err(|error| Failure::new(error, hint))
}

fn reason(text: Option<&str>) -> Result<Option<String>, Failure> {
    (text.map(parse_reason).transpose())
        .map_err(|error| Failure::new(format!("`--reason`: {error}"), "use one short line"))
}

fn owner(text: Option<&str>) -> Result<Option<String>, Failure> {
    let hint = "use a short name, such as `deploy`";
    (text.map(parse_owner).transpose())
        .map_err(|error| Failure::new(format!("`--owner`: {error}"), hint))
}

/// Sets an override, and waits for its `goal` if it moves VIPs.
fn set(
    node: &AdminServer,
    request: &OverrideRequest,
    goal: Option<Goal>,
    arguments: &OverrideArguments,
) -> Result<OverrideReply, ErrorReport> {
    let before = goal
        .is_some()
        .then(|| admin::fetch_status_of(node, ""))
        .transpose()?;
    let reply = send(node, request, arguments.json)?;
    // A node that another owner still drains gets no VIP back.
    let goal = goal.filter(|goal| !(matches!(goal, Goal::Ready(_)) && reply.keeps_out()));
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
        text_output(arguments.json),
    )?;
    Ok(reply)
}

/// Sends a request, and prints the reply.
fn send(
    node: &AdminServer,
    request: &OverrideRequest,
    is_json: bool,
) -> Result<OverrideReply, ErrorReport> {
    let reply = admin::set_override(node, request)?;
    if is_json {
        let json =
            serde_json::to_string_pretty(&reply).expect("text and numbers can be written as JSON");
        print(&format!("{json}\n"))?;
    } else {
        for target in request.targets().map(|target| reply.completed(target)) {
            let mut entries = reply.overrides.entries.clone();
            if !request.further_weights.is_empty() {
                entries.retain(|OverrideEntry { target: other, .. }| {
                    other == target || target.includes(other) || other.includes(target)
                });
            }
            print(&summary(target, &entries, reply.owner.as_deref()))?;
        }
        if let Some(ended) = reply.ended {
            print(&format!("connections ended: {ended}\n"))?;
        }
    }
    for warning in &reply.warnings {
        print_error(&warning_text(warning));
    }
    Ok(reply)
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
