//! The VIPs, and the tables of nodes and services.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use maud::{Markup, html};

use super::controls::{move_button, state_buttons};
use super::selection::{FIRST_ROWS, Selection};
use crate::admin::overrides::OverrideList;
use crate::status::text::{last_minute_cells, state_text, vip_state_text};
use crate::status::{
    AdminState, Backend, Member, MemberState, Override, Problem, Service, Status, SubjectKind,
    Verdict, Vip, VipState, duration_text,
};

pub(super) fn vips(status: &Status, overrides: &OverrideList, now: Timestamp) -> Markup {
    html! {
        section #vips aria-label="Virtual IPs" {
            @for vip in &status.vips {
                article.vip.down[is_down(vip)] id=(format!("vip-{}", vip.name)) {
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

/// One row for each override, the first ones open and the others folded away.
pub(super) fn overrides(status: &Status) -> Markup {
    let (first, others) = status
        .overrides
        .split_at(status.overrides.len().min(FIRST_ROWS));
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
                                td data-label="Until" { (entry.until.map_or_else(|| "no end".into(), |until| format!("{until:.0}"))) }
                                td data-label="Owner" { (or_dash(entry.owner.as_deref().unwrap_or_default())) }
                                td data-label="By" { (entry.author.as_deref().unwrap_or("an operator")) " on " (entry.by) }
                                td data-label="Reason" { (or_dash(entry.reason.as_deref().unwrap_or_default())) }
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
                details #more-overrides { summary { (others.len()) " more" } (table(others)) }
            }
        }
    }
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
                            tr id=(format!("member-{}", member.name)) {
                                th scope="row" { (member.name) @if member.own { " " small { "(this node)" } } }
                                td.action { (state_buttons("node", &member.name, None)) }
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

/// A service with one row for each selected backend. The rows keep the order of the configuration, so
/// that a button stays where the operator has seen it.
pub(super) fn service(
    service: &Service,
    status: &Status,
    selection: &Selection,
    now: Timestamp,
) -> Markup {
    let (id, title) = (
        format!("service-{}", service.name),
        format!("title-{}", service.name),
    );
    let total = service.connections_total.map(|_| service.cluster_total());
    if !service.enabled {
        return html! {
            section.service id=(id) aria-labelledby=(title) {
                h2 id=(title) { (service.name) " " small { "not enabled" } }
            }
        };
    }
    let rejected = service
        .last_minute
        .as_ref()
        .map_or(0, |minute| minute.rejected);
    let subjects = status.reports().map(|problem| &problem.subject);
    let of_backends = subjects.filter(|subject| subject.kind == SubjectKind::Backend);
    let with_problem: BTreeSet<_> = of_backends.map(ToString::to_string).collect();
    let (mut rows, mut folded) = (Vec::new(), 0);
    for (position, backend) in service.backends.iter().enumerate() {
        let name = [&*service.name, &backend.name].join("/");
        let is_folded = position >= selection.first_rows
            && !needs_attention(backend)
            && !with_problem.contains(&name);
        folded += usize::from(is_folded);
        if !is_folded || selection.asks_for(service, backend, &name) {
            rows.push((backend, is_folded));
        }
    }
    let up = service
        .backends
        .iter()
        .filter(|backend| backend.health == Verdict::Up)
        .count();
    html! {
        section.service id=(id) aria-labelledby=(title) {
            div.title {
                h2 id=(title) { (service.name) }
                span.address { (service.listen_text()) }
                @if let Some(outage) = service.outage { span.bad { (outage.text()) } }
                p.load id=(format!("load-{}", service.name)) {
                    b { (up) " of " (service.backends.len()) } " backends up, connections on all nodes: " b { (service.cluster_connections()) } " open"
                    @if let Some(limit) = service.connections_limit { " (at most " (limit) " on a node)" }
                    @if let Some(total) = total {
                        // The page's script replaces this total by the rate of new connections.
                        ", " b data-rate=(service.name) data-live="" { (total) } span data-live="" { " in total" }
                    }
                    @if rejected > 0 { ", " span.differs { (rejected) " rejected in the last minute" } }
                }
                svg.plot id=(format!("plot-{}", service.name)) data-plot=(service.name) data-total=[total] data-live=""
                    viewBox="0 0 120 24" preserveAspectRatio="none" role="img"
                    aria-label="New connections per second in the last two minutes" {}
            }
            @if !rows.is_empty() {
                div.wide id=(format!("table-{id}")) tabindex="0" role="region" aria-labelledby=(title) { (backend_table(service, &rows, status, now)) }
            }
            @if folded > 0 {
                // The style sheet shows the folded rows while this is open.
                details id=(format!("more-{id}")) open[selection.is_unfolded(service)] {
                    summary { (folded) @if folded < service.backends.len() { " more" } " backends" }
                    noscript { a href=(format!("/?show={}", service.name)) { "Show them" } }
                }
            }
        }
    }
}

fn needs_attention(backend: &Backend) -> bool {
    let mut addresses = backend.endpoints.iter();
    backend.health == Verdict::Down && !backend.has_other_role
        || backend.is_disputed()
        || backend.admin != AdminState::Ready
        || addresses.any(|one| one.admin != AdminState::Ready)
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

/// The columns of a backend's last minute, in the order of [`last_minute_cells`].
const MINUTE_COLUMNS: [&str; 8] = [
    "New",
    "Failed",
    "No reply",
    "Resets",
    "In",
    "Out",
    "First byte",
    "P99",
];

/// Names the nodes whose traffic the tables lack.
pub(super) fn missing_traffic(status: &Status) -> Markup {
    html! {
        @for missing in &status.last_minute_missing {
            p id=(format!("traffic-of-{}", missing.node)) {
                small { "The last minute is without " (missing.node) ": " (missing.reason) "." }
            }
        }
    }
}

fn backend_table(
    service: &Service,
    rows: &[(&Backend, bool)],
    status: &Status,
    now: Timestamp,
) -> Markup {
    let usable = service
        .backends
        .iter()
        .filter(|backend| backend.usable)
        .count();
    let warning = format!(
        "{} then has no usable backend left, so it serves no new clients.",
        service.name
    );
    let warning_for = |backend: &Backend| (usable == 1 && backend.usable).then_some(&*warning);
    html! {
        table.backends {
            thead {
                tr {
                    th.name scope="col" { "Backend" }
                    th.action scope="col" { "Actions" }
                    th.health scope="col" { "Health" }
                    th.views scope="col" { small { "checked by" } br; "All nodes" }
                    th scope="col" { "Admin" }
                    th scope="col" { "Weight" }
                    @for name in ["Open", "Total"] { th scope="col" { small { "all nodes" } br; (name) } }
                    @for name in MINUTE_COLUMNS {
                        th.minute scope="col" title="In the last minute, on all nodes" { small { "1 min" } br; (name) }
                    }
                }
            }
            tbody {
                @for (backend, is_folded) in rows {
                    @let name = format!("{}/{}", service.name, backend.name);
                    tr.folded[*is_folded] id=(format!("backend-{name}")) {
                        th scope="row" {
                            (backend.name)
                            @if let Some(role) = backend.role() { " " small { "(" (role) ")" } }
                            div.address { (backend.address_text()) }
                            @for endpoint in &backend.endpoints {
                                div.address {
                                    (endpoint.address) " "
                                    @if endpoint.is_removed { span.off { "removed" } } @else { (health(endpoint.health)) }
                                    @if endpoint.admin != AdminState::Ready { " " (admin_state(endpoint.admin)) }
                                    ", " (endpoint.cluster_connections()) " open"
                                }
                            }
                        }
                        td.action { (state_buttons("backend", &name, warning_for(backend))) }
                        td.health {
                            @if backend.has_other_role { span.off { "other role" } } @else { (health(backend.health)) }
                            @if let Some(since) = backend.down_since { " for " (duration(since, now)) }
                            @if is_silent(service, backend, status) { " " span.differs { "no replies" } }
                            @if backend.is_disputed() { " " span.differs { "cluster: " (backend.agreed.as_str()) } }
                            @if !backend.lost_on.is_empty() { " " span.differs { "lost on " (backend.lost_on.iter().cloned().collect::<Vec<_>>().join(", ")) } }
                            @if let Some(reason) = &backend.reason { " " small { (&**reason) } }
                        }
                        td.views data-label="Nodes" { (view_counts(backend)) }
                        td data-label="Admin" { (admin_state(backend.admin)) }
                        td data-label="Weight" { (backend.weight) }
                        td data-label="Open" { (backend.connections_text()) }
                        td data-label="Total" { (backend.cluster_total()) }
                        @for (name, figure) in MINUTE_COLUMNS.into_iter().zip(last_minute(backend)) {
                            td.minute data-label=(format!("{name} (1 min)")) { (figure) }
                        }
                    }
                }
            }
        }
    }
}

/// The cells of [`MINUTE_COLUMNS`].
fn last_minute(backend: &Backend) -> [String; MINUTE_COLUMNS.len()] {
    let minute = backend.last_minute.as_deref();
    minute.map_or_else(|| MINUTE_COLUMNS.map(|_| "–".to_owned()), last_minute_cells)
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
