//! The VIPs, and the tables of nodes and services.

use std::collections::BTreeMap;

use jiff::Timestamp;
use maud::{Markup, html};

use super::controls::{move_button, state_buttons};
use crate::admin::overrides::OverrideList;
use crate::status::text::{bytes_text, reply_time_text, state_text, vip_state_text};
use crate::status::{
    AdminState, Backend, Member, MemberState, Problem, Service, Status, Verdict, Vip, VipState,
    duration_text,
};

/// With up to this many nodes, each node's verdict on a backend has a column of its own. In larger
/// clusters all share one.
const MAX_VIEW_COLUMNS: usize = 9;
/// The page shows this many backends of a service. The others are folded away.
const BACKENDS: usize = 12;

pub(super) fn vips(status: &Status, overrides: &OverrideList, now: Timestamp) -> Markup {
    html! {
        section #vips aria-label="Virtual IPs" {
            @for vip in &status.vips {
                article.vip.down[is_down(vip)] {
                    h2 { (vip.name) " " span.address { (vip.addresses.join(" ")) } }
                    p.holder { strong { (vip.holder.as_deref().unwrap_or("no node")) } " holds it" }
                    p.more {
                        "on " (status.node) ": " (vip_state_text(vip.state)) " for " (duration(vip.since, now))
                        ", term " (vip.term)
                    }
                    @if let Some(shares) = vip.shares_text() { p.more { "shares: " (shares) } }
                    @if !vip.local_ports.is_empty() { p.more { "local ports: " (crate::status::list("", &vip.local_ports, ", ")) } }
                    (outages(vip))
                    @if let Some(open) = vip.local_connections_text() { p.more { "connections at local ports: " (open) } }
                    @if let Some(results) = vip.path_text() { p.more { "path check: " (results) } }
                    (move_button(vip, overrides))
                }
            }
        }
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
                strong { (crate::status::list("", &names, ", ")) }
                @if names.len() == 1 { " is " } @else { " are " }
                (outage.text())
            }
        }
    }
}

/// The time that has passed since `since`, rounded to its largest unit.
fn duration(since: Timestamp, now: Timestamp) -> Markup {
    let text = duration_text(now.duration_since(since).as_secs().max(0) as u64);
    html! { time datetime=(format!("{since:.0}")) title=(format!("since {since:.0}")) { (text) } }
}

