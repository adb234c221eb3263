//! The connections of other programs on a VIP without a service. Those at `local_ports` continue
//! after a planned move, and all others get a reset. All continue through a pause.

use std::error::Error;
use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use chinthe_lab::{Machine, Node, Sandbox, TARGET_IPV6, holds_within};
use socket2::{Domain, Socket, Type};

use crate::support::cluster::{self, CHINTHE, Cluster, VIP, WAIT_TIMEOUT, has_vip, holder};
use crate::support::edit::Edit;
use crate::support::firewall::{await_spreading, drop_packets};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::host;
use crate::support::problems::{await_listed, await_none};
use crate::support::program::Program;
use crate::support::reload::{INSTALLED, install, tell};

pub(super) const TESTS: &[Test] = &[
    test_fn!(they_continue_while_the_vip_moves_on_and_returns_and_the_status_counts_them)
        .rewrites_packets(),
    test_fn!(a_program_on_the_former_holder_stays_connected_to_the_holder_through_an_upgrade)
        .rewrites_packets(),
    test_fn!(they_get_a_reset_at_the_drain_timeout_and_when_the_daemon_dies)
        .rewrites_packets()
        .long(),
    test_fn!(a_failed_check_resets_only_those_at_other_ports_also_without_a_successor)
        .rewrites_packets()
        .long(),
    test_fn!(a_failed_check_with_a_weight_resets_them_only_through_a_move).long(),
    test_fn!(those_at_other_ports_get_a_reset_when_the_holder_stops_hangs_or_dies),
    test_fn!(a_drain_prints_their_number_on_any_node_and_can_wait_for_their_end)
        .rewrites_packets()
        .long(),
    test_fn!(with_active_all_those_at_other_ports_stay_only_on_the_holder)
        .rewrites_packets()
        .long(),
    test_fn!(with_active_all_a_failed_check_takes_the_share_and_leaves_the_vip).rewrites_packets(),
    test_fn!(with_active_all_a_closed_port_takes_the_share_unless_all_nodes_have_it_closed)
        .rewrites_packets()
        .long(),
    test_fn!(they_continue_through_a_pause_of_the_network_but_not_through_a_power_off)
        .rewrites_packets()
        .long(),
    test_fn!(the_vip_leaves_a_program_that_binds_only_the_vip_and_returns_after_its_restart).long(),
    test_fn!(the_routes_of_a_draining_vip_take_only_its_own_packets)
        .rewrites_packets()
        .long(),
];

/// The ports of the programs that listen on all addresses, and on the VIP.
const ON_ALL: u16 = 5000;
const ON_VIP: u16 = 5001;
const BOTH_PORTS: &str = "local_ports = [5000, 5001]\n";
const FIRST_PORT: &str = "local_ports = [5000]\n";

/// The programs of nodes whose VIP has both IP versions.
struct Programs {
    /// For each node: the listener for all addresses, and those for the VIP's two addresses.
    listeners: Vec<[TcpListener; 3]>,
}

/// Both ends of a connection.
struct Connection {
    client: TcpStream,
    server: TcpStream,
}

impl Cluster<Programs> {
    /// Returns when only ha1 has the VIP.
    fn start(sandbox: Sandbox, nodes: usize, options: &str) -> Result<Self, Box<dyn Error>> {
        let cluster = Self::prepare(sandbox, nodes, options)?;
        cluster.await_only("ha1")?;
        Ok(cluster)
    }

    /// Starts the nodes. `options` continue the table of the VIP.
    fn prepare(sandbox: Sandbox, nodes: usize, options: &str) -> Result<Self, Box<dyn Error>> {
        let names: String = (1..=nodes)
            .map(|node| format!("nodes.ha{node} = '192.168.56.2{node}'\n"))
            .collect();
        let text = format!(
            "[cluster]\nname = 'local'\nsecret_file = '/etc/chinthe/secret'\nhang_timeout = '4s'\n\
             seeds = ['192.168.56.21', '192.168.56.22']\n{names}\
             [[vip]]\nname = 'vi_1'\naddresses = ['{VIP}', '{TARGET_IPV6}']\ninterface = 'eth1'\n\
             priority = {{ ha1 = 110 }}\npreempt_damping = false\n{options}"
        );
        install(CHINTHE)?;
        let builder = cluster::with_file(sandbox, text)
            .program(INSTALLED)
            .nodes(nodes);
        let lab = builder.without_daemons().start()?;
        let mut listeners = Vec::new();
        for node in lab.nodes() {
            set_check(node, 0)?;
            node.start()?;
            host::open(node, &[format!("tcp dport {{ {ON_ALL}, {ON_VIP} }}")])?;
            let all = || {
                Ok([
                    listen(Ipv6Addr::UNSPECIFIED, ON_ALL)?,
                    listen(VIP, ON_VIP)?,
                    listen(TARGET_IPV6, ON_VIP)?,
                ])
            };
            listeners.push(node.machine().namespace().within(all)?);
        }
        let parts = Programs { listeners };
        Ok(Self { parts, lab })
    }

