//! `chinthe add` and `remove`, and `forget_after`.

use std::collections::BTreeSet;
use std::error::Error;
use std::process::Stdio;
use std::time::{Duration, Instant};

use chinthe_lab::{Lab, LabError, Node, Sandbox, holds_within};

use crate::support::cluster::{self, VIP, WAIT_TIMEOUT, holder, is_ready};
use crate::support::echo::ask;
use crate::support::harness::{Outcome, Test, endurance, test_fn};
use crate::support::pool::{Server, SteadyClient, connect, share_of};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_server_adds_and_removes_itself_also_while_a_node_is_off),
    test_fn!(only_a_server_that_is_dead_for_all_nodes_beside_a_healthy_one_is_forgotten).long(),
    test_fn!(a_pool_changes_through_a_stop_and_upgrades_without_a_failed_client)
        .long()
        .within(Duration::from_secs(3600)),
];

const PORT: u16 = 9200;

/// Three nodes. The backend `app/pool` has these further options in `register`.
fn start(sandbox: Sandbox, options: &str) -> Result<Lab, LabError> {
    let file = format!(
        "[cluster]\nname = 'pool'\nnodes = {{ ha1 = '192.168.56.21', ha2 = '192.168.56.22', ha3 = '192.168.56.23' }}\n\
         [[vip]]\nname = 'vi_1'\naddress = '{VIP}/24'\ninterface = 'eth1'\npriority = {{ ha1 = 110 }}\ndead_interval = '2s'\n\
         [[service]]\nname = 'app'\nlisten = ['0.0.0.0:{PORT}']\ncheck = {{ interval = '500ms', timeout = '2s', fall = 2 }}\n\
         [[service.backend]]\nname = 'pool'\nregister = {{ from = ['192.168.56.0/24']{options} }}\n"
    );
    let lab = cluster::with_file(sandbox, file).nodes(3).start()?;
    await_well(&lab)?;
    Ok(lab)
}

fn await_well(lab: &Lab) -> Result<(), LabError> {
    lab.wait_for("all nodes", WAIT_TIMEOUT, || {
        (lab.nodes().iter()).all(|node| is_ready(node) && holder(node).as_deref() == Some("ha1"))
    })
}

fn run(node: &Node, words: &str, status: i32) -> Result<String, LabError> {
    node.command().args(words.split(' ')).exit_with(&[status])
}

fn addresses(node: &Node) -> BTreeSet<String> {
    let pool = cluster::backend(node, "pool").unwrap_or_default();
    let endpoints = pool["endpoints"].as_array().into_iter().flatten();
    let present = endpoints.filter(|one| one["removed"] != true);
    present
        .filter_map(|one| Some(one["address"].as_str()?.to_owned()))
        .collect()
}

fn await_addresses(lab: &Lab, servers: &[&Server]) -> Result<(), LabError> {
    let expected: BTreeSet<_> = servers.iter().map(|one| one.address.to_string()).collect();
    lab.wait_for("the addresses on all nodes", WAIT_TIMEOUT, || {
        lab.nodes().iter().all(|node| addresses(node) == expected)
    })
}

fn stop(node: &Node) -> Outcome {
    node.terminate()?;
    node.wait_exit(WAIT_TIMEOUT)?;
    Ok(())
}

fn a_server_adds_and_removes_itself_also_while_a_node_is_off(sandbox: Sandbox) -> Outcome {
    let lab = start(sandbox, ", port = 9200")?;
    let (ha1, ha2, ha3) = (lab.node("ha1")?, lab.node("ha2")?, lab.node("ha3")?);
    let first = Server::start(lab.machine("web1")?, PORT, 1)?;
    let second = Server::start(lab.machine("web2")?, PORT, 2)?;
    for refused in ["192.0.2.1", "192.168.56.11:22"] {
        let error = run(ha2, &format!("add app/pool/{refused}"), 1)?;
        assert!(error.contains("its `register` admits"), "{error}");
    }
    for _ in 0..2 {
        let output = run(ha2, "add app/pool/192.168.56.11 --wait", 0)?;
        assert!(
            output.starts_with("app/pool/192.168.56.11:9200: added\n"),
            "{output}"
        );
    }
    let (open, number) = connect(PORT)?;
    assert_eq!(number, 1);

    stop(ha3)?;
    run(ha2, "add app/pool/192.168.56.12:9200 --wait", 0)?;
    run(ha1, "drain app/pool/192.168.56.11 --owner alice", 0)?;
    let mut removal = ha2.command();
    removal.args(["remove", "app/pool/192.168.56.11", "--wait"]);
    let mut removal = removal.stdout(Stdio::null()).spawn()?;
    assert!(!holds_within(Duration::from_millis(1500), || !matches!(
        removal.try_wait(),
        Ok(None)
    )));
    assert_eq!((ask(&open, 0)?, share_of(PORT, 2, 10)?), (1, 10));
    drop(open);
    assert!(removal.wait()?.success());
    assert!(ha1.status()?["overrides"].is_null());
    run(ha1, "remove app/pool/192.168.56.11", 0)?;
    ha3.start()?;
    await_addresses(&lab, &[&second])?;

    // Neither the VIP nor a node gets a client, and an upgrade keeps the addresses.
    for own in ["192.168.56.69", "192.168.56.22"] {
        run(ha1, &format!("add app/pool/{own}"), 0)?;
    }
    run(ha1, "upgrade", 0)?;
    assert_eq!(share_of(PORT, 2, 10)?, 10);
    lab.wait_for("the problems", WAIT_TIMEOUT, || {
        run(ha1, "status", 3).is_ok_and(|text| text.matches("only chinthe itself").count() >= 2)
    })?;
    let warning = run(ha1, "remove app/pool/192.168.56.12", 0)?;
    assert!(warning.contains("`min_backends` is 1"), "{warning}");
    drop(first);
    Ok(())
}

