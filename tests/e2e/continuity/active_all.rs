//! VIPs with `active = "all"` or `announce = "route"`: on one segment, and behind a BGP router.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use chinthe_lab::{ClientPlan, Node, SESSIONS_PORT, Sandbox, Sessions, TARGET_IPV6};
use chinthe_wire::path_check::HOP_LIMIT_TO_NEXT;
use socket2::{Domain, Socket, Type};

use crate::support::active_cluster::{ECHO_PORT, config, echo};
use crate::support::cluster::{self, Cluster, VIP, WAIT_TIMEOUT};
use crate::support::edit::{Edit, toml};
use crate::support::firewall::{drop_packets, save_rules};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::host;
use crate::support::program::Program;
use crate::support::racks::{self, Speaker, on_hub};
use crate::support::reload::{change, file};

pub(super) const TESTS: &[Test] = &[
    test_fn!(only_a_power_off_ends_connections_on_a_segment_with_mtu_1300)
        .rewrites_packets()
        .heavy(),
    test_fn!(only_a_power_off_ends_connections_with_frr_and_mtu_1300)
        .rewrites_packets()
        .heavy(),
    test_fn!(only_a_power_off_ends_connections_with_bird)
        .rewrites_packets()
        .heavy(),
    test_fn!(syn_cookies_and_datagrams_reach_every_node_also_after_a_reload_of_the_firewall)
        .rewrites_packets()
        .long(),
    test_fn!(by_source_each_client_has_one_node_and_the_change_ends_no_connection)
        .rewrites_packets(),
    test_fn!(a_node_that_clients_would_not_reach_gets_no_share).rewrites_packets(),
    test_fn!(a_path_check_whose_kernel_acknowledges_opens_no_connection_on_the_next_node)
        .rewrites_packets()
        .long(),
    test_fn!(a_closed_cluster_port_of_the_holder_ends_no_connection)
        .rewrites_packets()
        .long(),
    test_fn!(status_is_degraded_if_the_router_or_a_firewall_keeps_clients_from_a_routed_vip)
        .rewrites_packets()
        .long(),
    test_fn!(the_connections_of_a_removed_port_continue_on_all_nodes)
        .rewrites_packets()
        .long(),
    test_fn!(the_route_of_a_hung_or_dead_node_ends_and_the_tunnel_admits_no_stranger)
        .rewrites_packets()
        .long(),
    test_fn!(one_holder_with_a_route_keeps_its_connections_when_the_vip_moves).rewrites_packets(),
    test_fn!(routed_vips_come_and_go_also_in_the_subnet_of_the_nodes)
        .rewrites_packets()
        .long(),
    test_fn!(outside in_the_lab_a_node_joins_and_leaves_under_open_connections)
        .rewrites_packets()
        .heavy(),
];

fn only_a_power_off_ends_connections_on_a_segment_with_mtu_1300(sandbox: Sandbox) -> Outcome {
    changes(sandbox, None, 1300)
}

fn only_a_power_off_ends_connections_with_frr_and_mtu_1300(sandbox: Sandbox) -> Outcome {
    changes(sandbox, Some(Speaker::Frr), 1300)
}

fn only_a_power_off_ends_connections_with_bird(sandbox: Sandbox) -> Outcome {
    changes(sandbox, Some(Speaker::Bird), 1500)
}

