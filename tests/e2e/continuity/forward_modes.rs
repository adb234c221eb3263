//! The same scenarios with `forward = "proxy"` and with `forward = "kernel"`. The operating guide
//! lists the differences.

use std::error::Error;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use chinthe_lab::{Lab, Node, Sandbox};

use crate::support::cluster::{self, VIP, WAIT_TIMEOUT, has_vip, sum};
use crate::support::echo::{ask, serve_each};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;
use crate::support::reload::force;

pub(super) const TESTS: &[Test] = &[
    test_fn!(the_proxy_passes_all_scenarios).long(),
    test_fn!(the_kernel_passes_all_scenarios).long(),
    test_fn!(the_reply_of_a_backend_that_a_reload_has_just_removed_reaches_its_client).heavy(),
];

fn the_proxy_passes_all_scenarios(sandbox: Sandbox) -> Outcome {
    run(sandbox, "proxy", &[SCENARIOS, UDP_SCENARIOS].concat())
}

fn the_kernel_passes_all_scenarios(sandbox: Sandbox) -> Outcome {
    run(
        sandbox,
        "kernel",
        &[SCENARIOS, &UDP_SCENARIOS[..1]].concat(),
    )
}

/// A session waits for a second, so the reload has to take less.
fn the_reply_of_a_backend_that_a_reload_has_just_removed_reaches_its_client(
    sandbox: Sandbox,
) -> Outcome {
    run(sandbox, "proxy", &[("a late reply", late_answer)])
}

type Scenario = fn(&Service<'_>) -> Outcome;

const SCENARIOS: &[(&str, Scenario)] = &[
    (
        "a client waits for the first check of a new backend",
        first_check,
    ),
    (
        "a client gets no connection and no long wait without a backend",
        no_backend,
    ),
    (
        "a drained backend keeps its connections and gets no new ones",
        drained_connections,
    ),
    (
        "a half-closed connection gets its answer, or ends after the timeout",
        half_closed,
    ),
];

/// The proxy serves UDP in both modes, so one of these is enough for `forward = "kernel"`.
const UDP_SCENARIOS: &[(&str, Scenario)] = &[
    (
        "a session is counted from its first datagram, and ends after the timeout",
        counted_sessions,
    ),
    (
        "a sender that began before its backend reaches it",
        sender_first,
    ),
    (
        "a session stays with a drained backend, and leaves one that is in maintenance or removed",
        moved_sessions,
    ),
    (
        "no datagram is lost while the backend that replaces another one waits for its first check",
        replaced_backend,
    ),
    ("600 senders with low ports get their answers", low_ports),
];

const UDP: &str = "protocol = 'udp'";
/// The time between two datagrams of a client that repeats them.
const REPEAT: Duration = Duration::from_millis(100);

fn run(sandbox: Sandbox, mode: &'static str, scenarios: &[(&str, Scenario)]) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .nodes(1)
        .without_daemons()
        .start()?;
    let node = lab.node("ha1")?;
    std::fs::write(node.config(), cluster())?;
    node.start()?;
    lab.wait_for("the VIP", WAIT_TIMEOUT, || has_vip(node.machine()))?;
    for (port, (name, scenario)) in (7000..).zip(scenarios) {
        eprintln!("{mode}: {name}");
        scenario(&Service {
            lab: &lab,
            node,
            mode,
            port,
        })
        .map_err(|error| format!("{name}: {error}"))?;
    }
    Ok(())
}

/// A file with one node, a VIP and no service.
fn cluster() -> String {
    let vip = format!("[[vip]]\nname = 'vi_1'\naddress = '{VIP}'\ninterface = 'eth1'\n");
    format!(
        "[cluster]\nname = 'modes'\nseeds = []\nsecret_file = '/etc/chinthe/secret'\nnodes.ha1 = '192.168.56.21'\n{vip}"
    )
}

/// The service of one scenario. Its backends have the numbers 1 and 2, and the same port.
#[derive(Clone, Copy)]
struct Service<'a> {
    lab: &'a Lab,
    node: &'a Node,
    mode: &'static str,
    port: u16,
}

