//! `/api/v1/usage`, and the `wait` of a change: requests that watch the status for a while.

use std::time::Duration;

use hyper::StatusCode;
use tokio::time::{Instant, sleep};

use super::context::Client;
use super::daemon::{Daemon, refresh};
use super::http::{Reply, json, parameter, problem};
use super::overrides::{
    OverrideReply, OverrideRequest, OverrideSetting, parse_backend, target_text,
};
use crate::status::backend_goal::{POLL_INTERVAL, Rise, Usage, named_backends};
use crate::status::goal::{BLOCKED_TIMEOUT, Goal, MOVE_TIMEOUT, candidate};
use crate::status::{AdminState, ClientFilter, Connection, MemberState, Status};
use chinthe_core::OverrideTarget;

/// After this time, the status counts each connection that began before. The other nodes' counts are
/// about two seconds old.
const COUNT_DELAY: Duration = Duration::from_secs(3);
/// A count gives up after this time, for example while an upgrade moves connections.
pub(super) const COUNT_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) async fn usage(query: &str, daemon: &dyn Daemon) -> Result<Reply, Reply> {
    let name = parameter(query, "backend").unwrap_or_default();
    let target = parse_backend(&name).map_err(|error| problem(StatusCode::BAD_REQUEST, &error))?;
    let backend = backend_name(&target);
    if named_backends(&status_about(&target, daemon), &backend)
        .next()
        .is_none()
    {
        let detail = format!("there is no backend `{backend}`");
        return Err(problem(StatusCode::NOT_FOUND, &detail));
    }
    let usage = count(&target, daemon).await.ok_or_else(|| {
        let detail = "the nodes have not counted their connections in time";
        problem(StatusCode::SERVICE_UNAVAILABLE, detail)
    })?;
    Ok(json(&usage))
}

/// `SERVICE/BACKEND` or `*/BACKEND`, also for an address. Empty for other targets.
fn backend_name(target: &OverrideTarget) -> String {
    match target {
        OverrideTarget::Address {
            service, backend, ..
        } => format!("{service}/{backend}"),
        _ if target.is_backend() => target_text(target),
        _ => String::new(),
    }
}

pub(super) fn status_about(target: &OverrideTarget, daemon: &dyn Daemon) -> Status {
    daemon.status_of_backend(&backend_name(target))
}

/// Counts the connections to a backend or an address. Before the result is 0, the nodes' lists confirm
/// that, or else the status keeps showing it until its counts are newer than the question.
async fn count(target: &OverrideTarget, daemon: &dyn Daemon) -> Option<Usage> {
    let (name, began) = (target_text(target), Instant::now());
    let mut counts_from = began;
    while began.elapsed() < COUNT_TIMEOUT {
        refresh(daemon).await;
        let status = status_about(target, daemon);
        let usage = Usage::in_status(&status, &name);
        if usage.open > 0 {
            return Some(usage);
        }
        let is_current =
            counts_from.elapsed() >= COUNT_DELAY + Duration::from_millis(status.age_ms);
        match search_lists(target, &status, daemon).await {
            Listed::Open(open) => return Some(Usage { open, ..usage }),
            Listed::Unknown if is_current => return Some(usage),
            // The status has no newer counts of these nodes either.
            Listed::Silent(nodes) if is_current => {
                let unreachable = [usage.unreachable, nodes].concat();
                return Some(Usage {
                    unreachable,
                    ..usage
                });
            }
            Listed::Unknown | Listed::Silent(_) => {}
            Listed::Moving => counts_from = Instant::now(),
        }
        sleep(POLL_INTERVAL).await;
    }
    None
}

/// What the nodes' lists of connections show of a server.
enum Listed {
    Open(u64),
    /// They have none of its connections, but may lack some.
    Unknown,
    /// They have none of its connections, and these running nodes don't answer.
    Silent(Vec<String>),
    /// An upgrade is moving connections, which no node counts meanwhile.
    Moving,
}

