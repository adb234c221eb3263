//! Open connections through the proxy continue on their node when the VIP moves as planned.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use chinthe_lab::{
    ClientPlan, ConfigSource, Machine, Node, SESSIONS_PORT, Sandbox, Sessions, TARGET, TARGET_IPV6,
    holds_within,
};

use crate::election::client_network;
use crate::support::cluster::{self, Cluster, FAILOVER, VIP, WAIT_TIMEOUT};
use crate::support::echo::{ask_within, assert_all_survive, listen_on, serve_echo};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;
use crate::support::reload::tell;
use crate::support::reload::{change, file};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_connection_continues_although_the_new_holder_has_its_ports_in_time_wait)
        .rewrites_packets()
        .long(),
    test_fn!(open_connections_continue_while_the_vip_moves_there_and_back).rewrites_packets(),
    test_fn!(a_node_that_stops_waits_for_its_connections_but_not_if_asked_twice).rewrites_packets(),
    test_fn!(a_former_holder_does_not_list_the_vip_and_falls_silent_when_all_its_processes_die)
        .rewrites_packets()
        .long(),
    test_fn!(connections_that_outlive_their_time_are_closed).rewrites_packets(),
    test_fn!(only_own_clients_that_miss_the_holder_count_towards_the_end_of_the_draining)
        .rewrites_packets()
        .long(),
    test_fn!(connections_of_two_earlier_holders_continue_also_with_listeners_on_the_vip)
        .rewrites_packets()
        .long(),
    test_fn!(no_packet_goes_to_the_gateway_when_the_next_node_of_the_ring_changes)
        .rewrites_packets()
        .long(),
    test_fn!(connections_continue_if_the_vip_is_on_another_network_than_the_nodes)
        .rewrites_packets()
        .long(),
    test_fn!(connections_outlast_an_outage_of_all_nodes_also_if_the_backup_returns_first)
        .rewrites_packets()
        .long(),
    test_fn!(a_new_guard_removes_the_next_hop_that_its_predecessor_has_left)
        .rewrites_packets()
        .long(),
    test_fn!(nothing_is_left_when_the_new_or_the_old_holder_dies)
        .rewrites_packets()
        .long(),
    test_fn!(no_new_connection_fails_or_waits_during_planned_moves)
        .rewrites_packets()
        .heavy(),
    test_fn!(no_forwarded_connection_fails_or_waits_during_planned_moves)
        .rewrites_packets()
        .heavy(),
    test_fn!(a_forwarded_connection_that_is_half_open_at_a_move_continues)
        .rewrites_packets()
        .long(),
    test_fn!(
        a_forwarded_connection_continues_although_the_new_holder_has_forwarded_its_port_before
    )
    .rewrites_packets()
    .long(),
];

const CONNECTIONS: usize = 20;

fn start(sandbox: Sandbox) -> Result<Cluster, Box<dyn std::error::Error>> {
    Ok(Cluster::of(
        cluster::default_cluster(sandbox).config(ConfigSource::Proxied),
    )?)
}