/// One row for each node, with its priority for each VIP.
pub(super) fn nodes(status: &Status) -> Markup {
    html! {
        section #nodes aria-labelledby="nodes-title" {
            h2 #nodes-title { "Nodes" }
            div.wide tabindex="0" role="region" aria-labelledby="nodes-title" {
                table {
                    thead {
                        tr {
                            th scope="col" { "Node" }
                            th.action scope="col" { "Actions" }
                            th scope="col" { "State" }
                            @for vip in &status.vips { th scope="col" { small { "priority for " } (vip.name) } }
                            th scope="col" { "Address" }
                            th scope="col" { "Version" }
                            th scope="col" { "Configuration" }
                        }
                    }
                    tbody {
                        @for member in &status.members {
                            tr {
                                th scope="row" { (member.name) @if member.own { " " small { "(this node)" } } }
                                td.action { (state_buttons("node", &member.name)) }
                                td { (member_state(member)) }
                                @for vip in &status.vips { (priority(vip, member)) }
                                td data-label="Address" { (member.address) }
                                td data-label="Version" { (or_dash(&member.version)) }
                                td data-label="Configuration" { code title=(member.config) { (or_dash(member.config.get(..8).unwrap_or(&member.config))) } }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn member_state(member: &Member) -> Markup {
    let class = match member.state {
        MemberState::Alive => "good",
        MemberState::Suspect => "doubt",
        MemberState::Dead => "bad",
        MemberState::Left => "off",
    };
    html! {
        span class=(class) { (state_text(member.state)) }
        @if member.witness { " " small { "witness" } }
        @if let Some(admin) = member.admin.filter(|admin| *admin != AdminState::Ready) {
            " " (admin_state(admin))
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

/// A service with one row for each backend. Those that need attention come first.
pub(super) fn service(service: &Service, status: &Status, now: Timestamp) -> Markup {
    let title = format!("service-{}", service.name);
    let total = service.connections_total.map(|_| service.cluster_total());
    if !service.enabled {
        return html! {
            section.service aria-labelledby=(title) {
                h2 id=(title) { (service.name) " " small { "not enabled" } }
            }
        };
    }
    let rejected = service.traffic.turned_away();
    let mut backends: Vec<&Backend> = service.backends.iter().collect();
    backends.sort_by_cached_key(|backend| {
        let is_down = backend.health == Verdict::Down && !backend.has_other_role;
        let is_well = !is_down && !is_silent(service, backend, status) && !backend.is_disputed();
        (is_well, backend.admin == AdminState::Ready)
    });
    let (shown, folded) = backends.split_at(backends.len().min(BACKENDS));
    let up = |backends: &[&Backend]| {
        backends
            .iter()
            .filter(|backend| backend.health == Verdict::Up)
            .count()
    };
    html! {
        section.service aria-labelledby=(title) {
            div.title {
                h2 id=(title) { (service.name) }
                span.address { (service.listen_text()) }
                @if let Some(outage) = service.outage { span.bad { (outage.text()) } }
                p.load {
                    b { (up(&backends)) " of " (backends.len()) } " backends up, connections on all nodes: " b { (service.cluster_connections()) } " open"
                    @if let Some(limit) = service.connections_limit { " (at most " (limit) " on a node)" }
                    @if let Some(total) = total {
                        // The page's script replaces this total by the rate of new connections.
                        ", " b data-rate=(service.name) data-live="" { (total) } span data-live="" { " in total" }
                    }
                    @if rejected > 0 { ", " span.differs { (rejected) " rejected by this node" } }
                }
                svg.plot data-plot=(service.name) data-total=[total] data-live=""
                    viewBox="0 0 120 24" preserveAspectRatio="none" role="img"
                    aria-label="New connections per second in the last two minutes" {}
            }
            div.wide tabindex="0" role="region" aria-labelledby=(title) { (backend_table(service, shown, status, now)) }
            @if !folded.is_empty() {
                details id=(format!("more-{title}")) {
                    summary { (folded.len()) " more backends, " (up(folded)) " of them up" }
                    div.wide tabindex="0" { (backend_table(service, folded, status, now)) }
                }
            }
        }
    }
}

/// Whether any node reports that the backend has sent its last clients no reply.
fn is_silent(service: &Service, backend: &Backend, status: &Status) -> bool {
    status
        .problems
        .iter()
        .any(|problem| match &problem.details {
            Some(Problem::BackendRefuses {
                backend: name,
                is_silent,
                ..
            }) => *is_silent && name.service == service.name && name.backend == backend.name,
            _ => false,
        })
}

/// The columns of a backend that have only this node's figures.
const OWN_COLUMNS: [&str; 5] = ["No reply", "Resets", "In", "Out", "First byte"];

fn backend_table(
    service: &Service,
    backends: &[&Backend],
    status: &Status,
    now: Timestamp,
) -> Markup {
    // If all nodes agree on all backends, a column for each node would only push the traffic
    // figures out of view.
    let is_unanimous =
        |backend: &&Backend| backend.views.values().all(|view| *view == backend.health);
    let has_view_columns =
        status.members.len() <= MAX_VIEW_COLUMNS && !backends.iter().all(is_unanimous);
    html! {
        table.backends {
            thead {
                tr {
                    th.name scope="col" { "Backend" }
                    th.action scope="col" { "Actions" }
                    th.health scope="col" { "Health" }
                    @if has_view_columns {
                        @for node in &status.members { th scope="col" { small { "checked by" } br; (node.name) } }
                    } @else {
                        th scope="col" { small { "checked by" } br; "All nodes" }
                    }
                    th scope="col" { "Admin" }
                    th scope="col" { "Weight" }
                    @for name in ["Open", "Total"] { th scope="col" { small { "all nodes" } br; (name) } }
                    @for name in OWN_COLUMNS {
                        th.own scope="col" { small { "this node" } br; (name) }
                    }
                }
            }
            tbody {
                @for backend in backends {
                    tr {
                        th scope="row" {
                            (backend.name)
                            div.address { (backend.address_text()) }
                            @for endpoint in &backend.endpoints {
                                div.address { (endpoint.address) " " (health(endpoint.health)) }
                            }
                        }
                        td.action { (state_buttons("backend", &format!("{}/{}", service.name, backend.name))) }
                        td.health {
                            @if backend.has_other_role { span.off { "other role" } } @else { (health(backend.health)) }
                            @if let Some(since) = backend.down_since { " for " (duration(since, now)) }
                            @if is_silent(service, backend, status) { " " span.differs { "no replies" } }
                            @if backend.is_disputed() { " " span.differs { "cluster: " (backend.agreed.as_str()) } }
                            @if !backend.lost_on.is_empty() { " " span.differs { "lost on " (backend.lost_on.iter().cloned().collect::<Vec<_>>().join(", ")) } }
                            @if let Some(reason) = &backend.reason { " " small { (reason) } }
                        }
                        @if has_view_columns {
                            @for node in &status.members { (view(backend, &node.name)) }
                        } @else {
                            td data-label="Nodes" { (view_counts(backend)) }
                        }
                        td data-label="Admin" { (admin_state(backend.admin)) }
                        td data-label="Weight" { (backend.weight) }
                        td data-label="Open" { (backend.connections_text()) }
                        td data-label="Total" { (backend.cluster_total()) }
                        @for (name, figure) in OWN_COLUMNS.into_iter().zip(own_traffic(backend)) {
                            td.own data-label=(format!("{name} (this node)")) { (figure) }
                        }
                    }
                }
            }
        }
    }
}

/// The cells of [`OWN_COLUMNS`]. A node without connections to the backend has dashes, because
/// zeros would look like an idle backend.
fn own_traffic(backend: &Backend) -> [String; OWN_COLUMNS.len()] {
    if backend.connections_total.unwrap_or(0) == 0 {
        return OWN_COLUMNS.map(|_| "–".to_owned());
    }
    let traffic = backend.traffic();
    [
        traffic.unanswered.to_string(),
        traffic.resets().to_string(),
        bytes_text(traffic.bytes.received),
        bytes_text(traffic.bytes.sent),
        reply_time_text(traffic.mean_reply_time()),
    ]
}

fn health(health: Verdict) -> Markup {
    let class = match health {
        Verdict::Up => "good",
        Verdict::Down => "bad",
        Verdict::Unknown => "off",
    };
    html! { span class=(class) { (health.as_str()) } }
}

/// Whether one node's verdict on a backend differs from that of the majority.
fn differs(view: Verdict, backend: &Backend) -> bool {
    view != Verdict::Unknown && view != backend.agreed
}

/// The table cell with one node's verdict on a backend.
fn view(backend: &Backend, node: &str) -> Markup {
    html! {
        @match backend.views.get(node) {
            Some(view) => td.odd[differs(*view, backend)] data-label=(node) { (health(*view)) },
            None => td data-label=(node) { "–" },
        }
    }
}

/// How many nodes see a backend as up and as down, with the names of those that differ from the
/// majority.
fn view_counts(backend: &Backend) -> Markup {
    let count = |health| {
        backend
            .views
            .values()
            .filter(|view| **view == health)
            .count()
    };
    let differing: Vec<&str> = backend
        .views
        .iter()
        .filter(|(_, view)| differs(**view, backend))
        .map(|(node, _)| node.as_str())
        .collect();
    html! {
        (count(Verdict::Up)) " up, " (count(Verdict::Down)) " down"
        @if !differing.is_empty() { ": " span.differs { (differing.join(", ")) } }
    }
}

fn admin_state(state: AdminState) -> Markup {
    html! { span.changed[state != AdminState::Ready] { (state.as_str()) } }
}

pub(super) fn or_dash(value: &str) -> &str {
    if value.is_empty() { "–" } else { value }
}
