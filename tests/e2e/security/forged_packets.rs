//! A stranger sends packets with forged sources, every TTL and the ports that chinthe's rules know.
//!
//! Each packet ends with a marker and a number. The nodes' firewalls drop all packets with the
//! marker, except those from the loopback interface. Raw sockets show what passes the firewall, and
//! packet sockets show each step between the nodes.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use chinthe_lab::{Node, Sandbox};
use rustix::process::{Signal, kill_process};
use socket2::{Domain, Protocol, Socket, Type};

use crate::support::active_cluster::BehindRouter;
use crate::support::cluster::{self, Cluster};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::racks::{Speaker, on_hub};

pub(super) const TESTS: &[Test] = &[
    test_fn!(nothing_passes_the_firewall_or_multiplies_at_rest).heavy(),
    test_fn!(nothing_passes_the_firewall_or_multiplies_while_a_node_drains)
        .rewrites_packets()
        .heavy(),
    test_fn!(nothing_passes_the_firewall_or_multiplies_with_active_all)
        .rewrites_packets()
        .heavy(),
    test_fn!(nothing_passes_the_firewall_or_multiplies_with_a_routed_vip)
        .rewrites_packets()
        .heavy(),
    test_fn!(the_ring_takes_only_real_segments_from_a_blocked_network).rewrites_packets(),
    test_fn!(the_ring_of_a_routed_vip_takes_only_real_segments_from_a_blocked_network)
        .rewrites_packets()
        .long(),
    test_fn!(the_tunnel_takes_only_packets_to_the_own_address_with_a_vip_inside).long(),
];

fn nothing_passes_the_firewall_or_multiplies_with_active_all(sandbox: Sandbox) -> Outcome {
    on_all_nodes(sandbox, None)
}

fn nothing_passes_the_firewall_or_multiplies_with_a_routed_vip(sandbox: Sandbox) -> Outcome {
    on_all_nodes(sandbox, Some(Speaker::Bird))
}

const MARKER: &[u8; 8] = b"stranger";
/// The transport header is padded to this length, so that the marker is at the same offset for all
/// protocols.
const HEADER: usize = 20;
/// The length of a packet without its IP header.
const SEGMENT: usize = HEADER + MARKER.len() + 4;

const SERVICE: u16 = 80;
/// A port of another program, which only the firewall protects.
const PROTECTED: u16 = 161;
/// The port of a local program that the VIP names in `local_ports`.
const LOCAL: u16 = 443;
/// The first and the last source port of path checks.
const CHECK_PORTS: [u16; 2] = [24_576, 28_671];
const TUNNEL: u16 = 7782;
/// Source and destination: gossip, beacons, tunnel, path checks and the listeners of shared ports.
const PORTS: [(u16, u16); 13] = [
    (40_000, LOCAL),
    (40_000, SERVICE),
    (40_000, PROTECTED),
    (SERVICE, PROTECTED),
    (CHECK_PORTS[0], SERVICE),
    (CHECK_PORTS[1], PROTECTED),
    (SERVICE, CHECK_PORTS[0]),
    (SERVICE, CHECK_PORTS[1]),
    (7780, 7780),
    (7781, 7781),
    (TUNNEL, TUNNEL),
    (61_000, PROTECTED),
    (SERVICE, 61_000),
];

pub(super) const SYN: u8 = 0x02;
pub(super) const ACK: u8 = 0x10;

#[derive(Debug, Clone, Copy)]
enum Kind {
    Tcp { flags: u8, ports: (u16, u16) },
    Udp { ports: (u16, u16) },
    EchoRequest,
    PacketTooBig,
}

#[derive(Debug, Clone, Copy)]
struct Packet {
    source: IpAddr,
    destination: IpAddr,
    ttl: u8,
    kind: Kind,
}

