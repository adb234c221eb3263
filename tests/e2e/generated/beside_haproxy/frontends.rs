//! Generated frontends share one port, and have rules for server names. If `import` exits with 0,
//! each client reaches the same backend through chinthe as through haproxy.

use std::error::Error;
use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::{fs, thread};

use chinthe_lab::{Node, Sandbox};

use super::haproxy_cfg::ADMIN;
use super::proxies::{ask_haproxy, create_lab, has_verdicts};
use crate::generated::seeds::Generator;
use crate::support::cluster::WAIT_TIMEOUT;
use crate::support::harness::{Outcome, is_installed};
use crate::support::random_numbers::Random;
use crate::support::servers::run;

pub(in crate::generated) const GENERATOR: Generator = Generator {
    path: module_path!(),
    fixed_seeds: &[1, 2, 3, 4, 5, 6],
    quick_seeds: &[],
    body: each_client_reaches_the_backend_that_haproxy_gives_it,
};

const PORT: u16 = 8443;
const SERVER_PORT: u16 = 9000;
const BACKENDS: usize = 5;

/// What `bind` lines have before the port. Each is used once at most.
const BINDS: [&str; 5] = ["", "127.0.0.1", "127.0.0.2", "::", "::1"];

/// Where clients connect. No `bind` line has the third address.
const ADDRESSES: [IpAddr; 4] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2)),
    IpAddr::V4(Ipv4Addr::new(127, 0, 0, 3)),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
];

/// The names in rules. Clients also send names below them, and names that only end like them.
const NAMES: [&str; 5] = ["a.test", "b.test", "x.a.test", "y.x.a.test", "-c_.b.test"];

/// A haproxy.cfg.
struct File {
    text: String,
    /// Whether a pattern has a form that chinthe can't express, so that `import` may exit with 1.
    has_inexact_pattern: bool,
}

impl File {
    fn generate(random: &mut Random) -> Self {
        let mut file = Self {
            text: format!(
                "global\n  stats socket {ADMIN}\n  nbthread 1\ndefaults\n  mode tcp\n  \
                 timeout connect 5s\n  timeout client 1m\n  timeout server 1m\n"
            ),
            has_inexact_pattern: false,
        };
        let mut binds = BINDS.to_vec();
        for number in 0..2 + random.below(2) {
            let _ = writeln!(file.text, "frontend f{number}");
            for _ in 0..=usize::from(number > 0 && random.per_mille(300)) {
                // Most files have a frontend at all addresses.
                let is_wildcard = number == 0 && random.per_mille(700);
                let bind = binds.remove(if is_wildcard {
                    0
                } else {
                    random.below(binds.len())
                });
                let option = if bind == "::" && random.coin() {
                    " v6only"
                } else {
                    ""
                };
                let _ = writeln!(file.text, "  bind {bind}:{PORT}{option}");
            }
            file.add_rules(random);
        }
        for number in 1..=BACKENDS {
            let server = format!("server s 127.0.1.{number}:{SERVER_PORT}");
            let _ = writeln!(file.text, "backend b{number}\n  {server}");
        }
        file
    }

    fn add_rules(&mut self, random: &mut Random) {
        let count = random.below(5);
        if count > 0 {
            self.text += "  tcp-request inspect-delay 5s\n  tcp-request content accept if { req.ssl_hello_type 1 }\n";
        }
        for rule in 0..count {
            let tests: Vec<_> = (0..=random.below(2))
                .map(|_| self.choose_test(random))
                .collect();
            let condition = if random.coin() {
                format!("{{ {} }}", tests.join(" } || { "))
            } else {
                for test in tests {
                    let _ = writeln!(self.text, "  acl rule{rule} {test}");
                }
                format!("rule{rule}")
            };
            let backend = 1 + random.below(BACKENDS);
            let _ = writeln!(self.text, "  use_backend b{backend} if {condition}");
        }
        if count == 0 || random.coin() {
            let keyword = random.pick(&["default_backend", "default_backend", "use_backend"]);
            let _ = writeln!(self.text, "  {keyword} b{}", 1 + random.below(BACKENDS));
        }
    }

    fn choose_test(&mut self, random: &mut Random) -> String {
        // haproxy would read the last name as a flag.
        let name = random.pick(&NAMES[..NAMES.len() - 1]);
        if random.per_mille(20) {
            self.has_inexact_pattern = true;
            return if random.coin() {
                format!("req.ssl_sni -i -m end {name}")
            } else {
                format!("req.ssl_sni {}", name.to_uppercase())
            };
        }
        match random.below(5) {
            0 => format!("req.ssl_sni -i {}", name.to_uppercase()),
            1 => format!("req_ssl_sni -i {name} {}", random.pick(&NAMES[..2])),
            2 => format!("req.ssl_sni,lower -m str {name}"),
            3 => format!("req.ssl_sni -i -m end .{name}"),
            _ => format!("req.ssl_sni,lower -m end .{name}"),
        }
    }
}

