//! Backends whose addresses come from a name server (dnsmasq), which changes them, fails and comes
//! back.

use std::error::Error;
use std::fs;
use std::process::{Child, Stdio};
use std::time::Instant;

use chinthe_lab::{Lab, Sandbox};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::cluster::{self, Cluster, DEFAULT_CONFIG, backend};
use crate::support::harness::{Outcome, Test, peers_are_required, test_fn};
use crate::support::program::Program;
use crate::support::reload::{change, file, force};

pub(super) const TESTS: &[Test] = &[
    test_fn!(
        clients_are_served_while_a_name_has_several_addresses_and_changes_them_and_its_server_fails
    )
    .long(),
    test_fn!(srv_records_give_ports_weights_and_priorities),
    test_fn!(a_reload_limits_each_host_of_a_name_to_a_family).long(),
];

/// The machine of the name server.
const SERVER: &str = "client";

/// A running name server, which ends with the test.
struct NameServer(Child);

impl NameServer {
    /// Starts a server with these records, as options of dnsmasq. `None` if it is not installed.
    fn start(lab: &Lab, records: &[&str]) -> Result<Option<Self>, Box<dyn Error>> {
        let mut command = lab.machine(SERVER)?.command("dnsmasq");
        command.args([
            "--no-daemon",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--no-hosts",
            "--local=/test/",
        ]);
        match command
            .args(records)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
        {
            Ok(child) => Ok(Some(Self(child))),
            Err(error) => {
                assert!(!peers_are_required(), "dnsmasq: {error}");
                eprintln!("skipped: dnsmasq: {error}");
                Ok(None)
            }
        }
    }

    /// Starts another server in place of this one.
    fn replace(self, lab: &Lab, records: &[&str]) -> Result<Self, Box<dyn Error>> {
        drop(self);
        Self::start(lab, records)?.ok_or_else(|| "dnsmasq is gone".into())
    }

