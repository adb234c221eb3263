//! The TCP segment that makes a waiting client send an ACK.

use chinthe_model::TcpConnection;

use crate::ip::{checksum, octets};

const TCP: u8 = 6;
const HEADER_LENGTH: u8 = 20;
const SYN_ACK: u8 = 0x12;

/// A SYN-ACK from the server to the client, without data and without the IP header (RFC 9293
/// section 3.1). Both sequence numbers are zero, because a client that is connected replies to any
/// SYN (RFC 5961 section 4.2).
pub fn syn_ack(connection: TcpConnection) -> [u8; HEADER_LENGTH as usize] {
    let (server, server_port) = connection.server;
    let (client, client_port) = connection.client;
    let mut segment = [0; HEADER_LENGTH as usize];
    segment[..2].copy_from_slice(&server_port.to_be_bytes());
    segment[2..4].copy_from_slice(&client_port.to_be_bytes());
    segment[12] = (HEADER_LENGTH / 4) << 4;
    segment[13] = SYN_ACK;
    // The window.
    segment[14..16].copy_from_slice(&u16::MAX.to_be_bytes());

    // The pseudo-headers of IPv4 and IPv6 have these fields in different orders, with the same sum.
    let pseudo_header = [
        octets(server),
        octets(client),
        vec![0, TCP, 0, HEADER_LENGTH],
    ]
    .concat();
    let sum = checksum(&[&pseudo_header[..], &segment].concat());
    segment[16..18].copy_from_slice(&sum.to_be_bytes());
    segment
}
