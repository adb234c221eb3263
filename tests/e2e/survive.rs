//! Open connections continue when a node dies: services with `forward = "kernel"`.

use std::collections::BTreeSet;
use std::env;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{
    ClientPlan, ConfigSource, Lab, LabError, Machine, Node, Sandbox, Sessions, TARGET, TARGET_IPV6,
};
use rustix::process::{Pid, Signal, kill_process};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::firewall::{await_table, nft, save_rules};
use crate::harness::{Outcome, Test, is_installed};
use crate::host;
use crate::problems::await_problem;
use crate::program::{Program, WELL_OR_DEGRADED};
use crate::reload::{change, file};
use crate::scene::{self, FAILOVER, PATIENCE, POST, Scene, VIP, sum};
use crate::session_process::SessionProcess;

pub(crate) const TESTS: &[Test] = &[
    Test::inside("survive::open_connections_continue_while_both_nodes_are_replaced", both_nodes_are_replaced),
    Test::inside(
        "survive::open_connections_continue_on_a_third_node_although_datagrams_get_lost",
        three_nodes_with_loss,
    ),
    Test::inside("survive::every_fault_of_two_nodes_leaves_all_connections_open", |sandbox| {
        every_fault(sandbox, 2)
    })
    .within(Duration::from_secs(240)),
    Test::inside("survive::every_fault_of_three_nodes_leaves_all_connections_open", |sandbox| {
        every_fault(sandbox, 3)
    })
    .within(Duration::from_secs(240)),
    Test::inside(
        "survive::a_stop_leaves_no_connection_in_the_kernel_and_a_start_names_a_firewall_that_drops",
        stop_and_start,
    ),
    Test::inside("survive::busy_connections_use_a_flowtable_and_continue_on_another_node", flowtable),
    Test::inside("survive::a_drained_backend_gets_no_reset_for_a_connection_without_a_copy", without_a_copy),
    Test::inside("survive::new_connections_get_the_backends_in_turn", backends_in_turn),
    Test::inside(
        "survive::a_backend_that_goes_down_gets_no_new_connections_and_the_others_keep_theirs",
        a_backend_goes_down,
    ),
    Test::inside(
        "survive::100000_datagrams_are_answered_to_the_right_client_and_a_dead_backends_clients_change",
        datagrams,
    )
    .alone(),
    Test::inside("survive::a_host_that_forwards_nothing_is_named", a_host_that_forwards_nothing),
    Test::inside("survive::a_rule_that_translates_first_and_a_backend_on_a_node_are_named", named_conflicts),
    Test::inside(
        "survive::proxied_connections_continue_while_a_forwarded_service_comes_and_goes",
        beside_the_proxy,
    ),
    Test::inside("survive::a_port_that_the_backend_has_in_time_wait_serves_another_client", time_wait),
    Test::inside("survive::clients_with_the_same_ports_keep_their_connections_in_a_flush", same_ports),
    Test::inside("survive::a_client_can_end_its_direction_while_its_entry_is_missing", half_close_in_a_flush),
    Test::inside("survive::the_holders_own_resets_do_not_reach_a_connection_without_an_entry", own_resets),
    Test::inside("survive::a_new_forwarder_prefers_the_copies_to_the_kernels_guesses", guesses_and_copies),
    Test::inside("survive::connections_continue_if_all_forwarders_die_in_a_flush", all_forwarders_in_a_flush),
    Test::inside("survive::connections_continue_after_a_flush_of_both_rules_and_entries", both_flushes),
    Test::inside("survive::a_udp_stream_gets_its_port_back_after_a_flush_but_no_idle_session", |sandbox| {
        same_udp_port(sandbox, "ha1")
    }),
    Test::inside("survive::a_new_holder_tells_a_udp_stream_from_an_idle_session", |sandbox| {
        same_udp_port(sandbox, "ha2")
    }),
    Test::inside("survive::no_udp_client_gets_the_port_of_a_waiting_one_in_a_flush", reserved_ports),
    Test::inside("survive::idle_udp_sessions_keep_their_ports_in_a_large_flush", |sandbox| {
        idle_ports(sandbox, "ha1")
    }),
    Test::inside("survive::idle_udp_sessions_keep_their_ports_in_a_flush_before_a_move", |sandbox| {
        idle_ports(sandbox, "ha2")
    }),
    Test::inside("survive::idle_udp_sessions_keep_their_ports_in_a_flush_if_no_other_is_free", no_free_port),
    Test::inside("survive::a_new_holder_keeps_the_ports_of_waiting_udp_clients_in_a_flush", reserved_copies),
    Test::inside(
        "survive::udp_answers_that_are_on_their_way_in_a_flush_reach_their_clients",
        answers_in_a_flush,
    ),
    Test::inside(
        "survive::udp_answers_reach_their_clients_although_their_copies_are_late_in_a_move",
        late_copies,
    ),
    Test::inside(
        "survive::a_udp_session_loses_its_copy_before_its_port_and_a_late_datagram_restores_the_copy",
        expiring_sessions,
    ),
    Test::inside("survive::a_former_holder_renews_udp_entries_before_they_expire", short_timeout_in_a_move),
    Test::inside("survive::udp_streams_do_not_wait_on_a_new_holder", streams_in_a_move),
    Test::inside("survive::a_new_holder_serves_new_udp_clients_although_its_forwarder_hangs", |sandbox| {
        takeover_without_forwarder(sandbox, |node| Ok(node.power_off()?))
    }),
    Test::inside("survive::new_udp_clients_are_served_after_a_move_to_a_hanging_forwarder", |sandbox| {
        takeover_without_forwarder(sandbox, |node| {
            Ok(node.command().args(["move", "vi_1", "ha2"]).succeed().map(drop)?)
        })
    }),
    Test::inside("survive::the_forwarder_sends_no_udp_answer_with_a_wrong_checksum", wrong_checksum),
    Test::inside("survive::udp_datagrams_that_have_waited_pass_a_strict_output_chain", strict_output_chain),
    Test::inside(
        "survive::idle_udp_sessions_end_on_all_nodes_before_the_source_ports_run_out",
        many_sessions,
    ),
    Test::inside("survive::the_next_forwarder_delivers_the_udp_datagrams_of_a_flush", |sandbox| {
        next_forwarder(sandbox, |_, forwarder| Ok(kill_process(forwarder, Signal::KILL)?))
    }),
    Test::inside("survive::an_upgrade_loses_no_udp_datagram_of_a_flush", |sandbox| {
        next_forwarder(sandbox, |node, _| Ok(node.command().arg("upgrade").succeed().map(drop)?))
    }),
    Test::inside("survive::an_upgrade_waits_until_the_entries_of_a_flush_are_back", upgrade_in_a_flush),
    Test::inside("survive::a_connection_that_no_node_knows_finds_its_only_backend", unknown_connection),
    Test::inside("survive::a_client_on_a_backup_node_keeps_its_connections", client_on_a_backup),
    Test::inside("survive::a_udp_client_on_the_former_holder_gets_answers_again", client_on_the_holder),
];

/// The number of connections. For `every_fault`, `CHINTHE_CONNECTIONS` can set another.
const CONNECTIONS: usize = 100;
/// The longest stall of one of these connections. TCP repeats a lost packet after 0.2 s, and again after 0.4 s more.
const LONGEST_STALL: Duration = Duration::from_secs(2);

fn start(sandbox: Sandbox, nodes: usize) -> Result<Scene, Box<dyn std::error::Error>> {
    Ok(Scene::of(scene::post(sandbox).nodes(nodes).config(ConfigSource::Kernel))?)
}

/// Waits until a node would continue this many connections.
fn await_copies(lab: &Lab, node: &str, count: usize) -> Outcome {
    let node = lab.node(node)?;
    let copies = || node.metric("chinthe_forwarding_copies").ok().flatten().unwrap_or_default();
    Ok(lab.wait_for("the connections to be copied", PATIENCE, || copies() >= count as f64)?)
}

fn assert_all_survive(sessions: Sessions) {
    let survivors = sessions.finish();
    eprintln!("{survivors:?}");
    assert_eq!(survivors.survived, survivors.all);
    assert!(survivors.longest_stall < LONGEST_STALL, "{survivors:?}");
}

fn both_nodes_are_replaced(sandbox: Sandbox) -> Outcome {
    let scene = start(sandbox, 2)?;
    let sessions = scene.lab.sessions(CONNECTIONS)?;
    await_copies(&scene.lab, "ha2", CONNECTIONS)?;
    scene.moves_to("ha2", FAILOVER, |lab| lab.node("ha1")?.power_off())?;
    // It comes back without any memory, and takes the VIP when it knows all connections.
    scene.moves_to("ha1", FAILOVER, |lab| lab.node("ha1")?.power_on())?;
    await_copies(&scene.lab, "ha2", CONNECTIONS)?;
    scene.moves_to("ha2", scene::HANG, |lab| lab.node("ha1")?.kill9_both())?;
    assert_all_survive(sessions);
    Ok(())
}

/// Drops 5 % of the datagrams from other nodes.
fn lose_datagrams(lab: &Lab) -> Outcome {
    for node in lab.nodes() {
        let rules = "table inet loss { chain input { type filter hook input priority -10; }; }; flush table inet loss; \
                     add rule inet loss input udp dport 7780 numgen random mod 100 < 5 drop";
        node.machine().command("nft").arg(rules).succeed()?;
    }
    Ok(())
}