    /// The server no longer answers, as if its host were dead.
    fn hang(&self) -> Outcome {
        Ok(kill_process(Pid::from_child(&self.0), Signal::STOP)?)
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a cluster with three web servers, and a backend with this address. The nodes use the name
/// server.
fn start(
    sandbox: Sandbox,
    address: &str,
    records: &[&str],
) -> Result<Option<(Cluster, NameServer)>, Box<dyn Error>> {
    let (cluster, _) = DEFAULT_CONFIG
        .split_once("[[service.backend]]")
        .ok_or("no backends")?;
    let config = format!("{cluster}[[service.backend]]\nname = \"web\"\naddress = \"{address}\"\n");
    let lab = cluster::with_file(sandbox, config)
        .backends(3)
        .without_daemons()
        .start()?;
    let Some(server) = NameServer::start(&lab, records)? else {
        return Ok(None);
    };
    for node in lab.nodes() {
        let file = node.machine().run_directory().join("resolv.conf");
        fs::write(
            &file,
            format!("nameserver {}\n", lab.machine(SERVER)?.address()),
        )?;
        let mut mount = node.machine().command("mount");
        mount
            .arg("--bind")
            .arg(&file)
            .arg("/etc/resolv.conf")
            .succeed()?;
        node.start()?;
    }
    Ok(Some((Cluster::watch(lab)?, server)))
}

/// Waits until the client gets answers of exactly these web servers. No request that begins after
/// `since` may fail.
fn await_answers(cluster: &Cluster, since: Instant, webs: &[&str]) -> Outcome {
    let mut began = Instant::now();
    cluster.wait_for(&format!("answers of {webs:?}"), || {
        let tally = cluster.client.tally(began);
        if tally
            .answers
            .keys()
            .any(|web| !webs.contains(&web.as_str()))
        {
            began = Instant::now();
        }
        tally.answers.len() == webs.len() && tally.answered() > 50
    })?;
    let tally = cluster.client.tally(since);
    assert_eq!(tally.failed(), 0, "{tally:?}");
    Ok(())
}

fn clients_are_served_while_a_name_has_several_addresses_and_changes_them_and_its_server_fails(
    sandbox: Sandbox,
) -> Outcome {
    const WEB1: &str = "--host-record=web.test,192.168.56.11";
    const WEB2: &str = "--host-record=web.test,192.168.56.12";
    const WEB3: &str = "--host-record=web.test,192.168.56.13";
    let Some((cluster, server)) = start(sandbox, "web.test:80", &[WEB1, WEB2])? else {
        return Ok(());
    };
    let ha1 = cluster.node("ha1")?;
    let began = Instant::now();
    await_answers(&cluster, began, &["web1", "web2"])?;
    let server = server.replace(&cluster.lab, &[WEB2, WEB3])?;
    await_answers(&cluster, began, &["web2", "web3"])?;
    let server = server.replace(&cluster.lab, &[WEB1])?;
    await_answers(&cluster, began, &["web1"])?;
    let server = server.replace(&cluster.lab, &[WEB1, WEB2])?;
    await_answers(&cluster, began, &["web1", "web2"])?;

    server.hang()?;
    let failed = "backend.lookup_failed service=\"myweb\" backend=\"web\" name=\"web.test:80\"";
    cluster.wait_for("a failed lookup", || {
        let is_shown = backend(ha1, "web").is_ok_and(|web| web["lookup_failure"].is_string());
        is_shown && ha1.log_text().contains(failed)
    })?;
    let running = file(ha1)?;
    let refusal = change(ha1, &running.replace("web.test", "new.test")).expect_err("it is refused");
    assert!(
        refusal.to_string().contains("/etc/resolv.conf"),
        "{refusal}"
    );
    change(ha1, &running)?;
    await_answers(&cluster, began, &["web1", "web2"])?;
    // The health checks of the last known addresses continue.
    cluster.lab.web("web1")?.stop()?;
    let stopped = Instant::now();
    let is_down = |endpoint: &Value| {
        endpoint["address"] == "192.168.56.11:80" && endpoint["reason"] == "refused"
    };
    cluster.wait_for("web1 to be down", || {
        backend(ha1, "web").is_ok_and(|web| {
            web["health"] == "up"
                && web["endpoints"]
                    .as_array()
                    .is_some_and(|all| all.iter().any(is_down))
        })
    })?;
    let await_event = |name: &str| {
        let event = format!(r#"{name} service="myweb" backend="web" address="192.168.56.11:80""#);
        cluster.wait_for(name, || ha1.log_text().contains(&event))
    };
    await_event("backend.address_down")?;
    let metrics = ha1.metrics()?;
    for series in [
        r#"chinthe_node_problems{kind="backend_down",subject="myweb/web"} 1"#,
        r#"chinthe_backend_address_up{service="myweb",backend="web",address="192.168.56.11:80"} 0"#,
        r#"chinthe_backend_address_up{service="myweb",backend="web",address="192.168.56.12:80"} 1"#,
    ] {
        assert!(metrics.contains(series), "{series}");
    }
    cluster.lab.web("web1")?.start()?;
    await_answers(&cluster, stopped, &["web1", "web2"])?;
    await_event("backend.address_up")?;
    // The new addresses have awaited `rise` without an event.
    assert_eq!(ha1.log_text().matches("backend.address_down").count(), 1);

    let _server = server.replace(&cluster.lab, &[WEB3])?;
    await_answers(&cluster, stopped, &["web3"])?;
    cluster.assert_one_answerer();
    Ok(())
}

fn srv_records_give_ports_weights_and_priorities(sandbox: Sandbox) -> Outcome {
    const RECORDS: [&str; 6] = [
        "--srv-host=_http._tcp.web.test,web1.test,80,10,3",
        "--srv-host=_http._tcp.web.test,web2.test,80,10,1",
        "--srv-host=_http._tcp.web.test,web3.test,80,20,1",
        "--host-record=web1.test,192.168.56.11",
        "--host-record=web2.test,192.168.56.12",
        "--host-record=web3.test,192.168.56.13",
    ];
    let Some((cluster, _server)) = start(sandbox, "_http._tcp.web.test", &RECORDS)? else {
        return Ok(());
    };
    let began = Instant::now();
    await_answers(&cluster, began, &["web1", "web2"])?;
    let [web1, web2] = ["web1", "web2"].map(|web| cluster.client.tally(began).answers[web] as f64);
    assert!(
        (2.5..3.5).contains(&(web1 / web2)),
        "{web1} and {web2} answers"
    );
    for web in ["web1", "web2"] {
        cluster.lab.web(web)?.stop()?;
    }
    let stopped = Instant::now();
    await_answers(&cluster, stopped, &["web3"])?;
    cluster.lab.web("web2")?.start()?;
    await_answers(&cluster, stopped, &["web2"])
}

fn a_reload_limits_each_host_of_a_name_to_a_family(sandbox: Sandbox) -> Outcome {
    const RECORDS: [&str; 4] = [
        "--srv-host=_http._tcp.web.test,web1.test,80",
        "--srv-host=_http._tcp.web.test,web2.test,80",
        "--host-record=web1.test,192.168.56.11,2001:db8::11",
        "--host-record=web2.test,192.168.56.12",
    ];
    let Some((cluster, _server)) = start(sandbox, "_http._tcp.web.test", &RECORDS)? else {
        return Ok(());
    };
    let ha1 = cluster.node("ha1")?;
    let original = file(ha1)?;
    let missing = "`web2.test` has no address of the family ipv6";
    for (family, expected, failure) in [
        ("ipv4", &["192.168.56.11:80", "192.168.56.12:80"][..], None),
        (
            "prefer-ipv6",
            &["192.168.56.12:80", "[2001:db8::11]:80"],
            None,
        ),
        ("ipv6", &["[2001:db8::11]:80"], Some(missing)),
    ] {
        // No machine has the IPv6 address.
        force(ha1, &format!("{original}family = '{family}'\n"))?;
        let is_expected = |web: Value| {
            let endpoints = web["endpoints"].as_array().into_iter().flatten();
            let addresses: Vec<_> = endpoints
                .filter_map(|endpoint| endpoint["address"].as_str())
                .collect();
            addresses == expected && web["lookup_failure"].as_str() == failure
        };
        cluster.wait_for(family, || backend(ha1, "web").is_ok_and(is_expected))?;
    }
    Ok(())
}
