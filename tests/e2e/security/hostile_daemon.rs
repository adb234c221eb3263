//! An attacker has taken over the daemon. The test stops the real one, and speaks on its connection
//! to the launcher.

use std::error::Error;
use std::io::Read;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use chinthe_config::{Route, ServedPorts, SharedPort, Transport};
use chinthe_core::guard::{
    ConnectionShares, GuardVip, InheritedVip, ProbeTarget, Report, Ring, VipOrder, VipReport,
};
use chinthe_core::timing::{SLOWEST, Timing};
use chinthe_core::{ConnectionList, Incarnation, Mac, MemberId, TcpConnection, Time, VipId};
use chinthe_lab::{Lab, Node, Sandbox, holds_within};
use chinthe_privileged::forwarding::{
    self, Connection, ConnectionChange, DesiredState, ForwarderReport, Frontend, ReplicationMessage,
};
use chinthe_privileged::guard::{GuardConfig, Order};
use chinthe_privileged::launcher::channel::{Channel, Received};
use chinthe_privileged::launcher::files::{ConfigFiles, from_memory_file};
use chinthe_privileged::launcher::{Reply, Request, Role};
use chinthe_wire::seal::{self, Keyring};
use rustix::process::{PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use serde::de::DeserializeOwned;
use socket2::{Domain, Protocol, Socket, Type};

use crate::security::forged_packets::{ACK, SYN};
use crate::security::privileges::fields;
use crate::support::cluster::{self, VIP, WAIT_TIMEOUT, has_address, is_ready};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(the_launcher_refuses_roles_ports_and_sockets_that_the_file_lacks).long(),
    test_fn!(the_guard_refuses_vips_routes_and_ports_that_the_file_lacks),
    test_fn!(the_guard_sends_only_empty_segments_from_a_held_vip_at_a_limited_rate).long(),
    test_fn!(the_forwarder_refuses_ports_and_backends_that_the_file_lacks).long(),
];

const CONFIG: &str = "
[cluster]
name = 'hostile'
seeds = []
nodes.ha1 = '192.168.56.21'
[[vip]]
name = 'vi_1'
address = '192.168.56.69'
interface = 'eth1'
[[service]]
name = 'web'
listen = ['0.0.0.0:80']
backend = [{ name = 'web1', address = '192.168.56.11:80' }]
[[service]]
name = 'forwarded'
listen = ['0.0.0.0:81']
forward = 'kernel'
backend = [{ name = 'web1', address = '192.168.56.11:80' }]
";

/// The address of another machine, which the attacker wants to take or to send clients to.
const FOREIGN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 168, 56, 177));
const SSH: u16 = 22;

type Fallible<T> = Result<T, Box<dyn Error>>;

struct Attacker {
    launcher: Channel,
    lab: Lab,
}

impl Attacker {
    fn take_over(sandbox: Sandbox) -> Fallible<Self> {
        let lab = cluster::with_file(sandbox, CONFIG).nodes(1).start()?;
        let node = lab.node("ha1")?;
        lab.wait_for("the VIP", WAIT_TIMEOUT, || {
            is_ready(node) && has_address(node.machine(), VIP.into())
        })?;
        node.stop_daemon()?;
        // The signal takes effect later. Until then the real daemon would replace a forwarder, or
        // read a reply.
        let daemon = node.daemon()?;
        let is_stopped = || {
            fields(daemon, "State").is_ok_and(|all| all.iter().all(|state| state.starts_with('T')))
        };
        lab.wait_for("all threads to stop", WAIT_TIMEOUT, is_stopped)?;
        let daemon = pidfd_open(daemon, PidfdFlags::empty())?;
        Ok(Self {
            launcher: Channel::new(pidfd_getfd(daemon, 0, PidfdGetfdFlags::empty())?),
            lab,
        })
    }

    fn node(&self) -> &Node {
        &self.lab.nodes()[0]
    }

    /// Sends a request that has a reply. Returns the attached file, or the number of the error.
    fn ask(
        &mut self,
        request: &Request,
        attached: Option<BorrowedFd<'_>>,
    ) -> Fallible<Result<Option<OwnedFd>, i32>> {
        self.launcher.send(request, attached)?;
        let mut answer = None;
        self.lab
            .wait_for("the launcher's reply", WAIT_TIMEOUT, || {
                if let Ok(Received::Messages(mut replies, file)) = self.launcher.receive() {
                    answer = replies.pop().map(|Reply(result)| result.map(|()| file));
                }
                answer.is_some()
            })?;
        Ok(answer.ok_or("no reply")?)
    }

