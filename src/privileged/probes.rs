//! Probes for features of `nf_tables`. They change no rule, and fail without `CAP_NET_ADMIN`. Any
//! other error counts as a missing feature.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use rustix::net::netlink::{GENERIC, NETFILTER};

pub use crate::guard::connections::sockets::{
    TcpListenerState, addresses_with_connections, tcp_listeners, time_since_last_client_data,
};
use crate::guard::firewall::ring;
pub use crate::netlink::forward_rules::ports_with_foreign_dnat;
use crate::netlink::nf_tables::{EGRESS, Family, NftBatch, Operation, TableName, hook_device_list};
use crate::netlink::uapi::NFTA_HOOK_DEVS;
use crate::netlink::{
    Attributes, NLM_F_ACK, NLM_F_DUMP, attribute_payloads, encode_netfilter_message, ip_address,
    octets, open_socket, request,
};

/// Whether the kernel has the nftables egress hook. The fence, the packet filter that silences the
/// VIPs of a hung node, needs it.
pub fn has_egress_hook() -> io::Result<bool> {
    kernel_accepts_nftables_table(|name| {
        let mut table = NftBatch::rewrite_of_rules(Family::Netdev, name, "");
        let hook = table
            .hook(EGRESS, 0)
            .nested(NFTA_HOOK_DEVS, &hook_device_list([&"lo".to_owned()]));
        table.add_base_chain("egress", "filter", &hook, "");
        table
    })
}

/// Whether the kernel has all nftables expressions for the rules of the ring, which pass the
/// packets of unknown connections to the next node.
pub fn supports_ring_nftables_rules() -> io::Result<bool> {
    kernel_accepts_nftables_table(ring::example_ring_table)
}

/// Whether the kernel supports nftables tables with the flag `owner`. The spare tables use it to
/// survive `nft flush ruleset`.
pub fn supports_nftables_table_owners() -> io::Result<bool> {
    kernel_accepts_nftables_table(|name| {
        NftBatch::rewrite_of_rules(Family::Inet, &name.spare_table_name(), "")
    })
}

fn kernel_accepts_nftables_table(table: fn(&TableName) -> NftBatch) -> io::Result<bool> {
    match dry_run_nftables_table(table) {
        // `EPERM` is ambiguous: in a user namespace, some kernels also return it for a rule that
        // rewrites a packet. So try an empty table, which fails only if the capability is missing.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            dry_run_nftables_table(|name| NftBatch::rewrite_of_rules(Family::Ipv4, name, ""))
                .map(|()| false)
        }
        result => Ok(result.is_ok()),
    }
}

/// Tests whether the kernel accepts an nftables table: adds the table, and removes it in the same
/// transaction.
fn dry_run_nftables_table(table: fn(&TableName) -> NftBatch) -> io::Result<()> {
    let mut batch = table(&TableName::new("chinthe_dry_run"));
    batch.add(Operation::RemoveTable, &Attributes::new());
    request(&open_socket(Some(NETFILTER), 0)?, &batch.encode())?
        .into_result()
        .map(drop)
}

/// The MAC address that the kernel has for an IPv4 or IPv6 neighbour, and how long ago that machine
/// last answered (`rtnetlink(7)`). A failed entry has none. This needs no privileges.
pub fn look_up_neighbour_entry(
    ip: std::net::IpAddr,
) -> Option<(chinthe_model::Mac, std::time::Duration)> {
    /// The length of `struct ndmsg`.
    const HEADER: usize = 12;
    const CLOCK_TICK: std::time::Duration = std::time::Duration::from_millis(10);
    let dump = encode_netfilter_message(
        libc::RTM_GETNEIGH,
        NLM_F_DUMP,
        0,
        [0; 4],
        &Attributes::starting_with_struct(&[0; HEADER - 4]),
    );
    let entries = request(&open_socket(None, 0).ok()?, &dump)
        .ok()?
        .into_result()
        .ok()?;
    entries.iter().find_map(|entry| {
        let field = |kind| attribute_payloads(entry.get(HEADER..)?, kind).next();
        field(libc::NDA_DST).filter(|address| *address == octets(ip))?;
        let mac = chinthe_model::Mac(field(libc::NDA_LLADDR)?.try_into().ok()?);
        let ticks = u32::from_ne_bytes(*field(libc::NDA_CACHEINFO)?.first_chunk()?);
        Some((mac, CLOCK_TICK * ticks))
    })
}

/// The local addresses at which a TCP connection of any program with another machine has ended
/// within `period`. The kernel stores that with its metrics (`ip-tcp_metrics(8)`), unless the
/// connection was reset or `net.ipv4.tcp_no_metrics_save` is set. This needs no privileges.
pub fn addresses_with_closed_connections(period: Duration) -> io::Result<BTreeSet<IpAddr>> {
    /// The length of `struct genlmsghdr`.
    const HEADER: usize = 4;
    // From `linux/tcp_metrics.h`. The addresses have one attribute for each IP version.
    const GET: u8 = 1;
    const REMOTE: [u16; 2] = [1, 2];
    const AGE: u16 = 3;
    const LOCAL: [u16; 2] = [11, 12];

    let kernel = open_socket(Some(GENERIC), 0)?;
    let ask = |family, flags, command, content: &Attributes| {
        request(
            &kernel,
            &encode_netfilter_message(family, flags, 0, [command, 1, 0, 0], content),
        )?
        .into_result()
    };
    let name = Attributes::new().name(libc::CTRL_ATTR_FAMILY_NAME as u16, "tcp_metrics");
    let get_family = libc::CTRL_CMD_GETFAMILY as u8;
    let families = ask(libc::GENL_ID_CTRL as u16, NLM_F_ACK, get_family, &name)?;
    let family = families.iter().find_map(|family| {
        let id =
            attribute_payloads(family.get(HEADER..)?, libc::CTRL_ATTR_FAMILY_ID as u16).next()?;
        Some(u16::from_ne_bytes(*id.first_chunk()?))
    });
    let family = family.ok_or(io::ErrorKind::Unsupported)?;
    let entries = ask(family, NLM_F_DUMP, GET, &Attributes::new())?;
    let recent = entries.iter().filter_map(|entry| {
        let field = |kind| attribute_payloads(entry.get(HEADER..)?, kind).next();
        let address = |kinds: [u16; 2]| ip_address(kinds.into_iter().find_map(field)?);
        let age = Duration::from_millis(u64::from_ne_bytes(*field(AGE)?.first_chunk()?));
        let local = address(LOCAL)?;
        (age < period && address(REMOTE)? != local).then_some(local)
    });
    Ok(recent.collect())
}
