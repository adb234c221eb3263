//! The status page: the verdict and the problems first, then a picture of the cluster, the
//! services with their plots, and at last the clients, the nodes and the latest events.
//!
//! The server renders the document, without the backends that are folded away. With the script
//! ([`SCRIPT`]), the browser fetches it again after each event and updates what has changed. The
//! script also draws the plots, from `/api/v1/history`. Without a script, the page reloads itself.
//! Names from other nodes are untrusted text; the template escapes them.

mod clients;
mod controls;
mod phrases;
mod picture;
mod selection;
mod services;
mod tables;

use hyper::body::Bytes;
use hyper::{StatusCode, header};
use jiff::Timestamp;
use maud::{DOCTYPE, Markup, html};
use tracing::Level;

use self::controls::May;
use self::phrases::{duration, or_dash, with_names};
use self::selection::Selection;
use super::access::{Action, Visitor};
use super::context::Context;
use super::http::{Reply, parameter, reply, with_header};
use super::overrides::OverrideList;
use crate::status::text::vip_state_text;
use crate::status::{
    AdminState, ClientList, MemberState, ProblemText, Serving, Status, Subject, SubjectKind,
};
use crate::telemetry::timeline::{self, Line};

pub(super) const STYLE: &str = "/page.css";
pub(super) const SCRIPT: &str = "/page.js";
pub(super) const ACTIONS_SCRIPT: &str = "/actions.js";
pub(super) const DOM_SCRIPT: &str = "/dom.js";
pub(super) const PLOTS_SCRIPT: &str = "/plots.js";
pub(super) const REQUESTS_SCRIPT: &str = "/requests.js";
pub(super) const ICON: &str = "/page.svg";
/// The part of the page that only operators get.
pub(super) const CLIENTS: &str = "/page/clients";

/// The page shows this many of the timeline's latest lines.
const EVENTS: usize = 40;
/// The page merges this many of the latest events into lines.
const MERGED_EVENTS: usize = 500;

/// The page shows this many problems in each list. The others are folded away.
const PROBLEMS: usize = 5;
/// The page has this many of the folded problems, and of the further reports of one problem.
const FOLDED_PROBLEMS: usize = 20;

/// The browser may load files from this server only, and may not show the page in a frame.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'";

pub(super) fn page(status: &Status, query: &str, context: &Context, visitor: &Visitor) -> Reply {
    let reader = visitor.reader();
    let (last_event, records) = context.events.latest(MERGED_EVENTS);
    let records = records.into_iter().map(|record| reader.event(record));
    let mut events = timeline::lines(records, &context.events.nodes(&status.members));
    events.reverse();
    let page = Page {
        status,
        selection: &Selection::new(query, status),
        overrides: &context.daemon.overrides(),
        has_token: visitor.may_change_with_token() && !context.daemon.tokens().is_empty(),
        may: &|request| visitor.permit(Action::Override(request)).is_ok(),
        may_force: visitor.permit(Action::Administer).is_ok(),
        may_list_clients: visitor.permit(Action::ListClients(None)).is_ok(),
        events: &events,
        last_event,
        now: Timestamp::now(),
    };
    secured("text/html; charset=utf-8", document(&page).into_string())
}

pub(super) fn clients(
    list: ClientList,
    overrides: &OverrideList,
    query: &str,
    visitor: &Visitor,
) -> Reply {
    let sort = parameter(query, "sort").unwrap_or_default();
    let may: May<'_> = &|request| visitor.permit(Action::Override(request)).is_ok();
    secured(
        "text/html; charset=utf-8",
        clients::section(list, overrides, &sort, may).into_string(),
    )
}

/// The reply with the page's style sheet, script or icon; `None` for any other path.
pub(super) fn file(path: &str) -> Option<Reply> {
    const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
    let (content_type, text) = match path {
        STYLE => ("text/css; charset=utf-8", include_str!("page/page.css")),
        SCRIPT => (JAVASCRIPT, include_str!("page/page.js")),
        ACTIONS_SCRIPT => (JAVASCRIPT, include_str!("page/actions.js")),
        DOM_SCRIPT => (JAVASCRIPT, include_str!("page/dom.js")),
        PLOTS_SCRIPT => (JAVASCRIPT, include_str!("page/plots.js")),
        REQUESTS_SCRIPT => (JAVASCRIPT, include_str!("page/requests.js")),
        ICON => ("image/svg+xml", include_str!("page/page.svg")),
        _ => return None,
    };
    Some(secured(content_type, text))
}

