//! The recipe for `PostgreSQL` with a standby that an operator promotes.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, Machine, Node, Sandbox};

use super::client::Client;
use super::{await_well, install, is_root, machines, read, wait_for};
use crate::support::cluster::holder;
use crate::support::harness::{Outcome, is_installed};
use crate::support::program::Program;
use crate::support::servers::{as_postgres, postgres_programs};

const SHOP: &str = "CREATE ROLE shop LOGIN PASSWORD 'shop'; CREATE TABLE numbers (n integer); \
                    GRANT ALL ON numbers TO shop";

/// The client of an application.
const CLIENT: &str = "psql -XAtq -v ON_ERROR_STOP=1 \
                      'host=192.168.56.69 user=shop password=shop dbname=postgres connect_timeout=5'";

struct Server<'a> {
    machine: &'a Machine,
    programs: &'a Path,
    data: PathBuf,
}

impl<'a> Server<'a> {
    fn new(machine: &'a Machine, programs: &'a Path) -> Result<Self, Box<dyn Error>> {
        let data = PathBuf::from("/run/chinthe/data");
        let mut create = machine.command("install");
        create.args(["-d", "-m", "700", "-o", "postgres"]);
        create.arg(&data).succeed()?;
        Ok(Self {
            machine,
            programs,
            data,
        })
    }

    fn program(&self, name: &str) -> Command {
        let mut command = as_postgres(self.machine, &self.programs.join(name));
        command.env("PGDATA", &self.data).current_dir("/");
        command
    }

    fn create(&self) -> Outcome {
        let options = ["--no-sync", "--wal-segsize=1", "--locale=C", "--auth=trust"];
        self.program("initdb").args(options).succeed()?;
        let data = self.machine.run_directory().join("data");
        let access = format!("local all all trust\n{}", read("postgresql/pg_hba.conf")?);
        fs::write(data.join("pg_hba.conf"), access)?;
        let settings = format!(
            "{}unix_socket_directories = '{}'\nshared_buffers = 4MB\nwal_keep_size = 32\n",
            read("postgresql/chinthe.conf")?,
            self.data.display()
        );
        Ok(fs::write(data.join("postgresql.conf"), settings)?)
    }

    fn copy(&self, primary: &Self) -> Outcome {
        let host = primary.machine.address().to_string();
        let mut copy = self.program("pg_basebackup");
        copy.args(["--host", &host, "--username", "replicator"])
            .args(["--write-recovery-conf", "--checkpoint=fast", "--pgdata"]);
        copy.arg(&self.data).env("PGPASSWORD", "change-me");
        copy.succeed()?;
        // The socket is in the data directory here, so the copy has the primary's lock on it.
        let lock = self.machine.run_directory().join("data/.s.PGSQL.5432.lock");
        Ok(fs::remove_file(lock)?)
    }

    fn start(&self) -> Outcome {
        let mut start = self.program("pg_ctl");
        start.args(["start", "--log"]).arg(self.data.join("log"));
        start.succeed()?;
        Ok(())
    }

    fn query(&self, statements: &str) -> Result<String, Box<dyn Error>> {
        let mut psql = self.program("psql");
        psql.args(["-XAtq", "-c", statements, "-h"]).arg(&self.data);
        Ok(psql.succeed()?.trim().into())
    }

    fn count_locks(&self) -> Result<String, Box<dyn Error>> {
        self.query("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'")
    }
}

fn start_node(node: &Node) -> Outcome {
    install(node.machine(), "postgresql/postgres-is-primary")?;
    Ok(node.start()?)
}

fn await_problem(lab: &Lab, kind: &str) -> Outcome {
    wait_for(kind, || {
        let status = lab.nodes()[0].status()?.to_string();
        status.contains(kind).then_some(()).ok_or(status.into())
    })
}

pub(super) fn gives_the_former_primary_no_write_and_frees_the_locks_of_a_dead_node(
    sandbox: Sandbox,
) -> Outcome {
    let is_possible = is_installed("pg_ctlcluster", "postgresql") && is_root(&sandbox);
    let Some(programs) = postgres_programs().filter(|_| is_possible) else {
        return Ok(());
    };
    let lab = machines(sandbox, "postgresql", 2)?;
    let old = Server::new(lab.machine("web1")?, &programs)?;
    let new = Server::new(lab.machine("web2")?, &programs)?;
    old.create()?;
    old.start()?;
    old.query(&format!("{}{SHOP}", read("postgresql/users.sql")?))?;
    new.copy(&old)?;
    new.start()?;
    lab.nodes().iter().try_for_each(start_node)?;
    await_well(&lab)?;
    let insert = "INSERT INTO numbers VALUES ($NUMBER) RETURNING inet_server_addr()";
    let writer = Client::start(&lab, "writer", &format!("{CLIENT} -c \"{insert}\""))?;
    let address = |server: &Server<'_>| [server.machine.address().to_string()];
    writer.await_answers(address(&old))?;

    old.machine.remove_interface()?;
    let mut kill = old.program("pg_ctl");
    kill.args(["stop", "--mode=immediate"]).succeed()?;
    new.query("SELECT pg_promote()")?;
    writer.await_answers(address(&new))?;

    old.start()?;
    let rows = old.query("SELECT count(*) FROM numbers")?;
    old.machine.restore_interface()?;
    await_problem(&lab, "several_primaries")?;
    writer.await_answers(address(&new))?;
    lab.nodes().iter().try_for_each(Node::power_off)?;
    for node in lab.nodes() {
        node.machine().boot()?;
        start_node(node)?;
    }
    await_problem(&lab, "several_primaries")?;
    writer.await_answers(address(&new))?;
    assert_eq!(old.query("SELECT count(*) FROM numbers")?, rows);

    // The session is idle, as in an application that holds a lock while it works.
    let script = format!("(echo 'SELECT pg_advisory_lock(1);'; sleep 200) | {CLIENT}");
    let mut session = lab.machine("client")?.command("sh");
    let mut session = session
        .args(["-c", &script])
        .stdout(Stdio::null())
        .spawn()?;
    let await_locks = |expected: &str| {
        wait_for("the lock", || {
            let count = new.count_locks()?;
            (count == expected).then_some(()).ok_or(count.into())
        })
    };
    await_locks("1")?;
    lab.node(&holder(&lab.nodes()[0]).ok_or("no holder")?)?
        .power_off()?;
    let began = Instant::now();
    await_locks("0")?;
    println!("the lock is free after {:.1?}", began.elapsed());
    assert!(began.elapsed() < Duration::from_secs(30));
    session.kill()?;
    session.wait()?;
    Ok(())
}
