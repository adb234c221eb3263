//! Compares the findings for generated rulesets with real connections. Needs root.
//!
//! `CHINTHE_RULESETS=500` sets the number of rulesets. Each is determined by its own number.

use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{Ipv6Addr, TcpListener, UdpSocket};
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rustix::thread::{UnshareFlags, gettid, unshare_unsafe};
use socket2::{Domain, SockRef, Socket, Type};

use super::packet::Protocol;
use super::ruleset::run;
use super::*;

/// Conditions for nftables and for iptables. `IP`, `HOST`, `CLIENT`, `OTHER` and `NET` depend on
/// the IP version.
const PORTS: &[[&str; 2]] = &[
    ["", ""],
    ["", ""],
    ["tcp dport 80", "-p tcp --dport 80"],
    ["tcp dport 80", "-p tcp --dport 80"],
    ["udp dport 80", "-p udp --dport 80"],
    ["ICMP type echo-request", "-p ICMP --ICMP-type echo-request"],
    [
        "ICMP type != { echo-reply, time-exceeded }",
        "-p ICMP --ICMP-type echo-reply",
    ],
    ["meta l4proto { icmp, ipv6-icmp }", "-p ICMP"],
    ["tcp dport 8080", "-p tcp --dport 8080"],
    ["tcp dport != 22", "-p tcp ! --dport 22"],
    ["tcp dport { 22, 80 }", "-p tcp -m multiport --dports 22,80"],
    ["udp dport 1-1023", "-p udp --dport 1:1023"],
    ["tcp dport @web", "-p tcp -m multiport ! --dports 22,70:90"],
    ["tcp dport > 1023", "-p tcp --dport 1024:"],
    ["tcp sport 80", "-p tcp --sport 80"],
    ["meta l4proto { tcp, udp } th dport 80", "-p udp"],
    ["meta l4proto != udp", "! -p udp"],
    ["meta l4proto . th dport { tcp . 80 }", "-p tcp"],
    ["tcp flags & (fin|syn|rst|ack) == syn", "-p tcp --syn"],
    ["tcp flags & (fin|syn|rst|ack) != syn", "-p tcp ! --syn"],
];
const CONDITIONS: &[[&str; 2]] = &[
    ["iif lo", "-i lo"],
    ["iifname != lo", "! -i lo"],
    ["iifname eth1", "-i eth1"],
    ["iifname \"eth*\"", "-i eth+"],
    ["iifname { wg0, docker0 }", "-i docker0"],
    ["IP saddr NET", "-s NET"],
    ["IP saddr != NET", "! -s NET"],
    ["IP saddr CLIENT", "-s CLIENT"],
    ["IP saddr OTHER", "-s OTHER"],
    ["IP saddr @banned", "-m iprange --src-range OTHER-OTHER"],
    ["IP daddr HOST", "-d HOST"],
    ["IP daddr OTHER", "-d OTHER"],
    ["ct state new", "-m state --state NEW"],
    ["ct state != new", "-m conntrack ! --ctstate NEW"],
    ["ct state invalid", "-m conntrack --ctstate INVALID"],
    ["ct status dnat", "-m conntrack --ctstate DNAT"],
    ["fib daddr type local", "-m addrtype --dst-type LOCAL"],
    ["fib daddr type unicast", "-m pkttype --pkt-type broadcast"],
    ["limit rate 100/second", "-m limit --limit 100/s"],
    ["meta mark 1", "-m recent --rcheck --name accept"],
    ["counter", "-m comment --comment \"-j ACCEPT\""],
];
const VERDICTS: &[[&str; 2]] = &[
    ["accept", "-j ACCEPT"],
    ["accept comment \"no drop\"", "-j ACCEPT"],
    ["counter accept", "-j ACCEPT"],
    ["log prefix \"accept\" drop", "-j DROP"],
    ["reject", "-j REJECT"],
    ["return", "-j RETURN"],
    ["log", "-j LOG --log-prefix drop"],
    ["jump NEXT", "-j NEXT"],
    ["jump NEXT", "-j NEXT"],
    ["goto NEXT", "-g NEXT"],
];
/// Whole rules, such as the zones of firewalld and the limit of ufw.
const RULES: &[[&str; 2]] = &[
    ["iifname vmap { eth1 : goto NEXT, lo : accept }", "-j NEXT"],
    ["tcp dport vmap { 22 : drop, 80 : jump NEXT }", "-j NEXT"],
    [
        "ct state vmap { established : accept, invalid : drop }",
        "-m recent --update --seconds 30 --hitcount 6 -j REJECT",
    ],
    [
        "meta l4proto tcp reject with tcp reset",
        "-p tcp -j REJECT --reject-with tcp-reset",
    ],
    [
        "iifname wg0 jump { tcp dport 80 accept; }",
        "-j MARK --set-mark 2",
    ],
];
/// What other programs and people add beside the input chain.
const ADDITIONS: &[&str] = &[
    // Docker.
    "TABLES -N DOCKER; TABLES -A FORWARD -j DOCKER; TABLES -A DOCKER -p tcp --dport 80 -j ACCEPT",
    "TABLES -t nat -A PREROUTING -m addrtype --dst-type LOCAL -p tcp --dport 80 -j DNAT --to OTHER",
    "TABLES -t nat -A POSTROUTING ! -o docker0 -j MASQUERADE",
    // fail2ban.
    "TABLES -N f2b; TABLES -A f2b -s OTHER -j REJECT; TABLES -I INPUT -p tcp -j f2b",
    "CHAIN filter hook input priority -1; tcp dport 80 IP saddr CLIENT reject END",
    "CHAIN filter hook input priority 5; meta nfproto ipv4 reject END",
    "CHAIN filter hook input priority 5; meta nfproto ipv6 reject END",
    "CHAIN filter hook input priority 5; drop END; nft 'add table inet more { flags dormant; }'",
    "CHAIN filter hook prerouting priority raw; tcp dport 80 drop END",
    "CHAIN filter hook prerouting priority raw; ct state invalid drop END",
    "CHAIN filter hook prerouting priority raw; tcp dport 80 notrack END",
    "CHAIN filter hook prerouting priority 0; tcp dport 80 tcp dport set 81 END",
    "CHAIN nat hook prerouting priority -100; tcp dport 80 redirect to 81 END",
    "CHAIN filter hook ingress device eth1 priority 0; udp dport 80 drop END",
    "CHAIN filter hook ingress device lo priority 0; drop END",
    "CHAIN filter hook output priority 0; policy drop; ct state new accept END",
    "CHAIN filter hook output priority 0; policy drop; ct state established accept END",
    "TABLES -t mangle -A PREROUTING -p tcp --dport 80 -j DROP",
    "TABLES -I INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
    "TABLES -t raw -A PREROUTING -m rpfilter --invert -j DROP",
];
/// Each placeholder with its text for IPv4 and for IPv6.
const PLACEHOLDERS: [(&str, [&str; 2]); 10] = [
    ("ICMP", ["icmp", "icmpv6"]),
    ("CHAIN", ["nft 'table inet more { chain more { type"; 2]),
    ("END", ["; }; }'"; 2]),
    ("TABLES", ["iptables", "ip6tables"]),
    ("TYPE", ["ipv4_addr", "ipv6_addr"]),
    ("IP", ["ip", "ip6"]),
    ("HOST", HOST),
    ("CLIENT", CLIENT),
    ("OTHER", ["10.7.0.7", "fd07::7"]),
    ("NET", ["10.9.0.0/24", "fd09::/64"]),
];
const HOST: [&str; 2] = ["10.9.0.1", "fd09::1"];
const CLIENT: [&str; 2] = ["10.9.0.2", "fd09::2"];
const UNLISTED: [&str; 2] = ["10.8.0.2", "fd08::2"];