fn secured(content_type: &'static str, body: impl Into<Bytes>) -> Reply {
    let reply = reply(StatusCode::OK, content_type, body);
    let reply = with_header(reply, header::CONTENT_SECURITY_POLICY, CONTENT_POLICY);
    with_header(reply, header::REFERRER_POLICY, "no-referrer")
}

struct Page<'a> {
    status: &'a Status,
    selection: &'a Selection,
    overrides: &'a OverrideList,
    /// Whether this node accepts changes from the page.
    has_token: bool,
    may: May<'a>,
    may_force: bool,
    may_list_clients: bool,
    /// The latest events, the latest first.
    events: &'a [Line],
    /// The id of the latest event, from which the script follows the stream.
    last_event: u64,
    now: Timestamp,
}

fn document(page: &Page<'_>) -> Markup {
    let status = page.status;
    // Without the picture, a short table of the nodes takes its place.
    let has_nodes_first = !picture::fits(status) && status.members.len() <= selection::FIRST_ROWS;
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title(status)) }
                link rel="icon" href=(ICON) type="image/svg+xml";
                link rel="stylesheet" href=(STYLE);
                script type="module" src=(SCRIPT) {}
                noscript { meta http-equiv="refresh" content="5"; }
            }
            body {
                header {
                    img src=(ICON) alt="" width="36" height="36";
                    div {
                        h1 { (status.cluster) }
                        p #seen { "seen from " strong { (status.node) } }
                    }
                    nav aria-label="Parts of the page" {
                        a href="#services" { "Services" } a href="#clients" { "Clients" }
                        a href="#nodes" { "Nodes" } a href="#events" { "Events" }
                    }
                    (controls::forms(page.has_token))
                }
                p #stale role="alert" hidden {}
                main data-last-event=(page.last_event) data-may-force[page.may_force] data-may-list-clients[page.may_list_clients] {
                    (problems(status))
                    (picture::cluster(page))
                    (controls::pending(status, page.overrides))
                    @if has_nodes_first { (tables::nodes(page)) }
                    (tables::overrides(status))
                    (services::all(page))
                    section #clients data-live aria-label="Clients" {}
                    @if !has_nodes_first { (tables::nodes(page)) }
                    (events(&page.events[..page.events.len().min(EVENTS)]))
                    (node(status, page.now))
                }
                (controls::dialog())
                footer {
                    p {
                        "For programs: "
                        a href="/api/v1/status" { "status" } ", " a href="/api/v1/events" { "events" } ", "
                        a href="/api/v1/history" { "history" } ", " a href="/metrics" { "metrics" }
                    }
                }
            }
        }
    }
}

/// The text of the browser's tab: the holder of each VIP, with a `!` in front if there is a
/// problem.
fn title(status: &Status) -> String {
    let holders: Vec<String> = status
        .vips
        .iter()
        .map(|vip| {
            format!(
                "{} on {}",
                vip.name,
                vip.holder.as_deref().unwrap_or("no node")
            )
        })
        .collect();
    let mark = if status.is_degraded() { "! " } else { "" };
    format!("{mark}{} · {}", holders.join(", "), status.cluster)
}

fn problems(status: &Status) -> Markup {
    let (degraded, notes): (Vec<_>, Vec<_>) = status
        .problems_with_outages_first()
        .into_iter()
        .partition(|problem| problem.kind.degrades());
    let items = |problems: &[&ProblemText]| {
        html! {
            @for problem in problems {
                li {
                    @match row_of(&problem.subject, status) {
                        Some(id) => a href=(format!("#{id}")) { (with_names(&problem.message)) },
                        None => (with_names(&problem.message)),
                    }
                    " "
                    @for entry in problem.also.iter().take(FOLDED_PROBLEMS) { span.hint { "also: " (with_names(&entry.message)) } " " }
                    @if problem.also.len() > FOLDED_PROBLEMS { span.hint { "and " (problem.also.len() - FOLDED_PROBLEMS) " more" } " " }
                    span.hint { (with_names(&problem.hint)) }
                }
            }
        }
    };
    let list = |class: &str, problems: &[&ProblemText]| {
        let (shown, folded) = problems.split_at(problems.len().min(PROBLEMS));
        html! {
            @if !shown.is_empty() {
                ul class=(class) {
                    (items(shown))
                    @if !folded.is_empty() {
                        li.folded {
                            details id=(format!("more-{class}")) {
                                summary { (folded.len()) " more" }
                                ul { (items(&folded[..folded.len().min(FOLDED_PROBLEMS)])) }
                                @if folded.len() > FOLDED_PROBLEMS { p.hint { code { "chinthe status" } " has all of them." } }
                            }
                        }
                    }
                }
            }
        }
    };
    let (serving, verdict) = status.verdict();
    html! {
        section #problems aria-live="polite" aria-label="Problems" {
            p #verdict.ok[serving == Serving::Healthy].failing[serving == Serving::Failing] { (with_names(&verdict)) }
            (list("degraded", &degraded))
            (list("notes", &notes))
        }
    }
}

