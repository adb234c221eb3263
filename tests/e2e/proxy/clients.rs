//! `connections`, `clients`, `block` and `--close-after`, on all nodes.

use std::error::Error;
use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, Node, Sandbox};
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};

use super::cluster_limit::start_postgres;
use crate::support::cluster::{self, CHINTHE, Cluster, VIP, WAIT_TIMEOUT, is_ready};
use crate::support::echo::{ask_within, listen_on, serve_echo};
use crate::support::edit::Edit;
use crate::support::fail2ban::Fail2ban;
use crate::support::guide;
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::{Program, WELL_OR_DEGRADED};
use crate::support::reload::{INSTALLED, change, file, install, previous_release};
use crate::support::servers::postgres_programs;

pub(super) const TESTS: &[Test] = &[
    test_fn!(any_node_lists_the_clients_of_all_and_blocks_one),
    test_fn!(a_block_reaches_a_node_that_was_off_and_outlasts_a_power_cut).long(),
    test_fn!(a_drain_closes_the_remaining_connections_of_all_nodes_after_its_time).long(),
    test_fn!(a_reload_names_the_connections_that_a_new_deny_leaves_and_keeps_blocks).long(),
    test_fn!(a_node_of_the_previous_release_is_named_and_gets_the_overrides_when_it_is_upgraded)
        .long(),
    test_fn!(the_holder_of_a_lock_in_postgres_is_found_and_blocked_from_a_standby)
        .long()
        .heavy(),
    test_fn!(fail2ban_blocks_and_unblocks_a_client_with_the_action_of_the_guide).long(),
];

const GUIDE: &str = include_str!("../../../config/guide/tasks.md");

const SERVICE: &str = "
[[service]]
name = 'db'
listen = ['0.0.0.0:81']
log = 'connections'
backend = [{ name = 'a', address = '192.168.56.11:9001' }, { name = 'b', address = '192.168.56.12:9001' }]
";

/// Two further addresses of the clients' machine.
const GREEDY: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 130);
const OTHER: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 131);

/// Starts the nodes with the further `services`, and an echo server on each web server.
fn start_with(builder: chinthe_lab::Builder, services: &str) -> Result<Cluster, Box<dyn Error>> {
    let lab = builder.without_daemons().start()?;
    for web in ["web1", "web2"] {
        serve_echo(listen_on(lab.machine(web)?, (Ipv4Addr::UNSPECIFIED, 9001))?);
    }
    for address in [GREEDY, OTHER] {
        lab.machine("client")?.add_address(address, 32)?;
    }
    for node in lab.nodes() {
        fs::write(node.config(), file(node)? + services)?;
        node.start()?;
    }
    let cluster = Cluster::watch(lab)?;
    cluster.await_all("all nodes to be well", |node| say(node, "status").is_ok())?;
    Ok(cluster)
}

fn start(sandbox: Sandbox) -> Result<Cluster, Box<dyn Error>> {
    start_with(cluster::default_cluster(sandbox), SERVICE)
}

/// Opens a connection at the node's own address, and waits for the backend's echo.
fn connect(lab: &Lab, source: Ipv4Addr, node: &Node) -> Result<TcpStream, Box<dyn Error>> {
    let target = SocketAddr::from((node.machine().address(), 81));
    let stream = lab.machine("client")?.namespace().within(|| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((source, 0)).into())?;
        socket.connect_timeout(&target.into(), WAIT_TIMEOUT)?;
        Ok(TcpStream::from(socket))
    })?;
    ask_within(&stream, WAIT_TIMEOUT)?;
    Ok(stream)
}

fn is_open(stream: &TcpStream) -> bool {
    ask_within(stream, WAIT_TIMEOUT).is_ok()
}

/// Runs a command that has to succeed. Returns all its output.
fn say(node: &Node, words: &str) -> Result<String, Box<dyn Error>> {
    Ok(node.command().args(words.split(' ')).exit_with(&[0])?)
}