impl Service<'_> {
    /// Starts a backend that answers each datagram and each byte with its number. After the end of
    /// a connection whose last byte was `?` it answers again; after `!` it keeps the connection
    /// open.
    fn start_backend(&self, number: u8) -> Outcome {
        let space = self.lab.machine(&format!("web{number}"))?.namespace();
        let address = (Ipv4Addr::UNSPECIFIED, self.port);
        let (socket, listener) =
            space.within(|| Ok((UdpSocket::bind(address)?, TcpListener::bind(address)?)))?;
        thread::spawn(move || {
            while let Ok((_, from)) = socket.recv_from(&mut [0]) {
                let _ = socket.send_to(&[number], from);
            }
        });
        let talk = move |mut stream: TcpStream| {
            let mut byte = [0];
            while stream.read(&mut byte)? > 0 {
                stream.write_all(&[number])?;
            }
            match &byte {
                b"?" => stream.write_all(&[number])?,
                b"!" => std::mem::forget(stream),
                _ => {}
            }
            io::Result::Ok(())
        };
        serve_each(listener, talk);
        Ok(())
    }

    /// Reloads the node with this service, which replaces that of the previous scenario.
    fn configure(&self, options: &str, backends: &[u8]) -> Outcome {
        let Self { mode, port, .. } = self;
        let backend =
            |number| format!("{{ name = 'web{number}', address = '192.168.56.1{number}:{port}' }}");
        let backends = backends.iter().map(backend).collect::<Vec<_>>().join(", ");
        let check = if options.contains("check") {
            ""
        } else {
            "check = { interval = '100ms', timeout = '1s' }"
        };
        let service = format!(
            "[[service]]\nname = 'port{port}'\nlisten = ['0.0.0.0:{port}']\nforward = '{mode}'\n{check}\n{options}\nbackend = [{backends}]\n"
        );
        force(self.node, &(cluster() + &service)).map(drop)
    }

    fn tell(&self, command: &str, backend: u8) -> Outcome {
        self.node
            .command()
            .args([command, &format!("port{}/web{backend}", self.port)])
            .succeed()?;
        Ok(())
    }

    fn await_metric(&self, family: &str, value: u16) -> Outcome {
        self.await_metric_within(WAIT_TIMEOUT, family, value)
    }

    fn await_metric_within(&self, limit: Duration, family: &str, value: u16) -> Outcome {
        let label = format!("service=\"port{}\"", self.port);
        let is_reached = || sum(self.node, family, &[&label]).is_ok_and(|sum| sum as u16 == value);
        Ok(self
            .lab
            .wait_for(&format!("{family} to be {value}"), limit, is_reached)?)
    }

    /// A new connection that has got an answer to `byte`, and the number of its backend.
    fn connect(&self, byte: u8) -> Result<(TcpStream, u8), Box<dyn Error>> {
        let client = self.lab.machine("client")?.namespace();
        let target = (VIP, self.port).into();
        let stream = client.within(|| TcpStream::connect_timeout(&target, WAIT_TIMEOUT))?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let backend = ask(&stream, byte)?;
        Ok((stream, backend))
    }

    /// Waits until this many new connections in a row reach this backend.
    fn await_backend(&self, backend: u8, count: usize) -> Outcome {
        let is_reached = |_| {
            self.connect(b'.')
                .is_ok_and(|(_, reached)| reached == backend)
        };
        Ok(self.lab.wait_for(
            &format!("clients to reach web{backend}"),
            WAIT_TIMEOUT,
            || (0..count).all(is_reached),
        )?)
    }

    fn sender(&self, address: Ipv4Addr, port: u16) -> Result<UdpSocket, Box<dyn Error>> {
        let socket = self
            .lab
            .machine("client")?
            .namespace()
            .within(|| UdpSocket::bind((address, port)))?;
        socket.connect((VIP, self.port))?;
        socket.set_read_timeout(Some(REPEAT))?;
        Ok(socket)
    }

    /// A client that keeps its socket, when one of its datagrams has reached this backend.
    fn session(&self, backend: u8) -> Result<UdpSocket, Box<dyn Error>> {
        let socket = self.sender(Ipv4Addr::UNSPECIFIED, 0)?;
        self.await_answer(&socket, backend)?;
        Ok(socket)
    }

    fn await_answer(&self, socket: &UdpSocket, backend: u8) -> Outcome {
        let is_answered = || exchange(socket).is_ok_and(|answer| answer == backend);
        Ok(self.lab.wait_for(
            &format!("an answer of web{backend}"),
            WAIT_TIMEOUT,
            is_answered,
        )?)
    }
}

