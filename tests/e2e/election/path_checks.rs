//! Path checks: what `status` says, and where the VIP goes, when clients can't reach a service.

use std::error::Error;
use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use chinthe_lab::{ClientPlan, Lab, Sandbox, holds_within};
use rustix::process::{Signal, kill_process};

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT, sum};
use crate::support::echo::listen_on;
use crate::support::edit::Edit;
use crate::support::firewall::{accept_packets, drop_packets};
use crate::support::guide;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::host;
use crate::support::problems::{await_listed, await_none, await_problem};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_holder_with_a_closed_port_is_named_and_replaced_until_the_port_is_open),
    test_fn!(a_node_that_rejects_a_port_of_only_the_vip_is_a_problem_until_it_answers).long(),
    test_fn!(a_stranger_who_imitates_the_check_of_a_backup_gets_no_connection).long(),
    test_fn!(a_firewall_that_blocks_only_the_checks_is_a_note_and_moves_nothing).long(),
    test_fn!(a_port_that_fails_only_at_the_vip_moves_nothing_while_another_one_answers).long(),
    test_fn!(another_node_is_tried_only_when_the_last_old_client_is_no_longer_served).long(),
    test_fn!(a_closed_udp_port_of_a_backup_and_a_backend_that_refuses_the_vip_are_named).long(),
    test_fn!(a_holder_that_forwards_nothing_to_one_backend_is_named_and_stays).long(),
    test_fn!(a_service_whose_backends_fail_a_check_is_named_before_they_are_down).long(),
    test_fn!(an_old_holder_with_open_connections_checks_the_new_one)
        .rewrites_packets()
        .long(),
    test_fn!(an_old_holder_with_open_connections_replaces_one_that_forwards_no_ipv4)
        .rewrites_packets()
        .long(),
    test_fn!(an_old_holder_with_open_connections_replaces_one_that_forwards_no_ipv6)
        .rewrites_packets()
        .long(),
    test_fn!(no_counter_and_no_order_of_backends_shows_the_checks).long(),
    test_fn!(a_hung_guard_or_forwarder_is_replaced_on_the_holder_and_on_a_backup).long(),
];

const GUIDE: &str = include_str!("../../../config/guide/vips.md");

/// Two more services: one that the kernel forwards, and one for UDP.
const SERVICES: &str = "
[[service]]
name = 'direct'
listen = ['0.0.0.0:81']
forward = 'kernel'
backend = [{ name = 'web1', address = '192.168.56.11:80' }, { name = 'web2', address = '192.168.56.12:80' }]
[[service]]
name = 'dns'
listen = ['0.0.0.0:5353', '0.0.0.0:53']
protocol = 'udp'
check = { type = 'none' }
backend = [{ name = 'web1', address = '192.168.56.11:53' }]
";

/// Starts two nodes, and waits until the backup has checked all services.
fn start(sandbox: Sandbox) -> Result<Lab, Box<dyn Error>> {
    let lab = cluster::with_file(sandbox, [DEFAULT_CONFIG, SERVICES].concat()).start()?;
    let ha2 = lab.node("ha2")?;
    lab.wait_for("three path checks", WAIT_TIMEOUT, || {
        sum(ha2, "chinthe_vip_path_up", &[]).is_ok_and(|up| up > 2.5)
    })?;
    await_none(&lab, &["ha1", "ha2"])?;
    Ok(lab)
}