/// Open connections through the VIP that a node keeps although another one holds it.
fn kept(node: &Node) -> f64 {
    node.metric("chinthe_vip_draining_connections{vip=\"vi_1\"}")
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// The anchors and local routes of hidden VIPs, and the rules and routes for moved connections.
fn leftovers(machine: &Machine) -> String {
    let run = |program: &str, words: &[&str]| {
        machine
            .command(program)
            .args(words)
            .succeed()
            .expect("it works")
    };
    let addresses = run(
        "ip",
        &["-oneline", "address", "show", "scope", "host", "dynamic"],
    ) + &run(
        "ip",
        &[
            "route", "show", "table", "all", "proto", "199", "type", "local",
        ],
    );
    let addresses = addresses.lines();
    let tables = run("nft", &["list", "tables"]);
    let tables = tables.lines().filter(|line| {
        ["table arp", "table ip ", "table ip6"]
            .iter()
            .any(|family| line.starts_with(family))
    });
    let routes = run("ip", &["route"]);
    let routes = routes.lines().filter(|line| line.starts_with("254."));
    let rules = run("ip", &["rule"]);
    let rules = rules.lines().filter(|line| line.contains(&VIP.to_string()));
    addresses
        .chain(rules)
        .chain(tables)
        .chain(routes)
        .collect::<Vec<_>>()
        .join("\n")
}

fn open_connections_continue_while_the_vip_moves_there_and_back(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let first = cluster.lab.sessions(CONNECTIONS)?;
    cluster.moves_to("ha2", |lab| tell(lab, &["drain", "--node", "ha1"]))?;
    cluster.wait_for("ha1 to count them", || kept(ha1) >= CONNECTIONS as f64)?;
    let status = ha1.status()?;
    assert_eq!(status["vips"][0]["state"], "initialize");
    assert_eq!(ha1.metric("chinthe_vip_draining{vip=\"vi_1\"}")?, Some(1.0));
    // An alert fires if the address is present on a node that does not hold the VIP.
    assert_eq!(
        ha1.metric("chinthe_vip_address_present{vip=\"vi_1\"}")?,
        Some(0.0)
    );
    tell(&cluster.lab, &["status"])?;
    let second = cluster.lab.sessions(CONNECTIONS)?;
    let moved = Instant::now();
    cluster.wait_for("all connections to continue", || {
        first.have_progressed_since(moved) && second.have_progressed_since(moved)
    })?;
    cluster.moves_to("ha1", |lab| tell(lab, &["ready", "--node", "ha1"]))?;
    cluster.wait_for("ha2 to count its own", || kept(ha2) >= CONNECTIONS as f64)?;
    let moved = Instant::now();
    cluster.wait_for("all connections to continue", || {
        first.have_progressed_since(moved) && second.have_progressed_since(moved)
    })?;
    assert_all_survive(first);
    assert_all_survive(second);
    cluster.assert_one_answerer();
    for node in [ha1, ha2] {
        cluster.wait_for("nothing to be left", || {
            leftovers(node.machine()).is_empty()
        })?;
    }
    Ok(())
}

fn a_node_that_stops_waits_for_its_connections_but_not_if_asked_twice(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    cluster.moves_to("ha2", |_| ha1.terminate())?;
    let stopping = Instant::now();
    cluster.wait_for("all connections to continue", || {
        sessions.have_progressed_since(stopping)
    })?;
    assert!(ha1.daemon().is_ok(), "it waits for them");
    assert_all_survive(sessions);
    ha1.wait_exit(WAIT_TIMEOUT)?;
    assert_eq!(leftovers(ha1.machine()), "");

    cluster.moves_to("ha1", |_| ha1.start())?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    let client = cluster.lab.machine("client")?.namespace();
    let mut waiting = client.within(|| TcpStream::connect((VIP, 80)))?;
    waiting.write_all(b"GET")?;
    cluster.moves_to("ha2", |_| ha1.terminate())?;
    // Two signals in quick succession count as one.
    assert!(!holds_within(Duration::from_secs(1), || ha1
        .daemon()
        .is_err()));
    ha1.terminate()?;
    ha1.wait_exit(WAIT_TIMEOUT)?;
    assert!(sessions.finish().survived < CONNECTIONS);
    waiting.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let end = waiting.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(end, Err(std::io::ErrorKind::ConnectionReset));
    Ok(())
}

fn connections_that_outlive_their_time_are_closed(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let text = fs::read_to_string(ha1.config())?;
    fs::write(
        ha1.config(),
        text.with_options("service.*", "drain_timeout = '3s'"),
    )?;
    tell(&cluster.lab, &["reload"])?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    cluster.wait_for("ha1 to count them", || kept(ha1) >= CONNECTIONS as f64)?;
    cluster.wait_for("nothing to be left", || leftovers(ha1.machine()).is_empty())?;
    assert!(sessions.finish().survived < CONNECTIONS);
    let cut = ha1.metric("chinthe_vip_connections_cut_total{vip=\"vi_1\"}")?;
    assert_eq!(cut, Some(CONNECTIONS as f64));
    let event = format!("{CONNECTIONS} in all: their drain_timeout is over");
    let events = ha1.command().arg("events").succeed()?;
    assert!(events.replace('`', "").contains(&event), "{events}");
    Ok(())
}

/// The end comes only after 5 minutes, which the core's tests cover. So this reads the core's inputs.
fn only_own_clients_that_miss_the_holder_count_towards_the_end_of_the_draining(
    sandbox: Sandbox,
) -> Outcome {
    let plan = cluster::default_cluster(sandbox).config(ConfigSource::Proxied);
    let cluster = Cluster::of(plan.environment("CHINTHE_LOG", "trace"))?;
    let ha1 = cluster.node("ha1")?;
    serve_echo(listen_on(
        cluster.lab.machine("web1")?,
        (Ipv4Addr::UNSPECIFIED, 5000),
    )?);
    let backend = "backend = [{ name = 'web1', address = '192.168.56.11:5000' }]";
    let services = format!(
        "[[service]]\nname = 'proxied'\nlisten = ['0.0.0.0:81', '[::]:81']\n{backend}\n\
         [[service]]\nname = 'forwarded'\nlisten = ['0.0.0.0:82']\nforward = 'kernel'\n{backend}\n"
    );
    for node in cluster.lab.nodes() {
        let script = "nft delete table inet firewall; sysctl -q net.ipv4.ip_forward=1";
        node.machine()
            .command("sh")
            .args(["-ec", script])
            .succeed()?;
        change(node, &format!("{}{services}", file(node)?))?;
    }
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    cluster.wait_for("the route to the holder", || {
        leftovers(ha1.machine()).contains("iif lo")
    })?;
    let is_served = |address: SocketAddr| {
        let connect = || TcpStream::connect_timeout(&address, Duration::from_secs(1));
        let stream = ha1.machine().namespace().within(connect);
        stream.is_ok_and(|stream| ask_within(&stream, WAIT_TIMEOUT).is_ok())
    };
    for port in [81, 82] {
        cluster.wait_for(&format!("a reply at port {port}"), || {
            is_served((VIP, port).into())
        })?;
    }
    let count = |input| ha1.log_text().matches(input).count();
    let counts = count("ConnectionsCounted");
    // The first second has ten counts, and each later one has one.
    cluster.wait_for("further counts", || {
        count("ConnectionsCounted") > counts.max(10) + 2
    })?;
    assert_eq!(count("OwnClientStayed"), 0);
    assert!(is_served((TARGET_IPV6, 81).into()));
    cluster.wait_for("the client to count", || count("OwnClientStayed") > 0)?;
    assert_all_survive(sessions);
    Ok(())
}

fn await_progress(cluster: &Cluster, all: &[Sessions]) -> Outcome {
    let since = Instant::now();
    let have_progressed = || {
        all.iter()
            .all(|sessions| sessions.have_progressed_since(since))
    };
    Ok(cluster.wait_for("all connections to continue", have_progressed)?)
}

fn connections_of_two_earlier_holders_continue_also_with_listeners_on_the_vip(
    sandbox: Sandbox,
) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .nodes(3)
        .config(ConfigSource::Proxied)
        .without_daemons()
        .start()?;
    // The listeners come with a reload, when the daemon has no privileges any more.
    let text = fs::read_to_string(lab.node("ha1")?.config())?;
    let text = text
        .with_text("0.0.0.0:", &format!("{VIP}:"))
        .with_text("[::]:", &format!("[{TARGET_IPV6}]:"));
    for node in lab.nodes() {
        fs::write(
            node.config(),
            text.with("service.1.listen.0", format!("{VIP}:9002"))
                .with("service.1.listen.1", format!("[{TARGET_IPV6}]:9002")),
        )?;
        node.start()?;
    }
    let cluster = Cluster::watch(lab)?;
    let reload = |text: &str| -> Outcome {
        for node in cluster.lab.nodes() {
            fs::write(node.config(), text)?;
            node.command().arg("reload").succeed()?;
        }
        Ok(())
    };
    reload(&text)?;
    let mut all = vec![cluster.lab.sessions(CONNECTIONS)?];
    reload(&text.with("vip.0.priority.ha2", 110))?;
    cluster.await_holder("ha2", WAIT_TIMEOUT)?;
    for next in ["ha3", "ha2", "ha1"] {
        all.push(cluster.lab.sessions(CONNECTIONS)?);
        await_progress(&cluster, &all)?;
        cluster.moves_to(next, |lab| tell(lab, &["move", "vi_1", next]))?;
    }
    for machine in cluster.lab.machines() {
        crate::support::host::flush_neighbours(machine)?;
    }
    await_progress(&cluster, &all)?;
    for sessions in all {
        assert_all_survive(sessions);
    }
    cluster.assert_one_answerer();
    for node in cluster.lab.nodes() {
        cluster.wait_for("nothing to be left", || {
            leftovers(node.machine()).is_empty()
        })?;
    }
    Ok(())
}