fn refusal_of(node: &Node, words: &str) -> Result<String, Box<dyn Error>> {
    Ok(node.command().args(words.split(' ')).exit_with(&[1])?)
}

/// These fields of each row of `connections` or `clients`.
fn rows(node: &Node, words: &str, fields: &[&str]) -> Result<Value, Box<dyn Error>> {
    let list: Value = serde_json::from_str(&say(node, &format!("{words} --json"))?)?;
    let name = words.split(' ').next().unwrap_or_default();
    let rows = list[name].as_array().ok_or("there is no list")?.iter();
    let row = |row: &Value| {
        fields
            .iter()
            .map(|field| row[field].clone())
            .collect::<Value>()
    };
    Ok(rows.map(row).collect())
}

/// All that a local user without the token can read.
fn public_texts(node: &Node) -> Result<String, Box<dyn Error>> {
    let paths = ["", "metrics", "page/clients"].map(String::from);
    let api = [
        "status",
        "events",
        "administration",
        "clients",
        "connections",
    ]
    .map(|name| format!("api/v1/{name}"));
    let urls = paths
        .into_iter()
        .chain(api)
        .map(|path| format!("http://127.0.0.1:7781/{path}"));
    Ok(node
        .machine()
        .command("curl")
        .arg("--silent")
        .args(urls)
        .succeed()?)
}