fn a_holder_with_a_closed_port_is_named_and_replaced_until_the_port_is_open(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = Cluster::watch(start(sandbox)?)?;
    let ha2 = cluster.node("ha2")?;
    cluster.wait_for("`explain` to show the check", || {
        ha2.command()
            .args(["explain", "vi_1"])
            .succeed()
            .is_ok_and(|text| text.contains("path check succeeds from ha2"))
    })?;
    let ha1 = cluster.lab.machine("ha1")?;
    guide::run(ha1, guide::block(GUIDE, "Close port 80", "sh"))?;
    cluster.await_holder("ha2", WAIT_TIMEOUT)?;
    for node in ["ha1", "ha2"] {
        await_problem(
            &cluster.lab,
            node,
            "path_fails",
            &["`ha2` can't reach `myweb` on `ha1` (192.168.56.21:80)"],
        )?;
        await_problem(
            &cluster.lab,
            node,
            "path_fails",
            &["firewall of `ha1`", "`fault drops`", "80/tcp"],
        )?;
    }
    await_listed(
        &cluster.lab,
        "ha2",
        "path_avoided",
        &["`vi_1` does not return to `ha1`"],
    )?;
    assert!(
        ha2.log_text()
            .contains("can't reach `myweb` through `vi_1` (192.168.56.69:80) on `ha1`")
    );
    let status = ha2.command().arg("status").exit_with(&[3])?;
    guide::assert_printed(guide::block(GUIDE, "Close port 80", "text"), &status);
    assert!(status.contains("There is 1 problem."), "{status}");
    guide::run(ha1, guide::block(GUIDE, "Open the port again", "sh"))?;
    cluster.await_home()?;
    cluster.assert_one_answerer();
    await_none(&cluster.lab, &["ha1", "ha2"])
}

/// At the node's own address, such a port refuses connections with and without the firewall.
fn a_node_that_rejects_a_port_of_only_the_vip_is_a_problem_until_it_answers(
    sandbox: Sandbox,
) -> Outcome {
    let file = DEFAULT_CONFIG.with("service.0.listen.0", "192.168.56.69:80");
    let cluster = Cluster::of(cluster::with_file(sandbox, file))?;
    let ha1 = cluster.node("ha1")?;
    let ha2 = cluster.node("ha2")?;
    cluster.wait_for("a path check", || {
        sum(ha2, "chinthe_vip_path_up", &[]).is_ok_and(|up| up > 0.5)
    })?;
    let nft = |script: &str| ha1.machine().command("nft").arg(script).succeed();
    nft(
        "table ip host { chain in { type filter hook input priority 10; tcp dport 80 reject with tcp reset; }; }",
    )?;
    cluster.await_holder("ha2", WAIT_TIMEOUT * 2)?;
    let words = ["192.168.56.69:80 when `ha1` held `vi_1`"];
    await_problem(&cluster.lab, "ha2", "path_fails", &words)?;
    ha2.command().arg("status").exit_with(&[3])?;
    nft("delete table ip host")?;
    ha1.command().args(["move", "vi_1", "ha1"]).succeed()?;
    ha1.command().args(["move", "vi_1", "--home"]).succeed()?;
    await_none(&cluster.lab, &["ha1", "ha2"])
}

fn a_firewall_that_blocks_only_the_checks_is_a_note_and_moves_nothing(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::watch(start(sandbox)?)?;
    let holds = || {
        cluster
            .node("ha2")
            .map(|node| node.log_text().matches("vip.acquired").count())
    };
    let before = holds()?;
    for node in cluster.lab.nodes() {
        drop_packets(
            node.machine(),
            "input",
            "ip saddr { 192.168.56.21, 192.168.56.22 } tcp dport 80",
        )?;
    }
    // Through the VIP the clients outweigh the checks. At the nodes' own addresses, all nodes are
    // alike.
    for address in ["192.168.56.69:80", "192.168.56.21:80", "192.168.56.22:80"] {
        await_listed(
            &cluster.lab,
            "ha1",
            "path_check_blocked",
            &["`myweb`", address],
        )?;
    }
    let is_well = || {
        cluster
            .lab
            .nodes()
            .iter()
            .all(|node| node.command().arg("status").succeed().is_ok())
    };
    cluster.wait_for("a status that is well", is_well)?;
    assert_eq!(holds()?, before);
    Ok(())
}

