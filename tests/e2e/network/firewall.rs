//! The host's firewall beside the rules of chinthe: listings, saved copies, reloads, and a host
//! that forwards packets.

use std::error::Error;
use std::fs;
use std::io::Write;
use std::net::UdpSocket;
use std::process::Stdio;
use std::time::Instant;

use chinthe_lab::{ConfigSource, Exchange, ExchangeFailure, Machine, Node, Sandbox, Sessions};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::support::cluster::{self, Cluster, VIP};
use crate::support::echo::assert_all_survive;
use crate::support::edit::Edit;
use crate::support::firewall::{await_table, nft, save_rules};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;
use crate::support::reload::tell;
use crate::support::reload::{change, file};

pub(super) const TESTS: &[Test] = &[
    test_fn!(forwarded_connections_continue_while_saved_listings_are_loaded).long(),
    test_fn!(draining_connections_continue_while_saved_listings_are_loaded)
        .rewrites_packets()
        .long(),
    test_fn!(rules_for_a_service_that_is_not_forwarded_any_more_are_removed).long(),
    test_fn!(no_client_is_refused_while_a_service_changes_its_forwarding),
    test_fn!(a_service_can_return_to_the_proxy_before_the_kernel_has_its_rules).long(),
    test_fn!(an_old_holder_whose_rules_are_refused_ends_the_draining)
        .rewrites_packets()
        .long(),
    test_fn!(an_old_holder_neither_forwards_nor_answers_late_packets)
        .rewrites_packets()
        .long(),
    test_fn!(an_output_chain_that_drops_draining_connections_is_reported_and_they_get_a_reset)
        .rewrites_packets()
        .long(),
];

const CONNECTIONS: usize = 20;

/// The tables of chinthe, without the spare ones.
fn tables(machine: &Machine) -> Vec<String> {
    let all = nft(machine, &["list", "tables"]).expect("nft starts");
    all.lines()
        .filter(|line| line.ends_with(" chinthe"))
        .map(str::to_owned)
        .collect()
}

/// Removes all rules of both nodes, and then loads what they had before.
fn reload_firewalls(cluster: &Cluster, sessions: &Sessions) -> Outcome {
    for node in cluster.lab.nodes() {
        let saved = save_rules(&cluster.lab, node)?;
        for words in [&["flush", "ruleset"], &["--file", &saved]] {
            nft(node.machine(), words)?;
            cluster.await_progress(sessions)?;
        }
    }
    Ok(())
}

/// Kills a process of a node, and waits for the next one.
fn replace(cluster: &Cluster, process: impl Fn() -> Option<Pid>) -> Outcome {
    let old = process().ok_or("the process does not run")?;
    kill_process(old, Signal::KILL)?;
    let is_replaced = || test_kill_process(old).is_err() && process().is_some();
    Ok(cluster.wait_for("another process", is_replaced)?)
}

/// The kernel's number for a spare table. It changes if the table is removed and added again.
fn spare_handle(node: &Node, family: &str) -> Result<String, Box<dyn Error>> {
    let listing = nft(node.machine(), &["--handle", "list", "ruleset", family])?;
    let line = listing
        .lines()
        .find(|line| line.contains("chinthe_spare"))
        .ok_or("no spare table")?;
    let (_, rest) = line.split_once("# handle ").ok_or("no handle")?;
    Ok(rest.chars().take_while(char::is_ascii_digit).collect())
}

fn forwarded_connections_continue_while_saved_listings_are_loaded(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Kernel))?;
    let ha1 = cluster.node("ha1")?;
    let mut monitor = ha1
        .machine()
        .command("nft")
        .arg("monitor")
        .stdout(Stdio::null())
        .spawn()?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    let began = Instant::now();
    reload_firewalls(&cluster, &sessions)?;

    let spare = || spare_handle(ha1, "inet");
    let before = spare()?;
    ha1.command().arg("upgrade").succeed()?;
    assert_eq!(spare()?, before, "after an upgrade");
    replace(&cluster, || ha1.forwarder().ok())?;
    assert_eq!(spare()?, before, "after a killed forwarder");
    // A stopped forwarder can't install its rules again, so the time without them is as long as the
    // test needs.
    kill_process(ha1.forwarder()?, Signal::STOP)?;
    nft(ha1.machine(), &["flush", "ruleset"])?;
    cluster.await_progress(&sessions)?;
    let flushed = Instant::now();
    cluster.wait_for("a new client to be served", || {
        cluster.client.answered_since(flushed)
    })?;
    kill_process(ha1.forwarder()?, Signal::CONT)?;
    await_table(&cluster, ha1, "inet chinthe\n")?;
    assert_eq!(monitor.try_wait()?, None, "`nft monitor` has ended");
    monitor.kill().and_then(|()| monitor.wait())?;
    let failed: Vec<_> = cluster
        .client
        .exchanges(began)
        .into_iter()
        .filter(|exchange| exchange.outcome.is_err())
        .collect();
    assert!(failed.is_empty(), "{failed:?}");
    assert_all_survive(sessions);
    Ok(())
}

