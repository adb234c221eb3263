//! One character or line changes in a file that has real clients.
//!
//! If the reload passes, each client still reaches its server, apart from what the file says on purpose.
//! If it is refused, `--force` shows a client that it would have harmed, and the correction passes.
//! The lines of the backends stay, because health checks judge those.

use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use chinthe_config::{Config, Service};
use chinthe_lab::{Lab, Node, Sandbox};
use chinthe_proxy::example_hello;
use socket2::{Domain, Socket, Type};

use super::seeds::{self, Generator};
use crate::support::cluster::{WAIT_TIMEOUT, is_ready};
use crate::support::echo::{listen_on, serve_each, serve_udp};
use crate::support::harness::Outcome;
use crate::support::program::Program;
use crate::support::random_numbers::Random;
use crate::support::reload::{digest, reload};

pub(super) const GENERATOR: Generator = Generator {
    path: module_path!(),
    fixed_seeds: &[1, 2, 3, 4, 5, 6, 7, 8],
    quick_seeds: &[1, 2],
    body: a_reload_is_refused_exactly_if_it_would_harm_a_client,
};

/// The valid changes of one seed.
const ROUNDS: usize = 12;
const HEAD: &str = "[cluster]\nname = 'typos'\nseeds = []\nnodes.ha1 = '192.168.56.21'\n";
const SERVER_PORT: u16 = 9000;
const UDP_PORT: u16 = 5353;
const PROXIED_PORT: u16 = 2525;
const PROXY: Ipv4Addr = Ipv4Addr::new(127, 9, 0, 1);
/// A server that gets a PROXY header answers with this, as a real one would with an error.
const CONFUSED: u8 = 0;
/// How long a refused datagram is waited for.
const SILENCE: Duration = Duration::from_millis(500);

/// The name of each service, its `listen`, and its options, of which a seed chooses some. The server of
/// each has the service's number, from 1.
#[rustfmt::skip]
const SERVICES: [(&str, &str, &[&str]); 8] = [
    ("apps", "'127.0.0.2:8443'", &["server_names = ['*.a.io']"]),
    ("shop", "'127.0.0.2:8443'", &["server_names = ['shop.a.io', 'b.io']", "deny = ['127.1.0.9']"]),
    ("labs", "'127.0.0.2:8443'", &["server_names = ['*.x.a.io', 'c.io']", "allow = ['127.1.0.0/16']"]),
    ("rest", "'127.0.0.2:8443'", &["max_connections = 100"]),
    ("inner", "'0.0.0.0:8443', '0.0.0.0:8444'", &["balance = 'first'"]),
    ("db", "'127.0.0.2:8445', '127.0.0.3:8445'", &["allow = ['127.1.0.0/24', '127.2.0.0/16']", "deny = ['127.2.0.7']"]),
    ("mail", "'0.0.0.0:2525'", &["accept_proxy = ['127.9.0.1']", "deny = ['127.1.0.0/30']"]),
    ("dns", "'0.0.0.0:5353'", &["protocol = 'udp'", "allow = ['127.1.0.0/24', '127.2.0.1']"]),
];
/// Lines that a change can add.
const FURTHER_LINES: [&str; 7] = [
    "enabled = false",
    "deny = ['0.0.0.0/0']",
    "deny = ['127.1.0.1']",
    "allow = ['127.2.0.0/16']",
    "accept_proxy = ['127.2.0.1']",
    "server_names = ['www.a.io']",
    "server_names = ['*.io']",
];
const NAMES: [&str; 7] = [
    "shop.a.io",
    "b.io",
    "c.io",
    "www.a.io",
    "y.x.a.io",
    "d.io",
    "",
];

#[derive(Debug)]
struct Client {
    source: Ipv4Addr,
    target: SocketAddr,
    name: &'static str,
}

fn generate_file(random: &mut Random) -> Vec<String> {
    let mut lines = Vec::new();
    for (index, (name, listen, options)) in SERVICES.into_iter().enumerate() {
        if ["labs", "rest", "inner"].contains(&name) && random.per_mille(300) {
            continue;
        }
        let server = format!("127.0.1.{}:{SERVER_PORT}", index + 1);
        lines.extend([
            "[[service]]".to_owned(),
            format!("name = '{name}'"),
            format!("listen = [{listen}]"),
        ]);
        let count = if random.coin() { options.len() } else { 1 };
        lines.extend(options[..count].iter().map(ToString::to_string));
        lines.push(format!(
            "backend = [{{ name = 's', address = '{server}', check = {{ type = 'none' }} }}]"
        ));
    }
    lines
}

