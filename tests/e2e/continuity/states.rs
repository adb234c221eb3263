//! The first table of `src/core/vip/STATES.md`, as clients see it. ha1 goes through the states.
//!
//! The VIP has subnets of its own. The client is in them, and is the nodes' router. web2 is a
//! container of ha1. Each server answers with the number of the node that has served the client.

use std::error::Error;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use chinthe_lab::{Machine, Node, Sandbox, holds_within};
use socket2::{Domain, Socket, Type};

use crate::support::cluster::{self, Cluster, WAIT_TIMEOUT, has_address, holder};
use crate::support::echo::{ask_within, listen_on, serve_number, serve_udp};
use crate::support::edit::{Edit, toml};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::nftables::await_rest;
use crate::support::problems::await_problem;
use crate::support::program::Program;
use crate::support::reload::{change, file};

pub(super) const TESTS: &[Test] = &[
    test_fn!(with_one_holder_each_state_treats_clients_as_specified).rewrites_packets(),
    test_fn!(a_node_that_serves_a_share_treats_clients_as_specified)
        .rewrites_packets()
        .long(),
];

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const VIPS: [IpAddr; 2] = in_subnets(10);
const CLIENT: [IpAddr; 2] = in_subnets(100);

const SERVICE: u16 = 81;
const LOCAL: u16 = 5000;
/// Other ports: of a program for TCP and UDP, and a published port as Docker has them.
const OTHER: u16 = 5001;
const PUBLISHED: u16 = 5002;

/// How long a client waits to see that nothing answers.
const SILENCE: Duration = Duration::from_millis(150);

const CONFIG: &str = "
[cluster]
name = 'states'
secret_file = '/etc/chinthe/secret'
hang_timeout = '4s'
nodes = { ha1 = '192.168.56.21', ha2 = '192.168.56.22' }
[[vip]]
name = 'vi_1'
addresses = ['203.0.113.10/24', 'fd57::a/64']
interface = 'eth1'
priority = { ha1 = 110 }
preempt_damping = false
active = 'holder'
local_ports = [5000]
[[service]]
name = 'web'
listen = ['0.0.0.0:81', '[::]:81']
backend = [{ name = 'web1', address = '192.168.56.11:5000' }]
";

const fn in_subnets(host: u8) -> [IpAddr; 2] {
    [
        IpAddr::V4(Ipv4Addr::new(203, 0, 113, host)),
        IpAddr::V6(Ipv6Addr::new(0xfd57, 0, 0, 0, 0, 0, 0, host as u16)),
    ]
}

/// What a new client gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reply {
    From(u8),
    Refused,
    Silence,
}

/// A column of the table, as far as it is about new traffic.
struct State {
    name: &'static str,
    is_hidden: bool,
    /// What own clients get from services and `local_ports`, and at other ports.
    served: Reply,
    other: Reply,
    /// The node's programs reach the holder by IPv4 instead, at all ports.
    has_route_to_holder: bool,
}

const HOLDING: State = State {
    name: "Holding",
    is_hidden: false,
    served: Reply::From(1),
    other: Reply::From(1),
    has_route_to_holder: false,
};
const ABSENT: State = State {
    name: "Absent or Lost",
    is_hidden: false,
    served: Reply::From(2),
    other: Reply::From(2),
    has_route_to_holder: false,
};
const HIDDEN: State = State {
    name: "Serving",
    is_hidden: true,
    served: Reply::From(1),
    other: Reply::Refused,
    has_route_to_holder: false,
};
const DRAINING: State = State {
    name: "Draining",
    has_route_to_holder: true,
    ..HIDDEN
};

/// Connections of ha1 from the time of a hold.
struct Open {
    /// Those from the VIP, at `local_ports`, and of the service.
    lasting: Vec<TcpStream>,
    at_other_ports: Vec<TcpStream>,
}

/// The cluster of this file. Its servers need no handles.
struct OwnSubnets;

