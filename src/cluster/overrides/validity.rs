//! The checks of overrides that come from another node or from the disk.

use chinthe_config::{is_name, parse_network};
use chinthe_core::{
    Caller, MAX_OVERRIDE_DURATION, MAX_OVERRIDE_TEXT, MAX_OWNER_LABEL, Override, OverrideHistory,
    OverrideTarget, OverrideValue,
};

/// The end of the year 9999, in milliseconds since the epoch. No override could replace a later one.
const LATEST_STAMP: u64 = 253_402_300_799_999;

/// Whether a newer override can follow all that this history has seen.
pub fn is_valid_history(history: &OverrideHistory) -> bool {
    history.latest() < LATEST_STAMP
}

/// Whether an operator could have set this override: the target's names are valid, the value suits that
/// kind of target, and stamp and texts are in range.
pub fn is_valid_override(target: &OverrideTarget, entry: &Override) -> bool {
    use OverrideValue::{Blocked, Holder, Registered, Stale, State, Weight, Writer};
    let suits_backend = matches!(entry.value, State(_) | Weight(None | Some(..=256)));
    let suits = match target {
        OverrideTarget::Vip { vip } => is_name(vip) && matches!(entry.value, Holder(_)),
        OverrideTarget::Node { node } => is_name(node) && matches!(entry.value, State(_)),
        OverrideTarget::Client { network, service } => {
            parse_network(&network.to_string()).is_ok_and(|canonical| canonical == *network)
                && service.as_deref().is_none_or(is_name)
                && matches!(entry.value, Blocked(_))
        }
        OverrideTarget::Writer { service, server } => {
            is_name(service)
                && matches!(
                    (server, entry.value),
                    (None, Writer(_)) | (Some(_), Stale(_))
                )
        }
        OverrideTarget::Everywhere { backend } => is_name(backend) && suits_backend,
        OverrideTarget::Backend { service, backend } => {
            is_name(service) && is_name(backend) && suits_backend
        }
        OverrideTarget::Address {
            service, backend, ..
        } => {
            // The bound of the table's size counts on short rows for the addresses.
            let is_bare = || *entry == Override::new(entry.value, entry.stamp);
            is_name(service)
                && is_name(backend)
                && (suits_backend || matches!(entry.value, Registered(_)) && is_bare())
        }
    };
    suits
        && (entry.owner.as_ref()).is_none_or(|owner| {
            entry.value.kind().has_owner()
                && owner.label.len() <= MAX_OWNER_LABEL
                && !matches!(&owner.caller, Caller::NamedToken(name) if !is_name(name))
        })
        && entry.stamp.milliseconds < LATEST_STAMP
        && entry
            .close_after
            .is_none_or(|time| time <= MAX_OVERRIDE_DURATION)
        && entry.author.len().max(entry.reason.len()) <= MAX_OVERRIDE_TEXT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_override_that_no_command_can_set_is_invalid() {
        let is_valid = |target: &str, value: &str, stamp: u64| {
            let json = format!(
                r#"[{target},{{"value":{value},"stamp":{{"milliseconds":{stamp},"writer":10}}}}]"#
            );
            let parsed = serde_json::from_str(&json);
            parsed.is_ok_and(|(target, entry)| is_valid_override(&target, &entry))
        };
        let node = r#"{"Node":{"node":"ha1"}}"#;
        let backend = r#"{"Backend":{"service":"a","backend":"b"}}"#;
        let client = r#"{"Client":{"network":"192.0.2.0/24","service":null}}"#;
        let (drain, block) = (r#"{"State":"drain"}"#, r#"{"Blocked":true}"#);
        for (target, value) in [
            (node, drain),
            (backend, r#"{"Weight":256}"#),
            (client, block),
        ] {
            assert!(is_valid(target, value, 5), "{target} {value}");
        }
        for (target, value, stamp) in [
            (node, r#"{"State":"sleep"}"#, 5),
            (node, r#"{"Weight":5}"#, 5),
            (backend, r#"{"Holder":10}"#, 5),
            (backend, r#"{"Weight":257}"#, 5),
            (client, drain, 5),
            (&client.replace(".0/", ".1/"), block, 5),
            (r#"{"Vip":{"vip":"vi_1"}}"#, drain, 5),
            (r#"{"Backend":{"service":"a","backend":"b/c"}}"#, drain, 5),
            (r#"{"Node":{"node":"a b"}}"#, drain, 5),
            (r#"{"Everywhere":{"backend":"*"}}"#, drain, 5),
            (node, drain, 999_999_999_999_999),
        ] {
            assert!(!is_valid(target, value, stamp), "{target} {value}");
        }
    }
}
