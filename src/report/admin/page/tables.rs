//! The tables of the overrides and of the nodes.

use maud::{Markup, html};

use super::Page;
use super::controls::node_menu;
use super::phrases::{member_state, or_dash, until};
use super::selection::FIRST_ROWS;
use crate::status::{Member, Override, Status, Vip, VipState};

/// The page has this many overrides at most.
const MAX_OVERRIDES: usize = 100;

/// One row for each override, the first ones open and the others folded away.
pub(super) fn overrides(status: &Status) -> Markup {
    let all = &status.overrides;
    let (first, others) = all[..all.len().min(MAX_OVERRIDES)].split_at(all.len().min(FIRST_ROWS));
    let table = |entries: &[Override]| {
        html! {
            div.wide tabindex="0" role="region" aria-label=(format!("Overrides from {}", entries[0].target)) {
                table {
                    thead {
                        tr { @for title in ["Target", "Setting", "Until", "Owner", "By", "Reason"] { th scope="col" { (title) } } }
                    }
                    tbody {
                        @for entry in entries {
                            tr {
                                th scope="row" { (entry.target) }
                                td { (entry.setting) }
                                td data-label="Until" { (until(entry.until)) }
                                td data-label="Owner" { (or_dash(entry.owner.as_deref().unwrap_or_default())) }
                                td.text data-label="By" { (entry.author.as_deref().unwrap_or("an operator")) " on " (entry.by) }
                                td.text data-label="Reason" { (or_dash(entry.reason.as_deref().unwrap_or_default())) }
                            }
                        }
                    }
                }
            }
        }
    };
    html! {
        section #overrides aria-labelledby="overrides-title" hidden[first.is_empty()] {
            h2 #overrides-title { "Overrides" }
            @if !first.is_empty() { (table(first)) }
            @if !others.is_empty() {
                details #more-overrides {
                    summary { (all.len() - first.len()) " more" }
                    (table(others))
                    @if all.len() > MAX_OVERRIDES { p.remark { code { "chinthe status" } " has all of them." } }
                }
            }
        }
    }
}

/// One row for each node, with its priority for each VIP.
pub(super) fn nodes(page: &Page<'_>) -> Markup {
    let status = page.status;
    html! {
        section #nodes aria-labelledby="nodes-title" {
            h2 #nodes-title { "Nodes" }
            div.wide tabindex="0" role="region" aria-labelledby="nodes-title" {
                table {
                    thead {
                        tr {
                            th scope="col" { "Node" }
                            th scope="col" { "State" }
                            @for vip in &status.vips { th scope="col" { small { "priority for " } (vip.name) } }
                            th scope="col" { "Address" }
                            th scope="col" { "Version" }
                            th scope="col" { "Configuration" }
                            td {}
                        }
                    }
                    tbody {
                        @for member in &status.members {
                            tr id=(format!("member-{}", member.name)) {
                                th scope="row" { (member.name) @if member.own { " " small { "(this node)" } } }
                                td { (member_state(member)) }
                                @for vip in &status.vips { (priority(vip, member)) }
                                td data-label="Address" { (member.address) }
                                td data-label="Version" { (or_dash(&member.version)) }
                                td data-label="Configuration" { code title=(member.config) { (or_dash(member.config.get(..8).unwrap_or(&member.config))) } }
                                td.action { (node_menu(member, page.may)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// A node's priority for a VIP, and whether it holds the VIP.
fn priority(vip: &Vip, member: &Member) -> Markup {
    let holds = vip.holder.as_ref() == Some(&member.name);
    // Split brain: this node is active, although it knows another node as the holder.
    let also_holds = member.own && vip.state == VipState::Active && !holds;
    let base = member
        .own
        .then(|| format!("base priority {}", vip.base_priority));
    html! {
        @match vip.candidates.iter().find(|candidate| candidate.node == member.name) {
            Some(candidate) => {
                td.holds[holds].conflict[also_holds].ineligible[!candidate.eligible] title=[base] data-label=(vip.name) {
                    b { (candidate.effective_priority) }
                    @if holds || also_holds { " holder" }
                    @else if candidate.eligible { " backup" }
                    @else { " not eligible" }
                }
            }
            None => td.ineligible { "–" },
        }
    }
}
