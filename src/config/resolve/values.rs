//! Collects the options that a file sets to other values than their defaults.

use crate::file::{Entry, Section, Value, default_scalar};
use crate::model::{ValueKey, Values};
use crate::options::{self as key, Kind, Setting};

/// Collects the options of the whole file.
pub(super) fn collect(file: &Section) -> Values {
    let mut values = Values::default();
    add_section(&mut values, file, "");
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
            shared.into_iter().map(line).collect(),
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
                    inner.entries.iter().map(line).collect(),
                );
            }
            Value::Section(inner) => add_section(values, inner, owner),
            Value::Sections(_) if setting.kind == Kind::Rows => {
                add(values, setting, owner, "", text(&entry.value));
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
                    add(values, setting, owner, "", all.to_string());
                }
                for (node, value) in nodes {
                    add(values, setting, owner, &node.value, value.value.to_string());
                }
            }
            Value::Scalar(value) if Some(value) == default.as_ref() => {}
            Value::Scalar(_) | Value::List(_) => {
                add(values, setting, owner, "", text(&entry.value));
            }
        }
    }
}

fn add(values: &mut Values, setting: &'static Setting, owner: &str, part: &str, text: String) {
    if setting == key::VIP_ADDRESS.setting || setting == key::VIP_ADDRESSES.setting {
        // One concept with two spellings.
        for address in text.lines() {
            let (ip, prefix) = address.split_once('/').unwrap_or((address, ""));
            let key = ValueKey {
                path: key::VIP_ADDRESS.setting.path,
                owner: owner.into(),
                part: ip.into(),
            };
            values.0.insert(key, prefix.to_owned());
        }
        return;
    }
    values.0.insert(
        ValueKey {
            path: setting.path,
            owner: owner.into(),
            part: part.into(),
        },
        text,
    );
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
        Value::Sections(rows) => rows.iter().map(|row| collect(row).lines()).collect(),
        Value::Section(_) | Value::Nodes { .. } => String::new(),
    }
}