/// A join, a drain, upgrades, a move and a power-off, under 1,000 open connections.
///
/// `CHINTHE_NODES` sets another number of nodes than 3. On two cores, 8 nodes need an optimized
/// program.
fn changes(sandbox: Sandbox, speaker: Option<Speaker>, mtu: u32) -> Outcome {
    let nodes: usize = std::env::var("CHINTHE_NODES").map_or(Ok(3), |count| count.parse())?;
    let Some(cluster) = Cluster::behind_router(sandbox, nodes, speaker, mtu, "active = 'all'")?
    else {
        return Ok(());
    };
    let lab = &cluster.lab;
    let all = (1..=nodes).collect::<Vec<_>>();
    let without = |gone: usize| (1..=nodes).filter(|node| *node != gone).collect::<Vec<_>>();
    lab.nodes()[..nodes - 1].iter().try_for_each(Node::start)?;
    cluster.await_shares(&without(nodes))?;
    cluster.await_holder(1)?;
    let targets = cluster.targets(SESSIONS_PORT);
    let sessions =
        cluster.on_client(|| Sessions::open_to(&targets, 1000, Duration::from_millis(300)))?;
    let mut open = cluster.connect(40)?;
    // The time limit allows a repeated SYN.
    let plan = ClientPlan {
        interval: Duration::from_millis(10),
        timeout: Duration::from_secs(5),
        ..ClientPlan::of(cluster.targets(80)[0])
    };
    let mut client = lab.client(plan)?;
    let began = Instant::now();
    let mut continue_all = |after: &str| -> Outcome {
        let since = Instant::now();
        eprintln!("{:.1?}: {after}", since - began);
        lab.wait_for(&format!("progress after {after}"), WAIT_TIMEOUT, || {
            sessions.have_progressed_since(since)
        })?;
        echo(&open).map_err(|error| format!("after {after}: {error}"))?;
        open.extend(cluster.connect(10)?);
        Ok(())
    };
    continue_all("the start")?;

    cluster.ha(nodes).start()?;
    cluster.await_shares(&all)?;
    continue_all("a join")?;
    cluster.tell(1, "drain --node ha1")?;
    cluster.await_shares(&without(1))?;
    continue_all("a drain")?;
    for node in [1, 2, 3] {
        cluster.tell(node, "upgrade")?;
    }
    continue_all("upgrades")?;
    cluster.tell(1, "ready --node ha1")?;
    cluster.await_shares(&all)?;
    cluster.await_holder(1)?;
    continue_all("a return")?;
    cluster.tell(1, "move vi_1 ha2")?;
    cluster.await_holder(2)?;
    continue_all("a move")?;
    client.finish();
    assert_eq!(client.total().failed(), 0, "{:?}", client.total());
    cluster.assert_even_shares(&all)?;
    cluster.await_well()?;

    let lost = cluster.count("active", "sessions", &[2])?[0];
    let mut client = lab.client(ClientPlan {
        timeout: Duration::from_millis(900),
        ..plan
    })?;
    lab.wait_for("an answer", WAIT_TIMEOUT, || client.total().answered() > 0)?;
    if cluster.is_routed {
        racks::silence(2)?;
    } else {
        cluster.ha(2).machine().unplug()?;
    }
    let died_at = Instant::now();
    cluster.ha(2).power_off()?;
    cluster.await_shares(&without(2))?;
    let recovered_at = Instant::now();
    lab.wait_for("more answers", WAIT_TIMEOUT, || {
        client.tally(recovered_at).answered() > 100
    })?;
    client.finish();
    let failed = client
        .exchanges(died_at)
        .into_iter()
        .filter(|exchange| exchange.outcome.is_err());
    let outage = failed
        .map(|exchange| exchange.started.saturating_duration_since(died_at))
        .max()
        .unwrap_or_default();
    let survivors = sessions.finish();
    eprintln!(
        "the last failed connection began {outage:?} after the power-off; the node had {lost}; {survivors:?}"
    );
    assert!(outage < Duration::from_secs(2), "{outage:?}");
    assert!(
        lost > 0 && survivors.survived == survivors.all - lost,
        "{survivors:?}, the node had {lost}"
    );
    Ok(())
}

fn a_path_check_whose_kernel_acknowledges_opens_no_connection_on_the_next_node(
    sandbox: Sandbox,
) -> Outcome {
    let Some(cluster) = Cluster::start_active(sandbox, None)? else {
        return Ok(());
    };
    cluster.await_well()?;
    let sources = cluster.addresses(2);
    for (source, target) in sources.into_iter().zip(cluster.targets(ECHO_PORT)) {
        let open = || Socket::new(Domain::for_address(target), Type::STREAM, None);
        let mut socket = cluster.ha(2).machine().namespace().within(open)?;
        if target.is_ipv4() {
            socket.set_ttl_v4(HOP_LIMIT_TO_NEXT.into())?;
        } else {
            socket.set_unicast_hops_v6(HOP_LIMIT_TO_NEXT.into())?;
        }
        socket.bind(&SocketAddr::new(source, 0).into())?;
        socket.connect_timeout(&target.into(), WAIT_TIMEOUT)?;
        socket.send(b"hello")?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        let echoed = socket.read(&mut [0; 16]).map_err(|error| error.kind());
        assert_eq!(echoed, Err(io::ErrorKind::WouldBlock), "{target}");
    }
    Ok(())
}

