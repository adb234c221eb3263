//! The same scenarios with haproxy and with chinthe, whose configuration is imported from that of
//! haproxy.
//!
//! Each program has a machine of its own. Clients and backends use its loopback interface, so all
//! addresses are equal. A scenario returns what they see. "Differences from HAProxy" in
//! `config/guide/keywords.md` and `src/tools/import/README.md` has the reason for each difference.

use std::fmt::Write as _;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, thread};

use chinthe_lab::Sandbox;
use socket2::{Domain, SockRef, Socket, Type};

use crate::support::cluster::{self, CHINTHE, WAIT_TIMEOUT, is_ready, sum};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::servers::{DROP_ALL, run};

pub(super) const TESTS: &[Test] = &[test_fn!(clients_and_backends_see_the_same_as_with_haproxy)];

type Seen = io::Result<String>;

/// The name, the lines for haproxy, what clients and backends do, and what they see. `A` and `B`
/// begin the lines of two servers.
type Scenario = (
    &'static str,
    &'static str,
    fn(&Service<'_>) -> Seen,
    &'static str,
);

const SCENARIOS: &[Scenario] = &[
    (
        "retry",
        "option redispatch; A; B",
        only_b_listens,
        "b b b b",
    ),
    (
        "retry-by-default",
        "retries 0; A; B",
        only_b_listens,
        "b b b b",
    ),
    ("restart", "A", backend_starts_late, "a"),
    (
        "refused",
        "timeout connect 700ms; A",
        wait_for_end,
        "end after 2 s",
    ),
    (
        "refused-without-retries",
        "timeout connect 700ms; retries 0; A",
        wait_for_end,
        "end after 2 s",
    ),
    ("no-backend", "A check inter 100ms", all_down, "end at once"),
    (
        "client-ends-first",
        "A",
        client_ends_first,
        "question end, answer end",
    ),
    (
        "backend-ends-first",
        "A",
        backend_ends_first,
        "question end, answer end",
    ),
    ("backend-resets", "A", backend_resets, "reset"),
    (
        "connect-timeout",
        "timeout connect 500ms; A",
        silent_backend,
        "end after 2 s",
    ),
    (
        "client-timeout",
        "timeout client 2s; A",
        client_timeout,
        "end after 2 s, late end",
    ),
    (
        "server-timeout",
        "timeout server 2s; A",
        server_timeout,
        "end after 2 s, end",
    ),
    (
        "queue-timeout",
        "timeout queue 2s; A maxconn 1",
        full_backend,
        "end after 2 s",
    ),
    ("queue", "A maxconn 1", queue, "1 end, 2 end, 3 end"),
    ("drain", "A; B", drain, "b b b b, question end, answer end"),
    (
        "slow-start",
        "default-server check inter 100ms weight 100; A; B slowstart 6s",
        slow_start,
        "few, then half",
    ),
    (
        "send-v1",
        "A send-proxy",
        header,
        r"PROXY TCP4 127.0.0.9 127.0.0.1 8016 8016\r\ndata end",
    ),
    (
        "send-v2",
        "A send-proxy-v2",
        header,
        r"\r\n\r\n\x00\r\nQUIT\n!\x11\x00\x0c\x7f\x00\x00\t\x7f\x00\x00\x01\x1fQ\x1fQdata end",
    ),
    (
        "accept-v1",
        "EXPECT; A send-proxy",
        |service| pass_on(service, IPV6),
        r"PROXY TCP6 2001:db8::1 ::2 3 4\r\ndata end",
    ),
    (
        "accept-v2",
        "EXPECT; A send-proxy",
        |service| pass_on(service, BINARY),
        r"PROXY TCP4 10.0.0.1 10.0.0.2 3 4\r\ndata end",
    ),
    (
        "accept-unknown",
        "EXPECT; A send-proxy",
        |service| pass_on(service, b"PROXY UNKNOWN\r\n"),
        r"PROXY TCP4 127.0.0.9 127.0.0.1 8020 8020\r\ndata end",
    ),
    (
        "not-listed",
        "tcp-request connection expect-proxy layer4 if { src 10.0.0.5 }; A",
        |service| pass_on(service, IPV6),
        r"PROXY TCP6 2001:db8::1 ::2 3 4\r\ndata end",
    ),
    (
        "malformed",
        "EXPECT; A",
        |service| answers(service, &[b"GET / HTTP/1.0\r\n\r\n", IPV6]),
        "refused a",
    ),
    (
        "header-timeout",
        "EXPECT; timeout client 2s; A",
        wait_for_end,
        "reset after 2 s",
    ),
    (
        "allow",
        "EXPECT; tcp-request session reject unless { src 10.0.0.0/8 }; A",
        |service| answers(service, &[BINARY, IPV6]),
        "a refused",
    ),
    (
        "source",
        "EXPECT; balance source; A; B",
        by_source,
        "both backends, one for each client",
    ),
    (
        "ports",
        "bind 127.0.0.1:9000-9099; server a 127.0.0.11",
        same_port,
        "end",
    ),
    (
        "half-closed",
        "timeout connect 500ms; retries 11; A check inter 200ms fall 100; B backup",
        half_close_at_silent_primary,
        "end after 2 s",
    ),
];

/// What clients and backends see with haproxy, where that differs on purpose.
const DIFFERENCES: &[(&str, &str)] = &[
    ("retry-by-default", "refused b refused b"),
    ("refused-without-retries", "end at once"),
    ("backend-resets", "end"),
    ("server-timeout", "end after 2 s, late end"),
    ("header-timeout", "end after 2 s"),
    ("half-closed", "end after 6 s"),
];

const IPV6: &[u8] = b"PROXY TCP6 2001:db8::1 ::2 3 4\r\n";
/// With a field behind the addresses.
const BINARY: &[u8] =
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x10\x0a\0\0\x01\x0a\0\0\x02\0\x03\0\x04\x04\0\x01x";

/// The last byte of the backends' addresses.
const A: u8 = 11;
const B: u8 = 12;

const HAPROXY_ADMIN: &str = "127.0.0.1:7999";

fn haproxy_cfg() -> Result<String, std::fmt::Error> {
    let mut text = format!(
        "global\n nbthread 1\n maxconn 500\n stats socket {HAPROXY_ADMIN} level admin\n\
         defaults\n mode tcp\n timeout connect 15s\n timeout queue 15s\n timeout client 15s\n timeout server 15s\n"
    );
    for ((name, lines, ..), port) in SCENARIOS.iter().zip(8000..) {
        let lines = lines
            .replace(';', "\n")
            .replace(
                "EXPECT",
                "tcp-request connection expect-proxy layer4 if { src 127.0.0.0/8 }",
            )
            .replace('A', &format!("server a 127.0.0.{A}:{port}"))
            .replace('B', &format!("server b 127.0.0.{B}:{port}"));
        writeln!(text, "listen {name}\n bind 127.0.0.1:{port}\n {lines}")?;
    }
    Ok(text)
}

fn clients_and_backends_see_the_same_as_with_haproxy(sandbox: Sandbox) -> Outcome {
    if !is_installed("haproxy", "haproxy") {
        return Ok(());
    }
    let imported = chinthe_import::import(&[], &[("haproxy.cfg".into(), haproxy_cfg()?)], "ha1")?;
    assert!(imported.is_complete(), "{:#?}", imported.report);
    let lab = cluster::with_file(sandbox, imported.toml).backends(1);
    let lab = lab.without_daemons().start()?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.machine("ha2")?;
    let file = ha2.run_directory().join("haproxy.cfg");
    fs::write(&file, haproxy_cfg()?)?;
    run(
        ha2.command("haproxy").args(["-db", "-f"]).arg(file),
        &ha2.run_directory().join("log"),
    )?;
    ha1.start()?;
    lab.wait_for("both to run", WAIT_TIMEOUT, || {
        is_ready(ha1) && ha2.namespace().within(|| ask_haproxy("help")).is_ok()
    })?;
    let machines = [(ha1.machine(), false), (ha2, true)];
    let command = &Mutex::new(ha1.machine().command(CHINTHE));
    let mut wrong = Vec::new();
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (&(name, _, play, expected), port) in SCENARIOS.iter().zip(8000..) {
            for (machine, is_haproxy) in machines {
                let service = Service {
                    command,
                    is_haproxy,
                    name,
                    port,
                };
                let difference = DIFFERENCES
                    .iter()
                    .find(|(other, _)| is_haproxy && *other == name);
                let namespace = machine.namespace();
                let thread = scope.spawn(move || namespace.within(|| play(&service)));
                threads.push((
                    service,
                    difference.map_or(expected, |(_, seen)| seen),
                    thread,
                ));
            }
        }
        for (
            Service {
                name, is_haproxy, ..
            },
            expected,
            thread,
        ) in threads
        {
            let seen = thread
                .join()
                .expect("no scenario panics")
                .unwrap_or_else(|error| error.to_string());
            if seen != expected {
                wrong.push(format!(
                    "{name}, haproxy {is_haproxy}: `{seen}` instead of `{expected}`"
                ));
            }
        }
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    lab.wait_for(
        "both connections without a header to be counted",
        WAIT_TIMEOUT,
        || {
            sum(
                ha1,
                "chinthe_service_connections_rejected_total",
                &["reason=\"proxy_header\""],
            )
            .is_ok_and(|count| count as u64 == 2)
        },
    )?;
    Ok(())
}

fn ask_haproxy(command: &str) -> Seen {
    let mut admin = TcpStream::connect(HAPROXY_ADMIN)?;
    admin.write_all(format!("{command}\n").as_bytes())?;
    io::read_to_string(admin)
}

/// One service of one of the programs.
#[derive(Clone, Copy)]
struct Service<'a> {
    /// The command line of chinthe on its machine.
    command: &'a Mutex<Command>,
    is_haproxy: bool,
    name: &'static str,
    port: u16,
}

