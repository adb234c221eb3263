//! The search for the problems of a node's state directory.

use super::context::Search;
use crate::status::problems::Problem;

pub(super) fn find_restored_overrides(search: &mut Search<'_>) {
    let restored = search.snapshot.core.overrides.restored;
    if let Some(stored_unix_ms) = restored.stored_unix_ms {
        search.found.push(Problem::OverridesRestored {
            stored_unix_ms,
            is_drain_suspended: restored.own_drain.is_some(),
        });
    }
}
