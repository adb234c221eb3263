//! Open connections continue when a node dies: services with `forward = "kernel"`.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use chinthe_lab::{
    ConfigSource, Lab, LabError, Machine, Node, SESSIONS_PORT, Sandbox, Sessions, TARGET,
    holds_within,
};
use rustix::process::{Pid, Signal, kill_process};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT, sum};
use crate::support::echo::{ask_within, assert_all_survive, listen_on, serve_echo};
use crate::support::edit::Edit;
use crate::support::firewall::nft;
use crate::support::forwarded;
use crate::support::guide;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::problems::await_problem;
use crate::support::program::{Program, WELL_OR_DEGRADED};
use crate::support::reload::{change, file};
use crate::support::session_process::SessionProcess;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_connection_continues_after_a_power_off_with_the_file_of_the_guide),
    test_fn!(open_connections_continue_while_both_nodes_are_replaced).long(),
    test_fn!(open_connections_continue_on_a_third_node_although_datagrams_get_lost).long(),
    test_fn!(every_fault_of_two_nodes_leaves_all_connections_open).long(),
    test_fn!(every_fault_of_three_nodes_leaves_10000_connections_open)
        .heavy()
        .within(Duration::from_secs(600)),
    test_fn!(a_stop_leaves_no_connection_in_the_kernel_and_a_start_names_a_firewall_that_drops)
        .long(),
    test_fn!(busy_connections_continue_through_two_moves_and_a_power_off).long(),
    test_fn!(a_drained_backend_gets_no_reset_for_a_connection_without_a_copy).long(),
    test_fn!(a_drained_backend_is_in_use_until_its_connection_ends_also_after_an_upgrade).long(),
    test_fn!(new_connections_get_the_backends_in_turn),
    test_fn!(a_backend_that_goes_down_gets_no_new_connections_and_the_others_keep_theirs).long(),
    test_fn!(a_host_that_forwards_nothing_is_named),
    test_fn!(a_rule_that_translates_first_and_a_backend_on_a_node_are_named).long(),
    test_fn!(proxied_connections_continue_while_a_forwarded_service_comes_and_goes).long(),
    test_fn!(a_port_that_the_backend_has_in_time_wait_serves_another_client)
        .rewrites_packets()
        .long(),
    test_fn!(connections_continue_on_a_holder_that_has_missed_their_packets_in_a_split_brain)
        .long(),
    test_fn!(clients_with_the_same_ports_keep_their_connections_in_a_flush)
        .rewrites_packets()
        .long(),
    test_fn!(a_client_can_end_its_direction_while_its_entry_is_missing).long(),
    test_fn!(the_holders_own_resets_do_not_reach_a_connection_without_an_entry).long(),
    test_fn!(a_new_forwarder_gets_flushed_entries_back_from_the_other_node).long(),
    test_fn!(connections_continue_after_a_flush_of_both_rules_and_entries),
    test_fn!(a_connection_that_no_node_has_gets_a_reset),
    test_fn!(a_client_on_a_backup_node_keeps_its_connections).long(),
];

fn every_fault_of_two_nodes_leaves_all_connections_open(sandbox: Sandbox) -> Outcome {
    every_fault(sandbox, 2, CONNECTIONS)
}

fn every_fault_of_three_nodes_leaves_10000_connections_open(sandbox: Sandbox) -> Outcome {
    every_fault(sandbox, 3, 10_000)
}

/// Two of each kind, over IPv4 and IPv6.
const CONNECTIONS: usize = 20;

/// The longest stall of one of these connections. TCP repeats a lost packet after 0.2 s, and again
/// after 0.4 s more.
const LONGEST_STALL: Duration = Duration::from_secs(2);

fn start(sandbox: Sandbox, nodes: usize) -> Result<Cluster, Box<dyn std::error::Error>> {
    Ok(Cluster::of(
        cluster::default_cluster(sandbox)
            .nodes(nodes)
            .config(ConfigSource::Kernel),
    )?)
}

/// Waits until a node would continue this many connections.
fn await_copies(lab: &Lab, node: &str, count: usize) -> Outcome {
    let node = lab.node(node)?;
    let copies = || {
        node.metric("chinthe_forwarding_copies")
            .ok()
            .flatten()
            .unwrap_or_default()
    };
    Ok(
        lab.wait_for("the connections to be copied", WAIT_TIMEOUT, || {
            copies() >= count as f64
        })?,
    )
}