struct Generator(DefaultHasher);

impl Generator {
    fn below(&mut self, count: usize) -> usize {
        count.hash(&mut self.0);
        self.0.finish() as usize % count
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    /// The rules of a chain that can jump to `next`. `syntax` is 0 for nftables, 1 for iptables.
    fn rules(&mut self, syntax: usize, next: &str) -> Vec<String> {
        let mut rules = Vec::new();
        for _ in 0..self.below(6) {
            let parts: &[_] = match self.below(8) {
                0 => &[RULES],
                1..4 => &[PORTS, VERDICTS],
                _ => &[CONDITIONS, PORTS, VERDICTS],
            };
            let words: Vec<_> = parts.iter().map(|part| self.pick(part)[syntax]).collect();
            rules.push(words.join(" ").replace("NEXT", next));
        }
        rules
    }

    /// A shell script that installs a firewall. `version` is 0 for IPv4, 1 for IPv6.
    fn script(&mut self, version: usize) -> String {
        let policy = self.pick(&["drop", "accept"]);
        let chains = [("two", "empty"), ("one", "two"), ("INPUT", "one")];
        let mut script = String::from("nft flush ruleset\n");
        if self.below(2) == 0 {
            let stateful = self.pick(&["", "ct state established,related accept"]);
            let family = self.pick(&["inet", "inet", "IP"]);
            writeln!(
                script,
                "nft 'table {family} host {{ chain empty {{ }}
                set web {{ type inet_service; elements = {{ 80, 443 }}; }}
                set banned {{ type TYPE; elements = {{ OTHER }}; }}"
            )
            .unwrap();
            for (name, next) in chains {
                let mut rules = self.rules(0, next);
                if name == "INPUT" {
                    rules.insert(
                        0,
                        format!("type filter hook input priority 0; policy {policy}; {stateful}"),
                    );
                }
                writeln!(script, "chain {name} {{\n{}\n}}", rules.join("\n")).unwrap();
            }
            script += "}'\n";
        } else {
            let policy = policy.to_uppercase();
            writeln!(
                script,
                "echo '*filter\n:INPUT {policy}\n:one -\n:two -\n:empty -"
            )
            .unwrap();
            for (name, next) in chains {
                for rule in self.rules(1, next) {
                    writeln!(script, "-A {name} {rule}").unwrap();
                }
            }
            script += "COMMIT' | TABLES-restore\n";
        }
        if self.below(3) == 0 {
            script += self.pick(ADDITIONS);
        }
        PLACEHOLDERS.iter().fold(script, |script, (name, texts)| {
            script.replace(name, texts[version])
        })
    }
}

fn shell(script: &str) {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script}\n{errors}");
}

