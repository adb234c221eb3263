//! The services, each with the place for its plots and the table of its backends.

use jiff::Timestamp;
use maud::{Markup, html};

use super::Page;
use super::controls::backend_menu;
use super::phrases::{admin_state, duration, sort_button};
use super::selection::{FURTHER_ROWS, MINUTE_COLUMNS, Row};
use crate::status::text::last_minute_cells;
use crate::status::{AdminState, Backend, Service, Verdict};

pub(super) fn all(page: &Page<'_>) -> Markup {
    let (status, selection) = (page.status, page.selection);
    let (mut first, mut further) = (Vec::new(), Vec::new());
    for (position, service) in status.services.iter().enumerate() {
        let rows = selection.rows(service);
        if selection.folds_service(service, position, &rows) {
            further.push(service);
        } else {
            first.push((service, rows));
        }
    }
    html! {
        div #services {
            @for missing in &status.last_minute_missing {
                p.remark id=(format!("traffic-of-{}", missing.node)) {
                    "The last minute in the tables is without " (missing.node) ": " (missing.reason) "."
                }
            }
            p #no-match hidden { "No backend has this text in its service, name or address." }
            @if selection.has_further_matches() {
                p #further-matches.remark { "Only " (FURTHER_ROWS) " of the folded backends that match are shown. Type more of the name." }
            }
            @for (one, rows) in &first { (service(one, rows, page)) }
            @if !further.is_empty() {
                details #more-services open[selection.shows_all_services()] {
                    summary { (further.len()) " more services" }
                    noscript { a href="/?show=*" { "Show them" } }
                    @if selection.shows_all_services() { @for one in &further { (service(one, &[], page)) } }
                }
            }
        }
    }
}

/// How many backends are up, and how many an operator has taken out.
pub(super) fn backend_counts(service: &Service) -> Markup {
    let backends = || service.backends.iter();
    let up = backends().filter(|one| one.health == Verdict::Up).count();
    let with_state = |state| backends().filter(|one| one.admin == state).count();
    let (drained, in_maintenance) = (with_state(AdminState::Drain), with_state(AdminState::Maint));
    html! {
        b { (up) " of " (service.backends.len()) } " backends up"
        @if drained > 0 { ", " b { (drained) } " drained" }
        @if in_maintenance > 0 { ", " b { (in_maintenance) } " in maintenance" }
    }
}

