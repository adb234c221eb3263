//! Addresses of VIPs that other programs add to a node or leave there, and VIPs of another subnet.

use std::error::Error;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use chinthe_lab::{Lab, Machine, Sandbox};

use crate::support::cluster::{
    self, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT, has_address, has_vip,
};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::host;
use crate::support::problems::await_listed;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_vip_that_was_left_on_a_backup_is_removed_and_its_other_addresses_stay).long(),
    test_fn!(connections_continue_when_a_node_takes_a_vip_that_was_left_on_it).long(),
    test_fn!(a_vip_that_is_added_to_a_backup_is_removed),
    test_fn!(a_vip_brings_the_route_to_its_subnet).long(),
    test_fn!(a_vip_whose_subnet_no_node_knows_is_noted).long(),
];

/// Adds the VIP as keepalived or netplan would do.
fn add_vip(machine: &Machine) -> Outcome {
    Ok(machine.add_address(VIP, 24)?)
}

/// Waits until the node has logged that it removed a foreign address.
fn await_removal(lab: &Lab, node: &str) -> Outcome {
    let node = lab.node(node)?;
    lab.wait_for("the foreign address to be removed", WAIT_TIMEOUT, || {
        node.log_text().lines().any(|line| {
            line.contains("vip.foreign_address")
                && line.contains(&format!("{VIP}/24"))
                && line.contains("true")
        })
    })?;
    Ok(())
}

fn a_vip_that_was_left_on_a_backup_is_removed_and_its_other_addresses_stay(
    sandbox: Sandbox,
) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let ha2 = lab.machine("ha2")?;
    // The kernel removes the other addresses of a subnet together with the first one.
    ha2.remove_address(ha2.address())?;
    add_vip(ha2)?;
    ha2.add_address(ha2.address(), 24)?;
    lab.node("ha1")?.start()?;
    lab.node("ha2")?.start()?;
    await_removal(&lab, "ha2")?;
    let cluster = Cluster::watch(lab)?;
    let ha2 = cluster.lab.machine("ha2")?;
    assert!(!has_vip(ha2));
    assert!(has_address(ha2, ha2.address().into()));
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.terminate())?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_vip_that_is_added_to_a_backup_is_removed(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha2 = cluster.lab.machine("ha2")?;
    add_vip(ha2)?;
    await_removal(&cluster.lab, "ha2")?;
    assert!(!has_vip(ha2));
    cluster.await_home()?;
    add_vip(ha2)?;
    cluster.wait_for("the other node to report it as a problem", || {
        let status = cluster
            .node("ha1")
            .and_then(chinthe_lab::Node::status)
            .unwrap_or_default();
        let problems = status["problems"].as_array().cloned().unwrap_or_default();
        problems
            .iter()
            .any(|problem| problem["kind"] == "vip_address_added")
    })?;
    assert!(!has_vip(ha2));
    Ok(())
}

/// Sends a byte through a connection and back.
fn echo(client: &mut TcpStream, server: &mut TcpStream) -> Result<(), Box<dyn Error>> {
    client.write_all(b"?")?;
    let mut byte = [0];
    server.read_exact(&mut byte)?;
    server.write_all(&byte)?;
    client.read_exact(&mut byte)?;
    Ok(())
}

fn connections_continue_when_a_node_takes_a_vip_that_was_left_on_it(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .without_daemons()
        .start()?;
    let ha1 = lab.machine("ha1")?;
    add_vip(ha1)?;
    host::open(lab.node("ha1")?, &["tcp dport 9000".into()])?;
    let address = SocketAddr::from((VIP, 9000));
    let listener = listen_on(ha1, address)?;
    let mut client = lab
        .machine("client")?
        .namespace()
        .within(move || TcpStream::connect_timeout(&address, WAIT_TIMEOUT))?;
    let (mut server, _) = listener.accept()?;
    for stream in [&client, &server] {
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    }
    echo(&mut client, &mut server)?;
    lab.nodes().iter().try_for_each(chinthe_lab::Node::start)?;
    await_removal(&lab, "ha1")?;
    let cluster = Cluster::watch(lab)?;
    echo(&mut client, &mut server)?;
    // The stop would wait for the connection.
    drop((client, server));
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.terminate())?;
    cluster.node("ha1")?.wait_exit(WAIT_TIMEOUT)?;
    assert!(!has_vip(cluster.lab.machine("ha1")?));
    Ok(())
}

fn a_vip_brings_the_route_to_its_subnet(sandbox: Sandbox) -> Outcome {
    let vip = Ipv4Addr::new(203, 0, 113, 10);
    let config = DEFAULT_CONFIG.with("vip.0.address", format!("{vip}/24"));
    let lab = cluster::with_file(sandbox, config)
        .without_daemons()
        .start()?;
    lab.machine("client")?.add_address([203, 0, 113, 50], 24)?;
    lab.machine("monitor")?.add_address([203, 0, 113, 51], 24)?;
    lab.nodes().iter().try_for_each(chinthe_lab::Node::start)?;
    let cluster = Cluster::watch_at(lab, (vip, 80).into())?;
    let has_route = |node: &str| -> Result<bool, Box<dyn Error>> {
        let output = cluster
            .lab
            .machine(node)?
            .command("ip")
            .args(["route", "show", "203.0.113.0/24"])
            .succeed()?;
        Ok(!output.is_empty())
    };
    assert!(has_route("ha1")? && !has_route("ha2")?);
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.terminate())?;
    cluster.node("ha1")?.wait_exit(WAIT_TIMEOUT)?;
    assert!(
        has_route("ha2")? && !has_route("ha1")?,
        "the route moves with the VIP"
    );
    Ok(())
}

fn a_vip_whose_subnet_no_node_knows_is_noted(sandbox: Sandbox) -> Outcome {
    let config = DEFAULT_CONFIG.with("vip.0.address", "203.0.113.10");
    let lab = cluster::with_file(sandbox, config).start()?;
    await_listed(
        &lab,
        "ha2",
        "subnet_unknown",
        &["`eth1` of `ha1`", "`vi_1`"],
    )
}