    /// Also waits until no other node drains.
    fn await_only(&self, name: &str) -> Outcome {
        self.await_reported_holder(name)?;
        self.await_all("the end of the draining", |node| {
            has_vip(node.machine()) == (node.name() == name)
        })
    }

    /// Waits until all nodes give new connections to exactly these nodes.
    fn await_shares(&self, names: &[&str]) -> Outcome {
        let agrees = |node: &Node| {
            let status = node.status().unwrap_or_default();
            let shares = status["vips"][0]["shares"].as_object();
            shares.is_some_and(|shares| shares.keys().eq(names))
        };
        self.await_all(&format!("shares for {names:?}"), agrees)?;
        await_spreading(&self.lab, names)
    }

    /// Waits until the status of a node shows this number of draining connections.
    fn await_count(&self, name: &str, count: usize) -> Outcome {
        let node = self.lab.node(name)?;
        let is_shown = || {
            node.status()
                .is_ok_and(|status| status["vips"][0]["draining_connections"] == count)
        };
        Ok(self.wait_for(&format!("{name} to count {count} connections"), is_shown)?)
    }

    /// Opens four connections from a machine: over both IP versions to both programs. The node with
    /// this number has to get them.
    fn connect(&self, from: &str, node: usize) -> Result<Vec<Connection>, Box<dyn Error>> {
        let from = self.lab.machine(from)?;
        let [on_all, on_ipv4, on_ipv6] = &self.listeners[node - 1];
        let ipv4 = IpAddr::from(VIP);
        let ipv6 = IpAddr::from(TARGET_IPV6);
        let targets = [
            (ipv4, on_all),
            (ipv6, on_all),
            (ipv4, on_ipv4),
            (ipv6, on_ipv6),
        ];
        targets
            .into_iter()
            .map(|(vip, listener)| Connection::open(from, vip, listener))
            .collect()
    }
}

impl Connection {
    fn open(from: &Machine, to: IpAddr, listener: &TcpListener) -> Result<Self, Box<dyn Error>> {
        let target = (to, listener.local_addr()?.port()).into();
        let client = from
            .namespace()
            .within(|| TcpStream::connect_timeout(&target, WAIT_TIMEOUT))?;
        client.set_read_timeout(Some(WAIT_TIMEOUT))?;
        // The server's end inherits the listener's timeout.
        Ok(Self {
            client,
            server: listener.accept()?.0,
        })
    }

    fn send(&self) -> io::Result<()> {
        (&self.client).write_all(b"?")?;
        (&self.server).write_all(b"!")
    }

    fn receive(&self) -> io::Result<()> {
        (&self.server).read_exact(&mut [0])?;
        (&self.client).read_exact(&mut [0])
    }
}

fn listen(ip: impl Into<IpAddr>, port: u16) -> io::Result<TcpListener> {
    let address = SocketAddr::new(ip.into(), port);
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_freebind_v4(true)?;
    socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
    socket.bind(&address.into())?;
    socket.listen(16)?;
    Ok(socket.into())
}

/// Writes the file of the check `role`. It succeeds with 0.
fn set_check(node: &Node, number: u8) -> io::Result<()> {
    fs::write(
        node.machine().run_directory().join("role"),
        number.to_string(),
    )
}

fn assert_continue(connections: &[Connection]) {
    for connection in connections {
        let result = connection.send().and_then(|()| connection.receive());
        assert!(result.is_ok(), "{:?}: {result:?}", connection.client);
    }
}

/// Waits for the end of the connections. Their clients send nothing.
fn assert_reset(connections: &[Connection]) {
    for mut client in connections.iter().map(|connection| &connection.client) {
        let result = client.read(&mut [0]).map_err(|error| error.kind());
        assert!(
            matches!(
                result,
                Err(ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted)
            ),
            "{client:?}: {result:?}"
        );
    }
}