fn service(service: &Service, rows: &[Row<'_>], page: &Page<'_>) -> Markup {
    let (name, id) = (&service.name, format!("service-{}", service.name));
    if !service.enabled {
        return html! { section.service id=(id) { h2 { (name) " " small { "not enabled" } } } };
    }
    let rejected = (service.last_minute.as_ref()).map_or(0, |minute| minute.rejected);
    let folded = service.backends.len() - rows.iter().filter(|row| !row.is_folded).count();
    html! {
        section.service id=(id) aria-label=(name) {
            div.title {
                h2 { (name) }
                span.address { (service.listen_text()) }
                @if let Some(outage) = service.outage { span.bad { (outage.text()) } }
                p.load {
                    (backend_counts(service)) ", " b { (service.cluster_connections()) } " open connections"
                    @if let Some(limit) = service.connections_limit { " (at most " (limit) " on a node)" }
                    @if rejected > 0 { ", " span.differs { (rejected) " rejected in the last minute" } }
                }
            }
            div.plots id=(format!("plots-{name}")) data-service=(name) data-live {}
            @if !rows.is_empty() {
                div.wide id=(format!("table-{id}")) { (backend_table(service, rows, page)) }
            }
            @if folded > 0 {
                // The style sheet shows the folded rows while this is open.
                details id=(format!("more-{id}")) open[page.selection.is_unfolded(service)] {
                    summary { (folded) @if folded < service.backends.len() { " more" } " backends" }
                    noscript { a href=(format!("/?show={name}")) { "Show them" } }
                }
            }
        }
    }
}

fn backend_table(service: &Service, rows: &[Row<'_>], page: &Page<'_>) -> Markup {
    let sort = &page.selection.sort;
    html! {
        table.backends {
            thead {
                tr.groups { td colspan="4" {} th colspan="8" { "last minute, all nodes" } td {} }
                tr {
                    th.name { (sort_button("", "Backend", sort)) }
                    th.health { (sort_button("health", "Health", sort)) }
                    th { (sort_button("weight", "Weight", sort)) }
                    th { (sort_button("open", "Open", sort)) }
                    @for (column, title, _) in MINUTE_COLUMNS { th { (sort_button(column, title, sort)) } }
                    td {}
                }
            }
            tbody {
                @for Row { backend, is_folded } in rows {
                    tr.folded[*is_folded] id=(format!("backend-{}/{}", service.name, backend.name)) {
                        th scope="row" { (name_and_addresses(backend)) }
                        td.health { (condition(backend, page.now)) }
                        td data-label="Weight" { (backend.weight) }
                        td data-label="Open" { (backend.connections_text()) }
                        (last_minute(backend))
                        td.action { (backend_menu(service, backend, page.may)) }
                    }
                }
            }
        }
    }
}

fn name_and_addresses(backend: &Backend) -> Markup {
    html! {
        (backend.name)
        @if let Some(role) = backend.role() { " " small { "(" (role) ")" } }
        div.address { (backend.address_text()) }
        @for endpoint in &backend.endpoints {
            div.address {
                (endpoint.address) " "
                @if endpoint.is_removed { span.off { "removed" } } @else { (health(endpoint.health)) }
                (admin_state(endpoint.admin))
                ", " (endpoint.cluster_connections()) " open"
            }
        }
    }
}

/// The health of a backend, and all else that keeps clients from it.
fn condition(backend: &Backend, now: Timestamp) -> Markup {
    html! {
        @if backend.has_other_role { span.off { "other role" } } @else { (health(backend.health)) }
        @if let Some(since) = backend.down_since { " for " (duration(since, now)) }
        (admin_state(backend.admin))
        @if backend.silent { " " span.differs { "no replies" } }
        @if backend.is_disputed() { " " span.differs { "cluster: " (backend.agreed.as_str()) } }
        @if !backend.lost_on.is_empty() { " " span.differs { (crate::status::list("lost on ", &backend.lost_on, ", ")) } }
        (differing_views(backend))
        @if let Some(reason) = &backend.reason { small { (&**reason) } }
    }
}

/// The cells of [`MINUTE_COLUMNS`]. The style sheet tones down those without a label.
fn last_minute(backend: &Backend) -> Markup {
    let minute = backend.last_minute.as_deref();
    let texts = minute.map_or_else(|| MINUTE_COLUMNS.map(|_| "–".to_owned()), last_minute_cells);
    html! {
        @for ((_, title, figure), text) in MINUTE_COLUMNS.into_iter().zip(texts) {
            td data-label=[minute.filter(|minute| figure(minute) > 0).map(|_| format!("{title} (1 min)"))] { (text) }
        }
    }
}

fn health(health: Verdict) -> Markup {
    let class = match health {
        Verdict::Up => "good",
        Verdict::Down => "bad",
        Verdict::Unknown => "off",
    };
    html! { span class=(class) { (health.as_str()) } }
}

/// How many nodes see a backend as up and as down, with the names of those that differ from the
/// majority. Empty while all agree.
fn differing_views(backend: &Backend) -> Markup {
    let count = |health| {
        backend
            .views
            .values()
            .filter(|view| **view == health)
            .count()
    };
    let differing: Vec<&str> = (backend.views.iter())
        .filter(|(_, view)| **view != Verdict::Unknown && **view != backend.agreed)
        .map(|(node, _)| node.as_str())
        .collect();
    html! {
        @if !differing.is_empty() {
            small {
                "nodes: " (count(Verdict::Up)) " up, " (count(Verdict::Down)) " down: "
                span.differs { (differing.join(", ")) }
            }
        }
    }
}
