//! The recipe for `MariaDB` Galera, with its command-line client.

use std::error::Error;
use std::fs;
use std::process::{Command, Stdio};

use chinthe_lab::{Lab, Node, Sandbox};

use super::beside_haproxy::Database;
use super::client::{Client, work_through};
use super::{await_well, install, is_root, machines, move_vip, read, serve, wait_for};
use crate::support::firewall::{accept_packets, drop_packets};
use crate::support::harness::{Outcome, is_installed};
use crate::support::host;
use crate::support::program::Program;

/// In place of the distribution's files, which name the directories. The sizes are small, because
/// the files are in memory.
const SERVER: &str = "[mariadbd]
user = mysql
datadir = /run/chinthe/mysql
socket = /run/chinthe/mysql/mysql.sock
innodb_log_file_size = 8M
innodb_buffer_pool_size = 32M
wsrep_provider_options = gcache.size=8M
!include /run/chinthe/galera.cnf
";

const DEFAULTS: &str = "--defaults-file=/run/chinthe/my.cnf";

const SHOP: &str = "CREATE DATABASE shop; CREATE TABLE shop.numbers (n integer PRIMARY KEY); \
                    CREATE TABLE shop.counter (id integer PRIMARY KEY, n integer); \
                    INSERT INTO shop.counter VALUES (1, 0); \
                    CREATE USER shop IDENTIFIED BY 'shop'; GRANT ALL ON shop.* TO shop";

/// The client of an application.
const CLIENT: &str = "mariadb --no-defaults --host=192.168.56.69 --user=shop --password=shop --skip-column-names shop";

/// Starts the three servers, but no daemon. `None` if the test can't run here.
fn start_servers(sandbox: Sandbox) -> Result<Option<Lab>, Box<dyn Error>> {
    if !is_installed("mariadbd", "mariadb-server") || !is_root(&sandbox) {
        return Ok(None);
    }
    let lab = machines(sandbox, "galera", 0)?;
    for node in lab.nodes() {
        let machine = node.machine();
        install(machine, "galera/galera.cnf")?;
        install(machine, "galera/galera-is-synced")?;
        fs::write(machine.run_directory().join("my.cnf"), SERVER)?;
        machine
            .command("install")
            .args(["-d", "-o", "mysql", "/run/chinthe/mysql"])
            .succeed()?;
        host::open(node, &["tcp dport { 4444, 4567, 4568 }".into()])?;
    }
    let [ha1, ha2, ha3] = lab.nodes() else {
        return Err("the recipe has three nodes".into());
    };
    ha1.machine()
        .command("mariadb-install-db")
        .args([DEFAULTS, "--skip-test-db"])
        .succeed()?;
    start_server(&lab, ha1, &["--wsrep-new-cluster"])?;
    as_root(ha1, &format!("{}{SHOP}", read("galera/users.sql")?)).succeed()?;
    for node in [ha2, ha3] {
        start_server(&lab, node, &[])?;
    }
    Ok(Some(lab))
}