fn a_port_that_fails_only_at_the_vip_moves_nothing_while_another_one_answers(
    sandbox: Sandbox,
) -> Outcome {
    let lab = start(sandbox)?;
    let moves = || -> f64 {
        let of = |node| {
            sum(
                node,
                "chinthe_vip_transitions_total",
                &["cause=\"path_failed\""],
            )
            .unwrap_or(f64::NAN)
        };
        lab.nodes().iter().map(of).sum()
    };
    lab.nodes().iter().try_for_each(|node| {
        drop_packets(
            node.machine(),
            "forward",
            "ct original ip daddr 192.168.56.69",
        )
    })?;
    for node in ["ha1", "ha2"] {
        await_problem(
            &lab,
            node,
            "path_fails",
            &["`ha2` can't reach `direct` through `vi_1`", "on `ha1`"],
        )?;
    }
    // A holder waits half a second before a hand-over.
    assert!(!holds_within(Duration::from_secs(2), || moves() > 0.5));
    assert_eq!(
        lab.node("ha2")?
            .metric("chinthe_vip_path_up{vip=\"vi_1\",service=\"direct\"}")?,
        Some(0.0)
    );
    for node in lab.nodes() {
        fs::write(
            node.config(),
            fs::read_to_string(node.config())?.with_options("service.1", "path_check = false"),
        )?;
    }
    lab.node("ha1")?
        .command()
        .args(["reload", "--cluster"])
        .succeed()?;
    await_none(&lab, &["ha1", "ha2"])
}

fn another_node_is_tried_only_when_the_last_old_client_is_no_longer_served(
    sandbox: Sandbox,
) -> Outcome {
    let lab = cluster::default_cluster(sandbox).start()?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    lab.wait_for("a path check", WAIT_TIMEOUT, || {
        sum(ha2, "chinthe_vip_path_up", &[]).is_ok_and(|up| up > 0.5)
    })?;
    host::open(ha1, &["tcp dport 2222".into()])?;
    let program = listen_on(ha1.machine(), (VIP, 2222))?;
    let mut client = lab
        .machine("client")?
        .namespace()
        .within(|| TcpStream::connect((VIP, 2222)))?;
    let _session = program.accept()?;
    drop_packets(
        ha1.machine(),
        "input",
        &format!("ip daddr {VIP} tcp dport 80"),
    )?;
    lab.wait_for("a failed path check", WAIT_TIMEOUT, || {
        client.write_all(b".").is_ok()
            && ha2
                .log_text()
                .contains("can't reach `myweb` through `vi_1`")
    })?;
    let has_moved = holds_within(Duration::from_secs(3), || {
        client.write_all(b".").is_err() || cluster::has_vip(ha2.machine())
    });
    assert!(!has_moved);

    lab.wait_for("the speculative move to ha2", WAIT_TIMEOUT * 2, || {
        cluster::has_vip(ha2.machine())
    })?;
    await_listed(
        &lab,
        "ha1",
        "path_avoided",
        &["`vi_1` does not return to `ha1`"],
    )?;
    accept_packets(ha1.machine())?;
    // A spare whose only flaw is a mark is a note, and a drain to it succeeds with a warning.
    lab.wait_for("a status without problems", WAIT_TIMEOUT, || {
        ha1.command().arg("status").succeed().is_ok()
    })?;
    let output = ha1
        .command()
        .args(["drain", "--node", "ha2"])
        .exit_with(&[0])?;
    assert!(
        output.contains("warning: `ha1` is the next node"),
        "{output}"
    );
    ha1.command().args(["ready", "--node", "ha2"]).succeed()?;
    await_none(&lab, &["ha1", "ha2"])
}

fn a_closed_udp_port_of_a_backup_and_a_backend_that_refuses_the_vip_are_named(
    sandbox: Sandbox,
) -> Outcome {
    let lab = start(sandbox)?;
    drop_packets(lab.machine("ha2")?, "input", "udp dport 53")?;
    drop_packets(lab.machine("web2")?, "input", &format!("ip saddr {VIP}"))?;
    for node in ["ha1", "ha2"] {
        await_problem(
            &lab,
            node,
            "path_fails",
            &["`ha1` can't reach `dns` on `ha2` (192.168.56.22:53)"],
        )?;
        await_problem(
            &lab,
            node,
            "path_fails",
            &["backend 192.168.56.12:80 of `direct` from 192.168.56.69"],
        )?;
    }
    assert_eq!(cluster::holder(lab.node("ha2")?).as_deref(), Some("ha1"));
    ["ha2", "web2"]
        .into_iter()
        .try_for_each(|name| accept_packets(lab.machine(name)?))?;
    await_none(&lab, &["ha1", "ha2"])
}