/// A gateway would send such a packet back with a lower TTL, as if it had made a full circle.
fn no_packet_goes_to_the_gateway_when_the_next_node_of_the_ring_changes(
    sandbox: Sandbox,
) -> Outcome {
    let plan = cluster::default_cluster(sandbox).nodes(3);
    let mut cluster = Cluster::of(plan.config(ConfigSource::Proxied))?;
    // Without new connections, only ha1 stays in the ring after it has held the VIP.
    cluster.parts.client.finish();
    let count = format!(
        "table inet test {{ chain out {{ type filter hook postrouting priority 0; \
         ip daddr {VIP} tcp dport {SESSIONS_PORT} rt ip nexthop 192.168.56.1 counter; }}; }}"
    );
    for node in cluster.lab.nodes() {
        node.machine().command("nft").arg(&count).succeed()?;
    }
    // The rules change within milliseconds, so the packets have to be frequent.
    let open = || Sessions::open_to(&[(VIP, SESSIONS_PORT).into()], 5, Duration::from_millis(1));
    let sessions = [cluster.lab.machine("client")?.namespace().within(open)?];
    await_progress(&cluster, &sessions)?;
    move_without_client(&cluster, "ha3")?;
    for (old, new) in [("ha3", "ha2"), ("ha2", "ha3")].repeat(2) {
        move_without_client(&cluster, new)?;
        let old = cluster.node(old)?.machine();
        cluster.wait_for("the old holder to leave the ring", || {
            !leftovers(old).contains("table ip ")
        })?;
        await_progress(&cluster, &sessions)?;
    }
    for node in cluster.lab.nodes() {
        let mut nft = node.machine().command("nft");
        let counter = nft.arg("list table inet test").succeed()?;
        assert!(counter.contains("packets 0 "), "{}: {counter}", node.name());
    }
    let [sessions] = sessions;
    assert_all_survive(sessions);
    Ok(())
}

