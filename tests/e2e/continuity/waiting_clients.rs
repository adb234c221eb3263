//! Clients that only wait get a reset when their node has lost its power.

use std::io::ErrorKind;
use std::net::{Ipv6Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use chinthe_lab::{Node, Sandbox, holds_within};

use crate::support::active_cluster::ECHO_PORT;
use crate::support::cluster::{Cluster, WAIT_TIMEOUT};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::racks::on_hub;

pub(super) const TESTS: &[Test] = &[
    test_fn!(all_get_a_reset_behind_a_stateful_firewall),
    test_fn!(with_active_all_only_those_of_the_dead_node_get_a_reset)
        .rewrites_packets()
        .long(),
];

/// The port of a local program that never sends.
const LOCAL_PORT: u16 = 5000;

/// The router lets clients connect, and passes no other packet that is not part of a connection.
/// The chain also sees the frames of the lab's switch, and lets them pass.
const ROUTER: &str = "nft 'table inet router { chain forward {
    type filter hook forward priority 0; policy drop; iifname != rack100 oifname != rack100 accept;
    ct state established,related accept; ct state invalid drop; iifname rack100 accept; }; }'";

fn all_get_a_reset_behind_a_stateful_firewall(sandbox: Sandbox) -> Outcome {
    power_off(sandbox, "", 1)
}

fn with_active_all_only_those_of_the_dead_node_get_a_reset(sandbox: Sandbox) -> Outcome {
    power_off(sandbox, "active = 'all'\nlocal_ports = [5000]", 2)
}

/// Powers a node off under 1,000 connections: to the proxy and to a local program, over IPv4 and
/// IPv6. `options` are lines of the VIP.
fn power_off(sandbox: Sandbox, options: &str, dead: usize) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let Some(cluster) = Cluster::behind_router(sandbox, 3, None, 1500, options)? else {
        return Ok(());
    };
    on_hub(ROUTER)?;
    let nodes = cluster.lab.nodes();
    nodes.iter().try_for_each(Node::start)?;
    let mut listeners = Vec::new();
    for node in nodes {
        host::open(node, &[format!("tcp dport {LOCAL_PORT}")])?;
        let listen = || TcpListener::bind((Ipv6Addr::UNSPECIFIED, LOCAL_PORT));
        let listener = node.machine().namespace().within(listen)?;
        listener.set_nonblocking(true)?;
        listeners.push(listener);
    }
    cluster.await_holder(1)?;
    cluster.await_well()?;
    if !options.is_empty() {
        cluster.await_shares(&[1, 2, 3])?;
    }

    let targets = [ECHO_PORT, LOCAL_PORT]
        .map(|port| cluster.targets(port))
        .concat();
    let mut clients = Vec::new();
    let mut servers = Vec::new();
    for _ in 0..10 {
        let connect = |target| TcpStream::connect_timeout(target, WAIT_TIMEOUT);
        let open = || targets.iter().cycle().take(100).map(connect).collect();
        clients.extend(cluster.on_client::<Vec<_>>(open)?);
        for listener in &listeners {
            servers.extend(listener.incoming().map_while(Result::ok));
        }
    }
    let mut ended = 0;
    let mut count_ended = || {
        for error in clients
            .iter()
            .filter_map(|client| client.take_error().ok()?)
        {
            assert_eq!(error.kind(), ErrorKind::ConnectionReset);
            ended += 1;
        }
        ended
    };
    // The guide promises the reset for connections of this age.
    assert!(!holds_within(Duration::from_secs(10), || count_ended() > 0));

    let filter = format!("( sport = {ECHO_PORT} or sport = {LOCAL_PORT} )");
    let mut list = cluster.ha(dead).machine().command("ss");
    let output = list
        .args(["-Htn", "state", "established", &filter])
        .output()?;
    let on_dead_node = String::from_utf8(output.stdout)?.lines().count();
    assert!(on_dead_node >= 250, "{on_dead_node}");

    let died_at = Instant::now();
    cluster.ha(dead).power_off()?;
    cluster.wait_for("the resets", || count_ended() >= on_dead_node)?;
    println!("{on_dead_node} resets after {:.1?}", died_at.elapsed());
    // The holder repeats its segments for two more seconds.
    assert!(!holds_within(Duration::from_secs(3), || count_ended() > on_dead_node));
    Ok(())
}