fn assert_no_end_or_stall(sessions: Sessions) {
    let survivors = assert_all_survive(sessions);
    assert!(survivors.longest_stall < LONGEST_STALL, "{survivors:?}");
}

fn a_connection_continues_after_a_power_off_with_the_file_of_the_guide(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let page = include_str!("../../../config/guide/connections.md");
    let line = guide::block(page, "## Keep connections when a node dies", "toml");
    let pair = guide::block(include_str!("../../../README.md"), "## Install", "toml");
    let file = pair.with_options("service.0", line);
    let cluster = Cluster::of(cluster::with_file(sandbox, file))?;
    let client = cluster.lab.machine("client")?;
    let mut stream = client
        .namespace()
        .within(|| TcpStream::connect((VIP, 80)))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let ha2 = cluster.node("ha2")?;
    let port = format!("sport={} ", stream.local_addr()?.port());
    let has_replica = || count_entries(ha2, &port) > 0;
    cluster.wait_for("the replica", has_replica)?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.power_off())?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut version = [0; 5];
    stream.read_exact(&mut version)?;
    assert_eq!(&version, b"HTTP/");
    Ok(())
}

fn open_connections_continue_while_both_nodes_are_replaced(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, 2)?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    await_copies(&cluster.lab, "ha2", CONNECTIONS)?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.power_off())?;
    // It comes back without any memory, and takes the VIP when it knows all connections.
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.power_on())?;
    await_copies(&cluster.lab, "ha2", CONNECTIONS)?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_both())?;
    assert_no_end_or_stall(sessions);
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

/// The rules of Docker with one published port, and those of a gateway. `DOCKER-USER` has the rule
/// that the operating guide asks for.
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
        if !node
            .machine()
            .command("nft")
            .args(["list", "tables"])
            .succeed()?
            .contains("gateway")
        {
            node.machine()
                .command("nft")
                .arg(DOCKER_AND_MASQUERADING)
                .succeed()?;
        }
    }
    lose_datagrams(lab)
}

/// The holder fails in every way and returns, with packet loss, empty neighbour caches, a drained
/// backend and a dying one. The hosts have Docker's rules and masquerading. In between, their
/// firewalls are reloaded and their entries of connections are flushed.
fn every_fault(sandbox: Sandbox, nodes: usize, count: usize) -> Outcome {
    type Action = fn(&Node) -> Result<(), LabError>;
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let lab = cluster::default_cluster(sandbox)
        .nodes(nodes)
        .config(ConfigSource::Kernel)
        .without_daemons()
        .start()?;
    for node in lab.nodes() {
        let text = fs::read_to_string(node.config())?;
        fs::write(
            node.config(),
            text.with_options("vip.0", "preempt_damping = false"),
        )?;
        node.start()?;
    }
    let cluster = Cluster::watch(lab)?;
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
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
        cluster.moves_to("ha2", |_| fault(ha1))?;
        for machine in lab.machines() {
            host::flush_neighbours(machine)?;
        }
        // The failed node misses these connections.
        all.push(SessionProcess::start(lab, 20)?);
        all.iter_mut()
            .try_for_each(SessionProcess::await_progress)?;
        cluster.moves_to("ha1", |_| repair(ha1))?;
        share_hosts(lab)?;
        all.iter_mut()
            .try_for_each(SessionProcess::await_progress)?;
    }
    for node in lab.nodes() {
        node.machine()
            .command("nft")
            .arg("flush ruleset")
            .succeed()?;
        host::load_firewall(node)?;
    }
    share_hosts(lab)?;
    all.iter_mut()
        .try_for_each(SessionProcess::await_progress)?;
    for node in lab.nodes() {
        node.machine()
            .command("conntrack")
            .arg("--flush")
            .succeed()?;
    }
    all.iter_mut()
        .try_for_each(SessionProcess::await_progress)?;
    assert!(ha1.metric("chinthe_forwarding_delay_seconds")? > Some(0.0));
    // The other node is replaced, too.
    ha2.power_off()?;
    ha2.power_on()?;
    share_hosts(lab)?;
    cluster.await_home()?;
    cluster.moves_to("ha2", |_| ha1.power_off())?;
    all.iter_mut()
        .try_for_each(SessionProcess::await_progress)?;
    all.into_iter().try_for_each(SessionProcess::finish)
}

