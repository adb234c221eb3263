//! The JSON schema of the configuration file, made from the table of options.
//!
//! The schema describes keys, types and ranges. Only `chinthe check` compares options with each
//! other.

use serde_json::{Map, Value, json};

use crate::options::{Absent, Kind, NEVER, Setting};

/// The schema of the whole file, in draft 7: the latest one that the usual editors read.
pub fn schema() -> Value {
    let mut schema = table("");
    schema["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    schema["title"] = json!("chinthe.toml");
    schema
}

fn table(path: &str) -> Value {
    let settings = || Setting::accepted_in(path);
    let properties: Map<String, Value> = settings()
        .map(|setting| (setting.key().into(), option(setting)))
        .collect();
    let required = settings().filter(|setting| matches!(setting.absent, Absent::Required(_)));
    let required: Vec<&str> = required.map(Setting::key).collect();
    let mut table = json!({ "type": "object", "properties": properties, "required": required, "additionalProperties": false });
    if path == "service.backend" {
        let sources = ["address", "addresses", "register"].map(|key| json!({ "required": [key] }));
        table["oneOf"] = json!(sources);
    }
    if path == "vip" {
        let has_route =
            json!({ "properties": { "announce": { "const": "route" } }, "required": ["announce"] });
        table["anyOf"] = json!([{ "required": ["interface"] }, has_route]);
    }
    table
}

fn option(setting: &Setting) -> Value {
    let mut schema = values(setting.kind, setting.path);
    schema["description"] = json!(setting.meaning);
    // TOML and JSON write texts, numbers and flags in the same way.
    if let Absent::Default(text) = setting.absent
        && let Ok(default) = serde_json::from_str(text)
    {
        schema["default"] = default;
    }
    schema
}

fn values(kind: Kind, path: &str) -> Value {
    match kind {
        Kind::Table | Kind::Inline => table(path),
        Kind::Override(other) => table(other),
        Kind::Tables | Kind::Rows => json!({ "type": "array", "items": table(path) }),
        Kind::Flag => json!({ "type": "boolean" }),
        Kind::Integer(least, most) => {
            json!({ "type": "integer", "minimum": least, "maximum": most })
        }
        Kind::Duration(_, most) => {
            let never = if most == NEVER { "|never" } else { "" };
            json!({ "type": "string", "pattern": format!("^(([0-9]+([.][0-9]+)? *(ns|nsecs?|nanos?|us|usecs?|micros?|ms|msecs?|millis?|(nano|micro|milli)?seconds?|s|secs?|m|mins?|minutes?|h|hrs?|hours?|d|days?|w|wks?|weeks?) *)+{never})$") })
        }
        Kind::OrOff(other) => json!({ "anyOf": [values(*other, path), { "const": "off" }] }),
        Kind::Word(words) => json!({ "type": "string", "enum": words }),
        Kind::List(item) => json!({ "type": "array", "items": values(*item, path) }),
        Kind::NonEmpty(item) => {
            json!({ "type": "array", "items": values(*item, path), "minItems": 1 })
        }
        Kind::PerNode(one) => {
            json!({ "anyOf": [values(*one, path), values(Kind::ByNode(one), path)] })
        }
        Kind::ByNode(one) => {
            json!({ "type": "object", "additionalProperties": values(*one, path) })
        }
        Kind::Name
        | Kind::Interface
        | Kind::ServerName
        | Kind::Text
        | Kind::Path
        | Kind::PathOrNone
        | Kind::Address
        | Kind::VipAddress
        | Kind::Network
        | Kind::Destination
        | Kind::Listen
        | Kind::ListenOrNone
        | Kind::Syslog
        | Kind::Endpoint(_) => {
            json!({ "type": "string" })
        }
    }
}
