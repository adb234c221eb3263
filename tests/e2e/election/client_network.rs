//! Nodes and web servers communicate on one network, and clients use the VIP on another one.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use chinthe_lab::{Client, Lab, LabError, Sandbox};

use crate::support::cluster::{self, DEFAULT_CONFIG, WAIT_TIMEOUT, holder};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_holder_that_does_not_reach_the_clients_network_hands_over_within_3_s).heavy(),
    test_fn!(the_vip_stays_where_it_is_when_no_node_reaches_another_machine_there),
];

pub(crate) const VIP: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 100);
const INTERFACE: &str = "eth2";
/// The longest gap for a client.
const LIMIT: Duration = Duration::from_secs(3);

/// Starts two nodes. Returns when ha1 holds the VIP and the client is served.
pub(crate) fn start(sandbox: Sandbox) -> Result<(Client, Lab), LabError> {
    let text = DEFAULT_CONFIG
        .with("vip.0.address", VIP.to_string())
        .with("vip.0.interface", INTERFACE);
    let lab = cluster::with_file(sandbox, text)
        .without_daemons()
        .start()?;
    let client = lab.machine("client")?;
    client.cut_off(true)?;
    client.add_address(Ipv4Addr::new(10, 9, 0, 50), 24)?;
    for (host, node) in (1..).zip(lab.nodes()) {
        node.machine()
            .add_second_network(INTERFACE, Ipv4Addr::new(10, 9, 0, host))?;
        node.start()?;
    }
    let client = lab.client(cluster::requests_to((VIP, 80)))?;
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        lab.nodes()
            .iter()
            .all(|node| holder(node).as_deref() == Some("ha1"))
    })?;
    await_client(&lab, &client)?;
    Ok((client, lab))
}

fn await_client(lab: &Lab, client: &Client) -> Result<(), LabError> {
    let since = Instant::now();
    lab.wait_for("the client to be served", WAIT_TIMEOUT, || {
        client.answered_since(since)
    })
}

fn a_holder_that_does_not_reach_the_clients_network_hands_over_within_3_s(
    sandbox: Sandbox,
) -> Outcome {
    let (client, lab) = start(sandbox)?;
    let ha1 = lab.node("ha1")?;
    let blocked_at = Instant::now();
    ha1.machine().block_port(INTERFACE, true)?;
    lab.wait_for("ha2 to hold the VIP", WAIT_TIMEOUT, || {
        holder(ha1).as_deref() == Some("ha2")
    })?;
    await_client(&lab, &client)?;
    let gap = client.gap(blocked_at);
    eprintln!("the client was without an answer for {gap:?}");
    assert!(gap < LIMIT, "the client was without an answer for {gap:?}");
    let log = ha1.log_text();
    assert!(
        log.contains("from=\"active\" to=\"initialize\" cause=\"clients_unreachable\""),
        "{log}"
    );
    for node in lab.nodes() {
        lab.wait_for("both nodes to report the problem", WAIT_TIMEOUT, || {
            node.status().is_ok_and(|status| {
                status["problems"]
                    .to_string()
                    .contains("clients_unreachable")
            })
        })?;
    }

    ha1.machine().block_port(INTERFACE, false)?;
    lab.wait_for("ha1 to hold the VIP again", WAIT_TIMEOUT, || {
        holder(ha1).as_deref() == Some("ha1")
    })?;
    await_client(&lab, &client)?;
    Ok(())
}

/// The client is the only other machine on its network.
fn the_vip_stays_where_it_is_when_no_node_reaches_another_machine_there(
    sandbox: Sandbox,
) -> Outcome {
    let (client, lab) = start(sandbox)?;
    let transitions = || {
        lab.nodes()
            .iter()
            .map(cluster::transitions)
            .sum::<Result<f64, LabError>>()
    };
    let before = transitions()?;
    lab.machine("client")?.unplug()?;
    let unplugged_at = Instant::now();
    lab.wait_for("twice the time of a failover", WAIT_TIMEOUT, || {
        unplugged_at.elapsed() > LIMIT * 2
    })?;
    lab.machine("client")?.plug()?;
    await_client(&lab, &client)?;
    assert!((transitions()? - before).abs() < 0.5, "the VIP has moved");
    Ok(())
}