impl Cluster<OwnSubnets> {
    fn start(sandbox: Sandbox) -> Result<Self> {
        let builder = cluster::with_file(sandbox, CONFIG);
        let lab = builder.without_daemons().start()?;
        let client = lab.machine("client")?;
        run(
            client,
            "sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
             ip address add 203.0.113.100/24 dev eth1; ip address add fd57::64/64 dev eth1 nodad
             ip route add 172.30.0.0/24 via 192.168.56.21; ip route add fd58::/64 via fd56::21",
        )?;
        serve(client, LOCAL, |_| 1)?;
        serve(lab.machine("web1")?, LOCAL, |peer| {
            if peer == IpAddr::from([192, 168, 56, 21]) {
                1
            } else {
                2
            }
        })?;
        for (number, node) in (1..).zip(lab.nodes()) {
            let machine = node.machine();
            let publish = format!("fib daddr type local tcp dport {PUBLISHED} dnat");
            let rules = format!(
                "{publish} ip to {}:{OTHER}; {publish} ip6 to [{}]:{OTHER};",
                machine.address(),
                machine.ipv6()
            );
            for hook in ["prerouting", "output"] {
                let chain =
                    format!("chain {hook} {{ type nat hook {hook} priority -100; {rules} }}");
                run(machine, &format!("nft 'table inet docker {{ {chain}; }}'"))?;
            }
            for router in [IpAddr::from(client.address()), client.ipv6().into()] {
                run(machine, &format!("ip route replace default via {router}"))?;
            }
            serve(machine, LOCAL, move |_| number)?;
            serve(machine, OTHER, move |_| number)?;
            serve_datagrams(machine, number)?;
        }
        let cluster = Self {
            parts: OwnSubnets,
            lab,
        };
        cluster.connect_container()?;
        for node in cluster.lab.nodes() {
            node.start()?;
            host::open(node, &[format!("th dport {{ {LOCAL}, {OTHER} }}")])?;
        }
        cluster.await_only("ha1")?;
        Ok(cluster)
    }

