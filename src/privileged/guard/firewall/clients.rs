//! The table that records at which `local_ports` clients complete a handshake. It exists only while
//! a path check of this node fails. A list of the sockets would miss short connections.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rustix::net::netlink::NETFILTER;

use crate::guard::nft_tables::GuardNftTables;
use crate::netlink::nf_tables::{
    Family, NftBatch, POSTROUTING, PREROUTING, TableName, parse_element_keys, set_element,
    set_elements_dump_request,
};
use crate::netlink::rule::{Meta, padded_interface_name};
use crate::netlink::{
    IpVersion, encode_address_and_port, open_socket, read_address_and_port, request,
};
use chinthe_election::guard::{GuardedVip, OptionalKernelFeature};

/// The priorities of the nftables chains: before DNAT and after SNAT, where packets have the
/// addresses that the client sees.
const BEFORE_DNAT: i32 = -300;
const AFTER_SNAT: i32 = 1000;
const SYN_OR_RST: u8 = 0x06;
/// How long the rules wait for a client to complete a TCP handshake, and how long they keep the
/// record of a completed one.
const LIFETIME: Duration = Duration::from_secs(1);

/// Installs the nftables table that records clients' TCP handshakes at the VIPs' `local_ports`, or
/// removes it unless `is_on`. Returns the addresses and ports at which a client has just completed
/// one.
pub(crate) fn watch_client_handshakes(
    is_on: bool,
    vips: &[GuardedVip],
    tables: &mut GuardNftTables,
) -> Vec<SocketAddr> {
    let name = tables.table_name(OptionalKernelFeature::Clients);
    tables.install_or_remove(
        OptionalKernelFeature::Clients,
        is_on.then(|| build_client_handshake_table(&name, vips)),
    );
    // The dump fails until the kernel has the table.
    read_ports_with_recent_handshake(&name).unwrap_or_default()
}

fn build_client_handshake_table(name: &TableName, vips: &[GuardedVip]) -> NftBatch {
    let mut batch = NftBatch::rewrite_of_rules(
        Family::Inet,
        name,
        "finds clients of local ports whose path check fails",
    );
    batch.add_filter_chain(
        "postrouting",
        POSTROUTING,
        AFTER_SNAT,
        "a program answers a SYN",
    );
    batch.add_filter_chain(
        "prerouting",
        PREROUTING,
        BEFORE_DNAT,
        "the client continues; a path check sends a reset",
    );
    for version in IpVersion::ALL {
        let [ports, answered, served] =
            ["ports", "answered", "served"].map(|set| version.name_with_version_suffix(set));
        let mut elements = Vec::new();
        for GuardedVip { config, .. } in vips {
            // Only the first address has path checks.
            let first = config
                .addresses
                .iter()
                .find(|ip| version.is_version_of(**ip));
            let addresses = config
                .local_ports
                .iter()
                .filter_map(|port| Some(SocketAddr::new(*first?, *port)));
            elements
                .extend(addresses.map(|address| set_element(&encode_address_and_port(address))));
        }
        batch.add_non_expiring_set(
            &ports,
            version.address_and_port_key_type(),
            elements.into_iter(),
        );
        batch.add_dynamic_set(&answered, version.connection_key_type(), None);
        batch.add_dynamic_set(&served, version.address_and_port_key_type(), None);

        // A client on this node proves nothing about the firewall. Its SYN-ACK shows that, and not
        // its later segments: the ring can bring one back through another interface.
        let to_remote = version
            .match_inet_packet()
            .only_syn()
            .load_meta(Meta::OutputInterface, 0)
            .differs_from(&padded_interface_name("lo"));
        let syn_ack = version.load_source_and_port(to_remote, 0).in_set(&ports);
        let reversed = version.load_source_and_port(
            version.load_destination_and_port(syn_ack, 0),
            version.register_after_address() + 1,
        );
        batch.add_rule(
            "postrouting",
            &reversed.add_or_renew_in_set(&answered, LIFETIME),
        );

        let ack = version
            .match_inet_packet()
            .only_tcp()
            .load_tcp_flags()
            .has_none(&[SYN_OR_RST]);
        let completed = version.load_connection(ack).in_set(&answered);
        batch.add_rule(
            "prerouting",
            &version
                .load_destination_and_port(completed, 0)
                .add_or_renew_in_set(&served, LIFETIME),
        );
    }
    batch
}

fn read_ports_with_recent_handshake(name: &TableName) -> io::Result<Vec<SocketAddr>> {
    let kernel = open_socket(Some(NETFILTER), 0)?;
    let mut served = Vec::new();
    for version in IpVersion::ALL {
        let dump = set_elements_dump_request(
            Family::Inet,
            name,
            &version.name_with_version_suffix("served"),
        );
        for part in request(&kernel, &dump)?.into_result()? {
            served.extend(parse_element_keys(&part).filter_map(read_address_and_port));
        }
    }
    Ok(served)
}