/// The number of connections in a node's kernel whose description has this text.
fn count_entries(node: &Node, text: &str) -> usize {
    let list = node
        .machine()
        .command("conntrack")
        .arg("--dump")
        .succeed()
        .expect("conntrack works");
    list.lines().filter(|line| line.contains(text)).count()
}

fn a_stop_leaves_no_connection_in_the_kernel_and_a_start_names_a_firewall_that_drops(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let cluster = start(sandbox, 2)?;
    let ha2 = cluster.node("ha2")?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    let copies = || count_entries(ha2, &format!("dst={VIP} sport=9000"));
    cluster.wait_for("the IPv4 connections to be copied", || {
        copies() == CONNECTIONS / 2
    })?;
    ha2.terminate()?;
    ha2.wait_exit(WAIT_TIMEOUT)?;
    assert_eq!(copies(), 0);
    let rules =
        "table ip docker { chain forward { type filter hook forward priority 0; policy drop; }; }";
    ha2.machine().command("nft").arg(rules).succeed()?;
    ha2.start()?;
    cluster.wait_for("the log to name the chain", || {
        ha2.log_text().contains("docker forward")
    })?;
    assert_no_end_or_stall(sessions);
    Ok(())
}

fn busy_connections_continue_through_two_moves_and_a_power_off(sandbox: Sandbox) -> Outcome {
    let mut cluster = start(sandbox, 2)?;
    cluster.parts.client.finish();
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let mut sessions = SessionProcess::start(lab, 30)?;
    for (holder, next) in [(ha1, "ha2"), (ha2, "ha1")] {
        sessions.await_progress()?;
        holder.command().args(["move", "vi_1", next]).succeed()?;
        lab.wait_for("the move", WAIT_TIMEOUT, || {
            cluster.arp_monitor.holder().as_deref() == Some(next)
        })?;
        sessions.await_progress()?;
        let routes = holder
            .machine()
            .command("ip")
            .args(["-6", "route", "show", "dev", "lo"])
            .succeed()?;
        assert!(
            !routes.contains("fd56::69"),
            "the old holder could not reach the VIP: {routes}"
        );
    }
    // This replaces the rules.
    ha1.command().args(["drain", "sessions/web1"]).succeed()?;
    sessions.await_progress()?;
    ha1.power_off()?;
    lab.wait_for("the takeover", WAIT_TIMEOUT, || {
        cluster.arp_monitor.holder().as_deref() == Some("ha2")
    })?;
    sessions.await_progress()?;
    sessions.finish()
}

fn open_connections_continue_on_a_third_node_although_datagrams_get_lost(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = start(sandbox, 3)?;
    lose_datagrams(&cluster.lab)?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    for node in ["ha2", "ha3"] {
        await_copies(&cluster.lab, node, CONNECTIONS)?;
    }
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.power_off())?;
    cluster.moves_to("ha3", |lab| lab.node("ha2")?.kill9_daemon())?;
    assert_no_end_or_stall(sessions);
    Ok(())
}

/// A new holder can get a copy late. Until then it has to drop the backend's packets.
fn a_drained_backend_gets_no_reset_for_a_connection_without_a_copy(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, 2)?;
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    ha1.command().args(["drain", "myweb/web1"]).succeed()?;
    let drained = Instant::now();
    lab.wait_for("web2 to get all connections", WAIT_TIMEOUT, || {
        let tally = cluster.client.tally(drained);
        tally
            .answers
            .get("web2")
            .is_some_and(|answers| answers * 2 > tally.answered() + 20)
    })?;
    lab.web("web1")?.stop()?;
    // A packet from the backend's port that belongs to no known connection.
    let result = lab.machine("web1")?.namespace().within(|| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 80)).into())?;
        socket.connect_timeout(
            &SocketAddr::from((VIP, 20_000)).into(),
            Duration::from_millis(300),
        )
    });
    assert_eq!(
        result.map_err(|error| error.kind()),
        Err(io::ErrorKind::TimedOut)
    );
    Ok(())
}

