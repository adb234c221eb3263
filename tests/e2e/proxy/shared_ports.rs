//! Backends on the nodes that have the VIP's port at all addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use chinthe_lab::{Lab, Node, Sandbox, TARGET_IPV6};

use crate::support::cluster::{self, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT, has_vip};
use crate::support::echo::{ask, serve_number, serve_udp};
use crate::support::edit::Edit;
use crate::support::firewall::save_rules;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::reload::change;
use crate::support::reload::tell;

pub(super) const TESTS: &[Test] =
    &[
        test_fn!(the_vip_balances_to_backends_that_have_its_port_at_all_addresses_of_the_nodes)
            .rewrites_packets(),
    ];

const PORT: u16 = 6443;

/// Starts a backend for TCP and UDP that answers each byte with the last character of the node's
/// name.
fn serve(node: &Node) -> io::Result<()> {
    let any = (Ipv6Addr::UNSPECIFIED, PORT);
    let (listener, socket) = node
        .machine()
        .namespace()
        .within(|| Ok((TcpListener::bind(any)?, UdpSocket::bind(any)?)))?;
    let name = node.name().as_bytes()[2];
    serve_number(listener, move |_| name);
    serve_udp(socket, move |_| vec![name]);
    Ok(())
}

/// Waits until clients on a machine reach both backends through each address of the VIP, with each
/// protocol.
fn await_both(lab: &Lab, machine: &str) -> Outcome {
    let namespace = lab.machine(machine)?.namespace();
    let timeout = Duration::from_secs(1);
    let by_tcp = |to: SocketAddr| {
        let stream = TcpStream::connect_timeout(&to, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        ask(&stream, b'?')
    };
    let by_udp = |to: SocketAddr| {
        let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket
            .connect(to)
            .and_then(|()| socket.set_read_timeout(Some(timeout)))?;
        let mut answer = [0];
        socket
            .send(b"?")
            .and_then(|_| socket.recv(&mut answer))
            .map(|_| answer[0])
    };
    for to in [(VIP, PORT).into(), (TARGET_IPV6, PORT).into()] {
        for is_tcp in [true, false] {
            let answers = || {
                (0..4)
                    .map(|_| if is_tcp { by_tcp(to) } else { by_udp(to) })
                    .collect()
            };
            let has_both = || {
                namespace
                    .within(answers)
                    .is_ok_and(|seen: BTreeSet<u8>| seen.len() == 2)
            };
            lab.wait_for(
                &format!("both backends at {to} from {machine}, TCP: {is_tcp}"),
                WAIT_TIMEOUT,
                has_both,
            )?;
        }
    }
    Ok(())
}

fn the_vip_balances_to_backends_that_have_its_port_at_all_addresses_of_the_nodes(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let (cluster, _) = DEFAULT_CONFIG.split_once("track =").ok_or("no track")?;
    let cluster = cluster.with_addresses(&format!("'{VIP}', '{TARGET_IPV6}'"));
    let service = |protocol| {
        format!(
            "[[service]]\nname = '{protocol}'\nprotocol = '{protocol}'\nlisten = ['{VIP}:{PORT}', '[::]:{PORT}']\n\
             share_port = true\ncheck = {{ interval = '100ms' }}\n\
             backend = [{{ name = 'a', address = '192.168.56.21:{PORT}' }}, {{ name = 'b', address = '192.168.56.22:{PORT}' }}]\n"
        )
    };
    let lab = cluster::with_file(sandbox, cluster.clone() + &service("tcp")).start()?;
    let ha1 = lab.node("ha1")?;
    let ha2 = lab.node("ha2")?;
    lab.wait_for("ha1 to hold the VIP", WAIT_TIMEOUT, || {
        cluster::holder(ha2).as_deref() == Some("ha1")
    })?;
    // Each backend starts after the TCP service, and before the UDP service.
    for node in [ha1, ha2] {
        serve(node)?;
        change(
            node,
            &[cluster.clone(), service("tcp"), service("udp")].concat(),
        )?;
    }
    await_both(&lab, "client")?;
    await_both(&lab, "ha1")?;

    let saved = save_rules(&lab, ha1)?;
    for words in [&["flush", "ruleset"], &["--file", &saved]] {
        ha1.machine().command("nft").args(words).succeed()?;
        await_both(&lab, "client")?;
    }
    ha1.command().arg("upgrade").succeed()?;
    await_both(&lab, "client")?;

    let stream = lab
        .machine("client")?
        .namespace()
        .within(|| TcpStream::connect((VIP, PORT)))?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let backend = ask(&stream, b'?')?;
    tell(&lab, &["move", "vi_1", "ha2"])?;
    lab.wait_for("ha2 to hold the VIP", WAIT_TIMEOUT, || {
        has_vip(ha2.machine())
    })?;
    await_both(&lab, "client")?;
    assert_eq!(
        ask(&stream, b'?')?,
        backend,
        "the connection continues on the old holder"
    );
    drop(stream);
    ha1.terminate()?;
    ha1.wait_exit(WAIT_TIMEOUT)?;
    assert!(
        !ha1.machine()
            .command("nft")
            .args(["list", "tables"])
            .succeed()?
            .contains("chinthe")
    );
    Ok(())
}