fn generate_clients(random: &mut Random) -> Vec<Client> {
    let mut clients = Vec::new();
    let named = NAMES.map(|name| (2, 8443, name));
    let others = [
        (3, 8443),
        (2, 8444),
        (2, 8445),
        (3, 8445),
        (2, PROXIED_PORT),
        (2, UDP_PORT),
    ];
    for (host, port, name) in named
        .into_iter()
        .chain(others.map(|(host, port)| (host, port, "")))
    {
        // Some names and ports have no client, and the file may lose those.
        for _ in 0..random.pick(&[0, 1, 1, 2, 3]) {
            let source = Ipv4Addr::new(127, random.pick(&[1, 1, 2]), 0, random.pick(&[1, 2, 5]));
            let target = ([127, 0, 0, host], port).into();
            clients.push(Client {
                source,
                target,
                name,
            });
        }
    }
    clients
}

/// Replaces, adds or removes one character or line.
fn change_once(lines: &[String], random: &mut Random) -> Vec<String> {
    let mut lines = lines.to_vec();
    let at = loop {
        let at = random.below(lines.len());
        if !lines[at].starts_with("backend") && !lines[at].starts_with("[[") {
            break at;
        }
    };
    let position = random.below(lines[at].len());
    let is_digit = lines[at].as_bytes()[position].is_ascii_digit();
    let typed = char::from(random.pick(if is_digit {
        &b"0123456789"[..]
    } else {
        &b"abcdx.*"[..]
    }));
    match random.below(12) {
        0 => drop(lines.remove(at)),
        1 => lines.insert(at, random.pick(&FURTHER_LINES).to_owned()),
        2 | 3 => _ = lines[at].remove(position),
        4 | 5 => lines[at].insert(position, typed),
        _ => lines[at].replace_range(position..=position, &typed.to_string()),
    }
    lines
}

fn text_of(lines: &[String]) -> String {
    format!("{HEAD}{}\n", lines.join("\n"))
}

fn start_servers(node: &Node) -> io::Result<()> {
    for number in 1..=SERVICES.len() as u8 {
        let address = (Ipv4Addr::new(127, 0, 1, number), SERVER_PORT);
        serve_each(listen_on(node.machine(), address)?, move |mut stream| {
            let mut request = [0; 4096];
            let length = stream.read(&mut request)?;
            let is_confused = request[..length].starts_with(b"PROXY");
            stream.write_all(&[if is_confused { CONFUSED } else { number }])
        });
        let socket = (node.machine().namespace()).within(|| UdpSocket::bind(address))?;
        serve_udp(socket, move |_| vec![number]);
    }
    Ok(())
}

impl Client {
    /// The number of the server that answers.
    fn ask(&self) -> io::Result<u8> {
        let mut reply = [0];
        if self.target.port() == UDP_PORT {
            let socket = UdpSocket::bind((self.source, 0))?;
            socket.connect(self.target)?;
            socket.set_read_timeout(Some(SILENCE))?;
            socket.send(b"query")?;
            return socket.recv(&mut reply).map(|_| reply[0]);
        }
        let mut request =
            example_hello(self.name, Vec::new()).unwrap_or(b"no TLS, and no header".to_vec());
        let mut sender = self.source;
        if self.target.port() == PROXIED_PORT {
            sender = PROXY;
            request = format!("PROXY TCP4 {} 127.0.0.2 5 25\r\nHELO", self.source).into_bytes();
        }
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((sender, 0)).into())?;
        socket.connect(&self.target.into())?;
        let mut stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(&request)?;
        stream.read_exact(&mut reply).map(|()| reply[0])
    }
}

type Servers = Vec<Option<u8>>;

/// The server of each client. A client that differs from `expected` asks twice, because a datagram can
/// be late.
fn find_servers(node: &Node, clients: &[Client], expected: &Servers) -> io::Result<Servers> {
    let ask = |client: &Client| client.ask().ok().filter(|server| *server != CONFUSED);
    node.machine().namespace().within(|| {
        let first: Servers = clients.iter().map(ask).collect();
        let again = |(index, found): (usize, Option<u8>)| match expected.get(index) {
            Some(expected) if *expected == found => found,
            _ => ask(&clients[index]),
        };
        Ok(first.into_iter().enumerate().map(again).collect())
    })
}

fn service_of(config: &Config, server: u8) -> Option<&Service> {
    let address = format!("127.0.1.{server}:{SERVER_PORT}");
    let has_server = |one: &&Service| one.backends[0].address.to_string() == address;
    config.services.iter().find(has_server)
}