/// The same, and their programs have got an error, too.
fn assert_reset_on_both_ends(connections: &[Connection]) {
    assert_reset(connections);
    for mut server in connections.iter().map(|connection| &connection.server) {
        let result = server.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(result, Err(ErrorKind::ConnectionAborted), "{server:?}");
    }
}

fn they_continue_while_the_vip_moves_on_and_returns_and_the_status_counts_them(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = Cluster::<Programs>::start(sandbox, 3, BOTH_PORTS)?;
    let ha2 = cluster.lab.node("ha2")?;
    let mut open = cluster.connect("client", 1)?;
    open.extend(cluster.connect("ha1", 1)?);
    let on_new_holder = cluster.connect("ha2", 1)?;
    cluster.move_vip("ha2")?;
    assert_reset(&on_new_holder);
    assert_continue(&open);
    cluster.await_count("ha1", open.len())?;

    open.extend(cluster.connect("client", 2)?);
    // Launcher, daemon and guard are replaced while packets pass.
    let mut upgrade = ha2.command().arg("upgrade").spawn()?;
    while upgrade.try_wait()?.is_none() {
        assert_continue(&open);
    }
    assert!(upgrade.wait()?.success());
    cluster.move_vip("ha3")?;
    open.extend(cluster.connect("client", 3)?);
    assert_continue(&open);
    cluster.move_vip("ha1")?;
    assert_continue(&open);
    drop(open);
    cluster.await_only("ha1")
}

fn a_program_on_the_former_holder_stays_connected_to_the_holder_through_an_upgrade(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = Cluster::<Programs>::start(sandbox, 2, FIRST_PORT)?;
    let ha1 = cluster.lab.node("ha1")?;
    let old = cluster.connect("client", 1)?;
    cluster.move_vip("ha2")?;
    cluster.wait_for("the route to the holder", || {
        let route = ha1
            .machine()
            .command("ip")
            .args(["route", "get", &VIP.to_string()])
            .succeed();
        route.is_ok_and(|route| !route.starts_with("local"))
    })?;
    let [at_local_port, at_other_port, _] = &cluster.listeners[1];
    let own = [
        Connection::open(ha1.machine(), VIP.into(), at_local_port)?,
        Connection::open(ha1.machine(), VIP.into(), at_other_port)?,
    ];
    let mut upgrade = ha1.command().arg("upgrade").spawn()?;
    while upgrade.try_wait()?.is_none() {
        assert_continue(&own);
    }
    assert!(upgrade.wait()?.success());
    cluster.await_count("ha1", 2)?;
    assert_continue(&own);
    assert_continue(&old[..2]);

    // The rules for these clients must not outlast the draining when the VIP returns.
    cluster.move_vip("ha1")?;
    assert_reset(&own);
    assert_continue(&cluster.connect("ha1", 1)?);
    Ok(())
}

fn they_get_a_reset_at_the_drain_timeout_and_when_the_daemon_dies(sandbox: Sandbox) -> Outcome {
    let cluster =
        Cluster::<Programs>::start(sandbox, 2, &format!("{BOTH_PORTS}drain_timeout = '1s'"))?;
    let mut open = cluster.connect("client", 1)?;
    open.extend(cluster.connect("ha1", 1)?);
    cluster.move_vip("ha2")?;
    assert_reset(&open);
    cluster.await_only("ha2")?;
    let ha1 = cluster.lab.node("ha1")?;
    let cut = ha1.metric("chinthe_vip_connections_cut_total{vip=\"vi_1\"}")?;
    assert_eq!(cut, Some(open.len() as f64));

    let ha2 = cluster.lab.node("ha2")?;
    fs::write(
        ha2.config(),
        fs::read_to_string(ha2.config())?.with("vip.0.drain_timeout", "never"),
    )?;
    ha2.command().arg("reload").succeed()?;
    let open = cluster.connect("client", 2)?;
    cluster.move_vip("ha1")?;
    assert_continue(&open);
    ha2.kill9_daemon()?;
    assert_reset(&open);
    Ok(())
}