fn by_source_each_client_has_one_node_and_the_change_ends_no_connection(
    sandbox: Sandbox,
) -> Outcome {
    const CONNECTIONS: usize = 6;
    let Some(cluster) = Cluster::start_active(sandbox, None)? else {
        return Ok(());
    };
    let mut open = cluster.connect(30)?;
    for node in cluster.lab.nodes() {
        change(
            node,
            &config(
                3,
                cluster.vip,
                false,
                "active = 'all'\nspread_by = 'source'",
            ),
        )?;
        echo(&open)?;
    }
    cluster.await_well()?;
    // A path check is a connection, too, so count the bytes.
    let received = || {
        let of_node = |node| cluster::sum(node, "chinthe_service_bytes_total", &[]);
        cluster
            .lab
            .nodes()
            .iter()
            .map(of_node)
            .collect::<Result<Vec<_>, _>>()
    };
    let machine = cluster.lab.machine("web2")?;
    for target in cluster.targets(ECHO_PORT) {
        let mut used = BTreeSet::new();
        // The addresses differ only in their last byte.
        for host in 200..216 {
            let (source, prefix): (IpAddr, _) = if target.is_ipv4() {
                ([192, 168, 56, host].into(), 24)
            } else {
                ([0xfd56, 0, 0, 0, 0, 0, 0, u16::from(host)].into(), 64)
            };
            machine.add_address(source, prefix)?;
            let connect = |kind| {
                machine.namespace().within(|| {
                    let socket = Socket::new(Domain::for_address(target), kind, None)?;
                    socket.bind(&SocketAddr::new(source, 0).into())?;
                    socket.connect_timeout(&target.into(), WAIT_TIMEOUT)?;
                    socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
                    Ok(socket)
                })
            };
            let before = received()?;
            for _ in 0..CONNECTIONS {
                let stream = [TcpStream::from(connect(Type::STREAM)?)];
                echo(&stream)?;
                open.extend(stream);
                let socket = UdpSocket::from(connect(Type::DGRAM)?);
                socket.send(b"hello")?;
                assert_eq!(socket.recv(&mut [0; 16])?, 5);
            }
            let after = received()?;
            let nodes: Vec<_> = (0..3).filter(|node| after[*node] > before[*node]).collect();
            assert_eq!(nodes.len(), 1, "{source}: {before:?}, {after:?}");
            used.extend(nodes);
        }
        assert!(used.len() > 1, "one node has all clients of {target}");
    }
    for node in cluster.lab.nodes() {
        change(node, &config(3, cluster.vip, false, "active = 'all'"))?;
    }
    echo(&open)
}

fn syn_cookies_and_datagrams_reach_every_node_also_after_a_reload_of_the_firewall(
    sandbox: Sandbox,
) -> Outcome {
    let Some(cluster) = Cluster::start_active(sandbox, None)? else {
        return Ok(());
    };
    let monitor = cluster.lab.arp_monitor(VIP)?;
    for node in cluster.lab.nodes() {
        // The value 2 means always.
        host::set(node.machine(), "ipv4/tcp_syncookies", "2")?;
    }
    let open = cluster.connect(60)?;
    for node in cluster.lab.nodes() {
        let saved = save_rules(&cluster.lab, node)?;
        for words in [["flush", "ruleset"], ["--file", &saved]] {
            node.machine().command("nft").args(words).succeed()?;
            echo(&open)?;
        }
    }
    for target in cluster.targets(ECHO_PORT) {
        let before = cluster.count("total", "datagrams", &[1, 2, 3])?;
        for _ in 0..60 {
            let socket = cluster.on_client(|| {
                UdpSocket::bind(if target.is_ipv4() {
                    "0.0.0.0:0"
                } else {
                    "[::]:0"
                })
            })?;
            socket
                .connect(target)
                .and_then(|()| socket.set_read_timeout(Some(WAIT_TIMEOUT)))?;
            socket.send(b"hello")?;
            assert_eq!(socket.recv(&mut [0; 16])?, 5);
        }
        let after = cluster.count("total", "datagrams", &[1, 2, 3])?;
        assert!(
            after
                .iter()
                .zip(&before)
                .all(|(after, before)| after > before),
            "{before:?}, {after:?}"
        );
    }
    assert!(
        cluster
            .count("active", "echo", &[1, 2, 3])?
            .iter()
            .all(|count| *count > 0)
    );
    assert!(
        monitor.requests() > 0 && monitor.double_answers() == 0,
        "{:?}",
        monitor.doubles()
    );
    assert_eq!(
        cluster.ha(2).metric("chinthe_vip_share{vip=\"vi_1\"}")?,
        Some(1.0 / 3.0)
    );
    assert!(
        cluster
            .tell(2, "status")?
            .contains("ha1 33 %, ha2 33 %, ha3 33 %")
    );
    assert!(
        cluster
            .ha(2)
            .get("/")?
            .contains("ha1 33 %, ha2 33 %, ha3 33 %")
    );
    Ok(())
}