/// The rules of Docker with one published port, and those of a gateway. `DOCKER-USER` has the rule that the operating guide asks for.
const DOCKER_AND_MASQUERADING: &str = r#"
table ip nat {
    chain DOCKER { iifname "docker0" return; tcp dport 8080 dnat to 172.17.0.2:80; }
    chain PREROUTING { type nat hook prerouting priority dstnat; fib daddr type local jump DOCKER; }
    chain OUTPUT { type nat hook output priority -100; ip daddr != 127.0.0.0/8 fib daddr type local jump DOCKER; }
    chain POSTROUTING { type nat hook postrouting priority srcnat; ip saddr 172.17.0.0/16 oifname != "docker0" masquerade; }
}
table ip filter {
    chain DOCKER-USER { ct status dnat accept; }
    chain FORWARD {
        type filter hook forward priority filter; policy drop;
        jump DOCKER-USER
        oifname "docker0" ct state related,established accept
        iifname "docker0" accept
    }
}
table inet gateway {
    chain postrouting { type nat hook postrouting priority srcnat; oifname "eth1" fib saddr type != local masquerade; }
}
"#;

/// Adds these rules after those of chinthe, and the loss of datagrams.
fn share_hosts(lab: &Lab) -> Outcome {
    for node in lab.nodes() {
        if !node.machine().command("nft").args(["list", "tables"]).succeed()?.contains("gateway") {
            node.machine().command("nft").arg(DOCKER_AND_MASQUERADING).succeed()?;
        }
    }
    lose_datagrams(lab)
}

/// The holder fails in every way and returns, with packet loss, empty neighbour caches, a drained backend and a dying one. The hosts
/// have Docker's rules and masquerading. In between, their firewalls are reloaded and their entries of connections are flushed.
fn every_fault(sandbox: Sandbox, nodes: usize) -> Outcome {
    type Action = fn(&Node) -> Result<(), LabError>;
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let count = env::var("CHINTHE_CONNECTIONS").map_or(Ok(CONNECTIONS), |count| count.parse())?;
    let lab = scene::post(sandbox).nodes(nodes).config(ConfigSource::Kernel).without_daemons().start()?;
    for node in lab.nodes() {
        let text = fs::read_to_string(node.config())?;
        fs::write(node.config(), text.replace("[[vip]]\n", "[[vip]]\npreempt_damping = false\n"))?;
        node.start()?;
    }
    let scene = Scene::watch(lab)?;
    let (lab, ha1, ha2) = (&scene.lab, scene.node("ha1")?, scene.node("ha2")?);
    share_hosts(lab)?;
    let mut all = vec![SessionProcess::start(lab, count)?];
    await_copies(lab, "ha2", count)?;
    ha1.command().args(["drain", "sessions/web1"]).succeed()?;
    // Only its web server dies, and no health check has noticed that when the holder fails.
    lab.web("web2")?.stop()?;
    let faults: [(Action, Action); 4] = [
        (Node::power_off, Node::power_on),
        (|node| node.machine().unplug(), |node| node.machine().plug()),
        (Node::kill9_both, Node::start),
        (Node::stop_both, Node::cont),
    ];
    for (fault, repair) in faults {
        scene.moves_to("ha2", PATIENCE, |_| fault(ha1))?;
        for machine in lab.machines() {
            host::flush_neighbours(machine)?;
        }
        // The failed node misses these connections.
        all.push(SessionProcess::start(lab, 20)?);
        all.iter_mut().try_for_each(SessionProcess::await_progress)?;
        scene.moves_to("ha1", PATIENCE, |_| repair(ha1))?;
        share_hosts(lab)?;
        all.iter_mut().try_for_each(SessionProcess::await_progress)?;
    }
    for node in lab.nodes() {
        node.machine().command("nft").arg("flush ruleset").succeed()?;
        host::load_firewall(node)?;
    }
    share_hosts(lab)?;
    all.iter_mut().try_for_each(SessionProcess::await_progress)?;
    for node in lab.nodes() {
        node.machine().command("conntrack").arg("--flush").succeed()?;
    }
    all.iter_mut().try_for_each(SessionProcess::await_progress)?;
    assert!(ha1.metric("chinthe_forwarding_delay_seconds")? > Some(0.0));
    // The other node is replaced, too.
    ha2.power_off()?;
    ha2.power_on()?;
    share_hosts(lab)?;
    scene.await_home()?;
    scene.moves_to("ha2", PATIENCE, |_| ha1.power_off())?;
    all.iter_mut().try_for_each(SessionProcess::await_progress)?;
    all.into_iter().try_for_each(SessionProcess::assert_all_survive)
}

/// The number of connections in a node's kernel whose description has this text.
fn count_entries(node: &Node, text: &str) -> usize {
    let list = node.machine().command("conntrack").arg("--dump").succeed().expect("conntrack works");
    list.lines().filter(|line| line.contains(text)).count()
}

fn stop_and_start(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let scene = start(sandbox, 2)?;
    let ha2 = scene.node("ha2")?;
    let sessions = scene.lab.sessions(CONNECTIONS)?;
    let copies = || count_entries(ha2, &format!("dst={VIP} sport=9000"));
    scene.lab.wait_for("the IPv4 connections to be copied", PATIENCE, || copies() == CONNECTIONS / 2)?;
    ha2.terminate()?;
    ha2.wait_exit(PATIENCE)?;
    assert_eq!(copies(), 0);
    let rules = "table ip docker { chain forward { type filter hook forward priority 0; policy drop; }; }";
    ha2.machine().command("nft").arg(rules).succeed()?;
    ha2.start()?;
    scene
        .lab
        .wait_for("the log to name the chain", PATIENCE, || ha2.log_text().contains("docker forward"))?;
    assert_all_survive(sessions);
    Ok(())
}

fn flowtable(sandbox: Sandbox) -> Outcome {
    let mut scene = start(sandbox, 2)?;
    scene.client.finish();
    let (lab, ha1, ha2) = (&scene.lab, scene.node("ha1")?, scene.node("ha2")?);
    let doctor = ha1.command().args(["doctor", "--node", "ha1", "--config"]).arg(ha1.config()).succeed()?;
    let trial = "table inet trial { flowtable trial { hook ingress priority 0; }; }";
    if !ha1.machine().command("nft").args(["--check", trial]).exit_with(&[0, 1])?.is_empty() {
        assert!(doctor.contains("the kernel has no flowtables"), "{doctor}");
        println!("skipped: this kernel has no flowtables");
        return Ok(());
    }
    assert!(doctor.contains("the kernel has flowtables"), "{doctor}");
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let mut sessions = SessionProcess::start(lab, 10)?;
    for (holder, next) in [(ha1, "ha2"), (ha2, "ha1")] {
        lab.wait_for("connections in the flowtable", PATIENCE, || count_entries(holder, "OFFLOAD") > 2)?;
        holder.command().args(["move", "vi_1", next]).succeed()?;
        lab.wait_for("the move", PATIENCE, || scene.arp_monitor.holder().as_deref() == Some(next))?;
        sessions.await_progress()?;
    }
    // This replaces the rules.
    ha1.command().args(["drain", "sessions/web1"]).succeed()?;
    sessions.await_progress()?;
    ha1.power_off()?;
    lab.wait_for("the takeover", PATIENCE, || scene.arp_monitor.holder().as_deref() == Some("ha2"))?;
    sessions.await_progress()?;
    sessions.assert_all_survive()
}

fn three_nodes_with_loss(sandbox: Sandbox) -> Outcome {
    let scene = start(sandbox, 3)?;
    lose_datagrams(&scene.lab)?;
    let sessions = scene.lab.sessions(CONNECTIONS)?;
    for node in ["ha2", "ha3"] {
        await_copies(&scene.lab, node, CONNECTIONS)?;
    }
    scene.moves_to("ha2", FAILOVER, |lab| lab.node("ha1")?.power_off())?;
    scene.moves_to("ha3", FAILOVER, |lab| lab.node("ha2")?.kill9_daemon())?;
    assert_all_survive(sessions);
    Ok(())
}

/// A new holder can get a copy late. Until then it has to drop the backend's packets.
fn without_a_copy(sandbox: Sandbox) -> Outcome {
    let scene = start(sandbox, 2)?;
    let (lab, ha1) = (&scene.lab, scene.node("ha1")?);
    ha1.command().args(["drain", "myweb/web1"]).succeed()?;
    let drained = Instant::now();
    lab.wait_for("web2 to get all connections", PATIENCE, || {
        let tally = scene.client.tally(drained);
        tally.answers.get("web2").is_some_and(|answers| answers * 2 > tally.answered() + 20)
    })?;
    lab.web("web1")?.stop()?;
    // A packet from the backend's port that belongs to no known connection.
    let result = lab.machine("web1")?.namespace().within(|| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 80)).into())?;
        socket.connect_timeout(&SocketAddr::from((VIP, 20_000)).into(), Duration::from_millis(300))
    });
    assert_eq!(result.map_err(|error| error.kind()), Err(io::ErrorKind::TimedOut));
    Ok(())
}

fn backends_in_turn(sandbox: Sandbox) -> Outcome {
    let mut scene = start(sandbox, 2)?;
    // The other node may have served the first requests.
    scene.client.finish();
    scene.client = scene.lab.client(ClientPlan::of(TARGET))?;
    scene.lab.wait_for("some answers", PATIENCE, || scene.client.total().answered() > 100)?;
    scene.client.finish();
    let tally = scene.client.total();
    let (one, two) = (tally.answers["web1"], tally.answers["web2"]);
    assert!(one.abs_diff(two) <= 1, "{tally:?}");
    let ha1 = scene.node("ha1")?;
    let counted = || sum(ha1, "chinthe_service_connections_total", &["service=\"myweb\""]);
    scene.lab.wait_for("the connections to be counted", PATIENCE, || {
        counted().is_ok_and(|counted| counted >= (one + two) as f64)
    })?;
    Ok(())
}

fn is_up(node: &Node, web: &str) -> bool {
    let labels = ["service=\"myweb\"", &format!("backend=\"{web}\"")];
    sum(node, "chinthe_backend_up", &labels).is_ok_and(|up| up > 0.5)
}

