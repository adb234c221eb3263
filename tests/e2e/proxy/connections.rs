//! How single connections end, and what the log says about it.
//!
//! The same connections go through chinthe and through haproxy, and both must report the same to a
//! syslog server. What differs on purpose: without a connected backend haproxy names the last one
//! that it has tried, and chinthe none.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use chinthe_lab::{ConfigSource, Lab, Machine, Sandbox};
use socket2::SockRef;

use crate::support::cluster::{self, CHINTHE, WAIT_TIMEOUT};
use crate::support::echo::listen_on;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::servers::run;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_syslog_server_gets_the_same_lines_as_from_haproxy),
    test_fn!(a_client_that_disappears_is_found_without_a_timeout).long(),
];

const SYSLOG: u16 = 5140;

/// How each connection ends: the service's name, its client and server timeout in milliseconds, and
/// haproxy's two letters.
const CASES: [(&str, [u16; 2], &str); 6] = [
    ("complete", [5000, 5000], "--"),
    ("client-resets", [5000, 5000], "CD"),
    ("backend-resets", [5000, 5000], "SD"),
    ("client-is-silent", [300, 5000], "cD"),
    ("backend-is-silent", [5000, 300], "sD"),
    ("nothing-listens", [5000, 5000], "SC"),
];

fn a_syslog_server_gets_the_same_lines_as_from_haproxy(sandbox: Sandbox) -> Outcome {
    if !is_installed("haproxy", "haproxy") {
        return Ok(());
    }
    let lab = start(sandbox)?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.machine("ha2")?;
    let web = lab.machine("web1")?;
    let client = lab.machine("client")?;
    let syslog = web
        .namespace()
        .within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, SYSLOG)))?;
    syslog.set_read_timeout(Some(WAIT_TIMEOUT))?;
    for ((name, ..), port) in CASES
        .into_iter()
        .zip(8001..)
        .filter(|((name, ..), _)| *name != "nothing-listens")
    {
        let listener = listen_on(web, (Ipv4Addr::UNSPECIFIED, port))?;
        // The proxy may end the connection first.
        thread::spawn(move || {
            listener
                .incoming()
                .flatten()
                .for_each(|stream| drop(answer(stream, name)));
        });
    }
    let directory = ha2.run_directory();
    run(
        ha2.command("haproxy")
            .args(["-db", "-f"])
            .arg(directory.join("haproxy.cfg")),
        &directory.join("log"),
    )?;
    ha1.start()?;
    for ((name, _, state), port) in CASES.into_iter().zip(8001..) {
        let mut lines = BTreeMap::new();
        for (program, machine) in [("chinthe", ha1.machine()), ("haproxy", ha2)] {
            let mut stream = connect(&lab, client, SocketAddr::from((machine.address(), port)))?;
            // The connection may end before the byte is sent.
            let _ = talk(&mut stream, name);
            drop(stream);
            lines.insert(program, next_line(&syslog, name)?);
        }
        eprintln!("{name}: {lines:?}");
        let [ours, theirs] = ["chinthe", "haproxy"].map(|program| &lines[program]);
        assert_eq!(ours.state, state, "{name}");
        assert_eq!(ours, theirs, "{name}: chinthe is left, haproxy right");
    }
    Ok(())
}

fn a_client_that_disappears_is_found_without_a_timeout(sandbox: Sandbox) -> Outcome {
    let config = "[cluster]\nname = \"a\"\nseeds = []\nsecret_file = \"/etc/chinthe/secret\"\n\
                  [[service]]\nname = \"web\"\nlisten = [\"0.0.0.0:8001\"]\nkeepalive = \"1s\"\n\
                  timeout = { client = \"never\", server = \"never\" }\ncheck = { type = \"none\" }\n\
                  [[service.backend]]\nname = \"b\"\naddress = \"192.168.56.11:8001\"\n";
    let lab = cluster::with_file(sandbox, config).backends(1);
    let lab = lab.without_daemons().start()?;
    let ha1 = lab.node("ha1")?;
    let client = lab.machine("client")?;
    let bind = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8001));
    let backend = lab.machine("web1")?.namespace().within(bind)?;
    ha1.start()?;
    let _client = connect(&lab, client, (ha1.machine().address(), 8001).into())?;
    let _backend = backend.accept()?;
    let open = || ha1.status().ok()?["services"][0]["connections_active"].as_u64();
    lab.wait_for("the connection to be counted", WAIT_TIMEOUT, || {
        open() == Some(1)
    })?;
    client.drop_packets_to(ha1.machine())?;
    lab.wait_for("the connection to end", WAIT_TIMEOUT, || open() == Some(0))?;
    Ok(())
}

