//! Real servers, healthy and broken. haproxy and its import must agree about them, also when they
//! stop.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use chinthe_lab::Sandbox;
use rustix::process::{Pid, Signal, kill_process};

use super::Checks;
use super::Verdict::{self, Down, Up};
use crate::support::cluster::{Cluster, WAIT_TIMEOUT};
use crate::support::harness::{Outcome, is_installed, peers_are_required};
use crate::support::program::Program;
use crate::support::servers::{as_postgres, postgres_programs, run};

/// The lines of a section as in the table, the server's port, and the verdict while the server
/// runs.
type Case = (&'static str, u16, Verdict);

fn has_programs(program: &str, package: &str) -> bool {
    is_installed("haproxy", "haproxy")
        && is_installed("openssl", "openssl")
        && is_installed(program, package)
}

/// Compares the verdicts. Then stops the server, after which all of them must be down.
fn compare(cluster: &Cluster<Checks>, cases: &[Case], mut server: Child) -> Outcome {
    let sections: Vec<_> = cases.iter().map(|(text, port, _)| (*text, *port)).collect();
    cluster.start_haproxy(
        "timeout check 2s\n default-server inter 300ms rise 1 fall 1",
        &sections,
    )?;
    let expected: Vec<_> = cases
        .iter()
        .map(|(text, _, verdict)| (*text, *verdict))
        .collect();
    cluster.await_agreement(&expected, Cluster::verdicts_of_haproxy, |_| None);
    kill_process(Pid::from_child(&server), Signal::TERM)?;
    let stopped: Vec<_> = cases.iter().map(|(text, ..)| (*text, Down)).collect();
    cluster.await_agreement(&stopped, Cluster::verdicts_of_haproxy, |_| None);
    server.wait()?;
    Ok(())
}

/// Checks of chinthe that haproxy doesn't have. Each is the options of a `[[check]]`, with its
/// verdict.
fn expect_own(cluster: &Cluster<Checks>, port: u16, checks: &[(&str, Verdict)]) -> Outcome {
    let check = |(number, (options, _)): (usize, &(&str, Verdict))| {
        let options = options.replace(", ", "\n");
        format!(
            "[[check]]\nname = 'r{number}'\naddress = '192.168.56.11:{port}'\ninterval = '300ms'\ntimeout = '2s'\nrise = 1\n{options}\n"
        )
    };
    let tables: String = checks.iter().enumerate().map(check).collect();
    cluster.start_chinthe(&format!("[cluster]\nname = 'checks'\nseeds = []\n{tables}"))?;
    cluster.await_agreement(checks, Cluster::verdicts_of_chinthe, |_| None);
    let node = cluster.lab.node("ha1")?;
    node.terminate()?;
    node.wait_exit(WAIT_TIMEOUT)?;
    Ok(())
}

/// Runs a client until the server accepts it.
fn await_success(cluster: &Cluster<Checks>, client: &mut Command) -> Outcome {
    Ok(cluster.wait_for("the server to start", || client.succeed().is_ok())?)
}

const NGINX: &str = r#"
user root;
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
  access_log off;
  ssl_certificate tls.pem;
  ssl_certificate_key tls.pem;
  server { listen 8080 default_server; add_header X-Role replica; location = /ready { return 200 "ready\n"; } location / { return 503; } }
  server { listen 8080; server_name a.example; return 200; }
  server { listen 8081 proxy_protocol; return 200; }
  server { listen 8443 ssl default_server; ssl_reject_handshake on; }
  server { listen 8443 ssl; server_name a.example; return 200; }
  server { listen 8444 ssl; ssl_client_certificate tls.pem; ssl_verify_client on; return 200; }
}
"#;

