//! The menus and the dialog for operators. They need the script, and a token.

use std::collections::BTreeMap;

use jiff::Timestamp;
use maud::{Markup, html};

use super::Page;
use super::phrases::with_names;
use crate::admin::overrides::{OverrideList, OverrideRequest, OverrideSetting};
use crate::status::goal::Goal;
use crate::status::{AdminState, Backend, Member, Service, Status, Vip};
use chinthe_core::OverrideTarget;

/// Whether the reader of the page may send a request.
pub(super) type May<'a> = &'a dyn Fn(&OverrideRequest) -> bool;

/// An entry of a menu: its name in the script, and what it sets.
pub(super) type Offer = (&'static str, OverrideSetting);

const STATES: [Offer; 3] = [
    ("drain", OverrideSetting::State(AdminState::Drain)),
    ("maint", OverrideSetting::State(AdminState::Maint)),
    ("ready", OverrideSetting::State(AdminState::Ready)),
];

/// The names of the `offers` that the reader may apply to `target`, separated by spaces. `None` without any.
pub(super) fn allowed(
    target: &OverrideTarget,
    offers: impl IntoIterator<Item = Offer>,
    may: May<'_>,
) -> Option<String> {
    let names = offers.into_iter().filter_map(|(name, setting)| {
        may(&OverrideRequest::new(target.clone(), setting)).then_some(name)
    });
    Some(names.collect::<Vec<_>>().join(" ")).filter(|names| !names.is_empty())
}

/// The button that opens the menu with these `actions`.
fn menu(kind: &str, name: &str, actions: Option<String>) -> Markup {
    html! {
        @if let Some(actions) = actions {
            button.menu data-kind=(kind) data-name=(name) data-actions=(actions) aria-label=(format!("actions for {name}")) {}
        }
    }
}

pub(super) fn node_menu(member: &Member, may: May<'_>) -> Markup {
    let target = OverrideTarget::Node {
        node: member.name.clone(),
    };
    menu("node", &member.name, allowed(&target, STATES, may))
}

pub(super) fn backend_menu(service: &Service, backend: &Backend, may: May<'_>) -> Markup {
    let target = OverrideTarget::Backend {
        service: service.name.clone(),
        backend: backend.name.clone(),
    };
    let switch =
        (backend.is_writer == Some(false)).then_some(("switch", OverrideSetting::Writer(true)));
    let actions = allowed(&target, STATES.into_iter().chain(switch), may);
    menu(
        "backend",
        &format!("{}/{}", service.name, backend.name),
        actions,
    )
}

/// The dialog offers each other candidate. The node decides whether that one can take the VIP.
pub(super) fn vip_menu(vip: &Vip, page: &Page<'_>) -> Markup {
    let mut others = Vec::from_iter(&vip.candidates);
    others.retain(|candidate| vip.holder.as_ref() != Some(&candidate.node));
    others.sort_by_key(|candidate| !candidate.eligible);
    let others: Vec<&str> = others.iter().map(|candidate| &*candidate.node).collect();
    let offers = [
        (!others.is_empty()).then_some("move"),
        destination(vip, page.overrides).map(|_| "home"),
    ];
    let offers = offers
        .into_iter()
        .flatten()
        .map(|name| (name, OverrideSetting::Holder(None)));
    let target = OverrideTarget::Vip {
        vip: vip.name.clone(),
    };
    html! {
        @if let Some(actions) = allowed(&target, offers, page.may) {
            // `data-nodes` can be separated by spaces, because names contain none.
            button.menu data-kind="vip" data-name=(vip.name) data-actions=(actions) data-nodes=(others.join(" "))
                aria-label=(format!("actions for {}", vip.name)) {}
        }
    }
}

/// The node to which an operator has moved the VIP, and the end of that override.
pub(super) fn destination<'a>(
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

/// The filter for backends, and the form for the token.
pub(super) fn forms(has_token: bool) -> Markup {
    html! {
        section #controls hidden aria-label="Filter and actions" {
            input #filter type="search" autocomplete="off" placeholder="Find a backend" aria-label="Find a backend";
            @if has_token {
                form {
                    input type="password" name="token" autocomplete="off" required placeholder="Token" aria-label="Token";
                    button { "Use" }
                }
                button #forget type="button" { "Forget the token" }
            } @else {
                small title="Actions need [[admin.token]] or admin.token_file, and a port that accepts changes." { "read-only" }
            }
        }
    }
}

/// The menu of a row, the dialog that asks for confirmation, and the place of its result.
pub(super) fn dialog() -> Markup {
    html! {
        div #menu popover role="menu" {}
        div #notice { p #result role="status" {} button #dismiss type="button" aria-label="Close the message" { "×" } }
        dialog #confirm aria-labelledby="confirm-title" {
            form {
                h2 #confirm-title {}
                p #confirm-effect {}
                label { "To " select #confirm-node {} }
                label {
                    "For " select #confirm-duration {
                        option value="" { "an unlimited time" }
                        @for duration in ["10m", "30m", "2h", "8h"] { option value=(duration) { (duration) } }
                    }
                }
                label { "Reason " input #confirm-reason type="text" autocomplete="off" autofocus; }
                label { input #confirm-force type="checkbox"; " Force: also against a refusal, or the overrides of other owners" }
                p #confirm-verdict aria-live="polite" {}
                p.choice {
                    button #confirm-no type="button" { "Cancel" }
                    button #confirm-yes { "Confirm" }
                }
            }
        }
    }
}
