//! Probes for features of `nf_tables`. They change no rule, and fail without `CAP_NET_ADMIN`. Any
//! other error counts as a missing feature.

use std::io;

use rustix::net::netlink::NETFILTER;

pub use crate::guard::connections::sockets::{TcpListenerState, tcp_listeners};
use crate::guard::firewall::ring;
pub use crate::netlink::forward_rules::published_ports;
use crate::netlink::nf_tables::{Batch, EGRESS, Family, Operation, TableName, devices};
use crate::netlink::uapi::NFTA_HOOK_DEVS;
use crate::netlink::{Attributes, open_socket, request};

/// Whether the kernel has the hook that the fence needs.
pub fn has_egress_hook() -> io::Result<bool> {
    accepts(|name| {
        let mut table = Batch::rewrite(Family::Netdev, name, "");
        let hook = table
            .hook(EGRESS, 0)
            .nested(NFTA_HOOK_DEVS, &devices([&"lo".to_owned()]));
        table.add_base_chain("egress", "filter", &hook, "");
        table
    })
}

/// Whether the kernel has all expressions that the rules of the ring use.
pub fn has_ring_expressions() -> io::Result<bool> {
    accepts(ring::example_table)
}

/// Whether a table can have an owner, as the spare tables do.
pub fn has_table_owners() -> io::Result<bool> {
    accepts(|name| Batch::rewrite(Family::Inet, &name.spare(), ""))
}

fn accepts(table: fn(&TableName) -> Batch) -> io::Result<bool> {
    match try_table(table) {
        // `EPERM` is ambiguous: in a user namespace, some kernels also return it for a rule that
        // rewrites a packet. So try an empty table, which fails only if the capability is missing.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            try_table(|name| Batch::rewrite(Family::Ipv4, name, "")).map(|()| false)
        }
        result => Ok(result.is_ok()),
    }
}

/// Adds a table, and removes it in the same transaction.
fn try_table(table: fn(&TableName) -> Batch) -> io::Result<()> {
    let mut batch = table(&TableName::new("chinthe_trial"));
    batch.add(Operation::RemoveTable, &Attributes::new());
    request(&open_socket(Some(NETFILTER), 0)?, &batch.encode())?
        .accepted()
        .map(drop)
}