fn a_drained_backend_is_in_use_until_its_connection_ends_also_after_an_upgrade(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = start(sandbox, 2)?;
    let (ha1, ha2) = (cluster.node("ha1")?, cluster.node("ha2")?);
    let is_used = || {
        let usage = ha2.get("/api/v1/usage?backend=sessions/web1");
        usage.map(|usage| !usage.contains(r#""open":0"#))
    };
    // The backends take turns, so one of these goes to web1.
    let connect = || forwarded::connect(&cluster.lab, (VIP, SESSIONS_PORT).into());
    let streams = [connect()?, connect()?];
    ha2.command().args(["drain", "sessions/web1"]).succeed()?;
    assert!(is_used()?);
    for node in [ha2, ha1] {
        node.command().arg("upgrade").succeed()?;
    }
    // The gossip still has the old daemon's count for a moment.
    let is_unused = || is_used().is_ok_and(|is_used| !is_used);
    assert!(!holds_within(Duration::from_secs(4), is_unused));
    assert!(is_used()?);
    streams.iter().try_for_each(forwarded::query)?;
    drop(streams);
    let wait = ["drain", "sessions/web1", "--wait"];
    let printed = ha2.command().args(wait).succeed()?;
    assert!(printed.ends_with("sessions/web1: 0\n"), "{printed}");
    Ok(())
}

fn new_connections_get_the_backends_in_turn(sandbox: Sandbox) -> Outcome {
    let mut cluster = start(sandbox, 2)?;
    // The other node may have served the first requests.
    cluster.parts.client.finish();
    cluster.parts.client = cluster.lab.client(cluster::requests_to(TARGET))?;
    cluster.wait_for("some answers", || cluster.client.total().answered() > 100)?;
    cluster.parts.client.finish();
    let tally = cluster.client.total();
    let one = tally.answers["web1"];
    let two = tally.answers["web2"];
    assert!(one.abs_diff(two) <= 1, "{tally:?}");
    let ha1 = cluster.node("ha1")?;
    let counted = || {
        sum(
            ha1,
            "chinthe_service_connections_total",
            &["service=\"myweb\""],
        )
    };
    cluster.wait_for("the connections to be counted", || {
        counted().is_ok_and(|counted| counted >= (one + two) as f64)
    })?;
    Ok(())
}

fn is_up(node: &Node, web: &str) -> bool {
    let labels = ["service=\"myweb\"", &format!("backend=\"{web}\"")];
    sum(node, "chinthe_backend_up", &labels).is_ok_and(|up| up > 0.5)
}

fn a_backend_that_goes_down_gets_no_new_connections_and_the_others_keep_theirs(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = start(sandbox, 2)?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    let ha1 = cluster.node("ha1")?;
    let has_web1 = || {
        let rules = nft(
            ha1.machine(),
            &["list", "chain", "inet", "chinthe", "to_backend"],
        )
        .ok()?;
        Some(rules.replace(',', " ").contains(": 192.168.56.11 . 80 "))
    };
    cluster.wait_for("rules with web1", || has_web1() == Some(true))?;
    cluster.lab.web("web1")?.stop()?;
    cluster.wait_for("web1 to be down", || !is_up(ha1, "web1"))?;
    // The forwarder changes the rules a moment later.
    cluster.wait_for("rules without web1", || has_web1() == Some(false))?;
    let down = Instant::now();
    cluster.wait_for("the other one to answer", || {
        cluster
            .client
            .tally(down)
            .answers
            .get("web2")
            .is_some_and(|answers| *answers > 50)
    })?;
    let late = cluster
        .client
        .exchanges(down)
        .into_iter()
        .filter(|exchange| exchange.started > down);
    let failed: Vec<_> = late.filter(|exchange| exchange.outcome.is_err()).collect();
    assert!(failed.is_empty(), "{failed:?}");
    cluster.lab.web("web1")?.start()?;
    cluster.wait_for("web1 to be up", || is_up(ha1, "web1"))?;
    let up = Instant::now();
    cluster.wait_for("web1 to answer", || {
        cluster.client.tally(up).answers.contains_key("web1")
    })?;
    // Drained backends keep their connections.
    ha1.command().args(["drain", "sessions/web1"]).succeed()?;
    let drained = Instant::now();
    cluster.wait_for("all connections to continue", || {
        sessions.have_progressed_since(drained)
    })?;
    assert_no_end_or_stall(sessions);
    Ok(())
}

fn a_host_that_forwards_nothing_is_named(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, 2)?;
    let ha1 = cluster.node("ha1")?;
    let doctor = |status| {
        ha1.command()
            .args(["doctor", "--node", "ha1", "--config"])
            .arg(ha1.config())
            .exit_with(&[status])
    };
    let text = doctor(0)?;
    assert!(text.contains("the kernel forwards packets"), "{text}");
    cluster.moves_to("ha2", |lab| {
        let setting = "/proc/sys/net/ipv4/conf/eth1/forwarding";
        let set = lab
            .machine("ha1")?
            .namespace()
            .within(|| fs::write(setting, "0"));
        set.expect("the setting can be changed");
        Ok(())
    })?;
    let status = || {
        cluster
            .node("ha2")?
            .command()
            .arg("status")
            .exit_with(WELL_OR_DEGRADED)
    };
    let what = "`net.ipv4.conf.eth1.forwarding` is 0";
    cluster.wait_for("the status to say why", || {
        status().is_ok_and(|status| status.contains(what))
    })?;
    let text = doctor(1)?;
    assert!(text.contains(what), "{text}");
    Ok(())
}

fn a_rule_that_translates_first_and_a_backend_on_a_node_are_named(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, 1)?;
    let ha1 = cluster.node("ha1")?;
    let first =
        "table ip first { chain post { type nat hook postrouting priority -199; masquerade; }; }";
    ha1.machine().command("nft").arg(first).succeed()?;
    await_problem(
        &cluster.lab,
        "ha1",
        "forwarding_overridden",
        &["192.168.56.69:80"],
    )?;
    change(
        ha1,
        &(file(ha1)? + "[[service.backend]]\nname = 'own'\naddress = 'localhost:9000'\n"),
    )?;
    await_problem(&cluster.lab, "ha1", "backend_on_node", &["`sessions/own`"])
}