/// The clients that have lost their server, although the `new` file doesn't say so.
fn list_harmed(
    clients: &[Client],
    (old, before): (&Config, &Servers),
    (new, after): (&Config, &Servers),
) -> String {
    let mut harmed = String::new();
    for ((client, before), now) in clients.iter().zip(before).zip(after) {
        let Some(before) = before.filter(|before| Some(*before) != *now) else {
            continue;
        };
        let is_intended = if let Some(server) = *now {
            let names =
                |config| service_of(config, server).map_or(&[][..], |one| &one.server_names);
            names(new).iter().any(|entry| {
                let is_below = entry
                    .strip_prefix('*')
                    .is_some_and(|end| client.name.ends_with(end));
                !names(old).contains(entry) && (entry == client.name || is_below)
            })
        } else {
            let source = IpAddr::from(client.source);
            let mut deny = service_of(new, before)
                .into_iter()
                .flat_map(|one| &one.deny);
            deny.any(|network| network.contains(&source)) && after.contains(&Some(before))
        };
        if !is_intended {
            let _ = writeln!(harmed, "{client:?} had {before}, and has {now:?}");
        }
    }
    harmed
}

fn parse(text: &str) -> Result<Config, Box<dyn Error>> {
    Ok(chinthe_config::parse(text, "generated")
        .map_err(|error| error.to_string())?
        .0)
}

fn a_reload_is_refused_exactly_if_it_would_harm_a_client(
    mut sandbox: Sandbox,
    seed: u64,
) -> Outcome {
    let random = &mut Random::new(seed);
    let (lines, mut clients) = (generate_file(random), generate_clients(random));
    let (text, config) = (text_of(&lines), parse(&text_of(&lines))?);
    println!("seed {seed}:\n{text}");
    // A firewall would accept everything on the loopback interface.
    sandbox.prepare_hosts_with(|_| Ok(()));
    let builder = Lab::builder(sandbox).program(seeds::program());
    let lab = builder.nodes(1).backends(0).without_daemons().start()?;
    let node = lab.node("ha1")?;
    fs::write(node.config(), &text)?;
    start_servers(node)?;
    node.start()?;
    lab.wait_for("the node", WAIT_TIMEOUT, || is_ready(node))?;
    // A change could admit a refused client, and its correction would then harm that client.
    let mut before = find_servers(node, &clients, &Vec::new())?;
    let mut is_served = before.iter().map(Option::is_some);
    clients.retain(|_| is_served.next() == Some(true));
    before.retain(Option::is_some);
    assert!(!clients.is_empty(), "no client is served");
    let original = digest(node)?;

    let mut outcomes = Vec::new();
    while outcomes.len() < ROUNDS {
        let changed = change_once(&lines, random);
        let Ok(new) = parse(&text_of(&changed)) else {
            continue;
        };
        let differing = |a: &[String], b: &[String]| {
            a.iter()
                .zip(b)
                .find(|(a, b)| a != b)
                .map(|(a, _)| a.clone())
        };
        let Some(change) = differing(&lines, &changed).zip(differing(&changed, &lines)) else {
            continue;
        };
        fs::write(node.config(), text_of(&changed))?;
        let (status, output) = reload(node)?;
        println!("{change:?}: {output}");
        let is_refused = status != Some(0);
        if is_refused {
            assert_eq!(digest(node)?, original);
            // The host has refused it, for example an address that can't be bound.
            if !output.contains("`--force` applies it") {
                continue;
            }
            node.command()
                .args(["reload", "--force"])
                .exit_with(&[0, 1])?;
            if digest(node)? == original {
                continue;
            }
        }
        let after = find_servers(node, &clients, &before)?;
        let harmed = list_harmed(&clients, (&config, &before), (&new, &after));
        assert_eq!(
            is_refused,
            !harmed.is_empty(),
            "{change:?}\n{output}\n{harmed}"
        );
        outcomes.push(is_refused);

        fs::write(node.config(), &text)?;
        // To undo what a file has said on purpose can harm clients.
        let pairs = before.iter().zip(&after);
        let affected = pairs.filter(|(before, after)| before != after).count();
        let has_intent = !is_refused || affected > harmed.lines().count();
        let force = has_intent.then_some("--force");
        node.command().arg("reload").args(force).succeed()?;
        assert_eq!(find_servers(node, &clients, &before)?, before);
    }
    println!("refused: {outcomes:?}");
    Ok(())
}