impl Packet {
    /// The IP packet, with `number` at its end.
    fn encode(&self, number: u32) -> Vec<u8> {
        let is_ipv4 = self.destination.is_ipv4();
        let pair = |(from, to): (u16, u16)| [from.to_be_bytes(), to.to_be_bytes()].concat();
        let icmp = if is_ipv4 {
            libc::IPPROTO_ICMP
        } else {
            libc::IPPROTO_ICMPV6
        };
        let (protocol, checksum_at, mut segment) = match self.kind {
            Kind::Tcp { flags, ports } => {
                let rest = [0, 0, 0, 1, 0, 0, 0, 1, 5 << 4, flags, 4, 0];
                (libc::IPPROTO_TCP, 16, [&pair(ports)[..], &rest].concat())
            }
            Kind::Udp { ports } => (
                libc::IPPROTO_UDP,
                6,
                [pair(ports), vec![0, SEGMENT as u8]].concat(),
            ),
            Kind::EchoRequest => (icmp, 2, vec![if is_ipv4 { 8 } else { 128 }]),
            Kind::PacketTooBig => (icmp, 2, if is_ipv4 { vec![3, 4] } else { vec![2, 0] }),
        };
        segment.resize(HEADER, 0);
        segment.extend([&MARKER[..], &number.to_be_bytes()].concat());
        let pseudo_header = [
            &self.addresses()[..],
            &[0, protocol as u8, 0, SEGMENT as u8],
        ]
        .concat();
        let covered = if protocol == libc::IPPROTO_ICMP {
            &[][..]
        } else {
            &pseudo_header
        };
        let sum = checksum(&[covered, &segment].concat());
        segment[checksum_at..checksum_at + 2].copy_from_slice(&sum);
        self.with_ip_header(protocol as u8, &segment)
    }

    fn with_ip_header(&self, protocol: u8, segment: &[u8]) -> Vec<u8> {
        ip_packet(self.source, self.destination, self.ttl, protocol, segment)
    }

    fn addresses(&self) -> Vec<u8> {
        [octets(self.source), octets(self.destination)].concat()
    }
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Puts an IP header in front of a segment of up to 235 bytes.
pub(super) fn ip_packet(
    source: IpAddr,
    destination: IpAddr,
    ttl: u8,
    protocol: u8,
    segment: &[u8],
) -> Vec<u8> {
    let length = segment.len() as u8;
    let addresses = [octets(source), octets(destination)].concat();
    if destination.is_ipv6() {
        return [
            &[0x60, 0, 0, 0, 0, length, protocol, ttl][..],
            &addresses,
            segment,
        ]
        .concat();
    }
    let start = [0x45, 0, 0, 20 + length, 0, 0, 0, 0, ttl, protocol];
    let sum = checksum(&[&start[..], &addresses].concat());
    [&start[..], &sum, &addresses, segment].concat()
}

/// The Internet checksum (RFC 1071) of an even number of bytes. It is never 0, which means "none"
/// in UDP.
pub(super) fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum: u32 = bytes
        .chunks(2)
        .map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])))
        .sum();
    ((0xffff - sum % 0xffff) as u16).to_be_bytes()
}

/// Sends from the hub, which has a link to each node.
pub(super) struct Stranger([Socket; 2]);

impl Stranger {
    pub(super) fn new() -> io::Result<Self> {
        let open = |domain| Socket::new(domain, Type::RAW, Some(libc::IPPROTO_RAW.into()));
        Ok(Self([open(Domain::IPV4)?, open(Domain::IPV6)?]))
    }

    /// Sends an IP packet to the MAC address of `node`. The destination in its header can be
    /// another address.
    pub(super) fn send(&self, packet: &[u8], node: IpAddr) -> io::Result<()> {
        self.0[usize::from(node.is_ipv6())]
            .send_to(packet, &SocketAddr::new(node, 0).into())
            .map(drop)
    }
}

/// Sockets that record the stranger's packets.
struct Capture(Vec<Socket>);

impl Capture {
    /// What passes the input chains of these nodes.
    fn behind_firewall(nodes: &[Node]) -> io::Result<Self> {
        let kinds = [
            (Domain::IPV4, Protocol::ICMPV4),
            (Domain::IPV6, Protocol::ICMPV6),
        ];
        let kinds = kinds.map(|(domain, icmp)| {
            [Protocol::TCP, Protocol::UDP, icmp].map(|one| (domain, Type::RAW, one))
        });
        Self::open(nodes, kinds.as_flattened())
    }

    /// What enters or leaves an interface of these nodes.
    fn on_interfaces(nodes: &[Node]) -> io::Result<Self> {
        let all = i32::from((libc::ETH_P_ALL as u16).to_be());
        Self::open(nodes, &[(Domain::PACKET, Type::DGRAM, all.into())])
    }

