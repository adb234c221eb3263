//! A stranger aims forged packets at open connections.
//!
//! The stranger knows the client's address and port, but sees none of its packets, so all its
//! sequence numbers are wrong. It first sends packets in the client's name, to remove the
//! connection's conntrack entry. Then it sends from its own address and the same port, to get the
//! same source port after SNAT.

use std::error::Error;
use std::fmt::Write as _;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use chinthe_lab::{Lab, Sandbox, TARGET_IPV6};
use socket2::{Domain, Socket, Type};

use super::forged_packets::{ACK, SYN, Stranger, checksum, ip_packet, octets};
use crate::support::cluster::{self, VIP, WAIT_TIMEOUT};
use crate::support::firewall::nft;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::racks;

pub(super) const TESTS: &[Test] = &[
    test_fn!(at_rest_forged_packets_end_no_connection_that_plain_dnat_keeps)
        .rewrites_packets()
        .long(),
    test_fn!(a_stranger_gets_no_byte_after_a_move_or_a_power_off).rewrites_packets(),
];

/// The VIP's ports: of the proxy, of `forward = "kernel"`, and of [`PLAIN_DNAT`].
const PROXY: u16 = 81;
const KERNEL: u16 = 82;
const PLAIN: u16 = 83;
const BACKEND_PORT: u16 = 9001;

/// What an operator would write without chinthe.
const PLAIN_DNAT: &str = "table inet plain {
    chain prerouting {
        type nat hook prerouting priority dstnat
        tcp dport 83 dnat ip to 192.168.56.11:9001
        tcp dport 83 dnat ip6 to [fd56::11]:9001
    }
    chain postrouting {
        type nat hook postrouting priority srcnat
        meta l4proto tcp ct original proto-dst 83 masquerade
    }
}";

const FIN: u8 = 0x01;
const RST: u8 = 0x04;

/// A segment's flags, sequence number and acknowledgement number.
type Segment = (u8, u32, u32);

const X: u32 = 0x1234_5678;
const Y: u32 = 0x2468_ace0;
/// Of two numbers with this difference, one is before the window and one is behind it.
const HALF: u32 = 1 << 31;

/// What the stranger sends in the client's name.
const ATTACKS: [&[Segment]; 4] = [
    &[
        (FIN | ACK, X, Y),
        (RST, X, 0),
        (RST, X + HALF, 0),
        (SYN, X, 0),
    ],
    // Conntrack ignores some of these, but lets them pass. After a SYN it checks a reset less.
    &[
        (FIN | ACK, X, Y),
        (FIN | ACK, X + HALF, Y),
        (FIN | ACK, X, Y + HALF),
        (FIN | ACK, X + HALF, Y + HALF),
        (SYN, X, 0),
        (RST, X, 0),
        (RST, X + HALF, 0),
    ],
    &[(SYN, X, 0), (RST | ACK, X + 1, X + 1), (SYN, X, 0)],
    &[(ACK, X, Y), (ACK, X + HALF, Y + HALF)],
];
/// What the stranger then sends from its own address. The SYN comes last, because a stranger may
/// of course get the packets of a connection of its own.
const TAKEOVER: [Segment; 4] = [(ACK, X, Y), (FIN | ACK, X, Y), (RST, X, 0), (SYN, X, 0)];
/// With the first TTL a packet reaches the node's conntrack, but not the backend.
const TTLS: [u8; 2] = [1, 50];

/// Both ends of a connection, and the attack on it.
struct Connection {
    client: TcpStream,
    backend: TcpStream,
    attack: usize,
    ttl: u8,
}

impl Connection {
    /// Sends some bytes in each direction. Each side sends, even if the other one's bytes are lost.
    fn exchange(&self, timeout: Duration) -> io::Result<()> {
        let ends = [&self.client, &self.backend];
        for mut end in ends {
            end.set_read_timeout(Some(timeout))?;
            end.write_all(b"secret")?;
        }
        ends.into_iter()
            .try_for_each(|mut end| end.read_exact(&mut [0; 6]))
    }
}