fn connections_continue_if_the_vip_is_on_another_network_than_the_nodes(
    sandbox: Sandbox,
) -> Outcome {
    let (client, lab) = client_network::start(sandbox)?;
    let open = lab
        .machine("client")?
        .namespace()
        .within(|| TcpStream::connect((client_network::VIP, 80)))?;
    let began = Instant::now();
    tell(&lab, &["move", "vi_1", "ha2"])?;
    let ha1 = lab.node("ha1")?;
    lab.wait_for("ha1 to count the connection", WAIT_TIMEOUT, || {
        kept(ha1) > 0.0
    })?;
    assert_is_answered(open)?;
    assert_eq!(client.tally(began).failed(), 0);
    Ok(())
}

fn connections_outlast_an_outage_of_all_nodes_also_if_the_backup_returns_first(
    sandbox: Sandbox,
) -> Outcome {
    let service = "[[service]]\nname = 'echo'\nlisten = ['0.0.0.0:82']\ncheck = { type = 'none' }\n\
                   backend = [{ name = 'a', address = '192.168.56.11:9001' }]\n";
    // The second node has this long to return, and the kernel can report a carrier a second late.
    let file = cluster::DEFAULT_CONFIG.with_options("cluster", "hang_timeout = '6s'") + service;
    let cluster = Cluster::of(cluster::with_file(sandbox, file))?;
    serve_echo(listen_on(
        cluster.lab.machine("web1")?,
        (Ipv4Addr::UNSPECIFIED, 9001),
    )?);
    let ha1 = cluster.lab.machine("ha1")?;
    let ha2 = cluster.lab.machine("ha2")?;
    let client = cluster.lab.machine("client")?.namespace();
    let mut open = client.within(|| TcpStream::connect((VIP, 82)))?;
    open.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let mut echo = || {
        open.write_all(b"?")
            .and_then(|()| open.read_exact(&mut [0]))
    };
    echo()?;
    ha2.unplug()?;
    ha1.unplug()?;
    // That takes `hang_timeout`, so the outage is no pause.
    cluster.wait_for("ha1 to give its addresses up", || {
        !cluster::has_vip(ha1) && leftovers(ha1).is_empty()
    })?;
    ha2.plug()?;
    cluster.wait_for("ha2 to take the VIP", || cluster::has_vip(ha2))?;
    ha1.plug()?;
    cluster.await_holder("ha1", WAIT_TIMEOUT)?;
    Ok(echo()?)
}