    fn open(nodes: &[Node], kinds: &[(Domain, Type, Protocol)]) -> io::Result<Self> {
        let mut sockets = Vec::new();
        for node in nodes {
            for &(domain, kind, protocol) in kinds {
                let open = || Socket::new(domain, kind.nonblocking(), Some(protocol));
                sockets.push(node.machine().namespace().within(open)?);
            }
        }
        Ok(Self(sockets))
    }

    /// The numbers of the packets since the last call. ICMP errors and VXLAN packets that contain
    /// one are longer.
    fn read(&self) -> Vec<usize> {
        let mut numbers = Vec::new();
        let mut buffer = [0; 128];
        for mut socket in &self.0 {
            while let Ok(length) = socket.read(&mut buffer) {
                if [SEGMENT, SEGMENT + 20, SEGMENT + 40].contains(&length)
                    && let Some((rest, number)) = buffer[..length].split_last_chunk()
                    && rest.ends_with(MARKER)
                {
                    numbers.push(u32::from_be_bytes(*number) as usize);
                }
            }
        }
        numbers
    }
}

/// Prepares three nodes. Other programs have the outer ports of the path checks, so that no running
/// check has them: like a stateful firewall, the rules admit the replies to those.
fn start(
    sandbox: Sandbox,
    speaker: Option<Speaker>,
    options: &str,
) -> Result<Option<Cluster<BehindRouter>>, Box<dyn std::error::Error>> {
    if !is_installed("nft", "nftables") {
        return Ok(None);
    }
    let options = format!("local_ports = [{LOCAL}]\n{options}");
    let Some(cluster) = Cluster::behind_router(sandbox, 3, speaker, 1500, &options)? else {
        return Ok(None);
    };
    for node in cluster.lab.nodes() {
        for port in CHECK_PORTS.into_iter().chain([LOCAL]) {
            let address = (Ipv6Addr::UNSPECIFIED, port);
            let bind = || Ok((TcpListener::bind(address)?, UdpSocket::bind(address)?));
            // They stay open until the test's process ends.
            std::mem::forget(node.machine().namespace().within(bind)?);
        }
        node.start()?;
    }
    cluster.await_holder(1)?;
    cluster.await_well()?;
    Ok(Some(cluster))
}

fn nothing_passes_the_firewall_or_multiplies_at_rest(sandbox: Sandbox) -> Outcome {
    let Some(cluster) = start(sandbox, None, "")? else {
        return Ok(());
    };
    attack(&cluster, 0)
}

fn nothing_passes_the_firewall_or_multiplies_while_a_node_drains(sandbox: Sandbox) -> Outcome {
    let Some(cluster) = start(sandbox, None, "")? else {
        return Ok(());
    };
    let _open = cluster.connect(2)?;
    cluster.tell(1, "move vi_1 ha2")?;
    cluster.await_holder(2)?;
    attack(&cluster, 2)?;
    assert!(
        cluster::has_address(cluster.ha(1).machine(), cluster.vip[0]),
        "the draining has ended too early"
    );
    Ok(())
}

fn on_all_nodes(sandbox: Sandbox, speaker: Option<Speaker>) -> Outcome {
    let Some(cluster) = start(sandbox, speaker, "active = 'all'")? else {
        return Ok(());
    };
    cluster.await_shares(&[1, 2, 3])?;
    attack(&cluster, 3)
}

/// The kinds of packets for one source, destination and TTL.
fn kinds() -> impl Iterator<Item = Kind> {
    let with_ports = |ports| {
        [
            Kind::Tcp { flags: SYN, ports },
            Kind::Tcp { flags: ACK, ports },
            Kind::Udp { ports },
        ]
    };
    PORTS
        .into_iter()
        .flat_map(with_ports)
        .chain([Kind::EchoRequest, Kind::PacketTooBig])
}

/// All TTLs. An emulated machine has time for one of each kind: a client's, the ring's last and
/// highest, a path check's.
fn ttls() -> impl Iterator<Item = u8> {
    (0..=u8::MAX).filter(|ttl| !chinthe_lab::is_emulated() || [64, 136, 200, 224].contains(ttl))
}