async fn search_lists(target: &OverrideTarget, status: &Status, daemon: &dyn Daemon) -> Listed {
    let filter = ClientFilter {
        service: target.service().map(str::to_owned),
        ..ClientFilter::default()
    };
    let Ok(Ok(list)) = daemon.connections(filter).await else {
        return Listed::Unknown;
    };
    let is_own = |one: &&Connection| {
        let service = one.service.as_deref().unwrap_or_default();
        one.backend_address.is_some_and(|used| target.covers(used))
            && one
                .backend
                .as_ref()
                .is_some_and(|name| target.names_backend(service, name))
    };
    let open = list.connections.iter().filter(is_own).count() as u64;
    let runs = |node: &str| {
        let mut members = status.members.iter();
        members.any(|member| {
            member.name == node && matches!(member.state, MemberState::Alive | MemberState::Suspect)
        })
    };
    // A client without a backend may be connecting to this one.
    let is_whole = !list.truncated
        && !list.missing.iter().any(|missing| runs(&missing.node))
        && list
            .connections
            .iter()
            .all(|one| one.backend_address.is_some());
    let silent: Vec<_> = list.silent.into_iter().filter(|node| runs(node)).collect();
    let is_forwarded =
        (status.services.iter()).any(|one| one.is_forwarded && !one.backends.is_empty());
    match open {
        0 if list.is_incomplete => Listed::Moving,
        0 if !silent.is_empty() => Listed::Silent(silent),
        0 if !is_whole => Listed::Unknown,
        0 if is_forwarded && daemon.is_unforwarded(target.clone()).await != Ok(true) => {
            Listed::Unknown
        }
        open => Listed::Open(open),
    }
}

/// Returns when a change has had the effect that its command waits for. `before` is the status from
/// before the change. The error says what has not happened.
pub(super) async fn await_effect(
    request: &OverrideRequest,
    reply: &OverrideReply,
    before: &Status,
    client: &Client,
    daemon: &dyn Daemon,
) -> Result<(), String> {
    let target = reply.completed(&request.target);
    let (name, began) = (target_text(target), Instant::now());
    let next_status = async || {
        // The connection of a client that waits is not idle.
        client.last_active.set(Instant::now());
        sleep(POLL_INTERVAL).await;
        refresh(daemon).await;
        status_about(target, daemon)
    };
    let is_return = match request.settings[0] {
        OverrideSetting::State(state) => state == AdminState::Ready,
        OverrideSetting::Registered(is_added) => is_added,
        OverrideSetting::Holder(_) => false,
        OverrideSetting::Weight(_) | OverrideSetting::Blocked(_) | OverrideSetting::Writer(_) => {
            return Ok(());
        }
    };
    if is_return && reply.keeps_out() {
        return Err(format!("`{name}` stays out of service"));
    }
    let goal = match (target, &request.settings[0]) {
        (OverrideTarget::Node { node }, _) if is_return => Goal::Ready(node.clone()),
        (OverrideTarget::Node { node }, _) => Goal::Drained(node.clone()),
        (OverrideTarget::Vip { vip }, OverrideSetting::Holder(Some(node))) => Goal::Moved {
            vip: vip.clone(),
            node: node.clone(),
        },
        (OverrideTarget::Vip { vip }, _) => Goal::Home(vip.clone()),
        _ if is_return => {
            let mut rise = Rise::new(&name, before);
            while !(rise.is_over(&next_status().await, began.elapsed()))
                .map_err(|one| one.message)?
            {}
            return Ok(());
        }
        _ => loop {
            if let Some(usage) = count(target, daemon).await {
                usage.check(&name, before).map_err(|one| one.message)?;
                if usage.open == 0 {
                    return Ok(());
                }
            }
            next_status().await;
        },
    };
    let mut status = status_about(target, daemon);
    while let Some(delay) = goal.delay(before, &status) {
        if delay.is_blocked
            && began.elapsed() >= BLOCKED_TIMEOUT
            && (request.force || goal.is_end())
        {
            break;
        }
        if began.elapsed()
            >= if delay.is_blocked {
                BLOCKED_TIMEOUT
            } else {
                MOVE_TIMEOUT
            }
        {
            return Err(delay.text);
        }
        status = next_status().await;
    }
    while let Goal::Drained(node) = &goal {
        let roles = || status.vips.iter().filter_map(|vip| candidate(vip, node));
        if roles().any(|role| role.eligible) {
            return Err(format!("`{node}` is no longer drained"));
        }
        if !roles().any(|role| role.in_ring) {
            break;
        }
        status = next_status().await;
    }
    Ok(())
}
