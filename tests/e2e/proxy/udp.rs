//! UDP services of the proxy. Clients and backends use the node's loopback interface, which has
//! many addresses.

use std::error::Error;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use chinthe_lab::{ConfigSource, Lab, Node, Sandbox};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};

use crate::support::cluster::{
    self, CHINTHE, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT, is_ready, sum,
};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;
use crate::support::reload::{INSTALLED, file, install, previous_release, tell};

pub(super) const TESTS: &[Test] = &[
    test_fn!(each_datagram_is_answered_to_its_client_and_a_dead_backend_loses_its_sessions),
    test_fn!(a_closed_port_costs_no_datagram_and_its_backend_is_down_until_it_opens).long(),
    test_fn!(a_port_that_is_closed_for_all_nodes_moves_no_vip_without_a_health_check).long(),
    test_fn!(at_a_limit_a_new_client_replaces_the_session_that_was_idle_longest).long(),
    test_fn!(sessions_leave_local_ports_for_the_health_checks_and_for_other_services).long(),
    test_fn!(a_datagram_waits_for_the_first_check_of_its_backend).long(),
    test_fn!(an_upgrade_and_a_planned_move_lose_no_answer)
        .rewrites_packets()
        .long(),
    test_fn!(a_refused_reload_of_the_cluster_costs_no_datagram).long(),
    test_fn!(replies_to_machines_that_are_off_cost_the_other_clients_nothing),
    test_fn!(all_replies_to_one_query_arrive_in_order).long(),
    test_fn!(runs_of_datagrams_pass_a_smaller_mtu_and_each_dropped_one_is_counted),
    test_fn!(the_sockets_of_the_previous_release_pass_runs_after_an_upgrade).long(),
    test_fn!(a_reload_changes_the_protocol_of_a_port).long(),
    test_fn!(balance_source_keeps_each_client_on_its_backend_through_a_failover).long(),
];

fn lab(sandbox: Sandbox, options: &str) -> Result<Lab, Box<dyn Error>> {
    let config = format!(
        "[cluster]\nname = \"a\"\nseeds = []\nsecret_file = \"/etc/chinthe/secret\"\n[proxy]\nworkers = 3\n\
         [[service]]\nname = \"dns\"\nlisten = [\"0.0.0.0:53-54\", \"[::]:53\"]\nprotocol = \"udp\"\n{options}\n\
         [[service.backend]]\nname = \"one\"\naddress = \"127.0.0.1:5301\"\n\
         [[service.backend]]\nname = \"two\"\naddress = \"127.0.0.1:5302\"\n"
    );
    let lab = Lab::builder(sandbox).program(CHINTHE).nodes(1).backends(1);
    Ok(lab
        .config(ConfigSource::Text(config))
        .without_daemons()
        .start()?)
}

fn start(lab: &Lab, node: &Node) -> Outcome {
    node.start()?;
    Ok(lab.wait_for("the node to be ready", WAIT_TIMEOUT, || is_ready(node))?)
}

/// Starts a backend that returns each datagram behind its own number, until the result is set.
fn serve(node: &Node, number: u8) -> io::Result<Arc<AtomicBool>> {
    let socket = node
        .machine()
        .namespace()
        .within(|| UdpSocket::bind(("127.0.0.1", 5300 + u16::from(number))))?;
    let switch = Arc::new(AtomicBool::new(false));
    let is_silent = Arc::clone(&switch);
    thread::spawn(move || {
        let mut bytes = vec![number; 65_536];
        while let Ok((length, from)) = socket.recv_from(&mut bytes[1..]) {
            if !is_silent.load(Ordering::Relaxed) {
                let _ = socket.send_to(&bytes[..=length], from);
            }
        }
    });
    Ok(switch)
}

