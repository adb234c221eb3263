//! Uses of the [`Roster`] for operators: scrape targets for Prometheus, and the checks of
//! `chinthe forget`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crate::setup::Node;
use chinthe_config::{Failure, did_you_mean};
use chinthe_core::Roster;
use chinthe_report::status::peer_from_config_entry;
use chinthe_wire::member_id;

/// The address of each node's admin server, by the node's name. A dead node stays listed, so that
/// Prometheus reports it as down.
pub(crate) fn scrape_targets(roster: &Roster, node: &Node) -> BTreeMap<String, String> {
    let others = roster
        .nodes_expected_to_run()
        .filter(|record| !record.has_stopped());
    let others = others.map(|record| (&record.name, record.admin));
    let all = others.chain([(&node.identity.name, own_admin_address(node))]);
    all.filter_map(|(name, admin)| Some((name.clone(), admin?.to_string())))
        .collect()
}

/// The address of this node's admin server, if other machines can reach it.
pub(crate) fn own_admin_address(node: &Node) -> Option<SocketAddr> {
    let admin = &node.config.admin;
    let address = node.identity.address;
    let on_node = admin
        .node_port
        .as_ref()
        .map(|listener| SocketAddr::new(address, listener.port));
    listen_address_reachable_by_peers(on_node.or(admin.listen)?, address)
}

fn listen_address_reachable_by_peers(listen: SocketAddr, node: IpAddr) -> Option<SocketAddr> {
    let ip = if listen.ip().is_unspecified() {
        node
    } else {
        listen.ip()
    };
    (!ip.is_loopback() && !ip.is_unspecified()).then(|| SocketAddr::new(ip, listen.port()))
}

/// Checks that `chinthe forget` may remove the node `name` from the cluster. Fails if the node
/// still runs, is named in the configuration file, or is unknown. Repeating the command is no
/// error.
pub(crate) fn validate_forget_request(
    roster: &Roster,
    node: &Node,
    name: &str,
) -> Result<(), Failure> {
    let record = roster.get(member_id(name));
    if name == node.identity.name || record.is_some_and(|record| record.absence.is_none()) {
        return Err(Failure::new(
            format!("`{name}` still runs"),
            "stop chinthe there: `systemctl disable --now chinthe`",
        ));
    }
    let is_missing = roster
        .unseen_configured_nodes()
        .any(|named| peer_from_config_entry(named).name == name);
    if is_missing || record.is_some_and(|record| record.is_named) {
        return Err(Failure::new(
            format!("the configuration file names `{name}` or its address"),
            "remove the node from `[cluster.nodes]` and `seeds` with `chinthe edit`",
        ));
    }
    if roster
        .absent_node_records()
        .any(|record| record.name == name)
    {
        return Ok(());
    }
    let hint = match did_you_mean(name, roster.names()) {
        Some(similar) => format!("did you mean `{similar}`?"),
        None => "`chinthe status` lists the nodes".to_owned(),
    };
    Err(Failure::new(
        format!("there is no node called `{name}`"),
        hint,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_admin_server_on_loopback_has_no_reachable_address() {
        for (listen, node, expected) in [
            ("127.0.0.1:7781", "192.0.2.1", ""),
            ("[::1]:7781", "192.0.2.1", ""),
            ("0.0.0.0:7781", "192.0.2.1", "192.0.2.1:7781"),
            ("192.0.2.9:1", "192.0.2.1", "192.0.2.9:1"),
            ("0.0.0.0:1", "127.0.0.1", ""),
        ] {
            let address =
                listen_address_reachable_by_peers(listen.parse().unwrap(), node.parse().unwrap());
            assert_eq!(address, expected.parse().ok(), "{listen}");
        }
    }
}