#[expect(unsafe_code, reason = "no safe function creates a namespace")]
fn enter_new_network() -> rustix::io::Result<()> {
    // SAFETY: only `CLONE_FILES` could invalidate the descriptors of other threads.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }
}

/// Configures `eth1`. Its neighbours are static, because most rulesets drop neighbour discovery.
fn configure_link(own: u8, other: u8) {
    shell(&format!("ip link set lo up; ip link set eth1 address 02:00:00:00:00:0{own} up
        ip address add 10.9.0.{own}/24 dev eth1; ip address add fd09::{own}/64 dev eth1 nodad
        for ip in 10.9.0.{other} fd09::{other}; do
            ip neighbour add $ip dev eth1 lladdr 02:00:00:00:00:0{other}; ip route add default via $ip
        done"));
}

/// This thread's host with a server at port 80, and a client in another namespace.
struct Network {
    listener: TcpListener,
    datagrams: UdpSocket,
    /// Requests for sockets of the client, and these sockets.
    requests: mpsc::Sender<(Domain, Type, Option<socket2::Protocol>)>,
    sockets: mpsc::Receiver<Socket>,
    /// Each attempt has another source port, so that it meets no earlier conntrack entry.
    source_port: u16,
}

impl Network {
    fn new() -> Self {
        let host = gettid().as_raw_nonzero();
        let (requests, received) = mpsc::channel();
        let (opened, sockets) = mpsc::channel();
        let (ready, has_link) = mpsc::channel();
        thread::spawn(move || {
            enter_new_network().unwrap();
            shell(&format!(
                "ip link add eth1 type veth peer name eth1 netns {host}"
            ));
            configure_link(2, 1);
            for address in UNLISTED {
                shell(&format!("ip address add {address} dev lo"));
            }
            shell("echo 0 0 >/proc/sys/net/ipv4/ping_group_range");
            ready.send(()).unwrap();
            for (domain, kind, protocol) in received {
                opened
                    .send(Socket::new(domain, kind, protocol).unwrap())
                    .unwrap();
            }
        });
        has_link.recv().unwrap();
        configure_link(1, 2);
        let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, 80)).unwrap();
        let datagrams = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 80)).unwrap();
        Self {
            listener,
            datagrams,
            requests,
            sockets,
            source_port: 1024,
        }
    }

    /// Whether the server gets the connection or the datagram, and the client gets the reply.
    fn connects(&mut self, packet: &Packet<'_>, client: IpAddr, timeout: Duration) -> bool {
        let address = packet.address();
        let (kind, protocol) = match packet.protocol {
            Protocol::Tcp => (Type::STREAM, None),
            Protocol::Udp => (Type::DGRAM, None),
            Protocol::Ping if address.is_ipv4() => (Type::DGRAM, Some(socket2::Protocol::ICMPV4)),
            Protocol::Ping => (Type::DGRAM, Some(socket2::Protocol::ICMPV6)),
        };
        self.requests
            .send((Domain::for_address(address), kind, protocol))
            .unwrap();
        let socket = self.sockets.recv().unwrap();
        self.source_port += 1;
        let source = SocketAddr::new(client, self.source_port);
        socket.bind(&source.into()).unwrap();
        socket.set_read_timeout(Some(timeout)).unwrap();
        if packet.protocol == Protocol::Ping {
            let echo_request = if address.is_ipv4() { 8 } else { 128 };
            let socket = UdpSocket::from(socket);
            socket
                .send_to(&[echo_request, 0, 0, 0, 0, 0, 0, 0], address)
                .unwrap();
            return socket.recv(&mut [0; 8]).is_ok();
        }
        if packet.protocol == Protocol::Udp {
            let socket = UdpSocket::from(socket);
            let server = &self.datagrams;
            server.set_read_timeout(Some(timeout)).unwrap();
            socket.send_to(b"?", address).unwrap();
            let replied = server
                .recv_from(&mut [0])
                .and_then(|(_, peer)| server.send_to(b"!", peer));
            return replied.is_ok() && socket.recv(&mut [0]).is_ok();
        }
        socket.set_linger(Some(Duration::ZERO)).unwrap();
        SockRef::from(&self.listener)
            .set_read_timeout(Some(timeout))
            .unwrap();
        let mut accepted = std::iter::from_fn(|| self.listener.accept().ok());
        socket.connect_timeout(&address.into(), timeout).is_ok()
            && accepted.any(|(_, peer)| peer.port() == source.port())
    }
}