impl Service<'_> {
    fn address(&self, host: u8) -> SocketAddr {
        ([127, 0, 0, host], self.port).into()
    }

    fn connect(&self) -> io::Result<TcpStream> {
        TcpStream::connect(self.address(1))
    }

    fn listen(&self, backend: u8) -> io::Result<TcpListener> {
        let listener = TcpListener::bind(self.address(backend))?;
        SockRef::from(&listener).set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(listener)
    }

    /// Both ends of a connection through the proxy.
    fn pair(&self) -> io::Result<(TcpStream, TcpStream)> {
        let listener = self.listen(A)?;
        Ok((self.connect()?, listener.accept()?.0))
    }

    /// Starts a backend that sends its name to each client.
    fn serve(&self, backend: u8) -> io::Result<()> {
        answer_with(
            self.listen(backend)?,
            if backend == A { b"a" } else { b"b" },
        );
        Ok(())
    }

    /// The name of the backend that serves a client with this header.
    fn backend_for(&self, header: &[u8]) -> Seen {
        let mut client = self.connect()?;
        client.write_all(header)?;
        Ok(rest(&client)?
            .split_once(' ')
            .map_or("refused", |(name, _)| name)
            .to_owned())
    }

    fn backends(&self, clients: usize) -> Seen {
        Ok((0..clients)
            .map(|_| self.backend_for(b""))
            .collect::<io::Result<Vec<_>>>()?
            .join(" "))
    }

    fn wait_until_down(&self, backend: &str) -> io::Result<()> {
        // chinthe is ready only after its first health checks.
        let row = format!("{},{backend},", self.name);
        let is_down = |line: &str| line.starts_with(&row) && line.contains(",DOWN,");
        wait_until(|| Ok(!self.is_haproxy || ask_haproxy("show stat")?.lines().any(is_down)))
    }
}

