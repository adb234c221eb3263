//! The recipe for HTTP and TLS, with haproxy or nginx, and curl.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::net::TcpStream;
use std::process::Command;

use chinthe_lab::Sandbox;
use rustix::process::{Pid, Signal, kill_process};

use super::client::{Client, work_through};
use super::{await_well, install, machines, serve};
use crate::support::harness::{Outcome, is_installed};
use crate::support::host;
use crate::support::program::Program;
use crate::support::reload::tell;
use crate::support::scene::{VIP, holder};

/// In place of the distribution's main file, which includes that of the recipe. One process is
/// easier to kill.
const NGINX: &str = "
user root;
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    uwsgi_temp_path temp;
    scgi_temp_path temp;
    include nginx.conf;
}
";

pub(super) fn with_an_unchanged_haproxy_answers_through_each_fault(sandbox: Sandbox) -> Outcome {
    test(
        sandbox,
        "haproxy",
        "http/haproxy.cfg",
        "-db -f /run/chinthe/haproxy.cfg",
    )
}

pub(super) fn with_an_unchanged_nginx_answers_through_each_fault(sandbox: Sandbox) -> Outcome {
    test(
        sandbox,
        "nginx",
        "http/nginx.conf",
        "-p /run/chinthe -c main.conf -e stderr",
    )
}

fn test(sandbox: Sandbox, program: &str, file: &str, options: &str) -> Outcome {
    if ![program, "curl", "openssl"]
        .iter()
        .all(|program| is_installed(program, program))
    {
        return Ok(());
    }
    let pem = sandbox.directory().join("www.pem");
    let lab = machines(sandbox, "http", 2)?;
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=www.example.test -keyout -";
    fs::write(
        &pem,
        Command::new("openssl").args(request.split(' ')).succeed()?,
    )?;
    let start_proxy = |name: &str| {
        let node = lab.node(name)?;
        serve(
            &lab,
            node,
            program,
            node.machine().command(program).args(options.split(' ')),
        )
    };
    let mut proxies = BTreeMap::new();
    for node in lab.nodes() {
        install(node.machine(), file)?;
        fs::write(node.machine().run_directory().join("main.conf"), NGINX)?;
        fs::copy(&pem, node.machine().run_directory().join("www.pem"))?;
        host::open(node, &["tcp dport { 80, 443 }".into()])?;
        proxies.insert(node.name(), start_proxy(node.name())?);
        node.start()?;
    }
    await_well(&lab)?;
    // One address would reach only one node.
    for host in 200..208 {
        lab.machine("client")?
            .add_address([192, 168, 56, host], 24)?;
    }
    let curl = format!(
        "curl -fsS --interface 192.168.56.$((200 + NUMBER % 8)) --cacert {} --resolve www.example.test:443:192.168.56.69 https://www.example.test/",
        pem.display()
    );
    let client = Client::start(&lab, "HTTPS", &curl)?;

    // A connection that is open during a drain gets its answer from the drained node.
    let drained = await_well(&lab)?;
    let mut open = lab
        .machine("client")?
        .namespace()
        .within(|| TcpStream::connect((VIP, 80)))?;
    open.write_all(b"GET / HTTP/1.0\r\n")?;
    work_through(&[&client], "the holder is drained", || {
        Ok(tell(&lab, &["drain", "--node", drained.name()])?)
    })?;
    assert_ne!(holder(drained).as_deref(), Some(drained.name()));
    open.write_all(b"Host: www.example.test\r\n\r\n")?;
    let answer = io::read_to_string(open)?;
    assert!(answer.starts_with("HTTP/1.1 302"), "{answer}");
    tell(&lab, &["ready", "--node", drained.name()])?;

    work_through(&[&client], "a web server stops", || {
        Ok(lab.web("web1")?.stop()?)
    })?;
    for (fault, signal) in [
        ("the holder's proxy is killed", Signal::KILL),
        ("the holder's proxy hangs", Signal::STOP),
    ] {
        let name = await_well(&lab)?.name();
        let proxy = proxies.get_mut(name).ok_or("each node has a proxy")?;
        work_through(&[&client], fault, || {
            Ok(kill_process(Pid::from_child(proxy), signal)?)
        })?;
        proxy.kill()?;
        proxy.wait()?;
        *proxy = start_proxy(name)?;
    }
    let holder = await_well(&lab)?;
    work_through(&[&client], "the holder loses its power", || {
        Ok(holder.power_off()?)
    })
}
