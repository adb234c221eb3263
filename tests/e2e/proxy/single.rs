//! `balance = "single"`: all nodes send all clients to one server, and agree on each change.

use std::error::Error;
use std::fs;
use std::io::Read;
use std::net::TcpStream;
use std::time::Instant;

use chinthe_lab::{Lab, Node, Sandbox};

use super::one_writer::{PORT, assert_ends, await_session, serve};
use crate::support::cluster::{self, DEFAULT_CONFIG, WAIT_TIMEOUT, backend};
use crate::support::edit::Edit;
use crate::support::harness::{Outcome, Test, test_fn};
use crate::support::program::Program;

pub(super) const TESTS: &[Test] = &[
    test_fn!(a_failed_writer_gets_no_client_again_until_an_operator_switches_to_it),
    test_fn!(the_writer_outlasts_renamings_an_upgrade_and_a_power_cut_of_all_nodes).long(),
    test_fn!(the_first_writer_of_a_running_service_is_the_server_that_has_its_clients).long(),
];

fn file(options: &str, second: &str) -> String {
    format!(
        "{}[[service]]\nname = 'myweb'\nlisten = ['0.0.0.0:80']\n{options}\n\
         check = {{ interval = '200ms', timeout = '1s' }}\n\
         backend = [{{ name = 'web1', address = '192.168.56.11:{PORT}' }}, \
         {{ name = 'web2', address = '192.168.56.12:{PORT}'{second} }}]\n",
        DEFAULT_CONFIG.without("service")
    )
}

fn single() -> String {
    file("balance = 'single'", "")
}

/// The cluster has the same name as the service, and keeps it.
fn with_service_db(file: &str) -> String {
    file.with_text("name = 'myweb'", "name = 'db'")
        .with_text("service = \"myweb\"", "service = \"db\"")
}

fn start(sandbox: Sandbox, file: String) -> Result<Lab, Box<dyn Error>> {
    let lab = cluster::with_file(sandbox, file)
        .without_daemons()
        .start()?;
    serve(lab.machine("web1")?)?;
    serve(lab.machine("web2")?)?;
    lab.nodes().iter().try_for_each(Node::start)?;
    await_all(&lab, "web2", "health", "up")?;
    Ok(lab)
}

fn await_all<T: Copy>(lab: &Lab, name: &str, field: &str, value: T) -> Outcome
where
    serde_json::Value: PartialEq<T>,
{
    let has_it = |node| backend(node, name).is_ok_and(|backend| backend[field] == value);
    let what = format!("`{field}` of {name} on all nodes");
    Ok(lab.wait_for(&what, WAIT_TIMEOUT, || lab.nodes().iter().all(has_it))?)
}

fn set_reachable(lab: &Lab, server: &str, is_reachable: bool) -> Outcome {
    let server = lab.machine(server)?;
    for machine in lab.nodes().iter().map(Node::machine) {
        if is_reachable {
            machine.accept_packets_to(server)?;
        } else {
            machine.reject_packets_to(server)?;
        }
    }
    Ok(())
}

fn await_event(lab: &Lab, text: &str) -> Outcome {
    let has_it = || {
        let events = lab.nodes()[1].command().arg("events").succeed();
        events.is_ok_and(|events| events.contains(text))
    };
    Ok(lab.wait_for(text, WAIT_TIMEOUT, has_it)?)
}

fn reload(lab: &Lab, file: &str) -> Outcome {
    for node in lab.nodes() {
        fs::write(node.config(), file)?;
    }
    let mut reload = lab.nodes()[0].command();
    reload.args(["reload", "--cluster"]).succeed()?;
    Ok(())
}

fn assert_open(session: &mut TcpStream) -> Outcome {
    session.set_nonblocking(true)?;
    let read = session.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(read, Err(std::io::ErrorKind::WouldBlock));
    Ok(())
}

fn a_failed_writer_gets_no_client_again_until_an_operator_switches_to_it(
    sandbox: Sandbox,
) -> Outcome {
    let lab = start(sandbox, single())?;
    let (ha1, ha2) = (lab.node("ha1")?, lab.node("ha2")?);
    let session = await_session(&lab, "web1")?;
    let mut drain = ha2.command();
    let refusal = drain.args(["drain", "myweb/web1"]).exit_with(&[1])?;
    assert!(refusal.contains("chinthe switch myweb/"), "{refusal}");

    set_reachable(&lab, "web1", false)?;
    assert_ends(session);
    await_event(&lab, "is web2 instead of web1: most nodes")?;
    set_reachable(&lab, "web1", true)?;
    await_all(&lab, "web1", "health", "up")?;
    let sessions = [await_session(&lab, "web2")?, await_session(&lab, "web2")?];
    let status = ha1.command().arg("status").exit_with(&[0, 3])?;
    for text in ["web1 (stale)", "web2 (writer)", "chinthe ready myweb/web1"] {
        assert!(status.contains(text), "{status}");
    }
    let metric = r#"chinthe_backend_writer{service="myweb",backend="web2"}"#;
    assert_eq!(ha2.metric(metric)?, Some(1.0));

    let began = Instant::now();
    let reply = ha2.command().args(["switch", "myweb/web1"]).succeed()?;
    println!("the switch has taken {:?}", began.elapsed());
    assert_eq!(reply.trim(), "myweb/web1: writer");
    for node in lab.nodes() {
        assert_eq!(backend(node, "web1")?["writer"], true);
    }
    sessions.into_iter().for_each(assert_ends);
    await_session(&lab, "web1")?;
    await_event(&lab, "chinthe switch. Connections closed: 2.")
}

fn the_writer_outlasts_renamings_an_upgrade_and_a_power_cut_of_all_nodes(
    sandbox: Sandbox,
) -> Outcome {
    let lab = start(sandbox, single())?;
    await_session(&lab, "web1")?;
    let mut switch = lab.nodes()[0].command();
    switch.args(["switch", "myweb/web2"]).succeed()?;
    let mut session = await_session(&lab, "web2")?;

    let renamed = single().replace("'web2'", "'second'");
    reload(&lab, &renamed)?;
    await_all(&lab, "second", "writer", true)?;
    for node in lab.nodes() {
        node.command().arg("upgrade").succeed()?;
    }
    await_session(&lab, "web2")?;
    reload(&lab, &with_service_db(&renamed))?;
    await_session(&lab, "web2")?;
    assert_open(&mut session)?;

    // A command returns when the disks have all earlier rows.
    for node in lab.nodes() {
        node.command().args(["ready", "db/web1"]).succeed()?;
    }
    lab.nodes().iter().try_for_each(Node::power_off)?;
    lab.nodes().iter().try_for_each(Node::power_on)?;
    await_session(&lab, "web2")?;

    let without_web2 = single().without("service.0.backend.1");
    reload(&lab, &with_service_db(&without_web2))?;
    await_session(&lab, "web1")?;
    await_event(&lab, "the former one has left the file")
}

fn the_first_writer_of_a_running_service_is_the_server_that_has_its_clients(
    sandbox: Sandbox,
) -> Outcome {
    let lab = start(sandbox, file("", ", backup = true"))?;
    await_all(&lab, "web1", "health", "up")?;
    set_reachable(&lab, "web1", false)?;
    let mut session = await_session(&lab, "web2")?;
    await_event(&lab, "go to the backup web2 instead of web1 (down)")?;
    set_reachable(&lab, "web1", true)?;
    await_event(&lab, "leave the backup web2 for web1 (returned)")?;
    await_all(&lab, "web1", "health", "up")?;

    reload(&lab, &single())?;
    await_all(&lab, "web2", "writer", true)?;
    assert_open(&mut session)
}
