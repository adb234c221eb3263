//! Health checks of real servers: the verdict, its reason, and what the server logs about it.

use std::fmt::Write as _;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use chinthe_lab::{Lab, Sandbox, holds_within};

use crate::support::cluster::{self, WAIT_TIMEOUT, holder, sum};
use crate::support::echo::listen_on;
use crate::support::edit::{Edit, toml};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::problems::{await_none, await_problem};
use crate::support::program::Program;
use crate::support::servers::{as_postgres, postgres_programs, run};

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_web_server_is_judged_by_status_body_host_and_tls),
    test_fn!(redis_is_asked_with_and_without_a_password).long(),
    test_fn!(a_mail_server_does_not_log_its_checks).long(),
    test_fn!(postgres_does_not_log_checks_that_it_accepts).long(),
    test_fn!(mariadb_does_not_block_a_node_because_of_its_checks).long(),
    test_fn!(a_tls_check_accepts_any_key_and_names_a_cipher_that_it_lacks).long(),
    test_fn!(a_check_that_has_passed_on_two_nodes_is_not_taken_for_that_of_a_primary).long(),
    test_fn!(a_check_for_one_node_is_no_problem_while_one_node_passes_it).long(),
    test_fn!(a_command_gets_the_backend_and_decides).long(),
];

/// A service with one backend on `web1`.
struct Case {
    name: &'static str,
    port: u16,
    check: &'static str,
    /// Why the backend is down; `None` if it is up.
    reason: Option<&'static str>,
}

const fn up(name: &'static str, port: u16, check: &'static str) -> Case {
    Case {
        name,
        port,
        check,
        reason: None,
    }
}

const fn down(name: &'static str, port: u16, check: &'static str, reason: &'static str) -> Case {
    Case {
        name,
        port,
        check,
        reason: Some(reason),
    }
}

/// Starts a node that checks the backends every 100 ms.
fn start(sandbox: Sandbox, cases: &[Case]) -> Result<Lab, Box<dyn std::error::Error>> {
    let mut text =
        "[cluster]\nname = \"checks\"\nseeds = []\nsecret_file = \"/etc/chinthe/secret\"\n"
            .to_owned();
    for (
        number,
        Case {
            name, port, check, ..
        },
    ) in cases.iter().enumerate()
    {
        let listen = 10_000 + number;
        write!(
            text,
            "[[service]]\nname = \"{name}\"\nlisten = [\"0.0.0.0:{listen}\"]\n\
             check = {{ interval = \"100ms\", timeout = \"500ms\", fall = 1, rise = 1, {check} }}\n\
             [[service.backend]]\nname = \"b\"\naddress = \"192.168.56.11:{port}\"\n"
        )?;
    }
    let lab = cluster::with_file(sandbox, text).nodes(1).backends(1);
    Ok(lab.start()?)
}

/// Waits until each backend has its verdict and has been checked `checks` more times, and still has
/// the verdict.
fn await_verdicts(lab: &Lab, cases: &[Case], checks: f64) -> Outcome {
    let node = lab.node("ha1")?;
    let has_verdict = |case: &Case, found: &mut String| {
        let status = node.status().unwrap_or_default();
        let services = status["services"].as_array().cloned().unwrap_or_default();
        let service = services
            .iter()
            .find(|service| service["name"] == case.name)
            .cloned()
            .unwrap_or_default();
        let backend = &service["backends"][0];
        *found = format!("{} {}", backend["health"], backend["reason"]);
        match case.reason {
            None => backend["health"] == "up",
            Some(reason) => {
                backend["health"] == "down"
                    && backend["reason"]
                        .as_str()
                        .is_some_and(|known| known.starts_with(reason))
            }
        }
    };
    for case in cases {
        let mut found = String::new();
        let result = lab.wait_for(case.name, WAIT_TIMEOUT, || has_verdict(case, &mut found));
        assert!(
            result.is_ok(),
            "{}: {found}, expected {:?}",
            case.name,
            case.reason
        );
    }
    for case in cases {
        let label = format!("service=\"{}\"", case.name);
        let checked = || sum(node, "chinthe_backend_checks_total", &[&label]).unwrap_or_default();
        let end = checked() + checks;
        lab.wait_for("further checks", WAIT_TIMEOUT, || checked() >= end)?;
        let mut found = String::new();
        assert!(
            has_verdict(case, &mut found),
            "{}: {found}, expected {:?}",
            case.name,
            case.reason
        );
    }
    Ok(())
}