fn a_closed_cluster_port_of_the_holder_ends_no_connection(sandbox: Sandbox) -> Outcome {
    let Some(cluster) = Cluster::start_active(sandbox, None)? else {
        return Ok(());
    };
    let mut open = cluster.connect(60)?;
    drop_packets(cluster.ha(1).machine(), "input", "udp dport 7780")?;
    // A node without any message is given up after 4.3 s.
    let end = Instant::now() + Duration::from_secs(7);
    while Instant::now() < end {
        echo(&open)?;
    }
    cluster.await_problem("7780")?;
    cluster.await_shares(&[1, 2, 3])?;

    // Overrides don't reach the holder, but the advertisements of a drained node do.
    let mut ready = cluster.ha(2).command();
    let error = ready.args(["ready", "web/web1"]).exit_with(&[1])?;
    assert!(error.contains("7780/udp"), "{error}");
    let mut drain = cluster.ha(2).command();
    let error = drain.args(["drain", "--node", "ha2"]).exit_with(&[1])?;
    assert!(error.contains("`ha1` has not confirmed"), "{error}");
    cluster.await_shares(&[1, 3])?;
    open.extend(cluster.connect(60)?);
    echo(&open)
}

fn a_node_that_clients_would_not_reach_gets_no_share(sandbox: Sandbox) -> Outcome {
    let Some(cluster) = Cluster::start_active(sandbox, None)? else {
        return Ok(());
    };
    let ha3 = cluster.ha(3);
    let doctor = |status| {
        ha3.command()
            .args(["doctor", "--node", "ha3", "--config"])
            .arg(ha3.config())
            .exit_with(&[status])
    };
    cluster.await_well()?;
    doctor(0)?;

    // The switch admits only a machine's own address as the source.
    on_hub(&format!(
        "nft 'table netdev switch {{ chain port {{ type filter hook ingress device ha3 priority 0; ip saddr {VIP} drop; }}; }}'"
    ))?;
    cluster.await_shares(&[1, 2])?;
    cluster.connect(30)?;
    // The node hears of its failed checks after the holder may have.
    let is_named = || {
        doctor(1).is_ok_and(|findings| {
            findings.contains("`ha3` gets no share of the clients of the active/active VIP `vi_1`")
        })
    };
    cluster.wait_for("the node's doctor to report it", is_named)?;
    let is_degraded = || {
        cluster
            .ha(1)
            .command()
            .arg("status")
            .exit_with(&[3])
            .is_ok()
    };
    cluster.wait_for("the holder to report it", is_degraded)?;
    on_hub("nft delete table netdev switch")?;
    cluster.await_shares(&[1, 2, 3])?;

    // A holder without a share still spreads.
    let rule = |rule: String| {
        (
            format!("nft insert rule inet firewall input iif != lo {rule} drop"),
            "true",
        )
    };
    for (number, (fault, repair), finding) in [
        (
            1,
            rule(format!("tcp dport {ECHO_PORT}")),
            "can't reach `echo` through `vi_1`",
        ),
        (
            2,
            rule(format!("ip daddr {VIP} tcp dport 80")),
            "can't reach `web` through `vi_1`",
        ),
        (
            3,
            rule(format!("ip6 daddr {TARGET_IPV6} udp dport {ECHO_PORT}")),
            "can't reach `datagrams` through `vi_1`",
        ),
        (
            2,
            (
                "ip route delete default".into(),
                "ip route add default via 192.168.56.1",
            ),
            "lacks a default route",
        ),
        (
            3,
            (
                "ip route replace default via 192.168.56.253".into(),
                "ip route replace default via 192.168.56.1",
            ),
            "the gateway of `ha3` doesn't answer",
        ),
    ] {
        let run = |script: &str| {
            cluster
                .ha(number)
                .machine()
                .command("sh")
                .args(["-ec", script])
                .succeed()
        };
        run(&fault)?;
        cluster.await_shares(
            &[1, 2, 3]
                .into_iter()
                .filter(|other| *other != number)
                .collect::<Vec<_>>(),
        )?;
        cluster.connect(30)?;
        cluster.await_problem(finding)?;
        run(repair)?;
        host::load_firewall(cluster.ha(number))?;
        cluster.await_shares(&[1, 2, 3])?;
        cluster.await_well()?;
    }
    Ok(())
}