fn proxied_connections_continue_while_a_forwarded_service_comes_and_goes(
    sandbox: Sandbox,
) -> Outcome {
    let mut cluster = Cluster::of(
        cluster::default_cluster(sandbox)
            .nodes(1)
            .config(ConfigSource::Proxied),
    )?;
    cluster.parts.client.finish();
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    // Without a firewall the kernel tracks no connections, until the forwarder adds its rules.
    ha1.machine()
        .command("nft")
        .arg("delete table inet firewall")
        .succeed()?;
    let sessions = lab.sessions(CONNECTIONS)?;
    let proxied = file(ha1)?;
    let service = "[[service]]\nname = 'kernel'\nlisten = ['0.0.0.0:81']\nforward = 'kernel'\n\
                   backend = [{ name = 'web1', address = '192.168.56.11:9000' }]\n";
    for (config, has_rules) in [(format!("{proxied}{service}"), true), (proxied, false)] {
        fs::write(ha1.config(), config)?;
        ha1.command().arg("reload").succeed()?;
        let tables = || {
            ha1.machine()
                .command("nft")
                .args(["list", "tables"])
                .succeed()
                .unwrap_or_default()
        };
        let have_changed = || {
            ["inet chinthe\n", "inet chinthe_spare"]
                .iter()
                .any(|table| tables().contains(table))
                == has_rules
        };
        lab.wait_for("the rules to change", WAIT_TIMEOUT, have_changed)?;
        let changed = Instant::now() + Duration::from_millis(200);
        lab.wait_for("all connections to continue", WAIT_TIMEOUT, || {
            sessions.have_progressed_since(changed)
        })?;
    }
    assert_no_end_or_stall(sessions);
    Ok(())
}