    /// Sends a request without a reply, and waits until the launcher has handled it.
    fn tell(&mut self, request: &Request, attached: Option<BorrowedFd<'_>>) -> Outcome {
        self.launcher.send(request, attached)?;
        assert!(self.ask(&Request::CheckProgram, None)?.is_ok());
        Ok(())
    }

    /// Replaces the guard or the forwarder by one that obeys the attacker.
    fn replace(&mut self, role: Role, name: &str) -> Fallible<Channel> {
        self.tell(&Request::Kill(role), None)?;
        self.lab.wait_for("its end", WAIT_TIMEOUT, || {
            self.node().processes(name).is_empty()
        })?;
        let (channel, socket) = Channel::pair()?;
        self.tell(&Request::Start(role), Some(socket.as_fd()))?;
        Ok(channel)
    }

    /// Waits for the first message that `select` takes.
    fn expect<M: DeserializeOwned, T>(
        &self,
        channel: &mut Channel,
        select: impl Fn(M) -> Option<T>,
    ) -> Fallible<T> {
        let mut found = None;
        self.lab.wait_for("a report", WAIT_TIMEOUT, || {
            while let (None, Ok(Received::Messages(messages, _))) = (&found, channel.receive()) {
                found = messages.into_iter().find_map(&select);
            }
            found.is_some()
        })?;
        Ok(found.ok_or("no report")?)
    }

    /// Fails if the node's addresses, routes, rules or conntrack entries have the foreign address
    /// or the port of SSH.
    fn assert_untouched(&self) -> Outcome {
        let script = "ip address; ip route show table all; nft list ruleset; conntrack -L 2>&1";
        let state = self
            .node()
            .machine()
            .command("sh")
            .args(["-ec", script])
            .succeed()?;
        let words = || state.split([' ', '\n', '\t', '/', '=', ',']);
        assert!(!words().any(|word| word == FOREIGN.to_string()), "{state}");
        assert!(
            ![". 22 ", "dport 22 ", "port=22 "]
                .iter()
                .any(|port| state.contains(port)),
            "{state}"
        );
        Ok(())
    }
}

fn has_tools() -> bool {
    is_installed("nft", "nftables") && is_installed("conntrack", "conntrack")
}

fn the_launcher_refuses_roles_ports_and_sockets_that_the_file_lacks(sandbox: Sandbox) -> Outcome {
    let mut attacker = Attacker::take_over(sandbox)?;
    let processes =
        |node: &Node| ["run", "daemon", "guard", "forwarder"].map(|role| node.processes(role));
    let before = processes(attacker.node());

    let (_channel, unix) = Channel::pair()?;
    let udp = attacker
        .node()
        .machine()
        .namespace()
        .within(|| UdpSocket::bind("0.0.0.0:0"))?;
    for (request, attached) in [
        (Request::Start(Role::NewDaemon), Some(unix.as_fd())),
        (Request::Start(Role::OldDaemon), Some(unix.as_fd())),
        (Request::Start(Role::Guard), Some(udp.as_fd())),
        (Request::Start(Role::Forwarder), Some(udp.as_fd())),
        (Request::Start(Role::Guard), None),
        (Request::StartNewDaemon { upgrade: true }, Some(udp.as_fd())),
        (Request::StartNewDaemon { upgrade: false }, None),
        (Request::Kill(Role::NewDaemon), None),
        (Request::Kill(Role::OldDaemon), None),
        (Request::TakeOver, None),
        (Request::Upgrade, None),
        (Request::KeepFiles([7; 32]), None),
    ] {
        attacker.tell(&request, attached)?;
        assert_eq!(processes(attacker.node()), before, "{request:?}");
    }

    let any = |port| SocketAddr::from(([0, 0, 0, 0], port));
    for (kind, address, error) in [
        (Type::STREAM, any(SSH), libc::EACCES),
        (Type::STREAM, (FOREIGN, 80).into(), libc::EACCES),
        (Type::DGRAM, any(80), libc::EACCES),
        // This one is allowed, but the daemon has the port.
        (Type::STREAM, any(80), libc::EADDRINUSE),
    ] {
        let socket = attacker
            .node()
            .machine()
            .namespace()
            .within(|| Socket::new(Domain::IPV4, kind, None))?;
        assert_eq!(
            attacker
                .ask(&Request::Bind(address), Some(socket.as_fd()))?
                .err(),
            Some(error),
            "{address}"
        );
        assert!(
            !socket.ip_transparent_v4()?,
            "it could be bound to any machine's address"
        );
    }
    for vip in ["vi_1", "other"] {
        assert_eq!(
            attacker.ask(&Request::OpenVrrp(vip.into()), None)?.err(),
            Some(libc::EACCES)
        );
    }
    for request in [Request::ReadFiles, Request::WorkingFiles] {
        let files: ConfigFiles = from_memory_file(
            attacker
                .ask(&request, None)?
                .ok()
                .flatten()
                .ok_or("no files")?
                .into(),
        )?;
        assert_eq!(
            files
                .parse_config()
                .map(|(config, _)| config.services.len())
                .ok(),
            Some(2)
        );
        assert!(files.open_copy_of("/etc/shadow".as_ref()).is_err());
    }

    for _ in 0..20 {
        attacker.tell(&Request::Start(Role::Guard), Some(unix.as_fd()))?;
    }
    assert_eq!(attacker.node().processes("guard").len(), 8);
    Ok(())
}