fn a_failed_check_resets_only_those_at_other_ports_also_without_a_successor(
    sandbox: Sandbox,
) -> Outcome {
    let check =
        "track = [{ check = 'role' }]\n[[check]]\nname = 'role'\nfile = '/run/chinthe/role'";
    let cluster = Cluster::<Programs>::start(sandbox, 2, &format!("{FIRST_PORT}{check}"))?;
    for (number, name) in [(1, "ha1"), (2, "ha2")] {
        cluster.await_only(name)?;
        let node = cluster.lab.node(name)?;
        let open = cluster.connect("client", number)?;
        let (named, others) = open.split_at(2);
        set_check(node, 1)?;
        assert_reset_on_both_ends(others);
        cluster.await_count(name, named.len())?;
        assert_continue(named);
        // The program of a former primary gets no new client either. One on its node is refused
        // until the ring has the successor, and then reaches that.
        let namespace = node.machine().namespace();
        match namespace.within(|| TcpStream::connect((VIP, ON_VIP))) {
            Ok(client) => {
                assert_eq!(name, "ha1", "no successor is left");
                let (_, from) = cluster.listeners[1][1].accept()?;
                assert_eq!(from, client.local_addr()?);
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionRefused),
        }
    }
    cluster.await_all("no node to have the VIP", |node| !has_vip(node.machine()))
}

fn a_failed_check_with_a_weight_resets_them_only_through_a_move(sandbox: Sandbox) -> Outcome {
    let options = "track = [{ check = 'role', weight = -20 }]\n[[check]]\nname = 'role'\nfile = '/run/chinthe/role'";
    let cluster = Cluster::<Programs>::start(sandbox, 2, options)?;
    let open = cluster.connect("client", 1)?;
    for (name, priority) in [("ha2", 80), ("ha1", 90)] {
        let node = cluster.lab.node(name)?;
        set_check(node, 1)?;
        let has_dropped = || {
            node.status()
                .is_ok_and(|status| status["vips"][0]["effective_priority"] == priority)
        };
        cluster.wait_for("the lower priority", has_dropped)?;
    }
    assert_continue(&open);
    set_check(cluster.lab.node("ha2")?, 0)?;
    assert_reset_on_both_ends(&open);
    Ok(())
}

fn those_at_other_ports_get_a_reset_when_the_holder_stops_hangs_or_dies(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = Cluster::<Programs>::start(sandbox, 2, "")?;
    let ha1 = cluster.lab.node("ha1")?;
    let ha2 = cluster.lab.node("ha2")?;
    let open = cluster.connect("client", 1)?;
    ha1.terminate()?;
    assert_reset_on_both_ends(&open);
    // A node that waits for its connections takes 30 s.
    ha1.wait_exit(WAIT_TIMEOUT / 4)?;
    ha1.start()?;
    cluster.await_only("ha1")?;

    let open = cluster.connect("client", 1)?;
    ha1.stop_daemon()?;
    cluster.wait_for("the takeover", || holder(ha2).as_deref() == Some("ha2"))?;
    ha1.cont()?;
    assert_reset_on_both_ends(&open);
    cluster.await_only("ha1")?;

    let open = cluster.connect("client", 1)?;
    ha1.kill9_daemon()?;
    assert_reset_on_both_ends(&open);
    Ok(())
}

fn a_drain_prints_their_number_on_any_node_and_can_wait_for_their_end(sandbox: Sandbox) -> Outcome {
    let cluster = Cluster::<Programs>::start(sandbox, 2, FIRST_PORT)?;
    let ha1 = cluster.lab.node("ha1")?;
    let ha2 = cluster.lab.node("ha2")?;
    let open = cluster.connect("client", 1)?;
    let output = ha2
        .command()
        .args(["drain", "--node", "ha1"])
        .exit_with(&[0])?;
    assert!(
        output.contains("open connections on ha1: 2\nnote: no spare node"),
        "{output}"
    );
    assert_eq!(ha1.status()?["vips"][0]["draining_connections"], 2);
    let mut command = ha2.command();
    command.args(["drain", "--node", "ha1", "--wait"]);
    let mut waiting = command.stdout(Stdio::piped()).spawn()?;
    assert!(!holds_within(Duration::from_secs(2), || !matches!(
        waiting.try_wait(),
        Ok(None)
    )));
    assert_continue(&open[..2]);
    drop(open);
    let output = waiting.wait_with_output()?;
    assert!(
        output.status.success() && output.stdout.ends_with(b"ha1: 0\n"),
        "{output:?}"
    );
    Ok(())
}