fn a_backend_goes_down(sandbox: Sandbox) -> Outcome {
    let scene = start(sandbox, 2)?;
    let sessions = scene.lab.sessions(CONNECTIONS)?;
    let ha1 = scene.node("ha1")?;
    let has_web1 = || {
        let rules = nft(ha1.machine(), &["list", "chain", "inet", "chinthe", "to_backend"]).ok()?;
        Some(rules.replace(',', " ").contains(": 192.168.56.11 . 80 "))
    };
    scene.lab.wait_for("rules with web1", PATIENCE, || has_web1() == Some(true))?;
    scene.lab.web("web1")?.stop()?;
    scene.lab.wait_for("web1 to be down", PATIENCE, || !is_up(ha1, "web1"))?;
    // The forwarder changes the rules a moment later.
    scene.lab.wait_for("rules without web1", PATIENCE, || has_web1() == Some(false))?;
    let down = Instant::now();
    scene.lab.wait_for("the other one to answer", PATIENCE, || {
        scene.client.tally(down).answers.get("web2").is_some_and(|answers| *answers > 50)
    })?;
    let late = scene.client.exchanges(down).into_iter().filter(|exchange| exchange.started > down);
    let failed: Vec<_> = late.filter(|exchange| exchange.outcome.is_err()).collect();
    assert!(failed.is_empty(), "{failed:?}");
    scene.lab.web("web1")?.start()?;
    scene.lab.wait_for("web1 to be up", PATIENCE, || is_up(ha1, "web1"))?;
    let up = Instant::now();
    scene.lab.wait_for("web1 to answer", PATIENCE, || scene.client.tally(up).answers.contains_key("web1"))?;
    // Drained backends keep their connections.
    ha1.command().args(["drain", "sessions/web1"]).succeed()?;
    let drained = Instant::now();
    scene
        .lab
        .wait_for("all connections to continue", PATIENCE, || sessions.have_progressed_since(drained))?;
    assert_all_survive(sessions);
    Ok(())
}

/// The port of the UDP servers, and of the TCP listeners for their health checks.
const UDP_PORT: u16 = 9001;

const UDP_SERVICE: &str = r#"
[[service]]
name = "names"
listen = ["0.0.0.0:9001"]
protocol = "udp"
forward = "kernel"
check = { interval = "100ms", fall = 2 }

[[service.backend]]
name = "web1"
address = "192.168.56.11:9001"

[[service.backend]]
name = "web2"
address = "192.168.56.12:9001"
"#;

/// A server that answers each datagram with the last byte of its name in front.
struct UdpServer {
    /// For health checks.
    _listener: TcpListener,
    is_running: Arc<AtomicBool>,
}

impl UdpServer {
    fn start(lab: &Lab, web: &str) -> Result<Self, Box<dyn std::error::Error>> {
        let (space, address) = (lab.machine(web)?.namespace(), (lab.machine(web)?.address(), UDP_PORT));
        let (socket, listener) =
            space.within(|| Ok((UdpSocket::bind(address)?, TcpListener::bind(address)?)))?;
        let is_running = Arc::new(AtomicBool::new(true));
        let (answers, name) = (Arc::clone(&is_running), *web.as_bytes().last().ok_or("it has a name")?);
        thread::spawn(move || {
            let mut datagram = [name; 16];
            while let Ok((length, from)) = socket.recv_from(&mut datagram[1..]) {
                if answers.load(Ordering::Relaxed) {
                    let _ = socket.send_to(&datagram[..=length], from);
                }
            }
        });
        Ok(Self { _listener: listener, is_running })
    }
}

impl Drop for UdpServer {
    fn drop(&mut self) {
        self.is_running.store(false, Ordering::Relaxed);
    }
}

fn datagrams(sandbox: Sandbox) -> Outcome {
    const CLIENTS: usize = 50;
    const EACH: u32 = 2000;
    let scene = Scene::of(scene::post(sandbox).config(ConfigSource::Text(format!("{POST}{UDP_SERVICE}"))))?;
    let (one, _two) = (UdpServer::start(&scene.lab, "web1")?, UdpServer::start(&scene.lab, "web2")?);
    let ha1 = scene.node("ha1")?;
    let count_up = || sum(ha1, "chinthe_backend_up", &["service=\"names\""]).unwrap_or_default();
    scene.lab.wait_for("both servers to be up", PATIENCE, || count_up() > 1.5)?;
    let space = scene.lab.machine("client")?.namespace();
    let open = |_| {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        // A connected socket only accepts answers from there.
        socket.connect((VIP, UDP_PORT))?;
        socket.set_read_timeout(Some(FAILOVER))?;
        Ok(socket)
    };
    // Sends a datagram from each client, and returns which server has answered it.
    let exchange = |clients: &[UdpSocket], number: u32| -> io::Result<Vec<u8>> {
        let content = |client: usize| [&number.to_be_bytes()[..], &(client as u32).to_be_bytes()].concat();
        for (client, socket) in clients.iter().enumerate() {
            socket.send(&content(client))?;
        }
        let answers = clients.iter().enumerate().map(|(client, socket)| {
            let mut answer = [0; 16];
            let length = socket.recv(&mut answer)?;
            assert_eq!(answer[1..length], content(client), "the answer to another client or datagram");
            Ok(answer[0])
        });
        answers.collect()
    };
    // The kernel gets its rules a moment after the status shows both servers.
    let mut clients = Vec::new();
    let mut first = Vec::new();
    scene.lab.wait_for("new clients to be shared equally", PATIENCE, || {
        clients = space.within(|| (0..CLIENTS).map(open).collect::<io::Result<_>>()).unwrap_or_default();
        first = exchange(&clients, 0).unwrap_or_default();
        let of_one: Vec<&u8> = first.iter().filter(|server| **server == b'1').collect();
        of_one.len() == CLIENTS / 2
    })?;
    for number in 1..EACH {
        assert_eq!(exchange(&clients, number)?, first, "each client stays at its server");
    }
    drop(one);
    scene.lab.wait_for("one server to be down", PATIENCE, || count_up() < 1.5)?;
    let later = EACH + 1;
    scene.lab.wait_for("all clients to have another server", PATIENCE, || {
        exchange(&clients, later).is_ok_and(|answers| answers.iter().all(|server| *server == b'2'))
    })?;
    Ok(())
}

fn a_host_that_forwards_nothing(sandbox: Sandbox) -> Outcome {
    let scene = start(sandbox, 2)?;
    let ha1 = scene.node("ha1")?;
    let doctor = |status| {
        ha1.command().args(["doctor", "--node", "ha1", "--config"]).arg(ha1.config()).exit_with(&[status])
    };
    let text = doctor(0)?;
    assert!(text.contains("the kernel forwards packets"), "{text}");
    scene.moves_to("ha2", 2 * FAILOVER, |lab| {
        let setting = "/proc/sys/net/ipv4/conf/eth1/forwarding";
        let set = lab.machine("ha1")?.namespace().within(|| fs::write(setting, "0"));
        set.expect("the setting can be changed");
        Ok(())
    })?;
    let status = || scene.node("ha2")?.command().arg("status").exit_with(WELL_OR_DEGRADED);
    let what = "`net.ipv4.conf.eth1.forwarding` is 0";
    scene
        .lab
        .wait_for("the status to say why", PATIENCE, || status().is_ok_and(|status| status.contains(what)))?;
    let text = doctor(1)?;
    assert!(text.contains(what), "{text}");
    Ok(())
}

fn named_conflicts(sandbox: Sandbox) -> Outcome {
    let scene = start(sandbox, 1)?;
    let ha1 = scene.node("ha1")?;
    let first = "table ip first { chain post { type nat hook postrouting priority -199; masquerade; }; }";
    ha1.machine().command("nft").arg(first).succeed()?;
    await_problem(&scene.lab, "ha1", "forwarding_overridden", &["192.168.56.69:80"])?;
    change(ha1, &(file(ha1)? + "[[service.backend]]\nname = 'own'\naddress = 'localhost:9000'\n"))?;
    await_problem(&scene.lab, "ha1", "backend_on_node", &["`sessions/own`"])
}

fn beside_the_proxy(sandbox: Sandbox) -> Outcome {
    let mut scene = Scene::of(scene::post(sandbox).nodes(1).config(ConfigSource::Proxied))?;
    scene.client.finish();
    let (lab, ha1) = (&scene.lab, scene.node("ha1")?);
    // Without a firewall the kernel tracks no connections, until the forwarder adds its rules.
    ha1.machine().command("nft").arg("delete table inet firewall").succeed()?;
    let (sessions, proxied) = (lab.sessions(CONNECTIONS)?, file(ha1)?);
    let service = "[[service]]\nname = 'kernel'\nlisten = ['0.0.0.0:81']\nforward = 'kernel'\n\
                   backend = [{ name = 'web1', address = '192.168.56.11:9000' }]\n";
    for (config, has_rules) in [(format!("{proxied}{service}"), true), (proxied, false)] {
        fs::write(ha1.config(), config)?;
        ha1.command().arg("reload").succeed()?;
        let tables = || ha1.machine().command("nft").args(["list", "tables"]).succeed().unwrap_or_default();
        lab.wait_for("the rules to change", PATIENCE, || tables().contains("inet chinthe") == has_rules)?;
        let changed = Instant::now() + Duration::from_millis(200);
        lab.wait_for("all connections to continue", PATIENCE, || sessions.have_progressed_since(changed))?;
    }
    assert_all_survive(sessions);
    Ok(())
}

