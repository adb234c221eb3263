//! Interfaces and addresses that disappear, come back and change while the daemons run.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use chinthe_lab::{ConfigSource, LabError, Sandbox, holds_within};

use crate::support::cluster::{
    self, Cluster, DEFAULT_CONFIG, FAILOVER, WAIT_TIMEOUT, has_address, has_vip, sum,
};
use crate::support::echo::assert_all_survive;
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::problems::await_problem;
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(nodes_hold_the_vip_on_an_interface_that_was_created_again),
    test_fn!(the_vip_leaves_a_renamed_interface_and_comes_back_with_the_name).long(),
    test_fn!(an_interface_with_an_alias_in_latin_1_keeps_its_vip_until_it_goes_down).long(),
    test_fn!(a_new_mac_address_is_announced_at_once).long(),
    test_fn!(a_node_without_its_own_address_hands_over_until_it_is_back).long(),
    test_fn!(connections_outlast_a_short_loss_of_the_own_addresses).long(),
    test_fn!(the_vip_stays_when_the_own_address_is_set_again_at_once).long(),
    test_fn!(a_node_whose_address_was_replaced_stays_a_member).long(),
    test_fn!(a_node_ends_to_get_its_name_when_its_address_arrives).long(),
    test_fn!(a_node_without_ipv6_leaves_an_ipv6_vip_to_the_other_one).long(),
    test_fn!(ipv4_clients_are_served_when_no_node_has_ipv6).long(),
];

const INTERFACE: &str = "eth1";

fn nodes_hold_the_vip_on_an_interface_that_was_created_again(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::with_short_hang_timeout(sandbox))?;
    let ha1 = cluster.lab.machine("ha1")?;
    let ha2 = cluster.lab.machine("ha2")?;
    // The holder's interface.
    cluster.moves_to("ha2", |_| ha1.remove_interface())?;
    cluster.moves_to("ha1", |_| ha1.restore_interface())?;
    cluster.await_home()?;
    // The backup's interface.
    ha2.remove_interface()?;
    ha2.restore_interface()?;
    cluster.await_home()?;
    cluster.moves_within(FAILOVER, "ha2", |lab| lab.node("ha1")?.stop_both())?;
    cluster.assert_one_answerer();
    Ok(())
}

fn the_vip_leaves_a_renamed_interface_and_comes_back_with_the_name(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.lab.machine("ha1")?;
    cluster.moves_to("ha2", |_| ha1.rename_interface(INTERFACE, "old"))?;
    let addresses = ha1
        .command("ip")
        .args(["address", "show", "dev", "old"])
        .succeed()?;
    assert!(
        !addresses.contains(&cluster::VIP.to_string()),
        "the renamed interface has lost the VIP"
    );
    cluster.wait_for("the end of the draining", || !has_vip(ha1))?;
    cluster.moves_to("ha1", |_| ha1.rename_interface("old", INTERFACE))?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_new_mac_address_is_announced_at_once(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.lab.machine("ha1")?;
    let mac = [0x02, 0, 0, 0, 0, 0x77];
    // Without an announcement the client would send to the old one for many seconds.
    cluster.moves_to("02:00:00:00:00:77", |_| ha1.set_mac(mac))?;
    assert!(has_vip(ha1));
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.kill9_daemon())?;
    Ok(())
}