fn answer_with(listener: TcpListener, name: &'static [u8]) {
    thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|mut stream| drop(stream.write(name)));
    });
}

fn wait_until(condition: impl Fn() -> io::Result<bool>) -> io::Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition()? {
        if Instant::now() > deadline {
            return Err(ErrorKind::TimedOut.into());
        }
        #[expect(clippy::disallowed_methods, reason = "polling needs a pause")]
        thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// All further bytes, and how the stream ends.
fn rest(mut stream: &TcpStream) -> Seen {
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let mut bytes = Vec::new();
    let end = match stream.read_to_end(&mut bytes) {
        Err(error) if error.kind() == ErrorKind::ConnectionReset => "reset",
        other => other.map(|_| "end")?,
    };
    Ok(format!("{} {end}", bytes.escape_ascii())
        .trim_start()
        .to_owned())
}

fn rest_with_time(since: Instant, stream: &TcpStream) -> Seen {
    let rest = rest(stream)?;
    Ok(match since.elapsed().as_millis() {
        0..1500 => format!("{rest} at once"),
        1950..3900 => format!("{rest} after 2 s"),
        5950..9900 => format!("{rest} after 6 s"),
        other => format!("{rest} after {other} ms"),
    })
}

/// Fails if data or the end of the stream arrives within half a second.
fn expect_silence(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(Duration::from_millis(500)))?;
    match stream.read(&mut [0]) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(()),
        other => Err(io::Error::other(format!("{other:?} instead of silence"))),
    }
}