fn a_new_guard_removes_the_next_hop_that_its_predecessor_has_left(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    let ha2 = cluster.node("ha2")?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    cluster.wait_for("the next hop", || leftovers(ha2.machine()).contains("254."))?;
    let ip = || ha2.machine().command("ip");
    let route = ip()
        .args(["route", "show", "root", "254.0.0.0/8"])
        .succeed()?;
    assert_all_survive(sessions);
    let is_clean = || leftovers(ha2.machine()).is_empty();
    cluster.wait_for("the draining to end", is_clean)?;

    // A guard leaves this route if it ends within a second after the draining.
    ip().args(["route", "add"])
        .args(route.split_whitespace())
        .succeed()?;
    rustix::process::kill_process(ha2.guard()?, rustix::process::Signal::KILL)?;
    cluster.wait_for("nothing to be left", is_clean)?;
    Ok(())
}

fn nothing_is_left_when_the_new_or_the_old_holder_dies(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let sessions = [cluster.lab.sessions(CONNECTIONS)?];
    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    cluster.moves_to("ha1", |_| ha2.power_off())?;
    await_progress(&cluster, &sessions)?;
    cluster.wait_for("nothing to be left", || leftovers(ha1.machine()).is_empty())?;

    cluster.moves_to("ha2", |_| ha2.power_on())?;
    await_progress(&cluster, &sessions)?;
    assert_ne!(leftovers(ha2.machine()), "");
    ha1.kill9_daemon()?;
    for node in [ha1, ha2] {
        cluster.wait_for("nothing to be left", || {
            leftovers(node.machine()).is_empty()
        })?;
    }
    cluster.assert_one_answerer();
    Ok(())
}

/// Moves the VIP 100 times under 500 new connections per second.
fn no_new_connection_fails_or_waits_during_planned_moves(sandbox: Sandbox) -> Outcome {
    move_under_load(start(sandbox)?)
}

fn no_forwarded_connection_fails_or_waits_during_planned_moves(sandbox: Sandbox) -> Outcome {
    move_under_load(Cluster::of(
        cluster::default_cluster(sandbox).config(ConfigSource::Kernel),
    )?)
}

