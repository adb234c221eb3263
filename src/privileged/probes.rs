//! Probes for features of `nf_tables`. They change no rule, and fail without `CAP_NET_ADMIN`. Any
//! other error counts as a missing feature.

use std::io;

use rustix::net::netlink::NETFILTER;

pub use crate::guard::connections::sockets::{TcpListenerState, last_served, tcp_listeners};
use crate::guard::firewall::ring;
pub use crate::netlink::forward_rules::published_ports;
use crate::netlink::nf_tables::{Batch, EGRESS, Family, Operation, TableName, devices};
use crate::netlink::uapi::NFTA_HOOK_DEVS;
use crate::netlink::{Attributes, NLM_F_DUMP, attributes, message, octets, open_socket, request};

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
    let mut batch = table(&TableName::new("chinthe_dry_run"));
    batch.add(Operation::RemoveTable, &Attributes::new());
    request(&open_socket(Some(NETFILTER), 0)?, &batch.encode())?
        .accepted()
        .map(drop)
}

/// The MAC address that the kernel has for an IPv4 or IPv6 neighbour, and how long ago that machine
/// last answered (`rtnetlink(7)`). A failed entry has none. This needs no privileges.
pub fn neighbour(ip: std::net::IpAddr) -> Option<(chinthe_core::Mac, std::time::Duration)> {
    /// The length of `struct ndmsg`.
    const HEADER: usize = 12;
    const CLOCK_TICK: std::time::Duration = std::time::Duration::from_millis(10);
    let dump = message(
        libc::RTM_GETNEIGH,
        NLM_F_DUMP,
        0,
        [0; 4],
        &Attributes::after(&[0; HEADER - 4]),
    );
    let entries = request(&open_socket(None, 0).ok()?, &dump)
        .ok()?
        .accepted()
        .ok()?;
    entries.iter().find_map(|entry| {
        let field = |kind| attributes(entry.get(HEADER..)?, kind).next();
        field(libc::NDA_DST).filter(|address| *address == octets(ip))?;
        let mac = chinthe_core::Mac(field(libc::NDA_LLADDR)?.try_into().ok()?);
        let ticks = u32::from_ne_bytes(*field(libc::NDA_CACHEINFO)?.first_chunk()?);
        Some((mac, CLOCK_TICK * ticks))
    })
}
