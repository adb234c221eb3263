//! The messages and hints for the problems of a node's state directory.

use std::time::Duration;

use jiff::Timestamp;

use super::message::Wording;
use crate::status::phrases::duration_text;

pub(crate) fn overrides_restored(
    node: &str,
    stored_unix_ms: &u64,
    is_drain_suspended: &bool,
) -> Wording {
    let stored_at = Timestamp::UNIX_EPOCH.checked_add(Duration::from_millis(*stored_unix_ms));
    let stored_at = stored_at.unwrap_or(Timestamp::MAX);
    let age = Duration::try_from(Timestamp::now().duration_since(stored_at)).map_or_else(
        |_| "later than its clock shows now".into(),
        |age| format!("{} ago", duration_text(age.as_secs())),
    );
    let exception = if *is_drain_suspended {
        ". It ignores its own drain, because no other node could hold the VIPs"
    } else {
        ""
    };
    Wording::of_node(
        format!(
            "`{node}` has met no other node since its start, and applies the overrides that it stored at {stored_at:.0}, {age}{exception}"
        ),
        "a command that only other nodes have got applies when one of them runs; until then, check the list of overrides",
    )
}

pub(crate) fn state_not_stored(node: &str, directory: &str, error: &Option<String>) -> Wording {
    let error = error
        .as_deref()
        .unwrap_or("the disk has not finished a write for some seconds");
    Wording::of_node(
        format!("`{node}` can't store overrides and events in {directory}: {error}"),
        "they still apply, but can be lost if all nodes stop; free or repair the disk, and the node writes them by itself",
    )
}

pub(crate) fn tables_differ(node: &str, member: &str, table: &str) -> Wording {
    Wording::of_node(
        format!("`{node}` and `{member}` keep different {table}, although they exchange them"),
        "compare `chinthe status` on both; look for lost packets between them, and end overrides if there are thousands",
    )
}

pub(crate) fn state_directory_missing(node: &str, directory: &str, error: &str) -> Wording {
    Wording::of_node(
        format!(
            "`{node}` stores no overrides and events, because it can't write to {directory}: {error}"
        ),
        "with systemd, the unit needs `StateDirectory=chinthe` and then one `systemctl restart chinthe`; a container needs a volume there; otherwise create the directory for the daemon's user, or set STATE_DIRECTORY",
    )
}

pub(crate) fn state_damaged(node: &str, file: &str, error: &str) -> Wording {
    Wording::of_node(
        format!("`{node}` has started without a damaged file, which is now {file}: {error}"),
        "the other nodes send their overrides and events; if none has run, set the overrides again. This note ends with the next start or upgrade",
    )
}