/// Three machines use the same ports one after the other. The last one reaches a holder that has not seen the others.
fn time_wait(sandbox: Sandbox) -> Outcome {
    let service = "[[service]]\nname = 'closing'\nlisten = ['0.0.0.0:81']\nforward = 'kernel'\ncheck = { type = 'none' }\n\
                   backend = [{ name = 'web1', address = '192.168.56.11:81' }]\n";
    let scene = Scene::of(scene::post(sandbox).config(ConfigSource::Text(format!("{POST}{service}"))))?;
    let (web1, client) = (scene.lab.machine("web1")?, scene.lab.machine("client")?);
    // A reset does not end TIME_WAIT then.
    host::set(web1, "ipv4/tcp_rfc1337", "1")?;
    let listener = web1.namespace().within(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 81)))?;
    thread::spawn(move || listener.incoming().for_each(drop));
    for host in [151, 152, 153] {
        let address = Ipv4Addr::new(192, 168, 56, host);
        client.add_address(address, 24)?;
        if host == 153 {
            scene.moves_to("ha2", FAILOVER, |lab| lab.node("ha1")?.power_off())?;
        }
        for port in 20_000..20_020 {
            let socket = client.namespace().within(|| Socket::new(Domain::IPV4, Type::STREAM, None))?;
            socket.bind(&SocketAddr::from((address, port)).into())?;
            socket.connect_timeout(&SocketAddr::from((VIP, 81)).into(), PATIENCE)?;
            socket.set_read_timeout(Some(PATIENCE))?;
            assert_eq!(TcpStream::from(socket).read(&mut [0])?, 0, "the backend closes first");
        }
    }
    Ok(())
}

/// Starts two nodes that forward port 81 to one backend, which returns what it receives.
fn start_with_echo(sandbox: Sandbox) -> Result<Scene, Box<dyn std::error::Error>> {
    let service = "[[service]]\nname = 'echo'\nlisten = ['0.0.0.0:81']\nforward = 'kernel'\ncheck = { type = 'none' }\n\
                   backend = [{ name = 'web1', address = '192.168.56.11:81' }]\n";
    let scene = Scene::of(scene::post(sandbox).config(ConfigSource::Text(format!("{POST}{service}"))))?;
    let web1 = scene.lab.machine("web1")?;
    let listener = web1.namespace().within(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 81)))?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || io::copy(&mut &stream, &mut &stream));
        }
    });
    Ok(scene)
}

fn echo(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(b"b")?;
    stream.read_exact(&mut [0])
}

/// Stops the forwarder of a node, and removes the node's entries. Returns the forwarder.
fn flush_unnoticed(lab: &Lab, node: &Node) -> Result<Pid, Box<dyn std::error::Error>> {
    let forwarder = node.forwarder()?;
    kill_process(forwarder, Signal::STOP)?;
    // The other threads run until one has handled the signal. They would tell the rules of the flush.
    let is_stopped = |thread: io::Result<fs::DirEntry>| {
        thread
            .and_then(|thread| fs::read_to_string(thread.path().join("stat")))
            .is_ok_and(|stat| stat.contains(") T "))
    };
    lab.wait_for("all threads to stop", PATIENCE, || {
        fs::read_dir(format!("/proc/{}/task", forwarder.as_raw_nonzero()))
            .is_ok_and(|mut threads| threads.all(is_stopped))
    })?;
    node.machine().command("conntrack").arg("--flush").succeed()?;
    Ok(forwarder)
}

/// Connects to the service of [`start_with_echo`].
fn connect_from(machine: &Machine, source: SocketAddr) -> Result<TcpStream, Box<dyn std::error::Error>> {
    let socket = machine.namespace().within(|| Socket::new(Domain::IPV4, Type::STREAM, None))?;
    socket.bind(&source.into())?;
    socket.connect_timeout(&SocketAddr::from((VIP, 81)).into(), PATIENCE)?;
    let stream = TcpStream::from(socket);
    echo(&stream)?;
    Ok(stream)
}

fn half_close_in_a_flush(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let scene = start_with_echo(sandbox)?;
    let mut stream = connect_from(scene.lab.machine("client")?, (Ipv4Addr::UNSPECIFIED, 0).into())?;
    await_copies(&scene.lab, "ha2", 1)?;
    let ha1 = scene.node("ha1")?;
    // The firewall would drop the FIN.
    nft(ha1.machine(), &["delete", "table", "inet", "firewall"])?;
    let forwarder = flush_unnoticed(&scene.lab, ha1)?;
    stream.shutdown(Shutdown::Write)?;
    // The FIN arrives before this connection's first packet.
    connect_from(scene.lab.machine("client")?, (Ipv4Addr::UNSPECIFIED, 0).into())?;
    kill_process(forwarder, Signal::CONT)?;
    assert_eq!(stream.read(&mut [0])?, 0);
    Ok(())
}

/// The holder connects as a path check does. The backend answers with an ACK of the open connection, and the holder's kernel with a reset.
fn own_resets(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let scene = start_with_echo(sandbox)?;
    let ha1 = scene.node("ha1")?;
    let stream = connect_from(scene.lab.machine("client")?, (Ipv4Addr::UNSPECIFIED, 20_000).into())?;
    await_copies(&scene.lab, "ha2", 1)?;
    let forwarder = flush_unnoticed(&scene.lab, ha1)?;
    let check = ha1.machine().namespace().within(|| Socket::new(Domain::IPV4, Type::STREAM, None))?;
    check.bind(&SocketAddr::from((VIP, 20_000)).into())?;
    let backend = SocketAddr::from(([192, 168, 56, 11], 81));
    let _unanswered = check.connect_timeout(&backend.into(), Duration::from_millis(200));
    drop(check);
    kill_process(forwarder, Signal::CONT)?;
    Ok(echo(&stream)?)
}

/// Both clients have the same port. The second one sends first, so the kernel gives it the source port of the other one.
fn guesses_and_copies(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let scene = start_with_echo(sandbox)?;
    let connect = |name| connect_from(scene.lab.machine(name)?, (Ipv4Addr::UNSPECIFIED, 20_000).into());
    let (first, mut second) = (connect("client")?, connect("web2")?);
    await_copies(&scene.lab, "ha2", 2)?;
    let forwarder = flush_unnoticed(&scene.lab, scene.node("ha1")?)?;
    // The backend's answer to the first segment completes the wrong entry.
    second.write_all(b"a")?;
    let list = || {
        scene
            .node("ha1")
            .ok()?
            .machine()
            .command("conntrack")
            .args(["-L", "-p", "tcp", "--sport", "20000"])
            .succeed()
            .ok()
    };
    scene.lab.wait_for("a wrong entry", PATIENCE, || list().is_some_and(|list| list.contains("ASSURED")))?;
    kill_process(forwarder, Signal::KILL)?;
    echo(&second)?;
    Ok(echo(&first)?)
}

/// Both clients have the same port, so the kernel can't guess the entries. The third connection has ended before.
fn all_forwarders_in_a_flush(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let lab = &without_client(start_with_echo(sandbox)?);
    let connect = |name, port| connect_from(lab.machine(name)?, (Ipv4Addr::UNSPECIFIED, port).into());
    let open = [connect("client", 20_000)?, connect("web2", 20_000)?];
    let (ended, ha2) = (connect("client", 20_001)?, lab.node("ha2")?);
    lab.wait_for("the copies", PATIENCE, || count_entries(ha2, " sport=20001 ") == 1)?;
    drop(ended);
    lab.wait_for("the end of a copy", PATIENCE, || count_entries(ha2, " sport=20001 ") == 0)?;
    let forwarders = [flush_unnoticed(lab, lab.node("ha1")?)?, flush_unnoticed(lab, ha2)?];
    forwarders.into_iter().try_for_each(|forwarder| kill_process(forwarder, Signal::KILL))?;
    for node in lab.nodes() {
        lab.wait_for("the entries", PATIENCE, || count_entries(node, " sport=20000 ") == open.len())?;
        assert_eq!(count_entries(node, " sport=20001 "), 0);
    }
    Ok(open.iter().try_for_each(echo)?)
}

/// Until the entries are back, the kernel does not know which source ports the backends' connections have.
fn both_flushes(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let scene = start(sandbox, 2)?;
    let (ha1, sessions) = (scene.node("ha1")?, scene.lab.sessions(CONNECTIONS)?);
    await_copies(&scene.lab, "ha2", CONNECTIONS)?;
    let forwarder = *ha1.processes("forwarder").first().ok_or("it has a forwarder")?;
    kill_process(forwarder, Signal::STOP)?;
    ha1.machine().command("nft").arg("flush ruleset").succeed()?;
    ha1.machine().command("conntrack").arg("--flush").succeed()?;
    // The kernel guesses a backend for the next packet of each connection.
    scene.lab.wait_for("new entries", PATIENCE, || {
        let entries = ha1.machine().command("conntrack").args(["--dump", "--proto", "tcp"]).succeed();
        entries.is_ok_and(|entries| entries.lines().count() >= CONNECTIONS / 2)
    })?;
    kill_process(forwarder, Signal::CONT)?;
    let survivors = sessions.finish();
    assert_eq!(survivors.survived, survivors.all);
    Ok(())
}

fn same_ports(sandbox: Sandbox) -> Outcome {
    type Connect = fn(&Socket, &SockAddr) -> io::Result<()>;
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let scene = start_with_echo(sandbox)?;
    let (lab, ha1, client) = (&scene.lab, scene.node("ha1")?, scene.lab.machine("client")?);
    let open =
        |host: u8, ports: Range<u16>, connect: Connect| -> Result<Vec<_>, Box<dyn std::error::Error>> {
            let address = Ipv4Addr::new(192, 168, 56, host);
            client.add_address(address, 24)?;
            let from_port = |port| {
                let socket = client.namespace().within(|| Socket::new(Domain::IPV4, Type::STREAM, None))?;
                socket.bind(&SocketAddr::from((address, port)).into())?;
                socket.set_read_timeout(Some(PATIENCE))?;
                connect(&socket, &SocketAddr::from((VIP, 81)).into())?;
                Ok(TcpStream::from(socket))
            };
            ports.map(from_port).collect()
        };
    let waits: Connect = |socket, vip| socket.connect_timeout(vip, PATIENCE);
    let gives_up: Connect = |socket, vip| {
        socket.set_nonblocking(true)?;
        let _in_progress = socket.connect(vip);
        socket.shutdown(Shutdown::Both).or(Ok(()))
    };
    // The connections of the second client get other source ports.
    let (first, second) = (open(151, 20_000..20_030, waits)?, open(152, 20_000..20_010, waits)?);
    await_copies(lab, "ha2", first.len() + second.len())?;
    let forwarder = flush_unnoticed(lab, ha1)?;
    second.iter().try_for_each(|mut stream| stream.write_all(b"a"))?;
    let third = open(153, 20_010..20_020, waits)?;
    open(154, 20_020..20_030, gives_up)?;
    kill_process(forwarder, Signal::CONT)?;
    for (number, stream) in first.iter().chain(&second).chain(&third).enumerate() {
        echo(stream).map_err(|error| format!("connection {number}: {error}"))?;
    }
    Ok(())
}

