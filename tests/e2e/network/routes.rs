//! The `routes` of a VIP, and nodes that are routers.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

use chinthe_lab::{ConfigSource, Lab, Machine, Node, Sandbox};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT};
use crate::support::echo::listen_on;
use crate::support::edit::{Edit, toml};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::{await_none, await_problem};
use crate::support::program::Program;
use crate::support::reload::change;
use crate::support::reload::tell;

pub(super) const TESTS: &[Test] = &[
    test_fn!(they_follow_the_vip_also_when_daemon_and_guard_are_killed),
    test_fn!(a_node_with_a_share_has_the_default_route_for_packets_from_the_vip)
        .rewrites_packets()
        .long(),
    test_fn!(a_client_behind_the_nat_of_a_backup_reaches_a_forwarded_service).long(),
    test_fn!(the_ring_leaves_the_connections_with_nat_on_their_node)
        .rewrites_packets()
        .long(),
    test_fn!(a_reload_and_an_upgrade_change_them_and_the_status_names_a_refused_one).long(),
];

/// The gateways are reached only through the VIP's subnets. An IPv6 route needs another metric than
/// the host's own default route.
fn config() -> String {
    let routes = "routes = [{ to = '198.51.100.0/24', via = '203.0.113.9' }, { to = 'default', via = '2001:db8:1::1', metric = 100 }]";
    DEFAULT_CONFIG
        .with_addresses("'192.168.56.69', '203.0.113.10/29', '2001:db8:1::10/64'")
        .with_options("vip.0", routes)
}

/// Waits until a node's kernel sends packets to 198.51.100.7, 198.51.101.7 and `2001:db8:2::7` to a
/// gateway of the VIP, or doesn't.
fn await_routes(lab: &Lab, node: &Node, expected: [bool; 3]) -> Outcome {
    let is_routed = |to| {
        let route = node
            .machine()
            .command("ip")
            .args(["route", "get", to])
            .exit_with(&[0, 2]);
        let route = route.expect("ip works");
        route.contains("via 203.0.113.") || route.contains("via 2001:db8:1::1")
    };
    let has_them = || ["198.51.100.7", "198.51.101.7", "2001:db8:2::7"].map(is_routed) == expected;
    Ok(lab.wait_for(
        &format!("the routes of {} to be {expected:?}", node.name()),
        WAIT_TIMEOUT,
        has_them,
    )?)
}

fn they_follow_the_vip_also_when_daemon_and_guard_are_killed(sandbox: Sandbox) -> Outcome {
    let Cluster { lab, .. } = &Cluster::of(cluster::with_file(sandbox, config()))?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    let await_move = |from, to| {
        await_routes(lab, to, [true, false, true])?;
        await_routes(lab, from, [false; 3])
    };
    await_move(ha2, ha1)?;
    tell(lab, &["move", "vi_1", "ha2"])?;
    await_move(ha1, ha2)?;
    ha2.kill9_both()?;
    await_move(ha2, ha1)
}

fn a_node_with_a_share_has_the_default_route_for_packets_from_the_vip(sandbox: Sandbox) -> Outcome {
    let route = toml("{ to = 'default', via = '203.0.113.9' }");
    let text = config()
        .with_options("vip.0", "active = 'all'")
        .with_item("vip.0.routes.0", route);
    let lab = cluster::with_file(sandbox, text).start()?;
    let ha2 = lab.node("ha2")?;
    await_routes(&lab, lab.node("ha1")?, [true; 3])?;
    await_routes(&lab, ha2, [false; 3])?;
    for (from, to) in [
        ("192.168.56.69", "198.51.101.7"),
        ("2001:db8:1::10", "2001:db8:2::7"),
    ] {
        lab.wait_for(&format!("a route from {from}"), WAIT_TIMEOUT, || {
            let route = ha2
                .machine()
                .command("ip")
                .args(["route", "get", to, "from", from])
                .succeed();
            route.is_ok_and(|route| route.contains(" via "))
        })?;
    }
    // A new daemon gets its share only if it is no worse than the holder.
    ha2.terminate()?;
    ha2.wait_exit(WAIT_TIMEOUT)?;
    ha2.start()?;
    lab.wait_for("a share for ha2", WAIT_TIMEOUT, || {
        ha2.status()
            .is_ok_and(|status| status["vips"][0]["shares"]["ha2"].is_number())
    })?;
    await_none(&lab, &["ha1", "ha2"])
}