/// Waits until a log has `text`. Returns the number of lines until then.
fn await_line(lab: &Lab, log: &Path, text: &str) -> Result<usize, Box<dyn std::error::Error>> {
    let mut lines = 0;
    let found = lab.wait_for(
        &format!("{text} in {}", log.display()),
        WAIT_TIMEOUT,
        || {
            let log = fs::read_to_string(log).unwrap_or_default();
            lines = log.lines().count();
            log.contains(text)
        },
    );
    if found.is_err() {
        eprintln!("{}", fs::read_to_string(log).unwrap_or_default());
    }
    Ok(found.map(|()| lines)?)
}

/// The lines of a log after the first `known` ones.
fn new_lines(log: &Path, known: usize) -> Result<Vec<String>, std::io::Error> {
    Ok(fs::read_to_string(log)?
        .lines()
        .skip(known)
        .map(str::to_owned)
        .collect())
}

const NGINX: &str = r#"
user root;
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
  access_log off;
  # The default directories belong to root.
  client_body_temp_path temp;
  proxy_temp_path temp;
  fastcgi_temp_path temp;
  uwsgi_temp_path temp;
  scgi_temp_path temp;
  server {
    listen 8080 default_server;
    location = /ready { return 200 "ready\n"; }
    location = /replica { return 503; }
    location = /moved { return 302 /ready; }
    location = /closed { return 444; }
    location / { return 404; }
  }
  server {
    listen 8080;
    server_name db.example;
    return 200;
  }
  server {
    listen 8443 ssl;
    ssl_certificate certificate.pem;
    ssl_certificate_key key.pem;
    if ($ssl_server_name != db.example) { return 403; }
    return 200;
  }
}
"#;

fn a_web_server_is_judged_by_status_body_host_and_tls(sandbox: Sandbox) -> Outcome {
    if !is_installed("nginx", "nginx") || !is_installed("openssl", "openssl") {
        return Ok(());
    }
    let cases = [
        up("ready", 8080, "type = 'http', path = '/ready'"),
        up(
            "options",
            8080,
            "type = 'http', path = '/ready', method = 'OPTIONS'",
        ),
        up("moved", 8080, "type = 'http', path = '/moved'"),
        up(
            "accepted",
            8080,
            "type = 'http', path = '/replica', status = '200,503'",
        ),
        down(
            "replica",
            8080,
            "type = 'http', path = '/replica'",
            "HTTP status 503",
        ),
        up(
            "body",
            8080,
            "type = 'http', path = '/ready', body = '^ready'",
        ),
        down(
            "other-body",
            8080,
            "type = 'http', path = '/ready', body = '^done'",
            "unexpected answer: ready",
        ),
        up("host", 8080, "type = 'http', host = 'db.example'"),
        down("other-host", 8080, "type = 'http'", "HTTP status 404"),
        down(
            "closed",
            8080,
            "type = 'http', path = '/closed'",
            "connection closed",
        ),
        up(
            "https",
            80,
            "type = 'http', port = 8443, tls = true, host = 'db.example'",
        ),
        down(
            "other-name",
            8443,
            "type = 'http', tls = true",
            "HTTP status 403",
        ),
        down(
            "no-https",
            8080,
            "type = 'http', tls = true",
            "no TLS: the answer is not TLS",
        ),
        up("tls", 8443, "type = 'tls'"),
        down(
            "no-tls",
            8080,
            "type = 'tls'",
            "no TLS: the answer is not TLS",
        ),
        down("refused", 9, "type = 'http'", "refused"),
        down("silent", 7000, "type = 'http'", "timeout"),
        up("none", 9, "type = 'none'"),
    ];
    let lab = start(sandbox, &cases)?;
    let web1 = lab.machine("web1")?;
    // The kernel accepts connections for it, but it never answers.
    let _silent = listen_on(web1, (Ipv4Addr::UNSPECIFIED, 7000))?;
    let directory = web1.run_directory();
    let log = web1.run_directory().join("nginx.log");
    fs::write(directory.join("nginx.conf"), NGINX)?;
    Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
        ])
        .args([
            "-subj",
            "/CN=db.example",
            "-keyout",
            "key.pem",
            "-out",
            "certificate.pem",
        ])
        .current_dir(directory)
        .succeed()?;
    let mut nginx = web1.command("nginx");
    nginx
        .arg("-p")
        .arg(directory)
        .arg("-c")
        .arg(directory.join("nginx.conf"))
        .arg("-e")
        .arg(&log);
    run(&mut nginx, &log)?;
    await_verdicts(&lab, &cases, 3.0)?;
    assert_eq!(
        fs::read_to_string(&log)?,
        "",
        "the checks are no errors for nginx"
    );

    let node = lab.node("ha1")?;
    for (service, result) in [
        ("ready", "success"),
        ("replica", "status"),
        ("other-body", "answer"),
        ("closed", "closed"),
        ("no-tls", "tls"),
        ("refused", "refused"),
        ("silent", "timeout"),
    ] {
        let labels = [
            &format!("service=\"{service}\"")[..],
            &format!("result=\"{result}\""),
        ];
        assert!(
            sum(node, "chinthe_backend_checks_total", &labels)? > 0.0,
            "{labels:?}"
        );
    }
    let shown = node.command().arg("status").exit_with(&[3])?;
    assert!(shown.contains("down (HTTP status 503)"), "{shown}");
    assert!(
        shown.contains("`replica/b` (192.168.56.11:8080) is down: HTTP status 503"),
        "{shown}"
    );
    assert!(
        node.get("/")?.contains("HTTP status 503"),
        "the page has the reason"
    );
    let event = "backend.down service=\"replica\" backend=\"b\" from=\"unknown\" reason=\"";
    assert!(node.log_text().contains(event), "{}", node.log_text());
    Ok(())
}

