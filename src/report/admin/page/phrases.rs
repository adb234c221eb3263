//! The small pieces of markup that several parts of the page use.

use jiff::Timestamp;
use maud::{Markup, html};

use crate::status::text::state_text;
use crate::status::{AdminState, Member, MemberState, duration_text};

/// Renders a sentence in which the names between backquotes are bold.
pub(super) fn with_names(sentence: &str) -> Markup {
    html! {
        @for (index, part) in sentence.split('`').enumerate() {
            @if index % 2 == 1 { strong { (part) } } @else { (part) }
        }
    }
}

/// The time that has passed since `since`, rounded to its largest unit.
pub(super) fn duration(since: Timestamp, now: Timestamp) -> Markup {
    let text = duration_text(now.duration_since(since).as_secs().max(0) as u64);
    html! { time datetime=(format!("{since:.0}")) title=(format!("since {since:.0}")) { (text) } }
}

/// The end of an override.
pub(super) fn until(end: Option<Timestamp>) -> String {
    end.map_or_else(
        || "no end".into(),
        |end| end.strftime("%F %T UTC").to_string(),
    )
}

pub(super) fn member_state(member: &Member) -> Markup {
    let class = match member.state {
        MemberState::Alive => "good",
        MemberState::Suspect => "doubt",
        MemberState::Dead => "bad",
        MemberState::Left => "off",
    };
    html! {
        span class=(class) { (state_text(member.state)) }
        @if member.witness { " " small { "witness" } }
        (admin_state(member.admin.unwrap_or_default()))
    }
}

/// Empty for `ready`.
pub(super) fn admin_state(state: AdminState) -> Markup {
    html! { @if state != AdminState::Ready { " " span.changed { (state.as_str()) } } }
}

/// The title of a column by which the script can sort. `sort` is the column that is sorted now.
pub(super) fn sort_button(column: &str, title: &str, sort: &str) -> Markup {
    html! { button data-sort=(column) aria-pressed=[(column == sort).then_some("true")] { (title) } }
}

pub(super) fn or_dash(value: &str) -> &str {
    if value.is_empty() { "–" } else { value }
}