/// The sessions begin on ha1, and the entries of `holder` are flushed.
fn same_udp_port(sandbox: Sandbox, holder: &str) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let service = "[[service]]\nname = 'push'\nlisten = ['0.0.0.0:81']\nprotocol = 'udp'\nforward = 'kernel'\n\
                   check = { type = 'none' }\nbackend = [{ name = 'web1', address = '192.168.56.11:81' }]\n";
    let scene = Scene::of(scene::post(sandbox).config(ConfigSource::Text(format!("{POST}{service}"))))?;
    let (lab, ha1, client) = (&scene.lab, scene.node("ha1")?, scene.lab.machine("client")?);
    let backend = lab.machine("web1")?.namespace().within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 81)))?;
    backend.set_read_timeout(Some(PATIENCE))?;
    for host in [151, 152] {
        client.add_address(Ipv4Addr::new(192, 168, 56, host), 24)?;
    }
    await_settled(lab, ha1)?;
    // A client, and its address as the backend sees it.
    let open = |host: u8, port: u16| -> Result<_, Box<dyn std::error::Error>> {
        let socket =
            client.namespace().within(|| UdpSocket::bind((Ipv4Addr::new(192, 168, 56, host), port)))?;
        socket.set_nonblocking(true)?;
        socket.send_to(b"a", (VIP, 81))?;
        Ok((socket, backend.recv_from(&mut [0])?.1))
    };
    let ((stream, stream_source), (_, idle_source)) = (open(151, 20_000)?, open(151, 20_001)?);
    let reaches = |client: &UdpSocket, source, text: u8| {
        let mut received = [0];
        backend.send_to(&[text], source).is_ok() && client.recv(&mut received).is_ok() && received == [text]
    };
    lab.wait_for("the kernel to see a stream", PATIENCE, || {
        let list =
            || ha1.machine().command("conntrack").args(["-L", "-p", "udp", "--sport", "20000"]).output();
        reaches(&stream, stream_source, b'b')
            && list().is_ok_and(|list| String::from_utf8_lossy(&list.stdout).contains("ASSURED"))
    })?;
    await_copies(lab, "ha2", 2)?;
    let holder = scene.node(holder)?;
    if holder.name() != ha1.name() {
        ha1.command().args(["move", "vi_1", holder.name()]).succeed()?;
        scene.await_holder(holder.name(), PATIENCE)?;
        while stream.recv(&mut [0]).is_ok() {}
        lab.wait_for("the stream to move", PATIENCE, || reaches(&stream, stream_source, b'b'))?;
    }
    await_settled(lab, holder)?;
    let is_reserved = || nft(holder.machine(), &["list", "ruleset"]).map(|rules| rules.contains(" . 2000"));
    lab.wait_for("the reservations to end", PATIENCE, || is_reserved().is_ok_and(|is| !is))?;
    let forwarder = flush_unnoticed(lab, holder)?;
    let ((second, second_source), (third, third_source)) = (open(152, 20_000)?, open(152, 20_001)?);
    assert_eq!((second_source, third_source), (stream_source, idle_source));
    kill_process(forwarder, Signal::CONT)?;
    lab.wait_for("the stream to continue", PATIENCE, || reaches(&stream, stream_source, b'c'))?;
    backend.send_to(b"d", third_source)?;
    lab.wait_for("the third client to get its answer", PATIENCE, || third.recv(&mut [0]).is_ok())?;
    second.send_to(b"a", (VIP, 81))?;
    assert_ne!(backend.recv_from(&mut [0])?.1, stream_source);
    Ok(())
}

/// The clients on web2 have the same ports as those that wait for an answer. Their datagrams need fragments.
/// The timeout of the second service must not shorten the reservations of the first.
fn reserved_ports(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let service = "[[service]]\nname = 'short'\nlisten = ['0.0.0.0:83', '[::]:83']\nprotocol = 'udp'\nforward = 'kernel'\n\
                   timeout = { client = '1s', server = '1s' }\ncheck = { type = 'none' }\n\
                   backend = [{ name = 'a', address = '192.168.56.11:83' }, { name = 'b', address = '[fd56::11]:83' }]\n";
    let scene = start_with_service(sandbox, &[SLOW_SERVICE, service].concat())?;
    let (lab, ha1) = (&scene.lab, scene.node("ha1")?);
    let bind = |machine, port| bind_udp(lab, machine, port);
    let backend = bind("web1", 82)?;
    for (vip, port) in [(IpAddr::from(VIP), 20_000), (TARGET_IPV6.into(), 20_001)] {
        await_settled(lab, ha1)?;
        let (first, second) = (bind("client", port)?, bind("web2", port)?);
        first.send_to(&[1], (vip, 81))?;
        let (_, first_source) = receive(&backend)?;
        save_rules(lab, ha1)?;
        first.send_to(&[2], (vip, 81))?;
        assert_eq!(receive(&backend)?, (2, first_source));
        // The reservation has to outlast new rules.
        nft(ha1.machine(), &["flush", "ruleset"])?;
        await_table(&scene, ha1, "inet chinthe\n")?;

        let forwarder = flush_unnoticed(lab, ha1)?;
        second.send_to(&[3; 3000], (vip, 81))?;
        backend.send_to(&[4], first_source)?;
        // The session's own client needs no forwarder to keep its port.
        first.send_to(&[5], (vip, 81))?;
        assert_eq!(receive(&backend)?, (5, first_source));
        kill_process(forwarder, Signal::CONT)?;
        let (text, second_source) = receive(&backend)?;
        backend.send_to(&[6], second_source)?;
        assert_eq!((text, receive(&first)?.0, receive(&second)?.0), (3, 4, 6));
    }
    // A session that begins on the holder has the service's timeout, like those whose first datagram the forwarder sends.
    ha1.machine().command("sysctl").arg("net.netfilter.nf_conntrack_udp_timeout=100").succeed()?;
    let short = bind("web1", 83)?;
    bind("ha1", 20_003)?.send_to(&[9], (VIP, 83))?;
    assert_eq!(receive(&short)?.0, 9);
    lab.wait_for("the session to end", PATIENCE, || count_entries(ha1, " sport=20003 dport=83 ") == 0)?;
    // A port must be free when its entry has expired, or ordinary traffic would depend on the forwarder.
    ha1.machine().command("sysctl").arg("net.netfilter.nf_conntrack_udp_timeout=2").succeed()?;
    let rules = || nft(ha1.machine(), &["list", "ruleset"]).unwrap_or_default();
    lab.wait_for("shorter reservations", PATIENCE, || rules().contains("proto-src timeout 2s"))?;
    await_settled(lab, ha1)?;
    // The kernel would report a dropped datagram to a client on the holder.
    let (remote, local) = (bind("client", 20_002)?, bind("ha1", 20_002)?);
    remote.send_to(&[7], (VIP, 81))?;
    assert_eq!(receive(&backend)?.0, 7);
    kill_process(ha1.forwarder()?, Signal::STOP)?;
    ha1.machine().command("conntrack").arg("--flush").succeed()?;
    local.send_to(&[8], (VIP, 81))?;
    assert_eq!(receive(&backend)?.0, 8);
    Ok(kill_process(ha1.forwarder()?, Signal::CONT)?)
}

/// The clients' ports in [`begin_idle_sessions`].
const IDLE: Range<u16> = 20_000..26_000;

/// Begins UDP sessions through ha1, and waits until only their entries keep their ports. Returns the sources that `backend` has seen.
fn begin_idle_sessions(
    lab: &Lab,
    backend: &UdpSocket,
) -> Result<Vec<SocketAddr>, Box<dyn std::error::Error>> {
    let ha1 = lab.node("ha1")?;
    ha1.machine().command("sysctl").arg("net.netfilter.nf_conntrack_udp_timeout=100").succeed()?;
    let ask = |port| {
        UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?.send_to(&[1], (VIP, 81))?;
        receive(backend).map(|(_, source)| source)
    };
    let sources =
        lab.machine("client")?.namespace().within(|| IDLE.map(ask).collect::<io::Result<Vec<_>>>())?;
    await_copies(lab, "ha2", sources.len())?;
    lab.wait_for("the reservations to end", PATIENCE, || is_empty(ha1, "udp_ports4"))?;
    Ok(sources)
}