pub(super) fn nginx_gets_the_same_verdicts(sandbox: Sandbox) -> Outcome {
    if !has_programs("nginx", "nginx") {
        return Ok(());
    }
    let cluster = Cluster::for_checks(sandbox)?;
    let directory = &cluster.directory;
    let log = cluster.directory.join("nginx.log");
    fs::write(directory.join("nginx.conf"), NGINX)?;
    let mut nginx = cluster.lab.machine("web1")?.command("nginx");
    let server = run(
        nginx
            .arg("-p")
            .arg(directory)
            .arg("-c")
            .arg(directory.join("nginx.conf"))
            .arg("-e")
            .arg(&log),
        &log,
    )?;
    let cases = [
        (
            "option httpchk GET /ready | http-check expect rstring ^ready$",
            8080,
            Up,
        ),
        ("option httpchk GET /broken", 8080, Down),
        ("option httpchk GET /ready HTTP/1.1", 8080, Down),
        (
            "option httpchk GET / HTTP/1.1 | http-check send hdr Host a.example",
            8080,
            Up,
        ),
        (
            "option httpchk GET /ready | http-check expect hdr name X-Role value primary",
            8080,
            Down,
        ),
        ("option httpchk | server check send-proxy", 8081, Up),
        ("option httpchk | server check send-proxy-v2", 8081, Up),
        ("option httpchk", 8081, Down),
        ("option ssl-hello-chk", 8443, Up),
        ("option ssl-hello-chk", 8080, Down),
        ("server check check-ssl verify none", 8443, Down),
        (
            "server check check-ssl verify none check-sni a.example",
            8443,
            Up,
        ),
        (
            "option httpchk | server check check-ssl verify none crt PEM",
            8444,
            Up,
        ),
        (
            "option httpchk | server check check-ssl ca-file PEM verifyhost a.example crt PEM",
            8444,
            Up,
        ),
        (
            "option httpchk | server check check-ssl ca-file PEM verifyhost b.example crt PEM",
            8444,
            Down,
        ),
        (
            "option httpchk | server check check-ssl verify none",
            8444,
            Down,
        ),
    ];
    compare(&cluster, &cases, server)
}

pub(super) fn redis_gets_the_same_verdicts(sandbox: Sandbox) -> Outcome {
    if !has_programs("redis-server", "redis-server") {
        return Ok(());
    }
    let cluster = Cluster::for_checks(sandbox)?;
    let start = |options: &str| -> Result<Child, Box<dyn Error>> {
        let mut server = cluster.lab.machine("web1")?.command("env");
        server.arg("-C").arg(&cluster.directory).arg("redis-server");
        server
            .args(options.split(' '))
            .args(["--protected-mode", "no", "--save", ""]);
        run(&mut server, &cluster.directory.join("redis.log"))
    };
    let server = start(
        "--port 6379 --tls-port 6380 --tls-cert-file tls.pem --tls-key-file tls.pem --tls-ca-cert-file tls.pem",
    )?;
    let mut replica = start("--port 6381 --requirepass x --replicaof 127.0.0.1 9")?;
    let cases = [
        ("option redis-check", 6379, Up),
        ("option redis-check", 6381, Down),
        (
            "option redis-check | server check check-ssl verify none crt PEM",
            6380,
            Up,
        ),
        (
            "option redis-check | server check check-ssl verify none",
            6380,
            Down,
        ),
        (
            r"option tcp-check | tcp-check send info\ replication\r\n | tcp-check expect string role:master",
            6379,
            Up,
        ),
        (
            r"option tcp-check | tcp-check send AUTH\ x\r\ninfo\ replication\r\n | tcp-check expect string role:master",
            6381,
            Down,
        ),
    ];
    compare(&cluster, &cases, server)?;
    Ok(replica.kill()?)
}

/// Whether the sandbox has other users than root. Servers that refuse root need them.
fn has_users(sandbox: &Sandbox) -> bool {
    if sandbox.user_namespace() {
        println!("skipped: the server needs a second user, which only root can provide");
    }
    !sandbox.user_namespace()
}