/// A connected socket receives only answers from the address that it sends to.
fn client(node: &Node, to: impl Into<SocketAddr>) -> io::Result<UdpSocket> {
    let to = to.into();
    let own: IpAddr = if to.is_ipv4() {
        [127, 0, 0, 1].into()
    } else {
        Ipv6Addr::LOCALHOST.into()
    };
    let socket = node
        .machine()
        .namespace()
        .within(|| UdpSocket::bind((own, 0)))?;
    socket.connect(to)?;
    socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(socket)
}

/// Each client sends one datagram. Returns the numbers of their backends.
fn exchange(clients: &[UdpSocket], text: &str) -> io::Result<Vec<u8>> {
    let question = |index: usize| format!("{index} {text}").into_bytes();
    for (index, client) in clients.iter().enumerate() {
        client.send(&question(index))?;
    }
    let mut answer = vec![0; 65_536];
    let receive = |(index, client): (usize, &UdpSocket)| {
        let length = client.recv(&mut answer)?;
        assert_eq!(answer[1..length], question(index));
        Ok(answer[0])
    };
    clients.iter().enumerate().map(receive).collect()
}

fn wait_for_metric(lab: &Lab, family: &str, value: u64) -> Outcome {
    let node = lab.node("ha1")?;
    let is_reached = || sum(node, family, &[]).is_ok_and(|sum| sum as u64 == value);
    Ok(lab.wait_for(&format!("{family} to be {value}"), WAIT_TIMEOUT, is_reached)?)
}

fn replies_to_machines_that_are_off_cost_the_other_clients_nothing(sandbox: Sandbox) -> Outcome {
    let lab = lab(sandbox, "balance = 'first'\ncheck = { type = 'none' }")?;
    let node = lab.node("ha1")?;
    fs::write(node.config(), file(node)?.with("proxy.workers", 1))?;
    serve(node, 1)?;
    start(&lab, node)?;
    let machine = lab.machine("client")?;
    let query = "x".repeat(1200);
    for network in ["192.168.56.", "fd56::"] {
        let address = |host: u8| format!("{network}{host}").parse::<IpAddr>();
        let service = SocketAddr::new(address(21)?, 53);
        let open = |source: IpAddr| {
            machine.namespace().within(|| {
                let socket = Socket::new(Domain::for_address(service), Type::DGRAM, None)?;
                // The socket can then send from an address for which no machine answers.
                socket.set_ip_transparent_v4(true)?;
                socket.bind(&SocketAddr::new(source, 0).into())?;
                socket.connect(&service.into())?;
                socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
                Ok(UdpSocket::from(socket))
            })
        };
        let running = [open(address(100)?)?];
        for host in (200..210).cycle().take(200) {
            exchange(&running, &query)?;
            open(address(host)?)?.send(query.as_bytes())?;
        }
    }
    assert!(sum(node, "chinthe_service_send_failures_total", &[])? > 0.0);
    Ok(())
}

fn all_replies_to_one_query_arrive_in_order(sandbox: Sandbox) -> Outcome {
    const REPLIES: u8 = 100;
    let lab = lab(sandbox, "balance = 'first'\ncheck = { type = 'none' }")?;
    let node = lab.node("ha1")?;
    let backend = node
        .machine()
        .namespace()
        .within(|| UdpSocket::bind("127.0.0.1:5301"))?;
    start(&lab, node)?;
    let client = client(node, ([127, 0, 0, 1], 53))?;
    client.send(b"query")?;
    let (_, session) = backend.recv_from(&mut [0; 16])?;
    // All replies wait in the session's socket, so they cause one event.
    node.stop_daemon()?;
    (0..REPLIES).try_for_each(|number| backend.send_to(&[number], session).map(drop))?;
    node.cont()?;
    for number in 0..REPLIES {
        let mut reply = [0];
        client.recv(&mut reply)?;
        assert_eq!(reply, [number]);
    }
    Ok(())
}

/// The length of each datagram of a run, and their number.
const SEGMENT: usize = 1400;
const SEGMENTS: usize = 10;

