//! The recipe for `PostgreSQL`, with Patroni, etcd and psql.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use chinthe_lab::{Lab, Node, Sandbox, holds_within};
use rustix::process::{Pid, Signal, kill_process};

use super::beside_haproxy::Database;
use super::client::{Client, work_through};
use super::{await_well, is_root, machines, move_vip, read_for, serve, start_etcd, wait_for};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, is_installed};
use crate::support::host;
use crate::support::program::Program;
use crate::support::servers::{as_postgres, postgres_programs};

/// Longer than the idle timeouts of 50 s that most files of HAProxy have.
const IDLE_SECONDS: u32 = 52;

/// A little more than twice the `loop_wait` of the recipe.
const TWO_ROUNDS: Duration = Duration::from_secs(5);

/// Starts etcd and Patroni, but no daemon. Also returns the directory of psql. `None` if the test
/// can't run here.
fn start_servers(sandbox: Sandbox) -> Result<Option<(Lab, PathBuf)>, Box<dyn Error>> {
    let needs = [
        ("patroni", "patroni"),
        ("etcd", "etcd-server"),
        ("pg_ctlcluster", "postgresql"),
        ("curl", "curl"),
    ];
    let is_possible = needs
        .iter()
        .all(|(program, package)| is_installed(program, package))
        && is_root(&sandbox);
    let Some(programs) = postgres_programs().filter(|_| is_possible) else {
        return Ok(None);
    };
    let lab = machines(sandbox, "patroni", 0)?;
    for node in lab.nodes() {
        host::open(node, &["tcp dport { 2379, 2380, 5432, 8008 }".into()])?;
        start_etcd(&lab, node)?;
        start_patroni(&lab, node, &programs)?;
    }
    Ok(Some((lab, programs)))
}

fn psql(programs: &Path, host: &str, port: u16) -> String {
    let server = format!("host={host} port={port} user=postgres password=change-me");
    format!(
        "{}/psql -XAtq -v ON_ERROR_STOP=1 '{server}'",
        programs.display()
    )
}

pub(super) fn keeps_every_acknowledged_write_and_idle_sessions(sandbox: Sandbox) -> Outcome {
    let Some((lab, programs)) = start_servers(sandbox)? else {
        return Ok(());
    };
    lab.nodes().iter().try_for_each(Node::start)?;
    let psql = |host: &str, port: u16, arguments: &str| {
        format!("{} {arguments}", psql(&programs, host, port))
    };
    let at_vip =
        |port, statement: &str| psql("192.168.56.69", port, &format!("-c \"{statement}\""));
    let shell = |script: String| -> Result<Command, Box<dyn Error>> {
        let mut command = lab.machine("client")?.command("sh");
        command.args(["-c", &script]);
        Ok(command)
    };
    let [primary, standby, other] = await_roles(&lab)?;
    await_well(&lab)?;
    wait_for("the table", || {
        Ok(shell(at_vip(
            5000,
            "CREATE TABLE IF NOT EXISTS numbers (n integer)",
        ))?
        .succeed()?)
    })?;
    let insert = "INSERT INTO numbers VALUES ($NUMBER) RETURNING inet_server_addr()";
    let writer = Client::start(&lab, "writer", &at_vip(5000, insert))?;
    let reader = Client::start(&lab, "reader", &at_vip(5001, "SELECT inet_server_addr()"))?;
    let address = |node: &Node| node.machine().address().to_string();
    writer.await_answers([address(primary)])?;
    reader.await_answers([address(standby), address(other)])?;

    work_through(&[&writer, &reader], "a switchover", || {
        let mut patronictl = primary.machine().command("patronictl");
        patronictl.args(["-c", "/run/chinthe/patroni.yml", "switchover", "--force"]);
        patronictl.args(["--candidate", standby.name()]);
        // Patroni refuses a candidate that answers late.
        wait_for("the switchover", || {
            if !has_role(standby, "primary") {
                patronictl.succeed()?;
            }
            has_role(standby, "primary")
                .then_some(())
                .ok_or("the replica is not promoted".into())
        })
    })?;
    writer.await_answers([address(standby)])?;

    let [.., replica] = await_roles(&lab)?;
    work_through(
        &[&writer, &reader],
        "a replica's PostgreSQL is killed",
        || {
            let file = fs::read_to_string(
                replica
                    .machine()
                    .run_directory()
                    .join("patroni/postmaster.pid"),
            )?;
            let process = Pid::from_raw(file.lines().next().unwrap_or_default().parse()?)
                .ok_or("no process")?;
            Ok(kill_process(process, Signal::KILL)?)
        },
    )?;

    let [primary, _, other] = await_roles(&lab)?;
    move_vip(&lab, "postgres", primary)?;
    // A session at each replica, through a node that keeps its power. One of the two stays a
    // replica.
    let idle =
        format!("-c 'SELECT inet_server_addr()' -c '\\! sleep {IDLE_SECONDS}' -c 'SELECT 1'");
    let lost_replicas = || {
        other
            .log_text()
            .matches("backend.down service=\"replicas\"")
            .count()
    };
    let lost_before = lost_replicas();
    let mut sessions = BTreeMap::new();
    wait_for("a session at each replica", || {
        let mut command = shell(psql(&address(other), 5001, &idle))?;
        let output = command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?
            .stdout
            .ok_or("no output")?;
        let mut lines = BufReader::new(output).lines();
        sessions.insert(lines.next().ok_or("no answer")??, lines);
        (sessions.len() == 2)
            .then_some(())
            .ok_or("only one replica answers".into())
    })?;
    work_through(
        &[&writer, &reader],
        "the primary, which also holds the VIP, loses its power",
        || Ok(primary.power_off()?),
    )?;
    writer.assert_nothing_lost(|| Ok(shell(at_vip(5000, "SELECT n FROM numbers"))?.succeed()?))?;
    let has_survived = sessions.values_mut().any(|lines| lines.next().is_some());
    // On an overloaded machine the health check of the remaining replica can fail, too. That
    // rightly closes its session.
    assert!(
        has_survived || lost_replicas() > lost_before + 1,
        "both idle sessions have ended"
    );
    Ok(())
}