fn with_active_all_those_at_other_ports_stay_only_on_the_holder(sandbox: Sandbox) -> Outcome {
    let options = format!("active = 'all'\n{FIRST_PORT}drain_timeout = '1s'");
    let cluster = Cluster::<Programs>::prepare(sandbox, 2, &options)?;
    cluster.await_reported_holder("ha1")?;
    // Only the holder has a share while the other node is drained.
    tell(&cluster.lab, &["drain", "--node", "ha2"])?;
    cluster.await_shares(&["ha1"])?;
    let open = cluster.connect("client", 1)?;
    tell(&cluster.lab, &["ready", "--node", "ha2"])?;
    cluster.await_shares(&["ha1", "ha2"])?;
    cluster.move_vip("ha2")?;
    assert_reset_on_both_ends(&open[2..]);

    // The former holder still has a share, so `drain_timeout` doesn't apply.
    let has_ended = || !matches!(open[0].client.take_error(), Ok(None));
    assert!(!holds_within(Duration::from_secs(2), has_ended));
    assert_continue(&open[..2]);
    Ok(())
}

fn with_active_all_a_failed_check_takes_the_share_and_leaves_the_vip(sandbox: Sandbox) -> Outcome {
    let check = "track = [{ check = 'role', weight = -1 }]\n[[check]]\nname = 'role'\nfile = '/run/chinthe/role'";
    let cluster =
        Cluster::<Programs>::prepare(sandbox, 2, &format!("active = 'all'\n{BOTH_PORTS}{check}"))?;
    let ha1 = cluster.lab.node("ha1")?;
    let ha2 = cluster.lab.node("ha2")?;
    cluster.await_reported_holder("ha1")?;
    cluster.await_shares(&["ha1", "ha2"])?;

    set_check(ha2, 1)?;
    cluster.await_shares(&["ha1"])?;
    let mut open = cluster.connect("client", 1)?;
    set_check(ha1, 1)?;
    cluster.await_shares(&["ha1", "ha2"])?;
    set_check(ha2, 0)?;
    cluster.await_shares(&["ha2"])?;
    open.extend(cluster.connect("client", 2)?);
    assert_continue(&open);
    assert_eq!(holder(ha2).as_deref(), Some("ha1"));
    Ok(())
}

fn with_active_all_a_closed_port_takes_the_share_unless_all_nodes_have_it_closed(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("nft", "nftables") {
        return Ok(());
    }
    let cluster =
        Cluster::<Programs>::prepare(sandbox, 2, &format!("active = 'all'\n{BOTH_PORTS}"))?;
    let ha1 = cluster.lab.node("ha1")?;
    let ha2 = cluster.lab.node("ha2")?;
    cluster.await_reported_holder("ha1")?;
    cluster.await_shares(&["ha1", "ha2"])?;
    let await_status = |code, text: &str| {
        let status = || ha1.command().arg("status").exit_with(&[code]);
        let is_shown = || status().is_ok_and(|status| status.contains(text));
        cluster.wait_for(text, is_shown)
    };
    let closed = format!("ip6 daddr {TARGET_IPV6} tcp dport {ON_VIP}");

    drop_packets(ha2.machine(), "input", &closed)?;
    cluster.await_shares(&["ha1"])?;
    await_status(3, &format!("([{TARGET_IPV6}]:{ON_VIP}) on `ha2`"))?;
    assert_continue(&cluster.connect("client", 1)?);

    drop_packets(ha1.machine(), "input", &closed)?;
    cluster.await_shares(&["ha1", "ha2"])?;
    await_status(3, "`5001/tcp` of `vi_1` is down: the other nodes' test")?;

    // Clients outweigh the checks, even if only one node gets some, and their connections are short.
    let client = cluster.lab.machine("client")?;
    ha1.machine()
        .command("nft")
        .arg(format!(
            "insert rule inet fault drops ip6 saddr {} accept",
            client.ipv6()
        ))
        .succeed()?;
    let connect =
        || TcpStream::connect_timeout(&(TARGET_IPV6, ON_VIP).into(), Duration::from_millis(200));
    cluster.wait_for("a note in place of the outage", || {
        if client.namespace().within(connect).is_ok() {
            drop(cluster.listeners[0][2].accept());
        }
        let status = ha1.command().arg("status").succeed();
        status.is_ok_and(|status| status.contains("although real clients arrive"))
    })?;
    cluster.await_shares(&["ha1", "ha2"])
}