fn draining_connections_continue_while_saved_listings_are_loaded(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Proxied))?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    await_table(&cluster, ha1, "arp chinthe_spare")?;
    await_table(&cluster, ha2, "ip6 chinthe_spare")?;
    reload_firewalls(&cluster, &sessions)?;

    let before = spare_handle(ha2, "ip6")?;
    ha2.command().arg("upgrade").succeed()?;
    replace(&cluster, || ha2.guard().ok())?;
    assert_eq!(
        spare_handle(ha2, "ip6")?,
        before,
        "after an upgrade and a killed guard"
    );
    nft(ha2.machine(), &["flush", "ruleset"])?;
    cluster.await_progress(&sessions)?;
    assert_all_survive(sessions);
    cluster.assert_one_answerer();
    Ok(())
}

fn no_client_is_refused_while_a_service_changes_its_forwarding(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(
        cluster::default_cluster(sandbox)
            .nodes(1)
            .config(ConfigSource::Kernel),
    )?;
    let ha1 = cluster.node("ha1")?;
    let began = Instant::now();
    change(ha1, &file(ha1)?.with("service.*.forward", "proxy"))?;
    cluster.wait_for("the forwarder's end", || {
        ha1.processes("forwarder").is_empty()
    })?;
    change(ha1, &file(ha1)?.with("service.*.forward", "kernel"))?;
    await_table(&cluster, ha1, "inet chinthe_spare")?;
    cluster.await_home()?;
    let is_refused =
        |exchange: &&Exchange| matches!(exchange.outcome, Err(ExchangeFailure::Refused));
    assert_eq!(
        cluster
            .client
            .exchanges(began)
            .iter()
            .filter(is_refused)
            .count(),
        0
    );
    Ok(())
}

fn a_service_can_return_to_the_proxy_before_the_kernel_has_its_rules(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(
        cluster::default_cluster(sandbox)
            .nodes(1)
            .config(ConfigSource::Kernel),
    )?;
    let ha1 = cluster.node("ha1")?;
    let kernel = file(ha1)?;
    let proxy = kernel.with("service.*.forward", "proxy");
    change(ha1, &proxy)?;
    cluster.wait_for("the forwarder's end", || {
        ha1.processes("forwarder").is_empty()
    })?;
    let began = Instant::now();
    for _ in 0..10 {
        for config in [&kernel, &proxy] {
            fs::write(ha1.config(), config)?;
            ha1.command().arg("reload").succeed()?;
        }
    }
    cluster.wait_for("the forwarder's end", || {
        ha1.processes("forwarder").is_empty()
    })?;
    cluster.await_home()?;
    let is_refused =
        |exchange: &&Exchange| matches!(exchange.outcome, Err(ExchangeFailure::Refused));
    assert_eq!(
        cluster
            .client
            .exchanges(began)
            .iter()
            .filter(is_refused)
            .count(),
        0
    );
    Ok(())
}

fn rules_for_a_service_that_is_not_forwarded_any_more_are_removed(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Kernel))?;
    let ha1 = cluster.node("ha1")?;
    let saved = save_rules(&cluster.lab, ha1)?;
    let await_removal = || {
        let has_only_fence = || tables(ha1.machine()) == ["table netdev chinthe"];
        cluster.wait_for("the removal of the rules", has_only_fence)
    };

    // The reload does not wait for a forwarder that hangs.
    let forwarder = ha1.forwarder()?;
    kill_process(forwarder, Signal::STOP)?;
    change(ha1, &file(ha1)?.with("service.*.forward", "proxy"))?;
    cluster.wait_for("the forwarder's end", || {
        test_kill_process(forwarder).is_err()
    })?;
    await_removal()?;

    nft(ha1.machine(), &["--file", &saved])?;
    await_removal()?;

    ha1.kill9_both()?;
    save_rules(&cluster.lab, ha1)
        .and_then(|_| nft(ha1.machine(), &["add", "table", "inet", "chinthe"]))?;
    ha1.start()?;
    await_removal()?;
    change(cluster.node("ha2")?, &file(ha1)?)?;
    Ok(cluster.await_home()?)
}