/// Three machines use the same ports one after the other. The last one reaches a holder that has
/// not seen the others.
fn a_port_that_the_backend_has_in_time_wait_serves_another_client(sandbox: Sandbox) -> Outcome {
    let service = "[[service]]\nname = 'closing'\nlisten = ['0.0.0.0:81']\nforward = 'kernel'\ncheck = { type = 'none' }\n\
                   backend = [{ name = 'web1', address = '192.168.56.11:81' }]\n";
    let cluster = Cluster::of(cluster::with_file(
        sandbox,
        format!("{DEFAULT_CONFIG}{service}"),
    ))?;
    let web1 = cluster.lab.machine("web1")?;
    let client = cluster.lab.machine("client")?;
    // A reset does not end TIME_WAIT then.
    host::set(web1, "ipv4/tcp_rfc1337", "1")?;
    let listener = listen_on(web1, (Ipv4Addr::UNSPECIFIED, 81))?;
    thread::spawn(move || listener.incoming().for_each(drop));
    for host in [151, 152, 153] {
        let address = Ipv4Addr::new(192, 168, 56, host);
        client.add_address(address, 24)?;
        if host == 153 {
            cluster.moves_to("ha2", |lab| lab.node("ha1")?.power_off())?;
        }
        for port in 20_000..20_020 {
            let socket = client
                .namespace()
                .within(|| Socket::new(Domain::IPV4, Type::STREAM, None))?;
            socket.bind(&SocketAddr::from((address, port)).into())?;
            socket.connect_timeout(&SocketAddr::from((VIP, 81)).into(), WAIT_TIMEOUT)?;
            socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
            assert_eq!(
                TcpStream::from(socket).read(&mut [0])?,
                0,
                "the backend closes first"
            );
        }
    }
    Ok(())
}

/// Starts two nodes that forward port 81 to one backend, which returns what it receives.
fn start_with_echo(sandbox: Sandbox) -> Result<Cluster, Box<dyn std::error::Error>> {
    let service = "[[service]]\nname = 'echo'\nlisten = ['0.0.0.0:81']\nforward = 'kernel'\ncheck = { type = 'none' }\n\
                   backend = [{ name = 'web1', address = '192.168.56.11:81' }]\n";
    let cluster = Cluster::of(cluster::with_file(
        sandbox,
        format!("{DEFAULT_CONFIG}{service}"),
    ))?;
    let web1 = cluster.lab.machine("web1")?;
    let listener = listen_on(web1, (Ipv4Addr::UNSPECIFIED, 81))?;
    serve_echo(listener);
    Ok(cluster)
}

fn echo(stream: &TcpStream) -> io::Result<()> {
    ask_within(stream, WAIT_TIMEOUT).map(drop)
}

/// Stops the forwarder of a node, and removes the node's entries. Returns the forwarder.
fn flush_unnoticed(lab: &Lab, node: &Node) -> Result<Pid, Box<dyn std::error::Error>> {
    let forwarder = node.forwarder()?;
    kill_process(forwarder, Signal::STOP)?;
    let state = || fs::read_to_string(format!("/proc/{forwarder}/stat")).unwrap_or_default();
    lab.wait_for("the forwarder to stop", WAIT_TIMEOUT, || {
        state().contains(") T ")
    })?;
    node.machine()
        .command("conntrack")
        .arg("--flush")
        .succeed()?;
    Ok(forwarder)
}

/// Connects to the service of [`start_with_echo`].
fn connect_from(
    machine: &Machine,
    source: SocketAddr,
) -> Result<TcpStream, Box<dyn std::error::Error>> {
    let socket = machine
        .namespace()
        .within(|| Socket::new(Domain::IPV4, Type::STREAM, None))?;
    socket.bind(&source.into())?;
    socket.connect_timeout(&SocketAddr::from((VIP, 81)).into(), WAIT_TIMEOUT)?;
    let stream = TcpStream::from(socket);
    echo(&stream)?;
    Ok(stream)
}

fn a_client_can_end_its_direction_while_its_entry_is_missing(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let cluster = start_with_echo(sandbox)?;
    let mut stream = connect_from(
        cluster.lab.machine("client")?,
        (Ipv4Addr::UNSPECIFIED, 0).into(),
    )?;
    await_copies(&cluster.lab, "ha2", 1)?;
    let ha1 = cluster.node("ha1")?;
    // The firewall would drop the FIN.
    nft(ha1.machine(), &["delete", "table", "inet", "firewall"])?;
    let forwarder = flush_unnoticed(&cluster.lab, ha1)?;
    stream.shutdown(Shutdown::Write)?;
    // The FIN arrives before this connection's first packet.
    connect_from(
        cluster.lab.machine("client")?,
        (Ipv4Addr::UNSPECIFIED, 0).into(),
    )?;
    kill_process(forwarder, Signal::CONT)?;
    assert_eq!(stream.read(&mut [0])?, 0);
    Ok(())
}

