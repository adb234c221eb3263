//! A generated backend has `server` and `server-template` lines with weights, `hold`, or
//! `stick on dst`. Unless `import` reports a difference, each server gets as many clients through chinthe as
//! through haproxy: at first, while one of them is stopped, and after its return.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::{fs, thread};

use chinthe_lab::{Lab, Node, Sandbox};

use super::haproxy_cfg::ADMIN;
use super::proxies::{self, ask_haproxy, create_lab};
use crate::generated::seeds::Generator;
use crate::support::cluster::WAIT_TIMEOUT;
use crate::support::harness::{Outcome, is_installed};
use crate::support::program::Program;
use crate::support::random_numbers::Random;
use crate::support::servers::run;

pub(in crate::generated) const GENERATOR: Generator = Generator {
    path: module_path!(),
    fixed_seeds: &[1, 2, 3, 4, 5, 6],
    quick_seeds: &[],
    body: each_server_gets_the_clients_that_haproxy_gives_it,
};

const PORT: u16 = 8000;
const SERVER_PORT: u16 = 9000;

/// Each server gets so many clients for each unit of its weight.
const ROUNDS: usize = 10;

/// The proxies are at different places of their rounds, so their counts may differ by this part.
const TOLERANCE: f64 = 0.2;

/// A haproxy.cfg.
struct File {
    text: String,
    /// The `--host-record` options of the name server.
    records: Vec<String>,
    /// The weight of each address.
    weights: BTreeMap<Ipv4Addr, usize>,
    /// Whether it has something that chinthe can't express, so that `import` has to exit with 1.
    is_inexact: bool,
    /// `import` exits with 1 for `stick on dst`, because a change of the writer closes connections. New
    /// clients have to get the same server all the same.
    is_sticky: bool,
}

impl File {
    fn generate(random: &mut Random) -> Self {
        let is_sticky = random.per_mille(350);
        let hold = random.pick(&["valid", "valid", "valid", "valid", "nx", "obsolete"]);
        let mut file = Self {
            text: format!(
                "global\n  stats socket {ADMIN}\n  nbthread 1\n\
                 resolvers dns\n  parse-resolv-conf\n  hold {hold} 1s\n\
                 defaults\n  mode tcp\n  timeout connect 5s\n  timeout client 1m\n  timeout server 1m\n\
                 listen pool\n  bind 127.0.0.1:{PORT}\n  balance roundrobin\n  \
                 default-server check inter 200ms fall 1 rise 1\n"
            ),
            records: Vec::new(),
            weights: BTreeMap::new(),
            is_inexact: false,
            is_sticky,
        };
        if is_sticky {
            file.text += "  stick-table type ip size 10\n  stick on dst\n";
        }
        let has_backups = is_sticky && random.coin();
        for line in 1..=2 + random.below(3) as u8 {
            // With unequal weights, it is chance which server haproxy sticks to.
            let weight = if is_sticky { 1 } else { 1 + random.below(5) };
            let is_template = random.per_mille(if is_sticky { 50 } else { 600 });
            let count = if is_template { 1 + random.below(5) } else { 1 };
            for number in 1..=count as u8 {
                let address = Ipv4Addr::new(127, 1, line, number);
                file.weights.insert(address, weight);
                file.records
                    .push(format!("--host-record=pool{line}.test,{address}"));
            }
            let _ = if is_template {
                file.is_inexact |= is_sticky || hold != "valid";
                write!(
                    file.text,
                    "  server-template t{line}_ 6 pool{line}.test:{SERVER_PORT} resolvers dns \
                     resolve-prefer ipv4 init-addr none"
                )
            } else {
                write!(file.text, "  server s{line} 127.1.{line}.1:{SERVER_PORT}")
            };
            let backup = if has_backups && line > 1 {
                " backup"
            } else {
                ""
            };
            let _ = writeln!(file.text, " weight {weight}{backup}");
        }
        file
    }
}

/// Starts the servers at all addresses. Each answers with its own.
fn start_servers(node: &Node) -> io::Result<()> {
    let bind = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, SERVER_PORT));
    let listener = node.machine().namespace().within(bind)?;
    let answer = |mut client: TcpStream| -> io::Result<()> {
        if let IpAddr::V4(own) = client.local_addr()?.ip() {
            client.write_all(&own.octets())?;
        }
        Ok(())
    };
    thread::spawn(move || {
        for client in listener.incoming() {
            // A health check doesn't wait for the answer.
            let _ = client.and_then(answer);
        }
    });
    Ok(())
}

