//! Machines that stay off until the other nodes' ARP and ND entries for them have expired.

use std::fmt::Write;
use std::fs;
use std::net::IpAddr;

use chinthe_lab::{Machine, Node, Sandbox};

use crate::support::cluster::{self, WAIT_TIMEOUT, sum};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::host;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(datagrams_that_wait_for_arp_cost_no_majority),
    test_fn!(datagrams_that_wait_for_neighbour_discovery_cost_no_majority).long(),
];

const VIPS: u8 = 30;

fn datagrams_that_wait_for_arp_cost_no_majority(sandbox: Sandbox) -> Outcome {
    lose_two_of_five_voters(sandbox, |machine| machine.address().into())
}

fn datagrams_that_wait_for_neighbour_discovery_cost_no_majority(sandbox: Sandbox) -> Outcome {
    lose_two_of_five_voters(sandbox, |machine| machine.ipv6().into())
}

fn lose_two_of_five_voters(sandbox: Sandbox, address_of: fn(&Machine) -> IpAddr) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .nodes(5)
        .without_daemons()
        .start()?;
    let mut file = "[cluster]\nname = 'a'\nquorum = 'majority'\nhang_timeout = '2s'\n".to_owned();
    for node in lab.nodes() {
        writeln!(
            file,
            "nodes.{} = '{}'",
            node.name(),
            address_of(node.machine())
        )?;
    }
    for host in 200..200 + VIPS {
        writeln!(
            file,
            "[[vip]]\nname = 'v{host}'\naddress = '192.168.56.{host}'"
        )?;
        writeln!(file, "priority = {{ ha1 = 101 }}")?;
    }
    for node in lab.nodes() {
        // The kernel then keeps the datagrams for 20 s, so that few VIPs fill a send buffer.
        for version in ["ipv4", "ipv6"] {
            host::set(
                node.machine(),
                &format!("{version}/neigh/eth1/mcast_solicit"),
                "20",
            )?;
        }
        fs::write(node.config(), &file)?;
        node.start()?;
    }
    let ha1 = lab.node("ha1")?;
    lab.wait_for("ha1 to hold all VIPs", WAIT_TIMEOUT, || {
        sum(ha1, "chinthe_vip_active", &[]).is_ok_and(|held| held as u8 == VIPS)
    })?;
    let count_transitions = || sum(ha1, "chinthe_vip_transitions_total", &[]);
    let transitions = count_transitions()? as u64;
    lab.nodes()[3..].iter().try_for_each(Node::power_off)?;
    for node in &lab.nodes()[3..] {
        lab.wait_for(
            "the datagrams to have waited for 8 s",
            2 * WAIT_TIMEOUT,
            || count_unanswered_requests(ha1, address_of(node.machine())) >= Some(12),
        )?;
    }
    assert_eq!(count_transitions()? as u64, transitions);
    Ok(())
}

/// The ARP or ND requests of the node's kernel for an address. The count begins at 4, and rises once
/// a second.
fn count_unanswered_requests(node: &Node, address: IpAddr) -> Option<u64> {
    let mut ip = node.machine().command("ip");
    ip.args([
        "-json",
        "-statistics",
        "neighbour",
        "show",
        "nud",
        "incomplete",
        &address.to_string(),
    ]);
    let entries: serde_json::Value = ip.succeed().ok()?.parse().ok()?;
    entries[0]["probes"].as_u64()
}