/// The holder connects as a path check does. The backend answers with an ACK of the open
/// connection, and the holder's kernel with a reset.
fn the_holders_own_resets_do_not_reach_a_connection_without_an_entry(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let cluster = start_with_echo(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let stream = connect_from(
        cluster.lab.machine("client")?,
        (Ipv4Addr::UNSPECIFIED, 20_000).into(),
    )?;
    await_copies(&cluster.lab, "ha2", 1)?;
    let forwarder = flush_unnoticed(&cluster.lab, ha1)?;
    let check = ha1
        .machine()
        .namespace()
        .within(|| Socket::new(Domain::IPV4, Type::STREAM, None))?;
    check.bind(&SocketAddr::from((VIP, 20_000)).into())?;
    let backend = SocketAddr::from(([192, 168, 56, 11], 81));
    let _unanswered = check.connect_timeout(&backend.into(), Duration::from_millis(200));
    drop(check);
    kill_process(forwarder, Signal::CONT)?;
    Ok(echo(&stream)?)
}

/// Waits until the rules of a node have dropped a packet to this port that fits no conntrack entry.
fn await_unknown_packet(lab: &Lab, node: &Node, port: u16) -> Outcome {
    let element = format!(" . {VIP} . {port} timeout 2m");
    let is_recorded =
        || nft(node.machine(), &["list", "ruleset"]).is_ok_and(|rules| rules.contains(&element));
    Ok(lab.wait_for("a packet without an entry", WAIT_TIMEOUT, is_recorded)?)
}

/// Both clients have the same port. The second one sends first, and must not get the source port of
/// the other one.
fn a_new_forwarder_gets_flushed_entries_back_from_the_other_node(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let cluster = start_with_echo(sandbox)?;
    let connect = |name| {
        connect_from(
            cluster.lab.machine(name)?,
            (Ipv4Addr::UNSPECIFIED, 20_000).into(),
        )
    };
    let first = connect("client")?;
    let mut second = connect("web2")?;
    await_copies(&cluster.lab, "ha2", 2)?;
    let forwarder = flush_unnoticed(&cluster.lab, cluster.node("ha1")?)?;
    second.write_all(b"a")?;
    await_unknown_packet(&cluster.lab, cluster.node("ha1")?, 81)?;
    kill_process(forwarder, Signal::KILL)?;
    echo(&second)?;
    Ok(echo(&first)?)
}

/// Until the entries are back, the kernel does not know which source ports the backends'
/// connections have.
fn connections_continue_after_a_flush_of_both_rules_and_entries(sandbox: Sandbox) -> Outcome {
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let cluster = start(sandbox, 2)?;
    let ha1 = cluster.node("ha1")?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    await_copies(&cluster.lab, "ha2", CONNECTIONS)?;
    let forwarder = *ha1
        .processes("forwarder")
        .first()
        .ok_or("it has a forwarder")?;
    kill_process(forwarder, Signal::STOP)?;
    ha1.machine()
        .command("nft")
        .arg("flush ruleset")
        .succeed()?;
    ha1.machine()
        .command("conntrack")
        .arg("--flush")
        .succeed()?;
    await_unknown_packet(&cluster.lab, ha1, SESSIONS_PORT)?;
    kill_process(forwarder, Signal::CONT)?;
    let survivors = sessions.finish();
    assert_eq!(survivors.survived, survivors.all);
    Ok(())
}

fn clients_with_the_same_ports_keep_their_connections_in_a_flush(sandbox: Sandbox) -> Outcome {
    type Connect = fn(&Socket, &SockAddr) -> io::Result<()>;
    if !is_installed("conntrack", "conntrack") {
        return Ok(());
    }
    let cluster = start_with_echo(sandbox)?;
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    let client = cluster.lab.machine("client")?;
    let open = |host: u8,
                ports: Range<u16>,
                connect: Connect|
     -> Result<Vec<_>, Box<dyn std::error::Error>> {
        let address = Ipv4Addr::new(192, 168, 56, host);
        client.add_address(address, 24)?;
        let from_port = |port| {
            let socket = client
                .namespace()
                .within(|| Socket::new(Domain::IPV4, Type::STREAM, None))?;
            socket.bind(&SocketAddr::from((address, port)).into())?;
            socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
            connect(&socket, &SocketAddr::from((VIP, 81)).into())?;
            Ok(TcpStream::from(socket))
        };
        ports.map(from_port).collect()
    };
    let waits: Connect = |socket, vip| socket.connect_timeout(vip, WAIT_TIMEOUT);
    let gives_up: Connect = |socket, vip| {
        socket.set_nonblocking(true)?;
        let _in_progress = socket.connect(vip);
        socket.shutdown(Shutdown::Both).or(Ok(()))
    };
    // The connections of the second client get other source ports.
    let first = open(151, 20_000..20_030, waits)?;
    let second = open(152, 20_000..20_010, waits)?;
    await_copies(lab, "ha2", first.len() + second.len())?;
    let forwarder = flush_unnoticed(lab, ha1)?;
    second
        .iter()
        .try_for_each(|mut stream| stream.write_all(b"a"))?;
    let third = open(153, 20_010..20_020, waits)?;
    open(154, 20_020..20_030, gives_up)?;
    kill_process(forwarder, Signal::CONT)?;
    for (number, stream) in first.iter().chain(&second).chain(&third).enumerate() {
        echo(stream).map_err(|error| format!("connection {number}: {error}"))?;
    }
    Ok(())
}

/// The other node forwards the connections meanwhile, so their sequence numbers leave the window
/// that the first holder's conntrack knows. The first holder keeps the VIP all the time.
fn connections_continue_on_a_holder_that_has_missed_their_packets_in_a_split_brain(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = start_with_echo(sandbox)?;
    let lab = &cluster.lab;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let stream = connect_from(lab.machine("client")?, (Ipv4Addr::UNSPECIFIED, 0).into())?;
    await_copies(lab, "ha2", 1)?;
    ha1.machine().cut_off(true)?;
    lab.wait_for("the second holder", WAIT_TIMEOUT, || {
        cluster::has_vip(ha2.machine())
    })?;
    (0..100).try_for_each(|_| echo(&stream))?;
    lab.wait_for("the end of the replication", WAIT_TIMEOUT, || {
        sum(ha2, "chinthe_cluster_members", &["state=\"dead\""]).is_ok_and(|dead| dead > 0.5)
    })?;
    ha1.machine().cut_off(false)?;
    lab.wait_for("the second holder to yield", WAIT_TIMEOUT, || {
        !cluster::has_vip(ha2.machine())
    })?;
    Ok((0..100).try_for_each(|_| echo(&stream))?)
}

/// That also happens to a connection that was too young for a replica when its holder died.
fn a_connection_that_no_node_has_gets_a_reset(sandbox: Sandbox) -> Outcome {
    let cluster = start_with_echo(sandbox)?;
    let stream = cluster
        .lab
        .machine("client")?
        .namespace()
        .within(|| TcpStream::connect((VIP, 81)))?;
    echo(&stream)?;
    cluster.lab.nodes().iter().try_for_each(Node::power_off)?;
    cluster.node("ha1")?.power_on()?;
    let since = Instant::now();
    cluster.wait_for("new clients to be served", || {
        cluster.client.answered_since(since)
    })?;
    assert_eq!(
        echo(&stream).map_err(|error| error.kind()),
        Err(io::ErrorKind::ConnectionReset)
    );
    Ok(())
}

/// The backup gets copies of its own connections, which must not replace the entries of its
/// firewall.
fn a_client_on_a_backup_node_keeps_its_connections(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox, 2)?;
    let sessions = cluster
        .lab
        .machine("ha2")?
        .namespace()
        .within(|| Sessions::open(10))?;
    await_copies(&cluster.lab, "ha2", 10)?;
    let copied = Instant::now() + Duration::from_millis(200);
    cluster.wait_for("all connections to continue", || {
        sessions.have_progressed_since(copied)
    })?;
    assert_no_end_or_stall(sessions);
    Ok(())
}
