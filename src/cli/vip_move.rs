//! The wait for VIPs that move because of an override.
//!
//! The command only reads the status, again and again. So Ctrl-C ends the wait and nothing else.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use chinthe_config::{ErrorReport, Failure};
use chinthe_report::admin::{self, AdminServer};
use chinthe_report::status::goal::{BLOCKED_TIMEOUT, Delay, Goal, MOVE_TIMEOUT, candidate, holder};
use chinthe_report::status::{Candidate, Status, Vip};

/// The limit if the node does not answer.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two requests grows from the first value to the second one.
const PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(200));

/// Prints the progress of a command.
pub(super) type TextOutput = fn(&str) -> Result<(), ErrorReport>;

/// Waits until the status of `target` shows the goal, and prints the new holders. `before` is
/// from before the override. If the override `is_forced`, a VIP may stay without a holder.
pub(super) fn await_goal(
    goal: &Goal,
    target: &AdminServer,
    before: &Status,
    is_forced: bool,
    say: TextOutput,
) -> Result<(), ErrorReport> {
    let began = Instant::now();
    loop {
        // A node can be without an answer for a moment, for example during an upgrade.
        let status = admin::fetch_status_of(target, "");
        let delay = match &status {
            Ok(status) => goal.delay(before, status),
            Err(error) => Some(Delay {
                is_blocked: false,
                text: error.to_string(),
            }),
        };
        let waited = began.elapsed();
        let timeout = |delay: &Delay| match &status {
            Ok(_) if delay.is_blocked => BLOCKED_TIMEOUT,
            Ok(_) => MOVE_TIMEOUT,
            Err(_) => ANSWER_TIMEOUT,
        };
        if delay.as_ref().is_none_or(|delay| waited >= timeout(delay)) {
            say(&status
                .map(|status| new_holders(before, &status))
                .unwrap_or_default())?;
            return match delay {
                Some(Delay {
                    is_blocked: true,
                    text,
                }) if is_forced => say(&format!("note: {text}\n")),
                Some(delay) => report(goal, &delay, say),
                None if matches!(goal, Goal::Drained(_)) && !is_forced => {
                    find_unreachable_holder(target, before)
                        .map_or(Ok(()), |delay| report(goal, &delay, say))
                }
                None => Ok(()),
            };
        }
        std::thread::park_timeout((waited / 10).clamp(PAUSES.0, PAUSES.1));
    }
}

fn report(
    goal: &Goal,
    Delay { is_blocked, text }: &Delay,
    say: TextOutput,
) -> Result<(), ErrorReport> {
    let hint = match goal {
        _ if goal.is_end() && *is_blocked => {
            return say(&format!("note: {text}\n"));
        }
        Goal::Ready(_) | Goal::Home(_) => "the override has ended; see `chinthe status`".to_owned(),
        Goal::Drained(node) => {
            format!("the node stays drained; `chinthe ready --node {node}` ends that")
        }
        Goal::Moved { vip, node } => {
            format!(
                "`{node}` takes the VIP as soon as it can; `chinthe move {vip} --home` prevents that"
            )
        }
    };
    Err(Failure::new(text, hint).into())
}

/// Waits for the first path checks of the new holders, and returns a failure. A firewall's rules for
/// the VIP's own address show only then.
fn find_unreachable_holder(target: &AdminServer, before: &Status) -> Option<Delay> {
    // An old holder with open connections can't check forwarded services.
    if before.services.iter().any(|service| service.is_forwarded) {
        return None;
    }
    let passes = |vip: &Vip| {
        vip.path_checks
            .values()
            .any(|verdict| *verdict == chinthe_core::Verdict::Up)
    };
    let began = Instant::now();
    loop {
        let status = admin::fetch_status_of(target, "").ok()?;
        let mut pairs = before
            .vips
            .iter()
            .zip(&status.vips)
            .filter(|(_, vip)| !vip.moves_externally);
        let (_, vip) =
            pairs.find(|(old, new)| old.holder != new.holder && passes(old) && !passes(new))?;
        if began.elapsed() >= BLOCKED_TIMEOUT {
            let text = format!(
                "the path check of the new holder of `{}` {}",
                vip.name,
                vip.path_text()?
            );
            return Some(Delay {
                is_blocked: true,
                text,
            });
        }
        std::thread::park_timeout((began.elapsed() / 10).clamp(PAUSES.0, PAUSES.1));
    }
}

/// Prints how many connections remain on a drained node. With `waits`, returns when they have ended.
pub(super) fn report_connections(
    target: &AdminServer,
    node: &str,
    waits: bool,
    say: TextOutput,
) -> Result<(), ErrorReport> {
    let began = Instant::now();
    let mut answered_at = began;
    let mut printed = None;
    loop {
        match admin::fetch_status_of(target, "") {
            Ok(status) => {
                answered_at = Instant::now();
                let roles: Vec<&Candidate> = status
                    .vips
                    .iter()
                    .filter_map(|vip| candidate(vip, node))
                    .collect();
                if roles.iter().any(|role| role.eligible) {
                    let message = format!("`{node}` is no longer drained");
                    return Err(Failure::new(
                        message,
                        "`chinthe events` shows what has ended the drain",
                    )
                    .into());
                }
                let draining: Vec<_> = roles.iter().filter(|role| role.in_ring).collect();
                let count: Option<u64> = draining
                    .iter()
                    .map(|role| role.draining_connections.map(u64::from))
                    .sum();
                let is_last = draining.is_empty() || !waits;
                match count {
                    Some(count) if printed.is_none() || is_last && printed != Some(count) => {
                        say(&format!("open connections on {node}: {count}\n"))?;
                        printed = Some(count);
                    }
                    None if printed.is_none() && began.elapsed() >= ANSWER_TIMEOUT => {
                        let message = format!("`{node}` has not counted its connections");
                        return Err(
                            Failure::new(message, "see `chinthe status` on that node").into()
                        );
                    }
                    _ => {}
                }
                if is_last && count.is_some() {
                    return Ok(());
                }
            }
            Err(error) if answered_at.elapsed() >= ANSWER_TIMEOUT => return Err(error.into()),
            // A node can be without an answer for a moment, for example during an upgrade.
            Err(_) => {}
        }
        std::thread::park_timeout((began.elapsed() / 10).clamp(PAUSES.0, PAUSES.1));
    }
}

/// One line for each node that has received VIPs.
fn new_holders(before: &Status, status: &Status) -> String {
    let mut received: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for vip in &status.vips {
        if let Some(node) = vip
            .holder
            .as_ref()
            .filter(|node| holder(before, &vip.name) != Some(node))
        {
            received.entry(node).or_default().push(&vip.name);
        }
    }
    let lines: Vec<String> = received
        .iter()
        .map(|(node, vips)| format!("{node} now holds {}\n", vips.join(", ")))
        .collect();
    lines.concat()
}