pub(super) fn has_one_writer_and_keeps_every_acknowledged_write(sandbox: Sandbox) -> Outcome {
    let Some(lab) = start_servers(sandbox)? else {
        return Ok(());
    };
    let [ha1, ha2, _] = lab.nodes() else {
        return Err("the recipe has three nodes".into());
    };
    lab.nodes().iter().try_for_each(Node::start)?;
    await_well(&lab)?;
    let deadlocks = lab.logs().join("deadlocks");
    let insert = "INSERT INTO numbers VALUES ($NUMBER); SELECT @@wsrep_node_name";
    let writer = Client::start(&lab, "writer", &format!("{CLIENT} -e \"{insert}\""))?;
    let query = |statement: &str| -> Result<Command, Box<dyn Error>> {
        let mut command = lab.machine("client")?.command("timeout");
        command
            .arg("200")
            .args(CLIENT.split(' '))
            .args(["-e", statement]);
        Ok(command)
    };
    writer.await_answers(["ha1".into()])?;

    // The server still accepts logins, so only the recipe's script notices this fault.
    work_through(
        &[&writer],
        "the writer is cut off from the other servers",
        || {
            drop_packets(
                ha1.machine(),
                "input",
                "tcp sport 4567 drop; tcp dport 4567",
            )
        },
    )?;
    writer.await_answers(["ha2".into()])?;
    let session = query("SELECT SLEEP(190)")?
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    wait_for("the session", || {
        let processes = as_root(ha2, "SHOW PROCESSLIST").succeed()?;
        processes
            .contains("SLEEP")
            .then_some(())
            .ok_or(processes.into())
    })?;
    work_through(&[&writer], "it returns", || {
        accept_packets(ha1.machine())?;
        await_well(&lab).map(drop)
    })?;
    writer.await_answers(["ha2".into()])?;
    // Each client changes the same row, so one at a second writer would get a deadlock.
    let update = "UPDATE counter SET n = n + 1";
    let script = format!(
        "! {CLIENT} -e \"{update}\" 2>&1 | grep Deadlock >> {}",
        deadlocks.display()
    );
    let rivals = [
        Client::start(&lab, "first", &script)?,
        Client::start(&lab, "second", &script)?,
    ];
    work_through(
        &[&writer, &rivals[0], &rivals[1]],
        "an operator switches back",
        || {
            ha2.command().args(["switch", "writer/ha1"]).succeed()?;
            Ok(())
        },
    )?;
    drop(rivals);
    assert_eq!(fs::read_to_string(&deadlocks)?, "");
    writer.await_answers(["ha1".into()])?;
    assert_eq!(
        session.wait_with_output()?.status.code(),
        Some(1),
        "the former writer has kept a session"
    );

    move_vip(&lab, "galera", ha1)?;
    work_through(
        &[&writer],
        "the writer, which also holds the VIP, loses its power",
        || Ok(ha1.power_off()?),
    )?;
    writer.await_answers(["ha2".into()])?;
    writer.assert_nothing_lost(|| {
        Ok(query("SET wsrep_sync_wait = 1; SELECT n FROM numbers")?.succeed()?)
    })
}

pub(super) fn has_one_writer_and_frees_sessions_as_early_as_haproxy(sandbox: Sandbox) -> Outcome {
    let Some(lab) = start_servers(sandbox)?.filter(|_| is_installed("haproxy", "haproxy")) else {
        return Ok(());
    };
    let [ha1, ha2, ha3] = lab.nodes() else {
        return Err("the recipe has three nodes".into());
    };
    let database = Database {
        section: "  option mysql-check user chinthe post-41
  server ha1 192.168.56.21:3306 check on-marked-up shutdown-backup-sessions
  server ha2 192.168.56.22:3306 check backup
",
        vip: "galera",
        port: 3306,
        client: &|host, port| format!("{CLIENT} --unbuffered --host={host} --port={port}"),
        server: "@@wsrep_node_address",
        sleep: "SLEEP",
        table: "CREATE TABLE IF NOT EXISTS writes (id SERIAL PRIMARY KEY, n integer, server text, \
                at datetime(6) DEFAULT NOW(6));",
    };
    database.start_nodes(&lab)?;
    let address = |node: &Node| node.machine().address().to_string();
    let writers = database.work_through_faults(&lab, [ha1, ha3], |writer| {
        as_root(ha1, "SHUTDOWN").succeed()?;
        writer.await_answers([address(ha2)])?;
        start_server(&lab, ha1, &[])
    })?;
    assert_eq!(writers, [ha1, ha2, ha1, ha2].map(address));
    Ok(())
}

/// Starts a server, and waits until it has all data.
fn start_server(lab: &Lab, node: &Node, options: &[&str]) -> Outcome {
    serve(
        lab,
        node,
        "mariadb",
        node.machine()
            .command("mariadbd")
            .arg(DEFAULTS)
            .args(options),
    )?;
    wait_for("the server to join", || {
        let state = as_root(node, "SHOW STATUS LIKE 'wsrep_local_state_comment'").succeed()?;
        state.contains("Synced").then_some(()).ok_or(state.into())
    })
}

fn as_root(node: &Node, statements: &str) -> Command {
    let mut command = node.machine().command("mariadb");
    command.args([
        "--no-defaults",
        "--socket=/run/chinthe/mysql/mysql.sock",
        "-e",
        statements,
    ]);
    command
}
