//! The packets with which the guard renews set elements in its own nftables tables. They
//! pass only the loopback interface, where a rule of the table reads and drops them.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::ip::checksum;

/// The IP protocol number for experiments (RFC 3692). Only a raw socket can send it.
pub const PROTOCOL: u8 = 253;
/// Where each packet has the id of its table, in bytes from the start of the network header.
pub const TABLE_OFFSET: u32 = 44;

const LENGTH: u8 = 48;
const IPV6_HEADER: u8 = 40;
const HOP_LIMIT: u8 = 1;

/// An ARP packet for Ethernet and IPv4 (RFC 826), without an operation and without addresses.
pub fn arp(table: [u8; 4]) -> Vec<u8> {
    with_table(vec![0, 1, 8, 0, 6, 4], table)
}

/// An IPv4 packet from and to 127.0.0.1.
pub fn ipv4(table: [u8; 4]) -> Vec<u8> {
    let mut header = vec![0x45, 0, 0, LENGTH, 0, 0, 0, 0, HOP_LIMIT, PROTOCOL, 0, 0];
    header.extend(Ipv4Addr::LOCALHOST.octets().repeat(2));
    let sum = checksum(&header);
    header[10..12].copy_from_slice(&sum.to_be_bytes());
    with_table(header, table)
}

/// An IPv6 packet from and to `::1`.
pub fn ipv6(table: [u8; 4]) -> Vec<u8> {
    let mut header = vec![0x60, 0, 0, 0, 0, LENGTH - IPV6_HEADER, PROTOCOL, HOP_LIMIT];
    header.extend(Ipv6Addr::LOCALHOST.octets().repeat(2));
    with_table(header, table)
}

fn with_table(mut headers: Vec<u8>, table: [u8; 4]) -> Vec<u8> {
    headers.resize(TABLE_OFFSET as usize, 0);
    headers.extend(table);
    headers
}