fn a_forwarded_connection_that_is_half_open_at_a_move_continues(sandbox: Sandbox) -> Outcome {
    let mut cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Kernel))?;
    cluster.parts.client.finish();
    move_while_half_open(&cluster)
}

fn a_forwarded_connection_continues_although_the_new_holder_has_forwarded_its_port_before(
    sandbox: Sandbox,
) -> Outcome {
    let mut cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Kernel))?;
    cluster.parts.client.finish();
    let client = cluster.lab.machine("client")?.namespace();
    client.within(|| fs::write("/proc/sys/net/ipv4/ip_local_port_range", "20000 20000"))?;
    // The two connections get different backends.
    tell(&cluster.lab, &["drain", "myweb/web2"])?;
    move_without_client(&cluster, "ha2")?;
    assert_is_answered(client.within(|| TcpStream::connect(TARGET))?)?;
    tell(&cluster.lab, &["ready", "myweb/web2"])?;
    tell(&cluster.lab, &["drain", "myweb/web1"])?;
    move_without_client(&cluster, "ha1")?;
    move_while_half_open(&cluster)
}

/// The backend's answer to the SYN arrives after the move, and the client's repeated SYNs can't
/// begin the connection again.
fn move_while_half_open(cluster: &Cluster) -> Outcome {
    let nft = |name: &str, rules: &str| {
        cluster
            .lab
            .machine(name)?
            .command("nft")
            .arg(rules)
            .succeed()
    };
    let drop_syn = "table ip test { chain input { type filter hook prerouting priority -400; \
                    ip daddr 192.168.56.69 tcp flags == FLAGS counter drop; }; }";
    nft("ha1", &drop_syn.replace("FLAGS", "syn | ack ip ttl 64"))?;
    nft("ha2", &drop_syn.replace("FLAGS", "syn"))?;
    // An open connection through the proxy lets ha1 drain for as long as the test needs.
    let ha1 = cluster.node("ha1")?;
    let proxied = "[[service]]\nname = 'proxied'\nlisten = ['0.0.0.0:81']\nbackend = [{ name = 'web1', address = '192.168.56.11:9000' }]\n";
    change(ha1, &(file(ha1)? + proxied))?;
    let client = cluster.lab.machine("client")?.namespace();
    let _proxied = client.within(|| TcpStream::connect((VIP, 81)))?;
    let connecting = std::thread::spawn(move || {
        client.within(|| TcpStream::connect_timeout(&TARGET.into(), WAIT_TIMEOUT))
    });
    let is_half_open =
        || nft("ha1", "list table ip test").is_ok_and(|rules| !rules.contains("packets 0"));
    cluster.wait_for("the backend to answer", is_half_open)?;
    tell(&cluster.lab, &["move", "vi_1", "ha2"])?;
    let open = connecting.join().expect("it does not panic")?;
    let requests = "table ip test { chain output { type filter hook output priority 0; \
                    tcp dport 80 tcp flags psh counter; }; }";
    nft("client", requests)?;
    assert_is_answered(open)?;
    let counter = nft("client", "list table ip test")?;
    assert!(
        counter.contains("packets 1 "),
        "the client had to repeat its request: {counter}"
    );
    Ok(())
}

/// Linux repeats a lost packet after this time at the earliest (`TCP_RTO_MIN`).
const SHORTEST_RETRANSMISSION: Duration = Duration::from_millis(200);

/// The number of packets that the client has sent again.
fn count_repeated_packets(cluster: &Cluster) -> Result<u64, Box<dyn std::error::Error>> {
    let arguments = [
        "--ignore",
        "--noupdate",
        "--zeros",
        "--json",
        "TcpRetransSegs",
    ];
    let counters = cluster
        .lab
        .machine("client")?
        .command("nstat")
        .args(arguments)
        .succeed()?;
    let counters: serde_json::Value = serde_json::from_str(&counters)?;
    Ok(counters["kernel"]["TcpRetransSegs"]
        .as_u64()
        .ok_or("nstat has no such counter")?)
}