/// The id of the row of a problem's subject, if the page can show one.
fn row_of(subject: &Subject, status: &Status) -> Option<String> {
    let name = subject.to_string();
    let has_service = status
        .services
        .iter()
        .any(|one| Some(&*one.name) == subject.service());
    let kind = match subject.kind {
        SubjectKind::Backend if has_service => "backend",
        SubjectKind::Service if has_service => "service",
        SubjectKind::Vip if status.vips.iter().any(|vip| vip.name == name) => "vip",
        SubjectKind::Node | SubjectKind::Member
            if status.members.iter().any(|one| one.name == name) =>
        {
            "member"
        }
        _ => return None,
    };
    Some(format!("{kind}-{name}"))
}

/// What only maintainers need to know about the node that serves the page.
fn node(status: &Status, now: Timestamp) -> Markup {
    let own = status.own_member();
    let admin = own.and_then(|own| own.admin).unwrap_or_default();
    let alive = status
        .members
        .iter()
        .filter(|member| member.state == MemberState::Alive)
        .count();
    html! {
        details #node {
            summary { h2 { "Details of " (status.node) } }
            dl {
                dt { "Ready" }
                dd { @if status.ready { span.good { "yes" } } @else { span.bad { "no" } } }
                @for (name, met) in &status.conditions {
                    dt.sub { (name) }
                    dd { @if *met { "ok" } @else { span.doubt { "not ok" } } }
                }
                dt { "Nodes alive" } dd { (alive) " of " (status.members.len()) }
                dt { "Quorum" }
                dd {
                    (status.quorum)
                    @if let Some(majority) = &status.majority {
                        ": " (majority.present) " of " (majority.expected_nodes) " nodes present, "
                        (majority.needed) " needed"
                    }
                }
                @for vip in &status.vips {
                    dt { (vip.name) }
                    dd {
                        @if admin == AdminState::Ready { (vip_state_text(vip.state)) } @else { "no candidate (" (admin.as_str()) ")" }
                        " for " (duration(vip.since, now)) " on " (vip.interface) ", term " (vip.term) ", priority " (vip.effective_priority)
                        " (base " (vip.base_priority) "), "
                        @if let Some(reason) = &vip.fence_missing { "no fence: " (reason) } @else { "fence on (a packet filter silences the VIP if this node hangs)" }
                        @if let Some(results) = vip.path_text() { "; path check: " (results) }
                    }
                }
                @if let Some(own) = own {
                    dt { "Address" } dd { (own.address) }
                    dt { "Configuration" } dd { code { (or_dash(&own.config)) } }
                    dt { "Version" } dd { (or_dash(&own.version)) }
                }
            }
        }
    }
}

fn events(events: &[Line]) -> Markup {
    html! {
        section #events aria-labelledby="events-title" {
            h2 #events-title { "Events of all nodes " small { "(UTC)" } }
            @if events.is_empty() { p { "No events yet" } }
            ol reversed { @for event in events { (self::event(event)) } }
        }
    }
}

fn event(line: &Line) -> Markup {
    let record = &line.record;
    let timestamp = format!("{:.6}", record.at);
    let (run, sequence) = record.position().unwrap_or_default();
    html! {
        li.info[record.level == Level::INFO].warn[record.level == Level::WARN].error[record.level == Level::ERROR] id=(format!("event-{run}-{sequence}")) {
            details id=(format!("fields-{run}-{sequence}")) {
                summary {
                    time datetime=(timestamp) title=(timestamp) { (record.at.strftime("%F %T")) } " "
                    span.nodes { (line.nodes()) } " " (with_names(&line.sentence()))
                }
                code { (record.name()) }
                @for (key, value) in &record.fields {
                    " " span.field { i { (key) "=" } (value.as_str().map_or_else(|| value.to_string(), str::to_owned)) }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