fn a_node_without_its_own_address_hands_over_until_it_is_back(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.lab.machine("ha1")?;
    cluster.moves_to("ha2", |_| {
        ha1.remove_address(cluster::VIP)?;
        ha1.remove_address(ha1.address())
    })?;
    cluster::assert_released(&cluster.lab, ha1)?;
    cluster.moves_to("ha1", |_| ha1.add_address(ha1.address(), 24))?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

/// The VIP has both IP versions, so the node can still have one of its addresses.
fn connections_outlast_a_short_loss_of_the_own_addresses(sandbox: Sandbox) -> Outcome {
    let builder = cluster::default_cluster(sandbox).config(ConfigSource::Proxied);
    let cluster = Cluster::of(builder.hang_timeout(cluster::LONG_HANG_TIMEOUT))?;
    let ha1 = cluster.lab.machine("ha1")?;
    let sessions = cluster.lab.sessions(8)?;
    let ipv4 = (IpAddr::from(ha1.address()), 24);
    let ipv6 = (IpAddr::from(ha1.ipv6()), 64);
    for lost in [&[ipv6][..], &[ipv4, ipv6]] {
        cluster.moves_to("ha2", |_| {
            lost.iter().try_for_each(|(ip, _)| ha1.remove_address(*ip))
        })?;
        for (ip, prefix) in lost {
            ha1.add_address(*ip, *prefix)?;
        }
        cluster.await_home()?;
        cluster.await_progress(&sessions)?;
    }
    assert_all_survive(sessions);
    Ok(())
}

fn the_vip_stays_when_the_own_address_is_set_again_at_once(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let machine = ha1.machine();
    let before = cluster::transitions(ha1)?;
    for _ in 0..5 {
        machine.remove_address(machine.address())?;
        machine.add_address(machine.address(), 24)?;
    }
    // Longer than the loss of an address may last.
    holds_within(Duration::from_secs(1), || false);
    let after = cluster::transitions(ha1)?;
    assert!(
        (after - before).abs() < f64::EPSILON,
        "{} transitions",
        after - before
    );
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_node_whose_address_was_replaced_stays_a_member(sandbox: Sandbox) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.lab.machine("ha2")?;
    let sees_ha2_at = |address: Ipv4Addr| {
        let status = ha1.status().unwrap_or_default();
        let members = status["members"].as_array().cloned().unwrap_or_default();
        members.iter().any(|member| {
            member["name"] == "ha2"
                && member["state"] == "alive"
                && member["address"] == address.to_string()
        })
    };
    let other = Ipv4Addr::new(192, 168, 56, 32);
    ha2.remove_address(ha2.address())?;
    ha2.add_address(other, 24)?;
    cluster.wait_for("ha1 to see ha2 at its new address", || sees_ha2_at(other))?;
    cluster.moves_to("ha2", |lab| lab.node("ha1")?.terminate())?;
    // The configured address comes back.
    cluster.moves_to("ha1", |_| ha1.start())?;
    ha2.add_address(ha2.address(), 24)?;
    cluster.wait_for("ha1 to see ha2 at its old address", || {
        sees_ha2_at(ha2.address())
    })?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_node_ends_to_get_its_name_when_its_address_arrives(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .nodes(1)
        .without_daemons()
        .start()?;
    let ha1 = lab.node("ha1")?;
    let address = ha1.machine().address();
    ha1.machine().remove_address(address)?;
    ha1.machine()
        .add_address(Ipv4Addr::new(192, 168, 56, 31), 24)?;
    ha1.start_with(|command| {
        command.args(["run", "--config"]).arg(ha1.config());
    })?;
    lab.wait_for("a node without an entry", WAIT_TIMEOUT, || {
        ha1.log_text().contains("node.started")
    })?;
    ha1.machine().add_address(address, 24)?;
    assert_eq!(
        ha1.wait_exit(WAIT_TIMEOUT)?.code(),
        Some(2),
        "systemd starts it again"
    );
    assert!(ha1.log_text().contains("this node is `ha1`"));
    Ok(())
}

const IPV6_VIP: Ipv6Addr = Ipv6Addr::new(0xfd56, 0, 0, 0, 0, 0, 0, 0x69);

/// A VIP with an IPv4 and an IPv6 address.
fn start_with_both(sandbox: Sandbox) -> Result<Cluster, LabError> {
    let text = DEFAULT_CONFIG.with_addresses(&format!("'192.168.56.69', '{IPV6_VIP}'"));
    Cluster::of(cluster::with_file(sandbox, text))
}

fn ipv4_clients_are_served_when_no_node_has_ipv6(sandbox: Sandbox) -> Outcome {
    let cluster = start_with_both(sandbox)?;
    let ha1 = cluster.lab.machine("ha1")?;
    let ha2 = cluster.lab.machine("ha2")?;
    ha2.set_ipv6(false)?;
    await_problem(
        &cluster.lab,
        "ha1",
        "interface_unusable",
        &["`ha2` can't hold all of `vi_1`"],
    )?;
    ha1.set_ipv6(false)?;
    await_problem(
        &cluster.lab,
        "ha2",
        "interface_unusable",
        &["`ha1` can't hold all of `vi_1`"],
    )?;
    holds_within(Duration::from_secs(2), || !has_vip(ha1) && !has_vip(ha2));
    assert!(has_vip(ha1) || has_vip(ha2), "no node has the IPv4 address");
    // The first node that can have both addresses again gets the VIP.
    cluster.moves_to("ha2", |_| {
        ha2.set_ipv6(true)?;
        ha2.add_address(ha2.ipv6(), 64)
    })?;
    cluster.wait_for("ha2 to have the IPv6 address", || {
        has_address(ha2, IPV6_VIP.into())
    })?;
    cluster.assert_one_answerer();
    Ok(())
}

fn a_node_without_ipv6_leaves_an_ipv6_vip_to_the_other_one(sandbox: Sandbox) -> Outcome {
    let cluster = start_with_both(sandbox)?;
    let node = cluster.node("ha1")?;
    let machine = cluster.lab.machine("ha1")?;
    cluster.moves_to("ha2", |_| machine.set_ipv6(false))?;
    let refused = || {
        sum(
            node,
            "chinthe_vip_transitions_total",
            &["cause=\"address_refused\""],
        )
    };
    cluster.wait_for("the reason to be counted", || {
        refused().is_ok_and(|count| count >= 1.0)
    })?;
    // ha1 has the higher priority and doesn't try to take the VIP.
    holds_within(Duration::from_secs(3), || {
        cluster.arp_monitor.holder().as_deref() != Some("ha2")
    });
    assert_eq!(cluster.arp_monitor.holder().as_deref(), Some("ha2"));
    cluster.moves_to("ha1", |_| {
        machine.set_ipv6(true)?;
        machine.add_address(machine.ipv6(), 64)
    })?;
    cluster.assert_one_answerer();
    Ok(())
}

fn an_interface_with_an_alias_in_latin_1_keeps_its_vip_until_it_goes_down(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = cluster::start(sandbox)?;
    let ha1 = cluster.node("ha1")?.machine();
    let alias: &std::ffi::OsStr = std::os::unix::ffi::OsStrExt::from_bytes(b"b\xfcro");
    ha1.command("ip")
        .args(["link", "set", INTERFACE, "alias"])
        .arg(alias)
        .succeed()?;
    // The lab's own netlink library can't read this interface any more.
    ha1.command("ip")
        .args(["address", "add", "10.7.0.1/24", "dev", INTERFACE])
        .succeed()?;
    assert!(!holds_within(FAILOVER, || !has_vip(ha1)));
    // The kernel's events about the interface have the alias, too.
    ha1.unplug()?;
    Ok(cluster.wait_for("the release", || !has_vip(ha1))?)
}