    fn connect_container(&self) -> Outcome {
        let container = self.lab.machine("web2")?;
        let mut process = container.command("sleep").arg("60").spawn()?;
        let link = format!(
            "ip link add docker0 type veth peer name inner netns {}",
            process.id()
        );
        run(self.ha1().machine(), &link)?;
        process.kill()?;
        process.wait()?;
        for (machine, name, host) in [
            (self.ha1().machine(), "docker0", 1),
            (container, "inner", 2),
        ] {
            run(machine, &format!("sysctl -q net.ipv6.conf.{name}.accept_dad=0; ip link set {name} up
                     ip address add 172.30.0.{host}/24 dev {name}; ip address add fd58::{host}/64 dev {name} nodad"))?;
        }
        run(
            container,
            "ip route add 203.0.113.10 via 172.30.0.1; ip route add fd57::a via fd58::1",
        )?;
        Ok(())
    }

    fn ha1(&self) -> &Node {
        &self.lab.nodes()[0]
    }

    /// Waits until this node holds the VIP, and the other one has neither its addresses nor closed ports.
    fn await_only(&self, name: &str) -> Outcome {
        let node = self.lab.node(name)?;
        let is_right = |other: &Node| {
            VIPS.iter()
                .all(|vip| has_address(other.machine(), *vip) == (other.name() == name))
        };
        let is_alone = || {
            self.lab.nodes().iter().all(is_right)
                && holder(node).as_deref() == Some(name)
                && !self.has_closed_ports()
        };
        Ok(self.wait_for("a single node with the VIP", is_alone)?)
    }

    /// Whether ha1 has the rules of a hidden VIP. They follow the state by a moment.
    fn has_closed_ports(&self) -> bool {
        let set = run(self.ha1().machine(), "nft list set ip chinthe closed");
        set.is_ok_and(|set| set.contains("elements"))
    }

    fn await_shares(&self, count: usize) -> Outcome {
        let agrees = |node: &Node| {
            let status = node.status().unwrap_or_default();
            status["vips"][0]["shares"]
                .as_object()
                .is_some_and(|shares| shares.len() == count)
        };
        self.await_all("the shares", agrees)
    }

    fn reload(&self, path: &str, value: &str) -> Outcome {
        for node in self.lab.nodes().iter().rev() {
            change(node, &file(node)?.with(path, toml(value)))?;
        }
        Ok(())
    }

    /// A connection for each IP version that this node serves. `ttl` is that of the client's packets.
    fn connect(&self, from: &str, port: u16, node: u8, ttl: u32) -> Result<Vec<TcpStream>> {
        let mut open = Vec::new();
        for vip in VIPS {
            let attempt = || {
                let socket =
                    Socket::new(Domain::for_address((vip, port).into()), Type::STREAM, None)?;
                if vip.is_ipv4() {
                    socket.set_ttl_v4(ttl)?;
                } else {
                    socket.set_unicast_hops_v6(ttl)?;
                }
                socket.connect_timeout(&SocketAddr::new(vip, port).into(), WAIT_TIMEOUT)?;
                let stream = TcpStream::from(socket);
                Ok((ask_within(&stream, WAIT_TIMEOUT)? == node).then_some(stream))
            };
            // The rules follow the status by a moment. Then half of the attempts reach the node.
            let deadline = Instant::now() + WAIT_TIMEOUT;
            let mut in_time =
                std::iter::repeat_with(attempt).take_while(|_| Instant::now() < deadline);
            let attempts = || in_time.find_map(io::Result::transpose).transpose();
            let stream = self.lab.machine(from)?.namespace().within(attempts)?;
            open.push(stream.ok_or(format!("ha{node} gets no client with the TTL {ttl}"))?);
        }
        Ok(open)
    }

    fn connect_from_vip(&self, vips: &[IpAddr]) -> io::Result<Vec<TcpStream>> {
        let connect = |(vip, server)| {
            let source = SocketAddr::new(vip, 0);
            let socket = Socket::new(Domain::for_address(source), Type::STREAM, None)?;
            socket.bind(&source.into())?;
            socket.connect_timeout(&SocketAddr::new(server, LOCAL).into(), WAIT_TIMEOUT)?;
            Ok(socket.into())
        };
        self.ha1()
            .machine()
            .namespace()
            .within(|| vips.iter().copied().zip(CLIENT).map(connect).collect())
    }

    fn open(&self) -> Result<Open> {
        let mut lasting = self.connect_from_vip(&VIPS)?;
        lasting.extend(self.connect("client", LOCAL, 1, 64)?);
        lasting.extend(self.connect("client", SERVICE, 1, 64)?);
        let at_other_ports = self.connect("client", OTHER, 1, 64)?;
        Ok(Open {
            lasting,
            at_other_ports,
        })
    }

    fn assert_own_clients(&self, state: &State, served: &[u16]) -> Outcome {
        for (from, vip) in ["ha1", "web2"]
            .into_iter()
            .flat_map(|from| VIPS.map(|vip| (from, vip)))
        {
            let machine = self.lab.machine(from)?;
            let leaves = state.has_route_to_holder && from == "ha1" && vip.is_ipv4();
            let expected = if leaves { &ABSENT } else { state };
            for port in served {
                let reply = ask(machine, Type::STREAM, (vip, *port), WAIT_TIMEOUT)?;
                assert_eq!(
                    reply, expected.served,
                    "{}: {from} to {vip}, {port}",
                    state.name
                );
            }
            let replies = ask_other_ports(machine, vip, WAIT_TIMEOUT)?;
            assert_eq!(
                replies, [expected.other; 3],
                "{}: {from} to {vip}",
                state.name
            );
        }
        Ok(())
    }

    fn assert_state(&self, state: &State) -> Outcome {
        let State {
            name, is_hidden, ..
        } = *state;
        let is_holding = name == HOLDING.name;
        let ha1 = self.ha1().machine();
        let client = self.lab.machine("client")?;
        self.assert_own_clients(state, &[SERVICE, LOCAL])?;
        if name == DRAINING.name {
            // A local route lets a program bind only an IPv4 address.
            assert_continue(&self.connect_from_vip(&VIPS[..1])?);
        } else if is_holding || is_hidden {
            assert_continue(&self.connect_from_vip(&VIPS)?);
        } else {
            assert!(self.connect_from_vip(&VIPS).is_err(), "{name}");
        }
        for (vip, neighbour) in VIPS.into_iter().zip(CLIENT) {
            let route = run(ha1, &format!("ip route get fibmatch {neighbour}"))?;
            assert_eq!(route.starts_with("default"), !is_holding, "{name}: {route}");
            let route = run(ha1, &format!("ip route get {neighbour}"))?;
            assert!(
                is_holding || !route.contains(&format!("src {vip} ")),
                "{name}: {route}"
            );

            // The client sends to ha1, as one does that has missed the announcements.
            let entry = format!(
                "ip neighbour replace {vip} dev eth1 lladdr {} nud",
                chinthe_core::Mac(ha1.mac())
            );
            if is_hidden {
                let route = run(ha1, &format!("ip route get {neighbour} from {vip}"))?;
                assert!(!route.contains("via"), "{name}: {route}");
                run(client, &format!("{entry} permanent"))?;
                for port in [SERVICE, LOCAL] {
                    let reply = ask(client, Type::STREAM, (vip, port), WAIT_TIMEOUT)?;
                    assert!(matches!(reply, Reply::From(_)), "{name}: {vip}, {port}");
                }
                assert_eq!(
                    ask_other_ports(client, vip, SILENCE)?,
                    [Reply::Silence; 3],
                    "{name}: {vip}"
                );
            }
            run(
                client,
                &format!("ip neighbour flush {vip} nud all; {entry} probe"),
            )?;
            let confirmed = format!("ip neighbour show {vip} nud reachable");
            let has_answered = || {
                run(client, &confirmed)
                    .is_ok_and(|text| text.contains(&chinthe_core::Mac(ha1.mac()).to_string()))
            };
            let timeout = if is_holding { WAIT_TIMEOUT } else { SILENCE };
            assert_eq!(
                holds_within(timeout, has_answered),
                is_holding,
                "{name}: ARP or ND for {vip}"
            );
            run(client, &format!("ip neighbour flush {vip}"))?;
        }
        Ok(())
    }
}

fn run(machine: &Machine, script: &str) -> Result<String> {
    Ok(machine.command("sh").args(["-ec", script]).succeed()?)
}

/// The IPv4 routing rules with the priority 0.
fn routing_rules(node: &Node) -> String {
    run(node.machine(), "ip -details rule show | grep ^0:").expect("the kernel's rule is there")
}

/// Answers each byte with the number for the connection's peer.
fn serve(
    machine: &Machine,
    port: u16,
    number: impl Fn(IpAddr) -> u8 + Clone + Send + 'static,
) -> Outcome {
    serve_number(listen_on(machine, (Ipv6Addr::UNSPECIFIED, port))?, number);
    Ok(())
}

fn serve_datagrams(machine: &Machine, number: u8) -> Outcome {
    for address in VIPS.map(|vip| SocketAddr::new(vip, OTHER)) {
        let socket = machine
            .namespace()
            .within(|| Socket::new(Domain::for_address(address), Type::DGRAM, None))?;
        socket.set_freebind_v4(true)?;
        socket.bind(&address.into())?;
        serve_udp(socket.into(), move |_| vec![number]);
    }
    Ok(())
}

fn ask(from: &Machine, kind: Type, to: (IpAddr, u16), timeout: Duration) -> io::Result<Reply> {
    let to = SocketAddr::from(to);
    let mut socket = from
        .namespace()
        .within(|| Socket::new(Domain::for_address(to), kind, None))?;
    socket.set_read_timeout(Some(timeout))?;
    let mut reply = [0];
    let sent = socket
        .connect_timeout(&to.into(), timeout)
        .and_then(|()| socket.write_all(b"?"));
    let Err(error) = sent.and_then(|()| socket.read_exact(&mut reply)) else {
        return Ok(Reply::From(reply[0]));
    };
    match error.kind() {
        ErrorKind::ConnectionRefused | ErrorKind::PermissionDenied => Ok(Reply::Refused),
        ErrorKind::TimedOut | ErrorKind::WouldBlock => Ok(Reply::Silence),
        _ => Err(error),
    }
}

fn ask_other_ports(from: &Machine, vip: IpAddr, timeout: Duration) -> io::Result<Vec<Reply>> {
    let ports = [
        (Type::STREAM, OTHER),
        (Type::DGRAM, OTHER),
        (Type::STREAM, PUBLISHED),
    ];
    ports
        .into_iter()
        .map(|(kind, port)| ask(from, kind, (vip, port), timeout))
        .collect()
}

#[track_caller]
fn assert_continue(open: &[TcpStream]) {
    for stream in open {
        assert_eq!(
            ask_within(stream, WAIT_TIMEOUT).map_err(|error| error.kind()),
            Ok(1),
            "{stream:?}"
        );
    }
}

/// Waits for the end of connections whose clients send nothing.
#[track_caller]
fn assert_reset(open: &[TcpStream]) {
    for mut stream in open {
        let timeout = stream.set_read_timeout(Some(WAIT_TIMEOUT));
        let result = timeout
            .and_then(|()| stream.read(&mut [0]))
            .map_err(|error| error.kind());
        let is_reset = matches!(
            result,
            Err(ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted)
        );
        assert!(is_reset, "{stream:?}: {result:?}");
    }
}

fn with_one_holder_each_state_treats_clients_as_specified(sandbox: Sandbox) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let cluster = Cluster::<OwnSubnets>::start(sandbox)?;
    let ha1 = cluster.ha1();
    cluster.assert_state(&HOLDING)?;
    let rules_of_host = routing_rules(ha1);
    let mut open = cluster.open()?;

    ha1.machine().unplug()?;
    cluster.wait_for("the pause", || {
        holder(ha1).as_deref() != Some("ha1") && cluster.has_closed_ports()
    })?;
    cluster.assert_own_clients(
        &State {
            name: "Paused",
            ..HIDDEN
        },
        &[LOCAL],
    )?;
    ha1.machine().plug()?;
    cluster.await_only("ha1")?;
    assert_continue(&open.lasting);
    assert_continue(&open.at_other_ports);

    cluster.move_vip("ha2")?;
    assert_reset(&open.at_other_ports);
    let has_route = || routing_rules(ha1).contains("iif lo");
    cluster.wait_for("the route to the holder", has_route)?;
    let to_holder = ha1
        .machine()
        .namespace()
        .within(|| TcpStream::connect((VIPS[0], OTHER)))?;
    cluster.assert_state(&DRAINING)?;
    // A network manager removes the rules of other programs.
    run(ha1.machine(), "ip rule delete priority 0 iif lo")?;
    cluster.wait_for("the route to return", has_route)?;
    cluster.assert_own_clients(&DRAINING, &[SERVICE, LOCAL])?;
    assert_continue(&open.lasting);
    // Without a client at `local_ports`, the connections from the VIP end.
    open.lasting.truncate(VIPS.len());
    assert_reset(&open.lasting);
    cluster.await_only("ha2")?;
    cluster.assert_state(&ABSENT)?;
    assert_eq!(ask_within(&to_holder, WAIT_TIMEOUT)?, 2);
    assert_eq!(routing_rules(ha1), rules_of_host);

    let stranded = cluster.connect("ha1", LOCAL, 2, 64)?;
    cluster.move_vip("ha1")?;
    assert_reset(&stranded);
    let open = cluster.open()?;
    ha1.stop_daemon()?;
    cluster.await_only("ha2")?;
    cluster.assert_state(&ABSENT)?;
    await_rest(&cluster.lab, Duration::from_secs(2))?;
    ha1.cont()?;
    assert_reset(&open.at_other_ports);
    let (of_programs, of_service) = open.lasting.split_at(2 * VIPS.len());
    assert_reset(of_programs);
    for mut stream in of_service {
        let end = stream.read(&mut [0]).map_err(|error| error.kind());
        assert!(
            matches!(end, Ok(0) | Err(ErrorKind::ConnectionReset)),
            "{end:?}"
        );
    }
    Ok(())
}

fn a_node_that_serves_a_share_treats_clients_as_specified(sandbox: Sandbox) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let cluster = Cluster::<OwnSubnets>::start(sandbox)?;
    let stranded = cluster.connect("ha2", LOCAL, 1, 64)?;
    cluster.reload("vip.0.active", "'all'")?;
    assert_reset(&stranded);
    cluster.await_shares(2)?;
    // Only from a node do the two high TTLs mark a packet as passed on. They do shorten its way in
    // the ring, so the ordinary client goes first, while the shares still change.
    for ttl in [64, 130, 150] {
        cluster.connect("client", LOCAL, 2, ttl)?;
    }

    let open = cluster.open()?;
    cluster.move_vip("ha2")?;
    assert_reset(&open.at_other_ports);
    cluster.assert_state(&HIDDEN)?;
    assert_continue(&open.lasting);

    let at_former_port = cluster.connect("ha1", LOCAL, 1, 64)?;
    cluster.reload("vip.0.local_ports", "[5001]")?;
    assert_reset(&at_former_port);

    run(cluster.lab.machine("ha2")?, "ip link set eth1 mtu 1400")?;
    cluster.await_shares(1)?;
    await_problem(&cluster.lab, "ha1", "path_fails", &["MTU, 1500 bytes"])
}