fn a_reload_and_an_upgrade_change_them_and_the_status_names_a_refused_one(
    sandbox: Sandbox,
) -> Outcome {
    let Cluster { lab, .. } = &Cluster::of(cluster::with_file(sandbox, config()))?;
    let ha1 = lab.node("ha1")?;
    change(ha1, &config().with("vip.0.routes.0.to", "198.51.101.0/24"))?;
    await_routes(lab, ha1, [false, true, true])?;
    std::fs::write(ha1.config(), config())?;
    ha1.command().arg("upgrade").succeed()?;
    await_routes(lab, ha1, [true, false, true])?;
    change(ha1, &config().with("vip.0.routes.0.via", "203.0.113.99"))?;
    await_problem(
        lab,
        "ha1",
        "kernel_refuses",
        &["`198.51.100.0/24 via 203.0.113.99`"],
    )?;
    assert_eq!(cluster::holder(ha1).as_deref(), Some("ha1"));
    change(ha1, &config())?;
    await_none(lab, &["ha1"])
}

fn a_client_behind_the_nat_of_a_backup_reaches_a_forwarded_service(sandbox: Sandbox) -> Outcome {
    let Cluster { lab, .. } =
        &Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Kernel))?;
    await_none(lab, &["ha1", "ha2"])?;
    let client = lab.machine("client")?;
    route_through(lab.machine("ha2")?, client)?;
    let connect = || TcpStream::connect_timeout(&(VIP, 80).into(), WAIT_TIMEOUT);
    client.namespace().within(connect)?;
    Ok(())
}

fn the_ring_leaves_the_connections_with_nat_on_their_node(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha2 = cluster.lab.machine("ha2")?;
    let container = cluster.lab.machine("web2")?;
    route_through(ha2, container)?;
    let publish = "ip link add docker0 type bridge
        nft 'table ip nat { chain own { type nat hook output priority -100; tcp dport 8080 dnat to 10.5.0.2; }; }'";
    ha2.command("sh").args(["-ec", publish]).succeed()?;
    let _server = listen_on(container, "0.0.0.0:8080")?;
    let connect = |port| TcpStream::connect_timeout(&(VIP, port).into(), WAIT_TIMEOUT);
    // This connection keeps ha1 in the ring.
    let mut open = container.namespace().within(|| connect(80))?;
    open.write_all(b"GET")?;
    cluster.moves_to("ha2", |lab| tell(lab, &["drain", "--node", "ha1"]))?;

    open.write_all(b" /")?;
    open.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let error = open.read(&mut [0]).err().map(|error| error.kind());
    assert_eq!(error, Some(ErrorKind::ConnectionReset));
    ha2.namespace().within(|| connect(8080))?;
    Ok(())
}

/// Lets a client reach the VIP through the NAT of a node, as the node's containers do.
fn route_through(node: &Machine, client: &Machine) -> Outcome {
    node.add_second_network("eth2", [10, 5, 0, 1].into())?;
    client.add_second_network("eth2", [10, 5, 0, 2].into())?;
    let nat = "table ip nat { chain out { type nat hook postrouting priority 100; iifname eth2 masquerade; }; }";
    node.command("nft").arg(nat).succeed()?;
    let route = format!("route add {VIP} via 10.5.0.1");
    client.command("ip").args(route.split(' ')).succeed()?;
    Ok(())
}
