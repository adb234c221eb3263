//! The buttons for operators. They need a script and the token, and are hidden until the operator
//! enters it.

use maud::{Markup, html};

use crate::admin::overrides::{OverrideList, OverrideSetting};
use crate::status::{AdminState, Vip};
use chinthe_core::OverrideTarget;

/// The buttons that set a node or a backend to drain, maint or ready.
pub(super) fn state_buttons(kind: &str, name: &str) -> Markup {
    html! {
        @for state in [AdminState::Drain, AdminState::Maint, AdminState::Ready] {
            button type="button" data-kind=(kind) data-name=(name) data-state=(state.as_str())
                aria-label=(format!("{} {name}", state.as_str())) { (state.as_str()) }
        }
    }
}

/// The node to which an operator has moved the VIP, and the button to move it.
pub(super) fn move_button(vip: &Vip, overrides: &OverrideList) -> Markup {
    let elected_as = vip.leader.as_ref().unwrap_or(&vip.name);
    let preferred =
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
            });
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

/// The form for the token, and the dialog that asks for confirmation.
pub(super) fn section(has_token: bool) -> Markup {
    html! {
        section #controls hidden aria-labelledby="controls-title" {
            h2 #controls-title { "Actions" }
            @if has_token {
                form {
                    label { "Token " input type="password" name="token" autocomplete="off" required; }
                    button { "Show buttons" }
                }
            } @else {
                p { "Actions are disabled: " code { "admin.token_file" } " is not set on this node, or this port is read-only." }
            }
            p #result role="status" {}
        }
        dialog #confirm aria-labelledby="confirm-title" {
            h2 #confirm-title {}
            p #confirm-effect {}
            label { "To " select #confirm-node {} }
            label {
                "For " select #confirm-duration {
                    option value="" { "an unlimited time" }
                    @for duration in ["10m", "30m", "2h", "8h"] { option value=(duration) { (duration) } }
                }
            }
            p.choice {
                button #confirm-no type="button" { "Cancel" }
                button #confirm-yes type="button" { "Confirm" }
            }
        }
    }
}