fn redis_is_asked_with_and_without_a_password(sandbox: Sandbox) -> Outcome {
    if !is_installed("redis-server", "redis-server") {
        return Ok(());
    }
    let password = r#"steps = [{ send = "AUTH x\r\n" }, { expect = '^\+OK' }, { send = "PING\r\n" }, { expect = 'PONG' }]"#;
    let cases = [
        up("open", 6379, "type = 'redis'"),
        up(
            "bytes",
            6379,
            "steps = [{ send_hex = '50494e47 0d0a' }, { expect_hex = '2b 50 4f 4e 47' }]",
        ),
        down(
            "locked",
            6380,
            "type = 'redis'",
            "unexpected answer: -NOAUTH Authentication required.",
        ),
        up("password", 6380, password),
        down(
            "other-password",
            6380,
            r#"steps = [{ send = "AUTH y\r\n" }, { expect = '^\+OK' }]"#,
            "unexpected answer: -WRONGPASS",
        ),
    ];
    let lab = start(sandbox, &cases)?;
    let web1 = lab.machine("web1")?;
    let log = web1.run_directory().join("redis.log");
    for port_and_password in [["6379", ""], ["6380", "x"]] {
        let [port, password] = port_and_password;
        let mut server = web1.command("redis-server");
        server.args([
            "--port",
            port,
            "--requirepass",
            password,
            "--protected-mode",
            "no",
            "--save",
            "",
        ]);
        run(&mut server, &log)?;
    }
    await_verdicts(&lab, &cases, 5.0)
}

const EXIM: &str = "primary_hostname = mail.example
keep_environment =
tls_advertise_hosts =
host_lookup =
rfc1413_query_timeout = 0s
log_selector = +all
log_file_path = DIRECTORY/%s.log
spool_directory = DIRECTORY
";

fn a_mail_server_does_not_log_its_checks(sandbox: Sandbox) -> Outcome {
    if !is_installed("exim4", "exim4-daemon-light") {
        return Ok(());
    }
    let cases = [
        up("mail", 25, "type = 'smtp'"),
        down("other", 80, "type = 'smtp'", "timeout"),
    ];
    let lab = start(sandbox, &cases)?;
    let web1 = lab.machine("web1")?;
    let directory = web1.run_directory().join("exim");
    fs::create_dir(&directory)?;
    Command::new("chown")
        .arg("Debian-exim")
        .arg(&directory)
        .succeed()?;
    let config = directory.join("exim.conf");
    fs::write(
        &config,
        EXIM.replace("DIRECTORY", &directory.display().to_string()),
    )?;
    let mut server = web1.command("exim4");
    server
        .arg("-C")
        .arg(&config)
        .args(["-bdf", "-oX", "25", "-oP"])
        .arg(directory.join("pid"));
    run(&mut server, &directory.join("output"))?;
    let log = directory.join("main.log");
    await_line(&lab, &log, "daemon started")?;
    // While it starts, a check can end before the server accepts the connection.
    await_verdicts(&lab, &cases, 1.0)?;
    let known = new_lines(&log, 0)?.len();
    await_verdicts(&lab, &cases, 10.0)?;
    let complaints = |line: &String| {
        ["unexpected", "synchronization", "lost", "error", "dropped"]
            .iter()
            .any(|word| line.contains(word))
    };
    let complaints: Vec<String> = new_lines(&log, known)?
        .into_iter()
        .filter(complaints)
        .collect();
    assert!(complaints.is_empty(), "{complaints:#?}");
    Ok(())
}