/// The forwarder sends the first datagrams when most entries are still missing. The clients on web2 have the ports of idle sessions.
/// `holder` has the VIP when the forwarder of ha1 continues.
fn idle_ports(sandbox: Sandbox, holder: &str) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let lab = &without_client(start_for_hangs(sandbox)?);
    let (ha1, on_holder) = (lab.node("ha1")?, bind_udp(lab, "ha1", 9)?);
    let backend = bind_udp(lab, "web1", 82)?;
    let sources = begin_idle_sessions(lab, &backend)?;
    let bind = |machine, count| {
        IDLE.take(count).map(|port| bind_udp(lab, machine, port)).collect::<Result<Vec<_>, _>>()
    };
    let (returning, new) = (bind("client", 20)?, bind("web2", 100)?);

    let forwarder = flush_unnoticed(lab, ha1)?;
    sources[..10].iter().try_for_each(|source| backend.send_to(&[2], source).map(drop))?;
    for client in returning.iter().chain(&new) {
        send_sign(&on_holder, &[1]);
        client.send_to(&[3], (VIP, 81))?;
    }
    let holder = lab.node(holder)?;
    if holder.name() != ha1.name() {
        ha1.command().args(["move", "vi_1", holder.name()]).succeed()?;
    }
    kill_process(forwarder, Signal::CONT)?;
    let sessions = || count_entries(holder, " dport=81 ");
    lab.wait_for("all entries", PATIENCE, || sessions() >= sources.len() + new.len())?;
    for (number, source) in sources[..returning.len()].iter().enumerate() {
        assert_eq!(receive(&backend)?, (3, *source), "client {number}");
    }
    for client in &new {
        let (_, source) = receive(&backend)?;
        assert!(!sources.contains(&source), "a new client has got {source}");
        backend.send_to(&[4], source)?;
        assert_eq!(receive(client)?.0, 4);
    }
    for client in &returning[..10] {
        assert_eq!(receive(client)?.0, 2);
    }
    // The loop of the forwarder adds a single entry at once, so only its other thread sends this sign.
    lab.wait_for("the end of the flush", PATIENCE, || is_empty(ha1, "entries_missing"))?;
    Ok(lab.wait_for("the sign of a deletion", PATIENCE, || {
        let delete =
            ha1.machine().command("conntrack").args(["-D", "-p", "udp", "--sport", "25000"]).succeed();
        delete.is_ok() && !is_empty(ha1, "entries_missing")
    })?)
}

/// Datagrams of ha1 itself take all other ports. After the move, its forwarder tries to begin the new sessions at once.
fn no_free_port(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let lab = &without_client(start_for_hangs(sandbox)?);
    let (ha1, on_holder) = (lab.node("ha1")?, bind_udp(lab, "ha1", 9)?);
    let sources = begin_idle_sessions(lab, &bind_udp(lab, "web1", 82)?)?;
    let new = IDLE.take(100).map(|port| bind_udp(lab, "web2", port)).collect::<Result<Vec<_>, _>>()?;
    let used: BTreeSet<u16> = sources.iter().map(SocketAddr::port).collect();

    let forwarder = flush_unnoticed(lab, ha1)?;
    ha1.machine().namespace().within(|| {
        // The daemon has some of the ports.
        let sockets = (1024..=u16::MAX)
            .filter(|port| !used.contains(port))
            .flat_map(|port| UdpSocket::bind((VIP, port)));
        sockets.into_iter().try_for_each(|socket| socket.send_to(&[2], "192.168.56.11:82").map(drop))
    })?;
    for client in &new {
        send_sign(&on_holder, &[1]);
        client.send_to(&[3], (VIP, 81))?;
    }
    ha1.command().args(["move", "vi_1", "ha2"]).succeed()?;
    kill_process(forwarder, Signal::CONT)?;
    lab.wait_for("the end of the flush", PATIENCE, || {
        count_entries(ha1, " dport=81 ") >= sources.len() && is_empty(ha1, "entries_missing")
    })?;
    let idle = format!("src={} dst={VIP} sport=2", lab.machine("client")?.address());
    for node in lab.nodes() {
        assert_eq!(count_entries(node, &idle), sources.len(), "the idle sessions on {}", node.name());
    }
    Ok(())
}

/// No datagram of the waiting clients has passed the new holder. The clients on web2 have the same ports.
fn reserved_copies(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let scene = start_with_service(sandbox, SLOW_SERVICE)?;
    let (lab, ha1, ha2) = (&scene.lab, scene.node("ha1")?, scene.node("ha2")?);
    let backend = bind_udp(lab, "web1", 82)?;
    await_settled(lab, ha1)?;
    let mut waiting = Vec::new();
    for (vip, port) in [(IpAddr::from(VIP), 20_000), (TARGET_IPV6.into(), 20_001)] {
        let client = bind_udp(lab, "client", port)?;
        client.send_to(&[1], (vip, 81))?;
        waiting.push((vip, port, client, receive(&backend)?.1));
    }
    await_copies(lab, "ha2", waiting.len())?;
    ha1.command().args(["move", "vi_1", "ha2"]).succeed()?;
    await_settled(lab, ha2)?;
    let rules = || nft(ha2.machine(), &["list", "ruleset"]).unwrap_or_default();
    lab.wait_for("the reservations", PATIENCE, || rules().contains(" . 20001"))?;
    let forwarders = [flush_unnoticed(lab, ha1)?, flush_unnoticed(lab, ha2)?];
    let mut others = Vec::new();
    for (vip, port, _, source) in &waiting {
        // The answer goes round the ring, where no node has an entry.
        backend.send_to(&[4], source)?;
        let other = bind_udp(lab, "web2", *port)?;
        other.send_to(&[2], (*vip, 81))?;
        others.push(other);
    }
    forwarders.into_iter().try_for_each(|forwarder| kill_process(forwarder, Signal::CONT))?;
    for _ in &others {
        backend.send_to(&[3], receive(&backend)?.1)?;
    }
    for ((_, _, client, _), other) in waiting.iter().zip(&others) {
        assert_eq!((receive(other)?.0, receive(client)?.0), (3, 4));
    }
    Ok(())
}

/// The former holder's forwarder is late, and has lost its entries. The clients on web2 have the same ports as those that wait.
fn late_copies(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let lab = &without_client(start_for_hangs(sandbox)?);
    let (ha1, ha2) = (lab.node("ha1")?, lab.node("ha2")?);
    let backend = bind_udp(lab, "web1", 82)?;
    kill_process(ha1.forwarder()?, Signal::STOP)?;
    let mut waiting = Vec::new();
    for (vip, port) in [IpAddr::from(VIP), TARGET_IPV6.into()].into_iter().cycle().zip(20_000..20_004) {
        let client = bind_udp(lab, "client", port)?;
        client.send_to(&[1], (vip, 81))?;
        waiting.push((vip, client, receive(&backend)?.1, bind_udp(lab, "web2", port)?));
    }
    let on_holder = bind_udp(lab, "ha2", 9)?;
    let forwarders = [ha2.forwarder()?, flush_unnoticed(lab, ha1)?];
    // Its wait for the copies begins when it continues.
    kill_process(forwarders[0], Signal::STOP)?;
    ha1.command().args(["move", "vi_1", "ha2"]).succeed()?;
    // The last two datagrams need fragments.
    for ((vip, _, source, other), length) in waiting.iter().zip([1, 1, 3000, 3000]) {
        backend.send_to(&[3], source)?;
        send_sign(&on_holder, &[]);
        other.send_to(&vec![2; length], (*vip, 81))?;
    }
    forwarders.into_iter().try_for_each(|forwarder| kill_process(forwarder, Signal::CONT))?;
    for _ in &waiting {
        backend.send_to(&[4], receive(&backend)?.1)?;
    }
    for (_, client, _, other) in &waiting {
        assert_eq!((receive(other)?.0, receive(client)?.0), (4, 3));
    }
    Ok(())
}

/// An outdated copy would give the answers for the port's next client to the former one. The test has less than a second to see the entry
/// without its copy, so it repeats an attempt that was too slow.
fn expiring_sessions(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let lab = &without_client(start_with_service(sandbox, SLOW_SERVICE)?);
    let (ha1, ha2) = (lab.node("ha1")?, lab.node("ha2")?);
    ha1.machine().command("sysctl").arg("net.netfilter.nf_conntrack_udp_timeout=1").succeed()?;
    let _backend = bind_udp(lab, "web1", 82)?;
    let outside = bind_udp(lab, "client", 20_000)?;
    let on_holder = ha1.machine().namespace().within(|| UdpSocket::bind("192.168.56.21:20000"))?;
    let entries = |node| count_entries(node, " sport=20000 dport=81 ");
    let await_copy = |what, count| lab.wait_for(what, PATIENCE, || entries(ha2) == count);
    await_settled(lab, ha1)?;
    for (client, vip) in [(&on_holder, IpAddr::from(VIP)), (&outside, TARGET_IPV6.into())] {
        let outlasts_copy = || -> Result<bool, Box<dyn std::error::Error>> {
            client.send_to(&[1], (vip, 81))?;
            await_copy("the copy", 1)?;
            await_copy("the end of the copy", 0)?;
            let has_port = entries(ha1) == 1;
            client.send_to(&[2], (vip, 81))?;
            await_copy("the next copy", 1)?;
            await_copy("the end of the next copy", 0)?;
            Ok(has_port)
        };
        let result = (0..5).map(|_| outlasts_copy()).find(|result| !matches!(result, Ok(false)));
        assert!(result.transpose()?.is_some(), "the entry has always ended before its copy");
        lab.wait_for("the entry to expire", PATIENCE, || entries(ha1) == 0)?;
    }
    Ok(())
}

/// The kernel can report an expiry seconds later. If the VIP returned in that time, the session would have no entry.
fn short_timeout_in_a_move(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let service = [SLOW_SERVICE, "timeout = { client = '3s', server = '3s' }\n"].concat();
    let lab = &without_client(start_with_service(sandbox, &service)?);
    let (ha1, ha2) = (lab.node("ha1")?, lab.node("ha2")?);
    let (backend, client) = (bind_udp(lab, "web1", 82)?, bind_udp(lab, "client", 20_000)?);
    // A takeover causes a comparison, so the next regular one is 5 s away.
    ha1.command().args(["move", "vi_1", "ha2"]).succeed()?;
    await_settled(lab, ha2)?;
    client.send_to(&[1], (VIP, 81))?;
    receive(&backend)?;
    ha2.command().args(["move", "vi_1", "ha1"]).succeed()?;
    let mut entry = String::new();
    lab.wait_for("the timeout of a copy", PATIENCE, || {
        let list = ha2.machine().command("conntrack").args(["-L", "-p", "udp", "--sport", "20000"]).succeed();
        entry = list.unwrap_or_default();
        entry.split_whitespace().nth(2).and_then(|seconds| seconds.parse::<u32>().ok()) > Some(60)
    })?;
    // An entry that the forwarder has added again counts as answered.
    assert!(entry.contains("[UNREPLIED]"), "{entry}");
    Ok(())
}

