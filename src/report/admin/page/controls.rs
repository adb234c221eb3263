//! The buttons for operators. They need a script and the token, and are hidden until the operator
//! enters it.

use std::collections::BTreeMap;

use jiff::Timestamp;
use maud::{Markup, html};

use super::with_names;
use crate::admin::overrides::{OverrideList, OverrideSetting};
use crate::status::goal::Goal;
use crate::status::{AdminState, Status, Vip};
use chinthe_core::MAX_OVERRIDE_TEXT;
use chinthe_core::OverrideTarget;

/// The buttons that set a node or a backend to drain, maint or ready. The dialog shows `warning`
/// before the first two.
pub(super) fn state_buttons(kind: &str, name: &str, warning: Option<&str>) -> Markup {
    html! {
        @for state in [AdminState::Drain, AdminState::Maint, AdminState::Ready] {
            button type="button" data-kind=(kind) data-name=(name) data-state=(state.as_str())
                data-warning=[warning.filter(|_| state != AdminState::Ready)]
                aria-label=(format!("{} {name}", state.as_str())) { (state.as_str()) }
        }
    }
}

/// The node to which an operator has moved the VIP, and the end of that override.
fn destination<'a>(
    vip: &Vip,
    overrides: &'a OverrideList,
) -> Option<(&'a String, Option<Timestamp>)> {
    let elected_as = vip.leader.as_ref().unwrap_or(&vip.name);
    overrides
        .entries
        .iter()
        .find_map(|entry| match (&entry.target, &entry.setting) {
            (OverrideTarget::Vip { vip: name }, OverrideSetting::Holder(Some(node)))
                if name == elected_as =>
            {
                Some((node, entry.expires))
            }
            _ => None,
        })
}

/// One line for each drain of a node and each move that has not had its effect yet. The script
/// reports an action as done when its line is gone.
pub(super) fn pending(status: &Status, overrides: &OverrideList) -> Markup {
    let drains =
        overrides
            .entries
            .iter()
            .filter_map(|entry| match (&entry.target, &entry.setting) {
                (OverrideTarget::Node { node }, OverrideSetting::State(state))
                    if *state != AdminState::Ready =>
                {
                    Some((format!("pending-node-{node}"), Goal::Drained(node.clone())))
                }
                _ => None,
            });
    // Several owners can drain one node.
    let drains: BTreeMap<_, _> = drains.collect();
    let moves = status.vips.iter().filter_map(|vip| {
        let (node, _) = destination(vip, overrides)?;
        let goal = Goal::Moved {
            vip: vip.name.clone(),
            node: node.clone(),
        };
        Some((format!("pending-vip-{}", vip.name), goal))
    });
    html! {
        section #pending {
            @for (id, goal) in drains.into_iter().chain(moves) {
                @if let Some(delay) = goal.delay(status, status) { p.doubt id=(id) { (with_names(&delay.text)) } }
            }
        }
    }
}

/// The destination of a move, and the button for one.
pub(super) fn move_button(vip: &Vip, overrides: &OverrideList) -> Markup {
    let preferred = destination(vip, overrides);
    let others: Vec<&str> = vip
        .candidates
        .iter()
        .filter(|candidate| candidate.eligible && vip.holder.as_ref() != Some(&candidate.node))
        .map(|candidate| candidate.node.as_str())
        .collect();
    let disabled = others.is_empty() && preferred.is_none();
    html! {
        @if let Some((node, expires)) = preferred {
            p.more {
                "moved to " strong { (node) } " by an operator"
                @if let Some(expires) = expires { ", until " time { (format!("{expires:.0}")) } }
            }
        }
        p.action {
            // `data-nodes` can be separated by spaces, because names contain none.
            button type="button" data-kind="vip" data-name=(vip.name) data-state="move"
                data-nodes=(others.join(" ")) data-moved[preferred.is_some()] disabled[disabled]
                title=[disabled.then_some("no other node can hold it")]
                aria-label=(format!("move {}", vip.name)) { "move" }
        }
    }
}

/// The filter for backends, and the form for the token.
pub(super) fn forms(has_token: bool) -> Markup {
    html! {
        section #controls hidden aria-label="Filter and actions" {
            @if has_token {
                form {
                    label { "Token " input type="password" name="token" autocomplete="off" required; }
                    button { "Show buttons" }
                }
                button #forget type="button" { "Forget the token" }
            } @else {
                small { "No actions: this node has neither " code { "[[admin.token]]" } " nor " code { "admin.token_file" } ", or this port is read-only." }
            }
            label { "Find a backend " input #filter type="search" autocomplete="off"; }
        }
    }
}

/// The dialog that asks for confirmation, and the place of its result.
pub(super) fn dialog() -> Markup {
    html! {
        p #result role="status" {}
        dialog #confirm aria-labelledby="confirm-title" {
            h2 #confirm-title {}
            p #confirm-effect {}
            p #confirm-warning.bad {}
            label { "To " select #confirm-node {} }
            label {
                "For " select #confirm-duration {
                    option value="" { "an unlimited time" }
                    @for duration in ["10m", "30m", "2h", "8h"] { option value=(duration) { (duration) } }
                }
            }
            label { "Reason " input #confirm-reason type="text" maxlength=(MAX_OVERRIDE_TEXT) autocomplete="off"; }
            label { input #confirm-force type="checkbox"; " Force: also against a refusal, or the overrides of other owners" }
            p.choice {
                button #confirm-no type="button" { "Cancel" }
                button #confirm-yes type="button" { "Confirm" }
            }
        }
    }
}