/// A guard's configuration that the file allows, for the node with the address `own`.
fn named_guard_config(own: IpAddr) -> GuardConfig {
    let id = VipId(1);
    let sealer = Keyring::new(&[7; 32], "c").sealer(
        seal::Channel::Guard,
        MemberId(1),
        Incarnation::default(),
    );
    let vip = GuardVip {
        id,
        addresses: vec![VIP.into()],
        subnets: Vec::new(),
        is_owner: false,
        interface: "eth1".into(),
        is_routed: false,
        is_all_active: false,
        local_ports: [].into(),
        inherited: InheritedVip::default(),
    };
    GuardConfig {
        vips: vec![vip],
        routes: Vec::new(),
        former_routes: Vec::new(),
        former_addresses: Vec::new(),
        shared_ports: Vec::new(),
        served_ports: Vec::new(),
        spread_ports: Vec::new(),
        address: own,
        instance: 1,
        timing: Timing {
            interval: Duration::from_millis(100),
            hang_timeout: Duration::from_secs(2),
        },
        sealer,
    }
}

fn the_guard_sends_only_empty_segments_from_a_held_vip_at_a_limited_rate(
    sandbox: Sandbox,
) -> Outcome {
    if !has_tools() {
        return Ok(());
    }
    let mut attacker = Attacker::take_over(sandbox)?;
    let own = attacker.node().machine().address().into();
    let config = named_guard_config(own);
    let vip = config.vips[0].id;
    let mut guard = attacker.replace(Role::Guard, "guard")?;
    guard.send(&Order::Start(config), None)?;

    let victim = attacker.lab.machine("client")?;
    let open = || Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::TCP));
    let capture = victim.namespace().within(open)?;
    capture.set_recv_buffer_size(1 << 20)?;
    let order = |server: IpAddr, port, count| {
        let connection = TcpConnection {
            server: (server, port),
            client: (victim.address().into(), SSH),
        };
        let connections = vec![connection; count];
        Order::ResetClients(ConnectionList { vip, connections })
    };
    let hold = VipOrder::Hold {
        until: Time::from_nanos(u64::MAX),
        term: 1,
        opens_fence: true,
    };
    // The kernel would send from a draining VIP, and from the node's own address.
    let is_released = |report| matches!(report, Report::Vip(_, VipReport::Released)).then_some(());
    guard.send(&Order::Vip(vip, VipOrder::Release { drain: true }), None)?;
    attacker.expect(&mut guard, is_released)?;
    guard.send(&order(VIP.into(), 1, 1), None)?;
    guard.send(&Order::Vip(vip, hold), None)?;
    attacker.expect(&mut guard, |report| {
        matches!(report, Report::Vip(_, VipReport::Held { .. })).then_some(())
    })?;
    guard.send(&order(own, 2, 1), None)?;
    guard.send(&order(FOREIGN, 3, 1), None)?;

    guard.send(&order(VIP.into(), 4, 1), None)?;
    let mut packet = [0; 100];
    let mut length = 0;
    attacker.lab.wait_for("a segment", WAIT_TIMEOUT, || {
        (&capture)
            .read(&mut packet)
            .map(|read| length = read)
            .is_ok()
    })?;
    let (source, segment) = (&packet[12..16], &packet[20..length]);
    assert_eq!(source, VIP.octets());
    assert_eq!(segment[..2], [0, 4], "the source port");
    assert_eq!((segment.len(), segment[13]), (20, SYN | ACK));

    let counter = "table ip test { chain out { type filter hook output priority 0; tcp sport 5 counter drop; }; }";
    let nft = |command| {
        attacker
            .node()
            .machine()
            .command("nft")
            .arg(command)
            .succeed()
    };
    nft(counter)?;
    guard.send(&Order::Vip(vip, hold), None)?;
    guard.send(&order(VIP.into(), 5, 8000), None)?;
    let count = || {
        let listing = nft("list table ip test").ok()?;
        listing
            .split("packets ")
            .nth(1)?
            .split(' ')
            .next()?
            .parse::<u32>()
            .ok()
    };
    attacker
        .lab
        .wait_for("the segments", WAIT_TIMEOUT, || count() >= Some(1499))?;
    assert!(!holds_within(Duration::from_secs(1), || count() > Some(1500)));
    Ok(())
}