fn status_is_degraded_if_the_router_or_a_firewall_keeps_clients_from_a_routed_vip(
    sandbox: Sandbox,
) -> Outcome {
    let Some(cluster) = Cluster::start_active(sandbox, Some(Speaker::Bird))? else {
        return Ok(());
    };
    cluster.await_well()?;
    for (rule, shares, finding) in [
        (
            format!("iif != lo ip daddr {}", cluster.vip[0]),
            &[1, 2][..],
            "on `ha3`",
        ),
        (
            format!(
                "iifname uplink ip6 daddr {} udp dport {ECHO_PORT}",
                cluster.vip[1]
            ),
            &[1, 2, 3],
            "by way of its router",
        ),
        // New clients don't need the tunnel.
        (
            format!("iifname chinthe0 tcp dport {ECHO_PORT}"),
            &[1, 2, 3],
            "through the tunnel",
        ),
    ] {
        cluster
            .ha(3)
            .machine()
            .command("nft")
            .arg(format!("insert rule inet firewall input {rule} drop"))
            .succeed()?;
        cluster.await_problem(finding)?;
        cluster.await_shares(shares)?;
        host::load_firewall(cluster.ha(3))?;
        cluster.await_shares(&[1, 2, 3])?;
        cluster.await_well()?;
    }

    let switch_sessions = |nodes: &[usize], word: &str| {
        let birdc = |node| cluster.ha(node).machine().command("birdc");
        nodes.iter().try_for_each(|node| {
            birdc(*node)
                .args(["-s", "/run/chinthe/bird.ctl", word, "all"])
                .succeed()
                .map(drop)
        })
    };
    switch_sessions(&[1, 2, 3], "disable")?;
    cluster.await_problem("by way of its router")?;
    switch_sessions(&[1, 2, 3], "enable")?;
    cluster.await_shares(&[1, 2, 3])?;
    cluster.await_well()?;

    // With the check of the recipe, a client's port 179 doesn't count as a session.
    let recipe = include_str!("../../../config/recipes/bgp/chinthe.toml");
    let check = &recipe[recipe.find("[[check]]").ok_or("the recipe has a check")?..];
    for node in cluster.lab.nodes() {
        let tracked = file(node)?.with_item("vip.0.track.0", toml("{ check = 'bgp' }"));
        change(node, &format!("{tracked}\n{check}"))?;
    }
    cluster.await_shares(&[1, 2, 3])?;
    let ha1 = SocketAddr::from((cluster.addresses(1)[0], ECHO_PORT));
    let _from_port_179 = cluster.on_client(|| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 179)).into())?;
        socket.connect_timeout(&ha1.into(), WAIT_TIMEOUT)?;
        Ok(socket)
    })?;
    switch_sessions(&[1, 3], "disable")?;
    cluster.await_holder(2)?;
    cluster.await_shares(&[2])?;
    cluster.await_problem("`bgp`")?;
    switch_sessions(&[1, 3], "enable")?;
    cluster.await_shares(&[1, 2, 3])?;
    cluster.await_well()
}