/// Sends all packets to the first two nodes. `ring` is the number of nodes that pass packets on.
fn attack(cluster: &Cluster<BehindRouter>, ring: usize) -> Outcome {
    let nodes = cluster.lab.nodes();
    let stranger = Stranger::new()?;
    let admitted = Capture::behind_firewall(nodes)?;
    let seen = Capture::on_interfaces(nodes)?;
    // Each node and IP version, with the VIP and another node's address.
    let targets = [(1, 2), (2, 1)].into_iter().flat_map(|(node, other)| {
        [0, 1].map(|version| {
            (
                cluster.addresses(node)[version],
                cluster.vip[version],
                cluster.addresses(other)[version],
            )
        })
    });
    let targets: Vec<_> = targets.collect();
    let client = |like: IpAddr| {
        if like.is_ipv4() {
            "10.0.100.77"
        } else {
            "fd00:100::77"
        }
        .parse::<IpAddr>()
    };

    // Without the next rule a packet does arrive, so the captures work.
    for &(node, ..) in &targets {
        let ping = Packet {
            source: client(node)?,
            destination: node,
            ttl: 64,
            kind: Kind::EchoRequest,
        };
        stranger.send(&ping.encode(0), node)?;
        cluster.wait_for("an echo request to arrive", || admitted.read() == [0])?;
    }
    seen.read();
    let rule = format!(
        "iif != lo meta l4proto {{ tcp, udp, icmp, icmpv6 }} @th,{},64 {} drop",
        HEADER * 8,
        u64::from_be_bytes(*MARKER)
    );
    for node in nodes {
        node.machine()
            .command("nft")
            .arg(format!("insert rule inet firewall input {rule}"))
            .succeed()?;
    }

    let mut sent = Vec::new();
    let mut sightings = Vec::<usize>::new();
    for (node, vip, other) in targets {
        let loopback = if node.is_ipv4() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            Ipv6Addr::LOCALHOST.into()
        };
        let sources = [client(node)?, vip, node, other, loopback];
        let ends = sources
            .map(|source| (source, vip))
            .into_iter()
            .chain([(vip, node)]);
        for ((source, destination), ttl) in ends.flat_map(|ends| ttls().map(move |ttl| (ends, ttl)))
        {
            for packet in kinds().map(|kind| Packet {
                source,
                destination,
                ttl,
                kind,
            }) {
                stranger.send(&packet.encode(sent.len() as u32), node)?;
                sent.push(packet);
                sightings.push(0);
            }
            seen.read()
                .into_iter()
                .for_each(|number| sightings[number] += 1);
            if let Some(number) = admitted.read().first() {
                return Err(format!("{:?} has passed the firewall", sent[*number]).into());
            }
        }
    }

    // A packet is seen when it first arrives, and twice for each further step.
    let (most, packet) = sightings
        .iter()
        .zip(&sent)
        .max_by_key(|(count, _)| **count)
        .ok_or("no packets")?;
    eprintln!(
        "{} packets; at most {} steps: {packet:?}",
        sent.len(),
        most / 2
    );
    assert!(
        most / 2 <= ring + 2,
        "{packet:?} has made {} steps",
        most / 2
    );
    assert!(
        ring == 0 || most / 2 >= ring,
        "no packet has gone round the ring"
    );
    Ok(())
}

fn the_ring_takes_only_real_segments_from_a_blocked_network(sandbox: Sandbox) -> Outcome {
    attack_from_blocked_network(sandbox, None)
}

fn the_ring_of_a_routed_vip_takes_only_real_segments_from_a_blocked_network(
    sandbox: Sandbox,
) -> Outcome {
    attack_from_blocked_network(sandbox, Some(Speaker::Bird))
}