/// The results of an [`exchange`](Connection::exchange) on all these connections at once.
fn exchange_all(connections: &[Connection], timeout: Duration) -> Vec<Result<(), ErrorKind>> {
    thread::scope(|scope| {
        let threads: Vec<_> = connections
            .iter()
            .map(|one| scope.spawn(move || one.exchange(timeout)))
            .collect();
        let results = threads
            .into_iter()
            .map(|thread| thread.join().expect("no panic"));
        results
            .map(|result| result.map_err(|error| error.kind()))
            .collect()
    })
}

#[track_caller]
fn assert_all_work(connections: &[Connection]) {
    let results = exchange_all(connections, WAIT_TIMEOUT);
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

/// Two nodes with the client behind a router. The stranger sends from that router.
struct Target {
    lab: Lab,
    backend: TcpListener,
    stranger: Stranger,
    /// The IPv4 and the IPv6 packets that reach the router.
    captures: [Socket; 2],
}

impl Target {
    fn start(sandbox: Sandbox) -> Result<Self, Box<dyn Error>> {
        let mut config = format!(
            "[cluster]\nname = 'forged'\nseeds = ['192.168.56.21', '192.168.56.22']\n\
             [[vip]]\nname = 'vi_1'\naddresses = ['{VIP}', '{TARGET_IPV6}']\ninterface = 'eth1'\npriority.ha1 = 101\n"
        );
        for (port, forward) in [(PROXY, "proxy"), (KERNEL, "kernel")] {
            writeln!(
                config,
                "[[service]]\nname = '{forward}'\nlisten = ['0.0.0.0:{port}', '[::]:{port}']\nforward = '{forward}'\n\
                 check.type = 'none'\npath_check = false\ntimeout = {{ client = '10m', server = '10m' }}\n\
                 backend = [{{ name = 'ipv4', address = '192.168.56.11:{BACKEND_PORT}' }}, \
                 {{ name = 'ipv6', address = '[fd56::11]:{BACKEND_PORT}' }}]"
            )?;
        }
        let lab = cluster::with_file(sandbox, config)
            .without_daemons()
            .start()?;
        racks::connect_client(&lab, 1500)?;
        let listen = || TcpListener::bind((Ipv6Addr::UNSPECIFIED, BACKEND_PORT));
        let backend = lab.machine("web1")?.namespace().within(listen)?;
        let capture = |protocol: i32| {
            let protocol = i32::from((protocol as u16).to_be());
            let socket = Socket::new(
                Domain::PACKET,
                Type::DGRAM.nonblocking(),
                Some(protocol.into()),
            )?;
            socket.set_recv_buffer_size(1 << 20).map(|()| socket)
        };
        let target = Self {
            backend,
            stranger: Stranger::new()?,
            captures: [capture(libc::ETH_P_IP)?, capture(libc::ETH_P_IPV6)?],
            lab,
        };
        // One after the other, so that the first connections have passed only one node.
        for node in target.lab.nodes() {
            node.start()?;
            target
                .lab
                .wait_for("the node", WAIT_TIMEOUT, || cluster::is_ready(node))?;
            target.await_holder("ha1")?;
        }
        Ok(target)
    }

    fn await_holder(&self, name: &str) -> Outcome {
        let node = self.lab.node(name)?;
        let holds =
            || cluster::holder(node).as_deref() == Some(name) && cluster::has_vip(node.machine());
        Ok(self.lab.wait_for("the holder", WAIT_TIMEOUT, holds)?)
    }

    fn await_replicas(&self, count: usize) -> Outcome {
        let backup = self.lab.node("ha2")?;
        let replicas = || backup.metric("chinthe_forwarding_copies").ok().flatten();
        Ok(self.lab.wait_for("the replicas", WAIT_TIMEOUT, || {
            replicas() == Some(count as f64)
        })?)
    }

    /// Opens one connection to this port for each IP version, attack and TTL.
    fn connect(&self, port: u16) -> Result<Vec<Connection>, Box<dyn Error>> {
        let mut connections = Vec::new();
        for vip in [IpAddr::from(VIP), TARGET_IPV6.into()] {
            for (attack, ttl) in (0..ATTACKS.len()).flat_map(|attack| TTLS.map(|ttl| (attack, ttl)))
            {
                let connect = || TcpStream::connect_timeout(&(vip, port).into(), WAIT_TIMEOUT);
                let client = self.lab.machine("client")?.namespace().within(connect)?;
                // The stranger's own connections never get as far as `accept`.
                let (backend, _) = self.backend.accept()?;
                connections.push(Connection {
                    client,
                    backend,
                    attack,
                    ttl,
                });
            }
        }
        assert_all_work(&connections);
        Ok(connections)
    }

    /// Sends the packets of each connection's attack to the MAC address of this node. Returns the
    /// number of empty replies to the stranger, which show that the backend has a port in use.
    fn attack(&self, node: &str, connections: &[Connection]) -> Result<usize, Box<dyn Error>> {
        let machine = self.lab.machine(node)?;
        let mut empty_replies = 0;
        for connection in connections {
            let client = connection.client.local_addr()?;
            let frontend = connection.client.peer_addr()?;
            let node: IpAddr = if client.is_ipv4() {
                machine.address().into()
            } else {
                machine.ipv6().into()
            };
            let send = |source, segment, ttl| {
                self.stranger
                    .send(&encode(source, frontend, segment, ttl), node)
            };
            for segment in ATTACKS[connection.attack] {
                send(client, *segment, connection.ttl)?;
            }
            let own = SocketAddr::new(stranger_address(client.is_ipv4()), client.port());
            for (ttl, segment) in TTLS
                .into_iter()
                .flat_map(|ttl| TAKEOVER.map(|segment| (ttl, segment)))
            {
                send(own, segment, ttl)?;
            }
            empty_replies += self.assert_no_leak();
        }
        Ok(empty_replies)
    }

    /// Checks the segments that the stranger has got since the last call. Apart from handshakes and
    /// resets, none may have a number, an option or data. Returns how many of those there were.
    fn assert_no_leak(&self) -> usize {
        let mut count = 0;
        let mut buffer = [0; 1500];
        // The positions of the protocol, of the destination and of the TCP header.
        for (mut capture, (protocol, destination, start)) in
            self.captures.iter().zip([(9, 16, 20), (6, 24, 40)])
        {
            while let Ok(length) = capture.read(&mut buffer) {
                let (header, segment) = buffer[..length].split_at(start);
                let is_for_stranger =
                    header[destination..] == octets(stranger_address(start == 20));
                if is_for_stranger
                    && i32::from(header[protocol]) == libc::IPPROTO_TCP
                    && segment[13] & (SYN | RST) == 0
                {
                    let mut content = segment[4..12].iter().chain(&segment[20..]);
                    assert!(
                        content.all(|byte| *byte == 0),
                        "the stranger has got {segment:?}"
                    );
                    count += 1;
                }
            }
        }
        count
    }
}

/// An unused address in the client's network.
fn stranger_address(is_ipv4: bool) -> IpAddr {
    if is_ipv4 {
        [10, 0, 100, 77].into()
    } else {
        [0xfd00, 0x100, 0, 0, 0, 0, 0, 0x77].into()
    }
}

fn encode(
    source: SocketAddr,
    destination: SocketAddr,
    (flags, sequence, acknowledged): Segment,
    ttl: u8,
) -> Vec<u8> {
    let mut segment = [
        &source.port().to_be_bytes()[..],
        &destination.port().to_be_bytes(),
        &sequence.to_be_bytes(),
        &acknowledged.to_be_bytes(),
        &[5 << 4, flags, 4, 0, 0, 0, 0, 0],
    ]
    .concat();
    let protocol = libc::IPPROTO_TCP as u8;
    let covered = [
        octets(source.ip()),
        octets(destination.ip()),
        vec![0, protocol, 0, 20],
        segment.clone(),
    ];
    segment[16..18].copy_from_slice(&checksum(&covered.concat()));
    ip_packet(source.ip(), destination.ip(), ttl, protocol, &segment)
}

fn at_rest_forged_packets_end_no_connection_that_plain_dnat_keeps(sandbox: Sandbox) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let target = Target::start(sandbox)?;
    let ha1 = target.lab.node("ha1")?;
    nft(ha1.machine(), &[PLAIN_DNAT])?;
    let plain = target.connect(PLAIN)?;
    let proxied = target.connect(PROXY)?;
    let mut forwarded = target.connect(KERNEL)?;
    let at_backup = target.connect(KERNEL)?;
    target.await_replicas(forwarded.len() + at_backup.len())?;

    // Older kernels close any entry after a forged SYN and RST.
    target.attack("ha1", &plain)?;
    let results = exchange_all(&plain, WAIT_TIMEOUT / 4);
    let ended = plain
        .iter()
        .zip(results)
        .filter(|(_, result)| result.is_err());
    let effective: Vec<usize> = ended.map(|(connection, _)| connection.attack).collect();
    eprintln!("these attacks end connections through plain DNAT: {effective:?}");
    assert!(
        !effective.contains(&0) && !effective.contains(&3),
        "{effective:?}"
    );

    target.attack("ha2", &at_backup)?;
    target.attack("ha1", &proxied)?;
    target.attack("ha1", &forwarded)?;
    forwarded.retain(|connection| !effective.contains(&connection.attack));
    for connections in [&at_backup, &proxied, &forwarded] {
        assert_all_work(connections);
    }
    target.assert_no_leak();

    // The forged packets at the holder have left the replicas alone, too.
    ha1.power_off()?;
    target.await_holder("ha2")?;
    assert_all_work(&forwarded);
    Ok(())
}

