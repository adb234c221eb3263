//! Real programs end their connections in many ways. None of that is a problem or an alert.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use chinthe_lab::{Sandbox, holds_within};

use crate::support::cluster::{self, DEFAULT_CONFIG, VIP, WAIT_TIMEOUT, sum};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::problems::{await_none, problems};
use crate::support::program::Program;
use crate::support::prometheus::Prometheus;
use crate::support::servers::{postgres_programs, run};

pub(super) const TESTS: &[Test] =
    &[test_fn!(seven_kinds_of_real_traffic_raise_no_problem_and_no_alert).long()];

const PROGRAMS: [(&str, &str); 9] = [
    ("pg_ctlcluster", "postgresql"),
    ("mosquitto", "mosquitto"),
    ("mosquitto_pub", "mosquitto-clients"),
    ("vsftpd", "vsftpd"),
    ("nginx", "nginx"),
    ("redis-server", "redis-server"),
    ("rsyslogd", "rsyslog"),
    ("socat", "socat"),
    ("prometheus", "prometheus"),
];

/// Each service with its port, and further options.
const SERVICES: [(&str, u16, &str); 6] = [
    ("postgres", 5432, ""),
    ("mqtt", 8883, ""),
    ("ftp", 21, "keep_port = true\nbalance = 'source'"),
    ("web", 8080, ""),
    ("redis", 6379, ""),
    ("syslog", 514, "replies = false"),
];

/// Twice the time after which a backend can be silent.
const DURATION: Duration = Duration::from_secs(20);

/// Each runs in the directory that has the certificate.
const SERVERS: [&str; 6] = [
    "install -d -o postgres data && install -o postgres -m 600 key.pem cert.pem data.tls/ &&
     as='setpriv --reuid=postgres --regid=postgres --clear-groups' &&
     $as $POSTGRES/initdb --no-sync -A trust data && echo 'host all all all trust' >>data/pg_hba.conf &&
     exec $as $POSTGRES/postgres -D data -h '*' -k '' -c ssl=on \
         -c ssl_cert_file=../data.tls/cert.pem -c ssl_key_file=../data.tls/key.pem",
    "printf '%s\\n' 'user root' 'listener 8883' 'allow_anonymous true' 'certfile cert.pem' 'keyfile key.pem' >mqtt.conf &&
     exec mosquitto -c mqtt.conf",
    "printf '%s\\n' listen=YES run_as_launching_user=YES anonymous_enable=YES write_enable=YES anon_upload_enable=YES \
         anon_root=$PWD/uploads isolate=NO isolate_network=NO seccomp_sandbox=NO pasv_address=192.168.56.69 \
         pasv_min_port=50000 pasv_max_port=50099 >ftp.conf &&
     exec vsftpd ftp.conf",
    "echo 'daemon off; master_process off; pid nginx.pid; events {} http { access_log off; client_header_timeout 1s;
           server { listen 8080; return 200 ok; } }' >nginx.conf &&
     exec nginx -e stderr -p . -c nginx.conf",
    "exec redis-server --protected-mode no --timeout 1 --save ''",
    r#"printf '%s\n' 'module(load="imtcp") input(type="imtcp" port="514")' "*.* $PWD/messages" >syslog.conf &&
     exec rsyslogd -n -i NONE -f syslog.conf"#,
];

/// Each is repeated, and has to succeed.
const CLIENTS: [(&str, &str); 9] = [
    (
        "query",
        "$POSTGRES/psql -X \"host=$VIP user=postgres sslmode=require\" -c 'SELECT 1'",
    ),
    (
        "cancelled query",
        "timeout -s INT 1 $POSTGRES/psql -X \"host=$VIP user=postgres sslmode=require\" -c 'SELECT pg_sleep(60)'; [ $? = 124 ]",
    ),
    (
        "message",
        "mosquitto_pub -h $VIP -p 8883 --cafile cert.pem --insecure -t test -m hello",
    ),
    (
        "upload",
        "head -c 200000 /dev/zero | curl -sS --noproxy '*' --limit-rate 100k -T - ftp://$VIP/$RANDOM$RANDOM",
    ),
    ("request", "curl -fsS --noproxy '*' http://$VIP:8080/"),
    ("unused connection", "socat -u TCP:$VIP:8080 -"),
    ("command", "redis-cli -h $VIP ping | grep PONG"),
    ("idle pool", "socat -u TCP:$VIP:6379 -"),
    ("log line", "logger --tcp --server $VIP --port 514 hello"),
];