fn any_node_lists_the_clients_of_all_and_blocks_one(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    let (lab, ha1, ha2) = (&cluster.lab, cluster.node("ha1")?, cluster.node("ha2")?);
    let greedy = [
        connect(lab, GREEDY, ha1)?,
        connect(lab, GREEDY, ha1)?,
        connect(lab, GREEDY, ha2)?,
    ];
    let other = connect(lab, OTHER, ha1)?;
    let client = |stream: &TcpStream| stream.local_addr().map(|address| address.to_string());
    assert_eq!(
        rows(ha2, "connections db", &["node"])?
            .as_array()
            .map(Vec::len),
        Some(4)
    );
    assert_eq!(
        rows(ha1, "connections db --node ha2", &["client"])?,
        json!([[client(&greedy[2])?]])
    );
    assert_eq!(
        rows(
            ha2,
            &format!("connections --client {OTHER}"),
            &["node", "client"]
        )?,
        json!([["ha1", client(&other)?]])
    );
    let at_a = rows(ha2, "connections --backend db/a --node ha1", &["backend"])?;
    assert!(
        at_a == json!([["a"]]) || at_a == json!([["a"], ["a"]]),
        "{at_a}"
    );
    for unknown in [
        "connections --backend c",
        "connections --node ha9",
        "clients bd",
        "block ::1 bd",
    ] {
        assert!(refusal_of(ha2, unknown)?.contains("there is no"));
    }

    assert!(refusal_of(ha2, "block 192.168.56.128/25")?.contains("all present clients of `db`"));
    assert!(refusal_of(ha2, "block 10.0.0.0/8")?.contains("wider than /16"));
    assert!(refusal_of(ha2, "block 10.9.3.77/3 --force")?.contains("has host bits"));
    let reply = say(ha2, &format!("block {GREEDY} --reason from-{GREEDY}"))?;
    assert_eq!(
        reply,
        format!("client {GREEDY}: blocked\nconnections ended: 3\n")
    );
    assert!(!greedy.iter().any(is_open) && is_open(&other));
    assert!(connect(lab, GREEDY, ha1).is_err());
    assert_eq!(
        rows(
            ha2,
            "clients db",
            &["address", "open", "new", "refused", "nodes"]
        )?,
        json!([[OTHER, 1, 1, 0, ["ha1"]], [GREEDY, 0, 3, 1, ["ha1", "ha2"]]])
    );
    assert!(say(ha2, "clients db")?.contains("blocked, "));
    assert!(say(ha1, "status")?.contains(&format!("client {GREEDY}  blocked")));
    cluster.wait_for("the event and the log", || {
        say(ha1, "events").is_ok_and(|events| events.contains(&format!("has blocked {GREEDY}")))
            && ha1.log_text().matches(r#"end="blocked""#).count() == 3
    })?;
    let public = public_texts(ha1)?;
    assert!(
        public.contains("client.blocked") && !public.contains("192.168.56.13"),
        "{public}"
    );
    say(ha1, &format!("unblock {GREEDY} db"))?;
    assert!(say(ha2, "status")?.contains("blocked, except in db"));
    connect(lab, GREEDY, ha2)?;

    ha2.stop_daemon()?;
    let list = say(ha1, "connections db")?;
    assert!(
        list.contains(&client(&other)?) && list.contains("`ha2` are not listed"),
        "{list}"
    );
    Ok(())
}

fn a_block_reaches_a_node_that_was_off_and_outlasts_a_power_cut(sandbox: Sandbox) -> Outcome {
    let cluster = start(sandbox)?;
    let (lab, ha1, ha2) = (&cluster.lab, cluster.node("ha1")?, cluster.node("ha2")?);
    ha2.power_off()?;
    cluster.wait_for("ha2 to count as dead", || {
        cluster::members(ha1)["ha2"] == "dead"
    })?;
    // The network has the nodes' own addresses, but not the observing client.
    say(ha1, "block 192.168.56.16/28")?;
    assert!(say(ha1, &format!("block {GREEDY} db"))?.contains("has not reached `ha2`"));
    let is_blocked = |node: &Node| -> Outcome {
        cluster.wait_for("the other client to be served", || {
            is_ready(node) && connect(lab, OTHER, node).is_ok()
        })?;
        assert!(connect(lab, GREEDY, node).is_err());
        Ok(())
    };
    ha2.power_on()?;
    is_blocked(ha2)?;
    cluster.await_all("the path checks to pass", |node| {
        node.metric(r#"chinthe_vip_path_up{vip="vi_1",service="db"}"#)
            .is_ok_and(|up| up != Some(0.0))
            && say(node, "status").is_ok()
    })?;
    lab.nodes().iter().try_for_each(Node::power_off)?;
    ha1.power_on()?;
    is_blocked(ha1)
}

fn a_drain_closes_the_remaining_connections_of_all_nodes_after_its_time(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = start(sandbox)?;
    let (lab, ha1, ha2) = (&cluster.lab, cluster.node("ha1")?, cluster.node("ha2")?);
    let open = [ha1, ha2]
        .into_iter()
        .cycle()
        .take(40)
        .map(|node| connect(lab, GREEDY, node));
    let pool = open.collect::<Result<Vec<_>, _>>()?;
    let count_open = || pool.iter().filter(|stream| is_open(stream)).count();
    say(ha2, "drain db/b --close-after 5s")?;
    say(ha1, "ready db/b")?;
    let began = Instant::now();
    assert_eq!(
        say(ha2, "maint db/a --close-after 5s")?,
        "db/a: maint, close after 5s\n"
    );
    say(ha1, "upgrade")?;
    lab.wait_for("the first reset", 2 * WAIT_TIMEOUT, || count_open() < 40)?;
    assert!(began.elapsed() >= Duration::from_secs(5));
    cluster.wait_for("the last reset", || count_open() == 20)?;
    say(ha1, "drain db/b --wait --close-after 0s --force")?;
    assert_eq!(count_open(), 0);
    Ok(())
}

fn a_reload_names_the_connections_that_a_new_deny_leaves_and_keeps_blocks(
    sandbox: Sandbox,
) -> Outcome {
    let cluster = start(sandbox)?;
    let (lab, ha1, ha2) = (&cluster.lab, cluster.node("ha1")?, cluster.node("ha2")?);
    let open = [
        connect(lab, GREEDY, ha1)?,
        connect(lab, GREEDY, ha2)?,
        connect(lab, OTHER, ha1)?,
    ];
    let denying = file(ha2)?.with_options("service.1", &format!("deny = ['{GREEDY}']"));
    let reply = change(ha2, &denying)?;
    let advice = format!("`chinthe block {GREEDY} db`");
    assert!(
        reply.contains("stay open: 2\n") && reply.contains(&advice),
        "{reply}"
    );
    assert!(open.iter().all(is_open));
    assert!(!say(ha2, "reload")?.contains("stay open"));

    say(ha1, &format!("block {GREEDY} db"))?;
    fs::write(ha2.config(), denying.with("service.1.name", "database"))?;
    assert!(refusal_of(ha2, "reload")?.contains("loses these blocks"));
    Ok(())
}

fn a_node_of_the_previous_release_is_named_and_gets_the_overrides_when_it_is_upgraded(
    sandbox: Sandbox,
) -> Outcome {
    let Some(previous) = previous_release() else {
        return Ok(());
    };
    install(&previous)?;
    let cluster = start_with(
        cluster::default_cluster(sandbox).program(INSTALLED),
        SERVICE,
    )?;
    let (ha1, ha2) = (cluster.node("ha1")?, cluster.node("ha2")?);
    install(CHINTHE)?;
    say(ha2, "upgrade")?;
    cluster.wait_for("ha2 to know the version of ha1", || {
        say(ha2, "clients")
            .is_ok_and(|list| list.contains("`ha1` are not listed: it runs another version"))
    })?;
    let refusal = refusal_of(ha2, &format!("block {GREEDY}"))?;
    assert!(
        refusal.contains("is set, but `ha1` runs another version"),
        "{refusal}"
    );
    assert!(say(ha2, "status")?.contains(&GREEDY.to_string()));
    assert!(!say(ha1, "status")?.contains(&GREEDY.to_string()));
    let refusal = refusal_of(ha1, "weight db/a 7")?;
    assert!(
        refusal.contains("is set, but `ha2` has not confirmed"),
        "{refusal}"
    );
    say(ha1, "upgrade")?;
    cluster.wait_for("the block on ha1", || {
        let status = ha1.command().arg("status").exit_with(WELL_OR_DEGRADED);
        status.is_ok_and(|status| status.contains(&GREEDY.to_string()))
    })?;
    assert!(connect(&cluster.lab, GREEDY, ha1).is_err());
    cluster.wait_for("all overrides and events on both nodes", || {
        [ha1, ha2].into_iter().all(|node| {
            let has = |command, text| say(node, command).is_ok_and(|one| one.contains(text));
            has("status", "weight 7")
                && has("events", "client.blocked")
                && has("events", "override.set")
        })
    })?;
    Ok(())
}

/// A session of psql.
struct Psql(Child);

impl Psql {
    fn open(lab: &Lab, machine: &str, host: Ipv4Addr) -> Result<Self, Box<dyn Error>> {
        let mut psql = lab.machine(machine)?.command("psql");
        psql.args(["-qAtX", "-U", "postgres", "-h", &host.to_string()]);
        Ok(Self(
            psql.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?,
        ))
    }

    fn send(&mut self, query: &str) -> io::Result<()> {
        writeln!(self.0.stdin.as_mut().expect("it is piped"), "{query}")
    }

    /// Reads a result, which has one row.
    fn read(&mut self) -> io::Result<String> {
        let mut line = String::new();
        BufReader::new(self.0.stdout.as_mut().expect("it is piped")).read_line(&mut line)?;
        Ok(line.trim_end().to_owned())
    }

    fn ask(&mut self, query: &str) -> io::Result<String> {
        self.send(query)?;
        self.read()
    }
}

fn the_holder_of_a_lock_in_postgres_is_found_and_blocked_from_a_standby(
    sandbox: Sandbox,
) -> Outcome {
    let Some(programs) =
        postgres_programs().filter(|_| is_installed("pg_ctlcluster", "postgresql"))
    else {
        return Ok(());
    };
    if sandbox.user_namespace() {
        println!("skipped: PostgreSQL needs a second user, which only root can provide");
        return Ok(());
    }
    let cluster = start_with(cluster::default_cluster(sandbox).nodes(4), "")?;
    let lab = &cluster.lab;
    start_postgres(&cluster, &programs, 5432)?;
    let service = "[[service]]\nname = 'db'\nlisten = ['5432']\nbackend = [{ name = 'pg', address = '192.168.56.11:5432' }]";
    for node in lab.nodes() {
        change(node, &(file(node)? + service))?;
    }
    let (standby, serving) = lab.nodes().split_last().ok_or("there is no node")?;
    let mut others = Vec::new();
    for node in serving {
        others.push(Psql::open(lab, "client", node.machine().address())?);
    }
    let mut holder = Psql::open(lab, "web2", serving[1].machine().address())?;
    assert_eq!(holder.ask("SELECT 1 FROM pg_advisory_lock(7);")?, "1");
    let mut waiter = Psql::open(lab, "client", VIP)?;
    waiter.send("SELECT 1 FROM pg_advisory_lock(7);")?;

    let query = guide::block(GUIDE, "## Who holds", "sql")
        .trim_end()
        .trim_end_matches(';');
    let query = format!("SELECT coalesce(max(seen_as), '') FROM ({query}) AS blockers;");
    let mut seen_as = String::new();
    lab.wait_for("the blocking row", WAIT_TIMEOUT, || {
        seen_as = others[0].ask(&query).unwrap_or_default();
        !seen_as.is_empty()
    })?;
    let list = say(standby, "connections db")?;
    let mut listed = list
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    let row = listed.find(|row| row.contains(&&*seen_as)).ok_or(&*list)?;
    let client = row[1].parse::<SocketAddr>()?.ip();
    assert_eq!(client, lab.machine("web2")?.address());

    let began = Instant::now();
    assert!(say(standby, &format!("block {client} db"))?.contains("connections ended: 1"));
    assert_eq!(waiter.read()?, "1");
    let took = began.elapsed();
    eprintln!("the lock was free after {took:?}");
    assert!(took < Duration::from_secs(2));
    for other in &mut others {
        assert_eq!(other.ask("SELECT 2;")?, "2");
    }
    Ok(())
}

fn fail2ban_blocks_and_unblocks_a_client_with_the_action_of_the_guide(sandbox: Sandbox) -> Outcome {
    if !is_installed("fail2ban-server", "fail2ban") {
        return Ok(());
    }
    let cluster = start(sandbox)?;
    let (lab, ha1, ha2) = (&cluster.lab, cluster.node("ha1")?, cluster.node("ha2")?);
    let fail2ban = Fail2ban::install(lab, ha2, &[("myweb", "1h")])?;
    fail2ban.start()?;

    let open = connect(lab, GREEDY, ha1)?;
    fail2ban.log_failure("myweb", GREEDY)?;
    lab.wait_for("the block", 3 * WAIT_TIMEOUT, || !is_open(&open))?;
    assert!(connect(lab, GREEDY, ha1).is_err());
    let block = ha1.status()?["overrides"][0].clone();
    assert!(
        block["until"].is_string() && block["reason"] == "fail2ban: myweb",
        "{block}"
    );
    assert_eq!(block["owner"], "socket:fail2ban-myweb");
    say(ha1, &format!("block {GREEDY}"))?;
    fail2ban.ask(&["unban", &GREEDY.to_string()])?;
    cluster.wait_for("only the operator's block", || {
        let status = ha1.status();
        status.is_ok_and(|one| {
            one["overrides"]
                .as_array()
                .is_some_and(|all| all.len() == 1)
        })
    })?;
    assert!(connect(lab, GREEDY, ha1).is_err());
    say(ha1, &format!("unblock {GREEDY}"))?;
    Ok(cluster.wait_for("the end of the block", || connect(lab, GREEDY, ha1).is_ok())?)
}
