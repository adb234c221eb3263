//! Each metric with HAProxy's name has the value that HAProxy's exporter has, with the same file,
//! servers and clients.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use chinthe_lab::{Lab, Node, Sandbox};

use crate::support::cluster::{self, CHINTHE, WAIT_TIMEOUT};
use crate::support::echo::{listen_on, serve_each, serve_echo};
use crate::support::harness::{Outcome, Test, is_installed, test_fn};
use crate::support::program::Program;
use crate::support::servers::run;

pub(super) const TESTS: &[Test] =
    &[test_fn!(each_series_with_haproxys_name_has_the_value_of_the_real_exporter).long()];

/// Port 7 echoes, 8 is closed, and 9 is an agent that reports `drain`. The check at port 10 fails on
/// demand.
const HAPROXY: &str = "
global
    maxconn 100
    nbthread 2
defaults
    mode tcp
    timeout connect 5s
    timeout client 1m
    timeout server 1m
    timeout queue 1m
    timeout check 5s
    default-server check inter 200ms
listen backup_in_use
    bind :1001
    server down 192.168.56.11:8 weight 5
    server first 192.168.56.11:7 backup weight 3
    server second 192.168.56.11:7 backup weight 2
listen no_weight
    bind :1002
    server zero 192.168.56.11:7 weight 0
    server two 192.168.56.11:7 weight 2
    server spare 192.168.56.11:7 backup
listen agent
    bind :1003
    server drained 192.168.56.11:7 weight 4 agent-check agent-port 9 agent-inter 200ms
    server other 192.168.56.11:7
listen limited
    bind :1004
    maxconn 7
    server only 192.168.56.11:7 maxconn 1
listen all_down
    bind :1005
    server down 192.168.56.11:8
listen denied
    bind :1006
    tcp-request connection reject if { src 192.168.56.0/24 }
    server only 192.168.56.11:7
listen goes_down
    bind :1007
    option httpchk
    server fails 192.168.56.11:7 port 10
    server stays 192.168.56.11:7 port 80
";

const EXPORTER: &str = "
frontend exporter
    mode http
    bind :8405
    http-request use-service prometheus-exporter
";

/// These only have to exist in both: they are times, or count the exporter's own clients.
const NOT_COMPARED: [&str; 10] = [
    "haproxy_process_bytes_out_total",
    "haproxy_process_connections_total",
    "haproxy_process_current_connections",
    "haproxy_process_requests_total",
    "haproxy_process_max_fds",
    "haproxy_process_start_time_seconds",
    "haproxy_process_uptime_seconds",
    "haproxy_server_check_duration_seconds",
    "haproxy_server_check_last_change_seconds",
    "haproxy_process_dropped_logs_total",
];

fn parse(text: &str) -> BTreeMap<String, f64> {
    let series = text.lines().filter(|line| line.starts_with("haproxy_"));
    series
        .filter_map(|line| line.rsplit_once(' '))
        .map(|(name, value)| (name.to_owned(), value.parse().unwrap_or(f64::NAN)))
        .collect()
}

/// Waits until each series of `ours` has the value of haproxy on `theirs`, and `series` is 1.
fn await_equal(lab: &Lab, [ours, theirs]: [&Node; 2], series: &str) {
    let mut differences = Vec::new();
    let result = lab.wait_for(series, WAIT_TIMEOUT, || {
        let mut curl = theirs.machine().command("curl");
        let real = curl
            .args(["--noproxy", "*", "-s", "http://127.0.0.1:8405/metrics"])
            .succeed();
        let (own, real) = (
            parse(&ours.metrics().unwrap_or_default()),
            parse(&real.unwrap_or_default()),
        );
        let differs = |name: &String, value: &f64| match real.get(name) {
            Some(real) => {
                real.total_cmp(value).is_ne()
                    && !NOT_COMPARED.iter().any(|family| name.starts_with(family))
            }
            None => true,
        };
        let wrong = own.iter().filter(|(name, value)| differs(name, value));
        differences = wrong
            .map(|(name, value)| format!("{name} {value}, haproxy: {:?}", real.get(name)))
            .collect();
        differences.is_empty() && own.get(series).is_some_and(|value| *value >= 1.0)
    });
    assert!(result.is_ok(), "{series}\n{}", differences.join("\n"));
}

fn each_series_with_haproxys_name_has_the_value_of_the_real_exporter(sandbox: Sandbox) -> Outcome {
    if !is_installed("haproxy", "haproxy") || !is_installed("curl", "curl") {
        return Ok(());
    }
    let path = sandbox.directory().join("haproxy.cfg");
    fs::write(&path, HAPROXY)?;
    let mut import = Command::new(CHINTHE);
    let imported = import
        .args(["import", "--node", "ha1=192.168.56.21", "--haproxy"])
        .arg(path)
        .output()?;
    let text = String::from_utf8(imported.stdout)? + "[metrics]\nhaproxy_compat = true\n";
    let lab = cluster::with_file(sandbox, text)
        .backends(1)
        .without_daemons()
        .start()?;
    let web1 = lab.machine("web1")?;
    serve_echo(listen_on(web1, "0.0.0.0:7")?);
    serve_each(listen_on(web1, "0.0.0.0:9")?, |mut agent| {
        agent.write_all(b"drain\n")
    });
    let fails = Arc::new(AtomicBool::new(false));
    let is_failing = Arc::clone(&fails);
    serve_each(listen_on(web1, "0.0.0.0:10")?, move |mut check| {
        let status = if is_failing.load(Ordering::Relaxed) {
            503
        } else {
            200
        };
        write!(check, "HTTP/1.0 {status} -\r\n\r\n")?;
        io::copy(&mut check, &mut io::sink()).map(drop)
    });
    let nodes @ [ours, theirs] = [lab.node("ha1")?, lab.node("ha2")?];
    fs::write(
        theirs.machine().run_directory().join("haproxy.cfg"),
        [HAPROXY, EXPORTER].concat(),
    )?;
    let mut haproxy = theirs.machine().command("haproxy");
    run(
        haproxy.args(["-db", "-f", "/run/chinthe/haproxy.cfg"]),
        &lab.logs().join("haproxy.log"),
    )?;
    ours.start()?;
    await_equal(
        &lab,
        nodes,
        r#"haproxy_server_status{proxy="agent",server="drained",state="DRAIN"}"#,
    );

    let client = lab.machine("client")?.namespace();
    let connect = |port| {
        nodes.map(|node| {
            let address = (node.machine().address(), port);
            client.within(|| TcpStream::connect(address))
        })
    };
    for port in [1001, 1001, 1002, 1003, 1004, 1005, 1006] {
        for mut stream in connect(port).into_iter().flatten() {
            // The clients of the last two ports are refused.
            if port < 1005 {
                stream.write_all(b"request")?;
                stream.read_exact(&mut [0; 7])?;
                stream.shutdown(Shutdown::Write)?;
            }
            let _ = stream.read(&mut [0]);
        }
    }
    await_equal(
        &lab,
        nodes,
        r#"haproxy_frontend_denied_connections_total{proxy="denied"}"#,
    );

    let _open = [connect(1004), connect(1004)];
    fails.store(true, Ordering::Relaxed);
    await_equal(
        &lab,
        nodes,
        r#"haproxy_backend_current_queue{proxy="limited"}"#,
    );
    await_equal(
        &lab,
        nodes,
        r#"haproxy_server_status{proxy="goes_down",server="fails",state="DOWN"}"#,
    );
    Ok(())
}