fn start(sandbox: Sandbox) -> Result<Lab, Box<dyn Error>> {
    let lab = Lab::builder(sandbox).program(CHINTHE).backends(1);
    let server = format!("192.168.56.11:{SYSLOG}");
    let mut chinthe = format!(
        "[cluster]\nname = \"log\"\nseeds = []\nsecret_file = \"/etc/chinthe/secret\"\n[log]\nsyslog = \"udp://{server}\"\n"
    );
    let mut haproxy = format!(
        "defaults\n  mode tcp\n  log {server} local0\n  option tcplog\n  retries 0\n  timeout connect 5s\n"
    );
    for ((name, [client, server], _), port) in CASES.into_iter().zip(8001..) {
        write!(
            chinthe,
            "[[service]]\nname = \"{name}\"\nlisten = [\"0.0.0.0:{port}\"]\nlog = \"tcplog\"\ncheck = {{ type = \"none\" }}\n\
             timeout = {{ client = \"{client}ms\", server = \"{server}ms\", connect = \"500ms\" }}\n\
             [[service.backend]]\nname = \"b\"\naddress = \"192.168.56.11:{port}\"\n"
        )?;
        write!(
            haproxy,
            "listen {name}\n  bind :{port}\n  timeout client {client}\n  timeout server {server}\n  \
             server b 192.168.56.11:{port}\n"
        )?;
    }
    let lab = lab
        .config(ConfigSource::Text(chinthe))
        .without_daemons()
        .start()?;
    fs::write(
        lab.machine("ha2")?.run_directory().join("haproxy.cfg"),
        haproxy,
    )?;
    Ok(lab)
}

fn connect(lab: &Lab, client: &Machine, address: SocketAddr) -> Result<TcpStream, Box<dyn Error>> {
    let mut stream = None;
    lab.wait_for("the proxy to listen", WAIT_TIMEOUT, || {
        stream = client
            .namespace()
            .within(move || TcpStream::connect(address))
            .ok();
        stream.is_some()
    })?;
    stream.ok_or_else(|| "no connection".into())
}

/// The client's part.
fn talk(stream: &mut TcpStream, case: &str) -> io::Result<()> {
    if case != "client-is-silent" {
        stream.write_all(b"hello")?;
    }
    if case == "client-resets" {
        stream.read_exact(&mut [0; 6])?;
        return SockRef::from(&*stream).set_linger(Some(Duration::ZERO));
    }
    match stream.read_to_end(&mut Vec::new()) {
        // chinthe resets a client that gets no reply.
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset && case != "complete" => {
            Ok(())
        }
        other => other.map(drop),
    }
}

/// The backend's part.
fn answer(mut stream: TcpStream, case: &str) -> io::Result<()> {
    if case != "client-is-silent" {
        stream.read_exact(&mut [0; 5])?;
    }
    match case {
        "complete" => stream.write_all(b"answer"),
        "backend-resets" => SockRef::from(&stream).set_linger(Some(Duration::ZERO)),
        "client-resets" => {
            stream.write_all(b"answer")?;
            stream.read(&mut [0; 1]).map(drop)
        }
        _ => stream.read(&mut [0; 1]).map(drop),
    }
}

/// What the line about one connection says, without times and addresses.
#[derive(Debug, PartialEq, Eq)]
struct Line {
    bytes: String,
    state: String,
    /// Both programs have this many words after the client's address.
    words: usize,
}

/// The next line about `service`.
fn next_line(syslog: &UdpSocket, service: &str) -> Result<Line, Box<dyn Error>> {
    let mut message = [0; 1024];
    loop {
        let length = syslog.recv(&mut message)?;
        let message = String::from_utf8_lossy(&message[..length]).into_owned();
        let words: Vec<&str> = message
            .split_whitespace()
            .skip_while(|word| !word.starts_with('['))
            .collect();
        if let [_, name, _, _, bytes, state, ..] = words[..]
            && name == service
        {
            return Ok(Line {
                bytes: bytes.to_owned(),
                state: state.to_owned(),
                words: words.len(),
            });
        }
    }
}