/// Starts ha1 with one session. Returns the sockets of its client and of its backend, which are
/// connected to the node, and send a long message as a run of datagrams.
fn start_session(sandbox: Sandbox, program: &str) -> Result<(Lab, [UdpSocket; 2]), Box<dyn Error>> {
    let config = "[cluster]\nname = 'a'\nseeds = []\nsecret_file = '/etc/chinthe/secret'\n\
                  [[service]]\nname = 'quic'\nlisten = ['0.0.0.0:443']\nprotocol = 'udp'\ncheck = { type = 'none' }\n\
                  backend = [{ name = 'one', address = '192.168.56.11:443' }]";
    let lab = Lab::builder(sandbox).program(program).nodes(1).backends(1);
    let lab = lab
        .config(ConfigSource::Text(config.into()))
        .without_daemons()
        .start()?;
    let node = lab.node("ha1")?;
    start(&lab, node)?;
    let open = |machine| -> Result<UdpSocket, Box<dyn Error>> {
        let namespace = lab.machine(machine)?.namespace();
        let socket = namespace.within(|| UdpSocket::bind("0.0.0.0:443"))?;
        socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
        setsockopt(&socket, sockopt::UdpGsoSegment, &(SEGMENT as i32))?;
        Ok(socket)
    };
    let (client, backend) = (open("client")?, open("web1")?);
    client.connect((node.machine().address(), 443))?;
    client.send(b"hello")?;
    backend.connect(backend.recv_from(&mut [0; 9])?.1)?;
    Ok((lab, [client, backend]))
}

/// Sends a run in each direction, which has to arrive in pieces of `length` bytes.
fn exchange_runs([client, backend]: &[UdpSocket; 2], length: usize) -> Outcome {
    let run: Vec<u8> = (0..SEGMENTS * SEGMENT).map(|at| (at % 251) as u8).collect();
    let mut buffer = vec![0; 65_536];
    for (sender, receiver) in [(client, backend), (backend, client)] {
        sender.send(&run)?;
        for piece in run.chunks(length) {
            assert_eq!(receiver.recv(&mut buffer)?, length);
            assert!(buffer[..length] == *piece);
        }
    }
    Ok(())
}

fn runs_of_datagrams_pass_a_smaller_mtu_and_each_dropped_one_is_counted(
    sandbox: Sandbox,
) -> Outcome {
    let (lab, sockets) = start_session(sandbox, CHINTHE)?;
    let node = lab.node("ha1")?.machine();
    let set_route = |route: String| {
        let mut command = node.command("ip");
        command
            .args(["route", "replace"])
            .args(route.split(' '))
            .succeed()
    };
    exchange_runs(&sockets, SEGMENT)?;
    for machine in ["web1", "client"] {
        set_route(format!(
            "{} dev eth1 mtu 1280",
            lab.machine(machine)?.address()
        ))?;
        exchange_runs(&sockets, SEGMENT)?;
    }
    set_route(format!("prohibit {}", lab.machine("client")?.address()))?;
    sockets[1].send(&[0; SEGMENTS * SEGMENT])?;
    wait_for_metric(&lab, "chinthe_service_send_failures_total", SEGMENTS as u64)
}

fn the_sockets_of_the_previous_release_pass_runs_after_an_upgrade(sandbox: Sandbox) -> Outcome {
    let Some(previous) = previous_release() else {
        return Ok(());
    };
    install(previous)?;
    let (lab, sockets) = start_session(sandbox, INSTALLED)?;
    exchange_runs(&sockets, SEGMENT)?;
    install(CHINTHE)?;
    tell(&lab, &["upgrade"])?;
    let node = lab.node("ha1")?;
    lab.wait_for("the old daemon's end", WAIT_TIMEOUT, || {
        node.processes("daemon").len() == 1
    })?;
    // The new daemon reads the listener only after the handover, so this exchange waits for its end.
    exchange_runs(&sockets, SEGMENT)?;
    for socket in &sockets {
        setsockopt(socket, sockopt::UdpGroSegment, &true)?;
    }
    exchange_runs(&sockets, SEGMENTS * SEGMENT)
}