fn postgres_does_not_log_checks_that_it_accepts(sandbox: Sandbox) -> Outcome {
    let Some(programs) =
        postgres_programs().filter(|_| is_installed("pg_ctlcluster", "postgresql"))
    else {
        return Ok(());
    };
    if sandbox.user_namespace() {
        println!("skipped: PostgreSQL needs a second user, which only root can provide");
        return Ok(());
    }
    let refused =
        "unexpected answer: no pg_hba.conf entry for host \"192.168.56.21\", user \"postgres\"";
    let cases = [
        up(
            "accepted",
            5432,
            "type = 'postgres', user = 'open', database = 'postgres'",
        ),
        up(
            "asks-for-password",
            5432,
            "type = 'postgres', user = 'closed', database = 'postgres'",
        ),
        down("refused", 5432, "type = 'postgres'", refused),
        down(
            "unknown",
            5432,
            "type = 'postgres', user = 'missing', database = 'postgres'",
            "unexpected answer: role \"missing\" does not exist",
        ),
    ];
    let lab = start(sandbox, &cases)?;
    let web1 = lab.machine("web1")?;
    let directory = web1.run_directory().join("postgres");
    fs::create_dir(&directory)?;
    Command::new("chown")
        .arg("postgres")
        .arg(&directory)
        .succeed()?;
    let data = directory.join("data");
    let mut create = as_postgres(web1, &programs.join("initdb"));
    create
        .args([
            "--no-sync",
            "--wal-segsize=1",
            "--locale=C",
            "--auth=trust",
            "-D",
        ])
        .arg(&data);
    create.current_dir(&directory).succeed()?;
    let access = "local all all trust\nhost postgres open all trust\nhost postgres closed all scram-sha-256\n\
                  host postgres missing all trust\n";
    fs::write(data.join("pg_hba.conf"), access)?;
    let log = directory.join("log");
    let mut server = as_postgres(web1, &programs.join("postgres"));
    server
        .arg("-D")
        .arg(&data)
        .args(["-c", "listen_addresses=*", "-c", "fsync=off", "-k"])
        .arg(&directory);
    run(server.current_dir(&directory), &log)?;
    await_line(&lab, &log, "ready to accept connections")?;
    let mut users = as_postgres(web1, Path::new("psql"));
    users.arg("-h").arg(&directory).args([
        "-c",
        "CREATE ROLE open LOGIN; CREATE ROLE closed LOGIN PASSWORD 'x'",
    ]);
    users.current_dir(&directory).succeed()?;
    let known = new_lines(&log, 0)?.len();
    await_verdicts(&lab, &cases, 10.0)?;
    let is_expected = |line: &String| {
        line.contains("no pg_hba.conf entry for host")
            || line.contains("role \"missing\" does not exist")
    };
    let others: Vec<String> = new_lines(&log, known)?
        .into_iter()
        .filter(|line| !is_expected(line))
        .collect();
    assert!(others.is_empty(), "{others:#?}");
    Ok(())
}