fn the_connections_of_a_removed_port_continue_on_all_nodes(sandbox: Sandbox) -> Outcome {
    let Some(cluster) = Cluster::start_active(sandbox, None)? else {
        return Ok(());
    };
    let open = cluster.connect(40)?;
    let text = config(3, cluster.vip, false, "active = 'all'");
    let text = text
        .with("service.2.listen", toml("['0.0.0.0:9002']"))
        .with("service.3.listen", toml("['0.0.0.0:9002']"));
    for node in cluster.lab.nodes() {
        fs::write(node.config(), &text)?;
        host::prepare(node)?;
    }
    cluster.tell(1, "reload --cluster --force")?;
    cluster.await_well()?;
    let [target, _] = cluster.targets(ECHO_PORT);
    let refusal = cluster.on_client(|| Ok(TcpStream::connect_timeout(&target, WAIT_TIMEOUT)))?;
    assert_eq!(
        refusal.map(drop).map_err(|error| error.kind()),
        Err(io::ErrorKind::ConnectionRefused)
    );
    echo(&open)
}

fn the_route_of_a_hung_or_dead_node_ends_and_the_tunnel_admits_no_stranger(
    sandbox: Sandbox,
) -> Outcome {
    let Some(cluster) = Cluster::start_active(sandbox, Some(Speaker::Bird))? else {
        return Ok(());
    };
    let lab = &cluster.lab;
    let ha1 = cluster.ha(1);
    let ha2 = cluster.ha(2);
    cluster.await_well()?;
    ha2.command()
        .args(["doctor", "--node", "ha2", "--config"])
        .arg(ha2.config())
        .succeed()?;
    let tunnel = "ip link add chinthe0 type vxlan id 77 dstport 7782";
    lab.machine("web1")?
        .command("sh")
        .args(["-c", tunnel])
        .succeed()?;
    save_rules(lab, ha2)?;

    // A frame for all machines, with the type for experiments, and a counter behind the tunnel.
    let frame = [
        &[8, 0, 0, 0, 0, 0, 77, 0][..],
        &[0xff; 6],
        &[2; 6],
        &[0x88, 0xb5],
        &[0; 46],
    ]
    .concat();
    let counter = "table netdev test { chain frames { type filter hook ingress device chinthe0 priority 0; ether type 0x88b5 counter; }; }";
    ha2.machine().command("nft").arg(counter).succeed()?;
    let send = || UdpSocket::bind("0.0.0.0:0")?.send_to(&frame, "10.0.2.2:7782");
    cluster.on_client(send)?;
    ha1.machine().namespace().within(send)?;
    let listing = || {
        ha2.machine()
            .command("nft")
            .arg("list table netdev test")
            .succeed()
            .expect("nft works")
    };
    lab.wait_for("the node's frame", WAIT_TIMEOUT, || {
        !listing().contains("packets 0")
    })?;
    assert!(listing().contains("packets 1 "), "{}", listing());

    let open = cluster.connect(30)?;
    ha2.machine()
        .command("ip")
        .args(["link", "delete", "chinthe0"])
        .succeed()?;
    let has_vip = || {
        ha2.machine()
            .command("ip")
            .arg("address")
            .succeed()
            .is_ok_and(|all| all.contains("10.99.0.1/"))
    };
    lab.wait_for("another tunnel", WAIT_TIMEOUT, has_vip)?;
    cluster.await_shares(&[1, 2, 3])?;
    // A FIN that arrives during one of the faults below may never reach its node. That node would
    // then wait for the connection when it stops, as it does for any idle client.
    drop(open);
    let are_closed = || {
        cluster
            .count("active", "echo", &[1, 2, 3])
            .is_ok_and(|open| open == [0; 3])
    };
    lab.wait_for("the connections to end", WAIT_TIMEOUT, are_closed)?;

    for node in [2, 1] {
        cluster.ha(node).stop_daemon()?;
        cluster.await_shares(&[3 - node, 3])?;
        cluster.ha(node).cont()?;
        cluster.await_shares(&[1, 2, 3])?;
    }
    ha2.kill9_both()?;
    cluster.await_shares(&[1, 3])?;
    // A stop waits 30 s for an open connection. The clients have none, but a path check that a hang
    // has interrupted may have left one.
    let mut stop_time = Duration::ZERO;
    for service in ["web", "sessions", "echo"] {
        if cluster.count("active", service, &[1])? != [0] {
            stop_time = Duration::from_secs(30);
        }
    }
    ha1.terminate()?;
    cluster.await_shares(&[3])?;
    cluster.connect(10)?;
    ha1.wait_exit(stop_time + WAIT_TIMEOUT).map_err(|error| {
        let sockets = ha1.machine().command("ss").arg("-Htun").succeed();
        format!("{error}, with the sockets {sockets:?}")
    })?;
    for node in [ha1, ha2] {
        lab.wait_for("the VIP to be gone", WAIT_TIMEOUT, || {
            !cluster::has_address(node.machine(), cluster.vip[0])
        })?;
    }
    assert!(
        !ha1.machine()
            .command("ip")
            .arg("link")
            .succeed()?
            .contains("chinthe")
    );
    assert!(
        !ha1.machine()
            .command("nft")
            .arg("list tables")
            .succeed()?
            .contains("chinthe")
    );
    Ok(())
}