fn exchange(socket: &UdpSocket) -> io::Result<u8> {
    let mut answer = [0];
    socket.send(b"?").and_then(|_| socket.recv(&mut answer))?;
    Ok(answer[0])
}

fn first_check(service: &Service<'_>) -> Outcome {
    let slow = "check = { type = 'exec', command = ['/bin/sleep', '0.7'], timeout = '5s' }";
    service.start_backend(1).and(service.start_backend(2))?;
    service.configure(slow, &[1])?;
    service.await_backend(1, 1)?;
    service.configure(slow, &[2])?;
    // No client fails until the new backend answers.
    while service.connect(b'.')?.1 != 2 {}
    Ok(())
}

fn no_backend(service: &Service<'_>) -> Outcome {
    service.configure("", &[1])?;
    service
        .lab
        .wait_for("the check to fail", WAIT_TIMEOUT, || {
            cluster::backend(service.node, "web1").is_ok_and(|backend| backend["health"] == "down")
        })?;
    let error = service
        .connect(b'.')
        .err()
        .ok_or("the client is served")?
        .downcast::<io::Error>()?;
    assert!(
        !matches!(
            error.kind(),
            io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock
        ),
        "{error}"
    );
    Ok(())
}

fn drained_connections(service: &Service<'_>) -> Outcome {
    service.start_backend(1).and(service.start_backend(2))?;
    service.configure("", &[1, 2])?;
    service.await_metric("chinthe_backend_up", 2)?;
    service.await_backend(1, 1)?;
    let (stream, backend) = service.connect(b'.')?;
    service.tell("drain", backend)?;
    service.await_backend(3 - backend, 4)?;
    assert_eq!(ask(&stream, b'.')?, backend);
    service.await_metric("chinthe_service_connections_active", 1)
}

fn half_closed(service: &Service<'_>) -> Outcome {
    service.start_backend(1)?;
    service.configure("timeout = { client = '2s', server = '2s' }", &[1])?;
    service.await_backend(1, 1)?;
    let mut answered = service.connect(b'?')?.0;
    let mut rest = Vec::new();
    answered.shutdown(Shutdown::Write)?;
    answered.read_to_end(&mut rest)?;
    assert_eq!(rest, [1]);
    let (silent, _) = service.connect(b'!')?;
    silent.shutdown(Shutdown::Write)?;
    service.await_metric("chinthe_service_connections_active", 1)?;
    // The end takes two comparisons of the kernel's entries. They are up to 20 s apart if the
    // machine has many entries.
    service.await_metric_within(
        Duration::from_secs(40) + WAIT_TIMEOUT,
        "chinthe_service_connections_active",
        0,
    )
}

fn counted_sessions(service: &Service<'_>) -> Outcome {
    service.start_backend(1)?;
    service.configure(&format!("{UDP}\ntimeout = {{ client = '2s' }}"), &[1])?;
    let _first = service.session(1)?;
    let senders = (0..4)
        .map(|_| service.sender(Ipv4Addr::UNSPECIFIED, 0))
        .collect::<Result<Vec<_>, _>>()?;
    senders
        .iter()
        .try_for_each(|sender| sender.send(b"?").map(drop))?;
    service.await_metric("chinthe_service_connections_total", 5)?;
    service.await_metric("chinthe_service_connections_active", 0)
}