pub(super) fn postgres_gets_the_same_verdicts(sandbox: Sandbox) -> Outcome {
    let is_possible = has_programs("pg_ctlcluster", "postgresql") && has_users(&sandbox);
    let Some(programs) = postgres_programs().filter(|_| is_possible) else {
        return Ok(());
    };
    let cluster = Cluster::for_checks(sandbox)?;
    let web1 = cluster.lab.machine("web1")?;
    let directory = cluster.directory.join("postgres");
    fs::create_dir(&directory)?;
    fs::copy(cluster.directory.join("tls.pem"), directory.join("tls.pem"))?;
    let access = "local all all trust\nhost sameuser monitor all scram-sha-256\nhost all postgres all trust\nhostssl all secure all trust\n";
    fs::write(directory.join("access"), access)?;
    Command::new("chown")
        .args(["-R", "postgres"])
        .arg(&directory)
        .succeed()?;
    let command = |program: &Path| {
        let mut command = as_postgres(web1, Path::new("env"));
        command.arg("-C").arg(&directory).arg(program);
        command
    };
    command(&programs.join("initdb"))
        .args(["--no-sync", "--wal-segsize=1", "--locale=C", "-D", "data"])
        .succeed()?;
    let mut server = command(&programs.join("postgres"));
    server.args([
        "-D",
        "data",
        "--listen_addresses=*",
        "--fsync=off",
        "--hba_file=access",
        "--ssl=on",
    ]);
    server
        .args([
            "--ssl_cert_file=../tls.pem",
            "--ssl_key_file=../tls.pem",
            "-k",
        ])
        .arg(&directory);
    let server = run(&mut server, &cluster.directory.join("postgres.log"))?;
    await_success(
        &cluster,
        command(Path::new("psql"))
            .arg("-h")
            .arg(&directory)
            .args(["-c", "CREATE ROLE secure LOGIN"]),
    )?;
    let own = [
        (
            "type = 'postgres', user = 'secure', database = 'postgres', tls = true",
            Up,
        ),
        (
            "type = 'postgres', user = 'secure', database = 'postgres'",
            Down,
        ),
        (
            "type = 'postgres', user = 'secure', database = 'missing', tls = true",
            Down,
        ),
    ];
    expect_own(&cluster, 5432, &own)?;
    let cases = [
        ("option pgsql-check user monitor", 5432, Up),
        ("option pgsql-check user postgres", 5432, Up),
        ("option pgsql-check user secure", 5432, Down),
    ];
    compare(&cluster, &cases, server)
}

pub(super) fn mariadb_gets_the_same_verdicts(sandbox: Sandbox) -> Outcome {
    if !has_programs("mariadbd", "mariadb-server") {
        return Ok(());
    }
    let cluster = Cluster::for_checks(sandbox)?;
    let web1 = cluster.lab.machine("web1")?;
    let directory = cluster.directory.display();
    let common = format!(
        "--no-defaults --datadir={directory}/mariadb --innodb-log-file-size=4M --innodb-buffer-pool-size=8M --user=root --skip-name-resolve"
    );
    web1.command("mariadb-install-db")
        .args(common.split(' '))
        .arg("--auth-root-authentication-method=normal")
        .succeed()?;
    let options = format!(
        "{common} --socket={directory}/mariadb.sock --ssl-cert={directory}/tls.pem --ssl-key={directory}/tls.pem"
    );
    let server = run(
        web1.command("mariadbd").args(options.split(' ')),
        &cluster.directory.join("mariadb.log"),
    )?;
    let users = "CREATE USER monitor, locked IDENTIFIED BY 'x'; CREATE USER secure REQUIRE SSL; CREATE DATABASE shop; \
                 GRANT SELECT ON shop.* TO secure";
    await_success(
        &cluster,
        web1.command("mariadb").args([
            "--no-defaults",
            "-uroot",
            &format!("-S{directory}/mariadb.sock"),
            "-e",
            users,
        ]),
    )?;
    let own = [
        (
            "type = 'mysql', user = 'secure', database = 'shop', tls = true",
            Up,
        ),
        ("type = 'mysql', user = 'secure', database = 'shop'", Down),
        (
            "type = 'mysql', user = 'secure', database = 'missing', tls = true",
            Down,
        ),
    ];
    expect_own(&cluster, 3306, &own)?;
    let cases = [
        ("option mysql-check", 3306, Up),
        ("option mysql-check user monitor", 3306, Up),
        ("option mysql-check user locked", 3306, Down),
        ("option mysql-check user secure post-41", 3306, Down),
    ];
    compare(&cluster, &cases, server)
}