fn the_guard_refuses_vips_routes_and_ports_that_the_file_lacks(sandbox: Sandbox) -> Outcome {
    if !has_tools() {
        return Ok(());
    }
    let mut attacker = Attacker::take_over(sandbox)?;
    let own = attacker.node().machine().address().into();
    let named = named_guard_config(own);
    let vip = named.vips[0].clone();
    let id = vip.id;
    let sealer = named.sealer.clone();
    let with_vip = |vip| GuardConfig {
        vips: vec![vip],
        ..named.clone()
    };
    let route = Route {
        to: FOREIGN,
        prefix: 32,
        via: None,
        metric: None,
        source: VIP.into(),
    };
    let transport = Transport::Tcp;
    let ssh = SocketAddr::new(VIP.into(), SSH);
    let verdict = |report| match report {
        Report::Started => Some(true),
        Report::Refused { .. } => Some(false),
        _ => None,
    };
    for config in [
        with_vip(GuardVip {
            addresses: vec![FOREIGN],
            ..vip.clone()
        }),
        with_vip(GuardVip {
            subnets: vec![(VIP.into(), 1)],
            ..vip.clone()
        }),
        with_vip(GuardVip {
            interface: "lo".into(),
            ..vip.clone()
        }),
        with_vip(GuardVip {
            is_routed: true,
            ..vip
        }),
        GuardConfig {
            routes: vec![(id, route)],
            ..named.clone()
        },
        GuardConfig {
            shared_ports: vec![SharedPort {
                transport,
                address: ssh,
            }],
            ..named.clone()
        },
        GuardConfig {
            spread_ports: vec![ServedPorts {
                transport,
                first: ssh,
                last: SSH,
            }],
            ..named.clone()
        },
        GuardConfig {
            timing: Timing {
                hang_timeout: Duration::from_secs(86_400),
                ..SLOWEST
            },
            ..named.clone()
        },
    ] {
        let mut guard = attacker.replace(Role::Guard, "guard")?;
        guard.send(&Order::Start(config.clone()), None)?;
        assert!(
            !attacker.expect(&mut guard, verdict)?,
            "the guard has started with {config:?}"
        );
    }

    // The guard removes only what a guard has added.
    let subnet = Route {
        to: [192, 168, 56, 0].into(),
        prefix: 24,
        source: own,
        ..route
    };
    let remover = GuardConfig {
        former_addresses: vec![own],
        former_routes: vec![subnet],
        ..named.clone()
    };
    let mut guard = attacker.replace(Role::Guard, "guard")?;
    guard.send(&Order::Start(remover), None)?;
    assert!(
        attacker.expect(&mut guard, verdict)?,
        "the file names this VIP"
    );
    let mac = Mac([2; 6]);
    let forever = Time::from_nanos(u64::MAX);
    let mut orders = vec![
        Order::SetPeers(FOREIGN, vec![(FOREIGN, SSH).into()]),
        Order::SetSealer(sealer),
        Order::SetNodes([mac].into()),
        Order::SetForwarding(false),
        Order::ListDroppingChains,
        Order::WatchClients(true),
        Order::Start(GuardConfig {
            routes: vec![(id, route)],
            ..named
        }),
    ];
    for id in [VipId(2), id] {
        orders.push(Order::SetShares(
            id,
            ConnectionShares {
                nodes: vec![mac],
                steps: u8::MAX,
                is_by_source: true,
            },
        ));
        orders.push(Order::Vip(id, VipOrder::SetPeer(Some(mac))));
        orders.push(Order::TryNeighbour(id, FOREIGN));
        let for_vip = [
            VipOrder::Release { drain: true },
            VipOrder::SetRing(Ring {
                next: Some(mac),
                steps: u8::MAX,
                is_in_doubt: true,
                shares_new_clients: false,
            }),
            VipOrder::Route {
                until: Some(forever),
            },
            VipOrder::Probe(ProbeTarget::ALL, forever),
            VipOrder::Hold {
                until: forever,
                term: u32::MAX,
                opens_fence: true,
            },
            VipOrder::Announce { restart: true },
        ];
        orders.extend(for_vip.map(|order| Order::Vip(id, order)));
    }
    orders.push(Order::RequestHeartbeat);
    orders
        .iter()
        .try_for_each(|order| guard.send(order, None))?;
    attacker.expect(&mut guard, |report| {
        matches!(report, Report::Waiting).then_some(())
    })?;
    attacker.assert_untouched()?;
    let machine = attacker.node().machine();
    assert!(has_address(machine, own));
    assert!(
        machine
            .command("ip")
            .arg("route")
            .succeed()?
            .contains("192.168.56.0/24")
    );
    Ok(())
}

