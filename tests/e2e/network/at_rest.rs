//! While nothing changes, a node commits no nftables transaction. Its tables still apply only as
//! long as it runs.

use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use chinthe_lab::{ConfigSource, SESSIONS_PORT, Sandbox, TARGET_IPV6, holds_within};
use rustix::process::{Signal, kill_process};
use socket2::{Domain, Protocol, Socket, Type};

use crate::support::cluster::{self, Cluster, VIP, has_vip};
use crate::support::firewall::{await_spreading, await_table, nft, save_rules};
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::nftables::{await_rest, generation};
use crate::support::reload::tell;

pub(super) const TESTS: &[Test] = &[
    test_fn!(holding_draining_and_absent_nodes_commit_nothing).rewrites_packets(),
    test_fn!(nodes_that_all_serve_commit_nothing_and_their_rules_end_with_them)
        .rewrites_packets()
        .long(),
    test_fn!(kernel_forwarding_commits_nothing_for_stray_segments).long(),
    test_fn!(transactions_renew_the_rules_if_the_host_drops_the_renewal_packets)
        .rewrites_packets()
        .long(),
    test_fn!(the_tables_are_repaired_after_lost_events).heavy(),
];

/// Longer than any rule lasts without a renewal, with the default `hang_timeout`.
const LIFETIME: Duration = Duration::from_secs(8);

/// Moves the VIP from ha1 with open connections, which have to outlast `wait`.
fn drain_during(cluster: &Cluster, wait: impl FnOnce() -> Outcome) -> Outcome {
    let sessions = cluster.lab.sessions(2)?;
    cluster.moves_to("ha2", |lab| tell(lab, &["move", "vi_1", "ha2"]))?;
    wait()?;
    cluster.await_progress(&sessions)?;
    assert_eq!(sessions.finish().survived, 2);
    cluster.assert_one_answerer();
    Ok(())
}

fn holding_draining_and_absent_nodes_commit_nothing(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(
        cluster::default_cluster(sandbox)
            .nodes(3)
            .config(ConfigSource::Proxied),
    )?;
    drain_during(&cluster, || await_rest(&cluster.lab, LIFETIME))
}

fn nodes_that_all_serve_commit_nothing_and_their_rules_end_with_them(sandbox: Sandbox) -> Outcome {
    let lab = cluster::default_cluster(sandbox)
        .config(ConfigSource::AllActive)
        .start()?;
    await_spreading(&lab, &["ha1", "ha2"])?;
    let cluster = Cluster::observed(
        lab.client(cluster::requests_to((VIP, 80)))?,
        lab.arp_monitor(VIP)?,
        lab,
    );
    await_rest(&cluster.lab, LIFETIME)?;
    let ha2 = cluster.node("ha2")?;
    assert!(has_vip(ha2.machine()));
    cluster.assert_one_answerer();

    ha2.stop_both()?;
    cluster.wait_for("the lease to end", || !has_vip(ha2.machine()))?;
    cluster.assert_one_answerer();
    let since = Instant::now();
    ha2.machine().add_address(VIP, 32)?;
    let is_visible = || cluster.arp_monitor.last_answer("ha2") > Some(since);
    Ok(cluster
        .lab
        .wait_for("the end of the hiding", LIFETIME, is_visible)?)
}

fn kernel_forwarding_commits_nothing_for_stray_segments(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Kernel))?;
    let ha1 = cluster.lab.machine("ha1")?;
    await_rest(&cluster.lab, Duration::from_secs(3))?;
    let before = generation(ha1)?;
    for (vip, set) in [(IpAddr::from(VIP), "lost4"), (TARGET_IPV6.into(), "lost6")] {
        let target = SocketAddr::new(vip, 0);
        let open = || Socket::new(Domain::for_address(target), Type::RAW, Some(Protocol::TCP));
        let socket = cluster.lab.machine("client")?.namespace().within(open)?;
        // An ACK from port 5000.
        let segment = [5000, SESSIONS_PORT, 0, 1, 0, 1, 0x5010, 1000, 0, 0].map(u16::to_be_bytes);
        socket.send_to(&segment.concat(), &target.into())?;
        cluster.wait_for("the verdict", || {
            nft(ha1, &["list set inet chinthe", set]).is_ok_and(|set| set.contains(" . 5000 . "))
        })?;
    }
    await_rest(&cluster.lab, Duration::from_secs(3))?;
    assert_eq!(generation(ha1)?, before);
    for set in ["unknown4", "unknown6"] {
        assert!(!nft(ha1, &["list set inet chinthe", set])?.contains(" . 5000 . "));
    }
    Ok(())
}

fn transactions_renew_the_rules_if_the_host_drops_the_renewal_packets(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::of(cluster::default_cluster(sandbox).config(ConfigSource::Proxied))?;
    let strict = "table netdev strict { chain first { \
                  type filter hook ingress device lo priority -2000; meta l4proto tcp accept; drop; }; }";
    for node in cluster.lab.nodes() {
        nft(node.machine(), &[strict])?;
    }
    let ha2 = cluster.lab.machine("ha2")?;
    drain_during(&cluster, || {
        assert!(!holds_within(LIFETIME, || !has_vip(ha2)));
        assert!(nft(ha2, &["list set netdev chinthe held"])?.contains("elements"));
        Ok(())
    })
}

fn the_tables_are_repaired_after_lost_events(sandbox: Sandbox) -> Outcome {
    if sandbox.user_namespace() {
        println!("skipped: in a user namespace nft can't load a large set");
        return Ok(());
    }
    let cluster = Cluster::of(
        cluster::default_cluster(sandbox)
            .config(ConfigSource::Kernel)
            .hang_timeout(Duration::from_secs(10)),
    )?;
    let ha2 = cluster.node("ha2")?;
    let machine = ha2.machine();
    let path = save_rules(&cluster.lab, ha2)?;
    // The events of these elements fill the sockets, so the kernel drops those of `changes`.
    let load_unnoticed = |table: &str, changes: &str| -> Outcome {
        let mut text = format!("table ip {table} {{ set numbers {{ type mark; elements = {{ 0");
        for number in 1..12_000 {
            write!(text, ",\n{number} comment \"{number:120}\"")?;
        }
        fs::write(&path, format!("{text} }}; }}; }}\n{changes}\n"))?;
        let readers = [ha2.guard()?, ha2.forwarder()?];
        let send = |signal| {
            readers
                .iter()
                .try_for_each(|pid| kill_process(*pid, signal))
        };
        send(Signal::STOP)?;
        nft(machine, &["--file", &path])?;
        Ok(send(Signal::CONT)?)
    };
    await_rest(&cluster.lab, Duration::from_secs(3))?;
    let before = generation(machine)?;
    load_unnoticed("large1", "")?;
    await_rest(&cluster.lab, Duration::from_secs(1))?;
    assert_eq!(
        generation(machine)?,
        before + 1,
        "intact tables were written"
    );

    load_unnoticed(
        "large2",
        "delete table inet chinthe_messages; flush set inet chinthe vips4; flush chain netdev chinthe incoming",
    )?;
    await_table(&cluster, ha2, "chinthe_messages")?;
    for (command, content) in [
        ("list set inet chinthe vips4", "elements"),
        ("list chain netdev chinthe incoming", "vmap"),
    ] {
        let is_back = || nft(machine, &[command]).is_ok_and(|text| text.contains(content));
        cluster.wait_for(command, is_back)?;
    }
    Ok(())
}