fn finish(mut stream: &TcpStream, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes)?;
    stream.shutdown(Shutdown::Write)
}

fn only_b_listens(service: &Service<'_>) -> Seen {
    service.serve(B)?;
    service.backends(4)
}

fn backend_starts_late(service: &Service<'_>) -> Seen {
    let client = service.connect()?;
    expect_silence(&client)?;
    service.serve(A)?;
    Ok(rest(&client)?.replace(" end", ""))
}

fn wait_for_end(service: &Service<'_>) -> Seen {
    rest_with_time(Instant::now(), &service.connect()?)
}

fn all_down(service: &Service<'_>) -> Seen {
    service.wait_until_down("a")?;
    wait_for_end(service)
}

fn half_close(first: &TcpStream, second: &TcpStream) -> Seen {
    finish(first, b"question")?;
    let question = rest(second)?;
    finish(second, b"answer")?;
    Ok(format!("{question}, {}", rest(first)?))
}

fn client_ends_first(service: &Service<'_>) -> Seen {
    service
        .pair()
        .and_then(|(client, backend)| half_close(&client, &backend))
}

fn backend_ends_first(service: &Service<'_>) -> Seen {
    service
        .pair()
        .and_then(|(client, backend)| half_close(&backend, &client))
}

fn backend_resets(service: &Service<'_>) -> Seen {
    let (mut client, mut backend) = service.pair()?;
    client.write_all(b"?")?;
    backend.read_exact(&mut [0])?;
    SockRef::from(&backend).set_linger(Some(Duration::ZERO))?;
    drop(backend);
    rest(&client)
}

/// A listener with a full queue answers no SYN.
fn silent_backend(service: &Service<'_>) -> Seen {
    let listener = service.listen(A)?;
    SockRef::from(&listener).listen(0)?;
    let _queued = TcpStream::connect(service.address(A))?;
    wait_for_end(service)
}

fn half_close_at_silent_primary(service: &Service<'_>) -> Seen {
    service.wait_until_down("a")?;
    service.serve(B)?;
    let primary = service.listen(A)?;
    answer_with(primary.try_clone()?, b"a");
    wait_until(|| Ok(service.backends(1)? == "a"))?;
    SockRef::from(&primary).attach_filter(&DROP_ALL)?;
    let since = Instant::now();
    let client = service.connect()?;
    finish(&client, b"question")?;
    // A proxy that has not read the question ends the connection with a reset.
    Ok(rest_with_time(since, &client)?.replace("reset", "end"))
}