/// Postfix uses accounts that every Debian system has, so that it runs without being installed.
const POSTFIX: &str = "compatibility_level = 3.6
myhostname = mail.example
inet_protocols = ipv4
mail_owner = mail
setgid_group = news
queue_directory = DIRECTORY/queue
data_directory = DIRECTORY/data
daemon_directory = ROOT/usr/lib/postfix/sbin
shlib_directory = no
meta_directory = DIRECTORY
import_environment = MAIL_CONFIG LD_LIBRARY_PATH
smtpd_peername_lookup = no
local_recipient_maps =
alias_maps =
smtpd_relay_restrictions = reject
smtpd_delay_reject = no
";

const POSTFIX_SERVICES: &str = "25 inet n - n - - smtpd
26 inet n - n - - smtpd -o smtpd_upstream_proxy_protocol=haproxy
27 inet n - n - - smtpd -o smtpd_client_restrictions=reject
anvil unix - - n - 1 anvil
proxymap unix - - n - - proxymap
";

/// Debian's Postfix can't be installed beside another mail server. So `tests/run` unpacks it, and
/// names the directory in this variable.
const POSTFIX_ROOT: &str = "CHINTHE_POSTFIX";

pub(super) fn postfix_gets_the_same_verdicts(sandbox: Sandbox) -> Outcome {
    let root = std::env::var_os(POSTFIX_ROOT).map_or("/".into(), PathBuf::from);
    if !root.join("usr/lib/postfix/sbin/master").exists() {
        assert!(!peers_are_required(), "Postfix is missing");
        println!("skipped: Postfix is missing; `tests/run --long` unpacks it");
        return Ok(());
    }
    if !has_programs("haproxy", "haproxy") || !has_users(&sandbox) {
        return Ok(());
    }
    let cluster = Cluster::for_checks(sandbox)?;
    let directory = cluster.directory.join("postfix");
    for name in ["data", "queue/pid", "queue/private", "queue/public"] {
        fs::create_dir_all(directory.join(name))?;
    }
    Command::new("chown")
        .args(["mail", "data", "queue/private", "queue/public"])
        .current_dir(&directory)
        .succeed()?;
    fs::write(
        directory.join("main.cf"),
        POSTFIX
            .replace("DIRECTORY", &directory.to_string_lossy())
            .replace("ROOT", &root.to_string_lossy()),
    )?;
    fs::write(directory.join("master.cf"), POSTFIX_SERVICES)?;
    let mut master = cluster
        .lab
        .machine("web1")?
        .command(root.join("usr/lib/postfix/sbin/master"));
    master
        .arg("-c")
        .arg(&directory)
        .env("LD_LIBRARY_PATH", root.join("usr/lib/postfix"));
    let server = run(&mut master, &directory.join("log"))?;
    let cases = [
        ("option smtpchk", 25, Up),
        (
            "option smtpchk EHLO a.example | server check send-proxy",
            26,
            Up,
        ),
        ("option smtpchk | server check send-proxy-v2", 26, Up),
        ("option smtpchk", 26, Down),
        ("option smtpchk", 27, Down),
    ];
    compare(&cluster, &cases, server)
}