pub(super) fn has_one_writer_and_frees_sessions_as_early_as_haproxy(sandbox: Sandbox) -> Outcome {
    let Some((lab, programs)) =
        start_servers(sandbox)?.filter(|_| is_installed("haproxy", "haproxy"))
    else {
        return Ok(());
    };
    let database = Database {
        section: "  option httpchk GET /primary
  server ha1 192.168.56.21:5432 check port 8008
  server ha2 192.168.56.22:5432 check port 8008
  server ha3 192.168.56.23:5432 check port 8008
",
        vip: "postgres",
        port: 5432,
        client: &|host, port| psql(&programs, host, port),
        server: "host(inet_server_addr())",
        sleep: "pg_sleep",
        table: "CREATE TABLE IF NOT EXISTS writes (n integer, server text, at timestamptz DEFAULT now());",
    };
    database.start_nodes(&lab)?;
    let [primary, standby, other] = await_roles(&lab)?;
    let writers = database.work_through_faults(&lab, [primary, other], |_| {
        let mut patronictl = primary.machine().command("patronictl");
        patronictl.args([
            "-c",
            "/run/chinthe/patroni.yml",
            "restart",
            "--force",
            "postgres",
            primary.name(),
        ]);
        patronictl.succeed()?;
        // Patroni notices only in its next rounds that the replicas were disconnected. Until it has
        // chosen a synchronous one again, it would replace no dead primary.
        wait_for("a lasting synchronous replica", || {
            let [_, synchronous, _] = await_roles(&lab)?;
            let is_lost = holds_within(TWO_ROUNDS, || !has_role(synchronous, "synchronous"));
            (!is_lost)
                .then_some(())
                .ok_or("the roles have changed".into())
        })
    })?;
    // The replicas can exchange their roles during the restart.
    let [primary, standby, other] =
        [primary, standby, other].map(|node| node.machine().address().to_string());
    assert!(
        matches!(&writers[..], [one, next] if *one == primary && [standby, other].contains(next))
    );
    Ok(())
}

fn start_patroni(lab: &Lab, node: &Node, programs: &Path) -> Outcome {
    let directory = node.machine().run_directory();
    let settings = read_for(node.machine(), "patroni/patroni.yml")?;
    fs::write(
        directory.join("patroni.yml"),
        settings.with_text("/usr/lib/postgresql/15/bin", &programs.to_string_lossy()),
    )?;
    Command::new("chmod").arg("1777").arg(directory).succeed()?;
    let mut patroni = as_postgres(node.machine(), Path::new("patroni"));
    serve(
        lab,
        node,
        "patroni",
        patroni
            .arg("/run/chinthe/patroni.yml")
            .env("HOME", "/run/chinthe"),
    )?;
    Ok(())
}

/// Waits until Patroni has a primary, a synchronous replica and another replica. Returns them in
/// this order.
fn await_roles(lab: &Lab) -> Result<[&Node; 3], Box<dyn Error>> {
    let find = |role| {
        lab.nodes()
            .iter()
            .find(|node| has_role(node, role))
            .ok_or(format!("no node is {role}"))
    };
    wait_for("the roles", || {
        Ok([
            find("primary")?,
            find("synchronous")?,
            find("asynchronous")?,
        ])
    })
}

fn has_role(node: &Node, role: &str) -> bool {
    let url = format!("http://{}:8008/{role}", node.machine().address());
    node.machine()
        .command("curl")
        .args(["-fsS", "--max-time", "5", &url])
        .succeed()
        .is_ok()
}