/// A hello with a random version, and random other extensions around the name.
fn hello(random: &mut Random, name: Option<&str>) -> Vec<u8> {
    let vector = |bytes: &[u8]| [&(bytes.len() as u16).to_be_bytes()[..], bytes].concat();
    let mut extensions: Vec<Vec<u8>> = (0..=random.below(4))
        .map(|_| vec![0, random.pick(&[10, 13, 41, 43, 99]), 0, 1, 0])
        .collect();
    if let Some(name) = name {
        let names = vector(&[vec![0], vector(name.as_bytes())].concat());
        let position = random.below(extensions.len() + 1);
        extensions.insert(position, [vec![0, 0], vector(&names)].concat());
    }
    let version = vec![3, random.pick(&[1, 2, 3])];
    let suites = vec![0, 0, 2, 0, 0x2f, 1, 0];
    let body = [version, vec![0; 32], suites, vector(&extensions.concat())].concat();
    [
        vec![22, 3, 1],
        vector(&[vec![1, 0], vector(&body)].concat()),
    ]
    .concat()
}

/// The first bytes of each client, with their description.
fn choose_requests(random: &mut Random) -> Vec<(String, Vec<u8>)> {
    let mut requests = vec![
        ("HTTP".to_owned(), b"GET / HTTP/1.0\r\n\r\n".to_vec()),
        ("no name".to_owned(), hello(random, None)),
    ];
    for name in NAMES {
        for prefix in ["", "WWW.", "my"] {
            let name = format!("{prefix}{name}");
            let bytes = hello(random, Some(&name));
            requests.push((name, bytes));
        }
    }
    requests
}

/// Starts the servers of all backends. Each answers with the last byte of its address.
fn start_servers(node: &Node) -> io::Result<()> {
    let bind = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, SERVER_PORT));
    let listener = node.machine().namespace().within(bind)?;
    let answer = |mut client: TcpStream| -> io::Result<()> {
        if client.read(&mut [0; 4096])? > 0
            && let IpAddr::V4(own) = client.local_addr()?.ip()
        {
            client.write_all(&own.octets()[3..])?;
        }
        Ok(())
    };
    thread::spawn(move || {
        for client in listener.incoming() {
            // A failure shows as a client without a backend.
            let _ = client.and_then(answer);
        }
    });
    Ok(())
}

/// The backend that each request reaches at each address.
fn find_backends(node: &Node, requests: &[(String, Vec<u8>)]) -> io::Result<Vec<String>> {
    let ask = |address: IpAddr, request: &[u8]| -> io::Result<u8> {
        let mut client = TcpStream::connect((address, PORT))?;
        client.set_read_timeout(Some(WAIT_TIMEOUT))?;
        client.write_all(request)?;
        let mut backend = [0];
        client.read_exact(&mut backend).map(|()| backend[0])
    };
    node.machine().namespace().within(|| {
        let mut found = Vec::new();
        for address in ADDRESSES {
            for (description, request) in requests {
                let backend = ask(address, request).ok();
                found.push(format!("{description} at {address} reaches {backend:?}"));
            }
        }
        Ok(found)
    })
}

/// Writes chinthe's file. Returns whether `import` has exited with 0.
fn import(chinthe: &Node, path: &std::path::Path, file: &File) -> Result<bool, Box<dyn Error>> {
    let mut command = chinthe.command();
    let imported = command.args(["import", "--haproxy"]).arg(path).output()?;
    let is_complete = imported.status.success();
    assert!(
        is_complete || file.has_inexact_pattern && imported.status.code() == Some(1),
        "{}",
        String::from_utf8_lossy(&imported.stderr)
    );
    fs::write(chinthe.config(), imported.stdout)?;
    Ok(is_complete)
}

fn each_client_reaches_the_backend_that_haproxy_gives_it(sandbox: Sandbox, seed: u64) -> Outcome {
    if !is_installed("haproxy", "haproxy") {
        return Ok(());
    }
    let random = &mut Random::new(seed);
    let file = File::generate(random);
    println!("seed {seed}:\n{}", file.text);
    let lab = create_lab(sandbox)?;
    let (chinthe, haproxy) = (lab.node("ha1")?, lab.node("ha2")?);
    let path = chinthe.config().with_file_name("haproxy.cfg");
    fs::write(&path, &file.text)?;
    if !import(chinthe, &path, &file)? {
        println!("`import` has reported a difference");
        return Ok(());
    }
    start_servers(chinthe)?;
    start_servers(haproxy)?;
    let mut command = haproxy.machine().command("haproxy");
    command.args(["-db", "-n", "100", "-f"]).arg(&path);
    run(&mut command, &lab.logs().join("haproxy.log"))?;
    chinthe.start()?;
    lab.wait_for("both proxies", WAIT_TIMEOUT, || {
        ask_haproxy(haproxy, "show info").is_ok_and(|info| !info.is_empty())
            && chinthe.status().is_ok_and(|status| has_verdicts(&status))
    })?;

    let requests = choose_requests(random);
    let expected = find_backends(haproxy, &requests)?;
    if !expected.iter().any(|line| line.contains("Some")) {
        return Err("haproxy has served no client, so there is nothing to compare".into());
    }
    let mut differences = String::new();
    for (expected, found) in expected.iter().zip(find_backends(chinthe, &requests)?) {
        if *expected != found {
            writeln!(differences, "haproxy: {expected}; chinthe: {found}")?;
        }
    }
    let imported = fs::read_to_string(chinthe.config())?;
    assert!(differences.is_empty(), "{imported}\n{differences}");
    Ok(())
}
