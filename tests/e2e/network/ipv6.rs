//! IPv6 VIPs, with a client and a monitor of neighbour discovery.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Instant;

use chinthe_lab::{ConfigSource, Lab, LabError, Sandbox};

use crate::support::cluster::{
    self, Cluster, DEFAULT_CONFIG, FAILOVER, WAIT_TIMEOUT, has_address, sum,
};
use crate::support::edit::Edit;
use crate::support::guide;
use crate::support::harness::{Outcome, Test, test_fn};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_vip_moves_whatever_happens_to_its_holder_and_comes_home),
    test_fn!(a_node_that_hangs_as_a_whole_is_fenced).long(),
    test_fn!(two_addresses_of_one_vip_move_together),
    test_fn!(an_address_that_is_in_use_elsewhere_is_left_alone).long(),
    test_fn!(another_interface_never_says_that_the_vip_is_there).long(),
];

const VIP: Ipv6Addr = Ipv6Addr::new(0xfd56, 0, 0, 0, 0, 0, 0, 0x69);

fn target() -> SocketAddr {
    SocketAddr::from((VIP, 80))
}

/// The default configuration with these addresses for its VIP.
fn with_addresses(addresses: &str) -> ConfigSource {
    let text = DEFAULT_CONFIG
        .with_addresses(addresses)
        .with_item("service.0.listen.1", "[::]:80");
    ConfigSource::Text(text)
}

fn start(sandbox: Sandbox) -> Result<Cluster, LabError> {
    let lab = cluster::with_short_hang_timeout(sandbox)
        .config(with_addresses("\"fd56::69/64\""))
        .start()?;
    Cluster::watch_at(lab, target())
}

fn comes_home(cluster: &Cluster, bring_back: impl FnOnce(&Lab) -> Result<(), LabError>) -> Outcome {
    cluster.moves_to("ha1", bring_back)?;
    cluster.await_home()?;
    let ha2 = cluster.lab.machine("ha2")?;
    cluster.await_drained()?;
    assert!(!has_address(ha2, VIP.into()));
    Ok(())
}

fn a_vip_moves_whatever_happens_to_its_holder_and_comes_home(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    let ha1 = cluster.lab.machine("ha1")?;
    assert!(has_address(ha1, VIP.into()) && cluster.arp_monitor.announcements("ha1") > 0);
    assert!(
        sum(
            cluster.node("ha1")?,
            "chinthe_vip_announcements_total",
            &["kind=\"na\""]
        )? > 0.0
    );

    cluster.moves_to("ha2", |lab| lab.node("ha1")?.terminate())?;
    comes_home(&cluster, |lab| lab.node("ha1")?.start())?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    comes_home(&cluster, |lab| lab.node("ha1")?.start())?;
    cluster.moves_to("ha2", |lab| lab.machine("ha1")?.unplug())?;
    comes_home(&cluster, |lab| lab.machine("ha1")?.plug())?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.power_off())?;
    comes_home(&cluster, |lab| lab.node("ha1")?.power_on())?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_node_that_hangs_as_a_whole_is_fenced(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    let ha1 = cluster.lab.machine("ha1")?;
    cluster.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.stop_both())?;
    assert!(
        has_address(ha1, VIP.into()),
        "its kernel has the address still, and says nothing"
    );
    cluster.wait_for("its lease to end", || !has_address(ha1, VIP.into()))?;
    comes_home(&cluster, |lab| lab.node("ha1")?.cont())?;
    cluster.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.kill9_both())?;
    comes_home(&cluster, |lab| lab.node("ha1")?.start())?;
    cluster.assert_one_answerer();
    Ok(())
}

fn two_addresses_of_one_vip_move_together(sandbox: Sandbox) -> Outcome {
    let page = include_str!("../../../config/guide/vips.md");
    let example = guide::block(page, "## A pair with IPv4 and IPv6", "toml");
    let config = ConfigSource::Text(example.with_text("2001:db8::", "fd56::"));
    let lab = cluster::with_short_hang_timeout(sandbox)
        .config(config)
        .start()?;
    let other = (
        lab.arp_monitor(VIP)?,
        lab.client(cluster::requests_to(target()))?,
    );
    let cluster = Cluster::watch(lab)?;
    let follows = |to: &str| -> Outcome {
        cluster.wait_for("the other address to follow", || {
            other.0.holder().as_deref() == Some(to)
        })?;
        let since = Instant::now();
        cluster.wait_for("its client to be served", || other.1.answered_since(since))?;
        Ok(())
    };
    follows("ha1")?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    follows("ha2")?;
    cluster.moves_to("ha1", |lab| lab.node("ha1")?.start())?;
    follows("ha1")?;
    cluster.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.stop_both())?;
    follows("ha2")?;
    cluster.assert_one_answerer();
    assert_eq!(other.0.double_answers(), 0, "{:?}", other.0.doubles());
    Ok(())
}

fn an_address_that_is_in_use_elsewhere_is_left_alone(sandbox: Sandbox) -> Outcome {
    let builder = cluster::default_cluster(sandbox)
        .config(with_addresses("\"fd56::69/64\""))
        .without_daemons();
    let lab = builder.start()?;
    lab.machine("web1")?.add_address(VIP, 128)?;
    let arp_monitor = lab.arp_monitor(VIP)?;
    for node in lab.nodes() {
        node.start()?;
    }
    // The node sends neighbour solicitations, and web1 also answers by IP.
    let noticed = |name: &str| {
        sum(
            lab.node(name)?,
            "chinthe_vip_conflicts_total",
            &["vip=\"vi_1\""],
        )
        .map(|count| count > 0.0)
    };
    lab.wait_for("the conflict to be counted", WAIT_TIMEOUT, || {
        noticed("ha1").unwrap_or(false)
    })?;
    let asked = arp_monitor.requests();
    // Longer than any lease.
    lab.wait_for("four seconds of questions", WAIT_TIMEOUT, || {
        arp_monitor.requests() >= asked + 200
    })?;
    let answerers: Vec<String> = arp_monitor
        .spans()
        .into_iter()
        .map(|span| span.answerer)
        .collect();
    assert_eq!(answerers, ["web1"]);
    lab.machine("web1")?.remove_address(VIP)?;
    lab.wait_for("ha1 to take it", WAIT_TIMEOUT, || {
        arp_monitor.holder().as_deref() == Some("ha1")
    })?;
    Ok(())
}

fn another_interface_never_says_that_the_vip_is_there(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    cluster.lab.machine("ha1")?.add_interface("eth2")?;
    let asked = cluster.arp_monitor.requests();
    cluster.wait_for("fifty more questions", || {
        cluster.arp_monitor.requests() >= asked + 50
    })?;
    let since = Instant::now();
    cluster.wait_for("fifty more questions", || {
        cluster.arp_monitor.requests() >= asked + 100
    })?;
    let answerers = cluster.arp_monitor.answerers(since);
    assert_eq!(answerers.into_iter().collect::<Vec<_>>(), ["ha1"]);
    cluster.assert_one_answerer();
    Ok(())
}