fn sender_first(service: &Service<'_>) -> Outcome {
    service.configure(UDP, &[1])?;
    service
        .lab
        .wait_for("the check to fail", WAIT_TIMEOUT, || {
            cluster::backend(service.node, "web1").is_ok_and(|backend| backend["health"] == "down")
        })?;
    let sender = service.sender(Ipv4Addr::UNSPECIFIED, 0)?;
    assert!((0..3).all(|_| exchange(&sender).is_err()));
    service.start_backend(1)?;
    service.await_answer(&sender, 1)
}

fn moved_sessions(service: &Service<'_>) -> Outcome {
    service.start_backend(1).and(service.start_backend(2))?;
    service.configure(UDP, &[1])?;
    let session = service.session(1)?;
    service.configure(UDP, &[1, 2])?;
    service.tell("drain", 1)?;
    service
        .lab
        .wait_for("new sessions to reach web2", WAIT_TIMEOUT, || {
            let reaches = |sender: UdpSocket| exchange(&sender).is_ok_and(|backend| backend == 2);
            (0..4).all(|_| service.sender(Ipv4Addr::UNSPECIFIED, 0).is_ok_and(reaches))
        })?;
    session.set_read_timeout(Some(WAIT_TIMEOUT))?;
    assert_eq!(exchange(&session)?, 1);
    service.tell("maint", 1)?;
    service.await_answer(&session, 2)?;
    service.tell("ready", 1)?;
    service.configure(UDP, &[1])?;
    service.await_answer(&session, 1)
}

fn late_answer(service: &Service<'_>) -> Outcome {
    let options = format!("{UDP}\ncheck = {{ type = 'none' }}");
    let web1 = service.lab.machine("web1")?.namespace();
    let port = service.port;
    let server = web1.within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))?;
    server.set_read_timeout(Some(REPEAT))?;
    service.start_backend(2)?;
    service.configure(&options, &[1])?;
    let mut asked = None;
    service
        .lab
        .wait_for("a question for web1", WAIT_TIMEOUT, || {
            let Ok(client) = service.sender(Ipv4Addr::UNSPECIFIED, 0) else {
                return false;
            };
            asked = client
                .send(b"?")
                .and_then(|_| server.recv_from(&mut [0]))
                .ok()
                .map(|(_, from)| (client, from));
            asked.is_some()
        })?;
    let (client, session) = asked.ok_or("no question")?;
    // The session has had an answer before, and the client keeps its socket.
    server.send_to(&[1], session)?;
    client.set_read_timeout(Some(WAIT_TIMEOUT))?;
    client.recv(&mut [0])?;
    client.send(b"?").and_then(|_| server.recv(&mut [0]))?;
    service.configure(&options, &[2])?;
    service.session(2)?;
    server.send_to(&[1], session)?;
    client.recv(&mut [0])?;
    Ok(())
}

fn replaced_backend(service: &Service<'_>) -> Outcome {
    let options = format!(
        "{UDP}\ncheck = {{ type = 'exec', command = ['/bin/sleep', '0.7'], timeout = '5s' }}"
    );
    service.start_backend(1).and(service.start_backend(2))?;
    service.configure(&options, &[1])?;
    service.session(1)?;
    service.configure(&options, &[2])?;
    let ask = || -> Result<u8, Box<dyn Error>> {
        let client = service.sender(Ipv4Addr::UNSPECIFIED, 0)?;
        client.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(exchange(&client)?)
    };
    let mut backend = Ok(1);
    service
        .lab
        .wait_for("an answer of web2", WAIT_TIMEOUT, || {
            backend = ask();
            !matches!(backend, Ok(1))
        })?;
    backend.map(drop)
}

fn low_ports(service: &Service<'_>) -> Outcome {
    service.start_backend(1)?;
    service.configure(UDP, &[1])?;
    for address in [151, 152, 153].map(|host| Ipv4Addr::new(192, 168, 56, host)) {
        service.lab.machine("client")?.add_address(address, 24)?;
        for port in 600..800 {
            service.await_answer(&service.sender(address, port)?, 1)?;
        }
    }
    Ok(())
}
