//! Packet filters (classic BPF) that the kernel runs for the guard's packet sockets.
//!
//! Without them the guard would have to read all ARP packets of the network, and all IPv6 traffic
//! of the machine.

use std::net::IpAddr;

use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W};
use socket2::SockFilter;

/// How many bytes of a packet the guard reads.
pub(super) const MAX_PACKET: usize = 256;

/// The offsets of the IPv4 addresses in an ARP packet, RFC 826.
const ARP_SENDER: u32 = 14;
const ARP_TARGET: u32 = 24;
/// The largest number of addresses in a filter. Older kernels refuse programs of more than 20 KiB.
const MAX_ADDRESSES: usize = 512;

/// A BPF filter that accepts neighbour advertisements (RFC 4861 section 4.4), and the solicitations
/// that machines send before they use an address: those from the unspecified address (RFC 4862
/// section 5.4.3).
pub(super) fn neighbour_discovery_filter() -> [SockFilter; 10] {
    const ICMPV6: u32 = 58;
    const SOLICITATION: u32 = 135;
    const ADVERTISEMENT: u32 = 136;
    [
        bpf_load(BPF_B, 6),
        bpf_skip_unless_equal(ICMPV6, 7),
        bpf_load(BPF_B, 40),
        bpf_skip_unless_equal(ADVERTISEMENT, 1),
        bpf_accept(MAX_PACKET as u32),
        bpf_skip_unless_equal(SOLICITATION, 3),
        // To recognize the unspecified source address, its first four bytes are enough: no other
        // address on the local network begins with four zeros.
        bpf_load(BPF_W, 8),
        bpf_skip_unless_equal(0, 1),
        bpf_accept(MAX_PACKET as u32),
        bpf_accept(0),
    ]
}

/// A filter that accepts the ARP packets that claim or probe one of the addresses (RFC 5227 section
/// 2.1.1). With too many addresses the filter is empty, and so accepts all packets.
pub(super) fn arp_filter_for_addresses(addresses: &[IpAddr]) -> Vec<SockFilter> {
    // Load the sender's address. If it is 0.0.0.0, the packet is a probe, so compare the target's
    // address instead.
    let mut filter = vec![
        bpf_load(BPF_W, ARP_SENDER),
        bpf_skip_unless_equal(0, 1),
        bpf_load(BPF_W, ARP_TARGET),
    ];
    for address in addresses {
        if let IpAddr::V4(address) = address {
            filter.extend([
                bpf_skip_unless_equal(address.to_bits(), 1),
                bpf_accept(MAX_PACKET as u32),
            ]);
        }
    }
    filter.push(bpf_accept(0));
    if filter.len() > 2 * MAX_ADDRESSES + 4 {
        Vec::new()
    } else {
        filter
    }
}

/// The BPF instruction that loads a byte (`BPF_B`) or four bytes (`BPF_W`) of the packet.
fn bpf_load(size: u32, offset: u32) -> SockFilter {
    SockFilter::new((BPF_LD | size | BPF_ABS) as u16, 0, 0, offset)
}

/// The BPF instruction that skips the next `count` instructions, unless the loaded number is
/// `value`.
fn bpf_skip_unless_equal(value: u32, count: u8) -> SockFilter {
    SockFilter::new((BPF_JMP | BPF_JEQ | BPF_K) as u16, 0, count, value)
}

/// The BPF instruction that accepts the first `length` bytes of the packet. Zero drops it.
fn bpf_accept(length: u32) -> SockFilter {
    SockFilter::new((BPF_RET | BPF_K) as u16, 0, 0, length)
}

/// The indexes of the packets that a socket with this filter receives.
#[cfg(test)]
fn accepted(filter: &[SockFilter], packets: &[Vec<u8>]) -> Vec<usize> {
    use socket2::{Domain, Socket, Type};
    use std::io::{ErrorKind, Read};

    let (sender, receiver) =
        Socket::pair(Domain::UNIX, Type::DGRAM.nonblocking(), None).expect("a socket pair");
    receiver
        .attach_filter(filter)
        .expect("the kernel accepts the filter");
    let mut accepted = Vec::new();
    for (index, packet) in packets.iter().enumerate() {
        // For a packet that the filter drops, sending can fail.
        let _ = sender.send(packet);
        let mut buffer = [0; 256];
        match (&receiver).read(&mut buffer) {
            Ok(length) => {
                assert_eq!(buffer[..length], packet[..]);
                accepted.push(index);
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
        }
    }
    accepted
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use chinthe_model::Mac;
    use chinthe_wire::arp;

    const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

    fn announcement(address: Ipv4Addr) -> Vec<u8> {
        arp::announcement(address, MAC).to_vec()
    }

    #[test]
    fn only_arp_packets_that_claim_or_probe_one_of_the_addresses_are_accepted() {
        let vips = [Ipv4Addr::new(192, 0, 2, 10), Ipv4Addr::new(192, 0, 2, 11)];
        let other = Ipv4Addr::new(192, 0, 2, 12);
        let addresses = [
            vips[0].into(),
            IpAddr::from([0x20, 1, 0xd, 0xb8, 0, 0, 0, 1]),
            vips[1].into(),
        ];
        let packets = [
            announcement(vips[0]),
            announcement(other),
            announcement(vips[1]),
            arp::probe(vips[0], MAC).to_vec(),
            arp::probe(other, MAC).to_vec(),
            vec![0; 10],
        ];
        assert_eq!(
            accepted(&super::arp_filter_for_addresses(&addresses), &packets),
            [0, 2, 3]
        );
        assert!(accepted(&super::arp_filter_for_addresses(&[]), &packets).is_empty());
    }

    #[test]
    fn there_is_no_filter_for_more_than_512_addresses() {
        let addresses = |count: u32| -> Vec<IpAddr> {
            (0..count)
                .map(|n| Ipv4Addr::from_bits(0xc000_0200 + n).into())
                .collect()
        };
        let last = announcement(Ipv4Addr::from_bits(0xc000_0200 + MAX_ADDRESSES as u32 - 1));
        assert_eq!(
            accepted(
                &super::arp_filter_for_addresses(&addresses(MAX_ADDRESSES as u32)),
                &[last]
            ),
            [0]
        );
        assert!(super::arp_filter_for_addresses(&addresses(MAX_ADDRESSES as u32 + 1)).is_empty());
    }

    #[test]
    fn only_neighbour_advertisements_and_probes_are_accepted_of_ipv6() {
        let packet = |protocol: u8, kind: u8, source: u8| {
            let mut packet = vec![0; 64];
            (packet[6], packet[8], packet[40]) = (protocol, source, kind);
            packet
        };
        let packets = [
            packet(58, 136, 0xfe),
            packet(58, 135, 0),
            packet(58, 135, 0xfe),
            packet(6, 136, 0xfe),
            vec![0; 20],
        ];
        assert_eq!(accepted(&neighbour_discovery_filter(), &packets), [0, 1]);
    }
}