fn mariadb_does_not_block_a_node_because_of_its_checks(sandbox: Sandbox) -> Outcome {
    if !is_installed("mariadbd", "mariadb-server") {
        return Ok(());
    }
    let cases = [
        up("default", 3306, "type = 'mysql'"),
        up("user", 3306, "type = 'mysql', user = 'monitor'"),
        down(
            "other-user",
            3306,
            "type = 'mysql', user = 'missing'",
            "unexpected answer: Access denied for user 'missing'@'balancer'",
        ),
    ];
    let lab = start(sandbox, &cases)?;
    let web1 = lab.machine("web1")?;
    let directory = web1.run_directory();
    let socket = web1.run_directory().join("mariadb.sock");
    // The server only blocks machines whose name it knows.
    fs::write(
        directory.join("hosts"),
        "127.0.0.1 localhost\n192.168.56.21 balancer\n",
    )?;
    web1.command("mount")
        .arg("--bind")
        .arg(directory.join("hosts"))
        .arg("/etc/hosts")
        .succeed()?;
    let data = format!("--datadir={}", directory.join("mariadb").display());
    let small = [
        "--innodb-log-file-size=4M",
        "--innodb-buffer-pool-size=8M",
        "--user=root",
    ];
    let mut create = web1.command("mariadb-install-db");
    create
        .args([
            "--no-defaults",
            "--auth-root-authentication-method=normal",
            &data,
        ])
        .args(small);
    create.succeed()?;
    let log = directory.join("mariadb.log");
    let mut server = web1.command("mariadbd");
    server
        .args([
            "--no-defaults",
            "--max-connect-errors=5",
            "--performance-schema=1",
            "--socket",
        ])
        .arg(&socket)
        .arg(&data)
        .args(small);
    run(&mut server, &log)?;
    await_line(&lab, &log, "ready for connections")?;
    let mut users = web1.command("mariadb");
    users
        .args(["--no-defaults", "-uroot", "-S"])
        .arg(&socket)
        .args(["-e", "CREATE USER monitor@'%'"]);
    users.succeed()?;
    let known = new_lines(&log, 0)?.len();
    await_verdicts(&lab, &cases, 20.0)?;
    let lines = new_lines(&log, known)?;
    let others: Vec<&String> = lines
        .iter()
        .filter(|line| !line.contains("Access denied for user"))
        .collect();
    assert!(others.is_empty(), "{others:#?}");
    assert!(
        !lines.iter().any(|line| line.contains("monitor")),
        "{lines:#?}"
    );

    // For an unknown user, the server imitates one of its accounts. Here most have the same method.
    let query = |text: &str| {
        let mut client = web1.command("mariadb");
        client
            .args(["--no-defaults", "-N", "-uroot", "-S"])
            .arg(&socket)
            .args(["-e", text])
            .succeed()
    };
    query("INSTALL SONAME 'auth_ed25519'; INSTALL SONAME 'auth_pam_v1'")?;
    let ed25519 = "ed25519 USING PASSWORD('x')";
    for method in [
        ed25519,
        "pam",
        &format!("unix_socket OR mysql_native_password USING PASSWORD('x') OR {ed25519}"),
    ] {
        let users = (0..200).map(|number| {
            format!("CREATE OR REPLACE USER app{number}@'%' IDENTIFIED VIA {method};")
        });
        query(&users.collect::<Vec<_>>().concat())?;
        await_verdicts(&lab, &cases[..1], 10.0)?;
        let errors =
            query("SELECT SUM(COUNT_HANDSHAKE_ERRORS) FROM performance_schema.host_cache")?;
        assert_eq!(errors.trim(), "0", "{method}");
    }
    Ok(())
}

fn a_tls_check_accepts_any_key_and_names_a_cipher_that_it_lacks(sandbox: Sandbox) -> Outcome {
    if !is_installed("openssl", "openssl") {
        return Ok(());
    }
    let cases = [
        up("p521", 441, "type = 'tls'"),
        up("pss", 443, "type = 'tls'"),
        down(
            "cbc",
            444,
            "type = 'tls'",
            "no TLS: the server refuses the handshake",
        ),
        up("cbc-hello", 444, "type = 'tls-hello'"),
    ];
    let lab = start(sandbox, &cases)?;
    for (port, key, options) in [
        (441, "ec -pkeyopt ec_paramgen_curve:P-521", ""),
        (443, "rsa-pss", ""),
        (444, "rsa:2048", "-tls1_2 -cipher ECDHE-RSA-AES128-SHA"),
    ] {
        let script = format!(
            "cd /run/chinthe; openssl req -x509 -newkey {key} -nodes -keyout {port}.key -out {port}.crt -subj /CN=web1
             exec openssl s_server -quiet -www -accept {port} -key {port}.key -cert {port}.crt {options}"
        );
        run(
            lab.machine("web1")?.command("sh").args(["-ec", &script]),
            &lab.logs().join("sites.log"),
        )?;
    }
    await_verdicts(&lab, &cases, 2.0)?;
    let status = || lab.node("ha1")?.command().arg("status").exit_with(&[0, 3]);
    Ok(lab.wait_for("the hint", WAIT_TIMEOUT, || {
        status().is_ok_and(|text| text.contains("tls-hello\""))
    })?)
}