fn a_holder_that_forwards_nothing_to_one_backend_is_named_and_stays(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    drop_packets(lab.machine("ha1")?, "forward", "ip daddr 192.168.56.11")?;
    for node in ["ha1", "ha2"] {
        await_problem(
            &lab,
            node,
            "path_fails",
            &[
                "`direct` through `vi_1`",
                "on `ha1`: some of the test connections",
            ],
        )?;
    }
    accept_packets(lab.machine("ha1")?)?;
    await_none(&lab, &["ha1", "ha2"])?;
    assert!(!lab.node("ha1")?.log_text().contains("vip.released"));
    Ok(())
}

fn a_service_whose_backends_fail_a_check_is_named_before_they_are_down(
    sandbox: Sandbox,
) -> Outcome {
    let service = "[[service]]\nname = 'patient'\nlisten = ['0.0.0.0:81']\ncheck = { fall = 100 }\n\
                   backend = [{ name = 'web1', address = '192.168.56.11:80' }]\n";
    let lab = cluster::with_file(sandbox, [DEFAULT_CONFIG, service].concat()).start()?;
    await_none(&lab, &["ha1", "ha2"])?;
    drop_packets(lab.machine("web1")?, "input", "tcp dport 80")?;
    await_problem(
        &lab,
        "ha1",
        "service_without_backend",
        &["`patient`", "`web1` has failed its last health check"],
    )?;
    accept_packets(lab.machine("web1")?)?;
    await_none(&lab, &["ha1", "ha2"])
}

fn an_old_holder_with_open_connections_checks_the_new_one(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    let ha1 = lab.node("ha1")?;
    let _open = lab
        .machine("client")?
        .namespace()
        .within(|| TcpStream::connect((VIP, 80)))?;
    ha1.command().args(["drain", "--node", "ha1"]).succeed()?;
    drop_packets(
        lab.machine("ha2")?,
        "input",
        &format!("ip daddr {VIP} tcp dport 80"),
    )?;
    await_problem(
        &lab,
        "ha2",
        "path_fails",
        &["`ha1` can't reach `myweb` through `vi_1`"],
    )?;
    accept_packets(lab.machine("ha2")?)?;
    await_none(&lab, &["ha1", "ha2"])?;
    assert_eq!(
        ha1.metric("chinthe_vip_draining_connections{vip=\"vi_1\"}")?,
        Some(1.0)
    );
    Ok(())
}

fn an_old_holder_with_open_connections_replaces_one_that_forwards_no_ipv4(
    sandbox: Sandbox,
) -> Outcome {
    break_forwarding_beside_old_connection(sandbox, "0.0.0.0:81", "192.168.56.11:8081")
}

fn an_old_holder_with_open_connections_replaces_one_that_forwards_no_ipv6(
    sandbox: Sandbox,
) -> Outcome {
    break_forwarding_beside_old_connection(sandbox, "[::]:81", "[fd56::11]:8081")
}