fn each_datagram_is_answered_to_its_client_and_a_dead_backend_loses_its_sessions(
    sandbox: Sandbox,
) -> Outcome {
    let check = r#"check = { type = "udp", steps = [{ send = "up?" }, { expect = "up" }], interval = "100ms", timeout = "1s", fall = 2 }"#;
    let lab = lab(sandbox, &format!("balance = \"leastconn\"\n{check}"))?;
    let node = lab.node("ha1")?;
    let one_is_silent = serve(node, 1)?;
    let _ = serve(node, 2)?;
    start(&lab, node)?;
    let ipv6: Ipv6Addr = "2001:db8:53::1".parse()?;
    node.machine().add_address(ipv6, 128)?;
    let ipv4 = (1..100).map(|host| client(node, ([127, 0, 1, host], 53 + u16::from(host % 2))));
    let clients = ipv4
        .chain([client(node, (ipv6, 53))])
        .collect::<io::Result<Vec<_>>>()?;
    let backends = exchange(&clients, "first")?;
    assert_eq!(
        backends.iter().sum::<u8>(),
        50 + 2 * 50,
        "each backend has half of the sessions"
    );
    for round in 0..10 {
        assert_eq!(exchange(&clients, &round.to_string())?, backends);
    }
    exchange(&clients[..1], &"long".repeat(16_000))?;
    wait_for_metric(&lab, "chinthe_backend_connections_total", 100)?;
    one_is_silent.store(true, Ordering::Relaxed);
    wait_for_metric(&lab, "chinthe_service_connections_active", 50)?;
    assert_eq!(exchange(&clients, "last")?, [2; 100]);
    wait_for_metric(&lab, "chinthe_backend_connections_total", 150)
}

fn a_closed_port_costs_no_datagram_and_its_backend_is_down_until_it_opens(
    sandbox: Sandbox,
) -> Outcome {
    let options = "check = { type = \"none\", interval = \"100ms\" }\ntimeout = { client = \"2s\" }\nlog = \"connections\"";
    let lab = lab(sandbox, options)?;
    let node = lab.node("ha1")?;
    serve(node, 2)?;
    start(&lab, node)?;
    let clients = (0..4)
        .map(|_| client(node, ([127, 0, 0, 1], 53)))
        .collect::<io::Result<Vec<_>>>()?;
    assert_eq!(exchange(&clients, "x")?, [2; 4]);
    wait_for_metric(&lab, "chinthe_backend_up", 1)?;
    wait_for_metric(&lab, "chinthe_backend_connections_active", 0)?;
    let line = "received_bytes=3 sent_bytes=4 retries=1 end=\"closed\"";
    lab.wait_for("the log", WAIT_TIMEOUT, || node.log_text().contains(line))?;
    serve(node, 1)?;
    wait_for_metric(&lab, "chinthe_backend_up", 2)
}

/// Starts the node with one worker, which then has all sessions, and with both backends.
fn start_one_worker(lab: &Lab, more: &str) -> Outcome {
    let node = lab.node("ha1")?;
    fs::write(node.config(), file(node)?.with("proxy.workers", 1) + more)?;
    serve(node, 1)?;
    serve(node, 2)?;
    start(lab, node)
}