/// The forwarder would be too slow for streams, and its datagrams can get another route.
fn streams_in_a_move(sandbox: Sandbox) -> Outcome {
    let lab = &without_client(start_for_hangs(sandbox)?);
    let (ha1, ha2) = (lab.node("ha1")?, lab.node("ha2")?);
    let (backend, on_holder) = (bind_udp(lab, "web1", 82)?, bind_udp(lab, "ha2", 9)?);
    let (client, new_client) = (bind_udp(lab, "client", 20_000)?, bind_udp(lab, "client", 20_001)?);
    client.send_to(&[1], (VIP, 81))?;
    let (_, source) = receive(&backend)?;
    await_copies(lab, "ha2", 1)?;
    let forwarder = ha2.forwarder()?;
    kill_process(forwarder, Signal::STOP)?;
    ha1.command().args(["move", "vi_1", "ha2"]).succeed()?;
    send_sign(&on_holder, &[]);
    new_client.send_to(&[2], (VIP, 81))?;
    backend.send_to(&[3], source)?;
    assert_eq!(receive(&client)?.0, 3);
    // This fails if the daemon has replaced the forwarder.
    Ok(kill_process(forwarder, Signal::CONT)?)
}

/// Sends the sign of life of a stopped forwarder: its log group, and `rest`, which is 1 if entries are missing. It counts only from port 9.
fn send_sign(on_its_node: &UdpSocket, rest: &[u8]) {
    let _ = on_its_node.send_to(&[&7780_u16.to_be_bytes(), rest].concat(), (Ipv4Addr::LOCALHOST, 9));
}

/// Ends the scene's client. A stopped forwarder would need longer for the reports of its connections than a new holder waits.
fn without_client(scene: Scene) -> Lab {
    scene.lab
}

/// Starts nodes whose daemons don't replace a stopped forwarder soon.
fn start_for_hangs(sandbox: Sandbox) -> Result<Scene, Box<dyn std::error::Error>> {
    // A path check would begin the wait on a new holder before the clients do.
    let service = [SLOW_SERVICE, "path_check = false\n"].concat();
    let patient = "[cluster]\nhang_timeout = '10s'\n";
    let scene = start_with(sandbox, |config| config.replacen("[cluster]\n", patient, 1) + &service)?;
    let ha1 = scene.node("ha1")?;
    await_settled(&scene.lab, ha1)?;
    scene.lab.wait_for("the nodes to be well", PATIENCE, || ha1.command().arg("status").succeed().is_ok())?;
    Ok(scene)
}

/// Sends one datagram from each of these ports of the client.
fn begin_sessions(lab: &Lab, mut ports: Range<u16>) -> Outcome {
    let ask = |port| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?.send_to(&[1], (VIP, 81)).map(drop);
    Ok(lab.machine("client")?.namespace().within(|| ports.try_for_each(ask))?)
}

/// The forwarder is stopped when it has restored some of the entries.
fn upgrade_in_a_flush(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let lab = &without_client(start_for_hangs(sandbox)?);
    let (ha1, _backend) = (lab.node("ha1")?, bind_udp(lab, "web1", 82)?);
    ha1.machine().command("sysctl").arg("net.netfilter.nf_conntrack_udp_timeout=100").succeed()?;
    begin_sessions(lab, 20_000..46_000)?;
    await_copies(lab, "ha2", 26_000)?;
    let forwarder = flush_unnoticed(lab, ha1)?;
    kill_process(forwarder, Signal::CONT)?;
    lab.wait_for("the first entries", PATIENCE, || {
        let count = ha1.machine().command("conntrack").arg("--count").succeed();
        count.is_ok_and(|count| count.trim().parse().is_ok_and(|count: usize| count > 2000))
    })?;
    kill_process(forwarder, Signal::STOP)?;
    let refusal = ha1.command().arg("upgrade").succeed().expect_err("entries are missing").to_string();
    assert!(refusal.contains("the forwarder is still restoring"), "{refusal}");
    kill_process(forwarder, Signal::CONT)?;
    ha1.command().arg("upgrade").succeed()?;
    assert!(count_entries(ha1, " dport=81 ") >= 26_000);
    Ok(())
}

/// The idle sessions are copies on a new holder, which the kernel would keep for 2 minutes.
fn many_sessions(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let scene = start_with_service(sandbox, SLOW_SERVICE)?;
    let (lab, ha1, ha2) = (&scene.lab, scene.node("ha1")?, scene.node("ha2")?);
    let (_backend, open) = (bind_udp(lab, "web1", 82)?, |ports| begin_sessions(lab, ports));
    ha1.machine().command("sysctl").arg("net.netfilter.nf_conntrack_udp_timeout=100").succeed()?;
    await_settled(lab, ha1)?;
    open(20_000..46_000)?;
    await_copies(lab, "ha2", 26_000)?;
    ha1.command().args(["move", "vi_1", "ha2"]).succeed()?;
    await_settled(lab, ha2)?;
    lab.wait_for("the sessions to be idle", PATIENCE, || {
        let list = ha2.machine().command("conntrack").args(["-L", "-p", "udp", "--dport", "81"]).succeed();
        let seconds_left = |line: &str| line.split_whitespace().nth(2)?.parse::<u32>().ok();
        list.is_ok_and(|list| list.lines().filter(|line| seconds_left(line) < Some(114)).count() >= 24_000)
    })?;
    open(10_000..13_000)?;
    let sessions = |node| count_entries(node, " dport=81 ");
    // Some of these clients ask again after the search for idle sessions, and before their turn to end.
    let mut returned = 29_000..29_000;
    lab.wait_for("sessions to end", PATIENCE, || {
        [ha1, ha2].into_iter().all(|node| {
            returned.start -= 10;
            open(returned.start..returned.start + 10).is_ok() && (18_000..20_000).contains(&sessions(node))
        })
    })?;
    let list = ha2.machine().command("conntrack").args(["-L", "-p", "udp", "--dport", "81"]).succeed()?;
    for port in returned.chain([10_000]) {
        assert!(list.contains(&format!(" sport={port} dport=81 ")), "the session of port {port} has ended");
    }
    Ok(())
}

/// The second client's datagrams wait for the forwarder, because it has the port of the first one.
fn strict_output_chain(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let scene = start_with_service(sandbox, SLOW_SERVICE)?;
    let (lab, ha1) = (&scene.lab, scene.node("ha1")?);
    let backend = bind_udp(lab, "web1", 82)?;
    let chain = "add table inet strict; add chain inet strict out { type filter hook output priority 0; policy drop; }; \
                 add rule inet strict out ct state established,related accept; add rule inet strict out udp dport != 82 accept; \
                 add rule inet strict out meta l4proto != udp accept";
    nft(ha1.machine(), &[chain])?;
    for (vip, port) in [(IpAddr::from(VIP), 20_000), (TARGET_IPV6.into(), 20_001)] {
        await_settled(lab, ha1)?;
        let (first, second) = (bind_udp(lab, "client", port)?, bind_udp(lab, "web2", port)?);
        first.send_to(&[1], (vip, 81))?;
        let (_, first_source) = receive(&backend)?;
        let forwarder = flush_unnoticed(lab, ha1)?;
        second.send_to(&[2; 3000], (vip, 81))?;
        second.send_to(&[3], (vip, 81))?;
        kill_process(forwarder, Signal::CONT)?;
        let (text, source) = receive(&backend)?;
        assert_eq!((text, receive(&backend)?), (2, (3, source)));
        backend.send_to(&[4], first_source)?;
        backend.send_to(&[5], source)?;
        assert_eq!((receive(&first)?.0, receive(&second)?.0), (4, 5));
    }
    let ha2 = scene.node("ha2")?;
    Ok(lab.wait_for("the copies", PATIENCE, || count_entries(ha2, " sport=20001 dport=81 ") == 2)?)
}

/// The forwarder would send the datagram with a random source port.
fn takeover_without_forwarder(sandbox: Sandbox, give_up: fn(&Node) -> Outcome) -> Outcome {
    let scene = start_for_hangs(sandbox)?;
    let (lab, ha1, ha2) = (&scene.lab, scene.node("ha1")?, scene.node("ha2")?);
    let (backend, client) = (bind_udp(lab, "web1", 82)?, bind_udp(lab, "client", 20_000)?);
    let forwarder = ha2.forwarder()?;
    kill_process(forwarder, Signal::STOP)?;
    lab.wait_for("the last sign of life to expire", PATIENCE, || is_empty(ha2, "forwarder_runs"))?;
    give_up(ha1)?;
    scene.await_holder("ha2", PATIENCE)?;
    // Any local user can send from this port.
    send_sign(&bind_udp(lab, "ha2", 1024)?, &[1]);
    client.send_to(&[1], (VIP, 81))?;
    let (_, source) = receive(&backend)?;
    backend.send_to(&[2], source)?;
    assert_eq!((source.port(), receive(&client)?.0), (20_000, 2));
    // This fails if the daemon has replaced the forwarder.
    Ok(kill_process(forwarder, Signal::CONT)?)
}