fn break_forwarding_beside_old_connection(
    sandbox: Sandbox,
    listen: &str,
    backend: &str,
) -> Outcome {
    let text = DEFAULT_CONFIG.replacen(
        "address = \"192.168.56.69\"",
        "addresses = ['192.168.56.69/24', 'fd56::69/64']",
        1,
    );
    assert_ne!(text, DEFAULT_CONFIG);
    let service = format!(
        "[[service]]\nname = 'direct'\nlisten = ['{listen}']\nforward = 'kernel'\n\
         backend = [{{ name = 'web1', address = '{backend}' }}]\n"
    );
    let cluster = Cluster::of(cluster::with_file(sandbox, text + &service))?;
    let (ha1, ha2) = (cluster.node("ha1")?, cluster.node("ha2")?);
    let web1 = cluster.lab.machine("web1")?.namespace();
    let _backend = web1.within(|| std::net::TcpListener::bind(backend))?;
    let client = cluster.lab.machine("client")?.namespace();
    let _open = client.within(|| TcpStream::connect((VIP, 80)))?;
    cluster.move_vip("ha2")?;
    cluster.wait_for("the old holder's check of `direct`", || {
        sum(ha1, "chinthe_vip_path_up", &["service=\"direct\""]).is_ok_and(|up| up > 0.5)
    })?;
    assert_eq!(
        ha1.metric("chinthe_vip_draining_connections{vip=\"vi_1\"}")?,
        Some(1.0)
    );
    drop_packets(ha2.machine(), "forward", "tcp dport 8081")?;
    Ok(cluster.await_holder("ha1", WAIT_TIMEOUT)?)
}

fn no_counter_and_no_order_of_backends_shows_the_checks(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox)?;
    let began = Instant::now();
    let interval = Duration::from_millis(400);
    let mut client = lab.client(ClientPlan {
        target: (VIP, 81).into(),
        interval,
        timeout: WAIT_TIMEOUT,
    })?;
    lab.wait_for("ten answers", WAIT_TIMEOUT, || {
        client.total().answered() >= 10
    })?;
    client.finish();
    let backends: Vec<_> = client
        .exchanges(began)
        .into_iter()
        .map(|exchange| exchange.outcome)
        .collect();
    assert!(
        backends.windows(2).all(|pair| pair[0] != pair[1]),
        "{backends:?}"
    );
    for node in lab.nodes() {
        for service in ["service=\"myweb\"", "service=\"dns\""] {
            assert_eq!(
                sum(node, "chinthe_service_connections_total", &[service])? as u64,
                0,
                "{service}"
            );
        }
    }
    let counted = || sum(&lab.nodes()[0], "chinthe_service_connections_total", &[]).ok();
    Ok(lab.wait_for(
        "the client's connections to be counted",
        WAIT_TIMEOUT,
        || counted() == Some(client.total().answered() as f64),
    )?)
}

fn a_hung_guard_or_forwarder_is_replaced_on_the_holder_and_on_a_backup(
    sandbox: Sandbox,
) -> Outcome {
    let lab = start(sandbox)?;
    let processes = || {
        lab.nodes()
            .iter()
            .flat_map(|node| ["guard", "forwarder"].map(|role| node.processes(role)))
    };
    let hung: Vec<_> = processes().flatten().collect();
    assert_eq!(hung.len(), 4);
    hung.iter()
        .try_for_each(|process| kill_process(*process, Signal::STOP))?;
    lab.wait_for("new processes", WAIT_TIMEOUT, || {
        processes().all(|ids| matches!(ids[..], [id] if !hung.contains(&id)))
    })?;
    await_none(&lab, &["ha1", "ha2"])
}

fn a_stranger_who_imitates_the_check_of_a_backup_gets_no_connection(sandbox: Sandbox) -> Outcome {
    use chinthe_wire::path_check::{HOP_LIMIT, PORTS};
    use socket2::{Domain, Socket, Type};
    use std::io::{ErrorKind, Read};
    use std::net::SocketAddr;

    let lab = start(sandbox)?;
    let backup = SocketAddr::from((lab.machine("ha2")?.address(), 81));
    let mut socket = lab
        .machine("client")?
        .namespace()
        .within(|| Socket::new(Domain::IPV4, Type::STREAM, None))?;
    socket.set_ttl_v4(HOP_LIMIT.into())?;
    socket.bind(&SocketAddr::from(([0; 4], *PORTS.start())).into())?;
    socket.connect_timeout(&backup.into(), WAIT_TIMEOUT)?;
    socket.send(b"GET / HTTP/1.0\r\n\r\n")?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    assert_eq!(
        socket.read(&mut [0]).map_err(|error| error.kind()),
        Err(ErrorKind::WouldBlock)
    );
    Ok(())
}