fn the_vip_leaves_a_program_that_binds_only_the_vip_and_returns_after_its_restart(
    sandbox: Sandbox,
) -> Outcome {
    let mut cluster = Cluster::<Programs>::start(sandbox, 2, BOTH_PORTS)?;
    let [_on_all, on_vip, _on_ipv6] = cluster.parts.listeners.remove(0);
    drop(on_vip);
    cluster.await_reported_holder("ha2")?;
    await_listed(
        &cluster.lab,
        "ha2",
        "path_fails",
        &["no program on `ha1`", ":5001"],
    )?;
    // As a backup, ha1 can't measure this listener. A spare whose only flaw is a mark is a note.
    await_listed(&cluster.lab, "ha2", "path_avoided", &["`ha1`"])?;
    let _on_vip = cluster
        .lab
        .machine("ha1")?
        .namespace()
        .within(|| listen(VIP, ON_VIP))?;
    cluster.await_reported_holder("ha1")?;
    await_none(&cluster.lab, &["ha1", "ha2"])
}

fn they_continue_through_a_pause_of_the_network_but_not_through_a_power_off(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = Cluster::<Programs>::start(sandbox, 2, "")?;
    let ha1 = cluster.lab.node("ha1")?;
    let ha2 = cluster.lab.node("ha2")?;
    let await_takeover = || cluster.wait_for("the takeover", || has_vip(ha2.machine()));
    let open = cluster.connect("client", 1)?;
    for loses_carrier in [false, true] {
        let on_backup = cluster.connect("ha2", 1)?;
        if loses_carrier {
            ha1.machine().unplug()?;
        } else {
            ha1.machine().cut_off(true)?;
        }
        await_takeover()?;
        let meanwhile = cluster.connect("client", 2)?;
        assert_continue(&meanwhile);
        // These packets reach the new holder.
        open.iter().try_for_each(Connection::send)?;
        assert!(!holds_within(Duration::from_millis(300), || !matches!(
            open[0].client.take_error(),
            Ok(None)
        )));
        if loses_carrier {
            ha1.machine().plug()?;
        } else {
            ha1.machine().cut_off(false)?;
        }
        open.iter().try_for_each(Connection::receive)?;
        cluster.await_only("ha1")?;
        assert_continue(&open);
        assert_reset_on_both_ends(&meanwhile);
        cluster.await_only("ha1")?;
        // Without a carrier, ha1 has released the VIP. So it returns as a backup, and ha2 is the
        // holder for a while.
        if !loses_carrier {
            assert_continue(&on_backup);
        }
    }

    let on_backup = cluster.connect("ha2", 1)?;
    ha1.power_off()?;
    await_takeover()?;
    open.iter()
        .try_for_each(|connection| (&connection.client).write_all(b"?"))?;
    assert_reset(&open);
    assert_reset(&on_backup);
    Ok(())
}

fn the_routes_of_a_draining_vip_take_only_its_own_packets(sandbox: Sandbox) -> Outcome {
    let client = "192.168.56.100";
    let other = "192.168.56.11";
    let cluster = Cluster::<Programs>::start(
        sandbox,
        2,
        &format!("{BOTH_PORTS}routes = [{{ to = 'default', via = '{client}', metric = 50 }}]"),
    )?;
    let ha1 = cluster.lab.machine("ha1")?;
    let ip = |arguments: &str| ha1.command("ip").args(arguments.split(' ')).succeed();
    ha1.remove_gateway()?;
    ip(&format!("route add default via {other} metric 100"))?;
    let rules = ip("rule")?;
    let open = cluster.connect("client", 1)?;
    cluster.move_vip("ha2")?;
    // The host's route to the client's subnet is more specific.
    assert_continue(&open);
    assert!(!ip(&format!("route get {other} from {VIP}"))?.contains("via"));
    assert!(ip(&format!("route get 198.51.100.7 from {VIP}"))?.contains(&format!("via {client} ")));
    assert!(
        ip("route get 198.51.100.7")?.contains(&format!("via {other} dev eth1 src 192.168.56.21 "))
    );
    drop(open);
    cluster.await_only("ha2")?;
    let is_clean = || ip("rule").is_ok_and(|now| now == rules);
    Ok(cluster.wait_for("the host's rules alone", is_clean)?)
}
