//! Clients find the holder behind routers that ignore announcements, and on nodes with two
//! interfaces in one subnet.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use chinthe_lab::{Lab, LabError, Machine, Node, Sandbox, TARGET, TARGET_IPV6};

use crate::support::cluster::{self, DEFAULT_CONFIG, WAIT_TIMEOUT, holder};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::host;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_gateway_and_a_neighbour_that_ignore_announcements_find_the_new_holder),
    test_fn!(a_vip_works_beside_another_interface_in_its_subnet_under_both_filters).long(),
];

fn ip(machine: &Machine, arguments: &str) -> Result<String, LabError> {
    machine.command("ip").args(arguments.split(' ')).succeed()
}

fn await_connection(lab: &Lab, from: &str, to: SocketAddr) -> Result<(), LabError> {
    let namespace = lab.machine(from)?.namespace();
    lab.wait_for(
        &format!("a connection from {from} to {to}"),
        WAIT_TIMEOUT,
        || {
            namespace
                .within(|| TcpStream::connect_timeout(&to, Duration::from_millis(200)))
                .is_ok()
        },
    )
}

fn await_holder(lab: &Lab, name: &str) -> Result<(), LabError> {
    let node = lab.node(name)?;
    lab.wait_for(&format!("{name} to hold the VIP"), WAIT_TIMEOUT, || {
        holder(node).as_deref() == Some(name)
    })
}

/// The gateway is `client`, with which the nodes have exchanged no packet. `web1` is in their
/// neighbour tables.
fn a_gateway_and_a_neighbour_that_ignore_announcements_find_the_new_holder(
    sandbox: Sandbox,
) -> Outcome {
    let text = DEFAULT_CONFIG
        .with_addresses(&format!("'{}/24', '{TARGET_IPV6}/64'", TARGET.ip()))
        .with_item("service.0.listen.1", "[::]:80");
    let lab = cluster::with_file(sandbox, text)
        .without_daemons()
        .start()?;
    let gateway = lab.machine("client")?;
    let ipv6 = SocketAddr::from((TARGET_IPV6, 80));
    for machine in [gateway, lab.machine("web1")?] {
        host::set(machine, "ipv4/conf/all/drop_gratuitous_arp", "1")?;
        host::set(machine, "ipv6/conf/eth1/drop_unsolicited_na", "1")?;
        // Otherwise the machine would ask again after some seconds without an answer.
        for version in ["ipv4", "ipv6"] {
            host::set(
                machine,
                &format!("{version}/neigh/eth1/delay_first_probe_time"),
                "600",
            )?;
        }
    }
    for node in lab.nodes() {
        ip(
            node.machine(),
            &format!("route add 10.0.0.0/8 via {}", gateway.address()),
        )?;
        ip(
            node.machine(),
            &format!("route replace default via {}", gateway.ipv6()),
        )?;
        node.start()?;
    }
    let await_clients = || {
        let clients = [
            ("client", TARGET.into()),
            ("client", ipv6),
            ("web1", TARGET.into()),
        ];
        clients
            .into_iter()
            .try_for_each(|(from, to)| await_connection(&lab, from, to))
    };
    await_holder(&lab, "ha1")?;
    await_clients()?;
    lab.node("ha1")?.power_off()?;
    Ok(await_clients()?)
}

/// The VIP is on eth2. The best route to the subnet and to the gateway `client` leads through eth1.
fn a_vip_works_beside_another_interface_in_its_subnet_under_both_filters(
    sandbox: Sandbox,
) -> Outcome {
    let text = DEFAULT_CONFIG.with("vip.0.interface", "eth2");
    let lab = cluster::with_file(sandbox, text)
        .without_daemons()
        .start()?;
    let gateway = lab.machine("client")?;
    gateway.add_address(Ipv4Addr::new(203, 0, 113, 5), 32)?;
    ip(
        gateway,
        &format!("route add {} dev eth1 src 203.0.113.5", TARGET.ip()),
    )?;
    // Its ARP requests have an address of the subnet, as those of a router have.
    host::set(gateway, "ipv4/conf/all/arp_announce", "2")?;
    for (host, node) in (31..).zip(lab.nodes()) {
        node.machine().add_interface("eth2")?;
        ip(
            node.machine(),
            &format!("address add 192.168.56.{host}/24 dev eth2"),
        )?;
        ip(
            node.machine(),
            &format!("route replace default via {} dev eth1", gateway.address()),
        )?;
        host::set(node.machine(), "ipv4/conf/all/arp_filter", "1")?;
    }
    lab.nodes().iter().try_for_each(Node::start)?;
    for node in lab.nodes() {
        await_holder(&lab, node.name())?;
        for client in ["client", "web1"] {
            await_connection(&lab, client, TARGET.into())?;
            host::flush_neighbours(lab.machine(client)?)?;
            await_connection(&lab, client, TARGET.into())?;
        }
        node.terminate()?;
        node.wait_exit(WAIT_TIMEOUT)?;
        let left = || {
            ["rule", "-4 route show table all"]
                .map(|what| ip(node.machine(), what).unwrap_or_default())
        };
        lab.wait_for("the rules and routes to be removed", WAIT_TIMEOUT, || {
            !left().concat().contains("7781000")
        })?;
    }
    Ok(())
}