fn at_a_limit_a_new_client_replaces_the_session_that_was_idle_longest(sandbox: Sandbox) -> Outcome {
    let options =
        "check = { type = 'none' }\nmax_connections = 3\nlog = 'connections'\ndeny = ['127.0.0.9']";
    let lab = lab(sandbox, options)?;
    start_one_worker(&lab, "")?;
    let node = lab.node("ha1")?;
    let clients = (0..4)
        .map(|_| client(node, ([127, 0, 0, 1], 53)))
        .collect::<io::Result<Vec<_>>>()?;
    for index in [0, 1, 2, 0] {
        exchange(&clients[index..=index], "x")?;
    }
    node.machine()
        .namespace()
        .within(|| UdpSocket::bind("127.0.0.9:0")?.send_to(b"x", "127.0.0.1:53"))?;
    exchange(&clients[3..], "x")?;
    lab.wait_for("the log", WAIT_TIMEOUT, || {
        node.log_text().contains("evicted")
    })?;
    let log = node.log_text();
    let evicted: Vec<&str> = log
        .lines()
        .filter(|line| line.contains("evicted"))
        .collect();
    assert!(
        evicted.len() == 1 && evicted[0].contains(&clients[1].local_addr()?.to_string()),
        "{evicted:?}"
    );
    wait_for_metric(&lab, "chinthe_service_connections_rejected_total", 1)?;
    wait_for_metric(&lab, "chinthe_service_connections_active", 3)
}

fn sessions_leave_local_ports_for_the_health_checks_and_for_other_services(
    sandbox: Sandbox,
) -> Outcome {
    let lab = lab(sandbox, "check = { type = \"udp\" }")?;
    let node = lab.node("ha1")?;
    let clients = |port| {
        (0..150)
            .map(|_| client(node, ([127, 0, 0, 1], port)))
            .collect::<io::Result<Vec<_>>>()
    };
    let dns = clients(53)?;
    let ntp = clients(123)?;
    let namespace = node.machine().namespace();
    namespace.within(|| fs::write("/proc/sys/net/ipv4/ip_local_port_range", "20000 20039"))?;
    let second = "[[service]]\nname = 'ntp'\nlisten = ['0.0.0.0:123']\nprotocol = 'udp'\ncheck = { type = 'none' }\n\
                  backend = [{ name = 'one', address = '127.0.0.1:5301' }]";
    start_one_worker(&lab, second)?;
    // 30 of the 40 ports are for sessions.
    for (clients, sessions_of_ntp) in [(&ntp[..5], 5.0), (&dns, 5.0), (&ntp, 15.0)] {
        clients
            .chunks(1)
            .try_for_each(|one| exchange(one, "x").map(drop))?;
        wait_for_metric(&lab, "chinthe_service_connections_rejected_total", 0)?;
        let active = || {
            sum(
                node,
                "chinthe_service_connections_active",
                &["service=\"ntp\""],
            )
            .ok()
        };
        lab.wait_for("the sessions of ntp", WAIT_TIMEOUT, || {
            active() == Some(sessions_of_ntp)
        })?;
    }
    wait_for_metric(&lab, "chinthe_service_connections_active", 30)?;
    namespace.within(|| UdpSocket::bind("0.0.0.0:0"))?;
    wait_for_metric(&lab, "chinthe_backend_up", 3)
}

fn a_datagram_waits_for_the_first_check_of_its_backend(sandbox: Sandbox) -> Outcome {
    let check =
        "check = { type = 'udp', steps = [{ send = 'up?' }, { expect = 'up' }], timeout = '30s' }";
    let lab = lab(
        sandbox,
        &format!("balance = 'first'\ntimeout = {{ queue = '30s' }}\n{check}"),
    )?;
    let node = lab.node("ha1")?;
    let first = node
        .machine()
        .namespace()
        .within(|| UdpSocket::bind("127.0.0.1:5301"))?;
    first.set_read_timeout(Some(WAIT_TIMEOUT))?;
    serve(node, 2)?;
    node.start()?;
    let (_, checker) = first.recv_from(&mut [0; 9])?;
    let is_up = || cluster::backend(node, "two").is_ok_and(|backend| backend["health"] == "up");
    lab.wait_for("the second backend to be up", WAIT_TIMEOUT, is_up)?;
    client(node, ([127, 0, 0, 1], 53))?.send(b"early")?;
    first.send_to(b"up", checker)?;
    let mut bytes = [0; 9];
    let length = first.recv(&mut bytes)?;
    assert_eq!(&bytes[..length], b"early");
    Ok(())
}

