//! The keys of a reload.

mod encoding;
mod reload;

pub(crate) use self::reload::{
    parse_reload_answer, parse_reload_request, reload_answer_gossip_values,
    reload_excluded_nodes_gossip_value, reload_request_gossip_value,
};
