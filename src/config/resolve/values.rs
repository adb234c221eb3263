//! Collects the options that a file sets to other values than their defaults.

use super::services::timeouts;
use crate::file::{Entry, Scalar, Section, Value, default_scalar};
use crate::model::{ValueKey, ValueText, Values};
use crate::options::{self as key, Kind, Setting};

/// Stands for a value that can be secret.
const HIDDEN: &str = "(not shown)";

/// The options with free text that is never secret. Any other text, such as a command or a request,
/// can contain a password.
const PUBLIC_TEXTS: [&Setting; 10] = [
    key::USER.setting,
    key::PROXY_CONGESTION_CONTROL.setting,
    key::CHECK_PROCESS.setting,
    key::SERVICE_CHECK_METHOD.setting,
    key::SERVICE_CHECK_HOST.setting,
    key::SERVICE_CHECK_STATUS.setting,
    key::SERVICE_CHECK_SERVER_NAME.setting,
    key::SERVICE_CHECK_ALPN.setting,
    key::SERVICE_CHECK_DATABASE.setting,
    key::SERVICE_CHECK_STEPS_EXPECT_STATUS.setting,
];

/// The exact text of a value, and the shown one if that differs.
type Texts = (String, Option<String>);

/// Collects the options of the whole file.
pub(super) fn collect(file: &Section) -> Values {
    let mut values = Values::default();
    add_section(&mut values, file, "");
    values
}

/// Collects the options whose default depends on other options, each with the value that applies.
pub(super) fn collect_effective(file: &Section) -> Values {
    let mut values = Values::default();
    for service in file.sections(key::SERVICE) {
        let owner = service.get(key::SERVICE_NAME);
        let timeouts = timeouts(service);
        for (key, time) in [
            (key::SERVICE_TIMEOUT_CLIENT, timeouts.client),
            (key::SERVICE_TIMEOUT_SERVER, timeouts.server),
        ] {
            let text = plain(Scalar::Time(time).to_string());
            add(&mut values, key.setting, &owner, "", text);
        }
    }
    values
}

fn add_section(values: &mut Values, section: &Section, owner: &str) {
    // The options that a `[[check]]` shares with `service.check` count as one. A service may
    // have the same name.
    let is_check = section
        .entries
        .iter()
        .any(|entry| entry.setting == key::CHECK_NAME.setting);
    let (shared, own): (Vec<_>, Vec<_>) = section
        .entries
        .iter()
        .partition(|entry| is_check && entry.setting.table() != key::CHECK.setting.path);
    if !shared.is_empty() {
        add(
            values,
            key::CHECK_COMMAND.setting,
            owner,
            ValueKey::SERVER_CHECK,
            of_entries(shared),
        );
    }
    for entry in own {
        let setting = entry.setting;
        let default = default_scalar(setting);
        match &entry.value {
            Value::Section(inner) if matches!(setting.kind, Kind::Override(_)) => {
                // These values replace others of the same file. So one that equals the default
                // counts, too.
                add(
                    values,
                    setting,
                    owner,
                    "",
                    of_entries(inner.entries.iter().collect()),
                );
            }
            Value::Section(inner) => add_section(values, inner, owner),
            Value::Sections(_) if setting.kind == Kind::Rows => {
                add(values, setting, owner, "", of_entry(entry));
            }
            Value::Sections(sections) => {
                for inner in sections {
                    let name = inner
                        .entries
                        .iter()
                        .find(|entry| entry.setting.key() == "name");
                    let name = name.map(|entry| text(&entry.value)).unwrap_or_default();
                    let owner = if owner.is_empty() {
                        name
                    } else {
                        format!("{owner}/{name}")
                    };
                    add_section(values, inner, &owner);
                }
            }
            Value::Nodes { all, nodes } => {
                if let Some(all) = all.as_ref().filter(|all| Some(*all) != default.as_ref()) {
                    add(values, setting, owner, "", plain(all.to_string()));
                }
                for (node, value) in nodes {
                    add(
                        values,
                        setting,
                        owner,
                        &node.value,
                        plain(value.value.to_string()),
                    );
                }
            }
            Value::Scalar(value) if Some(value) == default.as_ref() => {}
            Value::Scalar(_) | Value::List(_) => {
                add(values, setting, owner, "", of_entry(entry));
            }
        }
    }
}

fn add(values: &mut Values, setting: &'static Setting, owner: &str, part: &str, texts: Texts) {
    let (exact, shown) = texts;
    if setting == key::VIP_ADDRESS.setting || setting == key::VIP_ADDRESSES.setting {
        // One concept with two spellings.
        let path = key::VIP_ADDRESS.setting.path;
        for shown in exact.lines() {
            let (part, exact) = shown.split_once('/').unwrap_or((shown, ""));
            values.add(ValueKey { path, owner, part }, ValueText { exact, shown });
        }
        return;
    }
    let (path, exact) = (setting.path, exact.as_str());
    let shown = shown.as_deref().unwrap_or(exact);
    values.add(ValueKey { path, owner, part }, ValueText { exact, shown });
}

const fn plain(text: String) -> Texts {
    (text, None)
}

fn of_entry(entry: &Entry) -> Texts {
    let exact = text(&entry.value);
    let is_plain = matches!(entry.value, Value::Scalar(_))
        && entry.setting.kind != Kind::Text
        && !exact.is_empty();
    (exact, (!is_plain).then(|| shown(entry)))
}

/// Several options as one value.
fn of_entries(entries: Vec<&Entry>) -> Texts {
    let exact = entries.iter().copied().map(line).collect();
    (exact, Some(shown_table(entries)))
}

/// A value on one line, unless it can be secret.
fn shown(entry: &Entry) -> String {
    let is_text = matches!(
        entry.setting.kind,
        Kind::Text | Kind::List(Kind::Text) | Kind::NonEmpty(Kind::Text)
    );
    if is_text && !PUBLIC_TEXTS.contains(&entry.setting) {
        return HIDDEN.to_owned();
    }
    let items: Vec<String> = match &entry.value {
        Value::List(list) => list.iter().map(|item| item.value.to_string()).collect(),
        Value::Sections(rows) => rows.iter().map(|row| shown_table(&row.entries)).collect(),
        other => {
            let text = text(other);
            return if text.is_empty() { "none".into() } else { text };
        }
    };
    format!("[{}]", items.join(", "))
}

/// The options that differ from their defaults, as an inline table.
fn shown_table<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> String {
    let is_default = |entry: &Entry| matches!(&entry.value, Value::Scalar(value) if Some(value) == default_scalar(entry.setting).as_ref());
    let options: Vec<_> = entries
        .into_iter()
        .filter(|entry| !is_default(entry))
        .map(|entry| format!("{} = {}", entry.setting.key(), shown(entry)))
        .collect();
    format!("{{ {} }}", options.join(", "))
}

/// An option with its key, as a part of a text with several options.
fn line(entry: &Entry) -> String {
    format!("{} {:?}\n", entry.setting.key(), text(&entry.value))
}

/// A value as text, with one line per item of a list.
fn text(value: &Value) -> String {
    match value {
        Value::Scalar(value) => value.to_string(),
        Value::List(list) => {
            let texts: Vec<String> = list.iter().map(|item| item.value.to_string()).collect();
            texts.join("\n")
        }
        Value::Sections(rows) => rows
            .iter()
            .map(|row| collect(row).lines(|_, _| true))
            .collect(),
        Value::Section(_) | Value::Nodes { .. } => String::new(),
    }
}
