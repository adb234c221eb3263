//! How nodes find each other.

use std::fmt::Write;
use std::fs;
use std::net::Ipv4Addr;

use chinthe_lab::Sandbox;

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT, members};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::await_none;
use crate::support::program::Program;
use crate::support::sniffer::Sniffer;

pub(super) const TESTS: &[Test] = &[
    test_fn!(nodes_without_seeds_find_each_other_by_multicast),
    test_fn!(nodes_without_seeds_meet_if_the_vip_is_outside_their_subnet).long(),
    test_fn!(nodes_with_many_vips_meet_and_send_no_packet_above_1200_bytes).long(),
    test_fn!(nodes_meet_if_their_own_names_are_loopback_and_the_others_resolve_late).long(),
];

fn nodes_without_seeds_find_each_other_by_multicast(sandbox: Sandbox) -> Outcome {
    let text = format!(
        "[cluster]\nname = 'myweb'\nseeds = []\n{}",
        &DEFAULT_CONFIG[DEFAULT_CONFIG.find("[[vip]]").ok_or("no VIP")?..]
    );
    let cluster = Cluster::of(cluster::with_file(sandbox, text).nodes(3))?;
    await_none(&cluster.lab, &["ha1", "ha2", "ha3"])?;
    let ha1 = cluster.node("ha1")?;
    cluster.moves_to("ha3", |_| ha1.kill9_daemon())?;
    cluster.assert_one_answerer();
    // A VIP that is left on the host must not keep the node from finding its own address.
    ha1.machine().add_address(VIP, 32)?;
    ha1.start()?;
    Ok(cluster.await_home()?)
}

fn nodes_without_seeds_meet_if_the_vip_is_outside_their_subnet(sandbox: Sandbox) -> Outcome {
    let text = "[cluster]\nname = 'myweb'\nseeds = []\n\
                [[vip]]\nname = 'vi_1'\naddress = '198.51.100.10/24'\ninterface = 'eth1'";
    let lab = cluster::with_file(sandbox, text).start()?;
    Ok(lab.wait_for("the nodes to meet", WAIT_TIMEOUT, || {
        lab.nodes().iter().all(|node| members(node).len() == 2)
    })?)
}

fn nodes_with_many_vips_meet_and_send_no_packet_above_1200_bytes(sandbox: Sandbox) -> Outcome {
    let mut text = DEFAULT_CONFIG.to_owned();
    for host in 110..150 {
        write!(
            text,
            "\n[[vip]]\nname = 'w{host}'\naddress = '192.168.56.{host}'\ninterface = 'eth1'\n"
        )?;
        writeln!(
            text,
            "priority = {{ ha1 = 101 }}\nadvertisement_interval = '500ms'"
        )?;
    }
    let lab = cluster::with_file(sandbox, text)
        .without_daemons()
        .start()?;
    let mut sniffer = Sniffer::at(lab.machine("ha2")?)?;
    lab.nodes().iter().try_for_each(chinthe_lab::Node::start)?;
    await_none(&lab, &["ha1", "ha2"])?;
    // The headers of IPv6 and UDP have 48 bytes.
    let longest = sniffer
        .heard()
        .iter()
        .map(|packet| packet.payload.len() + 48)
        .max();
    assert_eq!(longest, Some(1200));
    Ok(())
}

/// The names lead to a second network, so the address towards the VIP is the wrong one.
fn nodes_meet_if_their_own_names_are_loopback_and_the_others_resolve_late(
    sandbox: Sandbox,
) -> Outcome {
    let text = format!(
        "[cluster]\nname = 'myweb'\nseeds = ['ha1', 'ha2']\n{}",
        &DEFAULT_CONFIG[DEFAULT_CONFIG.find("[[vip]]").ok_or("no VIP")?..]
    );
    let lab = cluster::with_file(sandbox, text)
        .without_daemons()
        .start()?;
    let hosts = |node: &chinthe_lab::Node| node.machine().run_directory().join("hosts");
    for (host, node) in (1..).zip(lab.nodes()) {
        node.machine()
            .add_second_network("eth2", Ipv4Addr::new(10, 9, 0, host))?;
        // Without beacons, only the names lead to the other node.
        node.machine().isolate(true)?;
        fs::write(hosts(node), format!("127.0.1.1 {}\n", node.name()))?;
        node.machine()
            .command("mount")
            .arg("--bind")
            .arg(hosts(node))
            .arg("/etc/hosts")
            .succeed()?;
        node.start()?;
    }
    lab.wait_for("both nodes to run", WAIT_TIMEOUT, || {
        lab.nodes().iter().all(cluster::is_ready)
    })?;
    for (other, node) in [2, 1].into_iter().zip(lab.nodes()) {
        fs::write(
            hosts(node),
            format!("127.0.1.1 {}\n10.9.0.{other} ha{other}\n", node.name()),
        )?;
    }
    for node in lab.nodes() {
        lab.wait_for(
            "the nodes to meet on the second network",
            WAIT_TIMEOUT,
            || {
                let members = node.status().unwrap_or_default()["members"]
                    .as_array()
                    .cloned()
                    .unwrap_or_default();
                let alive = members.iter().filter(|member| member["state"] == "alive");
                alive
                    .filter(|member| member["address"].to_string().contains("10.9.0."))
                    .count()
                    == 2
            },
        )?;
    }
    Ok(())
}