fn config() -> Result<String, &'static str> {
    let (cluster, _) = DEFAULT_CONFIG
        .split_once("track = ")
        .ok_or("no VIP tracks the service")?;
    let services = SERVICES.map(|(name, port, options)| {
        let passive = if name == "ftp" {
            ", '0.0.0.0:50000-50099'"
        } else {
            ""
        };
        format!(
            "[[service]]\nname = '{name}'\nlisten = ['0.0.0.0:{port}'{passive}]\n{options}\n\
             backend = [{{ name = 'web1', address = '192.168.56.11:{port}' }}]\n"
        )
    });
    Ok(format!(
        "{cluster}{}[admin]\nnode_port = 7781\n",
        services.concat()
    ))
}

fn seven_kinds_of_real_traffic_raise_no_problem_and_no_alert(sandbox: Sandbox) -> Outcome {
    let has_programs = PROGRAMS
        .iter()
        .all(|(program, package)| is_installed(program, package));
    let Some(postgres) =
        postgres_programs().filter(|_| has_programs && crate::recipes::is_root(&sandbox))
    else {
        return Ok(());
    };
    let lab = cluster::with_file(sandbox, config()?).start()?;
    let directory = lab.logs().join("programs");
    fs::create_dir(&directory)?;
    let shell = |machine: &str, script: &str| -> Result<Command, chinthe_lab::LabError> {
        let mut command = lab.machine(machine)?.command("bash");
        command.args(["-c", &format!("cd '{}' && {script}", directory.display())]);
        command
            .env("VIP", VIP.to_string())
            .env("POSTGRES", &postgres);
        Ok(command)
    };
    let prepare = "chmod 755 . && mkdir -m 777 uploads data.tls &&
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout key.pem -out cert.pem";
    shell("web1", prepare)?.succeed()?;
    // The sandbox ends all processes.
    for server in SERVERS {
        run(&mut shell("web1", server)?, &lab.logs().join("servers.log"))?;
    }
    let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/dashboards/rules.yml");
    let ha1 = lab.node("ha1")?;
    let job = ha1
        .command()
        .args(["prometheus-config", "--config"])
        .arg(ha1.config())
        .succeed()?;
    let settings = format!(
        "global: {{ scrape_interval: 2s, evaluation_interval: 2s }}\nrule_files: ['{rules}']\n{job}"
    );
    await_none(&lab, &["ha1", "ha2"])?;
    let _prometheus = Prometheus::start(&lab.logs().join("prometheus"), &settings)?;
    lab.wait_for("the first scrapes", 2 * WAIT_TIMEOUT, || {
        Prometheus::number("sum(up)") == Some(2.0)
    })?;

    for (name, client) in CLIENTS {
        let script = format!(
            "while :; do if ({client}) >/dev/null; then echo '{name}: served'; else echo '{name}: FAILED'; fi; sleep 0.5; done"
        );
        run(
            &mut shell("client", &script)?,
            &lab.logs().join("clients.log"),
        )?;
    }
    let scanner = lab.machine("client")?.namespace();
    let mut seen = Vec::new();
    holds_within(DURATION, || {
        for (_, port, _) in SERVICES {
            // Servers close or reset such a connection whenever they like.
            let _ = scanner
                .within(|| TcpStream::connect((VIP, port))?.write_all(b"\xff\xff\xff\xffjunk"));
        }
        for node in lab.nodes() {
            seen.extend(
                problems(node)
                    .unwrap_or_else(|error| vec![("no status".into(), error.to_string())]),
            );
        }
        holds_within(Duration::from_millis(300), || false)
    });

    let log = fs::read_to_string(lab.logs().join("clients.log"))?;
    let mut results = BTreeMap::new();
    for line in log.lines() {
        *results.entry(line).or_insert(0) += 1;
    }
    println!("{results:#?}");
    assert!(!log.contains("FAILED"));
    for (name, _) in CLIENTS {
        assert!(
            results.get(&*format!("{name}: served")) >= Some(&3),
            "{name}"
        );
    }
    // These endings were once counted as failures.
    let ended = |end| sum(ha1, "chinthe_backend_connections_closed_total", &[end]);
    assert!(ended("end=\"no_reply\"")? >= 10.0 && ended("end=\"backend_reset\"")? >= 10.0);
    seen.retain(|(kind, _)| kind != "node_late");
    seen.dedup();
    assert_eq!(seen, []);
    let alerts = Prometheus::api("query", &[("query", "ALERTS")])?;
    assert_eq!(alerts["result"], serde_json::json!([]));
    Ok(())
}