fn one_holder_with_a_route_keeps_its_connections_when_the_vip_moves(sandbox: Sandbox) -> Outcome {
    let Some(cluster) = Cluster::behind_router(sandbox, 3, Some(Speaker::Bird), 1500, "")? else {
        return Ok(());
    };
    let lab = &cluster.lab;
    lab.nodes().iter().try_for_each(Node::start)?;
    cluster.await_holder(1)?;
    racks::await_routes(lab, &[1])?;
    cluster.await_well()?;
    let mut open = cluster.connect(10)?;
    for next in [2, 3, 1] {
        cluster.tell(1, &format!("move vi_1 ha{next}"))?;
        racks::await_routes(lab, &[next])?;
        echo(&open)?;
        open.extend(cluster.connect(10)?);
    }
    drop(open);
    cluster.tell(1, "move vi_1 --home")?;

    // The holder's routing daemon ends, which only the path checks show.
    cluster.await_well()?;
    let is_checked = || {
        cluster
            .ha(1)
            .status()
            .is_ok_and(|status| status["vips"][0]["path_checks"].is_object())
    };
    lab.wait_for("a path check", WAIT_TIMEOUT, is_checked)?;
    cluster
        .ha(1)
        .machine()
        .command("birdc")
        .args(["-s", "/run/chinthe/bird.ctl", "down"])
        .succeed()?;
    racks::await_routes(lab, &[2])?;
    cluster.connect(2)?;

    // A reload lets all nodes serve.
    for node in lab.nodes() {
        fs::write(
            node.config(),
            config(3, cluster.vip, true, "active = 'all'"),
        )?;
    }
    cluster.tell(2, "reload --cluster")?;
    racks::await_routes(lab, &[2, 3])?;
    cluster.connect(20).map(drop)
}

fn routed_vips_come_and_go_also_in_the_subnet_of_the_nodes(sandbox: Sandbox) -> Outcome {
    let Some(cluster) = Cluster::start_active(sandbox, Some(Speaker::Bird))? else {
        return Ok(());
    };
    let open = cluster.connect(20)?;
    let first = config(3, cluster.vip, true, "active = 'all'");
    let reload = |text: &str| -> Outcome {
        cluster
            .lab
            .nodes()
            .iter()
            .try_for_each(|node| fs::write(node.config(), text))?;
        // Each file but the first removes a VIP that has had clients.
        Ok(cluster.tell(1, "reload --cluster --force").map(drop)?)
    };
    for address in ["10.0.1.77", "10.99.0.2"] {
        let vip =
            format!("name = 'vi_2'\naddress = '{address}'\nactive = 'all'\nannounce = 'route'");
        reload(&format!("{first}[[vip]]\n{vip}\nplacement = 'address'\n"))?;
        let count_routes = || {
            on_hub(&format!("ip route show {address}"))
                .expect("ip works")
                .matches("rack")
                .count()
        };
        cluster.wait_for("the routes", || count_routes() == 3)?;
        let target = SocketAddr::new(address.parse()?, ECHO_PORT);
        let connect = |_| TcpStream::connect_timeout(&target, WAIT_TIMEOUT);
        echo(&cluster.on_client(|| (0..30).map(connect).collect::<io::Result<Vec<_>>>())?)?;
        cluster.await_well()?;
    }
    reload(&first)?;
    cluster.await_shares(&[1, 2, 3])?;
    cluster.await_well()?;
    echo(&open)
}

fn in_the_lab_a_node_joins_and_leaves_under_open_connections() -> Outcome {
    let printed = std::process::Command::new(cluster::CHINTHE)
        .args(["lab", "--script", "scale"])
        .succeed()?;
    assert!(
        printed.contains("ha2, ha3, ha4 get 33 %")
            && printed.contains("200 of 200 open connections"),
        "{printed}"
    );
    Ok(())
}