fn an_upgrade_and_a_planned_move_lose_no_answer(sandbox: Sandbox) -> Outcome {
    let (cluster, _) = DEFAULT_CONFIG.split_once("track =").ok_or("no track")?;
    let service = "[[service]]\nname = 'dns'\nlisten = ['0.0.0.0:53']\nprotocol = 'udp'\ncheck = { type = 'none' }\n\
                   backend = [{ name = 'one', address = '192.168.56.11:53' }]";
    let lab = cluster::with_file(sandbox, [cluster, service].concat()).start()?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        cluster::holder(ha2).as_deref() == Some("ha1")
    })?;
    let bind = |machine| {
        Ok::<_, Box<dyn Error>>(
            lab.machine(machine)?
                .namespace()
                .within(|| UdpSocket::bind("0.0.0.0:53"))?,
        )
    };
    let server = bind("web1")?;
    let client = bind("client")?;
    client.connect((VIP, 53))?;
    [&server, &client]
        .into_iter()
        .try_for_each(|socket| socket.set_read_timeout(Some(WAIT_TIMEOUT)))?;
    let answer_after = |change: &dyn Fn() -> Outcome| -> Outcome {
        client.send(b"question")?;
        let (_, session) = server.recv_from(&mut [0; 9])?;
        change()?;
        server.send_to(b"answer", session)?;
        assert_eq!(client.recv(&mut [0; 9])?, 6);
        Ok(())
    };
    answer_after(&|| {
        tell(&lab, &["move", "vi_1", "ha2"])?;
        let kept = || {
            ha1.metric("chinthe_vip_draining_connections{vip=\"vi_1\"}")
                .ok()
                .flatten()
        };
        Ok(lab.wait_for("ha1 to count the session", WAIT_TIMEOUT, || {
            kept() == Some(1.0)
        })?)
    })?;
    answer_after(&|| Ok(ha2.command().arg("upgrade").succeed().map(drop)?))?;
    Ok(lab.wait_for("the old daemon's end", WAIT_TIMEOUT, || {
        ha2.processes("daemon").len() == 1
    })?)
}

fn a_refused_reload_of_the_cluster_costs_no_datagram(sandbox: Sandbox) -> Outcome {
    let lab = lab(sandbox, "check = { type = \"none\" }")?;
    let node = lab.node("ha1")?;
    serve(node, 1)?;
    serve(node, 2)?;
    // This node's check succeeds, but the other node is missing.
    let config = file(node)?.with_item("cluster.seeds.0", "192.168.56.22");
    fs::write(node.config(), &config)?;
    start(&lab, node)?;
    let clients = [client(node, ([127, 0, 0, 1], 53))?];
    for workers in [3, 2] {
        fs::write(
            node.config(),
            config
                .with("service.0.listen.0", "127.0.0.1:53-54")
                .with("proxy.workers", workers),
        )?;
        let mut reload = node.command().args(["reload", "--cluster"]).spawn()?;
        while reload.try_wait()?.is_none() {
            exchange(&clients, "x")?;
        }
        assert_eq!(reload.wait()?.code(), Some(1));
    }
    Ok(())
}

fn a_reload_changes_the_protocol_of_a_port(sandbox: Sandbox) -> Outcome {
    let lab = lab(sandbox, "check = { type = \"udp\" }")?;
    let node = lab.node("ha1")?;
    serve(node, 2)?;
    start(&lab, node)?;
    wait_for_metric(&lab, "chinthe_backend_up", 1)?;
    let clients = [client(node, ([127, 0, 0, 1], 53))?];
    assert_eq!(exchange(&clients, "x")?, [2]);
    let udp = fs::read_to_string(node.config())?;
    fs::write(node.config(), udp.with("service.0.protocol", "tcp"))?;
    let _backend = listen_on(node.machine(), "127.0.0.1:5302")?;
    // Each reload closes a port that has had a client.
    tell(&lab, &["reload", "--force"])?;
    wait_for_metric(&lab, "chinthe_service_connections_active", 0)?;
    node.machine()
        .namespace()
        .within(|| TcpStream::connect("127.0.0.1:54"))?;
    fs::write(node.config(), udp)?;
    tell(&lab, &["reload", "--force"])?;
    clients[0].set_read_timeout(Some(Duration::from_millis(100)))?;
    Ok(lab.wait_for("an answer", WAIT_TIMEOUT, || {
        exchange(&clients, "x").is_ok()
    })?)
}