/// Checks the findings for one ruleset, and returns their most serious level.
fn compare(network: &mut Network, number: u32) -> Level {
    const PATIENT: Duration = Duration::from_secs(5);
    // The kernel passes a packet through the veth pair during the system call that sends it.
    const BRIEF: Duration = Duration::from_millis(10);
    let mut generator = Generator(DefaultHasher::new());
    number.hash(&mut generator.0);
    let version = generator.below(2);
    // Some rulesets are written for the other IP version.
    let rules_version = version ^ usize::from(generator.below(10) == 0);
    let script = generator.script(rules_version);
    let client = CLIENT[version].parse().unwrap();
    let address = SocketAddr::new(HOST[version].parse().unwrap(), 80);
    let packet = Packet {
        source: generator.pick(&[Source::Any, Source::Address(client)]),
        ..Packet::to_host(
            generator.pick(&["tcp", "tcp", "udp", "ping"]),
            address,
            Some("eth1"),
        )
    };
    shell(&script);
    let findings = judge(&Ruleset::read(), &FrontEnds::default(), &[packet], "ha1");
    let context = format!("ruleset {number}:\n{script}\n{packet:?}\n{findings:#?}");
    let levels = findings.iter().map(|finding| finding.level);
    let level = levels.max().unwrap_or(Level::Ok);
    if level == Level::Ok {
        assert!(
            network.connects(&packet, client, PATIENT),
            "wrong yes for {context}"
        );
    } else if level == Level::Error {
        assert!(
            !network.connects(&packet, client, BRIEF),
            "wrong no for {context}"
        );
        let lines = findings.iter().flat_map(|finding| finding.hint.lines());
        lines
            .filter_map(|line| line.trim().strip_prefix("sudo "))
            .for_each(shell);
        // The commands keep blocklists, so for any source they have to admit one that no rule names.
        let admitted = match packet.source {
            Source::Address(address) => address,
            _ => UNLISTED[version].parse().unwrap(),
        };
        assert!(
            network.connects(&packet, admitted, PATIENT),
            "still closed: {context}"
        );
    }
    level
}

#[test]
fn each_yes_and_no_agrees_with_a_real_connection_and_the_commands_open_the_port() {
    let compare_all = || {
        let has_programs = ["nft", "iptables", "ip"]
            .iter()
            .all(|name| run(name, &["-V"]).is_some());
        if !has_programs || enter_new_network().is_err() {
            return crate::skip::skip("it needs root, nftables, iptables and iproute2");
        }
        let count = std::env::var("CHINTHE_RULESETS").map_or(100, |count| count.parse().unwrap());
        let mut network = Network::new();
        let mut levels = BTreeMap::<Level, u32>::new();
        for number in 0..count {
            *levels.entry(compare(&mut network, number)).or_default() += 1;
        }
        println!("{levels:?}");
        assert!(levels[&Level::Ok] > count / 5 && levels[&Level::Error] > count / 5);
    };
    thread::spawn(compare_all).join().unwrap();
}
