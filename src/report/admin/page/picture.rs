//! The picture of the cluster: each VIP above its holder, the nodes, and the services behind them. A
//! cluster that is too large for it gets a table of its VIPs.

use std::collections::BTreeMap;

use jiff::Timestamp;
use maud::{Markup, html};
use serde_json::Value;

use super::Page;
use super::controls::{destination, node_menu, vip_menu};
use super::phrases::{duration, member_state, until};
use super::services::backend_counts;
use crate::status::{AdminState, HISTORY_LENGTH, Member, Service, Status, Verdict, Vip, list};

const MAX_NODES: usize = 10;
const MAX_VIPS: usize = 6;
/// The picture has this many services. Those with an outage come first.
const MAX_SERVICES: usize = 10;
/// A service with more backends has no dot for each.
const MAX_DOTS: usize = 16;

/// Whether the cluster is small enough for the picture.
pub(super) fn fits(status: &Status) -> bool {
    status.members.len() + status.missing_nodes.len() <= MAX_NODES && status.vips.len() <= MAX_VIPS
}

pub(super) fn cluster(page: &Page<'_>) -> Markup {
    let status = page.status;
    let is_placed = |vip: &Vip| status.members.iter().any(|member| holds(member, vip));
    html! {
        section #cluster aria-label="Cluster" {
            @if fits(status) {
                div.vacant { @for vip in status.vips.iter().filter(|vip| !is_placed(vip)) { (vip_card(vip, page)) } }
                div.hosts {
                    @for member in &status.members { (host(member, page)) }
                    @for node in &status.missing_nodes {
                        div.host { div.node { h3 { (node.name) } p { span.bad { "not seen" } } } }
                    }
                }
            } @else {
                (vip_table(page))
            }
            (services(status))
        }
    }
}

fn holds(member: &Member, vip: &Vip) -> bool {
    vip.holder.as_ref() == Some(&member.name)
}

/// The node that a VIP has left in the time of the plots, and when.
fn recent_move<'a>(vip: &Vip, page: &Page<'a>) -> Option<(&'a str, Timestamp)> {
    let mut records = page.events.iter().map(|line| &line.record);
    let latest = records.find(|record| {
        record.name() == "vip.moved"
            && record.fields.get("vip").and_then(Value::as_str) == Some(&vip.name)
    })?;
    let field = |name| latest.fields.get(name).and_then(Value::as_str);
    let is_recent = page.now.duration_since(latest.at).unsigned_abs() < HISTORY_LENGTH;
    let from = field("from").filter(|from| !from.is_empty())?;
    (is_recent && field("to") == vip.holder.as_deref()).then_some((from, latest.at))
}

/// A node below its VIPs, and below the outlines of those that have just left it.
fn host(member: &Member, page: &Page<'_>) -> Markup {
    let vips = || page.status.vips.iter();
    let is_holder = vips().any(|vip| holds(member, vip));
    let is_serving = vips().any(|vip| vip.share_of(&member.name) > 0.0);
    html! {
        div.host.holding[is_holder].serving[is_serving] id=(format!("host-{}", member.name)) {
            @for vip in vips() {
                @if holds(member, vip) {
                    (vip_card(vip, page))
                } @else if recent_move(vip, page).is_some_and(|(from, _)| from == member.name) {
                    p.former { (vip.name) " has moved to " (vip.holder.as_deref().unwrap_or_default()) }
                }
            }
            div.node {
                h3 { (member.name) @if member.own { " " small { "(this node)" } } }
                p { (member_state(member)) }
                (node_menu(member, page.may))
            }
        }
    }
}

fn vip_card(vip: &Vip, page: &Page<'_>) -> Markup {
    html! {
        article.vip.down[is_down(vip)] id=(format!("vip-{}", vip.name)) {
            h3 { (vip.name) " " span.address { (vip.addresses.join(" ")) } }
            p.holder { (holder(vip)) }
            (remarks(vip, page))
            (vip_menu(vip, page))
        }
    }
}

