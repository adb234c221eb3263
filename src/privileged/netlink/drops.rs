//! The chains of the host's firewall that drop packets.

use std::io;

use super::chains::{Chain, read_base_chains};
use super::forward_rules::is_dropping_rule;

/// The maximum number of chain names to report, because a problem in the status has room for only a
/// few.
const MAX_NAMES: usize = 4;

/// The names of the first few base chains of other programs that drop or reject packets, by their
/// policy or by one of their own rules.
pub(crate) fn dropping_chain_names() -> io::Result<Vec<String>> {
    let chains = read_base_chains("filter")?
        .into_iter()
        .filter(|chain| !chain.table.starts_with("chinthe"));
    let dropping =
        chains.filter(|chain| chain.drops_by_default || has_dropping_rule(chain).unwrap_or(false));
    Ok(dropping
        .take(MAX_NAMES)
        .map(|chain| chain.quoted_name())
        .collect())
}

fn has_dropping_rule(chain: &Chain) -> io::Result<bool> {
    Ok(chain
        .read_rules_in_same_table(&chain.name)?
        .iter()
        .any(|rule| is_dropping_rule(rule)))
}