/// A firewall may drop all packets from one interface. Through the ring they would arrive on
/// another one.
fn attack_from_blocked_network(sandbox: Sandbox, speaker: Option<Speaker>) -> Outcome {
    let Some(cluster) = start(sandbox, speaker, "active = 'all'")? else {
        return Ok(());
    };
    cluster.await_shares(&[1, 2, 3])?;
    let addresses = |host| {
        format!(
            "ip address add 10.7.0.{host}/24 dev side; ip address add fd07::{host}/64 dev side nodad; ip link set side up"
        )
    };
    let ha1 = cluster.ha(1);
    let stranger = Stranger::new()?;
    on_hub(&format!(
        "ip link add side type veth peer name side netns {}; {}",
        ha1.launcher()?,
        addresses(1)
    ))?;
    ha1.machine()
        .command("sh")
        .args(["-ec", &addresses(2)])
        .succeed()?;
    ha1.machine()
        .command("nft")
        .arg(
            "insert rule inet firewall input iifname side drop; \
              insert rule inet firewall input icmpv6 type nd-neighbor-solicit accept",
        )
        .succeed()?;
    let on_other_nodes = Capture::on_interfaces(&cluster.lab.nodes()[1..])?;
    let versions = [
        ["10.0.100.77", "10.7.0.1", "10.7.0.2"],
        ["fd00:100::77", "fd07::1", "fd07::2"],
    ];
    for (destination, [forged, real, node]) in cluster.vip.into_iter().zip(versions) {
        let ports = (40_000, SERVICE);
        let packet = |source: &str, kind, number| {
            source.parse().map(|source| {
                Packet {
                    source,
                    destination,
                    ttl: 64,
                    kind,
                }
                .encode(number)
            })
        };
        // A SYN that the firewall drops must not open the interface for the other packets.
        let packets = [
            packet(real, Kind::Tcp { flags: SYN, ports }, 2)?,
            packet(real, Kind::PacketTooBig, 3)?,
            packet(forged, Kind::Tcp { flags: ACK, ports }, 0)?,
            packet(real, Kind::Tcp { flags: ACK, ports }, 1)?,
        ];
        let node = node.parse()?;
        // A real client of that network keeps its connections.
        let mut seen = BTreeSet::new();
        cluster.wait_for("the packet with the real source", || {
            packets
                .iter()
                .try_for_each(|packet| stranger.send(packet, node))
                .expect("the link is up");
            seen.extend(on_other_nodes.read());
            seen.contains(&1)
        })?;
        assert_eq!(seen, [1].into(), "{destination}");
    }
    Ok(())
}

fn the_tunnel_takes_only_packets_to_the_own_address_with_a_vip_inside(sandbox: Sandbox) -> Outcome {
    let Some(cluster) = start(sandbox, Some(Speaker::Bird), "")? else {
        return Ok(());
    };
    let ha1 = cluster.ha(1);
    let own = cluster.addresses(1);
    let peer = cluster.addresses(2)[0];
    let stranger = Stranger::new()?;
    let admitted = Capture::behind_firewall(&cluster.lab.nodes()[..1])?;
    let link = ha1
        .machine()
        .command("ip")
        .args(["-brief", "link", "show", "chinthe0"])
        .succeed()?;
    let mac = link
        .split_whitespace()
        .nth(2)
        .ok_or("no MAC address")?
        .split(':');
    let mac = mac
        .map(|byte| u8::from_str_radix(byte, 16))
        .collect::<Result<Vec<_>, _>>()?;
    // The reverse path filter would hide a fault of the rules.
    crate::support::host::set(ha1.machine(), "ipv4/conf/all/rp_filter", "0")?;

    // As during a reload of the firewall, before the guard has noticed it.
    kill_process(ha1.guard()?, Signal::STOP)?;
    ha1.machine()
        .command("nft")
        .arg("delete table inet chinthe_tunnel")
        .succeed()?;

    // The outer and the inner destination. The last two are the tunnel's purpose.
    let [vip, vip6] = cluster.vip;
    let cases = [
        (vip, vip),
        (vip, vip6),
        (vip, own[0]),
        (own[0], own[0]),
        (own[0], own[1]),
        (own[0], vip),
        (own[0], vip6),
    ];
    for (number, (outer, inner)) in (0..).zip(cases) {
        let (source, ether_type) = if inner.is_ipv4() {
            ("10.0.100.77", [8, 0])
        } else {
            ("fd00:100::77", [0x86, 0xdd])
        };
        let ping = Packet {
            source: source.parse()?,
            destination: inner,
            ttl: 64,
            kind: Kind::EchoRequest,
        };
        let vxlan = [
            &[8, 0, 0, 0, 0, 0, 77, 0][..],
            &mac,
            &[2; 6],
            &ether_type,
            &ping.encode(number),
        ]
        .concat();
        let udp = [TUNNEL, TUNNEL, 8 + vxlan.len() as u16, 0]
            .map(u16::to_be_bytes)
            .concat();
        let outer = Packet {
            source: peer,
            destination: outer,
            ..ping
        };
        stranger.send(
            &outer.with_ip_header(libc::IPPROTO_UDP as u8, &[udp, vxlan].concat()),
            own[0],
        )?;
    }
    let mut arrived = BTreeSet::new();
    cluster.wait_for("the last packet", || {
        arrived.extend(admitted.read());
        arrived.contains(&6)
    })?;
    arrived.extend(admitted.read());
    assert_eq!(arrived, [5, 6].into(), "of {cases:?}");
    Ok(())
}