fn only_a_server_that_is_dead_for_all_nodes_beside_a_healthy_one_is_forgotten(
    sandbox: Sandbox,
) -> Outcome {
    const LONGER: Duration = Duration::from_secs(5);
    let lab = start(sandbox, ", forget_after = '2s'")?;
    let (ha1, web1, web2) = (lab.node("ha1")?, lab.machine("web1")?, lab.machine("web2")?);
    let both = || -> Result<_, Box<dyn Error>> {
        Ok([Server::start(web1, 1, 1)?, Server::start(web2, 2, 2)?])
    };
    let is_one_forgotten = || lab.nodes().iter().any(|node| addresses(node).len() < 2);
    for server in &both()? {
        run(ha1, &format!("add app/pool/{} --wait", server.address), 0)?;
    }
    assert!(!holds_within(LONGER, is_one_forgotten), "all are down");

    let [first, second] = both()?;
    for node in ["ha1", "ha2"] {
        lab.machine(node)?.reject_packets_to(web2)?;
    }
    assert!(!holds_within(LONGER, is_one_forgotten), "ha3 reaches it");

    run(ha1, &format!("drain app/pool/{}", second.address), 0)?;
    drop(second);
    await_addresses(&lab, &[&first])?;
    assert!(ha1.status()?["overrides"].is_null());
    lab.wait_for("the event", WAIT_TIMEOUT, || {
        run(ha1, "events", 0).is_ok_and(|text| text.contains("is forgotten"))
    })?;
    Ok(())
}

fn a_pool_changes_through_a_stop_and_upgrades_without_a_failed_client(sandbox: Sandbox) -> Outcome {
    let duration = endurance()?;
    let lab = start(sandbox, ", forget_after = '3s'")?;
    let (web, ha3) = (lab.machine("web1")?, lab.node("ha3")?);
    let mut ports = (10_000..20_000).cycle();
    let mut add = |node: &Node, option: &str| -> Result<Server, Box<dyn Error>> {
        let port = ports.next().unwrap_or_default();
        let server = Server::start(web, port, port as u8)?;
        run(node, &format!("add app/pool/{}{option}", server.address), 0)?;
        Ok(server)
    };
    let mut servers = vec![add(ha3, " --wait")?];
    while servers.len() < 5 {
        servers.push(add(ha3, "")?);
    }
    let (client, began) = (SteadyClient::start(PORT), Instant::now());
    let (mut deaths, mut grows, mut phase, mut step) = (Vec::new(), true, 0, 0);
    // The phases are: all run, ha3 is off, all run again, and one upgrade of each node.
    while phase < 6 || began.elapsed() < duration || deaths.len() < 2 {
        if phase < 6 && began.elapsed() >= duration * (phase + 1) / 7 {
            match phase {
                0 => stop(ha3)?,
                2 => {
                    ha3.start()?;
                    await_well(&lab)?;
                }
                3.. => drop(run(&lab.nodes()[phase as usize - 3], "upgrade", 0)?),
                _ => {}
            }
            phase += 1;
        }
        step += 1;
        let node = &lab.nodes()[step % if (1..=2).contains(&phase) { 2 } else { 3 }];
        grows = servers.len() <= 5 || grows && servers.len() < 50;
        if grows {
            servers.push(add(node, "")?);
        } else if step % 7 == 0 {
            deaths.push(Instant::now());
            servers.remove(step % servers.len());
        } else {
            let server = servers.remove(step % servers.len());
            let wait = if step % 10 == 0 { " --wait" } else { "" };
            run(
                node,
                &format!("remove app/pool/{}{wait}", server.address),
                0,
            )?;
            // Without `--wait`, a client that was just connected has to be accepted first.
            holds_within(Duration::from_millis(50), || false);
        }
    }
    let visits = client.finish()?;
    // A dying server resets the one client that it has not accepted yet.
    let mut failures: Vec<_> = visits
        .iter()
        .filter(|(_, result)| result.is_err())
        .collect();
    eprintln!(
        "{step} changes, {} deaths, {} of {} clients failed",
        deaths.len(),
        failures.len(),
        visits.len()
    );
    for death in deaths {
        let is_near = |at: Instant| at.max(death) - at.min(death) < Duration::from_millis(200);
        if let Some(position) = failures.iter().position(|(at, _)| is_near(*at)) {
            failures.remove(position);
        }
    }
    assert!(failures.is_empty(), "{failures:?}");
    Ok(await_addresses(&lab, &servers.iter().collect::<Vec<_>>())?)
}