/// No other node has a copy of the sessions. The second client has the port of the first one.
fn next_forwarder(sandbox: Sandbox, replace: fn(&Node, Pid) -> Outcome) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let scene = start_with_service(sandbox, SLOW_SERVICE)?;
    let (lab, ha1) = (&scene.lab, scene.node("ha1")?);
    let backend = bind_udp(lab, "web1", 82)?;
    let (first, second) = (bind_udp(lab, "client", 20_000)?, bind_udp(lab, "web2", 20_000)?);
    await_settled(lab, ha1)?;
    kill_process(ha1.forwarder()?, Signal::STOP)?;
    first.send_to(&[1], (VIP, 81))?;
    let (_, source) = receive(&backend)?;
    let forwarder = flush_unnoticed(lab, ha1)?;
    backend.send_to(&[2], source)?;
    second.send_to(&[3], (VIP, 81))?;
    replace(ha1, forwarder)?;
    assert_eq!(receive(&first)?.0, 2);
    backend.send_to(&[4], receive(&backend)?.1)?;
    assert_eq!(receive(&second)?.0, 4);
    // The first session is back, too.
    let ha2 = scene.node("ha2")?;
    Ok(lab.wait_for("both copies", PATIENCE, || count_entries(ha2, " sport=20000 dport=81 ") == 2)?)
}

/// The entry is missing, so both answers would take the way through the forwarder.
fn wrong_checksum(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let scene = start_with_service(sandbox, SLOW_SERVICE)?;
    let (lab, ha1) = (&scene.lab, scene.node("ha1")?);
    let (backend, client) = (bind_udp(lab, "web1", 82)?, bind_udp(lab, "client", 20_000)?);
    let raw = || Socket::new(Domain::IPV4, Type::RAW, Some(socket2::Protocol::UDP));
    let raw = lab.machine("web1")?.namespace().within(raw)?;
    await_settled(lab, ha1)?;
    client.send_to(&[1], (VIP, 81))?;
    let (_, source) = receive(&backend)?;
    let forwarder = flush_unnoticed(lab, ha1)?;
    // Ports, length, checksum and content.
    let corrupted = [82, source.port(), 10, 1, 0x0202].map(u16::to_be_bytes).concat();
    raw.send_to(&corrupted, &SocketAddr::from((VIP, 0)).into())?;
    backend.send_to(&[3], source)?;
    kill_process(forwarder, Signal::CONT)?;
    assert_eq!(receive(&client)?.0, 3);
    Ok(())
}

/// Waits until the holder's new UDP sessions pass at once.
fn await_settled(lab: &Lab, holder: &Node) -> Outcome {
    let is_settled =
        || ["udp_unsettled4", "udp_waiting4", "entries_missing"].iter().all(|set| is_empty(holder, set));
    Ok(lab.wait_for("the VIP to settle", PATIENCE, is_settled)?)
}

/// Whether the node's rules have a set with this name, and without elements.
fn is_empty(node: &Node, set: &str) -> bool {
    let rules = nft(node.machine(), &["list", "ruleset"]).unwrap_or_default();
    let content = rules.split_once(&format!("set {set} {{")).and_then(|(_, rest)| rest.split_once('}'));
    content.is_some_and(|(content, _)| !content.contains("elements"))
}

/// A UDP service whose backends are on web1, at port 82.
const SLOW_SERVICE: &str = "[[service]]\nname = 'slow'\nlisten = ['0.0.0.0:81', '[::]:81']\nprotocol = 'udp'\nforward = 'kernel'\n\
    check = { type = 'none' }\nbackend = [{ name = 'a', address = '192.168.56.11:82' }, { name = 'b', address = '[fd56::11]:82' }]\n";

/// A socket for both IP versions.
fn bind_udp(lab: &Lab, machine: &str, port: u16) -> Result<UdpSocket, Box<dyn std::error::Error>> {
    let socket =
        lab.machine(machine)?.namespace().within(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)))?;
    socket.set_read_timeout(Some(PATIENCE))?;
    Ok(socket)
}

/// The first byte of the next datagram, and its sender.
fn receive(socket: &UdpSocket) -> io::Result<(u8, SocketAddr)> {
    let mut text = [0];
    socket.recv_from(&mut text).map(|(_, from)| (text[0], from))
}

/// Starts nodes that forward in the kernel, with this further service.
fn start_with_service(sandbox: Sandbox, service: &str) -> Result<Scene, Box<dyn std::error::Error>> {
    start_with(sandbox, |config| config + service)
}

/// Starts nodes that forward in the kernel, with a changed configuration.
fn start_with(
    sandbox: Sandbox,
    edit: impl Fn(String) -> String,
) -> Result<Scene, Box<dyn std::error::Error>> {
    let lab = scene::post(sandbox).config(ConfigSource::Kernel).without_daemons().start()?;
    for node in lab.nodes() {
        fs::write(node.config(), edit(fs::read_to_string(node.config())?))?;
        node.start()?;
    }
    Ok(Scene::watch(lab)?)
}

/// Half of the clients ask again before their entries are back, and so may get the other backend. Both answers have to arrive.
fn answers_in_a_flush(sandbox: Sandbox) -> Outcome {
    const CLIENTS: u8 = 8;
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let service = "[[service]]\nname = 'slow'\nlisten = ['0.0.0.0:81', '[::]:81']\nprotocol = 'udp'\nforward = 'kernel'\n\
                   check = { type = 'none' }\nbackend = [{ name = 'a', address = '192.168.56.11:81' }, \
                   { name = 'b', address = '192.168.56.12:81' }, { name = 'c', address = '[fd56::11]:81' }]\n";
    let scene = start_with_service(sandbox, service)?;
    let (lab, ha1) = (&scene.lab, scene.node("ha1")?);
    let bind = |machine, port| -> Result<UdpSocket, Box<dyn std::error::Error>> {
        let socket =
            lab.machine(machine)?.namespace().within(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)))?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    };
    let backends = [bind("web1", 81)?, bind("web2", 81)?];
    let clients: Vec<UdpSocket> = (0..CLIENTS).map(|_| bind("client", 0)).collect::<Result<_, _>>()?;
    let mut questions = Vec::new();
    let mut ask = |number: u8| -> Outcome {
        let vip: IpAddr = if number % CLIENTS < 6 { VIP.into() } else { "fd56::69".parse()? };
        let client = &clients[usize::from(number % CLIENTS)];
        client.connect((vip, 81))?;
        client.send(&[number])?;
        Ok(lab.wait_for("the question to arrive", PATIENCE, || {
            let question =
                backends.iter().find_map(|socket| Some((socket, socket.recv_from(&mut [0]).ok()?.1)));
            questions.extend(question.map(|(backend, source)| (number, backend, source)));
            question.is_some()
        })?)
    };
    (0..CLIENTS).try_for_each(&mut ask)?;
    let forwarder = flush_unnoticed(lab, ha1)?;
    (CLIENTS..CLIENTS * 2).step_by(2).try_for_each(&mut ask)?;
    for (number, backend, source) in &questions {
        // One answer of each IP version needs several fragments.
        backend.send_to(&vec![*number; if [0, 7].contains(number) { 3000 } else { 1 }], source)?;
    }
    kill_process(forwarder, Signal::CONT)?;
    let mut answers = Vec::new();
    lab.wait_for("all answers", PATIENCE, || {
        for (client, socket) in (0..CLIENTS).zip(&clients) {
            let mut answer = [0];
            answers.extend(socket.recv(&mut answer).ok().map(|_| (answer[0], client)));
        }
        answers.len() >= questions.len()
    })?;
    answers.sort_unstable();
    assert_eq!(answers, questions.iter().map(|(number, ..)| (*number, number % CLIENTS)).collect::<Vec<_>>());
    Ok(())
}

/// The kernel guesses the backend, as it does for a connection that was too young for a copy when its holder died.
fn unknown_connection(sandbox: Sandbox) -> Outcome {
    let scene = start_with_echo(sandbox)?;
    let stream = scene.lab.machine("client")?.namespace().within(|| TcpStream::connect((VIP, 81)))?;
    echo(&stream)?;
    scene.lab.nodes().iter().try_for_each(Node::power_off)?;
    scene.node("ha1")?.power_on()?;
    let since = Instant::now();
    scene.lab.wait_for("new clients to be served", PATIENCE, || scene.client.answered_since(since))?;
    Ok(echo(&stream)?)
}

/// The second client only receives, through the node's stateful firewall.
fn client_on_the_holder(sandbox: Sandbox) -> Outcome {
    let scene = start_with_service(sandbox, SLOW_SERVICE)?;
    let (lab, ha1) = (&scene.lab, scene.node("ha1")?);
    let backend = bind_udp(lab, "web1", 82)?;
    let bind = |port: u16| ha1.machine().namespace().within(|| UdpSocket::bind(("192.168.56.21", port)));
    let (client, listener) = (bind(20_000)?, bind(20_001)?);
    await_settled(lab, ha1)?;
    client.connect((VIP, 81))?;
    listener.connect((VIP, 81))?;
    listener.send(&[1])?;
    let (_, stream) = receive(&backend)?;
    for socket in [&backend, &client, &listener] {
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    }
    let ask = || {
        backend.send_to(&[3], stream)?;
        let streamed = receive(&listener);
        client.send(&[1])?;
        backend.send_to(&[2], receive(&backend)?.1)?;
        receive(&client).and(streamed)
    };
    lab.wait_for("an answer", PATIENCE, || ask().is_ok())?;
    await_copies(lab, "ha2", 2)?;
    ha1.command().args(["move", "vi_1", "ha2"]).succeed()?;
    let addresses = || ha1.machine().command("ip").arg("address").succeed().unwrap_or_default();
    lab.wait_for("the draining to end", PATIENCE, || {
        let _ = ask();
        !addresses().contains(&VIP.to_string())
    })?;
    Ok(lab.wait_for("an answer through the new holder", PATIENCE, || ask().is_ok())?)
}

/// The backup gets copies of its own connections, which must not replace the entries of its firewall.
fn client_on_a_backup(sandbox: Sandbox) -> Outcome {
    let scene = start(sandbox, 2)?;
    let sessions = scene.lab.machine("ha2")?.namespace().within(|| Sessions::open(10))?;
    await_copies(&scene.lab, "ha2", 10)?;
    let copied = Instant::now() + Duration::from_millis(200);
    scene.lab.wait_for("all connections to continue", PATIENCE, || sessions.have_progressed_since(copied))?;
    assert_all_survive(sessions);
    Ok(())
}