fn a_command_gets_the_backend_and_decides(sandbox: Sandbox) -> Outcome {
    const ENVIRONMENT: &str = "type = 'exec', command = ['/bin/sh', '-c', 'test \"$CHINTHE_SERVICE $CHINTHE_BACKEND \
                               $CHINTHE_ADDRESS $CHINTHE_PORT\" = \"environment b 192.168.56.11 81\"']";
    let cases = [
        up("environment", 81, ENVIRONMENT),
        down(
            "fails",
            80,
            "type = 'exec', command = ['sh', '-c', 'exit 7']",
            "exit status 7",
        ),
        down(
            "hangs",
            80,
            "type = 'exec', command = ['sleep', '100']",
            "no result within the check's `timeout`",
        ),
        down(
            "missing",
            80,
            "type = 'exec', command = ['/nonexistent']",
            "the command can't be started: there is no such file",
        ),
    ];
    await_verdicts(&start(sandbox, &cases)?, &cases, 2.0)
}

/// A check and a service ask a server on the node itself.
const ON_ONE_NODE: &str = r#"
[cluster]
name = "checks"
seeds = ["192.168.56.21", "192.168.56.22"]
[[check]]
name = "primary"
type = "http"
port = 8008
interval = "100ms"
timeout = "5s"
passes_on = "one"
[[vip]]
name = "vi_1"
address = "192.168.56.69/24"
interface = "eth1"
track = [{ check = "primary" }, { service = "db" }]
[[service]]
name = "db"
listen = ["0.0.0.0:5000"]
check = { interval = "100ms", passes_on = "one" }
backend = [{ name = "local", address = "127.0.0.1:8008" }]
"#;

fn a_check_that_has_passed_on_two_nodes_is_not_taken_for_that_of_a_primary(
    sandbox: Sandbox,
) -> Outcome {
    let check = "[[check]]\nname = 'web'\ncommand = ['test', '!', '-e', '/run/chinthe/dead']\ninterval = '100ms'\n";
    let file = cluster::DEFAULT_CONFIG
        .with_item("vip.0.track.0", toml("{ check = 'web', weight = 0 }"))
        + check;
    let lab = cluster::with_file(sandbox, file).start()?;
    let ha1 = lab.node("ha1")?;
    await_none(&lab, &["ha1", "ha2"])?;
    let has_hint = || {
        ha1.status()
            .is_ok_and(|status| status.to_string().contains("set `passes_on"))
    };
    assert!(!holds_within(Duration::from_secs(2), has_hint));
    // Only ha2 can tell the restarted node about the past.
    ha1.terminate()?;
    ha1.wait_exit(WAIT_TIMEOUT)?;
    fs::write(ha1.machine().run_directory().join("dead"), "")?;
    ha1.start()?;
    await_problem(&lab, "ha1", "check_fails", &["`ha1`"])?;
    assert!(!holds_within(Duration::from_secs(2), has_hint));
    Ok(())
}

fn a_check_for_one_node_is_no_problem_while_one_node_passes_it(sandbox: Sandbox) -> Outcome {
    let lab = cluster::with_file(sandbox, ON_ONE_NODE).start()?;
    let problems = |name: &str| -> Vec<String> {
        let status = lab
            .node(name)
            .and_then(chinthe_lab::Node::status)
            .unwrap_or_default();
        status["problems"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|problem| problem["kind"].to_string())
            .collect()
    };
    let has_both = || {
        ["\"check_fails\"", "\"backend_down\""]
            .iter()
            .all(|kind| problems("ha1").iter().any(|found| found == kind))
    };
    lab.wait_for("both failures to be problems", WAIT_TIMEOUT, has_both)?;
    let listener = listen_on(lab.machine("ha2")?, (Ipv4Addr::LOCALHOST, 8008))?;
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let _ = std::io::Write::write_all(&mut client, b"HTTP/1.0 200 OK\r\n\r\n");
        }
    });
    for node in lab.nodes() {
        let is_well = || {
            holder(node).as_deref() == Some("ha2") && node.command().arg("status").succeed().is_ok()
        };
        let found = lab.wait_for("a status without problems", WAIT_TIMEOUT, is_well);
        assert!(
            found.is_ok(),
            "{}: {:?}",
            node.name(),
            problems(node.name())
        );
    }
    let ha1 = lab.node("ha1")?;
    for node in lab.nodes() {
        fs::write(node.config(), ON_ONE_NODE.without("check.0.passes_on"))?;
        node.reload()?;
    }
    lab.wait_for("a hint that names the option", WAIT_TIMEOUT, || {
        ha1.status().is_ok_and(|status| {
            let mut found = crate::support::problems::reports(&status).into_iter();
            found.any(|problem| problem["hint"].to_string().contains("passes_on"))
        })
    })?;
    Ok(())
}