/// One side waits for the end of the stream, and then answers.
fn answer_late(since: Instant, waiting: &TcpStream, silent: &TcpStream) -> Seen {
    let end = rest_with_time(since, waiting)?;
    // The proxy may have closed both directions.
    let _ = finish(waiting, b"late");
    Ok(format!("{end}, {}", rest(silent)?))
}

fn client_timeout(service: &Service<'_>) -> Seen {
    let since = Instant::now();
    let (client, backend) = service.pair()?;
    answer_late(since, &backend, &client)
}

fn server_timeout(service: &Service<'_>) -> Seen {
    let since = Instant::now();
    let (client, backend) = service.pair()?;
    answer_late(since, &client, &backend)
}

fn full_backend(service: &Service<'_>) -> Seen {
    let _open = service.pair()?;
    wait_for_end(service)
}

fn queue(service: &Service<'_>) -> Seen {
    let listener = service.listen(A)?;
    let mut clients = Vec::new();
    for number in [b"1", b"2", b"3"] {
        let client = service.connect()?;
        finish(&client, number)?;
        expect_silence(&client)?;
        clients.push(client);
    }
    Ok(clients
        .iter()
        .map(|_| rest(&listener.accept()?.0))
        .collect::<io::Result<Vec<_>>>()?
        .join(", "))
}

fn drain(service: &Service<'_>) -> Seen {
    // The same listener continues. A closed one keeps its port while another thread starts a
    // process.
    let listener = service.listen(A)?;
    let client = service.connect()?;
    let backend = listener.accept()?.0;
    answer_with(listener, b"a");
    service.serve(B)?;
    if service.is_haproxy {
        ask_haproxy("set server drain/a state drain")?;
    } else {
        service
            .command
            .lock()
            .expect("no other scenario uses it")
            .args(["drain", "drain/a", "--force"])
            .succeed()
            .map_err(io::Error::other)?;
    }
    wait_until(|| Ok(service.backends(2)? == "b b"))?;
    Ok(format!(
        "{}, {}",
        service.backends(4)?,
        half_close(&client, &backend)?
    ))
}

fn slow_start(service: &Service<'_>) -> Seen {
    service.wait_until_down("b")?;
    service.wait_until_down("a")?;
    service.serve(A)?;
    wait_until(|| Ok(service.backends(1)? == "a"))?;
    service.serve(B)?;
    let share = || service.backends(20).map(|names| names.matches('b').count());
    wait_until(|| Ok(share()? > 0))?;
    let at_first = if share()? < 9 { "few" } else { "many" };
    wait_until(|| Ok(share()? >= 10))?;
    Ok(format!("{at_first}, then half"))
}

fn header(service: &Service<'_>) -> Seen {
    pass_on(service, b"")
}

/// What the backend receives of a client with a fixed address and port.
fn pass_on(service: &Service<'_>, header: &[u8]) -> Seen {
    let listener = service.listen(A)?;
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&service.address(9).into())?;
    socket.connect(&service.address(1).into())?;
    let client = TcpStream::from(socket);
    finish(&client, &[header, b"data"].concat())?;
    rest(&listener.accept()?.0)
}

fn answers(service: &Service<'_>, headers: &[&[u8]]) -> Seen {
    service.serve(A)?;
    Ok(headers
        .iter()
        .map(|header| service.backend_for(header))
        .collect::<io::Result<Vec<_>>>()?
        .join(" "))
}

fn by_source(service: &Service<'_>) -> Seen {
    service.serve(A)?;
    service.serve(B)?;
    let backend =
        |host| service.backend_for(format!("PROXY TCP4 10.0.0.{host} 10.0.1.1 3 4\r\n").as_bytes());
    let all = || (1..=15).map(backend).collect::<Seen>();
    let first = all()?;
    let second = all()?;
    let is_right = first == second && first.contains('a') && first.contains('b');
    Ok(if is_right {
        "both backends, one for each client".into()
    } else {
        format!("{first}, {second}")
    })
}

fn same_port(service: &Service<'_>) -> Seen {
    let (client, _) = Service {
        port: 9099,
        ..*service
    }
    .pair()?;
    rest(&client)
}
