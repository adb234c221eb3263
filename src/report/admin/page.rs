//! The status page: the verdict and the problems first, then the holder of each VIP, nodes,
//! services, and the latest events.
//!
//! The server renders the document, without the backends that are folded away. With the script
//! ([`SCRIPT`]), the browser fetches it again after each event and updates what has changed. Without
//! a script, the page reloads itself.
//! Names from other nodes are untrusted text; the template escapes them.

mod clients;
mod controls;
mod selection;
mod tables;

use hyper::body::Bytes;
use hyper::{StatusCode, header};
use jiff::Timestamp;
use maud::{DOCTYPE, Markup, html};
use tracing::Level;

use self::selection::Selection;
use self::tables::or_dash;
use super::access::Visitor;
use super::context::Context;
use super::http::{Reply, reply, with_header};
use super::overrides::OverrideList;
use crate::status::text::vip_state_text;
use crate::status::{ClientList, MemberState, ProblemText, Serving, Status};
use crate::telemetry::timeline::{self, Line};

pub(super) const STYLE: &str = "/page.css";
pub(super) const SCRIPT: &str = "/page.js";
pub(super) const ICON: &str = "/page.svg";
/// The part of the page that only operators get.
pub(super) const CLIENTS: &str = "/page/clients";

/// The page shows this many of the timeline's latest lines.
const EVENTS: usize = 40;
/// The page merges this many of the latest events into lines.
const MERGED_EVENTS: usize = 500;

/// The page shows this many problems in each list. The others are folded away.
const PROBLEMS: usize = 5;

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
    events.truncate(EVENTS);
    let page = Page {
        status,
        selection: &Selection::new(query, &status.services),
        overrides: &context.daemon.overrides(),
        has_token: visitor.may_change_with_token() && !context.daemon.tokens().is_empty(),
        is_operator: visitor.operator().is_ok(),
        events: &events,
        last_event,
        now: Timestamp::now(),
    };
    secured("text/html; charset=utf-8", document(&page).into_string())
}

pub(super) fn clients(list: ClientList, overrides: &OverrideList) -> Reply {
    secured(
        "text/html; charset=utf-8",
        clients::section(list, overrides).into_string(),
    )
}

/// The reply with the page's style sheet, script or icon; `None` for any other path.
pub(super) fn file(path: &str) -> Option<Reply> {
    match path {
        STYLE => Some(secured(
            "text/css; charset=utf-8",
            include_str!("page/page.css"),
        )),
        SCRIPT => Some(secured(
            "text/javascript; charset=utf-8",
            include_str!("page/page.js"),
        )),
        ICON => Some(secured("image/svg+xml", include_str!("page/page.svg"))),
        _ => None,
    }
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
    /// Whether the request had an operator's rights. The script tries a token in this way.
    is_operator: bool,
    /// The events to show, the latest first.
    events: &'a [Line],
    /// The id of the latest event, from which the script follows the stream.
    last_event: u64,
    now: Timestamp,
}

fn document(page: &Page<'_>) -> Markup {
    let status = page.status;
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
                script src=(SCRIPT) defer {}
                noscript { meta http-equiv="refresh" content="5"; }
            }
            body data-operator[page.is_operator] {
                header {
                    img src=(ICON) alt="" width="36" height="36";
                    div {
                        h1 { (status.cluster) }
                        p #seen { "seen from " strong { (status.node) } }
                    }
                    (controls::forms(page.has_token))
                }
                p #stale role="alert" hidden {}
                main data-last-event=(page.last_event) data-running=(running_nodes(status)) {
                    (problems(status))
                    (tables::vips(status, page.overrides, page.now))
                    (controls::pending(status, page.overrides))
                    (tables::overrides(status))
                    (tables::nodes(status))
                    section #clients data-live aria-label="Clients" {}
                    (tables::missing_traffic(status))
                    @for service in &status.services { (tables::service(service, status, page.selection, page.now)) }
                    div.pair {
                        (node(status))
                        (events(page.events))
                    }
                }
                (controls::dialog())
                footer {
                    p {
                        "For programs: "
                        a href="/api/v1/status" { "status" } ", " a href="/api/v1/events" { "events" } ", "
                        a href="/metrics" { "metrics" }
                    }
                }
            }
        }
    }
}

/// The nodes whose connections are in the totals.
fn running_nodes(status: &Status) -> String {
    let is_running = |state| matches!(state, MemberState::Alive | MemberState::Suspect);
    let running = status
        .members
        .iter()
        .filter(|member| is_running(member.state));
    running
        .map(|member| &*member.name)
        .collect::<Vec<_>>()
        .join(" ")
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
                    (with_names(&problem.message)) " "
                    @for entry in &problem.also { span.hint { "also: " (with_names(&entry.message)) } " " }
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
                            details id=(format!("more-{class}")) { summary { (folded.len()) " more" } ul { (items(folded)) } }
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

/// Renders a sentence in which the names between backquotes are bold.
fn with_names(sentence: &str) -> Markup {
    html! {
        @for (index, part) in sentence.split('`').enumerate() {
            @if index % 2 == 1 { strong { (part) } } @else { (part) }
        }
    }
}

/// Details of the node that serves the page.
fn node(status: &Status) -> Markup {
    let own = status.own_member();
    let alive = status
        .members
        .iter()
        .filter(|member| member.state == MemberState::Alive)
        .count();
    html! {
        section #node aria-labelledby="node-title" {
            h2 #node-title { "Node " (status.node) }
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
                        (vip_state_text(vip.state)) " on " (vip.interface) ", priority " (vip.effective_priority)
                        " (base " (vip.base_priority) "), "
                        @if let Some(reason) = &vip.fence_missing { "no fence: " (reason) } @else { "fence on (a packet filter silences the VIP if this node hangs)" }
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
                    time datetime=(timestamp) title=(timestamp) { (record.at.strftime("%T")) } " "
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