fn an_old_holder_whose_rules_are_refused_ends_the_draining(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Proxied))?;
    let ha1 = cluster.node("ha1")?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;

    // The guard can replace a table of another shape.
    let other_shape = "delete table arp chinthe; add table arp chinthe; \
                       add chain arp chinthe output { type filter hook input priority 7; }";
    nft(ha1.machine(), &[other_shape])?;
    let is_replaced = || {
        nft(ha1.machine(), &["list", "table", "arp", "chinthe"])
            .is_ok_and(|rules| rules.contains("drop"))
    };
    cluster.wait_for("the table to be replaced", is_replaced)?;
    cluster.await_progress(&sessions)?;

    // It can't replace one that another process owns.
    let mut owner = ha1
        .machine()
        .command("nft")
        .arg("--interactive")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    let mut input = owner.stdin.take().ok_or("nft has no input")?;
    writeln!(
        input,
        "delete table arp chinthe; add table arp chinthe {{ flags owner; }}"
    )?;
    cluster.await_drained()?;
    drop(input);
    assert!(owner.wait()?.success());
    cluster.assert_one_answerer();
    Ok(())
}

fn an_output_chain_that_drops_draining_connections_is_reported_and_they_get_a_reset(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Proxied))?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    let is_reported_by = |node: &Node| {
        node.status()
            .is_ok_and(|status| status["problems"].to_string().contains("draining_blocked"))
    };
    // Half of the connections have IPv4. Their packets pass, and must not hide the others.
    let strict = "add chain inet firewall output { type filter hook output priority filter; policy drop; }; \
                  add rule inet firewall output ct state new,established,related accept; \
                  add rule inet firewall output meta nfproto ipv4 ct state untracked accept";
    nft(ha2.machine(), &[strict])?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    cluster.wait_for("both nodes to report it", || {
        is_reported_by(ha1) && is_reported_by(ha2)
    })?;

    cluster.await_drained()?;
    let survivors = sessions.finish();
    assert_eq!(survivors.survived, 0);
    assert!(is_reported_by(ha2), "the problem outlasts the connections");

    // The rule of the hint.
    nft(
        ha2.machine(),
        &["add rule inet firewall output ct state untracked accept"],
    )?;
    cluster.moves_to("ha1", |lab| tell(lab, &["move", "vi_1", "ha1"]))?;
    let sessions = cluster.lab.sessions(CONNECTIONS)?;
    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    cluster.await_progress(&sessions)?;
    let is_forgotten = || !is_reported_by(ha1) && !is_reported_by(ha2);
    cluster.wait_for("the problem to end", is_forgotten)?;
    assert_all_survive(sessions);
    Ok(())
}

/// A counter of the machine's kernel, by its line and its name in `/proc/net/snmp`.
fn counter(machine: &Machine, line: &str, name: &str) -> Result<u64, Box<dyn Error>> {
    let text = machine
        .namespace()
        .within(|| fs::read_to_string("/proc/thread-self/net/snmp"))?;
    let mut lines = text
        .lines()
        .filter(|found| found.starts_with(line))
        .map(str::split_whitespace);
    let (names, values) = lines.next().zip(lines.next()).ok_or("no such line")?;
    Ok(names
        .zip(values)
        .find(|(found, _)| *found == name)
        .ok_or("no such counter")?
        .1
        .parse()?)
}

fn an_old_holder_neither_forwards_nor_answers_late_packets(sandbox: Sandbox) -> Outcome {
    let mut cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Proxied))?;
    cluster.parts.client.finish();
    let ha1 = cluster.lab.machine("ha1")?;
    let sender = cluster.lab.machine("web1")?;
    ha1.namespace()
        .within(|| fs::write("/proc/sys/net/ipv4/ip_forward", "1"))?;
    // This machine misses the announcements of the new holder.
    let mac = ha1.mac().map(|byte| format!("{byte:02x}")).join(":");
    let entry = [
        "neighbour",
        "replace",
        &VIP.to_string(),
        "lladdr",
        &mac,
        "dev",
        "eth1",
    ];
    sender.command("ip").args(entry).succeed()?;
    let socket = sender.namespace().within(|| UdpSocket::bind("0.0.0.0:0"))?;
    let counters = || -> Result<_, Box<dyn Error>> {
        Ok([
            counter(ha1, "Ip:", "ForwDatagrams")?,
            counter(ha1, "Icmp:", "OutTimeExcds")?,
            counter(ha1, "Icmp:", "OutRedirects")?,
        ])
    };
    let before = counters()?;

    tell(&cluster.lab, &["move", "vi_1", "ha2"])?;
    cluster.wait_for("the move", || {
        cluster.arp_monitor.holder().as_deref() == Some("ha2")
    })?;
    cluster.await_drained()?;
    // A packet without a further hop, a client's own one, and one from the ring.
    for time_to_live in [1, 64, 130] {
        socket.set_ttl(time_to_live)?;
        socket.send_to(b"late", (VIP, 9))?;
    }
    cluster.wait_for("the end of the rules", || {
        tables(ha1) == ["table netdev chinthe"]
    })?;
    assert_eq!(counters()?, before);
    Ok(())
}