/// How many of so many clients, one after the other, reach each server.
fn count_clients(node: &Node, clients: usize) -> io::Result<BTreeMap<Ipv4Addr, usize>> {
    node.machine().namespace().within(|| {
        let mut counts = BTreeMap::new();
        for _ in 0..clients {
            let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, PORT))?;
            client.set_read_timeout(Some(WAIT_TIMEOUT))?;
            let mut server = [0; 4];
            client.read_exact(&mut server)?;
            *counts.entry(server.into()).or_default() += 1;
        }
        Ok(counts)
    })
}

struct Pair<'a> {
    lab: &'a Lab,
    chinthe: &'a Node,
    haproxy: &'a Node,
    file: &'a File,
}

impl Pair<'_> {
    fn nft(&self, rules: &str) -> Outcome {
        for node in [self.chinthe, self.haproxy] {
            node.machine().command("nft").arg(rules).succeed()?;
        }
        Ok(())
    }

    /// Waits until both proxies find so many servers up, and compares where their clients go.
    /// Returns a server that has got some.
    fn compare(&self, when: &str, running: usize) -> Result<Ipv4Addr, Box<dyn Error>> {
        self.lab.wait_for(when, WAIT_TIMEOUT, || {
            let table = ask_haproxy(self.haproxy, "show stat -1 4 -1").unwrap_or_default();
            let status = self.chinthe.status().unwrap_or_default();
            let backends = status["services"][0]["backends"].as_array();
            let backends = backends.into_iter().flatten();
            let servers = backends.flat_map(|backend| match backend["endpoints"].as_array() {
                Some(addresses) => addresses.as_slice(),
                None => std::slice::from_ref(backend),
            });
            table.matches(",UP,").count() == running
                && servers.filter(|it| it["health"] == "up").count() == running
        })?;
        let clients = ROUNDS * self.file.weights.values().sum::<usize>();
        let expected = count_clients(self.haproxy, clients)?;
        let found = count_clients(self.chinthe, clients)?;
        let is_close = |(theirs, ours): (&usize, &usize)| {
            theirs.abs_diff(*ours) as f64 <= TOLERANCE * *theirs as f64
        };
        assert!(
            expected.keys().eq(found.keys()) && expected.values().zip(found.values()).all(is_close),
            "{}\n{when}:\nhaproxy: {expected:?}\nchinthe: {found:?}",
            fs::read_to_string(self.chinthe.config())?
        );
        Ok(*expected.keys().next().ok_or("no client")?)
    }
}

fn each_server_gets_the_clients_that_haproxy_gives_it(sandbox: Sandbox, seed: u64) -> Outcome {
    if !super::NEEDS.iter().all(|it| is_installed(it.0, it.1)) {
        return Ok(());
    }
    let file = File::generate(&mut Random::new(seed));
    println!("seed {seed}:\n{}", file.text);
    let lab = create_lab(sandbox)?;
    let (chinthe, haproxy) = (lab.node("ha1")?, lab.node("ha2")?);
    let path = chinthe.config().with_file_name("haproxy.cfg");
    fs::write(&path, &file.text)?;
    let mut import = chinthe.command();
    let imported = import.args(["import", "--haproxy"]).arg(&path).output()?;
    assert_eq!(
        imported.status.code(),
        Some((file.is_inexact || file.is_sticky).into()),
        "{}",
        String::from_utf8_lossy(&imported.stderr)
    );
    if file.is_inexact {
        return Ok(());
    }
    fs::write(chinthe.config(), imported.stdout)?;
    for node in [chinthe, haproxy] {
        start_servers(node)?;
        proxies::start_name_server(&lab, node.machine(), &file.records)?;
    }
    let mut command = haproxy.machine().command("haproxy");
    command.args(["-db", "-n", "100", "-f"]).arg(&path);
    run(&mut command, &lab.logs().join("haproxy.log"))?;
    chinthe.start()?;

    let pair = Pair {
        lab: &lab,
        chinthe,
        haproxy,
        file: &file,
    };
    let all = file.weights.len();
    let busy = pair.compare("all servers are up", all)?;
    pair.nft(&format!(
        "table ip stop {{
            chain input {{
                type filter hook input priority 0
                ip daddr {busy} tcp dport {SERVER_PORT} reject with tcp reset
            }}
        }}"
    ))?;
    pair.compare("one server has stopped", all - 1)?;
    pair.nft("delete table ip stop")?;
    pair.compare("that server is back", all)?;
    Ok(())
}