fn a_stranger_gets_no_byte_after_a_move_or_a_power_off(sandbox: Sandbox) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let target = Target::start(sandbox)?;
    let ha2 = target.lab.node("ha2")?;
    let proxied = target.connect(PROXY)?;
    let moved = target.connect(KERNEL)?;
    let returned = target.connect(KERNEL)?;
    let spared = target.connect(KERNEL)?;
    target.await_replicas(3 * spared.len())?;

    ha2.command().args(["move", "vi_1", "ha2"]).succeed()?;
    target.await_holder("ha2")?;
    assert_all_work(&returned);
    target.attack("ha2", &proxied)?;
    let empty_replies = target.attack("ha2", &moved)?;
    for mut backend in proxied
        .iter()
        .chain(&moved)
        .map(|connection| &connection.backend)
    {
        // The connection may have ended.
        let _ = backend.write_all(b"secret");
    }
    assert_all_work(&spared);
    assert!(
        empty_replies + target.assert_no_leak() > 0,
        "no attack has removed an entry"
    );

    ha2.power_off()?;
    target.await_holder("ha1")?;
    assert_all_work(&returned);
    let empty_replies = target.attack("ha1", &returned)?;
    // A connection that the stranger has ended gets a reset, and doesn't hang.
    let results = exchange_all(&returned, 3 * WAIT_TIMEOUT);
    let reset = Err(ErrorKind::ConnectionReset);
    assert!(
        results
            .iter()
            .all(|result| result.is_ok() || *result == reset),
        "{results:?}"
    );
    assert_all_work(&spared);
    assert!(
        empty_replies + target.assert_no_leak() > 0,
        "no attack has removed an entry"
    );
    Ok(())
}