fn the_forwarder_refuses_ports_and_backends_that_the_file_lacks(sandbox: Sandbox) -> Outcome {
    if !has_tools() {
        return Ok(());
    }
    let mut attacker = Attacker::take_over(sandbox)?;
    let own: IpAddr = attacker.node().machine().address().into();
    let service = SocketAddr::new(VIP.into(), 81);
    let web1 = SocketAddr::from(([192, 168, 56, 11], 80));
    let peer = IpAddr::from([192, 168, 56, 22]);
    let desired = |address, backend| DesiredState {
        frontends: vec![Frontend {
            address,
            backends: vec![backend],
            all_backends: [backend].into(),
            has_unchecked: false,
            timeout: None,
        }],
        instance: 1,
        peers: [peer].into(),
        ..DesiredState::default()
    };
    let unnamed = [
        ((own, SSH).into(), web1),
        ((VIP, SSH).into(), web1),
        ((FOREIGN, 81).into(), web1),
        (service, (FOREIGN, 80).into()),
        (service, (web1.ip(), SSH).into()),
    ];
    let others = [
        DesiredState {
            interfaces: ["lo".into()].into(),
            ..desired(service, web1)
        },
        DesiredState {
            longest_lease: Duration::MAX,
            ..desired(service, web1)
        },
    ];
    for state in unnamed
        .map(|(address, backend)| desired(address, backend))
        .into_iter()
        .chain(others)
    {
        let mut forwarder = attacker.replace(Role::Forwarder, "forwarder")?;
        forwarder.send(&forwarding::Order::SetDesiredState(state), None)?;
        attacker.expect(&mut forwarder, |report| match report {
            ForwarderReport::State(state) => state
                .missing
                .filter(|missing| missing.reason.contains("configuration")),
            _ => None,
        })?;
        attacker.assert_untouched()?;
    }

    // The daemon also passes on the connections of peers, which become conntrack entries with DNAT.
    let mut forwarder = attacker.replace(Role::Forwarder, "forwarder")?;
    let udp = UdpSocket::bind("0.0.0.0:0")?;
    forwarder.send(&forwarding::Order::UseSpareOwner, Some(udp.as_fd()))?;
    forwarder.send(
        &forwarding::Order::SetDesiredState(desired(service, web1)),
        None,
    )?;
    let stream = attacker.expect(&mut forwarder, |report| match report {
        ForwarderReport::Send { message, .. } => match postcard::from_bytes(&message) {
            Ok(ReplicationMessage::Start { stream }) => Some(stream),
            _ => None,
        },
        _ => None,
    })?;
    // Another machine can be a former backend, but this host can't.
    let replicas = unnamed[..3]
        .iter()
        .copied()
        .chain([(service, (own, SSH).into()), (service, web1)]);
    let connections = (5000..).zip(replicas).map(|(port, (frontend, backend))| {
        ConnectionChange::Open(Connection {
            client: ([10, 0, 0, 1], port).into(),
            frontend,
            backend,
            source_port: port,
        })
    });
    let changes = [
        ConnectionChange::Held([VIP.into(), own, FOREIGN].into()),
        ConnectionChange::Begin,
    ]
    .into_iter()
    .chain(connections);
    let message = ReplicationMessage::Changes {
        stream,
        number: 0,
        changes: changes.chain([ConnectionChange::Complete]).collect(),
    };
    for message in [vec![0xff; 100], postcard::to_stdvec(&message)?] {
        forwarder.send(
            &forwarding::Order::Deliver {
                from: peer,
                message,
            },
            None,
        )?;
    }
    let entries = || {
        attacker
            .node()
            .machine()
            .command("conntrack")
            .args(["-L", "--src", "10.0.0.1"])
            .succeed()
    };
    let has_named = || entries().is_ok_and(|entries| entries.contains("sport=5004"));
    attacker
        .lab
        .wait_for("the entry that the file allows", WAIT_TIMEOUT, has_named)?;
    attacker.assert_untouched()?;
    forwarder.send(&forwarding::Order::Stop, None)?;
    Ok(attacker.lab.wait_for("its end", WAIT_TIMEOUT, || {
        attacker.node().processes("forwarder").is_empty()
    })?)
}