fn move_under_load(mut cluster: Cluster) -> Outcome {
    cluster.parts.client = cluster.lab.client(ClientPlan {
        interval: Duration::from_millis(2),
        ..ClientPlan::of(TARGET)
    })?;
    let began = Instant::now();
    let repeated_before = count_repeated_packets(&cluster)?;
    for next in ["ha2", "ha1"].repeat(50) {
        cluster.moves_within(FAILOVER, next, |lab| tell(lab, &["move", "vi_1", next]))?;
    }
    cluster.parts.client.finish();
    let tally = cluster.client.total();
    let exchanges = cluster.client.exchanges(began);
    let longest = exchanges
        .iter()
        .map(|exchange| exchange.ended - exchange.started)
        .max()
        .ok_or("no request")?;
    eprintln!(
        "{tally:?} in {:?}; the slowest took {longest:?}",
        began.elapsed()
    );
    // A connection whose SYN is lost fails, because the client waits only for a second.
    assert_eq!(tally.failed(), 0);
    // A busy machine delays requests, too. A lost packet also shows in the counters of the client's
    // kernel.
    let repeated = count_repeated_packets(&cluster)? - repeated_before;
    assert!(
        longest < SHORTEST_RETRANSMISSION || repeated == 0,
        "{repeated} packets were lost: {longest:?}"
    );
    Ok(())
}

fn a_connection_continues_although_the_new_holder_has_its_ports_in_time_wait(
    sandbox: Sandbox,
) -> Outcome {
    let mut cluster = start(sandbox)?;
    cluster.parts.client.finish();
    let client = cluster.lab.machine("client")?.namespace();
    client.within(|| fs::write("/proc/sys/net/ipv4/ip_local_port_range", "20000 20000"))?;
    let connect = || client.within(|| TcpStream::connect(TARGET));
    assert_is_answered(connect()?)?;
    move_without_client(&cluster, "ha2")?;
    let open = connect()?;
    move_without_client(&cluster, "ha1")?;
    assert_is_answered(open)
}

fn move_without_client(cluster: &Cluster, to: &str) -> Outcome {
    let before = cluster.arp_monitor.announcements(to);
    tell(&cluster.lab, &["move", "vi_1", to])?;
    let has_moved = || {
        cluster.arp_monitor.holder().as_deref() == Some(to)
            && cluster.arp_monitor.announcements(to) > before
    };
    Ok(cluster.wait_for("the move", has_moved)?)
}

/// Sends a request. The server closes the connection first.
fn assert_is_answered(mut open: TcpStream) -> Outcome {
    open.set_read_timeout(Some(WAIT_TIMEOUT))?;
    open.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    open.read_to_string(&mut answer)?;
    assert!(answer.contains("web"), "{answer}");
    Ok(())
}

fn a_former_holder_does_not_list_the_vip_and_falls_silent_when_all_its_processes_die(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ip = |words: &str| ha1.machine().command("ip").args(words.split(' ')).succeed();
    let sessions = [cluster.lab.sessions(CONNECTIONS)?];
    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    await_progress(&cluster, &sessions)?;
    assert!(cluster::has_vip(ha1.machine()));
    let listing = ip("address")?;
    assert!(
        !listing.contains(&VIP.to_string()) && !listing.contains(&TARGET_IPV6.to_string()),
        "{listing}"
    );
    // Calico would take an address on any other interface for that of the node.
    let leased = ip("-4 -oneline address show dynamic")?;
    assert!(
        !leased.is_empty() && leased.lines().all(|line| line.contains(": lo")),
        "{leased}"
    );

    ha1.kill9_both()?;
    cluster
        .lab
        .wait_for("the local route to end", cluster::LEASE, || {
            !cluster::has_vip(ha1.machine())
        })?;
    let routes = ip("-4 route show table all")?;
    assert!(!routes.contains("proto 199"), "{routes}");
    cluster.assert_one_answerer();
    Ok(())
}