fn vip_table(page: &Page<'_>) -> Markup {
    html! {
        div.wide {
            table {
                thead { tr { @for title in ["VIP", "Addresses", "Holder", "Remarks"] { th { (title) } } td {} } }
                tbody {
                    @for vip in &page.status.vips {
                        tr.vip.down[is_down(vip)] id=(format!("vip-{}", vip.name)) {
                            th scope="row" { (vip.name) }
                            td.text { (vip.addresses.join(" ")) }
                            td.holder { (holder(vip)) }
                            td.text { (remarks(vip, page)) }
                            td.action { (vip_menu(vip, page)) }
                        }
                    }
                }
            }
        }
    }
}

fn holder(vip: &Vip) -> Markup {
    html! { strong { (vip.holder.as_deref().unwrap_or("no node")) } " holds it" }
}

fn remarks(vip: &Vip, page: &Page<'_>) -> Markup {
    html! {
        @match recent_move(vip, page) {
            Some((from, at)) => p.moved { "moved from " strong { (from) } " " (duration(at, page.now)) " ago" },
            None => p.more { "for " (duration(vip.holder_since, page.now)) },
        }
        @if let Some((node, expires)) = destination(vip, page.overrides) {
            p.more {
                "moved to " strong { (node) } " by an operator"
                @if expires.is_some() { ", until " (until(expires)) }
            }
        }
        @if let Some(shares) = vip.shares_text() { p.more { "shares: " (shares) } }
        @if let Some(open) = vip.local_connections_text() {
            p.more { "connections at the local ports " (list("", &vip.local_ports, ", ")) ": " (open) }
        }
        (outages(vip))
    }
}

/// Whether clients of the VIP are not served: it has no holder, or a service or a local program at it
/// has an outage.
fn is_down(vip: &Vip) -> bool {
    vip.holder.is_none() || !vip.service_outages.is_empty() || !vip.outages.is_empty()
}

/// One line for each cause of an outage at the VIP, with the names of what is down.
fn outages(vip: &Vip) -> Markup {
    let mut by_cause = BTreeMap::<_, Vec<_>>::new();
    for (name, outage) in vip.service_outages.iter().chain(&vip.outages) {
        by_cause.entry(outage).or_default().push(name);
    }
    html! {
        @for (outage, names) in by_cause {
            p.outage {
                strong { (list("", names.iter().take(MAX_SERVICES), ", ")) }
                @if names.len() > MAX_SERVICES { " and " (names.len() - MAX_SERVICES) " more" }
                @if names.len() == 1 { " is " } @else { " are " }
                (outage.text())
            }
        }
    }
}

fn services(status: &Status) -> Markup {
    let mut services: Vec<_> = status.services.iter().filter(|one| one.enabled).collect();
    let further = services.len().saturating_sub(MAX_SERVICES);
    if further > 0 {
        services.sort_by_key(|service| service.outage.is_none());
        services.truncate(MAX_SERVICES);
    }
    html! {
        @if !services.is_empty() {
            div.behind {
                @for service in services { (service_card(service, status.vips.len() > 1)) }
                @if further > 0 { a href="#services" { (further) " more services" } }
            }
        }
    }
}

fn service_card(service: &Service, names_vips: bool) -> Markup {
    html! {
        a.down[service.outage.is_some()] href=(format!("#service-{}", service.name)) {
            strong { (service.name) } " "
            small { (service.listen_text()) @if names_vips { (list(" at ", &service.vips, ", ")) } }
            @if service.backends.len() <= MAX_DOTS {
                span.dots aria-hidden="true" {
                    @for backend in &service.backends {
                        @let class = match backend.health {
                            _ if backend.admin != AdminState::Ready || backend.has_other_role => "off",
                            Verdict::Up if backend.silent => "doubt",
                            Verdict::Up => "good",
                            Verdict::Down => "bad",
                            Verdict::Unknown => "off",
                        };
                        span class=(class) title=(backend.name) {}
                    }
                }
            }
            // Backends can be up during an outage, so their count would contradict it.
            @match service.outage {
                Some(outage) => span.counts { span.bad { (outage.text()) } },
                None => span.counts { (backend_counts(service)) },
            }
        }
    }
}