/// The clients are outside of the nodes here. They ask the next holder in the opposite order, so
/// round robin would give each one the other backend.
fn balance_source_keeps_each_client_on_its_backend_through_a_failover(sandbox: Sandbox) -> Outcome {
    let service = "[[service]]\nname = 'game'\nlisten = ['0.0.0.0:5300']\nprotocol = 'udp'\nbalance = 'source'\n\
                   check = { type = 'none' }\nbackend = [{ name = 'web1', address = '192.168.56.11:5300' }, \
                   { name = 'web2', address = '192.168.56.12:5300' }]\n";
    let cluster = Cluster::of(cluster::with_file(
        sandbox,
        format!("{DEFAULT_CONFIG}{service}"),
    ))?;
    for number in [1, 2] {
        let backend = cluster.lab.machine(&format!("web{number}"))?.namespace();
        let socket = backend.within(|| UdpSocket::bind("0.0.0.0:5300"))?;
        thread::spawn(move || {
            while let Ok((_, from)) = socket.recv_from(&mut [0]) {
                let _ = socket.send_to(&[number], from);
            }
        });
    }
    let machine = cluster.lab.machine("client")?;
    let mut clients = Vec::new();
    for host in 151..171 {
        let address = IpAddr::from([192, 168, 56, host]);
        machine.add_address(address, 24)?;
        clients.push(
            machine
                .namespace()
                .within(|| UdpSocket::bind((address, 0)))?,
        );
    }
    let backend_of = |client: &UdpSocket| {
        let mut reply = [0];
        client.set_read_timeout(Some(WAIT_TIMEOUT))?;
        client.send_to(b"?", (VIP, 5300))?;
        client.recv(&mut reply).map(|_| reply[0])
    };
    let before = clients
        .iter()
        .map(backend_of)
        .collect::<io::Result<Vec<u8>>>()?;
    assert!(before.contains(&1) && before.contains(&2), "{before:?}");
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.power_off())?;
    let mut after = clients
        .iter()
        .rev()
        .map(backend_of)
        .collect::<io::Result<Vec<u8>>>()?;
    after.reverse();
    assert_eq!(after, before);
    Ok(())
}

fn a_port_that_is_closed_for_all_nodes_moves_no_vip_without_a_health_check(
    sandbox: Sandbox,
) -> Outcome {
    let text = format!(
        "{DEFAULT_CONFIG}[[service]]\nname = 'dns'\nlisten = ['0.0.0.0:53']\nprotocol = 'udp'\n\
         check = {{ type = 'none' }}\nbackend = [{{ name = 'dns1', address = '192.168.56.11:53' }}]\n"
    );
    let cluster = Cluster::of(cluster::with_file(sandbox, text))?;
    let ha1 = cluster.node("ha1")?;
    let before = cluster::transitions(ha1)?;
    let machine = cluster.lab.machine("client")?;
    let socket = machine
        .namespace()
        .within(|| UdpSocket::bind("0.0.0.0:0"))?;
    cluster.await_all("the backend to be down", |node| {
        let _ = socket.send_to(b"?", (VIP, 53));
        node.metric("chinthe_backend_up{service=\"dns\",backend=\"dns1\"}")
            .is_ok_and(|up| up == Some(0.0))
    })?;
    let moves = cluster::transitions(ha1)? - before;
    assert!(moves < 1.0, "{moves} moves");
    Ok(())
}
