//! The recipe for an autoscaled pool, with Consul and dnsmasq.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use chinthe_lab::{Sandbox, TARGET};
use serde_json::Value;

use super::{await_well, machines, read, serve, wait_for};
use crate::support::cluster::{backend, requests_to};
use crate::support::harness::{Outcome, is_installed};
use crate::support::program::Program;
use crate::support::reload::{change, file};
use crate::support::servers::run;

const SERVERS: usize = 8;

pub(super) fn spreads_the_clients_over_all_servers_and_deploys_without_a_failure(
    sandbox: Sandbox,
) -> Outcome {
    if !is_installed("dnsmasq", "dnsmasq-base") || !is_installed("consul", "consul") {
        return Ok(());
    }
    let lab = machines(sandbox, "consul", SERVERS)?;
    let agent = lab.machine("client")?;
    let consul = |words: &str| agent.command("consul").args(words.split(' ')).succeed();
    let mut command = agent.command("consul");
    command.args([
        "agent",
        "-dev",
        "-client=0.0.0.0",
        "-log-level=warn",
        "-hcl=disable_update_check=true",
    ]);
    run(&mut command, &lab.logs().join("consul.log"))?;
    let address = |number: usize| format!("192.168.56.{}", 10 + number);
    for number in 1..=SERVERS {
        let register = format!(
            "services register -name=web -id=web{number} -port=80 -address={}",
            address(number)
        );
        wait_for("Consul", || Ok(consul(&register)?))?;
    }
    for node in lab.nodes() {
        let directory = node.machine().run_directory();
        let settings =
            read("consul/dnsmasq.conf")?.replace("CONSUL_ADDRESS", &agent.address().to_string());
        fs::write(directory.join("dnsmasq.conf"), settings)?;
        fs::write(directory.join("resolv.conf"), "nameserver 127.0.0.1\n")?;
        node.machine()
            .command("mount")
            .args(["--bind", "/run/chinthe/resolv.conf", "/etc/resolv.conf"])
            .succeed()?;
        let mut dnsmasq = node.machine().command("dnsmasq");
        serve(
            &lab,
            node,
            "dnsmasq",
            dnsmasq.args([
                "--no-daemon",
                "--no-resolv",
                "--conf-file=/run/chinthe/dnsmasq.conf",
            ]),
        )?;
        node.start()?;
    }
    let holder = await_well(&lab)?;
    let standby = lab
        .nodes()
        .iter()
        .find(|node| node.name() != holder.name())
        .ok_or("one node")?;
    let endpoints = |node| {
        Ok::<_, chinthe_lab::LabError>(
            backend(node, "web")?["endpoints"]
                .as_array()
                .cloned()
                .unwrap_or_default(),
        )
    };
    let await_pool = |count: usize| {
        wait_for("the pool", || {
            let is_used = |endpoint: &&Value| endpoint["percent"] != 0;
            let used = endpoints(holder)?.iter().filter(is_used).count();
            Ok((used == count)
                .then_some(())
                .ok_or(format!("{used} servers"))?)
        })
    };
    let client = lab.client(requests_to(TARGET))?;
    let assert_equal_shares = || {
        await_pool(SERVERS)?;
        let began = Instant::now();
        // Several lookups have to pass.
        let is_long = || {
            began.elapsed().as_secs() >= 5 && client.tally(began).answered() >= 100 * SERVERS as u64
        };
        wait_for("clients", || {
            Ok(is_long().then_some(()).ok_or("too few")?)
        })?;
        let tally = client.tally(began);
        let share = tally.answered() as f64 / SERVERS as f64;
        let is_equal = tally
            .answers
            .values()
            .all(|count| (*count as f64 / share - 1.0).abs() <= 0.1);
        assert!(is_equal && tally.answers.len() == SERVERS, "{tally:?}");
        Outcome::Ok(())
    };
    assert_equal_shares()?;

    let began = Instant::now();
    for number in 1..=SERVERS {
        let node = if number == 1 { standby } else { holder };
        let target = format!("shop/web/{}", address(number));
        let web = lab.web(&format!("web{number}"))?;
        node.command()
            .args(["drain", &target, "--wait"])
            .succeed()?;
        web.stop()?;
        web.start()?;
        node.command()
            .args(["ready", &target, "--wait"])
            .succeed()?;
    }
    let tally = client.tally(began);
    assert_eq!(tally.failed(), 0, "{tally:?}");

    // A connection outlasts the registration of its server, and another node counts it.
    for number in 2..=SERVERS {
        holder
            .command()
            .args([
                "weight",
                &format!("shop/web/{}:80", address(number)),
                "0",
                "--for",
                "1h",
            ])
            .succeed()?;
    }
    await_pool(1)?;
    let mut open = agent.namespace().within(|| TcpStream::connect(TARGET))?;
    open.write_all(b"GET / HTTP/1.0\r\n")?;
    wait_for("the connection", || {
        Ok(
            (endpoints(standby)?[0]["connections_elsewhere"].as_u64() > Some(0))
                .then_some(())
                .ok_or("none")?,
        )
    })?;
    for number in 2..=SERVERS {
        standby
            .command()
            .args([
                "weight",
                &format!("shop/web/{}", address(number)),
                "default",
            ])
            .succeed()?;
    }
    consul("services deregister -id=web1")?;
    await_pool(SERVERS - 1)?;
    let mut drain = standby.command();
    drain.args([
        "drain",
        &format!("shop/web/{}:80", address(1)),
        "--wait",
        "--for",
        "1h",
    ]);
    let log = lab.logs().join("drain.log");
    let mut drain = run(&mut drain, &log)?;
    wait_for("the count", || {
        Ok(fs::read_to_string(&log)?
            .contains("open connections")
            .then_some(())
            .ok_or("none")?)
    })?;
    assert_eq!(drain.try_wait()?, None);
    open.write_all(b"\r\n")?;
    let _ = open.read_to_end(&mut Vec::new());
    drop(open);
    assert!(drain.wait()?.success());
    let said = standby
        .command()
        .args(["drain", "shop/web/192.168.56.99:80"])
        .exit_with(&[1])?;
    assert!(said.contains("there is no address"), "{said}");

    // The system's resolver gets three of the A records, too.
    consul(&format!(
        "services register -name=web -id=web1 -port=80 -address={}",
        address(1)
    ))?;
    wait_for("the warning", || {
        let said = standby
            .command()
            .args(["ready", "shop/web"])
            .exit_with(&[0])?;
        let is_named = said.contains(&format!("stay out of service: {}:80", address(1)));
        Ok(is_named.then_some(()).ok_or(said)?)
    })?;
    standby
        .command()
        .args(["ready", &format!("shop/web/{}", address(1))])
        .succeed()?;
    change(
        holder,
        &file(holder)?.replace("\"_web._tcp.service.consul", "\"web.service.consul:80"),
    )?;
    assert_equal_shares()
}
